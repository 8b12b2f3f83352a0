//! Random trees of files, links and modes, which jobs return over several runs into a project with foreign trashes.
//! Whatever the commands make of them, nothing outside the project is read, changed or deleted, except behind the
//! user's link `results`. The user's other link, `vault`, is never sent and no job writes to it, but jobs' links name
//! it.

use std::fs::{self, File, FileTimes};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use mutirao_os::FileStamp;
use mutirao_state_machine::rng::Rng;

use super::{other_file_system, with_state_in};
use crate::each_merge::MergeProject;

const STEPS: u64 = 16;

/// Jobs use few names, so that they often meet what earlier ones have left.
const NAMES: [&str; 3] = ["x", "y", "results"];

const PREPARE: &str = "rm -rf ../outside ./* .mutirao*; mkdir -p ../outside/vault ../outside/disk/results; echo 1 > in
    echo secret | tee ../outside/x ../outside/vault/x ../outside/disk/x; touch -t 200101010000 ../outside/*/x ../outside/*
    ln -s ../outside/vault vault; ln -s ../outside/disk/results results; echo vault > .mutiraoignore";

struct Generator(Rng);

impl Generator {
    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.0.below(choices.len() as u64) as usize]
    }

    fn path(&mut self) -> String {
        Vec::from_iter((0..=self.0.below(3)).map(|_| self.pick(&NAMES))).join("/")
    }

    /// A job's script. Links come last, so that the script itself stays in the job's directory.
    fn script(&mut self) -> String {
        let mut lines = Vec::new();
        for _ in 0..self.0.below(3) {
            let change =
                self.pick(&["echo job > P", "echo job >> P", "rm -rf P", "chmod 777 P", "mkdir P", "sed -i s/^/j/ P"]);
            lines.push(format!("mkdir -p $(dirname P); {change}; ").replace('P', &self.path()));
        }
        for _ in 0..self.0.below(3) {
            let path = self.path();
            let ups = "../".repeat(self.0.below(path.split('/').count() as u64) as usize);
            let target = self.pick(&[".", ".", "x", "y", "vault", "vault/x", "x/vault", "y/vault/x", "results"]);
            lines.push(format!("mkdir -p $(dirname {path}); rm -rf {path}; ln -s {ups}{target} {path}; "));
        }
        // The client would read a file that the command names.
        format!("v=vau; {}true", lines.concat().replace("vault", "${v}lt"))
    }

    /// What the user or a colleague does next.
    fn command(&mut self) -> String {
        let input = format!("$(ls -d {} 2>/dev/null || echo in)", self.pick(&["in", ".", "x", "y", "x/x", "y/x"]));
        let output = self.pick(&["x", "y", "x/x", "y/x"]);
        match self.0.below(10) {
            0..=4 => {
                format!("$0 each --batch b --input {input} --output . ::: '{}' '{}'", self.script(), self.script())
            }
            5 => format!("$0 submit --input {input} --output-dir . -- sh -c '{}'", self.script()),
            6 => format!("$0 each --input {input} --output {output} ::: 'echo job > {output}'"),
            7 => format!("$0 batch undo b {}", self.pick(&["", "--redo", "--runs 3"])),
            8 => format!("$0 trash {}", self.pick(&["ls", "empty"])),
            _ => {
                let name = self.pick(&["runs", "outputs", "logs", "expired", "id", ".gitignore"]);
                let target = self.pick(&["vault", "vault/x", "."]);
                let replace = self.pick(&["rm -rf $T; mkdir -m 700 $T", "rm -rf $T; mkdir -m 777 $T", "mkdir -p $T"]);
                let age = "touch -t 200101010000 $XDG_STATE_HOME/mutirao/trash/expired";
                format!("{replace}; rm -rf $T/{name}; ln -s ../../outside/{target} $T/{name}; {age}")
            }
        }
    }
}

/// The stamps of everything below `path` but the directory `results`, and whether each file was read.
fn outside(path: &Path) -> Vec<(PathBuf, FileStamp, bool)> {
    let found = path.symlink_metadata().unwrap();
    let mut all =
        vec![(path.to_owned(), FileStamp::of(&found), found.is_file() && found.accessed().unwrap() != UNIX_EPOCH)];
    if found.is_dir() {
        let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        all.extend(entries.filter(|entry| !entry.ends_with("disk/results")).flat_map(|entry| outside(&entry)));
    }
    all
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn random_outputs_and_foreign_trashes_reach_nothing_outside_the_project() {
    let project = MergeProject::new();
    let top = project.fixture.directory.path();
    let only = std::env::var("MUTIRAO_SIM_SEED").ok().map(|seed| seed.parse().unwrap());
    for seed in only.map_or(1..=12, |seed| seed..=seed) {
        println!("MUTIRAO_SIM_SEED={seed}");
        let state = other_file_system();
        project.sh(0, PREPARE);
        for file in ["x", "vault/x", "disk/x"] {
            let file = File::open(top.join("outside").join(file)).unwrap();
            file.set_times(FileTimes::new().set_accessed(UNIX_EPOCH)).unwrap();
        }
        let before = outside(&top.join("outside"));
        let mut generator = Generator(Rng::new(seed));
        for _ in 0..STEPS {
            let command = generator.command();
            let output = project.sh(0, &format!("{} {command}; true", with_state_in(&state)));
            println!("{command}\n  => {output}");
            assert!(!output.contains("panicked"));
            assert_eq!(outside(&top.join("outside")), before);
            assert_eq!(project.sh(0, "ls -A .."), "outside project");
        }
    }
}
