//! Decides what becomes of a job that ran in `sh`, the default shell up to release 0.7.0, when the same command now
//! defaults to bash. The shell is part of a job's identity, so the two would otherwise be different jobs.
//!
//! | The command and its setup | The earlier job |
//! |---|---|
//! | surely mean the same in both shells | is kept |
//! | may not, and run in a private directory | runs again; the edit log protects the files that it has edited |
//! | may not, and run in a shared directory | stops the run, because running again may repeat an edit |

use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::Shell;

/// The builtins and keywords that only bash has, or that differ in it. `echo` is judged by its arguments.
const DIFFERENT_WORDS: &str = ". alias bind builtin caller command compgen complete compopt coproc declare dirs disown \
    enable eval exec export fc function getopts hash help history jobs kill let local logout mapfile popd printf pushd \
    read readarray select set shift shopt source suspend test time times trap type typeset ulimit umask unset wait";

/// Which lines of a job run in bash although the user has not chosen a shell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefaultBash {
    pub command: bool,
    pub setup: bool,
}

impl DefaultBash {
    /// The parameters that the job has with `sh` as the default. Stored digests are made from these.
    pub fn params_in_sh(self, params: &Json) -> Json {
        if self == DefaultBash::default() {
            return params.clone();
        }
        let mut spec = CommandSpec::parse(params);
        let setup = spec.setup.as_mut().map(|setup| (self.setup, &mut setup.command));
        for (is_default, words) in [(self.command, &mut spec.command)].into_iter().chain(setup) {
            if is_default && let Some(shell) = words.first_mut() {
                Shell::Sh.words()[0].clone_into(shell);
            }
        }
        spec.to_params()
    }

    /// Whether the job surely does the same in both shells.
    pub(super) fn changes_nothing(self, spec: &CommandSpec) -> bool {
        let setup = spec.setup.as_ref().map(|setup| (self.setup, &setup.command));
        let mut lines = [(self.command, &spec.command)].into_iter().chain(setup);
        lines.all(|(is_default, words)| !is_default || words.last().is_some_and(|line| is_portable(line)))
    }
}

/// Whether a line has only programs, plain or quoted words, input values, redirections and `$(...)`. Syntax that `sh`
/// rejects need not be found, because such a job has no result to keep.
fn is_portable(line: &str) -> bool {
    let known = ["$_in", "${_in", "$(", "&&", ">&"];
    let rest = known.iter().fold(line.to_owned(), |rest, text| rest.replace(text, " "));
    let is_plain = |letter: char| letter.is_alphanumeric() || " \n-_./,:=+@%'\"<>|;)}".contains(letter);
    let mut words = rest.split([' ', '\n', '\'', '"', '<', '>', '|', ';', ')']);
    // The `echo` of dash interprets backslashes, and takes no `-e`.
    let echo_may_differ = line.contains(" -") || line.contains("$(");
    rest.chars().all(is_plain)
        && !["+=", "(<", "( <"].iter().any(|text| line.contains(text))
        && !words.any(|word| DIFFERENT_WORDS.split(' ').any(|it| it == word) || word == "echo" && echo_may_differ)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_without_any_doubt_is_portable() {
        for line in [
            "python3 fit.py --rate=0.5 > out/1 2>&1",
            r#"_in0='a b'; sort "$_in0" | gzip > "x${_in0}" && echo done"#,
            "expr $(cat number) + 1",
        ] {
            assert!(is_portable(line), "{line}");
        }
        let different =
            r"a &> b;a {1..3};[[ a ]];a $RANDOM;echo -e a;echo 'a\n';source a;a $(<b);a *;time a;a $((1));a $'b';a+=b";
        for line in different.split(';') {
            assert!(!is_portable(line), "{line}");
        }
    }

    #[test]
    fn only_a_default_is_replaced() {
        let params = |command: &str, setup: &str| {
            Json::of(
                &serde_json::json!({"command": [command, "-c", "a &> b"], "setup": {"command": [setup, "-c", "c"]}}),
            )
        };
        let bash = params("bash", "bash");
        let only_setup = DefaultBash { command: false, setup: true };
        let both = DefaultBash { command: true, setup: true };
        assert_eq!(only_setup.params_in_sh(&bash), params("bash", "sh"));
        assert_eq!(both.params_in_sh(&bash), params("sh", "sh"));
        assert_eq!([only_setup, both].map(|it| it.changes_nothing(&CommandSpec::parse(&bash))), [true, false]);
    }
}
