//! What this machine is in its lab, the options that its owner has given, and the command lines that follow from them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use mutirao_cli_support::option_types::{Advertise, BindHost};
use mutirao_lab::Outcome;
use mutirao_lab::card::MAX_ADDRESSES;
use mutirao_lab::home::{Home, Stored};
use mutirao_lab::renewal::current_card;
use mutirao_lab::roster::{Role, parse_name};
use mutirao_sorted::{Order, SortedMap};
use mutirao_transport::tls::server_name;
use mutirao_wire::{Address, Host};
use serde::{Deserialize, Serialize};

use crate::protection::{master_options, worker_options};

/// The values of options, by their long names.
pub type Values = SortedMap<String, Vec<String>>;

const MASTER_DEFAULTS: [(&str, &str); 3] = [("host", "0.0.0.0"), ("job-timeout", "none"), ("keep-for", "30d")];

/// Interfaces whose names begin like this lead to containers and virtual machines, so their addresses come last.
const BRIDGES: [&str; 6] = ["docker", "br-", "virbr", "lxc", "cni", "podman"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// Never `Neighbour`: that is a master of its own lab.
    pub role: Role,
    /// Its name in the roster. Empty if the machine is not set up.
    pub name: String,
    /// The account, which is the owner of the jobs that are submitted on a master.
    pub user: String,
    /// The id of the master that has invited it, which a worker and commands prefer.
    pub inviter: String,
    /// False after `node down`.
    pub is_up: bool,
    /// The options that were given for each node, and for `up` itself.
    pub master: Values,
    pub worker: Values,
    pub own: Values,
    /// The program, and its size and time, so that typing `up` after an upgrade restarts the nodes.
    pub program: PathBuf,
    pub build: String,
    /// Variables of the terminal that the nodes would lack after a reboot.
    pub environment: SortedMap<String, String>,
    /// The variables that the owner has named with `--env`, and how often the owner has changed them.
    #[serde(default)]
    pub named_variables: Vec<String>,
    #[serde(default)]
    pub variable_edits: u64,
    /// Whether jobs get only the stored variables. On a machine that release 0.3.0 has set up, they may need others.
    #[serde(default)]
    pub withholds_variables: bool,
    /// The umask of jobs, taken from the terminal of `up`. `None` in a file from release 0.3.0.
    pub umask: Option<u16>,
    /// `None` unless it has ever had `--slurm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slurm: Option<crate::slurm::Site>,
}

impl Stored for Machine {
    const FILE: &str = "machine.json";
}

fn value<T: std::str::FromStr>(values: &Values, name: &str) -> Option<T> {
    values.get(name)?.last()?.parse().ok()
}

impl Machine {
    pub fn exists(&self) -> bool {
        !self.name.is_empty()
    }

    /// The nodes that it runs, in the order of their start.
    pub fn nodes(&self) -> &'static [Role] {
        match self.role {
            Role::Master if self.most_allocations().is_some() => &[Role::Master],
            Role::Worker if self.most_allocations().is_some() => &[],
            Role::Master => &[Role::Master, Role::Worker],
            Role::Worker => &[Role::Worker],
            Role::Client | Role::Neighbour => &[],
        }
    }

    /// What stays when it leaves its lab: the owner's terms, which belong to the machine.
    pub fn without_lab(&self) -> Machine {
        let mut worker = self.worker.clone();
        // In the next lab, another circle may have that name.
        worker.remove("trust-circle");
        Machine { worker, ..Machine::default() }
    }

    /// The value of `--slurm`, if this is a login node.
    pub fn most_allocations(&self) -> Option<usize> {
        value(&self.own, "slurm")
    }

    pub(crate) fn worker_option<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        value(&self.worker, name)
    }

    pub fn wants_autostart(&self) -> bool {
        value(&self.own, "autostart").unwrap_or(true)
    }

    pub fn confines(&self) -> bool {
        value(&self.worker, "confine").unwrap_or(false)
    }

    pub fn has_program_of(&self, other: &Machine) -> bool {
        self.program == other.program && self.build == other.build
    }

    /// The name that its owner has chosen, or else that in the roster.
    pub fn shown_name(&self) -> String {
        value(&self.own, "name").unwrap_or_else(|| self.name.clone())
    }

    /// The directory below which a node has its state.
    pub fn data_dir(&self, home: &Home, node: Role) -> PathBuf {
        value(&self.own, "data-dir").unwrap_or_else(|| home.0.clone()).join(node.as_str())
    }

    /// The state of a node, if it has any. By itself a node would not find that after a change of its port or name.
    pub fn state(&self, home: &Home, node: Role) -> Option<PathBuf> {
        let entries = self.data_dir(home, node).read_dir().ok()?.flatten();
        entries.map(|entry| entry.path()).filter(|dir| dir.join("identity.json").exists()).min()
    }

    /// Where its master listens.
    pub fn bind(&self) -> SocketAddr {
        let ip = value(&self.master, "host").map_or(Ipv4Addr::UNSPECIFIED.into(), |host: BindHost| host.0);
        SocketAddr::new(ip, value(&self.master, "port").unwrap_or(9101))
    }

    /// Where programs on this machine reach its master.
    pub fn local_address(&self) -> Address {
        let mut socket = self.bind();
        if socket.ip().is_unspecified() {
            socket.set_ip(if socket.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        Address::of(socket)
    }

    /// Where other machines may reach its master, the best first. There is at least one.
    pub fn addresses(&self) -> Vec<Address> {
        let bind = self.bind();
        let at = |host| Address { host, port: bind.port() };
        let told = value::<Advertise>(&self.master, "advertise");
        let mut all = Vec::from_iter(told.map(|it| Address { host: it.host, port: it.port.unwrap_or(bind.port()) }));
        let ips = if bind.ip().is_unspecified() { interfaces(bind.is_ipv6()) } else { Vec::new() };
        if ips.is_empty() {
            all.push(self.local_address());
        } else {
            let name = sysinfo::System::host_name().and_then(|name| name.parse::<Host>().ok());
            all.extend(name.filter(|name| server_name(name).is_ok()).map(at).filter(|it| !it.is_loopback()));
            all.extend(ips.into_iter().map(Host::Ip).map(at));
        }
        all.truncate(MAX_ADDRESSES);
        all
    }

    /// The masters that its worker and its commands use, the preferred one first.
    pub fn masters(&self, home: &Home) -> Outcome<Vec<String>> {
        let own = (self.role == Role::Master).then(|| self.local_address().to_string());
        Ok(own.into_iter().chain(current_card(home, self.role)?.addresses(&self.inviter)).collect())
    }

    /// Who owns the jobs that are submitted here.
    pub fn person(&self) -> &str {
        if self.role == Role::Master && parse_name(&self.user).is_ok() { &self.user } else { &self.name }
    }

    /// Whether its terms cover the jobs of the other people in the lab.
    pub fn is_desktop(&self) -> bool {
        value(&self.worker, "desktop").unwrap_or(self.worker.contains_key("owner"))
    }

    /// The options that were given for a node, over the defaults of a lab.
    pub fn chosen(&self, node: Role) -> Vec<String> {
        let is_master = node == Role::Master;
        let name = if node == self.role { self.shown_name() } else { format!("{}-worker", self.shown_name()) };
        let mut all = if is_master { self.master.clone() } else { self.worker.clone() };
        if !is_master && self.is_desktop() {
            all.entry("owner".to_owned()).or_default().push(self.person().to_owned());
        }
        let defaults: &[_] = if is_master { &MASTER_DEFAULTS } else { &[("allow-exec", "true")] };
        for (option, default) in defaults.iter().chain(&[("name", name.as_str()), ("output", "none")]) {
            all.entry((*option).to_owned()).or_insert(vec![(*default).to_owned()]);
        }
        all.iter().flat_map(|(option, values)| values.iter().map(move |value| format!("--{option}={value}"))).collect()
    }

    /// Names all that a node must follow. Without `--env`, a supervisor of release 0.3.0 computes the same.
    pub(crate) fn revision(&self, home: &Home, node: Role) -> Outcome<String> {
        let own_master = (self.role == Role::Master).then(|| self.bind());
        let parts = (own_master, &self.program, &self.build, self.chosen(node), self.data_dir(home, node));
        let mut text = serde_json::to_string(&parts)?;
        if node == Role::Worker && self.variable_edits > 0 {
            text += &self.variable_edits.to_string();
        }
        if node == Role::Master {
            let is_followed =
                |name: &String| mutirao_service::locale::is_sent(name) && self.named_variables.contains(name);
            let followed = self.environment.iter().filter(|(name, _)| is_followed(name));
            text.extend(followed.map(|(name, value)| format!(" {name}={value}")));
        }
        Ok(mutirao_auth::fingerprint(text.as_bytes()))
    }

    /// All arguments of a node, beginning with its command.
    pub(crate) fn arguments(&self, home: &Home, node: Role) -> Outcome<Vec<String>> {
        let path = |name: &str| home.path(name).display().to_string();
        let masters = self.masters(home)?.into_iter();
        let mut options = if node == Role::Master { master_options(path) } else { worker_options(path) };
        match node {
            Role::Master => options.extend(masters.skip(1).map(|peer| ("peer", peer))),
            _ => options.extend(masters.map(|master| ("master", master))),
        }
        let local = if node == Role::Worker { crate::local_disk::place(home, self) } else { None };
        let state = local.or_else(|| self.state(home, node)).unwrap_or_else(|| self.data_dir(home, node));
        options.push(("data-dir", state.display().to_string()));
        let options = options.into_iter().map(|(option, value)| format!("--{option}={value}"));
        Ok([node.as_str().to_owned()].into_iter().chain(self.chosen(node)).chain(options).collect())
    }
}

/// The IP addresses of this machine that others could call.
pub(crate) fn interfaces(with_ipv6: bool) -> Vec<IpAddr> {
    let mut found = Vec::new();
    // `sysinfo` lists /sys, which may show the interfaces of another network namespace.
    for interface in if_addrs::get_if_addrs().unwrap_or_default() {
        found.push((BRIDGES.iter().any(|beginning| interface.name.starts_with(beginning)), interface.ip()));
    }
    found.retain(|(_, ip)| match ip {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => with_ipv6 && !ip.is_loopback() && !ip.is_unicast_link_local(),
    });
    found.order_by_key(|entry| *entry);
    found.into_iter().map(|(_, ip)| ip).collect()
}
