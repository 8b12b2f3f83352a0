//! Tests failure detection between two machines under network faults: two-way and one-way partitions, an unplugged
//! cable, connection resets and packet loss.
//!
//! TIMEOUT must not come early, but it may come late: a node does not count the time for which it was starved. The
//! core's tests check the exact time, and `tests/slow/time_limits.rs` checks it on an idle machine.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::netns::{KernelTcpEntry, NetnsMachine, PORT, two_machines};
use crate::support::wait::wait_ok;
use crate::support::{NodeProcess, wait_until, watch};

const INTERVAL: Duration = Duration::from_millis(500);

/// The nftables rule that drops all packets.
const DROP: &str = "drop";

/// The time limit for both nodes to be ALIVE again after the network heals. A lost SYN is retransmitted after 1 s, and
/// a connection attempt takes at most 5 s.
const RECOVERY: Duration = Duration::from_secs(10);

/// A node on its own machine, and the test's observations of its peer. The field order matters: the node must be
/// dropped before its machine.
struct ObservedNode<'a> {
    node: NodeProcess,
    machine: &'a NetnsMachine,
    peer: String,
    timeout: Duration,
    id: String,
    /// The time of the peer's latest answer, according to all polls so far.
    answered: Option<Instant>,
}

impl<'a> ObservedNode<'a> {
    fn start(machine: &'a NetnsMachine, peer: &NetnsMachine, timeout: Duration, state: &[&str]) -> ObservedNode<'a> {
        let own = machine.address();
        let peer = peer.address();
        let interval = INTERVAL.as_secs_f64().to_string();
        let limit = timeout.as_secs_f64().to_string();
        let network = ["--host", "0.0.0.0", "--insecure", "--advertise", &own, "--peer", &peer];
        let args = [&network[..], &["--interval", &interval, "--timeout", &limit], state].concat();
        let node = machine.within(|| NodeProcess::start_on(PORT, &args));
        let id = machine.within(|| node.server_id());
        ObservedNode { node, machine, peer, timeout, id, answered: None }
    }

    /// Polls the peer's STATUS. Also asserts that the registry has only this peer, and that TIMEOUT never comes earlier
    /// than the timeout after the last answer, both by the node's own count and by earlier polls.
    fn check_status(&mut self) -> String {
        let asked = Instant::now();
        let nodes = self.machine.within(|| self.node.nodes());
        assert_eq!(nodes.len(), 1, "one peer, one entry: {nodes:?}");
        let entry = &nodes[0];
        assert_eq!(entry["ADDRESS"], *self.peer, "{entry}");
        let status = entry["STATUS"].as_str().unwrap_or_else(|| panic!("no STATUS in {entry}")).to_owned();
        if let Some(age) = entry["LAST_SEEN_MS"].as_u64() {
            let age = Duration::from_millis(age);
            // Ages are truncated to whole milliseconds, so the answer may be 1 ms older than reported.
            self.answered = self.answered.max(asked.checked_sub(age + Duration::from_millis(1)));
            if status == "TIMEOUT" {
                assert!(age >= self.timeout, "TIMEOUT only {age:?} after the last answer: {entry}");
                let silent = self.answered.expect("an answer was seen just now").elapsed();
                assert!(silent >= self.timeout, "TIMEOUT {silent:?} after an answer that an earlier look has shown");
            }
        }
        status
    }

    fn wait(&mut self, status: &str) {
        let what = format!("{} to show its peer {status}", self.machine.ip);
        wait_until(&what, || self.check_status() == status);
    }

    fn entry(&self) -> Value {
        self.machine.within(|| self.node.nodes()).remove(0)
    }

    /// This node's established connections to its peer.
    fn outgoing(&self) -> Vec<KernelTcpEntry> {
        let to_peer = |tcp: &KernelTcpEntry| tcp.state == "ESTAB" && tcp.remote == self.peer;
        self.machine.connections().into_iter().filter(to_peer).collect()
    }

    /// Waits until only the heartbeat connection is left, and returns it. Gossip keeps a second one for some seconds
    /// after each change.
    fn heartbeat_connection(&self) -> KernelTcpEntry {
        let mut connections = self.outgoing();
        let started = Instant::now();
        while connections.len() != 1 && started.elapsed() < Duration::from_secs(60) {
            watch(INTERVAL / 5, || connections = self.outgoing());
        }
        assert_eq!(connections.len(), 1, "one connection to the peer: {connections:?}");
        connections.into_iter().next().expect("one was counted")
    }
}

/// Waits until both nodes show each other as ALIVE.
fn wait_alive(left: &mut ObservedNode<'_>, right: &mut ObservedNode<'_>) {
    left.wait("ALIVE");
    right.wait("ALIVE");
}

/// Asserts that both nodes soon show each other as ALIVE, with their current ids.
fn recovered(left: &mut ObservedNode<'_>, right: &mut ObservedNode<'_>) {
    let healed = Instant::now();
    wait_alive(left, right);
    assert!(healed.elapsed() < RECOVERY, "ALIVE only {:?} after the healing", healed.elapsed());
    assert_eq!(left.entry()["SERVER_ID"], *right.id, "{}", left.entry());
    assert_eq!(right.entry()["SERVER_ID"], *left.id, "{}", right.entry());
}

/// Waits until only one connection in each direction is left.
fn nothing_lingers<'a>(left: &ObservedNode<'a>, right: &ObservedNode<'a>) {
    for node in [left, right] {
        node.heartbeat_connection();
        let what = format!("{} to have one connection each way and no other", node.machine.ip);
        wait_ok(&what, || {
            let all = node.machine.connections();
            (all.len() == 2 && all.iter().all(|tcp| tcp.state == "ESTAB"))
                .then_some(())
                .ok_or_else(|| format!("{all:#?}"))
        });
    }
}

const EPHEMERAL: [&str; 1] = ["--ephemeral"];
const TIMEOUT: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_cut_both_ways_is_timeout_on_both_sides_and_heals() {
    let (one, two) = two_machines();
    let mut left = ObservedNode::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = ObservedNode::start(&two, &one, TIMEOUT, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    let cut = [left.heartbeat_connection(), right.heartbeat_connection()];
    one.add_input_rule(DROP);
    two.add_input_rule(DROP);
    left.wait("TIMEOUT");
    right.wait("TIMEOUT");
    for (node, cut) in [(&left, &cut[0]), (&right, &cut[1])] {
        wait_until("the cut connection to be given up", || !node.outgoing().contains(cut));
    }
    one.heal();
    two.heal();
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_cut_one_way_is_timeout_where_no_answers_come_and_heals() {
    let (one, two) = two_machines();
    let mut left = ObservedNode::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = ObservedNode::start(&two, &one, TIMEOUT, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    // The left node's heartbeats arrive, but their answers do not. The right node's heartbeats are dropped, so it gets
    // no answers either.
    one.add_input_rule(DROP);
    left.wait("TIMEOUT");
    right.wait("TIMEOUT");
    one.heal();
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_short_cut_causes_no_timeout() {
    // TCP retransmits after 0.2, 0.6, 1.4 and 3 s, so data lost in a cut may only arrive after twice the cut's length.
    // That plus one interval is the shortest safe timeout.
    let cut = Duration::from_secs(2);
    let timeout = Duration::from_secs(6);
    assert!(timeout > cut * 2 + INTERVAL);
    let (one, two) = two_machines();
    let mut left = ObservedNode::start(&one, &two, timeout, &EPHEMERAL);
    let mut right = ObservedNode::start(&two, &one, timeout, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    let connections = (left.heartbeat_connection(), right.heartbeat_connection());
    one.add_input_rule(DROP);
    two.add_input_rule(DROP);
    let started = Instant::now();
    let mut alive = || {
        assert_eq!((left.check_status().as_str(), right.check_status().as_str()), ("ALIVE", "ALIVE"));
    };
    watch(cut, &mut alive);
    one.heal();
    two.heal();
    let healed = Instant::now();
    assert!(started.elapsed() < timeout - INTERVAL, "the test was too slow to cut for a short time");
    wait_until("answers on both sides after the cut", || {
        assert_eq!((left.check_status().as_str(), right.check_status().as_str()), ("ALIVE", "ALIVE"));
        left.answered > Some(healed) && right.answered > Some(healed)
    });
    assert_eq!(
        (left.heartbeat_connection(), right.heartbeat_connection()),
        connections,
        "the connections outlive the cut"
    );
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_peer_that_died_while_unplugged_and_came_back_is_alive_on_a_new_connection() {
    let (one, two) = two_machines();
    let state = tempfile::tempdir().expect("a directory for the state");
    let durable = ["--data-dir", state.path().to_str().expect("a path in UTF-8")];
    let mut left = ObservedNode::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = ObservedNode::start(&two, &one, TIMEOUT, &durable);
    wait_alive(&mut left, &mut right);
    let old = left.heartbeat_connection();
    let id = right.id.clone();
    right.heartbeat_connection();
    two.set_link(false);
    right.node.process.kill();
    assert!(left.outgoing().contains(&old), "neither FIN nor RST has told the left of the death");
    let mut right = ObservedNode::start(&two, &one, TIMEOUT, &durable);
    assert_eq!(right.id, id, "the identity is durable");
    assert_eq!(right.check_status(), "UNKNOWN", "nothing was heard yet");
    two.set_link(true);
    wait_until("the half-open connection to be replaced", || !left.outgoing().contains(&old));
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
    assert_ne!(left.heartbeat_connection(), old);
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn resets_make_no_node_spin() {
    let (one, two) = two_machines();
    let mut left = ObservedNode::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = ObservedNode::start(&two, &one, TIMEOUT, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    // Wait for gossip to converge first. A node that its peer does not know yet gets no UDP replies, and would probe
    // over TCP in every period.
    let knows_both = |machine: &NetnsMachine| {
        let metrics = machine.within(|| crate::support::web::get(PORT, "/metrics"));
        metrics.text().lines().any(|line| line.contains("gossip_members{") && line.ends_with(" 2"))
    };
    wait_until("both to know each other by gossip", || knows_both(&one) && knows_both(&two));
    let reset = format!("tcp dport {PORT} counter reject with tcp reset");
    one.add_input_rule(&reset);
    two.add_input_rule(&reset);
    left.wait("TIMEOUT");
    right.wait("TIMEOUT");
    let before = (left.node.cpu_seconds(), right.node.cpu_seconds(), one.packet_count(), two.packet_count());
    let started = Instant::now();
    watch(Duration::from_secs(4), || {
        assert_eq!((left.check_status().as_str(), right.check_status().as_str()), ("TIMEOUT", "TIMEOUT"));
    });
    let seconds = started.elapsed().as_secs_f64();
    let busy = [left.node.cpu_seconds() - before.0, right.node.cpu_seconds() - before.1];
    // Each side's counter counts the connection attempts of the other.
    let attempts = [two.packet_count() - before.3, one.packet_count() - before.2];
    eprintln!("{seconds:.1} s of resets: CPU {busy:?} s, packets to the ports {attempts:?}");
    for (cpu, attempts) in busy.into_iter().zip(attempts) {
        assert!(cpu < 0.25 * seconds, "{cpu} s of CPU in {seconds} s");
        assert!(attempts >= 2, "a node tries again, for ever");
        // Heartbeats and gossip reconnect independently.
        assert!((attempts as f64) < 6.0 * seconds, "{attempts} attempts in {seconds} s");
    }
    one.heal();
    two.heal();
    recovered(&mut left, &mut right);
    // The resets went only to the connecting side, so the accepting side keeps stale connections until keepalive
    // detects them. Check only that each node has one outgoing connection.
    left.heartbeat_connection();
    right.heartbeat_connection();
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn random_loss_makes_no_timeout_before_its_time() {
    // TCP doubles its delay with each retransmission: a packet that is lost five times in a row (one in 400 at this
    // rate) is only sent again after 6.2 s. So a genuine TIMEOUT may occur. Each poll checks that none is premature.
    let timeout = Duration::from_secs(6);
    let (one, two) = two_machines();
    let mut left = ObservedNode::start(&one, &two, timeout, &EPHEMERAL);
    let mut right = ObservedNode::start(&two, &one, timeout, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    one.add_input_rule("numgen random mod 100 < 30 counter drop");
    two.add_input_rule("numgen random mod 100 < 30 counter drop");
    let mut answers = [0, 0];
    let mut timeouts = 0;
    let mut latest = [left.answered, right.answered];
    watch(Duration::from_secs(12), || {
        timeouts += u32::from(left.check_status() == "TIMEOUT") + u32::from(right.check_status() == "TIMEOUT");
        for (side, answered) in [left.answered, right.answered].into_iter().enumerate() {
            // Ages are in whole milliseconds, so the same answer may seem slightly newer in another poll.
            if answered > latest[side].map(|latest| latest + INTERVAL / 5) {
                latest[side] = answered;
                answers[side] += 1;
            }
        }
    });
    let lost = [one.packet_count(), two.packet_count()];
    eprintln!("12 s of loss: {answers:?} answers, {lost:?} packets lost, {timeouts} looks at a TIMEOUT");
    assert!(lost.iter().all(|lost| *lost > 0), "nothing was lost");
    assert!(answers.iter().all(|answers| *answers > 0), "no answer came through");
    one.heal();
    two.heal();
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
}
