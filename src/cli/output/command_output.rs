//! Output and exit code of a command: results go to standard output, errors to standard error.

use std::io::{self, IsTerminal, Write};

use mutirao_client::ask::{AskError, job_line};
use mutirao_client::command_result::{CommandResult, left_out};
use mutirao_client::question::Told;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, JobAnswer, JobStatus, Message, encode};

use super::pretty::pretty;
use super::table::{Room, terminal_size};
use crate::cli::exit;

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Form {
    /// Whether to print only the unchanged answer line.
    pub(crate) json: bool,
    /// Whether standard output is a terminal. If so, JSON is indented and control characters are escaped.
    pub(crate) terminal: bool,
    /// Whether to colour JSON keys.
    pub(crate) colour: bool,
}

impl Form {
    /// The format for this process's standard output.
    pub(crate) fn here(json: bool) -> Form {
        let terminal = io::stdout().is_terminal();
        Form { json, terminal, colour: mutirao_cli_support::has_colours() }
    }

    /// Room for a table of any length: as wide as the terminal, unlimited in a pipe.
    pub(crate) fn room(self) -> Room {
        Room { width: if self.terminal { terminal_size().0 } else { u16::MAX }, height: u16::MAX, colour: self.colour }
    }

    /// The result of a command that has no single answer of a node to print: a text for people, or these fields as
    /// JSON.
    pub(crate) fn either(self, text: impl Into<String>, fields: &serde_json::Value) -> CommandOutput {
        if self.json { self.value(&fields.to_string()) } else { text.into() }.into()
    }

    /// The line of a message that this program has put together, which may be longer than a node would send it.
    pub(crate) fn encoded(body: Body) -> String {
        let mut line = Vec::new();
        encode(&Message::plain(body), &mut line);
        String::from_utf8_lossy(line.trim_ascii_end()).into_owned()
    }

    /// Encodes a list as several pages, because one line is cut at 64 KiB. `answer` builds a page from its entries
    /// and its `MORE` flag. The last page gets `more` as that flag.
    pub(crate) fn pages<T: Clone>(entries: &[T], more: bool, answer: fn(Vec<T>, bool) -> Body) -> Vec<String> {
        let line = |more| Form::encoded(answer(entries.to_vec(), more));
        if entries.len() < 2 || line(false).ends_with(r#""MORE":false}"#) {
            return vec![line(more)];
        }
        let (first, second) = entries.split_at(entries.len() / 2);
        [Form::pages(first, true, answer), Form::pages(second, more, answer)].concat()
    }

    /// Formats a JSON text.
    pub(crate) fn value(self, text: &str) -> String {
        if self.terminal { pretty(&printable(text), self.colour) } else { text.to_owned() }
    }
}

/// Output and exit code of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandOutput {
    /// Text for standard output.
    pub(crate) out: String,
    /// Text for standard error.
    pub(crate) err: String,
    /// The exit code.
    pub(crate) code: u8,
    /// Output of a job that is not UTF-8, for standard output and standard error. It is printed first.
    pub(crate) bytes: [Vec<u8>; 2],
}

impl CommandOutput {
    /// Prints one line on standard output and exits with `code`.
    pub(crate) fn line(text: impl Into<String>, code: u8) -> CommandOutput {
        CommandOutput { out: text.into() + "\n", code, ..CommandOutput::default() }
    }

    /// The answer of a node: the lines as they came with `--json`, otherwise what `text` makes of it.
    pub(crate) fn answer<T, S: Into<CommandOutput>>(
        outcome: Result<Told<T>, AskError>,
        form: Form,
        text: impl FnOnce(T) -> S,
    ) -> CommandOutput {
        match outcome {
            Ok((lines, _)) if form.json => {
                let lines: Vec<String> = lines.iter().map(|line| form.value(line)).collect();
                CommandOutput::line(lines.join("\n"), exit::OK)
            }
            Ok((_, answer)) => text(answer).into(),
            Err(error) => CommandOutput::error(error),
        }
    }

    /// Reports a failure.
    pub(crate) fn error(error: impl std::fmt::Display) -> CommandOutput {
        CommandOutput { err: format!("error: {error}\n"), code: exit::FAILURE, ..CommandOutput::default() }
    }

    /// Adds errors about incomplete output. They turn success into failure.
    pub(crate) fn with_faults(mut self, faults: impl IntoIterator<Item = String>) -> CommandOutput {
        for fault in faults {
            self.err += &format!("error: {fault}\n");
            self.code = if self.code == exit::OK { exit::FAILURE } else { self.code };
        }
        self
    }

    /// Prints the output. A closed pipe is not an error.
    pub(crate) fn print(self) -> u8 {
        let [out, err] = self.bytes;
        // If standard error cannot be written, the exit code still reports the failure.
        let _: io::Result<()> = io::stderr().write_all(&[&err, self.err.as_bytes()].concat());
        print(&[&out, self.out.as_bytes()].concat(), self.code)
    }
}

/// Writes to standard output, and returns `code` unless that fails.
pub(crate) fn print(bytes: &[u8], code: u8) -> u8 {
    io::stdout()
        .write_all(bytes)
        .and_then(|()| io::stdout().flush())
        .map_or_else(|error| unwritten(&error, code), |()| code)
}

/// Reports that standard output cannot be written. A closed pipe, as with `| head`, is not an error and leaves `code`.
pub(crate) fn unwritten(error: &io::Error, code: u8) -> u8 {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return code;
    }
    // If standard error cannot be written either, the exit code still reports the failure.
    let _: io::Result<()> = writeln!(io::stderr(), "error: standard output: {error}");
    exit::FAILURE
}

impl From<String> for CommandOutput {
    fn from(text: String) -> CommandOutput {
        CommandOutput::line(text, exit::OK)
    }
}

/// Output and exit code for a job that was waited for or queried.
///
/// `shell`: the job was a command, so this program exits with its exit code. `streamed`: the output of the job has
/// already been printed.
pub(crate) fn job(answer: &JobAnswer, line: &str, form: Form, shell: bool, streamed: bool) -> CommandOutput {
    let missing = answer.job.result.as_ref().filter(|_| !streamed).and_then(left_out);
    ended(answer, line, form, shell, streamed).with_faults(missing)
}

fn ended(answer: &JobAnswer, line: &str, form: Form, shell: bool, streamed: bool) -> CommandOutput {
    let job = &answer.job;
    let ran = if shell { job.result.as_ref().and_then(CommandResult::of) } else { None };
    let code = match (job.status, &ran) {
        (status, _) if !status.is_ended() => exit::UNFINISHED,
        (JobStatus::Cancelled | JobStatus::Buried, Some(ran)) if ran.code == 0 => exit::FAILURE,
        (_, Some(ran)) => ran.code,
        (JobStatus::Ok, None) => exit::OK,
        _ => exit::FAILURE,
    };
    if form.json {
        return CommandOutput::line(form.value(line), code);
    }
    if !job.status.is_ended() {
        return CommandOutput::line(status_line(answer), code);
    }
    let mut shown = CommandOutput { code, ..CommandOutput::default() };
    match (&ran, &job.result) {
        (Some(_), _) if streamed => {}
        (Some(ran), _) => {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|error| error.into_bytes());
            text(&ran.out).map_or_else(|bytes| shown.bytes[0] = bytes, |text| shown.out = text);
            text(&ran.err).map_or_else(|bytes| shown.bytes[1] = bytes, |text| shown.err = text);
        }
        (None, Some(result)) => shown.out = form.value(result.as_str()) + "\n",
        (None, None) => {}
    }
    // A command that failed has printed its own error, and its exit code is passed on.
    if job.status != JobStatus::Ok
        && !(ran.is_some_and(|ran| ran.is_own_code && ran.code != 0) && job.status == JobStatus::Nok)
    {
        shown.err += &format!("error: {}\n", status_line(answer));
    }
    shown
}

/// A job on one line: its id, its status and the reason.
pub(crate) fn status_line(answer: &JobAnswer) -> String {
    let known = if answer.duplicate { ", submitted before with this key" } else { "" };
    format!("{}{known}", job_line(&answer.job))
}

#[cfg(test)]
pub(crate) mod tests {
    use mutirao_client::command_result::printed;
    use mutirao_wire::{JobTask, JobView, Json};

    use super::*;

    const PLAIN: Form = Form { json: false, terminal: false, colour: false };

    pub(crate) use mutirao_client::scripted::job;

    #[test]
    fn a_list_that_is_too_long_for_a_line_has_several_pages() {
        let jobs = vec![job(JobStatus::Ok); 5000];
        let answer = |jobs, more| {
            let empty = crate::cli::job::ls::tests::answer(&[], JobStatus::Ok, more);
            Body::JobsAnswer(Box::new(mutirao_wire::JobsAnswer { jobs: Some(jobs), ..empty }))
        };
        let pages = Form::pages(&jobs, false, answer);
        assert_eq!(pages.concat().matches("JOB_ID").count(), jobs.len());
        let (last, others) = pages.split_last().unwrap();
        assert!(last.ends_with("false}") && !others.is_empty() && others.iter().all(|page| page.ends_with("true}")));
    }

    fn concluded(status: JobStatus, result: &str, reason: &str, shell: bool, streamed: bool) -> CommandOutput {
        let result = Json::new(result);
        let reason = Some(reason.to_owned()).filter(|reason| !reason.is_empty());
        let job = JobView { result, reason, ..job(status) };
        super::job(&JobAnswer { task: JobTask::Submit, duplicate: false, job }, "LINE", PLAIN, shell, streamed)
    }

    fn conclusion(out: &str, err: &str, code: u8) -> CommandOutput {
        CommandOutput { out: out.to_owned(), err: err.to_owned(), code, ..CommandOutput::default() }
    }

    #[test]
    fn a_result_is_printed_and_every_other_end_is_a_failure_with_its_reason() {
        let end = |status, result, reason| concluded(status, result, reason, false, false);
        assert_eq!(end(JobStatus::Ok, r#"{"n":1}"#, ""), conclusion("{\"n\":1}\n", "", 0));
        assert_eq!(
            end(JobStatus::Nok, r#""why""#, "no such user"),
            conclusion("\"why\"\n", "error: a-1-1 NOK: no such user\n", 1)
        );
        for status in [JobStatus::Cancelled, JobStatus::Buried] {
            let shown = end(status, "", "x");
            assert_eq!((shown.code, shown.err), (1, format!("error: a-1-1 {}: x\n", status.as_str())));
        }
        assert_eq!(end(JobStatus::Ok, r#"{"EXIT":3}"#, "").code, 0, "only a command has an exit code");
    }

    #[test]
    fn a_job_that_has_not_ended_has_a_code_of_its_own() {
        let shown = concluded(JobStatus::Queued, "", "no worker offers sleep", false, false);
        assert_eq!(shown, conclusion("a-1-1 QUEUED: no worker offers sleep\n", "", exit::UNFINISHED));
    }

    #[test]
    fn the_exit_code_of_a_command_is_ours() {
        let shell = |status, result| concluded(status, result, "exit code", true, true).code;
        assert_eq!(shell(JobStatus::Ok, r#"{"EXIT":0}"#), 0);
        assert_eq!(shell(JobStatus::Nok, r#"{"EXIT":7}"#), 7);
        assert_eq!(shell(JobStatus::Ok, r#"{"EXIT":7}"#), 7);
        assert_eq!(shell(JobStatus::Nok, r#"{"exit":null,"signal":9}"#), 137);
        assert_eq!(shell(JobStatus::Nok, r#"{"EXIT":-1}"#), 255);
        assert_eq!(shell(JobStatus::Buried, r#"{"EXIT":0}"#), 1, "it was not done");
        assert_eq!(shell(JobStatus::Nok, "[]"), 1);
    }

    #[test]
    fn what_a_command_printed_is_shown_once() {
        let result = r#"{"EXIT":2,"STDOUT":"out\n","STDERR":"err\n"}"#;
        assert_eq!(concluded(JobStatus::Nok, result, "x", true, true), conclusion("", "", 2));
        assert_eq!(concluded(JobStatus::Nok, result, "x", true, false), conclusion("out\n", "err\n", 2));
    }

    #[test]
    fn what_a_result_has_of_a_commands_output_is_unchanged_and_what_it_has_not_is_no_success() {
        let binary = r#"{"EXIT":0,"STDOUT":"\ufffd","STDOUT_BASE64":"/w==","STDERR":"e"}"#;
        let expected = CommandOutput { bytes: [vec![0xff], Vec::new()], ..conclusion("", "e", 0) };
        assert_eq!(concluded(JobStatus::Ok, binary, "", true, false), expected);
        let cut = r#"{"EXIT":0,"STDOUT":"end","STDOUT_LEFT_OUT":1000,"STDERR":""}"#;
        for shell in [true, false] {
            let shown = concluded(JobStatus::Ok, cut, "", shell, false);
            assert!(
                shown.code == 1 && shown.err.contains("last 3 bytes") && shown.err.contains("1000 bytes"),
                "{shown:?}"
            );
            assert_eq!(concluded(JobStatus::Ok, cut, "", true, true), conclusion("", "", 0), "all of it was shown");
        }
        assert_eq!(printed(&Json::new(cut).unwrap()), Some(1003));
    }

    #[test]
    fn json_is_the_line_as_it_came() {
        let answer = JobAnswer { task: JobTask::Result, duplicate: false, job: job(JobStatus::Nok) };
        let form = Form { json: true, ..PLAIN };
        assert_eq!(super::job(&answer, "{\"A\":1.50}", form, false, false), conclusion("{\"A\":1.50}\n", "", 1));
    }

    #[test]
    fn a_line_about_a_job_tells_attempt_reason_and_duplicate_and_steers_nothing() {
        let job = JobView { attempt: 2, reason: Some("lost\n\u{1b}[2J".to_owned()), ..job(JobStatus::Delayed) };
        let answer = JobAnswer { task: JobTask::Submit, duplicate: true, job };
        assert_eq!(status_line(&answer), "a-1-1 DELAYED, attempt 2: lost \\u001b[2J, submitted before with this key");
    }
}
