//! Streams a backup of a running master.

use std::collections::HashSet;
use std::io::{self, BufWriter, Write};
use std::net::SocketAddr;

use mutirao_http::Response;
use mutirao_os::wall_clock;
use mutirao_state_machine::Config;
use mutirao_store::DataDir;
use mutirao_store::backup::BackupSnapshot;
use mutirao_wire::{Durability, ErrorCode};

/// The response head. A backup's size is unknown in advance, so closing the connection ends the body. The backup's
/// checksum detects truncation.
const HEAD: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: application/x-tar\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n";

/// The details of the master that the backup thread needs.
pub(crate) struct BackupSource {
    dir: Option<DataDir>,
    address: SocketAddr,
    has_jobs: bool,
}

impl BackupSource {
    pub(crate) fn new(dir: Option<DataDir>, config: &Config) -> BackupSource {
        BackupSource { dir, address: config.bind, has_jobs: config.queue.durability != Durability::Memory }
    }

    /// Sends the backup. If it cannot be created, sends nothing and returns an error response for the caller to send.
    /// `cached` lists the job files to leave out.
    pub(crate) fn send(
        &self,
        to: &mut dyn Write,
        cached: impl FnOnce() -> HashSet<String>,
    ) -> io::Result<Option<Response>> {
        let Some(dir) = &self.dir else {
            let detail = "this master stores nothing (--ephemeral), so there is nothing to save";
            return Ok(Some(Response::error(ErrorCode::WrongState, detail)));
        };
        let snapshot = match BackupSnapshot::take(dir, self.address, self.has_jobs, wall_clock()) {
            Ok(snapshot) => snapshot.without(cached()),
            Err(error) => {
                return Ok(Some(Response::refusal(
                    507,
                    format!("the master's state cannot be read for the backup: {error}"),
                )));
            }
        };
        let mut to = BufWriter::new(to);
        to.write_all(HEAD)?;
        snapshot
            .write(&mut to)
            .inspect_err(|error| log::warn!(target: crate::LOG, "a backup was interrupted: {error}"))?;
        log::info!(target: crate::LOG, "a backup of this master was sent to a client");
        Ok(None)
    }
}
