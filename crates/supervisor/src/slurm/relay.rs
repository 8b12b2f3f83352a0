//! Relays connections to the masters through the login node, for machines that share its lab directory but cannot reach
//! the masters directly.
//!
//! A machine requests the relay by writing its IP addresses to `NAME.relay`. While any such file exists, the supervisor
//! keeps a [`RelayPort`] open for each master, accepts connections only from those addresses, and publishes the ports
//! in `relay.json`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::contacts::MachineInfo;
use mutirao_lab::home::{LabFile, LabHome, POLL_INTERVAL, host_name};
use mutirao_lab::profile::{MasterAddresses, MemberProfile};
use mutirao_lab::{CredentialError, LabResult};
use serde::{Deserialize, Serialize};

use super::demand::login_node_profile;
use super::directory;
use super::port::{RelayConfig, RelayPort};
use crate::log_file::log;
use crate::machine::{MachineConfig, interfaces};

/// The file extension of a relay request.
pub(super) const REQUEST_EXTENSION: &str = "relay";

/// The file name prefix of relay requests from other login nodes. Each request expires `CLIENT_TTL` after the last
/// command on its login node started.
const CLIENT_PREFIX: &str = "client-";
const CLIENT_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The connection limit across all relay ports. Each connection uses two file descriptors, and some descriptors are
/// reserved for the supervisor.
const MAX_CONNECTIONS: usize = 2048;
const RESERVED_DESCRIPTORS: usize = 256;

/// How long a machine keeps trying to reach a master. This allows for a restart and for the latency of a shared disk.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default, Serialize, Deserialize)]
struct RelayAddresses {
    /// The login node's relay addresses for each master.
    masters: MasterAddresses,
}

impl LabFile for RelayAddresses {
    const FILE: &str = "relay.json";
}

/// The open relay ports, keyed by master id.
#[derive(Default)]
pub(crate) struct LoginRelay(BTreeMap<String, RelayPort>);

impl LoginRelay {
    /// Opens and closes ports to match the current relay requests. Call it every second.
    pub(crate) fn step(&mut self, home: &LabHome) -> LabResult<()> {
        let dir = directory(home);
        let clients = allowed_clients(&dir)?;
        if clients.is_empty() {
            self.0.clear();
            dir.remove(RelayAddresses::FILE);
            return Ok(());
        }
        let machine: MachineConfig = home.load()?;
        let routes = login_node_profile(home, &machine)?.routes;
        self.0.retain(|id, _| routes.contains_key(id));
        #[cfg(unix)]
        let descriptors = mutirao_process::tree::raise_descriptor_limit();
        #[cfg(not(unix))]
        let descriptors = usize::MAX;
        let limit = (descriptors.saturating_sub(RESERVED_DESCRIPTORS) / 2).min(MAX_CONNECTIONS);
        let earlier: RelayAddresses = dir.load().unwrap_or_default();
        let mut published = RelayAddresses::default();
        for (id, route) in routes.iter() {
            if !self.0.contains_key(id) {
                // Reuse the previous supervisor's port, because running workers know only that one.
                let previous = earlier.masters.get(id).and_then(|all| all.first()?.rsplit(':').next()?.parse().ok());
                let any: IpAddr = if clients.iter().any(IpAddr::is_ipv4) {
                    Ipv4Addr::UNSPECIFIED.into()
                } else {
                    Ipv6Addr::UNSPECIFIED.into()
                };
                let open = |number: u16| RelayPort::open(SocketAddr::new(any, number));
                let port = open(previous.or(machine.worker_option("port")).unwrap_or(0)).or_else(|_| open(0))?;
                let number = port.address.port();
                log(
                    home,
                    &format!("slurm: other nodes cannot reach {route}, so port {number} relays their connections"),
                );
                self.0.insert(id.clone(), port);
            }
            let port = &self.0[id];
            let master = route.to_socket_addrs().into_iter().flatten().collect();
            port.configure(RelayConfig { master, clients: clients.clone(), max_connections: limit / routes.len() });
            let own = interfaces(port.address.is_ipv6()).into_iter().map(|ip| SocketAddr::new(ip, port.address.port()));
            published.masters.insert(id.clone(), own.map(|address| address.to_string()).collect());
        }
        dir.save(&published)
    }
}

fn requests(dir: &LabHome) -> impl Iterator<Item = String> {
    let names =
        dir.0.read_dir().into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.rsplit_once('.').is_some_and(|(_, extension)| extension == REQUEST_EXTENSION))
}

fn allowed_clients(dir: &LabHome) -> LabResult<Vec<IpAddr>> {
    let mut clients = Vec::new();
    for name in requests(dir) {
        // Remove expired requests. An age of `Duration::MAX` only means that a clock has been set back.
        if name.starts_with(CLIENT_PREFIX) && (CLIENT_TTL..Duration::MAX).contains(&dir.age(&name)) {
            dir.remove(&name);
        }
        clients.extend(dir.read(&name)?.lines().filter_map(|line| line.parse::<IpAddr>().ok()));
    }
    Ok(clients)
}

/// Removes the relay files that do not belong to an allocation.
pub(super) fn remove_files(dir: &LabHome) {
    requests(dir).filter(|name| name.starts_with(CLIENT_PREFIX)).for_each(|name| dir.remove(&name));
    dir.remove(RelayAddresses::FILE);
}

/// The addresses on which this login node is currently relaying connections.
pub fn addresses(home: &LabHome) -> Vec<String> {
    directory(home).load::<RelayAddresses>().unwrap_or_default().masters.values().flatten().cloned().collect()
}

/// Returns the login node's key and master addresses, with the routes that work from this machine, and whether any of
/// those routes uses the relay. `name` is the name for this machine's relay request file, and `preferred` is the id of
/// the preferred master. Fails if no master answers in time.
pub(super) fn find_masters(
    home: &LabHome,
    machine: &MachineConfig,
    name: &str,
    preferred: &str,
) -> LabResult<(MemberProfile, bool)> {
    let started_at = Instant::now();
    let dir = directory(home);
    let file = format!("{name}.{REQUEST_EXTENSION}");
    let request = AdmissionRequest { info: MachineInfo::current(home), ..AdmissionRequest::default() };
    loop {
        // Listing the directory also refreshes the NFS cache, so that new files become visible.
        let has_requested = requests(&dir).any(|other| other == file);
        if has_requested {
            request_relay(&dir, &file)?;
        }
        let relayed = if has_requested {
            dir.load::<RelayAddresses>().unwrap_or_default().masters
        } else {
            MasterAddresses::new()
        };
        let mut profile = login_node_profile(home, machine)?;
        // All addresses are tried concurrently, and the direct ones get a head start.
        for (id, route) in std::mem::take(&mut profile.routes) {
            profile.masters.entry(id.clone()).or_default().insert(0, route);
            profile
                .fallback_routes
                .entry(id.clone())
                .or_default()
                .extend(relayed.get(&id).cloned().unwrap_or_default());
        }
        let mut last_error = CredentialError::Unreachable("no master address is known".to_owned());
        let candidates = profile.masters.clone();
        for id in candidates.keys() {
            profile.masters.insert(id.clone(), candidates[id].clone());
            if let Err(error) = profile.request(Some(id), &request) {
                last_error = error;
            }
        }
        let timed_out = started_at.elapsed() > CONNECT_TIMEOUT;
        let lacks_preferred = profile.masters.contains_key(preferred) && !profile.routes.contains_key(preferred);
        if !profile.routes.is_empty() && (!lacks_preferred || timed_out) {
            let is_relayed = profile.routes.values().any(|route| relayed.values().flatten().any(|it| it == route));
            if !is_relayed {
                dir.remove(&file);
            }
            return Ok((profile, is_relayed));
        }
        if timed_out || last_error == CredentialError::Revoked {
            Err(format!("{} cannot reach a master, directly or through the login node: {last_error}", host_name()))?;
        }
        request_relay(&dir, &file)?;
        thread::sleep(super::agent::STEP_INTERVAL + POLL_INTERVAL);
    }
}

fn request_relay(dir: &LabHome, file: &str) -> LabResult<()> {
    dir.create()?;
    let lines = String::from_iter(interfaces(true).iter().map(|ip| format!("{ip}\n")));
    // Append the current hour, so that the content changes and the file is rewritten regularly. Otherwise another login
    // node's request would expire while it is still in use.
    dir.write(file, &format!("{lines}{}\n", mutirao_lab::now() / 3600))
}

/// Routes this process's connections through a tunnel on another login node. Returns false if that node has no tunnel.
pub fn use_remote_tunnel(home: &LabHome, machine: &MachineConfig) -> LabResult<bool> {
    let theirs = login_node_profile(home, machine)?.routes;
    let is_tunnel = |route: &String| route.parse().is_ok_and(|address: mutirao_wire::Address| address.is_loopback());
    if machine.max_allocations().is_none() || !machine.nodes().is_empty() || !theirs.values().any(is_tunnel) {
        return Ok(false);
    }
    let (profile, _) = find_masters(home, machine, &format!("{CLIENT_PREFIX}{}", host_name()), "")?;
    let mut aliases = mutirao_lab::routes::MasterAliases::default();
    aliases.add_announced(&profile);
    aliases.update(&[MemberProfile { routes: theirs, ..profile.clone() }]);
    mutirao_transport::routes::set(aliases.update(&[profile]));
    Ok(true)
}
