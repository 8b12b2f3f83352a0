//! The options that most uses of a command need. Its help lists them first, and the others under further headings.

use clap::{Arg, Command};

/// The options that `node --help` shows.
pub(super) const OF_A_NODE: &str = "port peer interval timeout name host insecure";

/// The commands with many options, each with its everyday ones in the order of the help. `up` and `join` are not
/// among them, because they hide all others.
const EVERYDAY: [(&str, &str); 16] = [
    ("master", OF_A_NODE),
    ("worker", "master allow-exec slots name has services"),
    ("submit", "wait input output batch after job-timeout to"),
    ("each", "input output output-dir csv batch after setup jobs keep-order to"),
    ("job ls", "status batch since summary to"),
    ("job show", "key wait follow output output-dir files file reproduce to"),
    ("job retry", "all input memory job-timeout to"),
    ("batch retry", "failed input memory job-timeout wait to"),
    ("app run", "instances health input update to"),
    ("schedule run", "every at cron zone to"),
    ("proxy", "port host backends service health-path algorithm"),
    ("class check", "as generation neighbour lang list"),
    ("class partner", "generation port master peer tasks"),
    ("tool load", "rate concurrent duration send json"),
    ("tool simulate", "seeds seed within log"),
    ("tool cluster", "masters workers jobs kill port"),
];

/// The heading of the other options that have none of their own.
const MORE: &str = "More options";

/// The position of an option among `names`, which are separated by spaces. `None` if it is not among them.
pub(super) fn place(names: &str, option: &Arg) -> Option<usize> {
    names.split(' ').position(|name| option.get_long() == Some(name))
}

/// Moves the everyday options of the command at `path` to the first section of its help.
pub(super) fn put_first(path: &str, command: Command) -> Command {
    let Some((_, names)) = EVERYDAY.iter().find(|(command, _)| *command == path) else { return command };
    command.mut_args(|option| match place(names, &option) {
        Some(place) => option.help_heading(None).display_order(place),
        None if option.is_positional() || option.get_help_heading().is_some() => option,
        None => option.help_heading(MORE),
    })
}

#[cfg(test)]
mod tests {
    use mutirao_cli_support::ProgramName;

    use super::*;
    use crate::cli::help::shown;

    #[test]
    fn the_help_of_each_command_begins_with_an_example_and_at_most_ten_options() {
        fn check(path: &str, command: &Command) {
            let help = command.clone().render_long_help().to_string();
            let example = help.find("\nExample: ").unwrap_or_else(|| panic!("{path} begins with no example"));
            assert!(help.find("\nOptions:\n").is_some_and(|options| example < options), "{help}");
            let is_first = |it: &&Arg| !it.is_positional() && !it.is_hide_set() && it.get_help_heading().is_none();
            let first = command.get_arguments().filter(is_first).count();
            assert!(first <= 10, "{path} needs a row in EVERYDAY");
            if let Some((_, names)) = EVERYDAY.iter().find(|(command, _)| *command == path) {
                assert_eq!(first, names.split(' ').count(), "{path} lacks one of: {names}");
            }
            shown(command).into_iter().for_each(|below| check(&format!("{path} {}", below.get_name()), below));
        }
        let tree = crate::cli::command(ProgramName::Node);
        shown(&tree).into_iter().for_each(|command| check(command.get_name(), command));
    }
}
