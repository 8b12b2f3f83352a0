//! Builds a tree's [`Observation`] from the calls that it is about to make.
//!
//! The recorder shares the tree's mounts and account, so it resolves each path as the kernel will. It is outside the
//! tree's sandbox, though, and so must not report what the tree may not read.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::Read;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use mutirao_os::nanoseconds_of;
use mutirao_os::observed::{identify_directories, names_in, version_at};
use mutirao_primitives::observation::{
    Observation, PathUse, Version, escape_path, is_module, names_digest, unescape_path,
};

use super::ignored::{IgnoredPaths, is_loader_probe, is_python_library, is_scratch, is_within};
use super::imports::{ImportDetector, Listing};
use crate::observer::{ObserverFindings, ObserverSpec};

/// A report is incomplete if its paths would take more memory, counting [`ENTRY_BYTES`] for each besides its length.
const MAX_BYTES: usize = 64 << 20;
const ENTRY_BYTES: usize = 200;

/// The most directories that are remembered.
const MAX_DIRECTORIES: usize = 10_000;

/// The kernel's limit on the links in one path.
const MAX_LINKS: usize = 40;

/// The coarsest step of file timestamps, in nanoseconds. A younger file may change without its stamp changing.
const TIME_STEP: i64 = 2_100_000_000;

/// What a call does with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Test,
    /// Opens it only as a directory, or as a handle.
    Enter,
    Read,
    Run,
    Append {
        creates: bool,
        reads: bool,
    },
    /// Opens it for writing, and keeps its content.
    Edit,
    /// Changes its metadata.
    Touch,
    /// Like `Touch`, but creates it if it is missing.
    Mark,
    /// Creates it, and fails if it exists.
    Create,
    Replace,
    Remove,
}

#[derive(Default)]
struct Entry {
    used: PathUse,
    /// Whether the tree has tried to put something of its own at the path, or to remove it.
    is_replaced: bool,
    /// Whether that is known to have happened.
    is_own: bool,
    /// Whether any change is certain to show in the version.
    shows_changes: bool,
}

pub(crate) struct Recorder {
    spec: ObserverSpec,
    ignored: IgnoredPaths,
    /// For a sandboxed tree, the only directories whose content the recorder reads. The tree cannot change these, whereas
    /// in its own it could swap a link in at any time. The worker knows what those hold anyway.
    readable: Option<Vec<PathBuf>>,
    bytes: usize,
    /// By the bytes of their paths, which compare much faster than components.
    entries: BTreeMap<OsString, Entry>,
    /// Paths that are known to be directories, and not links.
    directories: HashSet<OsString>,
    /// Those of them that hold the libraries of a Python installation.
    libraries: HashSet<OsString>,
    /// The directory in one of those that was used last, and has nothing more to record.
    last_library: Option<PathBuf>,
    imports: ImportDetector,
    is_incomplete: bool,
    has_given_up: bool,
    has_news: bool,
    repeated_edit: Option<String>,
}

impl Recorder {
    /// `dir` is the directory in which the tree starts.
    pub(crate) fn new(spec: ObserverSpec, dir: Option<&Path>, readable: Option<Vec<PathBuf>>) -> Recorder {
        Recorder {
            ignored: IgnoredPaths::new(spec.ignored.clone(), spec.root.as_deref().into_iter().chain(dir)),
            spec,
            readable,
            bytes: 0,
            entries: BTreeMap::new(),
            directories: HashSet::new(),
            libraries: HashSet::new(),
            last_library: None,
            imports: ImportDetector::default(),
            is_incomplete: false,
            has_given_up: false,
            has_news: false,
            repeated_edit: None,
        }
    }

    /// Records that the tree has made a call whose path is unknown.
    pub(crate) fn miss_a_call(&mut self) {
        self.is_incomplete = true;
    }

    /// Stops looking at paths, which may now mean something else, or be served by a process of the tree that waits for us.
    pub(crate) fn give_up(&mut self) {
        self.has_given_up = true;
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.repeated_edit.is_some()
    }

    pub(crate) fn has_news(&self) -> bool {
        self.has_news
    }

    /// Records an access to an absolute path. With `follows`, a link at its end is followed.
    pub(crate) fn record(&mut self, thread: i32, path: &Path, access: Access, follows: bool) {
        if self.imports.is_full() {
            self.decide_listings();
        }
        if let Some((listing, is_import)) = self.imports.on_access(thread, path, access) {
            self.add_listing(listing, is_import);
        }
        let Some(real) = self.resolve(thread, path, follows, access) else { return };
        self.add(&real, access);
        if access == Access::Run
            && self.may_read(&real)
            && let Some(interpreter) = interpreter_of(&real)
            && let Some(real) = self.resolve(thread, &interpreter, true, Access::Read)
        {
            self.add(&real, Access::Read);
        }
    }

    /// Records a rename. Everything in a directory moves with it.
    pub(crate) fn record_move(&mut self, thread: i32, old: &Path, new: &Path, onto: Access) {
        let old = self.resolve(thread, old, false, Access::Read);
        let new = self.resolve(thread, new, false, onto);
        let mut moved = vec![PathBuf::new()];
        while let Some(name) = moved.pop() {
            let below = |top: &Path| PathBuf::from_iter(top.iter().chain(&name));
            if let Some(old) = old.as_deref().map(below) {
                let version = version_at(&old);
                if version == Version::Directory && !self.may_read(&old) {
                    self.is_incomplete |= !self.entries.get(old.as_os_str()).is_some_and(|it| it.is_replaced);
                } else if version == Version::Directory && self.bytes < MAX_BYTES {
                    let names = names_in(&old, false).unwrap_or_default();
                    moved.extend(names.iter().map(|entry| name.join(entry)));
                    self.add_listing(Listing { dir: old.clone(), names }, false);
                }
                self.add(&old, Access::Read);
                if version.is_missing() {
                    continue;
                }
                self.add(&old, Access::Remove);
            }
            new.iter().for_each(|new| self.add(&below(new), onto));
        }
    }

    /// Records that a thread reads the entries of a directory, whose path has no links.
    pub(crate) fn record_listing(&mut self, thread: i32, dir: &Path) {
        let is_known = self.entries.get(dir.as_os_str()).is_some_and(|entry| entry.used.names.is_some());
        if is_known || self.imports.is_listing(thread, dir) || self.resolve(thread, dir, true, Access::Test).is_none() {
            return;
        }
        match if self.may_read(dir) { names_in(dir, false) } else { Ok(Vec::new()) } {
            Ok(names) => {
                for listing in self.imports.on_listing(thread, Listing { dir: dir.to_owned(), names }) {
                    self.add_listing(listing, false);
                }
            }
            Err(error) => self.is_incomplete |= error.kind() != std::io::ErrorKind::NotFound,
        }
    }

    pub(crate) fn forget_thread(&mut self, thread: i32) {
        if let Some(listing) = self.imports.forget(thread) {
            self.add_listing(listing, false);
        }
    }

    /// Resolves the links in a path, and records them. `None` if the path is left out.
    fn resolve(&mut self, thread: i32, path: &Path, follows: bool, access: Access) -> Option<PathBuf> {
        if self.has_given_up {
            return None;
        }
        let mut path = through_proc(thread, path).unwrap_or_else(|| path.to_owned());
        // Nearly all calls of an interpreter are for its own files, so these are not walked.
        let is_in_packages = || self.last_library.as_ref().is_some_and(|dir| is_within(&path, dir));
        if is_normalised(&path) && (is_in_packages() || self.ignored.contains(&path)) {
            return None;
        }
        'links: for _ in 0..MAX_LINKS {
            let mut real = PathBuf::with_capacity(path.as_os_str().len());
            let mut parts = path.components();
            while let Some(part) = parts.next() {
                let Component::Normal(name) = part else {
                    step(&mut real, part);
                    continue;
                };
                real.push(name);
                let rest = parts.as_path();
                let is_last = rest.as_os_str().is_empty();
                if self.libraries.contains(real.as_os_str()) {
                    if !rest.iter().any(|part| part == "..") {
                        return self.add_packages(&real, rest);
                    }
                    parts.for_each(|part| step(&mut real, part));
                    path = real;
                    continue 'links;
                }
                if is_last && !follows || self.directories.contains(real.as_os_str()) || self.ignored.contains(&real) {
                    continue;
                }
                match fs::symlink_metadata(&real).map(|found| found.file_type()) {
                    Ok(kind) if kind.is_symlink() => {
                        self.add(&real, Access::Test);
                        let target = real.with_file_name(fs::read_link(&real).ok()?);
                        path = target.components().chain(parts).collect();
                        continue 'links;
                    }
                    Ok(kind) if kind.is_dir() && self.is_library(&real) => {
                        self.libraries.insert(real.into());
                        continue 'links;
                    }
                    Ok(kind) if kind.is_dir() && self.directories.len() >= MAX_DIRECTORIES => self.directories.clear(),
                    Ok(kind) if kind.is_dir() => _ = self.directories.insert(real.clone().into()),
                    Err(_)
                        if !self.is_inside(&real)
                            && matches!(access, Access::Test | Access::Read)
                            && is_loader_probe(name, rest) =>
                    {
                        return None;
                    }
                    _ if is_last => {}
                    _ => {
                        let is_dead_end = rest.iter().any(|part| part == "..");
                        if is_dead_end {
                            self.add(&real, Access::Test);
                        }
                        parts.for_each(|part| step(&mut real, part));
                        // A file cannot be created here, although it could be where the directory exists.
                        if !matches!(access, Access::Test | Access::Enter | Access::Read | Access::Run | Access::Remove)
                        {
                            self.add(real.parent()?, Access::Test);
                            self.entry(real.parent()?)?.used.destination = true;
                        }
                        break;
                    }
                }
            }
            return (!self.ignored.contains(&real)).then_some(real);
        }
        None
    }

    fn may_read(&self, path: &Path) -> bool {
        self.readable.as_ref().is_none_or(|dirs| dirs.iter().any(|dir| is_within(path, dir)))
    }

    /// Whether a path is in the job's private directory.
    fn is_inside(&self, path: &Path) -> bool {
        self.spec.root.as_ref().is_some_and(|root| is_within(path, root))
    }

    /// Whether a directory holds the libraries of a Python installation. In the job's directory, it might have been sent.
    fn is_library(&self, dir: &Path) -> bool {
        let is_environment = || ["../../pyvenv.cfg", "../../conda-meta"].iter().any(|marker| dir.join(marker).exists());
        is_python_library(dir) && (!self.is_inside(dir) || is_environment())
    }

    /// Records the use of any installed package as a listing of all, whose names change with their versions.
    fn add_packages(&mut self, library: &Path, rest: &Path) -> Option<PathBuf> {
        let dir = library.join(rest.iter().next()?);
        self.last_library = Some(dir.clone());
        if rest.starts_with("site-packages")
            && self.may_read(&dir)
            && !dir.is_symlink()
            && !self.is_inside(library)
            && !self.entries.contains_key(dir.as_os_str())
        {
            let names = names_in(&dir, false).unwrap_or_default();
            self.add_listing(Listing { dir, names }, false);
        }
        None
    }

    fn entry(&mut self, path: &Path) -> Option<&mut Entry> {
        if !self.entries.contains_key(path.as_os_str()) {
            self.bytes += ENTRY_BYTES + path.as_os_str().len();
            if self.bytes >= MAX_BYTES {
                self.is_incomplete = true;
                return None;
            }
            let before = version_at(path);
            let now = nanoseconds_of(SystemTime::now());
            let step = |changed: i64| if changed % 10_000_000 == 0 { TIME_STEP } else { TIME_STEP / 100 };
            let shows_changes = !matches!(before, Version::Stamp(_, _, changed) if changed > now - step(changed));
            self.has_news |= before.is_missing() && !self.is_inside(path);
            let entry = Entry { used: PathUse { before, ..PathUse::default() }, shows_changes, ..Entry::default() };
            self.entries.insert(path.into(), entry);
        }
        self.entries.get_mut(path.as_os_str())
    }

    fn add(&mut self, path: &Path, access: Access) {
        if matches!(access, Access::Remove | Access::Replace) {
            self.directories.remove(path.as_os_str());
        }
        let guards_since = self.spec.guards_since.map(nanoseconds_of);
        let Some(entry) = self.entry(path) else { return };
        // The call that was to replace the path may have failed.
        entry.is_own = entry.is_own || entry.is_replaced && version_at(path) != entry.used.before;
        let used = &mut entry.used;
        if entry.is_own {
            return;
        }
        let exists = !used.before.is_missing() || used.is_output();
        let edits = match access {
            Access::Append { .. } | Access::Edit => true,
            Access::Replace => used.read,
            _ => false,
        };
        match access {
            Access::Read | Access::Run if used.before != Version::Directory => used.read = true,
            Access::Append { creates, reads } => {
                used.appended = true;
                used.read |= reads;
                used.tested |= !exists && !creates;
            }
            Access::Edit => (used.read, used.written) = (true, true),
            Access::Touch => (used.tested, used.written) = (true, true),
            Access::Mark => (used.tested, used.written) = (used.tested || exists, true),
            Access::Create if !exists => (used.written, entry.is_replaced) = (true, true),
            Access::Remove if exists => (used.written, entry.is_replaced) = (true, true),
            Access::Replace => (used.written, entry.is_replaced) = (true, true),
            _ => used.tested = true,
        }
        if let (Version::Stamp(_, _, changed), Some(since), true) = (&used.before, guards_since, edits)
            && *changed >= since
            && !is_scratch(path)
        {
            self.repeated_edit.get_or_insert_with(|| escape_path(path));
        }
    }

    /// The entries below a directory, each with its relative path.
    fn entries_below(&self, dir: &Path) -> impl Iterator<Item = (&[u8], &Entry)> {
        let start = dir.join("").into_os_string();
        let below = self.entries.range::<OsString, _>((Bound::Excluded(&start), Bound::Unbounded));
        below.map_while(move |(path, entry)| Some((path.as_bytes().strip_prefix(start.as_bytes())?, entry)))
    }

    fn add_listing(&mut self, Listing { dir, names }: Listing, is_import: bool) {
        let is_known = |entry: &Entry| if is_import { entry.used.modules } else { entry.used.names }.is_some();
        if self.entries.get(dir.as_os_str()).is_some_and(is_known) {
            return;
        }
        let mut names = BTreeSet::from_iter(names.iter().map(|name| name.as_bytes()));
        for (name, entry) in self.entries_below(&dir).filter(|(name, it)| it.used.is_output() && !name.contains(&b'/'))
        {
            if entry.used.before.is_missing() {
                names.remove(name)
            } else {
                names.insert(name)
            };
        }
        if is_import {
            names.retain(|name| is_module(name, || dir.join(OsStr::from_bytes(name)).join("__init__.py").exists()));
        }
        let digest = Some(names_digest(names));
        let Some(Entry { used, .. }) = self.entry(&dir) else { return };
        *(if is_import { &mut used.modules } else { &mut used.names }) = digest;
    }

    /// Takes the listings that might be Python's for those of a script.
    fn decide_listings(&mut self) {
        for listing in self.imports.take_undecided() {
            self.add_listing(listing, false);
        }
    }

    /// The outside paths that the tree has missed or created so far.
    pub(crate) fn news(&mut self) -> Observation {
        self.has_news = false;
        let is_outside = |path: &Path| !self.is_inside(path);
        let missing = self.entries.iter().filter(|(path, it)| it.used.before.is_missing() && is_outside(path.as_ref()));
        let outside = missing.map(|(path, entry)| (escape_path(path.as_ref()), entry.used.clone())).collect();
        self.with_surroundings(Observation { outside, ..Observation::default() })
    }

    fn with_surroundings(&self, observation: Observation) -> Observation {
        let mut observation = Observation { surroundings: self.spec.surroundings.clone(), ..observation };
        identify_directories(&mut observation);
        observation.surroundings.directories.retain(|dir, _| self.may_read(&unescape_path(dir)));
        observation
    }

    /// Ends the report, and begins a new one, for the `next` spec if there is one.
    pub(crate) fn take(&mut self, next: Option<ObserverSpec>) -> ObserverFindings {
        self.decide_listings();
        let is_incomplete = self.is_incomplete || self.has_given_up;
        let mut observation = Observation { is_incomplete, ..Observation::default() };
        // The directories that the tree has created and removed again, which come before their entries.
        let mut temporary = HashSet::new();
        for (path, Entry { mut used, shows_changes, is_replaced, .. }) in std::mem::take(&mut self.entries) {
            let path = PathBuf::from(path);
            if path.ancestors().any(|dir| temporary.contains(dir)) {
                continue;
            }
            if used.is_output() {
                let after = version_at(&path);
                if after != used.before || !shows_changes {
                    used.after = Some(after);
                } else {
                    // The call has failed or changed nothing, so its outcome has depended on what is there.
                    used.tested |= !after.is_missing() && !used.appended;
                    used.written = false;
                    used.appended = false;
                    if after.is_missing() && is_replaced {
                        // Listing it is only a part of removing it.
                        used.names = None;
                        used.modules = None;
                        temporary.insert(path.clone());
                    }
                }
            }
            if used.is_input() || used.is_output() {
                match self.spec.root.as_ref().and_then(|root| path.strip_prefix(root).ok()) {
                    Some(name) => observation.inside.insert(escape_path(name), used),
                    None => observation.outside.insert(escape_path(&path), used),
                };
            }
        }
        let observation = self.with_surroundings(observation);
        let repeated_edit = self.repeated_edit.take();
        let spec = next.unwrap_or_else(|| self.spec.clone());
        *self = Recorder { has_given_up: self.has_given_up, ..Recorder::new(spec, None, self.readable.take()) };
        ObserverFindings { observation, repeated_edit, obstacle: None }
    }
}

/// Whether an absolute path has no `.`, `..` or double slash.
fn is_normalised(path: &Path) -> bool {
    path.as_os_str().as_bytes().split(|byte| *byte == b'/').skip(1).all(|name| !matches!(name, b"" | b"." | b".."))
}

/// Takes one step along a path without looking at the disk.
fn step(path: &mut PathBuf, part: Component<'_>) {
    match part {
        Component::ParentDir => _ = path.pop(),
        Component::CurDir => {}
        _ => path.push(part),
    }
}

/// The path that one below `/proc/self/cwd` or a directory descriptor stands for.
fn through_proc(thread: i32, path: &Path) -> Option<PathBuf> {
    let bytes = path.as_os_str().as_bytes();
    let rest =
        [&b"/proc/self/"[..], b"/proc/thread-self/", b"/dev/"].iter().find_map(|own| bytes.strip_prefix(*own))?;
    let mut parts = Path::new(OsStr::from_bytes(rest)).iter();
    let link = match parts.next()?.as_bytes() {
        b"fd" => format!("/proc/{thread}/fd/{}", parts.next()?.display()),
        b"cwd" => format!("/proc/{thread}/cwd"),
        b"root" => format!("/proc/{thread}/root"),
        _ => return None,
    };
    parts.clone().next()?;
    Some(fs::read_link(link).ok().filter(|dir| dir.is_absolute())?.join(parts.as_path()))
}

/// The program in a script's `#!` line, which the kernel opens without a call.
fn interpreter_of(script: &Path) -> Option<PathBuf> {
    let mut start = [0; 256];
    // Opening a pipe would wait for a writer.
    let count = script.is_file().then(|| File::open(script)?.read(&mut start))?.ok()?;
    let program = start[..count].strip_prefix(b"#!")?.trim_ascii_start().split(u8::is_ascii_whitespace).next()?;
    program.starts_with(b"/").then(|| OsStr::from_bytes(program).into())
}
