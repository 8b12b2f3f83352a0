//! Serves HTTP connections on the event loop.
//!
//! HTTP requests and TLS handshakes share a time slice in each loop iteration, and connections that miss it are queued.
//! A connection that pipelines more than its budget moves to a second queue, so that it does not delay clients with
//! single requests. Each queue has its own slice, which keeps iterations short regardless of the number of clients.

mod forward;
mod peer_polls;
mod polls;
pub(crate) mod queries;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use mutirao_http::{AllowedSites, Api, HttpCaller, HttpSession, NodeView, Response};
use mutirao_os::wall_clock;
use mutirao_state_machine::{Config, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorCode, Message};
use socket2::SockRef;

use crate::Security;
use crate::access::AccessControl;
use crate::event_loop::subjects::HttpServer;
use crate::sockets::canonical;
use crate::sockets::connection::ConnectionPhase;

/// The time slice for HTTP. It is enough for hundreds of small requests, and far below the election timeouts.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// The budget of a pipelining connection before it must yield, in time and in response bytes.
const PIPELINE_BUDGET: (Duration, usize) = (Duration::from_micros(200), 32 * 1024);

/// The size of the kernel's send buffer for a connection that pipelines requests. By default the system would keep
/// megabytes for each client that does not read.
const SEND_BUFFER: usize = 64 * 1024;

#[derive(Clone, Copy)]
pub(crate) enum SliceQueue {
    Ready,
    /// Connections that pipeline, and viewers of the dashboard.
    Bulk,
}

/// The HTTP state of the event loop.
#[derive(Default)]
pub(crate) struct Web {
    pub(crate) api: Api,
    /// The number of HTTP connections.
    pub(crate) connections: usize,
    /// The number of requests that this worker has forwarded to its master and that await a response.
    forwarded: usize,
    /// The connections waiting for a time slice, indexed by [`SliceQueue`].
    queues: [VecDeque<usize>; 2],
    slice_ends: Time,
    polls: polls::ServerPolls,
    pub(crate) lab: crate::event_loop::controls::LabRequests,
    /// The lab's members, as last loaded. A `GET /lab` request is sent through `presence_requests` to the thread that
    /// reloads them.
    pub(crate) presence: mutirao_dashboard::LabPresence,
    pub(crate) presence_requests: Option<crossbeam_channel::Sender<LinkId>>,
    is_insecure: bool,
}

impl Web {
    pub(crate) fn new(security: &Security, config: &Config, is_insecure: bool) -> Web {
        let advertised = config.advertise.as_ref().map(|address| address.host.to_string());
        let sites = AllowedSites {
            hosts: security.hosts.iter().cloned().chain(advertised).chain(sysinfo::System::host_name()).collect(),
            origins: security.origins.clone(),
            local_names: !config.bind.ip().to_canonical().is_loopback(),
        };
        Web { api: Api::new(sites), is_insecure, ..Web::default() }
    }

    pub(crate) fn has_queued(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }

    pub(crate) fn begin_slice(&mut self, now: Time) {
        self.slice_ends = now + TIME_SLICE;
    }
}

impl HttpServer<'_> {
    /// Gives a connection an HTTP session. Fails if the connection has broken.
    pub(crate) fn start_session(&mut self, slot: usize) -> io::Result<()> {
        let Some(connection) = self.sockets.connections.get(slot) else { return Ok(()) };
        let local = canonical(connection.stream.socket().local_addr()?);
        let remote = canonical(connection.stream.socket().peer_addr()?);
        let link = connection.link;
        let encrypted = connection.stream.is_encrypted();
        let mut caller = HttpCaller::new(remote.ip(), local, encrypted, self.access.connection_rights(connection));
        caller.has_certificate = AccessControl::has_certificate(connection);
        caller.may_prompt |= self.web.is_insecure;
        connection.http = Some(Box::new(HttpSession::new(caller, self.scheduler.now)));
        self.web.connections += 1;
        // A quarter of the connections is reserved for workers and peers.
        let limit = self.sockets.accept_gate.max_accepted - self.sockets.accept_gate.max_accepted / 4;
        if self.web.connections > limit {
            self.respond_busy(link, format!("this node has {limit} HTTP connections already; try again later"));
        }
        Ok(())
    }

    /// HTTP requests and TLS handshakes get a limited time in each loop iteration. If this connection needs that time
    /// and cannot have it now, queues the connection and returns `true`. The caller must then not read it.
    #[inline]
    pub(crate) fn defer_if_no_slice(&mut self, slot: usize) -> bool {
        let Some(connection) = self.sockets.connections.get(slot) else { return false };
        let is_sliced =
            connection.http.is_some() || (self.access.certificates.is_some() && connection.is_protocol_unknown());
        let waits = is_sliced
            && (connection.queued
                || !self.web.queues[SliceQueue::Ready as usize].is_empty()
                || self.scheduler.clock.last() > self.web.slice_ends);
        if waits {
            self.enqueue(slot, SliceQueue::Ready);
        } else if is_sliced && connection.http.is_none() {
            // Refresh the cached clock, so that time spent on TLS handshakes uses up the time slice. Handling an HTTP
            // request refreshes it anyway.
            self.scheduler.clock.now();
        }
        waits
    }

    pub(crate) fn enqueue(&mut self, slot: usize, queue: SliceQueue) {
        if self.sockets.connections.get(slot).is_some_and(|connection| !std::mem::replace(&mut connection.queued, true))
        {
            self.web.queues[queue as usize].push_back(slot);
        }
    }

    /// Takes the next connection out of a queue, unless the time slice has ended.
    pub(crate) fn dequeue(&mut self, queue: SliceQueue) -> Option<usize> {
        while self.scheduler.clock.now() <= self.web.slice_ends {
            let slot = self.web.queues[queue as usize].pop_front()?;
            if self.sockets.connections.get(slot).is_some_and(|connection| std::mem::take(&mut connection.queued)) {
                return Some(slot);
            }
        }
        None
    }

    /// Returns the connection's link if its next request may be read now, and queues the connection if it has used up
    /// its budget. `begun` is when its first request in this loop iteration started, if any.
    #[inline]
    pub(crate) fn may_continue(&mut self, slot: usize, begun: Option<Time>) -> Option<LinkId> {
        let connection = self.sockets.connections.get(slot)?;
        if connection.http.as_ref().is_none_or(|session| session.is_busy()) {
            return None;
        }
        if begun.is_some_and(|begun| {
            self.scheduler.clock.last() > begun + PIPELINE_BUDGET.0 || connection.out.pending() > PIPELINE_BUDGET.1
        }) {
            // Limit the kernel's send buffer. An error can be ignored, because it only means that the connection uses
            // more memory.
            let _ = SockRef::from(&*connection.stream.socket()).set_send_buffer_size(SEND_BUFFER);
            self.enqueue(slot, SliceQueue::Bulk);
            return None;
        }
        Some(connection.link)
    }

    /// Responds to the request that waits on this link, if the link still exists.
    pub(crate) fn respond(&mut self, link: LinkId, response: Response) {
        let Some(slot) = self.sockets.connections.find(link) else { return };
        self.with_session(slot, |session, api, view, out| session.respond(api, view, response, out));
    }

    /// Refuses the request on `link`, because a limit is reached.
    pub(crate) fn respond_busy(&mut self, link: LinkId, detail: impl Into<String>) {
        self.respond(link, Response::error(ErrorCode::Busy, detail));
    }

    /// Writes a message from the core to an HTTP connection. `None` means that the core dropped the request.
    pub(crate) fn write(&mut self, slot: usize, message: Option<&Message>) {
        self.with_session(slot, |session, api, view, out| match message {
            Some(message) => session.answer(api, view, message, out),
            None => {
                let detail = "the request ended without an answer; it may have been carried out";
                session.respond(api, view, Response::error(ErrorCode::Lost, detail), out);
            }
        });
    }

    /// Runs a step of an HTTP session, then counts its response and closes or resumes the connection.
    #[inline]
    pub(crate) fn with_session<T>(
        &mut self,
        slot: usize,
        step: impl FnOnce(&mut HttpSession, &mut Api, NodeView<'_>, &mut Vec<u8>) -> T,
    ) -> Option<T> {
        let connection =
            self.sockets.connections.get(slot).filter(|connection| connection.phase == ConnectionPhase::Open)?;
        let session = connection.http.as_mut()?;
        let view = NodeView {
            node: self.core.view(),
            account_key: self.sockets.accept_gate.account_key(),
            authority: &self.access.authority,
            now: self.scheduler.clock.last(),
            wall: wall_clock(),
        };
        let result = step(session, &mut self.web.api, view, connection.out.buffer(&mut self.sockets.pool));
        if let Some(served) = session.served.take() {
            let took = self.scheduler.clock.now().since(served.started_at);
            self.web.api.record_response(served.status, took);
            self.metrics.http(served.route, served.path, served.status, took);
            if let Some(code) = &served.code {
                self.metrics.error(code);
            }
        }
        if session.is_closing() {
            self.writer().disconnect_later(slot, "the HTTP exchange has ended");
        } else if connection.deferred_input.is_some() && !session.is_busy() {
            self.sockets.schedule_reread(slot);
        }
        self.sockets.mark_dirty(slot);
        Some(result)
    }
}
