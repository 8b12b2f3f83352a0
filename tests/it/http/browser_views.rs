//! The views of the dashboard in a real browser: jobs, batches, queues, apps, schedules, locks and values.

use mutirao::TokenRole::{Admin, Client};
use serde_json::{Value, json};

use super::browser::{ENTER, HOSTILE, open, run_shown, send};
use super::browser_driver::Browser;
use crate::support::farm::{TestMaster, worker};
use crate::support::keys::{TestSecret, bearer};
use crate::support::process::{TestProcess, command};
use crate::support::wait_until;
use crate::support::web::request;

/// The console message that the browser logs for a request that is rejected because the group has no leader yet.
const NO_LEADER: &str = "status of 503";

fn visit(browser: &Browser, address: &str) {
    browser.eval(&format!("location.hash = {}", json!(address)));
}

/// Activates a button with the keyboard, because a growing list could move it just before a click.
fn press(browser: &Browser, selector: &str) {
    browser.press(selector, ENTER);
}

fn submit_in_batch(master: &TestMaster, batch: &str, script: &str) -> String {
    let params = json!({"command": ["sh", "-c", script, "sh", HOSTILE]});
    let answer = master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "BATCH": batch}));
    answer["JOB_ID"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn the_batches_of_another_master_are_shown_retried_paused_and_cancelled() {
    let browser = Browser::start();
    let near = TestMaster::start(&["--name", "near"]);
    let far = TestMaster::start(&["--name", "far", "--peer", &near.address()]);
    let _worker = worker(&far, "w", &["--allow-exec"]);
    open(&browser, &near.address());
    press(&browser, "#jobs-tab");
    browser.wait_for_text("#batches", "mutirao each");

    let good = submit_in_batch(&far, "photos", "true");
    let bad = [(); 2].map(|()| submit_in_batch(&far, "photos", r#"echo "read $1"; echo "bad $1" >&2; exit 2"#));
    for job in bad.iter().chain([&good]) {
        far.result(job);
    }
    browser.wait_for_text("#batches [data-row=photos]", "1 succeeded2 failed");
    browser.wait_for_text("#jobs", &format!("exit code 2: bad {HOSTILE}"));
    browser.assert_accessible();

    press(&browser, "#batches a.is-failed");
    browser.wait_for_text("#batch", "3 jobs");
    browser.wait_for_absence(&format!("[data-row='{good}']"));
    browser.assert_accessible();
    press(&browser, &format!("[data-row='{}'] a", bad[0]));
    browser.wait_for_text("#output", &format!("read {HOSTILE}"));
    browser.post("/refresh", json!({}));
    browser.wait_for_text("#job", "exit 2");
    browser.wait_for_text("#output", &format!("bad {HOSTILE}"));
    browser.wait_for_absence("main img");
    browser.assert_accessible();

    // Pause the queue, so that the retried jobs stay queued and can be counted.
    far.ask(&json!({"TASK": "PUBLISH", "KEY": "mutirao.queue:photos", "VALUE": r#"{"LIMIT":0}"#}));
    browser.post("/back", json!({}));
    press(&browser, "#batch [name='Retry all']");
    browser.wait_for_text("#command", "mutirao batch retry");
    send(&browser, "Retried 2 jobs");
    browser.wait_for_text("#batch", "1 succeeded2 waiting");
    press(&browser, "#batch [name=Cancel]");
    send(&browser, "Cancelled 2 jobs");
    assert_eq!(far.count("CANCELLED"), 2);

    let held = submit_in_batch(&far, "photos", "true");
    press(&browser, "#jobs-tab");
    browser.wait_for_text("#queues [data-row=photos]", "paused");
    wait_until("both masters to know of the pause", || {
        near.ask(&json!({"TASK": "QUEUES", "NAME": "photos"}))["QUEUES"][0]["LIMIT"] == 0
    });
    press(&browser, "#queues [name=Resume]");
    send(&browser, "OK");
    assert_eq!(far.result(&held)["STATUS"], "OK");

    press(&browser, "#overview-tab");
    press(&browser, "[data-name=far] .name");
    for action in ["Drain", "Resume"] {
        press(&browser, &format!("#selection [name={action}]"));
        browser.wait_for_text("#command", &format!("mutirao member {}", action.to_lowercase()));
        send(&browser, "OK");
    }
    browser.wait_for_text("#selection", "Drain");
    browser.assert_quiet(&near.address(), &[]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn apps_schedules_locks_and_values_are_shown_as_text_and_changed() {
    let browser = Browser::start();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    open(&browser, &master.address());
    for (view, advice) in
        [("apps", "mutirao app run"), ("schedules", "mutirao lock run"), ("values", "mutirao value set")]
    {
        press(&browser, &format!("#{view}-tab"));
        browser.wait_for_text(&format!("#{view}-view"), advice);
    }

    press(&browser, "#values [name=New]");
    browser.fill("#action [name=key]", HOSTILE);
    browser.fill("#action [name=text]", &format!("@{HOSTILE}"));
    browser.assert_accessible();
    run_shown(&browser, "#command");
    press(&browser, "#action .close");
    browser.wait_for_text("#values td", &format!("@{HOSTILE}"));
    browser.assert_accessible();
    press(&browser, "#values tbody a");
    browser.post("/refresh", json!({}));
    browser.wait_for_text("#value .printed", &format!("@{HOSTILE}"));
    browser.wait_for_absence("main img");
    press(&browser, "#value [name=Remove]");
    send(&browser, "OK");
    browser.wait_for_text("#value", "no value with this key");

    for (name, script) in [("web", r#"echo "$0"; exec sleep 600"#), ("broken", "exit 3")] {
        let run = json!({"TASK": "FLEET", "ACTION": "RUN", "NAME": name, "COMMAND": ["sh", "-c", script, HOSTILE]});
        assert_eq!(master.ask(&run)["RESPONSE"], "OK");
    }
    press(&browser, "#apps-tab");
    browser.wait_for_text("#apps [data-row=broken]", "crashing");
    browser.assert_accessible();
    press(&browser, "#apps [data-row=web] a");
    browser.wait_for_text("#logs", &format!("web.0 {HOSTILE}"));
    press(&browser, "#app [name=Scale]");
    browser.fill("#action [name=instances]", "2");
    browser.wait_for_text("#command", "mutirao app scale");
    send(&browser, "OK");
    browser.wait_for_text("#app", "2 of 2 instances");
    browser.wait_for_absence("main img");
    browser.assert_accessible();

    let to = master.address();
    let _schedule =
        TestProcess::spawn(&mut command(["schedule", "run", "--to", &to, HOSTILE, "--every", "3", "--", "false"]));
    master.ask(&json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "deploy", "HOLDER": HOSTILE, "TTL_MS": 600_000}));
    press(&browser, "#schedules-tab");
    browser.wait_for_text("#schedules", HOSTILE);
    browser.wait_for_text("#schedules", "exit code 1");
    browser.wait_for_text("#locks [data-row=deploy]", HOSTILE);
    browser.wait_for_absence("main img, #locks [data-row*=instance]");
    browser.assert_accessible();

    // The schedule's internal records are not listed among the user's values.
    press(&browser, "#values-tab");
    browser.wait_for_text("#values", "mutirao value set");
    visit(&browser, "#/no/such/%");
    browser.wait_for_text("#farms", "1 worker");
    browser.assert_quiet(&master.address(), &[NO_LEADER]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn a_token_with_few_rights_gets_reasons_and_can_be_replaced() {
    let browser = Browser::start();
    let keys = TestSecret::new();
    let master = keys.master(&[]);
    let admin = keys.token(Admin, &[]);
    let ask = |what, body: Value| request(master.port, what, &[&bearer(&admin)], &body.to_string());
    let job = ask("POST /jobs", json!({"SERVICE": "shell", "PARAMS": {"line": "echo secret"}})).json();
    let run = json!({"ACTION": "RUN", "NAME": "web", "COMMAND": ["true"]});
    wait_until("the group to take the app", || ask("POST /tasks/fleet", run.clone()).status == 200);
    // The browser caches credentials from a URL as if they had been entered at its prompt.
    let login = format!("http://user:{}@{}/ping", keys.token(Client, &["system.*"]), master.address());
    browser.post("/url", json!({"url": login}));
    open(&browser, &master.address());

    visit(&browser, &format!("#/jobs/{}", job["JOB_ID"].as_str().unwrap()));
    browser.wait_for_text("#job", "shell.run");
    assert!(!browser.text("main").contains("echo secret"));
    press(&browser, "#job [name=Cancel]");
    send(&browser, "FORBIDDEN");

    visit(&browser, "#/apps/web");
    browser.wait_for_text("#app", "0 of 1 instances");
    browser.wait_for_text("#logs", "FORBIDDEN");
    browser.assert_accessible();
    press(&browser, "#logs button");
    browser.fill("#token", &admin);
    send(&browser, "OK");
    browser.wait_for_text("#logs", "printed nothing yet");
    browser.assert_quiet(&master.address(), &["status of 403", "favicon.ico", NO_LEADER]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn the_output_of_a_running_job_grows() {
    let browser = Browser::start();
    let pair = crate::support::slots::MasterPair::start(1, &[]);
    let line = "echo first; until [ -e gate.open ]; do sleep 0.05; done; echo second; sleep 1000";
    let job = submit_in_batch(&pair.alpha, "long", line);
    open(&browser, &pair.beta.address());
    visit(&browser, &format!("#/jobs/{job}"));
    browser.wait_for_text("#output", "first");
    pair.open("gate");
    browser.wait_for_text("#output", "second");
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn the_results_of_a_batch_are_plotted_sorted_and_downloaded_as_the_command_prints_them() {
    let browser = Browser::start();
    let fixture = crate::batch::CliFixture::new(&[]);
    let script = r#"echo "=$2" | tee note; echo "{\"loss\": $1, \"exit\": [1.0, {}]}"; test $1 != NaN"#;
    std::fs::write(fixture.directory.path().join("fit"), script).unwrap();
    let each = ["each", "--detach", "--batch=b", "--input=fit", "sh fit", ":::", "10", "NaN", "9.50", ":::", HOSTILE];
    assert!(fixture.command(&each).output().unwrap().status.success());
    open(&browser, &fixture.master.address());
    visit(&browser, "#/batches/b");
    browser.wait_for_text("#gaps", "it still waits for 3 jobs");
    let _worker = fixture.worker("2");
    browser.wait_for_absence("#gaps");
    browser.wait_for_text(".scatter", "2 of 3 jobs");
    browser.wait_for_absence("main img");
    browser.assert_accessible();

    browser
        .devtools("Page.setDownloadBehavior", json!({"behavior": "allow", "downloadPath": fixture.directory.path()}));
    let has_saved = |file: &str, text: &str| {
        std::fs::read(fixture.directory.path().join(file)).is_ok_and(|it| it == text.as_bytes())
    };
    let table = fixture.exits(1, "batch results b --table --bom", "").0;
    press(&browser, "#results [name=Download]");
    wait_until("the same table", || has_saved("b.csv", &table));
    for first in ["9.50", "10"] {
        press(&browser, ".sheet a[href*='sort=loss']");
        browser.wait_for_text(".sheet td", first);
    }
    press(&browser, ".sheet td a");
    press(&browser, "#files a");
    wait_until("the file of the job", || has_saved("note", &format!("={HOSTILE}\n")));
    browser.assert_accessible();

    press(&browser, "#attention [name=Dismiss]");
    browser.post("/refresh", json!({}));
    browser.wait_for_text("#files", "note");
    browser.wait_for_absence("#attention [name=Dismiss]");
    submit_in_batch(&fixture.master, "b", "false");
    browser.wait_for_text("#attention", "2 failed jobs");
}
