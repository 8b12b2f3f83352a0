//! Downloads a finished job's outputs, and writes them to a stream, the `--output` paths or a directory. An error means
//! that some output is missing; the rest has been written.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::attached::{OutputsSummary, internal_outputs};
use mutirao_files::local::with_path;
use mutirao_files::project::PARENT;
use mutirao_files::{MAX_ENTRIES, TreeNode, TreePath};
use mutirao_os::PROGRAM;
use mutirao_wire::files::{LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::{Address, JobId, Json, Stream};
use serde::{Deserialize, Serialize};

use super::results::{CollectedJob, CollectedStatus};
use crate::command_result::{self, exit_code};
use crate::connection::Connection;
use crate::files::outputs::{JobOutputs, LinkPool};
use crate::files::places::{check_shared_directory, named_output};
use crate::files::receipts::ReceiptSender;
use crate::files::replace;
use crate::files::saved::SavedOutputs;

/// The details of a job that are needed to save its outputs.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct JobDescription {
    /// The job's command, or else its parameters.
    pub text: String,
    /// The job's `ROW`, which has its inputs, if `each` submitted it.
    pub row: Option<String>,
    /// Whether the job runs in a directory of the user, so that a retry sees edited files.
    pub sees_edits: bool,
    pub is_shell: bool,
    /// Whether the job may have written output files. The caller supplies this, because a master's job records do not
    /// include it.
    pub has_files: bool,
    /// The destinations of the files that `--output` names.
    #[serde(with = "crate::json_lines::paths")]
    pub outputs: Vec<PathBuf>,
}

/// The file transfer connections to each master, which stay open from one job to the next.
#[derive(Default)]
pub struct FileLinkPools(BTreeMap<Address, (Arc<LinkPool>, Arc<ReceiptSender>)>);

impl FileLinkPools {
    /// Opens a job's outputs on `master`, which must have just reported that job.
    pub fn outputs_of(&mut self, master: &Connection, job: &JobId, result: Option<&Json>) -> JobOutputs {
        let (pool, receipts) = self.0.entry(master.address().clone()).or_default();
        let mut outputs = JobOutputs::new(master, job, result, Arc::clone(pool));
        outputs.receipts = Arc::clone(receipts);
        outputs
    }

    /// Waits until the masters know whose files were saved. Dropping the pools does that too.
    pub(crate) fn flush_receipts(&self) {
        self.0.values().for_each(|(_, receipts)| receipts.flush());
    }
}

/// Writes a shell job's standard output or standard error to `out`. For other jobs, standard output is the result as
/// one line of JSON, and standard error is empty.
pub fn write(
    job: &CollectedJob<'_, JobDescription>,
    outputs: &JobOutputs,
    stream: Stream,
    out: &mut dyn Write,
) -> io::Result<()> {
    match (job.result, stream) {
        (Some(result), _) if job.info.is_shell && exit_code(result).is_some() => copy_stream(outputs, stream, out),
        // A long result is in a file.
        (Some(result), Stream::Out) if exit_code(result).is_none() => copy_result(outputs, out),
        (Some(result), Stream::Out) => writeln!(out, "{}", result.as_str()),
        _ => Ok(()),
    }
}

/// Saves the files and directories that `--output` names, at their paths.
pub(crate) fn save_named(outputs: &JobOutputs, paths: &[PathBuf], saved: &SavedOutputs) -> io::Result<()> {
    let save = |path: &PathBuf| {
        let tree = outputs.tree()?;
        match named_output(outputs, tree, path, paths.len() == 1).filter(|name| tree.get(name).is_some()) {
            Some(name) => save_entry(outputs, &name, path, saved),
            // The path is not among the outputs because it is an input that the job left unchanged, as the worker has
            // checked. A result without a summary does not vouch for that.
            None if OutputsSummary::from_result(&outputs.result).is_some()
                && TreePath::from_path(path).is_some()
                && path.exists() =>
            {
                Ok(())
            }
            None => Err(with_path(path)(io::Error::other("the job did not write this output"))),
        }
    };
    paths.iter().map(save).fold(Ok(()), Result::and)
}

/// Saves the output `name` at `path`.
pub(crate) fn save_entry(outputs: &JobOutputs, name: &TreePath, path: &Path, saved: &SavedOutputs) -> io::Result<()> {
    match outputs.tree()?.get(name) {
        _ if outputs.save_over_link(name, path, saved)? => Ok(()),
        Some(TreeNode::File(file)) => {
            outputs.prepare_parents(name, path, saved)?;
            saved.clear_path(path, fs::Metadata::is_file)?;
            outputs.save(vec![(path.to_owned(), *file)], saved)
        }
        _ => save_directory(outputs, name, path, saved),
    }
}

/// The directory in which `--output-dir` saves a job. The job id comes from the network, so it is sanitised to prevent
/// path traversal.
pub fn folder_of(dir: &Path, job: &JobId) -> PathBuf {
    dir.join(job.as_str().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-"))
}

/// Saves a job's outputs in its directory below `dir`. Files saved by an earlier command are replaced only by complete
/// outputs.
pub(crate) fn save_folder(
    job: &CollectedJob<'_, JobDescription>,
    outputs: &JobOutputs,
    dir: &Path,
    saved: &SavedOutputs,
) -> io::Result<()> {
    let folder = folder_of(dir, job.id);
    if matches!(job.status, CollectedStatus::Forgotten | CollectedStatus::Unknown) && folder.exists() {
        return Ok(());
    }
    make_dir(&folder, saved)?;
    let mut outcome = Ok(());
    for stream in [Stream::Out, Stream::Err] {
        let path = folder.join(stream.as_str());
        let is_new = !path.exists();
        let is_truncated =
            command_result::stream_tail(&outputs.result, stream).is_some_and(|(_, is_truncated)| is_truncated);
        if is_truncated
            && job.info.is_shell
            && let Ok(Some(file)) = outputs.internal_output(stream.as_str())
        {
            outcome = outcome.and(outputs.save(vec![(path, file)], saved));
        } else if is_new || job.result.is_some() {
            let mut truncated = Ok(());
            let replaced = replace(&path, stream.as_str(), saved, |out| match write(job, outputs, stream, out) {
                // Keep the truncated output, which is better than none.
                Err(error) if is_new && error.kind() == io::ErrorKind::NotFound => {
                    truncated = Err(error);
                    Ok(())
                }
                written => written,
            });
            outcome = outcome.and(replaced).and(truncated);
        }
    }
    if job.result.is_some() && job.info.has_files {
        let within = TreePath::default().child(folder.file_name().unwrap_or_default()).child("files".as_ref());
        outcome = outcome.and(save_job_files(outputs, dir, &within, saved));
    }
    let code = if job.info.is_shell { job.result.and_then(exit_code).filter(|code| *code != 0) } else { None };
    let code = code.unwrap_or(u8::from(!job.status.is_ok()));
    let status = job.with_reason(job.status.as_str());
    for (name, text) in [("command", job.info.text.clone()), ("status", status), ("exit", code.to_string())] {
        replace(&folder.join(name), name, saved, |out| out.write_all((text + "\n").as_bytes()))?;
    }
    outcome
}

/// Creates a directory for outputs. The error names it.
pub(crate) fn make_dir(dir: &Path, saved: &SavedOutputs) -> io::Result<()> {
    saved.make_dir(dir).map_err(|error| {
        let why = if dir.is_file() { "it is a file; expected a directory".to_owned() } else { error.to_string() };
        io::Error::other(format!("cannot write to {}: {why}", dir.display()))
    })
}

/// Saves the files that a job wrote, excluding its streams and result, in the subdirectory `within` of `dir`.
fn save_job_files(outputs: &JobOutputs, dir: &Path, within: &TreePath, saved: &SavedOutputs) -> io::Result<()> {
    let tree = match outputs.tree() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        tree => tree?,
    };
    let mut skipped = internal_outputs(tree, &outputs.result);
    skipped.retain(|name| name.top_level_name() != Some(LEFT_BEHIND_FILE));
    outputs.save_all(dir, within, &skipped, saved)?;
    left_behind_message(outputs).map_or(Ok(()), |text| Err(io::Error::other(text)))
}

/// Saves one of a job's output directories. Fails afterwards if part of it may have been left on the worker.
pub(crate) fn save_directory(
    outputs: &JobOutputs,
    name: &TreePath,
    path: &Path,
    saved: &SavedOutputs,
) -> io::Result<()> {
    check_shared_directory(outputs, name, path, saved)?;
    outputs.prepare_parents(name, path, saved)?;
    outputs.save_below(name, path, saved)?;
    match left_behind_names(outputs) {
        Some(names) if may_list_below(&names, name) => Err(io::Error::other(describe_left_behind(&names))),
        _ => Ok(()),
    }
}

/// Whether a worker's list of undelivered files may include one below `dir`. A long list quotes only the first few
/// names, and ends with a count of the rest.
fn may_list_below(names: &str, dir: &TreePath) -> bool {
    let mut start = format!("{:?}", format!("{dir}/"));
    start.pop();
    names.contains(&start) || !names.ends_with('"')
}

/// A message listing the files that a job created but its worker could not deliver, if any.
pub fn left_behind_message(outputs: &JobOutputs) -> Option<String> {
    left_behind_names(outputs).map(|names| describe_left_behind(&names))
}

/// The worker's list of the files that it could not deliver: quoted names, separated by commas.
fn left_behind_names(outputs: &JobOutputs) -> Option<String> {
    let mut names = Vec::new();
    match outputs.result.member(LEFT_BEHIND_FIELD).map(|names| names.value()) {
        Some(serde_json::Value::String(text)) => names.extend(text.bytes()),
        _ => outputs.copy(&outputs.internal_output(LEFT_BEHIND_FILE).ok()??, &mut names).ok()?,
    }
    Some(mutirao_wire::text::one_line(String::from_utf8_lossy(&names).trim_end()))
}

fn describe_left_behind(names: &str) -> String {
    format!(
        "these outputs were left behind: {names}. They point outside the job's directory, are special files, are too \
         large, or exceed the limit of {MAX_ENTRIES} files"
    )
}

/// A warning that says how to get the files that a job wrote to `..`, if there are any.
pub fn parent_warning(job: &JobId, result: &Json) -> Option<String> {
    OutputsSummary::from_result(result)?.wrote_to_parent.then(|| {
        format!(
            "job {job} wrote to `..`, outside its directory. `{PROGRAM} job show {job} --output-dir DIR` saves those \
             files in DIR/{PARENT}"
        )
    })
}

/// Writes a command's full output on one stream. If the master does not have all of it, writes the tail and fails with
/// `NotFound`.
pub fn copy_stream(outputs: &JobOutputs, stream: Stream, out: &mut dyn Write) -> io::Result<()> {
    let (end, is_truncated) = command_result::stream_tail(&outputs.result, stream).unwrap_or_default();
    let name = stream.as_str();
    let why = match is_truncated.then(|| outputs.internal_output(name)) {
        None => return out.write_all(&end),
        Some(Ok(Some(file))) => return outputs.copy(&file, out),
        Some(Ok(None)) => "the worker did not keep the rest".to_owned(),
        Some(Err(error)) => error.to_string(),
    };
    out.write_all(&end)?;
    Err(io::Error::new(
        ErrorKind::NotFound,
        format!("only the last {} bytes of {name} are available: {why}", end.len()),
    ))
}

/// Writes the standard output of a command, or the whole result of another service.
pub fn copy_result(outputs: &JobOutputs, out: &mut dyn Write) -> io::Result<()> {
    let result = &outputs.result;
    let lost =
        || io::Error::new(ErrorKind::NotFound, "the job's result file is missing on the master; run the job again");
    match command_result::stream_tail(result, Stream::Out) {
        Some(_) => copy_stream(outputs, Stream::Out, out),
        None if result.as_str() == RESULT_IN_FILE => {
            outputs.copy(&outputs.internal_output(RESULT_FILE)?.ok_or_else(lost)?, out)
        }
        None => writeln!(out, "{result}"),
    }
}
