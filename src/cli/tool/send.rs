//! `mutirao tool send`: sends lines to a node and prints the answers.

use std::io::{self, BufRead, BufReader, Write};

use clap::Args;
use mutirao_cli_support::{CliResult, CommandError, credentials};
use mutirao_client::connection::{Connection, ConnectionError};
use mutirao_wire::text::{TextDecoder, printable};
use serde_json::Value;

use crate::cli::exit;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{OutputStyle, report_write_error};
use crate::cli::output::pretty::pretty;

/// Options of `mutirao tool send`.
#[derive(Args, Debug)]
#[command(mut_arg("connection_timeout", |arg| arg.default_value("5")))]
pub(crate) struct SendArgs {
    /// Lines to send, each a JSON object or a task name such as LOAD; read from standard input if there are none. The
    /// first argument may be HOST:PORT, the same as --to
    #[arg(value_name = "LINE")]
    lines: Vec<String>,

    #[command(flatten)]
    to: ToArgs,

    /// Keep printing lines until the peer closes the connection (for EVENTS)
    #[arg(short, long)]
    follow: bool,

    /// Print answers unchanged, even on a terminal
    #[arg(long, alias = "raw", conflicts_with = "pretty")]
    json: bool,

    /// Print answers indented, even in a pipe
    #[arg(long)]
    pretty: bool,
}

/// Format of printed answers.
#[derive(Clone, Copy)]
struct AnswerStyle {
    pretty: bool,
    terminal: bool,
    colour: bool,
}

impl AnswerStyle {
    fn apply(self, answer: &str) -> String {
        // Escape control characters before adding colours. In a pipe the text stays unchanged.
        let text = if self.terminal { printable(answer) } else { answer.to_owned() };
        if self.pretty { pretty(&text, self.colour) } else { text }
    }
}

/// Sends the lines and prints the answers. Fails if an answer is an error or missing.
pub(crate) fn run(args: &SendArgs) -> CliResult {
    let OutputStyle { terminal, colour, .. } = OutputStyle::for_stdout(false);
    let style = AnswerStyle { pretty: args.pretty || (terminal && !args.json), terminal, colour };
    let mut out = io::stdout().lock();
    let mut lines = &args.lines[..];
    let to = args.to.or_leading_address(&mut lines, false).map_err(CommandError::usage)?;
    let client = Connection::new(to.first_reachable(), to.timeout.0)
        .with_credentials(credentials::current())
        .with_any_protocol();
    let mut session = SendSession { client, style, out: &mut out };
    let outcome = if lines.is_empty() {
        session.lines(BufReader::new(TextDecoder::new(io::stdin())).lines(), args.follow)
    } else {
        session.lines(lines.iter().map(|line| Ok(line.clone())), args.follow)
    };
    match outcome {
        Ok(true) => Ok(exit::OK),
        Ok(false) => Ok(exit::FAILURE),
        Err(SendError::Output(error)) => Ok(report_write_error(&error, exit::OK)),
        Err(error @ SendError::NotJson(..)) => Err(CommandError::usage(error)),
        Err(error) => Err(error.into()),
    }
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("`{0}` is not JSON ({1}); expected an object such as {{\"TASK\":\"LOAD\"}}, or a task name such as LOAD")]
    NotJson(String, serde_json::Error),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error("standard input: {0}")]
    Input(io::Error),
    #[error("standard output: {0}")]
    Output(io::Error),
}

struct SendSession<'a> {
    client: Connection,
    style: AnswerStyle,
    out: &'a mut dyn Write,
}

impl SendSession<'_> {
    /// Sends each line and prints its answer. Returns whether all requests succeeded.
    fn lines(&mut self, lines: impl Iterator<Item = io::Result<String>>, follow: bool) -> Result<bool, SendError> {
        let mut all_ok = true;
        for line in lines {
            let line = line.map_err(SendError::Input)?;
            if line.trim().is_empty() {
                continue;
            }
            let answer = self.client.ask(&line_to_send(&line)?)?;
            all_ok &= self.print(&answer)?;
        }
        while follow && let Some(line) = self.client.next_line(None)? {
            all_ok &= self.print(&line)?;
        }
        Ok(all_ok)
    }

    fn print(&mut self, answer: &str) -> Result<bool, SendError> {
        let text = self.style.apply(answer);
        writeln!(self.out, "{text}").and_then(|()| self.out.flush()).map_err(SendError::Output)?;
        Ok(!is_error(answer))
    }
}

/// Whether an answer reports an error or is not JSON.
pub(crate) fn is_error(answer: &str) -> bool {
    serde_json::from_str::<Value>(answer).is_ok_and(|answer| answer["RESPONSE"] == "ERROR")
        || serde_json::from_str::<serde::de::IgnoredAny>(answer).is_err()
}

/// Converts typed text into a line: JSON on one line, or `{"TASK":"LOAD"}` for `LOAD` or `load`.
fn line_to_send(typed: &str) -> Result<String, SendError> {
    let typed = typed.trim();
    let json = match serde_json::from_str::<serde::de::IgnoredAny>(typed) {
        // In valid JSON, newlines only occur between tokens, so they can be replaced by spaces.
        Ok(_) => return Ok(typed.replace(['\n', '\r'], " ")),
        Err(error) => error,
    };
    let is_word = typed.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    if !is_word {
        return Err(SendError::NotJson(typed.to_owned(), json));
    }
    Ok(format!("{{\"TASK\":\"{}\"}}", typed.to_ascii_uppercase()))
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;
    use std::net::TcpStream;
    use std::time::Duration;

    use mutirao_testing::scripted::peer;
    use mutirao_wire::Address;

    use super::*;

    const RAW: AnswerStyle = AnswerStyle { pretty: false, terminal: false, colour: false };

    fn send(address: &Address, lines: &[&str], follow: bool) -> (Result<bool, SendError>, String) {
        let mut out = Vec::new();
        let client = Connection::new(address.clone(), Duration::from_secs(20));
        let lines = lines.iter().map(|line| Ok((*line).to_owned()));
        let outcome = SendSession { client, style: RAW, out: &mut out }.lines(lines, follow);
        (outcome, String::from_utf8(out).unwrap())
    }

    fn echo(mut stream: BufReader<TcpStream>) {
        let mut line = String::new();
        stream.read_line(&mut line).unwrap();
        stream.get_mut().write_all(line.as_bytes()).unwrap();
    }

    #[test]
    fn bare_words_are_tasks_and_json_goes_as_it_is() {
        let line = |typed: &str| line_to_send(typed).unwrap();
        assert_eq!(line("LOAD"), "{\"TASK\":\"LOAD\"}");
        assert_eq!(line("load"), "{\"TASK\":\"LOAD\"}");
        assert_eq!(line(" {\"TASK\": \"X\",\n \"A\": 1.50} "), "{\"TASK\": \"X\",  \"A\": 1.50}");
        assert!(matches!(line_to_send("{\"TASK\":"), Err(SendError::NotJson(..))));
        assert!(matches!(line_to_send("two words"), Err(SendError::NotJson(..))));
    }

    #[test]
    fn every_line_gets_its_answer_from_a_peer_that_closes_each_time() {
        let (outcome, out) = send(&peer(echo), &["LOAD", "", "{\"A\":1}", "HELLO"], false);
        assert!(outcome.unwrap());
        assert_eq!(out, "{\"TASK\":\"LOAD\"}\n{\"A\":1}\n{\"TASK\":\"HELLO\"}\n");
    }

    #[test]
    fn an_error_answer_is_printed_and_fails() {
        let (outcome, out) = send(&peer(echo), &["{\"TASK\":\"X\",\"RESPONSE\":\"ERROR\"}"], false);
        assert!(!outcome.unwrap());
        assert_eq!(out.lines().count(), 1);
    }

    #[test]
    fn following_prints_until_the_peer_closes() {
        let stream = |mut stream: BufReader<TcpStream>| {
            stream.read_line(&mut String::new()).unwrap();
            stream.get_mut().write_all(b"{\"SEQ\":0}\n{\"SEQ\":1}\n{\"SEQ\":2}").unwrap();
        };
        let (outcome, out) = send(&peer(stream), &["EVENTS"], true);
        assert!(outcome.unwrap());
        assert_eq!(out, "{\"SEQ\":0}\n{\"SEQ\":1}\n{\"SEQ\":2}\n");
    }

    #[test]
    fn answers_on_a_terminal_are_indented_and_escaped() {
        let terminal = AnswerStyle { pretty: true, terminal: true, colour: false };
        assert_eq!(terminal.apply("{\"A\":\"\u{9b}2J\"}"), "{\n  \"A\": \"\\u009b2J\"\n}");
        assert_eq!(terminal.apply("\x1b[2J"), "\\u001b[2J");
        assert_eq!(RAW.apply("{\"A\":1}"), "{\"A\":1}");
    }
}
