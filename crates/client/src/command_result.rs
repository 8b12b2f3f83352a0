//! Reads a job of `shell.run`: its command, and the exit code and the tail of the output in its `RESULT`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::RESULT_IN_FILE;
use mutirao_wire::observation::{EXCERPT_FIELD, OBSERVED_FIELD};
use mutirao_wire::shell::{Shell, quoted_line};
use mutirao_wire::{JobRecord, JobView, Json, Stream, is_shell, quote};

/// The exit code that is reported if the command has none.
const FAILURE: u8 = 1;

/// Output and exit code of a command that ended, from the RESULT of `shell.run`.
pub struct CommandResult {
    /// Exit code; for a signal 128 plus its number.
    pub code: u8,
    /// Whether `code` is the command's own exit status. If not, the job failed for another reason.
    pub is_own_code: bool,
    pub out: Vec<u8>,
    pub err: Vec<u8>,
    /// Bytes of earlier output that RESULT does not include.
    left_out: u64,
}

impl CommandResult {
    /// Reads `EXIT` or `SIGNAL`, `STDOUT`, `STDERR` and related fields from a RESULT, in any letter case.
    pub fn of(result: &Json) -> Option<CommandResult> {
        let value = result.value();
        let object = value.as_object()?;
        let field = |name: &str| object.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value);
        let number = |name: &str| field(name).and_then(serde_json::Value::as_i64);
        let text = |name: &str| field(name).and_then(|text| text.as_str());
        let bytes = |name: &str| {
            let unchanged = text(&format!("{name}_BASE64")).and_then(|text| BASE64_STANDARD.decode(text).ok());
            unchanged.unwrap_or_else(|| text(name).unwrap_or_default().into())
        };
        let left_out = |name: &str| field(name).and_then(serde_json::Value::as_u64).unwrap_or_default();
        let code = match (number("EXIT"), number("SIGNAL")) {
            (Some(code), _) => code,
            (None, Some(signal)) => signal + 128,
            // The result of a stopped command has output but no exit status.
            (None, None) if text("STDOUT").is_some() && text("STDERR").is_some() => FAILURE.into(),
            (None, None) => return None,
        };
        // Like a shell, use only the lowest eight bits.
        Some(CommandResult {
            code: u8::try_from(code & 0xff).unwrap_or(FAILURE),
            is_own_code: number("EXIT").or(number("SIGNAL")).is_some(),
            out: bytes("STDOUT"),
            err: bytes("STDERR"),
            left_out: left_out("STDOUT_LEFT_OUT").saturating_add(left_out("STDERR_LEFT_OUT")),
        })
    }
}

/// Exit code of a command, according to its RESULT.
pub fn exit_code(result: &Json) -> Option<u8> {
    CommandResult::of(result).map(|parsed| parsed.code)
}

/// Number of bytes that a command printed, according to its RESULT.
pub fn printed_bytes(result: &Json) -> Option<u64> {
    let parsed = CommandResult::of(result)?;
    Some(parsed.left_out.saturating_add((parsed.out.len() + parsed.err.len()) as u64))
}

/// The tail of a command's output on a stream, and whether it was truncated. `None` for another service's RESULT.
pub fn stream_tail(result: &Json, stream: Stream) -> Option<(Vec<u8>, bool)> {
    let parsed = CommandResult::of(result)?;
    let is_truncated =
        parsed.left_out > 0 && result.value().get(stream.as_str().to_uppercase() + "_LEFT_OUT").is_some();
    Some((if stream == Stream::Out { parsed.out } else { parsed.err }, is_truncated))
}

/// The number of bytes of a stream that precede the tail in a command's RESULT.
pub fn dropped_bytes(result: &Json, stream: Stream) -> u64 {
    result.value()[stream.as_str().to_uppercase() + "_LEFT_OUT"].as_u64().unwrap_or_default()
}

/// A note for the user if a command's RESULT omits some of its output.
pub fn truncation_note(result: &Json) -> Option<String> {
    // Results can be long and few are incomplete, so check for the field name first.
    let parsed = if result.as_str().contains("LEFT_OUT") { CommandResult::of(result)? } else { return None };
    let left_out = parsed.left_out;
    let kept = parsed.out.len() + parsed.err.len();
    let text = format!(
        "the result has only the last {kept} bytes that the command printed; {left_out} bytes before them were \
         dropped. `{PROGRAM} submit --wait shell.run` prints all output"
    );
    (left_out > 0).then_some(text)
}

/// Whether a result has only a part of what its job has printed or returned.
pub fn is_truncated(result: &Json) -> bool {
    result.as_str() == RESULT_IN_FILE || truncation_note(result).is_some()
}

/// A result as people see it: without the observer's report, which may be far longer than the rest.
pub fn without_report(result: &Json) -> Json {
    if !result.as_str().contains(OBSERVED_FIELD) {
        return result.clone();
    }
    let mut fields = result.value();
    fields.as_object_mut().and_then(|fields| fields.remove(EXCERPT_FIELD));
    let report = fields.as_object_mut().and_then(|fields| fields.remove(OBSERVED_FIELD));
    report.map_or_else(|| result.clone(), |_| Json::of(&fields))
}

/// Whether a job runs `shell.run`.
pub fn runs_command(job: &JobView) -> bool {
    job.service.as_ref().zip(job.method.as_ref()).is_some_and(|(service, method)| is_shell(service, method))
}

/// The command of a job as it would be typed, or else its parameters. Empty if the master has not kept them.
pub fn command_text(job: &JobRecord) -> String {
    let Some(params) = &job.params else { return String::new() };
    let spec = if runs_command(&job.view) { CommandSpec::parse(params) } else { CommandSpec::default() };
    let words = Vec::from_iter(spec.command.iter().map(String::as_str));
    match Shell::from_command(&words) {
        _ if words.is_empty() => spec.line.unwrap_or_else(|| params.to_string()),
        Some((_, &[line])) => line.to_owned(),
        _ => quoted_line(&words),
    }
}

/// The last line that a command has printed on standard error, made safe for a terminal.
pub fn last_stderr_line(result: &Json) -> Option<String> {
    let (bytes, _) = stream_tail(result, Stream::Err)?;
    String::from_utf8_lossy(&bytes).lines().rfind(|line| !line.trim().is_empty()).map(|line| quote(line, 200))
}
