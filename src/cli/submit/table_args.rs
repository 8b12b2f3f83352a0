//! The command-line options that are made from the rows of [`JOB_OPTIONS`].

use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use mutirao_batch::fields::{parse_checkpoint, parse_memory, parse_name};
use mutirao_cli_support::option_types::{DurationArg, JobTimeout, whole_number};
use mutirao_wire::option_table::{JOB_OPTIONS, JobOption, OptionKind};
use mutirao_wire::{InvalidInput, JobOptions, Json, MAX_JOB_TIME, RetryOptions, ServiceName, Submission, Submit};

/// The order of the options in the help of `submit` and `each`, including those of `JobSettings` itself. Options that
/// are not listed follow.
const HELP_ORDER: &str = "priority delay job-timeout attempts retry-on-exit checkpoint stop-within preemptible batch \
    update env inherit_env setup setup_input software conda solve_again queue copies neighbours local after after-any take slots \
    memory gpu-memory needs";

/// The options of the table, or with `IS_RETRY` those that a retry can change. The clap id of each is its flag.
#[derive(Debug)]
pub(crate) struct TableArgs<const IS_RETRY: bool> {
    /// A job with the given options, but without a service or dependencies.
    pub(crate) job: Submission,
    /// All paths of `--checkpoint`.
    pub(crate) checkpoints: Vec<String>,
    pub(super) matches: ArgMatches,
}

/// The values that were typed for an option, in their order.
pub(super) fn values<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, flag: &str) -> Vec<T> {
    matches.get_many(flag).into_iter().flatten().cloned().collect()
}

impl<const IS_RETRY: bool> FromArgMatches for TableArgs<IS_RETRY> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let submit = Submit::new(ServiceName::run(), ServiceName::run(), Json::null());
        let mut job = Submission { submit, options: JobOptions::default() };
        let rows = JOB_OPTIONS.iter().filter(|option| !IS_RETRY || option.retry_help.is_some());
        for JobOption { flag, kind, .. } in rows.filter(|option| matches.contains_id(option.flag)) {
            match *kind {
                OptionKind::Switch(set) => set(&mut job, matches.get_flag(flag)),
                OptionKind::Count(.., set) => set(&mut job, values(matches, flag).remove(0)),
                OptionKind::Time(.., set) => set(&mut job, values(matches, flag).remove(0)),
                OptionKind::Size(set) => set(&mut job, values(matches, flag).remove(0)),
                OptionKind::Paths(set) => set(&mut job, values(matches, flag).remove(0)),
                OptionKind::Name(set) | OptionKind::Batch(set) => set(&mut job, values(matches, flag).remove(0)),
                OptionKind::List(_, set) => set(&mut job, values(matches, flag))
                    .map_err(|why| Error::raw(ErrorKind::ValueValidation, format!("--{flag}: {why}")))?,
                OptionKind::Dependency => {}
            }
        }
        let checkpoints = if IS_RETRY { Vec::new() } else { values(matches, "checkpoint") };
        Ok(TableArgs { job, checkpoints, matches: matches.clone() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|args| *self = args)
    }
}

impl<const IS_RETRY: bool> Args for TableArgs<IS_RETRY> {
    fn augment_args(command: Command) -> Command {
        if IS_RETRY {
            return command.args(RetryOptions::rows().map(|option| argument(option).help(option.retry_help)));
        }
        let first = command.get_arguments().find(|arg| arg.get_id() == "update").map_or(0, Arg::get_display_order);
        let listed = || HELP_ORDER.split(' ');
        let others = JOB_OPTIONS.iter().map(|option| option.flag).filter(|flag| listed().all(|id| id != *flag));
        // `--timeout` is GNU parallel's name.
        let command = command.args(JOB_OPTIONS.iter().map(argument)).mut_arg("job-timeout", |arg| arg.alias("timeout"));
        // `mut_arg` also moves the option to the end of the list, which is the order of the reference page.
        let places = listed().chain(others).zip(first..);
        places.fold(command, |command, (id, place)| command.mut_arg(id, |arg| arg.display_order(place)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn argument(option: &JobOption) -> Arg {
    let switch = Arg::new(option.flag).long(option.flag).help(option.help);
    let arg = switch.clone().value_name(option.value_name);
    match option.kind {
        OptionKind::Switch(_) => switch.action(ArgAction::SetTrue),
        OptionKind::Count(min, max, _) => arg.value_parser(whole_number::<u32>(min..=max)),
        OptionKind::Time(min, max, expected, _) => arg.value_parser(move |text: &str| {
            let time = if max == MAX_JOB_TIME { text.parse::<JobTimeout>()?.0 } else { text.parse::<DurationArg>()? };
            let is_valid = (Duration::from_millis(min)..=max).contains(&time.0);
            if is_valid { Ok(time.0) } else { Err(InvalidInput::from(format!("{time}: expected {expected}"))) }
        }),
        OptionKind::Size(_) => arg.value_parser(parse_memory),
        OptionKind::Name(_) => arg.value_parser(parse_name),
        OptionKind::Batch(_) => arg.value_parser(parse_name),
        OptionKind::List(..) => arg.action(ArgAction::Append).value_delimiter(','),
        OptionKind::Paths(_) => arg.action(ArgAction::Append).value_parser(parse_path_template),
        OptionKind::Dependency => arg.action(ArgAction::Append).value_parser(parse_dependency).group("predecessors"),
    }
}

/// The help of `submit --file`, which lists the keys of a job file.
pub(super) fn job_file_help() -> String {
    let mut keys = Vec::from_iter(JOB_OPTIONS.iter().map(|option| option.key));
    keys.insert(4, "KEY");
    let last = keys.pop().unwrap_or_default();
    format!(
        "Submit one job for each line of this file; - for standard input. Format: \
         {{\"SERVICE\":..,\"METHOD\":..,\"PARAMS\":..}}, and {} and {last} to override the options. All lines are \
         checked before the first job is sent",
        keys.join(", ")
    )
}

/// Parses a path in the job's directory. A path with placeholders is not normalised, so that `{//}` keeps its slashes.
fn parse_path_template(text: &str) -> Result<String, InvalidInput> {
    parse_checkpoint(text).map(|path| if text.contains('{') { text.to_owned() } else { path })
}

/// Whether `word` is a job status, which `mutirao submit` prints after the job id.
pub(super) fn is_status(word: &str) -> bool {
    mutirao_wire::JobStatus::ALL.iter().any(|status| status.as_str() == word.trim_end_matches([':', ',']))
}

/// Parses a dependency: a name, or the line that `mutirao submit` printed for a job.
fn parse_dependency(text: &str) -> Result<ServiceName, InvalidInput> {
    let mut words = text.split_whitespace();
    match [words.next(), words.next()] {
        [Some(id), Some(status)] if is_status(status) => parse_name(id),
        _ if text.contains(',') => {
            Err("expected one job or batch; repeat the option for each, as in --after a --after b".into())
        }
        _ => parse_name(text),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mutirao_wire::option_table::IdentityPart;

    use super::*;

    const PYTHON_HEADER: &str = r#""""The job options that `Executor` has a keyword for. Do not edit: this is generated from `option_table.rs`.

`SWITCHES` and `WITH_VALUE` map their flags to their keywords. `APPENDED` has the keys that enter a call's identity if
they are given.
"""

# ruff: noqa: E501
# fmt: off
"#;

    #[test]
    fn the_python_module_is_current_like_the_commands_page() {
        let mut switches = BTreeMap::new();
        let mut with_value = BTreeMap::new();
        let mut appended = Vec::<&str>::new();
        for JobOption { key, flag, keyword, kind, identity, .. } in JOB_OPTIONS {
            let Some(keyword) = keyword else { continue };
            let keywords = if matches!(kind, OptionKind::Switch(_)) { &mut switches } else { &mut with_value };
            keywords.insert(flag, keyword);
            appended.extend((*identity == IdentityPart::Appended).then_some(*key));
        }
        let module = format!(
            "{PYTHON_HEADER}SWITCHES = {switches:?}\nWITH_VALUE = {with_value:?}\n\
             APPENDED: list[str] = {appended:?}\n"
        );
        crate::cli::commands_page::compare("python/mutirao/_cluster/_options.py", &module);
    }
}
