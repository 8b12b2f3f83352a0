//! Output of `mutirao tool cluster`: the merged logs with one colour for each node, and the state of the masters.

use std::io::{self, Write};
use std::time::Duration;

use mutirao_cli_support::use_colour;
use mutirao_wire::log_text::worker_of_success;
use mutirao_wire::text::{one_line, printable};

use crate::format_seconds;
use crate::plan::{ClusterPlan, DemoLendingRule, NodeIndex};
use crate::polling::MasterCounts;
use crate::runner::{OutputItem, Presenter, RunSummary};

/// Colours of the nodes, reused in this order. They are readable on white and on black.
const COLOURS: [u8; 12] = [30, 162, 28, 130, 27, 160, 98, 64, 133, 31, 131, 243];

/// The escape sequence for bold text, used for messages about the cluster as a whole.
const BOLD: &str = "\x1b[1m";

/// Resets colour and style.
const RESET: &str = "\x1b[0m";

/// Width of the column for the name of a node.
const NAME_WIDTH: usize = 7;

/// The width of the timestamp and name that prefix each line.
pub(super) const PREFIX_WIDTH: usize = 9 + NAME_WIDTH;

/// Writes to standard output, with colours on a terminal.
pub(super) struct Printer {
    out: Box<dyn Write>,
    colour: bool,
}

impl Printer {
    /// Uses standard output. `NO_COLOR` turns the colours off.
    pub(super) fn stdout() -> Printer {
        Printer { out: Box::new(io::stdout()), colour: use_colour() }
    }

    /// Prints a line prefixed with the time and a process name. `number` selects the colour.
    pub(super) fn named_line(&mut self, at: Duration, number: usize, name: &str, text: &str) -> io::Result<()> {
        self.coloured(number, &with_prefix(at, name, text))
    }

    /// Prints a line in the colour selected by `number`.
    pub(super) fn coloured(&mut self, number: usize, line: &str) -> io::Result<()> {
        match self.colour {
            true => self.line(&format!("\x1b[38;5;{}m{line}{RESET}", COLOURS[number % COLOURS.len()])),
            false => self.line(line),
        }
    }

    /// Prints a message about the cluster as a whole.
    pub(super) fn cluster_line(&mut self, at: Duration, text: &str) -> io::Result<()> {
        self.bold(&with_prefix(at, "----", text))
    }

    pub(super) fn bold(&mut self, line: &str) -> io::Result<()> {
        if self.colour { self.line(&format!("{BOLD}{line}{RESET}")) } else { self.line(line) }
    }

    /// Prints a line unchanged.
    pub(super) fn line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.out, "{line}").and_then(|()| self.out.flush())
    }
}

/// Formats a line as `  1.234 m1      text`.
pub(super) fn with_prefix(at: Duration, name: &str, text: &str) -> String {
    format!("{:>7.3} {name:<NAME_WIDTH$} {}", at.as_secs_f64(), one_line(text))
}

/// Formats the counts of a master.
fn counts_text(counts: MasterCounts) -> String {
    let MasterCounts { local, lent, borrowed, pending, running, done, failed } = counts;
    let failed = if failed > 0 { format!("  failed {failed}") } else { String::new() };
    format!(
        "local {local}  lent {lent}  borrowed {borrowed}  |  pending {pending:>3}  running {running:>2}  done {done:>3}{failed}"
    )
}

/// Whether a log line only reports a successful job. There are thousands of them.
fn is_job_success(text: &str) -> bool {
    worker_of_success(text).is_some()
}

/// The output of `mutirao tool cluster`.
impl Presenter for Printer {
    fn show(&mut self, plan: &ClusterPlan, at: Duration, item: &OutputItem) -> io::Result<()> {
        match item {
            OutputItem::Starting { dir } => {
                for master in plan.masters() {
                    let workers: Vec<String> = plan.workers_of(master).map(|worker| plan.name(worker)).collect();
                    let name = plan.name(master);
                    let address = plan.address(master);
                    self.cluster_line(at, &format!("{name} at {address}, workers {}", workers.join(" ")))?;
                }
                self.cluster_line(at, &format!("state and logs in {}", dir.display()))
            }
            OutputItem::Ready => self.cluster_line(at, "all masters see each other, and all workers have registered"),
            OutputItem::SubmittingLocal | OutputItem::Borrows(_) => Ok(()),
            OutputItem::Submitting => {
                let rule = match plan.rule {
                    DemoLendingRule::Slots => "it borrows free slots as soon as a job waits".to_owned(),
                    DemoLendingRule::Threshold => format!("it is saturated when more than {} jobs wait", plan.capacity),
                };
                let name = plan.name(NodeIndex(0));
                self.cluster_line(
                    at,
                    &format!("{name} gets {} jobs of {} ms; {rule}", plan.jobs, plan.job_duration.as_millis()),
                )
            }
            OutputItem::Log { text, .. } if is_job_success(text) => Ok(()),
            OutputItem::Log { node, level, text } => {
                let level_prefix =
                    if matches!(level.as_str(), "DEBUG" | "INFO" | "") { String::new() } else { format!("{level} ") };
                self.named_line(at, node.0, &plan.name(*node), &format!("{level_prefix}{text}"))
            }
            OutputItem::Counts { node, counts } => {
                self.bold(&with_prefix(at, &format!("-- {}", plan.name(*node)), &counts_text(*counts)))
            }
            OutputItem::Phase { phase, node, .. } => {
                self.cluster_line(at, &format!("{}, seen at {}", phase.as_str(), plan.name(*node)))
            }
            OutputItem::Message(text) => {
                for (nth, line) in text.lines().enumerate() {
                    let line = if nth == 0 { with_prefix(at, "----", line) } else { printable(line) };
                    self.bold(&line)?;
                }
                Ok(())
            }
            OutputItem::Finished(summary) => {
                self.line("")?;
                summary_lines(plan, summary).iter().try_for_each(|line| self.line(line))
            }
        }
    }
}

/// Formats the summary of a run.
pub(super) fn summary_lines(plan: &ClusterPlan, summary: &RunSummary) -> Vec<String> {
    let first = plan.name(NodeIndex(0));
    let mut lines = Vec::new();
    match &summary.totals {
        Some(totals) => {
            let open = if totals.unfinished > 0 { format!(", {} not ended", totals.unfinished) } else { String::new() };
            let outcome = format!("{} jobs: {} OK, {} failed{open}", summary.accepted, totals.ok, totals.failed);
            let took = format_seconds(summary.elapsed);
            let pool = format!("one pool of all {} workers", plan.workers().count());
            let ideal = format_seconds(plan.ideal_time());
            let by_others = summary.on_borrowed;
            // Only compare the times if all jobs succeeded, or an aborted round would look like a speed-up.
            match summary.baseline.filter(|_| totals.ok == u64::from(plan.total_jobs())) {
                Some(alone) => lines.extend([
                    format!("alone      {}  measured", format_seconds(alone)),
                    format!("with help  {took}  measured; {by_others} of the {} jobs ran on borrowed slots", plan.jobs),
                    format!("ideal      {ideal}  computed for {pool}"),
                    outcome,
                ]),
                None if plan.measures_baseline => lines.push(outcome),
                None => lines.extend([
                    format!(
                        "{outcome}, in {took}; alone, the workers of {first} would take {}",
                        format_seconds(plan.baseline_time())
                    ),
                    format!("{by_others} of them were done by workers of other masters"),
                    format!("{pool} would take {ideal}"),
                ]),
            }
        }
        None => lines.push(format!("{} jobs are on the disk of {first}, which does not answer", summary.accepted)),
    }
    if !summary.phases.is_empty() {
        let phases = summary.phases.iter().map(|(phase, at)| format!("{} {}", phase.as_str(), format_seconds(*at)));
        lines.push(format!("time after the jobs were submitted: {}", phases.collect::<Vec<_>>().join(", ")));
    }
    if let Some(time) = summary.first_help_delay {
        lines.push(format!("{} from saturation to the first job done by a borrowed worker", format_seconds(time)));
    }
    lines.push(match summary.away.as_slice() {
        [] => "all workers of running masters are with their own master".to_owned(),
        away => format!("workers that have not returned: {}", away.join(" ")),
    });
    lines.extend(summary.problems.iter().map(|problem| format!("problem: {}", printable(problem))));
    lines.push(format!("{} nodes were stopped", summary.running_nodes));
    lines
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::super::jobs::DemoJobTotals;
    use super::super::phases::DemoPhase;
    use super::super::plan::tests::plan;
    use super::*;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn render(colour: bool, items: &[OutputItem]) -> String {
        let buffer = SharedBuffer::default();
        let mut show = Printer { out: Box::new(buffer.clone()), colour };
        let plan = plan();
        for item in items {
            show.show(&plan, Duration::from_millis(1234), item).unwrap();
        }
        let bytes = buffer.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    fn log(node: usize, level: &str, text: &str) -> OutputItem {
        OutputItem::Log { node: NodeIndex(node), level: level.to_owned(), text: text.to_owned() }
    }

    const COUNTS: MasterCounts =
        MasterCounts { local: 3, lent: 0, borrowed: 2, pending: 40, running: 5, done: 15, failed: 0 };

    #[test]
    fn a_counts_line_shows_worker_and_job_counts() {
        let text = render(false, &[OutputItem::Counts { node: NodeIndex(0), counts: COUNTS }]);
        assert_eq!(text, "  1.234 -- m1   local 3  lent 0  borrowed 2  |  pending  40  running  5  done  15\n");
        assert!(counts_text(MasterCounts { failed: 2, ..COUNTS }).ends_with("done  15  failed 2"));
    }

    #[test]
    fn log_lines_show_time_and_name_and_only_levels_above_info() {
        let text = render(false, &[log(0, "INFO", "a\u{1b}[2J"), log(3, "WARN", "b"), log(1, "", "panicked")]);
        assert_eq!(text, "  1.234 m1      a\\u001b[2J\n  1.234 w2      WARN b\n  1.234 m2      panicked\n");
    }

    #[test]
    fn each_node_has_its_colour_and_only_where_colours_are_wanted() {
        let items: Vec<OutputItem> = (0..8).map(|node| log(node, "INFO", "x")).collect();
        let colours: std::collections::BTreeSet<String> =
            render(true, &items).lines().map(|line| line.split_once(' ').unwrap().0.to_owned()).collect();
        assert_eq!(colours.len(), 8);
        assert!(!render(false, &items).contains('\u{1b}'));
    }

    #[test]
    fn successful_jobs_are_not_printed_individually() {
        let ended =
            |how: &str| log(0, "DEBUG", &format!("JOB_ENDED: job 1-1-1 (sleep.run) is {how} by worker w4, attempt 1"));
        assert_eq!(render(false, &[ended("OK")]), "");
        let failed = render(false, &[ended("NOK")]);
        assert!(failed.contains("m1      JOB_ENDED: ") && failed.lines().count() == 1, "{failed}");
    }

    #[test]
    fn the_summary_reports_the_speedup_and_any_problems() {
        let totals = DemoJobTotals { ok: 198, failed: 1, unfinished: 1, ..DemoJobTotals::default() };
        let summary = RunSummary {
            accepted: 200,
            totals: Some(totals),
            on_borrowed: 41,
            elapsed: Duration::from_millis(4610),
            baseline: None,
            phases: vec![
                (DemoPhase::Saturated, Duration::from_millis(330)),
                (DemoPhase::Home, Duration::from_millis(4600)),
            ],
            first_help_delay: Some(Duration::from_millis(120)),
            away: vec!["w4".to_owned()],
            running_nodes: 7,
            problems: vec!["w5 ended unexpectedly: exit code 1".to_owned()],
            succeeded: false,
        };
        assert_eq!(
            summary_lines(&plan(), &summary),
            [
                "200 jobs: 198 OK, 1 failed, 1 not ended, in 4.61 s; alone, the workers of m1 would take 6.70 s",
                "41 of them were done by workers of other masters",
                "one pool of all 6 workers would take 3.40 s",
                "time after the jobs were submitted: saturated 0.33 s, home again 4.60 s",
                "0.12 s from saturation to the first job done by a borrowed worker",
                "workers that have not returned: w4",
                "problem: w5 ended unexpectedly: exit code 1",
                "7 nodes were stopped",
            ]
        );
        let dead = RunSummary { accepted: 9, ..RunSummary::default() };
        assert_eq!(summary_lines(&plan(), &dead)[0], "9 jobs are on the disk of m1, which does not answer");
    }

    #[test]
    fn times_are_compared_only_if_both_rounds_have_succeeded() {
        let lines = |ok: u64| {
            let summary = RunSummary {
                accepted: 48,
                totals: Some(DemoJobTotals { ok, unfinished: 48 - ok, ..DemoJobTotals::default() }),
                on_borrowed: 12,
                elapsed: Duration::from_millis(850),
                baseline: Some(Duration::from_millis(1620)),
                ..RunSummary::default()
            };
            summary_lines(&ClusterPlan::for_tour(DemoLendingRule::Slots), &summary)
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
