//! `peers.json`: which master has answered at each address of `--peer`, so that a restart with the same options does
//! not merge this cluster with one that has got such an address since.
//!
//! No fault of this file stops a node. Without it, each `--peer` counts as new.

use std::io;

use mutirao_state_machine::masters::Occupant;
use mutirao_wire::{Address, ServerId};
use serde::{Deserialize, Serialize};

use super::Dir;
use super::writer::NewestWriter;

pub(super) const FILE: &str = "peers.json";
const FORMAT: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    format: u32,
    peers: Vec<Peer>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Peer {
    address: String,
    server_id: Option<String>,
    group: String,
}

/// Writes the file on a thread of its own. Dropping it writes what is queued, waiting at most half a second.
#[derive(Debug)]
pub struct PeersStore {
    dir: Dir,
    /// Started by the first save, because most runs change nothing.
    writer: Option<NewestWriter<Stored>>,
}

impl PeersStore {
    /// The store, and what it holds. A file that cannot be read is deleted, after a warning.
    pub fn open(dir: &Dir) -> (PeersStore, Vec<(Address, Occupant)>) {
        let stored = load(dir).unwrap_or_else(|error| {
            log::warn!("{}: {error}; it is deleted, and each --peer counts as new", dir.join(FILE).display());
            // If this fails, the next save replaces the file.
            let _: io::Result<()> = std::fs::remove_file(dir.join(FILE));
            Vec::new()
        });
        (PeersStore { dir: dir.clone(), writer: None }, stored)
    }

    /// Queues the list for writing, and returns at once. A write that fails is logged and repeated.
    pub fn save(&mut self, occupants: Vec<(Address, Occupant)>) {
        if self.writer.is_none() {
            let started = NewestWriter::start(self.dir.clone(), FILE, |dir, stored| dir.replace_json(FILE, stored));
            let warn = |error: &io::Error| log::warn!("state: cannot start a thread for {FILE}: {error}");
            self.writer = started.inspect_err(warn).ok();
        }
        let peer = |(address, Occupant { server_id, group }): (Address, Occupant)| Peer {
            address: address.to_string(),
            server_id: server_id.map(|id| id.to_string()),
            group,
        };
        if let Some(writer) = &self.writer {
            writer.save(Stored { format: FORMAT, peers: occupants.into_iter().map(peer).collect() });
        }
    }
}

fn load(dir: &Dir) -> io::Result<Vec<(Address, Occupant)>> {
    let Some(bytes) = dir.read(FILE)? else { return Ok(Vec::new()) };
    let Stored { format, peers } = serde_json::from_slice(&bytes)?;
    if format != FORMAT {
        return Err(io::Error::other(format!("it has format {format}; this version reads format {FORMAT}")));
    }
    let occupant = |Peer { address, server_id, group }| {
        Some((address.parse().ok()?, Occupant { server_id: server_id.and_then(ServerId::new), group }))
    };
    Ok(peers.into_iter().filter_map(occupant).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_anything_else_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let open = || PeersStore::open(&Dir::plain(dir.path())).1;
        assert_eq!(open(), []);
        let text = r#"{"format":1,"peers":[{"address":"127.0.0.1:9102","server_id":"a","group":"live"}]}"#;
        std::fs::write(dir.path().join(FILE), text).unwrap();
        let occupant = Occupant { server_id: ServerId::new("a"), group: "live".to_owned() };
        assert_eq!(open(), [("127.0.0.1:9102".parse().unwrap(), occupant)]);
        for other in [&text.replace(":1,", ":2,"), &text[..20]] {
            std::fs::write(dir.path().join(FILE), other).unwrap();
            assert_eq!(open(), []);
        }
    }
}
