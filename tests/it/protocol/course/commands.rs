//! The commands that a 2026/2 team uses: labels, manifests, the collector and the load generator.

use std::fs;
use std::io::{BufReader, Write};
use std::sync::mpsc;

use serde_json::{Value, json};

use super::teams::teams;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, exits};
use crate::support::server::TestServer;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::web::{get, post};
use crate::support::{NodeProcess, wait_until};

fn create(site: &SecuredDir, group: u8, options: &str) -> Value {
    site.ok(&format!("class manifest create --group-label {group} --host 127.0.0.1 {options}"));
    serde_json::from_slice(&fs::read(site.path(&format!("grupo_0{group}.json"))).unwrap()).unwrap()
}

fn finds(site: &SecuredDir, arguments: &str, problems: &[&str]) {
    let (text, _) = exits(1, &mut site.command(&format!("class manifest {arguments}")));
    problems.iter().for_each(|problem| assert!(text.contains(problem), "{problem}: {text}"));
}

fn collector(site: &SecuredDir) -> (TestProcess, u16) {
    let mut process = site.spawn("class collector --port 0 --output-dir out");
    let port = process.logged_port("on");
    (process, port)
}

#[test]
fn two_teams_exchange_manifests_and_one_works_for_the_other() {
    let ours = SecuredDir::new();
    let theirs = SecuredDir::new();
    let a = free_port();
    let b = free_port();
    let (_collector, port) = collector(&ours);
    let manifest = create(&ours, 7, &format!("--port {a} --collector 127.0.0.1:{port}"));
    create(&theirs, 8, &format!("--port {b}"));
    fs::copy(theirs.path("grupo_08.json"), ours.path("theirs.json")).unwrap();
    ours.ok("class manifest import --local theirs.json");
    finds(&ours, "check --local --ask", &["grupo_08_master_01: nothing is listening"]);

    fs::write(theirs.path("node.toml"), "group-label = 8\ncollector = 'none'\ncpu-threshold = 0\nkeep = 0").unwrap();
    let lender =
        TestProcess::spawn(theirs.command("--config node.toml").env("NODE_MANIFEST", ours.path("grupo_07.json")));
    let lender = NodeProcess::listening(lender, b).unwrap();
    let _worker = theirs.spawn("worker --group-label 8 --label worker_02");
    let workers = || lender.ask(r#"{"TASK":"WORKERS"}"#);
    wait_until("the worker", || workers()["WORKERS"][0]["NAME"] == "grupo_08_master_01_worker_02");
    let _borrower = NodeProcess::listening(ours.spawn("--group-label 7 --capacity 1 --hold 0.5"), a).unwrap();
    ours.ok("class manifest check --local --ask");

    let line = format!("class generate 127.0.0.1:{a} --tasks 4 --every 0 --seed 45");
    let load = ours.spawn(&line);
    wait_until("the end", || load.stdout.text().contains("4 (100 %) by borrowed workers"));
    ours.fails(&line, 1, "choose another --seed");
    let table = || fs::read_to_string(ours.path("out/reports.csv")).unwrap();
    wait_until("a report without mistakes", || table().ends_with(";\n"));
    assert!(table().contains(manifest["nodes"][0]["node_id"].as_str().unwrap()) && !table().contains("grupo_08"));

    create(&ours, 9, &format!("--port {b}"));
    finds(&ours, "check --local --ask grupo_09.json", &["answers as grupo_08_master_01", "has the address of"]);
}

#[test]
fn options_that_contradict_the_manifest_are_explained() {
    let site = SecuredDir::new();
    create(&site, 7, &format!("--port {}", free_port()));
    for (line, expected) in [
        ("--group-label 7 --port 0", "the manifest has grupo_07_master_01 at 127.0.0.1:"),
        ("--group-label 7 --advertise localhost", "expect exactly that address"),
        ("--group-label 7 --label master_02", "only grupo_07_master_01"),
        ("--group-label 7 --label worker_01", "such as master_01"),
        ("worker --group-label 7 --label worker_03", "has no grupo_07_master_01_worker_03"),
        ("--label master_01", "needs --group-label"),
        ("--manifest absent.json", "cannot read the file"),
    ] {
        site.fails(line, 2, expected);
    }
}

#[test]
fn a_manifest_keeps_its_ids_and_all_its_problems_are_named() {
    let site = SecuredDir::new();
    let other = SecuredDir::new();
    let mut file = create(&site, 7, "--port 9107 --workers 4 --collector 127.0.0.1:9100");
    assert_eq!(create(&site, 7, ""), file);
    site.fails("class manifest create grupo_07.json --group-label 8", 1, "is the manifest of grupo_07");
    fs::write(site.path("twin.json"), create(&other, 7, "").to_string()).unwrap();
    finds(&site, "import --local twin.json", &["listed twice", "imported with different ids"]);

    file["nodes"][1]["home_master"]["host"] = json!("localhost");
    file["nodes"][2]["node_id"] = json!("00000000-0000-1000-8000-000000000000");
    file["nodes"][3]["node_label"] = json!("w3");
    file["telemetry_destination"]["node_label"] = json!("teacher");
    fs::write(site.path("odd.json"), file.to_string()).unwrap();
    let problems = ["as text", "not a UUID4", "w3: wrong labels", "not the collector", "cannot reach 127.0.0.1"];
    finds(&site, "import odd.json", &problems);
    site.ok("class manifest check --local");
    site.ok("class manifest import --force odd.json");
    finds(&site, "check", &problems);

    file["nodes"][0]["host"] = json!("0.0.0.0");
    file["nodes"][4]["node_id"] = json!("four");
    fs::write(site.path("bad.json"), file.to_string()).unwrap();
    finds(&site, "import --force bad.json", &["has no usable address", "nodes[4]: node_id", "not a UUID4"]);
}

#[test]
fn the_collector_names_wrong_counters_and_appends_to_its_files() {
    let site = SecuredDir::new();
    let report = json!({"version": "sd_2026_2_v1", "source": {"node_id": "a", "node_label": "=a;b"}, "payload": {
        "tasks_pending": 1.5, "tasks_running": 0, "workers_active_here": 3, "workers_busy": 1, "workers_idle": 1,
        "workers_received": 4, "thresholds": {"saturation_threshold": 3, "release_threshold": 3}}});
    assert_eq!(post(collector(&site).1, "/", &report).status, 200);
    let (process, port) = collector(&site);
    assert_eq!([&json!({}), &report].map(|it| post(port, "/", it).status), [400, 200]);
    for rule in ["tasks_pending", "workers_busy + workers_idle", "workers_received exceeds", "is not below"] {
        wait_for_stderr(&process, rule);
        assert!(get(port, "/cluster/state").json()["masters"]["1"]["reason"].as_str().unwrap().contains(rule));
    }
    assert_eq!(fs::read_to_string(site.path("out/reports.jsonl")).unwrap(), format!("{report}\n{report}\n"));
    let table = fs::read_to_string(site.path("out/reports.csv")).unwrap();
    let mut reader = csv::ReaderBuilder::new().delimiter(b';').has_headers(false).from_reader(table.as_bytes());
    // The reader refuses rows of different lengths.
    let rows = Vec::from_iter(reader.records().map(Result::unwrap));
    assert_eq!((rows.len(), &rows[0][3], &rows[2][3]), (3, "node_label", "'=a;b"));
}

#[test]
fn another_program_gets_the_load_until_it_refuses() {
    let (sender, tasks) = mpsc::channel();
    let server = TestServer::start(move |mut stream| {
        let lines = serde_json::Deserializer::from_reader(BufReader::new(stream)).into_iter::<Value>();
        let mut line = lines.map(Result::unwrap).find(|it| it["source"]["node_role"] == "worker").unwrap();
        sender.send(line["payload"]["parameters"].take()).unwrap();
        let id = line["payload"]["task_id"].take();
        (line["type"], line["payload"]) = if id.is_null() {
            (json!("protocol_error"), json!({"error_code": "unsupported_type"}))
        } else {
            (json!("task_submit_ack"), json!({"task_id": id, "task_label": "t", "accepted": id != "load-0045-0003"}))
        };
        line["source"] = line["destination"].clone();
        stream.write_all(format!("{line}\n").as_bytes()).unwrap();
    });
    let site = SecuredDir::new();
    let line = format!("class generate --to {} --seed 45", server.address());
    assert!(site.ok(&format!("{line} --tasks 3")).contains("does not report when"));
    assert_eq!(tasks.try_iter().filter(|it| *it == json!({"start": 1, "end": 1000})).count(), 3);
    site.fails(&line, 1, "cannot submit load-0045-0003");
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn a_strict_master_finds_nothing_wrong_with_the_questions_and_the_load() {
    let [team] = teams();
    let master = team.python(&team.master, &[], 0);
    let site = SecuredDir::new();
    site.ok(&format!("class manifest import --local --ask {}", team.manifest));
    assert!(site.ok(&format!("class generate --to {} --tasks 3", team.address())).contains("sent 3 tasks"));
    master.wait(2, json!({"event": "result", "reason": "unknown task"}));
    master.assert_no_complaints();
}

#[test]
fn a_load_below_the_threshold_gets_no_help() {
    let text = SecuredDir::new().ok("class compare --tasks 6 --work 10ms");
    assert_eq!((text.matches("6 right sums").count(), text.matches(" 0 (0 %)").count()), (2, 2), "{text}");
}

#[test]
fn a_method_in_rust_replaces_the_built_in_sum_range() {
    let master = NodeProcess::start(&[]);
    let worker = mutirao::Worker::new().ephemeral().master(master.address());
    let worker = worker.method("sum_range.run", |_, _| Ok(json!({"sum": 7}))).start().unwrap();
    SecuredDir::new().fails(
        &format!("class generate {} --tasks 1", master.address()),
        1,
        "did not return the correct sum",
    );
    worker.stop();
}
