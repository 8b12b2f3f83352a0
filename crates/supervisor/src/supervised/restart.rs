//! Decides which changes of the options need a restart of the worker, and which jobs that restart waits for. It knows
//! no clock, file or process.
//!
//! A restart waits until the worker holds no job. Until the jobs that ran at the time of the change have ended, the
//! worker takes others too, so that one long job leaves no machine idle. It takes none if the restart changes what they
//! would get.

use mutirao_sorted::SortedSet;
use mutirao_wire::Attempt;

use crate::machine::Machine;
use crate::waiting;

/// The options that apply without a restart. Those for confinement apply to the commands that start afterwards.
const TERMS_AND_LIMITS: &[&str] = &[
    "lend-hours",
    "lend-when",
    "lend-slots",
    "desktop",
    "owner",
    "slots",
    "has",
    "grace",
    "max-cache-bytes",
    "max-stop-within",
];
const CONFINEMENT: &[&str] = &["confine", "share", "guest-network", "guest-limit", "lend-unconfined", "trust-circle"];
pub(super) const ENDS: &[&str] = &["end-when-idle", "end-after"];

/// No job starts while a change of one of these is pending.
const CONCERN_JOBS: &[&str] = &["allow-exec", "services", "seal-key-file"];

/// `in_use` with those options of `wanted` that apply without a restart.
pub(super) fn reloaded(in_use: &Machine, wanted: &Machine) -> Machine {
    let is_reloadable = |name: &str| [TERMS_AND_LIMITS, CONFINEMENT, ENDS].iter().any(|list| list.contains(&name));
    let mut next = in_use.clone();
    next.worker.retain(|name, _| !is_reloadable(name));
    next.worker.extend(wanted.worker.clone().into_iter().filter(|(name, _)| is_reloadable(name)));
    next
}

/// A restart that waits for jobs.
pub(super) struct Restart {
    /// What needs it, in words for the owner.
    changes: Vec<String>,
    /// The worker takes new jobs while it holds one of these.
    open_during: Vec<Attempt>,
}

impl Restart {
    /// `None` if the worker needs no restart. `held`: its attempts at the time of the change.
    pub(super) fn new(in_use: &Machine, wanted: &Machine, held: Vec<Attempt>) -> Option<Restart> {
        let changes = changes(in_use, wanted);
        let concerns_jobs = in_use.environment != wanted.environment || differ_in(CONCERN_JOBS, in_use, wanted);
        let open_during = if concerns_jobs { Vec::new() } else { held };
        (!changes.is_empty()).then_some(Restart { changes, open_during })
    }

    /// Takes the attempts that the worker holds. Returns whether it may still accept jobs.
    pub(super) fn accepts_jobs(&mut self, held: &[Attempt]) -> bool {
        self.open_during.retain(|attempt| held.contains(attempt));
        !self.open_during.is_empty()
    }

    /// Tells the owner what the restart waits for. `None` if it may happen now.
    pub(super) fn waits_for(&self, held: &[Attempt]) -> Option<String> {
        let (awaited, meanwhile) = if self.open_during.is_empty() {
            (held, "Until then the worker takes no new jobs")
        } else {
            (&self.open_during[..], "Until then the worker takes new jobs, and it finishes those too")
        };
        if awaited.is_empty() {
            return None;
        }
        let jobs = waiting::listed(awaited.iter().map(|attempt| attempt.job_id.to_string()).collect());
        Some(format!("The restart of the worker for {} waits for {jobs}. {meanwhile}.", self.changes.join(", ")))
    }
}

/// Whether the workers of two machines differ in one of these options.
pub(super) fn differ_in(options: &[&str], old: &Machine, new: &Machine) -> bool {
    options.iter().any(|name| old.worker.get(*name) != new.worker.get(*name))
}

/// What differs for the worker.
pub(super) fn changes(old: &Machine, new: &Machine) -> Vec<String> {
    let names = SortedSet::from_iter(old.worker.keys().chain(new.worker.keys()));
    let options = names.into_iter().filter(|name| old.worker.get(*name) != new.worker.get(*name));
    let others = [
        ("the new program", !old.has_program_of(new)),
        ("the new variables", old.environment != new.environment),
        ("its master's new address", old.role != new.role || old.local_address() != new.local_address()),
        ("--name", old.shown_name() != new.shown_name()),
        ("--data-dir", old.own.get("data-dir") != new.own.get("data-dir")),
    ];
    let others = others.into_iter().filter(|(_, differs)| *differs).map(|(what, _)| what.to_owned());
    others.chain(options.map(|name| format!("--{name}"))).collect()
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;

    use super::*;

    fn machine(options: &[&str]) -> Machine {
        let worker = options.iter().map(|name| ((*name).to_owned(), vec!["1".to_owned()])).collect();
        Machine { worker, ..Machine::default() }
    }

    fn held(jobs: &[&str]) -> Vec<Attempt> {
        jobs.iter().map(|job| Attempt { job_id: JobId::new(*job).unwrap(), attempt: 1 }).collect()
    }

    fn restart_for(options: &[&str], jobs: &[&str]) -> Option<Restart> {
        let wanted = machine(options);
        Restart::new(&reloaded(&machine(&["grace"]), &wanted), &wanted, held(jobs))
    }

    #[test]
    fn terms_limits_and_confinement_need_no_restart() {
        assert!(restart_for(&["slots", "confine", "end-after"], &["a"]).is_none());
    }

    #[test]
    fn the_worker_accepts_jobs_until_the_original_ones_have_ended_and_then_drains() {
        let mut restart = restart_for(&["slots", "timeout"], &["a"]).unwrap();
        assert!(restart.accepts_jobs(&held(&["a", "b"])));
        assert_eq!(
            restart.waits_for(&held(&["a", "b"])).unwrap(),
            "The restart of the worker for --timeout waits for the job a. Until then the worker takes new jobs, and it \
             finishes those too."
        );
        assert!(!restart.accepts_jobs(&held(&["b"])));
        assert_eq!(
            restart.waits_for(&held(&["b", "c"])).unwrap(),
            "The restart of the worker for --timeout waits for the jobs b, c. Until then the worker takes no new jobs."
        );
        assert_eq!(restart.waits_for(&[]), None);
    }

    #[test]
    fn a_change_that_concerns_jobs_closes_the_worker_at_once() {
        assert!(!restart_for(&["services"], &["a"]).unwrap().accepts_jobs(&held(&["a"])));
    }
}
