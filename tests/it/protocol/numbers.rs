//! Tests what real programs do when they meet one with another protocol number.

use serde_json::{Value, json};

use crate::doctor::finds;
use crate::support::fake_peer::ClosePolicy;
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::site::SecuredDir;
use crate::support::{FakePeer, LineClient, NodeProcess};

/// Greetings that release 0.7.0 has sent. They have no number.
const OLD_WORKER: &str = r#"{"WORKER":"ALIVE","WORKER_UUID":"w","NAME":"old","SLOTS":2,"WAIT":true,"HAS":{"MEMORY":25272467456,"TERMS":true,"CHECKPOINTS":true,"RAISE":true,"SERIES":true},"SERVICES":[{"NAME":"primes","METHODS":["count"],"IDEMPOTENT":["count"]},{"NAME":"sleep","METHODS":["run"],"IDEMPOTENT":["run"]}],"worker":"alive","worker_uuid":"w"}"#;
const OLD_MASTER: &str = r#"{"TASK":"HELLO","RESPONSE":"OK","SERVER_ID":"a","NAME":"old","ADDRESS":"127.0.0.1:1","ROLE":"master","GROUP":"default","VERSION":"0.7.0","DIALECTS":["native","seed","2025-2","2026-1","2026-2"],"NEWER_JOBS":true,"LINE_BYTES":65536,"SECRET":false,"UPTIME_MS":1,"HEARTBEATS":0,"INTERVAL_MS":2000,"TIMEOUT_MS":6000}"#;
const OLD_BORROWER: &str = r#"{"TASK":"SLOTS","ACTION":"HELLO","SERVER_ID":"a","NAME":"old","PORT":1,"TIMEOUT_MS":6000,"SIDE":"BORROWER","PROGRESS":true,"STARVED":true,"RAISE":true,"NEEDS":true,"SERIES":true}"#;
const OLD_COPY: &str = r#"{"TASK":"COPY","SERVER_ID":"a","ADDRESS":"127.0.0.1:1","TO":"b","SESSION":1,"SEQ":1,"REVISIONS":true,"JOBS":[]}"#;

#[test]
fn an_old_worker_gets_no_job_and_the_wait_reason_and_the_doctor_say_so() {
    let master = NodeProcess::start(&["--timeout", "600"]);
    let mut worker = LineClient::connect(master.port).unwrap();
    assert_eq!(worker.ask(OLD_WORKER)["RESPONSE"], "OK");
    let job = master.ask(r#"{"TASK":"SUBMIT","SERVICE":"sleep"}"#)["JOB_ID"].take();
    let why = master.ask(&json!({"TASK": "WHY", "JOB_ID": job}).to_string()).to_string();
    assert!(why.contains("worker old speaks protocol 1") && why.contains("upgrade worker old"), "{why}");
    finds(&SecuredDir::new(), &master.address(), "protocol PROBLEM", "worker old speaks protocol 1");
}

#[test]
fn an_old_master_is_told_to_upgrade_when_it_wants_slots_or_replicas() {
    let master = TestMaster::start(&[]);
    let answer = LineClient::connect(master.node.port).unwrap().ask(OLD_BORROWER);
    assert_eq!(answer["ERROR"], "OTHER_PROTOCOL", "{answer}");
    assert!(answer["DETAIL"].as_str().unwrap().ends_with("upgrade this master"), "{answer}");

    let mut copy: Value = serde_json::from_str(OLD_COPY).unwrap();
    copy["TO"] = master.ask(&json!({"TASK": "HELLO"}))["SERVER_ID"].take();
    let answer = master.ask(&copy);
    assert_eq!(answer["RESPONSE"], "OK", "the sender must not conclude that this master is gone: {answer}");
    assert!(answer["REFUSED"].as_str().unwrap().ends_with("upgrade this master"), "{answer}");
}

#[test]
fn no_job_is_sent_to_an_old_master() {
    let master = FakePeer::repeating(free_port(), OLD_MASTER, ClosePolicy::Never);
    for command in ["submit --to ADDRESS sleep", "each --to ADDRESS true ::: 1"] {
        let output = SecuredDir::new().command(&command.replace("ADDRESS", &master.address())).output().unwrap();
        let advice = format!("upgrade the node at {}", master.address());
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(&advice), "{output:?}");
    }
    assert!(master.recorded().iter().all(|it| it.line["TASK"] != "SUBMIT"));
}
