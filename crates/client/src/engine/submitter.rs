//! Submits a stream of jobs, each exactly once, and holds only those that have no answer yet.
//!
//! A full queue is waited for, however long it takes. When a master stays away, the jobs that it cannot have received
//! go to another one. Jobs that the record of an interrupted run has are not sent again.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_sorted::SortedMap;
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, Body, ErrorCode, JobId, JobRef, Message, RequestId};

use super::Draft;
use super::exchange::Exchange;
use super::pipeline::{Fate, WINDOW};
use super::record::Record;
use crate::ask::{AskError, line, refusal};

/// How long a master may accept no job before the rest goes to another one. A restart should not split a batch.
pub(super) const MOVE_AFTER: Duration = Duration::from_secs(5);

/// The longest pause before a full queue is tried again. It could run empty during a longer one.
const PAUSE_WHEN_FULL: Duration = Duration::from_secs(1);

/// No more jobs are taken while those without an answer have this many bytes.
const MOST_BYTES: usize = 4 << 20;

/// A job that is ready to be sent.
#[derive(Debug)]
pub struct Job<T> {
    /// Tells it from the other jobs of the run. It is the `ID` of the request.
    mark: String,
    key: String,
    has_own_key: bool,
    line: Vec<u8>,
    /// What the caller wants to know about it later.
    about: T,
}

impl<T> Job<T> {
    /// Encodes a job. Without a key of its own it gets one from `run` and `mark`, which makes it safe to send it again
    /// after a lost connection or an interrupted run. Fails if the job is too long.
    pub fn new(run: &str, mark: String, mut draft: Draft, about: T) -> Result<Job<T>, AskError> {
        draft.keep_output();
        let has_own_key = draft.submit.key.is_some();
        let key = draft.submit.key.get_or_insert_with(|| format!("{run}-{mark}")).clone();
        let message = Message { id: RequestId::new(mark.clone()), body: Body::submit(draft.submit, draft.options) };
        Ok(Job { mark, key, has_own_key, line: line(&message)?, about })
    }
}

/// How far the submitting has come.
#[derive(Default)]
pub struct Progress {
    /// The number of accepted jobs, including those of an interrupted run.
    pub accepted: usize,
    /// Whether jobs wait for their verdict.
    pub is_waiting: bool,
    /// Whether they wait for room in the queue, which has no time limit.
    pub is_full: bool,
    /// Why the last job was not accepted. It is empty if the master has given no reason.
    pub trouble: String,
}

/// What has become of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A master has it, from this run or an interrupted one.
    Accepted(JobId),
    /// No master has it, with the reason.
    Refused(String),
    /// It was given up, with the reason, but a master that went away may have it.
    Unsure(String),
}

/// The jobs of one run on their way to a master.
pub struct Submitter<T> {
    /// The connection, and the numbers of accepted and refused jobs.
    pub exchange: Exchange,
    /// Gets the accepted jobs.
    pub record: Record,
    /// Whether the jobs need files that only the current master has, so that no other one may get them.
    pub is_pinned: bool,
    /// Whether a full queue is waited for without a limit, which is the default.
    pub waits_for_room: bool,
    /// How many jobs were added.
    pub added: usize,
    /// How many of them the interrupted run had submitted.
    pub earlier: usize,
    /// Whether it waits for room in the queue.
    is_full: bool,
    /// The jobs without a verdict by their index in the pipeline, each with its number in the run.
    open: BTreeMap<usize, (u64, Job<T>)>,
    marks: HashMap<String, usize>,
    bytes: usize,
    verdicts: Vec<(T, Verdict)>,
    /// Jobs that another master may have from an earlier run. They are looked for before they are sent.
    doubtful: Vec<usize>,
    /// Whether the interrupted run has sent jobs to several masters.
    was_split: bool,
    /// Jobs that a master may have received before it went away. No other master may get them.
    held: SortedMap<usize, Address>,
    /// When a master last accepted a job or said that its queue is full, or when the waiting for that began.
    served: Instant,
    give_up: Duration,
}

impl<T> Submitter<T> {
    /// The rest of the jobs is given up if no master serves them for as long as `give_up`. It does not connect yet.
    pub fn new(exchange: Exchange, record: Record, give_up: Duration) -> Submitter<T> {
        Submitter {
            exchange,
            was_split: record.masters.len() > 1,
            record,
            is_pinned: false,
            waits_for_room: true,
            added: 0,
            earlier: 0,
            is_full: false,
            open: BTreeMap::new(),
            marks: HashMap::new(),
            bytes: 0,
            verdicts: Vec::new(),
            doubtful: Vec::new(),
            held: SortedMap::new(),
            served: Instant::now(),
            give_up,
        }
    }

    /// Whether another job should be added before the next turn. Jobs that wait for a master that is away leave room
    /// for others, which may go to another master.
    pub fn has_room(&self) -> bool {
        let unsure = self.exchange.jobs.unsure().len().min(2 * WINDOW);
        let most_bytes = if unsure > 0 { 3 * MOST_BYTES } else { MOST_BYTES };
        self.open.len() + self.verdicts.len() < WINDOW + unsure && self.bytes < most_bytes
    }

    /// Whether the verdicts of all added jobs have been returned.
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.verdicts.is_empty()
    }

    pub(super) fn progress(&self) -> Progress {
        let accepted = self.record.count.max(self.earlier) + self.exchange.jobs.accepted;
        let trouble = self.exchange.jobs.last_trouble.clone();
        Progress { accepted, is_waiting: !self.is_idle(), is_full: self.is_full, trouble }
    }

    /// Counts a job that a master already has as the next one of the run.
    pub fn keep(&mut self, id: JobId, about: T) {
        self.added += 1;
        self.earlier += 1;
        self.verdicts.push((about, Verdict::Accepted(id)));
    }

    /// Adds the next job of the run.
    ///
    /// # Errors
    /// If the record cannot be read.
    pub fn add(&mut self, job: Job<T>) -> io::Result<()> {
        let number = self.added as u64;
        if let Some(id) = self.record.find(number, &job.mark)? {
            self.keep(id, job.about);
            return Ok(());
        }
        self.added += 1;
        if self.open.is_empty() {
            self.served = Instant::now();
        }
        let index = self.exchange.jobs.add();
        if self.was_split || (job.has_own_key && self.exchange.masters().are_several_named()) {
            self.doubtful.push(index);
        }
        self.bytes += job.line.len();
        self.marks.insert(job.mark.clone(), index);
        self.open.insert(index, (number, job));
        Ok(())
    }

    /// Sends what is due, and returns the new verdicts. It may pause for some seconds. Fails like [`Exchange::turn`];
    /// jobs that were accepted before remain accepted.
    pub fn turn(&mut self) -> Result<Vec<(T, Verdict)>, AskError> {
        if self.exchange.jobs.gave_up {
            self.give_up();
        } else if !self.open.is_empty() {
            let longest = if self.is_full { PAUSE_WHEN_FULL } else { Duration::MAX };
            self.return_to_held();
            if let Some(pause) = self.exchange.jobs.pause() {
                sleep(pause.min(longest));
            }
            let doubtful = std::mem::take(&mut self.doubtful);
            self.find_keys(&doubtful);
            self.record.note_master(self.exchange.address());
            self.send()?;
            self.record.flush();
        }
        Ok(std::mem::take(&mut self.verdicts))
    }

    fn send(&mut self) -> Result<(), AskError> {
        let request = |index| Ok(self.open[&index].1.line.clone());
        let answers = self.exchange.turn(&request, &|id| self.marks.get(id.as_str()).copied())?;
        let mut is_drained = false;
        self.is_full = false;
        for (index, body, cause) in answers {
            let fate = fate(self.exchange.address(), &body, cause);
            match (&fate, body) {
                (Fate::Refused(why), _) => self.close(index, Verdict::Refused(why.clone())),
                (_, Body::JobAnswer(answer)) => self.close(index, Verdict::Accepted(answer.job.job_id)),
                (_, Body::Error(error)) => {
                    is_drained |= error.code == ErrorCode::Stopping;
                    self.is_full = error.code == ErrorCode::QueueFull && self.waits_for_room;
                }
                _ => {}
            }
            self.exchange.jobs.settle(index, fate);
        }
        if self.is_full {
            self.served = Instant::now();
        }
        let masters = self.exchange.masters();
        let may_leave = self.exchange.is_away || (is_drained && masters.are_several_named());
        if may_leave && masters.are_several() && !self.exchange.jobs.is_waiting() {
            let unsure: Vec<usize> = self.exchange.jobs.unsure().iter().copied().collect();
            self.find_keys(&unsure);
            if self.served.elapsed() >= MOVE_AFTER && !self.is_pinned {
                self.leave();
            }
        }
        // Without a reason, answers are still on their way.
        let has_reason = !self.exchange.jobs.last_trouble.is_empty();
        if has_reason && !self.is_full && !self.open.is_empty() && self.served.elapsed() >= self.give_up {
            self.give_up();
        }
        Ok(())
    }

    /// Goes back to a master that was away, if only its jobs are left.
    fn return_to_held(&mut self) {
        if self.exchange.jobs.is_idle()
            && let Some(master) = self.held.values().next().cloned()
        {
            self.exchange.jobs.release(self.held.iter().filter(|(_, at)| **at == master).map(|(index, _)| *index));
            self.held.retain(|_, at| *at != master);
            self.exchange.move_to(&master);
        }
    }

    fn close(&mut self, index: usize, verdict: Verdict) {
        let Some((number, job)) = self.open.remove(&index) else { return };
        self.marks.remove(&job.mark);
        self.held.remove(&index);
        self.bytes -= job.line.len();
        if let Verdict::Accepted(id) = &verdict {
            self.record.note(number, &job.mark, id);
            self.served = Instant::now();
        }
        self.verdicts.push((job.about, verdict));
    }

    fn give_up(&mut self) {
        self.exchange.jobs.give_up();
        while let Some(index) = self.open.keys().next().copied() {
            let why = &self.exchange.jobs.last_trouble;
            let verdict = match self.exchange.jobs.unsure().contains(&index) {
                true => Verdict::Unsure(format!("may have been accepted: {why}")),
                false => Verdict::Refused(format!("given up: {why}")),
            };
            self.close(index, verdict);
        }
        self.doubtful.clear();
    }

    /// Looks at all masters for the keys of some jobs that are not in flight, and counts those that it finds as
    /// accepted.
    fn find_keys(&mut self, wanted: &[usize]) {
        let keys: Vec<_> = wanted.iter().map(|index| (*index, JobRef::Key(self.open[index].1.key.clone()))).collect();
        for (&index, _, id) in self.exchange.client.find_all(&keys) {
            self.exchange.jobs.found(index);
            self.close(index, Verdict::Accepted(id));
        }
    }

    /// Holds the jobs that the current master may have, and goes on with another master if there are other jobs.
    fn leave(&mut self) {
        let master = self.exchange.address().clone();
        let is_new = |index: &usize| !self.held.contains_key(index);
        let unsure: Vec<usize> = self.exchange.jobs.unsure().iter().copied().filter(is_new).collect();
        for index in unsure.iter() {
            self.exchange.jobs.hold(*index);
        }
        if !self.exchange.jobs.is_idle() && self.exchange.client.open_another() {
            self.held.extend(unsure.into_iter().map(|index| (index, master.clone())));
        } else {
            self.exchange.jobs.release(unsure);
        }
    }
}

/// Whether the same submission may succeed after this error.
pub(super) fn is_passing(code: &ErrorCode) -> bool {
    use ErrorCode::{Busy, QueueFull, Stopping, StoreFailed, StoreSlow};
    matches!(code, QueueFull | Busy | Stopping | StoreFailed | StoreSlow)
}

/// Interprets the answer to a submitted job.
fn fate(address: &Address, body: &Body, cause: Cause) -> Fate {
    match body {
        Body::JobAnswer(answer) => Fate::Accepted { known: answer.duplicate },
        Body::Error(error) if !is_passing(&error.code) => Fate::Refused(refusal(address, error)),
        Body::Error(error) if error.code == ErrorCode::StoreSlow || cause == Cause::NeverCopied => {
            Fate::Unsure(refusal(address, error))
        }
        Body::Error(error) => Fate::Later(refusal(address, error)),
        _ => Fate::Refused(format!("{address} sent an unexpected answer")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};
    use std::net::{Ipv4Addr, TcpListener};
    use std::sync::{Arc, Mutex};

    use crate::scripted::{peer, submit as job};
    use mutirao_sorted::SortedSet;
    use mutirao_wire as wire;
    use mutirao_wire::{ErrorAnswer, JobAnswer, JobOptions, JobTask};

    use super::*;
    use crate::connection::Connection;
    use crate::engine::pipeline::Pipeline;

    fn queued() -> wire::JobView {
        let line = br#"{"TASK":"SUBMIT","RESPONSE":"OK","JOB_ID":"a-1-1","STATUS":"QUEUED","ATTEMPT":0}"#;
        let Body::JobAnswer(answer) = wire::decode(line).unwrap().body else { panic!("not an answer about a job") };
        answer.job
    }

    /// What a scripted node does with the next job.
    #[derive(Clone, Copy)]
    enum Act {
        /// Accepts it.
        Take,
        /// Refuses it because its queue is full.
        Full,
        /// Refuses it for good.
        Refuse,
        /// Accepts it, but closes the connection before it answers.
        TakeAndClose,
        /// Has no room for the connection.
        Busy,
        /// Sends no answers any more.
        Silence,
    }

    /// A node that follows the script and then repeats its last act. It recognises jobs by their keys, which it
    /// returns.
    fn node(script: Vec<Act>) -> (Address, Arc<Mutex<SortedSet<String>>>) {
        let has = Arc::<Mutex<SortedSet<String>>>::default();
        let keys = Arc::clone(&has);
        let mut nth = 0;
        let address = peer(move |mut stream| {
            let mut line = String::new();
            let mut silent = false;
            while stream.read_line(&mut line).is_ok_and(|length| length > 0) {
                let asked: serde_json::Value = serde_json::from_str(&line).unwrap();
                line.clear();
                let act = script[nth.min(script.len() - 1)];
                nth += 1;
                silent |= matches!(act, Act::Silence);
                let take = || !keys.lock().unwrap().insert(asked["KEY"].as_str().unwrap().to_owned());
                let error = |code| Body::Error(Box::new(ErrorAnswer::new("SUBMIT", code, "no")));
                let body = match act {
                    _ if silent => continue,
                    Act::Take => {
                        let duplicate = take();
                        let job = queued();
                        Body::JobAnswer(Box::new(JobAnswer { task: JobTask::Submit, duplicate, job }))
                    }
                    Act::TakeAndClose => {
                        take();
                        return;
                    }
                    Act::Full => error(ErrorCode::QueueFull),
                    Act::Refuse => error(ErrorCode::NotAMaster),
                    Act::Busy | Act::Silence => error(ErrorCode::Busy),
                };
                let id = RequestId::new(asked["ID"].as_str().unwrap()).filter(|_| !matches!(act, Act::Busy));
                let mut answer = Vec::new();
                wire::encode(&Message { id, body }, &mut answer);
                if stream.get_mut().write_all(&answer).is_err() {
                    return;
                }
            }
        });
        (address, has)
    }

    /// Returns the outcome, the numbers of the pipeline, and the verdicts of the jobs that were not accepted.
    fn drive(
        total: usize,
        address: &Address,
        patience: Duration,
        give_up: Duration,
    ) -> (Result<(), AskError>, Pipeline, Vec<Verdict>) {
        let encode =
            |number: usize| Job::new("run", number.to_string(), Draft::new(job(None), JobOptions::default()), ());
        let mut jobs = (0..total).map(encode);
        let exchange = Exchange::new(0, &Connection::new(address.clone(), patience), |_| {});
        let mut submitter = Submitter::new(exchange, Record::unkept(), give_up);
        let mut verdicts = Vec::new();
        let mut outcome = Ok(());
        while verdicts.len() < total && outcome.is_ok() {
            while submitter.has_room()
                && let Some(job) = jobs.next()
            {
                submitter.add(job.unwrap()).unwrap();
            }
            assert!(submitter.open.len() <= 3 * WINDOW);
            outcome = submitter.turn().map(|new| verdicts.extend(new.into_iter().map(|((), verdict)| verdict)));
        }
        verdicts.retain(|verdict| !matches!(verdict, Verdict::Accepted(_)));
        (outcome, submitter.exchange.jobs, verdicts)
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn a_job_without_a_key_gets_one_from_its_run_and_its_mark() {
        for (own, key) in [(None, "run-3.2"), (Some("k"), "k")] {
            let job = Job::new("run", "3.2".to_owned(), Draft::new(job(own), JobOptions::default()), ()).unwrap();
            let line: serde_json::Value = serde_json::from_slice(&job.line).unwrap();
            assert_eq!([&line["ID"], &line["KEY"]], ["3.2", key]);
        }
    }

    #[test]
    fn every_job_arrives_through_full_queues_and_lost_connections() {
        let some = |act, count| std::iter::repeat_n(act, count);
        let acts = some(Act::Take, 1500).chain(some(Act::Full, 900)).chain(some(Act::TakeAndClose, 2));
        let acts = acts.chain([Act::Take, Act::Silence, Act::Busy, Act::Full, Act::Take]).collect();
        let (address, has) = node(acts);
        let (outcome, jobs, _) = drive(5000, &address, Duration::from_millis(500), LONG);
        outcome.unwrap();
        assert_eq!((jobs.accepted, jobs.known, jobs.refused), (5000, 0, 0));
        assert_eq!(has.lock().unwrap().len(), 5000);
    }

    #[test]
    fn a_node_that_was_never_there_ends_it_at_once() {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let (outcome, jobs, _) = drive(10, &Address::of(free), LONG, LONG);
        assert!(outcome.unwrap_err().is_unreachable());
        assert_eq!(jobs.accepted, 0);
    }

    #[test]
    fn without_progress_the_rest_is_given_up_with_the_reason() {
        let (address, _) = node(vec![Act::Take, Act::Take, Act::Busy]);
        let (outcome, jobs, verdicts) = drive(2000, &address, LONG, Duration::ZERO);
        outcome.unwrap();
        assert_eq!((jobs.accepted + verdicts.len(), jobs.refused), (2000, verdicts.len()));
        assert!(matches!(&verdicts[0], Verdict::Unsure(why) if why.starts_with("may have been accepted: ")));
        assert!(matches!(verdicts.last(), Some(Verdict::Refused(why)) if why.starts_with("given up: ")));
    }

    #[test]
    fn a_full_queue_is_never_given_up() {
        let (address, has) = node(vec![Act::Full, Act::Full, Act::Full, Act::Take]);
        let (outcome, _, verdicts) = drive(1, &address, LONG, Duration::ZERO);
        outcome.unwrap();
        assert_eq!((verdicts, has.lock().unwrap().len()), (vec![], 1));
    }

    #[test]
    fn what_is_refused_for_good_is_not_tried_again() {
        let (address, has) = node(vec![Act::Refuse]);
        let (outcome, jobs, _) = drive(10, &address, LONG, LONG);
        outcome.unwrap();
        assert_eq!((jobs.refused, has.lock().unwrap().len()), (10, 0));
    }
}
