//! `node each`: runs a command for each line of standard input, as one batch. All input is checked before a job is sent.

use std::error::Error;
use std::path::PathBuf;
use std::{env, process, thread};

use clap::Args;
use mutirao_api::waiting::nobody_offers;
use mutirao_bulk::exchange::{self, Exchange};
use mutirao_bulk::fields::{new_key, parse_name};
use mutirao_bulk::job_file;
use mutirao_command::interrupts::interrupts;
use serde_json::json;

use super::collect::{Collector, Work};
use super::each_inputs::InputArgs;
use super::job_args::JobSettings;
use super::job_file_submit::{GIVE_UP, name};
use crate::cli::exit;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output;

/// Options of `node each`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct EachArgs {
    #[command(flatten)]
    inputs: InputArgs,

    /// Write a folder for each job into this directory, instead of printing the outputs
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    results: Option<PathBuf>,

    /// Directory on the worker in which the commands run; . is the worker's own [default: the current directory]
    #[arg(long, value_name = "DIR")]
    workdir: Option<String>,

    /// Only submit the jobs, and print the name of the batch
    #[arg(long, conflicts_with = "results")]
    detach: bool,

    #[command(flatten)]
    job: JobSettings,

    #[command(flatten)]
    to: ToArgs,
}

const EXAMPLES: &str = "\
Examples:
  node each 'convert {} -resize 50% small/{/}' < photos.txt
  node each --results out --workdir . 'ping -c 1 {}' < hosts.txt
  find . -name '*.log' -print0 | node each -0 gzip

For the input a/b.jpg, {} is a/b.jpg, {.} is a/b, {/} is b.jpg and {/.} is b.
Without any of them, the input is the last argument. They need no quotes.

Workers need --allow-exec, and must see the same files: none are copied. The
output of a job is printed in one piece when it ends. The exit code is 1 if any
job failed. After Ctrl-C the jobs continue; node batch cancel ends them.";

/// Submits the jobs and collects their outputs. Returns the exit code.
pub(crate) fn run(args: &EachArgs) -> Result<u8, Box<dyn Error>> {
    let commands = args.inputs.open().and_then(|inputs| inputs.map(|input| Ok(input?.line)).collect());
    let commands: Vec<String> = match commands {
        Ok(commands) => commands,
        Err(error) => return Ok(exit::error(exit::USAGE, error)),
    };
    if commands.is_empty() {
        eprintln!("note: there is no input, so nothing was run");
        return Ok(exit::OK);
    }
    let here = || env::current_dir().ok()?.into_os_string().into_string().ok();
    let dir = args.workdir.clone().or_else(here).ok_or("the current directory has no name in UTF-8; add --workdir")?;
    // With `line`, a worker on Windows would use a shell that quotes differently.
    let job =
        |line| json!({"SERVICE": "shell", "PARAMS": {"command": ["sh", "-c", line], "dir": dir}}).to_string() + "\n";
    let text: String = commands.iter().map(job).collect();
    let (run, mut options) = (new_key(), args.job.options());
    let batch = options.batch.get_or_insert(parse_name(&format!("each-{}", &run[..8]))?).clone();
    let (jobs, bad) = job_file::read(text.as_bytes(), &run, &|_| false, &|target| args.job.defaults(target), &options);
    if let Some((nth, what)) = bad.first() {
        return Ok(exit::error(exit::USAGE, format!("input {nth}: {what}; nothing was sent")));
    }
    let collector = Collector::new(&args.to, &batch, args.results.as_deref())?;
    let (interrupts, cancel) = (interrupts(false)?, format!("node batch cancel {batch}"));
    thread::Builder::new().spawn(move || {
        if interrupts.recv().is_ok() {
            eprintln!("\ninterrupted: the accepted jobs continue; to end them: {cancel}");
            process::exit(exit::INTERRUPTED.into());
        }
    })?;

    let mut exchange = Exchange::new(jobs.len(), &args.to.join()?, false);
    let (accept, accepted) = crossbeam_channel::unbounded();
    let (sent, code) = thread::scope(|scope| {
        let (mut collecting, mut told_trouble) = (None, false);
        let sent = exchange::submit(&mut exchange, &jobs, GIVE_UP, |exchange, new| {
            let done = &exchange.jobs;
            if !done.last_trouble.is_empty() && !std::mem::replace(&mut told_trouble, true) {
                eprintln!("waiting: {}", done.last_trouble);
            }
            for (job, id) in new {
                let work = Work { text: commands[*job].clone(), is_shell: true, has_files: false };
                accept.send((id.clone(), work)).expect("the receiver outlives this scope");
                collecting.get_or_insert_with(|| {
                    eprintln!("batch {batch}");
                    nobody_offers(&mut args.to.open(), id).inspect(|note| eprintln!("note: {note}"));
                    scope.spawn(|| match args.detach {
                        true => command_output::print(format!("{batch}\n").as_bytes(), exit::OK),
                        false => collector.run(&accepted, jobs.len(), None),
                    })
                });
            }
        });
        drop(accept);
        (sent, collecting.map_or(exit::FAILURE, |thread| thread.join().expect("collecting does not panic")))
    });
    name(exchange.jobs.refused.iter().map(|(job, why)| (jobs.place(*job).to_string(), why.as_str())));
    sent?;
    match exchange.jobs.refused.len() {
        0 => Ok(code),
        refused => {
            let unsure = exchange.jobs.unsure().len();
            let doubt = if unsure > 0 {
                format!(", but a master that went away may have {unsure} of them")
            } else {
                String::new()
            };
            Err(format!("{refused} of {} jobs were not accepted{doubt}", jobs.len()).into())
        }
    }
}
