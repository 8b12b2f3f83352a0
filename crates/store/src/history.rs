//! Persists a master's history of finished jobs and events in `history/`. This is best effort: nothing is synced, and
//! failures never stop the node.
//!
//! In memory, the history consists of ring buffers. The records of each are appended to `NAME.v1.log`. When that file
//! holds as many as the ring does, it replaces `NAME.v1.old`. A line is a checksum and a JSON array. Lines with a wrong
//! checksum are skipped. The checksum covers the id of the master, so files of another master are skipped too. With a
//! key, each line is encrypted, bound to its ring, and stored in base64.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use crossbeam_channel::{Receiver, unbounded};
use mutirao_os::create_dir;
use mutirao_queue::history::{HistoryRecord, HistoryRecords, RINGS, RecordPayload};
use mutirao_state_machine::JobNumber;
use mutirao_wire::facts::Facts;
use mutirao_wire::guests::GuestView;
use mutirao_wire::{EventKind, JobStatus, LoanId, ServerId, ServiceName};

use super::disk::if_found;
use super::log::writer::{WriterThread, write_until_closed};
use super::{Cipher, DataDir};

pub(super) const HISTORY: &str = "history";

/// A line with this value in its state field describes a guest job. The guest is then stored as JSON in the field that
/// otherwise holds an event's loan.
const GUEST: &str = "GUEST";

/// The fields of a stored line: sequence number, milliseconds since 1970, state, node id, node name, text, the loan or
/// service of an event (or the owner of a job), and the job.
type HistoryLine<S> = (u64, i64, S, Option<S>, Option<S>, S, Option<S>, Option<(u64, S, S, u32, u64)>);

/// The line of an event: the usual items, and its facts. Releases up to 0.7.0 stored only the former.
type EventLine<S> = (HistoryLine<S>, S);

/// Writes the history on its own thread. Dropping it writes what is queued, waiting at most half a second.
///
/// In all methods, `epoch` is the origin of the node's clock, in milliseconds since 1970.
pub struct HistoryStore(WriterThread<(HistoryRecords, i64)>);

impl HistoryStore {
    /// Loads the intact records from a state directory and starts the writer thread. Fails only if the thread cannot be
    /// started.
    pub fn open(state: &DataDir, master: &ServerId, epoch: i64) -> io::Result<(HistoryStore, HistoryRecords)> {
        let dir = state.join(HISTORY);
        let seed = crc32fast::hash(master.as_str().as_bytes());
        let mut logs = RINGS.map(|(name, capacity)| RingLog {
            path: dir.join(format!("{name}.v1.log")),
            capacity,
            seed,
            ring: name,
            cipher: state.cipher.clone(),
            ..RingLog::default()
        });
        let found = logs.each_mut().map(|log| log.read(epoch));
        let (queue, queued) = unbounded();
        let thread = WriterThread::start("history", HISTORY, queue, move || write_all(&dir, &mut logs, &queued))?;
        Ok((HistoryStore(thread), found))
    }

    /// Whether earlier records are still queued for writing.
    pub fn is_busy(&self) -> bool {
        !self.0.queue().is_empty()
    }

    /// Queues new records. Never blocks.
    pub fn save(&self, records: HistoryRecords, epoch: i64) {
        let _ = self.0.queue().send((records, epoch));
    }
}

fn write_all(dir: &Path, logs: &mut [RingLog], queued: &Receiver<(HistoryRecords, i64)>) {
    let write = |message: Option<(HistoryRecords, i64)>| {
        if let Some((records, epoch)) = message {
            logs.iter_mut().zip(records).for_each(|(log, new)| log.queue(&new, epoch));
        }
        logs.iter_mut().map(|log| log.write(dir)).fold(Ok(()), Result::and)
    };
    write_until_closed(queued, write, |result| match result {
        Err(error) => log::warn!("history: cannot write to {}: {error}; retrying", dir.display()),
        Ok(()) => log::info!("history: writing works again"),
    });
}

/// Encrypts a line for storage, if there is a key. Both the argument and the result end with a newline.
fn encrypt_line(cipher: &Cipher, ring: &str, line: Vec<u8>) -> Vec<u8> {
    if !cipher.is_enabled() {
        return line;
    }
    (BASE64_STANDARD.encode(cipher.encrypt(format!("{HISTORY}/{ring}").as_bytes(), line)) + "\n").into_bytes()
}

/// The reverse of [`encrypt_line`]; `None` for a damaged line.
fn decrypt_line<'a>(cipher: &Cipher, ring: &str, stored: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    let text = stored.strip_suffix(b"\n")?;
    if !cipher.is_enabled() {
        return Some(stored.into());
    }
    let ciphertext = BASE64_STANDARD.decode(text).ok()?;
    Some(cipher.decrypt(format!("{HISTORY}/{ring}").as_bytes(), &ciphertext).ok()?.into_owned().into())
}

/// Copies the history to another directory, skipping lines that cannot be decrypted.
pub(super) fn convert(from: &DataDir, to: &DataDir) -> io::Result<()> {
    for (ring, extension) in RINGS.into_iter().flat_map(|(ring, _)| [(ring, "old"), (ring, "log")]) {
        let name = format!("{ring}.v1.{extension}");
        let Some(bytes) = if_found(fs::read(from.join(HISTORY).join(&name)))? else { continue };
        let lines =
            bytes.split_inclusive(|byte| *byte == b'\n').filter_map(|line| decrypt_line(&from.cipher, ring, line));
        let copy: Vec<u8> = lines.flat_map(|line| encrypt_line(&to.cipher, ring, line.into_owned())).collect();
        mutirao_os::replace(&to.join(HISTORY), &name, &copy)?;
    }
    super::usage::convert(from, to)
}

/// The two files, current and old, that store one ring buffer.
#[derive(Default)]
struct RingLog {
    path: PathBuf,
    capacity: usize,
    seed: u32,
    ring: &'static str,
    cipher: Cipher,
    /// The number of complete lines in the current file, and their total size.
    lines: usize,
    bytes: u64,
    /// The lines that are not written yet; at most `capacity`.
    unwritten: Vec<Vec<u8>>,
}

impl RingLog {
    fn read(&mut self, epoch: i64) -> Vec<(HistoryRecord, Option<Arc<str>>)> {
        let files = [self.path.with_extension("old"), self.path.clone()].map(|path| {
            let warn = |error: &io::Error| log::warn!("history: cannot read {}: {error}; skipped", path.display());
            if_found(fs::read(&path)).inspect_err(warn).ok().flatten().unwrap_or_default()
        });
        self.lines = memchr::memchr_iter(b'\n', &files[1]).count();
        self.bytes = memchr::memrchr(b'\n', &files[1]).map_or(0, |at| at as u64 + 1);
        let lines = files.iter().flat_map(|file| file.split_inclusive(|byte| *byte == b'\n'));
        let last: Vec<&[u8]> = lines.rev().take(self.capacity).collect();
        let found: Vec<_> = last.iter().rev().filter_map(|line| self.parse(line, epoch)).collect();
        if found.len() < last.len() {
            log::warn!("history: skipped {} damaged lines of {}", last.len() - found.len(), self.path.display());
        }
        found
    }

    fn checksum(&self, json: &str) -> u32 {
        crc32fast::hash(json.as_bytes()) ^ self.seed
    }

    fn parse(&self, line: &[u8], epoch: i64) -> Option<(HistoryRecord, Option<Arc<str>>)> {
        let line = decrypt_line(&self.cipher, self.ring, line)?;
        let line = str::from_utf8(&line).ok()?.strip_suffix('\n')?.split_once(' ');
        let (_, json) = line.filter(|(sum, json)| u32::from_str_radix(sum, 16) == Ok(self.checksum(json)))?;
        let (line, facts) = if json.starts_with("[[") {
            let (line, facts): EventLine<String> = serde_json::from_str(json).ok()?;
            (line, Facts::parse(&facts).map(Box::new))
        } else {
            (serde_json::from_str(json).ok()?, None)
        };
        let (seq, at, state, node, name, text, loan, job) = line;
        let payload = match job {
            Some((number, service, method, attempt, took_ms)) => {
                let number = JobNumber(number);
                let status = JobStatus::parse(&state)?;
                let service = ServiceName::new(service)?;
                let method = ServiceName::new(method)?;
                RecordPayload::Job { number, status, service, method, attempt, took_ms, owner: loan.map(Box::from) }
            }
            None if state == GUEST => RecordPayload::Guest(Box::new(GuestView::parse(&loan?)?)),
            None => match EventKind::parse(&state)? {
                kind if kind.is_about_app() => RecordPayload::Incident { kind, app: ServiceName::new(loan?)? },
                kind => RecordPayload::Event { kind, loan: loan.and_then(LoanId::new), facts },
            },
        };
        let at = at.saturating_sub(epoch);
        let node = node.and_then(ServerId::new);
        Some((HistoryRecord { seq, at, node, payload, text: text.into() }, name.map(Arc::from)))
    }

    fn queue(&mut self, records: &[(HistoryRecord, Option<Arc<str>>)], epoch: i64) {
        for (HistoryRecord { seq, at, node, payload, text }, name) in records {
            let guest = if let RecordPayload::Guest(guest) = payload { Some(guest.to_text()) } else { None };
            let (state, loan, job) = match payload {
                RecordPayload::Guest(_) => (GUEST, guest.as_deref(), None),
                RecordPayload::Job { number, status, service, method, attempt, took_ms, owner } => (
                    status.as_str(),
                    owner.as_deref(),
                    Some((number.0, service.as_str(), method.as_str(), *attempt, *took_ms)),
                ),
                RecordPayload::Event { kind, loan, .. } => (kind.as_str(), loan.as_ref().map(LoanId::as_str), None),
                RecordPayload::Incident { kind, app } => (kind.as_str(), Some(app.as_str()), None),
            };
            let node = node.as_ref().map(ServerId::as_str);
            let line: HistoryLine<&str> = (*seq, at + epoch, state, node, name.as_deref(), text, loan, job);
            let json = match payload {
                RecordPayload::Event { facts: Some(facts), .. } => serde_json::to_string(&(line, facts.to_text())),
                _ => serde_json::to_string(&line),
            };
            let json = json.expect("numbers and strings are JSON");
            let line = format!("{:08x} {json}\n", self.checksum(&json));
            self.unwritten.push(encrypt_line(&self.cipher, self.ring, line.into_bytes()));
        }
        self.unwritten.drain(..self.unwritten.len().saturating_sub(self.capacity));
    }

    fn write(&mut self, dir: &Path) -> io::Result<()> {
        while !self.unwritten.is_empty() {
            if self.lines >= self.capacity {
                // Remove the old file first. Renaming over an existing file would make ext4 flush the data, which
                // delays the syncs of the job log.
                if_found(fs::remove_file(self.path.with_extension("old")))?;
                if_found(fs::rename(&self.path, self.path.with_extension("old")))?;
                self.lines = 0;
                self.bytes = 0;
            }
            create_dir(dir)?;
            let open =
                |append| File::options().create(true).write(true).truncate(false).append(append).open(&self.path);
            let mut file = open(true)?;
            // Truncate any partial line left by a crash or a failed write.
            self.bytes = self.bytes.min(file.metadata()?.len());
            if file.metadata()?.len() > self.bytes {
                open(false)?.set_len(self.bytes)?;
            }
            let count = self.unwritten.len().min(self.capacity - self.lines);
            let text = self.unwritten[..count].concat();
            file.write_all(&text)?;
            self.unwritten.drain(..count);
            self.lines += count;
            self.bytes += text.len() as u64;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> (RingLog, Vec<u64>) {
        let mut log = RingLog { path: dir.join("a.log"), capacity: 5, ..RingLog::default() };
        let found = log.read(0).iter().map(|(record, _)| record.seq).collect();
        (log, found)
    }

    fn write(log: &mut RingLog, dir: &Path, seqs: std::ops::Range<u64>) -> io::Result<()> {
        let what = RecordPayload::Event { kind: EventKind::Hot, loan: None, facts: None };
        let record = |seq| (HistoryRecord { seq, at: 0, node: None, payload: what.clone(), text: "é".into() }, None);
        log.queue(&seqs.map(record).collect::<Vec<_>>(), 0);
        log.write(dir)
    }

    #[test]
    fn format_1_is_read_and_written_only_by_its_master() {
        for json in [
            r#"[7,1500,"NOK","id","w1","why",null,[1099511627777,"sleep","run",2,30]]"#,
            r#"[8,1500,"WORKER_LENT","id",null,"text","a-1",null]"#,
            r#"[9,1500,"SERVICE_CRASHED","id","w1","text","web",null]"#,
            r#"[[10,1500,"WORKER_LENT","id",null,"text","a-1",null],"{\"OF\":\"\",\"BORROWER\":\"b\"}"]"#,
        ] {
            let line = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()) ^ 9);
            let mut log = RingLog { seed: 9, capacity: 1, ..RingLog::default() };
            let record = log.parse(line.as_bytes(), 2000).unwrap();
            assert_eq!((record.0.at, RingLog::default().parse(line.as_bytes(), 0)), (-500, None));
            log.queue(&[record], 2000);
            assert_eq!(log.unwritten, [line.into_bytes()]);
        }
    }

    #[test]
    fn the_files_keep_a_whole_ring_and_stay_bounded() {
        let dir = tempfile::tempdir().unwrap();
        for end in (3..40).step_by(3) {
            write(&mut open(dir.path()).0, dir.path(), end - 3..end).unwrap();
            let (log, found) = open(dir.path());
            assert_eq!(found, Vec::from_iter(end.saturating_sub(5)..end));
            assert!(log.lines <= 5 && fs::read_dir(dir.path()).unwrap().count() <= 2);
        }
    }

    #[test]
    fn a_file_that_is_cut_or_damaged_anywhere_loses_only_those_lines() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let path = dir.join("a.log");
        write(&mut open(dir).0, dir, 0..3).unwrap();
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let line = (3 * at / whole.len()) as u64;
            fs::write(&path, &whole[..at]).unwrap();
            write(&mut open(dir).0, dir, 9..10).unwrap();
            assert_eq!(open(dir).1, Vec::from_iter((0..line).chain([9])));
            fs::write(&path, [&whole[..at], b"x", &whole[at..]].concat()).unwrap();
            assert_eq!(open(dir).1, Vec::from_iter((0..3).filter(|seq| *seq != line)));
        }
    }

    #[test]
    fn a_failed_write_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a.log")).unwrap();
        let (mut log, _) = open(dir.path());
        write(&mut log, dir.path(), 0..100).unwrap_err();
        assert_eq!(log.unwritten.len(), 5);
        fs::remove_dir(&log.path).unwrap();
        write(&mut log, dir.path(), 100..101).unwrap();
        assert_eq!(open(dir.path()).1, [96, 97, 98, 99, 100]);
    }
}
