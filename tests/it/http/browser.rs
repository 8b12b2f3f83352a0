//! The dashboard in a real browser, with real nodes.

use std::process::Command;

use mutirao::TokenRole::{Admin, Client};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::browser_driver::Browser;
use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::keys::TestSecret;
use crate::support::process::{TestProcess, succeeds};
use crate::support::proxy::{FakeBackend, ProxyProcess, refusing};
use crate::support::web::{get, request};
use crate::support::{NodeProcess, wait_until};

pub(super) const HOSTILE: &str = "<img src=x>'$(id)&amp;";
pub(super) const ENTER: &str = "\u{e007}";
const HOME: &str = "\u{e011}";
/// The console message that the browser itself logs while a node is down.
const NO_STREAM: &str = "/cluster/stream - Failed to load resource: net::ERR_";
/// An injected script that records the event streams that the page opens, and the workers that it animates.
const OBSERVER: &str = "
    window.streams = [];
    window.EventSource = class extends EventSource { constructor(url) { super(url); streams.push(this); } };
    window.openStreams = () => streams.filter(it => it.readyState !== EventSource.CLOSED).length;
    window.travelled = [];
    const animate = Element.prototype.animate;
    Element.prototype.animate = function (...all) { travelled.push(this.dataset.name); return animate.apply(this, all); };";

pub(super) fn open(browser: &Browser, address: &str) {
    browser.devtools("Page.addScriptToEvaluateOnNewDocument", json!({"source": format!("{{{OBSERVER}}}")}));
    browser.post("/url", json!({"url": format!("http://{address}/")}));
    browser.wait_for_text("#connection", "Live");
}

/// Submits the open dialog, waits for the `outcome` text, and closes the dialog.
pub(super) fn send(browser: &Browser, outcome: &str) {
    browser.click("#send");
    browser.wait_for_text("#outcome", outcome);
    // Use the keyboard: the outcome makes the dialog grow, so a click could miss the button.
    browser.press("#action .close", ENTER);
}

fn prepare_jobs(browser: &Browser, times: &str, service: &str, params: &str) {
    browser.click("#submit");
    for (field, text) in [("times", times), ("service", service), ("params", params)] {
        browser.fill(&format!("#action [name={field}]"), text);
    }
}

/// Runs a command shown in the dialog, with `nc` stubbed to print what it would send.
pub(super) fn run_shown(browser: &Browser, selector: &str) -> String {
    let script = format!("mutirao() {{ \"$0\" \"$@\"; }}; nc() {{ cat; }}; {}", browser.text(selector));
    succeeds(Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_mutirao")]))
}

#[test]
fn all_assets_are_served_and_the_dashboard_has_less_than_250_kb() {
    let node = NodeProcess::start(&[]);
    let mut bytes = request(node.port, "GET /", &["Accept: text/html"], "").body.len();
    let mut of_other_pages = 0;
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/crates/http/src/assets")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let reply = get(node.port, &format!("/assets/{name}"));
        assert_eq!(reply.status, if name.contains(".html") { 404 } else { 200 }, "{name}");
        if name.starts_with("docs.") || name.starts_with("proxy.") {
            of_other_pages += reply.body.len();
        } else {
            bytes += reply.body.len();
        }
    }
    assert!(bytes < 250_000 && of_other_pages < 25_000, "{bytes} and {of_other_pages}");
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn lent_slots_and_the_account_are_shown_and_the_worker_stays_in_its_farm() {
    let browser = Browser::start();
    let owner = TestMaster::start(&["--name", "owner"]);
    let borrower = TestMaster::start(&["--name", HOSTILE, "--peer", &owner.address()]);
    let _worker = worker(&owner, "w", &["--slots", "4"]);
    open(&browser, &owner.address());
    let jobs = [(); 3].map(|()| borrower.submit("sleep", json!(600_000)));
    browser.wait_for_text("#arrows", "3 slots");
    browser.wait_for_text("[data-name=owner] [data-name=w]", &format!("helps {HOSTILE}"));
    browser.wait_for_text("#farms", "Slots of 1 worker borrowed from owner");
    browser.wait_for_absence(".worker.gap, .worker.guest, main img");
    browser.assert_accessible();

    for job in jobs {
        borrower.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}));
    }
    browser.wait_for_text("[data-name=owner] [data-name=w]", "idle");
    browser.wait_for_absence("#arrows g");
    browser.click("#favours-tab");
    browser.wait_for_text("[data-account=owner]", HOSTILE);
    browser.wait_for_text("#accounts [data-account]:not([data-account=owner]) tbody", "owner");
    browser.wait_for_absence("main img");
    browser.assert_accessible();
    browser.assert_quiet(&owner.address(), &[]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn a_cluster_lends_changes_its_leader_and_loses_masters() {
    let browser = Browser::start();
    let options = "--interval 0.3 --timeout 3 --capacity 5 --hold 0.2 --cooldown 600 --cpu-threshold 0 --keep 0";
    let mut masters = MasterGroup::started(3, &options.split(' ').collect::<Vec<_>>());
    let _worker = TestProcess::spawn(&mut worker_command(&masters.address(1), "b1", &["--slots", "1"]));
    open(&browser, &masters.address(0));
    browser.wait_for_text("#totals", "3/3");
    browser.wait_for_text("[data-name=m1] [data-name=b1]", "idle");

    // The dialog defaults to one job, and can be asked for enough jobs to trigger a loan.
    browser.click("#submit");
    browser.until("document.querySelector('[name=times]').value === '1'");
    browser.click("[name=saturate]");
    send(&browser, "m0 accepted 55 of 55 jobs");
    browser.wait_for_text("[data-name=m0] .guest", "from m1");
    browser.wait_for_text("[data-name=m0]", "overloaded");
    browser.wait_for_text("[data-name=m1] .gap", "→ m0");
    browser.wait_for_text("#arrows", "1 worker");
    assert_eq!(browser.eval("travelled"), json!(["b1"]));
    browser.click("#requests");
    browser.wait_for_text("#events", "LOAN_ASKED");
    browser.press(".worker.guest", ENTER);
    browser.wait_for_text("#events-title", "Events of b1");
    browser.wait_for_text("#events", "b1 is lent to m0");
    assert!(!browser.text("#events").contains("SATURATED"));
    browser.emulate("prefers-reduced-motion", "reduce");
    browser.click("[name=Release]");
    send(&browser, "OK");
    browser.wait_for_text("[data-name=m1] [data-name=b1]", "idle");
    assert_eq!(browser.eval("travelled"), json!(["b1"]), "it went home without motion");

    for (action, status) in [("Drain", "draining"), ("Resume", "idle")] {
        browser.click(&format!("[name={action}]"));
        send(&browser, "OK");
        browser.wait_for_text("[data-name=b1]", status);
    }
    let next = if masters.wait_leader() == 2 { 1 } else { 2 };
    let farm = format!("[data-name=m{next}]");
    browser.click(&format!("{farm} .name"));
    browser.click("[name='Make leader']");
    send(&browser, "OK");
    browser.wait_for_text(&farm, "leader");
    browser.press("#until", HOME);
    browser.wait_for_text("#events", "No events before");
    browser.click("#now");
    browser.wait_for_text("#events", "LEADER");

    browser.eval("document.querySelector('.toggle').focus(), getSelection().selectAllChildren(document.activeElement)");
    masters.kill(next);
    browser.wait_for_text(&farm, "TIMEOUT");
    browser.wait_for_text(&farm, "Last seen");
    browser.wait_for_absence(&format!("{farm} :is(.leader, .good, .worker:not(.off, .gap))"));
    let kept = browser.eval("[document.activeElement.className, String(getSelection().getRangeAt(0))]");
    assert_eq!(kept, json!(["toggle", "1 worker"]), "updates leave focus and selection alone");
    browser.assert_accessible();
    browser.click("#history-tab");
    browser.press("[name=WORKER]", &format!("b1{ENTER}"));
    browser.until("location.hash === '#/history?worker=b1'");
    browser.wait_for_text("#found", "WORKER_BORROWED");
    browser.wait_for_text("#searched", &format!("Without m{next}"));
    browser.assert_accessible();
    browser.assert_quiet(&masters.address(0), &[]);

    browser.click("#overview-tab");
    masters.kill(0);
    browser.wait_for_text("#lost", "s old");
    browser.wait_for_absence(".farm:not(.down), .leader, .worker:not(.off, .gap)");
    masters.start(0);
    masters.start(next);
    browser.wait_for_text("#totals", "3/3");
    browser.wait_for_absence("#lost:not(:empty)");
    browser.assert_quiet(&masters.address(0), &[NO_STREAM]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn jobs_show_results_and_reasons_as_text_and_need_the_right_token() {
    let browser = Browser::start();
    let master = TestMaster::start(&["--name", HOSTILE]);
    let _worker = worker(&master, HOSTILE, &[]);
    master.submit("__proto__", Value::Null);
    let failed = master.submit("sleep", json!(HOSTILE));
    let reason = master.result(&failed)["REASON"].as_str().unwrap().to_owned();
    open(&browser, &master.address());
    for place in [".farm h3", ".worker", "#events"] {
        browser.wait_for_text(place, HOSTILE);
    }

    prepare_jobs(&browser, "2", "system.echo", "{");
    browser.wait_for_text("#netcat", "not JSON");
    let params = json!([HOSTILE, "\\n%s", u64::MAX]);
    browser.fill("[name=params]", &params.to_string());
    run_shown(&browser, "#command");
    browser.fill("[name=times]", "1");
    run_shown(&browser, "#command");
    let submitted = master.node.ask(run_shown(&browser, "#netcat").trim());
    assert_eq!(master.result(submitted["JOB_ID"].as_str().unwrap())["RESULT"], params);
    wait_until("the jobs of all three lines", || master.count("OK") == 4);
    browser.assert_accessible();
    send(&browser, &params.to_string());

    browser.click("[data-name=__proto__] .waiting a");
    browser.wait_for_text("#jobs", "no worker offers");
    browser.post("/back", json!({}));
    browser.click("[data-name=sleep] .failed a");
    browser.wait_for_text("#jobs", &reason.replace('`', ""));
    browser.assert_accessible();
    master.ask(
        &json!({"TASK": "CONTROL", "ACTION": "DRAIN", "WORKER_UUID": master.worker(HOSTILE).unwrap()["WORKER_UUID"]}),
    );
    browser.click("#jobs [name=Retry]");
    send(&browser, "waiting");
    assert_eq!(master.count("NOK"), 0);
    browser.wait_for_absence("main img, dialog img");
    browser.assert_quiet(&master.address(), &[]);

    let keys = TestSecret::new();
    let protected = keys.master(&[]);
    // The browser caches credentials from a URL as if they had been entered at its prompt.
    let login = format!("http://user:{}@{}/ping", keys.token(Client, &["system.*"]), protected.address());
    browser.post("/url", json!({"url": login}));
    open(&browser, &protected.address());
    prepare_jobs(&browser, "1", "sleep.run", "1");
    browser.wait_for_text("#command", "--token-file");
    browser.click("#send");
    browser.wait_for_text("#outcome .error", "FORBIDDEN");
    browser.fill("#token", &keys.token(Admin, &[]));
    send(&browser, "waiting");
    browser.assert_quiet(&protected.address(), &["status of 403", "favicon.ico"]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn eight_tabs_share_a_stream_and_notice_silence() {
    let browser = Browser::start();
    let master = TestMaster::start(&[]);
    open(&browser, &master.address());
    let mut windows = vec![browser.window()];
    for _ in 1..8 {
        browser.switch_to(&browser.post("/window/new", json!({"type": "window"}))["handle"]);
        open(&browser, &master.address());
        windows.push(browser.window());
    }
    let _first = worker(&master, "w2", &[]);
    prepare_jobs(&browser, "1", "system.echo", "\"eighth\"");
    send(&browser, "eighth");
    for (nth, window) in windows.iter().enumerate().rev() {
        browser.switch_to(window);
        browser.wait_for_text(".worker", "w2");
        browser.until(&format!("!document.hidden && openStreams() === {}", u8::from(nth == 0)));
    }

    browser.post("/window/minimize", json!({}));
    browser.until("document.hidden && openStreams() === 0");
    let _second = worker(&master, "w1", &[]);
    browser.switch_to(&windows[7]);
    browser.wait_for_text(".worker:nth-child(2)", "w1");
    browser.switch_to(&windows[0]);
    browser.post("/window/maximize", json!({}));
    browser.wait_for_text(".worker", "w1");
    browser.click(".toggle");
    browser.until("document.querySelectorAll('.farm .dot').length === 2");

    // A frozen node keeps its connections open.
    master.node.process.signal(Signal::STOP);
    browser.wait_for_text("#lost", "s old");
    browser.wait_for_text(".farm.down", "UNKNOWN");
    master.node.process.signal(Signal::CONT);
    browser.wait_for_text(".farm", "ALIVE");
    browser.assert_quiet(&master.address(), &[]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and axe.min.js at AXE_CORE: .ci/run other-programs"]
fn a_node_links_to_its_proxy_whose_page_drains_and_resumes() {
    let browser = Browser::start();
    let node = NodeProcess::start(&[]);
    let server = FakeBackend::named(&json!({"server_id": HOSTILE}).to_string());
    let (dead, _port) = refusing();
    let mut proxy =
        ProxyProcess::start(&format!("-b {},{dead} --service web --registry {}", server.url, node.address()));
    open(&browser, &node.address());
    browser.wait_for_text("#proxies", "serves web");
    browser.assert_accessible();
    browser.click("#proxies a");
    let card = format!("[data-url='{}']", server.url);
    browser.wait_for_text(&card, "● healthy");
    browser.wait_for_text(&card, HOSTILE);
    browser.wait_for_text(".down", "✕ unhealthy");
    wait_until("its share", || get(proxy.port, "/").status == 200 && browser.text(&card).contains("100 % of traffic"));
    browser.assert_accessible();

    browser.click(&format!("{card} [name=Drain]"));
    browser.assert_accessible();
    browser.click("#send");
    browser.wait_for_text(&card, "■ drained");
    assert_eq!(get(proxy.port, "/").status, 503);
    browser.click("[name=Resume]");
    assert!(run_shown(&browser, "#command").contains("added"));
    browser.click("#close");
    browser.wait_for_text(&card, "● healthy");
    browser.assert_quiet(&format!("127.0.0.1:{}", proxy.port), &[]);

    proxy.process.kill();
    browser.wait_for_text("#lost", "No contact");
    browser.wait_for_text(&card, "? unknown");
}
