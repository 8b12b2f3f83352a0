//! Finds, creates and locks the state directory of one node.
//!
//! A directory's *mark* is the file that shows other machines that the directory is in use; see `in_use_mark`.
//!
//! The operator selects the directory by `--data-dir` and the port (for a worker, the name). The search under the
//! base directory takes the first match:
//!
//! 1. The directory with this machine and address in its name.
//! 2. The base directory itself, if it is a state directory. This lets the operator specify one directly.
//! 3. The only other unused directory for this port or name. It is renamed for this machine and address. If
//!    there are several, none is opened: [`StateError::Several`].
//! 4. A new directory, unless another machine uses a matching one: [`StateError::InUseElsewhere`].

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::dir_names::{self, Owner};
use super::in_use_mark::{self, InUseMark, MARK};
use super::{DataDir, Keyring, StateError};

/// The lock file. Never deleted: otherwise one process could hold a lock on the deleted file while another locks a
/// new one.
const LOCK: &str = "lock";

/// Upper limit for reading the lock file, which holds a pid and a time.
const MAX_LOCK_BYTES: u64 = 256;

/// The maximum number of unnamed workers on one machine. More would suggest that a script is starting them in a loop.
const MAX_NAMELESS: u32 = 1024;

/// How long to wait for a lock. Another node that is starting may hold it for a moment, while it checks whether the
/// directory is in use.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// The state directory of one node, locked for as long as this value lives.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    moved_from: Option<PathBuf>,
    unused: Vec<PathBuf>,
    /// `None` unless the directory is encrypted and its keyring has been opened. Declared before `_lock`, so that it is
    /// dropped first and stops writing before the file lock is released.
    pub(super) keyring: Option<Keyring>,
    /// The heartbeat file that shows other machines that the directory is in use. Declared before `_lock`, so that it
    /// is dropped first and records `stopped` before the lock is released.
    mark: InUseMark,
    /// Kept open to hold the lock; closing the file releases it.
    _lock: File,
}

impl StateDir {
    /// Finds or creates the directory under `base` of the master that listens at `bind`, and locks it.
    ///
    /// # Errors
    /// The errors of [`StateDir::find`].
    pub fn open(base: &Path, bind: SocketAddr) -> Result<StateDir, StateError> {
        StateDir::find(base, Owner::Master(bind))
    }

    /// Finds or creates the directory under `base` of a worker, and locks it. A worker without a name gets the first
    /// directory that no other such worker holds, so that after a restart the second worker gets the second directory
    /// again.
    ///
    /// # Errors
    /// The errors of [`StateDir::find`].
    pub fn open_worker(base: &Path, name: Option<&str>) -> Result<StateDir, StateError> {
        StateDir::find(base, name.map_or(Owner::NamelessWorker, Owner::Worker))
    }

    /// Finds or creates the directory of `owner` under `base`, and locks it.
    ///
    /// # Errors
    /// - [`StateError::InUse`]: another node uses it, or 1024 workers without a name are running.
    /// - [`StateError::InUseElsewhere`]: a node on another machine uses it.
    /// - [`StateError::Several`]: several directories match.
    /// - [`StateError::Io`]: the system reported an error.
    ///
    /// After an error nothing is changed, except that an empty directory may have been created.
    pub fn find(base: &Path, owner: Owner<'_>) -> Result<StateDir, StateError> {
        let machine = dir_names::machine_name();
        check_base(base)?;
        match owner {
            Owner::NamelessWorker => StateDir::find_nameless(base, &machine),
            _ => StateDir::find_unique(base, owner, &machine),
        }
    }

    /// Like [`StateDir::find`], but uses `base` itself if it is an emptied or damaged state directory.
    pub fn find_for_restore(base: &Path, owner: Owner<'_>) -> Result<StateDir, StateError> {
        if base.join(LOCK).exists() { StateDir::lock(base, LOCK_TIMEOUT) } else { StateDir::find(base, owner) }
    }

    /// Locks `base` if it is a master's state directory, and otherwise the only such directory under it. Returns `None`
    /// if there is none.
    ///
    /// # Errors
    /// The errors of [`StateDir::find`].
    pub fn find_only_master(base: &Path) -> Result<Option<StateDir>, StateError> {
        let dirs =
            if base.join(super::jobs::JOBS).exists() { vec![base.to_owned()] } else { dir_names::master_dirs(base) };
        match dirs.as_slice() {
            [] => Ok(None),
            [only] => StateDir::lock(only, LOCK_TIMEOUT).map(Some),
            _ => Err(StateError::Several { dirs }),
        }
    }

    /// Finds the directory of a master or of a worker with a name.
    fn find_unique(base: &Path, owner: Owner<'_>, machine: &str) -> Result<StateDir, StateError> {
        let own = base.join(owner.directory(machine, 1));
        if dir_names::holds_state(&own) {
            let is_known = own.join(MARK).exists();
            let mut dir = StateDir::lock(&own, LOCK_TIMEOUT)?;
            // Collect the other matching directories, to report them to the operator. Skip one if both it and this
            // directory already have an in-use mark, because the operator has then used both on purpose.
            let others =
                dir_names::dirs_of_owner(base, owner).into_iter().filter(|path| !is_known || !path.join(MARK).exists());
            dir.unused = others.filter(|path| !is_same(path, &own) && is_free(path)).collect();
            return Ok(dir);
        }
        if owner.is_state_dir(base) {
            return StateDir::lock(base, LOCK_TIMEOUT);
        }
        let (free, used): (Vec<PathBuf>, Vec<PathBuf>) =
            dir_names::dirs_of_owner(base, owner).into_iter().partition(|path| is_free(path));
        match free.as_slice() {
            [] => {}
            [only] => return StateDir::lock(only, LOCK_TIMEOUT).map(|dir| dir.renamed(own)),
            _ => return Err(StateError::Several { dirs: free }),
        }
        // Only use by another machine is an error. A node on this machine with the same port number must listen on
        // another address, so it is a different node with its own state.
        if let Some(dir) = used.iter().find(|path| !dir_names::belongs_to_machine(path, machine)) {
            return Err(StateError::InUseElsewhere { dir: dir.clone(), machine: in_use_mark::machine(dir) });
        }
        for dir in &used {
            let dir = dir.display();
            log::warn!(
                "state: starting with empty state, because {dir} is in use by another node with this port on this machine"
            );
        }
        let unused = match owner {
            Owner::Master(_) => dir_names::master_dirs(base).into_iter().filter(|path| is_free(path)).collect(),
            _ => Vec::new(),
        };
        Ok(StateDir { unused, ..StateDir::create(&own)? })
    }

    /// Finds the first unused directory for a worker without a name. These directories hold only a worker's id, so any
    /// of them will do.
    fn find_nameless(base: &Path, machine: &str) -> Result<StateDir, StateError> {
        let owner = Owner::NamelessWorker;
        if owner.is_state_dir(base) {
            return StateDir::lock(base, LOCK_TIMEOUT);
        }
        let mut number = 1;
        loop {
            let own = base.join(owner.directory(machine, number));
            let outcome = match dir_names::holds_state(&own) {
                true => StateDir::lock(&own, Duration::ZERO),
                false => {
                    let mut others = dir_names::dirs_of_owner(base, owner).into_iter();
                    match others.find_map(|path| StateDir::lock(&path, Duration::ZERO).ok()) {
                        Some(dir) => return Ok(dir.renamed(own)),
                        None => StateDir::create(&own),
                    }
                }
            };
            match outcome {
                Err(StateError::InUse { .. } | StateError::InUseElsewhere { .. }) if number < MAX_NAMELESS => {
                    number += 1
                }
                outcome => return outcome,
            }
        }
    }

    /// Renames each directory under `base` that matches `owner` but was last used on another machine or address, so
    /// that `--fresh` can start a new one. Returns the new names.
    pub fn set_aside(base: &Path, owner: Owner<'_>) -> Result<Vec<PathBuf>, StateError> {
        let own = base.join(owner.directory(&dir_names::machine_name(), 1));
        if matches!(owner, Owner::NamelessWorker) || dir_names::holds_state(&own) || owner.is_state_dir(base) {
            return Ok(Vec::new());
        }
        let mut aside = Vec::new();
        for path in dir_names::dirs_of_owner(base, owner) {
            let mut dir = match StateDir::lock(&path, LOCK_TIMEOUT) {
                Err(StateError::InUse { .. } | StateError::InUseElsewhere { .. }) => continue,
                outcome => outcome?,
            };
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let unused = crate::disk::unused_path(|number| path.with_file_name(format!("{name}.old{number}")));
            dir.move_to(unused.clone()).map_err(io_error("rename", &path))?;
            aside.push(unused);
        }
        Ok(aside)
    }

    fn create(path: &Path) -> Result<StateDir, StateError> {
        mutirao_os::create_dir(path).map_err(io_error("make the directory", path))?;
        StateDir::lock(path, LOCK_TIMEOUT)
    }

    /// Locks an existing directory and writes this node's mark into it.
    fn lock(path: &Path, timeout: Duration) -> Result<StateDir, StateError> {
        let lock_path = path.join(LOCK);
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path)
            .map_err(io_error("open", &lock_path))?;
        let end = Instant::now() + timeout;
        loop {
            match lock.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) if Instant::now() < end => std::thread::sleep(LOCK_TIMEOUT / 20),
                Err(TryLockError::WouldBlock) => {
                    let dir = path.to_owned();
                    return Err(match in_use_mark::other_machine(path) {
                        Some(machine) => StateError::InUseElsewhere { dir, machine: Some(machine) },
                        None => StateError::InUse { dir, pid: lock_holder_pid(&lock) },
                    });
                }
                Err(TryLockError::Error(error)) => return Err(io_error("lock", &lock_path)(error)),
            }
        }
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let note = format!("pid {}\nstarted {started}\n", std::process::id());
        lock.set_len(0).and_then(|()| lock.write_all(note.as_bytes())).map_err(io_error("write", &lock_path))?;
        let now = lock.metadata().and_then(|data| data.modified()).unwrap_or_else(|_| SystemTime::now());
        let in_use = |machine| StateError::InUseElsewhere { dir: path.to_owned(), machine: Some(machine) };
        let mark = InUseMark::claim(path, now).map_err(in_use)?;
        Ok(StateDir { path: path.to_owned(), moved_from: None, unused: Vec::new(), keyring: None, mark, _lock: lock })
    }

    /// Renames the directory for this machine and address, so that the node finds it first even if another one for its
    /// port appears. If that fails, the old name stays in use.
    fn renamed(mut self, name: PathBuf) -> StateDir {
        if let Err(error) = self.move_to(name) {
            log::debug!(
                "state: cannot rename {}: {error}; using the directory under its old name",
                self.path.display()
            );
        }
        self
    }

    fn move_to(&mut self, name: PathBuf) -> io::Result<()> {
        fs::rename(&self.path, &name)?;
        self.mark.set_dir(&name);
        self.moved_from = Some(std::mem::replace(&mut self.path, name));
        self.path.parent().map_or(Ok(()), mutirao_os::sync_dir)
    }

    /// Starts renewing the heartbeat file that shows other machines that the directory is in use. If another machine
    /// still takes over, for example while this one is suspended, `lost` is called on a separate thread. The node must
    /// then exit immediately without writing anything.
    pub fn keep_marked(&mut self, lost: impl FnOnce(StateError) + Send + 'static) -> Result<(), StateError> {
        let dir = self.path.clone();
        let lost = move |machine| lost(StateError::InUseElsewhere { dir, machine: Some(machine) });
        self.mark.start_renewal(lost).map_err(io_error("start a thread for", &self.path))
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory together with the cipher for its data.
    pub fn dir(&self) -> DataDir {
        DataDir { path: self.path.clone(), cipher: self.keyring.as_ref().map(Keyring::cipher).unwrap_or_default() }
    }

    /// The earlier path, if the directory was renamed when it was opened.
    pub fn moved_from(&self) -> Option<&Path> {
        self.moved_from.as_deref()
    }

    /// Other unused state directories that the operator may have meant: those for the same port or name. If this
    /// directory is new, the list also includes those of masters on other ports.
    pub fn unused(&self) -> &[PathBuf] {
        &self.unused
    }

    /// Time since the last write to the directory; `None` if it is empty. Zero if the clock was set back since.
    pub fn age(&self) -> Option<Duration> {
        age(&self.path)
    }
}

/// Time since the last write to the state in `dir`; `None` if there is none. Zero if the clock was set back since.
pub fn age(dir: &Path) -> Option<Duration> {
    let logs = [super::group::GROUP, super::jobs::JOBS, super::values::VALUES]
        .into_iter()
        .flat_map(|log| fs::read_dir(dir.join(log)));
    let logs = logs.flatten().flatten().map(|entry| entry.path());
    let files = super::identity::FILES.iter().map(|name| dir.join(name)).chain(logs);
    let newest = files.filter_map(|file| fs::metadata(file).and_then(|data| data.modified()).ok()).max()?;
    Some(SystemTime::now().duration_since(newest).unwrap_or_default())
}

/// Whether no node on this machine uses the directory. A directory that cannot be opened counts as free: opening it
/// will report why.
fn is_free(dir: &Path) -> bool {
    let lock = OpenOptions::new().read(true).write(true).open(dir.join(LOCK));
    lock.map_or(true, |lock| !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

fn is_same(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Checks that `base` can contain directories, to give a clearer error than the OS would.
fn check_base(base: &Path) -> Result<(), StateError> {
    let what = match fs::metadata(base) {
        Ok(data) if !data.is_dir() => "the path is a file; expected a directory",
        // Test specifically for a dangling symlink. Anything else at this path may be the directory itself, just
        // created by another node that is starting.
        Err(error) if error.kind() == io::ErrorKind::NotFound && base.is_symlink() => {
            "the path is a link to a location that does not exist, such as a disk that is not mounted"
        }
        _ => return Ok(()),
    };
    Err(io_error("use", base)(io::Error::other(what)))
}

/// The default base directory: `$XDG_STATE_HOME/mutirao` or `~/.local/state/mutirao` on Unix,
/// `~/Library/Application Support/mutirao` on macOS, `%LOCALAPPDATA%\mutirao` on Windows.
pub fn default_base() -> Result<PathBuf, StateError> {
    mutirao_os::state_directory().map_err(|error| StateError::NoHome { missing: error.0 })
}

fn lock_holder_pid(mut lock: &File) -> Option<u32> {
    let mut note = String::new();
    lock.take(MAX_LOCK_BYTES).read_to_string(&mut note).ok()?;
    lock.flush().ok()?;
    note.lines().next()?.strip_prefix("pid ")?.parse().ok()
}

/// Converts a system error into [`StateError::Io`].
pub(super) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |error| StateError::Io { action, path, error }
}

/// Converts an error from reading a file that may be encrypted. The result is [`StateError::Damaged`] if the data fails
/// authentication.
pub(super) fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> StateError {
    move |error| match error.kind() {
        io::ErrorKind::InvalidData => StateError::Damaged { file: path.to_owned(), what: error.to_string() },
        _ => io_error("read", path)(error),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const BIND: &str = "127.0.0.1:9101";

    fn open(base: &Path, bind: &str) -> Result<StateDir, StateError> {
        StateDir::open(base, bind.parse().unwrap())
    }

    /// A state directory without a mark.
    fn old_state_dir(base: &Path, name: &str) -> PathBuf {
        let path = base.join(name);
        fs::create_dir(&path).unwrap();
        fs::write(path.join("identity.json"), name).unwrap();
        fs::write(path.join("boot.json"), "").unwrap();
        path
    }

    /// Reads the identity file that `old_state_dir` wrote.
    fn content(dir: &StateDir) -> String {
        fs::read_to_string(dir.path().join("identity.json")).unwrap()
    }

    #[test]
    fn a_directory_is_held_by_one_node_and_free_after_it() {
        let base = tempfile::tempdir().unwrap();
        let first = open(base.path(), BIND).unwrap();
        let error = open(base.path(), BIND).unwrap_err();
        let pid = std::process::id();
        assert!(matches!(error, StateError::InUse { pid: Some(p), .. } if p == pid), "{error:?}");
        assert!(error.to_string().starts_with(&format!("state in use by another process (pid {pid}): ")));
        drop(first);
        open(base.path(), BIND).unwrap();
    }

    #[test]
    fn state_is_found_whatever_machine_and_address_it_was_written_under() {
        let base = tempfile::tempdir().unwrap();
        let left = old_state_dir(base.path(), "11111111-172.17.0.2-9101");
        old_state_dir(base.path(), "11111111-172.17.0.2-9102");
        let dir = open(base.path(), BIND).unwrap();
        assert_eq!((content(&dir).as_str(), dir.moved_from()), ("11111111-172.17.0.2-9101", Some(left.as_path())));
        let name = Owner::Master(BIND.parse().unwrap()).directory(&dir_names::machine_name(), 1);
        assert_eq!(dir.path(), base.path().join(name));
        drop(dir);
        let dir = open(base.path(), "[::1]:9101").unwrap();
        assert_eq!(content(&dir), "11111111-172.17.0.2-9101");
    }

    #[test]
    fn several_matching_directories_are_an_error_and_nothing_changes() {
        let base = tempfile::tempdir().unwrap();
        let one = old_state_dir(base.path(), "11111111-10.0.0.1-9101");
        let other = old_state_dir(base.path(), "22222222-10.0.0.1-9101");
        let error = open(base.path(), BIND).unwrap_err();
        assert!(matches!(&error, StateError::Several { dirs } if *dirs == [one.clone(), other.clone()]), "{error:?}");
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 2);
        // The operator selects one directory explicitly.
        let chosen = open(&other, BIND).unwrap();
        assert_eq!(chosen.path(), other);
        // Now only one matching directory is unused.
        assert_eq!(content(&open(base.path(), BIND).unwrap()), "11111111-10.0.0.1-9101");
    }

    #[test]
    fn the_directory_of_this_machine_and_address_comes_first_and_others_are_reported_once() {
        let base = tempfile::tempdir().unwrap();
        let own = Owner::Master(BIND.parse().unwrap()).directory(&dir_names::machine_name(), 1);
        old_state_dir(base.path(), &own);
        let other = old_state_dir(base.path(), "11111111-10.0.0.1-9101");
        let dir = open(base.path(), BIND).unwrap();
        assert_eq!((content(&dir), dir.unused()), (own.clone(), [other.clone()].as_slice()));
        drop(dir);
        assert_eq!(
            open(base.path(), BIND).unwrap().unused(),
            std::slice::from_ref(&other),
            "nobody has ever opened it"
        );
        drop(open(&other, BIND).unwrap());
        assert_eq!(open(base.path(), BIND).unwrap().unused(), [] as [PathBuf; 0], "both are wanted");
    }

    #[test]
    fn two_masters_on_one_port_of_two_addresses_have_a_directory_each() {
        let base = tempfile::tempdir().unwrap();
        let ids = |dirs: [&StateDir; 2]| dirs.map(|dir| dir.identity().unwrap().unwrap());
        let one = open(base.path(), BIND).unwrap();
        let two = open(base.path(), "127.0.0.2:9101").unwrap();
        let before = [one.create_identity().unwrap(), two.create_identity().unwrap()];
        drop((one, two));
        let two = open(base.path(), "127.0.0.2:9101").unwrap();
        let one = open(base.path(), BIND).unwrap();
        assert_eq!(ids([&one, &two]), before);
    }

    #[test]
    fn a_directory_that_another_machine_uses_is_refused_by_its_name() {
        let base = tempfile::tempdir().unwrap();
        let left = old_state_dir(base.path(), "11111111-10.0.0.1-9101");
        let lock = File::create(left.join(LOCK)).unwrap();
        lock.lock().unwrap();
        let error = open(base.path(), BIND).unwrap_err();
        assert!(matches!(&error, StateError::InUseElsewhere { dir, .. } if *dir == left), "{error:?}");
        drop(lock);
        // Clones of a virtual machine have the same machine id, and may have the same address in separate networks.
        // They then choose the same directory, and only the in-use mark reveals the conflict.
        let dir = open(base.path(), BIND).unwrap();
        dir.create_identity().unwrap();
        fs::write(dir.path().join(MARK), "running 0000000007 5f3d8c1e another-boot lab-2\n").unwrap();
        let error = open(base.path(), BIND).unwrap_err();
        assert!(error.to_string().starts_with("state in use on another machine (lab-2): "), "{error}");
    }

    #[test]
    fn a_new_directory_reports_unused_ones_of_other_ports() {
        let base = tempfile::tempdir().unwrap();
        let other = old_state_dir(base.path(), "11111111-10.0.0.1-9102");
        let dir = open(base.path(), BIND).unwrap();
        assert_eq!((dir.age(), dir.unused()), (None, [other].as_slice()));
    }

    #[test]
    fn fresh_sets_aside_directories_of_other_machines() {
        let base = tempfile::tempdir().unwrap();
        old_state_dir(base.path(), "11111111-10.0.0.1-9101");
        old_state_dir(base.path(), "22222222-10.0.0.1-9101");
        let owner = Owner::Master(BIND.parse().unwrap());
        let aside = StateDir::set_aside(base.path(), owner).unwrap();
        assert_eq!(aside.len(), 2);
        let new = open(base.path(), BIND).unwrap();
        assert_eq!((new.age(), new.identity().unwrap()), (None, None));
        new.create_identity().unwrap();
        drop(new);
        assert_eq!(StateDir::set_aside(base.path(), owner).unwrap(), [] as [PathBuf; 0], "its own is discarded");
        assert_eq!(fs::read_to_string(aside[0].join("identity.json")).unwrap(), "11111111-10.0.0.1-9101");
    }

    #[test]
    fn a_worker_has_the_directory_of_its_name_or_the_first_free_one() {
        let base = tempfile::tempdir().unwrap();
        let open = |name| {
            let dir = StateDir::open_worker(base.path(), name).unwrap();
            dir.identity().unwrap().map_or_else(|| dir.create_identity().map(drop).unwrap(), drop);
            dir
        };
        let first = open(None);
        let second = open(None);
        let path = second.path().to_owned();
        assert!(path.to_string_lossy().ends_with("-worker-2"), "{}", path.display());
        drop(second);
        assert_eq!(open(None).path(), path, "the second is again the second");
        let named = open(Some("1"));
        assert_ne!(named.path(), first.path(), "a number is a name like others");
        assert!(matches!(StateDir::open_worker(base.path(), Some("1")), Err(StateError::InUse { .. })));
    }

    #[test]
    fn workers_find_what_they_wrote_on_another_machine() {
        let base = tempfile::tempdir().unwrap();
        let named = Owner::Worker("w").directory("another machine", 1);
        for name in [&named, "11111111-worker-1", "11111111-worker-2"] {
            fs::create_dir(base.path().join(name)).unwrap();
            fs::write(base.path().join(name).join("identity.json"), name).unwrap();
        }
        let open = |name| StateDir::open_worker(base.path(), name).unwrap();
        assert_eq!(content(&open(Some("w"))), named);
        let first = open(None);
        let second = open(None);
        assert_eq!([content(&first), content(&second)], ["11111111-worker-1", "11111111-worker-2"]);
        assert_eq!(open(None).age(), None, "the third is new");
    }

    #[test]
    fn an_unusable_base_is_reported_with_its_path() {
        let base = tempfile::tempdir().unwrap();
        let file = base.path().join("file");
        fs::write(&file, "").unwrap();
        let error = open(&file, BIND).unwrap_err().to_string();
        assert!(error.contains("file: the path is a file") && error.contains("--data-dir"), "{error}");
        #[cfg(unix)]
        {
            let link = base.path().join("link");
            std::os::unix::fs::symlink(base.path().join("nowhere"), &link).unwrap();
            let error = open(&link, BIND).unwrap_err().to_string();
            assert!(error.contains("not mounted"), "{error}");
        }
    }

    #[test]
    fn a_missing_home_is_named_with_a_remedy() {
        let error = StateError::NoHome { missing: "LOCALAPPDATA" }.to_string();
        assert!(error.contains("LOCALAPPDATA") && error.contains("--ephemeral"), "{error}");
    }

    #[test]
    fn age_is_that_of_the_newest_file_of_the_state() {
        let base = tempfile::tempdir().unwrap();
        let dir = open(base.path(), BIND).unwrap();
        assert_eq!(dir.age(), None);
        let past = |path: &Path, hours: u64| {
            fs::write(path, "x").unwrap();
            let time = SystemTime::now() - Duration::from_secs(hours * 3600);
            File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
        };
        past(&dir.path().join("identity.json"), 5);
        fs::create_dir(dir.path().join("jobs")).unwrap();
        past(&dir.path().join("jobs").join("jobs-00000001.log"), 2);
        let age = dir.age().unwrap();
        assert!(age >= Duration::from_secs(7199) && age < Duration::from_secs(7300), "{age:?}");
    }
}
