//! Gets the inputs of a run into the store of its worker, and from there into its directory. Everything blocks.

use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use mutirao_files::after::{DIRECTORY, MAX_SELECTED};
use mutirao_files::datasets::Wanted;
use mutirao_files::link::{Answer, Peer, Request, bytes_of};
use mutirao_files::sets::{Holding, Remote, bundle};
use mutirao_files::store::{Folder, Pin, Scope};
use mutirao_files::unread::Watch;
use mutirao_files::worker::{Checkout, main_input};
use mutirao_files::{MAX_ENTRIES, Name, Node, Object, Pulse, Tree, refused};
use mutirao_service::Workspace;
use mutirao_wire::files::{AFTER_FILE, AFTER_VERSION_FILE, Listing, PARAMS_FILE, PARAMS_MARK, is_optional};
use mutirao_wire::{Json, MAX_LINE_BYTES};

use super::outputs::Expected;
use super::{Supply, resuming, setups};
use crate::files::Shared;
use crate::files::folders::check_inputs;

/// A longer file of parameters is not read into memory. The service gets only its path.
const MAX_READ_PARAMS: u64 = 16 << 20;

/// How long a job runs before its worker asks for the next one. By then all free slots have got jobs of their own.
const PREFETCH_AFTER: Duration = Duration::from_millis(50);

/// What a run finds in its directory.
#[derive(Default)]
pub(in crate::files) struct Inputs {
    tree: Tree,
    /// They are not in the tree.
    datasets: Vec<Arc<Wanted>>,
    /// The contents of its files.
    objects: Vec<Object>,
    /// The objects that are not shared by the whole batch. With forwarding, they are fetched after the shared ones.
    own: HashSet<Object>,
    /// The file that is its standard input.
    input: Option<Name>,
    /// Whether `params.json` takes the place of `PARAMS`.
    gives_params: bool,
}

impl Inputs {
    /// `after`: what it gets from its predecessors. `datasets`: the names of those among its inputs.
    fn new(mut tree: Tree, after: Option<&Tree>, datasets: &[Name]) -> io::Result<Inputs> {
        let name = |text| Name::parse(text).expect("our names are valid");
        let gives_params = tree.remove(&name(PARAMS_MARK)).is_some();
        let input = main_input(&tree, datasets);
        if let Some(after) = after {
            if tree.get(&name(DIRECTORY)).is_some_and(|node| *node != Node::Directory) {
                return Err(refused(format!(
                    "an input is named `{DIRECTORY}`, like the directory for the predecessors"
                )));
            }
            tree.underlay(after);
        }
        // What the jobs of a setup have in common lacks the datasets of a single one.
        let present = Vec::from_iter(datasets.iter().filter(|name| tree.get(name).is_some()));
        let datasets =
            present.iter().map(|name| Wanted::take(name, &mut tree).map(Arc::new)).collect::<io::Result<_>>()?;
        let objects = tree.files().map(|(_, file)| file.content).collect();
        Ok(Inputs { tree, datasets, objects, own: HashSet::new(), input, gives_params })
    }

    /// Fetches the files of a checkpoint, and puts them in the place of the inputs at its paths.
    fn with_checkpoint(
        &self,
        Supply { shared, scope, checkpoints, .. }: &Supply,
        peer: &Peer<'_>,
        saved: &Tree,
        pin: &Pin,
    ) -> io::Result<Arc<Inputs>> {
        let mut tree = self.tree.clone();
        for path in checkpoints {
            tree.remove(path);
        }
        for (name, node) in saved.iter() {
            tree.insert(name.clone(), node.clone())?;
        }
        let objects = Vec::from_iter(tree.files().map(|(_, file)| file.content));
        peer.fetch(&shared.store, *scope, &objects, pin)?;
        Ok(Arc::new(Inputs {
            tree,
            datasets: self.datasets.clone(),
            objects,
            own: HashSet::new(),
            input: self.input.clone(),
            gives_params: self.gives_params,
        }))
    }
}

/// A directory that is ready for its run.
pub(super) struct Provided {
    pub(super) checkout: Checkout,
    /// The parameters, if they are among the inputs.
    pub(super) params: Option<Json>,
    /// How long it has waited for the master to have room, for a checkpoint or for a bundle. That time is not the job's.
    pub(super) waited: Duration,
    pub(super) watch: Option<Watch>,
}

/// Puts the inputs into the workspace, and makes the directories above the `expected` outputs.
pub(super) fn provide(supply: &Supply, workspace: &Workspace, expected: &[Expected]) -> io::Result<Provided> {
    let root = &workspace.root;
    let nested = expected.iter().filter(|output| output.needs_directories);
    let outputs = &Vec::from_iter(nested.map(|it| it.name.clone()).chain(supply.checkpoints.clone()));
    let setup = workspace.setups.as_ref().and_then(|access| access.spec.setup.as_ref());
    let mut for_setup = None;
    let mut waited = Duration::ZERO;
    let (inputs, mut checkout) = match supply.order.pass {
        Some(_) => supply.with_peer(|peer| {
            let told = supply.order.roots.as_ref().and_then(|all| all.iter().map(|root| Object::parse(root)).collect());
            let begun = Instant::now();
            let peer = Peer { waits_for_room: true, ..peer };
            let roots = told.map_or_else(|| peer.newest_roots(), |roots| Ok(Answer { roots, ..Answer::default() }))?;
            waited = begun.elapsed();
            let peer = Peer { waits_for_room: false, ..peer };
            if let Some(setup) = setup {
                let after = if setup.take.is_some() { None } else { roots.after };
                let common = Answer { roots: Vec::from_iter(roots.roots.first().copied()), after, ..roots.clone() };
                let pin = supply.shared.store.pin()?;
                for_setup = Some((fetch(supply, &peer, &roots, &pin)?, fetch(supply, &peer, &common, &pin)?, pin));
            }
            let saved = roots.checkpoint.map(|saved| resuming::read(supply, &peer, saved, outputs)).transpose()?;
            let Some((saved, unkept)) = saved.flatten() else {
                return check_out(&supply.shared, root, outputs, peer.pulse, |pin| fetch(supply, &peer, &roots, pin));
            };
            let resume = |pin: &Pin| fetch(supply, &peer, &roots, pin)?.with_checkpoint(supply, &peer, &saved, pin);
            let (inputs, mut checkout) = check_out(&supply.shared, root, outputs, peer.pulse, resume)?;
            // The outputs of a job must not depend on which attempt has written them.
            supply.checkpoints.iter().for_each(|path| checkout.count_as_output(path));
            workspace.unkept.get_or_init(|| unkept);
            Ok((inputs, checkout))
        })?,
        None if supply.order.checkpoint.is_some() => return Err(io::Error::other("its checkpoint cannot get here")),
        None if !supply.datasets.is_empty() => return Err(io::Error::other("its datasets cannot get here")),
        None => provide_from_older(supply, root, outputs)?,
    };
    checkout.protect_read_only(super::outputs::is_merged(expected))?;
    if !supply.datasets.is_empty() {
        waited += supply.with_peer(|peer| super::datasets::provide(supply, &peer, &inputs.datasets, workspace))?;
    }
    let dir = checkout.dir();
    if expected.iter().any(|it| !it.is_in_place && checkout.has_input(&it.name)) {
        checkout.settle();
    }
    let mut params = None;
    if inputs.gives_params && inputs.tree.file(PARAMS_FILE).is_some_and(|file| file.content.size <= MAX_READ_PARAMS) {
        let text = fs::read(dir.join(PARAMS_FILE))?;
        let json = serde_json::from_slice::<&serde_json::value::RawValue>(&text);
        params =
            Some(Json::compact(json.map_err(|error| refused(format!("{PARAMS_FILE} is not JSON: {error}")))?.get()));
    }
    if let Some((access, setup)) = workspace.setups.as_ref().zip(setup) {
        let (all, common) = for_setup.as_ref().map_or((&inputs, &inputs), |(all, common, _)| (all, common));
        let mut given = setups::given(supply, workspace, setup, &all.tree, &common.tree)?;
        super::datasets::give_to_setup(setup, &inputs.datasets, workspace, &mut given);
        given.outputs = setups::paths_of(outputs);
        given.stdin = inputs.input.as_ref().map(Name::to_path).transpose()?;
        access.given.get_or_init(|| given);
    }
    if let Some(checkpoint) = &workspace.checkpoint {
        checkpoint.expect(setups::paths_of(expected.iter().map(|output| &output.name)));
    }
    workspace.set_inputs(inputs.input.as_ref().map(Name::to_path).transpose()?.as_deref());
    // A setup reads its own copies, and perhaps has done so before this run.
    let given = workspace.setups.as_ref().and_then(|access| access.given.get());
    let is_in_setup = given.is_some_and(|given| given.paths.contains(Path::new(DIRECTORY)));
    let watch = if supply.order.after && !is_in_setup { Watch::begin(dir.join(DIRECTORY)) } else { None };
    Ok(Provided { checkout, params, waited, watch })
}

/// Makes `root` the directory of a run. `fetch` gets all objects into the store, and adds them to the pin.
fn check_out(
    shared: &Shared,
    root: &Path,
    outputs: &[Name],
    pulse: Pulse<'_>,
    fetch: impl Fn(&Pin) -> io::Result<Arc<Inputs>>,
) -> io::Result<(Arc<Inputs>, Checkout)> {
    let pin = shared.store.pin()?;
    let attempt = || {
        let inputs = fetch(&pin)?;
        shared.spares.provide(&inputs.tree, outputs, &shared.store, root, pulse).map(|checkout| (inputs, checkout))
    };
    attempt().or_else(|error| match error.kind() {
        // Somebody has changed the store, for example a program that cleans the temporary directory.
        ErrorKind::InvalidData => attempt(),
        ErrorKind::StorageFull => {
            shared.spares.trim(0);
            // Datasets give way last, because they take longest to fetch again.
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

fn fetch(supply: &Supply, peer: &Peer<'_>, roots: &Answer, pin: &Pin) -> io::Result<Arc<Inputs>> {
    let inputs = fetch_listings(supply, peer, roots, &supply.datasets, pin)?;
    if !inputs.own.is_empty() {
        // The workers that follow this one must not wait while it receives the files of its own job.
        let common = Vec::from_iter(inputs.objects.iter().copied().filter(|object| !inputs.own.contains(object)));
        peer.fetch(&supply.shared.store, supply.scope, &common, pin)?;
    }
    peer.fetch(&supply.shared.store, supply.scope, &inputs.objects, pin).map(|()| inputs)
}

fn fetch_listings(
    supply: &Supply,
    peer: &Peer<'_>,
    Answer { roots, after, .. }: &Answer,
    datasets: &[Name],
    pin: &Pin,
) -> io::Result<Arc<Inputs>> {
    let Supply { shared, scope, .. } = supply;
    if let Some(listing) = &supply.order.listing {
        let mut intake = shared.store.intake(*scope, pin);
        intake.add(listing.len() as u64, &mut listing.as_bytes())?;
        intake.flush()?;
    }
    let tree_of = |root: Object, most| {
        let read = || {
            let tree = peer.fetch_tree(&shared.store, *scope, root, most)?;
            Ok(Inputs { tree, ..Inputs::default() })
        };
        shared.trees.get(&format!("{scope:?} {root}"), peer.pulse, read)
    };
    shared.trees.get(&format!("{scope:?} {roots:?} {after:?} {datasets:?}"), peer.pulse, || {
        // The first root is usually shared by the jobs of a batch, so it is not read again for each.
        let mut tree = match &roots[..] {
            [] => Tree::default(),
            [only] if after.is_none() => peer.fetch_tree(&shared.store, *scope, *only, MAX_ENTRIES)?,
            [first, ..] => tree_of(*first, MAX_ENTRIES)?.tree.clone(),
        };
        let mut own = HashSet::new();
        let mut note_own = |tree: &Tree| {
            if shared.forwarder.is_some() {
                own.extend(tree.files().map(|(_, file)| file.content));
            }
        };
        for root in roots.iter().skip(1) {
            let further = peer.fetch_tree(&shared.store, *scope, *root, MAX_ENTRIES)?;
            note_own(&further);
            tree.underlay(&further);
        }
        let after = after.map(|root| tree_of(root, MAX_SELECTED)).transpose()?;
        let inputs = Inputs::new(tree, after.as_ref().map(|it| &it.tree).inspect(|tree| note_own(tree)), datasets)?;
        Ok(Inputs { own, ..inputs })
    })
}

/// Fetches the inputs of the job that this worker will probably get next, and keeps them until the run is over.
pub(super) fn prefetch(supply: &Supply) -> io::Result<()> {
    let is_running_after = |time| supply.stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    supply.with_peer(|peer| {
        // It goes on when the run ends, because that is when the inputs are needed.
        let about = Request { next: true, ..peer.about.clone() };
        let peer = Peer {
            patience: Duration::ZERO,
            forwarded: peer.forwarded,
            ..Peer::new(peer.pool, peer.dial, about, &|| Ok(()))
        };
        let mut pause = PREFETCH_AFTER;
        while is_running_after(pause) {
            match peer.roots() {
                // The client may still be submitting.
                Err(error) if error.kind() == ErrorKind::NotFound => pause = (pause * 3).min(Duration::from_secs(60)),
                roots => return fetch_next(supply, &peer, &roots?),
            }
        }
        Ok(())
    })
}

fn fetch_next(supply: &Supply, peer: &Peer<'_>, roots: &Answer) -> io::Result<()> {
    let datasets = match &roots.datasets {
        Some(paths) if supply.order.service == "shell" => super::datasets::named_in(paths),
        // An older master does not say which inputs are datasets, and those must stay out of the store.
        None if !supply.datasets.is_empty() => return Ok(()),
        _ => Vec::new(),
    };
    let store = &supply.shared.store;
    let pin = store.pin()?;
    let inputs = fetch_listings(supply, peer, roots, &datasets, &pin)?;
    let own = || inputs.datasets.iter().filter(|wanted| !supply.datasets.contains(&wanted.name));
    let missing = bytes_of(&store.missing(supply.scope, &inputs.objects)?);
    // The running jobs need the disk for their outputs.
    if own().map(|wanted| wanted.tree.bytes()).fold(missing, u64::saturating_add) > store.room() / 4 {
        return Ok(());
    }
    peer.fetch(store, supply.scope, &inputs.objects, &pin)?;
    own().try_for_each(|wanted| super::datasets::fetch(supply, peer, wanted).map(drop))
}

/// Each run asks for the list of plain files, so the master decides anew whether it may read them.
fn provide_from_older(supply: &Supply, root: &Path, outputs: &[Name]) -> io::Result<(Arc<Inputs>, Checkout)> {
    let Supply { order, .. } = supply;
    let remote = supply.remote();
    let mut listing = Listing { version: Some(String::new()), ..Listing::default() };
    if !is_optional(&order.set) {
        listing = remote.list()?;
        check_inputs(&listing)?;
    }
    let after = order.after.then(|| remote.in_folder(&order.folder));
    let mut inherited = io::Cursor::new(vec![0; MAX_LINE_BYTES].into_boxed_slice());
    after.as_ref().map_or(Ok(()), |folder| folder.download(AFTER_VERSION_FILE, 0, &mut inherited))?;
    let inherited = Object::of(&inherited.get_ref()[..inherited.position() as usize]);
    // The name of a set includes that of its user.
    let set = if is_optional(&order.set) { "_" } else { &order.set };
    let version = listing.version.clone().unwrap_or_else(mutirao_auth::nonce);
    let plain = Plain { remote: &remote, listing: &listing, after: after.as_ref(), holding: Holding::Inputs, outputs };
    plain.provide(&supply.shared, supply.scope, &format!("{set} {version} {inherited}"), root)
}

/// Makes `root` the directory of an instance, with the inputs of its app in this set.
pub(in crate::files) fn provide_plain(
    shared: &Shared,
    remote: &Remote,
    listing: &Listing,
    set: &str,
    root: &Path,
) -> io::Result<Checkout> {
    let plain = Plain { remote, listing, after: None, holding: Holding::App, outputs: &[] };
    plain.provide(shared, Scope::of("apps"), set, root).map(|(_, checkout)| checkout)
}

/// Inputs that a master serves as plain files.
struct Plain<'a> {
    remote: &'a Remote,
    listing: &'a Listing,
    /// The folder of a run that also gets the outputs of its predecessors.
    after: Option<&'a Remote>,
    holding: Holding,
    /// The paths that the run is expected to write.
    outputs: &'a [Name],
}

impl Plain<'_> {
    /// They are downloaded unless the store has them under this name.
    fn provide(&self, shared: &Shared, scope: Scope, name: &str, root: &Path) -> io::Result<(Arc<Inputs>, Checkout)> {
        let Shared { store, imports, .. } = shared;
        let pulse = &|| self.remote.pause(Duration::ZERO);
        let name = &scope.record_name(name);
        let read = |roots: &[Object], pin: &Pin| {
            let inputs = shared.trees.get(name, pulse, || {
                let after = roots.get(1).map(|root| store.tree(&[*root], MAX_SELECTED)).transpose()?;
                Inputs::new(store.tree(&roots[..1], MAX_ENTRIES)?, after.as_ref(), &[])
            })?;
            pin.add(&inputs.objects);
            store.check_presence(&inputs.objects).map(|()| inputs)
        };
        let fetch = |pin: &Pin| {
            imports.alone(name, pulse, || {
                if let Some(Ok(inputs)) = store.roots(name, "")?.map(|roots| read(&roots, pin)) {
                    return Ok(inputs);
                }
                let mut intake = store.intake(scope, pin);
                store.make_room(self.listing.files.values().copied().fold(0, u64::saturating_add))?;
                let tree = self.remote.import(self.listing, self.holding, &mut intake)?;
                let mut roots = vec![intake.add_tree(&tree)?];
                if let Some(folder) = self.after {
                    let mut layout = folder.read(AFTER_FILE, 0, |bytes| bundle::read(bytes, &mut intake))?;
                    layout.finish(store, &mut intake, pulse)?;
                    roots.push(intake.add_tree(&layout.select(&[])?)?);
                }
                intake.record(&[Folder { set: name.clone(), folder: String::new(), roots: roots.clone() }])?;
                // No job will come that names this record.
                store.release(std::slice::from_ref(name))?;
                read(&roots, pin)
            })
        };
        check_out(shared, root, self.outputs, pulse, fetch)
    }
}
