//! Creates the file sets from which jobs get their inputs. [`super::uploader`] moves the bytes.
//!
//! - A *file set* is a named tree of files on one master. A job names its set in its option `files`.
//! - A *hold* keeps a set on its master while no job uses it.
//! - The *shared inputs* of a run are those that all its jobs get. A job's *own inputs* are those that only it gets.
//!
//! | set | made by | name |
//! |---|---|---|
//! | of a single job | [`InputFiles::send`] | random |
//! | of the shared inputs | [`SharedInputs::begin`] | a hash of the run and the inputs, so a resumed run finds it |
//! | of the shared and a job's own inputs | [`SharedInputs::add`] | the shared set's, and a hash of the own inputs |

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::thread;
use std::time::Duration;

use mutirao_auth::nonce;
use mutirao_files::local::ObjectOrigin;
use mutirao_files::{MAX_ENTRIES, Object, TreeNode, TreePath, listing, refused};
use mutirao_os::FileStamp;
use mutirao_wire::files::{JOB_SET_SUFFIX_LEN, STDIN_FILE};
use mutirao_wire::{JobOptions, ServiceName};

use super::hold::FileSetHold;
use super::inputs::InputFiles;
use super::uploader::{InputUploader, NewSet, hex_digest, single_use_name};
use super::{PROGRESS_THRESHOLD, note};
use crate::connection::Connection;

/// The delay before retrying a master whose storage was full.
const DISK_FULL_DELAY: Duration = Duration::from_secs(1);

/// The length of the name of a file set that many jobs share. Adding [`JOB_SET_SUFFIX_LEN`] characters and a user name
/// gives the longest name that a set may have.
const SHARED_SET_NAME_LEN: usize = 18;

impl InputFiles {
    /// Uploads the inputs of one job, and names them in its options. `master` stays connected to the master that
    /// received them.
    pub fn send(mut self, master: &mut Connection, options: &mut JobOptions) -> io::Result<()> {
        if self.is_empty() {
            // Add an empty input, because services may expect at least one.
            self.add_empty(STDIN_FILE)?;
        }
        self.note_skipped_credentials();
        let set = single_use_name();
        InputUploader::new(master)?.upload(vec![NewSet::new(&set, None, &mut self)], None, None)?;
        options.files = ServiceName::new(set);
        Ok(())
    }
}

/// The shared inputs of a run, which are on the master, and the own inputs that are still to be sent.
pub struct SharedInputs {
    uploader: InputUploader,
    /// The name of the set that has only `shared`.
    set: String,
    pub(crate) shared: InputFiles,
    /// The own inputs for the next [`SharedInputs::flush`], each with the name of its job's set.
    unsent: Vec<(String, InputFiles)>,
    /// The sets that [`SharedInputs::add_paths`] has made, by their paths.
    with_paths: HashMap<Vec<TreePath>, Option<ServiceName>>,
}

impl SharedInputs {
    /// Uploads the inputs that many jobs share, if any, and names their set in `options`. The same `run` and unchanged
    /// inputs give the same set.
    ///
    /// `master` stays connected to the master that received the inputs, and the jobs must go there. Keep the hold until
    /// the last job is accepted.
    pub fn begin(
        mut shared: InputFiles,
        run: &str,
        master: &mut Connection,
        options: &mut JobOptions,
    ) -> io::Result<(SharedInputs, FileSetHold)> {
        shared.note_skipped_credentials();
        let set = shared_set_name(run, &mut shared);
        let mut uploader = InputUploader::new(master)?;
        uploader.upload(vec![NewSet::new(&set, None, &mut shared)], Some(&set), None)?;
        options.files = ServiceName::new(&set);
        let hold = FileSetHold::renew(master, &set)?;
        let (unsent, with_paths) = Default::default();
        Ok((SharedInputs { uploader, set, shared, unsent, with_paths }, hold))
    }

    /// Uploads the shared inputs again if they have changed, and then returns the hold that replaces the earlier one. No
    /// own inputs may wait for a flush.
    pub(crate) fn refresh(&mut self, run: &str, options: &mut JobOptions) -> io::Result<Option<FileSetHold>> {
        let set = shared_set_name(run, &mut self.shared);
        if set == self.set {
            return Ok(None);
        }
        // The master already has the contents of the files that have changed since they were read.
        self.shared.scan.local.files.retain(|_, origin| match origin {
            ObjectOrigin::Path(path, stamp) => FileStamp::current(path).is_ok_and(|now| now == *stamp),
            ObjectOrigin::TempFile(_) => true,
        });
        self.uploader.upload(vec![NewSet::new(&set, None, &mut self.shared)], Some(&set), None)?;
        options.files = ServiceName::new(&set);
        self.set = set;
        self.with_paths.clear();
        FileSetHold::renew(&self.uploader.master, &self.set).map(Some)
    }

    /// Sets one job's files to the shared inputs plus its `own`. Call [`SharedInputs::flush`] before the job is sent.
    pub fn add(&mut self, mut own: InputFiles, options: &mut JobOptions) -> io::Result<()> {
        let shared = &self.shared.scan.tree;
        let conflicts = |name: &TreePath, node: &TreeNode| match (shared.get(name), node) {
            // A shared symlink is not a conflict, because the path of the job's own input may pass through it.
            (None | Some(TreeNode::Link(_)), _) => false,
            (Some(TreeNode::File(one)), TreeNode::File(other)) => one.content != other.content,
            (Some(one), other) => !(one.is_directory() && other.is_directory()),
        };
        if let Some((name, _)) = own.scan.tree.iter().find(|(name, node)| conflicts(name, node)) {
            return Err(refused(format!("two inputs are named {name:?}; rename one of them")));
        }
        if shared.len() + own.scan.tree.len() > MAX_ENTRIES {
            return Err(listing::too_many_entries(MAX_ENTRIES));
        }
        own.note_skipped_credentials();
        let set = format!("{}-{}", self.set, hex_digest(&own.root().to_string(), JOB_SET_SUFFIX_LEN));
        options.files = ServiceName::new(&set);
        self.unsent.push((set, own));
        Ok(())
    }

    /// Like [`SharedInputs::add`], for a job that needs copies of top-level shared inputs at nested paths, such as
    /// `a.csv` at `data/a.csv`. A path that conflicts with a shared input is skipped.
    pub(crate) fn add_paths(&mut self, mut paths: Vec<TreePath>, options: &mut JobOptions) -> io::Result<()> {
        let shared = &self.shared.scan.tree;
        paths.retain(|path| {
            matches!(shared.get(&path.first()), None | Some(TreeNode::Directory(_))) && shared.get(path).is_none()
        });
        if paths.is_empty() {
            return Ok(());
        }
        if let Some(set) = self.with_paths.get(&paths) {
            options.files.clone_from(set);
            return Ok(());
        }
        let mut own = InputFiles::default();
        for path in &paths {
            let top = path.last();
            for (name, node) in shared.get(&top).map(|node| (&top, node)).into_iter().chain(shared.descendants(&top)) {
                own.scan.tree.insert(path.parent().join(name), node.clone())?;
            }
        }
        self.add(own, options)?;
        self.with_paths.insert(paths, options.files.clone());
        Ok(())
    }

    /// Creates and holds a new set with the shared inputs. `own` adds the own inputs with that [`InputFiles::root`],
    /// which the master must already have.
    pub(crate) fn copy_with(&mut self, own: Option<Object>) -> io::Result<(String, FileSetHold)> {
        let set = hex_digest(&nonce(), SHARED_SET_NAME_LEN);
        self.uploader.upload(vec![NewSet::new(&set, own, &mut self.shared)], Some(&set), None)?;
        FileSetHold::renew(&self.uploader.master, &set).map(|hold| (set, hold))
    }

    /// Whether enough inputs are pending that they should be flushed and their jobs submitted now.
    pub fn needs_flush(&self) -> bool {
        self.unsent.len() >= 256 || self.unsent.iter().map(|(_, own)| own.bytes()).sum::<u64>() >= PROGRESS_THRESHOLD
    }

    /// Uploads the own inputs added since the last flush. If the master's storage is full, this waits and retries.
    pub fn flush(&mut self) -> io::Result<()> {
        let mut unsent = std::mem::take(&mut self.unsent);
        let mut has_reported = false;
        loop {
            match self.send_own(&mut unsent) {
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    if !std::mem::replace(&mut has_reported, true) {
                        note(&format!("{error}; waiting for free disk space"));
                    }
                    thread::sleep(DISK_FULL_DELAY);
                }
                sent => return sent,
            }
        }
    }

    fn send_own(&mut self, unsent: &mut [(String, InputFiles)]) -> io::Result<()> {
        let base = Some(self.shared.root());
        let sets = Vec::from_iter(unsent.iter_mut().map(|(set, own)| NewSet::new(set, base, own)));
        if sets.is_empty() { Ok(()) } else { self.uploader.upload(sets, None, Some(&self.shared)) }
    }
}

fn shared_set_name(run: &str, shared: &mut InputFiles) -> String {
    hex_digest(&format!("{run} {}", shared.root()), SHARED_SET_NAME_LEN)
}
