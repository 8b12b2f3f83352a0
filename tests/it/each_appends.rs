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
#[cfg(target_os = "linux")]
fn parts_of_a_new_or_empty_file_are_merged_and_undone_one_by_one() {
    let project = MergeProject::new();
    project.sh(0, "touch empty; ln empty ../link; echo ': >> new; test $1 = - || echo $1 | tee -a empty >> new' > log");
    project.sh(0, "$M --batch n 'sh log {}' ::: x - y z");
    assert_eq!(project.sh(0, "cat new ../link"), "x y z x y z");
    project.sh(0, "$0 batch undo n; test ! -e new; test ! -s empty");
    project.sh(0, "$0 batch undo n --redo; echo mine >> new; $0 batch undo n");
    assert_eq!(project.sh(0, "cat new empty"), "mine");
}

#[test]
#[cfg(target_os = "linux")]
fn an_update_appends_to_a_new_file_once_and_replaces_a_file_of_one_job() {
    let project = MergeProject::new();
    let update = "$M --batch u --update 'sh fit {}' :::";
    project.sh(0, &format!("echo 'echo $1 >> all' > fit; {update} x; {update} x y"));
    assert_eq!(project.sh(0, "cat all"), "x y");
    project.sh(0, "for last in '' z z; do $M --batch w --update 'echo {} >> named' ::: x y $last; done");
    assert_eq!(project.sh(0, "cat named"), "x y z");
    let update = "$M --batch v --update 'sh own {}' ::: x y";
    project.sh(0, &format!("for n in 1 2; do echo \"echo $n >> \\$1.out\" > own; {update}; {update}; done"));
    assert_eq!(project.sh(0, "cat x.out y.out"), "2 2");
}

#[test]
#[cfg(target_os = "linux")]
fn an_append_that_may_depend_on_the_file_conflicts() {
    let project = MergeProject::new();
    project.sh(0, "echo 1 > count; echo 1 > copied; echo '(echo 1; echo $1) > copied' > copy");
    for line in ["echo {} $(wc -l < count) >> count", "test -e new || echo {} >> new", "sh copy {}"] {
        assert_contains(&project.sh(1, &format!("$M '{line}' ::: 5 6")), "conflicting changes");
    }
    assert_contains(&project.sh(1, "$M '(echo n; echo {}) >> table' ::: 5 6"), "may be a header");
    assert_eq!(project.sh(0, "cat count new copied table"), "1 5 1 5 1 5 n 5");
}

#[test]
fn what_may_be_no_append_conflicts() {
    let project = MergeProject::new();
    project.sh(0, "printf 1 > total; echo 'printf 1$1 > total' > add");
    for line in ["(echo 1; echo {}) > a", "sh add {}", "echo {} >> b; chmod +x b"] {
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
