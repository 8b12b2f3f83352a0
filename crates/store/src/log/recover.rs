//! Reads the files of a log at a start. Nothing here changes them: [`Appender::open`](super::append::Appender::open)
//! repairs a log that was read without errors.

use std::borrow::Cow;

use super::append::Boundary;
use super::disk::Disk;
use super::{Format, Frame};
use crate::StateError;

/// What reading the newest file found.
#[derive(Debug, Default)]
pub(crate) struct Newest {
    /// Its number; 0 if there is none.
    pub(crate) file: u32,
    /// The end of its last complete frame.
    pub(crate) end: Boundary,
    /// The length of the file.
    pub(super) size: u64,
    /// Bytes after this offset may never have been synced.
    pub(crate) unconfirmed: u64,
    /// Describes the torn write behind the end, for people. It must be cut off.
    pub(crate) torn: Option<String>,
}

/// Reads the newest file, whose frames begin at `start`. `each` gets every complete frame.
pub(crate) fn read_newest<F: Format>(
    disk: &impl Disk,
    file: u32,
    bytes: &[u8],
    start: Boundary,
    mut each: impl FnMut(&Frame<'_>) -> Result<(), String>,
) -> Result<Newest, StateError> {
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
                let proof = format!("batch {} at byte {} {}", frame.batch, at + offset, F::PROOF);
                return Err(damaged::<F>(disk, file, at, &format!("a stored batch is damaged; {proof}")));
            }
            later += 1;
        }
        let more = if later > 0 { format!(", with {later} batches after it") } else { String::new() };
        let what = format!("removed a batch that a crash left incomplete{more}, {} bytes", last + 1);
        torn = Some(format!("{}: at byte {at}: {what}", disk.path(file).display()));
    }
    if claimed > end.batch {
        return Err(damaged::<F>(disk, file, at, "its last batch refers to later batches"));
    }
    let unconfirmed = frames.iter().find(|(batch, _)| *batch > claimed).map_or(end.end, |(_, at)| *at);
    Ok(Newest { file, end, size: bytes.len() as u64, unconfirmed, torn })
}

/// Reads frames from `start` up to the first incomplete one, and passes each to `each` with its offset and its plain
/// records. Returns the end of the last.
pub(crate) fn read_frames<F: Format>(
    disk: &impl Disk,
    file: u32,
    bytes: &[u8],
    start: Boundary,
    mut each: impl FnMut(usize, &Frame<'_>) -> Result<(), String>,
) -> Result<Boundary, StateError> {
    let Boundary { mut batch, end } = start;
    let mut at = end as usize;
    while let Some(frame) = F::parse(&bytes[at..]) {
        let expected = batch.wrapping_add(1);
        if frame.batch != expected {
            let what = format!("found batch {}; expected batch {expected}", frame.batch);
            return Err(damaged::<F>(disk, file, at, &what));
        }
        let read =
            frame.open::<F>(disk.seal(), file).and_then(|records| each(at, &Frame { records: &records, ..frame }));
        read.map_err(|what| damaged::<F>(disk, file, at, &what))?;
        batch = frame.batch;
        at += frame.size();
    }
    Ok(Boundary { batch, end: at as u64 })
}

/// The plain records of the frame with which a file begins, and its end.
pub(crate) fn read_first<'a, F: Format>(
    disk: &impl Disk,
    file: u32,
    bytes: &'a [u8],
) -> Result<(Cow<'a, [u8]>, Boundary), StateError> {
    let first = F::parse(bytes).ok_or_else(|| damaged::<F>(disk, file, 0, "its first batch is damaged"))?;
    let records = first.open::<F>(disk.seal(), file).map_err(|what| damaged::<F>(disk, file, 0, &what))?;
    Ok((records, Boundary { batch: first.batch, end: first.size() as u64 }))
}

/// The whole content of a file.
pub(crate) fn read_all(disk: &impl Disk, file: u32) -> Result<Vec<u8>, StateError> {
    Ok(disk.read(file, 0, usize::MAX).map_err(disk.cannot("read", file))?)
}

/// The error for damage at an offset of a file.
pub(crate) fn damaged<F: Format>(disk: &impl Disk, file: u32, at: usize, what: &str) -> StateError {
    let file = disk.path(file);
    let dir = file.parent().unwrap_or(&file).display();
    let what = format!("at byte {at}: {what} (to keep the id but {}, move {dir} away)", F::COST);
    StateError::Damaged { file, what }
}
