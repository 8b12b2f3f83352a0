use std::io::{Read, Write};
use std::net::TcpListener;

use super::*;

const PATIENCE: Duration = Duration::from_secs(30);

/// The flags of CONNECT for a last will, for its QoS 1, and for retaining it.
const WILL: u8 = 0x04;
const WITH_QOS: u8 = 0x08;
const RETAINED: u8 = 0x20;

/// A link, and the port of its broker, which the test plays.
struct Stage {
    listener: TcpListener,
    news: Receiver<News>,
}

/// The broker's end of one connection.
struct Call {
    socket: TcpStream,
    /// The body of its CONNECT.
    connect: Vec<u8>,
}

impl Stage {
    fn new() -> Stage {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let filters = vec![("m/jobs".into(), 1), ("m/workers/+/set".into(), 0), ("ha/status".into(), 0)];
        let session = Session { id: "own".into(), persistent: true, base: "m".into(), filters };
        Stage { listener, news: start(Broker { address, tls: None, user: None, password: None }, session).unwrap() }
    }

    /// Answers the next CONNECT with a reason code and properties.
    fn answer(&self, code: u8, properties: &[u8]) -> Call {
        let mut call = Call { socket: self.listener.accept().unwrap().0, connect: Vec::new() };
        call.socket.set_read_timeout(Some(PATIENCE)).unwrap();
        call.connect = call.expect(0x10);
        call.send(&packet::frame(0x20, &[&[0, code, properties.len() as u8], properties]));
        call
    }

    /// The first news for which `pick` returns something.
    fn hear<T>(&self, pick: impl Fn(News) -> Option<T>) -> T {
        std::iter::from_fn(|| self.news.recv_timeout(PATIENCE).ok()).find_map(pick).expect("the news comes")
    }

    fn client(&self) -> Client {
        self.hear(|news| if let News::Up { client, .. } = news { Some(client) } else { None })
    }
}

impl Call {
    /// The body of the next packet, which must be short and begin with this byte. Unexpected pings are answered.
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
fn a_refused_will_loses_only_what_the_broker_lacks_and_later_connections_remember_that() {
    let stage = Stage::new();
    assert_eq!(stage.answer(0x9a, b"").will(), WILL | WITH_QOS | RETAINED);
    assert_eq!(stage.answer(0x9b, b"").will(), WILL | WITH_QOS);
    for _ in 0..2 {
        let mut call = stage.answer(0, b"\x24\0\x25\0");
        assert_eq!(call.will(), WILL);
        call.grant();
    }
}

#[test]
fn an_accepted_will_is_replaced_when_it_does_not_fit_what_the_broker_announces() {
    let stage = Stage::new();
    for (properties, will) in [(&b"\x25\0"[..], WILL | WITH_QOS), (b"", WILL | WITH_QOS | RETAINED)] {
        stage.answer(0, properties).expect(packet::DISCONNECT[0]);
        let mut call = stage.answer(0, properties);
        assert_eq!(call.will(), will);
        call.grant();
    }
}

#[test]
fn subscriptions_have_no_wildcards_and_fit_into_the_packets_of_the_broker() {
    let stage = Stage::new();
    let mut call = stage.answer(0, b"\x28\0\x27\0\0\0\x18");
    assert_eq!(call.grant(), b"\0\x06m/jobs\x01");
    assert_eq!(call.grant(), b"\0\x09ha/status\0");
    let client = stage.client();
    client.order(Order::Subscribe("m/workers/too-long-for-a-packet/set".into()));
    client.order(Order::Subscribe("m/workers/a/set".into()));
    assert_eq!(call.grant(), b"\0\x0fm/workers/a/set\0");
}

#[test]
fn the_next_connection_uses_the_id_that_the_broker_has_assigned() {
    let stage = Stage::new();
    stage.answer(0, b"\x12\0\x05given").grant();
    assert!(stage.answer(0, b"").connect.windows(7).any(|bytes| bytes == b"\0\x05given"));
}

#[test]
fn with_a_keep_alive_of_the_broker_pings_go_on_without_answers() {
    let stage = Stage::new();
    let mut call = stage.answer(0, b"\x13\0\x01");
    call.grant();
    for _ in 0..2 {
        assert_eq!(call.expect(packet::PING[0]), b"");
    }
}

#[test]
fn a_publication_without_qos_is_confirmed_by_the_answer_to_a_ping() {
    let stage = Stage::new();
    stage.answer(0x9b, b"");
    let mut call = stage.answer(0, b"\x24\0");
    call.grant();
    stage.client().order(Order::SendUnconfirmed(7, packet::publish_unconfirmed("m/results", "5", false)));
    call.expect(0x30);
    call.expect(packet::PING[0]);
    call.send(b"\xd0\0");
    assert_eq!(stage.hear(|news| if let News::Confirmed { packet, .. } = news { Some(packet) } else { None }), 7);
}
