//! `passes.json`: the key with which a master signs transfer tokens, which let workers fetch and upload the files of
//! their jobs.
//!
//! The key is not derived from the cluster secret, so that running jobs can deliver their outputs after the secret was
//! replaced. If the key is lost, those jobs run again.

use std::io;

use serde::{Deserialize, Serialize};

use super::DataDir;

pub(super) const FILE: &str = "passes.json";
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
struct TransferKeyFile {
    format: u64,
    key: String,
}

/// Loads the key. Returns `None` if it is missing or unreadable.
pub fn load(dir: &DataDir) -> Option<String> {
    let stored: TransferKeyFile = serde_json::from_slice(&dir.read(FILE).ok()??).ok()?;
    (stored.format == FORMAT).then_some(stored.key)
}

/// Stores a key durably.
pub fn save(dir: &DataDir, key: &str) -> io::Result<()> {
    dir.replace_json(FILE, &TransferKeyFile { format: FORMAT, key: key.to_owned() })
}
