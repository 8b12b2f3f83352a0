//! `node each --input . --output .`: the project ends up as after a local loop, or the command says why not.

use std::process::Command;

use crate::batch::{Desk, has};
use crate::support::process::Process;
use crate::support::wait_until;

const FILES: &str = "mkdir d .git; echo 1 > a; echo 2 > b; echo 3 > d/c; echo 4 > .git/config";

/// A project with [`FILES`], a master and a worker.
struct Project {
    _worker: Process,
    desk: Desk,
}

impl Project {
    fn new() -> Project {
        let desk = Desk::new(&[]);
        std::fs::create_dir(desk.directory.path().join("project")).unwrap();
        let project = Project { _worker: desk.worker("2"), desk };
        project.sh(0, FILES);
        project
    }

    /// A script in which `$0` is the program, and `$M` the command that merges.
    fn command(&self, script: &str) -> Command {
        let node = self.desk.command(&["each"]);
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("M=\"$0 each -k --input . --output .\"; {script}")])
            .arg(crate::support::process::PROGRAM);
        shell.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.current_dir(self.desk.directory.path().join("project"));
        shell
    }

    /// All that a script prints, with single spaces between the words. It must exit with `code`.
    #[track_caller]
    fn sh(&self, code: i32, script: &str) -> String {
        let output = self.command(&format!("exec 2>&1; {script}")).output().unwrap();
        let text = Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ");
        assert_eq!(output.status.code(), Some(code), "{script}: {text}");
        text
    }
}

#[test]
fn the_project_ends_up_as_after_a_loop() {
    let project = Project::new();
    let list = "find . | sort | while read f; do echo $f; ls -ld $f | cut -c-10; test -d $f || cat $f; done";
    for line in [
        "mkdir -p out/{}/empty; seq 999 > out/{}/n; echo same > all; echo more >> {}",
        "mv {} d/{}.moved",
        "rm -rf d; ln -s {} {}.link; chmod +x {}; touch {}.key; chmod 600 {}.key",
        "mv {} {}.tmp; mkdir {}; mv {}.tmp {}/inner",
    ] {
        let fresh = format!("rm -rf * .git; {FILES}");
        let expected = project.sh(0, &format!("{fresh}; for x in a b; do {}; done; {list}", line.replace("{}", "$x")));
        let said = project.sh(0, &format!("{fresh}; $M '{line}' ::: a b"));
        assert_eq!(project.sh(0, list), expected, "{line}");
        assert!(!said.contains("warning") && said.contains("deleted") == line.contains("rm "), "{said}");
    }
    assert_eq!(project.sh(0, "cat ../*/trash/*/d/c"), "3");
}

#[test]
fn conflicting_jobs_fail_the_run_and_both_versions_are_kept() {
    let project = Project::new();
    has(&project.sh(1, "$M 'cat {} >> log; echo x >> count; rm {}' ::: a b"), r#"changes to "count", "log""#);
    assert_eq!(project.sh(0, "cat log .mutirao-conflicts/*/log b"), "1 2 2");
    has(&project.sh(1, "$M ::: 'echo new > b' 'rm b'"), "conflicting");
    assert_eq!(project.sh(0, "cat b"), "new");
}

#[test]
fn what_the_job_has_not_seen_is_never_lost() {
    let project = Project::new();
    // The absolute paths stand for a user who edits during the run.
    project.sh(1, r#"$M --exclude c ::: "echo mine | tee $PWD/a $PWD/b; echo job | tee a d/c; rm b""#);
    assert_eq!(project.sh(0, "cat a .a.edited-1 b d/c d/.c.edited-1"), "job mine mine job 3");
    project.sh(0, "$M --setup 'rm a; echo setup > b' ::: true && test -e a -a -e b");
}

#[test]
fn nothing_changes_in_git_in_caches_or_outside_the_project() {
    let project = Project::new();
    project.sh(0, "$M 'mkdir __pycache__; echo {} | tee __pycache__/m .git/index' ::: a b && test ! -e __pycache__");
    project.sh(0, "mkdir ../outside; echo 5 > ../outside/e; ln -s ../outside link");
    let said = project.sh(1, "$M ::: 'touch .git/hook link/new; ln -s .git git' 'rm .git/config link/e'");
    has(&said, r#"never merged: ".git/config", ".git/hook", "git""#);
    assert_eq!(project.sh(0, "ls .git; ls ../outside; ls .mutirao-conflicts/*/link"), "config e new");
}

#[test]
fn a_failed_job_only_adds_files_until_a_retry_repairs_it() {
    let project = Project::new();
    let line = r#"$M --batch x ::: "echo new > a; rm b; echo bad > log; test -e $PWD/../go && echo good > log""#;
    has(&project.sh(1, line), r#"failed jobs to "a" were not merged"#);
    assert_eq!(project.sh(0, "cat a b log"), "1 2 bad");
    project.sh(0, "touch ../go; $0 batch retry x --failed --wait");
    assert_eq!(project.sh(0, "cat a log; LC_ALL=C ls -A"), "new good .git a d log");
}

#[test]
fn an_update_removes_old_outputs_but_not_the_last_copy_of_an_input() {
    let project = Project::new();
    let update = r#"$M --batch x --update "cp {} {}.out; echo ran >> $PWD/../runs" :::"#;
    project.sh(0, &format!("{update} a b && {update} a b && {update} a"));
    assert_eq!(project.sh(0, "ls *.out; cat ../runs"), "a.out ran ran");
    project.sh(0, "$M --batch x ::: 'cat a.out'");
    project.sh(0, "for x in a b; do $M --batch y --update 'mv {} {}.moved' ::: $x; done; cat a.moved b.moved");
}

#[test]
fn an_interrupted_run_continues_without_repeating_its_edits() {
    for each in ["$M", "$0 each --input {} --output ."] {
        let project = Project::new();
        let line = format!("exec {each} 'echo more >> {{}}; touch {{}}.new; rm -rf d; echo merged'");
        let (reader, mut writer) = std::io::pipe().unwrap();
        std::io::Write::write_all(&mut writer, b"a\n").unwrap();
        let mut first = Process::spawn_reading(&mut project.command(&line), reader.into());
        wait_until("the first job", || first.stdout.text().contains("merged"));
        first.kill();
        has(&project.sh(0, &format!("ls a b | {line}")), "continuing");
        assert_eq!(project.sh(0, "cat a b"), "1 more 2 more");
        project.sh(0, &format!("ls a | {line}"));
        assert_eq!(project.sh(0, "cat a"), "1 more more");
    }
}
