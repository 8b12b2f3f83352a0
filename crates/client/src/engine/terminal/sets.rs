//! Stores the variables of jobs on the masters that get these jobs.
//!
//! A set is named before it is uploaded, so a run that submits nothing uploads nothing, and one that fails over to
//! another master uploads the same sets there. A master deletes a set with its last job, or after a day without any.

use std::io;
use std::time::Instant;

use mutirao_auth::nonce;
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_wire::terminal::InheritedVariables;
use mutirao_wire::{Address, ServiceName};

use super::inherited::{InheritedEnv, Selection};
use crate::connection::Connection;
use crate::files::hold::FileSetHold;
use crate::files::open_link;

/// The variables of one [`Selection`].
pub(crate) struct VariableSet {
    /// For the job option `VARIABLES`.
    pub(crate) name: ServiceName,
    /// For [`mutirao_wire::terminal::TerminalSnapshot::variables`].
    pub(crate) key: String,
    selection: Selection,
    variables: InheritedVariables,
    stored_on: Vec<Address>,
    held_on: Vec<Address>,
}

/// The sets of one run or program.
#[derive(Default)]
pub(crate) struct VariableSets {
    sets: Vec<VariableSet>,
    holds: Vec<FileSetHold>,
}

impl VariableSets {
    /// The set for this selection. No job may be sent with it before [`VariableSets::store_on`].
    pub(crate) fn add(&mut self, inherited: &InheritedEnv, selection: Selection) -> &VariableSet {
        let known = self.sets.iter().rposition(|set| set.selection == selection);
        if known.is_none() {
            let variables = inherited.contents(&selection);
            self.sets.push(VariableSet {
                name: ServiceName::new(&nonce()[..24]).expect("it has only letters and digits"),
                key: format!("{}-{}", selection.digest, inherited.signature(&variables)),
                variables,
                selection,
                stored_on: Vec::new(),
                held_on: Vec::new(),
            });
        }
        &self.sets[known.unwrap_or(self.sets.len() - 1)]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    /// Uploads the sets that this master lacks.
    pub(crate) fn store_on(&mut self, master: &Connection) -> io::Result<()> {
        for set in self.sets.iter_mut().filter(|set| !set.stored_on.contains(master.address())) {
            match set.upload(master) {
                // Such a client may not submit either, and the master's refusal of the job says why.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                uploaded => uploaded?,
            }
            set.stored_on.push(master.address().clone());
        }
        Ok(())
    }

    /// Keeps the sets on this master even if their jobs are deleted, until this value is dropped. It tries each set once.
    pub(crate) fn hold_on(&mut self, master: &Connection) -> io::Result<()> {
        for set in self.sets.iter_mut().filter(|set| !set.held_on.contains(master.address())) {
            set.held_on.push(master.address().clone());
            // A set that was stored earlier may be gone already.
            set.upload(master)?;
            set.stored_on.push(master.address().clone());
            self.holds.push(FileSetHold::take(master, set.name.as_str())?);
        }
        Ok(())
    }
}

impl VariableSet {
    fn upload(&self, master: &Connection) -> io::Result<()> {
        let variables = Some((self.name.to_string(), self.variables.clone()));
        let request = LinkRequest { variables, ..LinkRequest::default() };
        let connect = |_| open_link(master);
        let began = Instant::now();
        // A busy master would otherwise be asked for ever.
        let check_time =
            || if began.elapsed() > 2 * master.timeout { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) };
        let stored = TransferPeer::new(&LinkPool::default(), Some(&connect), request, &check_time).variables();
        stored.map(drop).map_err(|error| {
            let text = format!("{} cannot store the jobs' environment variables: {error}", master.address());
            io::Error::new(error.kind(), text + "; --inherit-env=false passes none")
        })
    }
}
