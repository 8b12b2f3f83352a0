//! Tests that no command loses or doubles the work of a batch by accident.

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
