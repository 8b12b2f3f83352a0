//! Tells the core which results a client has downloaded over a link.
//!
//! A download may span several links and skips files that the client already has, so a result counts as fetched once
//! its largest output has been sent. Reading only a log or a summary does not count. A fetched result may expire
//! immediately, so the core is notified only when the link moves on to another job or closes.

use mutirao_core::FileEvent;
use mutirao_files::Object;
use mutirao_files::link::LinkRequest;
use mutirao_wire::Attempt;
use mutirao_wire::files::attempt_of;

use crate::SharedFiles;
use crate::folders::FolderRef;

/// Tracks which job's outputs are being downloaded over one link.
pub(crate) struct DownloadTracker<'a> {
    shared: &'a SharedFiles,
    unreported: Option<Attempt>,
}

impl<'a> DownloadTracker<'a> {
    pub(crate) fn new(shared: &'a SharedFiles) -> DownloadTracker<'a> {
        DownloadTracker { shared, unreported: None }
    }

    /// Records that the requested objects were sent.
    pub(crate) fn record_sent(&mut self, location: &FolderRef, request: &LinkRequest) {
        let attempt = attempt_of(&location.folder);
        if attempt != self.unreported {
            self.report();
        }
        if self.largest_output(location).is_some_and(|largest| request.objects.iter().any(|(it, _)| *it == largest)) {
            self.unreported = attempt;
        }
    }

    fn largest_output(&self, location: &FolderRef) -> Option<Object> {
        let roots = self.shared.store.roots(&location.set, &location.folder).ok()??;
        let closures = self.shared.closures(&roots, &|| Ok(())).ok()?;
        let objects = closures.iter().flat_map(|all| all.iter()).filter(|object| !roots.contains(object));
        objects.max_by_key(|object| (object.size, object.hash)).copied()
    }

    fn report(&mut self) {
        if let Some(attempt) = self.unreported.take() {
            self.shared.notify(&attempt, FileEvent::Fetched);
        }
    }
}

impl Drop for DownloadTracker<'_> {
    fn drop(&mut self) {
        self.report();
    }
}
