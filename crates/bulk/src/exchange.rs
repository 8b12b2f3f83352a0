//! Many requests about jobs over one connection. Each has an `ID` of its own, and is sent again after the connection was
//! lost. When a master stays away, the jobs that it cannot have received go to another one.

use std::io::{self, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_api::ask::{AskError, decode, refusal};
use mutirao_api::connection::{Connection, ConnectionError, WATCH_EVERY};
use mutirao_api::failover::Check;
use mutirao_api::masters::Masters;
use mutirao_api::question::question;
use mutirao_api::waiting::status_query;
use mutirao_command::credentials;
use mutirao_sorted::SortedMap;
use mutirao_wire::{Address, Body, ErrorCode, JobAnswer, JobId, JobRef, RequestId};

use crate::job_file::Jobs;
use crate::pipeline::{Fate, Pipeline, WINDOW};

/// How long to wait for answers that may take hours, before looking for other work.
const LOOK: Duration = Duration::from_millis(50);

/// How long a master may accept no job before the rest goes to another one. A restart should not split a batch.
const MOVE_AFTER: Duration = Duration::from_secs(5);

/// Requests about jobs, each identified by its index.
pub struct Exchange {
    /// Decides which requests are sent, and when.
    pub jobs: Pipeline,
    /// The connection to the current master.
    pub client: Connection,
    /// When the master last said something, or was seen to be alive.
    heard: Instant,
    /// Whether the last requests have failed because the master is away.
    is_away: bool,
    /// Time within which an answer is due; `None` if it may take hours.
    patience: Option<Duration>,
    /// Whether a connection was made before. If the first one fails, the address is probably wrong.
    connected: bool,
    /// Why the node ends the connection, if it has said so.
    refused: Option<String>,
    /// Whether to print the answers unchanged.
    show: bool,
}

impl Exchange {
    /// Requests that are answered at once. It does not connect yet.
    pub fn new(jobs: usize, master: &Connection, show: bool) -> Exchange {
        Exchange {
            jobs: Pipeline::new(jobs),
            client: master.another(),
            heard: Instant::now(),
            is_away: false,
            patience: Some(master.patience),
            connected: false,
            refused: None,
            show,
        }
    }

    /// Requests to a known master that may be answered hours later. Jobs are added one by one.
    pub fn patient(master: &Connection) -> Exchange {
        let mut exchange = Exchange { patience: None, connected: true, ..Exchange::new(0, master, false) };
        // The master forgets the requests at once when the exchange goes on with another one.
        let client = Connection::abrupt(master.address().clone(), master.patience);
        exchange.client = client.showing(credentials::current()).among(master.masters());
        // Jobs that end soon must not wait behind others.
        exchange.jobs.small_window = WINDOW;
        exchange
    }

    /// Address of the node.
    pub fn address(&self) -> &Address {
        self.client.address()
    }

    /// Sends the requests that are due, and returns the answers that have arrived, each with its job. `request` encodes a
    /// request as a line, and `find` returns the job of an `ID`. Fails if the first connection fails, or if the other side is
    /// not a node that accepts such requests.
    pub fn turn(
        &mut self,
        request: &dyn Fn(usize) -> Result<Vec<u8>, AskError>,
        find: &dyn Fn(&RequestId) -> Option<usize>,
    ) -> Result<Vec<(usize, Body)>, AskError> {
        if let Some(why) = self.refused.take() {
            self.is_away = true;
            self.lost(why);
            return Ok(Vec::new());
        }
        let error = match self.send_and_receive(request, find) {
            Ok(answers) => {
                self.connected = true;
                self.is_away = false;
                return Ok(answers);
            }
            Err(error) => error,
        };
        self.connected |= error.is_lost();
        if !(error.is_unanswered() || self.connected && error.is_unreachable()) {
            return Err(error);
        }
        self.is_away = true;
        if error.is_unreachable() {
            self.jobs.unreachable(error.to_string());
        } else {
            self.lost(error.to_string());
        }
        Ok(Vec::new())
    }

    /// The masters of the cluster.
    pub fn masters(&self) -> &Masters {
        self.client.masters()
    }

    /// Goes on with this master. It gets the requests that have no answer yet.
    pub fn move_to(&mut self, master: &Address) {
        self.jobs.resend();
        self.client.hang_up();
        self.client.move_to(master);
    }

    /// Gives up the connection. The requests that have no answer are sent again after a pause.
    pub fn lost(&mut self, why: String) {
        self.client.hang_up();
        self.jobs.lost(why);
    }

    fn send_and_receive(
        &mut self,
        request: &dyn Fn(usize) -> Result<Vec<u8>, AskError>,
        find: &dyn Fn(&RequestId) -> Option<usize>,
    ) -> Result<Vec<(usize, Body)>, AskError> {
        let was_waiting = self.jobs.is_waiting();
        let lines: Vec<Vec<u8>> = self.jobs.take().into_iter().map(request).collect::<Result<_, _>>()?;
        if !lines.is_empty() {
            // A new connection would not answer the requests that are still in flight on the old one.
            if was_waiting {
                self.client.write(&lines.concat())?;
            } else {
                self.client.send_bytes(&lines.concat())?;
                self.heard = Instant::now();
            }
        }
        let deadline = Instant::now() + self.patience.unwrap_or(LOOK);
        let mut answers = Vec::new();
        let mut more = self.jobs.is_waiting();
        while more {
            let line = match self.client.next_line(Some(deadline)) {
                Err(ConnectionError::NoAnswer(..)) if self.patience.is_none() => {
                    self.watch()?;
                    break;
                }
                line => line?.ok_or_else(|| ConnectionError::Closed(self.address().clone()))?,
            };
            self.heard = Instant::now();
            if self.show {
                // A closed pipe is not an error; the jobs are still submitted.
                let _: io::Result<()> = writeln!(io::stdout(), "{line}");
            }
            let message = decode(self.address(), line)?.message;
            match (message.id.as_ref().and_then(find), message.body) {
                // All further requests would get the same answer.
                (_, Body::Error(error)) if error.code == ErrorCode::Unauthorized && answers.is_empty() => {
                    return Err(AskError::Refused(self.address().clone(), *error));
                }
                (Some(job), body) => answers.push((job, body)),
                // This error is about the connection: the node has no room for it, or is stopping.
                (None, Body::Error(error)) if error.retry => {
                    self.refused = Some(refusal(self.address(), &error));
                    break;
                }
                (None, Body::Error(error)) => return Err(AskError::Refused(self.address().clone(), *error)),
                (None, _) => {}
            }
            more = self.client.has_line();
        }
        Ok(answers)
    }

    /// Fails if the master has gone without closing the connection.
    fn watch(&mut self) -> Result<(), ConnectionError> {
        if self.heard.elapsed() < WATCH_EVERY {
            return Ok(());
        }
        let state = self.client.check();
        self.heard = Instant::now();
        match state {
            Check::Alive => Ok(()),
            Check::Silent if !self.masters().are_several() => Ok(()),
            Check::Silent | Check::Restarted => Err(ConnectionError::Closed(self.address().clone())),
        }
    }

    /// Looks at all masters for the keys of some jobs that are not in flight, and counts those that it finds as accepted.
    pub fn find_keys(&mut self, jobs: &Jobs, wanted: &[usize]) -> SortedMap<usize, JobId> {
        let key_of = |job: &usize| {
            let message = mutirao_wire::decode(jobs.line(*job).trim_ascii_end()).ok()?;
            Some((*job, JobRef::Key(message.body.as_submit()?.key.clone()?)))
        };
        let keys: Vec<(usize, JobRef)> = wanted.iter().filter_map(key_of).collect();
        let copies = |talk: &mut Connection| {
            let mut copies = Vec::new();
            for (job, key) in &keys {
                match question::<JobAnswer>(talk, status_query(key.clone(), None), Duration::ZERO) {
                    Ok((_, answer)) => copies.push((*job, answer.job.job_id)),
                    Err(error) if error.is_away() => break,
                    Err(_) => {}
                }
            }
            Ok(copies)
        };
        let found = self.client.survey(copies).into_iter().flat_map(|(_, copies)| copies.unwrap_or_default());
        let found: SortedMap<usize, JobId> = found.collect();
        found.keys().for_each(|job| self.jobs.found(*job));
        found
    }
}

/// Submits all jobs, until each is accepted or refused. The rest is given up if none is accepted for as long as `give_up`.
/// Calls `progress` after each turn with the jobs that were accepted in it. Fails like [`Exchange::turn`]; jobs that were
/// accepted before remain accepted.
pub fn submit(
    exchange: &mut Exchange,
    jobs: &Jobs,
    give_up: Duration,
    mut progress: impl FnMut(&Exchange, &[(usize, JobId)]),
) -> Result<(), AskError> {
    let mut last_accepted = Instant::now();
    // Jobs that a master may have received before it went away. No other master may get them.
    let mut held = SortedMap::<usize, Address>::new();
    while !exchange.jobs.is_done() {
        let answers = exchange.turn(&|job| Ok(jobs.line(job).to_vec()), &|id| jobs.find(id))?;
        let mut accepted = Vec::new();
        let mut is_drained = false;
        for (job, body) in answers {
            match &body {
                Body::JobAnswer(answer) => accepted.push((job, answer.job.job_id.clone())),
                Body::Error(error) => is_drained |= error.code == ErrorCode::Stopping,
                _ => {}
            }
            let fate = fate(exchange.address(), body);
            exchange.jobs.settle(job, fate);
        }
        let may_leave = exchange.is_away || (is_drained && exchange.masters().are_several_named());
        if may_leave && exchange.masters().are_several() && !exchange.jobs.is_waiting() {
            let unsure: Vec<usize> = exchange.jobs.unsure().iter().copied().collect();
            for (job, id) in exchange.find_keys(jobs, &unsure) {
                held.remove(&job);
                accepted.push((job, id));
            }
            if last_accepted.elapsed() >= MOVE_AFTER {
                leave(exchange, &mut held);
            }
        }
        if !accepted.is_empty() {
            last_accepted = Instant::now();
        }
        progress(exchange, &accepted);
        // Without a reason, answers are still on their way.
        let has_reason = !exchange.jobs.last_trouble.is_empty();
        if has_reason && last_accepted.elapsed() >= give_up && !exchange.jobs.is_done() {
            exchange.jobs.release(std::mem::take(&mut held).into_iter().map(|(job, _)| job));
            exchange.jobs.give_up();
        }
        if let Some(master) = held.values().next().filter(|_| exchange.jobs.is_idle()).cloned() {
            exchange.jobs.release(held.iter().filter(|(_, at)| **at == master).map(|(job, _)| *job));
            held.retain(|_, at| *at != master);
            exchange.move_to(&master);
        }
        exchange.jobs.pause().into_iter().for_each(sleep);
    }
    Ok(())
}

/// Holds the jobs that the current master may have, and goes on with another master if there are other jobs.
fn leave(exchange: &mut Exchange, held: &mut SortedMap<usize, Address>) {
    let master = exchange.address().clone();
    let unsure: Vec<usize> = exchange.jobs.unsure().iter().copied().filter(|job| !held.contains_key(job)).collect();
    unsure.iter().for_each(|job| exchange.jobs.hold(*job));
    if !exchange.jobs.is_idle() && exchange.client.open_another() {
        held.extend(unsure.into_iter().map(|job| (job, master.clone())));
    } else {
        exchange.jobs.release(unsure);
    }
}

/// Interprets the answer to a submitted job.
fn fate(address: &Address, body: Body) -> Fate {
    use ErrorCode::{Busy, QueueFull, Stopping, StoreFailed, StoreSlow};
    match body {
        Body::JobAnswer(answer) => Fate::Accepted { known: answer.duplicate },
        Body::Error(error) => {
            let why = refusal(address, &error);
            match error.code {
                QueueFull | Busy | Stopping => Fate::Later(why),
                StoreFailed if !error.detail.contains("ask for its RESULT") => Fate::Later(why),
                StoreFailed | StoreSlow => Fate::Unsure(why),
                _ => Fate::Refused(why),
            }
        }
        _ => Fate::Refused(format!("{address} sent an unexpected answer")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::net::{Ipv4Addr, TcpListener};
    use std::sync::{Arc, Mutex};

    use mutirao_api::scripted::{peer, submit as job};
    use mutirao_sorted::SortedSet;
    use mutirao_wire as wire;
    use mutirao_wire::{ErrorAnswer, JobAnswer, JobTask, Message};

    use super::*;
    use crate::job_file;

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

    /// A node that follows the script and then repeats its last act. It recognises jobs by their keys, which it returns.
    fn node(script: Vec<Act>) -> (Address, Arc<Mutex<SortedSet<String>>>) {
        let has = Arc::<Mutex<SortedSet<String>>>::default();
        let (keys, mut nth) = (Arc::clone(&has), 0);
        let address = peer(move |mut stream| {
            let (mut line, mut silent) = (String::new(), false);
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

    fn drive(total: usize, address: &Address, give_up: Duration) -> (Result<(), AskError>, Pipeline) {
        let text = "{\"SERVICE\":\"sleep\"}\n".repeat(total);
        let (jobs, _) =
            job_file::read(text.as_bytes(), "run", &|_| false, &|_| job(None), &mutirao_wire::JobOptions::default());
        let mut exchange = Exchange::new(total, &Connection::new(address.clone(), Duration::from_millis(500)), false);
        let mut noted = 0;
        let outcome = submit(&mut exchange, &jobs, give_up, |_, accepted| noted += accepted.len());
        assert_eq!(noted, exchange.jobs.accepted, "each accepted job is noted");
        (outcome, exchange.jobs)
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn every_job_arrives_through_full_queues_and_lost_connections() {
        let some = |act, count| std::iter::repeat_n(act, count);
        let acts = some(Act::Take, 1500).chain(some(Act::Full, 900)).chain(some(Act::TakeAndClose, 2));
        let acts = acts.chain([Act::Take, Act::Silence, Act::Busy, Act::Full, Act::Take]).collect();
        let (address, has) = node(acts);
        let (outcome, jobs) = drive(5000, &address, LONG);
        outcome.unwrap();
        assert_eq!((jobs.accepted, jobs.known, jobs.refused.len()), (5000, 0, 0));
        assert_eq!(has.lock().unwrap().len(), 5000);
    }

    #[test]
    fn a_node_that_was_never_there_ends_it_at_once() {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let (outcome, jobs) = drive(10, &Address::of(free), LONG);
        assert!(outcome.unwrap_err().is_unreachable());
        assert_eq!(jobs.accepted, 0);
    }

    #[test]
    fn without_progress_the_rest_is_given_up_with_the_reason() {
        let (address, _) = node(vec![Act::Take, Act::Take, Act::Full]);
        let (outcome, jobs) = drive(10, &address, Duration::ZERO);
        outcome.unwrap();
        assert_eq!(jobs.accepted + jobs.refused.len(), 10);
        let why = format!("given up: {address} refused SUBMIT: no (QUEUE_FULL)");
        assert!(jobs.refused[0].1.contains(&why), "{:?}", jobs.refused);
    }

    #[test]
    fn what_is_refused_for_good_is_not_tried_again() {
        let (address, has) = node(vec![Act::Refuse]);
        let (outcome, jobs) = drive(10, &address, LONG);
        outcome.unwrap();
        assert_eq!((jobs.refused.len(), has.lock().unwrap().len()), (10, 0));
    }
}
