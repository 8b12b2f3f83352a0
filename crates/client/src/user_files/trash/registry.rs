//! Decides whether a directory is one of this account's trashes, and creates new ones.
//!
//! A directory with a trash's name may have come with an archive, or from somebody else who can write to the project.
//! It counts only if the random id in its file `id` is recorded in `locations`, in the home trash, and only while nobody
//! else can get into it. Any other is never read or changed.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Once;

use mutirao_files::local::{set_mode, with_path};
use mutirao_files::project::TRASH_PREFIX;
use mutirao_os::{FileStamp, create_scratch_dir, local_directory, state_directory, user_id};
use serde::{Deserialize, Serialize};

use super::{GIT_IGNORE, ID, LOCATIONS};
use crate::json_lines::{self, StoredPath};
use crate::user_files::canonical;
use crate::user_files::directory::{DirEntry, OpenDir, OpenOptions};

/// How many names in one directory are tried for a trash, if others have taken the first.
const MAX_NAMES: usize = 100;

/// A line of `locations`. The last one for a path applies.
#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum TrashRecord {
    /// The inode tells a trash that was moved with its project from a copy.
    Identified { path: StoredPath, id: String, inode: u64 },
    /// Written by release 0.6.0. The trash gets an id at its next use.
    Path(StoredPath),
}

impl TrashRecord {
    fn path(&self) -> &Path {
        let (TrashRecord::Identified { path, .. } | TrashRecord::Path(path)) = self;
        path
    }
}

/// An open trash that this account has created.
#[derive(Clone)]
pub(in crate::user_files) struct Trash {
    pub dir: OpenDir,
    /// The stamp with which the directory was found to be private.
    checked: FileStamp,
}

/// The path of the home trash, as the environment spells it.
pub(super) fn home_path() -> io::Result<PathBuf> {
    Ok(state_directory().map_err(io::Error::other)?.join("trash"))
}

impl Trash {
    /// Opens the home trash. Fails with `NotFound` if there is none.
    pub(in crate::user_files) fn home() -> io::Result<Trash> {
        let path = canonical(&home_path()?);
        OpenDir::open(&path).and_then(|dir| Trash::if_private(dir, true)).map_err(with_path(&path))
    }

    /// Opens the home trash, after creating it if it is missing.
    pub(in crate::user_files) fn create_home() -> io::Result<Trash> {
        let path = home_path()?;
        create_scratch_dir(&path).map_err(with_path(&path))?;
        let trash = Trash::home()?;
        trash.hide_from_git().map_err(with_path(&path))?;
        Ok(trash)
    }

    /// Opens the trash at this canonical path, which is not the home trash. Fails if it does not count.
    pub(super) fn open(path: &Path) -> io::Result<Trash> {
        let dir = OpenDir::open(path)?;
        let mut own_id = String::new();
        let _: io::Result<usize> = dir.entry(ID).read().and_then(|file| file.take(64).read_to_string(&mut own_id));
        let own_inode = dir.stamp()?.id.1;
        let mut records = read_records(home_path().ok().map(|home| home.join(LOCATIONS)));
        if !records.iter().any(|record| record.path() == path) {
            records.extend(read_records(spare_locations()));
        }
        let was_moved = |record: &TrashRecord| match record {
            TrashRecord::Identified { id, inode, .. } => *id == own_id && *inode == own_inode,
            TrashRecord::Path(_) => false,
        };
        match records.iter().rfind(|record| record.path() == path) {
            Some(TrashRecord::Identified { id, .. }) if *id == own_id => Trash::if_private(dir, false),
            found if matches!(found, Some(TrashRecord::Path(_))) || records.iter().any(was_moved) => {
                let trash = Trash::if_private(dir, false)?;
                // On a full or read-only disk, the earlier record continues to apply.
                let _: io::Result<()> = trash.register(own_id);
                Ok(trash)
            }
            _ => Err(io::Error::other("this account has not created that trash")),
        }
    }

    /// Finds this account's trash in a canonical directory.
    pub(super) fn find_in(dir: &Path) -> Option<Trash> {
        names_in(dir).take_while(|path| path.symlink_metadata().is_ok()).find_map(|path| Trash::open(&path).ok())
    }

    /// Opens this account's trash in a canonical directory, after creating it if there is none.
    pub(in crate::user_files) fn create_in(dir: &Path) -> io::Result<Trash> {
        if let Some(trash) = Trash::find_in(dir) {
            return Ok(trash);
        }
        for path in names_in(dir) {
            let entry = DirEntry::at(&path)?;
            match entry.create_dir(0o700) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                created => created.map_err(with_path(&path))?,
            }
            let trash = Trash::if_private(entry.open_dir()?, false).map_err(with_path(&path))?;
            return match trash.hide_from_git().and_then(|()| trash.register(String::new())) {
                Ok(()) => Ok(trash),
                Err(error) => entry.remove_all().and(Err(with_path(&path)(error))),
            };
        }
        Err(with_path(dir)(io::Error::other(format!("all names for a trash are taken; delete {TRASH_PREFIX}*"))))
    }

    /// The trashes that `locations` lists, as far as they are present and count.
    pub(super) fn listed() -> Vec<Trash> {
        let records = read_records(home_path().ok().map(|home| home.join(LOCATIONS)));
        let paths = std::collections::BTreeSet::from_iter(records.iter().map(TrashRecord::path));
        paths.into_iter().filter_map(|path| Trash::open(path).ok()).collect()
    }

    /// Whether the trash still has the owner and the permissions with which it was opened.
    pub(in crate::user_files) fn is_unchanged(&self) -> bool {
        self.dir.stamp().is_ok_and(|now| (now.owner.0, now.mode) == (self.checked.owner.0, self.checked.mode))
    }

    /// Checks the owner and the permissions, as far as the file system stores them.
    fn if_private(dir: OpenDir, is_home: bool) -> io::Result<Trash> {
        let found = dir.stamp()?;
        if cfg!(windows) || (found.owner.0 == user_id() && found.mode & 0o077 == 0) {
            return Ok(Trash { dir, checked: found });
        }
        // A memory card shows one owner and mode for everything, and a file server may map accounts. A new private
        // directory shows what ours look like there.
        let probe = dir.entry(mutirao_auth::nonce());
        probe.create_dir(0o700)?;
        let own = probe.stamp();
        probe.remove_dir()?;
        let own = own?;
        if found.owner.0 != own.owner.0 {
            return Err(io::Error::other("the trash belongs to another account"));
        }
        if own.mode & 0o077 == 0 && found.mode & 0o077 != 0 {
            // Others may have changed what a writable trash holds, unless the state directory has kept them out.
            if found.mode & 0o022 != 0 && !is_home {
                static SHOWN: Once = Once::new();
                let text = format!(
                    "the trash {:?} is not used, because other accounts can write to it; if you trust them, run \
                     `chmod 700` on it",
                    dir.path
                );
                SHOWN.call_once(|| crate::files::note(&text));
                return Err(io::Error::other(text));
            }
            set_mode(&DirEntry::at(&dir.path)?.read()?, 0o700);
        }
        Ok(Trash { checked: dir.stamp()?, dir })
    }

    fn hide_from_git(&self) -> io::Result<()> {
        match self.dir.entry(GIT_IGNORE).open(OpenOptions::new().write(true).create_new(true)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created?.write_all(b"*\n"),
        }
    }

    /// Records the trash at its present path. If `id` is empty, the trash gets a new one.
    fn register(&self, mut id: String) -> io::Result<()> {
        if id.is_empty() {
            id = mutirao_auth::nonce();
            let mut file = self.dir.entry(ID).open(OpenOptions::new().write(true).create(true).truncate(true))?;
            file.write_all(id.as_bytes())?;
        }
        let path = self.dir.path.as_path().into();
        let line = json_lines::line(&TrashRecord::Identified { path, id, inode: self.checked.id.1 })?;
        let append =
            |locations: DirEntry| locations.open(OpenOptions::new().create(true).append(true))?.write_all(&line);
        Trash::create_home().and_then(|home| append(home.dir.entry(LOCATIONS))).or_else(|error| {
            let spare = spare_locations().and_then(|path| DirEntry::at(&path).and_then(append).ok());
            spare.ok_or_else(|| io::Error::new(error.kind(), format!("cannot record the trash: {error}")))
        })
    }
}

/// The paths that this account's trash may have in a directory, in the order in which they are tried.
fn names_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let suffixes = (1..=MAX_NAMES).map(|number| if number == 1 { String::new() } else { format!("-{number}") });
    suffixes.map(move |suffix| dir.join(format!("{TRASH_PREFIX}{}{suffix}", user_id())))
}

/// The file that takes the records while the state directory is full or read-only.
fn spare_locations() -> Option<PathBuf> {
    local_directory().map(|dir| canonical(&dir).join("trash-locations"))
}

fn read_records(locations: Option<PathBuf>) -> Vec<TrashRecord> {
    let file = locations.and_then(|path| File::open(path).ok());
    file.into_iter().flat_map(json_lines::read).map_while(Result::ok).collect()
}
