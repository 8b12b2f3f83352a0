//! Caches the protocol dialect of each peer in `dialects.json`. If the file is lost, one exchange of messages with each
//! peer detects its dialect again.

use std::collections::BTreeMap;
use std::io;

use mutirao_wire::{Address, Dialect, DialectMemory};
use serde::{Deserialize, Serialize};

use super::json_file::{self, FORMAT, LoadError};
use super::{DataDir, StateDir};

pub(super) const DIALECTS: &str = "dialects.json";

/// Maps peer addresses to dialect names.
pub(super) type DialectSnapshot = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct DialectsFile {
    dialects: DialectSnapshot,
}

impl StateDir {
    /// The stored dialects; empty if there are none. A damaged file is renamed to `dialects.json.damaged`, with a
    /// warning.
    pub fn dialects(&self) -> DialectMemory {
        let dir = self.dir();
        let damage = match read(&dir) {
            Ok(memory) => return memory,
            Err(LoadError::OtherFormat(format)) => format!("format is {format}; this version reads format {FORMAT}"),
            Err(error) => error.to_string(),
        };
        if let Err(error) = json_file::set_aside(&dir, DIALECTS, &damage, " and ignored") {
            log::warn!("{}: {damage}; ignored; cannot rename it: {error}", dir.join(DIALECTS).display());
        }
        DialectMemory::default()
    }
}

/// Converts `memory` to its stored form.
pub(super) fn snapshot(memory: &DialectMemory) -> DialectSnapshot {
    memory.known().map(|(address, dialect)| (address.to_string(), dialect.as_str().to_owned())).collect()
}

pub(super) fn write(dir: &DataDir, dialects: &DialectSnapshot) -> io::Result<()> {
    json_file::save(dir, DIALECTS, &DialectsFile { dialects: dialects.clone() })
}

fn read(dir: &DataDir) -> Result<DialectMemory, LoadError> {
    let mut memory = DialectMemory::default();
    for (address, dialect) in json_file::load::<DialectsFile>(dir, DIALECTS)?.iter().flat_map(|file| &file.dialects) {
        let address = address.parse::<Address>().map_err(|error| LoadError::Damaged(error.to_string()))?;
        let unknown = || LoadError::Damaged(format!("unknown protocol dialect `{}`", dialect.escape_debug()));
        memory.learn(&address, Dialect::parse(dialect).ok_or_else(unknown)?);
    }
    Ok(memory)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn dir() -> (tempfile::TempDir, StateDir) {
        let base = tempfile::tempdir().unwrap();
        let dir = StateDir::open(base.path(), "127.0.0.1:9101".parse().unwrap()).unwrap();
        (base, dir)
    }

    #[test]
    fn dialects_read_back_as_they_were_written() {
        let (_base, dir) = dir();
        assert_eq!(dir.dialects().known().count(), 0);
        let mut memory = DialectMemory::default();
        let seed: Address = "127.0.0.1:9102".parse().unwrap();
        let old: Address = "[::1]:9103".parse().unwrap();
        memory.learn(&seed, Dialect::Seed);
        memory.learn(&old, Dialect::Gen2025_2);
        write(&dir.dir(), &snapshot(&memory)).unwrap();
        let text = fs::read_to_string(dir.path().join(DIALECTS)).unwrap();
        assert_eq!(text, "{\"format\":1,\"dialects\":{\"127.0.0.1:9102\":\"seed\",\"[::1]:9103\":\"2025-2\"}}\n");
        let again = dir.dialects();
        assert_eq!(again.known().collect::<Vec<_>>(), [(&seed, Dialect::Seed), (&old, Dialect::Gen2025_2)]);
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_the_node_continues() {
        let (_base, dir) = dir();
        for text in [
            "{",
            "{\"format\":2,\"dialects\":{}}",
            "{\"format\":1,\"dialects\":{\"nowhere\":\"seed\"}}",
            "{\"format\":1,\"dialects\":{\"a:1\":\"latin\"}}",
        ] {
            fs::write(dir.path().join(DIALECTS), text).unwrap();
            assert_eq!(dir.dialects().known().count(), 0, "{text}");
            assert!(!dir.path().join(DIALECTS).exists(), "{text}");
            assert_eq!(fs::read_to_string(dir.path().join("dialects.json.damaged")).unwrap(), text);
        }
    }
}
