//! Rewrites the paths in an observer's report that lead to a command's [places](super::places), so that a client finds
//! the user's own.
//!
//! | The command has used | The report has |
//! |---|---|
//! | a path in its private home, or beside its directory | the user's path |
//! | a missing path in the home of the worker's [account](super::account) | the user's path |
//! | a named input at its own place | the input's entry in the job's directory, and any write at the user's path |
//! | a named output | only what it has missed there, or would have changed if it had got it |
//! | the worker's links, or what is in the user's caches or the setup's home | nothing |

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mutirao_os::fingerprints::directory_id;
use mutirao_process::view::Shown;
use mutirao_wire::observation::{Observation, PathUse, Version, escape_path, unescape_path};

use super::join;
use super::places::{JobPlaces, Place};

/// `path`, with the prefix `from` replaced.
fn moved(path: &Path, from: &Path, to: &Path) -> Option<PathBuf> {
    Some(join(to, path.strip_prefix(from).ok()?))
}

fn without_writes(used: &PathUse) -> PathUse {
    PathUse { read: used.read || used.appended, written: false, appended: false, after: None, ..used.clone() }
}

/// Adds a use of a path that the command may also have reached in another way.
fn add(paths: &mut BTreeMap<String, PathUse>, path: &Path, used: PathUse) {
    let known = paths.entry(escape_path(path)).or_insert_with(|| used.clone());
    let [old, new] = [&*known, &used].map(|it| (it.is_output(), it.is_missed()));
    let (first, second) = if new > old { (used, known.clone()) } else { (known.clone(), used) };
    *known = PathUse {
        read: first.read || second.read,
        names: first.names.or(second.names),
        modules: first.modules.or(second.modules),
        ..first
    };
}

impl JobPlaces {
    /// The worker's lasting directories into which the private home has links.
    pub(in crate::shell) fn kept(&self) -> impl Iterator<Item = &PathBuf> {
        self.caches.iter().map(|(dir, _)| dir).chain(&self.setup_home)
    }

    /// Returns a place that the command has needed at a path where this worker cannot show it.
    pub(in crate::shell) fn translate(&self, observation: &mut Observation) -> Option<PathBuf> {
        let dir = self.dir.as_deref()?;
        let mut unshown = None;
        let mut renamed = Vec::new();
        let mut followed = Vec::new();
        for (seen, mut used) in std::mem::take(&mut observation.outside) {
            let seen = unescape_path(&seen);
            let real = self.behind_view(&seen);
            let private = self.users_path(&real, dir);
            let path = private.clone().or_else(|| self.missed_in_account(&seen, &used)).unwrap_or_else(|| seen.clone());
            if let Some(version) = private.as_ref().and_then(|path| self.settings.get(path)) {
                used.before = version.clone();
            } else if self.scaffold.has(&real) && used.names.is_none() && used.modules.is_none() && !used.is_output() {
                followed.push(path.clone());
                // A copy of an input counts as that input.
                if !matches!(used.before, Version::Stamp(..)) {
                    continue;
                }
            } else if self.is_workers(&real, &used, private.is_some()) {
                continue;
            }
            if private.is_none() && real == seen {
                unshown = unshown.or_else(|| self.unshown_at(&seen, &used, dir));
            }
            let is_reached = |place: &&Place| private.is_some() || place.is_at_own_path;
            let input = self.places.iter().filter(is_reached).find_map(|it| moved(&path, &it.path, it.input.as_ref()?));
            if let Some(name) = input {
                add(&mut observation.inside, &name, without_writes(&used));
                if !used.is_output() {
                    continue;
                }
            }
            renamed.extend((path != seen).then(|| path.clone()));
            self.add_outside(observation, &path, used, private.is_some());
        }
        // Through a link, the command reaches an input in its own directory.
        for place in self.places.iter().filter(|place| self.is_project || followed.contains(&place.path)) {
            let Some(input) = &place.input else { continue };
            let mut writes = Vec::new();
            for (name, used) in observation.inside.iter_mut().filter(|(_, used)| used.is_output()) {
                if let Some(path) = moved(&unescape_path(name), input, &place.path) {
                    writes.push((path, used.clone()));
                    *used = without_writes(used);
                }
            }
            for (path, used) in writes {
                renamed.push(path.clone());
                self.add_outside(observation, &path, used, true);
            }
        }
        // The worker's disk may have the user's directory at such a path, but the command has not been there.
        let directories = &mut observation.surroundings.directories;
        renamed.retain(|path| path.ancestors().any(|above| directories.contains_key(&escape_path(above))));
        if let Some(id) = renamed.first().and_then(|_| directory_id(dir)) {
            directories.extend(renamed.iter().map(|path| (escape_path(path), id)));
        }
        unshown
    }

    /// Adds a use of the user's `path`. `is_private` says that the command has reached it in a private directory.
    fn add_outside(&self, observation: &mut Observation, path: &Path, used: PathUse, is_private: bool) {
        let mut outputs = self.places.iter().filter(|place| place.input.is_none());
        if used.is_output() && outputs.any(|it| path.starts_with(&it.path) && (is_private || it.is_at_own_path)) {
            if !used.before.is_missing() || !used.read && !used.appended {
                return;
            }
            observation.surroundings.returned.push(escape_path(path));
        }
        add(&mut observation.outside, path, used);
    }

    /// The path on the worker's disk that a mount of the view shows at `seen`.
    fn behind_view(&self, seen: &Path) -> PathBuf {
        let mounted = |above: &Path| match self.shown.get(above)? {
            Shown::Directory(source) | Shown::File(source) => moved(seen, above, source),
            Shown::Vacant => None,
        };
        seen.ancestors().find_map(mounted).unwrap_or_else(|| seen.to_owned())
    }

    /// The user's path for which a path on the worker's disk stands, if it is in a private directory.
    fn users_path(&self, real: &Path, dir: &Path) -> Option<PathBuf> {
        let of_input = || self.places.iter().find_map(|it| moved(real, &dir.join(it.input.as_ref()?), &it.path));
        let in_kept = || self.kept().find_map(|dir| moved(real, dir, &self.home.as_ref()?.path));
        let beside = || moved(real, dir.parent()?, self.anchor.as_ref()?.parent()?);
        self.roots
            .iter()
            .find_map(|(root, path)| moved(real, root, path))
            .or_else(of_input)
            .or_else(in_kept)
            .or_else(beside)
    }

    /// The user's path that a program has meant, if it has missed one in the home of the worker's account.
    fn missed_in_account(&self, seen: &Path, used: &PathUse) -> Option<PathBuf> {
        // The worker's `PATH` leads there too.
        let is_program = seen.parent().is_some_and(|dir| dir.ends_with("bin") || dir.ends_with("shims"));
        if !used.is_missed() || used.is_output() || is_program {
            return None;
        }
        moved(seen, self.account_home.as_ref()?, &self.home.as_ref()?.path)
    }

    /// Whether a use only concerns the way to the private directories, or what earlier jobs or the setup have left.
    fn is_workers(&self, real: &Path, used: &PathUse, is_private: bool) -> bool {
        let is_cached = self.caches.as_ref().is_some_and(|(caches, _)| real.starts_with(caches));
        let is_kept = self.kept().any(|dir| real.starts_with(dir));
        let tops = || self.roots.iter().map(|(root, _)| root).chain(self.kept());
        (if used.is_output() { is_cached } else { is_kept && !used.is_missed() })
            || !is_private && used.names.is_none() && tops().any(|top| top.starts_with(real))
    }

    /// The place that this use of a path on the worker's own disk was meant for.
    fn unshown_at(&self, seen: &Path, used: &PathUse, dir: &Path) -> Option<PathBuf> {
        let far =
            self.anchor.as_ref().and_then(|anchor| moved(seen, dir.ancestors().nth(2)?, anchor.ancestors().nth(2)?));
        let is_meant = |place: &&Place| {
            let absolute = if place.is_at_own_path { None } else { seen.strip_prefix(&place.path).ok() };
            let below = absolute.or_else(|| far.as_ref()?.strip_prefix(&place.path).ok());
            below.is_some_and(|below| match &place.input {
                Some(input) => join(&dir.join(input), below).exists(),
                None => used.is_output() || used.destination,
            })
        };
        self.places.iter().find(is_meant).map(|place| place.path.clone())
    }
}
