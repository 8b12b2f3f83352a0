//! Records the clients' calls: one history for each setting and each lease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use super::check::{LinearizabilityStats, RecordedCall};
use super::lease::{self, check_lease};
use super::register::{self, check_setting};

/// The histories of a run, and the state that clients share while recording them.
#[derive(Default)]
pub(crate) struct HistoryRecorder {
    clock: AtomicU64,
    values: AtomicU64,
    settings: Mutex<BTreeMap<&'static str, Vec<register::RegisterCall>>>,
    leases: Mutex<BTreeMap<&'static str, Vec<lease::LeaseCall>>>,
    orphans: Mutex<BTreeSet<String>>,
    /// The number of answers of each kind.
    answers: Mutex<BTreeMap<String, u64>>,
}

impl HistoryRecorder {
    /// The next timestamp of the logical clock.
    pub(crate) fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns a new unique number.
    pub(crate) fn unique(&self) -> u64 {
        self.values.fetch_add(1, Ordering::SeqCst)
    }

    pub(crate) fn setting(&self, name: &'static str, call: register::RegisterCall) {
        self.settings.lock().expect("no holder panics").entry(name).or_default().push(call);
    }

    pub(crate) fn lease(&self, name: &'static str, call: lease::LeaseCall) {
        self.leases.lock().expect("no holder panics").entry(name).or_default().push(call);
    }

    /// Records that this holder may hold a lease without knowing it, so that any client may release that lease.
    pub(crate) fn orphan(&self, holder: &str) {
        self.orphans.lock().expect("no holder panics").insert(holder.to_owned());
    }

    pub(crate) fn is_orphan(&self, holder: &str) -> bool {
        self.orphans.lock().expect("no holder panics").contains(holder)
    }

    pub(crate) fn count(&self, answer: &str) {
        *self.answers.lock().expect("no holder panics").entry(answer.to_owned()).or_default() += 1;
    }

    pub(crate) fn answer_count(&self, answer: &str) -> u64 {
        self.answers.lock().expect("no holder panics").get(answer).copied().unwrap_or(0)
    }

    /// Formats the answer counts for display.
    pub(crate) fn answers(&self) -> String {
        let answers = self.answers.lock().expect("no holder panics");
        let words: Vec<String> = answers.iter().map(|(answer, count)| format!("{answer} {count}")).collect();
        words.join(", ")
    }

    /// Checks all histories. The error shows the first window that is not linearizable.
    pub(crate) fn check(self) -> Result<LinearizabilityStats, String> {
        let mut all = LinearizabilityStats::default();
        for (name, calls) in self.settings.into_inner().expect("no holder panics") {
            all.add(check_setting(calls).map_err(|error| format!("the setting {name}: {error}"))?);
        }
        for (name, calls) in self.leases.into_inner().expect("no holder panics") {
            all.add(check_lease(calls).map_err(|error| format!("the lease {name}: {error}"))?);
        }
        Ok(all)
    }
}

/// Builds the record of a call, with its answer if there was one.
pub(crate) fn call<O, R>(client: usize, op: O, started: u64, answer: Option<(u64, R)>) -> RecordedCall<O, R> {
    RecordedCall { client: Some(client), op, started, answer }
}
