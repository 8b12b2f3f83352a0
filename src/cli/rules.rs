//! Tests the conventions that all commands and messages share, by walking the command tree and the source. Rules that
//! need a running cluster are tested in `tests/it/cli/everywhere.rs`.

use std::fs;
use std::path::Path;

use clap::{Arg, Command};
use mutirao_cli_support::ProgramName;

/// The commands that do not query a cluster node, because they start one, work on files, or test other programs. Any
/// command not listed here must follow the conventions for client commands.
const NON_CLIENT_COMMANDS: &str = "up, down, invite, join, master, worker, demo, make, help, batch undo, job undo, trash, loan pause, loan resume, \
    admin setup, admin secret, admin token, admin cert, admin restore, admin salvage, admin test-event, \
    class, tool conda, tool software, tool load, tool simulate, tool cluster, tool webserver, \
    tool completions, tool man, tool python, tool privacy";

/// The commands that query a proxy, for which the master in `NODE_TO` would be the wrong address.
const PROXY_COMMANDS: [&str; 4] = ["proxy ls", "proxy add", "proxy drain", "proxy rm"];

/// All leaf commands, each with its path.
fn leaves() -> Vec<(String, Command)> {
    let mut leaves = Vec::new();
    super::visit_commands(
        "",
        &mut super::command(ProgramName::Node),
        super::CommandScope::All,
        &mut |path, command| {
            if !command.has_subcommands() {
                leaves.push((path.to_owned(), command.clone()));
            }
        },
    );
    leaves
}

fn option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name) && !arg.is_hide_set())
}

#[test]
fn every_client_command_accepts_a_target_and_json() {
    let mut count = 0;
    for (path, command) in leaves() {
        if NON_CLIENT_COMMANDS.split(", ").any(|words| format!("{path} ").starts_with(&format!("{words} "))) {
            continue;
        }
        let to = option(&command, "to").unwrap_or_else(|| panic!("`{path}` lacks --to"));
        let variable = to.get_env().and_then(|name| name.to_str());
        let expected = if PROXY_COMMANDS.contains(&path.as_str()) { None } else { Some("NODE_TO") };
        assert_eq!(variable, expected, "{path}");
        assert_eq!(to.get_default_values().len(), 1, "`{path}` has no default for --to");
        for name in ["json", "token-file"] {
            assert!(option(&command, name).is_some(), "`{path}` lacks --{name}");
        }
        count += 1;
    }
    assert!(count > 50, "only {count} commands were checked");
}

#[test]
fn a_time_is_in_seconds_unless_the_name_of_its_option_has_the_unit() {
    for (path, command) in leaves() {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let names = arg.get_value_names().unwrap_or_default().join(" ");
            let described = format!("{names} {}", arg.get_help().map(ToString::to_string).unwrap_or_default());
            let has_unit = arg.get_long().is_some_and(|name| name.ends_with("-ms"));
            assert!(has_unit || !described.to_lowercase().contains("millisecond"), "`{path}`: {}", arg.get_id());
        }
    }
}

/// Collects the lines of code below this directory, without comments and tests.
fn lines_of(dir: &Path, lines: &mut Vec<(String, String)>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.file_stem().is_some_and(|name| name == "tests" || name == "rules") {
            continue;
        }
        if path.is_dir() {
            lines_of(&path, lines);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
            let code = code.filter(|line| !line.trim_start().starts_with("//"));
            lines.extend(code.map(|line| (path.display().to_string(), line.to_owned())));
        }
    }
}

#[test]
fn every_command_that_a_message_names_exists() {
    let tree = super::command(ProgramName::Node);
    let mut lines = Vec::new();
    for dir in ["src", "crates"] {
        lines_of(&Path::new(env!("CARGO_MANIFEST_DIR")).join(dir), &mut lines);
    }
    let names_unknown = |line: &str| {
        let mut named =
            line.split("`mutirao ").skip(1).filter_map(|rest| rest.split(|it: char| !it.is_ascii_lowercase()).next());
        named.any(|word| !word.is_empty() && tree.find_subcommand(word).is_none())
    };
    lines.retain(|(_, line)| names_unknown(line));
    assert!(lines.is_empty(), "{lines:#?}");
}
