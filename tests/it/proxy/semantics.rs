//! What RFC 9110, 9112 and 7239 ask of a gateway. The tests play both the client and the backend.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::thread;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

use crate::support::proxy::{Backend, Proxy, ok, refusing};
use crate::support::server::ManualServer;
use crate::support::site::Site;
use crate::support::web::{Message, Wire, text_of};
use crate::support::{wait_for, wait_until};

pub(crate) const GET: &str = "GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n";
pub(crate) const CHUNKED_POST: &str = "POST / HTTP/1.1\r\nHost: shop.test\r\nTransfer-Encoding: chunked\r\n\r\n";
pub(crate) const CHUNKED_OK: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
pub(crate) const UPGRADE: &str = "GET /chat HTTP/1.1\r\nHost: shop.test\r\nConnection: keep-alive, Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
pub(crate) const UPGRADED: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
pub(crate) const EXPECTING: &str =
    "PUT / HTTP/1.1\r\nHost: shop.test\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n";

/// A proxy with one backend.
pub(crate) struct Stage {
    pub(crate) proxy: Proxy,
    pub(crate) backend: ManualServer,
}

impl Stage {
    pub(crate) fn new(options: &str) -> Stage {
        let backend = ManualServer::start();
        Stage { proxy: Proxy::to(&[&backend.url], options), backend }
    }

    /// Sends bytes that must reach the backend on a new connection. Returns both ends, and the head that arrived.
    pub(crate) fn begin(&self, request: impl AsRef<[u8]>) -> (Wire, Wire, Message) {
        let client = self.proxy.send(request);
        let mut server = self.backend.accept();
        let head = server.head();
        (client, server, head)
    }

    pub(crate) fn wait_idle(&self) {
        wait_until("no active connection", || self.proxy.total("connections") == 0);
    }
}

/// Both connections are open, and at the start of a message.
#[track_caller]
pub(crate) fn assert_in_step(client: &mut Wire, server: &mut Wire) {
    client.send("GET /next HTTP/1.1\r\nHost: shop.test\r\n\r\n");
    assert_eq!(server.message().line, "GET /next HTTP/1.1");
    server.send(ok("next"));
    let response = client.message();
    assert_eq!((&*response.line, response.text()), ("HTTP/1.1 200 OK", "next"));
}

/// Checks an error of the proxy itself, and returns its reason.
#[track_caller]
pub(crate) fn reason(response: &Message, status: u16) -> String {
    assert_eq!(response.status, status, "{} {}", response.line, response.text());
    assert!(response.values("proxy-status").starts_with("mutirao; error="), "{response:?}");
    let body: Value = serde_json::from_slice(&response.body).unwrap();
    assert!(["error", "reason", "request_id"].iter().all(|key| body[key].as_str() > Some("")), "{body}");
    body["reason"].as_str().unwrap().to_lowercase()
}

/// About 590 KB in which a lost, repeated or moved piece shows.
fn long_text() -> String {
    (0..100_000).map(|number| format!("{number} ")).collect()
}

#[test]
fn messages_arrive_unchanged() {
    let stage = Stage::new("");
    let what = "PROPFIND /a%2Fb/../c//d?x=%20&y=?";
    let (mut client, mut server, head) = stage.begin(text_of(what, &["Host: shop.test:81", "A: 1", "A: ação"], "body"));
    let request = server.body(head).unwrap();
    assert_eq!(request.line, format!("{what} HTTP/1.1"));
    assert_eq!([&request.values("host"), &request.values("a"), request.text()], ["shop.test:81", "1, ação", "body"]);
    server.send("HTTP/1.1 299 Odd\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\nContent-Length: 2\r\n\r\nhi");
    let response = client.message();
    assert_eq!((response.status, response.text()), (299, "hi"));
    assert_eq!(response.fields.iter().filter(|(name, _)| name == "set-cookie").count(), 2);
}

#[test]
fn every_form_of_target_is_forwarded() {
    let backend = Backend::answering(|request| ok(&format!("{} {}", request.values("host"), request.target())));
    let proxy = Proxy::to(&[&backend.url], "");
    for (what, seen) in [
        ("GET http://shop.test/a?b", "shop.test /a?b"),
        ("GET http://shop.test?b", "shop.test /?b"),
        ("OPTIONS *", "localhost *"),
        ("GET /proxying", "localhost /proxying"),
        ("GET /a?", "localhost /a?"),
    ] {
        assert_eq!(proxy.send(text_of(what, &[], "")).message().text(), seen);
    }
}

#[test]
fn clients_share_a_pooled_connection() {
    let backend = Backend::named("a");
    let proxy = Proxy::to(&[&backend.url], "");
    for _ in 0..20 {
        assert!(proxy.send(text_of("GET /", &["Connection: close"], "")).rest().ends_with("\r\n\r\na"));
    }
    assert_eq!((backend.accepted(), proxy.total("requests")), (1, 20));
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    let backends = [(); 2].map(|()| Backend::answering(|request| ok(request.text())));
    let proxy = Proxy::to(&[&backends[0].url, &backends[1].url], "");
    let request = |number: usize| match number % 3 {
        0 => format!("{CHUNKED_POST}3\r\n{number}\r\n0\r\n\r\n"),
        _ => text_of("POST /", &[], &number.to_string()),
    };
    let mut client = proxy.send((100..500).map(request).collect::<String>());
    for number in 100..500 {
        assert_eq!(client.message().text(), number.to_string());
    }
}

#[test]
fn a_client_that_has_finished_sending_gets_its_response() {
    let stage = Stage::new("");
    let (mut client, mut server, _) = stage.begin(GET);
    client.socket().shutdown(Shutdown::Write).unwrap();
    assert_eq!(stage.proxy.total("connections"), 1);
    server.send(ok("late"));
    assert!(client.rest().ends_with("\r\n\r\nlate"));
}

#[test]
fn a_client_that_has_finished_sending_gets_an_intact_response_from_a_slow_backend() {
    let stage = Stage::new("");
    let (mut client, mut server, _) = stage.begin(GET);
    client.socket().shutdown(Shutdown::Write).unwrap();
    // Before each piece, the proxy writes something to find out whether the client is still there.
    client.socket().peek(&mut [0]).unwrap();
    server.send(CHUNKED_OK);
    let head = client.head();
    assert_eq!(head.line, "HTTP/1.1 200 OK");
    client.0.fill_buf().unwrap();
    server.send("4\r\nlate\r\n0\r\n\r\n");
    assert_eq!(client.body(head).unwrap().text(), "late");
}

#[test]
fn white_space_before_a_colon_and_bare_line_feeds_are_repaired_in_a_response() {
    let stage = Stage::new("");
    let (mut client, mut server, _) = stage.begin(GET);
    server.send("HTTP/1.1 200 OK\nA \t: b \nConnection : c\nC: hop\nContent-Length : 2\n\nhi");
    let expected = "HTTP/1.1 200 OK\r\nA: b\r\nContent-Length: 2\r\n\r\nhi";
    assert_eq!(client.bytes(expected.len() as u64).unwrap(), expected.as_bytes());
    assert_in_step(&mut client, &mut server);
}

#[test]
fn each_backend_that_is_tried_can_get_its_own_name_as_host() {
    let (dead, _port) = refusing();
    let backend =
        Backend::answering(|it| ok(&[&it.values("host"), &it.values("x-forwarded-host"), it.text()].join(" ")));
    let proxy = Proxy::to(&[&dead, &format!("http://localhost:{}", backend.port)], "--rewrite-host");
    wait_until("the name to be looked up", || proxy.status()["active_nodes"][1].is_string());
    for _ in 0..2 {
        let response = proxy.send(text_of("POST /", &["Host: shop.test"], "body")).message();
        assert_eq!(response.text(), format!("localhost:{} shop.test body", backend.port));
    }
    assert!(proxy.total("retries") > 0);
}

#[test]
fn chunks_flow_both_ways_at_once_and_end_with_their_trailers() {
    let stage = Stage::new("");
    let (mut client, mut server, request) = stage.begin(format!("{CHUNKED_POST}1;note=x\r\na\r\n"));
    assert_eq!(server.chunk().unwrap().unwrap(), b"a");
    server.send(CHUNKED_OK);
    let response = client.head();
    for _ in 0..3 {
        server.send("1\r\nb\r\n");
        assert_eq!(client.chunk().unwrap().unwrap(), b"b");
        client.send("1\r\nc\r\n");
        assert_eq!(server.chunk().unwrap().unwrap(), b"c");
    }
    client.send("0\r\nChecksum: up\r\n\r\n");
    assert_eq!(server.body(request).unwrap().trailers, [("checksum".into(), "up".into())]);
    server.send("0\r\nChecksum: down\r\n\r\n");
    assert_eq!(client.body(response).unwrap().trailers, [("checksum".into(), "down".into())]);
}

#[test]
fn trailers_carry_no_framing_and_no_forwarding_fields() {
    let stage = Stage::new("");
    let trailers = "Content-Length: 9\r\nTransfer-Encoding: chunked\r\nHost: b\r\nX-Forwarded-For: 192.0.2.1\r\nSum: 1";
    let (_client, mut server, head) = stage.begin(format!("{CHUNKED_POST}0\r\n{trailers}\r\n\r\n"));
    assert_eq!(server.body(head).unwrap().trailers, [("sum".into(), "1".into())]);
}

#[test]
fn messages_may_arrive_byte_by_byte() {
    let stage = Stage::new("");
    let (mut client, mut server, _) = stage.begin(GET);
    let trickle = |from: &mut Wire, head: &str, to: &mut Wire| {
        for byte in format!("{head}A;x=\"y\"\r\n0123456789\r\n0\r\nSum: 45\r\n\r\n").bytes() {
            from.send([byte]);
            // Gives the event loop a turn.
            stage.proxy.status();
        }
        let message = to.message();
        assert_eq!((message.text(), &*message.trailers[0].1), ("0123456789", "45"));
    };
    trickle(&mut server, CHUNKED_OK, &mut client);
    trickle(&mut client, CHUNKED_POST, &mut server);
}

/// Sends chunks that nobody reads until the sender is held up. Then all of them must arrive.
#[cfg(target_os = "linux")]
fn assert_back_pressure(proxy: &Proxy, from: &mut Wire, to: &mut Wire<impl Read + Write>) {
    let before = proxy.peak_memory();
    let text = long_text();
    let chunk = format!("{:x}\r\n{text}\r\n", text.len());
    from.socket().set_write_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
    let mut sent = 0;
    while let Ok(count) = from.socket().write(&chunk.as_bytes()[sent % chunk.len()..]) {
        sent += count;
        assert!(sent < 200 << 20, "more was taken than the buffers of the sockets hold");
    }
    from.socket().set_write_timeout(Some(crate::support::DEADLINE)).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| from.send(format!("{}{}0\r\n\r\n", &chunk[sent % chunk.len()..], chunk.repeat(15))));
        let head = Message { fields: vec![("transfer-encoding".into(), "chunked".into())], ..Message::default() };
        assert!(to.body(head).unwrap().text() == text.repeat(sent / chunk.len() + 16), "the content has changed");
    });
    let grown = proxy.peak_memory().saturating_sub(before);
    assert!(grown < 6 << 20, "the proxy has grown by {grown} bytes");
}

#[cfg(target_os = "linux")]
#[test]
fn a_slow_reader_holds_up_the_sender_and_memory_stays_bounded() {
    let stage = Stage::new("");
    for (request, response) in [(UPGRADE, UPGRADED), (CHUNKED_POST, CHUNKED_OK)] {
        let (mut client, mut server, _) = stage.begin(request);
        server.send(response);
        client.head();
        assert_back_pressure(&stage.proxy, &mut client, &mut server);
        assert_back_pressure(&stage.proxy, &mut server, &mut client);
    }
}

#[test]
fn bodies_of_many_sizes_pass_through_two_event_loops() {
    let backend = Backend::answering(|request| ok(request.text()));
    let proxy = &Proxy::start(&format!("-b {} --health-path none --threads 2", backend.url));
    let text = &long_text();
    thread::scope(|scope| {
        // With the last offsets, head and body together end near the end of a buffer.
        for offset in [-1, 0, 1, -42, -58, -59] {
            scope.spawn(move || {
                let mut client = proxy.send("");
                for body in (6..20).map(|power| &text[..(1_usize << power).saturating_add_signed(offset)]) {
                    client.send(text_of("PUT /", &[], body));
                    assert!(client.message().text() == body, "{} bytes", body.len());
                }
            });
        }
    });
}

#[test]
fn the_backend_decides_about_100_continue() {
    let stage = Stage::new("");
    let (mut client, mut server, head) = stage.begin(EXPECTING);
    assert_eq!(head.values("expect"), "100-continue");
    server.send("HTTP/1.1 100 Continue\r\n\r\n");
    assert_eq!(client.head().status, 100);
    client.send("hello");
    assert_eq!(server.body(head).unwrap().text(), "hello");
    server.send(ok("stored"));
    assert_eq!(client.message().text(), "stored");

    client.send(EXPECTING);
    server.head();
    server.send("HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(client.message().status, 401);
    assert_eq!([client.rest(), server.rest()], ["", ""], "nobody knows whether the body follows");
}

#[test]
fn an_early_response_reaches_a_client_that_is_still_sending() {
    let stage = Stage::new("");
    for backend_closes in [false, true] {
        let (mut client, mut server, _) = stage.begin("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999\r\n\r\n");
        let mut upload = Wire::new(client.socket().try_clone().unwrap());
        // The rest of the body must not be taken for requests.
        let sender = thread::spawn(move || upload.try_send(GET.repeat(300_000)));
        server.bytes(100_000).unwrap();
        server.send("HTTP/1.1 413 Too Large\r\nContent-Length: 4\r\n\r\nstop");
        let _kept = (!backend_closes).then_some(server);
        assert_eq!(client.message().text(), "stop", "the backend closes: {backend_closes}");
        assert_eq!(client.rest(), "");
        let _ = client.socket().shutdown(Shutdown::Both);
        let _ = sender.join().unwrap();
        stage.wait_idle();
        assert!(stage.backend.try_accept().is_none());
    }
}

#[test]
fn some_responses_have_no_body_whatever_their_fields_say() {
    let stage = Stage::new("");
    let (mut client, mut server, _) = stage.begin(GET);
    server.send(format!("HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n{}", ok("page")));
    assert_eq!(client.head().status, 102);
    assert_eq!(client.head().values("link"), "</a>");
    assert_eq!(client.message().text(), "page");
    for (what, status, field, length) in [
        ("HEAD /", 200, "Content-Length: 50", "50"),
        ("HEAD /", 200, "Transfer-Encoding: chunked", ""),
        ("HEAD /", 200, "A: b", ""),
        ("GET /", 204, "A: b", ""),
        ("GET /", 304, "Content-Length: 50", "50"),
        ("GET /", 304, "Transfer-Encoding: chunked", ""),
    ] {
        client.send(text_of(what, &[], ""));
        server.message();
        server.send(format!("HTTP/1.1 {status} \r\n{field}\r\n\r\n"));
        let head = client.head();
        assert_eq!((head.status, &*head.values("content-length")), (status, length));
        assert_in_step(&mut client, &mut server);
    }
}

#[test]
fn an_http_10_client_gets_neither_chunks_nor_interim_responses() {
    let stage = Stage::new("");
    let request = "GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n";
    let (mut client, mut server, head) = stage.begin(request);
    assert_eq!(head.line, "GET / HTTP/1.1");
    assert!(head.fields.iter().any(|(name, _)| name == "host") && head.values("via").starts_with("1.0 "), "{head:?}");
    server.send(ok("first"));
    assert_eq!(client.message().values("connection"), "keep-alive");
    client.send(request);
    server.head();
    server.send(format!("HTTP/1.1 103 Early Hints\r\n\r\n{CHUNKED_OK}1\r\na\r\n1\r\nb\r\n0\r\nSum: 2\r\n\r\n"));
    let head = client.head();
    assert_eq!((head.status, &*head.values("transfer-encoding"), &*client.rest()), (200, "", "ab"));
}

#[test]
fn a_backend_that_will_close_is_not_asked_again() {
    let stage = Stage::new("");
    for start in ["HTTP/1.0 200 OK", "HTTP/1.1 200 OK\r\nConnection: close"] {
        let (mut client, mut server, _) = stage.begin(GET);
        server.send(format!("{start}\r\nContent-Length: 2\r\n\r\nhi"));
        assert_eq!(client.message().line, "HTTP/1.1 200 OK");
        client.send(GET);
        assert_eq!(server.rest(), "");
        let mut server = stage.backend.accept();
        server.head();
        server.send(format!("{start}\r\n\r\nuntil the end"));
        drop(server);
        assert_eq!(client.message().text(), "until the end");
    }
    assert_eq!(stage.proxy.total("errors"), 0);
}

#[test]
fn a_websocket_is_a_tunnel_that_either_side_may_close_first() {
    let stage = Stage::new("");
    for client_is_first in [true, false] {
        let (mut client, mut server, request) = stage.begin(UPGRADE);
        server.send(format!("{UPGRADED}welcome"));
        let response = client.head();
        for (head, key) in [(request, "sec-websocket-key"), (response, "sec-websocket-accept")] {
            assert_eq!([head.values("connection").to_lowercase(), head.values("upgrade")], ["upgrade", "websocket"]);
            assert_ne!(head.values(key), "");
        }
        assert_eq!(client.bytes(7).unwrap(), b"welcome");
        assert_eq!(stage.proxy.total("connections"), 1);
        let mut ends = if client_is_first { [client, server] } else { [server, client] };
        for _ in 0..2 {
            ends[0].send(GET);
            ends[0].socket().shutdown(Shutdown::Write).unwrap();
            assert_eq!(ends[1].rest(), GET);
            ends.reverse();
        }
        stage.wait_idle();
    }
}

#[test]
fn a_declined_upgrade_opens_no_tunnel() {
    let backend = Backend::answering(|request| ok(&request.values("x-forwarded-for")));
    let proxy = Proxy::to(&[&backend.url], "");
    let mut client = proxy.send(format!("{UPGRADE}{GET}"));
    assert_eq!([client.message().text(), client.message().text()], ["127.0.0.1"; 2]);
}

#[test]
fn hop_by_hop_fields_stop_at_the_proxy() {
    let stage = Stage::new("");
    let fields = "One: hop\r\nConnection: ONE ,, upgrade\r\nconnection: two\r\nTwo: hop\r\nKeep-Alive: hop\r\n\
                  Proxy-Connection: hop\r\nUpgrade: hop\r\nKept: yes\r\nContent-Length: 0\r\n\r\n";
    let (mut client, mut server, request) =
        stage.begin(format!("GET / HTTP/1.1\r\nHost: a\r\nTE: hop\r\nProxy-Authorization: hop\r\n{fields}"));
    server.send(format!("HTTP/1.1 200 OK\r\n{fields}"));
    for head in [request, client.head()] {
        assert!(head.fields.iter().all(|(name, value)| name != "connection" && value != "hop"), "{head:?}");
        assert_eq!(head.values("kept"), "yes");
    }
}

#[test]
fn connection_removes_neither_the_framing_nor_what_the_proxy_adds() {
    let stage = Stage::new("");
    let named = "Connection: Content-Length, Host, X-Forwarded-For, Forwarded, Via, X-Request-ID";
    let (mut client, mut server, head) = stage.begin(text_of("POST /", &[named], GET));
    assert!(named.split([':', ',']).skip(1).all(|name| !head.values(name.trim()).is_empty()), "{head:?}");
    assert_eq!(server.body(head).unwrap().text(), GET);
    server.send(format!("HTTP/1.1 200 OK\r\n{named}\r\nContent-Length: 2\r\n\r\nhi"));
    assert_eq!(client.message().text(), "hi");
    assert_in_step(&mut client, &mut server);
}

#[test]
fn forwarding_fields_are_believed_only_from_trusted_proxies() {
    let claims = "GET / HTTP/1.1\r\nHost: shop.test:81\r\nX-Forwarded-For: 192.0.2.1\r\nx-forwarded-for: 192.0.2.2\r\n\
        X-Forwarded-Host: claim\r\nX-Forwarded-Proto: https\r\nForwarded: for=192.0.2.1\r\nX-Forwarded-Port: claim\r\n\
        X_Forwarded_For: claim\r\nX-Real-IP: claim\r\nX-Request-ID: claim\r\nX-Proxy-ID: claim\r\nVia: 1.1 edge\r\n\r\n";
    let forwarded = |head: &Message| ["for", "host", "proto"].map(|name| head.values(&format!("x-forwarded-{name}")));

    let stage = Stage::new("--trusted-proxy 127.0.0.0/8");
    let (.., head) = stage.begin(claims);
    assert_eq!(forwarded(&head), ["192.0.2.1, 192.0.2.2, 127.0.0.1", "claim", "https"]);
    assert!(head.values("forwarded").starts_with("for=192.0.2.1, for=127.0.0.1"), "{head:?}");
    assert!(head.values("via").starts_with("1.1 edge, 1.1 "), "{head:?}");
    assert_eq!(head.values("x-request-id"), "claim");

    let stage = Stage::new("--trusted-proxy 192.0.2.0/24");
    let exchanges = [stage.begin(claims), stage.begin(claims)];
    let [(.., head), (.., other)] = &exchanges;
    assert_eq!(forwarded(head), ["127.0.0.1", "shop.test:81", "http"]);
    let mut pairs: Vec<String> = head.values("forwarded").split(';').map(str::to_owned).collect();
    pairs.sort();
    assert_eq!(pairs, ["for=127.0.0.1", "host=\"shop.test:81\"", "proto=http"]);
    assert_eq!(stage.proxy.status()["proxy_id"], head.values("x-proxy-id"));
    assert_ne!(head.values("x-request-id"), other.values("x-request-id"));
    assert!(head.fields.iter().all(|(_, value)| value != "claim"), "{head:?}");
}

fn terminating(site: &Site) -> Stage {
    Stage::new(&format!("--tls-cert {0}.pem --tls-key {0}.key", site.path("certs/localhost").display()))
}

fn tls_client(site: &Site, proxy: &Proxy) -> Wire<impl Read + Write + use<>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(site.path("certs/ca.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let connection = ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
    Wire(BufReader::new(StreamOwned::new(connection, proxy.send("").0.into_inner())))
}

#[test]
fn tls_ends_at_the_proxy() {
    let site = Site::new();
    let text = long_text();
    let stage = terminating(&site);
    let mut client = tls_client(&site, &stage.proxy);
    let mut server = thread::scope(|scope| {
        scope.spawn(|| client.send(text_of("POST /", &["Connection: close"], &text)));
        let mut server = stage.backend.accept();
        let request = server.message();
        assert!(request.text() == text && request.values("x-forwarded-proto") == "https", "{:?}", request.fields);
        server
    });
    server.send(CHUNKED_OK);
    assert_eq!(client.head().status, 200);
    #[cfg(target_os = "linux")]
    {
        assert_back_pressure(&stage.proxy, &mut server, &mut client);
        assert_eq!(client.rest(), "");
    }
}

#[test]
fn over_tls_a_cut_response_has_no_orderly_end_and_a_client_that_leaves_is_noticed() {
    let site = Site::new();
    let stage = terminating(&site);
    let begin = |request| {
        let mut client = tls_client(&site, &stage.proxy);
        client.send(request);
        let mut server = stage.backend.accept();
        server.head();
        (client, server)
    };
    let (mut client, mut server) = begin("GET / HTTP/1.0\r\n\r\n");
    server.send(format!("{CHUNKED_OK}4\r\nhalf\r\n"));
    let head = client.head();
    drop(server);
    client.body(head).expect_err("a part looks like the whole body");

    let (client, mut server) = begin(GET);
    drop(client);
    assert_eq!(server.rest(), "");
}

#[test]
fn a_websocket_works_over_tls() {
    let site = Site::new();
    let stage = terminating(&site);
    let mut client = tls_client(&site, &stage.proxy);
    client.send(UPGRADE);
    let mut server = stage.backend.accept();
    server.head();
    server.send(UPGRADED);
    assert_eq!(client.head().status, 101);
    client.send("ping");
    assert_eq!(server.bytes(4).unwrap(), b"ping");
    server.send("pong");
    drop(server);
    assert_eq!(client.rest(), "pong");
}

#[test]
fn an_https_backend_needs_a_trusted_certificate() {
    let site = Site::new();
    let text = long_text();
    let chain = vec![CertificateDer::from_pem_file(site.path("certs/localhost.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(site.path("certs/localhost.key")).unwrap();
    let config = Arc::new(ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap());
    let backend = Backend::scripted(move |plain| {
        let mut wire =
            Wire(BufReader::new(StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), plain.socket())));
        loop {
            let request = wire.try_message()?;
            wire.try_send(ok(request.text()))?;
        }
    });
    let trusting = |authority: &str| {
        let options = format!("--connect-timeout 20 --backend-ca {}", site.path(authority).display());
        Proxy::to(&[&backend.url.replace("http", "https")], &options)
    };
    let proxy = trusting("certs/ca.pem");
    for body in [&text, "short", &text] {
        assert!(proxy.send(text_of("POST /", &[], body)).message().text() == body);
    }
    assert_eq!(backend.accepted(), 1);
    site.ok("cert --dir other");
    let why = reason(&trusting("other/ca.pem").send(GET).message(), 502);
    assert!(why.contains("certificate") || why.contains("tls"), "{why}");
}

#[test]
fn requests_wait_in_order_for_a_busy_backend() {
    let stage = Stage::new("--max-connections 1 --queue-timeout 60");
    let (_first, mut server, _) = stage.begin(GET);
    let waiting = [1, 2, 3].map(|place| {
        let client = stage.proxy.send(text_of("POST /", &[], &place.to_string()));
        wait_until("a longer queue", || stage.proxy.status()["queued"] == place);
        (client, place.to_string())
    });
    server.send(ok(""));
    for (mut client, body) in waiting {
        assert_eq!(server.message().text(), body);
        server.send(ok(&body));
        assert_eq!(client.message().text(), body);
    }
    assert!(stage.backend.try_accept().is_none());
}

#[test]
fn the_queue_has_a_deadline() {
    let stage = Stage::new("--max-connections 1 --queue-timeout 0.1");
    let (mut client, mut server, _) = stage.begin(GET);
    let why = reason(&stage.proxy.send(GET).message(), 503);
    assert!(why.contains("busy") || why.contains("free"), "{why}");
    server.send(ok(""));
    client.message();
    assert_in_step(&mut client, &mut server);
    assert_eq!(stage.proxy.status()["queued"], 0);
}

#[test]
fn the_access_log_has_a_line_of_json_for_each_request() {
    let stage = Stage::new("--access-log");
    let (mut client, mut server, head) = stage.begin(text_of("GET /a\"b\\?token=hush", &["Authorization: hush"], ""));
    server.send(ok("hi"));
    client.message();
    client.send(text_of("POST /", &[], ""));
    server.head();
    drop(server);
    let lines = wait_for("two lines", || Some(stage.proxy.process.stdout.lines()).filter(|lines| lines.len() == 2));
    let [first, second] = [0, 1].map(|index| serde_json::from_str::<Value>(&lines[index]).unwrap());
    assert_eq!([&first["status"], &second["status"]], [200, 502]);
    for expected in ["GET", "/a\"b\\", &stage.backend.url, &head.values("x-request-id")] {
        assert!(first.as_object().unwrap().values().any(|value| value == expected), "no {expected} in {first}");
    }
    assert!(!lines[0].contains("hush"), "{first}");
}

#[cfg(unix)]
#[test]
fn a_stop_finishes_running_requests_and_closes_idle_connections() {
    let mut stage = Stage::new("--grace 60");
    let (mut client, mut server, _) = stage.begin(GET);
    let (mut idle, mut pooled, _) = stage.begin(GET);
    pooled.send(ok(""));
    idle.message();
    stage.proxy.process.signal(rustix::process::Signal::TERM);
    assert_eq!(idle.rest(), "");
    wait_until("the port to close", || TcpStream::connect(("127.0.0.1", stage.proxy.port)).is_err());
    server.send(ok("finished"));
    let response = client.message();
    assert_eq!([response.text(), &response.values("connection")], ["finished", "close"]);
    drop((client, idle));
    assert!(stage.proxy.process.wait().0.success());
}

#[cfg(unix)]
#[test]
fn a_stop_waits_no_longer_than_its_grace() {
    let mut stage = Stage::new("--grace 0.1 --timeout 600");
    let _unanswered = stage.begin(GET);
    stage.proxy.process.signal(rustix::process::Signal::TERM);
    assert!(stage.proxy.process.wait().0.success());
}
