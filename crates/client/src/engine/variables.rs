//! Gives each command of a run the terminal's variables that it [may have](super::terminal::InheritedEnv).

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use mutirao_files::link::is_disconnect;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::is_shell;

use super::terminal::{Selection, VariableSets, remember_withheld};
use super::{BatchRun, EngineEvent, Error, JobDraft, long_output_set};
use crate::ask::AskError;
use crate::connection::Connection;

/// A run that submits for longer holds its sets, because its first jobs might be deleted before the last is submitted.
const HOLD_AFTER: Duration = Duration::from_secs(1);

/// The variables of one run.
#[derive(Default)]
pub(super) struct RunVariables {
    pub(super) sets: VariableSets,
    /// The variables that count as named for all further jobs: those in the shared inputs, and all but the credentials
    /// in the jobs so far. Jobs that name different ones would otherwise each need a set. `None` before the first job.
    named: Option<BTreeSet<String>>,
    is_third_party: Option<bool>,
    first_sent_at: Option<Instant>,
    has_noted_credential: bool,
}

impl RunVariables {
    /// Call it before sending jobs to `master`. If that is unreachable, the jobs cannot be sent either, and the next call
    /// tries again.
    pub(super) fn prepare_master(&mut self, master: &Connection, is_unavailable: bool) -> io::Result<()> {
        if self.sets.is_empty() {
            return Ok(());
        }
        if self.first_sent_at.get_or_insert_with(Instant::now).elapsed() >= HOLD_AFTER && !is_unavailable {
            // Without a hold, the sets still stay as long as any of their jobs.
            let _: io::Result<()> = self.sets.hold_on(master);
        }
        match self.sets.store_on(master) {
            Err(error) if is_disconnect(&error) || error.kind() == io::ErrorKind::TimedOut => Ok(()),
            stored => stored,
        }
    }
}

impl BatchRun {
    /// Decides which variables a job gets, if any, and keeps it in the lab if they include a credential.
    pub(super) fn select_variables(&mut self, draft: &mut JobDraft, spec: &CommandSpec) -> Option<Selection> {
        let inherited = self.plan.settings.inherited.as_ref()?;
        if self.plan.inherits_all() {
            return Some(inherited.select(BTreeSet::new()));
        }
        if !is_shell(&draft.submit.service, &draft.submit.method) || (spec.command.is_empty() && spec.line.is_none()) {
            return None;
        }
        let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared).or(self.plan.shared.as_ref());
        let for_all = self.variables.named.get_or_insert_with(|| {
            let mut named = BTreeSet::new();
            shared.into_iter().for_each(|files| files.for_each_text(|text| inherited.search(text, &mut named)));
            named
        });
        let mut own = BTreeSet::new();
        let setup = spec.setup.iter().flat_map(|setup| &setup.command);
        for text in spec.command.iter().chain(&spec.line).chain(&spec.stdin).chain(setup) {
            inherited.search(text.as_bytes(), &mut own);
        }
        draft.files.iter().for_each(|files| files.for_each_text(|text| inherited.search(text, &mut own)));
        for_all.extend(own.iter().filter(|name| !inherited.is_credential(name)).cloned());
        own.extend(for_all.iter().cloned());
        let selection = inherited.select(own);
        if let Some(name) = selection.credentials.first()
            && !std::mem::replace(&mut draft.options.lab_only, true)
            && !std::mem::replace(&mut self.variables.has_noted_credential, true)
        {
            (self.plan.show)(EngineEvent::Explanation(&format!(
                "note: ${name} looks like a credential, so the jobs that name it stay in this lab. Add --env {name} to \
                 let neighbours get it"
            )));
        }
        Some(selection)
    }

    /// Makes a job refer to the set of its variables. Returns the text for `terminal.variables`, unless the job has
    /// `inherited` instead, or goes to a third-party master.
    pub(super) fn add_variables(
        &mut self,
        draft: &mut JobDraft,
        selection: Selection,
    ) -> Result<Option<String>, Error> {
        if self.variables.is_third_party.is_none() {
            self.variables.is_third_party = Some(self.master.is_third_party().map_err(AskError::from)?);
        }
        let inherits_all = self.plan.inherits_all();
        let Some(inherited) = &self.plan.settings.inherited else { return Ok(None) };
        if self.variables.is_third_party == Some(true) && !inherits_all {
            return Ok(None);
        }
        remember_withheld(inherited.withheld(&selection));
        let set = self.variables.sets.add(inherited, selection);
        draft.options.variables = Some(set.name.clone());
        // Only a job with files gets the transfer token that its worker needs to fetch the variables.
        draft.options.files.get_or_insert_with(long_output_set);
        Ok((!inherits_all).then(|| set.key.clone()))
    }
}
