//! Applies what each job has done in its private directory to the current directory, for `each --output .`.
//!
//! The first job to change a path wins, and a different version from another job goes to [`CONFLICTS`]. A file is
//! overwritten only if the job has seen it or an earlier job has created it, and deleted files go to a trash directory.
//! Results are untrusted: nothing is changed behind a symbolic link or in `.git`.

mod log;

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use mutirao_files::attached::{Attached, all_ours};
use mutirao_files::local::{at, set_mode};
use mutirao_files::{FileEntry, Name, Node, Tree};
use mutirao_os::{PROGRAM, Stamp, create_scratch_dir, state_directory};
use mutirao_sorted::SortedMap;
use mutirao_wire::JobId;
use mutirao_wire::batch::digest;

use self::log::{Log, Version};
use super::incidental::is_cache;
use super::inputs::Inputs;
use super::outputs::{JobOutputs, is_mistaken};
use super::saved::{Saved, content_of};
use super::saving::is_partial;
use crate::engine::saving::{folder_of, left_behind};

/// The directory in the project that has a folder for each job whose files could not be merged.
pub const CONFLICTS: &str = ".mutirao-conflicts";

/// How many paths a message names.
const MAX_NAMED: usize = 5;

/// A way in which the result differs from that of a local loop.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    Trashed,
    OfFailedJob,
    DeletionsUnknown,
    NotDeleted,
    InGit,
    Blocked,
    Conflict,
}

/// What the user must be told at the end, as sentences.
#[derive(Default)]
pub struct Report {
    pub notes: Vec<String>,
    /// Any of these fails the run.
    pub errors: Vec<String>,
}

/// The merge of one run. The threads that submit and collect share it.
#[derive(Default)]
pub struct Merge {
    /// The start of the name of its log, which identifies the command.
    prefix: OnceLock<String>,
    /// It is not locked during downloads, so that these do not delay submissions.
    log: Mutex<Log>,
    /// Lists the paths that each difference affects. [`Difference::DeletionsUnknown`] lists job ids instead.
    differences: Mutex<SortedMap<Difference, BTreeSet<String>>>,
    /// The merged paths in lower case, because the disk may ignore case.
    folded: Mutex<HashSet<String>>,
}

/// An ended job.
pub struct Ended<'a> {
    pub id: &'a JobId,
    pub is_ok: bool,
    /// Its shell command line.
    pub line: &'a str,
    pub outputs: &'a JobOutputs,
}

impl Merge {
    /// The merges of the interrupted and failed runs in the current directory.
    pub fn earlier() -> impl Iterator<Item = Merge> {
        Log::all("").map(|log| Merge { log: Mutex::new(log), ..Merge::default() })
    }

    /// Removes conflicting versions and partial downloads from the inputs.
    pub fn leave_out_own(inputs: &mut Inputs) {
        let is_own = |name: &&Name| name.at_top() == Some(CONFLICTS) || name.last().at_top().is_some_and(is_partial);
        for name in Vec::from_iter(inputs.scan.tree.iter().map(|(name, _)| name).filter(is_own).cloned()) {
            inputs.scan.tree.remove(&name);
        }
    }

    /// The digests that these inputs had in interrupted runs of this `command`, if only the jobs of such a run have
    /// changed them since. Call it before [`Merge::start`], so that this run can be found in the same way.
    pub fn original_digests(&self, command: &str, inputs: &Inputs) -> Vec<String> {
        let prefix = self.prefix.get_or_init(|| format!("{:016x}-", digest([command])));
        Log::all(prefix).filter_map(|log| log.original_digest(inputs)).collect()
    }

    /// Starts or continues the run with this id. `shared` are the inputs of all jobs, which `digest` identifies.
    pub fn start(&self, run: &str, shared: &Inputs, digest: &str) {
        let mut log = locked(&self.log);
        let name = self.prefix.get().cloned().unwrap_or_default() + run;
        *log = Log::start(&name).inspect_err(log::warn_unrecorded).unwrap_or_default();
        log.note_sent(shared, digest.to_owned());
    }

    /// Notes the inputs of one job. If the run has edited them, they keep their digest, so the job is not repeated.
    pub fn add_inputs(&self, own: &mut Inputs) {
        own.original_digest = locked(&self.log).original_digest(own);
        locked(&self.log).note_sent(own, own.digest());
    }

    /// Leaves a job for a later command to merge.
    pub fn postpone(&self, job: &JobId) {
        locked(&self.log).note_end(job.as_str(), false);
    }

    /// Whether this job has failed in the run or was postponed, and has not been merged since.
    pub fn awaits(&self, job: &JobId) -> bool {
        locked(&self.log).failed.contains(job.as_str())
    }

    /// Call it when the run will not be continued.
    pub fn finish(&self) {
        locked(&self.log).finish();
    }

    /// Merges a job. Fails if files cannot be fetched or written; conflicts appear in the [report](Merge::report).
    pub fn apply(&self, job: &Ended<'_>, saved: &Saved) -> io::Result<()> {
        let Ended { id, is_ok, outputs, .. } = *job;
        let here = Path::new(".");
        if !is_ok {
            locked(&self.log).note_end(id.as_str(), false);
            // Any file of an earlier update may be this job's last good output.
            saved.spare(here);
        }
        let mut tree = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound && !is_ok => return Ok(()),
            tree => tree?.clone(),
        };
        for name in all_ours(&tree, &outputs.result) {
            tree.remove(&name);
        }
        let (accepted, rejected) = self.sort(job, &tree)?;
        let deleted = if is_ok { self.deleted_by(job) } else { Vec::new() };
        let mut consumes_input = !deleted.is_empty();
        for (name, node) in accepted.iter() {
            let sent = self.sent_at(name);
            consumes_input |= sent != Version::Absent && !sent.matches(Version::of(node));
            prepare(&name.to_path()?, sent, Version::of(node), id, saved)?;
        }
        let folder = Name::of_path(&folder_of(Path::new(CONFLICTS), id)).ok_or(ErrorKind::InvalidFilename)?;
        let entries = accepted.iter().map(|(name, node)| (name.clone(), node));
        outputs.save_entries(here, saved, entries.chain(rejected.iter().map(|(it, node)| (folder.join(it), node))))?;
        for (name, file) in accepted.files() {
            let path = name.to_path()?;
            copy_mode(&path, self.sent_at(name), file);
            if consumes_input {
                // After `gzip a`, the output is the only copy of the data, so no update may remove it.
                saved.hand_over(&path, file.content);
            }
        }
        if let Some(text) = left_behind(outputs) {
            return Err(io::Error::other(text));
        }
        let contents: HashSet<_> = accepted.files().map(|(_, file)| file.content).collect();
        for (name, sent) in deleted.iter().rev() {
            if rejected.is_empty() {
                self.delete(name, id, sent.content().is_some_and(|it| contents.contains(&it)), saved)?;
            } else {
                self.note(Difference::NotDeleted, name);
            }
        }
        if is_ok {
            locked(&self.log).note_end(id.as_str(), true);
        }
        Ok(())
    }

    /// Splits the outputs into those for the project and those for [`CONFLICTS`]. Some belong in neither.
    fn sort(&self, job: &Ended<'_>, tree: &Tree) -> io::Result<(Tree, Tree)> {
        let mut accepted = Tree::default();
        let mut rejected = Tree::default();
        for (name, node) in tree.iter() {
            let path = name.to_path()?;
            let version = Version::of(node);
            let target = if let Node::Link(text) = node { Node::target(name, text) } else { None };
            let is_parent_merged = name.depth() == 1 || accepted.get(&name.parent()).is_some();
            if is_cache(&path) {
                continue;
            }
            if is_in_git(name) || target.as_ref().is_some_and(is_in_git) {
                if version != Version::Directory {
                    self.note(Difference::InGit, name);
                }
            } else if !is_parent_merged {
                rejected.insert(name.clone(), node.clone())?;
            } else if let Some(difference) = self.obstacle(job, name, &path, version) {
                self.note(difference, name);
                if job.is_ok {
                    rejected.insert(name.clone(), node.clone())?;
                }
            } else {
                let mut log = locked(&self.log);
                if log.merged.get(name).is_none_or(|(_, merged)| *merged != version) {
                    log.note_change(name, job.id.as_str(), version);
                }
                accepted.insert(name.clone(), node.clone())?;
            }
        }
        Ok((accepted, rejected))
    }

    /// Why a job's version cannot be put at its path, if there is a reason.
    fn obstacle(&self, job: &Ended<'_>, name: &Name, path: &Path, version: Version) -> Option<Difference> {
        let sent = self.sent_at(name);
        let merged = locked(&self.log).merged.get(name).cloned();
        let found = path.symlink_metadata().ok();
        let has_namesake = !locked(&self.folded).insert(name.to_string().to_lowercase()) && merged.is_none();
        if !job.is_ok && (sent != Version::Absent || found.is_some()) && !is_at(path, version) {
            return Some(Difference::OfFailedJob);
        }
        if let Some((other, merged)) = merged
            && other != job.id.as_str()
        {
            // A loop would have appended the same text twice.
            let has_grown = version.content().map_or(0, |it| it.size) > sent.content().map_or(0, |it| it.size);
            if !merged.matches(version) || (has_grown && appends_to(job.line, name)) {
                return Some(if job.is_ok { Difference::Conflict } else { Difference::OfFailedJob });
            }
        }
        let is_free = found.is_none_or(|found| {
            let replaces_file = found.is_file() && matches!(version, Version::File(..));
            replaces_file || is_at(path, version) || (!found.is_dir() && is_at(path, sent))
        });
        (!is_free || (has_namesake && is_mistaken(Path::new("."), name))).then_some(Difference::Blocked)
    }

    /// The inputs from the project that a job has deleted, each directory before its entries.
    fn deleted_by(&self, job: &Ended<'_>) -> Vec<(Name, Version)> {
        let Some(tops) = Attached::of(&job.outputs.result).and_then(Attached::deleted) else {
            self.note(Difference::DeletionsUnknown, job.id);
            return Vec::new();
        };
        let log = locked(&self.log);
        let below =
            |top: Name| log.sent.range(top.clone()..).take_while(move |(it, _)| **it == top || it.is_below(&top));
        tops.into_iter().flat_map(below).map(|(name, version)| (name.clone(), *version)).collect()
    }

    /// Deletes an input if it is still as it was sent. `is_renamed`: its content has been saved under another name.
    fn delete(&self, name: &Name, job: &JobId, is_renamed: bool, saved: &Saved) -> io::Result<()> {
        let path = &name.to_path()?;
        let sent = self.sent_at(name);
        if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(());
        }
        let is_written = locked(&self.log).merged.get(name).is_some_and(|(other, _)| other != job.as_str());
        if is_in_git(name) {
            self.note(Difference::InGit, name);
        } else if is_written {
            self.note(Difference::Conflict, name);
        } else if path.ancestors().skip(1).any(Path::is_symlink) || !is_at(path, sent) {
            self.note(Difference::NotDeleted, name);
        } else {
            locked(&self.log).note_change(name, job.as_str(), Version::Absent);
            match sent {
                Version::Directory => fs::remove_dir(path).unwrap_or_else(|_| self.note(Difference::NotDeleted, name)),
                Version::File(content, _) if content.size > 0 && !is_renamed => {
                    self.note(Difference::Trashed, &move_to_trash(path, job, saved)?.display());
                }
                _ => fs::remove_file(path).map_err(at(path))?,
            }
        }
        Ok(())
    }

    fn sent_at(&self, name: &Name) -> Version {
        locked(&self.log).sent_at(name)
    }

    fn note(&self, difference: Difference, what: &dyn ToString) {
        locked(&self.differences).entry(difference).or_default().insert(what.to_string());
    }

    /// How the result differs from that of a local loop. `batch` is the name of the run's batch.
    pub fn report(&self, batch: &str) -> Report {
        let fetch = format!("`{PROGRAM} batch results {batch} --output-dir DIR` saves all files of the jobs");
        let mut report = Report::default();
        for (difference, all) in locked(&self.differences).iter() {
            let count = if *difference == Difference::Trashed { 1 } else { MAX_NAMED };
            let mut names = Vec::from_iter(all.iter().take(count).map(|name| format!("{name:?}"))).join(", ");
            if all.len() > count {
                names += &format!(" and {} more", all.len() - count);
            }
            let list = if *difference < Difference::NotDeleted { &mut report.notes } else { &mut report.errors };
            list.push(match difference {
                Difference::Trashed => format!("files that the jobs deleted are kept until you remove them: {names}"),
                Difference::OfFailedJob => format!("the changes of failed jobs to {names} were not merged; {fetch}"),
                Difference::DeletionsUnknown => format!(
                    "any files that the jobs {names} deleted or renamed are still here: their worker is too old to \
                     report them, or the list was too long"
                ),
                Difference::NotDeleted => format!(
                    "jobs deleted {names}, which you still have: your version differs from theirs or is behind a \
                     link, or their outputs were not merged"
                ),
                Difference::InGit => format!("changes to .git are never merged: {names}; {fetch}"),
                Difference::Blocked => format!(
                    "a link, a directory or another file is in the way of {names}; the jobs' versions are in {CONFLICTS}"
                ),
                Difference::Conflict => format!(
                    "several jobs made conflicting changes to {names}. The first is applied, and the other versions \
                     are in {CONFLICTS}/JOB_ID. Give each job its own file, such as log.{{#}}, or print the text and \
                     redirect the output of `{PROGRAM} each`"
                ),
            });
        }
        report
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Git runs hooks and commands from its configuration. Some disks ignore case or invisible characters, or have short names.
fn is_in_git(name: &Name) -> bool {
    let is_invisible =
        |it| matches!(it, '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}');
    name.to_string().to_lowercase().replace(is_invisible, "").split('/').any(|part| matches!(part, ".git" | "git~1"))
}

/// Whether a shell line has `>>` before this path.
fn appends_to(line: &str, name: &Name) -> bool {
    let mut targets =
        line.split(">>").skip(1).filter_map(|rest| rest.trim_start().split([' ', '\n', ';', '&', '|', ')']).next());
    targets.any(|target| Name::of_path(Path::new(target.trim_matches(['"', '\'']))).as_ref() == Some(name))
}

/// Whether the disk has this version at the path, with any permissions.
fn is_at(path: &Path, version: Version) -> bool {
    let has_kind = path.symlink_metadata().is_ok_and(|found| match version {
        Version::Absent => false,
        Version::Directory => found.is_dir(),
        Version::File(..) => found.is_file(),
        Version::Link(_) => found.is_symlink(),
    });
    has_kind && content_of(path).is_ok_and(|content| content == version.content())
}

/// Makes room for a new version of another kind, or tells `saved` which file it may overwrite.
fn prepare(path: &Path, sent: Version, new: Version, job: &JobId, saved: &Saved) -> io::Result<()> {
    if !sent.has_kind_of(new) && is_at(path, sent) {
        move_to_trash(path, job, saved)?;
    } else if matches!(new, Version::File(..)) && path.is_file() {
        saved.expect_merged(path, sent.content());
    }
    Ok(())
}

/// Returns the new path. The job may have moved the file out of its directory, in which case this is the last copy.
fn move_to_trash(path: &Path, job: &JobId, saved: &Saved) -> io::Result<PathBuf> {
    if let Ok(state) = state_directory() {
        let target = folder_of(&state.join("trash"), job).join(path);
        let is_free = target.symlink_metadata().is_err();
        if is_free
            && target.parent().map_or(Ok(()), create_scratch_dir).and_then(|()| fs::rename(path, &target)).is_ok()
        {
            return Ok(target);
        }
    }
    // Copying to another file system could fill the home directory.
    saved.set_aside(path, "deleted").map_err(at(path))
}

/// Repeats a job's `chmod`. A new file gets no permission that the umask here denies.
fn copy_mode(path: &Path, sent: Version, file: &FileEntry) {
    // Plain files from earlier releases have neither a time nor a mode.
    let (Some(_), Ok(Stamp { mode: present, .. })) = (file.modified, Stamp::at(path)) else { return };
    let mode = match sent {
        // Workers make each input writable.
        Version::File(_, mode) if mode | 0o600 == file.mode => present,
        Version::File(..) => file.mode,
        _ => (present | ((present & 0o444) >> 2)) & file.mode,
    };
    if mode != present
        && let Ok(opened) = File::open(path)
    {
        set_mode(&opened, mode);
    }
}
