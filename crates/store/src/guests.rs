//! Lets guests (other masters' jobs on this master's workers) keep running across a restart of the master.
//! `guests.json` lists those that were running when it shut down cleanly or, in a lab, shortly before it crashed.
//!
//! The next start reads and deletes the file. If it is lost or unreadable, these jobs run again.

use std::{fs, io};

use mutirao_wire::slots::StoredGuest;
use serde::{Deserialize, Serialize};

use super::DataDir;
use super::writer::SnapshotWriter;

pub(super) const FILE: &str = "guests.json";
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
struct GuestsFile {
    format: u64,
    /// Each guest is stored as JSON text, so that results are preserved byte for byte.
    guests: Vec<String>,
}

/// Reads the stored guests, and deletes the file.
pub fn take(dir: &DataDir) -> Vec<StoredGuest> {
    let stored = dir.read(FILE).ok().flatten().and_then(|bytes| serde_json::from_slice::<GuestsFile>(&bytes).ok());
    // If the file cannot be removed, the next start reads it again. This is harmless, because no worker will then
    // report these guest jobs as running.
    let _: io::Result<()> = fs::remove_file(dir.join(FILE));
    let guests = stored.filter(|stored| stored.format == FORMAT).map(|stored| stored.guests).unwrap_or_default();
    guests.iter().filter_map(|text| StoredGuest::parse(text)).collect()
}

/// Durably replaces the stored guests.
pub fn save(dir: &DataDir, guests: &[StoredGuest]) -> io::Result<()> {
    if guests.is_empty() && !dir.join(FILE).exists() {
        return Ok(());
    }
    dir.replace_json(FILE, &GuestsFile { format: FORMAT, guests: guests.iter().map(StoredGuest::to_text).collect() })
}

/// Stores guests on its own thread, which starts with the first guest.
#[derive(Debug, Default)]
pub struct GuestWriter(Option<SnapshotWriter<Vec<StoredGuest>>>);

impl GuestWriter {
    /// A non-blocking version of [`save`]. Failures are logged.
    pub fn save(&mut self, dir: &DataDir, guests: Vec<StoredGuest>) {
        if self.0.is_none() && !guests.is_empty() {
            let started = SnapshotWriter::<Vec<StoredGuest>>::start(dir.clone(), FILE, |dir, guests| save(dir, guests));
            self.0 =
                started.inspect_err(|error| log::warn!("state: cannot start a thread to save {FILE}: {error}")).ok();
        }
        if let Some(writer) = &self.0 {
            writer.save(guests);
        }
    }
}
