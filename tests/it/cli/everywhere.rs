//! Tests that commands cover the whole cluster from any master, and only that master with `--local`.

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::process::{NodeProcess, TestProcess, command, exits, succeeds};
use crate::support::wait_until;

/// Starts two masters in one group, with lending disabled.
fn pair() -> MasterGroup {
    let mut masters = MasterGroup::new(2, &["--lend", "nobody", "--cpu-threshold", "0"]);
    masters.start(0);
    masters.start(1);
    masters.wait_leader();
    wait_until("both masters to be in one group", || {
        let id = &masters.ask(0, &json!({"TASK": "ELECT"}))["GROUP_ID"];
        let knows = |nth: usize| masters.node(nth).nodes().iter().any(|peer| peer["GROUP_ID"] == *id);
        id.is_string() && knows(0) && knows(1)
    });
    masters
}

fn join(master: &NodeProcess, name: &str) -> TestProcess {
    let process = TestProcess::spawn(&mut worker_command(&master.address(), name, &[]));
    wait_until("the worker to join", || master.worker(name).is_some());
    process
}

fn parsed(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))).collect()
}

#[test]
fn jobs_and_queues_of_another_master_are_listed_and_retried() {
    let mut masters = pair();
    let here = masters.node(0);
    let submitted = &parsed(&masters.node(1).ok("submit absent --batch far --json"))[0];
    let job = submitted["JOB_ID"].as_str().unwrap();
    let listed = here.ok("job ls --batch far");
    assert!(listed.contains(job) && listed.contains("MASTER") && listed.contains("m1"), "{listed}");
    assert!(!here.ok("job ls --local").contains(job));
    assert_eq!(parsed(&here.ok("job ls --json"))[1]["JOBS"][0]["JOB_ID"], job);
    here.ok("submit absent --queue far");
    assert!(here.ok("queue ls far").split_whitespace().collect::<Vec<_>>().ends_with(&["far", "1", "-", "2", "0"]));
    assert!(
        here.ok("queue ls far --local").split_whitespace().collect::<Vec<_>>().ends_with(&["far", "1", "-", "1", "0"])
    );
    here.ok(&format!("job bury {job}"));
    assert_eq!(here.ok("job retry --all --local"), "0 queued again\n");
    assert_eq!(parsed(&here.ok("job retry --all --json")), [json!({"CHANGED": 1})]);
    assert_eq!(parsed(&here.ok("batch cancel far --json")), [json!({"CHANGED": 1})]);

    let lost = masters.address(1);
    masters.kill(1);
    for line in ["job ls", "job ls --summary", "queue ls", "batch ls", "loan ls", "why"] {
        let (_, output) = exits(0, &mut masters.node(0).command(line));
        assert!(output.contains("skipped a master") && output.contains(&lost), "{line}: {output}");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_of_another_master_is_listed_explained_and_drained() {
    let masters = pair();
    let here = masters.node(0);
    let _far = join(masters.node(1), "far");
    let members = &parsed(&here.ok("member ls --json"))[0]["MEMBERS"];
    let names: Vec<_> = members.as_array().unwrap().iter().map(|member| member["NAME"].as_str().unwrap()).collect();
    assert_eq!(names, ["m0", "m1", "far"]);
    assert_eq!(members[2]["FARM"], "m1");
    assert!(here.ok("why far").starts_with("worker: "));
    assert!(exits(1, &mut here.command("member drain far --local")).1.contains("`mutirao member ls` lists them"));
    assert!(here.ok("member drain far --wait").contains("can be switched off"));
    assert!(here.ok("member ls").contains("DRAINING"));
    assert!(here.ok("member resume far").contains("is resumed"));
    assert!(exits(1, &mut here.command("loan end far")).1.contains("neither lent nor borrowed"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_unknown_name_has_one_exit_code_and_no_advice_to_try_again() {
    let master = TestMaster::start(&[]);
    wait_until("a leader", || master.ask(&json!({"TASK": "ELECT"}))["QUORUM"] == true);
    let commands = "why _, call _, job show _, job cancel _, job retry _, job bury _, job ls --batch _, job ls --queue _, \
        batch show _, batch cancel _, batch retry _, batch results _, queue ls _, app ls _, app scale _ 1, app rm _, \
        app logs _, schedule reset _, value show _, value rm _, setting ls _, member drain _, member resume _, member rm _, \
        member lead _, member resolve _, loan end _";
    for line in commands.split(", ").map(|line| line.replace('_', "nothing")) {
        let (_, output) = exits(1, &mut master.node.command(&line));
        // Ignore the error code in parentheses, which is meant for scripts.
        let sentence = output.split(" (").next().unwrap();
        let has_task = sentence
            .split(' ')
            .any(|word| word.len() > 3 && word != "ALIVE" && word.bytes().all(|it| it.is_ascii_uppercase()));
        assert!(output.contains("nothing") && !output.contains("again") && !has_task, "{line}: {output}");
    }
}

#[test]
fn a_bare_time_is_in_seconds() {
    let master = TestMaster::start(&[]);
    wait_until("a leader", || master.ask(&json!({"TASK": "ELECT"}))["QUORUM"] == true);
    assert_eq!(master.node.ok("setting set hold 2"), "hold  2000 ms (2 s)\n");
}

#[cfg(unix)]
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn commands_find_their_node_by_the_variable_and_print_json() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--allow-exec"]);
    wait_until("a leader", || master.ask(&json!({"TASK": "ELECT"}))["QUORUM"] == true);
    let run = |line: &str| parsed(&succeeds(command(line.split(' ')).env("NODE_TO", master.address())));
    for line in [
        "status",
        "call",
        "call system.info",
        "tool send LOAD",
        "loan ls",
        "member resolve alpha",
        "proxy export nginx",
    ] {
        assert_eq!(run(&format!("{line} --json")).len(), 1, "{line}");
    }
    assert_eq!(run("each --json --batch b --workdir . echo ::: hi")[0]["RESULT"]["STDOUT"], "hi\n");
    assert_eq!(run("batch results b --json")[0]["STATUS"], "OK");
    assert_eq!(run("app run nap --json -- sleep 600")[0]["STATE"], "ready");
    for line in ["lock ls --json", "lock ls --all --json"] {
        assert_eq!(run(line)[0]["LEASES"], json!([]), "the lease of an instance is no lock");
    }
    assert_eq!(run("app rm nap --json")[0]["STATE"], "removed");
}
