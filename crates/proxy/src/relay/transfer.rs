//! The lifecycle of a proxied request: queueing for a backend, attempts, retries and timeouts.
//!
//! Errors from these methods are final: retries are exhausted or unsafe. The caller must then call
//! [`ProxiedRequest::end`].

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_http_framing::Head;
use mutirao_wire::time::human_duration;

use super::access_log::{AccessLogEntry, LoggedRequest};
use super::event_loop::LoopContext;
use super::exchange::HttpExchange;
use super::failure::ProxyFailure;
use super::headers::{ClientPeer, RequestOrigin, replace_host};
use super::pool::MAX_IDLE_TIME;
use super::queue::{PickRequest, PickResult, QueueTicket};
use super::socket::{Buffer, SocketInput, WINDOW};
use crate::{Backend, BackendLease, ForwardingConfig, UnansweredGuard};

/// A request that cannot be retried only reuses a connection that has been idle for less than this. Servers close idle
/// connections after 2 s or more, and a request that races with the close is lost.
const SAFE_IDLE_TIME: Duration = Duration::from_secs(1);

/// The idle timeout of a WebSocket.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) struct ProxiedRequest {
    pub(super) exchange: HttpExchange,
    /// The key of the client.
    client: usize,
    selector: PickRequest,
    stage: RequestStage,
    /// The request bytes for the backend. Up to [`WINDOW`] sent bytes are retained for a retry.
    outgoing: Buffer,
    /// Whether `outgoing` still holds the request from its first byte.
    is_replayable: bool,
    /// Whether a pooled connection has failed, so that only new ones are used.
    avoids_pool: bool,
    /// Whether to leave the client's sticky cookie unchanged, although another backend serves the retry. Set if the
    /// sticky backend accepted this request and then failed. The fault may be limited to one page, so the session stays
    /// on that backend until its health checks fail.
    keeps_cookie: bool,
    /// Why the previous attempt failed.
    last_failure: Option<ProxyFailure>,
    /// The backend that failed last.
    failed_backend: Option<Arc<Backend>>,
    retries: usize,
    started: Instant,
    /// When the current stage began or last transferred data.
    last_progress: Instant,
    /// The number of response bytes forwarded so far.
    bytes: u64,
    /// The request details for the access log, or `None` if it is disabled.
    logged: Option<Box<LoggedRequest>>,
}

enum RequestStage {
    Unassigned,
    Queued(QueueTicket),
    Assigned(BackendAttempt),
}

struct BackendAttempt {
    lease: BackendLease,
    /// The connection's key in the pool.
    connection: usize,
    is_established: bool,
    /// Whether the connection was reused and has received nothing since. The backend may already have closed it.
    may_be_stale: bool,
    /// Marks a new backend connection as waiting for a response. It is dropped when the first byte arrives.
    waiting: Option<UnansweredGuard>,
    /// Whether all of `outgoing` has been sent.
    is_flushed: bool,
    started: Instant,
}

impl ProxiedRequest {
    /// Matches a request to its route. Call [`ProxiedRequest::acquire_backend`] to start forwarding it.
    pub(super) fn new(
        head: &Head<'_>,
        peer: &ClientPeer,
        client: usize,
        cx: &mut LoopContext,
    ) -> Result<Box<ProxiedRequest>, ProxyFailure> {
        let request_id = cx.request_id();
        let proxy_id = &cx.common.shared.id;
        if head.method.eq_ignore_ascii_case("CONNECT") {
            return Err(ProxyFailure::bad_request(400, "a reverse proxy does not support CONNECT"));
        }
        if head.field("x-proxy-id") == Some(proxy_id) {
            return Err(ProxyFailure::new(
                502,
                "proxy_loop_detected",
                "request loop: a backend leads back to this proxy",
            ));
        }
        let unrouted = || ProxyFailure::new(404, "destination_not_found", "no route matches this host and path");
        let route = cx.table.route(head.host_name(), head.path).ok_or_else(unrouted)?;
        let origin = RequestOrigin::of(head, peer, &cx.table.forwarding.trusted_proxies, request_id);
        let mut outgoing = Buffer::default();
        Ok(Box::new(ProxiedRequest {
            selector: PickRequest {
                route: route.clone(),
                client: origin.ip,
                pinned: route.pinned_backend(head),
                tried: Vec::new(),
            },
            exchange: HttpExchange::new(head, peer, origin, proxy_id, cx.buffers.ensure_allocated(&mut outgoing)),
            client,
            stage: RequestStage::Unassigned,
            outgoing,
            is_replayable: true,
            avoids_pool: false,
            keeps_cookie: false,
            last_failure: None,
            failed_backend: None,
            retries: 0,
            started: cx.now,
            last_progress: cx.now,
            bytes: 0,
            logged: cx.table.forwarding.access_log.then(|| Box::new(LoggedRequest::of(head))),
        }))
    }

    /// Begins an attempt, or joins the queue.
    pub(super) fn acquire_backend(&mut self, cx: &mut LoopContext) -> Result<(), ProxyFailure> {
        if cx.common.queue.is_empty()
            && let Some(grant) = self.selector.pick(cx.now)
        {
            return self.attempt(grant, cx);
        }
        self.stage = RequestStage::Queued(cx.common.queue.join(self.selector.clone(), (cx.index, self.client)));
        self.last_progress = cx.now;
        Ok(())
    }

    /// Handles the backend that the wait queue has chosen for ticket `number`. The choice is ignored if that ticket
    /// belonged to an earlier request of this client.
    pub(super) fn on_granted(
        &mut self,
        number: u64,
        grant: PickResult,
        cx: &mut LoopContext,
    ) -> Result<(), ProxyFailure> {
        match &self.stage {
            RequestStage::Queued(ticket) if ticket.number == number => self.attempt(grant, cx),
            _ => Ok(()),
        }
    }

    fn attempt(&mut self, grant: PickResult, cx: &mut LoopContext) -> Result<(), ProxyFailure> {
        let unavailable = |reason| ProxyFailure::new(503, "destination_unavailable", reason);
        let lease = grant.map_err(|reason| self.last_failure.take().unwrap_or_else(|| unavailable(reason)))?;
        if let Some(failed) = self.failed_backend.take() {
            failed.record_retry();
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
                    return Err(ProxyFailure::new(503, "proxy_internal_error", "the proxy is out of file descriptors"));
                }
                Err(error) => return self.fail_over(lease, ProxyFailure::connection_error(&error), cx),
            };
        let is_established = pooled.is_some();
        let may_be_stale = pooled.is_some();
        if self.selector.route.rewrites_host {
            replace_host(&mut self.outgoing.bytes, &lease.authority);
        }
        self.stage = RequestStage::Assigned(BackendAttempt {
            waiting: pooled.is_none().then(|| lease.backend().on_connect(cx.now)),
            lease,
            connection,
            is_established,
            may_be_stale,
            is_flushed: false,
            started: cx.now,
        });
        self.last_progress = cx.now;
        Ok(())
    }

    /// Whether the request can be retried without duplicating a side effect or mixing two responses.
    fn is_safe_to_retry(&self) -> bool {
        self.is_replayable && self.exchange.status.is_none() && (self.exchange.is_idempotent || self.outgoing.sent == 0)
    }

    /// Ends the running attempt, and begins another if that is safe.
    fn retry(&mut self, failure: ProxyFailure, cx: &mut LoopContext) -> Result<(), ProxyFailure> {
        // A client can make a healthy backend reset its WebSocket, so that must not count against the backend.
        if self.exchange.is_tunnel() {
            return Err(failure);
        }
        let RequestStage::Assigned(attempt) = std::mem::replace(&mut self.stage, RequestStage::Unassigned) else {
            return Err(failure);
        };
        cx.pool.close(attempt.connection);
        // Closing an idle connection is no fault of the backend, so the same backend gets another try.
        if attempt.may_be_stale && failure.status == 502 && self.is_safe_to_retry() {
            self.avoids_pool = true;
            self.outgoing.sent = 0;
            return self.attempt(Ok(attempt.lease), cx);
        }
        self.keeps_cookie |= attempt.is_established
            && self.selector.pinned == Some(attempt.lease.id)
            && attempt.lease.has_health_checks();
        self.fail_over(attempt.lease, failure, cx)
    }

    fn fail_over(
        &mut self,
        lease: BackendLease,
        mut failure: ProxyFailure,
        cx: &mut LoopContext,
    ) -> Result<(), ProxyFailure> {
        lease.record_failure(failure.private_reason.as_deref().unwrap_or(&failure.reason), cx.now);
        self.failed_backend = Some(Arc::clone(lease.backend()));
        if !self.is_safe_to_retry() {
            *failure.reason.to_mut() += "; the request may have been carried out, and was not repeated";
            return Err(failure);
        }
        if self.selector.tried.len() >= usize::from(cx.table.forwarding.retries) {
            return Err(failure);
        }
        self.selector.tried.push(lease.id);
        self.selector.refresh(&cx.table);
        self.last_failure = Some(failure);
        self.outgoing.sent = 0;
        drop(lease);
        self.acquire_backend(cx)
    }

    /// Whether more of the request can be taken from the client.
    pub(super) fn wants_input(&self) -> bool {
        !self.exchange.is_request_done() && self.outgoing.has_space()
    }

    pub(super) fn relay_request(&mut self, input: &mut &[u8], cx: &mut LoopContext) -> Result<(), ProxyFailure> {
        self.record_progress(cx.now);
        self.exchange.relay_request(input, cx.buffers.ensure_allocated(&mut self.outgoing))
    }

    pub(super) fn on_request_eof(&mut self, now: Instant) -> Result<(), ProxyFailure> {
        self.record_progress(now);
        let is_complete = self.exchange.on_request_eof(&mut self.outgoing.bytes);
        is_complete.then_some(()).ok_or_else(|| ProxyFailure::bad_request(400, "the request body is incomplete"))
    }

    /// Resets the inactivity timeout. The queue and connect timeouts are not extended.
    pub(super) fn record_progress(&mut self, now: Instant) {
        if let RequestStage::Assigned(BackendAttempt { is_established: true, .. }) = self.stage {
            self.last_progress = now;
        }
    }

    /// Whether [`ProxiedRequest::read`] may return data.
    pub(super) fn has_input(&self, cx: &mut LoopContext) -> bool {
        let RequestStage::Assigned(attempt) = &self.stage else { return false };
        !self.exchange.is_response_done() && cx.pool.socket(attempt.connection).has_input()
    }

    /// Reads from the backend once, and appends the response bytes for the client to `output`.
    pub(super) fn read(
        &mut self,
        output: &mut Buffer,
        scratch: &mut [u8],
        cx: &mut LoopContext,
    ) -> Result<(), ProxyFailure> {
        self.receive(output, scratch, cx).or_else(|failure| self.retry(failure, cx))
    }

    fn receive(&mut self, output: &mut Buffer, scratch: &mut [u8], cx: &mut LoopContext) -> Result<(), ProxyFailure> {
        let RequestStage::Assigned(attempt) = &mut self.stage else { return Ok(()) };
        let lost = |error: io::Error| ProxyFailure::connection_error(&error);
        if !attempt.is_established {
            attempt.is_established = cx.pool.establish(attempt.connection, scratch).map_err(lost)?;
            return Ok(());
        }
        if !output.has_space() || self.exchange.is_response_done() {
            return Ok(());
        }
        let socket = cx.pool.socket(attempt.connection);
        let bytes = match socket.receive(scratch).map_err(lost)? {
            SocketInput::Bytes(bytes) => bytes,
            SocketInput::Nothing => return Ok(()),
            SocketInput::End if self.exchange.on_response_eof(&mut output.bytes) => {
                self.last_progress = cx.now;
                return Ok(());
            }
            SocketInput::End => return Err(lost(ErrorKind::UnexpectedEof.into())),
        };
        attempt.may_be_stale = false;
        attempt.waiting = None;
        self.exchange.client_keep_alive &= cx.stop_by.is_none();
        let mut rest = &*bytes;
        let out = cx.buffers.ensure_allocated(output);
        let before = out.len();
        let had_response = self.exchange.has_response();
        let secure = self.exchange.origin.secure;
        self.exchange.relay_response(&mut rest, out, |status| {
            let is_new_session = status < 500 && !self.keeps_cookie && self.selector.pinned != Some(attempt.lease.id);
            if is_new_session { self.selector.route.cookie(&attempt.lease, secure) } else { None }
        })?;
        socket.put_back(rest, true);
        self.bytes += (out.len() - before) as u64;
        self.last_progress = cx.now;
        if let Some(status) = self.exchange.status.filter(|_| !had_response && self.exchange.has_response()) {
            attempt.lease.record_response(status, cx.now - attempt.started, cx.now);
            if self.exchange.is_tunnel() {
                cx.common.shared.counters.tunnels.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    /// Writes to the backend.
    pub(super) fn write(&mut self, cx: &mut LoopContext) {
        let RequestStage::Assigned(attempt @ BackendAttempt { is_established: true, .. }) = &mut self.stage else {
            return;
        };
        let socket = cx.pool.socket(attempt.connection);
        let before = self.outgoing.sent;
        // Ignore write errors, because a backend may respond early and close. The next read returns that response or
        // the error.
        let sent = socket.send(&mut self.outgoing);
        attempt.is_flushed = matches!(sent, Ok(true));
        if self.exchange.is_tunnel() && (sent.is_err() || (attempt.is_flushed && self.exchange.is_request_done())) {
            socket.shut_down();
        }
        if self.outgoing.sent > before {
            self.last_progress = cx.now;
        }
        if self.outgoing.sent > WINDOW || self.exchange.has_response() {
            self.is_replayable = false;
            cx.buffers.discard_sent(&mut self.outgoing);
        }
    }

    /// Whether the exchange with the backend is finished in both directions.
    pub(super) fn is_complete(&self, cx: &mut LoopContext) -> bool {
        let RequestStage::Assigned(attempt) = &self.stage else { return false };
        self.exchange.is_response_done()
            && (!self.exchange.is_tunnel() || cx.pool.socket(attempt.connection).is_shut_down())
    }

    pub(super) fn has_connection(&self) -> bool {
        matches!(self.stage, RequestStage::Assigned(_))
    }

    pub(super) fn deadline(&self, settings: &ForwardingConfig) -> Instant {
        let exchange = &self.exchange;
        self.last_progress
            + match &self.stage {
                RequestStage::Unassigned | RequestStage::Queued(_) => settings.queue_timeout,
                RequestStage::Assigned(attempt) if !attempt.is_established => settings.connect_timeout,
                _ if exchange.is_tunnel() && !exchange.is_request_done() && !exchange.is_response_done() => {
                    TUNNEL_TIMEOUT
                }
                _ => settings.timeout,
            }
    }

    /// Handles a timeout, attributing it to the side that stalled. `client_reads` says whether the client is consuming
    /// its output.
    pub(super) fn expire(&mut self, client_reads: bool, cx: &mut LoopContext) -> Result<(), ProxyFailure> {
        let time = human_duration(self.deadline(&cx.table.forwarding) - self.last_progress);
        let RequestStage::Assigned(attempt) = &self.stage else {
            return Err(ProxyFailure::new(
                503,
                "connection_limit_reached",
                format!("all backends were busy for {time}"),
            ));
        };
        let awaits_body = attempt.is_flushed && !self.exchange.is_request_done() && !self.exchange.awaits_continue;
        if !attempt.is_established {
            self.retry(
                ProxyFailure::new(
                    504,
                    "connection_timeout",
                    format!("the backend accepted no connection within {time}"),
                ),
                cx,
            )
        } else if awaits_body || !client_reads || self.exchange.is_tunnel() {
            Err(ProxyFailure::new(
                408,
                "http_request_error",
                format!("the client stopped sending or reading data for {time}"),
            ))
        } else {
            self.retry(
                ProxyFailure::new(504, "http_response_timeout", format!("the backend sent nothing for {time}")),
                cx,
            )
        }
    }

    /// Frees the backend and logs the request.
    pub(super) fn end(&mut self, failure: Option<&ProxyFailure>, cx: &mut LoopContext) {
        let attempt = match std::mem::replace(&mut self.stage, RequestStage::Unassigned) {
            RequestStage::Assigned(attempt) => Some(attempt),
            _ => None,
        };
        if let Some(attempt) = &attempt {
            if failure.is_none()
                && self.exchange.backend_keep_alive
                && attempt.is_flushed
                && self.outgoing.unsent() == 0
            {
                cx.pool.release(attempt.connection, cx.now);
            } else {
                cx.pool.close(attempt.connection);
            }
        }
        cx.buffers.recycle(&mut self.outgoing);
        if self.exchange.is_tunnel() {
            cx.common.shared.counters.tunnels.fetch_sub(1, Relaxed);
        }
        if let Some(request) = &self.logged {
            let forwarded = self.exchange.status.filter(|_| self.exchange.has_response());
            let status = forwarded.or(failure.map(|failure| failure.status)).unwrap_or_default();
            let entry = AccessLogEntry {
                bytes: self.bytes,
                duration_ms: (cx.now - self.started).as_micros() as f64 / 1000.0,
                backend: attempt
                    .as_ref()
                    .map(|it| it.lease.backend())
                    .or(self.failed_backend.as_ref())
                    .map(|it| &*it.url),
                retries: self.retries,
                error: failure.map(|failure| &*failure.reason),
                ..AccessLogEntry::new(&self.exchange.origin.request_id, self.selector.client, Some(request), status)
            };
            entry.write(&mut cx.log_lines);
        }
    }
}
