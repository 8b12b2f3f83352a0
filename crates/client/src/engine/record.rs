//! Records which jobs of a file or of `mutirao each` were accepted. After an interruption, even by `kill -9`, the next
//! run of the same work submits only the rest.
//!
//! ```text
//!   <state>/submissions/<hash of master and work>-<n>      n: number among simultaneous runs of the same work
//!   9b2f...                                                id of the run; with the mark of a job it forms the KEY
//!   @lab:9101                                              a master to which jobs were sent
//!   0,1,3fa9c1d2-7-41                                      an accepted job: its number in the run, its mark, and its id
//!   =5be1c07a9d3f2e64                                      the digest of an input that the run has read
//!   &91c0d2e4b7a35f18,7d02be6c41f9a853                     a path that an unobserved job names, and its version, if any
//!   ~1799520000000000000                                   until then, only jobs had changed files; in ns since 1970
//!   !                                                      `--halt` has stopped the run
//!   ?                                                      the run has ended, but its jobs wrote the same files
//!   +                                                      it can be resumed after more than 20 hours
//!   .                                                      the run has read all its inputs
//! ```
//!
//! The record is created before the first job is sent. Jobs that were accepted but not recorded are resent with the
//! same KEY, so that the master deduplicates them. The same applies to jobs recorded in the format of version 0.1. The
//! record is deleted once every job is accepted or refused, so a file that is submitted daily runs in full each time.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use mutirao_wire::{Address, JobId};
use ring::digest::{SHA256, digest};

use super::new_key;
use super::spill_map::SpillMap;

/// How long an interrupted run can be resumed. It is less than a day, so that a job file that is submitted daily runs
/// in full instead of resuming yesterday's run. It is also shorter than the default time for which a master keeps
/// finished jobs and their keys (24 h).
pub(crate) const RESUME_WINDOW: Duration = Duration::from_secs(20 * 3600);

/// Replaces `RESUME_WINDOW` for *long-lived* runs, whose results depend only on the files that they uploaded. A lab
/// keeps batches for this long.
pub(crate) const LONG_RESUME_WINDOW: Duration = Duration::from_secs(300 * 24 * 3600);

/// Maximum number of simultaneous runs of the same file that have records.
const MAX_RUNS: usize = 64;

/// How many named paths a run remembers. Further ones may be recorded several times, and the first line counts.
const MAX_NAMED: usize = 20_000;

const DIRECTORY: &str = "submissions";

/// The on-disk progress record of one submission run.
#[derive(Debug, Default)]
pub struct SubmissionRecord {
    /// Id of this run, the prefix of its keys.
    pub run: String,
    /// The mark (key suffix) and id of each job that the interrupted run submitted, by job number.
    accepted: SpillMap<(String, String)>,
    /// The number of jobs that the interrupted run submitted.
    pub count: usize,
    /// The last job that was accepted in the interrupted run.
    pub last: Option<JobId>,
    /// The masters to which jobs were sent. They may have jobs that are not recorded.
    pub masters: Vec<Address>,
    /// The digests of the inputs that the interrupted run read, if it recorded them.
    pub inputs: HashSet<u64>,
    /// Whether the interrupted run had read all its inputs.
    pub has_all_inputs: bool,
    /// The digests of the paths that unobserved jobs name, each with its version before the first of them, if it was a
    /// file.
    pub(super) named: HashMap<u64, Option<u64>>,
    /// When a resumed run has last found no edit, in nanoseconds since 1970.
    pub(super) checked: i64,
    /// Whether this run records the digests of its inputs.
    records_inputs: bool,
    /// Whether `--halt` stopped the interrupted run.
    pub was_halted: bool,
    /// Whether the run has ended with conflicts between its jobs' files. Only a command that discards files resumes it.
    pub has_conflicts: bool,
    /// The id of the interrupted run that [`SubmissionRecord::restart`] has discarded.
    pub discarded_run: Option<String>,
    /// The time since the previous run was interrupted.
    pub age: Duration,
    /// The time since the interrupted run started, which bounds the age of its results.
    pub since_start: Duration,
    /// The record's file, locked while this process runs. `None` if it cannot be written.
    file: Option<(PathBuf, BufWriter<File>)>,
    /// The lock on `file`. It is declared after `file`, so that on drop the file is flushed before it is unlocked.
    lock: Option<RecordLock>,
}

/// Unlocks a file on drop. Closing it is not enough, because a child being spawned by another thread shares the lock.
#[derive(Debug)]
struct RecordLock(File);

impl Drop for RecordLock {
    fn drop(&mut self) {
        let _: io::Result<()> = self.0.unlock();
    }
}

impl SubmissionRecord {
    /// Creates a record that is not stored.
    pub fn in_memory() -> SubmissionRecord {
        SubmissionRecord { run: new_key(), ..SubmissionRecord::default() }
    }

    /// A prefix of the run's id, short enough to use in a name that users type.
    pub fn short_id(&self) -> &str {
        self.run.get(..8).unwrap_or(&self.run)
    }

    /// Whether there is a record of this work.
    pub fn exists(base: &Path, master: &Address, work: &[u8]) -> bool {
        paths(base, master, work).any(|path| is_expired(&path).is_ok_and(|is_expired| !is_expired))
    }

    /// Opens the record of an interrupted run with the same work and master, or creates one. Expired records are
    /// deleted. A run that recorded its inputs is resumed only if `accepts` approves its record.
    ///
    /// # Errors
    /// Fails if no file can be written under `base`.
    pub(super) fn open(
        base: &Path,
        master: &Address,
        work: &[u8],
        accepts: &mut dyn FnMut(&SubmissionRecord) -> bool,
    ) -> io::Result<SubmissionRecord> {
        let dir = base.join(DIRECTORY);
        fs::create_dir_all(&dir)?;
        remove_expired(&dir);
        let (used, free): (Vec<_>, Vec<_>) = paths(base, master, work).partition(|path| path.exists());
        for path in used.into_iter().chain(free) {
            let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
            match file.try_lock() {
                Ok(()) => {
                    let record = SubmissionRecord::read(path, file)?;
                    if record.inputs.is_empty() || accepts(&record) {
                        return Ok(record);
                    }
                }
                // Another process is submitting the same file.
                Err(fs::TryLockError::WouldBlock) => {}
                Err(fs::TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other(format!(
            "{MAX_RUNS} runs of this command are already in progress; wait for one to finish"
        )))
    }

    fn read(path: PathBuf, mut file: File) -> io::Result<SubmissionRecord> {
        let mut record = SubmissionRecord { age: age(&file.metadata()?), ..SubmissionRecord::in_memory() };
        let created = file.metadata()?.created().ok().and_then(|time| time.elapsed().ok());
        record.since_start = record.age.max(created.unwrap_or_default());
        record.lock = Some(RecordLock(file.try_clone()?));
        let mut lines = BufReader::new(&file);
        let mut bytes = Vec::new();
        let mut whole = 0;
        // A killed process may leave an incomplete last line.
        while lines.read_until(b'\n', &mut bytes)? > 0 && bytes.ends_with(b"\n") {
            let line = String::from_utf8_lossy(bytes.trim_ascii_end());
            if whole == 0 {
                record.run = line.into_owned();
            } else if let Some(master) = line.strip_prefix('@') {
                record.masters.extend(master.parse().ok());
            } else if let Some(input) = line.strip_prefix('=') {
                record.inputs.extend(u64::from_str_radix(input, 16));
            } else if let Some((path, version)) = line.strip_prefix('&').and_then(|named| named.split_once(',')) {
                if let Ok(path) = u64::from_str_radix(path, 16) {
                    record.named.entry(path).or_insert(u64::from_str_radix(version, 16).ok());
                }
            } else if let Some(time) = line.strip_prefix('~') {
                record.checked = time.parse().unwrap_or_default();
            } else if line == "." {
                record.has_all_inputs = true;
            } else if line == "?" {
                record.has_conflicts = true;
            } else if line == "!" {
                record.was_halted = true;
            } else if let [number, mark, id] = line.splitn(3, ',').collect::<Vec<_>>()[..]
                && let Ok(number) = number.parse()
            {
                record.accepted.put(number, &(mark.to_owned(), id.to_owned()));
                record.count += 1;
                record.last = JobId::new(id);
            }
            whole += bytes.len() as u64;
            bytes.clear();
        }
        // Truncate only if necessary: it updates the mtime, so merely reading a record would keep it from expiring.
        if !bytes.is_empty() {
            file.set_len(whole)?;
        }
        file.seek(io::SeekFrom::End(0))?;
        record.file = Some((path, BufWriter::new(file)));
        if whole == 0 {
            record.restart()?;
        }
        Ok(record)
    }

    /// Discards the interrupted run, so that every job is submitted again.
    pub fn restart(&mut self) -> io::Result<()> {
        let interrupted = std::mem::replace(&mut self.run, new_key());
        self.discarded_run = if self.masters.is_empty() { None } else { Some(interrupted) };
        self.was_halted = false;
        self.has_conflicts = false;
        self.masters.clear();
        self.named.clear();
        self.forget_jobs()
    }

    /// Forgets which jobs were accepted, but keeps the run's id. The jobs are then resent with the same keys, so a
    /// master that still has one creates no duplicate.
    pub fn forget_jobs(&mut self) -> io::Result<()> {
        self.accepted = SpillMap::default();
        self.count = 0;
        self.last = None;
        self.inputs.clear();
        let Some((_, file)) = &mut self.file else { return Ok(()) };
        let file = file.get_mut();
        file.set_len(0)?;
        file.rewind()?;
        writeln!(file, "{}", self.run)?;
        self.named.iter().try_for_each(|(path, version)| write_named(file, *path, *version))?;
        self.masters.iter().try_for_each(|master| writeln!(file, "@{master}"))
    }

    /// The path of the record, which expires unless the file is touched from time to time.
    pub fn path(&self) -> Option<&Path> {
        self.file.as_ref().map(|(path, _)| path.as_path())
    }

    /// The id of job `number` of the interrupted run. `None` if there is no such job, or if its key suffix differs from
    /// `mark`.
    pub(crate) fn find(&mut self, number: u64, mark: &str) -> io::Result<Option<JobId>> {
        Ok(self.accepted.take(number)?.filter(|(known, _)| known == mark).and_then(|(_, id)| JobId::new(id)))
    }

    /// Adds an accepted job. [`SubmissionRecord::flush`] writes it.
    pub(crate) fn add_job(&mut self, number: u64, mark: &str, id: &JobId) {
        if let Some((_, file)) = &mut self.file {
            // Ignore a write error: a resumed run resends an unrecorded job with the same key, which creates no
            // duplicate.
            let _: io::Result<()> = writeln!(file, "{number},{mark},{id}");
        }
    }

    /// Switches from matching the interrupted run's jobs by position to matching them by input. This starts recording
    /// input digests, and discards the recorded jobs, which the caller fetches from the master instead.
    pub(super) fn match_by_input(&mut self) {
        self.records_inputs = true;
        self.accepted = SpillMap::default();
        self.count = 0;
    }

    /// Adds the digest of an input.
    pub(super) fn add_input(&mut self, input: &str) {
        if self.records_inputs
            && let Some((_, file)) = &mut self.file
            && let input = mutirao_wire::batch::digest([input])
            && !self.inputs.contains(&input)
        {
            let _: io::Result<()> = writeln!(file, "={input:x}");
        }
    }

    /// Adds the digest of a path that an unobserved job names, with its `version`, unless an earlier job has named it.
    pub(super) fn add_named(&mut self, path: u64, version: impl FnOnce() -> Option<u64>) {
        if self.named.contains_key(&path) {
            return;
        }
        let version = version();
        if self.named.len() < MAX_NAMED {
            self.named.insert(path, version);
        }
        if let Some((_, file)) = &mut self.file {
            let _: io::Result<()> = write_named(file, path, version);
        }
    }

    /// Records that only the run's jobs have changed files until `time`.
    pub(super) fn mark_checked(&mut self, time: i64) {
        self.write_marker(&format!("~{time}"));
    }

    /// Records that `--halt` stopped the run, so that its cancelled jobs are not taken as a sign that the user
    /// abandoned it.
    pub fn mark_halted(&mut self) {
        self.write_marker("!");
    }

    /// Keeps the record of a run that has ended, for a command that merges its jobs without the conflicting files.
    pub fn finish_with_conflicts(mut self) {
        self.write_marker("?");
    }

    /// Records that the run has read all its inputs.
    pub(super) fn mark_end_of_inputs(&mut self) {
        self.write_marker(".");
    }

    /// Keeps the record for [`LONG_RESUME_WINDOW`].
    pub(super) fn make_long_lived(&mut self) {
        self.write_marker("+");
    }

    /// Whether the run was interrupted so long ago that it is resumed only if it is long-lived.
    pub fn is_old(&self) -> bool {
        self.age > RESUME_WINDOW
    }

    /// Whether a command with these input values continues this run. `values` are the first of them, at most `limit`.
    pub fn is_continued_by(&self, values: impl Iterator<Item = String>, limit: usize) -> bool {
        let mut ahead = values.map(|values| mutirao_wire::batch::digest([values]));
        if !self.is_old() {
            return ahead.any(|input| self.inputs.contains(&input));
        }
        // A run that was interrupted long ago is resumed only if the inputs match, so that the same command with other
        // inputs starts afresh. The comparison allows for either run having read only some of its inputs.
        let ahead = HashSet::from_iter(ahead);
        let has_no_new = !self.has_all_inputs || ahead.is_subset(&self.inputs);
        has_no_new && if ahead.len() < limit { self.inputs.is_subset(&ahead) } else { !ahead.is_disjoint(&self.inputs) }
    }

    fn write_marker(&mut self, mark: &str) {
        if let Some((_, file)) = &mut self.file {
            let _: io::Result<()> = writeln!(file, "{mark}").and_then(|()| file.flush());
        }
    }

    /// Records a master before any jobs are sent to it.
    pub(crate) fn add_master(&mut self, master: &Address) {
        if let Some((_, file)) = &mut self.file
            && !self.masters.contains(master)
        {
            let _: io::Result<()> = writeln!(file, "@{master}").and_then(|()| file.flush());
            self.masters.push(master.clone());
        }
    }

    /// Flushes the record to the operating system, so that it survives if this process is killed.
    pub(crate) fn flush(&mut self) {
        if let Some((_, file)) = &mut self.file {
            let _: io::Result<()> = file.flush();
        }
    }

    /// Deletes the record, because every job is accepted or refused.
    pub fn finish(mut self) {
        if let Some((path, mut file)) = self.file.take() {
            // Truncate the file before deleting it, so that another run that has already opened it does not resume from
            // it.
            let _: io::Result<()> = file.get_mut().set_len(0).and_then(|()| fs::remove_file(path));
        }
    }
}

fn write_named(file: &mut impl Write, path: u64, version: Option<u64>) -> io::Result<()> {
    writeln!(file, "&{path:x},{}", version.map(|version| format!("{version:x}")).unwrap_or_default())
}

/// The possible record paths for runs of this work.
fn paths(base: &Path, master: &Address, work: &[u8]) -> impl Iterator<Item = PathBuf> {
    let mut whole = format!("{master}\n").into_bytes();
    whole.extend_from_slice(work);
    let hash = HEXLOWER.encode(&digest(&SHA256, &whole).as_ref()[..16]);
    (0..MAX_RUNS).map(move |n| base.join(DIRECTORY).join(format!("{hash}-{n}")))
}

fn age(data: &fs::Metadata) -> Duration {
    data.modified().ok().and_then(|written| SystemTime::now().duration_since(written).ok()).unwrap_or_default()
}

fn is_expired(path: &Path) -> io::Result<bool> {
    let age = age(&path.metadata()?);
    if age <= RESUME_WINDOW || age > LONG_RESUME_WINDOW {
        return Ok(age > LONG_RESUME_WINDOW);
    }
    Ok(!BufReader::new(File::open(path)?).split(b'\n').map_while(Result::ok).any(|line| line == b"+"))
}

/// Deletes expired records.
fn remove_expired(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten().filter(|entry| is_expired(&entry.path()).unwrap_or(false)) {
        // NFS grants an exclusive lock only on a file that is open for writing.
        let unused = File::options().write(true).open(entry.path()).is_ok_and(|file| file.try_lock().is_ok());
        if unused {
            let _: io::Result<()> = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(base: &tempfile::TempDir, text: &str) -> SubmissionRecord {
        SubmissionRecord::open(base.path(), &"a:1".parse().unwrap(), text.as_bytes(), &mut |_| true).unwrap()
    }

    fn add_job(record: &mut SubmissionRecord, mark: &str) {
        record.add_job(mark[..1].parse().unwrap(), mark, &JobId::new(format!("m-1-{mark}")).unwrap());
        record.flush();
    }

    fn numbers(mut record: SubmissionRecord) -> Vec<u64> {
        (0..9).filter(|number| record.find(*number, &number.to_string()).unwrap().is_some()).collect()
    }

    #[test]
    fn a_record_of_version_0_1_gives_its_keys_and_its_masters() {
        let base = tempfile::tempdir().unwrap();
        let path = open(&base, "x").path().unwrap().to_owned();
        fs::write(path, "run\n@b:1\n1 m-1-1\n").unwrap();
        let record = open(&base, "x");
        assert_eq!((record.run.as_str(), record.masters.len(), record.count), ("run", 1, 0));
    }

    #[test]
    fn an_interrupted_run_is_found_by_its_file_and_its_master() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "one");
        add_job(&mut first, "1");
        first.add_master(&"b:1".parse().unwrap());
        add_job(&mut first, "2.2");
        let run = first.run.clone();
        drop(first);
        let mut again = open(&base, "one");
        assert_eq!((&again.run, again.count), (&run, 2));
        assert_eq!(again.find(1, "other").unwrap(), None, "another job has taken its place");
        assert_eq!(again.find(2, "2.2").unwrap(), JobId::new("m-1-2.2"));
        assert_eq!(again.masters, ["b:1".parse::<Address>().unwrap()]);
        assert_eq!(again.last, JobId::new("m-1-2.2"));
        assert_ne!(open(&base, "other").run, run);
        assert_ne!(
            SubmissionRecord::open(base.path(), &"b:1".parse().unwrap(), b"one", &mut |_| true).unwrap().run,
            run
        );
    }

    #[test]
    fn a_truncated_line_is_ignored() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        add_job(&mut first, "1");
        let path = first.file.as_ref().unwrap().0.clone();
        drop(first);
        let mut text = fs::read(&path).unwrap();
        text.extend_from_slice(b"2,2,m-1");
        fs::write(&path, text).unwrap();
        let mut again = open(&base, "x");
        assert_eq!(again.count, 1);
        add_job(&mut again, "3");
        drop(again);
        assert_eq!(numbers(open(&base, "x")), [1, 3]);
    }

    #[test]
    fn a_finished_run_leaves_no_record_and_an_active_one_is_left_alone() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        add_job(&mut first, "1");
        let beside = open(&base, "x");
        assert!(beside.run != first.run && beside.count == 0, "both submit the whole file");
        beside.finish();
        first.finish();
        assert_eq!(fs::read_dir(base.path().join("submissions")).unwrap().count(), 0);
    }

    #[test]
    fn a_run_that_was_interrupted_yesterday_is_not_resumed() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        add_job(&mut first, "1");
        let path = first.file.as_ref().unwrap().0.clone();
        drop(first);
        let yesterday = SystemTime::now() - Duration::from_secs(23 * 3600);
        File::options().write(true).open(path).unwrap().set_modified(yesterday).unwrap();
        assert_eq!(open(&base, "x").count, 0);
    }

    #[test]
    fn restarting_forgets_the_accepted_jobs() {
        let base = tempfile::tempdir().unwrap();
        let mut first = open(&base, "x");
        add_job(&mut first, "1");
        let run = first.run.clone();
        first.restart().unwrap();
        add_job(&mut first, "2");
        assert_ne!(first.run, run);
        drop(first);
        assert_eq!(numbers(open(&base, "x")), [2]);
    }
}
