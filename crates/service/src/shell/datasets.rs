//! Runs a command with its datasets. It has failed if one of them is not the same afterwards.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use mutirao_os::version_of;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use serde_json::Value;

use super::Shell;
use crate::files::Dataset;
use crate::{Context, Failure};

/// The datasets that were sent with a job.
fn sent(context: &Context) -> &[Arc<dyn Dataset>] {
    context.0.workspace.as_ref().and_then(|workspace| workspace.datasets.get()).map_or(&[], Vec::as_slice)
}

/// Does some work while the directory of a job has its datasets.
pub(super) fn shown_to(context: &Context, work: &mut dyn FnMut() -> Result<Value, Failure>) -> Result<Value, Failure> {
    match context.files() {
        Some(files) => shown_in(&files.dir, sent(context), work),
        None => work(),
    }
}

/// Does some work while these datasets are in `dir`.
pub(super) fn shown_in(
    dir: &Path,
    datasets: &[Arc<dyn Dataset>],
    work: &mut dyn FnMut() -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    let [first, others @ ..] = datasets else { return work() };
    let mut outcome = Ok(Value::Null);
    match first.show_in(dir, &mut || outcome = shown_in(dir, others, work)) {
        Ok(()) => outcome,
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            Err(overrule(outcome, Failure::refused(error.to_string())))
        }
        // Another job may be to blame, and the next attempt gets a new copy.
        Err(error) => Err(overrule(outcome, Failure::broken(error.to_string()))),
    }
}

/// The failure, with what the command has printed.
fn overrule(outcome: Result<Value, Failure>, failure: Failure) -> Failure {
    match outcome {
        Ok(Value::Object(mut result)) => {
            // Clients end with the exit code of a command, which must not be 0 now.
            result.remove("EXIT");
            failure.with(Value::Object(result))
        }
        Ok(_) => failure,
        Err(own) => Failure { result: own.result, ..failure },
    }
}

impl Shell {
    /// Does the work of a job, if this worker has its datasets.
    pub(super) fn with_datasets(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
        work: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<Value, Failure> {
        let has_directory = spec.resident.as_ref().is_none_or(|resident| resident.has_outputs);
        if spec.states_visible_datasets() && (sent(context).is_empty() || !has_directory) {
            return Err(Failure::refused(
                "a command with `datasets` must be a job with FILES, and not resident without `has_outputs`",
            ));
        }
        if let Some((path, why)) = self.differing_dataset(method, spec) {
            context.0.fails(Cause::NoDataset);
            return Err(Failure::refused(format!(
                "the worker does not see the dataset {path} as it was submitted: {why}"
            )));
        }
        let result = work()?;
        match self.check_datasets_in_place(method, spec) {
            Ok(()) => Ok(result),
            Err(failure) => Err(overrule(Ok(result), failure)),
        }
    }

    /// Fails if a dataset that stays in place has changed since the job has started.
    pub(super) fn check_datasets_in_place(&self, method: &str, spec: &CommandSpec) -> Result<(), Failure> {
        let Some((path, _)) = self.differing_dataset(method, spec) else { return Ok(()) };
        Err(Failure::refused(format!("the dataset {path} has changed while the command ran")))
    }

    /// The path of a dataset that stays in place and is not as the job expects it, and the reason.
    fn differing_dataset<'p>(&self, method: &str, spec: &'p CommandSpec) -> Option<(&'p String, String)> {
        let terms = self.terms(method);
        let may_see = |real: &Path| terms.is_none_or(|terms| terms.lets_read(real));
        spec.datasets_in_place.iter().find_map(|(path, expected)| {
            let why = match version_of(path.as_ref(), &may_see) {
                Ok(version) if *expected == version => return None,
                Ok(_) => "the names, sizes or times of its files differ".to_owned(),
                // The error would tell a guest what the owner has.
                Err(_) if terms.is_some() => "it is missing, or not shared with confined commands (--share)".to_owned(),
                Err(error) => error.to_string(),
            };
            Some((path, why))
        })
    }
}
