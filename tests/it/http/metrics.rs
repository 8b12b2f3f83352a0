//! Checks that `/metrics` reflects a node's activity, and that Prometheus can use it.

use std::fs::{self, File};
use std::process::Command;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::timeouts::{NO_TIMEOUTS, QUICK};
use crate::support::web::{get, post};
use crate::support::{NodeProcess, wait_until};

const MANUAL: &str = include_str!("../../../docs/monitoring.md");
pub(super) const DASHBOARD: &str = include_str!("../../../packaging/grafana-dashboard.json");
pub(super) const RULES: &str = include_str!("../../../packaging/prometheus-alerts.yml");

/// Scrapes the value of a sample, given without the `mutirao_` prefix. Returns 0 if it is missing.
fn value(node: &NodeProcess, sample: &str) -> f64 {
    let page = get(node.port, "/metrics");
    let name = format!("mutirao_{sample} ");
    assert_eq!(page.status, 200);
    page.text().lines().find_map(|line| line.strip_prefix(&name)).map_or(0.0, |value| value.parse().unwrap())
}

fn wait_positive(node: &NodeProcess, sample: &str) {
    wait_until(sample, || value(node, sample) > 0.0);
}

/// Triggers an error, an HTTP request, a buried job, a call and an app, so that the master exports every metric.
pub(super) fn trigger_all_metrics(node: &NodeProcess) {
    node.ask("nonsense");
    get(node.port, "/health");
    node.ask(r#"{"TASK":"SUBMIT","SERVICE":"absent","KEY":"k"}"#);
    node.ask(r#"{"TASK":"BURY","KEY":"k"}"#);
    node.ask(r#"{"TASK":"CALL","SERVICE":"system.echo"}"#);
    let run = r#"{"TASK":"FLEET","ACTION":"RUN","NAME":"web","COMMAND":["./web.py"]}"#;
    wait_until("a service", || node.ask(run)["RESPONSE"] == "OK");
}

#[test]
fn lines_errors_and_requests_count_exactly_once() {
    let node = NodeProcess::start(&[]);
    let mut client = node.client();
    let heartbeat = r#"{"TASK":"HEARTBEAT"}"#;
    for line in [heartbeat, r#"{"TASK":"LOAD"}"#, "nonsense", r#"{"TASK":"RESULT","KEY":"none"}"#, heartbeat] {
        client.ask(line);
    }
    assert_eq!((get(node.port, "/jobs/a-1-1").status, get(node.port, "/jobs/a-1-2").status), (404, 404));
    for (sample, expected) in [
        ("lines_received_total", 5.0),
        ("lines_sent_total", 5.0),
        ("heartbeats_total", 2.0),
        (r#"errors_total{code="BAD_JSON"}"#, 1.0),
        (r#"errors_total{code="NOT_FOUND"}"#, 3.0),
        (r#"http_requests_total{route="/jobs/{id}",code="404"}"#, 2.0),
        (r#"http_request_duration_seconds_count{route="/jobs/{id}"}"#, 2.0),
    ] {
        assert_eq!(value(&node, sample), expected, "{sample}");
    }
    wait_until("two connections, with that of the scrape", || value(&node, "connections") == 2.0);

    get(node.port, "/made-up?by=client");
    post(node.port, "/rpc/made-up/run", &json!({}));
    assert!(!get(node.port, "/metrics").text().contains("made-up"), "clients do not choose labels");
}

#[cfg(unix)]
#[test]
fn a_suspended_node_reports_the_delay() {
    use rustix::process::Signal;
    let node = NodeProcess::start(&QUICK);
    let peer = NodeProcess::start(&[&QUICK[..], &["--peer", &node.address()]].concat());
    wait_positive(&node, r#"peers{status="ALIVE"}"#);
    wait_positive(&peer, r#"peers{status="ALIVE"}"#);
    node.process.signal(Signal::STOP);
    wait_positive(&peer, r#"peers{status="TIMEOUT"}"#);
    node.process.signal(Signal::CONT);
    wait_until("a delay above 250 ms", || {
        value(&node, "event_loop_delay_seconds_count") > value(&node, r#"event_loop_delay_seconds_bucket{le="0.25"}"#)
    });
}

#[test]
fn jobs_are_counted_through_a_restart_until_they_end() {
    let mut master = TestMaster::start(&[]);
    let job = master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "system", "METHOD": "echo"}));
    master.crash();
    assert_eq!(value(&master.node, r#"jobs{service="system",state="QUEUED"}"#), 1.0);
    wait_positive(&master.node, "oldest_job_age_seconds");
    let _worker = worker(&master, "w", &[]);
    master.result(job["JOB_ID"].as_str().unwrap());
    for (sample, expected) in [
        (r#"jobs{service="system",state="QUEUED"}"#, 0.0),
        (r#"jobs{service="system",state="OK"}"#, 1.0),
        (r#"jobs_ended_total{service="system",state="OK"}"#, 1.0),
        (r#"workers{kind="local"}"#, 1.0),
        ("oldest_job_age_seconds", 0.0),
    ] {
        assert_eq!(value(&master.node, sample), expected, "{sample}");
    }
}

#[test]
fn a_loan_an_election_and_a_lost_quorum_show() {
    let options = ["--capacity", "2", "--release", "1", "--hold", "0.1", "--cpu-threshold", "0"];
    let mut masters = MasterGroup::started(3, &[&NO_TIMEOUTS[..], &options].concat());
    let _workers = ["a", "b"].map(|name| TestProcess::spawn(&mut worker_command(&masters.address(1), name, &[])));
    wait_until("two workers", || value(masters.node(1), r#"workers{kind="local"}"#) == 2.0);
    for _ in 0..5 {
        masters.ask(0, &json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 1}}));
    }
    for (nth, outcome) in [(0, "asked"), (1, "accepted"), (1, "lent"), (0, "borrowed")] {
        wait_positive(masters.node(nth), &format!(r#"loans_total{{outcome="{outcome}"}}"#));
    }

    let leader = masters.wait_leader();
    let survivor = (leader + 1) % 3;
    assert_eq!(value(masters.node(leader), "consensus_voters"), 3.0);
    let rising = ["consensus_term", "consensus_leader_changes_total", "consensus_commit_index"];
    let before = rising.map(|sample| (sample, value(masters.node(survivor), sample)));
    masters.kill(leader);
    for (sample, before) in before {
        wait_until(sample, || value(masters.node(survivor), sample) > before);
    }
    wait_positive(masters.node(survivor), "consensus_has_quorum");
    masters.kill((leader + 2) % 3);
    wait_until("no quorum", || value(masters.node(survivor), "consensus_has_quorum") == 0.0);
}

#[test]
#[ignore = "needs prometheus, promtool and curl: .ci/run other-programs"]
fn prometheus_scrapes_a_group_fires_an_alert_and_fills_every_panel() {
    let masters = MasterGroup::started(3, &QUICK);
    trigger_all_metrics(masters.node(0));
    let directory = tempfile::tempdir().unwrap();
    let file = |name| directory.path().join(name);
    fs::write(file("page"), get(masters.node(0).port, "/metrics").body).unwrap();
    let page = File::open(file("page")).unwrap();
    let lint = Command::new("promtool").args(["check", "metrics"]).stdin(page).output().unwrap();
    assert!(lint.status.success(), "{lint:?}");

    // Use the Prometheus configuration from the manual, with different ports and shorter intervals.
    let config = MANUAL.split("```").find_map(|block| block.strip_prefix("yaml")).unwrap().replace("15s", "1s");
    let targets = json!([0, 1, 2].map(|nth| masters.address(nth))).to_string();
    let config = config.replace(r#"["127.0.0.1:9101", "127.0.0.1:9102"]"#, &targets);
    assert!(config.contains(&targets), "{config}");
    fs::write(file("prometheus.yml"), config + "global: {evaluation_interval: 1s}\n").unwrap();
    fs::write(file("prometheus-alerts.yml"), RULES).unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", &address];
    let _prometheus = TestProcess::spawn(Command::new("prometheus").args(options).current_dir(&directory));
    let api = |path: &str| {
        let url = format!("http://{address}/api/v1/{path}");
        let output = Command::new("curl").args(["--noproxy", "*", "--max-time", "10", &url]).output().unwrap();
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["data"].take()
    };
    let wait_data = |query: &str| {
        let path = format!("query?query={}", utf8_percent_encode(query, NON_ALPHANUMERIC));
        wait_until(query, || {
            api(&path)["result"].as_array().is_some_and(|all| all.iter().any(|it| it["value"][1] != "NaN"))
        });
    };

    wait_data("vector(1)");
    wait_data("sum(up) == 3 and sum(mutirao_consensus_is_leader) == 1");
    wait_data(r#"ALERTS{alertname="MutiraoJobsBuried",alertstate="firing",service="absent"}"#);
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    for target in dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap())
    {
        wait_data(&target["expr"].as_str().unwrap().replace("$instance", ".+").replace("$__rate_interval", "1m"));
    }
    let rules = api("rules")["groups"][0]["rules"].take();
    let healthy = rules.as_array().unwrap().iter().filter(|rule| rule["health"] == "ok");
    assert_eq!(healthy.count(), RULES.matches("- alert:").count(), "{rules}");
}
