//! The routes `/store`, `/files`, `/inputs`, `/results` and `/backup`. They validate a request and turn it into a
//! [`FileRequest`], which the event loop hands to a thread together with the connection.
//!
//! A *set* is a file set. A *ticket* is a signed permission to access one set, which nodes present instead of a token.

use std::time::Duration;

use mutirao_auth::{Rights, forbidden, patterns_allow};
use mutirao_core::{CoreView, DependencyJob};
use mutirao_http_framing::{Head, Length};
use mutirao_wire::files::{APP_SET_PREFIX, FILE_NAME_FORM, INPUTS, folder_of, is_file_name, is_optional};
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobId, JobRef, JobView, Permission, Role, ServiceName};

use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, RouteAction, invalid};
use super::response::DateField;
use super::{HttpCaller, NodeView, PendingAction, Response, ResponseOptions};

const ID_FORM: &str = "1 to 64 letters, digits, _ and -";

const NO_FILES: &str = "a worker stores no files; ask its master";

/// A validated and authorised request for stored files.
pub struct FileRequest {
    pub set: String,
    pub folder: String,
    /// The file name. Empty if the request is not about a single file.
    pub name: String,
    pub operation: FileOperation,
    /// The user to record as owner of the file set. Set only for an upload of inputs whose token names a subject.
    pub owner: Option<String>,
    /// Whether the file set must be protected from deletion, because a job that uses it may be about to arrive.
    pub claims_set: bool,
    pub(super) options: ResponseOptions,
}

pub enum FileOperation {
    /// Send a backup of the master's whole state. The request's set, folder and name are empty.
    Backup,
    /// Upgrade the connection to a link for transferring objects. The request's set, folder and name are empty.
    /// `rights` are the caller's. If the caller presented a transfer token or a ticket instead, the event loop must
    /// verify it.
    Link {
        rights: Rights,
        token: Option<String>,
        ticket: Option<String>,
    },
    List,
    /// List the paths of the job's inputs. The list may be truncated.
    ListInputs,
    Delete,
    /// With `true`, protect the file set from deletion even while no job uses it. With `false`, remove that protection.
    Hold(bool),
    /// Download a file. `range` holds the bounds from `Range: bytes=FIRST-LAST`.
    Get {
        range: (Option<u64>, Option<u64>),
        head_only: bool,
    },
    /// Upload the body at offset `from` of a file of `total` bytes.
    Put {
        body: Length,
        from: u64,
        total: Option<u64>,
        expects_continue: bool,
    },
}

impl FileRequest {
    /// A request without an owner, which does not claim its set. The session fills in the options.
    fn new(set: &str, folder: &str, name: &str, operation: FileOperation) -> FileRequest {
        let [set, folder, name] = [set, folder, name].map(str::to_owned);
        FileRequest {
            set,
            folder,
            name,
            operation,
            owner: None,
            claims_set: false,
            options: ResponseOptions::default(),
        }
    }

    /// Serialises the response. `wall` is the time since 1970.
    pub fn render(&self, mut response: Response, wall: Duration) -> Vec<u8> {
        let mut out = Vec::new();
        response.write(&self.options, DateField::default().at(wall), &mut out);
        out
    }
}

/// Whether the request is a file upload, whose body the session must not buffer.
pub(super) fn is_upload(head: &Head<'_>) -> bool {
    head.method == "PUT" && head.path.starts_with("/files/")
}

/// The folder in the `File-Folder` header, which only nodes send.
fn folder<'a>(head: &Head<'a>) -> Option<&'a str> {
    head.field("file-folder")
}

/// Whether the request has a valid ticket (a signed permission to access one file set), in which case it needs no
/// token.
pub(super) fn has_ticket(head: &Head<'_>, set: &str, caller: &HttpCaller, view: NodeView<'_>) -> bool {
    head.path.starts_with("/files/")
        && !matches!(head.method, "DELETE" | "POST")
        && caller.rights != Rights::Unencrypted
        && head.field("file-ticket").is_some_and(|ticket| {
            let folder = folder(head).unwrap_or(INPUTS);
            let secret = view.authority.secret.as_ref();
            secret.is_some_and(|key| key.ticket_allows(ticket, set, folder, head.method != "PUT", view.wall.as_secs()))
        })
}

pub(super) fn handle_set(context: &mut RequestContext<'_>) -> HandlerResult {
    let RequestContext { head, caller, view, arguments: [set, _], .. } = *context;
    let id = ServiceName::new(set).ok_or_else(|| invalid("set", set, ID_FORM))?;
    let id = caller.rights.user().map_or(Ok(id), |user| user.stored_set(set))?;
    if !has_ticket(head, set, caller, view) {
        caller.rights.require_files()?;
    }
    if folder(head).is_some() && !caller.rights.has_all_methods() && !has_ticket(head, set, caller, view) {
        return Err(
            forbidden("only nodes may send the File-Folder header; the outputs of a job are under /results").into()
        );
    }
    if folder(head) == Some(mutirao_wire::terminal::VARIABLES_FILE)
        && head.method != "PUT"
        && !context.argument(1).is_empty()
    {
        return Err(forbidden("only the worker that runs a job can read its inherited variables").into());
    }
    // These files are programs that workers run, so they need the same permission as changing an app.
    let is_app_set = id.as_str().starts_with(APP_SET_PREFIX);
    if is_app_set && !has_ticket(head, set, caller, view) {
        caller.rights.require(Permission::Admin)?;
        caller.rights.require_method("shell", "run")?;
    }
    if is_app_set && head.method == "DELETE" && view.node.app_inputs().any(|used| used == set) {
        return Err(Response::error(
            ErrorCode::WrongState,
            format!("an app uses the file set `{set}`; remove the app first"),
        ));
    }
    if head.method == "DELETE" || (head.method == "PUT" && folder(head).is_none()) {
        if is_optional(set) {
            return Err(invalid("set", set, "a name that does not begin with _"));
        }
        if view.node.file_sets_in_use().any(|used| *used == id) {
            let detail = format!("a job uses the file set `{set}`, so it cannot change; it is deleted with that job");
            return Err(Response::error(ErrorCode::WrongState, detail));
        }
    }
    transfer(context, id.as_str(), folder(head).unwrap_or(INPUTS))
}

/// Returns a job's file set and state, if the caller may see its files.
fn job_file_set(node: CoreView<'_>, rights: &Rights, job: &str, now: Time) -> Result<(String, JobView), ErrorAnswer> {
    let unknown = || {
        ErrorAnswer::new(
            "",
            ErrorCode::NotFound,
            "this master has no such job, or the job was submitted without input or output files",
        )
    };
    let job_id = JobId::new(job).ok_or_else(unknown)?;
    if rights.user().is_some_and(|user| node.owner_of(&JobRef::Id(job_id.clone())) != Some(user.name())) {
        return Err(unknown());
    }
    let (service, method) = node.method_of(&JobRef::Id(job_id.clone())).ok_or_else(unknown)?;
    rights.require_method(service.as_str(), method.as_str())?;
    let (set, job) = node.files_of(&job_id, now).ok_or_else(unknown)?;
    Ok((set.to_string(), job))
}

/// Returns the file set and folder of a job's outputs. Fails if the caller may not read them, or the job has not ended.
pub fn outputs_of(
    node: CoreView<'_>,
    rights: &Rights,
    job_id: &str,
    now: Time,
) -> Result<(String, String), ErrorAnswer> {
    let (set, job) = job_file_set(node, rights, job_id, now)?;
    if !job.status.is_ended() {
        // The client may already have been told that the job ended, before this master restarted. Until the replica
        // confirms the result, ask the client to retry.
        if node.has_unconfirmed_end(&job.job_id, now) {
            let detail = format!("the result of job {job_id} is being copied to another master; try again");
            return Err(ErrorAnswer::new("", ErrorCode::Busy, detail));
        }
        return Err(ErrorAnswer::new(
            "",
            ErrorCode::WrongState,
            format!("job {job_id} has not finished; wait for it first"),
        ));
    }
    Ok((set, folder_of(&job)))
}

/// The dependencies of a job. Fails if its submitter may not read the outputs of one of them.
pub fn dependencies_of(node: CoreView<'_>, job: &JobId, now: Time) -> Result<Vec<DependencyJob>, ErrorAnswer> {
    let dependencies = node.dependencies(job, now);
    if node.has_incomplete_dependencies(job)
        || dependencies.iter().any(|it| !it.may_fail && it.job.status != mutirao_wire::JobStatus::Ok)
    {
        let detail = "the jobs that this job depends on (--after) changed while it was starting; retry the job";
        return Err(ErrorAnswer::new("", ErrorCode::WrongState, detail));
    }
    let method = |it: &DependencyJob| Some(format!("{}.{}", it.job.service.as_ref()?, it.job.method.as_ref()?));
    if let Some(patterns) = node.after_of(job).and_then(|after| after.methods.as_ref())
        && let Some(method) = dependencies.iter().filter_map(method).find(|method| !patterns_allow(patterns, method))
    {
        return Err(forbidden(format!("the submitter of this job may not read the outputs of `{method}`")));
    }
    Ok(dependencies)
}

pub(super) fn handle_results(context: &mut RequestContext<'_>) -> HandlerResult {
    let (set, folder) = outputs_of(context.view.node, &context.caller.rights, &context.argument(0), context.view.now)?;
    transfer(context, &set, &folder)
}

pub(super) fn handle_inputs(context: &mut RequestContext<'_>) -> HandlerResult {
    let (set, _) = job_file_set(context.view.node, &context.caller.rights, &context.argument(0), context.view.now)?;
    hand_over(FileRequest::new(&set, INPUTS, "", FileOperation::ListInputs))
}

pub(super) fn backup(context: &mut RequestContext<'_>) -> HandlerResult {
    context.caller.rights.require_files()?;
    require_master(context.view, "a worker has no state to back up; back up its master instead")?;
    if context.head.method == "HEAD" {
        return Err(Response::refusal(405, "`/backup` allows only GET").with_header("Allow", "GET"));
    }
    unscoped_request(FileOperation::Backup)
}

pub(super) fn link(context: &mut RequestContext<'_>) -> HandlerResult {
    let RequestContext { head, caller, view, .. } = *context;
    let [token, ticket] = ["file-pass", "file-ticket"].map(|name| head.field(name).map(str::to_owned));
    let has_other_right = token.is_some() || ticket.is_some() || caller.rights.user().is_some();
    if caller.rights == Rights::Unencrypted || !(has_other_right || caller.rights.has(Permission::Submit)) {
        caller.rights.require(Permission::Read)?;
    }
    require_master(view, NO_FILES)?;
    if head.method == "HEAD" || !head.list("upgrade").any(|protocol| protocol == "mutirao-files") {
        return Err(invalid("Upgrade", head.field("upgrade").unwrap_or_default(), "mutirao-files"));
    }
    unscoped_request(FileOperation::Link { rights: caller.rights.clone(), token, ticket })
}

fn unscoped_request(operation: FileOperation) -> HandlerResult {
    hand_over(FileRequest::new("", "", "", operation))
}

/// Hands the request over to a transfer thread.
fn hand_over(request: FileRequest) -> HandlerResult {
    Ok(RouteAction::Wait(PendingAction::Transfer(Box::new(request)), AnswerFormat::Done))
}

/// Refuses the request with `detail` unless this node is a master.
fn require_master(view: NodeView<'_>, detail: &str) -> Result<(), Response> {
    if view.node.config().role == Role::Master { Ok(()) } else { Err(Response::error(ErrorCode::NotAMaster, detail)) }
}

fn transfer(context: &RequestContext<'_>, set: &str, folder: &str) -> HandlerResult {
    let head = context.head;
    let name = context.argument(1).into_owned();
    require_master(context.view, NO_FILES)?;
    ServiceName::new(folder).ok_or_else(|| invalid("File-Folder", folder, ID_FORM))?;
    let operation = match head.method {
        "DELETE" => FileOperation::Delete,
        "POST" => FileOperation::Hold(
            context.parse_parameter("hold", "true or false", |text| text.parse().ok())?.unwrap_or(true),
        ),
        _ if name.is_empty() => FileOperation::List,
        _ if !is_file_name(&name) => return Err(invalid("name", &name, FILE_NAME_FORM)),
        "PUT" => put(head)?,
        method => FileOperation::Get { range: range(head).unwrap_or_default(), head_only: method == "HEAD" },
    };
    let owner = context.caller.rights.owner().filter(|_| head.method == "PUT" && folder == INPUTS).map(str::to_owned);
    // A listing with a `File-Folder` header protects the set from deletion too. It comes from a master that is about to
    // replicate the folder, and will skip the files that are listed.
    let claims_set = match operation {
        FileOperation::List => self::folder(head).is_some(),
        _ => matches!(operation, FileOperation::Put { .. } | FileOperation::Hold(true)),
    };
    hand_over(FileRequest { owner, claims_set, ..FileRequest::new(set, folder, &name, operation) })
}

/// Parses a single byte range. HTTP lets a server ignore other forms, and requires it to ignore a range whose
/// `If-Range` it cannot check.
fn range(head: &Head<'_>) -> Option<(Option<u64>, Option<u64>)> {
    let range = head.field("range").filter(|_| head.field("if-range").is_none())?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    let number = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    number(first).zip(number(last))
}

fn put(head: &Head<'_>) -> Result<FileOperation, Response> {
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
    Ok(FileOperation::Put { body: head.length, from, total, expects_continue: head.expects_continue })
}
