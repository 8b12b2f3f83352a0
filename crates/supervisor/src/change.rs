//! Changes this machine's configuration, and makes its nodes run with it. `up`, `join` and `down` use it.
//!
//! A change has three phases:
//!
//! 1. **Editing.** The command edits [`MachineChange::after`], and calls the methods that complete and check it. The
//!    stored configuration and the nodes are untouched, so a check that fails leaves nothing to undo.
//! 2. [`MachineChange::store`] saves it. From then on, a running supervisor applies it.
//! 3. [`MachineChange::start`] makes sure that a supervisor runs, and waits for the nodes. If one of them fails to
//!    start, the previous options are restored.
//!
//! The *terminal* is the environment of the command that makes the change.

use std::net::TcpListener;
use std::{env, fs};

use mutirao_builders::StartError;
use mutirao_builders::setup::listen;
use mutirao_cli_support::options::OptionError;
use mutirao_lab::home::{LabHome, host_name};
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::routes::learn_address;
use mutirao_lab::{LabResult, circles, renewal};
use mutirao_os::PROGRAM;
use mutirao_store::PlaintextLeftovers;
use mutirao_wire::Address;

use crate::machine::{MachineConfig, NEW_MASTER_OPTION};
use crate::readiness::{self, NotReady};
use crate::{CliHooks, SUPERVISOR, autostart, clones, gpus, launch, lifetime, slurm, variables, waiting};

/// A change to this machine's configuration. It holds a lock, so that only one command makes a change at a time.
pub struct MachineChange {
    pub home: LabHome,
    /// The configuration that is being replaced. It does not [exist](MachineConfig::exists) on a machine without a lab.
    pub before: MachineConfig,
    pub after: MachineConfig,
    lock: fs::File,
}

/// The length that the log had before a change was stored. Whatever follows may be the result of that change.
pub struct LogOffset(usize);

impl MachineChange {
    /// Waits for other commands to end their changes, and begins one that changes nothing yet.
    pub fn begin() -> LabResult<MachineChange> {
        let home = LabHome::find()?;
        home.create()?;
        let lock = home.wait_for_lock("command")?;
        let before: MachineConfig = home.load()?;
        Ok(MachineChange { home, after: before.clone(), before, lock })
    }

    /// Records the new address of a master that has moved, at once. Fails unless it belongs to a master of this
    /// machine's lab, or of a neighbour that the lab connects to.
    pub fn learn_master_address(&self, address: &Address) -> LabResult<()> {
        let home = &self.home;
        let roster = home.load::<LabRoster>()?.without_circles();
        let mut neighbours = roster.inviters.keys().filter(|lab| roster.outbound_name(lab).is_some());
        let is_at_address =
            |lab: &String| learn_address(&home.neighbour_dir(lab), MemberRole::Neighbour, address).is_ok();
        if let Err(error) = learn_address(home, self.before.role, address)
            && !neighbours.any(is_at_address)
            && !circles::learn_address(home, address)?
        {
            Err(format!("--master: {error}"))?;
        }
        Ok(())
    }

    /// Checks that this machine is not a clone using another's identity. A running supervisor checks that itself.
    pub fn check_clone(&mut self) -> LabResult<()> {
        if self.after.exists() && !self.home.is_running(SUPERVISOR) {
            clones::check(&self.home, &mut self.after)?;
        }
        Ok(())
    }

    /// Marks the machine as up, and adds what no option says: the defaults of a new machine or master, this executable,
    /// the installed Pythons and the account.
    pub fn complete(&mut self) -> LabResult<()> {
        let MachineChange { home, before, after, .. } = self;
        if after.role == MemberRole::Master && !(before.exists() && before.role == MemberRole::Master) {
            let (option, value) = NEW_MASTER_OPTION;
            after.master.entry(option.to_owned()).or_insert(vec![value.to_owned()]);
        }
        after.only_stored_variables |= !before.exists();
        if !after.exists() {
            after.name = after.up_options.remove("name").and_then(|mut names| names.pop()).unwrap_or_else(host_name);
        }
        after.is_up = true;
        after.use_current_executable()?;
        after.look_for_pythons(home.is_running("worker"));
        if !home.is_running(SUPERVISOR) {
            variables::capture_account(after);
            after.user = ["USER", "LOGNAME", "USERNAME"].iter().find_map(|it| env::var(it).ok()).unwrap_or_default();
        }
        Ok(())
    }

    /// Refuses a new `--data-dir` in which the master would not find its jobs.
    pub fn check_data_dir(&self) -> Result<(), OptionError> {
        let has_jobs = |machine: &MachineConfig| machine.state_dir(&self.home, MemberRole::Master).is_some();
        if has_jobs(&self.before) && !has_jobs(&self.after) {
            let [from, to] =
                [&self.before, &self.after].map(|it| it.data_dir(&self.home, MemberRole::Master).display().to_string());
            return Err(OptionError(format!(
                "cannot change --data-dir: the jobs are in {from}; after `{PROGRAM} down`, move that directory to {to}"
            )));
        }
        Ok(())
    }

    /// Makes a new master use any free port if the default one is taken.
    pub fn avoid_taken_port(&mut self) {
        if !self.after.master.contains_key("port") && TcpListener::bind(self.after.bind()).is_err() {
            self.after.set_port(0);
        }
    }

    /// Checks that the master can listen on its port, unless it has that port already. Replaces port 0 with a free one.
    pub fn settle_port(&mut self) -> Result<(), StartError> {
        let MachineChange { home, before, after, .. } = self;
        let keeps_port = before.role == MemberRole::Master && before.bind().port() == after.bind().port();
        let has_port = keeps_port && (home.is_running(SUPERVISOR) || home.is_running("master"));
        if after.role == MemberRole::Master && !has_port {
            after.set_port(listen(after.bind())?.local_addr().port());
        }
        Ok(())
    }

    /// Refuses to change the master's address while busy workers still need it to deliver their results.
    pub fn check_busy_workers(&self) -> Result<(), OptionError> {
        let MachineChange { home, before, after, .. } = self;
        let [old, new] = [before.bind(), after.bind()];
        let stays_reachable = old == new || old.port() == new.port() && new.ip().is_unspecified();
        // Ignore this machine's own worker, which picks up the new address automatically.
        let own = waiting::worker_id(home, before).unwrap_or_default();
        if !stays_reachable
            && home.is_running("master")
            && let Ok(Some(jobs)) = waiting::running_jobs(home, &before.local_address().to_string(), &|id| id != own)
        {
            return Err(OptionError(format!(
                "a new --host or --port would interrupt {jobs}; wait until nothing runs, or add --now"
            )));
        }
        Ok(())
    }

    /// Creates the credentials of a new lab, unless the machine has a lab or an earlier attempt has created them.
    pub fn create_lab_if_new(&self) -> LabResult<()> {
        if self.before.exists() || self.home.path("card.json").exists() && self.home.path("secret").exists() {
            return Ok(());
        }
        renewal::create_lab(&self.home, &self.after.name)
    }

    /// Renews a master's own credentials, for its new user and addresses.
    pub fn renew_own_credentials(&self) -> LabResult<()> {
        renewal::renew_own(&self.home, &self.after.user, &self.after.addresses())
    }

    /// Records what jobs get from the terminal: its variables with the `named` ones, the GPUs that it finds, and its
    /// environment modules. A machine that is up keeps its stored variables and modules, unless it is to run in the
    /// foreground; a Slurm option also replaces the modules. Returns lines about the GPUs, and a note about the
    /// modules.
    pub fn capture_terminal(
        &mut self,
        named: &[(String, String)],
        is_in_foreground: bool,
        has_slurm_option: bool,
    ) -> (String, Option<String>) {
        let keeps_stored = self.before.is_up && !is_in_foreground;
        variables::capture(&mut self.after, named, keeps_stored);
        let gpu_lines = gpus::offer_if_new(&self.before, &mut self.after);
        (gpu_lines, slurm::capture_modules(&mut self.after, !keeps_stored || has_slurm_option))
    }

    /// Saves the new configuration. A worker that must restart first waits for its jobs, unless `stops_jobs` is set.
    pub fn store(&self, stops_jobs: bool, is_in_foreground: bool) -> LabResult<LogOffset> {
        gpus::forget_lost(&self.home, &self.before);
        let MachineChange { home, before, after, .. } = self;
        if !before.is_up {
            // Wait for any supervisor that is still exiting after an interrupted `down`.
            drop(home.wait_for_lock(SUPERVISOR)?);
        }
        let log_offset = LogOffset(fs::metadata(home.path("log")).map_or(0, |file| file.len() as usize));
        for node in after.nodes() {
            home.remove(&format!("{}.failed", node.as_str()));
            waiting::clear_reason(home, *node);
        }
        if home.is_running(SUPERVISOR) && !after.has_same_executable(before) {
            if after.wants_autostart() {
                // Update the unit first, or systemd would restart the old executable.
                autostart::install_unit(home, after);
            }
            launch::kill_supervisor(home, after);
        }
        home.remove(waiting::SKIP_DRAIN_FILE);
        lifetime::begin(home, before, after, is_in_foreground)?;
        home.save(after)?;
        // The token of a new sandboxed user is not valid for the running worker's id, so its jobs could not report.
        let is_locked_out = before.is_up && after.machine_user.is_some() && after.machine_user != before.machine_user;
        if stops_jobs || is_locked_out {
            waiting::skip_drain(home)?;
        }
        Ok(log_offset)
    }

    /// Starts a supervisor in the background unless one runs. Returns once the nodes run with the stored change, or
    /// have reported which jobs delay them. The result says whether the nodes survive logouts and reboots.
    pub fn start(&self, cli: CliHooks, LogOffset(offset): LogOffset) -> LabResult<String> {
        let MachineChange { home, after, .. } = self;
        let survival = autostart::start(home, after, cli)?;
        if let Err(error) = after.nodes().iter().try_for_each(|node| readiness::wait(home, after, *node)) {
            let Some(NotReady::Failed(_)) = error.downcast_ref() else { return Err(error) };
            let log = fs::read(home.path("log"))?;
            let log = String::from_utf8_lossy(log.get(offset..).unwrap_or(&log));
            let cause = log.lines().find_map(|line| line.strip_prefix("error: ")).unwrap_or("the process crashed");
            Err(format!("{error}: {cause}. {}; see {}", self.roll_back()?, home.path("log").display()))?;
        }
        slurm::announce(home, after, cli)?;
        home.remove(waiting::SKIP_DRAIN_FILE);
        Ok(survival)
    }

    /// Instead of [`MachineChange::start`], makes this process the supervisor until it is told to stop. Other commands
    /// may make changes meanwhile. Returns why the worker exited, if it has reached the end of its lifetime.
    pub fn run_in_foreground(self, cli: CliHooks) -> LabResult<Option<String>> {
        self.lock.unlock()?;
        crate::run(&self.home, cli, true)?;
        lifetime::report(&self.home)
    }

    /// Restores the previous options if the machine was already up in the same role, and otherwise shuts its nodes
    /// down. Returns a message that says which happened.
    fn roll_back(&self) -> LabResult<&'static str> {
        let MachineConfig { master, worker, up_options, environment, named_variables, umask, .. } = self.before.clone();
        let mut previous =
            MachineConfig { master, worker, up_options, environment, named_variables, umask, ..self.after.clone() };
        gpus::keep_first_consent(&self.before, &self.after, &mut previous);
        if self.before.is_up && self.before.role == previous.role {
            return self.home.save(&previous).map(|()| "The previous options are in use");
        }
        crate::shut_down(&self.home, previous).map(|()| "Nothing is running")
    }

    /// Names the old copies that `--seal-key-file` does not encrypt. A node only writes them to the log.
    pub fn plaintext_warning(&self) -> Option<String> {
        let MachineChange { home, after, .. } = self;
        after.worker.get("seal-key-file")?;
        let former_masters = home.former_labs().take_while(|lab| lab.0.exists()).map(|lab| lab.path("master"));
        let dirs = after.nodes().iter().filter_map(|node| after.state_dir(home, *node));
        PlaintextLeftovers::find(dirs, former_masters).warning()
    }
}
