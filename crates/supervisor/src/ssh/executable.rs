//! Decides whether the executable that a host has may be replaced, and replaces it.
//!
//! The new file is written beside the old one, tested, and then renamed, so running processes keep the old one. After an
//! error, nothing has changed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_auth::nonce;
use mutirao_lab::LabResult;
use mutirao_lab::contacts::VERSION;
use mutirao_lab::home::LabHome;
use mutirao_os::CommitMode;

use crate::machine::MachineConfig;
use crate::readiness;

/// Begins the name of a replaced executable that other hosts may still be running.
const KEPT_PREFIX: &str = ".mutirao-old-";

/// The commands that succeed if a system package owns the path that follows.
const PACKAGE_QUERIES: [[&str; 3]; 4] =
    [["dpkg", "dpkg-query", "-S"], ["rpm", "rpm", "-qf"], ["pacman", "pacman", "-Qo"], ["pkg", "pkg", "which"]];

/// How an installed executable compares with the new one.
#[derive(Debug, PartialEq)]
pub(super) enum Installed {
    /// It is missing, older, or another build of the same version.
    Replaceable,
    /// It is this executable, or a package of the same version.
    Current,
    /// It has this newer version.
    Newer(String),
}

/// Compares the file at `path`, which is not a symbolic link, with the executable `new`. Fails if it would have to be
/// replaced, but must not be.
pub(super) fn inspect(path: &Path, new: &[u8]) -> LabResult<Installed> {
    let shown = path.display();
    if !fs::exists(path).map_err(|error| format!("cannot read {shown}: {error}"))? {
        return Ok(Installed::Replaceable);
    }
    // In a shared home directory, a file that does not run here may be what machines of another architecture use.
    let version = version_of(path)
        .map_err(|error| format!("cannot tell the version of {shown}: {error}; remove it if no machine uses it"))?;
    if is_newer(&version, VERSION) {
        return Ok(Installed::Newer(version));
    }
    if fs::metadata(path)?.len() == new.len() as u64 && fs::read(path).is_ok_and(|bytes| bytes == new) {
        return Ok(Installed::Current);
    }
    match package_manager(path) {
        None => Ok(Installed::Replaceable),
        Some(_) if !is_newer(VERSION, &version) => Ok(Installed::Current),
        Some(manager) => Err(format!(
            "{shown} (version {version}) belongs to a package manager; upgrade it with {manager}, and then type \
             `mutirao up` there"
        ))?,
    }
}

fn version_of(path: &Path) -> LabResult<String> {
    let output = Command::new(path).arg("--version").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    match text.trim().split_once(' ') {
        Some(("mutirao" | "node", version)) if precedence(version).is_some() => Ok(version.to_owned()),
        _ => Err(format!("`--version` printed none ({})", output.status))?,
    }
}

/// A semantic version without its build metadata, which does not affect the order.
fn precedence(version: &str) -> Option<semver::Version> {
    version.split(['+', ' ']).next()?.parse().ok()
}

pub(super) fn is_newer(version: &str, other: &str) -> bool {
    precedence(version) > precedence(other)
}

/// The entries of `dir` whose names begin with `prefix`.
fn entries(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let all = dir.read_dir().into_iter().flatten().flatten();
    all.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect()
}

/// The package manager that installed this file, if any.
fn package_manager(path: &Path) -> Option<&'static str> {
    for (dir, manager) in [("/nix/store", "Nix"), ("/gnu/store", "Guix"), ("/snap", "snap")] {
        if path.starts_with(dir) {
            return Some(manager);
        }
    }
    if path.iter().any(|name| name == "Cellar") {
        return Some("Homebrew");
    }
    let prefix = path.parent()?.parent()?;
    let name = path.file_name()?.to_string_lossy();
    let lists = |file: PathBuf, entry: String| fs::read_to_string(file).is_ok_and(|text| text.contains(&entry));
    if entries(&prefix.join("conda-meta"), "mutirao-").into_iter().any(|file| lists(file, format!("bin/{name}\""))) {
        return Some("conda");
    }
    let pythons = entries(prefix, "lib").into_iter().flat_map(|dir| entries(&dir, "python"));
    let sites = pythons.flat_map(|dir| [dir.join("site-packages"), dir.join("dist-packages")]);
    if sites.flat_map(|dir| entries(&dir, "mutirao-")).any(|dir| lists(dir.join("RECORD"), format!("bin/{name},"))) {
        return Some("pip, pipx or uv");
    }
    if lists(prefix.join(".crates.toml"), format!("\"{name}\"")) {
        return Some("cargo");
    }
    let owns = |[_, program, option]: &[&str; 3]| {
        Command::new(program).arg(option).arg(path).output().is_ok_and(|output| output.status.success())
    };
    PACKAGE_QUERIES.into_iter().find(owns).map(|[manager, ..]| manager)
}

/// Puts the executable `new` at `path`, unless a concurrent run has already put it, or a newer one, there. `home` is
/// this machine's lab directory, which need not exist.
pub(super) fn install(home: &LabHome, path: &Path, new: &[u8]) -> LabResult<()> {
    let dir = path.parent().ok_or("the executable has no directory")?;
    let missing_dirs = Vec::from_iter(dir.ancestors().take_while(|dir| !dir.exists()));
    let temporary = dir.join(format!(".mutirao-new-{}", nonce()));
    let result = stage(&temporary, path, new).and_then(|()| commit(home, &temporary, path, new));
    let _: std::io::Result<()> = fs::remove_file(&temporary);
    if result.is_err() {
        let _: std::io::Result<()> = missing_dirs.into_iter().try_for_each(fs::remove_dir);
    }
    Ok(result.map_err(|error| format!("cannot install {}: {error}", path.display()))?)
}

fn stage(temporary: &Path, path: &Path, new: &[u8]) -> LabResult<()> {
    fs::create_dir_all(temporary.with_file_name(""))?;
    fs::write(temporary, new)?;
    match fs::metadata(path) {
        Ok(old) => fs::set_permissions(temporary, old.permissions())?,
        #[cfg(unix)]
        Err(_) => fs::set_permissions(temporary, std::os::unix::fs::PermissionsExt::from_mode(0o755))?,
        #[cfg(not(unix))]
        Err(_) => {}
    }
    version_of(temporary).map_err(|error| format!("it does not run there: {error}; the disk may be mounted noexec"))?;
    Ok(())
}

fn commit(home: &LabHome, temporary: &Path, path: &Path, new: &[u8]) -> LabResult<()> {
    // The lock is above the lab directory, where all machines that share the home directory find it.
    let shared = LabHome(home.0.with_file_name(""));
    shared.create()?;
    let _lock = shared.wait_for_lock("install")?;
    if inspect(path, new)? != Installed::Replaceable {
        return Ok(());
    }
    // On the file server itself, the shared home directory is local.
    if path.exists() && (mutirao_os::is_on_network(path) || !home.other_host_dirs().is_empty()) {
        keep_for_other_hosts(home, path)?;
    }
    Ok(CommitMode::DURABLE.rename(File::open(temporary)?, temporary, path)?)
}

/// Gives the old executable a second name. A file server frees a file with its last name, even while other machines run
/// it, and their nodes would crash. Earlier ones are removed once every machine has switched to the current one.
fn keep_for_other_hosts(home: &LabHome, path: &Path) -> LabResult<()> {
    let mut homes = home.other_host_dirs();
    let uses_it = |home: &&LabHome| home.load().is_ok_and(|it: MachineConfig| it.is_up && it.program == path);
    if let Some(host) = homes.iter().find(uses_it).and_then(LabHome::host)
        && is_on_sshfs(&fs::read_to_string("/proc/self/mounts").unwrap_or_default(), path)
    {
        Err(format!("{host} runs it over sshfs, and would crash; first type `mutirao down` there"))?;
    }
    // Without a shared state directory, it is unknown which other machines run the file.
    let are_all_known = home.host().is_some() || !homes.is_empty();
    homes.push(home.clone());
    let has_switched = |home: &LabHome| -> LabResult<bool> {
        let machine: MachineConfig = home.load()?;
        let is_settled = |node: &_| readiness::is_ready(home, &machine, *node).unwrap_or(false);
        Ok(!machine.is_up || machine.program != path || machine.runs(path) && machine.nodes().iter().all(is_settled))
    };
    if are_all_known && homes.iter().all(|home| has_switched(home).unwrap_or(false)) {
        for kept in entries(&path.with_file_name(""), KEPT_PREFIX) {
            let _: std::io::Result<()> = fs::remove_file(kept);
        }
    }
    let kept = path.with_file_name(format!("{KEPT_PREFIX}{}", nonce()));
    // Some file servers have no hard links. The path is then missing for a moment.
    Ok(fs::hard_link(path, &kept).or_else(|_| fs::rename(path, &kept))?)
}

/// sshfs identifies a file by its path, so a second name does not protect a running process there.
fn is_on_sshfs(mounts: &str, path: &Path) -> bool {
    let mut dirs = mounts.lines().filter_map(|line| Some(line.split_once(' ')?.1.split_once(" fuse.sshfs ")?.0));
    dirs.any(|dir| path.starts_with(dir.replace("\\040", " ")))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number_and_a_release_follows_its_candidates() {
        let ascending = ["", "0.5.0", "0.9.1", "0.10.0-rc.2", "0.10.0-rc.10", "0.10.0", "1.0.0+build-7"];
        for pair in ascending.windows(2) {
            assert!(is_newer(pair[1], pair[0]) && !is_newer(pair[0], pair[1]) && !is_newer(pair[0], pair[0]));
        }
    }

    #[test]
    fn package_managers_are_recognised_by_their_records_of_the_file() {
        for (record, text, manager) in [
            ("lib/python3.12/site-packages/mutirao-0.5.0.dist-info/RECORD", "../../../bin/mutirao,sha256=x,1", "pip"),
            ("lib64/python3.9/dist-packages/mutirao-0.5.0.dist-info/RECORD", "../../../bin/mutirao,,", "pip"),
            ("conda-meta/mutirao-0.5.0-0.json", r#"{"files": ["bin/mutirao"]}"#, "conda"),
            (".crates.toml", r#""mutirao 0.5.0 (path+file:///src)" = ["mutirao", "node"]"#, "cargo"),
        ] {
            let prefix = tempfile::tempdir().unwrap();
            let [program, record] = ["bin/mutirao", record].map(|name| prefix.path().join(name));
            fs::create_dir_all(record.parent().unwrap()).unwrap();
            fs::write(&record, "other files").unwrap();
            assert_eq!(package_manager(&program), None);
            fs::write(&record, text).unwrap();
            assert!(package_manager(&program).unwrap().starts_with(manager));
        }
        assert_eq!(package_manager("/opt/homebrew/Cellar/mutirao/0.5.0/bin/mutirao".as_ref()), Some("Homebrew"));
        assert_eq!(package_manager("/nix/store/abc-mutirao-0.5.0/bin/mutirao".as_ref()), Some("Nix"));
    }

    #[test]
    fn sshfs_is_found_among_the_mounts() {
        let mounts = "/dev/sda / ext4 rw 0 0\nana@nas:/ana /home/ana fuse.sshfs rw 0 0\nnas:/rui /home/rui nfs4 rw 0 0";
        assert!(is_on_sshfs(mounts, "/home/ana/bin/mutirao".as_ref()));
        assert!(!is_on_sshfs(mounts, "/home/rui/bin/mutirao".as_ref()));
    }

    #[test]
    fn old_executables_are_kept_while_a_machine_that_shares_them_has_not_switched() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = ["lab-a", "lab-b"].map(|name| LabHome(dir.path().join(name)));
        let program = dir.path().join("mutirao");
        fs::write(&program, "").unwrap();
        other.create().unwrap();
        for (is_up, expected) in [(true, 1), (true, 2), (false, 1)] {
            other.save(&MachineConfig { is_up, program: program.clone(), ..MachineConfig::default() }).unwrap();
            keep_for_other_hosts(&own, &program).unwrap();
            assert_eq!(entries(dir.path(), KEPT_PREFIX).len(), expected);
        }
        keep_for_other_hosts(&LabHome(dir.path().join("local/lab")), &program).unwrap();
        assert_eq!(entries(dir.path(), KEPT_PREFIX).len(), 2);
    }
}
