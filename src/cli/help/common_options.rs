//! Each command's most commonly used options, as listed in `common_options.txt`. `-h` shows only these, and `--help`
//! lists them first. Commands are identified by their path, such as `job ls`.

use clap::{Arg, Command};

const TABLE: &str = include_str!("common_options.txt");

/// The default heading for the less common options.
const MORE_HEADING: &str = "More options";

/// The option names that `common_options.txt` lists for a command, each with its summary, which may be empty.
fn listed(path: &str) -> Vec<(&'static str, &'static str)> {
    let lines = super::section(TABLE, path).unwrap_or_default().lines();
    lines.map(|line| line.split_once("  ").map_or((line, ""), |(name, summary)| (name, summary.trim()))).collect()
}

fn position(listed: &[(&str, &str)], arg: &Arg) -> Option<usize> {
    let value_name = || Some(arg.get_value_names()?.first()?.as_str());
    let name = arg.get_long().or_else(value_name)?;
    listed.iter().position(|(listed, _)| *listed == name)
}

/// A command's positional arguments and common options, each with its summary if it has one. `Command::build` must have
/// been called. For a command that is not in `common_options.txt`, the common options are those without a help heading.
pub(super) fn for_command<'a>(path: &str, command: &'a Command) -> Vec<(&'a Arg, Option<&'static str>)> {
    let listed = listed(path);
    let is_common = |option: &Arg| {
        if listed.is_empty() {
            option.get_help_heading().is_none() && option.get_id() != "help"
        } else {
            position(&listed, option).is_some()
        }
    };
    let mut options: Vec<&Arg> = command.get_arguments().filter(|arg| !arg.is_positional() && is_common(arg)).collect();
    options.sort_by_key(|option| position(&listed, option));
    let summary = |arg| position(&listed, arg).map(|index| listed[index].1).filter(|summary| !summary.is_empty());
    command.get_positionals().chain(options).filter(|arg| !arg.is_hide_set()).map(|arg| (arg, summary(arg))).collect()
}

/// Moves the common options of a command to the first section of its `--help`.
pub(super) fn put_first(path: &str, command: Command) -> Command {
    let listed = listed(path);
    // `up` and `join` define most of their options only when they are built.
    if listed.is_empty() || ["up", "join"].contains(&path) {
        return command;
    }
    command.mut_args(|option| match position(&listed, &option) {
        _ if option.is_positional() => option,
        Some(place) => option.help_heading(None).display_order(place),
        None if option.get_help_heading().is_some() => option,
        None => option.help_heading(MORE_HEADING),
    })
}

#[cfg(test)]
mod tests {
    use mutirao_cli_support::ProgramName;

    use super::*;
    use crate::cli::{CommandScope, visit_commands};

    #[test]
    fn every_listed_name_exists_and_no_command_has_more_than_ten_common_options() {
        let mut tree = crate::cli::command(ProgramName::Node);
        tree.build();
        let mut sections = 0;
        visit_commands("", &mut tree, CommandScope::All, &mut |path, command| {
            let listed = listed(path);
            let common = for_command(path, command);
            let found = common.iter().filter_map(|(arg, _)| position(&listed, arg)).count();
            assert_eq!(found, listed.len(), "{path} lacks one of {listed:?}");
            let options = common.iter().filter(|(arg, _)| !arg.is_positional()).count();
            assert!(options <= 10, "{path} needs a section in common_options.txt");
            sections += usize::from(!listed.is_empty());
        });
        assert_eq!(sections, TABLE.matches("\n= ").count());
    }
}
