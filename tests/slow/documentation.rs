//! Runs every command in README.md and docs/ as written, unless the page names another test that covers it.
//!
//! Each page runs as one session: its commands share a directory, a home and a PATH, and ports 9101 to 9199 are
//! replaced with free ones. Nodes that the page starts keep running until its end. README.md, run_examples.txt and the
//! lessons run in sequence in one home, as a reader would try them. `mutirao up` stops the page's nodes, and starts a
//! lab with two slots on loopback.
//!
//! The output shown in a `console` block is compared with the real output. Numbers, ids and line order may differ, and
//! `...` matches anything. A `text output` block shows an excerpt of the previous command's output.
//!
//! `MUTIRAO_PAGE=docs/jobs.md` runs only that page.
//!
//! A block preceded by `<!-- tested by FILE, FILE -->` or `<!-- untested: REASON -->` is skipped. For those blocks, and
//! for commands and options in prose and tables, `tests/it/documentation.rs` only checks the names against the
//! generated pages in docs/commands.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::pages::{LESSONS, pages, pages_in, read, root};
use crate::support::ports::with_free_ports;
use crate::support::process::{TestProcess, command};
use crate::support::shell::{Example, as_piped, lines_match, parse};
use crate::support::wait::wait_within;
use crate::support::{LineClient, wait_until};

/// The minimum number of commands, so that pages that have lost theirs do not pass.
const MIN_COMMANDS: usize = 30;

/// The delay before rerunning a command that has exited without printing the expected output, which may still be in
/// transit.
const RERUN_DELAY: Duration = Duration::from_millis(200);

/// The timeout for a command from run_examples.txt. The simulator example takes seconds in a debug build.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// The lessons, in the order in which their first page lists them.
const COURSE: [&str; 11] = [
    "README",
    "peer",
    "bully",
    "voter",
    "failures",
    "sprint-1",
    "sprint-2",
    "sprint-2.1",
    "sprint-3",
    "sprint-4",
    "demo",
];

/// A stand-in for Cargo that runs this program and skips everything that would build.
const CARGO: &str = r#"#!/bin/sh
case "$1" in
    run) while [ "$1" != -- ]; do shift; done; shift; exec mutirao "$@" ;;
    test | install | bench | doc | build) exit 0 ;;
esac
echo "cargo $*: not known to the test of the documentation" >&2
exit 1
"#;

/// A command shown in the documentation.
#[derive(Debug, PartialEq, Eq)]
struct DocumentedCommand {
    line: usize,
    command: String,
    /// The expected output. `None` if the page shows none.
    prints: Option<Vec<String>>,
}

/// Extracts the commands to run from a page.
fn commands(text: &str) -> Vec<DocumentedCommand> {
    let mut found: Vec<DocumentedCommand> = Vec::new();
    let mut block = None;
    let mut left_out = false;
    for (line, text) in text.lines().enumerate().map(|(index, text)| (index + 1, text)) {
        match (block, text.trim().strip_prefix("```")) {
            (None, Some(language)) => {
                let kind = language.split(' ').next().unwrap_or_default();
                // Cargo runs the Rust blocks. A block in another language needs a comment that names its test.
                let known = ["sh", "console", "text", "toml", "yaml", "json", "rust", "transcript"].contains(&kind)
                    || (left_out && ["python", "powershell"].contains(&kind));
                assert!(known, "line {line}: a block of `{language}`; commands are in blocks of `sh` or `console`");
                block = Some(if left_out { "" } else { language });
            }
            (Some(_), Some(_)) => (block, left_out) = (None, false),
            (None, None) if !text.trim().is_empty() => left_out = is_left_out(text),
            (Some("sh"), None) if !text.trim().is_empty() && !text.starts_with('#') => {
                found.push(DocumentedCommand { line, command: text.to_owned(), prints: None });
            }
            (Some("text output"), None) if !text.trim().is_empty() => {
                let last = found.last_mut().unwrap_or_else(|| panic!("line {line}: output without a command"));
                last.prints.get_or_insert_with(|| vec!["...".to_owned()]).extend([text.to_owned(), "...".to_owned()]);
            }
            (Some("console"), None) => match (text.strip_prefix("$ "), found.last_mut()) {
                (Some(command), _) => {
                    found.push(DocumentedCommand { line, command: command.to_owned(), prints: Some(Vec::new()) });
                }
                (None, Some(DocumentedCommand { prints: Some(prints), .. })) => prints.push(text.to_owned()),
                _ => panic!("line {line}: output without a command"),
            },
            _ => {}
        }
    }
    // Trailing blank lines only separate a command from the next.
    for prints in found.iter_mut().filter_map(|shown| shown.prints.as_mut()) {
        while prints.last().is_some_and(|line| line.trim().is_empty()) {
            prints.pop();
        }
    }
    found
}

/// Whether this line names another test for the next block, or says why it has none.
fn is_left_out(line: &str) -> bool {
    line.strip_prefix("<!-- tested by ")
        .or(line.strip_prefix("<!-- untested: "))
        .and_then(|rest| rest.strip_suffix("-->"))
        .is_some_and(|why| !why.trim().is_empty())
}

/// Masks the parts of a line that vary between runs: numbers and ids become `#`, and whitespace is collapsed.
fn masked(line: &str) -> String {
    let mut masked = String::new();
    for word in line.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric()) {
        let (word, end) = match word.char_indices().next_back() {
            Some((at, letter)) if !letter.is_ascii_alphanumeric() => word.split_at(at),
            _ => (word, ""),
        };
        let is_id = word.len() >= 4 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        let varies = !word.is_empty() && (is_id || word.bytes().all(|byte| byte.is_ascii_digit()));
        masked += if varies { "#" } else { word };
        masked += end;
    }
    masked.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Sorts the lines, because some output, such as the members of a group, has no fixed order.
fn sorted(lines: &[String]) -> Vec<&String> {
    let mut lines: Vec<&String> = lines.iter().collect();
    lines.sort_unstable();
    lines
}

/// Whether a line starts with this subcommand, under either program name.
fn runs(line: &str, subcommand: &str) -> bool {
    ["node", "mutirao"].iter().any(|name| line.starts_with(&format!("{name} {subcommand}")))
}

/// Whether a command runs until it is stopped, like a node, a worker or a stream.
fn is_long_running(command: &str) -> bool {
    let words: Vec<&str> = command.split_whitespace().collect();
    let arguments = match words[..] {
        ["node" | "mutirao", ref arguments @ ..] => arguments,
        ["cargo", "run", ..] => words.split(|word| *word == "--").nth(1).unwrap_or_default(),
        ["python3", program, ..] => {
            let servers = ["/master.py", "/worker.py", "/peer.py", "/bully.py", "/voter.py"];
            return servers.iter().any(|name| program.ends_with(name));
        }
        _ => return false,
    };
    let first = arguments.first().copied().unwrap_or_default();
    let starts_node = first.starts_with("--") && !["--help", "--version"].contains(&first);
    let is = |command: &str| command.split(' ').eq(arguments.iter().copied().take(command.split(' ').count()));
    let servers = ["master", "worker", "class partner", "class supervisor", "class collector", "tool webserver"];
    starts_node
        || servers.into_iter().any(is)
        || is("value watch")
        || (is("proxy") && arguments.get(1).is_none_or(|next| next.starts_with('-')))
        || arguments.contains(&"--follow")
        || (is("class record") && arguments.contains(&"--to"))
        || (is("tool cluster") && arguments.contains(&"--nodes"))
}

/// The state of one page: its own directory, and the nodes and workers that it has started.
struct PageSession {
    directory: tempfile::TempDir,
    /// Where commands run: `directory`, until a line `cd PATH` changes it.
    current: PathBuf,
    /// The address of the node for commands that have no `--to`.
    default_address: String,
    /// Whether a lab is up. Commands then get no `NODE_TO`, so that they find its master by themselves.
    has_lab: bool,
    background: Vec<(Option<u16>, TestProcess)>,
    /// The command lines of the background processes that run_examples.txt has started.
    examples: Vec<String>,
}

impl PageSession {
    fn new(default_address: &str) -> PageSession {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let bin = directory.path().join("bin");
        fs::create_dir(&bin).expect("a new directory");
        for (name, program) in [("node", env!("CARGO_BIN_EXE_node")), ("mutirao", env!("CARGO_BIN_EXE_mutirao"))] {
            symlink(program, bin.join(name)).expect("a new link");
        }
        fs::write(bin.join("cargo"), CARGO).expect("a new file");
        fs::set_permissions(bin.join("cargo"), fs::Permissions::from_mode(0o755)).expect("it is ours");
        symlink(root().join("examples"), directory.path().join("examples")).expect("a new link");
        fs::copy(root().join("Cargo.toml"), directory.path().join("Cargo.toml")).expect("a new file");
        PageSession {
            current: directory.path().to_owned(),
            directory,
            default_address: default_address.to_owned(),
            has_lab: false,
            background: Vec::new(),
            examples: Vec::new(),
        }
    }

    fn shell(&mut self, line: &str) -> Command {
        // Remove the node variables that the user may have set.
        let clean = command::<&str>([]);
        let mut shell = Command::new("sh");
        for (name, _) in clean.get_envs().filter(|(_, value)| value.is_none()) {
            shell.env_remove(name);
        }
        let bin = self.directory.path().join("bin");
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default());
        shell.args(["-c", line]).env("PATH", path).env("HOME", self.directory.path());
        if runs(line, "up") && !self.has_lab {
            let (host, port) = self.default_address.split_once(':').expect("an address");
            shell.envs([("NODE_HOST", host), ("NODE_PORT", port), ("NODE_SLOTS", "2"), ("NODE_AUTOSTART", "false")]);
            self.has_lab = true;
        }
        if !self.has_lab {
            shell.env("NODE_TO", &self.default_address);
        }
        if runs(line, "down") {
            self.has_lab = false;
        }
        shell.env("XDG_STATE_HOME", self.directory.path().join("state")).current_dir(&self.current);
        shell
    }

    fn run(&mut self, page: &Path, shown: &DocumentedCommand) {
        let what = format!("{}:{}: `{}`", page.display(), shown.line, shown.command);
        if let Some(path) = shown.command.strip_prefix("cd ").filter(|path| !path.contains(' ')) {
            self.current.push(path);
            return assert!(self.current.is_dir(), "{what}: no such directory");
        }
        if runs(&shown.command, "up") && !self.has_lab {
            self.stop_all();
        }
        if is_long_running(&shown.command) {
            return self.start(&what, &shown.command);
        }
        let expected: Vec<String> = shown.prints.iter().flatten().map(|line| masked(&as_piped(line))).collect();
        let prints = |process: &TestProcess| {
            let printed = [process.stderr.lines(), process.stdout.lines()].concat();
            let printed: Vec<String> = printed.iter().map(|line| masked(&as_piped(line))).collect();
            expected.is_empty() || lines_match(&expected, &printed) || sorted(&expected) == sorted(&printed)
        };
        let what = format!("{what} to succeed and to print {expected:#?}");
        let mut process = TestProcess::spawn(&mut self.shell(&shown.command));
        let mut ended_at = None;
        let ends = expected.is_empty() || !lingers(&shown.command);
        wait_until(&what, || {
            let ended = process.ended();
            if (!ends || ended.is_some_and(|status| status.success())) && prints(&process) {
                return true;
            }
            // Retry the command: this test is faster than a human reader, and a group, for example, takes a moment to
            // form.
            if ended.is_some() && ended_at.get_or_insert_with(Instant::now).elapsed() > RERUN_DELAY {
                process = TestProcess::spawn(&mut self.shell(&shown.command));
                ended_at = None;
            }
            false
        });
    }

    /// Runs a command from run_examples.txt. Its output must match on the first attempt.
    fn run_example(&mut self, example: &Example) {
        let Example { command, background, expected, exit } = example;
        let what = format!("run_examples.txt: `{command}` to print {expected:#?}");
        if let Some(job) = command.strip_prefix("kill %") {
            let number: usize = job.parse().expect("kill %N");
            end(&mut self.background[number - 1].1);
            // Like a shell, reuse the highest job number once that job has exited.
            if number == self.background.len() {
                self.background.pop();
                self.examples.pop();
            }
            return;
        }
        if let Some(option) = example.watched() {
            let node = self.examples.iter().position(|line| line.contains(&option)).expect("it was started");
            return wait_until(&what, || example.appears_in(&self.background[node].1.stderr.lines()));
        }
        if *background {
            let process = TestProcess::spawn(&mut self.shell(&format!("exec env {command}")));
            let anything = ["...".to_owned()];
            let expected = [&anything[..], expected, &anything].concat();
            // A user would see that the worker has joined before typing the next command.
            let has_joined = || !command.starts_with("node worker") || process.stderr.text().contains("WORKER_JOINED");
            wait_until(&what, || lines_match(&expected, &process.stdout.lines()) && has_joined());
            self.examples.push(command.clone());
            return self.background.push((None, process));
        }
        let is_netcat = lingers(command) || command.contains("| nc ");
        // A loaded machine may need more than a second for an answer.
        let mut process = TestProcess::spawn(&mut self.shell(&command.replace("| nc -w 1 ", "| nc -w 20 ")));
        if !is_netcat {
            let status = wait_within(COMMAND_TIMEOUT, &what, || process.ended());
            assert_eq!(status.code(), Some(*exit), "`{command}`: {}", process.stderr.text());
        }
        wait_until(&what, || lines_match(expected, &[process.stdout.lines(), process.stderr.lines()].concat()));
    }

    /// Stops the background processes, newest first.
    fn stop_all(&mut self) {
        self.background.drain(..).rev().for_each(|(_, mut process)| end(&mut process));
    }

    /// Starts a command that runs until the end of the page, or until another node of the page takes its port.
    fn start(&mut self, what: &str, command: &str) {
        let port = command.split_once("--port ").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        if port.is_some() {
            self.background.retain_mut(|(taken, process)| *taken != port || stop(process));
        }
        // Use `exec`, so that stopping this process stops the node.
        let mut process = TestProcess::spawn(&mut self.shell(&format!("exec {command}")));
        wait_until(&format!("{what} to listen"), || {
            assert_eq!(process.ended(), None, "{what} ended: {}", process.stderr.text());
            port.is_none_or(|port: u16| LineClient::connect(port).is_ok())
        });
        self.background.push((port, process));
    }
}

impl Drop for PageSession {
    fn drop(&mut self) {
        if self.has_lab {
            let _ = self.shell("mutirao down").output();
        }
    }
}

/// Whether the command is a netcat that keeps running for seconds after its answer. `-w` is required, because Debian's
/// netcat would otherwise never exit.
fn lingers(command: &str) -> bool {
    assert!(!command.contains("| nc ") || command.contains(" -w "), "`{command}` needs -w");
    command.contains("| nc ") && !command.contains(" -w 1 ")
}

/// Stops a process with SIGTERM if it is still running.
fn end(process: &mut TestProcess) {
    if process.ended().is_none() {
        process.signal(rustix::process::Signal::TERM);
        process.wait();
    }
}

/// Sends Ctrl-C and waits for the process to exit. Always returns false, for use in `retain_mut`.
fn stop(process: &mut TestProcess) -> bool {
    process.signal(rustix::process::Signal::INT);
    process.wait();
    false
}

/// Runs the commands of a page with free ports, and counts them.
fn run_page(page: &Path) -> usize {
    // Add a first line to find out which free port replaces the default one.
    let text = with_free_ports(&format!("127.0.0.1:9101\n{}", read(page)));
    let (default_address, text) = text.split_once('\n').expect("it was put there");
    let mut session = PageSession::new(default_address);
    let commands = commands(text);
    for shown in &commands {
        session.run(page, shown);
    }
    commands.len()
}

#[test]
#[ignore = "needs nc and python3: .ci/run slow"]
fn every_command_runs_as_written() {
    if let Some(page) = std::env::var_os("MUTIRAO_PAGE") {
        return assert!(run_page(Path::new(&page)) > 0, "the page has no command that is run");
    }
    let is_run_in_order = |page: &Path| page.starts_with(LESSONS) || page == Path::new("README.md");
    let count: usize = pages().iter().filter(|page| !is_run_in_order(page)).map(|page| run_page(page)).sum();
    assert!(count >= MIN_COMMANDS, "the pages have {count} commands");
}

#[test]
#[ignore = "needs nc and python3: .ci/run slow"]
fn the_readme_the_examples_and_the_lessons_run_in_order_in_one_home() {
    assert_eq!(pages_in(Path::new(LESSONS)).len(), COURSE.len(), "a lesson is missing in COURSE");
    let mut files = vec![PathBuf::from("README.md"), PathBuf::from("run_examples.txt")];
    files.extend(COURSE.map(|lesson| Path::new(LESSONS).join(format!("{lesson}.md"))));
    // Map each port to the same free port in all files, because a master's state directory is keyed by its port.
    let texts: Vec<String> = files.iter().map(|file| read(file)).collect();
    let texts = with_free_ports(&format!("127.0.0.1:9101\0{}", texts.join("\0")));
    let (default_address, texts) = texts.split_once('\0').expect("it was put there");
    let mut session = PageSession::new(default_address);
    for (file, text) in files.iter().zip(texts.split('\0')) {
        if file.ends_with("run_examples.txt") {
            parse(text).iter().for_each(|example| session.run_example(example));
        } else {
            let commands = commands(text);
            assert!(!commands.is_empty(), "{} has no commands", file.display());
            commands.iter().for_each(|shown| session.run(file, shown));
        }
        session.stop_all();
    }
}

#[test]
fn commands_are_extracted_and_numbers_are_masked() {
    let page = "```sh\n# only a comment\nnode demo\n```\n\n<!-- untested: needs two machines -->\n```sh\nnode x\n```\ntext\n\
                ```console\n$ node job ls\nQUEUED  1\n\n$ node y\n```\n";
    let shown = |line, command: &str, prints: Option<&[&str]>| DocumentedCommand {
        line,
        command: command.to_owned(),
        prints: prints.map(|lines| lines.iter().map(|line| (*line).to_owned()).collect()),
    };
    let expected =
        [shown(3, "node demo", None), shown(12, "node job ls", Some(&["QUEUED  1"])), shown(15, "node y", Some(&[]))];
    assert_eq!(commands(page), expected);
    assert_eq!(masked("job 3fa9c1d2-1-0 of  alpha2"), "job #-#-# of alpha2");
    assert_ne!(masked("OK 5"), masked("NOK 5"));
    assert!(
        is_long_running("node --port 1") && is_long_running("node worker") && is_long_running("cargo run -- --port 1")
    );
    assert!(
        !is_long_running("node job ls --to a:1")
            && !is_long_running("cargo run -- demo")
            && !is_long_running("echo --follow")
    );
}
