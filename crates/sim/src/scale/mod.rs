//! Measures how well many masters share their slots: `node tool simulate --lending`.
//!
//! The masters and workers are whole nodes with the default settings, in a world without faults. They get a
//! [`Workload`], and are compared with an *ideal pool*: one queue for all slots, in which nothing but the jobs takes
//! time. A message takes 0.2 to 1 ms, and a write up to 2 ms. Processors and bandwidth have no limit.

mod submitter;
#[cfg(test)]
mod tests;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::Config;
use mutirao_wire::Body;
use mutirao_wire::gossip::State;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
pub(super) use submitter::Submitter;
pub(super) use workload::Job;
pub use workload::Workload;

use super::Kind;
use super::dice::Dice;
use super::host::Observation;
use super::jobs::JobPlan;
use super::loans::LoanPlan;
use super::network::Host;
use super::plan::{FaultPlan, Plan, Program};
use super::plot::{self, Chart};
use super::slots::SlotPlan;
use super::world::World;

/// When the cluster has formed and the first job may come.
pub(super) const BEGIN: Time = Time::from_micros(20_000_000);

/// All jobs must have ended this long after that.
const LONGEST: Duration = Duration::from_secs(600);

/// Messages are counted for this long after the last job, so that the confirmations of results are among them.
const AFTERMATH: Duration = Duration::from_secs(5);

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// 1 to 1000.
    pub masters: usize,
    /// Workers of each master, 1 to 50.
    pub workers: usize,
    /// Slots of each worker, at least 1.
    pub slots: u32,
}

impl Size {
    /// The slots of the whole cluster.
    pub fn all_slots(self) -> usize {
        self.masters * self.workers * self.slots as usize
    }
}

/// How a cluster has done a workload.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    pub jobs: usize,
    /// The time until the last result, divided by that of the ideal pool.
    pub last_ratio: f64,
    /// The mean time from the submission of a job to its result, divided by that of the ideal pool.
    pub mean_ratio: f64,
    /// Messages between masters about slots and loans. Heartbeats and gossip are not among them.
    pub messages_per_job: f64,
}

/// The ends of jobs, as times since [`BEGIN`].
#[derive(Default)]
struct Ends {
    count: usize,
    sum: Duration,
    last: Duration,
}

impl Ends {
    fn add(&mut self, end: Duration) {
        self.count += 1;
        self.sum += end;
        self.last = self.last.max(end);
    }
}

/// The id of a master. Its first eight characters, with which the ids of its jobs begin, differ from all others.
pub(super) fn master_id(host: Host) -> String {
    format!("lab-{host:04}")
}

pub(super) fn plan(size: Size, jobs: Arc<[Job]>, seed: u64) -> Plan {
    // Each calls the first, and knows the others by gossip.
    let mut programs = vec![Program::Master { peers: Vec::new() }];
    programs.resize(size.masters, Program::Master { peers: vec![0] });
    for home in 0..size.masters {
        let worker = Program::Worker { home, masters: vec![home], slots: size.slots, relief: false };
        programs.extend(vec![worker; size.workers]);
    }
    let count = jobs.len();
    programs.push(Program::Submitter(jobs));
    let Config { interval, timeout, .. } = Config::default();
    Plan {
        kind: Kind::Loans,
        is_measured: true,
        slots: SlotPlan::everybody(&programs),
        programs,
        masters: size.masters,
        interval,
        timeout,
        delay_min: Duration::from_micros(200),
        delay_max: Duration::from_millis(1),
        sync: Duration::from_millis(2),
        skew: 0,
        loss: 0,
        doubled: 0,
        has_udp: true,
        faults: FaultPlan::Nothing,
        safety: LONGEST * 2,
        jobs: JobPlan { count, ..JobPlan::default() },
        loans: Some(LoanPlan::with_timeout(timeout)),
        ..Plan::draw(seed)
    }
}

/// Whether a master gets the result of its own job.
fn is_result(master: Host, observation: &Observation) -> bool {
    match observation {
        Observation::Received { body: Body::WorkerStatus(status), .. } => {
            status.ok && status.attempt.as_ref().is_some_and(|it| it.job_id.as_str().starts_with(&master_id(master)))
        }
        _ => matches!(observation.slots_received(), Some((_, SlotMessage::Ended(ended))) if ended.result.is_some()),
    }
}

/// Whether a message about slots or loans is sent to one of this many masters.
fn is_about_lending(observation: &Observation, masters: usize) -> bool {
    use Body::{LoanAnswer, LoanRequest, Release, ReleaseAnswer, Returned, Slots};
    let Observation::Sent { to, body, .. } = observation else { return false };
    *to < masters
        && matches!(body, Slots(_) | LoanRequest(_) | LoanAnswer(_) | Release(_) | ReleaseAnswer(_) | Returned(_))
}

/// Runs a workload. The same seed gives the same figures.
///
/// # Errors
/// If the cluster does not form, or its jobs do not end.
pub fn measure(size: Size, workload: Workload, seed: u64) -> Result<Figures, String> {
    let jobs: Arc<[Job]> = workload.jobs(size, &mut Dice::new(seed)).into();
    let mut world = World::new(plan(size, jobs.clone(), seed));
    world.begin();
    while world.context.now < BEGIN - submitter::DIALS_EARLIER {
        world.step()?;
    }
    let knows_all =
        |host: Host| world.machines[host].node().is_some_and(|it| it.count_members(State::Alive) == size.masters);
    if let Some(host) = (0..size.masters).find(|host| !knows_all(*host)) {
        return Err(format!("master {host} does not know all others when the jobs begin"));
    }

    let mut ends = Ends::default();
    let mut messages = 0_u32;
    world.watched = Some(Vec::new());
    while ends.count < jobs.len() || world.context.now < BEGIN + ends.last + AFTERMATH {
        world.step()?;
        let elapsed = world.context.now.since(BEGIN);
        if elapsed > LONGEST {
            return Err(format!("only {} of {} jobs have ended after {LONGEST:?}", ends.count, jobs.len()));
        }
        let seen = world.watched.iter_mut().flat_map(|watched| watched.drain(..));
        for (host, observation) in seen.filter(|(host, _)| *host < size.masters) {
            messages += u32::from(is_about_lending(&observation, size.masters));
            if is_result(host, &observation) {
                ends.add(elapsed);
            }
        }
    }

    let ideal = workload::in_one_pool(&jobs, size.all_slots());
    let submissions: Duration = jobs.iter().map(|job| job.comes).sum();
    let first = jobs.first().map_or(Duration::ZERO, |job| job.comes);
    Ok(Figures {
        jobs: jobs.len(),
        last_ratio: (ends.last - first).div_duration_f64(ideal.last - first),
        mean_ratio: (ends.sum - submissions).div_duration_f64(ideal.sum - submissions),
        messages_per_job: f64::from(messages) / jobs.len() as f64,
    })
}

/// Three charts over the number of masters, as SVG. Each row has that number and the figures of [`Workload::ALL`], and
/// the rows are in ascending order.
pub fn plot(rows: &[(usize, Vec<Figures>)]) -> String {
    let chart = |title, range, value: fn(&Figures) -> f64| {
        let values = |nth: usize| rows.iter().map(|(_, figures)| value(&figures[nth])).collect();
        let lines = Workload::ALL.into_iter().enumerate().map(|(nth, workload)| (workload.name(), values(nth)));
        Chart { title, range, lines: lines.collect() }
    };
    let charts = [
        chart("Time until the last result / ideal", (1.0, 1.2), |it| it.last_ratio),
        chart("Mean time of a job / ideal", (1.0, 1.2), |it| it.mean_ratio),
        chart("Messages between masters per job", (0.0, 2.0), |it| it.messages_per_job),
    ];
    let masters: Vec<usize> = rows.iter().map(|(masters, _)| *masters).collect();
    plot::draw("Simulated lending by the number of masters", ("masters", &masters), &charts)
}
