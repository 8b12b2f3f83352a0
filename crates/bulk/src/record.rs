//! Records which jobs of a file were accepted. After an interruption, even by `kill -9`, the next run of the same file
//! submits only the rest.
//!
//! ```text
//!   <state>/submissions/<hash of master and file>-<n>      n: number among simultaneous runs of the same file
//!   9b2f...                                                id of the run; with the position of a job it forms the KEY
//!   @lab:9101                                              a master to which jobs were sent
//!   1 3fa9c1d2-7-41                                        position of an accepted job, and its id
//! ```
//!
//! The record is created before the first job is sent. Jobs that were accepted but not recorded are sent again with the
//! same KEY, so that the master recognises them. The record is deleted when every job is accepted or refused. A file that
//! is submitted every day therefore runs completely every day.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_sorted::SortedMap;
use mutirao_wire::{Address, JobId};
use ring::digest::{SHA256, digest};

use crate::fields::new_key;

/// An interrupted run can be continued for this long. The limit lets a file that is submitted every day run completely.
/// It is shorter than the default time for which a master keeps ended jobs and their keys (24 h).
const CONTINUED: Duration = Duration::from_secs(20 * 3600);

/// Maximum number of simultaneous runs of the same file that have records.
const RUNS: usize = 64;

/// The record of one run.
#[derive(Debug)]
pub struct Record {
    /// Id of this run, the prefix of its keys.
    pub run: String,
    /// Jobs that an interrupted run had submitted, by their position in the file.
    pub accepted: SortedMap<String, JobId>,
    /// The job that was accepted last in that run.
    pub last: Option<JobId>,
    /// The masters to which jobs were sent. They may have jobs that are not recorded.
    pub masters: Vec<Address>,
    /// Time since that run was interrupted.
    pub age: Duration,
    /// Locked while this process runs. `None` if the record cannot be written.
    file: Option<(PathBuf, BufWriter<File>)>,
}

impl Record {
    /// Creates a record that is not stored.
    pub fn unkept() -> Record {
        Record {
            run: new_key(),
            accepted: SortedMap::new(),
            last: None,
            masters: Vec::new(),
            age: Duration::ZERO,
            file: None,
        }
    }

    /// Opens the record of an interrupted run of the same file with the same master, or creates one. Expired records
    /// are deleted.
    ///
    /// # Errors
    /// If no file can be written under `base`.
    pub fn open(base: &Path, master: &Address, text: &[u8]) -> io::Result<Record> {
        let place = base.join("submissions");
        fs::create_dir_all(&place)?;
        remove_old(&place);
        let mut whole = format!("{master}\n").into_bytes();
        whole.extend_from_slice(digest(&SHA256, text).as_ref());
        let hash: String = digest(&SHA256, &whole).as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        for n in 0..RUNS {
            let path = place.join(format!("{hash}-{n}"));
            let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
            match file.try_lock() {
                Ok(()) => return Record::read(path, file),
                // Another process is submitting the same file.
                Err(fs::TryLockError::WouldBlock) => {}
                Err(fs::TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other(format!("{RUNS} runs of this file are already in progress")))
    }

    fn read(path: PathBuf, mut file: File) -> io::Result<Record> {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        // A killed process may leave an incomplete last line.
        let whole = text.rfind('\n').map_or(0, |end| end + 1);
        let mut lines = text[..whole].lines();
        let mut record = Record { age: age(&file.metadata()?), ..Record::unkept() };
        if let Some(run) = lines.next() {
            record.run = run.to_owned();
            record.masters = lines.clone().filter_map(|line| line.strip_prefix('@')?.parse().ok()).collect();
            for (place, id) in lines.filter_map(|line| line.split_once(' ')) {
                if let Some(id) = JobId::new(id) {
                    record.accepted.insert(place.to_owned(), id.clone());
                    record.last = Some(id);
                }
            }
            file.set_len(whole as u64)?;
            file.seek(io::SeekFrom::End(0))?;
        }
        record.file = Some((path, BufWriter::new(file)));
        if whole == 0 {
            record.begin_anew()?;
        }
        Ok(record)
    }

    /// Discards the interrupted run, so that every job is submitted again.
    pub fn begin_anew(&mut self) -> io::Result<()> {
        (self.run, self.accepted, self.last) = (new_key(), SortedMap::new(), None);
        self.masters.clear();
        let Some((_, file)) = &mut self.file else { return Ok(()) };
        let file = file.get_mut();
        file.set_len(0)?;
        file.rewind()?;
        writeln!(file, "{}", self.run)
    }

    /// Adds an accepted job. [`Record::flush`] writes it.
    pub fn note(&mut self, place: &str, id: &JobId) {
        if let Some((_, file)) = &mut self.file {
            // A job that is not recorded is sent again with its key.
            let _: io::Result<()> = writeln!(file, "{place} {id}");
        }
    }

    /// Adds a master before it gets jobs. [`Record::flush`] writes it.
    pub fn note_master(&mut self, master: &Address) {
        if let Some((_, file)) = self.file.as_mut().filter(|_| !self.masters.contains(master)) {
            let _: io::Result<()> = writeln!(file, "@{master}");
            self.masters.push(master.clone());
        }
    }

    /// Passes the record to the operating system, which keeps it even if this process is killed.
    pub fn flush(&mut self) {
        if let Some((_, file)) = &mut self.file {
            let _: io::Result<()> = file.flush();
        }
    }

    /// Deletes the record, because every job is accepted or refused.
    pub fn finish(mut self) {
        if let Some((path, mut file)) = self.file.take() {
            // Truncate the file first: another run may already have opened it.
            let _: io::Result<()> = file.get_mut().set_len(0).and_then(|()| fs::remove_file(path));
        }
    }
}

fn age(data: &fs::Metadata) -> Duration {
    data.modified().ok().and_then(|written| SystemTime::now().duration_since(written).ok()).unwrap_or_default()
}

/// Deletes expired records.
fn remove_old(place: &Path) {
    let Ok(entries) = fs::read_dir(place) else { return };
    for entry in entries.flatten().filter(|entry| entry.metadata().is_ok_and(|data| age(&data) > CONTINUED)) {
        let unused = File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok());
        if unused {
            let _: io::Result<()> = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(base: &tempfile::TempDir, text: &str) -> Record {
        Record::open(base.path(), &"a:1".parse().unwrap(), text.as_bytes()).unwrap()
    }

    fn note(record: &mut Record, place: &str) {
        record.note(place, &JobId::new(format!("m-1-{place}")).unwrap());
        record.flush();
    }

    #[test]
    fn an_interrupted_run_is_found_by_its_file_and_its_master() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "one");
        note(&mut first, "1");
        first.note_master(&"b:1".parse().unwrap());
        note(&mut first, "2.2");
        let run = first.run.clone();
        drop(first);
        let again = open(&base, "one");
        assert_eq!(
            (&again.run, again.accepted.keys().map(String::as_str).collect::<Vec<_>>()),
            (&run, vec!["1", "2.2"])
        );
        assert_eq!(again.masters, ["b:1".parse::<Address>().unwrap()]);
        assert_eq!(again.last, JobId::new("m-1-2.2"));
        assert_ne!(open(&base, "other").run, run);
        assert_ne!(Record::open(base.path(), &"b:1".parse().unwrap(), b"one").unwrap().run, run);
    }

    #[test]
    fn a_line_that_was_cut_short_is_no_job() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        note(&mut first, "1");
        let path = first.file.as_ref().unwrap().0.clone();
        drop(first);
        let mut text = fs::read(&path).unwrap();
        text.extend_from_slice(b"2 m-1");
        fs::write(&path, text).unwrap();
        let mut again = open(&base, "x");
        assert_eq!(again.accepted.len(), 1);
        note(&mut again, "3");
        drop(again);
        assert_eq!(open(&base, "x").accepted.keys().collect::<Vec<_>>(), ["1", "3"]);
    }

    #[test]
    fn a_finished_run_leaves_nothing_and_one_that_goes_on_is_left_alone() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        note(&mut first, "1");
        let beside = open(&base, "x");
        assert!(beside.run != first.run && beside.accepted.is_empty(), "both submit the whole file");
        beside.finish();
        first.finish();
        assert_eq!(fs::read_dir(base.path().join("submissions")).unwrap().count(), 0);
    }

    #[test]
    fn a_run_that_was_interrupted_yesterday_is_another_one() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        note(&mut first, "1");
        let path = first.file.as_ref().unwrap().0.clone();
        drop(first);
        let yesterday = SystemTime::now() - Duration::from_secs(23 * 3600);
        File::options().write(true).open(path).unwrap().set_modified(yesterday).unwrap();
        assert!(open(&base, "x").accepted.is_empty());
    }

    #[test]
    fn to_begin_anew_forgets_what_was_accepted() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        note(&mut first, "1");
        let run = first.run.clone();
        first.begin_anew().unwrap();
        note(&mut first, "2");
        assert_ne!(first.run, run);
        drop(first);
        assert_eq!(open(&base, "x").accepted.keys().collect::<Vec<_>>(), ["2"]);
    }
}
