//! Persists a master's shared key-value store as an append-only text log, with the same framing as the group log.
//!
//! ```text
//!   values-00000002.log
//!     #16 87 8a0c61f2                 the first frame holds the whole table, each later one holds changes
//!     FORMAT 1
//!     1766644519000 {"KEY":"a",...}   the wall clock in milliseconds, from which `TTL_MS` counts, and an entry
//! ```
//!
//! The directory is created by the first write. A new file is started when the old one has doubled in size, or after a
//! failed sync.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use mutirao_state_machine::value_record::ValueBatch;
use mutirao_wire::shared::Entry;
use mutirao_wire::time::Time;

use super::group::frame::{self, GroupFormat};
use super::log::append::{Appender, BatchBoundary};
use super::log::disk::{DiskError, FileDisk, LogDisk};
use super::log::recover::{NewestFile, damaged, read_all, read_first, read_newest};
use super::log::writer::LogBackend;
use super::log::{LogFormat, LogFrame};
use super::{DataDir, LogWriter, StateError};

/// The directory of the log in the state directory.
pub(super) const VALUES: &str = "values";

const HEADER: &str = "FORMAT 1\n";

/// The minimum growth of a file, in bytes, before it is compacted.
const COMPACT_AFTER: u64 = if cfg!(test) { 200 } else { 4 << 20 };

/// Entries, each with the time since 1970 at which it was written.
type StoredValues = Vec<(Duration, Entry)>;

pub(super) struct ValuesFormat;

impl LogFormat for ValuesFormat {
    const NAME: &'static str = VALUES;
    const MAGIC: &'static [u8] = GroupFormat::MAGIC;
    const FILL: u8 = GroupFormat::FILL;
    const RELEASES_SPACE: bool = true;
    const PROOF_TEXT: &'static str = GroupFormat::PROOF_TEXT;
    const COST_TEXT: &'static str = "fetch the shared values from other masters";

    fn parse(bytes: &[u8]) -> Option<LogFrame<'_>> {
        GroupFormat::parse(bytes)
    }
}

/// A batch for the writing thread.
pub struct ValuesWrite {
    pub batch: ValueBatch,
    /// A snapshot of all shared values before this batch. Required if `ValueStore::wants_table` last returned true.
    pub table: Option<ValueBatch>,
    pub now: Time,
    pub wall: Duration,
}

impl ValuesWrite {
    fn body(&self, header: &str, records: &ValueBatch) -> Vec<u8> {
        let mut body = header.as_bytes().to_vec();
        let wall = format!("{} ", self.wall.as_millis());
        for record in records {
            body.extend_from_slice(wall.as_bytes());
            record.entry(self.now).encode(&mut body);
            body.push(b'\n');
        }
        body
    }
}

struct ValuesLog<D> {
    appender: Appender<D>,
    compact_at: u64,
}

impl<D: LogDisk> ValuesLog<D> {
    fn open(disk: D) -> Result<(ValuesLog<D>, StoredValues), StateError> {
        let mut files = disk.list().map_err(disk.error_context("find", 1))?;
        let mut stored = Vec::new();
        let mut newest = NewestFile::default();
        let mut start = BatchBoundary::default();
        if let Some(file) = files.pop() {
            let bytes = read_all(&disk, file)?;
            let damaged = |what: &str| damaged::<ValuesFormat>(&disk, file, 0, what);
            let first;
            (first, start) = read_first::<ValuesFormat>(&disk, file, &bytes)?;
            let table = first.strip_prefix(HEADER.as_bytes());
            let table =
                table.ok_or_else(|| damaged("the file does not have format 1; a later release may have written it"))?;
            read_entries(table, &mut stored).map_err(|what| damaged(&what))?;
            newest = read_newest::<ValuesFormat>(&disk, file, &bytes, start, |frame| {
                read_entries(frame.records, &mut stored)
            })?;
        }
        if let Some(torn) = &newest.torn {
            log::warn!("{torn}");
        }
        let appender = Appender::open(disk, &newest, &files, true)?;
        Ok((ValuesLog { appender, compact_at: 2 * start.end + COMPACT_AFTER }, stored))
    }

    fn wants_table(&self) -> bool {
        self.appender.abandoned || self.appender.written.end >= self.compact_at
    }

    fn store(&mut self, write: &ValuesWrite) -> Result<(), DiskError> {
        if let Some(table) = &write.table {
            let old = self.appender.file;
            let file = self.appender.next_file()?;
            match frame::begin_file::<ValuesFormat>(&mut self.appender, file, &write.body(HEADER, table)) {
                // If the removal fails, the next start removes the file.
                Ok(()) => _ = self.appender.disk.remove(old),
                Err(error) if self.appender.abandoned => return Err(error),
                Err(error) => log::warn!("values: cannot compact the log of shared values to free disk space: {error}"),
            }
            self.compact_at = self.appender.written.end * if self.appender.file == old { 1 } else { 2 } + COMPACT_AFTER;
        }
        self.append(&write.body("", &write.batch))
    }

    fn append(&mut self, body: &[u8]) -> Result<(), DiskError> {
        frame::append::<ValuesFormat>(&mut self.appender, body, 0)
    }
}

fn read_entries(lines: &[u8], into: &mut StoredValues) -> Result<(), String> {
    for line in str::from_utf8(lines).map_err(|error| error.to_string())?.lines() {
        let read = |(wall, json): (&str, &str)| Some((Duration::from_millis(wall.parse().ok()?), Entry::decode(json)?));
        into.push(line.split_once(' ').and_then(read).ok_or("a line is not a valid shared value")?);
    }
    Ok(())
}

/// The stored values, before the writing thread is started.
pub struct ValueStore {
    dir: DataDir,
    /// The log, which is created by the first write.
    log: Option<ValuesLog<FileDisk>>,
}

impl ValueStore {
    /// Loads the values from a locked state directory. A corrupt log is an error, and is left unchanged.
    pub fn open(dir: &DataDir) -> Result<(ValueStore, StoredValues), StateError> {
        let found = dir.join(VALUES).exists().then(|| ValuesLog::open(FileDisk::new(dir, VALUES)?));
        let (log, stored) = found.transpose()?.unzip();
        Ok((ValueStore { dir: dir.clone(), log }, stored.unwrap_or_default()))
    }

    /// Whether the next [`ValuesWrite`] must include a snapshot of all shared values, with which to start a new log
    /// file.
    pub fn wants_table(&self) -> bool {
        self.log.as_ref().is_none_or(ValuesLog::wants_table)
    }

    /// Starts the thread. After each write it calls `notify` with the result and with [`ValueStore::wants_table`].
    pub fn start(
        self,
        notify: impl Fn(Result<(), String>, bool) + Send + 'static,
    ) -> io::Result<LogWriter<(), ValuesWrite>> {
        LogWriter::start(VALUES, (self, notify))
    }

    fn write(&mut self, write: &ValuesWrite) -> Result<(), String> {
        let log = match self.log.take() {
            Some(log) => log,
            None => FileDisk::new(&self.dir, VALUES).and_then(ValuesLog::open).map_err(|error| error.to_string())?.0,
        };
        Ok(self.log.insert(log).store(write)?)
    }
}

impl<T: Fn(Result<(), String>, bool)> LogBackend<(), ValuesWrite> for (ValueStore, T) {
    fn store(&mut self, waiting: &mut VecDeque<((), ValuesWrite)>) -> Option<Duration> {
        let (store, notify) = self;
        notify(store.write(&waiting.pop_front()?.1), store.wants_table());
        None
    }

    // This thread cannot compact on its own, because only the core has the whole table. A write that includes the table
    // compacts the log instead.
    fn wants_compaction(&self) -> bool {
        false
    }

    fn compact(&mut self) -> Result<(), String> {
        Ok(())
    }

    fn close(&mut self) {
        if let Some(log) = self.0.log.as_mut().filter(|log| !log.appender.abandoned) {
            // An empty batch marks a clean end, so that damage to the last values is not taken for a torn write.
            let _ = log.append(b"");
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::value_record::ValueRecord;
    use mutirao_wire::shared::Version;

    use super::*;
    use crate::log::sim_disk::{DiskFault, SimLogDisk, SurvivingWrites};

    /// Tries twelve writes, and returns those that were acknowledged.
    fn fill(mut log: ValuesLog<SimLogDisk>) -> ValueBatch {
        let mut table = ValueBatch::new();
        for key in 0..12 {
            let version = Version::parse("0000000000000001-a").unwrap();
            let value = Some([key * 20, b'\n'].into());
            let batch = vec![ValueRecord { key: key.to_string().into(), version, value, expires: None }.into()];
            let write = ValuesWrite {
                batch,
                table: log.wants_table().then(|| table.clone()),
                now: Time::ZERO,
                wall: Duration::ZERO,
            };
            if log.store(&write).is_ok() {
                table.extend(write.batch);
            }
        }
        table
    }

    #[test]
    fn encrypted_writes_survive_faults_too() {
        crate::log::sim_disk::with_encryption(acknowledged_writes_survive_a_fault_at_any_step_and_a_power_cut);
    }

    #[test]
    fn acknowledged_writes_survive_a_fault_at_any_step_and_a_power_cut() {
        for (step, fault) in
            (0..60).flat_map(|step| [DiskFault::Crash, DiskFault::Fail, DiskFault::FailAfter].map(|it| (step, it)))
        {
            let disk = SimLogDisk::default();
            let (log, _) = ValuesLog::open(disk.clone()).unwrap();
            disk.fail(step, 1, fault);
            let table = fill(log);
            assert!(fault == DiskFault::Crash || table.len() >= 11, "it recovers from step {step}");
            for keep in [SurvivingWrites::Bytes(0), SurvivingWrites::Bytes(30), SurvivingWrites::All] {
                let (_, stored) = ValuesLog::open(disk.power_cut(keep)).unwrap();
                assert!(
                    table.iter().all(|it| stored.contains(&(Duration::ZERO, it.entry(Time::ZERO)))),
                    "{step} {fault:?}"
                );
            }
        }
    }
}
