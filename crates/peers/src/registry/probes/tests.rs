use mutirao_state_machine::{Config, Effect, Output, StateMachine};
use mutirao_wire::{HeartbeatAnswer, Permille, Presence, ServerId};

use super::*;

/// A master with the default interval of 2 s and timeout of 6 s, and one configured peer.
struct Bench {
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

impl Bench {
    /// The first heartbeat is pending.
    fn new() -> Bench {
        let config = Config { peers: vec![address()], ..Config::default() };
        let mut registry = Registry::new(&config, ServerId::new("self").unwrap(), 1, Time::ZERO);
        registry.enable_probes();
        let mut bench = Bench { registry, link: LinkId(0), now: Time::ZERO };
        assert_eq!(bench.next(), ["full"]);
        bench
    }

    /// What the registry has sent since the last call. Every connection opens immediately.
    fn sent(&mut self) -> Vec<&'static str> {
        let mut sent = Vec::new();
        while let Some(effect) = self.registry.poll_effect() {
            match effect {
                Effect::Output(Output::Open { link, .. }) => {
                    self.link = link;
                    let local = "10.0.0.1:40000".parse().unwrap();
                    self.registry.opened(link, local, address().socket().unwrap(), self.now);
                }
                Effect::Notice(Notice::Ask { .. }) => sent.push("full"),
                Effect::Notice(Notice::AskPlainly { .. }) => sent.push("plain"),
                Effect::Notice(Notice::AskHello { .. }) => sent.push("HELLO"),
                Effect::Notice(Notice::AskLoad { .. }) => sent.push("LOAD"),
                _ => {}
            }
        }
        self.registry.check_invariants();
        sent
    }

    /// Lets time pass until something is sent.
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
        let answer = HeartbeatAnswer { server_id, presence: is_master.then(|| Box::new(presence)) };
        self.registry.answered(self.link, None, answer, self.now);
        self.sent()
    }

    fn answer(&mut self) -> Vec<&'static str> {
        self.answer_as("student", false)
    }

    fn answer_as_master(&mut self) -> Vec<&'static str> {
        self.answer_as("student", true)
    }

    fn close(&mut self) {
        self.registry.closed(self.link, "closed".to_owned(), self.now);
    }

    fn report(&mut self, outcome: Result<PeerLoad, LoadError>) -> usize {
        self.registry.load_answered(&address(), outcome, self.now);
        self.registry.third_party_targets().len()
    }
}

#[test]
fn a_silent_peer_gets_the_plain_heartbeat_on_each_connection() {
    let mut bench = Bench::new();
    let first = bench.link;
    assert_eq!(bench.next(), ["plain"]);
    assert_eq!((bench.link, bench.now), (first, Time::ZERO + PLAIN_AFTER));
    assert_eq!([bench.next(), bench.next()], [["full"], ["plain"]]);
}

#[test]
fn a_peer_that_answers_only_the_plain_heartbeat_keeps_getting_it_until_another_one_replaces_it() {
    let mut bench = Bench::new();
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
    let mut bench = Bench::new();
    bench.answer();
    bench.close();
    assert_eq!([bench.next(), bench.next()], [["full"], ["plain"]]);
    assert_eq!(bench.registry.view(bench.now)[0].status, Status::Alive);
}

#[test]
fn a_peer_that_rejects_the_full_heartbeat_gets_the_plain_one_once() {
    for may_be_about_form in [true, false] {
        let mut bench = Bench::new();
        let mut reject = || {
            bench.registry.rejected(bench.link, "error".to_owned(), may_be_about_form, bench.now);
            bench.next()[0]
        };
        assert_eq!([reject(), reject(), reject()], [if may_be_about_form { "plain" } else { "full" }, "full", "full"]);
    }
}

#[test]
fn the_second_answer_of_a_slow_native_peer_proves_nothing() {
    let mut bench = Bench::new();
    bench.next();
    assert_eq!(bench.answer_as_master(), ["HELLO", "full"]);
    assert!(bench.answer().is_empty());
    assert!(bench.registry.hello_answered(bench.link, Implementation::Native));
    assert!(bench.registry.masters()[0].takes_clients());
}

#[test]
fn a_program_of_the_course_gets_neither_load_nor_plain_heartbeats_however_slow_it_is() {
    let mut bench = Bench::new();
    bench.next();
    bench.registry.set_course_form(bench.link, true);
    assert!(bench.answer().is_empty());
    assert_eq!(bench.next(), ["full"]);
}

#[test]
fn a_peer_is_a_target_only_while_its_last_answer_to_load_says_that_it_has_room() {
    let mut bench = Bench::new();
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
    let mut bench = Bench::new();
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
    let mut bench = Bench::new();
    bench.answer();
    bench.report(Ok(idle()));
    bench.close();
    bench.next();
    bench.registry.refused(bench.link, "connection refused".to_owned(), bench.now);
    assert_eq!(bench.registry.view(bench.now)[0].status, Status::Alive);
    assert!(bench.registry.third_party_targets().is_empty());
}

#[test]
fn a_master_that_skips_hello_is_a_third_party_and_gets_no_jobs() {
    let mut bench = Bench::new();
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
fn one_broken_connection_does_not_make_a_master_a_third_party() {
    let mut bench = Bench::new();
    for _ in 0..MAX_HANG_UPS {
        assert!(bench.answer_as_master().contains(&"HELLO"));
        assert_eq!(bench.registry.masters_seen().masters[0].implementation, Implementation::Unknown);
        bench.close();
        bench.next();
    }
    assert!(bench.answer_as_master().contains(&"LOAD"));
}

#[test]
fn its_own_id_is_an_echo_unless_the_connection_leads_to_its_own_port() {
    for (local, listed) in [("10.0.0.1:40000", 1), ("10.0.0.2:40000", 0)] {
        let mut bench = Bench::new();
        bench.registry.opened(bench.link, local.parse().unwrap(), address().socket().unwrap(), bench.now);
        bench.answer_as("self", false);
        assert_eq!(bench.registry.view(bench.now).len(), listed);
    }
}
