//! A map and a queue that use bounded memory by spilling to anonymous temporary files. If those cannot be written, the
//! values stay in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::marker::PhantomData;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use crossbeam_channel::Receiver;
use mutirao_wire::JobId;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum number of bytes that a map keeps in memory.
const MAX_MEMORY_BYTES: usize = 2 << 20;

/// The memory overhead of each value, in bytes.
const OVERHEAD: usize = 64;

/// The size of an entry of the index: the position and the length of a value.
const INDEX_ENTRY_BYTES: u64 = 16;

/// A map from numbers to values that spills to disk. The numbers should be dense, because the on-disk index has a slot
/// for each up to the highest.
#[derive(Debug)]
pub struct SpillMap<T> {
    memory: BTreeMap<u64, Box<[u8]>>,
    bytes: usize,
    disk: Option<SpillFiles>,
    values: PhantomData<T>,
}

#[derive(Debug)]
struct SpillFiles {
    index: File,
    data: File,
    /// How many values were written and not taken yet.
    count: u64,
}

impl<T> Default for SpillMap<T> {
    fn default() -> Self {
        SpillMap { memory: BTreeMap::new(), bytes: 0, disk: None, values: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> SpillMap<T> {
    /// Inserts a value, replacing any existing one with this number.
    pub fn put(&mut self, number: u64, value: &T) {
        let bytes = serde_json::to_vec(value).expect("spilled values have only strings and numbers");
        self.take_from_memory(number);
        if self.bytes < MAX_MEMORY_BYTES || self.write(number, &bytes).is_err() {
            self.bytes += bytes.len() + OVERHEAD;
            self.memory.insert(number, bytes.into());
        }
    }

    /// Takes the value with this number. Once it is taken, that number must not be asked for again.
    ///
    /// # Errors
    /// Fails if a temporary file cannot be read.
    pub fn take(&mut self, number: u64) -> io::Result<Option<T>> {
        let unread = |error| io::Error::other(format!("cannot read a temporary file: {error}"));
        let bytes = match self.take_from_memory(number) {
            None => self.read(number).map_err(unread)?,
            found => found,
        };
        Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }

    fn take_from_memory(&mut self, number: u64) -> Option<Box<[u8]>> {
        let bytes = self.memory.remove(&number)?;
        self.bytes -= bytes.len() + OVERHEAD;
        Some(bytes)
    }

    fn write(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        let disk = match &mut self.disk {
            Some(disk) => disk,
            none => none.insert(SpillFiles { index: tempfile::tempfile()?, data: tempfile::tempfile()?, count: 0 }),
        };
        let position = disk.data.seek(SeekFrom::End(0))?;
        disk.data.write_all(bytes)?;
        disk.index.seek(SeekFrom::Start(number.saturating_mul(INDEX_ENTRY_BYTES)))?;
        disk.index.write_all([position, bytes.len() as u64].map(u64::to_le_bytes).as_flattened())?;
        disk.count += 1;
        Ok(())
    }

    fn read(&mut self, number: u64) -> io::Result<Option<Box<[u8]>>> {
        let Some(disk) = &mut self.disk else { return Ok(None) };
        let mut entry = [[0; 8]; 2];
        disk.index.seek(SeekFrom::Start(number.saturating_mul(INDEX_ENTRY_BYTES)))?;
        match disk.index.read_exact(entry.as_flattened_mut()) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let [position, length] = entry.map(u64::from_le_bytes);
        if length == 0 {
            return Ok(None);
        }
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        disk.data.seek(SeekFrom::Start(position))?;
        disk.data.read_exact(&mut bytes)?;
        disk.count -= 1;
        self.disk.take_if(|disk| disk.count == 0);
        Ok(Some(bytes.into()))
    }
}

/// A stream of accepted jobs from another thread, each with the caller's data about it.
pub trait AcceptedJobs<T> {
    /// The next job. `None` if there is none now; with `may_wait`, only if no more will follow.
    ///
    /// # Errors
    /// Fails if a temporary file cannot be read.
    fn next(&self, may_wait: bool) -> io::Result<Option<(JobId, T)>>;
}

impl<T> AcceptedJobs<T> for Receiver<(JobId, T)> {
    fn next(&self, may_wait: bool) -> io::Result<Option<(JobId, T)>> {
        Ok(if may_wait { self.recv().ok() } else { self.try_recv().ok() })
    }
}

/// A queue of jobs between two threads, which spills to disk. Adding never waits for the consumer.
pub struct SpillQueue<T> {
    queue: Mutex<SpillQueueState<T>>,
    changed: Condvar,
}

struct SpillQueueState<T> {
    map: SpillMap<(String, T)>,
    added: u64,
    taken: u64,
    is_closed: bool,
}

impl<T> Default for SpillQueue<T> {
    fn default() -> Self {
        let queue = SpillQueueState { map: SpillMap::default(), added: 0, taken: 0, is_closed: false };
        SpillQueue { queue: Mutex::new(queue), changed: Condvar::new() }
    }
}

impl<T: Serialize + DeserializeOwned> SpillQueue<T> {
    /// Adds jobs at the end.
    pub fn extend(&self, jobs: impl IntoIterator<Item = (JobId, T)>) {
        let queue = &mut *self.lock();
        for (id, info) in jobs {
            queue.map.put(queue.added, &(id.to_string(), info));
            queue.added += 1;
        }
        self.changed.notify_one();
    }

    /// How many jobs have been added in all.
    pub fn count(&self) -> u64 {
        self.lock().added
    }

    /// Tells the consumer that no more jobs will follow.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, SpillQueueState<T>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Serialize + DeserializeOwned> AcceptedJobs<T> for SpillQueue<T> {
    fn next(&self, may_wait: bool) -> io::Result<Option<(JobId, T)>> {
        let must_wait = |queue: &mut SpillQueueState<T>| may_wait && queue.taken == queue.added && !queue.is_closed;
        let queue = &mut *self.changed.wait_while(self.lock(), must_wait).unwrap_or_else(PoisonError::into_inner);
        if queue.taken == queue.added {
            return Ok(None);
        }
        queue.taken += 1;
        let job = queue.map.take(queue.taken - 1)?.and_then(|(id, info)| Some((JobId::new(id)?, info)));
        job.map(Some).ok_or_else(|| {
            io::Error::other(
                "the temporary file that lists the submitted jobs is damaged; the jobs that the master has \
             accepted are not affected",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_beyond_the_limit_of_memory_come_back_from_the_disk() {
        let value = |number: u64| format!("{number:01000}");
        let mut map = SpillMap::default();
        (0..5000).rev().filter(|number| *number != 7).for_each(|number| map.put(number, &value(number)));
        assert!(map.bytes < MAX_MEMORY_BYTES + 2000 && map.disk.is_some());
        assert_eq!(map.take(9000).unwrap(), None);
        for number in 0..5000 {
            assert_eq!(map.take(number).unwrap(), (number != 7).then(|| value(number)));
        }
        assert!(map.bytes == 0 && map.disk.is_none());
    }

    #[test]
    fn a_spill_queue_keeps_the_order_and_ends_when_it_is_closed() {
        let backlog = SpillQueue::default();
        assert_eq!(backlog.next(false).unwrap(), None);
        let jobs = (0..30_000_u32).map(|number| (JobId::new(format!("a-1-{number}")).unwrap(), number));
        std::thread::scope(|scope| {
            let taken = scope.spawn(|| std::iter::from_fn(|| backlog.next(true).unwrap()).collect::<Vec<_>>());
            backlog.extend(jobs.clone());
            backlog.close();
            assert!(taken.join().unwrap().into_iter().eq(jobs));
        });
    }
}
