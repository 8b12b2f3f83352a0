//! Output of `node tool cluster`: the merged logs with one colour for each node, and the state of the masters.

use std::io::{self, Write};
use std::time::Duration;

use mutirao_cli_support::has_colours;
use mutirao_wire::sentences::shown;
use mutirao_wire::text::{one_line, printable};

use crate::plan::{NodeIndex, Plan, Rule};
use crate::polling::Counts;
use crate::runner::{Item, Presenter, Summary};
use crate::seconds;

/// Colours of the nodes, reused in this order. They are readable on white and on black.
const COLOURS: [u8; 12] = [30, 162, 28, 130, 27, 160, 98, 64, 133, 31, 131, 243];

/// Bold text, for messages of the cluster itself.
const BOLD: &str = "\x1b[1m";

/// Resets colour and style.
const PLAIN: &str = "\x1b[0m";

/// Width of the column for the name of a node.
const NAME: usize = 7;

/// Width of the time and the name before the text of a line.
pub(super) const STAMP: usize = 9 + NAME;

/// Writes to standard output, with colours on a terminal.
pub(super) struct Printer {
    out: Box<dyn Write>,
    colour: bool,
}

impl Printer {
    /// Uses standard output. `NO_COLOR` turns the colours off.
    pub(super) fn here() -> Printer {
        Printer { out: Box::new(io::stdout()), colour: has_colours() }
    }

    /// Prints a line of a node with time and name.
    fn of_node(&mut self, plan: &Plan, at: Duration, who: NodeIndex, text: &str) -> io::Result<()> {
        self.named(at, who.0, &plan.name(who), text)
    }

    /// Prints a line of the process with this number and name.
    pub(super) fn named(&mut self, at: Duration, number: usize, name: &str, text: &str) -> io::Result<()> {
        self.coloured(number, &stamped(at, name, text))
    }

    /// Prints a line in the colour of the process with this number.
    pub(super) fn coloured(&mut self, number: usize, line: &str) -> io::Result<()> {
        match self.colour {
            true => self.line(&format!("\x1b[38;5;{}m{line}{PLAIN}", COLOURS[number % COLOURS.len()])),
            false => self.line(line),
        }
    }

    /// Prints a message of the cluster itself.
    pub(super) fn of_cluster(&mut self, at: Duration, text: &str) -> io::Result<()> {
        self.bold(&stamped(at, "----", text))
    }

    /// Prints a bold line.
    pub(super) fn bold(&mut self, line: &str) -> io::Result<()> {
        if self.colour { self.line(&format!("{BOLD}{line}{PLAIN}")) } else { self.line(line) }
    }

    /// Prints a line unchanged.
    pub(super) fn line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.out, "{line}").and_then(|()| self.out.flush())
    }
}

/// Formats a line as `  1.234 m1      text`.
pub(super) fn stamped(at: Duration, name: &str, text: &str) -> String {
    format!("{:>7.3} {name:<NAME$} {}", at.as_secs_f64(), one_line(text))
}

/// Formats the counts of a master.
fn counts_text(counts: Counts) -> String {
    let Counts { local, lent, borrowed, pending, running, done, failed } = counts;
    let failed = if failed > 0 { format!("  failed {failed}") } else { String::new() };
    format!(
        "local {local}  lent {lent}  borrowed {borrowed}  |  pending {pending:>3}  running {running:>2}  done {done:>3}{failed}"
    )
}

/// Whether a log line only reports a successful job. There are thousands of them.
fn is_common(text: &str) -> bool {
    shown::worker_of_success(text).is_some()
}

/// The output of `node tool cluster`.
impl Presenter for Printer {
    fn show(&mut self, plan: &Plan, at: Duration, item: &Item) -> io::Result<()> {
        match item {
            Item::Begins { dir } => {
                for master in plan.masters() {
                    let workers: Vec<String> = plan.workers_of(master).map(|worker| plan.name(worker)).collect();
                    let name = plan.name(master);
                    let address = plan.address(master);
                    self.of_cluster(at, &format!("{name} at {address}, workers {}", workers.join(" ")))?;
                }
                self.of_cluster(at, &format!("state and logs in {}", dir.display()))
            }
            Item::Ready => self.of_cluster(at, "all masters see each other, and all workers have registered"),
            Item::LocalJobsCome | Item::Borrows(_) => Ok(()),
            Item::JobsCome => {
                let rule = match plan.rule {
                    Rule::Slots => "it borrows free slots as soon as a job waits".to_owned(),
                    Rule::Threshold => format!("it is saturated when more than {} wait", plan.capacity),
                };
                let name = plan.name(NodeIndex(0));
                self.of_cluster(at, &format!("{name} gets {} jobs of {} ms; {rule}", plan.jobs, plan.job.as_millis()))
            }
            Item::Log { text, .. } if is_common(text) => Ok(()),
            Item::Log { who, level, text } => {
                let loud =
                    if matches!(level.as_str(), "DEBUG" | "INFO" | "") { String::new() } else { format!("{level} ") };
                self.of_node(plan, at, *who, &format!("{loud}{text}"))
            }
            Item::Counts { who, counts } => {
                self.bold(&stamped(at, &format!("-- {}", plan.name(*who)), &counts_text(*counts)))
            }
            Item::Phase { phase, who, .. } => {
                self.of_cluster(at, &format!("{}, seen at {}", phase.as_str(), plan.name(*who)))
            }
            Item::Said(text) => {
                for (nth, line) in text.lines().enumerate() {
                    let line = if nth == 0 { stamped(at, "----", line) } else { printable(line) };
                    self.bold(&line)?;
                }
                Ok(())
            }
            Item::Ends(summary) => {
                self.line("")?;
                summary_lines(plan, summary).iter().try_for_each(|line| self.line(line))
            }
        }
    }
}

/// Summary of a run.
pub(super) fn summary_lines(plan: &Plan, summary: &Summary) -> Vec<String> {
    let first = plan.name(NodeIndex(0));
    let mut lines = Vec::new();
    match &summary.tally {
        Some(tally) => {
            let open = if tally.open > 0 { format!(", {} not ended", tally.open) } else { String::new() };
            let outcome = format!("{} jobs: {} OK, {} failed{open}", summary.accepted, tally.ok, tally.failed);
            let took = seconds(summary.took);
            let pool = format!("one pool of all {} workers", plan.workers().count());
            let ideal = seconds(plan.ideal());
            let by_others = summary.by_others;
            // The time of a round that was cut short must not look like a gain.
            match summary.alone.filter(|_| tally.ok == u64::from(plan.all_jobs())) {
                Some(alone) => lines.extend([
                    format!("alone      {}  measured", seconds(alone)),
                    format!("with help  {took}  measured; {by_others} of the {} jobs ran on borrowed slots", plan.jobs),
                    format!("ideal      {ideal}  computed for {pool}"),
                    outcome,
                ]),
                None if plan.measures_alone => lines.push(outcome),
                None => lines.extend([
                    format!("{outcome}, in {took}; alone, the workers of {first} would take {}", seconds(plan.alone())),
                    format!("{by_others} of them were done by workers of other masters"),
                    format!("{pool} would take {ideal}"),
                ]),
            }
        }
        None => lines.push(format!("{} jobs are on the disk of {first}, which does not answer", summary.accepted)),
    }
    if !summary.phases.is_empty() {
        let phases = summary.phases.iter().map(|(phase, at)| format!("{} {}", phase.as_str(), seconds(*at)));
        lines.push(format!("time after the jobs were submitted: {}", phases.collect::<Vec<_>>().join(", ")));
    }
    if let Some(time) = summary.help_after {
        lines.push(format!("{} from saturation to the first job done by a borrowed worker", seconds(time)));
    }
    lines.push(match summary.away.as_slice() {
        [] => "all workers of running masters are at home".to_owned(),
        away => format!("not at home: {}", away.join(" ")),
    });
    lines.extend(summary.troubles.iter().map(|trouble| format!("problem: {}", printable(trouble))));
    lines.push(format!("{} nodes were ended", summary.living));
    lines
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::super::jobs::Tally;
    use super::super::phases::Phase;
    use super::super::plan::tests::plan;
    use super::*;

    #[derive(Clone, Default)]
    struct Paper(Arc<Mutex<Vec<u8>>>);

    impl Write for Paper {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn shown(colour: bool, items: &[Item]) -> String {
        let paper = Paper::default();
        let mut show = Printer { out: Box::new(paper.clone()), colour };
        let plan = plan();
        for item in items {
            show.show(&plan, Duration::from_millis(1234), item).unwrap();
        }
        let bytes = paper.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    fn log(who: usize, level: &str, text: &str) -> Item {
        Item::Log { who: NodeIndex(who), level: level.to_owned(), text: text.to_owned() }
    }

    const COUNTS: Counts = Counts { local: 3, lent: 0, borrowed: 2, pending: 40, running: 5, done: 15, failed: 0 };

    #[test]
    fn a_line_of_counts_has_where_the_workers_are_and_how_the_jobs_stand() {
        let text = shown(false, &[Item::Counts { who: NodeIndex(0), counts: COUNTS }]);
        assert_eq!(text, "  1.234 -- m1   local 3  lent 0  borrowed 2  |  pending  40  running  5  done  15\n");
        assert!(counts_text(Counts { failed: 2, ..COUNTS }).ends_with("done  15  failed 2"));
    }

    #[test]
    fn lines_of_logs_bear_time_and_name_and_their_level_only_where_it_is_loud() {
        let text = shown(false, &[log(0, "INFO", "a\u{1b}[2J"), log(3, "WARN", "b"), log(1, "", "panicked")]);
        assert_eq!(text, "  1.234 m1      a\\u001b[2J\n  1.234 w2      WARN b\n  1.234 m2      panicked\n");
    }

    #[test]
    fn each_node_has_its_colour_and_only_where_colours_are_wanted() {
        let items: Vec<Item> = (0..8).map(|who| log(who, "INFO", "x")).collect();
        let colours: mutirao_sorted::SortedSet<String> =
            shown(true, &items).lines().map(|line| line.split_once(' ').unwrap().0.to_owned()).collect();
        assert_eq!(colours.len(), 8);
        assert!(!shown(false, &items).contains('\u{1b}'));
    }

    #[test]
    fn jobs_that_ended_well_are_not_told_one_by_one() {
        let ended =
            |how: &str| log(0, "DEBUG", &format!("JOB_ENDED: job 1-1-1 (sleep.run) is {how} by worker w4, attempt 1"));
        assert_eq!(shown(false, &[ended("OK")]), "");
        let failed = shown(false, &[ended("NOK")]);
        assert!(failed.contains("m1      JOB_ENDED: ") && failed.lines().count() == 1, "{failed}");
    }

    #[test]
    fn the_summary_says_what_was_gained_and_what_went_wrong() {
        let tally = Tally { ok: 198, failed: 1, open: 1, ..Tally::default() };
        let summary = Summary {
            accepted: 200,
            tally: Some(tally),
            by_others: 41,
            took: Duration::from_millis(4610),
            alone: None,
            phases: vec![(Phase::Saturated, Duration::from_millis(330)), (Phase::Home, Duration::from_millis(4600))],
            help_after: Some(Duration::from_millis(120)),
            away: vec!["w4".to_owned()],
            living: 7,
            troubles: vec!["w5 ended unexpectedly: exit code 1".to_owned()],
            fine: false,
        };
        assert_eq!(
            summary_lines(&plan(), &summary),
            [
                "200 jobs: 198 OK, 1 failed, 1 not ended, in 4.61 s; alone, the workers of m1 would take 6.70 s",
                "41 of them were done by workers of other masters",
                "one pool of all 6 workers would take 3.40 s",
                "time after the jobs were submitted: saturated 0.33 s, home again 4.60 s",
                "0.12 s from saturation to the first job done by a borrowed worker",
                "not at home: w4",
                "problem: w5 ended unexpectedly: exit code 1",
                "7 nodes were ended",
            ]
        );
        let dead = Summary { accepted: 9, ..Summary::default() };
        assert_eq!(summary_lines(&plan(), &dead)[0], "9 jobs are on the disk of m1, which does not answer");
    }

    #[test]
    fn times_are_compared_only_if_both_rounds_have_succeeded() {
        let lines = |ok: u64| {
            let summary = Summary {
                accepted: 48,
                tally: Some(Tally { ok, open: 48 - ok, ..Tally::default() }),
                by_others: 12,
                took: Duration::from_millis(850),
                alone: Some(Duration::from_millis(1620)),
                ..Summary::default()
            };
            summary_lines(&Plan::of_the_tour(Rule::Slots), &summary)
        };
        assert_eq!(
            lines(48)[..4],
            [
                "alone      1.62 s  measured",
                "with help  0.85 s  measured; 12 of the 24 jobs ran on borrowed slots",
                "ideal      0.80 s  computed for one pool of all 6 workers",
                "48 jobs: 48 OK, 0 failed",
            ]
        );
        assert_eq!(lines(30)[0], "48 jobs: 30 OK, 0 failed, 18 not ended");
    }
}
