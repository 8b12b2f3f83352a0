//! Recovers the group log (a master's stored Raft state) at startup, and opens it for writing.
//!
//! [`scan`] changes nothing. Only a log that was read without errors is repaired, by [`resume`].

use mutirao_state_machine::StoredGroup;
use mutirao_wire::{GroupId, ServerId};

use super::frame::GroupFormat;
use super::log::{GroupLogFile, GroupLogSizes};
use super::record::{self, GroupRecord};
use crate::StateError;
use crate::log::append::Appender;
use crate::log::disk::LogDisk;
use crate::log::recover::{NewestFile, damaged, read_all, read_first, read_newest};

/// The result of reading the log.
#[derive(Debug)]
pub(super) struct GroupLogScan {
    /// The recovered group, or a new one if nothing was stored.
    pub(super) group: StoredGroup,
    /// The file that holds the group.
    pub(super) newest: NewestFile,
    /// Obsolete older log files.
    leftovers: Vec<u32>,
}

/// Reads the log of `master` without modifying it. If there is no log, the new group gets the state id `fresh`.
pub(super) fn scan<D: LogDisk>(disk: &D, master: &ServerId, fresh: GroupId) -> Result<GroupLogScan, StateError> {
    let mut leftovers = disk.list().map_err(disk.error_context("find", 1))?;
    let mut group = StoredGroup::fresh(fresh);
    let Some(file) = leftovers.pop() else {
        return Ok(GroupLogScan { group, newest: NewestFile::default(), leftovers });
    };
    let bytes = read_all(disk, file)?;
    let damaged = |what: &str| damaged::<GroupFormat>(disk, file, 0, what);
    let (first, start) = read_first::<GroupFormat>(disk, file, &bytes)?;
    apply_first_frame(&first, file, master, &mut group).map_err(|what| damaged(&what))?;
    let newest = read_newest::<GroupFormat>(disk, file, &bytes, start, |frame| {
        record::read_all(frame.records).try_for_each(|line| apply_record(line?, &mut group))
    })?;
    Ok(GroupLogScan { group, newest, leftovers })
}

/// Validates and applies the first frame of a file.
fn apply_first_frame(records: &[u8], file: u32, master: &ServerId, group: &mut StoredGroup) -> Result<(), String> {
    let mut lines = record::read_all(records);
    let Some(GroupRecord::File { number, master: found }) = lines.next().transpose()? else {
        return Err("the file does not start with its header (a FILE line)".to_owned());
    };
    if number != u64::from(file) {
        return Err(format!("the file was renamed; its header identifies it as file {number}"));
    }
    if found != *master {
        return Err(format!("this state belongs to master {found}, not {master}"));
    }
    lines.try_for_each(|line| apply_record(line?, group))
}

fn apply_record(line: GroupRecord, group: &mut StoredGroup) -> Result<(), String> {
    match line {
        GroupRecord::Write(write) => group.apply(write).map_err(str::to_owned),
        GroupRecord::File { .. } => Err("the file has a second header (a FILE line)".to_owned()),
    }
}

/// Repairs the log that was found, makes it durable, and opens it for writing. A new log and its state id are durable
/// when this returns.
pub(super) fn resume<D: LogDisk>(
    disk: D,
    scan: &GroupLogScan,
    master: &ServerId,
    sizes: GroupLogSizes,
) -> Result<GroupLogFile<D>, StateError> {
    let mut log = GroupLogFile {
        appender: Appender::open(disk, &scan.newest, &scan.leftovers, true)?,
        sizes,
        master: master.clone(),
        state: scan.group.clone(),
        ends_with_empty_batch: false,
        has_old_group: false,
        check_compaction_at: sizes.compact_threshold,
        pending: String::new(),
    };
    let begun = if log.appender.file == 0 { log.rotate() } else { log.append_empty_batch() };
    begun.map_err(|error| log.appender.startup_error(&error))?;
    Ok(log)
}
