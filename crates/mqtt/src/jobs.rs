//! Turns messages into jobs, and publishes their results.
//!
//! A message is acknowledged when its job is stored or refused. Until then it waits here, and the broker keeps it too.
//!
//! Every job gets a key, so a message that the broker repeats
//! finds its job again. The keys have a prefix of their own, so that publishers cannot reach the jobs of other clients.
//! All jobs are in one queue, by which a restarted master finds those whose results it still owes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mutirao_auth::{Rights, forbidden};
use mutirao_runtime::inside::Inside;
use mutirao_sorted::SortedMap;
use mutirao_wire as wire;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, JobId, JobOptions, JobRef, MAX_ID_BYTES, MAX_LINE_BYTES, MAX_WAIT, QueueName,
    RecordsAnswer, RecordsQuery, ResultQuery, Submit, SubmitWith, Undecoded, Watch, literal,
};
use serde_json::value::{RawValue, to_raw_value};
use uuid::Uuid;

use crate::outbox::Outbox;
use crate::packet::Delivery;
use crate::request;

const QUEUE: &str = "mqtt";
const KEY_PREFIX: &str = "mqtt:";

/// Jobs whose results are not published yet. More are refused.
const MAX_OPEN: usize = 10_000;

/// Jobs that are with the node and wait for the disk.
const MAX_SUBMITTING: usize = 256;

/// The size of the messages that wait before that, each with `OVERHEAD` bytes more. Further ones stay at the broker.
/// Beyond three quarters of it, no job waits for room in the queue: that is fewer jobs than the broker may send at
/// once.
const MAX_WAITING_BYTES: usize = 64 << 20;
const OVERHEAD: usize = 1024;

/// A job waits at most this long for room in a full queue, and longer than `MOVING` only while others end that often.
const WAIT_FOR_ROOM: Duration = Duration::from_secs(300);
const MOVING: Duration = Duration::from_secs(2);

/// Messages without a key are recognised if the broker repeats them before it has read their acknowledgements, and for
/// so many messages more, in case it has lost its latest state.
const REMEMBERED: u64 = 1024;

/// The `REQUEST_ID` of the search for earlier jobs. That of a SUBMIT is its number, and that of a RESULT the job's id.
const SEARCH: &str = "search";

/// A message that is not read yet.
struct Waiting {
    message: Delivery,
    since: Instant,
    /// Its key if it has none.
    invented: Uuid,
}

/// A message whose acknowledgement is not sent yet.
struct Submitting {
    /// The publisher's key and the job. `None` once it is answered.
    job: Option<(String, SubmitWith)>,
    since: Instant,
    ack: Option<u16>,
}

#[derive(Default)]
pub(super) struct Jobs {
    rights: Option<Rights>,
    began: Option<Instant>,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// By their numbers. They are acknowledged in this order, as MQTT demands.
    submitting: SortedMap<u64, Submitting>,
    next: u64,
    /// By the numbers of refused ones: the outbox's count of messages with their error. It must be sent before the
    /// acknowledgement, or a crash would lose the job without a word.
    refusals: SortedMap<u64, usize>,
    /// The numbers of those that found the node's queue full, and are submitted again.
    bounced: VecDeque<u64>,
    /// Whether jobs may wait for room. With MQTT 3.1.1, the broker would soon drop those behind them.
    is_v5: bool,
    last_end: Option<Instant>,
    /// Whether the log says that jobs are refused.
    is_refusing: bool,
    /// The keys of the jobs that have not ended.
    open: SortedMap<JobId, String>,
    /// Those of them for which no request waits at the node.
    unwatched: Vec<JobId>,
    /// The last message with each packet number: the count of `arrivals` at its time, its checksum and its invented
    /// key.
    recent: SortedMap<u16, (u64, u32, Uuid)>,
    arrivals: u64,
    /// Up to which of them the broker has read the acknowledgements, and up to which it will have at its next sign.
    settled: u64,
    settling: u64,
}

impl Jobs {
    /// Begins with the search for jobs from before this start.
    pub(super) fn new(rights: Option<Rights>, node: &Inside) -> Jobs {
        search(node, None);
        Jobs { rights, began: Some(Instant::now()), ..Jobs::default() }
    }

    pub(super) fn has_room(&self) -> bool {
        self.waiting_bytes < MAX_WAITING_BYTES
    }

    pub(super) fn are_acknowledged(&self) -> bool {
        self.waiting.is_empty() && self.submitting.is_empty()
    }

    /// Acknowledgements count only on their own connection, and packet numbers only in their session.
    pub(super) fn connected(&mut self, resumed: bool, is_v5: bool) {
        self.is_v5 = is_v5;
        self.settling = self.settled;
        self.submitting.values_mut().for_each(|message| message.ack = None);
        for waiting in &mut self.waiting {
            waiting.message.ack = None;
        }
        if !resumed {
            self.recent.clear();
        }
    }

    /// The broker has read the acknowledgements that were sent before the previous call.
    pub(super) fn settle(&mut self) {
        self.settled = self.settling;
        self.settling = self.arrivals.saturating_sub((self.waiting.len() + self.submitting.len()) as u64);
    }

    /// The connection is closed in order, so the broker reads all acknowledgements that were sent.
    pub(super) fn settle_all(&mut self) {
        self.settle();
        self.settle();
    }

    pub(super) fn deliver(&mut self, message: Delivery) {
        self.waiting_bytes += message.payload.len() + OVERHEAD;
        let invented = self.invent_key(&message);
        self.waiting.push_back(Waiting { message, since: Instant::now(), invented });
    }

    /// Passes waiting jobs to the node, as far as there is room for them and for their answers.
    pub(super) fn submit(&mut self, node: &Inside, outbox: &mut Outbox) {
        if self.is_pressed() {
            self.submit_again(MAX_SUBMITTING, node);
        }
        self.acknowledge(outbox);
        while self.submitting.len() < MAX_SUBMITTING
            && self.bounced.is_empty()
            && (self.is_pressed() || !outbox.is_crowded())
            && self.waiting.front().is_some_and(|first| !(self.is_full(outbox) && self.may_wait(first.since)))
            && let Some(waiting) = self.waiting.pop_front()
        {
            self.waiting_bytes -= waiting.message.payload.len() + OVERHEAD;
            self.next += 1;
            let mut key = None;
            let mut job = None;
            // An empty message only removes a retained one.
            match (!waiting.message.payload.is_empty()).then(|| self.read(&waiting, outbox, &mut key)) {
                Some(Ok(read)) => {
                    node.send(request(&self.next.to_string(), Body::SubmitWith(Box::new(read.clone()))));
                    job = key.zip(Some(read));
                }
                Some(Err(error)) => {
                    self.refuse(self.next, key.as_deref(), ErrorAnswer { task: "SUBMIT".into(), ..error }, outbox)
                }
                None => {}
            }
            self.submitting.insert(self.next, Submitting { job, since: waiting.since, ack: waiting.message.ack });
            self.acknowledge(outbox);
        }
    }

    /// Resubmits up to `count` of the jobs that were refused because the queue was full.
    fn submit_again(&mut self, count: usize, node: &Inside) {
        for number in self.bounced.drain(..count.min(self.bounced.len())) {
            if let Some((_, job)) = self.submitting.get(&number).and_then(|message| message.job.clone()) {
                node.send(request(&number.to_string(), Body::SubmitWith(Box::new(job))));
            }
        }
    }

    fn is_full(&self, outbox: &Outbox) -> bool {
        self.open.len() + self.submitting.len() + outbox.results >= MAX_OPEN
    }

    fn is_pressed(&self) -> bool {
        self.waiting_bytes > MAX_WAITING_BYTES / 4 * 3
    }

    /// Whether a job that came at `since` may wait for room instead of being refused.
    fn may_wait(&self, since: Instant) -> bool {
        let is_moving = self.last_end.map_or(since, |end| end.max(since)).elapsed() < MOVING;
        self.is_v5 && is_moving && !self.is_pressed() && since.elapsed() < WAIT_FOR_ROOM
    }

    fn refuse(&mut self, number: u64, key: Option<&str>, error: ErrorAnswer, outbox: &mut Outbox) {
        if error.code == ErrorCode::QueueFull && !std::mem::replace(&mut self.is_refusing, true) {
            log::warn!("mqtt: the queue is full; jobs are refused with QUEUE_FULL on {}/errors", outbox.base);
        }
        outbox.error(key, error);
        self.refusals.insert(number, outbox.told);
    }

    /// The job in a message. Sets `key` as soon as that is known, so that an error can name it.
    fn read(
        &self,
        Waiting { message, invented, .. }: &Waiting,
        outbox: &Outbox,
        key: &mut Option<String>,
    ) -> Result<SubmitWith, ErrorAnswer> {
        let (submit, options) = decode(&message.payload, key)?;
        if message.retained {
            return Err(bad("a retained message is not run; publish jobs without the retain flag"));
        }
        if options.queue.is_some() || options.files.is_some() {
            return Err(bad("`QUEUE` and `FILES` cannot be used over MQTT"));
        }
        let service = submit.service.as_str();
        let method = submit.method.as_str();
        if self.rights.as_ref().is_none_or(|rights| rights.require_method(service, method).is_err()) {
            return Err(forbidden(format!("`{service}.{method}` is not allowed over MQTT; see --mqtt-method")));
        }
        if self.is_full(outbox) {
            let detail = format!("{MAX_OPEN} jobs from MQTT are open; try again when results have come");
            return Err(ErrorAnswer::new("", ErrorCode::QueueFull, detail));
        }
        let own = key.insert(submit.key.clone().unwrap_or_else(|| invented.to_string()));
        let key = format!("{KEY_PREFIX}{own}");
        if key.len() > MAX_ID_BYTES {
            return Err(bad(&format!("`KEY` is longer than {} bytes", MAX_ID_BYTES - KEY_PREFIX.len())));
        }
        Ok(SubmitWith {
            submit: Submit { key: Some(key), wait: None, output: Watch::No, follow: false, ..submit },
            options: literal!(JobOptions { queue: QueueName::new(QUEUE), ..options }),
        })
    }

    /// A new key, unless the broker repeats the message.
    fn invent_key(&mut self, message: &Delivery) -> Uuid {
        let Some(packet) = message.ack else { return Uuid::new_v4() };
        let sum = crc32fast::hash(&message.payload);
        let is_same = |(arrival, known, _): &&(u64, u32, Uuid)| *known == sum && arrival + REMEMBERED > self.settled;
        let earlier = self.recent.get(&packet).filter(|_| message.repeated).filter(is_same);
        let earlier = earlier.map(|(.., key)| *key);
        // If the message still waits from the last connection, the repetition replaces it.
        let mut old = self.waiting.iter().take_while(|waiting| waiting.message.ack.is_none());
        let at = earlier.and_then(|key| old.position(|waiting| waiting.invented == key));
        if let Some(replaced) = at.and_then(|at| self.waiting.remove(at)) {
            self.waiting_bytes -= replaced.message.payload.len() + OVERHEAD;
        }
        let key = earlier.unwrap_or_else(Uuid::new_v4);
        self.arrivals += 1;
        self.recent.insert(packet, (self.arrivals, sum, key));
        key
    }

    fn acknowledge(&mut self, outbox: &Outbox) {
        // Waiting for the outbox must not stop the reading, since its confirmations come behind the jobs.
        let is_pressed = self.is_pressed();
        while let Some((number, first)) = self.submitting.pop_first_if(|number, first| {
            first.job.is_none() && (is_pressed || self.refusals.get(number).is_none_or(|told| outbox.has_sent(*told)))
        }) {
            self.refusals.remove(&number);
            outbox.acknowledge(first.ack);
        }
    }

    /// Takes the node's answer to the request with this id.
    pub(super) fn answered(&mut self, id: &str, answer: Body, node: &Inside, outbox: &mut Outbox) {
        if let Ok(number) = id.parse()
            && let Some(since) = self.submitting.get(&number).map(|message| message.since)
        {
            if matches!(&answer, Body::Error(error) if error.code == ErrorCode::QueueFull) && self.may_wait(since) {
                return self.bounced.push_back(number);
            }
            let Some((key, _)) = self.submitting.get_mut(&number).and_then(|message| message.job.take()) else {
                return;
            };
            match answer {
                Body::JobAnswer(mut accepted) => {
                    accepted.job.result = None;
                    self.follow(accepted.job.job_id.clone(), &key, node);
                    outbox.tell("accepted", Some(&key), Body::JobAnswer(accepted));
                }
                Body::Error(error) => self.refuse(number, Some(&key), *error, outbox),
                other => outbox.tell("errors", Some(&key), other),
            }
            return self.acknowledge(outbox);
        }
        if let Body::RecordsAnswer(page) = answer {
            return self.found(*page, node);
        }
        let Some(job) = JobId::new(id).filter(|job| self.open.contains_key(job)) else { return };
        let topic = match &answer {
            Body::JobAnswer(answer) if answer.job.status.is_ended() => "results",
            Body::Error(error) if !matches!(error.code, ErrorCode::Busy | ErrorCode::Stopping) => "errors",
            _ => return self.unwatched.push(job),
        };
        outbox.tell(topic, self.open.remove(&job).as_deref(), answer);
        self.last_end = Some(Instant::now());
        self.is_refusing &= !self.open.is_empty();
        self.submit_again(1, node);
    }

    /// Follows the earlier jobs that had not ended when this master started.
    fn found(&mut self, page: RecordsAnswer, node: &Inside) {
        for job in &page.jobs {
            let ended_ago = job.started.zip(job.duration).map(|(started, took)| started.saturating_sub(took));
            let is_owed = !job.view.status.is_ended()
                || ended_ago.zip(self.began).is_some_and(|(ago, began)| ago < began.elapsed());
            let key = job.key.as_deref().and_then(|key| key.strip_prefix(KEY_PREFIX));
            if let Some(key) = key.filter(|_| is_owed && self.open.len() < MAX_OPEN) {
                self.follow(job.view.job_id.clone(), key, node);
            }
        }
        if let Some(last) = page.jobs.last().filter(|_| page.more) {
            search(node, Some(last.view.job_id.clone()));
        }
    }

    fn follow(&mut self, job: JobId, key: &str, node: &Inside) {
        if self.open.insert(job.clone(), key.to_owned()).is_none() {
            watch(&job, node);
        }
    }

    /// Asks again for the jobs that have outlasted a request, and for room in the queue.
    pub(super) fn tick(&mut self, node: &Inside) {
        self.submit_again(MAX_SUBMITTING, node);
        self.unwatched.drain(..).for_each(|job| watch(&job, node));
    }
}

fn search(node: &Inside, after: Option<JobId>) {
    let query = literal!(RecordsQuery { queue: QueueName::new(QUEUE), after, ..RecordsQuery::default() });
    node.send(request(SEARCH, Body::Records(Box::new(query))));
}

fn watch(job: &JobId, node: &Inside) {
    let query = ResultQuery { job: JobRef::Id(job.clone()), wait: Some(MAX_WAIT), output: Watch::No };
    node.send(request(job.as_str(), Body::Result(Box::new(query))));
}

fn bad(detail: &str) -> ErrorAnswer {
    ErrorAnswer::new("", ErrorCode::BadField, detail)
}

/// Reads a SUBMIT, which may have several lines and needs no `TASK`.
fn decode(payload: &[u8], key: &mut Option<String>) -> Result<(Submit, JobOptions), ErrorAnswer> {
    if payload.len() > MAX_LINE_BYTES {
        return Err(ErrorAnswer::new("", ErrorCode::LineTooLong, format!("a job has at most {MAX_LINE_BYTES} bytes")));
    }
    let mut fields: SortedMap<String, Box<RawValue>> = serde_json::from_slice(payload).map_err(|error| {
        let expected = r#"expected a JSON object such as {"SERVICE":"system.echo","PARAMS":5}"#;
        let detail = if error.is_data() { expected.to_owned() } else { format!("{error}; {expected}") };
        ErrorAnswer::new("", if error.is_data() { ErrorCode::NotAnObject } else { ErrorCode::BadJson }, detail)
    })?;
    *key = fields
        .get("KEY")
        .and_then(|it| serde_json::from_str(it.get()).ok())
        .filter(|it: &String| it.len() <= MAX_ID_BYTES);
    fields.entry("TASK".to_owned()).or_insert_with(|| to_raw_value("SUBMIT").expect("a text is JSON"));
    // Valid JSON has line breaks only between its tokens.
    let line = serde_json::to_string(&fields).expect("the fields are JSON").replace(['\r', '\n'], " ");
    let body = match wire::decode(line.as_bytes()) {
        Ok(message) => Some(message.body),
        Err(Undecoded::Refused(refusal)) => Some(refusal.body),
        Err(Undecoded::Ignored) => None,
    };
    match body {
        Some(Body::Submit(submit)) => Ok((*submit, JobOptions::default())),
        Some(Body::SubmitWith(with)) => Ok((with.submit, with.options)),
        Some(Body::Error(error)) => Err(*error),
        _ => Err(bad("only jobs are accepted over MQTT; expected `SERVICE`, and no other `TASK` than SUBMIT")),
    }
}
