//! Generates the command reference `docs/commands.md` and the launcher's word list from the parser's definitions. Tests
//! check that both files are up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use clap::{Arg, Command};
use mutirao_cli_support::ProgramName;

use super::old_spellings::{OptionChange, SPELLINGS};
use super::{credentials, exit, help};

/// If this variable is set, the test writes the page instead of comparing it.
const WRITE_VARIABLE: &str = "MUTIRAO_WRITE_COMMANDS";

const INTRODUCTION: &str = "\
# Commands

Every command, option, default and exit code. `node` and `mutirao` accept the same ones; `mutirao help COMMAND` shows them in a terminal.
This page is generated from the program's source. An option shared by several commands is described once, and the others link to it.

The defaults shown apply to standalone masters and workers. [A lab](labs.md) overrides some of them.

";

const SHARED_HEADING: &str = "Shared options";

/// The options, other than credentials, shared by most commands that contact a node.
const COMMON_OPTIONS: [&str; 3] = ["to", "timeout", "json"];

/// Maps an option's table row to the section that describes it.
type SectionsByRow = BTreeMap<String, String>;

const TABLE_HEADER: &str = "| argument or option | environment | default | meaning |\n|---|---|---|---|\n";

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

With `--json`, commands that query a node print its raw responses; [protocol.md](../protocol.md) describes them. `mutirao submit --file FILE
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

const OLD_SPELLINGS_INTRO: &str = "
## Old spellings

Commands from earlier releases still work, with the same options, output and exit codes. The help does not list them, and they print no
warning. The last column gives the new option names. The new commands accept the old names too, unless another option now
uses them. `--patience` is `--timeout`, except in `submit`, `each` and `call`. `--local` asks one master only. An old command also keeps any behaviour
that differs from the new one. `member group`, `member masters` and `member workers` are the tables that `member ls` joins.

| old | stands for | options in the new spelling |
|---|---|---|
";

/// Generates the page.
fn page() -> String {
    let mut command = super::command(ProgramName::Mutirao);
    // Arguments can only be printed after the definitions are built.
    command.build();
    let mut page = INTRODUCTION.to_owned();
    page += "| command | what it does |\n|---|---|\n| [`mutirao`](#mutirao) | Start a master |\n";
    for (path, command) in subcommands("", &command) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let _ = writeln!(page, "| [`mutirao {path}`](#{}) | {} |", anchor(&path), cell(&about));
    }
    let mut described = SectionsByRow::new();
    page += &shared_options(&command, &mut described);
    page += "## mutirao\n\nStarts a master.\n\n```text\nmutirao [OPTIONS]\n```\n\n";
    page += &options("mutirao", &command, &mut described);
    for (path, command) in subcommands("", &command) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let usage = command.clone().render_usage().to_string();
        let _ = write!(page, "## {path}\n\n{about}.\n\n```text\n{}\n```\n\n", usage.trim_start_matches("Usage: "));
        page += &if path == "master" {
            "Accepts the same options as [`mutirao`](#mutirao).\n\n".to_owned()
        } else {
            options(&path, command, &mut described)
        };
        if let Some(help) = command.get_after_long_help() {
            let _ = write!(page, "```text\n{}\n```\n\n", help.to_string().trim_end());
        }
    }
    page += SOURCES;
    page += "| code | meaning |\n|---|---|\n";
    for (code, meaning) in exit::all().iter() {
        page += &format!("| {code} | {meaning} |\n");
    }
    page + EXIT_CODE_NOTES + &old_spellings()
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

fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-")
}

/// Renders the section on shared options, using the definitions of `batch ls`.
fn shared_options(program: &Command, described: &mut SectionsByRow) -> String {
    let typical = program.find_subcommand("batch").unwrap().find_subcommand("ls").unwrap();
    let is_shared = |arg: &&Arg| {
        arg.get_help_heading() == Some(credentials::HEADING)
            || COMMON_OPTIONS.contains(&arg.get_long().unwrap_or_default())
    };
    let rows: Vec<String> = typical.get_arguments().filter(is_shared).map(row).collect();
    described.extend(rows.iter().map(|row| (row.clone(), SHARED_HEADING.to_owned())));
    format!(
        "\n## {SHARED_HEADING}\n\n{TABLE_HEADER}{}\nOn a machine in a lab, commands find the master and their credentials without these options. \
         Command-line credentials take precedence, then `NODE_TOKEN_FILE`, `NODE_TOKEN` and `NODE_SECRET_FILE`.\n\n",
        rows.concat()
    )
}

/// Renders a command's arguments and options, with one table per heading. Options described in an earlier section are
/// only listed by name.
fn options(path: &str, command: &Command, described: &mut SectionsByRow) -> String {
    let is_shown = |arg: &&Arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str());
    let mut tables: Vec<(Option<&str>, String)> = Vec::new();
    let mut elsewhere = BTreeMap::<String, Vec<String>>::new();
    for arg in command.get_arguments().filter(is_shown) {
        let row = row(arg);
        if let Some(name) = arg.get_long() {
            let section = described.entry(row.clone()).or_insert_with(|| path.to_owned());
            if section != path {
                elsewhere.entry(section.clone()).or_default().push(format!("--{name}"));
                continue;
            }
        }
        match tables.iter_mut().find(|(heading, _)| *heading == arg.get_help_heading()) {
            Some((_, rows)) => *rows += &row,
            None => tables.push((arg.get_help_heading(), row)),
        }
    }
    let mut text = String::new();
    for (heading, rows) in tables {
        if let Some(heading) = heading {
            let _ = write!(text, "**{heading}**\n\n");
        }
        let _ = writeln!(text, "{TABLE_HEADER}{rows}");
    }
    for (section, names) in elsewhere {
        let _ = write!(text, "From [{section}](#{}): `{}`\n\n", anchor(&section), names.join(" "));
    }
    text
}

fn row(arg: &Arg) -> String {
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
    format!("| `{}` | {variable} | {} | {} |\n", cell(&arg.to_string()), cell(&default), cell(&meaning))
}

/// Escapes text for a table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

/// Renders the table of old command and option names, with their replacements.
fn old_spellings() -> String {
    let mut text = OLD_SPELLINGS_INTRO.to_owned();
    for row in SPELLINGS {
        let change = |change: &OptionChange| match *change {
            OptionChange::Renamed(old, new) => Some(format!("`--{old}` is `--{new}`")),
            OptionChange::Moved(old, command) => Some(format!("`--{old}` belongs to `{command}`")),
            OptionChange::Always(old) => Some(format!("`--{old}` is not needed")),
            OptionChange::Hidden(_) | OptionChange::Required(..) => None,
        };
        let changes: Vec<String> = row.changes.iter().filter_map(change).collect();
        let shown = row.new.trim_end_matches(" --as-before");
        let _ = writeln!(text, "| `{}` | `{}` | {} |", row.old, shown, changes.join(", "));
    }
    text
}

#[test]
fn the_page_matches_the_definitions() {
    compare("docs/commands.md", &page());
}

#[test]
fn no_option_is_described_twice() {
    let mut seen = BTreeSet::new();
    for row in page().lines().filter(|line| line.starts_with("| `--")) {
        assert!(seen.insert(row.to_owned()), "{row}");
    }
}

#[test]
fn text_after_a_default_is_part_of_the_description() {
    let arg = Arg::new("keep").long("keep").num_args(0).help("Workers to keep [default: 1]. Only whole ones");
    assert_eq!(row(&arg), "| `--keep` |  | 1 | Workers to keep. Only whole ones |\n");
}

#[test]
fn the_launcher_knows_all_first_words() {
    let tree = super::command(ProgramName::Node);
    let commands = tree.get_subcommands().map(Command::get_name);
    let old = SPELLINGS.iter().filter_map(|row| row.old.split(' ').next());
    let names = |arg| Arg::get_long(arg).into_iter().chain(Arg::get_all_aliases(arg).unwrap_or_default());
    let options = tree.get_arguments().flat_map(names).map(|name| format!("--{name}\n"));
    let options = options.chain(super::originals::long_options().map(|name| format!("{name}\n")));
    let words: BTreeSet<String> = commands.chain(old).map(|word| format!("{word}\n")).chain(options).collect();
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
