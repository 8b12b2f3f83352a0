//! `mutirao invite --ssh`: installs this executable on other machines through the user's `ssh`, and makes each join the
//! lab or, if it is a member, switch to that executable.
//!
//! ```text
//!   connection     the `ssh` process;  bootstrap.sh: receives the executable on the host, and runs it
//!   receiver       what that copy does on the host;  executable: whether and how an installed one is replaced
//! ```
//!
//! A host gets one connection, so that a password is asked for once. The host sends [`Reply`]s, and everything that it
//! asks for goes to its standard input, so nothing secret is on a command line. Both ends are the same executable, so
//! these messages need not stay compatible.
//!
//! The executable is sent first, and that copy inspects the host. So the host needs only `sh`, and no rule is written a
//! second time in shell. Hosts are handled one at a time, so that password prompts never mix, two masters never restart
//! together, and hosts that share a home directory find the work done.

mod connection;
mod executable;
mod receiver;

use std::process::Command;
use std::sync::Arc;
use std::{env, fs};

use crossbeam_channel::Receiver;
use mutirao_auth::fingerprint;
use mutirao_cli_support::interrupts::{interrupts, is_hangup_ignored};
use mutirao_lab::LabResult;
use mutirao_lab::home::LabHome;
use mutirao_lab::invitation::Invitation;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::MemberRole;
use mutirao_wire::InvalidInput;
use mutirao_wire::shell::quoted;
use mutirao_wire::text::{abridge, is_unsafe_char};
use serde::{Deserialize, Serialize};

use self::connection::{SshConnection, SshOutput};
pub use self::receiver::receive;
use crate::machine::MachineConfig;

/// Begins a line that holds a [`Reply`] as JSON. Shells' startup files may print other lines.
const REPLY_MARK: &str = "mutirao-ssh: ";

/// What the receiver must know before it decides anything.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The fingerprint of the lab's CA.
    lab: String,
    /// The addresses of the inviting master.
    addresses: Vec<String>,
    /// The role that the user asked for. With `None`, a member keeps its role and a new machine becomes a worker.
    role: Option<MemberRole>,
    /// Whether the host must sandbox all commands. With `false`, it keeps its setting.
    confines: bool,
    /// The fingerprint of the executable.
    digest: String,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    /// The script runs. Until `NeedsRequest`, unmarked lines are its errors.
    Connected,
    NeedsExecutable,
    NeedsRequest,
    /// The host is not a member, and is still unchanged.
    NeedsInvitation,
    Done(HostReport),
    /// A message that also says whether anything was changed.
    Failed(String),
}

/// What was done on a host.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum HostOutcome {
    Joined,
    Upgraded,
    /// The member already had this executable.
    Unchanged,
    /// The member has a newer version, and was left alone.
    Newer,
}

/// The result for a host that did not fail. Its texts come from that host, and may contain control characters.
#[derive(Debug, Serialize, Deserialize)]
pub struct HostReport {
    pub outcome: HostOutcome,
    /// The machine's name in the lab.
    pub name: String,
    pub role: MemberRole,
    /// The version and the path of the executable that the host has now.
    pub version: String,
    pub program: String,
    /// What `up` or `join` told the machine's owner, line by line.
    pub notes: Vec<String>,
}

/// Validates a destination for `ssh`, such as `pc-1`, `ana@10.0.0.7` or `ssh://pc-1:2222`.
pub fn parse_host(text: &str) -> Result<String, InvalidInput> {
    if text.is_empty() || text.starts_with('-') || text.contains(|it: char| it.is_whitespace() || is_unsafe_char(it)) {
        return Err("expected [USER@]HOST as for ssh; options for ssh belong in ~/.ssh/config".into());
    }
    Ok(text.to_owned())
}

/// Installs the running executable on hosts, one at a time. Prompts of `ssh` then never mix, and two masters never
/// restart together.
pub struct SshInstaller {
    home: LabHome,
    script: String,
    executable: Arc<[u8]>,
    request: String,
    signals: Receiver<()>,
}

impl SshInstaller {
    /// `home` and `machine` are those of the inviting master, and `role` is the one that the user asked for, if any.
    /// `confines` sets `--confine` on every host. From now on, Ctrl-C only makes [`SshInstaller::install`] fail.
    pub fn new(
        home: &LabHome,
        machine: &MachineConfig,
        role: Option<MemberRole>,
        confines: bool,
    ) -> LabResult<SshInstaller> {
        if cfg!(windows) {
            Err("--ssh does not work on Windows; type `mutirao join` on each machine instead")?;
        }
        let system = Command::new("uname").arg("-sm").output().map_err(|error| format!("cannot run uname: {error}"))?;
        let executable = own_executable()?;
        let digest = fingerprint(&executable);
        let script = format!(
            "mark={} system={} version={} size={} digest={digest}\n{}",
            quoted(REPLY_MARK.as_bytes()),
            quoted(system.stdout.trim_ascii()),
            env!("CARGO_PKG_VERSION"),
            executable.len(),
            include_str!("bootstrap.sh"),
        );
        let lab = home.load::<MemberProfile>()?.fingerprint;
        let addresses = machine.addresses().iter().map(ToString::to_string).collect();
        Ok(SshInstaller {
            home: home.clone(),
            script,
            executable: executable.into(),
            request: serde_json::to_string(&Request { lab, addresses, role, confines, digest })? + "\n",
            signals: interrupts(!is_hangup_ignored())?,
        })
    }

    /// Adds or upgrades one host. `invite` issues an invitation if the host needs one; it is withdrawn before this
    /// returns. `on_message` gets each line that `ssh` writes to standard error, as it arrives.
    ///
    /// The error says whether the host was changed. It is always safe to try again.
    pub fn install(
        &self,
        host: &str,
        invite: &dyn Fn() -> LabResult<Invitation>,
        on_message: &dyn Fn(&str),
    ) -> LabResult<HostReport> {
        let mut connection = SshConnection::open(host, self.signals.clone())?;
        let mut issued = None;
        let mut issue = || Ok(issued.insert(invite()?).to_string());
        let result = self.converse(&mut connection, &mut issue, on_message);
        if let Some(Err(error)) = issued.map(|invitation| invitation.withdraw(&self.home)) {
            on_message(&format!(
                "warning: cannot withdraw its invitation, which stays valid until it expires: {error}"
            ));
        }
        result
    }

    fn converse(
        &self,
        connection: &mut SshConnection,
        invite: &mut dyn FnMut() -> LabResult<String>,
        on_message: &dyn Fn(&str),
    ) -> LabResult<HostReport> {
        connection.send(self.script.as_bytes().into());
        let mut is_connected = false;
        let mut state = "Nothing was changed";
        // The lines that would explain it if the connection ended now.
        let mut causes = Vec::new();
        while let Some(output) = connection.next().map_err(|error| format!("{error}. {state}"))? {
            let line = match output {
                SshOutput::Stderr(line) => {
                    on_message(&line);
                    continue;
                }
                SshOutput::Stdout(line) => line,
            };
            let Some(reply) = line.strip_prefix(REPLY_MARK) else {
                if is_connected && causes.len() < 20 && !causes.contains(&line) {
                    causes.push(line);
                }
                continue;
            };
            match serde_json::from_str(reply)? {
                Reply::Connected => is_connected = true,
                Reply::NeedsExecutable => connection.send(Arc::clone(&self.executable)),
                Reply::NeedsRequest => {
                    causes.clear();
                    state = "The host may have been changed; repeat the command to finish";
                    connection.send(self.request.as_bytes().into());
                }
                Reply::NeedsInvitation => {
                    let invitation = invite().map_err(|error| format!("{error}. Nothing was changed"))?;
                    connection.send(format!("{invitation}\n").as_bytes().into());
                }
                Reply::Done(report) => return Ok(report),
                Reply::Failed(message) => Err(message)?,
            }
        }
        let cause = match connection.last_error() {
            _ if !causes.is_empty() => abridge(&causes.join("; "), 600),
            _ if is_connected => "the connection was lost".to_owned(),
            Some(line) => format!("cannot log in: {}", line.trim_end_matches('.')),
            None => "cannot log in, or the account cannot run `sh`".to_owned(),
        };
        Err(format!("{cause}. {state}"))?
    }
}

/// The bytes of the running executable, on Linux even if its file has been replaced since.
fn own_executable() -> LabResult<Vec<u8>> {
    let path = if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe()? };
    Ok(fs::read(path).map_err(|error| format!("cannot read this executable: {error}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_never_an_option_of_ssh() {
        for host in ["pc-1", "ana@10.0.0.7", "ssh://ana@[fd00::7]:2222"] {
            assert_eq!(parse_host(host).unwrap(), host);
        }
        for host in ["", "-p22", "pc-1 -p 22", "pc-1\r"] {
            assert!(parse_host(host).is_err(), "{host}");
        }
    }
}
