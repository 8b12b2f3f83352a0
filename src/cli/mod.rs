//! The command line. Each subcommand has a module with its arguments and its output; none of them contains logic of the
//! node.
//!
//! [`tree`] declares the commands, and [`old_spellings`] what they were called before. Each first word of a
//! command has the file or directory of its name. `node` has `master` and `worker`, `lock` has `schedule` too, and
//! `lab` has `up`, `down`, `invite` and `join`.
//! `output` prints text, tables and JSON for all of them.
//!
//! The crates `locks`, `demo`, `mqtt` and `batch` have the logic of the larger commands, and `cli-support` what they
//! share with this module.

// The macros must come before the modules that use them.
#[macro_use]
mod stderr;

mod admin;
mod app;
mod batch;
mod call;
mod class;
#[cfg(test)]
mod commands_page;
#[cfg(test)]
mod compatibility;
mod conda;
mod credentials;
mod demo;
mod doctor;
mod each;
mod everywhere;
pub mod exit;
mod help;
mod history;
mod job;
mod lab;
pub mod launcher;
mod loan;
mod lock;
mod make;
mod member;
mod node;
mod node_args;
mod old_spellings;
mod originals;
mod output;
mod path;
mod proxy;
mod queue;
#[cfg(test)]
mod rules;
mod setting;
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
use help::screens::{self, Detail};
use mutirao_cli_support::ProgramName;
use node::{option_source, options};
use old_spellings::Spelling;
use tree::Command;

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

/// Parses the command line, runs the command, and returns the exit code.
pub fn main() -> ExitCode {
    ExitCode::from(run_command())
}

fn run_command() -> u8 {
    mutirao_service::use_guards();
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    mutirao_process::arenas::restart_if_limited();
    #[cfg(unix)]
    survive_the_file_size_limit();
    let called = ProgramName::called();
    lab::stored::load();
    let cli = match parse(called, env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return print_parser_message(&error),
    };
    let command = cli.command.unwrap_or_else(|| Command::Master(Box::new(cli.run)));
    if matches!(command, Command::Master(_) | Command::Worker(_)) {
        option_source::warn_of_service_link();
    }
    if let Some(Err(error)) = cli.credentials.map(CredentialArgs::load) {
        return exit::error(exit::USAGE, option_source::with_places(&error.0, None));
    }
    // Reaping would take the exit status of its reload command from `node proxy export`.
    #[cfg(target_os = "linux")]
    if !command.waits_for_children() {
        mutirao_process::tree::adopt_orphans();
    }
    command.run(called)
}

/// Lets a write beyond `ulimit -f` fail with an error instead of ending the process. The signal gets a handler, because
/// children would inherit that it is ignored.
#[cfg(unix)]
fn survive_the_file_size_limit() {
    use signal_hook::consts::SIGXFSZ;
    if !mutirao_os::is_ignored(SIGXFSZ) {
        // Without the handler, everything below the limit still works.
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

/// Definitions of the command line for one of the program names, as the help shows them.
fn command(name: ProgramName) -> clap::Command {
    finished(name, declared(), None, Scope::All)
}

/// Which commands get their final options and their help. Doing that for all would be most of the time of a short
/// command.
#[derive(Clone, Copy)]
enum Scope<'a> {
    All,
    /// The command with this first word, and those below it.
    Command(&'a str),
    /// None: the options are those of a master.
    Root,
}

impl Scope<'_> {
    fn includes(self, command: &clap::Command) -> bool {
        match self {
            Scope::All => true,
            Scope::Command(word) => command.get_name() == word,
            Scope::Root => false,
        }
    }
}

/// The tree with the options that the commands declare.
fn declared() -> clap::Command {
    CredentialArgs::add_to(Cli::command())
}

/// Adds the texts of the help and the names of the options. `old` is the old spelling that was typed.
fn finished(name: ProgramName, tree: clap::Command, old: Option<&Spelling>, scope: Scope<'_>) -> clap::Command {
    let mut tree = tree
        .name(name.as_str())
        .bin_name(name.as_str())
        .long_about(help::long_about())
        .after_long_help(help::after(name));
    each_command("", &mut tree, scope, &mut |path, command| {
        old_spellings::name_options(path, command, old);
        lab::stored::set_defaults(path, command);
        help::describe(name, path, command);
    });
    tree
}

/// Visits the commands in `scope` below this one, each after its own subcommands. `above` is empty or ends with a space.
fn each_command(
    above: &str,
    command: &mut clap::Command,
    scope: Scope<'_>,
    visit: &mut dyn FnMut(&str, &mut clap::Command),
) {
    for subcommand in command.get_subcommands_mut().filter(|subcommand| scope.includes(subcommand)) {
        let path = format!("{above}{}", subcommand.get_name());
        each_command(&format!("{path} "), subcommand, Scope::All, visit);
        visit(&path, subcommand);
    }
}

/// Ignores environment variables that nobody has set on purpose: empty ones, since many tools pass unset variables as
/// empty ones, and service links. Reads those of [`originals`] where ours are not set.
fn without_foreign_variables(command: clap::Command) -> clap::Command {
    let is_link = |arg: &clap::Arg, value: &OsStr| {
        let variable = arg.get_env().and_then(OsStr::to_str).unwrap_or_default();
        value.to_str().is_some_and(|value| option_source::is_service_link(variable, value))
    };
    let command = command.mut_args(|arg| match arg.get_env().and_then(originals::variable_instead_of) {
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
    let tree = declared();
    let mut args: Vec<OsString> = args.into_iter().collect();
    let mut arguments = args.split_off(args.len().min(1));
    let old = old_spellings::rewrite(&mut arguments, &tree);
    originals::rewrite(&mut arguments);
    args.append(&mut arguments);
    let mut args = submit::job_args::without_statuses(args);
    let typed: Vec<String> = args.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let finish = |tree, scope| {
        let mut definitions = without_foreign_variables(finished(name, tree, old, scope));
        each_command("", &mut definitions, scope, &mut |_, command| {
            *command = without_foreign_variables(mem::take(command));
        });
        definitions
    };
    let first_word = typed.get(1).filter(|word| tree.find_subcommand(word).is_some());
    let mut definitions = finish(tree, first_word.map_or(Scope::Root, |word| Scope::Command(word)));
    let define = || finish(declared(), Scope::All);
    if first_word.is_some_and(|word| word == "each")
        && let Some(each) = definitions.find_subcommand("each")
    {
        let words = each::words::Words::sort(&args.split_off(2), each);
        let words = words.map_err(|what| clap::Error::raw(ErrorKind::UnknownArgument, what + "\n"))?;
        words.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        args.extend(words.into_arguments());
    }
    let mut parsed = definitions.try_get_matches_from_mut(&args);
    if parsed.as_ref().is_err_and(|error| error.kind() == ErrorKind::DisplayHelp) {
        let flag = args.iter().find(|word| *word == "-h" || *word == "--help");
        let detail = if flag.is_some_and(|flag| flag == "--help") { Detail::Long } else { Detail::Short };
        parsed = screens::install(define(), detail).try_get_matches_from(&args);
    } else if parsed.is_err() && first_word.is_none() {
        // The suggestions for an unknown word cover all commands.
        definitions = define();
        parsed = definitions.try_get_matches_from_mut(&args);
    }
    let explained = |error: clap::Error| {
        if error.kind() == ErrorKind::DisplayHelp {
            return error;
        }
        let definitions = define();
        let error = submit::hints::with_separator_tip(error, &typed);
        node_args::with_address_tip(option_source::name_variable(error, &definitions, &typed), &definitions, &typed)
    };
    let mut matches = parsed.map_err(explained)?;
    if let Some(why) = node_args::misplaced_address(&matches, old.is_some()) {
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, why).format(&mut define()));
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
    fn every_option_is_an_environment_variable_of_its_name() {
        let command = command(ProgramName::Node);
        let options = command.get_arguments().filter(|arg| !["help", "version"].contains(&arg.get_id().as_str()));
        let mut count = 0;
        for option in options {
            let name = option.get_long().unwrap().to_uppercase().replace('-', "_");
            assert_eq!(option.get_env().unwrap().to_str().unwrap(), format!("NODE_{name}"));
            count += 1;
        }
        assert_eq!(count, 80);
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
        for line in ["node submit", "node result", "node cancel", "node kick", "node kick a-1-1 --all"] {
            assert!(parsed(line).is_err(), "{line}");
        }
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
            ["Usage: mutirao", "mutirao --port 9101 --peer", "NODE_CPU_THRESHOLD", "Exit codes:", "nc -w 1 127.0.0.1"]
        {
            assert!(help.contains(part), "{part}: {help}");
        }
    }
}
