//! One run of a [`BorrowingCase`]. It simulates the client, the commands and the file transfers, in place of `runtime`.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_core::{FileEvent, Input};
use mutirao_state_machine::refusals::DISK_IS_FULL;
use mutirao_state_machine::{LinkId, Outcome, Output, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{FETCHED, FETCHING};
use mutirao_wire::slots::{FILES_OUT_OF_REACH, ISOLATED_METHOD, SlotMessage};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Attempt, AttemptProgress, Body, JobStatus, Json, decode};
use serde_json::json;

use super::{BorrowingCase, LenderDefect, LenderOutage, SECOND};
use crate::context::InvariantResult;
use crate::host::{NodeObservation, address};
use crate::machine::MachineEvent;
use crate::network::HostId;
use crate::plan::SimProgram;
use crate::scale::{self, WORKLOAD_START};
use crate::world::{SimStep, World};

const HOME: HostId = 0;

/// How often a worker reports that it is still fetching a job's inputs. The first report comes after two intervals.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Identifies a run by its worker, that worker's start count (incarnation) and the run id.
type RunKey = (HostId, u64, RunId);

enum TrialEvent {
    Outage(HostId, LenderOutage),
    Heal(Duration),
    PollInputs(RunKey),
    Fetched(RunKey),
    End(RunKey, Outcome),
    /// A command fails without a result.
    Fails(RunKey, Cause, &'static str),
}

struct SimCommand {
    attempt: Attempt,
    duration: Duration,
    has_started: bool,
    was_reported: bool,
    /// When the attempt was assigned, if it is speculative.
    speculative_since: Option<Time>,
}

#[derive(Debug, Default)]
pub(super) struct TrialStats {
    /// The duration of the batch, in simulated time.
    pub(super) makespan: Duration,
    /// The number of commands started on workers that can run them, excluding speculative attempts.
    pub(super) starts: usize,
    /// The total slot time used by speculative attempts.
    pub(super) speculated: Duration,
    /// When an outage last hit a guest job that the borrower had to assume was started, and so could not rerun at once.
    /// Measured from the start of the workload.
    pub(super) interrupted: Option<Duration>,
}

pub(super) struct BorrowingTrial<'a> {
    case: &'a BorrowingCase,
    world: World,
    scheduled: BTreeMap<Time, Vec<TrialEvent>>,
    commands: BTreeMap<RunKey, SimCommand>,
    /// The lender of each guest job, and whether the borrower knows that the job is still fetching its inputs.
    guests: BTreeMap<Attempt, (HostId, bool)>,
    /// For each master, the time until which it cannot reach the borrower.
    unreachable_until: Vec<Time>,
    stats: TrialStats,
}

impl BorrowingTrial<'_> {
    /// Runs the batch. Fails unless all jobs succeed.
    pub(super) fn run(case: &BorrowingCase, is_local: bool) -> Result<TrialStats, String> {
        let mut plan = scale::plan(case.size, [].into(), case.seed);
        plan.jobs.count = case.jobs.len();
        plan.slots.services = plan.slots.lendable.iter().map(|worker| (*worker, vec!["shell"])).collect();
        if case.is_isolated {
            plan.programs[..case.size.masters].fill(SimProgram::Master { peers: Vec::new() });
            plan.slots.outsider = Some(HOME);
            plan.slots.isolates = true;
        }
        let mut world = World::new(plan);
        world.machines.iter_mut().for_each(|machine| machine.guests = Some(Vec::new()));
        world.begin();
        world.context.schedule_at(WORKLOAD_START, SimStep::Resume { host: HOME });
        while world.context.now < WORKLOAD_START {
            world.step()?;
        }
        world.run_commands = Some(Vec::new());
        world.observed = Some(Vec::new());
        let mut trial = BorrowingTrial {
            case,
            world,
            scheduled: BTreeMap::new(),
            commands: BTreeMap::new(),
            guests: BTreeMap::new(),
            unreachable_until: vec![Time::ZERO; case.size.masters],
            stats: TrialStats::default(),
        };
        for (at, master, outage) in case.outages.iter().filter(|_| !is_local) {
            trial.schedule(*at, TrialEvent::Outage(*master, *outage));
        }
        trial.submit(is_local)?;
        while trial.count(JobStatus::Ok) < case.jobs.len() as u64 {
            trial.step()?;
            trial.stats.makespan = trial.world.context.now.since(WORKLOAD_START);
            let failed = trial.count(JobStatus::Nok) + trial.count(JobStatus::Buried);
            if failed > 0 || trial.stats.makespan > SECOND * 600 {
                return Err(format!("{failed} jobs have failed, and the batch has not ended: {:?}", trial.stats));
            }
        }
        let unfinished = trial.commands.values().filter_map(|command| command.speculative_since);
        trial.stats.speculated += unfinished.map(|since| trial.world.context.now.since(since)).sum();
        Ok(trial.stats)
    }

    fn deliver(&mut self, host: HostId, input: Input) -> InvariantResult {
        self.world.deliver(host, MachineEvent::Input(input))
    }

    fn submit(&mut self, is_local: bool) -> InvariantResult {
        let link = LinkId(1 << 40);
        self.deliver(HOME, Input::LinkOpened { link, local: address(HOME), remote: address(HOME) })?;
        self.case.jobs.iter().try_for_each(|duration| {
            let params = json!({"MICROS": micros(*duration)});
            let mut line = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "LOCAL": is_local});
            if self.case.is_named {
                line["BATCH"] = "b".into();
            }
            self.deliver(HOME, Input::Message { link, message: decode(line.to_string().as_bytes()).unwrap() })
        })
    }

    fn count(&self, status: JobStatus) -> u64 {
        let home = &self.world.machines[HOME];
        let statistics = home.node().unwrap().statistics(home.clock.at(self.world.context.now));
        statistics.jobs.iter().map(|counts| counts.finished(status)).sum()
    }

    fn is_current(&self, attempt: &Attempt) -> bool {
        self.world.machines[HOME].node().unwrap().is_running(attempt)
    }

    fn owner_of(&self, host: HostId) -> HostId {
        if let SimProgram::Worker { home, .. } = self.world.context.plan.programs[host] { home } else { host }
    }

    fn schedule(&mut self, wait: Duration, event: TrialEvent) {
        let at = self.world.context.now + wait;
        self.scheduled.entry(at).or_default().push(event);
        // Schedule a no-op, so that the simulation has a step at exactly that time. `Resume` does nothing, because no
        // node is paused.
        self.world.context.schedule_at(at, SimStep::Resume { host: HOME });
    }

    fn step(&mut self) -> InvariantResult {
        self.world.step()?;
        let now = self.world.context.now;
        self.scheduled.remove(&now).into_iter().flatten().try_for_each(|event| self.handle_event(event))?;
        for (_, seen) in self.world.observed.replace(Vec::new()).into_iter().flatten().filter(|it| it.0 == HOME) {
            if let NodeObservation::Sent { to, body: Body::Slots(message), .. } = &seen
                && let SlotMessage::Run { order, .. } = &**message
            {
                self.guests.insert(order.attempt.clone(), (*to, false));
                if now < self.unreachable_until[*to] {
                    self.stats.interrupted = Some(now.since(WORKLOAD_START));
                }
            }
            if let Some((_, SlotMessage::Progress(progress))) = seen.slots_received() {
                self.guests.get_mut(&progress.attempt).unwrap().1 = progress.result.as_str() == FETCHING;
            }
        }
        for (worker, order) in self.world.run_commands.replace(Vec::new()).into_iter().flatten() {
            let incarnation = self.world.machines[worker].incarnation;
            if let Output::Start(run) = order {
                let duration = Duration::from_micros(run.params.value()["MICROS"].as_u64().unwrap());
                let speculative_since = (run.method.as_str() == ISOLATED_METHOD).then_some(now);
                let command = SimCommand {
                    attempt: run.attempt.unwrap(),
                    duration,
                    has_started: false,
                    was_reported: false,
                    speculative_since,
                };
                self.start((worker, incarnation, run.run), command);
            } else if let Output::StopRun { run } = order {
                self.schedule(
                    Duration::ZERO,
                    TrialEvent::End(
                        (worker, incarnation, run),
                        Outcome::Failed {
                            detail: "it was stopped".to_owned(),
                            result: None,
                            retry: true,
                            cause: Cause::Other,
                        },
                    ),
                );
            }
        }
        Ok(())
    }

    fn start(&mut self, key: RunKey, command: SimCommand) {
        self.commands.insert(key, command);
        match self.case.defects[self.owner_of(key.0)] {
            LenderDefect::None | LenderDefect::Slow(_) => self.schedule(Duration::ZERO, TrialEvent::Fetched(key)),
            LenderDefect::FullDisk => {
                self.schedule(SECOND / 100, TrialEvent::Fails(key, Cause::DiskFull, DISK_IS_FULL))
            }
            LenderDefect::LacksSoftware(code) => {
                let result = Some(Json::of(&json!({"EXIT": code, "STDERR": "no module named numpy"})));
                let outcome =
                    Outcome::Failed { detail: format!("exit code {code}"), result, retry: false, cause: Cause::Other };
                self.schedule(SECOND / 30, TrialEvent::End(key, outcome));
            }
            LenderDefect::SlowLink(duration) => {
                self.schedule(POLL_INTERVAL * 2, TrialEvent::PollInputs(key));
                self.schedule(duration, TrialEvent::Fetched(key));
            }
        }
    }

    fn report(&mut self, key: RunKey, text: &str) -> InvariantResult {
        let attempt = self.commands[&key].attempt.clone();
        self.deliver(key.0, Input::Progress(Box::new(AttemptProgress { attempt, result: Json::trusted(text) })))
    }

    fn handle_event(&mut self, event: TrialEvent) -> InvariantResult {
        match event {
            TrialEvent::Outage(master, outage) => self.inject_outage(master, outage)?,
            TrialEvent::Heal(length) => self.world.context.network.heal(length, self.world.context.now),
            TrialEvent::PollInputs(key) => {
                let Some(command) = self.commands.get_mut(&key).filter(|it| !it.has_started) else { return Ok(()) };
                command.was_reported = true;
                self.schedule(POLL_INTERVAL, TrialEvent::PollInputs(key));
                self.report(key, FETCHING)?;
            }
            TrialEvent::Fetched(key) => self.on_inputs_fetched(key)?,
            TrialEvent::Fails(key, ..) if !self.commands.contains_key(&key) => {}
            TrialEvent::Fails(key, cause, detail) => {
                self.handle_event(TrialEvent::End(
                    key,
                    Outcome::Failed { detail: detail.to_owned(), result: None, retry: true, cause },
                ))?;
            }
            TrialEvent::End(key, outcome) => {
                let Some(command) = self.commands.remove(&key) else { return Ok(()) };
                if let Some(since) = command.speculative_since {
                    self.stats.speculated += self.world.context.now.since(since);
                }
                self.deliver(key.0, Input::Finished { run: key.2, outcome })?;
            }
        }
        Ok(())
    }

    /// Starts a command whose inputs have arrived.
    fn on_inputs_fetched(&mut self, key: RunKey) -> InvariantResult {
        let Some(command) = self.commands.get_mut(&key) else { return Ok(()) };
        command.has_started = true;
        let duration = command.duration;
        let attempt = command.attempt.clone();
        if command.was_reported {
            if self.world.context.now < self.unreachable_until[self.owner_of(key.0)] || !self.is_current(&attempt) {
                return self.handle_event(TrialEvent::Fails(key, Cause::FilesOutOfReach, FILES_OUT_OF_REACH));
            }
            self.deliver(HOME, Input::Files(Box::new(attempt), FileEvent::RequestsStart))?;
            self.report(key, FETCHED)?;
        }
        self.stats.starts += usize::from(self.commands[&key].speculative_since.is_none());
        let factor = if let LenderDefect::Slow(factor) = self.case.defects[self.owner_of(key.0)] { factor } else { 1 };
        self.schedule(duration * factor, TrialEvent::End(key, Outcome::Ok(Json::of(&json!({"EXIT": 0})))));
        Ok(())
    }

    fn inject_outage(&mut self, master: HostId, outage: LenderOutage) -> InvariantResult {
        let now = self.world.context.now;
        if self.guests.iter().any(|(attempt, place)| *place == (master, false) && self.is_current(attempt)) {
            self.stats.interrupted = Some(now.since(WORKLOAD_START));
        }
        match outage {
            LenderOutage::DropsConnections => {
                let network = &mut self.world.context.network;
                network.conns_of(master).into_iter().for_each(|conn| network.break_connection(conn, now));
            }
            LenderOutage::Cut(length) => {
                self.unreachable_until[master] = now + length;
                self.world.cut_between(HOME, master, true);
                self.schedule(length, TrialEvent::Heal(length));
            }
            LenderOutage::Restarts => {
                self.unreachable_until[master] = now + SECOND * 2;
                self.world.request_stop(master)?;
                self.world.context.schedule_at(now + SECOND * 2, SimStep::Start { host: master });
            }
            LenderOutage::LosesPower(length) => {
                self.unreachable_until[master] = now + length;
                for host in Vec::from_iter((0..self.world.machines.len()).filter(|it| self.owner_of(*it) == master)) {
                    self.commands.retain(|key, _| key.0 != host);
                    self.world.crash(host, length)?;
                }
            }
        }
        Ok(())
    }
}
