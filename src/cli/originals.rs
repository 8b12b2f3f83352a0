//! The options and variables of the programs that this one descends from. `docs/coming-from.md` lists them for users.
//!
//! A master or worker accepts those options, and the variables that can only be meant for it. Variables with common
//! names may be meant for another program, so they only get a warning with our name. The help shows none of them.

use std::env;
use std::ffi::{OsStr, OsString};

use mutirao_cli_support::options::OptionError;
use mutirao_os::PROGRAM;

use super::node::option_source::{is_typed, typed};
use Original::{Common, Flag, Secret, Valued, Variable};

#[derive(Clone, Copy)]
enum Original {
    /// An option with a value.
    Valued,
    /// An option that stands for ours with this value.
    Flag(&'static str),
    /// A variable that counts unless ours is set.
    Variable,
    /// A variable that is not read.
    Common,
    /// A variable with a secret, which is not read. A node that it was meant to protect does not start.
    Secret,
}

/// Their name, what it is, and our option. A worker has `master` in the place of `peer`.
const NAMES: &[(&str, Original, &str)] = &[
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

/// The long options, which the launcher must not pass to Node.js.
#[cfg(test)]
pub(super) fn long_options() -> impl Iterator<Item = &'static str> {
    NAMES.iter().map(|row| row.0).filter(|name| name.starts_with("--"))
}

/// Replaces their options by ours, if these arguments start a master or a worker.
pub(super) fn rewrite(arguments: &mut [OsString]) {
    let first = arguments.first().and_then(|word| word.to_str()).unwrap_or_default();
    let is_worker = first == "worker";
    // As the first word, `-v` usually asks for the version.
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

/// DiNC names its registry by a URL.
fn without_scheme(peer: &str) -> String {
    peer.trim_end_matches('/').replace("http://", "")
}

/// Their variable that is set in the place of ours, which is not.
pub(super) fn variable_instead_of(ours: &OsStr) -> Option<&'static str> {
    let accepted = NAMES.iter().filter(|row| matches!(row.1, Variable) && is_set(row.0));
    accepted.map(|row| (row.0, variable_for(row.2))).find(|(_, own)| ours == &**own && !is_set(own)).map(|row| row.0)
}

/// Warns of their variables that a starting node ignores. `is_protected`: it has a secret or a token.
///
/// # Errors
/// The node would be open, although a variable holds a secret for it.
pub(super) fn check_variables(is_worker: bool, is_protected: bool) -> Result<(), OptionError> {
    let typed = typed();
    for (name, kind, ours) in NAMES.iter().filter(|row| is_set(row.0)) {
        let ours = for_role(ours, is_worker);
        let variable = variable_for(ours);
        match kind {
            Secret if !is_protected => {
                return Err(OptionError(format!(
                    "{name} is set, but secrets are read only from files, so this node would be open. Create one with \
                     `{PROGRAM} admin secret FILE`, and give --secret-file FILE to all nodes. To run an open node, \
                     unset {name}"
                )));
            }
            Secret => eprintln!("warning: ignoring {name}: only --secret-file and --token-file protect this node"),
            Common if ours == "secret-file" && !is_protected => {
                eprintln!("warning: ignoring {name}: this node asks for no tokens; --secret-file protects it");
            }
            Common if ours != "secret-file" && !is_typed(ours, &typed) && !is_set(&variable) => {
                eprintln!("warning: ignoring {name}: here that is --{ours}, or {variable}");
            }
            _ => {}
        }
    }
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    for name in names.filter(|name| name.starts_with("P2P_") && NAMES.iter().all(|row| row.0 != name)) {
        eprintln!("warning: ignoring {name}: the variables here begin with NODE_; `{PROGRAM} help options` lists them");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::cli::tests::parsed;

    #[test]
    fn their_options_mean_ours() {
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
