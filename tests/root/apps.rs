//! Tests a web app behind the proxy, with default options. Three machines each run a secured master and a worker, and a
//! fourth runs the proxy and the operator's commands.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::netns::{NetnsMachine, Switch, machines, machines_alone};
use crate::support::process::{PROGRAM, TestProcess, succeeds};
use crate::support::site::SecuredDir;
use crate::support::wait::{sleep, wait_within};
use crate::support::web;

const LONG_DEADLINE: Duration = Duration::from_secs(90);
const HOSTS: usize = 3;

struct AppHosts {
    masters: Vec<TestProcess>,
    workers: Vec<TestProcess>,
    site: SecuredDir,
    machines: Vec<NetnsMachine>,
    _switch: Switch,
}

impl AppHosts {
    fn start() -> AppHosts {
        AppHosts::on(machines(HOSTS + 1))
    }

    fn on((_switch, machines): (Switch, Vec<NetnsMachine>)) -> AppHosts {
        let mut hosts =
            AppHosts { masters: Vec::new(), workers: Vec::new(), site: SecuredDir::new(), machines, _switch };
        hosts.masters = (0..HOSTS).map(|host| hosts.master(host)).collect();
        hosts.workers = (0..HOSTS).map(|host| hosts.worker(host)).collect();
        for host in 0..HOSTS {
            let shows = |line, text| hosts.ask(host, line).is_some_and(|it| it.contains(text));
            let is_up = || shows("member ls", "1 spare") && shows("tool send WORKERS", "shell");
            wait_within(LONG_DEADLINE, "a group of three with its workers", || is_up().then_some(()));
        }
        hosts
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.site.command(line);
        command.env("NODE_SECRET_FILE", self.site.path("secret")).env("NODE_LOG_LEVEL", "info");
        command
    }

    fn spawn(&self, host: usize, line: &str) -> TestProcess {
        self.machines[host].within(|| TestProcess::spawn(&mut self.command(line)))
    }

    fn master(&self, host: usize) -> TestProcess {
        let peers: String =
            (1..HOSTS).map(|it| format!(" --peer {}", self.machines[(host + it) % HOSTS].address())).collect();
        self.spawn(
            host,
            &format!("--host {} --data-dir m{host} --expect 3 --output none{peers}", self.machines[host].ip),
        )
    }

    fn worker(&self, host: usize) -> TestProcess {
        let master = self.machines[host].address();
        self.spawn(host, &format!("worker --master {master} --allow-exec --name w{host} --data-dir w{host}"))
    }

    /// Runs an operator's command against the master of this host. Returns its output if it succeeds.
    fn ask(&self, host: usize, line: &str) -> Option<String> {
        let mut command = self.command(line);
        command.env("NODE_TO", self.machines[host].address());
        let output = self.machines[HOSTS].within(|| command.output().unwrap());
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Waits until the master of this host reports all apps as settled and `is_good` accepts their instances. Returns
    /// the instances.
    fn settled(&self, host: usize, what: &str, is_good: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        wait_within(LONG_DEADLINE, what, || {
            let pages: Vec<Value> = self.ask(host, "app ls --json")?.lines().flat_map(serde_json::from_str).collect();
            let apps: Vec<&Value> = pages.iter().filter_map(|page| page["SERVICES"].as_array()).flatten().collect();
            let instances = apps.iter().filter_map(|app| app["INSTANCES"].as_array()).flatten();
            let instances: Vec<Value> = instances.cloned().collect();
            (apps.iter().all(|app| app["SETTLED"] == true) && is_good(&instances)).then_some(instances)
        })
    }

    /// Starts three instances of `web`, and a proxy that uses the first master as its registry. Returns the proxy and
    /// its port.
    fn web(&self, options: &str) -> (TestProcess, u16) {
        let line = format!("app run web --instances 3 --health /health {options} -- {PROGRAM} tool webserver");
        self.ask(0, &line).expect("the service starts");
        let line =
            format!("proxy --port 0 --secret-file secret --service web --registry {}", self.machines[0].address());
        let mut proxy = self.spawn(HOSTS, &line);
        let port = proxy.logged_port("proxy listening on");
        let serves = || web::try_get(port, "/").ok().filter(|reply| reply.status == 200);
        self.machines[HOSTS].within(|| wait_within(LONG_DEADLINE, "the proxy to serve", serves));
        (proxy, port)
    }
}

/// Sends requests from `machine` while `events` runs, and asserts that all succeed.
fn under_load(machine: &NetnsMachine, port: u16, events: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    let load = || {
        let began = Instant::now();
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) && began.elapsed() < LONG_DEADLINE * 3 {
            let reply = web::get(port, "/");
            assert_eq!(reply.status, 200, "after {:?}: {}", began.elapsed(), reply.text());
            count += 1;
            sleep(Duration::from_millis(20));
        }
        println!("{count} requests in {:?}, none lost", began.elapsed());
    };
    thread::scope(|scope| {
        scope.spawn(|| machine.within(load));
        events();
        is_done.store(true, Ordering::Relaxed);
    });
}

fn field(instances: &[Value], key: &str) -> BTreeSet<String> {
    instances.iter().map(|instance| instance[key].to_string()).collect()
}

fn is_spread(instances: &[Value]) -> bool {
    field(instances, "ON").len() == HOSTS
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn an_app_that_keeps_running_loses_no_request_while_all_masters_are_down_for_a_minute() {
    let mut hosts = AppHosts::start();
    let (_proxy, port) = hosts.web("--keep-running");
    let before = hosts.settled(0, "the service", is_spread);
    let mut masters = std::mem::take(&mut hosts.masters);
    under_load(&hosts.machines[HOSTS], port, || {
        masters.iter_mut().for_each(TestProcess::kill);
        sleep(Duration::from_secs(60));
        masters = (0..HOSTS).map(|host| hosts.master(host)).collect();
        let after = hosts.settled(0, "the service after the outage", is_spread);
        assert_eq!(field(&after, "ADDRESS"), field(&before, "ADDRESS"), "nothing was restarted");
    });
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn after_all_workers_restart_the_instances_move_back_to_three_hosts_without_a_lost_request() {
    let mut hosts = AppHosts::start();
    let (_proxy, port) = hosts.web("");
    // Stop all workers, and restart only the first before the leases expire.
    let mut workers = std::mem::take(&mut hosts.workers);
    workers.iter_mut().for_each(TestProcess::kill);
    workers[0] = hosts.worker(0);
    hosts.settled(0, "all instances on the first worker", |all| field(all, "ON") == ["\"w0\"".to_owned()].into());
    assert!(hosts.ask(0, "app ls").unwrap().contains("web: warning: all instances are on one machine"));
    under_load(&hosts.machines[HOSTS], port, || {
        (1..HOSTS).for_each(|host| workers[host] = hosts.worker(host));
        hosts.settled(0, "three instances on three hosts", is_spread);
    });
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_hundred_apps_recover_from_a_killed_leader_and_a_killed_worker() {
    let mut hosts = AppHosts::on(machines_alone(HOSTS + 1));
    let app = |nth| format!("[services.s{nth}]\ncommand = ['sleep', '600']\nkeep-running = {}\n", nth % 2 == 0);
    std::fs::write(hosts.site.path("fleet.toml"), (0..100).map(app).collect::<String>()).unwrap();
    let mut apply = hosts.command(&format!("app apply fleet.toml --to {}", hosts.machines[0].address()));
    hosts.machines[HOSTS].within(|| succeeds(&mut apply));
    let leads = |host: &usize| hosts.ask(*host, "tool send ELECT").unwrap().contains(r#""STATE":"LEADER""#);
    let leader = (0..HOSTS).find(leads).expect("a leader");
    let killed = Instant::now();
    hosts.masters[leader].kill();
    let lost = (leader + 1) % HOSTS;
    hosts.workers[lost].kill();
    let has_moved = |all: &[Value]| all.len() == 100 && !field(all, "ON").contains(&format!("\"w{lost}\""));
    hosts.settled(lost, "all instances on the other workers", has_moved);
    println!("100 services have recovered after {:?}", killed.elapsed());
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_worker_leaves_a_master_that_is_cut_off_before_its_instance_stops() {
    let mut hosts = AppHosts::start();
    // This worker is on the operator's machine, and so reaches all masters during the cut.
    hosts.workers = vec![hosts.spawn(HOSTS, &format!("worker --master {} --allow-exec", hosts.machines[0].address()))];
    hosts.ask(1, "app run web --detach -- sleep 600").expect("the service is stored");
    let before = hosts.settled(1, "the instance", |all| all.len() == 1);
    hosts.machines[0].add_input_rule(&format!("ip saddr != {} drop", hosts.machines[HOSTS].ip));
    let has_left = || hosts.workers[0].stderr.text().contains("lost contact with the majority of its group");
    wait_within(LONG_DEADLINE, "the worker to leave", || has_left().then_some(()));
    let after = hosts.settled(1, "the instance after the move", |all| all.len() == 1);
    assert_eq!(field(&after, "FENCE"), field(&before, "FENCE"));
    assert!(!hosts.workers[0].stderr.text().contains("STOPPING"));
}
