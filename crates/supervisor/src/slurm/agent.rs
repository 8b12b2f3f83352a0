//! The supervisor's Slurm thread on a login node. It feeds reports from the masters and from Slurm to the
//! [`SlurmPlanner`], executes its actions, and learns which resources an allocation provides.
//!
//! Each value of `--sbatch` defines one *kind* of allocation.

use std::fs::File;
use std::time::{Duration, Instant};

use mutirao_cli_support::option_types::DurationArg;
use mutirao_conventions::time_limits::time_for_jobs;
use mutirao_core::PendingWorker;
use mutirao_lab::LabResult;
use mutirao_lab::contacts::{MachineInfo, VERSION};
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_slurm::commands::{Slurm, last_lines, read_tail};
use mutirao_slurm::planner::{
    AllocationId, AllocationPhase, DemandReport, KindDemand, SlurmAction, SlurmInput, SlurmPlanner, SqueueRow,
    WorkerActivity,
};
use mutirao_wire::MAX_SLOTS;
use mutirao_wire::needs::{MAX_COUNT, MAX_MEMORY};
use mutirao_wire::shell::shell_word;
use mutirao_wire::time::Time;

use super::allocation::{END_MARKER, OUTPUT_EXTENSION, RETIRE_MARKER, allocation_file, remove_files, worker_name};
use super::demand::{DemandError, DemandPoller, DemandQuery, MasterBacklogs};
use super::{AgentState, LOCK_NAME, SlurmSite, allocation_kinds, cancel_all, directory, sbatch_values};
use crate::CliHooks;
use crate::log_file::log;
use crate::machine::MachineConfig;

pub(crate) const STEP_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(15);

pub(super) const WAITING_TEXT: &str = "has to get an allocation from Slurm";

pub(crate) struct SlurmAgent {
    home: LabHome,
    cli: CliHooks,
    /// The configuration that was last passed to the planner.
    machine: MachineConfig,
    started_at: Instant,
    planner: SlurmPlanner,
    state: AgentState,
    masters: DemandPoller,
    /// For each kind of allocation, the id of the master with the most waiting jobs. The next worker connects to that
    /// master.
    busiest_masters: Vec<String>,
    /// Why some waiting jobs get no allocation, according to the masters.
    unserved_reason: Option<String>,
    /// Slurm's reason why an allocation is pending.
    pending_reason: Option<String>,
}

/// Runs one step of the agent. It does nothing on a machine that never had `--slurm`. After an error, the next step
/// restarts from the stored state.
pub(crate) fn step(home: &LabHome, cli: CliHooks, cached: &mut Option<SlurmAgent>) -> LabResult<()> {
    if home.load::<MachineConfig>()?.slurm.is_none() {
        return Ok(());
    }
    let _lock = home.wait_for_lock(LOCK_NAME)?;
    let machine: MachineConfig = home.load()?;
    let Some(site) = &machine.slurm else { return Ok(()) };
    if !machine.is_up {
        return Ok(());
    }
    let mut agent = cached.take().map_or_else(|| SlurmAgent::new(home, cli), Ok)?;
    if machine != agent.machine {
        agent.configure(&machine, site)?;
    }
    if machine.max_allocations().is_some() || !agent.planner.table().is_empty() {
        agent.step(site)?;
    }
    *cached = Some(agent);
    Ok(())
}

impl SlurmAgent {
    fn new(home: &LabHome, cli: CliHooks) -> LabResult<SlurmAgent> {
        let state: AgentState = directory(home).load()?;
        Ok(SlurmAgent {
            home: home.clone(),
            cli,
            machine: MachineConfig::default(),
            started_at: Instant::now(),
            planner: SlurmPlanner::new(state.table.clone()),
            state,
            masters: DemandPoller::default(),
            busiest_masters: Vec::new(),
            unserved_reason: None,
            pending_reason: None,
        })
    }

    fn now(&self) -> Time {
        Time::ZERO + self.started_at.elapsed()
    }

    fn handle(&mut self, input: SlurmInput) {
        self.planner.handle(input, self.now());
    }

    fn configure(&mut self, machine: &MachineConfig, site: &SlurmSite) -> LabResult<()> {
        let revision = machine.revision(&self.home, MemberRole::Worker)? + &sbatch_values(machine).join("\n");
        let has_new_options = revision != self.state.revision;
        if has_new_options || site.edits != self.state.edits {
            let (first_kind, other_kinds) = estimate_workers(&self.home, machine, site, self.cli)?;
            self.state = AgentState { revision, edits: site.edits, first_kind, other_kinds, ..AgentState::default() };
        }
        self.machine = machine.clone();
        let kinds = 1 + self.state.other_kinds.len();
        self.busiest_masters.resize(kinds, String::new());
        self.handle(SlurmInput::Configured {
            max_allocations: machine.max_allocations().unwrap_or(0),
            kinds,
            has_new_options,
        });
        Ok(())
    }

    fn step(&mut self, site: &SlurmSite) -> LabResult<()> {
        let query = self.query();
        let answers = self.masters.poll(&self.home, &self.machine, &query)?;
        match &answers {
            Ok(backlogs) => self.on_backlogs(backlogs),
            Err(reason @ DemandError::Revoked) => {
                cancel_all(&self.home, site)?;
                Err(format!("slurm: {reason}"))?;
            }
            Err(_) => {}
        }
        let slurm = site.commands(&self.home)?;
        loop {
            let action = self.planner.next_action(self.now());
            self.state.table = self.planner.table().clone();
            directory(&self.home).save(&self.state)?;
            let Some(action) = action else { break };
            if let Err(error) = self.execute(action, &slurm) {
                log(&self.home, &format!("slurm: {error}"));
            }
        }
        publish_status(&self.home, self.last_error())
    }

    fn last_error(&self) -> Option<&str> {
        self.unserved_reason.as_deref().or(self.planner.last_error())
    }

    fn query(&self) -> DemandQuery {
        let allocations = &self.planner.table().allocations;
        let status = match (self.last_error(), &self.pending_reason) {
            (Some(error), _) => format!("is delaying its next request to Slurm, because {error}"),
            (None, Some(reason)) => format!("{WAITING_TEXT} ({reason})"),
            (None, None) => WAITING_TEXT.to_owned(),
        };
        let workers = allocations.keys().map(|id| worker_name(&self.machine, *id)).collect();
        if self.machine.max_allocations().is_none() {
            return DemandQuery { status, workers, ..DemandQuery::default() };
        }
        DemandQuery {
            first_kind: self.state.first_kind.clone(),
            other_kinds: self.state.other_kinds.clone(),
            status,
            workers,
        }
    }

    fn on_backlogs(&mut self, backlogs: &MasterBacklogs) {
        let mut report =
            DemandReport { kinds: vec![KindDemand::default(); self.busiest_masters.len()], ..DemandReport::default() };
        let mut most_jobs = vec![0; self.busiest_masters.len()];
        self.unserved_reason = None;
        for (master, backlog) in backlogs.iter() {
            let shares = [&backlog.first].into_iter().chain(&backlog.further);
            for (kind, (share, demand)) in shares.zip(&mut report.kinds).enumerate() {
                demand.jobs = demand.jobs.saturating_add(share.jobs);
                demand.wanted = demand.wanted.saturating_add(share.wanted);
                if let Some(why) = &share.failing {
                    demand.has_failing = true;
                    self.unserved_reason = Some(format!("new allocations would not help, because {why}"));
                }
                if share.jobs >= most_jobs[kind] {
                    most_jobs[kind] = share.jobs;
                    self.busiest_masters[kind].clone_from(master);
                }
            }
            for (id, allocation) in self.planner.table().allocations.iter() {
                let Some(worker) = backlog.workers.get(&worker_name(&self.machine, *id)) else { continue };
                report.workers.insert(*id, WorkerActivity { has_worked: worker.has_worked, is_idle: worker.is_idle });
                if !allocation.is_unwanted {
                    self.state.kind_mut(allocation.kind).update_from(worker);
                }
            }
        }
        self.handle(SlurmInput::DemandReport(report));
    }

    fn execute(&mut self, action: SlurmAction, slurm: &Slurm) -> LabResult<()> {
        match action {
            SlurmAction::Submit(kind) => {
                let [program, home] =
                    [&self.machine.program, &self.home.0].map(|path| shell_word(&path.to_string_lossy()));
                let master = shell_word(&self.busiest_masters[kind]);
                let line =
                    format!("exec {program} up --allocation={home} --for-master={master} --allocation-kind={kind}");
                let submitted = allocation_kinds(&self.machine)
                    .map_err(String::from)
                    .and_then(|kinds| slurm.submit(&kinds[kind], &line).map_err(|error| error.to_string()));
                if let Ok(id) = submitted {
                    log(&self.home, &format!("slurm: requested allocation {id}"));
                }
                self.handle(SlurmInput::Submitted(submitted));
            }
            SlurmAction::List => {
                let listing = slurm.list().map_err(|error| error.to_string());
                self.on_listing(listing.as_deref().unwrap_or_default());
                self.handle(SlurmInput::Listed(listing));
            }
            SlurmAction::Examine(id) => self.handle(SlurmInput::Examined(id, self.examine(id))),
            SlurmAction::CancelPending(id) => slurm.cancel(&["--state=PENDING", &id.to_string()])?,
            SlurmAction::Cancel(id) => slurm.cancel(&[&id.to_string()])?,
            SlurmAction::Retire(id) => directory(&self.home).write(&allocation_file(id, RETIRE_MARKER), "\n")?,
        }
        Ok(())
    }

    fn on_listing(&mut self, rows: &[SqueueRow]) {
        let waiting = rows.iter().find(|row| row.phase == AllocationPhase::Waiting && row.reason != "None");
        self.pending_reason = waiting.map(|row| row.reason.clone());
        let allocations = &self.planner.table().allocations;
        for row in rows {
            if let Some((allocation, time)) =
                allocations.get(&row.id).filter(|allocation| !allocation.is_unwanted).zip(row.time)
            {
                self.state.kind_mut(allocation.kind).seconds.get_or_insert(time_for_jobs(time).as_secs());
            }
        }
    }

    fn examine(&self, id: AllocationId) -> Result<bool, String> {
        let dir = directory(&self.home);
        let has_worked = dir.read(&allocation_file(id, END_MARKER)).ok().and_then(|text| text.parse().ok());
        let output = dir.path(&allocation_file(id, OUTPUT_EXTENSION));
        let outcome = has_worked.ok_or_else(|| match File::open(&output).and_then(|mut file| read_tail(&mut file)) {
            Ok(text) if text.is_empty() => "no output".to_owned(),
            Ok(text) => last_lines(&text),
            Err(_) => {
                format!(
                    "the allocation was cancelled before it started, or its compute node cannot write to {}",
                    dir.0.display()
                )
            }
        });
        // This fails if the allocation never started, and so has no output.
        let _: std::io::Result<()> =
            std::fs::rename(output, dir.path(if outcome.is_ok() { "last.out" } else { "failed.out" }));
        remove_files(&dir, id);
        outcome
    }
}

/// Stores this machine's Slurm status for `doctor`, which reads it locally or through the masters.
pub(super) fn publish_status(home: &LabHome, error: Option<&str>) -> LabResult<()> {
    if home.load::<MachineConfig>()?.max_allocations().is_none() {
        return Ok(());
    }
    let error = error.map(str::to_owned);
    if let Some(text) = &error
        && error != MachineInfo::current(home).slurm_error
    {
        log(home, &format!("slurm: {text}"));
    }
    home.save(&MachineInfo { version: VERSION.to_owned(), slurm: true, slurm_error: error, ..MachineInfo::default() })
}

/// Estimates from the options what resources each kind of allocation (each `--sbatch` value) will give its worker.
/// Returns the estimate for the first kind, and a list for the others. Unspecified resources are assumed to fit any job
/// until the first worker reports them.
pub(super) fn estimate_workers(
    home: &LabHome,
    machine: &MachineConfig,
    site: &SlurmSite,
    cli: CliHooks,
) -> LabResult<(PendingWorker, Vec<PendingWorker>)> {
    let setup = (cli.parse_worker)(machine.arguments(home, MemberRole::Worker)?)?.setup;
    let resources = &setup.protocols.resources;
    let end_after = machine.worker_option::<DurationArg>("end-after").map(|duration| duration.0);
    let mut expected_workers = allocation_kinds(machine)?.into_iter().map(|sbatch| {
        let mut named = PendingWorker::names_in(resources);
        if sbatch.may_have_gpus() || site.variables.keys().any(|name| name.starts_with("SBATCH_G")) {
            named.push(format!("gpu={}", sbatch.gpus().unwrap_or(MAX_COUNT)));
        }
        let built_in = setup.services.services.iter().map(|service| service.offer().name.to_string());
        PendingWorker {
            slots: machine.worker_option("slots").or(sbatch.cores()).unwrap_or(MAX_SLOTS),
            memory: if resources.memory > 0 { resources.memory } else { sbatch.memory().unwrap_or(MAX_MEMORY) },
            named,
            services: setup.services.directory.is_none().then(|| built_in.collect()),
            seconds: end_after.into_iter().chain(sbatch.time()).min().map(|time| time_for_jobs(time).as_secs()),
            ..PendingWorker::default()
        }
    });
    Ok((expected_workers.next().unwrap_or_default(), expected_workers.collect()))
}
