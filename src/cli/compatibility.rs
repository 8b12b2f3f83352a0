//! Checks that the parser still has every command, argument and option of the releases in `tests/compatibility`.
//!
//! The `flags.txt` of a release has a line for each command, such as `node job ls`, and below it an indented line for
//! each argument and option: its form as the help shows it, and notes, with two spaces between them.
//!
//! ```text
//!    -p, --port <PORT>  [default: 8000]  [env: NODE_PORT]  [values: 80, 8000]  [hidden]
//! ```
//!
//! [`declared_lines`] makes such lines from the parser's definitions, and [`Item::keeps`] compares them with the
//! recorded ones. Whatever else differs is an error, unless [`DIFFERENCES`] has it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

use clap::{Arg, Command};
use mutirao_cli_support::ProgramName;

use super::old_spellings::{self, SPELLINGS};

/// If this variable names a file, a test writes the list of this version to it.
const WRITE: &str = "MUTIRAO_WRITE_FLAGS";

/// A recorded line that the parser has in another form, which accepts all that the recorded one accepted.
struct Difference {
    commands: &'static [&'static str],
    recorded: &'static str,
    /// What must hold instead. `None` if the parser has no such argument.
    now: Option<&'static str>,
}

const DIFFERENCES: &[Difference] = &[
    // The file of a token still wins over a member with its name.
    Difference { commands: &["admin revoke", "token revoke"], recorded: "[FILE]", now: Some("[NAME|FILE]") },
    // The address can be left out, and `--to` has its default. `tests/it` runs these commands with their old arguments.
    Difference {
        commands: &["status", "call", "send", "loans"],
        recorded: "--to <HOST:PORT>",
        now: Some("--to <HOST:PORT>  [default: 127.0.0.1:9101]  [env: NODE_TO]"),
    },
    Difference { commands: &["status"], recorded: "<HOST:PORT>", now: Some("[HOST:PORT]") },
    Difference {
        commands: &["status"],
        recorded: "<HOST:PORT>  [default: 127.0.0.1:9101, or the node in NODE_TO]",
        now: Some("[HOST:PORT]"),
    },
    Difference {
        commands: &["loans"],
        recorded: "[HOST:PORT]  [default: 127.0.0.1:9101]  [env: NODE_TO=]",
        now: Some("[HOST:PORT]"),
    },
    // These commands take one list of words, whose first may be the address.
    Difference { commands: &["call", "send"], recorded: "<HOST:PORT>", now: None },
    Difference { commands: &["call"], recorded: "[SERVICE.METHOD]", now: Some("[SERVICE.METHOD] [PARAMS]...") },
    Difference { commands: &["call"], recorded: "[PARAMS]  [default: null]", now: None },
    // A command may have several words.
    Difference { commands: &["man"], recorded: "[SUBCOMMAND]", now: Some("[SUBCOMMAND]...") },
    Difference {
        commands: &["man"],
        recorded: "[SUBCOMMAND]  [default: the program itself]",
        now: Some("[SUBCOMMAND]..."),
    },
    // Only the name in the help differs.
    Difference { commands: &["scale"], recorded: "<COPIES>", now: Some("<INSTANCES>") },
    // These lists were read from the help, which hides these values and has a table of TOML in an example.
    Difference {
        commands: &["partner", "class partner"],
        recorded: "--generation <NAME>",
        now: Some("--generation <NAME>  [values: auto, seed, 2025-2, 2026-1, 2026-2]"),
    },
    Difference { commands: &["apply"], recorded: "[services.web]", now: None },
    Difference { commands: &["app apply"], recorded: "[apps.web]", now: None },
];

/// An argument or option.
#[derive(Debug, Default)]
struct Item<'a> {
    /// Such as `-p`.
    short: Option<&'a str>,
    /// Such as `--port`. An argument has none.
    long: Option<&'a str>,
    /// Such as `<PORT>`, `[=<BOOL>]` or `[FILE]...`.
    value: &'a str,
    /// The note up to the end of its value. `None` also for a default that is only described, since words may change.
    default: Option<&'a str>,
    variable: Option<&'a str>,
    values: BTreeSet<&'a str>,
    is_hidden: bool,
}

impl<'a> Item<'a> {
    fn read(line: &'a str) -> Item<'a> {
        let mut item = Item::default();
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
                    // In `600, or twice --timeout` and `60 % of --capacity`, the number counts.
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

    /// Whether this is the recorded item. It may have gained a short name, more possible values, and further
    /// alternatives at the end of `<A|B>`. An argument may have become optional.
    fn keeps(&self, recorded: &Item) -> bool {
        let alternatives = recorded.value.strip_suffix('>').map(|begun| format!("{begun}|"));
        let has_more_alternatives = alternatives.is_some_and(|begun| self.value.starts_with(&begun));
        let is_now_optional = self.long.is_none() && self.value == recorded.value.replace('<', "[").replace('>', "]");
        self.long == recorded.long
            && (self.short == recorded.short || recorded.short.is_none())
            && (self.value == recorded.value || has_more_alternatives || is_now_optional)
            && self.default == recorded.default
            && self.variable == recorded.variable
            && self.values.is_superset(&recorded.values)
            && self.values.is_empty() == recorded.values.is_empty()
            // An option that has moved to another command is still declared, but hidden and refused.
            && (!self.is_hidden || recorded.is_hidden)
    }
}

/// The definitions with which the program parses a command line that begins with these words.
fn definitions(words: &str) -> Option<Command> {
    static DECLARED: LazyLock<Command> = LazyLock::new(super::declared);
    // Without any argument of its old meaning, `join` takes an invitation.
    let words = if words == "join" { "join --json" } else { words };
    let mut words: Vec<OsString> = words.split_whitespace().map(OsString::from).collect();
    let old = old_spellings::rewrite(&mut words, &DECLARED);
    // Finishing the whole tree for each command would take seconds in all.
    let tree = match words.first() {
        Some(first) => Command::new("node").subcommand(DECLARED.find_subcommand(first)?.clone()),
        None => DECLARED.clone(),
    };
    let tree = super::finished(ProgramName::Node, tree, old, super::Scope::All);
    let mut path = words.iter().take_while(|word| !word.to_string_lossy().starts_with("--"));
    let mut command = path.try_fold(&tree, |command, word| command.find_subcommand(word))?.clone();
    // This adds `--help`, and what follows from the types of the values.
    command.build();
    Some(command)
}

/// The notes of an argument or option, each behind two spaces.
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

/// A line for each argument of a command, in their order, and one for each name of each option.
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

/// The list of this version. It also has the old spellings, and what the help hides.
fn declared_list() -> String {
    let mut paths = vec![String::new()];
    super::each_command("", &mut super::declared(), super::Scope::All, &mut |path, _| paths.push(path.to_owned()));
    let mut commands: BTreeSet<String> = paths.iter().cloned().collect();
    for row in SPELLINGS {
        let below = paths.iter().filter_map(|path| path.strip_prefix(row.command()));
        let below = below.filter(|rest| rest.is_empty() || rest.starts_with(' '));
        commands.extend(below.map(|rest| format!("{}{rest}", row.old)));
    }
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

/// The commands of a list, each without `node` and with its lines.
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

/// What a list has and the parser has not, as a sentence for each command or line.
fn breaks(list: &str) -> Vec<String> {
    let mut breaks = Vec::new();
    for (words, recorded) in commands(list) {
        let Some(command) = definitions(words) else {
            breaks.push(format!("node {words}: the command is gone"));
            continue;
        };
        let declared = declared_lines(&command);
        // An option is found by its name, an argument by its place.
        let mut arguments = declared.iter().filter(|line| Item::read(line).long.is_none());
        for line in recorded.into_iter().filter_map(|line| expected(words, line)) {
            let item = Item::read(line);
            let now = match item.long {
                Some(_) => declared.iter().find(|line| Item::read(line).long == item.long),
                None => arguments.next(),
            };
            match now {
                Some(now) if Item::read(now).keeps(&item) => {}
                Some(now) => breaks.push(format!("node {words}: `{line}` has become `{now}`")),
                None => breaks.push(format!("node {words}: `{line}` is gone")),
            }
        }
    }
    breaks
}

/// The line that must hold today for a recorded one.
fn expected<'a>(words: &str, line: &'a str) -> Option<&'a str> {
    let known = DIFFERENCES.iter().find(|it| it.commands.contains(&words) && it.recorded == line);
    known.map_or(Some(line), |difference| difference.now)
}

/// The name and the list of each release.
fn releases() -> Vec<(String, String)> {
    let records = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility");
    let entries = fs::read_dir(records).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_dir());
    let with_list = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let list = fs::read_to_string(entry.path().join("flags.txt")).expect(&name);
        (name, list)
    };
    let releases: Vec<_> = entries.map(with_list).collect();
    assert!(releases.len() >= 3, "records are missing");
    releases
}

#[test]
fn every_command_and_option_of_earlier_releases_is_still_there() {
    let mut found = Vec::new();
    for (release, list) in releases() {
        found.extend(breaks(&list).iter().map(|what| format!("{release}: {what}")));
    }
    assert!(found.is_empty(), "scripts of earlier releases would break:\n{}", found.join("\n"));
}

#[test]
fn every_listed_difference_is_about_a_recorded_line() {
    let releases = releases();
    let recorded: Vec<_> = releases.iter().flat_map(|(_, list)| commands(list)).collect();
    for difference in DIFFERENCES {
        for command in difference.commands {
            let exists = recorded.iter().any(|(words, lines)| words == command && lines.contains(&difference.recorded));
            assert!(exists, "no release has `{}` in `{command}`", difference.recorded);
        }
    }
}

#[test]
fn each_kind_of_break_is_noticed() {
    let check = |words: &str, line: &str| breaks(&format!("node {words}\n   {line}"));
    // A line that holds, and a change of it that does not.
    for (words, line, from, to) in [
        ("job ls", "--json", "json", "yaml"),
        ("status", "--wait <SECONDS>  [default: 5]", "5", "6"),
        ("status", "--wait <SECONDS>  [default: 5]", "  [default: 5]", ""),
        ("status", "--wait <SECONDS>  [default: 5]", " <SECONDS>", "[=<SECONDS>]"),
        ("master", "--release <JOBS>  [default: 60 % of it]  [env: NODE_RELEASE=]", "60", "50"),
        ("master", "--config <FILE>  [env: NODE_CONFIG=]", "NODE_CONFIG", "NODE_FILE"),
        ("proxy", "-p, --port <PORT>  [default: 8000]", "-p,", "-q,"),
        ("completions", "<SHELL>  [possible values: bash, zsh]", "zsh", "csh"),
        ("completions", "<SHELL>  [possible values: bash]", "  [possible values: bash]", ""),
        ("app scale", "<NAME>", "<NAME>", "[NAME]"),
        ("app scale", "<NAME>", "<NAME>", "<INSTANCES>"),
        ("queue ls", "--limit <COUNT>  [hidden]", "  [hidden]", ""),
    ] {
        assert_eq!(check(words, line), [""; 0]);
        assert_eq!(check(words, &line.replace(from, to)).len(), 1, "{words}: {line} with `{to}`");
    }
    assert_eq!(breaks("node job fly"), ["node job fly: the command is gone"]);
}

#[test]
fn the_list_of_this_version_can_be_recorded() {
    let list = declared_list();
    for command in ["node\n", "node job ls\n", "node jobs\n", "node manifest create\n", "node member group\n"] {
        assert!(list.contains(command), "{command}");
    }
    assert_eq!(breaks(&list), [""; 0]);
    if let Some(file) = env::var_os(WRITE) {
        fs::write(file, list).unwrap();
    }
}
