//! Tests of the user's symlinks, and of those that jobs return.

use crate::batch::assert_contains;
use crate::each_merge::MergeProject;

const LINKS: &str =
    "rm -rf * ../raw; mkdir -p ../raw/dir; echo 1 | tee ../raw/f ../raw/dir/g >/dev/null; chmod 640 ../raw/f
    ln -s ../raw/f f; ln -s ../raw/dir dir";

/// Prints the type, the permissions and the content of everything in the project and behind its links.
const LIST: &str =
    "for f in $(find . ../raw | grep -v git | sort); do echo $f; ls -ld $f | cut -c-10; test -d $f || cat $f; done";

fn assert_equals_terminal(project: &MergeProject, options: &str, line: &str) {
    let before = project.sh(0, &format!("{LINKS}; {LIST}"));
    let expected = project.sh(0, &format!("{line}; {LIST}"));
    project.sh(0, &format!("{LINKS}; $0 each --batch x {options} ::: '{line}'"));
    assert_eq!(project.sh(0, LIST), expected, "{line}");
    project.sh(0, "$0 batch undo x");
    assert_eq!(project.sh(0, LIST), before, "after undoing {line}");
}

#[test]
fn a_link_is_replaced_or_written_through_as_in_a_terminal() {
    let project = MergeProject::new();
    assert_equals_terminal(&project, "--input . --output .", "sed -i s/1/2/ f dir/g");
    assert_equals_terminal(&project, "--input . --output .", "echo 2 >> f; rm -r dir; mkdir dir; echo 3 > dir/h");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn every_kind_of_replacement_spares_the_target_of_a_link() {
    let project = MergeProject::new();
    for line in [
        "rm f; echo 2 > f",
        "chmod 600 f",
        "rm f dir/g; mkdir f",
        "ln -sf dir/g f",
        "rm -r dir; mkdir dir",
        "rm -r dir; echo 2 > dir",
    ] {
        assert_equals_terminal(&project, "--input . --output .", line);
    }
    for line in ["sed -i s/1/2/ f", "echo 2 >> f"] {
        assert_equals_terminal(&project, "--input f --output f", line);
    }
    assert_equals_terminal(&project, "--input dir --output dir", "rm -r dir; mkdir dir; echo 2 > dir/g");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_repeated_command_edits_a_link_once() {
    let project = MergeProject::new();
    for each in ["$M", "$0 each --input {} --output {}"] {
        let line = format!("{each} 'grep -q 1 {{}} && sed -i s/1/1+/ {{}}' ::: f g");
        project.sh(0, &format!("{LINKS}; echo 0 > g; ! {line} && echo 1 > g && {line}"));
        assert_eq!(project.sh(0, "cat f g ../raw/f"), "1+ 1+ 1", "{each}");
    }
}

#[test]
fn a_returned_link_cannot_climb_out_from_behind_another_link() {
    let project = MergeProject::new();
    let each = "$0 each --input a --output . :::";
    project.sh(0, &format!("mkdir ../disk; ln -s ../disk results; {each} 'mkdir e; ln -s .. e/top'"));
    assert_contains(&project.sh(1, &format!("{each} 'mkdir -p e/top; ln -s .. e/top/out'")), "in the way");
    assert_contains(&project.sh(1, &format!("{each} 'mkdir results; ln -s .. results/up'")), r#"links "results/up""#);
    project.sh(
        0,
        &format!("{each} 'mkdir -p results/1; echo 5 > results/1/f; ln -s 1 results/new; ln -s results/1 last'"),
    );
    assert_eq!(project.sh(0, "ls . ../disk"), ".: a b d e last results ../disk: 1 new");
    assert_contains(&project.sh(0, "$0 each --input last ::: 'cat last/f'"), "5");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_returned_link_does_not_lead_through_one_of_the_users() {
    let project = MergeProject::new();
    project.sh(0, "mkdir ../home; echo secret > ../home/key; ln -s ../home home");
    project.sh(
        0,
        "$0 each --input a --output . ::: 'mkdir d; ln -s ../here/home/key d/x' 'ln -s . here; ln -s home/new y'",
    );
    project.sh(1, "$0 submit --output-dir . -- sh -c 'mkdir .git; touch .git/hook; ln -s .git/hook z'");
    for options in ["--input d", "--input d/x", "--output d/x", "--output y", "--output z"] {
        let output = project.sh(0, &format!("! $0 each {options} ::: 'cat d/x; mkdir -p d; echo job | tee y z d/x'"));
        assert!(output.contains("a job has returned the symbolic link") && !output.contains("secret"), "{output}");
    }
    assert_eq!(project.sh(0, "cat ../home/*; ls .git"), "secret config");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_link_with_the_name_of_a_partial_download_is_not_written_through() {
    let project = MergeProject::new();
    let hash = mutirao_files::Object::of;
    let partial = &hash(format!("{}out", hash(b"job\n")).as_bytes()).to_string()[..32];
    for link in ["ln -s a", "ln a"] {
        project.sh(0, &format!("rm -f out; {link} .{partial}.part; $0 each --output out ::: 'echo job > out'"));
        assert_eq!(project.sh(0, "cat a out; LC_ALL=C ls -A"), "1 job .git a b d out");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_undo_follows_a_directory_that_the_user_has_moved() {
    let project = MergeProject::new();
    project.sh(0, "$M --batch x ::: 'echo job | tee d/c d/new'; mv d ../moved; ln -s ../moved d; $0 batch undo x");
    assert_eq!(project.sh(0, "cat ../moved/*"), "3");
}
