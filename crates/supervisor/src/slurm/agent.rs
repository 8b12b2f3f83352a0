//! The supervisor's thread on a login node. It tells the [`Planner`] what the masters and Slurm say, carries out its
//! actions, and learns what an allocation offers.

use std::fs::File;
use std::time::{Duration, Instant};

use mutirao_cli_support::option_types::Span;
use mutirao_core::Prospect;
use mutirao_lab::Outcome;
use mutirao_lab::contacts::{About, VERSION};
use mutirao_lab::home::Home;
use mutirao_lab::roster::Role;
use mutirao_slurm::commands::{Slurm, end_of, last_words};
use mutirao_slurm::planner::{Action, Activity, Census, Demand, Id, Input, Listed, Phase, Planner};
use mutirao_wire::MAX_SLOTS;
use mutirao_wire::needs::{MAX_COUNT, MAX_MEMORY};
use mutirao_wire::shell::shell_word;
use mutirao_wire::time::Time;
use mutirao_wire::time_left::time_for_jobs;

use super::allocation::{END, OUTPUT, RETIRE, file_of, remove_files, worker_name};
use super::demand::{Backlogs, Masters, Question, Silence};
use super::{Site, State, TURN, cancel_all, directory, kinds_of, sbatch_texts};
use crate::Cli;
use crate::log_file::log;
use crate::machine::Machine;

/// The time between two steps.
pub(crate) const STEP: Duration = Duration::from_secs(1);
pub(crate) const STEP_AFTER_ERROR: Duration = Duration::from_secs(15);

pub(super) const WAITS: &str = "has to get an allocation from Slurm";

pub(crate) struct Agent {
    home: Home,
    cli: Cli,
    /// The options that the planner knows.
    machine: Machine,
    began: Instant,
    planner: Planner,
    state: State,
    masters: Masters,
    /// For each kind, the id of the master with the most waiting jobs. The next worker goes there.
    busiest: Vec<String>,
    /// Why some waiting jobs get no allocation, according to the masters.
    unserved: Option<String>,
    /// Why Slurm lets an allocation wait.
    reason: Option<String>,
}

/// Does what is due, which is nothing on a machine that never had `--slurm`. After an error, the next step starts from
/// what is stored.
pub(crate) fn step(home: &Home, cli: Cli, kept: &mut Option<Agent>) -> Outcome<()> {
    if home.load::<Machine>()?.slurm.is_none() {
        return Ok(());
    }
    let _turn = home.wait_for(TURN)?;
    let machine: Machine = home.load()?;
    let Some(site) = &machine.slurm else { return Ok(()) };
    if !machine.is_up {
        return Ok(());
    }
    let mut agent = kept.take().map_or_else(|| Agent::new(home, cli), Ok)?;
    if machine != agent.machine {
        agent.configure(&machine, site)?;
    }
    if machine.most_allocations().is_some() || !agent.planner.holdings().is_empty() {
        agent.step(site)?;
    }
    *kept = Some(agent);
    Ok(())
}

impl Agent {
    fn new(home: &Home, cli: Cli) -> Outcome<Agent> {
        let state: State = directory(home).load()?;
        Ok(Agent {
            home: home.clone(),
            cli,
            machine: Machine::default(),
            began: Instant::now(),
            planner: Planner::new(state.holdings.clone()),
            state,
            masters: Masters::default(),
            busiest: Vec::new(),
            unserved: None,
            reason: None,
        })
    }

    fn now(&self) -> Time {
        Time::ZERO + self.began.elapsed()
    }

    fn tell(&mut self, input: Input) {
        self.planner.handle(input, self.now());
    }

    fn configure(&mut self, machine: &Machine, site: &Site) -> Outcome<()> {
        let revision = machine.revision(&self.home, Role::Worker)? + &sbatch_texts(machine).join("\n");
        let has_new_options = revision != self.state.revision;
        if has_new_options || site.edits != self.state.edits {
            let (prospect, further) = guess(&self.home, machine, site, self.cli)?;
            self.state = State { revision, edits: site.edits, prospect, further, ..State::default() };
        }
        self.machine = machine.clone();
        let kinds = 1 + self.state.further.len();
        self.busiest.resize(kinds, String::new());
        self.tell(Input::Configured { most: machine.most_allocations().unwrap_or(0), kinds, has_new_options });
        Ok(())
    }

    fn step(&mut self, site: &Site) -> Outcome<()> {
        let question = self.question();
        let answers = self.masters.ask(&self.home, &self.machine, &question)?;
        match &answers {
            Ok(backlogs) => self.count(backlogs),
            Err(silence @ Silence::Revoked) => {
                cancel_all(&self.home, site)?;
                Err(format!("slurm: {silence}"))?;
            }
            Err(_) => {}
        }
        let slurm = site.commands(&self.home)?;
        loop {
            let action = self.planner.next_action(self.now());
            self.state.holdings = self.planner.holdings().clone();
            directory(&self.home).save(&self.state)?;
            let Some(action) = action else { break };
            if let Err(error) = self.carry_out(action, &slurm) {
                log(&self.home, &format!("slurm: {error}"));
            }
        }
        match answers {
            Err(silence @ Silence::TooOld) => publish(&self.home, Some(&silence.to_string())),
            _ => publish(&self.home, self.trouble()),
        }
    }

    fn trouble(&self) -> Option<&str> {
        self.unserved.as_deref().or(self.planner.trouble())
    }

    fn question(&self) -> Question {
        let allocations = &self.planner.holdings().allocations;
        let news = match (self.trouble(), &self.reason) {
            (Some(trouble), _) => format!("pauses between its requests to Slurm, because {trouble}"),
            (None, Some(reason)) => format!("{WAITS} ({reason})"),
            (None, None) => WAITS.to_owned(),
        };
        let workers = allocations.keys().map(|id| worker_name(&self.machine, *id)).collect();
        if self.machine.most_allocations().is_none() {
            return Question { news, workers, ..Question::default() };
        }
        Question { prospect: self.state.prospect.clone(), further: self.state.further.clone(), news, workers }
    }

    fn count(&mut self, backlogs: &Backlogs) {
        let mut census = Census { kinds: vec![Demand::default(); self.busiest.len()], ..Census::default() };
        let mut most_jobs = vec![0; self.busiest.len()];
        self.unserved = None;
        for (master, backlog) in backlogs.iter() {
            if backlog.further.len() < self.state.further.len() {
                self.unserved = Some("a master runs an earlier release, and uses only the first --sbatch".to_owned());
            }
            let shares = [&backlog.first].into_iter().chain(&backlog.further);
            for (kind, (share, demand)) in shares.zip(&mut census.kinds).enumerate() {
                demand.jobs = demand.jobs.saturating_add(share.jobs);
                demand.wanted = demand.wanted.saturating_add(share.wanted);
                if let Some(why) = &share.failing {
                    demand.has_failing = true;
                    self.unserved = Some(format!("allocations are of no use, since {why}"));
                }
                if share.jobs >= most_jobs[kind] {
                    most_jobs[kind] = share.jobs;
                    self.busiest[kind].clone_from(master);
                }
            }
            for (id, held) in self.planner.holdings().allocations.iter() {
                let Some(worker) = backlog.workers.get(&worker_name(&self.machine, *id)) else { continue };
                census.workers.insert(*id, Activity { has_worked: worker.has_worked, is_idle: worker.is_idle });
                if !held.is_unwanted {
                    self.state.prospect_mut(held.kind).learn(worker);
                }
            }
        }
        self.tell(Input::Census(census));
    }

    fn carry_out(&mut self, action: Action, slurm: &Slurm) -> Outcome<()> {
        match action {
            Action::Submit(kind) => {
                let [program, home] =
                    [&self.machine.program, &self.home.0].map(|path| shell_word(&path.to_string_lossy()));
                let master = shell_word(&self.busiest[kind]);
                let line =
                    format!("exec {program} up --allocation={home} --for-master={master} --allocation-kind={kind}");
                let submitted = kinds_of(&self.machine).and_then(|kinds| slurm.submit(&kinds[kind], &line));
                if let Ok(id) = submitted {
                    log(&self.home, &format!("slurm: allocation {id} is requested"));
                }
                self.tell(Input::Submitted(submitted));
            }
            Action::List => {
                let listing = slurm.list();
                self.learn_from(listing.as_deref().unwrap_or_default());
                self.tell(Input::Listed(listing));
            }
            Action::Examine(id) => self.tell(Input::Examined(id, self.examine(id))),
            Action::Withdraw(id) => slurm.cancel(&["--state=PENDING", &id.to_string()])?,
            Action::Cancel(id) => slurm.cancel(&[&id.to_string()])?,
            Action::Retire(id) => directory(&self.home).write(&file_of(id, RETIRE), "\n")?,
        }
        Ok(())
    }

    fn learn_from(&mut self, rows: &[Listed]) {
        let waiting = rows.iter().find(|row| row.phase == Phase::Waiting && row.reason != "None");
        self.reason = waiting.map(|row| row.reason.clone());
        let allocations = &self.planner.holdings().allocations;
        for row in rows {
            if let Some((held, time)) = allocations.get(&row.id).filter(|held| !held.is_unwanted).zip(row.time) {
                self.state.prospect_mut(held.kind).seconds.get_or_insert(time_for_jobs(time).as_secs());
            }
        }
    }

    fn examine(&self, id: Id) -> Result<bool, String> {
        let dir = directory(&self.home);
        let has_worked = dir.read(&file_of(id, END)).ok().and_then(|text| text.parse().ok());
        let output = dir.path(&file_of(id, OUTPUT));
        let outcome = has_worked.ok_or_else(|| match File::open(&output).and_then(|mut file| end_of(&mut file)) {
            Ok(text) if text.is_empty() => "it has printed nothing".to_owned(),
            Ok(text) => last_words(&text),
            Err(_) => format!("it was cancelled before its start, or its node cannot write to {}", dir.0.display()),
        });
        // This fails if the allocation never started, and so has no output.
        let _: std::io::Result<()> =
            std::fs::rename(output, dir.path(if outcome.is_ok() { "last.out" } else { "failed.out" }));
        remove_files(&dir, id);
        outcome
    }
}

/// Stores what this machine tells `doctor`, here and through the masters.
pub(super) fn publish(home: &Home, trouble: Option<&str>) -> Outcome<()> {
    if home.load::<Machine>()?.most_allocations().is_none() {
        return Ok(());
    }
    let trouble = trouble.map(str::to_owned);
    if let Some(text) = &trouble
        && trouble != About::of(home).trouble
    {
        log(home, &format!("slurm: {text}"));
    }
    home.save(&About { version: VERSION.to_owned(), slurm: true, trouble, ..About::default() })
}

/// What the options say about the first and the further kinds of allocation. Where they say nothing, any job may fit,
/// and the first worker settles it.
pub(super) fn guess(home: &Home, machine: &Machine, site: &Site, cli: Cli) -> Outcome<(Prospect, Vec<Prospect>)> {
    let setup = (cli.parse_worker)(machine.arguments(home, Role::Worker)?)?.setup;
    let stock = &setup.protocols.stock;
    let end_after = machine.worker_option::<Span>("end-after").map(|span| span.0);
    let mut prospects = kinds_of(machine)?.into_iter().map(|sbatch| {
        let mut named = Prospect::names_in(stock);
        if sbatch.may_have_gpus() || site.variables.keys().any(|name| name.starts_with("SBATCH_G")) {
            named.push(format!("gpu={}", sbatch.gpus().unwrap_or(MAX_COUNT)));
        }
        let built_in = setup.services.services.iter().map(|service| service.offer().name.to_string());
        Prospect {
            slots: machine.worker_option("slots").or(sbatch.cores()).unwrap_or(MAX_SLOTS),
            memory: if stock.memory > 0 { stock.memory } else { sbatch.memory().unwrap_or(MAX_MEMORY) },
            named,
            services: setup.services.directory.is_none().then(|| built_in.collect()),
            seconds: end_after.into_iter().chain(sbatch.time()).min().map(|time| time_for_jobs(time).as_secs()),
            ..Prospect::default()
        }
    });
    Ok((prospects.next().unwrap_or_default(), prospects.collect()))
}
