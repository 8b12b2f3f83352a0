//! Gives each job what its setup has made, and takes it back so that it is no output.
//!
//! A job gets copies, and those that it leaves unchanged are moved on to the next job. Two things are shared instead, and
//! must be checked after each job: an environment is one symbolic link, and the largest files are hard links.
//! No link that a command has made is followed.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mutirao_os::{Stamp, create_scratch_dir, remove_all};

use super::changes::{Watch, fingerprint, is_cache, marks};
use super::contents::{FILES, copy, link, survey, walk};
use super::{Given, locked};

/// The directory beside [`FILES`] in which copies wait for the next job.
const SPARES: &str = "spares";

/// The most bytes that are copied for each slot.
const MAX_COPIED: u64 = 128 << 20;

/// What a setup has done to its directory.
#[derive(Debug, Default)]
pub(crate) struct Made {
    dir: PathBuf,
    /// What it has created or changed, without what is below these paths.
    tops: Vec<PathBuf>,
    /// The inputs that it has deleted, each before its directory.
    deleted: Vec<PathBuf>,
    environments: Vec<PathBuf>,
    /// The files that are too large to copy, with their stamps.
    large: HashMap<PathBuf, u64>,
    pub(super) fingerprint: u64,
    /// See [`marks`]. The paths are not kept, because an environment has very many.
    marks: HashSet<u64>,
    watch: Mutex<Watch>,
    /// By their paths in a job, each with the place where it waits.
    spares: Mutex<HashMap<PathBuf, Vec<(PathBuf, Stamps)>>>,
}

/// The entries of one copy, by their paths in a job.
type Stamps = HashMap<PathBuf, u64>;

/// Whether a directory has installed packages. Their scripts name its absolute path, so a copy would not be private.
fn is_environment(dir: &Path) -> bool {
    let is_sign = |name: &str| matches!(name, "pyvenv.cfg" | "conda-meta") || name.ends_with(".dist-info");
    cfg!(unix)
        && fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| is_sign(&entry.file_name().to_string_lossy()))
}

/// Like [`walk`] for `top` itself and all below it, with paths that begin in `base`.
fn walk_from(base: &Path, top: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<bool>) -> io::Result<()> {
    let found = base.join(top).symlink_metadata()?;
    if visit(top, &found)? && found.is_dir() {
        walk(&base.join(top), |path, found| visit(&top.join(path), found))?;
    }
    Ok(())
}

fn is_reached_without_links(path: &Path) -> bool {
    path.parent().is_some_and(|above| above.canonicalize().is_ok_and(|real| real == above))
}

impl Made {
    /// Looks at the directory of a setup that has ended.
    pub(super) fn find(root: &Path, given: &Given) -> io::Result<Made> {
        remove_all(&root.join(SPARES))?;
        let dir = crate::real_dir(&root.join(FILES))?;
        let tops = survey(root)?;
        let mut deleted =
            Vec::from_iter(given.paths.iter().filter(|path| dir.join(path).symlink_metadata().is_err()).cloned());
        deleted.sort_by(|one, other| other.cmp(one));
        let mut environments = Vec::new();
        let mut files = Vec::new();
        for top in &tops {
            walk_from(&dir, top, |path, found| {
                if found.is_dir() && is_environment(&dir.join(path)) {
                    environments.push(path.to_owned());
                    return Ok(false);
                }
                if found.is_file() {
                    files.push((found.len(), path.to_owned(), Stamp::of(found).digest(false)));
                }
                Ok(true)
            })?;
        }
        files.sort();
        let mut large = HashMap::new();
        let mut all_bytes: u64 = 0;
        for (bytes, path, stamp) in files {
            all_bytes = all_bytes.saturating_add(bytes);
            if all_bytes > MAX_COPIED {
                large.insert(path, stamp);
            }
        }
        let fingerprint = fingerprint(&dir, |_| {})?;
        let marks = marks(&dir)?.into_iter().map(|(_, mark)| mark).collect();
        Ok(Made { dir, tops, deleted, environments, large, fingerprint, marks, ..Made::default() })
    }

    /// Whether all is as the setup has left it. A confined job can write only to the hard links.
    pub(crate) fn is_intact(&self, is_confined: bool) -> bool {
        let stamp_at =
            |path: &Path| self.dir.join(path).symlink_metadata().ok().map(|found| Stamp::of(&found).digest(false));
        self.large.iter().all(|(path, before)| stamp_at(path) == Some(*before))
            && (is_confined || locked(&self.watch).confirms(&self.dir, self.fingerprint))
    }

    /// A new or changed file, or else a directory that has lost one, as ` ("PATH")`. Empty if none is found.
    pub(crate) fn change(&self) -> String {
        let changed = marks(&self.dir).into_iter().flatten().find(|(_, mark)| !self.marks.contains(mark));
        changed.map(|(path, _)| format!(" ({path:?})")).unwrap_or_default()
    }

    /// Frees what only makes the next job quicker.
    pub(super) fn rest(&self) {
        *locked(&self.watch) = Watch::default();
        let spares = std::mem::take(&mut *locked(&self.spares));
        for (place, _) in spares.into_values().flatten() {
            // What stays is deleted with the next setup.
            let _: io::Result<()> = remove_all(&place);
        }
    }

    /// Does to the directory of a job what the setup has done to its own, until the result is dropped.
    pub(crate) fn lend(&self, job: &Path, given: &Given) -> io::Result<Lent<'_>> {
        let mut lent = Lent { made: self, job: job.canonicalize()?, copies: Vec::new() };
        let job = lent.job.clone();
        let is_free = |path: &Path| {
            !path.ancestors().any(|above| given.own.contains(above)) && is_reached_without_links(&job.join(path))
        };
        for path in self.deleted.iter().filter(|path| is_free(path) && given.stdin.as_ref() != Some(*path)) {
            // A directory stays if the job has more in it.
            let _: io::Result<()> = fs::remove_file(job.join(path)).or_else(|_| fs::remove_dir(job.join(path)));
        }
        let is_dir = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_dir());
        let mut removed =
            HashSet::from_iter(self.deleted.iter().filter(|path| job.join(path).symlink_metadata().is_err()).cloned());
        let mut open = self.tops.clone();
        while let Some(path) = open.pop() {
            if !is_free(&path) {
                continue;
            }
            let source = self.dir.join(&path);
            if is_dir(&job.join(&path)) && is_dir(&source) && !self.environments.contains(&path) {
                open.extend(fs::read_dir(&source)?.flatten().map(|entry| path.join(entry.file_name())));
                continue;
            }
            remove_all(&job.join(&path))?;
            removed.insert(path.clone());
            if given.outputs.iter().any(|output| path.starts_with(output)) {
                self.copy_into(&job, &path, false)?;
            } else {
                let stamps = self.move_spare(&job, &path).map_or_else(|| self.copy_into(&job, &path, true), Ok)?;
                lent.copies.push((path, stamps));
            }
        }
        given.removed.get_or_init(|| removed);
        Ok(lent)
    }

    fn move_spare(&self, job: &Path, top: &Path) -> Option<Stamps> {
        let (place, mut stamps) = locked(&self.spares).get_mut(top)?.pop()?;
        fs::rename(place, job.join(top)).ok()?;
        stamps.insert(top.to_owned(), self.stamp_of_copy(top, &job.join(top).symlink_metadata().ok()?));
        Some(stamps)
    }

    fn copy_into(&self, job: &Path, top: &Path, may_share: bool) -> io::Result<Stamps> {
        let mut stamps = Stamps::new();
        walk_from(&self.dir, top, |path, found| {
            let source = self.dir.join(path);
            let target = job.join(path);
            let is_entered = found.is_dir() && !self.environments.iter().any(|dir| dir == path);
            if is_entered {
                fs::create_dir(&target)?;
            } else if found.is_symlink() && cfg!(unix) {
                link(&fs::read_link(&source)?, &target)?;
            } else if !found.is_file() {
                link(&source, &target)?;
            } else if !(may_share && self.large.contains_key(path) && fs::hard_link(&source, &target).is_ok()) {
                copy(&source, &target, Stamp::of(found).modified)?;
            }
            if !path.ancestors().any(is_cache) {
                stamps.insert(path.to_owned(), self.stamp_of_copy(path, &target.symlink_metadata()?));
            }
            Ok(is_entered)
        })?;
        Ok(stamps)
    }

    fn stamp_of_copy(&self, path: &Path, found: &Metadata) -> u64 {
        Stamp::of(found).digest(!self.large.contains_key(path))
    }

    /// Keeps a copy for the next job if it is unchanged. Otherwise only what the job has written stays in its directory.
    fn take_back(&self, job: &Path, top: PathBuf, stamps: Stamps) -> io::Result<()> {
        let mut unchanged = Vec::new();
        let mut caches = Vec::new();
        let mut is_changed = false;
        walk_from(job, &top, |path, found| {
            if is_cache(path) {
                caches.push(job.join(path));
            } else if stamps.get(path) == Some(&self.stamp_of_copy(path, found)) {
                unchanged.push(job.join(path));
            } else {
                is_changed = true;
            }
            Ok(!is_cache(path) && stamps.contains_key(path))
        })?;
        let spares = self.dir.with_file_name(SPARES);
        let place = spares.join(uuid::Uuid::new_v4().to_string());
        let is_whole = !is_changed && unchanged.len() == stamps.len();
        if is_whole && create_scratch_dir(&spares).and_then(|()| fs::rename(job.join(&top), &place)).is_ok() {
            locked(&self.spares).entry(top).or_default().push((place, stamps));
            return Ok(());
        }
        caches.iter().try_for_each(|cache| remove_all(cache))?;
        for path in unchanged.iter().rev() {
            // This fails for a directory with outputs.
            let _: io::Result<()> = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
        }
        Ok(())
    }
}

/// What a job has got from its setup. Drop it when the command has ended.
pub(crate) struct Lent<'a> {
    made: &'a Made,
    job: PathBuf,
    copies: Vec<(PathBuf, Stamps)>,
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        for (top, stamps) in self.copies.drain(..).filter(|(top, _)| is_reached_without_links(&self.job.join(top))) {
            // The job may have deleted it. What stays counts as an output.
            let _: io::Result<()> = self.made.take_back(&self.job, top, stamps);
        }
    }
}
