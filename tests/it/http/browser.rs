//! The dashboard in a real browser, with real nodes.

use std::process::Command;

use mutirao::TokenRole::{Admin, Client};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::browser_driver::Browser;
use crate::support::farm::{Master, worker, worker_command};
use crate::support::group::Masters;
use crate::support::keys::Keys;
use crate::support::process::{Process, succeeds};
use crate::support::proxy::{Backend, Proxy, refusing};
use crate::support::web::{get, request};
use crate::support::{NodeProcess, wait_until};

pub(super) const HOSTILE: &str = "<img src=x>'$(id)&amp;";
pub(super) const ENTER: &str = "\u{e007}";
const HOME: &str = "\u{e011}";
/// The browser's own note while a node is down.
const NO_STREAM: &str = "/cluster/stream - Failed to load resource: net::ERR_";
/// Records the streams that the page opens and the workers that it moves.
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
    browser.sees("#connection", "Live");
}

/// Sends the action of the open dialog, waits for this outcome, and closes the dialog.
pub(super) fn send(browser: &Browser, outcome: &str) {
    browser.click("#send");
    browser.sees("#outcome", outcome);
    // The outcome makes the dialog grow, so a click could land where the button was a moment ago.
    browser.press("#action .close", ENTER);
}

fn prepare_jobs(browser: &Browser, times: &str, service: &str, params: &str) {
    browser.click("#submit");
    for (field, text) in [("times", times), ("service", service), ("params", params)] {
        browser.fill(&format!("#action [name={field}]"), text);
    }
}

/// Runs a line of the dialog in a shell, in which `nc` prints what it would send.
pub(super) fn run_shown(browser: &Browser, selector: &str) -> String {
    let script = format!("node() {{ \"$0\" \"$@\"; }}; nc() {{ cat; }}; {}", browser.text(selector));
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
#[ignore = "needs chromium, chromedriver, and AXE_CORE: the path of axe.min.js"]
fn lent_slots_and_the_account_are_shown_and_the_worker_stays_in_its_farm() {
    let browser = Browser::start();
    let owner = Master::start(&["--name", "owner"]);
    let borrower = Master::start(&["--name", HOSTILE, "--peer", &owner.address()]);
    let _worker = worker(&owner, "w", &["--slots", "4"]);
    open(&browser, &owner.address());
    let jobs = [(); 3].map(|()| borrower.submit("sleep", json!(600_000)));
    browser.sees("#arrows", "3 slots");
    browser.sees("[data-name=owner] [data-name=w]", &format!("helps {HOSTILE}"));
    browser.sees("#farms", "Slots of 1 worker borrowed from owner");
    browser.sees_no(".worker.gap, .worker.guest, main img");
    browser.assert_accessible();

    for job in jobs {
        borrower.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}));
    }
    browser.sees("[data-name=owner] [data-name=w]", "idle");
    browser.sees_no("#arrows g");
    browser.click("#favours-tab");
    browser.sees("[data-account=owner]", HOSTILE);
    browser.sees("#accounts [data-account]:not([data-account=owner]) tbody", "owner");
    browser.sees_no("main img");
    browser.assert_accessible();
    browser.assert_quiet(&owner.address(), &[]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and AXE_CORE: the path of axe.min.js"]
fn a_cluster_lends_changes_its_leader_and_loses_masters() {
    let browser = Browser::start();
    let options = "--interval 0.3 --timeout 3 --capacity 5 --hold 0.2 --cooldown 600 --cpu-threshold 0 --keep 0";
    let mut masters = Masters::started(3, &options.split(' ').collect::<Vec<_>>());
    let _worker = Process::spawn(&mut worker_command(&masters.address(1), "b1", &["--slots", "1"]));
    open(&browser, &masters.address(0));
    browser.sees("#totals", "3/3");
    browser.sees("[data-name=m1] [data-name=b1]", "idle");

    // The dialog proposes one job, and on request enough to cause a loan.
    browser.click("#submit");
    browser.until("document.querySelector('[name=times]').value === '1'");
    browser.click("[name=saturate]");
    send(&browser, "m0 accepted 55 of 55 jobs");
    browser.sees("[data-name=m0] .guest", "from m1");
    browser.sees("[data-name=m0]", "saturated");
    browser.sees("[data-name=m1] .gap", "→ m0");
    browser.sees("#arrows", "1 worker");
    assert_eq!(browser.eval("travelled"), json!(["b1"]));
    browser.click("#requests");
    browser.sees("#events", "LOAN_ASKED");
    browser.press(".worker.guest", ENTER);
    browser.sees("#events-title", "Events of b1");
    browser.sees("#events", "b1 is lent to m0");
    assert!(!browser.text("#events").contains("SATURATED"));
    browser.emulate("prefers-reduced-motion", "reduce");
    browser.click("[name=Release]");
    send(&browser, "OK");
    browser.sees("[data-name=m1] [data-name=b1]", "idle");
    assert_eq!(browser.eval("travelled"), json!(["b1"]), "it went home without motion");

    for (action, status) in [("Drain", "draining"), ("Resume", "idle")] {
        browser.click(&format!("[name={action}]"));
        send(&browser, "OK");
        browser.sees("[data-name=b1]", status);
    }
    let next = if masters.wait_leader() == 2 { 1 } else { 2 };
    let farm = format!("[data-name=m{next}]");
    browser.click(&format!("{farm} .name"));
    browser.click("[name='Make leader']");
    send(&browser, "OK");
    browser.sees(&farm, "leader");
    browser.press("#until", HOME);
    browser.sees("#events", "No events before");
    browser.click("#now");
    browser.sees("#events", "LEADER");

    browser.eval("document.querySelector('.toggle').focus(), getSelection().selectAllChildren(document.activeElement)");
    masters.kill(next);
    browser.sees(&farm, "TIMEOUT");
    browser.sees(&farm, "Last seen");
    browser.sees_no(&format!("{farm} :is(.leader, .good, .worker:not(.off, .gap))"));
    let kept = browser.eval("[document.activeElement.className, String(getSelection().getRangeAt(0))]");
    assert_eq!(kept, json!(["toggle", "1 worker"]), "updates leave focus and selection alone");
    browser.assert_accessible();
    browser.click("#history-tab");
    browser.press("[name=WORKER]", &format!("b1{ENTER}"));
    browser.until("location.hash === '#/history?worker=b1'");
    browser.sees("#found", "WORKER_BORROWED");
    browser.sees("#searched", &format!("Without m{next}"));
    browser.assert_accessible();
    browser.assert_quiet(&masters.address(0), &[]);

    browser.click("#overview-tab");
    masters.kill(0);
    browser.sees("#lost", "s old");
    browser.sees_no(".farm:not(.down), .leader, .worker:not(.off, .gap)");
    masters.start(0);
    masters.start(next);
    browser.sees("#totals", "3/3");
    browser.sees_no("#lost:not(:empty)");
    browser.assert_quiet(&masters.address(0), &[NO_STREAM]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and AXE_CORE: the path of axe.min.js"]
fn jobs_show_results_and_reasons_as_text_and_need_the_right_token() {
    let browser = Browser::start();
    let master = Master::start(&["--name", HOSTILE]);
    let _worker = worker(&master, HOSTILE, &[]);
    master.submit("__proto__", Value::Null);
    let failed = master.submit("sleep", json!(HOSTILE));
    let reason = master.result(&failed)["REASON"].as_str().unwrap().to_owned();
    open(&browser, &master.address());
    for place in [".farm h3", ".worker", "#events"] {
        browser.sees(place, HOSTILE);
    }

    prepare_jobs(&browser, "2", "system.echo", "{");
    browser.sees("#netcat", "not JSON");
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
    browser.sees("#jobs", "no worker offers");
    browser.post("/back", json!({}));
    browser.click("[data-name=sleep] .failed a");
    browser.sees("#jobs", &reason.replace('`', ""));
    browser.assert_accessible();
    master.ask(
        &json!({"TASK": "CONTROL", "ACTION": "DRAIN", "WORKER_UUID": master.worker(HOSTILE).unwrap()["WORKER_UUID"]}),
    );
    browser.click("#jobs [name=Retry]");
    send(&browser, "waiting");
    assert_eq!(master.count("NOK"), 0);
    browser.sees_no("main img, dialog img");
    browser.assert_quiet(&master.address(), &[]);

    let keys = Keys::new();
    let protected = keys.master(&[]);
    // The browser keeps this password as if it had asked for it.
    let login = format!("http://user:{}@{}/ping", keys.token(Client, &["system.*"]), protected.address());
    browser.post("/url", json!({"url": login}));
    open(&browser, &protected.address());
    prepare_jobs(&browser, "1", "sleep.run", "1");
    browser.sees("#command", "--token-file");
    browser.click("#send");
    browser.sees("#outcome .error", "FORBIDDEN");
    browser.fill("#token", &keys.token(Admin, &[]));
    send(&browser, "waiting");
    browser.assert_quiet(&protected.address(), &["status of 403", "favicon.ico"]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and AXE_CORE: the path of axe.min.js"]
fn eight_tabs_share_a_stream_and_notice_silence() {
    let browser = Browser::start();
    let master = Master::start(&[]);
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
        browser.sees(".worker", "w2");
        browser.until(&format!("!document.hidden && openStreams() === {}", u8::from(nth == 0)));
    }

    browser.post("/window/minimize", json!({}));
    browser.until("document.hidden && openStreams() === 0");
    let _second = worker(&master, "w1", &[]);
    browser.switch_to(&windows[7]);
    browser.sees(".worker:nth-child(2)", "w1");
    browser.switch_to(&windows[0]);
    browser.post("/window/maximize", json!({}));
    browser.sees(".worker", "w1");
    browser.click(".toggle");
    browser.until("document.querySelectorAll('.farm .dot').length === 2");

    // A frozen node keeps its connections open.
    master.node.process.signal(Signal::STOP);
    browser.sees("#lost", "s old");
    browser.sees(".farm.down", "UNKNOWN");
    master.node.process.signal(Signal::CONT);
    browser.sees(".farm", "ALIVE");
    browser.assert_quiet(&master.address(), &[]);
}

#[test]
#[ignore = "needs chromium, chromedriver, and AXE_CORE: the path of axe.min.js"]
fn a_node_links_to_its_proxy_whose_page_drains_and_resumes() {
    let browser = Browser::start();
    let node = NodeProcess::start(&[]);
    let server = Backend::named(&json!({"server_id": HOSTILE}).to_string());
    let (dead, _port) = refusing();
    let mut proxy = Proxy::start(&format!("-b {},{dead} --service web --registry {}", server.url, node.address()));
    open(&browser, &node.address());
    browser.sees("#proxies", "serves web");
    browser.assert_accessible();
    browser.click("#proxies a");
    let card = format!("[data-url='{}']", server.url);
    browser.sees(&card, "● healthy");
    browser.sees(&card, HOSTILE);
    browser.sees(".down", "✕ unhealthy");
    wait_until("its share", || get(proxy.port, "/").status == 200 && browser.text(&card).contains("100 % of traffic"));
    browser.assert_accessible();

    browser.click(&format!("{card} [name=Drain]"));
    browser.assert_accessible();
    browser.click("#send");
    browser.sees(&card, "■ drained");
    assert_eq!(get(proxy.port, "/").status, 503);
    browser.click("[name=Resume]");
    assert!(run_shown(&browser, "#command").contains("added"));
    browser.click("#close");
    browser.sees(&card, "● healthy");
    browser.assert_quiet(&format!("127.0.0.1:{}", proxy.port), &[]);

    proxy.process.kill();
    browser.sees("#lost", "No contact");
    browser.sees(&card, "? unknown");
}
