//! Identifies the jobs that must not be given to masters and workers of version 0.1.
//!
//! That version ignores unknown fields, so it would run such a job without the requested options.

use crate::{JobOptions, MAX_WAIT, Submit, destructure};

impl JobOptions {
    /// Of two results of [`JobOptions::newer_option`], the one that needs the more recent master.
    #[doc(hidden)]
    pub fn newest_option(one: Option<&'static str>, other: Option<&'static str>) -> Option<&'static str> {
        let by_release = [super::checkpoint::OPTIONS, super::batch::OPTIONS, super::preemption::OPTIONS];
        one.into_iter().chain(other).max_by_key(|option| by_release.iter().position(|newer| newer == option))
    }

    /// Describes the job's first option that version 0.1 would ignore or refuse, for use in an error message. `None` if
    /// there is none.
    #[doc(hidden)]
    pub fn newer_option(&self, submit: &Submit) -> Option<&'static str> {
        destructure! {
            let JobOptions { after, checkpoint, stop_within, needs, tree, preemptible } = self;
            ignore batch, batch_owner, queue, retry_on_exit, copies, files, local, row, owner, identity, variables
        }
        destructure! {
            let Submit { timeout } = submit;
            ignore service, method, params, priority, delay, attempts, key, wait, output, follow, hops, ignored
        }
        // Check the most recent options first, because a master that supports one also supports the earlier ones.
        if *preemptible || needs.gpu_memory().is_some() {
            return Some(super::preemption::OPTIONS);
        }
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
