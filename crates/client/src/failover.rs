//! Follows a job from master to master: finds the one that has it, notices that one is lost, and decides where a
//! submission may be repeated.
//!
//! A submission that a master may have received is never sent to another one. The first could come back with the job on
//! its disk, and then both would run it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::{Address, Body, ErrorCode, JobAnswer, JobId, JobOptions, JobRef, JobView};

use super::ask::{AskError, Conversation, Reply, ask, decode, may_repeat};
use super::connection::{Connection, ConnectionError, WATCH_EVERY};
use super::question::question;
use super::silence::Silence;
use super::waiting::status_query;

/// How often a client that waits at a copy looks whether the master of the job is back.
const LOOK_BACK_EVERY: Duration = Duration::from_secs(1);

/// How often a client checks its master if there are others. It must reach the copy before that takes the job over,
/// because only attempts that are watched from their start send their output.
const WATCH_CLOSELY_EVERY: Duration = Duration::from_secs(2);

/// A connection is dead if it ignores a probe for this long while new ones work. With the pauses between the checks,
/// that is noticed within 25 s.
const DEAD_AFTER: Duration = Duration::from_secs(8);

/// The pause before a request is repeated.
const PAUSE: Duration = Duration::from_millis(200);

/// Where a job is.
#[derive(Debug)]
pub enum Search {
    /// The conversation is now with a master that has the job.
    Found(Box<JobView>),
    /// No master that answers has it, but this one may.
    Away(Address),
    /// No master has it.
    Nowhere,
}

/// Whether this is a copy that waits while another master runs the job.
pub fn is_standby(facts: &Facts) -> bool {
    facts.cause() == Cause::Standby
}

/// The state of a master on whose connection nothing arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Alive,
    /// It does not answer on a new connection either.
    Silent,
    /// It is there, but the connection is dead. Neither a power cut nor a firewall closes one.
    CutOff,
}

impl Connection {
    /// Finds out why nothing arrives on the open connection, and learns the other masters anew.
    pub fn check(&mut self) -> Check {
        let age = self.age();
        let state = match self.learn() {
            // The clocks of two machines do not run at exactly the same speed.
            Ok(uptime) if uptime < age.mul_f32(0.99) => return Check::CutOff,
            Err(error) if error.is_away() => Check::Silent,
            _ => Check::Alive,
        };
        if self.probe(state == Check::Alive).is_ok_and(|ignored| ignored < DEAD_AFTER) { state } else { Check::CutOff }
    }

    /// Asks all masters for a job, and goes on with the one that has it. One that runs it is preferred to one with a
    /// copy.
    pub fn find(&mut self, job: &JobRef) -> Search {
        self.find_without(job, None)
    }

    /// Like [`Connection::find`], but does not wait again for a master that has just been `silent`.
    fn find_without(&mut self, job: &JobRef, silent: Option<&Address>) -> Search {
        if !self.masters().is_away(self.address()) {
            self.look_around();
        }
        if !self.masters().are_several() {
            return Search::Nowhere;
        }
        let query = |talk: &mut Connection| match silent.filter(|silent| *silent == talk.address()) {
            Some(silent) => Err(ConnectionError::Closed(silent.clone()).into()),
            None => question::<JobAnswer>(talk, status_query(job.clone(), None), Duration::ZERO),
        };
        let mut found = Vec::new();
        let mut denied = Vec::new();
        for (address, outcome) in self.survey(query) {
            match outcome {
                Ok((lines, JobAnswer { job, .. })) => {
                    found.push((is_standby(&Facts::of_job(&lines[0], &job)), address, job))
                }
                Err(error) if !error.retry() && !self.masters().is_away(&address) => denied.push(address),
                Err(_) => {}
            }
        }
        let Some((is_copy, address, view)) = found.into_iter().min_by_key(|(is_copy, ..)| *is_copy) else {
            return self.masters().awaited(job, &denied).into_iter().next().map_or(Search::Nowhere, Search::Away);
        };
        self.move_to(&address);
        self.is_at_copy = is_copy;
        Search::Found(Box::new(view))
    }

    /// Looks for many jobs, which the caller knows by some name. Returns each one that is found, in the same order, with
    /// the master that [`Connection::find`] would choose.
    pub(crate) fn find_all<'w, N: Sync>(&self, wanted: &'w [(N, JobRef)]) -> Vec<(&'w N, Address, JobId)> {
        if wanted.is_empty() {
            return Vec::new();
        }
        let search = |talk: &mut Connection| {
            let mut found = Vec::new();
            for (nth, (_, job)) in wanted.iter().enumerate() {
                match question::<JobAnswer>(talk, status_query(job.clone(), None), Duration::ZERO) {
                    Ok((lines, JobAnswer { job, .. })) => found.push((
                        nth,
                        is_standby(&Facts::of_job(&lines[0], &job)),
                        talk.address().clone(),
                        job.job_id,
                    )),
                    Err(error) if error.is_away() => break,
                    Err(_) => {}
                }
            }
            Ok(found)
        };
        let mut found =
            Vec::from_iter(self.survey(search).into_iter().flat_map(|(_, found)| found.unwrap_or_default()));
        found.sort_by_key(|(nth, is_copy, ..)| (*nth, *is_copy));
        found.dedup_by_key(|(nth, ..)| *nth);
        found.into_iter().map(|(nth, _, master, id)| (&wanted[nth].0, master, id)).collect()
    }

    /// Reads the next line of a wait for `job`. If the job is better followed elsewhere, it fails as if the connection
    /// were lost.
    pub(crate) fn attend(&mut self, job: &JobRef, deadline: Instant, silence: &mut Silence) -> Result<Reply, AskError> {
        let own = self.address().clone();
        loop {
            self.look_around();
            let every = match self.masters().are_several() {
                true if self.is_at_copy => LOOK_BACK_EVERY,
                true => WATCH_CLOSELY_EVERY,
                false => WATCH_EVERY,
            };
            match self.next_line(Some(deadline.min(Instant::now() + every))) {
                // A master gives up a sleeping client in the middle of a line, or even of a character.
                Ok(Some(_)) | Err(ConnectionError::NotText(_)) if self.is_acquainted() && self.has_ended_in_line() => {}
                Ok(Some(line)) => return decode(&own, line),
                Err(ConnectionError::NoAnswer(..)) if Instant::now() < deadline => {
                    let state = self.check();
                    if state == Check::Silent || self.is_at_copy {
                        self.find_without(job, (state == Check::Silent).then_some(&own));
                    }
                    // A silent master keeps the connection unless another one has the job, because it may only be slow.
                    if state != Check::CutOff && *self.address() == own {
                        match state {
                            Check::Silent => silence.of_master(&own),
                            _ => silence.of_job(self, job),
                        }
                        continue;
                    }
                }
                Err(error) => {
                    self.hang_up();
                    return Err(error.into());
                }
                Ok(None) => {}
            }
            self.hang_up();
            return Err(ConnectionError::Closed(own).into());
        }
    }
}

/// Sends a request about one job to the master that has it. If that is lost meanwhile, the request is repeated for as
/// long as the patience, provided that this is harmless.
pub fn ask_about(talk: &mut dyn Conversation, job: &JobRef, body: &Body) -> Result<Reply, AskError> {
    let until = Instant::now() + talk.patience();
    let mut was_there = talk.is_acquainted();
    let mut has_lost = false;
    let mut has_followed_copy = false;
    loop {
        let outcome = ask(talk, body.clone(), Duration::ZERO);
        let asked = talk.address().clone();
        let mut error = match outcome {
            Ok(reply) => {
                let is_copy = is_standby(&reply.facts());
                if is_copy && matches!(body, Body::Result(_)) && !std::mem::replace(&mut has_followed_copy, true) {
                    talk.find(job);
                    continue;
                }
                return Ok(reply);
            }
            Err(error) => error,
        };
        let is_unknown = error.is_code(&ErrorCode::NotFound);
        if !is_unknown && !(error.is_away() && (may_repeat(body) || !error.is_unanswered())) {
            return Err(error);
        }
        was_there |= error.is_away() && !error.is_unreachable();
        has_lost |= error.is_away();
        let search = talk.find(job);
        let is_found = matches!(search, Search::Found(_));
        if is_found && *talk.address() != asked {
            continue;
        }
        let may_return = was_there && (!is_unknown || (has_lost && matches!(search, Search::Away(_))));
        if (is_found || may_return) && Instant::now() < until {
            sleep(PAUSE);
            continue;
        }
        if let (AskError::Refused(_, answer), Search::Away(master)) = (&mut error, search) {
            answer.detail += &format!("; {master} may have it, but does not answer");
            answer.retry = true;
        }
        return Err(error);
    }
}

/// Before a job is submitted with a key of the user: goes on with the master that has this key from an earlier time, if
/// the job could have gone to more than one. Returns a master that may have the key, but cannot be asked.
pub fn go_to_key(talk: &mut Connection, key: &str) -> Option<Address> {
    let has_choice = talk.masters().are_several_named() || *talk.address() != talk.masters().first();
    if !has_choice || talk.connect().is_err() {
        return None;
    }
    if let Search::Away(master) = talk.find(&JobRef::Key(key.to_owned())) { Some(master) } else { None }
}

/// What is known about a submission that has no answer yet.
pub(crate) struct Submission {
    key: Option<String>,
    /// Its inputs were uploaded to this master, so no other can take it.
    has_inputs: bool,
    /// Whether this master may have received it.
    pub(crate) is_unsure: bool,
    /// The masters that have turned it away.
    tried: Vec<Address>,
}

/// What to do after a submission has failed.
pub(crate) enum Next {
    /// It was accepted, and the conversation is with a master that has it.
    Accepted(Box<JobView>),
    /// Send it again.
    Repeat,
    Fail,
}

impl Submission {
    pub(crate) fn new(key: Option<String>, options: Option<&JobOptions>) -> Submission {
        let files = options.and_then(|options| options.files.as_ref());
        let has_inputs = files.is_some_and(|set| !mutirao_wire::files::is_optional(set.as_str()));
        Submission { key, has_inputs, is_unsure: false, tried: Vec::new() }
    }

    pub(crate) fn after(&mut self, talk: &mut dyn Conversation, error: &AskError, cause: Cause) -> Next {
        // A stopping master also ends the waits for jobs that it has accepted, with the same error code.
        let is_turned_away = cause == Cause::NotAccepted;
        if !error.is_away() {
            return Next::Fail;
        }
        self.is_unsure |= !error.is_unreachable();
        self.is_unsure &= !is_turned_away;
        if !self.is_unsure {
            let is_new = !self.tried.contains(talk.address());
            self.tried.push(talk.address().clone());
            return if is_turned_away && is_new && !self.has_inputs && talk.move_on() {
                Next::Repeat
            } else {
                Next::Fail
            };
        }
        let Some(key) = &self.key else { return Next::Fail };
        match talk.find(&JobRef::Key(key.clone())) {
            Search::Found(job) => Next::Accepted(job),
            Search::Away(_) | Search::Nowhere => Next::Repeat,
        }
    }

    /// The error with which the submission is given up.
    pub(crate) fn give_up(&self, error: AskError) -> AskError {
        match &self.key {
            Some(key) if self.is_unsure && error.is_away() => AskError::Unsure(Box::new(error), key.clone()),
            _ => error,
        }
    }
}
