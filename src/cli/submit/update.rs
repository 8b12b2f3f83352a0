//! What `node each` and `node submit` do with the jobs that their batch already has: add to them, continue their run, or
//! replace them with `--update`.

use std::error::Error;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use mutirao_batch::record::Record;
use mutirao_client::Client;
use mutirao_client::batches::{Census, Identity, Keep, OpenBatches, Update, has_records};
use mutirao_client::connection::Connection;
use mutirao_wire::batch::OPTIONS;
use mutirao_wire::{BatchName, JobId, JobOptions, OPEN_PREFIX};
use serde_json::json;

use super::submitting::over_bar;
use crate::cli::exit;
use crate::cli::output::command_output::unwritten;

/// The error for an update without any job, which more likely comes from a mistake than from the wish for an empty batch.
pub(crate) const NO_JOBS: &str =
    "--update has got no input, so the batch is unchanged; `node batch rm` removes a batch";

/// How a command treats the jobs that its batch has.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Add,
    /// Only the jobs of its interrupted run are compared.
    Continue(Keep),
    Update(Keep),
}

/// One command's work on its batches.
pub(crate) struct Run {
    mode: Mode,
    batch: Option<BatchName>,
    pub(crate) update: Option<Update>,
    pub(crate) open: OpenBatches,
    /// Whether the master stores `IDENTITY`.
    has_records: bool,
}

impl Run {
    /// Changes nothing yet. For an update, `master` goes on with the one that has the batch.
    pub(crate) fn new(
        mode: Mode,
        master: &mut Connection,
        options: &JobOptions,
        record: &Record,
    ) -> Result<Run, Box<dyn Error>> {
        let update = match (mode, &options.batch) {
            (Mode::Update(_), Some(batch)) => {
                master.require(Some(OPTIONS))?;
                master.look_around();
                let update = Update::new(master, batch, None)?;
                if options.after.is_none() {
                    update.go_home(master);
                }
                Some(update)
            }
            (Mode::Continue(_), Some(batch)) => Some(Update::new(master, batch, Some(&record.run))?),
            _ => None,
        };
        let has_records = update.is_some() || options.batch.is_some() && has_records(master);
        Ok(Run { mode, batch: options.batch.clone(), update, open: OpenBatches::none(), has_records })
    }

    /// Marks the batches as open. `total`: the number of jobs, if that is known.
    pub(crate) fn mark(
        &mut self,
        master: &Connection,
        batches: &[BatchName],
        record: &Record,
        total: Option<usize>,
    ) -> Result<(), Box<dyn Error>> {
        let update = self.update.as_ref().filter(|_| matches!(self.mode, Mode::Update(_)));
        // A run that an earlier release has begun must end the mark of that release, which names no run.
        let has_plain_mark = |batch| {
            let mark = Client::over(master.another()).entry(&format!("{OPEN_PREFIX}{batch}"));
            mark.ok().flatten().is_some_and(|mark| mark.key.matches(':').count() == 1)
        };
        let is_earlier = self.mode == Mode::Add && !record.masters.is_empty() && batches.iter().any(has_plain_mark);
        match OpenBatches::begin(master, batches, if is_earlier { "" } else { &record.run }, total) {
            Ok(open) => self.open = open,
            Err(error) if update.is_some() => return Err(format!("{error}; the batch is unchanged").into()),
            Err(error) => {
                eprintln!("warning: others may take the batch for complete before all its jobs are there: {error}")
            }
        }
        for (batch, former) in batches.iter().zip(record.former.iter().cycle()) {
            // If this fails, the batch says that it is incomplete.
            let _: Result<_, _> = Client::over(master.another()).delete(&format!("{OPEN_PREFIX}{batch}:{former}"));
        }
        Ok(update.map_or(Ok(()), Update::forget_expired)?)
    }

    /// Fetches the earlier jobs. A command that waits for its jobs, with or without a limit, first waits for their
    /// predecessors if these decide what is kept.
    pub(crate) fn compare(
        &mut self,
        options: &JobOptions,
        wait: Option<Option<Duration>>,
    ) -> Result<(), Box<dyn Error>> {
        let (Some(update), Mode::Continue(keep) | Mode::Update(keep)) = (&mut self.update, self.mode) else {
            return Ok(());
        };
        if update.compare(keep)?
            && let Some((after, limit)) = options.after.as_ref().zip(wait)
        {
            eprintln!("waiting for the predecessors, to see whether their outputs change");
            update.await_predecessors(after, limit.and_then(|limit| Instant::now().checked_add(limit)));
            update.compare(keep)?;
        }
        Ok(())
    }

    /// Gives the next job its identity. Returns the earlier job that is kept in its place.
    pub(crate) fn find(&mut self, identity: Identity, options: &mut JobOptions) -> Option<JobId> {
        options.identity = identity.to_name().filter(|_| self.has_records);
        self.update.as_mut()?.comparison.find(identity, options.place())
    }

    /// Stops the jobs that have been replaced so far.
    pub(crate) fn flush(&mut self) -> Result<(), mutirao_client::Error> {
        self.update.as_mut().map_or(Ok(()), Update::flush)
    }

    /// Says that the batch has all its jobs, except for `unsent` ones: see [`Update::finish`].
    pub(crate) fn finish(&mut self, unsent: usize) -> Result<(), Box<dyn Error>> {
        if let Some((update, batch)) = self.update.as_mut().zip(self.batch.as_ref()) {
            over_bar(&format!("{batch}: {}", update.finish(&self.open, unsent)?));
        } else if let Err(error) = self.open.close() {
            over_bar(&format!("warning: the batch counts as incomplete until `node batch close`: {error}"));
        }
        Ok(())
    }

    /// Prints what the update would do, and returns the exit code.
    pub(crate) fn print_plan(mut self, json: bool) -> u8 {
        let report = self.update.as_mut().map(|update| update.comparison.end(true)).unwrap_or_default();
        let batch = self.batch.as_ref().map_or("", BatchName::as_str);
        let fields = json!({"BATCH": batch, "KEPT": report.kept, "RUN": report.run, "REMOVED": report.removed});
        let line = if json { fields.to_string() } else { format!("{batch}: {report}") };
        writeln!(io::stdout(), "{line}").map_or_else(|error| unwritten(&error, exit::OK), |()| exit::OK)
    }
}

/// Tells the user that a new run joins the jobs of an earlier one.
pub(crate) fn note_earlier_jobs(master: &Connection, batch: &BatchName) {
    if Census::take(master, Some(batch)).is_ok_and(|census| census.holders().next().is_some()) {
        eprintln!("note: batch `{batch}` already has jobs, and this command adds to them; --update would replace them");
    }
}
