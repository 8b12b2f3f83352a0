//! Handles runs whose inputs or setup are slow. The worker reports such a run to the job's master, which may then give
//! the job to another worker. The worker must therefore ask before it starts the run. A run whose inputs arrive quickly
//! is not reported, and starts without asking.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::SeqCst};
use std::time::Duration;

use mutirao_core::Input;
use mutirao_service::{Failure, Workspace};
use mutirao_state_machine::Outcome;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{FETCHED, FETCHING, PREPARING, attempt_of};
use mutirao_wire::time::Time;
use mutirao_wire::{AttemptProgress, Json};

use super::RunFiles;
use crate::Transfers;

/// How often the runs are polled. A run that is waiting at two consecutive polls is slow. It is reported again at each
/// further poll, because a report can be lost with its connection.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

const SEEN: u8 = 1;
const REPORTED: u8 = 2;
const ARRIVED: u8 = 3;

/// The state of a run's wait for its inputs or setup. Both the event loop and the fetching thread change it.
#[derive(Default)]
pub(super) struct StartWait {
    state: AtomicU8,
    is_preparing: AtomicBool,
}

impl StartWait {
    /// Records that the inputs have arrived, and the run now waits for its setup.
    pub(super) fn mark_preparing(&self) {
        self.is_preparing.store(true, SeqCst);
    }

    fn status_text(&self) -> &'static str {
        if self.is_preparing.load(SeqCst) { PREPARING } else { FETCHING }
    }

    /// Marks the run as no longer waiting. Returns whether the master may have been told that the run is slow to start.
    pub(super) fn end(&self) -> bool {
        self.state.swap(ARRIVED, SeqCst) == REPORTED
    }

    /// Returns whether to report the run as slow, or `None` if it is no longer waiting.
    fn poll(&self) -> Option<bool> {
        let next = |state| (state != ARRIVED).then(|| REPORTED.min(state + 1));
        self.state.try_update(SeqCst, SeqCst, next).ok().map(|before| before >= SEEN)
    }
}

impl RunFiles {
    fn progress(&self, text: &str) -> Option<Input> {
        let attempt = attempt_of(&self.instructions.folder)?;
        Some(Input::Progress(Box::new(AttemptProgress { attempt, result: Json::trusted(text) })))
    }

    /// Makes the run ask the master for permission to start after its setup instead of before, so that the job can
    /// still be reassigned during the setup. Returns false, and does nothing, if this setup must not be interrupted.
    pub(super) fn confirm_after_setup(self: &Arc<RunFiles>, spec: &CommandSpec, workspace: &Workspace) -> bool {
        // In the job's own lab, only installing a conda or Python environment may be interrupted, not a setup that the
        // user has written.
        let installs = spec.conda.is_some() || spec.resident.is_some();
        if workspace.setups.is_none() || !(self.is_guest() || installs) {
            return false;
        }
        let run_files = Arc::clone(self);
        workspace.set_start_check(move || match run_files.confirm_start().map_err(|error| run_files.failure(&error)) {
            Err(Outcome::Failed { detail, retry: true, cause, .. }) => Err((Failure::broken(detail), cause)),
            Err(Outcome::Failed { detail, cause, .. }) => Err((Failure::refused(detail), cause)),
            _ => Ok(()),
        });
        true
    }

    /// Asks the master for permission to start if the run was reported as slow. Call it when the wait has ended. Fails
    /// if the job has been reassigned.
    pub(super) fn confirm_start(&self) -> std::io::Result<()> {
        if let Some(input) = self.wait.end().then(|| self.progress(FETCHED)).flatten() {
            self.with_peer(|peer| peer.start())?;
            self.shared.mailbox.notify(|transfers| transfers.host.notify_core(input));
        }
        Ok(())
    }
}

impl Transfers<'_> {
    /// Schedules a poll of the runs, because one of them waits for inputs or delivers outputs.
    pub(super) fn schedule_transfer_poll(&mut self) {
        if self.files.check_inputs_at == Time::FAR {
            self.files.check_inputs_at = self.now + POLL_INTERVAL;
            self.host.poll_at(self.files.check_inputs_at);
        }
    }

    fn report_traffic(&mut self) {
        let runs = self.files.runs.values().filter(|run| run.stop_sender.is_some());
        for run_files in Vec::from_iter(runs.map(|run| Arc::clone(&run.run_files))) {
            let (traffic, is_active) = run_files.meter.poll();
            if is_active {
                self.schedule_transfer_poll();
            }
            if let Some((traffic, attempt)) = traffic.zip(attempt_of(&run_files.instructions.folder)) {
                self.host.notify_core(Input::Progress(Box::new(traffic.report(attempt))));
            }
        }
    }

    /// Reports the runs' traffic to the core, and which runs are still waiting for their inputs or setup.
    pub fn report_slow_inputs(&mut self) {
        self.files.check_inputs_at = Time::FAR;
        self.report_traffic();
        let runs = self.files.runs.values().map(|run| &run.run_files);
        let waiting = runs.filter_map(|run_files| {
            Some(run_files.wait.poll()?.then(|| run_files.progress(run_files.wait.status_text())))
        });
        for report in Vec::from_iter(waiting) {
            self.schedule_transfer_poll();
            if let Some(input) = report.flatten() {
                self.host.notify_core(input);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reported_wait_needs_confirmation_and_reports_stop_when_it_ends() {
        for polls in 0..4 {
            let wait = StartWait::default();
            let reports = (0..polls).filter(|_| wait.poll() == Some(true)).count();
            assert_eq!((reports > 0, wait.end(), wait.poll()), (polls > 1, polls > 1, None));
        }
    }
}
