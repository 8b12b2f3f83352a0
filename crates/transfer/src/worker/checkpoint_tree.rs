//! Turns a copy of a job's changes into the tree and the notes of a checkpoint. Only new versions of files are hashed.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::local::LocalObjects;
use mutirao_files::project::PARENT;
use mutirao_files::worker::InputTree;
use mutirao_files::{
    FileEntry, KeepaliveFn, KeepaliveReader, MAX_ENTRIES, Object, ObjectSource, Tree, TreeNode, TreePath, listing,
    refused,
};
use mutirao_service::checkpoint::{CheckpointCopy, CopiedEntry, FileVersion};
use mutirao_wire::checkpoint::{CheckpointNotes, LinkTarget, MAX_NOTES_BYTES, NOTES_FILE};

use super::RunFiles;

/// The name in a checkpoint for a path that is relative to the job's directory.
fn name_of(path: &Path) -> io::Result<TreePath> {
    let path = path.strip_prefix("..").map_or_else(|_| path.to_owned(), |beside| Path::new(PARENT).join(beside));
    TreePath::from_path(&path).ok_or_else(|| refused(format!("{path:?} is not in the job's directory")))
}

/// The inverse of [`name_of`].
pub(super) fn path_of(name: &TreePath) -> io::Result<PathBuf> {
    let path = name.to_path()?;
    Ok(path.strip_prefix(PARENT).map_or_else(|_| path.clone(), |beside| Path::new("..").join(beside)))
}

/// The value of [`CheckpointNotes::inputs`] for an input.
pub(super) fn input_digest(node: &TreeNode) -> String {
    Object::of(&node.summary()).to_string()[..16].to_owned()
}

/// A checkpoint that is ready to be sent.
pub(super) struct CheckpointUpload {
    pub(super) root: Object,
    in_memory: LocalObjects,
    files: HashMap<Object, Arc<FileVersion>>,
}

impl CheckpointUpload {
    /// `dir` is the job's directory. This adds to `notes` what they say about files.
    pub(super) fn new(
        run_files: &RunFiles,
        dir: &Path,
        copy: &CheckpointCopy,
        mut notes: CheckpointNotes,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<CheckpointUpload> {
        let mut tree = Tree::default();
        let mut files = HashMap::new();
        let mut written = BTreeSet::new();
        for (path, entry) in &copy.written {
            let name = name_of(path)?;
            written.insert(name.clone());
            match entry {
                CopiedEntry::Directory(mode) => tree.insert(name, TreeNode::Directory(*mode))?,
                CopiedEntry::Link(target) => {
                    let text = target.as_os_str().as_encoded_bytes();
                    if TreeNode::target(&name, text).is_some() {
                        tree.insert(name, TreeNode::Link(text.to_vec()))?;
                    } else {
                        notes.links.insert(listing::escape(&name), link_target(dir, target)?);
                    }
                }
                CopiedEntry::File(file) => {
                    let content = content_of(file, keepalive)?;
                    files.insert(content, Arc::clone(file));
                    tree.insert(name, TreeNode::File(FileEntry::from_stamp(content, file.stamp)))?;
                }
            }
        }
        if let Some(origin) = run_files.origin.get()
            && !copy.state.is_empty()
        {
            notes.paths = run_files.checkpoints.iter().map(listing::escape).collect();
            let earlier = origin.resumed.as_ref().map(|(_, notes)| notes);
            add_input_changes(&mut notes, copy, &written, &origin.inputs, earlier)?;
            notes
                .inputs
                .retain(|name, _| listing::unescape(name).is_some_and(|name| !run_files.is_in_checkpoint(&name)));
        }
        let text = serde_json::to_vec(&notes)?;
        let content = Object::of(&text);
        if tree.len() >= MAX_ENTRIES || content.size > MAX_NOTES_BYTES {
            return Err(refused("the job has changed too many files; pack them into an archive"));
        }
        tree.insert(TreePath::default().child(NOTES_FILE.as_ref()), TreeNode::File(FileEntry::plain(content)))?;
        let mut in_memory = LocalObjects::default();
        in_memory.contents.insert(content, text);
        Ok(CheckpointUpload { root: listing::write(&tree, &mut in_memory.listings), in_memory, files })
    }
}

impl ObjectSource for CheckpointUpload {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        let Some(version) = self.files.get(&object) else { return self.in_memory.open(object, from) };
        let mut file = version.open()?;
        file.seek(SeekFrom::Start(from))?;
        Ok(Box::new(file))
    }
}

fn content_of(file: &FileVersion, keepalive: KeepaliveFn<'_>) -> io::Result<Object> {
    if let Some(content) = file.hash.get().and_then(|hash| Object::parse(hash)) {
        return Ok(content);
    }
    let content = Object::from_reader(KeepaliveReader(file.open()?, keepalive), file.stamp.size)?;
    file.hash.get_or_init(|| content.to_string());
    Ok(content)
}

fn link_target(dir: &Path, target: &Path) -> io::Result<LinkTarget> {
    let real_dir =
        dir.ancestors().nth(2).and_then(|above| Some(above.canonicalize().ok()?.join(dir.strip_prefix(above).ok()?)));
    let own = real_dir.as_deref().into_iter().chain([dir]).find_map(|dir| target.strip_prefix(dir).ok());
    let text = own.unwrap_or(target).to_str().map(str::to_owned);
    let text = text.ok_or_else(|| refused(format!("the target of a link, {target:?}, is not UTF-8")))?;
    Ok(if own.is_some() { LinkTarget::Own(text) } else { LinkTarget::Text(text) })
}

/// Notes what this attempt and the `earlier` ones have deleted and replaced, and which inputs they have changed.
fn add_input_changes(
    notes: &mut CheckpointNotes,
    copy: &CheckpointCopy,
    written: &BTreeSet<TreePath>,
    inputs: &InputTree,
    earlier: Option<&CheckpointNotes>,
) -> io::Result<()> {
    let own = copy.deleted.iter().chain(&copy.replaced).map(|path| name_of(path));
    let mut removed = own.collect::<io::Result<BTreeSet<_>>>()?;
    let earlier = earlier.into_iter().flat_map(|notes| notes.deleted.iter().chain(&notes.replaced));
    removed.extend(earlier.filter_map(|name| listing::unescape(name)));
    for name in &removed {
        if !written.contains(name) {
            notes.deleted.insert(listing::escape(name));
        } else if inputs.get(name).is_some() {
            notes.replaced.insert(listing::escape(name));
        }
    }
    let digest_of = |name: &TreePath| Some((listing::escape(name), input_digest(inputs.get(name)?)));
    notes.inputs = written.iter().chain(&removed).filter_map(digest_of).collect();
    Ok(())
}
