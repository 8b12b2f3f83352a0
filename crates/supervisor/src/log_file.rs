//! The file `log`, to which the supervisor and its nodes write.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Write;

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, append};
use mutirao_wire::Iso8601;

/// Above this size the log moves to `log.1`.
const MAX_LOG_BYTES: u64 = 5 << 20;

/// Adds a line from the supervisor.
pub(crate) fn log(home: &Home, text: &str) {
    let line = format!("{} supervisor: {text}\n", Iso8601(mutirao_os::wall_clock()));
    // On a full disk there is nobody else to tell.
    let _ = append(&home.path("log")).map(|mut file| file.write_all(line.as_bytes()));
}

/// The nodes keep the log open, so it is copied and cut instead of renamed.
pub(crate) fn rotate(home: &Home) -> Outcome<()> {
    let path = home.path("log");
    if fs::metadata(&path).is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        let copied = fs::copy(&path, home.path("log.1"));
        File::create(path)?;
        copied?;
    }
    Ok(())
}

/// Keeps a loop that fails in every round from filling the log.
#[derive(Default)]
pub(crate) struct ErrorFilter {
    previous: Option<String>,
    current: Option<String>,
}

impl ErrorFilter {
    pub(crate) fn begin_round(&mut self) {
        self.previous = self.current.take();
    }

    /// The line to log, if this is the first error of its round and the previous round did not have the same.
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
    fn a_long_log_is_moved_while_a_node_keeps_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let home = Home(dir.path().to_owned());
        let mut open = append(&home.path("log")).unwrap();
        open.write_all(&vec![b'x'; MAX_LOG_BYTES as usize + 1]).unwrap();
        rotate(&home).unwrap();
        open.write_all(b"next").unwrap();
        assert_eq!(home.read("log").unwrap(), "next");
        assert_eq!(home.read("log.1").unwrap().len() as u64, MAX_LOG_BYTES + 1);
    }
}
