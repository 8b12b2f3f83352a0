//! Tests per-job input and output files, and when a job's outputs may overwrite the user's files.

use std::process::Command;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{TestProcess, exits, succeeds};
use crate::support::site::SecuredDir;

/// A user's directory, with a master and a worker.
struct UserFilesFixture {
    _worker: TestProcess,
    master: TestMaster,
    site: SecuredDir,
}

impl UserFilesFixture {
    fn new() -> UserFilesFixture {
        let master = TestMaster::start(&["--max-file-bytes", "2000000"]);
        UserFilesFixture { _worker: worker(&master, "w", &["--allow-exec"]), master, site: SecuredDir::new() }
    }

    fn shell(&self, lines: &str) -> Command {
        let mut shell = self.site.shell(&format!("mkdir -p desk; cd desk; {lines}"));
        shell.env("NODE_TO", self.master.address());
        shell
    }

    #[track_caller]
    fn ok(&self, lines: &str) -> String {
        succeeds(&mut self.shell(lines))
    }

    #[track_caller]
    fn assert_stderr(&self, lines: &str, code: i32, expected: &str) {
        let (_, errors) = exits(code, &mut self.shell(lines));
        assert!(errors.contains(expected), "{lines}: {errors}");
    }
}

#[test]
fn a_command_changes_the_users_directory_whether_it_runs_there_or_in_a_private_one() {
    let fixture = UserFilesFixture::new();
    fixture.ok("echo 1 > a; node submit --wait -- cp a b; node submit --wait --input b -- cp b c");
    fixture.ok("node submit --wait --setup 'echo 2 > made' -- cp made d");
    fixture.ok("node each --input {} --checkpoint step 'echo {} > step; cp {} {}.copy' ::: c d");
    assert_eq!(fixture.ok("echo *; cat *.copy"), "a b c c.copy d d.copy\n1\n2\n");
}

#[test]
fn a_command_that_reads_gets_the_piped_input_or_fails() {
    let fixture = UserFilesFixture::new();
    fixture.ok("seq 3 > in; echo old > keep");
    for line in [
        "seq 5 | node submit --wait -- wc -l",
        "seq 5 | node submit --output keep -- sh -c 'cat | sort > keep'",
        "node submit --project -- sh -c 'sort > keep' < in",
        "seq 5 | node each 'wc -l; : {}' ::: a",
        // This pipe is empty and stays open.
        "mkfifo ../pipe; node submit --wait -- cat 0<> ../pipe",
    ] {
        fixture.assert_stderr(line, 1, "--input -");
    }
    fixture.assert_stderr("node submit --wait -- sh -c 'sort > keep' < in", 2, "--input -");
    assert_eq!(fixture.ok("node submit --wait -- cat keep 0<> ../pipe"), "old\n");
    assert_eq!(fixture.ok("node submit --wait --input - -- cat < in"), "1\n2\n3\n");
    let each_line = "while read n; do node submit --wait -- echo $n; done";
    assert_eq!(fixture.ok(&format!("{each_line} < in; seq 4 5 | {each_line}")), "1\n2\n3\n4\n5\n");
}

#[test]
fn each_job_gets_only_its_own_files_and_its_outputs_arrive_in_place() {
    let fixture = UserFilesFixture::new();
    fixture.ok("mkdir in; echo 1 > in/a.txt; echo 2 > 'in/b c.txt'");
    fixture.ok("node each --batch b --input {} --output out/{/.} 'cat in/* > out/{/.}' ::: in/*");
    assert_eq!(fixture.ok("cat out/a 'out/b c'"), "1\n2\n");
    // gzip refuses a file that has a second hard link.
    assert_eq!(fixture.ok("node each --batch c --after b --take out/{} 'gzip out/{} && ls out' ::: a"), "a.gz\n");
    let job = r#"{"SERVICE":"shell","PARAMS":{"line":"ls out"},"AFTER":"b"}"#;
    assert!(
        fixture.ok(&format!("echo '{job}' | node submit --file - --wait --after b --take out/a")).contains(r#""a\n""#)
    );
    fixture.assert_stderr("node each --after b --take {} cat ::: typo", 1, "matches no file");
    fixture.assert_stderr("node each --batch d --input {} gzip ::: in/a.txt", 0, "--output-dir DIR");
    assert_eq!(fixture.ok("node each --input {} 'cat {} {/}' ::: $PWD/in/a.txt"), "1\n1\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_output_of_an_earlier_run_does_not_count_as_written() {
    let fixture = UserFilesFixture::new();
    fixture.ok("echo 1 > a");
    for _ in 0..2 {
        fixture.assert_stderr("node each --input . --output {}.out true ::: a", 1, "NOK: the command did not write");
        fixture.ok("node each --input . --output {}.out 'cp -p {} {}.out' ::: a");
    }
    fixture.ok("node each --input . --output {} true ::: a; node each --input {}.out --output {}.out true ::: a");
    fixture.assert_stderr("node each --input {} --output {} rm ::: a", 1, "did not write");
    assert_eq!(fixture.ok("cat a a.out"), "1\n1\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_output_that_cannot_arrive_is_named_and_keeps_no_other_back() {
    let fixture = UserFilesFixture::new();
    fixture.assert_stderr("node each --output {} 'mkdir {}; echo 1 > {}/a; mkfifo {}/pipe' ::: d", 1, "\"d/pipe\"");
    fixture.ok("node each --output {} 'mkdir {}; echo 2 > {}/a; mkfifo pipe' ::: e");
    fixture.assert_stderr("mkdir -p f/a; node submit --output-dir f shell.run -- sh -c 'echo 3 | tee a b'", 1, "f/a");
    assert_eq!(fixture.ok("cat d/a e/a f/b"), "1\n2\n3\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_file_of_the_user_is_replaced_only_by_what_was_meant_and_keeps_its_mode() {
    let fixture = UserFilesFixture::new();
    fixture.ok("echo good > model; chmod 600 model");
    for rest in ["-- sh -c 'echo bad | tee log'", "-- true", "--key k --input model -- echo bad"] {
        fixture.assert_stderr(&format!("node submit --output model shell.run {rest}"), 1, "wrote no such file");
    }
    fixture.assert_stderr("echo edited >> model; node job show --key k --output model", 1, "wrote no such file");
    assert_eq!(fixture.ok("cat model"), "good\nedited\n");
    for (line, content) in [("echo 1 > model", "1\n"), ("echo 2 > $OUTPUT", "2\n")] {
        fixture.ok(&format!("node submit --key {} --output model shell.run -- sh -c '{line}'", content.trim()));
        assert_eq!(fixture.ok("cat model; find model ! -perm 600"), content);
    }
    assert_eq!(fixture.ok("echo old > model; node job show --key 2 --output model; cat model"), "2\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn our_names_and_variables_give_way_to_those_of_the_user() {
    let fixture = UserFilesFixture::new();
    assert_eq!(
        fixture.ok("echo 7 > params.json; node submit --wait --input params.json shell.run -- cat params.json"),
        "7\n"
    );
    assert_eq!(
        fixture.ok("echo 1 > a; node each --input a --env OUTPUT=mine 'echo $OUTPUT; cat {} -' ::: a"),
        "mine\n1\n"
    );
    let printed = fixture.ok("node each --output {} 'echo 1 > {}; seq 9000' ::: stdout output result.json");
    assert_eq!(printed.lines().count(), 27_000);
    assert_eq!(fixture.ok("cat stdout output result.json"), "1\n1\n1\n");
}

#[test]
fn file_times_are_preserved_both_ways_and_outputs_are_not_inputs() {
    let fixture = UserFilesFixture::new();
    fixture.ok("touch -t 200101010000 old; mkdir out; touch out/a skipped");
    fixture.ok("node each --input . --exclude 'sk*' --output-dir out --output copy 'ls; cp -p {} copy' ::: old > log");
    assert_eq!(fixture.ok("cat out/*/stdout; find copy -newer old"), "old\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_equal_file_stays_and_an_edited_one_is_set_aside() {
    let fixture = UserFilesFixture::new();
    let line = "node each --batch b --update --output {} 'echo 1 > {}' ::: a; ls -i a";
    assert_eq!(fixture.ok(line), fixture.ok(line));
    for edit in [2, 3] {
        fixture.assert_stderr(&format!("echo {edit} > a; {line}"), 0, "set aside");
    }
    assert_eq!(fixture.ok("cat a .a.edited-*"), "1\n2\n3\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_file_that_jobs_rewrite_stays_the_users_and_an_edit_during_the_job_is_kept() {
    let fixture = UserFilesFixture::new();
    let line = "node each --batch b --update --input {} --output {}";
    fixture.ok(&format!("for n in 1 2; do echo $n | tee a b; {line} 'echo job >> {{}}' ::: a b; done"));
    fixture.ok(&format!("{line} \"echo new > {{}}; echo edit > $PWD/a\" ::: a"));
    assert_eq!(fixture.ok("cat a b .*.edited-*"), "new\n2\njob\nedit\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_update_removes_only_the_folders_of_jobs_that_run_again() {
    let fixture = UserFilesFixture::new();
    let split = "node submit --batch split --update --input n --output-dir $to -- split -l 1 n";
    fixture.ok(&format!("seq 4 > n; for to in copy parts; do {split}; done; echo mine | tee parts/xad parts/notes"));
    fixture.ok("node submit --batch other --output-dir parts -- sh -c 'echo 3 > xac'");
    assert_eq!(fixture.ok(&format!("seq 1 > n; to=parts; {split}; ls parts")), "notes\nxaa\nxab\nxac\nxad\n");
    assert_eq!(fixture.ok("cat copy/*"), "1\n2\n3\n4\n");

    let each = "node each --batch b --update --output-dir jobs --output out/{}";
    fixture.ok(&format!(
        "{each} 'mkdir out/{{}}; touch out/{{}}/x' ::: a b; for job in jobs/*; do touch $job/notes; done"
    ));
    let again = format!("{each} 'mkdir out/{{}}; touch out/{{}}/y' ::: a");
    fixture.assert_stderr(&again, 0, "2 earlier outputs in place that the batch no longer has");
    assert_eq!(
        fixture.ok("echo out/*/*; ls jobs/* | grep -e notes -e exit | sort | xargs"),
        "out/a/x out/a/y out/b/x\nexit exit notes notes\n"
    );
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn saved_outputs_and_caches_are_no_inputs_unless_they_are_named() {
    let fixture = UserFilesFixture::new();
    let each = "node each --batch b --update --input . --output out/{}";
    let list = format!("{each} 'ls out | tee out/{{}}' ::: a 'b c'");
    fixture.ok(&format!("mkdir .git; {list}; mkdir __pycache__; touch .git/index __pycache__/m.pyc"));
    fixture.assert_stderr(&list, 0, "2 kept");
    assert_eq!(fixture.ok(&format!("{each} 'ls out; cp \"out/b c\" out/{{}}' ::: d")), "a\nb c\n");
    assert_eq!(fixture.ok("ls out"), "a\nb c\nd\n");
    let submit = "node submit --batch one --update --input . --output new/list -- sh -c 'ls > new/list'";
    fixture.assert_stderr(&format!("{submit} && {submit}"), 0, "1 kept");
    let file =
        r#"echo '{"SERVICE":"shell","PARAMS":{"line":"ls"}}' | node submit --file - --batch f --update --input ."#;
    fixture.assert_stderr(&format!("{file}; node batch results f --wait --output-dir f; {file}"), 0, "1 kept");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_retry_that_waits_saves_the_outputs_of_the_failed_jobs() {
    let fixture = UserFilesFixture::new();
    fixture.assert_stderr("node each --batch b --output {} \"cp $PWD/late {}\" ::: a", 1, "batch retry b");
    fixture.assert_stderr("node submit --batch b --output b -- cp $PWD/late b", 1, "late");
    fixture.assert_stderr("echo 1 > late; node batch retry b", 0, "batch results b --wait");
    fixture.ok("node batch retry b --wait");
    assert_eq!(fixture.ok("cat a b"), "1\n1\n");
}

#[test]
fn a_single_job_gets_the_directories_of_its_output_and_can_save_a_directory() {
    let fixture = UserFilesFixture::new();
    fixture.ok("node submit --output a/b/c -- sh -c 'echo 1 > a/b/c'");
    fixture.ok("node submit --output d/e -- sh -c 'mkdir d d/e && echo 2 > d/e/f'");
    assert_eq!(fixture.ok("cat a/b/c d/e/f"), "1\n2\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_a_wanted_file_fails_a_job_by_its_size() {
    let fixture = UserFilesFixture::new();
    for line in ["node each --output o/r \"$job # {}\" ::: 1", "node submit --output o/r -- sh -c \"$job\""] {
        fixture.assert_stderr(
            &format!("job='seq 400000 > scratch; echo 1 > o/r'; {line}"),
            0,
            "left behind: \"scratch\"",
        );
        fixture.assert_stderr(&format!("job='seq 400000 > o/r'; {line}"), 1, "--max-file-bytes");
    }
    fixture.assert_stderr(
        "(head -c 50000000 /dev/zero && touch read) | node submit --input - -- wc",
        1,
        "--max-file-bytes",
    );
    assert_eq!(fixture.ok("ls; cat o/r"), "o\n1\n");
}
