//! What the leader knows about a worker that runs app instances. Each *incarnation* (start of the worker process) has
//! its own entry.

use std::collections::BTreeMap;

use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::AppName;
use mutirao_wire::apps::{AppSync, Spec};
use mutirao_wire::time::Time;

/// Identifies a worker's machine: `Ok` with the machine id, or `Err` with the worker's own id. A worker that reports no
/// machine id counts as a machine of its own.
pub(super) type MachineKey<'a> = Result<u64, &'a str>;

/// A worker with its last report.
#[derive(Debug)]
pub(super) struct ReportingWorker {
    pub(super) sync: AppSync,
    /// When this leader got the first report from this incarnation, or the first after a silence.
    pub(super) first_seen: Time,
    pub(super) last_seen: Time,
    /// The worker counts as unresponsive from this time.
    pub(super) silent_at: Time,
    /// For each app, a revision that has failed on this worker. Healthy instances of that revision are not moved here.
    pub(super) failed_revisions: BTreeMap<AppName, u64>,
}

impl ReportingWorker {
    pub(super) fn machine(&self) -> MachineKey<'_> {
        self.sync.machine.ok_or(self.sync.worker.as_str())
    }

    /// The worker's total resources.
    pub(super) fn total_resources(&self) -> FreeResources<'_> {
        FreeResources::new(self.sync.slots, self.sync.stock.as_ref())
    }

    /// Why the worker must give up all its instances of an app, if it must. The text follows the worker's name in a
    /// message, for example "is stopping".
    pub(super) fn reason_to_leave(&self, spec: &Spec) -> Option<&'static str> {
        match &self.sync {
            sync if sync.stopping => Some("is stopping"),
            sync if sync.drained => Some("is drained (takes no new work), or belongs to another group"),
            sync if (sync.open || spec.open) && !sync.for_anybody => {
                Some("refuses commands from an unauthenticated master; use --secret-file, or --allow-exec-from-anybody")
            }
            _ => None,
        }
    }

    /// Why the worker would refuse an instance of this app even when idle, if it would. The text follows the worker's
    /// name in a message.
    pub(super) fn refusal(&self, spec: &Spec) -> Option<&'static str> {
        let is_too_small = spec.instance_needs().is_some_and(|needs| !self.total_resources().fits(&needs));
        self.reason_to_leave(spec)
            .or(is_too_small.then_some("is missing a required resource; `mutirao member ls` shows what it has"))
    }
}

/// The lease holder name for one incarnation of a worker.
pub(super) fn holder(session: u64, sync: &AppSync) -> String {
    format!("{session}/{}", sync.worker)
}
