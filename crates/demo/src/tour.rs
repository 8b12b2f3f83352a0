//! The last part of `mutirao demo`: a lending benchmark. Each phase of the loan is shown with a caption and the
//! corresponding log line.
//!
//! The captions are printed after the run, because a pause for the reader would distort the measured times.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use mutirao_cli_support::ProgramName;

use crate::capture::CapturedLine;
use crate::phases::DemoPhase;
use crate::plan::{ClusterPlan, DemoLendingRule, NodeIndex};
use crate::printer::{PREFIX_WIDTH, summary_lines, with_prefix};
use crate::runner::{OutputItem, Presenter, RunSummary};
use crate::screen::{DemoAbort, PacedScreen, WIDTH, wrap};

/// Presents a cluster run as a guided tour.
pub(super) struct Tour {
    screen: PacedScreen,
    /// The first log line that shows each phase, with its time and node.
    seen: BTreeMap<DemoPhase, (Duration, NodeIndex, String)>,
    /// The first answer to LOANS in which the first master has borrowed workers.
    loans: Option<CapturedLine>,
    /// The reason why the tour was aborted, if it was.
    pub(super) aborted: Option<DemoAbort>,
}

impl Tour {
    /// Prints the introduction, before the nodes start.
    pub(super) fn begin(mut screen: PacedScreen, plan: &ClusterPlan) -> Result<Tour, DemoAbort> {
        screen.heading("Measurement: how much time does lending save?")?;
        let workers = plan.workers_of(NodeIndex(0)).count();
        let rule = match plan.rule {
            DemoLendingRule::Slots => {
                "They use the default rule: a master lends free slots at once, and no worker has to move."
            }
            DemoLendingRule::Threshold => "They use the course's rule again: whole workers move to a saturated master.",
        };
        screen.paragraph(&format!("Two new masters, m1 and m2, have {workers} workers each. {rule}"))?;
        Ok(Tour { screen, seen: BTreeMap::new(), loans: None, aborted: None })
    }

    fn handle(&mut self, plan: &ClusterPlan, at: Duration, item: &OutputItem) -> Result<(), DemoAbort> {
        let jobs = plan.jobs;
        let ms = plan.job_duration.as_millis();
        let text = match item {
            OutputItem::SubmittingLocal => {
                format!("First without help: m1 gets {jobs} jobs of {ms} ms that only its own workers may run.")
            }
            OutputItem::Submitting if plan.measures_baseline => {
                format!("Now with help: m1 gets the same {jobs} jobs, and any worker may run them.")
            }
            OutputItem::Submitting => {
                let alone = plan.baseline_time().as_secs_f64();
                format!("m1 gets {jobs} jobs of {ms} ms now. Its own workers would take {alone:.1} s.")
            }
            OutputItem::Message(text) => {
                return text.lines().try_for_each(|line| self.screen.skip_pause().paragraph(line));
            }
            OutputItem::Log { level, node, text } if level == "ERROR" => {
                return print_log(self.screen.skip_pause(), plan, at, *node, text);
            }
            // Take this phase from the lender's log, because only the lender knows that its worker has returned.
            OutputItem::Log { node, text, .. } if *node != NodeIndex(0) && text.starts_with("WORKER_RETURNED") => {
                self.seen.insert(DemoPhase::Home, (at, *node, text.clone()));
                return Ok(());
            }
            OutputItem::Phase { phase, node, text } => {
                self.seen.entry(*phase).or_insert((at, *node, text.clone()));
                return Ok(());
            }
            OutputItem::Borrows(answer) => {
                self.loans = self.loans.take().or_else(|| CapturedLine::parse("m1", "demo", answer));
                return Ok(());
            }
            OutputItem::Finished(summary) => return self.end(plan, summary),
            OutputItem::Starting { .. } | OutputItem::Ready | OutputItem::Log { .. } | OutputItem::Counts { .. } => {
                return Ok(());
            }
        };
        self.screen.skip_pause().paragraph(&text)
    }

    fn end(&mut self, plan: &ClusterPlan, summary: &RunSummary) -> Result<(), DemoAbort> {
        let mut figures = summary_lines(plan, summary);
        // Print the phase captions only after a successful run. They are printed slowly, and the user should not have
        // to wait after Ctrl-C or a failure.
        if summary.succeeded {
            self.screen.end_step()?;
            let missing = self.print_phases(plan)?;
            if !missing.is_empty() {
                figures.push(format!("not seen: {}", missing.join(", ")));
            }
            figures.extend(next_steps(plan.rule, &ProgramName::invocation()));
        }
        self.screen.end_step()?;
        if !summary.succeeded {
            self.screen.skip_pause();
        }
        let rows: Vec<String> = figures.iter().flat_map(|line| wrap(line, 2, &["; ", ", ", " "])).collect();
        self.screen.rows(&rows)
    }

    /// Prints the observed phases in order, and returns the names of those that were not observed.
    fn print_phases(&mut self, plan: &ClusterPlan) -> Result<Vec<&'static str>, DemoAbort> {
        let mut missing = Vec::new();
        for phase in DemoPhase::for_rule(plan.rule) {
            let Some((at, node, text)) = self.seen.get(phase) else {
                missing.push(phase.as_str());
                continue;
            };
            self.screen.heading(&caption(*phase, plan))?;
            print_log(&mut self.screen, plan, *at, *node, text)?;
            if let (DemoPhase::Working, Some(loans)) = (phase, &self.loans) {
                self.screen.json(loans, &["TASK", "LOCAL", "LENT", "BORROWED"])?;
            }
        }
        Ok(missing)
    }
}

impl Presenter for Tour {
    fn show(&mut self, plan: &ClusterPlan, at: Duration, item: &OutputItem) -> io::Result<()> {
        self.handle(plan, at, item).map_err(|stop| {
            self.aborted = Some(stop);
            io::ErrorKind::Interrupted.into()
        })
    }
}

fn print_log(
    screen: &mut PacedScreen,
    plan: &ClusterPlan,
    at: Duration,
    node: NodeIndex,
    text: &str,
) -> Result<(), DemoAbort> {
    screen.coloured(node.0, &wrap(&with_prefix(at, &plan.name(node), text), PREFIX_WIDTH, &["; ", ", ", " "]))
}

fn caption(phase: DemoPhase, plan: &ClusterPlan) -> String {
    let capacity = plan.capacity;
    let number = 1 + DemoPhase::for_rule(plan.rule).iter().take_while(|earlier| **earlier != phase).count();
    let words = match phase {
        DemoPhase::Saturated => {
            format!("Saturated. More than {capacity} jobs, the capacity of m1, have waited for 0.3 s.")
        }
        DemoPhase::Asked => "Asked. m1 asks its neighbour for workers by sending a line of JSON.".to_owned(),
        DemoPhase::Agreed => "Agreed. m2 has nothing to do itself: it lends workers, and keeps one.".to_owned(),
        DemoPhase::Redirected => {
            "Redirected. m2 tells its workers to go to m1. Only their owner may do that.".to_owned()
        }
        DemoPhase::Lent => "Lent. Jobs wait at m1, so it asks for help. The idle m2 lends its free slots.".to_owned(),
        DemoPhase::Returned => "Given back. Each slot returns after its job. The loan ends a second later.".to_owned(),
        DemoPhase::Working => "Working there. A worker of m2 has done its first job for m1.".to_owned(),
        DemoPhase::Released => "Released. The queue of m1 is short again: borrowed workers may return.".to_owned(),
        DemoPhase::Home => "Home again. Every worker is where it belongs.".to_owned(),
    };
    format!("{number}. {words}")
}

/// Suggests what to try next. `node` is the name by which the program was started.
fn next_steps(rule: DemoLendingRule, node: &str) -> Vec<String> {
    let lending = if rule == DemoLendingRule::Threshold { " --lending threshold" } else { "" };
    let cluster = format!("tool cluster{lending} --jobs 3500 --port 9101");
    let mut lines =
        vec![String::new(), "Next, keep a cluster busy for a minute, and query it from another terminal:".into()];
    let command = format!("  {node} {cluster}");
    if command.chars().count() > WIDTH && cfg!(unix) {
        lines.extend([format!("  {node} \\"), format!("    {cluster}")]);
    } else {
        lines.push(command);
    }
    // Windows has neither printf nor netcat.
    lines.push(match cfg!(windows) {
        true => format!("  {node} tool send 127.0.0.1:9101 LOAD"),
        false => r#"  printf '{"TASK":"LOAD"}\n' | nc -w 1 127.0.0.1 9101"#.to_owned(),
    });
    lines.push("With --kill m2@2, that cluster loses a master but no job. --help has more.".to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn a_command_that_is_too_wide_continues_on_the_next_line() {
        assert_eq!(next_steps(DemoLendingRule::Slots, "node")[2], "  node tool cluster --jobs 3500 --port 9101");
        let path = "/home/ana/distributed-systems/mutirao/target/debug/node";
        let lines = next_steps(DemoLendingRule::Slots, path);
        assert_eq!(lines[2..4], [format!("  {path} \\"), "    tool cluster --jobs 3500 --port 9101".to_owned()]);
    }

    #[test]
    fn every_phase_has_a_caption_with_its_name_and_number() {
        for rule in [DemoLendingRule::Slots, DemoLendingRule::Threshold] {
            for (number, phase) in (1..).zip(DemoPhase::for_rule(rule)) {
                let text = caption(*phase, &ClusterPlan::for_tour(rule)).to_lowercase();
                assert!(text.starts_with(&format!("{number}. {}.", phase.as_str())), "{text}");
            }
        }
    }
}
