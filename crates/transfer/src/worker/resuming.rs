//! Decides whether an attempt resumes from a saved checkpoint. Another lab may have made the checkpoint, so only the
//! paths that the job names are taken from it.

use std::io::{self, Read};
use std::sync::LazyLock;

use mutirao_files::link::TransferPeer;
use mutirao_files::{MAX_ENTRIES, Object, ObjectSource, Tree, TreePath};
use mutirao_wire::checkpoint::{NOTES_FILE, UnsavedOutput, parse_path};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::FileInstructions;
use serde::{Deserialize, Serialize};

use super::RunFiles;

const MAX_NOTES_BYTES: u64 = 8 << 10;

/// A random id of this worker process.
pub(super) static WORKER_NONCE: LazyLock<String> = LazyLock::new(mutirao_auth::nonce);

/// A checkpoint's metadata, stored in [`NOTES_FILE`].
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub(super) struct CheckpointNotes {
    pub(super) unkept: UnsavedOutput,
    /// If the checkpoint may be incomplete, the `WORKER_NONCE` of the worker process that made it. Only that worker
    /// resumes from it; any other starts from scratch.
    pub(super) only_for: Option<String>,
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

/// Reads the checkpoint at `root`. Returns its files, and a record of the earlier attempts' outputs that it does not
/// include. `None` if the attempt must start from scratch. `outputs` are the job's declared outputs.
pub(super) fn read_checkpoint(
    run_files: &RunFiles,
    peer: &TransferPeer<'_>,
    root: Object,
    outputs: &[TreePath],
) -> io::Result<Option<(Tree, UnsavedOutput)>> {
    let RunFiles { shared, scope, .. } = run_files;
    let saved = peer.fetch_tree(&shared.store, *scope, root, MAX_ENTRIES)?;
    run_files.first_checkpoint.get_or_init(|| root);
    let mut text = Vec::new();
    if let Some(file) = saved.file(NOTES_FILE).filter(|file| file.content.size <= MAX_NOTES_BYTES) {
        let pin = shared.store.pin()?;
        peer.fetch(&shared.store, *scope, &[file.content], &pin)?;
        shared.store.reader().read(file.content, 0)?.take(file.content.size).read_to_end(&mut text)?;
    }
    let notes = serde_json::from_slice(&text).unwrap_or_else(|_| {
        // A checkpoint from an earlier release has no notes. Assume that stdout and all outputs outside the checkpoint
        // were not saved.
        let mut unkept = UnsavedOutput { stdout: true, ..UnsavedOutput::default() };
        outputs.iter().filter(|name| !run_files.is_in_checkpoint(name)).for_each(|name| unkept.add(name.to_string()));
        CheckpointNotes { unkept, only_for: None }
    });
    let mut tree = Tree::default();
    for (name, node) in saved.iter().filter(|(name, _)| run_files.is_in_checkpoint(name)) {
        tree.insert(name.clone(), node.clone())?;
    }
    let is_usable = !tree.is_empty() && notes.only_for.is_none_or(|worker| worker == *WORKER_NONCE);
    Ok(is_usable.then_some((tree, notes.unkept)))
}

impl RunFiles {
    pub(super) fn is_in_checkpoint(&self, name: &TreePath) -> bool {
        self.checkpoints.iter().any(|path| name == path || name.is_below(path))
    }
}
