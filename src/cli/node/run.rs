//! `node` without a subcommand: runs a master. Also contains the start-up that masters and workers share.
//!
//! [`Setup`] opens the node in steps, and the console reports each one: logging starts once the port is bound, and the
//! node is announced once it has its id. Warnings and errors about the state tell the operator how to choose another
//! directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io, process};

use mutirao_builders::setup::{last_written_text, listen};
use mutirao_builders::{Setup, StartError, StatePlace};
use mutirao_cli_support::options::OptionError;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_core::WorkerExitReason;
use mutirao_os::PROGRAM;
use mutirao_runtime::in_process::run_with_link;
use mutirao_runtime::{BindError, Listener, NodeLaunch, RunError, Stop, Tls, TlsError};
use mutirao_store as store;
use mutirao_store::{StateDir, StateError};
use mutirao_supervisor::lifetime::{self, NeverServed};
use mutirao_supervisor::slurm::allocation::AllocatedWorker;
use mutirao_supervisor::supervised::SupervisedNode;
use mutirao_wire::Address;
use mutirao_wire::shell::shell_word;

use super::console::Console;
use super::option_source::{read_file, with_sources};
use super::options::{NodeOptions, RunArgs};
use super::remote_peers;
use crate::cli::exit;
use crate::cli::lab::{CLI, stored};

/// Gives an error of a starting or failing node its exit code. `?` alone would report each as a general failure.
pub(crate) fn start_error(error: impl Into<StartError>) -> CommandError {
    let error = error.into();
    let code = match error {
        StartError::Run(RunError::Config(_)) => exit::USAGE,
        StartError::PortTaken(_) => exit::PORT_TAKEN,
        StartError::State(StateError::InUse { .. } | StateError::InUseElsewhere { .. }) => exit::STATE_IN_USE,
        StartError::State(_) | StartError::Seal(_) | StartError::Run(RunError::Group(_)) => exit::STATE_UNUSABLE,
        _ => exit::FAILURE,
    };
    CommandError::new(code, error)
}

pub(crate) fn console_error(error: io::Error) -> CommandError {
    format!("the node did not start, because it cannot set up its terminal output: {error}").into()
}

/// Runs a node until it is told to stop.
pub(crate) fn run(args: RunArgs) -> CliResult {
    run_with(args.config.clone(), options(args))
}

/// Runs a node and returns the exit code. `config` is the configuration file's path, used in errors about options.
pub(crate) fn run_with(config: Option<PathBuf>, options: Result<NodeOptions, OptionError>) -> CliResult {
    match options.map_err(CommandError::usage).and_then(run_node) {
        Ok(Stop::Graceful) => Ok(exit::OK),
        Ok(Stop::Forced) => Ok(exit::INTERRUPTED),
        Err(error) => Err(CommandError::new(error.exit_code(), with_sources(&error.message(), config.as_deref()))),
    }
}

/// Merges the options of all sources.
pub(crate) fn options(args: RunArgs) -> Result<NodeOptions, OptionError> {
    let file = args.config.as_deref().map(read_file).transpose()?;
    NodeOptions::resolve(args.or(file.unwrap_or_default()), None)
}

/// Runs a master or a worker, depending on the options.
fn run_node(mut options: NodeOptions) -> CliResult<Stop> {
    let is_worker = options.setup.config.worker.is_some();
    let in_use = |error| CommandError::new(exit::STATE_IN_USE, error);
    let (supervised, _instance_lock) = SupervisedNode::claim(is_worker, CLI).map_err(in_use)?.unzip();
    let allocated = AllocatedWorker::find();
    options.setup.protocols.is_lab = supervised.is_some() || allocated.is_some();
    let tls = supervisor_tls(&options).map_err(CommandError::usage)?;
    check_services(&options.setup).map_err(CommandError::usage)?;
    let bind = options.setup.config.bind;
    let listener = listen(bind).map_err(|error| match error {
        StartError::PortTaken(BindError::Taken(_)) if supervised.is_none() && stored::listens_on(bind.port()) => {
            CommandError::new(exit::PORT_TAKEN, format!("port taken: your lab listens on port {}", bind.port()))
                .with_hint(format!("pick another --port, or stop the lab with `{PROGRAM} down`"))
        }
        error => start_error(error),
    })?;
    let bound = listener.local_addr();
    options.set_bound_port(bound.port());
    let NodeOptions { setup, open, is_first_sprint, log_level, output, manifests, mqtt, lifetime, .. } = options;
    let home = supervised.as_ref().map(|lab| lab.home.clone());
    let (exit_reason_sender, exit_reason) = crossbeam_channel::bounded(1);
    let setup = Setup { tls, ..setup };
    let mut console =
        Console::start(output, log_level, is_worker, &Address::of(bound).to_string()).map_err(console_error)?;
    console.is_open = open;
    if !manifests.is_empty() {
        log::info!("manifests: {}", manifests.iter().map(|it| it.to_string_lossy()).collect::<Vec<_>>().join(", "));
    }
    super::lifetime::prepare(lifetime);
    if is_worker && let Err(error) = mutirao_service::enforce_memory_limit() {
        log::warn!("cannot watch the memory of jobs, so one that uses too much may end this worker: {error}");
    }
    let has_stable_name = setup.name.is_some() || setup.state != StatePlace::Memory;
    let outcome = open_state(setup, open, is_first_sprint, listener, &console).and_then(|launch| {
        let launch = NodeLaunch { launcher: is_worker.then_some(mutirao_locks::launch), ..launch };
        let master = launch.settings.identity.clone();
        let stop = match (mqtt, supervised) {
            (None, None) if lifetime.is_none() => launch.run(&mut console),
            (mqtt, supervised) => run_with_link(launch, &mut console, |node| {
                node.controls().on_exit(exit_reason_sender);
                if let Some(lifetime) = lifetime {
                    super::lifetime::apply(
                        lifetime,
                        home.as_ref().map(lifetime::elapsed).unwrap_or_default(),
                        &node.controls(),
                    );
                    if lifetime.is_in_allocation {
                        super::lifetime::watch_slurm(node.controls())?;
                    }
                }
                supervised.map(|lab| lab.start(node.controls())).transpose()?;
                allocated.map(|allocation| allocation.start(node.controls())).transpose()?;
                mqtt.map(|mqtt| mutirao_mqtt::start(mqtt, master, has_stable_name, node)).transpose()
            }),
        };
        stop.map_err(start_error)
    });
    let exit_reason = exit_reason.try_recv().ok();
    if let Some((home, exit_reason)) = home.as_ref().zip(exit_reason.clone())
        && let Err(error) = lifetime::record_end(home, exit_reason)
    {
        log::warn!("lab: cannot record why this worker exited, so it may be restarted: {error}");
    }
    // Write pending log lines before the final error.
    console.finish();
    if let Some(WorkerExitReason::NeverServed(why)) = exit_reason { Err(NeverServed(why).into()) } else { outcome }
}

/// Opens the state and announces the node, which is already listening. `open` means that other machines can use it
/// without authentication.
fn open_state(
    setup: Setup,
    open: bool,
    is_first_sprint: bool,
    listener: Listener,
    console: &Console,
) -> CliResult<NodeLaunch> {
    let worker_name = setup.name.as_deref().filter(|_| setup.config.worker.is_some());
    let mut dir = setup.find_state(&listener).map_err(|error| explain(error, worker_name))?;
    if let Some(dir) = &mut dir {
        hold_state_dir(dir, setup.fresh).map_err(start_error)?;
    }
    let state = setup.read_state(dir).map_err(start_error)?;
    let address = Address::of(listener.local_addr()).to_string();
    console.announce(&state.identity, &address);
    if setup.config.worker.is_none() {
        let scheme = if setup.security.certificates.as_ref().is_some_and(|it| it.serves()) { "https" } else { "http" };
        log::info!("dashboard: {scheme}://{}/", Address::of(listener.local_addr()).for_this_machine());
    }
    remote_peers::start(&setup, listener.local_addr(), &state.identity, is_first_sprint)
        .map_err(|error| start_error(RunError::Io(error)))?;
    if open {
        log::warn!("--insecure: other machines can reach {address}, and the node does not authenticate them");
    } else if !Address::of(listener.local_addr()).is_loopback() {
        match &setup.security.certificates {
            None => {
                log::warn!(
                    "jobs and files reach {address} unencrypted; `{PROGRAM} admin cert` creates certificates for TLS"
                )
            }
            Some(certificates) if !certificates.has_authority() => {
                log::warn!(
                    "without --tls-ca, {address} also accepts unencrypted connections, and connects to other nodes \
                     without TLS"
                )
            }
            Some(_) => {}
        }
    }
    setup.open(listener, state).map_err(start_error)
}

/// Checks that the directory of `--services` is readable before the node announces itself.
pub(crate) fn check_services(setup: &Setup) -> Result<(), OptionError> {
    let Some(path) = &setup.services.directory else { return Ok(()) };
    fs::read_dir(path).map(drop).map_err(|error| {
        let what = "expected a directory with a manifest for each program, such as ./services";
        OptionError(format!("--services {}: {error}; {what}", path.display()))
    })
}

/// TLS settings for the supervisor; `None` for plain TCP or without a supervisor.
fn supervisor_tls(options: &NodeOptions) -> Result<Option<Tls>, OptionError> {
    let Some(supervisor) = options.supervisor.as_ref().filter(|supervisor| supervisor.tls) else { return Ok(None) };
    let refused = |error: TlsError| match error {
        TlsError::File { .. } => format!("--supervisor-ca {error}"),
        TlsError::NoRoots { .. } => {
            format!("--supervisor tls://{}: {error} with --supervisor-ca FILE", supervisor.address)
        }
        TlsError::Unusable(_) => format!("--supervisor tls://{}: {error}", supervisor.address),
    };
    let tls = Tls::new(options.supervisor_ca.as_deref());
    tls.map(Some).map_err(|error| OptionError(refused(error)))
}

/// Maximum number of directories that are listed. A shared volume may hold hundreds.
const MAX_LISTED: usize = 10;

/// Keeps the state directory's lock renewed, and exits if another machine takes it over. Unless `fresh` is set, also
/// warns about other state directories that are not in use.
fn hold_state_dir(dir: &mut StateDir, fresh: bool) -> Result<(), StartError> {
    dir.keep_marked(|lost| {
        eprintln!("error: {lost}; this node stops at once without writing anything");
        process::exit(exit::STATE_IN_USE.into());
    })?;
    if !fresh {
        warn_of_unused(dir);
    }
    Ok(())
}

/// Warns about unused state directories, in case the operator meant to start the node with one of them.
fn warn_of_unused(dir: &StateDir) {
    let others = newest_first(dir.unused());
    let Some(newest) = others.first() else { return };
    let what = match dir.age() {
        Some(_) => "another directory has unused state for the same port or name",
        None => {
            "nothing is stored for this port yet, so this node starts with empty state; found state for other ports"
        }
    };
    let more = if others.len() > 1 { format!(" and {} more", others.len() - 1) } else { String::new() };
    log::warn!(
        "state: {what}: {}, {}{more}. To start with it instead: {}",
        newest.display(),
        last_written_text(newest),
        command_with(env::args_os(), newest)
    );
}

/// Adds suggested commands to a state directory error.
fn explain(error: StateError, worker_name: Option<&str>) -> CommandError {
    if let (StateError::InUse { dir, pid }, Some(name)) = (&error, worker_name) {
        let process = pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default();
        let cause = format!("state in use by another process{process}: {}", dir.display());
        let hint = format!("a worker named `{name}` is already running: stop it, or give this one another --name");
        return CommandError::new(exit::STATE_IN_USE, cause).with_hint(hint);
    }
    match error {
        StateError::Several { dirs } => {
            let count = dirs.len();
            let dirs = newest_first(&dirs);
            let base = dirs.first().and_then(|dir| dir.parent()).unwrap_or(Path::new("")).display();
            let listed = dirs
                .iter()
                .take(MAX_LISTED)
                .map(|dir| format!("  {}    # {}\n", command_with(env::args_os(), dir), last_written_text(dir)));
            let more = count.saturating_sub(MAX_LISTED);
            let more = if more > 0 { format!("  and {more} older ones in {base}\n") } else { String::new() };
            let cause = format!(
                "state ambiguous: {count} directories in {base} could belong to this node. Nothing was changed. Choose \
                 one with --data-dir, and always start the node with it:\n{}{more}To start with empty state instead, \
                 add --fresh once: it keeps these directories under other names.",
                listed.collect::<String>()
            );
            CommandError::new(exit::STATE_UNUSABLE, cause)
        }
        StateError::InUseElsewhere { ref dir, .. } => {
            let mut beside = (2..).map(|number| dir.with_file_name(format!("node-{number}")));
            let free = beside.find(|place| !place.exists()).expect("the numbers are unlimited");
            let command = command_with(env::args_os(), &free);
            CommandError::new(exit::STATE_IN_USE, format!("{error}:\n  {command}\nNothing was changed."))
        }
        other => start_error(other),
    }
}

fn newest_first(dirs: &[PathBuf]) -> Vec<&Path> {
    let mut dirs: Vec<&Path> = dirs.iter().map(PathBuf::as_path).collect();
    dirs.sort_by_key(|dir| store::age(dir).unwrap_or(Duration::MAX));
    dirs
}

/// The command line `args` with this `--data-dir`, quoted for a shell.
fn command_with(args: impl Iterator<Item = OsString>, dir: &Path) -> String {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let mut words = command_without(args, "--data-dir");
    words.extend(["--data-dir".to_owned(), shell_word(&dir.to_string_lossy())]);
    words.join(" ")
}

/// The words of the command line `args`, quoted for a shell, without this option and its value.
pub(super) fn command_without(args: impl Iterator<Item = OsString>, option: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut is_value = false;
    for word in args.map(|word| word.to_string_lossy().into_owned()) {
        let is_option = word == option;
        if !is_value && !is_option && !word.starts_with(&format!("{option}=")) {
            words.push(shell_word(&word));
        }
        is_value = is_option;
    }
    words
}

#[cfg(test)]
mod tests {
    use mutirao_store::StateDir;

    use super::*;

    const BIND: &str = "127.0.0.1:9101";

    fn open(base: &tempfile::TempDir) -> Result<StateDir, StateError> {
        StateDir::open(base.path(), BIND.parse().unwrap())
    }

    #[test]
    fn each_failure_has_its_exit_code() {
        let base = tempfile::tempdir().unwrap();
        let _held = open(&base).unwrap();
        let in_use = start_error(StartError::State(open(&base).unwrap_err()));
        assert_eq!(in_use.exit_code(), exit::STATE_IN_USE);
        let taken = start_error(StartError::PortTaken(BindError::Taken(BIND.parse().unwrap())));
        assert_eq!(taken.exit_code(), exit::PORT_TAKEN);
        assert!(taken.message().contains("port taken") && taken.message().contains("--port"), "{taken:?}");
        let held = BindError::Other(BIND.parse().unwrap(), std::io::ErrorKind::AddrInUse.into());
        assert!(StartError::PortTaken(held).to_string().ends_with("or try again in a minute"));
        let denied = BindError::Other(BIND.parse().unwrap(), std::io::ErrorKind::PermissionDenied.into());
        assert_eq!(start_error(StartError::Bind(denied)).exit_code(), exit::FAILURE);
    }

    #[test]
    fn the_command_line_overrides_the_file_and_the_file_overrides_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        fs::write(&file, "port = 9200\ninterval = 1\npeer = ['a:1', 'b:2']\n").unwrap();
        let line = RunArgs { config: Some(file.clone()), port: Some(9300), ..RunArgs::default() };
        let Ok(NodeOptions { setup: Setup { config, .. }, .. }) = options(line) else { panic!("the options are good") };
        assert_eq!((config.bind.port(), config.interval.as_secs(), config.timeout.as_secs()), (9300, 1, 6));
        assert_eq!(config.peers.len(), 2);
        fs::write(&file, "prot = 9200\n").unwrap();
        let line = RunArgs { config: Some(file), ..RunArgs::default() };
        let failure = run(line).unwrap_err();
        assert_eq!(failure.exit_code(), exit::USAGE);
        assert!(failure.message().contains("prot"), "{failure:?}");
    }

    #[cfg(unix)]
    #[test]
    fn a_suggested_command_replaces_the_directory_and_is_shell_quoted() {
        let command = |line: &[&str]| command_with(line.iter().map(OsString::from), Path::new("/v/a b"));
        assert_eq!(command(&["node", "--port", "9101"]), "node --port 9101 --data-dir '/v/a b'");
        let line = ["node", "--data-dir", "/v", "worker", "--name", "Ana's", "--data-dir=/w"];
        assert_eq!(command(&line), r"node worker --name 'Ana'\''s' --data-dir '/v/a b'");
    }
}
