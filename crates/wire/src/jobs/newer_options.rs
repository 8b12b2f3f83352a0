//! Identifies the jobs that must not be given to masters and workers of version 0.1.
//!
//! That version ignores unknown fields, so it would run such a job without the requested options.

use crate::{JobOptions, MAX_WAIT, Submit, destructure};

impl JobOptions {
    /// Describes the job's first option that version 0.1 would ignore or refuse, for use in an error message. `None` if
    /// there is none.
    #[doc(hidden)]
    pub fn newer_option(&self, submit: &Submit) -> Option<&'static str> {
        destructure! {
            let JobOptions { after, checkpoint, stop_within, needs, tree } = self;
            ignore batch, batch_owner, queue, retry_on_exit, copies, files, local, row, owner, identity, variables
        }
        destructure! {
            let Submit { timeout } = submit;
            ignore service, method, params, priority, delay, attempts, key, wait, output, follow, hops, ignored
        }
        // Check `AFTER_ANY` and the checkpoint options first, because version 0.2.0 does not support them either.
        if after.as_ref().is_some_and(|after| !after.any.is_empty()) {
            return Some(super::batch::OPTIONS);
        }
        if checkpoint.is_some() || stop_within.is_some() {
            return Some(super::checkpoint::OPTIONS);
        }
        if needs.is_large() {
            return Some("a request for slots, memory or other resources");
        }
        if timeout.is_some_and(|timeout| timeout > MAX_WAIT) {
            return Some("a time limit above 24 h");
        }
        if *tree {
            return Some("a directory or an executable file as input");
        }
        if after.is_some() {
            return Some("--after");
        }
        None
    }
}
