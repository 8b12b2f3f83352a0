//! Which state directory a node opens, and what it reports when the choice is ambiguous.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::support::files::entries;
use crate::support::keys::TestSecret;
use crate::support::ports::free_port;
use crate::support::process::{EXIT_STATE_IN_USE, EXIT_STATE_UNUSABLE, TestProcess, command};
use crate::support::{NodeProcess, wait_until};

fn start(port: u16, data: &Path, more: &[&str]) -> NodeProcess {
    NodeProcess::start_on(port, &[&["--data-dir", data.to_str().unwrap()], more].concat())
}

/// Stops a node gracefully, and waits for it to exit.
fn stop(mut node: NodeProcess) {
    node.process.signal(Signal::TERM);
    node.process.wait();
}

/// Lets a master accept a job that stays queued, and stops it. Returns the master's id.
fn leave_a_job(port: u16, data: &Path, more: &[&str]) -> String {
    let node = start(port, data, more);
    let answer = node.ask(r#"{"TASK":"SUBMIT","SERVICE":"nobody","KEY":"k"}"#);
    assert_eq!(answer["RESPONSE"], "OK", "{answer}");
    let id = node.server_id();
    stop(node);
    id
}

/// Renames a master's state directory after another machine, which is how it appears in a new container or at a new
/// address.
fn forget_machine(dir: &Path, machine: &str, port: u16) -> PathBuf {
    let name = dir.with_file_name(format!("{machine}-172.17.0.2-{port}"));
    fs::rename(dir, &name).unwrap();
    name
}

/// Starts a node with a command line that an earlier node has suggested.
fn paste(line: &str, port: u16) -> NodeProcess {
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("exec {line}"));
    NodeProcess::listening(TestProcess::spawn(&mut shell), port).expect("the port is free")
}

#[test]
fn a_master_finds_its_jobs_in_a_new_container() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    let id = leave_a_job(port, data.path(), &[]);
    forget_machine(&entries(data.path())[0], "11111111", port);
    let node = start(port, data.path(), &[]);
    assert_eq!(node.server_id(), id);
    assert_eq!(node.ask(r#"{"TASK":"RESULT","KEY":"k"}"#)["STATUS"], "QUEUED");
}

#[test]
fn of_several_states_the_operator_chooses_by_a_command_that_is_printed() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut ids = Vec::new();
    for machine in ["11111111", "22222222"] {
        let aside = tempfile::tempdir_in(data.path()).unwrap();
        ids.push(leave_a_job(port, aside.path(), &[]));
        let dir = forget_machine(&entries(aside.path())[0], machine, port);
        fs::rename(&dir, data.path().join(dir.file_name().unwrap())).unwrap();
    }
    let before = entries(data.path());
    let mut refused =
        TestProcess::spawn(&mut command(["--port", &port.to_string(), "--data-dir", data.path().to_str().unwrap()]));
    assert_eq!(refused.wait().0.code(), Some(EXIT_STATE_UNUSABLE));
    wait_until("the commands to be read", || refused.stderr.text().contains("--fresh"));
    assert_eq!(entries(data.path()), before);
    let lines = refused.stderr.lines();
    let commands: Vec<&String> = lines.iter().filter(|line| line.starts_with("  ")).collect();
    assert_eq!(commands.len(), 2, "{lines:?}");
    let mut found: Vec<String> = commands
        .iter()
        .map(|line| {
            let node = paste(line.trim(), port);
            let id = node.server_id();
            stop(node);
            id
        })
        .collect();
    found.sort();
    ids.sort();
    assert_eq!(found, ids);
    // Starting with --fresh keeps both old states under other names.
    let new = start(port, data.path(), &["--fresh"]);
    assert!(!ids.contains(&new.server_id()));
    assert_eq!(entries(data.path()).len(), 3);
}

#[test]
fn state_can_be_taken_to_another_port_by_a_command_that_is_printed() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    let other = free_port();
    let id = leave_a_job(port, data.path(), &[]);
    let node = start(other, data.path(), &[]);
    assert_ne!(node.server_id(), id);
    let mark = "To start with it instead: ";
    wait_until("the warning", || node.process.stderr.text().contains(mark));
    let text = node.process.stderr.text();
    stop(node);
    let line = text.split_once(mark).unwrap().1.lines().next().unwrap();
    assert_eq!(paste(line, other).server_id(), id);
}

#[test]
fn a_node_whose_state_another_machine_has_taken_over_ends_at_once() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut node = start(port, data.path(), &[]);
    // A node listens before it opens its state, but only answers afterwards.
    node.assert_healthy();
    let mark = entries(data.path())[0].join("mark");
    wait_until("the node to end", || {
        fs::write(&mark, "running 0000000001 aaaaaaaa another-boot lab-2\n").unwrap();
        node.process.ended().is_some()
    });
    assert_eq!(node.process.wait().0.code(), Some(EXIT_STATE_IN_USE));
    wait_until("the reason", || node.process.stderr.text().contains("another machine (lab-2)"));
}

#[test]
fn a_second_machine_is_refused_and_told_how_to_have_state_of_its_own() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    leave_a_job(port, data.path(), &[]);
    let dir = forget_machine(&entries(data.path())[0], "11111111", port);
    let lock = fs::File::options().write(true).open(dir.join("lock")).unwrap();
    lock.lock().unwrap();
    let mut refused =
        TestProcess::spawn(&mut command(["--port", &port.to_string(), "--data-dir", data.path().to_str().unwrap()]));
    assert_eq!(refused.wait().0.code(), Some(EXIT_STATE_IN_USE));
    wait_until("a command", || refused.stderr.text().contains("Nothing was changed"));
    let lines = refused.stderr.lines();
    paste(lines.iter().find(|line| line.starts_with("  ")).unwrap().trim(), port).assert_healthy();
}

#[test]
fn a_tilde_is_the_home_directory_wherever_it_is_written() {
    let home = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    fs::write(elsewhere.path().join("node.toml"), "data-dir = \"~/toml\"\n").unwrap();
    let start = |args: &[&str], variable: Option<&str>| {
        let port = free_port();
        let mut command = command([&["--port", &port.to_string()], args].concat());
        command.current_dir(elsewhere.path()).env("HOME", home.path());
        command.envs(variable.map(|value| ("NODE_DATA_DIR", value)));
        NodeProcess::listening(TestProcess::spawn(&mut command), port).expect("the port was free").assert_healthy();
    };
    start(&["--data-dir=~/line"], None);
    start(&[], Some("~/variable"));
    start(&["--config", "node.toml"], None);
    for name in ["line", "variable", "toml"] {
        assert_eq!(entries(&home.path().join(name)).len(), 1, "{name}");
    }
    assert_eq!(entries(elsewhere.path()).len(), 1, "nothing is called ~");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_is_an_exercise_until_it_has_had_a_secret_or_user_data() {
    let keys = TestSecret::new();
    let secret = keys.file("secret-copy", &keys.text());
    for case in ["submit nobody", "setting set keep 0", "value set a b", "lock run a -- true", "secret"] {
        let data = tempfile::tempdir().unwrap();
        let port = free_port();
        let node = start(port, data.path(), &if case == "secret" { vec!["--secret-file", &secret] } else { vec![] });
        node.server_id();
        if case != "secret" {
            assert!(command(case.split(' ')).env("NODE_TO", node.address()).output().unwrap().status.success());
        }
        stop(node);
        let node = start(port, data.path(), &[]);
        let answer = node.ask(r#"{"TASK":"MEMBERS","EXERCISE":true}"#);
        assert_eq!(answer["EXERCISE"], case == "submit nobody", "{case}");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_exercise_group_is_set_aside_only_for_a_partner_without_data_and_can_be_put_back() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    let elect = |node: &NodeProcess| node.ask(r#"{"TASK":"ELECT"}"#);
    let with = |peer: &NodeProcess| start(port, data.path(), &["--peer", &peer.address()]);
    let yesterday = NodeProcess::start(&["--peer", &format!("127.0.0.1:{port}")]);
    let node = with(&yesterday);
    wait_until("two voters", || elect(&node)["VOTERS"][1].is_object());
    let old = elect(&node)["GROUP_ID"].clone();
    node.ok("submit nobody --key kept");
    stop(node);
    drop(yesterday);

    let with_data = NodeProcess::start(&[]);
    with_data.ok("setting set keep 0");
    let node = with(&with_data);
    wait_until("the groups to meet", || node.process.stderr.text().contains("they stay separate"));
    assert_eq!(elect(&node)["GROUP_ID"], old);
    stop(node);
    drop(with_data);

    let today = NodeProcess::start(&[]);
    let node = with(&today);
    wait_until("one leader", || elect(&node)["LEADER"] == today.server_id());
    assert!(node.ok("job ls").contains("nobody"));
    stop(node);

    let dir = entries(data.path()).remove(0);
    std::fs::remove_dir_all(dir.join("group")).unwrap();
    std::fs::rename(dir.join("group.old1"), dir.join("group")).unwrap();
    assert_eq!(elect(&start(port, data.path(), &[]))["GROUP_ID"], old);
}

#[test]
fn a_tag_lasts_until_its_master_starts_without_it() {
    let data = tempfile::tempdir().unwrap();
    let port = free_port();
    let node = start(port, data.path(), &["--tag", "sala <b>3"]);
    wait_until("the tag", || node.ok("member ls").contains("sala <b>3"));
    stop(node);
    let node = start(port, data.path(), &[]);
    wait_until("the tag to go", || !node.ok("member ls").contains("TAG"));
}
