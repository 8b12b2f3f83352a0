//! `guests.json`: the jobs of other masters that ran on the workers of a master when it stopped in order, or in a lab
//! shortly before it crashed.
//!
//! The next start takes the file away. If it is lost or cannot be read, these jobs run again.

use std::{fs, io};

use mutirao_wire::slots::KeptGuest;
use serde::{Deserialize, Serialize};

use super::Dir;
use super::writer::NewestWriter;

pub(super) const FILE: &str = "guests.json";
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u64,
    /// Each is JSON as text, so that results stay as they are byte for byte.
    guests: Vec<String>,
}

/// Reads the stored guests, and deletes the file.
pub fn take(dir: &Dir) -> Vec<KeptGuest> {
    let stored = dir.read(FILE).ok().flatten().and_then(|bytes| serde_json::from_slice::<Stored>(&bytes).ok());
    // A file that stays does no harm, because no worker claims its guests again.
    let _: io::Result<()> = fs::remove_file(dir.join(FILE));
    let guests = stored.filter(|stored| stored.format == FORMAT).map(|stored| stored.guests).unwrap_or_default();
    guests.iter().filter_map(|text| KeptGuest::parse(text)).collect()
}

/// Stores these guests durably, in place of earlier ones.
pub fn save(dir: &Dir, guests: &[KeptGuest]) -> io::Result<()> {
    if guests.is_empty() && !dir.join(FILE).exists() {
        return Ok(());
    }
    dir.replace_json(FILE, &Stored { format: FORMAT, guests: guests.iter().map(KeptGuest::to_text).collect() })
}

/// Stores guests on a thread of its own, which starts with the first of them.
#[derive(Debug, Default)]
pub struct GuestWriter(Option<NewestWriter<Vec<KeptGuest>>>);

impl GuestWriter {
    /// Like [`save`], but returns at once. Failures are logged.
    pub fn save(&mut self, dir: &Dir, guests: Vec<KeptGuest>) {
        if self.0.is_none() && !guests.is_empty() {
            let started = NewestWriter::<Vec<KeptGuest>>::start(dir.clone(), FILE, |dir, guests| save(dir, guests));
            self.0 = started.inspect_err(|error| log::warn!("state: cannot start a thread for {FILE}: {error}")).ok();
        }
        if let Some(writer) = &self.0 {
            writer.save(guests);
        }
    }
}
