//! Prints the output lines of all processes. If standard output is not being read, lines are dropped so that no server
//! blocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::printer::{Printer, with_prefix};

/// The label for messages about the cluster as a whole, padded to the width of a server name.
const CLUSTER_LABEL: &str = "----    ";

/// Colour and name of a process.
pub(super) type ProcessLabel = (usize, String);

#[derive(Clone)]
pub(super) struct MergedOutput {
    lines: Sender<(Instant, Option<ProcessLabel>, String)>,
    dropped: Arc<AtomicU64>,
    done: Receiver<()>,
}

impl MergedOutput {
    pub(super) fn start() -> io::Result<MergedOutput> {
        let (lines, waiting) = bounded(1024);
        let (printing, done) = bounded(0);
        let output = MergedOutput { lines, dropped: Arc::default(), done };
        let lost = Arc::clone(&output.dropped);
        let started_at = Instant::now();
        thread::Builder::new().spawn(move || -> io::Result<()> {
            let mut printer = Printer::stdout();
            let _printing = printing;
            for (at, label, text) in waiting {
                match label {
                    Some((colour, name)) => printer.named_line(at - started_at, colour, &format!("{name:8}"), &text)?,
                    None => printer.bold(&with_prefix(at - started_at, CLUSTER_LABEL, &text))?,
                }
                if let count @ 1.. = lost.swap(0, Relaxed) {
                    printer.bold(&with_prefix(
                        at - started_at,
                        CLUSTER_LABEL,
                        &format!("{count} lines are missing, because this output was read too slowly"),
                    ))?;
                }
            }
            Ok(())
        })?;
        Ok(output)
    }

    pub(super) fn print(&self, label: Option<ProcessLabel>, text: String) {
        let line = (Instant::now(), label, text);
        // Once lines are being dropped, use `try_send`. `send_timeout` would yield the CPU for each line even with a
        // zero timeout, which stalls the server writing those lines on a busy machine.
        let is_lost = match self.dropped.load(Relaxed) {
            0 => self.lines.send_timeout(line, Duration::from_millis(500)).is_err(),
            _ => self.lines.try_send(line).is_err(),
        };
        if is_lost {
            self.dropped.fetch_add(1, Relaxed);
        }
    }

    /// Prints a message about the cluster as a whole.
    pub(super) fn announce(&self, text: impl Into<String>) {
        self.print(None, text.into());
    }

    /// Waits briefly until everything is printed.
    pub(super) fn finish(self) {
        drop(self.lines);
        let _ = self.done.recv_timeout(Duration::from_secs(2));
    }
}
