//! Updates a running node when masters are added or their routes change.
//!
//! A *route* is the address at which this machine reaches a master. The routes to one lab are stored in a *profile*.

use std::env;

use mutirao_lab::LabResult;
use mutirao_lab::home::LabHome;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::renewal::current_profile;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::routes::MasterAliases;
use mutirao_runtime::in_process::NodeControls;
use mutirao_wire::Address;

use crate::machine::MachineConfig;

/// Whether this master was started with a `--peer` address that the peer no longer uses. This master can still reach
/// the peer at its new address, but would keep redirecting clients to the old one.
pub(super) fn has_moved_peer(home: &LabHome) -> bool {
    let is_withdrawn = |peer: &Address| {
        current_profile(home, MemberRole::Master)
            .is_ok_and(|profile| !profile.masters.values().flatten().any(|announced| *announced == peer.to_string()))
    };
    env::args_os()
        .filter_map(|word| word.to_str()?.strip_prefix("--peer=")?.parse().ok())
        .any(|peer: Address| mutirao_transport::routes::resolve(&peer) != peer && is_withdrawn(&peer))
}

/// The masters and routes that have been passed to the running node.
#[derive(Clone, Default)]
pub(super) struct NodeRoutes {
    pub(super) aliases: MasterAliases,
    masters: Vec<Address>,
    /// The address of the master whose jobs the worker was running when it was last connected. `None` if it was idle.
    busy_for: Option<String>,
}

impl NodeRoutes {
    /// Whether the worker is running jobs for one of the masters in this profile.
    pub(super) fn is_busy_for(&mut self, profile: &MemberProfile, controls: &NodeControls) -> bool {
        if let Some((master, jobs)) = controls.worker_status() {
            self.busy_for = (jobs > 0).then(|| mutirao_transport::routes::resolve(&master).to_string());
        }
        let mut known = profile.routes.values().chain(profile.fallback_routes.values().flatten());
        known.any(|route| Some(route) == self.busy_for.as_ref())
    }

    /// Updates the node's routes from the stored profiles, without interrupting connections or jobs.
    pub(super) fn update(&mut self, home: &LabHome, node: MemberRole, controls: &NodeControls) -> LabResult<()> {
        let machine: MachineConfig = home.load()?;
        let mut own = current_profile(home, machine.role)?;
        if machine.role == MemberRole::Master {
            own.routes.insert(own.id(), machine.local_address().to_string());
        }
        let mut profiles = vec![own.clone()];
        if node == MemberRole::Worker {
            // Masters redirect a worker to each other's announced addresses, which it may not be able to reach, so map
            // those to the routes that work from here.
            self.aliases.add_announced(&own);
        } else {
            // Include the neighbouring labs, so that their new addresses become aliases of the old ones. Otherwise the
            // master would mistake a neighbour's new address for a different neighbour.
            for lab in home.load::<LabRoster>()?.inviters.keys() {
                profiles.push(home.neighbour_dir(lab).load()?);
            }
        }
        mutirao_transport::routes::set(self.aliases.update(&profiles));
        for route in self.aliases.with_original_routes(own).routes.values() {
            let address: Address = route.parse()?;
            if !self.masters.contains(&address) {
                controls.add_master(address.clone());
                self.masters.push(address);
            }
        }
        Ok(())
    }
}
