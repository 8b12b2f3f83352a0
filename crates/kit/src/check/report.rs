//! The results of a check as text, JSON, JUnit or Markdown, in English or Brazilian Portuguese.
//!
//! What the checked program said is escaped for each form. Only JSON has all steps at their full length.

use std::sync::LazyLock;

use clap::ValueEnum;
use mutirao_wire::text::printable;
use serde_json::{Value, json};

use super::{Case, Checked, Finding, Run, TEXTS, Verdict, netcat, word};
use crate::socket::{Event, Step};

const VERDICTS: [Verdict; 5] =
    [Verdict::Passed, Verdict::Differs, Verdict::Failed, Verdict::NotReached, Verdict::NotApplicable];
const SHOWN_STEPS: usize = 12;
const SHOWN_CHARACTERS: usize = 400;

/// The form of a report.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum Format {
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

/// The text at a JSON pointer, in the first file that has it.
fn lookup(pointer: &str) -> Option<&'static str> {
    static FILES: LazyLock<Vec<Value>> =
        LazyLock::new(|| TEXTS.iter().map(|text| toml::from_str(text).expect("the embedded texts are TOML")).collect());
    FILES.iter().find_map(|file| file.pointer(pointer)?.as_str())
}

fn name(value: impl serde::Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

/// One short line without control characters.
fn brief(text: &str) -> String {
    let start: String = text.chars().take(SHOWN_CHARACTERS).collect();
    let rest = if start.len() < text.len() { format!("... ({} bytes)", text.len()) } else { String::new() };
    printable(&start).replace('\n', "\\n") + &rest
}

fn xml(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;");
    text.replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
}

fn count(results: &[Checked], verdict: Verdict) -> usize {
    results.iter().filter(|result| result.verdict == verdict).count()
}

impl Language {
    /// A fixed word or sentence of the report.
    pub fn say(self, key: &str) -> &'static str {
        lookup(&format!("/words/{key}/{}", self as usize)).unwrap_or_default()
    }

    /// What a case expects.
    pub fn title(self, case: &Case) -> &'static str {
        lookup(&format!("/cases/{}/{}/{}", word(&case.role), case.id, self as usize)).unwrap_or_default()
    }

    /// What happened, and a hint.
    pub fn explain(self, finding: &Finding) -> [String; 2] {
        let text = |part| lookup(&format!("/findings/{}/{}/{part}", finding.key, ["en", "pt"][self as usize]));
        [0, 1].map(|part| text(part).unwrap_or(finding.key).replace("{}", &brief(&finding.detail)))
    }

    fn expected(self, case: &Case, finding: &Finding) -> &'static str {
        lookup(&format!("/findings/{}/expected", finding.key)).unwrap_or(self.title(case))
    }

    /// The first line of a report.
    pub fn heading(self, run: &Run) -> String {
        let (target, seed) = (run.options.target, run.options.seed);
        format!("{} {target} (--generation {} --seed {seed})", self.say("heading"), word(&run.generation()))
    }

    /// The indented lines below a case. Unless `verbose`, only a failed case shows its conversation.
    fn details(self, result: &Checked, verbose: bool) -> String {
        let row = |label: &str, text: &str| format!("    {:<10} {text}\n", self.say(label));
        let mut out = String::new();
        for finding in &result.findings {
            let [what, hint] = self.explain(finding);
            out += &format!("    {what} [{}]\n{}", finding.key, row("hint", &hint));
            if matches!(finding.verdict, Verdict::Failed) || verbose {
                out += &row("expected", self.expected(result.case, finding));
            }
        }
        if verbose || result.verdict == Verdict::Failed {
            let steps = numbered(&result.steps);
            let hidden = SHOWN_STEPS / 2..steps.len().saturating_sub(SHOWN_STEPS / 2);
            for (at, step) in steps.iter().enumerate() {
                if !hidden.contains(&at) {
                    out +=
                        &row(&name(step.event), format!("#{} {}", step.channel.connection, brief(&step.text)).trim());
                } else if at == hidden.start {
                    out += &format!("    ... (+{})\n", hidden.len());
                }
            }
            out.extend(netcat::line(&result.steps).map(|line| row("reproduce", &line)));
        }
        out
    }

    /// One case as text.
    pub fn text(self, result: &Checked, verbose: bool) -> String {
        let (case, verdict) = (result.case, self.say(&name(result.verdict)));
        format!("{:<13} {verdict:<20} {}\n{}", case.id, self.title(case), self.details(result, verbose))
    }

    /// The whole report. For text only its last line, because the cases are printed as they end.
    pub fn report(self, format: Format, run: &Run, results: &[Checked], verbose: bool) -> String {
        let sums = VERDICTS.map(|verdict| format!("{}: {}", self.say(&name(verdict)), count(results, verdict)));
        let summary = sums.join(", ").to_lowercase();
        match format {
            Format::Text => format!("\n{summary}\n"),
            Format::Json => printable(&format!("{:#}\n", self.json(run, results))),
            Format::Junit => self.junit(run, results),
            Format::Markdown => {
                let mut table =
                    format!("# {}\n\n{summary}\n\n{}\n|---|---|---|\n", self.heading(run), self.say("columns"));
                let mut sections = String::new();
                for result in results {
                    let (id, verdict) = (result.case.id, self.say(&name(result.verdict)));
                    table += &format!("| {id} | {verdict} | {} |\n", self.title(result.case));
                    if verbose || result.verdict != Verdict::Passed {
                        // An indented code block, which no text inside it can end.
                        sections += &format!("\n## {id}: {verdict}\n\n{}", self.details(result, true));
                    }
                }
                table + &sections
            }
        }
    }

    fn json(self, run: &Run, results: &[Checked]) -> Value {
        let cases = results.iter().map(|Checked { case, verdict, findings, steps, .. }| {
            let findings = findings.iter().map(|finding| {
                let ([what, hint], expected) = (self.explain(finding), self.expected(case, finding));
                json!({"key": finding.key, "verdict": finding.verdict, "what": what, "hint": hint, "expected": expected})
            });
            json!({"id": case.id, "role": word(&case.role), "title": self.title(case), "verdict": verdict,
                "findings": findings.collect::<Value>(), "steps": numbered(steps), "netcat": netcat::line(steps)})
        });
        let summary: Value = VERDICTS.iter().map(|verdict| (name(verdict), count(results, *verdict))).collect();
        json!({"target": run.options.target, "generation": word(&run.generation()), "seed": run.options.seed,
            "summary": summary, "cases": cases.collect::<Value>()})
    }

    fn junit(self, run: &Run, results: &[Checked]) -> String {
        let (tests, failures) = (results.len(), count(results, Verdict::Failed));
        let skipped = count(results, Verdict::NotReached) + count(results, Verdict::NotApplicable);
        let mut out = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"{}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"0\" skipped=\"{skipped}\">\n",
            xml(&self.heading(run))
        );
        for result in results {
            let message = result.findings.first().map(|finding| xml(&self.explain(finding)[0])).unwrap_or_default();
            let details = xml(&self.text(result, true));
            let body = match result.verdict {
                Verdict::Failed => format!("<failure message=\"{message}\">{details}</failure>"),
                Verdict::Passed | Verdict::Differs => format!("<system-out>{details}</system-out>"),
                _ => format!("<skipped message=\"{message}\"/><system-out>{details}</system-out>"),
            };
            let (role, id, time) = (word(&result.case.role), result.case.id, result.took.as_secs_f64());
            out += &format!("<testcase classname=\"{role}\" name=\"{id}\" time=\"{time:.3}\">{body}</testcase>\n");
        }
        out + "</testsuite>\n"
    }
}

/// The steps with their connections numbered from 1, and with only the first end of each connection that carried something.
fn numbered(steps: &[Step]) -> Vec<Step> {
    let (mut known, mut ended, mut steps) = (Vec::new(), Vec::new(), steps.to_vec());
    steps.retain_mut(|step| {
        let connection = step.channel.connection;
        if matches!(step.event, Event::Closed | Event::HungUp) {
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
