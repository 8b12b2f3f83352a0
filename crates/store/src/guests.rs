//! `guests.json`: the jobs of other masters that ran on the workers of a master when it stopped in order.
//!
//! The next start takes the file away. If it is lost or cannot be read, these jobs run again.

use std::{fs, io};

use mutirao_wire::slots::KeptGuest;
use serde::{Deserialize, Serialize};

use super::Dir;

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

/// Stores these guests durably, if there are any.
pub fn save(dir: &Dir, guests: &[KeptGuest]) -> io::Result<()> {
    if guests.is_empty() {
        return Ok(());
    }
    dir.replace_json(FILE, &Stored { format: FORMAT, guests: guests.iter().map(KeptGuest::to_text).collect() })
}
