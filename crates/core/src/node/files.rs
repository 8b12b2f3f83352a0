//! What the core knows about the files of jobs: which sets are in use. The event loop stores and moves them.

use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::files::is_optional;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode, JobOptions, ServiceName, SetName, Submit};

/// Work that the event loop has not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct FileWork {
    released: Vec<ServiceName>,
    pushes: Vec<(ServiceName, Address)>,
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

impl FileWork {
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
