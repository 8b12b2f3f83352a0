//! Supplies all commands with the master address and credentials stored by `mutirao up` or `mutirao join`.
//!
//! Options and environment variables take precedence. The credentials are only used for the lab's addresses and with
//! its CA, so no other server can obtain the token.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::OnceLock;

use clap::{Arg, Command};
use mutirao_client::connection::advise_if_unreachable;
use mutirao_lab::home::LabHome;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::renewal::current_profile;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{LabResult, routes};
use mutirao_os::PROGRAM;
use mutirao_supervisor::SUPERVISOR;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_supervisor::slurm::relay;
use mutirao_wire::Address;

use crate::cli::node_args::DEFAULT_NODE;

struct StoredLab {
    home: LabHome,
    machine: MachineConfig,
    /// The default for `--to`. `None` while the machine is down, because the user may then mean a manually started
    /// master.
    to: Option<String>,
    /// Whether the lab directory belongs to another machine that shares this home directory.
    is_from_other_host: bool,
}

static LAB: OnceLock<StoredLab> = OnceLock::new();

/// Loads this account's stored lab, if it has one. Call it before the other functions in this module.
pub(crate) fn load() {
    let read = |home: LabHome| -> LabResult<()> {
        let machine: MachineConfig = home.load()?;
        let runs = machine.role != MemberRole::Master || home.is_running(SUPERVISOR) || home.is_running("master");
        let mut masters = machine.masters(&home)?;
        masters.retain(|_| machine.is_up && runs);
        if masters.is_empty() && machine.exists() {
            let advice = format!("this machine's lab is down, so the default port was tried; `{PROGRAM} up` starts it");
            advise_if_unreachable(vec![DEFAULT_NODE.to_owned()], advice);
        } else if machine.role != MemberRole::Master {
            let advice =
                format!("the lab's master may be down; if it has a new address, run `{PROGRAM} up --master HOST:PORT`");
            advise_if_unreachable(masters.clone(), advice);
        }
        let to = (!masters.is_empty()).then(|| masters.join(","));
        LAB.get_or_init(|| StoredLab { home, machine, to, is_from_other_host: false });
        Ok(())
    };
    let Ok(home) = LabHome::find() else { return };
    let outcome = if home.path("machine.json").exists() { read(home) } else { load_from_other_host(&home) };
    if let Err(error) = outcome {
        eprintln!("warning: ignoring the lab of this machine: {error}");
    }
}

/// On a machine without its own lab, such as another login node, uses the lab of a host that shares its home directory.
fn load_from_other_host(own: &LabHome) -> LabResult<()> {
    let read = |home: LabHome| {
        Some((home.load::<MachineConfig>().ok()?, home.load::<MemberProfile>().ok()?.fingerprint, home))
    };
    let others =
        Vec::from_iter(own.other_host_dirs().into_iter().filter_map(read).filter(|(machine, ..)| machine.is_up));
    if others.iter().any(|(_, lab, _)| *lab != others[0].1) {
        let hosts = Vec::from_iter(others.iter().filter_map(|(.., home)| home.host())).join(", ");
        Err(format!(
            "the machines {hosts} share this home directory but belong to different labs; join one of the labs as a \
             client"
        ))?;
    }
    let best = others.into_iter().max_by_key(|(machine, _, home)| (machine.role, home.0.clone()));
    let Some((machine, _, home)) = best else { return Ok(()) };
    let profile = current_profile(&home, machine.role)?;
    let masters =
        profile.masters.get(&profile.id()).into_iter().flatten().cloned().chain(profile.addresses(&machine.inviter));
    let to = Some(Vec::from_iter(masters).join(",")).filter(|to| !to.is_empty());
    LAB.get_or_init(|| StoredLab { home, machine, to, is_from_other_host: true });
    Ok(())
}

/// Whether `--to` defaults to the lab's masters.
pub(crate) fn is_default_target() -> bool {
    LAB.get().is_some_and(|lab| lab.to.is_some())
}

/// Whether this machine's lab master is running on `port`.
pub(crate) fn listens_on(port: u16) -> bool {
    let Some(StoredLab { home, to: Some(to), .. }) = LAB.get() else { return false };
    home.is_running("master") && to.split(',').next().is_some_and(|own| own.ends_with(&format!(":{port}")))
}

/// Uses the stored lab as the default for `--to`, and for `--secret-file` of `admin token`. `path` is the command's
/// full name, such as `job ls`.
pub(crate) fn set_defaults(path: &str, command: &mut Command) {
    let Some(StoredLab { home, machine, to: Some(to), .. }) = LAB.get() else { return };
    let complete = |arg: Arg| match arg.get_env().and_then(|name| name.to_str()) {
        Some("NODE_TO") => arg.default_value(to.as_str()),
        Some("NODE_SECRET_FILE") if path == "admin token" && machine.role == MemberRole::Master => {
            arg.required(false).default_value(&*home.path("secret").display().to_string().leak())
        }
        _ => arg,
    };
    *command = std::mem::take(command).mut_args(complete);
}

/// Returns the paths of the CA and token files, if any of the addresses belongs to a master of the lab. With
/// `tries_unknown`, an unknown address is probed, and remembered if its certificate is from the lab's CA.
pub(crate) fn credentials_for(targets: &[Address], tries_unknown: bool) -> Option<(PathBuf, PathBuf)> {
    let lab = LAB.get()?;
    let StoredLab { home, machine, .. } = lab;
    let files = (home.path("ca.pem"), home.path("client.token"));
    let is_known = targets.iter().any(|address| lab.is_master_address(address).unwrap_or(false));
    // The lab runs on another login node, so use that node's tunnel if it has one. Ignore errors, because the command
    // will then report that it cannot reach a master.
    if is_known && lab.is_from_other_host && relay::use_remote_tunnel(home, machine).unwrap_or(true) {
        return Some(files);
    }
    routes::follow_moves(home);
    if !is_known {
        if !tries_unknown || lab.to.is_none() {
            return None;
        }
        targets.iter().find(|address| routes::learn_address(home, machine.role, address).is_ok())?;
    } else if machine.role != MemberRole::Master && !home.is_running(SUPERVISOR) {
        // If the lab is unreachable or refuses, the command itself reports that.
        let _: LabResult<()> = routes::refresh(home, machine.role);
    }
    Some(files)
}

impl StoredLab {
    fn is_master_address(&self, address: &Address) -> LabResult<bool> {
        let text = address.to_string();
        let mut profile = current_profile(&self.home, self.machine.role)?;
        if self.to.is_none() {
            profile.masters.remove(&profile.id());
        }
        let known = profile.masters.values().flatten().chain(profile.routes.values()).map(String::as_str);
        let known: Vec<&str> = known.chain(self.to.iter().flat_map(|to| to.split(','))).collect();
        let is_known = |socket: SocketAddr| known.contains(&socket.to_string().as_str());
        let has_port = known.iter().any(|it| it.ends_with(&format!(":{}", address.port)));
        Ok(known.contains(&text.as_str()) || has_port && text.to_socket_addrs()?.any(is_known))
    }
}
