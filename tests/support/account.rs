//! The home directory of somebody who types `node up`. Its nodes are stopped when it is dropped.
//!
//! Stand-ins take the place of the system's `systemctl` and `crontab`, so that no test arranges anything for a reboot.
#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::process::{PROGRAM, Process, heedful};
use super::wait::{GUEST_DEADLINE, wait_ok, wait_within};

/// How long lines of the shell may take. They often hold several commands, each of which starts or stops nodes.
const LINES_DEADLINE: Duration = Duration::from_secs(90);

const STAND_INS: [(&str, &str); 3] = [
    ("systemctl", r#"[ "$*" = "is-enabled cron" ] && echo enabled"#),
    ("loginctl", "exit 1"),
    ("crontab", r#"if [ "$1" = -l ]; then cat ~/crontab; else cat > ~/crontab; fi"#),
];

pub(crate) struct Account {
    home: tempfile::TempDir,
    /// The command that runs its shell.
    shell: Vec<String>,
}

impl Account {
    pub(crate) fn new() -> Account {
        let account = Account { home: tempfile::tempdir().unwrap(), shell: vec!["sh".to_owned()] };
        fs::create_dir(account.path("bin")).unwrap();
        symlink(PROGRAM, account.path("bin/node")).unwrap();
        for (name, script) in STAND_INS {
            let path = account.path("bin").join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        account
    }

    /// An ordinary account with this user id, on a machine with this host name. It needs root.
    pub(crate) fn ordinary(host: &str, id: u32) -> Account {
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

    /// Its shell with these lines.
    pub(crate) fn shell(&self, lines: &str) -> Command {
        let mut shell = heedful("env");
        shell.args(["-i", "USER=owner", &format!("HOME={}", self.home.path().display())]);
        shell.arg(format!("PATH={}:/usr/bin:/bin", self.path("bin").display()));
        let (variable, value) = super::process::IGNORE_LOAD;
        shell.arg(format!("{variable}={value}"));
        shell.args(&self.shell).args(["-ec", lines]).current_dir(&self.home);
        shell
    }

    /// Runs lines of the shell. Returns their output, or all that they have said if one fails.
    fn run(&self, lines: &str) -> Result<String, String> {
        self.run_within(LINES_DEADLINE, lines)
    }

    fn run_within(&self, deadline: Duration, lines: &str) -> Result<String, String> {
        let mut shell = Process::spawn(&mut self.shell(&format!("exec >.out 2>.err\n{lines}")));
        let status = wait_within(deadline, lines, || shell.ended());
        let [out, err] = [".out", ".err"].map(|name| fs::read_to_string(self.path(name)).unwrap());
        if status.success() { Ok(out.trim().to_owned()) } else { Err(out + &err) }
    }

    #[track_caller]
    pub(crate) fn ok(&self, lines: &str) -> String {
        self.run(lines).unwrap_or_else(|said| panic!("{lines}: {said}"))
    }

    /// Like [`Account::ok`], for lines that wait for a guest.
    #[track_caller]
    pub(crate) fn ok_as_guest(&self, lines: &str) -> String {
        self.run_within(GUEST_DEADLINE, lines).unwrap_or_else(|said| panic!("{lines}: {said}"))
    }

    #[track_caller]
    pub(crate) fn fails(&self, lines: &str, cause: &str) {
        let said = self.run(lines).expect_err(lines);
        assert!(said.contains(cause), "{lines}: {said}");
    }

    /// Waits until these lines succeed.
    pub(crate) fn until(&self, lines: &str) {
        wait_ok(lines, || self.run(lines).map(drop));
    }

    /// The line that `node invite` prints.
    pub(crate) fn invite(&self, options: &str) -> String {
        self.ok(&format!("node invite {options}")).replacen("mutirao ", "node ", 1)
    }

    /// The id of its `master`, its `worker` or its supervisor, which is `up`.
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
            eprintln!("{}", self.run("tail -n 40 .local/state/mutirao/lab/log").unwrap_or_default());
        }
        // Nodes also stop when their directory is gone.
        let _ = self.run("node down");
    }
}
