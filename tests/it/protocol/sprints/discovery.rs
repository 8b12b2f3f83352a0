//! Tests sprint 2.1, in which workers discover masters over UDP and choose one. Our node takes each of the two roles.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};

use super::masters::{FakeTaskQueue, is_alive, official};
use super::{alive, wait_log};
use crate::support::fake_peer::FakePeer;
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::student::{StudentConn, StudentRead, python_json};
use crate::support::timeouts::{NO_TIMEOUTS, QUICK};
use crate::support::{DEADLINE, wait_for, wait_until};

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);

/// Opens a UDP socket on a shared port, as student programs do: with SO_REUSEADDR, and in the multicast group if this
/// machine supports that.
fn shared_socket(port: u16) -> UdpSocket {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP)).expect("a socket");
    socket.set_reuse_address(true).expect("SO_REUSEADDR");
    socket.bind(&SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port).into()).expect("a shared port");
    let socket = UdpSocket::from(socket);
    if let Err(error) = socket.join_multicast_v4(&GROUP, &Ipv4Addr::LOCALHOST) {
        eprintln!("this machine has no multicast on loopback: {error}");
    }
    socket.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout above zero is accepted");
    socket
}

/// Answers each DISCOVERY datagram on a shared port, until it is dropped.
pub(super) struct DiscoveryResponder {
    stopped: Arc<AtomicBool>,
    received: Arc<Mutex<Vec<(Instant, Value)>>>,
    thread: Option<JoinHandle<()>>,
}

impl DiscoveryResponder {
    pub(super) fn start(port: u16, reply: Option<Value>) -> DiscoveryResponder {
        let stopped = Arc::new(AtomicBool::new(false));
        let received = Arc::new(Mutex::new(Vec::new()));
        let socket = shared_socket(port);
        let stop = Arc::clone(&stopped);
        let notes = Arc::clone(&received);
        let thread = thread::spawn(move || {
            let mut buffer = [0; 2048];
            while !stop.load(Ordering::Relaxed) {
                let Ok((count, from)) = socket.recv_from(&mut buffer) else { continue };
                let Ok(line) = serde_json::from_slice::<Value>(&buffer[..count]) else { continue };
                notes.lock().expect("no holder of this lock panics").push((Instant::now(), line));
                if let Some(reply) = &reply {
                    let _ = socket.send_to(format!("{}\n", python_json(reply)).as_bytes(), from);
                }
            }
        });
        DiscoveryResponder { stopped, received, thread: Some(thread) }
    }

    fn received(&self) -> Vec<(Instant, Value)> {
        self.received.lock().expect("no holder of this lock panics").clone()
    }
}

impl Drop for DiscoveryResponder {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A complete fake student master, which answers discovery, elections, heartbeats and requests for work.
struct DiscoverableMaster {
    tcp: FakePeer,
    _responder: DiscoveryResponder,
}

impl DiscoverableMaster {
    fn start(udp: u16, name: &str) -> DiscoverableMaster {
        let tcp = FakePeer::master(name, |conn, line| conn.send_json(&official(&FakeTaskQueue::default(), &line)));
        let responder = DiscoveryResponder::start(udp, Some(reply(name, tcp.port)));
        DiscoverableMaster { tcp, _responder: responder }
    }

    /// Waits for ELECTION_ACK, ALIVE and heartbeats, and checks that ELECTION_ACK came first.
    fn wait_elected(&self, name: &str) {
        self.tcp.wait_count("ALIVE", 2, is_alive);
        self.tcp.wait_count("HEARTBEAT", 2, |line| line["TASK"] == "HEARTBEAT");
        let recorded = self.tcp.recorded();
        let first = &recorded[0].line;
        assert_eq!((&first["TYPE"], &first["SELECTED_MASTER"]), (&json!("ELECTION_ACK"), &json!(name)), "{first}");
        let elections = recorded.iter().filter(|recorded| recorded.line["TYPE"] == "ELECTION_ACK").count();
        assert_eq!(elections, 1, "the election is told once");
        let worker = recorded.iter().find(|recorded| is_alive(&recorded.line)).expect("it was waited for");
        assert_eq!(worker.line["WORKER_UUID"], first["WORKER_UUID"]);
    }
}

pub(super) fn reply(name: &str, port: u16) -> Value {
    json!({"TYPE": "DISCOVERY_REPLY", "MASTER_NAME": name, "MASTER_IP": "127.0.0.1", "MASTER_PORT": port, "STATUS": "AVAILABLE"})
}

pub(super) fn start_worker(udp: u16) -> TestProcess {
    start_worker_with(udp, &NO_TIMEOUTS)
}

fn start_worker_with(udp: u16, times: &[&str]) -> TestProcess {
    let udp = udp.to_string();
    let options = ["worker", "--name", "w", "--port", "0", "--ephemeral", "--discovery", &udp];
    TestProcess::spawn(&mut command([&options, times].concat()))
}

/// Asserts that multicast reaches two sockets of this machine that share a port.
fn assert_multicast_works(port: u16) {
    let one = shared_socket(port);
    let two = shared_socket(port);
    let sender = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
    let socket = Socket::from(sender);
    socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST).expect("the loopback interface");
    let sender = UdpSocket::from(socket);
    let sent = sender.send_to(b"{}", SocketAddr::from((GROUP, port)));
    let reached = [one, two].iter().all(|socket| {
        socket.set_read_timeout(Some(DEADLINE)).expect("a timeout above zero is accepted");
        socket.recv_from(&mut [0; 16]).is_ok()
    });
    assert!(reached, "multicast on loopback does not reach two programs of one port here ({sent:?})");
}

#[test]
fn s21_ct01_one_master_is_elected_and_heartbeats_begin() {
    let udp = free_port();
    let master = DiscoverableMaster::start(udp, "MASTER_X");
    let worker = start_worker(udp);
    master.wait_elected("MASTER_X");
    for word in ["DISCOVERY", "ELECTION", "CONNECTING"] {
        wait_log(&worker, &[word]);
    }
    assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
    let asked = master._responder.received().first().expect("it was asked").1.clone();
    assert_eq!(asked, json!({"TYPE": "DISCOVERY", "WORKER_UUID": master.tcp.lines()[0]["WORKER_UUID"]}));
}

#[test]
#[ignore = "needs multicast on loopback: .ci/run ignored"]
fn s21_ct02_of_several_masters_the_smallest_name_is_elected_and_the_others_are_ignored() {
    let udp = free_port();
    assert_multicast_works(udp);
    // Names are compared alphabetically, not numerically, which is a pitfall in the course's document.
    let others = [DiscoverableMaster::start(udp, "MASTER_2"), DiscoverableMaster::start(udp, "MASTER_B")];
    let smallest = DiscoverableMaster::start(udp, "MASTER_10");
    let worker = start_worker(udp);
    smallest.wait_elected("MASTER_10");
    wait_log(&worker, &["ELECTION", "3 answered", "MASTER_10", "MASTER_2", "MASTER_B"]);
    for other in &others {
        assert!(other.tcp.recorded().is_empty(), "{:?}", other.tcp.recorded());
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn s21_ct03_nobody_answers_and_it_asks_again_after_pauses_that_grow() {
    let udp = free_port();
    let deaf = DiscoveryResponder::start(udp, None);
    let worker = start_worker(udp);
    let rounds =
        |worker: &TestProcess| worker.stderr.lines().iter().filter(|line| line.contains("NO_MASTER_FOUND")).count();
    wait_until("two rounds without a master", || rounds(&worker) >= 2);
    wait_until("the third round to begin", || {
        worker.stderr.lines().iter().filter(|line| line.contains("DISCOVERY: looking")).count() == 3
    });
    // Each round sends two requests, a second apart. So a request that follows a gap of more than two seconds starts a
    // new round.
    let times: Vec<Instant> = wait_for("the third question", || {
        let received: Vec<Instant> = deaf.received().iter().map(|(at, _)| *at).collect();
        let mut begins: Vec<Instant> = received.first().copied().into_iter().collect();
        begins
            .extend(received.windows(2).filter(|pair| pair[1] - pair[0] > Duration::from_secs(2)).map(|pair| pair[1]));
        (begins.len() >= 3).then_some(begins)
    });
    let pauses: Vec<Duration> =
        times.windows(2).map(|pair| (pair[1] - pair[0]).saturating_sub(Duration::from_secs(3))).collect();
    assert!(pauses[0] >= Duration::from_millis(850), "{pauses:?}");
    assert!(pauses[1] >= pauses[0].mul_f64(1.5), "exponential: {pauses:?}");
    drop(deaf);
    let master = DiscoverableMaster::start(udp, "MASTER_1");
    master.wait_elected("MASTER_1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn s21_ct04_when_the_elected_master_dies_discovery_begins_anew() {
    let udp = free_port();
    let first = DiscoverableMaster::start(udp, "MASTER_1");
    let worker = start_worker_with(udp, &QUICK);
    first.wait_elected("MASTER_1");
    let address = first.tcp.address();
    // Discovery replies are not cached: the second master did not exist before, and the first one is not contacted
    // again.
    drop(first);
    let second = DiscoverableMaster::start(udp, "MASTER_2");
    second.wait_elected("MASTER_2");
    wait_log(&worker, &["FALLBACK", &address]);
    wait_log(&worker, &["ELECTION", "MASTER_2"]);
    let lines = worker.stderr.lines();
    let place =
        |word: &str| lines.iter().rposition(|line| line.contains(word)).unwrap_or_else(|| panic!("{word}: {lines:?}"));
    assert!(place("FALLBACK") < place("DISCOVERY: looking"), "{lines:?}");
    assert!(place("DISCOVERY: looking") < place("ELECTION"), "{lines:?}");
}

#[test]
#[ignore = "needs multicast on loopback: .ci/run ignored"]
fn s21_ct05_a_reply_without_a_port_is_dropped_with_a_warning_and_the_others_count() {
    let udp = free_port();
    assert_multicast_works(udp);
    let mut broken = reply("MASTER_0", 1);
    broken.as_object_mut().expect("an object").remove("MASTER_PORT");
    let _broken = DiscoveryResponder::start(udp, Some(broken));
    let master = DiscoverableMaster::start(udp, "MASTER_5");
    let worker = start_worker(udp);
    master.wait_elected("MASTER_5");
    wait_log(&worker, &["WARN", "MASTER_PORT", "missing"]);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_master_that_does_not_answer_the_election_or_closes_after_it_is_served() {
    for closes in [true, false] {
        let udp = free_port();
        let tcp = FakePeer::start(free_port(), "MASTER_1", true, move |conn| {
            while let Some(line) = conn.receive() {
                if line["TYPE"] != "ELECTION_ACK" || closes {
                    conn.send_json(&official(&FakeTaskQueue::default(), &line));
                }
                if closes {
                    return;
                }
            }
        });
        let _responder = DiscoveryResponder::start(udp, Some(reply("MASTER_1", tcp.port)));
        let worker = start_worker(udp);
        tcp.wait_count("ALIVE", 3, is_alive);
        assert_eq!(tcp.count(|line| line["TYPE"] == "ELECTION_ACK"), 1, "closes: {closes}");
        assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
    }
}

/// Sends a datagram by unicast, and returns the answer.
fn ask_udp(port: u16, question: &str) -> Value {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_millis(500))).expect("a timeout above zero is accepted");
    // Retry until there is an answer, because the node may so far be listening only on TCP.
    wait_for("an answer by UDP", || {
        socket.send_to(question.as_bytes(), (Ipv4Addr::LOCALHOST, port)).expect("a datagram can be sent");
        let mut buffer = [0; 2048];
        let (count, _) = socket.recv_from(&mut buffer).ok()?;
        Some(serde_json::from_slice(&buffer[..count]).expect("JSON"))
    })
}

#[test]
fn a_third_party_worker_finds_our_master_confirms_its_election_and_is_served() {
    let udp = free_port().to_string();
    let master = TestMaster::start(&["--discovery", &udp]);
    let udp: u16 = udp.parse().expect("a port");
    let port = master.node.port;
    let offer = ask_udp(udp, "{\"TYPE\": \"DISCOVERY\", \"WORKER_UUID\": \"W-61CC\"}\n");
    assert_eq!(offer, reply("alpha", port));
    let found = ask_udp(udp, r#"{"TASK": "FIND_MASTER", "WORKER_UUID": "W-61CC"}"#);
    assert_eq!(
        (&found["TASK"], &found["MASTER_IP"], &found["MASTER_PORT"]),
        (&json!("MASTER_FOUND"), &json!("127.0.0.1"), &json!(port))
    );
    // Some workers search for their own master by name, and accept no other answer.
    assert_eq!(found["SERVER_UUID"], "alpha");
    let id = master.ask(&json!({"TASK": "HELLO"}))["SERVER_ID"].clone();
    let question = json!({"TASK": "FIND_MASTER", "SERVER_UUID": id, "WORKER_UUID": "W-61CC"});
    assert_eq!(ask_udp(udp, &question.to_string())["SERVER_UUID"], id);
    let mut student = StudentConn::connect(port);
    let election = json!({"TYPE": "ELECTION_ACK", "WORKER_UUID": "W-61CC", "SELECTED_MASTER": "alpha"});
    let accepted = json!({"TYPE": "ELECTION_ACK", "STATUS": "ACCEPTED", "MASTER_NAME": "alpha"});
    assert_eq!(student.ask(&election), accepted);
    let beat = student.ask(&json!({"SERVER_UUID": "W-61CC", "TASK": "HEARTBEAT"}));
    assert_eq!(beat["RESPONSE"], "ALIVE");
    assert_eq!(student.ask(&alive("W-61CC")), json!({"TASK": "NO_TASK"}));
    assert_eq!(student.receive_within(Duration::from_millis(300)), StudentRead::TimedOut);
}
