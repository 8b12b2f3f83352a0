//! Tests masters and workers whose disks are full or mounted `noexec`.

use std::fs;

use serde_json::json;

use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, exits, succeeds};
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::wait_until;

/// A tmpfs mount that is unmounted on drop.
pub(crate) struct Tmpfs(pub(crate) tempfile::TempDir);

impl Tmpfs {
    pub(crate) fn mount(options: &str) -> Tmpfs {
        let directory = tempfile::tempdir().unwrap();
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs"])
            .arg(directory.path())
            .status()
            .expect("mount starts");
        assert!(mounted.success(), "mounting needs root");
        Tmpfs(directory)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[test]
#[ignore = "needs root, to mount a tmpfs: .ci/run root"]
fn a_full_disk_refuses_with_retry_and_loses_nothing() {
    let small = Tmpfs::mount("size=1m");
    let data = small.0.path().to_str().unwrap().to_owned();
    let port = free_port();
    let start = || crate::support::NodeProcess::start_on(port, &["--name", "alpha", "--data-dir", &data]);
    let mut node = start();
    let mut accepted = Vec::new();
    let refused = loop {
        let key = format!("key-{}", accepted.len());
        let submit = json!({"TASK": "SUBMIT", "SERVICE": "nobody", "PARAMS": "x".repeat(4000), "KEY": key});
        let answer = node.ask(&submit.to_string());
        match answer["RESPONSE"].as_str() {
            Some("OK") => accepted.push(key),
            _ => break answer,
        }
        assert!(accepted.len() < 1000, "1 MiB never became full");
    };
    assert_eq!((&refused["ERROR"], &refused["RETRY"]), (&json!("STORE_FAILED"), &json!(true)), "{refused}");
    assert!(accepted.len() > 20, "only {} fitted", accepted.len());
    node.assert_healthy();
    let doctor = crate::support::process::command(["doctor", &node.address()]).output().unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("PROBLEM  disk"), "{doctor:?}");
    node.process.kill();
    let node = start();
    for key in &accepted {
        let answer = node.ask(&json!({"TASK": "RESULT", "KEY": key}).to_string());
        assert_eq!(answer["STATUS"], "QUEUED", "{key} was lost: {answer}");
    }
}

#[test]
#[ignore = "needs root, to mount a tmpfs: .ci/run root"]
fn a_batch_with_files_waits_for_room_at_each_step_and_no_job_runs_twice() {
    let site = SecuredDir::new();
    // The file store keeps 128 MiB of the disk free.
    let [of_master, of_worker] = ["size=140m"; 2].map(Tmpfs::mount);
    let fill = |disk: &Tmpfs| fs::write(disk.0.path().join("other"), vec![0; 16 << 20]).unwrap();
    let free = |disk: &Tmpfs| fs::remove_file(disk.0.path().join("other")).unwrap();
    let master = TestMaster::run(free_port(), of_master.0.path(), &[]);
    let to = master.address();
    let doctor_says = |text: &str| {
        let report = || site.command(&format!("doctor {to}")).output().unwrap().stdout;
        wait_until(text, || String::from_utf8_lossy(&report()).contains(text));
    };
    let _worker = site.spawn(&format!("worker --master {to} --allow-exec --data-dir {}", of_worker.0.path().display()));

    fill(&of_worker);
    let lines = r#"seq 50000 > a; seq 60000 > b
        wait_for() { for try in $(seq 1200); do test -e $1 || sleep 0.05; done; }
        (echo a; wait_for more; echo b) | node each --attempts 1 --input {} --output {}.out \
            "echo {} >> $SITE/ran; until test -e $SITE/go; do sleep 0.05; done; tac {} > {}.out""#;
    let mut client = TestProcess::spawn(site.shell(lines).env("NODE_TO", &to));
    doctor_says("a worker is rejecting jobs");
    free(&of_worker);
    wait_until("the first job to run", || site.path("ran").exists());

    fill(&of_master);
    succeeds(&mut site.shell("touch go more"));
    doctor_says("jobs are waiting, because there is no disk space");
    wait_for_stderr(&client, "waiting for free disk space");
    free(&of_master);
    assert!(client.wait().0.success());
    assert_eq!(succeeds(&mut site.shell("tac a | cmp - a.out; tac b | cmp - b.out; cat ran")), "a\nb\n");
}

#[test]
#[ignore = "needs root, to mount a tmpfs: .ci/run root"]
fn a_full_disk_evicts_only_displaced_results_and_then_the_client_says_that_jobs_wait() {
    let site = SecuredDir::new();
    // There is room for three outputs.
    let disk = Tmpfs::mount("size=168m");
    let master = TestMaster::run(free_port(), disk.0.path(), &[]);
    let to = master.address();
    let _worker = site.spawn(&format!("worker --master {to} --allow-exec --slots 1"));
    let sweep = |batch: &str, values: &str| {
        let command = "'head -c 10M /dev/urandom > {}.out'";
        format!("touch seed; node each --to {to} --batch {batch} --update --input seed {command} ::: {values}")
    };
    let run = |values: &str| exits(0, &mut site.shell(&sweep("b", values))).1;
    run("1 2 3");
    run("3");
    run("3 4");
    assert!(run("2 3 4").contains("2 kept, 1 restored, 0 to run"));
    let mut client = TestProcess::spawn(&mut site.shell(&sweep("other", "5")));
    wait_for_stderr(&client, "the master's disk is full");
    assert!(run("3 4").contains("2 kept, 0 to run, 1 to remove"));
    assert!(client.wait().0.success());
}

#[test]
#[ignore = "needs root, to mount a tmpfs: .ci/run root"]
fn a_worker_without_root_explains_noexec_and_removes_read_only_directories() {
    let site = SecuredDir::new();
    let disk = Tmpfs::mount("size=140m,noexec");
    let master = TestMaster::start(&[]);
    // Without its capabilities, root is bound by permissions like anybody else.
    let worker = format!("worker --master {} --allow-exec --data-dir {}", master.address(), disk.0.path().display());
    let _worker = TestProcess::spawn(
        &mut site.shell(&format!("exec setpriv --bounding-set=-all --inh-caps=-all \"$0\" {worker}")),
    );
    let lines =
        "echo true > run; chmod +x run; node each --input run 'mkdir d; touch d/left; chmod a-w d; ./{}' ::: run";
    let (_, errors) = exits(1, site.shell(lines).env("NODE_TO", master.address()));
    assert!(errors.contains("mounted noexec"), "{errors}");
    assert!(crate::support::files::files(disk.0.path()).iter().all(|path| !path.ends_with("left")));
}
