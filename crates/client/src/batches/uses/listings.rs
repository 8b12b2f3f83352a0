//! Tells whether a job's listing of a shared directory differs from today's only in names that its batch has created or
//! removed.
//!
//! A report has only a digest of the names, and the job saw the directory at some moment between the changes of the
//! others. So those changes are replayed in the order of their times, and the digest must be that of a state on the way.
//! If it is not found, the job runs again.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;

use mutirao_wire::observation::names_digest;

/// The most states of one directory that are tried. A digest has 48 bits, so one in 2³⁰ matches by chance.
const MAX_STATES: usize = 1 << 18;

/// A name that jobs of the batch have created or removed.
pub(super) struct OwnName {
    pub name: OsString,
    /// Whether it was there before any job.
    pub was_there: bool,
    /// About when it came or went, in Unix nanoseconds.
    pub time: i64,
}

/// The digests that a listing of one directory may have had while the batch ran.
pub(super) struct DirectoryStates {
    /// In ascending order.
    digests: Vec<u64>,
    /// The place of each own name in the order of time.
    places: HashMap<OsString, usize>,
}

impl DirectoryStates {
    /// `names` are the entries that the directory has now.
    pub(super) fn new(names: &[OsString], mut own: Vec<OwnName>) -> DirectoryStates {
        own.sort_by_key(|it| it.time);
        let changed = HashSet::<_>::from_iter(own.iter().map(|it| &it.name));
        let others = names.iter().filter(|name| !changed.contains(name));
        let first = others.chain(own.iter().filter(|it| it.was_there).map(|it| &it.name));
        let mut state = names_digest(first.map(|name| name.as_encoded_bytes()));
        let steps = Vec::from_iter(own.iter().map(|it| names_digest([it.name.as_encoded_bytes()])));
        // Times are coarse, so any choice of the next few changes may have happened too.
        let width = (MAX_STATES / steps.len().max(1)).checked_ilog2().unwrap_or(0) as usize;
        let mut digests = Vec::new();
        for at in 0..=steps.len().saturating_sub(width) {
            let start = digests.len();
            digests.push(state);
            for step in steps[at..].iter().take(width) {
                for index in start..digests.len() {
                    digests.push(digests[index] ^ step);
                }
            }
            state ^= steps.get(at).copied().unwrap_or_default();
        }
        digests.sort_unstable();
        DirectoryStates { digests, places: own.into_iter().map(|it| it.name).zip(0..).collect() }
    }

    /// Whether a job may have reported this digest. That leaves out what the job itself had done to the names in `own`.
    pub(super) fn contains(&self, mut digest: u64, own: impl Iterator<Item = OsString>) -> bool {
        let mut own = Vec::from_iter(own.filter_map(|name| Some((*self.places.get(&name)?, name))));
        own.sort();
        self.digests.binary_search(&digest).is_ok()
            || own.iter().any(|(_, name)| {
                digest ^= names_digest([name.as_encoded_bytes()]);
                self.digests.binary_search(&digest).is_ok()
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_may_have_the_outputs_of_earlier_jobs_but_no_other_difference() {
        let output = |number: i64| format!("{number}.out");
        let own = (0..500).map(|time| OwnName { name: output(time).into(), was_there: false, time });
        let gone = OwnName { name: "gone".into(), was_there: true, time: 100 };
        let names = Vec::from_iter((0..500).map(output).chain(["input".to_owned()]).map(OsString::from));
        let states = DirectoryStates::new(&names, own.chain([gone]).collect());
        let seen =
            |outputs: &[i64], others: &[&str]| names_digest(outputs.iter().copied().map(output)) ^ names_digest(others);
        let none = std::iter::empty;
        assert!(states.contains(seen(&[], &["input", "gone"]), none()));
        assert!(states.contains(seen(&[0, 2, 5], &["input", "gone"]), none()));
        let without_own = Vec::from_iter((0..300).filter(|number| *number != 7));
        assert!(states.contains(seen(&without_own, &["input"]), [output(7).into()].into_iter()));
        assert!(!states.contains(seen(&[0, 1], &["gone"]), none()), "`input` is new");
        assert!(!states.contains(seen(&[0, 1], &["input", "gone", "deleted"]), none()));
    }
}
