//! Lets guests (other masters' jobs on this master's workers) keep running across a restart of the master.
//! `guests.json` lists those that were running when it shut down cleanly or, in a lab, shortly before it crashed.
//!
//! The next start reads and deletes the file. If it is lost or unreadable, these jobs run again.

use std::{fs, io};

use mutirao_wire::slots::StoredGuest;
use serde::{Deserialize, Serialize};

use super::writer::SnapshotWriter;
use super::{DataDir, json_file};

pub(super) const FILE: &str = "guests.json";

#[derive(Serialize, Deserialize)]
struct GuestsFile {
    /// Each guest is stored as JSON text, so that results are preserved byte for byte.
    guests: Vec<String>,
}

/// Reads the stored guests, and deletes the file.
pub fn take(dir: &DataDir) -> Vec<StoredGuest> {
    let stored: Option<GuestsFile> = json_file::load(dir, FILE).unwrap_or_default();
    // If the file cannot be removed, the next start reads it again. This is harmless, because no worker will then
    // report these guest jobs as running.
    let _: io::Result<()> = fs::remove_file(dir.join(FILE));
    stored.iter().flat_map(|stored| &stored.guests).filter_map(|text| StoredGuest::parse(text)).collect()
}

/// Durably replaces the stored guests.
pub fn save(dir: &DataDir, guests: &[StoredGuest]) -> io::Result<()> {
    if guests.is_empty() && !dir.join(FILE).exists() {
        return Ok(());
    }
    json_file::save(dir, FILE, &GuestsFile { guests: guests.iter().map(StoredGuest::to_text).collect() })
}

/// Stores guests on its own thread, which starts with the first guest.
#[derive(Debug, Default)]
pub struct GuestWriter(Option<SnapshotWriter<Vec<StoredGuest>>>);

impl GuestWriter {
    /// A non-blocking version of [`save`]. Failures are logged.
    pub fn save(&mut self, dir: &DataDir, guests: Vec<StoredGuest>) {
        if self.0.is_some() || !guests.is_empty() {
            SnapshotWriter::save_lazily(&mut self.0, dir, FILE, |dir, guests| save(dir, guests), guests);
        }
    }
}
