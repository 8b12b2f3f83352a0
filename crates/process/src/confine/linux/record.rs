//! Collects the [`Doubt`]s about one command.
//!
//! The guard reports them when the command ends. A copy in [`Cell::scratch`] lets the worker read them earlier.

use std::collections::{BTreeSet, HashMap};
use std::{fs, io};

use super::namespaces;
use crate::confine::{Cell, Doubt};

const FILE: &str = "doubts";

/// One doubt is enough to distrust a result. The others only help to explain it.
const MAX_OF_A_KIND: usize = 8;

#[derive(Default)]
pub(super) struct Record {
    doubts: Vec<Doubt>,
    /// The ports of its private loopback on which the command has listened.
    served: BTreeSet<u16>,
    /// The other ports there to which it has tried to connect. Outside the sandbox, a server might have answered.
    unserved: BTreeSet<u16>,
    /// The last thread that has opened `os-release`.
    pub(super) asker_of_release: u32,
    refused_sockets: HashMap<u32, usize>,
}

impl Record {
    pub(super) fn add(&mut self, cell: &Cell, doubt: Doubt) {
        let alike = self.doubts.iter().filter(|known| std::mem::discriminant(*known) == std::mem::discriminant(&doubt));
        if alike.count() < MAX_OF_A_KIND && !self.doubts.contains(&doubt) {
            self.doubts.push(doubt);
            self.publish(cell);
        }
    }

    pub(super) fn connects(&mut self, cell: &Cell, port: u16) {
        if !self.served.contains(&port) && self.unserved.insert(port) {
            self.publish(cell);
        }
    }

    /// Earlier attempts to connect to this port were only waiting for the command's own server.
    pub(super) fn listens(&mut self, cell: &Cell, port: u16) {
        self.served.insert(port);
        if self.unserved.remove(&port) {
            self.publish(cell);
        }
    }

    /// Counts a refused socket, and returns how many this thread was refused before.
    pub(super) fn count_socket(&mut self, thread: u32) -> usize {
        *self.refused_sockets.entry(thread).and_modify(|count| *count += 1).or_default()
    }

    pub(super) fn all(&self) -> Vec<Doubt> {
        let server = self.unserved.first().map(|port| Doubt::Network(format!("localhost:{port}")));
        self.doubts.iter().cloned().chain(server).collect()
    }

    fn publish(&self, cell: &Cell) {
        let file = namespaces::outside(&cell.scratch).join(FILE);
        let next = file.with_extension("next");
        // A full disk leaves an empty file, which the reader treats as a doubt too.
        let _: io::Result<()> = fs::write(&next, serde_json::json!(self.all()).to_string());
        let _: io::Result<()> = fs::rename(next, file);
    }
}

/// The doubts about a command that is still running.
pub(in crate::confine) fn doubts(cell: &Cell) -> Vec<Doubt> {
    let Ok(bytes) = fs::read(cell.scratch.join(FILE)) else { return Vec::new() };
    serde_json::from_slice(&bytes).unwrap_or_else(|_| vec![Doubt::File("a file that could not be recorded".into())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_denied_files_do_not_displace_other_doubts_and_waiting_for_an_own_server_is_none() {
        let scratch = tempfile::tempdir().unwrap();
        let cell = Cell { scratch: scratch.path().into(), ..Cell::default() };
        let mut record = Record::default();
        record.connects(&cell, 5432);
        assert_eq!(cell.doubts(), [Doubt::Network("localhost:5432".into())]);
        record.listens(&cell, 5432);
        record.connects(&cell, 5432);
        assert_eq!(cell.doubts(), []);
        (0..100).for_each(|nth| record.add(&cell, Doubt::File(nth.to_string())));
        record.add(&cell, Doubt::Call("ptrace".into()));
        assert_eq!(cell.doubts()[MAX_OF_A_KIND..], [Doubt::Call("ptrace".into())]);
    }
}
