//! The lab-specific parts of `node admin backup` and `node admin restore`.
//!
//! Credentials are read from the local disk, so they cannot be fetched remotely with any token. A restore never deletes
//! anything, and can be repeated after an error.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use mutirao_lab::LabResult;
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::home::{LabFile, LabHome};
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::renewal::current_profile;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_os::PROGRAM;
use mutirao_store::backup::{BackupInfo, LabFiles};
use mutirao_supervisor::SUPERVISOR;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_wire::quote;
use mutirao_wire::shell::shell_word;

use super::join::move_aside;
use super::up::{self, UpArgs};
use crate::cli::exit;
use crate::cli::node::run::NodeRunError;

/// The files of the lab directory that are backed up in addition to its JSON files. All remaining files either matter
/// only while processes run, or are the user's own, such as an encryption key.
const BACKED_UP_FILES: [&str; 9] =
    ["secret", "seed", "ca.pem", "ca.key", "cert.pem", "cert.key", "token", "client.token", "answered"];

/// The files left out of a backup because they would be wrong on another machine.
const MACHINE_SPECIFIC_FILES: [&str; 2] = ["about.json", "host.json"];

/// The master of a lab on this machine.
pub(crate) struct LocalLabMaster {
    home: LabHome,
    /// The directory where the master keeps its state, or would create it.
    pub(crate) dir: PathBuf,
    pub(crate) has_state: bool,
}

impl LocalLabMaster {
    /// Returns `None` if this machine is not a lab master, or if its files cannot be read.
    pub(crate) fn find() -> Option<LocalLabMaster> {
        let home = LabHome::find().ok()?;
        let machine: MachineConfig = home.load().ok()?;
        (machine.exists() && machine.role == MemberRole::Master).then(|| LocalLabMaster::new(home, &machine))
    }

    fn new(home: LabHome, machine: &MachineConfig) -> LocalLabMaster {
        let state = machine.state_dir(&home, MemberRole::Master);
        let has_state = state.is_some();
        LocalLabMaster { dir: state.unwrap_or_else(|| machine.data_dir(&home, MemberRole::Master)), has_state, home }
    }

    pub(crate) fn is_up(&self) -> bool {
        is_up(&self.home)
    }

    /// Whether passing `path` as `--data-dir` would select this master's state.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        real(&self.dir).ancestors().take(1 + usize::from(self.has_state)).any(|dir| dir == real(path))
    }

    /// The files to back up: the lab's credentials, members and options, and its credentials for neighbours.
    pub(crate) fn files(&self) -> LabResult<LabFiles> {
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
            eprintln!("note: each master keeps its own jobs, so make a backup on the other masters too");
        }
        Ok(files)
    }
}

fn is_up(home: &LabHome) -> bool {
    [SUPERVISOR, "master", "worker"].iter().any(|name| home.is_running(name))
}

/// Restores a lab master on this machine from a backup that includes credentials, and starts it unless this machine
/// already was that master. `port` and `data_dir` override the saved options. `restore_state` restores the jobs, given
/// the directory and the port. Prints each step, and returns the rest of the report.
pub(crate) fn restore(
    backup: &BackupInfo,
    port: Option<u16>,
    data_dir: Option<&Path>,
    restore_state: impl FnOnce(&Path, u16) -> LabResult<()>,
) -> LabResult<String> {
    let home = LabHome::find()?;
    home.create()?;
    let lock = home.wait_for_lock("command")?;
    if is_up(&home) {
        let text = format!("this machine is up; type `{PROGRAM} down` first. Nothing was changed");
        Err(NodeRunError::StateDir { text, code: exit::STATE_IN_USE })?;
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
        Err(format!(
            "{} still runs on another machine; type `{PROGRAM} down` there first. Nothing was changed",
            machine.name
        ))?;
    }
    adapt(&mut machine, port, data_dir)?;
    // Only the owner of this machine chooses what its master runs.
    if is_new && let Some(command) = machine.master.remove("on-event") {
        let command = shell_word(&quote(&command.concat(), usize::MAX));
        eprintln!(
            "note: --on-event is not restored. If you want it on this machine: {PROGRAM} up --on-event {command}"
        );
    }
    if !is_same_master && home.path(MemberProfile::FILE).exists() {
        print!("{}", move_aside(&home)?);
    }
    restore_state(&LocalLabMaster::new(home.clone(), &machine).dir, machine.bind().port())?;
    // An interrupted restore must not leave the options as they were backed up.
    let mut files = backup.lab.clone();
    files.insert(MachineConfig::FILE.to_owned(), serde_json::to_string(&machine)?);
    write_missing(&home, &files)?;
    // Mark a newly restored machine as up, because `up` would otherwise replace the restored environment variables with
    // this terminal's.
    machine.is_up = is_new;
    home.save(&machine)?;
    drop(lock);
    if !is_new {
        return Ok(format!("The lab keeps its current members and options. `{PROGRAM} up` starts it."));
    }
    let report = up::up(&UpArgs::default()).map_err(|error| {
        format!("the lab was restored, but failed to start: {error}. Fix the error, and type `{PROGRAM} up`")
    })?;
    let known = profile.masters.get(&profile.id()).map(|addresses| addresses.join(", ")).unwrap_or_default();
    Ok(format!(
        "{report}\n\nMembers reconnect automatically if this machine has one of the former addresses: \
         {known}.\nOtherwise, type this on each of them: {PROGRAM} up --master {}\nWhoever was revoked after the \
         backup must be revoked again. `{PROGRAM} member ls` shows who is absent.",
        machine.addresses()[0]
    ))
}

/// Adapts the backed-up options to this machine.
fn adapt(machine: &mut MachineConfig, port: Option<u16>, data_dir: Option<&Path>) -> LabResult<()> {
    if let Some(port) = port {
        machine.master.insert("port".to_owned(), vec![port.to_string()]);
    }
    if let Some(dir) = data_dir {
        machine.up_options.insert("data-dir".to_owned(), vec![std::path::absolute(dir)?.display().to_string()]);
    }
    let host = machine.bind().ip();
    if TcpListener::bind((host, 0)).is_err() {
        eprintln!(
            "note: this machine does not have the address {host}; `{PROGRAM} up --host ADDRESS` sets another one"
        );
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
