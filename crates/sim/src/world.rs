//! The simulation's event loop. It delivers events to machines, carries out their I/O requests, and runs the oracles.

use std::time::Duration;

use mutirao_core::Input;
use mutirao_state_machine::processes::ProcessEvent;
use mutirao_state_machine::{Output, Run, RunId};
use mutirao_wire::time::Time;

use super::context::{InvariantResult, SimContext};
use super::disk::{DiskLog, DiskWrite};
use super::gpus::SimCheckpoints;
use super::host::{NodeObservation, TARGET};
use super::machine::{MachineEvent, MachineProcess, SimMachine};
use super::network::{HostId, NetworkEvent, NetworkStep};
use super::oracle::{Coverage, Oracle, WorldView};
use super::plan::Plan;
use super::{Failure, Kind, Planted, Report};

/// The wall-clock time at which every world starts.
pub(super) const WALL_CLOCK_START: Duration = Duration::from_secs(1_800_000_000);

/// The maximum number of steps at the same instant. Exceeding it means that a process is spinning.
const MAX_STEPS_PER_INSTANT: u64 = 100_000;

/// A scheduled step of the simulation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum SimStep {
    /// A scheduled network step.
    Network(NetworkStep),
    /// A program's deadline is reached.
    Tick { host: HostId },
    /// A paused node resumes.
    Resume { host: HostId },
    /// A machine starts, unless it is already running.
    Start { host: HostId },
    /// A disk has finished syncing a batch of writes.
    Synced { host: HostId, incarnation: u64, log: DiskLog },
    /// A write of the 2026/2 loan state completes.
    CourseStateStored { host: HostId, incarnation: u64 },
    /// A job run finishes on a worker.
    RunFinished { host: HostId, incarnation: u64, run: RunId },
    /// An event from an app process. Without an event, checks whether the process has exited.
    Process { host: HostId, incarnation: u64, process: u64, event: Option<ProcessEvent> },
    /// A random fault happens.
    Fault,
    /// A fault hits one of two masters that exchange jobs, or the network between them.
    TargetedFault { host: HostId, other: HostId },
    /// All network partitions heal. `length` is the duration of the longest.
    Heal { length: Duration },
    /// A data directory is lost, after a time without faults.
    LoseDisk { host: HostId, down: Duration },
    /// Fault injection stops.
    EndFaults,
    /// Runs the oracles' periodic checks. After the faults, also checks whether the cluster has recovered.
    PeriodicCheck,
}

/// One simulated cluster: its machines and their environment.
pub(super) struct World {
    pub(super) context: SimContext,
    pub(super) machines: Vec<SimMachine>,
    /// If set, collects all node observations for a scripted scenario.
    pub(super) observed: Option<Vec<(HostId, NodeObservation)>>,
    /// Collects the commands to start and stop runs, for a driver that simulates the executors itself.
    pub(super) run_commands: Option<Vec<(HostId, Output)>>,
    pub(super) checkpoints: SimCheckpoints,
    done: bool,
}

impl World {
    pub(super) fn new(plan: Plan) -> World {
        let mut context = SimContext::new(plan);
        let SimContext { plan, rng, .. } = &mut context;
        let machines = (0..plan.programs.len()).map(|host| SimMachine::new(host, plan, rng)).collect();
        World {
            context,
            machines,
            observed: None,
            run_commands: None,
            checkpoints: SimCheckpoints::default(),
            done: false,
        }
    }

    /// Schedules the machine starts, the faults and the first periodic check.
    pub(super) fn begin(&mut self) {
        let latest = self.context.plan.interval * 3;
        for host in 0..self.machines.len() {
            let at = self.context.rng.duration(Duration::ZERO, latest);
            self.context.schedule_at(Time::ZERO + at, SimStep::Start { host });
        }
        self.schedule_faults();
        self.context.schedule_at(Time::ZERO, SimStep::PeriodicCheck);
    }

    /// Runs the simulation to completion.
    pub(super) fn run(mut self) -> Result<Report, Failure> {
        let report = self.run_to_end();
        log::debug!(target: TARGET, "{:?}", self.coverage());
        report
    }

    /// How often this world has reached the situations that its oracles count.
    pub(super) fn coverage(&mut self) -> Coverage {
        let mut total = Coverage::default();
        self.context.oracles.all().for_each(|oracle| oracle.add_coverage(&mut total));
        total
    }

    /// Like [`World::run`], but keeps the world.
    pub(super) fn run_to_end(&mut self) -> Result<Report, Failure> {
        let kind = self.context.plan.kind;
        let seed = self.context.plan.seed;
        self.begin();
        let mut before = Time::ZERO;
        let mut steps_this_instant = 0;
        while !self.done
            && let Some(step) = self.context.next_step()
        {
            let now = self.context.now;
            steps_this_instant = if now == before { steps_this_instant + 1 } else { 0 };
            before = now;
            self.context.tally.steps += 1;
            let result = match steps_this_instant {
                MAX_STEPS_PER_INSTANT.. => Err(format!("too many steps at the same time, now {step:?}")),
                _ => self.execute(step),
            };
            let step = self.context.tally.steps;
            result.map_err(|what| Failure { kind, seed, step, at_us: now.as_micros(), what })?;
        }
        let mut stats = self.context.tally;
        stats.runs = 1;
        self.context.oracles.all().for_each(|oracle| oracle.add_stats(&mut stats));
        Ok(Report { kind, seed, tally: stats, trace: self.context.trace() })
    }

    /// Executes the next step. The schedule is never empty before the simulation has finished.
    pub(super) fn step(&mut self) -> InvariantResult {
        let step = self.context.next_step().ok_or("nothing is left to happen")?;
        self.execute(step)
    }

    pub(super) fn execute(&mut self, step: SimStep) -> InvariantResult {
        let SimContext { now, network, .. } = &mut self.context;
        match step {
            SimStep::Network(transit) => match network.step(transit, *now) {
                Some((host, arrival)) => self.deliver(host, MachineEvent::Arrival(arrival)),
                None => Ok(()),
            },
            SimStep::Tick { host } => {
                if self.machines[host].next_tick != *now {
                    return Ok(());
                }
                self.machines[host].next_tick = Time::FAR;
                self.deliver(host, MachineEvent::Tick)
            }
            SimStep::Resume { host } => self.resume(host),
            SimStep::Start { host } => self.start(host),
            SimStep::Synced { host, incarnation, log } => self.on_synced(host, incarnation, log),
            SimStep::CourseStateStored { host, incarnation } => self.on_course_state_stored(host, incarnation),
            SimStep::RunFinished { host, incarnation, run } => self.on_run_finished(host, incarnation, run),
            SimStep::Process { host, incarnation, process, event } => {
                self.process_step(host, (incarnation, process), event)
            }
            SimStep::Fault => self.inject_fault(),
            SimStep::TargetedFault { host, other } => self.inject_targeted_fault(host, other),
            SimStep::Heal { length } => {
                self.heal(length);
                Ok(())
            }
            SimStep::LoseDisk { host, down } => self.lose_state(host, down),
            SimStep::EndFaults => self.end_faults(),
            SimStep::PeriodicCheck => self.check_periodically(),
        }
    }

    /// Returns all oracles together with their view of the world.
    fn oracles(&mut self) -> (impl Iterator<Item = &mut dyn Oracle>, WorldView<'_>) {
        let SimContext { plan, now, faults_stopped_at, tally: stats, oracles, .. } = &mut self.context;
        (
            oracles.all(),
            WorldView {
                plan,
                machines: &self.machines,
                now: *now,
                faults_stopped_at: *faults_stopped_at,
                faults: stats.faults,
            },
        )
    }

    /// Delivers an event to a machine's program. Events for a paused node are queued until it resumes.
    pub(super) fn deliver(&mut self, host: HostId, event: MachineEvent) -> InvariantResult {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let wall = machine.wall(context.now);
        match (&mut machine.process, event) {
            (MachineProcess::Down, _) | (MachineProcess::Node { paused: Some(_), .. }, MachineEvent::Tick) => {}
            (MachineProcess::Node { paused: Some(_), inbox, .. }, event) => inbox.push_back(event),
            (MachineProcess::Node { it, .. }, event) => {
                it.handle_input(Input::WallClock(wall), context);
                let has_connected = matches!(event, MachineEvent::Arrival(NetworkEvent::Connected { .. }));
                match event {
                    MachineEvent::Arrival(arrival) => it.on_arrival(arrival, context),
                    MachineEvent::Input(input) => {
                        it.handle_input(input, context);
                        it.settle(context);
                    }
                    MachineEvent::Tick => it.tick(context),
                }
                let forgets = has_connected && context.plan.injected == Planted::WorkerForgets;
                // Inject `WorkerForgets` on only half of the new connections. Otherwise the worker would never stay
                // connected long enough to start a job beside the forgotten ones, which is the violation that the
                // oracle must detect.
                if forgets && machine.executor.active_attempts().next().is_some() && context.rng.chance(50) {
                    // Deliberate fault: the worker loses its state while its jobs keep running.
                    context.network.host_down(host, context.now);
                    context.network.host_up(host);
                    let first = machine.start(host, context)?;
                    return self.deliver(host, first);
                }
            }
            (MachineProcess::Actor(it), MachineEvent::Arrival(arrival)) => it.on_arrival(arrival, context)?,
            (MachineProcess::Actor(it), MachineEvent::Tick) => it.tick(context)?,
            (MachineProcess::Actor(_), MachineEvent::Input(_)) => {}
        }
        self.settle(host)
    }

    /// Schedules a machine's next tick. For a node, also runs the oracles and carries out its pending requests.
    pub(super) fn settle(&mut self, host: HostId) -> InvariantResult {
        let machine = &mut self.machines[host];
        let due = match &machine.process {
            MachineProcess::Down | MachineProcess::Node { paused: Some(_), .. } => return Ok(()),
            MachineProcess::Actor(it) => it.deadline(),
            MachineProcess::Node { it, .. } => it.deadline().map(|due| machine.clock.to_sim_time(due)),
        };
        let due = due.map_or(Time::FAR, |due| due.max(self.context.now));
        if std::mem::replace(&mut machine.next_tick, due) != due && due < Time::FAR {
            self.context.schedule_at(due, SimStep::Tick { host });
        }
        let MachineProcess::Node { it, .. } = &mut machine.process else { return Ok(()) };
        it.check()?;
        let requests = std::mem::take(&mut it.requests);
        let observations = std::mem::take(&mut it.observations);
        let stopped = it.stopped;
        // Carry out app process commands before running the oracles, so that they see a process as soon as it is
        // started.
        let (commands, requests): (Vec<_>, Vec<_>) =
            requests.into_iter().partition(|request| matches!(request, Output::Process(..)));
        commands.into_iter().try_for_each(|command| self.perform(host, command))?;
        let (mut oracles, world) = self.oracles();
        oracles.try_for_each(|oracle| oracle.check_step(host, &observations, &world))?;
        drop(oracles);
        self.schedule_targeted_fault(host, &observations);
        if let Some(observed) = &mut self.observed {
            observed.extend(observations.into_iter().map(|it| (host, it)));
        }
        requests.into_iter().try_for_each(|request| self.perform(host, request))?;
        if stopped { self.shut_down(host) } else { Ok(()) }
    }

    /// Carries out a node's request to its disk or executor.
    fn perform(&mut self, host: HostId, request: Output) -> InvariantResult {
        self.context.add_to_trace(&request);
        if let (Some(commands), Output::Start(_) | Output::StopRun { .. }) = (&mut self.run_commands, &request) {
            commands.push((host, request));
            return Ok(());
        }
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        match request {
            Output::Write { write, .. } if context.plan.jobs.count == 0 => {
                Err(format!("master {host} has no jobs, but requests {write:?}"))
            }
            Output::Write { seq, write } => self.write(host, DiskWrite::Job(seq, *write)),
            Output::WriteGroup { seq, write } => self.write(host, DiskWrite::Group(seq, write)),
            Output::Start(run) => self.start_run(host, &run),
            Output::StopRun { run } => {
                if let Some(attempt) = machine.executor.attempt(run) {
                    context.oracles.jobs.attempts.record_dropped(attempt, host);
                }
                if let Some(duration) = machine.executor.stop(run, &mut context.rng) {
                    context.schedule_at(
                        context.now + duration,
                        SimStep::RunFinished { host, incarnation: machine.incarnation, run },
                    );
                }
                Ok(())
            }
            // Simulated nodes have no supervisor, and simulated runs print nothing.
            Output::Report(_) | Output::Taken { .. } => Ok(()),
            Output::Process(process, command) => self.handle_process_command(host, process, command),
            Output::StoreValues(batch) => {
                let wall = machine.wall(context.now);
                let local = machine.clock.at(context.now);
                self.write(host, DiskWrite::Values(batch.iter().map(|record| (wall, record.entry(local))).collect()))
            }
            Output::StoreCourseState(state) => {
                machine.pending_course_state = Some(*state);
                let done = context.random_time(0, 300);
                context.schedule_at(done, SimStep::CourseStateStored { host, incarnation: machine.incarnation });
                Ok(())
            }
            Output::StoreCredit(_) => {
                machine.guests = machine.node().map(|node| node.guests_to_persist());
                Ok(())
            }
            Output::CaughtUp => {
                machine.restore_history.is_catching_up = false;
                Ok(())
            }
            Output::ArchiveGroup => self.archive_group(host),
            Output::StoreExpectedMasters(occupants) if context.plan.is_exercise => {
                machine.expected_masters = occupants;
                Ok(())
            }
            // Simulations other than classroom exercises need not persist which master is expected at each address,
            // because in them an address is never reused by another cluster.
            Output::StoreExpectedMasters(_) => Ok(()),
            // A checkpoint implies a file set.
            Output::ReleaseFiles(_) if context.plan.gpus.is_some() => Ok(()),
            other => Err(format!("host {host} requests {other:?}, but simulated jobs have no files")),
        }
    }

    fn start_run(&mut self, host: HostId, run: &Run) -> InvariantResult {
        let (mut oracles, world) = self.oracles();
        oracles.try_for_each(|oracle| oracle.check_run_start(host, run, &world))?;
        drop(oracles);
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let computed = context.oracles.jobs.new_result(run.params.value()["USER"].as_str().unwrap_or_default());
        let duration = machine.executor.start(run, computed, &context.plan.jobs, &mut context.rng);
        let step = SimStep::RunFinished { host, incarnation: machine.incarnation, run: run.run };
        let end = context.now + self.remaining_time(host, run, duration);
        self.context.schedule_at(end, step);
        Ok(())
    }

    fn on_run_finished(&mut self, host: HostId, incarnation: u64, run: RunId) -> InvariantResult {
        if self.machines[host].incarnation != incarnation {
            return Ok(());
        }
        self.save_checkpoint(host, run)?;
        let Some((outcome, computed)) = self.machines[host].executor.finish(run) else { return Ok(()) };
        // Deliberate fault: sometimes leave the result unrecorded, so that it looks fabricated.
        if self.context.plan.injected != Planted::MadeUpResults || !self.context.rng.chance(10) {
            self.context.oracles.jobs.record_result(computed, false);
        }
        self.deliver(host, MachineEvent::Input(Input::Finished { run, outcome }))
    }

    fn write(&mut self, host: HostId, write: DiskWrite) -> InvariantResult {
        let log = write.log();
        let disk = &mut self.machines[host].disk;
        disk.enqueue(write);
        let early_ack = if self.context.plan.injected.acks_early(log) { disk.ack_without_sync(log) } else { None };
        early_ack.map_or(Ok(()), |early_ack| self.deliver(host, MachineEvent::Input(early_ack)))?;
        self.sync(host, log);
        Ok(())
    }

    /// Starts writing the next batch of one of a disk's logs.
    fn sync(&mut self, host: HostId, log: DiskLog) {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        if let Some(duration) = machine.disk.begin_batch(log, context.plan.sync_time, context.now, &mut context.rng) {
            context
                .schedule_at(context.now + duration, SimStep::Synced { host, incarnation: machine.incarnation, log });
        }
    }

    fn on_synced(&mut self, host: HostId, incarnation: u64, log: DiskLog) -> InvariantResult {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        if machine.incarnation != incarnation || machine.is_down() {
            return Ok(());
        }
        let (reports, failed) = machine.disk.finish_batch(log, context.now, &mut context.rng)?;
        context.tally.failed_writes += u64::from(failed);
        self.sync(host, log);
        // A disk that acknowledges too early has already reported this batch.
        let acks_early = self.context.plan.injected.acks_early(log);
        reports
            .into_iter()
            .filter(|_| !acks_early)
            .try_for_each(|reports| self.deliver(host, MachineEvent::Input(reports)))
    }

    fn on_course_state_stored(&mut self, host: HostId, incarnation: u64) -> InvariantResult {
        let machine = &mut self.machines[host];
        let Some(state) = machine.pending_course_state.take_if(|_| machine.incarnation == incarnation) else {
            return Ok(());
        };
        if self.context.faults_stopped_at.is_none() && self.context.rng.chance(5) {
            self.context.tally.failed_writes += 1;
            return self
                .deliver(host, MachineEvent::Input(Input::CourseStateStored(Err("the disk is full".to_owned()))));
        }
        machine.course_state = state;
        self.deliver(host, MachineEvent::Input(Input::CourseStateStored(Ok(()))))
    }

    fn start(&mut self, host: HostId) -> InvariantResult {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let early = context.plan.is_relief(host) && context.faults_stopped_at.is_none();
        if !machine.is_down() || early || machine.stays_down {
            return Ok(());
        }
        context.network.host_up(host);
        machine.incarnation += 1;
        machine.next_tick = Time::FAR;
        let first = machine.start(host, context)?;
        let (oracles, world) = self.oracles();
        oracles.for_each(|oracle| oracle.on_node_started(host, &world));
        self.deliver(host, first)?;
        self.measure_gpus(host)
    }

    fn resume(&mut self, host: HostId) -> InvariantResult {
        let machine = &mut self.machines[host];
        let MachineProcess::Node { paused, inbox, .. } = &mut machine.process else { return Ok(()) };
        let Some(since) = paused.take() else { return Ok(()) };
        let inbox = std::mem::take(inbox);
        let pause = machine.clock.at(self.context.now).since(machine.clock.at(since));
        self.context.oracles.all().for_each(|oracle| oracle.on_node_resumed(host, pause));
        // Deliver the queued events before the tick, as a real node reads its sockets before its timers fire.
        inbox.into_iter().try_for_each(|event| self.deliver(host, event))?;
        self.deliver(host, MachineEvent::Tick)
    }

    fn check_periodically(&mut self) -> InvariantResult {
        (0..self.machines.len()).try_for_each(|host| self.measure_gpus(host))?;
        self.store_usage();
        let mut missing = Vec::new();
        for (host, machine) in self.machines.iter().enumerate().filter(|_| self.context.faults_stopped_at.is_some()) {
            if let MachineProcess::Actor(it) = &machine.process {
                missing.extend(it.waiting_for().map(|what| format!("client {host} is waiting: {what}")));
            }
        }
        let (oracles, world) = self.oracles();
        for oracle in oracles {
            missing.extend(oracle.check_periodically(&world)?);
        }
        let context = &mut self.context;
        let since = context.faults_stopped_at.map(|faults_stopped_at| context.now.since(faults_stopped_at));
        match since {
            Some(since) if missing.is_empty() => {
                self.done = true;
                if context.plan.kind == Kind::Group {
                    context.tally.healed_ms = since.as_millis() as u64;
                }
            }
            Some(since) if since > context.plan.recovery => {
                let missing = missing.join("; ");
                return Err(format!("not ended, not recovered {since:?} after the last fault: {missing}"));
            }
            _ => context.schedule_at(context.now + context.plan.interval, SimStep::PeriodicCheck),
        }
        Ok(())
    }
}
