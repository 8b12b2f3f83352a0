//! Reads the envelopes of 2026/1, `{"type","request_id","payload"}`, in all their variants.
//!
//! Some programs use keys of their own, write everything in upper case, or put the fields beside the payload. Native
//! nodes add fields.
//!
//! No error is ever sent in reply to an envelope. An incomplete one is ignored, with one sentence for the log.

use super::Shape;
use super::loose::{self, Loose, Why};
use crate::declaration::declare::{Codec, Declared, Name, Plain, maybe};
use crate::declaration::fields::Fields;
use crate::declaration::parts::Parts;
use crate::{
    Body, LoanAnswer, LoanRequest, MAX_LINE_BYTES, MAX_SERVICES, MAX_WORKERS_NEEDED, Message, MoveKind,
    NativeLoanRequest, NativeMove, OfferTerms, OfferedWorker, Registration, RequestId, Returned, ServerId, ServiceName,
    StatusAck, WorkerMove, is_valid_name,
};

/// What an envelope is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    RequestHelp,
    Accepted,
    Rejected,
    Redirect,
    Release,
    Register,
    Returned,
    Ack,
}

const KINDS: [(&str, Kind); 8] = [
    ("request_help", Kind::RequestHelp),
    ("response_accepted", Kind::Accepted),
    ("response_rejected", Kind::Rejected),
    ("command_redirect", Kind::Redirect),
    ("command_release", Kind::Release),
    ("register_temporary_worker", Kind::Register),
    ("notify_worker_returned", Kind::Returned),
    ("ack", Kind::Ack),
];

/// The kind of an envelope. `None` if the line has `TASK` or `RESPONSE`, or if its `type` is not about loans.
pub(super) fn kind(fields: &Fields) -> Option<Kind> {
    if fields.stands("TASK") || fields.stands("RESPONSE") {
        return None;
    }
    let word = fields.text("type").or_else(|| fields.text("TYPE"))?;
    KINDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word)).map(|(_, kind)| *kind)
}

/// Reads the envelope. `fields` are those of `text`.
pub(super) fn read(kind: Kind, text: &str, fields: &Fields) -> Result<(Message, Shape), Why> {
    if fields.duplicate().is_some() {
        return Err(loose::STANDS_TWICE);
    }
    let mut said = Loose::read(text).ok_or("it is no JSON object")?;
    let payload = said.maybe(&["payload"], |raw| Parts::read(raw).ok())?;
    let id = mark(&said, fields)?;
    let shape = shape(&said, fields);
    // Look for each field in the payload first, then beside it.
    if let Some(payload) = payload {
        said.0.insert(0, payload);
    }
    let line = said.0.last().ok_or("it is no JSON object")?;
    let body = match kind {
        Kind::RequestHelp => Body::LoanRequest(Box::new(request_help(&said, line)?)),
        Kind::Accepted => Body::LoanAnswer(Box::new(accepted(&said, line)?)),
        Kind::Rejected => Body::LoanAnswer(Box::new(rejected(&said)?)),
        Kind::Redirect => Body::Move(Box::new(redirect(&said, line)?)),
        Kind::Release => Body::Move(Box::new(release(&said, line)?)),
        Kind::Register => Body::Register(Box::new(register(&said)?)),
        Kind::Returned => Body::Returned(Box::new(returned(&said, line)?)),
        Kind::Ack => Body::StatusAck(Box::new(StatusAck { worker: said.id(WORKER)?, attempt: None })),
    };
    Ok((Message { id, body }, shape))
}

/// The request ID and the shape of an envelope. Both can be read even if the rest is invalid.
pub(super) fn outside(text: &str, fields: &Fields) -> (Option<RequestId>, Shape) {
    let around = Loose::read(text).unwrap_or(Loose(Vec::new()));
    (mark(&around, fields).ok().flatten(), shape(&around, fields))
}

fn mark(around: &Loose, fields: &Fields) -> Result<Option<RequestId>, Why> {
    let id = around.0.iter().find_map(|line| line.any_case("request_id").transpose()).transpose();
    // Even an empty one is repeated in the answer.
    let id = id.map_err(|_| loose::STANDS_TWICE)?.and_then(loose::text).and_then(RequestId::new);
    Ok(id.or_else(|| RequestId::new(fields.text("ID")?)))
}

fn shape(around: &Loose, fields: &Fields) -> Shape {
    let payload = around.maybe(&["payload"], |raw| Parts::read(raw).ok()).ok().flatten();
    let has = |is_case: fn(char) -> bool| payload.iter().flat_map(Parts::all).any(|(key, _)| key.contains(is_case));
    if fields.is_absent("type") {
        Shape::UpperEnvelope
    } else if has(char::is_uppercase) && !has(char::is_lowercase) {
        Shape::UpperPayload
    } else {
        Shape::Envelope
    }
}

/// A name. An invalid one counts as absent.
fn name(said: &Loose, keys: &[&str]) -> Result<Option<String>, Why> {
    said.maybe(keys, |raw| loose::text(raw).filter(|name| is_valid_name(name)).map(|name| name.into_owned()))
}

/// The keys for the ID of the master that speaks.
const MASTER: &[&str] = &["master_id", "master_uuid", "server_uuid"];
const WORKER: &[&str] = &["worker_id", "worker_uuid"];

const REQUESTER: Why = "a request_help whose `master_id` is no string of 1 to 128 bytes without control characters";

fn request_help(said: &Loose, line: &Parts) -> Result<LoanRequest, Why> {
    let number = |keys: &[&str]| said.maybe(keys, loose::whole);
    let mut address = said.address(
        &["worker_address", "workers_address", "master_address", "reply_address"],
        &[("master_host", "master_port"), ("host", "port"), ("target_host", "target_port")],
    )?;
    // The address is where workers are sent, and some borrowers serve them on a port of their own.
    let for_workers = said.maybe(&["worker_port", "workers_port"], loose::port)?;
    let mut port = for_workers.or(said.maybe(&["master_port", "port", "target_port"], loose::port)?);
    if let Some(address) = &mut address {
        address.port = for_workers.unwrap_or(address.port);
        port = None;
    }
    let needed = number(&["workers_needed", "needed"])?.unwrap_or(1);
    let mut master = said.need(MASTER, loose::id, REQUESTER)?;
    let name = name(said, &["master_name"])?;
    // Some masters send their name as `master_id`, and their ID as `master_uuid`.
    if name.as_deref() == Some(master.as_str())
        && let Some(id) = said.id(&["master_uuid"])?
    {
        master = id;
    }
    let most = u64::from(MAX_WORKERS_NEEDED);
    Ok(LoanRequest {
        master: Some(master),
        name,
        address,
        port,
        load: number(&["current_load"])?.unwrap_or_default(),
        capacity: number(&["capacity", "saturation_threshold"])?.unwrap_or_default(),
        needed: u32::try_from(needed.clamp(1, most)).unwrap_or(MAX_WORKERS_NEEDED),
        dialect: None,
        native: native_request(line)?,
    })
}

fn native_request(line: &Parts) -> Result<Option<NativeLoanRequest>, Why> {
    if !line.has_any(&["GROUP"]) {
        return Ok(None);
    }
    let group = Name::read(line, "GROUP");
    let group = group.map_err(|_| "a request_help whose `GROUP` is no name of 1 to 64 bytes")?;
    let items = line.maybe_list("SERVICES", MAX_SERVICES);
    let items = items.map_err(|_| "a request_help whose `SERVICES` is no list of at most 256 names")?;
    let service = |raw: &str| ServiceName::new(loose::text(raw)?);
    Ok(Some(NativeLoanRequest { services: items.unwrap_or_default().into_iter().filter_map(service).collect(), group }))
}

const OFFERED: Why = "a response_accepted without `workers_offered` and `worker_details`; expected a number and a list";

fn accepted(said: &Loose, line: &Parts) -> Result<LoanAnswer, Why> {
    let details = said
        .maybe(&["worker_details", "workers_uuid", "workers"], |raw| loose::list(raw, MAX_WORKERS_NEEDED as usize))?;
    let offered = said.maybe(&["workers_offered"], loose::whole)?;
    if details.is_none() && offered.is_none() {
        return Err(OFFERED);
    }
    let terms = terms(line)?;
    let workers: Vec<OfferedWorker> = details
        .unwrap_or_default()
        .into_iter()
        .filter_map(|raw| {
            let worker = loose::worker(raw)?;
            let terms = terms.iter().find(|(lent, _)| *lent == worker).map(|(_, terms)| terms.clone());
            Some(OfferedWorker { worker, address: worker_address(raw), terms })
        })
        .collect();
    let offered = u32::try_from(offered.unwrap_or(workers.len() as u64)).unwrap_or(u32::MAX);
    Ok(LoanAnswer::Accepted { master: said.id(MASTER)?, offered, workers, dialect: None })
}

fn worker_address(raw: &str) -> Option<crate::Address> {
    let detail = Loose::read(raw)?;
    let halves = [("worker_host", "worker_port"), ("host", "port"), ("ip", "port"), ("address", "port")];
    detail.address(&["address", "worker_address"], &halves).ok()?
}

/// `LOANS`: the terms that a native master adds to its offers.
fn terms(line: &Parts) -> Result<Vec<(ServerId, OfferTerms)>, Why> {
    if !line.has_any(&["LOANS"]) {
        return Ok(Vec::new());
    }
    let most = MAX_LINE_BYTES / 16;
    let term = |loan: &Parts| Ok((Plain::read(loan, "WORKER_UUID")?, OfferTerms::read(loan)?));
    let read = line.maybe_objects("LOANS", most, term).map(Option::unwrap_or_default);
    read.map_err(|_| {
        "a response_accepted whose `LOANS` is no list of WORKER_UUID, LOAN_ID, EPOCH, LEASE_MS of at most a day, and AGREED"
    })
}

fn rejected(said: &Loose) -> Result<LoanAnswer, Why> {
    let reason = said.maybe(&["reason"], loose::text)?.unwrap_or("refused".into()).into_owned();
    Ok(LoanAnswer::Rejected { master: said.id(MASTER)?, reason })
}

const TARGET: Why = "a command_redirect without `new_master_address`; expected a string host:port";

fn redirect(said: &Loose, line: &Parts) -> Result<WorkerMove, Why> {
    let halves = [("new_master_host", "new_master_port"), ("new_master_ip", "new_master_port")];
    let target = said.address(&["new_master_address"], &halves)?;
    let native = native_move(line)?;
    let why = "an order to move whose `REGISTER` is neither true nor false";
    let registers = native.is_none() || line.mark("REGISTER").map_err(|_| why)?;
    Ok(WorkerMove {
        kind: MoveKind::Redirect,
        target: Some(target.ok_or(TARGET)?),
        target_id: said.id(&["new_master_id", "new_master_uuid"])?,
        target_name: name(said, &["new_master_name"])?,
        dialect: None,
        registers,
        native,
    })
}

const HOME: Why = "a command_release whose `original_master_address` is no string host:port";

fn release(said: &Loose, line: &Parts) -> Result<WorkerMove, Why> {
    let whole = ["original_master_address", "return_to_master_address"];
    let halves = [
        ("return_to_master_host", "return_to_master_port"),
        ("original_master_host", "original_master_port"),
        ("original_master_ip", "original_master_port"),
    ];
    let target = said.address(&whole, &halves)?;
    let native = native_move(line)?;
    // A native order without a target tells a worker at home to stay, so one with an invalid address is rejected.
    if native.is_some() && target.is_none() && said.has(&["original_master_address", "return_to_master_host"])? {
        return Err(HOME);
    }
    Ok(WorkerMove {
        kind: MoveKind::Return,
        target,
        target_id: said.id(&["original_master_id", "original_master_uuid", "return_to_master_uuid"])?,
        target_name: name(said, &["original_master_name", "return_to_master_name"])?,
        dialect: None,
        registers: false,
        native,
    })
}

/// The fields that a native master adds to an order. If some are missing or invalid, the whole order is rejected.
fn native_move(line: &Parts) -> Result<Option<NativeMove>, Why> {
    if !line.has_any(&["OWNER", "EPOCH"]) {
        return Ok(None);
    }
    NativeMove::read(line).map(Some).map_err(|fault| match fault.detail.split('`').nth(1) {
        Some("OWNER" | "EPOCH") => "an order to move whose `OWNER` is no id, or whose `EPOCH` is no list of two whole numbers",
        Some("LOAN_ID") => "an order to move whose `LOAN_ID` is no 1 to 64 printable characters without blanks",
        _ => "an order to move whose `LEASE_MS`, `STAY_MS` or `GRACE_MS` is no whole number of milliseconds of at most a day",
    })
}

const COMER: Why =
    "a register_temporary_worker whose `worker_id` is no string of 1 to 128 bytes without control characters";

fn register(said: &Loose) -> Result<Registration, Why> {
    let home = [("original_master_host", "original_master_port"), ("original_master_ip", "original_master_port")];
    let told = said.id(&["original_master_id"])?;
    let whole = said.address(&["worker_address"], &[])?;
    let wants_ack = told.is_some() || whole.is_some();
    let owner = if wants_ack { told } else { said.id(&["original_master_uuid"])? };
    // Some programs that use the official keys still split the worker's address in two.
    let listens = whole.or(said.address(&[], &[("worker_host", "worker_port")])?);
    Ok(Registration {
        worker: said.need(WORKER, loose::id, COMER)?,
        home: said.address(&["original_master_address"], &home)?,
        owner: owner.map(|id| id.as_str().to_owned()),
        listens,
        wants_ack,
    })
}

fn returned(said: &Loose, line: &Parts) -> Result<Returned, Why> {
    let why = "a notify_worker_returned whose `worker_id` is no string of 1 to 128 bytes without control characters";
    let worker = said.need(WORKER, loose::id, why)?;
    let why = "a notify_worker_returned whose `LOAN_ID` is no 1 to 64 printable characters without blanks";
    let loan_id = if line.has_any(&["LOAN_ID"]) { maybe(line, "LOAN_ID").map_err(|_| why)? } else { None };
    Ok(Returned { worker, loan_id })
}
