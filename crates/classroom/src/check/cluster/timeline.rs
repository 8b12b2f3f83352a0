//! Collects the messages, faults, answers and output of a run, and draws them as one HTML page with a sequence diagram
//! for each step.
//!
//! Its size is bounded: a message that repeats within a step is only counted, and old output is dropped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::judge::StoryLine;
use super::output::NodeOutput;
use super::ports::PortBlock;
use super::probe::{AnswerContent, ProbeAnswer, ProbedTask};
use super::{Language, Node, Text};
use crate::recording::diagram::{DiagramRow, SequenceDiagram, escape_markup};
use crate::recording::{clipped, display_line, kind, parse};

const MAX_ROWS_PER_STEP: usize = 300;
const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;margin:2em;color:#222;background:#fff}\
    pre{background:#f5f5f5;padding:1em;white-space:pre-wrap;overflow-wrap:anywhere}\
    summary{cursor:pointer;padding:.3em 0}details{border-top:1px solid #ddd;overflow-x:auto}\
    .failure{color:#b00;font-weight:bold}time{display:inline-block;min-width:4em;color:#666}";

#[derive(Clone)]
struct TimelineStep {
    /// The fault, and then what the judge has said about it.
    lines: Vec<StoryLine>,
    /// Each row, and how often it has occurred.
    rows: Vec<(DiagramRow, usize)>,
    omitted_rows: usize,
}

#[derive(Clone)]
pub(super) struct Timeline {
    language: Language,
    started: Instant,
    lanes: Vec<String>,
    steps: Vec<TimelineStep>,
    last_answers: BTreeMap<(ProbedTask, Node), AnswerContent>,
    output: Vec<NodeOutput>,
}

impl Timeline {
    pub(super) fn new(ports: PortBlock, size: usize, started: Instant, language: Language) -> Timeline {
        let lanes = Node::all(size).map(|node| format!("{node} :{}", ports.own(node))).collect();
        let output = vec![NodeOutput::default(); size];
        Timeline { language, started, lanes, steps: Vec::new(), last_answers: BTreeMap::new(), output }
    }

    pub(super) fn size(&self) -> usize {
        self.lanes.len()
    }

    pub(super) fn begin_step(&mut self, fault: &StoryLine) {
        self.steps.push(TimelineStep { lines: vec![fault.clone()], rows: Vec::new(), omitted_rows: 0 });
    }

    pub(super) fn add_line(&mut self, line: &StoryLine) {
        if let Some(step) = self.steps.last_mut() {
            step.lines.push(line.clone());
        }
    }

    /// Adds a line that has passed a relay, from the first node to the second.
    pub(super) fn add_message(&mut self, nodes: [Node; 2], line: &str) {
        if line.trim().is_empty() {
            return;
        }
        let arrow = Some(nodes.map(|node| node.0));
        let label = label_of(line);
        let mut rows = self.steps.last_mut().into_iter().flat_map(|step| &mut step.rows);
        match rows.find(|(row, _)| row.arrow == arrow && row.label == label) {
            Some((_, count)) => *count += 1,
            None => {
                let t = self.started.elapsed().as_secs_f64();
                self.add_row(DiagramRow { t, arrow, label, detail: display_line(line) });
            }
        }
    }

    /// Marks the node's lane if its answer differs from the previous one.
    pub(super) fn add_answer(&mut self, answer: &ProbeAnswer) {
        let ProbeAnswer { node, task, asked_at, content } = answer;
        if self.last_answers.insert((*task, *node), content.clone()).as_ref() != Some(content) {
            self.add_row(DiagramRow::new(asked_at.as_secs_f64(), Some([node.0; 2]), format!("{task}: {content}")));
        }
    }

    fn add_row(&mut self, row: DiagramRow) {
        match self.steps.last_mut() {
            Some(step) if step.rows.len() < MAX_ROWS_PER_STEP => step.rows.push((row, 1)),
            Some(step) => step.omitted_rows += 1,
            None => {}
        }
    }

    pub(super) fn add_start(&mut self, node: Node, command_line: &str) {
        self.output[node.0].add_start(command_line, self.started.elapsed());
    }

    pub(super) fn add_output(&mut self, node: Node, text: &str) {
        self.output[node.0].add(text, self.started.elapsed());
    }

    pub(super) fn output(&self, node: Node) -> &NodeOutput {
        &self.output[node.0]
    }

    /// A page without scripts or other files. The steps that begin at one of the `opened` times are shown expanded.
    pub(super) fn html(&self, title: &str, report: &str, opened: &[Duration]) -> String {
        let words = |key| escape_markup(&Text::new(key, &[]).render(self.language));
        let title = escape_markup(title);
        let mut page = format!(
            "<!DOCTYPE html>\n<html lang='{}'><meta charset='utf-8'><title>{title}</title><style>{STYLE}</style>\n\
             <h1>{title}</h1>\n<pre>{}</pre>\n<h2>{}</h2>\n<p>{}</p>\n",
            crate::check::cli_name(&self.language),
            escape_markup(report),
            words("timeline"),
            words("legend"),
        );
        for step in &self.steps {
            let open = if opened.contains(&step.lines[0].at) { " open" } else { "" };
            let sentence = |line: &StoryLine| {
                let class = if line.is_failure { " class='failure'" } else { "" };
                format!("<span{class}>{}</span>", escape_markup(&line.text.render(self.language)))
            };
            page += &format!(
                "<details{open}><summary><time>{:.1} s</time>{}</summary>\n{}</details>\n",
                step.lines[0].at.as_secs_f64(),
                Vec::from_iter(step.lines.iter().map(sentence)).join("; "),
                self.diagram(step).svg(),
            );
        }
        page += &format!("<h2>{}</h2>\n", words("output"));
        for (lane, output) in self.lanes.iter().zip(&self.output) {
            let lines = escape_markup(&output.with_times());
            page += &format!("<details><summary>{lane}</summary><pre>{lines}</pre></details>\n");
        }
        page + "</html>\n"
    }

    fn diagram(&self, step: &TimelineStep) -> SequenceDiagram {
        let note = |t: f64, text: &Text| DiagramRow::new(t, None, clipped(&text.render(self.language), 100));
        let mut rows = Vec::from_iter(step.lines.iter().map(|line| note(line.at.as_secs_f64(), &line.text)));
        rows.extend(step.rows.iter().map(|(row, count)| match count {
            1 => row.clone(),
            _ => DiagramRow { label: format!("{} ×{count}", row.label), ..row.clone() },
        }));
        rows.sort_by(|one, other| one.t.total_cmp(&other.t));
        if let Some(last) = rows.last()
            && step.omitted_rows > 0
        {
            rows.push(note(last.t, &Text::new("omitted", &[&step.omitted_rows])));
        }
        SequenceDiagram::new(self.lanes.clone(), rows)
    }
}

/// The type of a message. Programs choose their own for elections, so a line without a known key is labelled with its
/// first word of letters.
fn label_of(line: &str) -> String {
    let known = kind(line);
    let message = parse(line);
    let first_word = match &message {
        Some(Value::Object(fields)) => fields.values().filter_map(Value::as_str).find(|text| is_word(text)),
        _ => line.split(|letter: char| !letter.is_alphanumeric() && letter != '_').find(|text| is_word(text)),
    };
    let label = match (first_word, message.as_ref().and_then(|message| message["KIND"].as_str())) {
        (Some(word), _) if known.starts_with('(') && !crate::recording::is_secret(line) => word.to_owned(),
        (_, Some(subtype)) => format!("{known} {subtype}"),
        _ => known,
    };
    clipped(&label, 40)
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|letter| letter.is_alphabetic() || letter == '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_and_the_text_of_programs_stays_text() {
        let (ports, _claim) = PortBlock::reserve(3).unwrap();
        let mut timeline = Timeline::new(ports, 3, Instant::now(), Language::En);
        timeline.begin_step(&StoryLine { at: Duration::ZERO, text: Text::new("start", &[]), is_failure: false });
        for round in 0..1000 {
            timeline.add_message([Node(0), Node(1)], &format!("{{\"id\":\"n{round}\",\"msg\":\"VOTE\"}}\n"));
            timeline.add_message([Node(1), Node(2)], &format!("{{\"TASK\":\"<script>{round}\"}}\n"));
            timeline.add_output(Node(0), "</pre><script>");
        }
        let page = timeline.html("<script>", "<script>", &[Duration::ZERO]);
        assert!(page.contains("VOTE ×1000") && page.contains("701 more") && page.contains("<details open>"), "{page}");
        assert!(!page.contains("<script"));
    }
}
