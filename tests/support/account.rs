//! A temporary user account (a home directory) in which tests run `mutirao up`. Its nodes are stopped when it is
//! dropped.
//!
//! Stubs replace the system's `systemctl` and `crontab`, so that no test installs anything that starts at boot.
#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::process::{PROGRAM, TestProcess, with_default_signals};
use super::wait::{GUEST_DEADLINE, wait_ok, wait_within};

/// How long a shell script may take. Scripts often contain several commands, each of which starts or stops nodes.
pub(crate) const SCRIPT_DEADLINE: Duration = Duration::from_secs(90);

const STUBS: [(&str, &str); 3] = [
    ("systemctl", r#"[ "$*" = "is-enabled cron" ] && echo enabled"#),
    ("loginctl", "exit 1"),
    ("crontab", r#"if [ "$1" = -l ]; then cat ~/crontab; else cat > ~/crontab; fi"#),
];

pub(crate) struct Account {
    home: tempfile::TempDir,
    /// The command that starts the account's shell.
    shell: Vec<String>,
}

impl Account {
    pub(crate) fn new() -> Account {
        let account = Account { home: tempfile::tempdir().unwrap(), shell: vec!["sh".to_owned()] };
        fs::create_dir(account.path("bin")).unwrap();
        symlink(PROGRAM, account.path("bin/node")).unwrap();
        for (name, script) in STUBS {
            let path = account.path("bin").join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        account
    }

    /// Creates an unprivileged account with the given user id and host name. Requires root.
    pub(crate) fn unprivileged(host: &str, id: u32) -> Account {
        let mut account = Account::new();
        let program = env!("CARGO_BIN_EXE_mutirao");
        account.ok(&format!("cp --remove-destination '{PROGRAM}' '{program}' bin; chmod 700 .; chown -R {id}:{id} ."));
        let enter = format!("hostname {host}; exec setpriv --reuid {id} --regid {id} --clear-groups sh \"$@\"");
        account.shell = ["unshare", "--uts", "sh", "-ec", &enter, "sh"].map(str::to_owned).into();
        account
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Builds a command that runs a script in the account's shell.
    pub(crate) fn shell(&self, lines: &str) -> Command {
        let mut shell = with_default_signals("env");
        shell.args(["-i", "USER=owner", &format!("HOME={}", self.home.path().display())]);
        shell.arg(format!("PATH={}:/usr/bin:/bin", self.path("bin").display()));
        let (variable, value) = super::process::IGNORE_LOAD;
        shell.arg(format!("{variable}={value}"));
        shell.args(&self.shell).args(["-ec", lines]).current_dir(&self.home);
        shell
    }

    /// Runs a shell script. Returns its standard output or, if it fails, both output streams as the error.
    fn run(&self, lines: &str) -> Result<String, String> {
        self.run_within(SCRIPT_DEADLINE, lines)
    }

    fn run_within(&self, deadline: Duration, lines: &str) -> Result<String, String> {
        let mut shell = TestProcess::spawn(&mut self.shell(&format!("exec >.out 2>.err\n{lines}")));
        let status = wait_within(deadline, lines, || shell.ended());
        let [out, err] = [".out", ".err"].map(|name| fs::read_to_string(self.path(name)).unwrap());
        if status.success() { Ok(out.trim().to_owned()) } else { Err(out + &err) }
    }

    #[track_caller]
    pub(crate) fn ok(&self, lines: &str) -> String {
        self.run(lines).unwrap_or_else(|output| panic!("{lines}: {output}"))
    }

    /// Like [`Account::ok`], with a longer deadline for scripts that wait for a guest job.
    #[track_caller]
    pub(crate) fn ok_as_guest(&self, lines: &str) -> String {
        self.run_within(GUEST_DEADLINE, lines).unwrap_or_else(|output| panic!("{lines}: {output}"))
    }

    #[track_caller]
    pub(crate) fn fails(&self, lines: &str, cause: &str) {
        let output = self.run(lines).expect_err(lines);
        assert!(output.contains(cause), "{lines}: {output}");
    }

    /// Reruns a script until it succeeds.
    pub(crate) fn until(&self, lines: &str) {
        wait_ok(lines, || self.run(lines).map(drop));
    }

    /// Returns the join command printed by `mutirao invite`.
    pub(crate) fn invite(&self, options: &str) -> String {
        self.ok(&format!("node invite {options}")).replacen("mutirao ", "node ", 1)
    }

    /// The process id of the account's `master`, `worker` or `up` (the supervisor).
    pub(crate) fn process(&self, command: &str) -> Option<String> {
        let is_it = |id: &String| {
            let line = fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default();
            line.split('\0').nth(1) == Some(command)
                && !line.contains("--stand-by")
                && line.contains(self.home.path().to_str().unwrap())
        };
        fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().into_string().ok()).find(is_it)
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.run("cat .local/state/mutirao/lab/log").unwrap_or_default());
        }
        // Ignore errors, because nodes also stop when their directory is deleted.
        let _ = self.run("node down");
    }
}
