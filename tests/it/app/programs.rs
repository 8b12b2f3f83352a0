//! Tests running ordinary programs as apps: fixed ports, start scripts, slow shutdowns, input files, and invalid
//! declarations.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rustix::process::Signal;

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::files::entries;
use crate::support::group::MasterGroup;
use crate::support::ports::free_port;
use crate::support::process::{PROGRAM, TestProcess};
use crate::support::site::SecuredDir;
use crate::support::timeouts::NO_TIMEOUTS;
use crate::support::wait::wait_within;
use crate::support::{wait_until, web};

const EXEC: [&str; 1] = ["--allow-exec"];

fn script(site: &SecuredDir, name: &str, text: &str) {
    fs::create_dir_all(site.path(name).parent().unwrap()).unwrap();
    fs::write(site.path(name), text).unwrap();
    fs::set_permissions(site.path(name), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Waits until the command prints `text`.
fn shows(site: &SecuredDir, line: &str, text: &str) {
    wait_until(text, || String::from_utf8_lossy(&site.command(line).output().unwrap().stdout).contains(text));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_fixed_port_is_used_but_an_unrelated_server_on_it_is_not() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &EXEC);
    let to = format!("--to {}", master.address());
    let port = free_port();
    let gate = site.path("gate");
    let wait = format!("echo waiting; until test -e {}; do sleep 0.1; done", gate.display());
    script(&site, "start", &format!("#!/bin/sh\n{wait}\n{PROGRAM} tool webserver --server-id own | cat\n"));
    let run = format!("app run web {to} --port {port} --health /health --input start");

    let early = TcpListener::bind(("127.0.0.1", port)).unwrap();
    site.fails(&format!("{run} -- ./start"), 1, &format!("on w1: port {port} is in use by another program"));
    drop(early);
    shows(&site, &format!("app logs web {to}"), "waiting");
    let mut late = site.spawn(&format!("tool webserver --port {port}"));
    shows(&site, &format!("app ls {to}"), &format!("health check: port {port} is in use by another program"));
    late.kill();
    fs::write(gate, "").unwrap();
    shows(&site, &format!("member resolve web {to}"), &format!("127.0.0.1:{port}"));
    assert_eq!(web::get(port, "/").field("X-Server-ID"), Some("own"));
    site.ok(&format!("app rm web {to}"));
    TcpListener::bind(("127.0.0.1", port)).unwrap();
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_worker_that_stops_waits_for_a_slow_program_behind_a_script() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let mut worker = worker(&master, "w1", &["--allow-exec", "--grace", "1"]);
    let done = site.path("done");
    // The 11 s shutdown is longer than the default stop timeout, the lease and the worker's grace time.
    let slow = format!("trap 'sleep 11; touch {}; exit' TERM\nsleep 600 & wait", done.display());
    script(&site, "app/slow", &format!("#!/bin/sh\n{slow}\n"));
    script(&site, "app/start", "#!/bin/sh\n./slow\necho over\n");
    site.ok(&format!(
        "app run slow --to {} --lease 10 --stop-within 60 --input app --workdir app -- ./start",
        master.address()
    ));
    worker.signal(Signal::TERM);
    wait_within(Duration::from_secs(60), "the worker to end", || worker.ended());
    assert!(done.exists(), "{}", worker.stderr.text());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_program_that_cannot_run_is_told_why() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    fs::create_dir(site.path("home")).unwrap();
    let mut command = worker_command(&master.address(), "w1", &EXEC);
    let _worker = TestProcess::spawn(command.current_dir(site.path("home")).env("PATH", "/usr/bin:/bin"));
    wait_until("the worker", || master.worker("w1").is_some());
    let home = site.path("home").canonicalize().unwrap().display().to_string();
    script(&site, "daemon", "#!/bin/sh\ntrap '' TERM\nsleep 600 &\n");
    script(&site, "crlf", "#!/bin/sh\r\n");
    script(&site, "snake", "#!/usr/bin/env python99\n");
    fs::write(site.path("plain"), "#!/bin/sh\n").unwrap();
    let cases = [
        ("--stop-within 2 --input daemon -- ./daemon", "must stay in the foreground".to_owned()),
        ("-- ./crlf", format!("on w1: ./crlf: no such file in {home}; --input")),
        ("-- absent", "--input sends files to the workers; PATH is /usr/bin:/bin".to_owned()),
        ("-- sh web.sh", format!("no file {home}/web.sh; --input")),
        ("--workdir app -- sh", format!("on w1: --workdir {home}/app: ")),
        ("--input crlf -- crlf", "write ./crlf".to_owned()),
        ("--input crlf -- ./crlf", "(CRLF)".to_owned()),
        ("--input snake -- ./snake", "interpreter `python99`".to_owned()),
        ("--input plain -- ./plain", "make the file executable with `chmod +x plain`".to_owned()),
    ];
    for (nth, (options, expected)) in cases.iter().enumerate() {
        site.fails(&format!("app run s{nth} --to {} {options}", master.address()), 1, expected);
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn inputs_are_versioned_by_their_content_and_freed_after_their_last_use() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &EXEC);
    let to = format!("--to {}", master.address());
    let version = |text: &str| script(&site, "conf/bin/app", &format!("#!/bin/sh\n{text}\nexec sleep 600\n"));
    version("echo first");
    fs::write(site.path("conf/fleet.toml"), "[services.app]\ncommand = ['bin/app']\ninput = 'bin/app'").unwrap();
    let apply = format!("app apply conf/fleet.toml {to}");
    assert!(site.ok(&format!("{apply} --dry-run")).contains("+ input: content "));
    assert!(entries(&master.state("files")).is_empty());
    site.ok(&apply);
    version("echo first");
    assert!(site.ok(&apply).contains("app: unchanged"));
    version("exit 3");
    site.fails(&apply, 1, "rolled back");
    wait_until("the failed version to be freed", || entries(&master.state("files")).len() == 1);
    // This instance needs the files of the first version again.
    site.ok(&format!("app scale app 2 {to}"));
    shows(&site, &format!("app logs app {to}"), "app.1 | first");
    site.ok(&format!("app rm app {to}"));
    wait_until("all files to be freed", || entries(&master.state("files")).is_empty());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn inputs_outlive_the_master_that_got_them_and_a_restart_in_place_needs_none() {
    let site = SecuredDir::new();
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let note = site.path("starts");
    let again = site.path("again");
    let wait = format!("until rm {} 2>/dev/null; do sleep 0.1; done", again.display());
    script(&site, "app", &format!("#!/bin/sh\necho >> {}\n{wait}\n", note.display()));
    masters.kill(2);
    masters.wait_leader();
    site.ok(&format!("app run app --detach --lease 120 --input app --to {} -- ./app", masters.address(0)));
    masters.kill(0);
    masters.start(2);
    let _worker =
        TestProcess::spawn(&mut worker_command(&masters.address(2), "w1", &["--allow-exec", "--max-cache-bytes", "0"]));
    let starts = || fs::read(&note).unwrap_or_default().len();
    wait_until("the first start", || starts() == 1);
    masters.kill(1);
    masters.kill(2);
    fs::write(again, "").unwrap();
    wait_until("the second start", || starts() == 2);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_needs_no_right_to_inputs_and_a_submitter_has_none() {
    let site = SecuredDir::new();
    let master = site.node("--secret-file secret");
    let to = master.address();
    site.token("worker", "--role worker");
    site.token("submit", "--role client");
    let _worker = site.spawn(&format!("worker --master {to} --allow-exec --token-file worker --ephemeral"));
    script(&site, "app", "#!/bin/sh\nexec sleep 600\n");
    site.fails(
        &format!("app run app --to {to} --token-file submit --input app -- ./app"),
        1,
        "needs a token with the role admin",
    );
    site.ok(&format!("app run app --to {to} --secret-file secret --detach --input app -- ./app"));
    shows(&site, &format!("app ls --to {to} --secret-file secret"), "1 of 1 ready");
}

#[test]
fn mistakes_in_a_file_of_apps_name_the_line_and_the_key_but_no_value() {
    let site = SecuredDir::new();
    for (line, expected) in [
        ("copies = '3'", "line 2: `services.web.copies`: expected a whole number"),
        ("port = 70000", "line 2: `services.web.port`: expected a whole number from 0 to 65535"),
        ("command = './web.py hunter2'", "expected a list of texts, such as [\"./web.py\""),
        ("env = { PIN = 2222 }", "`services.web.env.PIN`: expected a text in quotes"),
        ("env = ['A=hunter2']", "`services.web.env`: expected a table, such as {"),
        ("input = 2222", "`services.web.input`: expected a path or a list of paths, such as"),
        ("[services]\ncopies = 1", "under a heading such as [services.web]"),
        ("lease = 20s", "line 2: `lease`: "),
        ("command = ['a']\nenv = { PORT = '2222' }", "give its number as --port"),
        ("command = ['a']\nenv = { MUTIRAO_INDEX = 'hunter2' }", "the worker sets MUTIRAO_INDEX"),
        ("command = ['a']\ninput = 'absent'", "/absent: No such file"),
    ] {
        fs::write(site.path("fleet.toml"), format!("[services.web]\n{line}\n")).unwrap();
        let output = site.fails("app apply fleet.toml", 2, expected);
        assert!(!output.contains("hunter2") && !output.contains("2222"), "{output}");
    }
    fs::write(site.path("node.toml"), "port = '9101'\n").unwrap();
    site.fails("--config node.toml", 2, "expected a whole number");
}

#[test]
fn the_demo_server_listens_at_the_host_of_its_instance_and_counts_itself_once() {
    let site = SecuredDir::new();
    let port = free_port();
    let nodes = format!(r#"["http://localhost:{port}"]"#);
    let line = format!("tool webserver --port {port}");
    let variables = [("CLUSTER_NODES", nodes.as_str()), ("MUTIRAO_HOST", "127.0.0.2")];
    let servers = variables.map(|(name, value)| TestProcess::spawn(site.command(&line).env(name, value)));
    wait_until("both servers", || servers.iter().all(|it| it.stdout.text().contains("listening on")));
    assert!(servers[1].stdout.text().contains("http://127.0.0.2:"));
    let stats: serde_json::Value = serde_json::from_str(web::get(port, "/cluster/stats").text()).unwrap();
    assert_eq!(stats["active_nodes"], serde_json::json!([format!("http://localhost:{port}")]));
}
