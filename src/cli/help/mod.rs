//! `mutirao help`, `mutirao tool completions` and `mutirao tool man`, all generated from the parser's definitions. This
//! module also has the text before and after the options in `--help` and the man page.
//!
//! `screens` lays out `-h` and the top-level `--help`. `common_options.txt` lists the options that `-h` shows, and
//! `examples.txt` has each command's examples.

mod common_options;
pub(super) mod screens;

use std::ffi::OsString;
use std::mem;

use clap::{Args, Command, Subcommand};
use clap_complete::Shell;
use mutirao_cli_support::{CliResult, CommandError, ProgramName};

use super::exit;
use super::node::options::RunArgs;
use super::output::command_output::print;

/// The layout of a command's help, with its first example before the options.
const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}";

/// The commands that describe the program.
#[derive(Debug, Subcommand)]
pub(super) enum HelpCommand {
    /// Print shell completions
    Completions {
        /// The shell
        shell: Shell,

        /// Program name to use [default: the name that was typed]
        #[arg(long = "as", value_name = "NAME")]
        name: Option<ProgramName>,
    },
    /// Print the man page
    Man {
        /// Subcommand to describe [default: the program itself]
        subcommand: Vec<String>,

        /// Program name to use [default: the name that was typed]
        #[arg(long = "as", value_name = "NAME")]
        name: Option<ProgramName>,
    },
    /// Print the Python module for writing services
    Python,
}

/// Prints the completions, man page or Python module. The program is named `invoked_as` unless `--as` overrides that.
pub(super) fn run(command: HelpCommand, invoked_as: ProgramName) -> CliResult {
    match command {
        HelpCommand::Completions { shell, name } => {
            let name = name.unwrap_or(invoked_as);
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut super::command(name), name.as_str(), &mut script);
            Ok(print(&script, exit::OK))
        }
        HelpCommand::Man { subcommand, name } => man_page(&subcommand, super::command(name.unwrap_or(invoked_as)))
            .map(|page| print(&page, exit::OK))
            .map_err(CommandError::usage),
        HelpCommand::Python => Ok(print(mutirao_service::PYTHON_MODULE.as_bytes(), exit::OK)),
    }
}

/// Prints the `--help` of a command, the options of a master, or the overview.
pub(super) fn help(topic: &[String], invoked_as: ProgramName) -> u8 {
    let topic: Vec<&str> = topic.iter().map(String::as_str).collect();
    if topic == ["options"] {
        let printed = options(invoked_as).print_help();
        return if printed.is_ok() { exit::OK } else { exit::FAILURE };
    }
    let help = if topic.is_empty() { "-h" } else { "--help" };
    let line = [&[invoked_as.as_str()], &topic[..], &[help]].concat();
    // The parser reports a request for help as an error that holds the text.
    super::parse(invoked_as, line.into_iter().map(OsString::from))
        .map_or_else(|error| super::print_parser_message(&error), |_| exit::USAGE)
}

/// A command with only the master's options and no subcommands, for `mutirao help options`.
fn options(name: ProgramName) -> Command {
    let name = name.as_str();
    RunArgs::augment_args(Command::new(name))
        .about("Options of a master")
        .disable_help_flag(true)
        // Hide the environment variables, because the footer explains their naming once for all options.
        .mut_args(|option| option.hide_env(true))
        .override_usage(format!("{name} [OPTIONS]"))
        .after_help(format!(
            "Each option can also be set by an environment variable (NODE_PORT for --port), or\n\
             by a key in the file from --config. See {name} master --help for details."
        ))
}

/// A command's visible subcommands, in display order.
pub(super) fn visible_subcommands(command: &Command) -> Vec<&Command> {
    let mut shown: Vec<&Command> = command.get_subcommands().filter(|command| !command.is_hide_set()).collect();
    shown.sort_by_key(|command| command.get_display_order());
    shown
}

/// Part of the man page before the options.
pub(super) fn long_about() -> &'static str {
    "mutirão runs jobs across your machines, and borrows idle workers from neighbouring labs. The subcommand `up` \
     starts a lab in the background. Its master accepts jobs, assigns them to workers, and monitors its peers. A master \
     listens on one TCP port, and clients can query it with lines of JSON.\n\n\
     Without a subcommand, a standalone master runs until Ctrl-C or SIGTERM, and then notifies its peers. A second Ctrl-C stops \
     it immediately."
}

/// Part of the man page after the options.
pub(super) fn after_long_help(name: ProgramName) -> String {
    let reference = reference(name);
    let name = name.as_str();
    format!(
        "\
Examples:
  A cluster on this machine, first as a guided tour, then with full logs:
    {name} demo
    {name} tool cluster --kill m2@2

  Two masters in separate terminals. If you stop one with Ctrl-C, the other
  shows LEFT, and after 6 s TIMEOUT. After a restart it is ALIVE again, with
  the same id:
    {name} --port 9101 --peer 127.0.0.1:9102
    {name} --port 9102 --peer 127.0.0.1:9101

  Query one of them from a third terminal:
    printf '{{\"TASK\":\"HEARTBEAT\"}}\\n' | nc -w 1 127.0.0.1 9101
    {name} tool send 127.0.0.1:9101 LOAD
    {name} tool send --follow 127.0.0.1:9101 EVENTS
    {name} status 127.0.0.1:9101

  A master, a worker and some jobs. Without --copies 2, the only copy of a job
  is on the disk of the master that accepted it:
    {name} --port 9101
    {name} worker --master 127.0.0.1:9101 --allow-exec
    {name} submit --wait primes.count '{{\"n\":100000}}'
    {name} submit --wait shell.run -- uname -a
    {name} submit --file jobs.ndjson
    {name} job ls
    {name} member ls
    {name} call 127.0.0.1:9101 system.info

  Run a command for each line, retry everything that failed, and collect the
  outputs and exit codes:
    ls *.jpg | {name} each --batch photos 'convert {{}} -resize 50% small/{{}}'
    {name} batch retry photos --failed
    {name} batch results photos --output-dir out

  See what a job ran, when, and why it waited or failed:
    {name} job ls
    {name} why 3fa9c1d2-7-42

  Process a photo or a data set of up to 1 GiB:
    {name} submit resize.run --input photo.jpg --output small.jpg

  A command that runs on only one machine of the cluster at a time:
    {name} lock run backup -- ./backup.sh
    {name} lock ls

  Wait for a lock, but not for ever; run something at 02:30, or as cron would:
    {name} lock run deploy --within 10s -- ./deploy.sh
    {name} schedule run backup --at 02:30 --zone Europe/Berlin -- ./backup.sh
    {name} schedule run report --cron '0 9 * * mon-fri' -- ./report.sh

  A peer that is known to speak an older protocol:
    {name} --peer lab-7:9101,dialect=2025-2

  A peer that serves its workers on a separate port:
    {name} --peer lab-7:9101,workers=9102

{reference}"
    )
}

/// The closing sections of the man page and of `master --help`: option sources, state directories and exit codes.
fn reference(name: ProgramName) -> String {
    let name = name.as_str();
    let codes: String = exit::all().iter().map(|(code, meaning)| format!("  {code:>3}  {meaning}\n")).collect();
    format!(
        "\
Sources of options:
  Each option can also be set by an environment variable (NODE_PORT,
  NODE_DATA_DIR) or by a key in the TOML file from --config (port, data-dir).
  The command line overrides the environment, and the environment overrides the
  file. Lists of --peer are not merged. An empty variable counts as not set.
  --ephemeral=false turns off a flag from another source. A configuration file:
    port = 9101
    peer = [\"127.0.0.1:9102\", \"lab-7:9101,dialect=2025-2\"]
    timeout = \"6s\"

State:
  The state of a node survives restarts. It is found by --data-dir and the port
  (for a worker: its name), even if the machine is renamed. Default directory:
    $XDG_STATE_HOME/mutirao, or ~/.local/state/mutirao
    ~/Library/Application Support/mutirao on macOS
    %LOCALAPPDATA%\\mutirao on Windows
  With --port 0, state is only kept if --data-dir is given.
  To use existing state with another port, name its state directory:
    {name} --port 9201 --data-dir DIR/3fa9c1d2-127.0.0.1-9101

Exit codes:
{codes}  submit --wait shell.run -- COMMAND and lock run NAME -- COMMAND exit with
  the code of the command.
"
    )
}

/// Sets the display order, option order and examples of the command at `path`, using the invoked program name. Call it
/// for subcommands before their parent, whose help shows the first example of each.
pub(super) fn describe(name: ProgramName, path: &str, command: &mut Command) {
    let first_of = |below: &Command| Some(format!("\n  {}", first_example(&below.get_after_long_help()?.to_string())?));
    let subcommand_examples =
        || format!("Examples:{}", visible_subcommands(command).into_iter().filter_map(first_of).collect::<String>());
    let own = command.get_after_long_help().map(ToString::to_string);
    let mut text = own.or_else(|| examples(path)).unwrap_or_else(subcommand_examples);
    for before in ["  ", "| ", "`"] {
        text = text.replace(&format!("{before}node "), &format!("{before}{} ", name.as_str()));
    }
    if path == "master" {
        text += &format!("\n\n{}", reference(name));
    }
    let example = first_example(&text).map(|example| format!("Example: {example}"));
    let first = ["ls", "show"].iter().position(|word| *word == command.get_name());
    let order = first.unwrap_or(command.get_display_order() + 2);
    *command = common_options::put_first(path, mem::take(command))
        .display_order(order)
        .help_template(TEMPLATE)
        .before_help(example.unwrap_or_default())
        .after_long_help(text);
}

/// Extracts the example commands from a help text, without their trailing remarks.
fn example_commands(help: &str) -> impl Iterator<Item = &str> {
    let lines = help.split_once("Examples:\n").unwrap_or_default().1.lines();
    let commands = lines.map_while(|line| line.strip_prefix("  ")?.split("   ").next());
    commands.filter(|command| !command.is_empty())
}

fn first_example(help: &str) -> Option<&str> {
    example_commands(help).next()
}

/// Renders the man page for a subcommand as roff, for use as in `mutirao tool man | man -l -`.
fn man_page(words: &[String], mut tree: Command) -> Result<Vec<u8>, String> {
    // Building also sets the git-style display names, such as `node-job-ls`.
    tree.build();
    let mut command = &tree;
    for word in words {
        command = command.find_subcommand(word).ok_or_else(|| {
            let known: Vec<&str> = visible_subcommands(command).into_iter().map(Command::get_name).collect();
            format!("no subcommand `{word}`; expected one of {}", known.join(", "))
        })?;
    }
    let mut page = Vec::new();
    // Writing to a vector cannot fail.
    clap_mangen::Man::new(command.clone()).render(&mut page).map_err(|error| error.to_string())?;
    Ok(page)
}

/// The `--help` examples for commands that do not define their own. Each section starts with a line `= COMMAND`.
const EXAMPLES: &str = include_str!("examples.txt");

/// The examples of a command, such as `job ls`.
fn examples(command: &str) -> Option<String> {
    section(EXAMPLES, command).map(|examples| format!("Examples:\n{examples}"))
}

/// Returns the section of `file` that starts with the line `= COMMAND`.
fn section(file: &'static str, command: &str) -> Option<&'static str> {
    let mut sections = file.split("\n= ").filter_map(|section| section.split_once('\n'));
    sections.find(|(name, _)| name.trim_end() == command).map(|(_, text)| text.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_long_help_fits_in_80_lines_and_the_help_of_master_has_the_rest() {
        let help = |line: &str| crate::cli::tests::parsed(line).unwrap_err().to_string();
        let text = help("node --help");
        assert!(text.lines().count() <= 80, "{text}");
        for part in ["\n  each ", "--port <", "--peer <", "--interval <", "--timeout <", "node master --help"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let rest = help("node master --help");
        for part in ["--cpu-threshold", "NODE_PORT", "Sources of options:", "Exit codes:"] {
            assert!(rest.contains(part) && !text.contains(part), "{part}");
        }
    }

    #[test]
    fn the_options_are_those_of_a_master_without_the_commands() {
        let text = options(ProgramName::Mutirao).render_help().to_string();
        assert!(text.contains("Usage: mutirao [OPTIONS]") && text.contains("--cpu-threshold"), "{text}");
        assert!(!text.contains("simulate"), "{text}");
    }

    #[test]
    fn help_uses_the_program_name_and_lists_every_exit_code() {
        let text = after_long_help(ProgramName::Mutirao);
        assert!(text.contains("mutirao --port 9101 --peer 127.0.0.1:9102"));
        // The parser would wrap longer lines.
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        for (code, meaning) in exit::all() {
            assert!(text.contains(&format!("{code:>3}  {meaning}")), "{code}");
        }
    }

    fn text(subcommand: Option<&str>, name: ProgramName) -> String {
        String::from_utf8(man_page(&Vec::from_iter(subcommand.map(str::to_owned)), crate::cli::command(name)).unwrap())
            .unwrap()
    }

    #[test]
    fn both_program_names_have_a_man_page_with_options_examples_and_exit_codes() {
        for name in [ProgramName::Node, ProgramName::Mutirao] {
            let page = text(None, name);
            assert!(page.contains(&format!(".TH {} 1", name.as_str())), "{page}");
            for part in ["NODE_PORT", "cpu\\-threshold", "Exit codes"] {
                assert!(page.contains(part), "{part}: {page}");
            }
        }
    }

    #[test]
    fn subcommands_have_pages_and_unknown_ones_are_named() {
        assert!(text(Some("status"), ProgramName::Mutirao).contains("mutirao\\-status"));
        let error = man_page(&["fly".to_owned()], crate::cli::command(ProgramName::Node)).unwrap_err();
        assert!(error.contains("`fly`") && error.contains("status"), "{error}");
    }
}
