//! Builds the links, files and mount points through which a job reaches its places, and remembers them, so that what the
//! job adds can be told apart. It only enters directories that it has made itself.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_os::FileStamp;
use mutirao_os::observed::version_at;
use mutirao_wire::observation::Version;

use crate::setup::link;

/// What to put at a path.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    Link(&'a Path),
    Directory,
    Text(&'a str),
    Copy(&'a Path),
    /// Only the parent directories.
    Vacant,
}

enum Made {
    /// With the directory to whose entries it has links, if any.
    Directory(Option<PathBuf>),
    Link(PathBuf),
    File(Version),
}

#[derive(Default)]
pub(super) struct Scaffold {
    made: HashMap<PathBuf, Made>,
    /// Whether a link on the way is an error. Behind it may be a sandboxed job's own link, which leads anywhere.
    pub(super) is_sandboxed: bool,
    /// Whether the directories may have the entries of an earlier command. Those that are in the way are replaced.
    pub(super) is_reused: bool,
}

impl Scaffold {
    /// Puts `part` at the path `below` a directory, in place of any link. A link on the way becomes a directory of links.
    pub(super) fn add(&mut self, top: &Path, below: &Path, part: Part<'_>) -> io::Result<()> {
        let mut path = top.to_owned();
        for name in below.parent().unwrap_or(below) {
            path.push(name);
            self.enter(&path)?;
        }
        let path = top.join(below);
        match self.made.get(&path) {
            Some(Made::Directory(_)) if matches!(part, Part::Directory) => return Ok(()),
            Some(_) => {
                mutirao_os::remove_all(&path)?;
                self.made.retain(|made, _| !made.starts_with(&path));
            }
            None if self.is_reused => mutirao_os::remove_all(&path)?,
            None => {}
        }
        let made = match part {
            Part::Link(target) => link(target, &path).map(|()| Made::Link(target.to_owned()))?,
            Part::Directory => fs::create_dir(&path).map(|()| Made::Directory(None))?,
            Part::Text(text) => {
                io::Write::write_all(&mut File::create_new(&path)?, text.as_bytes())?;
                Made::File(version_at(&path))
            }
            Part::Copy(source) => {
                let mut source = File::open(source)?;
                let mut copy = File::create_new(&path)?;
                io::copy(&mut source, &mut copy)?;
                copy.set_permissions(source.metadata()?.permissions())?;
                copy.set_modified(FileStamp::of(&source.metadata()?).modified)?;
                Made::File(version_at(&path))
            }
            Part::Vacant => return Ok(()),
        };
        self.made.insert(path, made);
        Ok(())
    }

    fn enter(&mut self, dir: &Path) -> io::Result<()> {
        match self.made.get(dir) {
            Some(Made::Directory(_)) => Ok(()),
            Some(Made::Link(target)) if !self.is_sandboxed => {
                let target = target.clone();
                fs::remove_file(dir)?;
                self.mirror(dir, &target)
            }
            Some(_) => Err(ErrorKind::NotADirectory.into()),
            None => self.create_dir(dir),
        }
    }

    pub(super) fn create_dir(&mut self, dir: &Path) -> io::Result<()> {
        if !self.is_reused {
            fs::create_dir(dir)?;
        } else if !is_real_dir(dir) {
            mutirao_os::remove_all(dir)?;
            fs::create_dir(dir)?;
        }
        self.made.insert(dir.to_owned(), Made::Directory(None));
        Ok(())
    }

    /// Links the entries of `origin` that `dir` lacks, also in the directories that both have, unless `is_taken` holds
    /// for their paths there.
    pub(super) fn fill(&mut self, dir: &Path, origin: &Path, is_taken: &dyn Fn(&Path) -> bool) -> io::Result<()> {
        for entry in fs::read_dir(origin)?.collect::<io::Result<Vec<_>>>()? {
            let path = dir.join(entry.file_name());
            match self.made.get(&path) {
                _ if is_taken(&path) => {}
                None => self.add(dir, entry.file_name().as_ref(), Part::Link(&entry.path()))?,
                Some(Made::Directory(_)) if is_real_dir(&entry.path()) => self.fill(&path, &entry.path(), is_taken)?,
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Creates the directory `dir` with a link to each entry of `origin`.
    pub(super) fn mirror(&mut self, dir: &Path, origin: &Path) -> io::Result<()> {
        self.create_dir(dir)?;
        self.made.insert(dir.to_owned(), Made::Directory(Some(origin.to_owned())));
        for entry in fs::read_dir(origin).into_iter().flatten().flatten() {
            self.add(dir, entry.file_name().as_ref(), Part::Link(&entry.path()))?;
        }
        Ok(())
    }

    /// The directory that `dir` [mirrors](Scaffold::mirror).
    pub(super) fn origin_of(&self, dir: &Path) -> Option<&Path> {
        if let Some(Made::Directory(origin)) = self.made.get(dir) { origin.as_deref() } else { None }
    }

    /// The directories that were made directly in `top`.
    pub(super) fn directories_in<'a>(&'a self, top: &'a Path) -> impl Iterator<Item = &'a PathBuf> {
        let made = self.made.iter().filter(|(_, made)| matches!(made, Made::Directory(_)));
        made.map(|(path, _)| path).filter(move |path| path.parent() == Some(top))
    }

    pub(super) fn has(&self, path: &Path) -> bool {
        self.made.contains_key(path)
    }

    /// Whether the entry at `path` is still the one that was made. A directory may have new entries.
    pub(super) fn is_intact(&self, path: &Path, kind: fs::FileType) -> bool {
        self.made.get(path).is_some_and(|made| match made {
            Made::Directory(_) => kind.is_dir(),
            Made::Link(_) => kind.is_symlink(),
            Made::File(version) => *version == version_at(path),
        })
    }
}

fn is_real_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_path_below_a_link_leaves_the_links_target_alone() {
        let [top, cache] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::create_dir(cache.path().join("hub")).unwrap();
        fs::write(cache.path().join("hub/old"), "old").unwrap();
        let mut scaffold = Scaffold::default();
        scaffold.add(top.path(), ".cache".as_ref(), Part::Link(cache.path())).unwrap();
        scaffold.add(top.path(), ".cache/hub/model".as_ref(), Part::Text("new")).unwrap();
        let read = |name| fs::read_to_string(top.path().join(".cache/hub").join(name)).unwrap();
        assert_eq!(["old", "model"].map(read), ["old", "new"]);
        assert_eq!(fs::read_dir(cache.path().join("hub")).unwrap().count(), 1);
        assert_eq!(scaffold.origin_of(&top.path().join(".cache/hub")), Some(&*cache.path().join("hub")));

        link(cache.path(), &top.path().join("foreign")).unwrap();
        assert!(scaffold.add(top.path(), "foreign/x".as_ref(), Part::Directory).is_err());
    }
}
