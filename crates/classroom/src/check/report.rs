//! The results of a check as text, JSON, JUnit or Markdown, in English or Brazilian Portuguese.
//!
//! What the checked program said is escaped for each form. Only JSON has all steps at their full length.

use std::sync::LazyLock;

use clap::ValueEnum;
use mutirao_sorted::Order;
use mutirao_wire::text::printable;
use serde_json::{Value, json};

use super::dialect::{kind, text};
use super::{Case, Checked, Finding, Role, Run, TEXTS, Verdict, netcat, word};
use crate::socket::{Event, Step, Way};

const VERDICTS: [Verdict; 6] = [
    Verdict::Passed,
    Verdict::Differs,
    Verdict::Failed,
    Verdict::NotReached,
    Verdict::NotApplicable,
    Verdict::Undecided,
];
const SHOWN_STEPS: usize = 12;
const SHOWN_CHARACTERS: usize = 400;
/// The limit for the line that a finding is about, and for a netcat line.
const LONGEST_LINE: usize = 900;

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

/// One line without control characters. Of more than `limit` characters it has the start and the end.
fn brief(text: &str, limit: usize) -> String {
    let all: Vec<char> = text.chars().collect();
    let mut shown = text.to_owned();
    if all.len() > limit {
        let [start, end] =
            [&all[..SHOWN_CHARACTERS / 2], &all[all.len() - SHOWN_CHARACTERS / 2..]].map(String::from_iter);
        shown = format!("{} ... ({} bytes) ... {}", start.trim_end(), text.len(), end.trim_start_matches(' '));
    }
    printable(&shown).replace('\n', "\\n")
}

/// The index of the step that a finding is about: the latest before it that has its detail, or else the latest before
/// it. Routine steps count only if there is nothing else.
fn crucial(steps: &[Step], finding: &Finding) -> Option<usize> {
    let before = &steps[..steps.partition_point(|step| step.at <= finding.at)];
    let detail = finding.detail.rsplit(" = ").next().unwrap_or_default();
    let has_detail = |step: &Step| step.event == Event::Received && !detail.is_empty() && step.text.contains(detail);
    let latest = |is: &dyn Fn(&Step) -> bool| before.iter().rposition(is);
    latest(&has_detail)
        .or(latest(&|step| !step.text.is_empty() && !is_routine(step)))
        .or(latest(&|step| !step.text.is_empty()))
}

/// Whether the step is part of a call that a program makes by its own clock, whatever the case is about.
fn is_routine(step: &Step) -> bool {
    let is_call = ["heartbeat", "help", "rejected"].contains(&kind(&parsed(step)));
    step.channel.way == Way::Accepted && is_call
}

fn parsed(step: &Step) -> Value {
    serde_json::from_str(&step.text).unwrap_or_default()
}

/// The indices of the steps to show. A long conversation keeps the first of each sort of line, and those around
/// `marked`.
fn excerpt(steps: &[Step], marked: Option<usize>) -> Vec<usize> {
    let centre = marked.unwrap_or(steps.len());
    let sort = |step: &Step| {
        let message = parsed(step);
        (step.event, kind(&message), text(&message, "type status"))
    };
    let is_on_topic = |step: &Step| !step.text.is_empty() && !is_routine(step);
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
    shown.order_by_key(|at| at.abs_diff(centre));
    shown.truncate(SHOWN_STEPS);
    shown.order();
    shown
}

/// The command that runs this case alone.
fn command(run: &Run, result: &Checked) -> String {
    let options = &run.options;
    let named = [
        ("as", (result.case.role == Role::Worker).then(|| word(&Role::Worker))),
        ("generation", (!run.guessed.get()).then(|| word(&run.generation()))),
        ("supervisor", options.supervisor.map(|at| at.to_string())),
        ("discovery", options.discovery.map(|port| port.to_string())),
        ("worker-port", options.worker_port.map(|port| port.to_string())),
    ];
    let named = named.into_iter().chain(options.neighbours.iter().map(|at| ("neighbour", Some(at.to_string()))));
    let named: String = named.filter_map(|(name, value)| Some(format!(" --{name} {}", value?))).collect();
    format!("node class check {} {}{named}", options.target, result.case.id)
}

/// A netcat line if that is short, or else the command that runs this case alone.
fn reproduction(run: &Run, result: &Checked) -> String {
    // The loan that S3-CT06 judges has run through other cases, whose lines it does not have.
    let is_whole = result.case.id != "S3-CT06" || result.case.role == Role::Worker;
    let short = netcat::line(&result.steps).filter(|line| is_whole && line.len() <= LONGEST_LINE);
    short.unwrap_or_else(|| command(run, result))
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
        [0, 1].map(|part| text(part).unwrap_or(finding.key).replace("{}", &brief(&finding.detail, SHOWN_CHARACTERS)))
    }

    fn expected(self, case: &Case, finding: &Finding) -> &'static str {
        lookup(&format!("/findings/{}/expected", finding.key)).unwrap_or(self.title(case))
    }

    /// The first line of a report.
    pub fn heading(self, run: &Run) -> String {
        let target = run.options.target;
        let seed = run.options.seed;
        if run.is_generation_unknown() {
            return format!("{} {target} (--seed {seed}). {}", self.say("heading"), self.say("unknown_generation"));
        }
        format!("{} {target} (--generation {} --seed {seed})", self.say("heading"), word(&run.generation()))
    }

    fn row(self, label: &str, text: &str) -> String {
        format!("    {:<10} {text}\n", self.say(label))
    }

    /// One step. The marked one is shown at length, and other long envelopes by their type and payload.
    fn step(self, step: &Step, is_marked: bool) -> String {
        let limit = if is_marked { LONGEST_LINE } else { SHOWN_CHARACTERS };
        let message = parsed(step);
        let mut line = step.text.clone();
        if line.len() > limit && message["type"].is_string() {
            line = format!(r#"{{"type":{}, ... "payload":{}}}"#, message["type"], message["payload"]);
        }
        let row = self.row(&name(step.event), format!("#{} {}", step.channel.connection, brief(&line, limit)).trim());
        if is_marked { row.replacen("    ", "    > ", 1).replacen("   #", " #", 1) } else { row }
    }

    /// The indented lines below a case, without what `earlier` cases have shown. Unless `verbose`, only a new failure
    /// shows its conversation.
    fn details(self, run: &Run, result: &Checked, earlier: &[Checked], verbose: bool) -> String {
        let steps = numbered(&result.steps);
        let new: Vec<_> = result.findings.iter().filter(|finding| finding.first_in(earlier).is_none()).collect();
        let tells_all = verbose || new.iter().any(|finding| finding.verdict == Verdict::Failed);
        let mut out = String::new();
        for finding in &new {
            let [what, hint] = self.explain(finding);
            out += &format!("    {what} [{}]\n{}", finding.key, self.row("hint", &hint));
            if matches!(finding.verdict, Verdict::Failed) || verbose {
                out += &self.row("expected", self.expected(result.case, finding));
            } else if !tells_all && finding.verdict == Verdict::Differs && !finding.detail.is_empty() {
                let step = crucial(&steps, finding).map(|at| &steps[at]).filter(|step| step.event == Event::Received);
                out.extend(step.map(|step| self.step(step, false)));
            }
        }
        if result.verdict == Verdict::Undecided {
            out += &self.row("restart", &format!("{} {}", self.say("fresh_start"), command(run, result)));
        }
        if tells_all && !steps.is_empty() {
            let marked = new.first().and_then(|finding| crucial(&steps, finding));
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
    fn reference(self, result: &Checked, earlier: &[Checked]) -> String {
        let first = result.findings.first().and_then(|finding| finding.first_in(earlier));
        first.map(|case| format!(" ({} {})", self.say("as_in"), case.id)).unwrap_or_default()
    }

    /// One case as text. What `earlier` cases have shown is not explained again.
    pub fn text(self, run: &Run, result: &Checked, earlier: &[Checked], verbose: bool) -> String {
        let case = result.case;
        let verdict = self.say(&name(result.verdict));
        let title = self.title(case).to_owned() + &self.reference(result, earlier);
        format!("{:<13} {verdict:<20} {title}\n{}", case.id, self.details(run, result, earlier, verbose))
    }

    /// The whole report. For text only its last line, because the cases are printed as they end.
    pub fn report(self, format: Format, run: &Run, results: &[Checked], verbose: bool) -> String {
        let shown = VERDICTS.into_iter().filter(|it| *it != Verdict::Undecided || count(results, *it) > 0);
        let sums: Vec<_> = shown.map(|it| format!("{}: {}", self.say(&name(it)), count(results, it))).collect();
        let summary = sums.join(", ").to_lowercase();
        match format {
            Format::Text => format!("\n{summary}\n"),
            Format::Json => printable(&format!("{:#}\n", self.json(run, results))),
            Format::Junit => self.junit(run, results),
            Format::Markdown => {
                let mut table =
                    format!("# {}\n\n{summary}\n\n{}\n|---|---|---|\n", self.heading(run), self.say("columns"));
                let mut sections = String::new();
                for (at, result) in results.iter().enumerate() {
                    let id = result.case.id;
                    let verdict = self.say(&name(result.verdict));
                    let earlier = &results[..if verbose { 0 } else { at }];
                    let reference = self.reference(result, earlier);
                    table += &format!("| {id} | {verdict}{reference} | {} |\n", self.title(result.case));
                    if verbose || result.findings.iter().any(|finding| finding.first_in(earlier).is_none()) {
                        // An indented code block, which no text inside it can end.
                        sections += &format!("\n## {id}: {verdict}\n\n{}", self.details(run, result, earlier, true));
                    }
                }
                table + &sections
            }
        }
    }

    fn json(self, run: &Run, results: &[Checked]) -> Value {
        let cases = results.iter().map(|result| {
            let Checked { case, verdict, findings, steps, .. } = result;
            let findings = findings.iter().map(|finding| {
                let [what, hint] = self.explain(finding);
                let expected = self.expected(case, finding);
                json!({"key": finding.key, "verdict": finding.verdict, "what": what, "hint": hint, "expected": expected})
            });
            json!({"id": case.id, "role": word(&case.role), "title": self.title(case), "verdict": verdict,
                "findings": findings.collect::<Value>(), "steps": numbered(steps), "netcat": netcat::line(steps),
                "command": command(run, result), "seconds": result.took.as_secs_f64()})
        });
        let summary: Value = VERDICTS.iter().map(|verdict| (name(verdict), count(results, *verdict))).collect();
        json!({"target": run.options.target, "generation": word(&run.generation()), "seed": run.options.seed,
            "generation_is_known": !run.is_generation_unknown(), "summary": summary, "cases": cases.collect::<Value>()})
    }

    fn junit(self, run: &Run, results: &[Checked]) -> String {
        let tests = results.len();
        let failures = count(results, Verdict::Failed);
        let skipped: usize =
            [Verdict::NotReached, Verdict::NotApplicable, Verdict::Undecided].map(|it| count(results, it)).iter().sum();
        let mut out = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"{}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"0\" skipped=\"{skipped}\">\n",
            xml(&self.heading(run))
        );
        for result in results {
            let message = result.findings.first().map(|finding| xml(&self.explain(finding)[0])).unwrap_or_default();
            let details = xml(&self.text(run, result, &[], true));
            let body = match result.verdict {
                Verdict::Failed => format!("<failure message=\"{message}\">{details}</failure>"),
                Verdict::Passed | Verdict::Differs => format!("<system-out>{details}</system-out>"),
                _ => format!("<skipped message=\"{message}\"/><system-out>{details}</system-out>"),
            };
            let role = word(&result.case.role);
            let id = result.case.id;
            let time = result.took.as_secs_f64();
            out += &format!("<testcase classname=\"{role}\" name=\"{id}\" time=\"{time:.3}\">{body}</testcase>\n");
        }
        out + "</testsuite>\n"
    }
}

/// The steps with their connections numbered from 1, and with only the first end of each connection that carried
/// something.
fn numbered(steps: &[Step]) -> Vec<Step> {
    let mut known = Vec::new();
    let mut ended = Vec::new();
    let mut steps = steps.to_vec();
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

#[cfg(test)]
mod tests {
    use super::super::failed;
    use super::*;
    use crate::socket::{Channel, Log};

    #[test]
    fn a_long_conversation_keeps_the_line_that_matters() {
        let log = Log::default();
        let channel = Channel::new(Way::Dialled, ([127, 0, 0, 1], 1).into());
        for round in 0..100 {
            log.add(channel, Event::Sent, r#"{"WORKER":"ALIVE"}"#);
            log.add(channel, Event::Received, &format!(r#"{{"TASK":"QUERY","USER":"u{round}."}}"#));
        }
        let steps = log.take();
        let marked = crucial(&steps, &failed("task-lost").with("u50."));
        assert_eq!(marked, Some(101));
        assert_eq!(excerpt(&steps, marked), [0, 1, 100, 101, 102]);
    }
}
