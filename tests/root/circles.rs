//! Four labs with ordinary accounts form a circle.
//!
//! ```text
//!   desk ── router with NAT ──> hub, east, west
//! ```

use std::net::TcpStream;

use crate::support::account::Account;
use crate::support::netns::{NetnsMachine, PORT, machines, two_labs};

struct CircleLab<'a> {
    name: &'a str,
    account: Account,
    machine: &'a NetnsMachine,
}

impl<'a> CircleLab<'a> {
    /// Starts a lab by running `line`, which is `mutirao up` or the join command from an invitation.
    fn start(name: &'a str, user: u32, machine: &'a NetnsMachine, line: &str) -> CircleLab<'a> {
        let lab = CircleLab { name, account: Account::unprivileged(name, user), machine };
        lab.ok(&format!("{line} --slots 1 --grace 1 --has {name}"));
        lab
    }

    fn ok(&self, lines: &str) -> String {
        self.machine.within(|| self.account.ok(lines))
    }

    fn until(&self, lines: &str) {
        self.machine.within(|| self.account.until(lines));
    }

    fn invite(&self) -> String {
        self.machine.within(|| self.account.invite("--circle physics --uses 9"))
    }

    /// Runs a job that only the other lab can take, and checks that it is sandboxed there.
    fn borrows_from(&self, other: &CircleLab) {
        let job = format!(
            "touch sent; node each --neighbours --input sent --needs {} 'test $JOB_CONFINED = {{}} && uname -n' ::: 1",
            other.name
        );
        assert_eq!(self.machine.within(|| self.account.ok_as_guest(&job)), other.name);
    }

    fn loses(&self, other: &CircleLab) {
        self.until(&format!("node invite --list >list; ! grep {}@physics list", other.name));
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_circle_lends_without_its_founder_and_a_removal_reaches_a_member_that_was_away() {
    let [(_open_switch, open), (_hidden_switch, hidden)] = two_labs([3, 2]);
    hidden[1].route_with_nat_to(&hidden[0], &open[0], &open[1..]);
    let hub = CircleLab::start("hub", 61011, &open[0], "node up");
    let line = hub.invite();
    let east = CircleLab::start("east", 61012, &open[1], &line);
    let desk = CircleLab::start("desk", 61013, &hidden[0], &line);
    // The lab `desk` is behind NAT, so this new member cannot connect to it.
    let west = CircleLab::start("west", 61014, &open[2], &line);
    assert!(open[2].within(|| TcpStream::connect(hidden[0].address())).is_err());
    hub.borrows_from(&desk);

    hub.ok("node down");
    west.borrows_from(&desk);
    desk.borrows_from(&east);
    east.borrows_from(&west);

    desk.ok("node down");
    hub.ok("node up; node admin revoke west");
    east.loses(&west);
    west.loses(&east);
    for command in ["invite --list", "doctor"] {
        west.until(&format!("node {command} 2>&1 | grep 'was removed by'"));
    }
    west.machine.within(|| west.account.fails(&line, "founder revoked this lab"));
    hub.ok("node down");
    west.ok("node down");
    assert!(desk.ok("node invite --list").contains("west@physics"));
    desk.ok("node up");
    desk.loses(&west);
    desk.until("node doctor --json | grep 'circle NEW-NAME'");
    east.borrows_from(&desk);
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn doctor_names_a_pair_of_a_circle_without_a_reachable_port() {
    let (_switch, all) = machines(3);
    for closed in &all[1..] {
        closed.add_input_rule(&format!("tcp dport {PORT} reject with tcp reset"));
    }
    let hub = CircleLab::start("hub", 61015, &all[0], "node up");
    let line = hub.invite();
    let east = CircleLab::start("east", 61016, &all[1], &line);
    let west = CircleLab::start("west", 61017, &all[2], &line);
    east.until("node invite --list | grep west@physics");
    for lab in [&east, &west, &hub] {
        lab.until("node doctor --json | grep -E 'no reachable port[^\"]*(east|west)@physics and (east|west)@physics'");
    }
}
