//! Compares two versions of a set of files, and tells whether the difference concerns what a job has
//! [used](crate::observation). A client asks that of the files that it sends, and a master of the outputs of
//! dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::observation::{PathUse, Version, is_module};

/// A number for the content of each [escaped](crate::observation::escape_path) path. Directories may be left out. A path
/// that is empty or ends with `/` stands for everything below it.
pub type Fingerprints = BTreeMap<String, u64>;

/// The difference between two [`Fingerprints`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ChangedPaths {
    /// What was edited, added or removed.
    paths: BTreeSet<String>,
    /// The directories in which anything may have changed.
    trees: BTreeSet<String>,
    /// For each directory, an entry that was added or removed.
    listings: BTreeMap<String, String>,
    /// The same, for the entries that Python would import.
    modules: BTreeMap<String, String>,
}

impl ChangedPaths {
    /// Compares all paths but those for which `is_own` says that the jobs themselves have made the change.
    pub fn between(old: &Fingerprints, new: &Fingerprints, is_own: impl Fn(&str) -> bool) -> ChangedPaths {
        let mut changes = ChangedPaths::default();
        let edited = old.keys().filter(|path| old.get(*path) != new.get(*path)).map(|path| (path, new));
        let added = new.keys().filter(|path| !old.contains_key(*path)).map(|path| (path, old));
        for (key, other) in edited.chain(added).filter(|(path, _)| !is_own(path)) {
            let mut path = key.strip_suffix('/').unwrap_or(key);
            if key.is_empty() || key.ends_with('/') {
                changes.trees.insert(path.to_owned());
            }
            changes.paths.insert(path.to_owned());
            if let Some(package) = path.strip_suffix("/__init__.py")
                && !other.contains_key(path)
            {
                changes.modules.insert(split(package).0.to_owned(), path.to_owned());
            }
            while !path.is_empty() && !has_entry(other, path) && !is_own(path) {
                let (dir, name) = split(path);
                changes.paths.insert(path.to_owned());
                changes.listings.insert(dir.to_owned(), path.to_owned());
                if is_module(name.as_bytes(), || false) {
                    changes.modules.insert(dir.to_owned(), path.to_owned());
                }
                path = dir;
            }
        }
        changes
    }

    /// The changed paths at or below `top`. The empty path is above all.
    pub fn at_or_below(&self, top: &str) -> impl Iterator<Item = &str> {
        let start = if top.is_empty() { String::new() } else { format!("{top}/") };
        let below = self.paths.range::<str, _>((Bound::Included(&*start), Bound::Unbounded));
        self.paths.get(top).into_iter().chain(below.take_while(move |it| it.starts_with(&start))).map(String::as_str)
    }

    /// A changed path on which this use of `path` depends, if there is one. An output counts too, because what a job
    /// has left there is only right for the version that it has found.
    pub fn affecting(&self, path: &str, used: &PathUse) -> Option<&str> {
        // The job has only started a file with its part, which fits whatever others have added since.
        if used.appended && used.before.is_missing() && !used.written && !used.is_input() {
            return None;
        }
        let mut above = std::iter::successors(Some(path), |path| (!path.is_empty()).then(|| split(path).0));
        let covers_all_below = match used.before {
            Version::Link(_) => true,
            Version::Missing => !used.is_output(),
            Version::Directory => used.written && used.after != Some(Version::Directory),
            _ => false,
        };
        let entry = used.names.and(self.listings.get(path)).or(used.modules.and(self.modules.get(path)));
        let found = entry.or(self.paths.get(path)).or_else(|| above.find_map(|dir| self.trees.get(dir)));
        found.map(String::as_str).or_else(|| covers_all_below.then(|| self.at_or_below(path).next())?)
    }
}

/// The directory of a path, and its last component.
pub fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

fn has_entry(all: &Fingerprints, path: &str) -> bool {
    let start = format!("{path}/");
    all.contains_key(path) || all.range(start.clone()..).next().is_some_and(|(first, _)| first.starts_with(&start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_concerns_only_the_uses_that_could_see_it() {
        let files = |paths: &[(&str, u64)]| Fingerprints::from_iter(paths.iter().map(|(it, n)| ((*it).to_owned(), *n)));
        let old = files(&[("data/a", 1), ("data/b", 1), ("lib/m.py", 1), ("many/", 1)]);
        let new =
            files(&[("data/a", 2), ("data/b", 1), ("lib/m.py", 1), ("lib/new/c", 1), ("many/", 2), ("own/x.py", 1)]);
        let changes = ChangedPaths::between(&old, &new, |path| path.starts_with("own"));
        let read = &PathUse { before: Version::Content(String::new(), 0), read: true, ..PathUse::default() };
        let missed = &PathUse { tested: true, ..PathUse::default() };
        let listed = &PathUse { before: Version::Directory, names: Some(0), ..PathUse::default() };
        let imported = &PathUse { before: Version::Directory, modules: Some(0), ..PathUse::default() };
        let moved = &PathUse { before: Version::Directory, written: true, ..PathUse::default() };
        for (path, used, expected) in [
            ("data/a", read, Some("data/a")),
            ("data/b", read, None),
            ("data", listed, None),
            ("data", moved, Some("data/a")),
            ("lib", listed, Some("lib/new")),
            ("lib", imported, None),
            ("lib/new", missed, Some("lib/new")),
            ("lib/other", missed, None),
            ("many/x", read, Some("many")),
            ("", listed, None),
        ] {
            assert_eq!(changes.affecting(path, used), expected, "{path} {used:?}");
        }
        let package = ChangedPaths::between(&old, &files(&[("data/__init__.py", 1)]), |_| false);
        assert_eq!(package.affecting("", imported), Some("data/__init__.py"));
    }
}
