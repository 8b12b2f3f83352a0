//! Starts, finds and replaces the supervisor's process, and builds the commands that run this program in the background.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL, append};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::machine::Machine;
use crate::{Cli, SUPERVISOR, supervised, variables};

/// The command line of a supervisor.
pub(crate) fn words(home: &Home, machine: &Machine) -> [String; 3] {
    [machine.program.display().to_string(), "up".to_owned(), format!("--supervise={}", home.0.display())]
}

/// Starts a supervisor that does not depend on this process or its terminal.
pub(crate) fn detach(home: &Home, machine: &Machine, cli: Cli) -> Outcome<()> {
    let mut command = program(home, machine, cli, true)?;
    // CREATE_NEW_PROCESS_GROUP and CREATE_NO_WINDOW.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::creation_flags(&mut command, 0x0800_0200);
    let mut child = command.args(&words(home, machine)[1..]).spawn()?;
    thread::spawn(move || child.wait());
    Ok(())
}

/// The processes of this machine, with their command lines.
pub(crate) fn processes() -> System {
    let mut system = System::new();
    let wanted = ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, wanted);
    system
}

/// Ends a supervisor in the background, so that one of another program can take over. It is killed, because any
/// request to stop would stop its nodes too.
pub fn dismiss(home: &Home, machine: &Machine) {
    let [_, arguments @ ..] = words(home, machine).map(std::ffi::OsString::from);
    for (id, process) in processes().processes() {
        if process.cmd().ends_with(&arguments) && shares_directory(home, id.as_u32()) && process.kill() {
            wait_until_running(home, false);
        }
    }
}

/// Whether a process sees the same directory under this path. One in a container may not.
#[cfg(target_os = "linux")]
fn shares_directory(home: &Home, process: u32) -> bool {
    use std::os::unix::fs::MetadataExt;

    let seen_by = |process: &str| {
        std::fs::metadata(format!("/proc/{process}/root{}", home.0.display())).map(|dir| (dir.dev(), dir.ino())).ok()
    };
    seen_by(&process.to_string()) == seen_by("self")
}

#[cfg(not(target_os = "linux"))]
fn shares_directory(_home: &Home, _process: u32) -> bool {
    true
}

/// Waits up to ten seconds until a supervisor runs, or until none does. Returns whether that has happened.
pub(crate) fn wait_until_running(home: &Home, runs: bool) -> bool {
    let end = Instant::now() + Duration::from_secs(10);
    while home.is_running(SUPERVISOR) != runs && Instant::now() < end {
        thread::sleep(POLL / 4);
    }
    home.is_running(SUPERVISOR) == runs
}

/// The file to start. Linux can start the program of this process even after it was deleted.
fn executable(home: &Home, machine: &Machine) -> PathBuf {
    let running = Path::new("/proc/self/exe");
    if machine.program.exists() || !running.exists() {
        return machine.program.clone();
    }
    // A process is named after the link, and `node loan pause` finds workers by their name.
    let link = home.path("mutirao");
    #[cfg(unix)]
    let _: std::io::Result<()> = std::os::unix::fs::symlink(running, &link);
    if link.exists() { link } else { running.to_owned() }
}

/// This program, writing to the log. It gets no option from a variable, so it is the same after a reboot.
pub(crate) fn program(home: &Home, machine: &Machine, cli: Cli, inherits_variables: bool) -> Outcome<Command> {
    let mut command = Command::new(executable(home, machine));
    variables::give(&mut command, machine, inherits_variables);
    for variable in (cli.option_variables)() {
        command.env_remove(variable);
    }
    let log = append(&home.path("log"))?;
    command.env_remove(supervised::VARIABLE);
    command.current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}
