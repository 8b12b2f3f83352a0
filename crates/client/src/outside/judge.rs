//! Decides which of the paths in a job's report its result cannot do without. It only looks at the user's disk.
//!
//! A path matters if the job has lacked what the user has there, or has changed it only on its worker. It does not if the
//! job has worked on the user's own disk, or if its [kind](PathKind) says so.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::{env, fs};

use mutirao_conventions::outside_paths::{
    PathKind, holds_variables, is_among_programs, is_random_name, is_temporary_directory, kind_of, system_entry,
    temporary_entry,
};
use mutirao_conventions::variables::is_listed;
use mutirao_files::TreePath;
use mutirao_files::project::{is_cache, is_environment};
use mutirao_files::scan::{IGNORE_FILE, PathPatterns, has_credential_name};
use mutirao_os::fingerprints::directory_id;
use mutirao_os::observed::{content_checksum, current_version, names_in};
use mutirao_wire::observation::{
    Observation, PathUse, Surroundings, Version, escape_path, names_digest, unescape_path,
};

use super::{Need, NeedKind, is_systems};
use crate::user_files::canonical;

/// The directories in a home that hold unrelated things, and so are never needed as a whole.
const MIXED_DIRECTORIES: &str =
    ".config .local .local/share .local/lib .local/bin .cache bin Desktop Documents Downloads";

/// The names of directories that hold the files of installed programs, or else data.
const INSTALLATION_DIRECTORIES: &str = "opt share .*";

/// A path that is more `..` than this from the job's directory is taken for an absolute one.
const MAX_LEVELS_UP: usize = 3;

const SECOND: i64 = 1_000_000_000;

/// The user's side of a job.
#[derive(Clone, Debug)]
pub struct UserDisk {
    /// The canonical directory for which the job's private one stands: the project's root, or the user's directory.
    pub root: PathBuf,
    /// Whether the job got all of `root` that is not excluded.
    pub is_project: bool,
    /// The canonical home directory.
    pub home: Option<PathBuf>,
    /// The absolute paths that do not matter, with everything below them.
    pub discards: Vec<PathBuf>,
}

impl UserDisk {
    pub fn new(root: &Path, is_project: bool) -> UserDisk {
        let home = env::home_dir().map(|home| canonical(&home));
        UserDisk { root: canonical(root), is_project, home, discards: Vec::new() }
    }

    /// What the job of this report needs. If there is anything, it must not be delivered as a success. With `has_failed`,
    /// the list also has what may only explain a failure, such as caches. The report of a running job is judged without.
    pub fn judge(&self, observation: &Observation, has_failed: bool) -> Vec<Need> {
        let trial = Trial { disk: self, observation, has_failed };
        let missed = observation.inside.iter().filter(|(_, used)| used.is_missed() && !used.is_output());
        let inside =
            missed.filter_map(|(name, _)| Some(Need { is_relative: true, ..trial.inside(&unescape_path(name))? }));
        let outside = observation.outside.iter().filter_map(|(path, used)| {
            let path = unescape_path(path);
            let need = trial.outside(&path, used)?;
            (!is_systems(&path, &self.root)).then_some(need)
        });
        let mut needs = Vec::from_iter(BTreeSet::from_iter(inside.chain(outside)));
        needs.dedup_by(|inner, outer| inner.kind == outer.kind && inner.path.starts_with(&outer.path));
        needs
    }

    /// The user's paths that the job of this report has changed or tried to change, outside its directory.
    pub(super) fn writes<'a>(&'a self, observation: &'a Observation) -> impl Iterator<Item = (PathBuf, &'a PathUse)> {
        let trial = Trial { disk: self, observation, has_failed: false };
        let written = observation.outside.iter().filter(|(_, used)| used.is_output() || used.destination);
        written.filter_map(move |(path, used)| {
            Some((trial.counterparts(&unescape_path(path)).into_iter().next()?.own, used))
        })
    }

    /// The user's own files that the job of this report has appended to or edited, which a second run would do again.
    /// The paths are escaped.
    pub(crate) fn edited_in_place<'a>(&self, observation: &'a Observation) -> Vec<&'a str> {
        let trial = Trial { disk: self, observation, has_failed: false };
        let is_edited = |path: &Path, used: &PathUse| {
            (used.appended || used.read && used.written)
                && matches!(used.after, Some(Version::Stamp(..)))
                && matches!(self.kind_of(path), PathKind::Other | PathKind::Settings)
                && !self.is_discarded(path)
                && trial.is_shared(&Counterpart { seen: path, own: path.to_owned(), is_relative: false }, used)
        };
        let edited = observation.outside.iter().filter(|(path, used)| is_edited(&unescape_path(path), used));
        edited.map(|(path, _)| path.as_str()).collect()
    }

    fn kind_of(&self, path: &Path) -> PathKind {
        kind_of(path, self.home.as_deref())
    }

    fn is_discarded(&self, path: &Path) -> bool {
        !self.discards.is_empty() && {
            let real = canonical(path);
            self.discards.iter().any(|discard| path.starts_with(discard) || real.starts_with(discard))
        }
    }

    /// Whether a directory holds much more than any job needs.
    fn is_broad(&self, dir: &Path) -> bool {
        let in_home = self.home.as_ref().and_then(|home| dir.strip_prefix(home).ok()?.to_str());
        self.root.starts_with(dir)
            || self.home.as_ref().is_some_and(|home| home.starts_with(dir))
            || is_temporary_directory(dir)
            || system_entry(&dir.join("any")) != system_entry(dir)
            || in_home.is_some_and(|name| is_listed(MIXED_DIRECTORIES, name))
    }

    /// The part of a path that the user has chosen, which excludes the home directory and those above the root.
    fn own_part<'a>(&self, path: &'a Path) -> &'a Path {
        let known = |top: &&Path| self.root.starts_with(top) || self.home.as_deref() == Some(top);
        path.ancestors().find(known).and_then(|top| path.strip_prefix(top).ok()).unwrap_or(path)
    }

    fn is_hidden(&self, path: &Path) -> bool {
        self.own_part(path).iter().any(|part| part.as_encoded_bytes().starts_with(b"."))
    }

    /// Whether a path belongs to a program, of which a worker may have its own version.
    fn is_software(&self, path: &Path) -> bool {
        let is_general =
            |dir: &Path| self.is_broad(dir) || ["/usr", "/usr/local", "/opt"].map(Path::new).contains(&dir);
        let own = self.own_part(path);
        is_among_programs(own)
            || own.iter().any(|part| is_listed(INSTALLATION_DIRECTORIES, &part.to_string_lossy()))
                && (is_general(path) || path.ancestors().any(|dir| !is_general(dir) && dir.join("bin").is_dir()))
    }

    /// What to offer for a path. A repository of Hugging Face is one piece, because its files link to each other.
    fn widened(&self, path: &Path, is_dir: bool) -> PathBuf {
        let is_whole = |dir: &&Path| {
            let name = dir.file_name().unwrap_or_default().to_string_lossy();
            is_listed("models--* datasets--* .git", &name)
        };
        let parent = path.parent().filter(|dir| !is_dir && !self.is_broad(dir));
        path.ancestors().find(is_whole).or(parent).unwrap_or(path).to_owned()
    }

    fn input(&self, path: &Path, may_widen: bool) -> Need {
        let real = canonical(path);
        let is_dir = real.is_dir();
        // No file is searched on the word of a worker, so only names count.
        let is_secret = self.kind_of(&real) == PathKind::Credential || has_credential_name(self.own_part(&real));
        if is_secret || is_dir && self.is_broad(&real) {
            return Need::new(NeedKind::Withheld, path);
        }
        let mut wide = self.widened(path, is_dir);
        if !may_widen || self.is_broad(&canonical(&wide)) {
            wide = path.to_owned();
        }
        Need::new(NeedKind::Input, &wide)
    }

    fn output(&self, path: &Path) -> Need {
        let real = canonical(path);
        let is_offered = !self.is_broad(&real) && self.kind_of(&real) != PathKind::Credential;
        Need::new(if is_offered { NeedKind::Output } else { NeedKind::Withheld }, path)
    }
}

/// The judging of one report.
struct Trial<'a> {
    disk: &'a UserDisk,
    observation: &'a Observation,
    has_failed: bool,
}

/// A path as the job saw it, and the user's path for which it stands.
struct Counterpart<'a> {
    seen: &'a Path,
    own: PathBuf,
    /// Whether the job has reached it by `..`.
    is_relative: bool,
}

impl Trial<'_> {
    /// Judges a path that the job has missed in its directory. The user has chosen what is sent, so a listing there is never a miss.
    fn inside(&self, name: &Path) -> Option<Need> {
        let disk = self.disk;
        let path = disk.root.join(name);
        if !is_plain(&path) || name.has_root() || !path.exists() {
            return None;
        }
        let is_excluded = || path.ancestors().skip(1).take(name.iter().count()).any(|dir| is_ignored_in(dir, &path));
        let is_installed = path.ancestors().take_while(|dir| *dir != disk.root).any(is_environment);
        // The client sends what a database's logs hold, or refuses the database.
        let is_log = ["-wal", "-shm", "-journal"].iter().any(|end| name.to_string_lossy().ends_with(end));
        if is_installed
            || is_log
            || is_cache(name)
            || disk.is_discarded(&path)
            || disk.kind_of(&path) == PathKind::History
        {
            None
        } else if disk.kind_of(&path) == PathKind::Credential {
            self.has_failed.then_some(Need::new(NeedKind::Credential, &path))
        } else if disk.is_project {
            // Any other file was left out by the command, has appeared since, or is an earlier output of the batch.
            (self.has_failed || is_excluded()).then(|| disk.input(&path, false))
        } else {
            Some(disk.input(&path, true))
        }
    }

    fn outside(&self, seen: &Path, used: &PathUse) -> Option<Need> {
        if !is_plain(seen) {
            return None;
        }
        let Surroundings { returned, .. } = &self.observation.surroundings;
        let mut all = self.counterparts(seen);
        if all.iter().any(|path| self.disk.is_discarded(&path.own)) {
            return None;
        }
        if used.is_output()
            && !returned.iter().any(|top| seen.starts_with(unescape_path(top)))
            && let Some(need) = self.stranded(&all, used)
        {
            return Some(need);
        }
        all.retain(|path| self.may_differ(path, used) && !self.is_shared(path, used) && !is_copy(&path.own, used));
        all.iter().find_map(|path| Some(Need { is_relative: path.is_relative, ..self.missed(&path.own, used)? }))
    }

    /// The user's paths that the job may have meant, the likeliest first. Only the kernel has seen whether it has reached
    /// a path by `..` or by `~`.
    fn counterparts<'a>(&self, seen: &'a Path) -> Vec<Counterpart<'a>> {
        let Surroundings { root, home, .. } = &self.observation.surroundings;
        let [root, home] = [root, home].map(|path| path.as_deref().map(unescape_path));
        let moved = |(from, to): (&Path, &Path)| Some(to.iter().chain(seen.strip_prefix(from).ok()?).collect());
        let mut all: Vec<(PathBuf, bool)> = Vec::new();
        let mut above = None;
        if let Some(root) = root.as_ref().filter(|root| **root != self.disk.root) {
            let levels = root.ancestors().zip(self.disk.root.ancestors()).take(1 + MAX_LEVELS_UP).enumerate();
            let is_workers = |dir: &Path| !home.as_ref().is_some_and(|home| home.starts_with(dir));
            let mut levels = levels.filter(|(_, (dir, _))| is_workers(dir) && dir.parent().is_some());
            above = levels.find_map(|(level, dirs)| Some((level, moved(dirs)?)));
        }
        all.extend(above.take_if(|(level, _)| *level <= 1).map(|(_, path)| (path, true)));
        // A worker's home that holds the user's is only a directory above it.
        let homes = home.as_deref().zip(self.disk.home.as_deref()).filter(|(theirs, own)| !own.starts_with(theirs));
        all.extend(homes.and_then(moved).map(|path| (path, false)));
        // Where the project is not at its own path, only `..` reaches what is beside it.
        let is_beside = self.disk.root.parent().is_some_and(|dir| seen.starts_with(dir))
            && !seen.starts_with(&self.disk.root)
            && !self.disk.is_hidden(seen);
        all.push((seen.to_owned(), is_beside && root.is_some_and(|root| root != self.disk.root)));
        all.extend(above.map(|(_, path)| (path, true)));
        all.dedup();
        all.into_iter().map(|(own, is_relative)| Counterpart { seen, own, is_relative }).collect()
    }

    /// Whether the job has used the user's very file or directory.
    fn is_shared(&self, Counterpart { seen, own, .. }: &Counterpart<'_>, used: &PathUse) -> bool {
        let directories = &self.observation.surroundings.directories;
        let mut levels = seen.ancestors().zip(own.ancestors());
        let nearest = levels.find_map(|(seen, own)| Some((*directories.get(&escape_path(seen))?, own)));
        let ids = nearest.and_then(|(theirs, own)| Some((directory_id(own)?, theirs)));
        let last = used.after.as_ref().unwrap_or(&used.before);
        let shows_write = || match (last, current_version(own)) {
            // Such a mount may drop the fractions of times, and another job may have written since.
            (Version::Stamp(_, time, _), Version::Stamp(_, own_time, _)) if ids.is_some() => {
                own_time / SECOND >= time / SECOND
            }
            (Version::Stamp(..) | Version::Directory, now) => now == *last,
            _ => false,
        };
        // Some file systems have no stable ids, and only show that a write has arrived.
        let is_same = ids.and_then(|(own, theirs)| own.is_same(theirs));
        used.before != Version::Denied && is_same.unwrap_or_else(|| used.is_output() && shows_write())
    }

    /// Whether the job may have found something else than in the user's terminal. No content is compared.
    fn may_differ(&self, Counterpart { own, .. }: &Counterpart<'_>, used: &PathUse) -> bool {
        let lists_more = |digest: Option<u64>, only_modules| {
            digest.is_some_and(|digest| {
                let names = names_in(own, only_modules).unwrap_or_default();
                let is_comparable = digest == 0
                    || !self.disk.is_software(own) && !self.disk.is_hidden(own) && !is_temporary_directory(own);
                is_comparable && ![0, digest].contains(&names_digest(names.iter().map(|it| it.as_encoded_bytes())))
            })
        };
        match &used.before {
            _ if !used.is_input() => false,
            _ if lists_more(used.names, false) || lists_more(used.modules, true) => true,
            // A job that creates a path has only checked whether it must.
            Version::Missing if used.is_output() => used.read && own.is_file(),
            Version::Missing | Version::Denied => match fs::metadata(own) {
                // Programs look for such directories before they look for anything in them.
                Ok(found) if found.is_dir() && self.disk.is_broad(own) => false,
                Ok(found) if found.is_dir() => !self.disk.is_hidden(own) || !is_empty(own),
                found => found.is_ok_and(|found| found.is_file()),
            },
            // Without a checksum, it is the user's own settings file, as it was when the job was submitted.
            Version::Stamp(..) if used.checksum.is_none() && self.disk.kind_of(own) == PathKind::Settings => false,
            Version::Stamp(..) => used.read && own.is_file() && !self.disk.is_software(own),
            _ => false,
        }
    }

    fn missed(&self, path: &Path, used: &PathUse) -> Option<Need> {
        let disk = self.disk;
        let is_destination = path.is_dir() && (used.destination || is_empty(path));
        let is_installed = || path.ancestors().any(|dir| dir.ends_with("shims") || is_environment(dir));
        match disk.kind_of(path) {
            // One file of an environment is of no use, and the job's own error names `--software`.
            _ if self.has_failed && is_installed() => None,
            PathKind::Other if is_destination && !disk.is_hidden(path) => Some(disk.output(path)),
            PathKind::Other | PathKind::Cache if used.destination => None,
            PathKind::Other => Some(disk.input(path, true)),
            PathKind::Settings => Some(disk.input(path, false)),
            PathKind::Cache if self.has_failed => Some(disk.input(path, true)),
            PathKind::Credential if self.has_failed => Some(Need::new(NeedKind::Credential, path)),
            PathKind::Credential if holds_variables(path) => Some(disk.input(path, false)),
            _ => None,
        }
    }

    fn stranded(&self, all: &[Counterpart<'_>], used: &PathUse) -> Option<Need> {
        let disk = self.disk;
        let Counterpart { seen, own, is_relative } = all.first()?;
        let is_dir = used.after == Some(Version::Directory);
        let matters = match disk.kind_of(own) {
            PathKind::Other if is_dir => !disk.is_hidden(own) && !own.is_dir(),
            // A running job's report does not say what it has created.
            PathKind::Other if used.after.is_none() && disk.is_hidden(own) => false,
            PathKind::Other => match used.after {
                Some(Version::Missing) => own.exists(),
                Some(Version::Special) => false,
                _ => !own.is_dir(),
            },
            PathKind::Settings => !used.before.is_missing() && !is_dir && own.is_file(),
            _ => false,
        };
        // A directory that the job has reached by `..` or `~` is not the user's, even on the user's disk.
        if !matters || self.is_temporary(seen, own) || self.is_shared(&all[0], used) {
            return None;
        }
        Some(Need { is_relative: *is_relative, ..disk.output(&disk.widened(own, is_dir)) })
    }

    fn is_temporary(&self, seen: &Path, own: &Path) -> bool {
        let Surroundings { home, temporary, .. } = &self.observation.surroundings;
        let temporary_dir = temporary.as_deref().map(unescape_path).filter(|dir| !is_temporary_directory(dir));
        match temporary_dir.as_ref().and_then(|dir| seen.strip_prefix(dir).ok()?.iter().next()) {
            // A sandbox has one directory for both.
            Some(name) if home == temporary => is_random_name(&name.to_string_lossy()),
            Some(_) if seen == own && !temporary_dir.is_some_and(|dir| self.disk.root.starts_with(dir)) => true,
            _ => temporary_entry(own).is_some_and(|entry| !entry.is_dir() || is_tools_own(entry, &self.disk.root)),
        }
    }
}

/// Whether the file that a job has read is known to equal the user's: by its checksum, or else by its size and time.
fn is_copy(own: &Path, used: &PathUse) -> bool {
    let Version::Stamp(size, time, _) = used.before else { return false };
    let real = canonical(own);
    let version = current_version(&real);
    let Version::Stamp(own_size, own_time, _) = version else { return false };
    // Many programs that copy a file's time drop its fraction.
    let is_same_time = time == own_time || time.min(own_time) == time.max(own_time) / SECOND * SECOND;
    size == own_size && used.checksum.map_or(is_same_time, |sum| content_checksum(&real, &version) == Some(sum))
}

/// Whether an entry of a temporary directory is pytest's, and has nothing to do with the project at `root`.
fn is_tools_own(entry: &Path, root: &Path) -> bool {
    entry.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"pytest-of-")) && !root.starts_with(entry)
}

/// Whether a path is absolute, and has no way to lead elsewhere than it seems to.
fn is_plain(path: &Path) -> bool {
    path.is_absolute() && path.components().all(|part| part != Component::ParentDir) && !path.starts_with("/proc")
}

/// Whether the ignore file in `dir` lists a path below it.
fn is_ignored_in(dir: &Path, path: &Path) -> bool {
    let Ok(text) = fs::read_to_string(dir.join(IGNORE_FILE)) else { return false };
    let patterns = PathPatterns::new(&Vec::from_iter(text.lines().map(str::to_owned)));
    let name = path.strip_prefix(dir).ok().and_then(TreePath::from_path);
    patterns.ok().zip(name).is_none_or(|(patterns, name)| patterns.matches(&name, path.is_dir()))
}

fn is_empty(dir: &Path) -> bool {
    !dir.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}
