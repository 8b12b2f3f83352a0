//! Tells the listings that Python makes for an import from those of a script, by the calls around them.
//!
//! The importer asks for a directory's status, opens it and lists it, each time by its absolute path. A script may do the
//! same, but not what the importer does next:
//!
//! - If the module is there, it tests its source, and opens its bytecode.
//! - If a directory of that name is there, it tests `__init__.cpython-*.so` in it.
//! - Otherwise it tests the next directory of the search path. A script's next import would begin with the first one.
//!
//! In every other case, the listing is the script's.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::ignored::is_python_library;
use super::recorder::Access;

/// A directory with the names that it had when it was listed.
pub(super) struct Listing {
    pub(super) dir: PathBuf,
    pub(super) names: Vec<OsString>,
}

/// How far a thread has followed the importer's steps. Each state has the directory as the thread has named it.
enum Step {
    Tested(PathBuf),
    Opened(PathBuf),
    Listed { named: PathBuf, listing: Listing, has_found_module: bool },
}

#[derive(Default)]
pub(super) struct ImportDetector {
    steps: HashMap<i32, Step>,
}

impl ImportDetector {
    /// Follows a call with a path. Returns an undecided listing that this call decides, with whether it was an import.
    pub(super) fn on_access(&mut self, thread: i32, path: &Path, access: Access) -> Option<(Listing, bool)> {
        let mut decided = None;
        match self.steps.remove(&thread) {
            Some(Step::Tested(dir)) if access == Access::Enter && dir == path => {
                self.steps.insert(thread, Step::Opened(dir));
                return None;
            }
            Some(Step::Listed { named, listing, has_found_module }) => {
                let is_module = path.extension().is_some_and(|end| end == "py" || end == "so" || end == "pyc");
                if access == Access::Test && is_module && path.parent() == Some(&named) {
                    self.steps.insert(thread, Step::Listed { named, listing, has_found_module: true });
                    return None;
                }
                let is_import = match access {
                    Access::Read => has_found_module && is_module && path.extension() != Some("py".as_ref()),
                    Access::Test => !has_found_module && continues_search(thread, &named, path),
                    _ => false,
                };
                decided = Some((listing, is_import));
            }
            _ => {}
        }
        if access == Access::Test {
            self.steps.insert(thread, Step::Tested(path.to_owned()));
        }
        decided
    }

    /// Whether the thread is still reading the directory whose listing is undecided.
    pub(super) fn is_listing(&self, thread: i32, dir: &Path) -> bool {
        matches!(self.steps.get(&thread), Some(Step::Listed { listing, .. }) if listing.dir == dir)
    }

    /// Keeps a listing that may be the importer's. Returns the listings that are the script's.
    pub(super) fn on_listing(&mut self, thread: i32, listing: Listing) -> Vec<Listing> {
        match self.steps.remove(&thread) {
            Some(Step::Opened(named)) => {
                self.steps.insert(thread, Step::Listed { named, listing, has_found_module: false });
                Vec::new()
            }
            step => step.and_then(Step::into_listing).into_iter().chain([listing]).collect(),
        }
    }

    /// Returns the undecided listing of a thread that has ended.
    pub(super) fn forget(&mut self, thread: i32) -> Option<Listing> {
        self.steps.remove(&thread)?.into_listing()
    }

    /// Whether too many threads are remembered. In a sandbox, nothing tells when one has ended.
    pub(super) fn is_full(&self) -> bool {
        self.steps.len() > 4096
    }

    pub(super) fn take_undecided(&mut self) -> Vec<Listing> {
        self.steps.drain().filter_map(|(_, step)| step.into_listing()).collect()
    }
}

impl Step {
    fn into_listing(self) -> Option<Listing> {
        if let Step::Listed { listing, .. } = self { Some(listing) } else { None }
    }
}

/// Whether testing `next` continues the search for a module after the directory `listed`.
fn continues_search(thread: i32, listed: &Path, next: &Path) -> bool {
    let name = next.file_name().map(OsStr::as_bytes).unwrap_or_default();
    if name.starts_with(b"__init__.") && name.ends_with(b".so") {
        return next.ancestors().nth(2) == Some(listed);
    }
    let read = |name| fs::read(format!("/proc/{thread}/{name}")).unwrap_or_default();
    let arguments = read("cmdline");
    let variables = read("environ");
    let variable = |name: &[u8]| variables.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(name));
    let words = || arguments.split(|byte| *byte == 0).skip(1);
    // These leave out the script's directory, so that a search begins where it would otherwise continue.
    let is_safe_path = |word: &[u8]| word.iter().any(|letter| b"IP".contains(letter));
    if variable(b"PYTHONSAFEPATH=").is_some() || words().take_while(|word| word.starts_with(b"-")).any(is_safe_path) {
        return false;
    }
    let real =
        |path: &[u8]| Path::new(&format!("/proc/{thread}/cwd")).join(OsStr::from_bytes(path)).canonicalize().ok();
    let is_in_path = || {
        let next = next.canonicalize().ok();
        let first = words().filter_map(real).map(|it| if it.is_dir() { it } else { it.with_file_name("") });
        variable(b"PYTHONPATH=").is_some_and(|path| path.split(|byte| *byte == b':').any(|dir| real(dir) == next))
            && first.chain(real(b".")).all(|dir| Some(dir) != next)
    };
    is_python_library(next) || is_in_path()
}
