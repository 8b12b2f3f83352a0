//! Tells whether a run has replaced an input, as `sed -i` does, or has written into it, as `>>` does. The client needs
//! to know where the input is a symlink on its own disk.
//!
//! A replacement has another inode or, since inode numbers are reused, at least a later creation time. On a file system
//! without creation times, nothing is reported.
//!
//! The price is a wait of up to one clock tick before a job that may edit its inputs. A hard link could keep the inode
//! alive, but `gzip` would then refuse the file, and open files are limited.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::time::Duration;

use mutirao_auth::nonce;
use mutirao_os::FileStamp;

use super::{Checkout, PlacedInput};
use crate::TreeNode;

/// The longest tick of a kernel's clock, in milliseconds, with a margin.
const MAX_TICK_MS: u64 = 30;

impl Checkout {
    /// Makes the next scan fill in [`RunOutputs::replacements`](super::RunOutputs::replacements), if the file system
    /// allows it. Call this before the run. It waits for up to one clock tick, until a new file is younger than every
    /// input.
    pub fn detect_replacements(&mut self) -> io::Result<()> {
        let Some(last) = self.last_created else { return Ok(()) };
        // Windows gives a file the creation time of the one that it replaces.
        if cfg!(windows) {
            return Ok(());
        }
        let probe = self.root.join(nonce());
        for attempt in 0..=MAX_TICK_MS {
            let mut file = File::create_new(&probe)?;
            self.detects_replacements = file.metadata()?.created().is_ok_and(|created| created > last);
            // Since Linux 6.13, writing to a file whose times were just read advances the clock of the file system.
            let written = if self.detects_replacements { Ok(()) } else { file.write_all(b"x") };
            drop(file);
            fs::remove_file(&probe).and(written)?;
            if self.detects_replacements {
                break;
            }
            std::thread::sleep(Duration::from_millis(attempt.min(1)));
        }
        Ok(())
    }
}

impl PlacedInput {
    /// Whether `found` is another file or directory than this input. `None` if it is of another type, or a symlink.
    pub(super) fn is_replaced_by(&self, found: &Metadata) -> Option<bool> {
        let has_same_type = match self.node {
            TreeNode::Directory(_) => found.is_dir(),
            TreeNode::File(_) => found.is_file(),
            TreeNode::Link(_) => false,
        };
        has_same_type.then(|| (FileStamp::of(found).id, found.created().ok()) != (self.stamp.id, self.created))
    }
}
