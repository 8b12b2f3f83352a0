//! Finds out whether the sandbox works on this machine, by running a command in it. Version numbers cannot tell,
//! because distributions backport features and containers filter system calls. Each process probes once.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{fmt, io};

use super::{PROGRAM_DIRS, private_paths, system};

/// The hint that tells an administrator how to fix [`SandboxSupport::WithoutNamespaces`].
pub const NAMESPACES_HINT: &str = "an administrator could allow this program unprivileged user namespaces: on Ubuntu \
    by an AppArmor profile with the rule `userns,`, elsewhere by the settings user.max_user_namespaces and \
    kernel.unprivileged_userns_clone, or by those of the container";

/// How well this machine supports the sandbox. The strings give the reason, and `Display` gives a full message.
#[derive(Clone, Debug)]
pub enum SandboxSupport {
    Complete,
    /// The sandbox protects the machine owner, but fewer programs work in it.
    WithoutNamespaces(String),
    /// The system lacks a feature that the sandbox needs.
    Unsupported(String),
    /// The system supports the sandbox, but the test command failed. The cause may be temporary, such as a full disk.
    Broken(String),
}

static PROBED: LazyLock<SandboxSupport> = LazyLock::new(|| {
    if let Err(why) = system::check() {
        return SandboxSupport::Unsupported(why.to_string());
    }
    let Err(why) = system::try_namespaces().and_then(|()| run_test_command(true)) else {
        return SandboxSupport::Complete;
    };
    match run_test_command(false) {
        Ok(()) => SandboxSupport::WithoutNamespaces(why.to_string()),
        Err(why) => SandboxSupport::Broken(format!("a test command failed in the sandbox ({why})")),
    }
});

impl SandboxSupport {
    /// Probes on behalf of a worker whose state and credentials are at the paths `private`. Requires watchdog
    /// processes.
    pub fn probe(private: &[PathBuf]) -> SandboxSupport {
        match private_paths(private).iter().find(|path| PROGRAM_DIRS.iter().any(|open| path.starts_with(open))) {
            Some(path) => SandboxSupport::Unsupported(format!(
                "the worker's private path {} is in a system directory, which every sandboxed command can read",
                path.display()
            )),
            None => PROBED.clone(),
        }
    }

    /// The reason why commands cannot be sandboxed at all, if any.
    pub fn unavailable_reason(&self) -> Option<&str> {
        match self {
            SandboxSupport::Complete | SandboxSupport::WithoutNamespaces(_) => None,
            SandboxSupport::Unsupported(why) | SandboxSupport::Broken(why) => Some(why),
        }
    }
}

impl fmt::Display for SandboxSupport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SandboxSupport::Complete => {
                f.write_str("this machine can run neighbours' commands in a sandbox (tested just now)")
            }
            SandboxSupport::WithoutNamespaces(why) => write!(
                f,
                "sandboxed commands have no /tmp, loopback or sessions of their own on this machine, because this \
                 account cannot create namespaces ({why}); a neighbour's jobs that need these run in that \
                 neighbour's own lab"
            ),
            SandboxSupport::Unsupported(why) => write!(
                f,
                "this machine cannot sandbox commands: {why}; neighbours' commands run here only with \
                 --lend-unconfined"
            ),
            SandboxSupport::Broken(why) => write!(f, "this machine cannot run sandboxed commands, because {why}"),
        }
    }
}

/// The reason why sandboxed commands get no namespaces. `None` if they get them, or if there is no sandbox at all.
pub fn missing_namespaces() -> Option<&'static str> {
    if let SandboxSupport::WithoutNamespaces(why) = &*PROBED { Some(why) } else { None }
}

/// Succeeds if a sandboxed shell can use its own file but cannot read a forbidden one. The shell does not run at a
/// guest's idle priority, at which it would starve on a busy machine.
#[cfg(unix)]
fn run_test_command(has_namespaces: bool) -> io::Result<()> {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;
    use std::time::Duration;

    use crate::tree::{ProcessTree, TreeOptions, spawn_small_thread};

    const SHELL: &str = "/bin/sh";
    const TIMEOUT: Duration = Duration::from_secs(30);

    let mut dirs = tempfile::Builder::new();
    dirs.prefix("mutirao-").permissions(Permissions::from_mode(0o700));
    let home = dirs.tempdir_in(super::homes_dir())?;
    let scratch = dirs.tempdir_in(super::homes_dir())?;
    let forbidden = scratch.path().join("forbidden");
    fs::write(&forbidden, "")?;
    let sandbox = super::SandboxSpec {
        home: home.path().to_owned(),
        scratch: scratch.path().to_owned(),
        writable: vec![home.path().to_owned()],
        has_namespaces,
        disk: u64::MAX,
        processes: super::SandboxLimits::default().processes,
        ..super::SandboxSpec::default()
    };
    let mut command = Command::new(SHELL);
    command.args(["-c", r#"true >own && true <own && ! (true <"$0")"#]).arg(forbidden).current_dir(&home);
    let options = TreeOptions { is_detached: true, ..TreeOptions::with_grace(Duration::ZERO) };
    let (tree, exit) = ProcessTree::spawn_with(Some(&sandbox), None, None, &command, [None, None, None], options)?;
    let waiter = spawn_small_thread("probe", || exit.wait())?;
    tree.wait(TIMEOUT);
    drop(tree);
    match waiter.join().map_err(|_| io::ErrorKind::Other)?.map(|end| end.status) {
        Ok(Some(status)) if status.success() => Ok(()),
        Ok(Some(status)) => Err(io::Error::other(status.to_string())),
        Ok(None) => Err(io::Error::other("the process that monitors the command exited unexpectedly")),
        // A minimal container has no shell. This error occurs only after all restrictions are in place, so the sandbox
        // works.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !fs::exists(SHELL)? => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(not(unix))]
fn run_test_command(_: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
