//! Reads the input and output folders of jobs from a master's file sets. All functions here block.
//!
//! A folder is stored as a record in the object store, inline in its job's result, or as plain files that were
//! uploaded over HTTP. Each form can be read both as a tree and as plain files.
//!
//! *Plain files* are stored under their names instead of as hashed objects. A *root* is the hash of a tree's top
//! directory listing. A *pin* protects objects from eviction.

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Seek};
use std::sync::{Arc, Mutex, PoisonError};

use mutirao_core::DependencyJob;
use mutirao_files::after::{DependencyHeader, DependencyLayout, DependencyOutcome, check_clashes};
use mutirao_files::attached::OutputsSummary;
use mutirao_files::listing::{self, ListingMap};
use mutirao_files::local::LocalObjects;
use mutirao_files::sets::{FolderKind, PackedTree, Unpacker};
use mutirao_files::store::{AccessScope, Folder, ObjectPin, StoreWriter};
use mutirao_files::{KeepaliveFn, KeepaliveReader, MAX_ENTRIES, Object, Tree, TreePath, refused};
use mutirao_wire::batch::sort_by_position;
use mutirao_wire::files::{FolderListing, INPUTS, folder_of, is_optional};
use mutirao_wire::{JobId, JobStatus, Json};

use crate::SharedFiles;

/// The object store's access scope for the objects that the master itself derives from the files of jobs. Nobody else
/// can write to or query this scope.
pub(crate) const MASTER_SCOPE: &str = "master";

/// Identifies a folder of a set.
#[derive(Clone)]
pub(crate) struct FolderRef {
    pub(crate) set: String,
    pub(crate) folder: String,
    /// The job's result, if this folder holds the outputs of the attempt that succeeded. The result may contain the
    /// folder's files inline.
    pub(crate) result: Option<Json>,
}

impl FolderRef {
    pub(crate) fn inputs(set: &str) -> FolderRef {
        FolderRef { set: set.to_owned(), folder: INPUTS.to_owned(), result: None }
    }

    /// The output folder of a dependency. `None` if it has no files.
    pub(crate) fn of(dependency: &DependencyJob) -> Option<FolderRef> {
        let set = dependency.files.as_ref()?.to_string();
        Some(FolderRef { set, folder: folder_of(&dependency.job), result: dependency.job.result.clone() })
    }

    fn kind(&self) -> FolderKind {
        if self.folder == INPUTS { FolderKind::Inputs } else { FolderKind::Outputs }
    }
}

/// How a folder is stored.
pub(crate) enum StoredFolder {
    Roots(Vec<Object>),
    Attached(Tree, LocalObjects),
    /// Plain files. The listing is empty if the folder does not exist.
    Plain(FolderListing),
}

/// A view of a folder as plain files, regardless of how it is stored.
pub(crate) struct PlainFolder<'a> {
    shared: &'a SharedFiles,
    location: FolderRef,
    pub(crate) listing: FolderListing,
    /// `None` if the folder is stored as plain files. Otherwise, the description of how to assemble plain files from
    /// its objects, and the objects' bytes if they are not in the object store.
    packed: Option<(Arc<PackedTree>, Option<LocalObjects>)>,
}

/// A seekable reader that need not be `Send`.
pub(crate) trait FolderReader: Read + Seek {}

impl<T: Read + Seek> FolderReader for T {}

impl PlainFolder<'_> {
    /// Fails with `NotFound` if there is no such file.
    pub(crate) fn open(&self, name: &str) -> io::Result<Box<dyn FolderReader + '_>> {
        let Some((packed, local)) = &self.packed else {
            return Ok(Box::new(self.shared.sets.read(&self.location.set, &self.location.folder, name)?));
        };
        let file = packed.files.get(name).ok_or(ErrorKind::NotFound)?;
        Ok(match local {
            Some(local) => Box::new(file.open(local)),
            None => Box::new(file.open(self.shared.store.reader())),
        })
    }
}

/// Specifies which files a job gets from its dependencies.
#[derive(Clone)]
pub(crate) struct DependencySpec {
    pub(crate) job: JobId,
    /// A cache key that two jobs share only if they have the same dependencies and the same right to read them.
    pub(crate) tag: String,
    pub(crate) take: Vec<String>,
    pub(crate) edited: Vec<String>,
    pub(crate) params: Json,
}

/// The tree that a [`DependencySpec`] selects. Its listings are only in memory, because they can be rebuilt.
pub(crate) struct DependencyTree {
    pub(crate) root: Object,
    pub(crate) listings: ListingMap,
    pub(crate) contents: HashSet<Object>,
    tree: Tree,
    /// The paths that several dependencies have written.
    clashes: Vec<TreePath>,
    layout: Arc<StoredLayout>,
}

/// The outputs that all jobs with the same dependencies choose from.
pub(crate) struct StoredLayout {
    layout: DependencyLayout,
    /// Identifies how the outputs change a job's inputs.
    digest: Object,
    /// Names the input trees that are known to need no change.
    unaffected: Mutex<HashSet<String>>,
    /// Pins the outputs in the store.
    _pin: ObjectPin,
}

impl SharedFiles {
    pub(crate) fn stored_folder(&self, location: &FolderRef) -> io::Result<StoredFolder> {
        if let Some((tree, local)) =
            location.result.as_ref().and_then(OutputsSummary::from_result).map_or(Ok(None), OutputsSummary::outputs)?
        {
            return Ok(StoredFolder::Attached(tree, local));
        }
        match self.store.roots(&location.set, &location.folder)? {
            Some(roots) => Ok(StoredFolder::Roots(roots)),
            None => self.sets.list(&location.set, &location.folder).map(StoredFolder::Plain),
        }
    }

    /// Fails if the set's inputs are stored as plain files, because they cannot also be stored as objects.
    pub(crate) fn check_no_plain_inputs(&self, set: &str) -> io::Result<()> {
        if self.sets.has_set(set) && !self.sets.list(set, INPUTS)?.files.is_empty() {
            return Err(mutirao_files::link::HasPlainInputs::error());
        }
        Ok(())
    }

    pub(crate) fn plain_folder(&self, location: FolderRef) -> io::Result<PlainFolder<'_>> {
        let max_bytes = self.sets.max_bytes;
        let pack = |tree: &Tree| self.pack(tree, location.kind());
        let (packed, version) = match self.stored_folder(&location)? {
            StoredFolder::Plain(listing) => return Ok(PlainFolder { shared: self, location, listing, packed: None }),
            StoredFolder::Attached(tree, local) => ((Arc::new(pack(&tree)?), Some(local)), location.folder.clone()),
            StoredFolder::Roots(roots) => {
                let key = format!("{:?} {roots:?}", location.kind());
                let packed =
                    self.packed_trees.get(&key, &|| Ok(()), || pack(&self.store.tree(&roots, MAX_ENTRIES)?))?;
                ((packed, None), Object::of(key.as_bytes()).to_string()[..32].to_owned())
            }
        };
        let version = if packed.0.files.is_empty() { None } else { Some(version) };
        let listing = FolderListing { version, max_bytes: Some(max_bytes), ..packed.0.listing() };
        Ok(PlainFolder { shared: self, location, listing, packed: Some(packed) })
    }

    fn pack(&self, tree: &Tree, folder_kind: FolderKind) -> io::Result<PackedTree> {
        // An archive assembled here may slightly exceed the master's upload size limit.
        let packed = PackedTree::new(tree, folder_kind, self.sets.max_bytes.saturating_add(8192))?;
        let detail = "these files are too many or too large to transfer over plain HTTP";
        if packed.omitted.is_empty() { Ok(packed) } else { Err(io::Error::new(ErrorKind::FileTooLarge, detail)) }
    }

    /// Returns the roots of a set's input trees, importing plain files if necessary.
    pub(crate) fn inputs(&self, set: &str, keepalive: KeepaliveFn<'_>) -> io::Result<Vec<Object>> {
        if is_optional(set) {
            return Ok(Vec::new());
        }
        let location = FolderRef::inputs(set);
        match self.stored_folder(&location)? {
            StoredFolder::Roots(roots) => Ok(roots),
            StoredFolder::Plain(listing) => {
                check_inputs(&listing).and_then(|()| self.import(&location, &listing, keepalive))
            }
            StoredFolder::Attached(..) => unreachable!("inputs have no result"),
        }
    }

    /// Imports plain files into the object store, once per version of their folder.
    pub(crate) fn import(
        &self,
        location: &FolderRef,
        listing: &FolderListing,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Vec<Object>> {
        let Some(version) = &listing.version else { return Ok(Vec::new()) };
        let folder = format!("{} {version}", location.folder);
        self.imports.with_lock(&format!("{} {folder}", location.set), keepalive, || {
            if let Some(roots) = self.store.roots(&location.set, &folder)? {
                return Ok(roots);
            }
            let mut writer = self.store.writer(AccessScope::of(MASTER_SCOPE), &self.store.pin()?);
            let mut unpacker = Unpacker::new(location.kind());
            for (name, size) in Unpacker::sorted_files(listing) {
                let mut bytes = io::BufReader::new(KeepaliveReader(
                    self.sets.read(&location.set, &location.folder, &name)?,
                    keepalive,
                ));
                unpacker.add(&name, size, &mut bytes, &mut |size, bytes| writer.add(size, bytes))?;
            }
            let roots = vec![writer.add_tree(&unpacker.tree)?];
            writer.record(&[Folder { set: location.set.clone(), folder, roots: roots.clone() }]).map(|()| roots)
        })
    }

    /// Returns an attempt's output tree, first importing any files that are not in the store yet.
    fn outputs(
        &self,
        location: &FolderRef,
        writer: &mut StoreWriter<'_>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Tree> {
        let roots = match self.stored_folder(location)? {
            StoredFolder::Roots(roots) => roots,
            StoredFolder::Plain(listing) => self.import(location, &listing, keepalive)?,
            StoredFolder::Attached(tree, local) => {
                for (_, file) in tree.files() {
                    writer.receive(file.content, 0, &mut local.open(file.content, 0)?)?;
                }
                return Ok(tree);
            }
        };
        self.store.tree(&roots, MAX_ENTRIES)
    }

    pub(crate) fn dependency_tree(
        &self,
        DependencySpec { job, tag, take, params, .. }: &DependencySpec,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Arc<DependencyTree>> {
        let selected = self.dependency_trees.get(&format!("{tag} {take:?}"), keepalive, || {
            let layout = self.layouts.get(tag, keepalive, || self.build_layout(job.clone(), keepalive))?;
            let (tree, clashes) = layout.layout.select_with_clashes(take)?;
            let mut listings = ListingMap::new();
            let root = listing::write(&tree, &mut listings);
            Ok(DependencyTree {
                root,
                listings,
                contents: tree.files().map(|(_, file)| file.content).collect(),
                tree,
                clashes,
                layout,
            })
        })?;
        check_clashes(params, &selected.tree, &selected.clashes).map(|()| selected)
    }

    /// Returns the root of an input tree without the versions that the job's dependencies have replaced or deleted. The
    /// master does this, because a worker only adds the outputs that the inputs lack.
    pub(crate) fn overlay(
        &self,
        set: &str,
        root: Object,
        dependencies: &DependencyTree,
        edited: &[String],
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Object> {
        let StoredLayout { layout, digest, unaffected, .. } = &*dependencies.layout;
        let unaffected = || unaffected.lock().unwrap_or_else(PoisonError::into_inner);
        let folder = format!("taken {root} {}", Object::of(format!("{digest} {edited:?}").as_bytes()));
        if unaffected().contains(&folder) {
            return Ok(root);
        }
        if let Some(&[replaced]) = self.store.roots(set, &folder)?.as_deref() {
            return Ok(replaced);
        }
        let inputs = self.input_trees.get(&root.to_string(), keepalive, || self.store.tree(&[root], MAX_ENTRIES))?;
        let Some(tree) = layout.combined.apply(&inputs, edited, &self.store)? else {
            unaffected().insert(folder);
            return Ok(root);
        };
        let mut writer = self.store.writer(AccessScope::of(MASTER_SCOPE), &self.store.pin()?);
        let replaced = writer.add_tree(&tree)?;
        writer.record(&[Folder { set: set.to_owned(), folder, roots: vec![replaced] }]).map(|()| replaced)
    }

    fn build_layout(&self, job: JobId, keepalive: KeepaliveFn<'_>) -> io::Result<StoredLayout> {
        let found = self.mailbox.query(move |transfers| {
            let view = transfers.host.view();
            view.after_of(&job).map(|_| mutirao_http::dependencies_of(view, &job, transfers.now))
        })?;
        // Fail if the job was removed. It would seem to have no dependencies, and that empty layout would be cached for
        // all jobs with the same `tag`.
        let found = found.ok_or_else(|| refused("the job has been removed"))?;
        let dependencies = found.map_err(|error| refused(error.detail))?;
        let pin = self.store.pin()?;
        let mut writer = self.store.writer(AccessScope::of(MASTER_SCOPE), &pin);
        let mut layout = DependencyLayout::default();
        for (header, location) in headers(&dependencies) {
            keepalive()?;
            if let Some(location) = &location
                && self.is_lost(location)?
            {
                let job = &header.job_id;
                return Err(refused(format!("the master lost outputs of the --after job {job}; run that job again")));
            }
            let outputs = location.map(|location| self.outputs(&location, &mut writer, keepalive)).transpose()?;
            layout.add(&header, &outputs.unwrap_or_default(), &self.store)?;
        }
        layout.finish(&self.store, &mut writer, keepalive)?;
        Ok(StoredLayout { digest: layout.combined.digest(), layout, unaffected: Mutex::default(), _pin: pin })
    }

    /// All objects reachable from each of these roots.
    pub(crate) fn closures(
        &self,
        roots: &[Object],
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Vec<Arc<HashSet<Object>>>> {
        let of_root = |root: &Object| {
            self.closures.get(&root.to_string(), keepalive, || Ok(self.store.reachable_objects(&[*root])?.seen))
        };
        roots.iter().map(of_root).collect()
    }
}

/// Checks that a set's plain input files exist and are fully uploaded.
fn check_inputs(listing: &FolderListing) -> io::Result<()> {
    if let Some(name) = listing.partial.keys().next() {
        return Err(refused(format!(
            "the upload of `{name}` was not complete when the job began; finish the upload, then submit the \
             job again"
        )));
    }
    if listing.files.is_empty() {
        return Err(refused("the master has no files under the name given in FILES; upload them before the job"));
    }
    Ok(())
}

/// The dependencies in the order in which a job gets them, each with the folder of its outputs.
fn headers(dependencies: &[DependencyJob]) -> Vec<(DependencyHeader, Option<FolderRef>)> {
    let text = |json: &Option<Json>| json.as_ref().map_or("null", Json::as_str).to_owned();
    let mut headers = Vec::new();
    for same_name in dependencies.chunk_by(|one, other| (&one.name, one.is_earlier) == (&other.name, other.is_earlier))
    {
        let width = same_name.len().to_string().len();
        for (dependency, number) in in_input_order(same_name).into_iter().zip(1..) {
            let header = DependencyHeader {
                name: dependency.name.to_string(),
                number: format!("{number:0width$}"),
                job_id: dependency.job.job_id.to_string(),
                batch: dependency.batch.as_ref().map(ToString::to_string),
                follows: dependency.follows.iter().map(ToString::to_string).collect(),
                is_earlier: dependency.is_earlier,
                row: text(&dependency.row),
                params: text(&dependency.params),
                result: text(&dependency.job.result),
                outcome: dependency.may_fail.then(|| DependencyOutcome {
                    status: dependency.job.status,
                    reason: dependency.job.reason.clone(),
                }),
            };
            // A failed job's outputs are omitted, because they may be incomplete.
            headers.push((header, FolderRef::of(dependency).filter(|_| dependency.job.status == JobStatus::Ok)));
        }
    }
    headers
}

/// Sorts a batch's jobs by input position (`N` in `ROW`), because a full queue may have accepted them out of order. If
/// the positions are ambiguous, the order of acceptance is kept.
fn in_input_order(jobs: &[DependencyJob]) -> Vec<&DependencyJob> {
    let mut jobs = Vec::from_iter(jobs);
    sort_by_position(&mut jobs, |job| job.row.as_ref()?.member("N")?.as_str().parse().ok());
    jobs
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Body, ServiceName, decode};

    use super::*;

    #[test]
    fn the_jobs_of_a_batch_are_numbered_in_the_order_of_their_inputs() {
        let dependency = |number: u64| {
            let line = format!(r#"{{"TASK":"RESULT","RESPONSE":"OK","JOB_ID":"a-1-{number}","STATUS":"OK"}}"#);
            let Body::JobAnswer(answer) = decode(line.as_bytes()).unwrap().body else { panic!("it is about a job") };
            let row = Json::new(format!(r#"{{"N":{number}}}"#));
            DependencyJob {
                name: ServiceName::new("b").unwrap(),
                job: answer.job,
                params: None,
                row,
                files: None,
                may_fail: false,
                batch: None,
                follows: Vec::new(),
                is_earlier: false,
            }
        };
        let headers = headers(&[10, 1, 2, 3, 4, 5, 6, 7, 8, 9].map(dependency));
        let ends = [&headers[0].0, &headers[9].0].map(|it| (it.number.as_str(), it.job_id.as_str()));
        assert_eq!(ends, [("01", "a-1-1"), ("10", "a-1-10")]);
    }
}
