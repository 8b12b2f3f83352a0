//! `mutirao batch pause`, `resume` and `set`: control batches at their masters, without an administrator's token.

use clap::Args;
use mutirao_cli_support::option_types::{JobTimeout, whole_number};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::batches::BatchSummary;
use mutirao_wire::batch_control::{ControlChange, Overrides, Throttle};
use mutirao_wire::text::counted;
use mutirao_wire::time::exact_duration_text;
use mutirao_wire::{MAX_JOB_TIME, MAX_PRIORITY};
use serde_json::json;

use super::{BatchArgs, BatchNames, print_owner_notes};
use crate::cli::names::Access;

/// Options of `mutirao batch set`.
#[derive(Args, Debug)]
pub(crate) struct SetArgs {
    /// Run at most this many jobs of the batch at a time; 0 means no limit
    #[arg(short, long, value_name = "COUNT")]
    jobs: Option<u64>,
    /// New priority from 0 to 9, highest first; above 4, the batch goes before your other batches
    #[arg(long, value_name = "0-9")]
    #[arg(value_parser = whole_number::<u32>(0..=MAX_PRIORITY.into()))]
    priority: Option<u32>,
    /// New time limit per attempt, or none; also for running jobs, counted from their start
    #[arg(long, value_name = "SECONDS")]
    job_timeout: Option<JobTimeout>,
    #[command(flatten)]
    batches: BatchNames,
}

impl SetArgs {
    pub(super) fn run(self) -> CliResult {
        let timeout = self.job_timeout.map(|limit| limit.0.0);
        if timeout.is_some_and(|limit| limit.as_millis() == 0 || limit > MAX_JOB_TIME) {
            return Err(CommandError::usage("--job-timeout: expected 1 ms to 365 days, or none"));
        }
        let overrides = Overrides { priority: self.priority, timeout };
        let change = ControlChange { is_paused: None, max_running: self.jobs, overrides };
        if change == ControlChange::default() {
            return Err(CommandError::usage("nothing to set; add --jobs, --priority or --job-timeout"));
        }
        self.batches.control(change)
    }
}

impl BatchNames {
    pub(super) fn set_paused(self, is_paused: bool) -> CliResult {
        let change = ControlChange { is_paused: Some(is_paused), ..ControlChange::default() };
        self.control(change)
    }

    fn control(self, change: ControlChange) -> CliResult {
        self.for_each(Access::Change, "show", |batch| batch.control(change))
    }
}

impl BatchArgs {
    fn control(&self, change: ControlChange) -> CliResult {
        let name = &self.name;
        let connection = self.request.to.join()?;
        let summary = BatchSummary::fetch(&connection, Some(name))?;
        let (batch, _) = summary.merged().pop().ok_or_else(|| BatchSummary::not_found(&connection, name))?;
        print_owner_notes(&summary, name);
        for warning in summary.control(name, change)? {
            eprintln!("warning: {warning}");
        }
        if batch.throttle.is_paused && change.is_paused.is_none() {
            batch.throttle.describe(name.as_str()).iter().for_each(|note| eprintln!("note: {note}"));
        }
        let Throttle { is_paused, max_running } = batch.throttle;
        let fields = json!({
            "BATCH": name.as_str(),
            "PAUSED": change.is_paused.unwrap_or(is_paused),
            "MAX_RUNNING": change.max_running.or(max_running).unwrap_or(0),
        });
        let text = format!("{name}: {}", describe(change, batch.counts.running));
        Ok(self.request.style().text_or_json(text, &fields).print())
    }
}

/// Says what a change has done to a batch with this many running jobs.
fn describe(change: ControlChange, running: u64) -> String {
    let mut parts =
        Vec::from_iter(change.is_paused.map(|is_paused| if is_paused { "paused" } else { "resumed" }.into()));
    parts.extend(change.max_running.map(|limit| match limit {
        0 => "no limit on running jobs".to_owned(),
        _ => format!("at most {} at a time", counted(limit, "job")),
    }));
    parts.extend(change.overrides.priority.map(|priority| format!("priority {priority}")));
    parts.extend(change.overrides.timeout.map(|limit| match limit {
        MAX_JOB_TIME => "no time limit".to_owned(),
        _ => format!("time limit {}", exact_duration_text(limit.as_millis() as u64)),
    }));
    let throttle = Throttle { is_paused: change.is_paused == Some(true), max_running: change.max_running };
    if throttle.limit().is_some_and(|limit| running > limit) {
        parts.push(format!("{} will finish", counted(running, "running job")));
    }
    parts.join(", ")
}
