//! Tests that `mutirao each --input . --output .` either leaves the project as a local shell loop would, or explains
//! why it cannot.

use std::process::Command;

use crate::batch::{CliFixture, assert_contains};
use crate::support::file_histories::entrances::Entrance;
use crate::support::file_histories::scenes;
use crate::support::process::TestProcess;
use crate::support::wait_until;

const FILES: &str = "mkdir d .git; echo 1 > a; echo 2 > b; echo 3 > d/c; echo 4 > .git/config";

/// A project with [`FILES`], a master and a worker.
pub(crate) struct MergeProject {
    _worker: TestProcess,
    pub fixture: CliFixture,
}

impl MergeProject {
    pub(crate) fn new() -> MergeProject {
        let fixture = CliFixture::new(&[]);
        MergeProject::with_worker(fixture.worker("2"), fixture)
    }

    pub(crate) fn with_worker(worker: TestProcess, fixture: CliFixture) -> MergeProject {
        std::fs::create_dir(fixture.directory.path().join("project")).unwrap();
        let project = MergeProject { _worker: worker, fixture };
        project.sh(0, FILES);
        project
    }

    /// Builds a shell command for `script`, in which `$0` is the program under test and `$M` is `each` with merging
    /// enabled.
    fn command(&self, script: &str) -> Command {
        let node = self.fixture.command(&["each"]);
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("M=\"$0 each -k --input . --output .\"; {script}")])
            .arg(crate::support::process::PROGRAM);
        shell.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.current_dir(self.fixture.directory.path().join("project"));
        shell
    }

    /// Runs a script that must exit with `code`. Returns all its output, with whitespace collapsed.
    #[track_caller]
    pub(crate) fn sh(&self, code: i32, script: &str) -> String {
        let output = self.command(&format!("exec 2>&1; {script}")).output().unwrap();
        let text = Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ");
        assert_eq!(output.status.code(), Some(code), "{script}: {text}");
        text
    }
}

#[test]
fn the_project_ends_up_as_after_a_loop() {
    let project = MergeProject::new();
    let list = "find . | sort | while read f; do echo $f; ls -ld $f | cut -c-10; test -d $f || cat $f; done";
    for line in [
        "mkdir -p out/{}/empty; seq 999 > out/{}/n; echo same > all; echo more >> {}",
        "mv {} d/{}.moved",
        "rm -rf d; ln -s {} {}.link; chmod +x {}; touch {}.key; chmod 600 {}.key",
        "mv {} {}.tmp; mkdir {}; mv {}.tmp {}/inner",
        "test {} = b || { mv d/c c; rm -r d a; mv c d; }",
    ] {
        let fresh = format!("rm -rf * .git; {FILES}");
        let expected = project.sh(0, &format!("{fresh}; for x in a b; do {}; done; {list}", line.replace("{}", "$x")));
        let output = project.sh(0, &format!("{fresh}; $M '{line}' ::: a b"));
        assert_eq!(project.sh(0, list), expected, "{line}");
        assert!(!output.contains("warning") && output.contains("deleted") == line.contains("rm "), "{output}");
    }
    assert_eq!(project.sh(0, "cat ../*/trash/runs/*/*-c~"), "3");
}

#[test]
fn a_job_that_conflicts_with_another_is_not_merged_at_all() {
    let project = MergeProject::new();
    let output = project.sh(1, "$M 'cat {} > log; echo x >> count; rm {}' ::: a b");
    for part in [r#"conflicting changes to "log""#, r#""count""#, "2 OK (1 not saved), 0 failed"] {
        assert_contains(&output, part);
    }
    assert_eq!(project.sh(0, "cat log .mutirao-conflicts/*/log b"), "1 2 2");
    assert_contains(&project.sh(1, "$M ::: 'echo new > b' 'rm b'"), "conflicting");
    assert_eq!(project.sh(0, "cat b"), "new");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn identical_changes_by_several_jobs_are_never_silently_merged() {
    let project = MergeProject::new();
    project.sh(0, "echo 'echo $(($(cat a) + 1)) > a' > count; echo 'echo x > new' > write");
    assert_contains(&project.sh(1, "$M 'echo x | tee -a log # {}' ::: 1 2"), r#""log", which was new"#);
    assert_contains(&project.sh(1, "$M 'sh count' ::: 1 2"), r#"a counter in "a""#);
    assert_contains(
        &project.sh(0, "$M 'sh write' ::: 1 2"),
        r#"warning: several jobs wrote the same contents to "new""#,
    );
    assert!(!project.sh(0, "$M 'echo 7 > b # {}' ::: 1 2").contains("several"));
}

#[test]
fn only_the_version_that_the_job_started_from_is_replaced() {
    let project = MergeProject::new();
    // Writing through the absolute path simulates the user editing the file during the run.
    assert_contains(
        &project.sh(1, r#"$M ::: "echo mine > $PWD/a; echo job | tee a new; rm b""#),
        "since they were sent",
    );
    assert_contains(&project.sh(1, "$M --exclude c ::: 'echo job | tee d/c new'"), "were not inputs");
    assert_eq!(project.sh(0, "cat a b d/c; ls; cat .mutirao-conflicts/*/new"), "mine 2 3 a b d job job");
    project.sh(0, "$M --setup 'rm a; echo setup > b' ::: true && test -e a -a -e b");
    project.sh(0, "$M --exclude out ::: 'echo 1 > out'");
    assert_contains(&project.sh(0, "$M --exclude out ::: 'echo 2 > out'"), r#""out", which another run had saved"#);
    assert_contains(&project.sh(1, "$M --exclude out ::: 'echo 3 > out; touch -t 200101010000 out'"), "another run");
    assert_eq!(project.sh(0, "cat out"), "2");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn permissions_and_the_users_links_apply_as_in_a_terminal() {
    let project = MergeProject::new();
    project.sh(0, "chmod 444 a b; mkdir ../disk; ln -s ../disk results; echo 5 > ../e; ln -s ../e e");
    project.sh(0, "$M ::: 'chmod u+w a' 'mv b moved' 'echo 6 | tee results/new e'");
    assert_eq!(project.sh(0, "ls -l a moved | cut -c-10; cat ../disk/new ../e"), "-rw-r--r-- -r--r--r-- 6 6");
    project.sh(0, "$M ::: 'rm -r results' && test ! -e results -a -e ../disk/new");
    assert_contains(&project.sh(0, "$M ::: 'mkdir -m 500 private'"), r#"directories "private" to others, or closed"#);
    assert_eq!(project.sh(0, "ls -ld private | cut -c-10"), "drwx------");
}

#[test]
fn a_project_has_its_node_modules_and_keeps_them_unchanged() {
    let project = MergeProject::new();
    project.sh(0, "mkdir -p node_modules/.bin; cd node_modules; echo old > b; ln -s ../b .bin/b");
    let job = "cp node_modules/.bin/b out; echo new | tee node_modules/b node_modules/cache";
    project.sh(0, &format!("$0 submit --project -- sh -c '{job}'"));
    assert_eq!(project.sh(0, "cat out node_modules/b; ls node_modules"), "old old b");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn environments_are_skipped_and_what_is_written_to_the_parent_is_kept() {
    let project = MergeProject::new();
    project.sh(0, "mkdir -p env/lib node_modules; echo old | tee env/pyvenv.cfg env/lib/a node_modules/b");
    let output = project.sh(0, "$M ::: 'echo new | tee env/lib/a out; rm node_modules/b; ln -s /bin/sh env/python'");
    assert_contains(&output, r#"changes to "env", "node_modules" were not merged"#);
    assert_eq!(project.sh(0, "cat env/lib/a node_modules/b out"), "old old new");
    assert_contains(&project.sh(1, "$M ::: 'mkdir ../results; echo 7 > ../results/r'"), "add --output ../results");
    project.sh(1, "$M ::: 'mkdir -p ../../far; echo 7 > ../../far/r'");
    assert_contains(&project.sh(1, "$0 submit --wait --batch b --input a -- cp a .."), "add --output ../a");
    assert_contains(
        &project.sh(1, "$M --plain ::: 'mkdir ../results; echo 7 > ../results/r'"),
        r#"wrote "../results""#,
    );
    assert_eq!(project.sh(0, "cat .mutirao-conflicts/*/.mutirao-parent/results/r"), "7");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn more_deletions_than_fit_into_a_result_are_merged() {
    let project = MergeProject::new();
    project.sh(0, "(cd d && seq -f '%0200g' 400 | xargs touch) && $M ::: 'rm d/0*'");
    assert_eq!(project.sh(0, "LC_ALL=C ls -A . d"), ".: .git a b d d: c");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_repeated_command_edits_each_file_once() {
    let project = MergeProject::new();
    let halve = "'n=$(expr $(cat {}) / 2) && echo $n > {}' ::: a b d/c";
    let own = "$0 each --input {} --output {}";
    for (options, again) in
        [("$M", "2"), ("$M -j1 --halt soon,fail=1", "2"), ("$M --batch x --update", "4"), (own, "2")]
    {
        project.sh(0, &format!("echo 8 | tee a d/c; echo broken > b; ! {options} {halve}"));
        assert_contains(&project.sh(0, &format!("echo 8 > b; {options} {halve}")), "not run again");
        assert_eq!(project.sh(0, "cat a b d/c"), "4 4 4", "{options}");
        project.sh(0, &format!("{options} {halve}"));
        assert_eq!(project.sh(0, "cat a b d/c"), [again; 3].join(" "), "{options}");
    }
    let count = r#"$M "grep -q ok {} && cp {} {}.out && echo {} >> $PWD/../runs" ::: x y"#;
    project.sh(0, &format!("echo ok > x; echo no > y; ! {count}; echo ok > y; {count}"));
    assert_eq!(project.sh(0, "cat ../runs"), "x y");
    // A retry completes the run, so the next one starts from scratch.
    let line = r#"$M --batch y "test {} = a -o -e $PWD/../go && echo more >> {}" ::: a b"#;
    project.sh(0, &format!("{line}; touch ../go; $0 batch retry y --wait && {line}"));
    assert_eq!(project.sh(0, "cat a b"), "2 more more 2 more more");
    let single = "$0 submit --batch z --update --input d/c --output d/c -- sh -c 'echo more >> d/c'";
    project.sh(0, &format!("{single} && {single}"));
    assert_eq!(project.sh(0, "cat d/c"), "2 more");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_result_that_was_only_overwritten_is_not_left_outdated() {
    let project = MergeProject::new();
    let update = "$M --batch x --update 'sh fit {}' ::: a b";
    project.sh(0, &format!("touch a.out b.out; echo 'echo 1 > $1.out' > fit; {update}"));
    project.sh(0, &format!("$0 trash empty; echo 'echo 2 > $1.out' > fit; {update}"));
    assert_eq!(project.sh(0, "cat a.out b.out"), "2 2");
    project.sh(1, &format!("echo 'test $1 = a && echo 3 > $1.out' > fit; {update}"));
    assert_contains(&project.sh(0, &format!("echo 'echo 4 > $1.out' > fit; {update}")), r#"changes to "fit""#);
    assert_eq!(project.sh(0, "cat a.out b.out"), "4 4");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_partly_failed_run_is_repeated_on_the_old_files_or_refused() {
    let project = MergeProject::new();
    // Moves the times at which jobs were saved back by a day.
    let next_day = r#"sed -i -E 's/,[0-9]{10}\]\}/,1700000000]}/' ../*/saved/*.edits/*"#;
    let fit = "$M 'cd {} && sh ../fit' ::: x y";
    let start =
        format!("rm -rf x y; mkdir x y; echo 0 | tee x/r y/r y/bad; echo 'test ! -e bad && sed -i 1a1 r' > fit; {fit}");
    let repair = "echo 'sed -i 1a2 r' > fit";

    project.sh(1, &start);
    let output = project.sh(0, &format!("{repair}; {fit}"));
    assert_contains(&output, r#"1 of the finished jobs run again, to pick up changes to "fit""#);
    assert_eq!(project.sh(0, "cat x/r y/r"), "0 2 0 2");
    let batch = output.split(' ').find(|word| word.starts_with("each-")).unwrap();
    assert_eq!(project.sh(0, &format!("$0 batch undo {batch} >/dev/null; cat x/r y/r")), "0 0");

    // A run was killed between removing a result and restoring the old version.
    project.sh(1, &format!("{start} --again"));
    project.sh(0, r#"sed -i 's/"stage":{"Saved"/"is_taken_back":true,&/' ../*/saved/*.edits/*; rm x/r"#);
    project.sh(0, &format!("{repair}; {fit}"));
    assert_eq!(project.sh(0, "cat x/r y/r"), "0 2 0 2");

    for (obstacle, cause) in
        [("echo mine >> x/r", "changed since"), ("$0 trash empty", "cannot be restored"), (next_day, "20 h ago")]
    {
        project.sh(1, &format!("{start} --again"));
        let output = project.sh(1, &format!("{obstacle}; {repair}; {fit}"));
        [cause, "nothing was started", "batch undo each-", "--again"]
            .iter()
            .for_each(|it| assert_contains(&output, it));
        assert_eq!(project.sh(0, "cat y/r"), "0", "{obstacle}");
    }
    project.sh(0, &format!("$0 batch undo $({fit} 2>&1 | grep -o 'each-[0-9a-f]*') && {fit}"));
    assert_eq!(project.sh(0, "cat x/r y/r"), "0 2 0 2");

    // An edit of the job's own value is applied once, however it is spelled.
    let append = "$M 'sh append {}' :::";
    project.sh(1, &format!("echo 'test $1 = a && echo old >> $1' > append; {append} a b d/c"));
    project.sh(1, &format!("echo 'test $1 != ./b && echo new >> $1' > append; {append} ./a ./b ./d/c"));
    project.sh(0, &format!("{append} ./a b d//c"));
    assert_eq!(project.sh(0, "cat a b d/c"), "1 new 2 new 3 new");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn discarding_a_scratch_file_merges_the_jobs_without_running_them_again() {
    let update = "--batch plots --update";
    for (options, before) in [("", ""), (update, ""), ("", "touch 'R[1].pdf'"), (update, "touch 'R[1].pdf'")] {
        let project = MergeProject::new();
        project.sh(0, before);
        let plot = format!(r#"$M {options} "echo {{}} | tee R\[1].pdf {{}}.out >> $PWD/../runs" ::: a b d/c"#);
        assert_contains(&project.sh(1, &plot), r"--discard 'R\[1\].pdf'");
        project.sh(0, &plot.replace("$M", r"$M --discard 'R\[1\].pdf'"));
        assert_eq!(
            project.sh(0, "cat a.out b.out d/c.out; wc -l < ../runs; test ! -e .mutirao-conflicts"),
            "a b d/c 3"
        );
        project.sh(0, "$0 each --input . --output . --batch later --detach --discard 'tmp/' 'mkdir tmp; echo {} | tee tmp/x {}.2' ::: a b");
        project.sh(0, "$0 batch results later --wait && test -e a.2 -a -e b.2 -a ! -e tmp");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn directories_for_outputs_exist_and_renamed_ones_stay_private() {
    let project = MergeProject::new();
    let each = "$0 each --input {} --output .";
    project.sh(
        0,
        &format!(
            "mkdir -p out/new copies; for n in 1 2; do {each} 'cp {{}} copies; cat {{}} > out/new/{{}}' ::: a b; done"
        ),
    );
    assert_eq!(project.sh(0, "cat out/new/* copies/*"), "1 2 1 2");
    project.sh(1, &format!("{each} 'ls d {{}}' ::: a"));
    project.sh(0, "chmod 700 d; $M ::: 'echo more >> d/c; mv d e'");
    assert_eq!(project.sh(0, "ls -ld e | cut -c-10"), "drwx------");
}

#[test]
fn an_undo_restores_what_was_not_edited_since_and_needs_no_master() {
    let project = MergeProject::new();
    project.sh(0, "$M --batch x ::: 'echo job | tee a new; mv b moved; chmod 700 moved' 'rm -r d; echo job > edited'");
    let undo = "NODE_TO=127.0.0.1:1 $0 batch undo x";
    assert_contains(&project.sh(1, &format!("echo mine > edited; {undo}")), r#""edited" was edited after the run"#);
    assert_eq!(project.sh(0, "ls; cat a b d/c edited; test ! -x b"), "a b d edited 1 2 3 mine");
    project.sh(0, &format!("{undo} --redo"));
    assert_eq!(project.sh(0, "ls; cat a moved; test -x moved"), "a edited moved new job 2");
    project.sh(1, &format!("rm edited; chmod a-w new; {undo}"));
    assert_eq!(project.sh(0, "cat new"), "job");
    assert_contains(&project.sh(0, "$0 trash ls"), "/a -> ");
    assert_contains(&project.sh(1, &format!("$0 trash empty; {undo}")), "nothing was changed");
    assert_contains(&project.sh(1, "$0 each --batch y touch ::: z; $0 batch undo y"), "shared directory");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn one_generation_of_outputs_is_kept_and_the_trash_expires() {
    let project = MergeProject::new();
    let trashed = "cat ../*/trash/outputs/* ../*/trash/runs/*/* ../*/trash/old-job/* 2>/dev/null; true";
    project.sh(0, "for n in 4 5 6; do $0 each --output {} \"echo $n | tee a > {}\" ::: out a; done");
    assert_eq!(project.sh(0, trashed), "5 5 1");
    project.sh(0, "echo edit > out; cd ../*/trash; mkdir old-job; echo 0 > old-job/a; touch -t 200101010000 expired logs/*/* old-job");
    let job = project.sh(0, "$0 submit --output out -- sh -c 'echo 7 > out' 2>&1 | sed -n 's/^job //p'");
    assert_eq!(project.sh(0, &format!("{trashed}; cat .out.edited-1")), "0 edit");
    assert_eq!(project.sh(0, &format!("$0 job undo {job} >/dev/null; cat out")), "edit");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_closed_pipe_fails_a_run_that_has_more_to_save() {
    let project = MergeProject::new();
    let each = "$M 'echo {}; echo 1 > {}' ::: x y z";
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let status = project.command(each).stdout(writer.try_clone().unwrap()).stderr(writer).status().unwrap();
    assert_eq!(status.code(), Some(1));
    assert_contains(&project.sh(0, each), "continuing");
    assert_eq!(project.sh(0, "cat x y z"), "1 1 1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_programs_own_credentials_are_never_sent() {
    let project = MergeProject::new();
    project.sh(0, "$0 admin secret secret; $0 admin token --role client --secret-file secret > d/token");
    let each = "XDG_STATE_HOME=$PWD/d/state $M ::: 'find * -type f > list'";
    let output = project.sh(0, &format!("{each}; {each}"));
    assert_contains(&output, "mutirao's own credentials are never sent");
    assert_eq!(project.sh(0, "sort list"), "a b d/c list");
}

#[test]
fn nothing_changes_in_git_or_in_caches() {
    let project = MergeProject::new();
    project.sh(0, "$M 'mkdir __pycache__; echo {} | tee __pycache__/m .git/index' ::: a b && test ! -e __pycache__");
    let output = project.sh(1, "$M ::: 'touch .git/hook; ln -s .git git; echo job > a' 'rm .git/config'");
    assert_contains(&output, r#"never merged: ".git/config", ".git/hook", "git""#);
    project.sh(1, "ln -s ../project/.git link; $M --exclude link ::: 'mkdir link; touch link/hook'");
    project.sh(1, "$0 submit --output-dir . -- sh -c 'mkdir .git; touch .git/hook'");
    assert_eq!(project.sh(0, "ls .git; cat a"), "config 1");
}

#[test]
fn a_failed_job_only_adds_files_until_a_retry_repairs_it() {
    let project = MergeProject::new();
    let line = r#"$M --batch x ::: "echo new > a; rm b; echo bad > log; test -e $PWD/../go && echo good > log""#;
    assert_contains(&project.sh(1, line), r#"failed jobs to "a" were not merged"#);
    assert_eq!(project.sh(0, "cat a b log"), "1 2 bad");
    project.sh(0, "touch ../go; $0 batch retry x --failed --wait");
    assert_eq!(project.sh(0, "cat a log; LC_ALL=C ls -A"), "new good .git a d log");
}

#[test]
fn a_failed_jobs_log_replaces_that_of_the_last_success() {
    let project = MergeProject::new();
    let each = r#"$M "cat {} | tee {}.csv > {}.log; echo {} >> $PWD/../runs; ! grep -q bad {}" ::: a b"#;
    project.sh(1, &format!("{each}; echo 5 > a; echo bad > b; {each}"));
    assert_eq!(project.sh(0, "cat b.log b.csv"), "bad 2");
    project.sh(0, &format!("echo 3 > b; {each}"));
    assert_eq!(project.sh(0, "cat b.log b.csv; tail -n +5 ../runs"), "3 3 b");
    assert_contains(&project.sh(1, "$M ::: 'echo more >> b.log; false'"), r#"failed jobs to "b.log" were not merged"#);
}

#[test]
fn outputs_are_older_than_an_edit_that_the_job_has_not_seen() {
    let project = MergeProject::new();
    project.sh(0, r#"touch -t 200101010000 a b d/c .git/config; $M ::: "echo edit > $PWD/a; cp a built""#);
    project.sh(0, "test a -nt built -a built -nt b");
    project.sh(0, "$M ::: 'cp a built' && test ! a -nt built");
}

#[test]
fn no_folder_is_named_for_a_rejected_job_without_files() {
    let output = MergeProject::new().sh(1, "$M ::: 'rm .git/config'");
    assert!(output.contains("could not be merged") && !output.contains(".mutirao-conflicts"), "{output}");
}

#[test]
fn an_update_keeps_and_counts_the_outputs_that_the_batch_no_longer_has() {
    let project = MergeProject::new();
    let update = r#"$M --batch x --update "cp {} {}.out; echo ran >> $PWD/../runs" :::"#;
    project.sh(0, &format!("{update} a b && {update} a b && {update} a"));
    assert_contains(
        &project.sh(0, &format!("{update} a")),
        r#"1 earlier output in place that the batch no longer has: "b.out""#,
    );
    assert_eq!(project.sh(0, "ls *.out; cat ../runs"), "a.out b.out ran ran");
    project.sh(0, &format!("rm b; {update} a; cat b.out; echo 2 > b"));
    project.sh(0, "for x in a b; do $M --batch y --update 'mv {} {}.moved' ::: $x; done; cat a.moved b.moved");
}

#[test]
fn an_update_sends_the_outputs_that_its_command_names_and_is_not_outdated_by_its_own() {
    let project = MergeProject::new();
    let update = |line: &str| project.sh(0, &format!("$M --batch x --update {line}"));
    let steps = [
        "'cp {} {}.n' ::: d/c.out",
        "'cat d/*.out > {}.n' ::: d/c.out",
        "'cat $(find d -name c.o*) > {}' ::: d/c.out.n",
    ];
    for (step, value) in steps.into_iter().flat_map(|step| [(step, "one"), (step, "two")]) {
        update(&format!("'echo {value} > {{}}.out' ::: d/c"));
        update(step);
        assert_eq!(project.sh(0, "cat d/c.out d/c.out.n"), format!("{value} {value}"), "{step}");
        assert_contains(&update(step), "1 kept, 0 to run");
    }
    update("gzip ::: d/c.out");
    assert_eq!(project.sh(0, "ls d"), "c c.out.gz c.out.n");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn random_runs_equal_a_loop_and_can_be_undone() {
    crate::support::file_histories::check(tempfile::tempdir().unwrap().path(), 1..=3);
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn random_runs_of_each_in_a_project_equal_a_loop_and_can_be_undone() {
    scenes::check(tempfile::tempdir().unwrap().path(), Entrance::Each, 1..=3);
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn random_runs_of_submit_equal_a_loop_and_can_be_undone() {
    scenes::check(tempfile::tempdir().unwrap().path(), Entrance::Submit, 4..=6);
}

#[test]
#[ignore = "needs cloudpickle: .ci/run terminal"]
fn random_runs_of_python_equal_a_loop_and_can_be_undone() {
    scenes::check(tempfile::tempdir().unwrap().path(), Entrance::Python, 7..=8);
}

#[test]
fn an_interrupted_run_continues_without_repeating_its_edits() {
    for each in ["$M", "$0 each --input {} --output . --discard d"] {
        let project = MergeProject::new();
        let line = format!("exec {each} 'echo more >> {{}}; touch {{}}.new; rm -rf d; echo merged'");
        let (reader, mut writer) = std::io::pipe().unwrap();
        std::io::Write::write_all(&mut writer, b"a\n").unwrap();
        let mut first = TestProcess::spawn_reading(&mut project.command(&line), reader.into());
        wait_until("the first job", || first.stdout.text().contains("merged"));
        first.kill();
        assert_contains(&project.sh(0, &format!("ls a b | {line}")), "continuing");
        assert_eq!(project.sh(0, "cat a b"), "1 more 2 more");
        project.sh(0, &format!("ls a | {line}"));
        assert_eq!(project.sh(0, "cat a"), "1 more more");
    }
}

#[test]
fn with_one_job_at_a_time_each_sees_the_changes_of_those_before_it() {
    let project = MergeProject::new();
    let step =
        "'n=$(cat a); echo $((n * 10 + {})) > a; echo $(ls d) >> seen; rm -r d; mkdir -p d/{}; ln -sf d/{} last{}'";
    project.sh(0, &format!("$M -j 1 --batch s {step} ::: 2 3 4"));
    assert_eq!(project.sh(0, "cat a seen; ls d"), "1234 c 2 3 4");
    project.sh(0, "$0 batch undo s");
    assert_eq!(project.sh(0, "cat a; echo * d/*"), "1 a b d d/c");

    let modes = project.sh(0, "$M -j 1 ::: 'mkdir -m 700 new; chmod 700 d' 'ls -ld d new | cut -c-10'; rmdir new");
    assert_contains(&modes, "drwx------ drwx------");

    // The second job fails until `ok` exists, and the repeated command continues from the first one's changes.
    let step = "'test {} = 2 -o -e $OK && echo $(cat a){} > a'";
    let each = format!("$M -j 1 --halt soon,fail=1 --env OK=$PWD/../ok {step} ::: 2 3 4");
    project.sh(1, &each);
    project.sh(0, &format!("touch ../ok; {each}"));
    assert_eq!(project.sh(0, "cat a"), "1234");
}

#[test]
fn a_detached_submit_returns_at_once_and_is_collected_later() {
    let project = MergeProject::new();
    let job = "sh -c 'until test -e $0; do sleep 0.05; done; echo $1 > c; echo $1 > $1.log; exit $2' $PWD/../../go";
    let submit = |options: &str, words: &str| {
        project.sh(0, &format!("cd d; $0 submit --project --detach {options} -- {job} {words}"))
    };
    assert_contains(&submit("--batch one", "first 0"), "batch results one --wait");
    project.sh(0, "touch ../go; cd d; $0 batch results one --wait");
    assert_eq!(project.sh(0, "cat d/c d/first.log"), "first first");

    submit("--key two", "second 0");
    project.sh(0, "cd d; $0 job show --key two --wait");
    assert_eq!(
        project.sh(0, "cat d/c; echo mine > d/c; $0 job show --key two >/dev/null 2>&1; cat d/c"),
        "second mine"
    );

    submit("--key three", "third 7");
    project.sh(1, "$0 job show --key three --wait");
    assert_eq!(project.sh(0, "cat d/c d/third.log"), "mine third");

    project.sh(0, "$0 submit --detach --key four --input a --output copy -- cp a copy; $0 job show --key four --wait");
    assert_eq!(project.sh(0, "cat copy"), "1");
}

#[test]
fn submit_saves_nothing_else_under_the_name_of_an_output_that_was_not_written() {
    let project = MergeProject::new();
    for line in ["echo printed", "echo 1 > plot.png", "mkdir sub; echo 1 > sub/x", "true"] {
        let printed = project.sh(1, &format!("$0 submit --output plot.pdf -- sh -c '{line}'"));
        assert_contains(&printed, "plot.pdf: the job wrote no such file");
        assert_eq!(project.sh(0, "echo *"), "a b d");
    }
    let others = "$0 submit --output - -- echo 1 2>/dev/null; $0 submit --output new -- sh -c 'echo 2 > $OUTPUT' 2>/dev/null; cat new";
    assert_eq!(project.sh(0, others), "1 2");
}
