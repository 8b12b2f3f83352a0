//! Output of `node demo`: a caption for each phase in plain words, followed by the log line that shows it.

use std::io;
use std::time::Duration;

use mutirao_cli_support::ProgramName;
use mutirao_sorted::SortedMap;

use crate::phases::Phase;
use crate::plan::{NodeIndex, Plan, Rule};
use crate::polling::Counts;
use crate::printer::{Printer, counts_text};
use crate::runner::{Item, Presenter};

/// Prints a cluster as a guided tour.
pub(super) struct Tour {
    painter: Printer,
    captions: Captions,
    /// Log lines about workers that returned, shown below the last caption.
    returned: Vec<(Duration, NodeIndex, String)>,
}

impl Tour {
    /// Creates the output for standard output.
    pub(super) fn here(rule: Rule) -> Tour {
        Tour { painter: Printer::here(), captions: Captions::new(rule), returned: Vec::new() }
    }
}

/// Sorts the phases. Their signs come from two masters, so a later phase may be seen first.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Captions {
    phases: &'static [Phase],
    seen: SortedMap<Phase, (Duration, NodeIndex, String)>,
    next: usize,
}

impl Captions {
    fn new(rule: Rule) -> Captions {
        Captions { phases: Phase::of(rule), seen: SortedMap::new(), next: 0 }
    }

    /// Adds a phase. Returns all phases that can be shown next.
    fn seen(
        &mut self,
        phase: Phase,
        at: Duration,
        who: NodeIndex,
        text: String,
    ) -> Vec<(Phase, Duration, NodeIndex, String)> {
        self.seen.entry(phase).or_insert((at, who, text));
        let mut turn = Vec::new();
        while let Some(phase) = self.phases.get(self.next).copied()
            && let Some((at, who, text)) = self.seen.remove(&phase)
        {
            turn.push((phase, at, who, text));
            self.next += 1;
        }
        turn
    }

    /// Whether the tour is between its first and last phase, when counts are shown.
    fn are_under_way(&self) -> bool {
        (1..self.phases.len()).contains(&self.next)
    }

    fn missing(&self) -> &'static [Phase] {
        &self.phases[self.next..]
    }
}

/// The caption for a phase.
fn caption(phase: Phase, plan: &Plan) -> String {
    let capacity = plan.capacity;
    let number = 1 + Phase::of(plan.rule).iter().take_while(|earlier| **earlier != phase).count();
    let words = match phase {
        Phase::Saturated => format!(
            "Saturated. More than {capacity} jobs have waited at m1 for 0.3 s: more than its workers are meant to have before them."
        ),
        Phase::Asked => "Asked. m1 asks its neighbour for workers, over a line of JSON.".to_owned(),
        Phase::Agreed => "Agreed. m2 has nothing to do itself: it lends workers, and keeps one.".to_owned(),
        Phase::Redirected => {
            "Redirected. m2, the owner, tells its workers to go to m1. Only the owner may do that.".to_owned()
        }
        Phase::Lent => {
            "Lent. Jobs wait at m1, so it asks for help. m2 has nothing to do itself, and lends its free slots."
                .to_owned()
        }
        Phase::GivenBack => {
            "Given back. A slot returns to m2 as soon as its job ends. A second after the last one, the loan is over."
                .to_owned()
        }
        Phase::Working => "Working there. A worker of m2 has done its first job for m1.".to_owned(),
        Phase::Released => "Released. The queue of m1 is short again: the guests may go.".to_owned(),
        Phase::Home => "Home again. Every worker is where it belongs.".to_owned(),
    };
    format!("{number}. {words}")
}

impl Presenter for Tour {
    fn show(&mut self, plan: &Plan, at: Duration, item: &Item) -> io::Result<()> {
        let painter = &mut self.painter;
        match item {
            Item::Begins { .. } => {
                painter.bold("In a mutirão, neighbours come to help the one whose harvest is too large. Here:")?;
                for master in plan.masters() {
                    let workers: Vec<String> = plan.workers_of(master).map(|worker| plan.name(worker)).collect();
                    let name = plan.name(master);
                    let address = plan.address(master);
                    painter
                        .line(&format!("  {name}, a master at {address}, with its workers {}", workers.join(", ")))?;
                }
                painter.line("Each node is a separate process on this machine. All of them end with this tour.")?;
                painter
                    .line("The lines below are from the logs: seconds since the start, name of the node, and message.")
            }
            Item::Ready => {
                painter.line("")?;
                painter.bold("0. At home. The masters see each other, and each worker is at its own master.")
            }
            Item::LocalJobsCome => {
                let jobs = plan.jobs;
                let ms = plan.job.as_millis();
                painter.line("")?;
                painter.line(&format!(
                    "First without help: m1 gets {jobs} jobs of {ms} ms that only its own workers may run."
                ))
            }
            Item::JobsCome if plan.measures_alone => {
                painter.line("")?;
                painter
                    .line(&format!("Now with help: m1 gets the same {} jobs, and any worker may run them.", plan.jobs))
            }
            Item::JobsCome => {
                let jobs = plan.jobs;
                let ms = plan.job.as_millis();
                let alone = plan.alone().as_secs_f64();
                painter.line("")?;
                painter.line(&format!(
                    "m1 gets {jobs} jobs of {ms} ms now. Its three workers alone would take {alone:.1} s."
                ))
            }
            Item::Counts { counts, .. } if !self.captions.are_under_way() && !is_calm(*counts) => Ok(()),
            Item::Counts { who, counts } => painter.of_node(plan, at, *who, &counts_text(*counts)),
            Item::Phase { phase, who, text } => {
                for (phase, at, who, text) in self.captions.seen(*phase, at, *who, text.clone()) {
                    painter.line("")?;
                    painter.bold(&caption(phase, plan))?;
                    if phase == Phase::Home {
                        let returned = std::mem::take(&mut self.returned);
                        returned.iter().try_for_each(|(at, who, text)| painter.of_node(plan, *at, *who, text))?;
                    } else {
                        painter.of_node(plan, at, who, &text)?;
                    }
                }
                Ok(())
            }
            // The first master borrows, and only the lender knows that its worker has arrived.
            Item::Log { who, text, .. } if *who != NodeIndex(0) && text.starts_with("WORKER_RETURNED") => {
                self.returned.push((at, *who, text.clone()));
                Ok(())
            }
            // Also show what the workers do in response to their orders.
            Item::Log { who, text, .. } if self.captions.are_under_way() && text.starts_with("goes to ") => {
                painter.of_node(plan, at, *who, text)
            }
            Item::Log { level, who, text } if level == "ERROR" => painter.of_node(plan, at, *who, text),
            Item::Log { .. } => Ok(()),
            Item::Said(text) => painter.of_cluster(at, text),
            Item::Ends(_) => {
                painter.show(plan, at, item)?;
                let missing = self.captions.missing();
                if !missing.is_empty() {
                    let names: Vec<&str> = missing.iter().map(|phase| phase.as_str()).collect();
                    painter.bold(&format!("not seen: {}", names.join(", ")))?;
                }
                go_on(plan.rule).iter().try_for_each(|line| painter.line(line))
            }
        }
    }
}

/// Whether no job waits and every worker is at its own master.
fn is_calm(counts: Counts) -> bool {
    counts.pending == 0 && counts.lent == 0 && counts.borrowed == 0
}

/// Suggests what to try next.
fn go_on(rule: Rule) -> Vec<String> {
    let node = ProgramName::typed();
    let lending = if rule == Rule::Threshold { " --lending threshold" } else { "" };
    // Windows has neither printf nor netcat.
    let ask = |task: &str, port: u16, follows: bool| match (cfg!(windows), follows) {
        (true, false) => format!("  {node} tool send 127.0.0.1:{port} {task}"),
        (true, true) => format!("  {node} tool send 127.0.0.1:{port} --follow {task}"),
        (false, false) => format!(r#"  printf '{{"TASK":"{task}"}}\n' | nc -w 1 127.0.0.1 {port}"#),
        (false, true) => format!(r#"  printf '{{"TASK":"{task}"}}\n' | nc 127.0.0.1 {port}"#),
    };
    let lines = [
        String::new(),
        "Next steps. In one terminal, run a cluster that is busy for a minute and prints its log:".to_owned(),
        format!("  {node} tool cluster{lending} --jobs 3500 --port 9101"),
        "Meanwhile, query its masters from another terminal with lines of JSON:".to_owned(),
        ask("LOANS", 9101, false),
        ask("WORKERS", 9102, false),
        "Or follow what happens, until Ctrl-C:".to_owned(),
        ask("EVENTS", 9101, true),
        format!("  {node} loan ls --follow"),
        "Kill some nodes; no job is lost:".to_owned(),
        format!("  {node} tool cluster{lending} --kill m2@2 --kill w1@3"),
        "To run masters and workers on several machines, see README.md and".to_owned(),
        format!("  {node} --help"),
    ];
    lines.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captions_come_in_their_order_whatever_is_seen_first() {
        let mut captions = Captions::new(Rule::Threshold);
        let mut see = |phase: Phase| {
            let turn = captions.seen(phase, Duration::ZERO, NodeIndex(0), String::new());
            turn.into_iter().map(|(phase, ..)| phase).collect::<Vec<_>>()
        };
        assert_eq!(see(Phase::Asked), []);
        assert_eq!(see(Phase::Redirected), []);
        assert_eq!(see(Phase::Saturated), [Phase::Saturated, Phase::Asked]);
        assert_eq!(see(Phase::Agreed), [Phase::Agreed, Phase::Redirected]);
        assert_eq!(see(Phase::Working), [Phase::Working]);
        assert!(captions.are_under_way());
        assert_eq!(captions.missing(), [Phase::Released, Phase::Home]);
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
