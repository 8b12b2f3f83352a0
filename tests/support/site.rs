//! Commands that run in a directory with a secret and certificates.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::ports::free_port;
use super::process::{PROGRAM, Process, command, succeeds};
use super::timeouts::with_long_timeout;
use super::{NodeProcess, wait_for, wait_until};

/// A directory in which commands run. It has the file `secret`, and the directory `certs`.
pub(crate) struct Site(tempfile::TempDir);

impl Site {
    pub(crate) fn new() -> Site {
        let site = Site(tempfile::tempdir().unwrap());
        site.ok("secret secret");
        site.ok("cert");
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

    /// Lines for the shell, which ends at the first failure. `node` is the program under test, and `$SITE` this directory.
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

    /// Runs a command that must end with this code and say this. Returns all that it says.
    pub(crate) fn fails(&self, line: &str, code: i32, expected: &str) -> String {
        let mut process = self.spawn(line);
        assert_eq!(process.wait().0.code(), Some(code), "{line}");
        says(&process, expected);
        process.stderr.text()
    }

    pub(crate) fn spawn(&self, line: &str) -> Process {
        Process::spawn(&mut self.command(line))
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
        let token = self.ok(&format!("token --secret-file secret {options}"));
        fs::write(self.path(name), &token).unwrap();
        token.trim().to_owned()
    }
}

pub(crate) fn says(process: &Process, text: &str) {
    wait_until(text, || process.stderr.text().contains(text));
}
