//! Collects the [`SandboxViolation`]s of one command: interventions by the sandbox that may have changed its result.
//!
//! The watchdog reports the violations when the command exits. A copy in [`SandboxSpec::scratch`] lets the worker read
//! them earlier.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::namespaces;
use crate::sandbox::{SandboxSpec, SandboxViolation};

const FILE: &str = "doubts";

/// The maximum number of violations kept per kind. One is enough to distrust a result; the others only help to explain
/// it.
const MAX_PER_KIND: usize = 8;

/// The maximum number of files that a command may have failed to move, and still copy.
const MAX_UNMOVED: usize = 1000;

#[derive(Default)]
pub(super) struct ViolationLog {
    violations: Vec<SandboxViolation>,
    /// The ports on the private loopback on which the command has listened.
    served: BTreeSet<u16>,
    /// Other loopback ports to which the command tried to connect. Outside the sandbox, a server might have answered.
    unserved: BTreeSet<u16>,
    /// The files that could not be renamed or linked to another file system, and have not been read since.
    unmoved: BTreeSet<PathBuf>,
    /// The id of the last thread that opened `os-release`.
    pub(super) os_release_reader: u32,
    refused_sockets: HashMap<u32, usize>,
}

impl ViolationLog {
    pub(super) fn add(&mut self, sandbox: &SandboxSpec, violation: SandboxViolation) {
        let same_kind =
            self.violations.iter().filter(|known| std::mem::discriminant(*known) == std::mem::discriminant(&violation));
        if same_kind.count() < MAX_PER_KIND && !self.violations.contains(&violation) {
            self.violations.push(violation);
            self.publish(sandbox);
        }
    }

    pub(super) fn on_connect(&mut self, sandbox: &SandboxSpec, port: u16) {
        if !self.served.contains(&port) && self.unserved.insert(port) {
            self.publish(sandbox);
        }
    }

    /// Records a listening port. Earlier attempts to connect to it no longer count: they were waiting for the command's
    /// own server.
    pub(super) fn on_listen(&mut self, sandbox: &SandboxSpec, port: u16) {
        self.served.insert(port);
        if self.unserved.remove(&port) {
            self.publish(sandbox);
        }
    }

    pub(super) fn on_failed_move(&mut self, sandbox: &SandboxSpec, source: PathBuf) {
        if self.unmoved.len() >= MAX_UNMOVED {
            self.add(sandbox, failed_move());
        } else if self.unmoved.insert(source) && self.unmoved.len() == 1 {
            self.publish(sandbox);
        }
    }

    /// Records that the command opens this canonical path. It may be copying a file that it could not move.
    pub(super) fn on_open(&mut self, sandbox: &SandboxSpec, path: &Path) {
        if self.unmoved.remove(path) && self.unmoved.is_empty() {
            self.publish(sandbox);
        }
    }

    /// Counts a refused `socket` call, and returns the number of earlier refusals for this thread.
    pub(super) fn count_socket(&mut self, thread: u32) -> usize {
        *self.refused_sockets.entry(thread).and_modify(|count| *count += 1).or_default()
    }

    pub(super) fn all(&self) -> Vec<SandboxViolation> {
        [self.violations.clone(), self.provisional()].concat()
    }

    /// The violations that the command can still undo.
    fn provisional(&self) -> Vec<SandboxViolation> {
        let server = self.unserved.first().map(|port| SandboxViolation::Network(format!("localhost:{port}")));
        server.into_iter().chain(self.unmoved.first().map(|_| failed_move())).collect()
    }

    fn publish(&self, sandbox: &SandboxSpec) {
        let file = namespaces::host_path(&sandbox.scratch).join(FILE);
        let next = file.with_extension("next");
        // A full disk leaves an empty file, which the reader also treats as a violation.
        let _: io::Result<()> =
            fs::write(&next, serde_json::json!([&self.violations, &self.provisional()]).to_string());
        let _: io::Result<()> = fs::rename(next, file);
    }
}

fn failed_move() -> SandboxViolation {
    SandboxViolation::Syscall("rename or link between two file systems".into())
}

/// Reads the violations of a command that is still running: those that last, and those that it can still undo.
pub(in crate::sandbox) fn violations(sandbox: &SandboxSpec) -> [Vec<SandboxViolation>; 2] {
    let Ok(bytes) = fs::read(sandbox.scratch.join(FILE)) else { return Default::default() };
    serde_json::from_slice(&bytes)
        .unwrap_or_else(|_| [vec![SandboxViolation::File("a file whose name could not be recorded".into())], vec![]])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_files_do_not_displace_other_violations_and_waiting_for_an_own_server_is_allowed() {
        let scratch = tempfile::tempdir().unwrap();
        let sandbox = SandboxSpec { scratch: scratch.path().into(), ..SandboxSpec::default() };
        let mut record = ViolationLog::default();
        record.on_connect(&sandbox, 5432);
        assert_eq!(sandbox.violations(), [SandboxViolation::Network("localhost:5432".into())]);
        record.on_failed_move(&sandbox, "/tmp/a".into());
        assert_eq!((sandbox.violations().len(), sandbox.lasting_denials()), (2, (None, vec![])));
        record.on_open(&sandbox, "/tmp/a".as_ref());
        record.on_listen(&sandbox, 5432);
        record.on_connect(&sandbox, 5432);
        assert_eq!(sandbox.violations(), []);
        (0..100).for_each(|nth| record.add(&sandbox, SandboxViolation::File(nth.to_string())));
        record.add(&sandbox, SandboxViolation::Syscall("ptrace".into()));
        assert_eq!(sandbox.violations()[MAX_PER_KIND..], [SandboxViolation::Syscall("ptrace".into())]);
    }
}
