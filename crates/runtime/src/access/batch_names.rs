//! Separates the batches of a lab's users, by the rules of [`BatchNameResolver`].
//!
//! Batch names in requests are translated to the stored names, and those in answers to the names that the reader would
//! type. This prevents accidents, not attacks: `users` restricts untrusted users.
//!
//! An *open-batch mark* is a shared value that says that a batch's jobs are still being submitted.
//!
//! Names are translated here, so that the rules also hold for HTTP and third-party clients. The first person keeps the
//! plain name, so nothing changes for a name that only one person uses.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_conventions::batch_names::{BatchNameResolver, SEPARATOR, full_name, full_name_required, named_owner};
use mutirao_core::CoreView;
use mutirao_wire::batch::{BatchChange, Gaps, marked_batch};
use mutirao_wire::batch_names::BatchAlias;
use mutirao_wire::shared::Publish;
use mutirao_wire::time::Time;
use mutirao_wire::{
    BatchName, Body, ErrorAnswer, ErrorCode, JobOptions, MAX_ID_BYTES, OPEN_PREFIX, Permission, cluster_request,
    job_listing, node_message, plain_answer, work_request,
};

/// How long a batch name stays reserved after its open-batch mark was published.
const RESERVATION_TTL: Duration = Duration::from_secs(30);

const MAX_RESERVED: usize = 4096;

#[derive(Default)]
pub(crate) struct LabBatchNames {
    pub(crate) is_lab: bool,
    /// The owner of each batch whose submission has just begun, and when that entry expires. It covers two gaps in
    /// which the core does not know the owner: until the record that the batch is open reaches the disk, and while
    /// `--update` replaces the batch's only job.
    reserved: BTreeMap<BatchName, (String, Time)>,
}

impl LabBatchNames {
    fn user<'r>(&self, rights: &'r Rights) -> Option<&'r str> {
        if self.is_lab && rights.user().is_none() { rights.owner() } else { None }
    }

    fn owners(&self, name: &BatchName, node: CoreView<'_>) -> Vec<String> {
        let mut owners = node.owners_of_batch(name);
        if owners.is_empty() {
            owners.extend(self.reserved.get(name).map(|(owner, _)| owner.clone()));
        }
        owners
    }

    /// Replaces the batch names in a request with their stored names. After an error, the request must be refused.
    pub(super) fn resolve(
        &mut self,
        rights: &Rights,
        body: &mut Body,
        node: CoreView<'_>,
        now: Time,
    ) -> Result<(), ErrorAnswer> {
        let Some(user) = self.user(rights) else { return Ok(()) };
        if !rights.has(body.permission()) {
            return Ok(());
        }
        self.reserved.retain(|_, (_, until)| *until > now);
        let resolver = BatchNameResolver { user, owners: &|name| self.owners(name, node) };
        let read = |name: &mut BatchName| *name = resolver.resolve_for_read(name);
        match body {
            Body::Submit(submission) => {
                resolve_job(&resolver, &mut submission.options)?;
                if let Some(rival) = node.conflicting_key_owner(submission) {
                    let detail = format!("a job of {rival} already has this key; choose another key");
                    return Err(ErrorAnswer::new("SUBMIT", ErrorCode::WrongState, detail));
                }
            }
            Body::Records(query) => query.batch.iter_mut().for_each(read),
            Body::Timeline(query) => query.batch.iter_mut().for_each(read),
            Body::Batches(query) => query.name.iter_mut().chain(&mut query.after).for_each(read),
            Body::Batch(query) => read(&mut query.name),
            Body::BatchChange(change) => match &mut **change {
                BatchChange::Close { name } => read(name),
                BatchChange::Edit { name, .. } => {
                    let (stored, _) = resolve_write_target(&resolver, name)?;
                    require_full_name(&resolver, name, &stored)?;
                    *name = stored;
                }
                BatchChange::Set { name, .. } => *name = resolve_own_batch(&resolver, name, rights)?,
                BatchChange::Remove { name } => {
                    let stored = resolve_own_batch(&resolver, name, rights)?;
                    self.reserved.remove(&stored);
                    *name = stored;
                }
            },
            Body::Read(query) if query.key.starts_with(OPEN_PREFIX) => {
                let Some(name) = marked_batch(&query.key) else { return Ok(()) };
                rename_mark(&mut query.key, &name, &resolver.resolve_for_read(&name))?;
            }
            Body::Publish(publish) if publish.key.starts_with(OPEN_PREFIX) => {
                let Some(name) = marked_batch(&publish.key) else { return Ok(()) };
                let (stored, owner) = resolve_write_target(&resolver, &name)?;
                rename_mark(&mut publish.key, &name, &stored)?;
                add_owner_to_mark(publish, &owner);
                if self.reserved.len() < MAX_RESERVED {
                    self.reserved.insert(stored, (owner, now + RESERVATION_TTL));
                }
            }
            // These messages contain no batch name.
            Body::Query { .. } | Body::Course(_) | Body::Jobs(_) | Body::Why(_) => {}
            Body::Result(_) | Body::Cancel(_) | Body::Bury(_) | Body::Kick(_) | Body::Retry(_) | Body::Requeue(_) => {}
            Body::Call(_) | Body::InnerCall(_) | Body::Broadcast(_) | Body::AppChange(_) | Body::AppLogs(_) => {}
            Body::History(_) | Body::Read(_) | Body::Publish(_) => {}
            cluster_request!() | node_message!() | job_listing!() | plain_answer!() => {}
        }
        Ok(())
    }

    /// Replaces the stored batch names in an answer with the names that its reader uses.
    pub(super) fn translate_answer(&self, rights: &Rights, answer: &mut Body, node: CoreView<'_>) {
        let Some(user) = self.user(rights) else { return };
        let resolver = BatchNameResolver { user, owners: &|name| self.owners(name, node) };
        let show = |name: &mut BatchName| *name = resolver.display_name(name);
        match answer {
            Body::RecordsAnswer(page) => {
                for JobOptions { batch, after, .. } in page.jobs.iter_mut().map(|job| &mut job.options) {
                    let awaited = after.iter_mut().flat_map(|after| after.names.iter_mut().chain(&mut after.any));
                    batch.iter_mut().chain(awaited).for_each(show);
                }
            }
            Body::TimelineAnswer(page) => page.kinds.iter_mut().flat_map(|kind| &mut kind.batch).for_each(show),
            Body::BatchesAnswer(page) => {
                if let [batch] = &mut page.batches[..] {
                    batch.namesakes = node.same_named_batches(&batch.name);
                }
                for batch in &mut page.batches {
                    batch.is_own = Some(resolver.owns(&batch.name));
                    show(&mut batch.name);
                }
            }
            Body::JobsAnswer(_) | work_request!() | cluster_request!() | node_message!() | plain_answer!() => {}
        }
    }
}

fn resolve_job(resolver: &BatchNameResolver<'_>, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
    let JobOptions { batch, batch_owner, queue, after, .. } = options;
    if let Some(name) = batch.take() {
        let (stored, owner) = resolve_write_target(resolver, &name)?;
        // The job's queue defaults to the batch's name. If the stored name has an owner prefix, use the name without
        // it, so that a limit on that queue applies to all users.
        if full_name(&owner, &name).as_ref() == Some(&stored) {
            queue.get_or_insert(name);
        }
        *batch = Some(stored);
        *batch_owner = Some(owner).filter(|owner| owner != resolver.user);
    }
    let Some(after) = after else { return Ok(()) };
    for name in &after.names {
        if let Some(full) = resolver.full_name_of_other(name)
            && !resolver.owns(&resolver.resolve_for_read(name))
        {
            let detail = format!("you have no batch `{name}`; to depend on another user's, use the name {full}");
            return Err(ErrorAnswer::new("SUBMIT", ErrorCode::NotFound, detail));
        }
    }
    let aliases =
        after.names.iter().map(|name| BatchAlias { batch: resolver.resolve_for_read(name), name: name.clone() });
    // Record which stored batch each dependency name means. Also do so for a name with an owner prefix that resolves to
    // itself, because otherwise the job would find its user's own batch only under the name without the prefix.
    after.aliases =
        aliases.filter(|alias| alias.batch != alias.name || alias.name.as_str().contains(SEPARATOR)).collect();
    for name in after.names.iter_mut().chain(&mut after.any) {
        *name = resolver.resolve_for_read(name);
    }
    after.names.sort();
    after.names.dedup();
    Ok(())
}

fn resolve_write_target(
    resolver: &BatchNameResolver<'_>,
    name: &BatchName,
) -> Result<(BatchName, String), ErrorAnswer> {
    resolver.resolve_for_write(name).ok_or_else(|| full_name_unavailable(name))
}

/// Resolves the name of a batch that is to be changed. Only an administrator may use the short name of one in
/// which another user has jobs too.
fn resolve_own_batch(
    resolver: &BatchNameResolver<'_>,
    name: &BatchName,
    rights: &Rights,
) -> Result<BatchName, ErrorAnswer> {
    let stored = resolver.resolve_for_read(name);
    if !rights.has(Permission::Admin) {
        require_full_name(resolver, name, &stored)?;
    }
    Ok(stored)
}

fn full_name_unavailable(name: &BatchName) -> ErrorAnswer {
    let detail = format!(
        "another user has a batch `{name}`, and the name cannot be made unique by adding your user name, because \
         the result is too long or already taken"
    );
    ErrorAnswer::new("", ErrorCode::BadField, detail + "; choose another name")
}

/// Fails if the batch belongs to another user and the request did not give its full name, including the owner. This
/// guards against removing that user's jobs by accident.
fn require_full_name(
    resolver: &BatchNameResolver<'_>,
    name: &BatchName,
    stored: &BatchName,
) -> Result<(), ErrorAnswer> {
    let owners = (resolver.owners)(stored);
    match owners.iter().find(|owner| *owner != resolver.user) {
        Some(other) if named_owner(&owners, name).is_none() => Err(full_name_required(other, name)),
        _ => Ok(()),
    }
}

fn rename_mark(key: &mut String, name: &BatchName, stored: &BatchName) -> Result<(), ErrorAnswer> {
    *key = key.replacen(&format!("{OPEN_PREFIX}{name}"), &format!("{OPEN_PREFIX}{stored}"), 1);
    if key.len() > MAX_ID_BYTES { Err(full_name_unavailable(name)) } else { Ok(()) }
}

/// Adds the owner to the shared value that marks a batch as still being submitted. All masters then know whose batch it
/// is, even before it has a job.
fn add_owner_to_mark(publish: &mut Publish, owner: &str) {
    if let Publish { key, value: Some(value), offset: 0, more: false, .. } = publish {
        let mut gaps = Gaps::default();
        gaps.add_mark(key, value);
        let Some(mut mark) = gaps.open.pop() else { return };
        mark.owner = Some(owner.to_owned());
        *value = mark.to_value().into();
    }
}
