//! Tests what happens when a master from another cluster takes over the address of a dead member.

use crate::support::ports::free_port;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::{NodeProcess, wait_until};

/// Starts a master with the shared secret, using `name` as its data directory.
fn master(site: &SecuredDir, name: &str, port: u16, options: &str) -> NodeProcess {
    let line = format!("--port {port} --name {name} --data-dir {name} --secret-file secret --interval 0.2 {options}");
    NodeProcess::listening(site.spawn(&line), port).expect("the port is free")
}

/// Runs a command and returns its output, whether it succeeds or not.
fn ask(site: &SecuredDir, node: &NodeProcess, line: &str) -> String {
    let output = site.command(&format!("{line} --to {} --secret-file secret", node.address())).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn waits_for_key(site: &SecuredDir, node: &NodeProcess, key: &str) {
    wait_until(key, || ask(site, node, "value ls").contains(key));
}

fn is_revoked(site: &SecuredDir, node: &NodeProcess, token: &str) -> bool {
    !site
        .command(&format!("job ls --local --summary --to {} --token-file {token}", node.address()))
        .output()
        .unwrap()
        .status
        .success()
}

fn peer(port: u16) -> String {
    format!("--peer 127.0.0.1:{port}")
}

/// Starts `live` with these options, and a second member at the port `reused`, which is then killed.
fn cluster_with_dead_member(site: &SecuredDir, options: &str, reused: u16) -> NodeProcess {
    let live = master(site, "live", free_port(), options);
    let mut dead = master(site, "dead", reused, &peer(live.port));
    wait_until("a group of two", || {
        let list = ask(site, &live, "member ls --local");
        list.lines().filter(|row| row.contains("master, ") && row.contains("ALIVE")).count() == 2
    });
    ask(site, &live, "value set of-live 1");
    waits_for_key(site, &dead, "of-live");
    dead.process.kill();
    live
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn another_cluster_at_a_remembered_or_configured_address_shares_nothing_until_it_is_joined_on_purpose() {
    for is_configured in [false, true] {
        let site = SecuredDir::new();
        let reused = free_port();
        let options = if is_configured { peer(reused) } else { String::new() };
        let mut live = cluster_with_dead_member(&site, &options, reused);
        let trial = master(&site, "trial", free_port(), "");
        ask(&site, &trial, "value set of-trial 1");
        for (node, name) in [(&live, "live-token"), (&trial, "trial-token")] {
            site.token(name, "--role client");
            ask(&site, node, &format!("admin revoke {name}"));
            assert!(is_revoked(&site, node, name));
        }
        let stranger = master(&site, "stranger", reused, &peer(trial.port));
        waits_for_key(&site, &stranger, "of-trial");
        wait_for_stderr(&live.process, "belongs to another cluster");

        live.process.kill();
        let live = master(&site, "live", live.port, &options);
        wait_for_stderr(&live.process, "belongs to another cluster");
        assert!(ask(&site, &live, "status --json").contains("belongs to another cluster"));
        assert!(!ask(&site, &stranger, "status").contains(&live.address()));
        assert!(
            !ask(&site, &live, "value ls").contains("of-trial")
                && !ask(&site, &stranger, "value ls").contains("of-live")
        );
        assert!(!is_revoked(&site, &live, "trial-token") && !is_revoked(&site, &stranger, "live-token"));

        let _bridge = if is_configured {
            ask(&site, &live, &format!("member join {}", stranger.address()));
            None
        } else {
            Some(master(&site, "bridge", free_port(), &format!("{} {}", peer(live.port), peer(trial.port))))
        };
        waits_for_key(&site, &live, "of-trial");
        waits_for_key(&site, &stranger, "of-live");
        wait_until("the revocations", || {
            is_revoked(&site, &live, "trial-token") && is_revoked(&site, &trial, "live-token")
        });
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_lone_master_is_refused_if_it_has_values_of_its_own_and_accepted_when_it_is_fresh() {
    let site = SecuredDir::new();
    let reused = free_port();
    let mut live = cluster_with_dead_member(&site, "", reused);
    live.process.kill();
    let mut lone = master(&site, "lone", reused, "");
    ask(&site, &lone, "value set of-lone 1");
    let live = master(&site, "live", live.port, "");
    wait_for_stderr(&live.process, "it has shared values of its own");
    lone.process.kill();
    let fresh = master(&site, "lone", reused, "--fresh");
    waits_for_key(&site, &fresh, "of-live");
    assert!(!ask(&site, &live, "value ls").contains("of-lone"));
}
