//! Helpers with other software than at home, or with a slow setup.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use crate::support::farm::{Master, worker_command};
use crate::support::process::{Process, command, succeeds};
use crate::support::wait::wait_until;

/// A borrower and its neighbour, which confines nothing.
struct Labs {
    home: Master,
    lender: Master,
    dir: TempDir,
}

impl Labs {
    fn start() -> Labs {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let admin = |line: &str| succeeds(command(line.split(' ')).current_dir(&dir));
        admin("admin secret secret");
        fs::write(path("token"), admin("admin token --secret-file secret --role neighbour --method shell.run"))
            .unwrap();
        let lender = Master::start(&["--secret-file", &path("secret")]);
        let home = Master::start(&["--neighbour", &format!("{},token-file={}", lender.address(), path("token"))]);
        Labs { home, lender, dir }
    }

    /// Its `python3` only prints this minor version, and its own path.
    fn worker(&self, master: &Master, name: &str, minor: u32) -> Process {
        let bin = self.dir.path().join(name);
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("python3"), format!("#!/bin/sh\necho {minor}; echo $0")).unwrap();
        fs::set_permissions(bin.join("python3"), fs::Permissions::from_mode(0o755)).unwrap();
        let mut worker = worker_command(&master.address(), name, &["--allow-exec", "--slots", "1"]);
        if master.address() == self.lender.address() {
            worker.arg("--secret-file").arg(self.dir.path().join("secret"));
        }
        Process::spawn(worker.env("PATH", format!("{}:/usr/bin:/bin", bin.display())).env("WHO", name))
    }

    /// Runs four jobs, which end when the client has printed all these notes. Returns their output.
    fn each_until_told(&self, options: &str, notes: &[&str]) -> String {
        let log = self.dir.path().join("log");
        let mut each = self.home.node.command(&format!("each {options}"));
        let told = Vec::from_iter(notes.iter().map(|note| format!("grep -q '{note}' {}", log.display()))).join(" && ");
        let line = format!("until {told}; do sleep 0.1; done; python3 | head -1; : {{}}");
        each.args([&line, ":::", "1..4"]).current_dir(&self.dir).stderr(fs::File::create(&log).unwrap());
        let printed = String::from_utf8(each.output().unwrap().stdout).unwrap();
        let log = fs::read_to_string(log).unwrap();
        assert!(notes.iter().all(|note| log.matches(note).count() == 1), "{log}");
        printed
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn workers_with_other_software_get_no_job_and_are_named_once() {
    let labs = Labs::start();
    let _workers = [labs.worker(&labs.home, "own", 98), labs.worker(&labs.lender, "helper", 99)];
    succeeds(labs.home.node.command("submit --wait --needs python3-98").args(["shell.run", "--", "true"]));
    let note = "cannot help where python3 is Python 3.99, because yours is 3.98; with --conda";
    assert_eq!(labs.each_until_told("--job-timeout 60s", &[note]), "98\n".repeat(4));
    let _other = labs.worker(&labs.home, "other", 97);
    let notes = ["3.99 instead of 3.98", "worker other cannot help: it has Python"];
    assert_eq!(labs.each_until_told("--job-timeout 60s --needs python3-98", &notes), "98\n".repeat(4));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_in_the_slow_setup_of_a_helper_goes_to_a_free_worker_and_keeps_its_attempt() {
    let labs = Labs::start();
    let _helper = labs.worker(&labs.lender, "helper", 99);
    let begun = labs.dir.path().join("begun");
    let setup = format!("touch {}; test $WHO = own || sleep 1000", begun.display());
    let mut each = labs.home.node.command("each --attempts 1");
    each.args(["--setup", &setup, "echo $WHO {}", ":::", "1"]).current_dir(&labs.dir);
    let client = std::thread::spawn(move || succeeds(&mut each));
    wait_until("the setup of the helper", || begun.exists());
    let _own = labs.worker(&labs.home, "own", 99);
    assert_eq!(client.join().unwrap(), "own 1\n");
}
