//! Handles subcommands that users of other tools may guess. A read-only guess is an alias of the real command, and any
//! other guess gets a tip.
//!
//! Aliases and tips never change the meaning of a valid command line. In each table, `|` separates alternatives for one
//! word.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use mutirao_os::PROGRAM;

use super::submit::project::{DIRECTORY_TIP, is_directory};

const ALIASES: &[(&str, &[&str])] = &[
    ("job logs|log|output|cat", &["job", "show", "--follow"]),
    ("job status|info|describe|inspect|get|result", &["job", "show"]),
    ("job wait", &["job", "show", "--wait"]),
    ("job|jobs list|ls|ps", &["job", "ls"]),
    ("worker|workers|master|member ls|list", &["member", "ls"]),
    ("app list|ps", &["app", "ls"]),
    ("loan list", &["loan", "ls"]),
];

/// Pairs of guessed subcommands and the tip to show for them. The first match wins.
const TIPS: &[(&str, &str)] = &[
    ("run", "to run a command once, use `mutirao submit --wait -- COMMAND`; `mutirao app run` keeps one running"),
    ("logs|log", "`mutirao job show JOB` shows a job's output, and `mutirao app logs APP` an app's"),
    ("ls|list|jobs|ps|squeue|qstat|sacct|batches", "`mutirao job ls` lists jobs, and `mutirao batch ls` lists batches"),
    (
        "cancel|kill|rm|delete|scancel|qdel",
        "to stop jobs, use `mutirao job cancel JOB` or `mutirao batch cancel BATCH`",
    ),
    ("sbatch|srun|qsub|exec|add|enqueue", "to run a command, use `mutirao submit --wait -- COMMAND`"),
    ("show|describe|inspect|wait|result|results", "use `mutirao job show JOB` or `mutirao batch results BATCH`"),
    ("retry|rerun|restart", "use `mutirao job retry JOB` or `mutirao batch retry BATCH`"),
    ("undo|revert", "to restore files, use `mutirao batch undo BATCH` or `mutirao job undo JOB`; `last` is the latest"),
    (
        "stop",
        "`mutirao down` stops this machine's lab, `mutirao job cancel JOB` or `--all` stops jobs, and `mutirao app rm \
         APP` stops an app",
    ),
    ("pause|hold|suspend", "use `mutirao batch pause BATCH`, or `mutirao job bury JOB` for one waiting job"),
    ("job pause|hold|suspend", "`mutirao job bury JOB` holds a waiting job, and `mutirao batch pause BATCH` a batch"),
    ("job resume|release|restart|rerun", "use `mutirao job retry JOB`"),
    ("resume|release", "use `mutirao batch resume BATCH`, or `mutirao job retry JOB` for a buried job"),
    ("parallel", "`mutirao each` runs a command per input, and `mutirao batch set BATCH -j COUNT` limits a batch"),
    ("clean|reset", "`mutirao job cancel --all` stops your jobs, and `mutirao batch rm BATCH` deletes a batch"),
    ("sinfo|machines|members|nodes|workers|info", "`mutirao member ls` lists the masters and workers"),
    ("start|init|server", "`mutirao up` starts a lab on this machine, and `mutirao down` stops it"),
    ("job kill|stop|rm|delete", "to stop a job, use `mutirao job cancel JOB`"),
    ("job submit|run|create", "to run a command, use `mutirao submit --wait -- COMMAND`"),
    ("batch logs|log|output|cat", "to see the jobs' output, use `mutirao batch results BATCH`"),
    ("batch status|info|describe|progress|wait", "use `mutirao batch show BATCH`, optionally with --wait"),
    (
        "batch kill|stop|delete",
        "`mutirao batch cancel BATCH` stops its jobs, and `mutirao batch rm BATCH` deletes them",
    ),
    ("batch submit|run|create", "to start a batch, use `mutirao each --batch NAME COMMAND ::: INPUTS`"),
    ("trash rm|delete|clear|clean|purge", "`mutirao trash empty` deletes the files in the trash"),
    ("trash restore|undo", "to restore files, use `mutirao batch undo BATCH` or `mutirao job undo JOB`"),
    ("worker add|start", "to add a machine to your lab, use `mutirao invite`"),
    ("worker stop|rm|drain", "use `mutirao member drain WORKER`, or `mutirao down` on the worker's machine"),
    ("worker status|info|show", "`mutirao member ls` lists the workers, and `mutirao why WORKER` explains one"),
];

/// Commands, options that they lack, and the tips to show for those.
const OPTION_TIPS: &[(&str, &str, &str)] = &[
    ("submit|each", "--gpus|--gpu|--gres|--gpus-per-task", "to ask for a GPU, use --needs gpu, or --needs gpu=COUNT"),
    ("submit|each", "--cpus|--cores|--cpus-per-task|--threads", "to ask for several cores, use --slots COUNT"),
    ("submit|each", "--time|--time-limit|--walltime", "to set a time limit, use --job-timeout, as in --job-timeout 2h"),
    ("submit", "--name|--job-name|--label", "to name a job, use --batch NAME"),
    (
        "submit",
        "--detach|--background",
        "submit waits only with --wait or to save files, and Ctrl-C leaves the job running; `mutirao each` has --detach",
    ),
    (
        "job|batch retry",
        "--env",
        "a retry keeps the job's variables; repeat its `mutirao submit` or `mutirao each` with --env",
    ),
    ("lock run", "--every|--at|--cron|--zone|--missed", "to run a command on a schedule, use `mutirao schedule run`"),
    ("queue ls", "--weight|--limit", "to change a queue, use `mutirao queue set`"),
    ("batch cancel", "--all", "to cancel all your jobs, use `mutirao job cancel --all`"),
];

fn begins_with(arguments: &[OsString], pattern: &str) -> bool {
    let mut typed = arguments.iter();
    pattern.split(' ').all(|choices| typed.next().is_some_and(|word| choices.split('|').any(|choice| word == choice)))
}

/// Replaces an alias at the beginning of `arguments`.
pub(super) fn rewrite(arguments: &mut Vec<OsString>) {
    let Some((_, command)) = ALIASES.iter().find(|(alias, _)| begins_with(arguments, alias)) else { return };
    if command.contains(&"--follow") {
        arguments.retain(|word| word != "--follow" && word != "-f");
    }
    arguments.splice(..2, command.iter().map(OsString::from));
}

/// The tip to show if these arguments turn out to be invalid.
pub(super) fn tip(arguments: &[OsString]) -> Option<&'static str> {
    if arguments.windows(2).any(|pair| pair[0] == "--project" && is_directory(&pair[1])) {
        return Some(DIRECTORY_TIP);
    }
    TIPS.iter().find(|(guess, _)| begins_with(arguments, guess)).map(|(_, tip)| *tip)
}

/// The tip for an unknown option of the command in `arguments`.
pub(super) fn option_tip(arguments: &[OsString], option: &str) -> Option<&'static str> {
    let is_meant = |options: &str| options.split('|').any(|it| option.split('=').next() == Some(it));
    OPTION_TIPS.iter().find(|(command, options, _)| begins_with(arguments, command) && is_meant(options)).map(|it| it.2)
}

/// Adds a tip to a usage error, replacing clap's suggestions of similar subcommands.
pub(super) fn with_tip(mut error: clap::Error, tip: Option<&'static str>, arguments: &[OsString]) -> clap::Error {
    let tip = tip.or_else(|| option_tip(arguments, &error.get(ContextKind::InvalidArg)?.to_string()));
    let lacks_job = error.kind() == ErrorKind::MissingRequiredArgument
        && error.get(ContextKind::InvalidArg).is_some_and(|missing| missing.to_string().contains("JOB_ID"));
    if let Some(tip) = tip.or(lacks_job.then_some("`mutirao job ls` lists the jobs and their ids")) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![PROGRAM.substitute(tip).into()]));
    }
    error
}

/// Warns that `--timeout` on `retry` is the connection timeout. Users may expect it to set the job's time limit, as it
/// does on `submit` and `each`.
pub(super) fn warn_of_retry_timeout(arguments: &[OsString]) {
    let has = |option| arguments.iter().any(|word| word.to_string_lossy().split('=').next() == Some(option));
    if begins_with(arguments, "job|batch retry") && has("--timeout") && !has("--job-timeout") {
        eprintln!("warning: --timeout is the connection timeout here; to change a job's time limit, use --job-timeout");
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::tests::parsed;

    #[test]
    fn a_guess_works_or_names_the_right_command() {
        for line in ["job logs a-1-1", "job logs -f a-1-1", "job wait a-1-1", "job list", "worker ls"] {
            parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        for (line, command) in [
            ("run echo hi", "node submit"),
            ("logs", "node job show"),
            ("squeue", "node job ls"),
            ("job kill a-1-1", "node job cancel"),
            ("batch logs sweep", "node batch results"),
            ("job cancel", "node job ls"),
            ("job logs", "node job ls"),
            ("status --master localhost:9999", "--to HOST:PORT"),
            ("worker add", "node invite"),
            ("jobs", "node job ls"),
            ("lock run x --every 1 -- true", "node schedule run"),
            ("queue ls x --weight 2", "node queue set"),
            ("undo", "node batch undo"),
            ("stop", "node down"),
            ("trash rm", "node trash empty"),
            ("submit --gpus 1 -- true", "--needs gpu"),
            ("each --gpus=1 echo ::: a", "--needs gpu"),
            ("job retry a-1-1 --env X=1", "keeps the job's variables"),
        ] {
            let error = parsed(&format!("node {line}")).unwrap_err().to_string();
            assert!(error.contains(command), "{line}: {error}");
        }
    }
}
