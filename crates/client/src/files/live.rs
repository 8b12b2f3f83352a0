//! Lists, reads and follows the files of a job: those in its directory while it runs, and its stored outputs afterwards.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_files::link::{Answer, Peer, Pool, Request};
use mutirao_files::live::{Look, no_file, read_chunk};
use mutirao_files::local::at;
use mutirao_files::project::is_in_git;
use mutirao_files::{FileEntry, Name, Node, Object, Tree, listing};
use mutirao_wire::{JobAnswer, JobRef, JobStatus, JobView};

use super::outputs::{JobOutputs, place};
use super::provenance::Provenance;
use super::saved::Saved;
use super::saving::replace_as_of;
use super::{note, open_link, some_of};
use crate::ask::{AskError, job_line};
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::user_files::{Version, real};
use crate::waiting::{record_of, status_query};

const POLL_EVERY: Duration = Duration::from_millis(250);

/// How long a request waits for a job that is fetching its inputs or delivering its outputs.
const PATIENCE: Duration = Duration::from_secs(5);

/// Each read repeats this many bytes of the one before. If they differ, the file was truncated or replaced.
const OVERLAP: usize = 1024;

/// See the module.
pub struct JobDirectory {
    /// The master that has the job.
    pub master: Connection,
    /// The last known state of the job.
    pub job: JobView,
    pool: Arc<Pool>,
    /// Is read only after the job has ended.
    outputs: JobOutputs,
}

/// How far a file has been read.
#[derive(Default)]
struct Cursor {
    position: u64,
    /// The bytes before that position.
    tail: Vec<u8>,
    /// A copy of the stored output.
    stored: Option<File>,
}

fn status(master: &mut Connection, job: &JobRef) -> Result<JobView, AskError> {
    let reply = ask_about(master, job, &status_query(job.clone(), None))?;
    Ok(reply.read::<JobAnswer>(master.address())?.1.job)
}

impl JobDirectory {
    /// Fails if no master knows the job.
    pub fn open(mut master: Connection, job: &JobRef) -> io::Result<JobDirectory> {
        let job = status(&mut master, job).map_err(|error| {
            io::Error::new(
                if error.is_away() { ErrorKind::Other } else { ErrorKind::PermissionDenied },
                error.to_string(),
            )
        })?;
        let pool = Arc::default();
        let outputs = JobOutputs::new(&master, &job.job_id, job.result.as_ref(), Arc::clone(&pool));
        Ok(JobDirectory { master, job, pool, outputs })
    }

    /// Asks the worker. `None` if the job has ended.
    fn look(&mut self, look: Look) -> io::Result<Option<Answer>> {
        let begun = Instant::now();
        let about = Request { job_id: Some(self.job.job_id.to_string()), look, ..Request::default() };
        while !self.job.status.is_ended() {
            let dial = |_| open_link(&self.master);
            let peer =
                Peer { patience: Duration::ZERO, ..Peer::new(&self.pool, Some(&dial), about.clone(), &|| Ok(())) };
            let answer = match peer.look() {
                Ok(answer) if !answer.wait => return Ok(Some(answer)),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
                    Err(io::Error::other(
                        "the master runs an older version, which shows files only after the job has ended",
                    ))
                }
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
                other => other,
            };
            *self = JobDirectory::open(self.master.another(), &JobRef::Id(self.job.job_id.clone()))?;
            match self.job.status {
                status if status.is_ended() => {}
                JobStatus::Running if begun.elapsed() < PATIENCE => answer.map(|_| sleep(POLL_EVERY))?,
                JobStatus::Running => answer.and(Err(io::Error::other("the job has no directory at the moment")))?,
                _ => answer.and(Err(io::Error::other(format!("the job is not running: {}", job_line(&self.job)))))?,
            }
        }
        Ok(None)
    }

    /// All entries except directories, sorted by name. Regular files have their size in bytes.
    pub fn list(&mut self) -> io::Result<Vec<(Name, Option<u64>)>> {
        let Some(answer) = self.look(Look::default())? else {
            let size = |node: &Node| if let Node::File(file) = node { Some(file.content.size) } else { None };
            let entries = self.outputs.tree()?.iter().filter(|(_, node)| **node != Node::Directory);
            return Ok(entries.map(|(name, node)| (name.clone(), size(node))).collect());
        };
        let mut files =
            Vec::from_iter(answer.files.iter().filter_map(|(path, size)| Some((listing::unescape(path)?, *size))));
        files.sort();
        Ok(files)
    }

    /// The next bytes of a file, and its size. `None` if it no longer has the bytes that were read before.
    fn read(&mut self, name: &Name, cursor: &mut Cursor) -> io::Result<Option<(Vec<u8>, u64)>> {
        let from = cursor.position - cursor.tail.len() as u64;
        let (bytes, size) = match self.look(Look { path: Some(listing::escape(name)), from, ..Look::default() })? {
            Some(answer) => (answer.data, answer.size),
            None => {
                let download =
                    || tempfile::tempfile().and_then(|mut file| self.copy_stored(name, &mut file).map(|()| file));
                let file = cursor.stored.take().map_or_else(download, Ok)?;
                let file = cursor.stored.insert(file);
                (read_chunk(file, from)?, file.metadata()?.len())
            }
        };
        let Some(new) = bytes.strip_prefix(&cursor.tail[..]) else { return Ok(None) };
        cursor.position += new.len() as u64;
        cursor.tail = bytes[bytes.len().saturating_sub(OVERLAP)..].to_vec();
        Ok(Some((new.to_vec(), size)))
    }

    fn copy_stored(&self, name: &Name, out: &mut dyn Write) -> io::Result<()> {
        let tree = self.outputs.tree()?;
        let Some(Node::File(file)) = tree.resolve(name).and_then(|real| tree.get(&real)) else {
            return Err(no_file(name));
        };
        self.outputs.copy(file, out)
    }

    /// Writes a file, at least up to its present size. Fails with `NotFound` if the job has none of this name.
    pub fn copy(&mut self, name: &Name, out: &mut dyn Write) -> io::Result<()> {
        if self.job.status.is_ended() {
            return self.copy_stored(name, out);
        }
        let mut cursor = Cursor::default();
        let mut end = u64::MAX;
        while cursor.position < end {
            let rewritten = || io::Error::other(format!("the job rewrote {name:?} during the transfer; try again"));
            let (bytes, size) = self.read(name, &mut cursor)?.ok_or_else(rewritten)?;
            out.write_all(&bytes)?;
            end = if bytes.is_empty() { 0 } else { end.min(size) };
        }
        Ok(())
    }

    /// Saves the regular files at or below `top` in `dir`. One that fails does not keep the others back.
    pub fn save(&mut self, top: &Name, dir: &Path) -> io::Result<()> {
        let mut files = self.list()?;
        files.retain(|(name, _)| name == top || name.is_below(top));
        if files.is_empty() && !top.is_empty() {
            return Err(no_file(top));
        }
        let saved = Saved::default().for_job(&self.job.job_id);
        saved.make_dir(dir).map_err(at(dir))?;
        let mut outcome = Ok(());
        let sent = self.inputs_while_running();
        let mut inputs = Vec::new();
        for (name, size) in files {
            if size.is_none() {
                note(&format!("{name:?} is skipped, because it is not a regular file"));
                continue;
            }
            // The user may have edited an input since it was sent, and the job's copy would revert that.
            let relative = name.to_path()?;
            let path = real(&dir.join(&relative));
            let is_users = || path.is_file() && saved.earlier_output(&path, Version::Unknown).is_none();
            if (sent.get(&name).is_some() || is_in_git(&relative)) && is_users() {
                inputs.push(relative);
                continue;
            }
            let any_file = Node::File(FileEntry::plain(Object::of(&[])));
            // Nothing tells when the job wrote it, so any unknown file may be newer.
            let save =
                |path: PathBuf| replace_as_of(Some(i64::MIN), &path, "live", &saved, |out| self.copy(&name, out));
            match place(dir, &name, &any_file, &saved).and_then(save) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    note(&format!("{name:?} is skipped, because it is gone"))
                }
                copied => outcome = outcome.and(copied),
            }
        }
        if !inputs.is_empty() {
            note(&format!(
                "your own inputs are not replaced: {}; save to a new directory to see the job's copies",
                some_of(inputs)
            ));
        }
        outcome
    }

    /// The inputs of a job that has not ended. Empty if its master does not tell them.
    fn inputs_while_running(&mut self) -> Tree {
        let mut provenance = Provenance::default();
        if !self.job.status.is_ended()
            && let Some(record) = record_of(&mut self.master, &self.job.job_id, Default::default())
        {
            let _: io::Result<()> = provenance.load_inputs(&self.master, &record);
        }
        provenance.tree
    }

    /// Writes a file as it grows, like `tail -F`, until the job has ended. It waits through outages and further attempts.
    pub fn follow(&mut self, name: &Name, out: &mut dyn Write) -> io::Result<()> {
        let mut cursor = Cursor::default();
        let mut told = None;
        loop {
            match self.read(name, &mut cursor) {
                Ok(Some((bytes, size))) => {
                    out.write_all(&bytes).and_then(|()| out.flush())?;
                    if cursor.position < size {
                        continue;
                    } else if self.job.status.is_ended() {
                        return Ok(());
                    }
                    sleep(POLL_EVERY);
                }
                Ok(None) => {
                    note(&format!("{name:?} was truncated or replaced, and is shown from its start"));
                    cursor = Cursor { stored: cursor.stored, ..Cursor::default() };
                }
                Err(error) if self.job.status.is_ended() || error.kind() == ErrorKind::PermissionDenied => {
                    return Err(error);
                }
                Err(error) => {
                    let state = Some((error.kind(), self.job.status));
                    if std::mem::replace(&mut told, state) != state {
                        note(&format!("{error}; waiting"));
                    }
                    sleep(4 * POLL_EVERY);
                }
            }
        }
    }
}
