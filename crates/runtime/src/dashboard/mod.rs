//! Collects the state of the cluster while somebody looks at it, and sends it to the viewers.
//!
//! The work does not grow with the viewers, apart from one write for each, which happens in the time slices of HTTP. A viewer
//! that has not taken its last event skips patches and gets a new snapshot.

pub mod class;

use std::time::Duration;

use mutirao_dashboard::{Collector, Feed, Known};
use mutirao_http::Response;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorCode, NodeEntry, Role, ServerId};

use crate::event_loop::clock::wall_clock;
use crate::event_loop::reactor::Reactor;
use crate::web::questions::Purpose;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state is published without the masters that have not answered after this time.
const ANSWERS_WITHIN: Duration = Duration::from_millis(300);

/// Collecting goes on this long after the last viewer, for clients that poll.
const LINGER: Duration = Duration::from_secs(10);

/// For each this many bytes of a patch, one publication is skipped, and at most [`MAX_SKIPPED`].
const BYTES_PER_SECOND: usize = 4000;
const MAX_SKIPPED: usize = 2;

const MAX_VIEWERS: usize = 4096;

struct Viewer {
    /// Whether it follows the stream, instead of waiting for one state.
    streams: bool,
    /// The version of the state that it has.
    has: Option<u64>,
}

/// The dashboard of this node. It exists only while somebody looks.
#[derive(Default)]
pub(crate) struct Dashboard {
    collector: Collector,
    feed: Feed,
    /// The number of publications, and the event that leads to the last one.
    version: u64,
    patch: String,
    to_skip: usize,
    viewers: SortedMap<LinkId, Viewer>,
    last_viewed: Time,
    poll_at: Time,
    publish_at: Option<Time>,
}

impl Dashboard {
    /// When [`Reactor::serve_dashboard`] is due.
    pub(crate) fn deadline(&self) -> Time {
        self.publish_at.unwrap_or(self.poll_at)
    }
}

impl Reactor {
    /// Takes a request for the state, or for its stream.
    pub(crate) fn add_viewer(&mut self, slot: usize, link: LinkId, streams: bool) {
        let dashboard = self.dashboard.get_or_insert_default();
        if dashboard.viewers.len() >= MAX_VIEWERS {
            return self
                .respond(link, Response::error(ErrorCode::Busy, format!("{MAX_VIEWERS} viewers are here already")));
        }
        dashboard.last_viewed = self.now;
        dashboard.viewers.insert(link, Viewer { streams, has: None });
        if streams {
            self.respond(link, Response::event_stream());
        }
        self.update_viewer(slot);
    }

    /// Sends what a connection lacks, if it is a viewer.
    pub(crate) fn update_viewer(&mut self, slot: usize) {
        let (Some(dashboard), Some(connection)) = (&mut self.dashboard, self.connections.get(slot)) else { return };
        let (link, version) = (connection.link, dashboard.version);
        let Some(viewer) = dashboard.viewers.get_mut(&link).filter(|it| version > 0 && it.has != Some(version)) else {
            return;
        };
        if !viewer.streams {
            dashboard.viewers.remove(&link);
            let state = Response::new("application/json", format!("{}\n", dashboard.feed.json()).into_bytes());
            self.respond(link, state);
        } else if !connection.waits {
            let follows = viewer.has.replace(version) == Some(version - 1);
            let event = if follows { dashboard.patch.clone() } else { dashboard.feed.snapshot() };
            self.with_http(slot, |session, _, view, out| session.stream(view, event.as_bytes(), out));
        }
    }

    /// Asks the masters or publishes the state, if that is due.
    pub(crate) fn serve_dashboard(&mut self) {
        let now = self.now;
        let Some(dashboard) = self.dashboard.as_mut().filter(|dashboard| dashboard.deadline() <= now) else { return };
        self.worked = true;
        if dashboard.publish_at.take().is_some() {
            return self.publish();
        }
        dashboard.viewers.retain(|link, _| self.connections.find(*link).is_some());
        if !dashboard.viewers.is_empty() {
            dashboard.last_viewed = now;
        } else if dashboard.last_viewed + LINGER <= now {
            self.dashboard = None;
            return;
        }
        // Polling in the middle of a second keeps small delays from moving jobs between the steps of the throughput.
        let past = Duration::from_nanos((wall_clock() + POLL_INTERVAL / 2).subsec_nanos().into());
        dashboard.poll_at = now + if past > POLL_INTERVAL / 2 { 2 * POLL_INTERVAL } else { POLL_INTERVAL } - past;
        dashboard.publish_at = Some(now + ANSWERS_WITHIN);
        for master in self.known_masters().into_iter().filter_map(|known| known.entry.server_id) {
            if let Some(request) = self.dashboard.as_mut().and_then(|dashboard| dashboard.collector.begin(&master)) {
                self.ask(self.link_to(&master), request, Purpose::Dashboard(master.clone()));
            }
            let is_own = master == self.node.view().identity().server_id;
            let survey =
                self.dashboard.as_mut().and_then(|it| it.collector.begin_survey(&master, is_own, wall_clock()));
            if let Some(request) = survey {
                self.ask(self.link_to(&master), request, Purpose::Survey(master));
            }
        }
    }

    pub(crate) fn dashboard_answered(&mut self, master: ServerId, answer: Option<Body>) {
        let Some(dashboard) = &mut self.dashboard else { return };
        let request = dashboard.collector.answered(&master, answer, wall_clock());
        self.ask_on(master, request, Purpose::Dashboard);
    }

    pub(crate) fn dashboard_surveyed(&mut self, master: ServerId, answer: Option<Body>) {
        let Some(dashboard) = &mut self.dashboard else { return };
        let request = dashboard.collector.surveyed(&master, answer);
        self.ask_on(master, request, Purpose::Survey);
    }

    /// Sends the next request to a master. When nothing is left to ask of any, the state is published at once.
    fn ask_on(&mut self, master: ServerId, request: Option<Body>, purpose: fn(ServerId) -> Purpose) {
        let Some(dashboard) = &mut self.dashboard else { return };
        match request {
            Some(request) => self.ask(self.link_to(&master), request, purpose(master)),
            None if dashboard.collector.is_idle() => dashboard.publish_at = dashboard.publish_at.map(|_| self.now),
            None => {}
        }
    }

    fn publish(&mut self) {
        let masters = self.known_masters();
        let Some(dashboard) = &mut self.dashboard else { return };
        if dashboard.to_skip > 0 {
            dashboard.to_skip -= 1;
            return;
        }
        let mut state = dashboard.collector.state(&masters, self.access.authority.is_protected(), wall_clock());
        state.proxies = self.web.api.followers.list(&self.web.api.servers, self.node.view(), self.now);
        dashboard.patch = dashboard.feed.advance(&state);
        // The first patch is the whole state, and is sent to nobody.
        dashboard.to_skip =
            if dashboard.version == 0 { 0 } else { (dashboard.patch.len() / BYTES_PER_SECOND).min(MAX_SKIPPED) };
        dashboard.version += 1;
        let slots: Vec<usize> = dashboard.viewers.keys().filter_map(|link| self.connections.find(*link)).collect();
        slots.into_iter().for_each(|slot| self.enqueue(slot, crate::web::Queue::Bulk));
    }

    /// This node, then the masters of its registry.
    fn known_masters(&self) -> Vec<Known> {
        let is_suspect = |entry: &NodeEntry| match (entry.role, &entry.server_id) {
            (Some(_), Some(native)) => self.node.view().doubts(native),
            // Other programs may close after each answer, so only a missed heartbeat counts.
            _ => entry.last_seen.is_some_and(|ago| ago > self.node.view().config().interval * 3 / 2 + POLL_INTERVAL),
        };
        let masters = self.node.view().masters(self.now).into_iter().filter(|entry| entry.role != Some(Role::Worker));
        masters.map(|entry| Known { is_suspect: is_suspect(&entry), entry }).collect()
    }
}
