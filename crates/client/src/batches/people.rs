//! Whose jobs a batch has, and what the user must be told about that. Masters decide which batch a name means.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_wire::people::{full_name, named_owner, not_on_purpose};
use mutirao_wire::text::printable;
use mutirao_wire::{AuthAnswer, BatchName, BatchView, Body, ErrorCode, RecordsAnswer, RecordsQuery, literal};

use super::Census;
use crate::ask::AskError;
use crate::connection::Connection;
use crate::question::question;

/// Whether this is the batch of somebody else in a lab, in whose place the user would get an own one under this name.
fn is_namesake(batch: &BatchView, name: &BatchName) -> bool {
    batch.is_own == Some(false) && !batch.owners.is_empty() && named_owner(&batch.owners, name).is_none()
}

impl Census {
    /// Asks for the batch that gets the user's jobs under this name.
    pub(crate) fn take_own(talk: &Connection, name: &BatchName) -> Result<Census, AskError> {
        let mut census = Census::take(talk, Some(name))?;
        census.drop_namesakes(name);
        Ok(census)
    }

    pub(super) fn all_views(&self) -> impl Iterator<Item = &BatchView> {
        self.answers.iter().flat_map(|answer| &answer.batches)
    }

    pub(super) fn drop_namesakes(&mut self, name: &BatchName) {
        for answer in &mut self.answers {
            for batch in answer.batches.iter().filter(|batch| is_namesake(batch, name)) {
                self.namesakes.extend(batch.owners.iter().filter_map(|owner| full_name(owner, name)));
            }
            answer.batches.retain(|batch| !is_namesake(batch, name));
        }
    }

    /// The user, and all who have jobs in the batch.
    fn people(&self, name: &BatchName) -> (Option<String>, Vec<String>) {
        let mut all = BTreeSet::from_iter(
            self.all_views().flat_map(|batch| batch.owners.iter().chain(&batch.contributors)).cloned(),
        );
        let mut user = None;
        for holder in self.holders() {
            let mut talk = self.talk.at(&holder.address);
            user =
                user.or_else(|| question::<AuthAnswer>(&mut talk, Body::AuthQuestion, Duration::ZERO).ok()?.1.subject);
            // An earlier release tells only the owners of single jobs.
            if user.is_some() && holder.batches.iter().all(|batch| batch.owners.is_empty()) {
                let query = literal!(RecordsQuery { batch: Some(name.clone()), ..RecordsQuery::default() });
                let page = question::<RecordsAnswer>(&mut talk, Body::Records(Box::new(query)), Duration::ZERO);
                all.extend(page.into_iter().flat_map(|(_, page)| page.jobs).filter_map(|job| job.options.owner));
            }
        }
        (user, Vec::from_iter(all))
    }

    /// Lines for a user who names this batch: who else has jobs in it, or has a batch of that name.
    pub fn notes(&self, name: &BatchName) -> Vec<String> {
        let (user, all) = self.people(name);
        let whose = match &all[..] {
            [only] if user.is_some_and(|user| user != *only) && named_owner(&all, name).is_none() => {
                Some(format!("warning: batch `{name}` belongs to {only}, not to you"))
            }
            [] | [_] => None,
            _ => Some(format!("warning: batch `{name}` has jobs of several people: {}", all.join(", "))),
        };
        whose.map(|note| printable(&note).to_string()).into_iter().chain(self.note_of_namesakes(name)).collect()
    }

    /// The same before an update. In a lab, it fails if that would reach the jobs of somebody else by accident.
    pub(crate) fn notes_for_update(&self, name: &BatchName) -> Result<Vec<String>, AskError> {
        let (user, mut others) = self.people(name);
        let mut notes = Vec::from_iter(self.note_of_namesakes(name));
        let is_on_purpose = named_owner(&others, name).is_some();
        others.retain(|person| Some(person) != user.as_ref());
        if is_on_purpose || others.is_empty() || self.holders().next().is_none() {
            return Ok(notes);
        }
        let is_lab = !self.namesakes.is_empty() || self.all_views().any(|batch| batch.is_own.is_some());
        let is_owner = |person: &&String| self.all_views().all(|batch| !batch.contributors.contains(person));
        if is_lab && let Some(other) = others.iter().find(is_owner) {
            if !self.all_views().any(|batch| batch.owners.contains(other)) {
                let why = format!(
                    "nothing was changed: batch `{name}` has jobs of {other} at a master of an earlier release"
                );
                return Err(self.refusal(ErrorCode::WrongState, why + "; upgrade that master, or choose another name"));
            }
            return Err(AskError::Refused(self.talk.address().clone(), not_on_purpose(other, name)));
        }
        let names = others.join(", ");
        notes.push(format!(
            "warning: batch `{name}` has jobs of {}, and the update applies to them too",
            printable(&names)
        ));
        Ok(notes)
    }

    fn note_of_namesakes(&self, name: &BatchName) -> Option<String> {
        let all = BTreeSet::from_iter(self.all_views().flat_map(|batch| &batch.namesakes).chain(&self.namesakes));
        if all.is_empty() || self.all_views().any(|batch| named_owner(&batch.owners, name).is_some()) {
            return None;
        }
        let names = Vec::from_iter(all.into_iter().map(BatchName::as_str)).join(" or ");
        Some(format!(
            "warning: somebody else has a separate batch `{name}`; to read or update that one, call it {names}"
        ))
    }
}
