//! Backups of a master: one tar file with its state directory as stored, so encrypted state stays encrypted.
//!
//! ```text
//!   mutirao-backup.json     first: the `BackupLabel`
//!   jobs/, group/, ...      the state, without the lock, the mark and unfinished uploads
//!   checksum                the CRC-32 of the names and contents before it, in hex
//!   lab/, checksum          only if the label says that it has credentials
//! ```
//!
//! [`BackupSnapshot`] writes a backup while the master runs, [`BackupInfo`] reads and verifies one, and [`restore`]
//! installs one. A file that is not a complete backup gives an error of the kind `InvalidData`.

mod lab;
mod restore;
mod snapshot;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;
use std::path::{Component, Path};

use crc32fast::Hasher;
pub use lab::{BackupInfo, LabFiles, add_lab};
pub use restore::{RestoreOutcome, restore};
pub(super) use restore::{check_complete, import_revocations, unused_archive_dir};
use serde::{Deserialize, Serialize};
pub use snapshot::BackupSnapshot;

use crate::encryption::convert::{DIRECTORIES, SMALL_FILES};
use crate::identity::IDENTITY;

const LABEL: &str = "mutirao-backup.json";
const CHECKSUM: &str = "checksum";
const FORMAT: u64 = 1;

/// An upper bound on the size of the label and of the checksum entry.
const MAX_METADATA_BYTES: u64 = 4096;

/// The metadata of a backup. It is readable without the key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupLabel {
    format: u64,
    /// The master's listening address.
    pub address: SocketAddr,
    /// When the backup was made, in seconds since 1970.
    #[serde(rename = "made")]
    pub created_at: u64,
    /// Whether the state is encrypted.
    #[serde(rename = "sealed")]
    pub encrypted: bool,
    /// Whether the master persisted its jobs. If not, the backup contains no jobs.
    pub has_jobs: bool,
    /// Whether the master is known to belong to a lab.
    #[serde(rename = "is_of_lab", default)]
    pub belongs_to_lab: bool,
    /// Whether the lab's credential files follow the state.
    #[serde(default)]
    pub has_credentials: bool,
}

fn read_label(entries: &mut tar::Entries<'_, impl Read>) -> io::Result<BackupLabel> {
    let first = entries.next().and_then(Result::ok).filter(|entry| *entry.path_bytes() == *LABEL.as_bytes());
    let label = first.and_then(|entry| serde_json::from_reader(entry.take(MAX_METADATA_BYTES)).ok());
    let label: serde_json::Value =
        label.ok_or_else(|| invalid("the file is not a backup from `mutirao admin backup`"))?;
    if label["format"] != FORMAT {
        return Err(invalid(&format!("the backup has format {}; this version reads format {FORMAT}", label["format"])));
    }
    serde_json::from_value(label).map_err(|error| invalid(&format!("the backup's header is damaged: {error}")))
}

/// Passes each file to `each`. The files are valid only if the result is `Ok`, because the checksum comes last.
fn read(from: impl Read, each: &mut dyn FnMut(&Path, &mut dyn Read) -> io::Result<()>) -> io::Result<BackupLabel> {
    let mut archive = tar::Archive::new(from);
    let mut entries = archive.entries()?;
    let label = read_label(&mut entries)?;
    let mut sum = Hasher::new();
    let mut is_in_lab = false;
    for entry in entries {
        let entry = entry.map_err(|error| invalid(&format!("the backup is damaged or truncated: {error}")))?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        if name == CHECKSUM {
            let stated = io::read_to_string(entry.take(MAX_METADATA_BYTES)).unwrap_or_default();
            if stated != checksum(std::mem::take(&mut sum)) {
                return Err(invalid("the backup is damaged: its checksum is wrong"));
            }
            if is_in_lab || !label.has_credentials {
                return Ok(label);
            }
            is_in_lab = true;
            continue;
        }
        if !is_allowed(Path::new(&name), is_in_lab) {
            return Err(invalid(&format!("the backup contains an unexpected file, `{}`", name.escape_debug())));
        }
        sum.update(name.as_bytes());
        let mut content = ChecksumReader { from: entry, sum: &mut sum };
        each(Path::new(&name), &mut content)?;
        io::copy(&mut content, &mut io::sink())?;
    }
    Err(invalid("the backup is truncated: its checksum is missing"))
}

/// Whether a backup may contain a file with this path. An allowed path never escapes its directory.
fn is_allowed(path: &Path, is_in_lab: bool) -> bool {
    let mut parts = SMALL_FILES.into_iter().chain(DIRECTORIES).chain([IDENTITY]);
    let is_known = if is_in_lab { path.starts_with(lab::LAB) } else { parts.any(|part| path.starts_with(part)) };
    is_known && path.components().all(|part| matches!(part, Component::Normal(_)))
}

fn checksum(sum: Hasher) -> String {
    format!("{:08x}\n", sum.finalize())
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

/// A reader that feeds all data into a checksum.
struct ChecksumReader<'a, R> {
    from: R,
    sum: &'a mut Hasher,
}

impl<R: Read> Read for ChecksumReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.sum.update(&buffer[..count]);
        Ok(count)
    }
}
