//! Gets the datasets of a run onto its worker. The service `shell` shows them to the command.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use mutirao_files::datasets::{Dataset, Wanted};
use mutirao_files::link::{Peer, Sink};
use mutirao_files::{Name, Object, listing, refused};
use mutirao_service::Workspace;
use mutirao_service::setup::{Environment, Given};
use mutirao_sorted::Order;
use mutirao_wire::conda;
use mutirao_wire::setup::Setup;

use super::Supply;

/// The datasets among the inputs of a command, without those that are part of another one.
pub(super) fn named_in(paths: &[String]) -> Vec<Name> {
    let mut names = Vec::from_iter(paths.iter().filter_map(|path| listing::unescape(path)));
    names.order_by(Name::cmp);
    names.dedup_by(|name, earlier| name == earlier || name.is_below(earlier));
    names
}

/// The environment whose bundle this dataset is. No command sees such a one.
fn environment_of<'w>(wanted: &Wanted, workspace: &'w Workspace) -> Option<&'w Environment> {
    if wanted.name.at_top() == Some(conda::BUNDLE) { workspace.environment() } else { None }
}

/// Fetches what is missing of one dataset.
pub(super) fn fetch(supply: &Supply, peer: &Peer<'_>, wanted: &Arc<Wanted>) -> io::Result<Arc<Dataset>> {
    let Supply { shared, scope, order, .. } = supply;
    let user = scope.record_name(order.owner.as_deref().unwrap_or_default());
    let forward = |peer: &Peer<'_>, sink: &mut dyn Sink| supply.forward(peer, sink, Some(&user));
    let peer = Peer { forwarded: Some(&forward), about: peer.about.clone(), ..*peer };
    shared.datasets.provide(&user, wanted, &shared.store, &|sink| peer.get(sink), peer.pulse)
}

/// Fetches what is missing of these datasets, and gives them to the workspace. Returns the time that a bundle has taken.
pub(super) fn provide(
    supply: &Supply,
    peer: &Peer<'_>,
    wanted: &[Arc<Wanted>],
    workspace: &Workspace,
) -> io::Result<Duration> {
    if wanted.len() < supply.datasets.len() {
        return Err(refused("PARAMS names a dataset that is not among the inputs"));
    }
    let mut all: Vec<Arc<dyn mutirao_service::Dataset>> = Vec::new();
    let mut time_of_bundle = Duration::ZERO;
    for wanted in wanted {
        let begun = Instant::now();
        let dataset: Arc<dyn mutirao_service::Dataset> = Arc::new(Fetched(fetch(supply, peer, wanted)?));
        if let Some(environment) = environment_of(wanted, workspace) {
            let files = wanted.tree.files().map(|(name, file)| (name.to_string(), file.content.to_string()));
            environment.set_bundle(dataset, files);
            time_of_bundle = begun.elapsed();
        } else {
            all.push(dataset);
        }
    }
    workspace.datasets.get_or_init(|| all);
    Ok(time_of_bundle)
}

/// Gives a setup the datasets that all jobs have, or only those that have a part in its named inputs.
pub(super) fn give_to_setup(setup: &Setup, wanted: &[Arc<Wanted>], workspace: &Workspace, given: &mut Given) {
    let shown = wanted.iter().filter(|wanted| environment_of(wanted, workspace).is_none());
    for (wanted, dataset) in shown.zip(workspace.datasets.get().into_iter().flatten()) {
        let is_named = |paths: &Vec<String>| paths.iter().any(|path| overlaps(&wanted.name, path));
        let is_shared = || setup.datasets.as_ref().is_some_and(|all| all.contains(&listing::escape(&wanted.name)));
        if setup.inputs.as_ref().map_or_else(is_shared, is_named) {
            given.digest = Object::of(format!("{}{}", given.digest, wanted.digest).as_bytes()).to_string();
            given.datasets.push(Arc::clone(dataset));
        }
    }
}

/// Whether a path is a dataset, lies in it, or holds it.
pub(super) fn overlaps(dataset: &Name, path: &str) -> bool {
    Name::parse(path).is_some_and(|path| path == *dataset || path.is_below(dataset) || dataset.is_below(&path))
}

struct Fetched(Arc<Dataset>);

impl fmt::Debug for Fetched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.wanted.name.fmt(f)
    }
}

impl mutirao_service::Dataset for Fetched {
    fn check(&self) -> io::Result<()> {
        self.0.check(Instant::now())
    }

    fn show_in(&self, dir: &Path, work: &mut dyn FnMut()) -> io::Result<()> {
        self.0.show_in(dir, work)
    }
}
