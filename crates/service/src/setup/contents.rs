//! Copies a setup's inputs into its directory, and finds the files that it has produced.
//!
//! A sandboxed command may have put symlinks anywhere in these directories, so none is followed. Nothing else writes in
//! a directory while these functions work on it.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use mutirao_os::{FileStamp, remove_all, walk};
use mutirao_wire::stable_text::format_stable;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

pub(super) const FILES: &str = "files";
pub(super) const MANIFEST_FILE: &str = "inputs.json";

/// The minimum size that is counted for a file, in bytes.
const BLOCK: u64 = 4096;

#[derive(Default, Deserialize, Serialize)]
struct InputManifest {
    /// The inputs, by their paths in the directory.
    inputs: HashMap<String, SetupInput>,
    /// The size of the directory after the last setup.
    bytes: u64,
}

#[derive(Deserialize, Serialize)]
struct SetupInput {
    /// Identifies the input's type and content. Empty for a directory.
    digest: String,
    bytes: u64,
    modified: SystemTime,
}

impl SetupInput {
    fn is_untouched(&self, found: &Metadata) -> bool {
        match self.digest.is_empty() {
            true => found.is_dir(),
            false => !found.is_dir() && FileStamp::of(found).size_and_time() == (self.bytes, self.modified),
        }
    }
}

impl InputManifest {
    fn read(root: &Path) -> Option<InputManifest> {
        serde_json::from_slice(&fs::read(root.join(MANIFEST_FILE)).ok()?).ok()
    }

    fn write(&self, root: &Path) -> io::Result<()> {
        fs::write(root.join(MANIFEST_FILE), serde_json::to_vec(self)?)
    }
}

/// The first 128 bits of the SHA-256 of `bytes`, in hexadecimal.
pub(super) fn digest_of(bytes: &[u8]) -> String {
    to_hex(ring::digest::digest(&SHA256, bytes))
}

fn to_hex(digest: ring::digest::Digest) -> String {
    HEXLOWER.encode(&digest.as_ref()[..16])
}

fn digest_at(path: &Path, found: &Metadata) -> io::Result<String> {
    if found.is_dir() {
        return Ok(String::new());
    }
    if found.is_symlink() {
        return Ok(format_stable("link %", &[&fs::read_link(path)?]).0);
    }
    let mut file = File::open(path)?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 64 << 10];
    while let count @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..count]);
    }
    Ok(format!("{} Permissions(FilePermissions {{ {} }})", to_hex(hash.finish()), permissions_of(found)))
}

/// Formats a file's permissions. The text is persisted, so its format must never change.
#[cfg(unix)]
fn permissions_of(file: &Metadata) -> String {
    let mode = std::os::unix::fs::MetadataExt::mode(file);
    let letters = "rwxrwxrwx".char_indices().map(|(at, letter)| if mode & (0o400 >> at) == 0 { '-' } else { letter });
    format!("mode: 0o{mode:06o} (-{})", String::from_iter(letters))
}

#[cfg(windows)]
fn permissions_of(file: &Metadata) -> String {
    format!("attrs: {}", std::os::windows::fs::MetadataExt::file_attributes(file))
}

fn key_of(path: &Path) -> String {
    format_stable("%", &[&path.to_owned()]).0
}

/// Synchronises the inputs in a setup directory with the paths `only` in `from`. The setup's products are kept.
///
/// An unchanged input keeps its mtime, and a new one gets the current time, regardless of the client's clock.
pub(super) fn update(root: &Path, from: Option<&Path>, only: &HashSet<PathBuf>) -> io::Result<()> {
    let dir = root.join(FILES);
    let old = match InputManifest::read(root) {
        Some(manifest) => manifest,
        // Without the manifest there is no way to tell which files are inputs, so start from an empty directory.
        None => {
            remove_all(&dir).and_then(|()| mutirao_os::create_scratch_dir(&dir)).map(|()| InputManifest::default())?
        }
    };
    remove_all(&root.join(MANIFEST_FILE))?;
    let mut wanted = Vec::new();
    if let Some(from) = from {
        walk(from, |path, found| {
            let is_wanted = only.contains(path);
            if is_wanted {
                wanted.push((path.to_owned(), found.clone(), digest_at(&from.join(path), found)?));
            }
            Ok(is_wanted)
        })?;
    }
    let digests: HashMap<String, &String> = wanted.iter().map(|(path, _, digest)| (key_of(path), digest)).collect();
    walk(&dir, |path, found| {
        let before = old.inputs.get(&key_of(path));
        let keep = match digests.get(&key_of(path)) {
            Some(digest) if digest.is_empty() => found.is_dir(),
            Some(digest) => before.is_some_and(|it| it.digest == **digest && it.is_untouched(found)),
            None if before.is_none() => return Ok(false),
            None => false,
        };
        if keep { Ok(true) } else { remove_all(&dir.join(path)).map(|()| false) }
    })?;
    // Directories keep their order and come first; files follow by mtime.
    wanted.sort_by_key(|(_, found, _)| (!found.is_dir()).then(|| FileStamp::of(found).modified));
    let mut manifest = InputManifest { bytes: old.bytes, ..InputManifest::default() };
    for (path, found, digest) in wanted {
        let source = from.unwrap_or(root).join(&path);
        let target = dir.join(&path);
        match target.symlink_metadata() {
            Ok(_) => {}
            Err(_) if found.is_dir() => fs::create_dir(&target)?,
            Err(_) if found.is_symlink() => link(&fs::read_link(source)?, &target)?,
            Err(_) => {
                let before = old.inputs.get(&key_of(&path)).filter(|it| it.digest == digest);
                // Delete Python's bytecode cache, which misses an edit that keeps the size and happens in the same
                // second.
                if before.is_none() && old.inputs.contains_key(&key_of(&path)) {
                    remove_all(&target.with_file_name("__pycache__"))?;
                }
                copy(&source, &target, before.map_or_else(SystemTime::now, |it| it.modified))?;
            }
        }
        let (bytes, modified) = FileStamp::of(&target.symlink_metadata()?).size_and_time();
        manifest.inputs.insert(key_of(&path), SetupInput { digest, bytes, modified });
    }
    manifest.write(root)
}

pub(super) fn copy(source: &Path, target: &Path, modified: SystemTime) -> io::Result<()> {
    let mut source = File::open(source)?;
    let mut file = File::create_new(target)?;
    io::copy(&mut source, &mut file)?;
    file.set_permissions(source.metadata()?.permissions())?;
    file.set_modified(modified)?;
    // A process being forked by another thread may have inherited this writable descriptor, and the file cannot be
    // executed until that is closed. That process also shares the lock taken here, so locking the file again waits
    // until it has closed the descriptor.
    if file.lock().is_ok() {
        drop(file);
        File::open(target)?.lock_shared()?;
    }
    Ok(())
}

#[cfg(unix)]
pub(crate) fn link(to: &Path, path: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(to, path)
}

/// Symlinks need special privileges on Windows, so files are hard-linked, or copied if that fails.
#[cfg(windows)]
pub(crate) fn link(to: &Path, path: &Path) -> io::Result<()> {
    if to.is_dir() {
        // Callers copy real directories instead of linking them, so `to` must be a symlink that the setup created.
        return std::os::windows::fs::symlink_dir(to, path);
    }
    fs::hard_link(to, path).or_else(|_| fs::copy(to, path).map(drop))
}

/// Scans the directory of a finished setup and records its size. Returns the topmost paths that the setup created or
/// changed.
pub(super) fn find_products(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut manifest = InputManifest::read(root).ok_or(ErrorKind::NotFound)?;
    let mut products = Vec::new();
    let mut bytes = size_of_tree(&root.join(super::HOME_DIR));
    let is_input_directory = |path: &Path| manifest.inputs.get(&key_of(path)).is_some_and(|it| it.digest.is_empty());
    walk(&root.join(FILES), |path, found| {
        bytes = bytes.saturating_add(found.len().max(BLOCK));
        if path.parent().is_none_or(|parent| parent.as_os_str().is_empty() || is_input_directory(parent)) {
            match manifest.inputs.get(&key_of(path)) {
                Some(input) if input.is_untouched(found) => {}
                _ => products.push(path.to_owned()),
            }
        }
        Ok(true)
    })?;
    manifest.bytes = bytes.max(BLOCK);
    manifest.write(root).map(|()| products)
}

/// The size of the entries that can be read.
fn size_of_tree(dir: &Path) -> u64 {
    let entries = walkdir::WalkDir::new(dir).min_depth(1).into_iter().flatten();
    entries
        .filter_map(|entry| entry.metadata().ok())
        .fold(0, |bytes, found| bytes.saturating_add(found.len().max(BLOCK)))
}

/// Records the size of a directory without inputs, and resets its age.
pub(super) fn record_size(root: &Path) -> io::Result<()> {
    InputManifest { bytes: size_of_tree(&root.join(FILES)).max(BLOCK), ..InputManifest::default() }.write(root)
}

/// Resets the age of a setup directory.
pub(super) fn touch(root: &Path) -> io::Result<()> {
    File::options().write(true).open(root.join(MANIFEST_FILE))?.set_modified(SystemTime::now())
}

/// The time since the last setup in a directory, and its size at that point. The age is `Duration::MAX` if no setup has
/// finished there.
pub(super) fn age_and_bytes(root: &Path) -> (Duration, u64) {
    let age = || Some(root.join(MANIFEST_FILE).metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default());
    age()
        .zip(InputManifest::read(root).map(|manifest| manifest.bytes).filter(|bytes| *bytes > 0))
        .unwrap_or((Duration::MAX, 0))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use crate::setup::{SetupJobFiles, SetupProducts};

    fn update(root: &Path, from: &Path) {
        let mut all = HashSet::new();
        walk(from, |path, _| Ok(all.insert(path.to_owned()))).unwrap();
        super::update(root, Some(from), &all).unwrap();
    }

    fn write(dir: &Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), text).unwrap();
        }
    }

    fn inputs(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), files);
        dir
    }

    #[test]
    fn the_next_run_gets_its_own_inputs_and_the_earlier_products() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join(FILES);
        let modified = |name: &str| dir.join(name).metadata().unwrap().modified().unwrap();
        let first = inputs(&[("src/a.c", "a"), ("src/b.c", "b"), ("old/c.c", "c"), ("config", "plain")]);
        update(root.path(), first.path());
        let before = modified("src/a.c");
        write(&dir, &[("src/a.o", "made"), ("config", "patched by the setup")]);
        let second = inputs(&[("src/a.c", "a"), ("src/b.c", "B"), ("config", "plain")]);
        File::open(second.path().join("src/b.c")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        update(root.path(), second.path());
        let texts = ["src/a.o", "src/b.c", "config"].map(|name| fs::read_to_string(dir.join(name)).unwrap());
        assert_eq!(texts, ["made", "B", "plain"]);
        assert!(!dir.join("old").exists());
        assert!(modified("src/a.c") == before && modified("src/b.c") >= modified("src/a.o"));
    }

    #[test]
    fn a_job_sees_the_setup_products_and_keeps_only_its_own_files() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join(FILES);
        let sent = [("src/a.c", "a"), ("program", "stale")];
        update(root.path(), inputs(&sent).path());
        write(&dir, &[("src/a.o", "o"), ("program", "rebuilt"), (".venv/bin/python", "p"), ("own", "made")]);
        write(&dir, &[("out/deep/table", "t"), ("unused/table", "t")]);
        let job = inputs(&[sent[0], sent[1], ("own", "input")]);
        let job_files = SetupJobFiles { own: HashSet::from(["own".into()]), ..SetupJobFiles::default() };
        let products = SetupProducts::find(root.path(), &job_files).unwrap();
        let lent = products.provide(job.path(), &job_files).unwrap();
        let read = |name: &str| fs::read_to_string(job.path().join(name)).ok();
        let texts = ["src/a.o", "program", ".venv/bin/python", "own"].map(|name| read(name).unwrap());
        assert_eq!(texts, ["o", "rebuilt", "p", "input"]);
        assert_eq!(read("out/deep/table").unwrap(), "t");
        write(job.path(), &[("out/result", "1")]);
        drop(lent);
        assert!(!job.path().join("out/deep").exists() && !job.path().join("unused").exists());
        assert_eq!([read("src/a.o"), read(".venv/bin/python"), read("out/result")], [None, None, Some("1".into())]);
    }

    #[test]
    fn the_worker_never_follows_a_symlink_created_by_a_command() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join(FILES);
        let outside = inputs(&[("a.c", "the owner's")]);
        let sent = inputs(&[("src/a.c", "a")]);
        update(root.path(), sent.path());
        remove_all(&dir.join("src")).and_then(|()| link(outside.path(), &dir.join("src"))).unwrap();
        update(root.path(), sent.path());
        write(&dir, &[("src/a.o", "o")]);
        let job = inputs(&[]);
        link(outside.path(), &job.path().join("src")).unwrap();
        let products = SetupProducts::find(root.path(), &SetupJobFiles::default()).unwrap();
        let _lent = products.provide(job.path(), &SetupJobFiles::default()).unwrap();
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(outside.path().join("a.c")).unwrap(), "the owner's");
    }
}
