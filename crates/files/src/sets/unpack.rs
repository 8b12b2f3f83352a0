//! Converts the plain files and tar archives of a folder into a tree. An invalid archive fails with `InvalidInput`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Read};

use mutirao_wire::files::{
    EXECUTABLES, FolderListing, MAX_FILES, MAX_TREE_ENTRIES, PARAMS_FILE, PARAMS_MARK, is_archive,
};
use tar::EntryType;

use super::FolderKind;
use super::pack::FIXED_MTIME;
use crate::attached::{INTERNAL_OUTPUTS, hidden_name};
use crate::{FileEntry, Object, Tree, TreeNode, TreePath, refused};

/// The maximum size of the headers between two files in an archive. Headers are read into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;

/// Stores the content of a file with this size, and returns its content address.
pub type StoreFileFn<'a> = &'a mut dyn FnMut(u64, &mut dyn Read) -> io::Result<Object>;

/// Builds a tree from the plain files of one folder.
pub struct Unpacker {
    pub tree: Tree,
    folder_kind: FolderKind,
    executables: BTreeSet<String>,
    /// The number of entries in all archives so far.
    packed: usize,
}

impl Unpacker {
    pub fn new(folder_kind: FolderKind) -> Unpacker {
        Unpacker { tree: Tree::default(), folder_kind, executables: BTreeSet::new(), packed: 0 }
    }

    /// The names and sizes of the files of a folder, in the order in which to add them.
    pub fn sorted_files(listing: &FolderListing) -> Vec<(String, u64)> {
        let mut files = Vec::from_iter(listing.files.clone());
        files.sort_by_key(|(name, _)| (name != EXECUTABLES, is_archive(name)));
        files
    }

    /// Adds one plain file. It may not read `bytes` to the end.
    pub fn add(&mut self, name: &str, size: u64, bytes: &mut dyn Read, store_file: StoreFileFn<'_>) -> io::Result<()> {
        if name == EXECUTABLES {
            // The limit suffices even if all files have names of maximum length.
            let names = io::read_to_string(bytes.take(256 * MAX_FILES as u64))?;
            self.executables.extend(names.lines().map(str::to_owned));
            return Ok(());
        }
        if is_archive(name) {
            return self.unpack(bytes, store_file);
        }
        let path =
            |name: &str| TreePath::parse(name).ok_or_else(|| refused(format!("{name:?} is not a valid file name")));
        if name == PARAMS_FILE && self.folder_kind == FolderKind::Inputs {
            self.tree.insert(path(PARAMS_MARK)?, TreeNode::File(FileEntry::plain(Object::of(&[]))))?;
        }
        let mode = if self.executables.contains(name) { 0o755 } else { 0o644 };
        self.add_file(path(name)?, FileEntry { content: store_file(size, bytes)?, mode, modified: None })
    }

    /// Adds a file, replacing an earlier one at the same path, as `tar x` does. If the earlier one is a
    /// worker-generated output such as `stdout`, it is kept under its hidden name.
    fn add_file(&mut self, name: TreePath, file: FileEntry) -> io::Result<()> {
        if let Some(TreeNode::File(earlier)) = self.tree.get(&name).cloned() {
            self.tree.remove(&name);
            if let Some(internal) = name
                .top_level_name()
                .filter(|top| self.folder_kind == FolderKind::Outputs && INTERNAL_OUTPUTS.contains(top))
            {
                self.tree.insert(hidden_name(internal), TreeNode::File(earlier))?;
            }
        }
        self.tree.insert(name, TreeNode::File(file))
    }

    fn unpack(&mut self, from: &mut dyn Read, store_file: StoreFileFn<'_>) -> io::Result<()> {
        let allowed = Cell::new(MAX_HEADER_BYTES);
        let mut archive = tar::Archive::new(ArchiveReader { from, allowed: &allowed });
        for entry in archive.entries()? {
            let mut entry = entry.map_err(invalid_archive)?;
            allowed.set(entry.size().saturating_add(MAX_HEADER_BYTES));
            self.packed += 1;
            if self.packed > MAX_TREE_ENTRIES {
                return Err(refused(format!("the archives hold more than {MAX_TREE_ENTRIES} files and directories")));
            }
            let path = entry.path().map_err(invalid_archive)?.into_owned();
            let header = entry.header();
            let mode = if header.mode().is_ok_and(|mode| mode & 0o100 != 0) { 0o755 } else { 0o644 };
            let seconds = header.mtime().ok().filter(|seconds| ![0, FIXED_MTIME].contains(seconds));
            let modified = seconds.and_then(|seconds| i64::try_from(seconds).ok()?.checked_mul(1_000_000_000));
            match (TreePath::from_path(&path), header.entry_type()) {
                (_, EntryType::XGlobalHeader) => {}
                (Some(name), EntryType::Directory) if name.is_empty() => {}
                (Some(name), EntryType::Directory) => self.tree.insert(name, TreeNode::DIRECTORY)?,
                (Some(name), EntryType::Regular) if !name.is_empty() => {
                    self.add_file(name, FileEntry { content: store_file(entry.size(), &mut entry)?, mode, modified })?;
                }
                (Some(_), _) => {
                    return Err(refused(format!("{path:?} in an archive is neither a file nor a directory")));
                }
                (None, _) => return Err(refused(format!("{path:?} in an archive leads out of its directory"))),
            }
            io::copy(&mut entry, &mut io::sink())?;
            allowed.set(MAX_HEADER_BYTES);
        }
        Ok(())
    }
}

/// Reads a tar archive, failing after more than `allowed` bytes. End of file is an error too, because reading a
/// complete archive stops at its end marker. Truncated data is therefore never accepted as complete.
struct ArchiveReader<'a, R> {
    from: R,
    allowed: &'a Cell<u64>,
}

impl<R: Read> Read for ArchiveReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.by_ref().take(self.allowed.get()).read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            return Err(refused("an archive ends too early, or has a header that is too long"));
        }
        self.allowed.set(self.allowed.get() - count as u64);
        Ok(count)
    }
}

fn invalid_archive(error: io::Error) -> io::Error {
    refused(format!("an archive cannot be read: {}", mutirao_wire::text::printable(&error.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An archive with one entry, whose name is not checked.
    fn archive_with(name: &str, kind: EntryType, content: &[u8]) -> Vec<u8> {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_cksum();
        let mut builder = tar::Builder::new(Vec::new());
        builder.append(&header, content).unwrap();
        builder.into_inner().unwrap()
    }

    fn unpacked(mut archive: &[u8]) -> io::Result<Tree> {
        let mut unpacker = Unpacker::new(FolderKind::Inputs);
        unpacker.unpack(&mut archive, &mut |size, from| Object::from_reader(from, size)).map(|()| unpacker.tree)
    }

    #[test]
    fn archives_with_links_escaping_paths_or_no_end_marker_are_refused() {
        let good = archive_with("./a/b", EntryType::Regular, &[7; 2000]);
        assert_eq!(unpacked(&good).unwrap().file("a/b").unwrap().content, Object::of(&[7; 2000]));
        let names = ["../x", "a/../../x", "/x", "."].map(|name| archive_with(name, EntryType::Regular, b""));
        let kinds = [EntryType::Symlink, EntryType::Link, EntryType::Fifo].map(|kind| archive_with("x", kind, b""));
        let long = archive_with("x", EntryType::GNULongName, &[b'x'; 100_000]);
        for wrong in names.into_iter().chain(kinds).chain([long, good[..1000].to_vec(), vec![b'x'; 2000]]) {
            assert_eq!(unpacked(&wrong).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }
    }
}
