//! How a node starts, and how it reports a failure to start: options, state and exit codes.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::files::files;
use crate::support::ports::free_port;
use crate::support::process::{
    EXIT_STATE_IN_USE, EXIT_STATE_UNUSABLE, EXIT_USAGE, TestProcess, command, fails, run, succeeds,
};
use crate::support::{NodeProcess, wait_until};

/// The file of this name below `directory`.
fn find(directory: &Path, name: &str) -> Option<PathBuf> {
    files(directory).into_iter().find(|path| path.ends_with(name))
}

/// A state directory in which a node has run on `port`.
fn used_state(port: u16) -> tempfile::TempDir {
    let state = tempfile::tempdir().unwrap();
    let node = NodeProcess::start_on(port, &["--data-dir", state.path().to_str().unwrap()]);
    node.assert_healthy();
    state
}

#[test]
fn state_that_another_process_holds_is_exit_4() {
    let port = free_port();
    let state = used_state(port);
    let lock = find(state.path(), "lock").expect("a node that ran leaves its lock file");
    let open = || fs::File::options().read(true).write(true).open(&lock).unwrap();
    let held = open();
    held.lock().unwrap();
    let args = ["--port", &port.to_string(), "--data-dir", state.path().to_str().unwrap()];
    fails(args, EXIT_STATE_IN_USE, "in use");
    drop(held);
    // A process that another test is just spawning may hold a copy of the lock until it calls `exec`.
    wait_until("the lock to be free", || open().try_lock().is_ok());
    NodeProcess::start_on(port, &args[2..]).assert_healthy();
}

#[test]
fn a_damaged_identity_is_exit_5_and_fresh_recovers() {
    let port = free_port();
    let state = used_state(port);
    let identity = find(state.path(), "identity.json").expect("a node that ran leaves its identity");
    for damaged in ["", "{", "[]", r#"{"format":1}"#, r#"{"format":1,"server_id":""}"#] {
        fs::write(&identity, damaged).unwrap();
        let args = ["--port", &port.to_string(), "--data-dir", state.path().to_str().unwrap()];
        let text = fails(args, EXIT_STATE_UNUSABLE, "identity.json");
        assert!(text.contains("--fresh"), "with `{damaged}`: {text}");
        assert_eq!(fs::read_to_string(&identity).unwrap(), damaged, "a refused start changes nothing");
    }
    let args = ["--data-dir", state.path().to_str().unwrap(), "--fresh"];
    let fresh = NodeProcess::start_on(port, &args);
    let id = fresh.server_id();
    drop(fresh);
    assert_eq!(NodeProcess::start_on(port, &args[..2]).server_id(), id, "the new identity is durable");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn invalid_options_are_exit_2_and_named() {
    let wrong: [(&[&str], &str); 13] = [
        (&["--peer", "nonsense"], "--peer"),
        (&["--peer", "127.0.0.1:0"], "--peer"),
        (&["--peer", "256.0.0.1:9102"], "--peer"),
        (&["--peer", "127.0.0.1:9102,dialect=klingon"], "--peer"),
        (&["--interval", "6", "--timeout", "6"], "interval"),
        (&["--interval", "7", "--timeout", "6"], "interval"),
        (&["--interval", "soon"], "--interval"),
        (&["--host", "0.0.0.0"], "--insecure"),
        (&["--host", "::"], "--insecure"),
        (&["--port", "65536"], "--port"),
        (&["--name", ""], "--name"),
        // The typo must be reported even if Node.js is installed.
        (&["--prot", "9101"], "--prot"),
        (&["--interval", "2", "--wings"], "--wings"),
    ];
    for (args, named) in wrong {
        fails([args, &["--ephemeral"]].concat(), EXIT_USAGE, named);
    }
}

#[test]
fn an_open_address_needs_the_word_insecure() {
    let node = NodeProcess::start(&["--host", "0.0.0.0", "--insecure"]);
    node.assert_healthy();
}

#[test]
fn an_ephemeral_node_has_another_id_each_time() {
    let first = NodeProcess::start(&[]).server_id();
    assert_ne!(NodeProcess::start(&[]).server_id(), first);
}

fn name_of(node: &NodeProcess) -> String {
    let hello = node.ask(r#"{"TASK":"HELLO"}"#);
    hello["NAME"].as_str().unwrap_or_else(|| panic!("no NAME in {hello}")).to_owned()
}

#[test]
fn arguments_override_the_environment_which_overrides_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    fs::write(&file, "name = \"from-the-file\"\ninterval = 0.5\ntimeout = 1.5\nephemeral = true\n").unwrap();
    let start = |env: Option<&str>, flag: Option<&str>| {
        let port = free_port();
        let mut command = command(["--port", &port.to_string(), "--config", file.to_str().unwrap()]);
        command.args(flag.iter().flat_map(|name| ["--name", name]));
        command.envs(env.map(|name| ("NODE_NAME", name)));
        NodeProcess::listening(TestProcess::spawn(&mut command), port).expect("the port was free")
    };
    let node = start(None, None);
    assert_eq!(name_of(&node), "from-the-file");
    let hello = node.ask(r#"{"TASK":"HELLO"}"#);
    assert_eq!((&hello["INTERVAL_MS"], &hello["TIMEOUT_MS"]), (&500.into(), &1500.into()), "{hello}");
    assert_eq!(name_of(&start(Some("from-the-environment"), None)), "from-the-environment");
    assert_eq!(name_of(&start(Some("from-the-environment"), Some("from-the-line"))), "from-the-line");
}

#[test]
fn help_and_version_end_with_zero_under_both_names() {
    for program in [env!("CARGO_BIN_EXE_node"), env!("CARGO_BIN_EXE_mutirao")] {
        for option in ["--help", "--version"] {
            let output = std::process::Command::new(program).arg(option).output().unwrap();
            assert_eq!(output.status.code(), Some(0), "{program} {option}");
            assert!(!output.stdout.is_empty(), "{program} {option} says nothing");
        }
    }
}

#[test]
fn send_in_a_pipe_prints_the_answer_as_it_came() {
    let node = NodeProcess::start(&[]);
    let output = run(["tool", "send", &node.address(), r#"{"TASK":"HEARTBEAT"}"#]);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    let mut client = node.client();
    client.send_line(r#"{"TASK":"HEARTBEAT"}"#);
    assert_eq!(String::from_utf8_lossy(&output.stdout), client.line() + "\n");
}

#[test]
fn status_shows_the_node_and_its_registry() {
    let peer = NodeProcess::start(&["--name", "beta"]);
    let node = NodeProcess::start(&["--name", "alpha", "--peer", &peer.address()]);
    node.wait_status(&peer.address(), "ALIVE");
    let text = succeeds(&mut command(["status", &node.address()]));
    for word in ["alpha", "beta", "ALIVE", &peer.address(), &node.server_id()[..8]] {
        assert!(text.contains(word), "status does not show {word}:\n{text}");
    }
}

#[test]
fn a_port_that_kubernetes_sets_for_a_service_is_ignored_with_a_warning() {
    let port = free_port();
    let args = ["--ephemeral", "--interval", "9"];
    let output = command(args).env("NODE_PORT", format!("tcp://127.0.0.1:{port}")).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.starts_with("warning: ignoring NODE_PORT=tcp://127.0.0.1:") && text.contains("Kubernetes"), "{text}");
    assert!(text.contains("error: --interval 9 s"), "the other options count as before: {text}");
}
