//! Identifies the jobs that must not be given to masters and workers of version 0.1.
//!
//! That version ignores unknown fields, so it would run such a job without the requested options.

use crate::{JobOptions, MAX_WAIT, Submit};

impl JobOptions {
    /// Describes the job's first option that version 0.1 would ignore or refuse, for use in an error message. `None` if
    /// there is none.
    #[doc(hidden)]
    pub fn newer_option(&self, submit: &Submit) -> Option<&'static str> {
        // Check these two first, because version 0.2.0 does not support them either.
        if self.after.as_ref().is_some_and(|after| !after.any.is_empty()) {
            return Some(super::batch::OPTIONS);
        }
        if self.stop_grace_period().is_some() {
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
