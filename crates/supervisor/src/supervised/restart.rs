//! Decides which option changes require restarting the worker, and which jobs that restart waits for. This module does
//! no I/O.
//!
//! A restart waits until the worker holds no jobs. While jobs from the time of the change are still running, the worker
//! keeps accepting others, so that one long job does not leave the machine idle. It accepts no new jobs if the changed
//! options affect how jobs run.

use std::collections::BTreeSet;

use mutirao_wire::Attempt;

use crate::machine::MachineConfig;
use crate::waiting;

/// The options that apply without a restart. Sandbox options apply to commands that start afterwards.
const POLICY_OPTIONS: &[&str] = &[
    "lend-hours",
    "lend-when",
    "lend-slots",
    "desktop",
    "owner",
    "slots",
    "has",
    "detect-gpus",
    "use-busy-gpus",
    "grace",
    "max-cache-bytes",
    "max-stop-within",
];
const SANDBOX_OPTIONS: &[&str] =
    &["confine", "share", "guest-network", "guest-limit", "lend-unconfined", "trust-circle"];
pub(super) const LIFETIME_OPTIONS: &[&str] = &["end-when-idle", "end-after"];

/// The options that affect how jobs run. No job starts while a change to one of them is pending.
const JOB_AFFECTING_OPTIONS: &[&str] = &["allow-exec", "services", "seal-key-file"];

/// Returns `in_use`, updated with the options from `wanted` that can be applied without a restart.
pub(super) fn with_reloadable_options(in_use: &MachineConfig, wanted: &MachineConfig) -> MachineConfig {
    let is_reloadable =
        |name: &str| [POLICY_OPTIONS, SANDBOX_OPTIONS, LIFETIME_OPTIONS].iter().any(|list| list.contains(&name));
    let mut next = in_use.clone();
    next.worker.retain(|name, _| !is_reloadable(name));
    next.worker.extend(wanted.worker.clone().into_iter().filter(|(name, _)| is_reloadable(name)));
    next
}

/// A worker restart that is waiting for jobs to finish.
pub(super) struct PendingRestart {
    /// The changes that require the restart, described for the owner.
    changes: Vec<String>,
    /// The attempts that the worker held when the options changed. It keeps accepting new jobs as long as it holds one
    /// of them.
    initial_attempts: Vec<Attempt>,
}

impl PendingRestart {
    /// Returns `None` if no restart is needed. `held` lists the worker's attempts at the time of the change.
    pub(super) fn new(in_use: &MachineConfig, wanted: &MachineConfig, held: Vec<Attempt>) -> Option<PendingRestart> {
        let changes = changes(in_use, wanted);
        let affects_jobs =
            in_use.environment != wanted.environment || options_differ(JOB_AFFECTING_OPTIONS, in_use, wanted);
        let initial_attempts = if affects_jobs { Vec::new() } else { held };
        (!changes.is_empty()).then_some(PendingRestart { changes, initial_attempts })
    }

    /// Whether the worker may still accept jobs, given the attempts that it currently holds.
    pub(super) fn accepts_jobs(&mut self, held: &[Attempt]) -> bool {
        self.initial_attempts.retain(|attempt| held.contains(attempt));
        !self.initial_attempts.is_empty()
    }

    /// Describes the jobs that the restart is waiting for. Returns `None` if it can proceed.
    pub(super) fn wait_reason(&self, held: &[Attempt]) -> Option<String> {
        let (awaited, meanwhile) = if self.initial_attempts.is_empty() {
            (held, "Until then the worker takes no new jobs")
        } else {
            (&self.initial_attempts[..], "Until then the worker takes new jobs, which also delay the restart")
        };
        if awaited.is_empty() {
            return None;
        }
        let jobs = waiting::describe_jobs(awaited.iter().map(|attempt| attempt.job_id.to_string()).collect());
        Some(format!("The worker must restart to use {}, and waits for {jobs}. {meanwhile}.", self.changes.join(", ")))
    }
}

/// Whether any of these worker options differs between two configurations.
pub(super) fn options_differ(options: &[&str], old: &MachineConfig, new: &MachineConfig) -> bool {
    options.iter().any(|name| old.worker.get(*name) != new.worker.get(*name))
}

/// Describes the differences between two configurations that affect the worker.
pub(super) fn changes(old: &MachineConfig, new: &MachineConfig) -> Vec<String> {
    let names = BTreeSet::from_iter(old.worker.keys().chain(new.worker.keys()));
    let options = names.into_iter().filter(|name| old.worker.get(*name) != new.worker.get(*name));
    let others = [
        ("the new program", !old.has_same_executable(new)),
        ("the new variables", old.environment != new.environment),
        ("its master's new address", old.role != new.role || old.local_address() != new.local_address()),
        ("its new membership", old.machine_user != new.machine_user),
        ("--name", old.display_name() != new.display_name()),
        ("--data-dir", old.up_options.get("data-dir") != new.up_options.get("data-dir")),
    ];
    let others = others.into_iter().filter(|(_, differs)| *differs).map(|(what, _)| what.to_owned());
    others.chain(options.map(|name| format!("--{name}"))).collect()
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;

    use super::*;

    fn machine(options: &[&str]) -> MachineConfig {
        let worker = options.iter().map(|name| ((*name).to_owned(), vec!["1".to_owned()])).collect();
        MachineConfig { worker, ..MachineConfig::default() }
    }

    fn held(jobs: &[&str]) -> Vec<Attempt> {
        jobs.iter().map(|job| Attempt { job_id: JobId::new(*job).unwrap(), attempt: 1 }).collect()
    }

    fn restart_for(options: &[&str], jobs: &[&str]) -> Option<PendingRestart> {
        let wanted = machine(options);
        PendingRestart::new(&with_reloadable_options(&machine(&["grace"]), &wanted), &wanted, held(jobs))
    }

    #[test]
    fn policy_limit_and_sandbox_options_need_no_restart() {
        assert!(restart_for(&["slots", "confine", "end-after"], &["a"]).is_none());
    }

    #[test]
    fn the_worker_accepts_jobs_until_the_original_ones_have_ended_and_then_drains() {
        let mut restart = restart_for(&["slots", "timeout"], &["a"]).unwrap();
        assert!(restart.accepts_jobs(&held(&["a", "b"])));
        assert_eq!(
            restart.wait_reason(&held(&["a", "b"])).unwrap(),
            "The worker must restart to use --timeout, and waits for the job a. Until then the worker takes new \
             jobs, which also delay the restart."
        );
        assert!(!restart.accepts_jobs(&held(&["b"])));
        assert_eq!(
            restart.wait_reason(&held(&["b", "c"])).unwrap(),
            "The worker must restart to use --timeout, and waits for the jobs b, c. Until then the worker \
             takes no new jobs."
        );
        assert_eq!(restart.wait_reason(&[]), None);
    }

    #[test]
    fn a_change_that_affects_jobs_drains_the_worker_immediately() {
        assert!(!restart_for(&["services"], &["a"]).unwrap().accepts_jobs(&held(&["a"])));
    }
}
