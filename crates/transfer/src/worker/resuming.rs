//! Decides whether an attempt resumes from a saved checkpoint, and restores it.
//!
//! An attempt gets all of a checkpoint or nothing of it, because a state without the files that were written with it
//! gives a wrong result. Without one, the job starts from scratch.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::LazyLock;

use mutirao_files::link::{LinkAnswer, TransferPeer};
use mutirao_files::worker::{Checkout, EarlierChanges, InputTree, worker_entries};
use mutirao_files::{MAX_ENTRIES, Object, ObjectSource, Tree, TreeNode, TreePath, listing};
use mutirao_service::Workspace;
use mutirao_wire::checkpoint::{CheckpointNotes, LinkTarget, MAX_NOTES_BYTES, NOTES_FILE, PRINTED_FILE, parse_path};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{FileInstructions, OUTPUT_FILE};

use super::RunFiles;
use super::checkpoint_tree::{input_digest, path_of};
use super::outputs::ExpectedOutput;
use super::setups::to_paths;

/// The extensions of the files that no tool runs or takes its settings from.
const DATA_EXTENSIONS: [&str; 12] =
    ["csv", "tsv", "jsonl", "log", "out", "err", "npy", "parquet", "png", "jpg", "svg", "pdf"];

/// A random id of this worker process.
pub(super) static WORKER_NONCE: LazyLock<String> = LazyLock::new(mutirao_auth::nonce);

/// What an attempt has started from.
pub(super) struct AttemptOrigin {
    pub(super) inputs: InputTree,
    /// The root and the notes of the checkpoint from which it has resumed.
    pub(super) resumed: Option<(Object, CheckpointNotes)>,
}

/// A job's checkpoint paths, excluding any that are nested in another.
pub(super) fn checkpoint_paths(order: &FileInstructions, spec: &CommandSpec) -> Vec<TreePath> {
    let Some(first) = &order.checkpoint else { return Vec::new() };
    let mut paths =
        Vec::from_iter(spec.checkpoints.iter().chain([first]).filter_map(|path| TreePath::parse(parse_path(path)?)));
    paths.sort();
    paths.dedup_by(|later, earlier| later == earlier || later.is_below(earlier));
    paths
}

/// A checkpoint from which an attempt can resume.
pub(super) struct SavedCheckpoint {
    root: Object,
    notes: CheckpointNotes,
    pub(super) changes: EarlierChanges,
}

impl SavedCheckpoint {
    /// Reads the checkpoint that the master has offered in `answer`. `None` if the attempt must start from scratch.
    pub(super) fn read(
        run_files: &RunFiles,
        answer: &LinkAnswer,
        inputs: &InputTree,
        expected: &[ExpectedOutput],
        dir: &Path,
    ) -> io::Result<Option<SavedCheckpoint>> {
        let Some(root) = answer.checkpoint else { return Ok(None) };
        let (mut written, notes) =
            run_files.with_peer(|peer| fetch_tree_and_notes(run_files, &peer, root, expected))?;
        let Some(notes) = notes else { return Ok(None) };
        written.remove(&TreePath::default().child(NOTES_FILE.as_ref()));
        let saved =
            SavedCheckpoint { root, changes: changes_of(written, &notes, &run_files.checkpoints, inputs, dir), notes };
        let has_state = !saved.notes.paths.is_empty() || !saved.changes.written.is_empty();
        if !has_state || saved.notes.only_for.as_ref().is_some_and(|worker| *worker != *WORKER_NONCE) {
            return Ok(None);
        }
        let is_outdated = |(name, digest): &(&String, &String)| {
            listing::unescape(name).and_then(|name| inputs.get(&name)).is_some_and(|now| input_digest(now) != **digest)
        };
        let risky = if answer.only_data { saved.possible_program(run_files, inputs, expected) } else { None };
        let why = if !saved.notes.unkept.files.is_empty() || saved.notes.unkept.has_more {
            "an earlier release has saved it without the job's other files".to_owned()
        } else if let Some((name, _)) = saved.notes.inputs.iter().find(is_outdated) {
            format!("the job had changed its input {name:?}, of which it now has a newer version")
        } else if let Some(name) = risky {
            format!("another lab has made it, and {name:?} may be a program; if it is none, name it with --checkpoint")
        } else {
            return Ok(Some(saved));
        };
        log::warn!(target: crate::LOG, "a job starts from scratch instead of from its checkpoint: {why}");
        Ok(None)
    }

    /// A change with which another lab could make the job run its code, or reach other files.
    fn possible_program(
        &self,
        run_files: &RunFiles,
        inputs: &InputTree,
        expected: &[ExpectedOutput],
    ) -> Option<&TreePath> {
        let EarlierChanges { written, links, .. } = &self.changes;
        let replaces_file = |name: &&TreePath| inputs.get(name).is_some_and(|input| !input.is_directory());
        let directories = written.iter().filter(|(_, node)| node.is_directory()).map(|(name, _)| name);
        let mut changed = self.changes.paths().chain(directories.filter(replaces_file));
        let is_risky =
            |name: &&TreePath| !run_files.is_in_checkpoint(name) && !is_data(name, written, inputs, expected);
        links.first().map(|(name, _)| name).or_else(|| changed.find(is_risky))
    }
}

/// The notes are `None` if they are damaged.
fn fetch_tree_and_notes(
    run_files: &RunFiles,
    peer: &TransferPeer<'_>,
    root: Object,
    expected: &[ExpectedOutput],
) -> io::Result<(Tree, Option<CheckpointNotes>)> {
    let RunFiles { shared, scope, .. } = run_files;
    let tree = peer.fetch_tree(&shared.store, *scope, root, MAX_ENTRIES)?;
    let notes = match tree.file(NOTES_FILE) {
        Some(file) if file.content.size > MAX_NOTES_BYTES => None,
        Some(file) => {
            let pin = shared.store.pin()?;
            peer.fetch(&shared.store, *scope, &[file.content], &pin)?;
            let mut text = Vec::new();
            shared.store.reader().read(file.content, 0)?.take(file.content.size).read_to_end(&mut text)?;
            serde_json::from_slice(&text).ok()
        }
        // The oldest checkpoints have no notes. Assume that the job had printed, and had begun all of its outputs.
        None => {
            let mut notes = CheckpointNotes::default();
            notes.unkept.stdout = true;
            notes.unkept.has_more = expected.iter().any(|output| !run_files.is_in_checkpoint(&output.name));
            Some(notes)
        }
    };
    Ok((tree, notes))
}

/// The changes that a checkpoint makes to `inputs`. At the `state_paths`, the job finds nothing but what it has.
fn changes_of(
    written: Tree,
    notes: &CheckpointNotes,
    state_paths: &[TreePath],
    inputs: &InputTree,
    dir: &Path,
) -> EarlierChanges {
    let mut removed =
        BTreeSet::from_iter(notes.deleted.iter().chain(&notes.replaced).filter_map(|it| listing::unescape(it)));
    let all = inputs.merged();
    let in_state = state_paths.iter().flat_map(|path| all.subtree(path)).map(|(name, _)| name);
    removed.extend(in_state.filter(|name| written.get(name).is_none()).cloned());
    let link_of = |(name, target): (&String, &LinkTarget)| {
        let text = match target {
            LinkTarget::Text(text) => text.into(),
            LinkTarget::Own(path) => dir.join(path).into_os_string(),
        };
        Some((listing::unescape(name)?, text.into_encoded_bytes()))
    };
    EarlierChanges { removed, written, links: notes.links.iter().filter_map(link_of).collect() }
}

/// Whether a changed path is certainly a file of data.
fn is_data(name: &TreePath, written: &Tree, inputs: &InputTree, expected: &[ExpectedOutput]) -> bool {
    let text = name.last().to_string();
    let extension = text.rsplit_once('.').map_or("", |(_, extension)| extension);
    // An input such as `requirements.txt` may say what to run.
    let is_new_data = extension == "txt"
        || [OUTPUT_FILE, PRINTED_FILE].contains(&text.as_str())
        || expected.iter().any(|output| output.name == *name);
    let has_data_name = DATA_EXTENSIONS.contains(&extension) || is_new_data && inputs.get(name).is_none();
    match written.get(name) {
        Some(TreeNode::File(file)) => has_data_name && !file.is_executable(),
        Some(_) => false,
        None => has_data_name || inputs.get(name).is_none(),
    }
}

/// Restores the `saved` checkpoint, if any, in a directory that has the `inputs`, and starts to track the job's changes.
pub(super) fn resume(
    run_files: &RunFiles,
    workspace: &Workspace,
    checkout: &Checkout,
    inputs: &InputTree,
    saved: Option<SavedCheckpoint>,
) -> io::Result<()> {
    let mut restored = HashMap::new();
    if let Some(SavedCheckpoint { changes, notes, .. }) = &saved {
        let RunFiles { shared, scope, .. } = run_files;
        let objects = Vec::from_iter(changes.written.files().map(|(_, file)| file.content));
        let pin = shared.store.pin()?;
        let restore = || {
            run_files.with_peer(|peer| {
                peer.fetch(&shared.store, *scope, &objects, &pin)?;
                checkout.restore(changes, &shared.store, peer.keepalive)
            })
        };
        restore().or_else(|error| if error.kind() == ErrorKind::InvalidData { restore() } else { Err(error) })?;
        for (name, node) in changes.written.iter() {
            let hash = if let TreeNode::File(file) = node { Some(file.content.to_string()) } else { None };
            restored.insert(path_of(name)?, hash);
        }
        for (name, _) in &changes.links {
            restored.insert(path_of(name)?, None);
        }
        workspace.resumes_with_stdout.get_or_init(|| !notes.unkept.stdout);
    }
    if let Some(checkpoint) = &workspace.checkpoint {
        let mut ignored: HashSet<_> = to_paths(&run_files.datasets);
        ignored.extend(worker_entries().map(|name| Path::new("..").join(name)).chain([NOTES_FILE.into()]));
        checkpoint.begin(ignored, restored);
        let resumed = saved.map(|saved| (saved.root, saved.notes));
        run_files.origin.get_or_init(|| AttemptOrigin { inputs: inputs.clone(), resumed });
    }
    Ok(())
}

impl RunFiles {
    /// The root and the notes of the checkpoint from which the attempt has resumed.
    pub(super) fn resumed(&self) -> Option<&(Object, CheckpointNotes)> {
        self.origin.get()?.resumed.as_ref()
    }

    pub(super) fn is_in_checkpoint(&self, name: &TreePath) -> bool {
        self.checkpoints.iter().any(|path| name == path || name.is_below(path))
    }
}
