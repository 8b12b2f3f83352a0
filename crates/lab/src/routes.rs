//! Tracks masters that change address. A new address is only used once the server there has proved the lab's
//! fingerprint.
//!
//! A *route* is the address at which this machine reaches a master. Routes are stored in the member's *profile*.

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use mutirao_wire::Address;

use crate::admission::AdmissionRequest;
use crate::contacts::MachineInfo;
use crate::home::LabHome;
use crate::profile::MemberProfile;
use crate::renewal::{self, RENEW_INTERVAL};
use crate::roster::MemberRole;
use crate::{LabResult, now};

/// The timeout for probing a route before a command tries another one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Records `address` as the route to the master that answers there. Fails unless that master belongs to this lab.
pub fn learn_address(home: &LabHome, role: MemberRole, address: &Address) -> LabResult<()> {
    let mut profile = renewal::current_profile(home, role)?;
    let answer = profile.request_at(
        &address.to_string(),
        &AdmissionRequest { info: MachineInfo::current(home), ..AdmissionRequest::default() },
    )?;
    if answer.master == profile.id() {
        return Ok(());
    }
    let _lock = home.lock_for_edit()?;
    renewal::store(home, role, &mut profile, answer)
}

/// Whether any route in this profile accepts a TCP connection.
pub(crate) fn is_reachable(profile: &MemberProfile) -> bool {
    let mut sockets = profile.routes.values().filter_map(|route| route.to_socket_addrs().ok()).flatten();
    sockets.any(|socket| TcpStream::connect_timeout(&socket, PROBE_TIMEOUT).is_ok())
}

/// Renews the credentials and routes of a machine without a supervisor, if they are old or no route works. This
/// process's connections then use the new routes.
pub fn refresh(home: &LabHome, role: MemberRole) -> LabResult<()> {
    let before: MemberProfile = home.load()?;
    if home.age("asked") <= RENEW_INTERVAL * 4 && is_reachable(&before) {
        return Ok(());
    }
    renewal::renew_from(home, role, None, &AdmissionRequest::default())?;
    let after: MemberProfile = home.load()?;
    // Contact the other masters only after an address change. Otherwise every command would wait for a master that is
    // offline.
    let has_moved = before.routes != after.routes;
    for (id, addresses) in &after.masters {
        if has_moved || before.masters.get(id) != Some(addresses) {
            let _: Result<(), _> = renewal::renew_from(home, role, Some(id), &AdmissionRequest::default());
        }
    }
    let mut aliases = MasterAliases::default();
    aliases.update(&[before]);
    mutirao_transport::routes::set(aliases.update(&[home.load()?]));
    home.write("asked", &now().to_string())
}

/// Lets a running command follow a master to a new address as soon as the lab directory has the new route.
pub fn follow_moves(home: &LabHome) {
    let Ok(profile) = home.load::<MemberProfile>() else { return };
    let mut aliases = MasterAliases::default();
    aliases.update(&[profile]);
    let home = home.clone();
    mutirao_transport::routes::on_reload(move || {
        if let Ok(profile) = home.load::<MemberProfile>() {
            mutirao_transport::routes::set(aliases.clone().update(&[profile]));
        }
    });
}

/// The fingerprint of a lab, and the id of one of its masters.
type MasterId = (String, String);

/// Stable aliases by which a running process refers to masters. An alias is an original or advertised address, and
/// stays usable when the master moves to another address.
#[derive(Clone, Default)]
pub struct MasterAliases {
    /// The route on which each master was first reached.
    first: BTreeMap<MasterId, String>,
    /// The master that announces, or last announced, each address.
    announced: BTreeMap<String, MasterId>,
}

impl MasterAliases {
    /// Registers the addresses announced by the masters in this profile as aliases for their routes.
    pub fn add_announced(&mut self, profile: &MemberProfile) {
        for (id, addresses) in &profile.masters {
            for address in addresses {
                // Skip addresses that several masters announce, as happens with container bridges.
                if profile.masters.values().filter(|all| all.contains(address)).count() == 1 {
                    self.announced.insert(address.clone(), (profile.fingerprint.clone(), id.clone()));
                }
            }
        }
    }

    /// Builds the table for [`mutirao_transport::routes::set`] from the current profiles. An address that is currently
    /// a master's route is never redirected.
    pub fn update(&mut self, profiles: &[MemberProfile]) -> Vec<(Address, Address)> {
        let mut current = BTreeMap::new();
        for profile in profiles {
            current.extend(profile.routes.iter().map(|(id, route)| ((profile.fingerprint.clone(), id.clone()), route)));
        }
        let is_route = |address: &String| current.values().any(|route| *route == address);
        self.first.retain(|master, address| current.contains_key(master) && !is_route(address));
        for (master, route) in &current {
            self.first.entry(master.clone()).or_insert_with(|| (*route).clone());
        }
        let known = self.first.iter().map(|(master, address)| (address, master)).chain(&self.announced);
        known
            .filter(|(address, _)| !is_route(address))
            .filter_map(|(address, master)| Some((address.parse().ok()?, current.get(master)?.parse().ok()?)))
            .collect()
    }

    /// Returns the profile with each route replaced by the one on which its master was first reached.
    pub fn with_original_routes(&self, mut profile: MemberProfile) -> MemberProfile {
        for (id, route) in &mut profile.routes {
            if let Some(first) = self.first.get(&(profile.fingerprint.clone(), id.clone())) {
                route.clone_from(first);
            }
        }
        profile
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile(lab: &str, route: &str) -> MemberProfile {
        MemberProfile {
            fingerprint: lab.into(),
            routes: [("id".into(), route.into())].into(),
            ..MemberProfile::default()
        }
    }

    #[test]
    fn an_old_address_leads_to_its_master_until_another_one_is_reached_there() {
        let mut aliases = MasterAliases::default();
        assert_eq!(aliases.update(&[profile("east", "old:1")]), []);
        assert_eq!(aliases.update(&[profile("east", "new:1")]), [("old:1".parse().unwrap(), "new:1".parse().unwrap())]);
        assert_eq!(aliases.with_original_routes(profile("east", "new:1")).addresses(""), ["old:1"]);
        assert_eq!(aliases.update(&[profile("east", "new:1"), profile("west", "old:1")]), []);
        assert_eq!(aliases.with_original_routes(profile("east", "new:1")).addresses(""), ["new:1"]);
    }
}
