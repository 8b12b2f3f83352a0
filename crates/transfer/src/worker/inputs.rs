//! Downloads a run's inputs into the worker's object store, and checks them out into the run's directory. All functions
//! block.

use std::cell::Cell;
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use mutirao_files::after::{DIRECTORY, MAX_SELECTED};
use mutirao_files::datasets::DatasetSpec;
use mutirao_files::link::{LinkAnswer, LinkRequest, TransferPeer, parts_size};
use mutirao_files::sets::{FolderKind, RemoteFolder};
use mutirao_files::store::{AccessScope, Folder, ObjectPin};
use mutirao_files::unread::OpenWatch;
use mutirao_files::worker::{Checkout, InputTree, main_input};
use mutirao_files::{KeepaliveFn, MAX_ENTRIES, Object, Tree, TreeNode, TreePath, listing, refused};
use mutirao_service::{JobProject, Workspace};
use mutirao_wire::Json;
use mutirao_wire::files::{FolderListing, PARAMS_FILE, PARAMS_MARK, STDIN_FILE};

use super::outputs::ExpectedOutput;
use super::resuming::{self, SavedCheckpoint};
use super::{RunFiles, setups};
use crate::SharedFiles;

/// The largest parameter file that is read into memory. For a larger one, the service gets only the path.
const MAX_PARAMS_BYTES: u64 = 16 << 20;

/// How long a job runs before the worker prefetches inputs for the next one. By then, all free slots have been assigned
/// jobs.
const PREFETCH_DELAY: Duration = Duration::from_millis(50);

/// For this long after a large tree was fetched, runs do not check that the store still has all of it. The next check
/// also marks its objects as used.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The files that a run finds in its directory.
#[derive(Default)]
pub(crate) struct RunInputs {
    tree: InputTree,
    /// The large tree that the run shares with its batch, if it is kept apart.
    common: Option<Arc<RunInputs>>,
    /// If these are the `common` inputs of runs, the few top-level entries on which [`RunInputs::new`] depends.
    outline: OnceLock<Tree>,
    /// When the store last had all `objects`.
    fetched_at: Mutex<Option<Instant>>,
    /// The datasets, which are not part of `tree`.
    datasets: Vec<Arc<DatasetSpec>>,
    /// The contents of the files in `tree`, apart from those in `common`.
    objects: Vec<Object>,
    /// The objects that are not shared by the whole batch. With forwarding, they are fetched after the shared ones.
    job_specific: HashSet<Object>,
    /// The file that is the run's standard input.
    input: Option<TreePath>,
    /// Whether the parameters come from the input `params.json` instead of `PARAMS`.
    has_params_file: bool,
}

fn name(text: &str) -> TreePath {
    TreePath::parse(text).expect("our names are valid")
}

impl RunInputs {
    /// Inputs that are exactly this tree.
    fn plain(tree: Tree) -> RunInputs {
        let objects = tree.files().map(|(_, file)| file.content).collect();
        RunInputs { tree: tree.into(), objects, ..RunInputs::default() }
    }

    /// Builds a run's inputs from `tree`. Merges in `after`, the files from the job's dependencies, and moves the paths
    /// in `datasets` out of the tree.
    fn new(mut tree: Tree, after: Option<&Tree>, datasets: &[TreePath]) -> io::Result<RunInputs> {
        let has_params_file = tree.remove(&name(PARAMS_MARK)).is_some();
        let input = main_input(&tree, datasets);
        if let Some(after) = after {
            if tree.get(&name(DIRECTORY)).is_some_and(|node| !node.is_directory()) {
                return Err(refused(format!(
                    "the input name `{DIRECTORY}` is reserved for the outputs of --after jobs"
                )));
            }
            tree.merge_missing(after);
        }
        // Skip absent datasets: `tree` may hold only the inputs that all jobs of a setup share, while `datasets` lists
        // those of one job.
        let present = Vec::from_iter(datasets.iter().filter(|name| tree.get(name).is_some()));
        let datasets =
            present.iter().map(|name| DatasetSpec::take(name, &mut tree).map(Arc::new)).collect::<io::Result<_>>()?;
        Ok(RunInputs { datasets, input, has_params_file, ..RunInputs::plain(tree) })
    }

    /// Like [`RunInputs::new`] for the merged trees of `common` and `own`, but without a pass over `common`. That must
    /// be [plain](RunInputs::plain), and have no datasets and no parameter file.
    fn on_top_of(common: Arc<RunInputs>, own: &Tree, after: Option<&Tree>) -> io::Result<RunInputs> {
        let outline = common.outline.get_or_init(|| {
            let all = common.tree.merged();
            // Three entries show whether there is only one besides the parameter file.
            let first = all.iter().map(|(name, _)| name.clone()).filter(|name| name.depth() == 1).take(3);
            let mut outline = Tree::default();
            for name in first.chain([STDIN_FILE, DIRECTORY].map(name)) {
                let _: Option<io::Result<()>> = all.get(&name).map(|node| outline.insert(name, node.clone()));
            }
            outline
        });
        let mut tree = outline.clone();
        tree.merge_missing(own);
        let own = RunInputs::new(tree, after, &[])?;
        Ok(RunInputs { tree: common.tree.with(&own.tree.merged()), common: Some(common), ..own })
    }

    /// The parts whose objects must be fetched, shared ones first. If `may_skip`, this omits a large part that was
    /// just fetched; a checkout that then misses an object fails with `InvalidData`.
    fn parts_to_fetch(&self, may_skip: bool) -> impl Iterator<Item = &RunInputs> {
        let is_skipped = move |part: &RunInputs| {
            let fetched_at = *part.fetched_at.lock().unwrap_or_else(PoisonError::into_inner);
            may_skip && part.tree.is_large() && fetched_at.is_some_and(|at| at.elapsed() < RECHECK_INTERVAL)
        };
        self.common.as_deref().into_iter().chain([self]).filter(move |part| !is_skipped(part))
    }

    fn fetch_objects(&self, run_files: &RunFiles, peer: &TransferPeer<'_>, pin: &ObjectPin) -> io::Result<()> {
        if !self.job_specific.is_empty() {
            // Fetch the batch's shared inputs first. Other workers may be fetching them from this one, and should not
            // wait behind this job's own files.
            let common = Vec::from_iter(self.objects.iter().copied().filter(|it| !self.job_specific.contains(it)));
            peer.fetch(&run_files.shared.store, run_files.scope, &common, pin)?;
        }
        peer.fetch(&run_files.shared.store, run_files.scope, &self.objects, pin)?;
        *self.fetched_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        Ok(())
    }
}

/// A run's directory with all inputs in place.
pub(super) struct PreparedInputs {
    pub(super) checkout: Checkout,
    /// The job's parameters, if they were sent as an input file.
    pub(super) params: Option<Json>,
    pub(super) watch: Option<OpenWatch>,
}

/// Checks the inputs out into the workspace, and creates the parent directories of the `expected` outputs.
pub(super) fn prepare(
    run_files: &RunFiles,
    workspace: &Workspace,
    expected: &[ExpectedOutput],
) -> io::Result<PreparedInputs> {
    let root = &workspace.root;
    let nested = expected.iter().filter(|output| output.needs_parent_dirs);
    let outputs = &Vec::from_iter(nested.map(|it| it.name.clone()).chain(run_files.checkpoints.clone()));
    let setup = workspace.setups.as_ref().and_then(|access| access.spec.setup.as_ref());
    let mut for_setup = None;
    let (inputs, mut checkout, roots) = run_files.with_peer(|peer| {
        let peer = TransferPeer { waits_for_space: true, ..peer };
        let roots = roots_of(run_files, &peer)?;
        let peer = TransferPeer { waits_for_space: false, ..peer };
        if let Some(setup) = setup {
            let after = if setup.take.is_some() { None } else { roots.after };
            let common = LinkAnswer { roots: Vec::from_iter(roots.roots.first().copied()), after, ..roots.clone() };
            let pin = run_files.shared.store.pin()?;
            let fetch = |roots| fetch(run_files, &peer, roots, false, &pin);
            for_setup = Some((fetch(&roots)?, fetch(&common)?, pin));
        }
        let is_first_try = Cell::new(true);
        let (inputs, checkout) = check_out(&run_files.shared, root, outputs, peer.keepalive, |pin| {
            fetch(run_files, &peer, &roots, is_first_try.replace(false), pin)
        })?;
        Ok((inputs, checkout, roots))
    })?;
    let saved = SavedCheckpoint::read(run_files, &roots, &inputs.tree, expected, &checkout.dir())?;
    checkout.protect_read_only(super::outputs::is_merged(expected))?;
    if super::outputs::may_edit_inputs(expected, &checkout) {
        checkout.detect_replacements()?;
    }
    if !run_files.datasets.is_empty() {
        run_files.with_peer(|peer| super::datasets::provide(run_files, &peer, &inputs.datasets, workspace))?;
    }
    let dir = checkout.dir();
    let mut input = inputs.input.as_ref();
    if let Some(project) = workspace.command.as_ref().and_then(|(_, spec)| spec.project.as_ref()) {
        let start = if project.dir.is_empty() { PathBuf::new() } else { project_path(&project.dir)? };
        let environment = project.environment.as_deref().map(project_path).transpose()?;
        workspace.project.get_or_init(|| JobProject::new(start, environment, run_files.instructions.after));
        // The only file of a project is not the job's input.
        input = input.filter(|input| **input == name(STDIN_FILE));
    }
    let input = input.map(TreePath::to_path).transpose()?;
    if expected.iter().any(|it| !it.is_in_place && checkout.has_input(&it.name)) {
        checkout.wait_for_stable_stamps();
    }
    let mut params = None;
    if inputs.has_params_file
        && matches!(inputs.tree.get(&name(PARAMS_FILE)), Some(TreeNode::File(it)) if it.content.size <= MAX_PARAMS_BYTES)
    {
        let text = fs::read(dir.join(PARAMS_FILE))?;
        let json = serde_json::from_slice::<&serde_json::value::RawValue>(&text);
        params =
            Some(Json::compact(json.map_err(|error| refused(format!("{PARAMS_FILE} is not JSON: {error}")))?.get()));
    }
    if let Some((access, setup)) = workspace.setups.as_ref().zip(setup) {
        let (all, common) = for_setup.as_ref().map_or((&inputs, &inputs), |(all, common, _)| (all, common));
        let mut setup_files = setups::setup_inputs(
            run_files,
            workspace,
            setup,
            &all.tree.merged(),
            &common.tree.merged(),
            saved.as_ref(),
        )?;
        super::datasets::add_to_setup(setup, &inputs.datasets, workspace, &mut setup_files);
        setup_files.outputs = setups::to_paths(outputs);
        setup_files.stdin.clone_from(&input);
        access.job_files.get_or_init(|| setup_files);
    }
    workspace.set_inputs(input.as_deref());
    // This comes last, so that the changes of earlier attempts look like those of this one.
    resuming::resume(run_files, workspace, &checkout, &inputs.tree, saved)?;
    // Watch whether the run opens its dependencies' outputs in the directory `after`. That tells nothing if the setup
    // gets them too, because the setup reads its own copies and may have run earlier.
    let setup_files = workspace.setups.as_ref().and_then(|access| access.job_files.get());
    let is_in_setup = setup_files.is_some_and(|setup_files| setup_files.paths.contains(Path::new(DIRECTORY)));
    let watch = if run_files.instructions.after && !is_in_setup { OpenWatch::begin(dir.join(DIRECTORY)) } else { None };
    Ok(PreparedInputs { checkout, params, watch })
}

/// The roots of a run's inputs, from its assignment or else from its master.
fn roots_of(run_files: &RunFiles, peer: &TransferPeer<'_>) -> io::Result<LinkAnswer> {
    let assigned = run_files.instructions.roots.as_ref();
    match assigned.and_then(|all| all.iter().map(|root| Object::parse(root)).collect()) {
        Some(roots) => Ok(LinkAnswer { roots, ..LinkAnswer::default() }),
        None => peer.newest_roots(),
    }
}

fn project_path(escaped: &str) -> io::Result<PathBuf> {
    let wrong = || refused(format!("PARAMS `project` has the path {escaped:?}; expected one below its root"));
    listing::unescape(escaped).ok_or_else(wrong)?.to_path()
}

/// Creates a run's directory at `root`. `fetch` must download all objects into the store and pin them, at the latest
/// when it is called again.
fn check_out(
    shared: &SharedFiles,
    root: &Path,
    outputs: &[TreePath],
    keepalive: KeepaliveFn<'_>,
    fetch: impl Fn(&ObjectPin) -> io::Result<Arc<RunInputs>>,
) -> io::Result<(Arc<RunInputs>, Checkout)> {
    let pin = shared.store.pin()?;
    let attempt = || {
        let inputs = fetch(&pin)?;
        shared
            .spares
            .check_out(&inputs.tree, outputs, &shared.store, root, keepalive)
            .map(|checkout| (inputs, checkout))
    };
    attempt().or_else(|error| match error.kind() {
        // The store was modified externally, for example by a temporary file cleaner.
        ErrorKind::InvalidData => attempt(),
        ErrorKind::StorageFull => {
            shared.spares.trim(0);
            // Datasets are evicted last, because they take longest to fetch again.
            match attempt() {
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    shared.datasets.trim(u64::MAX).and_then(|()| attempt())
                }
                provided => provided,
            }
        }
        _ => Err(error),
    })
}

/// Fetches a run's listings and objects. For `may_skip`, see [`RunInputs::parts_to_fetch`].
fn fetch(
    run_files: &RunFiles,
    peer: &TransferPeer<'_>,
    roots: &LinkAnswer,
    may_skip: bool,
    pin: &ObjectPin,
) -> io::Result<Arc<RunInputs>> {
    let inputs = fetch_listings(run_files, peer, roots, &run_files.datasets, pin)?;
    inputs.parts_to_fetch(may_skip).try_for_each(|part| part.fetch_objects(run_files, peer, pin))?;
    Ok(inputs)
}

fn fetch_listings(
    run_files: &RunFiles,
    peer: &TransferPeer<'_>,
    LinkAnswer { roots, after, .. }: &LinkAnswer,
    datasets: &[TreePath],
    pin: &ObjectPin,
) -> io::Result<Arc<RunInputs>> {
    let RunFiles { shared, scope, .. } = run_files;
    if let Some(listing) = &run_files.instructions.listing {
        let mut writer = shared.store.writer(*scope, pin);
        writer.add(listing.len() as u64, &mut listing.as_bytes())?;
        writer.flush()?;
    }
    let tree_of = |root: Object, limit| {
        let read = || peer.fetch_tree(&shared.store, *scope, root, limit).map(RunInputs::plain);
        shared.trees.get(&format!("{scope:?} {root}"), peer.keepalive, read)
    };
    shared.trees.get(&format!("{scope:?} {roots:?} {after:?} {datasets:?}"), peer.keepalive, || {
        // The jobs of a batch usually share the first root, so its tree is cached.
        let common = match &roots[..] {
            [] => Arc::default(),
            [only] if after.is_none() && !datasets.is_empty() => {
                return RunInputs::new(peer.fetch_tree(&shared.store, *scope, *only, MAX_ENTRIES)?, None, datasets);
            }
            [first, ..] => tree_of(*first, MAX_ENTRIES)?,
        };
        let mut own = Tree::default();
        for root in roots.iter().skip(1) {
            own.merge_missing(&peer.fetch_tree(&shared.store, *scope, *root, MAX_ENTRIES)?);
        }
        let after = after.map(|root| tree_of(root, MAX_SELECTED)).transpose()?;
        let after = after.as_ref().map(|it| it.tree.merged());
        if common.tree.is_large() && datasets.is_empty() && common.tree.get(&name(PARAMS_MARK)).is_none() {
            return RunInputs::on_top_of(common, &own, after.as_deref());
        }
        let mut job_specific = HashSet::new();
        if shared.forwarder.is_some() {
            let files = own.files().chain(after.iter().flat_map(|after| after.files()));
            job_specific.extend(files.map(|(_, file)| file.content));
        }
        let mut tree = common.tree.merged().into_owned();
        tree.merge_missing(&own);
        Ok(RunInputs { job_specific, ..RunInputs::new(tree, after.as_deref(), datasets)? })
    })
}

/// Fetches the inputs of the job that this worker will probably get next.
pub(super) fn prefetch(run_files: &RunFiles) -> io::Result<()> {
    let is_running_after = |time| run_files.stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    run_files.with_peer(|peer| {
        // The prefetch continues when the run ends, because that is when the inputs are needed.
        let template = LinkRequest { next: true, ..peer.template.clone() };
        let peer = TransferPeer {
            timeout: Duration::ZERO,
            forwarded: peer.forwarded,
            ..TransferPeer::new(peer.pool, peer.connect, template, &|| Ok(()))
        };
        let mut backoff = PREFETCH_DELAY;
        while is_running_after(backoff) {
            match peer.roots() {
                // There is no next job yet, but the client may still be submitting.
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    backoff = (backoff * 3).min(Duration::from_secs(60))
                }
                roots => return fetch_next(run_files, &peer, &roots?),
            }
        }
        Ok(())
    })
}

/// Fetches the inputs of a job that has not started yet. `datasets` are as in its parameters.
pub(super) fn prefetch_own(run_files: &RunFiles, datasets: Vec<String>) -> io::Result<()> {
    run_files.with_peer(|peer| {
        let peer = TransferPeer { timeout: Duration::ZERO, ..peer };
        fetch_next(run_files, &peer, &LinkAnswer { datasets: Some(datasets), ..roots_of(run_files, &peer)? })
    })
}

fn fetch_next(run_files: &RunFiles, peer: &TransferPeer<'_>, roots: &LinkAnswer) -> io::Result<()> {
    let datasets = match &roots.datasets {
        Some(paths) if run_files.is_command => super::datasets::parse_paths(paths),
        _ => Vec::new(),
    };
    let store = &run_files.shared.store;
    let pin = store.pin()?;
    let inputs = fetch_listings(run_files, peer, roots, &datasets, &pin)?;
    let own = || inputs.datasets.iter().filter(|wanted| !run_files.datasets.contains(&wanted.name));
    let parts = Vec::from_iter(inputs.parts_to_fetch(true));
    let objects = Vec::from_iter(parts.iter().flat_map(|part| &part.objects).copied());
    let missing = parts_size(&store.missing(run_files.scope, &objects)?);
    // Leave enough disk space for the outputs of running jobs.
    if own().map(|wanted| wanted.tree.bytes()).fold(missing, u64::saturating_add) > store.free_bytes() / 4 {
        return Ok(());
    }
    parts.iter().try_for_each(|part| part.fetch_objects(run_files, peer, &pin))?;
    own().try_for_each(|wanted| super::datasets::fetch(run_files, peer, wanted).map(drop))
}

/// Creates an app instance's directory at `root`, with the app's inputs from `set`. The master serves them as plain
/// files, which are downloaded only if the store has no record of that set.
pub(crate) fn check_out_app_inputs(
    shared: &SharedFiles,
    remote: &RemoteFolder,
    listing: &FolderListing,
    set: &str,
    root: &Path,
) -> io::Result<Checkout> {
    let SharedFiles { store, imports, .. } = shared;
    let scope = AccessScope::of("apps");
    let keepalive = &|| remote.sleep(Duration::ZERO);
    let name = &scope.record_name(set);
    let read = |roots: &[Object], pin: &ObjectPin| {
        let inputs =
            shared.trees.get(name, keepalive, || RunInputs::new(store.tree(roots, MAX_ENTRIES)?, None, &[]))?;
        pin.add(&inputs.objects);
        store.check_presence(&inputs.objects).map(|()| inputs)
    };
    let fetch = |pin: &ObjectPin| {
        imports.with_lock(name, keepalive, || {
            if let Some(Ok(inputs)) = store.roots(name, "")?.map(|roots| read(&roots, pin)) {
                return Ok(inputs);
            }
            let mut writer = store.writer(scope, pin);
            store.ensure_space(listing.files.values().copied().fold(0, u64::saturating_add))?;
            let tree = remote.import(listing, FolderKind::App, &mut writer)?;
            let roots = vec![writer.add_tree(&tree)?];
            writer.record(&[Folder { set: name.clone(), folder: String::new(), roots: roots.clone() }])?;
            // Release the record immediately, because no job will ever refer to it.
            store.release(std::slice::from_ref(name))?;
            read(&roots, pin)
        })
    };
    check_out(shared, root, &[], keepalive, fetch).map(|(_, checkout)| checkout)
}
