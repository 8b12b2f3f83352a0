//! Tests for the codec of one link, at the level of bytes.

use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::{GroupPresence, LoadReport, Presence, Role, SILENCE_ENDS_LINE, ServerId};

const BARE: &str = "{\"TASK\":\"HEARTBEAT\"}\n";
const ALIVE: &str = "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"ME\"}\n";
const NATIVE: &str = "\"SERVER_ID\":\"ME\",\"NAME\":\"me\",\"ADDRESS\":\"127.0.0.1:9101\",\"ROLE\":\"master\",\
                      \"GROUP\":\"g\",\"CPU\":0.0,\"MEMORY\":0.0,\"PENDING\":0,\"RUNNING\":0,\"WORKERS\":0,\
                      \"SATURATED\":false";

fn me() -> ServerId {
    ServerId::new("ME").unwrap()
}

fn presence() -> Box<Presence> {
    Box::new(Presence {
        server_id: me(),
        name: "me".to_owned(),
        address: "127.0.0.1:9101".parse().unwrap(),
        role: Role::Master,
        group: "g".to_owned(),
        group_presence: GroupPresence::default(),
        load: LoadReport::default(),
        services: Vec::new(),
    })
}

/// A codec with a virtual clock, and the bytes and results that it has produced.
struct EdgeHarness {
    edge: Edge,
    now: Time,
    out: Vec<u8>,
    decoded: Vec<Decoded>,
}

impl EdgeHarness {
    fn new(edge: Edge) -> EdgeHarness {
        EdgeHarness { edge, now: Time::ZERO, out: Vec::new(), decoded: Vec::new() }
    }

    fn inbound() -> EdgeHarness {
        EdgeHarness::new(Edge::inbound())
    }

    fn feed(&mut self, bytes: impl AsRef<[u8]>) -> &mut EdgeHarness {
        let mut input = bytes.as_ref();
        while let Some(decoded) = self.edge.poll(&Prepared::new(&me()), &mut input, self.now, &mut self.out) {
            self.handle(decoded);
        }
        assert!(input.is_empty());
        self
    }

    fn wait(&mut self, time: Duration) -> &mut EdgeHarness {
        self.now = self.now + time;
        while let Some(decoded) = self.edge.expire(&Prepared::new(&me()), self.now, &mut self.out) {
            self.handle(decoded);
        }
        self
    }

    fn finish(&mut self) -> &mut EdgeHarness {
        while let Some(decoded) = self.edge.finish(&Prepared::new(&me()), self.now, &mut self.out) {
            self.handle(decoded);
        }
        self
    }

    /// Records a decoded result, and answers heartbeats with a full native answer, as the core would.
    fn handle(&mut self, decoded: Decoded) {
        if let Decoded::Message(Message { id, body: Body::Heartbeat(_) }) = &decoded {
            let answer = HeartbeatAnswer { server_id: me(), presence: Some(presence()), details: None };
            self.edge.render(&Message { id: id.clone(), body: Body::HeartbeatAnswer(answer) }, &mut self.out);
        }
        self.decoded.push(decoded);
    }

    fn take_output(&mut self) -> String {
        String::from_utf8(std::mem::take(&mut self.out)).unwrap()
    }

    fn bodies(&self) -> Vec<&Body> {
        fn body(decoded: &Decoded) -> Option<&Body> {
            match decoded {
                Decoded::Message(message) => Some(&message.body),
                Decoded::Refused(_) | Decoded::Stray { .. } | Decoded::Ignored { .. } | Decoded::Close(_) => None,
            }
        }
        self.decoded.iter().filter_map(body).collect()
    }

    /// The codes of the error answers that were queued.
    fn errors(&mut self) -> Vec<ErrorCode> {
        let output = self.take_output();
        let code = |line: &str| match crate::decode(line.as_bytes()).unwrap().body {
            Body::Error(error) => error.code,
            other => panic!("{other:?}"),
        };
        output.lines().map(code).collect()
    }
}

#[test]
fn an_idle_edge_is_small_and_owns_no_memory() {
    assert!(size_of::<Edge>() <= 96, "{}", size_of::<Edge>());
    let mut link = EdgeHarness::inbound();
    link.feed("\r\n {\"TASK\":\"LO").feed("AD\"}\n\n ");
    assert_eq!(link.bodies(), [&Body::Load]);
    assert_eq!((link.edge.heap_bytes(), link.edge.deadline()), (0, None));
}

#[test]
fn the_codec_answers_and_counts_bare_heartbeats_in_any_framing() {
    let spaced = "{\"TASK\": \"HEARTBEAT\"}\n";
    for text in [BARE, spaced, "{\"TASK\":\"HEARTBEAT\"}\r\n", " {\"TASK\":\"HEARTBEAT\"} \n"] {
        let mut link = EdgeHarness::inbound();
        link.feed(text).feed(text.repeat(3));
        for byte in text.as_bytes() {
            link.feed([*byte]);
        }
        assert_eq!((link.take_output(), link.bodies().len()), (ALIVE.repeat(5), 0), "{text:?}");
        assert_eq!((link.edge.take_heartbeats(), link.edge.take_heartbeats()), (5, 0));
    }
    let mut link = EdgeHarness::inbound();
    assert_eq!(link.feed(BARE.trim()).finish().finish().take_output(), ALIVE, "at the end of the stream");
    let mut link = EdgeHarness::inbound();
    assert_eq!(link.feed(BARE.trim()).wait(SILENCE_ENDS_LINE).take_output(), ALIVE, "after silence");
}

#[test]
fn codec_answers_and_core_answers_stay_in_order() {
    let mut link = EdgeHarness::inbound();
    link.feed(format!("{BARE}{{\"TASK\":\"HEARTBEAT\",\"ID\":\"1\"}}\n{BARE}x\n{BARE}"));
    let output = link.take_output();
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines.len(), 5);
    assert_eq!(lines[1], r#"{"TASK":"HEARTBEAT","RESPONSE":"ALIVE","ID":"1","SERVER_ID":"ME"}"#);
    assert!(lines[3].contains("BAD_JSON"));
    for nth in [0, 2, 4] {
        assert_eq!(lines[nth], ALIVE.trim());
    }
}

#[test]
fn a_heartbeat_is_answered_in_the_form_of_the_question() {
    let uuid = "{\"SERVER_UUID\":\"ME\",\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\"}\n".to_owned();
    let native = format!("{{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",{NATIVE}}}\n");
    let mut link = EdgeHarness::inbound();
    for (question, answer, spoken) in [
        ("{\"TASK\":\"HEARTBEAT\",\"x\":1}\n".to_owned(), ALIVE.to_owned(), None),
        ("{\"TASK\":\"LOAD\"}\n".to_owned(), String::new(), None),
        ("{\"SERVER_UUID\": \"U\", \"TASK\": \"HEARTBEAT\"}\n".to_owned(), uuid, Some(Dialect::Gen2026_1)),
        ("{\"TASK\":\"HEARTBEAT\",\"SERVER_ID\":\"U\"}\n".to_owned(), ALIVE.to_owned(), Some(Dialect::Seed)),
        (format!("{{\"TASK\":\"HEARTBEAT\",\"SERVER_UUID\":\"U\",{NATIVE}}}\n"), native, Some(Dialect::Native)),
        ("{\"TASK\":\"HEARTBEAT\",\"x\":1}\n".to_owned(), ALIVE.to_owned(), Some(Dialect::Native)),
    ] {
        assert_eq!((link.feed(&question).take_output(), link.edge.spoken()), (answer, spoken), "{question}");
    }
    let id = EdgeHarness::inbound().feed("{\"SERVER_UUID\":\"U\",\"TASK\":\"HEARTBEAT\",\"ID\":\"7\"}\n").take_output();
    assert_eq!(id, "{\"SERVER_UUID\":\"ME\",\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"ID\":\"7\"}\n");
}

#[test]
fn our_heartbeat_has_the_form_of_the_dialect_and_then_that_of_the_answer() {
    let heartbeat = Message {
        id: RequestId::new("1"),
        body: Body::Heartbeat(Heartbeat { sender: None, presence: Some(presence()), listens: None }),
    };
    let say = |link: &mut EdgeHarness| {
        link.edge.render(&heartbeat, &mut link.out);
        link.take_output()
    };
    let universal = format!("{{\"TASK\":\"HEARTBEAT\",\"ID\":\"1\",\"SERVER_UUID\":\"ME\",{NATIVE}}}\n");
    let native = format!("{{\"TASK\":\"HEARTBEAT\",\"ID\":\"1\",{NATIVE}}}\n");
    let uuid = "{\"SERVER_UUID\":\"ME\",\"TASK\":\"HEARTBEAT\"}\n";
    for (dialect, form) in [
        (None, universal.as_str()),
        (Some(Dialect::Native), &native),
        (Some(Dialect::Seed), BARE),
        (Some(Dialect::Gen2025_2), uuid),
        (Some(Dialect::Gen2026_1), uuid),
    ] {
        assert_eq!(say(&mut EdgeHarness::new(Edge::outbound(dialect))), form, "{dialect:?}");
    }
    for (answer, spoken, form) in [
        ("\"SERVER_ID\":\"S\"".to_owned(), Dialect::Seed, BARE),
        ("\"SERVER_UUID\":\"S\"".to_owned(), Dialect::Gen2026_1, uuid),
        (NATIVE.to_owned(), Dialect::Native, &native),
    ] {
        let mut link = EdgeHarness::new(Edge::outbound(None));
        link.feed(format!("{{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",{answer}}}\n"));
        assert_eq!((link.edge.spoken(), say(&mut link).as_str()), (Some(spoken), form), "{answer}");
    }
    let mut configured = EdgeHarness::new(Edge::outbound(Some(Dialect::Gen2025_2)));
    configured.feed("{\"SERVER_UUID\":\"S\",\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\"}\n");
    assert_eq!(configured.edge.spoken(), Some(Dialect::Gen2025_2));
}

#[test]
fn our_first_heartbeat_is_recognised_as_native() {
    let mut ours = EdgeHarness::new(Edge::outbound(None));
    let body = Body::Heartbeat(Heartbeat { sender: None, presence: Some(presence()), listens: None });
    ours.edge.render(&Message::plain(body), &mut ours.out);
    let mut theirs = EdgeHarness::inbound();
    let answer = theirs.feed(ours.take_output()).take_output();
    assert_eq!((theirs.edge.spoken(), answer.contains("SERVER_UUID")), (Some(Dialect::Native), false));
    ours.feed(answer);
    assert_eq!(ours.edge.spoken(), Some(Dialect::Native));
}

#[test]
fn our_first_heartbeat_fits_in_one_read_of_a_classroom_program() {
    let offer = |nth: u32| crate::ServiceOffer {
        name: crate::ServiceName::new(format!("service-{nth}")).unwrap(),
        methods: vec![crate::ServiceName::run()],
        idempotent: Vec::new(),
    };
    let group_presence = GroupPresence {
        group_id: crate::GroupId::new("f".repeat(36)),
        term: 1 << 40,
        leader: ServerId::new("e".repeat(128)),
        founder: ServerId::new("d".repeat(128)),
        sees: 3,
    };
    let presence = Box::new(Presence {
        services: (0..100).map(offer).collect(),
        address: format!("{}:9101", "a".repeat(250)).parse().unwrap(),
        name: "\"".repeat(64),
        group: "\"".repeat(64),
        group_presence,
        ..*presence()
    });
    let mut ours = EdgeHarness::new(Edge::outbound(None));
    let body = || Body::Heartbeat(Heartbeat { sender: None, presence: Some(presence.clone()), listens: None });
    ours.edge.render(&Message::plain(body()), &mut ours.out);
    let first = ours.take_output();
    assert!(first.len() <= 1024 && !first.contains("service-") && !first.contains("LEADER"), "{first}");
    let mut theirs = EdgeHarness::inbound();
    let answer = theirs.feed(first).take_output();
    ours.feed(answer);
    ours.edge.render(&Message::plain(body()), &mut ours.out);
    let second = ours.take_output();
    assert!(second.contains("service-99") && second.contains("LEADER"), "a native node is told all");
}

#[test]
fn group_messages_reach_the_core_and_their_answers_get_no_reply() {
    const HEAD: &str = r#""GROUP_ID":"5f0e9a34-aa","FROM":2,"TO":1,"TERM":4"#;
    let whole = [
        format!(
            r#"{{"TASK":"ELECT","RESPONSE":"OK","KIND":"VOTE",{HEAD},"VOTE_GRANTED":true,"COMMIT_INDEX":1,"COMMIT_TERM":1}}"#
        ),
        format!(r#"{{"TASK":"AGREE","RESPONSE":"OK","KIND":"HEARTBEAT",{HEAD},"COMMIT_INDEX":1}}"#),
        r#"{"TASK":"HELLO","RESPONSE":"OK","PROVED":true}"#.to_owned(),
        r#"{"TASK":"AGREE","RESPONSE":"ERROR","ERROR":"NOT_A_MEMBER","DETAIL":"prove it"}"#.to_owned(),
    ];
    let edges = [|| Edge::outbound(None), || Edge::outbound(Some(Dialect::Native)), Edge::inbound];
    for edge in edges {
        for answer in &whole {
            let mut link = EdgeHarness::new(edge());
            link.feed(format!("{answer}\n"));
            assert_eq!((link.bodies().len(), link.take_output().as_str()), (1, ""), "{answer}");
            let mut cut = EdgeHarness::new(edge());
            cut.feed(format!("{}\n", answer.replace("\"OK\"", "\"OK\",\"TERM\":-1,\"TERM\":4")));
            assert_eq!(cut.take_output(), "", "{answer}");
        }
    }
    let mut link = EdgeHarness::inbound();
    link.feed(format!("{{\"TASK\":\"ELECT\",\"KIND\":\"NOW\",{HEAD}}}\n"));
    assert!(matches!(link.bodies()[..], [Body::Elect(_)]));
    link.feed(format!("{{\"TASK\":\"AGREE\",{HEAD}}}\n"));
    assert_eq!(link.errors(), [ErrorCode::MissingField]);
}

#[test]
fn http_is_answered_501_and_nothing_in_it_is_a_task() {
    for request in [
        format!("POST / HTTP/1.1\r\nContent-Length: 21\r\n\r\n{BARE}"),
        format!("\r\nGET / HTTP/1.1\r\n{BARE}"),
        format!("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n{BARE}"),
    ] {
        for cut in 0..request.len() {
            let mut link = EdgeHarness::inbound();
            link.feed(&request[..cut]).feed(&request[cut..]).feed(BARE).finish();
            assert_eq!(link.decoded, [Decoded::Close(CloseReason::Http)]);
            let output = link.take_output();
            let (head, body) = output.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with("HTTP/1.1 501 Not Implemented\r\n") && head.contains("Connection: close"));
            assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{head}");
        }
    }
    let output = EdgeHarness::inbound().feed("HEAD / HTTP/1.1\r\n\r\n").take_output();
    assert!(output.ends_with("\r\n\r\n"), "an answer to HEAD has no body");
}

#[test]
fn tls_is_told_that_lines_are_plain_text_and_closed() {
    let mut link = EdgeHarness::inbound();
    link.feed(b"\x16\x03\x01").feed(BARE);
    assert_eq!(link.decoded, [Decoded::Close(CloseReason::Tls)]);
    assert!(link.take_output().contains("connect without TLS"));
}

#[test]
fn a_link_to_a_server_of_another_protocol_closes_with_that_reason() {
    for (answer, reason) in [
        ("HTTP/1.1 400 Bad Request\r\nServer: x\r\n\r\n<html>\n", CloseReason::Http),
        ("\x15\x03\x03\0\x02\x02F", CloseReason::Tls),
    ] {
        let mut link = EdgeHarness::new(Edge::outbound(None));
        link.feed(answer).finish();
        assert_eq!(link.decoded, [Decoded::Close(reason)]);
        assert_eq!(link.take_output(), "");
    }
}

#[test]
fn each_object_is_answered_however_programs_send_it() {
    let bare = BARE.trim();
    let pretty = "{\r\n    \"TASK\": \"HEARTBEAT\"\r\n}\r\n";
    for (stream, answers) in [
        (format!("{bare}{bare}"), 2),
        (format!("{bare}\0{bare}\0"), 2),
        (format!("\u{feff}{BARE}{BARE}"), 2),
        (format!("\0\u{14}{bare}\0\u{14}{bare}"), 2),
        (format!("20        {bare}20        {bare}"), 2),
        (pretty.repeat(3), 3),
    ] {
        let mut link = EdgeHarness::inbound();
        link.feed(&stream).wait(SILENCE_ENDS_LINE);
        assert_eq!(link.take_output(), ALIVE.repeat(answers), "{stream:?}");
        let mut cut = EdgeHarness::inbound();
        for byte in stream.bytes() {
            cut.feed([byte]);
        }
        assert_eq!(cut.wait(SILENCE_ENDS_LINE).take_output(), ALIVE.repeat(answers), "{stream:?}");
    }
}

#[test]
fn invalid_json_is_refused_once_with_its_cause() {
    let utf16 = |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
    for (stream, cause) in [
        (b"{'TASK': 'HEARTBEAT'}".to_vec(), "single quotes"),
        (b"{'TASK': {'a': 1},\n 'x': {\n  'b': 2}}\n".to_vec(), "single quotes"),
        ("{\n  \u{201c}TASK\u{201d}: \u{201c}HEARTBEAT\u{201d}\n}\n".into(), "typographic quotes"),
        (utf16("\u{feff}{\r\n  \"TASK\": \"HEARTBEAT\"\r\n}\r\n"), "UTF-16"),
        (utf16("{\"TASK\": \"HEARTBEAT\"}\r\n"), "UTF-16"),
        (b"[\n  {\n    \"TASK\": \"HEARTBEAT\"\n  },\n  {\n    \"TASK\": \"LOAD\"\n  }\n]\n".to_vec(), "array"),
        (b"{\"TASK\":\"HEARTBEAT\"\n".to_vec(), "closing bracket is missing"),
        (b"{\"TASK\":\"HEART\nBEAT\"}\n".to_vec(), "a line break inside"),
        (b"{\"TASK\":\"\\ud83c\"}\n".to_vec(), "half a character"),
        (b"{\"TASK\":\"caf\xe9\"}\n".to_vec(), "Latin-1"),
    ] {
        let text = String::from_utf8_lossy(&stream).into_owned();
        let mut link = EdgeHarness::inbound();
        link.feed(&stream).wait(crate::OBJECT_PAUSE);
        let output = link.take_output();
        assert!(output.lines().count() == 1 && output.contains(cause), "{text}: {output}");
        assert_eq!(link.feed(BARE).take_output(), ALIVE, "{text}");
    }
}

#[test]
fn an_incomplete_http_method_times_out() {
    let mut link = EdgeHarness::inbound();
    link.feed("PO").wait(HEAD_DEADLINE - Duration::from_millis(1));
    assert_eq!(link.decoded, []);
    link.wait(Duration::from_millis(1));
    assert_eq!(link.decoded, [Decoded::Close(CloseReason::HeadTooSlow)]);
    assert_eq!(link.feed(BARE).take_output(), "");
}

#[test]
fn http_after_the_line_protocol_is_a_bad_line() {
    let mut link = EdgeHarness::inbound();
    link.feed(BARE).feed("GET / HTTP/1.1\r\n").feed(BARE);
    assert!(link.take_output().contains("BAD_JSON"));
    assert_eq!(link.edge.take_heartbeats(), 2);
    let mut link = EdgeHarness::inbound();
    assert_eq!(link.feed("GETTING\nPO").finish().errors(), [ErrorCode::BadJson, ErrorCode::BadJson]);
    let mut link = EdgeHarness::new(Edge::outbound(None));
    link.feed("GET / HTTP/1.1\r\n").feed(b"\x16\n");
    assert_eq!((link.decoded.len(), link.take_output(), link.edge.take_ignored()), (2, String::new(), 2));
    assert!(link.decoded.iter().all(|decoded| matches!(decoded, Decoded::Stray { .. })));
}

#[test]
fn malformed_lines_are_answered_and_the_connection_kept() {
    let mut link = EdgeHarness::inbound();
    link.feed("{\n[]\n{\"TASK\":\"NOPE\"}\n{}\n\n \r\n");
    let codes = [ErrorCode::BadJson, ErrorCode::NotAnObject, ErrorCode::UnknownTask, ErrorCode::MissingField];
    assert_eq!((link.errors().as_slice(), link.decoded.len()), (&codes[..], 0));
    assert_eq!(link.feed(BARE).take_output(), ALIVE);
}

#[test]
fn an_object_without_newline_counts_after_silence_and_half_an_object_does_not() {
    let mut link = EdgeHarness::inbound();
    link.feed("{\"TASK\":\"LOAD\"}").wait(SILENCE_ENDS_LINE - Duration::from_micros(1));
    assert_eq!(link.bodies().len(), 0);
    link.wait(Duration::from_micros(1));
    assert_eq!(link.bodies(), [&Body::Load]);
    link.feed("{\"TASK\":").wait(Duration::from_secs(5)).feed("\"HELLO\"}");
    assert_eq!(link.bodies().len(), 1);
    assert_eq!(link.finish().bodies(), [&Body::Load, &Body::Hello]);
}

#[test]
fn endless_and_slow_lines_are_answered_and_closed() {
    let mut link = EdgeHarness::inbound();
    link.feed(vec![b'{'; MAX_LINE_BYTES]);
    assert_eq!(link.decoded, []);
    link.feed("{").feed(format!("\n{BARE}")).finish();
    assert_eq!(link.decoded, [Decoded::Close(CloseReason::LineTooLong)]);
    assert_eq!((link.errors(), link.edge.heap_bytes()), (vec![ErrorCode::LineTooLong], 0));

    let mut link = EdgeHarness::inbound();
    link.feed("{\"");
    for _ in 0..59 {
        link.wait(Duration::from_secs(1)).feed("x");
    }
    assert_eq!(link.decoded, []);
    link.wait(Duration::from_secs(1));
    assert_eq!(link.decoded, [Decoded::Close(CloseReason::LineTooSlow)]);
    assert_eq!((link.errors(), link.edge.deadline()), (vec![ErrorCode::LineTooSlow], None));
}

#[test]
fn after_close_nothing_is_rendered() {
    let mut link = EdgeHarness::inbound();
    link.feed("GET / HTTP/1.1\r\n");
    let before = link.out.clone();
    link.edge.render(&Message::plain(Body::Hello), &mut link.out);
    assert_eq!(link.out, before);
}

#[test]
fn only_a_native_peer_is_told_its_errors_on_a_link_that_we_opened() {
    let wrong = "OK\n{\"TASK\":\"DANCE\"}\n{\"status\":\"alive\"}\n";
    let mut link = EdgeHarness::new(Edge::outbound(None));
    assert_eq!((link.feed(wrong).take_output(), link.edge.take_ignored()), (String::new(), 3));
    let shown = |(line, wrong): (&str, _)| Decoded::Stray { line: line.to_owned(), wrong };
    let why = [Some("the message is not a JSON object"), None, None];
    let shown: Vec<Decoded> = wrong.lines().zip(why).map(shown).collect();
    assert_eq!(link.decoded, shown, "but the core is, for people to see");
    link.feed(format!("{{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",{NATIVE}}}\n")).feed(wrong);
    assert_eq!((link.errors().len(), link.edge.take_ignored()), (3, 0));
}

#[test]
fn an_ignored_line_is_reported_with_the_reason() {
    let mut link = EdgeHarness::inbound();
    link.feed("{\"worker\":\"alive\"}\n{\"type\":\"x\"}\n{\"STATUS\":\"PONG\"}\n");
    let wrong: Vec<(&str, &str)> = (link.decoded.iter())
        .filter_map(|decoded| match decoded {
            Decoded::Ignored { why, line, refusal: None } => Some((*why, line.as_str())),
            _ => None,
        })
        .collect();
    let [(first, "{\"worker\":\"alive\"}"), (second, "{\"type\":\"x\"}")] = wrong.as_slice() else {
        panic!("{wrong:?}")
    };
    assert!(first.contains("WORKER_UUID") && second.contains("`type`"), "{wrong:?}");
    assert_eq!((link.errors().len(), link.edge.take_ignored()), (2, 2));
    assert_eq!(link.feed("{\"type\":\"x\"}\n").take_output(), "", "the PONG has shown a program of the classroom");
}

#[test]
fn two_edges_do_not_exchange_errors_for_ever() {
    for line in [
        "x\n",
        "{}\n",
        "{\"TASK\":\"NOPE\"}\n",
        "{\"type\":\"ack\"}\n",
        BARE,
        "{\"TASK\":\"LEAVE\"}\n",
        "{\"TASK\":\"JOB\"}\n",
        "{\"TASK\":\"STOP\",\"JOB_ID\":\"j\",\"ATTEMPT\":1}\n",
        "{\"TASK\":\"KEEPALIVE\"}\n",
        "{\"TASK\":\"SUBMIT\",\"SERVICE\":5}\n",
        "{\"TASK\":\"NO_TASK\"}\n",
        "{\"STATUS\":\"ACK\"}\n",
        "{\"status\":\"pong\"}\n",
        "{\"STATUS\":\"OK\",\"WORKER_UUID\":5.5}\n",
        "{\"server_uuid\":\"x\",\"task\":\"heartbeat\"}\n",
    ] {
        for mut two in [EdgeHarness::inbound(), EdgeHarness::new(Edge::outbound(None)), worker()] {
            let answer = EdgeHarness::inbound().feed(line).take_output();
            assert_eq!(two.feed(answer).take_output(), "", "{line}");
        }
    }
}

/// A link on which this node has acted as a worker.
fn worker() -> EdgeHarness {
    let mut link = EdgeHarness::new(Edge::outbound(None));
    let alive = crate::WorkerAlive { worker: me(), owner: None, listens: None, native: None };
    link.edge.render(&Message::plain(Body::WorkerAlive(Box::new(alive))), &mut link.out);
    link.out.clear();
    link
}

#[test]
fn master_commands_count_only_on_the_link_that_a_worker_opened() {
    let orders = "{\"TASK\":\"QUERY\",\"USER\":1}\n{\"TASK\":\"NO_TASK\"}\n{\"STATUS\":\"ACK\"}\n\
                  {\"TASK\":\"KEEPALIVE\"}\n{\"TASK\":\"STOP\",\"JOB_ID\":\"j\",\"ATTEMPT\":1}\n";
    let mut working = worker();
    working.feed(orders);
    assert_eq!((working.bodies().len(), working.take_output()), (5, String::new()));
    let third_party = "{\"TASK\":\"REDIRECT\"}\n{\"TASK\":\"REDIRECT\",\"SERVER_REDIRECT\":{}}\n{\"TASK\":\"DANCE\"}\n";
    working.feed(third_party).feed("{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n");
    assert_eq!((working.bodies().len(), working.take_output(), working.edge.take_ignored()), (5, String::new(), 4));

    let mut asking = EdgeHarness::new(Edge::outbound(None));
    asking.feed(orders);
    assert_eq!((asking.bodies().len(), asking.take_output(), asking.edge.take_ignored()), (2, String::new(), 3));
    let strays = asking.decoded.iter().filter(|decoded| matches!(decoded, Decoded::Stray { .. }));
    assert_eq!(strays.count(), 3, "people are told; QUERY and KEEPALIVE may come beside heartbeats");

    let mut accepted = EdgeHarness::inbound();
    accepted.feed(orders);
    assert_eq!(accepted.bodies().len(), 1, "a QUERY is a client's job there");
    assert_eq!(accepted.edge.take_ignored(), 2);
    assert_eq!(accepted.errors(), [ErrorCode::NotNative, ErrorCode::NotNative]);
}

#[test]
fn answers_are_at_most_eighty_times_the_input() {
    for line in ["x\n", "5\n", "{}\n", "\u{1}\n", "[\n", BARE, "{\"TASK\":\"\"}\n"] {
        let mut link = EdgeHarness::inbound();
        link.feed(line.repeat(100));
        assert!(link.out.len() <= 80 * 100 * line.len(), "{line:?}: {}", link.out.len());
    }
}

#[test]
fn dialects_have_names() {
    for dialect in Dialect::ALL {
        assert_eq!(Dialect::parse(dialect.as_str()), Some(dialect));
    }
    assert_eq!(Dialect::parse("Native"), None);
}

/// Generates stream fragments: whole and partial lines, whitespace, other protocols and noise.
fn piece() -> impl Strategy<Value = Vec<u8>> {
    let texts = [
        BARE,
        "{\"TASK\": \"HEARTBEAT\"}\r\n",
        "{\"TASK\":\"HEARTBEAT\"}",
        "{\"TASK\":\"LOAD\",\"ID\":\"é\"}\n",
        "{\"TASK\":\"HEARTBEAT\",\"SERVER_UUID\":\"U\"}\n",
        "{\"TASK\":\"NODES\",\"NAME\":5}\n",
        "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"S\"}\n",
        "{\"type\":\"x\"}\n",
        "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n",
        "{\"worker\":\"alive\",\"worker_uuid\":\"W\"}",
        "{\"STATUS\":\"OK\",\"TASK\":\"QUERY\",\"SALDO\":1}\n",
        "{\"TASK\":\"KEEPALIVE\"}\n",
        "{\"TASK\":\"SUBMIT\",\"SERVICE\":\"a\",\"PARAMS\":{\"b\":[1]}}\n",
        "\u{feff}",
        "{\n  \"TASK\": \"HEARTBEAT\"\n}\n",
        "\0",
        "\0\u{14}{\"TASK\":\"HEARTBEAT\"}",
        "[\n{}\n]\n",
        "{'TASK':\n1}\n",
        "GET ",
        "PO",
        "\n",
        "\r\n",
        " ",
        "{",
        "}",
        "\"",
        "\\",
    ];
    prop_oneof![
        8 => proptest::sample::select(texts.to_vec()).prop_map(|text| text.as_bytes().to_vec()),
        1 => proptest::collection::vec(any::<u8>(), 0..20),
        1 => (MAX_LINE_BYTES - 2..MAX_LINE_BYTES + 3).prop_map(|length| vec![b'y'; length]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn packet_boundaries_make_no_difference(
        who in 0..3,
        pieces in proptest::collection::vec(piece(), 0..12),
        cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..30),
    ) {
        let link = || match who {
            0 => EdgeHarness::inbound(),
            1 => EdgeHarness::new(Edge::outbound(None)),
            _ => worker(),
        };
        let stream = pieces.concat();
        let mut whole = link();
        whole.feed(&stream).finish();
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(stream.len() + 1)).collect();
        cuts.extend([0, stream.len()]);
        cuts.sort_unstable();
        let mut cut = link();
        for pair in cuts.windows(2) {
            cut.feed(&stream[pair[0]..pair[1]]);
        }
        cut.finish();
        prop_assert_eq!(&whole.decoded, &cut.decoded);
        prop_assert_eq!(String::from_utf8_lossy(&whole.out), String::from_utf8_lossy(&cut.out));
        prop_assert_eq!(whole.edge.take_heartbeats(), cut.edge.take_heartbeats());
        prop_assert_eq!(whole.edge.take_ignored(), cut.edge.take_ignored());
        prop_assert_eq!(whole.edge.spoken(), cut.edge.spoken());
    }
}

const SUBMIT: &str = "{\"TASK\":\"SUBMIT\",\"ID\":\"é\",\"SERVICE\":\"a\",\"PARAMS\":[1, 2]}\n";
const STATUS: &str =
    "{\"STATUS\":\"OK\",\"TASK\":\"JOB\",\"WORKER_UUID\":\"w\",\"JOB_ID\":\"j\",\"ATTEMPT\":1,\"RESULT\":{ }}\n";

/// Links that have received a native worker's STATUS, followed by various other input.
fn worker_links() -> impl Iterator<Item = EdgeHarness> {
    let others = [
        "",
        "{\"a\":",
        "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"w\"}\n",
        "{\"worker\":\"alive\",\"worker_uuid\":\"w\"}\n",
        "{\"type\":\"register_temporary_worker\",\"request_id\":\"r\",\"payload\":{\"worker_id\":\"w\",\"original_master_address\":\"a:1\"}}\n",
    ];
    others.into_iter().flat_map(|other| {
        [EdgeHarness::inbound(), EdgeHarness::new(Edge::outbound(None))].map(|mut link| {
            link.feed(STATUS).feed(other);
            link
        })
    })
}

#[test]
fn the_fast_path_reads_jobs_like_poll() {
    assert!(worker_links().any(|link| link.edge.held.is_some()));
    for line in [SUBMIT, STATUS] {
        assert!(EdgeHarness::inbound().feed(STATUS).edge.poll_job(&mut &*line).is_some());
        for (at, _) in line.char_indices() {
            for added in ["", "\n", "\r", " ", "}", "x"] {
                let text = format!("{}{added}{}{line}", &line[..at], &line[at..]);
                for EdgeHarness { mut edge, mut out, .. } in worker_links() {
                    let mut rest = text.as_str();
                    let mut bytes = text.as_bytes();
                    if let Some(message) = edge.poll_job(&mut rest) {
                        let before = (edge.form, edge.cached_id.clone(), out.len());
                        let polled = edge.poll(&Prepared::new(&me()), &mut bytes, Time::ZERO, &mut out);
                        assert_eq!(polled, Some(Decoded::Message(message)), "{text}");
                        assert_eq!((edge.form, edge.cached_id, out.len()), before, "{text}");
                    }
                    assert_eq!(rest.as_bytes(), bytes, "{text}");
                }
            }
        }
    }
}

#[test]
fn the_fast_path_writes_jobs_in_the_form_of_the_link() {
    for line in [
        r#"{"TASK":"JOB","JOB_ID":"j","ATTEMPT":1,"SERVICE":"a","TIMEOUT_MS":9}"#,
        r#"{"TASK":"SUBMIT","RESPONSE":"OK","ID":"7","JOB_ID":"j","STATUS":"OK"}"#,
        r#"{"STATUS":"ACK","ID":"7","WORKER_UUID":"w","JOB_ID":"j","ATTEMPT":1}"#,
        r#"{"STATUS":"ACK","ID":"7","WORKER_UUID":"w"}"#,
    ] {
        let message = crate::decode(line.as_bytes()).unwrap();
        for EdgeHarness { mut edge, .. } in worker_links() {
            let mut short = Vec::new();
            let mut long = Vec::new();
            edge.render(&message, &mut short);
            edge.render_in_form(&message, &mut long);
            assert_eq!(short, long, "{line}");
        }
    }
}

#[test]
fn the_alive_after_a_registration_ack_keeps_its_native_fields() {
    let registration = br#"{"type":"register_temporary_worker","request_id":"r","payload":{"worker_id":"W"}}"#;
    let alive = br#"{"WORKER":"ALIVE","WORKER_UUID":"W","SLOTS":2,"SERVICES":["render"]}"#;
    let prepared = Prepared::new(&ServerId::new("W").unwrap());
    let mut edge = Edge::outbound(None);
    let mut out = Vec::new();
    edge.render(&crate::decode(registration).unwrap(), &mut out);
    let mut ack: &[u8] = b"{\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\",\"request_id\":\"r\"}\n";
    assert!(edge.poll(&prepared, &mut ack, Time::ZERO, &mut out).is_some());
    out.clear();
    edge.render(&crate::decode(alive).unwrap(), &mut out);
    assert!(String::from_utf8(out).unwrap().contains(r#""SLOTS":2"#));
}
