//! `node job show`: shows the status or result of a job.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_client::ask::{AskError, Conversation, Reply};
use mutirao_client::failover::ask_about;
use mutirao_client::waiting::{Waiting, status_query};
use mutirao_wire::{JobAnswer, JobOutput, Watch};

use super::job_output::OutputWriter;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{self, CommandOutput, Form};
use crate::cli::submit::files::Saving;
use crate::cli::submit::work::{JobArgs, WaitLimit, runs_command};

/// Options of `node job show`.
#[derive(Args, Debug)]
pub(crate) struct ResultArgs {
    #[command(flatten)]
    job: JobArgs,

    #[command(flatten)]
    to: ToArgs,

    /// Wait until the job has ended, or for this long
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
          default_missing_value = WaitLimit::FOR_EVER)]
    wait: Option<WaitLimit>,

    /// While waiting, print the output of the job from now on
    #[arg(long, requires = "wait")]
    output: bool,

    /// Save the job's file of this name; a new file can also get its only output; - for standard output; can be repeated
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser())]
    save: Vec<PathBuf>,

    /// Save all files that the job has written in this directory; before its end, its newest checkpoint
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    save_dir: Option<PathBuf>,

    /// Print the node's answer unchanged
    #[arg(long)]
    json: bool,
}

/// Prints the result of the job, or its status.
pub(crate) fn run(args: &ResultArgs) -> u8 {
    let mut printed = OutputWriter::from_now_on();
    let mut master = args.to.open();
    let outcome = ask_for(args, &mut master, &mut |output| printed.write(output), &mut sleep);
    let faults = printed.finish(outcome.as_ref().ok());
    let saving = Saving { files: &args.save, dir: args.save_dir.as_deref(), inputs: None };
    let rest = |outcome, streamed| conclude(args, outcome, streamed);
    saving.conclude(&master, outcome, args.json, printed.any(), rest).with_faults(faults).print()
}

fn ask_for(
    args: &ResultArgs,
    talk: &mut dyn Conversation,
    print: &mut dyn FnMut(&JobOutput),
    pause: &mut dyn FnMut(Duration),
) -> Result<Reply, AskError> {
    let job = args.job.job();
    let Some(wait) = args.wait else { return ask_about(talk, &job, &status_query(job.clone(), None)) };
    let until = wait.0.map(|wait| Instant::now() + wait);
    let output = if args.output { Watch::Bytes } else { Watch::No };
    let mut waiting = Waiting { until, output, print, told: None, pause, tell: |text| eprintln!("{text}") };
    waiting.run(talk, waiting.query(job))
}

fn conclude(args: &ResultArgs, outcome: Result<Reply, AskError>, streamed: bool) -> CommandOutput {
    let (line, answer) = match outcome.and_then(|reply| reply.read::<JobAnswer>(&args.to.to)) {
        Ok(read) => read,
        Err(error) => return CommandOutput::error(error),
    };
    command_output::job(&answer, &line, Form::here(args.json), runs_command(&answer.job), streamed)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mutirao_client::scripted::{Act, Script};
    use mutirao_wire::{
        Body, ErrorAnswer, ErrorCode, JobAnswer, JobRef, JobStatus, JobTask, JobView, Json, ServiceName,
    };

    use super::*;
    use crate::cli::exit;
    use crate::cli::output::command_output::tests::job;

    #[derive(Parser, Debug)]
    struct Line {
        #[command(flatten)]
        result: ResultArgs,
    }

    fn parsed(words: &[&str]) -> Result<ResultArgs, clap::Error> {
        Line::try_parse_from(["result"].iter().chain(words)).map(|line| line.result)
    }

    fn run(words: &[&str], acts: impl IntoIterator<Item = Act>) -> (CommandOutput, Vec<Body>) {
        let args = parsed(words).unwrap();
        let mut script = Script::new("127.0.0.1:9101", acts);
        let outcome = ask_for(&args, &mut script, &mut |_| {}, &mut |_| {});
        (conclude(&args, outcome, false), script.told())
    }

    fn answer(job: JobView) -> Act {
        Act::Say(Body::JobAnswer(Box::new(JobAnswer { task: JobTask::Result, duplicate: false, job })))
    }

    #[test]
    fn a_job_is_named_by_id_or_key_and_by_one_of_them() {
        let told = |words: &[&str]| match run(words, [answer(job(JobStatus::Ok))]).1.remove(0) {
            Body::Result(query) => query.job,
            other => panic!("{other:?}"),
        };
        assert!(matches!(told(&["a-1-1"]), JobRef::Id(id) if id.as_str() == "a-1-1"));
        assert!(matches!(told(&["--key", "k 1"]), JobRef::Key(key) if key == "k 1"));
        assert!(parsed(&[]).is_err() && parsed(&["a-1-1", "--key", "k"]).is_err() && parsed(&["a b"]).is_err());
        assert!(parsed(&["a-1-1", "--output"]).is_err(), "output is of waiting");
    }

    #[test]
    fn a_result_a_status_and_an_error_end_each_in_its_way() {
        let done = JobView { result: Json::new("{\"n\":7}"), ..job(JobStatus::Ok) };
        let (shown, _) = run(&["a-1-1"], [answer(done)]);
        assert_eq!((shown.out.as_str(), shown.code), ("{\"n\":7}\n", exit::OK));
        let (shown, _) = run(&["a-1-1"], [answer(job(JobStatus::Delayed))]);
        assert_eq!((shown.out.as_str(), shown.code), ("a-1-1 DELAYED\n", exit::UNFINISHED));
        let unknown = ErrorAnswer::new("RESULT", ErrorCode::NotFound, "no job a-1-1 here");
        let (shown, _) = run(&["a-1-1"], [Act::Say(Body::Error(Box::new(unknown)))]);
        assert_eq!(shown.code, exit::FAILURE);
        assert!(shown.err.contains("no job a-1-1 here (NOT_FOUND)"), "{}", shown.err);
    }

    #[test]
    fn waiting_asks_until_the_end_and_a_command_lends_its_exit_code() {
        let ran = JobView {
            service: ServiceName::new("shell"),
            method: ServiceName::new("run"),
            result: Json::new(r#"{"EXIT":4,"STDOUT":"x"}"#),
            ..job(JobStatus::Nok)
        };
        let acts = [answer(job(JobStatus::Running)), Act::Close, answer(ran)];
        let (shown, told) = run(&["a-1-1", "--wait", "--output"], acts);
        assert_eq!((shown.out.as_str(), shown.code, told.len()), ("x", 4, 3));
    }
}
