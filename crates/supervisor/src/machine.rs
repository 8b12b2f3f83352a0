//! This machine's role in its lab, the options set by its owner, and the node command lines derived from them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{env, io};

use mutirao_cli_support::option_types::{AdvertiseArg, BindHost, ByteSizeArg};
use mutirao_lab::LabResult;
use mutirao_lab::home::{LabFile, LabHome};
use mutirao_lab::profile::MAX_ADDRESSES;
use mutirao_lab::renewal::current_profile;
use mutirao_lab::roster::{MemberRole, parse_name};
use mutirao_process::sandbox::SandboxSupport;
use mutirao_transport::tls::server_name;
use mutirao_wire::doctor::DEFAULT_CACHE_BYTES;
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{Address, Host};
use serde::{Deserialize, Serialize};

use crate::credential_options::{master_options, worker_options};

/// Option values, keyed by long option name.
pub type OptionValues = BTreeMap<String, Vec<String>>;

const MASTER_DEFAULTS: [(&str, &str); 3] = [("host", "0.0.0.0"), ("job-timeout", "none"), ("keep-for", "30d")];

/// An option and its value, which is stored with each new master. As one of the defaults above, it would also change
/// masters that are already set up.
pub const NEW_MASTER_OPTION: (&str, &str) = ("max-file-bytes", "1T");

/// Name prefixes of container and virtual machine bridge interfaces, whose addresses are listed last.
const BRIDGE_PREFIXES: [&str; 6] = ["docker", "br-", "virbr", "lxc", "cni", "podman"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineConfig {
    /// The machine's role in its own lab. It is never `Neighbour`, which is only how other labs see a master.
    pub role: MemberRole,
    /// The machine's name in the roster. Empty if the machine is not set up.
    pub name: String,
    /// The account name. On a master, it is the owner of the jobs submitted there.
    pub user: String,
    /// The sandboxed user as whom this machine submits jobs, if it joined with a plain invitation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_user: Option<String>,
    /// The id of the master that invited this machine. The worker and commands prefer that master.
    pub inviter: String,
    /// False after `mutirao down`.
    pub is_up: bool,
    /// `master` and `worker` hold the options that were given for those nodes, and `up_options` those for `mutirao up`
    /// itself.
    pub master: OptionValues,
    pub worker: OptionValues,
    #[serde(rename = "own")]
    pub up_options: OptionValues,
    /// `program` is the executable's path, and `build` its size and modification time. They are stored so that running
    /// `up` after an upgrade restarts the nodes.
    pub program: PathBuf,
    pub build: String,
    /// Environment variables captured from the terminal, which the nodes would otherwise lack after a reboot.
    pub environment: BTreeMap<String, String>,
    /// The names of the variables given with `--env`. `variable_edits` counts how many times the owner has changed
    /// them.
    #[serde(default)]
    pub named_variables: Vec<String>,
    #[serde(default)]
    pub variable_edits: u64,
    /// The Python versions that `up` has seen. `python_additions` counts how many times it has found a new one. A
    /// worker looks for Python installations only when it starts, so it is restarted when a new version appears.
    #[serde(default)]
    pub pythons: Vec<String>,
    #[serde(default)]
    pub python_additions: u64,
    /// Whether jobs get only the variables in `environment`. False if the stored file does not say so, because that
    /// machine's jobs may rely on inheriting other variables.
    #[serde(rename = "withholds_variables", default)]
    pub only_stored_variables: bool,
    /// The umask of jobs, taken from the terminal of `up`. If the stored file has none, the next `up` adds it.
    pub umask: Option<u16>,
    /// The Slurm settings. `None` if the machine has never been started with `--slurm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slurm: Option<crate::slurm::SlurmSite>,
}

impl LabFile for MachineConfig {
    const FILE: &str = "machine.json";

    /// Format 2 has the same keys. Format 1 is written, because a worker that is being upgraded must be able to read
    /// this file in order to restart.
    const NEWEST_FORMAT: u64 = 2;
}

fn value<T: std::str::FromStr>(values: &OptionValues, name: &str) -> Option<T> {
    values.get(name)?.last()?.parse().ok()
}

/// The value of [`MachineConfig::build`] for an executable.
fn build_of(program: &Path) -> io::Result<String> {
    let (size, modified) = mutirao_os::FileStamp::at(program)?.size_and_time();
    Ok(format_stable("% %", &[&size, &modified.duration_since(UNIX_EPOCH).ok()]).0)
}

impl MachineConfig {
    pub fn exists(&self) -> bool {
        !self.name.is_empty()
    }

    /// The nodes that this machine runs, in start order.
    pub fn nodes(&self) -> &'static [MemberRole] {
        match self.role {
            MemberRole::Master if self.max_allocations().is_some() => &[MemberRole::Master],
            MemberRole::Worker if self.max_allocations().is_some() => &[],
            MemberRole::Master => &[MemberRole::Master, MemberRole::Worker],
            MemberRole::Worker => &[MemberRole::Worker],
            MemberRole::Client | MemberRole::User | MemberRole::Neighbour => &[],
        }
    }

    /// The configuration that remains after leaving the lab: the owner's worker options, which belong to the machine.
    pub fn without_lab(&self) -> MachineConfig {
        let mut worker = self.worker.clone();
        // Drop the trusted circles, because their names may refer to different circles in the next lab.
        worker.remove("trust-circle");
        MachineConfig { worker, ..MachineConfig::default() }
    }

    /// The value of `--slurm`, if this is a login node.
    pub fn max_allocations(&self) -> Option<usize> {
        value(&self.up_options, "slurm")
    }

    pub(crate) fn worker_option<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        value(&self.worker, name)
    }

    pub fn wants_autostart(&self) -> bool {
        value(&self.up_options, "autostart").unwrap_or(true)
    }

    pub fn uses_sandbox(&self) -> bool {
        value(&self.worker, "confine").unwrap_or(false)
    }

    /// Makes the nodes use the executable of this process.
    pub fn use_current_executable(&mut self) -> io::Result<()> {
        self.program = env::current_exe()?;
        self.build = build_of(&self.program)?;
        Ok(())
    }

    /// Whether the last `up` was run with the file that is now at `program`.
    pub fn runs(&self, program: &Path) -> bool {
        self.program == program && build_of(program).is_ok_and(|build| build == self.build)
    }

    pub fn has_same_executable(&self, other: &MachineConfig) -> bool {
        self.program == other.program && self.build == other.build
    }

    /// The name chosen by the machine's owner, or else its name in the roster.
    pub fn display_name(&self) -> String {
        value(&self.up_options, "name").unwrap_or_else(|| self.name.clone())
    }

    /// The parent of a node's state directory.
    pub fn data_dir(&self, home: &LabHome, node: MemberRole) -> PathBuf {
        value(&self.up_options, "data-dir").unwrap_or_else(|| home.0.clone()).join(node.as_str())
    }

    /// Finds a node's existing state directory, whatever port or node name it was created for. The node would not find
    /// it by itself after its port or name has changed.
    pub fn state_dir(&self, home: &LabHome, node: MemberRole) -> Option<PathBuf> {
        let entries = self.data_dir(home, node).read_dir().ok()?.flatten();
        entries.map(|entry| entry.path()).filter(|dir| dir.join("identity.json").exists()).min()
    }

    /// The address on which this machine's master listens.
    pub fn bind(&self) -> SocketAddr {
        let ip = value(&self.master, "host").map_or(Ipv4Addr::UNSPECIFIED.into(), |host: BindHost| host.0);
        SocketAddr::new(ip, value(&self.master, "port").unwrap_or(9101))
    }

    pub(crate) fn set_port(&mut self, port: u16) {
        self.master.insert("port".to_owned(), vec![port.to_string()]);
    }

    /// The address that local programs use to reach this machine's master.
    pub fn local_address(&self) -> Address {
        let mut socket = self.bind();
        if socket.ip().is_unspecified() {
            socket.set_ip(if socket.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        Address::of(socket)
    }

    /// The addresses at which other machines may reach this machine's master, best first. There is at least one.
    pub fn addresses(&self) -> Vec<Address> {
        let bind = self.bind();
        let at = |host| Address { host, port: bind.port() };
        let advertised = value::<AdvertiseArg>(&self.master, "advertise");
        let mut all =
            Vec::from_iter(advertised.map(|it| Address { host: it.host, port: it.port.unwrap_or(bind.port()) }));
        let ips = if bind.ip().is_unspecified() { interfaces(bind.is_ipv6()) } else { Vec::new() };
        if ips.is_empty() {
            all.push(self.local_address());
        } else {
            let name = sysinfo::System::host_name().ok().and_then(|name| name.parse::<Host>().ok());
            all.extend(name.filter(|name| server_name(name).is_ok()).map(at).filter(|it| !it.is_loopback()));
            all.extend(ips.into_iter().map(Host::Ip).map(at));
        }
        all.truncate(MAX_ADDRESSES);
        all
    }

    /// The masters that this machine's worker and commands use, the preferred one first.
    pub fn masters(&self, home: &LabHome) -> LabResult<Vec<String>> {
        let own = (self.role == MemberRole::Master).then(|| self.local_address().to_string());
        Ok(own.into_iter().chain(current_profile(home, self.role)?.addresses(&self.inviter)).collect())
    }

    /// The user who owns the jobs submitted on this machine.
    pub fn job_owner(&self) -> &str {
        if self.role == MemberRole::Master && parse_name(&self.user).is_ok() {
            &self.user
        } else {
            self.machine_user.as_ref().unwrap_or(&self.name)
        }
    }

    /// Whether the machine's lending policy also applies to the jobs of other users in the lab.
    pub fn is_desktop(&self) -> bool {
        value(&self.worker, "desktop").unwrap_or(self.worker.contains_key("owner"))
    }

    /// The options given for a node, merged with a lab's defaults.
    pub fn node_options(&self, node: MemberRole) -> Vec<String> {
        let is_master = node == MemberRole::Master;
        let name = if node == self.role { self.display_name() } else { format!("{}-worker", self.display_name()) };
        let mut all = if is_master { self.master.clone() } else { self.worker.clone() };
        if !is_master && self.is_desktop() {
            all.entry("owner".to_owned()).or_default().push(self.job_owner().to_owned());
        }
        let defaults: &[_] = if is_master { &MASTER_DEFAULTS } else { &[("allow-exec", "true")] };
        for (option, default) in defaults.iter().chain(&[("name", name.as_str()), ("output", "none")]) {
            all.entry((*option).to_owned()).or_insert(vec![(*default).to_owned()]);
        }
        all.iter().flat_map(|(option, values)| values.iter().map(move |value| format!("--{option}={value}"))).collect()
    }

    /// Records the Python versions that this machine has now.
    pub fn look_for_pythons(&mut self, is_worker_running: bool) {
        let mut new = mutirao_service::pythons::names();
        new.retain(|name| !self.pythons.contains(name));
        self.python_additions += u64::from(is_worker_running && !new.is_empty());
        self.pythons.extend(new);
    }

    /// A hash of all the configuration that a node must apply.
    pub(crate) fn revision(&self, home: &LabHome, node: MemberRole) -> LabResult<String> {
        let own_master = (self.role == MemberRole::Master).then(|| self.bind());
        let parts = (own_master, &self.program, &self.build, self.node_options(node), self.data_dir(home, node));
        let mut text = serde_json::to_string(&parts)?;
        text += self.machine_user.as_deref().unwrap_or_default();
        if node == MemberRole::Worker && self.variable_edits > 0 {
            text += &self.variable_edits.to_string();
        }
        if node == MemberRole::Worker && self.python_additions > 0 {
            text += &format!(" {} Pythons", self.python_additions);
        }
        if node == MemberRole::Master {
            let is_forwarded = |name: &String| {
                mutirao_service::locale::is_locale_variable(name) && self.named_variables.contains(name)
            };
            let forwarded = self.environment.iter().filter(|(name, _)| is_forwarded(name));
            text.extend(forwarded.map(|(name, value)| format!(" {name}={value}")));
        }
        Ok(mutirao_auth::fingerprint(text.as_bytes()))
    }

    /// A node's full argument list, starting with the subcommand.
    pub(crate) fn arguments(&self, home: &LabHome, node: MemberRole) -> LabResult<Vec<String>> {
        let path = |name: &str| home.path(name).display().to_string();
        let masters = self.masters(home)?.into_iter();
        let mut options = if node == MemberRole::Master { master_options(path) } else { worker_options(path) };
        match node {
            MemberRole::Master => options.extend(masters.skip(1).map(|peer| ("peer", peer))),
            _ => options.extend(masters.map(|master| ("master", master))),
        }
        let local = if node == MemberRole::Worker { crate::local_disk::state_dir(home, self) } else { None };
        let state = local.or_else(|| self.state_dir(home, node)).unwrap_or_else(|| self.data_dir(home, node));
        options.push(("data-dir", state.display().to_string()));
        let options = options.into_iter().map(|(option, value)| format!("--{option}={value}"));
        Ok([node.as_str().to_owned()].into_iter().chain(self.node_options(node)).chain(options).collect())
    }
}

/// The size limit of the user's cache of packages, which is that of this machine's worker.
pub fn cache_limit() -> u64 {
    let machine: MachineConfig = LabHome::find().and_then(|home| home.load()).unwrap_or_default();
    machine.worker_option("max-cache-bytes").map_or(DEFAULT_CACHE_BYTES, |ByteSizeArg(bytes)| bytes)
}

/// Probes which sandboxing features would be available to a worker run by the current OS user.
pub fn sandbox() -> SandboxSupport {
    SandboxSupport::probe(LabHome::find().ok().map(|home| home.0).as_slice())
}

/// The IP addresses of this machine that other machines could connect to.
pub(crate) fn interfaces(with_ipv6: bool) -> Vec<IpAddr> {
    let mut found = Vec::new();
    // Don't use `sysinfo` here: it reads /sys, which may show the interfaces of another network namespace.
    for interface in if_addrs::get_if_addrs().unwrap_or_default() {
        found.push((BRIDGE_PREFIXES.iter().any(|prefix| interface.name.starts_with(prefix)), interface.ip()));
    }
    found.retain(|(_, ip)| match ip {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => with_ipv6 && !ip.is_loopback() && !ip.is_unicast_link_local(),
    });
    found.sort_by_key(|entry| *entry);
    found.into_iter().map(|(_, ip)| ip).collect()
}
