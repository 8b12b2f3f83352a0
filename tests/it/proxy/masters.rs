//! Tests a proxy in front of an app while the masters that serve as its registry stop and restart.

use crate::support::farm::worker_command;
use crate::support::group::MasterGroup;
use crate::support::process::{PROGRAM, TestProcess, succeeds};
use crate::support::proxy::ProxyProcess;
use crate::support::site::wait_for_stderr;
use crate::support::timeouts::NO_TIMEOUTS;
use crate::support::{wait_until, web};

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_proxy_follows_an_update_without_its_registry_and_serves_without_any_master() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let registry = masters.wait_leader();
    let other = (registry + 1) % 3;
    let _worker = TestProcess::spawn(&mut worker_command(&masters.address(other), "a", &["--allow-exec"]));
    wait_until("its worker", || masters.node(other).ask(r#"{"TASK":"WORKERS"}"#)["WORKERS"][0].is_object());
    let run = |masters: &MasterGroup, options: &str, id: &str| {
        let line = format!("app run web --lease 600 --health http://:PORT/health {options}");
        succeeds(masters.node(other).command(&line).args(["--", PROGRAM, "tool", "webserver", "--server-id", id]));
    };
    let proxy =
        ProxyProcess::start(&format!("--service web --registry {} --queue-timeout 1m", masters.address(registry)));
    let served_by = || web::get(proxy.port, "/").field("X-Server-ID").map(str::to_owned);
    run(&masters, "--instances 1", "old");
    wait_until("the first instance", || served_by().is_some());

    masters.kill(registry);
    masters.wait_leader();
    wait_for_stderr(&proxy.process, "cannot look up web");
    run(&masters, "--update --detach", "new");
    wait_until("only the new instance", || {
        served_by().expect("no request is lost") == "new" && proxy.status()["active_nodes"][1].is_null()
    });

    masters.running().into_iter().for_each(|nth| masters.kill(nth));
    // This master has only the old instance in its ledger, and no majority.
    masters.start(registry);
    wait_for_stderr(&proxy.process, "answers for web again");
    assert_eq!([served_by().unwrap(), served_by().unwrap()], ["new"; 2]);
}
