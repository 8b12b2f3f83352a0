use mutirao_wire::{Body, Command, GroupId, Json, LedgerEntry, LedgerItem, NewMember, decode};

use super::*;

/// A member with its ledger, in which the app `web` has one instance.
struct Member {
    ledger: Ledger,
    incidents: Incidents,
    leads: Option<u64>,
    now: Time,
}

impl Member {
    fn new(leads: Option<u64>) -> Member {
        let mut member = Member { ledger: Ledger::default(), incidents: Incidents::default(), leads, now: Time::ZERO };
        let group_id = GroupId::new("00000000-0000-4000-8000-000000000001").unwrap();
        let founder = NewMember {
            server_id: ServerId::new("m").unwrap(),
            state_id: group_id.clone(),
            name: "m".to_owned(),
            address: "127.0.0.1:9101".parse().unwrap(),
        };
        member.put(Command::Found { group_id, group: "default".into(), member: founder });
        member.set_revision(1);
        member
    }

    /// Applies a command, and returns its index.
    fn put(&mut self, command: Command) -> u64 {
        let index = self.ledger.index() + 1;
        self.ledger.apply(&LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) });
        self.now = self.now + LOOK_EVERY;
        self.incidents.look(&self.ledger, self.leads, self.now);
        index
    }

    fn set_revision(&mut self, revision: u64) {
        let spec = r#"{"COMMAND":["x"],"START_WITHIN_MS":1000,"LEASE_MS":9000,"OPEN":false,"ENV":[]}"#;
        let record =
            format!(r#"{{"COPIES":1,"STOPPED":false,"LAST":2,"CURRENT":{{"REVISION":{revision},"SPEC":{spec}}}}}"#);
        self.put(Command::Set { name: "mutirao.service:web".to_owned(), value: Json::compact(&record) });
    }

    fn instance(&mut self, side: char, holder: &str) -> u64 {
        let name = format!("mutirao.instance:web:0{side}");
        self.put(Command::Acquire { name, holder: format!("1/{holder}"), ttl: Duration::from_secs(9), ahead: 0 })
    }

    fn release(&mut self, side: char, fence: u64) {
        self.put(Command::Release { name: format!("mutirao.instance:web:0{side}"), fence });
    }

    fn lead(&mut self, term: u64) {
        self.leads = Some(term);
        self.incidents.look(&self.ledger, self.leads, self.now);
    }

    /// A report of the worker `a`. `fields` are those of its instance.
    fn hear(&mut self, fence: u64, fields: &str) {
        let instance = format!(r#"{{"FENCE":{fence},"STATE":"BACKOFF","REASON":"exit code 3",{fields}}}"#);
        let line = format!(r#"{{"TASK":"FLEET","SESSION":7,"FROM":"a","ON":"ana","INSTANCES":[{instance}]}}"#);
        let Body::FleetSync(mut said) = decode(line.as_bytes()).unwrap().body else { panic!("{line} is no report") };
        self.incidents.heard(&mut said, &self.ledger, self.now);
    }

    fn told(&mut self) -> Vec<String> {
        self.incidents.found.drain(..).map(|incident| incident.detail).collect()
    }

    fn tally(&self) -> Tally {
        self.incidents.tally(&AppName::new("web").unwrap())
    }
}

#[test]
fn all_crashes_of_a_loop_are_counted_and_few_are_told() {
    let mut leader = Member::new(Some(1));
    let fence = leader.instance('a', "7/a");
    for restarts in [1, 1].into_iter().chain(2..=20) {
        leader.hear(fence, &format!(r#""RESTARTS":{restarts}"#));
    }
    let told = leader.told();
    assert_eq!(told.len(), 5);
    assert_eq!(told[0], "web.0 has failed on ana: exit code 3");
    assert!(told[4].ends_with("further failures are told every 5 minutes"));
    leader.now = leader.now + CRASH_PAUSE;
    leader.hear(fence, r#""RESTARTS":21"#);
    assert!(leader.told()[0].contains("has had 16 failures since"));
    assert_eq!(leader.tally().restarts, 21);
}

#[test]
fn a_new_leader_tells_only_the_crashes_that_no_leader_has_heard_of() {
    // The second worker is of an older version.
    for (first, counted) in [(r#""RESTARTS":3,"TOLD":2"#, 1), (r#""RESTARTS":3"#, 0)] {
        let mut member = Member::new(None);
        let fence = member.instance('a', "7/a");
        member.lead(2);
        member.hear(fence, first);
        assert_eq!(member.tally().restarts, counted);
        member.hear(fence, r#""RESTARTS":4"#);
        assert_eq!(member.tally().restarts, counted + 1);
    }
}

#[test]
fn a_move_is_a_new_lease_on_another_worker_and_only_the_leader_tells_it() {
    let mut member = Member::new(None);
    let first = member.instance('a', "7/a");
    let second = member.instance('b', "8/b");
    member.release('a', first);
    member.release('b', second);
    member.lead(2);
    assert!(member.told().is_empty());
    let third = member.instance('a', "9/c");
    assert_eq!(member.told(), ["web.0 moves from b to c: its lease there has ended"]);
    // The same worker after its restart.
    member.release('a', third);
    member.instance('a', "10/c");
    let replacement = member.instance('b', "7/a");
    member.release('b', replacement);
    assert_eq!(member.told(), ["web.0 moves from c to a: the instance there is replaced"]);
    assert_eq!(member.tally().moves, 2);
}

#[test]
fn a_rollback_is_not_told_again_by_a_member_that_replays_it() {
    for (leads, rollbacks) in [(Some(1), 1), (None, 0)] {
        let mut member = Member::new(leads);
        member.set_revision(2);
        member.set_revision(1);
        member.lead(2);
        member.set_revision(1);
        assert_eq!((member.told().len() as u64, member.tally().rollbacks), (rollbacks, rollbacks));
    }
}

#[test]
fn the_names_of_the_last_removed_apps_are_in_a_snapshot() {
    let mut member = Member::new(None);
    for nth in 0..=100 {
        member.put(Command::Set { name: format!("mutirao.service:s{nth}"), value: Json::null() });
    }
    let restored = Ledger::restored(&member.ledger.text()).unwrap();
    assert_eq!(restored.apps(), member.ledger.apps());
    let is_known = |name| restored.apps().is_known(&AppName::new(name).unwrap());
    assert_eq!(["web", "s0", "s1", "s100"].map(is_known), [true, false, true, true]);
}
