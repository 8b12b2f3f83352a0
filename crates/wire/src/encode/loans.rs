//! Writes messages about loans: what masters say to each other and to workers.
//!
//! The form is that of 2026/1, envelopes, with native fields beside the payload if the message has any. Some functions
//! write the form of 2025/2.

use super::object::{Object, push_text};
use super::request;
use crate::declaration::declare::{Codec, Plain, SENTENCE};
use crate::{
    Body, LoanAnswer, LoanForm, LoanId, LoanRequest, MAX_LINE_BYTES, MoveKind, OfferedWorker, Registration, Release,
    ReleaseAnswer, RequestId, Returned, ServerId, ServiceName, WorkerMove,
};

/// The form of 2025/2, which has no envelopes.
const OLDER: Option<LoanForm> = Some(LoanForm::Older);

/// Bytes kept free at the end of a line for what follows its last list.
const END: usize = 64;

/// Most bytes for the terms of the offers on one line. The terms of 64 native workers take about ten thousand.
///
/// The list of the workers comes after the terms, and needs the rest of the line.
const TERMS_BYTES: usize = 24 * 1024;

/// Appends a message about loans. Appends nothing if `body` is another message.
pub(super) fn encode(body: &Body, id: Option<&RequestId>, out: &mut Vec<u8>) {
    match body {
        Body::LoanRequest(asked) if asked.dialect == OLDER => older_request(asked, id, out),
        Body::LoanRequest(asked) => loan_request(asked, id, out),
        Body::LoanAnswer(answer) if matches!(**answer, LoanAnswer::Accepted { dialect: OLDER, .. }) => {
            older_answer(answer, id, out);
        }
        Body::LoanAnswer(answer) => loan_answer(answer, id, out),
        Body::Move(order) if order.dialect == OLDER => older_move(order, id, out),
        Body::Move(order) => worker_move(order, id, out),
        Body::Register(registration) => register(registration, id, out),
        Body::Release(release) => older_release(release, id, out),
        Body::ReleaseAnswer(answer) => older_release_answer(answer, id, out),
        Body::Returned(returned) => notify(returned, id, out),
        _ => {}
    }
}

/// Begins an envelope.
fn envelope<'o>(kind: &str, id: Option<&RequestId>, out: &'o mut Vec<u8>) -> Object<'o> {
    Object::begin(out).text("type", kind).maybe("request_id", id.map(RequestId::as_str))
}

/// `request_help`.
pub(crate) fn loan_request(asked: &LoanRequest, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let mut line = envelope("request_help", id, out);
    if let Some(native) = &asked.native {
        line = line.text("GROUP", &native.group);
        line = line.texts("SERVICES", native.services.iter().map(ServiceName::as_str));
    }
    let payload = |payload: Object<'_>| {
        // Foreign masters know each other by name, so they get the name as the ID.
        let name = asked.name.as_deref().filter(|_| asked.native.is_none() && asked.master.is_some());
        let payload = payload
            .maybe("master_id", name.or(asked.master.as_ref().map(ServerId::as_str)))
            .number("current_load", asked.load)
            .number("capacity", asked.capacity)
            .number("workers_needed", u64::from(asked.needed));
        let payload = match (&asked.address, asked.port) {
            (Some(address), _) => {
                let payload =
                    payload.address("master_address", address).host_and_port("master_host", "master_port", address);
                // Some foreign lenders read only these two.
                if asked.native.is_none() { payload.host_and_port("host", "port", address) } else { payload }
            }
            (None, Some(port)) => payload.number("master_port", u64::from(port)),
            (None, None) => payload,
        };
        payload.server("master_uuid", asked.master.as_ref()).maybe("master_name", asked.name.as_deref()).close();
    };
    line.object("payload", payload).end();
}

/// `response_accepted`, `response_rejected`.
pub(crate) fn loan_answer(answer: &LoanAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    match answer {
        LoanAnswer::Accepted { master, offered, workers, .. } => {
            let line = envelope("response_accepted", id, out).offer_terms(workers);
            let room = MAX_LINE_BYTES - END - line.length();
            let payload = |payload: Object<'_>| {
                let payload = payload.master(master.as_ref()).number("workers_offered", u64::from(*offered));
                payload.list("worker_details", room, workers, offered_worker).0.close();
            };
            line.object("payload", payload).end();
        }
        LoanAnswer::Rejected { master, reason } => {
            let payload = |payload: Object<'_>| {
                payload.master(master.as_ref()).cut_text("reason", reason, SENTENCE).close();
            };
            envelope("response_rejected", id, out).object("payload", payload).end();
        }
    }
}

fn offered_worker(offered: &OfferedWorker, out: &mut Vec<u8>) {
    let worker = offered.worker.as_str();
    let object = Object::begin(out).text("id", worker).text("worker_uuid", worker);
    Plain::write(&offered.address, "address", object).close();
}

/// `command_redirect`, `command_release`.
pub(crate) fn worker_move(order: &WorkerMove, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let kind = match order.kind {
        MoveKind::Redirect => "command_redirect",
        MoveKind::Return => "command_release",
    };
    let mut line = envelope(kind, id, out);
    if let Some(native) = &order.native {
        line = line.server("SERVER_ID", order.target_id.as_ref()).all(native).mark("REGISTER", order.registers);
    }
    let target_id = order.target_id.as_ref().map(ServerId::as_str);
    let name = order.target_name.as_deref();
    let payload = |payload: Object<'_>| {
        let [whole, host, port] = match order.kind {
            MoveKind::Redirect => ["new_master_address", "new_master_host", "new_master_port"],
            MoveKind::Return => ["original_master_address", "return_to_master_host", "return_to_master_port"],
        };
        let payload = match &order.target {
            Some(address) => payload.address(whole, address).host_and_port(host, port, address),
            None => payload,
        };
        let [id, uuid, called] = match order.kind {
            MoveKind::Redirect => ["new_master_id", "new_master_uuid", "new_master_name"],
            MoveKind::Return => ["original_master_id", "original_master_uuid", "original_master_name"],
        };
        payload.maybe(id, target_id).maybe(uuid, target_id).maybe(called, name).close();
    };
    line.object("payload", payload).end();
}

/// `register_temporary_worker`.
///
/// Some masters answer `ACK` if the message has `original_master_id` or `worker_address`. Without `wants_ack`, other
/// keys replace these two.
fn register(registration: &Registration, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let Registration { worker, home, owner, listens, wants_ack } = registration;
    let payload = |payload: Object<'_>| {
        let payload = payload.text("worker_id", worker.as_str()).text("worker_uuid", worker.as_str());
        let payload = Plain::write(home, "original_master_address", payload);
        let owned_by = if *wants_ack { "original_master_id" } else { "original_master_uuid" };
        let payload = payload.maybe(owned_by, owner.as_deref());
        match listens {
            Some(address) if *wants_ack => payload.address("worker_address", address).close(),
            Some(address) => payload.host_and_port("worker_host", "worker_port", address).close(),
            None => payload.close(),
        }
    };
    envelope("register_temporary_worker", id, out).object("payload", payload).end();
}

/// `notify_worker_returned`.
fn notify(returned: &Returned, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let worker = returned.worker.as_str();
    let line =
        envelope("notify_worker_returned", id, out).maybe("LOAN_ID", returned.loan_id.as_ref().map(LoanId::as_str));
    line.object("payload", |payload| payload.text("worker_id", worker).text("worker_uuid", worker).close()).end();
}

/// `WORKER_REQUEST` of 2025/2. The drafts have `WORKERS_NEEDED` instead of `REQUESTOR_INFO`, so both are written.
pub(crate) fn older_request(asked: &LoanRequest, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let requestor = |object: Object<'_>| {
        let object = match (&asked.address, asked.port) {
            (Some(address), _) => object.host_and_port("ip", "port", address),
            (None, Some(port)) => object.number("port", u64::from(port)),
            (None, None) => object,
        };
        object.number("needed", u64::from(asked.needed)).close();
    };
    let line = request("WORKER_REQUEST", id, out).object("REQUESTOR_INFO", requestor);
    let line = line.number("WORKERS_NEEDED", u64::from(asked.needed));
    line.server("SERVER_UUID", asked.master.as_ref()).end();
}

/// `AVAILABLE` or `UNAVAILABLE` of 2025/2.
pub(crate) fn older_answer(answer: &LoanAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = answer;
    let line = Object::begin(out).server("SERVER_UUID", master.as_ref());
    match answer {
        LoanAnswer::Accepted { workers, .. } => {
            let workers = workers.iter().map(|offered| &offered.worker);
            line.text("RESPONSE", "AVAILABLE").id(id).ids("WORKERS_UUID", workers).end();
        }
        LoanAnswer::Rejected { .. } => line.text("RESPONSE", "UNAVAILABLE").id(id).end(),
    }
}

/// `WORKER_RESPONSE`: the answer in the drafts of 2025/2. It has `MASTER_UUID` instead of `SERVER_UUID`.
pub(crate) fn draft_answer(answer: &LoanAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = answer;
    let accepted = matches!(answer, LoanAnswer::Accepted { .. });
    let line = request("WORKER_RESPONSE", id, out).text("STATUS", if accepted { "ACK" } else { "NACK" });
    let line = line.server("MASTER_UUID", master.as_ref());
    match answer {
        LoanAnswer::Accepted { workers, .. } => line.ids("WORKERS", workers.iter().map(|it| &it.worker)).end(),
        LoanAnswer::Rejected { .. } => line.end(),
    }
}

/// `REDIRECT` or `RETURN` of 2025/2.
pub(crate) fn older_move(order: &WorkerMove, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let (task, key) = match order.kind {
        MoveKind::Redirect => ("REDIRECT", "SERVER_REDIRECT"),
        MoveKind::Return => ("RETURN", "SERVER_RETURN"),
    };
    let line = request(task, id, out);
    match &order.target {
        Some(address) => line.object(key, |to| to.host_and_port("ip", "port", address).close()).end(),
        None => line.end(),
    }
}

/// `REDIRECT` or `RETURN` in the drafts of 2025/2.
pub(crate) fn draft_move(order: &WorkerMove, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let Some(address) = &order.target else { return older_move(order, id, out) };
    let to = |to: Object<'_>| to.host_and_port("IP", "PORT", address).close();
    match order.kind {
        // The order says neither where the worker is at home nor which other masters it could call, so the list is
        // empty.
        MoveKind::Redirect => {
            let line = request("REDIRECT", id, out).object("TARGET_MASTER", to);
            line.ids("FAILOVER_LIST", std::iter::empty()).end();
        }
        MoveKind::Return => request("RETURN", id, out).object("TARGET_MASTER", to).object("HOME_MASTER", to).end(),
    }
}

/// `COMMAND_RELEASE` of 2025/2.
pub(crate) fn older_release(release: &Release, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = Object::begin(out).server("SERVER_UUID", release.master.as_ref());
    line.text("TASK", "COMMAND_RELEASE").id(id).ids("WORKERS_UUID", &release.workers).end();
}

/// `RELEASE_ACK` or `RELEASE_COMPLETED` of 2025/2.
fn older_release_answer(answer: &ReleaseAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = Object::begin(out).server("SERVER_UUID", answer.master.as_ref());
    let word = if answer.completed { "RELEASE_COMPLETED" } else { "RELEASE_ACK" };
    line.text("RESPONSE", word).id(id).ids("WORKERS_UUID", &answer.workers).end();
}

impl<'o> Object<'o> {
    /// An object within this one. `write` must write and close it.
    pub fn object(mut self, key: &str, write: impl FnOnce(Object<'_>)) -> Object<'o> {
        self.key(key);
        write(Object::begin(self.out));
        self
    }

    fn master(self, master: Option<&ServerId>) -> Object<'o> {
        self.server("master_id", master).server("master_uuid", master)
    }

    /// `LOANS`: the terms of the offers that have terms.
    fn offer_terms(self, workers: &[OfferedWorker]) -> Object<'o> {
        let terms = workers.iter().filter_map(|offered| Some((&offered.worker, offered.terms.as_ref()?)));
        if terms.clone().next().is_none() {
            return self;
        }
        let room = self.length() + TERMS_BYTES;
        self.list("LOANS", room, terms, |(worker, terms), out| {
            Object::begin(out).text("WORKER_UUID", worker.as_str()).all(terms).close();
        })
        .0
    }

    fn ids<'t>(self, key: &str, ids: impl IntoIterator<Item = &'t ServerId>) -> Object<'o> {
        self.list(key, MAX_LINE_BYTES - END, ids, |id, out| push_text(out, id.as_str())).0
    }
}
