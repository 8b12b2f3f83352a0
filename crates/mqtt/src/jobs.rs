//! Turns messages into jobs, and publishes their results.
//!
//! A message is acknowledged when its job is stored or refused. Every job gets a key, so a message that the broker repeats
//! finds its job again. The keys have a prefix of their own, so that publishers cannot reach the jobs of other clients. All
//! jobs are in one queue, by which a restarted master finds those whose results it still owes.

use std::collections::VecDeque;
use std::time::Instant;

use mutirao_auth::{Rights, forbidden};
use mutirao_net::inside::Inside;
use mutirao_sorted::SortedMap;
use mutirao_wire as wire;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, JobId, JobOptions, JobRef, MAX_ID_BYTES, MAX_LINE_BYTES, MAX_WAIT, RecordsAnswer,
    RecordsQuery, ResultQuery, ServiceName, Submit, SubmitWith, Undecoded, Watch, literal,
};
use rumqttc::ManualAck;
use serde_json::value::{RawValue, to_raw_value};
use uuid::Uuid;

use crate::link::Delivery;
use crate::outbox::Outbox;
use crate::request;

const QUEUE: &str = "mqtt";
const KEY_PREFIX: &str = "mqtt:";

/// Jobs whose results are not published yet. More are refused.
const MAX_OPEN: usize = 10_000;

/// Messages that wait for the disk. More stay at the broker.
const MAX_SUBMITTING: usize = 256;

/// Messages without a key that are recognised if the broker repeats them. Brokers leave far fewer unacknowledged.
const REMEMBERED: usize = 1024;

/// The `REQUEST_ID` of the search for earlier jobs. That of a SUBMIT is its number, and that of a RESULT the job's id.
const SEARCH: &str = "search";

/// A message whose acknowledgement is not sent yet.
struct Submitting {
    /// `None` once it is answered.
    key: Option<String>,
    ack: Option<ManualAck>,
}

pub(super) struct Jobs {
    rights: Option<Rights>,
    began: Instant,
    /// By their numbers. They are acknowledged in this order, as MQTT demands.
    submitting: SortedMap<u64, Submitting>,
    next: u64,
    /// The keys of the jobs that have not ended.
    open: SortedMap<JobId, String>,
    /// Those of them for which no request waits at the node.
    unwatched: Vec<JobId>,
    /// Packet number, checksum and invented key of the last messages without a key.
    recent: VecDeque<(u16, u32, String)>,
}

impl Jobs {
    /// Begins with the search for jobs from before this start.
    pub(super) fn new(rights: Option<Rights>, node: &Inside) -> Jobs {
        search(node, None);
        let (submitting, open, unwatched, recent) = Default::default();
        Jobs { rights, began: Instant::now(), submitting, next: 0, open, unwatched, recent }
    }

    pub(super) fn has_room(&self) -> bool {
        self.submitting.len() < MAX_SUBMITTING
    }

    /// Acknowledgements count only on their own connection, and packet numbers only in their session.
    pub(super) fn connected(&mut self, resumed: bool) {
        self.submitting.values_mut().for_each(|message| message.ack = None);
        if !resumed {
            self.recent.clear();
        }
    }

    pub(super) fn deliver(&mut self, message: Delivery, node: &Inside, outbox: &mut Outbox) {
        self.next += 1;
        let mut key = None;
        // An empty message only removes a retained one.
        match (!message.payload.is_empty()).then(|| self.read(&message, outbox.results, &mut key)) {
            Some(Ok(job)) => node.send(request(&self.next.to_string(), Body::SubmitWith(Box::new(job)))),
            Some(Err(error)) => outbox.error(key.take().as_deref(), ErrorAnswer { task: "SUBMIT".into(), ..error }),
            None => {}
        }
        self.submitting.insert(self.next, Submitting { key, ack: message.ack });
        self.acknowledge(outbox);
    }

    /// The job in a message. Sets `key` as soon as that is known, so that an error can name it.
    fn read(
        &mut self,
        message: &Delivery,
        results: usize,
        key: &mut Option<String>,
    ) -> Result<SubmitWith, ErrorAnswer> {
        let (submit, options) = decode(&message.payload, key)?;
        if message.retained {
            return Err(bad("a retained message is not run; publish jobs without the retain flag"));
        }
        if options.queue.is_some() || options.files.is_some() {
            return Err(bad("`QUEUE` and `FILES` cannot be used over MQTT"));
        }
        let (service, method) = (submit.service.as_str(), submit.method.as_str());
        if self.rights.as_ref().is_none_or(|rights| rights.require_method(service, method).is_err()) {
            return Err(forbidden(format!("`{service}.{method}` is not allowed over MQTT; see --mqtt-method")));
        }
        if self.open.len() + self.submitting.len() + results >= MAX_OPEN {
            let detail = format!("{MAX_OPEN} jobs from MQTT are open; try again when results have come");
            return Err(ErrorAnswer::new("", ErrorCode::QueueFull, detail));
        }
        let own = key.insert(submit.key.clone().unwrap_or_else(|| self.invent_key(message)));
        let key = format!("{KEY_PREFIX}{own}");
        if key.len() > MAX_ID_BYTES {
            return Err(bad(&format!("`KEY` is longer than {} bytes", MAX_ID_BYTES - KEY_PREFIX.len())));
        }
        Ok(SubmitWith {
            submit: Submit { key: Some(key), wait: None, output: Watch::No, follow: false, ..submit },
            options: literal!(JobOptions { queue: ServiceName::new(QUEUE), ..options }),
        })
    }

    fn invent_key(&mut self, message: &Delivery) -> String {
        let sum = crc32fast::hash(&message.payload);
        let is_same = |(packet, known, _): &&(u16, u32, String)| (*packet, *known) == (message.packet, sum);
        if message.repeated
            && let Some((.., key)) = self.recent.iter().find(is_same)
        {
            return key.clone();
        }
        let key = Uuid::new_v4().to_string();
        self.recent.truncate(REMEMBERED - 1);
        self.recent.push_front((message.packet, sum, key.clone()));
        key
    }

    fn acknowledge(&mut self, outbox: &Outbox) {
        while let Some((_, first)) = self.submitting.pop_first_if(|_, first| first.key.is_none()) {
            outbox.acknowledge(first.ack);
        }
    }

    /// Takes the node's answer to the request with this id.
    pub(super) fn answered(&mut self, id: &str, answer: Body, node: &Inside, outbox: &mut Outbox) {
        if let Some(key) = id.parse().ok().and_then(|number| self.submitting.get_mut(&number)?.key.take()) {
            if let Body::JobAnswer(mut accepted) = answer {
                accepted.job.result = None;
                self.follow(accepted.job.job_id.clone(), &key, node);
                outbox.tell("accepted", Some(&key), Body::JobAnswer(accepted));
            } else {
                outbox.tell("errors", Some(&key), answer);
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
    }

    /// Follows the earlier jobs that had not ended when this master started.
    fn found(&mut self, page: RecordsAnswer, node: &Inside) {
        for job in &page.jobs {
            let ended_ago = job.started.zip(job.duration).map(|(started, took)| started.saturating_sub(took));
            let is_owed = !job.view.status.is_ended() || ended_ago.is_some_and(|ago| ago < self.began.elapsed());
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

    /// Asks again for the jobs that have outlasted a request.
    pub(super) fn tick(&mut self, node: &Inside) {
        self.unwatched.drain(..).for_each(|job| watch(&job, node));
    }
}

fn search(node: &Inside, after: Option<JobId>) {
    let query = literal!(RecordsQuery { queue: ServiceName::new(QUEUE), after, ..RecordsQuery::default() });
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
