//! Tells which jobs must stay away from masters and workers of version 0.1.
//!
//! Those ignore fields that they do not know, so they would run such a job without what it has asked for.

use crate::{JobOptions, MAX_WAIT, Submit};

impl JobOptions {
    /// The first option of a job that version 0.1 would ignore or refuse, in words for a message. `None` if there is
    /// none.
    #[doc(hidden)]
    pub fn newer_option(&self, submit: &Submit) -> Option<&'static str> {
        // These come first, because version 0.2.0 does not know them either.
        if self.after.as_ref().is_some_and(|after| !after.any.is_empty()) {
            return Some(super::batch::OPTIONS);
        }
        if self.time_after_term().is_some() {
            return Some(super::checkpoint::OPTIONS);
        }
        if self.needs.is_large() {
            return Some("a need for slots, memory or named amounts");
        }
        if submit.timeout.is_some_and(|timeout| timeout > MAX_WAIT) {
            return Some("a time limit above 24 h");
        }
        if self.tree {
            return Some("a directory or an executable file as input");
        }
        if self.after.is_some() {
            return Some("--after");
        }
        None
    }
}
