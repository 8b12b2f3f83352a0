//! Persists a master's consensus state: its group membership, term and vote, the Raft log and the snapshot.
//!
//! The state is an append-only log in a single text file, so it can be inspected with a pager.
//!
//! ```text
//!   group-00000003.log
//!     #16 204 8a0c61f2                                             batch 16, 204 bytes of records, checksum
//!     {"FILE":{"FORMAT":1,"NUMBER":3,"MASTER":"3fa9c1d2-..."}}     the first frame of a file holds the whole state
//!     {"BELONG":{"STATE_ID":"...","GROUP_ID":"...","RAFT_ID":2,"KEY":"..."}}
//!     {"SNAPSHOT":{"INDEX":40,"TERM":6,"MEMBERS":{"VOTERS":[1,2,3],...},"LEDGER":"..."}}
//!     {"VOTE":{"TERM":7,"COMMIT":40,"VOTED_FOR":1}}
//!     #17 73 0e4f90bb                                              each later frame holds changes
//!     {"ENTRY":{"INDEX":41,"TERM":7,"DO":{"SET":{"NAME":"capacity","VALUE":200}}}}
//!     #18 0 5f3d8c1e                                               an empty batch shows that batch 17 was synced
//!                                                                  preallocated blank lines
//! ```
//!
//! The checksum is the CRC-32 of the preceding part of the header line and of the records. `ENTRY` appends to the log,
//! replacing any stored entries at or after its index. `SNAPSHOT` drops the entries that it includes. `BELONG` discards
//! everything before it. [`StoredGroup::apply`] implements these rules.
//!
//! `store/log` describes how batches are stored, and how restarts and disk errors are handled. In this log:
//! - A batch is written only after the previous one is synced.
//! - The first frame of a file holds the whole state, so older files are leftovers.
//! - A batch that failed is retried, together with all later writes. Until that succeeds, no write is reported as
//!   stored.
//!
//! **Compaction** begins a new file. It happens when the file is above 1 MiB and more than half of it is
//! obsolete, and when the master changes its group, so that the old group's key is deleted. Only the owner can read
//! the file, because it contains the key.

pub(super) mod frame;
mod log;
mod record;
mod recover;
#[cfg(test)]
mod tests;
mod writer;

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use mutirao_state_machine::{GroupWriteSeq, StoredGroup};
use mutirao_wire::{GroupId, ServerId};
use uuid::Uuid;
pub use writer::GroupWriter;

use self::log::GroupLogFile;
use super::log::disk::FileDisk;
use super::state_dir::io_error;
use super::{DataDir, StateError, reserve};

/// The directory of the log in the state directory, and the prefix of the file names.
pub(super) const GROUP: &str = "group";

/// The name of an empty marker file in the state directory. It records that the master has at some time run with a
/// cluster secret.
pub(super) const PROTECTED: &str = "protected";

/// A message from the thread that stores the group. The event loop passes it to the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupNote {
    /// Every write up to the sequence number `through` is durable.
    Written {
        /// The ticket of the last durable write.
        through: GroupWriteSeq,
    },
    /// Writes cannot be stored. They are retried, and none is reported as written meanwhile. This is sent once, and not
    /// again until after a [`GroupNote::Well`].
    Trouble {
        /// A human-readable reason.
        reason: String,
    },
    /// Writing works again.
    Well,
}

/// A master's persistent group state, before its writer thread is started.
pub struct GroupStore {
    /// The log file, or `None` if nothing is persisted.
    log: Option<GroupLogFile<FileDisk>>,
}

impl fmt::Debug for GroupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupStore").field("stores", &self.log.is_some()).finish_non_exhaustive()
    }
}

impl GroupStore {
    /// Opens the stored group of `master` in its state directory, which must stay locked while the group is in use. A
    /// directory without a group gets a state id, which is durable when this returns.
    ///
    /// Returns the group and, for logging, a description of the torn tail that was truncated, if any. No write in that
    /// tail was ever acknowledged.
    ///
    /// Open the group before the jobs, because the job log preallocates all the space that it can get. If the disk is
    /// full, this uses the space that earlier starts have reserved.
    ///
    /// # Errors
    /// The log is damaged, or belongs to another master or version; then nothing is changed. Or the system reports an
    /// error.
    pub fn open(dir: &Path, master: &ServerId) -> Result<(GroupStore, StoredGroup, Option<String>), StateError> {
        GroupStore::open_in(&DataDir::plain(dir), master)
    }

    /// Like [`GroupStore::open`], in a directory that may be encrypted.
    pub fn open_in(dir: &DataDir, master: &ServerId) -> Result<(GroupStore, StoredGroup, Option<String>), StateError> {
        reserve::with_reserve(&dir.path, || {
            let disk = FileDisk::new(dir, GROUP)?;
            let scan = recover::scan(&disk, master, new_state_id())?;
            let log = recover::resume(disk, &scan, master, log::SIZES)?;
            Ok((GroupStore { log: Some(log) }, scan.group, scan.newest.torn))
        })
    }

    /// Creates a store that persists nothing (`--ephemeral`). Every write is acknowledged immediately.
    pub fn in_memory() -> (GroupStore, StoredGroup) {
        (GroupStore { log: None }, StoredGroup::fresh(new_state_id()))
    }

    /// Starts the writing thread. It calls `notify` once per batch, in the order of the tickets.
    pub fn start(self, notify: impl Fn(GroupNote) + Send + 'static) -> io::Result<GroupWriter> {
        writer::start(self.log, notify)
    }
}

/// Copies the stored group to the first unused `group.oldN`, and returns that path. The log may stay open, because a
/// torn tail is truncated when the copy is read. An error leaves no copy behind.
pub fn archive(dir: &DataDir) -> io::Result<PathBuf> {
    let archive = crate::disk::unused_path(|number| dir.join(&format!("{GROUP}.old{number}")));
    let copy = || {
        mutirao_os::create_dir(&archive)?;
        for entry in fs::read_dir(dir.join(GROUP))? {
            let entry = entry?;
            let target = archive.join(entry.file_name());
            fs::copy(entry.path(), &target)?;
            mutirao_os::sync_file(&fs::OpenOptions::new().write(true).open(target)?)?;
        }
        mutirao_os::sync_dir(&archive).and_then(|()| mutirao_os::sync_dir(&dir.path))
    };
    copy().inspect_err(|_| drop(fs::remove_dir_all(&archive)))?;
    Ok(archive)
}

/// Records that the master runs with a secret.
pub fn mark_protected(dir: &DataDir) -> Result<(), StateError> {
    let path = dir.join(PROTECTED);
    reserve::with_reserve(&dir.path, || fs::write(&path, "").map_err(io_error("write", &path)))
}

/// Whether the master has ever run with a cluster secret or with encryption. Release 0.3.0 did not write the marker
/// file `protected`, so for its state, a secret is detected only by the file of revoked tokens.
pub fn was_protected(dir: &DataDir) -> bool {
    dir.cipher.is_enabled() || [PROTECTED, super::revocations::FILE].iter().any(|name| dir.join(name).exists())
}

/// A summary such as `group 3fa9c1d2, member 2, term 7, 41 entries behind snapshot 1200`. Does not contain the key.
pub fn describe(group: &StoredGroup) -> String {
    let Some(membership) = &group.membership else { return "no group yet".to_owned() };
    let entries = match group.entries.len() {
        1 => "1 entry".to_owned(),
        count => format!("{count} entries"),
    };
    let behind = match group.snapshot_index() {
        0 => String::new(),
        index => format!(" behind snapshot {index}"),
    };
    let id = membership.group_id.short();
    let member = membership.raft_id;
    let term = group.term;
    format!("group {id}, member {member}, term {term}, {entries}{behind}")
}

fn new_state_id() -> GroupId {
    GroupId::new(Uuid::new_v4().to_string()).expect("a uuid is 36 characters of 0-9a-f-")
}
