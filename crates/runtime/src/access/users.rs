//! Records the owners of jobs and schedules, and restricts a token with the role `user` to what it owns.
//!
//! [`authorise`] lists everything that a user may send; anything else is refused. Requests get the names under which
//! the master stores the user's keys, batches and sets, and [`translate_answer`] translates them back. Another user's
//! job appears not to exist. A user may add to a table only while holding less of it than is still free, so others
//! always find space.
//!
//! A sandboxed user's commands are stored as `shell.confined`, the only method that such a token allows.
//!
//! An *open-batch mark* is a shared value that says that a batch's jobs are still being submitted.
//!
//! The sandbox is a method, not a flag or a need, because no retry changes a method, it is carried through
//! logs, replicas and loans, and a worker that does not know it refuses it. Setups and resident processes are also kept
//! apart by method and user.

use mutirao_auth::{Rights, UserClaims, forbidden, is_common_queue, shown_key};
use mutirao_core::CoreView;
use mutirao_wire::batch::{BatchChange, marked_batch};
use mutirao_wire::batch_control::CONTROL_PREFIX;
use mutirao_wire::shared::{Publish, SCHEDULE_PREFIX, lease_name_of};
use mutirao_wire::slots::CONFINED_METHOD;
use mutirao_wire::time::Time;
use mutirao_wire::{
    ABOUT_OWNER, Body, ErrorAnswer, ErrorCode, JobId, JobOptions, JobRef, Json, LeaseAction, MAX_QUOTE, OPEN_PREFIX,
    Permission, RetryRequest, Role, ServiceName, Submit, WhyQuery, WorkerView, cluster_request, is_shell, job_listing,
    node_message, plain_answer, quote, work_request,
};
use serde_json::{Map, Value};

/// Sets the owner of a new job or schedule to the subject of the caller's token, whatever the request says.
/// A job with `AFTER` also records whose results its submitter may read.
pub(super) fn set_owner(rights: &Rights, body: &mut Body) {
    if let Body::Submit(submission) = body
        && let Some(after) = &mut submission.options.after
    {
        after.methods = rights.method_patterns();
    }
    if !matches!(rights, Rights::Token(_) | Rights::User(_)) {
        return;
    }
    match (&mut *body, rights.owner()) {
        (Body::Submit(submission), owner) => {
            submission.options.owner = owner.map(str::to_owned);
            submission.options.batch_owner = None;
        }
        (Body::Publish(publish), Some(owner))
            if publish.key.starts_with(SCHEDULE_PREFIX) && is_single_chunk(publish) =>
        {
            let record = publish.value.as_ref().and_then(|it| serde_json::from_slice::<Map<_, _>>(it).ok());
            if let Some(mut record) = record {
                record.insert("OWNER".to_owned(), owner.into());
                publish.value = Some(Value::Object(record).to_string().into_bytes().into());
            }
        }
        // These messages create nothing that has an owner.
        (Body::Query { .. } | Body::Course(_) | Body::Publish(_) | Body::Read(_), _) => {}
        (Body::Result(_) | Body::Cancel(_) | Body::Bury(_) | Body::Kick(_) | Body::Retry(_) | Body::Why(_), _) => {}
        (Body::Jobs(_) | Body::Records(_) | Body::Batches(_) | Body::Batch(_) | Body::BatchChange(_), _) => {}
        (Body::Requeue(_) | Body::Timeline(_) | Body::History(_) | Body::AppChange(_) | Body::AppLogs(_), _) => {}
        (Body::Call(_) | Body::InnerCall(_) | Body::Broadcast(_), _) => {}
        (cluster_request!() | node_message!() | job_listing!() | plain_answer!(), _) => {}
    }
}

fn is_single_chunk(publish: &Publish) -> bool {
    publish.offset == 0 && !publish.more
}

/// Authorises and rewrites a user's request. Returns the answer for listings that are served here, or `None` if the
/// core should answer.
pub(super) fn authorise(
    rights: &Rights,
    user: &UserClaims,
    body: &mut Body,
    node: CoreView<'_>,
    now: Time,
) -> Result<Option<Body>, ErrorAnswer> {
    let permission = body.permission();
    let is_master = node.config().role == Role::Master;
    let stored = |name: &Option<ServiceName>| name.as_ref().map(|name| user.stored_name(name.as_str())).transpose();
    match body {
        _ if !matches!(permission, Permission::Read | Permission::Submit) => rights.require(permission)?,
        // A call would bypass fair share and the policies of workers, and a lock is of no use inside the sandbox.
        Body::Call(_) | Body::Lease(_) if user.is_sandboxed() => rights.require(permission)?,
        // Clients need these requests to find masters and services. They reveal nothing about other users.
        Body::AuthQuestion | Body::Usage(_) | Body::Call(_) | Body::Calls | Body::RedirectQuestion { .. } => {}
        Body::Nodes(_) | Body::NodesOffering(_) | Body::MembersQuestion | Body::ElectQuestion => {}
        // A machine's owner needs to see whether its worker has joined.
        Body::Workers { .. } if user.is_machine() => {}
        // Users may read settings. A request to change one needs a higher permission, and is refused above.
        Body::Settings(_) => {}
        // `may_receive` filters the events.
        Body::Events => {}
        // A worker refuses these requests itself.
        Body::Jobs(_) | Body::Queues(_) | Body::Keys(_) if !is_master => {}

        Body::Submit(submission) => authorise_job(user, &mut submission.submit, &mut submission.options, node)?,
        Body::Result(query) => resolve_own_job(user, &mut query.job, node)?,
        Body::Cancel(cancel) => resolve_own_job(user, &mut cancel.job, node)?,
        Body::Bury(job) | Body::Kick(job) | Body::Requeue(job) => resolve_own_job(user, job, node)?,
        Body::Retry(retry) => authorise_retry(user, retry, node)?,
        Body::Why(query) => match &mut **query {
            WhyQuery::Job(job) => resolve_own_job(user, job, node)?,
            _ => rights.require(permission)?,
        },
        Body::Jobs(query) => return Ok(Some(Body::JobsAnswer(Box::new(node.user_jobs(user.name(), query, now))))),
        Body::Records(query) => {
            query.owner = Some(user.name().to_owned());
            query.batch = stored(&query.batch)?;
        }
        Body::Batches(query) => {
            query.name = stored(&query.name)?;
            // Start the listing at the user's name prefix. All the user's batches have that prefix and so sort
            // together, and `translate_answer` only has to cut off the other users' batches that follow.
            query.after = Some(user.stored_name(query.after.as_ref().map_or("", ServiceName::as_str))?);
        }
        Body::Batch(query) => {
            query.name = user.stored_name(query.name.as_str())?;
            query.key_prefix = query.key_prefix.as_deref().map(|prefix| user.stored_key(prefix));
        }
        Body::BatchChange(change) => {
            let (BatchChange::Edit { name, .. }
            | BatchChange::Close { name }
            | BatchChange::Remove { name }
            | BatchChange::Set { name, .. }) = &mut **change;
            *name = user.stored_name(name.as_str())?;
            if let BatchChange::Set { name, change } = &**change
                && change.is_paused != Some(false)
            {
                check_space(user, &format!("{CONTROL_PREFIX}{name}"), Some(0), node)?;
            }
        }
        Body::Queues(query) => {
            // Hide queues that no admin has configured: their names could reveal another user's batch.
            let page = node.queues_where(query, |name, is_set_up| is_set_up && is_common_queue(name));
            return Ok(Some(Body::QueuesAnswer(Box::new(page))));
        }
        Body::Accounting(query) => query.user = Some(user.name().to_owned()),
        Body::History(query) => {
            let within = query.about.as_ref().map(|about| format!(":{about}")).unwrap_or_default();
            query.about = Some(format!("{ABOUT_OWNER}{}{within}", user.name()));
        }

        Body::Publish(publish) if publish.key.starts_with(OPEN_PREFIX) => {
            publish.key = stored_mark(user, &publish.key)?;
            check_quota(user, publish, node)?;
        }
        Body::Publish(publish) => check_write(user, publish, node)?,
        Body::Read(read) if read.key.starts_with(OPEN_PREFIX) => read.key = stored_mark(user, &read.key)?,
        Body::Read(read) if !user.may_use_value(&read.key) => return Err(user.outside_prefixes_error(&read.key)),
        Body::Read(_) => {}
        Body::Keys(query) if user.may_use_value(&query.prefix) => {}
        Body::Keys(query) => {
            return Ok(Some(Body::KeysAnswer(Box::new(node.own_keys(query, &|key| user.may_use_value(key), now)))));
        }
        Body::Watch { prefix } if user.may_use_value(prefix) => {}
        Body::Watch { prefix } => match user.prefixes() {
            [only] if only.starts_with(&**prefix) => prefix.clone_from(only),
            _ => return Err(user.outside_prefixes_error(prefix)),
        },

        Body::Lease(request) if !user.may_use_lease(&request.name) => {
            return Err(user.outside_prefixes_error(&request.name));
        }
        Body::Lease(request) => {
            let acquires = matches!(request.action, LeaseAction::Acquire { .. });
            if acquires && node.is_at_lease_quota(&request.name, |name| user.may_use_lease(name)) {
                return Err(quota_error(ErrorCode::Busy, "leases"));
            }
        }
        Body::LeaseQuestion { after, .. } => {
            let page = node.own_leases(after.as_deref(), &|name| user.may_use_lease(name));
            let no_group = || {
                ErrorAnswer::new(
                    "",
                    ErrorCode::NoGroup,
                    "this node is not in a consensus group, so it does not know the cluster's locks; ask \
                     another master",
                )
            };
            return Ok(Some(Body::LeasesAnswer(Box::new(page.ok_or_else(no_group)?))));
        }
        _ => rights.require(permission)?,
    }
    Ok(None)
}

fn authorise_job(
    user: &UserClaims,
    submit: &mut Submit,
    options: &mut JobOptions,
    node: CoreView<'_>,
) -> Result<(), ErrorAnswer> {
    // A new option that names something of a user needs a check here. If it names a batch, `batch_names::resolve_job`
    // must resolve it too.
    let JobOptions {
        batch,
        queue,
        files,
        variables,
        after,
        batch_owner: _,
        retry_on_exit: _,
        copies: _,
        tree: _,
        local: _,
        needs: _,
        row: _,
        owner: _,
        checkpoint: _,
        stop_within: _,
        identity: _,
        preemptible: _,
        lab_only: _,
    } = options;
    if let Some(queue) = queue.as_ref().filter(|queue| !is_common_queue(queue)) {
        return Err(forbidden(format!(
            "the queue name `{queue}` is reserved for users' batches; choose a name without `__`"
        )));
    }
    if user.is_sandboxed() && is_shell(&submit.service, &submit.method) {
        submit.method = ServiceName::new(CONFINED_METHOD).expect("a name of letters");
    }
    submit.key = submit.key.as_deref().map(|key| user.stored_key(key));
    *batch = batch.as_ref().map(|batch| user.stored_name(batch.as_str())).transpose()?;
    *files = files.as_ref().map(|set| user.stored_set(set.as_str())).transpose()?;
    *variables = variables.as_ref().map(|set| user.stored_set(set.as_str())).transpose()?;
    for name in after.iter_mut().flat_map(|after| after.names.iter_mut().chain(&mut after.any)) {
        // The id of another user's job is treated as the name of a batch, which does not exist.
        if JobId::new(name.as_str()).is_none_or(|id| node.owner_of(&JobRef::Id(id)) != Some(user.name())) {
            *name = user.stored_name(name.as_str())?;
        }
    }
    let is_repeated = || submit.key.clone().is_some_and(|key| node.method_of(&JobRef::Key(key)).is_some());
    if node.is_at_job_quota(user.name(), submit, options) && !is_repeated() {
        return Err(quota_error(ErrorCode::QueueFull, "jobs"));
    }
    if user.is_machine()
        && let Some(worker) = node.worker_that_lacks_sandbox(user.name(), submit, options)
        && !is_repeated()
    {
        return Err(forbidden(format!(
            "the job was not accepted: this machine's commands need a sandbox except on its own worker, and no worker \
             that suits the job, such as {worker}, has one (that needs Linux with Landlock); to run it there, join \
             again with an invitation from `mutirao invite --trust`"
        )));
    }
    Ok(())
}

fn authorise_retry(user: &UserClaims, retry: &mut RetryRequest, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    resolve_own_job(user, &mut retry.job, node)?;
    retry.files = retry.files.as_ref().map(|set| user.stored_set(set.as_str())).transpose()?;
    let Some((service, method)) = node.method_of(&retry.job) else { return Ok(()) };
    let submit = Submit::new(service.clone(), method.clone(), Json::null());
    if node.is_at_job_quota(user.name(), &submit, &retry.applied_to(node.options_of(&retry.job))) {
        return Err(quota_error(ErrorCode::QueueFull, "jobs"));
    }
    Ok(())
}

/// Resolves `job` to one of the user's own jobs, or fails as if it did not exist.
fn resolve_own_job(user: &UserClaims, job: &mut JobRef, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    let detail = match job {
        JobRef::Id(id) => format!("there is no job `{id}` here; it may be on another master, or have expired"),
        JobRef::Key(key) => {
            let detail = format!("there is no job with the key `{}` here", quote(key, MAX_QUOTE));
            *key = user.stored_key(key);
            detail
        }
    };
    if node.owner_of(job) == Some(user.name()) {
        return Ok(());
    }
    Err(ErrorAnswer { retry: false, ..ErrorAnswer::new("", ErrorCode::NotFound, detail) })
}

/// Translates the key of the shared value that marks a user's batch as still being submitted, from the user's form to
/// the one that the master stores.
fn stored_mark(user: &UserClaims, key: &str) -> Result<String, ErrorAnswer> {
    let rest = key.strip_prefix(OPEN_PREFIX).unwrap_or(key);
    let (batch, run) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    user.stored_name(batch).map(|batch| format!("{OPEN_PREFIX}{batch}{run}"))
}

fn check_write(user: &UserClaims, publish: &Publish, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    let key = &publish.key;
    if !user.may_use_value(key) {
        return Err(user.outside_prefixes_error(key));
    }
    if lease_name_of(key).is_some() && !is_single_chunk(publish) {
        return Err(forbidden("with a user token, a schedule must be saved in a single request"));
    }
    check_quota(user, publish, node)
}

fn check_quota(user: &UserClaims, publish: &Publish, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    let size = publish.value.as_ref().map(|piece| piece.len().saturating_add(publish.offset as usize));
    check_space(user, &publish.key, size, node)
}

fn check_space(user: &UserClaims, key: &str, size: Option<usize>, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    let open_batch = |key: &str| user.shown_name(&marked_batch(key)?);
    let is_own = |key: &str| user.may_use_value(key) || open_batch(key).is_some();
    if size.is_some_and(|size| node.is_at_value_quota(key, size, is_own)) {
        return Err(quota_error(ErrorCode::QueueFull, "values"));
    }
    Ok(())
}

fn quota_error(code: ErrorCode, what: &str) -> ErrorAnswer {
    let detail = format!(
        "quota reached: this user's {what} already take as much space as remains free, and the rest is \
             kept for other users; nothing was added. Remove some, or ask an administrator for more space"
    );
    ErrorAnswer::new("", code, detail)
}

/// Translates the keys and batch names in an answer back to the user's names, and removes other users' batches.
pub(super) fn translate_answer(answer: &mut Body, user: Option<&UserClaims>) {
    match (answer, user) {
        (Body::RecordsAnswer(page), _) => {
            for job in &mut page.jobs {
                job.key = job.key.as_deref().map(|key| shown_key(key).to_owned());
                let awaited = job
                    .options
                    .after
                    .iter_mut()
                    .flat_map(|it| it.names.iter_mut().chain(&mut it.any).chain(&mut it.earlier));
                for batch in job.options.batch.iter_mut().chain(awaited) {
                    *batch = user.and_then(|user| user.shown_name(batch)).unwrap_or_else(|| batch.clone());
                }
            }
        }
        (Body::BatchesAnswer(page), Some(user)) => {
            let all = page.batches.len();
            page.batches.retain_mut(|batch| user.shown_name(&batch.name).map(|name| batch.name = name).is_some());
            page.more &= page.batches.len() == all;
        }
        // These answers need no translation. A user never gets a `TimelineAnswer`, because `authorise` refuses the
        // request.
        (Body::JobsAnswer(_) | Body::BatchesAnswer(_) | Body::TimelineAnswer(_), _) => {}
        (work_request!() | cluster_request!() | node_message!() | plain_answer!(), _) => {}
    }
}

/// Removes other users' jobs from the GPUs in a list of workers.
pub(super) fn hide_gpu_jobs(workers: &mut [WorkerView], user: &UserClaims) {
    for gpu in workers.iter_mut().flat_map(|worker| &mut worker.resources).flat_map(|it| &mut it.gpus) {
        gpu.jobs.retain(|job| job.user.as_deref() == Some(user.name()));
    }
}

/// Whether the user may receive an event, which is only the case if it reports the end of one of their jobs.
pub(super) fn may_receive(user: &UserClaims, event: &Body, node: CoreView<'_>) -> bool {
    let Body::Event(event) = event else { return false };
    event.job_id.as_ref().is_some_and(|job| node.owner_of(&JobRef::Id(job.clone())) == Some(user.name()))
}
