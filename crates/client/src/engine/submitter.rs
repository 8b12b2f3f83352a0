//! Submits a stream of jobs exactly once each, keeping only the unanswered ones in memory.
//!
//! A full queue is waited for indefinitely. If a master stays unavailable, the jobs that it cannot have received go to
//! another one. Jobs in the record of an interrupted run are not sent again.
//!
//! A job's *verdict* is the final outcome of submitting it: accepted, refused or in doubt.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, Body, ErrorCode, JobId, JobRef, Message, RequestId};

use super::JobDraft;
use super::exchange::PipelinedRequests;
use super::pipeline::{SubmitOutcome, WINDOW};
use super::record::SubmissionRecord;
use crate::ask::{AskError, encode_line, refusal};

/// How long a master may go without accepting a job before the rest fail over to another. This is long enough that a
/// restart does not split a batch.
pub(super) const FAILOVER_AFTER: Duration = Duration::from_secs(5);

/// The maximum backoff when the queue is full. During a longer backoff, the queue could run empty and leave workers
/// idle.
const MAX_BACKOFF_WHEN_FULL: Duration = Duration::from_secs(1);

/// No more jobs are taken while the unanswered ones total this many bytes.
const MAX_PENDING_BYTES: usize = 4 << 20;

/// A job that is ready to be sent.
#[derive(Debug)]
pub struct EncodedJob<T> {
    /// Identifies the job within the run, and serves as the `ID` of its request.
    mark: String,
    key: String,
    has_own_key: bool,
    line: Vec<u8>,
    /// The caller's data about the job, returned with its verdict.
    info: T,
}

impl<T> EncodedJob<T> {
    /// Encodes a job. Without a key of its own it gets one from `run` and `mark`, which makes it safe to send it again
    /// after a lost connection or an interrupted run. Fails if the job is too long.
    pub fn new(run: &str, mark: String, mut draft: JobDraft, info: T) -> Result<EncodedJob<T>, AskError> {
        draft.keep_output();
        let has_own_key = draft.submit.key.is_some();
        let key = draft.submit.key.get_or_insert_with(|| format!("{run}-{mark}")).clone();
        let message = Message { id: RequestId::new(mark.clone()), body: Body::submit(draft.submit, draft.options) };
        Ok(EncodedJob { mark, key, has_own_key, line: encode_line(&message)?, info })
    }
}

/// The progress of a run's submissions.
#[derive(Default)]
pub struct SubmitProgress {
    /// The number of accepted jobs, including those of an interrupted run.
    pub accepted: usize,
    /// Whether some jobs have been neither accepted nor refused yet.
    pub is_waiting: bool,
    /// Whether the jobs are waiting, without a time limit, for space in the master's queue.
    pub is_full: bool,
    /// Why the last job was not accepted. It is empty if the master has given no reason.
    pub last_error: String,
}

/// The final outcome of submitting a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmitVerdict {
    /// A master has the job, from this run or an interrupted one.
    Accepted(JobId),
    /// No master has the job, for this reason.
    Refused(String),
    /// Submission was given up, with the reason, but an unavailable master may have the job.
    InDoubt(String),
}

/// Submits the jobs of one run, with retries and failover.
pub struct JobSubmitter<T> {
    /// The connection, and the numbers of accepted and refused jobs.
    pub exchange: PipelinedRequests,
    /// The record in which accepted jobs are noted.
    pub record: SubmissionRecord,
    /// Whether the jobs need files that only the current master has, so that no other one may get them.
    pub is_pinned: bool,
    /// Whether a full queue is waited for without a limit, which is the default.
    pub waits_when_full: bool,
    /// How many jobs were added.
    pub added: usize,
    /// How many of the added jobs an earlier run had already submitted.
    pub already_submitted: usize,
    /// Whether the submitter is waiting for space in the master's queue.
    is_full: bool,
    /// The jobs that have no final outcome yet, keyed by their index in the send window. Each is paired with its
    /// sequence number in the run.
    pending: BTreeMap<usize, (u64, EncodedJob<T>)>,
    marks: HashMap<String, usize>,
    bytes: usize,
    verdicts: Vec<(T, SubmitVerdict)>,
    /// Jobs that another master may have from an earlier run. They are looked up by key before being sent.
    maybe_submitted: Vec<usize>,
    /// Whether the interrupted run has sent jobs to several masters.
    was_split: bool,
    /// Jobs that a master may have received before it became unavailable. They must not be sent to any other master.
    held: BTreeMap<usize, Address>,
    /// When a master last accepted a job or reported a full queue, or else when the current wait began.
    last_progress: Instant,
    give_up_after: Duration,
}

impl<T> JobSubmitter<T> {
    /// Creates a submitter that abandons the remaining jobs if no master serves them for `give_up_after`. It does not
    /// connect yet.
    pub fn new(exchange: PipelinedRequests, record: SubmissionRecord, give_up_after: Duration) -> JobSubmitter<T> {
        JobSubmitter {
            exchange,
            was_split: record.masters.len() > 1,
            record,
            is_pinned: false,
            waits_when_full: true,
            added: 0,
            already_submitted: 0,
            is_full: false,
            pending: BTreeMap::new(),
            marks: HashMap::new(),
            bytes: 0,
            verdicts: Vec::new(),
            maybe_submitted: Vec::new(),
            held: BTreeMap::new(),
            last_progress: Instant::now(),
            give_up_after,
        }
    }

    /// Whether another job should be added before the next poll. Jobs that wait for an unavailable master do not block
    /// others, which may go to another master.
    pub fn has_capacity(&self) -> bool {
        let in_doubt = self.exchange.jobs.in_doubt().len().min(2 * WINDOW);
        let max_bytes = if in_doubt > 0 { 3 * MAX_PENDING_BYTES } else { MAX_PENDING_BYTES };
        self.pending.len() + self.verdicts.len() < WINDOW + in_doubt && self.bytes < max_bytes
    }

    /// Whether the verdicts of all added jobs have been returned.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.verdicts.is_empty()
    }

    pub(super) fn progress(&self) -> SubmitProgress {
        let accepted = self.record.count.max(self.already_submitted) + self.exchange.jobs.accepted;
        let last_error = self.exchange.jobs.last_error.clone();
        SubmitProgress { accepted, is_waiting: !self.is_idle(), is_full: self.is_full, last_error }
    }

    /// Adds a job that a master already has as the run's next job, without sending it.
    pub fn keep(&mut self, id: JobId, info: T) {
        self.added += 1;
        self.already_submitted += 1;
        self.verdicts.push((info, SubmitVerdict::Accepted(id)));
    }

    /// Adds the next job of the run.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn add(&mut self, job: EncodedJob<T>) -> io::Result<()> {
        let number = self.added as u64;
        if let Some(id) = self.record.find(number, &job.mark)? {
            self.keep(id, job.info);
            return Ok(());
        }
        self.added += 1;
        if self.pending.is_empty() {
            self.last_progress = Instant::now();
        }
        let index = self.exchange.jobs.add();
        if self.was_split || (job.has_own_key && self.exchange.masters().has_multiple_named()) {
            self.maybe_submitted.push(index);
        }
        self.bytes += job.line.len();
        self.marks.insert(job.mark.clone(), index);
        self.pending.insert(index, (number, job));
        Ok(())
    }

    /// Sends the jobs that are due, and returns the new verdicts. It may sleep for a few seconds. Fails like
    /// [`PipelinedRequests::poll`]; jobs that were already accepted stay accepted.
    pub fn poll(&mut self) -> Result<Vec<(T, SubmitVerdict)>, AskError> {
        if self.exchange.jobs.gave_up {
            self.give_up();
        } else if !self.pending.is_empty() {
            let longest = if self.is_full { MAX_BACKOFF_WHEN_FULL } else { Duration::MAX };
            self.return_to_held();
            if let Some(pause) = self.exchange.jobs.take_backoff() {
                sleep(pause.min(longest));
            }
            let maybe_submitted = std::mem::take(&mut self.maybe_submitted);
            self.find_keys(&maybe_submitted);
            self.record.add_master(self.exchange.address());
            self.record.flush();
            self.send()?;
            self.record.flush();
        }
        Ok(std::mem::take(&mut self.verdicts))
    }

    fn send(&mut self) -> Result<(), AskError> {
        let request = |index| Ok(self.pending[&index].1.line.clone());
        let answers = self.exchange.poll(&request, &|id| self.marks.get(id.as_str()).copied())?;
        let mut is_drained = false;
        self.is_full = false;
        for (index, body, cause) in answers {
            let outcome = outcome_of(self.exchange.address(), &body, cause);
            match (&outcome, body) {
                (SubmitOutcome::Refused(why), _) => self.record_verdict(index, SubmitVerdict::Refused(why.clone())),
                (_, Body::JobAnswer(answer)) => self.record_verdict(index, SubmitVerdict::Accepted(answer.job.job_id)),
                (_, Body::Error(error)) => {
                    is_drained |= error.code == ErrorCode::Stopping;
                    self.is_full = error.code == ErrorCode::QueueFull && self.waits_when_full;
                }
                _ => {}
            }
            self.exchange.jobs.on_answer(index, outcome);
        }
        if self.is_full {
            self.last_progress = Instant::now();
        }
        let masters = self.exchange.masters();
        let may_fail_over = self.exchange.is_unavailable || (is_drained && masters.has_multiple_named());
        if may_fail_over && masters.has_multiple() && !self.exchange.jobs.is_waiting() {
            let in_doubt: Vec<usize> = self.exchange.jobs.in_doubt().iter().copied().collect();
            self.find_keys(&in_doubt);
            if self.last_progress.elapsed() >= FAILOVER_AFTER && !self.is_pinned {
                self.fail_over();
            }
        }
        // Give up only if there has been an error. Without one, the answers are merely slow to arrive.
        let has_reason = !self.exchange.jobs.last_error.is_empty();
        if has_reason && !self.is_full && !self.pending.is_empty() && self.last_progress.elapsed() >= self.give_up_after
        {
            self.give_up();
        }
        Ok(())
    }

    /// Switches back to a master that was unavailable, if the only jobs left are those that it may already have
    /// received (`held`).
    fn return_to_held(&mut self) {
        if self.exchange.jobs.is_idle()
            && let Some(master) = self.held.values().next().cloned()
        {
            self.exchange.jobs.release(self.held.iter().filter(|(_, at)| **at == master).map(|(index, _)| *index));
            self.held.retain(|_, at| *at != master);
            self.exchange.switch_to(&master);
        }
    }

    fn record_verdict(&mut self, index: usize, verdict: SubmitVerdict) {
        let Some((number, job)) = self.pending.remove(&index) else { return };
        self.marks.remove(&job.mark);
        self.held.remove(&index);
        self.bytes -= job.line.len();
        if let SubmitVerdict::Accepted(id) = &verdict {
            self.record.add_job(number, &job.mark, id);
            self.last_progress = Instant::now();
        }
        self.verdicts.push((job.info, verdict));
    }

    fn give_up(&mut self) {
        self.exchange.jobs.give_up();
        while let Some(index) = self.pending.keys().next().copied() {
            let why = &self.exchange.jobs.last_error;
            let verdict = match self.exchange.jobs.in_doubt().contains(&index) {
                true => SubmitVerdict::InDoubt(format!("may have been accepted: {why}")),
                false => SubmitVerdict::Refused(format!("given up: {why}")),
            };
            self.record_verdict(index, verdict);
        }
        self.maybe_submitted.clear();
    }

    /// Looks up these jobs, which are not in flight, by key on all masters. Those that are found count as accepted.
    fn find_keys(&mut self, wanted: &[usize]) {
        let keys: Vec<_> =
            wanted.iter().map(|index| (*index, JobRef::Key(self.pending[index].1.key.clone()))).collect();
        for (&index, _, id) in self.exchange.client.find_jobs(&keys) {
            self.exchange.jobs.mark_accepted(index);
            self.record_verdict(index, SubmitVerdict::Accepted(id));
        }
    }

    /// Holds back the jobs that the current master may have, and switches to another master if there are other jobs.
    fn fail_over(&mut self) {
        let master = self.exchange.address().clone();
        let is_new = |index: &usize| !self.held.contains_key(index);
        let in_doubt: Vec<usize> = self.exchange.jobs.in_doubt().iter().copied().filter(is_new).collect();
        for index in in_doubt.iter() {
            self.exchange.jobs.hold(*index);
        }
        if !self.exchange.jobs.is_idle() && self.exchange.client.connect_to_next() {
            self.held.extend(in_doubt.into_iter().map(|index| (index, master.clone())));
        } else {
            self.exchange.jobs.release(in_doubt);
        }
    }
}

/// Whether the same submission may succeed after this error.
pub(super) fn is_transient(code: &ErrorCode) -> bool {
    use ErrorCode::{Busy, QueueFull, Stopping, StoreFailed, StoreSlow};
    matches!(code, QueueFull | Busy | Stopping | StoreFailed | StoreSlow)
}

/// Interprets the answer to a submitted job.
fn outcome_of(address: &Address, body: &Body, cause: Cause) -> SubmitOutcome {
    match body {
        Body::JobAnswer(answer) => SubmitOutcome::Accepted { known: answer.duplicate },
        Body::Error(error) if !is_transient(&error.code) => SubmitOutcome::Refused(refusal(address, error)),
        Body::Error(error) if error.code == ErrorCode::StoreSlow || cause == Cause::NeverCopied => {
            SubmitOutcome::InDoubt(refusal(address, error))
        }
        Body::Error(error) => SubmitOutcome::RetryLater(refusal(address, error)),
        _ => SubmitOutcome::Refused(format!(
            "{address} sent an unexpected answer, so the job may not have been submitted; check that this \
             address is a mutirao master"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};
    use std::net::{Ipv4Addr, TcpListener};
    use std::sync::{Arc, Mutex};

    use crate::scripted::{peer, submit as job};
    use mutirao_wire as wire;
    use mutirao_wire::{ErrorAnswer, JobAnswer, JobOptions, JobTask};
    use std::collections::BTreeSet;

    use super::*;
    use crate::connection::Connection;
    use crate::engine::pipeline::SendWindow;

    fn queued() -> wire::JobView {
        let line = br#"{"TASK":"SUBMIT","RESPONSE":"OK","JOB_ID":"a-1-1","STATUS":"QUEUED","ATTEMPT":0}"#;
        let Body::JobAnswer(answer) = wire::decode(line).unwrap().body else { panic!("not an answer about a job") };
        answer.job
    }

    /// What a scripted node does with the next job.
    #[derive(Clone, Copy)]
    enum NodeAction {
        /// Accepts the job.
        Accept,
        /// Refuses the job because the queue is full.
        Full,
        /// Refuses the job permanently.
        Refuse,
        /// Accepts the job, but closes the connection before answering.
        AcceptAndClose,
        /// Refuses the connection as busy.
        Busy,
        /// Stops answering.
        Silence,
    }

    /// Starts a fake node that follows the script and then repeats its last action. Returns its address and the keys of
    /// the jobs that it has accepted.
    fn node(script: Vec<NodeAction>) -> (Address, Arc<Mutex<BTreeSet<String>>>) {
        let has = Arc::<Mutex<BTreeSet<String>>>::default();
        let keys = Arc::clone(&has);
        let mut nth = 0;
        let address = peer(move |mut stream| {
            let mut line = String::new();
            let mut silent = false;
            while stream.read_line(&mut line).is_ok_and(|length| length > 0) {
                let request: serde_json::Value = serde_json::from_str(&line).unwrap();
                line.clear();
                let action = script[nth.min(script.len() - 1)];
                nth += 1;
                silent |= matches!(action, NodeAction::Silence);
                let take = || !keys.lock().unwrap().insert(request["KEY"].as_str().unwrap().to_owned());
                let error = |code| Body::Error(Box::new(ErrorAnswer::new("SUBMIT", code, "no")));
                let body = match action {
                    _ if silent => continue,
                    NodeAction::Accept => {
                        let duplicate = take();
                        let job = queued();
                        Body::JobAnswer(Box::new(JobAnswer {
                            task: JobTask::Submit,
                            duplicate,
                            job,
                            codes: Default::default(),
                        }))
                    }
                    NodeAction::AcceptAndClose => {
                        take();
                        return;
                    }
                    NodeAction::Full => error(ErrorCode::QueueFull),
                    NodeAction::Refuse => error(ErrorCode::NotAMaster),
                    NodeAction::Busy | NodeAction::Silence => error(ErrorCode::Busy),
                };
                let id =
                    RequestId::new(request["ID"].as_str().unwrap()).filter(|_| !matches!(action, NodeAction::Busy));
                let mut answer = Vec::new();
                wire::encode(&Message { id, body }, &mut answer);
                if stream.get_mut().write_all(&answer).is_err() {
                    return;
                }
            }
        });
        (address, has)
    }

    /// Submits `total` jobs. Returns the outcome, the send window with its counters, and the verdicts of the jobs that
    /// were not accepted.
    fn drive(
        total: usize,
        address: &Address,
        timeout: Duration,
        give_up_after: Duration,
    ) -> (Result<(), AskError>, SendWindow, Vec<SubmitVerdict>) {
        let encode = |number: usize| {
            EncodedJob::new("run", number.to_string(), JobDraft::new(job(None), JobOptions::default()), ())
        };
        let mut jobs = (0..total).map(encode);
        let exchange = PipelinedRequests::new(0, &Connection::new(address.clone(), timeout), |_| {});
        let mut submitter = JobSubmitter::new(exchange, SubmissionRecord::in_memory(), give_up_after);
        let mut verdicts = Vec::new();
        let mut outcome = Ok(());
        while verdicts.len() < total && outcome.is_ok() {
            while submitter.has_capacity()
                && let Some(job) = jobs.next()
            {
                submitter.add(job.unwrap()).unwrap();
            }
            assert!(submitter.pending.len() <= 3 * WINDOW);
            outcome = submitter.poll().map(|new| verdicts.extend(new.into_iter().map(|((), verdict)| verdict)));
        }
        verdicts.retain(|verdict| !matches!(verdict, SubmitVerdict::Accepted(_)));
        (outcome, submitter.exchange.jobs, verdicts)
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn a_job_without_a_key_gets_one_from_its_run_and_its_mark() {
        for (own, key) in [(None, "run-3.2"), (Some("k"), "k")] {
            let job =
                EncodedJob::new("run", "3.2".to_owned(), JobDraft::new(job(own), JobOptions::default()), ()).unwrap();
            let line: serde_json::Value = serde_json::from_slice(&job.line).unwrap();
            assert_eq!([&line["ID"], &line["KEY"]], ["3.2", key]);
        }
    }

    #[test]
    fn every_job_arrives_through_full_queues_and_lost_connections() {
        let some = |action, count| std::iter::repeat_n(action, count);
        let acts = some(NodeAction::Accept, 1500)
            .chain(some(NodeAction::Full, 900))
            .chain(some(NodeAction::AcceptAndClose, 2));
        let acts = acts
            .chain([NodeAction::Accept, NodeAction::Silence, NodeAction::Busy, NodeAction::Full, NodeAction::Accept])
            .collect();
        let (address, has) = node(acts);
        let (outcome, jobs, _) = drive(5000, &address, Duration::from_millis(500), LONG);
        outcome.unwrap();
        assert_eq!((jobs.accepted, jobs.known, jobs.refused), (5000, 0, 0));
        assert_eq!(has.lock().unwrap().len(), 5000);
    }

    #[test]
    fn an_unreachable_node_fails_the_run_immediately() {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let (outcome, jobs, _) = drive(10, &Address::of(free), LONG, LONG);
        assert!(outcome.unwrap_err().is_unreachable());
        assert_eq!(jobs.accepted, 0);
    }

    #[test]
    fn without_progress_the_rest_is_given_up_with_the_reason() {
        let (address, _) = node(vec![NodeAction::Accept, NodeAction::Accept, NodeAction::Busy]);
        let (outcome, jobs, verdicts) = drive(2000, &address, LONG, Duration::ZERO);
        outcome.unwrap();
        assert_eq!((jobs.accepted + verdicts.len(), jobs.refused), (2000, verdicts.len()));
        assert!(matches!(&verdicts[0], SubmitVerdict::InDoubt(why) if why.starts_with("may have been accepted: ")));
        assert!(matches!(verdicts.last(), Some(SubmitVerdict::Refused(why)) if why.starts_with("given up: ")));
    }

    #[test]
    fn a_full_queue_is_never_given_up() {
        let (address, has) = node(vec![NodeAction::Full, NodeAction::Full, NodeAction::Full, NodeAction::Accept]);
        let (outcome, _, verdicts) = drive(1, &address, LONG, Duration::ZERO);
        outcome.unwrap();
        assert_eq!((verdicts, has.lock().unwrap().len()), (vec![], 1));
    }

    #[test]
    fn a_permanent_refusal_is_not_retried() {
        let (address, has) = node(vec![NodeAction::Refuse]);
        let (outcome, jobs, _) = drive(10, &address, LONG, LONG);
        outcome.unwrap();
        assert_eq!((jobs.refused, has.lock().unwrap().len()), (10, 0));
    }
}
