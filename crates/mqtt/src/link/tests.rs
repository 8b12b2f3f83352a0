use std::io::{Read, Write};
use std::net::TcpListener;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The CONNECT flags for a last will, will QoS 1 and will retain.
const WILL: u8 = 0x04;
const WITH_QOS: u8 = 0x08;
const RETAINED: u8 = 0x20;

/// A link under test, and the listener on which the test acts as its broker.
struct FakeBroker {
    listener: TcpListener,
    events: Receiver<BrokerEvent>,
}

/// The broker's end of one connection.
struct BrokerConnection {
    socket: TcpStream,
    /// The body of the client's CONNECT packet.
    connect: Vec<u8>,
}

impl FakeBroker {
    fn new() -> FakeBroker {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let filters = vec![("m/jobs".into(), 1), ("m/workers/+/set".into(), 0), ("ha/status".into(), 0)];
        let session = MqttSession { id: "own".into(), persistent: true, base: "m".into(), filters };
        FakeBroker {
            listener,
            events: start(BrokerConfig { address, tls: None, user: None, password: None }, session).unwrap(),
        }
    }

    /// Answers the next CONNECT with a reason code and properties.
    fn answer(&self, code: u8, properties: &[u8]) -> BrokerConnection {
        let mut connection = BrokerConnection { socket: self.listener.accept().unwrap().0, connect: Vec::new() };
        connection.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        connection.connect = connection.expect(0x10);
        connection.send(&packet::frame(0x20, &[&[0, code, properties.len() as u8], properties]));
        connection
    }

    /// Waits for the first event for which `pick` returns a value.
    fn wait_for_event<T>(&self, pick: impl Fn(BrokerEvent) -> Option<T>) -> T {
        std::iter::from_fn(|| self.events.recv_timeout(TIMEOUT).ok()).find_map(pick).expect("the news comes")
    }

    fn client(&self) -> LinkSender {
        self.wait_for_event(|event| if let BrokerEvent::Up { client, .. } = event { Some(client) } else { None })
    }
}

impl BrokerConnection {
    /// Reads the next packet and returns its body. The packet must be short and start with the byte `first`. Any pings
    /// before it are answered.
    fn expect(&mut self, first: u8) -> Vec<u8> {
        let mut head = [0; 2];
        self.socket.read_exact(&mut head).unwrap();
        if head == packet::PING && first != head[0] {
            self.send(b"\xd0\0");
            return self.expect(first);
        }
        assert_eq!(head[0], first);
        let mut body = vec![0; head[1].into()];
        self.socket.read_exact(&mut body).unwrap();
        body
    }

    fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).unwrap();
    }

    /// Grants the next SUBSCRIBE, and returns its filters.
    fn grant(&mut self) -> Vec<u8> {
        let filters = self.expect(0x82).split_off(3);
        self.send(b"\x90\x04\0\x01\0\0");
        filters
    }

    fn will(&self) -> u8 {
        self.connect[7] & (WILL | WITH_QOS | RETAINED)
    }
}

#[test]
fn a_refused_will_drops_only_unsupported_features_and_stays_downgraded() {
    let broker = FakeBroker::new();
    assert_eq!(broker.answer(0x9a, b"").will(), WILL | WITH_QOS | RETAINED);
    assert_eq!(broker.answer(0x9b, b"").will(), WILL | WITH_QOS);
    for _ in 0..2 {
        let mut connection = broker.answer(0, b"\x24\0\x25\0");
        assert_eq!(connection.will(), WILL);
        connection.grant();
    }
}

#[test]
fn an_accepted_will_is_replaced_if_it_exceeds_the_broker_limits() {
    let broker = FakeBroker::new();
    for (properties, will) in [(&b"\x25\0"[..], WILL | WITH_QOS), (b"", WILL | WITH_QOS | RETAINED)] {
        broker.answer(0, properties).expect(packet::DISCONNECT[0]);
        let mut connection = broker.answer(0, properties);
        assert_eq!(connection.will(), will);
        connection.grant();
    }
}

#[test]
fn subscriptions_have_no_wildcards_and_fit_into_the_packets_of_the_broker() {
    let broker = FakeBroker::new();
    let mut connection = broker.answer(0, b"\x28\0\x27\0\0\0\x18");
    assert_eq!(connection.grant(), b"\0\x06m/jobs\x01");
    assert_eq!(connection.grant(), b"\0\x09ha/status\0");
    let client = broker.client();
    client.send(LinkCommand::Subscribe("m/workers/too-long-for-a-packet/set".into()));
    client.send(LinkCommand::Subscribe("m/workers/a/set".into()));
    assert_eq!(connection.grant(), b"\0\x0fm/workers/a/set\0");
}

#[test]
fn the_next_connection_uses_the_id_that_the_broker_has_assigned() {
    let broker = FakeBroker::new();
    broker.answer(0, b"\x12\0\x05given").grant();
    assert!(broker.answer(0, b"").connect.windows(7).any(|bytes| bytes == b"\0\x05given"));
}

#[test]
fn pings_continue_without_answers_if_the_broker_sets_a_keep_alive() {
    let broker = FakeBroker::new();
    let mut connection = broker.answer(0, b"\x13\0\x01");
    connection.grant();
    for _ in 0..2 {
        assert_eq!(connection.expect(packet::PING[0]), b"");
    }
}

#[test]
fn a_qos0_publication_is_confirmed_by_a_ping_response() {
    let broker = FakeBroker::new();
    broker.answer(0x9b, b"");
    let mut connection = broker.answer(0, b"\x24\0");
    connection.grant();
    broker.client().send(LinkCommand::SendQos0(7, packet::publish_qos0("m/results", "5", false)));
    connection.expect(0x30);
    connection.expect(packet::PING[0]);
    connection.send(b"\xd0\0");
    assert_eq!(
        broker.wait_for_event(|event| if let BrokerEvent::Confirmed { packet, .. } = event {
            Some(packet)
        } else {
            None
        }),
        7
    );
}
