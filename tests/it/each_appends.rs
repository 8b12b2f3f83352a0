//! Tests that a file to which merged jobs append gets each part once, and stays the same file.

use crate::batch::assert_contains;
use crate::each_merge::MergeProject;

#[test]
fn each_part_is_appended_in_place_and_an_undo_leaves_the_users_lines() {
    let project = MergeProject::new();
    // The job that writes through the absolute path stands for the user, who appends while the jobs wait.
    let line = r#""test {} = y && echo mine >> $PWD/a; printf '{}\n.\n' >> a; echo same >> b""#;
    project.sh(0, &format!("ln a ../link; $M --batch log {line} ::: y z z"));
    assert_eq!(project.sh(0, "cat ../link b"), "1 mine y . z . z . 2 same same same");
    project.sh(0, "echo later >> a; $0 batch undo log && $0 batch undo log");
    assert_eq!(project.sh(0, "cat ../link b"), "1 mine later 2");
    project.sh(0, "$0 batch undo log --redo");
    assert_eq!(project.sh(0, "cat ../link b"), "1 mine later y . z . z . 2 same same same");
    project.sh(0, "$0 batch undo log");
    assert_eq!(project.sh(0, "cat ../link b"), "1 mine later 2");
}

#[test]
fn what_may_be_no_append_conflicts() {
    let project = MergeProject::new();
    project.sh(0, "touch empty; printf 1 > total; echo 'printf 1$1 > total' > add");
    for line in ["echo {} >> empty", "(echo 1; echo {}) > a", "sh add {}", "echo {} >> b; chmod +x b"] {
        assert_contains(&project.sh(1, &format!("$M '{line}' ::: 5 6")), "conflicting changes");
    }
    assert_contains(&project.sh(1, r#"$M ::: "echo mine > $PWD/d/c; echo job >> d/c""#), "since they were sent");
}

#[test]
fn a_repeated_command_appends_each_part_once() {
    let project = MergeProject::new();
    let update = "$M --batch u --update 'echo {} >> a' :::";
    project.sh(0, &format!("{update} x y && echo mine >> a && {update} x y z"));
    assert_eq!(project.sh(0, "cat a"), "1 x y mine z");

    let each = "$M --batch r 'sh fit {}' ::: x y z";
    project.sh(1, &format!("echo 'test $1 != z && echo old $1 >> b' > fit; {each}"));
    project.sh(1, &format!("$0 batch undo r; {each}"));
    assert_eq!(project.sh(0, "cat b"), "2 old x old y");
    project.sh(0, &format!("echo mine >> b; echo 'echo new $1 >> b' > fit; {each}"));
    assert_eq!(project.sh(0, "cat b"), "2 mine new x new y new z");
    assert_eq!(project.sh(0, "$0 batch undo r > /dev/null; cat b"), "2 mine");
}

#[test]
fn a_job_that_is_merged_again_after_a_kill_appends_nothing() {
    let project = MergeProject::new();
    project.sh(0, "$0 each --input . --output . --batch k --detach 'echo same >> a # {}' ::: x y");
    // Putting these records back gives the state of a client that was killed before it had recorded its merges.
    project.sh(0, "mkdir ../before; cp -r ../*/saved/*.merges ../before; $0 batch results k --wait");
    project.sh(0, "cp -r ../before/* ../*/saved/; $0 batch results k --wait");
    assert_eq!(project.sh(0, "cat a"), "1 same same");
}
