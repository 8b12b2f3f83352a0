//! Tracks a master's batches, and the dependencies between jobs and batches.
//!
//! [`Batches`] holds the state, which is private to this module. [`BatchReader`] and [`BatchEditor`] pair it with a
//! read-only borrow of the job table, so nothing here can change a job or write to the disk. Methods return decisions
//! instead, which the queue carries out in `dependents` and `batch_requests`.

mod dependencies;
mod listing;
mod outdated;
mod output_digests;
mod owners;
mod records;
mod used_outputs;
mod versions;

use dependencies::DependencyGates;
pub(super) use dependencies::display_name;
use mutirao_state_machine::JobNumber;
pub(super) use outdated::VersionStamp;
use records::BatchTable;
pub use records::ExpiredCounts;
pub(super) use versions::VersionCounts;

use super::ids::JobIds;
use super::{JobTable, Queue};

/// The records of a master's batches, and the gates at which jobs wait for their dependencies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Batches {
    records: BatchTable,
    gates: DependencyGates,
}

/// Answers questions about batches and dependencies.
#[derive(Clone, Copy)]
pub struct BatchReader<'q> {
    records: &'q BatchTable,
    gates: &'q DependencyGates,
    table: &'q JobTable,
    ids: &'q JobIds,
    next_number: JobNumber,
}

/// Updates batch records, gates and cached digests, and decides what must happen to jobs.
pub struct BatchEditor<'q> {
    records: &'q mut BatchTable,
    gates: &'q mut DependencyGates,
    table: &'q JobTable,
    ids: &'q JobIds,
    next_number: JobNumber,
}

impl BatchEditor<'_> {
    fn reader(&self) -> BatchReader<'_> {
        let BatchEditor { records, gates, table, ids, next_number } = self;
        BatchReader { records, gates, table, ids, next_number: *next_number }
    }
}

impl Queue {
    #[inline]
    pub fn batches(&self) -> BatchReader<'_> {
        let Batches { records, gates } = &self.batches;
        BatchReader { records, gates, table: &self.table, ids: &self.ids, next_number: self.next_number }
    }

    #[inline]
    pub fn batches_mut(&mut self) -> BatchEditor<'_> {
        let Batches { records, gates } = &mut self.batches;
        BatchEditor { records, gates, table: &self.table, ids: &self.ids, next_number: self.next_number }
    }
}
