//! Tests the event loop with a whole node, over real sockets.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

mod transport;
mod work;

use mutirao_wire::{Address, EventKind, ServerId, Session, Status};

use super::limits::{IDLE_DEADLINE, LINGER, OUTPUT_LIMIT, STOP_DEADLINE, WRITE_DEADLINE};
use super::*;
use crate::event_loop::reactor::Reactor;
use crate::sockets::connection::{ConnectionPhase, SocketConnection};

const ALIVE: &str = "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"self\"}\n";
const DEADLINE: Duration = Duration::from_secs(30);

/// A recorded call of the watcher.
enum WatcherCall {
    Registry(Vec<NodeEntry>),
    Event(EventKind),
}

struct RecordingWatcher(Sender<WatcherCall>);

impl Watcher for RecordingWatcher {
    fn registry(&mut self, _: &Identity, _: &LoadAnswer, _: Option<GroupStanding>, nodes: &[NodeEntry]) {
        let _ = self.0.send(WatcherCall::Registry(nodes.to_vec()));
    }
    fn event(&mut self, event: &Event) {
        let _ = self.0.send(WatcherCall::Event(event.kind));
    }
}

fn listener() -> Listener {
    Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap()
}

/// Settings of a node with heartbeats every 50 ms, to keep the tests short.
fn settings(id: &str, peers: &[SocketAddr], timeout: Duration) -> Settings {
    let config = Config {
        interval: Duration::from_millis(50),
        timeout,
        peers: peers.iter().map(|peer| Address::of(*peer)).collect(),
        ..Config::default()
    };
    let identity = Identity { server_id: ServerId::new(id).unwrap(), name: id.to_owned() };
    Settings { entropy: [0; 32], ..Settings::new(config, identity, 7) }
}

fn node(id: &str, peers: &[SocketAddr]) -> (Running, Receiver<WatcherCall>) {
    let (sender, watcher_calls) = channel();
    (start(listener(), settings(id, peers, DEADLINE), RecordingWatcher(sender)).unwrap(), watcher_calls)
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.set_write_timeout(Some(DEADLINE)).unwrap();
    stream
}

fn client(node: &Running) -> TcpStream {
    connect(node.address())
}

/// Reads everything until the other side closes.
fn read_until_closed(mut stream: &TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn read_line(reader: &mut impl BufRead) -> String {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    line
}

fn wait_for(watcher_calls: &Receiver<WatcherCall>, what: &str, mut predicate: impl FnMut(&WatcherCall) -> bool) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match watcher_calls.recv_timeout(left) {
            Ok(seen) if predicate(&seen) => return,
            Ok(_) => {}
            Err(_) => panic!("never saw {what}"),
        }
    }
}

fn wait_for_event(watcher_calls: &Receiver<WatcherCall>, kind: EventKind) {
    wait_for(watcher_calls, kind.as_str(), |seen| matches!(seen, WatcherCall::Event(got) if *got == kind));
}

#[test]
fn new_settings_get_fresh_entropy() {
    let settings = settings("n", &[], Duration::from_secs(1));
    let entropy = || Settings::new(settings.config.clone(), settings.identity.clone(), 1).entropy;
    assert_ne!(entropy(), entropy());
}

#[test]
fn an_idle_connection_takes_little_memory() {
    assert!(size_of::<SocketConnection>() - size_of::<Session>() <= 152, "{}", size_of::<SocketConnection>());
}

#[test]
fn heartbeats_are_answered_whole_split_and_together() {
    let (node, _shown) = node("self", &[]);
    let mut stream = client(&node);
    let mut answers = BufReader::new(stream.try_clone().unwrap());
    stream.write_all(b"{\"TASK\":\"HEARTBEAT\"}\n").unwrap();
    assert_eq!(read_line(&mut answers), ALIVE);
    for byte in b"{\"TASK\": \"HEARTBEAT\"}\r\n" {
        stream.write_all(&[*byte]).unwrap();
    }
    assert_eq!(read_line(&mut answers), ALIVE);
    stream.write_all(&b"{\"TASK\":\"HEARTBEAT\"}\n".repeat(10_000)).unwrap();
    for _ in 0..10_000 {
        assert_eq!(read_line(&mut answers), ALIVE);
    }
    // Without a newline, the line is terminated by a pause in the input.
    stream.write_all(b"{\"TASK\":\"HEARTBEAT\"}").unwrap();
    assert_eq!(read_line(&mut answers), ALIVE);
}

#[test]
fn a_half_closed_client_gets_every_answer_in_order_and_then_the_end() {
    let (node, _shown) = node("self", &[]);
    let mut stream = client(&node);
    stream
        .write_all(b"{\"TASK\":\"HEARTBEAT\"}\n{\"TASK\":\"LOAD\",\"ID\":\"1\"}\nx\n{\"TASK\":\"HEARTBEAT\"}")
        .unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let text = read_until_closed(&stream);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 4, "{text}");
    assert_eq!((lines[0], lines[3]), (ALIVE.trim_end(), ALIVE.trim_end()));
    assert!(lines[1].contains("\"ID\":\"1\"") && lines[2].contains("BAD_JSON"), "{text}");
}

#[test]
fn bare_heartbeats_are_counted_on_demand() {
    let (node, _shown) = node("self", &[]);
    let mut stream = client(&node);
    stream.write_all(&b"{\"TASK\":\"HEARTBEAT\"}\n".repeat(77)).unwrap();
    stream.write_all(b"{\"TASK\":\"HELLO\"}\n").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert!(read_until_closed(&stream).contains("\"HEARTBEATS\":77,"));
}

#[test]
fn a_stream_continues_after_the_client_has_half_closed() {
    let (node, _shown) = node("self", &[]);
    let mut stream = client(&node);
    stream.write_all(b"{\"TASK\":\"EVENTS\"}\n").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answers = BufReader::new(stream.try_clone().unwrap());
    assert!(read_line(&mut answers).contains("\"RESPONSE\":\"OK\""));
    // Complete a request on another connection, to be sure that the node has seen the first client's EOF.
    let mut other = client(&node);
    other.write_all(b"{\"TASK\":\"LOAD\"}").unwrap();
    other.shutdown(Shutdown::Write).unwrap();
    read_until_closed(&other);
    node.stop();
    let mut text = String::new();
    answers.read_to_string(&mut text).unwrap();
    assert!(text.contains("\"EVENT\":\"STOPPING\""), "{text}");
}

#[test]
fn a_browser_gets_the_whole_refusal_even_while_it_is_still_sending() {
    let (node, _shown) = node("self", &[]);
    let mut stream = client(&node);
    stream.write_all(b"POST / HTTP/1.0\r\nContent-Length: 100000\r\n\r\n").unwrap();
    // Keep sending the body. If the node reset the connection instead of closing it gracefully, reading the response
    // below would fail.
    let _ = stream.write_all(&[b'x'; 100_000]);
    let text = read_until_closed(&stream);
    assert!(text.starts_with("HTTP/1.1 413 "), "{text}");
    assert!(text.contains("\r\n\r\n"), "{text}");
}

#[test]
fn a_client_that_does_not_read_waits_and_others_do_not() {
    let (node, _shown) = node("self", &[]);
    let slow = client(&node);
    const QUESTIONS: usize = 30_000;
    let mut asking = slow.try_clone().unwrap();
    // This produces about 14 MB of responses, far more than the socket and node buffers hold.
    let requester = thread::spawn(move || {
        for number in 0..QUESTIONS {
            asking.write_all(format!("{{\"TASK\":\"HELLO\",\"ID\":\"{number}\"}}\n").as_bytes()).unwrap();
        }
    });
    let mut quick = client(&node);
    let mut answers = BufReader::new(quick.try_clone().unwrap());
    for _ in 0..1_000 {
        quick.write_all(b"{\"TASK\":\"HEARTBEAT\"}\n").unwrap();
        assert_eq!(read_line(&mut answers), ALIVE);
    }
    let mut answers = BufReader::new(slow);
    for number in 0..QUESTIONS {
        let answer = read_line(&mut answers);
        assert!(answer.contains(&format!("\"ID\":\"{number}\"")), "{number}: {answer}");
    }
    requester.join().unwrap();
}

#[test]
fn connections_beyond_the_limit_are_refused_until_one_closes() {
    let listener = listener();
    let address = listener.local_addr();
    let mut reactor = Reactor::new(NodeLaunch::new(listener, settings("self", &[], DEADLINE))).unwrap();
    reactor.sockets.accept_gate.max_accepted = 2;
    let stopper = reactor.stopper();
    let thread = thread::spawn(move || reactor.run(&mut RecordingWatcher(channel().0)));
    let ask = |stream: &mut TcpStream| {
        stream.write_all(b"{\"TASK\":\"HEARTBEAT\"}\n").unwrap();
        read_line(&mut BufReader::new(stream.try_clone().unwrap()))
    };
    let mut first = connect(address);
    let mut second = connect(address);
    assert_eq!((ask(&mut first).as_str(), ask(&mut second).as_str()), (ALIVE, ALIVE));
    let mut third = connect(address);
    third.write_all(b"{\"TASK\":\"HEARTBEAT\"}\n").unwrap();
    let refusal = read_until_closed(&third);
    assert!(refusal.contains("\"ERROR\":\"BUSY\"") && refusal.contains("\"RETRY\":true"), "{refusal}");
    drop((first, third));
    let deadline = Instant::now() + DEADLINE;
    while ask(&mut connect(address)) != ALIVE {
        assert!(Instant::now() < deadline, "freed room was not given");
    }
    assert_eq!(ask(&mut second), ALIVE);
    stopper.stop();
    assert_eq!(thread.join().unwrap().unwrap(), Stop::Graceful);
}

#[test]
fn two_nodes_see_each_other_and_one_that_stops_has_left() {
    let (first, _shown) = node("first", &[]);
    let (second, watcher_calls) = node("second", &[first.address()]);
    wait_for_event(&watcher_calls, EventKind::PeerAlive);
    wait_for(
        &watcher_calls,
        "a registry with the first",
        |seen| matches!(seen, WatcherCall::Registry(nodes) if nodes.iter().any(|node| node.status == Status::Alive)),
    );
    first.stop();
    assert_eq!(first.join().unwrap(), Stop::Graceful);
    wait_for_event(&watcher_calls, EventKind::PeerLeft);
    second.stop();
    assert_eq!(second.join().unwrap(), Stop::Graceful);
}

#[test]
fn a_peer_that_closes_after_each_answer_stays_alive() {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = peer.local_addr().unwrap();
    let (rounds, done) = channel();
    // This thread runs until the test ends.
    thread::spawn(move || {
        for stream in peer.incoming() {
            let mut stream = stream.unwrap();
            let question = read_line(&mut BufReader::new(stream.try_clone().unwrap()));
            // Like the course's first program, the peer disconnects on a task that it does not know.
            if question.trim_end() == r#"{"TASK":"LOAD"}"# {
                continue;
            }
            assert!(question.contains("HEARTBEAT"), "{question}");
            stream.write_all(b"{\"TASK\": \"HEARTBEAT\", \"RESPONSE\": \"ALIVE\", \"SERVER_ID\": \"S1\"}\n").unwrap();
            if rounds.send(()).is_err() {
                return;
            }
        }
    });
    let (sender, watcher_calls) = channel();
    let _node =
        start(listener(), settings("self", &[address], Duration::from_secs(5)), RecordingWatcher(sender)).unwrap();
    wait_for_event(&watcher_calls, EventKind::PeerAlive);
    for _ in 0..10 {
        done.recv_timeout(DEADLINE).unwrap();
    }
    while let Ok(seen) = watcher_calls.try_recv() {
        assert!(!matches!(seen, WatcherCall::Event(EventKind::PeerTimeout)), "it was taken for dead");
    }
}

#[test]
fn shutdown_answers_pending_requests_and_refuses_new_ones() {
    let (node, _shown) = node("self", &[]);
    let address = node.address();
    let mut stream = client(&node);
    stream.write_all(b"{\"TASK\":\"HEARTBEAT\"}\n").unwrap();
    let mut answers = BufReader::new(stream);
    assert_eq!(read_line(&mut answers), ALIVE);
    let begun = Instant::now();
    node.stop();
    assert_eq!(node.join().unwrap(), Stop::Graceful);
    assert!(begun.elapsed() < DEADLINE, "idle connections hold nobody up");
    assert_eq!(read_line(&mut answers), "", "the connection has ended");
    assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_second_stop_request_ends_the_node_immediately() {
    let reactor = Reactor::new(NodeLaunch::new(listener(), settings("self", &[], DEADLINE))).unwrap();
    let stopper = reactor.stopper();
    stopper.stop();
    stopper.stop();
    assert_eq!(reactor.run(&mut RecordingWatcher(channel().0)).unwrap(), Stop::Forced);
}

/// Creates a reactor that is not running, with one accepted connection and its client socket. The test controls the
/// clock.
fn paused_reactor() -> (Reactor, usize, TcpStream) {
    let listener = listener();
    let address = listener.local_addr();
    let mut reactor = Reactor::new(NodeLaunch::new(listener, settings("self", &[], DEADLINE))).unwrap();
    let stream = connect(address);
    let deadline = Instant::now() + DEADLINE;
    while reactor.sockets.connections.inbound_count() == 0 {
        assert!(Instant::now() < deadline, "nobody was accepted");
        reactor.accept();
    }
    let slot = reactor.sockets.connections.iter().next().unwrap().0;
    (reactor, slot, stream)
}

impl Reactor {
    /// Advances the time, and returns the state of the connection.
    fn advance(&mut self, time: Duration, slot: usize) -> Option<ConnectionPhase> {
        self.scheduler.now = self.scheduler.now + time;
        self.fire_timers();
        self.sockets.connections.get(slot).map(|connection| connection.phase)
    }

    /// Sends until the socket accepts no more.
    fn fill_socket(&mut self, slot: usize) {
        while let Some(connection) = self.sockets.connections.get(slot).filter(|connection| !connection.write_blocked) {
            connection.out.buffer(&mut self.sockets.pool).extend_from_slice(&[b' '; 100_000]);
            self.flush_connection(slot);
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn an_idle_client_is_closed_gracefully_after_ten_minutes_without_input() {
    let (mut reactor, slot, stream) = paused_reactor();
    assert_eq!(reactor.advance(IDLE_DEADLINE - SECOND, slot), Some(ConnectionPhase::Open));
    reactor.sockets.connections.get(slot).unwrap().last_active = reactor.scheduler.now;
    assert_eq!(reactor.advance(IDLE_DEADLINE - SECOND, slot), Some(ConnectionPhase::Open));
    assert_eq!(reactor.advance(SECOND, slot), Some(ConnectionPhase::Lingering));
    assert_eq!(read_until_closed(&stream), "");
    assert_eq!(reactor.advance(LINGER, slot), None);
}

#[test]
fn a_stream_listener_has_no_idle_timeout() {
    let (mut reactor, slot, _stream) = paused_reactor();
    reactor.sockets.connections.get(slot).unwrap().streams_events = true;
    assert_eq!(reactor.advance(IDLE_DEADLINE * 100, slot), Some(ConnectionPhase::Open));
}

#[test]
fn a_stalled_write_times_out_and_progress_resets_the_timeout() {
    let (mut reactor, slot, mut stream) = paused_reactor();
    reactor.fill_socket(slot);
    assert_eq!(reactor.advance(WRITE_DEADLINE - SECOND, slot), Some(ConnectionPhase::Open));
    let deadline = Instant::now() + DEADLINE;
    let moved = reactor.sockets.connections.get(slot).unwrap().last_progress;
    let stuck = |reactor: &mut Reactor| {
        let connection = reactor.sockets.connections.get(slot).unwrap();
        connection.write_blocked && connection.last_progress == moved
    };
    while stuck(&mut reactor) {
        assert!(Instant::now() < deadline, "what is read makes no room");
        stream.read_exact(&mut [0; 10_000]).unwrap();
        reactor.flush_connection(slot);
    }
    reactor.fill_socket(slot);
    assert_eq!(reactor.advance(WRITE_DEADLINE - SECOND, slot), Some(ConnectionPhase::Open));
    assert_eq!(reactor.advance(SECOND, slot), None);
}

#[test]
fn a_second_request_to_stop_does_not_wait_for_a_client_that_does_not_read() {
    let (mut reactor, slot, _stream) = paused_reactor();
    reactor.fill_socket(slot);
    reactor.begin_shutdown();
    reactor.perform(mutirao_state_machine::Output::Stopped);
    assert!(reactor.shutdown.is_flushing() && !reactor.sockets.are_all_flushed());
    reactor.stopper().stop();
    assert_eq!(reactor.run(&mut RecordingWatcher(channel().0)).unwrap(), Stop::Forced);
}

#[test]
fn a_stream_that_is_read_too_slowly_is_closed_instead_of_buffered() {
    let (mut reactor, slot, _stream) = paused_reactor();
    reactor.fill_socket(slot);
    let connection = reactor.sockets.connections.get(slot).unwrap();
    // The kernel may still grow a full socket's buffers by several megabytes.
    connection.out.buffer(&mut reactor.sockets.pool).extend_from_slice(&vec![b' '; 16 * OUTPUT_LIMIT]);
    reactor.flush_connection(slot);
    assert!(reactor.sockets.connections.get(slot).is_some(), "what was asked for is not cut");
    reactor.sockets.connections.get(slot).unwrap().streams_events = true;
    reactor.flush_connection(slot);
    assert!(reactor.sockets.connections.get(slot).is_none());
}

#[test]
fn an_event_of_a_closed_connection_is_ignored() {
    let (mut reactor, slot, stream) = paused_reactor();
    let address = stream.peer_addr().unwrap();
    let link = reactor.sockets.connections.get(slot).unwrap().link;
    reactor.close(slot, "over");
    assert_eq!(reactor.sockets.connections.find(link), None);
    drop(stream);
    let _second = connect(address);
    let deadline = Instant::now() + DEADLINE;
    while reactor.sockets.connections.inbound_count() == 0 {
        assert!(Instant::now() < deadline, "nobody was accepted");
        reactor.accept();
    }
    assert!(reactor.sockets.connections.get(slot).is_some(), "the slot is used again");
    assert_eq!(reactor.sockets.connections.find(link), None, "but not under the old name");
}

#[test]
fn shutdown_waits_a_limited_time_for_a_stalled_client() {
    let (mut reactor, slot, _stream) = paused_reactor();
    reactor.fill_socket(slot);
    reactor.stopper().stop();
    let begun = Instant::now();
    assert_eq!(reactor.run(&mut RecordingWatcher(channel().0)).unwrap(), Stop::Graceful);
    assert!(begun.elapsed() >= STOP_DEADLINE, "the output might have been taken");
}
