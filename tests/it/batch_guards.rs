//! Tests that no command loses or doubles the work of a batch by accident.

use serde_json::json;

use crate::batch::{CliFixture, assert_contains};
use crate::support::shell::words;
use crate::support::terminal::Terminal;

/// Runs a command on a terminal on which `answer` is typed. Returns whether it has succeeded, and what the terminal shows.
fn answered(fixture: &CliFixture, line: &str, answer: &str) -> (bool, String) {
    let mut terminal = Terminal::start(&fixture.command(&words(line)), 200, 24);
    terminal.press(answer.as_bytes());
    (terminal.wait().success(), terminal.screen().rows().join("\n"))
}

#[test]
fn a_batch_is_removed_unasked_only_once_all_its_files_are_saved() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    fixture.touch("seed");
    let is_refused = |batch: &str| assert_contains(&fixture.exits(1, &format!("batch rm {batch}"), "").1, "--force");

    fixture.node("each --batch tiny --input seed --output {}.out --detach 'echo {} > {}.out' ::: 1 2");
    fixture.node("batch results tiny --wait --table");
    is_refused("tiny");
    assert_contains(&fixture.node("batch ls"), "unfetched");
    fixture.node("batch results tiny");
    assert!(!fixture.node("batch ls").contains("unfetched"));

    fixture.node("each --batch partly --input seed --output big 'seq 9999 > big; echo {} > small' ::: 1");
    is_refused("partly");
    fixture.node("batch results partly --output-dir all");

    fixture.exits(1, "each --batch failed --input seed 'echo {} > log; false' ::: 1", "");
    is_refused("failed");
    let (is_removed, shown) = answered(&fixture, "batch rm failed", "\n");
    assert!(!is_removed && shown.contains("[y/N]"), "{shown}");
    fixture.node("batch rm failed --force");

    fixture.exits(1, "each --batch none --input seed 'mkdir __pycache__; echo > __pycache__/a; exit {}' ::: 0 1", "");
    fixture.node("batch rm tiny partly none");
}

#[test]
fn cancelled_jobs_are_not_counted_as_failed() {
    let fixture = CliFixture::new(&[]);
    fixture.node("each --batch b --detach echo ::: 1 2");
    fixture.node("batch cancel b");
    for line in ["batch results b", "batch results b --table"] {
        assert_contains(&fixture.exits(1, line, "").1, "0 OK, 0 failed, 2 cancelled");
    }
}

#[test]
fn an_update_in_a_second_project_waits_until_the_jobs_of_the_first_are_collected() {
    let fixture = CliFixture::new(&[]);
    let other = tempfile::tempdir().unwrap();
    let second = |batch: &str| {
        let mut command = fixture.command(&["each", "--batch", batch, "--update", "--detach", "echo", ":::", "x"]);
        let output = command.current_dir(&other).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("uncollected jobs"), !output.status.success());
        output.status.success()
    };
    fixture.touch("seed");
    fixture.node("each --batch printed --update --detach echo ::: 1");
    fixture.node("each --batch written --update --detach --input seed --output out 'echo {} > out' ::: 1");
    assert!(!second("printed"));
    let _worker = fixture.worker("2");
    fixture.node("batch show printed --wait");
    fixture.node("batch results written --wait --table");
    assert_eq!(["printed", "written"].map(second), [false; 2]);
    fixture.node("batch results printed written");
    assert_eq!(["printed", "written"].map(second), [true; 2]);
}

#[test]
fn running_other_inputs_again_keeps_unfetched_files() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    fixture.touch("seed");
    let update = |rest: &str| fixture.exits(0, &format!("each --batch b --update --input seed {rest}"), "").1;
    update("'echo > {}' ::: a b");
    update("--again 'echo > {}' ::: b");
    assert_eq!(fixture.jobs("").len(), 2);
    assert_contains(&update("'echo > {}' ::: a b"), "1 kept, 1 restored, 0 to run");
}

#[test]
fn a_terminal_asks_before_an_input_gets_a_second_row() {
    let fixture = CliFixture::new(&[]);
    let each = |inputs: &str, answer| answered(&fixture, &format!("each --batch b --detach echo ::: {inputs}"), answer);
    assert!(each("1 2", "n\n").0 && each("3", "n\n").0);
    let (is_added, shown) = each("0 1 2", "\n");
    assert!(!is_added && shown.contains("[y/N]") && shown.contains("--update"), "{shown}");
    assert_eq!(fixture.jobs("").len(), 3);
    assert!(!fixture.node("batch show b").contains("incomplete"));
    assert!(each("1 2", "y\n").0);
    assert_eq!(fixture.jobs("").len(), 5);
}

#[test]
fn a_key_is_refused_for_other_work() {
    let fixture = CliFixture::new(&[]);
    fixture.touch("in");
    fixture.node("submit --key k --input in -- cat in");
    assert_contains(&fixture.node("submit --key k --priority 2 --input in -- cat in"), "submitted before");
    let is_refused = |line: &str| assert_contains(&fixture.exits(1, line, "").1, "already has this key");
    is_refused("submit --key k --input in -- wc in");
    std::fs::write(fixture.directory.path().join("in"), "edited").unwrap();
    is_refused("submit --key k --input in -- cat in");

    fixture.master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "system.echo", "PARAMS": 1, "KEY": "raw"}));
    assert_contains(&fixture.node("submit --key raw system.echo 1"), "submitted before");
    is_refused("submit --key raw system.echo 2");
}
