//! The inputs of an app: packs them into one archive, and uploads that to the masters of a group.

use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};

use mutirao_files::sets::{FolderKind, PackedTree};
use mutirao_wire::files::{APP_SET_PREFIX, archive_name};
use mutirao_wire::{Address, Body, MembersAnswer, Status};

use super::hold::FileSetHold;
use super::inputs::{Exclusions, InputFiles, InputNaming};
use super::{note, remote, with_progress};
use crate::connection::Connection;
use crate::question::{CONSENSUS_TIMEOUT, question};

/// An app's input files, packed and ready to upload.
pub struct AppArchive {
    /// The name of the file set. It depends only on the files' names, contents and executable bits.
    pub set: String,
    /// The archive, in a temporary file, so that a later edit cannot be uploaded under the name of the old content.
    file: File,
}

impl AppArchive {
    /// Packs the files and directories at `paths`, which are relative to `base`.
    pub fn of(base: &Path, paths: &[PathBuf]) -> io::Result<AppArchive> {
        // Make `base` absolute, so that errors show the full path.
        let base = std::path::absolute(Path::new(".").join(base))?;
        let scan = InputFiles::find_in(&base, paths, &[], InputNaming::AsTyped, &Exclusions::new(&[], None)?)?.scan;
        let packed = PackedTree::new(&scan.tree, FolderKind::App, u64::MAX)?;
        if !packed.omitted.is_empty() {
            return Err(mutirao_files::listing::too_many_entries(mutirao_wire::files::MAX_TREE_ENTRIES));
        }
        let archive = packed.files.get(&archive_name(1)).ok_or_else(|| io::Error::other("the directory is empty"))?;
        let mut file = tempfile::tempfile()?;
        io::copy(&mut archive.open(&scan.local), &mut file)?;
        if let Some(path) = scan.local.find_changed() {
            return Err(io::Error::other(format!("{} changed while it was being read; try again", path.display())));
        }
        file.rewind()?;
        let hash = mutirao_files::Object::from_reader(&file, archive.bytes)?.to_string();
        Ok(AppArchive { set: format!("{APP_SET_PREFIX}{}", &hash[..40]), file })
    }

    /// Uploads the archive to this master, which must succeed, and to the other members of its group. The result stops
    /// the masters from deleting the archive, so do not drop it until the app is stored.
    pub fn send(&self, master: &mut Connection) -> io::Result<Vec<FileSetHold>> {
        // A master that has just started has no group yet.
        let group = question::<MembersAnswer>(master, Body::MembersQuestion, CONSENSUS_TIMEOUT).map(|(_, group)| group);
        let mut holds = vec![self.send_to(master, master.address())?];
        let others = group.iter().flat_map(|group| group.members.iter().filter(|it| it.0.server_id != group.server_id));
        for (member, _) in others.filter(|(member, _)| member.status == Status::Alive) {
            match self.send_to(master, &member.address) {
                Ok(hold) => holds.push(hold),
                Err(error) => {
                    note(&format!("cannot send the inputs to one of the masters, which will fetch them later: {error}"))
                }
            }
        }
        Ok(holds)
    }

    fn send_to(&self, master: &Connection, address: &Address) -> io::Result<FileSetHold> {
        let master = master.pinned_to(address);
        let remote = remote(&master, format!("/files/{}", self.set));
        remote.hold(true)?;
        let hold = FileSetHold::brief(remote);
        let name = archive_name(1);
        let bytes = self.file.metadata()?.len();
        with_progress(&hold.remote, &name, bytes).upload_missing(
            &hold.remote.list()?,
            &name,
            bytes,
            &mut &self.file,
        )?;
        Ok(hold)
    }
}
