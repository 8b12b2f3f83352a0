//! Prevents commands from presenting part of a batch as the whole: they either wait for missing jobs or report them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_cli_support::CliResult;
use mutirao_client::ask::AskError;
use mutirao_client::gather::PlacedJobs;
use mutirao_wire::BatchView;

use super::{BatchArgs, total, views};
use crate::cli::exit;

/// Describes the jobs that are missing from a batch.
#[derive(Default, PartialEq)]
pub(super) struct BatchCompleteness {
    messages: Vec<String>,
    /// Whether some of the missing jobs may still arrive, so that waiting makes sense.
    pub(super) may_arrive: bool,
    /// Why the results are outdated, if they are.
    outdated: Option<String>,
}

impl BatchCompleteness {
    /// Determines what is missing from a batch. `unreachable` holds the errors of the masters that did not respond.
    pub(super) fn new(batch: Option<&BatchView>, unreachable: &[AskError]) -> BatchCompleteness {
        let Some(BatchView { name, gaps, .. }) = batch else { return BatchCompleteness::default() };
        let may_return = !gaps.elsewhere.is_empty() && !unreachable.is_empty();
        BatchCompleteness {
            messages: gaps.describe(name.as_str()),
            may_arrive: gaps.is_growing() || may_return,
            outdated: batch.and_then(BatchView::why_outdated),
        }
    }

    /// Prints which missing jobs the command is waiting for, unless that has not changed since the last report,
    /// `reported`.
    pub(super) fn report_if_changed(self, reported: &mut BatchCompleteness) {
        if self != *reported {
            self.messages.iter().for_each(|message| eprintln!("note: {message}"));
            *reported = self;
        }
    }

    /// Returns `code`, adjusted if jobs are missing or outdated.
    pub(super) fn exit_code(&self, code: u8) -> u8 {
        match code {
            exit::OK if self.may_arrive => exit::UNFINISHED,
            exit::OK if !self.messages.is_empty() || self.outdated.is_some() => exit::FAILURE,
            code => code,
        }
    }

    /// Like [`BatchCompleteness::exit_code`], but also prints what is missing.
    pub(super) fn report(&self, code: u8) -> u8 {
        self.messages.iter().for_each(|message| eprintln!("error: the results are incomplete: {message}"));
        self.outdated.iter().for_each(|why| eprintln!("error: {why}"));
        self.exit_code(code)
    }
}

impl BatchArgs {
    /// Fetches all available jobs, and a description of the missing ones. While more may arrive, it waits, but no later
    /// than `until`.
    pub(super) fn all_jobs(&self, until: Option<Instant>) -> CliResult<(PlacedJobs, BatchCompleteness)> {
        let connection = self.request.to.join()?;
        let poll = || {
            let mut all = views(&connection, Some(&self.name))?;
            let batch = all.found.1.pop();
            let gaps = BatchCompleteness::new(batch.as_ref(), &all.unreachable);
            Ok::<_, AskError>((gaps, batch.map_or(0, |batch| total(&batch.counts))))
        };
        let mut reported = BatchCompleteness::default();
        loop {
            let is_expired = until.is_some_and(|until| until <= Instant::now());
            match poll() {
                Ok((gaps, _)) if gaps.may_arrive && !is_expired => gaps.report_if_changed(&mut reported),
                Ok((gaps, 0)) if !gaps.messages.is_empty() && !gaps.may_arrive => return Ok((Vec::new(), gaps)),
                Ok((before, _)) => {
                    let jobs = self
                        .jobs(|_| true)
                        .or_else(|error| if before.may_arrive { Ok(Vec::new()) } else { Err(error) })?;
                    let (mut gaps, count) = poll()?;
                    if gaps.messages.is_empty() && count != jobs.len() as u64 {
                        gaps = BatchCompleteness {
                            messages: vec!["the batch changed while it was being read; repeat the command".into()],
                            may_arrive: true,
                            ..gaps
                        };
                    }
                    if is_expired || !gaps.may_arrive {
                        return Ok((jobs, gaps));
                    }
                }
                Err(error) if !is_expired && error.retry() => {}
                Err(error) => return Err(error.into()),
            }
            sleep(Duration::from_millis(200));
        }
    }
}
