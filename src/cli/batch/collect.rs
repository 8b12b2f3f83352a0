//! Collects the outputs of many jobs, for `node each` and `node batch results`. Each output is printed in one piece, or
//! written to a folder that is named after its job. Failed jobs are named on standard error.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use crossbeam_channel::Receiver;
use indicatif::ProgressBar;
use mutirao_batch::exchange::Exchange;
use mutirao_batch::results::{Outcome, ResultsError, Tally, results};
use mutirao_transport::files::Remote;
use mutirao_wire::text::one_line;
use mutirao_wire::{BatchName, JobId, Json, Stream};
use serde_json::json;

use crate::cli::exit;
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{Form, exit_code, printed};
use crate::cli::submit::files::{self, copy_result, copy_stream, replace};

/// What a job runs.
pub(crate) struct Work {
    /// Its command, or else its parameters.
    pub(crate) text: String,
    pub(crate) is_shell: bool,
    /// Whether it may have written files. A master does not tell that in its records.
    pub(crate) has_files: bool,
}

/// Where the outputs of a batch come from, and where they go.
pub(crate) struct Collector<'a> {
    to: &'a ToArgs,
    batch: &'a BatchName,
    dir: Option<&'a Path>,
    /// Counts the ended jobs.
    pub(crate) bar: ProgressBar,
    /// Whether an output could not be fetched or saved.
    pub(crate) is_incomplete: bool,
    /// Whether each job is printed as a line of JSON, in place of its output.
    json: bool,
    lacks_dir: bool,
    can_retry: bool,
}

impl<'a> Collector<'a> {
    /// Creates `dir`, so that a wrong one shows before any work is done. Without it, outputs are printed.
    pub(crate) fn new(
        RequestArgs { to, json }: &'a RequestArgs,
        batch: &'a BatchName,
        dir: Option<&'a Path>,
        bar: ProgressBar,
    ) -> Result<Self, String> {
        dir.map_or(Ok(()), |dir| fs::create_dir_all(dir).map_err(|error| unwritten(dir, &error)))?;
        Ok(Collector { to, batch, dir, bar, json: *json, is_incomplete: false, lacks_dir: false, can_retry: false })
    }

    /// Waits for the jobs, at most `until` then. Returns the exit code.
    pub(crate) fn run(mut self, jobs: &Receiver<(JobId, Work)>, until: Option<Instant>) -> u8 {
        let outcome = results(jobs, Exchange::patient(&self.to.open()), until, &mut |jobs, _| {
            jobs.iter().filter(|job| job.ended).try_for_each(|job| self.show(job))
        });
        self.conclude(outcome)
    }

    /// Prints or saves the output of an ended job. Fails only if standard output does.
    pub(crate) fn show(&mut self, job: &Outcome<'_, Work>) -> io::Result<()> {
        self.bar.inc(1);
        if self.json {
            self.bar.suspend(|| writeln!(io::stdout(), "{}", Form::here(true).value(&json_line(job))))?;
        } else if self.dir.is_none()
            && job.status == "OK"
            && job.about.is_shell
            && job.result.and_then(printed) == Some(0)
        {
            return Ok(());
        }
        self.bar.suspend(|| {
            let mut out = Printed(None);
            let remote = files::results(&self.to.open_at(job.master), job.id);
            let written = match self.dir {
                Some(dir) => save(job, &remote, dir),
                None if self.json => Ok(()),
                None => print(job, &remote, &mut out),
            };
            out.0.map_or_else(|| io::stdout().flush(), Err)?;
            if let Err(error) = written {
                eprintln!("error: job {}: {error}", job.id);
                self.is_incomplete = true;
            }
            if job.status != "OK" {
                eprintln!("{}", one_line(&format!("{} {} ({})", job.id, status(job), job.about.text)));
                self.lacks_dir |= job.reason.is_some_and(|reason| reason.contains("PARAMS `dir`"));
                self.can_retry |= matches!(job.status, "NOK" | "BURIED");
            }
            Ok(())
        })
    }

    /// Says how the jobs have ended, and returns the exit code.
    pub(crate) fn conclude(&self, outcome: Result<Tally, ResultsError>) -> u8 {
        let batch = self.batch;
        self.bar.finish_and_clear();
        let code = match outcome {
            Ok(tally) => tally.report(),
            Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => exit::OK,
            Err(error) => {
                exit::error(error.exit_code(), format!("{error}; to try again: node batch results {batch} --wait"))
            }
        };
        if self.lacks_dir {
            eprintln!(
                "a worker lacks the directory; with `node each --input FILE` the files travel with the jobs, and with \
                 `--workdir .` the commands run in the worker's own directory"
            );
        } else if self.can_retry {
            eprintln!("to run the failed jobs again: node batch retry {batch} --failed");
        }
        if self.is_incomplete { exit::FAILURE } else { code }
    }
}

/// An ended job with its `RESULT` unchanged, which has only the end of a long output.
fn json_line(job: &Outcome<'_, Work>) -> String {
    let fields =
        json!({"JOB_ID": job.id.as_str(), "COMMAND": job.about.text, "STATUS": job.status, "REASON": job.reason});
    let fields = fields.to_string();
    format!("{},\"RESULT\":{}}}", &fields[..fields.len() - 1], job.result.map_or("null", Json::as_str))
}

/// Writes one stream of a command. Any other result counts as standard output, and is a line of JSON.
fn write(job: &Outcome<'_, Work>, remote: &Remote, stream: Stream, out: &mut dyn Write) -> io::Result<()> {
    match (job.result, stream) {
        (Some(result), _) if job.about.is_shell && exit_code(result).is_some() => {
            copy_stream(remote, result, stream, out)
        }
        // A long result is in a file.
        (Some(result), Stream::Out) if exit_code(result).is_none() => copy_result(remote, result, out),
        (Some(result), Stream::Out) => writeln!(out, "{}", result.as_str()),
        _ => Ok(()),
    }
}

fn print(job: &Outcome<'_, Work>, remote: &Remote, out: &mut dyn Write) -> io::Result<()> {
    write(job, remote, Stream::Out, out).and(write(job, remote, Stream::Err, &mut io::stderr()))
}

/// Writes the folder of a job. What an earlier command has saved there is replaced only by a complete output.
fn save(job: &Outcome<'_, Work>, remote: &Remote, dir: &Path) -> io::Result<()> {
    // The id comes from the network and must not lead out of the directory.
    let folder = dir.join(job.id.as_str().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-"));
    if matches!(job.status, "FORGOTTEN" | "UNKNOWN") && folder.exists() {
        return Ok(());
    }
    let failed = |error| io::Error::other(unwritten(&folder, &error));
    fs::create_dir_all(&folder).map_err(failed)?;
    let mut outcome = Ok(());
    for stream in [Stream::Out, Stream::Err] {
        let path = folder.join(stream.as_str());
        let is_new = !path.exists();
        if is_new || job.result.is_some() {
            let mut cut = Ok(());
            let saved = replace(&path, stream.as_str(), 0, |_, out| match write(job, remote, stream, out) {
                // The end of an output is better than none.
                Err(error) if is_new && error.kind() == io::ErrorKind::NotFound => {
                    cut = Err(error);
                    Ok(())
                }
                written => written,
            });
            outcome = outcome.and(saved).and(cut);
        }
    }
    if let Some(result) = job.result.filter(|_| job.about.has_files) {
        let within = Path::new(folder.file_name().unwrap_or_default()).join("files");
        outcome = outcome.and(files::save_own(remote, result, (dir, &within)));
    }
    let code = job.result.filter(|_| job.about.is_shell).and_then(exit_code).filter(|code| *code != 0);
    let code = code.unwrap_or(u8::from(job.status != "OK"));
    for (name, text) in [("command", job.about.text.clone()), ("status", status(job)), ("exit", code.to_string())] {
        fs::write(folder.join(name), text + "\n").map_err(failed)?;
    }
    outcome
}

fn status(job: &Outcome<'_, Work>) -> String {
    job.reason.map_or_else(|| job.status.to_owned(), |reason| format!("{}: {reason}", job.status))
}

fn unwritten(path: &Path, error: &io::Error) -> String {
    format!("cannot write to {}: {error}", path.display())
}

/// Standard output with its last error, which tells a closed pipe from a failed download.
struct Printed(Option<io::Error>);

impl Write for Printed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stdout().write_all(bytes).map(|()| bytes.len()).map_err(|error| self.0.insert(error).kind().into())
    }

    /// The owner flushes standard output after each job.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
