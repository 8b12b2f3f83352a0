//! Tests how the load balancer handles failing backends and clients.

use std::io::ErrorKind;
use std::time::Duration;

use super::semantics::{
    CHUNKED_OK, CHUNKED_POST, EXPECTING, GET, ProxyFixture, UPGRADE, UPGRADED, assert_in_step, reason,
};
use crate::support::proxy::{FakeBackend, ProxyProcess, ok, refusing};
use crate::support::server::ManualServer;
use crate::support::web::{HttpConn, request_text};
use crate::support::{wait_for, wait_until, watch};

const HALF_A_POST: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 8\r\n\r\nhalf";
const HALF_A_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf";
const WAYS_TO_CLOSE: [fn(HttpConn); 2] = [drop, HttpConn::reset];

/// A proxy with three backends, so that it could retry.
struct ThreeBackends {
    proxy: ProxyProcess,
    backends: [ManualServer; 3],
}

impl ThreeBackends {
    fn new(options: &str) -> ThreeBackends {
        let backends = [(); 3].map(|()| ManualServer::start());
        ThreeBackends { proxy: ProxyProcess::to(&backends.each_ref().map(|backend| &*backend.url), options), backends }
    }

    fn accept(&self) -> HttpConn {
        wait_for("a connection from the proxy", || {
            self.backends.iter().find_map(ManualServer::try_accept).map(HttpConn::new)
        })
    }

    #[track_caller]
    fn assert_no_further_attempt(&self) {
        wait_until("no active connection", || self.proxy.total("connections") == 0);
        assert!(self.backends.iter().all(|backend| backend.try_accept().is_none()), "the request was repeated");
    }
}

#[track_caller]
fn assert_cut_short<T: std::fmt::Debug>(outcome: std::io::Result<T>) {
    let kind = outcome.expect_err("a part looks like a whole message").kind();
    assert!(matches!(kind, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), "{kind}");
}

#[test]
fn a_refused_connection_is_a_502_that_reveals_no_address() {
    let (url, _port) = refusing();
    let proxy = ProxyProcess::to(&[&url], "");
    let response = proxy.send(GET).message();
    assert!(
        reason(&response, 502).contains("refused") && !response.text().contains("127.0.0.1"),
        "{}",
        response.text()
    );
    assert_eq!(response.values("proxy-status"), "mutirao; error=connection_refused");
    assert!(proxy.send(request_text("HEAD /", &["Connection: close"], "")).rest().ends_with("\r\n\r\n"));
    let answers =
        proxy.send(request_text("POST /", &[], GET) + &request_text("HEAD /", &["Connection: close"], "")).rest();
    assert_eq!(answers.matches("\"reason\"").count(), 1, "the body was taken for a request: {answers}");
}

#[test]
fn no_healthy_backend_is_a_503() {
    let (url, _port) = refusing();
    let proxy = ProxyProcess::start(&format!("-b {url} --queue-timeout 60"));
    let why = reason(&proxy.send(GET).message(), 503);
    assert!(why.contains("health"), "{why}");
}

#[test]
fn a_post_that_was_never_sent_goes_to_another_backend() {
    let (dead, _port) = refusing();
    let alive = FakeBackend::answering(|request| ok(request.text()));
    let proxy = ProxyProcess::to(&[&dead, &alive.url], "");
    for body in [300_000, 300_000, 1, 1].map(|length| "x".repeat(length)) {
        assert!(proxy.send(request_text("POST /", &[], &body)).message().text() == body);
    }
    assert!(proxy.total("retries") > 0);
}

#[test]
fn an_idempotent_request_survives_two_backends() {
    let chunked = CHUNKED_POST.replace("POST", "PUT") + "2\r\nhi\r\n0\r\nSum: 2\r\n\r\n";
    for request in
        [GET.to_owned(), request_text("DELETE /", &[], ""), request_text("PUT /", &[], &"x".repeat(50_000)), chunked]
    {
        let trio = ThreeBackends::new("");
        let mut client = trio.proxy.send(request);
        let attempts = [WAYS_TO_CLOSE[0], WAYS_TO_CLOSE[1], |mut server| server.send(ok("third"))].map(|end| {
            let mut server = trio.accept();
            let attempt = (server.socket().local_addr().unwrap(), format!("{:?}", server.message()));
            end(server);
            attempt
        });
        assert_eq!(client.message().text(), "third");
        for (one, other) in [(0, 1), (1, 2), (2, 0)] {
            assert!(attempts[one].0 != attempts[other].0 && attempts[one].1 == attempts[other].1);
        }
        assert_eq!([trio.proxy.total("errors"), trio.proxy.total("retries")], [2, 2]);
    }
}

#[test]
fn an_upload_continues_at_the_next_backend() {
    let trio = ThreeBackends::new("");
    let mut client = trio.proxy.send(HALF_A_POST.replace("POST", "PUT"));
    let mut first = trio.accept();
    first.head();
    first.bytes(4).unwrap();
    first.reset();
    let mut second = trio.accept();
    client.send("more");
    assert_eq!(second.message().text(), "halfmore");
}

#[test]
fn other_requests_are_never_repeated() {
    let cases =
        [("POST /", 0, ""), ("PATCH /", 5, ""), ("PAY /", 5, ""), ("PUT /", 70_000, ""), ("GET /", 0, "--retries 0")];
    for (what, length, options) in cases {
        let trio = ThreeBackends::new(options);
        for die in WAYS_TO_CLOSE {
            let mut client = trio.proxy.send(request_text(what, &[], &"x".repeat(length)));
            let mut server = trio.accept();
            server.message();
            die(server);
            reason(&client.message(), 502);
            trio.assert_no_further_attempt();
        }
    }
}

#[test]
fn a_truncated_response_is_neither_repeated_nor_completed() {
    let chunks = format!("{CHUNKED_OK}4\r\nhalf\r\n");
    type Case<'a> = (&'a str, &'a str, fn(HttpConn));
    let cases: [Case<'_>; 7] = [
        (GET, HALF_A_RESPONSE, drop),
        (GET, HALF_A_RESPONSE, HttpConn::reset),
        (GET, &chunks, drop),
        (GET, &chunks, |mut server| server.send("0\r\nSum: 4")),
        (GET, &chunks, |mut server| server.send("garbage\r\n0\r\n\r\n")),
        (GET, "HTTP/1.1 200 OK\r\n\r\nhalf", HttpConn::reset),
        ("GET / HTTP/1.0\r\n\r\n", &chunks, drop),
    ];
    for (request, start, die) in cases {
        let trio = ThreeBackends::new("");
        let mut client = trio.proxy.send(request);
        let mut server = trio.accept();
        server.head();
        server.send(start);
        let head = client.head();
        die(server);
        assert_cut_short(client.body(head));
        trio.assert_no_further_attempt();
        assert_eq!(trio.proxy.total("errors"), 1, "{start}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_reset_that_a_write_discovers_still_truncates_the_response() {
    use rustix::process::{Pid, Signal, WaitOptions, waitpid};
    let fixture = ProxyFixture::new("");
    let (mut client, mut server, _) = fixture.begin(HALF_A_POST);
    server.send("HTTP/1.1 200 OK\r\n\r\n");
    let head = client.head();
    // Suspend the proxy, so that it sees all three events at once. The kernel reports a reset only to the first system
    // call that encounters it.
    fixture.proxy.process.signal(Signal::STOP);
    waitpid(Pid::from_raw(fixture.proxy.process.id().cast_signed()), WaitOptions::UNTRACED).unwrap();
    server.send("half");
    server.reset();
    client.send("more");
    fixture.proxy.process.signal(Signal::CONT);
    assert_cut_short(client.body(head));
}

#[cfg(unix)]
#[test]
fn a_response_without_a_length_does_not_look_whole_when_the_proxy_is_killed() {
    let mut fixture = ProxyFixture::new("");
    let (mut client, mut server, _) = fixture.begin("GET / HTTP/1.0\r\n\r\n");
    server.send(CHUNKED_OK);
    let head = client.head();
    server.send("4\r\nhalf\r\n");
    client.bytes(4).unwrap();
    fixture.proxy.process.kill();
    assert_cut_short(client.body(head));
}

#[test]
fn websockets_that_end_with_a_reset_do_not_count_against_the_backend() {
    let fixture = ProxyFixture::new("");
    let tunnels = [(); 4].map(|()| {
        let (mut client, mut server, _) = fixture.begin(UPGRADE);
        server.send(UPGRADED);
        client.head();
        (client, server)
    });
    for (mut client, server) in tunnels {
        // Any client can cause this: closing a socket with unread input resets it.
        client.send("unread");
        server.socket().peek(&mut [0]).unwrap();
        drop(server);
        assert_eq!(client.rest(), "");
    }
    fixture.wait_idle();
    assert_eq!([fixture.proxy.total("errors"), fixture.proxy.total("ejections")], [0, 0]);
}

#[test]
fn a_client_that_waits_for_100_continue_is_not_blamed_for_the_silence() {
    let fixture = ProxyFixture::new("--timeout 0.5");
    let (mut client, mut server, _) = fixture.begin(EXPECTING);
    let _ = server.try_send("HTTP/1.1 103 Early Hints\r\n\r\n");
    reason(&std::iter::repeat_with(|| client.message()).find(|response| response.status != 103).unwrap(), 504);
}

#[test]
fn a_backend_that_closes_during_the_handshake_is_a_502() {
    let site = crate::support::site::SecuredDir::new();
    let backend = ManualServer::start();
    let options = format!("--connect-timeout 600 --backend-ca {}", site.path("certs/ca.pem").display());
    let proxy = ProxyProcess::to(&[&backend.url.replace("http", "https")], &options);
    let mut client = proxy.send(GET);
    let server = backend.accept();
    server.socket().shutdown(std::net::Shutdown::Write).unwrap();
    reason(&client.message(), 502);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_invalid_response_is_a_502() {
    let endless = format!("HTTP/1.1 200 OK\r\nA: {}", "x".repeat(100_000));
    let fields = [
        "Content-Length: 1\r\nContent-Length: 2",
        "Content-Length: +1",
        "Content-Length: 99999999999999999999",
        "Content-Length : 1\r\nContent-Length: 2",
        "A: folded\r\n Content-Length: 1",
        " A: b",
        "Content-Length: 5\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked, chunked",
        "A: b\rContent-Length: 1",
        "A: \0",
    ];
    let heads = fields.map(|fields| format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n0\r\n\r\n"));
    let others =
        ["SSH-2.0-OpenSSH\r\n", "\0\0\0", "HTTP/1.1 20 OK\r\n\r\n", "HTTP/1.1 099 OK\r\n\r\n", UPGRADED, &endless];
    for garbage in heads.iter().map(String::as_str).chain(others) {
        println!("{:.80}", garbage.escape_debug().to_string());
        let fixture = ProxyFixture::new("");
        let (mut client, mut server, _) = fixture.begin(GET);
        let _ = server.try_send(garbage);
        reason(&client.message(), 502);
        assert_eq!(server.rest(), "");
    }
}

#[test]
fn surplus_bytes_of_a_backend_reach_no_client() {
    let fixture = ProxyFixture::new("");
    let mut client = fixture.proxy.send("");
    let surplus = ok("surplus");
    for response in [ok("mine"), format!("{CHUNKED_OK}0\r\n\r\n"), "HTTP/1.1 204 No Content\r\n\r\n".to_owned()] {
        for (at_once, later) in [(&*surplus, ""), ("", &*surplus)] {
            client.send(GET);
            let mut server = fixture.backend.accept();
            server.head();
            server.send(format!("{response}{at_once}"));
            assert_ne!(client.message().text(), "surplus");
            server.send(later);
            assert_eq!(server.rest(), "");
        }
    }
}

#[test]
fn a_backend_may_close_its_idle_connections() {
    let fixture = ProxyFixture::new("");
    for _ in 0..8 {
        let (mut client, mut server, _) = fixture.begin(request_text("POST /", &[], ""));
        server.send(ok("done"));
        assert_eq!(client.message().text(), "done");
        server.socket().shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(server.rest(), "");
    }
    assert_eq!(fixture.proxy.total("errors"), 0);
}

#[test]
fn a_pooled_connection_that_closes_under_a_request_repeats_get_but_not_post() {
    let fixture = ProxyFixture::new("");
    let (mut client, mut server, _) = fixture.begin(GET);
    server.send(ok(""));
    client.message();
    client.send(GET);
    server.head();
    drop(server);
    let mut server = fixture.backend.accept();
    server.head();
    server.send(ok("again"));
    assert_eq!(client.message().text(), "again");

    client.send(request_text("POST /", &[], ""));
    server.head();
    drop(server);
    reason(&client.message(), 502);
    assert!(fixture.backend.try_accept().is_none());
}

#[test]
fn a_frozen_backend_is_a_504_and_gets_a_post_once() {
    let trio = ThreeBackends::new("--timeout 0.5");
    let response = trio.proxy.send(request_text("POST /", &[], "")).message();
    reason(&response, 504);
    assert!(response.values("proxy-status").contains("timeout"), "{response:?}");
    assert!(trio.accept().rest().starts_with("POST / "));
    trio.assert_no_further_attempt();
}

#[test]
fn a_get_leaves_frozen_backends_until_its_retries_are_used_up() {
    let trio = ThreeBackends::new("--timeout 0.5 --retries 1");
    reason(&trio.proxy.send(GET).message(), 504);
    assert_eq!(trio.accept().rest(), trio.accept().rest());
    trio.assert_no_further_attempt();
}

#[test]
fn a_backend_that_never_finishes_the_handshake_is_a_504() {
    let site = crate::support::site::SecuredDir::new();
    let backend = ManualServer::start();
    let options = format!("--connect-timeout 0.1 --timeout 600 --backend-ca {}", site.path("certs/ca.pem").display());
    let why = reason(&ProxyProcess::to(&[&backend.url.replace("http", "https")], &options).send(GET).message(), 504);
    assert!(why.contains("connect"), "{why}");
}

#[test]
fn the_timeout_ends_silence_but_neither_slow_messages_nor_quiet_websockets() {
    let fixture = ProxyFixture::new("--timeout 2");
    let started = |request, response| {
        let (mut client, mut server, _) = fixture.begin(request);
        server.send(response);
        let head = client.head();
        (client, server, head)
    };
    let (mut chatter, mut chat, _) = started(UPGRADE, UPGRADED);
    let (mut abandoned, _frozen, cut) = started(GET, HALF_A_RESPONSE);
    let (mut stalled, mut waiting, _) = fixture.begin(HALF_A_POST);
    let (_deaf, mut flooding, _) = started(GET, "HTTP/1.1 200 OK\r\n\r\n");
    let flood = std::thread::spawn(move || (0..10_000).try_for_each(|_| flooding.try_send([0; 65_536])));
    let (mut reader, mut slow, response) = started(GET, CHUNKED_OK);
    let (mut writer, mut receiver, request) = fixture.begin(CHUNKED_POST);
    let mut sent = 0;
    watch(Duration::from_millis(2500), || {
        slow.send("1\r\nx\r\n");
        writer.send("1\r\nx\r\n");
        sent += 1;
    });
    slow.send("0\r\n\r\n");
    writer.send("0\r\n\r\n");
    assert_eq!([reader.body(response), receiver.body(request)].map(|whole| whole.unwrap().body.len()), [sent; 2]);
    receiver.send(ok(""));
    chat.send("hi");
    assert_eq!(chatter.bytes(2).unwrap(), b"hi");
    assert_cut_short(abandoned.body(cut));
    assert_eq!((stalled.message().status, &*waiting.rest()), (408, "half"));
    assert_ne!(flood.join().unwrap().unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(fixture.proxy.total("errors"), 1, "the backend is not to blame for slow clients");
}

#[test]
fn idle_clients_and_endless_heads_are_closed() {
    let fixture = ProxyFixture::new("--idle-timeout 0.2 --timeout 0.2");
    let mut idle = fixture.proxy.send("");
    let mut endless = fixture.proxy.send("GET / HTTP/1.1\r\nA: ");
    endless.socket().set_nonblocking(true).unwrap();
    wait_until("the head to time out", || endless.try_send("x").is_err() || endless.socket().peek(&mut [0]).is_ok());
    assert_eq!(idle.rest(), "");
    assert!(fixture.backend.try_accept().is_none());
}

#[test]
fn a_malformed_request_never_arrives_whole() {
    let fixture = ProxyFixture::new("");
    let mut client = fixture.proxy.send(request_text("POST /", &["Transfer-Encoding: chunked"], "0\r\n\r\n") + GET);
    reason(&client.message(), 400);
    assert!(client.rest().is_empty() && fixture.backend.try_accept().is_none());

    let (mut client, mut server, head) = fixture.begin(CHUNKED_POST);
    client.send(format!("1\r\ntoo long\r\n0\r\n\r\n{GET}"));
    reason(&client.message(), 400);
    assert_cut_short(server.body(head));
    assert_eq!((&*client.rest(), fixture.proxy.total("errors")), ("", 0));
}

#[test]
fn clients_that_disappear_leave_nothing_behind() {
    let fixture = ProxyFixture::new("--timeout 600");
    for vanish in WAYS_TO_CLOSE {
        vanish(fixture.proxy.send("GET / HT"));
        for request in [HALF_A_POST, CHUNKED_POST] {
            let (client, mut server, head) = fixture.begin(request);
            vanish(client);
            assert_cut_short(server.body(head));
        }
        for (request, response) in [(GET, CHUNKED_OK), (UPGRADE, UPGRADED)] {
            let (mut client, mut server, _) = fixture.begin(request);
            server.send(response);
            client.head();
            vanish(client);
            wait_until("the backend's connection to close", || server.try_send("1\r\nx\r\n").is_err());
        }
    }
    for vanish in WAYS_TO_CLOSE {
        let (client, mut server, _) = fixture.begin(GET);
        vanish(client);
        assert_eq!(server.rest(), "");

        let (mut client, mut server, _) = fixture.begin(GET);
        server.send(CHUNKED_OK);
        client.head();
        vanish(client);
        assert_eq!(server.rest(), "", "a silent stream of events ends too");
    }
    fixture.wait_idle();
    wait_until("no client but the one that asks", || {
        let status = fixture.proxy.status();
        [&status["clients"], &status["queued"], &status["tunnels"]] == [1, 0, 0]
    });
    assert_eq!([fixture.proxy.total("errors"), fixture.proxy.total("retries")], [0, 0]);
}

#[test]
fn a_client_that_disappears_leaves_the_queue() {
    let fixture = ProxyFixture::new("--max-connections 1 --queue-timeout 600");
    let (mut client, mut server, _) = fixture.begin(GET);
    for vanish in WAYS_TO_CLOSE {
        let waiting = fixture.proxy.send(GET);
        wait_until("a queue", || fixture.proxy.status()["queued"] == 1);
        vanish(waiting);
        wait_until("an empty queue", || fixture.proxy.status()["queued"] == 0);
    }
    server.send(ok(""));
    client.message();
    assert_in_step(&mut client, &mut server);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "opens 10,000 connections: .ci/run ignored"]
fn ten_thousand_idle_connections_cost_little() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let backend = FakeBackend::named("a");
    let proxy = ProxyProcess::to(&[&backend.url], "--idle-timeout 600");
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    // Leave some file descriptors for other tests.
    let count = maximum.map_or(10_000, |files| (files * 2 / 3).min(10_000));
    let served = || {
        let mut client = proxy.send(GET);
        assert_eq!(client.message().text(), "a");
        client.0.into_inner()
    };
    let files = || std::fs::read_dir(format!("/proc/{}/fd", proxy.process.id())).unwrap().count();
    let mut oldest = HttpConn::new(served());
    let memory_before = proxy.peak_memory();
    let files_before = files();
    let idle: Vec<_> = (0..count).map(|_| served()).collect();
    let grown = proxy.peak_memory().saturating_sub(memory_before);
    println!("{count} idle connections: {} bytes each", grown / count);
    assert!(grown < 20 << 20, "{grown} bytes");
    assert_eq!(proxy.status()["clients"], count + 2);
    oldest.send(GET);
    assert_eq!(oldest.message().text(), "a");
    idle.into_iter().map(HttpConn::new).for_each(HttpConn::reset);
    wait_until("the files to close", || files() <= files_before);
}
