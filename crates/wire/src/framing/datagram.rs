//! Reads and writes the UDP datagrams with which workers discover masters. Each holds one JSON object. Keys may be in
//! upper or lower case.

use std::borrow::Cow;
use std::net::SocketAddr;

use mutirao_primitives::{json_mistake, line};
use serde::Deserialize;
use serde_json::Value;

use crate::encode::ObjectWriter;
use crate::{Address, Datagram, Host, MAX_DATAGRAM_BYTES, MAX_QUOTE, MasterOffer, ServerId, quote};

/// The default port for discovery, as in the classroom.
pub const DISCOVERY_PORT: u16 = 5000;

/// Why a datagram is ignored. It gets no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Undecodable {
    /// The datagram is unrelated to discovery, and is not worth logging.
    #[error("not a discovery datagram")]
    Noise,
    /// A malformed discovery datagram, with the warning to log.
    #[error("{0}")]
    Bad(String),
}

/// Appends a datagram as JSON. `MASTER_IP` is the host of the offer's address.
pub fn encode_datagram(datagram: &Datagram, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out);
    let line = match datagram {
        Datagram::Discovery { worker } => line.text("TYPE", "DISCOVERY").worker_uuid(Some(worker)),
        Datagram::Reply(offer) => line.text("TYPE", "DISCOVERY_REPLY").offer(offer).text("STATUS", "AVAILABLE"),
        Datagram::Find { master } => line.text("TASK", "FIND_MASTER").server("SERVER_UUID", master.as_ref()),
        Datagram::Found(offer) => line.text("TASK", "MASTER_FOUND").text("SERVER_UUID", &offer.name).offer(offer),
    };
    line.end();
}

impl<'o> ObjectWriter<'o> {
    fn offer(self, offer: &MasterOffer) -> ObjectWriter<'o> {
        self.text("MASTER_NAME", &offer.name).host_and_port("MASTER_IP", "MASTER_PORT", &offer.address)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
struct DatagramFields<'a> {
    #[serde(borrow, alias = "type")]
    r#type: Option<Cow<'a, str>>,
    #[serde(borrow, alias = "task")]
    task: Option<Cow<'a, str>>,
    #[serde(alias = "worker_uuid")]
    worker_uuid: Option<Value>,
    #[serde(alias = "server_uuid")]
    server_uuid: Option<Value>,
    #[serde(alias = "master_name")]
    master_name: Option<Value>,
    #[serde(alias = "master_ip")]
    master_ip: Option<Value>,
    #[serde(alias = "master_port")]
    master_port: Option<Value>,
    #[serde(alias = "status")]
    status: Option<Value>,
}

/// Reads a datagram of at most [`MAX_DATAGRAM_BYTES`] that came from `from`. If a reply has no `MASTER_IP`, or a
/// wildcard such as `0.0.0.0`, the master's host is the sender's.
pub fn decode_datagram(bytes: &[u8], from: SocketAddr) -> Result<Datagram, Undecodable> {
    if bytes.len() > MAX_DATAGRAM_BYTES {
        return Err(Undecodable::Noise);
    }
    // Some programs put a byte order mark before the object or a NUL after it.
    let line = line::first_message_in(bytes).ok_or(Undecodable::Noise)?;
    let fields: DatagramFields = serde_json::from_slice(&line).map_err(|_| invalid_json_error(&line, from))?;
    let word = fields.r#type.as_deref().or(fields.task.as_deref()).unwrap_or_default();
    match word.to_ascii_uppercase().as_str() {
        "DISCOVERY" => {
            let worker = fields.worker_uuid.as_ref().and_then(text).and_then(ServerId::new);
            let worker = worker.ok_or_else(|| {
                Undecodable::Bad(format!(
                    "DISCOVERY from {from}: `WORKER_UUID` is missing or invalid; the datagram is ignored"
                ))
            })?;
            Ok(Datagram::Discovery { worker })
        }
        "DISCOVERY_REPLY" => offer(&fields, from, "DISCOVERY_REPLY").map(Datagram::Reply),
        "FIND_MASTER" => {
            let master = fields.server_uuid.as_ref().and_then(text).and_then(ServerId::new);
            Ok(Datagram::Find { master })
        }
        "MASTER_FOUND" => offer(&fields, from, "MASTER_FOUND").map(Datagram::Found),
        _ => Err(Undecodable::Noise),
    }
}

/// The error for a datagram that is not JSON: `Bad` if it contains a discovery keyword, otherwise `Noise`.
fn invalid_json_error(line: &[u8], from: SocketAddr) -> Undecodable {
    // Remove the NUL bytes, so that the search also works on UTF-16 text.
    let text: Vec<u8> = line.iter().filter(|byte| **byte != 0).map(u8::to_ascii_uppercase).collect();
    let word = ["DISCOVERY_REPLY", "DISCOVERY", "FIND_MASTER", "MASTER_FOUND"]
        .into_iter()
        .find(|word| memchr::memmem::find(&text, word.as_bytes()).is_some());
    let Some(word) = word else { return Undecodable::Noise };
    let cause = json_mistake(line).unwrap_or("the message is not a JSON object");
    Undecodable::Bad(format!("{word} from {from}: {cause}; the datagram is dropped"))
}

fn offer(fields: &DatagramFields, from: SocketAddr, kind: &str) -> Result<MasterOffer, Undecodable> {
    let bad = |why: &str| Undecodable::Bad(format!("{kind} from {from}: {why}; the reply is dropped"));
    let shown = |value: &Value| quote(&value.to_string(), MAX_QUOTE);

    let port = fields.master_port.as_ref().ok_or_else(|| bad("`MASTER_PORT` is missing"))?;
    let number = text(port).and_then(|text| text.parse::<u16>().ok()).filter(|port| *port != 0);
    let form = "expected a number from 1 to 65535";
    let port = number.ok_or_else(|| bad(&format!("`MASTER_PORT` is {}; {form}", shown(port))))?;

    let mut address = Address::of(SocketAddr::new(from.ip(), port));
    if let Some(ip) = &fields.master_ip {
        match text(ip).and_then(|text| text.parse().ok()) {
            None => return Err(bad(&format!("`MASTER_IP` is {}; expected an address", shown(ip)))),
            Some(Host::Ip(ip)) if ip.is_unspecified() => {}
            Some(host) => address.host = host,
        }
    }

    let name = fields.master_name.as_ref().and_then(text).and_then(ServerId::new);
    let name = name.ok_or_else(|| bad("`MASTER_NAME` is missing or invalid"))?;
    if let Some(status) = &fields.status
        && !text(status).is_some_and(|status| status.eq_ignore_ascii_case("AVAILABLE"))
    {
        return Err(bad(&format!("`STATUS` is {}; expected \"AVAILABLE\"", shown(status))));
    }
    Ok(MasterOffer { name: name.as_str().to_owned(), address })
}

/// The text of a string or a number. Some programs send numbers as strings, or the reverse.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn from() -> SocketAddr {
        "192.0.2.7:5000".parse().unwrap()
    }

    fn read(text: &str) -> Result<Datagram, Undecodable> {
        decode_datagram(text.as_bytes(), from())
    }

    fn reply(name: &str, address: &str) -> Datagram {
        Datagram::Reply(MasterOffer { name: name.to_owned(), address: address.parse().unwrap() })
    }

    fn written(datagram: &Datagram) -> String {
        let mut out = Vec::new();
        encode_datagram(datagram, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn the_classrooms_datagrams_read_as_they_were_recorded() {
        let worker = ServerId::new("W-61CC").unwrap();
        assert_eq!(
            read("{\"TYPE\": \"DISCOVERY\", \"WORKER_UUID\": \"W-61CC\"}\n"),
            Ok(Datagram::Discovery { worker: worker.clone() })
        );
        assert_eq!(read(r#"{"type":"discovery","worker_uuid":"W-61CC"}"#), Ok(Datagram::Discovery { worker }));
        let line = "{\"TYPE\": \"DISCOVERY_REPLY\", \"MASTER_NAME\": \"MASTER_8\", \"MASTER_IP\": \"127.0.0.1\", \
                    \"MASTER_PORT\": 20301, \"STATUS\": \"AVAILABLE\"}\n";
        assert_eq!(read(line), Ok(reply("MASTER_8", "127.0.0.1:20301")));
        assert_eq!(read(r#"{"TASK":"FIND_MASTER","WORKER_UUID":"W"}"#), Ok(Datagram::Find { master: None }));
        let master = ServerId::new("MASTER_8");
        assert_eq!(
            read(r#"{"TASK":"FIND_MASTER","SERVER_UUID":"MASTER_8","WORKER_UUID":"W"}"#),
            Ok(Datagram::Find { master })
        );
        let found = MasterOffer { name: "M".to_owned(), address: "10.0.0.1:5000".parse().unwrap() };
        assert_eq!(
            read(r#"{"TASK":"MASTER_FOUND","MASTER_NAME":"M","MASTER_IP":"10.0.0.1","MASTER_PORT":"5000"}"#),
            Ok(Datagram::Found(found))
        );
    }

    #[test]
    fn our_datagrams_match_byte_for_byte() {
        let worker = ServerId::new("W").unwrap();
        assert_eq!(written(&Datagram::Discovery { worker }), "{\"TYPE\":\"DISCOVERY\",\"WORKER_UUID\":\"W\"}\n");
        assert_eq!(
            written(&reply("MASTER_1", "127.0.0.1:9101")),
            "{\"TYPE\":\"DISCOVERY_REPLY\",\"MASTER_NAME\":\"MASTER_1\",\"MASTER_IP\":\"127.0.0.1\",\
             \"MASTER_PORT\":9101,\"STATUS\":\"AVAILABLE\"}\n"
        );
        assert_eq!(written(&Datagram::Find { master: None }), "{\"TASK\":\"FIND_MASTER\"}\n");
        let found = MasterOffer { name: "M".to_owned(), address: "10.0.0.1:5000".parse().unwrap() };
        assert_eq!(
            written(&Datagram::Found(found)),
            "{\"TASK\":\"MASTER_FOUND\",\"SERVER_UUID\":\"M\",\"MASTER_NAME\":\"M\",\"MASTER_IP\":\"10.0.0.1\",\
             \"MASTER_PORT\":5000}\n"
        );
    }

    #[test]
    fn a_reply_without_an_address_means_its_sender() {
        for ip in ["", r#""MASTER_IP":null,"#, r#""MASTER_IP":"0.0.0.0","#] {
            let line = format!(r#"{{"TYPE":"DISCOVERY_REPLY",{ip}"MASTER_NAME":"M","MASTER_PORT":9101}}"#);
            assert_eq!(read(&line), Ok(reply("M", "192.0.2.7:9101")), "{line}");
        }
    }

    #[test]
    fn s21_ct05_a_reply_without_a_port_is_a_warning_that_names_it() {
        for (fields, why) in [
            (r#""MASTER_NAME":"M","MASTER_IP":"10.0.0.1""#, "`MASTER_PORT` is missing"),
            (r#""MASTER_NAME":"M","MASTER_PORT":0"#, "`MASTER_PORT` is 0"),
            (r#""MASTER_NAME":"M","MASTER_PORT":70000"#, "`MASTER_PORT` is 70000"),
            (r#""MASTER_NAME":"M","MASTER_PORT":[]"#, "`MASTER_PORT` is []"),
            (r#""MASTER_NAME":"M","MASTER_PORT":1,"MASTER_IP":"no where""#, "`MASTER_IP` is \"no where\""),
            (r#""MASTER_PORT":1"#, "`MASTER_NAME` is missing"),
            (r#""MASTER_NAME":"\u001b[2J","MASTER_PORT":1"#, "`MASTER_NAME` is missing or invalid"),
            (r#""MASTER_NAME":"M","MASTER_PORT":1,"STATUS":"FULL""#, "`STATUS` is \"FULL\""),
        ] {
            let Err(Undecodable::Bad(warning)) = read(&format!(r#"{{"TYPE":"DISCOVERY_REPLY",{fields}}}"#)) else {
                panic!("{fields}")
            };
            assert!(warning.starts_with("DISCOVERY_REPLY from 192.0.2.7:5000") && warning.contains(why), "{warning}");
        }
        assert!(matches!(read(r#"{"TYPE":"DISCOVERY"}"#), Err(Undecodable::Bad(_))));
    }

    #[test]
    fn datagrams_are_decoded_leniently_or_refused_with_the_cause() {
        let find = "{\"TASK\":\"FIND_MASTER\"}";
        let pretty = "{\r\n  \"TASK\": \"FIND_MASTER\"\r\n}\r\n";
        for text in [format!("\u{feff}{find}\r\n"), format!("{find}\0"), format!("\0\u{16}{find}"), pretty.to_owned()] {
            assert_eq!(read(&text), Ok(Datagram::Find { master: None }), "{text:?}");
        }
        let utf16: Vec<u8> = find.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (bytes, cause) in [
            (
                b"{'TYPE': 'DISCOVERY', 'WORKER_UUID': 'W'}".to_vec(),
                "DISCOVERY from 192.0.2.7:5000: strings are in single quotes",
            ),
            (utf16, "FIND_MASTER from 192.0.2.7:5000: this has a NUL byte, as UTF-16 does"),
        ] {
            let Err(Undecodable::Bad(warning)) = decode_datagram(&bytes, from()) else { panic!("{cause}") };
            assert!(warning.starts_with(cause), "{warning}");
        }
    }

    #[test]
    fn other_datagrams_are_noise() {
        for text in ["", "{", "[]", "5", "{}", r#"{"TYPE":"NOTIFY"}"#, r#"{"TASK":"HEARTBEAT"}"#, "M-SEARCH * HTTP/1.1"]
        {
            assert_eq!(read(text), Err(Undecodable::Noise), "{text}");
        }
        let long = format!(r#"{{"TASK":"FIND_MASTER","x":"{}"}}"#, "x".repeat(MAX_DATAGRAM_BYTES));
        assert_eq!(read(&long), Err(Undecodable::Noise));
    }

    proptest! {
        #[test]
        fn datagrams_round_trip(
            kind in 0..4,
            id in "[a-zA-Z0-9 ç\"\\\\-]{1,40}",
            ip in any::<std::net::IpAddr>().prop_filter("somebody can be called there", |ip| !ip.is_unspecified()),
            port in 1..=u16::MAX,
        ) {
            let offer = MasterOffer { name: id.clone(), address: Address { host: Host::Ip(ip), port } };
            let datagram = match kind {
                0 => Datagram::Discovery { worker: ServerId::new(id).unwrap() },
                1 => Datagram::Reply(offer),
                2 => Datagram::Find { master: ServerId::new(id) },
                _ => Datagram::Found(offer),
            };
            let bytes = written(&datagram);
            prop_assert!(bytes.len() <= MAX_DATAGRAM_BYTES && bytes.ends_with('\n'));
            prop_assert_eq!(decode_datagram(bytes.as_bytes(), from()), Ok(datagram));
        }

        #[test]
        fn no_bytes_make_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode_datagram(&bytes, from());
        }
    }
}
