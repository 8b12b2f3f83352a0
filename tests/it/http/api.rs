//! Tests the HTTP API routes from a client's point of view.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::farm::worker_command;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::web::{get, post, request, request_text, send};
use crate::support::{NodeProcess, wait_for, wait_until};

/// A master that never reports high CPU load, with one worker.
fn farm() -> (NodeProcess, TestProcess) {
    let master = NodeProcess::start(&["--cpu-threshold", "0"]);
    let worker = TestProcess::spawn(&mut worker_command(&master.address(), "w", &[]));
    wait_until("the worker offers its services", || get(master.port, "/local/services/sleep").status == 200);
    (master, worker)
}

#[test]
fn the_paths_of_dinc_and_p2p_core_have_their_fields() {
    let (master, _worker) = farm();
    let port = master.port;
    let url = format!("http://{}", master.address());
    wait_until("the worker counts", || get(port, "/health").json()["active_nodes"] == 2);
    for (path, field, expected) in [
        ("/", "/status", json!("running")),
        ("/health", "/status", json!("healthy")),
        ("/health", "/node_id", json!(master.server_id())),
        ("/ping", "", json!({"status": "pong", "address": url})),
        ("/load", "/address", json!(url)),
        ("/redirect", "/redirected_to", json!(url)),
        ("/nodes", "/0/isHealthy", json!(true)),
        ("/cluster/status", "/workers", json!(1)),
        ("/cluster/status", "/self_role", json!("coordinator")),
        ("/cluster/nodes", "/total", json!(2)),
        ("/local/services", "/services/sleep/methods", json!(["run"])),
        ("/debug/registry?after=query/run&limit=1", "/registered_methods", json!(["sleep/run"])),
    ] {
        assert_eq!(get(port, path).json().pointer(field), Some(&expected), "{path}");
    }
    let call = |path: &str, body| request(port, &format!("POST {path}"), &[], body).text().to_owned();
    let echoed = call("/rpc/system/echo", r#"{"method":"echo","params":[1.10,1e400],"id":"7"}"#);
    assert_eq!(echoed, "{\"result\":[1.10,1e400],\"error\":null,\"id\":\"7\"}\n");
    assert_eq!(call("/local/call/system/echo", "\u{feff}\"é\"\r\n"), "{\"result\":\"é\",\"success\":true}\n");
    let failed = post(port, "/rpc/sleep/run", &json!({"params": "long"}));
    assert_eq!((failed.status, failed.json()["error"].is_string()), (200, true));
    assert_eq!(post(port, "/rpc/sleep/run?timeout=10ms", &json!({"params": 60_000})).status, 504);
    for (role, count) in [(json!(null), 2), (json!("worker"), 1)] {
        let all =
            post(port, "/admin/broadcast", &json!({"method": "system/echo", "params": 5, "target_role": role})).json();
        assert_eq!((&all["success_count"], &all["results"][0]["result"]["result"]), (&json!(count), &json!(5)));
    }
    assert_eq!(request(port, "DELETE /cache?service=sleep", &[], "").json()["success_count"], 2);
}

#[test]
fn a_job_is_submitted_awaited_and_seen_as_an_event() {
    let (master, _worker) = farm();
    let mut events = send(master.port, request_text("GET /events", &[], ""));
    assert_eq!(events.head().field("content-type"), Some("text/event-stream"));
    let accepted = post(master.port, "/jobs", &json!({"service": "system.echo", "params": "hi", "delay_ms": 100}));
    assert_eq!(accepted.status, 202);
    let place = accepted.field("location").unwrap();
    assert_eq!(get(master.port, &format!("{place}?wait=1m")).json()["RESULT"], "hi");
    let mut data = events.0.lines().filter_map(|line| line.unwrap().strip_prefix("data: ")?.parse::<Value>().ok());
    assert!(data.any(|event| event["EVENT"] == "JOB_ENDED"));

    assert_eq!(post(master.port, "/jobs?wait=1m", &json!({"service": "system.echo"})).status, 200);
    let waiting = post(master.port, "/tasks/submit", &json!({"SERVICE": "nobody", "KEY": "123"}));
    assert_eq!(get(master.port, "/tasks/result?key=123&wait_ms=1").json()["STATUS"], "QUEUED");
    let cancel = format!("DELETE {}", waiting.field("location").unwrap());
    assert_eq!(request(master.port, &cancel, &[], "").json()["STATUS"], "CANCELLED");
}

#[test]
fn invalid_requests_get_a_status_and_a_cause() {
    let node = NodeProcess::start(&[]);
    for (what, body, status, cause) in [
        ("POST /jobs", "", 400, "SERVICE"),
        ("POST /jobs", "{'service':'a'}", 400, "single quotes"),
        ("POST /jobs", "[]", 400, "not an object"),
        ("POST /jobs", r#"{"service":"a","priority":10}"#, 400, "PRIORITY"),
        ("POST /jobs", r#"{"TASK":"MEMBERS","ACTION":"LEAVE"}"#, 400, "as in the path"),
        ("GET /jobs/1?wait=soon", "", 400, "`wait` is `soon`"),
        ("GET /jobs/1", "", 404, "no job"),
        ("GET /nodes?limit=0", "", 400, "1 to 100"),
        ("GET /tasks/dance", "", 404, "no task"),
        ("GET /tasks/submit?service=a", "", 405, "POST"),
        ("GET /tasks/query", "", 405, "only POST"),
        ("POST /tasks/query", r#"{"WORKER":"ALIVE","WORKER_UUID":"w"}"#, 403, "between nodes"),
        ("POST /rpc/no/run", "", 404, "`no`"),
        ("POST /rpc/system/echo", r#"{"text":1}"#, 400, "params"),
        ("POST /register", "{}", 400, "address"),
        ("POST /register", r#"{"address":"javascript:alert(1)"}"#, 400, "URL"),
        ("POST /auth/token", "{}", 409, "--secret-file"),
    ] {
        let reply = request(node.port, what, &[], body);
        assert_eq!(reply.status, status, "{what} {body}: {}", reply.text());
        assert!(reply.json()["detail"].as_str().unwrap().contains(cause), "{what} {body}: {}", reply.text());
    }
    assert_eq!(get(node.port, "/jobs").json()["JOBS"], json!([]));
}

#[test]
fn following_the_links_gives_each_entry_once() {
    // The workers send nothing more, and must not time out.
    let node = NodeProcess::start(&["--timeout", "600"]);
    let mut workers: Vec<_> = (0..130).map(|_| node.client()).collect();
    for (n, worker) in workers.iter_mut().enumerate() {
        worker.ask(&format!(r#"{{"WORKER":"ALIVE","WORKER_UUID":"{n}","SLOTS":1,"SERVICES":["s{n}"]}}"#));
        post(node.port, "/jobs", &json!({"service": "nobody"}));
    }
    for (first, list, key, count) in [
        ("/jobs?status=QUEUED", "JOBS", "JOB_ID", 130),
        ("/tasks/workers", "WORKERS", "WORKER_UUID", 130),
        ("/cluster/nodes", "nodes", "node_id", 131),
        ("/cluster/nodes?limit=50", "nodes", "node_id", 131),
    ] {
        let mut next = Some(first.to_owned());
        let mut seen = std::collections::BTreeSet::new();
        while let Some(target) = next {
            let page = get(node.port, &target);
            assert!(page.json()[list].as_array().unwrap().iter().all(|entry| seen.insert(entry[key].to_string())));
            next = page.field("link").map(|link| link[1..].strip_suffix(">; rel=\"next\"").unwrap().to_owned());
        }
        assert_eq!(seen.len(), count, "{first}");
    }
}

/// Starts a master and saturates it with jobs.
fn saturated(options: &[&str]) -> NodeProcess {
    let node = NodeProcess::start(&[options, &["--capacity", "2", "--hold", "0.1"]].concat());
    (0..5).for_each(|_| drop(post(node.port, "/jobs", &json!({"service": "nobody"}))));
    wait_until("it is saturated", || get(node.port, "/load").json()["saturated"] == true);
    node
}

#[test]
fn a_busy_node_redirects_programs_three_times_and_browsers_never() {
    let idle = NodeProcess::start(&["--cpu-threshold", "0"]);
    let busy = saturated(&["--peer", &idle.address(), "--name", "<b>busy"]);
    busy.wait_status(&idle.address(), "ALIVE");
    let there = format!("http://{}/", idle.address());
    let redirect = get(busy.port, "/?a=%0d%0aSet-Cookie:x&hops=2");
    assert_eq!(redirect.status, 307);
    assert_eq!(redirect.field("location").unwrap(), format!("{there}?a=%0D%0ASet-Cookie%3Ax&hops=3"));
    assert_eq!((get(busy.port, "/?hops=3").status, get(idle.port, "/").status), (200, 200));
    let page = request(busy.port, "GET /", &["Accept: text/html,*/*;q=0.8"], "");
    assert!(
        page.text().contains(&format!("busy. <a href=\"{there}\"")) && !page.text().contains("<b>"),
        "{}",
        page.text()
    );
}

/// Starts a server that reports this CPU load for `requests` requests and then stops. Returns its URL.
fn third_party_server(cpu: u32, requests: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://localhost:{}", listener.local_addr().unwrap().port());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(requests) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = write!(stream, "HTTP/1.1 200 OK\r\n\r\n{{\"cpuLoad\":{cpu}}}");
        }
    });
    url
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn registered_servers_get_the_redirects_by_score_while_they_answer() {
    let busy = saturated(&[]);
    let best = third_party_server(1, 2);
    let second = third_party_server(99, 100);
    let web = third_party_server(0, 100);
    for expected in [&best, &second] {
        wait_until("the redirect goes to the best server that answers", || {
            for body in
                [json!({"address": best}), json!({"Address": second}), json!({"address": web, "service": "web"})]
            {
                assert_eq!(post(busy.port, "/register", &body).json(), json!({"status": "ok"}));
            }
            get(busy.port, "/").field("location") == Some(&format!("{expected}/?hops=1"))
        });
    }
    let listed = get(busy.port, "/nodes?service=web").json();
    assert_eq!((listed.as_array().unwrap().len(), &listed[0]["address"]), (1, &json!(web)));
}

#[test]
fn a_worker_is_live_at_once_and_ready_only_with_a_master() {
    let port = free_port();
    let master_port = free_port();
    let options = format!("worker --ephemeral --port {port} --master 127.0.0.1:{master_port}");
    let _worker = TestProcess::spawn(&mut command(options.split(' ')));
    wait_for("it listens", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    let unready = get(port, "/readyz");
    assert_eq!((unready.status, unready.text()), (503, "[+]shutdown ok\n[-]master failed\nreadyz check failed\n"));
    assert_eq!((get(port, "/livez").text(), get(port, "/readyz?exclude=master").text()), ("ok", "ok"));
    let _master = NodeProcess::start_on(master_port, &["--ephemeral"]);
    wait_until("it is ready", || get(port, "/readyz").status == 200);
}
