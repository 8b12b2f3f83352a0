//! The verdicts of a cluster check as text, JSON, JUnit or Markdown, and its timeline as a file.
//!
//! Text from the checked program is escaped for each format.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use mutirao_wire::shell::shell_word;
use mutirao_wire::text::printable;
use serde_json::{Value, json};

use super::judge::{PropertyResult, StoryLine};
use super::timeline::Timeline;
use super::{ClusterOptions, Node, Text};
use crate::check::CaseVerdict;
use crate::check::report::{CheckReportFormat, junit_body, junit_suite, name};

/// The result of [`run`](super::run).
pub struct ClusterReport {
    options: ClusterOptions,
    results: Vec<PropertyResult>,
    timeline: Timeline,
}

/// The first line of a report.
pub(super) fn heading(options: &ClusterOptions, size: usize) -> String {
    Text::new("heading", &[&size, &options.seed, &(3 * options.timeout).as_secs_f64()]).render(options.language)
}

impl ClusterReport {
    pub(super) fn new(options: ClusterOptions, mut results: Vec<PropertyResult>, timeline: Timeline) -> ClusterReport {
        for result in results.iter_mut().filter(|result| result.is_failed_first_election()) {
            result.evidence.extend(timeline.output(Node(0)).excerpt());
        }
        ClusterReport { options, results, timeline }
    }

    /// The number of properties with this verdict.
    pub fn count(&self, verdict: CaseVerdict) -> usize {
        self.results.iter().filter(|result| result.verdict == verdict).count()
    }

    /// Writes the timeline to a new file in `directory`, and returns its path. No file is replaced.
    pub fn save_timeline(&self, directory: &Path) -> io::Result<PathBuf> {
        let failures = self.results.iter().filter(|result| result.verdict == CaseVerdict::Failed);
        let opened = Vec::from_iter(failures.flat_map(|result| &result.story).map(|line| line.at));
        let page = self.timeline.html(&self.heading(), &self.text(), &opened);
        let mut number = 1;
        loop {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            let path = directory.join(format!("check-{}{suffix}.html", self.options.seed));
            match File::create_new(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
                created => return created?.write_all(page.as_bytes()).map(|()| path),
            }
        }
    }

    /// Formats the report. The text format lacks the heading, which was printed when the run began.
    pub fn format(&self, format: CheckReportFormat, timeline: Option<&Path>) -> String {
        let language = self.options.language;
        let timeline = timeline.map(|path| printable(&path.to_string_lossy()));
        let link =
            timeline.as_ref().map(|path| Text::new("saved", &[path]).render(language) + "\n").unwrap_or_default();
        match format {
            CheckReportFormat::Text => format!("\n{}\n{link}", self.text()),
            CheckReportFormat::Json => printable(&format!("{:#}\n", self.json(timeline))),
            CheckReportFormat::Junit => self.junit(),
            CheckReportFormat::Markdown => {
                let mut table = format!("# {}\n\n{}\n|---|---|---|\n", self.heading(), language.phrase("columns"));
                let mut sections = String::new();
                for result in &self.results {
                    let [id, verdict, title] = self.columns(result);
                    table += &format!("| {id} | {verdict} | {title} |\n");
                    if !result.story.is_empty() {
                        // The content of an indented code block cannot end it.
                        let block: String = self.details(result).lines().map(|line| format!("    {line}\n")).collect();
                        sections += &format!("\n## {id}: {verdict}\n\n{block}");
                    }
                }
                format!("{table}{sections}\n{link}")
            }
        }
    }

    fn heading(&self) -> String {
        heading(&self.options, self.timeline.size())
    }

    /// The command that repeats the run.
    fn command(&self) -> String {
        let ClusterOptions { command, seed, timeout, .. } = &self.options;
        let start = printable(&shell_word(&command.to_string()));
        format!("node class check --start {start} --seed {seed} --timeout {}", timeout.as_secs_f64())
    }

    fn columns(&self, result: &PropertyResult) -> [String; 3] {
        let language = self.options.language;
        let id = result.property.id();
        [id.to_owned(), language.phrase(&name(result.verdict)).to_owned(), Text::new(id, &[]).render(language)]
    }

    fn hint(&self, result: &PropertyResult) -> Option<String> {
        let text = match result.is_failed_first_election() {
            true => &Text::new("first-election", &[]),
            false => &result.story.last()?.text,
        };
        text.hint(self.options.language)
    }

    fn details(&self, result: &PropertyResult) -> String {
        let language = self.options.language;
        let is_failure = result.verdict == CaseVerdict::Failed;
        let row = |line: &StoryLine| match is_failure {
            true => line.row(language),
            false => format!("    {}\n", line.text.render(language)),
        };
        let mut text: String = result.story.iter().map(row).collect();
        text.extend(result.evidence.iter().map(|line| format!("{:13}{line}\n", "")));
        text.extend(self.hint(result).map(|hint| language.row("hint", &hint)));
        if is_failure {
            text += &language.row("reproduce", &self.command());
        }
        text
    }

    fn text(&self) -> String {
        let section = |result| {
            let [id, verdict, title] = self.columns(result);
            format!("{id:<13} {verdict:<20} {title}\n{}", self.details(result))
        };
        self.results.iter().map(section).collect()
    }

    fn json(&self, timeline: Option<String>) -> Value {
        let line = |line: &StoryLine| {
            let what = line.text.render(self.options.language);
            json!({"seconds": line.at.as_millis() as f64 / 1e3, "key": line.text.key, "what": what})
        };
        let case = |result: &PropertyResult| {
            let [id, _, title] = self.columns(result);
            json!({"id": id, "title": title, "verdict": result.verdict, "story": Value::from_iter(result.story.iter().map(line)),
                "evidence": result.evidence, "hint": self.hint(result)})
        };
        json!({"command": self.command(), "seed": self.options.seed, "nodes": self.timeline.size(), "timeline": timeline,
            "cases": Value::from_iter(self.results.iter().map(case))})
    }

    fn junit(&self) -> String {
        let mut out = String::new();
        for result in &self.results {
            let last = result.story.last().map(|line| line.text.render(self.options.language));
            let body = junit_body(result.verdict, &last.unwrap_or_default(), &self.details(result));
            out += &format!("<testcase classname=\"cluster\" name=\"{}\">{body}</testcase>\n", result.property.id());
        }
        junit_suite(&self.heading(), &Vec::from_iter(self.results.iter().map(|result| result.verdict)), &out)
    }
}
