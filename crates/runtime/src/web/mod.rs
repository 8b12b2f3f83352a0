//! Serves HTTP connections on the event loop.
//!
//! HTTP requests and TLS handshakes share a time slice in each turn. Connections that are ready after it has ended wait in
//! a queue. A connection that pipelines more work than its share goes to a second queue, so that it does not delay clients
//! with single requests. Each queue has its own slice. So a turn ends soon, however many clients there are.

pub(crate) mod polls;
pub(crate) mod questions;
mod roll_calls;
mod upward;

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_http::{Api, Caller, Need, Response, Session, Sites, View};
use mutirao_state_machine::{Config, Input, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorCode, Message, ServerId, Turn};
use socket2::SockRef;

use crate::Security;
use crate::event_loop::clock::wall_clock;
use crate::event_loop::links::canonical;
use crate::event_loop::reactor::Reactor;
use crate::metrics::Metrics;
use crate::sockets::connection::Phase;

/// The most tokens and certificates in the metrics. The most urgent ones are shown.
const MAX_CREDENTIALS: usize = 1000;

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

impl Reactor {
    pub(crate) fn begin_http(&mut self, slot: usize) {
        let Some(connection) = self.connections.get(slot) else { return };
        let socket = connection.stream.socket();
        let (Ok(local), Ok(remote)) = (socket.local_addr().map(canonical), socket.peer_addr().map(canonical)) else {
            return self.close(slot, "the connection broke");
        };
        let (link, encrypted) = (connection.link, connection.stream.is_encrypted());
        let caller = Caller::new(remote.ip(), local, encrypted, self.access.basic_rights(remote.ip(), encrypted));
        connection.http = Some(Box::new(Session::new(caller, self.now)));
        self.web.connections += 1;
        // The rest is kept for workers and peers.
        let most = self.max_accepted - self.max_accepted / 4;
        if self.web.connections > most {
            self.respond(
                link,
                Response::error(ErrorCode::Busy, format!("this node has {most} HTTP connections already")),
            );
        }
    }

    /// Queues a connection instead of reading it, if it needs a time slice and cannot have one now.
    #[inline]
    pub(crate) fn waits_for_slice(&mut self, slot: usize) -> bool {
        let Some(connection) = self.connections.get(slot) else { return false };
        let is_sliced = connection.http.is_some() || (self.access.certificates.is_some() && connection.is_opening());
        let waits = is_sliced
            && (connection.queued
                || !self.web.queues[Queue::Ready as usize].is_empty()
                || self.clock.last() > self.web.slice_ends);
        if waits {
            self.enqueue(slot, Queue::Ready);
        } else if is_sliced && connection.http.is_none() {
            // Requests read the clock anyway; handshakes do not.
            self.clock.now();
        }
        waits
    }

    pub(crate) fn enqueue(&mut self, slot: usize, queue: Queue) {
        if self.connections.get(slot).is_some_and(|connection| !std::mem::replace(&mut connection.queued, true)) {
            self.web.queues[queue as usize].push_back(slot);
        }
    }

    /// Gives a time slice to the connections that wait for one.
    pub(crate) fn serve_queues(&mut self, buffer: &mut [u8]) {
        if self.web.has_queued() {
            self.serve_queue(Queue::Ready, buffer);
            self.serve_queue(Queue::Bulk, buffer);
        }
    }

    fn serve_queue(&mut self, queue: Queue, buffer: &mut [u8]) {
        self.worked = true;
        self.web.begin_slice(self.clock.now());
        while self.clock.now() <= self.web.slice_ends
            && let Some(slot) = self.web.queues[queue as usize].pop_front()
        {
            if self.connections.get(slot).is_some_and(|connection| std::mem::take(&mut connection.queued)) {
                self.update_viewer(slot);
                self.resume(slot, buffer);
            }
        }
    }

    /// Handles the requests in `input`, and keeps those that must wait.
    pub(crate) fn serve_http(&mut self, slot: usize, mut input: &[u8]) {
        let (begun, all) = (self.clock.now(), input.len());
        while !input.is_empty() {
            let Some(connection) = self.connections.get(slot) else { return };
            let link = connection.link;
            if connection.http.as_ref().is_none_or(|session| session.is_busy()) {
                return self.hold(slot, input);
            }
            if input.len() < all && (self.clock.last() > begun + SHARE.0 || connection.out.pending() > SHARE.1) {
                // If this fails, the connection only takes more memory.
                let _ = SockRef::from(&*connection.stream.socket()).set_send_buffer_size(SEND_BUFFER);
                self.enqueue(slot, Queue::Bulk);
                return self.hold(slot, input);
            }
            match self.with_http(slot, |session, api, view, out| session.poll(api, view, &mut input, out)).flatten() {
                None => {}
                Some(Need::Core(request)) => self.ask_core(slot, link, None, request),
                Some(Need::Peer(master, request)) => self.ask_core(slot, link, Some(&master), request),
                Some(Need::Board { streams }) => self.add_viewer(slot, link, streams),
                Some(Need::RollCall(call)) => self.begin_roll_call(link, call),
                Some(Need::Master(request)) => self.pass_to_master(link, *request),
                Some(Need::Resolve(registration)) => self.register(link, *registration),
                Some(Need::Transfer(transfer)) => return self.hand_over(slot, link, transfer, input),
                Some(Need::Metrics) => {
                    let text = self.render_metrics();
                    self.respond(link, Response::new(Metrics::CONTENT_TYPE, text.into_bytes()));
                }
            }
        }
    }

    /// `at`: the master to pass the request on to.
    fn ask_core(&mut self, slot: usize, link: LinkId, at: Option<&ServerId>, request: Body) {
        let (turn, mut message) = (Turn::ANY, Message::plain(request));
        // A node that checks no messages skips `admit`, but a proxy may still report its certificate.
        self.note_caller(slot, &message.body);
        if self.introduce(slot) && (!self.access.is_active || self.admit(slot, Some(turn), &mut message)) {
            match at {
                Some(master) => self.relay(slot, link, master, message.body),
                None => self.pass_in_burst(Input::Request { link, turn, message }),
            }
        }
    }

    fn render_metrics(&mut self) -> String {
        self.pass_heartbeats();
        self.end_burst();
        if let Some(services) = &self.services {
            self.metrics.cache(services.cache_counts());
        }
        self.metrics.free_bytes = self.free_bytes();
        let credentials = crate::expiry::metrics(&self.lifetimes(true, MAX_CREDENTIALS));
        self.metrics.render(self.node.view(), self.connections.inbound(), self.now) + &credentials
    }

    /// Responds to the request that waits on this link, if the link still exists.
    pub(crate) fn respond(&mut self, link: LinkId, response: Response) {
        let Some(slot) = self.connections.find(link) else { return };
        self.with_http(slot, |session, api, view, out| session.respond(api, view, response, out));
    }

    /// Writes what the core sends to an HTTP connection. `None`: the core has dropped the request.
    pub(crate) fn write_http(&mut self, slot: usize, message: Option<&Message>) {
        self.with_http(slot, |session, api, view, out| match message {
            Some(message) => session.answer(api, view, message, out),
            None => {
                let detail = "the request ended without an answer; it may have been carried out";
                session.respond(api, view, Response::error(ErrorCode::Lost, detail), out);
            }
        });
    }

    /// Runs a step of an HTTP session, then counts its response and closes or resumes the connection.
    #[inline]
    pub(crate) fn with_http<T>(
        &mut self,
        slot: usize,
        step: impl FnOnce(&mut Session, &mut Api, View<'_>, &mut Vec<u8>) -> T,
    ) -> Option<T> {
        let connection = self.connections.get(slot).filter(|connection| connection.phase == Phase::Open)?;
        let session = connection.http.as_mut()?;
        let view = View {
            node: self.node.view(),
            authority: &self.access.authority,
            now: self.clock.last(),
            wall: wall_clock(),
        };
        let result = step(session, &mut self.web.api, view, connection.out.buffer(&mut self.pool));
        if let Some(served) = session.served.take() {
            let took = self.clock.now().since(served.begun);
            self.web.api.count(served.status, took);
            self.metrics.http(served.route, served.path, served.status, took);
            served.code.iter().for_each(|code| self.metrics.error(code));
        }
        if session.is_closing() {
            self.hang_up_later(slot, "the HTTP exchange has ended");
        } else if connection.held.is_some() && !session.is_busy() {
            self.read_again(slot);
        }
        self.mark_dirty(slot);
        Some(result)
    }
}
