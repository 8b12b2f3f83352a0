//! Keeps the standard output of a job that has a checkpoint, so that the output of its last attempt is complete.
//!
//! The text is appended to a file beside the job's directory, which the checkpoint carries like any other. An attempt
//! that resumes begins by printing that file.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use mutirao_wire::checkpoint::PRINTED_FILE;

use super::{Checkpoint, locked};

/// Where a command's standard output is recorded.
#[derive(Debug, Default)]
pub(super) enum PrintedRecord {
    /// It is not recorded, because it is no result, as with a resident command.
    #[default]
    Unwanted,
    Empty,
    Open(File),
    /// A write has failed, so no further checkpoint is complete.
    Failed(ErrorKind),
}

/// Opens what earlier attempts have printed. `root` contains the job's directory. Call this before the command starts,
/// because it could put a symlink there.
pub(crate) fn open_printed(root: &Path) -> io::Result<Option<io::Take<File>>> {
    let path = root.join(PRINTED_FILE);
    match path.symlink_metadata() {
        Ok(found) if found.is_file() => Ok(Some(File::options().read(true).append(true).open(path)?.take(found.len()))),
        _ => Ok(None),
    }
}

impl Checkpoint {
    /// Starts to record the standard output, after that of `earlier` attempts.
    pub(crate) fn record_printed(&self, earlier: Option<File>) {
        *locked(&self.printed) = earlier.map_or(PrintedRecord::Empty, PrintedRecord::Open);
    }

    pub(crate) fn on_printed(&self, bytes: &[u8]) {
        let mut printed = locked(&self.printed);
        if matches!(*printed, PrintedRecord::Empty) {
            let created = File::create_new(self.dir.with_file_name(PRINTED_FILE));
            *printed = created.map_or_else(|error| PrintedRecord::Failed(error.kind()), PrintedRecord::Open);
        }
        if let PrintedRecord::Open(file) = &mut *printed
            && let Err(error) = file.write_all(bytes)
        {
            *printed = PrintedRecord::Failed(error.kind());
        }
    }

    /// Fails if some of the standard output was not recorded.
    pub(super) fn check_printed(&self) -> io::Result<()> {
        match *locked(&self.printed) {
            PrintedRecord::Failed(kind) => Err(io::Error::other(format!("cannot store the job's output: {kind}"))),
            _ => Ok(()),
        }
    }
}
