//! Tests the handling of process trees for jobs, apps and locks, and which output survives when a job is interrupted.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::process::{TestProcess, exits, succeeds};
use crate::support::site::SecuredDir;
use crate::support::{wait_for, wait_until};

/// A daemon script, run without the parent, process group, session or environment of its starter. After TERM it needs
/// `$1` seconds to save its state.
const SAVER: &str = r#"trap 'sleep $1; echo saved > saved; exit' TERM
echo $$ > saver
while :; do sleep 0.05; done"#;

/// A master, a worker that runs commands, and a directory for them.
struct ExecFarm {
    master: TestMaster,
    worker: TestProcess,
    site: SecuredDir,
}

impl ExecFarm {
    fn start() -> ExecFarm {
        let master = TestMaster::start(&["--retry-pause", "0"]);
        let worker = worker(&master, "w", &["--allow-exec", "--slots", "1"]);
        let site = SecuredDir::new();
        fs::write(site.path("saver.sh"), SAVER).unwrap();
        ExecFarm { master, worker, site }
    }

    /// A shell line that starts the saver, waits until it is ready, and then runs `rest`.
    fn wrapper(&self, seconds: &str, rest: &str) -> String {
        let start = format!("(setsid env -i PATH=\"$PATH\" sh saver.sh {seconds} >/dev/null 2>&1 &)");
        format!("cd {}; {start}; until [ -s saver ]; do sleep 0.01; done; {rest}", self.site.path("").display())
    }

    /// Builds a CLI command for the master, with `-- sh -c LINE` appended.
    fn command(&self, words: &str, line: &str) -> Command {
        let mut command = self.master.node.command(words);
        command.args(["--", "sh", "-c", line]).current_dir(self.site.path(""));
        command
    }

    fn submit(&self, line: &str) -> String {
        self.master.submit("shell", json!({ "line": line }))
    }

    /// Waits until the file contains a complete line, and returns it.
    fn line_of(&self, name: &str) -> String {
        wait_for(name, || fs::read_to_string(self.site.path(name)).ok()?.strip_suffix('\n').map(str::to_owned))
    }

    fn stdout_of(&self, job: &str) -> Value {
        self.master.result(job)["RESULT"]["STDOUT"].clone()
    }
}

fn wait_gone(id: &str) {
    let lives = || fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    wait_until("the process to end", || !lives());
}

fn kill(id: &str) {
    kill_process(Pid::from_raw(id.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
}

#[test]
fn leftover_processes_get_their_grace_time_and_are_reported() {
    let farm = ExecFarm::start();
    let answer = farm.master.result(&farm.submit(&farm.wrapper("0.2", "true")));
    assert_eq!(fs::read_to_string(farm.site.path("saved")).unwrap(), "saved\n");
    let name = format!("{} sh", farm.line_of("saver"));
    assert_eq!(answer["STATUS"], "OK", "{answer}");
    assert!(answer["RESULT"]["PROCESSES_STOPPED"].as_array().unwrap().contains(&json!(name)), "{answer}");
    assert!(answer["RESULT"]["STDERR"].as_str().unwrap().contains(&name), "{answer}");
}

#[test]
fn a_process_that_drains_a_pipe_may_finish() {
    let farm = ExecFarm::start();
    let job = farm.submit("bash -c 'echo whole | tee >(sleep 0.5; cat >&3) >/dev/null' 3>&1");
    assert_eq!(farm.stdout_of(&job), "whole\n");
}

#[test]
fn background_work_finishes_in_a_shared_and_in_a_private_directory() {
    let farm = ExecFarm::start();
    let line = "(sleep 0.5; echo a) > a 2>&1 & (sleep 0.7; echo b > b) & \
                (sleep 0.9; echo c > c) >/dev/null 2>&1 & setsid sh -c 'sleep 1.1; echo d' > d 2>&1 &";
    let shared = format!("submit --wait --workdir {}", farm.site.path("").display());
    for (words, dir) in [("submit --output-dir out", "out/"), (shared.as_str(), "")] {
        succeeds(&mut farm.command(words, line));
        for name in ["a", "b", "c", "d"] {
            assert_eq!(fs::read_to_string(farm.site.path(&format!("{dir}{name}"))).unwrap(), format!("{name}\n"));
        }
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_job_fails_once_and_names_a_process_that_still_writes_its_file() {
    let farm = ExecFarm::start();
    let job = farm.submit(&format!("cd {}; sleep 1000 > log 2>&1 & echo $! > child", farm.site.path("").display()));
    let child = farm.line_of("child");
    let answer = farm.master.result(&job);
    assert_eq!((&answer["STATUS"], &answer["ATTEMPT"]), (&json!("NOK"), &json!(1)), "{answer}");
    assert!(answer["REASON"].as_str().unwrap().contains(&format!("stopped: {child} sleep;")), "{answer}");
    assert!(answer["RESULT"]["EXIT"].is_null(), "{answer}");
    wait_gone(&child);
}

#[test]
fn a_job_can_be_cancelled_while_it_waits_for_background_work() {
    let farm = ExecFarm::start();
    let line = "(trap 'echo term > got; exit' TERM; while kill -0 $$; do sleep 0.01; done; echo ready > ready; \
                sleep 1000 & wait) &";
    let job = farm.submit(&format!("cd {}; {line}", farm.site.path("").display()));
    farm.line_of("ready");
    farm.master.node.ok(&format!("job cancel {job}"));
    assert_eq!(farm.line_of("got"), "term");
    assert_eq!(farm.master.result(&job)["STATUS"], "CANCELLED");
}

#[test]
fn a_cancelled_job_has_its_grace_time_and_keeps_what_it_printed() {
    let farm = ExecFarm::start();
    let job = farm.submit(&farm.wrapper("0.2", "echo before; echo ready > ready; exec sleep 1000"));
    farm.line_of("ready");
    farm.master.node.ok(&format!("job cancel {job}"));
    farm.line_of("saved");
    wait_until("the output", || farm.stdout_of(&job) == "before\n");
    assert!(exits(1, &mut farm.master.node.command(&format!("job show {job}"))).0.contains("before"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_that_times_out_keeps_what_it_printed_even_if_it_ignores_term() {
    let farm = ExecFarm::start();
    for line in ["echo before; sleep 1000", "trap '' TERM; echo before; sleep 1000"] {
        let id = succeeds(&mut farm.command("submit shell.run --timeout 2 --attempts 1", line));
        let job = id.split_whitespace().next().unwrap();
        assert_eq!(farm.master.result(job)["STATUS"], "BURIED");
        wait_until("the output", || farm.stdout_of(job) == "before\n");
    }
}

#[test]
fn nothing_of_a_job_outlives_its_killed_worker() {
    let mut farm = ExecFarm::start();
    farm.submit(&farm.wrapper("1000", "trap '' TERM; echo $$ > first; sleep 1000"));
    let processes = [farm.line_of("first"), farm.line_of("saver")];
    farm.worker.kill();
    processes.iter().for_each(|id| wait_gone(id));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn term_for_a_worker_and_its_job_hands_the_job_back_in_any_order() {
    for line in [
        "kill $WORKER $PPID $$",
        "trap '' TERM; (while kill -0 $$; do sleep 0.01; done; kill $WORKER) & trap - TERM; kill $$",
        "trap 'exit 0' TERM; kill $PPID $WORKER $$",
    ] {
        let mut farm = ExecFarm::start();
        let line = format!("[ $ATTEMPT = 1 ] || exec echo finished; WORKER={}; {line}", farm.worker.id());
        let job = succeeds(&mut farm.command("submit shell.run --attempts 1", &line));
        farm.worker.wait();
        let _next = TestProcess::spawn(&mut worker_command(&farm.master.address(), "next", &["--allow-exec"]));
        assert_eq!(farm.stdout_of(job.split(' ').next().unwrap()), "finished\n", "{line}");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn commands_share_a_watchdog_and_its_death_ends_only_its_command() {
    let farm = ExecFarm::start();
    let guard = || farm.stdout_of(&farm.submit("printf $PPID")).as_str().unwrap().to_owned();
    let idle = wait_for("two commands with one guard", || Some(guard()).filter(|first| *first == guard()));
    kill(&idle);
    wait_gone(&idle);
    let dir = farm.site.path("");
    let line = "[ $ATTEMPT = 2 ] && exit; setsid sleep 1000 & echo $! > child; echo $PPID > guard; wait";
    let job = farm.submit(&format!("cd {}; {line}", dir.display()));
    kill(&farm.line_of("guard"));
    wait_gone(&farm.line_of("child"));
    let answer = farm.master.result(&job);
    assert_eq!((&answer["STATUS"], &answer["ATTEMPT"]), (&json!("OK"), &json!(2)), "{answer}");
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn an_instance_has_its_grace_time_even_if_that_is_longer_than_its_lease() {
    let farm = ExecFarm::start();
    succeeds(&mut farm.command("app run app --lease 5", &farm.wrapper("5", "sleep 1000")));
    farm.line_of("saver");
    farm.master.node.ok("app rm app");
    assert_eq!(farm.line_of("saved"), "saved");
}

#[test]
fn term_for_lock_run_reaches_everything_below_a_script_and_the_lease_is_held_until_all_has_ended() {
    let farm = ExecFarm::start();
    let mut holder =
        TestProcess::spawn(&mut farm.command("lock run job --ttl 60s", &farm.wrapper("0.5", "sleep 1000")));
    farm.line_of("saver");
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().0.code(), Some(143));
    assert!(farm.site.path("saved").exists());
}

#[test]
fn a_failed_command_runs_again_only_with_evidence_against_its_worker_and_the_client_says_so() {
    let farm = ExecFarm::start();
    let _others = ["w2", "w3"].map(|name| worker(&farm.master, name, &["--allow-exec", "--slots", "1"]));
    let runs = farm.site.path("runs");
    let line = format!("echo $ATTEMPT >> {}; exit 3", runs.display());
    let (_, errors) = exits(3, &mut farm.command("submit --wait --batch own", &line));
    assert_eq!(fs::read_to_string(&runs).unwrap(), "1\n", "{errors}");

    let line = "test $ATTEMPT != 1 || no-such-program || exit; echo found";
    let (printed, errors) = exits(0, &mut farm.command("submit --wait --batch lacking", line));
    assert_eq!(printed, "found\n");
    assert!(errors.contains("ran again") && errors.contains("exit status 127"), "{errors}");
}

#[test]
fn outputs_that_cannot_be_delivered_are_named_and_keep_no_others_back() {
    let farm = ExecFarm::start();
    let line = "mkdir build empty; echo a > build/a; echo b > b; ln -s ../b link; ln -s b inside";
    let (_, errors) = exits(1, &mut farm.command("submit shell.run --output-dir out", line));
    assert!(errors.contains(r#"left behind: "link""#), "{errors}");
    assert_eq!(farm.line_of("out/b"), "b");
    assert!(farm.site.path("out/inside").is_symlink());
    assert_eq!(farm.line_of("out/build/a"), "a");
    assert!(farm.site.path("out/empty").is_dir());
}

/// A shell command that holds `megabytes` of memory in one process for `seconds`.
fn memory_hog(megabytes: u32, seconds: u32) -> String {
    format!("sh -c 'held=$(head -c {megabytes}MB /dev/zero | tr \"\\\\0\" x); sleep {seconds}; true'")
}

fn usage_of(farm: &ExecFarm, job: &str) -> (u64, u64) {
    farm.master.result(job);
    let page = farm.master.ask(&json!({"TASK": "RECORDS"}));
    let record = page["JOBS"].as_array().unwrap().iter().find(|it| it["JOB_ID"] == job).unwrap();
    assert_eq!(record["RESULT"], json!({"EXIT": 0, "STDOUT": "", "STDERR": ""}));
    (record["CPU_MS"].as_u64().unwrap(), record["PEAK_MEMORY"].as_u64().unwrap())
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn each_record_has_the_cpu_time_and_peak_memory_of_its_own_command_across_a_restart() {
    let mut farm = ExecFarm::start();
    let large = farm.submit(&memory_hog(60, 0));
    let small = farm.submit("sleep 0.3");
    let (large_cpu, large_memory) = usage_of(&farm, &large);
    let (small_cpu, small_memory) = usage_of(&farm, &small);
    assert!(large_memory > 60_000_000 && small_memory < 40_000_000, "{large_memory} and {small_memory} bytes");
    assert!(small_cpu < large_cpu && small_cpu < 300, "{large_cpu} and {small_cpu} ms");
    farm.master.crash();
    assert_eq!(usage_of(&farm, &large), (large_cpu, large_memory));
    let list = farm.master.node.ok("job ls --local");
    assert!(list.contains("CPU     MEMORY") && list.contains("≥ ") && list.contains(" MiB"), "{list}");
}

#[cfg(target_os = "linux")]
#[test]
fn processes_that_together_exceed_the_memory_of_their_job_are_killed() {
    let farm = ExecFarm::start();
    succeeds(&mut farm.command("submit --wait --memory 100M shell.run", &memory_hog(20, 1)));
    let many = format!("echo begun; for n in 1 2 3 4 5 6 7 8; do {} & done; wait", memory_hog(20, 600));
    let (printed, output) = exits(1, &mut farm.command("submit --wait --memory 100M shell.run", &many));
    assert_eq!(printed, "begun\n");
    assert!(output.contains("of memory, because the job requested only 100.0 MiB"), "{output}");
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn a_child_that_has_not_started_its_program_does_not_double_the_memory() {
    let farm = ExecFarm::start();
    // Opening the pipe blocks the child between `vfork` and `exec`.
    let script = r#"import os
data = bytes([1]) * (60 << 20)
os.system("mkfifo slow; (sleep 1; : > slow) &")
os.posix_spawnp("true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, "slow", os.O_RDONLY, 0)])"#;
    let line = format!("cd {}; python3 -c '{script}'", farm.site.path("").display());
    succeeds(&mut farm.command("submit --wait --memory 100M shell.run", &line));
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[test]
fn a_worker_with_a_small_address_space_fills_all_its_slots() {
    let master = TestMaster::start(&[]);
    let plain = worker_command(&master.address(), "w", &["--allow-exec", "--slots", "32"]);
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -v 1000000; exec \"$@\"", "sh"]).arg(plain.get_program()).args(plain.get_args());
    let _worker = TestProcess::spawn(limited.env_remove("MALLOC_ARENA_MAX"));
    let site = SecuredDir::new();
    let line = format!("echo x$MALLOC_ARENA_MAX >> {}; exec sleep 1000", site.path("starts").display());
    for _ in 0..32 {
        master.submit("shell", json!({ "line": line }));
    }
    wait_until("all to start", || fs::read_to_string(site.path("starts")).is_ok_and(|it| it == "x\n".repeat(32)));
}
