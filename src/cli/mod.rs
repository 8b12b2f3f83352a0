//! The command line. Each subcommand has a module with its arguments and its output; none of them contains logic of the node.
//!
//! ```text
//!   node        node without a subcommand, worker; their options and their console; backup, restore
//!   job         submit, each, batch, queue, result, cancel, bury, kick, jobs, call
//!   farm        workers, loans, drain, resume, release
//!   group       members, leave, remove, lead, join, recover; set, get; publish, read, watch, keys; lease, elect;
//!               run, ps, logs, scale, stop, apply
//!   inspect     status, nodes, resolve, top, why, history, doctor, send
//!   access      secret, token, cert; the credentials of commands that ask a node
//!   web         proxy, backend, export
//!   classroom   check, partner, listen, replay, load, supervisor, collector, manifest, generate, compare
//!   cluster     cluster, webserver          simulate   simulate          help   help, completions, man
//!   output      text, tables and JSON       node_args  --to              path   paths in options
//! ```
//!
//! The crates `elect`, `cluster`, `mqtt` and `bulk` have the logic of the larger commands, and `command` what they share
//! with this module.

mod access;
mod classroom;
mod cluster;
#[cfg(test)]
mod commands_page;
pub mod exit;
mod farm;
mod group;
mod help;
mod inspect;
mod job;
pub mod launcher;
mod node;
mod node_args;
mod output;
mod path;
mod simulate;
mod simulate_gossip;
mod simulate_lending;
mod web;

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::ExitCode;
use std::{env, mem};

use access::credentials::CredentialArgs;
use access::{cert, token};
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use classroom::{check, course, listen, load, partner, replay, supervisor};
use farm::{control, loans, workers};
use group::{elect, fleet, lease, members, settings, shared_values};
use inspect::{doctor, history, nodes, send, status, top, why};
use job::{batch, call, change, each, jobs, queue, result, submit};
use mutirao_command::ProgramName;
use node::{backup, option_source, options, run, worker};
use web::{backend, export, proxy};

/// A node that monitors its peers, and tools to query nodes.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
struct Cli {
    #[command(flatten)]
    run: options::RunArgs,

    #[command(subcommand)]
    command: Option<Command>,

    #[arg(skip)]
    credentials: Option<CredentialArgs>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a worker, which runs the jobs of a master
    Worker(Box<worker::WorkerArgs>),
    /// Submit a job, or a file of jobs
    Submit(submit::SubmitArgs),
    /// Run a command for each line of standard input, on the workers
    Each(each::EachArgs),
    /// Show the progress of a batch of jobs, retry the failed ones, cancel it or collect its results
    Batch(batch::BatchArgs),
    /// Show how queues share the workers, or set the weight and limit of one
    Queue(queue::QueueArgs),
    /// Show the status or result of a job
    Result(result::ResultArgs),
    #[command(flatten)]
    Change(change::ChangeCommand),
    /// Show the queue of a master, or list its jobs with their commands, times and exit codes
    Jobs(jobs::JobsArgs),
    /// Show the workers of a master
    Workers(workers::WorkersArgs),
    #[command(flatten)]
    Control(control::ControlCommand),
    /// Explain why a job waits, a worker is not lent or a peer is gone; or list the latest decisions
    Why(why::WhyArgs),
    /// Search the ended jobs, loans, elections and failures of all masters
    History(history::HistoryArgs),
    /// Show the workers that a master has lent and borrowed
    Loans(loans::LoansArgs),
    /// Call a service and print its result, or list the available services
    Call(call::CallArgs),
    #[command(flatten)]
    Group(members::GroupCommand),
    #[command(flatten)]
    Settings(settings::SettingsCommand),
    #[command(flatten)]
    Values(shared_values::ValuesCommand),
    #[command(flatten)]
    Fleet(fleet::FleetCommand),
    /// Run a command on one machine of a cluster at a time: under a lock, or on a schedule
    Elect(elect::ElectArgs),
    /// Show the locks and timetables with their next and last runs, or reset a timetable
    Lease(lease::LeaseArgs),
    /// Send lines to a node and print its answers
    Send(send::SendArgs),
    /// Show a node and its registry
    Status(status::StatusArgs),
    /// List the masters of the cluster, or those that offer a service
    Nodes(nodes::NodesArgs),
    /// Print the healthy addresses of a service or a master, one on each line
    Resolve(nodes::ResolveArgs),
    /// Watch the whole cluster in the terminal
    Top(node_args::NodeArgs),
    /// Run a load balancer in front of web servers
    Proxy(Box<proxy::ProxyArgs>),
    /// Create the secret that protects a cluster
    Secret {
        /// The new file, which only you can read
        #[arg(value_name = "FILE", value_parser = path::parser())]
        file: PathBuf,
    },
    /// Print a new token for a protected cluster, or revoke one
    Token(token::TokenArgs),
    /// Create a certificate authority and the TLS certificates of a cluster
    Cert(cert::CertArgs),
    /// Save the state of a running master in a file
    Backup(backup::BackupArgs),
    /// Put a backup in place for a master that is stopped
    Restore(backup::RestoreArgs),
    /// Check the address, UDP, clock and secret of a node and its peers
    Doctor(doctor::DoctorArgs),
    /// Show a guided tour with a cluster on this machine
    Demo(cluster::DemoArgs),
    /// Run a whole cluster on this machine, with jobs for it; or web servers behind a proxy
    Cluster(Box<cluster::ClusterArgs>),
    /// Start a demo web server that says who has answered
    Webserver(cluster::DemoServer),
    /// Record the conversation of two programs, and draw it as a sequence diagram
    Listen(listen::ListenArgs),
    /// Play one side of a recording against a running program, and report the differences
    Replay(replay::ReplayArgs),
    /// Show the farms of a class on one page, from the reports of their masters
    Supervisor(supervisor::SupervisorArgs),
    /// Receive, check and show the reports of a class of 2026/2
    #[command(mut_arg("port", |port| port.default_value("9100")))]
    #[command(after_long_help = "Examples:\n  node collector --host 0.0.0.0 --insecure --out reports")]
    Collector(supervisor::SupervisorArgs),
    /// Create, check or import the files that teams of 2026/2 exchange
    #[command(subcommand, after_long_help = "Examples:\n  node manifest create --group-label 7")]
    Manifest(course::manifest::ManifestCommand),
    /// Send tasks at a fixed rate to any master of 2026/2
    Generate(course::generate::GenerateArgs),
    /// Run the same tasks on this machine with and without a borrowed worker, and compare the times
    Compare(course::generate::CompareArgs),
    /// Measure the rate and latency of any server, over lines or HTTP
    Load(Box<load::LoadArgs>),
    /// Run the test cases of the course against a master or worker, and explain each failure
    Check(check::CheckArgs),
    /// Play a master or worker to develop your own program against
    Partner(partner::PartnerArgs),
    /// List, add, drain or remove the backends of a running proxy
    #[command(subcommand)]
    Backend(backend::BackendCommand),
    /// Write the registered servers of a service as a section for nginx or HAProxy
    Export(export::ExportArgs),
    /// Simulate clusters with faults and check their invariants
    Simulate(simulate::SimulateArgs),
    #[command(flatten)]
    Describe(help::HelpCommand),
}

/// Parses the command line, runs the command, and returns the exit code.
pub fn main() -> ExitCode {
    ExitCode::from(run_command())
}

fn run_command() -> u8 {
    mutirao_service::use_guards();
    let called = ProgramName::called();
    let cli = match parse(called, env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return print_parser_message(&error),
    };
    if matches!(cli.command, None | Some(Command::Worker(_))) {
        option_source::warn_of_service_link();
    }
    if let Some(Err(error)) = cli.credentials.map(CredentialArgs::load) {
        return exit::error(exit::USAGE, option_source::with_places(&error.0, None));
    }
    // Reaping would take the exit status of its reload command from `node export`.
    #[cfg(target_os = "linux")]
    if !matches!(cli.command, Some(Command::Export(_))) {
        mutirao_service::tree::adopt_orphans();
    }
    let failed = |error| exit::error(exit::FAILURE, error);
    match cli.command {
        None => run::run(cli.run),
        Some(Command::Worker(args)) => worker::run(*args),
        Some(Command::Submit(mut args)) => match args.job.go_to_predecessors(&mut args.to) {
            Ok(()) => submit::run(&args),
            Err(error) => failed(error.into()),
        },
        Some(Command::Each(args)) => each::run(args).unwrap_or_else(failed),
        Some(Command::Batch(args)) => batch::run(args).unwrap_or_else(failed),
        Some(Command::Queue(args)) => queue::run(&args).unwrap_or_else(failed),
        Some(Command::Result(args)) => result::run(&args),
        Some(Command::Change(command)) => change::run(command),
        Some(Command::Jobs(args)) => jobs::run(&args),
        Some(Command::Workers(args)) => workers::run(&args),
        Some(Command::Control(command)) => control::run(command),
        Some(Command::Why(args)) => why::run(&args),
        Some(Command::History(args)) => history::run(args),
        Some(Command::Loans(args)) => loans::run(&args),
        Some(Command::Call(args)) => call::run(&args),
        Some(Command::Group(command)) => members::run(command),
        Some(Command::Settings(command)) => settings::run(command),
        Some(Command::Values(command)) => shared_values::run(&command),
        Some(Command::Fleet(command)) => fleet::run(command).unwrap_or_else(failed),
        Some(Command::Elect(args)) => elect::run(args),
        Some(Command::Lease(args)) => lease::run(&args),
        Some(Command::Send(args)) => send::run(&args),
        Some(Command::Status(args)) => status::run(&args),
        Some(Command::Nodes(args)) => nodes::list(&args),
        Some(Command::Resolve(args)) => nodes::resolve(&args),
        Some(Command::Proxy(args)) => proxy::run(&args),
        Some(Command::Secret { file }) => token::secret(&file),
        Some(Command::Token(args)) => token::run(args),
        Some(Command::Backup(args)) => backup::backup(&args),
        Some(Command::Restore(args)) => backup::restore(&args),
        Some(Command::Doctor(args)) => doctor::run(&args),
        Some(Command::Cert(args)) => cert::run(&args),
        Some(Command::Top(node)) => top::run(&node.to()),
        Some(Command::Demo(args)) => args.run(),
        Some(Command::Cluster(args)) => cluster::run(&args),
        Some(Command::Webserver(server)) => server.run(),
        Some(Command::Listen(args)) => listen::run(&args).err().unwrap_or(exit::OK),
        Some(Command::Replay(args)) => replay::run(args).err().unwrap_or(exit::OK),
        Some(Command::Supervisor(args) | Command::Collector(args)) => supervisor::run(args),
        Some(Command::Manifest(command)) => course::finish(course::manifest::run(command)),
        Some(Command::Generate(args)) => course::finish(course::generate::generate(args)),
        Some(Command::Compare(args)) => course::finish(course::generate::compare(args)),
        Some(Command::Load(args)) => load::run(&args),
        Some(Command::Check(args)) => check::run(args),
        Some(Command::Partner(args)) => partner::run(args),
        Some(Command::Backend(command)) => backend::run(command),
        Some(Command::Export(args)) => export::run(&args),
        Some(Command::Simulate(args)) => simulate::run(&args),
        Some(Command::Describe(command)) => help::run(command, called),
    }
}

/// Prints help, the version or a usage error from the parser.
fn print_parser_message(error: &clap::Error) -> u8 {
    // If printing fails, the exit code still reports the result.
    let _: std::io::Result<()> = error.print();
    let failed = !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if failed { exit::USAGE } else { exit::OK }
}

/// Definitions of the command line for one of the program names.
fn command(name: ProgramName) -> clap::Command {
    let after = help::after(name);
    let mut command = CredentialArgs::add_to(node_args::with_to(Cli::command()))
        .name(name.as_str())
        .bin_name(name.as_str())
        .long_about(help::long_about())
        .after_long_help(after);
    with_examples(name, "", &mut command);
    command
}

/// Adds the examples to all subcommands. `path` is empty or ends with a space.
fn with_examples(name: ProgramName, path: &str, command: &mut clap::Command) {
    for subcommand in command.get_subcommands_mut() {
        let path = format!("{path}{}", subcommand.get_name());
        let own = subcommand.get_after_long_help().map(ToString::to_string);
        if let Some(examples) = own.or_else(|| help::examples(&path)) {
            *subcommand = mem::take(subcommand).after_long_help(help::under(name, &examples));
        }
        with_examples(name, &format!("{path} "), subcommand);
    }
}

/// Ignores environment variables that nobody has set on purpose: empty ones, since many tools pass unset variables as
/// empty ones, and service links.
fn without_foreign_variables(command: clap::Command) -> clap::Command {
    let is_link = |arg: &clap::Arg, value: &OsStr| {
        let variable = arg.get_env().and_then(OsStr::to_str).unwrap_or_default();
        value.to_str().is_some_and(|value| option_source::is_service_link(variable, value))
    };
    let mut command = command.mut_args(|arg| match arg.get_env().map(env::var_os) {
        Some(Some(value)) if value.is_empty() || is_link(&arg, &value) => arg.env(None::<&'static str>),
        _ => arg,
    });
    for subcommand in command.get_subcommands_mut() {
        *subcommand = without_foreign_variables(mem::take(subcommand));
    }
    command
}

fn parse(name: ProgramName, args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    job::files::show_transfers();
    let args = job::each_inputs::shield_negative_values(node_args::address_first(args.into_iter().collect()));
    let typed: Vec<String> = args.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    // The definitions are most of the time of a short command, so they are not cloned. Errors make them again.
    let define = || {
        let definitions = without_foreign_variables(command(name));
        // The parser would list all options. Commands show their own short help instead.
        if typed.iter().any(|word| word == "-h") { definitions.override_help(help::short(name)) } else { definitions }
    };
    let mut definitions = define();
    let parsed = definitions.try_get_matches_from_mut(args);
    let mut matches = parsed.map_err(|error| option_source::name_variable(error, &define(), &typed))?;
    if node_args::names_two_nodes(&matches) {
        let error = clap::Error::raw(
            ErrorKind::ArgumentConflict,
            "HOST:PORT and --to both name a node; expected only one of them",
        );
        return Err(error.format(&mut define()));
    }
    let credentials = CredentialArgs::of(&definitions, &matches);
    let cli = Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut define()))?;
    Ok(Cli { credentials, ..cli })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn parsed(line: &str) -> Result<Cli, clap::Error> {
        parse(ProgramName::Node, line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn the_definitions_are_sound_under_both_names() {
        command(ProgramName::Node).debug_assert();
        command(ProgramName::Mutirao).debug_assert();
    }

    #[test]
    fn the_launcher_knows_all_commands_and_options() {
        let definitions = command(ProgramName::Node);
        let mut commands: Vec<&str> = definitions.get_subcommands().map(clap::Command::get_name).collect();
        let mut options: Vec<&str> = definitions.get_arguments().filter_map(clap::Arg::get_long).collect();
        options.retain(|option| !["help", "version"].contains(option));
        commands.retain(|name| !launcher::LATER_COMMANDS.split(' ').any(|later| later == *name));
        commands.sort_unstable();
        options.sort_unstable();
        assert_eq!(launcher::COMMANDS, commands.join(" "));
        assert_eq!(launcher::OPTIONS, options.join(" "));
    }

    #[test]
    fn every_option_is_an_environment_variable_of_its_name() {
        let command = command(ProgramName::Node);
        let options = command.get_arguments().filter(|arg| !["help", "version"].contains(&arg.get_id().as_str()));
        let mut count = 0;
        for option in options {
            let name = option.get_long().unwrap().to_uppercase().replace('-', "_");
            assert_eq!(option.get_env().unwrap().to_str().unwrap(), format!("NODE_{name}"));
            count += 1;
        }
        assert_eq!(count, 74);
    }

    #[test]
    fn an_unknown_option_is_refused_with_the_one_that_was_meant() {
        let error = parsed("node --intervall 2").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnknownArgument);
        assert!(error.to_string().contains("--interval"), "{error}");
    }

    #[test]
    fn options_of_a_node_are_refused_before_a_subcommand() {
        assert!(parsed("node --port 1 status 127.0.0.1:1").is_err());
        assert!(matches!(parsed("node status 127.0.0.1:1").unwrap().command, Some(Command::Status(_))));
        assert!(matches!(parsed("node worker --port 1").unwrap().command, Some(Command::Worker(_))));
    }

    #[test]
    fn every_request_about_jobs_and_services_has_its_subcommand() {
        for line in [
            "node submit --to a:1 sleep.run {}",
            "node submit --wait=5 --follow shell.run -- ls -l",
            "node submit --file - --skip-bad",
            "node result a-1-1 --wait --output",
            "node result --key k --json",
            "node cancel a-1-1",
            "node bury --key k",
            "node kick --all",
            "node jobs --status buried --service sleep --list",
            "node workers --json",
            "node call a:1",
            "node call a:1 primes.count {} --timeout 1",
            "node worker --master a:1 --slots 2 --allow-exec",
        ] {
            parsed(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        for line in ["node submit", "node result", "node cancel", "node kick", "node kick a-1-1 --all", "node call"] {
            assert!(parsed(line).is_err(), "{line}");
        }
    }

    /// Splits an example into words like a shell. The command ends before `|`, `<`, `>` or three spaces.
    fn words(example: &str) -> Vec<OsString> {
        let (mut words, mut word, mut quoted) = (Vec::new(), String::new(), false);
        for letter in example.split("   ").next().unwrap_or_default().chars().chain([' ']) {
            match letter {
                '\'' => quoted = !quoted,
                ' ' if !quoted => words.extend(Some(std::mem::take(&mut word)).filter(|word| !word.is_empty())),
                letter => word.push(letter),
            }
        }
        words.into_iter().take_while(|word| !["|", "<", ">"].contains(&word.as_str())).map(OsString::from).collect()
    }

    #[test]
    fn every_command_has_examples_and_each_of_them_is_understood() {
        fn check(path: &str, command: &clap::Command) {
            for command in command.get_subcommands() {
                let path = format!("{path} {}", command.get_name());
                let help = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
                let examples = help.split_once("Examples:\n").unwrap_or_else(|| panic!("{path} has no examples")).1;
                let own = examples.lines().take_while(|line| !line.is_empty());
                let own: Vec<&str> = own.filter_map(|line| line.strip_prefix("  ")).collect();
                assert!(own.iter().any(|line| line.starts_with(&path)), "{path}: {own:?}");
                for example in own.into_iter().filter(|line| line.starts_with("node ")) {
                    parse(ProgramName::Node, words(example)).unwrap_or_else(|error| panic!("{example}: {error}"));
                }
                check(&path, command);
            }
        }
        check("node", &command(ProgramName::Node));
    }

    #[test]
    fn examples_of_subcommands_stand_under_the_name_that_was_called() {
        for name in [ProgramName::Node, ProgramName::Mutirao] {
            let mut command = command(name);
            for subcommand in ["submit", "call", "worker"] {
                let help = command.find_subcommand_mut(subcommand).unwrap().render_long_help().to_string();
                assert!(help.contains(&format!("  {} {subcommand} ", name.as_str())), "{help}");
                let other = if name == ProgramName::Node { "mutirao" } else { "node" };
                assert!(!help.contains(&format!("  {other} {subcommand} ")), "{help}");
                let examples = help.split_once("Examples:").unwrap().1;
                assert!(examples.lines().all(|line| line.chars().count() <= 80 + 3), "{examples}");
            }
        }
    }

    #[test]
    fn help_teaches_under_the_name_that_was_called() {
        let help = command(ProgramName::Mutirao).render_long_help().to_string();
        for part in
            ["Usage: mutirao", "mutirao --port 9101 --peer", "NODE_CPU_THRESHOLD", "Exit codes:", "nc 127.0.0.1"]
        {
            assert!(help.contains(part), "{part}: {help}");
        }
    }
}
