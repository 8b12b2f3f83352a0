//! Tests batches that do not declare their memory and cores. OOM kills are confined to the test's own cgroup.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::exits;
use crate::support::site::SecuredDir;
use crate::support::wait_until;

/// A control group with 200 MiB of memory.
struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    fn new() -> MemoryCgroup {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let (_, own) = groups.lines().find_map(|line| line.split_once(":memory:")).expect("cgroup v1 is mounted");
        let group = MemoryCgroup(format!("/sys/fs/cgroup/memory{own}/mutirao-test-{}", std::process::id()).into());
        fs::create_dir(&group.0).unwrap();
        fs::write(group.0.join("memory.limit_in_bytes"), "200M").unwrap();
        fs::write(group.0.join("memory.swappiness"), "0").unwrap();
        group
    }

    fn kills(&self) -> u64 {
        let control = fs::read_to_string(self.0.join("memory.oom_control")).unwrap();
        control.lines().find_map(|line| line.strip_prefix("oom_kill ")).unwrap().parse().unwrap()
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        wait_until("the control group to be empty", || fs::remove_dir(&self.0).is_ok());
    }
}

fn each(master: &TestMaster, site: &SecuredDir, options: &str, line: &str) -> Command {
    let mut command = master.node.command(&format!("each {options}"));
    command.args([line, ":::", "1", "2"]).current_dir(site.path(""));
    command
}

#[test]
#[ignore = "needs root and the memory controller of cgroup v1: .ci/run ignored"]
fn a_hidden_oom_kill_fails_only_its_own_attempt() {
    let group = MemoryCgroup::new();
    let master = TestMaster::start(&["--retry-pause", "0"]);
    let worker = worker(&master, "w", &["--allow-exec", "--slots", "2"]);
    fs::write(group.0.join("cgroup.procs"), worker.id().to_string()).unwrap();
    let site = SecuredDir::new();
    let fill = |size: &str| format!("dd if=/dev/zero bs={size} count=1 status=none");

    let once = format!("{} | wc -c # {{}}", fill("$((ATTEMPT == 1 ? 300 : 1))M"));
    assert_eq!(exits(0, &mut each(&master, &site, "-j 1", &once)).0, "1048576\n1048576\n");

    // The bystander job uses enough memory to be suspected, but none of its processes is killed. The delays ensure that
    // memory is sampled between the OOM kill and the exit of its processes.
    let bystander = format!("mkfifo go; {} | (head -c 1 > ready; cat go); echo spared", fill("50M"));
    let victim = format!("until [ -s ready ]; do sleep 0.1; done; sleep 2; {} || true; sleep 2; : > go", fill("300M"));
    let line = format!("if [ {{}} = 1 ]; then {bystander}; else {victim}; fi");
    let earlier_kills = group.kills();
    let (printed, output) = exits(1, &mut each(&master, &site, "--attempts 1", &line));
    assert_eq!(printed, "spared\n");
    assert!(output.contains("out of memory: the kernel killed a process, which may have been part of"), "{output}");
    // If the victim's memory is freed too slowly, the kernel kills the next largest process too: the bystander's.
    assert_eq!(master.count("BURIED"), group.kills() - earlier_kills);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn slots_are_suggested_once_for_jobs_that_use_far_more_cores() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "2"]);
    let site = SecuredDir::new();
    let has_two_cores = std::thread::available_parallelism().unwrap().get() > 1;
    for (threads, notes) in [(1, 0), (6, usize::from(has_two_cores))] {
        let line = format!("for n in $(seq {threads}); do timeout 2 yes {{}} > /dev/null & done; wait");
        let (_, output) = exits(0, &mut each(&master, &site, "--attempts 1", &line));
        assert_eq!(output.matches("--slots 2").count(), notes, "{output}");
    }
}
