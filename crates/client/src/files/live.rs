//! Lists, reads and follows the files of a job: those in its directory while it runs, and its stored outputs afterwards.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_files::link::{LinkAnswer, LinkPool, LinkRequest, TransferPeer};
use mutirao_files::live::{PeekQuery, file_not_found, read_chunk};
use mutirao_files::local::with_path;
use mutirao_files::project::is_in_git;
use mutirao_files::{FileEntry, Object, Tree, TreeNode, TreePath, listing};
use mutirao_wire::{JobAnswer, JobRef, JobStatus, JobView};

use super::outputs::{JobOutputs, prepare_path};
use super::provenance::Provenance;
use super::saved::SavedOutputs;
use super::sinks::replace_as_of;
use super::{format_paths, note, open_link};
use crate::ask::{AskError, job_line};
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::user_files::{Destination, FileVersion, canonical};
use crate::waiting::{record_of, status_query};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a request waits for a job that is fetching its inputs or delivering its outputs.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// Each read overlaps the previous one by this many bytes. If the overlapping bytes differ, the file was truncated or
/// replaced.
const OVERLAP: usize = 1024;

/// A view of one job's files, whether the job is running or has finished.
pub struct JobDirectory {
    /// The master that has the job.
    pub master: Connection,
    /// The last known state of the job.
    pub job: JobView,
    pool: Arc<LinkPool>,
    /// The stored outputs, which are read only after the job has finished.
    outputs: JobOutputs,
    /// The permissions of the entries in the latest listing, as far as they restrict readers.
    modes: BTreeMap<TreePath, u32>,
}

/// How far a file has been read.
#[derive(Default)]
struct ReadCursor {
    position: u64,
    /// The last bytes before `position`.
    tail: Vec<u8>,
    /// A local copy of the file, downloaded from the master once the job has finished.
    stored: Option<File>,
}

fn status(master: &mut Connection, job: &JobRef) -> Result<JobView, AskError> {
    let reply = ask_about(master, job, &status_query(job.clone(), None))?;
    Ok(reply.read::<JobAnswer>(master.address())?.1.job)
}

impl JobDirectory {
    /// Looks up the job. Fails if no master knows it.
    pub fn open(mut master: Connection, job: &JobRef) -> io::Result<JobDirectory> {
        let job = status(&mut master, job).map_err(|error| {
            io::Error::new(
                if error.is_unavailable() { ErrorKind::Other } else { ErrorKind::PermissionDenied },
                error.to_string(),
            )
        })?;
        let pool = Arc::default();
        let outputs = JobOutputs::new(&master, &job.job_id, job.result.as_ref(), Arc::clone(&pool));
        Ok(JobDirectory { master, job, pool, outputs, modes: BTreeMap::new() })
    }

    /// Sends a request about the job's directory to its worker. Returns `None` if the job has finished.
    fn peek(&mut self, peek: PeekQuery) -> io::Result<Option<LinkAnswer>> {
        let started_at = Instant::now();
        let request = LinkRequest { job_id: Some(self.job.job_id.to_string()), peek, ..LinkRequest::default() };
        while !self.job.status.is_ended() {
            let connect = |_| open_link(&self.master);
            let peer = TransferPeer {
                timeout: Duration::ZERO,
                ..TransferPeer::new(&self.pool, Some(&connect), request.clone(), &|| Ok(()))
            };
            let answer = match peer.peek() {
                Ok(answer) if !answer.wait => return Ok(Some(answer)),
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
                other => other,
            };
            *self = JobDirectory::open(self.master.duplicate(), &JobRef::Id(self.job.job_id.clone()))?;
            match self.job.status {
                status if status.is_ended() => {}
                JobStatus::Running if started_at.elapsed() < DIRECTORY_TIMEOUT => {
                    answer.map(|_| sleep(POLL_INTERVAL))?
                }
                JobStatus::Running => {
                    answer.and(Err(io::Error::other("the job's working directory is not available; try again")))?
                }
                _ => answer.and(Err(io::Error::other(format!(
                    "the job is not running: {}",
                    job_line(&self.job, io::IsTerminal::is_terminal(&io::stderr()))
                ))))?,
            }
        }
        Ok(None)
    }

    /// All entries except directories, sorted by name. Regular files have their size in bytes.
    pub fn list(&mut self) -> io::Result<Vec<(TreePath, Option<u64>)>> {
        let Some(answer) = self.peek(PeekQuery::default())? else {
            let size = |node: &TreeNode| if let TreeNode::File(file) = node { Some(file.content.size) } else { None };
            let mode = |(name, node): (&TreePath, &TreeNode)| match node {
                TreeNode::File(FileEntry { mode, .. }) | TreeNode::Directory(mode) => Some((name.clone(), *mode)),
                TreeNode::Link(_) => None,
            };
            self.modes = self.outputs.tree()?.iter().filter_map(mode).collect();
            let entries = self.outputs.tree()?.iter().filter(|(_, node)| !node.is_directory());
            return Ok(entries.map(|(name, node)| (name.clone(), size(node))).collect());
        };
        self.modes =
            answer.modes.iter().filter_map(|(path, mode)| Some((listing::unescape(path)?, mode & 0o777))).collect();
        let mut files =
            Vec::from_iter(answer.files.iter().filter_map(|(path, size)| Some((listing::unescape(path)?, *size))));
        files.sort();
        Ok(files)
    }

    /// Returns the next bytes of a file, and its size. `None` if the part that was already read has changed.
    fn read(&mut self, name: &TreePath, cursor: &mut ReadCursor) -> io::Result<Option<(Vec<u8>, u64)>> {
        let from = cursor.position - cursor.tail.len() as u64;
        let (bytes, size) =
            match self.peek(PeekQuery { path: Some(listing::escape(name)), from, ..PeekQuery::default() })? {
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

    fn copy_stored(&self, name: &TreePath, out: &mut dyn Write) -> io::Result<()> {
        let tree = self.outputs.tree()?;
        let Some(TreeNode::File(file)) = tree.resolve(name).and_then(|real| tree.get(&real)) else {
            return Err(file_not_found(name));
        };
        self.outputs.copy(file, out)
    }

    /// Copies one of the job's files to `out`, at least up to its current size. Fails with `NotFound` if there is no
    /// such file.
    pub fn copy(&mut self, name: &TreePath, out: &mut dyn Write) -> io::Result<()> {
        if self.job.status.is_ended() {
            return self.copy_stored(name, out);
        }
        let mut cursor = ReadCursor::default();
        let mut end = u64::MAX;
        while cursor.position < end {
            let rewritten = || io::Error::other(format!("the job rewrote {name:?} during the transfer; try again"));
            let (bytes, size) = self.read(name, &mut cursor)?.ok_or_else(rewritten)?;
            out.write_all(&bytes)?;
            end = if bytes.is_empty() { 0 } else { end.min(size) };
        }
        Ok(())
    }

    /// Saves the regular files at or below `top` in `dir`. If one fails, the others are still saved.
    pub fn save(&mut self, top: &TreePath, dir: &Path) -> io::Result<()> {
        let mut files = self.list()?;
        files.retain(|(name, _)| name == top || name.is_below(top));
        if files.is_empty() && !top.is_empty() {
            return Err(file_not_found(top));
        }
        let saved = SavedOutputs::default().for_job(&self.job.job_id);
        saved.make_dir(dir).map_err(with_path(dir))?;
        let dir = &canonical(dir);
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
            let path = canonical(&dir.join(&relative));
            let is_user_file = || path.is_file() && saved.earlier_output(&path, FileVersion::Unknown).is_none();
            if (sent.get(&name).is_some() || is_in_git(&relative)) && is_user_file() {
                inputs.push(relative);
                continue;
            }
            let any_file = TreeNode::File(FileEntry::plain(Object::of(&[])));
            let mode = self.modes.get(&name).copied().unwrap_or(0o666);
            let parents = iter::successors(Some(name.parent()), |it| (!it.is_empty()).then(|| it.parent()));
            let prepared = parents
                .filter_map(|parent| self.modes.get_key_value(&parent))
                .try_for_each(|(parent, mode)| prepare_path(dir, parent, &TreeNode::Directory(*mode), &saved).map(drop))
                .and_then(|()| prepare_path(dir, &name, &any_file, &saved));
            // The file's modification time on the worker is unknown, so treat any unknown local file as newer.
            let save = |path: PathBuf| {
                let destination = Destination::at(path, "live").with_mode(mode);
                replace_as_of(Some(i64::MIN), destination, &saved, |out| self.copy(&name, out))
            };
            match prepared.and_then(save) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    note(&format!("{name:?} is skipped, because it no longer exists"))
                }
                copied => outcome = outcome.and(copied),
            }
        }
        if !inputs.is_empty() {
            note(&format!(
                "your own inputs are not replaced: {}; save to a new directory to see the job's copies",
                format_paths(inputs)
            ));
        }
        outcome
    }

    /// The inputs of an unfinished job. Empty if the master does not provide them.
    fn inputs_while_running(&mut self) -> Tree {
        let mut provenance = Provenance::default();
        if !self.job.status.is_ended()
            && let Some(record) = record_of(&mut self.master, &self.job.job_id, Default::default())
        {
            let _: io::Result<()> = provenance.load_inputs(&self.master, &record);
        }
        provenance.tree
    }

    /// Streams a file as it grows, like `tail -F`, until the job finishes. It keeps waiting through outages and
    /// retries.
    pub fn follow(&mut self, name: &TreePath, out: &mut dyn Write) -> io::Result<()> {
        let mut cursor = ReadCursor::default();
        let mut reported = None;
        loop {
            match self.read(name, &mut cursor) {
                Ok(Some((bytes, size))) => {
                    out.write_all(&bytes).and_then(|()| out.flush())?;
                    if cursor.position < size {
                        continue;
                    } else if self.job.status.is_ended() {
                        return Ok(());
                    }
                    sleep(POLL_INTERVAL);
                }
                Ok(None) => {
                    note(&format!("{name:?} was truncated or replaced, and is shown from its start"));
                    cursor = ReadCursor { stored: cursor.stored, ..ReadCursor::default() };
                }
                Err(error) if self.job.status.is_ended() || error.kind() == ErrorKind::PermissionDenied => {
                    return Err(error);
                }
                Err(error) => {
                    let state = Some((error.kind(), self.job.status));
                    if std::mem::replace(&mut reported, state) != state {
                        note(&format!("{error}; waiting"));
                    }
                    sleep(4 * POLL_INTERVAL);
                }
            }
        }
    }
}
