//! Encodes and decodes the MQTT 5 and 3.1.1 packets that a QoS 0 and 1 client needs. For these packets, version 5 only
//! adds property lists and reason codes. Decoding never panics on any input.
//!
//! Both versions are needed: only MQTT 5 lets a burst of jobs wait for the disk, and older brokers speak only 3.1.1.
//! The crate `rumqttc` has a separate client for each, and does not let its caller choose packet numbers or give up a
//! packet.

use std::time::Duration;

use mutirao_wire::MAX_LINE_BYTES;

use crate::limits::{BrokerLimits, LastWill};
use crate::link::MqttSession;
use crate::options::BrokerConfig;
use crate::subscriptions::TopicFilter;

pub(super) const PING: [u8; 2] = [0xc0, 0];
pub(super) const DISCONNECT: [u8; 2] = [0xe0, 0];

/// The packet id used for every SUBSCRIBE. Only one is in flight at a time.
pub(super) const SUBSCRIBE_PACKET_ID: u16 = 1;

const KEEP_ALIVE_SECONDS: u16 = 20;

/// The maximum number of bytes read from one packet. The remainder is skipped.
const MAX_PACKET_BYTES: usize = 1 << 20;

/// A message from the broker.
#[derive(Debug, PartialEq)]
pub(super) struct BrokerMessage {
    pub(super) topic: String,
    /// The payload, truncated to one byte more than the maximum line length.
    pub(super) payload: Vec<u8>,
    /// Whether this is a retained message, stored before this client subscribed.
    pub(super) retained: bool,
    /// Whether the broker may have sent this message before with the same packet id.
    pub(super) is_duplicate: bool,
    /// The packet id, if the broker expects an acknowledgement.
    pub(super) ack: Option<u16>,
}

/// A packet from the broker. A `code` of 0x80 or above is a refusal, as is any non-zero code in `ConnAck`. `assigned`
/// is the client id chosen by the broker.
#[derive(Debug, PartialEq)]
pub(super) enum MqttPacket {
    ConnAck { code: u8, resumed: bool, limits: BrokerLimits, assigned: Option<String> },
    SubAck { codes: Vec<u8> },
    Message(BrokerMessage),
    PubAck { packet: u16, code: u8 },
    Pong,
    Disconnected { code: u8 },
}

/// Describes an MQTT 5 reason code.
pub(super) fn reason(code: u8) -> String {
    match code {
        0x87 => "forbidden by the broker's access list".to_owned(),
        0x8f | 0x90 => "the topic is not allowed".to_owned(),
        0x95 => "the message is too large".to_owned(),
        0x96 | 0x97 => "a quota is used up".to_owned(),
        0x9a => "retained messages are not supported".to_owned(),
        0x9b => "only QoS 0 is supported".to_owned(),
        0x9c | 0x9d => "the broker redirects clients to another server".to_owned(),
        _ => format!("reason code {code:#04x}"),
    }
}

pub(super) fn connect(broker: &BrokerConfig, session: &MqttSession, is_v5: bool, will: Option<LastWill>) -> Vec<u8> {
    let flag = |is_set: bool, bits: u8| if is_set { bits } else { 0 };
    let mut flags = flag(broker.user.is_some(), 0x80) | flag(broker.password.is_some(), 0x40);
    flags |= will.map_or(0, |will| 0x04 | will.qos << 3 | flag(will.is_retained, 0x20));
    flags |= flag(!is_v5 && !session.persistent, 0x02);
    let mut body = [&text("MQTT")[..], &[if is_v5 { 5 } else { 4 }, flags], &KEEP_ALIVE_SECONDS.to_be_bytes()].concat();
    if is_v5 {
        // Request the highest Receive Maximum, so that fewer jobs are dropped: messages in flight do not count against
        // the limit of the broker's queue for this client.
        body.extend([&[8, 0x11][..], &session.expiry_seconds().to_be_bytes(), &[0x21, 0xff, 0xff]].concat());
    }
    body.extend(text(&session.id));
    if will.is_some() {
        body.extend([no_properties(is_v5), &text(&format!("{}/status", session.base)), &text("offline")].concat());
    }
    body.extend(broker.user.iter().chain(&broker.password).flat_map(|it| text(it)));
    frame(0x10, &[&body])
}

pub(super) fn subscribe(filters: &[TopicFilter], is_v5: bool) -> Vec<u8> {
    let filters: Vec<u8> = filters.iter().flat_map(|(topic, qos)| text(topic).into_iter().chain([*qos])).collect();
    frame(0x82, &[&SUBSCRIBE_PACKET_ID.to_be_bytes(), no_properties(is_v5), &filters])
}

/// Encodes a QoS 1 PUBLISH packet.
pub(super) fn publish(packet: u16, topic: &str, payload: &str, retained: bool, is_v5: bool) -> Vec<u8> {
    frame(0x32 | u8::from(retained), &[&text(topic), &packet.to_be_bytes(), no_properties(is_v5), payload.as_bytes()])
}

/// Encodes a QoS 0 PUBLISH packet. It always uses MQTT 5, because only that version lets a broker require QoS 0.
pub(super) fn publish_qos0(topic: &str, payload: &str, retained: bool) -> Vec<u8> {
    frame(0x30 | u8::from(retained), &[&text(topic), no_properties(true), payload.as_bytes()])
}

pub(super) fn acknowledge(packet: u16) -> Vec<u8> {
    frame(0x40, &[&packet.to_be_bytes()])
}

fn no_properties(is_v5: bool) -> &'static [u8] {
    if is_v5 { &[0] } else { &[] }
}

/// Encodes a length-prefixed string, truncated to the protocol's limit.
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

/// Parses the first packet in `input` once enough of it has arrived. Returns it with its full length, which exceeds
/// that of `input` if the rest is to be skipped. The packet is `None` if the bytes are not a valid broker packet.
pub(super) fn read(input: &[u8], is_v5: bool) -> Option<(Option<MqttPacket>, usize)> {
    let mut reader = PacketReader(input);
    let first = reader.number(1)? as u8;
    let length = reader.varint().filter(|_| matches!(first >> 4, 2 | 3 | 4 | 9 | 13 | 14));
    let Some(length) = length else { return (input.len() > 4).then_some((None, 0)) };
    let whole = input.len() - reader.0.len() + length;
    Some((decode(first, reader.take(length.min(MAX_PACKET_BYTES))?, is_v5), whole))
}

fn decode(first: u8, body: &[u8], is_v5: bool) -> Option<MqttPacket> {
    let mut reader = PacketReader(body);
    Some(match first >> 4 {
        2 => decode_connack(reader, is_v5)?,
        3 => {
            let topic = String::from_utf8_lossy(reader.text()?).into_owned();
            let ack = if first & 6 == 0 { None } else { Some(reader.number(2)? as u16) };
            // If the properties extend past a truncated packet, the remaining bytes are treated as an oversized
            // payload.
            let _ = reader.properties(is_v5);
            let payload = reader.0[..reader.0.len().min(MAX_LINE_BYTES + 1)].to_vec();
            MqttPacket::Message(BrokerMessage {
                topic,
                payload,
                retained: first & 1 != 0,
                is_duplicate: first & 8 != 0,
                ack,
            })
        }
        4 => MqttPacket::PubAck { packet: reader.number(2)? as u16, code: reader.number(1).unwrap_or(0) as u8 },
        9 => {
            reader.take(2)?;
            reader.properties(is_v5)?;
            MqttPacket::SubAck { codes: reader.0.to_vec() }
        }
        13 => MqttPacket::Pong,
        _ => MqttPacket::Disconnected { code: reader.number(1).unwrap_or(0) as u8 },
    })
}

/// Reads the body of a CONNACK.
fn decode_connack(mut reader: PacketReader<'_>, is_v5: bool) -> Option<MqttPacket> {
    let resumed = reader.number(1)? & 1 == 1;
    let code = reader.number(1)? as u8;
    // A broker that only supports 3.1.1 responds without properties, whichever version was requested.
    let mut limits = BrokerLimits { is_v5: is_v5 && !reader.0.is_empty(), ..BrokerLimits::UNLIMITED };
    let mut assigned = None;
    let seconds = |count: usize| Duration::from_secs(count as u64);
    let mut properties = PacketReader(reader.properties(limits.is_v5)?);
    while let Some(property) = properties.number(1) {
        match property {
            0x11 => limits.expiry = Some(seconds(properties.number(4)?)),
            0x12 => assigned = String::from_utf8(properties.text()?.to_vec()).ok().filter(|id| !id.is_empty()),
            // A value of 0 disables the keep-alive.
            0x13 => limits.keep_alive = Some(seconds(properties.number(2)?)).filter(|it| !it.is_zero()),
            0x21 => limits.window = properties.number(2)?.max(1),
            0x24 => limits.qos = u8::from(properties.number(1)? > 0),
            0x25 => limits.retains = properties.number(1)? > 0,
            0x27 => limits.max_packet_bytes = properties.number(4)?,
            0x28 => limits.has_wildcards = properties.number(1)? > 0,
            0x29 | 0x2a => _ = properties.take(1)?,
            0x22 => _ = properties.take(2)?,
            0x26 => _ = (properties.text()?, properties.text()?),
            _ => _ = properties.text()?,
        }
    }
    Some(MqttPacket::ConnAck { code, resumed, limits, assigned })
}

/// A cursor over the unread bytes of a packet. Each method returns `None` if too few remain.
struct PacketReader<'a>(&'a [u8]);

impl<'a> PacketReader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn number(&mut self, bytes: usize) -> Option<usize> {
        Some(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a variable-length integer of one to four bytes, with seven bits per byte.
    fn varint(&mut self) -> Option<usize> {
        let last = self.0.iter().take(4).position(|byte| *byte < 0x80)?;
        Some(self.take(last + 1)?.iter().rfold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)))
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        self.number(2).and_then(|length| self.take(length))
    }

    fn properties(&mut self, is_v5: bool) -> Option<&'a [u8]> {
        if is_v5 { self.varint().and_then(|length| self.take(length)) } else { Some(&[]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connack_determines_the_version_and_the_limits() {
        let limits = |bytes: &[u8]| match read(bytes, true) {
            Some((Some(MqttPacket::ConnAck { limits, .. }), _)) => {
                (limits.is_v5, limits.window, limits.max_packet_bytes)
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(limits(b"\x20\x02\0\0"), (false, usize::MAX, usize::MAX));
        let properties = b"\x22\0\x0a\x26\0\x01a\0\x01b\x25\x01\x12\0\x01c\x21\0\x14\x27\0\0\x01\0";
        assert_eq!(limits(&frame(0x20, &[&[0, 0, properties.len() as u8], properties])), (true, 20, 256));
    }

    #[test]
    fn every_connack_property_is_parsed() {
        let properties = b"\x11\0\0\0\x3c\x12\0\x02id\x13\0\x02\x24\0\x25\0\x28\0\x29\0\x2a\0\x22\0\0\x1f\0\x02hi";
        let limits = BrokerLimits {
            qos: 0,
            retains: false,
            has_wildcards: false,
            keep_alive: Some(Duration::from_secs(2)),
            expiry: Some(Duration::from_secs(60)),
            ..BrokerLimits::UNLIMITED
        };
        let (packet, _) = read(&frame(0x20, &[&[0, 0, properties.len() as u8], properties]), true).unwrap();
        assert_eq!(packet, Some(MqttPacket::ConnAck { code: 0, resumed: false, limits, assigned: Some("id".into()) }));
        assert_eq!(limits.warnings(Duration::from_secs(600)).len(), 4);
        assert!(BrokerLimits::UNLIMITED.warnings(Duration::MAX).is_empty());
    }

    #[test]
    fn a_huge_message_is_truncated_before_it_has_fully_arrived() {
        for is_v5 in [false, true] {
            let bytes = publish(7, "a/b", &"x".repeat(3 * MAX_PACKET_BYTES), true, is_v5);
            assert_eq!(read(&bytes[..MAX_PACKET_BYTES], is_v5), None);
            let payload = vec![b'x'; MAX_LINE_BYTES + 1];
            let message =
                BrokerMessage { topic: "a/b".into(), payload, retained: true, is_duplicate: false, ack: Some(7) };
            assert!(
                read(&bytes[..2 * MAX_PACKET_BYTES], is_v5) == Some((Some(MqttPacket::Message(message)), bytes.len()))
            );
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
