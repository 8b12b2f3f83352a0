//! The list of problems that need attention, tested with real processes in `mutirao top` and in a real browser.

use serde_json::{Value, json};

use super::browser_driver::Browser;
use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::web::get;
use crate::support::{wait_for, wait_until};

const HOSTILE: &str = "<img src=x>'$(id)&amp;";

fn state(master: &TestMaster) -> Value {
    serde_json::from_str(&master.node.ok("top --json")).unwrap()
}

fn attention_item(master: &TestMaster, text: &str) -> Option<Value> {
    state(master)["attention"].as_object()?.values().find(|it| it["text"].as_str().unwrap().contains(text)).cloned()
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn failing_work_is_named_and_the_commands_of_the_remedies_work() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "2"]);
    master.node.ok("queue set night --limit 0");
    for job in [
        json!({"SERVICE": "sleep", "PARAMS": 1, "QUEUE": "night"}),
        json!({"SERVICE": "sleep", "PARAMS": "wrong", "BATCH": "photos"}),
        json!({"SERVICE": "system", "METHOD": "echo", "NEEDS": ["gpu"]}),
        json!({"SERVICE": "nothing"}),
    ] {
        let mut request = job;
        request["TASK"] = json!("SUBMIT");
        assert_eq!(master.ask(&request)["RESPONSE"], "OK", "{request}");
    }
    let to = master.address();
    succeeds(&mut command(["app", "run", "mailer", "--detach", "--to", &to, "--", "false"]));
    let _schedule =
        TestProcess::spawn(&mut command(["schedule", "run", "backup", "--every", "1s", "--to", &to, "--", "false"]));
    wait_until("the sums count the paused queue", || state(&master)["totals"]["waiting"] == 3);
    for (text, ends_it) in [
        ("App mailer keeps crashing", false),
        ("The last run of schedule backup failed: exit code 1", false),
        ("Batch photos has 1 failed job", false),
        ("No worker can run a system job that needs", true),
        ("No worker offers nothing", true),
        ("Queue night is paused with 1 waiting job", true),
    ] {
        let found = wait_for(text, || attention_item(&master, text));
        master.node.ok(found["command"].as_str().unwrap());
        wait_until("the remedy has helped", || !ends_it || attention_item(&master, text).is_none());
    }
    master.node.ok("member drain w");
    wait_until("the event", || master.node.ok("top").contains("w is drained"));
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn the_page_keeps_a_lost_worker_tells_of_a_lost_majority_and_offers_a_living_master() {
    let browser = Browser::start();
    let mut masters = MasterGroup::started(3, &["--interval", "0.3", "--timeout", "3"]);
    let mut worker = TestProcess::spawn(&mut worker_command(&masters.address(0), HOSTILE, &[]));
    browser.post("/url", json!({"url": format!("http://{}/", masters.address(0))}));
    browser.wait_for_text(".worker", "idle");
    browser.wait_for_text(".plot", "−5 min");
    worker.kill();
    browser.wait_for_text("#attention", &format!("Worker {HOSTILE} is lost"));
    browser.wait_for_text(".worker", "lost");
    browser.wait_for_text("[data-name=m0]", "0 workers");
    browser.wait_for_text("#events summary", &format!("has lost {HOSTILE}"));
    browser.eval("document.querySelectorAll('#events summary').forEach(it => it.click())");
    browser.wait_for_text("#events details p", "WORKER_LOST");
    browser.wait_for_absence("main img");
    browser.assert_accessible();

    masters.kill(0);
    browser.wait_for_text("#lost a", "m");
    browser.assert_accessible();
    let other = if browser.text("#lost a") == "m1" { 2 } else { 1 };
    browser.click("#lost a");
    browser.wait_for_text("#connection", &format!("Live from m{}", 3 - other));
    masters.kill(other);
    browser.wait_for_text("#attention li.urgent:first-child", "No majority without");
    browser.wait_for_text("#attention code", "mutirao member recover --to");
    browser.assert_accessible();
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn the_page_of_the_api_lists_each_task_once_and_links_back() {
    let browser = Browser::start();
    let master = TestMaster::start(&[]);
    browser.post("/url", json!({"url": format!("http://{}/docs#post_tasks_load", master.address())}));
    browser.click(".operation[open] .send");
    browser.wait_for_text(".operation[open] output", "200");
    let listed =
        browser.eval("[...document.querySelectorAll('.operation > summary > code')].map(it => it.textContent.trim())");
    let document = get(master.node.port, "/openapi.json").json();
    for task in document["paths"].as_object().unwrap().keys().filter(|path| path.starts_with("/tasks/")) {
        assert_eq!(listed.as_array().unwrap().iter().filter(|path| *path == task).count(), 1, "{task}");
    }
    browser.assert_accessible();
    browser.click("header a");
    browser.wait_for_text("#connection", "Live");
}
