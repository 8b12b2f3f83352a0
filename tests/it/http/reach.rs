//! Tests that calls, broadcasts and node listings cover the whole cluster from any node, with the caller's permissions.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::site::SecuredDir;
use crate::support::web::{HttpMessage, get, post, request};
use crate::support::{NodeProcess, wait_for, wait_until};

/// Options for a master that never redirects calls, and never times out a slow node.
const STABLE_OPTIONS: &str = "--cpu-threshold 0 --timeout 600";

const HEALTH: &str = r#"{"method":"system/health_check"}"#;

fn names(list: &Value, pointer: &str) -> Vec<String> {
    let entries = list.as_array().into_iter().flatten();
    let mut names: Vec<String> = entries.filter_map(|it| Some(it.pointer(pointer)?.as_str()?.to_owned())).collect();
    names.sort();
    names
}

fn with_token(node: &NodeProcess, token: &str, what: &str, body: &str) -> HttpMessage {
    // On a busy machine a worker has high CPU load, and would redirect a call that has not reached the redirect limit.
    request(node.port, what, &[&format!("Authorization: Bearer {token}"), "X-Redirect-Count: 3"], body)
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn each_node_reaches_all_others_also_in_groups_that_it_does_not_call() {
    let site = SecuredDir::new();
    let far = site.node(&format!("--name far --group a {STABLE_OPTIONS}"));
    let middle = site.node(&format!("--name middle --group b --peer {} {STABLE_OPTIONS}", far.address()));
    let near = site.node(&format!("--name near --group c --peer {} {STABLE_OPTIONS}", middle.address()));
    let there = site.node(&format!("worker --name there --allow-exec --timeout 600 --master {}", far.address()));
    let here = site.node(&format!("worker --name here --timeout 600 --master {}", near.address()));
    let all = ["far", "here", "middle", "near", "there"];
    for node in [&far, &middle, &near, &there, &here] {
        wait_until("all nodes", || {
            let list = get(node.port, "/cluster/nodes").json();
            let is_counted = list["total"] == 5 && list["workers"] == 2;
            names(&list["nodes"], "/metadata/name") == all && is_counted && list["unreachable"] == json!([])
        });
        wait_until("the service of the far worker", || {
            let response = post(node.port, "/rpc/shell/run", &json!({"params": {"line": "echo hi"}, "id": 7})).json();
            response["result"]["STDOUT"] == "hi\n" && response["id"] == 7
        });
        wait_until("five results", || {
            request(node.port, "POST /admin/broadcast", &[], HEALTH).json()["success_count"] == 5
        });
    }
    assert_eq!(post(here.port, "/rpc/system/info", &json!({})).json()["result"]["PID"], here.process.id());
    assert_eq!(post(here.port, "/local/call/shell/run", &json!({})).status, 404);
    assert_eq!(post(here.port, "/rpc/nothing/run", &json!({})).json()["error"], "NO_SERVICE");
    assert_eq!(request(here.port, "DELETE /cache", &[], "").json()["total_count"], 5);

    far.process.signal(Signal::STOP);
    let list = wait_for("only the frozen master to be missing", || {
        Some(get(here.port, "/cluster/nodes").json()).filter(|list| names(&list["unreachable"], "/name") == ["far"])
    });
    assert_eq!(list["workers"], 1);
    let broadcast = request(here.port, "POST /admin/broadcast?timeout=1s", &[], HEALTH).json();
    let results = broadcast["results"].as_array().unwrap();
    let frozen = results.iter().find(|entry| entry["node_id"] == list["unreachable"][0]["node_id"]).unwrap();
    assert_eq!(frozen["success"], false);
}

#[test]
fn a_worker_names_the_master_that_it_has_lost() {
    let site = SecuredDir::new();
    let mut master = site.node(&format!("--name boss {STABLE_OPTIONS}"));
    let worker = site.node(&format!("worker --timeout 600 --master {}", master.address()));
    wait_until("the worker to join", || get(master.port, "/cluster/nodes").json()["workers"] == 1);
    master.process.kill();
    wait_until("the master to be named", || {
        get(worker.port, "/cluster/nodes").json()["unreachable"][0]["port"] == master.port
    });
    assert_eq!(post(worker.port, "/rpc/system/health_check", &json!({})).json()["result"]["STATUS"], "ok");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_pages_of_the_list_have_each_worker_of_all_masters_once() {
    let site = SecuredDir::new();
    let first = site.node(STABLE_OPTIONS);
    let second = site.node(&format!("--peer {} {STABLE_OPTIONS}", first.address()));
    let worker = site.node(&format!("worker --timeout 600 --master {}", first.address()));
    let mut silent: Vec<_> = (0..180).map(|n| if n % 3 == 0 { first.client() } else { second.client() }).collect();
    for (n, worker) in silent.iter_mut().enumerate() {
        worker.ask(&format!(r#"{{"WORKER":"ALIVE","WORKER_UUID":"{n}","SLOTS":1,"SERVICES":["s"]}}"#));
    }
    wait_until("all nodes on the pages", || {
        let mut seen = BTreeSet::new();
        let mut next = Some("/cluster/nodes?limit=70".to_owned());
        while let Some(target) = next {
            let page = get(worker.port, &target);
            assert!(names(&page.json()["nodes"], "/node_id").into_iter().all(|id| seen.insert(id)));
            next = page.field("link").map(|link| link[1..].strip_suffix(">; rel=\"next\"").unwrap().to_owned());
        }
        seen.len() == 183
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_caller_has_the_same_rights_at_a_worker_as_at_its_master() {
    let site = SecuredDir::new();
    let admin = site.token("admin", "--role admin");
    let client = site.token("client", "--role client");
    let narrow = site.token("narrow", "--role user --subject ana --method primes.*");
    let of_worker = site.token("worker", "--role worker");
    let master = site.node(&format!("--secret-file secret --allow-exec {STABLE_OPTIONS}"));
    let joining = format!("worker --timeout 600 --master {}", master.address());
    let with_secret = site.node(&format!("{joining} --secret-file secret"));
    let without_secret = site.node(&format!("{joining} --token-file worker"));
    let command = r#"{"params":{"line":"true"}}"#;
    for node in [&master, &with_secret, &without_secret] {
        wait_until("three results", || {
            with_token(node, &admin, "POST /admin/broadcast", HEALTH).json()["success_count"] == 3
        });
        for (what, body, expected) in [
            ("POST /rpc/shell/run", command, [200, 403, 403, 403, 401]),
            ("POST /rpc/system/health_check", "", [200, 200, 403, 403, 401]),
            ("POST /rpc/primes/count", r#"{"params":{"n":10}}"#, [200, 200, 200, 403, 401]),
            ("POST /admin/broadcast", HEALTH, [200, 403, 403, 403, 401]),
            ("GET /cluster/nodes", "", [200, 200, 403, 403, 401]),
        ] {
            let tokens = [&admin, &client, &narrow, &of_worker, "wrong"];
            assert_eq!(tokens.map(|token| with_token(node, token, what, body).status), expected, "{what}");
            assert_eq!(request(node.port, what, &[], body).status, 401, "{what}");
        }
        assert!(with_token(node, "wrong", "GET /cluster/nodes", "").field("www-authenticate").is_some());
    }
    assert_eq!(with_token(&without_secret, &admin, "GET /local/services", "").status, 401);
}

#[test]
fn a_caller_authorised_only_by_address_is_sent_to_the_master() {
    let site = SecuredDir::new();
    let master = site.node("--secret-file secret --allow-open 127.0.0.1");
    let worker =
        site.node(&format!("worker --secret-file secret --allow-open 127.0.0.1 --master {}", master.address()));
    let response =
        wait_for("a redirect", || Some(get(worker.port, "/cluster/nodes?limit=5")).filter(|it| it.status == 307));
    assert_eq!(response.values("location"), format!("http://{}/cluster/nodes?limit=5", master.address()));
}

#[test]
#[ignore = "needs curl: .ci/run ignored"]
fn a_worker_shows_its_certificate_only_for_callers_that_have_one() {
    let site = SecuredDir::new();
    let own = "--tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let certificate = "--cert certs/client.pem --key certs/client.key";
    for (at_master, at_worker, shown, expected) in [
        ("required", "required", certificate, r#""success_count":2"#),
        ("optional", "optional", "", r#""success_count":2"#),
        ("required", "optional", "", "LOST"),
    ] {
        let master = site.node(&format!("{own} --tls-client-auth {at_master}"));
        let worker = site.node(&format!("worker {own} --tls-client-auth {at_worker} --master {}", master.address()));
        let line = format!(
            "-s --noproxy * --cacert certs/ca.pem {shown} https://{}/admin/broadcast -d {HEALTH}",
            worker.address()
        );
        wait_until(expected, || {
            let mut curl = std::process::Command::new("curl");
            let output = curl.args(line.split_whitespace()).current_dir(site.path("")).output().unwrap();
            String::from_utf8_lossy(&output.stdout).contains(expected)
        });
    }
}
