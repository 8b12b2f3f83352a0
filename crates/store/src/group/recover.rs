//! Reads the group log at a start, and prepares it for writing.
//!
//! [`scan`] changes nothing. Only a log that was read without errors is repaired, by [`resume`].

use mutirao_state_machine::StoredGroup;
use mutirao_wire::{GroupId, ServerId};

use super::frame::Group;
use super::log::{Log, Sizes};
use super::record::{self, Line};
use crate::StateError;
use crate::log::append::Appender;
use crate::log::disk::Disk;
use crate::log::recover::{Newest, damaged, read_all, read_first, read_newest};

/// The result of reading the log.
#[derive(Debug)]
pub(super) struct Scan {
    /// The stored group; a new one if nothing is stored.
    pub(super) group: StoredGroup,
    /// The file with it.
    pub(super) newest: Newest,
    /// Older files, which are not needed.
    leftovers: Vec<u32>,
}

/// Reads the log of `master`. Changes nothing. If there is none, the new group gets the state id `fresh`.
pub(super) fn scan<D: Disk>(disk: &D, master: &ServerId, fresh: GroupId) -> Result<Scan, StateError> {
    let mut leftovers = disk.list().map_err(disk.cannot("find", 1))?;
    let mut group = StoredGroup::fresh(fresh);
    let Some(file) = leftovers.pop() else { return Ok(Scan { group, newest: Newest::default(), leftovers }) };
    let bytes = read_all(disk, file)?;
    let damaged = |what: &str| damaged::<Group>(disk, file, 0, what);
    let (first, start) = read_first::<Group>(disk, file, &bytes)?;
    begin(&first, file, master, &mut group).map_err(|what| damaged(&what))?;
    let newest = read_newest::<Group>(disk, file, &bytes, start, |frame| {
        record::read_all(frame.records).try_for_each(|line| add(line?, &mut group))
    })?;
    Ok(Scan { group, newest, leftovers })
}

/// Reads the first frame of a file.
fn begin(records: &[u8], file: u32, master: &ServerId, group: &mut StoredGroup) -> Result<(), String> {
    let mut lines = record::read_all(records);
    let Some(Line::File { number, master: found }) = lines.next().transpose()? else {
        return Err("its first line is not FILE".to_owned());
    };
    if number != u64::from(file) {
        return Err(format!("the file was renamed; it is file {number}"));
    }
    if found != *master {
        return Err(format!("it holds the group of server {found}; this is server {master}"));
    }
    lines.try_for_each(|line| add(line?, group))
}

fn add(line: Line, group: &mut StoredGroup) -> Result<(), String> {
    match line {
        Line::Write(write) => group.apply(write).map_err(str::to_owned),
        Line::File { .. } => Err("it has a FILE line after the first line".to_owned()),
    }
}

/// Repairs the log that was found, makes it durable, and opens it for writing. A new log and its state id are durable
/// when this returns.
pub(super) fn resume<D: Disk>(disk: D, scan: &Scan, master: &ServerId, sizes: Sizes) -> Result<Log<D>, StateError> {
    let end = Appender::open(disk, &scan.newest, &scan.leftovers, true)?;
    let master = master.clone();
    let state = scan.group.clone();
    let weigh_at = sizes.compact;
    let pending = String::new();
    let mut log = Log { end, sizes, master, state, is_marked: false, has_past: false, weigh_at, pending };
    let begun = if log.end.file == 0 { log.begin_file() } else { log.append_empty_batch() };
    begun.map_err(|error| log.end.unusable(&error))?;
    Ok(log)
}
