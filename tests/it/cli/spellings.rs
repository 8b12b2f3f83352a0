//! Tests that the subcommands of a group work together, and the words that the launcher passes on to Node.js.

use std::fs;
use std::process::Command;

use crate::support::process::{NodeProcess, TestProcess, command, exits, succeeds};
use crate::support::wait_until;

#[test]
fn what_one_subcommand_changes_another_one_shows() {
    let node = NodeProcess::start(&[]);
    node.ok("value set colour green");
    assert_eq!(node.ok("value show colour"), "green");
    node.ok("value rm colour");
    exits(1, &mut node.command("value show colour"));

    assert_eq!(node.ok("queue set reports --weight 3"), node.ok("queue ls reports"));

    let job = node.ok("submit sleep.run 1 --batch naps");
    let job = job.split_whitespace().next().expect("the id of the job");
    node.ok(&format!("job bury {job}"));
    assert!(node.ok("job ls --status buried").contains(job));
    node.ok(&format!("job retry {job}"));
    assert!(node.ok("job ls --status queued").contains(job));
    assert!(!node.ok("job ls --summary").contains(job), "a summary only counts the jobs");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn locks_and_schedules_have_lists_of_their_own_and_a_common_one() {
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
        let both = node.ok(&format!("lock ls --all{json}"));
        assert!(both.contains("deploy") && both.contains("report"), "{both}");
    }
}

/// Returns a command's output, even if it fails because the group is still forming.
fn printed(node: &NodeProcess, line: &str) -> String {
    String::from_utf8_lossy(&node.command(line).output().expect("the program starts").stdout).into_owned()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_script_shadows_a_command_unless_it_is_reserved() {
    let directory = tempfile::tempdir().unwrap();
    // Use a symlink, because a freshly written script may still be open in another test's child process.
    std::os::unix::fs::symlink("/bin/echo", directory.path().join("node")).unwrap();
    let launch = |word: &str| {
        let mut launcher = Command::new(env!("CARGO_BIN_EXE_node"));
        succeeds(launcher.args([word, "-h"]).current_dir(directory.path()).env("PATH", directory.path()))
    };
    for word in ["master", "coordinator", "app", "job", "tool", "admin"] {
        assert!(launch(word).contains("Usage: node"), "{word}");
        fs::write(directory.path().join(format!("{word}.js")), "").unwrap();
        assert_eq!(launch(word), format!("{word} -h\n"));
    }
    fs::write(directory.path().join("status.js"), "").unwrap();
    assert!(launch("status").contains("Usage: node"));
}
