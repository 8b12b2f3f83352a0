//! Looks up the addresses of HTTP servers that register with this node, and polls those servers for their load.
//! Look-ups and polls run on background threads.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use mutirao_core::Input;
use mutirao_http::{PollResult, Response, ServerRegistration};
use mutirao_state_machine::LinkId;
use mutirao_transport::blocking::{BlockingStream, http};
use mutirao_wire::gossip::WebServer;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorCode, Permille};

use crate::event_loop::subjects::HttpServer;
use crate::event_loop::timers::TimerOwner;

/// The limit for concurrent polls, and for concurrent look-ups. Each has a thread and a descriptor.
const MAX_CONCURRENT: usize = 16;

/// The timeout of a poll. A node of DiNC, a third-party program that may register here, takes half a second to respond.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of the running polls and look-ups.
#[derive(Default)]
pub(super) struct ServerPolls {
    running: usize,
    lookups: usize,
    timer_at: Time,
    announced: Vec<WebServer>,
}

impl HttpServer<'_> {
    /// Resolves a registering server's address, and responds to it. Returns whether that finished synchronously, in
    /// which case the server list may have changed.
    pub(crate) fn register(&mut self, link: LinkId, registration: ServerRegistration) -> bool {
        if let Some(socket) = registration.address.socket() {
            self.on_resolved(link, registration, Ok(vec![socket]));
            return true;
        }
        if self.web.polls.lookups >= MAX_CONCURRENT {
            self.respond_busy(link, "too many host names are being looked up; try again later");
            return false;
        }
        self.web.polls.lookups += 1;
        let address = registration.address.to_string();
        self.scheduler.in_background(
            move || address.to_socket_addrs().map(Iterator::collect),
            move |reactor, found| {
                reactor.web.polls.lookups -= 1;
                reactor.http().on_resolved(link, registration, found);
                reactor.maintain_servers();
            },
        );
        false
    }

    fn on_resolved(&mut self, link: LinkId, registration: ServerRegistration, found: io::Result<Vec<SocketAddr>>) {
        let socket = choose_address(&registration.address, registration.from, found.unwrap_or_default());
        let response = self.web.api.servers.on_resolved(registration, socket, self.scheduler.now);
        self.respond(link, response);
    }

    /// Returns an input that gives the core the list of registered HTTP servers to announce, or `None` if the list has
    /// not changed.
    pub(crate) fn changed_servers(&mut self) -> Option<Input> {
        let servers = self.web.api.servers.to_announce(self.scheduler.now);
        if servers == self.web.polls.announced {
            return None;
        }
        self.web.polls.announced.clone_from(&servers);
        Some(Input::WebServers(servers))
    }

    /// Starts the polls that are due, up to the concurrency limit. Called again when a poll ends or the timer fires.
    pub(crate) fn start_polls(&mut self) {
        self.scheduler.timers.cancel(self.web.polls.timer_at, TimerOwner::Polls);
        while self.web.polls.running < MAX_CONCURRENT {
            let Some((address, socket)) = self.web.api.servers.take_due(self.scheduler.now) else {
                self.web.polls.timer_at = self.web.api.servers.deadline().unwrap_or(Time::FAR);
                return self.scheduler.timers.arm(self.web.polls.timer_at, TimerOwner::Polls);
            };
            self.web.polls.running += 1;
            let host = address.clone();
            self.scheduler.in_background(
                move || poll(&host, socket),
                move |reactor, polled| {
                    let polled =
                        polled.inspect_err(|it| log::debug!(target: crate::LOG, "cannot poll {address}: {it}"));
                    reactor.web.polls.running -= 1;
                    reactor.web.api.servers.on_polled(&address, polled.ok(), reactor.scheduler.now);
                    reactor.maintain_servers();
                },
            );
        }
    }
}

/// Picks the resolved address in `found` that belongs to the caller's machine.
fn choose_address(address: &Address, from: Option<IpAddr>, mut found: Vec<SocketAddr>) -> Result<SocketAddr, Response> {
    // A local caller may register any name of this machine. An address is local if it can be bound.
    let is_local = |ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok();
    let matches_caller = |ip: IpAddr| from.is_none_or(|from| from == ip || (from.is_loopback() && is_local(ip)));
    // Prefer IPv4, because many servers do not listen on IPv6.
    found.sort_by_key(SocketAddr::is_ipv6);
    found.iter().copied().find(|socket| matches_caller(socket.ip().to_canonical())).ok_or_else(|| {
        let why = if found.is_empty() { "cannot be looked up" } else { "is not the machine that sent this request" };
        let detail = format!("{} {why}; a server may register only itself, unless it has an admin token", address.host);
        Response::error(ErrorCode::Forbidden, detail)
    })
}

/// Requests a server's load. Any status below 500 counts as healthy.
fn poll(host: &Address, socket: SocketAddr) -> io::Result<PollResult> {
    let started = Instant::now();
    let stream = TcpStream::connect_timeout(&socket, POLL_TIMEOUT)?;
    let rtt = started.elapsed();
    let stream = BlockingStream::new(stream, Some(started + POLL_TIMEOUT));
    let (status, body) = http::read_short(http::get(stream, "/load", host, "Accept: application/json\r\n")?)?;
    if status >= 500 {
        return Err(io::Error::other(format!("status {status}")));
    }
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    Ok(PollResult { cpu: body["cpuLoad"].as_f64().map(|percent| Permille::new((percent * 10.0).round() as u64)), rtt })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_admin_may_register_another_machine() {
        let address: Address = "192.0.2.7:80".parse().unwrap();
        let may = |from: Option<[u8; 4]>| {
            choose_address(&address, from.map(IpAddr::from), vec![address.socket().unwrap()]).is_ok()
        };
        assert!(may(None) && may(Some([192, 0, 2, 7])) && !may(Some([192, 0, 2, 8])));
    }
}
