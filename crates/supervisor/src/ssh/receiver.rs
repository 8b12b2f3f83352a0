//! The host's side of `mutirao invite --ssh`. It runs from a temporary copy, installs itself, and then runs `join` or
//! `up` with the installed executable.
//!
//! Every check comes before the first change. A member keeps its role, its options and the path of its executable, and
//! one that is down stays down. The only option that can be set from afar is `--confine`, and it cannot be unset.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use mutirao_auth::{fingerprint, nonce};
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::contacts::{MachineInfo, VERSION};
use mutirao_lab::home::LabHome;
use mutirao_lab::invitation::Invitation;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{CredentialError, LabResult, renewal};
use mutirao_process::sandbox::SandboxSupport;

use super::executable::{self, Installed};
use super::{HostOutcome, HostReport, REPLY_MARK, Reply, Request, own_executable};
use crate::machine::MachineConfig;
use crate::{CliHooks, variables};

/// Where a new machine gets the executable, below the home directory. `bootstrap.sh` knows this path too.
const DEFAULT_PATH: &str = ".local/bin/mutirao";

/// Serves the inviting side on standard input and output. Fails only if it cannot send the result.
pub fn receive(cli: CliHooks) -> LabResult<()> {
    let result = match prepare() {
        Ok(host) => host.finish(cli),
        Err(error) => Err(format!("{error}. Nothing was changed").into()),
    };
    send(&result.map_or_else(|error| Reply::Failed(error.to_string()), Reply::Done))
}

fn send(reply: &Reply) -> LabResult<()> {
    Ok(writeln!(io::stdout(), "\n{REPLY_MARK}{}", serde_json::to_string(reply)?)?)
}

fn ask(reply: &Reply) -> LabResult<String> {
    send(reply)?;
    Ok(io::stdin().lines().next().ok_or("the connection was lost")??)
}

/// A host that has the executable which it is going to use.
struct PreparedHost {
    home: LabHome,
    machine: MachineConfig,
    program: PathBuf,
    /// What was at `program` before.
    found: Installed,
    /// `None` for a member.
    invitation: Option<String>,
    confines: bool,
}

/// Checks this machine, and installs the executable. After an error, nothing has changed.
fn prepare() -> LabResult<PreparedHost> {
    let request: Request = serde_json::from_str(&ask(&Reply::NeedsRequest)?)?;
    let new = own_executable()?;
    if fingerprint(&new) != request.digest {
        Err("the executable was damaged in transit; try again")?;
    }
    let home = LabHome::find()?;
    let machine: MachineConfig = home.load()?;
    if machine.exists() && home.load::<MemberProfile>()?.fingerprint != request.lab {
        Err(format!(
            "this machine is a {} of another lab; to move it, first type `mutirao down --leave` there",
            machine.role.as_str()
        ))?;
    }
    let program = program_path(&machine)?;
    // A worker may be newer than the file, if that was removed or replaced.
    let running = MachineInfo::current(&home).version;
    let found = if home.is_running("worker") && executable::is_newer(&running, VERSION) {
        Installed::Newer(running)
    } else {
        executable::inspect(&program, &new)?
    };
    let is_member = is_member(&home, &machine, &request)?;
    if request.confines {
        check_sandbox(&home, if is_member { Some(machine.role) } else { request.role })?;
        if let Installed::Newer(version) = &found
            && is_member
            && !machine.uses_sandbox()
        {
            Err(format!("--confine: this machine has the newer version {version}; type `mutirao up --confine` there"))?;
        }
    }
    let invitation = if is_member { None } else { Some(ask(&Reply::NeedsInvitation)?) };
    if let Some(invitation) = &invitation {
        check_master(&request.lab, invitation.trim().parse::<Invitation>()?.addresses())?;
    }
    if found == Installed::Replaceable {
        executable::install(&home, &program, &new)?;
    }
    Ok(PreparedHost { home, machine, program, found, invitation, confines: request.confines })
}

/// Checks that this machine can enforce `--confine`. Without a `role`, it becomes a worker.
fn check_sandbox(home: &LabHome, role: Option<MemberRole>) -> LabResult<()> {
    if let Some(role) = role.filter(|role| *role < MemberRole::Worker) {
        Err(format!("--confine has no effect on a {}, which runs no jobs", role.as_str()))?;
    }
    if let Some(why) = SandboxSupport::probe(std::slice::from_ref(&home.0)).unavailable_reason() {
        Err(format!("--confine: this machine cannot sandbox commands: {why}"))?;
    }
    Ok(())
}

/// The executable that the machine uses, or else the default path. Symbolic links are resolved.
fn program_path(machine: &MachineConfig) -> LabResult<PathBuf> {
    let default = env::home_dir().ok_or("the account has no home directory")?.join(DEFAULT_PATH);
    Ok(fs::canonicalize(&machine.program).or_else(|_| fs::canonicalize(&default)).unwrap_or(default))
}

/// Whether the lab still accepts this machine. Fails if a member cannot reach the lab, or has another role than the
/// requested one.
fn is_member(home: &LabHome, machine: &MachineConfig, request: &Request) -> LabResult<bool> {
    if !machine.exists() {
        return Ok(false);
    }
    match renewal::renew(home, machine.role, &AdmissionRequest::default()) {
        Ok(()) => {}
        Err(CredentialError::Revoked) => return Ok(false),
        // This may be the inviting master itself, while the others are down.
        Err(CredentialError::Unreachable(_)) if machine.role == MemberRole::Master => {
            check_master(&request.lab, request.addresses.clone())?;
        }
        Err(CredentialError::Unreachable(why)) => Err(format!(
            "this machine cannot reach the master: {why}; if its address changed, type `mutirao up --master \
             HOST:PORT` there"
        ))?,
        Err(error) => Err(error)?,
    }
    if let Some(role) = request.role.filter(|role| *role != machine.role) {
        Err(format!(
            "this machine is already a {}; to make it a {}, first type `mutirao down --leave` there",
            machine.role.as_str(),
            role.as_str()
        ))?;
    }
    Ok(true)
}

/// Checks that the inviting master can be reached at one of `addresses`. It proves that it belongs to the `lab` with
/// this fingerprint and refuses the unknown key, and neither side stores anything.
fn check_master(lab: &str, addresses: Vec<String>) -> LabResult<()> {
    let mut profile = MemberProfile { fingerprint: lab.to_owned(), key: nonce(), ..MemberProfile::default() };
    profile.masters.insert(String::new(), addresses);
    if let Err(CredentialError::Unreachable(why)) = profile.request(None, &AdmissionRequest::default()) {
        Err(format!(
            "this machine cannot reach the master: {why}; check the firewall, or give the master another address \
             with `mutirao up --advertise HOST:PORT`"
        ))?;
    }
    Ok(())
}

impl PreparedHost {
    fn finish(self, cli: CliHooks) -> LabResult<HostReport> {
        let is_newer = matches!(self.found, Installed::Newer(_));
        let is_current = self.found == Installed::Current && (self.machine.runs(&self.program) || !self.machine.is_up);
        let outcome = match self.invitation {
            Some(_) => HostOutcome::Joined,
            None if is_newer => HostOutcome::Newer,
            None if is_current => HostOutcome::Unchanged,
            None => HostOutcome::Upgraded,
        };
        let notes = match &self.invitation {
            Some(invitation) => run(self.join_command()?, invitation),
            None if is_newer => Ok(Vec::new()),
            // Also if nothing has changed, because this starts nodes that did not come back after a reboot.
            None if self.machine.is_up => run(self.up_command(cli), ""),
            None => self.leave_down(),
        };
        let program = self.program.display().to_string();
        let mut notes = notes.map_err(|error| format!("{program} is installed, but failed: {error}"))?;
        let machine: MachineConfig = self.home.load()?;
        if machine.uses_sandbox() {
            notes.push("Every job's command runs in a sandbox (--confine).".to_owned());
        }
        let version = if let Installed::Newer(version) = self.found { version } else { VERSION.to_owned() };
        Ok(HostReport { outcome, name: machine.name, role: machine.role, version, program, notes })
    }

    /// Stores `--confine` for the next start of a member that is down, and returns its note.
    fn leave_down(&self) -> LabResult<Vec<String>> {
        if self.confines {
            let _lock = self.home.wait_for_lock("command")?;
            let mut machine: MachineConfig = self.home.load()?;
            machine.worker.insert("confine".to_owned(), vec!["true".to_owned()]);
            self.home.save(&machine)?;
        }
        Ok(vec!["It is down, and stays down until you type `mutirao up` there.".to_owned()])
    }

    fn join_command(&self) -> LabResult<Command> {
        let mut command = Command::new(&self.program);
        command.args(["join", "-", "--brief"]).args(self.confines.then_some("--confine"));
        // Jobs get this PATH. Usually only a login shell adds `~/.local/bin` to it, and SSH commands have none.
        let mut dirs = Vec::from_iter(env::var_os("PATH").iter().flat_map(env::split_paths));
        let own_dir = self.program.parent().unwrap_or(Path::new("/"));
        if !dirs.iter().any(|dir| dir == own_dir) {
            dirs.insert(0, own_dir.to_owned());
        }
        command.env("PATH", env::join_paths(dirs)?);
        Ok(command)
    }

    /// An `up` that sees the machine's stored variables, and takes no option from those of the SSH session.
    fn up_command(&self, cli: CliHooks) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["up", "--brief"]).args(self.confines.then_some("--confine"));
        let mut machine = self.machine.clone();
        variables::capture_account(&mut machine);
        variables::apply(&mut command, &machine, true);
        for variable in (cli.option_variables)() {
            command.env_remove(variable);
        }
        command
    }
}

/// Runs a command with this input, and returns the lines that it printed.
fn run(mut command: Command, input: &str) -> LabResult<Vec<String>> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // If the command has exited without reading, its own error says more.
    let _: io::Result<()> = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
    let output = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if !output.status.success() {
        Err(format!("{} ({})", text.trim().trim_start_matches("error: "), output.status))?;
    }
    Ok(text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect())
}
