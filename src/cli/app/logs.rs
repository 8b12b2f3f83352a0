//! `node app logs`: prints each line of an app once, and says how many are missing wherever some are.

use std::io::{self, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{AGREEMENT, question};
use mutirao_sorted::SortedMap;
use mutirao_wire::apps::{AppLines, AppLogs, LogLine};
use mutirao_wire::text::one_line;
use mutirao_wire::{AppName, Body, literal};
use serde_json::json;

use super::settings::parse_name;
use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::unwritten;

/// The whole log has fewer pages, but an app may print faster than they are read.
const PAGES: usize = 64;

/// The pause between two questions for new lines, and how long a new leader may take to collect the old ones.
const PAUSE: Duration = Duration::from_millis(100);
const COLLECTED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
#[command(mut_arg("json", |arg| arg.help("Print each line as JSON")))]
pub(crate) struct LogsArgs {
    /// Name of the app
    #[arg(value_parser = parse_name)]
    name: AppName,

    /// Keep printing new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,

    /// Only the instance with this index
    #[arg(long, value_name = "INDEX")]
    index: Option<u32>,

    /// Begin with the last lines only
    #[arg(long, value_name = "COUNT")]
    tail: Option<usize>,

    #[command(flatten)]
    request: RequestArgs,
}

/// Reads the log of an app from its beginning.
pub(super) struct Reader {
    query: AppLogs,
    /// `SEQ` and `NTH` of the last line, by session and index. A new leader repeats lines.
    seen: SortedMap<(u64, u32), (u64, u64)>,
    /// Whether lines are shown as JSON.
    json: bool,
}

impl Reader {
    pub(super) fn new(name: &AppName) -> Reader {
        Reader {
            query: literal!(AppLogs { name: name.clone(), term: 0, through: 0 }),
            seen: SortedMap::new(),
            json: false,
        }
    }

    /// The next page, without its lines. These are added to `shown`, each with its index.
    fn page(&mut self, master: &mut Connection, shown: &mut Vec<(u32, String)>) -> Result<AppLines, AskError> {
        let (_, mut page) = question::<AppLines>(master, Body::FleetLogs(Box::new(self.query.clone())), AGREEMENT)?;
        self.query.term = page.term;
        self.query.through = page.through;
        shown.extend(page.lines.drain(..).filter_map(|line| Some((line.index, self.show(&line)?))));
        Ok(page)
    }

    /// All lines that the leader has, each with its index. Waits up to `patience` for those that it still collects, and
    /// also returns whether some may be missing.
    pub(super) fn all(
        &mut self,
        master: &mut Connection,
        patience: Duration,
    ) -> Result<(Vec<(u32, String)>, bool), AskError> {
        let until = Instant::now() + patience;
        let mut shown = Vec::new();
        let mut pages = 0;
        loop {
            let page = self.page(master, &mut shown)?;
            if page.more && pages < PAGES {
                pages += 1;
            } else if page.collecting && Instant::now() < until {
                sleep(PAUSE);
            } else {
                return Ok((shown, page.collecting));
            }
        }
    }

    /// The text of a line, after a note on those that are missing before it. `None` if it was shown before.
    fn show(&mut self, LogLine { name, index, session, seq, nth, text, .. }: &LogLine) -> Option<String> {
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

/// The last `tail` lines of one index, or of all.
pub(super) fn select(lines: Vec<(u32, String)>, index: Option<u32>, tail: Option<usize>) -> Vec<String> {
    let wanted = lines.into_iter().filter(|(own, _)| index.is_none_or(|index| index == *own));
    let mut lines: Vec<String> = wanted.map(|(_, text)| text).collect();
    lines.split_off(tail.map_or(0, |tail| lines.len().saturating_sub(tail)))
}

pub(super) fn logs(args: &LogsArgs) -> Result<u8, AskError> {
    let mut master = args.request.to.open();
    let mut reader = Reader { json: args.request.json, ..Reader::new(&args.name) };
    let patience = if args.follow && args.tail.is_none() { Duration::ZERO } else { COLLECTED_WITHIN };
    let (first, is_incomplete) = reader.all(&mut master, patience)?;
    if is_incomplete && !patience.is_zero() {
        eprintln!("warning: lines may be missing, because not all workers have sent theirs to the new leader yet");
    }
    let mut lines = select(first, args.index, args.tail);
    let mut is_failing = false;
    let mut has_more = true;
    loop {
        if let Err(error) = lines.iter().try_for_each(|line| writeln!(io::stdout(), "{line}")) {
            return Ok(unwritten(&error, exit::OK));
        }
        if !args.follow {
            return Ok(exit::OK);
        }
        if !has_more {
            sleep(PAUSE);
        }
        let mut next = Vec::new();
        match reader.page(&mut master, &mut next) {
            Ok(page) => {
                has_more = page.more;
                is_failing = false;
            }
            Err(error) if error.retry_reading() => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("warning: {error}; trying again");
                }
                master.hang_up();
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
        let mut reader = Reader::new(&name);
        let mut show = |index, seq, nth| {
            reader.show(&literal!(LogLine { name: name.clone(), index, session: 7, seq, nth, text: "x".to_owned() }))
        };
        assert_eq!(show(0, 4, 4).unwrap(), "web.0 | [3 lines are no longer kept]\nweb.0 | x");
        assert_eq!(show(1, 5, 1).unwrap(), "web.1 | x");
        assert_eq!(show(0, 9, 5).unwrap(), "web.0 | x");
        assert_eq!((show(0, 4, 4), show(1, 5, 1), show(0, 9, 5)), (None, None, None));
        assert_eq!(show(0, 11, 7).unwrap(), "web.0 | [1 line is no longer kept]\nweb.0 | x");
        // An older leader does not number the lines.
        assert_eq!(show(0, 20, 0).unwrap(), "web.0 | x");
    }
}
