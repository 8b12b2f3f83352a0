//! Refuses a job whose command names a file that two runs of a dependency have both written. The job would get that
//! file only in the numbered folders below `after/`, and so would fail or miss it.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mutirao_files::TreePath;
use mutirao_files::after::{TakePattern, top_level_read_candidates};
use mutirao_wire::batch::{BatchJob, BatchQuery};
use mutirao_wire::{BatchName, JobOptions, JobStatus, Json};

use super::Error;
use crate::Client;
use crate::batches::{BatchSummary, JobIdentity};
use crate::connection::Connection;
use crate::files::outputs::JobOutputs;

/// The maximum number of jobs per batch whose outputs are examined.
const MAX_JOBS: usize = 200;

/// The output paths that two separate submissions to a dependency batch both write, each with the name of that batch.
#[derive(Default)]
pub struct WrittenTwice(BTreeMap<TreePath, BatchName>);

impl WrittenTwice {
    /// Finds the conflicting output paths of the dependencies in `options`, by querying the master `to`. Paths in
    /// `own`, the new jobs' own inputs and outputs, are excluded. A file that cannot be checked is assumed not to
    /// conflict.
    pub fn find(to: &Connection, options: &JobOptions, own: &[PathBuf]) -> WrittenTwice {
        let mut twice = WrittenTwice::default();
        for batch in options.after.iter().flat_map(|after| &after.names) {
            let Ok(summary) = BatchSummary::fetch(to, Some(batch)) else { continue };
            let jobs = summary.jobs(&BatchQuery::first_page(batch)).unwrap_or_default();
            let paths = conflicting_paths(to, jobs.into_iter().map(|(_, job)| job));
            twice.0.extend(paths.into_iter().map(|path| (path, batch.clone())));
        }
        for path in own.iter().filter_map(|path| TreePath::from_path(path)) {
            let exists_locally = |name: &TreePath| name.is_below(&path) && name.to_path().is_ok_and(|it| it.exists());
            twice.0.retain(|name, _| *name != path && *name != path.last() && !exists_locally(name));
        }
        twice
    }

    /// Fails if the command in these parameters reads one of the conflicting files by its plain path.
    pub fn check(&self, params: &Json) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        for word in &top_level_read_candidates(params) {
            let found = match TakePattern::new(word) {
                Ok(TakePattern::Path(path)) => self.0.get_key_value(&path),
                Ok(pattern) => self.0.iter().find(|(path, _)| pattern.matches(path)),
                Err(_) => None,
            };
            if let Some((path, batch)) = found {
                return Err(Error::WrittenTwice(batch.clone(), path.clone()));
            }
        }
        Ok(())
    }
}

/// The paths written by two jobs with the same input. An unfinished job is assumed to write the same files as the same
/// command did before.
fn conflicting_paths(to: &Connection, jobs: impl Iterator<Item = BatchJob>) -> Vec<TreePath> {
    let mut by_input = BTreeMap::<u64, Vec<_>>::new();
    for (identity, job) in jobs.filter_map(|job| Some((JobIdentity::from_job(&job)?, job))) {
        by_input.entry(identity.input).or_default().push((identity, job));
    }
    let repeated = by_input.values().filter(|runs| runs.len() > 1).flatten();
    let mut client = Client::from_connection(to.duplicate_interactive());
    let pool = Arc::default();
    let mut writers = HashMap::<(u64, TreePath), usize>::new();
    for (identity, job) in repeated.filter(|(_, job)| job.status == JobStatus::Ok).take(MAX_JOBS) {
        let Ok(view) = client.status(&job.job_id, Duration::ZERO) else { break };
        let outputs = JobOutputs::new(to, &job.job_id, view.result.as_ref(), Arc::clone(&pool));
        let runs = by_input[&identity.input].iter();
        let unfinished =
            runs.filter(|(other, job)| other.command == identity.command && !job.status.is_ended()).count();
        for (path, _) in outputs.tree().into_iter().flat_map(|tree| tree.files()) {
            *writers.entry((identity.input, path.clone())).or_default() += 1 + unfinished;
        }
    }
    writers.into_iter().filter(|(_, count)| *count > 1).map(|((_, path), _)| path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_reads_the_plain_path_is_refused() {
        let twice = WrittenTwice([(TreePath::parse("a.csv").unwrap(), BatchName::new("b").unwrap())].into());
        let is_refused = |line| twice.check(&Json::of(&serde_json::json!({"command": ["sh", "-c", line]}))).is_err();
        assert_eq!(["sort a.csv", "wc <./a.csv", "cat *.csv > all", "fit --in='a.csv'"].map(is_refused), [true; 4]);
        assert_eq!(["cat after/b/*/a.csv", "date >a.csv", "cat data.csv", "ls *"].map(is_refused), [false; 4]);
    }
}
