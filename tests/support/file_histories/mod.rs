//! Random histories of a project: `mutirao each` commands that merge or save files, edits by the user, Ctrl-C and
//! `kill -9`. A seed chooses them. These invariants are checked after each run:
//!
//! 1. An undo restores every file to its state before the run, and a redo to its state after the run.
//! 2. A run either has the same effect as a shell loop on the same file system, or fails with a message. This also
//!    holds for a run that was interrupted and repeated.
//! 3. After a partly failed run and a repair of its script or settings, the files are those of a loop with the repaired
//!    ones, or the run says that some are outdated. The repeated run may be killed, and collected later.
//!
//! [`scenes`] has the histories that also go through `submit` and Python.

pub(crate) mod entrances;
pub(crate) mod scenes;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mutirao_state_machine::rng::Rng;
use rustix::process::{Pid, Signal, kill_process};

use super::farm::{TestMaster, worker};
use super::process::{command, succeeds};
use super::wait_for;

const STEPS: u64 = 6;

/// The commands that jobs run. `{}` is a file at the top of the project, and `TAG` is new in each run.
const COMMANDS: [&str; 16] = [
    "echo TAG >> {}",
    "sed s/^/TAG/ {} > {}.new && mv {}.new {}",
    "mv {} {}.TAG",
    "mv {} $(echo {} | tr a-zA-Z A-Za-z)",
    "cat {} {} > {}.TAG && rm {}",
    "echo TAG {} > {}.out",
    "mkdir -p tree/{} && for n in 1 2 3 4 5 6 7 8; do echo TAG $n > tree/{}/$n; done && echo TAG >> {}",
    "rm -rf tree/{} && echo TAG >> {}",
    "mv {} {}.tmp && mkdir {} && mv {}.tmp {}/inner",
    "chmod 700 {} && echo TAG > {}.out",
    "test ! -d tree/{} || { rm -r tree/{} && mv {} tree/{}; }",
    "mkdir -p tree && rm -rf tree/{} && mkdir tree/{} && cp {} tree/{}/TAG",
    "cat {} >> log && rm {}",
    "echo TAG >> {} && grep -q edit {}",
    "echo TAG {} > common && echo TAG >> {}",
    "echo TAG > common && rm {}",
];

/// The files that several jobs write or read.
const NOT_INPUTS: [&str; 4] = ["log", "common", "job.sh", "settings"];

/// What a script does, with its input in `$1`, and a value from its settings in `$TAG`.
const SCRIPTS: [&str; 6] = [
    "echo $TAG >> $1",
    "echo $TAG > results/$1",
    "echo $TAG >> results/$1",
    "echo $TAG >> new/$1",
    "test -e new/$1 || echo $TAG > new/$1",
    "mv results/$1 new/$1 && echo $TAG >> new/$1",
];

/// The permissions and the content of each file. Directories have neither.
type ProjectSnapshot = BTreeMap<PathBuf, Option<(u32, String)>>;

struct ProjectHistory<'a> {
    rng: Rng,
    project: PathBuf,
    state: tempfile::TempDir,
    master: &'a TestMaster,
    /// Whether the last run of the script was interrupted, and only collected afterwards. It can then still be resumed.
    is_script_resumable: bool,
}

/// Runs a history for each seed, or only for `MUTIRAO_SIM_SEED`, in a new directory below `parent`.
pub(crate) fn check(parent: &Path, seeds: RangeInclusive<u64>) {
    for_each_history(parent, seeds, |_, mut history| {
        for step in 0..STEPS {
            history.edit(step);
            history.run(step);
            if step % 2 == 1 {
                history.repair(step);
            }
        }
    });
}

fn for_each_history(parent: &Path, seeds: RangeInclusive<u64>, play: impl Fn(u64, ProjectHistory)) {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "2"]);
    let only = std::env::var("MUTIRAO_SIM_SEED").ok().map(|seed| seed.parse().unwrap());
    for seed in only.map_or(seeds, |seed| seed..=seed) {
        println!("MUTIRAO_SIM_SEED={seed}");
        let project = parent.join(seed.to_string());
        fs::create_dir(&project).unwrap();
        let state = tempfile::tempdir().unwrap();
        play(seed, ProjectHistory { rng: Rng::new(seed), project, state, master: &master, is_script_resumable: false });
    }
}

impl ProjectHistory<'_> {
    fn node(&self, words: &[&str]) -> Command {
        let mut node = command(words);
        node.current_dir(&self.project).env("XDG_STATE_HOME", self.state.path()).env("NODE_TO", self.master.address());
        node
    }

    fn files(&self) -> Vec<String> {
        let all = snapshot(&self.project).into_iter().filter(|(path, file)| file.is_some() && path.iter().count() == 1);
        all.map(|(path, _)| path.display().to_string()).filter(|name| !NOT_INPUTS.contains(&name.as_str())).collect()
    }

    /// Simulates the user editing one file, and adding new ones if few are left.
    fn edit(&mut self, step: u64) {
        for number in self.files().len()..3 {
            fs::write(self.project.join(format!("f{step}{number}.Txt")), format!("new {step} {number}\n")).unwrap();
        }
        let files = self.files();
        let name = &files[self.rng.below(files.len() as u64) as usize];
        fs::write(self.project.join(name), format!("edit {step}\n")).unwrap();
    }

    fn run(&mut self, step: u64) {
        let choice = self.rng.below(COMMANDS.len() as u64) as usize;
        let batch = format!("t{step}");
        let line = COMMANDS[choice].replace("TAG", &batch);
        let mut inputs = self.files();
        // One job must not read what another one writes.
        inputs.retain(|name| !name.ends_with(".out"));
        inputs.truncate(3);
        let mut words = vec!["each", "-k", "--batch", &batch];
        words.extend(match self.rng.below(3) {
            0 if choice < 2 => &["--input", "{}", "--output", "{}"][..],
            1 => &["--input", ".", "--output", ".", "--update"],
            _ => &["--input", ".", "--output", "."],
        });
        words.extend([&line, ":::"].into_iter().chain(inputs.iter().map(String::as_str)));
        if inputs.is_empty() {
            return;
        }
        let before = snapshot(&self.project);
        let expected = self.after_loop(&line, &inputs);
        let signal = [None, Some(Signal::INT), Some(Signal::KILL), Some(Signal::KILL)][self.rng.below(4) as usize];
        println!("{words:?} {signal:?}");
        let mut stderr = self.interrupt(&words, signal);
        if !has_summary(&stderr) && self.rng.below(4) > 0 {
            stderr = self.interrupt(&words, None);
            assert!(has_summary(&stderr), "{stderr}");
        }
        let after = snapshot(&self.project);
        if has_summary(&stderr) && (expected.is_none() || !stderr.contains("error: ")) {
            let has_failed = stderr.contains("error: ") || !stderr.contains(" 0 failed");
            assert!(
                expected.as_ref().map_or(has_failed, |files| *files == after),
                "{stderr}\n{expected:#?}\n{after:#?}"
            );
        }
        // A merge conflict is only acceptable if the jobs write to the same file.
        assert!(!stderr.contains("error: ") || line.contains("log") || line.contains("common"), "{stderr}");
        if before != after {
            // Undo two runs, because a command that was killed before its first change may still count as one.
            succeeds(&mut self.node(&["batch", "undo", &batch, "--runs", "2"]));
            assert_eq!(snapshot(&self.project), before, "after the undo");
            succeeds(&mut self.node(&["batch", "undo", &batch, "--runs", "2", "--redo"]));
            assert_eq!(snapshot(&self.project), after, "after the redo");
        }
    }

    /// Runs a script that fails for one input, repairs it, and finishes the work in one of the ways that a user might.
    fn repair(&mut self, step: u64) {
        self.edit(step);
        let mut inputs = self.files();
        inputs.truncate(3);
        let project = self.project.clone();
        let write = |name: &str, text: &str| fs::write(project.join(name), format!("{text}\n")).unwrap();
        for dir in ["new", "results"].map(|name| project.join(name)) {
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir(dir).unwrap();
        }
        inputs.iter().for_each(|input| write(&format!("results/{input}"), "last week"));
        let action = SCRIPTS[self.rng.below(SCRIPTS.len() as u64) as usize];
        let script = format!(". ./settings; test $1 != $BAD || exit 3; {action}");
        let settings = format!("TAG=old{step} BAD={}", inputs[self.rng.below(3) as usize]);
        let (repaired, text) = match self.rng.below(2) {
            0 => ("settings", format!("TAG=new{step} BAD=none")),
            _ => ("job.sh", format!("TAG=new{step}; {action}")),
        };
        let write_first_version =
            || [("job.sh", &script), ("settings", &settings)].map(|(name, text)| write(name, text));
        write_first_version();
        write(repaired, &text);
        let expected = self.after_loop("sh job.sh {}", &inputs).unwrap();
        write_first_version();

        let batch = format!("r{step}");
        let mut words = vec!["each", "--batch", &batch, "--input", ".", "--output", "."];
        let is_update = self.rng.below(3) == 0;
        words.extend(is_update.then_some("--update"));
        words.extend(["sh job.sh {}", ":::"].into_iter().chain(inputs.iter().map(String::as_str)));
        let signals = [None, None, Some(Signal::INT), Some(Signal::KILL)];
        let [first, second] = [(); 2].map(|()| signals[self.rng.below(4) as usize]);
        // The same command would resume that run, or be refused because its files have changed since.
        let again = std::mem::take(&mut self.is_script_resumable).then_some("--again");
        let first_words = Vec::from_iter([words[0]].into_iter().chain(again).chain(words[1..].iter().copied()));
        println!("{first_words:?} {action:?} {first:?}, {repaired} {second:?}");
        let mut said = self.interrupt(&first_words, first);
        let was_seen = has_summary(&said);
        write(repaired, &text);
        if was_seen && self.rng.below(4) == 0 {
            said = self.interrupt(&["batch", "retry", &batch, "--input", repaired, "--wait"], None);
        } else {
            said = self.interrupt(&words, second);
            let is_submitted = said.contains(&format!("batch {batch}\n"));
            if !has_summary(&said) && is_submitted && self.rng.below(2) == 0 {
                said += &self.interrupt(&["batch", "results", &batch, "--wait"], None);
                if said.contains("incomplete") {
                    said += &self.interrupt(&words, None);
                } else {
                    self.is_script_resumable = true;
                }
            } else if !has_summary(&said) {
                said += &self.interrupt(&words, None);
            }
        }
        let after = snapshot(&self.project);
        let may_differ = said.contains("keep the results");
        assert!(after == expected || may_differ, "{said}\n{expected:#?}\n{after:#?}");
        // No edit is ever applied twice.
        let mut contents = after.values().flatten().map(|(_, text)| text);
        let count = |text: &str| {
            text.lines()
                .filter(|line| [format!("old{step}"), format!("new{step}")].contains(&(*line).to_owned()))
                .count()
        };
        assert!(contents.all(|text| count(text) <= 1), "{said}\n{after:#?}");
    }

    /// The result of running the command in a shell loop on a copy of the project. `None` if one of the commands fails.
    fn after_loop(&self, line: &str, inputs: &[String]) -> Option<ProjectSnapshot> {
        let copy = self.project.with_extension("loop");
        succeeds(Command::new("cp").arg("-R").args([&self.project, &copy]));
        // exFAT is case-insensitive, so a rename that only changes case has to go through a temporary name.
        let line = line.replace("mv {} $(", "mv {} {}.tmp && mv {}.tmp $(");
        let run = |input: &String| {
            Command::new("sh")
                .args(["-c", &line.replace("{}", input)])
                .current_dir(&copy)
                .output()
                .unwrap()
                .status
                .success()
        };
        let files = inputs.iter().all(run).then(|| snapshot(&copy));
        fs::remove_dir_all(copy).unwrap();
        files
    }

    /// Runs a command, and sends it the signal once its undo log has a random length. Returns its standard error.
    fn interrupt(&mut self, words: &[&str], signal: Option<Signal>) -> String {
        let logs = self.state.path().join("mutirao/trash/logs");
        let length = size_of(&logs) + 1 + self.rng.below(1500);
        let stderr_path = self.state.path().join("said");
        #[allow(clippy::zombie_processes, reason = "`try_wait` reaps it")]
        let mut child =
            self.node(words).stdin(Stdio::null()).stderr(File::create(&stderr_path).unwrap()).spawn().unwrap();
        if let Some(signal) = signal {
            // Poll without sleeping, or the short window between two renames would be missed.
            while child.try_wait().unwrap().is_none() {
                if size_of(&logs) >= length {
                    kill_process(Pid::from_child(&child), signal).unwrap();
                    break;
                }
                std::thread::yield_now();
            }
        }
        wait_for("the command to end", || child.try_wait().unwrap());
        fs::read_to_string(stderr_path).unwrap()
    }
}

fn has_summary(stderr: &str) -> bool {
    stderr.lines().any(|line| line.contains(" OK") && line.ends_with(" failed"))
}

fn size_of(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |found| found.len()),
    }
}

/// Takes a snapshot of all files except hidden ones, which belong to the program.
fn snapshot(top: &Path) -> ProjectSnapshot {
    let mut all = ProjectSnapshot::new();
    let mut waiting = vec![top.to_owned()];
    while let Some(dir) = waiting.pop() {
        for entry in
            fs::read_dir(dir).unwrap().flatten().filter(|it| !it.file_name().to_string_lossy().starts_with('.'))
        {
            let found = entry.metadata().unwrap();
            let file = found
                .is_file()
                .then(|| (found.permissions().mode() & 0o777, fs::read_to_string(entry.path()).unwrap()));
            all.insert(entry.path().strip_prefix(top).unwrap().to_owned(), file);
            waiting.extend(found.is_dir().then(|| entry.path()));
        }
    }
    all
}
