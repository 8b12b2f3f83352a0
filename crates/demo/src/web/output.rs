//! Prints the lines of all processes. If nobody reads them, they are left out, so that no server has to wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::printer::{Printer, stamped};

/// Marks messages of the cluster itself. It is as wide as the name of a server.
const OWN: &str = "----    ";

/// Colour and name of a process.
pub(super) type Label = (usize, String);

#[derive(Clone)]
pub(super) struct Output {
    lines: Sender<(Instant, Option<Label>, String)>,
    lost: Arc<AtomicU64>,
    done: Receiver<()>,
}

impl Output {
    pub(super) fn start() -> io::Result<Output> {
        let (lines, waiting) = bounded(1024);
        let (printing, done) = bounded(0);
        let output = Output { lines, lost: Arc::default(), done };
        let lost = Arc::clone(&output.lost);
        let began = Instant::now();
        thread::Builder::new().spawn(move || -> io::Result<()> {
            let mut printer = Printer::here();
            let _printing = printing;
            for (at, label, text) in waiting {
                match label {
                    Some((colour, name)) => printer.named(at - began, colour, &format!("{name:8}"), &text)?,
                    None => printer.bold(&stamped(at - began, OWN, &text))?,
                }
                if let count @ 1.. = lost.swap(0, Relaxed) {
                    printer.bold(&stamped(
                        at - began,
                        OWN,
                        &format!("{count} lines are missing: the output was not read"),
                    ))?;
                }
            }
            Ok(())
        })?;
        Ok(output)
    }

    pub(super) fn print(&self, label: Option<Label>, text: String) {
        let line = (Instant::now(), label, text);
        // Even a timeout of zero would give up the CPU for each line, which stalls a server on a busy machine.
        let is_lost = match self.lost.load(Relaxed) {
            0 => self.lines.send_timeout(line, Duration::from_millis(500)).is_err(),
            _ => self.lines.try_send(line).is_err(),
        };
        if is_lost {
            self.lost.fetch_add(1, Relaxed);
        }
    }

    /// Prints a message of the cluster itself.
    pub(super) fn say(&self, text: impl Into<String>) {
        self.print(None, text.into());
    }

    /// Waits briefly until everything is printed.
    pub(super) fn finish(self) {
        drop(self.lines);
        let _ = self.done.recv_timeout(Duration::from_secs(2));
    }
}
