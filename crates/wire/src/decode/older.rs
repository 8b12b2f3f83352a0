//! Reads what masters of 2025/2 and of its drafts say about loans.
//!
//! These lines are no tasks of this node, and no error is sent in reply. An incomplete line is ignored, with one
//! sentence for the log.

use super::Shape;
use super::loose::{self, Loose, Why};
use crate::declaration::fields::Fields;
use crate::{
    Body, LoanAnswer, LoanForm, LoanRequest, MAX_LINE_BYTES, MAX_WORKERS_NEEDED, MoveKind, OfferedWorker, Release,
    ReleaseAnswer, ServerId, WorkerMove,
};

/// What a line is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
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

const TASKS: [(&str, Kind); 4] = [
    ("WORKER_REQUEST", Kind::WorkerRequest),
    ("WORKER_RESPONSE", Kind::WorkerResponse),
    ("RETURN", Kind::Return),
    ("COMMAND_RELEASE", Kind::CommandRelease),
];

/// The keys for a list of workers.
const WORKERS: &[&str] = &["WORKERS_UUID", "WORKERS", "WORKER_UUID"];

const RESPONSES: [(&str, Kind); 4] = [
    ("AVAILABLE", Kind::Available),
    ("UNAVAILABLE", Kind::Unavailable),
    ("RELEASE_ACK", Kind::ReleaseAck),
    ("RELEASE_COMPLETED", Kind::ReleaseCompleted),
];

/// The kind of a line with this TASK. `REDIRECT` is not among them, because it is also a native task. Its fields tell
/// the two apart.
pub(super) fn of_task(task: &str) -> Option<Kind> {
    TASKS.iter().find(|(word, _)| word.eq_ignore_ascii_case(task)).map(|(_, kind)| *kind)
}

/// The kind of a line with this RESPONSE.
pub(super) fn of_response(response: &str) -> Option<Kind> {
    RESPONSES.iter().find(|(word, _)| word.eq_ignore_ascii_case(response)).map(|(_, kind)| *kind)
}

/// The kind of any line. `None` if it is not about loans in the form of 2025/2.
pub(super) fn kind(fields: &Fields) -> Option<Kind> {
    let response = fields.text("RESPONSE").or_else(|| fields.text("response"));
    match (response, fields.text("TASK")) {
        (Some(response), _) => of_response(response),
        (None, Some("REDIRECT")) if fields.has_unknown() => Some(Kind::Redirect),
        (None, Some(task)) => of_task(task),
        (None, None) => of_lower_task(fields.text("task")?, fields),
    }
}

/// The kind of a line whose task is under the lower-case key `task`.
pub(super) fn of_lower_task(task: &str, fields: &Fields) -> Option<Kind> {
    let redirect = task.eq_ignore_ascii_case("REDIRECT") && fields.has_unknown();
    if redirect { Some(Kind::Redirect) } else { of_task(task) }
}

/// The shape of a request for workers. It can be read even if the request is invalid.
pub(super) fn shape_of_request(text: &str, fields: &Fields) -> Shape {
    let line = Loose::read(text);
    let has = |key: &str| line.as_ref().is_some_and(|line| line.has(&[key]) == Ok(true));
    let draft = !has("REQUESTOR_INFO") && has("WORKERS_NEEDED");
    shape(if draft { Shape::Draft } else { Shape::Older }, fields)
}

/// Adjusts `shape` to the letter case of the line's keys.
fn shape(shape: Shape, fields: &Fields) -> Shape {
    let upper = ["TASK", "RESPONSE", "STATUS"].iter().any(|key| !fields.is_absent(key));
    match shape {
        Shape::Older if !upper => Shape::LowerOlder,
        Shape::Draft if !upper => Shape::LowerDraft,
        shape => shape,
    }
}

/// Reads the line. `fields` are those of `text`.
pub(super) fn read(kind: Kind, text: &str, fields: &Fields) -> Result<(Body, Shape), Why> {
    let line = Loose::read(text).ok_or("it is no JSON object")?;
    let body = match kind {
        Kind::WorkerRequest => return worker_request(&line).map(|(body, found)| (body, shape(found, fields))),
        Kind::WorkerResponse => return Ok((worker_response(&line)?, shape(Shape::Draft, fields))),
        Kind::Available => Body::LoanAnswer(Box::new(available(&line)?)),
        Kind::Unavailable => Body::LoanAnswer(Box::new(unavailable(&line)?)),
        Kind::Redirect => Body::Move(Box::new(redirect(&line)?)),
        Kind::Return => Body::Move(Box::new(back(&line)?)),
        Kind::CommandRelease => Body::Release(Box::new(Release { master: master(&line)?, workers: workers(&line)? })),
        Kind::ReleaseAck | Kind::ReleaseCompleted => Body::ReleaseAnswer(Box::new(ReleaseAnswer {
            master: master(&line)?,
            workers: workers(&line)?,
            completed: kind == Kind::ReleaseCompleted,
        })),
    };
    Ok((body, shape(Shape::Older, fields)))
}

/// The ID of the master that speaks. An invalid one counts as absent.
fn master(line: &Loose) -> Result<Option<ServerId>, Why> {
    line.id(&["SERVER_UUID", "MASTER_UUID"])
}

fn worker_request(line: &Loose) -> Result<(Body, Shape), Why> {
    let info = line.maybe(&["REQUESTOR_INFO"], Loose::read)?;
    let is_draft = info.is_none();
    if is_draft && !line.has(&["WORKERS_NEEDED"])? {
        return Err("a WORKER_REQUEST without `REQUESTOR_INFO`; expected an object of ip, port and needed");
    }
    let info = info.unwrap_or(Loose(Vec::new()));
    let address = line.address(&["REQUESTOR_INFO"], &[])?;
    let port = info.maybe(&["port"], loose::port)?.filter(|_| address.is_none());
    let needed = info.maybe(&["needed", "workers_needed"], loose::whole)?;
    let needed = needed.or(line.maybe(&["WORKERS_NEEDED", "NEEDED"], loose::whole)?).unwrap_or(1);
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
    let shape = if is_draft { Shape::Draft } else { Shape::Older };
    Ok((Body::LoanRequest(Box::new(request)), shape))
}

fn worker_response(line: &Loose) -> Result<Body, Why> {
    let why = "a WORKER_RESPONSE whose `STATUS` is not ACK or NACK";
    let status = line.need(&["STATUS"], loose::text, why)?;
    let answer = match () {
        () if status.eq_ignore_ascii_case("ACK") => available(line)?,
        () if status.eq_ignore_ascii_case("NACK") => unavailable(line)?,
        () => return Err(why),
    };
    Ok(Body::LoanAnswer(Box::new(answer)))
}

fn available(line: &Loose) -> Result<LoanAnswer, Why> {
    let why = "an offer of workers whose `WORKERS_UUID` is no list of their ids";
    let workers = line.need(WORKERS, |raw| loose::ids(raw, MAX_WORKERS_NEEDED as usize), why)?;
    let offered = u32::try_from(workers.len()).unwrap_or(MAX_WORKERS_NEEDED);
    let workers = workers.into_iter().map(|worker| OfferedWorker { worker, address: None, terms: None }).collect();
    Ok(LoanAnswer::Accepted { master: master(line)?, offered, workers, dialect: Some(LoanForm::Older) })
}

fn unavailable(line: &Loose) -> Result<LoanAnswer, Why> {
    let reason = line.maybe(&["REASON"], loose::text)?;
    let reason = reason.map_or_else(|| "UNAVAILABLE".to_owned(), |reason| reason.into_owned());
    Ok(LoanAnswer::Rejected { master: master(line)?, reason })
}

fn redirect(line: &Loose) -> Result<WorkerMove, Why> {
    let target = line.address(&["SERVER_REDIRECT", "TARGET_MASTER"], &[])?;
    let target = target.ok_or("a REDIRECT without `SERVER_REDIRECT`; expected an object of ip and port")?;
    Ok(moved(MoveKind::Redirect, Some(target)))
}

fn back(line: &Loose) -> Result<WorkerMove, Why> {
    Ok(moved(MoveKind::Return, line.address(&["SERVER_RETURN", "HOME_MASTER", "TARGET_MASTER"], &[])?))
}

fn moved(kind: MoveKind, target: Option<crate::Address>) -> WorkerMove {
    let dialect = Some(LoanForm::Older);
    WorkerMove { kind, target, target_id: None, target_name: None, dialect, registers: false, native: None }
}

fn workers(line: &Loose) -> Result<Vec<ServerId>, Why> {
    // As many IDs as fit into a line. A master that has lent more workers sends several lines.
    let most = MAX_LINE_BYTES;
    let why = "a release of workers without `WORKERS_UUID`; expected a list of their ids";
    line.need(WORKERS, |raw| loose::ids(raw, most), why)
}
