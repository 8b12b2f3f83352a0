//! Reads the loan messages of generation 2025/2 and its drafts.
//!
//! The *drafts* are earlier versions of that generation's specification. A line's *shape* (`LineShape`) records its
//! version and letter case, so that the answer can match them.
//!
//! These messages are not among this node's own tasks, so an invalid one gets no error answer. An incomplete line is
//! ignored, and the reason is logged.

use super::LineShape;
use super::lenient::{self, IgnoreReason, LenientReader};
use crate::declaration::fields::LineFields;
use crate::{
    Body, LoanAnswer, LoanForm, LoanRequest, MAX_LINE_BYTES, MAX_WORKERS_NEEDED, MoveKind, OfferedWorker, Release,
    ReleaseAnswer, ServerId, WorkerMove,
};

/// The type of a 2025/2 loan message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoanLineKind {
    WorkerRequest,
    /// `WORKER_RESPONSE`, which only the drafts have.
    WorkerResponse,
    Available,
    Unavailable,
    Redirect,
    Return,
    CommandRelease,
    ReleaseAck,
    ReleaseCompleted,
}

const TASKS: [(&str, LoanLineKind); 4] = [
    ("WORKER_REQUEST", LoanLineKind::WorkerRequest),
    ("WORKER_RESPONSE", LoanLineKind::WorkerResponse),
    ("RETURN", LoanLineKind::Return),
    ("COMMAND_RELEASE", LoanLineKind::CommandRelease),
];

/// The keys for a list of workers.
const WORKER_LIST_KEYS: &[&str] = &["WORKERS_UUID", "WORKERS", "WORKER_UUID"];

const RESPONSES: [(&str, LoanLineKind); 4] = [
    ("AVAILABLE", LoanLineKind::Available),
    ("UNAVAILABLE", LoanLineKind::Unavailable),
    ("RELEASE_ACK", LoanLineKind::ReleaseAck),
    ("RELEASE_COMPLETED", LoanLineKind::ReleaseCompleted),
];

/// Classifies a line by its TASK. `REDIRECT` is excluded, because only its fields distinguish it from the native task
/// of the same name.
pub(super) fn kind_from_task(task: &str) -> Option<LoanLineKind> {
    TASKS.iter().find(|(word, _)| word.eq_ignore_ascii_case(task)).map(|(_, kind)| *kind)
}

/// Classifies a line by its RESPONSE.
pub(super) fn kind_from_response(response: &str) -> Option<LoanLineKind> {
    RESPONSES.iter().find(|(word, _)| word.eq_ignore_ascii_case(response)).map(|(_, kind)| *kind)
}

/// Classifies a line. Returns `None` if it is not a 2025/2 loan message.
pub(super) fn kind(fields: &LineFields) -> Option<LoanLineKind> {
    let response = fields.text("RESPONSE").or_else(|| fields.text("response"));
    match (response, fields.text("TASK")) {
        (Some(response), _) => kind_from_response(response),
        (None, Some("REDIRECT")) if fields.has_unknown() => Some(LoanLineKind::Redirect),
        (None, Some(task)) => kind_from_task(task),
        (None, None) => kind_from_lower_task(fields.text("task")?, fields),
    }
}

/// The kind of a line whose task is under the lower-case key `task`.
pub(super) fn kind_from_lower_task(task: &str, fields: &LineFields) -> Option<LoanLineKind> {
    let redirect = task.eq_ignore_ascii_case("REDIRECT") && fields.has_unknown();
    if redirect { Some(LoanLineKind::Redirect) } else { kind_from_task(task) }
}

/// Detects the version (final or draft) and letter case of a request for workers. This works even if the request is
/// invalid.
pub(super) fn shape_of_request(text: &str, fields: &LineFields) -> LineShape {
    let line = LenientReader::read(text);
    let has = |key: &str| line.as_ref().is_some_and(|line| line.has(&[key]) == Ok(true));
    let draft = !has("REQUESTOR_INFO") && has("WORKERS_NEEDED");
    shape(if draft { LoanForm::Draft } else { LoanForm::Older }, fields)
}

/// The shape of a line in `form`, adjusted to the letter case of its keys.
fn shape(form: LoanForm, fields: &LineFields) -> LineShape {
    let upper = ["TASK", "RESPONSE", "STATUS"].iter().any(|key| !fields.is_absent(key));
    LineShape::Loan(if upper { form } else { form.to_lower() })
}

/// Reads a 2025/2 loan message. `fields` must have been parsed from `text`.
pub(super) fn read(kind: LoanLineKind, text: &str, fields: &LineFields) -> Result<(Body, LineShape), IgnoreReason> {
    let line = LenientReader::read(text).ok_or("the message is not a JSON object")?;
    let body = match kind {
        LoanLineKind::WorkerRequest => return worker_request(&line).map(|(body, found)| (body, shape(found, fields))),
        LoanLineKind::WorkerResponse => return Ok((worker_response(&line)?, shape(LoanForm::Draft, fields))),
        LoanLineKind::Available => Body::LoanAnswer(Box::new(available(&line)?)),
        LoanLineKind::Unavailable => Body::LoanAnswer(Box::new(unavailable(&line)?)),
        LoanLineKind::Redirect => Body::Move(Box::new(redirect(&line)?)),
        LoanLineKind::Return => Body::Move(Box::new(return_home(&line)?)),
        LoanLineKind::CommandRelease => {
            Body::Release(Box::new(Release { master: master(&line)?, workers: workers(&line)? }))
        }
        LoanLineKind::ReleaseAck | LoanLineKind::ReleaseCompleted => Body::ReleaseAnswer(Box::new(ReleaseAnswer {
            master: master(&line)?,
            workers: workers(&line)?,
            completed: kind == LoanLineKind::ReleaseCompleted,
        })),
    };
    Ok((body, shape(LoanForm::Older, fields)))
}

/// The sending master's ID. An invalid one counts as absent.
fn master(line: &LenientReader) -> Result<Option<ServerId>, IgnoreReason> {
    line.id(&["SERVER_UUID", "MASTER_UUID"])
}

fn worker_request(line: &LenientReader) -> Result<(Body, LoanForm), IgnoreReason> {
    let info = line.find(&["REQUESTOR_INFO"], LenientReader::read)?;
    let is_draft = info.is_none();
    if is_draft && !line.has(&["WORKERS_NEEDED"])? {
        return Err("a WORKER_REQUEST without `REQUESTOR_INFO`; expected an object of ip, port and needed");
    }
    let info = info.unwrap_or(LenientReader(Vec::new()));
    let address = line.address(&["REQUESTOR_INFO"], &[])?;
    let port = info.find(&["port"], lenient::port)?.filter(|_| address.is_none());
    let needed = info.find(&["needed", "workers_needed"], lenient::integer)?;
    let needed = needed.or(line.find(&["WORKERS_NEEDED", "NEEDED"], lenient::integer)?).unwrap_or(1);
    let request = LoanRequest {
        master: master(line)?,
        name: None,
        address,
        port,
        load: 0,
        capacity: 0,
        needed: u32::try_from(needed.clamp(1, u64::from(MAX_WORKERS_NEEDED))).unwrap_or(MAX_WORKERS_NEEDED),
        dialect: Some(LoanForm::Older),
        native: None,
    };
    let form = if is_draft { LoanForm::Draft } else { LoanForm::Older };
    Ok((Body::LoanRequest(Box::new(request)), form))
}

fn worker_response(line: &LenientReader) -> Result<Body, IgnoreReason> {
    let why = "a WORKER_RESPONSE whose `STATUS` is not ACK or NACK";
    let status = line.require(&["STATUS"], lenient::text, why)?;
    let answer = match () {
        () if status.eq_ignore_ascii_case("ACK") => available(line)?,
        () if status.eq_ignore_ascii_case("NACK") => unavailable(line)?,
        () => return Err(why),
    };
    Ok(Body::LoanAnswer(Box::new(answer)))
}

fn available(line: &LenientReader) -> Result<LoanAnswer, IgnoreReason> {
    let why = "an offer of workers whose `WORKERS_UUID` is not a list of their ids";
    let workers = line.require(WORKER_LIST_KEYS, |raw| lenient::ids(raw, MAX_WORKERS_NEEDED as usize), why)?;
    let offered = u32::try_from(workers.len()).unwrap_or(MAX_WORKERS_NEEDED);
    let workers = workers.into_iter().map(|worker| OfferedWorker { worker, address: None, terms: None }).collect();
    Ok(LoanAnswer::Accepted { master: master(line)?, offered, workers, dialect: Some(LoanForm::Older) })
}

fn unavailable(line: &LenientReader) -> Result<LoanAnswer, IgnoreReason> {
    let reason = line.find(&["REASON"], lenient::text)?;
    let reason = reason.map_or_else(|| "UNAVAILABLE".to_owned(), |reason| reason.into_owned());
    Ok(LoanAnswer::Rejected { master: master(line)?, reason })
}

fn redirect(line: &LenientReader) -> Result<WorkerMove, IgnoreReason> {
    let target = line.address(&["SERVER_REDIRECT", "TARGET_MASTER"], &[])?;
    let target = target.ok_or("a REDIRECT without `SERVER_REDIRECT`; expected an object of ip and port")?;
    Ok(worker_move(MoveKind::Redirect, Some(target)))
}

fn return_home(line: &LenientReader) -> Result<WorkerMove, IgnoreReason> {
    Ok(worker_move(MoveKind::Return, line.address(&["SERVER_RETURN", "HOME_MASTER", "TARGET_MASTER"], &[])?))
}

fn worker_move(kind: MoveKind, target: Option<crate::Address>) -> WorkerMove {
    let dialect = Some(LoanForm::Older);
    WorkerMove { kind, target, target_id: None, target_name: None, dialect, registers: false, native: None }
}

fn workers(line: &LenientReader) -> Result<Vec<ServerId>, IgnoreReason> {
    // Accept as many worker ids as fit in a line. A master with more workers to release sends several lines.
    let max = MAX_LINE_BYTES;
    let why = "a release of workers without `WORKERS_UUID`; expected a list of their ids";
    line.require(WORKER_LIST_KEYS, |raw| lenient::ids(raw, max), why)
}
