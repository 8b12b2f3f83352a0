//! Every command in README.md and docs/ is run as written, or names the test that runs it.
//!
//! A page is one session: its commands share a directory, a home and a PATH, and ports 9101 to 9199 are replaced by
//! free ones. Nodes and workers that the page starts run until its end. README.md, run_examples.txt and the lessons
//! follow each other in one home, as a reader would try them. `node up` stops the page's nodes, and starts a lab with
//! two slots on loopback.
//!
//! What a block of `console` shows is compared with what is printed. Numbers, ids and the order of lines may differ,
//! and `...` stands for anything. A block of `text output` shows some lines of what the command before it prints.
//!
//! `MUTIRAO_PAGE=docs/jobs.md` runs only that page.
//!
//! A block below a line `<!-- tested by FILE, FILE -->` or `<!-- untested: REASON -->` is left out. Of its commands, and
//! of commands and options within sentences and tables, `tests/it/documentation.rs` checks only the names, against
//! docs/commands.md, which the program writes.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::pages::{LESSONS, pages, pages_in, read, root};
use crate::support::ports::with_free_ports;
use crate::support::process::{Process, command};
use crate::support::shell::{Example, lines_match, parse};
use crate::support::wait::wait_within;
use crate::support::{Client, wait_until};

/// Pages that lost their commands must not pass.
const AT_LEAST: usize = 30;

/// How long after its end a command that did not print what the page shows is run again. Its output may still be on the
/// way.
const AGAIN: Duration = Duration::from_millis(200);

/// The limit for a command of run_examples.txt. The simulation computes for seconds without optimisation.
const ENDS_WITHIN: Duration = Duration::from_secs(120);

/// The lessons, in the order in which their first page lists them.
const COURSE: [&str; 10] =
    ["README", "sprint-1", "sprint-2", "sprint-2.1", "sprint-3", "sprint-4", "peer", "voter", "failures", "demo"];

/// Takes the place of Cargo: runs this program, and leaves out what would build anything.
const CARGO: &str = r#"#!/bin/sh
case "$1" in
    run) while [ "$1" != -- ]; do shift; done; shift; exec mutirao "$@" ;;
    test | install | bench | doc | build) exit 0 ;;
esac
echo "cargo $*: not known to the test of the documentation" >&2
exit 1
"#;

/// A command of a page.
#[derive(Debug, PartialEq, Eq)]
struct Shown {
    line: usize,
    command: String,
    /// What it prints; `None` where the page does not say.
    prints: Option<Vec<String>>,
}

/// The commands of a page that are to be run.
fn commands(text: &str) -> Vec<Shown> {
    let mut found: Vec<Shown> = Vec::new();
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
                found.push(Shown { line, command: text.to_owned(), prints: None });
            }
            (Some("text output"), None) if !text.trim().is_empty() => {
                let last = found.last_mut().unwrap_or_else(|| panic!("line {line}: output without a command"));
                last.prints.get_or_insert_with(|| vec!["...".to_owned()]).extend([text.to_owned(), "...".to_owned()]);
            }
            (Some("console"), None) => match (text.strip_prefix("$ "), found.last_mut()) {
                (Some(command), _) => {
                    found.push(Shown { line, command: command.to_owned(), prints: Some(Vec::new()) });
                }
                (None, Some(Shown { prints: Some(prints), .. })) => prints.push(text.to_owned()),
                _ => panic!("line {line}: output without a command"),
            },
            _ => {}
        }
    }
    // Blank lines part a command from the next.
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

/// The text without what differs from run to run: numbers and ids become `#`, and blanks one blank.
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

/// The lines in the order of the alphabet: members of a group, say, are listed in the order in which they came.
fn sorted(lines: &[String]) -> Vec<&String> {
    let mut lines: Vec<&String> = lines.iter().collect();
    lines.sort_unstable();
    lines
}

/// Whether a command goes on until somebody ends it: a node, a worker, a stream.
fn goes_on(command: &str) -> bool {
    let words: Vec<&str> = command.split_whitespace().collect();
    let arguments = match words[..] {
        ["node" | "mutirao", ref arguments @ ..] => arguments,
        ["cargo", "run", ..] => words.split(|word| *word == "--").nth(1).unwrap_or_default(),
        ["python3", program, ..] => {
            return ["/master.py", "/worker.py", "/peer.py", "/voter.py"].iter().any(|name| program.ends_with(name));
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

/// What runs on a page: a directory of its own, and the nodes and workers that the page has started.
struct Session {
    directory: tempfile::TempDir,
    /// Where commands look for a node that are not told where.
    usual: String,
    /// Whether a lab is up. Commands then get no `NODE_TO`, so that they find its master by themselves.
    has_lab: bool,
    background: Vec<(Option<u16>, Process)>,
    /// The commands of those that run_examples.txt has started.
    examples: Vec<String>,
}

impl Session {
    fn new(usual: &str) -> Session {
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
        Session { directory, usual: usual.to_owned(), has_lab: false, background: Vec::new(), examples: Vec::new() }
    }

    fn shell(&mut self, line: &str) -> Command {
        // Without the variables that a user may have set for nodes.
        let clean = command::<&str>([]);
        let mut shell = Command::new("sh");
        for (name, _) in clean.get_envs().filter(|(_, value)| value.is_none()) {
            shell.env_remove(name);
        }
        let bin = self.directory.path().join("bin");
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default());
        shell.args(["-c", line]).env("PATH", path).env("HOME", self.directory.path());
        if line.starts_with("node up") && !self.has_lab {
            let (host, port) = self.usual.split_once(':').expect("an address");
            shell.envs([("NODE_HOST", host), ("NODE_PORT", port), ("NODE_SLOTS", "2"), ("NODE_AUTOSTART", "false")]);
            self.has_lab = true;
        }
        if !self.has_lab {
            shell.env("NODE_TO", &self.usual);
        }
        if line.starts_with("node down") {
            self.has_lab = false;
        }
        shell.env("XDG_STATE_HOME", self.directory.path().join("state")).current_dir(self.directory.path());
        shell
    }

    fn run(&mut self, page: &Path, shown: &Shown) {
        let what = format!("{}:{}: `{}`", page.display(), shown.line, shown.command);
        if shown.command.starts_with("node up") && !self.has_lab {
            self.stop_all();
        }
        if goes_on(&shown.command) {
            return self.start(&what, &shown.command);
        }
        let expected: Vec<String> = shown.prints.iter().flatten().map(|line| masked(line)).collect();
        let prints = |process: &Process| {
            let printed = [process.stderr.lines(), process.stdout.lines()].concat();
            let printed: Vec<String> = printed.iter().map(|line| masked(line)).collect();
            expected.is_empty() || lines_match(&expected, &printed) || sorted(&expected) == sorted(&printed)
        };
        let what = format!("{what} to succeed and to print {expected:#?}");
        let mut process = Process::spawn(&mut self.shell(&shown.command));
        let mut ended_at = None;
        let ends = expected.is_empty() || !lingers(&shown.command);
        wait_until(&what, || {
            let ended = process.ended();
            if (!ends || ended.is_some_and(|status| status.success())) && prints(&process) {
                return true;
            }
            // Readers are slower than this test: a group, say, takes a moment to form. So the command is run again.
            if ended.is_some() && ended_at.get_or_insert_with(Instant::now).elapsed() > AGAIN {
                process = Process::spawn(&mut self.shell(&shown.command));
                ended_at = None;
            }
            false
        });
    }

    /// Runs a command of run_examples.txt. It must print what the file says at the first attempt.
    fn run_example(&mut self, example: &Example) {
        let Example { command, background, expected, exit } = example;
        let what = format!("run_examples.txt: `{command}` to print {expected:#?}");
        if let Some(job) = command.strip_prefix("kill %") {
            let number: usize = job.parse().expect("kill %N");
            end(&mut self.background[number - 1].1);
            // A shell gives the number of its last job to the next one.
            if number == self.background.len() {
                self.background.pop();
                self.examples.pop();
            }
            return;
        }
        if let Some(option) = example.watched() {
            let node = self.examples.iter().position(|line| line.contains(&option)).expect("it was started");
            return wait_until(&what, || example.is_among(&self.background[node].1.stderr.lines()));
        }
        if *background {
            let process = Process::spawn(&mut self.shell(&format!("exec env {command}")));
            let anything = ["...".to_owned()];
            let expected = [&anything[..], expected, &anything].concat();
            // Whoever types the next command sees the worker's line before.
            let has_joined = || !command.starts_with("node worker") || process.stderr.text().contains("WORKER_JOINED");
            wait_until(&what, || lines_match(&expected, &process.stdout.lines()) && has_joined());
            self.examples.push(command.clone());
            return self.background.push((None, process));
        }
        let is_netcat = lingers(command) || command.contains("| nc ");
        // A loaded machine may need more than a second for an answer.
        let mut process = Process::spawn(&mut self.shell(&command.replace("| nc -w 1 ", "| nc -w 20 ")));
        if !is_netcat {
            let status = wait_within(ENDS_WITHIN, &what, || process.ended());
            assert_eq!(status.code(), Some(*exit), "`{command}`: {}", process.stderr.text());
        }
        wait_until(&what, || lines_match(expected, &[process.stdout.lines(), process.stderr.lines()].concat()));
    }

    /// Ends what runs in the background, the newest first.
    fn stop_all(&mut self) {
        self.background.drain(..).rev().for_each(|(_, mut process)| end(&mut process));
    }

    /// Starts what runs until the end of the page, or until another node of the page takes its port.
    fn start(&mut self, what: &str, command: &str) {
        let port = command.split_once("--port ").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        if port.is_some() {
            self.background.retain_mut(|(taken, process)| *taken != port || stop(process));
        }
        // `exec`, so that the end of the shell is that of the node.
        let mut process = Process::spawn(&mut self.shell(&format!("exec {command}")));
        wait_until(&format!("{what} to listen"), || {
            assert_eq!(process.ended(), None, "{what} ended: {}", process.stderr.text());
            port.is_none_or(|port: u16| Client::connect(port).is_ok())
        });
        self.background.push((port, process));
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.has_lab {
            let _ = self.shell("node down").output();
        }
    }
}

/// Whether a command is a netcat that stays for seconds after its answer. Without `-w`, that of Debian would never end.
fn lingers(command: &str) -> bool {
    assert!(!command.contains("| nc ") || command.contains(" -w "), "`{command}` needs -w");
    command.contains("| nc ") && !command.contains(" -w 1 ")
}

/// Ends a process in an orderly way, if it still runs.
fn end(process: &mut Process) {
    if process.ended().is_none() {
        process.signal(rustix::process::Signal::TERM);
        process.wait();
    }
}

/// Ctrl-C, and the end of the process. Says that nothing is left of it.
fn stop(process: &mut Process) -> bool {
    process.signal(rustix::process::Signal::INT);
    process.wait();
    false
}

/// Runs the commands of a page with free ports, and counts them.
fn run_page(page: &Path) -> usize {
    // The added first line shows what has become of the usual port.
    let text = with_free_ports(&format!("127.0.0.1:9101\n{}", read(page)));
    let (usual, text) = text.split_once('\n').expect("it was put there");
    let mut session = Session::new(usual);
    let commands = commands(text);
    for shown in &commands {
        session.run(page, shown);
    }
    commands.len()
}

#[test]
#[ignore = "needs nc and python3"]
fn every_command_runs_as_written() {
    if let Some(page) = std::env::var_os("MUTIRAO_PAGE") {
        return assert!(run_page(Path::new(&page)) > 0, "the page has no command that is run");
    }
    let is_run_in_order = |page: &Path| page.starts_with(LESSONS) || page == Path::new("README.md");
    let count: usize = pages().iter().filter(|page| !is_run_in_order(page)).map(|page| run_page(page)).sum();
    assert!(count >= AT_LEAST, "the pages have {count} commands");
}

#[test]
#[ignore = "needs nc and python3"]
fn the_readme_the_examples_and_the_lessons_run_in_order_in_one_home() {
    assert_eq!(pages_in(Path::new(LESSONS)).len(), COURSE.len(), "a lesson is missing in COURSE");
    let mut files = vec![PathBuf::from("README.md"), PathBuf::from("run_examples.txt")];
    files.extend(COURSE.map(|lesson| Path::new(LESSONS).join(format!("{lesson}.md"))));
    // A port must become the same one in all files, because a master finds its state by it.
    let texts: Vec<String> = files.iter().map(|file| read(file)).collect();
    let texts = with_free_ports(&format!("127.0.0.1:9101\0{}", texts.join("\0")));
    let (usual, texts) = texts.split_once('\0').expect("it was put there");
    let mut session = Session::new(usual);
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
fn commands_are_found_and_numbers_do_not_count() {
    let page = "```sh\n# only a comment\nnode demo\n```\n\n<!-- untested: needs two machines -->\n```sh\nnode x\n```\ntext\n\
                ```console\n$ node jobs\nQUEUED  1\n\n$ node y\n```\n";
    let shown = |line, command: &str, prints: Option<&[&str]>| Shown {
        line,
        command: command.to_owned(),
        prints: prints.map(|lines| lines.iter().map(|line| (*line).to_owned()).collect()),
    };
    let expected =
        [shown(3, "node demo", None), shown(12, "node jobs", Some(&["QUEUED  1"])), shown(15, "node y", Some(&[]))];
    assert_eq!(commands(page), expected);
    assert_eq!(masked("job 3fa9c1d2-1-0 of  alpha2"), "job #-#-# of alpha2");
    assert_ne!(masked("OK 5"), masked("NOK 5"));
    assert!(goes_on("node --port 1") && goes_on("node worker") && goes_on("cargo run -- --port 1"));
    assert!(!goes_on("node jobs --to a:1") && !goes_on("cargo run -- demo") && !goes_on("echo --follow"));
}
