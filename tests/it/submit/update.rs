//! Batches that are run again, continued, read while they lack jobs, and removed, with real masters and workers.

use std::fs;
use std::io::Write;
use std::path::Path;

use mutirao::{Client, JobOptions, ServiceName, Submit, json};

use crate::batch::{Desk, has};
use crate::each::start;
use crate::support::farm::Master;
use crate::support::wait_until;

#[test]
fn an_update_says_what_changes_and_a_dry_run_only_says_it() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    let line = "each --batch b --output-dir out 'echo {}; test {} != 2'";
    desk.exits(1, line, "1\n2\n3\n");
    let (plan, said) = desk.exits(0, &format!("{line} --update --dry-run"), "4\n2\n1\n");
    assert_eq!(plan, "b: 1 kept, 2 to run (1 failed before, 1 new), 1 to remove\n");
    has(&said, "cannot see changes of files outside --input");
    desk.exits(2, &format!("{line} --update"), "");
    has(&desk.exits(0, &format!("{line} --update"), "4\n3\n1\n").1, "2 kept, 1 to run (1 new), 1 to remove");
    let table = desk.node("batch results b --table");
    assert_eq!(String::from_iter(table.lines().skip(1).map(|row| &row[..1])), "431");
    assert_eq!(fs::read_dir(desk.directory.path().join("out")).unwrap().count(), 3);
    has(&desk.exits(0, &format!("{line} --update --again"), "4\n").1, "0 kept");
    has(&desk.exits(0, line, "4\n").1, "already has jobs");
}

#[test]
fn an_outdated_folder_that_was_saved_without_a_record_is_set_aside() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    let out = desk.directory.path().join("out");
    desk.exits(0, "each --batch b --update --output-dir first echo", "old\n");
    fs::rename(desk.directory.path().join("first"), &out).unwrap();
    let (_, said) = desk.exits(0, "each --batch b --update --output-dir out echo", "new\n");
    assert!(said.contains("is set aside") && !said.contains("other jobs"), "{said}");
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
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    for kept in ["0 kept", "1 kept"] {
        let (out, said) = desk.exits(0, "submit --batch one --update --wait shell.run -- seq 20000", "");
        assert_eq!(out.lines().count(), 20000);
        has(&said, kept);
    }
    let file =
        |values: [u8; 2]| values.map(|it| json!({"SERVICE": "system.echo", "PARAMS": it}).to_string()).join("\n");
    let line = "submit --batch file --update --wait --file -";
    desk.exits(0, line, &file([1, 2]));
    has(&desk.exits(0, line, &file([3, 1])).1, "1 kept, 1 to run (1 new), 1 to remove");
    assert_eq!(desk.node("batch results file"), "3\n1\n");
}

#[test]
fn a_halted_batch_is_incomplete_until_the_same_command_has_done_the_rest_in_any_order() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let line = "each --batch b -j 1 --halt now,fail=1 'test -e fixed -o {} != 2 && echo {} | tee -a ran'";
    desk.exits(1, line, "1\n2\n3\n");
    desk.touch("fixed");
    desk.exits(1, "batch retry b --wait", "");
    has(&desk.node("batch show b"), "incomplete");
    has(&desk.exits(1, "batch results b --table --wait", "").1, "stopped before");
    assert_eq!(desk.exits(0, line, "3\n2\n1\n").0, "3\n2\n1\n");
    assert_eq!(desk.read("ran"), "1\n2\n3\n");
    assert_eq!(desk.node("batch results b"), "3\n2\n1\n");
}

#[test]
fn outputs_that_a_run_has_saved_among_its_inputs_do_not_keep_it_from_continuing() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    fs::create_dir(desk.directory.path().join("data")).unwrap();
    desk.touch("data/seed");
    let line = "each -j 1 --halt now,fail=1 --input data --output data/out/{} 'date > data/out/{}; test {} != bad'";
    desk.exits(1, line, "a\nbad\n");
    has(&desk.exits(0, line, "b\na\n").1, "1 kept, 1 to run");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_batch_stays_open_for_each_of_its_submitters_unless_it_is_declared_complete() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    for (name, close) in [("a", "batch close a"), ("b", "value rm mutirao.open:b")] {
        let (mut slow, _input) = start(&desk, &format!("each --batch {name} echo"), "1\n");
        wait_until("the first job", || slow.stdout.text().contains('1'));
        desk.node(&format!("each --batch {name} echo ::: 2"));
        slow.kill();
        desk.exits(6, &format!("batch results {name}"), "");
        has(&desk.node(&format!("why {name}")), "still being submitted");
        desk.node(close);
        desk.node(&format!("batch show {name} --wait"));
    }
    let (slow, mut input) = start(&desk, "each --batch c echo", "1\n");
    wait_until("the first job", || slow.stdout.text().contains('1'));
    let (mut reader, _) = start(&desk, "batch results c --wait", "");
    wait_until("the note", || reader.stderr.text().contains("still being submitted"));
    input.write_all(b"2\n").unwrap();
    drop(input);
    assert!(reader.wait().0.success());
    wait_until("both outputs", || reader.stdout.lines() == ["1", "2"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_successor_is_told_of_failures_and_gets_no_output_that_is_not_whole() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    desk.exits(1, "each --batch b 'echo {}; exit {}' ::: 0 3", "");
    let out = desk.node("submit --after-any b --wait shell.run -- cat after/b.stdout after/b.failed");
    let failed: mutirao::Value = serde_json::from_str(out.strip_prefix("0\n").unwrap()).unwrap();
    assert_eq!([&failed["STATUS"], &failed["ROW"]["N"]], [&json!("NOK"), &json!(2)]);

    let long = desk.node("submit shell.run -- seq 100000");
    for printed in [long.trim().to_owned(), format!("'{}'", long.trim())] {
        has(&desk.node(&format!("submit --after {printed} --wait -- sh -c 'wc -l after/*.stdout'")), "100000 after");
    }
    let told = desk.exits(0, "submit --wait -- seq 10000", "").1;
    let cut = told.lines().find_map(|line| line.strip_prefix("job ")).unwrap();
    has(&desk.exits(1, &format!("submit --after {cut} --wait -- true"), "").1, "only the end");
    desk.node("submit --batch left --after-any b --wait shell.run -- sh -c 'mkfifo pipe; date > file'");
    desk.exits(1, "batch show left --wait", "");
    has(&desk.exits(1, "submit --after left --wait shell.run -- true", "").1, "pipe");
    desk.node("submit --after left --take file --wait shell.run -- cat file");
}

#[test]
fn a_file_of_two_runs_is_only_in_the_numbered_folders() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    desk.touch("seed");
    for _ in 0..2 {
        desk.node("submit --batch b --input seed --wait shell.run -- touch part");
    }
    has(&desk.exits(1, "each --after b cat ::: part", "").1, "two runs of batch `b` both write");
    desk.node("submit --after b --wait shell.run -- cat after/b/1/part after/b/2/part");
}

fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |data| data.len()),
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_removed_batch_frees_its_room_but_not_the_files_of_another() {
    let mut desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    desk.touch("seed");
    desk.node("each --batch a --input seed 'head -c {}M /dev/zero > out' ::: 2 8");
    desk.node("each --batch b --input seed 'head -c {}M /dev/zero > out' ::: 2");
    has(&desk.node("batch ls"), "10.00 MiB");
    assert_eq!(desk.node("batch rm a"), "a: removed\n");
    assert_eq!(bytes_in(&desk.master.state("files")) >> 20, 2);
    desk.master.crash();
    desk.exits(1, "batch show a", "");
    has(&desk.node("submit --after b --wait shell.run -- wc -c out"), "2097152");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_a_batch_with_uncopied_jobs_at_a_lost_master_is_incomplete() {
    let mut first = Desk::new(&["--lend", "nobody"]);
    let master = Master::start(&["--name", "beta", "--lend", "nobody", "--peer", &first.master.address()]);
    let second = Desk { master, directory: tempfile::tempdir().unwrap() };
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
    has(&second.exits(6, "batch results split", "").1, "lacks its jobs at master");
    for line in ["submit --after split sleep", "batch rm split", "each --batch split --update echo ::: 2"] {
        has(&second.exits(1, line, "").1, "lacks its jobs at master");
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
    let desk = Desk::new(&[]);
    let mut client = Client::new(desk.master.address()).unwrap();
    let name = ServiceName::new("b").unwrap();
    let job = |value: u8| (Submit::to("system.echo", &json!(value)).unwrap(), JobOptions::default());
    let (first, _) = client.update_batch(&name, [1, 2].map(job)).unwrap();
    let (second, report) = client.update_batch(&name, [3, 1].map(job)).unwrap();
    assert_eq!((&second[1], report.kept, report.removed), (&first[0], 1, 1));
    assert_eq!(client.batch(&name).unwrap(), second);
    client.publish("mutirao.open:b:other", "").unwrap();
    has(&client.batch(&name).unwrap_err().to_string(), "still being submitted");
    client.remove_batch(&name).unwrap();
    has(&client.batch(&name).unwrap_err().to_string(), "no batch");
}
