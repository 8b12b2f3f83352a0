//! The supervisor's periodic tasks: renewing credentials, contacting the other labs of its circles, and running the
//! Slurm agent and relay.
//!
//! Each task has its own thread, because it may block on the network. The threads run until the process exits.

use std::thread;
use std::time::Duration;

use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::circles::CircleGreeter;
use mutirao_lab::home::LabHome;
use mutirao_lab::renewal::{self, RENEW_INTERVAL};
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{CredentialError, LabResult};
use mutirao_wire::time::Time;

use crate::log_file::{ErrorFilter, log};
use crate::machine::MachineConfig;
use crate::slurm::agent;
use crate::slurm::relay::LoginRelay;
use crate::{CliHooks, clones};

/// Schedules a periodic task and suppresses its repeated errors. Delays are measured from the end of each run.
#[derive(Default)]
struct TaskSchedule {
    after_success: Duration,
    after_error: Duration,
    deadline: Time,
    errors: ErrorFilter,
}

impl TaskSchedule {
    fn new(after_success: Duration, after_error: Duration) -> TaskSchedule {
        TaskSchedule { after_success, after_error, ..TaskSchedule::default() }
    }

    /// Records the result of a run and schedules the next. Returns a message to log, if any.
    fn handle(&mut self, result: LabResult<()>, now: Time) -> Option<String> {
        self.deadline = now + if result.is_ok() { self.after_success } else { self.after_error };
        self.errors.begin_round();
        self.errors.report(&result.err()?)
    }
}

/// Spawns all periodic tasks. Each one runs immediately.
pub(crate) fn start(home: &LabHome, cli: CliHooks) {
    spawn(home, TaskSchedule::new(RENEW_INTERVAL, RENEW_INTERVAL), renew);
    spawn(home, TaskSchedule::new(RENEW_INTERVAL, RENEW_INTERVAL), renewal::renew_neighbours);
    // `CircleGreeter`, which contacts the other labs of each circle, needs no delay here: its `step` blocks until
    // something is due.
    let mut circles = CircleGreeter::new(home.clone());
    spawn(home, TaskSchedule::new(Duration::ZERO, Duration::ZERO), move |_| circles.step());
    let mut relay = LoginRelay::default();
    spawn(home, TaskSchedule::new(agent::STEP_INTERVAL, agent::STEP_INTERVAL), move |home| relay.step(home));
    let mut slurm_agent = None;
    spawn(home, TaskSchedule::new(agent::STEP_INTERVAL, agent::RETRY_DELAY), move |home| {
        agent::step(home, cli, &mut slurm_agent)
    });
}

fn spawn(home: &LabHome, mut schedule: TaskSchedule, mut task: impl FnMut(&LabHome) -> LabResult<()> + Send + 'static) {
    let home = home.clone();
    thread::spawn(move || {
        loop {
            let result = task(&home);
            if let Some(line) = schedule.handle(result, mutirao_os::now()) {
                log(&home, &line);
            }
            thread::sleep(schedule.deadline.since(mutirao_os::now()));
        }
    });
}

fn renew(home: &LabHome) -> LabResult<()> {
    let machine: MachineConfig = home.load()?;
    let mut request = AdmissionRequest::default();
    if machine.role == MemberRole::Master {
        renewal::renew_own(home, &machine.user, &machine.addresses())?;
        request.addresses = machine.addresses().iter().map(ToString::to_string).collect();
    } else {
        request.machine_id = Some(mutirao_lab::clones::machine_id(home));
    }
    match renewal::renew(home, machine.role, &request) {
        Ok(()) => clones::rejoin_if_clone(home, &mut home.load()?),
        // This master's membership was revoked, so shut it down, with its worker's jobs. Otherwise it would rejoin
        // the group for as long as the other masters still accept its old secret.
        Err(error @ CredentialError::Revoked) if machine.role == MemberRole::Master => {
            log(home, &error.to_string());
            home.save(&MachineConfig { is_up: false, ..machine })?;
            Ok(crate::waiting::skip_drain(home)?)
        }
        outcome => Ok(outcome.map_err(|error| format!("cannot renew the credentials: {error}"))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_lengthens_the_delay_and_is_logged_again_only_after_a_change() {
        let mut schedule = TaskSchedule::new(Duration::from_secs(1), Duration::from_secs(15));
        let runs = [Ok(()), Err("a"), Err("a"), Err("b"), Ok(()), Err("b")].map(|result| {
            let now = schedule.deadline;
            let is_logged = schedule.handle(result.map_err(Into::into), now).is_some();
            (now.since(Time::ZERO).as_secs(), is_logged)
        });
        assert_eq!(runs, [(0, false), (1, true), (16, false), (31, true), (46, false), (47, true)]);
    }
}
