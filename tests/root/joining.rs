//! Three machines with unprivileged accounts join up with one command each, and share the jobs of a sweep.
//!
//! ```text
//!   desk ── router with NAT ──> lab-1 ── lab-2
//! ```

use std::net::TcpStream;

use crate::support::account::Account;
use crate::support::netns::two_labs;

/// Each job writes where it has run, and 1 if it is sandboxed. A local speculative attempt is always sandboxed, so it
/// writes 0 instead.
const SWEEP: &str = r#"
for n in $(seq 24); do seq $n 20000 > $n.in; done
node each --neighbours --input {}.in --output {}.out "sleep 1; (uname -n; echo \$((JOB_CONFINED - (ATTEMPT > 1000000))); cat {}.in) > {}.out" ::: 1..24
for n in $(seq 24); do tail -n +3 $n.out | cmp - $n.in; done
for n in $(seq 24); do echo $(head -n 2 $n.out); done | sort -u"#;

#[test]
#[ignore = "needs root: .ci/run labs"]
fn five_lines_make_a_lab_with_a_desktop_behind_nat() {
    let [(_open_switch, open), (_hidden_switch, hidden)] = two_labs([2, 2]);
    hidden[1].route_with_nat(&hidden[0], &open[0]);
    let first = Account::unprivileged("lab-1", 61001);
    let second = Account::unprivileged("lab-2", 61002);
    let desk = Account::unprivileged("desk", 61003);

    open[0].within(|| first.ok("node up"));
    let line = open[0].within(|| first.invite("--trust"));
    assert!(line.starts_with("node join lab-1:9101/"), "{line}");
    open[1].within(|| second.ok(&line));
    let line = open[0].within(|| first.invite("--neighbour rui"));
    hidden[0].within(|| desk.ok(&line));
    assert!(open[0].within(|| TcpStream::connect(hidden[0].address())).is_err());

    // Limit the slots, or a machine with many cores would run the whole sweep alone.
    for (machine, account) in [(&open[0], &first), (&open[1], &second), (&hidden[0], &desk)] {
        machine.within(|| account.ok("node up --slots 2"));
    }
    assert_eq!(open[1].within(|| second.ok_as_guest(SWEEP)), "desk 1\nlab-1 0\nlab-2 0");
    assert_eq!(hidden[0].within(|| desk.ok_as_guest(SWEEP)), "desk 0\nlab-1 1\nlab-2 1");
}
