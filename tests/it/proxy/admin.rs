//! Tests the proxy's status and admin routes, and `mutirao proxy ls`.

use std::io::{Seek, Write};
use std::process::Command;

use mutirao::TokenRole::{Admin, Client, Worker};
use serde_json::{Value, json};

use crate::support::keys::{TestSecret, bearer};
use crate::support::process::{TestProcess, command, exits};
use crate::support::proxy::{FakeBackend, ProxyProcess, ok, refusing};
use crate::support::server::ManualServer;
use crate::support::web::{get, post, request, request_text};
use crate::support::{NodeProcess, wait_until};

const ROUTES: [&str; 5] =
    ["GET /proxy/status", "GET /proxy/metrics", "GET /proxy/", "GET /proxy/assets/proxy.js", "POST /proxy/backends"];

fn backend(proxy: &ProxyProcess, words: &str) -> Command {
    command(format!("proxy {words} --to 127.0.0.1:{}", proxy.port).split(' '))
}

/// Runs a command and asserts its exit code. Returns stdout if that is 0, and stderr otherwise.
#[track_caller]
pub(crate) fn ends_with(code: i32, mut command: Command) -> String {
    let (output, errors) = exits(code, &mut command);
    if code == 0 { output } else { errors }
}

#[test]
fn status_and_metrics_count_requests_retries_and_ejections() {
    let good = FakeBackend::named("good");
    let (bad, _port) = refusing();
    let proxy = ProxyProcess::to(&[&good.url, &bad], "");
    let others = ["/proxy", "/proxyx", "/proxy/other", "/proxy/status/", "/proxy/assets/app.js"];
    others.repeat(2).iter().for_each(|path| assert_eq!(get(proxy.port, path).text(), "good", "{path}"));

    let status = proxy.status();
    assert_eq!(status["proxy_id"].as_str().unwrap().len(), 8);
    assert!(status["algorithm"] == "round_robin" && status["sticky_sessions"] == false && status["uptime"].is_f64());
    assert!(status["active_nodes"].as_array().unwrap().contains(&json!(good.url)));
    assert_eq!(status["routes"][0]["backends"], json!([good.url, bad]));
    let served = &status["node_stats"][&good.url];
    let failed = &status["node_stats"][&bad];
    assert_eq!(["requests", "errors", "connections"].map(|key| served[key].clone()), [10, 0, 0]);
    assert!(served["latency_ms"]["p99"].as_f64() > Some(0.0), "{served}");
    assert!(failed["retries"].as_u64() >= Some(3) && failed["ejections"].as_u64() >= Some(1), "{failed}");

    let metrics = get(proxy.port, "/proxy/metrics");
    for line in [
        format!("requests_total{{backend=\"{}\"}} 10", good.url),
        format!("state{{backend=\"{}\",state=\"healthy\"}} 1", good.url),
        format!("retries_total{{backend=\"{bad}\"}} {}", failed["retries"]),
    ] {
        assert!(metrics.text().contains(&format!("mutirao_proxy_backend_{line}\n")), "{line}: {}", metrics.text());
    }
}

#[test]
#[ignore = "needs promtool: .ci/run other-programs"]
fn promtool_accepts_the_metrics() {
    let server = FakeBackend::named("a");
    let proxy = ProxyProcess::to(&[&server.url], "");
    assert_eq!(get(proxy.port, "/").status, 200);
    let mut page = tempfile::tempfile().unwrap();
    let mut lint = Command::new("promtool");
    page.write_all(&get(proxy.port, "/proxy/metrics").body).and_then(|()| page.rewind()).unwrap();
    lint.args(["check", "metrics"]).stdin(page);
    ends_with(0, lint);
}

#[test]
fn without_a_secret_forwarded_requests_and_other_sites_are_refused() {
    let server = FakeBackend::named("a");
    let proxy = ProxyProcess::to(&[&server.url], "--trusted-proxy 127.0.0.0/8");
    for (field, advice) in [
        ("X-Forwarded-For: 127.0.0.1", "--secret-file"),
        ("FORWARDED: for=127.0.0.1", "--secret-file"),
        ("X-Real-IP: 127.0.0.1", "--secret-file"),
        ("Via: 1.1 front", "--secret-file"),
        ("Host: shop.example", "--secret-file"),
        ("Origin: http://other.example", "other sites"),
        ("Sec-Fetch-Site: cross-site", "other sites"),
    ] {
        for route in ROUTES {
            let reply = request(proxy.port, route, &[field], "");
            assert!(reply.status == 403 && reply.text().contains(advice), "{route} with {field}: {}", reply.text());
        }
        assert_eq!(request(proxy.port, "GET /", &[field], "").text(), "a");
    }
}

#[test]
fn with_a_secret_clients_read_and_admins_change() {
    let keys = TestSecret::new();
    let server = FakeBackend::named("a");
    let proxy = ProxyProcess::to(&[&server.url], &format!("--secret-file {}", keys.path));
    let change = json!({"action": "add", "url": server.url}).to_string();
    for (field, reads, changes) in [
        ("Accept: */*".to_owned(), 401, 401),
        (bearer(&TestSecret::new().token(Admin, &[])), 401, 401),
        (bearer(&keys.expiring_at(1)), 401, 401),
        (bearer(&keys.token(Worker, &[])), 403, 403),
        (bearer(&keys.token(Client, &[])), 200, 403),
        (bearer(&keys.token(Admin, &[])), 200, 200),
    ] {
        for route in ROUTES {
            let (body, expected) = if route.starts_with("GET") { ("", reads) } else { (&*change, changes) };
            let reply = request(proxy.port, route, &[&field, "Host: shop.example", "Via: 1.1 front"], body);
            assert_eq!(reply.status, expected, "{route}: {}", reply.text());
        }
    }
    assert_eq!(get(proxy.port, "/").text(), "a");
    assert!(ends_with(1, backend(&proxy, "ls")).contains("--token-file"));
    ends_with(0, backend(&proxy, &format!("drain {} --secret-file {}", server.url, keys.path)));
}

#[test]
fn backends_are_added_listed_and_removed_and_bad_changes_change_nothing() {
    let [old, new] = ["old", "new"].map(FakeBackend::named);
    let proxy = ProxyProcess::to(&[&old.url], "");
    for (body, status, cause) in [
        (json!("drain"), 400, "an object"),
        (json!({"action": "drain"}), 400, "`url`"),
        (json!({"action": "stop", "url": old.url}), 400, "add, drain or remove"),
        (json!({"action": "remove", "url": old.url, "route": "api"}), 400, "all routes"),
        (json!({"action": "drain", "url": new.url}), 404, "not a backend"),
        (json!({"action": "add", "url": new.url, "route": "api"}), 404, "no route"),
        (json!({"action": "add", "url": new.url, "weight": 0}), 400, "weight"),
        (json!({"action": "add", "url": new.url, "wieght": 2}), 400, "wieght"),
    ] {
        let reply = post(proxy.port, "/proxy/backends", &body);
        assert!(reply.status == status && reply.text().contains(cause), "{body}: {}", reply.text());
    }
    assert_eq!(get(proxy.port, "/proxy/backends").field("allow"), Some("POST"));
    assert_eq!(proxy.status()["active_nodes"], json!([old.url]));

    ends_with(0, backend(&proxy, &format!("add {} --weight 3", new.url)));
    ends_with(0, backend(&proxy, &format!("rm {}", old.url)));
    assert_eq!(get(proxy.port, "/").text(), "new");
    let table = ends_with(0, backend(&proxy, "ls"));
    let row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..5], [&new.url, "healthy", "3", "0", "1"], "{table}");
    let listed: Value = serde_json::from_str(&ends_with(0, backend(&proxy, "ls --json"))).unwrap();
    assert_eq!(listed["active_nodes"], json!([new.url]));
}

#[test]
fn drain_succeeds_only_after_the_last_request_and_websocket() {
    let server = ManualServer::start();
    let proxy = ProxyProcess::to(&[&server.url], "");
    let mut client = proxy.send(request_text("GET /", &[], ""));
    let mut running = server.accept();
    running.message();
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let mut near = proxy.send(format!("GET / HTTP/1.1\r\nHost: localhost\r\n{upgrade}"));
    let mut far = server.accept();
    far.message();
    far.send(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}"));
    assert_eq!(near.head().status, 101);

    let drain = format!("drain {}/ --json", server.url);
    let says = |process: &TestProcess, text| wait_until(text, || process.stderr.text().contains(text));
    assert!(ends_with(1, backend(&proxy, &format!("{drain} --within 0.1"))).contains("keeps draining"));
    assert_eq!(get(proxy.port, "/").status, 503);

    let mut undone = TestProcess::spawn(&mut backend(&proxy, &drain));
    says(&undone, "2 open");
    ends_with(0, backend(&proxy, &format!("add {}", server.url)));
    says(&undone, "added again");
    assert_eq!(undone.wait().0.code(), Some(1));

    let mut waiting = TestProcess::spawn(&mut backend(&proxy, &drain));
    says(&waiting, "2 open");
    running.send(ok("late"));
    assert_eq!(client.message().text(), "late");
    says(&waiting, "1 open");
    near.send("ping");
    assert_eq!((far.bytes(4).unwrap(), waiting.ended()), (b"ping".to_vec(), None));
    drop((near, far));
    assert!(waiting.wait().0.success());
    wait_until("the report", || waiting.stdout.text().contains(r#""connections":0"#));
}

#[test]
fn a_node_lists_the_proxies_that_follow_it_even_without_servers() {
    let node = NodeProcess::start(&[]);
    let proxy = ProxyProcess::start(&format!("--service shop --registry {}", node.address()));
    assert_eq!(get(node.port, "/nodes?service=shop&proxy=javascript:1").status, 400);
    let expected = json!({format!("http://127.0.0.1:{}", proxy.port): {"shop": 0}});
    wait_until("the proxy to be listed", || get(node.port, "/cluster/state").json()["proxies"] == expected);
}
