//! Generates the command reference, which has a page for each command in `docs/commands`, and the launcher's word list
//! from the parser's definitions. Tests check that these files are up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use clap::{Arg, Command};
use mutirao_cli_support::ProgramName;
use mutirao_lab::roster::MemberRole;
use mutirao_supervisor::machine::{MachineConfig, NEW_MASTER_OPTION};

use super::{credentials, exit, help};

/// If this variable is set, the test writes the page instead of comparing it.
const WRITE_VARIABLE: &str = "MUTIRAO_WRITE_COMMANDS";

const DIRECTORY: &str = "docs/commands";

const INTRODUCTION: &str = "\
# Commands

Each command has a page with its options and their defaults, generated from the program's source. `mutirao help COMMAND` shows the same in a terminal.
`node` accepts the same commands. Without a command, both start a [master](master.md).

";

const SHARED_NOTE: &str = "\
On a machine in a lab, commands find the master and their credentials without these options.
Command-line credentials take precedence, then `NODE_TOKEN_FILE`, `NODE_TOKEN` and `NODE_SECRET_FILE`.

";

/// The options, other than credentials, shared by most commands that contact a node.
const COMMON_OPTIONS: [&str; 3] = ["to", "timeout", "json"];

const SOURCES: &str = "\
## Configuration file

Every master and worker option can also be set with an environment variable, or in the TOML file given by
`--config FILE` or `NODE_CONFIG`. The key is the option's name without its leading dashes:

```toml
port = 9101
peer = [\"127.0.0.1:9102\", \"lab-7:9101,dialect=2025-2\"]
interval = 2
timeout = \"6s\"
data-dir = \"/var/lib/mutirao\"
allow-exec = true
```

The command line overrides the environment, the environment overrides the file, and the file overrides the defaults. `--peer` and `--master`
are not merged: the whole list comes from the source with the highest priority. `NODE_PEER` and `NODE_MASTER` separate several values by
spaces or commas. An empty variable counts as not set. `--ephemeral=false` turns off a flag that the environment or the file has set. An
unknown key is an error, reported with its line number.

Times are in seconds or have a unit: `500ms`, `1.5s`, `5min` or `5m`, `24h`, `7d`. Configuration files, manifests, settings and URLs use the same units.

## JSON output

With `--output json` a master or worker writes one JSON object on each line of standard output, with `event` and `time` (seconds since 1970):

| `event` | further fields |
|---|---|
| `listening` | `server_id`, `name`, `address` |
| `registry`, every interval | `server_id`, `name`, `load`, and `nodes`, a list |
| the kinds of EVENTS in lower case, such as `peer_alive` | `seq`, `server_id`, `address`, `detail` |

`load` has `cpu` and `memory` in percent, `pending`, `running`, `workers`, `saturated`, `score`, `hot`, `capacity`, `release`, `hold_ms` and
`cpu_threshold`. Each of `nodes` has `server_id`, `host`, `port`, `last_seen` (seconds since 1970), `status`, `name`, `role`, `group`, `rtt_ms`,
`load`, `score`, `learnt` and `reason`.

With `--json`, commands that query a node print its raw responses; [protocol.md](../../protocol.md) describes them. `mutirao submit --file FILE
--wait` writes an object for each job, in order of completion:

| field | |
|---|---|
| `LINE` | line where the job begins in the file, from 1; the second and later jobs of a line also have `NTH` |
| `KEY` | only if the file specifies one |
| `JOB_ID` | missing if the job was rejected |
| `STATUS` | `OK`, `NOK`, `BURIED`, `CANCELLED`; `REFUSED`; `FORGOTTEN`: the master no longer knows its result; after `--wait=SECONDS` also `QUEUED`, `DELAYED` or `RUNNING` |
| `REASON` | why the status is not `OK` |
| `RESULT` | result of the job, byte for byte |

## Exit codes

";

const EXIT_CODE_NOTES: &str = "
`mutirao submit --wait shell.run -- COMMAND` and `mutirao lock run NAME -- COMMAND` exit with the code of the command, or with 128 plus the signal
number. `mutirao lock run` exits with 127 if the command does not exist, and with 126 if it cannot be run.
";

/// A row of a table of options, as Markdown.
#[derive(Debug, PartialEq)]
struct OptionRow {
    name: String,
    variable: String,
    default: String,
    meaning: String,
}

/// Generates all pages, by file name.
fn pages() -> BTreeMap<String, String> {
    let mut program = super::command(ProgramName::Mutirao);
    // Arguments can only be printed after the definitions are built.
    program.build();
    let shared = shared_options(&program);
    let mut pages = BTreeMap::from([("README.md".to_owned(), index(&program, &shared))]);
    for (path, command) in subcommands("", &program) {
        pages.insert(file_name(&path), command_page(&path, command, &shared));
    }
    pages
}

fn index(program: &Command, shared: &[OptionRow]) -> String {
    let mut page = format!("{INTRODUCTION}{}", subcommand_table("", program));
    page += &format!("## Shared options\n\n{}{SHARED_NOTE}{SOURCES}", option_table(shared));
    page += "| code | meaning |\n|---|---|\n";
    for (code, meaning) in exit::all().iter() {
        page += &format!("| {code} | {meaning} |\n");
    }
    page + EXIT_CODE_NOTES
}

fn command_page(path: &str, command: &Command, shared: &[OptionRow]) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ").replace("\n       ", "\n");
    let mut page = format!("# mutirao {path}\n\n{}.\n\n```text\n{usage}\n```\n\n", about(command));
    if let Some(help) = command.get_after_long_help() {
        let _ = write!(page, "```text\n{}\n```\n\n", help.to_string().trim_end());
    }
    page += &subcommand_table(&format!("{path} "), command);
    page += &options(path, command, shared);
    format!("{}\n", page.trim_end())
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// Lists the direct subcommands of a command, if it has any.
fn subcommand_table(prefix: &str, command: &Command) -> String {
    let mut rows = String::new();
    for command in help::visible_subcommands(command) {
        let path = format!("{prefix}{}", command.get_name());
        let _ = writeln!(rows, "| [`mutirao {path}`]({}) | {} |", file_name(&path), cell(&about(command)));
    }
    if rows.is_empty() { rows } else { format!("| command | what it does |\n|---|---|\n{rows}\n") }
}

/// All subcommands of a command, each with its path.
fn subcommands<'a>(path: &str, command: &'a Command) -> Vec<(String, &'a Command)> {
    let each = help::visible_subcommands(command).into_iter().flat_map(|command| {
        let path = format!("{path}{}", command.get_name());
        let inner = subcommands(&format!("{path} "), command);
        [(path, command)].into_iter().chain(inner)
    });
    each.collect()
}

fn file_name(path: &str) -> String {
    format!("{}.md", path.replace(' ', "-"))
}

/// The options that most commands share, as `batch ls` defines them.
fn shared_options(program: &Command) -> Vec<OptionRow> {
    let typical = program.find_subcommand("batch").unwrap().find_subcommand("ls").unwrap();
    let is_shared = |arg: &&Arg| {
        arg.get_help_heading() == Some(credentials::HEADING)
            || COMMON_OPTIONS.contains(&arg.get_long().unwrap_or_default())
    };
    typical.get_arguments().filter(is_shared).map(row).collect()
}

/// The values that `up` gives to a node's options unless the user sets them, by option name.
fn lab_defaults(node: MemberRole) -> BTreeMap<String, String> {
    let options = MachineConfig::default().node_options(node);
    let mut pairs = Vec::from_iter(options.iter().filter_map(|option| option.strip_prefix("--")?.split_once('=')));
    // The name differs from machine to machine.
    pairs.retain(|(name, _)| *name != "name");
    if node == MemberRole::Master {
        pairs.push(NEW_MASTER_OPTION);
    }
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Renders a command's arguments and options, with one table per heading. Shared options are only listed by name.
fn options(path: &str, command: &Command, shared: &[OptionRow]) -> String {
    let is_shown = |arg: &&Arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str());
    let in_lab = lab_defaults(if path == "worker" { MemberRole::Worker } else { MemberRole::Master });
    let mut tables: Vec<(&str, Vec<OptionRow>)> = Vec::new();
    let mut shared_names = Vec::new();
    for arg in command.get_arguments().filter(is_shown) {
        let mut row = row(arg);
        let name = arg.get_long().unwrap_or_default();
        if shared.contains(&row) {
            shared_names.push(format!("--{name}"));
            continue;
        }
        let is_node_option = ["master", "worker"].contains(&path) || row.default == format!("the master's --{name}");
        if is_node_option && let Some(value) = in_lab.get(name) {
            let otherwise = if row.default.is_empty() { "false" } else { &row.default };
            row.default = format!("{value} in a lab; otherwise {otherwise}");
        }
        let heading = arg.get_help_heading().unwrap_or("Options");
        match tables.iter_mut().find(|(other, _)| *other == heading) {
            Some((_, rows)) => rows.push(row),
            None => tables.push((heading, vec![row])),
        }
    }
    let mut text = String::new();
    for (heading, rows) in tables {
        let _ = write!(text, "## {heading}\n\n{}", option_table(&rows));
    }
    if !shared_names.is_empty() {
        let _ = writeln!(text, "[Shared options](README.md#shared-options): `{}`", shared_names.join(" "));
    }
    text
}

/// Renders a table without the columns that would be empty.
fn option_table(rows: &[OptionRow]) -> String {
    let column = |title, field: fn(&OptionRow) -> &str| [title].into_iter().chain(rows.iter().map(field)).collect();
    let mut columns: Vec<Vec<&str>> = vec![
        column("option", |row| &row.name),
        column("meaning", |row| &row.meaning),
        column("default", |row| &row.default),
        column("environment", |row| &row.variable),
    ];
    columns.retain(|cells| cells[1..].iter().any(|cell| !cell.is_empty()));
    let line = |index: usize| format!("| {} |\n", Vec::from_iter(columns.iter().map(|cells| cells[index])).join(" | "));
    format!("{}{}|\n{}\n", line(0), "|---".repeat(columns.len()), String::from_iter((1..=rows.len()).map(line)))
}

fn row(arg: &Arg) -> OptionRow {
    let variable = arg.get_env().map(|name| format!("`{}`", name.to_string_lossy())).unwrap_or_default();
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let (mut meaning, mut default) = match help.split_once(" [default") {
        Some((meaning, rest)) => {
            // The help text may continue after the default.
            let (default, after) = rest.rsplit_once(']').unwrap_or((rest, ""));
            (format!("{meaning}{after}"), default.trim_start_matches(':').trim().to_owned())
        }
        None => (help, String::new()),
    };
    // Defaults that the parser fills in are not part of the help text.
    let filled: Vec<String> =
        arg.get_default_values().iter().map(|value| value.to_string_lossy().into_owned()).collect();
    if default.is_empty() && arg.get_num_args().is_some_and(|count| count.takes_values()) {
        default = filled.join(" ");
    }
    // Don't list the possible values of a flag, which are just spellings of true and false.
    let is_flag = arg.get_num_args().is_some_and(|count| count.min_values() == 0);
    let values = if is_flag || arg.is_hide_possible_values_set() { Vec::new() } else { arg.get_possible_values() };
    let values: Vec<String> = values
        .iter()
        .map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({})", value.get_name(), help.to_string().trim_end_matches('.')),
            None => format!("`{}`", value.get_name()),
        })
        .collect();
    if !values.is_empty() {
        let _ = write!(meaning, ": {}", values.join(", "));
    }
    OptionRow {
        name: format!("`{}`", cell(&arg.to_string())),
        variable,
        default: cell(&default),
        meaning: cell(&meaning),
    }
}

/// Escapes text for a table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

#[test]
fn the_pages_match_the_definitions() {
    let pages = pages();
    for (name, page) in &pages {
        compare(&format!("{DIRECTORY}/{name}"), page);
    }
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(DIRECTORY)).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(pages.contains_key(&name), "{DIRECTORY}/{name} belongs to no command; delete it");
    }
}

#[test]
fn a_default_that_differs_in_a_lab_is_shown_first() {
    let pages = pages();
    for (page, default) in [
        ("master.md", "| none in a lab; otherwise 10m |"),
        ("master.md", "| 1T in a lab; otherwise 1G |"),
        ("worker.md", "| true in a lab; otherwise false |"),
        ("each.md", "| none in a lab; otherwise the master's --job-timeout |"),
    ] {
        assert!(pages[page].contains(default), "{page}: {default}");
    }
}

#[test]
fn text_after_a_default_is_part_of_the_description() {
    let row = row(&Arg::new("keep").long("keep").num_args(0).help("Workers to keep [default: 1]. Only whole ones"));
    assert_eq!([row.default, row.meaning], ["1", "Workers to keep. Only whole ones"]);
}

#[test]
fn the_launcher_knows_all_first_words() {
    let tree = super::command(ProgramName::Node);
    let commands = tree.get_subcommands().map(Command::get_name);
    let names = |arg| Arg::get_long(arg).into_iter().chain(Arg::get_all_aliases(arg).unwrap_or_default());
    let options = tree.get_arguments().flat_map(names).map(|name| format!("--{name}\n"));
    let options = options.chain(super::originals::first_words().map(|name| format!("{name}\n")));
    let words: BTreeSet<String> = commands.map(|word| format!("{word}\n")).chain(options).collect();
    compare("src/cli/launcher_words.txt", &String::from_iter(words));
}

/// Asserts that a generated file is up to date, after rewriting it if `MUTIRAO_WRITE_COMMANDS` is set.
pub(super) fn compare(file: &str, page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        fs::write(&path, page).unwrap();
    }
    let written = fs::read_to_string(&path).unwrap_or_default();
    let different = page.lines().zip(written.lines().chain(std::iter::repeat(""))).find(|(new, old)| new != old);
    assert!(
        different.is_none() && page.lines().count() == written.lines().count(),
        "{file} is not what the definitions say: {different:?}. To write it anew: {WRITE_VARIABLE}=1 cargo test --lib commands_page"
    );
}
