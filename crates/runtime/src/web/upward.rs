//! Passes an HTTP request from a worker to its master, on a thread and a connection of its own.
//!
//! The master sees the address of the worker, and perhaps its certificate. Neither may open anything to the caller, and
//! the caller's token must reach no stranger. Where that is not certain, the caller is redirected to the master.

use std::io::{self, BufReader, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_http::{JSON, Response, Upward};
use mutirao_state_machine::LinkId;
use mutirao_transport::Certificates;
use mutirao_transport::blocking::{Stream, http, is_timeout};
use mutirao_wire::ErrorCode;

use crate::event_loop::subjects::HttpServer;

/// Requests at a time. Each has a thread and a descriptor.
const AT_ONCE: usize = 128;

/// Time for connecting, and for the response once the master has given up on its services.
const PATIENCE: Duration = Duration::from_secs(5);

const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// What decides whether a worker acts for a caller.
#[derive(Clone, Copy, Default)]
struct Situation {
    /// The master has proved the secret, or the worker needs no proof.
    trusts_master: bool,
    /// The request came over TLS, and would go on over a network without it.
    loses_encryption: bool,
    /// The worker has a secret or a token, so a master that it trusts checks tokens.
    is_protected: bool,
    has_token: bool,
    /// The caller has shown a certificate of the cluster.
    is_certified: bool,
    /// The caller is on this machine, so it has the same address as the worker.
    is_local: bool,
    master_serves_anybody: bool,
}

impl Situation {
    fn is_safe(self) -> bool {
        let is_admitted = match self.is_protected {
            true => self.has_token,
            false => self.is_certified || self.is_local || self.master_serves_anybody,
        };
        self.trusts_master && !self.loses_encryption && is_admitted
    }
}

impl HttpServer<'_> {
    pub(crate) fn pass_to_master(&mut self, client: LinkId, request: Upward) {
        let Some((socket, situation, tls)) = self.way_to_master(&request).filter(|(_, it, _)| it.is_safe()) else {
            return self.respond(client, request.redirect);
        };
        if self.web.upward >= AT_ONCE {
            let detail = format!("this worker passes {AT_ONCE} requests on already; try again, or ask a master");
            return self.respond(client, Response::error(ErrorCode::Busy, detail));
        }
        self.web.upward += 1;
        let master = request.master.clone();
        let step = move || match tls {
            Some(own) if !situation.is_certified => exchange(&request, socket, Some(own.without_identity()?)),
            tls => exchange(&request, socket, tls),
        };
        self.scheduler.in_background(step, move |reactor, response| {
            let lost = |error: io::Error| {
                let cause = if is_timeout(&error) { "it took too long".to_owned() } else { error.to_string() };
                let detail =
                    format!("the master {master} did not answer: {cause}; the request may have been carried out");
                Response::error(ErrorCode::Lost, detail)
            };
            reactor.web.upward -= 1;
            reactor.http().respond(client, response.unwrap_or_else(lost));
        });
    }

    /// The socket at which this worker has reached its master, and its certificates if it uses TLS there.
    fn way_to_master(&mut self, request: &Upward) -> Option<(SocketAddr, Situation, Option<Certificates>)> {
        let slot = self.sockets.connections.find(self.core.view().native_master_link()?)?;
        let trusts_master = self.access.rights(&mut self.sockets.connections, slot) == Rights::All;
        let stream = &mut self.sockets.connections.get(slot)?.stream;
        let socket = stream.socket().peer_addr().ok()?;
        let own = self.access.certificates.as_ref();
        let tls = own.filter(|_| stream.is_encrypted()).cloned();
        let situation = Situation {
            trusts_master,
            loses_encryption: request.is_encrypted && tls.is_none() && !socket.ip().to_canonical().is_loopback(),
            is_protected: self.access.authority.is_protected(),
            has_token: request.has_token,
            is_certified: request.is_encrypted && own.is_some_and(Certificates::authenticates_clients),
            is_local: request.caller.to_canonical().is_loopback(),
            master_serves_anybody: self.core.view().master_serves_anybody(),
        };
        Some((socket, situation, tls))
    }
}

/// Sends the request, and returns the response of the master with the fields that its routes use.
fn exchange(request: &Upward, socket: SocketAddr, tls: Option<Certificates>) -> io::Result<Response> {
    let mut stream = Stream::connect(socket, PATIENCE)?.secure(tls.as_ref(), &request.master.host, PATIENCE)?;
    stream.until = Some(Instant::now() + request.timeout + PATIENCE);
    let fields = format!("{}Content-Length: {}\r\nConnection: close\r\n", request.fields, request.body.len());
    let head = http::request(request.method, &request.target, socket, &fields);
    stream.write_all(&[head.as_bytes(), &request.body].concat())?;
    stream.flush()?;
    let mut stream = BufReader::new(stream);
    let head = http::Head::read(&mut stream)?.map_err(|_| io::Error::other("its response is not HTTP"))?;
    let mut body = Vec::new();
    head.read_body(&mut stream, MAX_RESPONSE_BYTES, &mut body)?;
    let mut response = Response::new(JSON, body).with_error_fields(head.status);
    for (name, value) in [("Location", head.location), ("Link", head.link)] {
        if let Some(value) = value {
            response = response.with(name, &value);
        }
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_gains_nothing_from_the_address_of_the_worker() {
        let remote = Situation { trusts_master: true, ..Situation::default() };
        assert!(!remote.is_safe());
        assert!(!Situation { has_token: true, ..remote }.is_safe(), "a master without a secret ignores tokens");
        assert!(Situation { is_local: true, ..remote }.is_safe());
        assert!(Situation { master_serves_anybody: true, ..remote }.is_safe());
        assert!(!Situation { is_protected: true, is_local: true, is_certified: true, ..remote }.is_safe());
    }

    #[test]
    fn a_token_goes_only_to_a_proved_master_and_stays_encrypted() {
        let usual = Situation { trusts_master: true, is_protected: true, has_token: true, ..Situation::default() };
        assert!(usual.is_safe());
        assert!(!Situation { trusts_master: false, ..usual }.is_safe());
        assert!(!Situation { loses_encryption: true, ..usual }.is_safe());
    }
}
