//! Forwards an HTTP request from a worker to its master, using a dedicated thread and connection.
//!
//! The master sees the worker's address, and perhaps its certificate. Neither may give the caller extra rights, and the
//! caller's token must not reach an unauthenticated node. If the worker cannot guarantee this, it redirects the caller
//! to the master instead. A master on another machine without TLS gets only a proof of the token.

use std::io::{self, BufReader, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_http::{ForwardedRequest, JSON, Response};
use mutirao_state_machine::LinkId;
use mutirao_transport::Certificates;
use mutirao_transport::blocking::{BlockingStream, http, is_timeout};
use mutirao_transport::exposure::{bearer_field, proof_field};
use mutirao_wire::ErrorCode;

use crate::event_loop::subjects::HttpServer;

/// The maximum number of forwarded requests at a time. Each has a thread and a descriptor.
const MAX_CONCURRENT: usize = 128;

/// The connect timeout, and the extra time allowed for the response after the request's own timeout.
const TIMEOUT: Duration = Duration::from_secs(5);

const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The conditions that decide whether a worker may forward a caller's request.
#[derive(Clone, Copy, Default)]
struct ForwardSafety {
    /// The master has proved that it knows the secret, or the worker requires no proof.
    trusts_master: bool,
    /// The request came over TLS, and would be forwarded over a network without it.
    loses_encryption: bool,
    /// The worker has a secret or a token. Its master then requires tokens too, and will check the caller's.
    is_protected: bool,
    has_token: bool,
    /// The caller presented a client certificate of this cluster.
    has_client_cert: bool,
    /// The caller is on this machine, so it has the same address as the worker, and is not of another account.
    is_local: bool,
    master_serves_anybody: bool,
}

impl ForwardSafety {
    fn is_safe(self) -> bool {
        let is_admitted = match self.is_protected {
            true => self.has_token,
            false => self.has_client_cert || self.is_local || self.master_serves_anybody,
        };
        self.trusts_master && !self.loses_encryption && is_admitted
    }
}

impl HttpServer<'_> {
    pub(crate) fn forward_to_master(&mut self, client: LinkId, request: ForwardedRequest) {
        let Some((socket, safety, tls)) = self.route_to_master(&request).filter(|(_, it, _)| it.is_safe()) else {
            return self.respond(client, request.redirect);
        };
        if self.web.forwarded >= MAX_CONCURRENT {
            let detail =
                format!("this worker is already forwarding {MAX_CONCURRENT} requests; try again, or ask a master");
            return self.respond_busy(client, detail);
        }
        self.web.forwarded += 1;
        let master = request.master.clone();
        let step = move || match tls {
            Some(own) if !safety.has_client_cert => exchange(&request, socket, Some(own.without_identity()?)),
            tls => exchange(&request, socket, tls),
        };
        self.scheduler.in_background(step, move |reactor, response| {
            let lost = |error: io::Error| {
                let cause = if is_timeout(&error) { "timed out".to_owned() } else { error.to_string() };
                let detail =
                    format!("the master {master} did not answer: {cause}; the request may have been carried out");
                Response::error(ErrorCode::Lost, detail)
            };
            reactor.web.forwarded -= 1;
            reactor.http().respond(client, response.unwrap_or_else(lost));
        });
    }

    /// Returns the master's socket address, the conditions for forwarding safely, and the worker's certificates if the
    /// link uses TLS.
    fn route_to_master(
        &mut self,
        request: &ForwardedRequest,
    ) -> Option<(SocketAddr, ForwardSafety, Option<Certificates>)> {
        let slot = self.sockets.connections.find(self.core.view().native_master_link()?)?;
        let master_rights = self.access.rights(&mut self.sockets.connections, slot);
        let trusts_master = matches!(master_rights, Rights::All | Rights::OtherAccount);
        let stream = &mut self.sockets.connections.get(slot)?.stream;
        let socket = stream.socket().peer_addr().ok()?;
        let own = self.access.certificates.as_ref();
        let tls = own.filter(|_| stream.is_encrypted()).cloned();
        let safety = ForwardSafety {
            trusts_master,
            loses_encryption: request.is_encrypted && tls.is_none() && !socket.ip().to_canonical().is_loopback(),
            is_protected: self.access.authority.is_protected(),
            has_token: request.token.is_some(),
            has_client_cert: request.is_encrypted && own.is_some_and(Certificates::authenticates_clients),
            is_local: request.caller.to_canonical().is_loopback() && !request.is_other_account,
            master_serves_anybody: self.core.view().master_is_unauthenticated(),
        };
        Some((socket, safety, tls))
    }
}

/// Sends the request and returns the master's response, keeping only the headers that the API uses.
fn exchange(request: &ForwardedRequest, socket: SocketAddr, tls: Option<Certificates>) -> io::Result<Response> {
    let mut stream = BlockingStream::connect(socket, TIMEOUT)?;
    stream.introduce()?;
    let mut stream = stream.secure(tls.as_ref(), &request.master.host, TIMEOUT)?;
    stream.deadline = Some(Instant::now() + request.timeout + TIMEOUT);
    let login = match &request.token {
        Some(token) if stream.is_exposed() => proof_field(&mut stream, &request.target, token, &[])?,
        Some(token) => bearer_field(token),
        None => String::new(),
    };
    let fields = format!("{login}{}Content-Length: {}\r\nConnection: close\r\n", request.fields, request.body.len());
    let head = http::request(request.method, &request.target, socket, &fields);
    stream.write_all(&[head.as_bytes(), &request.body].concat())?;
    stream.flush()?;
    let mut stream = BufReader::new(stream);
    let head = http::ResponseInfo::read(&mut stream)?.map_err(|_| io::Error::other("its response is not HTTP"))?;
    let mut body = Vec::new();
    head.read_body(&mut stream, MAX_RESPONSE_BYTES, &mut body)?;
    let mut response = Response::new(JSON, body).with_error_fields(head.status);
    for (name, value) in [("Location", head.location), ("Link", head.link)] {
        if let Some(value) = value {
            response = response.with_header(name, &value);
        }
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_gains_nothing_from_the_address_of_the_worker() {
        let remote = ForwardSafety { trusts_master: true, ..ForwardSafety::default() };
        assert!(!remote.is_safe());
        assert!(!ForwardSafety { has_token: true, ..remote }.is_safe(), "a master without a secret ignores tokens");
        assert!(ForwardSafety { is_local: true, ..remote }.is_safe());
        assert!(ForwardSafety { master_serves_anybody: true, ..remote }.is_safe());
        assert!(!ForwardSafety { is_protected: true, is_local: true, has_client_cert: true, ..remote }.is_safe());
    }

    #[test]
    fn a_token_goes_only_to_an_authenticated_master_and_stays_encrypted() {
        let usual =
            ForwardSafety { trusts_master: true, is_protected: true, has_token: true, ..ForwardSafety::default() };
        assert!(usual.is_safe());
        assert!(!ForwardSafety { trusts_master: false, ..usual }.is_safe());
        assert!(!ForwardSafety { loses_encryption: true, ..usual }.is_safe());
    }
}
