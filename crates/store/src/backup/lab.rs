//! Stores a lab's credential files in a backup of its master. The backup command appends this section. It follows the
//! state's checksum, and has its own checksum.
//!
//! The *label* is the metadata at the start of a backup.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use super::snapshot::BackupWriter;
use super::{BackupLabel, LABEL, invalid, read};
use crate::identity::IDENTITY;

/// The directory of the lab's files in a backup.
pub(super) const LAB: &str = "lab";

/// The size of two tar blocks. This is the size of both the end marker of a tar file and the backup's metadata entry
/// (the label).
const TWO_BLOCKS: usize = 1024;

/// The contents of a lab's files, keyed by their paths in the lab directory.
pub type LabFiles = BTreeMap<String, String>;

/// The parts of a backup that determine which master and lab it belongs to.
pub struct BackupInfo {
    pub label: BackupLabel,
    /// The lab's files. Empty unless the backup includes credentials.
    pub lab: LabFiles,
    identity: Vec<u8>,
}

impl BackupInfo {
    /// Reads a whole backup and checks it.
    pub fn read(from: impl Read) -> io::Result<BackupInfo> {
        let mut lab = LabFiles::new();
        let mut identity = Vec::new();
        let label = read(from, &mut |path, content| {
            if let Ok(name) = path.strip_prefix(LAB) {
                lab.insert(name.to_string_lossy().into_owned(), io::read_to_string(content)?);
            } else if path == Path::new(IDENTITY) {
                content.read_to_end(&mut identity)?;
            }
            Ok(())
        })?;
        Ok(BackupInfo { label, lab, identity })
    }

    /// Whether this is a backup of the master with this state directory and its current encryption key.
    pub fn matches_state_dir(&self, dir: &Path) -> bool {
        std::fs::read(dir.join(IDENTITY)).is_ok_and(|identity| identity == self.identity)
    }

    /// Whether this is a backup of any master whose state directory is in `base`.
    pub fn matches_any_master(&self, base: &Path) -> bool {
        crate::dir_names::master_dirs(base).iter().any(|dir| self.matches_state_dir(dir))
    }
}

/// Marks a master's backup as belonging to a lab, and appends the lab's files, if any. Returns the backup's updated
/// metadata. An error leaves the backup corrupt.
pub fn add_lab(backup: &mut (impl Write + Seek), label: BackupLabel, files: &LabFiles) -> io::Result<BackupLabel> {
    let label = BackupLabel { belongs_to_lab: true, has_credentials: !files.is_empty(), ..label };
    let mut beginning = Vec::new();
    BackupWriter::new(&mut beginning, label.created_at).metadata(LABEL, &(serde_json::to_string(&label)? + "\n"))?;
    if beginning.len() != 2 * TWO_BLOCKS {
        return Err(invalid("the backup's header is too long"));
    }
    backup.rewind()?;
    backup.write_all(&beginning[..TWO_BLOCKS])?;
    if label.has_credentials {
        backup.seek(SeekFrom::End(-(TWO_BLOCKS as i64)))?;
        let mut packer = BackupWriter::new(backup, label.created_at);
        for (name, text) in files.iter() {
            packer.file(&format!("{LAB}/{name}"), text.as_bytes(), text.len() as u64)?;
        }
        packer.finish()?;
    }
    Ok(label)
}
