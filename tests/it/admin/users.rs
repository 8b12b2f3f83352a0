//! Tokens with the role `user` isolate users from each other, and everything that a user creates records its owner.

use serde_json::{Value, json};

use crate::support::client::LineClient;
use crate::support::farm::TestMaster;
use crate::support::keys::{TestSecret, bearer};
use crate::support::process::{TestProcess, command, exits, succeeds};
use crate::support::web::request;
use crate::support::{wait_for, wait_until};

/// A user with a token.
struct TokenUser {
    token: String,
    file: String,
}

impl TokenUser {
    fn new(keys: &TestSecret, role: &str, name: &str, options: &[&str]) -> TokenUser {
        let words =
            [&["admin", "token", "--secret-file", &keys.path, "--role", role, "--subject", name], options].concat();
        let token = succeeds(&mut command(words)).trim().to_owned();
        TokenUser { file: keys.file(name, &token), token }
    }

    fn connect(&self, port: u16) -> LineClient {
        let mut client = LineClient::connect(port).unwrap();
        assert_eq!(client.ask(&json!({"TASK": "HELLO", "TOKEN": self.token}).to_string())["RESPONSE"], "OK");
        client
    }

    fn ask(&self, port: u16, request: Value) -> Value {
        self.connect(port).ask(&request.to_string())
    }

    /// Sends a request, and returns `field` from each item of the answer's `list`.
    fn list(&self, port: u16, request: Value, list: &str, field: &str) -> Vec<Value> {
        let answer = self.ask(port, request);
        answer[list].as_array().unwrap_or_else(|| panic!("{answer}")).iter().map(|it| it[field].clone()).collect()
    }

    fn http(&self, port: u16, what: &str, body: &str) -> crate::support::web::HttpMessage {
        request(port, what, &[&bearer(&self.token)], body)
    }

    fn command(&self, port: u16, line: &str) -> std::process::Command {
        let mut command = command(line.split(' '));
        command.env("NODE_TO", format!("127.0.0.1:{port}")).env("NODE_TOKEN_FILE", &self.file);
        command
    }
}

fn users(keys: &TestSecret) -> [TokenUser; 3] {
    [("user", "ana"), ("user", "bob"), ("admin", "root")].map(|(role, name)| TokenUser::new(keys, role, name, &[]))
}

#[test]
fn users_with_the_same_key_batch_and_set_see_and_change_only_their_own() {
    let keys = TestSecret::new();
    let node = keys.master(&[]);
    let port = node.port;
    let [ana, bob, root] = users(&keys);
    let mut events = bob.connect(port);
    events.ask(r#"{"TASK":"EVENTS"}"#);
    let [of_ana, of_bob] = [(&ana, "a"), (&bob, "b")].map(|(user, text)| {
        assert_eq!(user.http(port, "PUT /files/s/input", text).status, 200);
        let job = json!({"TASK": "SUBMIT", "SERVICE": "x", "KEY": "k", "BATCH": "b", "FILES": "s", "OWNER": "ana"});
        let answer = user.ask(port, job.clone());
        assert_eq!(answer["DUPLICATE"], Value::Null, "{answer}");
        assert_eq!(user.ask(port, job)["JOB_ID"], answer["JOB_ID"]);
        assert_eq!(user.http(port, "GET /files/s/input", "").text(), text);
        answer["JOB_ID"].as_str().unwrap().to_owned()
    });

    for task in ["RESULT", "CANCEL", "BURY", "KICK", "RETRY", "WHY"] {
        assert_eq!(bob.ask(port, json!({"TASK": task, "JOB_ID": of_ana}))["ERROR"], "NOT_FOUND", "{task}");
    }
    for what in [format!("DELETE /jobs/{of_ana}"), format!("GET /results/{of_ana}"), "GET /files/ana__s/input".into()] {
        assert_eq!(bob.http(port, &what, "").status, 404, "{what}");
    }
    assert_eq!(bob.ask(port, json!({"TASK": "SUBMIT", "SERVICE": "x", "QUEUE": "ana__b"}))["ERROR"], "FORBIDDEN");
    assert_eq!(bob.ask(port, json!({"TASK": "JOBS"}))["QUEUED"], 1);
    assert_eq!(bob.list(port, json!({"TASK": "JOBS", "LIST": true}), "JOBS", "JOB_ID"), [&*of_bob]);
    for (field, value) in [("JOB_ID", &*of_bob), ("KEY", "k"), ("BATCH", "b"), ("OWNER", "bob")] {
        assert_eq!(bob.list(port, json!({"TASK": "RECORDS", "OWNER": "ana"}), "JOBS", field), [value]);
    }
    for user in [&ana, &bob] {
        assert_eq!(user.list(port, json!({"TASK": "BATCHES"}), "BATCHES", "NAME"), ["b"]);
        assert_eq!(user.list(port, json!({"TASK": "QUEUES"}), "QUEUES", "NAME"), ["default"]);
        assert_eq!(user.ask(port, json!({"TASK": "CANCEL", "KEY": "k"}))["STATUS"], "CANCELLED");
    }
    assert!(events.json()["DETAIL"].as_str().unwrap().contains(&of_bob), "the end of ana's job came first");
    assert_eq!(bob.list(port, json!({"TASK": "HISTORY"}), "ENTRIES", "ABOUT"), [&*of_bob]);
    assert!(bob.list(port, json!({"TASK": "HISTORY", "ABOUT": of_ana}), "ENTRIES", "ABOUT").is_empty());

    assert_eq!(root.list(port, json!({"TASK": "RECORDS"}), "JOBS", "OWNER"), ["ana", "bob"]);
    assert_eq!(root.list(port, json!({"TASK": "BATCHES"}), "BATCHES", "NAME"), ["ana__b", "bob__b"]);
    assert_eq!(root.http(port, "GET /files/ana__s", "").json()["owner"], "ana");
    let listed = succeeds(&mut root.command(port, "job ls --local"));
    assert!(listed.contains("OWNER") && listed.contains(" bob "), "{listed}");
}

#[test]
fn a_user_reaches_only_the_values_leases_and_schedules_under_its_prefixes() {
    let keys = TestSecret::new();
    let node = keys.master(&[]);
    let port = node.port;
    let ana = TokenUser::new(&keys, "user", "ana", &[]);
    let bob = TokenUser::new(&keys, "user", "bob", &["--prefix", "bob/", "--prefix", "team."]);
    for (user, key) in [(&ana, "ana/k"), (&bob, "bob/k"), (&bob, "team.k")] {
        succeeds(&mut user.command(port, &format!("value set {key} v")));
        assert_eq!(succeeds(&mut user.command(port, &format!("value show {key}"))).trim(), "v");
    }
    let acquire = |name: &str| json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": name, "HOLDER": "h"});
    wait_until("the group grants a lease", || ana.ask(port, acquire("ana/report"))["RESPONSE"] == "OK");
    let record = json!({"SCHEDULE": "every 1s", "FENCE": 1, "NEXT_RUN": 1, "OWNER": "bob"}).to_string();
    assert_eq!(ana.http(port, "PUT /values/mutirao.schedule:ana/report", &record).status, 200);
    assert!(succeeds(&mut ana.command(port, "lock ls --all --json")).contains(r#""OWNER":"ana""#));

    for key in ["ana/k", "mutirao.schedule:ana/report", "mutirao.run:ana/report", "mutirao.queue:bob/"] {
        for method in ["GET", "PUT", "DELETE"] {
            assert_eq!(bob.http(port, &format!("{method} /values/{key}"), "").status, 403, "{method} {key}");
        }
    }
    assert_eq!(bob.ask(port, acquire("ana/report"))["ERROR"], "FORBIDDEN");
    assert_eq!(bob.ask(port, json!({"TASK": "WATCH"}))["ERROR"], "FORBIDDEN");
    assert_eq!(bob.list(port, json!({"TASK": "KEYS"}), "KEYS", "KEY"), ["bob/k", "team.k"]);
    assert!(bob.list(port, json!({"TASK": "LEASE"}), "LEASES", "NAME").is_empty());
    assert!(exits(1, &mut bob.command(port, "value set ana/k v")).1.contains("begin with `bob/` or `team.`"));

    if cfg!(unix) {
        let _schedule = TestProcess::spawn(&mut bob.command(port, "schedule run bob/tick --every 1s -- true"));
        wait_until("the schedule shows its owner and a result", || {
            let listed = succeeds(&mut bob.command(port, "lock ls --all"));
            listed.contains(" ok ") && listed.trim_end().ends_with("bob")
        });
    }
}

#[test]
fn a_user_that_fills_the_queue_leaves_room_for_another() {
    let keys = TestSecret::new();
    let node = keys.master(&["--max-jobs", "10"]);
    let [ana, bob, _] = users(&keys);
    let submit = |user: &TokenUser, key: usize| {
        user.ask(node.port, json!({"TASK": "SUBMIT", "SERVICE": "x", "KEY": key.to_string()}))["RESPONSE"] == "OK"
    };
    assert_eq!((0..10).filter(|key| submit(&ana, *key)).count(), 5);
    assert!(submit(&ana, 0), "a repeated job needs no room");
    assert!(submit(&bob, 0));
}

#[test]
fn a_copy_and_a_restart_keep_the_owner_of_a_job_and_of_its_files() {
    let keys = TestSecret::new();
    let options = ["--secret-file", &keys.path, "--interval", "0.2"];
    let first = TestMaster::start(&options);
    let mut second = TestMaster::start(&[&options[..], &["--peer", &first.address()]].concat());
    let [ana, bob, _] = users(&keys);
    assert_eq!(ana.http(first.node.port, "PUT /files/s/input", "a").status, 200);
    let job = json!({"TASK": "SUBMIT", "SERVICE": "x", "KEY": "k", "FILES": "s", "COPIES": 2});
    let id =
        wait_for("a second master", || ana.ask(first.node.port, job.clone())["JOB_ID"].as_str().map(str::to_owned));
    second.crash();
    assert_eq!(ana.list(second.node.port, json!({"TASK": "RECORDS"}), "JOBS", "KEY"), ["k"]);
    assert_eq!(bob.ask(second.node.port, json!({"TASK": "CANCEL", "JOB_ID": id}))["ERROR"], "NOT_FOUND");
    assert_eq!(ana.http(second.node.port, "GET /files/s", "").json()["owner"], "ana");

    assert_eq!(ana.ask(first.node.port, json!({"TASK": "CANCEL", "KEY": "k"}))["STATUS"], "CANCELLED");
    let history = |user: &TokenUser| user.list(second.node.port, json!({"TASK": "HISTORY"}), "ENTRIES", "ABOUT");
    wait_until("the other master finds the job in the history", || history(&ana) == [&*id]);
    assert!(history(&bob).is_empty());
}
