//! Keeps commands from helpers whose `python3` is another version than at home, and advises users on who cannot help with
//! their jobs.
//!
//! The workers of the own lab always get such commands. So does a helper if its version or that at home is not known.

use std::time::Duration;

use mutirao_farm::farm::Farm;
use mutirao_loans::slots::{OfferedPython, Slots};
use mutirao_queue::queue::{Pair, Queue};
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::setup::needs_python;
use mutirao_wire::software::{Advice, is_needed, runs_usual_python};
use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, conda, is_shell, quote};

use super::slots::lane_of;
use super::subjects::Waits;

/// The most notes about one kind of work, and the most characters of each.
const MAX_NOTES: usize = 16;
const MAX_NOTE: usize = 400;

/// After this time a wait for an installation is told, and again after each further [`TOLD_EVERY`].
const TOLD_AFTER: Duration = Duration::from_secs(2);
const TOLD_EVERY: Duration = Duration::from_secs(30);

const CURE: &str = "with --conda FILE, all workers run the same one";

/// Compares the Pythons at home with those of helpers.
pub(super) struct Pythons<'a> {
    pub(super) queue: &'a Queue,
    pub(super) farm: &'a Farm,
    pub(super) slots: &'a Slots,
}

/// The pair of a job, if it runs the `python3` of its worker.
fn pair_with_python(queue: &Queue, number: JobNumber) -> Option<Pair> {
    let (pair, service, method) = queue.pair_of(number)?;
    (is_shell(service, method) && runs_usual_python(&queue.params_of(number)?)).then_some(pair)
}

fn listed(versions: &SortedSet<String>) -> String {
    Vec::from_iter(versions.iter().map(String::as_str)).join(" and ")
}

impl<'a> Pythons<'a> {
    fn at_home(&self, pair: Pair) -> SortedSet<String> {
        let mut versions = self.farm.usual_pythons(self.queue.needs_of(pair));
        if versions.is_empty() && !self.queue.needs_of(pair).is_large() {
            let in_lab = self.slots.offered_pythons().filter(|python| python.is_of_own_lab);
            versions = in_lab.map(|python| python.version.to_owned()).collect();
        }
        if versions.is_empty() { self.queue.software(pair).home_pythons.clone() } else { versions }
    }

    /// The offered workers that must not get a job.
    fn barred(&self, number: JobNumber, now: Time) -> Vec<OfferedPython<'a>> {
        let mut foreign = self.slots.offered_pythons().filter(|python| !python.is_of_own_lab).peekable();
        let Some(pair) = foreign.peek().and_then(|_| pair_with_python(self.queue, number)) else { return Vec::new() };
        let home = self.at_home(pair);
        if home.is_empty() && !self.slots.expects_own_workers(now) {
            return Vec::new();
        }
        foreign.filter(|python| home.iter().all(|version| version != python.version)).collect()
    }

    /// Whether an offered worker may get a job.
    pub(super) fn admit(&self, number: JobNumber, worker: &ServerId, now: Time) -> bool {
        self.barred(number, now).iter().all(|python| python.worker != worker)
    }

    /// Which lenders cannot help with a job.
    fn notes(&self, pair: Pair, number: JobNumber, now: Time) -> Vec<String> {
        let lane = lane_of(self.queue, pair);
        if lane.is_local {
            return Vec::new();
        }
        let mut notes = if is_needed(&lane.needs) { self.slots.misfits(&lane) } else { Vec::new() };
        let barred = self.barred(number, now);
        let home = if barred.is_empty() { String::new() } else { listed(&self.at_home(pair)) };
        if !home.is_empty() {
            notes.extend(barred.iter().map(|OfferedPython { lender, version, .. }| {
                format!("{lender} cannot help where python3 is Python {version}, because yours is {home}; {CURE}")
            }));
        }
        notes
    }
}

/// Remembers who cannot help with the jobs that wait. Returns the workers that must not get the next job of each lane,
/// by the index of its pair.
pub(super) fn review(queue: &mut Queue, farm: &Farm, slots: &Slots, now: Time) -> SortedMap<usize, Vec<ServerId>> {
    let mut barred = SortedMap::new();
    if !slots.has_lenders() {
        return barred;
    }
    for (pair, head) in Vec::from_iter(queue.heads().filter(|(pair, _)| queue.method_of(*pair).0.as_str() == "shell")) {
        let pythons = Pythons { queue, farm, slots };
        barred.insert(pair.index(), pythons.barred(head, now).iter().map(|python| python.worker.clone()).collect());
        let notes = pythons.notes(pair, head, now);
        if pair_with_python(queue, head).is_some() {
            queue.software_mut(pair).home_pythons = pythons.at_home(pair);
        }
        let known = &mut queue.software_mut(pair).notes;
        for note in notes {
            if known.len() < MAX_NOTES {
                known.insert(note);
            }
        }
    }
    barred
}

impl Waits<'_> {
    /// What the user of a job should know about software and slots. `None` if there will never be anything.
    pub(super) fn advice(&self, number: JobNumber, now: Time) -> Option<Advice> {
        let (pair, service, method) = self.queue.pair_of(number)?;
        let needs = self.queue.needs_of(pair);
        let runs_python = pair_with_python(self.queue, number).is_some();
        let mut notes = self.queue.software(pair).notes.clone();
        let depends_on_software = runs_python || is_needed(needs) || !notes.is_empty();
        let is_command_batch = is_shell(service, method) && self.queue.is_batch(pair);
        if is_command_batch && let Some(slots) = self.queue.suggested_slots(pair) {
            notes.insert(format!(
                "these jobs use far more cores than they have slots; give each its cores with --slots {slots}"
            ));
        }
        if !depends_on_software {
            return is_command_batch.then(|| Advice {
                notes: Vec::from_iter(notes),
                installing: None,
                ask_again: true,
            });
        }
        for (has, names) in self.farm.misfits(needs) {
            notes.insert(match names.len() - 1 {
                0 => format!("worker {} cannot help: it has {has}", names[0]),
                more => format!("worker {} and {more} more cannot help: they have {has}", names[0]),
            });
        }
        let mut versions = self.farm.usual_pythons(needs);
        if let Some(slots) = self.slots.as_deref() {
            let pythons = Pythons { queue: self.queue, farm: self.farm, slots };
            notes.extend(pythons.notes(pair, number, now));
            let barred = pythons.barred(number, now);
            let admitted = slots.offered_pythons().filter(|one| barred.iter().all(|other| other.worker != one.worker));
            versions.extend(admitted.map(|python| python.version.to_owned()));
        }
        if runs_python && versions.len() > 1 {
            notes.insert(format!("results may differ, because your workers run Python {}; {CURE}", listed(&versions)));
        }
        let notes = notes.iter().take(MAX_NOTES).map(|note| quote(note, MAX_NOTE)).collect();
        Some(Advice { notes, installing: self.installing(pair, now), ask_again: true })
    }

    /// Why a job waits, if offered workers are kept from it.
    pub(super) fn why_barred(&self, number: JobNumber) -> Option<String> {
        let pythons = Pythons { queue: self.queue, farm: self.farm, slots: self.slots.as_deref()? };
        let OfferedPython { lender, version, .. } = pythons.barred(number, self.own.now).pop()?;
        Some(format!("it does not go to the Python {version} of {lender}"))
    }

    fn installing(&self, pair: Pair, now: Time) -> Option<String> {
        let needs = self.queue.needs_of(pair);
        let (worker, waited, is_preparing) = self.queue.longest_wait(pair, now)?;
        if waited < TOLD_AFTER || !needs.has_name(conda::NEED) && !needs_python(needs) {
            return None;
        }
        let name = match self.slots.as_deref().and_then(|slots| slots.names_of(worker)) {
            Some((name, owner)) => format!("{name} of {owner}"),
            None => self.farm.name_of(worker).to_owned(),
        };
        let step = if is_preparing { "installing" } else { "receiving" };
        Some(match waited.as_secs() - waited.as_secs() % TOLD_EVERY.as_secs() {
            0 => format!("worker {name} is {step} the packages"),
            seconds => format!("worker {name} is still {step} the packages, after {seconds} s"),
        })
    }
}
