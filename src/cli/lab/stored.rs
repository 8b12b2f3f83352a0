//! Gives all commands the address and the credentials that `node up` or `node join` has stored.
//!
//! Options and variables win. The credentials are used only for addresses of the lab, and only with its authority, so
//! no other server can get the token.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::OnceLock;

use clap::{Arg, Command};
use mutirao_lab::card::Card;
use mutirao_lab::home::Home;
use mutirao_lab::renewal::current_card;
use mutirao_lab::roster::Role;
use mutirao_lab::{Outcome, routes};
use mutirao_supervisor::SUPERVISOR;
use mutirao_supervisor::machine::Machine;
use mutirao_supervisor::slurm::relay;
use mutirao_wire::Address;

struct Lab {
    home: Home,
    machine: Machine,
    /// The default of `--to`. `None` while the machine is down, when a master that is started by hand may be meant.
    to: Option<String>,
    /// Whether it is that of another machine with the same home directory.
    is_borrowed: bool,
}

static LAB: OnceLock<Lab> = OnceLock::new();

/// Reads what this account has stored, if anything. Without this call, the other functions find nothing.
pub(crate) fn load() {
    let read = |home: Home| -> Outcome<()> {
        let machine: Machine = home.load()?;
        let runs = machine.role != Role::Master || home.is_running(SUPERVISOR) || home.is_running("master");
        let mut masters = machine.masters(&home)?;
        masters.retain(|_| machine.is_up && runs);
        let to = (!masters.is_empty()).then(|| masters.join(","));
        LAB.get_or_init(|| Lab { home, machine, to, is_borrowed: false });
        Ok(())
    };
    let Ok(home) = Home::find() else { return };
    let outcome = if home.path("machine.json").exists() { read(home) } else { borrow(&home) };
    if let Err(error) = outcome {
        eprintln!("warning: ignoring the lab of this machine: {error}");
    }
}

/// Lets a machine without a lab, such as a login node, use that of the machines with the same home directory.
fn borrow(own: &Home) -> Outcome<()> {
    let read = |home: Home| Some((home.load::<Machine>().ok()?, home.load::<Card>().ok()?.fingerprint, home));
    let others =
        Vec::from_iter(own.of_other_hosts().into_iter().filter_map(read).filter(|(machine, ..)| machine.is_up));
    if others.iter().any(|(_, lab, _)| *lab != others[0].1) {
        let hosts = Vec::from_iter(others.iter().filter_map(|(.., home)| home.host())).join(", ");
        Err(format!("the machines {hosts} share this home directory but not one lab; join one as a client"))?;
    }
    let best = others.into_iter().max_by_key(|(machine, _, home)| (machine.role, home.0.clone()));
    let Some((machine, _, home)) = best else { return Ok(()) };
    let card = current_card(&home, machine.role)?;
    let masters = card.masters.get(&card.id()).into_iter().flatten().cloned().chain(card.addresses(&machine.inviter));
    let to = Some(Vec::from_iter(masters).join(",")).filter(|to| !to.is_empty());
    LAB.get_or_init(|| Lab { home, machine, to, is_borrowed: true });
    Ok(())
}

/// Whether the lab is the default of `--to`.
pub(crate) fn names_masters() -> bool {
    LAB.get().is_some_and(|lab| lab.to.is_some())
}

/// Whether the master of this machine's lab runs, and has this port.
pub(crate) fn listens_on(port: u16) -> bool {
    let Some(Lab { home, to: Some(to), .. }) = LAB.get() else { return false };
    home.is_running("master") && to.split(',').next().is_some_and(|own| own.ends_with(&format!(":{port}")))
}

/// Sets the defaults of the command at `path`.
pub(crate) fn set_defaults(path: &str, command: &mut Command) {
    let Some(Lab { home, machine, to: Some(to), .. }) = LAB.get() else { return };
    let complete = |arg: Arg| match arg.get_env().and_then(|name| name.to_str()) {
        Some("NODE_TO") => arg.default_value(to.as_str()),
        Some("NODE_SECRET_FILE") if path == "admin token" && machine.role == Role::Master => {
            arg.required(false).default_value(&*home.path("secret").display().to_string().leak())
        }
        _ => arg,
    };
    *command = std::mem::take(command).mut_args(complete);
}

/// The files of the authority and of the token, if one of these addresses is that of a master of the lab.
/// `tries_unknown`: an unknown address is asked for its certificate, and is kept if that is from the lab.
pub(crate) fn credentials_for(asked: &[Address], tries_unknown: bool) -> Option<(PathBuf, PathBuf)> {
    let lab = LAB.get()?;
    let Lab { home, machine, .. } = lab;
    let files = (home.path("ca.pem"), home.path("client.token"));
    let is_known = asked.iter().any(|address| lab.has(address).unwrap_or(false));
    // If the other login node does not relay, the command itself reports that it reaches no master.
    if is_known && lab.is_borrowed && relay::borrow_tunnel(home, machine).unwrap_or(true) {
        return Some(files);
    }
    routes::follow_moves(home);
    if !is_known {
        if !tries_unknown || lab.to.is_none() {
            return None;
        }
        asked.iter().find(|address| routes::learn(home, machine.role, address).is_ok())?;
    } else if machine.role != Role::Master && !home.is_running(SUPERVISOR) {
        // If the lab is away or refuses, the command itself reports that.
        let _: Outcome<()> = routes::refresh(home, machine.role);
    }
    Some(files)
}

impl Lab {
    fn has(&self, address: &Address) -> Outcome<bool> {
        let text = address.to_string();
        let mut card = current_card(&self.home, self.machine.role)?;
        if self.to.is_none() {
            card.masters.remove(&card.id());
        }
        let known = card.masters.values().flatten().chain(card.routes.values()).map(String::as_str);
        let known: Vec<&str> = known.chain(self.to.iter().flat_map(|to| to.split(','))).collect();
        let is_known = |socket: SocketAddr| known.contains(&socket.to_string().as_str());
        let has_port = known.iter().any(|it| it.ends_with(&format!(":{}", address.port)));
        Ok(known.contains(&text.as_str()) || has_port && text.to_socket_addrs()?.any(is_known))
    }
}
