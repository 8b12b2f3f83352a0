//! One request on its way through the proxy: waiting for a backend, attempts, and their deadlines.
//!
//! An error of a method is final: all retries are used, or none is safe. The owner must then call [`Transfer::end`].

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_http_framing::Head;
use mutirao_wire::time::spoken;

use super::access_log::{Entry, Request};
use super::event_loop::Context;
use super::exchange::Exchange;
use super::failure::Failure;
use super::headers::{Origin, Peer, replace_host};
use super::pool::MAX_IDLE_TIME;
use super::queue::{Demand, Grant, Ticket};
use super::socket::{Buffer, Input, WINDOW};
use crate::{Backend, Forwarding, Lease, Waiting};

/// A request that cannot be repeated only takes a connection that was idle for less than this. Servers close idle
/// connections after 2 s or more, and a request that crosses the close is lost.
const SAFE_IDLE_TIME: Duration = Duration::from_secs(1);

/// The longest silence on a WebSocket.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) struct Transfer {
    pub(super) exchange: Exchange,
    /// The key of the client.
    client: usize,
    demand: Demand,
    stage: Stage,
    /// The request for the backend. What is sent stays here for a retry, up to [`WINDOW`] bytes.
    outgoing: Buffer,
    /// Whether `outgoing` still begins with the head.
    is_replayable: bool,
    /// Whether a pooled connection has failed, so that only new ones are used.
    avoids_pool: bool,
    /// Whether the backend of the sticky cookie has accepted this request and failed. The fault may be that of one page,
    /// so the session stays there until the health checks fail.
    keeps_cookie: bool,
    /// Why the previous attempt failed.
    previous: Option<Failure>,
    /// The backend that failed last.
    failed: Option<Arc<Backend>>,
    retries: usize,
    begun: Instant,
    /// When the stage began, or bytes last moved in it.
    progressed: Instant,
    /// Bytes for the client so far.
    bytes: u64,
    /// `None` without an access log.
    logged: Option<Box<Request>>,
}

enum Stage {
    Unassigned,
    Queued(Ticket),
    Assigned(Attempt),
}

struct Attempt {
    lease: Lease,
    /// The key in the pool.
    connection: usize,
    is_established: bool,
    /// Whether the connection comes from the pool and has been silent since. The backend may have closed it meanwhile.
    may_be_stale: bool,
    /// Until the first byte of a response on a new connection.
    waiting: Option<Waiting>,
    /// Whether everything in `outgoing` has left.
    is_flushed: bool,
    begun: Instant,
}

impl Transfer {
    /// Routes a request. [`Transfer::seek_backend`] sends it on its way.
    pub(super) fn new(head: &Head<'_>, peer: &Peer, client: usize, cx: &mut Context) -> Result<Box<Transfer>, Failure> {
        let request_id = cx.request_id();
        let proxy_id = &cx.common.shared.id;
        if head.method.eq_ignore_ascii_case("CONNECT") {
            return Err(Failure::of_request(400, "a reverse proxy does not support CONNECT"));
        }
        if head.field("x-proxy-id") == Some(proxy_id) {
            return Err(Failure::new(502, "proxy_loop_detected", "a backend leads back to this proxy"));
        }
        let unrouted = || Failure::new(404, "destination_not_found", "no route matches this host and path");
        let route = cx.table.route(head.host_name(), head.path).ok_or_else(unrouted)?;
        let origin = Origin::of(head, peer, &cx.table.forwarding.trusted_proxies, request_id);
        let mut outgoing = Buffer::default();
        Ok(Box::new(Transfer {
            demand: Demand { route: route.clone(), client: origin.ip, pinned: route.pinned(head), tried: Vec::new() },
            exchange: Exchange::new(head, peer, origin, proxy_id, cx.spare.equip(&mut outgoing)),
            client,
            stage: Stage::Unassigned,
            outgoing,
            is_replayable: true,
            avoids_pool: false,
            keeps_cookie: false,
            previous: None,
            failed: None,
            retries: 0,
            begun: cx.now,
            progressed: cx.now,
            bytes: 0,
            logged: cx.table.forwarding.access_log.then(|| Box::new(Request::of(head))),
        }))
    }

    /// Begins an attempt, or joins the queue.
    pub(super) fn seek_backend(&mut self, cx: &mut Context) -> Result<(), Failure> {
        if cx.common.queue.is_empty()
            && let Some(grant) = self.demand.pick(cx.now)
        {
            return self.attempt(grant, cx);
        }
        self.stage = Stage::Queued(cx.common.queue.join(self.demand.clone(), (cx.index, self.client)));
        self.progressed = cx.now;
        Ok(())
    }

    /// Ends the wait in the queue. A grant for an earlier request is dropped.
    pub(super) fn granted(&mut self, number: u64, grant: Grant, cx: &mut Context) -> Result<(), Failure> {
        match &self.stage {
            Stage::Queued(ticket) if ticket.number == number => self.attempt(grant, cx),
            _ => Ok(()),
        }
    }

    fn attempt(&mut self, grant: Grant, cx: &mut Context) -> Result<(), Failure> {
        let unavailable = |reason| Failure::new(503, "destination_unavailable", reason);
        let lease = grant.map_err(|reason| self.previous.take().unwrap_or_else(|| unavailable(reason)))?;
        if let Some(failed) = self.failed.take() {
            failed.retried();
            self.retries += 1;
        }
        let max_idle = match self.exchange.is_idempotent && self.exchange.is_request_done() {
            _ if self.avoids_pool => Duration::ZERO,
            true => MAX_IDLE_TIME,
            false => SAFE_IDLE_TIME,
        };
        let pooled = cx.pool.reuse(&lease, self.client, max_idle, cx.now);
        let connection =
            match pooled.map_or_else(|| cx.pool.connect(lease.backend(), self.client, cx.poll.registry()), Ok) {
                Ok(connection) => connection,
                Err(error) if mutirao_runtime::os::out_of_descriptors(&error) => {
                    return Err(Failure::new(503, "proxy_internal_error", "the proxy is out of file descriptors"));
                }
                Err(error) => return self.try_another(lease, Failure::of_connection(&error), cx),
            };
        let is_established = pooled.is_some();
        let may_be_stale = pooled.is_some();
        if self.demand.route.rewrites_host {
            replace_host(&mut self.outgoing.bytes, &lease.authority);
        }
        self.stage = Stage::Assigned(Attempt {
            waiting: pooled.is_none().then(|| lease.backend().called(cx.now)),
            lease,
            connection,
            is_established,
            may_be_stale,
            is_flushed: false,
            begun: cx.now,
        });
        self.progressed = cx.now;
        Ok(())
    }

    /// Whether sending the request again can neither repeat an effect nor mix two responses.
    fn is_safe_to_repeat(&self) -> bool {
        self.is_replayable && self.exchange.status.is_none() && (self.exchange.is_idempotent || self.outgoing.sent == 0)
    }

    /// Ends the running attempt, and begins another if that is safe.
    fn retry(&mut self, failure: Failure, cx: &mut Context) -> Result<(), Failure> {
        // A client can make a healthy backend reset its WebSocket, so that must not count against the backend.
        if self.exchange.is_tunnel() {
            return Err(failure);
        }
        let Stage::Assigned(attempt) = std::mem::replace(&mut self.stage, Stage::Unassigned) else {
            return Err(failure);
        };
        cx.pool.close(attempt.connection);
        // Closing an idle connection is no fault of the backend, so it gets another try.
        if attempt.may_be_stale && failure.status == 502 && self.is_safe_to_repeat() {
            self.avoids_pool = true;
            self.outgoing.sent = 0;
            return self.attempt(Ok(attempt.lease), cx);
        }
        self.keeps_cookie |=
            attempt.is_established && self.demand.pinned == Some(attempt.lease.id) && attempt.lease.is_checked();
        self.try_another(attempt.lease, failure, cx)
    }

    fn try_another(&mut self, lease: Lease, mut failure: Failure, cx: &mut Context) -> Result<(), Failure> {
        lease.failed(failure.private_reason.as_deref().unwrap_or(&failure.reason), cx.now);
        self.failed = Some(Arc::clone(lease.backend()));
        if !self.is_safe_to_repeat() {
            *failure.reason.to_mut() += "; the request may have been carried out, and was not repeated";
            return Err(failure);
        }
        if self.demand.tried.len() >= usize::from(cx.table.forwarding.retries) {
            return Err(failure);
        }
        self.demand.tried.push(lease.id);
        self.demand.refresh(&cx.table);
        self.previous = Some(failure);
        self.outgoing.sent = 0;
        drop(lease);
        self.seek_backend(cx)
    }

    /// Whether more of the request can be taken from the client.
    pub(super) fn wants_input(&self) -> bool {
        !self.exchange.is_request_done() && self.outgoing.has_room()
    }

    pub(super) fn request_bytes(&mut self, input: &mut &[u8], cx: &mut Context) -> Result<(), Failure> {
        self.note_progress(cx.now);
        self.exchange.request_bytes(input, cx.spare.equip(&mut self.outgoing))
    }

    pub(super) fn request_ends(&mut self, now: Instant) -> Result<(), Failure> {
        self.note_progress(now);
        let is_complete = self.exchange.request_ends(&mut self.outgoing.bytes);
        is_complete.then_some(()).ok_or_else(|| Failure::of_request(400, "the request ended within its body"))
    }

    /// Moves the deadline, except that of the queue and of connecting.
    pub(super) fn note_progress(&mut self, now: Instant) {
        if let Stage::Assigned(Attempt { is_established: true, .. }) = self.stage {
            self.progressed = now;
        }
    }

    /// Whether [`Transfer::read`] may bring something.
    pub(super) fn has_input(&self, cx: &mut Context) -> bool {
        let Stage::Assigned(attempt) = &self.stage else { return false };
        !self.exchange.is_response_done() && cx.pool.socket(attempt.connection).has_input()
    }

    /// Reads the backend once, and appends what the client gets to `output`.
    pub(super) fn read(&mut self, output: &mut Buffer, scratch: &mut [u8], cx: &mut Context) -> Result<(), Failure> {
        self.receive(output, scratch, cx).or_else(|failure| self.retry(failure, cx))
    }

    fn receive(&mut self, output: &mut Buffer, scratch: &mut [u8], cx: &mut Context) -> Result<(), Failure> {
        let Stage::Assigned(attempt) = &mut self.stage else { return Ok(()) };
        let lost = |error: io::Error| Failure::of_connection(&error);
        if !attempt.is_established {
            attempt.is_established = cx.pool.establish(attempt.connection, scratch).map_err(lost)?;
            return Ok(());
        }
        if !output.has_room() || self.exchange.is_response_done() {
            return Ok(());
        }
        let socket = cx.pool.socket(attempt.connection);
        let bytes = match socket.receive(scratch).map_err(lost)? {
            Input::Bytes(bytes) => bytes,
            Input::Nothing => return Ok(()),
            Input::End if self.exchange.response_ends(&mut output.bytes) => {
                self.progressed = cx.now;
                return Ok(());
            }
            Input::End => return Err(lost(ErrorKind::UnexpectedEof.into())),
        };
        attempt.may_be_stale = false;
        attempt.waiting = None;
        self.exchange.keeps_client &= cx.stop_by.is_none();
        let mut rest = &*bytes;
        let out = cx.spare.equip(output);
        let before = out.len();
        let had_response = self.exchange.has_response();
        let secure = self.exchange.origin.secure;
        self.exchange.response_bytes(&mut rest, out, |status| {
            let is_new_session = status < 500 && !self.keeps_cookie && self.demand.pinned != Some(attempt.lease.id);
            if is_new_session { self.demand.route.cookie(&attempt.lease, secure) } else { None }
        })?;
        socket.keep(rest, true);
        self.bytes += (out.len() - before) as u64;
        self.progressed = cx.now;
        if let Some(status) = self.exchange.status.filter(|_| !had_response && self.exchange.has_response()) {
            attempt.lease.responded(status, cx.now - attempt.begun, cx.now);
            if self.exchange.is_tunnel() {
                cx.common.shared.counters.tunnels.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    /// Writes to the backend.
    pub(super) fn write(&mut self, cx: &mut Context) {
        let Stage::Assigned(attempt @ Attempt { is_established: true, .. }) = &mut self.stage else { return };
        let socket = cx.pool.socket(attempt.connection);
        let before = self.outgoing.sent;
        // A backend may answer early and close. Reading finds that response, or else the failure.
        let sent = socket.send(&mut self.outgoing);
        attempt.is_flushed = matches!(sent, Ok(true));
        if self.exchange.is_tunnel() && (sent.is_err() || (attempt.is_flushed && self.exchange.is_request_done())) {
            socket.shut_down();
        }
        if self.outgoing.sent > before {
            self.progressed = cx.now;
        }
        if self.outgoing.sent > WINDOW || self.exchange.has_response() {
            self.is_replayable = false;
            cx.spare.forget_sent(&mut self.outgoing);
        }
    }

    /// Whether the backend has nothing more to say or to hear.
    pub(super) fn is_complete(&self, cx: &mut Context) -> bool {
        let Stage::Assigned(attempt) = &self.stage else { return false };
        self.exchange.is_response_done()
            && (!self.exchange.is_tunnel() || cx.pool.socket(attempt.connection).is_shut_down())
    }

    pub(super) fn has_connection(&self) -> bool {
        matches!(self.stage, Stage::Assigned(_))
    }

    pub(super) fn deadline(&self, settings: &Forwarding) -> Instant {
        let exchange = &self.exchange;
        self.progressed
            + match &self.stage {
                Stage::Unassigned | Stage::Queued(_) => settings.queue_timeout,
                Stage::Assigned(attempt) if !attempt.is_established => settings.connect_timeout,
                _ if exchange.is_tunnel() && !exchange.is_request_done() && !exchange.is_response_done() => {
                    TUNNEL_TIMEOUT
                }
                _ => settings.timeout,
            }
    }

    /// Handles the deadline. Only the side that was awaited is blamed. `client_reads`: whether it takes what it is
    /// sent.
    pub(super) fn expire(&mut self, client_reads: bool, cx: &mut Context) -> Result<(), Failure> {
        let time = spoken(self.deadline(&cx.table.forwarding) - self.progressed);
        let Stage::Assigned(attempt) = &self.stage else {
            return Err(Failure::new(503, "connection_limit_reached", format!("all backends were busy for {time}")));
        };
        let awaits_body = attempt.is_flushed && !self.exchange.is_request_done() && !self.exchange.awaits_continue;
        if !attempt.is_established {
            self.retry(
                Failure::new(504, "connection_timeout", format!("the backend accepted no connection within {time}")),
                cx,
            )
        } else if awaits_body || !client_reads || self.exchange.is_tunnel() {
            Err(Failure::new(408, "http_request_error", format!("the client stalled for {time}")))
        } else {
            self.retry(Failure::new(504, "http_response_timeout", format!("the backend was silent for {time}")), cx)
        }
    }

    /// Frees the backend and logs the request.
    pub(super) fn end(&mut self, failure: Option<&Failure>, cx: &mut Context) {
        let attempt = match std::mem::replace(&mut self.stage, Stage::Unassigned) {
            Stage::Assigned(attempt) => Some(attempt),
            _ => None,
        };
        if let Some(attempt) = &attempt {
            if failure.is_none() && self.exchange.keeps_backend && attempt.is_flushed && self.outgoing.unsent() == 0 {
                cx.pool.release(attempt.connection, cx.now);
            } else {
                cx.pool.close(attempt.connection);
            }
        }
        cx.spare.recycle(&mut self.outgoing);
        if self.exchange.is_tunnel() {
            cx.common.shared.counters.tunnels.fetch_sub(1, Relaxed);
        }
        if let Some(request) = &self.logged {
            let forwarded = self.exchange.status.filter(|_| self.exchange.has_response());
            let status = forwarded.or(failure.map(|failure| failure.status)).unwrap_or_default();
            let entry = Entry {
                bytes: self.bytes,
                duration_ms: (cx.now - self.begun).as_micros() as f64 / 1000.0,
                backend: attempt.as_ref().map(|it| it.lease.backend()).or(self.failed.as_ref()).map(|it| &*it.url),
                retries: self.retries,
                error: failure.map(|failure| &*failure.reason),
                ..Entry::new(&self.exchange.origin.request_id, self.demand.client, Some(request), status)
            };
            entry.write(&mut cx.log_lines);
        }
    }
}
