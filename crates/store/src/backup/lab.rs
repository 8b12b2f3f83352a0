//! The part of a backup that the command adds for a lab. It follows the checksum of the state, where earlier versions
//! stop reading, and has a checksum of its own.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use mutirao_sorted::SortedMap;

use super::snapshot::Packer;
use super::{LABEL, Label, invalid, read};
use crate::identity::IDENTITY;

/// The directory of these files in a backup.
pub(super) const LAB: &str = "lab";

/// A tar file ends with two empty blocks. The label takes two blocks as well.
const TWO_BLOCKS: usize = 1024;

/// The texts of files, by their paths in the directory of a lab.
pub type LabFiles = SortedMap<String, String>;

/// What decides where a backup belongs.
pub struct Contents {
    pub label: Label,
    /// Empty unless the backup has credentials.
    pub lab: LabFiles,
    identity: Vec<u8>,
}

impl Contents {
    /// Reads a whole backup and checks it.
    pub fn read(from: impl Read) -> io::Result<Contents> {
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
        Ok(Contents { label, lab, identity })
    }

    /// Whether it is a backup of the master with this state directory, and with its present seal key.
    pub fn is_of(&self, dir: &Path) -> bool {
        std::fs::read(dir.join(IDENTITY)).is_ok_and(|identity| identity == self.identity)
    }

    /// The same, for any state directory in `base`.
    pub fn is_of_one_in(&self, base: &Path) -> bool {
        crate::place::of_masters(base).iter().any(|dir| self.is_of(dir))
    }
}

/// Marks a backup that a master has sent as that of a lab, and adds these files, if any. Returns the new label. After
/// an error the backup is damaged.
pub fn add_lab(backup: &mut (impl Write + Seek), label: Label, files: &LabFiles) -> io::Result<Label> {
    let label = Label { is_of_lab: true, has_credentials: !files.is_empty(), ..label };
    let mut beginning = Vec::new();
    Packer::new(&mut beginning, label.made).note(LABEL, &(serde_json::to_string(&label)? + "\n"))?;
    if beginning.len() != 2 * TWO_BLOCKS {
        return Err(invalid("its label is too long"));
    }
    backup.rewind()?;
    backup.write_all(&beginning[..TWO_BLOCKS])?;
    if label.has_credentials {
        backup.seek(SeekFrom::End(-(TWO_BLOCKS as i64)))?;
        let mut packer = Packer::new(backup, label.made);
        for (name, text) in files.iter() {
            packer.file(&format!("{LAB}/{name}"), text.as_bytes(), text.len() as u64)?;
        }
        packer.finish()?;
    }
    Ok(label)
}
