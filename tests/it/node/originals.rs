//! Tests compatibility with the options and environment variables of the earlier programs that this one replaces.

use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::wait_until;
use crate::support::web::get;

fn start(site: &SecuredDir, line: &str, variables: &[(&str, &str)]) -> TestProcess {
    let mut command = site.command(&format!("{line} --ephemeral"));
    TestProcess::spawn(command.env_remove("NODE_LOG_LEVEL").envs(variables.iter().copied()))
}

#[test]
fn a_coordinator_and_its_worker_start_as_in_p2p_core() {
    let site = SecuredDir::new();
    let master = site.node("coordinator --node-id boss --address 127.0.0.1 --verbose");
    let absent = format!("127.0.0.1:{}", free_port());
    let redis = format!("redis://{absent}");
    let variables = [("P2P_LOG_LEVEL", "INFO"), ("P2P_REDIS_URL", &redis), ("P2P_OTHER", "1"), ("BIND_ADDRESS", "::1")];
    let worker = start(&site, &format!("worker --node-id hands --coord {}", master.address()), &variables);
    wait_until("both names", || {
        let nodes = get(master.port, "/cluster/nodes");
        nodes.text().contains(r#""name":"boss""#) && nodes.text().contains(r#""name":"hands""#)
    });
    wait_for_stderr(&worker, &format!("Redis at {absent}"));
    wait_for_stderr(&worker, "ignoring P2P_OTHER");
    wait_for_stderr(&worker, "ignoring BIND_ADDRESS: use --host or NODE_HOST instead");
}

#[test]
fn a_secret_in_a_variable_is_never_silently_ignored() {
    let site = SecuredDir::new();
    let secret = [("P2P_JWT_SECRET", "hunter2")];
    for line in ["--port 0", "coordinator --port 0", &format!("worker --master 127.0.0.1:{}", free_port())] {
        let mut node = start(&site, line, &secret);
        assert_eq!(node.wait().0.code(), Some(2), "{line}");
        wait_for_stderr(&node, "P2P_JWT_SECRET is set");
        assert!(!node.stderr.text().contains("hunter2"));
    }
    wait_for_stderr(&start(&site, "--port 0 --secret-file secret", &secret), "ignoring P2P_JWT_SECRET");
    wait_for_stderr(&start(&site, "--port 0", &[("JWT_SECRET_KEY", "hunter2")]), "this node does not check tokens");
}
