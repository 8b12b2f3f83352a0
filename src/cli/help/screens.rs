//! Custom help layouts that clap cannot produce: each command's `-h`, which fits an 80 by 24 terminal, and the
//! top-level `--help`, which groups commands by audience. All text comes from the parser's definitions.

use std::mem;

use clap::builder::styling::Styles;
use clap::{Arg, Command};

use super::{common_options, visible_subcommands};
use crate::cli::{CommandScope, visit_commands};

/// The size of the smallest supported terminal.
const WIDTH: usize = 80;
const HEIGHT: usize = 24;

/// The maximum width of the label column. A longer label gets its own line, so that it does not squeeze all
/// descriptions.
const MAX_LABEL: usize = 26;

const MAX_EXAMPLES: usize = 3;

/// The command groups in the top-level help, each with its title, audience and commands.
const GROUPS: [(&str, &str, &[&str]); 6] = [
    ("Run jobs", "lab members", &["each", "submit", "make", "job", "batch", "why", "trash"]),
    ("Set up a lab", "machine owners", &["up", "down", "invite", "join", "loan"]),
    ("Learn and teach", "students and teachers", &["demo", "master", "worker", "class"]),
    ("Build services", "developers", &["call", "app", "proxy", "lock", "schedule", "value", "tool"]),
    ("Monitor", "everyone", &["status", "top", "history", "doctor"]),
    ("Administer", "administrators", &["member", "queue", "setting", "admin"]),
];

/// The level of detail of a help screen or description.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::cli) enum HelpDetail {
    Short,
    Long,
}

/// A label and its description.
type HelpRow = (String, String);

/// Replaces the parser's help with these screens. This builds every command, so call it only when help is wanted.
pub(in crate::cli) fn install(mut tree: Command, detail: HelpDetail) -> Command {
    tree.build();
    if detail == HelpDetail::Short {
        let name = tree.get_name().to_owned();
        visit_commands("", &mut tree, CommandScope::All, &mut |path, command| {
            let screen = command_screen(&name, path, command);
            *command = mem::take(command).override_help(screen);
        });
    }
    let screen = overview(&tree, detail);
    tree.override_help(screen)
}

fn overview(tree: &Command, detail: HelpDetail) -> String {
    let name = tree.get_name();
    let mut options = option_rows("master", tree, detail);
    let (commands, more) = match detail {
        HelpDetail::Short => {
            // Show only the first four options, which are enough to start two masters that monitor each other.
            options.truncate(4);
            let groups = GROUPS.map(|(task, _, words)| (task.to_owned(), words.join(", ")));
            (
                table("Commands", &groups),
                format!("See '{name} COMMAND -h' for one command, or '{name} --help' for all."),
            )
        }
        HelpDetail::Long => {
            let groups = GROUPS.map(|(task, audience, words)| {
                let commands = words.iter().filter_map(|word| tree.find_subcommand(word));
                table(&format!("{task} (for {audience})"), &commands.map(command_row).collect::<Vec<_>>())
            });
            let more = format!(
                "'{name} COMMAND -h' shows examples and common options, and --help shows all.\n\
                 '{name} master --help' also lists environment variables and exit codes.\n\
                 '{name} --version' prints the version."
            );
            (groups.concat(), more)
        }
    };
    format!(
        "\
Run jobs across your machines, and borrow idle workers from neighbouring labs

{usage} {name} <COMMAND>, or {name} [OPTIONS] to run a standalone master

{examples}
  {name} up                        start a lab on this machine
  {name} each 'echo {{}}' ::: 1..9   run one job per value
  {name} --port 9101 --peer 127.0.0.1:9102 --interval 2 --timeout 6

{commands}{options}{more}
",
        usage = heading("Usage"),
        examples = heading("Examples"),
        options = table("Common options of a standalone master", &options),
    )
}

/// Renders a command's `-h`. Descriptions are shortened if they would leave no space for an example.
fn command_screen(name: &str, path: &str, command: &mut Command) -> String {
    let about = textwrap::fill(&about(command), WIDTH);
    let usage = command.render_usage().to_string();
    let usage =
        textwrap::fill(&usage, textwrap::Options::new(WIDTH).word_splitter(textwrap::WordSplitter::NoHyphenation));
    let head = format!("{about}\n\n{}\n\n{}\n", usage.replacen("Usage:", &heading("Usage"), 1), heading("Examples"));
    let commands = table("Commands", &visible_subcommands(command).into_iter().map(command_row).collect::<Vec<_>>());
    let tail = |detail| {
        let rows = option_rows(path, command, detail);
        let has_arguments = command.get_positionals().any(|arg| !arg.is_hide_set());
        let options = table(if has_arguments { "Arguments and options" } else { "Options" }, &rows);
        let topic = if rows.is_empty() && command.has_subcommands() { " COMMAND" } else { "" };
        format!("\n{commands}{options}See '{name} {path}{topic} --help' for all options and details.\n")
    };
    let spare_lines = |tail: &str| HEIGHT.saturating_sub(head.lines().count() + tail.lines().count());
    let long = tail(HelpDetail::Long);
    let tail = if spare_lines(&long) > 0 { long } else { tail(HelpDetail::Short) };
    let help = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
    let examples =
        super::example_commands(&help).filter(|example| example.starts_with(name) && example.len() + 2 <= WIDTH);
    let examples: Vec<&str> = examples.take(spare_lines(&tail).clamp(1, MAX_EXAMPLES)).collect();
    format!("{head}  {}\n{tail}", examples.join("\n  "))
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

fn command_row(command: &Command) -> HelpRow {
    let below: Vec<&str> = visible_subcommands(command).into_iter().map(Command::get_name).collect();
    let below = if below.is_empty() { String::new() } else { format!(": {}", below.join(", ")) };
    // The padding aligns the tables of all groups.
    (format!("{:8}", command.get_name()), about(command) + &below)
}

fn option_rows(path: &str, command: &Command, detail: HelpDetail) -> Vec<HelpRow> {
    let common = common_options::for_command(path, command).into_iter();
    common.map(|(arg, summary)| (label(arg), description(arg, summary, detail))).collect()
}

/// An argument as it is typed, without the rarely used parts of its syntax.
fn label(arg: &Arg) -> String {
    let syntax = arg.to_string().replace("[=<BOOL>]", "");
    let syntax = match syntax.split_once("[,dialect") {
        Some((address, _)) => format!("{address}>"),
        None => syntax,
    };
    arg.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default() + &syntax
}

fn description(arg: &Arg, summary: Option<&str>, detail: HelpDetail) -> String {
    if arg.get_env().is_some_and(|variable| variable == "NODE_TO") {
        return "Master [default: your lab's, or 127.0.0.1:9101]".to_owned();
    }
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let (help, written_default) = match help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: ")) {
        Some((help, default)) => (help, Some(default)),
        None => (help.as_str(), None),
    };
    let clause_end = ["; ", ". "].iter().filter_map(|end| help.find(end)).min().unwrap_or(help.len());
    let mut text = summary.unwrap_or(if detail == HelpDetail::Long { help } else { &help[..clause_end] }).to_owned();
    if arg.get_num_args().is_none_or(|count| count.min_values() == 0) {
        return text;
    }
    let values = arg.get_possible_values();
    let values: Vec<&str> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
    if summary.is_none() && !values.is_empty() && !arg.is_hide_possible_values_set() {
        text += &format!(" [values: {}]", values.join(", "));
    }
    let is_complete = summary.is_none() && detail == HelpDetail::Long;
    if let Some(default) = written_default.or_else(|| arg.get_default_values().first()?.to_str())
        && (is_complete || !default.contains(' '))
    {
        text += &format!(" [default: {default}]");
    }
    text
}

/// A heading in the parser's style. The parser removes the style unless it prints to a terminal.
fn heading(text: &str) -> String {
    let style = *Styles::default().get_header();
    format!("{style}{text}:{style:#}")
}

/// Renders a two-column table under a heading, followed by a blank line. Returns an empty string if there are no rows.
fn table(title: &str, rows: &[HelpRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let width = rows.iter().map(|(label, _)| label.len()).filter(|length| *length <= MAX_LABEL).max().unwrap_or(0);
    let indent = format!("\n{}", " ".repeat(width + 4));
    let wrapping = textwrap::Options::new(WIDTH - width - 4).word_splitter(textwrap::WordSplitter::NoHyphenation);
    let mut text = heading(title);
    for (label, description) in rows {
        let gap = if label.len() > width { &indent } else { "  " };
        text += &format!("\n  {label:width$}{gap}{}", textwrap::wrap(description, &wrapping).join(&indent));
    }
    text + "\n\n"
}

#[cfg(test)]
mod tests {
    use mutirao_cli_support::ProgramName;

    use super::*;

    fn help(line: &str) -> String {
        crate::cli::tests::parsed(line).unwrap_err().to_string()
    }

    #[test]
    fn every_short_help_fits_a_terminal_and_has_an_example() {
        let mut tree = install(crate::cli::command(ProgramName::Mutirao), HelpDetail::Short);
        let mut screens = vec![tree.render_help().to_string()];
        visit_commands("", &mut tree, CommandScope::All, &mut |_, command| {
            screens.push(command.render_help().to_string())
        });
        screens.retain(|screen| {
            let fits = screen.lines().count() <= HEIGHT && screen.lines().all(|line| line.chars().count() <= WIDTH);
            !fits || !screen.contains("\nExamples:\n  mutirao ")
        });
        assert!(screens.is_empty(), "{}", screens.join("\n=====\n"));
    }

    #[test]
    fn no_help_screen_or_man_page_of_mutirao_shows_a_node_command() {
        let mut texts = Vec::new();
        for detail in [HelpDetail::Short, HelpDetail::Long] {
            let mut tree = install(crate::cli::command(ProgramName::Mutirao), detail);
            let mut render = |_: &str, command: &mut Command| {
                let mut page = Vec::new();
                clap_mangen::Man::new(command.clone()).render(&mut page).unwrap();
                texts.push(String::from_utf8(page).unwrap().replace("\\-", "-"));
                texts.extend([command.render_help().to_string(), command.render_long_help().to_string()]);
            };
            render("", &mut tree);
            visit_commands("", &mut tree, CommandScope::All, &mut render);
        }
        assert!(texts.len() > 500, "{}", texts.len());
        let commands = GROUPS.map(|(_, _, words)| words).concat();
        for text in texts {
            let words: Vec<&str> = text.split_whitespace().map(|word| word.trim_matches(['`', '\''])).collect();
            let is_command = |pair: &[&str]| pair[0] == "node" && commands.contains(&pair[1]);
            assert!(!words.windows(2).any(is_command) && !text.contains("node --"), "{text}");
        }
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let tree = crate::cli::command(ProgramName::Node);
        let grouped = GROUPS.map(|(_, _, words)| words).concat();
        assert_eq!(grouped.len(), visible_subcommands(&tree).len());
        assert!(grouped.len() <= 31);
        let text = help("node --help");
        for command in visible_subcommands(&tree) {
            assert!(text.contains(&format!("\n  {:8}  ", command.get_name())), "{}: {text}", command.get_name());
        }
    }

    #[test]
    fn short_help_has_the_common_options_and_long_help_has_the_rest() {
        for (command, common, rare) in [
            ("each", "--update", "--halt"),
            ("up", "--slots", "--trust-circle"),
            ("master --port 1", "--peer", "--cpu-threshold"),
            ("job ls", "--status", "--tls-ca"),
        ] {
            let short = help(&format!("node {command} -h"));
            assert!(short.contains(common) && !short.contains(rare), "{short}");
            let long = help(&format!("node {command} --help"));
            assert!(long.contains(common) && long.contains(rare), "{long}");
        }
        assert!(help("node --port 1 -h").contains("Time between heartbeats [default: 2]"));
    }
}
