//! Tests request parsing against RFC 9110 and 9112. The tests for responses are in `tests/it/http/semantics.rs`.

use mutirao_primitives::time::Time;

use super::*;

/// Parses `text` and summarises each request as `method host path?query body`, plus `!` if it closes the connection. A
/// violation adds its status.
fn read(text: &str, piece: usize) -> String {
    let mut reader = Reader::default();
    let mut seen = Vec::new();
    let show = |head: &Head<'_>, body: &[u8]| {
        let Head { method, host, path, query, .. } = head;
        let end = if head.keep_alive { "" } else { "!" };
        format!("{method} {host} {path}?{query} {}{end}", body.escape_ascii())
    };
    for mut input in text.as_bytes().chunks(piece) {
        while !input.is_empty() {
            match reader.read(&mut input, Time::ZERO, &mut Vec::new(), show) {
                Ok(request) => seen.extend(request),
                Err(violation) => return seen.join(", ") + &violation.status.to_string(),
            }
        }
    }
    seen.join(", ")
}

/// In a request, `|` is CR LF, `<post>` the start of a POST, and `<chunks>` the head of a chunked one.
fn check(rule: &str, request: &str, expected: &str) {
    let request = request.replace("<chunks>", "<post>Transfer-Encoding: chunked||");
    let request = request.replace("<post>", "POST / HTTP/1.1|Host: h|").replace('|', "\r\n");
    for piece in [1, 2, 7, 40, usize::MAX] {
        assert_eq!(read(&request, piece), expected, "{rule}, in pieces of {piece}");
    }
}

#[test]
fn requests_are_read_as_the_rfcs_require() {
    for (rule, request, expected) in [
        ("9112 2.2: octets, not Unicode", "<post>A: \u{2028}Content-Length: 1||", "POST h /? "),
        ("9112 2.2: empty line first", "|<post>|", "POST h /? "),
        ("9112 2.2: bare CR", "<post>A: b\rc||", "400"),
        ("9112 2.2: bare LF", "<post>A: b\nC: d||", "400"),
        ("9112 2.2: white space before the first field", "GET / HTTP/1.1| Host: h||", "400"),
        ("9112 2.3: letter case of the version", "GET / http/1.1|Host: h||", "400"),
        ("9112 3: white space in the target", "GET /a b HTTP/1.1|Host: h||", "400"),
        ("9112 3.2: no Host", "GET / HTTP/1.1||", "400"),
        ("9112 3.2: two Hosts", "<post>Host: h||", "400"),
        ("9112 3.2: invalid Host", "GET / HTTP/1.1|Host: a b||", "400"),
        ("9112 3.2: invalid port", "GET / HTTP/1.1|Host: a:b||", "400"),
        ("9112 3.2.2: absolute form wins", "GET http://[::1]:1/p?q HTTP/1.1|Host: h||", "GET [::1]:1 /p?q "),
        ("9112 3.2.2: empty path", "GET HTTP://a?q HTTP/1.1|Host: h||", "GET a /?q "),
        ("9112 3.2.4: asterisk form", "OPTIONS * HTTP/1.1|Host: h||GET * HTTP/1.1|Host: h||", "OPTIONS h *? 400"),
        ("9110 4.2.1: empty host", "GET http:///p HTTP/1.1|Host: h||", "400"),
        ("9110 4.2.4: user in the target", "GET http://u@a/ HTTP/1.1|Host: h||", "400"),
        ("9112 5.1: white space before the colon", "<post>A : b||", "400"),
        ("9112 5.2: folded line", "<post>A: b| c||", "400"),
        ("9110 5.3: the whole head first", "<post>", ""),
        ("9110 5.5: NUL in a value", "<post>A: b\0||", "400"),
        ("9110 5.5: white space around a value", "<post>content-LENGTH: \t1 ||x", "POST h /? x"),
        ("9110 5.6.1.2: empty list items", "<post>Connection: ,, Close ,||", "POST h /? !"),
        ("9112 6.1: chunked twice", "<post>Transfer-Encoding: chunked, chunked||", "400"),
        ("9112 6.1: both lengths", "<post>Content-Length: 5|Transfer-Encoding: chunked||0||", "400"),
        ("9112 6.1: chunked in HTTP/1.0", "POST / HTTP/1.0|Transfer-Encoding: chunked||0||", "400"),
        ("9112 6.3: chunked is not last", "<post>Transfer-Encoding: chunked, gzip||", "400"),
        ("9112 6.3: signed length", "<post>Content-Length: +1||x", "400"),
        ("9112 6.3: list of lengths", "<post>Content-Length: 1, 1||x", "400"),
        ("9112 6.3: two lengths", "<post>Content-Length: 1|Content-Length: 2||xx", "400"),
        ("9112 6.3: incomplete body", "<post>Content-Length: 2||x", ""),
        ("9110 8.6: length overflows", "<post>Content-Length: 18446744073709551617||x", "400"),
        ("9112 7.1: chunks", "<chunks>1|a|0A|0123456789|0||<post>|", "POST h /? a0123456789, POST h /? "),
        ("9112 7.1: size overflows", "<chunks>10000000000000001|a|0||", "400"),
        ("9112 7.1: size with a prefix", "<chunks>0x1|a|0||", "400"),
        ("9112 7.1: no size", "<chunks>||", "400"),
        ("9112 7.1: chunk longer than its size", "<chunks>1|ab|0||", "400"),
        ("9112 7.1.1: unknown extensions", "<chunks>1 ;a=\"\\\"\";b|x|0||", "POST h /? x"),
        ("9112 7.1.1: LF in an extension", "<chunks>1;a\nb|x|0||", "400"),
        ("9112 7.1.1: open quote", "<chunks>1;a=\"|x|0||", "400"),
        ("9112 7.1.2: trailers are not merged", "<chunks>0|Connection: close||", "POST h /? "),
        ("9112 7.1.2: request as a trailer", "<chunks>0|<post>|", "400"),
        ("9112 9.3: HTTP/1.0 closes", "GET / HTTP/1.0||", "GET  /? !"),
        ("9112 9.3: HTTP/1.0 with keep-alive", "GET / HTTP/1.0|Connection: Keep-Alive||", "GET  /? "),
        ("9110 9.3.1: GET with a body", "GET / HTTP/1.1|Host: h|Content-Length: 1||x", "400"),
        ("9110 10.1.1: unknown expectation", "<post>Expect: more||", "417"),
        ("9110 15.6.6: HTTP/2", "PRI * HTTP/2.0||SM||", "505"),
        ("9110 17.10: name with an underscore", "<post>Content_Length: 1||x", "400"),
    ] {
        check(rule, request, expected);
    }
}

#[test]
fn every_part_of_a_request_has_a_limit() {
    let long = "a".repeat(MAX_HEAD_BYTES);
    let body = "a".repeat(MAX_BODY_BYTES);
    check("9112 3: target", &format!("GET /{long}"), "414");
    check("9110 5.4: field", &format!("<post>A: {long}"), "431");
    check("9110 5.4: fields", &format!("<post>{}|", "A: b|".repeat(MAX_FIELDS)), "431");
    check("extension", &format!("<chunks>1;a{long}"), "431");
    check("trailer", &format!("<chunks>0|A: {long}"), "431");
    check("longest body", &format!("<post>Content-Length: 65536||{body}"), &format!("POST h /? {body}"));
    check("body", "<post>Content-Length: 65537||", "413");
    check("chunks", &format!("<chunks>10000|{body}|1|a"), "413");
}

#[test]
fn dripping_bytes_does_not_extend_the_deadlines() {
    let mut reader = Reader::default();
    let mut out = Vec::new();
    let at = |seconds: u64| Time::from_micros(seconds * 1_000_000);
    for (now, bytes, deadline) in [
        (0, "POST / HTTP/1.0\r\n", Some(10)),
        (5, "Expect: 100-continue\r\n", Some(10)),
        (9, "Content-Length: 2\r\n\r\n", Some(30)),
        (20, "a", Some(30)),
        (29, "b", None),
    ] {
        reader.read(&mut bytes.as_bytes(), at(now), &mut out, |_, _| ()).unwrap();
        assert_eq!(reader.deadline(), deadline.map(at));
    }
    assert_eq!(out, b"", "9110 10.1.1: HTTP/1.0 gets no 100 Continue");
}
