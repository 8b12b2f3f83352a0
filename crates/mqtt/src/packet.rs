//! The packets of MQTT 5 and 3.1.1 that a client with QoS 0 and 1 needs. In these packets, version 5 differs only by
//! lists of properties and by reason codes. Reading never panics, whatever the bytes are.

use std::time::Duration;

use mutirao_wire::MAX_LINE_BYTES;

use crate::link::Session;
use crate::options::Broker;
use crate::subscriptions::Filter;
use crate::terms::{Terms, Will};

pub(super) const PING: [u8; 2] = [0xc0, 0];
pub(super) const DISCONNECT: [u8; 2] = [0xe0, 0];

/// The packet number of every SUBSCRIBE. Only one is unanswered at a time.
pub(super) const SUBSCRIPTION: u16 = 1;

const KEEP_ALIVE_SECONDS: u16 = 20;

/// The rest of a longer packet is skipped.
const MAX_PACKET_BYTES: usize = 1 << 20;

/// A message from the broker.
#[derive(Debug, PartialEq)]
pub(super) struct Delivery {
    pub(super) topic: String,
    /// Cut after one byte more than a line may have.
    pub(super) payload: Vec<u8>,
    /// Whether the broker had stored it before this client subscribed.
    pub(super) retained: bool,
    /// Whether the broker may have sent it before, with the same packet number.
    pub(super) repeated: bool,
    /// The packet number, if the broker waits for an acknowledgement.
    pub(super) ack: Option<u16>,
}

/// A packet from the broker. From 0x80 on, a `code` is a refusal; so is any but 0 in `Connected`. `assigned` is
/// the client id that the broker has chosen.
#[derive(Debug, PartialEq)]
pub(super) enum Packet {
    Connected { code: u8, resumed: bool, terms: Terms, assigned: Option<String> },
    Subscribed { codes: Vec<u8> },
    Message(Delivery),
    Confirmed { packet: u16, code: u8 },
    Pong,
    Disconnected { code: u8 },
}

/// What a reason code of MQTT 5 means.
pub(super) fn reason(code: u8) -> String {
    match code {
        0x87 => "its access list forbids it".to_owned(),
        0x8f | 0x90 => "it does not allow the topic".to_owned(),
        0x95 => "the message is too large".to_owned(),
        0x96 | 0x97 => "a quota is used up".to_owned(),
        0x9a => "it retains no messages".to_owned(),
        0x9b => "it has only QoS 0".to_owned(),
        0x9c | 0x9d => "it says to use another server".to_owned(),
        _ => format!("reason code {code:#04x}"),
    }
}

pub(super) fn connect(broker: &Broker, session: &Session, is_v5: bool, will: Option<Will>) -> Vec<u8> {
    let flag = |is_set: bool, bits: u8| if is_set { bits } else { 0 };
    let mut flags = flag(broker.user.is_some(), 0x80) | flag(broker.password.is_some(), 0x40);
    flags |= will.map_or(0, |will| 0x04 | will.qos << 3 | flag(will.is_retained, 0x20));
    flags |= flag(!is_v5 && !session.persistent, 0x02);
    let mut body = [&text("MQTT")[..], &[if is_v5 { 5 } else { 4 }, flags], &KEEP_ALIVE_SECONDS.to_be_bytes()].concat();
    if is_v5 {
        // The highest Receive Maximum: jobs that the broker may send at once do not count against the limit of its
        // queue.
        body.extend([&[8, 0x11][..], &session.expiry_seconds().to_be_bytes(), &[0x21, 0xff, 0xff]].concat());
    }
    body.extend(text(&session.id));
    if will.is_some() {
        body.extend([no_properties(is_v5), &text(&format!("{}/status", session.base)), &text("offline")].concat());
    }
    body.extend(broker.user.iter().chain(&broker.password).flat_map(|it| text(it)));
    frame(0x10, &[&body])
}

pub(super) fn subscribe(filters: &[Filter], is_v5: bool) -> Vec<u8> {
    let filters: Vec<u8> = filters.iter().flat_map(|(topic, qos)| text(topic).into_iter().chain([*qos])).collect();
    frame(0x82, &[&SUBSCRIPTION.to_be_bytes(), no_properties(is_v5), &filters])
}

/// A publication with QoS 1.
pub(super) fn publish(packet: u16, topic: &str, payload: &str, retained: bool, is_v5: bool) -> Vec<u8> {
    frame(0x32 | u8::from(retained), &[&text(topic), &packet.to_be_bytes(), no_properties(is_v5), payload.as_bytes()])
}

/// A publication with QoS 0, which only a broker of MQTT 5 can demand.
pub(super) fn publish_unconfirmed(topic: &str, payload: &str, retained: bool) -> Vec<u8> {
    frame(0x30 | u8::from(retained), &[&text(topic), no_properties(true), payload.as_bytes()])
}

pub(super) fn acknowledge(packet: u16) -> Vec<u8> {
    frame(0x40, &[&packet.to_be_bytes()])
}

fn no_properties(is_v5: bool) -> &'static [u8] {
    if is_v5 { &[0] } else { &[] }
}

/// A text after its length. It is cut at the limit of the protocol.
fn text(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes(), &text.as_bytes()[..length.into()]].concat()
}

pub(super) fn frame(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = vec![first];
    let mut length: usize = parts.iter().map(|part| part.len()).sum();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    for part in parts.iter() {
        bytes.extend_from_slice(part);
    }
    bytes
}

/// Reads the first packet of `input`, if enough of it has come. Returns it with its whole length, which exceeds that of
/// `input` if the rest is to be skipped. The packet is `None` if the bytes are none that a broker may send.
pub(super) fn read(input: &[u8], is_v5: bool) -> Option<(Option<Packet>, usize)> {
    let mut reader = Reader(input);
    let first = reader.number(1)? as u8;
    let length = reader.varying().filter(|_| matches!(first >> 4, 2 | 3 | 4 | 9 | 13 | 14));
    let Some(length) = length else { return (input.len() > 4).then_some((None, 0)) };
    let whole = input.len() - reader.0.len() + length;
    Some((decode(first, reader.take(length.min(MAX_PACKET_BYTES))?, is_v5), whole))
}

fn decode(first: u8, body: &[u8], is_v5: bool) -> Option<Packet> {
    let mut reader = Reader(body);
    Some(match first >> 4 {
        2 => connected(reader, is_v5)?,
        3 => {
            let topic = String::from_utf8_lossy(reader.text()?).into_owned();
            let ack = if first & 6 == 0 { None } else { Some(reader.number(2)? as u16) };
            // If the properties go beyond the part that was kept, the rest of that counts as a payload, which is too
            // long.
            let _ = reader.properties(is_v5);
            let payload = reader.0[..reader.0.len().min(MAX_LINE_BYTES + 1)].to_vec();
            Packet::Message(Delivery { topic, payload, retained: first & 1 != 0, repeated: first & 8 != 0, ack })
        }
        4 => Packet::Confirmed { packet: reader.number(2)? as u16, code: reader.number(1).unwrap_or(0) as u8 },
        9 => {
            reader.take(2)?;
            reader.properties(is_v5)?;
            Packet::Subscribed { codes: reader.0.to_vec() }
        }
        13 => Packet::Pong,
        _ => Packet::Disconnected { code: reader.number(1).unwrap_or(0) as u8 },
    })
}

/// Reads the body of a CONNACK.
fn connected(mut reader: Reader<'_>, is_v5: bool) -> Option<Packet> {
    let resumed = reader.number(1)? & 1 == 1;
    let code = reader.number(1)? as u8;
    // A broker that knows only 3.1.1 answers without properties, whichever version it was asked for.
    let mut terms = Terms { is_v5: is_v5 && !reader.0.is_empty(), ..Terms::UNLIMITED };
    let mut assigned = None;
    let seconds = |count: usize| Duration::from_secs(count as u64);
    let mut properties = Reader(reader.properties(terms.is_v5)?);
    while let Some(property) = properties.number(1) {
        match property {
            0x11 => terms.expiry = Some(seconds(properties.number(4)?)),
            0x12 => assigned = String::from_utf8(properties.text()?.to_vec()).ok().filter(|id| !id.is_empty()),
            // 0 turns the keep alive off.
            0x13 => terms.keep_alive = Some(seconds(properties.number(2)?)).filter(|it| !it.is_zero()),
            0x21 => terms.window = properties.number(2)?.max(1),
            0x24 => terms.qos = u8::from(properties.number(1)? > 0),
            0x25 => terms.retains = properties.number(1)? > 0,
            0x27 => terms.largest = properties.number(4)?,
            0x28 => terms.has_wildcards = properties.number(1)? > 0,
            0x29 | 0x2a => _ = properties.take(1)?,
            0x22 => _ = properties.take(2)?,
            0x26 => _ = (properties.text()?, properties.text()?),
            _ => _ = properties.text()?,
        }
    }
    Some(Packet::Connected { code, resumed, terms, assigned })
}

/// The bytes that are not read yet. Each method returns `None` if they are too few.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn number(&mut self, bytes: usize) -> Option<usize> {
        Some(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// A number of one to four bytes, with seven bits in each.
    fn varying(&mut self) -> Option<usize> {
        let last = self.0.iter().take(4).position(|byte| *byte < 0x80)?;
        Some(self.take(last + 1)?.iter().rfold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)))
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        self.number(2).and_then(|length| self.take(length))
    }

    fn properties(&mut self, is_v5: bool) -> Option<&'a [u8]> {
        if is_v5 { self.varying().and_then(|length| self.take(length)) } else { Some(&[]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_to_connect_tells_the_version_and_the_limits() {
        let terms = |bytes: &[u8]| match read(bytes, true) {
            Some((Some(Packet::Connected { terms, .. }), _)) => (terms.is_v5, terms.window, terms.largest),
            other => panic!("{other:?}"),
        };
        assert_eq!(terms(b"\x20\x02\0\0"), (false, usize::MAX, usize::MAX));
        let properties = b"\x22\0\x0a\x26\0\x01a\0\x01b\x25\x01\x12\0\x01c\x21\0\x14\x27\0\0\x01\0";
        assert_eq!(terms(&frame(0x20, &[&[0, 0, properties.len() as u8], properties])), (true, 20, 256));
    }

    #[test]
    fn every_announcement_of_a_broker_is_read() {
        let properties = b"\x11\0\0\0\x3c\x12\0\x02id\x13\0\x02\x24\0\x25\0\x28\0\x29\0\x2a\0\x22\0\0\x1f\0\x02hi";
        let terms = Terms {
            qos: 0,
            retains: false,
            has_wildcards: false,
            keep_alive: Some(Duration::from_secs(2)),
            expiry: Some(Duration::from_secs(60)),
            ..Terms::UNLIMITED
        };
        let (packet, _) = read(&frame(0x20, &[&[0, 0, properties.len() as u8], properties]), true).unwrap();
        assert_eq!(packet, Some(Packet::Connected { code: 0, resumed: false, terms, assigned: Some("id".into()) }));
        assert_eq!(terms.losses(Duration::from_secs(600)).len(), 4);
        assert!(Terms::UNLIMITED.losses(Duration::MAX).is_empty());
    }

    #[test]
    fn a_huge_message_is_cut_before_all_of_it_has_come() {
        for is_v5 in [false, true] {
            let bytes = publish(7, "a/b", &"x".repeat(3 * MAX_PACKET_BYTES), true, is_v5);
            assert_eq!(read(&bytes[..MAX_PACKET_BYTES], is_v5), None);
            let payload = vec![b'x'; MAX_LINE_BYTES + 1];
            let message = Delivery { topic: "a/b".into(), payload, retained: true, repeated: false, ack: Some(7) };
            assert!(read(&bytes[..2 * MAX_PACKET_BYTES], is_v5) == Some((Some(Packet::Message(message)), bytes.len())));
        }
    }

    #[test]
    fn other_protocols_are_recognised_and_no_bytes_cause_a_panic() {
        assert_eq!(read(b"\x15\x03\x03\0\x02\x02\x32", true), Some((None, 0)));
        assert_eq!(read(b"\x30\xff\xff\xff\xff\x01", true), Some((None, 0)));
        for first in 0..=255 {
            for byte in [0, 1, 2, 0x21, 0x26, 0x7f, 0xff] {
                for length in 0..12 {
                    assert!(read(&frame(first, &[&vec![byte; length]]), true).is_some() || length < 3);
                }
            }
        }
    }
}
