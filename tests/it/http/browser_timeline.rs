//! Tests the dashboard's timeline: the data served by real masters, and its rendering in a real browser.

use mutirao::TokenRole::Client;
use serde_json::{Value, json};

use super::browser_driver::Browser;
use crate::support::farm::{TestMaster, worker};
use crate::support::keys::TestSecret;
use crate::support::timeouts::EXPIRING;
use crate::support::wait_until;
use crate::support::web::get;

const HOSTILE: &str = "<img src=x>'$(id)&amp;";
const ENTER: &str = "\u{e007}";
const DOWN: &str = "\u{e015}";

/// Submits a job of the service `sleep` in a batch, and returns its id.
fn submit(master: &TestMaster, batch: &str, params: Value) -> String {
    let answer = master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "sleep", "BATCH": batch, "PARAMS": params}));
    answer["JOB_ID"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned()
}

fn open(browser: &Browser, address: &str, view: &str) {
    browser.post("/url", json!({"url": format!("http://{address}/#/{view}")}));
    browser.wait_for_text("#connection", "Live");
}

#[test]
fn another_master_lists_the_attempts_of_a_batch_also_after_its_restart() {
    let viewer = TestMaster::start(&["--name", "viewer"]);
    let mut master = TestMaster::start(&["--peer", &viewer.address()]);
    let _worker = worker(&master, "w", &[]);
    let jobs = ["b", "other"].map(|batch| submit(&master, batch, json!(1)));
    for job in &jobs {
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
    let id = master.ask(&json!({"TASK": "HELLO"}))["SERVER_ID"].as_str().unwrap().to_owned();
    let wait_for_job = |after: &str| {
        let mut answer = Value::Null;
        wait_until("the job to be listed", || {
            let reply = get(viewer.node.port, &format!("/tasks/timeline?at={id}&batch=b{after}"));
            answer = serde_json::from_slice(reply.body.as_ref()).unwrap();
            answer["ATTEMPTS"].as_array().is_some_and(|numbers| numbers.len() == 6)
        });
        assert_eq!(format!("{}{}", answer["KINDS"][0]["STEM"].as_str().unwrap(), answer["ATTEMPTS"][2]), jobs[0]);
        assert_eq!(answer["KINDS"][0]["STATE"], "done");
        answer
    };
    let answer = wait_for_job("");
    assert_eq!(answer["NAMES"], json!(["w"]));
    master.crash();
    wait_for_job(&format!("&after={}", answer["NEXT"].as_str().unwrap()));
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn the_timeline_shows_a_loan_its_recall_a_failure_and_a_lost_master() {
    let browser = Browser::start();
    let owner =
        TestMaster::start(&[&EXPIRING[..], &["--name", "owner", "--grace", "0.2", "--cooldown", "600"]].concat());
    let borrower = TestMaster::start(&["--name", HOSTILE, "--peer", &owner.address()]);
    let _worker = worker(&owner, "<img src=y>", &["--slots", "1"]);
    open(&browser, &owner.address(), "timeline");
    browser.wait_for_text("#timeline-summary", "No job has run yet");
    // Show the whole timeline, because on a slow machine the first bars could be more than a minute old.
    browser.click("#timeline-all");
    let guest = submit(&borrower, "guests", json!(600_000));
    browser.wait_for_text("#timeline-summary", "100\u{a0}% of that borrowed");
    browser.wait_for_text("#timeline-legend", &format!("for {HOSTILE}"));
    // Colours are assigned in name order, so the borrower gets the first one.
    browser.emulate("prefers-color-scheme", "light");
    browser.until(
        "(canvas => new Uint32Array(canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height).data.buffer)
            .includes(new Uint32Array(Uint8Array.of(...getComputedStyle(canvas).getPropertyValue('--c0').match(/\\w\\w/g)
                .map(hex => parseInt(hex, 16)), 255).buffer)[0]))(document.querySelector('#timeline-canvas'))",
    );

    let failing = submit(&owner, "own", json!("no time"));
    assert_eq!(owner.result(&failing)["STATUS"], "NOK");
    browser.wait_for_text("#timeline-legend", "recalled1");
    browser.wait_for_text("#timeline-legend", "failed1");
    borrower.ask(&json!({"TASK": "CANCEL", "JOB_ID": guest}));

    open(&browser, &owner.address(), "timeline/own");
    browser.wait_for_text("#timeline-summary", "1 attempt in");
    browser.press("#timeline-plot", DOWN);
    browser.wait_for_text("#timeline-card", "failed after");
    browser.wait_for_text("#timeline-card", "for owner on <img src=y>");
    browser.wait_for_absence("main img");
    browser.assert_accessible();
    browser.assert_quiet(&owner.address(), &[]);
    browser.press("#timeline-plot", ENTER);
    browser.until(&format!("location.hash === '#/jobs/{failing}'"));

    drop(borrower);
    browser.click("#timeline-tab");
    browser.wait_for_text("#timeline-notes", &format!("Jobs of {HOSTILE} are missing"));
    browser.wait_for_absence("main img");
}

#[test]
#[ignore = "needs chromium and chromedriver: .ci/run other-programs"]
fn a_client_of_a_protected_master_gets_the_timeline() {
    let browser = Browser::start();
    let keys = TestSecret::new();
    let master = keys.master(&[]);
    // The browser caches credentials from a URL as if they had been entered at its prompt.
    let login = format!("http://user:{}@{}/ping", keys.token(Client, &[]), master.address());
    browser.post("/url", json!({"url": login}));
    open(&browser, &master.address(), "timeline");
    browser.wait_for_text("#timeline-summary", "There are no workers yet");
    assert_eq!(browser.text("#timeline-notes"), "");
}

#[test]
#[ignore = "needs chromium and chromedriver: .ci/run other-programs"]
fn bars_fill_the_slots_of_their_worker_in_whatever_order_they_arrive() {
    let browser = Browser::start();
    let master = TestMaster::start(&[]);
    open(&browser, &master.address(), "");
    let rows = browser.eval(
        "import('/assets/timeline-bars.js').then(({ Bars }) => {
            const bars = new Bars();
            const track = Object.assign(bars.track('w', 'w'), { slots: 2 });
            const add = (job, start, end, STATE = 'done', SLOTS = 1) => {
                const runs = STATE === 'running';
                bars.add({ job, attempt: 1, kind: { STATE, SLOTS }, master: { id: 'm' }, track, start, end, runs });
                bars.settle();
            };
            add('wide', 30000, 40000, 'done', 2);
            add('long', 0, 29000);
            add('guest', 100, 5000, 'running');
            // The owner tells of the next job before the borrower tells that its guest has ended, a little late.
            add('next', 10000, 20000);
            add('guest', 100, 10050);
            add('next', 10000, 20000);
            return track.rows.map(row => row.map(bar => bar.job));
        })",
    );
    assert_eq!(rows, json!([["long", "wide"], ["guest", "next", "wide"]]));
}
