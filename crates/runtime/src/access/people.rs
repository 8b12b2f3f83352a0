//! Keeps the batches of the people of a lab apart, by the rules of [`Naming`].
//!
//! Requests get the names under which batches are stored, and answers those that their reader would type. This prevents
//! accidents, not attacks: `users` confines those who are not trusted.

use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_core::CoreView;
use mutirao_sorted::SortedMap;
use mutirao_wire::batch::{BatchChange, Gaps, marked_batch};
use mutirao_wire::people::{Alias, Naming, SEPARATOR, full_name, named_owner, not_on_purpose};
use mutirao_wire::shared::Publish;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, Body, ErrorAnswer, ErrorCode, JobOptions, MAX_ID_BYTES, OPEN_PREFIX, Permission};

/// How long a name stays reserved after its mark has changed.
const RESERVED_FOR: Duration = Duration::from_secs(30);

const MAX_RESERVED: usize = 4096;

#[derive(Default)]
pub(crate) struct People {
    pub(crate) is_lab: bool,
    /// The owner of each batch that was just marked, and until when that counts. The core knows no owner while the
    /// mark waits for the disk, or while an update replaces the only job.
    reserved: SortedMap<BatchName, (String, Time)>,
}

impl People {
    fn person<'r>(&self, rights: &'r Rights) -> Option<&'r str> {
        if self.is_lab && rights.user().is_none() { rights.owner() } else { None }
    }

    fn owners(&self, name: &BatchName, node: CoreView<'_>) -> Vec<String> {
        let mut owners = node.owners_of_batch(name);
        if owners.is_empty() {
            owners.extend(self.reserved.get(name).map(|(owner, _)| owner.clone()));
        }
        owners
    }

    /// Puts the stored names into a request. After an error, it must be refused.
    pub(super) fn resolve(
        &mut self,
        rights: &Rights,
        body: &mut Body,
        node: CoreView<'_>,
        now: Time,
    ) -> Result<(), ErrorAnswer> {
        let Some(person) = self.person(rights) else { return Ok(()) };
        if !rights.has(body.permission()) {
            return Ok(());
        }
        self.reserved.retain(|_, (_, until)| *until > now);
        let naming = Naming { person, owners: &|name| self.owners(name, node) };
        let read = |name: &mut BatchName| *name = naming.to_read(name);
        match body {
            Body::SubmitWith(with) => {
                resolve_job(&naming, &mut with.options)?;
                if let Some(rival) = node.rival_for_key(with) {
                    let detail = format!("a job of {rival} has this key, and may be other work; choose another key");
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
                    let (stored, _) = to_write(&naming, name)?;
                    check_purpose(&naming, name, &stored)?;
                    *name = stored;
                }
                BatchChange::Remove { name } => {
                    let stored = naming.to_read(name);
                    if !rights.has(Permission::Admin) {
                        check_purpose(&naming, name, &stored)?;
                    }
                    self.reserved.remove(&stored);
                    *name = stored;
                }
            },
            Body::Read(query) if query.key.starts_with(OPEN_PREFIX) => {
                let Some(name) = marked_batch(&query.key) else { return Ok(()) };
                rename_mark(&mut query.key, &name, &naming.to_read(&name))?;
            }
            Body::Publish(publish) if publish.key.starts_with(OPEN_PREFIX) => {
                let Some(name) = marked_batch(&publish.key) else { return Ok(()) };
                let (stored, owner) = to_write(&naming, &name)?;
                rename_mark(&mut publish.key, &name, &stored)?;
                sign_mark(publish, &owner);
                if self.reserved.len() < MAX_RESERVED {
                    self.reserved.insert(stored, (owner, now + RESERVED_FOR));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Gives the batches in an answer the names that mean them to its reader.
    pub(super) fn show(&self, rights: &Rights, answer: &mut Body, node: CoreView<'_>) {
        let Some(person) = self.person(rights) else { return };
        let naming = Naming { person, owners: &|name| self.owners(name, node) };
        let show = |name: &mut BatchName| *name = naming.shown(name);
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
                    batch.namesakes = node.namesakes_of(&batch.name);
                }
                for batch in &mut page.batches {
                    batch.is_own = Some(naming.owns(&batch.name));
                    show(&mut batch.name);
                }
            }
            _ => {}
        }
    }
}

fn resolve_job(naming: &Naming<'_>, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
    if let Some(name) = options.batch.take() {
        let (stored, owner) = to_write(naming, &name)?;
        // A limit that was set for the queue of this name holds for everybody.
        if full_name(&owner, &name).as_ref() == Some(&stored) {
            options.queue.get_or_insert(name);
        }
        options.batch = Some(stored);
        options.batch_owner = Some(owner).filter(|owner| owner != naming.person);
    }
    let Some(after) = &mut options.after else { return Ok(()) };
    let aliases = after.names.iter().map(|name| Alias { batch: naming.to_read(name), name: name.clone() });
    // Without an alias, a job would find an own batch under its short name only.
    after.aliases =
        aliases.filter(|alias| alias.batch != alias.name || alias.name.as_str().contains(SEPARATOR)).collect();
    for name in after.names.iter_mut().chain(&mut after.any) {
        *name = naming.to_read(name);
    }
    after.names.sort();
    after.names.dedup();
    Ok(())
}

fn to_write(naming: &Naming<'_>, name: &BatchName) -> Result<(BatchName, String), ErrorAnswer> {
    naming.to_write(name).ok_or_else(|| no_full_name(name))
}

fn no_full_name(name: &BatchName) -> ErrorAnswer {
    let detail =
        format!("somebody else has a batch `{name}`, and with its owner in front that name is too long or taken");
    ErrorAnswer::new("", ErrorCode::BadField, detail + "; choose another name")
}

/// Jobs leave the batch of somebody else only if the request has its full name.
fn check_purpose(naming: &Naming<'_>, name: &BatchName, stored: &BatchName) -> Result<(), ErrorAnswer> {
    let owners = (naming.owners)(stored);
    match owners.iter().find(|owner| *owner != naming.person) {
        Some(other) if named_owner(&owners, name).is_none() => Err(not_on_purpose(other, name)),
        _ => Ok(()),
    }
}

fn rename_mark(key: &mut String, name: &BatchName, stored: &BatchName) -> Result<(), ErrorAnswer> {
    *key = key.replacen(&format!("{OPEN_PREFIX}{name}"), &format!("{OPEN_PREFIX}{stored}"), 1);
    if key.len() > MAX_ID_BYTES { Err(no_full_name(name)) } else { Ok(()) }
}

/// Lets a mark tell all masters whose batch it is, before that has a job.
fn sign_mark(publish: &mut Publish, owner: &str) {
    if let Publish { key, value: Some(value), offset: 0, more: false, .. } = publish {
        let mut gaps = Gaps::default();
        gaps.add_mark(key, value);
        let Some(mut mark) = gaps.open.pop() else { return };
        mark.owner = Some(owner.to_owned());
        *value = mark.to_value().into();
    }
}
