//! Tests `mutirao class supervisor` with reports from student programs and from real masters.

use std::io::BufRead;
use std::net::Shutdown;

use serde_json::{Value, json};

use crate::support::process::TestProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::wait_for;
use crate::support::web::{HttpConn, get, post, request, request_text, send};

pub(crate) fn supervisor(site: &SecuredDir, options: &str) -> (TestProcess, u16) {
    let mut process = site.spawn(&format!("class supervisor --port 0 {options}"));
    let port = process.logged_port("on");
    (process, port)
}

fn report(id: &str) -> Value {
    json!({"server_uuid": id, "task": "performance_report", "farm_state": {"tasks": {"tasks_pending": 7}}})
}

fn farm(port: u16, id: &str) -> Value {
    let masters = || get(port, "/cluster/state").json()["masters"].take();
    wait_for(id, || masters().as_object()?.values().find(|master| master["id"] == id).cloned())
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn reports_are_taken_in_any_framing_and_never_answered() {
    let (process, port) = supervisor(&SecuredDir::new(), "");
    let [a, b, c, d] = ["a", "b", "ç", "d"].map(report);
    let mut sender = send(port, "");
    format!("{a}\r\n{b}{c}{d}").bytes().for_each(|byte| sender.send([byte]));
    sender.socket().shutdown(Shutdown::Write).unwrap();
    assert_eq!(sender.rest(), "");
    let _open = send(port, report("open").to_string());
    send(port, format!("\u{feff}{:#}", report("pretty")));
    send(port, format!("{{'a': 1}}\n{}\n", report("after a mistake")));
    assert_eq!(request(port, "POST /any", &["Host: lab.test"], &report("http").to_string()).status, 200);
    for id in ["a", "b", "ç", "d", "open", "pretty", "after a mistake", "http"] {
        assert_eq!(farm(port, id)["waiting"], 7);
        wait_for_stderr(&process, &format!("{id} reports from 127.0.0.1"));
    }
    wait_for_stderr(&process, "report from 127.0.0.1 refused: invalid JSON");
    assert!(post(port, "/", &json!({})).text().contains("server_uuid"));
    send(port, report(&"x".repeat(70_000)).to_string());
    wait_for_stderr(&process, "longer than 64 KiB");
}

#[test]
fn masters_report_plainly_and_over_tls_and_mismatches_are_shown() {
    let site = SecuredDir::new();
    site.ok("admin cert --output-dir other");
    let (process, port) = supervisor(&site, "--tls-cert certs/localhost.pem --tls-key certs/localhost.key");
    let (plain, plain_port) = supervisor(&site, "");
    let tls = |port, directory| format!("tls://127.0.0.1:{port} --supervisor-ca {directory}/ca.pem");
    let targets = [format!("127.0.0.1:{port}"), tls(port, "certs"), tls(port, "other"), tls(plain_port, "certs")];
    let masters = targets.map(|target| site.node(&format!("--capacity 33 --supervisor {target}")));
    for master in &masters[..2] {
        let farm = farm(port, &master.server_id());
        assert!(farm["status"] == "ALIVE" && farm["capacity"] == 33 && farm["cpu"].is_u64(), "{farm}");
    }
    wait_for_stderr(&process, "does not trust");
    wait_for_stderr(&plain, "the supervisor has no --tls-cert");
}

#[test]
fn the_page_is_served_but_not_to_other_sites() {
    let (_process, port) = supervisor(&SecuredDir::new(), "--http-host class.test");
    for (what, field, status) in [
        ("GET /", "Host: class.test", 200),
        ("GET /assets/icon.svg", "Accept: */*", 200),
        ("GET /health", "Accept: */*", 200),
        ("GET /jobs", "Accept: */*", 404),
        ("PUT /", "Accept: */*", 405),
        ("GET /", "Content-Length: x", 400),
        ("GET /cluster/state", "Host: other.test", 403),
        ("POST /", "Origin: http://other.test", 403),
        ("POST /", "Host: other.test\r\nOrigin: http://other.test", 403),
    ] {
        assert_eq!(request(port, what, &[field], "").status, status, "{what} {field}");
    }
}

#[test]
fn a_viewer_gets_a_snapshot_and_then_patches() {
    let (_process, port) = supervisor(&SecuredDir::new(), "");
    let mut viewer = send(port, request_text("GET /cluster/stream", &[], ""));
    assert_eq!(viewer.head().field("content-type"), Some("text/event-stream"));
    send(port, report("new").to_string());
    let mut lines = viewer.0.lines().map(Result::unwrap).take(60);
    for part in ["event: snapshot", r#""masters":{}"#, "event: patch", r#""name":"new""#] {
        assert!(lines.any(|line| line.contains(part)), "{part}");
    }
}

// Linux only, because other systems allow a process fewer sockets.
#[cfg(target_os = "linux")]
#[test]
fn many_and_slow_viewers_do_not_keep_reports_out() {
    let (_process, port) = supervisor(&SecuredDir::new(), "");
    let mut slow: Vec<_> = (0..260).map(|_| send(port, "GET / HT")).collect();
    let mut viewers: Vec<_> = (0..260).map(|_| send(port, request_text("GET /cluster/stream", &[], ""))).collect();
    assert_eq!(viewers.iter_mut().map(HttpConn::head).filter(|reply| reply.status == 503).count(), 4);
    send(port, report("late").to_string());
    assert_eq!(farm(port, "late")["waiting"], 7);
    assert_eq!(slow[0].rest(), "", "the oldest connection made room");
}

#[cfg(unix)]
#[test]
fn exit_codes_are_those_of_a_node() {
    let site = SecuredDir::new();
    let (mut process, port) = supervisor(&site, "");
    site.fails(&format!("class supervisor --port {port}"), 3, "port taken");
    site.fails(&format!("class supervisor --port {port} --host 0.0.0.0"), 2, "add --insecure");
    site.fails("class supervisor --port 0 --tls-cert certs/localhost.pem", 2, "--tls-key");
    process.signal(rustix::process::Signal::TERM);
    assert_eq!(process.wait().0.code(), Some(0));
}
