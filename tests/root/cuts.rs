//! Real nodes on two machines whose network fails: cut both ways and one way, unplugged, resetting, losing packets.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::netns::{Machine, PORT, Tcp, two_machines};
use crate::support::wait::wait_ok;
use crate::support::{NodeProcess, wait_until, watch};

const INTERVAL: Duration = Duration::from_millis(500);

/// The rule that cuts everything.
const DROP: &str = "drop";

/// How late a node may notice what is due, on a test machine that is busy.
const LATE: Duration = Duration::from_secs(2);

/// How long after the healing of the network both sides may take to be ALIVE again. A SYN that was lost is repeated
/// after 1 s, and one attempt takes 5 s at most.
const RECOVERY: Duration = Duration::from_secs(10);

/// A node on a machine of its own, and what the test knows of its peer. Fields are dropped in this order: the node
/// ends before its machine goes.
struct Seat<'a> {
    node: NodeProcess,
    machine: &'a Machine,
    peer: String,
    timeout: Duration,
    id: String,
    /// The latest answer of the peer that any look has shown.
    answered: Option<Instant>,
}

impl<'a> Seat<'a> {
    fn start(machine: &'a Machine, peer: &Machine, timeout: Duration, state: &[&str]) -> Seat<'a> {
        let own = machine.address();
        let peer = peer.address();
        let interval = INTERVAL.as_secs_f64().to_string();
        let limit = timeout.as_secs_f64().to_string();
        let place = ["--host", "0.0.0.0", "--insecure", "--advertise", &own, "--peer", &peer];
        let args = [&place[..], &["--interval", &interval, "--timeout", &limit], state].concat();
        let node = machine.within(|| NodeProcess::start_on(PORT, &args));
        let id = machine.within(|| node.server_id());
        Seat { node, machine, peer, timeout, id, answered: None }
    }

    /// The STATUS of the peer. Checks the law of TIMEOUT on the way: never before the last answer + timeout, neither
    /// by the node's own count nor by what earlier looks have shown; and the registry has this one peer alone.
    fn look(&mut self) -> String {
        let asked = Instant::now();
        let nodes = self.machine.within(|| self.node.nodes());
        assert_eq!(nodes.len(), 1, "one peer, one entry: {nodes:?}");
        let entry = &nodes[0];
        assert_eq!(entry["ADDRESS"], *self.peer, "{entry}");
        let status = entry["STATUS"].as_str().unwrap_or_else(|| panic!("no STATUS in {entry}")).to_owned();
        if let Some(age) = entry["LAST_SEEN_MS"].as_u64() {
            let age = Duration::from_millis(age);
            // Ages are cut to whole milliseconds: the answer may be one older than its age says.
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
        wait_until(&what, || self.look() == status);
    }

    /// Waits for TIMEOUT and checks that it comes in time.
    fn wait_timeout(&mut self) {
        self.wait("TIMEOUT");
        let silent = self.answered.expect("the peer was ALIVE before").elapsed();
        assert!(silent < self.timeout + LATE, "TIMEOUT only {silent:?} after the last answer");
    }

    fn entry(&self) -> Value {
        self.machine.within(|| self.node.nodes()).remove(0)
    }

    /// The local end of the connection that this node's heartbeats go over.
    fn calls(&self) -> Vec<Tcp> {
        let to_peer = |tcp: &Tcp| tcp.state == "ESTAB" && tcp.remote == self.peer;
        self.machine.connections().into_iter().filter(to_peer).collect()
    }

    /// The connection of a node that is ALIVE and at rest. Gossip has a second one for some seconds after each change.
    fn call(&self) -> Tcp {
        let mut calls = self.calls();
        let begun = Instant::now();
        while calls.len() != 1 && begun.elapsed() < Duration::from_secs(60) {
            watch(INTERVAL / 5, || calls = self.calls());
        }
        assert_eq!(calls.len(), 1, "one connection to the peer: {calls:?}");
        calls.into_iter().next().expect("one was counted")
    }
}

/// Both are ALIVE to each other.
fn wait_alive(left: &mut Seat<'_>, right: &mut Seat<'_>) {
    left.wait("ALIVE");
    right.wait("ALIVE");
}

/// Both become ALIVE soon, under the ids that they have.
fn recovered(left: &mut Seat<'_>, right: &mut Seat<'_>) {
    let healed = Instant::now();
    wait_alive(left, right);
    assert!(healed.elapsed() < RECOVERY, "ALIVE only {:?} after the healing", healed.elapsed());
    assert_eq!(left.entry()["SERVER_ID"], *right.id, "{}", left.entry());
    assert_eq!(right.entry()["SERVER_ID"], *left.id, "{}", right.entry());
}

/// Of all connections over the cable only one each way is left.
fn nothing_lingers<'a>(left: &Seat<'a>, right: &Seat<'a>) {
    for seat in [left, right] {
        seat.call();
        let what = format!("{} to have one connection each way and no other", seat.machine.ip);
        wait_ok(&what, || {
            let all = seat.machine.connections();
            (all.len() == 2 && all.iter().all(|tcp| tcp.state == "ESTAB"))
                .then_some(())
                .ok_or_else(|| format!("{all:#?}"))
        });
    }
}

const EPHEMERAL: [&str; 1] = ["--ephemeral"];
const TIMEOUT: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs root, ip and nft"]
fn a_cut_both_ways_is_timeout_on_both_sides_and_heals() {
    let (one, two) = two_machines();
    let mut left = Seat::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = Seat::start(&two, &one, TIMEOUT, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    let cut = [left.call(), right.call()];
    one.on_input(DROP);
    two.on_input(DROP);
    left.wait_timeout();
    right.wait_timeout();
    for (seat, cut) in [(&left, &cut[0]), (&right, &cut[1])] {
        wait_until("the cut connection to be given up", || !seat.calls().contains(cut));
    }
    one.heal();
    two.heal();
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
}

#[test]
#[ignore = "needs root, ip and nft"]
fn a_cut_one_way_is_timeout_where_no_answers_come_and_heals() {
    let (one, two) = two_machines();
    let mut left = Seat::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = Seat::start(&two, &one, TIMEOUT, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    // The heartbeats of the left arrive, and their answers do not. The heartbeats of the right are not heard, so it
    // has no answers either.
    one.on_input(DROP);
    left.wait_timeout();
    right.wait_timeout();
    one.heal();
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
}

#[test]
#[ignore = "needs root, ip and nft"]
fn a_short_cut_is_nothing() {
    // TCP repeats what was lost after 0.2, 0.6, 1.4, 3 s: what is lost in a cut arrives after twice its length at
    // the latest, not at its end. With the interval before it, that is the shortest timeout that is sound.
    let cut = Duration::from_secs(2);
    let timeout = Duration::from_secs(6);
    assert!(timeout > cut * 2 + INTERVAL);
    let (one, two) = two_machines();
    let mut left = Seat::start(&one, &two, timeout, &EPHEMERAL);
    let mut right = Seat::start(&two, &one, timeout, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    let calls = (left.call(), right.call());
    one.on_input(DROP);
    two.on_input(DROP);
    let begun = Instant::now();
    let mut alive = || {
        assert_eq!((left.look().as_str(), right.look().as_str()), ("ALIVE", "ALIVE"));
    };
    watch(cut, &mut alive);
    one.heal();
    two.heal();
    let healed = Instant::now();
    assert!(begun.elapsed() < timeout - INTERVAL, "the test was too slow to cut for a short time");
    wait_until("answers on both sides after the cut", || {
        assert_eq!((left.look().as_str(), right.look().as_str()), ("ALIVE", "ALIVE"));
        left.answered > Some(healed) && right.answered > Some(healed)
    });
    assert_eq!((left.call(), right.call()), calls, "the connections outlive the cut");
}

#[test]
#[ignore = "needs root, ip and nft"]
fn a_peer_that_died_while_unplugged_and_came_back_is_alive_on_a_new_connection() {
    let (one, two) = two_machines();
    let state = tempfile::tempdir().expect("a directory for the state");
    let durable = ["--data-dir", state.path().to_str().expect("a path in UTF-8")];
    let mut left = Seat::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = Seat::start(&two, &one, TIMEOUT, &durable);
    wait_alive(&mut left, &mut right);
    let old = left.call();
    let id = right.id.clone();
    right.call();
    two.set_link(false);
    right.node.process.kill();
    assert!(left.calls().contains(&old), "neither FIN nor RST has told the left of the death");
    let mut right = Seat::start(&two, &one, TIMEOUT, &durable);
    assert_eq!(right.id, id, "the identity is durable");
    assert_eq!(right.look(), "UNKNOWN", "nothing was heard yet");
    two.set_link(true);
    wait_until("the half-open connection to be replaced", || !left.calls().contains(&old));
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
    assert_ne!(left.call(), old);
}

#[test]
#[ignore = "needs root, ip and nft"]
fn resets_make_no_node_spin() {
    let (one, two) = two_machines();
    let mut left = Seat::start(&one, &two, TIMEOUT, &EPHEMERAL);
    let mut right = Seat::start(&two, &one, TIMEOUT, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    // A node that the other one does not know by gossip gets no datagrams back, and probes over TCP in every period.
    let knows_both = |machine: &Machine| {
        let metrics = machine.within(|| crate::support::web::get(PORT, "/metrics"));
        metrics.text().lines().any(|line| line.contains("gossip_members{") && line.ends_with(" 2"))
    };
    wait_until("both to know each other by gossip", || knows_both(&one) && knows_both(&two));
    let reset = format!("tcp dport {PORT} counter reject with tcp reset");
    one.on_input(&reset);
    two.on_input(&reset);
    left.wait_timeout();
    right.wait_timeout();
    let before = (left.node.cpu_seconds(), right.node.cpu_seconds(), one.counted(), two.counted());
    let begun = Instant::now();
    watch(Duration::from_secs(4), || {
        assert_eq!((left.look().as_str(), right.look().as_str()), ("TIMEOUT", "TIMEOUT"));
    });
    let seconds = begun.elapsed().as_secs_f64();
    let busy = [left.node.cpu_seconds() - before.0, right.node.cpu_seconds() - before.1];
    // The counter of one side sees the calls of the other.
    let attempts = [two.counted() - before.3, one.counted() - before.2];
    eprintln!("{seconds:.1} s of resets: CPU {busy:?} s, packets to the ports {attempts:?}");
    for (cpu, attempts) in busy.into_iter().zip(attempts) {
        assert!(cpu < 0.25 * seconds, "{cpu} s of CPU in {seconds} s");
        assert!(attempts >= 2, "a node tries again, for ever");
        // Heartbeats and gossip each try by themselves.
        assert!((attempts as f64) < 6.0 * seconds, "{attempts} attempts in {seconds} s");
    }
    one.heal();
    two.heal();
    recovered(&mut left, &mut right);
    // The side that was called has not heard of the resets, which went to the caller; keepalive will tell it in time.
    // The calls themselves are one each way.
    left.call();
    right.call();
}

#[test]
#[ignore = "needs root, ip and nft"]
fn random_loss_makes_no_timeout_before_its_time() {
    // TCP doubles the wait with each repetition: a packet that is lost five times in a row (one of 400 at this rate)
    // is sent again only after 6.2 s. So a true TIMEOUT may come; each look checks that none is false.
    let timeout = Duration::from_secs(6);
    let (one, two) = two_machines();
    let mut left = Seat::start(&one, &two, timeout, &EPHEMERAL);
    let mut right = Seat::start(&two, &one, timeout, &EPHEMERAL);
    wait_alive(&mut left, &mut right);
    one.on_input("numgen random mod 100 < 30 counter drop");
    two.on_input("numgen random mod 100 < 30 counter drop");
    let mut answers = [0, 0];
    let mut timeouts = 0;
    let mut latest = [left.answered, right.answered];
    watch(Duration::from_secs(12), || {
        timeouts += u32::from(left.look() == "TIMEOUT") + u32::from(right.look() == "TIMEOUT");
        for (side, answered) in [left.answered, right.answered].into_iter().enumerate() {
            // Ages are in whole milliseconds: the same answer may seem a little younger at another look.
            if answered > latest[side].map(|latest| latest + INTERVAL / 5) {
                latest[side] = answered;
                answers[side] += 1;
            }
        }
    });
    let lost = [one.counted(), two.counted()];
    eprintln!("12 s of loss: {answers:?} answers, {lost:?} packets lost, {timeouts} looks at a TIMEOUT");
    assert!(lost.iter().all(|lost| *lost > 0), "nothing was lost");
    assert!(answers.iter().all(|answers| *answers > 0), "no answer came through");
    one.heal();
    two.heal();
    recovered(&mut left, &mut right);
    nothing_lingers(&left, &right);
}
