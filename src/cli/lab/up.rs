//! `mutirao up` and `mutirao down`: configure, start and stop this machine's lab nodes.
//!
//! [`MachineChange`] does the work. This module passes it the options, and prints notes and the report.

use std::path::PathBuf;
use std::thread;

use clap::Args;
use mutirao_batch::fields::parse_env;
use mutirao_cli_support::{CliResult, ProgramName};
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::home::{LabHome, POLL_INTERVAL};
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{CredentialError, renewal};
use mutirao_os::PROGRAM;
use mutirao_process::sandbox::SandboxSupport;
use mutirao_supervisor::change::MachineChange;
use mutirao_supervisor::machine::{MachineConfig, NEW_MASTER_OPTION, sandbox};
use mutirao_supervisor::{SUPERVISOR, local_disk, other_hosts, slurm, variables, waiting};
use mutirao_wire::shell::shell_word;

use super::options::{self, GivenNodeOptions};
use super::{CLI, refusal};
use crate::cli::node::run::start_error;
use crate::cli::node_args::{AddressList, with_default_port};

const WAITING_NOTICE: &str =
    "waiting for running jobs; any still running after the worker's grace period are stopped and queued again";

/// Options of `mutirao up`.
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

pub(crate) fn up(args: &UpArgs) -> CliResult<String> {
    // The hidden options run the processes that the supervisor consists of.
    if let Some(dir) = &args.supervise {
        mutirao_os::detach_from_terminal();
        return Ok(mutirao_supervisor::run(&LabHome(dir.clone()), CLI, false).map(|()| "stopped".to_owned())?);
    }
    if let Some(dir) = &args.stand_by {
        return Ok(slurm::standby::run(&LabHome(dir.clone()), CLI).map(|()| "stopped".to_owned())?);
    }
    if let Some(dir) = &args.allocation {
        let master = args.for_master.as_deref().unwrap_or_default();
        return Ok(slurm::allocation::run(&LabHome(dir.clone()), master, args.allocation_kind.unwrap_or(0))?);
    }
    let mut change = MachineChange::begin()?;
    other_hosts::reject_if_on_other_node(&change.home, "up").map_err(refusal)?;
    for address in args.master.iter().flat_map(|list| &list.0) {
        if !change.before.exists() {
            let hint = format!("`{PROGRAM} invite` on the master prints the join command");
            return Err(refusal("--master: this machine is not in a lab").with_hint(hint));
        }
        change.learn_master_address(address)?;
    }
    change.check_clone()?;
    if !change.before.exists()
        && let Some(host) = other_hosts::check_first_lab(&change.home).map_err(refusal)?
    {
        eprintln!("note: this starts a new lab, separate from the lab on {host}, which has the same home directory");
    }
    apply_options(&mut change, &args.given)?;
    change.create_lab_if_new()?;
    if change.before.exists()
        && let Err(error) = renewal::renew(&change.home, change.after.role, &AdmissionRequest::default())
    {
        if error == CredentialError::Revoked {
            Err(format!("{error}. After `{PROGRAM} down --leave`, this machine can start a lab of its own"))?;
        }
        eprintln!(
            "warning: no other machine of the lab answers: {error}. If the master's address changed, run `{PROGRAM} \
             up --master HOST:PORT`"
        );
    }
    commit(change, args, "")
}

/// Adds the options to the change, and validates the result. Nothing is stored yet.
pub(super) fn apply_options(change: &mut MachineChange, given: &GivenNodeOptions) -> CliResult<()> {
    given.apply(&mut change.after)?;
    change.complete()?;
    change.check_data_dir().map_err(refusal)?;
    change.settle_port().map_err(|error| start_error(error).before_any_change())?;
    options::check(&change.after)?;
    slurm::prepare(&change.home, &mut change.after, given.has_slurm_option())
        .map_err(|error| if error.is::<slurm::InvalidOptions>() { refusal(error) } else { error.into() })
}

/// Stores the change and waits for the nodes. Returns the report, which starts with `preamble`.
pub(super) fn commit(mut change: MachineChange, args: &UpArgs, preamble: &str) -> CliResult<String> {
    if !args.now {
        change.check_busy_workers().map_err(refusal)?;
    }
    let (gpu_lines, modules_note) = change.capture_terminal(&args.env, args.foreground, args.given.has_slurm_option());
    let preamble = format!("{preamble}{gpu_lines}");
    let MachineChange { home, after, .. } = &change;
    if let Some(note) = modules_note {
        eprintln!("{note}");
    }
    if args.given.has_slurm_option() && slurm::requests_signal(after) {
        eprintln!("note: jobs do not get the --signal of --sbatch; submit with --stop-within to get an early SIGTERM");
    }
    if args.foreground && home.is_running(SUPERVISOR) {
        return Err(refusal(format!("--foreground: this machine is up already; type `{PROGRAM} down` first")));
    }
    if after.role == MemberRole::Master {
        change.renew_own_credentials()?;
        if let Some(trusted) = after.worker.get("trust-circle") {
            super::circles::warn_of_unknown(home, trusted)?;
        }
    }

    let log_offset = change.store(args.now, args.foreground)?;
    if let Some(warning) = change.plaintext_warning() {
        eprintln!("warning: {warning}");
    }
    if after.role < MemberRole::Worker {
        return Ok(format!("{preamble}Commands on this machine go to the lab at {}.", after.masters(home)?.join(", ")));
    }
    if args.foreground {
        println!("{preamble}{}", report(home, after, "It runs until Ctrl-C.", true)?);
        return Ok(change.run_in_foreground(CLI)?.unwrap_or_else(|| "stopped".to_owned()));
    }

    let mut survival = change.start(CLI, log_offset)?;
    warn_of_surprises(&change);
    if let Some(delay) = waiting::read_reason(home, after, MemberRole::Worker) {
        let program = ProgramName::invocation();
        survival += &format!("\n{delay}\n`{program} up --now` stops the jobs instead, and queues them again.");
    }
    Ok(preamble + &if args.brief { survival } else { report(home, after, &survival, cfg!(windows))? })
}

/// Points out options whose effect the user may not expect.
fn warn_of_surprises(MachineChange { before, after, .. }: &MachineChange) {
    let limits_lending = ["lend-hours", "lend-when"].iter().any(|it| after.worker.contains_key(*it));
    if after.role == MemberRole::Worker && !after.is_desktop() && limits_lending {
        eprintln!(
            "note: --lend-hours and --lend-when do not limit this lab's own jobs; add --desktop to apply them to \
             everybody's jobs but yours"
        );
    }
    if before.exists() && before.role == MemberRole::Master && before.bind().port() != after.bind().port() {
        eprintln!(
            "warning: the port has changed, so machines that know only this master need `{PROGRAM} up --master \
             HOST:PORT`"
        );
    }
}

/// Describes the machine that is up, and what to do next. `survival` says for how long it stays up.
fn report(home: &LabHome, machine: &MachineConfig, survival: &str, inherits_variables: bool) -> CliResult<String> {
    let differing = variables::differing(machine).join(", ");
    if !differing.is_empty() {
        eprintln!(
            "note: this terminal has a different {differing}, but workers keep the saved values; --env NAME updates \
             one"
        );
    }
    let program = ProgramName::invocation();
    let word = |name: &str| shell_word(&home.path(name).to_string_lossy());
    let master = machine.masters(home)?.into_iter().next().unwrap_or_default();
    let in_allocations = machine.max_allocations().map(|max| format!("workers in Slurm's allocations (at most {max})"));
    let workers = in_allocations.as_deref().unwrap_or("a worker");
    let what = match machine.role {
        MemberRole::Master => format!("a master on port {} and {workers}", machine.bind().port()),
        _ => format!("{workers} for {master}"),
    };
    let mut text = format!("{} is up, with {what}.\n{survival}\n\n", machine.display_name());
    let mut given = machine.master.clone();
    given.remove("port");
    given.retain(|option, values| option != NEW_MASTER_OPTION.0 || *values != [NEW_MASTER_OPTION.1]);
    given.extend(machine.worker.clone().into_iter().chain(machine.up_options.clone()));
    let given = given.iter().flat_map(|(name, all)| all.iter().map(move |it| format!(" --{name}={}", shell_word(it))));
    text.extend(Some(given.collect::<String>()).filter(|it| !it.is_empty()).map(|it| format!("options   {it}\n")));
    let names = Vec::from_iter(machine.environment.keys().cloned()).join(" ");
    if inherits_variables {
        text += "variables  jobs get all of this terminal's variables\n";
    } else if !machine.only_stored_variables {
        text += &format!("variables  jobs get {names}; --env NAME adds one\n");
        text += "           without systemd, also this terminal's other variables, until a reboot or --unset env\n";
    } else {
        text += &format!("variables  workers keep only {names}; --env NAME adds one\n");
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
    match sandbox() {
        _ if in_allocations.is_some() => text += "guests     each Slurm allocation tests its sandbox when it starts\n",
        // `doctor` explains what that means, and how to change it.
        SandboxSupport::WithoutNamespaces(_) => {
            text += "guests     this machine can run neighbours' commands in a sandbox, without namespaces\n";
        }
        sandbox => text += &format!("guests     {sandbox}\n"),
    }
    // The dashboard shows everybody's jobs, so it refuses the token of a sandboxed user.
    if machine.machine_user.is_none() {
        text += &format!("dashboard  https://{master}/ (the browser will warn about the lab's certificate)\n");
        text += &format!("password   cat {}\n", word("client.token"));
    }
    text += &format!("log        {}\n", word("log"));
    // cmd.exe does not treat single quotes as quotes.
    let example = if cfg!(windows) { r#""echo hello {}""# } else { "'echo hello {}'" };
    text += &format!("try        {program} each {example} ::: 1 2 3\n");
    if machine.role == MemberRole::Master {
        text += &format!("add more   {program} invite\n");
    }
    Ok(text + &format!("stop       {program} down"))
}

pub(crate) fn down() -> CliResult<String> {
    let home = LabHome::find()?;
    if !home.load::<MachineConfig>()?.exists() {
        if let Some((host, false)) = other_hosts::other_login_node(&home) {
            return Ok(format!("your lab on {host} is down already"));
        }
        other_hosts::reject_if_on_other_node(&home, "down").map_err(refusal)?;
        if let Some(hint) = other_hosts::renamed_host_hint(&home, "down") {
            return Ok(format!("nothing was stopped: {hint}"));
        }
        return Ok(format!("nothing is running that was started by `{PROGRAM} up` or `{PROGRAM} join`"));
    }
    let change = MachineChange::begin()?;
    thread::spawn(|| {
        thread::sleep(POLL_INTERVAL * 15);
        eprintln!("{WAITING_NOTICE}");
    });
    mutirao_supervisor::shut_down(&change.home, change.after)?;
    let program = ProgramName::invocation();
    let name = change.before.display_name();
    if change.before.role < MemberRole::Worker {
        return Ok(format!("Commands on this machine no longer go to the lab. `{program} up` connects them again."));
    }
    Ok(format!("{name} is down. Its data stays in {}, and `{program} up` starts it again.", change.home.0.display()))
}
