//! The routes `/store`, `/files`, `/inputs`, `/results` and `/backup`. They check a request, and describe it as a [`Transfer`], which the
//! event loop hands to a thread together with the connection.

use std::time::Duration;

use mutirao_auth::{Rights, forbidden, patterns_allow};
use mutirao_core::{CoreView, Predecessor};
use mutirao_http_framing::{Head, Length};
use mutirao_wire::files::{
    AFTER_FILE, AFTER_VERSION_FILE, FILE_NAME, INPUTS, OF_APP, attempt_of, folder_of, is_file_name, is_optional,
};
use mutirao_wire::spelling::spelled;
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobId, JobRef, JobView, Permission, Role, ServiceName, SetName};

use super::answers::Form;
use super::context::{Action, Context, Handled, invalid, respond};
use super::response::DateField;
use super::{Caller, Delivery, Need, Response, View};

const ID: &str = "1 to 64 letters, digits, _ and -";

/// A request for stored files. Its names are valid, and its caller may make it.
pub struct Transfer {
    pub set: String,
    pub folder: String,
    /// Empty if the request is about no single file.
    pub name: String,
    pub operation: Operation,
    /// Who makes the set, if this is the upload of an input and the caller's token has a subject.
    pub owner: Option<String>,
    /// Whether a job may follow that needs the set, so that it must not be deleted now.
    pub claims: bool,
    pub(super) delivery: Delivery,
}

pub enum Operation {
    /// Send the whole state of the master. The names of the transfer are empty.
    Backup,
    /// Make the connection a link for objects. The names of the transfer are empty. The rights are those of the caller.
    /// If it has shown a pass or a ticket in their place, the event loop has to check that.
    Link {
        rights: Rights,
        pass: Option<String>,
        ticket: Option<String>,
    },
    List,
    /// List the first inputs by their paths.
    ListInputs,
    Delete,
    /// Keep the set even while no job uses it, or end that.
    Hold(bool),
    /// `range`: the two numbers of `Range: bytes=FIRST-LAST`.
    Get {
        range: (Option<u64>, Option<u64>),
        head_only: bool,
    },
    /// Like `Get`, for the outputs of these jobs as one file.
    GetOutputs {
        range: (Option<u64>, Option<u64>),
        predecessors: Vec<Predecessor>,
    },
    /// The body belongs at byte `from` of a file with `total` bytes.
    Put {
        body: Length,
        from: u64,
        total: Option<u64>,
        expects_continue: bool,
    },
}

impl Transfer {
    /// The bytes of the response. `wall`: the time since 1970.
    pub fn render(&self, mut response: Response, wall: Duration) -> Vec<u8> {
        let mut out = Vec::new();
        response.write(&self.delivery, DateField::default().at(wall), &mut out);
        out
    }
}

/// Whether the body of a request is a file, which the session must not collect.
pub(super) fn is_upload(head: &Head<'_>) -> bool {
    head.method == "PUT" && head.path.starts_with("/files/")
}

/// The folder that a node names. Clients name none.
fn folder<'a>(head: &Head<'a>) -> Option<&'a str> {
    head.field("file-folder")
}

/// Whether a request has a ticket that allows it. It then needs no token.
pub(super) fn has_ticket(head: &Head<'_>, set: &str, caller: &Caller, view: View<'_>) -> bool {
    head.path.starts_with("/files/")
        && !matches!(head.method, "DELETE" | "POST")
        && caller.rights != Rights::Unencrypted
        && head.field("file-ticket").is_some_and(|ticket| {
            let folder = folder(head).unwrap_or(INPUTS);
            let mut keys = view.authority.secret.iter().chain(view.passes);
            // A delivery may take any time, so the ticket of a running attempt does not expire.
            let runs = attempt_of(folder).is_some_and(|attempt| view.node.runs(&attempt));
            let is_renewed = runs && view.passes.is_some_and(|key| key.admits(ticket, set, folder, false, 0));
            is_renewed || keys.any(|key| key.admits(ticket, set, folder, head.method != "PUT", view.wall.as_secs()))
        })
}

pub(super) fn of_set(context: &mut Context<'_>) -> Handled {
    let Context { head, caller, view, arguments: [set, _], .. } = *context;
    let id = ServiceName::new(set).ok_or_else(|| invalid("set", set, ID))?;
    let id = caller.rights.user().map_or(Ok(id), |user| user.stored_set(set))?;
    if folder(head).is_some() && !caller.rights.has_all_methods() && !has_ticket(head, set, caller, view) {
        return Err(forbidden("File-Folder is for nodes; the outputs of a job are under /results").into());
    }
    if folder(head) == Some(mutirao_wire::terminal::VARIABLES_FILE)
        && head.method != "PUT"
        && !context.argument(1).is_empty()
    {
        return Err(forbidden("only the worker that runs a job can read its inherited variables").into());
    }
    // These files are programs that workers run, so they need the permission that changes services.
    let is_of_service = id.as_str().starts_with(OF_APP);
    if is_of_service && !has_ticket(head, set, caller, view) {
        caller.rights.require(Permission::Admin)?;
        caller.rights.require_method("shell", "run")?;
    }
    if is_of_service && head.method == "DELETE" && view.node.app_inputs().any(|used| used == set) {
        return Err(Response::error(ErrorCode::WrongState, format!("a service uses the set `{set}`; stop it first")));
    }
    if let Some(folder) = folder(head).filter(|_| head.method == "GET")
        && matches!(&*context.argument(1), AFTER_FILE | AFTER_VERSION_FILE)
    {
        return of_predecessors(context, &id, folder);
    }
    if head.method == "DELETE" || (head.method == "PUT" && folder(head).is_none()) {
        if is_optional(set) {
            return Err(invalid("set", set, "a name that does not begin with _"));
        }
        if view.node.file_sets_in_use().any(|used| *used == id) {
            let detail = format!("a job uses the set `{set}`, so it cannot change; it is deleted with that job");
            return Err(Response::error(ErrorCode::WrongState, detail));
        }
    }
    transfer(context, id.as_str(), folder(head).unwrap_or(INPUTS))
}

/// Gives the worker of an attempt, which has shown that it may use this folder, what the predecessors of its job have
/// left.
fn of_predecessors(context: &Context<'_>, set: &SetName, folder: &str) -> Handled {
    let View { node, now, .. } = context.view;
    let unknown = || Response::error(ErrorCode::NotFound, "this folder is not that of an open job with AFTER");
    let job =
        attempt_of(folder).map(|it| it.job_id).filter(|job| node.files_of(job, now).is_some_and(|(own, _)| own == set));
    let job = job.ok_or_else(unknown)?;
    let (after, tag) = node.after_of(&job).zip(node.predecessors_tag(&job)).ok_or_else(unknown)?;
    if context.argument(1) == AFTER_VERSION_FILE {
        // A worker must not reuse what it has got for a submitter with other rights, or for other patterns.
        let methods = after.methods.as_ref().map_or_else(String::new, |all| all.join(" "));
        let version = format!("{tag} {methods} {}", spelled("%", &[&after.take]).0);
        return respond(Response::new("text/plain", version.into_bytes()));
    }
    let predecessors = predecessors_of(node, &job, now)?;
    let operation = Operation::GetOutputs { range: range(context.head).unwrap_or_default(), predecessors };
    let [set, folder, name] = [set.as_str(), folder, AFTER_FILE].map(str::to_owned);
    let transfer = Transfer { set, folder, name, operation, owner: None, claims: false, delivery: Delivery::default() };
    Ok(Action::Wait(Need::Transfer(Box::new(transfer)), Form::Done))
}

/// The set of a job and its state, if a caller with these rights may see its files.
fn set_of(node: CoreView<'_>, rights: &Rights, job: &str, now: Time) -> Result<(String, JobView), ErrorAnswer> {
    let unknown = || ErrorAnswer::new("", ErrorCode::NotFound, "this master has no such job, or the job has no FILES");
    let job_id = JobId::new(job).ok_or_else(unknown)?;
    if rights.user().is_some_and(|user| node.owner_of(&JobRef::Id(job_id.clone())) != Some(user.name())) {
        return Err(unknown());
    }
    let (service, method) = node.method_of(&JobRef::Id(job_id.clone())).ok_or_else(unknown)?;
    rights.require_method(service.as_str(), method.as_str())?;
    let (set, job) = node.files_of(&job_id, now).ok_or_else(unknown)?;
    Ok((set.to_string(), job))
}

/// The set and the folder with the outputs of a job, if a caller with these rights may have them now.
pub fn outputs_of(
    node: CoreView<'_>,
    rights: &Rights,
    job_id: &str,
    now: Time,
) -> Result<(String, String), ErrorAnswer> {
    let (set, job) = set_of(node, rights, job_id, now)?;
    if !job.status.is_ended() {
        // The client may have been told of the end before this master restarted.
        if node.has_unconfirmed_end(&job.job_id, now) {
            let detail = format!("the end of job {job_id} is being copied to another master; try again");
            return Err(ErrorAnswer::new("", ErrorCode::Busy, detail));
        }
        return Err(ErrorAnswer::new(
            "",
            ErrorCode::WrongState,
            format!("job {job_id} has not ended; wait for it first"),
        ));
    }
    Ok((set, folder_of(&job)))
}

/// The predecessors of a job, unless its submitter may not read the outputs of one of them.
pub fn predecessors_of(node: CoreView<'_>, job: &JobId, now: Time) -> Result<Vec<Predecessor>, ErrorAnswer> {
    let predecessors = node.predecessors(job, now);
    if node.lacks_predecessors(job)
        || predecessors.iter().any(|it| !it.may_fail && it.job.status != mutirao_wire::JobStatus::Ok)
    {
        let detail = "its predecessors have changed while it was starting; retry the job";
        return Err(ErrorAnswer::new("", ErrorCode::WrongState, detail));
    }
    let method = |it: &Predecessor| Some(format!("{}.{}", it.job.service.as_ref()?, it.job.method.as_ref()?));
    if let Some(patterns) = node.after_of(job).and_then(|after| after.methods.as_ref())
        && let Some(method) = predecessors.iter().filter_map(method).find(|method| !patterns_allow(patterns, method))
    {
        return Err(forbidden(format!("the submitter of this job may not read the outputs of `{method}`")));
    }
    Ok(predecessors)
}

pub(super) fn of_job(context: &mut Context<'_>) -> Handled {
    let (set, folder) = outputs_of(context.view.node, &context.caller.rights, &context.argument(0), context.view.now)?;
    transfer(context, &set, &folder)
}

pub(super) fn inputs_of_job(context: &mut Context<'_>) -> Handled {
    let (set, _) = set_of(context.view.node, &context.caller.rights, &context.argument(0), context.view.now)?;
    let [folder, name] = [INPUTS, ""].map(str::to_owned);
    let operation = Operation::ListInputs;
    let transfer = Transfer { set, folder, name, operation, owner: None, claims: false, delivery: Delivery::default() };
    Ok(Action::Wait(Need::Transfer(Box::new(transfer)), Form::Done))
}

pub(super) fn backup(context: &mut Context<'_>) -> Handled {
    if context.view.node.config().role != Role::Master {
        return Err(Response::error(ErrorCode::NotAMaster, "a worker stores nothing to save; ask its master"));
    }
    if context.head.method == "HEAD" {
        return Err(Response::refusal(405, "`/backup` allows only GET").with("Allow", "GET"));
    }
    without_names(Operation::Backup)
}

pub(super) fn link(context: &mut Context<'_>) -> Handled {
    let Context { head, caller, view, .. } = *context;
    let [pass, ticket] = ["file-pass", "file-ticket"].map(|name| head.field(name).map(str::to_owned));
    let has_other_right = pass.is_some() || ticket.is_some() || caller.rights.user().is_some();
    if caller.rights == Rights::Unencrypted || !(has_other_right || caller.rights.has(Permission::Submit)) {
        caller.rights.require(Permission::Read)?;
    }
    if view.node.config().role != Role::Master {
        return Err(Response::error(ErrorCode::NotAMaster, "a worker stores no files; ask its master"));
    }
    if head.method == "HEAD" || !head.list("upgrade").any(|protocol| protocol == "mutirao-files") {
        return Err(invalid("Upgrade", head.field("upgrade").unwrap_or_default(), "mutirao-files"));
    }
    without_names(Operation::Link { rights: caller.rights.clone(), pass, ticket })
}

fn without_names(operation: Operation) -> Handled {
    let [set, folder, name] = Default::default();
    let transfer = Transfer { set, folder, name, operation, owner: None, claims: false, delivery: Delivery::default() };
    Ok(Action::Wait(Need::Transfer(Box::new(transfer)), Form::Done))
}

fn transfer(context: &Context<'_>, set: &str, folder: &str) -> Handled {
    let head = context.head;
    let name = context.argument(1).into_owned();
    if context.view.node.config().role != Role::Master {
        return Err(Response::error(ErrorCode::NotAMaster, "a worker stores no files; ask its master"));
    }
    ServiceName::new(folder).ok_or_else(|| invalid("File-Folder", folder, ID))?;
    let operation = match head.method {
        "DELETE" => Operation::Delete,
        "POST" => Operation::Hold(context.read("hold", "true or false", |text| text.parse().ok())?.unwrap_or(true)),
        _ if name.is_empty() => Operation::List,
        _ if !is_file_name(&name) => return Err(invalid("name", &name, FILE_NAME)),
        "PUT" => put(head)?,
        method => Operation::Get { range: range(head).unwrap_or_default(), head_only: method == "HEAD" },
    };
    let owner = context.caller.rights.owner().filter(|_| head.method == "PUT" && folder == INPUTS).map(str::to_owned);
    // A master lists a folder to learn which files it need not copy.
    let claims = match operation {
        Operation::List => self::folder(head).is_some(),
        _ => matches!(operation, Operation::Put { .. } | Operation::Hold(true)),
    };
    let transfer = Transfer {
        set: set.into(),
        folder: folder.into(),
        name,
        operation,
        owner,
        claims,
        delivery: Delivery::default(),
    };
    Ok(Action::Wait(Need::Transfer(Box::new(transfer)), Form::Done))
}

/// A single range. A server may ignore others, and must ignore one whose condition it cannot check.
fn range(head: &Head<'_>) -> Option<(Option<u64>, Option<u64>)> {
    let range = head.field("range").filter(|_| head.field("if-range").is_none())?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    let number = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    number(first).zip(number(last))
}

fn put(head: &Head<'_>) -> Result<Operation, Response> {
    let length = if let Length::Fixed(length) = head.length { Some(length) } else { None };
    let part = |text: &str| {
        let (range, total) = text.strip_prefix("bytes ")?.split_once('/')?;
        let (first, last) = range.split_once('-')?;
        let first: u64 = first.parse().ok()?;
        let last: u64 = last.parse().ok()?;
        let total: u64 = total.parse().ok()?;
        (first <= last && last < total && length == Some(last - first + 1)).then_some((first, Some(total)))
    };
    let expected = "`bytes FIRST-LAST/TOTAL` that fits Content-Length";
    let (from, total) = match head.field("content-range") {
        Some(text) => part(text).ok_or_else(|| invalid("Content-Range", text, expected))?,
        None => (0, length),
    };
    Ok(Operation::Put { body: head.length, from, total, expects_continue: head.expects_continue })
}
