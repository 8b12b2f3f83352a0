//! Handles a master that listens on loopback but has a `--peer` on another machine, which cannot reach it there.
//!
//! The master prints the command that would open it to the network. If it only has the basic options that the course's
//! first sprint (assignment) uses, it also opens a [`HeartbeatPort`]. A thread keeps resolving the peers and the routes
//! to them, because a laptop may join its network after the start.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;
use std::{env, io, thread};

use mutirao_builders::Setup;
use mutirao_state_machine::Identity;
use mutirao_wire::Address;

use super::heartbeat_port::HeartbeatPort;
use super::options::RunArgs;
use super::run::command_without;

/// How often peer names and routes are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(3);

/// Whether only `--port`, `--peer`, `--interval`, `--timeout` and `--name` are set, from any source. Output and logging
/// options are ignored.
pub(super) fn is_first_sprint(args: &RunArgs) -> bool {
    let args = RunArgs { output: None, log_level: None, ..args.clone() };
    RunArgs { port: None, peer: None, interval: None, timeout: None, name: None, ..args } == RunArgs::default()
}

/// Spawns the background thread if the node is bound to loopback and has a peer that may be remote.
pub(super) fn start(setup: &Setup, bound: SocketAddr, identity: &Identity, is_first_sprint: bool) -> io::Result<()> {
    let peers: Vec<Address> = setup.config.peers.iter().filter(|peer| !peer.is_loopback()).cloned().collect();
    if peers.is_empty() || !Address::of(bound).is_loopback() {
        return Ok(());
    }
    let protection = match (setup.security.secret.is_some(), setup.services.allow_exec) {
        (true, _) => "",
        (false, false) => " --insecure",
        // An unauthenticated node is not allowed to run commands.
        (false, true) => " --insecure --allow-exec=false",
    };
    let identity = identity.clone();
    thread::Builder::new().name("remote-peers".to_owned()).spawn(move || {
        let first = loop {
            match remote_ips(&peers).first() {
                Some(first) => break *first,
                None => thread::sleep(RESOLVE_INTERVAL),
            }
        };
        let is_replaced = |word: &String| protection.contains(&format!(" {}", word.split('=').next().unwrap_or(word)));
        let mut words = command_without(env::args_os(), "--host");
        words.retain(|word| !is_replaced(word));
        let command = format!("{} --host {}{protection}", words.join(" "), wildcard(first));
        if !is_first_sprint {
            let risk = if protection.is_empty() { "" } else { ", if you trust everybody on this network" };
            return log::warn!(
                "the peer at {first} cannot connect to this node, which listens only on {bound}. Start this \
                 node like this{risk}: {command}"
            );
        }
        log::info!(
            "peers on other machines get answers to HEARTBEAT only. For load, elections and workers, and if you trust \
             everybody on this network, start each node like this: {command}"
        );
        answer_heartbeats(&peers, bound.port(), identity)
    })?;
    Ok(())
}

/// Listens on each local address that this machine uses to connect to a peer.
fn answer_heartbeats(peers: &[Address], port: u16, identity: Identity) -> ! {
    let heartbeats = HeartbeatPort::new(identity);
    let mut is_open = BTreeMap::new();
    loop {
        let remote = remote_ips(peers);
        heartbeats.allow(&remote);
        for own in remote.into_iter().filter_map(|peer| source_for(peer).ok()) {
            if is_open.get(&own) == Some(&true) {
                continue;
            }
            let address = SocketAddr::new(own, port);
            let outcome = heartbeats.listen(address);
            if outcome.is_ok() {
                log::info!("listening on {address} for the heartbeats of peers");
            }
            if let (None, Err(error)) = (is_open.insert(own, outcome.is_ok()), outcome) {
                log::warn!("cannot answer heartbeats at {address}: {error}; trying again");
            }
        }
        thread::sleep(RESOLVE_INTERVAL);
    }
}

/// Resolves the peers, and returns their non-loopback addresses.
fn remote_ips(peers: &[Address]) -> Vec<IpAddr> {
    let resolved = peers.iter().flat_map(|peer| peer.to_string().to_socket_addrs()).flatten();
    resolved
        .map(|socket| socket.ip().to_canonical())
        .filter(|address| !address.is_loopback() && !address.is_unspecified())
        .collect()
}

/// The local address that the routing table selects for this peer. Nothing is sent.
pub(super) fn source_for(peer: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((wildcard(peer), 0))?;
    socket.connect((peer, 9))?;
    Ok(socket.local_addr()?.ip())
}

fn wildcard(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::node::options::{LogLevelArg, OutputArg};

    #[test]
    fn output_options_do_not_affect_whether_heartbeats_are_answered() {
        let args =
            RunArgs { output: Some(OutputArg::Table), log_level: Some(LogLevelArg::Debug), ..RunArgs::default() };
        assert!(is_first_sprint(&args));
        assert!(!is_first_sprint(&RunArgs { allow_exec: Some(true), ..args }));
    }
}
