//! A year in the life of three masters on three machines, with a secret, TLS, encryption at rest, loans, files and job
//! replication.
//!
//! Each disruption happens while jobs are running and queued. Afterwards, every accepted job must deliver its output
//! file, and no attempt number may have been used twice.
//!
//! A second test checks that a long job in a lab survives such disruptions without being restarted.

use std::collections::BTreeSet;
use std::fs;
use std::process::Output;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::account::Account;
use crate::support::netns::{NetnsMachine, Switch, machines};
use crate::support::process::TestProcess;
use crate::support::site::SecuredDir;
use crate::support::wait::{poll, sleep, wait_within};

const LONG_DEADLINE: Duration = Duration::from_secs(90);
const TRUST: &str = "--tls-ca certs/ca.pem --tls-cert certs/client.pem --tls-key certs/client.key";

/// The job's script: it records its start, waits until its round is released, and converts its input into its output.
const SCRIPT: &str = r#"site=$(dirname "$0")
echo "$JOB_ID $ATTEMPT $1" >> "$site/starts"
until test -e "$site/$1.go" || ! test -e "$0"; do sleep 0.1; done
tr a-z A-Z < input > output
"#;

struct TrackedJob {
    id: String,
    home: usize,
    copies: u32,
    text: String,
}

struct LongLivedCluster {
    masters: [Option<TestProcess>; 3],
    /// The first machine has no worker, so that its jobs run on borrowed slots.
    workers: [Option<TestProcess>; 3],
    jobs: Vec<TrackedJob>,
    site: SecuredDir,
    machines: Vec<NetnsMachine>,
    _switch: Switch,
}

impl LongLivedCluster {
    fn new() -> LongLivedCluster {
        let site = SecuredDir::new();
        let (_switch, machines) = machines(3);
        site.ok("admin secret seal.key");
        fs::write(site.path("job.sh"), SCRIPT).unwrap();
        for (nth, machine) in machines.iter().enumerate() {
            site.ok(&format!("admin cert m{nth},{}", machine.ip));
        }
        let jobs = Vec::new();
        let mut cluster = LongLivedCluster {
            masters: Default::default(),
            workers: Default::default(),
            jobs,
            site,
            machines,
            _switch,
        };
        cluster.switch_on();
        cluster.wait_for_group();
        cluster
    }

    fn spawn(&self, nth: usize, line: &str) -> TestProcess {
        let common = "--secret-file secret --seal-key-file seal.key --tls-ca certs/ca.pem --interval 0.5 --timeout 4";
        let mut command = self.site.command(&format!("{line} {common}"));
        command.env("NODE_LOG_LEVEL", "info");
        self.machines[nth].within(|| TestProcess::spawn(&mut command))
    }

    fn start_master(&mut self, nth: usize) {
        let peers: String =
            (1..3).map(|step| format!(" --peer {}", self.machines[(nth + step) % 3].address())).collect();
        let options =
            format!("--host {} --name m{nth} --data-dir m{nth} --expect 3 --output none", self.machines[nth].ip);
        let line = format!("{options} --tls-cert certs/m{nth}.pem --tls-key certs/m{nth}.key{peers}");
        self.masters[nth] = Some(self.spawn(nth, &line));
    }

    /// Starts all masters and workers that are not running.
    fn switch_on(&mut self) {
        for nth in 0..3 {
            if self.masters[nth].is_none() {
                self.start_master(nth);
            }
            if nth > 0 && self.workers[nth].is_none() {
                let options = format!("--master {} --name w{nth} --data-dir w{nth}", self.machines[nth].address());
                let line = format!(
                    "worker {options} --slots 3 --allow-exec --tls-cert certs/worker.pem --tls-key certs/worker.key"
                );
                self.workers[nth] = Some(self.spawn(nth, &line));
            }
        }
    }

    /// Runs a CLI command on machine `nth` against its master. `words` may end with a job's command line.
    fn run_as(&self, login: &str, nth: usize, name: &str, words: &str) -> Output {
        let line = format!("{name} --to {} {login} {TRUST} {words}", self.machines[nth].address());
        self.machines[nth].within(|| self.site.command(&line).env_remove("NODE_LOG_LEVEL").output().unwrap())
    }

    /// Retries a command until it succeeds, and returns its output.
    fn run(&self, nth: usize, name: &str, words: &str) -> String {
        let once = || {
            let output = self.run_as("--secret-file secret", nth, name, words);
            if output.status.success() { Ok(String::from_utf8(output.stdout).unwrap()) } else { Err(output) }
        };
        poll(LONG_DEADLINE, once).unwrap_or_else(|output| panic!("`{name} {words}` at m{nth}: {output:?}"))
    }

    fn wait_for_group(&self) {
        let is_whole = |nth| {
            let members = self.run(nth, "member ls", "");
            members.contains("1 spare") && members.matches("ALIVE").count() == 3
        };
        wait_within(LONG_DEADLINE, "a group of three", || (0..3).all(is_whole).then_some(()));
    }

    fn submit(&mut self, round: &str, home: usize, copies: u32) {
        let text = format!("{round}-{}", self.jobs.len());
        fs::write(self.site.path("input"), &text).unwrap();
        let options = format!("--json --key {text} --copies {copies} --attempts 5 --input input");
        let command = format!("shell.run -- sh {} {round}", self.site.path("job.sh").display());
        let answer: Value = serde_json::from_str(&self.run(home, "submit", &format!("{options} {command}"))).unwrap();
        let id = answer["JOB_ID"].as_str().unwrap().to_owned();
        assert!(self.jobs.iter().all(|job| job.id != id), "{id} is given out twice");
        self.jobs.push(TrackedJob { id, home, copies, text });
    }

    fn starts(&self) -> String {
        fs::read_to_string(self.site.path("starts")).unwrap_or_default()
    }

    fn run_round(&mut self, round: &str, event: impl FnOnce(&mut LongLivedCluster)) {
        println!("{round}");
        for (home, copies) in [(0, 1), (0, 2), (1, 1), (1, 2), (2, 1), (2, 2), (0, 2), (1, 1)] {
            self.submit(round, home, copies);
        }
        wait_within(LONG_DEADLINE, "all slots to be busy", || {
            (self.starts().matches(round).count() >= 6).then_some(())
        });
        event(self);
        self.switch_on();
        fs::write(self.site.path(&format!("{round}.go")), "").unwrap();
        self.wait_for_group();
        for job in &self.jobs {
            self.run(job.home, "job show", &format!("{} --wait=10 --output output", job.id));
            assert_eq!(fs::read_to_string(self.site.path("output")).unwrap(), job.text.to_uppercase(), "{}", job.id);
        }
        let starts = self.starts();
        let distinct: BTreeSet<&str> = starts.lines().collect();
        assert_eq!(distinct.len(), starts.lines().count(), "an attempt number was used twice:\n{starts}");
    }

    fn lose_disk(&mut self, nth: usize) {
        self.masters[nth] = None;
        fs::remove_dir_all(self.site.path(&format!("m{nth}"))).unwrap();
    }

    fn restore(&self, nth: usize) {
        self.site.ok(&format!("admin restore m{nth}.tar --data-dir m{nth}"));
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_cluster_loses_no_job_and_repeats_no_attempt_number_through_a_year_of_events() {
    let mut cluster = LongLivedCluster::new();

    cluster.run_round("rolling-restart", |cluster| {
        for nth in 0..3 {
            let mut master = cluster.masters[nth].take().unwrap();
            master.signal(Signal::TERM);
            assert!(master.wait().0.success());
            cluster.start_master(nth);
            cluster.wait_for_group();
        }
    });

    cluster.run_round("minute-without-masters", |cluster| {
        cluster.masters = Default::default();
        sleep(Duration::from_secs(60));
    });

    cluster.run_round("power-cut", |cluster| {
        cluster.masters = Default::default();
        cluster.workers = Default::default();
    });

    cluster.run_round("partition", |cluster| {
        cluster.machines[1].set_link(false);
        let copied = cluster.jobs.iter().rfind(|job| job.home == 1 && job.copies == 2).unwrap();
        let is_taken_over = |nth| cluster.run(nth, "why", &copied.id).contains("taken over");
        wait_within(LONG_DEADLINE, "the others to take a job over", || {
            [0, 2].into_iter().any(is_taken_over).then_some(())
        });
        cluster.machines[1].set_link(true);
    });

    cluster.run_round("one-restored", |cluster| {
        cluster.run(1, "admin backup", "m1.tar");
        cluster.submit("one-restored", 1, 2);
        cluster.lose_disk(1);
        cluster.restore(1);
    });

    cluster.run_round("lost-disk", |cluster| {
        cluster.lose_disk(2);
        cluster.jobs.retain(|job| job.home != 2 || job.copies == 2);
    });

    cluster.site.token("token", "--role client");
    cluster.run_round("all-restored", |cluster| {
        cluster.run(0, "admin backup", "m0.tar");
        cluster.run(1, "admin backup", "m1.tar");
        // Only the last backup contains these jobs.
        cluster.submit("all-restored", 2, 1);
        cluster.run(2, "setting set", "forget 777");
        assert!(cluster.run_as("--token-file token", 0, "job ls --local --summary", "").status.success());
        cluster.run(2, "admin revoke", "token");
        cluster.run(2, "admin backup", "m2.tar");
        (0..3).for_each(|nth| cluster.lose_disk(nth));
        cluster.workers = Default::default();
        (0..3).for_each(|nth| cluster.restore(nth));
    });
    for nth in 0..3 {
        assert!(cluster.run(nth, "setting ls", "forget").contains("777"));
        let refused = cluster.run_as("--token-file token", nth, "job ls --local --summary", "");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("revoked"), "{refused:?}");
    }

    cluster.run_round("next-year", |_| {});
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_job_in_a_lab_starts_once_through_an_outage_a_reboot_of_its_master_new_options_and_an_upgrade() {
    let (_switch, machines) = machines(2);
    let accounts = [Account::unprivileged("head", 61011), Account::unprivileged("desk", 61012)];
    let [head, desk] = &accounts;
    let on_head = |lines: &str| machines[0].within(|| head.ok(lines));
    let on_desk = |lines: &str| machines[1].within(|| desk.ok(lines));
    // This job needs the second slot of the same worker.
    let wait_for_contact = || machines[0].within(|| head.until("node submit --wait --needs desk -- true"));
    on_head("touch crontab; node up");
    on_desk(&format!("{} --has desk --slots 2", machines[0].within(|| head.invite(""))));
    let script = "echo $ATTEMPT >> ~/starts; until [ -e ~/end ]; do sleep 0.2; done; echo finished";
    let job = on_head(&format!("node submit --needs desk --workdir . -- sh -c '{script}' | cut -d ' ' -f 1"));
    desk.until("test -s starts");

    machines[1].set_link(false);
    sleep(Duration::from_secs(20));
    machines[1].set_link(true);
    wait_for_contact();

    let names = ["up", "worker", "master"];
    on_head(&format!("kill -9 {}", names.map(|name| head.process(name).unwrap()).join(" ")));
    sleep(Duration::from_secs(10));
    on_head(r#"env -i sh -c "$(sed s/@reboot// crontab)" &"#);
    wait_for_contact();

    on_head("node up --keep-for 7d");
    assert!(!on_desk("node up --slots 3 --lend-hours 19-07").contains(&job));
    wait_for_contact();

    let worker = desk.process("worker");
    let upgrade = "cp bin/mutirao new; mv new bin/mutirao; node up";
    on_head(upgrade);
    assert!(on_desk(upgrade).contains(&format!("the new program, and waits for the job {job}")));
    wait_for_contact();

    on_desk("touch end");
    assert!(on_head(&format!("node job show --wait {job}")).contains("finished"));
    wait_within(LONG_DEADLINE, "the new worker", || desk.process("worker").filter(|new| Some(new) != worker.as_ref()));
    wait_for_contact();
    assert_eq!(on_desk("cat starts"), "1");
}
