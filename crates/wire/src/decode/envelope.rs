//! Reads the loan messages of generation 2026/1, in all their variants. Each is an *envelope*:
//! `{"type","request_id","payload"}`.
//!
//! A line's *shape* (`LineShape`) records which variant it uses, so that the answer can use the same one.
//!
//! Some programs use keys of their own, write everything in upper case, or put the fields beside the payload. Native
//! nodes add fields.
//!
//! An envelope is never answered with an error. An incomplete one is ignored, and the reason is logged.

use super::LineShape;
use super::lenient::{self, IgnoreReason, LenientReader};
use crate::declaration::declare::{Codec, Declared, NodeName, PlainCodec, maybe};
use crate::declaration::fields::LineFields;
use crate::declaration::parts::JsonParts;
use crate::{
    Body, LoanAnswer, LoanForm, LoanRequest, MAX_LINE_BYTES, MAX_SERVICES, MAX_WORKERS_NEEDED, Message, MoveKind,
    NativeLoanRequest, NativeMove, OfferTerms, OfferedWorker, Registration, RequestId, Returned, ServerId, ServiceName,
    StatusAck, WorkerMove, is_valid_name,
};

/// The `type` of an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EnvelopeKind {
    RequestHelp,
    Accepted,
    Rejected,
    Redirect,
    Release,
    Register,
    Returned,
    Ack,
}

const KINDS: [(&str, EnvelopeKind); 8] = [
    ("request_help", EnvelopeKind::RequestHelp),
    ("response_accepted", EnvelopeKind::Accepted),
    ("response_rejected", EnvelopeKind::Rejected),
    ("command_redirect", EnvelopeKind::Redirect),
    ("command_release", EnvelopeKind::Release),
    ("register_temporary_worker", EnvelopeKind::Register),
    ("notify_worker_returned", EnvelopeKind::Returned),
    ("ack", EnvelopeKind::Ack),
];

/// The kind of an envelope. `None` if the line has `TASK` or `RESPONSE`, or if its `type` is not about loans.
pub(super) fn kind(fields: &LineFields) -> Option<EnvelopeKind> {
    if fields.has_key("TASK") || fields.has_key("RESPONSE") {
        return None;
    }
    let word = fields.text("type").or_else(|| fields.text("TYPE"))?;
    KINDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word)).map(|(_, kind)| *kind)
}

/// Reads an envelope. `fields` must have been parsed from `text`.
pub(super) fn read(kind: EnvelopeKind, text: &str, fields: &LineFields) -> Result<(Message, LineShape), IgnoreReason> {
    if fields.duplicate().is_some() {
        return Err(lenient::DUPLICATE_FIELD);
    }
    let mut reader = LenientReader::read(text).ok_or("the message is not a JSON object")?;
    let payload = reader.find(&["payload"], |raw| JsonParts::read(raw).ok())?;
    let id = request_id(&reader, fields)?;
    let shape = shape(&reader, fields);
    // Look for each field in the payload first, then beside it.
    if let Some(payload) = payload {
        reader.0.insert(0, payload);
    }
    let line = reader.0.last().ok_or("the message is not a JSON object")?;
    let body = match kind {
        EnvelopeKind::RequestHelp => Body::LoanRequest(Box::new(request_help(&reader, line)?)),
        EnvelopeKind::Accepted => Body::LoanAnswer(Box::new(accepted(&reader, line)?)),
        EnvelopeKind::Rejected => Body::LoanAnswer(Box::new(rejected(&reader)?)),
        EnvelopeKind::Redirect => Body::Move(Box::new(redirect(&reader, line)?)),
        EnvelopeKind::Release => Body::Move(Box::new(release(&reader, line)?)),
        EnvelopeKind::Register => Body::Register(Box::new(register(&reader)?)),
        EnvelopeKind::Returned => Body::Returned(Box::new(returned(&reader, line)?)),
        EnvelopeKind::Ack => Body::StatusAck(Box::new(StatusAck { worker: reader.id(WORKER_KEYS)?, attempt: None })),
    };
    Ok((Message { id, body }, shape))
}

/// The request ID and the shape of an envelope. Both can be read even if the rest is invalid.
pub(super) fn id_and_shape(text: &str, fields: &LineFields) -> (Option<RequestId>, LineShape) {
    let outer = LenientReader::read(text).unwrap_or(LenientReader(Vec::new()));
    (request_id(&outer, fields).ok().flatten(), shape(&outer, fields))
}

fn request_id(outer: &LenientReader, fields: &LineFields) -> Result<Option<RequestId>, IgnoreReason> {
    let id = outer.0.iter().find_map(|line| line.any_case("request_id").transpose()).transpose();
    // Even an empty request id is echoed in the answer.
    let id = id.map_err(|_| lenient::DUPLICATE_FIELD)?.and_then(lenient::text).and_then(RequestId::new);
    Ok(id.or_else(|| RequestId::new(fields.text("ID")?)))
}

fn shape(outer: &LenientReader, fields: &LineFields) -> LineShape {
    let payload = outer.find(&["payload"], |raw| JsonParts::read(raw).ok()).ok().flatten();
    let has = |is_case: fn(char) -> bool| payload.iter().flat_map(JsonParts::all).any(|(key, _)| key.contains(is_case));
    if fields.is_absent("type") {
        LineShape::Loan(LoanForm::UpperEnvelope)
    } else if has(char::is_uppercase) && !has(char::is_lowercase) {
        LineShape::UpperPayload
    } else {
        LineShape::Loan(LoanForm::Envelope)
    }
}

/// Reads a node name. An invalid name counts as absent.
fn name(reader: &LenientReader, keys: &[&str]) -> Result<Option<String>, IgnoreReason> {
    reader.find(keys, |raw| lenient::text(raw).filter(|name| is_valid_name(name)).map(|name| name.into_owned()))
}

/// The keys that may hold the sending master's ID.
const MASTER_KEYS: &[&str] = &["master_id", "master_uuid", "server_uuid"];
const WORKER_KEYS: &[&str] = &["worker_id", "worker_uuid"];

const BAD_MASTER_ID: IgnoreReason =
    "a request_help whose `master_id` is not a string of 1 to 128 bytes without control characters";

fn request_help(reader: &LenientReader, line: &JsonParts) -> Result<LoanRequest, IgnoreReason> {
    let number = |keys: &[&str]| reader.find(keys, lenient::integer);
    let mut address = reader.address(
        &["worker_address", "workers_address", "master_address", "reply_address"],
        &[("master_host", "master_port"), ("host", "port"), ("target_host", "target_port")],
    )?;
    // Lent workers will be sent to `address`. Some borrowers accept workers on a separate port, so prefer that port.
    let worker_port = reader.find(&["worker_port", "workers_port"], lenient::port)?;
    let mut port = worker_port.or(reader.find(&["master_port", "port", "target_port"], lenient::port)?);
    if let Some(address) = &mut address {
        address.port = worker_port.unwrap_or(address.port);
        port = None;
    }
    let needed = number(&["workers_needed", "needed"])?.unwrap_or(1);
    let mut master = reader.require(MASTER_KEYS, lenient::id, BAD_MASTER_ID)?;
    let name = name(reader, &["master_name"])?;
    // Some masters send their name as `master_id`, and their ID as `master_uuid`.
    if name.as_deref() == Some(master.as_str())
        && let Some(id) = reader.id(&["master_uuid"])?
    {
        master = id;
    }
    let max = u64::from(MAX_WORKERS_NEEDED);
    Ok(LoanRequest {
        master: Some(master),
        name,
        address,
        port,
        load: number(&["current_load"])?.unwrap_or_default(),
        capacity: number(&["capacity", "saturation_threshold"])?.unwrap_or_default(),
        needed: u32::try_from(needed.clamp(1, max)).unwrap_or(MAX_WORKERS_NEEDED),
        dialect: None,
        native: native_request(line)?,
    })
}

fn native_request(line: &JsonParts) -> Result<Option<NativeLoanRequest>, IgnoreReason> {
    if !line.has_any(&["GROUP"]) {
        return Ok(None);
    }
    let group = NodeName::read(line, "GROUP");
    let group = group.map_err(|_| "a request_help whose `GROUP` is not a name of 1 to 64 bytes")?;
    let items = line.maybe_list("SERVICES", MAX_SERVICES);
    let items = items.map_err(|_| "a request_help whose `SERVICES` is not a list of at most 256 names")?;
    let service = |raw: &str| ServiceName::new(lenient::text(raw)?);
    Ok(Some(NativeLoanRequest { services: items.unwrap_or_default().into_iter().filter_map(service).collect(), group }))
}

const MISSING_OFFER: IgnoreReason =
    "a response_accepted without `workers_offered` and `worker_details`; expected a number and a list";

fn accepted(reader: &LenientReader, line: &JsonParts) -> Result<LoanAnswer, IgnoreReason> {
    let details = reader
        .find(&["worker_details", "workers_uuid", "workers"], |raw| lenient::list(raw, MAX_WORKERS_NEEDED as usize))?;
    let offered = reader.find(&["workers_offered"], lenient::integer)?;
    if details.is_none() && offered.is_none() {
        return Err(MISSING_OFFER);
    }
    let terms = terms(line)?;
    let workers: Vec<OfferedWorker> = details
        .unwrap_or_default()
        .into_iter()
        .filter_map(|raw| {
            let worker = lenient::worker(raw)?;
            let terms = terms.iter().find(|(lent, _)| *lent == worker).map(|(_, terms)| terms.clone());
            Some(OfferedWorker { worker, address: worker_address(raw), terms })
        })
        .collect();
    let offered = u32::try_from(offered.unwrap_or(workers.len() as u64)).unwrap_or(u32::MAX);
    Ok(LoanAnswer::Accepted { master: reader.id(MASTER_KEYS)?, offered, workers, dialect: None })
}

fn worker_address(raw: &str) -> Option<crate::Address> {
    let detail = LenientReader::read(raw)?;
    let host_port_keys = [("worker_host", "worker_port"), ("host", "port"), ("ip", "port"), ("address", "port")];
    detail.address(&["address", "worker_address"], &host_port_keys).ok()?
}

/// Reads `LOANS`, in which a native master gives the loan terms for each worker that it offers.
fn terms(line: &JsonParts) -> Result<Vec<(ServerId, OfferTerms)>, IgnoreReason> {
    if !line.has_any(&["LOANS"]) {
        return Ok(Vec::new());
    }
    let max = MAX_LINE_BYTES / 16;
    let term = |loan: &JsonParts| Ok((PlainCodec::read(loan, "WORKER_UUID")?, OfferTerms::read(loan)?));
    let read = line.maybe_objects("LOANS", max, term).map(Option::unwrap_or_default);
    read.map_err(|_| {
        "a response_accepted whose `LOANS` is not a list of WORKER_UUID, LOAN_ID, EPOCH, LEASE_MS of at most a day, and AGREED"
    })
}

fn rejected(reader: &LenientReader) -> Result<LoanAnswer, IgnoreReason> {
    let reason = reader.find(&["reason"], lenient::text)?.unwrap_or("refused".into()).into_owned();
    Ok(LoanAnswer::Rejected { master: reader.id(MASTER_KEYS)?, reason })
}

const MISSING_TARGET: IgnoreReason = "a command_redirect without `new_master_address`; expected a string host:port";

fn redirect(reader: &LenientReader, line: &JsonParts) -> Result<WorkerMove, IgnoreReason> {
    let host_port_keys = [("new_master_host", "new_master_port"), ("new_master_ip", "new_master_port")];
    let target = reader.address(&["new_master_address"], &host_port_keys)?;
    let native = native_move(line)?;
    let why = "a redirect or release whose `REGISTER` is neither true nor false";
    let registers = native.is_none() || line.flag_or_false("REGISTER").map_err(|_| why)?;
    Ok(WorkerMove {
        kind: MoveKind::Redirect,
        target: Some(target.ok_or(MISSING_TARGET)?),
        target_id: reader.id(&["new_master_id", "new_master_uuid"])?,
        target_name: name(reader, &["new_master_name"])?,
        dialect: None,
        registers,
        native,
    })
}

const BAD_HOME_ADDRESS: IgnoreReason = "a command_release whose `original_master_address` is not a string host:port";

fn release(reader: &LenientReader, line: &JsonParts) -> Result<WorkerMove, IgnoreReason> {
    let whole = ["original_master_address", "return_to_master_address"];
    let host_port_keys = [
        ("return_to_master_host", "return_to_master_port"),
        ("original_master_host", "original_master_port"),
        ("original_master_ip", "original_master_port"),
    ];
    let target = reader.address(&whole, &host_port_keys)?;
    let native = native_move(line)?;
    // In a native command, an absent target means "stay at your home master". So reject an invalid address instead of
    // treating it as absent.
    if native.is_some() && target.is_none() && reader.has(&["original_master_address", "return_to_master_host"])? {
        return Err(BAD_HOME_ADDRESS);
    }
    Ok(WorkerMove {
        kind: MoveKind::Return,
        target,
        target_id: reader.id(&["original_master_id", "original_master_uuid", "return_to_master_uuid"])?,
        target_name: name(reader, &["original_master_name", "return_to_master_name"])?,
        dialect: None,
        registers: false,
        native,
    })
}

/// The fields that a native master adds to a move command. If any is missing or invalid, the whole command is rejected.
fn native_move(line: &JsonParts) -> Result<Option<NativeMove>, IgnoreReason> {
    if !line.has_any(&["OWNER", "EPOCH"]) {
        return Ok(None);
    }
    NativeMove::read(line).map(Some).map_err(|error| match error.detail.split('`').nth(1) {
        Some("OWNER" | "EPOCH") => "a redirect or release whose `OWNER` is not an id, or whose `EPOCH` is not a list of two whole numbers",
        Some("LOAN_ID") => "a redirect or release whose `LOAN_ID` is not 1 to 64 printable characters without blanks",
        _ => "a redirect or release whose `LEASE_MS`, `STAY_MS` or `GRACE_MS` is not a whole number of milliseconds of at most a day",
    })
}

const BAD_WORKER_ID: IgnoreReason =
    "a register_temporary_worker whose `worker_id` is not a string of 1 to 128 bytes without control characters";

fn register(reader: &LenientReader) -> Result<Registration, IgnoreReason> {
    let home = [("original_master_host", "original_master_port"), ("original_master_ip", "original_master_port")];
    let master_id = reader.id(&["original_master_id"])?;
    let whole = reader.address(&["worker_address"], &[])?;
    let wants_ack = master_id.is_some() || whole.is_some();
    let owner = if wants_ack { master_id } else { reader.id(&["original_master_uuid"])? };
    // Some programs otherwise follow the specification, but send the worker's host and port as separate fields.
    let listens = whole.or(reader.address(&[], &[("worker_host", "worker_port")])?);
    Ok(Registration {
        worker: reader.require(WORKER_KEYS, lenient::id, BAD_WORKER_ID)?,
        home: reader.address(&["original_master_address"], &home)?,
        owner: owner.map(|id| id.as_str().to_owned()),
        listens,
        wants_ack,
    })
}

fn returned(reader: &LenientReader, line: &JsonParts) -> Result<Returned, IgnoreReason> {
    let why = "a notify_worker_returned whose `worker_id` is not a string of 1 to 128 bytes without control characters";
    let worker = reader.require(WORKER_KEYS, lenient::id, why)?;
    let why = "a notify_worker_returned whose `LOAN_ID` is not 1 to 64 printable characters without blanks";
    let loan_id = if line.has_any(&["LOAN_ID"]) { maybe(line, "LOAN_ID").map_err(|_| why)? } else { None };
    Ok(Returned { worker, loan_id })
}
