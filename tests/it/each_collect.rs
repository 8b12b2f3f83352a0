//! Tests that `batch results` finishes what a run began, and that a project's records follow it when it is renamed.
#![cfg(target_os = "linux")]

use crate::lab::LOCAL;
use crate::support::account::Account;

/// Starts a lab with a project whose script `edit` appends a line to a file. It waits while `~/hold-FILE` exists, and
/// fails on a file that says `bad`.
fn project() -> Account {
    let ana = Account::new();
    ana.ok(&format!("node up {} --name alpha", LOCAL.replace("--slots 1", "--slots 2")));
    let script = "echo $1 >> ~/starts; while [ -e ~/hold-$1 ]; do sleep 0.05; done; ! grep -q bad $1 && echo x >> $1";
    ana.ok(&format!("mkdir p; touch starts; cd p; echo '{script}' > edit; echo 1 > a; echo 2 > b"));
    ana
}

/// Runs a command in `p`, and kills it once `condition` holds while the job for `b` runs. Then lets that job finish.
fn kill(ana: &Account, command: &str, condition: &str) {
    let wait = format!("until grep -q b ~/starts && {condition}; do sleep 0.05; done");
    ana.ok(&format!(
        ": > starts; touch hold-b; cd p; {command} >~/printed 2>&1 & {wait}; kill -9 $!; wait; rm ~/hold-b"
    ));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn results_saves_only_what_a_killed_run_has_left_even_after_a_rename() {
    let ana = project();
    for (batch, options) in [("merged", "--output ."), ("named", "--output {}")] {
        ana.ok("echo 1 > p/a; echo 2 > p/b; : > starts");
        let each =
            format!("node each --json --batch {batch} --input edit --input {{}} {options} 'sh edit {{}}' ::: a b");
        kill(&ana, &each, "grep -q STATUS ~/printed");
        ana.ok(&format!("node batch close {batch}; echo mine > p/a; cp -a p copy"));
        let results = format!("node batch results {batch} --wait 2>&1");
        let elsewhere = ana.ok(&format!("cd copy; {results}; grep -c x b || true"));
        assert!(elsewhere.contains("/p\"") && elsewhere.ends_with('0'), "{elsewhere}");
        assert!(ana.ok(&format!("cd p; {results} --json; ! grep x b")).contains("/p\""));
        ana.ok("mv p q; mkdir p");
        assert_eq!(ana.ok(&format!("cd p; {{ {results}; }} >/dev/null; ls")), "");
        assert_eq!(ana.ok(&format!("cd q; {results}; cat a b")), "2 OK, 0 failed\nmine\n2\nx");
        assert_eq!(ana.ok(&format!("cd q; rm b; {results}; ls")), "2 OK, 0 failed\na\nedit");
        assert!(!ana.ok(&results).contains("in their places"));
        ana.ok("rm -r p copy; mv q p");
    }
}

#[test]
fn results_saves_the_folders_of_each_and_the_outputs_of_submit() {
    let ana = project();
    kill(&ana, "node each --batch e --input . --output-dir out 'sh edit {}' ::: b", "true");
    let results = "node batch close e >/dev/null; node batch results e --wait 2>/dev/null";
    assert_eq!(ana.ok(&format!("cd p; {results}; cat out/*/files/b")), "2\nx");
    ana.ok(&format!("cd p; rm -r out; {results}; test ! -e out"));
    kill(&ana, "node submit --batch s --input edit --input b --output b --output-dir all -- sh edit b", "true");
    assert_eq!(ana.ok("cd p; node batch results s --wait 2>&1; cat b all/b"), "1 OK, 0 failed\n2\nx\n2\nx");
    ana.ok("cd p; rm -r b all; node batch results s --wait; test ! -e b -a ! -e all");
}

#[test]
fn results_saves_nothing_of_a_run_that_was_undone() {
    let ana = project();
    kill(&ana, "node each --batch u --input . --output . 'sh edit {}' ::: b", "true");
    let results = "node batch results u --wait 2>/dev/null; cat b";
    ana.ok("cd p; node batch close u; node batch undo u");
    assert_eq!(ana.ok(&format!("cd p; {results}")), "2");
    assert_eq!(ana.ok(&format!("cd p; node batch undo u --redo >/dev/null; {results}")), "2\nx");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_in_place_job_is_saved_after_a_retry_with_a_repaired_input() {
    let ana = project();
    for (batch, output, wait) in [("m", ".", "--wait"), ("n", "{}", "--wait"), ("o", ".", "")] {
        let each = format!("node each --batch {batch} --input . --output {output} 'sh edit {{}}' ::: a b");
        ana.fails(&format!("cd p; echo 1 > a; echo bad > b; {each}"), "1 failed");
        let retry = ana.ok(&format!("cd p; echo good > b; node batch retry {batch} --input b {wait} 2>&1"));
        assert_eq!(retry.contains("batch results"), wait.is_empty(), "{retry}");
        let files = ana.ok(&format!("cd p; node batch results {batch} --wait 2>&1; cat a b; ls -A"));
        assert_eq!(files, "2 OK, 0 failed\n1\nx\ngood\nx\na\nb\nedit", "{retry}");
    }
}

#[test]
fn edits_and_undo_follow_a_renamed_project_but_not_its_copy() {
    let ana = project();
    let each = "node each --batch r --input . --output . 'sh edit {}' ::: a b";
    ana.fails(&format!("cd p; echo bad > b; {each}"), "1 failed");
    ana.ok("cp -a p copy; mkdir d; mv p d/q; mkdir p");
    for other in ["copy", "p"] {
        ana.fails(&format!("cd {other}; node batch undo r"), "nothing was changed");
    }
    assert_eq!(ana.ok(&format!("cd d/q; echo 2 > b; {each} 2>/dev/null; cat a b")), "1\nx\n2\nx");
    assert_eq!(ana.ok("mv d e; cd e/q; node batch undo r >/dev/null; cat a b"), "1\n2");
    assert_eq!(ana.ok("mv e/q r; cd r; node batch undo r --redo >/dev/null; cat a b"), "1\nx\n2\nx");
    assert!(ana.ok("node trash ls").contains("/r/a ->"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn edits_and_undo_survive_restoring_the_project_and_the_state_from_a_backup() {
    let ana = project();
    let each = "node each --batch r --input . --output . 'sh edit {}' ::: a b";
    ana.fails(&format!("cd p; echo bad > b; {each}"), "1 failed");
    ana.ok("node down; for dir in p .local; do mv $dir lost; cp -a lost $dir; rm -r lost; done; node up");
    assert_eq!(ana.ok(&format!("cd p; echo 2 > b; {each} 2>/dev/null; cat a b")), "1\nx\n2\nx");
    assert_eq!(ana.ok("cd p; node batch undo r >/dev/null; cat a b"), "1\n2");
    ana.fails("mv p q; mkdir p; cd p; node batch undo r", "an earlier directory at this path");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_update_knows_its_outputs_and_links_after_a_rename() {
    let ana = project();
    let update = "node each --batch u --update --input edit --output out/{} 'echo {} > out/{}' :::";
    ana.ok(&format!("cd p; {update} 1 2; ln -s .. up; node each --input edit --output . 'ln -s up/x l #' ::: 1"));
    assert!(ana.ok(&format!("mv p q; cd q; {update} 1 2>&1")).contains(r#"no longer has: "out/2""#));
    ana.fails("touch x; cd q; node submit --wait --input l -- true", "a job has returned the symbolic link");
}

#[test]
fn results_prints_in_input_order_with_k() {
    let ana = project();
    ana.ok("cd p; touch ~/hold-a; node each --detach --batch k --input . 'sh edit {}; echo {}' ::: a b");
    let release = "until node batch show k | grep -q '1 OK'; do sleep 0.05; done; rm hold-a";
    assert_eq!(ana.ok(&format!("({release}) & node batch results k -k --wait 2>/dev/null")), "a\nb");
}
