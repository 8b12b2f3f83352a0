//! Tests that output files can be fetched long after their jobs have finished, without rerunning the jobs.
#![cfg(target_os = "linux")]

use crate::lab::lab;
use crate::support::account::Account;

/// Starts a lab with a project whose jobs block while `~/.cache/hold` exists. An update ignores such a file in a cache.
fn project() -> Account {
    let ana = lab("alpha");
    let script =
        "echo $1 >> ~/.cache/starts; while [ -e ~/.cache/hold ]; do sleep 0.05; done; seq 999 > big$1; echo $1 > r$1";
    ana.ok(&format!("mkdir -p p .cache; touch .cache/starts; echo '{script}' > p/model"));
    ana
}

fn each(options: &str, values: &str) -> String {
    format!("node each --input model {options} 'sh model {{}}' ::: {values} 2>&1")
}

const STARTS: &str = "sort .cache/starts | xargs; : > .cache/starts";

#[test]
fn suggested_commands_work_without_the_launcher() {
    let ana = project();
    ana.ok(&format!("ln -s '{}' bin/mutirao", env!("CARGO_BIN_EXE_mutirao")));
    let output = ana.ok("cd p; mutirao each --input model --batch a --detach --output r{} 'sh model {}' ::: 7 2>&1");
    let (_, hint) = output.split_once("in this directory: ").unwrap();
    assert_eq!(ana.ok(&format!("cd p; node() {{ exit 127; }}; {hint}; cat r7")), "7");

    // Only suggested commands are rewritten, not text supplied by the user.
    ana.fails("mutirao value show 'node up'", "`node up` has no value; `mutirao value ls`");
    for name in ["node", "mutirao"] {
        ana.fails(&format!("{name} each --retry-failed true ::: 1"), &format!("`{name} batch retry"));
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_outputs_of_a_detached_run_are_saved_under_their_names() {
    let ana = project();
    ana.ok(&format!("cd p; {}", each("--batch a --detach --output out/r{}", "1 2")));
    assert_eq!(ana.ok("cd p; node batch results a --wait 2>&1; cat out/r1 out/r2"), "2 OK, 0 failed\n1\n2");
    assert_eq!(ana.ok("node batch results a; test ! -e out; node batch results a --save; cat out/r2"), "2");
    ana.ok(&format!("cd p; {}", each("--batch b --detach --output .", "3")));
    assert_eq!(ana.ok("cd p; node batch results b --wait 2>&1; cat r3"), "1 OK, 0 failed\n3");
    ana.fails("node batch results b --save", "--output-dir");
    assert_eq!(ana.ok(STARTS), "1 2 3");
}

#[test]
fn another_output_reruns_a_job_only_if_the_file_is_not_stored() {
    let ana = project();
    let update = |options: &str| format!("cd p; {}", each(&format!("--batch a --update {options}"), "1 2"));
    ana.ok(&format!("touch .cache/hold; {}", update("--detach")));
    assert!(ana.ok(&update("--detach --output r{}")).contains("2 kept"));
    ana.ok("rm .cache/hold; cd p; node batch results a --wait; cat r1 r2");
    ana.ok(&format!("{}; cat big1 big2", update("--output big{}")));
    assert_eq!(ana.ok(STARTS), "1 2");
    ana.fails(&format!("touch p/old1 p/old2; {}", update("--output old{}")), "2 failed");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_a_named_run_with_the_same_inputs_is_resumed_the_next_day() {
    let ana = project();
    for (options, values, starts) in [("--batch a", "1", "1"), ("--batch b", "1 2", "1 1 2"), ("", "1", "1 1")] {
        let wait = "until [ -s ~/.cache/starts ]; do sleep 0.05; done";
        ana.ok(&format!(
            "touch .cache/hold; cd p; {} & {wait}; kill -9 $!; wait; rm ~/.cache/hold",
            each(options, "1")
        ));
        ana.ok("touch -d '3 days ago' .local/state/mutirao/submissions/*");
        let output = ana.ok(&format!("cd p; {}", each(options, values)));
        assert_eq!(ana.ok(STARTS), starts, "{output}");
        assert_eq!(output.contains("are up to 3"), starts == "1", "{output}");
    }
}
