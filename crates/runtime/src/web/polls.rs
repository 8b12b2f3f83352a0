//! Looks up and polls the HTTP servers that register here. Both happen off the event loop.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use mutirao_core::CoreInput;
use mutirao_http::{Polled, Registration, Response};
use mutirao_sorted::Order;
use mutirao_state_machine::LinkId;
use mutirao_transport::blocking::{Stream, http};
use mutirao_wire::gossip::WebServer;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorCode, Permille};

use crate::event_loop::subjects::HttpServer;
use crate::event_loop::timers::TimerOwner;

/// Polls at a time, and also look-ups at a time. Each has a thread and a descriptor.
const AT_ONCE: usize = 16;

/// Time limit of a poll. A DiNC node takes half a second.
const POLL_WITHIN: Duration = Duration::from_secs(3);

/// What is running.
#[derive(Default)]
pub(super) struct Polls {
    running: usize,
    lookups: usize,
    armed: Time,
    announced: Vec<WebServer>,
}

impl HttpServer<'_> {
    /// Finds the socket of a server that registers, and responds to it. Returns whether the servers may have changed
    /// already.
    pub(crate) fn register(&mut self, link: LinkId, registration: Registration) -> bool {
        if let Some(socket) = registration.address.socket() {
            self.resolved(link, registration, Ok(vec![socket]));
            return true;
        }
        if self.web.polls.lookups >= AT_ONCE {
            self.respond(link, Response::error(ErrorCode::Busy, "too many names are being looked up"));
            return false;
        }
        self.web.polls.lookups += 1;
        let address = registration.address.to_string();
        self.scheduler.in_background(
            move || address.to_socket_addrs().map(Iterator::collect),
            move |reactor, found| {
                reactor.web.polls.lookups -= 1;
                reactor.http().resolved(link, registration, found);
                reactor.tend_servers();
            },
        );
        false
    }

    fn resolved(&mut self, link: LinkId, registration: Registration, found: io::Result<Vec<SocketAddr>>) {
        let socket = choose(&registration.address, registration.from, found.unwrap_or_default());
        let response = self.web.api.servers.resolved(registration, socket, self.scheduler.now);
        self.respond(link, response);
    }

    /// The input that tells the core which servers to announce, if they have changed.
    pub(crate) fn changed_servers(&mut self) -> Option<CoreInput> {
        let servers = self.web.api.servers.to_announce(self.scheduler.now);
        if servers == self.web.polls.announced {
            return None;
        }
        self.web.polls.announced.clone_from(&servers);
        Some(CoreInput::WebServers(servers))
    }

    /// Starts the polls that are due, as far as there is room. The end of a poll or a timer leads here again.
    pub(crate) fn start_polls(&mut self) {
        self.scheduler.timers.cancel(self.web.polls.armed, TimerOwner::Polls);
        while self.web.polls.running < AT_ONCE {
            let Some((address, socket)) = self.web.api.servers.due(self.scheduler.now) else {
                self.web.polls.armed = self.web.api.servers.deadline().unwrap_or(Time::FAR);
                return self.scheduler.timers.arm(self.web.polls.armed, TimerOwner::Polls);
            };
            self.web.polls.running += 1;
            let host = address.clone();
            self.scheduler.in_background(
                move || poll(&host, socket),
                move |reactor, polled| {
                    let polled =
                        polled.inspect_err(|it| log::debug!(target: crate::LOG, "cannot poll {address}: {it}"));
                    reactor.web.polls.running -= 1;
                    reactor.web.api.servers.polled(&address, polled.ok(), reactor.scheduler.now);
                    reactor.tend_servers();
                },
            );
        }
    }
}

/// The socket among those `found` for the host that is on the machine of the caller.
fn choose(address: &Address, from: Option<IpAddr>, mut found: Vec<SocketAddr>) -> Result<SocketAddr, Response> {
    // A caller on this machine may use any name of this machine. Only its addresses can be bound.
    let is_here = |ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok();
    let fits = |ip: IpAddr| from.is_none_or(|from| from == ip || (from.is_loopback() && is_here(ip)));
    // Many servers do not listen on IPv6.
    found.order_by_key(SocketAddr::is_ipv6);
    found.iter().copied().find(|socket| fits(socket.ip().to_canonical())).ok_or_else(|| {
        let why = if found.is_empty() { "cannot be looked up" } else { "is not the machine that sent this request" };
        let detail = format!("{} {why}; a server may register only itself, unless it has an admin token", address.host);
        Response::error(ErrorCode::Forbidden, detail)
    })
}

/// Asks a server for its load. Any status below 500 shows that it works.
fn poll(host: &Address, socket: SocketAddr) -> io::Result<Polled> {
    let begun = Instant::now();
    let stream = TcpStream::connect_timeout(&socket, POLL_WITHIN)?;
    let rtt = begun.elapsed();
    let stream = Stream::new(stream, Some(begun + POLL_WITHIN));
    let (status, body) = http::read_short(http::get(stream, "/load", host, "Accept: application/json\r\n")?)?;
    if status >= 500 {
        return Err(io::Error::other(format!("status {status}")));
    }
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    Ok(Polled { cpu: body["cpuLoad"].as_f64().map(|percent| Permille::new((percent * 10.0).round() as u64)), rtt })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_admin_may_register_another_machine() {
        let address: Address = "192.0.2.7:80".parse().unwrap();
        let may =
            |from: Option<[u8; 4]>| choose(&address, from.map(IpAddr::from), vec![address.socket().unwrap()]).is_ok();
        assert!(may(None) && may(Some([192, 0, 2, 7])) && !may(Some([192, 0, 2, 8])));
    }
}
