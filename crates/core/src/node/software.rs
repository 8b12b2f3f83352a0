//! Keeps commands off borrowed workers whose `python3` differs in version from the local one, and tells users which
//! workers and lenders cannot run their jobs.
//!
//! Workers of this master's own lab are always eligible. So is a borrowed worker if either version is unknown.

use std::time::Duration;

use mutirao_conventions::software::{is_needed, needs_python, runs_default_python};
use mutirao_farm::farm::Farm;
use mutirao_loans::slots::{OfferedPython, SlotLoans};
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::software::SoftwareAdvice;
use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, conda, is_shell, quote};

use super::slots::queue_info_of;
use super::subjects::WaitExplainer;

/// The maximum number of notes per workload, and of characters per note.
const MAX_NOTES: usize = 16;
const MAX_NOTE_CHARS: usize = 400;

/// A wait for an installation is reported after this time, and again after each [`INSTALL_NOTICE_INTERVAL`].
const INSTALL_NOTICE_DELAY: Duration = Duration::from_secs(2);
const INSTALL_NOTICE_INTERVAL: Duration = Duration::from_secs(30);

const CONDA_HINT: &str = "with --conda FILE, all workers run the same one";

/// Compares the local Python versions with those of offered workers.
pub(super) struct PythonMatcher<'a> {
    pub(super) queue: &'a Queue,
    pub(super) farm: &'a Farm,
    pub(super) slots: &'a SlotLoans,
}

/// The class of a job, if it runs its worker's default `python3`.
fn class_if_python(queue: &Queue, number: JobNumber) -> Option<JobClassId> {
    let (class, service, method) = queue.class_of(number)?;
    (is_shell(service, method) && runs_default_python(&queue.params_of(number)?)).then_some(class)
}

fn listed(versions: &SortedSet<String>) -> String {
    Vec::from_iter(versions.iter().map(String::as_str)).join(" and ")
}

impl<'a> PythonMatcher<'a> {
    fn local_versions(&self, class: JobClassId) -> SortedSet<String> {
        let mut versions = self.farm.default_pythons(self.queue.needs_of(class));
        if versions.is_empty() && !self.queue.needs_of(class).is_large() {
            let in_lab = self.slots.offered_pythons().filter(|python| python.is_same_lab);
            versions = in_lab.map(|python| python.version.to_owned()).collect();
        }
        if versions.is_empty() { self.queue.software(class).local_pythons.clone() } else { versions }
    }

    /// The workers offered by lenders that must not run this job because of their Python version.
    fn excluded(&self, number: JobNumber, now: Time) -> Vec<OfferedPython<'a>> {
        let mut external = self.slots.offered_pythons().filter(|python| !python.is_same_lab).peekable();
        let Some(class) = external.peek().and_then(|_| class_if_python(self.queue, number)) else { return Vec::new() };
        let local = self.local_versions(class);
        if local.is_empty() && !self.slots.expects_own_workers(now) {
            return Vec::new();
        }
        external.filter(|python| local.iter().all(|version| version != python.version)).collect()
    }

    /// Whether an offered worker's Python version is acceptable for this job.
    pub(super) fn admits(&self, number: JobNumber, worker: &ServerId, now: Time) -> bool {
        self.excluded(number, now).iter().all(|python| python.worker != worker)
    }

    /// Messages about the lenders that cannot run a job.
    fn notes(&self, class: JobClassId, number: JobNumber, now: Time) -> Vec<String> {
        let ready_queue = queue_info_of(self.queue, class);
        if ready_queue.is_local {
            return Vec::new();
        }
        let mut notes =
            if is_needed(&ready_queue.needs) { self.slots.software_mismatches(&ready_queue) } else { Vec::new() };
        let excluded = self.excluded(number, now);
        let local = if excluded.is_empty() { String::new() } else { listed(&self.local_versions(class)) };
        if !local.is_empty() {
            notes.extend(excluded.iter().map(|OfferedPython { lender, version, .. }| {
                format!(
                    "{lender} cannot help where python3 is Python {version}, because yours is {local}; {CONDA_HINT}"
                )
            }));
        }
        notes
    }
}

/// Records which lenders cannot run the waiting jobs. Returns, by job class index, the workers that must not get that
/// class's next job.
pub(super) fn review(queue: &mut Queue, farm: &Farm, slots: &SlotLoans, now: Time) -> SortedMap<usize, Vec<ServerId>> {
    let mut excluded = SortedMap::new();
    if !slots.has_lenders() {
        return excluded;
    }
    for (class, head) in
        Vec::from_iter(queue.heads().filter(|(class, _)| queue.method_of(*class).0.as_str() == "shell"))
    {
        let matcher = PythonMatcher { queue, farm, slots };
        excluded
            .insert(class.index(), matcher.excluded(head, now).iter().map(|python| python.worker.clone()).collect());
        let notes = matcher.notes(class, head, now);
        if class_if_python(queue, head).is_some() {
            queue.software_mut(class).local_pythons = matcher.local_versions(class);
        }
        let known = &mut queue.software_mut(class).notes;
        for note in notes {
            if known.len() < MAX_NOTES {
                known.insert(note);
            }
        }
    }
    excluded
}

impl WaitExplainer<'_> {
    /// Advice for a job's user about software and slots. `None` if there will never be any.
    pub(super) fn advice(&self, number: JobNumber, now: Time) -> Option<SoftwareAdvice> {
        let (class, service, method) = self.queue.class_of(number)?;
        let needs = self.queue.needs_of(class);
        let runs_python = class_if_python(self.queue, number).is_some();
        let mut notes = self.queue.software(class).notes.clone();
        let depends_on_software = runs_python || is_needed(needs) || !notes.is_empty();
        let is_command_batch = is_shell(service, method) && self.queue.is_batch(class);
        if is_command_batch && let Some(slots) = self.queue.suggested_slots(class) {
            notes.insert(format!(
                "these jobs use far more cores than they have slots; give each its cores with --slots {slots}"
            ));
        }
        if !depends_on_software {
            return is_command_batch.then(|| SoftwareAdvice {
                notes: Vec::from_iter(notes),
                installing: None,
                ask_again: true,
            });
        }
        for (has, names) in self.farm.software_mismatches(needs) {
            notes.insert(match names.len() - 1 {
                0 => format!("worker {} cannot help: it has {has}", names[0]),
                more => format!("worker {} and {more} more cannot help: they have {has}", names[0]),
            });
        }
        let mut versions = self.farm.default_pythons(needs);
        if let Some(slots) = self.slots.as_deref() {
            let matcher = PythonMatcher { queue: self.queue, farm: self.farm, slots };
            notes.extend(matcher.notes(class, number, now));
            let excluded = matcher.excluded(number, now);
            let admitted =
                slots.offered_pythons().filter(|one| excluded.iter().all(|other| other.worker != one.worker));
            versions.extend(admitted.map(|python| python.version.to_owned()));
        }
        if runs_python && versions.len() > 1 {
            notes.insert(format!(
                "results may differ, because your workers run Python {}; {CONDA_HINT}",
                listed(&versions)
            ));
        }
        let notes = notes.iter().take(MAX_NOTES).map(|note| quote(note, MAX_NOTE_CHARS)).collect();
        Some(SoftwareAdvice { notes, installing: self.installation_notice(class, now), ask_again: true })
    }

    /// Explains that a job is waiting because offered workers have the wrong Python version.
    pub(super) fn why_python_mismatch(&self, number: JobNumber) -> Option<String> {
        let matcher = PythonMatcher { queue: self.queue, farm: self.farm, slots: self.slots.as_deref()? };
        let OfferedPython { lender, version, .. } = matcher.excluded(number, self.own.now).pop()?;
        Some(format!("it does not go to the Python {version} of {lender}"))
    }

    fn installation_notice(&self, class: JobClassId, now: Time) -> Option<String> {
        let needs = self.queue.needs_of(class);
        let (worker, waited, is_preparing) = self.queue.longest_fetch(class, now)?;
        if waited < INSTALL_NOTICE_DELAY || !needs.has_name(conda::NEED) && !needs_python(needs) {
            return None;
        }
        let name = match self.slots.as_deref().and_then(|slots| slots.names_of(worker)) {
            Some((name, owner)) => format!("{name} of {owner}"),
            None => self.farm.name_of(worker).to_owned(),
        };
        let step = if is_preparing { "installing" } else { "receiving" };
        Some(match waited.as_secs() - waited.as_secs() % INSTALL_NOTICE_INTERVAL.as_secs() {
            0 => format!("worker {name} is {step} the packages"),
            seconds => format!("worker {name} is still {step} the packages, after {seconds} s"),
        })
    }
}
