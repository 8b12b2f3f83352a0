//! An in-memory index of where each job's live records are in the log. It uses 32 bytes per job.
//!
//! A job has up to two *live* records: its *put*, which holds the specification, and its latest state. A *segment* is
//! one file of the log.

use std::collections::BTreeMap;

use mutirao_state_machine::JobNumber;

/// The index is not compacted until it has more than this many entries of removed jobs.
const MIN_DEAD_TO_SHRINK: usize = 1024;

/// The location of a record in the log. A `len` of 0 means that there is no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) struct RecordLocation {
    pub(super) segment: u32,
    /// The offset in the segment.
    pub(super) at: u32,
    /// The length in bytes.
    pub(super) len: u32,
}

/// The locations of a job's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) struct JobLocations {
    /// The record that contains the job's specification.
    pub(super) put: RecordLocation,
    /// The record with the job's latest state, if there is one.
    pub(super) state: RecordLocation,
}

#[derive(Clone, Copy, Debug)]
struct JobIndexEntry {
    number: JobNumber,
    /// A `put` location of length 0 marks a removed job.
    locations: JobLocations,
}

impl JobIndexEntry {
    fn is_live(&self) -> bool {
        self.locations.put.len > 0
    }
}

/// An index of all stored jobs.
///
/// The index is a sorted vector rather than a map, because job numbers arrive in ascending order. A million jobs take
/// 32 MB.
#[derive(Clone, Debug, Default)]
pub(super) struct JobIndex {
    entries: Vec<JobIndexEntry>,
    dead: usize,
    /// Bytes of live records in each segment.
    live: BTreeMap<u32, u64>,
}

impl JobIndex {
    /// The locations of a job's records, or `None` if the job is not stored.
    pub(super) fn get(&self, number: JobNumber) -> Option<JobLocations> {
        let at = self.find(number).ok()?;
        Some(self.entries[at].locations).filter(|locations| locations.put.len > 0)
    }

    /// Sets the locations of a job's records; `None` removes the job. Returns the previous value, which can be used to
    /// undo the change.
    pub(super) fn set(&mut self, number: JobNumber, locations: Option<JobLocations>) -> Option<JobLocations> {
        let before = self.get(number);
        for location in before.iter().flat_map(|locations| [locations.put, locations.state]) {
            self.update_live_bytes(location, false);
        }
        for location in locations.iter().flat_map(|locations| [locations.put, locations.state]) {
            self.update_live_bytes(location, true);
        }
        match (self.find(number), locations) {
            (Ok(at), locations) => {
                self.dead = self.dead + usize::from(before.is_some()) - usize::from(locations.is_some());
                self.entries[at].locations = locations.unwrap_or_default();
            }
            (Err(at), Some(locations)) => self.entries.insert(at, JobIndexEntry { number, locations }),
            (Err(_), None) => {}
        }
        before
    }

    /// The total size of all live records.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live.values().sum()
    }

    /// Bytes of the live records in a segment.
    pub(super) fn live_bytes_of(&self, segment: u32) -> u64 {
        self.live.get(&segment).copied().unwrap_or(0)
    }

    /// Frees the memory of removed jobs. Cheap on average.
    pub(super) fn shrink(&mut self) {
        if self.dead > MIN_DEAD_TO_SHRINK && self.dead > self.entries.len() / 2 {
            self.entries.retain(JobIndexEntry::is_live);
            self.dead = 0;
            if self.entries.capacity() / 4 > self.entries.len() {
                self.entries.shrink_to(self.entries.len() * 2);
            }
        }
    }

    fn find(&self, number: JobNumber) -> Result<usize, usize> {
        // Most look-ups are for new jobs, and a new job goes to the end.
        match self.entries.last() {
            Some(last) if number > last.number => Err(self.entries.len()),
            _ => self.entries.binary_search_by_key(&number, |entry| entry.number),
        }
    }

    fn update_live_bytes(&mut self, location: RecordLocation, is_added: bool) {
        let live = self.live.entry(location.segment).or_default();
        if is_added {
            *live += u64::from(location.len);
        } else {
            *live -= u64::from(location.len);
        }
        if *live == 0 {
            self.live.remove(&location.segment);
        }
    }

    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert!(self.entries.windows(2).all(|pair| pair[0].number < pair[1].number));
        assert_eq!(self.entries.iter().filter(|entry| !entry.is_live()).count(), self.dead);
        let mut live = BTreeMap::<u32, u64>::new();
        for location in self.entries.iter().flat_map(|entry| [entry.locations.put, entry.locations.state]) {
            if location.len > 0 {
                *live.entry(location.segment).or_default() += u64::from(location.len);
            }
        }
        assert_eq!(live, self.live);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn locations_at(segment: u32, at: u32, state: u32) -> JobLocations {
        JobLocations {
            put: RecordLocation { segment, at, len: 60 },
            state: RecordLocation { segment: segment + 1, at, len: state },
        }
    }

    #[test]
    fn a_job_takes_32_bytes() {
        assert_eq!(size_of::<JobIndexEntry>(), 32);
    }

    #[test]
    fn removed_jobs_free_their_memory() {
        let mut index = JobIndex::default();
        for number in 0..100_000 {
            index.set(JobNumber(number), Some(locations_at(1, number as u32, 0)));
        }
        for number in 0..99_990 {
            index.set(JobNumber(number), None);
            index.shrink();
        }
        index.check_invariants();
        assert_eq!((index.live_bytes(), index.live_bytes_of(1), index.live_bytes_of(2)), (600, 600, 0));
        assert!(index.entries.capacity() <= 4 * MIN_DEAD_TO_SHRINK, "{}", index.entries.capacity());
        assert_eq!(index.get(JobNumber(99_995)), Some(locations_at(1, 99_995, 0)));
    }

    proptest! {
        #[test]
        fn the_index_behaves_like_a_map_and_changes_can_be_undone(
            steps in proptest::collection::vec((0..40u64, proptest::option::of((0..3u32, 0..9u32, 0..5u32))), 0..200),
        ) {
            let mut index = JobIndex::default();
            let mut model = BTreeMap::new();
            let mut undo = Vec::new();
            for (number, change) in steps {
                let number = JobNumber(number);
                let change = change.map(|(segment, at, state)| locations_at(segment, at, state));
                let before = match change {
                    Some(locations) => model.insert(number, locations),
                    None => model.remove(&number),
                };
                prop_assert_eq!(index.set(number, change), before);
                undo.push((number, before));
                index.check_invariants();
            }
            for number in (0..40).map(JobNumber) {
                prop_assert_eq!(index.get(number), model.get(&number).copied());
            }
            for (number, before) in undo.into_iter().rev() {
                index.set(number, before);
            }
            index.check_invariants();
            prop_assert_eq!(index.live_bytes(), 0);
            prop_assert!((0..40).all(|number| index.get(JobNumber(number)).is_none()));
        }
    }
}
