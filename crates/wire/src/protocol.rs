//! The protocol number, which our own programs send as `PROTOCOL` in their greetings.
//!
//! Programs with different numbers exchange no jobs. There is no negotiation: raise [`Protocol::OWN`] whenever a
//! program of the last release would misread or ignore something that matters. A greeting without a number comes from
//! somebody else's program, and is served like one of ours, unless [`predates_numbers`] recognises it.
//!
//! | greeting | what the receiver does with another number |
//! |---|---|
//! | a client's `HELLO`, a member's `HELLO` with `CHALLENGE`, `SLOTS` `HELLO` | answers `OTHER_PROTOCOL` |
//! | `COPY` | answers with `REFUSED`, which still shows that it is alive |
//! | the answer to `HELLO` | a client sends no request; a master keeps the peer only in its registry |
//! | `WORKER` `ALIVE`, and the welcome that answers it | the worker delivers what it holds, and gets nothing new |

use std::fmt;

use crate::declaration::declare::{Codec, PlainCodec, codec};
use crate::declaration::parts::{FieldError, JsonParts, string};
use crate::encode::request;
use crate::{ErrorAnswer, ErrorCode, Token};

const KEY: &str = "PROTOCOL";

/// The number of the protocol that a program speaks. The default is this program's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Protocol(pub u32);

impl Protocol {
    /// The number of this program.
    pub const OWN: Protocol = Protocol(2);

    /// Whether this is not the number of this program.
    pub fn is_other(self) -> bool {
        self != Protocol::OWN
    }

    /// Says which of two programs must be upgraded. `other` names the one with this number, and `own` this program.
    pub fn mismatch(self, other: &str, own: &str) -> String {
        let older = if self < Protocol::OWN { other } else { own };
        let version = env!("CARGO_PKG_VERSION");
        format!(
            "{other} speaks protocol {self}, but {own} has version {version} and speaks protocol {}; upgrade {older}",
            Protocol::OWN
        )
    }

    /// The answer to a request from a program with this number. It is worded for that program's user, and `sender`
    /// names the program, such as `this client`.
    pub fn refusal(self, task: &str, sender: &str) -> ErrorAnswer {
        ErrorAnswer::new(task, ErrorCode::OtherProtocol, self.mismatch(sender, "the other side"))
    }

    /// Refuses a `HELLO` with another number.
    pub(crate) fn check_hello(parts: &JsonParts<'_>) -> Result<(), FieldError> {
        let protocol = ProtocolNumber::read(parts, KEY)?;
        if !protocol.is_other() {
            return Ok(());
        }
        let sender = if parts.has_any(&["CHALLENGE"]) { "this master" } else { "this client" };
        let ErrorAnswer { code, detail, .. } = protocol.refusal("HELLO", sender);
        Err(FieldError { code, detail })
    }
}

impl Default for Protocol {
    fn default() -> Protocol {
        Protocol::OWN
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Appends the `HELLO` with which a client states its number, and presents its token if it has one. A node decodes it
/// as [`Body::Hello`](crate::Body::Hello) or [`Body::Login`](crate::Body::Login), which are encoded without a number.
pub fn encode_client_greeting(token: Option<&Token>, out: &mut Vec<u8>) {
    let line = request("HELLO", None, out).maybe("TOKEN", token.map(Token::expose));
    ProtocolNumber::write(&Protocol::OWN, KEY, line).end();
}

codec! {
    /// The number in a greeting. It is always written. Anything but a number counts as absent, because other programs
    /// may have their own use for the key.
    ProtocolNumber for Protocol {
        schema(<PlainCodec as Codec<Option<u32>>>::SCHEMA)
        read(parts, key) {
            Ok(match parts.maybe_number(key, 1..=u64::from(u32::MAX)).ok().flatten() {
                Some(number) => Protocol(number),
                None if predates_numbers(parts) => Protocol(1),
                None => Protocol::OWN,
            })
        }
        write(protocol, key, object) { object.number(key, u64::from(protocol.0)) }
    }
}

/// Whether a greeting without a number comes from release 0.7.0 or an older one, which count as protocol 1.
///
/// Each rule needs several marks that those releases always wrote, so that a program that follows the manual does not
/// match. Their clients have no such marks: they greet exactly as the manual tells any client to, and are served as one.
fn predates_numbers(parts: &JsonParts<'_>) -> bool {
    let raw = |key| parts.find(key).map_or("", |(_, json)| json);
    let place = |key| parts.find(key).map(|(place, _)| place);
    let is_set = |key| raw(key) == "true";
    match string(raw("TASK")).as_deref() {
        // A worker's ALIVE. `WAIT` is meant for third-party masters, and `primes` is one of our built-in services.
        None => is_set("WAIT") && (raw("HAS").contains(r#""TERMS":true"#) || raw("SERVICES").contains(r#""primes""#)),
        Some("WORKER") => ["OWNER", "FAILOVER", "DROP"].into_iter().all(|key| place(key).is_some()),
        Some("HELLO") if place("CHALLENGE").is_some() => raw("ID") == r#""proof""# && place("LEDGER").is_some(),
        Some("HELLO") => raw("VERSION").starts_with(r#""0."#) && raw("DIALECTS").contains(r#""native","seed""#),
        // The manual lists `SIDE` before `TIMEOUT_MS`.
        Some("SLOTS") => is_set("PROGRESS") && is_set("NEEDS") && place("TIMEOUT_MS") < place("SIDE"),
        Some("COPY") => is_set("REVISIONS"),
        Some(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slots::SlotMessage;
    use crate::{Body, Undecoded, decode};

    /// The number that a receiver finds in a greeting.
    fn number_in(line: &str) -> u32 {
        let protocol = match &decode(line.as_bytes()).unwrap().body {
            Body::WorkerAlive(alive) => alive.native.as_ref().unwrap().protocol,
            Body::WorkerWelcome(welcome) => welcome.protocol,
            Body::HelloAnswer(hello) => hello.protocol,
            Body::Copy(request) => request.protocol,
            Body::Slots(message) if let SlotMessage::Hello(hello) = &**message => hello.protocol,
            other => panic!("{other:?} is no greeting"),
        };
        protocol.0
    }

    fn with_number(line: &str, number: u32) -> String {
        format!(r#"{},"PROTOCOL":{number}}}"#, line.strip_suffix('}').unwrap())
    }

    fn refusal_of(line: &str) -> Option<String> {
        let Err(Undecoded::Refused(message)) = decode(line.as_bytes()) else { return None };
        let Body::Error(error) = message.body else { panic!("{message:?}") };
        assert_eq!((&error.code, error.retry), (&ErrorCode::OtherProtocol, false));
        Some(error.detail)
    }

    const HELLO_FIELDS: &str = r#""TASK":"HELLO","RESPONSE":"OK","SERVER_ID":"a","NAME":"a","ADDRESS":"h:1","ROLE":"master","GROUP":"default","LINE_BYTES":65536,"SECRET":false,"UPTIME_MS":1,"HEARTBEATS":0,"INTERVAL_MS":1,"TIMEOUT_MS":3"#;

    #[test]
    fn greetings_from_before_the_numbers_count_as_protocol_1_and_a_number_overrides_that() {
        for line in [
            r#"{"WORKER":"ALIVE","WORKER_UUID":"w","NAME":"w","SLOTS":2,"WAIT":true,"HAS":{"MEMORY":1,"TERMS":true},"SERVICES":[{"NAME":"own"}],"worker":"alive","worker_uuid":"w"}"#,
            r#"{"WORKER":"ALIVE","WORKER_UUID":"w","NAME":"w","SLOTS":2,"WAIT":true,"SERVICES":[{"NAME":"primes","METHODS":["count"]}]}"#,
            r#"{"TASK":"WORKER","RESPONSE":"OK","SERVER_ID":"a","NAME":"a","TIMEOUT_MS":6000,"OWNER":"a","EPOCH":[0,0],"OPEN":false,"FAILOVER":[],"DROP":[]}"#,
            &format!(r#"{{{HELLO_FIELDS},"VERSION":"0.7.0","DIALECTS":["native","seed","2025-2","2026-1","2026-2"]}}"#),
            r#"{"TASK":"SLOTS","ACTION":"HELLO","SERVER_ID":"a","NAME":"a","PORT":1,"TIMEOUT_MS":6000,"SIDE":"LENDER","PROGRESS":true,"STARVED":true,"RAISE":true,"NEEDS":true,"SERIES":true}"#,
            r#"{"TASK":"COPY","SERVER_ID":"a","ADDRESS":"h:1","TO":"b","SESSION":1,"SEQ":1,"REVISIONS":true,"JOBS":[]}"#,
        ] {
            assert_eq!([line, &with_number(line, 2), &with_number(line, 3)].map(number_in), [1, 2, 3], "{line}");
        }
    }

    #[test]
    fn programs_that_follow_the_manual_need_no_number() {
        for line in [
            r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"SERVICES":["primes"],"HAS":{"MEMORY":1,"TERMS":true,"CHECKPOINTS":true,"RAISE":true,"SERIES":true}}"#,
            r#"{"WORKER":"ALIVE","WORKER_UUID":"W","NAME":"wilma","SLOTS":2,"WAIT":true,"SERVICES":["render"],"HAS":{"MEMORY":1}}"#,
            r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"PROTOCOL":"1.0"}"#,
            r#"{"TASK":"WORKER","RESPONSE":"OK","SERVER_ID":"a","NAME":"a","TIMEOUT_MS":6000,"FAILOVER":[],"DROP":[]}"#,
            &format!(r#"{{{HELLO_FIELDS},"VERSION":"0.1.0","DIALECTS":["native"]}}"#),
            r#"{"TASK":"SLOTS","ACTION":"HELLO","SERVER_ID":"a","NAME":"a","SIDE":"BORROWER","PORT":1,"TIMEOUT_MS":6000,"PROGRESS":true,"NEEDS":true}"#,
        ] {
            assert_eq!(number_in(line), Protocol::OWN.0, "{line}");
        }
    }

    #[test]
    fn a_hello_with_another_number_is_told_which_side_to_upgrade() {
        let mut own = Vec::new();
        encode_client_greeting(Some(&Token::new("t")), &mut own);
        assert_eq!(own, b"{\"TASK\":\"HELLO\",\"TOKEN\":\"t\",\"PROTOCOL\":2}\n");
        assert_eq!(decode(own.trim_ascii_end()).unwrap().body, Body::Login(Token::new("t")));
        for hello in [r#"{"TASK":"HELLO"}"#, r#"{"TASK":"HELLO","TOKEN":"t"}"#] {
            assert_eq!(refusal_of(hello), None);
            assert!(refusal_of(&with_number(hello, 1)).unwrap().ends_with("upgrade this client"));
            assert!(refusal_of(&with_number(hello, 3)).unwrap().ends_with("upgrade the other side"));
        }
    }

    #[test]
    fn a_challenge_from_before_the_numbers_is_refused_but_a_students_is_not() {
        let digits = "0".repeat(32);
        let challenge = |more: &str| {
            refusal_of(&format!(
                r#"{{"TASK":"HELLO","SERVER_ID":"a","GROUP_ID":"00000000","RAFT_ID":1,"RUN":"{digits}","CHALLENGE":"{digits}"{more}}}"#
            ))
        };
        assert!(challenge(r#","ID":"proof","LEDGER":4"#).unwrap().ends_with("upgrade this master"));
        assert_eq!(["", r#","ID":"proof""#, r#","ID":"1","LEDGER":4"#].map(challenge), [None, None, None]);
    }
}
