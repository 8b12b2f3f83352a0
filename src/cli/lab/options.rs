//! The master and worker options accepted by `mutirao up` and `mutirao join`, and whether each is passed to the
//! machine's master or its worker.
//!
//! The options are taken from the definitions of `mutirao master` and `mutirao worker`, so a new node option needs no
//! change here.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::whole_number;
use mutirao_lab::LabResult;
use mutirao_lab::roster::{MemberRole, parse_name};
use mutirao_os::PROGRAM;
use mutirao_supervisor::WorkerOptions;
use mutirao_supervisor::machine::{MachineConfig, OptionValues};

use super::refusal;
use crate::cli::node::options::{NodeOptions, RunArgs, complete};
use crate::cli::node::worker::WorkerArgs;
use crate::cli::node::{run, worker};

/// The node options that `up` and `join` do not accept, and what to do instead. Either the lab sets them itself, or
/// they would weaken its security or discard its data at each start.
const RESERVED_OPTIONS: &[(&str, &str)] = &[
    (
        "secret-file token-file tls-ca tls-cert tls-key tls-client-auth insecure allow-exec-from-anybody",
        "a lab always uses its own secret and TLS; this option is for `mutirao master` and `mutirao worker`",
    ),
    ("master", "to work for another master, run `mutirao invite` there, and then the command that it prints"),
    (
        "config",
        "a lab remembers its options, so pass them once; only `mutirao master` and `mutirao worker` read a file",
    ),
    ("output", "a lab runs in the background and writes to its log; `mutirao top` shows what it does"),
    ("fresh ephemeral", "a lab keeps its data; to start over, run `mutirao down --leave` first"),
];

/// The node options that the help shows.
const VISIBLE_OPTIONS: &str = "port advertise slots has lend-hours lend-when lend-slots desktop owner share confine guest-network \
    trust-circle detect-gpus use-busy-gpus forward on-event end-when-idle end-after";

/// Of the options that both nodes have, `FOR_MASTER` go only to the master if there is one, and `FOR_WORKER` only to
/// the worker.
const FOR_MASTER: &str = "port host discovery allow-open http-host http-origin";
const FOR_WORKER: &str = "allow-exec services";

fn contains_word(list: &str, name: &str) -> bool {
    list.split(' ').any(|word| word == name)
}

/// What to do instead of passing the option `name`, if it is reserved.
fn reserved_tip(name: &str) -> Option<&'static str> {
    RESERVED_OPTIONS.iter().find(|(names, _)| contains_word(names, name)).map(|(_, tip)| *tip)
}

/// Explains why `up` or `join` rejects a reserved option, in place of clap's suggestion of a similar one.
pub(in crate::cli) fn with_reserved_tip(mut error: clap::Error, typed: &[String]) -> clap::Error {
    let option = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    if error.kind() == ErrorKind::UnknownArgument
        && typed.get(1).is_some_and(|word| word == "up" || word == "join")
        && let Some(tip) = option.strip_prefix("--").and_then(reserved_tip)
    {
        // The usage line names the suggested option too.
        error.remove(ContextKind::Usage);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![PROGRAM.substitute(tip).into()]));
    }
    error
}

/// The clap definition of `mutirao master` or `mutirao worker`, with all its options.
fn definitions(node: MemberRole) -> Command {
    let command = Command::new(node.as_str());
    if node == MemberRole::Master { RunArgs::augment_args(command) } else { WorkerArgs::augment_args(command) }
}

/// The environment variables that set an option of a master or worker.
pub(super) fn variables() -> Vec<OsString> {
    let commands = [MemberRole::Master, MemberRole::Worker].map(definitions);
    commands.iter().flat_map(Command::get_arguments).filter_map(Arg::get_env).map(OsString::from).collect()
}

fn has_option(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|arg| arg.get_long() == Some(name))
}

/// The options that concern the whole machine.
fn machine_options() -> [Arg; 5] {
    let name = Arg::new("name").long("name").value_name("NAME").value_parser(parse_name);
    let data_dir = Arg::new("data_dir").long("data-dir").value_name("DIR").value_parser(crate::cli::path::parser());
    let autostart = Arg::new("autostart").long("autostart").value_name("BOOL");
    let slurm = Arg::new("slurm").long("slurm").value_name("MOST").value_parser(whole_number::<u16>(1..=1000));
    let sbatch =
        Arg::new("sbatch").long("sbatch").value_name("OPTIONS").allow_hyphen_values(true).action(ArgAction::Append);
    [
        name.help("Name of this machine [default: its host name]"),
        data_dir
            .help("Directory for jobs and their files [default: that of the credentials; for a worker, a local disk]"),
        autostart.help("Start automatically at boot; uses systemd or cron [default: true]"),
        slurm.help("Run jobs in up to MOST Slurm allocations, requested on demand. No jobs run on this login node"),
        sbatch.help("Options to pass to sbatch; for example '-p short -t 2:00:00 -c 16'. Repeat per allocation type"),
    ]
    .map(complete)
}

fn add_options(command: Command) -> Command {
    let unset = Arg::new("unset").long("unset").value_name("OPTION").action(ArgAction::Append);
    let mut command =
        command.args(machine_options()).arg(unset.help("Reset an option, such as lend-hours, to its default"));
    for arg in [MemberRole::Master, MemberRole::Worker].map(definitions).iter().flat_map(Command::get_arguments) {
        let name = arg.get_long().unwrap_or_default();
        if reserved_tip(name).is_none() && !has_option(&command, name) {
            command = command.arg(
                arg.clone().help_heading(None::<&str>).display_order(100).hide(!contains_word(VISIBLE_OPTIONS, name)),
            );
        }
    }
    crate::cli::without_stray_variables(command)
}

/// The options given on the command line or through environment variables. Paths are made absolute.
#[derive(Debug, Default)]
pub(super) struct GivenNodeOptions(OptionValues);

impl Args for GivenNodeOptions {
    fn augment_args(command: Command) -> Command {
        // Define the options lazily, because that would slow down the start of every other command.
        command.defer(add_options)
    }

    fn augment_args_for_update(command: Command) -> Command {
        GivenNodeOptions::augment_args(command)
    }
}

impl FromArgMatches for GivenNodeOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<GivenNodeOptions, clap::Error> {
        let mut given = OptionValues::new();
        for arg in add_options(Command::new("up")).get_arguments() {
            let id = arg.get_id().as_str();
            let Some(raw) = matches.get_raw(id) else { continue };
            let absolute = |path| std::path::absolute(path).map(|path| path.display().to_string());
            let values = match (matches.try_get_many::<PathBuf>(id), matches.try_get_one::<bool>(id)) {
                (Ok(Some(paths)), _) => paths.map(absolute).collect::<Result<_, _>>()?,
                (_, Ok(Some(flag))) => vec![flag.to_string()],
                _ => raw.map(|value| value.to_string_lossy().into_owned()).collect(),
            };
            given.insert(arg.get_long().unwrap_or_default().to_owned(), values);
        }
        Ok(GivenNodeOptions(given))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        GivenNodeOptions::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl GivenNodeOptions {
    pub(super) fn has_slurm_option(&self) -> bool {
        self.0.contains_key("slurm") || self.0.contains_key("sbatch")
    }

    /// Applies these options to a machine's configuration. Fails if an option applies to none of its nodes.
    pub(super) fn apply(&self, machine: &mut MachineConfig) -> CliResult<()> {
        for name in self.0.get("unset").into_iter().flatten() {
            if name == "env" {
                mutirao_supervisor::variables::forget_named(machine);
            } else if !has_option(&add_options(Command::new("up")), name) {
                Err(refusal(format!("--unset {name}: expected the name of an option, such as lend-hours")))?;
            }
            for values in [&mut machine.master, &mut machine.worker, &mut machine.up_options] {
                values.remove(name);
            }
        }
        let [master, worker] = [MemberRole::Master, MemberRole::Worker].map(definitions);
        for (name, values) in self.0.iter().filter(|(name, _)| *name != "unset") {
            let for_master =
                machine.role == MemberRole::Master && has_option(&master, name) && !contains_word(FOR_WORKER, name);
            let for_worker = machine.role >= MemberRole::Worker
                && has_option(&worker, name)
                && !(for_master && contains_word(FOR_MASTER, name));
            let targets = match (for_master, for_worker) {
                _ if machine_options().iter().any(|arg| arg.get_long() == Some(name)) => vec![&mut machine.up_options],
                (true, true) => vec![&mut machine.master, &mut machine.worker],
                (true, false) => vec![&mut machine.master],
                (false, true) => vec![&mut machine.worker],
                (false, false) => Err(refusal(format!("--{name} has no effect on a {}", machine.role.as_str())))?,
            };
            for target in targets {
                target.insert(name.clone(), values.clone());
            }
        }
        Ok(())
    }
}

/// Validates a machine's options as its nodes would, before any node is stopped or an invitation is redeemed.
pub(super) fn check(machine: &MachineConfig) -> CliResult<()> {
    // Use a temporary secret, because some options require one and a joining machine has none yet.
    let scratch = tempfile::tempdir()?;
    let secret = scratch.path().join("secret");
    mutirao_auth::Secret::create(&secret)?;
    for node in [MemberRole::Master, MemberRole::Worker].iter().filter(|node| **node <= machine.role) {
        let mut words = vec![node.as_str().to_owned(), format!("--secret-file={}", secret.display())];
        words.extend(machine.node_options(*node));
        words
            .extend((*node == MemberRole::Worker).then(|| format!("--master={}", crate::cli::node_args::DEFAULT_NODE)));
        let mut setup = resolve(*node, words)?.setup;
        run::check_services(&setup).map_err(refusal)?;
        if machine.nodes().contains(node)
            && let Some(warning) = setup.limit_slots()
        {
            eprintln!("warning: under the limits of this terminal, {warning}");
        }
    }
    Ok(())
}

pub(super) fn parse_worker(words: Vec<String>) -> LabResult<WorkerOptions> {
    let NodeOptions { mut setup, lifetime, .. } =
        resolve(MemberRole::Worker, words).map_err(|error| error.cause().to_owned())?;
    if let Some(warning) = setup.limit_slots() {
        log::warn!("{warning}");
    }
    Ok(WorkerOptions { setup, lifetime })
}

/// Parses a node's command line, ignoring environment variables.
fn resolve(node: MemberRole, words: Vec<String>) -> CliResult<NodeOptions> {
    let matches = definitions(node).mut_args(|arg| arg.env(None::<&str>)).try_get_matches_from(words)?;
    match node {
        MemberRole::Master => run::options(RunArgs::from_arg_matches(&matches)?).map_err(refusal),
        _ => worker::options(WorkerArgs::from_arg_matches(&matches)?).map_err(refusal),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up(machine: &mut MachineConfig, line: &str) -> Result<(), String> {
        let matches = add_options(Command::new("up")).try_get_matches_from(line.split(' ')).unwrap();
        let applied = GivenNodeOptions::from_arg_matches(&matches).unwrap().apply(machine);
        applied.and_then(|()| check(machine)).map_err(|error| error.message())
    }

    #[test]
    fn options_reach_their_node_and_stay_until_they_are_changed() {
        let mut machine = MachineConfig { name: "pc".into(), ..MachineConfig::default() };
        up(&mut machine, "up --port 9200 --slots 3 --has a --has b --timeout 9 --keep-for 1h").unwrap();
        up(&mut machine, "up --slots 4 --unset keep-for").unwrap();
        assert_eq!(
            machine.node_options(MemberRole::Master).join(" "),
            "--host=0.0.0.0 --job-timeout=none --keep-for=30d --name=pc --output=none --port=9200 --timeout=9"
        );
        assert_eq!(
            machine.node_options(MemberRole::Worker).join(" "),
            "--allow-exec=true --has=a --has=b --name=pc-worker --output=none --slots=4 --timeout=9"
        );
    }

    #[test]
    fn a_reserved_option_is_explained_and_no_similar_one_is_suggested() {
        for (line, tip) in [
            ("up --insecure", "own secret and TLS"),
            ("up --config=lab.toml", "remembers its options"),
            ("up --fresh", "down --leave"),
            ("join --ephemeral", "down --leave"),
        ] {
            let error = crate::cli::tests::parsed(&format!("node {line}")).unwrap_err().to_string();
            assert!(error.contains(tip) && !error.contains("similar") && !error.contains("--confine"), "{error}");
        }
    }

    #[test]
    fn options_that_would_fail_or_do_nothing_are_refused() {
        for (line, cause) in [
            ("up --slots 0", "--slots is 0"),
            ("up --keep-for 1h", "no effect on a worker"),
            ("up --unset slot", "name of an option"),
            ("up --services absent", "absent"),
        ] {
            let mut machine = MachineConfig { name: "pc".into(), role: MemberRole::Worker, ..MachineConfig::default() };
            assert!(up(&mut machine, line).unwrap_err().contains(cause), "{line}");
        }
    }
}
