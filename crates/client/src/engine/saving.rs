//! Fetches the outputs of an ended job, and writes them to a stream, to the paths of `--output`, or to a folder. An error
//! means that some output is missing; the rest has been written.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::attached::{Attached, all_ours, wanted};
use mutirao_files::local::at;
use mutirao_files::project::PARENT;
use mutirao_files::{MAX_ENTRIES, Name, Node};
use mutirao_os::PROGRAM;
use mutirao_sorted::SortedMap;
use mutirao_wire::files::{LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::{Address, JobId, Json, Stream};

use super::naming::name_in_job;
use super::results::Outcome;
use crate::command_result::{self, exit_code};
use crate::connection::Connection;
use crate::files::outputs::{JobOutputs, Pool};
use crate::files::replace;
use crate::files::saved::Saved;

/// What a job runs.
pub struct Work {
    /// Its command, or else its parameters.
    pub text: String,
    pub is_shell: bool,
    /// Whether it may have written files. A master does not tell that in its records.
    pub has_files: bool,
    /// Where those of its files go that `--output` names.
    pub outputs: Vec<PathBuf>,
}

/// The links for files to each master, which stay open from one job to the next.
#[derive(Default)]
pub struct Links(SortedMap<Address, Arc<Pool>>);

impl Links {
    /// `master` has just answered about this job.
    pub fn outputs_of(&mut self, master: &Connection, job: &JobId, result: Option<&Json>) -> JobOutputs {
        JobOutputs::new(master, job, result, Arc::clone(self.0.entry(master.address().clone()).or_default()))
    }
}

/// Writes one stream of a command. Any other result counts as standard output, and is a line of JSON.
pub fn write(job: &Outcome<'_, Work>, outputs: &JobOutputs, stream: Stream, out: &mut dyn Write) -> io::Result<()> {
    match (job.result, stream) {
        (Some(result), _) if job.about.is_shell && exit_code(result).is_some() => copy_stream(outputs, stream, out),
        // A long result is in a file.
        (Some(result), Stream::Out) if exit_code(result).is_none() => copy_result(outputs, out),
        (Some(result), Stream::Out) => writeln!(out, "{}", result.as_str()),
        _ => Ok(()),
    }
}

/// Saves the files and directories that `--output` names, at their paths.
pub fn save_named(outputs: &JobOutputs, paths: &[PathBuf], saved: &Saved) -> io::Result<()> {
    let save = |path: &PathBuf| {
        let tree = outputs.tree()?;
        let name = wanted(tree, &outputs.result, &name_in_job(path), paths.len() == 1);
        match name.as_ref().and_then(|name| Some((name, tree.get(name)?))) {
            Some((_, Node::File(file))) => {
                path.parent().map_or(Ok(()), |dir| saved.make_dir(dir)).map_err(at(path))?;
                saved.make_way(path, fs::Metadata::is_file)?;
                outputs.save(vec![(path.clone(), *file)], saved)
            }
            Some((name, _)) => save_directory(outputs, name, path, saved),
            // The worker has found it among the inputs, unchanged. One of an earlier release does not look.
            None if Attached::of(&outputs.result).is_some() && Name::of_path(path).is_some() && path.exists() => Ok(()),
            None => Err(at(path)(io::Error::other("the job has not written this output"))),
        }
    };
    paths.iter().map(save).fold(Ok(()), Result::and)
}

/// Where `--output-dir` saves a job. Its id comes from the network, and must not lead out of the directory.
pub fn folder_of(dir: &Path, job: &JobId) -> PathBuf {
    dir.join(job.as_str().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-"))
}

/// Writes the folder of a job. What an earlier command has saved there is replaced only by a complete output.
pub fn save_folder(job: &Outcome<'_, Work>, outputs: &JobOutputs, dir: &Path, saved: &Saved) -> io::Result<()> {
    let folder = folder_of(dir, job.id);
    if job.result.is_none() {
        saved.spare(&folder);
    }
    if matches!(job.status, "FORGOTTEN" | "UNKNOWN") && folder.exists() {
        return Ok(());
    }
    let failed = |error| io::Error::other(unwritten(&folder, &error));
    saved.make_dir(&folder).map_err(failed)?;
    let mut outcome = Ok(());
    for stream in [Stream::Out, Stream::Err] {
        let path = folder.join(stream.as_str());
        let is_new = !path.exists();
        let is_cut = command_result::stream(&outputs.result, stream).is_some_and(|(_, is_cut)| is_cut);
        if is_cut
            && job.about.is_shell
            && let Ok(Some(file)) = outputs.ours(stream.as_str())
        {
            outcome = outcome.and(outputs.save(vec![(path, file)], saved));
        } else if is_new || job.result.is_some() {
            let mut cut = Ok(());
            let replaced = replace(&path, stream.as_str(), saved, |out| match write(job, outputs, stream, out) {
                // The end of an output is better than none.
                Err(error) if is_new && error.kind() == io::ErrorKind::NotFound => {
                    cut = Err(error);
                    Ok(())
                }
                written => written,
            });
            outcome = outcome.and(replaced).and(cut);
        }
    }
    if job.result.is_some() && job.about.has_files {
        let within = Name::default().child(folder.file_name().unwrap_or_default()).child("files".as_ref());
        outcome = outcome.and(save_own(outputs, dir, &within, saved));
    }
    let code = if job.about.is_shell { job.result.and_then(exit_code).filter(|code| *code != 0) } else { None };
    let code = code.unwrap_or(u8::from(job.status != "OK"));
    for (name, text) in [("command", job.about.text.clone()), ("status", status(job)), ("exit", code.to_string())] {
        replace(&folder.join(name), name, saved, |out| out.write_all((text + "\n").as_bytes()))?;
    }
    outcome
}

/// The status of a job with its reason.
pub fn status(job: &Outcome<'_, Work>) -> String {
    job.reason.map_or_else(|| job.status.to_owned(), |reason| format!("{}: {reason}", job.status))
}

/// The sentence for a directory that cannot be written.
pub fn unwritten(path: &Path, error: &io::Error) -> String {
    format!("cannot write to {}: {error}", path.display())
}

/// Saves what a job has written beside its streams and its result, in a subdirectory of a directory.
fn save_own(outputs: &JobOutputs, dir: &Path, within: &Name, saved: &Saved) -> io::Result<()> {
    let tree = match outputs.tree() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        tree => tree?,
    };
    let mut skipped = all_ours(tree, &outputs.result);
    skipped.retain(|name| name.at_top() != Some(LEFT_BEHIND_FILE));
    outputs.save_all(dir, within, &skipped, saved)?;
    left_behind(outputs).map_or(Ok(()), |text| Err(io::Error::other(text)))
}

/// Saves a directory that a job has written. Fails afterwards if something of it may have stayed on the worker.
pub fn save_directory(outputs: &JobOutputs, name: &Name, path: &Path, saved: &Saved) -> io::Result<()> {
    outputs.save_below(name, path, saved)?;
    // The text has the first names in quotes, and only counts the others.
    let mut start = format!("{:?}", format!("{name}/"));
    start.pop();
    let lost = left_behind(outputs).filter(|text| text.contains(&start) || !text.ends_with('"'));
    lost.map_or(Ok(()), |text| Err(io::Error::other(text)))
}

/// Says what a job has created that its worker cannot deliver, if there is anything.
pub fn left_behind(outputs: &JobOutputs) -> Option<String> {
    let mut names = Vec::new();
    match outputs.result.member(LEFT_BEHIND_FIELD).map(|names| names.value()) {
        Some(serde_json::Value::String(text)) => names.extend(text.bytes()),
        _ => outputs.copy(&outputs.ours(LEFT_BEHIND_FILE).ok()??, &mut names).ok()?,
    }
    let names = mutirao_wire::text::one_line(String::from_utf8_lossy(&names).trim_end());
    Some(format!(
        "paths and links that lead out, special files and what the master does not take (too large, or more than \
         {MAX_ENTRIES} files) cannot be outputs, so these were left behind: {names}"
    ))
}

/// Says where the files are that a job has written to `..`, if there are any.
pub fn parent_warning(job: &JobId, result: &Json) -> Option<String> {
    Attached::of(result)?.wrote_to_parent.then(|| {
        format!(
            "job {job} wrote to `..`, outside its directory. `{PROGRAM} job show {job} --output-dir DIR` saves those \
             files in DIR/{PARENT}"
        )
    })
}

/// Writes all that a command has printed on a stream. If the master does not have all, it writes the end and fails
/// with `NotFound`.
pub fn copy_stream(outputs: &JobOutputs, stream: Stream, out: &mut dyn Write) -> io::Result<()> {
    let (end, is_cut) = command_result::stream(&outputs.result, stream).unwrap_or_default();
    let name = stream.as_str();
    let why = match is_cut.then(|| outputs.ours(name)) {
        None => return out.write_all(&end),
        Some(Ok(Some(file))) => return outputs.copy(&file, out),
        Some(Ok(None)) => "the worker has not kept the rest".to_owned(),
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
    let lost = || io::Error::new(ErrorKind::NotFound, "the master does not have the file with the result");
    match command_result::stream(result, Stream::Out) {
        Some(_) => copy_stream(outputs, Stream::Out, out),
        None if result.as_str() == RESULT_IN_FILE => outputs.copy(&outputs.ours(RESULT_FILE)?.ok_or_else(lost)?, out),
        None => writeln!(out, "{result}"),
    }
}
