//! The files of jobs, as a client sends and saves them. A download that was interrupted is continued the next time.

pub mod apps;
pub mod inputs;

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use mutirao_transport::files::Remote;
use mutirao_transport::files::tree::{self, Arrival, Content, at, make_place};
use mutirao_wire::files::Listing;
use mutirao_wire::{JobId, JobRef};
use uuid::Uuid;

use crate::connection::Connection;
use crate::failover::Search;

/// From this size a transfer shows its progress, and an upload is worth a record for resuming it.
const LARGE: u64 = 8 << 20;

/// How a program tells its user about transfers. Like a logger, it is set once. Without it, notes are logged.
pub static WATCHER: OnceLock<Watcher> = OnceLock::new();

/// Gets the position in a file that is being transferred, in bytes.
pub type Progress = Arc<dyn Fn(u64) + Send + Sync>;

/// See [`WATCHER`].
pub struct Watcher {
    /// Gets the name and the bytes of a large file, and returns what gets the position in it.
    pub progress: fn(&str, u64) -> Progress,
    /// Gets a sentence for the user.
    pub note: fn(&str),
}

fn note(text: &str) {
    WATCHER.get().map_or_else(|| log::warn!("{text}"), |watcher| (watcher.note)(text));
}

/// The same folder, which shows the progress of this file if that is large.
fn showing(remote: &Remote, name: &str, bytes: u64) -> Remote {
    let mut remote = remote.clone();
    if let Some(watcher) = WATCHER.get().filter(|_| bytes >= LARGE) {
        remote.progress = (watcher.progress)(name, bytes);
    }
    remote
}

/// A folder of this master, such as `/files/SET`, with the credentials of the connection.
pub fn remote(master: &Connection, path: String) -> Remote {
    let own = master.credentials.clone();
    let field =
        move || own.login.iter().map(|it| format!("Authorization: Bearer {}\r\n", it.token().expose())).collect();
    let mut remote = Remote::new(master.address().clone(), own.certificates, path, field);
    remote.patience = master.patience;
    remote
}

/// The outputs of a job, about which this master has just answered. If it is lost, one with a copy takes its place.
pub fn results(master: &Connection, job: &JobId) -> Remote {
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

/// Saves all outputs except those in `skipped`. They go into the subdirectory `within` of `dir`, which is created if
/// there are any. One that finds its place taken keeps no others back. `source` is as in [`store`].
pub fn save_all(
    remote: &Remote,
    listing: &Listing,
    (dir, within): (&Path, &Path),
    source: Option<&str>,
    skipped: &[&str],
) -> io::Result<()> {
    let mut refusal = None;
    tree::receive(remote, listing, &mut |arrival| {
        if matches!(arrival.content, Content::Plain(_, name, _) if skipped.contains(&name)) {
            return Ok(());
        }
        match make_place(dir, &within.join(arrival.name), arrival.content.is_dir()) {
            Ok(_) if arrival.content.is_dir() => {}
            Ok(path) => store(arrival, &path, source)?,
            Err(error) => _ = refusal.get_or_insert(error),
        }
        Ok(())
    })?;
    refusal.map_or(Ok(()), |error| Err(io::Error::other(format!("an output is not saved: {error}"))))
}

/// Saves one file. `source` names the attempt that has written it, if a later command may continue the download.
pub fn store(arrival: Arrival<'_>, path: &Path, source: Option<&str>) -> io::Result<()> {
    match (arrival.content, source) {
        (Content::Plain(remote, name, bytes), Some(source)) => {
            let download = |from, out: &mut dyn Write| showing(remote, name, bytes).download(name, from, out);
            replace(path, &format!("{source} {name}"), bytes, download)?;
        }
        (content, _) => replace(path, &arrival.name.to_string_lossy(), 0, |_, out| content.copy_to(out))?,
    }
    if arrival.is_executable && !is_dash(path) && !path.starts_with("/dev") && path.is_file() {
        File::open(path).and_then(|file| tree::make_executable(&file)).map_err(at(path))?;
    }
    Ok(())
}

/// Lets `write` fill a hidden file, which then gets the name `path`. If an earlier command has left fewer than `bytes`
/// of the same `source` there, `write` is told to begin behind them.
pub fn replace(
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

/// Whether a path stands for standard input or output.
pub fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}
