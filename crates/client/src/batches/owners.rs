//! Finds which users have jobs in a batch, and warns about jobs of other users. Masters decide which batch a name
//! refers to.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_conventions::batch_names::{full_name, full_name_required, named_owner};
use mutirao_wire::text::printable;
use mutirao_wire::{AuthAnswer, BatchName, BatchView, Body};

use super::BatchSummary;
use crate::ask::AskError;
use crate::connection::Connection;
use crate::question::question;

/// Whether this is another lab user's batch, so that submitting under `name` would create a separate one.
fn belongs_to_other_user(batch: &BatchView, name: &BatchName) -> bool {
    batch.is_own == Some(false) && !batch.owners.is_empty() && named_owner(&batch.owners, name).is_none()
}

/// The name under which the master records the caller's jobs. `None` if the caller has none, or the master does not
/// answer.
pub fn current_user(connection: &mut Connection) -> Option<String> {
    question::<AuthAnswer>(connection, Body::AuthQuestion, Duration::ZERO).ok()?.1.subject
}

impl BatchSummary {
    /// Fetches the batch to which the user's jobs would be added under this name.
    pub(crate) fn fetch_own(connection: &Connection, name: &BatchName) -> Result<BatchSummary, AskError> {
        let mut summary = BatchSummary::fetch(connection, Some(name))?;
        summary.drop_same_named(name);
        Ok(summary)
    }

    pub(super) fn all_views(&self) -> impl Iterator<Item = &BatchView> {
        self.answers.iter().flat_map(|answer| &answer.batches)
    }

    pub(super) fn drop_same_named(&mut self, name: &BatchName) {
        for answer in &mut self.answers {
            for batch in answer.batches.iter().filter(|batch| belongs_to_other_user(batch, name)) {
                self.same_named.extend(batch.owners.iter().filter_map(|owner| full_name(owner, name)));
            }
            answer.batches.retain(|batch| !belongs_to_other_user(batch, name));
        }
    }

    /// The current user, and all users who have jobs in the batch.
    fn users(&self) -> (Option<String>, Vec<String>) {
        let all = self.all_views().flat_map(|batch| batch.owners.iter().chain(&batch.contributors)).cloned();
        let user = self.holders().find_map(|holder| current_user(&mut self.connection.pinned_to(&holder.address)));
        (user, Vec::from_iter(BTreeSet::from_iter(all)))
    }

    /// The users other than the caller who have jobs in the batch.
    pub fn other_users(&self) -> Vec<String> {
        let (user, mut others) = self.users();
        others.retain(|owner| Some(owner) != user.as_ref());
        others
    }

    /// Warnings about other users who have jobs in this batch, or a batch of the same name.
    pub fn notes(&self, name: &BatchName) -> Vec<String> {
        let (user, all) = self.users();
        let owner_warning = match &all[..] {
            [only] if user.is_some_and(|user| user != *only) && named_owner(&all, name).is_none() => {
                Some(format!("warning: batch `{name}` belongs to {only}, not to you"))
            }
            [] | [_] => None,
            _ => Some(format!("warning: batch `{name}` has jobs of several people: {}", all.join(", "))),
        };
        owner_warning.map(|note| printable(&note).to_string()).into_iter().chain(self.same_name_warning(name)).collect()
    }

    /// Warnings about other users, before an update. In a lab, fails if the update would affect another user's jobs by
    /// accident.
    pub(crate) fn notes_for_update(&self, name: &BatchName) -> Result<Vec<String>, AskError> {
        let (user, mut others) = self.users();
        let mut notes = Vec::from_iter(self.same_name_warning(name));
        let is_explicit = named_owner(&others, name).is_some();
        others.retain(|owner| Some(owner) != user.as_ref());
        if is_explicit || others.is_empty() || self.holders().next().is_none() {
            return Ok(notes);
        }
        let is_lab = !self.same_named.is_empty() || self.all_views().any(|batch| batch.is_own.is_some());
        let is_owner = |owner: &&String| self.all_views().all(|batch| !batch.contributors.contains(owner));
        if is_lab && let Some(other) = others.iter().find(is_owner) {
            return Err(AskError::Refused(self.connection.address().clone(), full_name_required(other, name)));
        }
        let names = others.join(", ");
        notes.push(format!(
            "warning: batch `{name}` has jobs of {}, and the update applies to them too",
            printable(&names)
        ));
        Ok(notes)
    }

    fn same_name_warning(&self, name: &BatchName) -> Option<String> {
        let all = BTreeSet::from_iter(self.all_views().flat_map(|batch| &batch.namesakes).chain(&self.same_named));
        // A user who already has a batch of this name was told when it began, and means that one.
        let is_meant = |batch: &BatchView| batch.is_own == Some(true) || named_owner(&batch.owners, name).is_some();
        if all.is_empty() || self.all_views().any(is_meant) {
            return None;
        }
        let names = Vec::from_iter(all.into_iter().map(BatchName::as_str)).join(" or ");
        Some(format!(
            "warning: somebody else has a separate batch `{name}`; to read or update that one, use the name {names}"
        ))
    }
}
