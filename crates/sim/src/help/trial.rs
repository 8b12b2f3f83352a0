//! One run of a [`Case`]. It plays the client, the commands and the transfers of files, as `runtime` would.

use std::time::Duration;

use mutirao_core::{CoreInput, FileNews};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::refusals::DISK_IS_FULL;
use mutirao_state_machine::{Input, LinkId, Outcome, Output, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{FETCHED, FETCHING};
use mutirao_wire::slots::{FILES_OUT_OF_REACH, ISOLATED, SlotMessage};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Attempt, Body, JobStatus, Json, Progress, decode};
use serde_json::json;

use super::{Case, Flaw, Mishap, SECOND};
use crate::context::Check;
use crate::host::{Observation, address};
use crate::machine::Event;
use crate::network::Host;
use crate::plan::Program;
use crate::scale::{self, BEGIN};
use crate::world::{Step, World};

const HOME: Host = 0;

/// How often a worker looks whether its inputs are late. It says so from the second look on.
const LOOK_EVERY: Duration = Duration::from_millis(400);

/// A worker, its life and a run.
type RunKey = (Host, u64, RunId);

enum Due {
    Mishap(Host, Mishap),
    Heal(Duration),
    Look(RunKey),
    Fetched(RunKey),
    End(RunKey, Outcome),
    /// A command fails without a result.
    Fails(RunKey, Cause, &'static str),
}

struct Command {
    attempt: Attempt,
    takes: Duration,
    has_begun: bool,
    was_reported: bool,
    /// When it was ordered, if it is speculative.
    speculative_since: Option<Time>,
}

#[derive(Debug, Default)]
pub(super) struct Figures {
    /// In simulated time.
    pub(super) makespan: Duration,
    /// How many commands have begun on workers that can run them, without the speculative ones.
    pub(super) starts: usize,
    /// The slot time of speculative attempts.
    pub(super) speculated: Duration,
    /// When a mishap last hit a job that the borrower could not take over.
    pub(super) interrupted: Option<Duration>,
}

pub(super) struct Trial<'a> {
    case: &'a Case,
    world: World,
    agenda: SortedMap<Time, Vec<Due>>,
    commands: SortedMap<RunKey, Command>,
    /// The lender of each guest job, and whether the borrower knows that it waits for files.
    away: SortedMap<Attempt, (Host, bool)>,
    /// Until when each master cannot reach the borrower.
    out_of_reach: Vec<Time>,
    figures: Figures,
}

impl Trial<'_> {
    /// Fails unless all jobs succeed.
    pub(super) fn run(case: &Case, is_local: bool) -> Result<Figures, String> {
        let mut plan = scale::plan(case.size, [].into(), case.seed);
        plan.jobs.count = case.jobs.len();
        plan.slots.services = plan.slots.lendable.iter().map(|worker| (*worker, vec!["shell"])).collect();
        if case.is_isolated {
            plan.programs[..case.size.masters].fill(Program::Master { peers: Vec::new() });
            plan.slots.outsider = Some(HOME);
            plan.slots.isolates = true;
        }
        let mut world = World::new(plan);
        world.machines.iter_mut().for_each(|machine| machine.guests = Some(Vec::new()));
        world.begin();
        world.context.at(BEGIN, Step::Resume { host: HOME });
        while world.context.now < BEGIN {
            world.step()?;
        }
        world.run_orders = Some(Vec::new());
        world.watched = Some(Vec::new());
        let mut trial = Trial {
            case,
            world,
            agenda: SortedMap::new(),
            commands: SortedMap::new(),
            away: SortedMap::new(),
            out_of_reach: vec![Time::ZERO; case.size.masters],
            figures: Figures::default(),
        };
        for (at, master, mishap) in case.mishaps.iter().filter(|_| !is_local) {
            trial.after(*at, Due::Mishap(*master, *mishap));
        }
        trial.submit(is_local)?;
        while trial.count(JobStatus::Ok) < case.jobs.len() as u64 {
            trial.step()?;
            trial.figures.makespan = trial.world.context.now.since(BEGIN);
            let failed = trial.count(JobStatus::Nok) + trial.count(JobStatus::Buried);
            if failed > 0 || trial.figures.makespan > SECOND * 600 {
                return Err(format!("{failed} jobs have failed, and the batch has not ended: {:?}", trial.figures));
            }
        }
        let unfinished = trial.commands.values().filter_map(|command| command.speculative_since);
        trial.figures.speculated += unfinished.map(|since| trial.world.context.now.since(since)).sum();
        Ok(trial.figures)
    }

    fn tell(&mut self, host: Host, input: impl Into<CoreInput>) -> Check {
        self.world.tell(host, Event::Told(input.into()))
    }

    fn submit(&mut self, is_local: bool) -> Check {
        let link = LinkId(1 << 40);
        self.tell(HOME, Input::LinkOpened { link, local: address(HOME), remote: address(HOME) })?;
        self.case.jobs.iter().try_for_each(|takes| {
            let params = json!({"MICROS": micros(*takes)});
            let mut line = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "LOCAL": is_local});
            if self.case.is_named {
                line["BATCH"] = "b".into();
            }
            self.tell(HOME, Input::Message { link, message: decode(line.to_string().as_bytes()).unwrap() })
        })
    }

    fn count(&self, status: JobStatus) -> u64 {
        let home = &self.world.machines[HOME];
        let statistics = home.node().unwrap().statistics(home.clock.at(self.world.context.now));
        statistics.jobs.iter().map(|counts| counts.reached(status)).sum()
    }

    fn is_current(&self, attempt: &Attempt) -> bool {
        self.world.machines[HOME].node().unwrap().runs(attempt)
    }

    fn owner_of(&self, host: Host) -> Host {
        if let Program::Worker { home, .. } = self.world.context.plan.programs[host] { home } else { host }
    }

    fn after(&mut self, wait: Duration, due: Due) {
        let at = self.world.context.now + wait;
        self.agenda.entry(at).or_default().push(due);
        // No node is paused, so this step only makes the world stop at that time.
        self.world.context.at(at, Step::Resume { host: HOME });
    }

    fn step(&mut self) -> Check {
        self.world.step()?;
        let now = self.world.context.now;
        self.agenda.remove(&now).into_iter().flatten().try_for_each(|due| self.happen(due))?;
        for (_, seen) in self.world.watched.replace(Vec::new()).into_iter().flatten().filter(|it| it.0 == HOME) {
            if let Observation::Sent { to, body: Body::Slots(message), .. } = &seen
                && let SlotMessage::Run { order, .. } = &**message
            {
                self.away.insert(order.attempt.clone(), (*to, false));
                if now < self.out_of_reach[*to] {
                    self.figures.interrupted = Some(now.since(BEGIN));
                }
            }
            if let Some((_, SlotMessage::Progress(progress))) = seen.slots_received() {
                self.away.get_mut(&progress.attempt).unwrap().1 = progress.result.as_str() == FETCHING;
            }
        }
        for (worker, order) in self.world.run_orders.replace(Vec::new()).into_iter().flatten() {
            let life = self.world.machines[worker].life;
            if let Output::Start(run) = order {
                let takes = Duration::from_micros(run.params.value()["MICROS"].as_u64().unwrap());
                let speculative_since = (run.method.as_str() == ISOLATED).then_some(now);
                let command = Command {
                    attempt: run.attempt.unwrap(),
                    takes,
                    has_begun: false,
                    was_reported: false,
                    speculative_since,
                };
                self.start((worker, life, run.run), command);
            } else if let Output::StopRun { run } = order {
                self.after(
                    Duration::ZERO,
                    Due::End(
                        (worker, life, run),
                        Outcome::Failed { detail: "it was stopped".to_owned(), result: None, retry: true },
                    ),
                );
            }
        }
        Ok(())
    }

    fn start(&mut self, key: RunKey, command: Command) {
        self.commands.insert(key, command);
        match self.case.flaws[self.owner_of(key.0)] {
            Flaw::None | Flaw::Slow(_) => self.after(Duration::ZERO, Due::Fetched(key)),
            Flaw::FullDisk => self.after(SECOND / 100, Due::Fails(key, Cause::DiskFull, DISK_IS_FULL)),
            Flaw::LacksSoftware(code) => {
                let result = Some(Json::of(&json!({"EXIT": code, "STDERR": "no module named numpy"})));
                let outcome = Outcome::Failed { detail: format!("exit code {code}"), result, retry: false };
                self.after(SECOND / 30, Due::End(key, outcome));
            }
            Flaw::SlowLink(takes) => {
                self.after(LOOK_EVERY * 2, Due::Look(key));
                self.after(takes, Due::Fetched(key));
            }
        }
    }

    fn report(&mut self, key: RunKey, text: &str) -> Check {
        let attempt = self.commands[&key].attempt.clone();
        self.tell(key.0, CoreInput::Progress(Box::new(Progress { attempt, result: Json::trusted(text) })))
    }

    fn happen(&mut self, due: Due) -> Check {
        match due {
            Due::Mishap(master, mishap) => self.strike(master, mishap)?,
            Due::Heal(length) => self.world.context.network.heal(length, self.world.context.now),
            Due::Look(key) => {
                let Some(command) = self.commands.get_mut(&key).filter(|it| !it.has_begun) else { return Ok(()) };
                command.was_reported = true;
                self.after(LOOK_EVERY, Due::Look(key));
                self.report(key, FETCHING)?;
            }
            Due::Fetched(key) => self.begin(key)?,
            Due::Fails(key, ..) if !self.commands.contains_key(&key) => {}
            Due::Fails(key, cause, detail) => {
                self.tell(key.0, CoreInput::Fails(key.2, cause))?;
                self.happen(Due::End(key, Outcome::Failed { detail: detail.to_owned(), result: None, retry: true }))?;
            }
            Due::End(key, outcome) => {
                let Some(command) = self.commands.remove(&key) else { return Ok(()) };
                if let Some(since) = command.speculative_since {
                    self.figures.speculated += self.world.context.now.since(since);
                }
                self.tell(key.0, Input::Finished { run: key.2, outcome })?;
            }
        }
        Ok(())
    }

    /// The inputs of a command have arrived.
    fn begin(&mut self, key: RunKey) -> Check {
        let Some(command) = self.commands.get_mut(&key) else { return Ok(()) };
        command.has_begun = true;
        let takes = command.takes;
        let attempt = command.attempt.clone();
        if command.was_reported {
            if self.world.context.now < self.out_of_reach[self.owner_of(key.0)] || !self.is_current(&attempt) {
                return self.happen(Due::Fails(key, Cause::FilesOutOfReach, FILES_OUT_OF_REACH));
            }
            self.tell(HOME, CoreInput::Files(Box::new(attempt), FileNews::Starts))?;
            self.report(key, FETCHED)?;
        }
        self.figures.starts += usize::from(self.commands[&key].speculative_since.is_none());
        let factor = if let Flaw::Slow(factor) = self.case.flaws[self.owner_of(key.0)] { factor } else { 1 };
        self.after(takes * factor, Due::End(key, Outcome::Ok(Json::of(&json!({"EXIT": 0})))));
        Ok(())
    }

    fn strike(&mut self, master: Host, mishap: Mishap) -> Check {
        let now = self.world.context.now;
        if self.away.iter().any(|(attempt, place)| *place == (master, false) && self.is_current(attempt)) {
            self.figures.interrupted = Some(now.since(BEGIN));
        }
        match mishap {
            Mishap::Drops => {
                let network = &mut self.world.context.network;
                network.conns_of(master).into_iter().for_each(|conn| network.break_up(conn, now));
            }
            Mishap::Cut(length) => {
                self.out_of_reach[master] = now + length;
                self.world.cut_between(HOME, master, true);
                self.after(length, Due::Heal(length));
            }
            Mishap::Restarts => {
                self.out_of_reach[master] = now + SECOND * 2;
                self.world.tell_to_stop(master)?;
                self.world.context.at(now + SECOND * 2, Step::Start { host: master });
            }
            Mishap::Vanishes(length) => {
                self.out_of_reach[master] = now + length;
                for host in Vec::from_iter((0..self.world.machines.len()).filter(|it| self.owner_of(*it) == master)) {
                    self.commands.retain(|key, _| key.0 != host);
                    self.world.crash(host, length)?;
                }
            }
        }
        Ok(())
    }
}
