//! Measures how well many masters share their slots: `mutirao tool simulate --lending`.
//!
//! The masters and workers are complete nodes with default settings, and no faults are injected. Jobs arrive according
//! to an [`ArrivalPattern`], and the result is compared with an *ideal pool*: a single queue for all slots, with no
//! overhead. A message takes 0.2 to 1 ms, and a write up to 2 ms. CPU and bandwidth are unlimited.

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
pub(super) use submitter::WorkloadSubmitter;
pub use workload::ArrivalPattern;
pub(super) use workload::WorkloadJob;

use super::host::NodeObservation;
use super::jobs::JobPlan;
use super::loans::LoanPlan;
use super::network::HostId;
use super::plan::{FaultPlan, Plan, SimProgram};
use super::plot::{self, Chart};
use super::rng::SimRng;
use super::slots::SlotPlan;
use super::world::World;
use super::{Kind, ScenarioError};

/// When the workload starts. The cluster has formed by then.
pub(super) const WORKLOAD_START: Time = Time::from_micros(20_000_000);

/// All jobs must finish within this time after the workload begins.
const MAX_RUN_TIME: Duration = Duration::from_secs(600);

/// Messages are counted for this long after the last job finishes, to include the acknowledgements of results.
const TRAILING_TIME: Duration = Duration::from_secs(5);

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    /// The number of masters, 1 to 1000.
    pub masters: usize,
    /// Workers per master, 1 to 50.
    pub workers: usize,
    /// Slots per worker, at least 1.
    pub slots: u32,
}

impl ClusterSize {
    pub fn total_slots(self) -> usize {
        self.masters * self.workers * self.slots as usize
    }
}

/// How well a cluster performed on a workload.
#[derive(Clone, Copy, Debug)]
pub struct LendingMeasurement {
    pub jobs: usize,
    /// The time until the last result, divided by that of the ideal pool.
    pub last_ratio: f64,
    /// The mean time from the submission of a job to its result, divided by that of the ideal pool.
    pub mean_ratio: f64,
    /// Slot and loan messages between masters, per job. Heartbeats and gossip are not counted.
    pub messages_per_job: f64,
}

/// The completion times of jobs, measured from [`WORKLOAD_START`].
#[derive(Default)]
struct CompletionTimes {
    count: usize,
    sum: Duration,
    last: Duration,
}

impl CompletionTimes {
    fn add(&mut self, end: Duration) {
        self.count += 1;
        self.sum += end;
        self.last = self.last.max(end);
    }
}

/// The id of a master. Its first eight characters are unique, because job ids use them as a prefix.
pub(super) fn master_id(host: HostId) -> String {
    format!("lab-{host:04}")
}

pub(super) fn plan(size: ClusterSize, jobs: Arc<[WorkloadJob]>, seed: u64) -> Plan {
    // Each master connects to the first one, and learns of the others by gossip.
    let mut programs = vec![SimProgram::Master { peers: Vec::new() }];
    programs.resize(size.masters, SimProgram::Master { peers: vec![0] });
    for home in 0..size.masters {
        let worker = SimProgram::Worker { home, masters: vec![home], slots: size.slots, relief: false };
        programs.extend(vec![worker; size.workers]);
    }
    let count = jobs.len();
    programs.push(SimProgram::Submitter(jobs));
    let Config { interval, timeout, .. } = Config::default();
    Plan {
        kind: Kind::Loans,
        is_benchmark: true,
        slots: SlotPlan::all_lending(&programs),
        programs,
        masters: size.masters,
        interval,
        timeout,
        delay_min: Duration::from_micros(200),
        delay_max: Duration::from_millis(1),
        sync_time: Duration::from_millis(2),
        skew: 0,
        loss: 0,
        doubled: 0,
        has_udp: true,
        faults: FaultPlan::Nothing,
        safety: MAX_RUN_TIME * 2,
        jobs: JobPlan { count, ..JobPlan::default() },
        loans: Some(LoanPlan::with_timeout(timeout)),
        ..Plan::draw(seed)
    }
}

/// Whether the observation shows `master` receiving the result of one of its own jobs.
pub(super) fn is_result(master: HostId, observation: &NodeObservation) -> bool {
    match observation {
        NodeObservation::Received { body: Body::WorkerStatus(status), .. } => {
            status.ok && status.attempt.as_ref().is_some_and(|it| it.job_id.as_str().starts_with(&master_id(master)))
        }
        _ => matches!(observation.slots_received(), Some((_, SlotMessage::Ended(ended))) if ended.result.is_some()),
    }
}

/// Whether the observation is a slot or loan message sent to a master. `masters` is the number of masters.
fn is_about_lending(observation: &NodeObservation, masters: usize) -> bool {
    use Body::{LoanAnswer, LoanRequest, Release, ReleaseAnswer, Returned, Slots};
    let NodeObservation::Sent { to, body, .. } = observation else { return false };
    *to < masters
        && matches!(body, Slots(_) | LoanRequest(_) | LoanAnswer(_) | Release(_) | ReleaseAnswer(_) | Returned(_))
}

/// Runs a workload. The same seed gives the same figures.
///
/// # Errors
/// Fails if the cluster does not form, or its jobs do not finish in time.
pub fn measure(size: ClusterSize, workload: ArrivalPattern, seed: u64) -> Result<LendingMeasurement, ScenarioError> {
    let jobs: Arc<[WorkloadJob]> = workload.jobs(size, &mut SimRng::new(seed)).into();
    let mut world = World::new(plan(size, jobs.clone(), seed));
    world.begin();
    while world.context.now < WORKLOAD_START - submitter::CONNECT_LEAD_TIME {
        world.step()?;
    }
    let knows_all =
        |host: HostId| world.machines[host].node().is_some_and(|it| it.count_members(State::Alive) == size.masters);
    if let Some(host) = (0..size.masters).find(|host| !knows_all(*host)) {
        return Err(format!("master {host} does not know all others when the jobs begin").into());
    }

    let mut ends = CompletionTimes::default();
    let mut messages = 0_u32;
    world.observed = Some(Vec::new());
    while ends.count < jobs.len() || world.context.now < WORKLOAD_START + ends.last + TRAILING_TIME {
        world.step()?;
        let elapsed = world.context.now.since(WORKLOAD_START);
        if elapsed > MAX_RUN_TIME {
            return Err(format!("only {} of {} jobs have ended after {MAX_RUN_TIME:?}", ends.count, jobs.len()).into());
        }
        let seen = world.observed.iter_mut().flat_map(|watched| watched.drain(..));
        for (host, observation) in seen.filter(|(host, _)| *host < size.masters) {
            messages += u32::from(is_about_lending(&observation, size.masters));
            if is_result(host, &observation) {
                ends.add(elapsed);
            }
        }
    }

    let ideal = workload::ideal_completion_times(&jobs, size.total_slots());
    let submissions: Duration = jobs.iter().map(|job| job.submitted_at).sum();
    let first = jobs.first().map_or(Duration::ZERO, |job| job.submitted_at);
    Ok(LendingMeasurement {
        jobs: jobs.len(),
        last_ratio: (ends.last - first).div_duration_f64(ideal.last - first),
        mean_ratio: (ends.sum - submissions).div_duration_f64(ideal.sum - submissions),
        messages_per_job: f64::from(messages) / jobs.len() as f64,
    })
}

/// Renders three SVG charts against the number of masters. Each row holds that number and one measurement per entry of
/// [`ArrivalPattern::ALL`]. Rows must be in ascending order.
pub fn plot(rows: &[(usize, Vec<LendingMeasurement>)]) -> String {
    let chart = |title, range, value: fn(&LendingMeasurement) -> f64| {
        let values = |nth: usize| rows.iter().map(|(_, figures)| value(&figures[nth])).collect();
        let lines = ArrivalPattern::ALL.into_iter().enumerate().map(|(nth, workload)| (workload.name(), values(nth)));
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
