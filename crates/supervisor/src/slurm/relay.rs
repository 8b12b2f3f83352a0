//! Lets machines that share the login node's directory reach the masters through it, if they cannot do so directly.
//!
//! Such a machine writes its IP addresses to `NAME.relay`. While there is such a file, the supervisor keeps a [`Port`]
//! open for each master, admits only these addresses, and publishes the ports in `relay.json`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_lab::admission::Request;
use mutirao_lab::card::{Addresses, Card};
use mutirao_lab::contacts::About;
use mutirao_lab::home::{Home, POLL, Stored, host_name};
use mutirao_lab::{CredentialError, Outcome};
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::demand::card_of;
use super::directory;
use super::port::{Port, Terms};
use crate::log_file::log;
use crate::machine::{Machine, interfaces};

/// The extension of a request.
pub(super) const REQUEST: &str = "relay";

/// The request of another login node has this prefix, and lasts this long after its last command has started.
const OF_CLIENT: &str = "client-";
const CLIENT_LASTS: Duration = Duration::from_secs(7 * 24 * 3600);

/// The limit for all ports together. Each connection takes two descriptors, and some are kept for the supervisor.
const MAX_CONNECTIONS: usize = 2048;
const SPARE_DESCRIPTORS: usize = 256;

/// How long a machine tries to reach a master. This covers a restart, and the delay of a shared disk.
const REACH_WITHIN: Duration = Duration::from_secs(30);

#[derive(Default, Serialize, Deserialize)]
struct Published {
    /// Where the login node accepts connections for each master.
    masters: Addresses,
}

impl Stored for Published {
    const FILE: &str = "relay.json";
}

/// The open ports, by the ids of their masters.
#[derive(Default)]
pub(crate) struct Relay(SortedMap<String, Port>);

impl Relay {
    /// Opens and closes ports to match the requests. Call it every second.
    pub(crate) fn step(&mut self, home: &Home) -> Outcome<()> {
        let dir = directory(home);
        let callers = callers(&dir)?;
        if callers.is_empty() {
            self.0.clear();
            dir.remove(Published::FILE);
            return Ok(());
        }
        let machine: Machine = home.load()?;
        let routes = card_of(home, &machine)?.routes;
        self.0.retain(|id, _| routes.contains_key(id));
        #[cfg(unix)]
        let descriptors = mutirao_process::tree::raise_descriptor_limit();
        #[cfg(not(unix))]
        let descriptors = usize::MAX;
        let limit = (descriptors.saturating_sub(SPARE_DESCRIPTORS) / 2).min(MAX_CONNECTIONS);
        let earlier: Published = dir.load().unwrap_or_default();
        let mut published = Published::default();
        for (id, route) in routes.iter() {
            if !self.0.contains_key(id) {
                // Running workers know only the port of the previous supervisor.
                let previous = earlier.masters.get(id).and_then(|all| all.first()?.rsplit(':').next()?.parse().ok());
                let any: IpAddr = if callers.iter().any(IpAddr::is_ipv4) {
                    Ipv4Addr::UNSPECIFIED.into()
                } else {
                    Ipv6Addr::UNSPECIFIED.into()
                };
                let open = |number: u16| Port::open(SocketAddr::new(any, number));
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
            port.set(Terms { master, callers: callers.clone(), max_connections: limit / routes.len() });
            let own = interfaces(port.address.is_ipv6()).into_iter().map(|ip| SocketAddr::new(ip, port.address.port()));
            published.masters.insert(id.clone(), own.map(|address| address.to_string()).collect());
        }
        dir.save(&published)
    }
}

fn requests(dir: &Home) -> impl Iterator<Item = String> {
    let names =
        dir.0.read_dir().into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.rsplit_once('.').is_some_and(|(_, extension)| extension == REQUEST))
}

fn callers(dir: &Home) -> Outcome<Vec<IpAddr>> {
    let mut callers = Vec::new();
    for name in requests(dir) {
        // The age is endless if the clock of the file server is ahead.
        if name.starts_with(OF_CLIENT) && (CLIENT_LASTS..Duration::MAX).contains(&dir.age(&name)) {
            dir.remove(&name);
        }
        callers.extend(dir.read(&name)?.lines().filter_map(|line| line.parse::<IpAddr>().ok()));
    }
    Ok(callers)
}

/// Removes the files of the relay that belong to no allocation.
pub(super) fn forget(dir: &Home) {
    requests(dir).filter(|name| name.starts_with(OF_CLIENT)).for_each(|name| dir.remove(&name));
    dir.remove(Published::FILE);
}

/// The addresses at which this login node relays connections now.
pub fn addresses(home: &Home) -> Vec<String> {
    directory(home).load::<Published>().unwrap_or_default().masters.values().flatten().cloned().collect()
}

/// The login node's card with the routes that work from here, and whether one of them leads through the login node.
/// `name` is that of the request, and `preferred` the id of a master. Fails if no master answers in time.
pub(super) fn find_masters(home: &Home, machine: &Machine, name: &str, preferred: &str) -> Outcome<(Card, bool)> {
    let began = Instant::now();
    let dir = directory(home);
    let file = format!("{name}.{REQUEST}");
    let request = Request { about: About::of(home), ..Request::default() };
    loop {
        // Listing the directory also makes NFS show a new file.
        let has_asked = requests(&dir).any(|other| other == file);
        if has_asked {
            ask_for_relay(&dir, &file)?;
        }
        let relayed = if has_asked { dir.load::<Published>().unwrap_or_default().masters } else { Addresses::new() };
        let mut card = card_of(home, machine)?;
        // All addresses are tried side by side, and the direct ones get a head start.
        for (id, route) in std::mem::take(&mut card.routes) {
            card.masters.entry(id.clone()).or_default().insert(0, route);
            card.spare.entry(id.clone()).or_default().extend(relayed.get(&id).cloned().unwrap_or_default());
        }
        let mut last_error = CredentialError::Unreached("none is known".to_owned());
        let candidates = card.masters.clone();
        for id in candidates.keys() {
            card.masters.insert(id.clone(), candidates[id].clone());
            if let Err(error) = card.ask(Some(id), &request) {
                last_error = error;
            }
        }
        let is_late = began.elapsed() > REACH_WITHIN;
        let lacks_preferred = card.masters.contains_key(preferred) && !card.routes.contains_key(preferred);
        if !card.routes.is_empty() && (!lacks_preferred || is_late) {
            let is_relayed = card.routes.values().any(|route| relayed.values().flatten().any(|it| it == route));
            if !is_relayed {
                dir.remove(&file);
            }
            return Ok((card, is_relayed));
        }
        if is_late || last_error == CredentialError::Revoked {
            Err(format!("{} cannot reach a master, directly or through the login node: {last_error}", host_name()))?;
        }
        ask_for_relay(&dir, &file)?;
        thread::sleep(super::agent::STEP + POLL);
    }
}

fn ask_for_relay(dir: &Home, file: &str) -> Outcome<()> {
    dir.create()?;
    let lines = String::from_iter(interfaces(true).iter().map(|ip| format!("{ip}\n")));
    // The hour makes the file new again, so that a client's request does not expire.
    dir.write(file, &format!("{lines}{}\n", mutirao_lab::now() / 3600))
}

/// Lets the commands of this process use a tunnel that ends on another login node. Returns false if it has none.
pub fn borrow_tunnel(home: &Home, machine: &Machine) -> Outcome<bool> {
    let theirs = card_of(home, machine)?.routes;
    let is_tunnel = |route: &String| route.parse().is_ok_and(|address: mutirao_wire::Address| address.is_loopback());
    if machine.most_allocations().is_none() || !machine.nodes().is_empty() || !theirs.values().any(is_tunnel) {
        return Ok(false);
    }
    let (card, _) = find_masters(home, machine, &format!("{OF_CLIENT}{}", host_name()), "")?;
    let mut aliases = mutirao_lab::routes::Aliases::default();
    aliases.add_announced(&card);
    aliases.follow(&[Card { routes: theirs, ..card.clone() }]);
    mutirao_transport::routes::set(aliases.follow(&[card]));
    Ok(true)
}
