//! Tests that nodes without a secret keep commands to their own account.
//!
//! Each scenario runs with accounts that have their own user ids, and with accounts that differ only in their state
//! directories and use keys, as on macOS and Windows. Either way, the test's own process is a third account.

use std::fs;

use serde_json::{Value, json};

use crate::support::account::Account;
use crate::support::client::LineClient;
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::{wait_until, web};

const REFUSAL: &str = "only to the account that runs it";

struct Person {
    account: Account,
    /// The first line of each script.
    prelude: &'static str,
}

impl Person {
    fn with_key() -> Person {
        Person { account: Account::new(), prelude: "export MUTIRAO_ACCOUNT_KEYS=1" }
    }

    fn with_id(id: u32) -> Person {
        Person { account: Account::unprivileged("shared", id), prelude: "" }
    }

    fn script(&self, lines: &str) -> String {
        format!("{}\n{lines}", self.prelude)
    }

    #[track_caller]
    fn ok(&self, lines: &str) -> String {
        self.account.ok(&self.script(lines))
    }

    #[track_caller]
    fn fails(&self, lines: &str, cause: &str) {
        self.account.fails(&self.script(lines), cause);
    }

    fn until(&self, lines: &str) {
        self.account.until(&self.script(lines));
    }

    fn start(&self, arguments: &str) -> TestProcess {
        TestProcess::spawn(&mut self.account.shell(&self.script(&format!("exec node {arguments}"))))
    }

    fn master(&self, options: &str) -> (TestProcess, u16) {
        let port = free_port();
        let master = self.start(&format!("master --port {port} --interval 0.2 {options}"));
        wait_until("the master", || LineClient::connect(port).is_ok());
        (master, port)
    }

    fn worker(&self, master: u16, name: &str, options: &str) -> TestProcess {
        let worker = self.start(&format!("worker --master {master} --name {name} --slots 2 --allow-exec {options}"));
        wait_until("the worker", || ask(master, json!({"TASK": "WORKERS"})).to_string().contains(name));
        worker
    }
}

fn ask(port: u16, request: Value) -> Value {
    LineClient::connect(port).unwrap().ask(&request.to_string())
}

fn command(task: &str) -> Value {
    json!({"TASK": task, "SERVICE": "shell", "METHOD": "run", "PARAMS": {"line": "touch ran"}})
}

fn only_the_owner_sends_and_reads_commands(ana: Person, rui: Person) {
    let (_master, port) = ana.master("");
    let worker_port = free_port();
    let _worker = ana.worker(port, "own", &format!("--port {worker_port}"));
    assert_eq!(ana.ok(&format!("node submit --to {port} --key k --wait -- echo s3cret")), "s3cret");
    ana.ok(&format!(
        "echo s3cret > in; node each --to {port} --batch s3cret --input in --output out 'cp {{}} out' ::: in"
    ));
    assert_eq!(ana.ok("cat out"), "s3cret");
    let ids = ana.ok(&format!("node job ls --to {port} --json | grep -o '\"JOB_ID\": *\"[^\"]*' | cut -d '\"' -f 4"));
    assert_eq!(ids.lines().count(), 2, "{ids}");

    rui.fails(&format!("node submit --to {port} --wait -- touch ran"), REFUSAL);
    rui.fails(&format!("node job show --to {port} --key k"), REFUSAL);
    assert_eq!(rui.ok(&format!("node submit --to {port} --wait system.echo 5")), "5");
    rui.ok(&format!("node submit --to {port} --key taken system.echo 5"));
    ana.ok(r#"echo '{"SERVICE":"shell","PARAMS":{"line":"true"},"KEY":"taken"}' > jobs"#);
    ana.fails(&format!("node submit --to {port} --file jobs"), "Use another key");
    let seen = rui.ok(&format!("node job ls --to {port} --json; node batch ls --to {port}; node status {port}"));
    assert!(seen.contains("echo") && !seen.contains("s3cret"), "{seen}");

    let mut refused = vec![
        command("SUBMIT"),
        command("CALL"),
        command("BROADCAST"),
        json!({"TASK": "SUBMIT", "SERVICE": "system", "METHOD": "echo", "KEY": "k"}),
        json!({"TASK": "SUBMIT", "SERVICE": "system", "METHOD": "echo", "BATCH": "s3cret"}),
        json!({"TASK": "SUBMIT", "SERVICE": "system", "METHOD": "echo", "FILES": "guessed"}),
        json!({"TASK": "BATCH", "NAME": "s3cret"}),
        json!({"TASK": "TIMELINE"}),
        json!({"TASK": "FLEET", "LOGS": "web"}),
        json!({"TASK": "READ", "KEY": "mutirao.schedule:nightly"}),
    ];
    for id in ids.lines() {
        refused.extend(["RESULT", "CANCEL", "KICK", "RETRY", "WHY"].map(|task| json!({"TASK": task, "JOB_ID": id})));
        for path in [format!("/jobs/{id}"), format!("/results/{id}"), format!("/inputs/{id}")] {
            assert_eq!(web::get(port, &path).json()["error"], "FORBIDDEN", "{path}");
        }
    }
    for request in refused {
        assert_eq!(ask(port, request.clone())["ERROR"], "FORBIDDEN", "{request}");
    }
    for task in ["RECORDS", "HISTORY", "BATCHES", "QUEUES", "KEYS"] {
        let answer = ask(port, json!({"TASK": task})).to_string();
        assert!(answer.contains("\"OK\"") && !answer.contains("s3cret"), "{answer}");
        assert!(ids.lines().all(|id| !answer.contains(id)), "{answer}");
    }
    for path in ["/backup", "/files/guessed", "/cluster/state"] {
        assert!(web::get(port, path).json()["error"].is_string(), "{path}");
    }
    assert_eq!(ask(worker_port, command("CALL"))["ERROR"], "FORBIDDEN");
    for port in [port, worker_port] {
        let call = json!({"params": {"line": "touch ran"}});
        assert_eq!(web::post(port, "/rpc/shell/run", &call).json()["error"], "FORBIDDEN");
    }
    for task in ["HEARTBEAT", "LOAD", "REDIRECT", "ELECT", "NODES"] {
        assert_eq!(ask(port, json!({"TASK": task}))["ERROR"], Value::Null, "{task}");
    }
    assert!(!ana.account.path("ran").exists());
}

fn workers_and_peers_of_another_account_get_no_commands(ana: Person, rui: Person) {
    let (master, port) = ana.master("--name ana");
    let (_peer, peer) = rui.master(&format!("--name rui --peer {port}"));
    // These two would run anything.
    let _guest = rui.worker(port, "guest", "--allow-exec-from-anybody");
    let _lender = rui.worker(peer, "lender", "--allow-exec-from-anybody");
    wait_until("a warning", || master.stderr.text().contains("guest belongs to another account"));
    for port in [port, peer] {
        wait_until("a group", || {
            ask(port, json!({"TASK": "MEMBERS"}))["MEMBERS"].as_array().is_some_and(|it| it.len() == 2)
        });
    }
    assert_eq!(ana.ok(&format!("node submit --to {port} --wait system.echo 5")), "5");
    ana.ok(&format!("node submit --to {port} --key k -- touch ran"));
    ana.fails(&format!("node call --to {port} shell.run '{{\"line\": \"touch ran\"}}'"), "shell");
    ana.fails(&format!("node submit --to {port} --copies 2 -- touch ran"), "2 copies");
    ana.fails(&format!("node app run --to {port} web -- touch ran"), "another account is a member");

    // Ana's worker runs her command, but none of those that wait at Rui's master.
    let visitor = ana.worker(peer, "visitor", "");
    wait_until("a warning", || visitor.stderr.text().contains("master belongs to another account"));
    let _own = ana.worker(port, "own", "");
    ana.until("test -e ran");
    rui.ok(&format!("node each --to {peer} -- 'touch here' ::: 1 2 3 4 5 6"));
    assert!(!rui.account.path("ran").exists() && !ana.account.path("here").exists());
}

#[test]
fn with_keys_only_the_owner_sends_and_reads_commands() {
    only_the_owner_sends_and_reads_commands(Person::with_key(), Person::with_key());
}

#[test]
#[ignore = "needs root and setpriv: .ci/run ignored"]
fn a_client_that_becomes_another_user_neither_sends_nor_reads_commands() {
    only_the_owner_sends_and_reads_commands(Person::with_id(4301), Person::with_id(4302));
}

#[test]
fn with_keys_workers_and_peers_of_another_account_get_no_commands() {
    workers_and_peers_of_another_account_get_no_commands(Person::with_key(), Person::with_key());
}

#[test]
#[ignore = "needs root and setpriv: .ci/run ignored"]
fn a_node_that_becomes_another_user_gets_no_commands() {
    workers_and_peers_of_another_account_get_no_commands(Person::with_id(4303), Person::with_id(4304));
}

#[test]
fn a_group_with_apps_admits_no_master_of_another_account() {
    let [ana, rui] = [Person::with_key(), Person::with_key()];
    let (_master, port) = ana.master("");
    let _worker = ana.worker(port, "own", "");
    ana.until(&format!("node app run --to {port} web -- sh -c 'touch ran; sleep 60'"));
    ana.until("test -e ran || find . -name ran | grep .");
    let (_peer, peer) = rui.master(&format!("--peer {port}"));
    wait_until("a refusal", || ask(peer, json!({"TASK": "ELECT"})).to_string().contains("this group has apps"));
    rui.fails(&format!("node app ls --to {port}"), REFUSAL);
}

#[test]
fn the_key_works_by_hand_and_a_proxy_does_not_speak_for_the_owner() {
    let ana = Person::with_key();
    let (_master, port) = ana.master("");
    let key = fs::read_to_string(ana.account.path(&format!(".local/state/mutirao/account-keys/127.0.0.1-{port}.key")));
    let key = key.unwrap().trim().to_owned();
    let mut netcat = LineClient::connect(port).unwrap();
    netcat.send_line(&format!("ACCOUNT {key}"));
    assert_eq!(netcat.ask(&command("SUBMIT").to_string())["RESPONSE"], "OK");
    let submit = |field: &str| web::request(port, "POST /jobs", &[field], &command("SUBMIT").to_string()).json();
    assert!(submit(&format!("Authorization: Bearer {key}"))["error"].is_null());
    assert_eq!(submit("Authorization: Bearer wrong")["error"], "FORBIDDEN");

    let body = command("SUBMIT").to_string();
    let through = |field| format!("ACCOUNT {key}\n{}", web::request_text("POST /jobs", &[field], &body));
    assert!(web::send(port, through("Accept: */*")).response().json()["error"].is_null());
    assert_eq!(web::send(port, through("X-Forwarded-For: 127.0.0.1")).response().json()["error"], "FORBIDDEN");
}

#[test]
#[ignore = "needs user namespaces: .ci/run ignored"]
fn a_client_without_an_address_does_not_use_the_master_of_another_account() {
    let person = Person::with_key();
    let script = r#"ip link set lo up
        XDG_STATE_HOME=$PWD/other node master > log 2>&1 & trap "kill $!" EXIT
        until node status 9101 > /dev/null 2>&1; do sleep 0.1; done
        node submit system.echo 1 2>&1 || true
        node tool bridge < /dev/null || true
        node submit --to 9101 system.echo 1 > /dev/null && echo named
        XDG_STATE_HOME=$PWD/other node submit -- true > /dev/null && echo own"#;
    fs::write(person.account.path("script"), script).unwrap();
    let out = person.ok("PATH=$PATH:/usr/sbin unshare --map-root-user --net sh -e script");
    for expected in ["9101 belongs to another account", "NO_CLUSTER", "named\nown"] {
        assert!(out.contains(expected), "{out}");
    }
}

#[test]
fn the_mqtt_bridge_takes_commands_only_with_a_secret() {
    Account::new().fails("node master --port 0 --mqtt mqtt://127.0.0.1:1 --mqtt-method shell.run", "add --secret-file");
}
