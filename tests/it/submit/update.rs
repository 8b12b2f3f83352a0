//! Tests updating, resuming and removing batches, and reading incomplete ones, with real masters and workers.

use std::fs;
use std::io::Write;
use std::path::Path;

use mutirao::{Client, JobOptions, ServiceName, Submit, json};

use crate::batch::{CliFixture, assert_contains};
use crate::each::start;
use crate::support::farm::TestMaster;
use crate::support::wait_until;

#[test]
fn an_update_says_what_changes_and_a_dry_run_only_says_it() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    let with = |options: &str| format!("each --batch b --output-dir out {options} 'echo {{}}; test {{}} != 2'");
    fixture.exits(1, &with("--update"), "1\n2\n3\n");
    let (plan, _) = fixture.exits(0, &with("--update --dry-run"), "4\n2\n1\n");
    assert_eq!(plan, "b: 1 kept, 2 to run (1 failed before, 1 new), 1 to remove\n");
    fixture.exits(2, &with("--update"), "");
    assert_contains(&fixture.exits(0, &with("--update"), "4\n3\n1\n").1, "2 kept, 1 to run (1 new), 1 to remove");
    let table = fixture.node("batch results b --table");
    assert_eq!(String::from_iter(table.lines().skip(1).map(|row| &row[..1])), "431");
    assert_eq!(fs::read_dir(fixture.directory.path().join("out")).unwrap().count(), 4);
    assert_contains(&fixture.exits(0, &with("--update --again"), "4\n").1, "0 kept");
    assert_contains(&fixture.exits(0, &with(""), "4\n").1, "already has jobs");
}

#[test]
fn an_outdated_folder_that_was_saved_without_a_record_is_set_aside() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    let out = fixture.directory.path().join("out");
    fixture.exits(0, "each --batch b --update --output-dir first echo", "old\n");
    fs::rename(fixture.directory.path().join("first"), &out).unwrap();
    let (_, output) = fixture.exits(0, "each --batch b --update --output-dir out 'echo new; : {}'", "old\n");
    assert!(output.contains("is set aside") && !output.contains("other jobs"), "{output}");
    let mut folders = Vec::from_iter(fs::read_dir(out).unwrap().flatten().map(|folder| {
        let is_hidden = folder.file_name().to_string_lossy().starts_with('.');
        (is_hidden, fs::read_to_string(folder.path().join("stdout")).unwrap())
    }));
    folders.sort();
    assert_eq!(folders, [(false, "new\n".to_owned()), (true, "old\n".to_owned())]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_kept_job_prints_all_its_output_and_a_file_of_jobs_is_updated_too() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    for kept in ["0 kept", "1 kept"] {
        let (out, output) = fixture.exits(0, "submit --batch one --update --wait shell.run -- seq 20000", "");
        assert_eq!(out.lines().count(), 20000);
        assert_contains(&output, kept);
    }
    let file =
        |values: [u8; 2]| values.map(|it| json!({"SERVICE": "system.echo", "PARAMS": it}).to_string()).join("\n");
    let line = "submit --batch file --update --wait --file -";
    fixture.exits(0, line, &file([1, 2]));
    assert_contains(&fixture.exits(0, line, &file([3, 1])).1, "1 kept, 1 to run (1 new), 1 to remove");
    assert_eq!(fixture.node("batch results file"), "3\n1\n");
}

#[test]
fn a_halted_batch_is_incomplete_until_the_same_command_has_done_the_rest_in_any_order() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let line = "each --batch b -j 1 --halt now,fail=1 'test -e fixed -o {} != 2 && echo {} | tee -a ran'";
    fixture.exits(1, line, "1\n2\n3\n");
    fixture.touch("fixed");
    fixture.exits(1, "batch retry b --wait", "");
    assert_contains(&fixture.node("batch show b"), "incomplete");
    assert_contains(&fixture.exits(1, "batch results b --table --wait", "").1, "stopped before");
    assert_eq!(fixture.exits(0, line, "3\n2\n1\n").0, "3\n2\n1\n");
    assert_eq!(fixture.read("ran"), "1\n2\n3\n");
    assert_eq!(fixture.node("batch results b"), "3\n2\n1\n");
}

#[test]
fn outputs_that_a_run_has_saved_among_its_inputs_do_not_keep_it_from_continuing() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    fs::create_dir(fixture.directory.path().join("data")).unwrap();
    fixture.touch("data/seed");
    let line = "each -j 1 --halt now,fail=1 --input data --output data/out/{} 'date > data/out/{}; test {} != bad'";
    fixture.exits(1, line, "a\nbad\n");
    assert_contains(&fixture.exits(0, line, "b\na\n").1, "1 kept, 1 to run");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_batch_stays_open_for_each_of_its_submitters_unless_it_is_declared_complete() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    for (name, close) in [("a", "batch close a"), ("b", "value rm mutirao.open:b")] {
        let (mut slow, _input) = start(&fixture, &format!("each --batch {name} echo"), "1\n");
        wait_until("the first job", || slow.stdout.text().contains('1'));
        fixture.node(&format!("each --batch {name} echo ::: 2"));
        slow.kill();
        fixture.exits(6, &format!("batch results {name}"), "");
        assert_contains(&fixture.node(&format!("why {name}")), "still being submitted");
        fixture.node(close);
        fixture.node(&format!("batch show {name} --wait"));
    }
    let (slow, mut input) = start(&fixture, "each --batch c echo", "1\n");
    wait_until("the first job", || slow.stdout.text().contains('1'));
    let (mut reader, _) = start(&fixture, "batch results c --wait", "");
    wait_until("the note", || reader.stderr.text().contains("still being submitted"));
    input.write_all(b"2\n").unwrap();
    drop(input);
    assert!(reader.wait().0.success());
    wait_until("both outputs", || reader.stdout.lines() == ["1", "2"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_dependent_learns_of_failures_and_gets_no_incomplete_output() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    fixture.exits(1, "each --batch b 'echo {}; exit {}' ::: 0 3", "");
    let out = fixture.node("submit --after-any b --wait shell.run -- cat after/b.stdout after/b.failed");
    let failed: mutirao::Value = serde_json::from_str(out.strip_prefix("0\n").unwrap()).unwrap();
    assert_eq!([&failed["STATUS"], &failed["ROW"]["N"]], [&json!("NOK"), &json!(2)]);

    let long = fixture.node("submit shell.run -- seq 100000");
    for printed in [long.trim().to_owned(), format!("'{}'", long.trim())] {
        assert_contains(
            &fixture.node(&format!("submit --after {printed} --wait -- sh -c 'wc -l after/*.stdout'")),
            "100000 after",
        );
    }
    // A streamed job without variables has no file set, in which its whole output could be kept.
    let messages = fixture.exits(0, "submit --wait --inherit-env=false -- seq 10000", "").1;
    let cut = messages.lines().find_map(|line| line.strip_prefix("job ")).unwrap();
    assert_contains(&fixture.exits(1, &format!("submit --after {cut} --wait -- true"), "").1, "only the end");
    fixture.node("submit --batch left --after-any b --wait shell.run -- sh -c 'mkfifo pipe; date > file'");
    fixture.exits(1, "batch show left --wait", "");
    assert_contains(&fixture.exits(1, "submit --after left --wait shell.run -- true", "").1, "pipe");
    fixture.node("submit --after left --take file --wait shell.run -- cat file");
}

#[test]
fn a_file_of_two_runs_is_only_in_the_numbered_folders() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    fixture.touch("seed");
    for _ in 0..2 {
        fixture.node("submit --batch b --input seed --wait shell.run -- touch part");
    }
    assert_contains(&fixture.exits(1, "each --after b cat ::: part", "").1, "two runs of batch `b` both write");
    fixture.node("submit --after b --wait shell.run -- cat after/b/1/part after/b/2/part");
}

fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |data| data.len()),
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_removed_batch_frees_its_space_but_not_the_files_of_another() {
    let mut fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    fixture.touch("seed");
    fixture.node("each --batch a --input seed 'head -c {}M /dev/zero > out' ::: 2 8");
    fixture.node("each --batch b --input seed 'head -c {}M /dev/zero > out' ::: 2");
    assert_contains(&fixture.node("batch ls"), " 10.0");
    assert_eq!(fixture.node("batch rm a --force"), "a: removed\n");
    assert_eq!(bytes_in(&fixture.master.state("files")) >> 20, 2);
    fixture.master.crash();
    fixture.exits(1, "batch show a", "");
    assert_contains(&fixture.node("submit --after b --wait shell.run -- wc -c out"), "2097152");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_a_batch_with_uncopied_jobs_at_a_lost_master_is_incomplete() {
    let mut first = CliFixture::new(&["--lend", "nobody"]);
    let master = TestMaster::start(&["--name", "beta", "--lend", "nobody", "--peer", &first.master.address()]);
    let second = CliFixture { master, directory: tempfile::tempdir().unwrap() };
    let _workers = [first.worker("1"), second.worker("1")];
    let probe = json!({"TASK": "SUBMIT", "SERVICE": "system.echo", "COPIES": 2});
    wait_until("a second master", || first.master.ask(&probe)["RESPONSE"] == "OK");
    first.node("each --batch copied --copies 2 --update echo ::: 1 2 3");
    first.node("each --batch copied --copies 2 --update echo ::: 3 1");
    first.node("each --batch split echo ::: 1");
    second.node("each --batch split echo ::: 2");
    wait_until("the marks", || {
        let batches = second.master.ask(&json!({"TASK": "BATCHES"})).to_string();
        batches.matches("ELSEWHERE").count() == 2 && !batches.contains("OPEN")
    });
    first.master.node.process.kill();
    assert_eq!(second.node("batch results copied --wait"), "3\n1\n");
    assert_contains(&second.exits(6, "batch results split", "").1, "is missing the jobs stored on master");
    for line in ["submit --after split sleep", "batch rm split", "each --batch split --update echo ::: 2"] {
        assert_contains(&second.exits(1, line, "").1, "is missing the jobs stored on master");
    }
    assert_eq!(
        second.master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "sleep", "AFTER": "split"}))["STATUS"],
        "DELAYED"
    );
    second.node("batch close split");
    assert_eq!(second.node("batch results split"), "2\n");
}

#[test]
fn the_library_updates_lists_and_removes_a_batch() {
    let fixture = CliFixture::new(&[]);
    let mut client = Client::new(fixture.master.address()).unwrap();
    let name = ServiceName::new("b").unwrap();
    let job = |value: u8| (Submit::to("system.echo", &json!(value)).unwrap(), JobOptions::default());
    let (first, _) = client.update_batch(&name, [1, 2].map(job)).unwrap();
    let (second, report) = client.update_batch(&name, [3, 1].map(job)).unwrap();
    assert_eq!((&second[1], report.kept, report.removed), (&first[0], 1, 1));
    assert_eq!(client.batch(&name).unwrap(), second);
    client.publish("mutirao.open:b:other", "").unwrap();
    assert_contains(&client.batch(&name).unwrap_err().to_string(), "still being submitted");
    client.remove_batch(&name).unwrap();
    assert_contains(&client.batch(&name).unwrap_err().to_string(), "no batch");
}
