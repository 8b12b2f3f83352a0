//! The lab directory, in which a machine keeps its private lab state. `docs/contributing/formats.md` lists the files.
//!
//! Files are replaced atomically, so readers need no lock. Writers hold [`LabHome::lock_for_edit`]. Errors include the
//! file name.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use mutirao_os::{CommitMode, replace_private};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::LabResult;

/// The interval for polling a file that another process may change.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct LabHome(pub PathBuf);

/// This machine's host name, without the domain.
pub fn host_name() -> String {
    let name = sysinfo::System::host_name().unwrap_or_default();
    let name: String =
        name.chars().take_while(|it| it.is_ascii_alphanumeric() || "-_".contains(*it)).take(48).collect();
    if name.is_empty() { "machine".to_owned() } else { name }
}

impl LabHome {
    /// Locates the lab directory of this account on this machine. It need not exist.
    pub fn find() -> LabResult<LabHome> {
        let base = mutirao_os::state_directory().map_err(|missing| mutirao_os::no_state_directory(missing.0))?;
        let plain = LabHome(base.join("lab"));
        // Earlier releases used the plain `lab` directory on cluster file systems and on macOS too. Keep using it if it
        // exists, because its nodes may still be running.
        let was_plain = cfg!(target_os = "macos") || mutirao_os::is_on_cluster_filesystem(&base);
        let is_kept = was_plain && plain.path("machine.json").exists();
        // Network home directories are often shared, so each host gets its own lab directory. On a local disk, the
        // directory must survive a change of host name.
        Ok(if mutirao_os::is_on_network(&base) && !is_kept { crate::hosts::find(&base) } else { plain })
    }

    /// The directory in which a master keeps its credentials for the neighbour with this fingerprint.
    pub fn neighbour_dir(&self, fingerprint: &str) -> LabHome {
        LabHome(self.0.join("neighbours").join(fingerprint))
    }

    /// The places for the labs that this machine has left, oldest first. The list is endless, and only its first
    /// entries exist.
    pub fn former_labs(&self) -> impl Iterator<Item = LabHome> {
        (1..).map(|number| LabHome(self.0.with_extension(format!("before-{number}"))))
    }

    /// Moves the lab's files to the first free one of [`LabHome::former_labs`]. Returns a line that says where they
    /// are.
    pub fn move_aside(&self) -> LabResult<String> {
        let aside = self.former_labs().find(|place| !place.0.exists()).expect("the numbers are unlimited");
        aside.create()?;
        for entry in fs::read_dir(&self.0)?.collect::<Result<Vec<_>, _>>()? {
            if !["seed", "command.lock"].iter().any(|kept| entry.file_name() == *kept) {
                fs::rename(entry.path(), aside.0.join(entry.file_name()))?;
            }
        }
        Ok(format!("This machine's previous data was moved to {}.\n", aside.0.display()))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Reads a file. Returns an empty string if it does not exist.
    pub fn read(&self, name: &str) -> LabResult<String> {
        match fs::read_to_string(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => Ok(text.map_err(|error| format!("cannot read {}: {error}", self.path(name).display()))?),
        }
    }

    /// Replaces a file durably, unless its content is unchanged.
    pub fn write(&self, name: &str, text: &str) -> LabResult<()> {
        self.replace(name, text, CommitMode::DURABLE)
    }

    /// Like [`LabHome::write`], but without fsync, so a power failure may leave the file unchanged or empty.
    pub(crate) fn write_unsynced(&self, name: &str, text: &str) -> LabResult<()> {
        self.replace(name, text, CommitMode::UNSYNCED)
    }

    fn replace(&self, name: &str, text: &str, commit: CommitMode) -> LabResult<()> {
        if self.read(name)? == text {
            return Ok(());
        }
        let written = replace_private(&self.0, name, text.as_bytes(), CommitMode { waits_for_readers: true, ..commit });
        Ok(written.map_err(|error| format!("cannot write {}: {error}", self.path(name).display()))?)
    }

    /// Removes a file, ignoring errors.
    pub fn remove(&self, name: &str) {
        let _: io::Result<()> = fs::remove_file(self.path(name));
    }

    /// The time since a file was written, by the clock of its disk. `Duration::MAX` if it is missing, or if that clock
    /// has since been set back.
    pub fn age(&self, name: &str) -> Duration {
        let written = fs::metadata(self.path(name)).and_then(|file| file.modified());
        match written.map(|time| mutirao_os::disk_time(&self.0).duration_since(time)) {
            Ok(Ok(age)) => age,
            // A file server's clock is measured only to a tick and a round trip.
            Ok(Err(ahead)) if ahead.duration() < Duration::from_secs(1) => Duration::ZERO,
            _ => Duration::MAX,
        }
    }

    /// Loads a JSON file, or returns the default value if it does not exist.
    pub fn load<T: LabFile>(&self) -> LabResult<T> {
        let text = self.read(T::FILE)?;
        if text.is_empty() {
            return Ok(T::default());
        }
        let path = self.path(T::FILE);
        let damaged = |error| format!("{} is damaged: {error}; restore it from a backup", path.display());
        let header: FormatHeader = serde_json::from_str(&text).map_err(damaged)?;
        if !(1..=T::NEWEST_FORMAT).any(|format| header.format == format) {
            Err(format!(
                "{} has the unsupported format {}; use the version that wrote it",
                path.display(),
                header.format
            ))?;
        }
        Ok(serde_json::from_str(&text).map_err(damaged)?)
    }

    pub fn save<T: LabFile>(&self, value: &T) -> LabResult<()> {
        self.write(T::FILE, &to_json_text(value)?)
    }

    pub(crate) fn save_unsynced<T: LabFile>(&self, value: &T) -> LabResult<()> {
        self.write_unsynced(T::FILE, &to_json_text(value)?)
    }

    pub fn create(&self) -> LabResult<()> {
        Ok(mutirao_os::create_dir(&self.0).map_err(|error| format!("cannot create {}: {error}", self.0.display()))?)
    }

    /// Takes the write lock of the directory. It is held until the result is dropped.
    pub fn lock_for_edit(&self) -> LabResult<File> {
        self.wait_for_lock("edit")
    }

    /// Blocks until this process holds the exclusive lock with this name.
    pub fn wait_for_lock(&self, name: &str) -> LabResult<File> {
        let file = open_append(&self.path(&format!("{name}.lock")))?;
        file.lock().map_err(|error| format!("cannot lock a file in {}: {error}", self.0.display()))?;
        Ok(file)
    }

    /// Takes the single-instance lock `name`, which is held until the result is dropped. Fails if another process holds
    /// it.
    pub fn lock_instance(&self, name: &str) -> LabResult<File> {
        let file = open_append(&self.path(&format!("{name}.lock")))?;
        // Retry, because a process that only checks the lock also holds it briefly.
        for _ in 0..20 {
            if file.try_lock().is_ok() {
                return Ok(file);
            }
            thread::sleep(POLL_INTERVAL / 7);
        }
        Err(format!("the {name} of {} is running already", self.0.display()))?
    }

    /// Whether a process holds the single-instance lock `name`.
    pub fn is_running(&self, name: &str) -> bool {
        File::open(self.path(&format!("{name}.lock"))).is_ok_and(|file| file.try_lock_shared().is_err())
    }
}

/// The field common to all JSON files in a lab directory.
#[derive(Deserialize)]
struct FormatHeader {
    #[serde(default)]
    format: Value,
}

fn to_json_text<T: LabFile>(value: &T) -> LabResult<String> {
    let mut json = serde_json::to_value(value)?;
    json["format"] = T::FORMAT.into();
    Ok(format!("{json:#}\n"))
}

pub fn open_append(path: &Path) -> LabResult<File> {
    let opened = File::options().create(true).read(true).append(true).open(path);
    Ok(opened.map_err(|error| format!("cannot open {}: {error}", path.display()))?)
}

/// A type that is stored as a JSON file in a [`LabHome`].
pub trait LabFile: Default + Serialize + DeserializeOwned {
    const FILE: &str;

    /// The format in which the file is written.
    const FORMAT: u64 = 1;

    /// The highest format that is read. All lower ones are read too.
    const NEWEST_FORMAT: u64 = Self::FORMAT;
}
