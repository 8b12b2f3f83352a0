//! The supervisor's periodic work: renewing credentials, greeting the members of circles, and Slurm's agent and relay.
//!
//! Each task has a thread, because it may block on the network. The threads end with the process.

use std::thread;
use std::time::Duration;

use mutirao_lab::admission::Request;
use mutirao_lab::circles::Rounds;
use mutirao_lab::home::Home;
use mutirao_lab::renewal::{self, RENEW_EVERY};
use mutirao_lab::roster::Role;
use mutirao_lab::{CredentialError, Outcome};
use mutirao_wire::time::Time;

use crate::log_file::{ErrorFilter, log};
use crate::machine::Machine;
use crate::slurm::agent;
use crate::slurm::relay::Relay;
use crate::{Cli, clones};

/// Decides when a task runs again, and which of its errors are logged. Pauses count from the end of a run.
#[derive(Default)]
struct Schedule {
    after_success: Duration,
    after_error: Duration,
    deadline: Time,
    errors: ErrorFilter,
}

impl Schedule {
    fn new(after_success: Duration, after_error: Duration) -> Schedule {
        Schedule { after_success, after_error, ..Schedule::default() }
    }

    /// Takes the result of a run. Returns a line for the log.
    fn handle(&mut self, result: Outcome<()>, now: Time) -> Option<String> {
        self.deadline = now + if result.is_ok() { self.after_success } else { self.after_error };
        self.errors.begin_round();
        self.errors.report(&result.err()?)
    }
}

/// Starts all tasks. Each runs at once.
pub(crate) fn start(home: &Home, cli: Cli) {
    spawn(home, Schedule::new(RENEW_EVERY, RENEW_EVERY), renew);
    spawn(home, Schedule::new(RENEW_EVERY, RENEW_EVERY), renewal::renew_neighbours);
    // This one has a schedule of its own, and blocks until something is due.
    let mut circles = Rounds::new(home.clone());
    spawn(home, Schedule::new(Duration::ZERO, Duration::ZERO), move |_| circles.step());
    let mut relay = Relay::default();
    spawn(home, Schedule::new(agent::STEP, agent::STEP), move |home| relay.step(home));
    let mut kept = None;
    spawn(home, Schedule::new(agent::STEP, agent::STEP_AFTER_ERROR), move |home| agent::step(home, cli, &mut kept));
}

fn spawn(home: &Home, mut schedule: Schedule, mut task: impl FnMut(&Home) -> Outcome<()> + Send + 'static) {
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

fn renew(home: &Home) -> Outcome<()> {
    let machine: Machine = home.load()?;
    let mut request = Request::default();
    if machine.role == Role::Master {
        renewal::renew_own(home, &machine.user, &machine.addresses())?;
        request.addresses = machine.addresses().iter().map(ToString::to_string).collect();
    } else {
        request.place = Some(mutirao_lab::clones::place(home));
    }
    match renewal::renew(home, machine.role, &request) {
        Ok(()) => clones::separate_if_told(home, &mut home.load()?),
        // Its secret is accepted for a moment longer, so it would join the group again.
        Err(error @ CredentialError::Revoked) if machine.role == Role::Master => {
            log(home, &error.to_string());
            home.save(&Machine { is_up: false, ..machine })
        }
        outcome => Ok(outcome.map_err(|error| format!("cannot renew the credentials: {error}"))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_lengthens_the_pause_and_is_logged_again_only_after_a_change() {
        let mut schedule = Schedule::new(Duration::from_secs(1), Duration::from_secs(15));
        let runs = [Ok(()), Err("a"), Err("a"), Err("b"), Ok(()), Err("b")].map(|result| {
            let now = schedule.deadline;
            let is_logged = schedule.handle(result.map_err(Into::into), now).is_some();
            (now.since(Time::ZERO).as_secs(), is_logged)
        });
        assert_eq!(runs, [(0, false), (1, true), (16, false), (31, true), (46, false), (47, true)]);
    }
}
