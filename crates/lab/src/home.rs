//! The private directory in which a machine keeps its part of a lab. `docs/contributing/formats.md` lists the files.
//!
//! Files are replaced atomically, so reading needs no lock. Whoever changes one holds [`Home::edit`]. Errors name the
//! file.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use mutirao_os::{Commit, replace_private};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Outcome;

/// The first format of all JSON files here.
const FORMAT: u64 = 1;

/// Time between two looks at a file that another process may change.
pub const POLL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct Home(pub PathBuf);

/// A name for this machine: its host name without the domain.
pub fn host_name() -> String {
    let name = sysinfo::System::host_name().unwrap_or_default();
    let name: String =
        name.chars().take_while(|it| it.is_ascii_alphanumeric() || "-_".contains(*it)).take(48).collect();
    if name.is_empty() { "machine".to_owned() } else { name }
}

impl Home {
    /// That of this account on this machine. It need not exist.
    pub fn find() -> Outcome<Home> {
        let base = mutirao_store::default_base()?;
        let plain = Home(base.join("lab"));
        // Release 0.4.0 has set up this directory there, and its nodes may still be running.
        let is_kept = mutirao_os::is_on_cluster_disk(&base) && plain.path("machine.json").exists();
        // Many labs share home directories between machines. Elsewhere the directory must outlast a new host name.
        Ok(if mutirao_os::is_on_network(&base) && !is_kept { crate::hosts::find(&base) } else { plain })
    }

    /// Where a master keeps what it has from the lab with this fingerprint.
    pub fn of_neighbour(&self, fingerprint: &str) -> Home {
        Home(self.0.join("neighbours").join(fingerprint))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// The content of a file. It is empty if the file is missing.
    pub fn read(&self, name: &str) -> Outcome<String> {
        match fs::read_to_string(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => Ok(text.map_err(|error| format!("cannot read {}: {error}", self.path(name).display()))?),
        }
    }

    /// Replaces a file durably, unless it has this content already.
    pub fn write(&self, name: &str, text: &str) -> Outcome<()> {
        self.replace(name, text, Commit::DURABLE)
    }

    /// Like [`Home::write`], but a power cut may leave the file as it was, or empty.
    pub(crate) fn write_unsynced(&self, name: &str, text: &str) -> Outcome<()> {
        self.replace(name, text, Commit::UNSYNCED)
    }

    fn replace(&self, name: &str, text: &str, commit: Commit) -> Outcome<()> {
        if self.read(name)? == text {
            return Ok(());
        }
        let written = replace_private(&self.0, name, text.as_bytes(), Commit { waits_for_readers: true, ..commit });
        Ok(written.map_err(|error| format!("cannot write {}: {error}", self.path(name).display()))?)
    }

    /// Removes a file if that is possible.
    pub fn remove(&self, name: &str) {
        let _: io::Result<()> = fs::remove_file(self.path(name));
    }

    /// The time since a file was written. It is endless if the file is missing or comes from the future.
    pub fn age(&self, name: &str) -> Duration {
        let written = fs::metadata(self.path(name)).and_then(|file| file.modified());
        written.ok().and_then(|time| time.elapsed().ok()).unwrap_or(Duration::MAX)
    }

    /// Reads a JSON file, or gives the default if it is missing.
    pub fn load<T: Stored>(&self) -> Outcome<T> {
        let text = self.read(T::FILE)?;
        if text.is_empty() {
            return Ok(T::default());
        }
        let path = self.path(T::FILE);
        let damaged = |error| format!("{} is damaged: {error}; restore it", path.display());
        let header: Header = serde_json::from_str(&text).map_err(damaged)?;
        if !(FORMAT..=T::NEWEST_FORMAT).any(|format| header.format == format) {
            Err(format!("{} has the format {}; use the version that wrote it", path.display(), header.format))?;
        }
        Ok(serde_json::from_str(&text).map_err(damaged)?)
    }

    pub fn save<T: Stored>(&self, value: &T) -> Outcome<()> {
        self.write(T::FILE, &text_of(value)?)
    }

    pub(crate) fn save_unsynced<T: Stored>(&self, value: &T) -> Outcome<()> {
        self.write_unsynced(T::FILE, &text_of(value)?)
    }

    pub fn create(&self) -> Outcome<()> {
        Ok(mutirao_os::create_dir(&self.0).map_err(|error| format!("cannot create {}: {error}", self.0.display()))?)
    }

    /// Keeps others from changing files until the result is dropped.
    pub fn edit(&self) -> Outcome<File> {
        self.wait_for("edit")
    }

    /// Waits until this process is the only one with the lock of this name.
    pub fn wait_for(&self, name: &str) -> Outcome<File> {
        let file = append(&self.path(&format!("{name}.lock")))?;
        file.lock().map_err(|error| format!("cannot lock a file in {}: {error}", self.0.display()))?;
        Ok(file)
    }

    /// Marks this process as the one that runs under this name, until the result is dropped. Fails if another does.
    pub fn claim(&self, name: &str) -> Outcome<File> {
        let file = append(&self.path(&format!("{name}.lock")))?;
        // Whoever only looks at the lock also holds it for a moment.
        for _ in 0..20 {
            if file.try_lock().is_ok() {
                return Ok(file);
            }
            thread::sleep(POLL / 7);
        }
        Err(format!("the {name} of {} is running already", self.0.display()))?
    }

    /// Whether a process has claimed this name.
    pub fn is_running(&self, name: &str) -> bool {
        File::open(self.path(&format!("{name}.lock"))).is_ok_and(|file| file.try_lock_shared().is_err())
    }
}

/// What all JSON files here have.
#[derive(Deserialize)]
struct Header {
    #[serde(default)]
    format: Value,
}

fn text_of(value: &impl Stored) -> Outcome<String> {
    let mut json = serde_json::to_value(value)?;
    json["format"] = value.format().into();
    Ok(format!("{json:#}\n"))
}

/// Opens a file to add to its end.
pub fn append(path: &Path) -> Outcome<File> {
    let opened = File::options().create(true).read(true).append(true).open(path);
    Ok(opened.map_err(|error| format!("cannot open {}: {error}", path.display()))?)
}

/// The content of a JSON file in a [`Home`].
pub trait Stored: Default + Serialize + DeserializeOwned {
    const FILE: &str;

    /// The highest format that can be read.
    const NEWEST_FORMAT: u64 = FORMAT;

    /// The format that this content needs.
    fn format(&self) -> u64 {
        FORMAT
    }
}
