//! Records in `peers.json` which master has answered at each `--peer` address. This prevents a restart with the same
//! options from merging with another cluster that has since taken over one of the addresses.
//!
//! Problems with this file never stop a node. If it is missing, each `--peer` is treated as new.

use std::io;

use mutirao_state_machine::masters::ExpectedMaster;
use mutirao_wire::{Address, ServerId};
use serde::{Deserialize, Serialize};

use super::writer::SnapshotWriter;
use super::{DataDir, json_file};

pub(super) const FILE: &str = "peers.json";

#[derive(Debug, Serialize, Deserialize)]
struct PeersFile {
    peers: Vec<StoredPeer>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredPeer {
    address: String,
    server_id: Option<String>,
    group: String,
}

/// Writes `peers.json` on a background thread. Dropping the store flushes queued writes, waiting at most half a second.
#[derive(Debug)]
pub struct PeersStore {
    dir: DataDir,
    /// The writer thread. It is started by the first save, because most runs change nothing.
    writer: Option<SnapshotWriter<PeersFile>>,
}

impl PeersStore {
    /// Opens the store and loads its peers. An unreadable file is deleted with a warning.
    pub fn open(dir: &DataDir) -> (PeersStore, Vec<(Address, ExpectedMaster)>) {
        let stored = json_file::load::<PeersFile>(dir, FILE).unwrap_or_else(|error| {
            log::warn!(
                "{}: {error}; deleting the file and forgetting which master was at each --peer",
                dir.join(FILE).display()
            );
            // If this fails, the next save replaces the file.
            let _: io::Result<()> = std::fs::remove_file(dir.join(FILE));
            None
        });
        let to_expected = |StoredPeer { address, server_id, group }| {
            Some((address.parse().ok()?, ExpectedMaster { server_id: server_id.and_then(ServerId::new), group }))
        };
        let expected = stored.into_iter().flat_map(|file| file.peers).filter_map(to_expected).collect();
        (PeersStore { dir: dir.clone(), writer: None }, expected)
    }

    /// Queues the list for writing without blocking. A failed write is logged and retried.
    pub fn save(&mut self, expected: Vec<(Address, ExpectedMaster)>) {
        let peer = |(address, ExpectedMaster { server_id, group }): (Address, ExpectedMaster)| StoredPeer {
            address: address.to_string(),
            server_id: server_id.map(|id| id.to_string()),
            group,
        };
        let file = PeersFile { peers: expected.into_iter().map(peer).collect() };
        let write = |dir: &DataDir, file: &PeersFile| json_file::save(dir, FILE, file);
        SnapshotWriter::save_lazily(&mut self.writer, &self.dir, FILE, write, file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_anything_else_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let open = || PeersStore::open(&DataDir::plain(dir.path())).1;
        assert_eq!(open(), []);
        let text = r#"{"format":1,"peers":[{"address":"127.0.0.1:9102","server_id":"a","group":"live"}]}"#;
        std::fs::write(dir.path().join(FILE), text).unwrap();
        let expected = ExpectedMaster { server_id: ServerId::new("a"), group: "live".to_owned() };
        assert_eq!(open(), [("127.0.0.1:9102".parse().unwrap(), expected)]);
        for other in [&text.replace(":1,", ":2,"), &text[..20]] {
            std::fs::write(dir.path().join(FILE), other).unwrap();
            assert_eq!(open(), []);
        }
    }
}
