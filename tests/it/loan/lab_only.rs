//! A job goes to a neighbour only if its user has asked for that.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, WITH_NEIGHBOURS, command, succeeds};
use crate::support::wait_until;

const NOTE: &str = "jobs are waiting while neighbours are idle";

/// Job 2 blocks the worker `own` until the file `gate` exists. Each job records where it has started.
const JOB: &str = "echo {} $WHO >> $LOGS/started; test {} != 2 || until test -e $LOGS/gate; do sleep 0.1; done";

/// A master with a neighbour, whose worker `lent` has one slot and is not sandboxed.
struct Labs {
    _lent: TestProcess,
    home: TestMaster,
    _lender: TestMaster,
    dir: TempDir,
}

impl Labs {
    fn start() -> Labs {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let secret = format!("--secret-file={}", path("secret"));
        succeeds(&mut command(["admin", "secret", &path("secret")]));
        let token = succeeds(&mut command(["admin", "token", &secret, "--role=neighbour", "--method=shell.run"]));
        fs::write(path("token"), token).unwrap();
        fs::create_dir(path("project")).unwrap();
        let lender = TestMaster::start(&[&secret]);
        let lent = start_worker(&dir, &lender, "lent", &[&secret]);
        let home = TestMaster::start(&["--neighbour", &format!("{},token-file={}", lender.address(), path("token"))]);
        Labs { _lent: lent, home, _lender: lender, dir }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.home.node.command(line);
        command.current_dir(self.dir.path().join("project")).env("XDG_STATE_HOME", self.dir.path().join("state"));
        command
    }

    fn each(&self, options: &str) -> Command {
        let mut each = self.command(&format!("each {options}"));
        each.args([JOB, ":::", "1..4"]);
        each
    }

    fn started(&self) -> String {
        fs::read_to_string(self.dir.path().join("started")).unwrap_or_default()
    }
}

fn start_worker(dir: &TempDir, master: &TestMaster, name: &str, options: &[&str]) -> TestProcess {
    let mut worker = worker_command(&master.address(), name, &["--allow-exec", "--slots=1"]);
    TestProcess::spawn(worker.args(options).env("WHO", name).env("LOGS", dir.path()))
}

#[test]
fn repeating_a_run_with_neighbours_releases_its_waiting_jobs_and_reruns_none() {
    for options in ["--workdir .", "--project", "--batch b --update --project"] {
        let labs = Labs::start();
        let _own = start_worker(&labs.dir, &labs.home, "own", &[]);
        let mut first = TestProcess::spawn(&mut labs.each(options));
        wait_until("the note", || first.stderr.text().contains(NOTE) && labs.started().contains("2 own"));
        first.kill();
        assert_eq!(first.stderr.text().matches(NOTE).count(), 1);
        assert_eq!(labs.started(), "1 own\n2 own\n", "{options}");

        let mut second = TestProcess::spawn(&mut labs.each(&format!("{options} --neighbours")));
        wait_until("the neighbour to help", || labs.started().contains("4 lent"));
        fs::write(labs.dir.path().join("gate"), "").unwrap();
        assert!(second.wait().0.success() && !second.stderr.text().contains(NOTE), "{}", second.stderr.text());
        assert_eq!(labs.started(), "1 own\n2 own\n3 lent\n4 lent\n", "{options}");
    }
}

#[test]
fn only_the_option_the_variable_and_the_protocol_let_a_job_leave() {
    let labs = Labs::start();
    fs::write(labs.dir.path().join("project/jobs"), r#"{"SERVICE":"shell","PARAMS":{"line":"true"},"LOCAL":false}"#)
        .unwrap();
    succeeds(&mut labs.command("submit --file jobs"));
    succeeds(labs.command("submit --local").envs([WITH_NEIGHBOURS]).args(["--", "true"]));
    let kept = succeeds(labs.command("submit --json").env("NODE_NEIGHBOURS", "0").args(["--", "true"]));
    let kept: Value = kept.parse().unwrap();

    let who = ["--", "printenv", "WHO"];
    assert_eq!(succeeds(labs.command("submit --wait --neighbours").args(who)), "lent\n");
    assert_eq!(succeeds(labs.command("submit --wait").envs([WITH_NEIGHBOURS]).args(who)), "lent\n");
    let job = labs.home.submit("shell", json!({"line": "true"}));
    assert_eq!(labs.home.guest_result(&job)["STATUS"], "OK");

    assert_eq!(labs.home.count("QUEUED"), 3);
    let why = labs.home.node.ok(&format!("why {}", kept["JOB_ID"].as_str().unwrap()));
    assert!(why.contains("only with --neighbours"), "{why}");
}

#[test]
fn a_project_uses_the_other_masters_of_its_cluster_unasked() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("project")).unwrap();
    let other = TestMaster::start(&["--interval", "0.2"]);
    let _worker = start_worker(&dir, &other, "colleague", &[]);
    let home = TestMaster::start(&["--interval", "0.2", "--peer", &other.address()]);
    let mut submit = home.node.command("submit --wait --project");
    submit.current_dir(dir.path().join("project")).env("XDG_STATE_HOME", dir.path().join("state"));
    assert_eq!(succeeds(submit.args(["--", "printenv", "WHO"])), "colleague\n");
}
