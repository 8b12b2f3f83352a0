use mutirao_state_machine::{Config, Effect, Output, StateMachine};
use mutirao_wire::{HeartbeatAnswer, Permille, Presence, ServerId};

use super::*;

/// A master with the default interval of 2 s and timeout of 6 s, and one configured peer.
struct ProbeBench {
    registry: Registry,
    link: LinkId,
    now: Time,
}

fn address() -> Address {
    "10.0.0.2:9101".parse().unwrap()
}

fn idle() -> PeerLoad {
    PeerLoad { cpu: Some(Permille::new(100)), ..PeerLoad::default() }
}

impl ProbeBench {
    /// Creates a bench whose first heartbeat is pending.
    fn new() -> ProbeBench {
        let config = Config { peers: vec![address()], ..Config::default() };
        let mut registry = Registry::new(&config, ServerId::new("self").unwrap(), 1, Time::ZERO);
        registry.enable_probes();
        let mut bench = ProbeBench { registry, link: LinkId(0), now: Time::ZERO };
        assert_eq!(bench.next(), ["full"]);
        bench
    }

    /// The kinds of messages that the registry has sent since the last call. Every connection opens immediately.
    fn sent(&mut self) -> Vec<&'static str> {
        let mut sent = Vec::new();
        while let Some(effect) = self.registry.poll_effect() {
            match effect {
                Effect::Output(Output::Open { link, .. }) => {
                    self.link = link;
                    let local = "10.0.0.1:40000".parse().unwrap();
                    self.registry.on_opened(link, local, address().socket().unwrap(), self.now);
                }
                Effect::Notice(RegistryNotice::SendHeartbeat { .. }) => sent.push("full"),
                Effect::Notice(RegistryNotice::SendPlainHeartbeat { .. }) => sent.push("plain"),
                Effect::Notice(RegistryNotice::SendHello { .. }) => sent.push("HELLO"),
                Effect::Notice(RegistryNotice::SendLoad { .. }) => sent.push("LOAD"),
                _ => {}
            }
        }
        self.registry.check_invariants();
        sent
    }

    /// Advances the clock until the registry sends a message.
    fn next(&mut self) -> Vec<&'static str> {
        loop {
            self.now = self.now.max(self.registry.deadline().unwrap());
            self.registry.tick(self.now);
            let sent = self.sent();
            if !sent.is_empty() {
                return sent;
            }
        }
    }

    fn answer_as(&mut self, id: &str, is_master: bool) -> Vec<&'static str> {
        let server_id = ServerId::new(id).unwrap();
        let presence = Presence {
            server_id: server_id.clone(),
            name: "student".to_owned(),
            address: address(),
            role: Role::Master,
            group: "default".to_owned(),
            group_presence: Default::default(),
            load: Default::default(),
            services: Vec::new(),
        };
        let answer = HeartbeatAnswer { server_id, presence: is_master.then(|| Box::new(presence)), details: None };
        self.registry.on_answer(self.link, None, answer, self.now);
        self.sent()
    }

    fn answer(&mut self) -> Vec<&'static str> {
        self.answer_as("student", false)
    }

    fn answer_as_master(&mut self) -> Vec<&'static str> {
        self.answer_as("student", true)
    }

    fn close(&mut self) {
        self.registry.on_closed(self.link, "closed".to_owned(), self.now);
    }

    fn report(&mut self, outcome: Result<PeerLoad, LoadError>) -> usize {
        self.registry.on_load_answer(&address(), outcome, self.now);
        self.registry.third_party_targets().len()
    }
}

#[test]
fn a_silent_peer_gets_the_plain_heartbeat_on_each_connection() {
    let mut bench = ProbeBench::new();
    let first = bench.link;
    assert_eq!(bench.next(), ["plain"]);
    assert_eq!((bench.link, bench.now), (first, Time::ZERO + PLAIN_HEARTBEAT_DELAY));
    assert_eq!([bench.next(), bench.next()], [["full"], ["plain"]]);
}

#[test]
fn a_peer_that_answers_only_the_plain_heartbeat_keeps_getting_it_until_another_one_replaces_it() {
    let mut bench = ProbeBench::new();
    bench.next();
    for _ in 0..3 {
        let mut sent = bench.answer();
        sent.retain(|task| *task != "LOAD");
        assert_eq!(if sent.is_empty() { bench.next() } else { sent }, ["plain"]);
    }
    bench.answer();
    bench.close();
    assert_eq!(bench.next(), ["plain"]);
    let old = bench.link;
    assert!(bench.answer_as("native", false).contains(&"full"));
    assert_ne!(bench.link, old);
}

#[test]
fn a_peer_that_ignores_the_full_heartbeat_on_a_later_connection_gets_the_plain_one_before_its_timeout() {
    let mut bench = ProbeBench::new();
    bench.answer();
    bench.close();
    assert_eq!([bench.next(), bench.next()], [["full"], ["plain"]]);
    assert_eq!(bench.registry.view(bench.now)[0].status, Status::Alive);
}

#[test]
fn a_peer_that_rejects_the_full_heartbeat_gets_the_plain_one_once() {
    for may_be_about_form in [true, false] {
        let mut bench = ProbeBench::new();
        let mut reject = || {
            bench.registry.on_rejected(bench.link, "error".to_owned(), may_be_about_form, bench.now);
            bench.next()[0]
        };
        assert_eq!([reject(), reject(), reject()], [if may_be_about_form { "plain" } else { "full" }, "full", "full"]);
    }
}

#[test]
fn the_second_answer_of_a_slow_native_peer_proves_nothing() {
    let mut bench = ProbeBench::new();
    bench.next();
    assert_eq!(bench.answer_as_master(), ["HELLO", "full"]);
    assert!(bench.answer().is_empty());
    assert!(bench.registry.on_hello_answer(bench.link, Implementation::Native, mutirao_wire::Protocol::OWN));
    assert!(bench.registry.masters()[0].accepts_clients());
}

#[test]
fn a_slow_course_peer_gets_neither_load_queries_nor_plain_heartbeats() {
    let mut bench = ProbeBench::new();
    bench.next();
    bench.registry.set_answer_form(bench.link, true, Vec::new());
    assert!(bench.answer().is_empty());
    assert_eq!(bench.next(), ["full"]);
}

#[test]
fn a_peer_is_a_redirect_target_only_while_it_reports_spare_capacity() {
    let mut bench = ProbeBench::new();
    let saturated = PeerLoad { saturated: Some(true), ..idle() };
    for (outcome, targets) in [(Ok(idle()), 1), (Ok(saturated), 0), (Ok(idle()), 1), (Err(LoadError::Unanswered), 0)] {
        assert_eq!(bench.answer(), ["LOAD"]);
        assert_eq!(bench.report(outcome), targets);
        assert!(bench.registry.masters().is_empty());
        bench.next();
    }
}

#[test]
fn a_peer_that_does_not_know_load_is_asked_rarely_and_stays_alive() {
    let mut bench = ProbeBench::new();
    let mut polls = 0;
    while bench.now < Time::ZERO + Duration::from_secs(300) {
        polls += bench.answer().len();
        bench.report(Err(LoadError::Unanswered));
        bench.next();
    }
    assert!((10..=14).contains(&polls), "{polls}");
    assert_eq!(bench.registry.view(bench.now)[0].status, Status::Alive);
}

#[test]
fn a_killed_peer_is_no_target_although_it_is_still_alive_in_the_registry() {
    let mut bench = ProbeBench::new();
    bench.answer();
    bench.report(Ok(idle()));
    bench.close();
    bench.next();
    bench.registry.on_connect_failed(bench.link, "connection refused".to_owned(), bench.now);
    assert_eq!(bench.registry.view(bench.now)[0].status, Status::Alive);
    assert!(bench.registry.third_party_targets().is_empty());
}

#[test]
fn a_master_that_skips_hello_is_a_third_party_and_gets_no_jobs() {
    let mut bench = ProbeBench::new();
    assert_eq!(bench.answer_as_master(), ["HELLO"]);
    assert!(bench.registry.masters().is_empty(), "not before it has answered");
    bench.next();
    assert_eq!(bench.answer_as_master(), ["LOAD"]);
    assert!(bench.registry.masters().is_empty());
    let entry = bench.registry.view(bench.now).remove(0);
    assert_eq!((entry.role, entry.load, entry.score), (None, None, None));
    assert_eq!(bench.report(Ok(idle())), 1);
}

#[test]
fn an_entry_has_the_cpu_load_that_its_score_assumes_and_notes_that_it_is_unreported() {
    let mut bench = ProbeBench::new();
    bench.answer();
    bench.report(Ok(PeerLoad { pending: Some(3), saturated: Some(false), workers: Some(0), ..PeerLoad::default() }));
    let entry = bench.registry.view(bench.now).remove(0);
    let load = entry.load.unwrap();
    assert_eq!((load.cpu, load.pending), (Permille::new(500), 3));
    assert_eq!(entry.score, Some(mutirao_wire::Score::of(load.cpu, entry.rtt.unwrap())));
    assert_eq!(entry.unreported, [LoadField::Cpu, LoadField::Memory, LoadField::Running]);
}

#[test]
fn one_broken_connection_does_not_make_a_master_a_third_party() {
    let mut bench = ProbeBench::new();
    for _ in 0..MAX_DISCONNECTS {
        assert!(bench.answer_as_master().contains(&"HELLO"));
        assert_eq!(bench.registry.group_view(bench.now).masters[0].implementation, Implementation::Unknown);
        bench.close();
        bench.next();
    }
    assert!(bench.answer_as_master().contains(&"LOAD"));
}

#[test]
fn an_answer_with_our_id_is_an_echo_unless_it_comes_from_our_port() {
    for (local, listed) in [("10.0.0.1:40000", 1), ("10.0.0.2:40000", 0)] {
        let mut bench = ProbeBench::new();
        bench.registry.on_opened(bench.link, local.parse().unwrap(), address().socket().unwrap(), bench.now);
        bench.answer_as("self", false);
        assert_eq!(bench.registry.view(bench.now).len(), listed);
    }
}

#[test]
fn a_master_with_another_protocol_number_is_only_listed_and_is_asked_until_it_is_upgraded() {
    let mut bench = ProbeBench::new();
    for protocol in [mutirao_wire::Protocol(1), mutirao_wire::Protocol(1), mutirao_wire::Protocol::OWN] {
        assert!(bench.answer_as_master().contains(&"HELLO"));
        assert!(bench.registry.on_hello_answer(bench.link, Implementation::Native, protocol));
        let view = bench.registry.group_view(bench.now);
        assert!(view.masters[0].alive);
        assert_eq!(
            (bench.registry.masters().is_empty(), view.masters[0].link.is_none()),
            (protocol.is_other(), protocol.is_other())
        );
        bench.next();
    }
    assert!(!bench.answer_as_master().contains(&"HELLO"));
}
