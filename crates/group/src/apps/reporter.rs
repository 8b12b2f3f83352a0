//! What a leader knows about one start of a worker that reports its instances.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::room::Room;
use mutirao_wire::AppName;
use mutirao_wire::apps::{AppSync, Spec};
use mutirao_wire::time::Time;

/// Equal for the workers of one machine. An older worker does not name its machine, and counts as one of its own.
pub(super) type MachineKey<'a> = Result<u64, &'a str>;

/// A worker with its last report.
#[derive(Debug)]
pub(super) struct Reporter {
    pub(super) said: AppSync,
    /// When this leader first heard of this start of the worker, or heard of it again after a silence.
    pub(super) arrived: Time,
    pub(super) heard: Time,
    /// It counts as silent from this time.
    pub(super) silent_at: Time,
    /// For each app, a revision that has failed here. No instance that runs well elsewhere is moved here for it.
    pub(super) failed: SortedMap<AppName, u64>,
}

impl Reporter {
    pub(super) fn machine(&self) -> MachineKey<'_> {
        self.said.machine.ok_or(self.said.worker.as_str())
    }

    /// All that the worker has.
    pub(super) fn room(&self) -> Room<'_> {
        Room::new(self.said.slots, self.said.stock.as_ref())
    }

    /// Why it gives away all its instances of an app, as the rest of a sentence about it.
    pub(super) fn reason_to_leave(&self, spec: &Spec) -> Option<&'static str> {
        match &self.said {
            said if said.stopping => Some("is stopping"),
            said if said.drained => Some("is drained, or belongs to another group"),
            said if (said.open || spec.open) && !said.for_anybody => {
                Some("runs no commands for an open master; use --secret-file, or --allow-exec-from-anybody")
            }
            _ => None,
        }
    }

    /// Why it would not take an instance even if it ran no other, as the rest of a sentence about it.
    pub(super) fn refusal(&self, spec: &Spec) -> Option<&'static str> {
        if self.said.machine.is_none() && spec.newer_option().is_some() {
            return Some("runs an older version, which would ignore an option of the app");
        }
        let lacks = spec.takes().is_some_and(|needs| !self.room().fits(&needs));
        self.reason_to_leave(spec)
            .or(lacks.then_some("lacks what the instance needs; `node member ls` shows what it has"))
    }
}

/// The holder of the leases of one start of a worker.
pub(super) fn holder(session: u64, said: &AppSync) -> String {
    format!("{session}/{}", said.worker)
}
