//! The traits through which the event loop uses the job store and the consensus group's store.

use std::io;

use mutirao_core::Input;
use mutirao_state_machine::{GroupWrite, GroupWriteSeq, JobWrite, WriteSeq};
pub use mutirao_store::group::GroupNote;
use mutirao_store::group::{GroupStore, GroupWriter};
pub use mutirao_store::jobs::StoreNote;
use mutirao_store::jobs::{JobStore, JobWriter};

/// Reports the result of job writes to the event loop, from any thread. Never blocks. Does nothing once the loop has
/// ended.
pub type TellStored = Box<dyn Fn(StoreNote) + Send>;

/// A job store that is not started yet. The event loop starts it with the node.
pub trait JobsAtRest: Send {
    /// Starts the store.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned, in which case the node does not start.
    fn start(self: Box<Self>, notify: TellStored) -> io::Result<Box<dyn Jobs>>;
}

/// A running job store. Dropping it flushes the queued writes, subject to a timeout.
pub trait Jobs: Send {
    /// Queues a write. Never blocks. Tickets are consecutive.
    fn push(&mut self, seq: WriteSeq, write: Box<JobWrite>);
    /// Makes all queued writes durable, as one batch. Never blocks. Called at most once per turn of the event loop.
    fn flush(&mut self);
}

impl JobsAtRest for JobStore {
    fn start(self: Box<Self>, notify: TellStored) -> io::Result<Box<dyn Jobs>> {
        Ok(Box::new(JobStore::start(*self, notify)?))
    }
}

impl Jobs for JobWriter {
    fn push(&mut self, seq: WriteSeq, write: Box<JobWrite>) {
        JobWriter::push(self, seq, write);
    }

    fn flush(&mut self) {
        JobWriter::flush(self);
    }
}

/// Reports the result of group writes to the event loop, from any thread. Never blocks. Does nothing once the loop
/// has ended.
pub type TellGroup = Box<dyn Fn(GroupNote) + Send>;

/// A group store that is not started yet. The event loop starts it with the node.
pub trait GroupAtRest: Send {
    /// Starts the store.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned, in which case the node does not start.
    fn start(self: Box<Self>, notify: TellGroup) -> io::Result<Box<dyn GroupLog>>;
}

/// A running group store. Dropping it flushes the queued writes, subject to a timeout.
pub trait GroupLog: Send {
    /// Queues a write. Never blocks. Tickets are ascending.
    fn push(&mut self, seq: GroupWriteSeq, write: GroupWrite);
    /// Makes all queued writes durable, as one batch. Never blocks. Called at most once per turn of the event loop.
    fn flush(&mut self);
}

impl GroupAtRest for GroupStore {
    fn start(self: Box<Self>, notify: TellGroup) -> io::Result<Box<dyn GroupLog>> {
        Ok(Box::new(GroupStore::start(*self, notify)?))
    }
}

impl GroupLog for GroupWriter {
    fn push(&mut self, seq: GroupWriteSeq, write: GroupWrite) {
        GroupWriter::push(self, seq, write);
    }

    fn flush(&mut self) {
        GroupWriter::flush(self);
    }
}

/// Converts a report of the job store into an input for the core.
pub(crate) fn job_input(note: StoreNote) -> Input {
    match note {
        StoreNote::Written { through } => Input::Written { through },
        StoreNote::Failed { from, through, reason } => Input::WriteFailed { from, through, reason },
    }
}

/// Converts a report of the group store into an input for the core.
pub(crate) fn group_input(note: GroupNote) -> Input {
    match note {
        GroupNote::Written { through } => Input::GroupWritten { through },
        GroupNote::Trouble { reason } => Input::GroupTrouble { reason: Some(reason) },
        GroupNote::Well => Input::GroupTrouble { reason: None },
    }
}
