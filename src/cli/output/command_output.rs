//! Output and exit code of a command: results go to standard output, errors to standard error.

use std::io::{self, IsTerminal, Write};

use mutirao_cli_support::CommandError;
use mutirao_client::ask::{AskError, job_line};
use mutirao_client::command_result::{CommandResult, truncation_note, without_report};
use mutirao_client::question::WithLines;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, JobAnswer, JobStatus, Message, encode};

use super::pretty::pretty;
use super::table::{Viewport, terminal_size};
use crate::cli::{exit, stderr};

/// Prepares standard output for a credential. Call it before the credential is created.
pub(crate) fn prepare_for_credential() -> Result<(), CommandError> {
    mutirao_os::make_stdout_private().map_err(|error| {
        CommandError::from(format!(
            "others can read the file on standard output, and it cannot be made private: {error}"
        ))
        .with_hint("no credential was created; redirect to a new file of your own, after `umask 077`")
    })
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutputStyle {
    /// Whether to print the node's raw JSON response instead of text.
    pub(crate) json: bool,
    /// Whether standard output is a terminal. If so, JSON is indented and control characters are escaped.
    pub(crate) terminal: bool,
    /// Whether to colour JSON keys.
    pub(crate) colour: bool,
}

impl OutputStyle {
    /// The format for this process's standard output.
    pub(crate) fn for_stdout(json: bool) -> OutputStyle {
        let terminal = io::stdout().is_terminal();
        OutputStyle { json, terminal, colour: mutirao_cli_support::use_colour() }
    }

    /// The space for a table of any length: as wide as the terminal, or unlimited in a pipe.
    pub(crate) fn viewport(self) -> Viewport {
        Viewport {
            width: if self.terminal { terminal_size().0 } else { u16::MAX },
            height: u16::MAX,
            colour: self.colour,
        }
    }

    /// Returns `text`, or `fields` with `--json`. For commands whose JSON output is not simply one response from a
    /// node.
    pub(crate) fn text_or_json(self, text: impl Into<String>, fields: &serde_json::Value) -> CommandOutput {
        if self.json { self.value(&fields.to_string()) } else { text.into() }.into()
    }

    /// Encodes a locally built message as one line, which may be longer than a node would send.
    pub(crate) fn encoded(body: Body) -> String {
        let mut line = Vec::new();
        encode(&Message::plain(body), &mut line);
        String::from_utf8_lossy(line.trim_ascii_end()).into_owned()
    }

    /// Encodes a list as one or more pages, because a line is limited to 64 KiB. `answer` builds a page from its
    /// entries and its `MORE` flag. The flag is true on every page but the last, where it has the value of `more`.
    pub(crate) fn pages<T: Clone>(entries: &[T], more: bool, answer: fn(Vec<T>, bool) -> Body) -> Vec<String> {
        let line = |more| OutputStyle::encoded(answer(entries.to_vec(), more));
        if entries.len() < 2 || line(false).ends_with(r#""MORE":false}"#) {
            return vec![line(more)];
        }
        let (first, second) = entries.split_at(entries.len() / 2);
        [OutputStyle::pages(first, true, answer), OutputStyle::pages(second, more, answer)].concat()
    }

    /// Pretty-prints JSON on a terminal, and leaves it unchanged otherwise.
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
    pub(crate) code: u8,
    /// A job's raw standard output and standard error, if they are not valid UTF-8. They are printed before `out` and
    /// `err`.
    pub(crate) bytes: [Vec<u8>; 2],
}

impl CommandOutput {
    /// An output of one line on standard output, with exit code `code`.
    pub(crate) fn line(text: impl Into<String>, code: u8) -> CommandOutput {
        CommandOutput { out: text.into() + "\n", code, ..CommandOutput::default() }
    }

    /// The output for a node's response: its raw lines with `--json`, or else the result of `text`.
    pub(crate) fn answer<T, S: Into<CommandOutput>>(
        outcome: Result<WithLines<T>, AskError>,
        style: OutputStyle,
        text: impl FnOnce(T) -> S,
    ) -> CommandOutput {
        match outcome {
            Ok((lines, _)) if style.json => {
                let lines: Vec<String> = lines.iter().map(|line| style.value(line)).collect();
                CommandOutput::line(lines.join("\n"), exit::OK)
            }
            Ok((_, answer)) => text(answer).into(),
            Err(error) => CommandOutput::error(error),
        }
    }

    /// An output that reports only `error`.
    pub(crate) fn error(error: impl Into<CommandError>) -> CommandOutput {
        CommandOutput::default().with_errors([error])
    }

    /// Adds errors about incomplete output. They turn success into failure.
    pub(crate) fn with_errors(mut self, errors: impl IntoIterator<Item: Into<CommandError>>) -> CommandOutput {
        for error in errors.into_iter().map(Into::into) {
            self.err += &error.line();
            self.code = if self.code == exit::OK { error.exit_code() } else { self.code };
        }
        self
    }

    /// Makes this the output for a job whose result was refused, if there is a `refusal`. It is its error line.
    pub(crate) fn refused(mut self, refusal: Option<String>) -> CommandOutput {
        // A job's error line is left out if its command has an exit code of its own.
        if let Some(line) = refusal.map(|text| format!("error: {text}\n")) {
            self.code = self.code.max(exit::FAILURE);
            if !self.err.contains(&line) && !self.out.contains(&line) {
                self.err += &line;
            }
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
        .map_or_else(|error| report_write_error(&error, code), |()| code)
}

/// Reports that standard output cannot be written. A closed pipe, as with `| head`, is not an error and leaves `code`.
pub(crate) fn report_write_error(error: &io::Error, code: u8) -> u8 {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return code;
    }
    CommandError::from(format!("standard output: {error}")).report()
}

impl From<String> for CommandOutput {
    fn from(text: String) -> CommandOutput {
        CommandOutput::line(text, exit::OK)
    }
}

/// Output and exit code for a job that was waited for or queried.
///
/// `shell` is true if the job is a command, whose exit code is then passed on. `streamed` is true if its output has
/// already been printed.
pub(crate) fn job(answer: &JobAnswer, line: &str, style: OutputStyle, shell: bool, streamed: bool) -> CommandOutput {
    let missing = answer.job.result.as_ref().filter(|_| !streamed).and_then(truncation_note);
    format_job(answer, line, style, shell, streamed).with_errors(missing)
}

fn format_job(answer: &JobAnswer, line: &str, style: OutputStyle, shell: bool, streamed: bool) -> CommandOutput {
    let job = &answer.job;
    let ran = if shell { job.result.as_ref().and_then(CommandResult::of) } else { None };
    let code = match (job.status, &ran) {
        (status, _) if !status.is_ended() => exit::UNFINISHED,
        (JobStatus::Cancelled | JobStatus::Buried, Some(ran)) if ran.code == 0 => exit::FAILURE,
        (_, Some(ran)) => ran.code,
        (JobStatus::Ok, None) => exit::OK,
        _ => exit::FAILURE,
    };
    if style.json {
        return CommandOutput::line(style.value(line), code);
    }
    if !job.status.is_ended() {
        return CommandOutput::line(status_line(answer, style.terminal), code);
    }
    let mut shown = CommandOutput { code, ..CommandOutput::default() };
    match (&ran, &job.result) {
        (Some(_), _) if streamed => {}
        (Some(ran), _) => {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|error| error.into_bytes());
            text(&ran.out).map_or_else(|bytes| shown.bytes[0] = bytes, |text| shown.out = text);
            text(&ran.err).map_or_else(|bytes| shown.bytes[1] = bytes, |text| shown.err = text);
        }
        (None, Some(result)) => shown.out = style.value(without_report(result).as_str()) + "\n",
        (None, None) => {}
    }
    // Add no error line for a command that failed by itself, because it has printed its own error and its exit code is
    // passed on.
    if job.status != JobStatus::Ok
        && !(ran.is_some_and(|ran| ran.is_own_code && ran.code != 0) && job.status == JobStatus::Nok)
    {
        shown.err += &format!("error: {}\n", status_line(answer, stderr::is_terminal()));
    }
    shown
}

/// A job on one line: its id, its status and the reason.
pub(crate) fn status_line(answer: &JobAnswer, is_terminal: bool) -> String {
    let known = if answer.duplicate { ", submitted before with this key" } else { "" };
    format!("{}{known}", job_line(&answer.job, is_terminal))
}

#[cfg(test)]
pub(crate) mod tests {
    use mutirao_client::command_result::printed_bytes;
    use mutirao_wire::{JobTask, JobView, Json};

    use super::*;

    const PLAIN: OutputStyle = OutputStyle { json: false, terminal: false, colour: false };

    pub(crate) use mutirao_testing::scripted::job;

    #[test]
    fn a_list_that_is_too_long_for_a_line_has_several_pages() {
        let jobs = vec![job(JobStatus::Ok); 5000];
        let answer = |jobs, more| {
            let empty = crate::cli::job::ls::tests::answer(&[], JobStatus::Ok, more);
            Body::JobsAnswer(Box::new(mutirao_wire::JobsAnswer { jobs: Some(jobs), ..empty }))
        };
        let pages = OutputStyle::pages(&jobs, false, answer);
        assert_eq!(pages.concat().matches("JOB_ID").count(), jobs.len());
        let (last, others) = pages.split_last().unwrap();
        assert!(last.ends_with("false}") && !others.is_empty() && others.iter().all(|page| page.ends_with("true}")));
    }

    fn concluded(status: JobStatus, result: &str, reason: &str, shell: bool, streamed: bool) -> CommandOutput {
        let result = Json::new(result);
        let reason = Some(reason.to_owned()).filter(|reason| !reason.is_empty());
        let job = JobView { result, reason, ..job(status) };
        super::job(
            &JobAnswer { task: JobTask::Submit, duplicate: false, job, codes: Default::default() },
            "LINE",
            PLAIN,
            shell,
            streamed,
        )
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
    fn the_exit_code_of_a_command_is_passed_on() {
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
    fn command_output_is_printed_unchanged_and_truncation_is_a_failure() {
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
        assert_eq!(printed_bytes(&Json::new(cut).unwrap()), Some(1003));
    }

    #[test]
    fn json_output_is_the_raw_response() {
        let answer =
            JobAnswer { task: JobTask::Result, duplicate: false, job: job(JobStatus::Nok), codes: Default::default() };
        let style = OutputStyle { json: true, ..PLAIN };
        assert_eq!(super::job(&answer, "{\"A\":1.50}", style, false, false), conclusion("{\"A\":1.50}\n", "", 1));
    }

    #[test]
    fn a_status_line_shows_attempt_reason_and_duplicate_without_control_characters() {
        let job = JobView { attempt: 2, reason: Some("lost\n\u{1b}[2J".to_owned()), ..job(JobStatus::Delayed) };
        let answer = JobAnswer { task: JobTask::Submit, duplicate: true, job, codes: Default::default() };
        assert_eq!(
            status_line(&answer, false),
            "a-1-1 DELAYED, attempt 2: lost \\u001b[2J, submitted before with this key"
        );
    }
}
