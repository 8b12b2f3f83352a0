//! Keeps commands off borrowed workers whose `python3` differs in version from the local one, and tells users which
//! workers and lenders cannot run their jobs.
//!
//! Workers of this master's own lab are always eligible. So is a borrowed worker if either version is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_conventions::software::{default_python, is_needed, mismatch, needs_python, runs_default_python};
use mutirao_farm::farm::{Farm, FarmWorker};
use mutirao_loans::slots::{OfferedPython, SlotLoans};
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::cause::Cause;
use mutirao_wire::setup::{PYTHON_PREFIX, describes_python};
use mutirao_wire::software::SoftwareAdvice;
use mutirao_wire::time::Time;
use mutirao_wire::{Needs, ServerId, is_shell, quote};

use crate::borrowed_slots::queue_info_of;
use crate::matching::{Constraints, Matcher};
use crate::workloads::Workloads;

/// The maximum number of notes per workload, and of characters per note.
const MAX_NOTES: usize = 16;
const MAX_NOTE_CHARS: usize = 400;

/// A wait for an installation is reported after this time, and again after each [`INSTALL_NOTICE_INTERVAL`].
const INSTALL_NOTICE_DELAY: Duration = Duration::from_secs(2);
const INSTALL_NOTICE_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of Python and platform combinations listed in one message.
const MAX_LISTED_PLATFORMS: usize = 8;

const SOFTWARE_HINT: &str = "with --software PATH, all workers run the same version";

const PYTHON_REMEDY: &str = ". Install that version there with uv, pixi or pyenv and run `mutirao up` again, or send an \
    environment whose Python is from uv or conda with --software";

/// The known software constraints of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct SoftwareInfo {
    /// The versions of `python3` last seen on this master's own workers.
    local_pythons: BTreeSet<String>,
    /// Messages about lenders that cannot run the jobs. Lenders report this only while jobs are waiting, but the user
    /// may ask later.
    notes: BTreeSet<String>,
}

/// The resources of a worker when it is idle. A draining worker reports zero slots, so it is assumed to have enough.
pub(crate) fn nominal_resources(worker: &FarmWorker) -> FreeResources<'_> {
    let slots = worker.total_resources().slots();
    FreeResources::new(if slots > 0 { slots } else { u32::MAX }, worker.resources())
}

/// The versions of `python3` on the workers that satisfy `needs`, even if they currently take no jobs.
fn default_pythons(farm: &Farm, needs: &Needs) -> BTreeSet<String> {
    let fitting = farm.workers().filter(|worker| nominal_resources(worker).fits(needs));
    fitting.filter_map(|worker| default_python(worker.resources()?, false)).collect()
}

/// The names of the workers that run commands but lack the software in `needs`, grouped by what they have instead.
pub fn software_mismatches<'f>(farm: &'f Farm, needs: &Needs) -> BTreeMap<String, Vec<&'f str>> {
    let mut mismatches: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for worker in farm.workers() {
        let runs_commands = worker.offer("shell").is_some();
        // Our own workers, which all support checkpoints, report their software only after their first message. Skip
        // one whose list is still empty.
        let is_unreported =
            worker.resources().is_some_and(|resources| resources.checkpoints && resources.named.all().is_empty());
        if runs_commands
            && !is_unreported
            && let Some(has) = mismatch(worker.resources(), needs)
        {
            mismatches.entry(has).or_default().push(worker.name());
        }
    }
    mismatches
}

/// Whether a Python version is the only software in `needs` that a worker lacks.
fn lacks_only_python(worker: &FarmWorker, needs: &Needs) -> bool {
    let others = needs.named().iter().map(|(name, _)| name.as_str()).filter(|name| !name.starts_with(PYTHON_PREFIX));
    needs.clone().with_named(others).is_ok_and(|others| mismatch(worker.resources(), &others).is_none())
}

/// The cause code for a job whose `needs` no worker meets, and a suffix for the message. The suffix lists the workers'
/// Python versions if `needs` includes one, and is otherwise empty.
pub fn why_unmet(farm: &Farm, needs: &Needs) -> (Cause, String) {
    if !needs_python(needs) {
        return (Cause::NeedsUnmet, String::new());
    }
    let needed = || needs.named().iter().map(|(name, _)| name).filter(|name| describes_python(name.as_str()));
    let mut all_resources = farm.workers().filter_map(FarmWorker::resources);
    let has_python =
        all_resources.any(|resources| needed().all(|need| resources.named.all().iter().any(|(name, _)| name == need)));
    let cause = if has_python { Cause::NeedsUnmet } else { Cause::NoPython };
    let of_worker = |worker: &FarmWorker| {
        let names = worker.resources()?.named.all().iter().map(|(name, _)| name.as_str());
        let names = Vec::from_iter(names.filter(|name| describes_python(name)));
        names.iter().any(|name| name.starts_with(PYTHON_PREFIX)).then(|| names.join(" "))
    };
    let kinds = BTreeSet::from_iter(farm.workers().filter_map(of_worker));
    let kinds = Vec::from_iter(kinds.into_iter().take(MAX_LISTED_PLATFORMS)).join(", ");
    (cause, format!(" (the workers have: {})", if kinds.is_empty() { "no Python 3.9 or later" } else { &kinds }))
}

/// Compares the local Python versions with those of offered workers.
pub(crate) struct PythonMatcher<'a> {
    queue: &'a Queue,
    farm: &'a Farm,
    workloads: &'a Workloads,
    slots: &'a SlotLoans,
}

/// The class of a job, if it runs its worker's default `python3`.
fn class_if_python(queue: &Queue, number: JobNumber) -> Option<JobClassId> {
    let (class, service, method) = queue.class_of(number)?;
    (is_shell(service, method) && runs_default_python(&queue.params_of(number)?)).then_some(class)
}

fn listed(versions: &BTreeSet<String>) -> String {
    Vec::from_iter(versions.iter().map(String::as_str)).join(" and ")
}

impl<'a> PythonMatcher<'a> {
    fn local_versions(&self, class: JobClassId) -> BTreeSet<String> {
        let mut versions = default_pythons(self.farm, self.queue.classes().needs(class));
        if versions.is_empty() && !self.queue.classes().needs(class).is_large() {
            let in_lab = self.slots.offered_pythons().filter(|python| python.is_same_lab);
            versions = in_lab.map(|python| python.version.to_owned()).collect();
        }
        if versions.is_empty() { self.workloads[class].software.local_pythons.clone() } else { versions }
    }

    /// The Python versions of the offered workers, without those of neighbours if the job must stay in the lab.
    fn offered_for(&self, number: JobNumber) -> impl Iterator<Item = OfferedPython<'a>> + use<'a> {
        let is_lab_only = self.queue.options_of(number).is_some_and(|options| options.lab_only);
        self.slots.offered_pythons().filter(move |python| !(is_lab_only && python.is_neighbour))
    }

    /// The workers offered by lenders that must not run this job because of their Python version.
    fn excluded(&self, number: JobNumber, now: Time) -> Vec<OfferedPython<'a>> {
        let mut external = self.offered_for(number).filter(|python| !python.is_same_lab).peekable();
        let Some(class) = external.peek().and_then(|_| class_if_python(self.queue, number)) else { return Vec::new() };
        let local = self.local_versions(class);
        if local.is_empty() && !self.slots.expects_own_workers(now) {
            return Vec::new();
        }
        external.filter(|python| local.iter().all(|version| version != python.version)).collect()
    }

    /// Whether an offered worker's Python version is acceptable for this job.
    pub(crate) fn admits(&self, number: JobNumber, worker: &ServerId, now: Time) -> bool {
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
                    "{lender} cannot run these jobs on workers whose python3 is Python {version}, because yours \
                     is {local}; {SOFTWARE_HINT}"
                )
            }));
        }
        notes
    }
}

impl Constraints {
    /// Records which lenders cannot run the waiting jobs. Returns, by job class, the workers that must not get that
    /// class's next job.
    pub(crate) fn review_software(
        &mut self,
        queue: &Queue,
        farm: &Farm,
        slots: &SlotLoans,
        now: Time,
    ) -> BTreeMap<JobClassId, Vec<ServerId>> {
        let mut excluded = BTreeMap::new();
        if !slots.has_lenders() {
            return excluded;
        }
        for (class, head) in queue.ready().heads().filter(|(class, _)| queue.classes().is_command(*class)) {
            let matcher = self.matcher(queue, farm).pythons(slots);
            excluded.insert(class, matcher.excluded(head, now).iter().map(|python| python.worker.clone()).collect());
            let notes = matcher.notes(class, head, now);
            if class_if_python(queue, head).is_some() {
                self.workloads[class].software.local_pythons = matcher.local_versions(class);
            }
            let known = &mut self.workloads[class].software.notes;
            for note in notes {
                if known.len() < MAX_NOTES {
                    known.insert(note);
                }
            }
        }
        excluded
    }
}

impl<'a> Matcher<'a> {
    pub(crate) fn pythons(&self, slots: &'a SlotLoans) -> PythonMatcher<'a> {
        PythonMatcher { queue: self.queue, farm: self.farm, workloads: self.workloads, slots }
    }

    /// Advice for a job's user about missing software, or about requesting more slots. `None` if the job can never have
    /// any, so that the client need not ask again.
    pub fn advice(&self, slots: Option<&SlotLoans>, number: JobNumber, now: Time) -> Option<SoftwareAdvice> {
        let (class, service, method) = self.queue.class_of(number)?;
        let needs = self.queue.classes().needs(class);
        let runs_python = class_if_python(self.queue, number).is_some();
        let mut notes = self.workloads[class].software.notes.clone();
        let depends_on_software = runs_python || is_needed(needs) || !notes.is_empty();
        let is_command_batch = is_shell(service, method) && self.workloads[class].health.is_batch;
        if is_command_batch && let Some(slots) = self.workloads[class].footprint.suggested_slots {
            notes.insert(format!(
                "these jobs use far more cores than they have slots; reserve enough cores with --slots {slots}"
            ));
        }
        if !depends_on_software {
            return is_command_batch.then(|| SoftwareAdvice {
                notes: Vec::from_iter(notes),
                ask_again: true,
                ..SoftwareAdvice::default()
            });
        }
        for (has, names) in software_mismatches(self.farm, needs) {
            let lacks_python = self.farm.workers().any(|it| it.name() == names[0] && lacks_only_python(it, needs));
            let remedy = if lacks_python { PYTHON_REMEDY } else { "" };
            notes.insert(match names.len() - 1 {
                0 => format!("worker {} cannot run these jobs: it has {has}{remedy}", names[0]),
                more => format!("worker {} and {more} more cannot run these jobs: they have {has}{remedy}", names[0]),
            });
        }
        let mut versions = default_pythons(self.farm, needs);
        if let Some(slots) = slots {
            let matcher = self.pythons(slots);
            notes.extend(matcher.notes(class, number, now));
            let excluded = matcher.excluded(number, now);
            let admitted =
                matcher.offered_for(number).filter(|one| excluded.iter().all(|other| other.worker != one.worker));
            versions.extend(admitted.map(|python| python.version.to_owned()));
        }
        if runs_python && versions.len() > 1 {
            notes.insert(format!(
                "results may differ, because your workers run Python {}; {SOFTWARE_HINT}",
                listed(&versions)
            ));
        }
        let notes = notes.iter().take(MAX_NOTES).map(|note| quote(note, MAX_NOTE_CHARS)).collect();
        let installing = self.installation_notice(slots, class, now);
        Some(SoftwareAdvice { notes, installing, ask_again: true, ..SoftwareAdvice::default() })
    }

    /// Explains that a job is waiting because offered workers have the wrong Python version.
    pub fn why_python_mismatch(&self, slots: Option<&SlotLoans>, number: JobNumber, now: Time) -> Option<String> {
        let OfferedPython { lender, version, .. } = self.pythons(slots?).excluded(number, now).pop()?;
        Some(format!("the job cannot use the Python {version} of {lender}"))
    }

    fn installation_notice(&self, slots: Option<&SlotLoans>, class: JobClassId, now: Time) -> Option<String> {
        let needs = self.queue.classes().needs(class);
        let fetches = self.queue.fetches().filter(|(_, job, _)| job.class().workload() == class.workload());
        let waits = fetches.filter_map(|(_, job, fetch)| Some((job.assigned(now)?, fetch.is_preparing)));
        let ((worker, waited), is_preparing) = waits.max_by_key(|((_, waited), _)| *waited)?;
        if waited < INSTALL_NOTICE_DELAY || !needs.implied().conda && !needs_python(needs) {
            return None;
        }
        let name = match slots.and_then(|slots| slots.names_of(worker)) {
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
