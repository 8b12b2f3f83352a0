//! The files of jobs, as a client sends and saves them. With a master of an earlier release it uses plain files.
//!
//! ```text
//!   inputs    finds the inputs of jobs;  upload: sends what the master lacks of them
//!   outputs   lists and fetches the outputs of a job;  saving: writes them to hidden files
//!   saved     what an output replaces, and how that is kept;  journal: its memory;  incidental: what does not count as an input
//!   merge     applies all changes of jobs to the current directory
//!   edits     which jobs have edited their inputs, so that a repeated command does not do that again
//!   datasets  large inputs that jobs only read
//!   bundle    the conda environment of jobs
//!   amend     newer inputs for jobs that are retried
//!   live      the files of a job that may still run
//!   provenance  what produced a result;  reproduce: recreates the directory of a job
//!   apps      the inputs of an app
//! ```

pub mod amend;
pub mod apps;
pub mod bundle;
pub mod datasets;
pub mod edits;
pub mod incidental;
pub mod inputs;
mod journal;
pub mod live;
pub mod merge;
pub mod outputs;
pub mod provenance;
pub mod reproduce;
pub mod saved;
mod saving;
pub mod upload;

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use mutirao_files::link::Link;
use mutirao_files::sets::Remote;
pub use saving::replace;

use crate::connection::Connection;

/// From this size a transfer shows its progress.
const LARGE: u64 = 8 << 20;

/// How many paths a message names.
const MAX_NAMED: usize = 5;

/// How a program tells its user about transfers. Like a logger, it is set once. Without it, notes are logged.
pub static WATCHER: OnceLock<Watcher> = OnceLock::new();

/// Gets the position in a transfer, in bytes.
pub type Progress = Arc<dyn Fn(u64) + Send + Sync>;

/// See [`WATCHER`].
pub struct Watcher {
    /// Gets the name and the bytes of a large transfer, and returns what gets the position in it.
    pub progress: fn(&str, u64) -> Progress,
    /// Gets a sentence for the user.
    pub note: fn(&str),
}

/// What the user must be told at the end of a run, as sentences.
#[derive(Default)]
pub struct Report {
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
    /// Any of these fails the run.
    pub errors: Vec<String>,
}

/// The first paths in quotes, from the current directory, and the number of the others.
pub fn some_of(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    let here = crate::user_files::real(Path::new("."));
    let mut paths = paths.into_iter();
    let quoted = paths
        .by_ref()
        .take(MAX_NAMED)
        .map(|it| format!("{:?}", it.as_ref().strip_prefix(&here).unwrap_or(it.as_ref())));
    let named = Vec::from_iter(quoted).join(", ");
    match paths.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

pub(crate) fn note(text: &str) {
    WATCHER.get().map_or_else(|| log::warn!("{text}"), |watcher| (watcher.note)(text));
}

fn progress(name: &str, bytes: u64) -> Option<Progress> {
    WATCHER.get().filter(|_| bytes >= LARGE).map(|watcher| (watcher.progress)(name, bytes))
}

/// Shows the progress of one transfer after the other.
#[derive(Default)]
struct Meter {
    shown: RefCell<Option<Progress>>,
    position: Cell<u64>,
}

impl Meter {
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

/// The same folder, which shows the progress of this file if that is large.
fn showing(remote: &Remote, name: &str, bytes: u64) -> Remote {
    let mut remote = remote.clone();
    remote.progress = progress(name, bytes).unwrap_or(remote.progress);
    remote
}

/// The header field with the token. It is made anew for each request, because tokens expire.
fn authorization(master: &Connection) -> impl Fn() -> String + Send + Sync + use<> {
    let login = master.credentials.login.clone();
    move || login.iter().map(|it| format!("Authorization: Bearer {}\r\n", it.token().expose())).collect()
}

/// A folder of plain files on this master, such as `/files/SET`, with the credentials of the connection.
pub fn remote(master: &Connection, path: String) -> Remote {
    let certificates = master.credentials.certificates.clone();
    let mut remote = Remote::new(master.address().clone(), certificates, path, authorization(master));
    remote.patience = master.patience;
    remote
}

pub(crate) fn open_link(master: &Connection) -> io::Result<Link> {
    Link::open(master.address(), master.credentials.certificates.as_ref(), master.patience, &authorization(master)())
}

/// Whether the master is of a release that has only plain files. False if it cannot be asked.
pub fn has_only_plain_files(master: &Connection) -> bool {
    open_link(master).and_then(|mut link| link.confirm()).is_err_and(|error| error.kind() == io::ErrorKind::Unsupported)
}

/// The size of the largest file that the master takes. `None` if it does not tell.
pub fn max_file_bytes(master: &Connection) -> Option<u64> {
    let mut master = master.another();
    master.connect().ok()?;
    // Every list has the limit, also that of a set that does not exist.
    remote(&master, format!("/files/{}", mutirao_auth::nonce())).list().ok()?.max_bytes
}

/// Says which transfer has failed, and at which master.
fn failed(what: &str, master: &Connection) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot transfer {what} (master {}): {error}", master.address()))
}

/// Whether a path stands for standard input or output.
pub fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}
