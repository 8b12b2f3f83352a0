//! A run whose inputs or setup are slow. Its worker tells the master of the job, which may then give the job to another
//! worker. In return this one asks before it starts. A run with quick inputs costs no message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::SeqCst};
use std::time::Duration;

use mutirao_core::CoreInput;
use mutirao_service::{Failure, Workspace};
use mutirao_state_machine::Outcome;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{FETCHED, FETCHING, PREPARING, attempt_of};
use mutirao_wire::time::Time;
use mutirao_wire::{Json, Progress};

use super::Supply;
use crate::event_loop::subjects::Transfers;
use crate::event_loop::timers::TimerOwner;

/// The time between two looks at the runs. One that waits at two looks in a row is slow. It is reported at each further
/// look, because a report is lost with its connection.
const LOOK_EVERY: Duration = Duration::from_millis(400);

const SEEN: u8 = 1;
const REPORTED: u8 = 2;
const ARRIVED: u8 = 3;

/// How far the wait of a run has come. The event loop and the thread that fetches both change it.
#[derive(Default)]
pub(super) struct Wait {
    state: AtomicU8,
    is_preparing: AtomicBool,
}

impl Wait {
    /// The inputs are there, and the wait goes on for the setup.
    pub(super) fn prepare(&self) {
        self.is_preparing.store(true, SeqCst);
    }

    fn report(&self) -> &'static str {
        if self.is_preparing.load(SeqCst) { PREPARING } else { FETCHING }
    }

    /// Ends the wait. Returns whether the master may have heard of it.
    pub(super) fn end(&self) -> bool {
        self.state.swap(ARRIVED, SeqCst) == REPORTED
    }

    /// Returns whether to report the wait. `None` if it has ended.
    fn look(&self) -> Option<bool> {
        let next = |state| (state != ARRIVED).then(|| REPORTED.min(state + 1));
        self.state.fetch_update(SeqCst, SeqCst, next).ok().map(|before| before >= SEEN)
    }
}

impl Supply {
    fn progress(&self, text: &str) -> Option<CoreInput> {
        let attempt = attempt_of(&self.order.folder)?;
        Some(CoreInput::Progress(Box::new(Progress { attempt, result: Json::trusted(text) })))
    }

    /// Lets another worker take the job during its setup too. Returns false if this job must stay here.
    pub(super) fn ask_after_setup(self: &Arc<Supply>, spec: &CommandSpec, workspace: &Workspace) -> bool {
        // At home, a setup that the user has written is not cut short.
        let installs = spec.conda.is_some() || spec.resident.is_some();
        if !self.order.preparing || !(self.is_guest() || installs) {
            return false;
        }
        let supply = Arc::clone(self);
        workspace.ask_before_command(move || match supply.ask_to_start().map_err(|error| supply.failure(&error)) {
            Err(Outcome::Failed { detail, retry: true, .. }) => Err(Failure::broken(detail)),
            Err(Outcome::Failed { detail, .. }) => Err(Failure::refused(detail)),
            _ => Ok(()),
        });
        true
    }

    /// Call it when the wait is over. Fails if the job has gone to another worker meanwhile.
    pub(super) fn ask_to_start(&self) -> std::io::Result<()> {
        if let Some(input) = self.wait.end().then(|| self.progress(FETCHED)).flatten() {
            self.with_peer(|peer| peer.start())?;
            self.shared.post.tell_transfers(|transfers| transfers.tell_core(input));
        }
        Ok(())
    }
}

impl Transfers<'_> {
    /// Has the runs looked at soon, because one waits for inputs or delivers outputs.
    pub(super) fn watch_inputs(&mut self) {
        if self.files.look_at == Time::FAR {
            self.files.look_at = self.scheduler.now + LOOK_EVERY;
            self.scheduler.timers.arm(self.files.look_at, TimerOwner::Inputs);
        }
    }

    fn report_traffic(&mut self) {
        let runs = self.files.runs.values().filter(|run| run.wanted.is_some() && run.supply.reports_traffic());
        for supply in Vec::from_iter(runs.map(|run| Arc::clone(&run.supply))) {
            let (traffic, goes_on) = supply.meter.look();
            if goes_on {
                self.watch_inputs();
            }
            if let Some((traffic, attempt)) = traffic.zip(attempt_of(&supply.order.folder)) {
                self.tell_core(CoreInput::Progress(Box::new(traffic.report(attempt))));
            }
        }
    }

    pub(crate) fn report_slow_inputs(&mut self) {
        self.files.look_at = Time::FAR;
        self.report_traffic();
        // A master of an earlier release gives no pass, and takes no job back.
        let supplies = self.files.runs.values().map(|run| &run.supply).filter(|supply| supply.order.pass.is_some());
        let waiting =
            supplies.filter_map(|supply| Some(supply.wait.look()?.then(|| supply.progress(supply.wait.report()))));
        for report in Vec::from_iter(waiting) {
            self.watch_inputs();
            if let Some(input) = report.flatten() {
                self.tell_core(input);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_asks_exactly_if_it_has_reported_and_reports_nothing_afterwards() {
        for looks in 0..4 {
            let wait = Wait::default();
            let reports = (0..looks).filter(|_| wait.look() == Some(true)).count();
            assert_eq!((reports > 0, wait.end(), wait.look()), (looks > 1, looks > 1, None));
        }
    }
}
