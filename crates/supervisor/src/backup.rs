//! Saves a master to a backup file, and decides how a backup is restored. [`mutirao_store::backup`] has the format, and
//! restores the master's *state*: its jobs and its ledger. This module adds the files of the master's lab.
//!
//! Credentials are read from the local disk, so they cannot be fetched remotely with any token. A restore never deletes
//! anything, and can be repeated after an error. `notify` is called with each note for the user.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use mutirao_client::connection::Connection;
use mutirao_client::files::remote;
use mutirao_client::user_files::{OldVersionPolicy, UserFiles, canonical, canonical_parent};
use mutirao_lab::LabResult;
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::home::{LabFile, LabHome};
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::renewal::current_profile;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_os::{PROGRAM, sync_dir};
use mutirao_store::backup::{BackupInfo, BackupLabel, LabFiles, add_lab};
use mutirao_store::{StateError, default_base};
use mutirao_wire::quote;
use mutirao_wire::shell::shell_word;

use crate::SUPERVISOR;
use crate::machine::MachineConfig;

/// The files of the lab directory that are backed up in addition to its JSON files. All remaining files either matter
/// only while processes run, or are the user's own, such as an encryption key.
const BACKED_UP_FILES: [&str; 9] =
    ["secret", "seed", "ca.pem", "ca.key", "cert.pem", "cert.key", "token", "client.token", "answered"];

/// The files left out of a backup because they would be wrong on another machine.
const MACHINE_SPECIFIC_FILES: [&str; 2] = ["about.json", "host.json"];

/// The master of a lab on this machine.
pub struct LocalLabMaster {
    home: LabHome,
    /// The directory where the master keeps its state, or would create it.
    pub dir: PathBuf,
    has_state: bool,
}

impl LocalLabMaster {
    /// Returns `None` if this machine is not a lab master, or if its files cannot be read.
    pub fn find() -> Option<LocalLabMaster> {
        let home = LabHome::find().ok()?;
        let machine: MachineConfig = home.load().ok()?;
        (machine.exists() && machine.role == MemberRole::Master).then(|| LocalLabMaster::new(home, &machine))
    }

    fn new(home: LabHome, machine: &MachineConfig) -> LocalLabMaster {
        let state = machine.state_dir(&home, MemberRole::Master);
        let has_state = state.is_some();
        LocalLabMaster { dir: state.unwrap_or_else(|| machine.data_dir(&home, MemberRole::Master)), has_state, home }
    }

    /// Whether passing `path` as `--data-dir` would select this master's state.
    fn is_at(&self, path: &Path) -> bool {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        real(&self.dir).ancestors().take(1 + usize::from(self.has_state)).any(|dir| dir == real(path))
    }

    /// The files to back up: the lab's credentials, members and options, and its credentials for neighbours.
    fn files(&self, notify: fn(&str)) -> LabResult<LabFiles> {
        let _lock = self.home.lock_for_edit()?;
        let roster: LabRoster = self.home.load()?;
        let mut folders = vec![String::new()];
        folders.extend(roster.inviters.keys().map(|fingerprint| format!("neighbours/{fingerprint}/")));
        let mut files = LabFiles::new();
        for folder in folders.iter().filter(|folder| self.home.path(folder).exists()) {
            for entry in fs::read_dir(self.home.path(folder))? {
                let name = entry?.file_name().to_string_lossy().into_owned();
                if name.ends_with(".json") && !MACHINE_SPECIFIC_FILES.contains(&name.as_str())
                    || BACKED_UP_FILES.contains(&name.as_str())
                {
                    let path = format!("{folder}{name}");
                    files.insert(path.clone(), self.home.read(&path)?);
                }
            }
        }
        for needed in ["secret", "ca.pem", "ca.key", MemberProfile::FILE, LabRoster::FILE] {
            files.get(needed).ok_or_else(|| format!("{} is missing", self.home.path(needed).display()))?;
        }
        if roster.masters().len() > 1 {
            notify("each master keeps its own jobs, so make a backup on the other masters too");
        }
        Ok(files)
    }
}

fn is_up(home: &LabHome) -> bool {
    [SUPERVISOR, "master", "worker"].iter().any(|name| home.is_running(name))
}

/// Downloads a backup from `master` to a temporary file, verifies it, and renames it to `file`. Returns its label and
/// size in bytes. After an error, `file` is unchanged.
///
/// The backup gets the lab's credentials if `with_credentials` is set and the master is this machine's. For any other
/// master, `is_of_lab` says whether it belongs to this machine's lab.
pub fn save(
    master: &Connection,
    file: &Path,
    with_credentials: bool,
    is_of_lab: impl FnOnce() -> bool,
    notify: fn(&str),
) -> LabResult<(BackupLabel, u64)> {
    if fs::metadata(file).is_ok_and(|it| !it.is_file()) {
        Err("the path exists and is not a regular file")?;
    }
    // A name such as `/dev/stdout` stands for an open file. Replace that file, and not the system's link to it.
    let is_descriptor = file.starts_with("/dev") || file.starts_with("/proc");
    let file = &if is_descriptor { canonical(file) } else { file.to_owned() };
    let folder = file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut part = tempfile::Builder::new().prefix(".mutirao-backup-").tempfile_in(folder)?;
    remote(master, "/backup".to_owned()).stream("the backup", &mut part)?;
    part.rewind()?;
    let incomplete = |error| format!("the master sent an invalid backup: {error}; try again");
    let contents = BackupInfo::read(BufReader::new(&part)).map_err(incomplete)?;
    let label = match LocalLabMaster::find().filter(|own| contents.matches_state_dir(&own.dir)) {
        Some(own) if with_credentials => add_lab(&mut part, contents.label, &own.files(notify)?)?,
        None if !is_of_lab() => contents.label,
        _ => add_lab(&mut part, contents.label, &LabFiles::new())?,
    };
    let bytes = part.as_file().metadata()?.len();
    mutirao_os::sync_file(part.as_file())?;
    // Keep a replaced backup in the trash only until the next replacement, so that daily backups to the same file do
    // not fill the trash. Any other file is kept for the usual time.
    let retention = if read(file).is_ok() { OldVersionPolicy::Output } else { OldVersionPolicy::Trash };
    UserFiles::default().rename(&canonical(part.path()), &canonical_parent(file), retention)?;
    sync_dir(folder)?;
    Ok((label, bytes))
}

/// Reads and verifies a backup file.
pub fn read(file: &Path) -> io::Result<BackupInfo> {
    BackupInfo::read(BufReader::new(File::open(file)?))
}

/// Why a restore has not begun. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreRefusal {
    #[error("this machine is up; type `{PROGRAM} down` first. Nothing was changed")]
    MachineIsUp,
    #[error(
        "the backup may not belong to this machine's lab. To replace the jobs of the lab, add --data-dir {lab}. For a \
         master that you start by hand, add --data-dir {by_hand}. Nothing was changed"
    )]
    Ambiguous { lab: PathBuf, by_hand: PathBuf },
    #[error(
        "this backup does not include the credentials of its lab; use one that was made on the master's own machine. \
         To get only its jobs into a new lab, type `{PROGRAM} up` and `{PROGRAM} down`, and restore it again. Nothing \
         was changed"
    )]
    NoCredentials,
    #[error(transparent)]
    NoDefaultDir(StateError),
}

/// What a backup is restored as.
pub enum RestoreTarget<'a> {
    /// The whole lab, through a [`LabRestore`].
    Lab { new_data_dir: Option<&'a Path> },
    /// Only the state of this machine's lab master, in this directory.
    LabState(PathBuf),
    /// The state of a master that is started by hand, below this directory.
    ManualMaster(PathBuf),
}

impl RestoreTarget<'_> {
    /// `data_dir` is the directory that the user has named. `has_config` means that the user has named a configuration
    /// file, which only a master that is started by hand has.
    pub fn choose<'a>(
        backup: &BackupInfo,
        data_dir: Option<&'a Path>,
        has_config: bool,
    ) -> Result<RestoreTarget<'a>, RestoreRefusal> {
        let own = LocalLabMaster::find();
        let other_dir = data_dir.filter(|dir| !own.as_ref().is_some_and(|own| own.is_at(dir)));
        let is_beside_lab = has_config || other_dir.is_some() && own.as_ref().is_some_and(|own| is_up(&own.home));
        if backup.label.has_credentials && !is_beside_lab {
            return Ok(RestoreTarget::Lab { new_data_dir: other_dir });
        }
        let base = data_dir.map(Path::to_owned).map_or_else(default_base, Ok).map_err(RestoreRefusal::NoDefaultDir)?;
        let suits = |own: &LocalLabMaster| {
            data_dir.is_some() || backup.matches_state_dir(&own.dir) || backup.label.belongs_to_lab && !own.has_state
        };
        match own {
            _ if other_dir.is_some() || has_config => Ok(RestoreTarget::ManualMaster(base)),
            Some(own) if suits(&own) => Ok(RestoreTarget::LabState(own.dir)),
            Some(own) if !backup.matches_any_master(&base) => {
                Err(RestoreRefusal::Ambiguous { lab: own.dir, by_hand: base })
            }
            None if backup.label.belongs_to_lab => Err(RestoreRefusal::NoCredentials),
            _ => Ok(RestoreTarget::ManualMaster(base)),
        }
    }
}

/// Restores a lab master on this machine, from a backup that includes credentials. The caller restores the state
/// between [`LabRestore::begin`] and [`LabRestore::finish`].
pub struct LabRestore {
    /// The master, whose directory gets the state.
    pub master: LocalLabMaster,
    /// The configuration that the machine will have.
    pub machine: MachineConfig,
    /// The addresses that the master had, unless this machine already was that master and keeps its configuration.
    former_addresses: Option<Vec<String>>,
    _lock: File,
}

impl LabRestore {
    /// Checks that the master runs nowhere, and moves any other lab aside. `port` and `data_dir` override the saved
    /// options. Also returns a line that says where the other lab's files are, which is empty if there was none.
    ///
    /// Fails with [`RestoreRefusal::MachineIsUp`], or with a message.
    pub fn begin(
        backup: &BackupInfo,
        port: Option<u16>,
        data_dir: Option<&Path>,
        notify: fn(&str),
    ) -> LabResult<(LabRestore, String)> {
        let home = LabHome::find()?;
        home.create()?;
        let lock = home.wait_for_lock("command")?;
        if is_up(&home) {
            Err(RestoreRefusal::MachineIsUp)?;
        }
        let scratch = tempfile::tempdir_in(&home.0)?;
        let saved = LabHome(scratch.path().to_owned());
        write_missing(&saved, &backup.lab)?;
        let mut profile = current_profile(&saved, MemberRole::Master)?;
        let is_same_master = home.load::<MemberProfile>().is_ok_and(|own| own.key == profile.key);
        let present = home.load::<MachineConfig>().ok().filter(|machine| is_same_master && machine.exists());
        let is_new = present.is_none();
        let mut machine = present.map_or_else(|| saved.load(), Ok)?;
        drop(scratch);
        if profile.request(Some(&profile.id()), &AdmissionRequest::default()).is_ok() {
            let name = &machine.name;
            Err(format!(
                "{name} still runs on another machine; type `{PROGRAM} down` there first. Nothing was changed"
            ))?;
        }
        adapt(&mut machine, port, data_dir, notify)?;
        // Only the owner of this machine chooses what its master runs.
        if is_new && let Some(command) = machine.master.remove("on-event") {
            let command = shell_word(&quote(&command.concat(), usize::MAX));
            notify(&format!(
                "--on-event is not restored. If you want it on this machine: {PROGRAM} up --on-event {command}"
            ));
        }
        let has_other_lab = !is_same_master && home.path(MemberProfile::FILE).exists();
        let moved = if has_other_lab { home.move_aside()? } else { String::new() };
        let former_addresses = is_new.then(|| profile.masters.get(&profile.id()).cloned().unwrap_or_default());
        Ok((LabRestore { master: LocalLabMaster::new(home, &machine), machine, former_addresses, _lock: lock }, moved))
    }

    /// Writes the lab's files, and starts no node. Returns the master's former addresses if it is new on this machine.
    pub fn finish(self, backup: &BackupInfo) -> LabResult<Option<Vec<String>>> {
        // An interrupted restore must not leave the options as they were backed up.
        let mut files = backup.lab.clone();
        files.insert(MachineConfig::FILE.to_owned(), serde_json::to_string(&self.machine)?);
        write_missing(&self.master.home, &files)?;
        // Mark a newly restored machine as up, because `up` would otherwise replace the restored environment variables
        // with this terminal's.
        self.master.home.save(&MachineConfig { is_up: self.former_addresses.is_some(), ..self.machine })?;
        Ok(self.former_addresses)
    }
}

/// Adapts the backed-up options to this machine.
fn adapt(machine: &mut MachineConfig, port: Option<u16>, data_dir: Option<&Path>, notify: fn(&str)) -> LabResult<()> {
    if let Some(port) = port {
        machine.set_port(port);
    }
    if let Some(dir) = data_dir {
        machine.up_options.insert("data-dir".to_owned(), vec![std::path::absolute(dir)?.display().to_string()]);
    }
    let host = machine.bind().ip();
    if TcpListener::bind((host, 0)).is_err() {
        notify(&format!(
            "this machine does not have the address {host}; `{PROGRAM} up --host ADDRESS` sets another one"
        ));
    }
    Ok(())
}

/// Writes the files that are missing or damaged in the lab directory. Intact files are kept, because they are newer and
/// include later revocations.
fn write_missing(home: &LabHome, files: &LabFiles) -> LabResult<()> {
    for (name, text) in files.iter() {
        let present = home.read(name).unwrap_or_default();
        let is_damaged = name.ends_with(".json") && serde_json::from_str::<serde_json::Value>(&present).is_err();
        if present.is_empty() || is_damaged {
            let path = home.path(name);
            if path.exists() {
                fs::rename(&path, home.path(&format!("{name}.damaged")))?;
            }
            mutirao_os::create_dir(path.parent().unwrap_or(&home.0))?;
            home.write(name, text)?;
        }
    }
    Ok(())
}
