//! Tests long-running jobs, and the messages that clients print while waiting for them.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use rustix::process::Signal;
use serde_json::json;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{TestProcess, command, exits};
use crate::support::site::SecuredDir;
use crate::support::slots::MasterPair;
use crate::support::wait::{DEADLINE, wait_within};
use crate::support::wait_until;

fn client(master: &TestMaster, line: &str) -> std::process::Command {
    let (verb, rest) = line.split_once(' ').unwrap();
    let mut client = master.node.command(verb);
    client.args(rest.split(' '));
    client
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_masters_time_limit_is_mentioned_once_for_commands_without_their_own() {
    let master = TestMaster::start(&["--job-timeout", "2h"]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let site = SecuredDir::new();
    fs::write(site.path("jobs"), "{\"SERVICE\":\"shell\",\"PARAMS\":{\"line\":\"true\"}}\n".repeat(2)).unwrap();
    let output_of = |line: &str| exits(0, client(&master, line).current_dir(site.path(""))).1;
    for line in ["submit shell -- true", "submit --wait shell -- true", "submit --file jobs", "each true ::: 1 2"] {
        assert_eq!(
            output_of(line).matches("time limit of a command is 2 h; change it with --job-timeout").count(),
            1,
            "{line}"
        );
        assert!(!output_of(&line.replacen(' ', " --job-timeout none ", 1)).contains("limit"), "{line}");
    }
    assert_eq!(output_of("submit sleep"), "");
}

#[test]
fn a_master_without_a_time_limit_names_none_and_serves_third_party_workers_after_a_restart() {
    let mut master = TestMaster::start(&["--job-timeout", "none"]);
    assert!(!exits(0, &mut client(&master, "submit shell -- true")).1.contains("limit"));
    master.crash();
    let mut third_party = master.node.client();
    third_party.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"other","SLOTS":1,"SERVICES":["shell"]}"#);
    wait_until("the job to start", || master.count("RUNNING") == 1);
    assert_eq!(master.ask(&json!({"TASK": "RECORDS"}))["JOBS"][0]["TIMEOUT_MS"], 365 * 86_400_000_u64);
}

#[test]
fn the_reason_of_a_timeout_has_the_option_and_the_whole_limit_although_inputs_took_some() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let line = "submit --wait --attempts 1 --job-timeout 1 --input Cargo.toml shell -- sleep 1000";
    let (_, output) = exits(1, &mut client(&master, line));
    // On a busy machine the master's timeout may fire first, and its message formats the limit with a decimal place.
    assert!(output.replace("1.0 s", "1 s").contains("within 1 s (--job-timeout)"), "{output}");
}

/// Forwards connections to a master. On the first connection on which a client waits, it then drops everything that the
/// master sends.
fn forgetful_firewall(master: String) -> String {
    fn pump(from: &TcpStream, to: &TcpStream, passes: impl Fn(&[u8]) -> bool + Send + 'static) {
        let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().unwrap());
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = from.read(&mut bytes)
                && (!passes(&bytes[..count]) || to.write_all(&bytes[..count]).is_ok())
            {}
            to.shutdown(Shutdown::Write)
        });
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let has_struck = Arc::new(AtomicBool::new(false));
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let far = TcpStream::connect(&master).unwrap();
            let has_struck = Arc::clone(&has_struck);
            let is_dead = Arc::new(AtomicBool::new(false));
            let dies = Arc::clone(&is_dead);
            pump(&far, &near, move |_| !is_dead.load(Ordering::SeqCst));
            pump(&near, &far, move |bytes| {
                if String::from_utf8_lossy(bytes).contains("WAIT_MS") && !has_struck.swap(true, Ordering::SeqCst) {
                    dies.store(true, Ordering::SeqCst);
                }
                true
            });
        }
    });
    address
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn waiting_clients_replace_a_connection_that_has_died_silently() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let start =
        |line: &str| TestProcess::spawn(command(line.split(' ')).env("NODE_TO", forgetful_firewall(master.address())));
    for mut client in ["submit --wait shell -- echo done", "each echo ::: done"].map(start) {
        assert!(wait_within(3 * DEADLINE, "the client to end", || client.ended()).success());
        wait_until("its output", || client.stdout.lines() == ["done"]);
    }
    assert_eq!(master.count("OK"), 2);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn waiting_clients_say_that_the_last_worker_has_left_and_that_the_master_is_silent() {
    let master = TestMaster::start(&[]);
    let worker = worker(&master, "w", &["--allow-exec", "--slots", "2", "--grace", "0.1"]);
    let start = |line| TestProcess::spawn(&mut client(&master, line));
    let submit = start("submit --wait shell -- sleep 1000");
    let each = start("each --batch b sleep ::: 1000");
    wait_until("both jobs to run", || master.count("RUNNING") == 2);
    let batch = TestProcess::spawn(&mut master.node.command("batch show b --wait"));
    worker.signal(Signal::TERM);
    for client in [&submit, &each, &batch] {
        wait_until("the reason", || client.stderr.text().contains("no worker offers"));
    }
    master.node.process.signal(Signal::STOP);
    for client in [&submit, &each] {
        wait_within(3 * DEADLINE, "the note", || client.stderr.text().find("does not answer"));
        assert_eq!(client.stderr.text().matches("no worker offers").count(), 1);
    }
}

#[test]
fn a_running_command_is_followed_from_its_first_line_at_home_and_on_a_borrowed_slot() {
    let pair = MasterPair::start(1, &[]);
    for (name, master) in [("own", &pair.beta), ("guest", &pair.alpha)] {
        let step = format!("echo $n; echo {name} >> starts; until [ -e {name}$n.open ]; do sleep 0.05; done");
        let job = master.submit("shell", json!({"line": format!("for n in 1 2; do {step}; done; echo 3; exit 7")}));
        pair.wait_starts(name, 1);
        let mut follower = TestProcess::spawn(&mut master.node.command(&format!("job show {job} --follow")));
        wait_until("the earlier output", || follower.stdout.lines() == ["1"]);
        pair.open(&format!("{name}1"));
        wait_until("the next line", || follower.stdout.lines() == ["1", "2"]);
        pair.open(&format!("{name}2"));
        assert_eq!(follower.wait().0.code(), Some(1));
        wait_until("the last line", || follower.stdout.lines() == ["1", "2", "3"]);
    }
}
