//! What the core knows about the files of jobs: which sets are in use. The event loop stores and moves them.

use std::time::Duration;

use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Attempt, ErrorAnswer, ErrorCode, JobOptions, ServiceName, SetName, Submit};

use super::installations::Installations;
use super::locality::Locality;
use super::prefetch::Promises;
use super::subjects::Jobs;

/// How long the doctor is told of a full disk after the last job that has met it. Such jobs try again sooner.
const FULL_FOR: Duration = Duration::from_secs(5);

/// What the event loop has learnt about the files of a running attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileNews {
    /// Its outputs are arriving.
    Delivers,
    /// It waits until the disk of this master has room.
    AwaitsRoom,
    /// Its worker wants to fetch the inputs of the next job. [`super::CoreView::promised_after`] then names that.
    WantsNext,
    /// It waits until an earlier attempt has saved its checkpoint.
    AwaitsCheckpoint,
    /// It has saved a checkpoint with this digest.
    SavedCheckpoint(u32),
    /// Its inputs have arrived late, and its worker asks whether to start it. [`super::CoreView::runs`] then says so.
    Starts,
    /// Its worker asks what it gets from its predecessors.
    Inherits,
    /// Its user asks what it got from them. [`super::CoreView::inspected`] then has the answer.
    Inspected,
    /// It was OK, but its outputs are no longer stored.
    Lost,
    /// It has ended, and a client has downloaded its outputs.
    Fetched,
    /// Its job is [evictable](super::CoreView::evictable), and the disk needs the space.
    Evicted,
    /// Its worker has fetched or delivered this many bytes in one large transfer.
    Moved { is_delivery: bool, bytes: u64, took: Duration },
}

/// Work that the event loop has not taken yet, and what it has told.
#[derive(Clone, Debug, Default)]
pub(super) struct FileWork {
    released: Vec<ServiceName>,
    pushes: Vec<(ServiceName, Address)>,
    pub(super) promises: Promises,
    pub(super) locality: Locality,
    pub(super) installations: Installations,
    pub(super) inspected: Option<(u64, bool)>,
    /// Until when the disk of this master counts as too full for files.
    full_until: Time,
}

/// Whether only native workers run this service.
pub(super) fn takes_files(service: &ServiceName) -> bool {
    !matches!(service.as_str(), "query" | SUM_RANGE)
}

/// Refuses files for the services of foreign workers, which would run the job without them.
pub(super) fn refusal(submit: &Submit, options: &JobOptions) -> Option<ErrorAnswer> {
    options.files.as_ref().filter(|set| !is_optional(set.as_str()) && !takes_files(&submit.service))?;
    Some(ErrorAnswer::new("SUBMIT", ErrorCode::BadField, format!("the service `{}` takes no FILES", submit.service)))
}

impl Jobs<'_> {
    pub(super) fn file_news(&mut self, attempt: &Attempt, news: FileNews, now: Time) {
        match news {
            FileNews::WantsNext => {
                return self.files.promises.make(self.queue, self.farm, &mut self.files.locality, attempt, now);
            }
            FileNews::Moved { is_delivery, bytes, took } => {
                if is_delivery {
                    self.queue.delivered(attempt, bytes, took, now);
                }
                return self.files.locality.note_transfer(is_delivery, bytes, took);
            }
            FileNews::Starts => {
                self.files.installations.note(self.queue, attempt);
                return self.queue.has_fetched(attempt);
            }
            FileNews::Inherits => return self.queue.note_supply(&attempt.job_id, now),
            FileNews::Inspected => {
                self.files.inspected = self.queue.compare_outputs(&attempt.job_id, now);
                return;
            }
            FileNews::Lost => return self.queue.lose_outputs(&attempt.job_id),
            FileNews::Evicted => return self.queue.evict(&attempt.job_id, now),
            FileNews::Fetched => {
                let Some(number) = self.queue.number(&attempt.job_id) else { return };
                return self.queue.fetched(number, now);
            }
            FileNews::AwaitsRoom => self.files.full_until = now + FULL_FOR,
            FileNews::AwaitsCheckpoint => {
                // Another worker would wait just as long, so none takes the job over.
                self.queue.has_fetched(attempt);
                return self.queue.ordered(attempt, now);
            }
            FileNews::SavedCheckpoint(digest) => return self.queue.checkpoint_saved(&attempt.job_id, digest, now),
            FileNews::Delivers => self.slots.iter_mut().for_each(|slots| slots.keep_lenders(now)),
        }
        self.queue.prolong(attempt, now);
    }
}

impl FileWork {
    /// Whether jobs wait for room on the disk of this master.
    pub(super) fn awaits_room(&self, now: Time) -> bool {
        now < self.full_until
    }

    /// Has a set deleted, unless it is still in use then.
    pub(super) fn release_files(&mut self, set: SetName) {
        self.released.push(set);
    }

    pub(super) fn take_released_files(&mut self) -> Vec<ServiceName> {
        std::mem::take(&mut self.released)
    }

    /// Has the complete files of a set copied to another master. [`super::Node::files_pushed`] follows.
    pub(super) fn push_files(&mut self, set: SetName, to: Address) {
        self.pushes.push((set, to));
    }

    pub(super) fn take_file_pushes(&mut self) -> Vec<(ServiceName, Address)> {
        std::mem::take(&mut self.pushes)
    }
}
