//! Tests the dashboard's back end: the cluster state, its event stream, and requests forwarded to another master.

use std::io::BufRead;

use mutirao::TokenRole;
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::keys::{TestSecret, bearer};
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::web::{get, post, request, send};
use crate::support::{NodeProcess, wait_until};

/// Applies a JSON merge patch (RFC 7386).
fn merge(state: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else { return *state = patch };
    for (key, value) in patch {
        merge(&mut state[key], value);
    }
    state.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
}

fn named<'s>(state: &'s Value, list: &str, name: &str) -> &'s Value {
    state[list].as_object().and_then(|all| all.values().find(|it| it["name"] == name)).unwrap_or(&Value::Null)
}

#[test]
fn the_stream_shows_a_loan_its_jobs_and_the_death_of_a_master_before_its_timeout() {
    let owner = NodeProcess::start(&["--name", "owner", "--keep", "0", "--interval", "0.2", "--timeout", "50"]);
    let options =
        ["--name", "busy", "--peer", &owner.address(), "--interval", "0.2", "--capacity", "2", "--hold", "0.1"];
    let mut busy = NodeProcess::start(&options);
    let _worker = TestProcess::spawn(&mut worker_command(&owner.address(), "w", &["--slots", "1"]));
    let mut lines = send(owner.port, "GET /cluster/stream HTTP/1.0\r\n\r\n").0.lines().map(Result::unwrap);
    let mut state = Value::Null;
    let mut until = |what: &str, holds: &dyn Fn(&Value) -> bool| {
        wait_until(what, || {
            merge(&mut state, lines.find_map(|line| line.strip_prefix("data: ")?.parse().ok()).unwrap());
            holds(&state)
        });
    };
    let home = &owner.server_id()[..8];
    let away = &busy.server_id()[..8];
    until("the worker is at home", &|state| named(state, "workers", "w")["at"] == home);
    for params in [json!(1), json!("wrong")].into_iter().chain(vec![json!(600_000); 6]) {
        post(busy.port, "/jobs", &json!({"service": "sleep", "params": params}));
    }
    until("it works for the other master", &|state| {
        let worker = named(state, "workers", "w");
        let master = &state["masters"][away];
        let ended: u64 = state["throughput"].as_object().unwrap().values().filter_map(Value::as_u64).sum();
        json!([worker["home"], worker["at"], worker["running"], master["saturated"], ended])
            == json!([home, away, 1, true, 2])
            && master["services"]["sleep"] == json!({"waiting": 5, "running": 1, "failed": 1})
            && state["events"].as_object().unwrap().values().filter(|event| event["kind"] == "WORKER_BORROWED").count()
                == 1
    });
    busy.process.kill();
    until("the dead master is stale", &|state| state["masters"][away]["stale"].is_u64());
    assert_eq!(get(owner.port, "/cluster/state").json()["masters"][away]["status"], "ALIVE");
}

#[test]
fn a_request_is_passed_on_with_no_more_rights_than_its_client_has() {
    let keys = TestSecret::new();
    let near = keys.master(&[]);
    let mut far = keys.master(&["--peer", &near.address()]);
    let id = far.server_id();
    let ask = |role, what: &str| request(near.port, &format!("{what}&at={id}"), &[&bearer(&keys.token(role, &[]))], "");
    wait_until("they are connected", || ask(TokenRole::Client, "GET /tasks/workers?").json()["SERVER_ID"] == id);
    let accepted = ask(TokenRole::Admin, "POST /jobs?service=shell&key=k");
    assert_eq!(accepted.field("location").unwrap(), format!("/jobs/{}-1-0?at={id}", &id[..8]));
    for (role, what, status) in [
        (TokenRole::Admin, "GET /tasks/result?key=k", 200),
        (TokenRole::Client, "POST /jobs?service=a", 202),
        (TokenRole::Client, "POST /jobs?service=shell", 403),
        (TokenRole::Client, "POST /jobs?service=a&key=k", 403),
        (TokenRole::Client, "POST /tasks/kick?key=k", 403),
        (TokenRole::Client, "POST /tasks/control?action=DRAIN&worker_uuid=w", 403),
        (TokenRole::Admin, "GET /tasks/events?", 400),
        (TokenRole::Admin, "GET /tasks/result?key=k&wait=1m", 400),
    ] {
        assert_eq!(ask(role, what).status, status, "{role:?} {what}");
    }
    for task in ["batches", "queues"] {
        assert_eq!(ask(TokenRole::Client, &format!("GET /tasks/{task}?")).status, 200, "{task}");
    }
    let key_of_command = |role| ask(role, "GET /tasks/records?service=shell").json()["JOBS"][0]["KEY"].clone();
    assert_eq!(key_of_command(TokenRole::Admin), "k");
    assert_eq!(key_of_command(TokenRole::Client), Value::Null);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| ask(TokenRole::Admin, "POST /jobs?service=a&key=w&wait=20s").status);
        wait_until("the job is there", || ask(TokenRole::Admin, "GET /tasks/result?key=w").status == 200);
        far.process.kill();
        assert_eq!(waiting.join().unwrap(), 502);
    });
    assert_eq!(ask(TokenRole::Admin, "GET /jobs?").status, 404);
}

#[test]
fn records_list_the_newest_jobs_without_long_results_or_one_job_in_full() {
    let master = TestMaster::start(&["--durability", "memory"]);
    let _worker = worker(&master, "w", &[]);
    let long = json!("x".repeat(3000));
    let first = master.submit("system.echo", long.clone());
    master.result(&first);
    // These jobs fill more than one page of the master's table.
    let mut waiting: Vec<String> = (0..70).map(|_| master.submit("nobody", Value::Null)).collect();
    waiting.reverse();
    let records = |query: &str| get(master.node.port, &format!("/tasks/records?{query}")).json();
    let ids = |page: &Value| json!(page["JOBS"].as_array().unwrap().iter().map(|it| &it["JOB_ID"]).collect::<Vec<_>>());

    let newest = records("newest=3");
    assert_eq!(ids(&newest), json!(waiting[..3]));
    assert_eq!(newest["MORE"], true);
    let rest = records(&format!("newest=100&status=QUEUED&after={}", waiting[2]));
    assert_eq!(ids(&rest), json!(waiting[3..]));
    assert_eq!(rest["MORE"], false);
    let done = &records("newest=1&status=OK")["JOBS"][0];
    assert!(done["RESULT_OMITTED"] == true && done["RESULT"].is_null(), "{done}");

    let only = records(&format!("job_id={first}"));
    assert_eq!(ids(&only), json!([first]));
    assert_eq!(only["JOBS"][0]["RESULT"], long);
    assert_eq!(ids(&records("job_id=unknown")), json!([]));
}

#[test]
fn a_worker_sends_browsers_to_its_master() {
    let master = NodeProcess::start(&[]);
    let port = free_port();
    let options = format!("worker --ephemeral --name w --port {port} --master {}", master.address());
    let _worker = TestProcess::spawn(&mut command(options.split(' ')));
    wait_until("it has joined", || named(&get(master.port, "/cluster/state").json(), "workers", "w").is_object());
    let reply = request(port, "GET /", &["Accept: text/html"], "");
    assert_eq!(reply.field("location").unwrap(), format!("http://{}/", master.address()));
}
