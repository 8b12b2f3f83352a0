//! Needs: jobs that take several slots, memory or GPUs, beside a steady stream of small jobs.
//!
//! Every eighth world of loans, from seed 5 on, is a world of `slots` with these additions. Some workers are older than
//! needs. Each job fits on the relief worker of its master, or, if it needs a licence, only on workers of the last
//! master.
//!
//! 1. **No worker is overbooked**, no GPU is given to two runs, and an older worker gets no job with needs.
//! 2. **No job starves.** Small jobs keep all slots busy until every other job has ended, which must be within
//!    [`STARVED_AFTER`] from the last fault. The last master has no small jobs of its own, because they would rightly go
//!    before all guests.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Run, RunId};
use mutirao_wire::needs::Stock;
use serde_json::{Value, json};

use crate::client::{Asked, Client, Next, Request};
use crate::context::{Check, Context};
use crate::dice::Dice;
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::plan::{Plan, Program};

/// This is longer than all jobs of a world take one after the other.
const STARVED_AFTER: Duration = Duration::from_secs(400);

/// What a relief worker has, and the most that a job needs.
const LARGEST: Amount = Amount { slots: 4, memory: 100, gpus: 2, licences: 0 };

/// A stream keeps this many jobs waiting at its master. That is more than all other clients submit.
const WAITING: u64 = 20;

/// The `USER` of all jobs of streams.
pub(super) const SMALL: &str = "small";

/// What a worker has, or what a job takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    slots: u64,
    memory: u64,
    gpus: u64,
    licences: u64,
}

impl Amount {
    /// What a job takes. Clients repeat that in the PARAMS, so that the laws do not rely on what the nodes pass on.
    fn of(run: &Run) -> Amount {
        let takes = serde_json::from_value(run.params.value()["TAKES"].clone());
        let [slots, memory, gpus, licences] = takes.unwrap_or([1, 0, 0, 0]);
        Amount { slots, memory, gpus, licences }
    }

    fn named(self) -> Vec<String> {
        let counts = [("gpu", self.gpus), ("licence", self.licences)];
        counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name}={count}")).collect()
    }

    /// What a worker with this amount tells its master.
    pub(super) fn stock(self) -> Stock {
        let mut stock = Stock { memory: self.memory, ..Stock::default() };
        for text in self.named().iter() {
            stock.named.add(text).expect("the name and its count are valid");
        }
        stock
    }
}

/// Gives the workers of a world of slots their amounts, and adds the streams.
pub(super) fn add_to(plan: &mut Plan, dice: &mut Dice) {
    let last = plan.masters - 1;
    for (host, program) in plan.programs.iter_mut().enumerate() {
        let Program::Worker { home, slots, relief, .. } = program else { continue };
        let licences = u64::from(*home == last);
        if *relief {
            *slots = LARGEST.slots as u32;
            plan.stocks.insert(host, Amount { licences, ..LARGEST });
        } else if dice.chance(80) {
            let memory = dice.between(20, 150);
            plan.stocks.insert(host, Amount { slots: (*slots).into(), memory, gpus: dice.between(0, 3), licences });
        }
    }
    plan.programs.extend((0..last).map(|home| Program::Stream { home }));
    plan.jobs.count = 4 + dice.pick(3);
    plan.jobs.short = 0;
    plan.jobs.run_most = dice.duration(Duration::from_secs(4), Duration::from_secs(8));
    plan.jobs.run_least = plan.jobs.run_most / 4;
    plan.jobs.timeout = plan.jobs.run_most * 2;
    // Over a slower network, a stream could not keep up with the workers.
    plan.delay_max = plan.delay_min + Duration::from_millis(10);
    plan.recovery = STARVED_AFTER;
}

/// Draws what a job needs. `may_borrow`: it can reach the workers of the last master.
pub(super) fn draw(submit: &mut Value, may_borrow: bool, dice: &mut Dice) {
    let mut some = |most| if dice.chance(50) { dice.between(1, most) } else { 0 };
    let amount = Amount {
        slots: some(LARGEST.slots).max(1),
        memory: some(LARGEST.memory),
        gpus: some(LARGEST.gpus),
        licences: some(1) * u64::from(may_borrow),
    };
    submit["SLOTS"] = json!(amount.slots);
    submit["MEMORY"] = json!(Some(amount.memory).filter(|bytes| *bytes > 0));
    submit["NEEDS"] = json!(amount.named());
    submit["PARAMS"]["TAKES"] = json!([amount.slots, amount.memory, amount.gpus, amount.licences]);
}

/// A client that keeps small jobs waiting at its master, until the jobs of all other clients have ended.
pub(super) struct Stream {
    home: Host,
    asked: u64,
    /// How many jobs it submits before it looks at the queue again.
    lacking: u64,
}

impl Stream {
    pub(super) fn new(home: Host, context: &mut Context) -> Stream {
        context.oracles.jobs.submitted(SMALL, 1);
        Stream { home, asked: 0, lacking: 0 }
    }
}

impl Client for Stream {
    type About = ();

    fn server(&mut self, _: Option<Host>, _: &mut Context) -> Host {
        self.home
    }

    fn ask(&mut self, context: &mut Context) -> Option<Request<()>> {
        if context.calm.is_some() && context.oracles.jobs.have_ended_except(SMALL) {
            return None;
        }
        let mut line = match self.lacking {
            0 => json!({ "TASK": "JOBS" }),
            _ => json!({ "TASK": "SUBMIT", "SERVICE": "work", "PARAMS": { "USER": SMALL }, "ATTEMPTS": 1 }),
        };
        self.lacking = self.lacking.saturating_sub(1);
        self.asked += 1;
        line["ID"] = json!(self.asked.to_string());
        Some(Request { line, patience: Duration::from_secs(15), about: () })
    }

    fn heard(&mut self, answer: &Value, asked: Option<&Asked<()>>, context: &mut Context) -> Result<Next, String> {
        if asked.is_none() {
            return Ok(Next::Wait);
        }
        if let Some(queued) = answer["QUEUED"].as_u64() {
            self.lacking = WAITING.saturating_sub(queued);
        }
        Ok(Next::Ask(if self.lacking > 0 { context.now } else { context.soon(300, 600) }))
    }

    fn calm(&mut self, _: &mut Context) {}

    fn missing(&self) -> Option<String> {
        None
    }
}

/// Checks the first law. The world checks the second, because clients wait for their jobs.
#[derive(Default)]
pub(super) struct Bookings {
    /// For each worker, what its runs take, and the numbers of their GPUs.
    runs: SortedMap<Host, Vec<(RunId, Amount, Vec<u32>)>>,
}

impl Oracle for Bookings {
    fn started(&mut self, host: Host, _: &View<'_>) {
        self.runs.remove(&host);
    }

    fn starts(&mut self, worker: Host, run: &Run, see: &View<'_>) -> Check {
        let machine = &see.machines[worker];
        let takes = Amount::of(run);
        let Some(has) = see.plan.stocks.get(&worker) else {
            let is_small = takes == Amount { slots: 1, ..Amount::default() };
            return if is_small { Ok(()) } else { Err(format!("the older worker {worker} runs a job with {takes:?}")) };
        };
        let units = machine.node().and_then(|node| node.allotment(run.run)).into_iter().flat_map(|it| &it.units);
        let gpus: Vec<u32> = units.filter(|(name, _)| name.as_str() == "gpu").flat_map(|it| it.1.clone()).collect();
        let runs = self.runs.entry(worker).or_default();
        runs.retain(|(run, ..)| machine.executor.is_stopped(*run).is_some());
        let mut sum = takes;
        for (other, amount, _) in runs.iter() {
            // The slot of a small job is free as soon as that is told to stop.
            let is_free = amount.slots == 1 && machine.executor.is_stopped(*other) == Some(true);
            sum.slots += if is_free { 0 } else { amount.slots };
            sum.memory += amount.memory;
            sum.gpus += amount.gpus;
            sum.licences += amount.licences;
        }
        if sum.slots > has.slots || sum.memory > has.memory || sum.gpus > has.gpus || sum.licences > has.licences {
            return Err(format!("worker {worker} is overbooked: it has {has:?}, and its runs take {sum:?}"));
        }
        let is_free = |gpu: &u32| u64::from(*gpu) < has.gpus && runs.iter().all(|(.., taken)| !taken.contains(gpu));
        if gpus.iter().filter(|gpu| is_free(gpu)).count() as u64 != takes.gpus {
            return Err(format!("worker {worker} gives the GPUs {gpus:?} to a job with {takes:?}, beside {runs:?}"));
        }
        runs.push((run.run, takes, gpus));
        Ok(())
    }
}
