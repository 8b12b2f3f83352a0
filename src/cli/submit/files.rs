//! The options of `node submit` for files, and the saving of outputs. A command that is killed during a download
//! continues it when it is run again.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use mutirao_client::ask::{AskError, Reply};
use mutirao_client::connection::Connection;
use mutirao_client::files::{WATCHER, Watcher, is_dash, save_all, store};
pub(crate) use mutirao_client::files::{replace, results};
use mutirao_transport::files::Remote;
use mutirao_transport::files::tree::{self, Arrival, Content, at, inside, plain_name};
use mutirao_wire::files::{LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, RESULT_FILE, RESULT_IN_FILE, is_reserved};
use mutirao_wire::{Body, JobOptions, JobStatus, JobView, Json, Stream};

use crate::cli::output::command_output::{self, CommandOutput};
use crate::cli::path;
use mutirao_client::files::inputs::{Inputs, Naming};

/// Lets transfers show their notes, and a progress bar for each large file if there is a terminal.
pub(crate) fn show_transfers() {
    WATCHER.get_or_init(|| Watcher {
        progress: |name, bytes| {
            let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left");
            let bar = ProgressBar::new(bytes).with_style(style.expect("the template is valid"));
            let bar = bar.with_message(name.to_owned()).with_finish(ProgressFinish::AndClear);
            Arc::new(move |at| bar.set_position(at))
        },
        note: |text| eprintln!("note: {text}"),
    });
}

/// The options of `node submit` for files.
#[derive(Args, Debug, Default)]
pub(crate) struct FileArgs {
    /// Send this file or directory with the job, - for standard input; can be repeated. A command finds it in its
    /// working directory under the last part of the path, and a program gets its path
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with = "follow")]
    pub(crate) input: Vec<PathBuf>,

    /// Take PARAMS from this file, which may be longer than 60 KiB
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["params", "command", "file", "follow"])]
    params_file: Option<PathBuf>,

    /// Wait, and save the job's file of this name, or else its only output; - for standard output; can be repeated
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["file", "follow"])]
    output: Vec<PathBuf>,

    /// Wait, and save all files and directories that the job has written in this directory
    #[arg(long, value_name = "DIR", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["file", "follow"])]
    output_dir: Option<PathBuf>,
}

/// Where the outputs of a job go.
pub(crate) struct Saving<'a> {
    pub(crate) files: &'a [PathBuf],
    pub(crate) dir: Option<&'a Path>,
}

impl FileArgs {
    pub(crate) fn saving(&self) -> Saving<'_> {
        Saving { files: &self.output, dir: self.output_dir.as_deref() }
    }

    /// Uploads the inputs of one job and names them in its options, if it has files. `master` then stays with the one
    /// that has them.
    pub(crate) fn upload(&self, master: &mut Connection, params: &Json, options: &mut JobOptions) -> io::Result<()> {
        self.saving().check()?;
        let mut inputs = Inputs::find(&self.input, Naming::LastPart)?;
        // On some disks every file is executable, and `sh job.sh` has always worked on older workers.
        inputs.is_mode_optional = !params.as_str().contains("./");
        self.params_file.as_deref().map_or(Ok(()), |path| inputs.add_params(path))?;
        if inputs.is_empty() && !self.saving().is_wanted() { Ok(()) } else { inputs.send(master, options) }
    }
}

impl Saving<'_> {
    pub(crate) fn is_wanted(&self) -> bool {
        !self.files.is_empty() || self.dir.is_some()
    }

    /// Finds wrong paths before the job runs.
    fn check(&self) -> io::Result<()> {
        let has_dir = |path: &Path| path.parent().is_some_and(|dir| Path::new(".").join(dir).is_dir());
        self.dir.map_or(Ok(()), |dir| fs::create_dir_all(dir).map_err(at(dir)))?;
        let wrong = self.files.iter().find(|path| path.is_dir() || !has_dir(path));
        wrong.map_or(Ok(()), |path| Err(at(path)(io::Error::other("expected a file in a directory that exists"))))
    }

    /// Saves the outputs of a job that has ended, and prints what was too long for its result. `conclude` makes the
    /// rest of the command's output, and is told whether the streams of the job have been printed.
    pub(crate) fn conclude(
        &self,
        master: &Connection,
        outcome: Result<Reply, AskError>,
        json: bool,
        streamed: bool,
        conclude: impl FnOnce(Result<Reply, AskError>, bool) -> CommandOutput,
    ) -> CommandOutput {
        let job = match outcome.as_ref().map(|reply| &reply.message.body) {
            Ok(Body::JobAnswer(answer)) if answer.job.status.is_ended() => answer.job.clone(),
            _ => return conclude(outcome, streamed),
        };
        let remote = results(master, &job.job_id);
        let result = job.result.clone().unwrap_or_else(Json::null);
        let is_long = result.as_str() == RESULT_IN_FILE;
        let is_cut = !streamed && command_output::left_out(&result).is_some();
        let is_stored = || is_long || (is_cut && remote.list().is_ok_and(|it| !it.files.is_empty()));
        if !self.is_wanted() && (json || !is_stored()) {
            return conclude(outcome, streamed);
        }
        let mut shown = conclude(outcome, true);
        // With `--output` alone, the user has named all that is wanted.
        match left_behind(&remote, &result) {
            Some(text) if self.dir.is_some() => shown = shown.with_faults([text]),
            Some(text) => shown.err += &format!("warning: {text}\n"),
            None => {}
        }
        let done = self.save(&remote, &job, &result).and_then(|took_result| {
            let prints = !took_result && !self.files.iter().any(|path| is_dash(path));
            if json {
                return Ok(());
            }
            let has_streams = command_output::stream(&result, Stream::Err).is_some() && !streamed;
            if !prints || is_long || has_streams {
                shown.out.clear();
            }
            if has_streams {
                copy_stream(&remote, &result, Stream::Err, &mut io::stderr())?;
            } else if !is_long {
                return Ok(());
            }
            if prints { copy_result(&remote, &result, &mut io::stdout()) } else { Ok(()) }
        });
        shown.with_faults(done.err().filter(|error| error.kind() != ErrorKind::BrokenPipe).map(|it| it.to_string()))
    }

    /// Returns whether the result, or the standard output of a command, was saved in place of a file.
    fn save(&self, remote: &Remote, job: &JobView, result: &Json) -> io::Result<bool> {
        self.check()?;
        let listing = remote.list()?;
        let files = &listing.files;
        let source = format!("{} {}", job.job_id, job.attempt);
        if let Some(dir) = self.dir {
            save_all(remote, &listing, (dir, Path::new("")), Some(&source), &[])?;
        }
        // What a failed job has written must not replace a good file.
        if job.status != JobStatus::Ok || self.files.is_empty() {
            return Ok(false);
        }
        let executables = tree::executables(remote, &listing)?;
        let fetch = |name: &str, path: &Path| {
            let content = Content::Plain(remote, name, files[name]);
            store(
                Arrival { name: Path::new(name), is_executable: executables.contains(name), content },
                path,
                Some(&source),
            )
        };
        let is_own = |name: &&str| {
            !is_reserved(name)
                && ![RESULT_FILE, LEFT_BEHIND_FILE, Stream::Out.as_str(), Stream::Err.as_str()].contains(name)
        };
        let own: Vec<&str> = files.keys().map(String::as_str).filter(is_own).collect();
        let only = own.iter().find(|name| **name == OUTPUT_FILE || own.len() == 1).filter(|_| self.files.len() == 1);
        let mut wanted = Vec::from_iter(self.files);
        let mut unwanted = None;
        if own.is_empty() || wanted.iter().any(|path| inside(path).is_some_and(|name| plain_name(&name).is_none())) {
            tree::receive_packed(remote, &listing, &mut |arrival| {
                match wanted.iter().position(|path| inside(path).as_deref() == Some(arrival.name)) {
                    _ if arrival.content.is_dir() => {}
                    Some(nth) => store(arrival, wanted.remove(nth), None)?,
                    None => _ = unwanted.get_or_insert_with(|| arrival.name.to_owned()),
                }
                Ok(())
            })?;
        }
        let hint =
            unwanted.map(|name| format!("; it has written {name:?}, which --output-dir saves")).unwrap_or_default();
        let mut missing = Vec::new();
        for path in wanted {
            match Some(name_of(path)).filter(|name| files.contains_key(*name)).or(only.copied()) {
                Some(name) => fetch(name, path)?,
                None if own.is_empty() && self.files.len() == 1 => {
                    // What a job has printed must not replace a file that it has written in another place.
                    let has_content = !is_dash(path) && path.metadata().is_ok_and(|it| it.len() > 0);
                    if has_content && (is_empty(result) || !hint.is_empty() || left_behind(remote, result).is_some()) {
                        let detail = format!("the job has delivered no such output; the file is unchanged{hint}");
                        return Err(at(path)(io::Error::other(detail)));
                    }
                    if !hint.is_empty() && !is_dash(path) {
                        eprintln!("warning: {} gets what the job has printed{hint}", path.display());
                    }
                    match [Stream::Out.as_str(), RESULT_FILE].into_iter().find(|name| files.contains_key(*name)) {
                        Some(name) => fetch(name, path)?,
                        None => replace(path, job.job_id.as_str(), 0, |_, out| copy_result(remote, result, out))?,
                    }
                    return Ok(true);
                }
                None => missing.push(path.display().to_string()),
            }
        }
        match missing.is_empty() {
            true => Ok(false),
            false => {
                Err(io::Error::other(format!("{}: the job wrote no such file, only {own:?}{hint}", missing.join(", "))))
            }
        }
    }
}

/// Saves what a job has written beside its streams and its result, in a subdirectory of a directory.
pub(crate) fn save_own(remote: &Remote, result: &Json, place: (&Path, &Path)) -> io::Result<()> {
    let listing = match remote.list() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        listing => listing?,
    };
    // Otherwise a file of such a name is one that the job itself has written.
    let is_cut = |stream: &Stream| command_output::stream(result, *stream).is_some_and(|(_, is_cut)| is_cut);
    let streams = [Stream::Out, Stream::Err].into_iter().filter(is_cut).map(|stream| stream.as_str());
    let skipped = Vec::from_iter(streams.chain((result.as_str() == RESULT_IN_FILE).then_some(RESULT_FILE)));
    save_all(remote, &listing, place, None, &skipped)?;
    let may_have_left = listing.files.contains_key(LEFT_BEHIND_FILE) || result.as_str().contains(LEFT_BEHIND_FIELD);
    may_have_left.then(|| left_behind(remote, result)).flatten().map_or(Ok(()), |text| Err(io::Error::other(text)))
}

/// Says what a job has created that its worker cannot deliver, if there is anything.
fn left_behind(remote: &Remote, result: &Json) -> Option<String> {
    let mut names = Vec::new();
    match result.value().get(LEFT_BEHIND_FIELD).and_then(|names| names.as_str()) {
        Some(text) => names.extend(text.bytes()),
        None if remote.list().ok()?.files.contains_key(LEFT_BEHIND_FILE) => {
            remote.download(LEFT_BEHIND_FILE, 0, &mut names).ok()?;
        }
        None => return None,
    }
    let names = mutirao_wire::text::one_line(String::from_utf8_lossy(&names).trim_end());
    Some(format!(
        "links, special files and what the master does not take cannot be outputs, so these were left behind: {names}"
    ))
}

/// Whether a command has printed nothing on standard output, or another service has no result.
fn is_empty(result: &Json) -> bool {
    command_output::stream(result, Stream::Out).map_or(result.as_str() == "null", |(end, _)| end.is_empty())
}

/// Writes all that a command has printed on a stream. If the master does not have all, it writes the end and fails
/// with `NotFound`.
pub(crate) fn copy_stream(remote: &Remote, result: &Json, stream: Stream, out: &mut dyn Write) -> io::Result<()> {
    let (end, is_cut) = command_output::stream(result, stream).unwrap_or_default();
    let name = stream.as_str();
    let why = match is_cut.then(|| remote.list()) {
        None => return out.write_all(&end),
        Some(Ok(listing)) if listing.files.contains_key(name) => return remote.download(name, 0, out),
        Some(Ok(_)) => "the worker has not kept the rest".to_owned(),
        Some(Err(error)) => error.to_string(),
    };
    out.write_all(&end)?;
    Err(io::Error::new(
        ErrorKind::NotFound,
        format!("only the last {} bytes of {name} are available: {why}", end.len()),
    ))
}

/// Writes the standard output of a command, or the whole result of another service.
pub(crate) fn copy_result(remote: &Remote, result: &Json, out: &mut dyn Write) -> io::Result<()> {
    match command_output::stream(result, Stream::Out) {
        Some(_) => copy_stream(remote, result, Stream::Out, out),
        None if result.as_str() == RESULT_IN_FILE => remote.download(RESULT_FILE, 0, out),
        None => writeln!(out, "{result}"),
    }
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}
