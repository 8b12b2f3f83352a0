//! The event loop of a world: it lets machines act, carries out what they request, and shows them to the oracles.

use std::time::Duration;

use mutirao_core::{CoreInput, CoreOutput};
use mutirao_group::apps::ProcessNews;
use mutirao_state_machine::{Input, Output, Run, RunId};
use mutirao_wire::time::Time;

use super::context::{Check, Context};
use super::disk::{Log, Write};
use super::host::Observation;
use super::machine::{Event, Machine, Process};
use super::network::{Arrival, Host, Transit};
use super::oracle::{Oracle, View};
use super::plan::Plan;
use super::{Failure, Kind, Planted, Report};

/// What the wall clocks show when a world begins.
pub(super) const BEGIN: Duration = Duration::from_secs(1_800_000_000);

/// The highest number of steps at the same time. More means that a process always has something due.
const MOST_AT_ONCE: u64 = 100_000;

/// A scheduled step of the simulation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    /// Something happens in the network.
    Transit(Transit),
    /// The deadline of a program comes.
    Tick { host: Host },
    /// A paused node continues.
    Resume { host: Host },
    /// A machine is started, unless it runs.
    Start { host: Host },
    /// A disk has finished a batch.
    Synced { host: Host, life: u64, log: Log },
    /// A write of the book ends.
    BookStored { host: Host, life: u64 },
    /// A run ends.
    Ran { host: Host, life: u64, run: RunId },
    /// There is news of the process of an instance. Without any, it may end.
    Process { host: Host, life: u64, process: u64, news: Option<ProcessNews> },
    /// A random fault happens.
    Fault,
    /// A fault hits one of two masters that exchange jobs, or the way between them.
    Strike { host: Host, other: Host },
    /// All cuts end. The longest has lasted for `length`.
    Heal { length: Duration },
    /// A data directory is lost, after a time without faults.
    Lose { host: Host, down: Duration },
    /// The faults end.
    EndFaults,
    /// Lets the oracles look at all machines. After the faults, checks whether everything has recovered.
    Survey,
}

/// A world.
pub(super) struct World {
    pub(super) context: Context,
    pub(super) machines: Vec<Machine>,
    /// Collects the observations for a scenario.
    pub(super) watched: Option<Vec<(Host, Observation)>>,
    /// Collects the orders to start and stop runs, for a driver that plays the executors itself.
    pub(super) run_orders: Option<Vec<(Host, Output)>>,
    done: bool,
}

impl World {
    pub(super) fn new(plan: Plan) -> World {
        let mut context = Context::new(plan);
        let Context { plan, dice, .. } = &mut context;
        let machines = (0..plan.programs.len()).map(|host| Machine::new(host, plan, dice)).collect();
        World { context, machines, watched: None, run_orders: None, done: false }
    }

    /// Schedules the first steps.
    pub(super) fn begin(&mut self) {
        let latest = self.context.plan.interval * 3;
        for host in 0..self.machines.len() {
            let at = self.context.dice.duration(Duration::ZERO, latest);
            self.context.at(Time::ZERO + at, Step::Start { host });
        }
        self.schedule_faults();
        self.context.at(Time::ZERO, Step::Survey);
    }

    /// Runs the world to its end.
    pub(super) fn run(mut self) -> Result<Report, Failure> {
        let kind = self.context.plan.kind;
        let seed = self.context.plan.seed;
        self.begin();
        let mut before = Time::ZERO;
        let mut at_once = 0;
        while !self.done
            && let Some(step) = self.context.next_step()
        {
            let now = self.context.now;
            at_once = if now == before { at_once + 1 } else { 0 };
            before = now;
            self.context.tally.steps += 1;
            let happened = match at_once {
                MOST_AT_ONCE.. => Err(format!("too many steps at the same time, now {step:?}")),
                _ => self.execute(step),
            };
            let step = self.context.tally.steps;
            happened.map_err(|what| Failure { kind, seed, step, at_us: now.as_micros(), what })?;
        }
        let mut tally = self.context.tally;
        tally.runs = 1;
        self.context.oracles.all().for_each(|oracle| oracle.count(&mut tally));
        Ok(Report { kind, seed, tally, trace: self.context.trace() })
    }

    /// Takes the next step. There always is one until the world has ended.
    pub(super) fn step(&mut self) -> Check {
        let step = self.context.next_step().ok_or("nothing is left to happen")?;
        self.execute(step)
    }

    pub(super) fn execute(&mut self, step: Step) -> Check {
        let Context { now, network, .. } = &mut self.context;
        match step {
            Step::Transit(transit) => match network.step(transit, *now) {
                Some((host, arrival)) => self.tell(host, Event::Arrival(arrival)),
                None => Ok(()),
            },
            Step::Tick { host } => {
                if self.machines[host].armed != *now {
                    return Ok(());
                }
                self.machines[host].armed = Time::FAR;
                self.tell(host, Event::Tick)
            }
            Step::Resume { host } => self.resume(host),
            Step::Start { host } => self.start(host),
            Step::Synced { host, life, log } => self.synced(host, life, log),
            Step::BookStored { host, life } => self.book_stored(host, life),
            Step::Ran { host, life, run } => self.ran(host, life, run),
            Step::Process { host, life, process, news } => self.process_step(host, (life, process), news),
            Step::Fault => self.fault(),
            Step::Strike { host, other } => self.strike(host, other),
            Step::Heal { length } => {
                self.heal(length);
                Ok(())
            }
            Step::Lose { host, down } => self.lose_state(host, down),
            Step::EndFaults => self.end_faults(),
            Step::Survey => self.survey(),
        }
    }

    /// All oracles, and what they see.
    fn oracles(&mut self) -> (impl Iterator<Item = &mut dyn Oracle>, View<'_>) {
        let Context { plan, now, calm, tally, oracles, .. } = &mut self.context;
        (oracles.all(), View { plan, machines: &self.machines, now: *now, calm: *calm, faults: tally.faults })
    }

    /// Passes an event to the program of a machine. A paused node gets it later.
    pub(super) fn tell(&mut self, host: Host, event: Event) -> Check {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let wall = machine.wall(context.now);
        match (&mut machine.process, event) {
            (Process::Down, _) | (Process::Node { paused: Some(_), .. }, Event::Tick) => {}
            (Process::Node { paused: Some(_), inbox, .. }, event) => inbox.push_back(event),
            (Process::Node { it, .. }, event) => {
                it.give(CoreInput::WallClock(wall), context);
                let calls = matches!(event, Event::Arrival(Arrival::Connected { .. }));
                match event {
                    Event::Arrival(arrival) => it.arrival(arrival, context),
                    Event::Told(input) => {
                        it.give(input, context);
                        it.settle(context);
                    }
                    Event::Tick => it.tick(context),
                }
                let forgets = calls && context.plan.planted == Planted::WorkerForgets;
                // If it forgot at every connection, it would never get a job beside the forgotten runs.
                if forgets && machine.executor.unstopped().next().is_some() && context.dice.chance(50) {
                    // Deliberate fault: the node of a worker forgets everything, but its runs continue.
                    context.network.host_down(host, context.now);
                    context.network.host_up(host);
                    let first = machine.start(host, context)?;
                    return self.tell(host, first);
                }
            }
            (Process::Actor(it), Event::Arrival(arrival)) => it.arrival(arrival, context)?,
            (Process::Actor(it), Event::Tick) => it.tick(context)?,
            (Process::Actor(_), Event::Told(_)) => {}
        }
        self.settle(host)
    }

    /// Schedules the next wake-up of a machine, shows a node to the oracles, and carries out what it has requested.
    pub(super) fn settle(&mut self, host: Host) -> Check {
        let machine = &mut self.machines[host];
        let due = match &machine.process {
            Process::Down | Process::Node { paused: Some(_), .. } => return Ok(()),
            Process::Actor(it) => it.deadline(),
            Process::Node { it, .. } => it.deadline().map(|due| machine.clock.reached(due)),
        };
        let due = due.map_or(Time::FAR, |due| due.max(self.context.now));
        if std::mem::replace(&mut machine.armed, due) != due && due < Time::FAR {
            self.context.at(due, Step::Tick { host });
        }
        let Process::Node { it, .. } = &mut machine.process else { return Ok(()) };
        it.check()?;
        let requests = std::mem::take(&mut it.requests);
        let observations = std::mem::take(&mut it.observations);
        let stopped = it.stopped;
        // The oracles must see a process as soon as it is started.
        let (orders, requests): (Vec<_>, Vec<_>) =
            requests.into_iter().partition(|request| matches!(request, CoreOutput::Process(..)));
        orders.into_iter().try_for_each(|order| self.perform(host, order))?;
        let (mut oracles, see) = self.oracles();
        oracles.try_for_each(|oracle| oracle.acted(host, &observations, &see))?;
        drop(oracles);
        self.aim(host, &observations);
        if let Some(watched) = &mut self.watched {
            watched.extend(observations.into_iter().map(|it| (host, it)));
        }
        requests.into_iter().try_for_each(|request| self.perform(host, request))?;
        if stopped { self.leave(host) } else { Ok(()) }
    }

    /// Does what a node requests of its disk and its executor.
    fn perform(&mut self, host: Host, request: CoreOutput) -> Check {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        match request {
            CoreOutput::Basic(request) => self.perform_basic(host, request),
            CoreOutput::Process(process, order) => self.order_process(host, process, order),
            CoreOutput::StoreValues(batch) => {
                let wall = machine.wall(context.now);
                let local = machine.clock.at(context.now);
                self.write(host, Write::Values(batch.iter().map(|record| (wall, record.entry(local))).collect()))
            }
            CoreOutput::StoreBook(book) => {
                machine.next_book = Some(*book);
                let done = context.soon(0, 300);
                context.at(done, Step::BookStored { host, life: machine.life });
                Ok(())
            }
            CoreOutput::StoreFavours(_) => {
                machine.guests = machine.node().map(|node| node.kept_guests());
                Ok(())
            }
            CoreOutput::CaughtUp => {
                machine.lineage.is_catching_up = false;
                Ok(())
            }
            CoreOutput::ArchiveGroup => self.archive_group(host),
            CoreOutput::StoreOccupants(occupants) if context.plan.is_exercise => {
                machine.occupants = occupants;
                Ok(())
            }
            // In other worlds, addresses never pass to another cluster.
            CoreOutput::StoreOccupants(_) => Ok(()),
            other => Err(format!("host {host} requests {other:?}, but simulated jobs have no files")),
        }
    }

    fn perform_basic(&mut self, host: Host, request: Output) -> Check {
        self.context.note(&request);
        if let (Some(orders), Output::Start(_) | Output::StopRun { .. }) = (&mut self.run_orders, &request) {
            orders.push((host, request));
            return Ok(());
        }
        match request {
            Output::Write { write, .. } if self.context.plan.jobs.count == 0 => {
                Err(format!("master {host} has no jobs, but requests {write:?}"))
            }
            Output::Write { ticket, write } => self.write(host, Write::Job(ticket, *write)),
            Output::WriteGroup { ticket, write } => self.write(host, Write::Group(ticket, write)),
            Output::Start(run) => self.start_run(host, &run),
            Output::StopRun { run } => {
                let context = &mut self.context;
                let machine = &mut self.machines[host];
                if let Some(attempt) = machine.executor.attempt(run) {
                    context.oracles.jobs.dropped(attempt, host);
                }
                if let Some(takes) = machine.executor.stop(run, &mut context.dice) {
                    context.at(context.now + takes, Step::Ran { host, life: machine.life, run });
                }
                Ok(())
            }
            // Simulated nodes have no supervisor, and simulated runs print nothing.
            _ => Ok(()),
        }
    }

    fn start_run(&mut self, host: Host, run: &Run) -> Check {
        let (mut oracles, see) = self.oracles();
        oracles.try_for_each(|oracle| oracle.starts(host, run, &see))?;
        drop(oracles);
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let made = context.oracles.jobs.result(run.params.value()["USER"].as_str().unwrap_or_default());
        let takes = machine.executor.start(run, made, &context.plan.jobs, &mut context.dice);
        context.at(context.now + takes, Step::Ran { host, life: machine.life, run: run.run });
        Ok(())
    }

    fn ran(&mut self, host: Host, life: u64, run: RunId) -> Check {
        let machine = &mut self.machines[host];
        if machine.life != life {
            return Ok(());
        }
        let Some((outcome, made)) = machine.executor.end(run) else { return Ok(()) };
        // Deliberate fault: nobody has computed the result.
        if self.context.plan.planted != Planted::MadeUpResults || !self.context.dice.chance(10) {
            self.context.oracles.jobs.made(made, false);
        }
        self.tell(host, Event::Told(Input::Finished { run, outcome }.into()))
    }

    fn write(&mut self, host: Host, write: Write) -> Check {
        let log = write.log();
        let disk = &mut self.machines[host].disk;
        disk.take(write);
        let lie = if self.context.plan.planted.lies(log) { disk.lie(log) } else { None };
        lie.map_or(Ok(()), |lie| self.tell(host, Event::Told(lie)))?;
        self.sync(host, log);
        Ok(())
    }

    /// Starts the next batch of a disk.
    fn sync(&mut self, host: Host, log: Log) {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        if let Some(takes) = machine.disk.begin(log, context.plan.sync, context.now, &mut context.dice) {
            context.at(context.now + takes, Step::Synced { host, life: machine.life, log });
        }
    }

    fn synced(&mut self, host: Host, life: u64, log: Log) -> Check {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        if machine.life != life || machine.is_down() {
            return Ok(());
        }
        let (told, failed) = machine.disk.end(log, context.now, &mut context.dice)?;
        context.tally.failed_writes += u64::from(failed);
        self.sync(host, log);
        // A disk that lies has already reported this.
        let lies = self.context.plan.planted.lies(log);
        told.into_iter().filter(|_| !lies).try_for_each(|told| self.tell(host, Event::Told(told)))
    }

    fn book_stored(&mut self, host: Host, life: u64) -> Check {
        let machine = &mut self.machines[host];
        let Some(book) = machine.next_book.take_if(|_| machine.life == life) else { return Ok(()) };
        if self.context.calm.is_none() && self.context.dice.chance(5) {
            self.context.tally.failed_writes += 1;
            return self.tell(host, Event::Told(CoreInput::BookStored(Err("the disk is full".to_owned()))));
        }
        machine.book = book;
        self.tell(host, Event::Told(CoreInput::BookStored(Ok(()))))
    }

    fn start(&mut self, host: Host) -> Check {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let early = context.plan.is_relief(host) && context.calm.is_none();
        if !machine.is_down() || early || machine.gone {
            return Ok(());
        }
        context.network.host_up(host);
        machine.life += 1;
        machine.armed = Time::FAR;
        let first = machine.start(host, context)?;
        let (oracles, see) = self.oracles();
        oracles.for_each(|oracle| oracle.started(host, &see));
        self.tell(host, first)
    }

    fn resume(&mut self, host: Host) -> Check {
        let machine = &mut self.machines[host];
        let Process::Node { paused, inbox, .. } = &mut machine.process else { return Ok(()) };
        let Some(since) = paused.take() else { return Ok(()) };
        let inbox = std::mem::take(inbox);
        let pause = machine.clock.at(self.context.now).since(machine.clock.at(since));
        self.context.oracles.all().for_each(|oracle| oracle.resumed(host, pause));
        // Read sockets before timers fire.
        inbox.into_iter().try_for_each(|event| self.tell(host, event))?;
        self.tell(host, Event::Tick)
    }

    fn survey(&mut self) -> Check {
        let mut missing = Vec::new();
        for (host, machine) in self.machines.iter().enumerate().filter(|_| self.context.calm.is_some()) {
            if let Process::Actor(it) = &machine.process {
                missing.extend(it.missing().map(|what| format!("client {host} is waiting: {what}")));
            }
        }
        let (oracles, see) = self.oracles();
        for oracle in oracles {
            missing.extend(oracle.survey(&see)?);
        }
        let context = &mut self.context;
        let since = context.calm.map(|calm| context.now.since(calm));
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
            _ => context.at(context.now + context.plan.interval, Step::Survey),
        }
        Ok(())
    }
}
