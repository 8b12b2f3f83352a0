//! `--setup` of `mutirao each` and `mutirao submit`, on real workers.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, exits};
use crate::support::slots::MasterPair;

/// A user's directory. Each setup appends a line to the file `$LOG` in it.
struct SetupProject(TempDir);

impl SetupProject {
    fn new() -> SetupProject {
        let project = SetupProject(tempfile::tempdir().unwrap());
        project.write("source", "first\n");
        project
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// Builds a command from `words`, then the `--setup` option, then `rest`.
    fn command(&self, master: &TestMaster, words: &str, setup: &str, rest: &[&str]) -> Command {
        let mut command = command(words.split(' '));
        command.args(["--env", "LOG", "--setup", &format!("echo $WHO >> $LOG; {setup}")]).args(rest);
        command.env("NODE_TO", master.address()).env("LOG", self.0.path().join("log")).current_dir(&self.0);
        command
    }
}

fn worker(master: &TestMaster, name: &str) -> TestProcess {
    let process =
        TestProcess::spawn(worker_command(&master.address(), name, &["--allow-exec", "--slots", "2"]).env("WHO", name));
    master.wait_worker(name, "IDLE");
    process
}

#[test]
fn a_setup_runs_once_for_each_run_and_its_directory_is_kept_until_an_input_changes() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w");
    let project = SetupProject::new();
    let setup = "mkdir -p made; cat source >> made/all";
    let jobs = ["tr '\\n' ' ' < made/all > {}.out", ":::", "1..4"];
    let run = |options: &str| {
        let words = format!("each --batch b --input source --output {{}}.out {options}");
        exits(0, &mut project.command(&master, &words, setup, &jobs)).1
    };
    run("--update");
    assert_eq!([project.read("log"), project.read("4.out")], ["w\n", "first "]);
    run("--update");
    assert_eq!(project.read("log"), "w\n", "unchanged jobs are kept");
    project.write("source", "second\n");
    let output = run("--update");
    assert_eq!([project.read("log"), project.read("1.out")], ["w\nw\n", "second "], "{output}");
    run("-k");
    assert_eq!(project.read("1.out"), "second second ");
    for afresh in ["--again", "--env CFLAGS=-O2"] {
        run(afresh);
        assert_eq!(project.read("1.out"), "second ", "{afresh}");
    }

    let other = SetupProject::new();
    let (printed, _) =
        exits(0, &mut other.command(&master, "submit --wait --input source", setup, &["--", "cat", "made/all"]));
    assert_eq!(printed, "first\n", "another project has a directory of its own");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn jobs_without_inputs_find_what_their_setup_has_made() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w");
    let project = SetupProject::new();
    let run = |words: &str, rest: &[&str]| exits(0, &mut project.command(&master, words, "echo $WHO > made", rest)).0;
    assert_eq!(run("submit --wait", &["--", "cat", "made"]), "w\n");
    project.write("jobs", &"{\"SERVICE\":\"shell\",\"PARAMS\":{\"line\":\"cat made\"},\"NEEDS\":[]}\n".repeat(3));
    assert_eq!(run("submit --wait --file jobs", &[]).matches(r#""STDOUT":"w\n""#).count(), 3);
    assert!(!project.0.path().join("made").exists());
    assert_eq!(run("each", &["cat made # {}", ":::", "1..3"]), "w\nw\nw\n");
    assert_eq!([project.read("log"), project.read("made")], ["w\nw\nw\n", "w\n"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_on_which_the_setup_fails_runs_none_of_the_jobs() {
    let master = TestMaster::start(&[]);
    let _workers = ["bad", "good"].map(|name| worker(&master, name));
    let project = SetupProject::new();
    let words = "each --attempts 1 --input source";
    let (printed, _) =
        exits(0, &mut project.command(&master, words, "test $WHO = good", &["echo $WHO # {}", ":::", "1..9"]));
    assert_eq!(printed, "good\n".repeat(9));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_setup_that_fails_everywhere_shows_its_output_once() {
    let pair = MasterPair::start(1, &[]);
    let _workers = [worker(&pair.alpha, "own"), worker(&pair.beta, "borrowed")];
    let project = SetupProject::new();
    let setup = "echo no such $((1 + 1)) packages >&2; echo giving up >&2; exit 3";
    let (printed, output) =
        exits(1, &mut project.command(&pair.alpha, "each --input source", setup, &["echo", ":::", "1..9"]));
    assert_eq!((printed.as_str(), output.matches("no such 2 packages").count()), ("", 1), "{output}");
    assert!(
        output.contains("the setup has failed: exit status 3") && output.contains("9 jobs did not run"),
        "{output}"
    );
    let (_, output) = exits(3, &mut project.command(&pair.alpha, "submit --wait", setup, &["--", "true"]));
    assert_eq!(output.matches("no such 2 packages").count(), 1, "{output}");
}

#[test]
fn a_setup_with_named_inputs_sees_only_those_and_runs_again_when_they_change() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w");
    let project = SetupProject::new();
    for (edited, log) in [("script", "w\n"), ("script", "w\n"), ("source", "w\nw\n")] {
        project.write(edited, &uuid::Uuid::new_v4().to_string());
        let words = "submit --wait --input script --setup-input source";
        let (printed, _) = exits(0, &mut project.command(&master, words, "ls > seen", &["--", "cat", "seen"]));
        assert_eq!([printed, project.read("log")], ["seen\nsource\n", log]);
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_gets_real_files_and_nothing_of_another_job() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w");
    let project = SetupProject::new();
    ["a", "b", "c"].iter().for_each(|name| project.write(name, ""));
    let setup = "mkdir made env && ls > made/list && cp made/list env/pyvenv.cfg && rm source";
    for file in ["$(find made -type f)", "env/pyvenv.cfg"] {
        let line = format!("test ! -e source && echo {{}} >> {file} && xargs < {file}");
        let mut each = project.command(
            &master,
            "each -k --batch b --input source --input {} --discard source",
            setup,
            &[&line, ":::", "a", "b", "c"],
        );
        assert_eq!(exits(0, &mut each).0, "env made source a\nenv made source b\nenv made source c\n");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_time_limit_of_a_job_begins_after_its_setup() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w");
    let project = SetupProject::new();
    let words = "each --input source --attempts 1 --job-timeout 3";
    let (printed, output) =
        exits(1, &mut project.command(&master, words, "sleep 9", &["sleep {}; echo {}", ":::", "0", "100"]));
    assert!(printed == "0\n" && output.contains("no result within 3"), "{printed} {output}");
}
