//! Scenario tests of a node in virtual time, mostly covering peer liveness.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::node::{Input, Node};
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::{Command, Config, ConfigError, Identity, LinkId, LoadConfig, Output, QueueConfig};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Durability, ErrorCode, EventKind, GroupPresence, Heartbeat, HeartbeatAnswer, Learnt, LoadReport,
    Message, NodesQuery, Presence, Role, ServerId, Status,
};

/// A node under test, with a virtual clock and its unread outputs.
struct NodeDriver {
    node: Node,
    now: Time,
    out: VecDeque<Output>,
}

fn id(text: &str) -> ServerId {
    ServerId::new(text).unwrap()
}

fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn at(text: &str) -> Address {
    text.parse().unwrap()
}

fn config(peers: &[&str]) -> Config {
    Config { peers: peers.iter().map(|peer| at(peer)).collect(), ..Config::default() }
}

fn presence(name: &str, address: &str) -> Presence {
    Presence {
        server_id: id(name),
        name: name.to_owned(),
        address: at(address),
        role: Role::Master,
        group: "default".to_owned(),
        group_presence: GroupPresence::default(),
        load: LoadReport::default(),
        services: Vec::new(),
    }
}

impl NodeDriver {
    fn new(config: Config) -> NodeDriver {
        let identity = Identity { server_id: id("self"), name: "me".to_owned() };
        let node = Node::new(config, identity, 1, Time::ZERO).unwrap();
        NodeDriver { node, now: Time::ZERO, out: VecDeque::new() }
    }

    fn feed(&mut self, input: Input) -> &mut NodeDriver {
        self.node.handle(input, self.now);
        self.out.extend(std::iter::from_fn(|| self.node.poll_output()));
        self
    }

    /// Runs all ticks until `ms` after the start.
    fn until(&mut self, ms: u64) -> &mut NodeDriver {
        let end = Time::from_micros(ms * 1000);
        while let Some(due) = self.node.deadline().filter(|due| *due <= end) {
            self.now = due;
            self.feed(Input::Tick);
        }
        self.now = end;
        self
    }

    /// The first output that `pick` accepts. Earlier ones are dropped.
    fn expect<T>(&mut self, what: &str, pick: impl Fn(&Output) -> Option<T>) -> T {
        while let Some(output) = self.out.pop_front() {
            if let Some(found) = pick(&output) {
                return found;
            }
        }
        panic!("no {what}");
    }

    fn expect_connect(&mut self) -> (LinkId, Address) {
        self.expect("call", |output| match output {
            Output::Open { link, address, .. } => Some((*link, address.clone())),
            _ => None,
        })
    }

    fn open(&mut self) -> LinkId {
        let (link, address) = self.expect_connect();
        let remote = address.socket().unwrap_or(socket("127.0.0.1:1"));
        self.feed(Input::LinkOpened { link, local: socket("127.0.0.1:40000"), remote });
        link
    }

    fn accept(&mut self, link: u64, remote: &str) -> LinkId {
        let link = LinkId(link);
        self.feed(Input::LinkOpened { link, local: socket("127.0.0.1:9101"), remote: socket(remote) });
        link
    }

    fn receive(&mut self, link: LinkId, body: Body) -> &mut NodeDriver {
        self.feed(Input::Message { link, message: Message::plain(body) })
    }

    fn answer_heartbeat(&mut self, link: LinkId, who: &str) -> &mut NodeDriver {
        self.receive(link, Body::HeartbeatAnswer(HeartbeatAnswer { server_id: id(who), presence: None, details: None }))
    }

    fn sent(&mut self, to: LinkId) -> Body {
        self.expect("line", |output| match output {
            Output::Send { link, message } if *link == to => Some(message.body.clone()),
            _ => None,
        })
    }

    fn statuses(&self) -> Vec<(String, Status)> {
        self.node.registry(self.now).into_iter().map(|entry| (entry.key, entry.status)).collect()
    }

    fn events(&mut self) -> Vec<EventKind> {
        let kinds = self.out.drain(..).filter_map(|output| match output {
            Output::Event(event) => Some(event.kind),
            _ => None,
        });
        kinds.collect()
    }
}

#[test]
fn a_peer_goes_from_unknown_to_alive_to_timeout_at_the_exact_tick() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    assert_eq!(driver.statuses(), [("127.0.0.1:9102".to_owned(), Status::Unknown)]);
    let link = driver.open();
    assert!(matches!(driver.sent(link), Body::Heartbeat(_)));
    driver.until(500).answer_heartbeat(link, "b");
    assert_eq!(driver.statuses(), [("b".to_owned(), Status::Alive)]);
    assert_eq!(driver.events(), [EventKind::PeerAlive]);
    driver.until(6499);
    assert_eq!(driver.statuses(), [("b".to_owned(), Status::Alive)]);
    driver.until(6500);
    assert_eq!(driver.statuses(), [("b".to_owned(), Status::Timeout)]);
    assert_eq!(driver.events(), [EventKind::PeerTimeout]);
}

#[test]
fn a_timed_out_peer_is_reconnected_and_is_alive_again_once_it_answers() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "b").until(6000);
    let closed = driver.expect("close", |output| match output {
        Output::Close { link } => Some(*link),
        _ => None,
    });
    assert_eq!(closed, link);
    let link = driver.open();
    driver.answer_heartbeat(link, "b");
    assert_eq!(driver.statuses(), [("b".to_owned(), Status::Alive)]);
}

#[test]
fn a_new_id_at_the_same_address_leaves_no_stale_entry() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "first");
    driver.feed(Input::LinkClosed { link, reason: "reset".to_owned() }).until(2000);
    let link = driver.open();
    driver.answer_heartbeat(link, "second");
    assert_eq!(driver.statuses(), [("second".to_owned(), Status::Alive)]);
    assert!(driver.events().contains(&EventKind::PeerReplaced));
}

#[test]
fn an_inbound_native_peer_is_learnt_monitored_and_forgotten_when_gone() {
    let mut driver = NodeDriver::new(config(&[]));
    let inbound = driver.accept(0, "127.0.0.1:50000");
    let caller = presence("b", "127.0.0.1:9102");
    driver
        .receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(caller)), listens: None }));
    let Body::HeartbeatAnswer(answer) = driver.sent(inbound) else { panic!("not answered") };
    assert_eq!(answer.presence.unwrap().address, at("127.0.0.1:9101"), "a native caller is told who we are");
    let (link, address) = driver.expect_connect();
    assert_eq!(address, at("127.0.0.1:9102"));
    let remote = socket("127.0.0.1:9102");
    driver.feed(Input::LinkOpened { link, local: socket("127.0.0.1:40000"), remote });
    driver.answer_heartbeat(link, "b");
    assert_eq!(driver.node.registry(driver.now)[0].learnt, Learnt::Heartbeat);
    driver.until(6000);
    assert_eq!(driver.statuses(), [("b".to_owned(), Status::Timeout)]);
    driver.until(6000 + 600_000);
    assert_eq!(driver.statuses(), []);
    assert_eq!(driver.events().last(), Some(&EventKind::PeerForgotten));
}

#[test]
fn an_address_in_a_heartbeat_is_trusted_only_if_it_matches_the_connection() {
    let mut driver = NodeDriver::new(config(&[]));
    let inbound = driver.accept(0, "192.0.2.7:50000");
    let caller = presence("b", "203.0.113.9:9102");
    driver
        .receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(caller)), listens: None }));
    assert_eq!(driver.expect_connect().1, at("192.0.2.7:9102"), "the victim at 203.0.113.9 is not called");
}

#[test]
fn loopback_addresses_are_all_this_machine() {
    let mut driver = NodeDriver::new(config(&[]));
    let inbound = driver.accept(0, "[::1]:50000");
    let caller = presence("b", "127.0.0.1:9102");
    driver
        .receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(caller)), listens: None }));
    assert_eq!(driver.expect_connect().1, at("127.0.0.1:9102"));
}

#[test]
fn a_third_party_heartbeat_gets_a_plain_answer_and_adds_no_peer() {
    let mut driver = NodeDriver::new(config(&[]));
    let inbound = driver.accept(0, "127.0.0.1:50000");
    driver.receive(inbound, Body::Heartbeat(Heartbeat { sender: Some(id("Master_A")), presence: None, listens: None }));
    let Body::HeartbeatAnswer(answer) = driver.sent(inbound) else { panic!("not answered") };
    assert_eq!((answer.server_id, answer.presence), (id("self"), None));
    assert_eq!(driver.statuses(), []);
}

#[test]
fn a_learnt_peer_is_replaced_by_the_same_id_at_a_configured_address() {
    let mut driver = NodeDriver::new(config(&["localhost:9102"]));
    driver.until(0);
    let configured = driver.open();
    let inbound = driver.accept(0, "127.0.0.1:50000");
    let caller = presence("b", "127.0.0.1:9102");
    driver
        .receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(caller)), listens: None }));
    assert_eq!(driver.statuses().len(), 2);
    let (learnt, _) = driver.expect_connect();
    driver.answer_heartbeat(configured, "b");
    assert_eq!(driver.statuses(), [("b".to_owned(), Status::Alive)]);
    let closed = driver.expect("close", |output| match output {
        Output::Close { link } => Some(*link),
        _ => None,
    });
    assert_eq!(closed, learnt, "the discovered address is not called any more");
    assert_eq!(driver.node.registry(driver.now)[0].address, at("localhost:9102"));
}

#[test]
fn leave_is_accepted_only_on_the_link_of_the_leaving_node() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "b");
    let unknown = driver.accept(0, "127.0.0.1:50000");
    driver.receive(unknown, Body::Leave { server_id: id("b") });
    let Body::Error(error) = driver.sent(unknown) else { panic!("not refused") };
    assert_eq!(error.code, ErrorCode::NotNative);
    assert_eq!(driver.statuses()[0].1, Status::Alive);
    driver.receive(link, Body::Leave { server_id: id("b") });
    assert_eq!(driver.statuses()[0].1, Status::Left);
    assert_eq!(driver.events(), [EventKind::PeerLeft]);
    // A configured peer still gets heartbeats, and an answer makes it alive again.
    driver.until(60_000);
    let link = driver.open();
    driver.answer_heartbeat(link, "b");
    assert_eq!(driver.statuses()[0].1, Status::Alive);
}

/// A node whose configured peers, on consecutive ports from 9102, have answered in turn with these ids.
fn with_answers(ids: &[&str]) -> (NodeDriver, Vec<LinkId>) {
    let peers: Vec<String> = (0..ids.len()).map(|nth| format!("127.0.0.1:{}", 9102 + nth)).collect();
    let mut driver = NodeDriver::new(config(&Vec::from_iter(peers.iter().map(String::as_str))));
    driver.until(0);
    let links: Vec<LinkId> = ids.iter().map(|_| driver.open()).collect();
    for (link, who) in links.iter().zip(ids) {
        driver.answer_heartbeat(*link, who);
    }
    (driver, links)
}

fn rows(expected: &[(&str, Status)]) -> Vec<(String, Status)> {
    expected.iter().map(|(key, status)| ((*key).to_owned(), *status)).collect()
}

#[test]
fn a_configured_peer_that_said_goodbye_times_out_without_a_further_event() {
    let (mut driver, links) = with_answers(&["b"]);
    driver.until(1000).receive(links[0], Body::Leave { server_id: id("b") });
    assert_eq!(driver.events().last(), Some(&EventKind::PeerLeft));
    assert_eq!(driver.until(6999).statuses(), rows(&[("b", Status::Left)]));
    assert_eq!(driver.until(7000).statuses(), rows(&[("b", Status::Timeout)]));
    assert_eq!(driver.until(60_000).events(), []);
}

#[test]
fn a_discovered_peer_that_said_goodbye_stays_left() {
    let mut driver = NodeDriver::new(config(&[]));
    let inbound = driver.accept(0, "127.0.0.1:50000");
    let presence = Some(Box::new(presence("b", "127.0.0.1:9102")));
    driver.receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence, listens: None }));
    driver.receive(inbound, Body::Leave { server_id: id("b") });
    assert_eq!(driver.until(60_000).statuses(), rows(&[("b", Status::Left)]));
}

#[test]
fn peers_with_one_id_keep_their_rows_and_keys_and_get_a_warning() {
    let (mut driver, links) = with_answers(&["same", "same", "same"]);
    let is_warning = |output: &&Output| matches!(output, Output::Log { text, .. } if text.contains("the same id"));
    assert_eq!(driver.out.iter().filter(is_warning).count(), 2);
    driver.out.clear();
    for ms in [2000, 4000, 6000] {
        driver.until(ms).answer_heartbeat(links[1], "same");
    }
    let expected = [("127.0.0.1:9103", Status::Alive), ("127.0.0.1:9104", Status::Timeout), ("same", Status::Timeout)];
    assert_eq!(driver.statuses(), rows(&expected));
    assert_eq!(driver.out.iter().filter(is_warning).count(), 0);
}

#[test]
fn an_id_that_is_the_address_of_another_row_is_not_used_as_a_key() {
    let (driver, _) = with_answers(&["127.0.0.1:9103", "127.0.0.1:9103"]);
    assert_eq!(driver.statuses(), rows(&[("127.0.0.1:9102", Status::Alive), ("127.0.0.1:9103", Status::Alive)]));
}

#[test]
fn a_native_peer_under_two_names_has_two_rows_of_which_one_counts() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102", "localhost:9102"]));
    driver.until(0);
    let links = [driver.open(), driver.open()];
    let presence = Some(Box::new(presence("b", "127.0.0.1:9102")));
    let answer = Body::HeartbeatAnswer(HeartbeatAnswer { server_id: id("b"), presence, details: None });
    driver.receive(links[0], answer.clone()).receive(links[1], answer.clone());
    let rows = driver.node.registry(driver.now);
    let keys = Vec::from_iter(rows.iter().map(|row| (row.key.as_str(), row.is_second_address())));
    assert_eq!(keys, [("b", false), ("localhost:9102", true)]);
    // The first address stops answering, so the id goes to the one at which the node is still alive.
    for ms in (1000..=12_000).step_by(1000) {
        driver.until(ms).receive(links[1], answer.clone());
    }
    assert_eq!(driver.statuses(), self::rows(&[("127.0.0.1:9102", Status::Timeout), ("b", Status::Alive)]));
}

#[test]
fn a_peer_that_sends_the_heartbeat_back_has_a_row_unless_this_node_has_received_it() {
    for (is_forwarded_here, expected) in [(false, rows(&[("127.0.0.1:9102", Status::Alive)])), (true, Vec::new())] {
        let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
        driver.until(0);
        let link = driver.open();
        let Body::Heartbeat(heartbeat) = driver.sent(link) else { panic!("no heartbeat") };
        if is_forwarded_here {
            let inbound = driver.accept(0, "127.0.0.1:50000");
            driver.receive(inbound, Body::Heartbeat(heartbeat.clone()));
        }
        let answer = HeartbeatAnswer { server_id: id("self"), presence: heartbeat.presence, details: None };
        assert_eq!(driver.receive(link, Body::HeartbeatAnswer(answer)).statuses(), expected);
    }
}

#[test]
fn this_node_among_its_own_peers_is_left_out() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9101"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "self");
    assert_eq!(driver.statuses(), []);
    // The address is retried from time to time, because another program may have taken it over.
    driver.out.clear();
    driver.until(59_000);
    assert!(!driver.out.iter().any(|output| matches!(output, Output::Open { .. })));
    driver.until(60_000);
    let link = driver.open();
    driver.answer_heartbeat(link, "other");
    assert_eq!(driver.statuses(), [("other".to_owned(), Status::Alive)]);
}

#[test]
fn any_reply_marks_a_third_party_peer_alive_and_its_address_identifies_it_until_it_sends_an_id() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.feed(Input::Stray { link, line: "{\"alive\":1}".to_owned(), wrong: None });
    let known_as = |name: &str| [(name.to_owned(), Status::Alive)];
    assert_eq!(driver.statuses(), known_as("127.0.0.1:9102"));
    // A peer that echoes this node's id must not be mistaken for this node.
    driver.until(2000).answer_heartbeat(link, "self");
    assert_eq!(driver.statuses(), known_as("127.0.0.1:9102"));
    driver.until(4000);
    let line = "{\"server_uuid\": \"B\", \"response\": \"who?\"}".to_owned();
    driver.feed(Input::Stray { link, line, wrong: None });
    assert_eq!(driver.statuses(), known_as("B"));
    driver.until(6000).answer_heartbeat(link, "self");
    assert_eq!(driver.statuses(), known_as("B"));
    assert_eq!(driver.events(), [EventKind::PeerAlive], "nobody was replaced");
    driver.until(60_000);
    assert_eq!(driver.statuses(), [("B".to_owned(), Status::Timeout)]);
}

#[test]
fn connection_errors_are_shown_as_the_peers_reason() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    let reason = |driver: &NodeDriver| driver.node.registry(driver.now)[0].reason.clone();
    driver.until(0);
    let link = driver.open();
    driver.feed(Input::LinkClosed { link, reason: "reset".to_owned() });
    assert!(reason(&driver).contains("did not answer: reset"), "{}", reason(&driver));
    driver.until(3000);
    let (link, _) = driver.expect_connect();
    driver.feed(Input::LinkRefused { link, reason: "no route".to_owned(), is_port_closed: false });
    assert_eq!(reason(&driver), "has never answered; no route");
    driver.until(60_000);
    driver.expect_connect();
}

#[test]
fn one_host_that_invents_ids_cannot_fill_the_registry() {
    let mut driver = NodeDriver::new(config(&[]));
    let mut learn = |link: u64, id: usize, host: &str| {
        let inbound = driver.accept(link, &format!("{host}:50000"));
        let caller = presence(&format!("peer-{id}"), &format!("{host}:{}", 1 + id));
        driver.receive(
            inbound,
            Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(caller)), listens: None }),
        );
        driver.statuses().len()
    };
    for id in 0..300 {
        learn(0, id, "192.0.2.1");
    }
    assert_eq!(learn(0, 300, "192.0.2.1"), mutirao_peers::registry::MAX_DISCOVERED_PER_HOST);
    assert_eq!(learn(2, 301, "192.0.2.2"), mutirao_peers::registry::MAX_DISCOVERED_PER_HOST + 1);
}

#[test]
fn an_inbound_native_peers_presence_is_updated_while_it_is_alive() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "b");
    let inbound = driver.accept(0, "127.0.0.1:50000");
    let caller = presence("b", "127.0.0.1:9102");
    driver
        .receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(caller)), listens: None }));
    assert_eq!(driver.node.registry(driver.now)[0].name.as_deref(), Some("b"));
    // Another node that connects from the address of `b` does not change what is known about `b`.
    let other = Presence { name: "not b".to_owned(), ..presence("c", "127.0.0.1:9102") };
    driver
        .receive(inbound, Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(other)), listens: None }));
    let names: Vec<_> = driver.node.registry(driver.now).into_iter().filter_map(|entry| entry.name).collect();
    assert_eq!(names, ["b"]);
}

#[test]
fn a_lost_learnt_peer_is_contacted_at_the_address_that_it_next_connects_from() {
    let mut driver = NodeDriver::new(config(&[]));
    let inbound = driver.accept(0, "192.0.2.7:50000");
    let heartbeat = |address: &str| {
        Body::Heartbeat(Heartbeat { sender: None, presence: Some(Box::new(presence("b", address))), listens: None })
    };
    driver.receive(inbound, heartbeat("192.0.2.7:9102"));
    let (link, _) = driver.expect_connect();
    driver.feed(Input::LinkRefused { link, reason: "refused".to_owned(), is_port_closed: false });
    driver.receive(inbound, heartbeat("192.0.2.7:9103")).until(200);
    assert_eq!(driver.expect_connect().1, at("192.0.2.7:9103"));
    assert_eq!(driver.statuses().len(), 1);
}

#[test]
fn time_spent_suspended_does_not_count_towards_peer_timeouts() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "b").until(1000);
    // After an hour of suspension, the sockets are read first (without messages), then the tick comes.
    driver.now = Time::ZERO + Duration::from_secs(3600);
    driver.feed(Input::HeartbeatsAnswered { count: 1 }).feed(Input::Tick);
    assert_eq!(driver.statuses()[0].1, Status::Alive);
    driver.answer_heartbeat(link, "b");
    assert_eq!(driver.statuses()[0].1, Status::Alive);
    // Time after the suspension counts towards the timeout again.
    driver.until(3_600_000 + 6000);
    assert_eq!(driver.statuses()[0].1, Status::Timeout);
}

#[test]
fn a_suspension_is_compensated_once_however_many_inputs_follow() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "b").until(1000);
    let due = driver.node.deadline().unwrap();
    driver.now = due + Duration::from_secs(3);
    for _ in 0..10 {
        driver.feed(Input::HeartbeatsAnswered { count: 1 });
    }
    driver.feed(Input::Tick);
    // The last answer came at 0, and 3 s of suspension do not count, so TIMEOUT is at 9 s.
    driver.until(8999);
    assert_eq!(driver.statuses()[0].1, Status::Alive);
    driver.until(9000);
    assert_eq!(driver.statuses()[0].1, Status::Timeout);
}

#[test]
fn streams_get_each_event_once_until_their_link_closes() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    let watcher = driver.accept(0, "127.0.0.1:50000");
    driver.receive(watcher, Body::Events);
    assert_eq!(driver.sent(watcher), Body::EventsAnswer { seq: 0 });
    driver.until(0);
    let link = driver.open();
    driver.answer_heartbeat(link, "b");
    let Body::Event(event) = driver.sent(watcher) else { panic!("no event") };
    assert_eq!((event.seq, event.kind), (1, EventKind::PeerAlive));
    driver.feed(Input::LinkClosed { link: watcher, reason: "closed".to_owned() }).until(6000);
    let to_watcher = |output: &Output| matches!(output, Output::Send { link, .. } if *link == watcher);
    assert!(!driver.out.iter().any(to_watcher));
}

#[test]
fn nodes_are_paged_in_the_order_of_keys() {
    let peers: Vec<String> = (1..=150).map(|n| format!("10.0.0.{n}:9101")).collect();
    let peers: Vec<&str> = peers.iter().map(String::as_str).collect();
    let mut driver = NodeDriver::new(config(&peers));
    let link = driver.accept(0, "127.0.0.1:50000");
    let mut after = None;
    let mut keys = Vec::new();
    let mut pages = 0;
    loop {
        driver.receive(link, Body::Nodes(Box::new(NodesQuery { after: after.clone(), ..NodesQuery::default() })));
        let Body::NodesAnswer(page) = driver.sent(link) else { panic!("no page") };
        keys.extend(page.nodes.iter().map(|entry| entry.key.clone()));
        pages += 1;
        after = keys.last().cloned();
        if !page.more {
            break;
        }
    }
    assert_eq!((pages, keys.len()), (3, 150));
    assert!(keys.is_sorted());
}

#[test]
fn asking_for_an_unknown_node_is_an_error() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    let link = driver.accept(0, "127.0.0.1:50000");
    driver
        .receive(link, Body::Nodes(Box::new(NodesQuery { name: Some("nobody".to_owned()), ..NodesQuery::default() })));
    let Body::Error(error) = driver.sent(link) else { panic!("no error") };
    assert_eq!((error.code, error.retry), (ErrorCode::NotFound, true));
    driver.receive(
        link,
        Body::Nodes(Box::new(NodesQuery { address: Some(at("127.0.0.1:9102")), ..NodesQuery::default() })),
    );
    assert!(matches!(driver.sent(link), Body::NodesAnswer(page) if page.nodes.len() == 1));
}

#[test]
fn a_name_without_a_presence_is_shown_while_the_same_peer_answers() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    let shown = |driver: &NodeDriver| driver.node.registry(driver.now).pop().map(|entry| (entry.name, entry.role));
    let details = mutirao_wire::third_party::HeartbeatDetails { name: Some("beta".to_owned()), ..Default::default() };
    let answer = HeartbeatAnswer { server_id: id("b"), presence: None, details: Some(Box::new(details)) };
    driver.receive(link, Body::HeartbeatAnswer(answer));
    assert_eq!(shown(&driver), Some((Some("beta".to_owned()), None)));
    driver.until(2500);
    driver.answer_heartbeat(link, "b");
    assert_eq!(shown(&driver), Some((Some("beta".to_owned()), None)));
    driver.until(5000);
    driver.answer_heartbeat(link, "c");
    assert_eq!(shown(&driver), Some((None, None)));
}

#[test]
fn stopping_sends_leave_to_native_peers_only() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102", "127.0.0.1:9103"]));
    driver.until(0);
    let native = driver.open();
    let third_party = driver.open();
    let known = Some(Box::new(presence("b", "127.0.0.1:9102")));
    driver
        .receive(native, Body::HeartbeatAnswer(HeartbeatAnswer { server_id: id("b"), presence: known, details: None }));
    driver.answer_heartbeat(third_party, "c");
    driver.out.clear();
    driver.feed(Input::Command(Command::Stop));
    let goodbyes: Vec<LinkId> = (driver.out.iter())
        .filter_map(|output| match output {
            Output::Send { link, message } if matches!(message.body, Body::Leave { .. }) => Some(*link),
            _ => None,
        })
        .collect();
    assert_eq!(goodbyes, [native]);
    assert_eq!(driver.out.back(), Some(&Output::Stopped));
    assert_eq!(driver.node.deadline(), None);
}

#[test]
fn a_third_party_peer_that_answers_with_an_error_is_alive_and_gets_a_new_connection() {
    let mut driver = NodeDriver::new(config(&["127.0.0.1:9102"]));
    driver.until(0);
    let link = driver.open();
    let detail = format!("no\x1b[2J{}", "!".repeat(70_000));
    let error = mutirao_wire::ErrorAnswer::new("", ErrorCode::Other("WHAT".to_owned()), detail);
    driver.receive(link, Body::Error(Box::new(error)));
    assert_eq!(driver.statuses(), [("127.0.0.1:9102".to_owned(), Status::Alive)]);
    let reason = &driver.node.registry(driver.now)[0].reason;
    assert!(reason.contains("WHAT: no[2J!!!"), "{reason}");
    assert!(reason.len() < 250 && !reason.contains('\x1b'), "it stands on one short line");
    driver.expect("close", |output| matches!(output, Output::Close { .. }).then_some(()));
}

#[test]
fn bad_settings_are_refused_by_name() {
    let named = |config: Config| match config.check() {
        Err(ConfigError::Range { setting, .. }) => setting,
        Ok(()) => panic!("accepted"),
    };
    let second = Duration::from_secs(1);
    assert_eq!(named(Config { interval: Duration::ZERO, ..config(&[]) }), "interval");
    assert_eq!(named(Config { interval: 6 * second, ..config(&[]) }), "timeout");
    assert_eq!(named(Config { forget: 6 * second, ..config(&[]) }), "forget");
    assert_eq!(named(Config { group: String::new(), ..config(&[]) }), "group");
}

#[test]
fn a_borrowed_worker_that_is_no_longer_needed_is_sent_back() {
    use mutirao_wire::{JobRef, Json, LoanAnswer, MoveKind, OfferedWorker, Permille, ServiceName, Submit, WorkerAlive};
    let load = LoadConfig { capacity: 1, release: 1, hold: Duration::ZERO, cpu_threshold: Permille::new(0) };
    let queue = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
    let mut it = NodeDriver::new(Config { load, queue, ..config(&["127.0.0.1:9102"]) });
    it.node.lend(LoanConfig::default(), 1, 1, Time::ZERO).unwrap();
    it.feed(Input::Tick);
    let peer = it.open();
    let presence = Some(Box::new(presence("B", "127.0.0.1:9102")));
    it.receive(peer, Body::HeartbeatAnswer(HeartbeatAnswer { server_id: id("B"), presence, details: None }));
    let client = it.accept(2, "127.0.0.1:50000");
    let name = |text: &str| ServiceName::new(text).unwrap();
    for nth in 0..3 {
        let key = Some(format!("job-{nth}"));
        let submit = Submit { key, ..Submit::new(name("query"), name("run"), Json::of(&serde_json::json!(1))) };
        it.receive(client, Body::from(submit));
    }
    it.until(300);
    let mark = it.expect("request for workers", |output| match output {
        Output::Send { message: Message { id, body: Body::LoanRequest(_) }, .. } => Some(id.clone()),
        _ => None,
    });
    let workers = vec![OfferedWorker { worker: id("W"), address: None, terms: None }];
    let answer = LoanAnswer::Accepted { master: Some(id("B")), offered: 1, workers, dialect: None };
    it.feed(Input::Message { link: peer, message: Message { id: mark, body: Body::LoanAnswer(Box::new(answer)) } });
    for nth in 0..3 {
        it.receive(client, Body::cancel(JobRef::Key(format!("job-{nth}"))));
    }
    it.until(1000);
    let guest = it.accept(4, "127.0.0.1:50001");
    let alive = || {
        let alive = WorkerAlive { worker: id("W"), owner: Some("B".to_owned()), listens: None, native: None };
        Body::WorkerAlive(Box::new(alive))
    };
    it.out.clear();
    it.receive(guest, alive());
    it.until(2000);
    it.receive(guest, alive());
    let kind = it.expect("order to go home", |output| match output {
        Output::Send { link, message: Message { body: Body::Move(order), .. } } if *link == guest => Some(order.kind),
        _ => None,
    });
    assert_eq!(kind, MoveKind::Return);
}
