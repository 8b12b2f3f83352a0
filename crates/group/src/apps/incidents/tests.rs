use mutirao_wire::{Body, Command, GroupId, Json, LedgerEntry, LedgerItem, NewMember, decode};

use super::*;

/// A member with its ledger, in which the app `web` has one instance.
struct IncidentHarness {
    ledger: Ledger,
    incidents: IncidentTracker,
    leader_term: Option<u64>,
    now: Time,
}

impl IncidentHarness {
    fn new(leader_term: Option<u64>) -> IncidentHarness {
        let mut member = IncidentHarness {
            ledger: Ledger::default(),
            incidents: IncidentTracker::default(),
            leader_term,
            now: Time::ZERO,
        };
        let group_id = GroupId::new("00000000-0000-4000-8000-000000000001").unwrap();
        let founder = NewMember {
            server_id: ServerId::new("m").unwrap(),
            state_id: group_id.clone(),
            name: "m".to_owned(),
            address: "127.0.0.1:9101".parse().unwrap(),
        };
        member.apply(Command::Found { group_id, group: "default".into(), member: founder });
        member.set_revision(1);
        member
    }

    /// Applies a command, and returns its index.
    fn apply(&mut self, command: Command) -> u64 {
        let index = self.ledger.index() + 1;
        self.ledger.apply(&LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) });
        self.now = self.now + POLL_INTERVAL;
        self.incidents.poll(&self.ledger, self.leader_term, self.now);
        index
    }

    fn set_revision(&mut self, revision: u64) {
        let spec = r#"{"COMMAND":["x"],"START_WITHIN_MS":1000,"LEASE_MS":9000,"OPEN":false,"ENV":[]}"#;
        let record =
            format!(r#"{{"COPIES":1,"STOPPED":false,"LAST":2,"CURRENT":{{"REVISION":{revision},"SPEC":{spec}}}}}"#);
        self.apply(Command::Set { name: "mutirao.service:web".to_owned(), value: Json::compact(&record) });
    }

    fn instance(&mut self, side: char, holder: &str) -> u64 {
        let name = format!("mutirao.instance:web:0{side}");
        self.apply(Command::Acquire { name, holder: format!("1/{holder}"), ttl: Duration::from_secs(9), ahead: 0 })
    }

    fn release(&mut self, side: char, fence: u64) {
        self.apply(Command::Release { name: format!("mutirao.instance:web:0{side}"), fence });
    }

    fn lead(&mut self, term: u64) {
        self.leader_term = Some(term);
        self.incidents.poll(&self.ledger, self.leader_term, self.now);
    }

    /// Delivers a report from worker `a`. `fields` holds extra JSON fields for its instance.
    fn report(&mut self, fence: u64, fields: &str) {
        let instance = format!(r#"{{"FENCE":{fence},"STATE":"BACKOFF","REASON":"exit code 3",{fields}}}"#);
        let line = format!(r#"{{"TASK":"FLEET","SESSION":7,"FROM":"a","ON":"ana","INSTANCES":[{instance}]}}"#);
        let Body::AppSync(mut sync) = decode(line.as_bytes()).unwrap().body else { panic!("{line} is no report") };
        self.incidents.on_report(&mut sync, &self.ledger, self.now);
    }

    fn reported(&mut self) -> Vec<String> {
        self.incidents.pending.drain(..).map(|incident| incident.detail).collect()
    }

    fn counts(&self) -> IncidentCounts {
        self.incidents.counts(&AppName::new("web").unwrap())
    }
}

#[test]
fn all_crashes_of_a_loop_are_counted_and_few_are_reported() {
    let mut leader = IncidentHarness::new(Some(1));
    let fence = leader.instance('a', "7/a");
    for restarts in [1, 1].into_iter().chain(2..=20) {
        leader.report(fence, &format!(r#""RESTARTS":{restarts}"#));
    }
    let reported = leader.reported();
    assert_eq!(reported.len(), 5);
    assert_eq!(reported[0], "web.0 failed on ana: exit code 3");
    assert!(reported[4].ends_with("further failures are reported every 5 minutes"));
    leader.now = leader.now + CRASH_REPORT_INTERVAL;
    leader.report(fence, r#""RESTARTS":21"#);
    assert!(leader.reported()[0].contains("has had 16 failures since"));
    assert_eq!(leader.counts().restarts, 21);
}

#[test]
fn a_new_leader_reports_only_the_crashes_that_no_leader_has_seen() {
    for (first, counted) in [(r#""RESTARTS":3,"TOLD":2"#, 1), (r#""RESTARTS":3"#, 0)] {
        let mut member = IncidentHarness::new(None);
        let fence = member.instance('a', "7/a");
        member.lead(2);
        member.report(fence, first);
        assert_eq!(member.counts().restarts, counted);
        member.report(fence, r#""RESTARTS":4"#);
        assert_eq!(member.counts().restarts, counted + 1);
    }
}

#[test]
fn a_move_is_a_new_lease_on_another_worker_and_only_the_leader_reports_it() {
    let mut member = IncidentHarness::new(None);
    let first = member.instance('a', "7/a");
    let second = member.instance('b', "8/b");
    member.release('a', first);
    member.release('b', second);
    member.lead(2);
    assert!(member.reported().is_empty());
    let third = member.instance('a', "9/c");
    assert_eq!(member.reported(), ["web.0 moves from b to c: the old worker no longer holds the instance"]);
    // A new lease on the same worker after its restart is not a move.
    member.release('a', third);
    member.instance('a', "10/c");
    let replacement = member.instance('b', "7/a");
    member.release('b', replacement);
    assert_eq!(member.reported(), ["web.0 moves from c to a: the old instance is being replaced"]);
    assert_eq!(member.counts().moves, 2);
}

#[test]
fn a_rollback_is_not_reported_again_by_a_member_that_replays_it() {
    for (leads, rollbacks) in [(Some(1), 1), (None, 0)] {
        let mut member = IncidentHarness::new(leads);
        member.set_revision(2);
        member.set_revision(1);
        member.lead(2);
        member.set_revision(1);
        assert_eq!((member.reported().len() as u64, member.counts().rollbacks), (rollbacks, rollbacks));
    }
}

#[test]
fn the_names_of_the_last_removed_apps_are_in_a_snapshot() {
    let mut member = IncidentHarness::new(None);
    for nth in 0..=100 {
        member.apply(Command::Set { name: format!("mutirao.service:s{nth}"), value: Json::null() });
    }
    let restored = Ledger::restored(&member.ledger.text()).unwrap();
    assert_eq!(restored.apps(), member.ledger.apps());
    let is_known = |name| restored.apps().is_known(&AppName::new(name).unwrap());
    assert_eq!(["web", "s0", "s1", "s100"].map(is_known), [true, false, true, true]);
}
