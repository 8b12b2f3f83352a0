//! Shows files and directories to a process tree at other paths, through a mount namespace. Linux only.
//!
//! A [`View`] is planned by the tree's owner, and mounted by its watchdog. The user id does not change. If a path does
//! not exist, a *stand-in* takes the place of the deepest directory above it that does. The stand-in has the missing
//! directories, and a mount for each entry of the real one.
//!
//! A [`ViewError`] means that the command has not started.

#[cfg(unix)]
#[cfg_attr(not(target_os = "linux"), path = "unsupported.rs")]
pub(crate) mod mounts;
mod stand_in;

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fmt, io};

use serde::{Deserialize, Serialize};

use self::stand_in::{EntryKind, StandIn};

/// The environment variable with which a machine's owner turns views off.
pub const OFF_VARIABLE: &str = "MUTIRAO_NO_OWN_PATH";

/// What a command cannot do without, apart from its home and temporary directories.
const SYSTEM_DIRS: [&str; 4] = ["/dev", "/etc", "/proc", "/usr/bin"];

/// Why a view cannot be built.
#[derive(Debug)]
pub struct ViewError(pub String);

impl ViewError {
    /// The error that starting a tree has returned, if its view is the cause.
    pub fn of(error: &io::Error) -> Option<&ViewError> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for ViewError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ViewError {}

/// What a watchdog mounts, in the order of the fields. All paths are UTF-8, and those in the view have no symlinks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ViewSpec {
    /// The innermost comes first.
    stand_ins: Vec<StandInSpec>,
    /// The source that is shown at each path.
    places: BTreeMap<PathBuf, PathBuf>,
    /// Where the tree sees `source`, which is its main directory.
    path: Option<PathBuf>,
    source: PathBuf,
    /// The entries of the real `path` that stay visible, relative to it. `source` must have a mount point for each.
    kept: Vec<PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StandInSpec {
    dir: PathBuf,
    /// The directory that it replaces.
    real: PathBuf,
    /// The entries that are not those of the real directory.
    own: Vec<PathBuf>,
}

/// What a view has at a path, apart from its main directory.
#[derive(Clone, Debug, PartialEq)]
pub enum Shown {
    Directory(PathBuf),
    File(PathBuf),
    /// Nothing, in a directory that exists. What the tree creates there stays in a stand-in.
    Vacant,
}

/// The plan of a view. Drop it when its tree has ended.
#[derive(Default)]
pub struct View {
    spec: ViewSpec,
    stand_ins: Vec<StandIn>,
}

impl View {
    /// Plans to show `source` at `path`, apart from the entries `kept`. Fails like [`View::of_places`].
    pub fn new(path: &Path, source: &Path, kept: &[PathBuf], scratch: &Path) -> io::Result<View> {
        let mut view = View::of_places(&BTreeMap::new(), Some(path), scratch)?;
        view.set_source(source, kept)?;
        Ok(view)
    }

    /// Plans to show `places`, and a `main` directory, which then needs [`View::set_source`]. A directory must have the
    /// mount points of what is shown below it. Stand-ins are created in `scratch`.
    ///
    /// # Errors
    /// If a path is not a plain absolute one, or the view would hide `scratch` or something that every command needs.
    pub fn of_places(places: &BTreeMap<PathBuf, Shown>, main: Option<&Path>, scratch: &Path) -> io::Result<View> {
        let mut all = BTreeMap::from_iter(places.iter().map(|(path, shown)| (&**path, shown.clone())));
        all.extend(main.map(|path| (path, Shown::Directory(PathBuf::new()))));
        let mut view = View::default();
        let mut missing = BTreeMap::<PathBuf, Vec<_>>::new();
        let mut outer: Option<(&Path, PathBuf)> = None;
        for (typed, shown) in all {
            if !typed.is_absolute() || typed.components().any(|part| part == Component::ParentDir) {
                return Err(io::Error::other("it is not an absolute path on this system"));
            }
            let nested = outer.as_ref().and_then(|(above, path)| Some(path.join(typed.strip_prefix(above).ok()?)));
            let path = if let Some(path) = nested {
                path
            } else {
                let (above, rest) = split_at_missing(typed, &shown)?;
                let path = PathBuf::from_iter(above.iter().chain(rest));
                let kind = match shown {
                    Shown::Directory(_) => Some(EntryKind::Directory),
                    Shown::File(_) => Some(EntryKind::File),
                    Shown::Vacant => None,
                };
                if rest.as_os_str().is_empty() || kind.is_none() {
                    check_hides_nothing(&path, scratch)?;
                }
                if !rest.as_os_str().is_empty() {
                    missing.entry(above).or_default().push((rest.to_owned(), kind));
                }
                outer = Some((typed, path.clone()));
                path
            };
            match shown {
                _ if Some(typed) == main => view.spec.path = Some(path),
                Shown::Directory(source) | Shown::File(source) => _ = view.spec.places.insert(path, source),
                Shown::Vacant => {}
            }
        }
        for (real, missing) in missing.into_iter().rev() {
            let own = missing.iter().filter_map(|(path, _)| path.iter().next().map(PathBuf::from)).collect();
            let stand_in = StandIn::new(&real, missing, scratch)?;
            view.spec.stand_ins.push(StandInSpec { dir: stand_in.dir().to_owned(), real, own });
            view.stand_ins.push(stand_in);
        }
        view.check_text().map(|()| view)
    }

    /// Changes the main directory. A running tree sees that after `ProcessTree::update_view`.
    pub fn set_source(&mut self, source: &Path, kept: &[PathBuf]) -> io::Result<()> {
        source.clone_into(&mut self.spec.source);
        kept.clone_into(&mut self.spec.kept);
        self.check_text()
    }

    fn check_text(&self) -> io::Result<()> {
        let ViewSpec { stand_ins, places, path, source, kept } = &self.spec;
        let of_stand_ins = stand_ins.iter().flat_map(|it| [&it.dir, &it.real].into_iter().chain(&it.own));
        let mut all = path.iter().chain([source]).chain(kept).chain(places.keys()).chain(places.values());
        match all.by_ref().chain(of_stand_ins).find(|path| path.to_str().is_none()) {
            Some(path) => Err(io::Error::other(format!("{} is not valid UTF-8", path.display()))),
            None => Ok(()),
        }
    }

    pub fn spec(&self) -> &ViewSpec {
        &self.spec
    }

    pub fn source(&self) -> &Path {
        &self.spec.source
    }

    /// Where the tree's owner finds what the tree has at a [vacant](Shown::Vacant) path.
    pub fn backing_of(&self, vacant: &Path) -> Option<PathBuf> {
        let (above, rest) = split_at_missing(vacant, &Shown::Vacant).ok()?;
        self.spec.stand_ins.iter().find(|it| it.real == above).map(|it| it.dir.join(rest))
    }

    /// The entries that the tree has created in stand-ins, which vanish with the view: the path at which it sees each,
    /// and that at which its owner does. Hidden and temporary files are left out, except beside the main directory.
    pub fn new_entries(&self) -> Vec<(PathBuf, PathBuf)> {
        let beside = self.spec.path.as_deref().and_then(Path::parent);
        self.stand_ins.iter().flat_map(|stand_in| stand_in.new_entries(beside)).collect()
    }

    /// Whether a path in the view is that of an entry in the main directory's parent.
    pub fn is_beside(&self, path: &Path) -> bool {
        self.spec.path.as_ref().is_some_and(|main| main.parent() == path.parent())
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.stand_ins.drain(..).for_each(StandIn::recycle);
    }
}

/// Splits a path into the canonical part that exists, and the rest. That is empty if it can be a mount point as it is.
fn split_at_missing<'p>(path: &'p Path, shown: &Shown) -> io::Result<(PathBuf, &'p Path)> {
    let fits = match shown {
        Shown::Directory(_) => path.is_dir(),
        Shown::File(_) => path.is_file(),
        Shown::Vacant => false,
    };
    let existing = if fits { Some(path) } else { path.ancestors().skip(1).find(|dir| dir.is_dir()) };
    let existing = existing.ok_or(io::ErrorKind::NotFound)?;
    Ok((existing.canonicalize()?, path.strip_prefix(existing).map_err(io::Error::other)?))
}

fn check_hides_nothing(path: &Path, scratch: &Path) -> io::Result<()> {
    let own = [scratch.to_owned(), env::temp_dir()].into_iter().chain(env::home_dir());
    let mut needed = own.chain(SYSTEM_DIRS.map(PathBuf::from)).filter_map(|dir| dir.canonicalize().ok());
    match needed.find(|dir| dir.starts_with(path)) {
        Some(hidden) => Err(io::Error::other(format!("that would hide {}, which the worker needs", hidden.display()))),
        None => Ok(()),
    }
}

/// Why this process cannot build views, if so. The first call tries a real mount, because Ubuntu allows creating the
/// namespaces but denies mounting in them.
pub fn unavailable_reason() -> Option<&'static str> {
    static PROBED: LazyLock<Option<String>> = LazyLock::new(|| {
        if env::var_os(OFF_VARIABLE).is_some_and(|value| !value.is_empty() && value != "0") {
            return Some(format!("{OFF_VARIABLE} is set"));
        }
        probe().err().map(|error| error.to_string())
    });
    PROBED.as_deref()
}

#[cfg(target_os = "linux")]
fn probe() -> io::Result<()> {
    use crate::tree::{ProcessTree, TreeOptions};

    let scratch = tempfile::tempdir()?;
    let path = tempfile::tempdir_in(&scratch)?;
    let view = View::new(path.path(), path.path(), &[], scratch.path())?;
    // The view is built first, so the program need not exist.
    let command = std::process::Command::new(path.path().join("none"));
    let options = TreeOptions::with_grace(std::time::Duration::ZERO);
    let (_tree, waiter) = ProcessTree::spawn_with(None, Some(&view), None, &command, [None, None, None], options)?;
    match waiter.wait() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(io::Error::other("the process that mounts it has exited unexpectedly")),
    }
}

#[cfg(not(target_os = "linux"))]
fn probe() -> io::Result<()> {
    Err(io::Error::other("only Linux has mount namespaces"))
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_view_hides_nothing_that_the_worker_needs() {
        let top = tempfile::tempdir().unwrap();
        let scratch = top.path().join("study/state");
        fs::create_dir_all(&scratch).unwrap();
        let plan = |path: &Path| View::new(path, &scratch, &[], &scratch).map(drop).map_err(|it| it.to_string());
        assert!(plan(&top.path().join("study")).unwrap_err().contains("would hide"));
        for path in ["/", "/usr", "C:\\study", "/none/../usr"] {
            assert!(plan(path.as_ref()).is_err(), "{path}");
        }
        assert_eq!(plan(&top.path().join("study/other")), Ok(()));
    }

    #[test]
    fn only_what_the_command_adds_to_a_stand_in_is_new() {
        let top = tempfile::tempdir().unwrap();
        fs::write(top.path().join("sibling"), "").unwrap();
        let view = View::new(&top.path().join("work/my study"), top.path(), &[], top.path()).unwrap();
        assert_eq!(view.new_entries(), []);
        let StandInSpec { dir, real, .. } = view.spec.stand_ins[0].clone();
        assert!(dir.join("sibling").is_file());
        for name in [".cache", "far", "work/near"] {
            fs::write(dir.join(name), "").unwrap();
        }
        assert_eq!(view.new_entries(), ["far", "work/near"].map(|name| (real.join(name), dir.join(name))));

        drop(view);
        fs::remove_file(top.path().join("sibling")).unwrap();
        fs::create_dir(top.path().join("sibling")).unwrap();
        let next = View::new(&top.path().join("work/my study"), top.path(), &[], top.path()).unwrap();
        assert_eq!(next.new_entries(), []);
        assert!(dir.join("sibling").is_dir() && !dir.join(".cache").exists());
    }

    #[test]
    fn places_share_the_stand_in_of_their_directory_and_nested_ones_need_none() {
        let top = tempfile::tempdir().unwrap();
        let top = &top.path().canonicalize().unwrap();
        fs::write(top.join("old.txt"), "old").unwrap();
        let places = [
            ("home", Shown::Directory("/a".into())),
            ("home/tool", Shown::File("/b".into())),
            ("data/x", Shown::File("/c".into())),
            ("old.txt", Shown::Vacant),
        ];
        let places = BTreeMap::from(places.map(|(name, shown)| (top.join(name), shown)));
        let view = View::of_places(&places, Some(&top.join("home/study")), top).unwrap();
        let [StandInSpec { dir, .. }] = &view.spec.stand_ins[..] else { panic!("{:?}", view.spec) };
        assert!(dir.join("data/x").is_file() && dir.join("home").is_dir() && !dir.join("home/study").exists());
        assert_eq!((view.backing_of(&top.join("old.txt")), view.new_entries()), (Some(dir.join("old.txt")), vec![]));
        assert!(!dir.join("old.txt").exists());
    }
}
