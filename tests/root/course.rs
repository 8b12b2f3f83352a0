//! Simulates a multi-day course on three machines. Each day, masters and workers are placed at random, and machines may
//! be wiped or swap addresses. Set `MUTIRAO_COURSE_SEED` to use a different seed.

use mutirao_state_machine::rng::Rng;
use serde_json::Value;

use crate::support::account::Account;
use crate::support::netns::{NetnsMachine, machines};
use crate::support::terminal::Terminal;
use crate::support::wait::{wait_for, wait_until};

const DAYS: usize = 6;

struct CourseMachines {
    machines: Vec<NetnsMachine>,
    accounts: Vec<Account>,
    rng: Rng,
}

/// The machine and the port of a master.
type MasterLocation = (usize, u16);

impl CourseMachines {
    fn pick(&mut self) -> usize {
        (self.rng.next() % 3) as usize
    }

    /// The address of a master as a student on the machine `from` would type it.
    fn address(&self, from: usize, (at, port): MasterLocation) -> String {
        format!("{}:{port}", if from == at { "127.0.0.1" } else { &self.machines[at].ip })
    }

    fn start(&self, at: usize, options: &str) -> Terminal {
        let shell = self.accounts[at].shell(&format!("TERM=xterm exec node {options}"));
        self.machines[at].within(|| Terminal::start(&shell, 80, 24))
    }

    fn master(&self, name: &str, (at, port): MasterLocation, peer: MasterLocation, more: &str) -> Terminal {
        self.start(at, &format!("--port {port} --name {name} --peer {} {more}", self.address(at, peer)))
    }

    fn run(&self, at: usize, line: &str) -> String {
        self.machines[at].within(|| self.accounts[at].ok(line))
    }

    fn ask(&self, from: usize, address: &str, task: &str) -> Value {
        serde_json::from_str(&self.run(from, &format!("node tool send {address} {task}"))).unwrap()
    }

    fn night(&mut self) {
        if self.pick() == 0 {
            let reset = self.pick();
            println!("machine {reset} is reset");
            self.accounts[reset] = Account::new();
        }
        let shift = self.pick();
        let ips: Vec<String> = self.machines.iter().cycle().skip(shift).take(3).map(|it| it.ip.clone()).collect();
        self.machines.iter_mut().zip(ips).for_each(|(machine, ip)| machine.renumber(ip));
    }

    fn day(&mut self) {
        let [a, b, w1, w2, client] = [(); 5].map(|()| self.pick());
        println!(
            "alpha on {a}, beta on {b}, workers on {w1} and {w2}, client on {client}; 0 is {}",
            self.machines[0].ip
        );
        let [a, b] = [(a, 9101), (b, 9102)];
        let masters = |more| {
            let both = [self.master("alpha", a, b, more), self.master("beta", b, a, more)];
            both.iter().for_each(|master| shows(master, " ALIVE "));
            both
        };
        masters("").into_iter().for_each(end);

        let [alpha, beta] = masters(OPEN);
        let [to_alpha, to_beta] = [a, b].map(|master| self.address(client, master));
        let leader = wait_for("a leader that both have elected", || {
            let [one, other] = [&to_alpha, &to_beta].map(|to| self.ask(client, to, "ELECT"));
            let agree = one["LEADER"].is_string() && one["LEADER"] == other["LEADER"];
            (agree && one["VOTERS"][1].is_object()).then_some(one)
        });
        let name_at = |address: &Value| self.ask(client, address.as_str().unwrap(), "HELLO")["NAME"].clone();
        assert_eq!(name_at(&leader["LEADER_ADDRESS"]), leader["LEADER_NAME"]);

        self.run(client, &format!("for n in $(seq 8); do node submit query --to {to_alpha}; done"));
        shows(&alpha, "alpha is saturated");
        assert_eq!(name_at(&self.ask(client, &to_alpha, "REDIRECT")["TARGET"]), "beta");
        assert!(self.run(client, &format!("curl -sSL {to_alpha}")).contains(r#""name":"beta""#));

        let workers = [("w1", w1), ("w2", w2)].map(|(name, at)| {
            self.start(at, &format!("worker --master {} --name {name} --work 10ms", self.address(at, b)))
        });
        for master in [&alpha, &beta] {
            wait_until("a whole loan, the leader and the peers on one screen", || {
                let rows = master.screen().rows();
                let mut visible = rows[rows.len().saturating_sub(24)..].iter();
                ["alpha asks", "is lent to alpha", "is back from alpha", " at term ", " ALIVE "]
                    .iter()
                    .all(|text| visible.any(|row| row.contains(text)))
            });
        }
        assert_eq!(self.ask(client, &to_alpha, "LOAD")["PENDING"], 0);
        workers.into_iter().chain([beta, alpha]).for_each(end);
    }
}

const OPEN: &str = "--capacity 5 --hold 200ms --host 0.0.0.0 --insecure";

fn shows(terminal: &Terminal, text: &str) {
    wait_until(text, || terminal.screen().rows().concat().contains(text));
}

fn end(mut terminal: Terminal) {
    terminal.press(b"\x03");
    assert!(terminal.wait().success());
}

fn classroom(machines: Vec<NetnsMachine>) -> CourseMachines {
    let seed = std::env::var("MUTIRAO_COURSE_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    CourseMachines { accounts: machines.iter().map(|_| Account::new()).collect(), machines, rng: Rng::new(seed) }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn all_four_sprints_work_on_each_day_of_a_course() {
    let (_switch, machines) = machines(3);
    let mut classroom = classroom(machines);
    for _ in 0..DAYS {
        classroom.day();
        classroom.night();
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn another_machine_is_told_why_it_is_not_sent_to_a_master_on_loopback() {
    let (_switch, machines) = machines(2);
    let room = classroom(machines);
    let [a, b] = [(0, 9101), (0, 9102)];
    let alpha = room.master("alpha", a, b, "--capacity 1");
    let beta = room.master("beta", b, a, &format!("{OPEN} --keep 0"));
    let to_beta = room.address(1, b);
    shows(&beta, " ALIVE ");
    room.run(1, &format!("for n in $(seq 8); do node submit query --to {to_beta}; done"));
    shows(&beta, "beta is saturated");
    let answer = room.ask(1, &to_beta, "REDIRECT");
    assert_eq!(answer["TARGET"], to_beta);
    assert!(answer["REASON"].as_str().unwrap().contains("alpha listens only on loopback"), "{answer}");
    assert!(room.run(1, &format!("curl -sSL {to_beta}")).contains(r#""name":"beta""#));
    assert_eq!(room.ask(0, "127.0.0.1:9102", "REDIRECT")["TARGET"], "127.0.0.1:9101");

    let _worker = room.start(1, &format!("worker --master {to_beta} --name w --work 10ms"));
    shows(&beta, "beta is no longer saturated");
    room.run(0, "node submit query; node submit query");
    shows(&alpha, "workers cannot reach alpha");
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn the_hint_for_a_one_sided_peer_works() {
    let (_switch, machines) = machines(2);
    let room = classroom(machines);
    for more in ["", OPEN] {
        let alpha = room.master("alpha", (0, 9101), (1, 9101), more);
        let hint = |row: &String| Some(row.split_once("restart it with ")?.1.to_owned());
        let _beta = room.start(1, &wait_for("the hint", || alpha.screen().rows().iter().find_map(hint)));
        shows(&alpha, " ALIVE ");
    }
}
