//! Simulates machines with network namespaces, connected by veth pairs ("cables"). Requires root, `ip`, `ss` and `nft`.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::panic::resume_unwind;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The name of the veth interface on each machine.
const CABLE: &str = "cable";

/// The port that nodes listen on. Each namespace has its own ports, so it need not be free on the host.
pub(crate) const PORT: u16 = 9101;

/// A machine: a network namespace with a loopback interface and one end of a veth cable. Dropping it deletes the
/// namespace and its fault rules.
pub(crate) struct NetnsMachine {
    name: String,
    namespace: File,
    /// The machine's IPv4 address on the cable.
    pub(crate) ip: String,
}

/// A TCP connection on a machine's veth interface, as listed by `ss`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KernelTcpEntry {
    /// `ESTAB`, `FIN-WAIT-1`, ...
    pub(crate) state: String,
    /// The local address.
    pub(crate) local: String,
    /// The remote address.
    pub(crate) remote: String,
}

/// Creates two machines joined by a cable.
pub(crate) fn two_machines() -> (NetnsMachine, NetnsMachine) {
    let lab = next_lab();
    let machine = |side: u8| NetnsMachine::new(format!("mutirao-{}-{lab}-{side}", std::process::id()), lab, side);
    let left = machine(1);
    let right = machine(2);
    let ends = ["type", "veth", "peer", "name", CABLE, "netns", &right.name];
    run("ip", &[&["-n", &left.name, "link", "add", CABLE][..], &ends].concat());
    left.plug_in();
    right.plug_in();
    (left, right)
}

/// A bridge that joins the cables of several machines. Dropping it deletes the bridge.
pub(crate) struct Switch {
    name: String,
    _cores: CoreReservation,
}

/// Whether a test network shares the host's CPU cores with other tests.
enum CoreReservation {
    Shared {
        _guard: RwLockReadGuard<'static, ()>,
    },
    Exclusive {
        _guard: RwLockWriteGuard<'static, ()>,
    },
    /// Another switch of the same test holds the lock. Taking it again could wait for ever behind a test that wants all
    /// cores.
    HeldByOtherSwitch,
}

static CORES: RwLock<()> = RwLock::new(());

/// The name of the bridge interface in a switch's namespace.
const BRIDGE: &str = "bridge";

/// Creates `count` machines, each with a cable to one switch.
pub(crate) fn machines(count: usize) -> (Switch, Vec<NetnsMachine>) {
    lab(count, CoreReservation::Shared { _guard: CORES.read().unwrap_or_else(PoisonError::into_inner) })
}

/// Like [`machines`], but excludes all other switches, because hundreds of processes would starve the nodes of other
/// tests.
pub(crate) fn machines_alone(count: usize) -> (Switch, Vec<NetnsMachine>) {
    lab(count, CoreReservation::Exclusive { _guard: CORES.write().unwrap_or_else(PoisonError::into_inner) })
}

/// Like [`machines`], but creates two separate networks.
pub(crate) fn two_labs([first, second]: [usize; 2]) -> [(Switch, Vec<NetnsMachine>); 2] {
    [machines(first), lab(second, CoreReservation::HeldByOtherSwitch)]
}

fn lab(count: usize, cores: CoreReservation) -> (Switch, Vec<NetnsMachine>) {
    let lab = next_lab();
    let switch = Switch { name: format!("mutirao-{}-{lab}-switch", std::process::id()), _cores: cores };
    run("ip", &["netns", "add", &switch.name]);
    run("ip", &["-n", &switch.name, "link", "add", BRIDGE, "type", "bridge"]);
    run("ip", &["-n", &switch.name, "link", "set", BRIDGE, "up"]);
    let machine = |side: u8| {
        let machine = NetnsMachine::new(format!("mutirao-{}-{lab}-{side}", std::process::id()), lab, side);
        let port = format!("port{side}");
        let ends = ["type", "veth", "peer", "name", &port, "netns", &switch.name];
        run("ip", &[&["-n", &machine.name, "link", "add", CABLE][..], &ends].concat());
        run("ip", &["-n", &switch.name, "link", "set", &port, "master", BRIDGE, "up"]);
        machine.plug_in();
        machine
    };
    let count = u8::try_from(count).expect("a few machines");
    let machines = (1..=count).map(machine).collect();
    (switch, machines)
}

impl Drop for Switch {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "delete", &self.name]).status();
    }
}

/// Allocates the subnet number of a new test network.
fn next_lab() -> u8 {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl NetnsMachine {
    fn new(name: String, lab: u8, side: u8) -> NetnsMachine {
        run("ip", &["netns", "add", &name]);
        let namespace = File::open(format!("/run/netns/{name}")).expect("ip has made the namespace");
        NetnsMachine { name, namespace, ip: format!("10.77.{lab}.{side}") }
    }

    /// Assigns the machine's IP address, and brings its interfaces up.
    fn plug_in(&self) {
        self.ip(&["address", "add", &format!("{}/24", self.ip), "dev", CABLE]);
        self.ip(&["link", "set", "lo", "up"]);
        self.ip(&["link", "set", CABLE, "up"]);
    }

    /// Changes the machine's address, as a DHCP server may do overnight.
    pub(crate) fn renumber(&mut self, ip: String) {
        self.ip(&["address", "flush", "dev", CABLE]);
        self.ip = ip;
        self.plug_in();
    }

    /// The node address on this machine, of the form `10.77.N.M:9101`.
    pub(crate) fn address(&self) -> String {
        format!("{}:{PORT}", self.ip)
    }

    /// Runs `action` in this machine's namespace, including the sockets that it opens and the processes that it starts.
    pub(crate) fn within<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let thread = scope.spawn(|| {
                move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("root may enter a namespace");
                action()
            });
            thread.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Applies an nftables rule to all incoming traffic on the veth interface, until [`NetnsMachine::heal`] is called.
    pub(crate) fn add_input_rule(&self, rule: &str) {
        let chain = format!("type filter hook input priority 0\niifname != \"{CABLE}\" accept\n{rule}");
        self.nft(&format!("table inet faults {{\nchain input {{\n{chain}\n}}\n}}\n"));
    }

    /// Makes this machine the NAT router of a lab, with a second cable to `outside`. Only `caller` may open connections
    /// through it, and only to the node port there. They appear to come from the router, and `outside` has no route
    /// into the lab.
    pub(crate) fn route_with_nat(&self, caller: &NetnsMachine, outside: &NetnsMachine) {
        self.route_with_nat_to(caller, outside, &[]);
    }

    /// Like [`NetnsMachine::route_with_nat`], but `outside` also forwards connections to the `further` machines on its
    /// switch.
    pub(crate) fn route_with_nat_to(&self, caller: &NetnsMachine, outside: &NetnsMachine, further: &[NetnsMachine]) {
        let mut targets = outside.ip.clone();
        for machine in further {
            outside.forward();
            machine.ip(&["route", "add", "192.0.2.0/24", "via", &outside.ip]);
            targets += &format!(", {}", machine.ip);
        }
        self.ip(&["link", "add", "wan", "type", "veth", "peer", "name", "wan", "netns", &outside.name]);
        for (machine, address) in [(self, "192.0.2.1/24"), (outside, "192.0.2.2/24")] {
            machine.ip(&["address", "add", address, "dev", "wan"]);
            machine.ip(&["link", "set", "wan", "up"]);
        }
        self.ip(&["route", "add", "default", "via", "192.0.2.2"]);
        caller.ip(&["route", "add", "default", "via", &self.ip]);
        self.forward();
        let allowed = format!("ip saddr {} ip daddr {{ {targets} }} tcp dport {PORT}", caller.ip);
        self.nft(&format!(
            "table ip router {{
                chain input {{ type filter hook input priority 0; policy drop; }}
                chain forward {{
                    type filter hook forward priority 0; policy drop; ct state established accept; {allowed} accept
                }}
                chain out {{ type nat hook postrouting priority 100; oifname wan masquerade; }}
            }}\n"
        ));
    }

    fn forward(&self) {
        self.within(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")).expect("root may turn on forwarding");
    }

    /// Removes the fault rule.
    pub(crate) fn heal(&self) {
        self.nft("delete table inet faults\n");
    }

    /// The number of packets matched by the nftables rule that has a `counter`.
    pub(crate) fn packet_count(&self) -> u64 {
        let rules = self.within(|| run("nft", &["list", "ruleset"]));
        let count = rules.split_once("counter packets ").and_then(|(_, rest)| rest.split_whitespace().next());
        count.and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("no counter in {rules}"))
    }

    /// Takes the machine's network interface down, or brings it up again.
    pub(crate) fn set_link(&self, up: bool) {
        self.ip(&["link", "set", CABLE, if up { "up" } else { "down" }]);
    }

    /// The machine's TCP connections over the cable, except listeners and those in TIME-WAIT.
    pub(crate) fn connections(&self) -> Vec<KernelTcpEntry> {
        let listed = self.within(|| run("ss", &["-Htan", "src", &self.ip]));
        let fields = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [state, _, _, local, remote, ..] = fields[..] else { panic!("not a line of ss: `{line}`") };
            KernelTcpEntry { state: state.to_owned(), local: local.to_owned(), remote: remote.to_owned() }
        };
        let is_inactive = |tcp: &KernelTcpEntry| ["LISTEN", "TIME-WAIT"].contains(&tcp.state.as_str());
        let mut found: Vec<KernelTcpEntry> =
            listed.lines().map(fields).filter(|tcp| !is_inactive(tcp) && tcp.local != tcp.remote).collect();
        found.sort();
        found
    }

    fn ip(&self, args: &[&str]) {
        run("ip", &[&["-n", &self.name][..], args].concat());
    }

    fn nft(&self, script: &str) {
        self.within(|| {
            let child = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn();
            let mut child = child.unwrap_or_else(|error| panic!("starting nft: {error}"));
            let mut input = child.stdin.take().expect("the input is piped");
            input.write_all(script.as_bytes()).expect("nft reads its script");
            drop(input);
            let status = child.wait().expect("a child can be waited for");
            assert!(status.success(), "nft does not take `{script}`: {status}");
        });
    }
}

impl Drop for NetnsMachine {
    fn drop(&mut self) {
        // A veth pair is deleted together with either of its ends.
        let _ = Command::new("ip").args(["netns", "delete", &self.name]).status();
    }
}

/// Runs a program to completion and returns its standard output. Panics if it fails.
fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("starting {program}: {error}"));
    let failure = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {failure}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
