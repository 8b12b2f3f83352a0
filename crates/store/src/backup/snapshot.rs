//! Takes a backup of a running master without pausing its writers.
//!
//! The logs only grow, and their files stay readable while they are open. Each log is therefore captured up to a
//! complete batch, as after a crash. Everything that a log refers to is read afterwards: the files of jobs, the boot
//! number, and finally the keys.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::net::SocketAddr;
use std::time::Duration;

use crc32fast::Hasher;

use super::{BackupLabel, CHECKSUM, ChecksumReader, FORMAT, LABEL, checksum, invalid};
use crate::disk::if_found;
use crate::encryption::convert::SMALL_FILES;
use crate::files::FILES;
use crate::group::frame::GroupFormat;
use crate::history::HISTORY;
use crate::identity::IDENTITY;
use crate::jobs::frame::{HEADER_BYTES, JobsFormat};
use crate::log::LogFormat;
use crate::log::disk::parse_segment_number;
use crate::values::ValuesFormat;
use crate::{DataDir, usage};

/// The maximum number of attempts to get a stable list of a log's files. A log only rotates its files after megabytes
/// of writes.
const MAX_LIST_TRIES: usize = 100;

/// A point-in-time snapshot of a master's logs.
pub struct BackupSnapshot {
    dir: DataDir,
    label: BackupLabel,
    /// Each log file with its name and the number of bytes to include.
    logs: Vec<(String, File, u64)>,
    cached: HashSet<String>,
}

impl BackupSnapshot {
    /// Captures the logs of the master at `address`, including every write that it confirmed before this call. `now` is
    /// the time since 1970.
    ///
    /// # Errors
    /// The system reports an error, or the end of a log is damaged. Nothing was changed.
    pub fn take(dir: &DataDir, address: SocketAddr, has_jobs: bool, now: Duration) -> io::Result<BackupSnapshot> {
        // Open the usage first, so that it counts no job which the job log shows as unfinished.
        let mut logs = Vec::from_iter(if_found(open_sized(dir, &format!("{HISTORY}/{}", usage::FILE)))?);
        logs.extend(open_log::<JobsFormat>(dir, HEADER_BYTES)?);
        logs.extend(open_log::<GroupFormat>(dir, 0)?);
        logs.extend(open_log::<ValuesFormat>(dir, 0)?);
        let label = BackupLabel {
            format: FORMAT,
            address,
            created_at: now.as_secs(),
            encrypted: dir.cipher.is_enabled(),
            has_jobs,
            belongs_to_lab: false,
            has_credentials: false,
        };
        Ok(BackupSnapshot { dir: dir.clone(), label, logs, cached: HashSet::new() })
    }

    /// Excludes the job files in `cached` from the backup. They are cache entries that no job needs.
    pub fn without(self, cached: HashSet<String>) -> BackupSnapshot {
        BackupSnapshot { cached, ..self }
    }

    /// Writes the backup. After an error it has no checksum, and is therefore invalid.
    pub fn write(self, to: &mut dyn Write) -> io::Result<()> {
        let mut writer = BackupWriter::new(to, self.label.created_at);
        writer.metadata(LABEL, &(serde_json::to_string(&self.label)? + "\n"))?;
        for (name, file, bytes) in self.logs {
            writer.file(&name, file, bytes)?;
        }
        let mut others = list_dir(&self.dir, HISTORY)?;
        others.retain(|name| !name.contains(usage::FILE));
        for set in list_dir(&self.dir, FILES)? {
            others.extend(
                list_dir(&self.dir, &set)?
                    .into_iter()
                    .filter(|name| name.ends_with(".file") && !self.cached.contains(name)),
            );
        }
        others.extend(SMALL_FILES.into_iter().chain([IDENTITY]).map(str::to_owned));
        for name in others {
            // If the file has disappeared, the master has removed its job.
            let Some((name, file, bytes)) = if_found(open_sized(&self.dir, &name))? else { continue };
            writer.file(&name, file, bytes)?;
        }
        writer.finish()
    }
}

/// Opens a file of the state. Returns it with its name and its current size.
fn open_sized(dir: &DataDir, name: &str) -> io::Result<(String, File, u64)> {
    let file = File::open(dir.join(name))?;
    let bytes = file.metadata()?.len();
    Ok((name.to_owned(), file, bytes))
}

/// Lists a subdirectory of the state directory as sorted relative paths. A missing directory counts as empty.
fn list_dir(dir: &DataDir, name: &str) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in if_found(fs::read_dir(dir.join(name)))?.into_iter().flatten() {
        found.push(format!("{name}/{}", entry?.file_name().to_string_lossy()));
    }
    found.sort();
    Ok(found)
}

/// Opens all files of a log, whose frames begin at the offset `first`.
fn open_log<F: LogFormat>(dir: &DataDir, first: usize) -> io::Result<Vec<(String, File, u64)>> {
    let list = || -> io::Result<Vec<String>> {
        let is_segment = |name: &String| parse_segment_number(&name[F::NAME.len() + 1..], F::NAME).is_some();
        Ok(list_dir(dir, F::NAME)?.into_iter().filter(is_segment).collect())
    };
    for _ in 0..MAX_LIST_TRIES {
        let listed = list()?;
        let open = |name: &String| open_sized(dir, name);
        let Some(mut files) = if_found(listed.iter().map(open).collect::<io::Result<Vec<_>>>())? else { continue };
        if list()? != listed {
            continue;
        }
        if let Some((name, newest, bytes)) = files.last_mut() {
            *bytes = complete_bytes::<F>(newest, first)?.ok_or_else(|| invalid(&format!("{name} is damaged")))?;
        }
        return Ok(files);
    }
    Err(io::Error::new(
        ErrorKind::ResourceBusy,
        format!("the files in {} keep changing during the backup; try again", F::NAME),
    ))
}

/// Returns the end offset of the last complete frame in a growing file, or `None` if a frame is corrupt.
fn complete_bytes<F: LogFormat>(file: &mut File, first: usize) -> io::Result<Option<u64>> {
    let mut scan = || -> io::Result<(usize, bool)> {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        file.rewind()?;
        let mut end = first.min(bytes.len());
        while let Some(frame) = F::parse(&bytes[end..]) {
            end += frame.size();
        }
        Ok((end, F::find(&bytes[end..]).next().is_some()))
    };
    // A concurrent write can make frames appear after a gap. Only a gap that persists indicates corruption.
    let (end, has_gap) = scan()?;
    let is_damaged = has_gap && scan()? == (end, true);
    Ok((!is_damaged).then_some(end as u64))
}

pub(super) struct BackupWriter<'a> {
    tar: tar::Builder<&'a mut dyn Write>,
    sum: Hasher,
    created_at: u64,
}

impl BackupWriter<'_> {
    pub(super) fn new(to: &mut dyn Write, created_at: u64) -> BackupWriter<'_> {
        BackupWriter { tar: tar::Builder::new(to), sum: Hasher::new(), created_at }
    }

    /// Appends the checksum and finishes the archive.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.metadata(CHECKSUM, &checksum(self.sum.clone()))?;
        self.tar.into_inner()?.flush()
    }

    fn header(&self, bytes: u64) -> tar::Header {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_mtime(self.created_at);
        header
    }

    pub(super) fn metadata(&mut self, name: &str, text: &str) -> io::Result<()> {
        self.tar.append_data(&mut self.header(text.len() as u64), name, text.as_bytes())
    }

    pub(super) fn file(&mut self, name: &str, file: impl Read, bytes: u64) -> io::Result<()> {
        let mut header = self.header(bytes);
        self.sum.update(name.as_bytes());
        // A log file may shrink during the backup, if the log releases its preallocated space. The tar header already
        // states the size, so pad with zeroes.
        let from = file.chain(io::repeat(0)).take(bytes);
        self.tar.append_data(&mut header, name, ChecksumReader { from, sum: &mut self.sum })
    }
}
