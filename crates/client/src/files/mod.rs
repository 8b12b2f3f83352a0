//! The client side of file transfer: uploads the inputs of jobs and saves their outputs.
//!
//! ```text
//!   inputs    finds the inputs of jobs;  upload: makes file sets of them;  uploader: sends what a master lacks
//!   outputs   lists and downloads a job's outputs;  sinks: writes them to hidden files
//!   receipts  tells a master whose files are all saved
//!   saved     decides what an output replaces;  journal: records saved outputs;  incidental: unintended inputs
//!   naming    the paths that a command names
//!   places    the named paths outside a job's directory;  settings: the user's settings files
//!   pending   the outputs that earlier commands have left unsaved
//!   merge     applies the jobs' changes to the current directory;  guests: those of them that get a warning
//!   edits     tracks in-place edits, so that repeating a command does not apply them twice
//!   datasets  large inputs that jobs only read
//!   compiled  the platform that compiled inputs need
//!   private   keeps jobs whose inputs have private files in the lab
//!   bundle    the conda environment of jobs
//!   amend     newer inputs for jobs that are retried
//!   live      the files of a job that may still be running
//!   provenance  what produced a result;  reproduce: recreates the directory of a job
//!   databases  saves an SQLite database with its logs
//!   apps      the inputs of an app
//! ```

pub mod amend;
pub mod apps;
pub mod bundle;
pub(crate) mod compiled;
mod databases;
pub mod datasets;
pub(crate) mod edits;
mod guests;
pub mod hold;
pub(crate) mod incidental;
pub mod inputs;
pub(crate) mod journal;
pub mod live;
pub(crate) mod merge;
mod modes;
pub(crate) mod naming;
pub mod outputs;
pub mod pending;
pub(crate) mod places;
pub mod private;
pub mod provenance;
pub(crate) mod receipts;
pub mod reproduce;
pub(crate) mod saved;
pub(crate) mod settings;
mod sinks;
pub(crate) mod texts;
pub mod upload;
mod uploader;
pub(crate) mod user_edits;

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use mutirao_files::link::{self, TransferLink};
use mutirao_files::sets::RemoteFolder;
use mutirao_transport::blocking::BlockingStream;
use mutirao_wire::Address;
pub(crate) use sinks::replace;

use crate::connection::Connection;
use crate::credentials::TokenSource;

/// The minimum size in bytes for which a transfer shows its progress.
const PROGRESS_THRESHOLD: u64 = 8 << 20;

/// The maximum number of paths listed in a message.
const MAX_NAMED: usize = 5;

/// The global observer that reports transfers to the user. Like a logger, it is set once. If it is unset, notes are
/// logged.
pub static TRANSFER_OBSERVER: OnceLock<TransferObserver> = OnceLock::new();

/// Takes the notes and warnings in place of [`TRANSFER_OBSERVER`], once a relayed program has asked for its project.
pub(crate) static RELAYED_NOTES: OnceLock<crossbeam_channel::Sender<Vec<u8>>> = OnceLock::new();

/// A callback that receives the position in a transfer, in bytes.
pub type TransferProgressFn = Arc<dyn Fn(u64) + Send + Sync>;

/// The callbacks that report transfers to the user. See [`TRANSFER_OBSERVER`].
pub struct TransferObserver {
    /// Called with the name and size of a large transfer. Returns its progress callback.
    pub progress: fn(&str, u64) -> TransferProgressFn,
    /// Shows a message to the user.
    pub note: fn(&str),
    /// Shows a warning to the user.
    pub warning: fn(&str),
}

/// The messages about saved files to show at the end of a run.
#[derive(Default)]
pub struct SaveReport {
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
    /// Errors, any of which fails the run.
    pub errors: Vec<String>,
}

impl FromIterator<SaveReport> for SaveReport {
    fn from_iter<I: IntoIterator<Item = SaveReport>>(reports: I) -> SaveReport {
        let mut all = SaveReport::default();
        for SaveReport { notes, warnings, errors } in reports {
            all.notes.extend(notes);
            all.warnings.extend(warnings);
            all.errors.extend(errors);
        }
        all
    }
}

/// Formats the first few paths, quoted and relative to the current directory, followed by a count of the rest.
pub fn format_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    format_many_paths(paths, MAX_NAMED)
}

fn format_many_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>, max_named: usize) -> String {
    let cwd = crate::user_files::canonical(Path::new("."));
    let quote = |path: &Path| format!("{:?}", path.strip_prefix(&cwd).unwrap_or(path));
    list(paths.into_iter().map(|path| quote(path.as_ref())), max_named)
}

/// Like [`format_paths`], for names that are already quoted.
fn format_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    list(names.into_iter().cloned(), MAX_NAMED)
}

fn list(mut names: impl Iterator<Item = String>, max_named: usize) -> String {
    let named = Vec::from_iter(names.by_ref().take(max_named)).join(", ");
    match names.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

pub(crate) fn note(text: &str) {
    if let Some(output) = RELAYED_NOTES.get() {
        let event = serde_json::json!({"EVENT": "NOTE", "DETAIL": text});
        let _: Result<(), _> = output.send(format!("{event}\n").into_bytes());
        return;
    }
    TRANSFER_OBSERVER.get().map_or_else(|| log::warn!("{text}"), |observer| (observer.note)(text));
}

pub(crate) fn warn(text: &str) {
    if RELAYED_NOTES.get().is_some() {
        return note(text);
    }
    TRANSFER_OBSERVER.get().map_or_else(|| log::warn!("{text}"), |observer| (observer.warning)(text));
}

fn progress(name: &str, bytes: u64) -> Option<TransferProgressFn> {
    TRANSFER_OBSERVER.get().filter(|_| bytes >= PROGRESS_THRESHOLD).map(|observer| (observer.progress)(name, bytes))
}

/// Reports the progress of consecutive transfers.
#[derive(Default)]
struct TransferMeter {
    shown: RefCell<Option<TransferProgressFn>>,
    position: Cell<u64>,
}

impl TransferMeter {
    fn begin(&self, name: &str, bytes: u64) {
        self.shown.take();
        self.shown.replace(progress(name, bytes));
        self.position.set(0);
    }

    fn add(&self, bytes: u64) {
        self.position.set(self.position.get() + bytes);
        self.shown.borrow().iter().for_each(|show| show(self.position.get()));
    }
}

/// A copy of `remote` that reports the progress of this file if it is large.
fn with_progress(remote: &RemoteFolder, name: &str, bytes: u64) -> RemoteFolder {
    let mut remote = remote.clone();
    remote.progress = progress(name, bytes).unwrap_or(remote.progress);
    remote
}

/// Returns a function that builds the `Authorization` header. It is called for each request, because tokens expire.
fn authorization(
    master: &Connection,
) -> impl Fn(&mut BlockingStream, &Address, &str) -> io::Result<String> + Send + Sync + use<> {
    let credentials = master.credentials.clone();
    let masters = master.masters().clone();
    move |stream, address, target| {
        let token = credentials.login.as_ref().map(TokenSource::token);
        credentials.authorization(token.as_ref(), stream, (&masters, address), target)
    }
}

/// A handle for a folder on this master, such as `/files/SET`, whose files are transferred by name instead of by hash.
/// It uses the connection's credentials.
pub fn remote(master: &Connection, path: String) -> RemoteFolder {
    let certificates = master.credentials.certificates.clone();
    let mut remote = RemoteFolder::new(master.address().clone(), certificates, path, authorization(master));
    remote.timeout = master.timeout;
    remote
}

/// Like [`remote`], for the file set with this name.
fn remote_set(master: &Connection, set: &str) -> RemoteFolder {
    remote(master, format!("/files/{set}"))
}

pub(crate) fn open_link(master: &Connection) -> io::Result<TransferLink> {
    let fields = |stream: &mut BlockingStream| authorization(master)(stream, master.address(), link::PATH);
    TransferLink::open_with(master.address(), master.credentials.certificates.as_ref(), master.timeout, fields)
}

/// The maximum file size that the master accepts, or `None` if it cannot be asked.
pub fn max_file_bytes(master: &Connection) -> Option<u64> {
    let mut master = master.duplicate();
    master.connect().ok()?;
    // Every listing includes the limit, even for a set that does not exist.
    remote_set(&master, &mutirao_auth::nonce()).list().ok()?.max_bytes
}

/// Adds the name of the transfer and the master's address to an error.
fn transfer_error(what: &str, master: &Connection) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot transfer {what} (master {}): {error}", master.address()))
}

/// Whether a path stands for standard input or output.
pub fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}
