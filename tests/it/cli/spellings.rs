//! Tests the grouped subcommands against their old spellings, and the words that the launcher passes on to Node.js.

use std::fs;
use std::process::Command;

use crate::support::process::{NodeProcess, TestProcess, command, exits, succeeds};
use crate::support::wait_until;

#[test]
fn what_one_spelling_changes_the_other_one_shows() {
    let node = NodeProcess::start(&[]);
    node.ok("value set colour green");
    assert_eq!(node.ok("read colour"), "green");
    node.ok("value rm colour");
    exits(1, &mut node.command("value show colour"));

    node.ok("queue set reports --weight 3");
    assert_eq!(node.ok("queue reports"), node.ok("queue ls reports"));

    let job = node.ok("submit sleep.run 1 --batch naps");
    let job = job.split_whitespace().next().expect("the id of the job");
    node.ok(&format!("job bury {job}"));
    assert!(node.ok("jobs --status buried").contains(job));
    node.ok(&format!("kick {job}"));
    assert!(node.ok("job ls --status queued").contains(job));
    assert!(!node.ok("jobs").contains(job), "the old spelling only counts the jobs");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn locks_and_schedules_have_lists_of_their_own_and_the_old_list_has_both() {
    let node = NodeProcess::start(&[]);
    let start = |line: &str| {
        let line = format!("{line} --to {} -- sleep 600", node.address());
        TestProcess::spawn(&mut command(line.split(' ')))
    };
    let _running = [start("lock run deploy"), start("schedule run report --every 1s")];
    wait_until("the lock and the schedule to be listed", || {
        let listed = |line| printed(&node, line);
        listed("lock ls").contains("deploy") && listed("schedule ls").contains("report")
    });
    for json in ["", " --json"] {
        assert!(!node.ok(&format!("lock ls{json}")).contains("report"));
        assert!(!node.ok(&format!("schedule ls{json}")).contains("deploy"));
        let both = node.ok(&format!("lease ls{json}"));
        assert!(both.contains("deploy") && both.contains("report"), "{both}");
    }
}

/// Returns a command's output, even if it fails because the group is still forming.
fn printed(node: &NodeProcess, line: &str) -> String {
    String::from_utf8_lossy(&node.command(line).output().expect("the program starts").stdout).into_owned()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_script_shadows_a_newer_command_but_not_an_original_one() {
    let directory = tempfile::tempdir().unwrap();
    // Use a symlink, because a freshly written script may still be open in another test's child process.
    std::os::unix::fs::symlink("/bin/echo", directory.path().join("node")).unwrap();
    let launch = |word: &str| {
        let mut launcher = Command::new(env!("CARGO_BIN_EXE_node"));
        succeeds(launcher.args([word, "-h"]).current_dir(directory.path()).env("PATH", directory.path()))
    };
    for word in ["master", "coordinator", "app", "job", "tool", "setup"] {
        assert!(launch(word).contains("Usage: node"), "{word}");
        fs::write(directory.path().join(format!("{word}.js")), "").unwrap();
        assert_eq!(launch(word), format!("{word} -h\n"));
    }
    fs::write(directory.path().join("jobs.js"), "").unwrap();
    assert!(launch("jobs").contains("Usage: node"));
}
