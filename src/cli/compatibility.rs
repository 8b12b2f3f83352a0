//! Checks that the parser still has every documented command, argument and option of the latest release.
//!
//! Its `flags.txt` in `tests/compatibility` has one line per command, such as `mutirao job ls`, followed by one
//! indented line per argument or option. That line has the syntax as shown in the help, and then notes, separated by
//! two spaces.
//!
//! ```text
//!    -p, --port <PORT>  [default: 8000]  [env: NODE_PORT]  [values: 80, 8000]  [hidden]
//! ```
//!
//! [`declared_lines`] generates such lines from the parser's definitions, and [`ArgSignature::is_compatible_with`]
//! compares them with the recorded ones. Any other difference is an error, unless it is listed in [`DIFFERENCES`].

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::{env, fs};

use clap::{Arg, Command};
use mutirao_cli_support::ProgramName;

/// If this variable is set to a path, a test writes the current version's flag list there.
const WRITE_VARIABLE: &str = "MUTIRAO_WRITE_FLAGS";

/// A recorded line that the parser declares differently on purpose. The changelog has the upgrade step.
struct AllowedDifference {
    commands: &'static [&'static str],
    recorded: &'static str,
    /// The line expected instead.
    current: &'static str,
}

const DIFFERENCES: &[AllowedDifference] = &[
    AllowedDifference {
        commands: &["batch pause", "batch resume", "batch set"],
        recorded: "[NAME]...",
        current: "<NAME>...",
    },
    AllowedDifference {
        commands: &["submit"],
        recorded: "--workdir <DIR>  [default: ., the worker's own]",
        current: "--workdir <DIR>  [default: the current directory]",
    },
    AllowedDifference {
        commands: &["each", "submit"],
        recorded: "--inherit-env",
        current: "--inherit-env[=<BOOL>]  [values: true, false]",
    },
    AllowedDifference { commands: &["value set"], recorded: "[VALUE]", current: "<VALUE>" },
    AllowedDifference {
        commands: &["each"],
        recorded: "--shell <SHELL>  [default: sh, or yours with --inherit-env; cmd on Windows if the master is on the \
                   same machine]  [values: sh, bash, cmd]",
        current: "--shell <SHELL>  [default: bash]  [values: sh, bash, cmd]",
    },
];

/// The record of the latest release.
const RECORD: &str = include_str!("../../tests/compatibility/7f5d29eb/flags.txt");

/// The parsed description of an argument or option in `flags.txt`.
#[derive(Debug, Default)]
struct ArgSignature<'a> {
    /// The short name, such as `-p`.
    short: Option<&'a str>,
    /// The long name, such as `--port`. A positional argument has none.
    long: Option<&'a str>,
    /// The value placeholder, such as `<PORT>`, `[=<BOOL>]` or `[FILE]...`.
    value: &'a str,
    /// The `default: VALUE` note, without any text after the value. `None` if there is no default, or if it is
    /// described in prose, whose wording may change.
    default: Option<&'a str>,
    variable: Option<&'a str>,
    values: BTreeSet<&'a str>,
    is_hidden: bool,
}

impl<'a> ArgSignature<'a> {
    fn parse(line: &'a str) -> ArgSignature<'a> {
        let mut item = ArgSignature::default();
        let mut parts = line.split("  ");
        let mut form = parts.next().unwrap_or_default();
        if let Some((short, rest)) = form.split_once(", ").filter(|_| form.starts_with('-')) {
            item.short = Some(short);
            form = rest;
        }
        if form.starts_with("--") {
            let (long, rest) = form.split_at(form.find([' ', '[', '.']).unwrap_or(form.len()));
            item.long = Some(long);
            form = rest;
        }
        item.value = form.trim_start();
        for note in parts.map(|part| part.trim_matches(['[', ']'])) {
            match note.split_once(": ") {
                Some(("default" | "default without a number", text)) => {
                    // In defaults such as `600, or twice --timeout` and `60 % of --capacity`, compare only the number.
                    let value = text.split([',', ';', '%']).next().unwrap_or_default().trim_end();
                    let end = note.len() - text.len() + value.len();
                    item.default = (!value.contains(' ')).then(|| &note[..end]);
                }
                Some(("env", variable)) => item.variable = Some(variable.trim_end_matches('=')),
                Some(("values" | "possible values", values)) => item.values = values.split(", ").collect(),
                None if note == "hidden" => item.is_hidden = true,
                _ => panic!("unknown note in `{line}`"),
            }
        }
        item
    }

    /// Whether this signature is backward compatible with `recorded`. It may have gained a short name, more possible
    /// values or more alternatives at the end of `<A|B>`, and an argument may have become optional or repeatable.
    fn is_compatible_with(&self, recorded: &ArgSignature) -> bool {
        let alternatives = recorded.value.strip_suffix('>').map(|begun| format!("{begun}|"));
        let has_more_alternatives = alternatives.is_some_and(|begun| self.value.starts_with(&begun));
        let optional = recorded.value.replace('<', "[").replace('>', "]");
        let is_now_optional = self.long.is_none() && self.value == optional;
        let is_now_repeatable = self.long.is_none()
            && self.value.strip_suffix("...").is_some_and(|one| one == recorded.value || one == optional);
        self.long == recorded.long
            && (self.short == recorded.short || recorded.short.is_none())
            && (self.value == recorded.value || has_more_alternatives || is_now_optional || is_now_repeatable)
            && self.default == recorded.default
            && self.variable == recorded.variable
            && self.values.is_superset(&recorded.values)
            && self.values.is_empty() == recorded.values.is_empty()
            // An option that has left the help is no longer documented.
            && (!self.is_hidden || recorded.is_hidden)
    }
}

/// The parser definition for the command with these words.
fn definitions(words: &str) -> Option<Command> {
    static DECLARED: LazyLock<Command> = LazyLock::new(super::declared_tree);
    // Build only the relevant subtree, because building the whole tree for every command would take seconds.
    let tree = match words.split_whitespace().next() {
        Some(first) => Command::new("node").subcommand(DECLARED.find_subcommand(first)?.clone()),
        None => DECLARED.clone(),
    };
    let tree = super::finish_tree(ProgramName::Node, tree, super::CommandScope::All);
    let mut command = words.split_whitespace().try_fold(&tree, |command, word| command.find_subcommand(word))?.clone();
    // Building adds `--help` and the settings implied by the value types.
    command.build();
    Some(command)
}

/// Formats the notes for an argument or option, each preceded by two spaces.
fn notes(arg: &Arg) -> String {
    let mut notes = Vec::new();
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let is_plain_flag = !arg.get_action().takes_values() && defaults == ["false"];
    if !defaults.is_empty() && !is_plain_flag {
        notes.push(format!("default: {}", defaults.join(" ")));
    } else if let Some(help) = arg.get_long_help().or(arg.get_help()).map(ToString::to_string) {
        // A default that is applied after parsing is declared in the description.
        let described = help.find("[default").and_then(|at| help[at + 1..].split(']').next());
        notes.extend(described.map(str::to_owned));
    }
    notes.extend(arg.get_env().map(|variable| format!("env: {}", variable.display())));
    let values = arg.get_possible_values();
    let values: Vec<&str> = values.iter().flat_map(|value| value.get_name_and_aliases()).collect();
    if !values.is_empty() {
        notes.push(format!("values: {}", values.join(", ")));
    }
    if arg.is_hide_set() {
        notes.push("hidden".to_owned());
    }
    notes.iter().map(|note| format!("  [{note}]")).collect()
}

/// One line per positional argument, in order, followed by one line per option name or alias.
fn declared_lines(command: &Command) -> Vec<String> {
    let mut arguments: Vec<&Arg> = command.get_positionals().collect();
    arguments.sort_by_key(|arg| arg.get_index());
    let mut lines: Vec<String> = arguments.iter().map(|arg| format!("{arg}{}", notes(arg))).collect();
    for option in command.get_arguments().filter(|arg| !arg.is_positional()) {
        let long = option.get_long().expect("every option has a long name");
        let short = option.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
        let line = format!("{short}{option}{}", notes(option));
        let aliases = option.get_all_aliases().unwrap_or_default();
        let names = [long].into_iter().chain(aliases);
        lines.extend(names.map(|name| line.replacen(&format!("--{long}"), &format!("--{name}"), 1)));
    }
    lines
}

/// The current version's flag list, including aliases and hidden options.
fn declared_list() -> String {
    let mut paths = vec![String::new()];
    super::visit_commands("", &mut super::declared_tree(), super::CommandScope::All, &mut |path, _| {
        paths.push(path.to_owned())
    });
    let commands = BTreeSet::from_iter(paths);
    let mut list = String::new();
    for words in commands {
        list += format!("node {words}").trim_end();
        for line in declared_lines(&definitions(&words).expect(&words)) {
            list += &format!("\n   {line}");
        }
        list += "\n";
    }
    list
}

/// Parses a flag list into commands (without the leading `node`) and their lines.
fn commands(list: &str) -> Vec<(&str, Vec<&str>)> {
    let mut commands = Vec::new();
    for line in list.lines() {
        match line.strip_prefix("node") {
            Some(words) => commands.push((words.trim(), Vec::new())),
            None => commands.last_mut().expect("a list begins with a command").1.push(line.trim()),
        }
    }
    commands
}

/// Describes each command or line of a recorded list that the parser no longer supports.
fn breaking_changes(list: &str) -> Vec<String> {
    let mut breaks = Vec::new();
    for (words, recorded) in commands(list) {
        let Some(command) = definitions(words) else {
            breaks.push(format!("node {words}: the command is gone"));
            continue;
        };
        let declared = declared_lines(&command);
        // Options are matched by name, and positional arguments by position.
        let mut arguments = declared.iter().filter(|line| ArgSignature::parse(line).long.is_none());
        for line in recorded.into_iter().map(|line| expected(words, line)) {
            let item = ArgSignature::parse(line);
            let now = match item.long {
                Some(_) => declared.iter().find(|line| ArgSignature::parse(line).long == item.long),
                None => arguments.next(),
            };
            match now {
                Some(now) if ArgSignature::parse(now).is_compatible_with(&item) => {}
                Some(now) => breaks.push(format!("node {words}: `{line}` has become `{now}`")),
                None => breaks.push(format!("node {words}: `{line}` is gone")),
            }
        }
    }
    breaks
}

/// The line that the current parser must declare for a recorded `line`, according to `DIFFERENCES`.
fn expected<'a>(words: &str, line: &'a str) -> &'a str {
    let known = DIFFERENCES.iter().find(|it| it.commands.contains(&words) && it.recorded == line);
    known.map_or(line, |difference| difference.current)
}

#[test]
fn every_recorded_command_and_option_is_still_there() {
    let found = breaking_changes(RECORD);
    assert!(found.is_empty(), "scripts that follow the manual would break:\n{}", found.join("\n"));
}

#[test]
fn every_listed_difference_is_about_a_recorded_line() {
    let recorded = commands(RECORD);
    for difference in DIFFERENCES {
        for command in difference.commands {
            let exists = recorded.iter().any(|(words, lines)| words == command && lines.contains(&difference.recorded));
            assert!(exists, "the record lacks `{}` in `{command}`", difference.recorded);
        }
    }
}

#[test]
fn each_kind_of_breaking_change_is_detected() {
    let check = |words: &str, line: &str| breaking_changes(&format!("node {words}\n   {line}"));
    // Each case has a valid line, and an edit that makes it incompatible.
    for (words, line, from, to) in [
        ("job ls", "--json", "json", "yaml"),
        ("status", "--timeout <SECONDS>  [default: 5]", "5", "6"),
        ("status", "--timeout <SECONDS>  [default: 5]", "  [default: 5]", ""),
        ("status", "--timeout <SECONDS>  [default: 5]", " <SECONDS>", "[=<SECONDS>]"),
        ("master", "--release <JOBS>  [default: 60 % of it]  [env: NODE_RELEASE=]", "60", "50"),
        ("master", "--config <FILE>  [env: NODE_CONFIG=]", "NODE_CONFIG", "NODE_FILE"),
        ("proxy", "-p, --port <PORT>  [default: 8000]", "-p,", "-q,"),
        ("tool completions", "<SHELL>  [possible values: bash, zsh]", "zsh", "csh"),
        ("tool completions", "<SHELL>  [possible values: bash]", "  [possible values: bash]", ""),
        ("app scale", "<NAME>", "<NAME>", "[NAME]"),
        ("app scale", "<NAME>", "<NAME>", "<INSTANCES>"),
        ("submit", "--for-make  [hidden]", "  [hidden]", ""),
    ] {
        assert_eq!(check(words, line), [""; 0]);
        assert_eq!(check(words, &line.replace(from, to)).len(), 1, "{words}: {line} with `{to}`");
    }
    assert_eq!(breaking_changes("node job fly"), ["node job fly: the command is gone"]);
}

#[test]
fn the_list_of_this_version_can_be_recorded() {
    let list = declared_list();
    for command in ["node\n", "node job ls\n", "node class manifest create\n"] {
        assert!(list.contains(command), "{command}");
    }
    assert_eq!(breaking_changes(&list), [""; 0]);
    if let Some(file) = env::var_os(WRITE_VARIABLE) {
        fs::write(file, list).unwrap();
    }
}
