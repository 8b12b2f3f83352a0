//! The files of `node submit` and `node result`: uploads inputs, and saves outputs. A command that is killed during a
//! transfer continues it when it is run again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use mutirao_api::ask::{AskError, Reply};
use mutirao_api::connection::Connection;
use mutirao_api::failover::Search;
use mutirao_auth::nonce;
use mutirao_command::credentials;
use mutirao_net::files::Remote;
use mutirao_store::{create_dir, default_base};
use mutirao_wire::files::{
    FILE_NAME, LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, PARAMS_FILE, RESULT_FILE, RESULT_IN_FILE, STDIN_FILE,
    is_file_name,
};
use mutirao_wire::{Body, JobId, JobRef, JobStatus, JobView, Json, ServiceName, Stream};
use uuid::Uuid;

use crate::cli::output::command_output::{self, CommandOutput};
use crate::cli::path;

/// From this size a transfer shows its progress, and an upload is worth a record for resuming it.
const LARGE: u64 = 8 << 20;

/// The options of `node submit` for files.
#[derive(Args, Debug, Default)]
#[group(id = "with_files", conflicts_with_all = ["file", "follow"])]
pub(crate) struct FileArgs {
    /// Send this file with the job, - for standard input; can be repeated. A command finds it in its working directory,
    /// and a program gets its path
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser())]
    input: Vec<PathBuf>,

    /// Take PARAMS from this file, which may be longer than 60 KiB
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["params", "command"])]
    params_file: Option<PathBuf>,

    /// Wait, and save the job's file of this name, or else its only output; - for standard output; can be repeated
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser())]
    output: Vec<PathBuf>,

    /// Wait, and save all files that the job has written in this directory
    #[arg(long, value_name = "DIR", help_heading = "Files", value_parser = path::parser())]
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

    /// Uploads the inputs, and returns their set. `None` if the job has no files. Otherwise `master` stays with the one that
    /// has them.
    pub(crate) fn upload(&self, master: &mut Connection) -> io::Result<Option<ServiceName>> {
        self.saving().check()?;
        let named = self.input.iter().map(|path| (if is_dash(path) { STDIN_FILE } else { name_of(path) }, path));
        let mut files = BTreeMap::new();
        let mut bytes = 0;
        let mut identity = Some(String::new());
        for (name, path) in named.chain(self.params_file.iter().map(|path| (PARAMS_FILE, path))) {
            if !is_file_name(name) || files.contains_key(name) {
                return Err(at(path)(io::Error::other(format!("expected {FILE_NAME}, which no other input has"))));
            }
            let (file, is_copy) = open(path).map_err(at(path))?;
            let metadata = file.metadata()?;
            let state = format!("{:?}", (name, fs::canonicalize(path).ok(), metadata.len(), metadata.modified()?));
            identity = identity.filter(|_| !is_copy).map(|others| others + &state);
            bytes += metadata.len();
            files.insert(name, (file, metadata.len()));
        }
        if files.is_empty() && !self.saving().is_wanted() {
            return Ok(None);
        }
        if master.masters().are_several() {
            master.connect().map_err(io::Error::other)?;
        }
        let identity = identity.filter(|_| bytes >= LARGE).map(|files| format!("{}{files}", master.address()));
        let record = identity.and_then(|identity| Record::open(&identity));
        let set = record.as_ref().map_or_else(nonce, |record| record.set.clone());
        let remote = remote(master, format!("/files/{set}"));
        if files.is_empty() {
            // A set exists only with a file.
            remote.upload(STDIN_FILE, &mut io::empty(), false)?;
        }
        for (name, (mut file, bytes)) in files {
            showing(&remote, name, bytes).upload(name, &mut file, record.is_some())?;
        }
        record.map_or(Ok(()), |record| fs::remove_file(record.path))?;
        Ok(ServiceName::new(set))
    }
}

/// Remembers the set of an upload until that has ended.
struct Record {
    path: PathBuf,
    set: String,
    _lock: File,
}

impl Record {
    /// `None` if it cannot be stored, or another command uploads the same files. The upload then begins anew.
    fn open(identity: &str) -> Option<Record> {
        let dir = default_base().ok()?.join("uploads");
        let path = dir.join(Uuid::new_v5(&Uuid::NAMESPACE_URL, identity.as_bytes()).to_string());
        create_dir(&dir).ok()?;
        let mut file = File::options().create(true).read(true).append(true).open(&path).ok()?;
        file.try_lock().ok().filter(|()| path.exists())?;
        let mut set = io::read_to_string(&file).ok()?;
        if set.is_empty() {
            set = nonce();
            file.write_all(set.as_bytes()).ok()?;
        }
        ServiceName::new(&set).map(|_| Record { path, set, _lock: file })
    }
}

/// Opens an input. A pipe is copied to a temporary file, so that its upload can be resumed; then `true` is returned.
fn open(path: &Path) -> io::Result<(File, bool)> {
    let mut pipe: Box<dyn io::Read> = match (!is_dash(path)).then(|| File::open(path)).transpose()? {
        // The files of /proc claim to be empty.
        Some(file) if file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0) => return Ok((file, false)),
        Some(other) => Box::new(other),
        None => Box::new(io::stdin().lock()),
    };
    let (path, mut options) = (std::env::temp_dir().join(format!("mutirao-{}", nonce())), File::options());
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut copy = options.read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(path)?;
    io::copy(&mut pipe, &mut copy).map(|_| (copy, true))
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

    /// Saves the outputs of a job that has ended, and prints what was too long for its result. `conclude` makes the rest
    /// of the command's output, and is told whether the streams of the job have been printed.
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
        let files = remote.list()?.files;
        let fetch = |name: &str, path: &Path| {
            let bytes = files[name];
            replace(path, &format!("{} {} {name}", job.job_id, job.attempt), bytes, |from, out| {
                showing(remote, name, bytes).download(name, from, out)
            })
        };
        if let Some(dir) = self.dir {
            files.keys().try_for_each(|name| fetch(name, &dir.join(name)))?;
        }
        let is_own =
            |name: &&str| ![RESULT_FILE, LEFT_BEHIND_FILE, Stream::Out.as_str(), Stream::Err.as_str()].contains(name);
        let own: Vec<&str> = files.keys().map(String::as_str).filter(is_own).collect();
        let only = own.iter().find(|name| **name == OUTPUT_FILE || own.len() == 1).filter(|_| self.files.len() == 1);
        // What a failed job has written must not replace a good file.
        if job.status != JobStatus::Ok {
            return Ok(false);
        }
        let mut missing = Vec::new();
        for path in self.files {
            match Some(name_of(path)).filter(|name| files.contains_key(*name)).or(only.copied()) {
                Some(name) => fetch(name, path)?,
                None if own.is_empty() && self.files.len() == 1 => {
                    // What a job has printed must not replace a file that it has written in a place that is not delivered.
                    let has_content = !is_dash(path) && path.metadata().is_ok_and(|it| it.len() > 0);
                    if has_content && (is_empty(result) || left_behind(remote, result).is_some()) {
                        return Err(at(path)(io::Error::other(
                            "the job has delivered no such output; the file is unchanged",
                        )));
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
            false => Err(io::Error::other(format!("{}: the job wrote no such file, only {own:?}", missing.join(", ")))),
        }
    }
}

/// Says what a job has created that its worker cannot deliver, if there is anything.
pub(crate) fn left_behind(remote: &Remote, result: &Json) -> Option<String> {
    let mut names = Vec::new();
    match result.value().get(LEFT_BEHIND_FIELD).and_then(|names| names.as_str()) {
        Some(text) => names.extend(text.bytes()),
        None if remote.list().ok()?.files.contains_key(LEFT_BEHIND_FILE) => {
            remote.download(LEFT_BEHIND_FILE, 0, &mut names).ok()?;
        }
        None => return None,
    }
    let names = mutirao_wire::text::one_line(String::from_utf8_lossy(&names).trim_end());
    Some(format!("only plain files are outputs, not directories or links, so these were left behind: {names}"))
}

/// Whether a command has printed nothing on standard output, or another service has no result.
fn is_empty(result: &Json) -> bool {
    command_output::stream(result, Stream::Out).map_or(result.as_str() == "null", |(end, _)| end.is_empty())
}

/// Lets `write` fill a hidden file, which then gets the name `path`. If an earlier command has left fewer than `bytes` of
/// the same `source` there, `write` is told to begin behind them.
pub(crate) fn replace(
    path: &Path,
    source: &str,
    bytes: u64,
    write: impl FnOnce(u64, &mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    if is_dash(path) {
        return write(0, &mut io::stdout());
    }
    // The file behind a link is replaced like any other. Links such as /dev/stdout stand for an open file instead.
    let target = fs::canonicalize(path)
        .ok()
        .filter(|it| it.is_file() && !path.starts_with("/dev") && !path.starts_with("/proc"));
    let path = target.as_deref().filter(|_| path.is_symlink()).unwrap_or(path);
    if path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
        return write(0, &mut File::create(path).map_err(at(path))?);
    }
    let part = path.with_file_name(format!(".{}.part", Uuid::new_v5(&Uuid::NAMESPACE_URL, source.as_bytes())));
    let mut file = File::options().create(true).write(true).truncate(false).open(&part).map_err(at(path))?;
    if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
        return Err(at(path)(io::Error::other("another command is saving the same output in this directory")));
    }
    if file.metadata()?.len() >= bytes.max(1) {
        file.set_len(0)?;
    }
    if let Err(error) = write(file.seek(io::SeekFrom::End(0))?, &mut file) {
        if bytes == 0 {
            // Without a known size, no later command continues it.
            let _: io::Result<()> = fs::remove_file(part);
        }
        return Err(error);
    }
    fs::rename(part, path).map_err(at(path))
}

/// Writes all that a command has printed on a stream. If the master does not have all, it writes the end and fails
/// with `NotFound`.
pub(crate) fn copy_stream(remote: &Remote, result: &Json, stream: Stream, out: &mut dyn Write) -> io::Result<()> {
    let ((end, is_cut), name) = (command_output::stream(result, stream).unwrap_or_default(), stream.as_str());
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

pub(crate) fn remote(master: &Connection, path: String) -> Remote {
    let own = credentials::current();
    let field =
        move || own.login.iter().map(|it| format!("Authorization: Bearer {}\r\n", it.token().expose())).collect();
    let mut remote = Remote::new(master.address().clone(), own.certificates, path, field);
    remote.patience = master.patience;
    remote
}

/// The outputs of a job, about which this master has just answered. If it is lost, one with a copy takes its place.
pub(crate) fn results(master: &Connection, job: &JobId) -> Remote {
    let mut remote = remote(master, format!("/results/{job}"));
    let master = master.another();
    let job = JobRef::Id(job.clone());
    remote.relocate = Some(Arc::new(move || {
        let mut talk = master.another();
        let is_there = match talk.masters().are_several() {
            true => matches!(talk.find(&job), Search::Found(view) if view.status.is_ended()),
            false => talk.connect().is_ok(),
        };
        is_there.then(|| talk.address().clone())
    }));
    remote.is_known.set(true);
    remote
}

/// Adds a progress bar for a large file. It is shown only on a terminal.
fn showing(remote: &Remote, name: &str, bytes: u64) -> Remote {
    let mut remote = remote.clone();
    if bytes >= LARGE {
        let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left");
        let bar = ProgressBar::new(bytes).with_style(style.expect("the template is valid"));
        let bar = bar.with_message(name.to_owned()).with_finish(ProgressFinish::AndClear);
        remote.progress = Arc::new(move |at| bar.set_position(at));
    }
    remote
}

fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Puts the path in front of an error.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
