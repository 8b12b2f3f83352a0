//! Decides which symlinks may be followed when a file is saved or uploaded.
//!
//! The user's own links may lead anywhere. A link that a job has returned is [created](super::UserFiles::create_link)
//! only if its text cannot climb out of the directory in which the outputs are saved. It could still leave through one
//! of the user's links, perhaps with the help of a later job's. So each is recorded with the places that it may lead
//! to, and checked whenever a path goes through it.
//!
//! The records are JSON lines in the file `links` of the state directory. A link without a record is the user's.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::sync::Mutex;

use mutirao_files::Object;
use mutirao_files::project::is_in_git;
use mutirao_os::{FileStamp, state_directory};
use serde::{Deserialize, Serialize};

use super::records::DirectoryMove;
use super::{canonical, canonical_parent, locked};
use crate::json_lines::{self, Journal, StoredPath};

/// The maximum number of symlinks in one path, as on Linux.
const MAX_HOPS: usize = 40;

/// The places to which a job's link may lead. Both paths are canonical.
#[derive(Clone, Deserialize, Serialize)]
pub struct LinkBounds {
    /// The directory in which the job's outputs are saved.
    root: StoredPath,
    /// A place outside `root` whose content the job was sent or has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<StoredPath>,
}

impl LinkBounds {
    /// Allows everything in `root`, except for `.git`.
    pub fn within(root: &Path) -> LinkBounds {
        LinkBounds { root: root.into(), target: None }
    }

    /// Also allows the place to which `path` leads now.
    pub fn and_target_of(self, path: &Path) -> LinkBounds {
        let real = resolve(path, &mut Vec::new());
        LinkBounds { target: if real.starts_with(&*self.root) { None } else { Some(StoredPath(real)) }, ..self }
    }

    /// Whether a link with this text, at this canonical path, stays in the root as long as it meets no other link.
    pub fn contain(&self, path: &Path, text: &[u8]) -> bool {
        let depth = path.strip_prefix(&*self.root).map_or(0, |below| below.iter().count());
        mutirao_files::TreeNode::parse_link_target(text).is_some_and(|(ups, _)| ups < depth)
    }

    fn allow(&self, real: &Path) -> bool {
        real.strip_prefix(&*self.root).is_ok_and(|below| !is_in_git(below)) || self.target.as_deref() == Some(real)
    }
}

#[derive(Clone, Deserialize, Serialize)]
struct LinkRecord {
    path: StoredPath,
    /// The hash of the link's text.
    text: Object,
    #[serde(flatten)]
    bounds: LinkBounds,
}

/// The records by their links' paths and texts. A path may have several, because an undo can bring an old link back.
type LinkRecords = HashMap<(PathBuf, Object), LinkRecord>;

/// The records, and the stamp that their file had when it was read.
static LOADED: Mutex<Option<(FileStamp, LinkRecords)>> = Mutex::new(None);

fn location() -> io::Result<PathBuf> {
    Ok(state_directory().map_err(io::Error::other)?.join("links"))
}

fn read(file: &File) -> LinkRecords {
    let records = json_lines::read::<LinkRecord>(file).map_while(Result::ok);
    records.map(|record| ((record.path.0.clone(), record.text), record)).collect()
}

/// Records that a job has returned the link that is about to be created at this canonical path.
pub(super) fn record(path: &Path, text: Object, bounds: &LinkBounds) -> io::Result<()> {
    let location = location()?;
    let new = LinkRecord { path: path.into(), text, bounds: bounds.clone() };
    let live_lines =
        |file: &File| json_lines::lines(read(file).values().filter(|record| record.path.is_symlink()).chain([&new]));
    Journal::open(&location)?.append_compacting(&location, &new, live_lines)
}

/// Records the links that were moved with a directory at their new paths.
pub(super) fn add_moved(step: &DirectoryMove<'_>) -> io::Result<()> {
    let Ok(records) = json_lines::open_to_read(&location()?).map(|file| read(&file)) else { return Ok(()) };
    let moved = |path: &StoredPath| StoredPath(step.apply(path));
    for LinkRecord { path, text, bounds } in records.values() {
        let new = step.apply(path);
        if new.is_symlink() && !records.contains_key(&(new.clone(), *text)) {
            record(&new, *text, &LinkBounds { root: moved(&bounds.root), target: bounds.target.as_ref().map(moved) })?;
        }
    }
    Ok(())
}

/// The bounds of the link at this canonical path, if a job has returned it.
fn bounds_of(link: &Path) -> Option<LinkBounds> {
    let location = location().ok().filter(|location| location.exists())?;
    // The link may have been recorded under an earlier path of one of its directories.
    super::records::follow_renames(link.parent()?);
    let stamp = FileStamp::at(&location).ok()?;
    let mut loaded = locked(&LOADED);
    if loaded.as_ref().is_none_or(|(known, _)| *known != stamp) {
        *loaded = Some((stamp, read(&json_lines::open_to_read(&location).ok()?)));
    }
    let text = Object::of(fs::read_link(link).ok()?.as_os_str().as_encoded_bytes());
    loaded.as_ref()?.1.get(&(link.to_owned(), text)).map(|record| record.bounds.clone())
}

/// Whether this path is a link that a job has returned.
pub fn is_returned(path: &Path) -> bool {
    bounds_of(&canonical_parent(path)).is_some()
}

/// Where a path leads, even if nothing is there. Fails with `PermissionDenied` if a job's link on the way exceeds its
/// bounds.
pub fn follow(path: &Path) -> io::Result<PathBuf> {
    let mut links = Vec::new();
    let real = resolve(path, &mut links);
    for link in links {
        let Some(bounds) = bounds_of(&link) else { continue };
        let target = resolve(&link, &mut Vec::new());
        if !bounds.allow(&target) {
            let detail = format!(
                "a job has returned the symbolic link {link:?}, which leads to {target:?} and so is not followed; \
                 delete the link, and name that path if you mean it"
            );
            return Err(io::Error::new(ErrorKind::PermissionDenied, detail));
        }
    }
    Ok(real)
}

/// Resolves the symlinks in a path, and adds the canonical path of each to `links`. A cycle is left unresolved.
fn resolve(path: &Path, links: &mut Vec<PathBuf>) -> PathBuf {
    // Windows gets no links from jobs.
    if cfg!(windows) {
        return canonical(path);
    }
    let mut real = if path.is_absolute() { PathBuf::new() } else { canonical(Path::new(".")) };
    for part in path.components() {
        match part {
            Component::CurDir => continue,
            Component::ParentDir if real.is_absolute() => _ = real.pop(),
            part => real.push(part),
        }
        if links.len() < MAX_HOPS
            && let Ok(text) = fs::read_link(&real)
        {
            links.push(real.clone());
            real = resolve(&real.with_file_name(text), links);
        }
    }
    real
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_contained_only_if_it_cannot_climb_above_the_root() {
        let bounds = LinkBounds::within(Path::new("/p"));
        for (path, text, expected) in [
            ("/p/a", "b", true),
            ("/p/d/a", "../b", true),
            ("/p/a", "..", false),
            ("/p/d/a", "e/../..", false),
            ("/p/a", "/p/b", false),
            ("/q/d/a", "b", false),
        ] {
            assert_eq!(bounds.contain(Path::new(path), text.as_bytes()), expected, "{path} -> {text}");
        }
    }
}
