//! `mutirao admin salvage`: recovers the intact jobs of a damaged job log, and reports what was lost.

use std::path::PathBuf;

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_os::PROGRAM;
use mutirao_store::jobs::{self, LogGap, SalvageReport};
use mutirao_store::{StateDir, default_base};
use mutirao_supervisor::backup::LocalLabMaster;

use crate::cli::credentials::read_seal_key;
use crate::cli::node::run::start_error;
use crate::cli::path;

/// The maximum number of ids or names in one line of the report.
const MAX_LISTED: usize = 20;

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:\n  node admin salvage\n  node admin salvage --data-dir /var/lib/mutirao")]
pub(crate) struct SalvageArgs {
    /// The master's state directory, or its --data-dir [default: that of this machine's lab, or of its only master]
    #[arg(long, env = "NODE_DATA_DIR", value_name = "DIR", value_parser = path::parser())]
    data_dir: Option<PathBuf>,

    /// The key of an encrypted state directory
    #[arg(long, env = "NODE_SEAL_KEY_FILE", value_name = "FILE", value_parser = path::parser())]
    seal_key_file: Option<PathBuf>,
}

/// Returns the report.
pub(crate) fn salvage(args: &SalvageArgs) -> CliResult<String> {
    let key = args.seal_key_file.as_deref().map(read_seal_key).transpose().map_err(CommandError::usage)?;
    let lab = LocalLabMaster::find();
    let base = match (&args.data_dir, lab) {
        (None, Some(lab)) => lab.dir,
        (given, _) => given.clone().map_or_else(default_base, Ok).map_err(start_error)?,
    };
    let no_master = || format!("{} has no state of a master; give its directory with --data-dir", base.display());
    let mut dir = StateDir::find_only_master(&base).map_err(super::backup::locking_error)?.ok_or_else(no_master)?;
    dir.unlock(key.as_ref(), false).map_err(start_error)?;
    let master = dir.identity().map_err(start_error)?.ok_or_else(no_master)?;
    Ok(match jobs::salvage(&dir.dir(), &master).map_err(start_error)? {
        Some(report) => describe(&report),
        None => format!("the job log in {} is intact; nothing was changed", dir.path().display()),
    })
}

fn describe(report: &SalvageReport) -> String {
    let SalvageReport { copy, gaps, recovered, held, lost, may_lack_jobs, incomplete } = report;
    let mut lines = vec![format!("jobs recovered: {recovered}")];
    if gaps.is_empty() {
        lines.push("no record was lost".to_owned());
    } else {
        lines.push(format!("records lost: those written {}", list(gaps.iter().map(period))));
    }
    if !lost.is_empty() {
        lines.push(format!(
            "jobs lost: {} ({}); submit them again",
            lost.len(),
            list(lost.iter().map(ToString::to_string))
        ));
    }
    if *may_lack_jobs {
        lines.push("jobs that appear only in those records are lost too, and cannot be listed".to_owned());
    }
    if !held.is_empty() {
        lines.push(format!(
            "jobs on hold: {} ({})\n  They may already have run, so they count as failed and do not start by themselves. \
             To run them, use `{PROGRAM} job retry ID` or `{PROGRAM} batch retry NAME --failed`.",
            held.len(),
            list(held.iter().map(ToString::to_string)),
        ));
    }
    if !incomplete.is_empty() {
        lines.push(format!(
            "batches that may be missing jobs: {}\n  Repeat each one's command with --update, or accept it as it is with \
             `{PROGRAM} batch close NAME`.",
            list(incomplete.iter().map(ToString::to_string))
        ));
    }
    lines.push(format!("the damaged log is kept in {}; delete it when you are done", copy.display()));
    lines.push(format!("start the master as before; for a lab, run `{PROGRAM} up`"));
    lines.join("\n")
}

fn period(gap: &LogGap) -> String {
    let local = |ms: u64| {
        let time = Timestamp::from_millisecond(ms.try_into().ok()?).ok()?;
        Some(time.to_zoned_datetime(TimeZone::system()).strftime("%F %T").to_string())
    };
    match (gap.from.and_then(local), gap.until.and_then(local)) {
        (Some(from), Some(until)) => format!("from {from} to {until}"),
        (Some(from), None) => format!("after {from}"),
        (None, Some(until)) => format!("before {until}"),
        (None, None) => "at any time".to_owned(),
    }
}

fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(MAX_LISTED);
    let shown = Vec::from_iter(items.take(MAX_LISTED)).join(", ");
    if more > 0 { format!("{shown} and {more} more") } else { shown }
}
