//! Checks linearizability under network faults between nodes on separate machines: two-way and one-way cuts, partial
//! partitions and unplugged cables.

use std::io;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::history::clients::ClusterAccess;
use crate::history::seed::{HistoryRng, seed};
use crate::history::{run, size};
use crate::support::netns::{NetnsMachine, PORT, Switch, machines};
use crate::support::timeouts::QUICK;
use crate::support::wait::sleep;
use crate::support::{LineClient, NodeProcess, wait_until};

/// Nodes on their own machines. The field order matters: the nodes must be dropped before their machines.
struct NetnsGroup {
    nodes: Vec<NodeProcess>,
    machines: Vec<NetnsMachine>,
    _switch: Switch,
    _state: TempDir,
}

impl NetnsGroup {
    /// Starts `count` masters, and waits until all are voters.
    fn started(count: usize) -> NetnsGroup {
        let (switch, machines) = machines(count);
        let state = tempfile::tempdir().expect("a directory");
        let start = |(nth, machine): (usize, &NetnsMachine)| {
            let name = format!("m{nth}");
            let own = machine.address();
            let directory = state.path().join(&name).display().to_string();
            let options =
                ["--name", &name, "--data-dir", &directory, "--host", "0.0.0.0", "--insecure", "--advertise", &own];
            let peers: Vec<String> = machines.iter().map(NetnsMachine::address).filter(|peer| *peer != own).collect();
            let peers: Vec<&str> = peers.iter().flat_map(|peer| ["--peer", peer.as_str()]).collect();
            machine.within(|| NodeProcess::start_on(PORT, &[&options[..], &peers[..], &QUICK[..]].concat()))
        };
        let nodes: Vec<NodeProcess> = machines.iter().enumerate().map(start).collect();
        let lab = NetnsGroup { nodes, machines, _switch: switch, _state: state };
        wait_until("all to vote", || {
            (0..count).all(|nth| lab.ask(nth)["VOTERS"].as_array().is_some_and(|voters| voters.len() == count))
        });
        lab
    }

    fn ask(&self, nth: usize) -> serde_json::Value {
        self.machines[nth].within(|| self.nodes[nth].ask(r#"{"TASK":"ELECT"}"#))
    }

    /// The leader's index, according to the first node that knows one.
    fn leader(&self) -> Option<usize> {
        let name = |nth| self.ask(nth)["LEADER_NAME"].as_str().and_then(|name| name.strip_prefix('m')?.parse().ok());
        (0..self.nodes.len()).find_map(name)
    }

    /// The nftables rule that drops all packets from machine `sender`.
    fn rule(&self, sender: usize) -> String {
        format!("ip saddr {} drop\n", self.machines[sender].ip)
    }

    /// Injects one random fault and heals it again. Returns its description.
    fn fault(&self, rng: &mut HistoryRng) -> String {
        let count = self.nodes.len();
        let victim = if rng.chance(60) { self.leader().unwrap_or(0) } else { rng.below(count) };
        let other = (victim + 1 + rng.below(count - 1)) % count;
        let others = || (0..count).filter(|nth| *nth != victim);
        let lasts = rng.millis(100, 2500);
        // The blocked directions, as (receiver, sender).
        let mut blocked: Vec<(usize, usize)> = Vec::new();
        let words = match rng.below(8) {
            0 | 1 => {
                others().for_each(|nth| blocked.extend([(victim, nth), (nth, victim)]));
                format!("m{victim} is cut off")
            }
            2 => {
                others().for_each(|nth| blocked.push((victim, nth)));
                format!("m{victim} hears nobody")
            }
            3 => {
                others().for_each(|nth| blocked.push((nth, victim)));
                format!("nobody hears m{victim}")
            }
            4 => {
                blocked.extend([(victim, other), (other, victim)]);
                format!("m{victim} and m{other} do not hear each other")
            }
            5 => {
                blocked.push((victim, other));
                format!("m{victim} does not hear m{other}")
            }
            6 => {
                // Cut the victim off from all nodes but one, which still reaches everybody.
                for one in others().filter(|nth| *nth != other) {
                    blocked.extend([(victim, one), (one, victim)]);
                }
                format!("m{victim} and the others meet in m{other} alone")
            }
            _ => {
                self.machines[victim].set_link(false);
                format!("m{victim} is unplugged")
            }
        };
        let stopped = rng.chance(20).then_some(other);
        for nth in 0..count {
            let rules: String =
                blocked.iter().filter(|(who, _)| *who == nth).map(|(_, sender)| self.rule(*sender)).collect();
            if !rules.is_empty() {
                self.machines[nth].add_input_rule(&rules);
            }
        }
        if let Some(nth) = stopped {
            self.nodes[nth].process.signal(Signal::STOP);
        }
        sleep(lasts);
        if let Some(nth) = stopped {
            self.nodes[nth].process.signal(Signal::CONT);
        }
        if blocked.is_empty() {
            self.machines[victim].set_link(true);
        }
        for nth in (0..count).filter(|nth| blocked.iter().any(|(who, _)| who == nth)) {
            self.machines[nth].heal();
        }
        sleep(rng.millis(0, 1500));
        let and = stopped.map_or(String::new(), |nth| format!(", m{nth} stopped"));
        format!("{words}{and} for {lasts:?}")
    }
}

impl ClusterAccess for NetnsGroup {
    fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Connects from the node's own machine, so that clients reach it whatever is cut.
    fn open(&self, nth: usize) -> io::Result<LineClient> {
        self.machines[nth].within(|| LineClient::connect(PORT))
    }
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run histories"]
fn what_is_agreed_on_is_linearizable_while_the_network_is_cut() {
    let (lasts, nodes) = size(25, 5);
    let seed = seed();
    let lab = NetnsGroup::started(nodes);
    run(&lab, seed, lasts, |rng| lab.fault(rng));
}
