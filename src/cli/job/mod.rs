//! Commands that submit jobs or call services, and that list, change and collect jobs.

mod after;
pub(super) mod batch;
mod batch_jobs;
mod batch_table;
pub(super) mod call;
pub(super) mod change;
pub(super) mod collect;
pub(super) mod each;
pub(super) mod each_inputs;
mod each_outputs;
pub(super) mod files;
mod halt;
pub(super) mod job_args;
pub(super) mod job_file_submit;
pub(super) mod job_output;
pub(super) mod jobs;
mod needs_args;
pub(super) mod queue;
pub(super) mod result;
pub(super) mod submit;
mod submitting;
pub(super) mod work;
