//! Starts, finds and replaces the supervisor's process, and builds the commands that run this program in the background.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_lab::LabResult;
use mutirao_lab::home::{LabHome, POLL_INTERVAL, open_append};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::machine::MachineConfig;
use crate::{CliHooks, SUPERVISOR, supervised, variables};

/// The command line of a supervisor.
pub(crate) fn command_line(home: &LabHome, machine: &MachineConfig) -> [String; 3] {
    [machine.program.display().to_string(), "up".to_owned(), format!("--supervise={}", home.0.display())]
}

/// Spawns a supervisor that is detached from this process and its terminal.
pub(crate) fn detach(home: &LabHome, machine: &MachineConfig, cli: CliHooks) -> LabResult<()> {
    let mut command = background_command(home, machine, cli, true)?;
    // CREATE_NEW_PROCESS_GROUP and CREATE_NO_WINDOW.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::creation_flags(&mut command, 0x0800_0200);
    let mut child = command.args(&command_line(home, machine)[1..]).spawn()?;
    thread::spawn(move || child.wait());
    Ok(())
}

/// Lists this machine's processes, including their command lines. Returns `None` on an unsupported system.
pub(crate) fn processes() -> Option<System> {
    let mut system = System::new().ok()?;
    let wanted = ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, wanted);
    Some(system)
}

/// Kills a background supervisor so that one from another executable can take over. A graceful stop would stop its
/// nodes too.
pub(crate) fn kill_supervisor(home: &LabHome, machine: &MachineConfig) {
    let [_, arguments @ ..] = command_line(home, machine).map(std::ffi::OsString::from);
    for (id, process) in processes().iter().flat_map(System::processes) {
        if process.cmd().ends_with(&arguments) && shares_directory(home, id.as_u32()) && process.kill() {
            wait_until_running(home, false);
        }
    }
}

/// Whether the lab directory's path refers to the same directory for `process`. In a container, it may not.
#[cfg(target_os = "linux")]
fn shares_directory(home: &LabHome, process: u32) -> bool {
    use std::os::unix::fs::MetadataExt;

    let seen_by = |process: &str| {
        std::fs::metadata(format!("/proc/{process}/root{}", home.0.display())).map(|dir| (dir.dev(), dir.ino())).ok()
    };
    seen_by(&process.to_string()) == seen_by("self")
}

#[cfg(not(target_os = "linux"))]
fn shares_directory(_home: &LabHome, _process: u32) -> bool {
    true
}

/// Waits up to ten seconds for the supervisor to start or, if `should_run` is false, to stop. Returns false on timeout.
pub(crate) fn wait_until_running(home: &LabHome, should_run: bool) -> bool {
    let deadline = Instant::now() + Duration::from_secs(10);
    while home.is_running(SUPERVISOR) != should_run && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL / 4);
    }
    home.is_running(SUPERVISOR) == should_run
}

/// The path of the executable to launch. On Linux, this falls back to the running executable if the file has been
/// deleted.
fn executable(home: &LabHome, machine: &MachineConfig) -> PathBuf {
    let running = Path::new("/proc/self/exe");
    if machine.program.exists() || !running.exists() {
        return machine.program.clone();
    }
    // Launch through a symlink so that the process gets the right name, which `mutirao loan pause` uses to find
    // workers.
    let link = home.path("mutirao");
    #[cfg(unix)]
    let _: std::io::Result<()> = std::os::unix::fs::symlink(running, &link);
    if link.exists() { link } else { running.to_owned() }
}

/// Builds a command that runs this program with its output going to the log. Environment variables that set options are
/// removed, so it behaves the same after a reboot.
pub(crate) fn background_command(
    home: &LabHome,
    machine: &MachineConfig,
    cli: CliHooks,
    inherits_variables: bool,
) -> LabResult<Command> {
    let mut command = Command::new(executable(home, machine));
    variables::apply(&mut command, machine, inherits_variables);
    for variable in (cli.option_variables)() {
        command.env_remove(variable);
    }
    let log = open_append(&home.path("log"))?;
    command.env_remove(supervised::SUPERVISED_VARIABLE);
    command.current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}
