//! A temporary working directory with a cluster secret and TLS certificates, for tests of secured nodes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::ports::free_port;
use super::process::{PROGRAM, TestProcess, command, succeeds};
use super::timeouts::with_long_timeout;
use super::{NodeProcess, wait_for, wait_until};

/// A temporary working directory that contains the file `secret` and the directory `certs`.
pub(crate) struct SecuredDir(tempfile::TempDir);

impl SecuredDir {
    pub(crate) fn new() -> SecuredDir {
        let site = SecuredDir(tempfile::tempdir().unwrap());
        site.ok("admin secret secret");
        site.ok("admin cert");
        site
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = command(line.split_whitespace());
        command.current_dir(self.0.path()).env("XDG_STATE_HOME", self.path("state"));
        command
    }

    /// A command that runs a shell script, stopping at the first failure. `node` is the program under test, and `$SITE`
    /// is this directory.
    pub(crate) fn shell(&self, lines: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("node() {{ \"$0\" \"$@\"; }}\n{lines}"), PROGRAM]).current_dir(self.0.path());
        shell
            .env_clear()
            .envs(std::env::vars_os().filter(|(key, _)| key == "PATH"))
            .envs([super::process::IGNORE_LOAD]);
        shell.env("XDG_STATE_HOME", self.path("state")).env("SITE", self.0.path());
        shell
    }

    pub(crate) fn ok(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    /// Runs a command that must exit with `code` and print `expected` on standard error. Returns its standard error.
    pub(crate) fn fails(&self, line: &str, code: i32, expected: &str) -> String {
        let mut process = self.spawn(line);
        assert_eq!(process.wait().0.code(), Some(code), "{line}");
        wait_for_stderr(&process, expected);
        process.stderr.text()
    }

    pub(crate) fn spawn(&self, line: &str) -> TestProcess {
        TestProcess::spawn(&mut self.command(line))
    }

    pub(crate) fn node(&self, line: &str) -> NodeProcess {
        let words: Vec<&str> = line.split_whitespace().collect();
        let line = with_long_timeout(&words).join(" ");
        wait_for("a free port", || {
            let port = free_port();
            NodeProcess::listening(self.spawn(&format!("{line} --port {port} --ephemeral --interval 0.2")), port)
        })
    }

    /// Writes a new token to the file `name`.
    pub(crate) fn token(&self, name: &str, options: &str) -> String {
        let token = self.ok(&format!("admin token --secret-file secret {options}"));
        fs::write(self.path(name), &token).unwrap();
        token.trim().to_owned()
    }
}

pub(crate) fn wait_for_stderr(process: &TestProcess, text: &str) {
    wait_until(text, || process.stderr.text().contains(text));
}
