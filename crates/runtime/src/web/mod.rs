//! Serves HTTP connections on the event loop.
//!
//! HTTP requests and TLS handshakes share a time slice in each turn. Connections that are ready after it has ended wait
//! in a queue. A connection that pipelines more work than its share goes to a second queue, so that it does not delay
//! clients with single requests. Each queue has its own slice. So a turn ends soon, however many clients there are.

mod polls;
pub(crate) mod questions;
mod roll_calls;
mod upward;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use mutirao_http::{Api, Caller, Response, Session, Sites, View};
use mutirao_os::wall_clock;
use mutirao_state_machine::{Config, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorCode, Message};
use socket2::SockRef;

use crate::Security;
use crate::event_loop::subjects::HttpServer;
use crate::sockets::canonical;
use crate::sockets::connection::Phase;

/// Enough for hundreds of small requests, and far below the timeouts of elections.
const SLICE: Duration = Duration::from_millis(2);

/// The share of a connection with pipelined requests: this much time, or this many bytes of responses.
const SHARE: (Duration, usize) = (Duration::from_micros(200), 32 * 1024);

/// The send buffer of such a connection. By default the system would keep megabytes for each client that does not read.
const SEND_BUFFER: usize = 64 * 1024;

#[derive(Clone, Copy)]
pub(crate) enum Queue {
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
    /// The number of requests that this worker has passed on to its master, and that wait.
    upward: usize,
    /// Slots that wait for a time slice, by [`Queue`].
    queues: [VecDeque<usize>; 2],
    slice_ends: Time,
    polls: polls::Polls,
    pub(crate) lab: crate::event_loop::controls::LabRequests,
    /// Who has joined the lab, and where requests of `GET /lab` go to have that read anew.
    pub(crate) attendance: mutirao_dashboard::Attendance,
    pub(crate) attendance_requests: Option<crossbeam_channel::Sender<LinkId>>,
}

impl Web {
    pub(crate) fn new(security: &Security, config: &Config) -> Web {
        let advertised = config.advertise.as_ref().map(|address| address.host.to_string());
        let sites = Sites {
            hosts: security.hosts.iter().cloned().chain(advertised).chain(sysinfo::System::host_name()).collect(),
            origins: security.origins.clone(),
            local_names: !config.bind.ip().to_canonical().is_loopback(),
        };
        Web { api: Api::new(sites), ..Web::default() }
    }

    pub(crate) fn has_queued(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }

    pub(crate) fn begin_slice(&mut self, now: Time) {
        self.slice_ends = now + SLICE;
    }
}

impl HttpServer<'_> {
    /// Gives a connection an HTTP session. Fails if the connection has broken.
    pub(crate) fn begin(&mut self, slot: usize) -> io::Result<()> {
        let Some(connection) = self.sockets.connections.get(slot) else { return Ok(()) };
        let local = canonical(connection.stream.socket().local_addr()?);
        let remote = canonical(connection.stream.socket().peer_addr()?);
        let link = connection.link;
        let encrypted = connection.stream.is_encrypted();
        let caller = Caller::new(remote.ip(), local, encrypted, self.access.basic_rights(remote.ip(), encrypted));
        connection.http = Some(Box::new(Session::new(caller, self.scheduler.now)));
        self.web.connections += 1;
        // The rest is kept for workers and peers.
        let most = self.sockets.entrance.max_accepted - self.sockets.entrance.max_accepted / 4;
        if self.web.connections > most {
            self.respond(
                link,
                Response::error(ErrorCode::Busy, format!("this node has {most} HTTP connections already")),
            );
        }
        Ok(())
    }

    /// Queues a connection instead of reading it, if it needs a time slice and cannot have one now.
    #[inline]
    pub(crate) fn waits_for_slice(&mut self, slot: usize) -> bool {
        let Some(connection) = self.sockets.connections.get(slot) else { return false };
        let is_sliced = connection.http.is_some() || (self.access.certificates.is_some() && connection.is_opening());
        let waits = is_sliced
            && (connection.queued
                || !self.web.queues[Queue::Ready as usize].is_empty()
                || self.scheduler.clock.last() > self.web.slice_ends);
        if waits {
            self.enqueue(slot, Queue::Ready);
        } else if is_sliced && connection.http.is_none() {
            // Requests read the clock anyway; handshakes do not.
            self.scheduler.clock.now();
        }
        waits
    }

    pub(crate) fn enqueue(&mut self, slot: usize, queue: Queue) {
        if self.sockets.connections.get(slot).is_some_and(|connection| !std::mem::replace(&mut connection.queued, true))
        {
            self.web.queues[queue as usize].push_back(slot);
        }
    }

    /// Takes the next connection out of a queue, unless the time slice has ended.
    pub(crate) fn dequeue(&mut self, queue: Queue) -> Option<usize> {
        while self.scheduler.clock.now() <= self.web.slice_ends {
            let slot = self.web.queues[queue as usize].pop_front()?;
            if self.sockets.connections.get(slot).is_some_and(|connection| std::mem::take(&mut connection.queued)) {
                return Some(slot);
            }
        }
        None
    }

    /// The link of a connection, if its next request may be read now. `begun`: when its earlier requests of this turn
    /// began, if there were any. One that has used up its share is queued.
    #[inline]
    pub(crate) fn may_continue(&mut self, slot: usize, begun: Option<Time>) -> Option<LinkId> {
        let connection = self.sockets.connections.get(slot)?;
        if connection.http.as_ref().is_none_or(|session| session.is_busy()) {
            return None;
        }
        if begun
            .is_some_and(|begun| self.scheduler.clock.last() > begun + SHARE.0 || connection.out.pending() > SHARE.1)
        {
            // If this fails, the connection only takes more memory.
            let _ = SockRef::from(&*connection.stream.socket()).set_send_buffer_size(SEND_BUFFER);
            self.enqueue(slot, Queue::Bulk);
            return None;
        }
        Some(connection.link)
    }

    /// Responds to the request that waits on this link, if the link still exists.
    pub(crate) fn respond(&mut self, link: LinkId, response: Response) {
        let Some(slot) = self.sockets.connections.find(link) else { return };
        self.with_session(slot, |session, api, view, out| session.respond(api, view, response, out));
    }

    /// Writes what the core sends to an HTTP connection. `None`: the core has dropped the request.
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
        step: impl FnOnce(&mut Session, &mut Api, View<'_>, &mut Vec<u8>) -> T,
    ) -> Option<T> {
        let connection = self.sockets.connections.get(slot).filter(|connection| connection.phase == Phase::Open)?;
        let session = connection.http.as_mut()?;
        let view = View {
            node: self.core.view(),
            authority: &self.access.authority,
            passes: self.access.passes.as_ref(),
            now: self.scheduler.clock.last(),
            wall: wall_clock(),
        };
        let result = step(session, &mut self.web.api, view, connection.out.buffer(&mut self.sockets.pool));
        if let Some(served) = session.served.take() {
            let took = self.scheduler.clock.now().since(served.begun);
            self.web.api.count(served.status, took);
            self.metrics.http(served.route, served.path, served.status, took);
            if let Some(code) = &served.code {
                self.metrics.error(code);
            }
        }
        if session.is_closing() {
            self.writer().hang_up_later(slot, "the HTTP exchange has ended");
        } else if connection.held.is_some() && !session.is_busy() {
            self.sockets.read_again(slot);
        }
        self.sockets.mark_dirty(slot);
        Some(result)
    }
}
