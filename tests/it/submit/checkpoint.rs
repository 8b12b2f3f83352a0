//! Tests `--checkpoint` and `--stop-within`: a completely written checkpoint reaches the job's next attempt, and a
//! partial one does not.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{exits, succeeds};
use crate::support::site::SecuredDir;
use crate::support::slots::MasterPair;
use crate::support::timeouts::EXPIRING;
use crate::support::web::post;
use crate::support::{wait_for, wait_until};

const EXEC: [&str; 3] = ["--allow-exec", "--grace", "0"];

/// Shell code that signals that the command has got this far, and then runs until it is stopped.
const STAY: &str = "touch $SITE/ready; while :; do sleep 1; done";

/// Shell code that prints the checkpoint and exits, if there is one.
const RESUME: &str = "test -e state && exec cat state";

/// Submits a shell command, and returns the job id.
fn submit(site: &SecuredDir, master: &TestMaster, options: &str, line: &str) -> String {
    let env = format!("--env SITE={}", site.path("").display());
    let mut command = site.command(&format!("submit --to {} {env} {options} shell.run -- sh -c", master.address()));
    succeeds(command.arg(line)).split_whitespace().next().unwrap().to_owned()
}

fn wait_file(site: &SecuredDir, name: &str) {
    wait_until(name, || site.path(name).exists());
}

fn printed(master: &TestMaster, job: &str) -> String {
    let ended = master.result(job);
    assert_eq!(ended["STATUS"], "OK", "{ended}");
    ended["RESULT"]["STDOUT"].as_str().unwrap().to_owned()
}

/// Downloads the job's checkpoint file `state` with `job show`, and returns its contents.
fn fetched(site: &SecuredDir, master: &TestMaster, job: &str) -> Option<String> {
    site.command(&format!("job show --to {} {job} --output-dir out", master.address())).output().unwrap();
    fs::read_to_string(site.path("out/state")).ok()
}

/// Runs `line`, sends SIGTERM to its worker, and returns the checkpoint that the next attempt finds.
fn found_after_stop(options: &str, line: &str) -> String {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let mut first = worker(&master, "first", &EXEC);
    let job = submit(&site, &master, &format!("--checkpoint state {options}"), &format!("{RESUME}; {line}"));
    wait_file(&site, "ready");
    let _second = worker(&master, "second", &EXEC);
    first.signal(Signal::TERM);
    assert!(first.wait().0.success());
    printed(&master, &job)
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_that_stops_and_the_next_attempt_both_wait_for_a_slow_checkpoint() {
    assert_eq!(
        found_after_stop("", &format!("trap 'sleep 4; echo new > state; exit' TERM; echo old > state; {STAY}")),
        "new\n"
    );
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn sigterm_to_all_processes_keeps_what_a_handler_below_a_shell_writes() {
    let site = SecuredDir::new();
    // Use a short timeout: if the first worker exits before the master has restarted, its job is held until it times
    // out.
    let mut master = TestMaster::start(&EXPIRING);
    let mut first = worker(&master, "first", &["--allow-exec", "--grace", "600"]);
    // A second SIGTERM would end this handler.
    let handler = "trap - TERM; sleep 1; echo last > state; exit";
    let program = format!("trap '{handler}' TERM; echo $1 $PPID $$ > $SITE/ids; echo first > state; {STAY}");
    fs::write(site.path("program"), program).unwrap();
    let line = format!("{RESUME}; sh $SITE/program $PPID; true");
    let job = submit(&site, &master, "--checkpoint state --stop-within 30", &line);
    wait_for("a checkpoint", || fetched(&site, &master, &job));
    first.signal(Signal::TERM);
    master.wait_worker("first", "DRAINING");
    master.node.process.signal(Signal::TERM);
    for id in fs::read_to_string(site.path("ids")).unwrap().split_whitespace() {
        kill_process(Pid::from_raw(id.parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    }
    assert!(master.node.process.wait().0.success());
    master.crash();
    first.wait();
    let _second = worker(&master, "second", &EXEC);
    assert_eq!(printed(&master, &job), "last\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn sigterm_from_outside_in_the_middle_of_a_write_leaves_the_version_before() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let copied = "until grep -qsx whole ../../*/*-*; do sleep 0.1; done; sleep 2";
    let line = format!("{RESUME}; echo whole > state; {copied}; exec > state; echo half; kill $$");
    let job = submit(&site, &master, "--checkpoint state --retry-on-exit", &line);
    assert_eq!(printed(&master, &job), "whole\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn sigterm_waits_for_the_end_of_a_write() {
    let line = format!("(echo one; touch $SITE/ready; sleep 3; echo two) > state; {STAY}");
    assert_eq!(found_after_stop("", &line), "one\ntwo\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_command_that_is_killed_while_it_writes_leaves_the_checkpoint_from_before_sigterm() {
    let line = format!("trap 'exec > state; echo half; sleep 100' TERM; echo whole > state; {STAY}");
    assert_eq!(found_after_stop("--stop-within 2", &line), "whole\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_failure_saves_a_checkpoint_and_neither_a_crash_nor_a_timeout_saves_half_of_one() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "2"]);
    let jobs = ["kill -9 $$", "sleep 100"].map(|end| {
        let line = format!(
            "case $ATTEMPT in 1) echo whole > state; exit 1;; 2) exec > state; echo half; {end};; *) cat state;; esac"
        );
        submit(&site, &master, "--checkpoint state --retry-on-exit --attempts 3 --timeout 4 --stop-within 1", &line)
    });
    assert_eq!(jobs.map(|job| printed(&master, &job)), ["whole\n"; 2]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_directory_outlasts_a_timeout_takes_the_place_of_an_input_and_is_an_output() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    fs::create_dir(site.path("run")).unwrap();
    fs::write(site.path("run/seed"), "7").unwrap();
    let line = "test -e run/seed || exec ls run; mv run/seed run/best; ln -s best run/last; sleep 100";
    let job = submit(&site, &master, "--input run --checkpoint ./run/ --timeout 3", line);
    assert_eq!(printed(&master, &job), "best\nlast\n");
    site.ok(&format!("job show --to {} {job} --output-dir out", master.address()));
    assert_eq!(fs::read_to_string(site.path("out/run/last")).unwrap(), "7");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_checkpoint_of_a_running_job_can_be_fetched_and_a_cancel_saves_the_last() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let line = format!("trap 'sleep 1; echo last > state; exit' TERM; echo first > state; {STAY}");
    let job = submit(&site, &master, "--checkpoint state", &line);
    assert_eq!(wait_for("a checkpoint", || fetched(&site, &master, &job)), "first\n");
    master.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}));
    assert_eq!(fetched(&site, &master, &job).unwrap(), "last\n");
}

#[test]
fn a_preempted_guest_resumes_at_its_own_master() {
    let site = SecuredDir::new();
    let pair = MasterPair::start(1, &["--grace", "0.2"]);
    let line = format!("{RESUME}; trap 'sleep 2; echo away > state; exit' TERM; {STAY}");
    let job = submit(&site, &pair.alpha, "--checkpoint state --attempts 1", &line);
    wait_file(&site, "ready");
    let _home = worker(&pair.alpha, "home", &EXEC);
    submit(&site, &pair.beta, "--local", "sleep 100");
    assert_eq!(printed(&pair.alpha, &job), "away\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_checkpoint_is_in_a_backup_and_a_retry_finds_it() {
    let site = SecuredDir::new();
    let mut master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let line = format!("{RESUME}; echo saved > state; false");
    let job = json!({"SERVICE": "shell", "PARAMS": {"line": line}, "CHECKPOINT": "state"});
    let failed = post(master.node.port, "/jobs?wait=20s", &job).json();
    assert_eq!(failed["STATUS"], "NOK");
    site.ok(&format!("admin backup --to {} saved.tar", master.address()));
    master.node.process.kill();
    site.ok(&format!("admin restore saved.tar --data-dir {}", master.directory().display()));
    master.crash();
    master.wait_worker("w", "IDLE");
    let job = failed["JOB_ID"].as_str().unwrap();
    site.ok(&format!("job retry --to {} {job}", master.address()));
    assert_eq!(printed(&master, job), "saved\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_master_with_the_replica_of_a_job_resumes_from_its_checkpoint() {
    let quick = ["--interval", "0.2", "--timeout", "2", "--lend", "nobody"];
    let first = TestMaster::start(&quick);
    let second = TestMaster::start(&[&quick[..], &["--name", "beta", "--peer", &first.address()]].concat());
    let lost = worker(&first, "lost", &EXEC);
    let params = json!({"line": format!("{RESUME}; echo copied > state; sleep 100")});
    let request = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "CHECKPOINT": "state", "COPIES": 2});
    let job = wait_for("a second master", || first.ask(&request)["JOB_ID"].as_str().map(str::to_owned));
    let has_record = |file| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).contains("_checkpoint-");
    wait_until("its copy", || crate::support::files::files(&second.state("files")).into_iter().any(has_record));
    drop((first, lost));
    wait_until("the takeover", || second.count("QUEUED") == 1);
    let _worker = crate::support::slots::worker_in(&second.directory, &second, "w", "1");
    assert_eq!(printed(&second, &job), "copied\n");
}

#[test]
fn each_job_of_a_batch_has_its_own_checkpoint() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let mut each = site.command(&format!("each --to {} -k --checkpoint state --retry-on-exit", master.address()));
    assert_eq!(succeeds(each.args([&format!("{RESUME}; echo {{}} > state; false"), ":::", "a", "b"])), "a\nb\n");
    assert!(!site.path("state").is_file());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_command_gets_its_time_to_stop_up_to_the_limit_of_the_owner() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let mut worker = worker(&master, "w", &[&EXEC[..], &["--max-stop-within", "8"]].concat());
    submit(&site, &master, "--stop-within 1h", &format!("trap 'sleep 3; touch $SITE/late' TERM; {STAY}"));
    wait_file(&site, "ready");
    worker.signal(Signal::TERM);
    assert!(worker.wait().0.success() && site.path("late").exists());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_checkpoint_that_cannot_work_is_refused_or_named() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&["--max-file-bytes", "1M"]);
    let submit = format!("submit --to {} --checkpoint", master.address());
    site.fails(&format!("{submit} ../state shell.run -- true"), 2, "inside the directory of the job");
    site.fails(&format!("{submit} state sleep.run"), 1, "shell.run");
    site.fails(&format!(r#"{submit} state shell.run {{"line":"true","dir":"/"}}"#), 1, "directory of its own");
    let _worker = worker(&master, "w", &EXEC);
    let mut large = site.command(&format!("{submit} state --wait --json shell.run -- sh -c"));
    let (out, _) = exits(1, large.arg("mkdir state; head -c 2000000 /dev/zero > state/large; false"));
    assert!(out.contains("checkpoint is not saved") && out.contains("--max-file-bytes"), "{out}");
}

/// Runs `each` in a new project, whose `job.sh` has these steps. With `end`, each step but the last ends its attempt.
/// Returns what the job has printed, and a description of the project.
fn run_steps(master: &TestMaster, steps: &[&str], end: &str) -> (String, String) {
    let site = SecuredDir::new();
    let mut script = "set -e; n=$(cat step 2>/dev/null || echo 0)\n".to_owned();
    for (nth, step) in steps.iter().enumerate() {
        let end = if nth + 1 < steps.len() { end } else { "" };
        script += &format!("if [ $n -le {nth} ]; then {step}; echo {} > step; {end}\nfi\n", nth + 1);
    }
    let files = "mkdir -p p/old p/tree; cd p; for name in log edited moved gone old/a tree/a again tool; do \
                 echo $name > $name; done";
    succeeds(&mut site.shell(files));
    fs::write(site.path("p/job.sh"), script).unwrap();
    let options = "--retry-on-exit --attempts 5 --checkpoint step --checkpoint last --project --setup";
    let mut each = site.command(&format!("each --to {} {options}", master.address()));
    each.args(["mkdir made; echo product > made/a; echo product > made/b", ": {}; sh job.sh", ":::", "a"]);
    let printed = succeeds(each.current_dir(site.path("p")));
    let describe = "cd p; rm job.sh; find . -name '.?*' -prune -o -printf '%p %y %m %l\\n' | sort; grep -r '' * | sort";
    (printed, succeeds(&mut site.shell(describe)))
}

#[test]
#[cfg(target_os = "linux")]
fn a_job_that_resumes_twice_has_the_output_and_the_files_of_one_that_is_not_interrupted() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let steps = [
        "echo one | tee -a log rows; sed -i s/e/E/ edited; mv moved there; rm -r gone old tree again made/a; \
         chmod +x tool; mkdir empty tree v1; chmod 700 empty; touch tree/b temporary; echo w > v1/w; ln -s v1 last; \
         ln -s /dev/null null; echo more >> made/b",
        "echo two | tee -a log rows; rm temporary; echo new > again; mv v1 v2; ln -sfn v2 last; test ! -e made/a",
        "echo three | tee -a log rows; readlink null last; rm null; cat made/b",
    ];
    assert_eq!(run_steps(&master, &steps, "exit 1"), run_steps(&master, &steps, ""));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_files_of_a_job_that_never_rests_are_saved_as_they_are_at_one_instant() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&EXPIRING);
    let mut first = worker(&master, "first", &EXEC);
    let line = "test -e state && exec echo $(($(wc -l < a) - $(wc -l < z))); echo 1 > state; \
                exec 3>a 4>z; head -c 3000000 /dev/zero > m; while :; do echo >&3; echo >&4; done";
    let job = submit(&site, &master, "--checkpoint state", line);
    wait_for("a checkpoint", || fetched(&site, &master, &job));
    first.kill();
    let _second = worker(&master, "second", &EXEC);
    let difference = printed(&master, &job);
    assert!(["0\n", "1\n"].contains(&difference.as_str()), "{difference}");
}

#[test]
fn a_job_starts_again_if_one_of_its_files_is_too_large_for_a_checkpoint() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&["--max-file-bytes", "1M"]);
    let _worker = worker(&master, "w", &EXEC);
    let line = "test $ATTEMPT = 1 || exec ls; echo 1 > state; mkdir d; head -c 2000000 /dev/zero > d/large; false";
    let job = submit(&site, &master, "--checkpoint state --retry-on-exit", line);
    assert_eq!(printed(&master, &job), "");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_checkpoint_that_is_never_written_is_named() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let output = exits(0, &mut site.command(&format!("each --to {} --checkpoint typo echo ::: a", master.address()))).1;
    assert!(output.contains("without ever writing its --checkpoint typo"), "{output}");
}

#[test]
fn an_update_of_limits_hands_the_checkpoint_of_a_running_job_on() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let line = format!("{RESUME}; trap 'echo last > state; exit' TERM; {STAY}");
    let update =
        |limits: &str| submit(&site, &master, &format!("--batch b --update --checkpoint state {limits}"), &line);
    update("--attempts 1");
    wait_file(&site, "ready");
    update("--needs what-nobody-has");
    assert_eq!(printed(&master, &update("--attempts 2")), "last\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_empty_checkpoint_of_a_failed_command_does_not_reach_another_worker() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let mut broken = worker(&master, "broken", &EXEC);
    let job = submit(&site, &master, "--checkpoint state", &format!("{RESUME}; cat $SITE/data > state && cat state"));
    assert_eq!(master.result(&job)["STATUS"], "NOK");
    broken.signal(Signal::TERM);
    broken.wait();
    fs::write(site.path("data"), "whole").unwrap();
    let _healthy = worker(&master, "healthy", &EXEC);
    site.ok(&format!("job retry --to {} {job}", master.address()));
    assert_eq!(printed(&master, &job), "whole");
}
