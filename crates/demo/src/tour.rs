//! The last part of `node demo`: a measured run, with a caption for each phase of its loan and the log line that shows
//! it.
//!
//! The captions are printed after the run, because a pause for the reader would distort the measured times.

use std::io;
use std::time::Duration;

use mutirao_cli_support::ProgramName;
use mutirao_sorted::SortedMap;

use crate::phases::Phase;
use crate::plan::{NodeIndex, Plan, Rule};
use crate::printer::{STAMP, stamped, summary_lines};
use crate::relay::Line;
use crate::runner::{Item, Presenter, Summary};
use crate::screen::{Screen, Stop, WIDTH, wrap};

/// Prints a cluster as a guided tour.
pub(super) struct Tour {
    screen: Screen,
    /// The sign of each phase: when, at which node, and its log line.
    seen: SortedMap<Phase, (Duration, NodeIndex, String)>,
    /// The first answer to LOANS in which the first master has borrowed workers.
    loans: Option<Line>,
    /// Why the output has ended early.
    pub(super) stop: Option<Stop>,
}

impl Tour {
    /// Prints the introduction, before the nodes start.
    pub(super) fn begin(mut screen: Screen, plan: &Plan) -> Result<Tour, Stop> {
        screen.heading("Measurement: how much time does lending save?")?;
        let workers = plan.workers_of(NodeIndex(0)).count();
        let rule = match plan.rule {
            Rule::Slots => "They use the default rule: a master lends free slots at once, and no worker has to move.",
            Rule::Threshold => "They use the course's rule again: whole workers move to a saturated master.",
        };
        screen.say(&format!("Two new masters, m1 and m2, have {workers} workers each. {rule}"))?;
        Ok(Tour { screen, seen: SortedMap::new(), loans: None, stop: None })
    }

    fn handle(&mut self, plan: &Plan, at: Duration, item: &Item) -> Result<(), Stop> {
        let jobs = plan.jobs;
        let ms = plan.job.as_millis();
        let text = match item {
            Item::LocalJobsCome => {
                format!("First without help: m1 gets {jobs} jobs of {ms} ms that only its own workers may run.")
            }
            Item::JobsCome if plan.measures_alone => {
                format!("Now with help: m1 gets the same {jobs} jobs, and any worker may run them.")
            }
            Item::JobsCome => {
                let alone = plan.alone().as_secs_f64();
                format!("m1 gets {jobs} jobs of {ms} ms now. Its own workers would take {alone:.1} s.")
            }
            Item::Said(text) => return text.lines().try_for_each(|line| self.screen.skip_pause().say(line)),
            Item::Log { level, who, text } if level == "ERROR" => {
                return print_log(self.screen.skip_pause(), plan, at, *who, text);
            }
            // The first master borrows, and only the lender knows that its worker has arrived.
            Item::Log { who, text, .. } if *who != NodeIndex(0) && text.starts_with("WORKER_RETURNED") => {
                self.seen.insert(Phase::Home, (at, *who, text.clone()));
                return Ok(());
            }
            Item::Phase { phase, who, text } => {
                self.seen.entry(*phase).or_insert((at, *who, text.clone()));
                return Ok(());
            }
            Item::Borrows(answer) => {
                self.loans = self.loans.take().or_else(|| Line::parse("m1", "demo", answer));
                return Ok(());
            }
            Item::Ends(summary) => return self.end(plan, summary),
            Item::Begins { .. } | Item::Ready | Item::Log { .. } | Item::Counts { .. } => return Ok(()),
        };
        self.screen.skip_pause().say(&text)
    }

    fn end(&mut self, plan: &Plan, summary: &Summary) -> Result<(), Stop> {
        let mut figures = summary_lines(plan, summary);
        // After Ctrl-C or a failure, the user should not have to wait for the captions.
        if summary.fine {
            self.screen.end_step()?;
            let missing = self.print_phases(plan)?;
            if !missing.is_empty() {
                figures.push(format!("not seen: {}", missing.join(", ")));
            }
            figures.extend(next_steps(plan.rule, &ProgramName::typed()));
        }
        self.screen.end_step()?;
        if !summary.fine {
            self.screen.skip_pause();
        }
        let rows: Vec<String> = figures.iter().flat_map(|line| wrap(line, 2, &["; ", ", ", " "])).collect();
        self.screen.rows(&rows)
    }

    /// Prints the phases that were seen, in their order. Returns the names of the others.
    fn print_phases(&mut self, plan: &Plan) -> Result<Vec<&'static str>, Stop> {
        let mut missing = Vec::new();
        for phase in Phase::of(plan.rule) {
            let Some((at, who, text)) = self.seen.get(phase) else {
                missing.push(phase.as_str());
                continue;
            };
            self.screen.heading(&caption(*phase, plan))?;
            print_log(&mut self.screen, plan, *at, *who, text)?;
            if let (Phase::Working, Some(loans)) = (phase, &self.loans) {
                self.screen.json(loans, &["TASK", "LOCAL", "LENT", "BORROWED"])?;
            }
        }
        Ok(missing)
    }
}

impl Presenter for Tour {
    fn show(&mut self, plan: &Plan, at: Duration, item: &Item) -> io::Result<()> {
        self.handle(plan, at, item).map_err(|stop| {
            self.stop = Some(stop);
            io::ErrorKind::Interrupted.into()
        })
    }
}

fn print_log(screen: &mut Screen, plan: &Plan, at: Duration, who: NodeIndex, text: &str) -> Result<(), Stop> {
    screen.coloured(who.0, &wrap(&stamped(at, &plan.name(who), text), STAMP, &["; ", ", ", " "]))
}

/// The caption for a phase.
fn caption(phase: Phase, plan: &Plan) -> String {
    let capacity = plan.capacity;
    let number = 1 + Phase::of(plan.rule).iter().take_while(|earlier| **earlier != phase).count();
    let words = match phase {
        Phase::Saturated => format!("Saturated. More than {capacity} jobs, the capacity of m1, have waited for 0.3 s."),
        Phase::Asked => "Asked. m1 asks its neighbour for workers, over a line of JSON.".to_owned(),
        Phase::Agreed => "Agreed. m2 has nothing to do itself: it lends workers, and keeps one.".to_owned(),
        Phase::Redirected => "Redirected. m2 tells its workers to go to m1. Only their owner may do that.".to_owned(),
        Phase::Lent => "Lent. Jobs wait at m1, so it asks for help. The idle m2 lends its free slots.".to_owned(),
        Phase::GivenBack => "Given back. Each slot returns after its job. The loan ends a second later.".to_owned(),
        Phase::Working => "Working there. A worker of m2 has done its first job for m1.".to_owned(),
        Phase::Released => "Released. The queue of m1 is short again: the guests may go.".to_owned(),
        Phase::Home => "Home again. Every worker is where it belongs.".to_owned(),
    };
    format!("{number}. {words}")
}

/// Suggests what to try next. `node` is the name by which the program was started.
fn next_steps(rule: Rule, node: &str) -> Vec<String> {
    let lending = if rule == Rule::Threshold { " --lending threshold" } else { "" };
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
    lines.push("With --kill m2@2, that cluster loses a master but no job. README.md has more.".to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn a_command_that_is_too_wide_continues_on_the_next_line() {
        assert_eq!(next_steps(Rule::Slots, "node")[2], "  node tool cluster --jobs 3500 --port 9101");
        let path = "/home/ana/distributed-systems/mutirao/target/debug/node";
        let lines = next_steps(Rule::Slots, path);
        assert_eq!(lines[2..4], [format!("  {path} \\"), "    tool cluster --jobs 3500 --port 9101".to_owned()]);
    }

    #[test]
    fn every_phase_has_a_caption_with_its_name_and_number() {
        for rule in [Rule::Slots, Rule::Threshold] {
            for (number, phase) in (1..).zip(Phase::of(rule)) {
                let text = caption(*phase, &Plan::of_the_tour(rule)).to_lowercase();
                assert!(text.starts_with(&format!("{number}. {}.", phase.as_str())), "{text}");
            }
        }
    }
}
