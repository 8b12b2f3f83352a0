//! Runs the steps of a story, and writes the story again with what they printed.
//!
//! Each person has a new account, and types in its directory `work`. All machines appear to lack Landlock and to have only
//! a few programs, so that the real one makes no difference. A malformed story panics, and so does a step that exceeds its deadline.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use rustix::process::Signal;

use super::masks::Masks;
use crate::support::account::{Account, SCRIPT_DEADLINE};
use crate::support::process::TestProcess;
use crate::support::wait::wait_within;

/// The names, in a home directory, of the files that get the output of a command.
const FOREGROUND: [&str; 2] = ["out", "err"];
const BACKGROUND: [&str; 2] = ["background.out", "background.err"];

/// The programs that stories can use. Others, such as `nvidia-smi` and `sbatch`, would change what a node reports.
const PROGRAMS: &str = "cat chmod cp echo find grep head ls mkdir printenv seq sh sleep sort tail touch tr true";

struct Person {
    /// Comes before the account, so that the command is killed before its directory is deleted.
    background: Option<TestProcess>,
    account: Account,
    /// The shell commands that precede each step.
    profile: String,
}

impl Person {
    fn new(name: &str, masks: &mut Masks) -> Person {
        let account = Account::new();
        symlink(env!("CARGO_BIN_EXE_mutirao"), account.path("bin/mutirao")).unwrap();
        for program in PROGRAMS.split(' ') {
            let found = ["/usr/bin", "/bin"].iter().map(|dir| Path::new(dir).join(program)).find(|path| path.exists());
            symlink(found.unwrap_or_else(|| panic!("{program} is missing")), account.path("bin").join(program))
                .unwrap();
        }
        fs::create_dir(account.path("work")).unwrap();
        masks.add_home(account.path("work").parent().unwrap(), name);
        let profile = format!("set +e; umask 022; cd work; export USER={name} PATH=$HOME/bin MUTIRAO_LANDLOCK_ABI=0");
        Person { background: None, account, profile }
    }

    fn start(&self, command: &str, [out, err]: [&str; 2]) -> TestProcess {
        // Conditions must not find the output of an earlier command.
        [out, err].iter().for_each(|name| fs::write(self.account.path(name), "").unwrap());
        TestProcess::spawn(&mut self.account.shell(&format!("exec >{out} 2>{err}; {}\n{command}", self.profile)))
    }

    /// Waits for a command to end, and returns its part of the transcript.
    fn finish(&self, step: &str, mut process: TestProcess, files: [&str; 2], masks: &mut Masks) -> String {
        let status = wait_within(SCRIPT_DEADLINE, step, || process.ended());
        let mut transcript = String::new();
        for (mark, name) in ["|", "!"].into_iter().zip(files) {
            let text = masks.hide(&String::from_utf8_lossy(&fs::read(self.account.path(name)).unwrap()));
            for line in text.split_inclusive('\n') {
                transcript += format!("{mark} {line}").trim_end();
                transcript += if line.ends_with('\n') { "\n" } else { "\n[no newline]\n" };
            }
        }
        match status.code() {
            Some(0) => transcript,
            Some(code) => format!("{transcript}[exit {code}]\n"),
            None => format!("{transcript}[signal {}]\n", status.signal().unwrap()),
        }
    }
}

/// Returns `story` with the output that its commands print now.
pub(super) fn tell(story: &str) -> String {
    let mut masks = Masks::read();
    let mut people = BTreeMap::new();
    let mut told = String::new();
    for line in story.lines().filter(|line| !line.starts_with(['|', '!', '['])) {
        told += &format!("{line}\n");
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (prompt, command) = line.split_once(' ').unwrap_or_else(|| panic!("`{line}` is not a step"));
        let (name, kind) = prompt.split_at(prompt.len() - 1);
        let person = people.entry(name).or_insert_with(|| Person::new(name, &mut masks));
        let command = masks.reveal(command).unwrap_or_else(|name| panic!("nothing has printed {name}:\n{told}"));
        match (kind, command.as_str()) {
            ("?", condition) => person.account.until(&format!("{}\n{condition}", person.profile)),
            ("$", "^C" | "fg") => {
                let process = person.background.take().expect("a command runs in the background");
                if command == "^C" {
                    process.signal(Signal::INT);
                }
                told += &person.finish(line, process, BACKGROUND, &mut masks);
            }
            ("$", command) => match command.strip_suffix(" &") {
                Some(command) => person.background = Some(person.start(&format!("exec {command}"), BACKGROUND)),
                None => told += &person.finish(line, person.start(command, FOREGROUND), FOREGROUND, &mut masks),
            },
            _ => panic!("`{line}` is not a step"),
        }
    }
    told
}
