//! `node batch results`: prints the outputs of finished jobs, and saves any `--output` files that have not been fetched
//! yet.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use mutirao_client::engine::saving::JobDescription;
use mutirao_client::files::edits::EditTracker;
use mutirao_client::files::merge::OutputMerge;
use mutirao_client::files::saved::SavedOutputs;
use mutirao_files::listing::unescape;
use mutirao_wire::JobRecord;
use mutirao_wire::command::CommandSpec;

use super::collect::BatchCollector;
use super::{BatchArgs, BatchCommandResult, command_text};
use crate::cli::submit::interruption::warn_on_interrupt;
use crate::cli::submit::progress::progress_bar;
use crate::cli::submit::work::runs_command;

impl BatchArgs {
    /// Prints or saves the results, and returns the exit code. With `saves_all`, every `--output` file is saved, not
    /// only those that an earlier command in this directory left unsaved.
    pub(super) fn results(
        &self,
        dir: Option<&Path>,
        saves_all: bool,
        until: Option<Instant>,
    ) -> BatchCommandResult<u8> {
        let (all, gaps) = self.all_jobs(until)?;
        let all = mutirao_batch::table::in_input_order(all);
        // With `--output-dir`, save the `--output` paths only on request: the user expects no files outside that
        // directory.
        let saves = saves_all || dir.is_none();
        let awaits_any = |merge: &OutputMerge| saves && all.iter().any(|job| merge.awaits(&job.view.job_id));
        let merges = Vec::from_iter(OutputMerge::load_unfinished().filter(awaits_any).map(Arc::new));
        let mut postponed = SavedOutputs::postponed();
        let mut destinations =
            Vec::from_iter(dir.or((!merges.is_empty()).then_some(Path::new("."))).map(Path::to_owned));
        let (add, jobs) = crossbeam_channel::unbounded();
        for job in all {
            let outputs = match postponed.remove(job.view.job_id.as_str()) {
                // Only jobs submitted by `node each` have an input row.
                Some(unsaved) if saves && job.options.row.is_some() => {
                    destinations.extend(unsaved.iter().map(|unsaved| PathBuf::from(&unsaved.output_dir)));
                    unsaved.into_iter().map(|unsaved| unsaved.path.into()).collect()
                }
                _ if saves_all && merges.is_empty() => named_outputs(&job)?,
                _ => Vec::new(),
            };
            let work = JobDescription {
                text: command_text(&job),
                is_shell: runs_command(&job.view),
                has_files: true,
                outputs,
            };
            add.send((job.view.job_id, work))?;
        }
        drop(add);
        destinations.sort();
        destinations.dedup();
        let saves_files = saves_all || !destinations.is_empty();
        if saves_files {
            warn_on_interrupt("repeat this command".to_owned())?;
        }
        let saved = SavedOutputs::new(Some(&self.name), destinations, false);
        let mut collector =
            BatchCollector::new(&self.request, &self.name, dir, saved.clone(), progress_bar(jobs.len()))?;
        collector.saves_files = saves_files;
        collector.edits = EditTracker::with_unsaved_jobs().into_iter().map(Arc::new).collect();
        collector.merges = merges;
        collector.merges_only_awaited = true;
        let code = collector.run(&jobs, until);
        saved.report();
        Ok(gaps.report(code))
    }
}

/// The `--output` paths of a job. They are always below the current directory, whatever the master sends.
fn named_outputs(job: &JobRecord) -> BatchCommandResult<Vec<PathBuf>> {
    let spec = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default();
    let paths: Option<Vec<_>> = spec.outputs.iter().map(|path| unescape(path)?.to_path().ok()).collect();
    let advice = "names no files with --output, so nothing was saved; --output-dir DIR saves all files";
    Ok(paths.filter(|paths| !paths.is_empty()).ok_or_else(|| format!("job {} {advice}", job.view.job_id))?)
}
