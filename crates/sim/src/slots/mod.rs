//! Slots: masters that run their waiting jobs on free slots of each other's workers.
//!
//! Every fourth world of loans, from seed 1 on, is made for them. Its workers have several slots and different
//! services. Its jobs are short or long, and come in bursts, of which some follow the faults. Most other worlds of
//! jobs, copies and loans lend slots too. Some masters keep the threshold rule or are older than slots, and so are some
//! workers. In some worlds, the last master is a neighbour from another cluster.
//!
//! | module | laws |
//! |---|---|
//! | `offers` | A slot works for one master at a time. |
//! | `guests` | A local job stays at home, and a job that is handed back loses no attempt. |
//! | `waits` | No job waits beside a free slot, or behind a guest for longer than the grace time. |
//!
//! That a worker never exceeds its slots is a law of `jobs`. `faults` adds faults at the worst moments.

mod faults;
mod guests;
mod offers;
mod waits;

use std::time::Duration;

pub(super) use guests::Guests;
use mutirao_loans::slots::{Grant, Neighbour, Policy, Rule, SlotConfig};
use mutirao_loans::whole::LoanConfig;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LoadConfig;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::{Address, Attempt, Body, JobOrder};
pub(super) use offers::Offers;
pub(super) use waits::Waits;

use super::dice::Dice;
use super::host::{Observation, address};
use super::jobs::{self, JobPlan};
use super::loans::{self, LoanPlan};
use super::machine::worker_of;
use super::network::Host;
use super::plan::{Plan, Program, masters};

/// A service that only the workers of the last master offer. The jobs of other masters need a borrowed slot for it.
pub(super) const RARE: &str = "rare";

/// The services that every master has after the faults.
const COMMON: [&str; 2] = ["work", "other"];

/// Who lends and borrows slots. By default nobody does.
#[derive(Clone, Debug, Default)]
pub(super) struct SlotPlan {
    /// The rule of each master that knows slots.
    pub(super) rules: SortedMap<Host, Rule>,
    /// The workers that offer `system.features`.
    pub(super) lendable: SortedSet<Host>,
    /// The services of the workers that do not have the usual ones.
    pub(super) services: SortedMap<Host, Vec<&'static str>>,
    /// A master that belongs to another cluster, and calls all others as their neighbour.
    pub(super) outsider: Option<Host>,
    /// Whether the first master is the outsider, and all workers can isolate its commands.
    pub(super) isolates: bool,
    /// Whether further faults hit borrowers and lenders while a job or its result is on its way.
    pub(super) aims_faults: bool,
    /// Deliberate fault: masters let guests run for an hour, whatever the grace time is.
    pub(super) ignores_grace: bool,
}

impl SlotPlan {
    /// All masters and workers among these programs lend slots.
    pub(super) fn everybody(programs: &[Program]) -> SlotPlan {
        let mut slots = SlotPlan::default();
        for (host, program) in programs.iter().enumerate() {
            match program {
                Program::Master { .. } => _ = slots.rules.insert(host, Rule::Slots),
                Program::Worker { .. } => _ = slots.lendable.insert(host),
                _ => {}
            }
        }
        slots
    }

    /// The same, but in half of the worlds some masters and workers do not.
    fn draw(programs: &[Program], dice: &mut Dice) -> SlotPlan {
        let mut slots = SlotPlan::everybody(programs);
        if dice.chance(50) {
            slots.rules.retain(|_, _| dice.chance(85));
            slots.rules.values_mut().filter(|_| dice.chance(25)).for_each(|rule| *rule = Rule::Threshold);
            slots.lendable.retain(|_| dice.chance(70));
        }
        slots
    }

    /// The settings of a master. `None` if it does not know slots.
    pub(super) fn config(&self, master: Host) -> Option<SlotConfig> {
        let called = if self.isolates { 1..self.rules.len() } else { 0..master };
        let others = if self.outsider == Some(master) { called } else { 0..0 };
        let neighbours = others.map(|other| Neighbour { address: Address::of(address(other)), grant: grant(other) });
        let rule = Some(*self.rules.get(&master)?);
        Some(SlotConfig { rule, neighbours: neighbours.collect(), ..SlotConfig::default() })
    }

    /// What the token allows that this machine shows on the connections that it opens.
    pub(super) fn token_of(&self, host: Host) -> Option<Grant> {
        (self.outsider == Some(host)).then(|| Grant { confined: self.isolates, ..grant(host) })
    }

    /// Whether a master lends and borrows slots.
    pub(super) fn is_used_by(&self, master: Host) -> bool {
        self.rules.get(&master) == Some(&Rule::Slots)
    }
}

/// A grant without limits for this master.
fn grant(master: Host) -> Grant {
    Grant { name: format!("lab{master}"), slots: None, methods: Vec::new(), confined: false, circle: None }
}

/// Whether an owner lends every free slot under these settings.
pub(super) fn lends_all(config: &LoanConfig) -> bool {
    let Policy { keep, cap, cooldown, .. } = SlotConfig::default().policy(config);
    keep == 0 && cap.is_none() && cooldown.is_zero()
}

/// Lets two in three worlds of another subject lend slots.
pub(super) fn add_to(plan: &mut Plan) {
    let mut dice = Dice::new(plan.seed ^ 0x5107_5107_5107_5107);
    if !plan.slots.rules.is_empty() || dice.chance(33) {
        return;
    }
    let loans = plan.loans.get_or_insert_with(|| LoanPlan::with_timeout(plan.timeout));
    // Shares can be compared only among borrowers that follow one rule.
    plan.slots = match loans.fairness {
        true => SlotPlan::everybody(&plan.programs),
        false => SlotPlan::draw(&plan.programs, &mut dice),
    };
}

/// Draws a world that is made for slots.
pub(super) fn plan(seed: u64, dice: &mut Dice) -> Plan {
    let ms = Duration::from_millis;
    let mut plan = jobs::farm(seed);
    let count = 2 + dice.pick(3);
    plan.delay_min = plan.delay_min.min(waits::SLOWEST_NETWORK);
    plan.safety = dice.duration(ms(15_000), ms(40_000));
    let outsider = dice.chance(25).then_some(count - 1);
    if outsider.is_none() && dice.chance(30) {
        loans::form_groups(vec![0; count], &mut plan, dice);
    }
    let mut programs = masters(outsider.unwrap_or(count), 0);
    programs.resize(count, Program::Master { peers: Vec::new() });
    for _ in 0..count + dice.pick(count) {
        let home = dice.pick(count);
        let known = if outsider.is_none() && dice.chance(30) { count } else { 1 };
        let masters = (0..known).map(|other| (home + other) % count).collect();
        programs.push(Program::Worker { home, masters, slots: dice.one_of(&[1, 2, 3, 6]), relief: false });
    }
    programs.extend((0..count).map(|home| Program::Worker { home, masters: vec![home], slots: 1, relief: true }));
    let last_relief = programs.len() - 1;
    programs.extend((0..2 + dice.pick(2)).map(|_| Program::JobClient { home: dice.pick(count) }));

    let mut slots = SlotPlan { outsider, aims_faults: true, ..SlotPlan::draw(&programs, dice) };
    slots.rules.insert(count - 1, Rule::Slots);
    slots.lendable.insert(last_relief);
    for (host, program) in programs.iter().enumerate() {
        let Program::Worker { home, relief, .. } = *program else { continue };
        let mut services = COMMON.to_vec();
        if !relief && dice.chance(40) {
            services.remove(dice.pick(COMMON.len()));
        }
        services.extend((home == count - 1).then_some(RARE));
        slots.services.insert(host, services);
    }

    let mut config = LoanConfig { grace: dice.duration(ms(0), ms(4000)), ..LoanConfig::default() };
    if dice.chance(20) {
        config.keep = dice.one_of(&[0, 2]);
        config.cap = dice.one_of(&[None, Some(1)]);
        config.cooldown = dice.duration(ms(0), ms(3000));
    }
    let mut services = COMMON.repeat(3);
    services.extend(lends_all(&config).then_some(RARE));
    // With a low capacity, masters also borrow whole workers.
    let load = if dice.chance(50) { loans::draw_load(dice.between(1, 6), dice) } else { LoadConfig::default() };
    let forget_owner = plan.timeout + dice.duration(ms(1), ms(15_000));

    let mut bursts: Vec<Duration> = (0..3).map(|_| dice.duration(plan.interval * 3, plan.safety)).collect();
    bursts.push(plan.safety + waits::settling_time(&plan));
    let run_most = dice.duration(ms(2000), ms(12_000));
    let usual = jobs::draw_jobs(plan.timeout, dice);
    let jobs = JobPlan {
        count: 15 + dice.pick(25),
        run_most,
        short: dice.one_of(&[0, 30, 70]),
        failing: dice.one_of(&[0, 0, 0, 20]),
        timeout: if dice.chance(20) { run_most * 3 / 4 } else { run_most * 2 },
        local: dice.one_of(&[0, 10, 40]),
        services,
        bursts,
        ..usual
    };
    Plan {
        programs,
        masters: count,
        first_fault: plan.interval * 3,
        fault_every: dice.duration(ms(700), ms(3000)),
        anew: dice.chance(40),
        jobs,
        loans: Some(LoanPlan { load, config, forget_owner, fairness: false }),
        slots,
        ..plan
    }
}

/// Tells the attempts that a master starts from those that it only passes on to its worker.
#[derive(Default)]
pub(super) struct Relays {
    /// Each lender with the attempts that it has received.
    received: SortedSet<(Host, Attempt)>,
}

impl Relays {
    /// The attempt of its own that a master starts with this observation, and the worker. Pass all observations.
    pub(super) fn order<'a>(&mut self, host: Host, observation: &'a Observation) -> Option<(&'a JobOrder, Host)> {
        if let Some((_, SlotMessage::Run { order, .. })) = observation.slots_received() {
            self.received.insert((host, order.attempt.clone()));
        }
        if let Some((_, SlotMessage::Run { order, worker, .. })) = observation.slots_sent() {
            return Some((order, worker_of(worker.as_str())?));
        }
        let Observation::Sent { to, body: Body::Job(order), .. } = observation else { return None };
        (!self.received.contains(&(host, order.attempt.clone()))).then_some((order, *to))
    }
}
