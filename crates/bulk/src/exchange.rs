//! Many requests about jobs over one connection. Each has an `ID` of its own, and is sent again after the connection was
//! lost.

use std::io::{self, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_api::ask::{AskError, decode, refusal};
use mutirao_api::connection::{Connection, ConnectionError};
use mutirao_command::credentials;
use mutirao_wire::{Address, Body, ErrorCode, JobId, RequestId};

use crate::job_file::Jobs;
use crate::pipeline::{Fate, Pipeline, WINDOW};

/// How long to wait for answers that may take hours, before looking for other work.
const LOOK: Duration = Duration::from_millis(50);

/// Requests about jobs, each identified by its index.
pub struct Exchange {
    /// Decides which requests are sent, and when.
    pub jobs: Pipeline,
    client: Connection,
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
    pub fn new(jobs: usize, master: &Address, patience: Duration, show: bool) -> Exchange {
        let client = Connection::new(master.clone(), patience).showing(credentials::current());
        let jobs = Pipeline::new(jobs);
        Exchange { jobs, client, patience: Some(patience), connected: false, refused: None, show }
    }

    /// Requests to a known master that may be answered hours later. Jobs are added one by one.
    pub fn patient(master: &Address, patience: Duration) -> Exchange {
        let mut exchange = Exchange { patience: None, connected: true, ..Exchange::new(0, master, patience, false) };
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
            self.lost(why);
            return Ok(Vec::new());
        }
        let error = match self.send_and_receive(request, find) {
            Ok(answers) => {
                self.connected = true;
                return Ok(answers);
            }
            Err(error) => error,
        };
        let is_late = matches!(error, AskError::Connection(ConnectionError::NoAnswer(..)));
        self.connected |= error.is_lost();
        if !(is_late || error.is_lost() || self.connected && error.is_unreachable()) {
            return Err(error);
        }
        self.lost(error.to_string());
        Ok(Vec::new())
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
        let lines: Vec<Vec<u8>> = self.jobs.take().into_iter().map(request).collect::<Result<_, _>>()?;
        if !lines.is_empty() {
            self.client.send_bytes(&lines.concat())?;
        }
        let deadline = Instant::now() + self.patience.unwrap_or(LOOK);
        let mut answers = Vec::new();
        let mut more = self.jobs.is_waiting();
        while more {
            let line = match self.client.next_line(Some(deadline)) {
                Err(ConnectionError::NoAnswer(..)) if self.patience.is_none() => break,
                line => line?.ok_or_else(|| ConnectionError::Closed(self.address().clone()))?,
            };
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
}

/// Submits all jobs, until each is accepted or refused. The rest is given up if none is accepted for as long as `give_up`.
/// Calls `progress` after each turn with the jobs that were accepted in it. Fails like [`Exchange::turn`]; jobs that were
/// accepted before remain accepted.
pub fn submit(
    exchange: &mut Exchange,
    jobs: &Jobs,
    give_up: Duration,
    mut progress: impl FnMut(&Pipeline, &[(usize, JobId)]),
) -> Result<(), AskError> {
    let mut last_accepted = Instant::now();
    while !exchange.jobs.is_done() {
        let answers = exchange.turn(&|job| Ok(jobs.line(job).to_vec()), &|id| jobs.find(id))?;
        let mut accepted = Vec::new();
        for (job, body) in answers {
            if let Body::JobAnswer(answer) = &body {
                accepted.push((job, answer.job.job_id.clone()));
                last_accepted = Instant::now();
            }
            let fate = fate(exchange.address(), body);
            exchange.jobs.settle(job, fate);
        }
        progress(&exchange.jobs, &accepted);
        // Without a reason, answers are still on their way.
        let has_reason = !exchange.jobs.last_trouble.is_empty();
        if has_reason && last_accepted.elapsed() >= give_up && !exchange.jobs.is_done() {
            exchange.jobs.give_up();
        }
        exchange.jobs.pause().into_iter().for_each(sleep);
    }
    Ok(())
}

/// Interprets the answer to a submitted job.
fn fate(address: &Address, body: Body) -> Fate {
    use ErrorCode::{Busy, QueueFull, Stopping, StoreFailed, StoreSlow};
    match body {
        Body::JobAnswer(answer) => Fate::Accepted { known: answer.duplicate },
        Body::Error(error) => {
            let why = refusal(address, &error);
            let later = matches!(error.code, QueueFull | StoreFailed | StoreSlow | Busy | Stopping);
            if later { Fate::Later(why) } else { Fate::Refused(why) }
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
        let mut exchange = Exchange::new(total, address, Duration::from_millis(500), false);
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
