use std::sync::Arc;

use crossbeam_channel::{Receiver, unbounded};
use mio::{Poll, Token, Waker};
use mutirao_wire::ErrorCode;

use super::*;
use crate::limits::BrokerLimits;
use crate::packet::{BrokerMessage, MqttPacket};

/// The ways in which a broker refuses a message.
#[derive(Clone, Copy, Debug)]
enum RefusalMode {
    Code,
    Silence,
    Closing,
}

const MODES: [RefusalMode; 3] = [RefusalMode::Code, RefusalMode::Silence, RefusalMode::Closing];

/// An outbox connected to a fake broker, with a manual clock.
struct OutboxFixture {
    outbox: MqttOutbox,
    commands: Receiver<LinkCommand>,
    now: Instant,
    connections: usize,
    /// The topics and payloads that the broker has accepted.
    accepted: Vec<(String, String)>,
}

impl OutboxFixture {
    fn new() -> OutboxFixture {
        let outbox = MqttOutbox::new("m".into());
        let mut fixture = OutboxFixture {
            outbox,
            commands: unbounded().1,
            now: Instant::now(),
            connections: 0,
            accepted: Vec::new(),
        };
        fixture.connect(None);
        fixture
    }

    fn connect(&mut self, code: Option<u8>) {
        self.outbox.on_disconnected(code, self.now);
        let (commands, receiver) = unbounded();
        let waker = Arc::new(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap());
        self.outbox.client = Some(LinkSender {
            commands,
            waker,
            limits: BrokerLimits { window: 20, max_packet_bytes: 50_000, ..BrokerLimits::UNLIMITED },
        });
        self.outbox.is_subscribed = true;
        self.outbox.republish();
        self.commands = receiver;
        self.connections += 1;
    }

    fn next(&mut self) -> Option<BrokerMessage> {
        self.outbox.flush(self.now);
        let LinkCommand::Send(bytes) = self.commands.try_recv().ok()? else {
            self.connect(None);
            return self.next();
        };
        let Some((Some(MqttPacket::Message(message)), _)) = packet::read(&bytes, true) else { panic!("{bytes:?}") };
        Some(message)
    }

    fn run(&mut self, seconds: u32, mode: RefusalMode, is_refused: impl Fn(&str, &str) -> bool) {
        for _ in 0..seconds {
            while let Some(BrokerMessage { topic, payload, ack, .. }) = self.next() {
                let payload = String::from_utf8(payload).unwrap();
                match (is_refused(&topic, &payload), mode) {
                    (false, _) => {
                        self.outbox.on_confirmed(ack.unwrap(), 0, self.now);
                        self.accepted.push((topic, payload));
                    }
                    (true, RefusalMode::Code) => self.outbox.on_confirmed(ack.unwrap(), 0x87, self.now),
                    (true, RefusalMode::Silence) => {}
                    (true, RefusalMode::Closing) => self.connect(None),
                }
            }
            self.now += Duration::from_secs(1);
            self.outbox.on_read_up_to(self.now, self.now);
            self.outbox.tick(self.now);
        }
    }

    fn result(&mut self, key: &str) {
        self.outbox.publish("results", Some(key), Body::Load);
    }

    fn count(&self, topic: &str) -> usize {
        self.accepted
            .iter()
            .filter(|(published, _)| published == topic)
            .collect::<std::collections::BTreeSet<_>>()
            .len()
    }
}

#[test]
fn without_a_broker_it_stays_bounded_and_keeps_results() {
    let mut outbox = MqttOutbox::new("m".into());
    for number in 0..MAX_QUEUED + 10 {
        outbox.error(None, ErrorAnswer::new("SUBMIT", ErrorCode::Busy, "no"));
        outbox.retain("m/state".into(), number.to_string());
    }
    outbox.publish("results", Some("a\"b"), Body::Load);
    assert_eq!((outbox.queued.len(), outbox.changed.len(), outbox.pending_results), (MAX_QUEUED + 1, 1, 1));
    assert_eq!(outbox.queued.back().unwrap().payload, r#"{"KEY":"a\"b","TASK":"LOAD"}"#);
}

#[test]
fn confirmations_are_matched_by_packet_id() {
    let mut fixture = OutboxFixture::new();
    fixture.result("lost");
    fixture.result("confirmed");
    let second = fixture.next().and_then(|_| fixture.next()).unwrap();
    for packet in [second.ack.unwrap(), second.ack.unwrap(), 9999] {
        fixture.outbox.on_confirmed(packet, 0, fixture.now);
    }
    fixture.connect(None);
    fixture.run(1, RefusalMode::Code, |_, _| false);
    assert!(matches!(&fixture.accepted[..], [(_, payload)] if payload.contains("lost")), "{:?}", fixture.accepted);
}

#[test]
fn a_refused_result_blocks_no_other_and_is_delivered_once_allowed() {
    for mode in MODES {
        let mut fixture = OutboxFixture::new();
        (0..200).for_each(|number| fixture.result(&format!("k{number:03}")));
        fixture.run(1, mode, |_, payload| payload.contains("k007"));
        assert_eq!(fixture.count("m/results"), 199, "{mode:?}");
        fixture.run(3600, mode, |_, payload| payload.contains("k007"));
        assert!(fixture.connections < 20, "{mode:?}: {}", fixture.connections);
        fixture.run(601, mode, |_, _| false);
        assert_eq!((fixture.count("m/results"), fixture.outbox.pending_results), (200, 0), "{mode:?}");
    }
}

#[test]
fn refused_topics_hold_up_no_result_and_get_their_latest_payload_when_they_are_allowed() {
    for mode in MODES {
        let mut fixture = OutboxFixture::new();
        for payload in ["old", "new"] {
            for number in 0..300 {
                fixture.outbox.retain(format!("ha/{number}/config"), payload.into());
                fixture.outbox.publish("events", Some(payload), Body::Load);
                fixture.result(&format!("{payload}{number}"));
            }
            fixture.run(10, mode, |topic, _| topic != "m/results");
        }
        assert_eq!(fixture.count("m/results"), 600, "{mode:?}");
        assert!(fixture.connections < 30, "{mode:?}: {}", fixture.connections);
        fixture.run(100, mode, |_, _| false);
        assert!((0..300).all(|number| fixture.count(&format!("ha/{number}/config")) == 1), "{mode:?}");
        assert!(fixture.accepted.iter().all(|(_, payload)| payload != "old"));
    }
}

#[test]
fn small_results_overtake_oversized_ones() {
    for mode in MODES {
        let mut fixture = OutboxFixture::new();
        (0..50).for_each(|number| fixture.result(&format!("{number:2000}")));
        fixture.result(&"x".repeat(60_000));
        fixture.result("small");
        fixture.run(10, mode, |_, payload| payload.len() > 1000);
        assert_eq!(fixture.count("m/results"), 1, "{mode:?}");
        for number in 2..20 {
            fixture.result(&number.to_string());
            fixture.run(2, mode, |_, payload| payload.len() > 1000);
            assert_eq!(fixture.count("m/results"), number, "{mode:?}");
        }
    }
}

#[test]
fn results_survive_repeated_broker_failures() {
    let mut fixture = OutboxFixture::new();
    (0..100).for_each(|number| fixture.result(&number.to_string()));
    fixture.run(10_000, RefusalMode::Closing, |_, _| true);
    fixture.run(601, RefusalMode::Closing, |_, _| false);
    assert_eq!(fixture.count("m/results"), 100);
}

#[test]
fn unsupported_retain_and_qos_are_omitted_and_unread_messages_are_resent() {
    let mut fixture = OutboxFixture::new();
    fixture.outbox.client.as_mut().unwrap().limits = BrokerLimits { retains: false, qos: 0, ..BrokerLimits::UNLIMITED };
    fixture.outbox.retain("m/status".into(), "online".into());
    fixture.result("unread");
    fixture.outbox.flush(fixture.now);
    let Ok(LinkCommand::SendQos0(packet, bytes)) = fixture.commands.try_recv() else { panic!("QoS 0 is expected") };
    assert_eq!(bytes, b"\x30\x11\0\x08m/status\0online");
    fixture.outbox.on_confirmed(packet, 0, fixture.now);
    fixture.connect(None);
    fixture.run(1, RefusalMode::Code, |_, _| false);
    assert_eq!(fixture.count("m/results"), 1);
}

#[test]
fn a_topic_is_subscribed_once_per_connection_without_wildcards() {
    let mut fixture = OutboxFixture::new();
    for (has_wildcards, subscriptions) in [(true, 0), (false, 1), (false, 1)] {
        fixture.connect(None);
        fixture.outbox.client.as_mut().unwrap().limits.has_wildcards = has_wildcards;
        (0..3).for_each(|_| fixture.outbox.subscribe("m/workers/a/set".into()));
        assert_eq!(
            fixture.commands.try_iter().filter(|it| matches!(it, LinkCommand::Subscribe(_))).count(),
            subscriptions
        );
    }
}
