//! Tests lending between two clusters with different secrets. Master alpha issues a token, and beta connects with it.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::keys::sign;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, WITH_NEIGHBOURS, succeeds};
use crate::support::server::TestServer;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::wait::wait_within;
use crate::support::{DEADLINE, NodeProcess, wait_for, wait_until, watch};

const SECRET: &str = "--secret-file secret";
const TLS: &str = "--tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
const LONG_JOB: &str = r#"sleep.run {"ms":500000}"#;

/// A cluster with a single master that persists its state.
struct NeighbourCluster {
    site: SecuredDir,
    master: NodeProcess,
    /// The command line of the master.
    line: String,
    /// The credential options used by the cluster's master, workers and clients.
    access: String,
}

impl NeighbourCluster {
    fn start(site: SecuredDir, name: &str, access: &str, options: &str) -> NeighbourCluster {
        let (master, line) = wait_for("a free port", || {
            let port = free_port();
            let line = format!("--name {name} --port {port} --data-dir data --durability os {access} {options}");
            Some((NodeProcess::listening(site.spawn(&line), port)?, line))
        });
        NeighbourCluster { site, master, line, access: access.to_owned() }
    }

    fn alpha(access: &str) -> NeighbourCluster {
        NeighbourCluster::start(SecuredDir::new(), "alpha", access, "")
    }

    /// Starts the cluster beta as a neighbour of this one. `token` holds the options of its token, and `parts` is
    /// appended to its `--neighbour` option.
    fn invite(&self, token: &str, access: &str, parts: &str) -> NeighbourCluster {
        self.issue(token);
        let option = format!("--neighbour {},token-file={}{parts}", self.master.address(), self.file("beta.token"));
        NeighbourCluster::start(SecuredDir::new(), "beta", access, &option)
    }

    /// Starts beta behind a proxy that blocks HTTP until a file named `open` exists in this cluster's directory.
    fn invite_without_files(&self) -> NeighbourCluster {
        self.issue("--method shell.*");
        let open = self.site.path("open");
        let filter = TestServer::forwarding(free_port(), self.master.port, move |_, mut source, mut sink| {
            let mut first = [0];
            if source.peek(&mut first).is_ok() && (first != *b"G" || open.exists()) {
                let _ = std::io::copy(&mut source, &mut sink);
            }
            let _ = sink.shutdown(std::net::Shutdown::Both);
        });
        let option = format!("--neighbour {},token-file={}", filter.forever().address(), self.file("beta.token"));
        NeighbourCluster::start(SecuredDir::new(), "beta", SECRET, &option)
    }

    fn issue(&self, options: &str) {
        self.site.token("beta.token", &format!("--role neighbour --subject beta {options}"));
    }

    fn file(&self, name: &str) -> String {
        self.site.path(name).display().to_string()
    }

    fn restart(&mut self) {
        self.master.process.kill();
        let port = self.master.port;
        self.master = wait_for("the port is free again", || NodeProcess::listening(self.site.spawn(&self.line), port));
    }

    /// Starts a worker with four slots that runs commands.
    fn worker(&self) -> TestProcess {
        let master = self.master.address();
        let line = format!("worker --master {master} --ephemeral --slots 4 --allow-exec {}", self.access);
        let worker = self.site.spawn(&line);
        wait_for_stderr(&worker, "WORKER_JOINED");
        worker
    }

    fn ok(&self, command: &str, rest: &str) -> String {
        let line = format!("{command} --to {} {} {rest}", self.master.address(), self.access);
        succeeds(self.site.command(&line).envs([WITH_NEIGHBOURS]))
    }

    fn ask(&self, command: &str) -> Value {
        self.ok(command, "--json").parse().unwrap()
    }

    /// Submits a job, and returns its id.
    fn submit(&self, job: &str) -> String {
        self.ok("submit", job).split_whitespace().next().unwrap().to_owned()
    }

    fn assert_runs_job(&self) {
        assert_eq!(self.ok("submit", "--wait system.echo 5").trim(), "5");
    }

    fn wait_running(&self, count: u64) {
        wait_until(&format!("{count} jobs run"), || self.ask("job ls --local --summary")["RUNNING"] == count);
    }

    fn why(&self, job: &str) -> String {
        self.ok("why", job).split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn wait_why(&self, job: &str, words: &str) {
        wait_until(words, || self.why(job).contains(words));
    }
}

#[test]
fn both_lend_and_stay_separate_clusters() {
    for access in [SECRET, ""] {
        let alpha = NeighbourCluster::alpha(SECRET);
        let beta = alpha.invite("", access, "");
        for (lender, borrower) in [(&alpha, &beta), (&beta, &alpha)] {
            let _worker = lender.worker();
            borrower.assert_runs_job();
            wait_for_stderr(&borrower.master.process, "WORKER_BORROWED");
        }
        for lab in [&alpha, &beta] {
            let usage = lab.ask("history --usage");
            let accounts = usage["ACCOUNTS"].as_array().unwrap().iter();
            let jobs = Vec::from_iter(accounts.map(|it| format!("{} {}", it["KIND"].as_str().unwrap(), it["JOBS"])));
            assert_eq!(jobs, ["user 1", "machine 1", "lent 1", "borrowed 1"], "{usage}");
            assert!(!usage["ACCOUNTS"].to_string().contains('('), "a row names a neighbour's master: {usage}");
        }
        for lab in [&alpha, &beta] {
            let list = lab.ask("member ls");
            let masters = list["MEMBERS"].as_array().unwrap().iter().filter(|member| member["ROLE"] == "master");
            let addresses = Vec::from_iter(masters.map(|master| master["ADDRESS"].as_str().unwrap()));
            assert_eq!(addresses, [lab.master.address()], "{list}");
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn each_side_limits_the_slots_of_the_other() {
    let alpha = NeighbourCluster::alpha(SECRET);
    let beta = alpha.invite("--slots 2", SECRET, ",slots=1");
    for (lender, borrower, most) in [(&alpha, &beta, 2), (&beta, &alpha, 1)] {
        let _worker = lender.worker();
        let jobs = [(); 3].map(|()| borrower.submit(LONG_JOB));
        borrower.wait_running(most);
        borrower.wait_why(&jobs[2], &format!("limits this neighbour (slots={most})"));
        assert_eq!(borrower.ask("job ls --local --summary")["RUNNING"], most);
        jobs.iter().rev().for_each(|job| drop(borrower.ok("job cancel", job)));
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_limit_to_methods_holds_for_the_jobs_of_both_clusters() {
    for (token, parts) in [("--method system.*", ""), ("", ",method=system.*")] {
        let alpha = NeighbourCluster::alpha(SECRET);
        let beta = alpha.invite(token, SECRET, parts);
        let (strict, other) = if parts.is_empty() { (&alpha, &beta) } else { (&beta, &alpha) };
        for (lender, borrower, words) in [
            (strict, other, "does not allow `sleep.run`"),
            (other, strict, "is not allowed to run jobs of `sleep.run`"),
        ] {
            let _worker = lender.worker();
            let job = borrower.submit(LONG_JOB);
            borrower.assert_runs_job();
            borrower.wait_why(&job, words);
            assert_eq!(borrower.ask("job ls --local --summary")["RUNNING"], 0);
            borrower.ok("job cancel", &job);
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
#[cfg(unix)]
fn commands_run_only_where_they_are_named_and_get_their_files() {
    for (token, parts) in [("--method shell.*", ",method=*"), ("", ",method=shell.run")] {
        let alpha = NeighbourCluster::alpha(SECRET);
        let beta = alpha.invite(token, SECRET, parts);
        let (naming, other) = if token.is_empty() { (&beta, &alpha) } else { (&alpha, &beta) };
        let worker = naming.worker();
        fs::write(other.site.path("input"), "from next door").unwrap();
        assert_eq!(other.ok("submit", "--wait --input input shell.run -- cat input").trim(), "from next door");
        assert_eq!(other.ok("submit", "--wait shell.run -- seq 200000").lines().count(), 200_000);
        drop(worker);

        let _worker = other.worker();
        naming.wait_why(&naming.submit("shell.run -- true"), "does not allow `shell.run`");
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_revocation_ends_the_loans_and_a_new_token_needs_no_restart() {
    let alpha = NeighbourCluster::alpha(SECRET);
    let beta = alpha.invite("", "", "");
    let _worker = alpha.worker();
    let job = beta.submit(LONG_JOB);
    beta.wait_running(1);
    alpha.ok("admin revoke", "beta.token");
    wait_for_stderr(&beta.master.process, "the token was revoked");
    wait_until("alpha has stopped the job", || alpha.ok("loan ls --local", "").contains("lent 0"));
    beta.wait_running(0);
    beta.wait_why(&job, "the token was revoked");
    wait_for_stderr(&beta.master.process, "the token was revoked");
    let log = beta.master.process.stderr.lines();
    assert_eq!(log.iter().filter(|line| line.contains("WARN") && line.contains("neighbour")).count(), 1);
    alpha.issue("");
    beta.wait_running(1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn beta_is_told_why_a_token_does_not_work() {
    let alpha = NeighbourCluster::alpha(SECRET);
    let beta = alpha.invite("--ttl 3", SECRET, "");
    wait_for_stderr(&beta.master.process, "the token expired at");
    fs::write(alpha.site.path("beta.token"), beta.site.token("own", "--role neighbour")).unwrap();
    wait_for_stderr(&beta.master.process, "did not prove that it issued the token");

    beta.site.fails("worker --master 127.0.0.1:1 --token-file own", 2, "--neighbour");
    beta.site.fails("admin token --secret-file secret --role client --slots 1", 2, "only for --role neighbour");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn lending_continues_after_a_restart_of_either_master() {
    let mut alpha = NeighbourCluster::alpha(SECRET);
    let mut beta = alpha.invite("", SECRET, "");
    let worker = alpha.worker();
    beta.assert_runs_job();
    alpha.restart();
    beta.assert_runs_job();
    drop(worker);
    let _worker = beta.worker();
    alpha.assert_runs_job();
    beta.restart();
    alpha.assert_runs_job();
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn tls_works_between_different_authorities_and_on_one_side_only() {
    let with_tls = format!("{SECRET} {TLS}");
    let alpha = NeighbourCluster::alpha(&with_tls);
    let ca = format!(",ca={}", alpha.file("certs/ca.pem"));
    for (access, parts, words) in [(SECRET, "", "add ca=FILE"), (&with_tls, "", "ca=FILE in"), (SECRET, &ca, "cert=")] {
        wait_for_stderr(&alpha.invite("", access, parts).master.process, words);
    }
    let all = format!("{ca},cert={},key={}", alpha.file("certs/client.pem"), alpha.file("certs/client.key"));
    let plain = NeighbourCluster::alpha(SECRET);
    for (alpha, access, parts) in [(&alpha, &*with_tls, &*all), (&alpha, SECRET, &all), (&plain, &with_tls, ",ca=none")]
    {
        let beta = alpha.invite("", access, parts);
        for (lender, borrower) in [(alpha, &beta), (&beta, alpha)] {
            let _worker = lender.worker();
            borrower.assert_runs_job();
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
#[cfg(unix)]
fn files_and_long_output_pass_the_lender_if_its_workers_cannot_call_the_borrower() {
    let alpha = NeighbourCluster::alpha(SECRET);
    let beta = alpha.invite("--method shell.*", &format!("{SECRET} {TLS}"), ",ca=none");
    let _guest_worker = alpha.worker();
    let text = "abroad\n".repeat(9000);
    fs::write(beta.site.path("input"), &text).unwrap();
    assert!(beta.ok("submit", "--wait=60 --attempts 1 --input input shell.run -- sort input input") == text.repeat(2));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_guest_gets_its_inputs_from_a_borrower_that_restarts_meanwhile() {
    let alpha = NeighbourCluster::alpha(SECRET);
    let mut beta = alpha.invite_without_files();
    let _guest_worker = alpha.worker();
    fs::write(beta.site.path("input"), "abroad").unwrap();
    let job = beta.submit("--input input shell.run -- cat input");
    wait_for_stderr(&alpha.master.process, "WORKER_LENT");
    // Each fault lasts long enough for the lender to act on it.
    let fault = || watch(Duration::from_millis(500), || alpha.master.assert_healthy());
    fault();
    beta.master.process.kill();
    fault();
    fs::write(alpha.site.path("open"), "").unwrap();
    beta.restart();
    assert!(beta.ok("job show", &format!("{job} --wait=30")).contains("abroad"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_whose_files_are_unreachable_waits_for_a_local_worker() {
    let alpha = NeighbourCluster::alpha(SECRET);
    let beta = alpha.invite_without_files();
    let _guest_worker = alpha.worker();
    fs::write(beta.site.path("input"), "at home").unwrap();
    let job = beta.submit("--attempts 1 --input input shell.run -- cat input");
    // Wait longer than usual, because the lender keeps retrying for almost the whole default deadline.
    wait_within(3 * DEADLINE, "the job to come back", || {
        beta.why(&job).contains("cannot exchange files").then_some(())
    });
    let _worker = beta.worker();
    assert!(beta.ok("job show", &format!("{job} --wait")).contains("at home"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_accepting_cluster_gets_no_token_or_other_rights_at_the_connecting_one() {
    for access in [SECRET, ""] {
        let alpha = TcpListener::bind("127.0.0.1:0").unwrap();
        alpha.set_nonblocking(true).unwrap();
        let site = SecuredDir::new();
        let token = site.token("token", "--role neighbour");
        let option = format!("--neighbour {},token-file=token", alpha.local_addr().unwrap());
        let beta = NeighbourCluster::start(site, "beta", access, &option);
        // On a busy machine the handshake may time out and close the connection. Beta then reconnects.
        let (mut socket, mut lines) = wait_for("beta has accepted the proof", || {
            let (mut socket, _) = alpha.accept().ok()?;
            socket.set_nonblocking(false).unwrap();
            socket.set_read_timeout(Some(DEADLINE)).unwrap();
            let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map_while(Result::ok);
            let challenge: Value = lines.next()?.parse().unwrap();
            assert_eq!(challenge["CLAIMS"], token.rsplit_once('.').unwrap().0);
            let nonce = "b".repeat(32);
            let signed = sign(&token, &format!("callee {nonce} {} ", challenge["NONCE"].as_str().unwrap()));
            let proof = data_encoding::HEXLOWER.encode(signed.as_ref());
            writeln!(socket, "{}", json!({"TASK": "AUTH", "RESPONSE": "OK", "NONCE": nonce, "PROOF": proof})).ok()?;
            assert!(lines.next()?.contains("PROVE"));
            assert!(lines.next()?.contains("SLOTS"), "no revocations come first");
            Some((socket, lines))
        });
        let mut ask = |line: &str| {
            writeln!(socket, "{line}").unwrap();
            lines.next().unwrap_or_else(|| panic!("no answer to {line}"))
        };
        for line in [
            r#"{"TASK":"JOBS"}"#,
            r#"{"TASK":"DOCTOR"}"#,
            r#"{"TASK":"SETTINGS","NAME":"capacity","VALUE":null}"#,
            r#"{"TASK":"AUTH","ACTION":"REVOKED","TOKEN_ID":"x"}"#,
            r#"{"TASK":"GOSSIP","ACTION":"PULL","SERVER_ID":"x","ADDRESS":"127.0.0.1:1","AFTER":"x"}"#,
            r#"{"type":"request_help","request_id":"1","payload":{"master_id":"x","workers_needed":1}}"#,
        ] {
            let answer = ask(line);
            assert!(answer.contains("FORBIDDEN"), "{line}: {answer}");
        }
        assert!(ask(r#"{"TASK":"HEARTBEAT","SERVER_ID":"stranger"}"#).contains("ALIVE"));
        assert!(!beta.ok("status", "").contains("stranger"));
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
#[cfg(target_os = "linux")]
fn the_owner_sees_who_runs_what_and_remembers_it_and_a_user_sees_none_of_it() {
    let mut alpha = NeighbourCluster::alpha(SECRET);
    let mut beta = alpha.invite("--method shell.*", SECRET, "");
    let _worker = alpha.worker();
    beta.site.token("ana", "--role admin --subject ana");
    let job =
        beta.site.ok(&format!("submit --to {} --token-file ana --neighbours -- sleep 4321", beta.master.address()));
    let guest = wait_for("a measured guest", || {
        let last: Value = alpha.ok("job ls", "--json").lines().last()?.parse().ok()?;
        Some(last["GUESTS"][0].clone()).filter(|guest| guest["PEAK_MEMORY"].as_u64() > Some(0))
    });
    assert_eq!([&guest["NEIGHBOUR"], &guest["USER"], &guest["COMMAND"]], ["beta", "ana", "sleep 4321"]);
    assert!(alpha.ok("doctor", "--timeout 60").contains("--role neighbour --confined"));
    beta.ok("job cancel", job.split_whitespace().next().unwrap());
    wait_until("its end", || alpha.ok("history", "beta").contains("sleep 4321"));

    alpha.master.process.signal(rustix::process::Signal::TERM);
    alpha.master.process.wait();
    wait_until("beta to miss alpha", || beta.ok("status", "").contains("is not connected"));
    beta.master.process.kill();
    alpha.restart();
    assert!(alpha.ok("member ls", "").contains("beta: last connected"));
    let why = alpha.ok("why", "beta");
    assert!(why.starts_with("neighbour: beta is not connected: last connected"), "{why}");
    alpha.site.token("bo", "--role user --subject bo");
    for command in ["job ls", "history"] {
        assert!(alpha.ok(command, "").contains("sleep 4321"), "{command}");
        assert!(
            !alpha.site.ok(&format!("{command} --to {} --token-file bo", alpha.master.address())).contains("sleep")
        );
    }
}
