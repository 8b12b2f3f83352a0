//! Writes the loan messages that masters send to each other and to workers.
//!
//! The default format is the 2026/1 envelope, with any native fields outside the payload. The `gen2025_*` and `draft_*`
//! functions write the 2025/2 formats.

use super::object::{ObjectWriter, push_text};
use super::request;
use crate::declaration::declare::{Codec, MAX_TEXT_BYTES, PlainCodec};
use crate::{
    LoanAnswer, LoanId, LoanRequest, MAX_LINE_BYTES, MoveKind, OfferedWorker, Registration, Release, ReleaseAnswer,
    RequestId, Returned, ServerId, ServiceName, WorkerMove,
};

/// Bytes reserved at the end of a line for the fields after its last list.
const END_RESERVE: usize = 64;

/// Maximum number of bytes for the terms of the offers on one line. The terms of 64 native workers take about ten
/// thousand.
///
/// The list of workers comes after the terms, and needs the rest of the line.
const MAX_TERMS_BYTES: usize = 24 * 1024;

/// Begins an envelope.
fn envelope<'o>(kind: &str, id: Option<&RequestId>, out: &'o mut Vec<u8>) -> ObjectWriter<'o> {
    ObjectWriter::begin(out).text("type", kind).maybe("request_id", id.map(RequestId::as_str))
}

/// Appends a `request_help` envelope.
pub(crate) fn loan_request(loan: &LoanRequest, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let mut line = envelope("request_help", id, out);
    if let Some(native) = &loan.native {
        line = line.text("GROUP", &native.group);
        line = line.texts("SERVICES", native.services.iter().map(ServiceName::as_str));
    }
    let payload = |payload: ObjectWriter<'_>| {
        // Third-party masters know each other by name, so send them this master's name as its ID.
        let name = loan.name.as_deref().filter(|_| loan.native.is_none() && loan.master.is_some());
        let payload = payload
            .maybe("master_id", name.or(loan.master.as_ref().map(ServerId::as_str)))
            .number("current_load", loan.load)
            .number("capacity", loan.capacity)
            .number("workers_needed", u64::from(loan.needed));
        let payload = match (&loan.address, loan.port) {
            (Some(address), _) => {
                let payload =
                    payload.address("master_address", address).host_and_port("master_host", "master_port", address);
                // Some third-party lenders read only `host` and `port`.
                if loan.native.is_none() { payload.host_and_port("host", "port", address) } else { payload }
            }
            (None, Some(port)) => payload.number("master_port", u64::from(port)),
            (None, None) => payload,
        };
        payload.server("master_uuid", loan.master.as_ref()).maybe("master_name", loan.name.as_deref()).close();
    };
    line.object("payload", payload).end();
}

/// Appends a `response_accepted` or `response_rejected` envelope.
pub(crate) fn loan_answer(answer: &LoanAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    match answer {
        LoanAnswer::Accepted { master, offered, workers, .. } => {
            let line = envelope("response_accepted", id, out).offer_terms(workers);
            let limit = MAX_LINE_BYTES - END_RESERVE - line.length();
            let payload = |payload: ObjectWriter<'_>| {
                let payload = payload.master(master.as_ref()).number("workers_offered", u64::from(*offered));
                payload.list("worker_details", limit, workers, offered_worker).0.close();
            };
            line.object("payload", payload).end();
        }
        LoanAnswer::Rejected { master, reason } => {
            let payload = |payload: ObjectWriter<'_>| {
                payload.master(master.as_ref()).truncated_text("reason", reason, MAX_TEXT_BYTES).close();
            };
            envelope("response_rejected", id, out).object("payload", payload).end();
        }
    }
}

fn offered_worker(offered: &OfferedWorker, out: &mut Vec<u8>) {
    let worker = offered.worker.as_str();
    let object = ObjectWriter::begin(out).text("id", worker).text("worker_uuid", worker);
    PlainCodec::write(&offered.address, "address", object).close();
}

/// Appends a `command_redirect` or `command_release` envelope.
pub(crate) fn worker_move(command: &WorkerMove, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let kind = match command.kind {
        MoveKind::Redirect => "command_redirect",
        MoveKind::Return => "command_release",
    };
    let mut line = envelope(kind, id, out);
    if let Some(native) = &command.native {
        line = line
            .server("SERVER_ID", command.target_id.as_ref())
            .flatten(native)
            .flag_if_set("REGISTER", command.registers);
    }
    let target_id = command.target_id.as_ref().map(ServerId::as_str);
    let name = command.target_name.as_deref();
    let payload = |payload: ObjectWriter<'_>| {
        let [whole, host, port] = match command.kind {
            MoveKind::Redirect => ["new_master_address", "new_master_host", "new_master_port"],
            MoveKind::Return => ["original_master_address", "return_to_master_host", "return_to_master_port"],
        };
        let payload = match &command.target {
            Some(address) => payload.address(whole, address).host_and_port(host, port, address),
            None => payload,
        };
        let [id, uuid, name_key] = match command.kind {
            MoveKind::Redirect => ["new_master_id", "new_master_uuid", "new_master_name"],
            MoveKind::Return => ["original_master_id", "original_master_uuid", "original_master_name"],
        };
        payload.maybe(id, target_id).maybe(uuid, target_id).maybe(name_key, name).close();
    };
    line.object("payload", payload).end();
}

/// Appends a `register_temporary_worker` envelope.
///
/// Some masters answer `ACK` if the message has `original_master_id` or `worker_address`, so alternative keys are used
/// unless `wants_ack` is set.
pub(super) fn register(registration: &Registration, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let Registration { worker, home, owner, listens, wants_ack } = registration;
    let payload = |payload: ObjectWriter<'_>| {
        let payload = payload.text("worker_id", worker.as_str()).text("worker_uuid", worker.as_str());
        let payload = PlainCodec::write(home, "original_master_address", payload);
        let owner_key = if *wants_ack { "original_master_id" } else { "original_master_uuid" };
        let payload = payload.maybe(owner_key, owner.as_deref());
        match listens {
            Some(address) if *wants_ack => payload.address("worker_address", address).close(),
            Some(address) => payload.host_and_port("worker_host", "worker_port", address).close(),
            None => payload.close(),
        }
    };
    envelope("register_temporary_worker", id, out).object("payload", payload).end();
}

/// Appends a `notify_worker_returned` envelope.
pub(super) fn worker_returned(returned: &Returned, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let worker = returned.worker.as_str();
    let line =
        envelope("notify_worker_returned", id, out).maybe("LOAN_ID", returned.loan_id.as_ref().map(LoanId::as_str));
    line.object("payload", |payload| payload.text("worker_id", worker).text("worker_uuid", worker).close()).end();
}

/// Appends a 2025/2 `WORKER_REQUEST`. The drafts use `WORKERS_NEEDED` instead of `REQUESTOR_INFO`, so both are written.
pub(crate) fn gen2025_request(loan: &LoanRequest, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let requestor = |object: ObjectWriter<'_>| {
        let object = match (&loan.address, loan.port) {
            (Some(address), _) => object.host_and_port("ip", "port", address),
            (None, Some(port)) => object.number("port", u64::from(port)),
            (None, None) => object,
        };
        object.number("needed", u64::from(loan.needed)).close();
    };
    let line = request("WORKER_REQUEST", id, out).object("REQUESTOR_INFO", requestor);
    let line = line.number("WORKERS_NEEDED", u64::from(loan.needed));
    line.server("SERVER_UUID", loan.master.as_ref()).end();
}

/// Appends a 2025/2 `AVAILABLE` or `UNAVAILABLE` answer.
pub(crate) fn gen2025_answer(answer: &LoanAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = answer;
    let line = ObjectWriter::begin(out).server("SERVER_UUID", master.as_ref());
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

/// Appends a 2025/2 `REDIRECT` or `RETURN` command.
pub(crate) fn gen2025_move(command: &WorkerMove, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let (task, key) = match command.kind {
        MoveKind::Redirect => ("REDIRECT", "SERVER_REDIRECT"),
        MoveKind::Return => ("RETURN", "SERVER_RETURN"),
    };
    let line = request(task, id, out);
    match &command.target {
        Some(address) => line.object(key, |to| to.host_and_port("ip", "port", address).close()).end(),
        None => line.end(),
    }
}

/// Appends a `REDIRECT` or `RETURN` command in the 2025/2 draft format.
pub(crate) fn draft_move(command: &WorkerMove, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let Some(address) = &command.target else { return gen2025_move(command, id, out) };
    let to = |to: ObjectWriter<'_>| to.host_and_port("IP", "PORT", address).close();
    match command.kind {
        // The command carries neither the worker's home master nor any failover addresses, so the list is empty.
        MoveKind::Redirect => {
            let line = request("REDIRECT", id, out).object("TARGET_MASTER", to);
            line.ids("FAILOVER_LIST", std::iter::empty()).end();
        }
        MoveKind::Return => request("RETURN", id, out).object("TARGET_MASTER", to).object("HOME_MASTER", to).end(),
    }
}

/// Appends a 2025/2 `COMMAND_RELEASE`.
pub(crate) fn gen2025_release(release: &Release, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).server("SERVER_UUID", release.master.as_ref());
    line.text("TASK", "COMMAND_RELEASE").id(id).ids("WORKERS_UUID", &release.workers).end();
}

/// Appends a 2025/2 `RELEASE_ACK` or `RELEASE_COMPLETED`.
pub(super) fn gen2025_release_answer(answer: &ReleaseAnswer, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).server("SERVER_UUID", answer.master.as_ref());
    let word = if answer.completed { "RELEASE_COMPLETED" } else { "RELEASE_ACK" };
    line.text("RESPONSE", word).id(id).ids("WORKERS_UUID", &answer.workers).end();
}

impl<'o> ObjectWriter<'o> {
    /// Writes a nested object. `write` must add its fields and close it.
    pub fn object(mut self, key: &str, write: impl FnOnce(ObjectWriter<'_>)) -> ObjectWriter<'o> {
        self.key(key);
        write(ObjectWriter::begin(self.out));
        self
    }

    fn master(self, master: Option<&ServerId>) -> ObjectWriter<'o> {
        self.server("master_id", master).server("master_uuid", master)
    }

    /// Writes `LOANS`, the loan terms of the offered workers. Omitted if none has terms.
    fn offer_terms(self, workers: &[OfferedWorker]) -> ObjectWriter<'o> {
        let terms = workers.iter().filter_map(|offered| Some((&offered.worker, offered.terms.as_ref()?)));
        if terms.clone().next().is_none() {
            return self;
        }
        let limit = self.length() + MAX_TERMS_BYTES;
        self.list("LOANS", limit, terms, |(worker, terms), out| {
            ObjectWriter::begin(out).text("WORKER_UUID", worker.as_str()).flatten(terms).close();
        })
        .0
    }

    fn ids<'t>(self, key: &str, ids: impl IntoIterator<Item = &'t ServerId>) -> ObjectWriter<'o> {
        self.list(key, MAX_LINE_BYTES - END_RESERVE, ids, |id, out| push_text(out, id.as_str())).0
    }
}
