//! Tests loans from lenders whose software differs from the borrower's, or on which a job's setup is slow.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::wait::wait_until;

/// A borrower and its neighbour, which does not sandbox guests.
struct TrustedNeighbours {
    home: TestMaster,
    lender: TestMaster,
    dir: TempDir,
}

impl TrustedNeighbours {
    fn start() -> TrustedNeighbours {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let admin = |line: &str| succeeds(command(line.split(' ')).current_dir(&dir));
        admin("admin secret secret");
        fs::write(path("token"), admin("admin token --secret-file secret --role neighbour --method shell.run"))
            .unwrap();
        let lender = TestMaster::start(&["--secret-file", &path("secret")]);
        let home = TestMaster::start(&["--neighbour", &format!("{},token-file={}", lender.address(), path("token"))]);
        TrustedNeighbours { home, lender, dir }
    }

    /// Starts a worker with a fake `python3`, which only prints this minor version and its own path.
    fn worker(&self, master: &TestMaster, name: &str, minor: u32) -> TestProcess {
        let bin = self.dir.path().join(name);
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("python3"), format!("#!/bin/sh\necho {minor}; echo $0")).unwrap();
        fs::set_permissions(bin.join("python3"), fs::Permissions::from_mode(0o755)).unwrap();
        let mut worker = worker_command(&master.address(), name, &["--allow-exec", "--slots", "1"]);
        if master.address() == self.lender.address() {
            worker.arg("--secret-file").arg(self.dir.path().join("secret"));
        }
        TestProcess::spawn(worker.env("PATH", format!("{}:/usr/bin:/bin", bin.display())).env("WHO", name))
    }

    /// Runs four jobs that block until the client has printed all of `notes`. Returns their output.
    fn each_until_notes(&self, options: &str, notes: &[&str]) -> String {
        let log = self.dir.path().join("log");
        let mut each = self.home.node.command(&format!("each --neighbours --inherit-env=false {options}"));
        let condition =
            Vec::from_iter(notes.iter().map(|note| format!("grep -q '{note}' {}", log.display()))).join(" && ");
        let line = format!("until {condition}; do sleep 0.1; done; python3 | head -1; : {{}}");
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
    let labs = TrustedNeighbours::start();
    let _workers = [labs.worker(&labs.home, "own", 98), labs.worker(&labs.lender, "helper", 99)];
    succeeds(labs.home.node.command("submit --wait --neighbours --needs python3-98").args(["shell.run", "--", "true"]));
    let note = "cannot run these jobs on workers whose python3 is Python 3.99, because yours is 3.98; with --software";
    assert_eq!(labs.each_until_notes("--job-timeout 60s", &[note]), "98\n".repeat(4));
    let _other = labs.worker(&labs.home, "other", 97);
    let notes = ["3.99 instead of 3.98", "worker other cannot run these jobs: it has Python"];
    assert_eq!(labs.each_until_notes("--job-timeout 60s --needs python3-98", &notes), "98\n".repeat(4));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_in_the_slow_setup_of_a_helper_goes_to_a_free_worker_and_keeps_its_attempt() {
    let labs = TrustedNeighbours::start();
    let _helper = labs.worker(&labs.lender, "helper", 99);
    let start_marker = labs.dir.path().join("begun");
    let setup = format!("touch {}; test $WHO = own || sleep 1000", start_marker.display());
    let mut each = labs.home.node.command("each --neighbours --attempts 1");
    each.args(["--setup", &setup, "echo $WHO {}", ":::", "1"]).current_dir(&labs.dir);
    let client = std::thread::spawn(move || succeeds(&mut each));
    wait_until("the setup of the helper", || start_marker.exists());
    let _own = labs.worker(&labs.home, "own", 99);
    assert_eq!(client.join().unwrap(), "own 1\n");
}
