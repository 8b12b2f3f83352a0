//! Tests conformance with RFC 9110 and RFC 9112, and the defences against requests from malicious web pages.

use std::net::Shutdown;

use serde_json::json;

use crate::support::NodeProcess;
use crate::support::web::{get, post, request, request_text, send};

#[test]
fn responses_are_written_as_the_rfcs_require() {
    let node = NodeProcess::start(&[]);
    let ping = get(node.port, "/ping");
    let tag = ping.field("etag").unwrap();
    let length = format!("Content-Length: {}\r\n", ping.body.len());
    let same = format!("If-None-Match: \"x\", {}", &tag[2..]);
    let strong = format!("If-Match: {tag}");
    // Each row holds the rule, the request, the expected status, and text that the response must and must not contain.
    for (rule, what, field, status, has, lacks) in [
        ("9110 6.6.1: date", "GET /none", "A: b", 404, " GMT\r\n", "ETag"),
        ("9110 8.6, 9.3.2: HEAD", "HEAD /ping", "A: b", 200, &length, "{"),
        ("9110 9.3.2: HEAD of an error", "HEAD /ping", "A : b", 400, "Content-Length", "{"),
        ("9110 9.3.2: HEAD of a stream", "HEAD /events", "A: b", 200, "event-stream", "retry"),
        ("9110 8.6, 9.3.7: OPTIONS", "OPTIONS /jobs", "A: b", 204, "Allow: GET, HEAD, POST, OPTIONS", "Content-Length"),
        ("9112 3.2.4: whole server", "OPTIONS *", "A: b", 204, "DELETE", "Transfer-Encoding"),
        ("9110 9.1: unknown method", "BREW /ping", "A: b", 501, "Content-Length", "pong"),
        ("9110 12.5.3: weight 0", "GET /metrics", "Accept-Encoding: gzip;q=0", 200, "# HELP", "Content-Encoding"),
        ("9110 12.5.3: unknown coding", "POST /jobs", "Content-Encoding: br", 415, "Accept-Encoding", "JOB_ID"),
        ("9110 13.1.1: strong comparison", "GET /ping", &strong, 412, "detail", "pong"),
        ("9110 13.1.2, 15.4.5: weak comparison", "GET /ping", &same, 304, tag, "{"),
        ("9110 13.1.2: other tag", "GET /ping", "If-None-Match: \"x\"", 200, "pong", "detail"),
        ("9110 13.2.1: errors ignore conditions", "GET /none", "If-None-Match: *", 404, "detail", "ETag"),
        ("9110 14.2: ranges are optional", "GET /ping", "Range: bytes=0-1", 200, &length, "Content-Range"),
        ("9110 15.5.6: wrong method", "TRACE /health", "Cookie: private", 405, "Allow: GET, HEAD, OPTIONS", "private"),
    ] {
        // RFC 9112, section 9.6: nothing is processed after `close`.
        let text = send(node.port, request_text(what, &[field, "Connection: close"], "").repeat(2)).rest();
        assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{rule}: {text}");
        assert!(text.contains(has) && !text.contains(lacks) && !text[1..].contains("HTTP/1.1 "), "{rule}: {text}");
        assert!(text.contains("nosniff") && text.contains("frame-ancestors 'none'"), "{rule}: {text}");
    }
    let old = send(node.port, "GET /events HTTP/1.0\r\n\r\n").head();
    assert_eq!(old.field("transfer-encoding"), None, "9112 6.1: HTTP/1.0 gets no chunks");
    let packed = request(node.port, "GET /metrics", &["Accept-Encoding: br, gzip"], "");
    assert!(std::io::read_to_string(flate2::read::GzDecoder::new(&packed.body[..])).unwrap().starts_with("# HELP"));
}

#[test]
fn pipelined_requests_are_answered_in_order_even_after_the_client_has_stopped_sending() {
    let node = NodeProcess::start(&[]);
    let slow = request_text("POST /jobs?wait=200ms", &[], r#"{"service":"nobody"}"#);
    let pair = |n| {
        request_text("POST /rpc/system/echo", &[], &format!(r#"{{"id":{n}}}"#)) + &request_text("GET /livez", &[], "")
    };
    let mut stream = send(node.port, slow + &(0..200).map(pair).collect::<String>());
    stream.socket().shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.response().status, 202);
    for n in 0..200 {
        assert_eq!(stream.response().json()["id"], n);
        assert_eq!(stream.response().text(), "ok");
    }
    assert_eq!(stream.rest(), "");
}

#[test]
fn a_client_that_expects_it_is_told_to_continue() {
    let node = NodeProcess::start(&[]);
    let fields = "Host: localhost\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked";
    let mut stream = send(node.port, format!("POST /local/call/system/echo HTTP/1.1\r\n{fields}\r\n\r\n"));
    assert_eq!(stream.response().status, 100);
    stream.send(b"1\r\n4\r\n1\r\n2\r\n0\r\n\r\n");
    assert_eq!(stream.response().json()["result"], 42);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_head_that_never_ends_gets_408() {
    let node = NodeProcess::start(&[]);
    assert!(send(node.port, "GET /health HTTP/1.1\r\nHo").rest().starts_with("HTTP/1.1 408 "));
}

#[test]
fn a_line_overtakes_a_flood_of_expensive_requests() {
    let node = NodeProcess::start(&[]);
    let mut line = node.client();
    let flood = request_text("HEAD /metrics", &["Accept-Encoding: gzip"], "").repeat(600);
    let flood = flood + &request_text("POST /jobs", &[], r#"{"service":"last"}"#);
    let mut clients: Vec<_> = (0..40).map(|_| send(node.port, &flood)).collect();
    assert_eq!(clients[0].head().status, 200);
    assert_eq!(line.ask(r#"{"TASK":"JOBS"}"#)["QUEUED"], 0, "no client has reached its last request");
}

#[test]
fn cross_site_requests_have_no_effect() {
    let node = NodeProcess::start(&["--http-host", "farm.test", "--http-origin", "https://app.test"]);
    let line = "{\"TASK\":\"SUBMIT\",\"SERVICE\":\"a\"}\n";
    for fields in [
        &["Host: evil.test", "Origin: http://evil.test"][..],
        &["Host: localhost.evil.test"],
        &["Host: 127.0.0.1.evil.test"],
        &["Origin: http://evil.test"],
        &["Origin: http://localhost:1"],
        &["Origin: https://app.test.evil.test"],
        &["Origin: null"],
        &["Sec-Fetch-Site: cross-site"],
    ] {
        for (what, body) in [("POST /jobs", line), ("GET /jobs", ""), ("OPTIONS /jobs", "")] {
            let reply = request(node.port, what, fields, body);
            assert_eq!(
                (reply.status, format!("{:?}", reply.fields).contains("access-control")),
                (403, false),
                "{what} {fields:?}"
            );
        }
    }
    // After DNS rebinding, a page may choose any method.
    for method in ["PUT", "patch", "X", "2", "20", "'", "true", &"X".repeat(30_000)] {
        for target in ["/", "/[", "/{", "/?{", "/?{}{", "/[]"] {
            let text =
                send(node.port, request_text(&format!("{method} {target}"), &["Connection: close"], &line.repeat(3)))
                    .rest();
            assert!(!text.contains("JOB_ID"), "{target}: {text}");
        }
    }
    assert_eq!(request(node.port, "POST /jobs", &[], &line.repeat(2)).status, 400);
    assert_eq!(get(node.port, "/jobs").json()["JOBS"], json!([]));

    assert_eq!(
        request(node.port, "POST /jobs", &["Host: farm.test:1", "Origin: http://farm.test:1"], line).status,
        202
    );
    let allowed = request(node.port, "OPTIONS /jobs", &["Origin: https://app.test"], "");
    assert_eq!(allowed.field("access-control-allow-origin"), Some("https://app.test"));
}

#[test]
fn path_traversal_and_header_injection_fail() {
    let node = NodeProcess::start(&[]);
    for path in
        ["/../Cargo.toml", "/assets/../../Cargo.toml", "/assets/..%2f..%2fCargo.toml", "/assets/..\\mod.rs", "//health"]
    {
        assert_eq!(get(node.port, path).status, 404, "{path}");
    }
    let page = get(node.port, "/debug/registry?limit=1&a=%0d%0aSet-Cookie:%20a");
    assert_eq!((page.field("link").is_some(), page.field("set-cookie")), (true, None));
    assert_eq!(post(node.port, "/register", &json!({"address": "http://localhost\r\nA: b:1"})).status, 400);
}

#[test]
#[ignore = "needs PyYAML, and ambiguous.yaml of http_desync_guardian at DESYNC_CASES: .ci/run other-programs"]
fn every_ambiguous_request_of_desync_guardian_gets_400() {
    let script = "import json, os, yaml; print(json.dumps(yaml.safe_load(open(os.environ['DESYNC_CASES'], 'rb'))))";
    let cases: Vec<serde_json::Value> = serde_json::from_str(&crate::support::web::python(script, &[])).unwrap();
    assert_eq!(cases.len(), 37);
    let node = NodeProcess::start(&[]);
    let text = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    for case in cases {
        let [method, uri, version] = ["method", "uri", "version"].map(|key| text(&case[key]));
        let fields = case["headers"].as_array().unwrap().iter();
        let fields: String =
            fields.map(|field| format!("{}: {}\r\n", text(&field["name"]), text(&field["value"]))).collect();
        let answer = send(node.port, format!("{method} {uri} {version}\r\nHost: localhost\r\n{fields}\r\n")).rest();
        assert!(answer.starts_with("HTTP/1.1 400 "), "{}: {answer}", case["name"]);
    }
}
