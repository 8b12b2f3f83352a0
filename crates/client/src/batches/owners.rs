//! Finds which users have jobs in a batch, and warns about jobs of other users. Masters decide which batch a name
//! refers to.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_conventions::batch_names::{full_name, full_name_required, named_owner};
use mutirao_os::PROGRAM;
use mutirao_wire::text::printable;
use mutirao_wire::{AuthAnswer, BatchName, BatchView, Body};

use super::BatchSummary;
use crate::ask::AskError;
use crate::connection::Connection;
use crate::question::question;

/// The name under which the master records the caller's jobs. `None` if the caller has none, or the master does not
/// answer.
pub fn current_user(connection: &mut Connection) -> Option<String> {
    question::<AuthAnswer>(connection, Body::AuthQuestion, Duration::ZERO).ok()?.1.subject
}

impl BatchSummary {
    pub(super) fn all_views(&self) -> impl Iterator<Item = &BatchView> {
        self.answers.iter().flat_map(|answer| &answer.batches)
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

    /// A warning about other users who have jobs in this batch.
    pub fn note(&self, name: &BatchName) -> Option<String> {
        let (user, all) = self.users();
        let owner_warning = match &all[..] {
            [only] if user.is_some_and(|user| user != *only) && named_owner(&all, name).is_none() => {
                Some(format!("warning: batch `{name}` belongs to {only}, not to you"))
            }
            [] | [_] => None,
            _ => Some(format!("warning: batch `{name}` has jobs of several people: {}", all.join(", "))),
        };
        owner_warning.map(|note| printable(&note).to_string())
    }

    /// A warning about other users, before an update. In a lab, fails if the update would affect another user's jobs by
    /// accident.
    pub(crate) fn note_for_update(&self, name: &BatchName) -> Result<Option<String>, AskError> {
        let (user, mut others) = self.users();
        let is_explicit = named_owner(&others, name).is_some();
        others.retain(|owner| Some(owner) != user.as_ref());
        if is_explicit || others.is_empty() || self.holders().next().is_none() {
            return Ok(None);
        }
        let is_lab = self.all_views().any(|batch| batch.is_own.is_some());
        let is_owner = |owner: &&String| self.all_views().all(|batch| !batch.contributors.contains(owner));
        if is_lab && let Some(other) = others.iter().find(is_owner) {
            return Err(AskError::Refused(self.connection.address().clone(), full_name_required(other, name)));
        }
        let names = others.join(", ");
        Ok(Some(format!(
            "warning: batch `{name}` has jobs of {}, and the update applies to them too",
            printable(&names)
        )))
    }

    /// The message for a batch that no master knows.
    pub fn not_found(connection: &Connection, name: &BatchName) -> String {
        BatchSummary::advise_full_name(connection, name)
            .unwrap_or_else(|| format!("the cluster has no batch `{name}`; `{PROGRAM} batch ls` lists its batches"))
    }

    /// The message for a batch that the user lacks, if other users have one of that name.
    pub fn advise_full_name(connection: &Connection, name: &BatchName) -> Option<String> {
        let summary = BatchSummary::fetch(connection, None).ok()?;
        let is_namesake =
            |batch: &&BatchView| batch.owners.iter().any(|owner| full_name(owner, name).as_ref() == Some(&batch.name));
        let names = BTreeSet::from_iter(summary.all_views().filter(is_namesake).map(|batch| batch.name.as_str()));
        let names = Vec::from_iter(names).join(" or ");
        (!names.is_empty()).then(|| format!("you have no batch `{name}`; for another user's, use the name {names}"))
    }
}
