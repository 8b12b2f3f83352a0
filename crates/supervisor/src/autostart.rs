//! Starts the supervisor so that it survives logouts and reboots, as far as the system allows for an unprivileged user.
//!
//! A systemd user unit is preferred, but only if the account may linger, because systemd otherwise stops it at the last
//! logout. The fallback is a detached process plus a line in the user's crontab. It is not an error if the system
//! refuses either.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs};

use mutirao_lab::LabResult;
use mutirao_lab::home::LabHome;
use mutirao_wire::shell::shell_word;

use crate::machine::MachineConfig;
use crate::{CliHooks, SUPERVISOR, launch};

/// Runs a system program. Returns its standard output, or its standard error if it fails.
fn run_program(args: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
    let mut command = Command::new(args[0]);
    command.args(&args[1..]).env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let run = command.spawn().and_then(|mut child| {
        child.stdin.take().expect("it is piped").write_all(input)?;
        child.wait_with_output()
    });
    let output = run.map_err(|error| error.to_string())?;
    if output.status.success() { Ok(output.stdout) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

fn systemctl(args: &[&str]) -> bool {
    run_program(&[&["systemctl", "--user"], args].concat(), b"").is_ok()
}

fn loginctl_flag(args: &[&str]) -> bool {
    run_program(&[&["loginctl"], args].concat(), b"").is_ok_and(|text| text.trim_ascii().ends_with(b"yes"))
}

/// The systemd unit name, which also tags the crontab entry. It includes a hash of the path, because an account can
/// have several lab directories.
fn unit_name(home: &LabHome) -> String {
    format!("mutirao-{:08x}.service", crc32fast::hash(home.0.as_os_str().as_encoded_bytes()))
}

fn unit_path(home: &LabHome) -> Option<PathBuf> {
    let chosen = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|dir| dir.has_root());
    Some(chosen.or(Some(env::home_dir()?.join(".config")))?.join("systemd/user").join(unit_name(home)))
}

/// A shell script that waits for the executable and the lab directory to exist, then runs the supervisor. They may be
/// mounted after cron starts.
const WAIT_FOR_MOUNT_SCRIPT: &str = r#"until [ -x "$0" ] && [ -d "${2#*=}" ]; do sleep 5; done; exec "$0" "$@""#;

/// Starts a supervisor unless one is running. Returns a message that says whether it survives logouts and reboots.
pub(crate) fn start(home: &LabHome, machine: &MachineConfig, cli: CliHooks) -> LabResult<String> {
    let survives = install_and_start(home, machine, cli)?;
    if mutirao_os::needs_ticket(&home.0) || mutirao_os::needs_ticket(&machine.program) {
        return Ok(
            "It survives crashes, but loses access to its files when your Kerberos ticket or AFS token ends, as at \
             logout. To avoid that, keep the program and XDG_STATE_HOME on a local disk."
                .to_owned(),
        );
    }
    Ok(survives)
}

fn install_and_start(home: &LabHome, machine: &MachineConfig, cli: CliHooks) -> LabResult<String> {
    let name = unit_name(home);
    let args = ["/bin/sh", "-c", WAIT_FOR_MOUNT_SCRIPT]
        .map(str::to_owned)
        .into_iter()
        .chain(launch::command_line(home, machine));
    let command = Vec::from_iter(args.map(|word| shell_word(&word))).join(" ").replace('%', r"\%");
    let install_cron = || set_crontab(home, Some(&command)) && is_cron_enabled();
    let start_unit = || systemctl(&["start", &name]) && launch::wait_until_running(home, true);
    if machine.wants_autostart() && install_unit(home, machine).is_some() {
        if home.is_running(SUPERVISOR) || start_unit() {
            let mut condition = "";
            // systemd scans for units only once, and misses a unit file on a network disk that is not mounted yet. In
            // that case, also install a cron entry as a fallback.
            if !unit_path(home).is_some_and(|path| mutirao_os::is_on_network(&path)) {
                set_crontab(home, None);
            } else if !install_cron() {
                condition = " if your home directory is mounted in time";
            }
            return Ok(format!("It survives crashes, logout and reboots{condition} (systemd's user unit {name})."));
        }
        systemctl(&["stop", &name]);
        remove(home);
    } else if !machine.wants_autostart() {
        remove(home);
    }
    if !home.is_running(SUPERVISOR) {
        launch::detach(home, machine, cli)?;
    }
    let has_cron = machine.wants_autostart() && install_cron();
    let ends_at_logout = cfg!(windows) || loginctl_flag(&["show-session", "--property=KillUserProcesses"]);
    Ok(match (has_cron, ends_at_logout) {
        (true, false) => "It survives crashes, logout and reboots (a line in your crontab).",
        (true, true) => "It survives crashes and reboots (a line in your crontab), but this system stops it at logout.",
        (false, false) => "It survives crashes and logout, but not a reboot. After a reboot, run `mutirao up`.",
        (false, true) => "It survives crashes, but neither logout nor a reboot. After either, run `mutirao up`.",
    }
    .to_owned())
}

/// Whether the system starts cron. `crontab` accepts a table even if cron never runs.
fn is_cron_enabled() -> bool {
    const NAMES: [&str; 4] = ["cron", "crond", "cronie", "fcron"];
    let state = |name| Command::new("systemctl").args(["is-enabled", name]).output().map(|output| output.stdout);
    let states = NAMES.map(|name| state(name).unwrap_or_default());
    let any_is = |word: &str| states.iter().any(|state| state.trim_ascii() == word.as_bytes());
    let is_cron = |process: &sysinfo::Process| NAMES.iter().any(|name| process.name() == *name);
    let runs = || launch::processes().is_some_and(|system| system.processes().values().any(is_cron));
    // macOS starts cron whenever a crontab exists.
    cfg!(target_os = "macos") || any_is("enabled") || !any_is("disabled") && !any_is("masked") && runs()
}

/// Quotes a command line for systemd, which expands variables in the arguments but not in the program path.
fn unit_command([program, arguments @ ..]: [String; 3]) -> String {
    let escaped = |word: String| word.replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    let args = [program].into_iter().chain(arguments.map(|word| word.replace('$', "$$")));
    Vec::from_iter(args.map(|word| format!("\"{}\"", escaped(word)))).join(" ")
}

pub(crate) fn install_unit(home: &LabHome, machine: &MachineConfig) -> Option<()> {
    let lingers = || loginctl_flag(&["show-user", &machine.user, "--property=Linger"]);
    let may_linger = || run_program(&["loginctl", "--no-ask-password", "enable-linger"], b"").is_ok();
    (systemctl(&["show-environment"]) && (lingers() || may_linger())).then_some(())?;
    let command = unit_command(launch::command_line(home, machine));
    // Restrict the unit to this host, because every machine that shares the home directory sees it.
    let host = if mutirao_os::is_on_network(&home.0) {
        sysinfo::System::host_name().unwrap_or_default()
    } else {
        String::new()
    };
    let unit = format!(
        "# Written by `node up`; `node down` removes it.\n\
         [Unit]\nDescription=mutirão\nConditionHost={host}\nStartLimitIntervalSec=0\n\n\
         [Service]\nExecStart={command}\nRestart=on-failure\nRestartSec=1\n\
         # The supervisor stops the nodes itself. If it crashes, they and their jobs go on.\n\
         KillMode=process\nOOMPolicy=continue\n\n\
         [Install]\nWantedBy=default.target\n"
    );
    let path = unit_path(home)?;
    fs::create_dir_all(path.parent()?).and_then(|()| fs::write(&path, unit)).ok()?;
    systemctl(&["enable", &unit_name(home)]).then_some(())
}

/// Adds, replaces or removes the crontab entry for this lab directory. Returns whether it succeeded.
fn set_crontab(home: &LabHome, command: Option<&str>) -> bool {
    let before = match run_program(&["crontab", "-l"], b"") {
        Ok(table) => table,
        Err(error) if error.contains("no crontab") => Vec::new(),
        // Never overwrite a crontab that could not be read.
        Err(_) => return false,
    };
    let mark = format!("# {}\n", unit_name(home));
    let others = before.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.ends_with(mark.as_bytes()));
    let own = command.map(|command| format!("@reboot {command} >/dev/null 2>&1 {mark}")).unwrap_or_default();
    let after: Vec<u8> = own.bytes().chain(others.flatten().copied()).collect();
    after == before || run_program(&["crontab", "-"], &after).is_ok()
}

/// Removes the autostart set up by [`start`]. Lingering stays enabled, because other units may need it.
pub(crate) fn remove(home: &LabHome) {
    if let Some(path) = unit_path(home).filter(|path| path.exists()) {
        systemctl(&["disable", &unit_name(home)]);
        // A leftover unit is harmless: after `mutirao down`, the supervisor that it starts exits immediately.
        let _: std::io::Result<()> = fs::remove_file(path);
    }
    set_crontab(home, None);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dollar_is_doubled_only_in_the_arguments_of_a_unit() {
        assert_eq!(unit_command(["/a$b/5%", "up", "/c$d"].map(str::to_owned)), r#""/a$b/5%%" "up" "/c$$d""#);
    }
}
