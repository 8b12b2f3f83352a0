//! Stops a command that reads its standard input although the input that its user has piped was not sent.
//!
//! The command gets a pipe that holds one byte and never ends. Taking that byte shows that it reads, and it then blocks
//! instead of computing a result from an empty input.

use std::fs::File;
use std::io::{self, PipeReader, Write};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use mutirao_process::tree;

use crate::{Context, STOP_GRACE};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `run` with the command's standard input. Also returns whether the command has read from it.
pub(super) fn watch<T>(context: &Context, run: impl FnOnce(File) -> io::Result<T>) -> io::Result<(T, bool)> {
    let (reader, mut writer) = tree::pipe()?;
    writer.write_all(b" ")?;
    let input = File::from(OwnedFd::from(reader.try_clone()?));
    let reader = &reader;
    let running = &context.0;
    let end = thread::scope(|scope| {
        let (_until_ended, ended) = mpsc::channel::<()>();
        thread::Builder::new().name("input".to_owned()).spawn_scoped(scope, move || {
            while ended.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if was_read(reader)
                    && let Some(tree) = running.tree().and_then(|tree| tree.upgrade())
                {
                    tree.stop(STOP_GRACE);
                }
            }
        })?;
        run(input)
    })?;
    Ok((end, was_read(reader)))
}

fn was_read(reader: &PipeReader) -> bool {
    rustix::io::ioctl_fionread(reader) == Ok(0)
}
