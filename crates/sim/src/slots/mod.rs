//! Slot lending simulations: masters run their queued jobs on free slots of each other's workers.
//!
//! Under the *threshold rule*, masters borrow only while they are saturated. The *grace time* is how long a guest may
//! keep a slot that the lender needs back.
//!
//! Every fourth loan world, starting at seed 1, is dedicated to slot lending. Its workers have several slots and
//! different services. Its jobs are short or long, and arrive in bursts, some of them after the faults. Most other job,
//! replication and loan worlds lend slots too. Some masters use the threshold rule instead, and some masters and
//! workers lack slot lending, like third-party ones. In some worlds, the last master is a neighbour from another
//! cluster.
//!
//! | module | invariants |
//! |---|---|
//! | `offers` | A slot works for one master at a time. |
//! | `guests` | A local job never leaves its master, and a guest job that is returned loses no attempt. |
//! | `waits` | No job waits while a slot is free, or behind a guest for longer than the grace time. |
//!
//! The oracle in `jobs` checks that a worker never exceeds its slots. `faults` injects faults while a guest job or its
//! result is in transit.

mod faults;
mod guests;
mod offers;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) use guests::GuestOracle;
use mutirao_loans::slots::{LendingRule, NeighbourConfig, NeighbourGrant, SlotConfig, SlotPolicy};
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::LoadConfig;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::{Address, Attempt, Body, JobOrder};
pub(super) use offers::OfferOracle;
pub(super) use waits::WaitOracle;

use super::host::{NodeObservation, address};
use super::jobs::{self, JobPlan};
use super::loans::{self, LoanPlan};
use super::machine::worker_of;
use super::network::HostId;
use super::plan::{Plan, SimProgram, masters};
use super::rng::SimRng;

/// A service that only the workers of the last master offer. The jobs of other masters need a borrowed slot for it.
pub(super) const RARE_SERVICE: &str = "rare";

/// The services for which every master has a worker once the faults are over.
const COMMON_SERVICES: [&str; 2] = ["work", "other"];

/// Which masters and workers lend and borrow slots. By default none do.
#[derive(Clone, Debug, Default)]
pub(super) struct SlotPlan {
    /// The lending rule of each master that supports slot lending.
    pub(super) rules: BTreeMap<HostId, LendingRule>,
    /// The workers whose slots can be lent. They signal this by offering the method `system.features`.
    pub(super) lendable: BTreeSet<HostId>,
    /// Overrides the default services of individual workers.
    pub(super) services: BTreeMap<HostId, Vec<&'static str>>,
    /// A master that belongs to another cluster, and connects to all others as their neighbour.
    pub(super) outsider: Option<HostId>,
    /// Whether the first master belongs to another cluster, and all workers can run its commands in isolation.
    pub(super) isolates: bool,
    /// Whether extra faults are injected at borrowers and lenders while a job or its result is in transit.
    pub(super) has_targeted_faults: bool,
    /// Deliberate fault: masters let guests run for an hour, whatever the grace time is.
    pub(super) ignores_grace: bool,
}

impl SlotPlan {
    /// Creates a plan in which all masters and workers lend slots.
    pub(super) fn all_lending(programs: &[SimProgram]) -> SlotPlan {
        let mut slots = SlotPlan::default();
        for (host, program) in programs.iter().enumerate() {
            match program {
                SimProgram::Master { .. } => _ = slots.rules.insert(host, LendingRule::Slots),
                SimProgram::Worker { .. } => _ = slots.lendable.insert(host),
                _ => {}
            }
        }
        slots
    }

    /// A random plan: in half of the worlds, some masters and workers do not lend slots.
    fn random(programs: &[SimProgram], rng: &mut SimRng) -> SlotPlan {
        let mut slots = SlotPlan::all_lending(programs);
        if rng.chance(50) {
            slots.rules.retain(|_, _| rng.chance(85));
            slots.rules.values_mut().filter(|_| rng.chance(25)).for_each(|rule| *rule = LendingRule::Threshold);
            slots.lendable.retain(|_| rng.chance(70));
        }
        slots
    }

    /// The slot settings of a master. `None` if it does not support slot lending.
    pub(super) fn config(&self, master: HostId) -> Option<SlotConfig> {
        let called = if self.isolates { 1..self.rules.len() } else { 0..master };
        let others = if self.outsider == Some(master) { called } else { 0..0 };
        let neighbours =
            others.map(|other| NeighbourConfig { address: Address::of(address(other)), grant: unlimited_grant(other) });
        let rule = Some(*self.rules.get(&master)?);
        Some(SlotConfig { rule, neighbours: neighbours.collect(), ..SlotConfig::default() })
    }

    /// The rights in the token that this machine presents on its outgoing connections.
    pub(super) fn token_of(&self, host: HostId) -> Option<NeighbourGrant> {
        (self.outsider == Some(host)).then(|| NeighbourGrant { sandboxed: self.isolates, ..unlimited_grant(host) })
    }

    /// Whether a master lends and borrows slots.
    pub(super) fn is_used_by(&self, master: HostId) -> bool {
        self.rules.get(&master) == Some(&LendingRule::Slots)
    }
}

fn unlimited_grant(master: HostId) -> NeighbourGrant {
    NeighbourGrant { name: format!("lab{master}"), slots: None, methods: Vec::new(), sandboxed: false, circle: None }
}

/// Whether a lender offers every free slot under these settings.
pub(super) fn lends_all(config: &LoanConfig) -> bool {
    let SlotPolicy { keep, cap, cooldown, .. } = SlotConfig::default().policy(config);
    keep == 0 && cap.is_none() && cooldown.is_zero()
}

/// Enables slot lending in two out of three worlds of other scenarios.
pub(super) fn add_to(plan: &mut Plan) {
    let mut rng = SimRng::new(plan.seed ^ 0x5107_5107_5107_5107);
    if !plan.slots.rules.is_empty() || rng.chance(33) {
        return;
    }
    let loans = plan.loans.get_or_insert_with(|| LoanPlan::with_timeout(plan.timeout));
    // In a fairness world, all masters must lend slots: the borrowers' shares are comparable only if all use the same
    // lending rule.
    plan.slots = match loans.fairness {
        true => SlotPlan::all_lending(&plan.programs),
        false => SlotPlan::random(&plan.programs, &mut rng),
    };
}

/// Generates a world that is dedicated to slot lending.
pub(super) fn plan(seed: u64, rng: &mut SimRng) -> Plan {
    let ms = Duration::from_millis;
    let mut plan = jobs::farm(seed);
    let count = 2 + rng.pick(3);
    plan.delay_min = plan.delay_min.min(waits::MAX_BASE_LATENCY);
    plan.safety = rng.duration(ms(15_000), ms(40_000));
    let outsider = rng.chance(25).then_some(count - 1);
    if outsider.is_none() && rng.chance(30) {
        loans::form_groups(vec![0; count], &mut plan, rng);
    }
    let mut programs = masters(outsider.unwrap_or(count), 0);
    programs.resize(count, SimProgram::Master { peers: Vec::new() });
    for _ in 0..count + rng.pick(count) {
        let home = rng.pick(count);
        let known = if outsider.is_none() && rng.chance(30) { count } else { 1 };
        let masters = (0..known).map(|other| (home + other) % count).collect();
        programs.push(SimProgram::Worker { home, masters, slots: rng.one_of(&[1, 2, 3, 6]), relief: false });
    }
    programs.extend((0..count).map(|home| SimProgram::Worker { home, masters: vec![home], slots: 1, relief: true }));
    let last_relief = programs.len() - 1;
    programs.extend((0..2 + rng.pick(2)).map(|_| SimProgram::JobClient { home: rng.pick(count) }));

    let mut slots = SlotPlan { outsider, has_targeted_faults: true, ..SlotPlan::random(&programs, rng) };
    slots.rules.insert(count - 1, LendingRule::Slots);
    slots.lendable.insert(last_relief);
    for (host, program) in programs.iter().enumerate() {
        let SimProgram::Worker { home, relief, .. } = *program else { continue };
        let mut services = COMMON_SERVICES.to_vec();
        if !relief && rng.chance(40) {
            services.remove(rng.pick(COMMON_SERVICES.len()));
        }
        services.extend((home == count - 1).then_some(RARE_SERVICE));
        slots.services.insert(host, services);
    }

    let mut config = LoanConfig { grace: rng.duration(ms(0), ms(4000)), ..LoanConfig::default() };
    if rng.chance(20) {
        config.keep = rng.one_of(&[0, 2]);
        config.cap = rng.one_of(&[None, Some(1)]);
        config.cooldown = rng.duration(ms(0), ms(3000));
    }
    let mut services = COMMON_SERVICES.repeat(3);
    services.extend(lends_all(&config).then_some(RARE_SERVICE));
    // In half of the worlds, set a low saturation threshold, so that masters also borrow whole workers.
    let load = if rng.chance(50) { loans::random_load(rng.between(1, 6), rng) } else { LoadConfig::default() };
    let forget_owner = plan.timeout + rng.duration(ms(1), ms(15_000));

    let mut bursts: Vec<Duration> = (0..3).map(|_| rng.duration(plan.interval * 3, plan.safety)).collect();
    bursts.push(plan.safety + waits::settling_time(&plan));
    let max_run = rng.duration(ms(2000), ms(12_000));
    let usual = jobs::random_jobs(plan.timeout, rng);
    let jobs = JobPlan {
        count: 15 + rng.pick(25),
        max_run,
        short_percent: rng.one_of(&[0, 30, 70]),
        failure_percent: rng.one_of(&[0, 0, 0, 20]),
        timeout: if rng.chance(20) { max_run * 3 / 4 } else { max_run * 2 },
        local_percent: rng.one_of(&[0, 10, 40]),
        services,
        bursts,
        ..usual
    };
    Plan {
        programs,
        masters: count,
        first_fault: plan.interval * 3,
        fault_every: rng.duration(ms(700), ms(3000)),
        restarts_workers: rng.chance(40),
        jobs,
        loans: Some(LoanPlan { load, config, forget_owner, fairness: false }),
        slots,
        ..plan
    }
}

/// Distinguishes a master's own attempts from guests that it only relays to its workers.
#[derive(Default)]
pub(super) struct RelayFilter {
    /// The guest attempts that each lender has received.
    received: BTreeSet<(HostId, Attempt)>,
}

impl RelayFilter {
    /// If this observation shows a master assigning one of its own attempts, returns the assignment and the worker.
    /// Must be called with every observation.
    pub(super) fn own_assignment<'a>(
        &mut self,
        host: HostId,
        observation: &'a NodeObservation,
    ) -> Option<(&'a JobOrder, HostId)> {
        if let Some((_, SlotMessage::Run { order, .. })) = observation.slots_received() {
            self.received.insert((host, order.attempt.clone()));
        }
        if let Some((_, SlotMessage::Run { order, worker, .. })) = observation.slots_sent() {
            return Some((order, worker_of(worker.as_str())?));
        }
        let NodeObservation::Sent { to, body: Body::Job(order), .. } = observation else { return None };
        (!self.received.contains(&(host, order.attempt.clone()))).then_some((order, *to))
    }
}
