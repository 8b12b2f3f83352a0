//! Tests directories and executables as job inputs and outputs, and inputs shared by many jobs.

use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::files::files;
use crate::support::ports::free_port;
use crate::support::process::{exits, succeeds};
use crate::support::server::TestServer;
use crate::support::site::SecuredDir;
use crate::support::wait_until;
use crate::support::web::{get, post, request, send};

fn write(site: &SecuredDir, name: &str, content: impl AsRef<[u8]>) {
    fs::create_dir_all(site.path(name).parent().unwrap()).unwrap();
    fs::write(site.path(name), content).unwrap();
}

fn write_script(site: &SecuredDir, name: &str, line: &str) {
    write(site, name, format!("#!/bin/sh\n{line}\n"));
    fs::set_permissions(site.path(name), fs::Permissions::from_mode(0o755)).unwrap();
}

fn text(site: &SecuredDir, name: &str) -> String {
    fs::read_to_string(site.path(name)).unwrap()
}

fn is_executable(site: &SecuredDir, name: &str) -> bool {
    site.path(name).metadata().unwrap().permissions().mode() & 0o100 != 0
}

/// Builds a `mutirao submit` command for a shell line.
fn submit(site: &SecuredDir, master: &TestMaster, options: &str, line: &str) -> Command {
    let mut command = site.command(&format!("submit --to {} shell.run {options} -- sh -c", master.address()));
    command.arg(line);
    command
}

/// Runs a shell line with the file set `set` as its input, and returns the finished job.
fn run_with(master: &TestMaster, set: &str, line: &str) -> Value {
    let job = json!({"SERVICE": "shell", "PARAMS": {"line": line}, "FILES": set});
    post(master.node.port, "/jobs?wait=20s", &job).json()
}

#[test]
fn directories_keep_their_structure_and_the_executable_bit_in_both_directions() {
    let site = SecuredDir::new();
    // The directory's total size exceeds this per-file limit.
    let master = TestMaster::start(&["--max-file-bytes", "1M"]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    write_script(&site, "tools/run.sh", "data/bin/say && cp -R data copy && cp run.sh again.sh");
    write_script(&site, "data/bin/say", "echo hello");
    (0..1500).for_each(|nth| write(&site, &format!("data/many/{nth}"), format!("{nth:1000}")));
    fs::create_dir(site.path("data/empty")).unwrap();
    symlink("../tools", site.path("data/linked")).unwrap();
    if cfg!(target_os = "linux") {
        fs::write(site.path("data").join(OsStr::from_bytes(b"caf\xe9 ..\\x")), "odd").unwrap();
    }
    let options = "--input data/ --input tools/run.sh --output-dir out";
    let line = format!("submit --to {} shell.run {options} -- ./run.sh", master.address());
    assert_eq!(site.ok(&line), "hello\n");
    succeeds(Command::new("diff").arg("-r").arg(site.path("data")).arg(site.path("out/copy")));
    assert!(is_executable(&site, "out/again.sh") && is_executable(&site, "out/copy/bin/say"));
    assert!(!is_executable(&site, "out/copy/many/0") && !site.path("out/data").exists());

    let line = "echo top > say; echo changed >> bin/say; cp bin/say new";
    fs::create_dir(site.path("bin")).unwrap();
    succeeds(&mut submit(&site, &master, "--input data/bin --output bin/say --output new", line));
    assert!(text(&site, "bin/say").ends_with("changed\n") && is_executable(&site, "bin/say"));
    assert!(is_executable(&site, "new"));

    succeeds(&mut submit(&site, &master, "--output-dir flat", "for n in $(seq 1100); do echo $n > $n; done"));
    assert_eq!(files(&site.path("flat")).len(), 1100);
}

#[test]
fn inputs_that_cannot_be_sent_are_named_before_a_job_exists() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&["--max-file-bytes", "1M"]);
    write(&site, "large/file", vec![0; 2 << 20]);
    ["loop/a", "dangling/a", "other/loop"].iter().for_each(|name| write(&site, name, name));
    symlink("../loop", site.path("loop/self")).unwrap();
    symlink("../absent", site.path("dangling/link")).unwrap();
    for (inputs, expected) in [
        ("large", "--max-file-bytes"),
        ("loop", "loop/self: this symbolic link points to one of its own parent directories"),
        ("dangling", "dangling/link: broken symbolic link"),
        ("loop/a --input dangling/a", "two inputs are named"),
    ] {
        site.fails(&format!("submit --to {} shell.run --input {inputs} -- true", master.address()), 1, expected);
    }
    assert_eq!(master.count("QUEUED"), 0);
}

#[test]
fn outputs_never_follow_a_link_in_the_target_directory() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    write(&site, "outside/file", "precious");
    write(&site, "out/other", "");
    symlink("../outside", site.path("out/dir")).unwrap();
    symlink("../outside/file", site.path("out/file")).unwrap();
    let line = "mkdir dir good; echo job | tee file dir/file dir/new good/file";
    let (_, errors) = exits(1, &mut submit(&site, &master, "--output-dir out", line));
    assert!(errors.contains("is a link"), "{errors}");
    assert!(text(&site, "outside/file") == "precious" && !site.path("outside/new").exists());
    assert_eq!(text(&site, "out/good/file"), "job\n");
}

#[test]
fn a_shared_set_reaches_a_worker_once_and_no_job_changes_it_for_the_next() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let downloaded = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&downloaded);
    let relay = TestServer::forwarding(free_port(), master.node.port, move |way, mut source, mut sink| {
        let mut buffer = [0; 65536];
        while let Ok(count @ 1..) = source.read(&mut buffer) {
            counter.fetch_add(if way == 1 { count as u64 } else { 0 }, SeqCst);
            let _ = sink.write_all(&buffer[..count]);
        }
        let _ = sink.shutdown(Shutdown::Write);
    });
    let mut upload =
        send(master.node.port, "PUT /files/s/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 500000\r\n\r\n");
    upload.send(super::files::noise(&site, "a", 500_000));
    assert_eq!(upload.response().status, 200);
    let params = json!({"line": "[ $(ls) = a ] && wc -c < a && echo $JOB_ID | tee -a a > b"});
    let job = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "FILES": "s"});
    let jobs = Vec::from_iter((0..12).map(|_| master.ask(&job)));
    let _worker = site.node(&format!("worker --master {} --allow-exec --slots 4", relay.forever().address()));
    for job in jobs {
        let ended = master.result(job["JOB_ID"].as_str().unwrap());
        assert_eq!(ended["RESULT"]["STDOUT"].as_str().map(str::trim), Some("500000"), "{ended}");
    }
    assert!((500_000..1_000_000).contains(&downloaded.load(SeqCst)));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_held_set_outlives_its_jobs_and_one_that_is_made_again_is_not_taken_from_the_cache() {
    let master = TestMaster::start(&["--keep-results", "1"]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let port = master.node.port;
    let is_gone = |set: &str| get(port, &format!("/files/{set}")).json()["files"] == json!({});
    for content in ["one", "two"] {
        assert_eq!(request(port, "POST /files/s", &[], "").json(), json!({"held": true}));
        ["s", "witness"].iter().for_each(|set| _ = request(port, &format!("PUT /files/{set}/a"), &[], content));
        // Each job evicts the previous one from the master's records.
        for set in ["s", "witness", "_none"] {
            run_with(&master, set, "true");
        }
        wait_until("the set without a hold to be deleted", || is_gone("witness"));
        assert_eq!(run_with(&master, "s", "cat a")["RESULT"]["STDOUT"], content);
        run_with(&master, "_none", "true");
        request(port, "POST /files/s?hold=false", &[], "");
        wait_until("the set to be deleted", || is_gone("s"));
    }
}

#[test]
fn an_archive_made_by_tar_is_unpacked_unless_it_has_a_link() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    write_script(&site, "tree/bin/say", "echo hello");
    let run = |set: &str| {
        let archive = succeeds(Command::new("tar").args(["cf", "-", "."]).current_dir(site.path("tree")));
        request(master.node.port, &format!("PUT /files/{set}/.mutirao-1.tar"), &[], &archive);
        run_with(&master, set, "bin/say")
    };
    assert_eq!(run("good")["RESULT"]["STDOUT"], "hello\n");
    symlink("bin", site.path("tree/link")).unwrap();
    let refused = run("bad");
    assert!(refused["STATUS"] == "NOK" && refused["REASON"].to_string().contains("link"), "{refused}");
}

#[test]
fn each_and_a_file_of_jobs_share_their_inputs_and_the_results_have_the_files_of_each_job() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "2"]);
    let to = master.address();
    write_script(&site, "bin/step", "mkdir out; cat params.json > out/$1; echo $1 > result.json; rm params.json");
    // This file name and the output name above have a special meaning for a single job, but not here.
    write(&site, "params.json", "no JSON");
    write(&site, "list", "a\nb\nc\nd\n");
    let options = "--batch one --input bin/step --input params.json --output-dir first";
    succeeds(
        site.command(&format!("each --to {to} {options} bin/step")).stdin(fs::File::open(site.path("list")).unwrap()),
    );
    let job = |name| json!({"SERVICE": "shell", "PARAMS": {"command": ["bin/step", name]}}).to_string() + "\n";
    write(&site, "jobs", ["a", "b", "c", "d"].map(job).concat());
    site.ok(&format!("submit --to {to} --batch two --file jobs --input bin --input params.json"));
    site.ok(&format!("batch results two --to {to} --wait --output-dir second"));
    for dir in ["first", "second"] {
        let mut names = Vec::new();
        for job in fs::read_dir(site.path(dir)).unwrap() {
            let saved = job.unwrap().path().join("files");
            let name = fs::read_to_string(saved.join("result.json")).unwrap().trim().to_owned();
            assert_eq!(files(&saved).len(), 2);
            assert_eq!(fs::read_to_string(saved.join("out").join(&name)).unwrap(), "no JSON");
            names.push(name);
        }
        names.sort();
        assert_eq!(names, ["a", "b", "c", "d"], "{dir}");
    }
}
