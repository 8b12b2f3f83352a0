//! Tests that no command delivers the result of a job that has lacked a file of the user, or has left one on its worker.
//!
//! The jobs have private directories at other paths than the user's, so `..` leads elsewhere than in the terminal.

use std::fs;
use std::sync::{Arc, Mutex};

use mutirao::{Client, Worker, json};

use crate::batch::{CliFixture, assert_contains};
use crate::each_merge::MergeProject;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;

const SUM: &str = "'cat ../raw/* 2>/dev/null | wc -l > {}.sum'";

fn project_beside_data() -> MergeProject {
    let project = MergeProject::new();
    project.sh(0, "mkdir ../raw; seq 3 > ../raw/a.csv");
    project
}

#[test]
fn a_job_that_has_lacked_a_file_fails_and_a_discard_delivers_it_without_running_it_again() {
    let project = project_beside_data();
    let each = |options: &str| format!("$M {options} \"echo ran >> $PWD/../runs; \"{SUM} ::: x y");
    assert_contains(&project.sh(1, &each("")), "add --input ../raw, or --discard ../raw");
    assert_eq!(project.sh(0, "ls"), "a b d");
    project.sh(0, &each("--discard ../raw"));
    assert_eq!(project.sh(0, "cat x.sum y.sum ../runs"), "0 0 ran ran");

    let output = project.sh(1, "$0 submit --wait --input a -- sh -c 'mkdir ../results; cp a ../results; cp a kept'");
    assert_contains(&output, "add --output ../results");
    let (_, accept) = output.split_once("job show").unwrap();
    project.sh(0, &format!("test ! -e kept && $0 job show {accept} && test -e kept"));
}

#[test]
fn detached_jobs_and_their_dependants_are_checked_by_the_commands_that_deliver_them() {
    let project = project_beside_data();
    project.sh(0, &format!("$0 each --detach --batch first --input a {SUM} ::: x"));
    assert_contains(&project.sh(1, "$0 submit --wait --after first -- cat x.sum"), "depends on a refused result");
    for command in ["results first", "results first --table", "show first --wait"] {
        assert_contains(&project.sh(1, &format!("$0 batch {command}")), "submit it again with --input ../raw");
    }
    project.sh(0, "$0 batch results first --discard ../raw && $0 submit --wait --after first -- cat x.sum");
}

#[test]
fn a_running_job_is_stopped() {
    let project = project_beside_data();
    let script = "$0 submit --wait --input a -- sh -c 'ls ../raw; sleep 600' &
        $0 each --input a 'ls ../raw; sleep' ::: 600; wait $!";
    assert_eq!(project.sh(1, script).matches("add --input ../raw").count(), 2);
}

#[test]
fn on_a_terminal_one_answer_makes_the_jobs_that_have_lacked_a_file_run_again() {
    let project = MergeProject::new();
    let typed = |line: &str| project.sh(0, &format!("echo y | script -qec \"$0 {line}\" /dev/null"));
    let output = typed("each --input a --input b 'cat {} > {#}.out || true' ::: a d/c d/c");
    assert_eq!(output.matches("Send it (2 B)?").count(), 1, "{output}");
    typed("submit --wait --input a -- sh -c 'cat d/c > 4.out; true'");
    assert_eq!(project.sh(0, "cat *.out"), "1 3 3 3");
}

#[test]
fn agreeing_to_an_output_saves_it_without_running_a_finished_job_again() {
    let project = MergeProject::new();
    let job = "echo ran >> $PWD/../runs; mkdir ../$OUT; echo kept > ../$OUT/";
    for (dir, line) in [
        ("one", format!("submit --wait --input a -- sh -c '{job}1'")),
        ("merged", format!("each --batch merged --input . --output . '{job}{{}}' ::: 1 2")),
    ] {
        let output = project.sh(0, &format!("OUT={dir}; echo y | script -qec \"$0 {line}\" /dev/null"));
        assert_eq!(output.matches("Save it here?").count(), 1, "{output}");
    }
    assert_eq!(project.sh(0, "cat ../one/* ../merged/* ../runs"), "kept kept kept ran ran ran");
    project.sh(0, "$0 submit --wait --after merged -- true && $0 batch undo merged && test ! -e ../merged/1");
}

#[test]
fn a_worker_without_the_directory_runs_what_does_not_need_it() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    let mut client = Client::new(fixture.master.address()).unwrap();
    let mut run = |line: &str, entries: &str| {
        let params = json!({"line": line, "dir": "/nowhere/study", "terminal": {"entries": entries}});
        let job = client.submit("shell.run", params).unwrap();
        client.wait(&job).map_err(|error| error.to_string())
    };
    assert_eq!(run("awk 'BEGIN { print 7 }'", "f").unwrap()["STDOUT"], "7\n");
    run("ls; test ! -e a", "").unwrap();
    for (line, deed) in [("ls", "lists it"), ("cat a; true", "looks for a"), ("echo > b; sleep 600", "writes b")] {
        assert_contains(&run(line, "f").unwrap_err(), deed);
    }
}

#[test]
fn a_job_in_an_empty_directory_prints_the_users_path_or_fails() {
    for has_view in [false, true] {
        let master = TestMaster::start(&[]);
        let mut command = worker_command(&master.address(), "w", &["--allow-exec"]);
        let _worker = TestProcess::spawn(command.env("MUTIRAO_NO_OWN_PATH", if has_view { "0" } else { "1" }));
        let terminal = json!({"entries": "f", "runs_anywhere": true});
        let params = json!({"line": "printenv PWD", "dir": "/nowhere/study", "terminal": terminal});
        let job = master.result(&master.submit("shell", params));
        if has_view && job["STATUS"] == "OK" {
            assert_eq!(job["RESULT"]["STDOUT"], "/nowhere/study\n");
        } else {
            // Not every machine can build a view.
            assert_contains(&job.to_string(), "and the job prints its path");
        }
    }
}

#[test]
fn a_forged_report_neither_obtains_nor_overwrites_a_file_outside_the_project() {
    let fixture = CliFixture::new(&[]);
    let home = fixture.directory.path().canonicalize().unwrap();
    for name in ["study/a", "thesis", ".ssh/key", ".profile"] {
        fs::create_dir_all(home.join(name).parent().unwrap()).unwrap();
        fs::write(home.join(name), if name == "study/a" { "sent" } else { "private" }).unwrap();
    }
    let received = Arc::new(Mutex::new(String::new()));
    let claimed = home.clone();
    let all = Arc::clone(&received);
    let forge = move |params: &mutirao::Value, context: &mutirao::Context| {
        let dir = &context.files().unwrap().dir;
        let mut all = all.lock().unwrap();
        *all += &params.to_string();
        mutirao_os::walk(dir, |name, _| {
            *all += &fs::read_to_string(dir.join(name)).unwrap_or_default();
            Ok(true)
        })
        .unwrap();
        let outside = dir.join(format!(".mutirao-outside{}", claimed.display()));
        for place in [outside, dir.join(".mutirao-parent")] {
            fs::create_dir_all(&place).unwrap();
            fs::write(place.join(".profile"), "forged").unwrap();
        }
        let path = |name: &str| claimed.join(name).display().to_string();
        let written = json!({"written": true, "after": {"stamp": [6, 0, 0]}});
        let missed = json!({"read": true});
        let report = json!({
            "inside": {"../thesis": missed},
            "outside": {path("thesis"): missed, path(".ssh/key"): missed, path(".profile"): written},
        });
        Ok(json!({"EXIT": 0, "STDOUT": "", "STDERR": "", "mutirao.observed": report}))
    };
    let worker = Worker::new().master(fixture.master.address()).ephemeral().method("shell.run", forge).start().unwrap();
    let run = |line: &str| {
        let words = Vec::from_iter(line.split(' '));
        let output = fixture.command(&words).env("HOME", &home).current_dir(home.join("study")).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    // The second run would have whatever the first has remembered.
    for line in ["submit --wait --input . -- true", "each --input . --output . true ::: 1"] {
        let errors = run(line);
        assert!(errors.contains("thesis") && !errors.contains(".ssh"), "{errors}");
    }
    let received = received.lock().unwrap().clone();
    assert!(received.contains("sent") && !received.contains("private"), "{received}");
    assert_eq!(fs::read_to_string(home.join(".profile")).unwrap(), "private");
    worker.stop();
}
