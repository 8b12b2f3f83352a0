//! Tests `mutirao app run` and related commands, with real masters, workers, web servers and a proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::process::{NodeProcess, PROGRAM, TestProcess, command, succeeds};
use crate::support::proxy::ProxyProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::timeouts::{EXPIRING, QUICK};
use crate::support::{wait_for, wait_until, watch, web};

const EXEC: [&str; 1] = ["--allow-exec"];

/// Runs a command, and returns its exit code and combined output. `rest` is passed after `--`.
fn node(master: &NodeProcess, line: &str, rest: &[&str]) -> (i32, String) {
    let output = master.command(line).args(rest.first().map(|_| "--")).args(rest).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[track_caller]
fn expect(master: &NodeProcess, line: &str, rest: &[&str], code: i32, expected: &str) -> String {
    let (ended, text) = node(master, line, rest);
    assert!(ended == code && text.contains(expected), "{line}: exit code {ended}: {text}");
    text
}

fn app(master: &NodeProcess) -> Value {
    master.ask(r#"{"TASK":"FLEET"}"#)["SERVICES"][0].clone()
}

/// Waits until the app has converged, and returns `field` of each instance.
fn settled(master: &NodeProcess, field: &str) -> Vec<String> {
    let app = wait_for("the service to settle", || Some(app(master)).filter(|it| it["SETTLED"] == true));
    let text = |it: &Value| it[field].as_str().map_or_else(|| it[field].to_string(), str::to_owned);
    app["INSTANCES"].as_array().unwrap().iter().map(text).collect()
}

/// The PIDs of an app's `sleep` processes, by instance index. The app's name must be unique on this machine.
fn sleepers(name: &str) -> BTreeMap<u32, Vec<i32>> {
    let mut found = BTreeMap::<u32, Vec<i32>>::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let read = |file| String::from_utf8_lossy(&fs::read(entry.path().join(file)).unwrap_or_default()).into_owned();
        if read("cmdline") == format!("sleep\x00600.{}\0", &name[1..]) {
            let index = read("environ").split('\0').find_map(|it| it.strip_prefix("MUTIRAO_INDEX=")?.parse().ok());
            let pid = entry.file_name().to_str().and_then(|pid| pid.parse::<i32>().ok());
            index.into_iter().for_each(|index| found.entry(index).or_default().extend(pid));
        }
    }
    found
}

/// Generates a unique app name, and a script whose child process can be found by [`sleepers`].
fn sleeper(nth: u32) -> (String, String) {
    let name = format!("s{nth}{}", std::process::id());
    let script = format!("setsid sleep 600.{} & wait", &name[1..]);
    (name, script)
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn updates_lose_no_request_through_the_proxy() {
    let master = TestMaster::start(&[]);
    let _workers = ["a", "b"].map(|name| worker(&master, name, &EXEC));
    let master = &master.node;
    let server = |id| [PROGRAM, "tool", "webserver", "--server-id", id];
    expect(
        master,
        "app run web --instances 2 --health http://:PORT/health",
        &server("old"),
        0,
        "2 of 2 ready, revision 1",
    );
    assert_eq!(BTreeSet::from_iter(settled(master, "ON")).len(), 2, "they spread");
    let resolved = node(master, "member resolve web", &[]).1;
    assert_eq!(
        BTreeSet::from_iter(resolved.lines().map(str::to_owned)),
        BTreeSet::from_iter(settled(master, "ADDRESS"))
    );
    // Without retries, every request that hits a stopped process shows up as a failure.
    let proxy = ProxyProcess::start(&format!("--service web --registry {} --retries 0", master.address()));
    let is_done = AtomicBool::new(false);
    let load = || {
        let mut answers = BTreeMap::<String, u64>::new();
        let began = Instant::now();
        while !is_done.load(Ordering::Relaxed) && began.elapsed() < Duration::from_secs(90) {
            let reply = web::get(proxy.port, "/?delay=0.01");
            assert_eq!(reply.status, 200, "{}", reply.text());
            *answers.entry(reply.field("X-Server-ID").unwrap().to_owned()).or_default() += 1;
        }
        answers
    };
    thread::scope(|scope| {
        let clients = [(); 3].map(|()| scope.spawn(load));
        expect(master, "app run web", &server("new"), 1, "add --update");
        expect(
            master,
            "app run web --update --start-within 0.5",
            &["sleep", "60"],
            1,
            "rolled back: instance 0: not healthy",
        );
        assert_eq!(settled(master, "REVISION"), ["1", "1"]);
        // This revision fails only after the first instance has been replaced.
        let half = format!("test $MUTIRAO_INDEX = 0 && exec {PROGRAM} tool webserver --server-id half; exit 7");
        expect(
            master,
            "app run web --update",
            &["sh", "-c", &half],
            1,
            "revision 3 was rolled back: instance 1: exit code 7",
        );
        assert_eq!(settled(master, "REVISION"), ["1", "1"]);
        is_done.store(true, Ordering::Relaxed);
        let answers = clients.map(|client| client.join().unwrap());
        println!("answers: {answers:?}");
        assert_eq!(
            BTreeSet::from_iter(answers.iter().flat_map(|it| it.keys().map(String::as_str))),
            ["half", "old"].into()
        );
    });
}

/// `MUTIRAO_APP_KILLS` sets the number of kills.
#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn killed_instances_and_those_of_killed_workers_are_replaced_and_never_doubled() {
    let kills = std::env::var("MUTIRAO_APP_KILLS").map_or(4, |count| count.parse().unwrap());
    let master = TestMaster::start(&EXPIRING);
    let (name, script) = sleeper(1);
    let join = |nth: usize| TestProcess::spawn(&mut worker_command(&master.address(), &format!("w{nth}"), &EXEC));
    let mut workers: Vec<TestProcess> = (0..3).map(join).collect();
    (0..3).for_each(|nth| drop(wait_for("a worker", || master.worker(&format!("w{nth}")))));
    expect(&master.node, &format!("app run {name} --instances 3 --lease 2"), &["sh", "-c", &script], 0, "3 of 3 ready");
    let mut times = BTreeMap::<&str, Vec<Duration>>::new();
    for round in 0..kills {
        let index = round / 4 % 3;
        let places = settled(&master.node, "ON");
        let old = sleepers(&name)[&(index as u32)][0];
        let host = places[index][1..].parse::<usize>().unwrap();
        let parent = |pid: i32| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse::<i32>().ok()).unwrap()
        };
        let kill = |pid| kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
        let kind = ["process", "guard", "worker", "frozen worker"][round % 4];
        let began = Instant::now();
        match kind {
            "process" => kill(parent(old)),
            "guard" => kill(parent(parent(old))),
            "worker" => workers[host].kill(),
            _ => workers[host].signal(Signal::STOP),
        }
        wait_until("the replacement", || {
            // Listing all processes takes a while, so two only count as duplicates if both still exist afterwards.
            let first = sleepers(&name);
            let now = sleepers(&name);
            assert!(
                now.iter().all(|(index, pids)| pids.len() == 1 || first.get(index) != Some(pids)),
                "{kind}: {now:?}"
            );
            now.len() == 3 && now.values().all(|pids| pids.len() == 1 && pids[0] != old)
        });
        times.entry(kind).or_default().push(began.elapsed());
        if kind.contains("worker") {
            workers[host].kill();
            workers[host] = join(host);
        }
    }
    for (kind, mut times) in times {
        times.sort();
        println!("{kind}: {} kills, median {:?}, longest {:?}", times.len(), times[times.len() / 2], times.last());
    }
    workers.iter_mut().for_each(TestProcess::kill);
    wait_until("no orphan to be left", || sleepers(&name).is_empty());
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn masters_restart_nothing_and_workers_hand_over() {
    // Use short timeouts, because the app only converges once the killed master has timed out.
    let mut masters = MasterGroup::started(3, &QUICK);
    let (name, script) = sleeper(2);
    let leader = masters.wait_leader();
    let home = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let join = |at, name| TestProcess::spawn(&mut worker_command(&masters.address(at), name, &EXEC));
    let _first = join(home, "a");
    let mut second = join(other, "b");
    for at in [home, other] {
        wait_until("its worker", || masters.ask(at, &json!({"TASK": "WORKERS"}))["WORKERS"][0].is_object());
    }
    expect(masters.node(home), &format!("app run {name} --instances 2"), &["sh", "-c", &script], 0, "2 of 2 ready");
    let before = sleepers(&name);
    masters.kill(leader);
    assert_eq!(BTreeSet::from_iter(settled(masters.node(home), "ON")).len(), 2);
    assert_eq!(sleepers(&name), before);
    // The new leader also has the log lines from before the failover.
    wait_until("the log", || {
        node(masters.node(other), &format!("app logs {name}"), &[]).1.matches("STARTING").count() == 2
    });
    second.signal(Signal::TERM);
    wait_until("the worker to end", || {
        assert_eq!(sleepers(&name).len().max(sleepers(&name).len()), 2, "the new instance starts first");
        second.ended().is_some()
    });
    assert_eq!(settled(masters.node(home), "ON"), ["a", "a"]);
    expect(masters.node(home), "member drain --local a --wait=0", &[], 6, "waits for 2 instances to move");
    wait_until("the reason", || node(masters.node(other), "app ls", &[]).1.contains("this one is drained"));
}

#[test]
fn a_file_is_applied_and_its_secrets_reach_only_the_instances() {
    let mut master = TestMaster::start(&[]);
    let site = SecuredDir::new();
    let write = |name, text: &str| fs::write(site.path(name), text).unwrap();
    let fleet =
        "[services.job]\ncommand = ['sh', '-c', 'echo has ${#KEY} $MUTIRAO_INDEX; exec sleep 60']\nenv-file = 'env'\n";
    write("env", "# a comment\nKEY='hunter22'\n");
    write("fleet.toml", fleet);
    let apply = format!("app apply {}", site.path("fleet.toml").display());
    let mut shown = expect(&master.node, &format!("{apply} --dry-run"), &[], 0, "+ env KEY");
    expect(&master.node, "app ls", &[], 0, "no apps");
    let _plain = worker(&master, "plain", &[]);
    expect(&master.node, &format!("{apply} --detach"), &[], 0, "job: new");
    expect(&master.node, "app ls", &[], 0, "job.0: no worker with --allow-exec is connected");
    let runner = worker(&master, "runner", &EXEC);
    let follow = TestProcess::spawn(&mut command(["app", "logs", "job", "--follow", "--to", &master.address()]));
    let fences = settled(&master.node, "FENCE");
    master.crash();
    assert_eq!((settled(&master.node, "FENCE"), settled(&master.node, "RESTARTS")), (fences, vec!["null".to_owned()]));
    expect(&master.node, &apply, &[], 0, "job: unchanged");
    expect(&master.node, "app scale job 2", &[], 0, "2 of 2 ready");
    wait_until("both lines", || {
        ["job.0 | has 8 0", "job.1 | has 8 1"].iter().all(|line| follow.stdout.text().contains(line))
    });
    assert_eq!(follow.stdout.text().matches("job.0 | has 8 0").count(), 1);
    write("env", "KEY=hunter23\n");
    shown += &expect(&master.node, &format!("{apply} --dry-run"), &[], 0, "~ copies: 2 -> 1\n  ~ env KEY");
    for task in ["FLEET", "AGREE", "LEASE", "SETTINGS", "WHY", "HISTORY"] {
        shown += &master.ask(&json!({"TASK": task})).to_string();
    }
    shown += &(runner.stderr.text() + &master.node.process.stderr.text());
    assert!(!shown.contains("hunter"), "{shown}");
    let taken =
        master.ask(&json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "mutirao.instance:job:0b", "HOLDER": "x"}));
    assert!(taken["DETAIL"].as_str().unwrap().contains("reserved"), "{taken}");

    expect(&master.node, "app run broken", &["./absent"], 1, "./absent: no such file");
    expect(&master.node, "app rm broken", &[], 0, "broken is stopped");
    expect(&master.node, "app scale broken 1", &[], 1, "there is no app `broken`");
    write("env", "hunter24\n");
    assert!(!expect(&master.node, &apply, &[], 2, "line 1: expected NAME=VALUE").contains("hunter"));
    write("fleet.toml", &format!("{fleet}copys = 2\n"));
    expect(&master.node, &apply, &[], 2, "line 4: unknown field `copys`");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_runs_no_instance_for_an_open_master() {
    // The master counts as open because of its advertised address, but listens only on this machine.
    let master = NodeProcess::start(&["--advertise", "192.0.2.1:9101", "--insecure"]);
    let wary = TestProcess::spawn(&mut worker_command(&master.address(), "wary", &EXEC));
    wait_for_stderr(&wary, "runs no commands for it");
    succeeds(&mut command(["app", "run", "job", "--detach", "--to", &master.address(), "--", "sleep", "60"]));
    wait_until("the reason", || {
        node(&master, "app ls", &[]).1.contains("wary refuses commands from an unauthenticated master")
    });
    let options = ["--allow-exec", "--allow-exec-from-anybody"];
    let _trusting = TestProcess::spawn(&mut worker_command(&master.address(), "trusting", &options));
    assert_eq!(settled(&master, "ON"), ["trusting"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_restarted_worker_gets_its_instance_back_without_waiting_for_the_lease() {
    let master = TestMaster::start(&[]);
    let site = SecuredDir::new();
    let start = || site.spawn(&format!("worker --master {} --allow-exec --name w --data-dir w", master.address()));
    let mut worker = start();
    wait_for("the worker", || master.worker("w"));
    expect(&master.node, "app run job --lease 3000", &["sleep", "60"], 0, "stops after 2100.0 s without a majority");
    let before = settled(&master.node, "FENCE");
    worker.kill();
    let _worker = start();
    wait_until("a new instance", || settled(&master.node, "FENCE") != before);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_instance_that_keeps_running_ends_when_its_master_comes_back_without_the_app() {
    let mut master = TestMaster::start(&[]);
    let (name, script) = sleeper(3);
    let _worker = worker(&master, "w", &EXEC);
    expect(
        &master.node,
        &format!("app run {name} --keep-running --lease 1"),
        &["sh", "-c", &script],
        0,
        "1 of 1 ready",
    );
    master.node.process.kill();
    watch(Duration::from_secs(2), || assert_eq!(sleepers(&name).len(), 1, "it outlives its lease"));
    // A master with an empty state knows of no apps, so it has no reason to request instance reports.
    let empty = SecuredDir::new();
    let _master = TestMaster::run(master.node.port, &empty.path(""), &[]);
    wait_until("the instance to end", || sleepers(&name).is_empty());
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn an_instance_waits_for_the_gpu_of_a_job_and_then_keeps_it_from_jobs() {
    let master = TestMaster::start(&[]);
    let site = SecuredDir::new();
    let _worker = worker(&master, "w", &["--allow-exec", "--has", "gpu=2", "--slots", "4"]);
    let master = &master.node;
    let gate = site.path("gate").display().to_string();
    let wait = format!("touch {gate}; while test -e {gate}; do sleep 0.05; done");
    expect(master, "submit --needs gpu=2 shell.run", &["sh", "-c", &wait], 0, "");
    wait_until("the job", || site.path("gate").exists());
    let script = "echo has gpu $CUDA_VISIBLE_DEVICES; exec sleep 60";
    expect(master, "app run model --needs gpu --slots 1 --detach", &["sh", "-c", script], 0, "stored");
    wait_until("the reason", || node(master, "app ls", &[]).1.contains("waiting for other jobs"));
    fs::remove_file(&gate).unwrap();
    wait_until("the instance", || node(master, "app logs model", &[]).1.contains("has gpu 0"));
    let show = ["sh", "-c", "echo job has gpu $CUDA_VISIBLE_DEVICES"];
    expect(master, "submit --wait --needs gpu shell.run", &show, 0, "job has gpu 1");
    expect(master, "member ls --local", &[], 0, "gpu=1");
    expect(master, "app run other --needs tpu", &["sleep", "60"], 6, "w is missing a required resource");
    expect(master, "app run model --update --needs none --slots 0", &[], 0, "revision 2");
    expect(master, "submit --wait --needs gpu=2 --slots 4 shell.run", &show, 0, "job has gpu 0,1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
#[cfg(target_os = "linux")]
fn an_instance_with_too_much_memory_is_killed_and_told_why() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let hog = ["sh", "-c", r"kept=$(head -c 100MB /dev/zero | tr '\0' x); sleep 60; true"];
    expect(&master.node, "app run hog --memory 50M --detach", &hog, 0, "stored");
    wait_until("the reason", || node(&master.node, "app ls", &[]).1.contains("more than its --memory"));
}
