//! Tests `--on-event` and `mutirao admin test-event` with real processes. The tests of its policy have a virtual clock.

use std::fs;

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{command, exits, fails};
use crate::support::wait::wait_for;

#[test]
fn a_finished_batch_reaches_the_command() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("events");
    let master = TestMaster::start(&["--on-event", &format!("cat >> '{}'", file.display())]);
    let find_batch = || {
        let text = fs::read_to_string(&file).ok()?;
        let mut events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.find(|event| event["EVENT"] == "BATCH_ENDED").map(|event| event["SUBJECTS"][0].clone())
    };
    let _worker = worker(&master, "w1", &["--allow-exec"]);
    master.node.command("each --batch sweep test 1 = ::: 1 2").output().unwrap();
    let batch = wait_for("the batch's event", find_batch);
    assert_eq!([&batch["NAME"], &batch["OK"], &batch["FAILED"]], [&json!("sweep"), &json!(1), &json!(1)]);
}

#[test]
fn a_command_can_be_tried_and_gets_no_secrets() {
    let mut test = command(["admin", "test-event", "cat; echo \"[$NODE_TOKEN$NODE_MQTT_PASSWORD$MAILTO]\""]);
    let variables = [("NODE_TOKEN", "hidden"), ("NODE_MQTT_PASSWORD", "hidden"), ("MAILTO", "ana")];
    let (printed, _) = exits(0, test.envs(variables));
    assert!(printed.contains(r#""EVENT":"TEST""#) && printed.contains("[ana]"), "{printed}");
    fails(["admin", "test-event", "echo no route; false"], 1, "failed with exit status 1: no route");
}
