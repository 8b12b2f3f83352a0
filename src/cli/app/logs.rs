//! `mutirao app logs`: prints an app's output without duplicates, and marks each gap with the number of missing lines.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{CONSENSUS_TIMEOUT, question};
use mutirao_wire::apps::{AppLines, AppLogs, LogLine};
use mutirao_wire::text::one_line;
use mutirao_wire::{AppName, Body};
use serde_json::json;

use super::settings::parse_name;
use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::report_write_error;

/// The maximum number of pages to read in one pass. The whole log has fewer, but an app may print faster than they are
/// read.
const MAX_PAGES: usize = 64;

/// The interval between polls for new lines, and how long a new leader may take to collect earlier lines from the
/// workers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const COLLECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
#[command(mut_arg("json", |arg| arg.help("Print each line as JSON")))]
pub(crate) struct LogsArgs {
    /// Name of the app
    #[arg(value_parser = parse_name)]
    pub(super) name: AppName,

    /// Keep printing new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,

    /// Only the instance with this index
    #[arg(long, value_name = "INDEX")]
    index: Option<u32>,

    /// Start with only this many recent lines
    #[arg(long, value_name = "COUNT")]
    tail: Option<usize>,

    #[command(flatten)]
    request: RequestArgs,
}

/// Reads the log of an app from its beginning.
pub(super) struct AppLogReader {
    query: AppLogs,
    /// The `SEQ` and `NTH` of the last line seen, by session and instance index. They are used to skip lines that a new
    /// leader repeats.
    seen: BTreeMap<(u64, u32), (u64, u64)>,
    /// Whether lines are shown as JSON.
    json: bool,
}

impl AppLogReader {
    pub(super) fn new(name: &AppName) -> AppLogReader {
        AppLogReader { query: AppLogs { name: name.clone(), term: 0, through: 0 }, seen: BTreeMap::new(), json: false }
    }

    /// Fetches the next page, and moves its lines to `shown`, each with its instance index.
    fn fetch_page(&mut self, master: &mut Connection, shown: &mut Vec<(u32, String)>) -> Result<AppLines, AskError> {
        let (_, mut page) =
            question::<AppLines>(master, Body::AppLogs(Box::new(self.query.clone())), CONSENSUS_TIMEOUT)?;
        self.query.term = page.term;
        self.query.through = page.through;
        shown.extend(page.lines.drain(..).filter_map(|line| Some((line.index, self.format_line(&line)?))));
        Ok(page)
    }

    /// Fetches all lines from the leader, each with its instance index. Waits up to `timeout` for lines that the leader
    /// is still collecting, and also returns whether some may be missing.
    pub(super) fn fetch_all(
        &mut self,
        master: &mut Connection,
        timeout: Duration,
    ) -> Result<(Vec<(u32, String)>, bool), AskError> {
        let until = Instant::now() + timeout;
        let mut shown = Vec::new();
        let mut pages = 0;
        loop {
            let page = self.fetch_page(master, &mut shown)?;
            if page.more && pages < MAX_PAGES {
                pages += 1;
            } else if page.collecting && Instant::now() < until {
                sleep(POLL_INTERVAL);
            } else {
                return Ok((shown, page.collecting));
            }
        }
    }

    /// Formats a line, preceded by a note if lines are missing before it. Returns `None` for a duplicate.
    fn format_line(&mut self, LogLine { name, index, session, seq, nth, text, .. }: &LogLine) -> Option<String> {
        let (last_seq, last_nth) = self.seen.entry((*session, *index)).or_default();
        if seq <= last_seq {
            return None;
        }
        let missing = nth.saturating_sub(*last_nth).saturating_sub(1);
        let note = match missing {
            0 => String::new(),
            1 => format!("{name}.{index} | [1 line is no longer kept]\n"),
            count => format!("{name}.{index} | [{count} lines are no longer kept]\n"),
        };
        *last_seq = *seq;
        *last_nth = *nth;
        if self.json {
            let fields = json!({"NAME": name.as_str(), "INDEX": index, "TEXT": text, "MISSING_BEFORE": missing});
            return Some(one_line(&fields.to_string()));
        }
        Some(format!("{note}{name}.{index} | {}", one_line(text)))
    }
}

/// Keeps the last `tail` lines of the instance `index`, or of all instances.
pub(super) fn select(lines: Vec<(u32, String)>, index: Option<u32>, tail: Option<usize>) -> Vec<String> {
    let wanted = lines.into_iter().filter(|(own, _)| index.is_none_or(|index| index == *own));
    let mut lines: Vec<String> = wanted.map(|(_, text)| text).collect();
    lines.split_off(tail.map_or(0, |tail| lines.len().saturating_sub(tail)))
}

pub(super) fn logs(args: &LogsArgs) -> Result<u8, AskError> {
    let mut master = args.request.to.open();
    let mut reader = AppLogReader { json: args.request.json, ..AppLogReader::new(&args.name) };
    let timeout = if args.follow && args.tail.is_none() { Duration::ZERO } else { COLLECT_TIMEOUT };
    let (first, is_incomplete) = reader.fetch_all(&mut master, timeout)?;
    if is_incomplete && !timeout.is_zero() {
        eprintln!("warning: lines may be missing, because not all workers have sent their logs to the new leader yet");
    }
    let mut lines = select(first, args.index, args.tail);
    let mut is_failing = false;
    let mut has_more = true;
    loop {
        if let Err(error) = lines.iter().try_for_each(|line| writeln!(io::stdout(), "{line}")) {
            return Ok(report_write_error(&error, exit::OK));
        }
        if !args.follow {
            return Ok(exit::OK);
        }
        if !has_more {
            sleep(POLL_INTERVAL);
        }
        let mut next = Vec::new();
        match reader.fetch_page(&mut master, &mut next) {
            Ok(page) => {
                has_more = page.more;
                is_failing = false;
            }
            Err(error) if error.is_retryable_read() => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("warning: {error}; trying again");
                }
                master.disconnect();
                sleep(Duration::from_millis(500));
            }
            Err(error) => return Err(error),
        }
        lines = select(next, args.index, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_lines_are_counted_for_each_instance_and_repeated_ones_are_skipped() {
        let name = AppName::new("web").unwrap();
        let mut reader = AppLogReader::new(&name);
        let mut show = |index, seq, nth| {
            reader.format_line(&LogLine { name: name.clone(), index, session: 7, seq, nth, text: "x".to_owned() })
        };
        assert_eq!(show(0, 4, 4).unwrap(), "web.0 | [3 lines are no longer kept]\nweb.0 | x");
        assert_eq!(show(1, 5, 1).unwrap(), "web.1 | x");
        assert_eq!(show(0, 9, 5).unwrap(), "web.0 | x");
        assert_eq!((show(0, 4, 4), show(1, 5, 1), show(0, 9, 5)), (None, None, None));
        assert_eq!(show(0, 11, 7).unwrap(), "web.0 | [1 line is no longer kept]\nweb.0 | x");
    }
}
