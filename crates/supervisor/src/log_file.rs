//! Writes and rotates the log file that the supervisor and its nodes share.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Write;

use mutirao_lab::LabResult;
use mutirao_lab::home::{LabHome, open_append};
use mutirao_wire::Iso8601;

/// The size above which the log is rotated to `log.1`.
const MAX_LOG_BYTES: u64 = 5 << 20;

/// Appends a timestamped supervisor message to the log.
pub(crate) fn log(home: &LabHome, text: &str) {
    let line = format!("{} supervisor: {text}\n", Iso8601(mutirao_os::wall_clock()));
    // If the disk is full, there is nowhere to report the error.
    let _ = open_append(&home.path("log")).map(|mut file| file.write_all(line.as_bytes()));
}

/// Rotates the log if it is too large. The nodes keep it open, so it is copied and truncated instead of renamed.
pub(crate) fn rotate(home: &LabHome) -> LabResult<()> {
    let path = home.path("log");
    if fs::metadata(&path).is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        let copied = fs::copy(&path, home.path("log.1"));
        File::create(path)?;
        copied?;
    }
    Ok(())
}

/// Suppresses repeated errors, so that a loop that fails on every iteration does not flood the log.
#[derive(Default)]
pub(crate) struct ErrorFilter {
    previous: Option<String>,
    current: Option<String>,
}

impl ErrorFilter {
    pub(crate) fn begin_round(&mut self) {
        self.previous = self.current.take();
    }

    /// Returns the line to log for an error. `None` if the current loop iteration already had an error, or if the
    /// previous iteration had the same one.
    pub(crate) fn report(&mut self, error: &dyn Display) -> Option<String> {
        if self.current.is_some() {
            return None;
        }
        self.current = Some(error.to_string());
        (self.current != self.previous).then(|| format!("{error}; trying again"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_is_rotated_while_a_node_keeps_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let home = LabHome(dir.path().to_owned());
        let mut open = open_append(&home.path("log")).unwrap();
        open.write_all(&vec![b'x'; MAX_LOG_BYTES as usize + 1]).unwrap();
        rotate(&home).unwrap();
        open.write_all(b"next").unwrap();
        assert_eq!(home.read("log").unwrap(), "next");
        assert_eq!(home.read("log.1").unwrap().len() as u64, MAX_LOG_BYTES + 1);
    }
}
