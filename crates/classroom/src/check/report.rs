//! Formats the results of a check as text, JSON, JUnit or Markdown, in English or Brazilian Portuguese.
//!
//! Text from the checked program is escaped for each format. Only JSON has all steps at their full length.

use std::sync::LazyLock;

use clap::ValueEnum;
use mutirao_wire::text::printable;
use serde_json::{Value, json};

use super::dialect::{kind, text};
use super::{CaseFinding, CaseResult, CaseVerdict, CheckCase, CheckRun, CheckedRole, TEXTS, cli_name, netcat};
use crate::socket::{ChannelKind, TranscriptEvent, TranscriptStep};

const VERDICTS: [CaseVerdict; 6] = [
    CaseVerdict::Passed,
    CaseVerdict::Differs,
    CaseVerdict::Failed,
    CaseVerdict::NotReached,
    CaseVerdict::NotApplicable,
    CaseVerdict::Undecided,
];
const SHOWN_STEPS: usize = 12;
const SHOWN_CHARACTERS: usize = 400;
/// The maximum length of the line that a finding refers to, and of a netcat command.
const MAX_LINE_CHARS: usize = 900;

/// The form of a report.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum CheckReportFormat {
    Text,
    Json,
    Junit,
    Markdown,
}

/// The language of a report.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum Language {
    En,
    #[value(name = "pt-BR", alias = "pt")]
    Pt,
}

/// Looks up a text by JSON pointer in the embedded text files. The first match wins.
fn lookup(pointer: &str) -> Option<&'static str> {
    static FILES: LazyLock<Vec<Value>> =
        LazyLock::new(|| TEXTS.iter().map(|text| toml::from_str(text).expect("the embedded texts are TOML")).collect());
    FILES.iter().find_map(|file| file.pointer(pointer)?.as_str())
}

pub(super) fn name(value: impl serde::Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

/// Makes `text` a single line in which every character can be seen. If it exceeds `limit` characters, the middle is
/// elided.
fn abbreviate(text: &str, limit: usize) -> String {
    let all: Vec<char> = text.chars().collect();
    let mut shown = text.to_owned();
    if all.len() > limit {
        let [start, end] =
            [&all[..SHOWN_CHARACTERS / 2], &all[all.len() - SHOWN_CHARACTERS / 2..]].map(String::from_iter);
        shown = format!("{} ... ({} bytes) ... {}", start.trim_end(), text.len(), end.trim_start_matches(' '));
    }
    let visible = |c: char| match c {
        '\n' => "\\n".to_owned(),
        // A no-break space, for example, looks like a space but is none in JSON.
        _ if c.is_whitespace() && c != ' ' => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    printable(&shown).chars().map(visible).collect()
}

/// The index of the transcript step that a finding refers to: the last line received before the finding that contains
/// `finding.detail`, or else the last message before the finding. Periodic messages such as heartbeats are only used as
/// a last resort.
fn relevant_step(steps: &[TranscriptStep], finding: &CaseFinding) -> Option<usize> {
    let before = &steps[..steps.partition_point(|step| step.at <= finding.at)];
    let detail = finding.detail.rsplit(" = ").next().unwrap_or_default();
    let has_detail = |step: &TranscriptStep| {
        step.event == TranscriptEvent::Received && !detail.is_empty() && step.text.contains(detail)
    };
    let latest = |is: &dyn Fn(&TranscriptStep) -> bool| before.iter().rposition(is);
    latest(&has_detail)
        .or(latest(&|step| !step.text.is_empty() && !is_routine(step)))
        .or(latest(&|step| !step.text.is_empty()))
}

/// Whether the step is part of a periodic exchange that the program starts on its own, regardless of the case.
fn is_routine(step: &TranscriptStep) -> bool {
    let is_call = ["heartbeat", "help", "rejected"].contains(&kind(&step.message()));
    step.channel.way == ChannelKind::Accepted && is_call
}

/// Selects the steps to show. For a long transcript, these are the first message of each kind and the steps around
/// `marked`.
fn excerpt(steps: &[TranscriptStep], marked: Option<usize>) -> Vec<usize> {
    let centre = marked.unwrap_or(steps.len());
    let sort = |step: &TranscriptStep| {
        let message = step.message();
        (step.event, kind(&message), text(&message, "type status"))
    };
    let is_on_topic = |step: &TranscriptStep| !step.text.is_empty() && !is_routine(step);
    let on_topic: Vec<usize> = steps.iter().filter(|it| is_on_topic(it)).map(|it| it.channel.connection).collect();
    let mut sorts = Vec::new();
    let mut shown = Vec::new();
    for (at, sort) in steps.iter().map(sort).enumerate() {
        let matters = on_topic.is_empty() || on_topic.contains(&steps[at].channel.connection);
        if steps.len() <= SHOWN_STEPS || matters && (at.abs_diff(centre) <= 1 || !sorts.contains(&sort)) || at == centre
        {
            shown.push(at);
            sorts.push(sort);
        }
    }
    shown.sort_by_key(|at| at.abs_diff(centre));
    shown.truncate(SHOWN_STEPS);
    shown.sort();
    shown
}

/// The command that runs this case alone.
fn command(run: &CheckRun, result: &CaseResult) -> String {
    let options = &run.options;
    let named = [
        ("as", (result.case.role == CheckedRole::Worker).then(|| cli_name(&CheckedRole::Worker))),
        ("generation", (!run.is_generation_guessed.get()).then(|| cli_name(&run.generation()))),
        ("supervisor", options.supervisor.map(|at| at.to_string())),
        ("discovery", options.discovery.map(|port| port.to_string())),
        ("worker-port", options.worker_port.map(|port| port.to_string())),
    ];
    let named = named.into_iter().chain(options.neighbours.iter().map(|at| ("neighbour", Some(at.to_string()))));
    let named: String = named.filter_map(|(name, value)| Some(format!(" --{name} {}", value?))).collect();
    format!("node class check {} {}{named}", options.target, result.case.id)
}

/// A command that reproduces the case: the netcat one-liner if it is short enough, and otherwise the
/// `mutirao class check` command.
fn reproduction(run: &CheckRun, result: &CaseResult) -> String {
    // The loan checked by S3-CT06 spans other cases, so its transcript is incomplete.
    let is_whole = result.case.id != "S3-CT06" || result.case.role == CheckedRole::Worker;
    let short = netcat::line(&result.steps).filter(|line| is_whole && line.len() <= MAX_LINE_CHARS);
    short.unwrap_or_else(|| command(run, result))
}

fn escape_xml(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;");
    text.replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
}

/// A JUnit report around `cases`, which has one `testcase` element for each of the `verdicts`.
pub(super) fn junit_suite(heading: &str, verdicts: &[CaseVerdict], cases: &str) -> String {
    let tests = verdicts.len();
    let failures = verdicts.iter().filter(|verdict| **verdict == CaseVerdict::Failed).count();
    let skipped = verdicts.iter().filter(|verdict| **verdict > CaseVerdict::Differs).count() - failures;
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <testsuite name=\"{}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"0\" skipped=\"{skipped}\">\n\
         {cases}</testsuite>\n",
        escape_xml(heading)
    )
}

/// The content of a JUnit `testcase` element.
pub(super) fn junit_body(verdict: CaseVerdict, message: &str, details: &str) -> String {
    let [message, details] = [message, details].map(escape_xml);
    match verdict {
        CaseVerdict::Failed => format!("<failure message=\"{message}\">{details}</failure>"),
        CaseVerdict::Passed if details.is_empty() => String::new(),
        CaseVerdict::Passed | CaseVerdict::Differs => format!("<system-out>{details}</system-out>"),
        _ => format!("<skipped message=\"{message}\"/><system-out>{details}</system-out>"),
    }
}

fn count(results: &[CaseResult], verdict: CaseVerdict) -> usize {
    results.iter().filter(|result| result.verdict == verdict).count()
}

impl Language {
    /// Looks up a fixed phrase of the report in this language.
    pub fn phrase(self, key: &str) -> &'static str {
        lookup(&format!("/words/{key}/{}", self as usize)).unwrap_or_default()
    }

    /// The title of a case, which states the expected behaviour.
    pub fn title(self, case: &CheckCase) -> &'static str {
        lookup(&format!("/cases/{}/{}/{}", cli_name(&case.role), case.id, self as usize)).unwrap_or_default()
    }

    /// The description of a finding, and a hint for fixing it.
    pub fn explain(self, finding: &CaseFinding) -> [String; 2] {
        let text = |part| lookup(&format!("/findings/{}/{}/{part}", finding.key, ["en", "pt"][self as usize]));
        [0, 1]
            .map(|part| text(part).unwrap_or(finding.key).replace("{}", &abbreviate(&finding.detail, SHOWN_CHARACTERS)))
    }

    fn expected(self, case: &CheckCase, finding: &CaseFinding) -> &'static str {
        lookup(&format!("/findings/{}/expected", finding.key)).unwrap_or(self.title(case))
    }

    /// The first line of a report.
    pub fn heading(self, run: &CheckRun) -> String {
        let target = run.options.target;
        let seed = run.options.seed;
        if run.is_generation_unknown() {
            return format!(
                "{} {target} (--seed {seed}). {}",
                self.phrase("heading"),
                self.phrase("unknown_generation")
            );
        }
        format!("{} {target} (--generation {} --seed {seed})", self.phrase("heading"), cli_name(&run.generation()))
    }

    pub(super) fn row(self, label: &str, text: &str) -> String {
        format!("    {:<10} {text}\n", self.phrase(label))
    }

    /// Formats one step. The marked step is shown at length, and other long envelopes only by their type and payload.
    fn step(self, step: &TranscriptStep, is_marked: bool) -> String {
        let limit = if is_marked { MAX_LINE_CHARS } else { SHOWN_CHARACTERS };
        let message = step.message();
        let mut line = step.text.clone();
        if line.len() > limit && message["type"].is_string() {
            line = format!(r#"{{"type":{}, ... "payload":{}}}"#, message["type"], message["payload"]);
        }
        let row =
            self.row(&name(step.event), format!("#{} {}", step.channel.connection, abbreviate(&line, limit)).trim());
        if is_marked { row.replacen("    ", "    > ", 1).replacen("   #", " #", 1) } else { row }
    }

    /// Formats the indented details of a case, omitting findings already reported by `earlier` cases. Unless `verbose`
    /// is set, the transcript is only shown for a new failure.
    fn details(self, run: &CheckRun, result: &CaseResult, earlier: &[CaseResult], verbose: bool) -> String {
        let steps = renumber_connections(&result.steps);
        let new: Vec<_> = result.findings.iter().filter(|finding| finding.first_in(earlier).is_none()).collect();
        let shows_all = verbose || new.iter().any(|finding| finding.verdict == CaseVerdict::Failed);
        let mut out = String::new();
        for finding in &new {
            let [what, hint] = self.explain(finding);
            out += &format!("    {what} [{}]\n{}", finding.key, self.row("hint", &hint));
            if matches!(finding.verdict, CaseVerdict::Failed) || verbose {
                out += &self.row("expected", self.expected(result.case, finding));
            } else if !shows_all && finding.verdict == CaseVerdict::Differs && !finding.detail.is_empty() {
                let step = relevant_step(&steps, finding)
                    .map(|at| &steps[at])
                    .filter(|step| step.event == TranscriptEvent::Received);
                out.extend(step.map(|step| self.step(step, false)));
            }
        }
        if result.verdict == CaseVerdict::Undecided {
            out += &self.row("restart", &format!("{} {}", self.phrase("fresh_start"), command(run, result)));
        }
        if shows_all && !steps.is_empty() {
            let marked = new.first().and_then(|finding| relevant_step(&steps, finding));
            let mut next = 0;
            for at in excerpt(&steps, marked).into_iter().chain([steps.len()]) {
                out.extend((at > next).then(|| format!("    ... (+{})\n", at - next)));
                out.extend(steps.get(at).map(|step| self.step(step, marked == Some(at))));
                next = at + 1;
            }
            out += &self.row("reproduce", &reproduction(run, result));
        }
        out
    }

    /// Names the `earlier` case that explains this one's verdict, if there is one.
    fn reference(self, result: &CaseResult, earlier: &[CaseResult]) -> String {
        let first = result.findings.first().and_then(|finding| finding.first_in(earlier));
        first.map(|case| format!(" ({} {})", self.phrase("as_in"), case.id)).unwrap_or_default()
    }

    /// Formats one case as text. Findings already reported by `earlier` cases are not explained again.
    pub fn text(self, run: &CheckRun, result: &CaseResult, earlier: &[CaseResult], verbose: bool) -> String {
        let case = result.case;
        let verdict = self.phrase(&name(result.verdict));
        let title = self.title(case).to_owned() + &self.reference(result, earlier);
        format!("{:<13} {verdict:<20} {title}\n{}", case.id, self.details(run, result, earlier, verbose))
    }

    /// Formats the whole report. The text format only yields the summary line, because its cases are printed as they
    /// finish.
    pub fn report(self, format: CheckReportFormat, run: &CheckRun, results: &[CaseResult], verbose: bool) -> String {
        let shown = VERDICTS.into_iter().filter(|it| *it != CaseVerdict::Undecided || count(results, *it) > 0);
        let sums: Vec<_> = shown.map(|it| format!("{}: {}", self.phrase(&name(it)), count(results, it))).collect();
        let summary = sums.join(", ").to_lowercase();
        match format {
            CheckReportFormat::Text => format!("\n{summary}\n"),
            CheckReportFormat::Json => printable(&format!("{:#}\n", self.json(run, results))),
            CheckReportFormat::Junit => self.junit(run, results),
            CheckReportFormat::Markdown => {
                let mut table =
                    format!("# {}\n\n{summary}\n\n{}\n|---|---|---|\n", self.heading(run), self.phrase("columns"));
                let mut sections = String::new();
                for (at, result) in results.iter().enumerate() {
                    let id = result.case.id;
                    let verdict = self.phrase(&name(result.verdict));
                    let earlier = &results[..if verbose { 0 } else { at }];
                    let reference = self.reference(result, earlier);
                    table += &format!("| {id} | {verdict}{reference} | {} |\n", self.title(result.case));
                    if verbose || result.findings.iter().any(|finding| finding.first_in(earlier).is_none()) {
                        // Use an indented code block, because unlike a fenced one it cannot be terminated by its
                        // content.
                        sections += &format!("\n## {id}: {verdict}\n\n{}", self.details(run, result, earlier, true));
                    }
                }
                table + &sections
            }
        }
    }

    fn json(self, run: &CheckRun, results: &[CaseResult]) -> Value {
        let cases = results.iter().map(|result| {
            let CaseResult { case, verdict, findings, steps, .. } = result;
            let findings = findings.iter().map(|finding| {
                let [what, hint] = self.explain(finding);
                let expected = self.expected(case, finding);
                json!({"key": finding.key, "verdict": finding.verdict, "what": what, "hint": hint, "expected": expected})
            });
            json!({"id": case.id, "role": cli_name(&case.role), "title": self.title(case), "verdict": verdict,
                "findings": findings.collect::<Value>(), "steps": renumber_connections(steps), "netcat": netcat::line(steps),
                "command": command(run, result), "seconds": result.duration.as_secs_f64()})
        });
        let summary: Value = VERDICTS.iter().map(|verdict| (name(verdict), count(results, *verdict))).collect();
        json!({"target": run.options.target, "generation": cli_name(&run.generation()), "seed": run.options.seed,
            "generation_is_known": !run.is_generation_unknown(), "summary": summary, "cases": cases.collect::<Value>()})
    }

    fn junit(self, run: &CheckRun, results: &[CaseResult]) -> String {
        let mut out = String::new();
        for result in results {
            let [message, _] = result.findings.first().map(|finding| self.explain(finding)).unwrap_or_default();
            let body = junit_body(result.verdict, &message, &self.text(run, result, &[], true));
            let role = cli_name(&result.case.role);
            let id = result.case.id;
            let time = result.duration.as_secs_f64();
            out += &format!("<testcase classname=\"{role}\" name=\"{id}\" time=\"{time:.3}\">{body}</testcase>\n");
        }
        junit_suite(&self.heading(run), &Vec::from_iter(results.iter().map(|result| result.verdict)), &out)
    }
}

/// Renumbers the connections of a transcript from 1. Drops duplicate close events, and those of connections that
/// carried no data.
fn renumber_connections(steps: &[TranscriptStep]) -> Vec<TranscriptStep> {
    let mut known = Vec::new();
    let mut ended = Vec::new();
    let mut steps = steps.to_vec();
    steps.retain_mut(|step| {
        let connection = step.channel.connection;
        if matches!(step.event, TranscriptEvent::Closed | TranscriptEvent::ClosedLocally) {
            if ended.contains(&connection) || !known.contains(&connection) {
                return false;
            }
            ended.push(connection);
        } else if !known.contains(&connection) {
            known.push(connection);
        }
        step.channel.connection = 1 + known.iter().take_while(|other| **other != connection).count();
        true
    });
    steps
}

#[cfg(test)]
mod tests {
    use super::super::failed;
    use super::*;
    use crate::socket::{LoggedChannel, TrafficLog};

    #[test]
    fn invisible_characters_and_unusual_spaces_are_shown() {
        assert_eq!(abbreviate("\u{feff}{é\u{a0}\u{200b} }\0\n", 99), r"\ufeff{é\u00a0\u200b }\u0000\n");
    }

    #[test]
    fn a_long_transcript_keeps_the_relevant_line() {
        let log = TrafficLog::default();
        let channel = LoggedChannel::new(ChannelKind::Outgoing, ([127, 0, 0, 1], 1).into());
        for round in 0..100 {
            log.add(channel, TranscriptEvent::Sent, r#"{"WORKER":"ALIVE"}"#);
            log.add(channel, TranscriptEvent::Received, &format!(r#"{{"TASK":"QUERY","USER":"u{round}."}}"#));
        }
        let steps = log.take();
        let marked = relevant_step(&steps, &failed("task-lost").with("u50."));
        assert_eq!(marked, Some(101));
        assert_eq!(excerpt(&steps, marked), [0, 1, 100, 101, 102]);
    }
}
