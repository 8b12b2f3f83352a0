//! What the core knows about the files of jobs: which sets are in use. The event loop stores and moves them.

use super::Node;
use mutirao_machine::LinkId;
use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode, JobId, JobOptions, JobRef, JobView, ServiceName, Submit};

/// Work that the event loop has not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct FileWork {
    released: Vec<ServiceName>,
    pushes: Vec<(ServiceName, Address)>,
}

/// Refuses files for the services of foreign workers, which would run the job without them.
pub(super) fn refusal(submit: &Submit, options: &JobOptions) -> Option<ErrorAnswer> {
    options
        .files
        .as_ref()
        .filter(|set| !is_optional(set.as_str()) && matches!(submit.service.as_str(), "query" | SUM_RANGE))?;
    Some(ErrorAnswer::new("SUBMIT", ErrorCode::BadField, format!("the service `{}` takes no FILES", submit.service)))
}

impl Node {
    /// The sets that must be kept. A set may appear several times.
    #[doc(hidden)]
    pub fn file_sets_in_use(&self) -> impl Iterator<Item = &ServiceName> {
        self.queue.file_sets()
    }

    /// Has a set deleted, unless it is still in use then.
    pub(super) fn release_files(&mut self, set: ServiceName) {
        self.files.released.push(set);
    }

    #[doc(hidden)]
    pub fn take_released_files(&mut self) -> Vec<ServiceName> {
        std::mem::take(&mut self.files.released)
    }

    /// Has the complete files of a set copied to another master. [`Node::files_pushed`] follows.
    pub(super) fn push_files(&mut self, set: ServiceName, to: Address) {
        self.files.pushes.push((set, to));
    }

    #[doc(hidden)]
    pub fn take_file_pushes(&mut self) -> Vec<(ServiceName, Address)> {
        std::mem::take(&mut self.files.pushes)
    }

    /// The set and the state of a job that has files.
    #[doc(hidden)]
    pub fn files_of(&self, job: &JobId, now: Time) -> Option<(&ServiceName, JobView)> {
        let number = self.queue.find(&JobRef::Id(job.clone()))?;
        Some((self.queue.options_of(number)?.files.as_ref()?, self.queue.view(number, now, false)?))
    }

    /// The master for which this worker runs jobs now, and the link to it.
    #[doc(hidden)]
    pub fn current_master(&self) -> Option<(&Address, Option<LinkId>)> {
        self.worker.as_ref()?.master()
    }
}
