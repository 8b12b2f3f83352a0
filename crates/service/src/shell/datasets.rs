//! Runs a command with its datasets, and fails it if a dataset has changed afterwards.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use mutirao_os::version_of;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use serde_json::Value;

use super::ShellService;
use crate::files::LocalDataset;
use crate::{Context, Failure};

/// The datasets that were sent with a job.
fn datasets_of(context: &Context) -> &[Arc<dyn LocalDataset>] {
    context.0.workspace.as_ref().and_then(|workspace| workspace.datasets.get()).map_or(&[], Vec::as_slice)
}

/// Runs `work` with the job's datasets linked into its directory.
pub(super) fn with_job_datasets(
    context: &Context,
    work: &mut dyn FnMut() -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    match context.files() {
        Some(files) => with_datasets_in(&files.dir, datasets_of(context), work),
        None => work(),
    }
}

/// Runs `work` with these datasets linked into `dir`.
pub(super) fn with_datasets_in(
    dir: &Path,
    datasets: &[Arc<dyn LocalDataset>],
    work: &mut dyn FnMut() -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    let [first, others @ ..] = datasets else { return work() };
    let mut outcome = Ok(Value::Null);
    match first.with_linked_in(dir, &mut || outcome = with_datasets_in(dir, others, work)) {
        Ok(()) => outcome,
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            Err(override_outcome(outcome, Failure::refused(error.to_string())))
        }
        // Allow a retry: another job may have caused the error, and the next attempt gets a fresh copy.
        Err(error) => Err(override_outcome(outcome, Failure::broken(error.to_string()))),
    }
}

/// Replaces `outcome` with `failure`, but keeps the command's output.
pub(super) fn override_outcome(outcome: Result<Value, Failure>, failure: Failure) -> Failure {
    match outcome {
        Ok(Value::Object(mut result)) => {
            // Omit the exit code of 0, because clients exit with the command's code and the job has failed.
            result.remove("EXIT");
            failure.with(Value::Object(result))
        }
        Ok(_) => failure,
        Err(own) => Failure { result: own.result, ..failure },
    }
}

impl ShellService {
    /// Runs `work`, checking before and after that this worker has the job's datasets.
    pub(super) fn with_datasets(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
        work: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<Value, Failure> {
        let has_directory = spec.resident.as_ref().is_none_or(|resident| resident.has_outputs);
        if spec.specifies_visible_datasets() && (datasets_of(context).is_empty() || !has_directory) {
            return Err(Failure::refused(
                "a command with `datasets` must be a job with FILES; with `resident` it also needs `has_outputs`",
            ));
        }
        if let Some((path, why)) = self.differing_dataset(method, spec) {
            context.0.set_cause(Cause::NoDataset);
            return Err(Failure::refused(format!(
                "the worker does not see the dataset {path} as it was when the job was submitted: {why}"
            )));
        }
        let result = work()?;
        match self.check_datasets_in_place(method, spec) {
            Ok(()) => Ok(result),
            Err(failure) => Err(override_outcome(Ok(result), failure)),
        }
    }

    /// Fails if a dataset that is read in place, instead of being sent with the job, has changed since the job started.
    pub(super) fn check_datasets_in_place(&self, method: &str, spec: &CommandSpec) -> Result<(), Failure> {
        let Some((path, _)) = self.differing_dataset(method, spec) else { return Ok(()) };
        Err(Failure::refused(format!(
            "the dataset {path} has changed while the command ran, so the result may be wrong; submit the \
             job again"
        )))
    }

    /// Finds an in-place dataset that differs from the version the job expects. Returns its path and the reason.
    fn differing_dataset<'p>(&self, method: &str, spec: &'p CommandSpec) -> Option<(&'p String, String)> {
        let policy = self.policy_for(method);
        let may_see = |real: &Path| policy.is_none_or(|policy| policy.allows_read(real));
        spec.datasets_in_place.iter().find_map(|(path, expected)| {
            let why = match version_of(path.as_ref(), &may_see) {
                Ok(version) if *expected == version => return None,
                Ok(_) => "the names, sizes or times of its files differ".to_owned(),
                // Hide the error, which would reveal the owner's files to a guest.
                Err(_) if policy.is_some() => {
                    "it is missing, or not shared with sandboxed commands (--share)".to_owned()
                }
                Err(error) => error.to_string(),
            };
            Some((path, why))
        })
    }
}
