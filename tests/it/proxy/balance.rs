//! Tests how the proxy chooses a backend: health checks, sticky sessions, the registry and the configuration file.

use std::collections::BTreeSet;
use std::fs;
use std::io::BufRead;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_transport::Certificates;
use serde_json::{Value, json};

use crate::support::proxy::{FakeBackend, ProxyProcess, ok};
use crate::support::server::ManualServer;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::web::{self, HttpMessage, request_text};
use crate::support::{DEADLINE, wait_until};

fn report(proxy: &ProxyProcess, url: &str) -> Value {
    proxy.status()["node_stats"][url].take()
}

fn wait_state(proxy: &ProxyProcess, url: &str, state: &str) {
    wait_until(&format!("{url} to be {state}"), || report(proxy, url)["state"] == state);
}

/// Sends `count` requests, and concatenates the response bodies.
fn answers(proxy: &ProxyProcess, count: usize) -> String {
    (0..count).map(|_| web::get(proxy.port, "/").text().to_owned()).collect()
}

fn empty(status: usize) -> String {
    format!("HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n\r\n")
}

#[test]
fn weights_and_the_address_of_the_client_decide() {
    let [a, b] = ["a", "b"].map(FakeBackend::named);
    assert_eq!(answers(&ProxyProcess::start(&format!("-b {}=2,{} --health-path none", a.url, b.url)), 6), "abaaba");
    let hashed = |one: &FakeBackend, other: &FakeBackend| {
        answers(&ProxyProcess::start(&format!("-b {},{} -a ip_hash --health-path none", one.url, other.url)), 4)
    };
    assert_eq!((hashed(&a, &b) + &hashed(&b, &a)).chars().collect::<BTreeSet<_>>().len(), 1);
}

#[test]
fn checks_follow_one_backend_while_another_is_frozen() {
    let status = Arc::new(AtomicUsize::new(200));
    let frozen = ManualServer::start();
    let current = status.clone();
    let body = r#"{"server_id":"server-1","threads":4}"#;
    let backend = FakeBackend::answering(move |_| match current.load(SeqCst) {
        200 => format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len()),
        other => empty(other),
    });
    let url = format!("http://localhost:{}", backend.port);
    let proxy = ProxyProcess::start(&format!("-b {},{url} -i 0.02 -t 1h --slow-start 1h", frozen.url));
    wait_state(&proxy, &url, "healthy");
    assert_eq!(web::get(proxy.port, "/").status, 200);
    let first = report(&proxy, &url);
    assert_eq!(json!([first["server_id"], first["threads"], first["reason"]]), json!(["server-1", 4, null]));
    status.store(500, SeqCst);
    wait_for_stderr(&proxy.process, "unhealthy: GET /health was answered with status 500");
    status.store(404, SeqCst);
    wait_state(&proxy, &url, "healthy");
    assert_eq!(report(&proxy, &url)["reason"], "slow start");
    wait_state(&proxy, &frozen.url, "unchecked");

    let strict = ProxyProcess::start(&format!("-b {},{url} -t 0.2 --health-path /ready", frozen.url));
    wait_state(&strict, &url, "unhealthy");
    wait_state(&strict, &frozen.url, "unhealthy");
    assert!(answers(&strict, 1).contains("no backend is healthy"));
}

#[test]
fn checks_look_like_the_requests_of_clients() {
    let site = SecuredDir::new();
    let expecting = |expected: &'static str| {
        FakeBackend::answering(move |request: &HttpMessage| {
            let host = request.values("host").replace(|it: char| it.is_ascii_digit(), "");
            let [client, scheme] = ["for", "proto"].map(|name| request.values(&format!("x-forwarded-{name}")));
            let is_expected = format!("{host}{}", request.target()) == expected;
            empty(if is_expected && client == "127.0.0.1" && scheme == "https" { 200 } else { 500 })
        })
    };
    let cases = [
        ("host = 'shop.test'", "shop.test/health"),
        ("host = '*.shop.test'", "www.shop.test/health"),
        ("host = '*.other.test'\nhealth-host = 'a.other.test'", "a.other.test/health"),
        ("host = 'own.test'\nrewrite-host = true", "...:/health"),
        ("path = '/api'", "...:/api/health"),
        ("path = '/b'\nhealth-path = '/up'", "shared.test/up"),
    ];
    let backends = cases.map(|(_, expected)| expecting(expected));
    let route = |keys: &str, backend: &FakeBackend| format!("[[route]]\n{keys}\nbackends = ['{}']\n", backend.url);
    let routes: String = cases.iter().zip(&backends).map(|((keys, _), backend)| route(keys, backend)).collect();
    fs::write(site.path("routes.toml"), routes + &route("host = 'shared.test'", &backends[5])).unwrap();
    let proxy =
        site.spawn("proxy -p 0 --config routes.toml --tls-cert certs/localhost.pem --tls-key certs/localhost.key");
    backends.iter().for_each(|backend| wait_for_stderr(&proxy, &format!("backend {} is healthy", backend.url)));
}

/// Starts a backend that serves only one connection at a time. Also returns a counter of answered health checks.
fn single_threaded() -> (FakeBackend, Arc<AtomicUsize>) {
    let thread = Mutex::new(());
    let checks = Arc::new(AtomicUsize::new(0));
    let counted = checks.clone();
    let backend = FakeBackend::scripted(move |wire| {
        let _only_thread = thread.lock();
        wire.socket().set_read_timeout(None)?;
        loop {
            counted.fetch_add(usize::from(wire.try_message()?.target() == "/health"), SeqCst);
            wire.try_send(ok("a"))?;
        }
    });
    (backend, checks)
}

#[test]
fn a_backend_that_serves_one_connection_at_a_time_answers_all_clients_and_checks() {
    let (backend, checks) = single_threaded();
    let proxy =
        &ProxyProcess::start(&format!("-b {} --threads 2 -i 0.2 -t 1m --timeout 10 --queue-timeout 1m", backend.url));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                wait_until("several checks", || {
                    assert_eq!(web::request(proxy.port, "POST /", &[], "x").text(), "a");
                    checks.load(SeqCst) > 3
                });
            });
        }
    });
    assert_eq!(proxy.total("errors"), 0);
}

#[test]
fn an_instance_that_serves_one_connection_at_a_time_stays_open_to_the_checks_of_its_worker() {
    let (backend, _) = single_threaded();
    let list = json!([{"address": backend.url}]).to_string();
    let registry = FakeBackend::named(&list);
    let proxy =
        ProxyProcess::start(&format!("--service a --registry 127.0.0.1:{} -i 1h --queue-timeout 1m", registry.port));
    assert_eq!(answers(&proxy, 1), "a");
    std::thread::scope(|scope| {
        let check = scope.spawn(|| web::get(backend.port, "/health"));
        wait_until("the check of the worker", || answers(&proxy, 1) == "a" && check.is_finished());
    });
}

#[test]
fn the_last_backend_serves_although_it_is_ejected() {
    let backend = FakeBackend::answering(|request| if request.target() == "/bad" { empty(503) } else { ok("a") });
    let proxy = ProxyProcess::to(&[&backend.url], "");
    (0..3).for_each(|_| assert_eq!(web::get(proxy.port, "/bad").status, 503));
    assert_eq!((answers(&proxy, 2).as_str(), proxy.total("ejections")), ("aa", 1));
}

#[test]
fn a_session_stays_while_one_page_fails_and_the_checks_pass() {
    let [a, b] = ["a", "b"].map(|name| {
        FakeBackend::scripted(move |wire| {
            loop {
                let request = wire.try_message()?;
                match &*request.values("x-fault") {
                    "close" if name == "a" => return Ok(()),
                    "503" => wire.try_send(empty(503))?,
                    _ => wire.try_send(ok(name))?,
                }
            }
        })
    });
    let proxy = ProxyProcess::start(&format!("-b {},{} -s -a round_robin", a.url, b.url));
    [&a, &b].iter().for_each(|backend| wait_state(&proxy, &backend.url, "healthy"));
    let at_a = (0..2).map(|_| web::get(proxy.port, "/")).find(|reply| reply.text() == "a").unwrap();
    assert_eq!(at_a.field("cache-control"), Some("private"));
    let cookie = format!("Cookie: {}", at_a.field("set-cookie").unwrap().split(';').next().unwrap());
    let visit = |fault: &str| {
        let reply = web::request(proxy.port, "GET /", &[&cookie, &format!("X-Fault: {fault}")], "");
        assert_eq!((reply.field("set-cookie"), reply.field("cache-control")), (None, None), "{fault}");
        reply.text().to_owned()
    };
    assert_eq!(["close", "none", "503", "503", "503", "none"].map(visit), ["b", "a", "", "", "", "a"]);
    assert_eq!(proxy.total("ejections"), 1);
}

#[test]
fn a_session_survives_a_restart_and_moves_when_its_backend_dies() {
    let visit = |proxy: &ProxyProcess, cookie: &str| {
        let reply = web::request(proxy.port, "GET /", &[&format!("Cookie: theme=dark; {cookie}")], "");
        (reply.text().to_owned(), reply.field("set-cookie").map(|it| it.split(';').next().unwrap().to_owned()))
    };
    let site = SecuredDir::new();
    for (option, name) in [("--data-dir", "new/state"), ("--secret-file", "secret")] {
        let [a, b] = ["a", "b"].map(FakeBackend::named);
        let options = format!("-s {option} {}", site.path(name).display());
        let cookie = visit(&ProxyProcess::to(&[&a.url, &b.url], &options), "SERVERID=made_up_1").1.unwrap();
        assert!(!cookie.contains(&a.port.to_string()));
        let proxy = ProxyProcess::to(&[&b.url, &a.url], &options);
        (0..4).for_each(|_| assert_eq!(visit(&proxy, &cookie), ("a".to_owned(), None)));
        assert_eq!(visit(&ProxyProcess::to(&[&b.url, &a.url], "-s"), &cookie).0, "b", "another key");
        drop(a);
        let (name, moved) = visit(&proxy, &cookie);
        assert_eq!(name, "b");
        assert_eq!(visit(&proxy, &moved.unwrap()), (name, None));
    }
}

#[test]
fn instances_come_from_all_pages_of_protected_registries() {
    let site = SecuredDir::new();
    let bearer = format!("Authorization: Bearer {}", site.token("token", "--role admin"));
    let options = "--secret-file secret --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let registries = [site.node(options), site.node(options)];
    let loaded =
        |_| FakeBackend::scripted(|wire| wire.try_message().and_then(|_| wire.try_send(ok(r#"{"cpuLoad":50}"#))));
    // Use more backends than fit on one page of 100 entries, except on systems whose open-file limit is too low.
    let backends: Vec<_> = (0..if cfg!(target_os = "linux") { 103 } else { 3 }).map(loaded).collect();
    let [ca, token] = ["certs/ca.pem", "token"].map(|name| site.path(name).display().to_string());
    let both = registries.each_ref().map(|it| it.address()).join(",");
    let proxy = ProxyProcess::start(&format!("--service shop --registry {both} --tls-ca {ca} --token-file {token}"));
    wait_until("all instances", || {
        for (at, backend) in backends.iter().enumerate() {
            let body = json!({"address": backend.url, "service": if at == 0 { "other" } else { "shop" }});
            let port = registries[usize::from(at == 1)].port;
            assert_eq!(web::request(port, "POST /register", &[&bearer], &body.to_string()).status, 200);
        }
        let status = proxy.status();
        backends[1..].iter().all(|it| status["node_stats"][&it.url]["score"].as_f64() >= Some(35.0))
    });
    assert!(report(&proxy, &backends[0].url).is_null());
    assert_eq!(web::get(proxy.port, "/").status, 200);
    wait_for_stderr(&ProxyProcess::start(&format!("--service shop --registry {both}")).process, "token");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_a_settled_registry_takes_backends_away() {
    let [a, b] = ["a", "b"].map(FakeBackend::named);
    let state = Arc::new(Mutex::new((a.url.clone(), 100)));
    let current = state.clone();
    let registry = FakeBackend::answering(move |request| match (request.target(), &*current.lock().unwrap()) {
        ("/health", (_, uptime)) => ok(&json!({"uptime_seconds": uptime}).to_string()),
        (_, (url, _)) => ok(&json!([{"address": url}, {"address": "no URL"}]).to_string()),
    });
    let proxy =
        ProxyProcess::start(&format!("--service shop --registry 127.0.0.1:{} --queue-timeout 1m", registry.port));
    assert_eq!(answers(&proxy, 2), "aa");
    *state.lock().unwrap() = (b.url.clone(), 1);
    wait_state(&proxy, &b.url, "healthy");
    assert_eq!(report(&proxy, &a.url)["requests"], 2);
    state.lock().unwrap().1 = 100;
    wait_until("the removal", || report(&proxy, &a.url).is_null());
    drop(registry);
    wait_for_stderr(&proxy.process, "cannot look up shop");
    assert_eq!(answers(&proxy, 2), "bb");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_a_newer_ledger_or_a_leader_takes_instances_away() {
    let [a, b] = ["a", "b"].map(FakeBackend::named);
    let ledger = |group: &str, applied: u64, role: &str, backend: Option<&FakeBackend>| {
        let list = Vec::from_iter(backend.map(|it| json!({"address": it.url, "managed": true})));
        let state = json!({"GROUP_ID": group, "APPLIED": applied, "LAST": applied, "STATE": role, "QUORUM": true});
        (state.to_string(), json!(list).to_string())
    };
    let state = Arc::new(Mutex::new(ledger("ours", 10, "FOLLOWER", Some(&a))));
    let lookups = Arc::new(AtomicUsize::new(0));
    let current = state.clone();
    let counted = lookups.clone();
    let registry = FakeBackend::scripted(move |wire| {
        // This fake registry does not speak the line protocol, and so lists no other masters.
        while wire.0.fill_buf()?.starts_with(b"GET") {
            let request = wire.try_message()?;
            counted.fetch_add(usize::from(request.target().contains("proxy=")), SeqCst);
            let (state, list) = current.lock().unwrap().clone();
            wire.try_send(ok(if request.target().starts_with("/nodes") { &list } else { &state }))?;
        }
        Ok(())
    });
    let proxy =
        ProxyProcess::start(&format!("--service shop --registry 127.0.0.1:{} --queue-timeout 1m", registry.port));
    assert_eq!(answers(&proxy, 1), "a");
    let without_group = ("{}".to_owned(), "[]".to_owned());
    for stale in [ledger("ours", 9, "FOLLOWER", Some(&b)), without_group, ledger("blank", 99, "LEADER", None)] {
        let before = lookups.load(SeqCst);
        *state.lock().unwrap() = stale;
        wait_until("a whole lookup", || lookups.load(SeqCst) >= before + 2);
        assert_eq!(answers(&proxy, 2), "aa");
    }
    for (newer, gone) in [
        (ledger("ours", 11, "FOLLOWER", Some(&b)), &a),
        (ledger("ours", 5, "LEADER", Some(&a)), &b),
        (ledger("another", 1, "FOLLOWER", Some(&b)), &a),
    ] {
        *state.lock().unwrap() = newer;
        wait_until("the removal", || report(&proxy, &gone.url).is_null());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_certificate_for_the_registry_is_separate_from_that_of_the_site() {
    let site = SecuredDir::new();
    site.ok("admin cert --output-dir public");
    let registry = site.node("--tls-cert certs/localhost.pem --tls-key certs/localhost.key --tls-ca certs/ca.pem");
    let start = |options: &str| {
        let line = format!("proxy -p 0 --service a --registry {} --tls-ca certs/ca.pem {options}", registry.address());
        let mut proxy = site.spawn(&line);
        (proxy.logged_port("proxy listening on"), proxy)
    };
    let own = "--registry-cert certs/localhost.pem --registry-key certs/localhost.key";
    let public = "--tls-cert public/localhost.pem --tls-key public/localhost.key";
    let files = Certificates::files().identity(site.path("certs/localhost.pem"), site.path("certs/localhost.key"));
    let certificates = Some(files.authority(site.path("certs/ca.pem")).load().unwrap());
    let credentials = Credentials { certificates, ..Credentials::default() };
    let mut client = Connection::new(registry.address().parse().unwrap(), DEADLINE).with_credentials(credentials);
    wait_for_stderr(&start(public).1, "cannot look up a");
    for options in [own, &format!("{own} {public}"), &own.replace("registry", "tls")] {
        let (port, _proxy) = start(options);
        wait_until("the registry to know the proxy", || {
            client.get::<Value>("/cluster/state").unwrap().to_string().contains(&format!(":{port}"))
        });
    }
    site.fails(&format!("proxy --service a {own}"), 2, "--tls-ca");
}

#[test]
fn reloads_under_load_lose_no_request_and_close_no_connection() {
    let site = SecuredDir::new();
    let [a, b, other] = ["a", "b", "other"].map(FakeBackend::named);
    let file = site.path("routes.toml");
    let write = |name: &str, url: &str| {
        let fixed = format!("[[route]]\nhost = 'localhost'\npath = '/other'\nbackends = ['{}']", other.url);
        fs::write(&file, format!("{fixed}\n[[route]]\nname = '{name}'\nbackends = ['{url}']")).unwrap();
    };
    write("first", &a.url);
    let proxy = ProxyProcess::start(&format!("--config {} --threads 2 -i 1h -t 1m --queue-timeout 1m", file.display()));
    let mut idle = proxy.send(request_text("GET /other/x", &[], ""));
    assert_eq!(idle.message().text(), "other");
    let is_done = &AtomicBool::new(false);
    let began = Instant::now();
    std::thread::scope(|scope| {
        for mut wire in [""; 3].map(|it| proxy.send(it)) {
            scope.spawn(move || {
                while !is_done.load(SeqCst) && began.elapsed() < DEADLINE {
                    wire.send(request_text("POST /otherwise", &[], "x"));
                    let response = wire.message();
                    assert!(["a", "b"].contains(&response.text()), "{}", response.text());
                }
            });
        }
        for (name, backend, answer) in [("first", &b, "b"), ("renamed", &a, "a")] {
            write(name, &backend.url);
            wait_until("the new backend", || answers(&proxy, 1) == answer);
        }
        write("broken", "ftp://nowhere");
        wait_for_stderr(&proxy.process, "routes.toml: route 2: \"ftp://nowhere\" is not a backend");
        is_done.store(true, SeqCst);
    });
    assert_eq!(answers(&proxy, 2), "aa");
    idle.send(request_text("GET /other", &[], ""));
    assert_eq!(idle.message().text(), "other");
    assert_eq!(report(&proxy, &other.url)["requests"], 2);
    assert_eq!(web::get(proxy.port, "/other/%2e%2e/secret").status / 100, 4);
}

#[cfg(unix)]
#[test]
fn signals_reload_stop_gracefully_and_stop_at_once() {
    use rustix::process::Signal;
    let site = SecuredDir::new();
    let backend = ManualServer::start();
    fs::write(site.path("empty.toml"), "").unwrap();
    for code in [0, 130] {
        let mut proxy =
            ProxyProcess::to(&[&backend.url], &format!("--grace 1h --config {}", site.path("empty.toml").display()));
        let mut client = proxy.send(request_text("GET /", &[], ""));
        let mut server = backend.accept();
        server.message();
        for (signal, line) in [(Signal::HUP, "reloaded"), (Signal::TERM, "stopping")] {
            proxy.process.signal(signal);
            wait_for_stderr(&proxy.process, line);
        }
        if code == 0 {
            server.send(ok("late"));
            assert_eq!(client.message().text(), "late");
            drop(client);
        } else {
            proxy.process.signal(Signal::TERM);
        }
        assert_eq!(proxy.process.wait().0.code(), Some(code));
    }
}

#[test]
fn bad_options_are_refused_at_the_start() {
    let site = SecuredDir::new();
    let FakeBackend { url, port, .. } = &FakeBackend::named("a");
    site.fails("proxy", 2, "expected --backends");
    site.fails("proxy --config missing.toml", 2, "missing.toml");
    site.fails(&format!("proxy -p 0 -b {url} --backend-ca missing.pem"), 2, "missing.pem");
    site.fails(&format!("proxy -p 0 -b {url} -s --data-dir secret"), 2, "sticky cookies");
    site.fails(&format!("proxy -p {port} -b {url}"), 3, &port.to_string());
}
