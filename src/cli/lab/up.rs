//! `node up` and `node down`: configure, start and stop this machine's lab nodes.
//!
//! `up` returns once the nodes run with the new options, or have reported which jobs are delaying them. If a node fails
//! to start, the previous options are restored.

use std::net::TcpListener;
use std::path::PathBuf;
use std::{env, fs, thread};

use clap::Args;
use mutirao_batch::fields::parse_env;
use mutirao_builders::setup::listen;
use mutirao_cli_support::ProgramName;
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::home::{LabHome, POLL_INTERVAL, host_name};
use mutirao_lab::hosts::HOST_VARIABLE;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{CredentialError, LabResult, renewal};
use mutirao_os::PROGRAM;
use mutirao_process::sandbox::{NAMESPACES_HINT, SandboxSupport};
use mutirao_store::PlaintextLeftovers;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_supervisor::readiness::{self, NotReady};
use mutirao_supervisor::{SUPERVISOR, autostart, clones, launch, lifetime, local_disk, slurm, variables, waiting};
use mutirao_wire::shell::shell_word;

use super::options::{self, GivenNodeOptions};
use super::{CLI, login_node, usage};
use crate::cli::node::run::NodeRunError;
use crate::cli::node_args::{AddressList, with_default_port};

const WAITING_NOTICE: &str =
    "waiting for running jobs; any still running after the worker's grace period are stopped and queued again";

/// Options of `node up`.
#[derive(Args, Debug, Default)]
pub(crate) struct UpArgs {
    /// Run in the foreground until Ctrl-C or SIGTERM; for containers and batch systems
    #[arg(long)]
    foreground: bool,

    /// Restart without waiting for running jobs; they are stopped and requeued
    #[arg(long)]
    now: bool,

    /// Store an environment variable for jobs; without =VALUE, use its current value. Can be repeated
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = parse_env)]
    env: Vec<(String, String)>,

    // For `invite --ssh`, which names the machine itself, and passes the rest of the report on.
    #[arg(long, hide = true)]
    pub(super) brief: bool,

    #[arg(long, hide = true)]
    supervise: Option<PathBuf>,

    #[arg(long, hide = true)]
    stand_by: Option<PathBuf>,

    #[arg(long, hide = true)]
    allocation: Option<PathBuf>,

    #[arg(long, hide = true, requires = "allocation")]
    for_master: Option<String>,

    #[arg(long, hide = true, requires = "allocation")]
    allocation_kind: Option<usize>,

    /// New address of a lab master or a neighbour; its fingerprint must match
    #[arg(long, value_name = "HOST:PORT", value_parser = with_default_port)]
    pub(super) master: Vec<AddressList>,

    #[command(flatten)]
    pub(super) given: GivenNodeOptions,
}

pub(crate) fn up(args: &UpArgs) -> LabResult<String> {
    if let Some(dir) = &args.supervise {
        mutirao_os::detach_from_terminal();
        return mutirao_supervisor::run(&LabHome(dir.clone()), CLI, false).map(|()| "stopped".to_owned());
    }
    if let Some(dir) = &args.stand_by {
        return slurm::standby::run(&LabHome(dir.clone()), CLI).map(|()| "stopped".to_owned());
    }
    if let Some(dir) = &args.allocation {
        let master = args.for_master.as_deref().unwrap_or_default();
        return slurm::allocation::run(&LabHome(dir.clone()), master, args.allocation_kind.unwrap_or(0));
    }
    let mut change = MachineChange::begin()?;
    login_node::reject_if_on_other_node(&change.home, "up")?;
    super::routes::learn(&change.home, &change.machine, &args.master)?;
    change.check_clone()?;
    change.check_other_hosts()?;
    change.prepare(&args.given)?;
    change.create_lab_if_new()?;
    if change.before.exists()
        && let Err(error) = renewal::renew(&change.home, change.machine.role, &AdmissionRequest::default())
    {
        if error == CredentialError::Revoked {
            Err(format!("{error}. After `{PROGRAM} down --leave`, this machine can start a lab of its own"))?;
        }
        eprintln!(
            "warning: no other machine of the lab answers: {error}. If the master's address changed, run `{PROGRAM} \
             up --master HOST:PORT`"
        );
    }
    change.commit(args, "")
}

/// A pending change to this machine's configuration. A lock ensures that only one command makes a change at a time.
pub(super) struct MachineChange {
    pub(super) home: LabHome,
    pub(super) before: MachineConfig,
    pub(super) machine: MachineConfig,
    lock: fs::File,
}

impl MachineChange {
    pub(super) fn begin() -> LabResult<MachineChange> {
        let home = LabHome::find()?;
        home.create()?;
        let lock = home.wait_for_lock("command")?;
        let before: MachineConfig = home.load()?;
        Ok(MachineChange { home, machine: before.clone(), before, lock })
    }

    /// Applies and validates the options. Nothing is stored yet.
    pub(super) fn prepare(&mut self, given: &GivenNodeOptions) -> LabResult<()> {
        let MachineChange { home, before, machine, .. } = self;
        given.apply(machine)?;
        if machine.role == MemberRole::Master && !(before.exists() && before.role == MemberRole::Master) {
            // Store this limit in each new master's options. Changing the built-in default would also affect masters
            // that were set up by an earlier release.
            machine.master.entry("max-file-bytes".to_owned()).or_insert(vec!["1T".to_owned()]);
        }
        machine.only_stored_variables |= !before.exists();
        if !machine.exists() {
            machine.name =
                machine.up_options.remove("name").and_then(|mut names| names.pop()).unwrap_or_else(host_name);
        }
        machine.is_up = true;
        machine.use_current_executable()?;
        machine.look_for_pythons(home.is_running("worker"));
        if !home.is_running(SUPERVISOR) {
            variables::capture_account(machine);
            machine.user = ["USER", "LOGNAME", "USERNAME"].iter().find_map(|it| env::var(it).ok()).unwrap_or_default();
        }
        if before.state_dir(home, MemberRole::Master).is_some() && machine.state_dir(home, MemberRole::Master).is_none()
        {
            let [from, to] =
                [&*before, &*machine].map(|it| it.data_dir(home, MemberRole::Master).display().to_string());
            Err(usage(format!(
                "cannot change --data-dir: the jobs are in {from}; after `{PROGRAM} down`, move that directory to {to}"
            )))?;
        }
        let keeps_port = before.role == MemberRole::Master && before.bind().port() == machine.bind().port();
        if machine.role == MemberRole::Master
            && !(keeps_port && (home.is_running(SUPERVISOR) || home.is_running("master")))
        {
            let port = listen(machine.bind()).map_err(NodeRunError::Start)?.local_addr().port();
            machine.master.insert("port".to_owned(), vec![port.to_string()]);
        }
        options::check(machine)?;
        match slurm::prepare(home, machine, given.has_slurm_option()) {
            Err(error) if error.is::<slurm::InvalidOptions>() => Err(usage(error.to_string()))?,
            outcome => outcome,
        }
    }

    /// Checks that this machine is not a clone using another's identity. A running supervisor checks that itself.
    pub(super) fn check_clone(&mut self) -> LabResult<()> {
        if self.machine.exists() && !self.home.is_running(SUPERVISOR) {
            clones::check(&self.home, &mut self.machine)?;
        }
        Ok(())
    }

    /// Fails if this machine may already have a lab under a previous host name, so that it does not accidentally create
    /// a second one.
    fn check_other_hosts(&self) -> LabResult<()> {
        let has_left_a_lab = self.home.0.with_extension("before-1").exists();
        if self.before.exists() || has_left_a_lab || env::var_os(HOST_VARIABLE).is_some() {
            return Ok(());
        }
        if let Some(hint) = renamed_host_hint(&self.home, "up") {
            let own = host_name();
            Err(usage(format!(
                "{hint}. To add this machine to that lab, use `{PROGRAM} invite` there. For a separate lab, type \
                 `{HOST_VARIABLE}={own} {PROGRAM} up`"
            )))?;
        }
        if let Some(host) = self.home.other_host_dirs().iter().find_map(LabHome::host) {
            eprintln!(
                "note: this starts a new lab, separate from the lab on {host}, which has the same home directory"
            );
        }
        Ok(())
    }

    /// Refuses to change the master's address while busy workers still need it to deliver their results.
    fn check_busy_workers(&self) -> LabResult<()> {
        let [old, new] = [self.before.bind(), self.machine.bind()];
        let stays = old == new || old.port() == new.port() && new.ip().is_unspecified();
        // Ignore this machine's own worker, which picks up the new address automatically.
        let own = waiting::worker_id(&self.home, &self.before).unwrap_or_default();
        if !stays
            && self.home.is_running("master")
            && let Ok(Some(jobs)) =
                waiting::running_jobs(&self.home, &self.before.local_address().to_string(), &|id| id != own)
        {
            Err(usage(format!(
                "a new --host or --port would interrupt {jobs}; wait until nothing runs, or add --now"
            )))?;
        }
        Ok(())
    }

    /// Makes a new master use any free port if the default one is taken.
    pub(super) fn avoid_taken_port(&mut self) {
        if !self.machine.master.contains_key("port") && TcpListener::bind(self.machine.bind()).is_err() {
            self.machine.master.insert("port".to_owned(), vec!["0".to_owned()]);
        }
    }

    pub(super) fn create_lab_if_new(&self) -> LabResult<()> {
        if self.before.exists() || self.home.path("card.json").exists() && self.home.path("secret").exists() {
            return Ok(());
        }
        renewal::create_lab(&self.home, &self.machine.name)
    }

    /// Stores the change and waits for the nodes. Returns the report, which starts with `preamble`.
    pub(super) fn commit(mut self, args: &UpArgs, preamble: &str) -> LabResult<String> {
        if !args.now {
            self.check_busy_workers()?;
        }
        let keeps_variables = self.before.is_up && !args.foreground;
        variables::capture(&mut self.machine, &args.env, keeps_variables);
        let preamble = preamble.to_owned() + &super::gpus::offer_if_new(&self.before, &mut self.machine);
        if let Some(note) = slurm::capture_modules(&mut self.machine, !keeps_variables || args.given.has_slurm_option())
        {
            eprintln!("{note}");
        }
        if args.given.has_slurm_option() && slurm::requests_signal(&self.machine) {
            eprintln!(
                "note: jobs do not get the --signal of --sbatch; submit with --stop-within to get an early SIGTERM"
            );
        }
        let MachineChange { home, before, machine, .. } = &self;
        if args.foreground && home.is_running(SUPERVISOR) {
            Err(usage(format!("--foreground: this machine is up already; type `{PROGRAM} down` first")))?;
        }
        if machine.role == MemberRole::Master {
            renewal::renew_own(home, &machine.user, &machine.addresses())?;
            if let Some(trusted) = machine.worker.get("trust-circle") {
                super::circles::warn_of_unknown(home, trusted)?;
            }
        }
        if !before.is_up {
            // Wait for any supervisor that is still exiting after an interrupted `down`.
            drop(home.wait_for_lock(SUPERVISOR)?);
        }
        let logged = fs::metadata(home.path("log")).map_or(0, |file| file.len() as usize);
        machine.nodes().iter().for_each(|node| home.remove(&format!("{}.failed", node.as_str())));
        machine.nodes().iter().for_each(|node| waiting::clear_reason(home, *node));
        if home.is_running(SUPERVISOR) && !machine.has_same_executable(before) {
            if machine.wants_autostart() {
                // Update the unit first, or systemd would restart the old executable.
                autostart::install_unit(home, machine);
            }
            launch::kill_supervisor(home, machine);
        }
        home.remove(waiting::SKIP_DRAIN_FILE);
        lifetime::begin(home, before, machine, args.foreground)?;
        home.save(machine)?;
        if args.now || machine.uses_sandbox() && !before.uses_sandbox() && waiting::has_legacy_worker(home) {
            waiting::skip_drain(home)?;
        }
        self.warn_of_plaintext();
        if machine.role < MemberRole::Worker {
            return Ok(format!(
                "{preamble}Commands on this machine go to the lab at {}.",
                machine.masters(home)?.join(", ")
            ));
        }
        if args.foreground {
            println!("{preamble}{}", self.report("It runs until Ctrl-C.", true)?);
            self.lock.unlock()?;
            mutirao_supervisor::run(home, CLI, true)?;
            return Ok(lifetime::report(home)?.unwrap_or_else(|| "stopped".to_owned()));
        }
        let mut survives = autostart::start(home, machine, CLI)?;
        for node in machine.nodes() {
            match readiness::wait(home, machine, *node) {
                Err(error) if matches!(error.downcast_ref(), Some(NotReady::Failed(_))) => {
                    let log = fs::read(home.path("log"))?;
                    let log = String::from_utf8_lossy(log.get(logged..).unwrap_or(&log));
                    let cause =
                        log.lines().find_map(|line| line.strip_prefix("error: ")).unwrap_or("the process crashed");
                    let state = self.roll_back()?;
                    Err(format!("{error}: {cause}. {state}; see {}", home.path("log").display()))?;
                }
                outcome => outcome?,
            }
        }
        slurm::announce(home, machine, CLI)?;
        if machine.role == MemberRole::Worker
            && !machine.is_desktop()
            && ["lend-hours", "lend-when"].iter().any(|it| machine.worker.contains_key(*it))
        {
            eprintln!(
                "note: --lend-hours and --lend-when do not limit this lab's own jobs; add --desktop to apply them to \
                 everybody's jobs but yours"
            );
        }
        if before.exists() && before.role == MemberRole::Master && before.bind().port() != machine.bind().port() {
            eprintln!(
                "warning: the port has changed, so machines that know only this master need `{PROGRAM} up --master \
                 HOST:PORT`"
            );
        }
        home.remove(waiting::SKIP_DRAIN_FILE);
        if let Some(waits) = waiting::read_reason(home, machine, MemberRole::Worker) {
            survives += &format!(
                "\n{waits}\n`{} up --now` stops the jobs instead, and queues them again.",
                ProgramName::invocation()
            );
        }
        let report = if args.brief { survives } else { self.report(&survives, cfg!(windows))? };
        Ok(format!("{preamble}{report}"))
    }

    /// Names the old copies that `--seal-key-file` does not encrypt. A node only writes them to the log.
    fn warn_of_plaintext(&self) {
        let MachineChange { home, machine, .. } = self;
        if !machine.worker.contains_key("seal-key-file") {
            return;
        }
        let former_labs = (1..).map(|number| home.0.with_extension(format!("before-{number}")));
        let former_masters = former_labs.take_while(|dir| dir.exists()).map(|dir| dir.join("master"));
        let dirs = machine.nodes().iter().filter_map(|node| machine.state_dir(home, *node));
        if let Some(warning) = PlaintextLeftovers::find(dirs, former_masters).warning() {
            eprintln!("warning: {warning}");
        }
    }

    /// Restores the previous options if the machine was already up in the same role, and otherwise shuts its nodes
    /// down. Returns a message that says which happened.
    fn roll_back(&self) -> LabResult<&'static str> {
        let MachineConfig { master, worker, up_options, environment, named_variables, umask, .. } = self.before.clone();
        let mut previous =
            MachineConfig { master, worker, up_options, environment, named_variables, umask, ..self.machine.clone() };
        super::gpus::keep_first_consent(&self.before, &self.machine, &mut previous);
        if self.before.is_up && self.before.role == previous.role {
            return self.home.save(&previous).map(|()| "The previous options are in use");
        }
        mutirao_supervisor::shut_down(&self.home, previous).map(|()| "Nothing is running")
    }

    fn report(&self, survives: &str, inherits_variables: bool) -> LabResult<String> {
        let MachineChange { home, machine, .. } = self;
        let differing = variables::differing(machine).join(", ");
        if !differing.is_empty() {
            eprintln!(
                "note: this terminal has a different {differing}, but jobs keep the saved values; --env NAME updates \
                 one"
            );
        }
        let program = ProgramName::invocation();
        let word = |name: &str| shell_word(&home.path(name).to_string_lossy());
        let master = machine.masters(home)?.into_iter().next().unwrap_or_default();
        let in_allocations =
            machine.max_allocations().map(|max| format!("workers in Slurm's allocations (at most {max})"));
        let workers = in_allocations.as_deref().unwrap_or("a worker");
        let what = match machine.role {
            MemberRole::Master => format!("a master on port {} and {workers}", machine.bind().port()),
            _ => format!("{workers} for {master}"),
        };
        let mut text = format!("{} is up, with {what}.\n{survives}\n\n", machine.display_name());
        let mut given = machine.master.clone();
        given.remove("port");
        given.extend(machine.worker.clone().into_iter().chain(machine.up_options.clone()));
        let given =
            given.iter().flat_map(|(name, all)| all.iter().map(move |it| format!(" --{name}={}", shell_word(it))));
        text.extend(Some(given.collect::<String>()).filter(|it| !it.is_empty()).map(|it| format!("options   {it}\n")));
        let names = Vec::from_iter(machine.environment.keys().cloned()).join(" ");
        if inherits_variables {
            text += "variables  jobs get all of this terminal's variables\n";
        } else if !machine.only_stored_variables {
            text += &format!("variables  jobs get {names}; --env NAME adds one\n");
            text += "           without systemd, also this terminal's other variables, until a reboot or --unset env\n";
        } else {
            text += &format!("variables  jobs get only {names}; --env NAME adds one\n");
        }
        if in_allocations.is_some() {
            let modules = slurm::loaded_modules(machine);
            text.extend((!modules.is_empty()).then(|| format!("modules    {}\n", modules.join(" "))));
            text += "relay      if compute nodes cannot reach a master, this machine opens a port for them\n";
        }
        if let Some(dir) = local_disk::state_dir(home, machine) {
            text += &format!("caches     {} (the home directory is on the network; see --data-dir)\n", dir.display());
        } else if local_disk::is_needed(home, machine) {
            eprintln!(
                "warning: no local disk was found, so caches and job files are on a network file system; --data-dir moves them"
            );
        }
        match super::health::sandbox() {
            _ if in_allocations.is_some() => {
                text += "guests     each Slurm allocation tests its sandbox when it starts\n"
            }
            sandbox @ SandboxSupport::WithoutNamespaces(_) => {
                eprintln!("note: {sandbox}. To change that, {NAMESPACES_HINT}");
                text += "guests     this machine can run neighbours' commands in a sandbox, without namespaces\n";
            }
            sandbox => text += &format!("guests     {sandbox}\n"),
        }
        text += &format!("dashboard  https://{master}/ (the browser will warn about the lab's certificate)\n");
        text += &format!("password   cat {}\n", word("client.token"));
        text += &format!("log        {}\n", word("log"));
        // cmd.exe does not treat single quotes as quotes.
        let example = if cfg!(windows) { r#""echo hello {}""# } else { "'echo hello {}'" };
        text += &format!("try        {program} each {example} ::: 1 2 3\n");
        if machine.role == MemberRole::Master {
            text += &format!("add more   {program} invite\n");
        }
        Ok(text + &format!("stop       {program} down"))
    }
}

/// If this machine may have been renamed, returns a hint on how to run `command` with the lab directory of its previous
/// host name.
fn renamed_host_hint(home: &LabHome, command: &str) -> Option<String> {
    let others = home.other_host_dirs();
    let hosts = Vec::from_iter(others.iter().filter(|other| other.may_be_this_host()).filter_map(LabHome::host));
    let name = if hosts.len() > 1 { "NAME" } else { hosts.first()? };
    let hosts = hosts.join(", ");
    Some(format!(
        "this home directory has the lab of {hosts}. If this machine was called {name}, type `{HOST_VARIABLE}={name} {PROGRAM} {command}`"
    ))
}

pub(crate) fn down() -> LabResult<String> {
    let home = LabHome::find()?;
    if !home.load::<MachineConfig>()?.exists() {
        if let Some((host, false)) = login_node::other_login_node(&home) {
            return Ok(format!("your lab on {host} is down already"));
        }
        login_node::reject_if_on_other_node(&home, "down")?;
        if let Some(hint) = renamed_host_hint(&home, "down") {
            return Ok(format!("nothing was stopped: {hint}"));
        }
        return Ok(format!("nothing is running that was started by `{PROGRAM} up` or `{PROGRAM} join`"));
    }
    let change = MachineChange::begin()?;
    thread::spawn(|| {
        thread::sleep(POLL_INTERVAL * 15);
        eprintln!("{WAITING_NOTICE}");
    });
    mutirao_supervisor::shut_down(&change.home, change.machine)?;
    let program = ProgramName::invocation();
    let name = change.before.display_name();
    Ok(format!("{name} is down. Its data stays in {}, and `{program} up` starts it again.", change.home.0.display()))
}
