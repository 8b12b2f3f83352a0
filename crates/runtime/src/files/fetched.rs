//! Tells the core which results a client has downloaded over a link.
//!
//! A download may span several links and skips the files that the client has, so the largest output stands for all.
//! Reading only a log or a summary then does not count. The core is told when the link moves on to another job or closes,
//! because a fetched result may expire at once.

use mutirao_core::FileNews;
use mutirao_files::Object;
use mutirao_files::link::Request;
use mutirao_wire::Attempt;
use mutirao_wire::files::attempt_of;

use super::Shared;
use super::folders::Place;

/// The downloads of one link.
pub(super) struct Downloads<'a> {
    shared: &'a Shared,
    unreported: Option<Attempt>,
}

impl<'a> Downloads<'a> {
    pub(super) fn new(shared: &'a Shared) -> Downloads<'a> {
        Downloads { shared, unreported: None }
    }

    /// Notes that the objects of this request were sent.
    pub(super) fn sent(&mut self, place: &Place, request: &Request) {
        let attempt = attempt_of(&place.folder);
        if attempt != self.unreported {
            self.report();
        }
        if self.largest_output(place).is_some_and(|largest| request.objects.iter().any(|(it, _)| *it == largest)) {
            self.unreported = attempt;
        }
    }

    fn largest_output(&self, place: &Place) -> Option<Object> {
        let roots = self.shared.store.roots(&place.set, &place.folder).ok()??;
        let closures = self.shared.closures(&roots, &|| Ok(())).ok()?;
        let objects = closures.iter().flat_map(|all| all.iter()).filter(|object| !roots.contains(object));
        objects.max_by_key(|object| (object.size, object.hash)).copied()
    }

    fn report(&mut self) {
        if let Some(attempt) = self.unreported.take() {
            self.shared.tell(&attempt, FileNews::Fetched);
        }
    }
}

impl Drop for Downloads<'_> {
    fn drop(&mut self) {
        self.report();
    }
}
