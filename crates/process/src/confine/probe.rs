//! Finds out whether the sandbox works on this machine, by running a command in it. Version numbers cannot tell,
//! because distributions backport features and containers filter system calls. Each process probes once.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{fmt, io};

use super::{PROGRAMS, private_paths, system};

/// What an administrator can do about [`Sandbox::WithoutNamespaces`].
pub const ALLOW_NAMESPACES: &str = "an administrator could allow this program unprivileged user namespaces: on Ubuntu \
    by an AppArmor profile with the rule `userns,`, elsewhere by the settings user.max_user_namespaces and \
    kernel.unprivileged_userns_clone, or by those of the container";

/// How well this machine confines commands. The strings give the reason, and `Display` gives a whole sentence.
#[derive(Clone, Debug)]
pub enum Sandbox {
    Complete,
    /// It protects the owner, but fewer programs work in it.
    WithoutNamespaces(String),
    /// The system lacks something that it needs.
    Unsupported(String),
    /// The system supports it, but the test command failed. The cause may be temporary, such as a full disk.
    Broken(String),
}

static PROBED: LazyLock<Sandbox> = LazyLock::new(|| {
    if let Err(why) = system::check() {
        return Sandbox::Unsupported(why.to_string());
    }
    let Err(why) = system::try_namespaces().and_then(|()| run_test_command(true)) else { return Sandbox::Complete };
    match run_test_command(false) {
        Ok(()) => Sandbox::WithoutNamespaces(why.to_string()),
        Err(why) => Sandbox::Broken(format!("a test command failed in the sandbox ({why})")),
    }
});

impl Sandbox {
    /// Probes for a worker whose state and credentials are at the paths `private`. It needs guard processes.
    pub fn probe(private: &[PathBuf]) -> Sandbox {
        match private_paths(private).iter().find(|path| PROGRAMS.iter().any(|open| path.starts_with(open))) {
            Some(path) => Sandbox::Unsupported(format!(
                "{} is among the system's files, which every command can read",
                path.display()
            )),
            None => PROBED.clone(),
        }
    }

    /// Why no command can be confined, if that is so.
    pub fn obstacle(&self) -> Option<&str> {
        match self {
            Sandbox::Complete | Sandbox::WithoutNamespaces(_) => None,
            Sandbox::Unsupported(why) | Sandbox::Broken(why) => Some(why),
        }
    }
}

impl fmt::Display for Sandbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Sandbox::Complete => f.write_str("this machine can run neighbours' commands confined (tested just now)"),
            Sandbox::WithoutNamespaces(why) => write!(
                f,
                "confined commands have no /tmp, loopback or sessions of their own on this machine, because this \
                 account gets no namespaces ({why}); a neighbour's jobs that need them run at home"
            ),
            Sandbox::Unsupported(why) => write!(
                f,
                "this machine cannot confine commands: {why}; those of neighbours run here only with --lend-unconfined"
            ),
            Sandbox::Broken(why) => write!(f, "this machine runs no confined commands, because {why}"),
        }
    }
}

/// Why confined commands get no namespaces. `None` if they get them, or if this machine cannot confine at all.
pub fn missing_namespaces() -> Option<&'static str> {
    if let Sandbox::WithoutNamespaces(why) = &*PROBED { Some(why) } else { None }
}

/// Succeeds if a confined shell can use a file of its own, and cannot read one of the owner. It does not get the idle
/// priority of a guest, at which it would starve on a busy machine.
#[cfg(unix)]
fn run_test_command(has_namespaces: bool) -> io::Result<()> {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;
    use std::time::Duration;

    use crate::tree::{Rules, Tree, small_thread};

    const SHELL: &str = "/bin/sh";
    const PATIENCE: Duration = Duration::from_secs(30);

    let mut dirs = tempfile::Builder::new();
    dirs.prefix("mutirao-").permissions(Permissions::from_mode(0o700));
    let home = dirs.tempdir_in(super::place_of_homes())?;
    let scratch = dirs.tempdir_in(super::place_of_homes())?;
    let forbidden = scratch.path().join("forbidden");
    fs::write(&forbidden, "")?;
    let cell = super::Cell {
        home: home.path().to_owned(),
        scratch: scratch.path().to_owned(),
        own: vec![home.path().to_owned()],
        has_namespaces,
        disk: u64::MAX,
        processes: super::Limits::default().processes,
        ..super::Cell::default()
    };
    let mut command = Command::new(SHELL);
    command.args(["-c", r#"true >own && true <own && ! (true <"$0")"#]).arg(forbidden).current_dir(&home);
    let rules = Rules { is_detached: true, ..Rules::with_grace(Duration::ZERO) };
    let (tree, ending) = Tree::spawn_in(Some(&cell), &command, [None, None, None], rules)?;
    let waiter = small_thread("probe", || ending.wait())?;
    tree.wait(PATIENCE);
    drop(tree);
    match waiter.join().map_err(|_| io::ErrorKind::Other)?.map(|end| end.status) {
        Ok(Some(status)) if status.success() => Ok(()),
        Ok(Some(status)) => Err(io::Error::other(status.to_string())),
        Ok(None) => Err(io::Error::other("its guard was lost")),
        // A minimal container has no shell, which shows only after all restrictions are in place.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !fs::exists(SHELL)? => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(not(unix))]
fn run_test_command(_: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
