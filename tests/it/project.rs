//! Tests `--project` from a subdirectory: the paths that users type, and the commands that follow a run.

use crate::batch::assert_contains;
use crate::each_merge::MergeProject;

/// Runs a script in the subdirectory `d`, in which `$P` is `each --project`.
#[track_caller]
fn in_subdirectory(project: &MergeProject, code: i32, script: &str) -> String {
    project.sh(code, &format!("P=\"$0 each -k --project\"; cd d; {script}"))
}

#[test]
fn jobs_start_in_the_subdirectory_and_are_merged_and_undone_from_there() {
    let project = MergeProject::new();
    let sh = |code, script: &str| in_subdirectory(&project, code, script);
    sh(
        0,
        "mkdir -p ../tools/lib; touch ../tools/conda-meta; ln -s $PWD/../a absolute; ln -s /none broken; mkfifo pipe",
    );
    sh(0, "$P --exclude ../tools --batch x 'cat c absolute {} > {}.out; test ! -e ../tools' ::: ../a ../b");
    assert_eq!(sh(0, "cat ../a.out ../b.out"), "3 1 1 3 1 2");
    sh(0, "rm -r ../tools");
    assert!(sh(3, "$0 submit --project -- sh -c 'cat c; exit 3'").ends_with(" 3"));
    sh(0, "$0 submit --project -- sh -c 'echo more >> absolute; mv c e'");
    assert_eq!(sh(0, "cat ../a e; test -L absolute"), "1 more 3");
    assert_eq!(sh(0, "$0 batch undo last >/dev/null && $0 batch undo x >/dev/null; cat ../a c; ls .."), "1 3 a b d");
}

#[test]
fn a_plain_job_gets_its_project_at_another_path() {
    let project = MergeProject::new();
    let sh = |code, script: &str| in_subdirectory(&project, code, script);
    let elsewhere = "$P --plain 'cat {}; pwd > seen' ::: c 2>/dev/null && test $(cat seen) != $PWD";
    assert_eq!(sh(0, elsewhere), "3");
    assert_contains(&sh(1, "$0 submit --project --plain -- cat $PWD/c"), "with --plain, jobs do not see the project");
    assert_contains(&sh(2, "$0 submit --plain sleep.run {}"), "--plain is only for the commands");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn later_commands_and_options_take_paths_as_the_user_types_them() {
    let project = MergeProject::new();
    let sh = |code, script: &str| in_subdirectory(&project, code, script);
    sh(0, "$0 each --project --batch later --detach --discard tmp/x 'mkdir tmp; echo {} | tee tmp/x {}.out' ::: 1 2");
    assert_eq!(sh(0, "$0 batch results later --wait >/dev/null 2>&1; cat *.out; ls tmp"), "1 2");

    let append = "$P --batch edit 'sh fit {}' ::: ../a ../b";
    sh(1, &format!("echo 'test $1 = ../a && echo old >> $1' > fit; {append}"));
    let output = sh(0, "echo 'echo new >> $1' > fit; $0 batch retry edit --input fit --wait");
    assert_contains(&output, r#"earlier version of "d/fit""#);
    assert_eq!(sh(0, "cat ../a ../b"), "1 old 2 new");

    sh(0, "$P --exclude ../a --dataset ../b --output {}.n --output-dir all 'cat ../b > {}.n; test ! -e ../a' ::: x");
    assert_eq!(sh(0, "cat x.n all/*/exit"), "2 new 0");
    assert_contains(&sh(1, "$P --exclude ../a cat ::: ../a"), "add --input ../a");
    assert_contains(&sh(1, "$0 each --input . cat ::: ../a"), "add --input ../a");

    let count = r#"$P --batch u --update "cp {} {}.copy; echo ran >> $PWD/../../runs" ::: c"#;
    assert_eq!(sh(0, &format!("({count}; {count}) >/dev/null 2>&1; cat ../../runs c.copy")), "ran 3");
    let once = "$0 submit --project --batch s --update -- sh -c 'echo more >> c'";
    assert_eq!(sh(0, &format!("({once} && {once}) >/dev/null 2>&1; cat c")), "3 more");

    assert_contains(&sh(2, "HOME=$(dirname $PWD); cd; $P true ::: 1"), "too broad");
    assert_contains(&sh(2, "$P .. true ::: 1"), "--project=DIR");
    assert_contains(&sh(2, "$0 submit --project sleep"), "needs a command");
    assert_contains(&sh(0, "head -c 11000000 /dev/zero > ../big; $P true ::: 1"), "/project (");
}

/// The file has only the header of a program for the processor that this machine does not have.
#[test]
#[cfg(target_os = "linux")]
fn compiled_inputs_keep_jobs_from_workers_with_another_processor() {
    let (own, other, number) =
        if cfg!(target_arch = "aarch64") { ("aarch64", "x86_64", 76) } else { ("x86_64", "aarch64", 267) };
    let project = MergeProject::new();
    let sh = |code, script: &str| in_subdirectory(&project, code, script);
    sh(0, &format!(r"printf '\177ELF\2\1%012d\{number}\0' 0 > ../fit; chmod +x ../fit"));
    assert_eq!(sh(0, "$P 'wc -c < {}' ::: ../fit 2>/dev/null"), "20", "a job that only reads the file must not wait");

    for submit in ["each --batch b --project --detach ../fit ::: 1", "submit --batch b --input ../fit -- ./fit"] {
        assert_contains(&sh(0, &format!("$0 {submit}; $0 why b; $0 batch cancel b")), &format!("linux-{other}"));
    }
    assert_eq!(sh(0, &format!("$P --needs linux-{own} '../fit; echo {{}}' ::: ran 2>/dev/null")), "ran");
}
