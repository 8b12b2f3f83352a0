//! The command-line interface. Each subcommand has a module that defines its arguments and output. Node logic does not
//! belong here.
//!
//! [`tree`] declares the commands. Each top-level command has a module of the same name, except that `master` and
//! `worker` are in `node`, `schedule` is in `lock`, and `up`, `down`, `invite` and `join` are in `lab`. `output` prints
//! text, tables and JSON for all of them.
//!
//! The larger commands are implemented in the crates `locks`, `demo`, `mqtt` and `batch`. Code that they share with
//! this module is in `cli-support`.

// The macros must come before the modules that use them.
#[macro_use]
mod stderr;

mod admin;
mod all_masters;
mod app;
mod batch;
mod call;
mod class;
#[cfg(test)]
mod commands_page;
#[cfg(test)]
mod compatibility;
mod confirmation;
mod credentials;
mod demo;
mod doctor;
mod each;
pub mod exit;
mod guesses;
mod help;
mod history;
mod job;
mod lab;
pub mod launcher;
mod loan;
mod lock;
mod make;
mod member;
mod names;
mod node;
mod node_args;
mod originals;
mod output;
mod path;
mod proxy;
mod queue;
#[cfg(test)]
mod rules;
mod setting;
mod software;
mod status;
mod submit;
mod toml_error;
mod tool;
mod top;
mod trash;
mod tree;
mod undo;
mod value;
mod why;

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use std::{env, mem};

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser};
use credentials::CredentialArgs;
use help::screens::{self, HelpDetail};
use mutirao_cli_support::{CliResult, CommandError, ProgramName};
use node::{option_source, options};
use tree::RootCommand;

/// A node that monitors its peers, and tools to query nodes.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
struct Cli {
    #[command(flatten)]
    run: options::RunArgs,

    #[command(subcommand)]
    command: Option<RootCommand>,

    #[arg(skip)]
    credentials: Option<CredentialArgs>,
}

/// Parses the command line, runs the command, and returns the exit code.
pub fn main() -> ExitCode {
    ExitCode::from(run_command().unwrap_or_else(CommandError::report))
}

fn run_command() -> CliResult {
    mutirao_service::use_guards();
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    mutirao_process::arenas::restart_if_limited();
    #[cfg(unix)]
    catch_sigxfsz();
    let program_name = ProgramName::current();
    lab::stored::load();
    let cli = match parse(program_name, env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return Ok(print_parser_message(&error)),
    };
    let command = cli.command.unwrap_or_else(|| RootCommand::Master(Box::new(cli.run)));
    if matches!(command, RootCommand::Master(_) | RootCommand::Worker(_)) {
        option_source::warn_of_service_link();
    }
    if let Some(Err(error)) = cli.credentials.map(CredentialArgs::load) {
        return Err(CommandError::usage(option_source::with_sources(&error.0, None)));
    }
    // Don't reap orphans if the command waits for its own children. The reaper would steal their exit status, such as
    // that of the reload command in `mutirao proxy export`.
    #[cfg(target_os = "linux")]
    if !command.waits_for_children() {
        mutirao_process::tree::adopt_orphans();
    }
    command.run(program_name).inspect(|code| software::explain_exit(*code))
}

/// Makes writes beyond `ulimit -f` return an error instead of killing the process. This installs a handler rather than
/// ignoring SIGXFSZ, because child processes would inherit an ignored signal.
#[cfg(unix)]
fn catch_sigxfsz() {
    use signal_hook::consts::SIGXFSZ;
    if !mutirao_os::is_ignored(SIGXFSZ) {
        // Ignore errors: without the handler, writes below the limit still work.
        let _: std::io::Result<_> = signal_hook::flag::register(SIGXFSZ, std::sync::Arc::default());
    }
}

/// Prints help, the version or a usage error from the parser.
fn print_parser_message(error: &clap::Error) -> u8 {
    // If printing fails, the exit code still reports the result.
    let _: std::io::Result<()> = error.print();
    let failed = !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if failed { exit::USAGE } else { exit::OK }
}

/// Builds the complete command tree for a program name, as shown in the help.
fn command(name: ProgramName) -> clap::Command {
    finish_tree(name, declared_tree(), CommandScope::All)
}

/// Selects the commands whose options and help are fully built. Building all of them would dominate the run time of a
/// short command.
#[derive(Clone, Copy)]
enum CommandScope<'a> {
    All,
    /// One top-level command and its subcommands.
    Command(&'a str),
    /// Only the root command. Without a subcommand it runs a master, and takes a master's options.
    Root,
}

impl CommandScope<'_> {
    fn includes(self, command: &clap::Command) -> bool {
        match self {
            CommandScope::All => true,
            CommandScope::Command(word) => command.get_name() == word,
            CommandScope::Root => false,
        }
    }
}

/// The command tree with its declared options, before help texts and stored defaults are added.
fn declared_tree() -> clap::Command {
    CredentialArgs::add_to(Cli::command())
}

/// Adds help texts and stored defaults to the tree.
fn finish_tree(name: ProgramName, tree: clap::Command, scope: CommandScope<'_>) -> clap::Command {
    let mut tree = tree
        .name(name.as_str())
        .bin_name(name.as_str())
        .long_about(help::long_about())
        .after_long_help(help::after_long_help(name));
    visit_commands("", &mut tree, scope, &mut |path, command| {
        lab::stored::set_defaults(path, command);
        help::describe(name, path, command);
    });
    tree
}

/// Visits the subcommands in `scope` in post-order. `prefix` is the parent's path, and is either empty or ends with a
/// space.
fn visit_commands(
    prefix: &str,
    command: &mut clap::Command,
    scope: CommandScope<'_>,
    visit: &mut dyn FnMut(&str, &mut clap::Command),
) {
    for subcommand in command.get_subcommands_mut().filter(|subcommand| scope.includes(subcommand)) {
        let path = format!("{prefix}{}", subcommand.get_name());
        visit_commands(&format!("{path} "), subcommand, CommandScope::All, visit);
        visit(&path, subcommand);
    }
}

/// Ignores environment variables that were not set on purpose: empty ones, which many tools pass for unset variables,
/// and the `NODE_PORT=tcp://...` that Kubernetes and Docker may set. Where one of our variables is unset, falls back to
/// its equivalent in [`originals`].
fn without_stray_variables(command: clap::Command) -> clap::Command {
    let is_link = |arg: &clap::Arg, value: &OsStr| {
        let variable = arg.get_env().and_then(OsStr::to_str).unwrap_or_default();
        value.to_str().is_some_and(|value| option_source::is_service_link(variable, value))
    };
    let command = command.mut_args(|arg| match arg.get_env().and_then(originals::fallback_variable) {
        Some(theirs) => arg.env(theirs),
        None => arg,
    });
    command.mut_args(|arg| match arg.get_env().map(env::var_os) {
        Some(Some(value)) if value.is_empty() || is_link(&arg, &value) => arg.env(None::<&'static str>),
        _ => arg,
    })
}

fn parse(name: ProgramName, args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    submit::files::show_transfers();
    let tree = declared_tree();
    let mut args: Vec<OsString> = args.into_iter().collect();
    let mut arguments = args.split_off(args.len().min(1));
    guesses::rewrite(&mut arguments);
    guesses::warn_of_retry_timeout(&arguments);
    let tip = guesses::tip(&arguments);
    originals::rewrite(&mut arguments);
    args.append(&mut arguments);
    let mut args = submit::job_args::without_statuses(args);
    let typed: Vec<String> = args.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let finish = |tree, scope| {
        let mut definitions = without_stray_variables(finish_tree(name, tree, scope));
        visit_commands("", &mut definitions, scope, &mut |_, command| {
            *command = without_stray_variables(mem::take(command));
        });
        definitions
    };
    let first_word = typed.get(1).filter(|word| tree.find_subcommand(word).is_some());
    let mut definitions = finish(tree, first_word.map_or(CommandScope::Root, |word| CommandScope::Command(word)));
    let define = || finish(declared_tree(), CommandScope::All);
    if first_word.is_some_and(|word| word == "each")
        && let Some(each) = definitions.find_subcommand("each")
    {
        let words = each::argv::EachArgv::split(&args.split_off(2), each);
        let words = words.map_err(|what| clap::Error::raw(ErrorKind::UnknownArgument, what + "\n"))?;
        words.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        args.extend(words.into_arguments());
    }
    let mut parsed = definitions.try_get_matches_from_mut(&args);
    if parsed.as_ref().is_err_and(|error| error.kind() == ErrorKind::DisplayHelp) {
        let flag = args.iter().find(|word| *word == "-h" || *word == "--help");
        let detail = if flag.is_some_and(|flag| flag == "--help") { HelpDetail::Long } else { HelpDetail::Short };
        parsed = screens::install(define(), detail).try_get_matches_from(&args);
    } else if parsed.is_err() && first_word.is_none() {
        // Parse again with the full tree, so that suggestions for an unknown word cover all commands.
        definitions = define();
        parsed = definitions.try_get_matches_from_mut(&args);
    }
    let explained = |error: clap::Error| {
        if error.kind() == ErrorKind::DisplayHelp {
            return error;
        }
        let definitions = define();
        let error =
            submit::hints::with_separator_tip(guesses::with_tip(error, tip, args.get(1..).unwrap_or_default()), &typed);
        let error = lab::options::with_reserved_tip(error, &typed);
        node_args::with_address_tip(
            option_source::with_variable_name(error, &definitions, &typed),
            &definitions,
            &typed,
        )
    };
    let mut matches = parsed.map_err(explained)?;
    let subcommands = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    let path: Vec<String> = subcommands.map(|(name, _)| name.to_owned()).collect();
    if let Some(why) = node_args::misplaced_address(&matches) {
        return Err(with_usage(clap::Error::raw(ErrorKind::ArgumentConflict, why), define(), &path));
    }
    let credentials = CredentialArgs::from_matches(&definitions, &matches);
    let cli = Cli::from_arg_matches_mut(&mut matches).map_err(|error| with_usage(error, define(), &path))?;
    Ok(Cli { credentials, ..cli })
}

/// Adds the usage of the subcommand at `path` to an error that was found after parsing.
fn with_usage(error: clap::Error, mut tree: clap::Command, path: &[String]) -> clap::Error {
    tree.build();
    let command = path.iter().fold(&tree, |command, name| command.find_subcommand(name).unwrap_or(command));
    error.format(&mut command.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn parsed(line: &str) -> Result<Cli, clap::Error> {
        parse(ProgramName::Node, line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn the_definitions_are_valid_under_both_names() {
        command(ProgramName::Node).debug_assert();
        command(ProgramName::Mutirao).debug_assert();
    }

    #[test]
    fn every_option_has_a_matching_environment_variable() {
        let command = command(ProgramName::Node);
        let options = command.get_arguments().filter(|arg| !["help", "version"].contains(&arg.get_id().as_str()));
        let mut count = 0;
        for option in options {
            let name = option.get_long().unwrap().to_uppercase().replace('-', "_");
            assert_eq!(option.get_env().unwrap().to_str().unwrap(), format!("NODE_{name}"));
            count += 1;
        }
        assert_eq!(count, 81);
    }

    #[test]
    fn an_unknown_option_is_rejected_with_a_suggestion() {
        let error = parsed("node --intervall 2").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnknownArgument);
        assert!(error.to_string().contains("--interval"), "{error}");
    }

    #[test]
    fn an_error_found_after_parsing_has_its_cause_and_the_usage_of_its_command() {
        let error = parsed("node submit --needs gpu=x -- true").unwrap_err().to_string();
        assert!(error.contains("`gpu=x` has a bad count") && error.contains("node submit "), "{error}");
        assert!(!error.contains("\n\n\n"), "{error}");
    }

    #[test]
    fn options_of_a_node_are_refused_before_a_subcommand() {
        assert!(parsed("node --port 1 status 127.0.0.1:1").is_err());
        assert!(matches!(parsed("node status 127.0.0.1:1").unwrap().command, Some(RootCommand::Status(_))));
        assert!(matches!(parsed("node worker --port 1").unwrap().command, Some(RootCommand::Worker(_))));
    }

    #[test]
    fn every_request_about_jobs_and_services_has_its_subcommand() {
        for line in [
            "node submit --to a:1 sleep.run {}",
            "node submit --wait=5 --redirect shell.run -- ls -l",
            "node submit --file - --skip-bad",
            "node job show a-1-1 --wait -f -o x",
            "node job show --key k --json",
            "node job cancel a-1-1",
            "node job bury --key k",
            "node job retry --all",
            "node job ls --status buried --service sleep",
            "node member ls --json",
            "node call a:1",
            "node call a:1 primes.count {} --timeout 1",
            "node worker --master a:1 --slots 2 --allow-exec",
        ] {
            parsed(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        for line in ["node submit", "node job show", "node job cancel", "node job retry", "node job retry a-1-1 --all"]
        {
            assert!(parsed(line).is_err(), "{line}");
        }
    }

    #[test]
    fn options_of_other_tools_are_aliases() {
        let meaning = |line: &str| format!("{:?}", parsed(line).unwrap_or_else(|error| panic!("{line}: {error}")));
        for (alias, own) in [
            ("node coordinator --port 1", "node master --port 1"),
            ("node history --state failed", "node history --status failed"),
        ] {
            assert_eq!(meaning(alias), meaning(own));
        }
        let Some(RootCommand::Submit(args)) = parsed("node submit x --timeout 5 --patience 1").unwrap().command else {
            panic!("expected submit");
        };
        assert_eq!(args.to.timeout.0.as_secs(), 1);
    }

    /// Splits an example into words like a shell. The command ends before `|`, `<`, `>` or three spaces.
    fn words(example: &str) -> Vec<OsString> {
        let mut words = Vec::new();
        let mut word = String::new();
        let mut quoted = false;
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
    fn every_command_has_examples_that_parse() {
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
    fn subcommand_examples_use_the_invoked_program_name() {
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
    fn help_uses_the_invoked_program_name() {
        let help = command(ProgramName::Mutirao).render_long_help().to_string();
        for part in
            ["Usage: mutirao", "mutirao --port 9101 --peer", "NODE_CPU_THRESHOLD", "Exit codes:", "nc -w 1 127.0.0.1"]
        {
            assert!(help.contains(part), "{part}: {help}");
        }
    }
}
