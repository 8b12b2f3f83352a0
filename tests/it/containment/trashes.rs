//! Tests of which directories count as a trash.

use super::{other_file_system, with_state_in};
use crate::batch::assert_contains;
use crate::each_merge::MergeProject;

const THESIS: &str = "mkdir ../thesis; echo work > ../thesis/text; touch -t 200101010000 ../thesis/text";

#[test]
fn a_trash_that_came_with_the_project_is_left_alone() {
    let project = MergeProject::new();
    let state = other_file_system();
    let sh = |script: &str| project.sh(0, &format!("{} {script}", with_state_in(&state)));
    sh(&format!("{THESIS}; mkdir -m 700 $T; for name in runs outputs logs; do ln -s ../../thesis $T/$name; done"));
    sh("$M --batch x ::: 'echo job > a'");
    assert_eq!(
        sh("cat $T-2/runs/*/*; $0 batch undo x >/dev/null; cat a; $0 trash empty >/dev/null; ls $T"),
        "1 1 logs outputs runs"
    );
    assert_eq!(sh("ls ../thesis; test ! -e $T-2"), "text");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn no_link_in_an_own_trash_is_followed() {
    let project = MergeProject::new();
    project.sh(0, &format!("{THESIS}; $M ::: 'echo job > a'; cd ../*/trash; rm -r runs expired"));
    project
        .sh(0, "cd ../*/trash; ln -s ../../thesis runs; ln -s ../../thesis outputs; ln -s ../../thesis/text expired");
    project.sh(0, "$M --batch x ::: 'echo again > a' && $0 batch undo x && $0 trash empty");
    assert_eq!(project.sh(0, "cat a ../thesis/*"), "job work");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_trash_counts_while_it_is_private_and_also_after_a_move_but_not_as_a_copy() {
    let project = MergeProject::new();
    let state = other_file_system();
    let sh = |code, script: &str| project.sh(code, &format!("{} {script}", with_state_in(&state)));
    sh(0, "$M --batch x ::: 'echo job > a'; chmod 777 $T");
    assert_contains(&sh(1, "$0 batch undo x"), "other accounts can write to it");
    assert_eq!(sh(0, "chmod 755 $T; $0 batch undo x >/dev/null; cat a; ls -ld $T | cut -c-10"), "1 drwx------");
    assert_eq!(sh(0, "cp -a . ../copy; cd ../copy; $M ::: 'echo job > b' 2>/dev/null; cat $T-2/runs/*/*"), "2");
    sh(0, "mv ../project ../moved; mkdir ../project; cd ../moved; $M ::: 'echo job > b' && test ! -e $T-2");
    sh(0, "$0 trash empty && test ! -e ../moved/$T -a -e ../copy/$T -a ! -e ../copy/$T-2");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_trash_that_was_registered_by_its_path_counts_once() {
    let project = MergeProject::new();
    let state = other_file_system();
    let sh = |script: &str| project.sh(0, &format!("{} {script}", with_state_in(&state)));
    sh(
        r#"$M --batch x ::: 'echo job > a'; rm $T/id; echo "\"$(pwd -P)/$T\"" > $XDG_STATE_HOME/mutirao/trash/locations"#,
    );
    assert_eq!(sh("$0 batch undo x >/dev/null; cat a"), "1");
    sh("$0 trash empty; mkdir -m 700 $T; echo other > $T/file; $0 trash empty; test -e $T/file");
}
