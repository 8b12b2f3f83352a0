//! `passes.json`: the key with which a master signs what lets workers exchange the files of their jobs.
//!
//! It is not derived from the secret of the cluster, so that running jobs can deliver their outputs after the secret was
//! replaced. If it is lost, these jobs run again.

use std::io;

use serde::{Deserialize, Serialize};

use super::Dir;

pub(super) const FILE: &str = "passes.json";
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u64,
    key: String,
}

/// The stored key, if there is one that can be read.
pub fn load(dir: &Dir) -> Option<String> {
    let stored: Stored = serde_json::from_slice(&dir.read(FILE).ok()??).ok()?;
    (stored.format == FORMAT).then_some(stored.key)
}

/// Stores a key durably.
pub fn save(dir: &Dir, key: &str) -> io::Result<()> {
    dir.replace_json(FILE, &Stored { format: FORMAT, key: key.to_owned() })
}
