//! Shows a directory to a process tree at another path, through a mount namespace. Linux only.
//!
//! A [`View`] is planned by the tree's owner, and mounted by its watchdog. The user id does not change. If the path does
//! not exist, a *stand-in* takes the place of the deepest directory above it that does. The stand-in has the missing
//! directories, and a mount for each entry of the real one.
//!
//! A [`ViewError`] means that the command has not started.

#[cfg(unix)]
#[cfg_attr(not(target_os = "linux"), path = "unsupported.rs")]
pub(crate) mod mounts;
mod stand_in;

use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fmt, io};

use serde::{Deserialize, Serialize};

use self::stand_in::StandIn;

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

/// What a watchdog mounts. All paths are UTF-8.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ViewSpec {
    /// Where the tree sees `source`, without symlinks.
    path: PathBuf,
    source: PathBuf,
    /// The entries of the real `path` that stay visible, relative to it. `source` must have a mount point for each.
    kept: Vec<PathBuf>,
    /// A stand-in, and the directory that it replaces.
    stand_in: Option<(PathBuf, PathBuf)>,
}

/// The plan of a view. Drop it when its tree has ended.
pub struct View {
    spec: ViewSpec,
    stand_in: Option<StandIn>,
}

impl View {
    /// Plans to show `source` at `path`, apart from the entries `kept`. A stand-in is created in `scratch`.
    ///
    /// # Errors
    /// If `path` is not a plain absolute path, or the view would hide `scratch` or something that every command needs.
    pub fn new(path: &Path, source: &Path, kept: &[PathBuf], scratch: &Path) -> io::Result<View> {
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("it is not an absolute path on this system"));
        }
        let existing = path.ancestors().find(|dir| dir.is_dir()).ok_or(io::ErrorKind::NotFound)?;
        let missing = path.strip_prefix(existing).map_err(io::Error::other)?;
        let above = existing.canonicalize()?;
        let path = PathBuf::from_iter(above.iter().chain(missing));
        let mut stand_in = None;
        if missing.as_os_str().is_empty() {
            let own = [scratch.to_owned(), env::temp_dir()].into_iter().chain(env::home_dir());
            let mut needed = own.chain(SYSTEM_DIRS.map(PathBuf::from)).filter_map(|dir| dir.canonicalize().ok());
            if let Some(hidden) = needed.find(|dir| dir.starts_with(&path)) {
                return Err(io::Error::other(format!("that would hide {}, which the worker needs", hidden.display())));
            }
        } else {
            stand_in = Some(StandIn::new(&above, missing, scratch)?);
        }
        let spec = ViewSpec {
            path,
            source: PathBuf::new(),
            kept: Vec::new(),
            stand_in: stand_in.as_ref().map(|stand_in| (stand_in.dir().to_owned(), above)),
        };
        let mut view = View { spec, stand_in };
        view.set_source(source, kept)?;
        Ok(view)
    }

    /// Changes what is shown. A running tree sees that after `ProcessTree::update_view`.
    pub fn set_source(&mut self, source: &Path, kept: &[PathBuf]) -> io::Result<()> {
        source.clone_into(&mut self.spec.source);
        kept.clone_into(&mut self.spec.kept);
        let ViewSpec { path, source, kept, stand_in } = &self.spec;
        let mut all = [path, source].into_iter().chain(kept).chain(stand_in.iter().map(|(dir, _)| dir));
        match all.find(|path| path.to_str().is_none()) {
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

    /// The entries that the tree has created in a stand-in, which vanish with the view. Each comes with the number of
    /// `..` that lead from the shown directory to its own.
    pub fn new_entries(&self) -> Vec<(usize, PathBuf)> {
        self.stand_in.as_ref().map(StandIn::new_entries).unwrap_or_default()
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.stand_in.take().into_iter().for_each(StandIn::recycle);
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

/// Takes `SCRATCH [PATH SOURCE]... -- COMMAND...`, builds these views, and becomes the command, in the last `PATH`. The
/// caller deletes `SCRATCH` afterwards. Returns only on failure.
#[cfg(unix)]
pub(crate) fn exec_in_views(arguments: &[std::ffi::OsString]) -> io::Result<()> {
    let mut parts = arguments.splitn(2, |word| word == "--");
    let (Some([scratch, pairs @ ..]), Some([program, arguments @ ..])) = (parts.next(), parts.next()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let mut command = std::process::Command::new(program);
    for [path, source] in pairs.as_chunks().0 {
        // Deleting a stand-in from inside the namespace would delete the real files that are mounted in it.
        let view = std::mem::ManuallyDrop::new(View::new(path.as_ref(), source.as_ref(), &[], scratch.as_ref())?);
        mounts::enter(view.spec())?;
        command.current_dir(path);
    }
    Err(std::os::unix::process::CommandExt::exec(command.args(arguments)))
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
        let (dir, _) = view.spec.stand_in.clone().unwrap();
        assert!(dir.join("sibling").is_file());
        for name in [".cache", "far", "work/near"] {
            fs::write(dir.join(name), "").unwrap();
        }
        assert_eq!(view.new_entries(), [(1, dir.join("work/near")), (2, dir.join("far"))]);

        drop(view);
        fs::remove_file(top.path().join("sibling")).unwrap();
        fs::create_dir(top.path().join("sibling")).unwrap();
        let next = View::new(&top.path().join("work/my study"), top.path(), &[], top.path()).unwrap();
        assert_eq!(next.new_entries(), []);
        assert!(dir.join("sibling").is_dir() && !dir.join(".cache").exists());
    }
}
