//! `passes.json`: the key with which a master signs transfer tokens, which let workers fetch and upload the files of
//! their jobs.
//!
//! The key is not derived from the cluster secret, so that running jobs can deliver their outputs after the secret was
//! replaced. If the key is lost, those jobs run again.

use std::io;

use serde::{Deserialize, Serialize};

use super::{DataDir, json_file};

pub(super) const FILE: &str = "passes.json";

#[derive(Serialize, Deserialize)]
struct TransferKeyFile {
    key: String,
}

/// Loads the key. Returns `None` if it is missing or unreadable.
pub fn load(dir: &DataDir) -> Option<String> {
    json_file::load(dir, FILE).ok()?.map(|TransferKeyFile { key }| key)
}

/// Stores a key durably.
pub fn save(dir: &DataDir, key: &str) -> io::Result<()> {
    json_file::save(dir, FILE, &TransferKeyFile { key: key.to_owned() })
}
