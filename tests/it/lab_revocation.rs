//! What `mutirao admin revoke` stops on the revoked machine, with real processes.
#![cfg(target_os = "linux")]

use std::fs;
use std::time::Duration;

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::wait::{GUEST_DEADLINE, wait_within};

/// A command that never ends, and whose processes can be found even in a sandbox.
struct EndlessCommand(String);

impl EndlessCommand {
    fn new(account: &Account, name: &str) -> EndlessCommand {
        EndlessCommand(format!("{}:{name}", account.path("").display()))
    }

    fn words(&self) -> String {
        format!("sh -c 'while sleep 1; do true; done' {}", self.0)
    }

    fn is_running(&self) -> bool {
        let lines = fs::read_dir("/proc").unwrap().flatten().map(|it| fs::read_to_string(it.path().join("cmdline")));
        lines.flatten().any(|line| line.starts_with("sh\0") && line.ends_with(&format!("\0{}\0", self.0)))
    }

    fn wait_until_running_is(&self, wanted: bool) {
        // After an outage, a guest would stop too, but only after two minutes.
        let deadline = if wanted { GUEST_DEADLINE } else { Duration::from_secs(90) };
        wait_within(deadline, &self.0, || (self.is_running() == wanted).then_some(()));
    }
}

#[test]
fn a_revoked_worker_stops_its_jobs_apps_and_resident_processes() {
    let alpha = lab("alpha");
    let pc = invited(&alpha, "", "--name pc --has pc --slots 3 --grace 1");
    let [job, app, resident] = ["job", "app", "resident"].map(|name| EndlessCommand::new(&pc, name));
    let params = serde_json::json!({
        "setup": {"command": ["true"]},
        "resident": {"key": "k", "request": "r", "idle_ms": 600_000},
        "command": ["sh", "-c", "while read job; do printf A; head -c 8 /dev/zero; done", resident.0],
    });
    alpha.ok(&format!(r#"echo '{{"SERVICE":"shell","PARAMS":{params}}}' > jobs"#));
    alpha.ok("node submit --file jobs --input jobs --needs pc --wait");
    alpha.ok(&format!("node submit --needs pc -- {}", job.words()));
    alpha.ok(&format!("node app run web --keep-running --needs pc -- {}", app.words()));
    [&job, &app, &resident].iter().for_each(|it| it.wait_until_running_is(true));

    alpha.ok("node admin revoke pc");
    [&job, &app, &resident].iter().for_each(|it| it.wait_until_running_is(false));
    alpha.ok("node up --has pc");
    job.wait_until_running_is(true);
}

#[test]
fn a_worker_that_was_offline_stops_its_jobs_when_it_returns() {
    let alpha = lab("alpha");
    let pc = invited(&alpha, "", "--name pc --has pc --slots 1 --grace 1");
    let job = EndlessCommand::new(&pc, "job");
    alpha.ok(&format!("node submit --needs pc -- {}", job.words()));
    job.wait_until_running_is(true);
    let worker = pc.process("worker").unwrap();
    pc.ok(&format!("kill -STOP {worker}"));
    let master = alpha.process("master").unwrap();
    alpha.ok(&format!("kill -9 {master}"));
    alpha.until("node admin revoke pc");
    assert!(job.is_running());
    pc.ok(&format!("kill -CONT {worker}"));
    job.wait_until_running_is(false);
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn both_labs_stop_each_others_jobs_whichever_of_them_revokes() {
    for is_by_inviter in [true, false] {
        let alpha = Account::new();
        alpha.ok(&format!("node up {LOCAL} --name alpha --has alpha"));
        let rui = invited(&alpha, "--neighbour rui", &format!("{LOCAL} --name rui --has rui"));
        let guests = [(&alpha, "rui"), (&rui, "alpha")].map(|(borrower, lender)| {
            let guest = EndlessCommand::new(borrower, "guest");
            borrower.ok(&format!("NODE_NEIGHBOURS=1 node submit --needs {lender} --workdir . -- {}", guest.words()));
            guest.wait_until_running_is(true);
            guest
        });
        if is_by_inviter {
            alpha.ok("node admin revoke rui");
        } else {
            rui.ok("node admin revoke alpha");
        }
        guests.iter().for_each(|guest| guest.wait_until_running_is(false));
    }
}

#[test]
fn a_standalone_worker_stops_its_jobs_unless_it_has_a_new_token() {
    let ana = Account::new();
    let port = free_port();
    let access = format!("--to 127.0.0.1:{port} --secret-file secret");
    let issue = "node admin token --secret-file secret --role worker >";
    ana.ok(&format!("umask 077; node admin secret secret; {issue} old; cp old token"));
    let _nodes = [
        format!("exec node master --host 127.0.0.1 --port {port} --secret-file secret"),
        format!("exec node worker --master 127.0.0.1:{port} --token-file token --allow-exec --grace 1"),
    ]
    .map(|line| TestProcess::spawn(&mut ana.shell(&line)));
    let job = EndlessCommand::new(&ana, "job");
    ana.until(&format!("node submit {access} --attempts 1 -- {}", job.words()));
    job.wait_until_running_is(true);

    ana.ok(&format!("{issue} token; node admin revoke {access} old"));
    // This call outlasts the wait for a new token.
    ana.until(&format!("node call {access} -- sleep 4"));
    assert!(job.is_running());
    ana.ok(&format!("node admin revoke {access} token"));
    job.wait_until_running_is(false);
}
