//! The undo log of one command: a file of JSON lines that starts with an [`UndoLogHeader`]. It is a write-ahead log, so
//! it may list changes that never happened, but it misses none.
//!
//! Logs are in `logs/DIRECTORY/` of the home trash, where `DIRECTORY` is the [name](records::name_of) of the command's
//! working directory. If that cannot be written, they are in the trash of the working directory. A running command
//! holds a lock on its log.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_files::Object;
use mutirao_os::nanoseconds_of;
use serde::{Deserialize, Serialize};

use super::directory::{DirEntry, OpenOptions};
use super::trash::{self, LOGS, Trash};
use super::{FileVersion, records};
use crate::json_lines::{self, Journal, StoredPath};

/// The kind of command that wrote a log.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
pub(super) enum LoggedAction {
    /// The command submits jobs. A command that resumes an interrupted submission has the same `id` as the one that
    /// started it.
    Run {
        id: String,
        is_shared: bool,
    },
    /// The command saves the files of jobs that were submitted earlier.
    #[default]
    Save,
    /// The command is an undo. It reverts the changes of the batch in the log's header or, if there is none, those of
    /// `job`.
    Undo {
        job: Option<String>,
    },
    Redo,
}

impl LoggedAction {
    pub(super) fn run_id(&self) -> Option<&String> {
        if let LoggedAction::Run { id, .. } = self { Some(id) } else { None }
    }
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) struct UndoLogHeader {
    /// The working directory.
    pub directory: StoredPath,
    pub batch: Option<String>,
    pub action: LoggedAction,
    /// Whether `directory` is the root of a `--project`, so that commands in its subdirectories find the log too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_project: bool,
}

/// One change to one path. The path is absolute, and has no symlinks among its ancestors.
#[derive(Clone, Deserialize, Serialize)]
pub struct FileChange {
    pub(crate) path: StoredPath,
    pub old: FileVersion,
    pub new: FileVersion,
    /// The old file's modification time, in Unix nanoseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) modified: Option<i64>,
    /// The permissions of the old directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mode: Option<u32>,
    /// Where the old version was moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) kept: Option<StoredPath>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) job: Option<String>,
    /// How the file was changed, if it has kept its inode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) in_place: Option<InPlaceChange>,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) enum InPlaceChange {
    Append(AppendedPart),
    /// These parts, in the order of the file, were cut out. What is kept starts with the first one.
    Cut(Vec<AppendedPart>),
}

/// The bytes that a job has appended to a file.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct AppendedPart {
    pub job: String,
    /// The offset in the file.
    pub at: u64,
    pub content: Object,
}

impl FileChange {
    pub(super) fn new(path: &Path, old: FileVersion, new: FileVersion) -> FileChange {
        FileChange { path: path.into(), old, new, modified: None, mode: None, kept: None, job: None, in_place: None }
    }

    pub(super) fn appended(&self) -> Option<&AppendedPart> {
        if let Some(InPlaceChange::Append(part)) = &self.in_place { Some(part) } else { None }
    }
}

#[derive(Deserialize, Serialize)]
pub(super) enum UndoLogLine {
    Header(UndoLogHeader),
    /// The command continues the run with this id.
    Continues(String),
    /// Partial downloads may be left in this directory.
    Downloads(StoredPath),
    Change(FileChange),
}

/// A stored log.
pub(super) struct UndoLog {
    /// The folder of the log, which is not kept open, because there may be thousands.
    folder: DirEntry,
    id: String,
    pub header: UndoLogHeader,
}

impl UndoLog {
    /// Generates an id for a new log. Ids sort by creation time.
    pub(super) fn new_id() -> String {
        format!("{:020}-{}", nanoseconds_of(SystemTime::now()), &mutirao_auth::nonce()[..8])
    }

    /// Creates a log, and returns it locked. Fails if no trash can be written.
    pub(super) fn create(id: &str, header: &UndoLogHeader) -> io::Result<Journal> {
        let create_in = |trash: Trash| {
            let logs = trash.dir.entry(LOGS).private_dir()?;
            let entry = logs.entry(records::name_of(&header.directory)).private_dir()?.entry(id);
            let mut file = Journal(entry.open(OpenOptions::new().append(true).create_new(true))?);
            // Ignore errors, because some network file systems do not support locks.
            let _: io::Result<()> = file.0.lock();
            let written = file.append(&UndoLogLine::Header(header.clone()));
            written.map(|()| file).inspect_err(|_| drop(entry.remove_file()))
        };
        let at_home = Trash::create_home().and_then(create_in);
        at_home.or_else(|error| Trash::create_in(&header.directory).and_then(create_in).map_err(|_| error))
    }

    /// The logs of the commands that ran in this directory, oldest first.
    pub(super) fn for_directory(directory: &Path) -> Vec<UndoLog> {
        UndoLog::named(&records::name_of(directory), directory)
    }

    /// Like [`UndoLog::for_directory`], if the name of the directory's records is known.
    pub(super) fn named(name: &str, directory: &Path) -> Vec<UndoLog> {
        let folder = |trash: &Trash| Some(trash.dir.entry(LOGS).open_dir().ok()?.entry(name));
        UndoLog::read_all(trash::log_trashes(directory).iter().filter_map(folder))
    }

    /// Reads the logs in every trash that can be found from `directory`, including the logs of other directories.
    pub(super) fn all(directory: &Path) -> Vec<UndoLog> {
        // If the directory was renamed, this updates the paths in its logs.
        records::name_of(directory);
        UndoLog::read_all(trash::log_trashes(directory).iter().flat_map(|trash| trash.dir.entry(LOGS).entries()))
    }

    /// Reads the header of a file in `folder`. `None` if the file is not a log.
    pub(super) fn open(folder: &DirEntry, file: &DirEntry) -> Option<UndoLog> {
        let id = file.name().to_str()?.to_owned();
        match json_lines::read(file.read().ok()?).next()? {
            Ok(UndoLogLine::Header(header)) => Some(UndoLog { folder: folder.clone(), id, header }),
            _ => None,
        }
    }

    fn read_all(folders: impl Iterator<Item = DirEntry>) -> Vec<UndoLog> {
        let mut logs = Vec::new();
        for folder in folders {
            logs.extend(folder.entries().iter().filter_map(|file| UndoLog::open(&folder, file)));
        }
        logs.sort_by(|one, other| one.id().cmp(other.id()));
        logs
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn file(&self) -> io::Result<DirEntry> {
        Ok(self.folder.open_dir()?.entry(&self.id))
    }

    /// The start time of the command that wrote the log.
    pub(super) fn started(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(self.id().split('-').next().and_then(|it| it.parse().ok()).unwrap_or(0))
    }

    /// Opens and locks the log for appending. Fails with `WouldBlock` while its command is running.
    pub(super) fn lock(&self) -> io::Result<Journal> {
        let file = Journal(self.file()?.open(OpenOptions::new().append(true))?);
        if file.try_lock() { Ok(file) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    pub(super) fn lines(&self) -> io::Result<Vec<UndoLogLine>> {
        json_lines::read(self.file()?.read()?).collect()
    }

    pub(super) fn changes(&self) -> io::Result<Vec<FileChange>> {
        let change = |line| if let UndoLogLine::Change(change) = line { Some(change) } else { None };
        Ok(self.lines()?.into_iter().filter_map(change).collect())
    }
}
