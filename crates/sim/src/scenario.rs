//! Scenarios for teaching: small worlds with one scripted fault, printed as a timeline. They use the usual nodes and
//! invariants.

use std::time::Duration;

use mutirao_group::GroupStanding;
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::LoadConfig;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, EventKind, GroupRole, MoveKind};

use super::agreement::AgreementPlan;
use super::host::NodeObservation;
use super::jobs::JobPlan;
use super::loans::LoanPlan;
use super::network::HostId;
use super::plan::{FaultPlan, Plan, SimProgram, masters};
use super::rng::SimRng;
use super::world::World;
use super::{Kind, ScenarioError};

/// The time limit of a scenario, in simulated time.
const MAX_RUN_TIME: Duration = Duration::from_secs(120);

/// How many seeds are tried to find a split vote.
const TRIES: u64 = 200;

/// A scenario's world and the timeline recorded so far.
struct ScenarioRun {
    world: World,
    roles: Vec<Option<GroupStanding>>,
    lines: Vec<String>,
    /// The Raft term of each refused vote. Two refusals in the same term indicate a split vote.
    refusals: Vec<u64>,
    /// The last borrowed worker that was sent a command to return to its home master.
    released: Option<HostId>,
}

/// The leader of three masters dies, and the other two become candidates at the same time. Tries seeds starting at
/// `first` until one produces a split vote.
pub fn split_vote(first: u64) -> Result<Vec<String>, ScenarioError> {
    for seed in (0..TRIES).map(|more| first.wrapping_add(more)) {
        let (mut run, leader) = ScenarioRun::with_group(seed)?;
        run.world.crash(leader, MAX_RUN_TIME)?;
        run.log(leader, "FAULT: it is killed. A new leader needs both remaining votes");
        run.run_until(|run| run.leaders().any(|it| it != leader))?;
        if run.refusals.windows(2).any(|terms| terms[0] == terms[1]) {
            return run.end("Each candidate had voted for itself, so nobody won. Random timeouts let one start the next term first.");
        }
    }
    Err(format!("no vote was split in {TRIES} seeds; try another --seed").into())
}

/// The leader of three masters is cut off from the others, and later joins them again.
pub fn partition(seed: u64) -> Result<Vec<String>, ScenarioError> {
    let (mut run, old) = ScenarioRun::with_group(seed)?;
    (0..3).for_each(|other| run.world.cut_between(old, other, true));
    run.log(old, "FAULT: it is cut off from the other two");
    let soonest = run.world.context.now + Duration::from_secs(3);
    run.run_until(|run| run.world.context.now >= soonest && run.leaders().map(|it| it != old).eq([true]))?;
    run.world.heal(Duration::ZERO);
    run.log(old, "the network works again");
    run.run_until(|run| run.roles.windows(2).all(|two| two[0].map(|it| it.term) == two[1].map(|it| it.term)))?;
    run.end(
        "Only the side with a majority had a leader. The old leader stepped down, and then accepted the newer term.",
    )
}

/// A borrower sends a worker home, but the release command is lost.
pub fn lost_release(seed: u64) -> Result<Vec<String>, ScenarioError> {
    let second = Duration::from_secs(1);
    let mut programs = masters(2, 0);
    programs.extend([0, 1].map(|home| SimProgram::Worker { home, masters: vec![home], slots: 1, relief: false }));
    programs.extend(vec![SimProgram::JobClient { home: 0 }; 12]);
    let jobs = JobPlan { count: 1, min_run: second, max_run: second, timeout: MAX_RUN_TIME, ..JobPlan::default() };
    let load = LoadConfig { capacity: 4, release: 2, hold: second, ..LoadConfig::default() };
    let loans = LoanPlan {
        load,
        config: LoanConfig { keep: 0, ..LoanConfig::default() },
        forget_owner: MAX_RUN_TIME,
        fairness: false,
    };
    let mut run = ScenarioRun::new(Plan {
        kind: Kind::Loans,
        programs,
        masters: 2,
        jobs,
        loans: Some(loans),
        ..faultless_plan(seed)
    });
    run.run_until(|run| run.released.is_some())?;
    let worker = run.released.expect("this was waited for");
    run.world.cut_between(0, worker, true);
    run.log(worker, "FAULT: its network to master-0 fails, and the release is lost");
    run.run_until(|run| run.world.machines.iter().filter_map(|it| it.node()).all(|node| node.loan_counts() == (0, 0)))?;
    run.end("The worker went home by itself when its borrower fell silent. Its arrival there, not the release, ended the loan.")
}

/// A fault-free plan whose network is slow enough that messages often cross. Gossip is disabled, because any change to
/// it would shift the timestamps quoted in the lessons.
fn faultless_plan(seed: u64) -> Plan {
    let ms = Duration::from_millis;
    Plan {
        interval: ms(500),
        timeout: ms(3000),
        delay_min: ms(30),
        delay_max: ms(40),
        sync_time: ms(1),
        skew: 0,
        has_gossip: false,
        faults: FaultPlan::Nothing,
        safety: MAX_RUN_TIME,
        ..Plan::draw(seed)
    }
}

impl ScenarioRun {
    fn new(plan: Plan) -> ScenarioRun {
        let roles = vec![None; plan.masters];
        let mut world = World::new(plan);
        world.observed = Some(Vec::new());
        world.begin();
        ScenarioRun { world, roles, lines: Vec::new(), refusals: Vec::new(), released: None }
    }

    /// Starts a group of three voting masters. Returns the run and the leader.
    fn with_group(seed: u64) -> Result<(ScenarioRun, HostId), String> {
        let agreement = Some(AgreementPlan::random(vec![0; 3], Duration::from_millis(400), &mut SimRng::new(seed)));
        let mut run = ScenarioRun::new(Plan {
            kind: Kind::Group,
            programs: masters(3, 0),
            masters: 3,
            agreement,
            ..faultless_plan(seed)
        });
        run.run_until(|run| run.world.can_lose(0) && run.leaders().count() == 1)?;
        let leader = run.leaders().next().expect("this was waited for");
        run.lines = Vec::new();
        run.refusals = Vec::new();
        run.roles = vec![None; 3];
        run.log_role_changes();
        Ok((run, leader))
    }

    fn leaders(&self) -> impl Iterator<Item = HostId> {
        (0..self.roles.len()).filter(|host| self.roles[*host].is_some_and(|it| it.role == GroupRole::Leader))
    }

    fn log(&mut self, host: HostId, text: &str) {
        let seconds = self.world.context.now.since(Time::ZERO).as_secs_f64();
        let role = if host < self.roles.len() { "master" } else { "worker" };
        self.lines.push(format!("{seconds:7.3} s  {role}-{host}  {text}"));
    }

    fn log_role_changes(&mut self) {
        for host in 0..self.roles.len() {
            let group_status = self.world.machines[host].node().and_then(|node| node.group_standing());
            if let (true, Some(it)) =
                (std::mem::replace(&mut self.roles[host], group_status) != group_status, group_status)
            {
                self.log(host, &format!("is {} in term {}", it.role.as_str(), it.term));
            }
        }
    }

    fn log_observation(&mut self, host: HostId, observation: NodeObservation) {
        use EventKind::{LoanAsked, LoanEnded, WorkerBorrowed, WorkerLent, WorkerLost, WorkerReturned};
        match observation {
            NodeObservation::Sent { to, body: Body::ElectVote(vote), .. } if !vote.pre => {
                let verb = if vote.granted { "gives" } else { "refuses" };
                let term = vote.envelope.term;
                self.refusals.extend((!vote.granted).then_some(term));
                self.log(host, &format!("{verb} master-{to} its vote for term {term}"));
            }
            NodeObservation::Sent { to, body: Body::Move(order), .. } if order.kind == MoveKind::Return => {
                self.released = Some(to);
                self.log(host, &format!("sends command_release to worker-{to}"));
            }
            NodeObservation::Event(it)
                if matches!(
                    it.kind,
                    LoanAsked | LoanEnded | WorkerBorrowed | WorkerLent | WorkerLost | WorkerReturned
                ) =>
            {
                let whose = if host < self.roles.len() { "" } else { "its master " };
                self.log(host, &format!("{whose}{}", it.detail.split(';').next().unwrap_or_default()));
            }
            _ => {}
        }
    }

    fn run_until(&mut self, is_reached: impl Fn(&ScenarioRun) -> bool) -> Result<(), String> {
        while !is_reached(self) {
            let step = self.world.context.next_step().filter(|_| self.world.context.now < Time::ZERO + MAX_RUN_TIME);
            self.world.execute(step.ok_or("the scenario did not reach its end; try another --seed")?)?;
            self.log_role_changes();
            for (host, observation) in self.world.observed.replace(Vec::new()).unwrap_or_default() {
                self.log_observation(host, observation);
            }
        }
        Ok(())
    }

    fn end(mut self, lesson: &str) -> Result<Vec<String>, ScenarioError> {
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
        assert_order(&lost_release(0).unwrap(), &["command_release", "FAULT", "is TIMEOUT", "the worker returned,"]);
    }
}
