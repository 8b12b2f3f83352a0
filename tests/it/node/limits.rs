//! Tests nodes and clients under a low limit of open files.

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, succeeds};
use crate::support::site::{SecuredDir, wait_for_stderr};

#[test]
fn a_worker_offers_only_the_slots_that_its_open_files_allow() {
    let site = SecuredDir::new();
    let port = free_port();
    let limited = |line: String| site.shell(&format!("ulimit -n 128; exec \"$0\" {line}"));
    let _master = TestProcess::spawn(&mut limited(format!("master --port {port} --ephemeral")));
    let worker = TestProcess::spawn(&mut limited(format!("worker --master 127.0.0.1:{port} --slots 100 --allow-exec")));
    wait_for_stderr(&worker, "offers only 8 of its 100 slots");
    wait_for_stderr(&worker, "WORKER_JOINED");
    let each = format!("each --to 127.0.0.1:{port} --attempts 1 'sleep 0.1; echo {{}}' ::: $(seq 60)");
    assert_eq!(succeeds(&mut limited(each)).lines().count(), 60);
}
