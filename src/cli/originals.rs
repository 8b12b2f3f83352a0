//! Compatibility with the options and environment variables of the programs that mutirão is derived from.
//! `docs/reference/migrating.md` lists them.
//!
//! Masters and workers accept those options, and any variables that are clearly meant for them. Variables with generic
//! names might be meant for another program, so they only trigger a warning that names our equivalent. None of them
//! appears in the help.

use std::env;
use std::ffi::{OsStr, OsString};

use mutirao_cli_support::options::OptionError;
use mutirao_os::PROGRAM;

use super::node::option_source::{command_line, is_on_command_line};
use OriginalKind::{Common, Flag, Secret, Valued, Variable};

#[derive(Clone, Copy)]
enum OriginalKind {
    /// An option with a value.
    Valued,
    /// A flag that maps to our option with this value.
    Flag(&'static str),
    /// A variable that is used unless our equivalent is set.
    Variable,
    /// A variable with a generic name, which is ignored with a warning.
    Common,
    /// A variable that holds a secret. It is ignored, and a node that would otherwise be unprotected refuses to start.
    Secret,
}

/// P2P Core's name for the command `master`.
const COORDINATOR: &str = "coordinator";

/// The options and variables of the programs that mutirão is derived from. Each row has the name there, its kind, and
/// our equivalent option. For a worker, `peer` stands for `master`.
const NAMES: &[(&str, OriginalKind, &str)] = &[
    ("--node-id", Valued, "name"),
    ("--address", Valued, "host"),
    ("--coord", Valued, "peer"),
    ("--coordinator", Valued, "peer"),
    ("--main-server", Valued, "peer"),
    ("--verbose", Flag("debug"), "log-level"),
    ("-v", Flag("debug"), "log-level"),
    ("P2P_REDIS_URL", Variable, "redis-url"),
    ("P2P_LOG_LEVEL", Variable, "log-level"),
    ("P2P_JWT_SECRET", Secret, "secret-file"),
    ("JWT_SECRET_KEY", Common, "secret-file"),
    ("JWT_ALGORITHM", Common, "secret-file"),
    ("JWT_EXPIRATION_HOURS", Common, "secret-file"),
    ("BIND_ADDRESS", Common, "host"),
    ("COORDINATOR_ADDRESS", Common, "peer"),
    ("DEFAULT_COORDINATOR_PORT", Common, "port"),
    ("DEFAULT_WORKER_PORT", Common, "port"),
    ("REDIS_URL", Common, "redis-url"),
    ("LOG_LEVEL", Common, "log-level"),
    ("VERBOSE_LOGGING", Common, "log-level"),
];

fn for_role(option: &'static str, is_worker: bool) -> &'static str {
    if is_worker && option == "peer" { "master" } else { option }
}

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| !value.is_empty())
}

fn variable_for(option: &str) -> String {
    format!("NODE_{}", option.to_uppercase().replace('-', "_"))
}

/// The command and the long options, which the launcher must not pass to Node.js.
#[cfg(test)]
pub(super) fn first_words() -> impl Iterator<Item = &'static str> {
    NAMES.iter().map(|row| row.0).filter(|name| name.starts_with("--")).chain([COORDINATOR])
}

/// Replaces the original programs' command and options with ours, if these arguments start a master or a worker.
pub(super) fn rewrite(arguments: &mut [OsString]) {
    if let Some(first) = arguments.first_mut().filter(|word| *word == COORDINATOR) {
        *first = "master".into();
    }
    let first = arguments.first().and_then(|word| word.to_str()).unwrap_or_default();
    let is_worker = first == "worker";
    // Don't rewrite a leading `-v`, which usually means `--version`.
    if !(is_worker || first == "master" || first.starts_with("--")) {
        return;
    }
    let mut names_peer = false;
    for word in arguments {
        let Some(text) = word.to_str() else { continue };
        let (name, rest) = text.split_at(text.find('=').unwrap_or(text.len()));
        let is_value_of_peer = std::mem::take(&mut names_peer);
        *word = match NAMES.iter().find(|row| row.0 == name) {
            Some((_, Valued, "peer")) => {
                names_peer = rest.is_empty();
                format!("--{}{}", for_role("peer", is_worker), without_scheme(rest)).into()
            }
            Some((_, Valued, ours)) => format!("--{ours}{rest}").into(),
            Some((_, Flag(value), ours)) if rest.is_empty() => format!("--{ours}={value}").into(),
            _ if is_value_of_peer => without_scheme(text).into(),
            _ => continue,
        };
    }
}

/// Reduces `http://HOST:PORT/` to `HOST:PORT`. DiNC, one of the programs that mutirão is derived from, gives its
/// registry's address as a URL.
fn without_scheme(peer: &str) -> String {
    peer.trim_end_matches('/').replace("http://", "")
}

/// The original program's variable to read instead of `ours`, if it is set and ours is not.
pub(super) fn fallback_variable(ours: &OsStr) -> Option<&'static str> {
    let accepted = NAMES.iter().filter(|row| matches!(row.1, Variable) && is_set(row.0));
    accepted.map(|row| (row.0, variable_for(row.2))).find(|(_, own)| ours == &**own && !is_set(own)).map(|row| row.0)
}

/// Warns about variables of the original programs that a starting node ignores. `is_protected` means that it has a
/// secret or a token.
///
/// # Errors
/// Fails if the node would run without authentication although a variable holds a secret for it.
pub(super) fn check_variables(is_worker: bool, is_protected: bool) -> Result<(), OptionError> {
    let typed = command_line();
    for (name, kind, ours) in NAMES.iter().filter(|row| is_set(row.0)) {
        let ours = for_role(ours, is_worker);
        let variable = variable_for(ours);
        match kind {
            Secret if !is_protected => {
                return Err(OptionError(format!(
                    "{name} is set, but secrets are read only from files, so this node would have no authentication. \
                     Create a secret file with `{PROGRAM} admin secret FILE`, and give --secret-file FILE to \
                     all nodes. To run without authentication, unset {name}"
                )));
            }
            Secret => eprintln!("warning: ignoring {name}: only --secret-file and --token-file protect this node"),
            Common if ours == "secret-file" && !is_protected => {
                eprintln!("warning: ignoring {name}: this node does not check tokens; use --secret-file to protect it");
            }
            Common if ours != "secret-file" && !is_on_command_line(ours, &typed) && !is_set(&variable) => {
                eprintln!("warning: ignoring {name}: use --{ours} or {variable} instead");
            }
            _ => {}
        }
    }
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    for name in names.filter(|name| name.starts_with("P2P_") && NAMES.iter().all(|row| row.0 != name)) {
        eprintln!(
            "warning: ignoring {name}: mutirao's variables begin with NODE_; `{PROGRAM} help options` lists them"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::cli::tests::parsed;

    #[test]
    fn original_options_map_to_ours() {
        let meaning = |line| format!("{:?}", parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{error}")));
        for (theirs, ours) in [
            ("coordinator --node-id a --address ::1 -v", "master --name a --host ::1 --log-level debug"),
            ("--verbose --node-id=a --coord a:1,b:2", "--log-level debug --name a --peer a:1,b:2"),
            ("worker --coordinator=a:1,b:2 --log-level INFO", "worker --master a:1,b:2 --log-level info"),
            ("--main-server http://a:8000/ --log-level WARNING", "--peer a:8000 --log-level warn"),
        ] {
            assert_eq!(meaning(theirs), meaning(ours));
        }
        assert!(meaning("submit shell.run -- ls -v --address").contains(r#""-v", "--address""#));
        assert!(parsed("node -v").is_err());
    }
}
