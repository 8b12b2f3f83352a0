//! Scenarios for lessons: small worlds with one scripted fault, told as a timeline. The nodes and the laws are the
//! usual ones.

use std::time::Duration;

use mutirao_group::GroupStanding;
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::LoadConfig;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, EventKind, GroupRole, MoveKind};

use super::Kind;
use super::agreement::AgreementPlan;
use super::dice::Dice;
use super::host::Observation;
use super::jobs::JobPlan;
use super::loans::LoanPlan;
use super::network::Host;
use super::plan::{FaultPlan, Plan, Program, masters};
use super::world::World;

/// Every scenario ends within this virtual time.
const LONGEST: Duration = Duration::from_secs(120);

/// The seeds that are tried for a vote that splits.
const TRIES: u64 = 200;

/// A world, and what has been told of it.
struct Story {
    world: World,
    standings: Vec<Option<GroupStanding>>,
    lines: Vec<String>,
    /// The terms in which votes were refused.
    refusals: Vec<u64>,
    /// The worker that was last sent a release.
    released: Option<Host>,
}

/// The leader of three masters dies, and the other two stand for election at the same time. Uses the first seed from
/// `first` on in which that happens.
pub fn split_vote(first: u64) -> Result<Vec<String>, String> {
    for seed in (0..TRIES).map(|more| first.wrapping_add(more)) {
        let (mut story, leader) = Story::of_group(seed)?;
        story.world.crash(leader, LONGEST)?;
        story.tell(leader, "FAULT: it is killed. A new leader needs both remaining votes");
        story.until(|story| story.leaders().any(|it| it != leader))?;
        if story.refusals.windows(2).any(|terms| terms[0] == terms[1]) {
            return story.end("Each candidate had voted for itself, so nobody won. Random timeouts let one start the next term first.");
        }
    }
    Err(format!("no vote was split in {TRIES} seeds; try another --seed"))
}

/// The leader of three masters is cut off from the others, and later joins them again.
pub fn partition(seed: u64) -> Result<Vec<String>, String> {
    let (mut story, old) = Story::of_group(seed)?;
    (0..3).for_each(|other| story.world.cut_between(old, other, true));
    story.tell(old, "FAULT: it is cut off from the other two");
    let soonest = story.world.context.now + Duration::from_secs(3);
    story.until(|story| story.world.context.now >= soonest && story.leaders().map(|it| it != old).eq([true]))?;
    story.world.heal(Duration::ZERO);
    story.tell(old, "the network works again");
    story.until(|story| story.standings.windows(2).all(|two| two[0].map(|it| it.term) == two[1].map(|it| it.term)))?;
    story.end(
        "Only the side with a majority had a leader. The old leader stepped down, and then accepted the newer term.",
    )
}

/// A borrower sends a worker home, but the order never arrives.
pub fn lost_release(seed: u64) -> Result<Vec<String>, String> {
    let second = Duration::from_secs(1);
    let mut programs = masters(2, 0);
    programs.extend([0, 1].map(|home| Program::Worker { home, masters: vec![home], slots: 1, relief: false }));
    programs.extend(vec![Program::JobClient { home: 0 }; 12]);
    let jobs = JobPlan { count: 1, run_least: second, run_most: second, timeout: LONGEST, ..JobPlan::default() };
    let load = LoadConfig { capacity: 4, release: 2, hold: second, ..LoadConfig::default() };
    let loans = LoanPlan {
        load,
        config: LoanConfig { keep: 0, ..LoanConfig::default() },
        forget_owner: LONGEST,
        fairness: false,
    };
    let mut story =
        Story::new(Plan { kind: Kind::Loans, programs, masters: 2, jobs, loans: Some(loans), ..calm(seed) });
    story.until(|story| story.released.is_some())?;
    let worker = story.released.expect("this was waited for");
    story.world.cut_between(0, worker, true);
    story.tell(worker, "FAULT: its network to master-0 fails, and the release is lost");
    story.until(|story| {
        story.world.machines.iter().filter_map(|it| it.node()).all(|node| node.loan_counts() == (0, 0))
    })?;
    story.end("The worker went home by itself when its borrower fell silent. Its arrival there, not the release, ended the loan.")
}

/// A world without faults, whose network is so slow that messages often cross. It has no gossip, whose packets would
/// shift the times that the lessons quote whenever it changes.
fn calm(seed: u64) -> Plan {
    let ms = Duration::from_millis;
    let interval = ms(500);
    let timeout = ms(3000);
    let delay_min = ms(30);
    let delay_max = ms(40);
    let sync = ms(1);
    Plan {
        interval,
        timeout,
        delay_min,
        delay_max,
        sync,
        skew: 0,
        has_gossip: false,
        faults: FaultPlan::Nothing,
        safety: LONGEST,
        ..Plan::draw(seed)
    }
}

impl Story {
    fn new(plan: Plan) -> Story {
        let standings = vec![None; plan.masters];
        let mut world = World::new(plan);
        world.watched = Some(Vec::new());
        world.begin();
        Story { world, standings, lines: Vec::new(), refusals: Vec::new(), released: None }
    }

    /// Three masters that all vote, and their leader.
    fn of_group(seed: u64) -> Result<(Story, Host), String> {
        let agreement = Some(AgreementPlan::draw(vec![0; 3], Duration::from_millis(400), &mut Dice::new(seed)));
        let mut story =
            Story::new(Plan { kind: Kind::Group, programs: masters(3, 0), masters: 3, agreement, ..calm(seed) });
        story.until(|story| story.world.can_lose(0) && story.leaders().count() == 1)?;
        let leader = story.leaders().next().expect("this was waited for");
        story.lines = Vec::new();
        story.refusals = Vec::new();
        story.standings = vec![None; 3];
        story.tell_roles();
        Ok((story, leader))
    }

    fn leaders(&self) -> impl Iterator<Item = Host> {
        (0..self.standings.len()).filter(|host| self.standings[*host].is_some_and(|it| it.role == GroupRole::Leader))
    }

    fn tell(&mut self, host: Host, text: &str) {
        let seconds = self.world.context.now.since(Time::ZERO).as_secs_f64();
        let role = if host < self.standings.len() { "master" } else { "worker" };
        self.lines.push(format!("{seconds:7.3} s  {role}-{host}  {text}"));
    }

    fn tell_roles(&mut self) {
        for host in 0..self.standings.len() {
            let standing = self.world.machines[host].node().and_then(|node| node.group_standing());
            if let (true, Some(it)) = (std::mem::replace(&mut self.standings[host], standing) != standing, standing) {
                self.tell(host, &format!("is {} in term {}", it.role.as_str(), it.term));
            }
        }
    }

    fn tell_observation(&mut self, host: Host, observation: Observation) {
        use EventKind::{LoanAsked, LoanEnded, WorkerBorrowed, WorkerLent, WorkerLost, WorkerReturned};
        match observation {
            Observation::Sent { to, body: Body::ElectVote(vote), .. } if !vote.pre => {
                let verb = if vote.granted { "gives" } else { "refuses" };
                let term = vote.envelope.term;
                self.refusals.extend((!vote.granted).then_some(term));
                self.tell(host, &format!("{verb} master-{to} its vote for term {term}"));
            }
            Observation::Sent { to, body: Body::Move(order), .. } if order.kind == MoveKind::Return => {
                self.released = Some(to);
                self.tell(host, &format!("sends command_release to worker-{to}"));
            }
            Observation::Event(it)
                if matches!(
                    it.kind,
                    LoanAsked | LoanEnded | WorkerBorrowed | WorkerLent | WorkerLost | WorkerReturned
                ) =>
            {
                let whose = if host < self.standings.len() { "" } else { "its master " };
                self.tell(host, &format!("{whose}{}", it.detail.split(';').next().unwrap_or_default()));
            }
            _ => {}
        }
    }

    fn until(&mut self, is_reached: impl Fn(&Story) -> bool) -> Result<(), String> {
        while !is_reached(self) {
            let step = self.world.context.next_step().filter(|_| self.world.context.now < Time::ZERO + LONGEST);
            self.world.execute(step.ok_or("the scenario did not reach its end; try another --seed")?)?;
            self.tell_roles();
            for (host, observation) in self.world.watched.replace(Vec::new()).unwrap_or_default() {
                self.tell_observation(host, observation);
            }
        }
        Ok(())
    }

    fn end(mut self, lesson: &str) -> Result<Vec<String>, String> {
        self.lines.push(format!("\n{lesson} (seed {})", self.world.context.plan.seed));
        Ok(self.lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_order(lines: &[String], parts: &[&str]) {
        let mut rest = lines.iter();
        assert!(parts.iter().all(|part| rest.any(|line| line.contains(part))), "{}", lines.join("\n"));
    }

    #[test]
    fn each_timeline_shows_what_its_lesson_says() {
        assert_order(&split_vote(0).unwrap(), &["FAULT", "refuses", "refuses", "gives", "is LEADER"]);
        assert_order(&partition(0).unwrap(), &["FAULT", "is LEADER", "works again", "is FOLLOWER"]);
        assert_order(&lost_release(0).unwrap(), &["command_release", "FAULT", "is TIMEOUT", "it is home"]);
    }
}
