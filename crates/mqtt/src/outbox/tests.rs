use std::sync::Arc;

use crossbeam_channel::{Receiver, unbounded};
use mio::{Poll, Token, Waker};
use mutirao_wire::ErrorCode;

use super::*;
use crate::packet::{Delivery, Packet};
use crate::terms::Terms;

/// The ways in which a broker refuses a message.
#[derive(Clone, Copy, Debug)]
enum Way {
    Code,
    Silence,
    Closing,
}

const WAYS: [Way; 3] = [Way::Code, Way::Silence, Way::Closing];

/// An outbox with a broker and a clock.
struct Stage {
    outbox: Outbox,
    orders: Receiver<Order>,
    now: Instant,
    connections: usize,
    /// The topics and the payloads that the broker has taken.
    taken: Vec<(String, String)>,
}

impl Stage {
    fn new() -> Stage {
        let outbox = Outbox::new("m".into());
        let mut stage = Stage { outbox, orders: unbounded().1, now: Instant::now(), connections: 0, taken: Vec::new() };
        stage.connect(None);
        stage
    }

    fn connect(&mut self, code: Option<u8>) {
        self.outbox.disconnected(code, self.now);
        let (orders, receiver) = unbounded();
        let waker = Arc::new(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap());
        self.outbox.client =
            Some(Client { orders, waker, terms: Terms { window: 20, largest: 50_000, ..Terms::UNLIMITED } });
        self.outbox.is_subscribed = true;
        self.outbox.repeat();
        self.orders = receiver;
        self.connections += 1;
    }

    fn next(&mut self) -> Option<Delivery> {
        self.outbox.flush(self.now);
        let Order::Send(bytes) = self.orders.try_recv().ok()? else {
            self.connect(None);
            return self.next();
        };
        let Some((Some(Packet::Message(message)), _)) = packet::read(&bytes, true) else { panic!("{bytes:?}") };
        Some(message)
    }

    fn run(&mut self, seconds: u32, way: Way, is_refused: impl Fn(&str, &str) -> bool) {
        for _ in 0..seconds {
            while let Some(Delivery { topic, payload, ack, .. }) = self.next() {
                let payload = String::from_utf8(payload).unwrap();
                match (is_refused(&topic, &payload), way) {
                    (false, _) => {
                        self.outbox.confirmed(ack.unwrap(), 0, self.now);
                        self.taken.push((topic, payload));
                    }
                    (true, Way::Code) => self.outbox.confirmed(ack.unwrap(), 0x87, self.now),
                    (true, Way::Silence) => {}
                    (true, Way::Closing) => self.connect(None),
                }
            }
            self.now += Duration::from_secs(1);
            self.outbox.has_read(self.now, self.now);
            self.outbox.tick(self.now);
        }
    }

    fn result(&mut self, key: &str) {
        self.outbox.tell("results", Some(key), Body::Load);
    }

    fn count(&self, topic: &str) -> usize {
        self.taken.iter().filter(|(its, _)| its == topic).collect::<std::collections::BTreeSet<_>>().len()
    }
}

#[test]
fn without_a_broker_it_stays_bounded_and_keeps_results() {
    let mut outbox = Outbox::new("m".into());
    for number in 0..MAX_QUEUED + 10 {
        outbox.error(None, ErrorAnswer::new("SUBMIT", ErrorCode::Busy, "no"));
        outbox.retain("m/state".into(), number.to_string());
    }
    outbox.tell("results", Some("a\"b"), Body::Load);
    assert_eq!((outbox.queued.len(), outbox.changed.len(), outbox.results), (MAX_QUEUED + 1, 1, 1));
    assert_eq!(outbox.queued.back().unwrap().payload, r#"{"KEY":"a\"b","TASK":"LOAD"}"#);
}

#[test]
fn a_confirmation_counts_for_the_packet_that_it_names() {
    let mut stage = Stage::new();
    stage.result("lost");
    stage.result("confirmed");
    let second = stage.next().and_then(|_| stage.next()).unwrap();
    for packet in [second.ack.unwrap(), second.ack.unwrap(), 9999] {
        stage.outbox.confirmed(packet, 0, stage.now);
    }
    stage.connect(None);
    stage.run(1, Way::Code, |_, _| false);
    assert!(matches!(&stage.taken[..], [(_, payload)] if payload.contains("lost")), "{:?}", stage.taken);
}

#[test]
fn one_refused_result_holds_up_no_other_and_comes_when_it_is_allowed() {
    for way in WAYS {
        let mut stage = Stage::new();
        (0..200).for_each(|number| stage.result(&format!("k{number:03}")));
        stage.run(1, way, |_, payload| payload.contains("k007"));
        assert_eq!(stage.count("m/results"), 199, "{way:?}");
        stage.run(3600, way, |_, payload| payload.contains("k007"));
        assert!(stage.connections < 20, "{way:?}: {}", stage.connections);
        stage.run(601, way, |_, _| false);
        assert_eq!((stage.count("m/results"), stage.outbox.results), (200, 0), "{way:?}");
    }
}

#[test]
fn refused_topics_hold_up_no_result_and_get_their_latest_payload_when_they_are_allowed() {
    for way in WAYS {
        let mut stage = Stage::new();
        for payload in ["old", "new"] {
            for number in 0..300 {
                stage.outbox.retain(format!("ha/{number}/config"), payload.into());
                stage.outbox.tell("events", Some(payload), Body::Load);
                stage.result(&format!("{payload}{number}"));
            }
            stage.run(10, way, |topic, _| topic != "m/results");
        }
        assert_eq!(stage.count("m/results"), 600, "{way:?}");
        assert!(stage.connections < 30, "{way:?}: {}", stage.connections);
        stage.run(100, way, |_, _| false);
        assert!((0..300).all(|number| stage.count(&format!("ha/{number}/config")) == 1), "{way:?}");
        assert!(stage.taken.iter().all(|(_, payload)| payload != "old"));
    }
}

#[test]
fn small_results_pass_many_that_are_too_large() {
    for way in WAYS {
        let mut stage = Stage::new();
        (0..50).for_each(|number| stage.result(&format!("{number:2000}")));
        stage.result(&"x".repeat(60_000));
        stage.result("small");
        stage.run(10, way, |_, payload| payload.len() > 1000);
        assert_eq!(stage.count("m/results"), 1, "{way:?}");
        for number in 2..20 {
            stage.result(&number.to_string());
            stage.run(2, way, |_, payload| payload.len() > 1000);
            assert_eq!(stage.count("m/results"), number, "{way:?}");
        }
    }
}

#[test]
fn results_outlast_a_broker_that_fails_again_and_again() {
    let mut stage = Stage::new();
    (0..100).for_each(|number| stage.result(&number.to_string()));
    stage.run(10_000, Way::Closing, |_, _| true);
    stage.run(601, Way::Closing, |_, _| false);
    assert_eq!(stage.count("m/results"), 100);
}

#[test]
fn a_broker_without_retain_and_qos_gets_neither_and_what_it_has_not_read_comes_again() {
    let mut stage = Stage::new();
    stage.outbox.client.as_mut().unwrap().terms = Terms { retains: false, qos: 0, ..Terms::UNLIMITED };
    stage.outbox.retain("m/status".into(), "online".into());
    stage.result("unread");
    stage.outbox.flush(stage.now);
    let Ok(Order::SendUnconfirmed(packet, bytes)) = stage.orders.try_recv() else { panic!("QoS 0 is expected") };
    assert_eq!(bytes, b"\x30\x11\0\x08m/status\0online");
    stage.outbox.confirmed(packet, 0, stage.now);
    stage.connect(None);
    stage.run(1, Way::Code, |_, _| false);
    assert_eq!(stage.count("m/results"), 1);
}

#[test]
fn a_topic_is_followed_once_on_each_connection_without_wildcards() {
    let mut stage = Stage::new();
    for (has_wildcards, subscriptions) in [(true, 0), (false, 1), (false, 1)] {
        stage.connect(None);
        stage.outbox.client.as_mut().unwrap().terms.has_wildcards = has_wildcards;
        (0..3).for_each(|_| stage.outbox.follow("m/workers/a/set".into()));
        assert_eq!(stage.orders.try_iter().filter(|it| matches!(it, Order::Subscribe(_))).count(), subscriptions);
    }
}
