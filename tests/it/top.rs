//! `mutirao top` and `mutirao demo --page` as real processes.

use std::fs;

use rustix::process::Signal;
use serde_json::json;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{TestProcess, command};
use crate::support::site::SecuredDir;
use crate::support::terminal::Terminal;
use crate::support::{wait_for, wait_until};

fn shows(terminal: &Terminal, text: &str) {
    wait_until(text, || terminal.screen().rows().iter().any(|row| row.contains(text)));
}

fn top(master: &TestMaster) -> Terminal {
    let terminal = Terminal::start(command(["top", &master.address()]).env("TERM", "xterm"), 80, 24);
    shows(&terminal, "1 of 1 ALIVE");
    terminal
}

#[test]
fn it_explains_and_outlasts_a_frozen_and_restarted_node() {
    let mut master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &[]);
    master.submit("nothing", json!(null));
    let mut terminal = top(&master);
    shows(&terminal, "1 nothing");
    shows(&terminal, "idle");
    terminal.press(b"j\r");
    shows(&terminal, "slots are free");
    terminal.press(b"\r\t\r");
    shows(&terminal, "no worker offers the service");
    master.node.process.signal(Signal::STOP);
    shows(&terminal, "is LOST");
    terminal.press(b"\r");
    shows(&terminal, "was ALIVE");
    master.crash();
    shows(&terminal, "1 of 1 ALIVE");
}

#[test]
fn it_restores_the_terminal() {
    let master = TestMaster::start(&[]);
    for key in [Some(b"q"), Some(b"\x03"), None] {
        let mut terminal = top(&master);
        assert!(!terminal.is_restored());
        match key {
            Some(key) => terminal.press(key),
            None => terminal.terminate(),
        }
        assert!(terminal.wait().success() && terminal.is_restored(), "{key:?}");
    }
}

#[test]
fn it_follows_a_worker_to_its_master_with_a_token_and_tls() {
    let site = SecuredDir::new();
    let tls = "--tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let master = site.node(&format!("--name boss --secret-file secret {tls}"));
    let worker = site.node(&format!("worker --name hand --master {} --secret-file secret {tls}", master.address()));
    site.fails(&format!("top {} {tls}", master.address()), 1, "--token-file");
    let mut top = site.command(&format!("top {} --secret-file secret {tls}", worker.address()));
    wait_until("a frame", || String::from_utf8(top.output().unwrap().stdout).unwrap().contains("\n  hand "));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_demo_opens_its_page_and_lends_workers_until_it_is_ended() {
    let site = SecuredDir::new();
    fs::write(site.path("browser"), "echo $1 > opened").unwrap();
    let mut demo = TestProcess::spawn(site.command("demo --page").env("BROWSER", "no-such-browser:sh browser"));
    let url = wait_for("the browser", || fs::read_to_string(site.path("opened")).ok().filter(|it| it.ends_with('\n')));
    let top = format!("top {}", url.split('/').nth(2).unwrap());
    wait_until("a loan", || site.ok(&top).contains("lent to m1"));
    assert!(demo.stdout.text().contains(url.trim()));
    demo.signal(Signal::TERM);
    assert!(demo.wait().0.success());
    site.fails(&top, 1, "nothing is listening");
}
