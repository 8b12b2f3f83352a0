//! Parsers for the arguments that specify a job: SERVICE.METHOD, PARAMS, a command after `--`, `--workdir`, and a job id
//! or key.

use std::str::FromStr;
use std::sync::LazyLock;
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use mutirao_batch::fields::{describe_json_error, parse_key};
use mutirao_batch::inputs::Shell;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_os::fingerprints::find_program;
pub(crate) use mutirao_wire::ServiceMethod;
use mutirao_wire::{InvalidInput, JobId, JobRef, Json, MAX_JSON_BYTES, ServiceName};

use crate::cli::names::{self, Access, Noun, Work};
use crate::cli::node_args::ToArgs;

/// Jobs by name, or one job by its key.
#[derive(Args, Clone, Debug)]
pub(crate) struct JobArgs {
    /// Ids of the jobs, as printed by `submit`; `last` is your latest job
    #[arg(value_name = "JOB_ID", required_unless_present = "key", value_parser = parse_job_names)]
    job_id: Vec<String>,

    /// Find the job by its idempotency key, not its id
    #[arg(long, value_name = "KEY", conflicts_with = "job_id", value_parser = parse_key)]
    key: Option<String>,
}

impl JobArgs {
    /// Makes the jobs optional for a command that has `--all`.
    pub(crate) fn or_all(arg: clap::Arg) -> clap::Arg {
        arg.required_unless_present("all")
    }

    /// What the arguments refer to. All are resolved before a command changes any.
    pub(in crate::cli) fn resolve(&self, to: &ToArgs, access: Access) -> CliResult<Vec<Work>> {
        let named = names::typed(self.job_id.iter().map(String::as_str));
        let named = named.into_iter().map(|name| names::resolve(to, name, Noun::Job, access));
        named.chain(self.key.clone().map(|key| Ok(Work::Job(JobRef::Key(key))))).collect()
    }
}

/// Checks an argument that names jobs.
pub(crate) fn parse_job_names(text: &str) -> Result<String, &'static str> {
    let is_valid = names::typed([text]).into_iter().all(|name| JobId::new(name).is_some());
    if is_valid { Ok(text.to_owned()) } else { Err("expected the id of a job, such as 3fa9c1d2-7-42") }
}

pub(crate) fn parse_service(text: &str) -> Result<ServiceName, &'static str> {
    ServiceName::new(text).ok_or("expected the name of a service: 1 to 64 letters, digits, _ and -")
}

/// `--wait[=SECONDS]`: the time limit. Without a number, the command waits until the job has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WaitLimit(pub(crate) Option<Duration>);

impl FromStr for WaitLimit {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<WaitLimit, InvalidInput> {
        if text == WaitLimit::FOR_EVER {
            return Ok(WaitLimit(None));
        }
        text.parse::<DurationArg>().map(|duration| WaitLimit(Some(duration.0)))
    }
}

impl WaitLimit {
    /// Value that the parser inserts if no number is given.
    pub(crate) const FOR_EVER: &'static str = "for-ever";
}

/// Parses a JSON value.
pub(crate) fn parse_json(text: &str) -> Result<Json, String> {
    if text.len() > MAX_JSON_BYTES {
        return Err(format!("{} bytes of JSON; expected at most {MAX_JSON_BYTES}", text.len()));
    }
    match serde_json::from_str::<serde::de::IgnoredAny>(text) {
        Ok(_) => Ok(Json::new(text).expect("it was read as JSON")),
        Err(error) => Err(describe_json_error(text, &error)),
    }
}

/// Parses `--shell`.
pub(crate) fn shell_parser() -> impl TypedValueParser<Value = Shell> {
    PossibleValuesParser::new(["sh", "bash", "cmd"]).try_map(|name| Shell::parse(&name))
}

/// The shell for a command line if the user has not chosen one: bash, if it is on their `PATH`.
pub(crate) fn default_shell() -> Shell {
    static HAS_BASH: LazyLock<bool> = LazyLock::new(|| {
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        cfg!(unix) && find_program("bash", &path).is_some()
    });
    if *HAS_BASH { Shell::Bash } else { Shell::Sh }
}

/// Resolves `--workdir`. A relative path other than `.` is made absolute if it exists locally.
pub(crate) fn workdir(typed: &str) -> Result<String, &'static str> {
    if typed == "." || !std::path::Path::new(typed).is_dir() {
        return Ok(typed.to_owned());
    }
    let whole = std::path::absolute(typed).ok().and_then(|dir| dir.into_os_string().into_string().ok());
    whole.ok_or("the current directory's path is not valid UTF-8; give --workdir a full path")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_service_and_a_method() {
        let target = |text: &str| text.parse::<ServiceMethod>().map(|it| format!("{}/{}", it.service, it.method));
        assert_eq!(target("sleep.run"), Ok("sleep/run".to_owned()));
        assert_eq!(target("my-files"), Ok("my-files/run".to_owned()));
        for bad in ["", ".", "a.", ".b", "a.b.c", "a b", "é"] {
            assert!(target(bad).unwrap_err().to_string().contains("SERVICE.METHOD"), "{bad}");
        }
        assert!(
            "shell.run".parse::<ServiceMethod>().unwrap().is_shell()
                && "shell".parse::<ServiceMethod>().unwrap().is_shell()
        );
        assert!(!"shell.walk".parse::<ServiceMethod>().unwrap().is_shell());
    }

    #[test]
    fn json_errors_show_their_position() {
        let failure = |text: &str| parse_json(text).unwrap_err();
        let marked = |text: &str| {
            let failure = failure(text);
            let lines: Vec<&str> = failure.lines().collect();
            let at = lines[2].chars().position(|c| c == '^').unwrap();
            (lines[0].to_owned(), lines[1].chars().nth(at))
        };
        assert_eq!(marked(r#"{"n":x}"#), ("not JSON: expected value at column 6".to_owned(), Some('x')));
        assert_eq!(marked(r#"{"é":x}"#).1, Some('x'), "columns are characters");
        assert_eq!(marked("{\n\"a\": 1\n\"b\": 2}").1, Some('"'));
        assert!(marked("{\n\"a\": 1\n\"b\": 2}").0.contains("line 3, column 1"));
        assert!(failure("{\"a\":").contains("the text ends inside a value"));
        let long = format!("[{}x{}]", "1,".repeat(500), " ".repeat(500));
        assert_eq!(marked(&long).1, Some('x'));
        assert!(failure(&long).lines().all(|line| line.chars().count() < 80));
        assert!(
            failure("{“n”: 1}")
                .contains("not JSON: the typographic quote “ where the plain quote \" is expected at column 2")
        );
        assert!(failure("").contains("column 1"));
        assert!(failure("{'a':1}").contains("^"));
    }

    #[test]
    fn good_json_stays_as_it_was_typed() {
        assert_eq!(
            parse_json(" {\"z\": 1.50, \"a\": 12345678901234567890123}").unwrap().as_str(),
            " {\"z\": 1.50, \"a\": 12345678901234567890123}"
        );
        assert!(
            parse_json(&format!("\"{}\"", "x".repeat(MAX_JSON_BYTES)))
                .unwrap_err()
                .to_string()
                .contains("at most 61440")
        );
    }

    #[test]
    fn the_wait_limit_is_optional() {
        assert_eq!("5".parse(), Ok(WaitLimit(Some(Duration::from_secs(5)))));
        assert_eq!(WaitLimit::FOR_EVER.parse(), Ok(WaitLimit(None)));
        assert!("soon".parse::<WaitLimit>().is_err());
    }

    #[test]
    fn a_command_preserves_its_argument_boundaries() {
        let command = ["echo".to_owned(), "a \"b\"".to_owned()];
        assert_eq!(
            mutirao_wire::command::CommandSpec::new(command.to_vec()).to_params().as_str(),
            r#"{"command":["echo","a \"b\""]}"#
        );
    }
}
