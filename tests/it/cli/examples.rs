//! Runs every command in run_examples.txt as written, except for program paths and ports. Netcat is emulated here;
//! `tests/slow/documentation.rs` uses the real one.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::client::LineRead;
use crate::support::ports::with_free_ports;
use crate::support::process::{PROGRAM, TestProcess, command};
use crate::support::shell::{Example, lines_match, netcat, parse, words};
use crate::support::transcript::escapes;
use crate::support::wait::wait_within;
use crate::support::{DEADLINE, LineClient, wait_until};

const EXAMPLES: &str = include_str!("../../../run_examples.txt");

/// The minimum number of commands, so that an accidentally emptied file does not pass.
const MIN_COMMANDS: usize = 15;

/// The timeout for one command. The simulator example takes seconds in a debug build, and shares the CPU with other
/// tests.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// The first words of an example that runs this program through Cargo.
const CARGO_RUN: [&str; 3] = ["cargo", "run", "--"];

/// The state shared by the examples: their state directory, and the background processes by job number.
struct ExampleSession {
    state: tempfile::TempDir,
    background: Vec<(String, TestProcess)>,
}

impl ExampleSession {
    fn run(&mut self, example: &Example) {
        if let Some(option) = example.watched() {
            let (_, node) = self.background.iter().find(|(line, _)| line.contains(&option)).expect("it was started");
            return wait_until(&example.expected[0], || example.appears_in(&node.stderr.lines()));
        }
        if let Some((bytes, port)) = netcat(&example.command) {
            return emulate_netcat(example, &bytes, port);
        }
        let words = words(&example.command);
        if let ["kill", job] = words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            return self.end(job);
        }
        let mut process = match &words[..] {
            [printf, text, pipe, words @ ..] if printf == "printf" && pipe == "|" => {
                let input = self.state.path().join("input");
                fs::write(&input, escapes(text)).expect("a new file");
                TestProcess::spawn_reading(&mut self.command(words), fs::File::open(input).expect("it is there").into())
            }
            words => TestProcess::spawn(&mut self.command(words)),
        };
        if example.background {
            let what = format!("`{}` to print {:#?}", example.command, example.expected);
            wait_until(&what, || {
                if let Some(status) = process.ended() {
                    panic!("`{}` ended ({status}): {}", example.command, process.stderr.text());
                }
                // A user would see that the worker has joined before typing the next command.
                let joined =
                    words.get(1).is_none_or(|word| word != "worker") || process.stderr.text().contains("WORKER_JOINED");
                let printed = process.stdout.lines();
                joined && (0..=printed.len()).any(|from| begins_with(&example.expected, &printed[from..]))
            });
            self.background.push((example.command.clone(), process));
            return;
        }
        wait_within(COMMAND_TIMEOUT, &format!("`{}` to end", example.command), || process.ended());
        let (status, _) = process.wait();
        assert_eq!(status.code(), Some(example.exit), "`{}`: {}", example.command, process.stderr.text());
        wait_until(&format!("`{}` to print {:#?}", example.command, example.expected), || {
            let printed = [process.stdout.lines(), process.stderr.lines()].concat();
            lines_match(&example.expected, &printed) || example.expected.is_empty()
        });
    }

    /// Implements `kill %N`: sends SIGTERM to the N-th background process, and waits for it to exit.
    fn end(&mut self, job: &str) {
        let number: usize = job.strip_prefix('%').and_then(|number| number.parse().ok()).expect("kill %N");
        let process = &mut self.background[number - 1].1;
        #[cfg(unix)]
        process.signal(rustix::process::Signal::TERM);
        #[cfg(not(unix))]
        process.kill();
        process.wait();
        // Like a shell, reuse the highest job number once that job has exited.
        if number == self.background.len() {
            self.background.pop();
        }
    }

    /// Builds a command from an example's words: optional `NODE_*` variables, followed by `node`, `mutirao` or
    /// `cargo run --`.
    fn command(&self, words: &[String]) -> Command {
        let is_variable = |word: &String| word.split_once('=').is_some_and(|(name, _)| name.starts_with("NODE_"));
        let start = words.iter().position(|word| !is_variable(word)).expect("a command has a program");
        let (variables, words) = words.split_at(start);
        let args = match words {
            [program, args @ ..] if program == "node" || program == "mutirao" => args,
            words if words.iter().zip(CARGO_RUN).filter(|(word, run)| word == run).count() == 3 => &words[3..],
            _ => panic!("run_examples.txt: the harness does not know how to run {words:?}"),
        };
        let mut command = command(args);
        if args.first().is_some_and(|first| first == "up") {
            command.env("NODE_HOST", "127.0.0.1");
        }
        command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
        command.env("XDG_STATE_HOME", self.state.path()).env("HOME", self.state.path());
        command.env("LOCALAPPDATA", self.state.path()).current_dir(Path::new(env!("CARGO_MANIFEST_DIR")));
        command
    }
}

/// Whether the output starts with the expected lines.
fn begins_with(expected: &[String], printed: &[String]) -> bool {
    (0..=printed.len()).any(|end| lines_match(expected, &printed[..end]))
}

/// Emulates netcat: sends the bytes, half-closes the connection, and checks the answer.
fn emulate_netcat(example: &Example, bytes: &[u8], port: u16) {
    let mut client = LineClient::connect(port).unwrap_or_else(|error| panic!("`{}`: {error}", example.command));
    client.send(bytes).unwrap();
    client.finish();
    let started = Instant::now();
    let mut printed = Vec::new();
    while !lines_match(&example.expected, &printed) {
        assert!(started.elapsed() < DEADLINE, "`{}` prints {printed:#?}", example.command);
        match client.line_within(DEADLINE) {
            LineRead::Text(line) => printed.push(line),
            end => {
                panic!("`{}` prints {printed:#?} and then {end:?}; expected {:#?}", example.command, example.expected)
            }
        }
    }
}

#[test]
fn every_command_prints_what_the_file_says() {
    assert!(Path::new(PROGRAM).exists());
    let examples = parse(&with_free_ports(EXAMPLES));
    assert!(examples.len() >= MIN_COMMANDS, "run_examples.txt has {} commands", examples.len());
    let state = tempfile::tempdir().expect("a temporary directory");
    let mut session = ExampleSession { state, background: Vec::new() };
    for example in &examples {
        session.run(example);
    }
}

#[test]
fn ports_are_replaced_everywhere_alike_and_nothing_else_is() {
    let text = with_free_ports("--port 9101 --peer 127.0.0.1:9102 :9101 1691 9.9101 91 919191");
    let words: Vec<&str> = text.split_whitespace().collect();
    assert_ne!(words[1], "9101");
    assert_eq!(words[4], format!(":{}", words[1]));
    assert_ne!(words[3], format!("127.0.0.1:{}", words[1]));
    assert_eq!(words[5..], ["1691", "9.9101", "91", "919191"]);
}
