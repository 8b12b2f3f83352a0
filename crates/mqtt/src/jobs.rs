//! Submits incoming MQTT messages as jobs, and publishes their results.
//!
//! A message is only acknowledged once its job has been persisted or refused. Until then, both the bridge and the
//! broker keep it.
//!
//! Every job gets a key, so a redelivered message maps to the same job. The keys have their own prefix, so publishers
//! cannot reach other clients' jobs. All jobs go to one queue, where a restarted master finds those whose results it
//! has yet to publish.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use mutirao_auth::{Rights, forbidden};
use mutirao_runtime::in_process::InProcessLink;
use mutirao_wire as wire;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, JobId, JobOptions, JobRef, MAX_ID_BYTES, MAX_LINE_BYTES, MAX_WAIT, QueueName,
    RecordsAnswer, RecordsQuery, ResultQuery, Submission, Submit, Undecoded, Watch,
};
use serde_json::value::{RawValue, to_raw_value};
use uuid::Uuid;

use crate::outbox::MqttOutbox;
use crate::packet::BrokerMessage;
use crate::request;

const QUEUE: &str = "mqtt";
const KEY_PREFIX: &str = "mqtt:";

/// The maximum number of jobs whose results are not published yet. Further jobs are refused.
const MAX_OPEN: usize = 10_000;

/// The maximum number of jobs that have been passed to the node but not yet persisted.
const MAX_SUBMITTING: usize = 256;

/// The size limit for messages waiting to be submitted, counting `OVERHEAD` extra bytes each. Further messages stay at
/// the broker. Above three quarters of the limit, a job that finds the node's queue full is refused instead of waiting.
/// `OVERHEAD` makes even small jobs reach that level before the broker's limit on unacknowledged messages stops
/// delivery.
const MAX_WAITING_BYTES: usize = 64 << 20;
const OVERHEAD: usize = 1024;

/// The longest that a job waits for space in a full queue. It gives up earlier if no other job finishes within
/// `STALL_TIMEOUT`.
const FULL_QUEUE_TIMEOUT: Duration = Duration::from_secs(300);
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A message without a key is remembered so that its redelivery does not create a second job. It is kept until the
/// broker has read its acknowledgement, and then for this many more messages, in case the broker loses its latest
/// state.
const DEDUP_WINDOW: u64 = 1024;

/// The `REQUEST_ID` of the query for jobs submitted before this master started. `SUBMIT` requests use their sequence
/// number as the id, and `RESULT` requests use the job id.
const SEARCH_REQUEST_ID: &str = "search";

/// A received message that has not been parsed yet.
struct QueuedMessage {
    message: BrokerMessage,
    since: Instant,
    /// The job key to use if the message has none.
    generated_key: Uuid,
}

/// A submitted message that has not been acknowledged to the broker yet.
struct PendingSubmit {
    /// The job key (the publisher's, or a generated one if the message has none), and the job. `None` once the node has
    /// answered.
    job: Option<(String, Submission)>,
    since: Instant,
    ack: Option<u16>,
}

#[derive(Default)]
pub(super) struct MqttJobs {
    rights: Option<Rights>,
    started_at: Option<Instant>,
    waiting: VecDeque<QueuedMessage>,
    waiting_bytes: usize,
    /// The pending submissions, by sequence number. They are acknowledged in this order, as MQTT requires.
    submitting: BTreeMap<u64, PendingSubmit>,
    sequence: u64,
    /// For each refused submission, the outbox position of its error message. The error must be sent before the
    /// acknowledgement, or a crash would lose the job silently.
    refusals: BTreeMap<u64, usize>,
    /// The sequence numbers of submissions to retry because the node's queue was full.
    to_retry: VecDeque<u64>,
    /// Whether the connection uses MQTT 5. Only then may jobs wait for queue space: with 3.1.1, the broker would soon
    /// drop the messages behind them.
    is_v5: bool,
    last_finished_at: Option<Instant>,
    /// Whether the warning about refused jobs has been logged.
    is_refusing: bool,
    /// The publisher's key for each unfinished job.
    open: BTreeMap<JobId, String>,
    /// The unfinished jobs that have no RESULT request pending at the node.
    unwatched: Vec<JobId>,
    /// The last message with each packet id: its arrival number, its checksum and its generated key.
    recent: BTreeMap<u16, (u64, u32, Uuid)>,
    arrivals: u64,
    /// Messages are numbered in order of arrival. The broker has read the acknowledgements of those up to `confirmed`.
    /// Its next ping response will prove the same for those up to `confirming`.
    confirmed: u64,
    confirming: u64,
}

impl MqttJobs {
    /// Creates the tracker, and starts searching for jobs submitted before this start.
    pub(super) fn new(rights: Option<Rights>, node: &InProcessLink) -> MqttJobs {
        search(node, None);
        MqttJobs { rights, started_at: Some(Instant::now()), ..MqttJobs::default() }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.waiting_bytes < MAX_WAITING_BYTES
    }

    pub(super) fn all_acknowledged(&self) -> bool {
        self.waiting.is_empty() && self.submitting.is_empty()
    }

    /// Handles a new broker connection. Acknowledgements owed on the old connection can no longer be sent, and
    /// remembered packet ids stay valid only if the session was `resumed`.
    pub(super) fn on_connected(&mut self, resumed: bool, is_v5: bool) {
        self.is_v5 = is_v5;
        self.confirming = self.confirmed;
        self.submitting.values_mut().for_each(|message| message.ack = None);
        for waiting in &mut self.waiting {
            waiting.message.ack = None;
        }
        if !resumed {
            self.recent.clear();
        }
    }

    /// Handles a ping response, which proves that the broker has read the acknowledgements sent before the previous
    /// call.
    pub(super) fn confirm_acks(&mut self) {
        self.confirmed = self.confirming;
        self.confirming = self.arrivals.saturating_sub((self.waiting.len() + self.submitting.len()) as u64);
    }

    /// Records that the broker will read all acknowledgements sent so far, because the connection is being closed
    /// cleanly.
    pub(super) fn confirm_all_acks(&mut self) {
        self.confirm_acks();
        self.confirm_acks();
    }

    pub(super) fn on_message(&mut self, message: BrokerMessage) {
        self.waiting_bytes += message.payload.len() + OVERHEAD;
        let generated_key = self.generate_key(&message);
        self.waiting.push_back(QueuedMessage { message, since: Instant::now(), generated_key });
    }

    /// Passes waiting jobs to the node, as long as there is capacity for them and their answers.
    pub(super) fn submit(&mut self, node: &InProcessLink, outbox: &mut MqttOutbox) {
        if self.is_nearly_full() {
            self.resubmit(MAX_SUBMITTING, node);
        }
        self.acknowledge(outbox);
        while self.submitting.len() < MAX_SUBMITTING
            && self.to_retry.is_empty()
            && (self.is_nearly_full() || !outbox.is_nearly_full())
            && self.waiting.front().is_some_and(|first| !(self.is_full(outbox) && self.may_wait(first.since)))
            && let Some(waiting) = self.waiting.pop_front()
        {
            self.waiting_bytes -= waiting.message.payload.len() + OVERHEAD;
            self.sequence += 1;
            let mut key = None;
            let mut job = None;
            // Skip empty messages, which only serve to clear a retained message.
            match (!waiting.message.payload.is_empty()).then(|| self.parse_job(&waiting, outbox, &mut key)) {
                Some(Ok(read)) => {
                    node.send(request(&self.sequence.to_string(), Body::Submit(Box::new(read.clone()))));
                    job = key.zip(Some(read));
                }
                Some(Err(error)) => {
                    self.refuse(self.sequence, key.as_deref(), ErrorAnswer { task: "SUBMIT".into(), ..error }, outbox)
                }
                None => {}
            }
            self.submitting
                .insert(self.sequence, PendingSubmit { job, since: waiting.since, ack: waiting.message.ack });
            self.acknowledge(outbox);
        }
    }

    /// Resubmits up to `count` of the jobs that were refused because the queue was full.
    fn resubmit(&mut self, count: usize, node: &InProcessLink) {
        for number in self.to_retry.drain(..count.min(self.to_retry.len())) {
            if let Some((_, job)) = self.submitting.get(&number).and_then(|message| message.job.clone()) {
                node.send(request(&number.to_string(), Body::Submit(Box::new(job))));
            }
        }
    }

    fn is_full(&self, outbox: &MqttOutbox) -> bool {
        self.open.len() + self.submitting.len() + outbox.pending_results >= MAX_OPEN
    }

    fn is_nearly_full(&self) -> bool {
        self.waiting_bytes > MAX_WAITING_BYTES / 4 * 3
    }

    /// Whether a job that arrived at `since` may wait for queue space instead of being refused.
    fn may_wait(&self, since: Instant) -> bool {
        let is_progressing = self.last_finished_at.map_or(since, |end| end.max(since)).elapsed() < STALL_TIMEOUT;
        self.is_v5 && is_progressing && !self.is_nearly_full() && since.elapsed() < FULL_QUEUE_TIMEOUT
    }

    fn refuse(&mut self, number: u64, key: Option<&str>, error: ErrorAnswer, outbox: &mut MqttOutbox) {
        if error.code == ErrorCode::QueueFull && !std::mem::replace(&mut self.is_refusing, true) {
            log::warn!("mqtt: the queue is full; jobs are refused with QUEUE_FULL on {}/errors", outbox.base);
        }
        outbox.error(key, error);
        self.refusals.insert(number, outbox.total_queued);
    }

    /// Parses and authorises the job in a message. Sets `key` as soon as it is known, so that errors can include it.
    fn parse_job(
        &self,
        QueuedMessage { message, generated_key, .. }: &QueuedMessage,
        outbox: &MqttOutbox,
        key: &mut Option<String>,
    ) -> Result<Submission, ErrorAnswer> {
        let (submit, options) = decode(&message.payload, key)?;
        if message.retained {
            return Err(bad_field("a retained message is not run; publish jobs without the retain flag"));
        }
        if options.queue.is_some() || options.files.is_some() {
            return Err(bad_field(
                "`QUEUE` and `FILES` cannot be used over MQTT; leave them out, or use `mutirao submit`",
            ));
        }
        let service = submit.service.as_str();
        let method = submit.method.as_str();
        if self.rights.as_ref().is_none_or(|rights| rights.require_method(service, method).is_err()) {
            return Err(forbidden(format!("`{service}.{method}` is not allowed over MQTT; see --mqtt-method")));
        }
        if self.is_full(outbox) {
            let detail = format!("{MAX_OPEN} jobs from MQTT are unfinished; try again when some have finished");
            return Err(ErrorAnswer::new("", ErrorCode::QueueFull, detail));
        }
        let own = key.insert(submit.key.clone().unwrap_or_else(|| generated_key.to_string()));
        let key = format!("{KEY_PREFIX}{own}");
        if key.len() > MAX_ID_BYTES {
            return Err(bad_field(&format!("`KEY` is longer than {} bytes", MAX_ID_BYTES - KEY_PREFIX.len())));
        }
        Ok(Submission {
            submit: Submit { key: Some(key), wait: None, output: Watch::No, follow: false, ..submit },
            options: JobOptions { queue: QueueName::new(QUEUE), ..options },
        })
    }

    /// Generates a key for a message, or reuses the previous key if the message is a redelivery.
    fn generate_key(&mut self, message: &BrokerMessage) -> Uuid {
        let Some(packet) = message.ack else { return Uuid::new_v4() };
        let sum = crc32fast::hash(&message.payload);
        let is_same =
            |(arrival, known, _): &&(u64, u32, Uuid)| *known == sum && arrival + DEDUP_WINDOW > self.confirmed;
        let earlier = self.recent.get(&packet).filter(|_| message.is_duplicate).filter(is_same);
        let earlier = earlier.map(|(.., key)| *key);
        // If the original message arrived on the previous connection and has not been submitted yet, replace it with
        // this redelivery.
        let mut old = self.waiting.iter().take_while(|waiting| waiting.message.ack.is_none());
        let at = earlier.and_then(|key| old.position(|waiting| waiting.generated_key == key));
        if let Some(replaced) = at.and_then(|at| self.waiting.remove(at)) {
            self.waiting_bytes -= replaced.message.payload.len() + OVERHEAD;
        }
        let key = earlier.unwrap_or_else(Uuid::new_v4);
        self.arrivals += 1;
        self.recent.insert(packet, (self.arrivals, sum, key));
        key
    }

    fn acknowledge(&mut self, outbox: &MqttOutbox) {
        // Acknowledge a refused job only after its error message has been sent. Skip this wait if the buffer of
        // incoming messages is nearly full, to avoid a deadlock: a full buffer stops reading from the broker, and the
        // outbox cannot send more without reading the broker's confirmations.
        let is_nearly_full = self.is_nearly_full();
        while let Some(entry) = self.submitting.first_entry()
            && entry.get().job.is_none()
            && (is_nearly_full || self.refusals.get(entry.key()).is_none_or(|count| outbox.has_sent(*count)))
        {
            let (number, first) = entry.remove_entry();
            self.refusals.remove(&number);
            outbox.acknowledge(first.ack);
        }
    }

    /// Handles the node's answer to the request with this id.
    pub(super) fn on_answer(&mut self, id: &str, answer: Body, node: &InProcessLink, outbox: &mut MqttOutbox) {
        if let Ok(number) = id.parse()
            && let Some(since) = self.submitting.get(&number).map(|message| message.since)
        {
            if matches!(&answer, Body::Error(error) if error.code == ErrorCode::QueueFull) && self.may_wait(since) {
                return self.to_retry.push_back(number);
            }
            let Some((key, _)) = self.submitting.get_mut(&number).and_then(|message| message.job.take()) else {
                return;
            };
            match answer {
                Body::JobAnswer(mut accepted) => {
                    accepted.job.result = None;
                    self.follow(accepted.job.job_id.clone(), &key, node);
                    outbox.publish("accepted", Some(&key), Body::JobAnswer(accepted));
                }
                Body::Error(error) => self.refuse(number, Some(&key), *error, outbox),
                other => outbox.publish("errors", Some(&key), other),
            }
            return self.acknowledge(outbox);
        }
        if let Body::RecordsAnswer(page) = answer {
            return self.on_search_page(*page, node);
        }
        let Some(job) = JobId::new(id).filter(|job| self.open.contains_key(job)) else { return };
        let topic = match &answer {
            Body::JobAnswer(answer) if answer.job.status.is_ended() => "results",
            Body::Error(error) if !matches!(error.code, ErrorCode::Busy | ErrorCode::Stopping) => "errors",
            _ => return self.unwatched.push(job),
        };
        outbox.publish(topic, self.open.remove(&job).as_deref(), answer);
        self.last_finished_at = Some(Instant::now());
        self.is_refusing &= !self.open.is_empty();
        self.resubmit(1, node);
    }

    /// Handles a page of jobs submitted before this master started. Requests the result of each one that was unfinished
    /// at that time, so that it can be published.
    fn on_search_page(&mut self, page: RecordsAnswer, node: &InProcessLink) {
        for job in &page.jobs {
            let ended_ago = job.started.zip(job.duration).map(|(started, took)| started.saturating_sub(took));
            let needs_result = !job.view.status.is_ended()
                || ended_ago.zip(self.started_at).is_some_and(|(ago, started_at)| ago < started_at.elapsed());
            let key = job.key.as_deref().and_then(|key| key.strip_prefix(KEY_PREFIX));
            if let Some(key) = key.filter(|_| needs_result && self.open.len() < MAX_OPEN) {
                self.follow(job.view.job_id.clone(), key, node);
            }
        }
        if let Some(last) = page.jobs.last().filter(|_| page.more) {
            search(node, Some(last.view.job_id.clone()));
        }
    }

    fn follow(&mut self, job: JobId, key: &str, node: &InProcessLink) {
        if self.open.insert(job.clone(), key.to_owned()).is_none() {
            watch(&job, node);
        }
    }

    /// Retries submissions that found the queue full, and renews RESULT requests that ended before their job did.
    pub(super) fn tick(&mut self, node: &InProcessLink) {
        self.resubmit(MAX_SUBMITTING, node);
        self.unwatched.drain(..).for_each(|job| watch(&job, node));
    }
}

fn search(node: &InProcessLink, after: Option<JobId>) {
    let query = RecordsQuery { queue: QueueName::new(QUEUE), after, ..RecordsQuery::default() };
    node.send(request(SEARCH_REQUEST_ID, Body::Records(Box::new(query))));
}

fn watch(job: &JobId, node: &InProcessLink) {
    let query = ResultQuery { job: JobRef::Id(job.clone()), wait: Some(MAX_WAIT), output: Watch::No, cursor: None };
    node.send(request(job.as_str(), Body::Result(Box::new(query))));
}

fn bad_field(detail: &str) -> ErrorAnswer {
    ErrorAnswer::new("", ErrorCode::BadField, detail)
}

/// Decodes a payload as a `SUBMIT` request. It may span several lines and omit `TASK`.
fn decode(payload: &[u8], key: &mut Option<String>) -> Result<(Submit, JobOptions), ErrorAnswer> {
    if payload.len() > MAX_LINE_BYTES {
        return Err(ErrorAnswer::new(
            "",
            ErrorCode::LineTooLong,
            format!("a job may have at most {MAX_LINE_BYTES} bytes"),
        ));
    }
    let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(payload).map_err(|error| {
        let expected = r#"expected a JSON object such as {"SERVICE":"system.echo","PARAMS":5}"#;
        let detail = if error.is_data() { expected.to_owned() } else { format!("{error}; {expected}") };
        ErrorAnswer::new("", if error.is_data() { ErrorCode::NotAnObject } else { ErrorCode::BadJson }, detail)
    })?;
    *key = fields
        .get("KEY")
        .and_then(|it| serde_json::from_str(it.get()).ok())
        .filter(|it: &String| it.len() <= MAX_ID_BYTES);
    fields.entry("TASK".to_owned()).or_insert_with(|| to_raw_value("SUBMIT").expect("a text is JSON"));
    // Replacing line breaks is safe, because valid JSON only has them between tokens.
    let line = serde_json::to_string(&fields).expect("the fields are JSON").replace(['\r', '\n'], " ");
    let body = match wire::decode(line.as_bytes()) {
        Ok(message) => Some(message.body),
        Err(Undecoded::Refused(refusal)) => Some(refusal.body),
        Err(Undecoded::Ignored) => None,
    };
    match body {
        Some(Body::Submit(submission)) => Ok((submission.submit, submission.options)),
        Some(Body::Error(error)) => Err(*error),
        _ => {
            Err(bad_field("only jobs are accepted over MQTT; expected `SERVICE`, and `TASK` either SUBMIT or omitted"))
        }
    }
}
