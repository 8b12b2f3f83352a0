//! Reads the files of a log at startup, without modifying them. [`Appender::open`](super::append::Appender::open) then
//! repairs a log that was read without errors.

use std::borrow::Cow;

use mutirao_wire::shell::quoted_line;

use super::append::BatchBoundary;
use super::disk::LogDisk;
use super::{LogFormat, LogFrame};
use crate::StateError;

/// The result of reading the newest file of a log.
#[derive(Debug, Default)]
pub(crate) struct NewestFile {
    /// The file's number; 0 if there is no file.
    pub(crate) file: u32,
    /// The end of the file's last complete frame.
    pub(crate) end: BatchBoundary,
    /// The length of the file.
    pub(super) size: u64,
    /// Bytes after this offset may never have been synced.
    pub(crate) unconfirmed: u64,
    /// A human-readable description of the torn write after the end, which must be truncated.
    pub(crate) torn: Option<String>,
}

/// Reads the newest file, whose frames begin at `start`, and calls `each` for every complete frame.
pub(crate) fn read_newest<F: LogFormat>(
    disk: &impl LogDisk,
    file: u32,
    bytes: &[u8],
    start: BatchBoundary,
    mut each: impl FnMut(&LogFrame<'_>) -> Result<(), String>,
) -> Result<NewestFile, StateError> {
    let mut claimed = start.batch;
    let mut frames = Vec::new();
    let end = read_frames::<F>(disk, file, bytes, start, |at, frame| {
        claimed = claimed.max(frame.synced);
        frames.push((frame.batch, at as u64));
        each(frame)
    })?;
    let at = end.end as usize;
    let rest = &bytes[at..];
    let mut torn = None;
    if let Some(last) = rest.iter().rposition(|byte| *byte != 0 && *byte != F::FILL) {
        let mut later = 0;
        for (offset, frame) in F::find(rest) {
            if frame.synced > end.batch {
                let proof = format!("disk write {} at byte {} {}", frame.batch, at + offset, F::PROOF_TEXT);
                return Err(damaged::<F>(
                    disk,
                    file,
                    at,
                    &format!("a set of saved records is damaged, and not by a crash: {proof}"),
                ));
            }
            later += 1;
        }
        let more = if later > 0 { format!(" and {later} later writes") } else { String::new() };
        let what = format!(
            "discarded an unfinished write left by a crash{more} ({} bytes); earlier records are intact",
            last + 1
        );
        torn = Some(format!("{}: at byte {at}: {what}", disk.path(file).display()));
    }
    if claimed > end.batch {
        return Err(damaged::<F>(disk, file, at, "the file refers to later records that are missing"));
    }
    let unconfirmed = frames.iter().find(|(batch, _)| *batch > claimed).map_or(end.end, |(_, at)| *at);
    Ok(NewestFile { file, end, size: bytes.len() as u64, unconfirmed, torn })
}

/// Reads frames from `start` up to the first incomplete one, and calls `each` with every decrypted frame and its
/// offset. Returns the end of the last frame.
pub(crate) fn read_frames<F: LogFormat>(
    disk: &impl LogDisk,
    file: u32,
    bytes: &[u8],
    start: BatchBoundary,
    mut each: impl FnMut(usize, &LogFrame<'_>) -> Result<(), String>,
) -> Result<BatchBoundary, StateError> {
    let BatchBoundary { mut batch, end } = start;
    let mut at = end as usize;
    while let Some(frame) = F::parse(&bytes[at..]) {
        let expected = batch.wrapping_add(1);
        if frame.batch != expected {
            let what = format!(
                "saved records are missing or out of sequence: found disk write {}; expected {expected}",
                frame.batch
            );
            return Err(damaged::<F>(disk, file, at, &what));
        }
        let read = frame
            .decrypt::<F>(disk.cipher(), file)
            .and_then(|records| each(at, &LogFrame { records: &records, ..frame }));
        read.map_err(|what| damaged::<F>(disk, file, at, &what))?;
        batch = frame.batch;
        at += frame.size();
    }
    Ok(BatchBoundary { batch, end: at as u64 })
}

/// Returns the decrypted records of a file's first frame, and the end of that frame.
pub(crate) fn read_first<'a, F: LogFormat>(
    disk: &impl LogDisk,
    file: u32,
    bytes: &'a [u8],
) -> Result<(Cow<'a, [u8]>, BatchBoundary), StateError> {
    let first =
        F::parse(bytes).ok_or_else(|| damaged::<F>(disk, file, 0, "the file's first set of records is damaged"))?;
    let records = first.decrypt::<F>(disk.cipher(), file).map_err(|what| damaged::<F>(disk, file, 0, &what))?;
    Ok((records, BatchBoundary { batch: first.batch, end: first.size() as u64 }))
}

/// The whole content of a file.
pub(crate) fn read_all(disk: &impl LogDisk, file: u32) -> Result<Vec<u8>, StateError> {
    Ok(disk.read(file, 0, usize::MAX).map_err(disk.error_context("read", file))?)
}

/// Creates an error that reports corruption at offset `at` of a file.
pub(crate) fn damaged<F: LogFormat>(disk: &impl LogDisk, file: u32, at: usize, what: &str) -> StateError {
    if !F::CAN_BE_SALVAGED {
        return unusable::<F>(disk, file, at, what);
    }
    let file = disk.path(file);
    let dir = quoted_line(&[file.ancestors().nth(2).unwrap_or(&file).to_string_lossy()]);
    let what =
        format!("at byte {at}: {what}; to recover the intact jobs, run `mutirao admin salvage --data-dir {dir}`");
    StateError::Damaged { file, what }
}

/// Creates an error for a file that no salvage can make usable.
pub(crate) fn unusable<F: LogFormat>(disk: &impl LogDisk, file: u32, at: usize, what: &str) -> StateError {
    let file = disk.path(file);
    let dir = file.parent().unwrap_or(&file).display();
    let what = format!("at byte {at}: {what} (to keep this node's id but {}, move {dir} away)", F::COST_TEXT);
    StateError::Damaged { file, what }
}
