//! Reads the state of a running master without stopping its writers.
//!
//! The logs only grow, and their files stay readable while they are open. So each log is cut behind a complete batch,
//! as a crash would cut it. Everything that a log refers to is read after that cut: the files of jobs, the number of
//! the start, and at last the keys.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::net::SocketAddr;
use std::time::Duration;

use crc32fast::Hasher;
use mutirao_sorted::Order;

use super::{CHECKSUM, FORMAT, LABEL, Label, Summed, checksum, invalid};
use crate::Dir;
use crate::disk::if_found;
use crate::files::FILES;
use crate::group::frame::Group;
use crate::history::HISTORY;
use crate::identity::IDENTITY;
use crate::jobs::frame::{HEADER_BYTES, Jobs};
use crate::log::Format;
use crate::log::disk::segment_of;
use crate::seal::convert::SMALL_FILES;
use crate::values::Values;

/// How often the files of a log are listed before giving up. A log changes its files only after megabytes of writes.
const LISTINGS: usize = 100;

/// The logs of a master at one moment.
pub struct Snapshot {
    dir: Dir,
    label: Label,
    /// Each file with its name and the number of bytes that count.
    logs: Vec<(String, File, u64)>,
    cached: HashSet<String>,
}

impl Snapshot {
    /// Cuts the logs of the master at `address`. Whatever it has confirmed before this call is included. `now` is the
    /// time since 1970.
    ///
    /// # Errors
    /// The system reports an error, or the end of a log is damaged. Nothing was changed.
    pub fn take(dir: &Dir, address: SocketAddr, has_jobs: bool, now: Duration) -> io::Result<Snapshot> {
        let mut logs = cut::<Jobs>(dir, HEADER_BYTES)?;
        logs.extend(cut::<Group>(dir, 0)?);
        logs.extend(cut::<Values>(dir, 0)?);
        let label = Label {
            format: FORMAT,
            address,
            made: now.as_secs(),
            sealed: dir.seal.is_on(),
            has_jobs,
            is_of_lab: false,
            has_credentials: false,
        };
        Ok(Snapshot { dir: dir.clone(), label, logs, cached: HashSet::new() })
    }

    /// Leaves out these files of jobs, which are only a cache.
    pub fn without(self, cached: HashSet<String>) -> Snapshot {
        Snapshot { cached, ..self }
    }

    /// Writes the backup. After an error it lacks its checksum.
    pub fn write(self, to: &mut dyn Write) -> io::Result<()> {
        let mut packer = Packer::new(to, self.label.made);
        packer.note(LABEL, &(serde_json::to_string(&self.label)? + "\n"))?;
        for (name, file, bytes) in self.logs {
            packer.file(&name, file, bytes)?;
        }
        let mut others = names(&self.dir, HISTORY)?;
        for set in names(&self.dir, FILES)? {
            others.extend(
                names(&self.dir, &set)?
                    .into_iter()
                    .filter(|name| name.ends_with(".file") && !self.cached.contains(name)),
            );
        }
        others.extend(SMALL_FILES.into_iter().chain([IDENTITY]).map(str::to_owned));
        for name in others {
            // A file that is gone by now belonged to a job that the master has forgotten.
            let Some(file) = if_found(File::open(self.dir.join(&name)))? else { continue };
            let bytes = file.metadata()?.len();
            packer.file(&name, file, bytes)?;
        }
        packer.finish()
    }
}

/// The entries of a directory in the state directory, as sorted relative paths. A missing one has none.
fn names(dir: &Dir, name: &str) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in if_found(fs::read_dir(dir.join(name)))?.into_iter().flatten() {
        found.push(format!("{name}/{}", entry?.file_name().to_string_lossy()));
    }
    found.order();
    Ok(found)
}

/// Opens all files of a log, whose frames begin at the offset `first`.
fn cut<F: Format>(dir: &Dir, first: usize) -> io::Result<Vec<(String, File, u64)>> {
    let list = || -> io::Result<Vec<String>> {
        let is_segment = |name: &String| segment_of(&name[F::NAME.len() + 1..], F::NAME).is_some();
        Ok(names(dir, F::NAME)?.into_iter().filter(is_segment).collect())
    };
    for _ in 0..LISTINGS {
        let listed = list()?;
        let open = |name: &String| {
            let file = File::open(dir.join(name))?;
            let bytes = file.metadata()?.len();
            Ok((name.clone(), file, bytes))
        };
        let Some(mut files) = if_found(listed.iter().map(open).collect::<io::Result<Vec<_>>>())? else { continue };
        if list()? != listed {
            continue;
        }
        if let Some((name, newest, bytes)) = files.last_mut() {
            *bytes = complete_bytes::<F>(newest, first)?.ok_or_else(|| invalid(&format!("{name} is damaged")))?;
        }
        return Ok(files);
    }
    Err(io::Error::new(ErrorKind::ResourceBusy, format!("the files in {} keep changing; try again", F::NAME)))
}

/// Where the complete frames of a growing file end. `None`: a frame is damaged.
fn complete_bytes<F: Format>(file: &mut File, first: usize) -> io::Result<Option<u64>> {
    let mut look = || -> io::Result<(usize, bool)> {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        file.rewind()?;
        let mut end = first.min(bytes.len());
        while let Some(frame) = F::parse(&bytes[end..]) {
            end += frame.size();
        }
        Ok((end, F::find(&bytes[end..]).next().is_some()))
    };
    // The writer may overtake the reader, which then sees frames behind a gap. Only a gap that stays is damage.
    let (end, has_gap) = look()?;
    let is_damaged = has_gap && look()? == (end, true);
    Ok((!is_damaged).then_some(end as u64))
}

pub(super) struct Packer<'a> {
    tar: tar::Builder<&'a mut dyn Write>,
    sum: Hasher,
    made: u64,
}

impl Packer<'_> {
    pub(super) fn new(to: &mut dyn Write, made: u64) -> Packer<'_> {
        Packer { tar: tar::Builder::new(to), sum: Hasher::new(), made }
    }

    /// Adds the checksum, and ends the file.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.note(CHECKSUM, &checksum(self.sum.clone()))?;
        self.tar.into_inner()?.flush()
    }

    fn header(&self, bytes: u64) -> tar::Header {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_mtime(self.made);
        header
    }

    pub(super) fn note(&mut self, name: &str, text: &str) -> io::Result<()> {
        self.tar.append_data(&mut self.header(text.len() as u64), name, text.as_bytes())
    }

    pub(super) fn file(&mut self, name: &str, file: impl Read, bytes: u64) -> io::Result<()> {
        let mut header = self.header(bytes);
        self.sum.update(name.as_bytes());
        // A log may give back preallocated space meanwhile, and the size is already announced.
        let from = file.chain(io::repeat(0)).take(bytes);
        self.tar.append_data(&mut header, name, Summed { from, sum: &mut self.sum })
    }
}
