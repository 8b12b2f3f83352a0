//! `mutirao proxy export`, alone and with the real nginx and HAProxy.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tempfile::{TempDir, tempdir};

use super::admin::ends_with;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::proxy::{FakeBackend, ok};
use crate::support::web::{post, try_get};
use crate::support::{NodeProcess, wait_until};

/// Starts a server that closes the connection after each response, as the registry's polling expects.
fn server(name: &str) -> FakeBackend {
    let response = ok(name).replacen("\r\n", "\r\nConnection: close\r\n", 1);
    FakeBackend::scripted(move |wire| wire.try_message().and_then(|_| wire.try_send(&response)))
}

fn register(node: &NodeProcess, server: &FakeBackend) {
    assert_eq!(post(node.port, "/register", &json!({"address": server.url, "service": "web"})).status, 200);
}

fn export(port: u16, dir: &TempDir, words: &str, reload: Option<&str>) -> Command {
    let mut command = command(format!("proxy export {words} --to 127.0.0.1:{port}").split(' '));
    command.current_dir(dir).args(reload.map(|line| format!("--reload={line}")));
    command
}

fn read(dir: &TempDir, name: &str) -> String {
    fs::read_to_string(dir.path().join(name)).unwrap_or_default()
}

#[test]
fn only_addresses_get_from_the_registry_into_the_section() {
    let listed = ["127.0.0.1:1; include x", "a\n    stats enable:2", "127.0.0.1:3/;}", "localhost:4", "[::1]:5"];
    let answer = ok(&json!(listed.map(|it| json!({"address": format!("http://{it}")}))).to_string());
    let registry = FakeBackend::answering(move |_| answer.clone());
    let dir = tempdir().unwrap();
    let section = ends_with(0, export(registry.port, &dir, "nginx --service api", None));
    let expected = "upstream api {\n    server 127.0.0.1:4;\n    server [::1]:5;\n    keepalive 32;\n}\n";
    assert_eq!(section.split_once('\n').unwrap().1, expected);
    for (words, code, cause) in [
        ("nginx --service a{", 2, "letters"),
        ("nginx --follow", 2, "--output"),
        ("nginx --output .", 1, "regular file"),
        ("nginx --output missing/web.conf", 1, "cannot write"),
    ] {
        assert!(ends_with(code, export(registry.port, &dir, words, None)).contains(cause), "{words}");
    }
}

#[test]
fn a_reload_follows_only_a_change_and_is_retried_until_it_succeeds() {
    let mut node = NodeProcess::start(&[]);
    let dir = tempdir().unwrap();
    let server = server("a");
    let reload = Some("test -e works && echo reloaded >> log");
    let once = || export(node.port, &dir, "haproxy --output web.conf", reload);
    let works = dir.path().join("works");
    assert!(ends_with(1, once()).contains("the reload command failed"));
    fs::write(&works, "").unwrap();
    for _ in 0..2 {
        ends_with(0, once());
        assert_eq!(read(&dir, "log"), "reloaded\n");
    }

    fs::remove_file(&works).unwrap();
    let mut watch = TestProcess::spawn(once().args(["--follow", "--interval", "0.05"]));
    let says = |text| wait_until(text, || watch.stderr.text().contains(text));
    register(&node, &server);
    says("the reload command failed");
    fs::write(&works, "").unwrap();
    says("up to date again");
    node.process.kill();
    says("web.conf is unchanged");
    assert!(read(&dir, "web.conf").contains(&format!(" 127.0.0.1:{} check", server.port)));
    assert_eq!(read(&dir, "log").lines().count(), 2);
    watch.signal(Signal::TERM);
    assert!(watch.wait().0.success());
}

/// A child process whose whole process group is killed on drop.
struct ChildProcessGroup(TestProcess);

impl ChildProcessGroup {
    fn spawn(command: &mut Command) -> ChildProcessGroup {
        ChildProcessGroup(TestProcess::spawn(
            command.env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin").process_group(0),
        ))
    }
}

impl Drop for ChildProcessGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_raw(self.0.id().try_into().unwrap()).unwrap(), Signal::KILL);
    }
}

/// Starts nginx or HAProxy without backends, and checks that it routes to each server that then registers.
fn follows_the_registry(program: &str, options: &str, config: &str, reload: &str, without_servers: u16) {
    let node = NodeProcess::start(&[]);
    let dir = tempdir().unwrap();
    let port = free_port();
    let words = format!("{program} --output web.conf");
    ends_with(0, export(node.port, &dir, &words, None));
    fs::write(dir.path().join("main.conf"), config.replace("ADDRESS", &format!("127.0.0.1:{port}"))).unwrap();
    let running = ChildProcessGroup::spawn(Command::new(program).args(options.split(' ')).current_dir(&dir));
    wait_until("an error response", || try_get(port, "/").is_ok_and(|it| it.status == without_servers));
    fs::write(dir.path().join("pid"), running.0.id().to_string()).unwrap();
    let _watch =
        ChildProcessGroup::spawn(export(node.port, &dir, &words, Some(reload)).args(["--follow", "--interval", "0.1"]));
    for (name, server) in &["a", "b"].map(|name| (name, server(name))) {
        register(&node, server);
        wait_until(name, || try_get(port, "/").is_ok_and(|it| it.text() == *name));
    }
}

#[test]
#[ignore = "needs nginx: .ci/run other-programs"]
fn nginx_serves_what_the_registry_lists() {
    let config = "daemon off; pid nginx.pid; error_log stderr; events {}
        http {
            access_log off;
            client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
            include web.conf;
            server { listen ADDRESS; location / { proxy_pass http://web; } }
        }";
    follows_the_registry("nginx", "-p . -c main.conf -e stderr", config, "kill -HUP $(cat pid)", 502);
}

#[test]
#[ignore = "needs haproxy: .ci/run other-programs"]
fn haproxy_serves_what_the_registry_lists() {
    let config = "global\n maxconn 100\ndefaults\n mode http\n timeout connect 20s\n timeout client 20s\n \
        timeout server 20s\nfrontend front\n bind ADDRESS\n default_backend web\n";
    let reload = "old=$(cat pid); haproxy -f main.conf -f web.conf -sf $old & echo $! > pid";
    follows_the_registry("haproxy", "-f main.conf -f web.conf", config, reload, 503);
}
