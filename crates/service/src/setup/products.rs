//! Puts a setup's products into each job's directory, and removes them afterwards so that they do not count as outputs.
//!
//! Each job gets its own copies, and unchanged ones are reused for the next job. Two kinds of product are shared
//! instead, and must be checked after each job: a package environment is symlinked, and the largest files are
//! hard-linked. Symlinks created by a command are never followed.
//!
//! A *product* is a file or directory that the setup command has created or changed.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mutirao_os::{FileStamp, create_scratch_dir, remove_all, walk};

use super::changes::{ChangeWatcher, entry_hashes, fingerprint, is_cache};
use super::contents::{FILES, copy, find_products, link};
use super::{SetupJobFiles, locked};

/// The sibling directory of [`FILES`] that holds spare copies for later jobs.
const SPARES: &str = "spares";

/// The maximum total size of the products that are copied for one job. Beyond it, the largest files are hard-linked.
const MAX_COPIED_BYTES: u64 = 128 << 20;

/// The changes that a setup has made to its directory.
#[derive(Debug, Default)]
pub(crate) struct SetupProducts {
    dir: PathBuf,
    /// The topmost paths that the setup created or changed.
    roots: Vec<PathBuf>,
    /// The inputs that the setup deleted, each before its parent directory.
    deleted: Vec<PathBuf>,
    environments: Vec<PathBuf>,
    /// The files that are too large to copy, each with a hash of its metadata.
    large: HashMap<PathBuf, u64>,
    pub(super) fingerprint: u64,
    /// Whether the directory has links into a package store.
    pub(super) has_packages: bool,
    /// The hashes from [`entry_hashes`], without their paths, to save memory: a package environment has very many
    /// files.
    entry_hashes: HashSet<u64>,
    watch: Mutex<ChangeWatcher>,
    /// Unchanged copies of products, kept for later jobs. The key is the path in a job's directory, and each value
    /// lists where the copies are stored, with their file stamps.
    spares: Mutex<HashMap<PathBuf, Vec<(PathBuf, CopyStamps)>>>,
}

/// A metadata hash for each entry in a copy of a product, keyed by its path in the job's directory.
type CopyStamps = HashMap<PathBuf, u64>;

/// Whether a directory is a package environment. Its scripts contain its absolute path, so a copy would still refer to
/// the original.
fn is_environment(dir: &Path) -> bool {
    let is_marker = |name: &str| matches!(name, "pyvenv.cfg" | "conda-meta") || name.ends_with(".dist-info");
    cfg!(unix)
        && fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .any(|entry| is_marker(&entry.file_name().to_string_lossy()))
}

/// Like [`walk`], but also visits `top` itself, and gives paths relative to `base`.
fn walk_from(base: &Path, top: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<bool>) -> io::Result<()> {
    let found = base.join(top).symlink_metadata()?;
    if visit(top, &found)? && found.is_dir() {
        walk(&base.join(top), |path, found| visit(&top.join(path), found))?;
    }
    Ok(())
}

fn has_canonical_parent(path: &Path) -> bool {
    path.parent().is_some_and(|ancestor| ancestor.canonicalize().is_ok_and(|real| real == ancestor))
}

impl SetupProducts {
    /// Scans the directory of a finished setup.
    pub(super) fn find(root: &Path, job_files: &SetupJobFiles) -> io::Result<SetupProducts> {
        remove_all(&root.join(SPARES))?;
        let dir = crate::real_dir(&root.join(FILES))?;
        let roots = find_products(root)?;
        let mut deleted =
            Vec::from_iter(job_files.paths.iter().filter(|path| dir.join(path).symlink_metadata().is_err()).cloned());
        deleted.sort_by(|one, other| other.cmp(one));
        let mut environments = Vec::new();
        let mut files = Vec::new();
        for top in &roots {
            walk_from(&dir, top, |path, found| {
                if found.is_dir() && is_environment(&dir.join(path)) {
                    environments.push(path.to_owned());
                    return Ok(false);
                }
                if found.is_file() {
                    files.push((found.len(), path.to_owned(), FileStamp::of(found).digest(false)));
                }
                Ok(true)
            })?;
        }
        files.sort();
        let mut large = HashMap::new();
        let mut all_bytes: u64 = 0;
        for (bytes, path, stamp) in files {
            all_bytes = all_bytes.saturating_add(bytes);
            if all_bytes > MAX_COPIED_BYTES {
                large.insert(path, stamp);
            }
        }
        let fingerprint = fingerprint(&dir, |_| {})?;
        let hashes = entry_hashes(&dir)?.into_iter().map(|(_, hash)| hash).collect();
        Ok(SetupProducts {
            dir,
            roots,
            deleted,
            environments,
            large,
            fingerprint,
            has_packages: root.join(super::packages::USED_PACKAGES).exists(),
            entry_hashes: hashes,
            ..SetupProducts::default()
        })
    }

    /// Whether the directory is as the setup left it. A sandboxed job can modify only the hard-linked files.
    pub(crate) fn is_intact(&self, is_sandboxed: bool) -> bool {
        let stamp_at =
            |path: &Path| self.dir.join(path).symlink_metadata().ok().map(|found| FileStamp::of(&found).digest(false));
        self.large.iter().all(|(path, before)| stamp_at(path) == Some(*before))
            && (is_sandboxed || locked(&self.watch).is_unchanged(&self.dir, self.fingerprint))
    }

    pub(super) fn is_quiet(&self) -> bool {
        locked(&self.watch).is_quiet()
    }

    /// Makes the next check look at every file.
    pub(super) fn suspect(&self) {
        locked(&self.watch).is_suspected = true;
    }

    pub(super) fn is_suspected(&self) -> bool {
        locked(&self.watch).is_suspected
    }

    /// Names one change since the setup, formatted as ` ("PATH")`: a new or modified file, or else a directory from
    /// which a file was deleted. Empty if no change is found.
    pub(crate) fn describe_change(&self) -> String {
        let changed = entry_hashes(&self.dir).into_iter().flatten().find(|(_, hash)| !self.entry_hashes.contains(hash));
        changed.map(|(path, _)| format!(" ({path:?})")).unwrap_or_default()
    }

    /// Drops the change watcher and the spare copies, which only speed up the next job.
    pub(super) fn drop_caches(&self) {
        *locked(&self.watch) = ChangeWatcher::default();
        let spares = std::mem::take(&mut *locked(&self.spares));
        for (spare_path, _) in spares.into_values().flatten() {
            // Any leftovers are deleted with the next setup.
            let _: io::Result<()> = remove_all(&spare_path);
        }
    }

    /// Applies the setup's changes to a job's directory. Dropping the result removes the products again.
    pub(crate) fn provide(&self, job: &Path, job_files: &SetupJobFiles) -> io::Result<ProvidedProducts<'_>> {
        let mut provided = ProvidedProducts { products: self, job: job.canonicalize()?, copies: Vec::new() };
        let job = provided.job.clone();
        let is_free = |path: &Path| {
            !path.ancestors().any(|ancestor| job_files.own.contains(ancestor)) && has_canonical_parent(&job.join(path))
        };
        for path in self.deleted.iter().filter(|path| is_free(path) && job_files.stdin.as_ref() != Some(*path)) {
            // A directory is kept if it contains other files of the job.
            let _: io::Result<()> = fs::remove_file(job.join(path)).or_else(|_| fs::remove_dir(job.join(path)));
        }
        let is_dir = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_dir());
        let mut removed =
            HashSet::from_iter(self.deleted.iter().filter(|path| job.join(path).symlink_metadata().is_err()).cloned());
        let mut pending = self.roots.clone();
        while let Some(path) = pending.pop() {
            if !is_free(&path) {
                continue;
            }
            let source = self.dir.join(&path);
            if is_dir(&job.join(&path)) && is_dir(&source) && !self.environments.contains(&path) {
                pending.extend(fs::read_dir(&source)?.flatten().map(|entry| path.join(entry.file_name())));
                continue;
            }
            remove_all(&job.join(&path))?;
            removed.insert(path.clone());
            if job_files.outputs.iter().any(|output| path.starts_with(output)) {
                self.copy_into(&job, &path, false)?;
            } else {
                let stamps = self.move_spare(&job, &path).map_or_else(|| self.copy_into(&job, &path, true), Ok)?;
                provided.copies.push((path, stamps));
            }
        }
        job_files.removed.get_or_init(|| removed);
        Ok(provided)
    }

    fn move_spare(&self, job: &Path, top: &Path) -> Option<CopyStamps> {
        let (spare_path, mut stamps) = locked(&self.spares).get_mut(top)?.pop()?;
        fs::rename(spare_path, job.join(top)).ok()?;
        stamps.insert(top.to_owned(), self.stamp_of_copy(top, &job.join(top).symlink_metadata().ok()?));
        Some(stamps)
    }

    fn copy_into(&self, job: &Path, top: &Path, may_share: bool) -> io::Result<CopyStamps> {
        let mut stamps = CopyStamps::new();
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
                copy(&source, &target, FileStamp::of(found).modified)?;
            }
            if !path.ancestors().any(is_cache) {
                stamps.insert(path.to_owned(), self.stamp_of_copy(path, &target.symlink_metadata()?));
            }
            Ok(is_entered)
        })?;
        Ok(stamps)
    }

    fn stamp_of_copy(&self, path: &Path, found: &Metadata) -> u64 {
        FileStamp::of(found).digest(!self.large.contains_key(path))
    }

    /// Removes the copy of the product `top` from a job's directory. An unchanged copy is saved for the next job.
    /// Otherwise, only the files that the job wrote are left in place.
    fn reclaim(&self, job: &Path, top: PathBuf, stamps: CopyStamps) -> io::Result<()> {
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
        let spare_path = spares.join(uuid::Uuid::new_v4().to_string());
        let is_reusable = !is_changed && unchanged.len() == stamps.len();
        if is_reusable && create_scratch_dir(&spares).and_then(|()| fs::rename(job.join(&top), &spare_path)).is_ok() {
            locked(&self.spares).entry(top).or_default().push((spare_path, stamps));
            return Ok(());
        }
        caches.iter().try_for_each(|cache| remove_all(cache))?;
        for path in unchanged.iter().rev() {
            // This fails harmlessly for a directory that contains outputs.
            let _: io::Result<()> = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
        }
        Ok(())
    }
}

/// The setup products in one job's directory. Drop this when the command has exited.
pub(crate) struct ProvidedProducts<'a> {
    products: &'a SetupProducts,
    job: PathBuf,
    copies: Vec<(PathBuf, CopyStamps)>,
}

impl Drop for ProvidedProducts<'_> {
    fn drop(&mut self) {
        for (top, stamps) in self.copies.drain(..).filter(|(top, _)| has_canonical_parent(&self.job.join(top))) {
            // Ignore errors, since the job may have deleted the copy. Any files that cannot be removed count as
            // outputs.
            let _: io::Result<()> = self.products.reclaim(&self.job, top, stamps);
        }
    }
}
