//! The shared values of a master: an append log in one text file, with the frames of the group's log.
//!
//! ```text
//!   values-00000002.log
//!     #16 87 8a0c61f2                 the first frame holds the whole table, each later one holds changes
//!     FORMAT 1
//!     1766644519000 {"KEY":"a",...}   the wall clock in milliseconds, from which `TTL_MS` counts, and an entry
//! ```
//!
//! The directory is made by the first write. A new file begins when the old one has doubled, or after a failed sync.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use mutirao_peers::values::Batch;
use mutirao_wire::shared::Entry;
use mutirao_wire::time::Time;

use super::group::frame::{self, Group};
use super::log::append::{Appender, Boundary};
use super::log::disk::{Disk, DiskError, FileDisk};
use super::log::recover::{Newest, damaged, read_all, read_first, read_newest};
use super::log::writer::Storing;
use super::log::{Format, Frame};
use super::{Dir, LogWriter, StateError};

/// The directory of the log in the state directory.
pub(super) const VALUES: &str = "values";

const HEADER: &str = "FORMAT 1\n";

/// A file grows by at least this before it is compacted.
const COMPACT_AFTER: u64 = if cfg!(test) { 200 } else { 4 << 20 };

/// Entries, each with the time since 1970 at which it was written.
type Stored = Vec<(Duration, Entry)>;

pub(super) struct Values;

impl Format for Values {
    const NAME: &'static str = VALUES;
    const MAGIC: &'static [u8] = Group::MAGIC;
    const FILL: u8 = Group::FILL;
    const SPARES_SPACE: bool = true;
    const PROOF: &'static str = Group::PROOF;
    const COST: &'static str = "fetch the shared values from other masters";

    fn parse(bytes: &[u8]) -> Option<Frame<'_>> {
        Group::parse(bytes)
    }
}

/// A batch for the writing thread.
pub struct Write {
    pub batch: Batch,
    /// The table without the batch's writes. Required if the store wants it.
    pub table: Option<Batch>,
    pub now: Time,
    pub wall: Duration,
}

impl Write {
    fn body(&self, header: &str, records: &Batch) -> Vec<u8> {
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

struct Log<D> {
    end: Appender<D>,
    compact_at: u64,
}

impl<D: Disk> Log<D> {
    fn open(disk: D) -> Result<(Log<D>, Stored), StateError> {
        let mut files = disk.list().map_err(disk.cannot("find", 1))?;
        let mut stored = Vec::new();
        let mut newest = Newest::default();
        let mut start = Boundary::default();
        if let Some(file) = files.pop() {
            let bytes = read_all(&disk, file)?;
            let damaged = |what: &str| damaged::<Values>(&disk, file, 0, what);
            let first;
            (first, start) = read_first::<Values>(&disk, file, &bytes)?;
            let table = first.strip_prefix(HEADER.as_bytes());
            let table =
                table.ok_or_else(|| damaged("it does not have format 1; a later release may have written it"))?;
            read_entries(table, &mut stored).map_err(|what| damaged(&what))?;
            newest =
                read_newest::<Values>(&disk, file, &bytes, start, |frame| read_entries(frame.records, &mut stored))?;
        }
        if let Some(torn) = &newest.torn {
            log::warn!("{torn}");
        }
        let end = Appender::open(disk, &newest, &files, true)?;
        Ok((Log { end, compact_at: 2 * start.end + COMPACT_AFTER }, stored))
    }

    fn wants_table(&self) -> bool {
        self.end.abandoned || self.end.written.end >= self.compact_at
    }

    fn store(&mut self, write: &Write) -> Result<(), DiskError> {
        if let Some(table) = &write.table {
            let old = self.end.file;
            let number = self.end.written.batch + 1;
            let frame =
                frame::stored::<Values>(&self.end.disk, self.end.next_file()?, number, &write.body(HEADER, table));
            match self.end.begin_file(&frame, number, "write") {
                // If the removal fails, the next start removes the file.
                Ok(()) => _ = self.end.disk.remove(old),
                Err(error) if self.end.abandoned => return Err(error),
                Err(error) => log::warn!("values: cannot compact the log: {error}"),
            }
            self.compact_at = self.end.written.end * if self.end.file == old { 1 } else { 2 } + COMPACT_AFTER;
        }
        self.append(&write.body("", &write.batch))
    }

    fn append(&mut self, body: &[u8]) -> Result<(), DiskError> {
        let mut frame = frame::stored::<Values>(&self.end.disk, self.end.file, self.end.written.batch + 1, body);
        self.end.append::<Values>(&mut frame, 0)?;
        self.end.sync()
    }
}

fn read_entries(lines: &[u8], into: &mut Stored) -> Result<(), String> {
    for line in str::from_utf8(lines).map_err(|error| error.to_string())?.lines() {
        let read = |(wall, json): (&str, &str)| Some((Duration::from_millis(wall.parse().ok()?), Entry::decode(json)?));
        into.push(line.split_once(' ').and_then(read).ok_or("a line is no shared value")?);
    }
    Ok(())
}

/// The stored values, before the writing thread is started.
pub struct ValueStore {
    dir: Dir,
    /// `None` until there is something to store.
    log: Option<Log<FileDisk>>,
}

impl ValueStore {
    /// Reads the values in a locked state directory. A damaged log is an error, and stays as it is.
    pub fn open(dir: &Dir) -> Result<(ValueStore, Stored), StateError> {
        let found = dir.join(VALUES).exists().then(|| Log::open(FileDisk::new(dir, VALUES)?));
        let (log, stored) = found.transpose()?.unzip();
        Ok((ValueStore { dir: dir.clone(), log }, stored.unwrap_or_default()))
    }

    /// Whether the next [`Write`] must bring the table.
    pub fn wants_table(&self) -> bool {
        self.log.as_ref().is_none_or(Log::wants_table)
    }

    /// Starts the thread. After each write it calls `tell` with the result and with [`ValueStore::wants_table`].
    pub fn start(self, tell: impl Fn(Result<(), String>, bool) + Send + 'static) -> io::Result<LogWriter<(), Write>> {
        LogWriter::start(VALUES, (self, tell))
    }

    fn write(&mut self, write: &Write) -> Result<(), String> {
        let log = match self.log.take() {
            Some(log) => log,
            None => FileDisk::new(&self.dir, VALUES).and_then(Log::open).map_err(|error| error.to_string())?.0,
        };
        Ok(self.log.insert(log).store(write)?)
    }
}

impl<T: Fn(Result<(), String>, bool)> Storing<(), Write> for (ValueStore, T) {
    fn store(&mut self, waiting: &mut VecDeque<((), Write)>) -> Option<Duration> {
        let (store, tell) = self;
        tell(store.write(&waiting.pop_front()?.1), store.wants_table());
        None
    }

    // Only the core has the table, so compaction is part of a write.
    fn wants_compaction(&self) -> bool {
        false
    }

    fn compact(&mut self) -> Result<(), String> {
        Ok(())
    }

    fn close(&mut self) {
        if let Some(log) = self.0.log.as_mut().filter(|log| !log.end.abandoned) {
            // An empty batch marks a clean end, so that damage to the last values is not taken for a torn write.
            let _ = log.append(b"");
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_peers::values::Record;
    use mutirao_wire::shared::Version;

    use super::*;
    use crate::log::sim_disk::{Fault, Keep, SimDisk};

    /// Tries twelve writes, and returns those that were acknowledged.
    fn fill(mut log: Log<SimDisk>) -> Batch {
        let mut table = Batch::new();
        for key in 0..12 {
            let version = Version::parse("0000000000000001-a").unwrap();
            let value = Some([key * 20, b'\n'].into());
            let batch = vec![Record { key: key.to_string().into(), version, value, expires: None }.into()];
            let write =
                Write { batch, table: log.wants_table().then(|| table.clone()), now: Time::ZERO, wall: Duration::ZERO };
            if log.store(&write).is_ok() {
                table.extend(write.batch);
            }
        }
        table
    }

    #[test]
    fn so_do_sealed_writes() {
        crate::log::sim_disk::sealed(acknowledged_writes_survive_a_fault_at_any_step_and_a_power_cut);
    }

    #[test]
    fn acknowledged_writes_survive_a_fault_at_any_step_and_a_power_cut() {
        for (step, fault) in (0..60).flat_map(|step| [Fault::Crash, Fault::Fail, Fault::FailAfter].map(|it| (step, it)))
        {
            let disk = SimDisk::default();
            let (log, _) = Log::open(disk.clone()).unwrap();
            disk.fail(step, 1, fault);
            let table = fill(log);
            assert!(fault == Fault::Crash || table.len() >= 11, "it recovers from step {step}");
            for keep in [Keep::Bytes(0), Keep::Bytes(30), Keep::All] {
                let (_, stored) = Log::open(disk.power_cut(keep)).unwrap();
                assert!(
                    table.iter().all(|it| stored.contains(&(Duration::ZERO, it.entry(Time::ZERO)))),
                    "{step} {fault:?}"
                );
            }
        }
    }
}
