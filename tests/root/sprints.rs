//! Runs the four sprints of run_examples.txt in terminals on two machines, each of which has first run the README's
//! example.

use std::io::Read;
use std::net::TcpStream;

use crate::support::account::Account;
use crate::support::netns::{NetnsMachine, machines};
use crate::support::shell::{lines_match, matches, parse};
use crate::support::terminal::Terminal;
use crate::support::wait::{wait_for, wait_until};

struct StudentLaptop<'m> {
    machine: &'m NetnsMachine,
    account: Account,
}

impl StudentLaptop<'_> {
    fn after_the_readme(machine: &NetnsMachine, id: u32) -> StudentLaptop<'_> {
        let student = StudentLaptop { machine, account: Account::unprivileged("laptop", id) };
        let lines = include_str!("../../README.md").lines().filter(|line| line.starts_with("cargo run -- --port"));
        let terminals: Vec<_> = lines.map(|line| student.terminal(line)).collect();
        assert_eq!(terminals.len(), 2);
        machine.within(|| student.account.until("node member ls | grep -q votes"));
        terminals.into_iter().for_each(end);
        student
    }

    fn terminal(&self, line: &str) -> Terminal {
        let line = format!("TERM=xterm exec {}", line.replacen("cargo run --", "node", 1));
        self.machine.within(|| Terminal::start(&self.account.shell(&line), 400, 50))
    }

    fn run(&self, line: &str) -> String {
        // With `-N`, netcat waits until the node has answered and closed, instead of for a fixed time.
        self.machine.within(|| self.account.ok(&line.replace("nc -w 1", "nc -N")))
    }
}

fn end(mut terminal: Terminal) {
    shown(&terminal, "...NAME/ID...");
    terminal.press(b"\x03");
    assert!(terminal.wait().success());
}

fn shown(terminal: &Terminal, pattern: &str) -> String {
    wait_for(pattern, || terminal.screen().rows().into_iter().find(|row| matches(pattern, row.trim_end())))
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn the_four_sprints_run_on_two_machines_as_the_examples_say() {
    let (_switch, machines) = machines(2);
    let students = [0, 1].map(|side| StudentLaptop::after_the_readme(&machines[side], 61031 + side as u32));
    let (sprints, _) = include_str!("../../run_examples.txt").split_once("# BEYOND THE SPRINTS").unwrap();
    let mut terminals: Vec<(String, Terminal)> = Vec::new();
    let mut later = [String::new(), String::new()];
    for example in parse(sprints) {
        if example.command.starts_with("kill ") {
            end(terminals.pop().unwrap().1);
            continue;
        }
        if let Some(option) = example.watched() {
            shown(&terminals.iter().find(|(line, _)| line.contains(&option)).unwrap().1, &example.expected[1]);
            continue;
        }
        let side = usize::from(example.command.split_once("910").unwrap().1.starts_with('2'));
        let port = 9102 - side;
        let far =
            |text: &String| text.replace(&format!("127.0.0.1:{port}"), &format!("{}:{port}", machines[1 - side].ip));
        let line = far(&example.command);
        let expected: Vec<String> = example.expected.iter().map(far).collect();
        if !example.background {
            let printed: Vec<String> = students[side].run(&line).lines().map(str::to_owned).collect();
            assert!(lines_match(&expected, &printed), "{line}: {printed:#?}");
            continue;
        }
        let added = if line.contains("--peer") { &later[side] } else { "" };
        let terminal = students[side].terminal(&format!("{line}{added}"));
        shown(&terminal, &expected[0]);
        if later[side].is_empty() {
            let advice = shown(&terminal, "...HEARTBEAT only...--insecure");
            later[side] = advice.split_once(line.strip_prefix("cargo run --").unwrap()).unwrap().1.to_owned();
        }
        terminals.push((line, terminal));
    }
    for student in students {
        student.run("ls .local/state/mutirao/*/group.old1/group-*.log");
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn only_a_node_with_the_first_options_answers_other_machines_and_only_its_peers() {
    let (_switch, machines) = machines(3);
    let [own, peer] = [0, 1].map(|side| StudentLaptop { machine: &machines[side], account: Account::new() });
    let line = format!("node --peer {}", machines[1].address());
    let call = |side: usize| machines[side].within(|| TcpStream::connect(machines[0].address()));
    let load = format!("echo '{{\"TASK\":\"LOAD\"}}' | nc -w 1 {} 9101", machines[0].ip);

    let plain = own.terminal(&format!("{line} --name ana --output table"));
    wait_until("the port for heartbeats", || call(1).is_ok());
    assert!(peer.run(&load).contains("FORBIDDEN"));
    assert_eq!(call(2).unwrap().read(&mut [0]).unwrap(), 0);
    let ahead = peer.terminal(&format!("node --peer {} --host 0.0.0.0 --insecure --capacity 1", machines[0].address()));
    shown(&plain, "...ALIVE...");
    shown(&ahead, "...ana is alive");
    peer.run("node submit query; node submit query");
    shown(&ahead, "...only HEARTBEAT...--insecure...");
    assert!(peer.run("node tool send 127.0.0.1:9101 REDIRECT").contains("no neighbour is less busy"));
    end(plain);

    let closed = own.terminal(&format!("{line} --allow-exec --host 127.0.0.1"));
    let advice = shown(&closed, "...cannot connect to this node...=false");
    assert!(call(1).is_err());
    end(closed);

    let open = own.terminal(advice.rsplit_once(": ").unwrap().1);
    shown(&open, "...Listening on 0.0.0.0:9101");
    assert!(peer.run(&load).contains("SATURATED"));
}
