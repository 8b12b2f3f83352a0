//! Collects the state of the cluster while somebody looks at it, and sends it to the viewers.
//!
//! The work does not grow with the viewers, apart from one write for each, which happens in the time slices of HTTP. A
//! viewer that has not taken its last event skips patches and gets a new snapshot.

pub mod class;

use std::time::Duration;

use mutirao_dashboard::{Collector, Feed, Known};
use mutirao_http::Response;
use mutirao_os::wall_clock;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorCode, NodeEntry, Role, ServerId};

use crate::event_loop::subjects::Publisher;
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

/// A request that the event loop sends to a master for the dashboard.
pub(crate) struct Question {
    pub(crate) master: ServerId,
    pub(crate) request: Body,
    /// Says where the answer goes.
    pub(crate) purpose: fn(ServerId) -> Purpose,
}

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
    /// The requests of `GET /lab` that wait for the next publication.
    attendance_requests: Vec<LinkId>,
    last_viewed: Time,
    poll_at: Time,
    publish_at: Option<Time>,
}

impl Dashboard {
    /// When [`Publisher::advance`] is due.
    pub(crate) fn deadline(&self) -> Time {
        self.publish_at.unwrap_or(self.poll_at)
    }
}

impl Publisher<'_> {
    /// Takes a request for the state, or for its stream.
    pub(crate) fn add_viewer(&mut self, slot: usize, link: LinkId, streams: bool) {
        let dashboard = self.dashboard.get_or_insert_default();
        if dashboard.viewers.len() >= MAX_VIEWERS {
            return self
                .http()
                .respond(link, Response::error(ErrorCode::Busy, format!("{MAX_VIEWERS} viewers are here already")));
        }
        dashboard.last_viewed = self.scheduler.now;
        dashboard.viewers.insert(link, Viewer { streams, has: None });
        if streams {
            self.http().respond(link, Response::event_stream());
        }
        self.update_viewer(slot);
    }

    /// Takes a request of `GET /lab`. The masters are asked at once, so that a command sees what the last one has done.
    pub(crate) fn take_attendance(&mut self, link: LinkId) {
        let dashboard = self.dashboard.get_or_insert_default();
        dashboard.attendance_requests.push(link);
        dashboard.last_viewed = self.scheduler.now;
        dashboard.poll_at = self.scheduler.now;
        dashboard.to_skip = 0;
    }

    /// Sends what a connection lacks, if it is a viewer.
    pub(crate) fn update_viewer(&mut self, slot: usize) {
        let (Some(dashboard), Some(connection)) = (&mut self.dashboard, self.sockets.connections.get(slot)) else {
            return;
        };
        let link = connection.link;
        let version = dashboard.version;
        let Some(viewer) = dashboard.viewers.get_mut(&link).filter(|it| version > 0 && it.has != Some(version)) else {
            return;
        };
        if !viewer.streams {
            dashboard.viewers.remove(&link);
            let state = Response::new("application/json", format!("{}\n", dashboard.feed.json()).into_bytes());
            self.http().respond(link, state);
        } else if !connection.waits {
            let follows = viewer.has.replace(version) == Some(version - 1);
            let event = if follows { dashboard.patch.clone() } else { dashboard.feed.snapshot() };
            self.http().with_session(slot, |session, _, view, out| session.stream(view, event.as_bytes(), out));
        }
    }

    /// Publishes the state or begins to collect it, if that is due. Returns what to ask the masters.
    pub(crate) fn advance(&mut self) -> Vec<Question> {
        let now = self.scheduler.now;
        let Some(dashboard) = self.dashboard.as_mut().filter(|dashboard| dashboard.deadline() <= now) else {
            return Vec::new();
        };
        self.scheduler.worked = true;
        if dashboard.publish_at.take().is_some() {
            self.publish();
            return Vec::new();
        }
        dashboard.viewers.retain(|link, _| self.sockets.connections.find(*link).is_some());
        if !dashboard.viewers.is_empty() {
            dashboard.last_viewed = now;
        } else if dashboard.last_viewed + LINGER <= now {
            *self.dashboard = None;
            return Vec::new();
        }
        // Polling in the middle of a second keeps small delays from moving jobs between the steps of the throughput.
        let past = Duration::from_nanos((wall_clock() + POLL_INTERVAL / 2).subsec_nanos().into());
        dashboard.poll_at = now + if past > POLL_INTERVAL / 2 { 2 * POLL_INTERVAL } else { POLL_INTERVAL } - past;
        dashboard.publish_at = Some(now + ANSWERS_WITHIN);
        self.first_questions()
    }

    fn first_questions(&mut self) -> Vec<Question> {
        let mut questions = Vec::new();
        let masters = self.known_masters();
        let Some(dashboard) = &mut self.dashboard else { return questions };
        for master in masters.into_iter().filter_map(|known| known.entry.server_id) {
            if let Some(request) = dashboard.collector.begin(&master) {
                questions.push(Question { master: master.clone(), request, purpose: Purpose::Dashboard });
            }
            let is_own = master == self.core.view().identity().server_id;
            if let Some(request) = dashboard.collector.begin_survey(&master, is_own, wall_clock()) {
                questions.push(Question { master, request, purpose: Purpose::Survey });
            }
        }
        questions
    }

    /// Takes the answer of a master, or its absence. Returns what to ask it next.
    pub(crate) fn answered(&mut self, master: ServerId, answer: Option<Body>) -> Option<Question> {
        let request = self.dashboard.as_mut()?.collector.answered(&master, answer, wall_clock());
        self.next_question(master, request, Purpose::Dashboard)
    }

    /// The same for the survey of a master.
    pub(crate) fn surveyed(&mut self, master: ServerId, answer: Option<Body>) -> Option<Question> {
        let request = self.dashboard.as_mut()?.collector.surveyed(&master, answer);
        self.next_question(master, request, Purpose::Survey)
    }

    /// When nothing is left to ask of any master, the state is published at once.
    fn next_question(
        &mut self,
        master: ServerId,
        request: Option<Body>,
        purpose: fn(ServerId) -> Purpose,
    ) -> Option<Question> {
        let dashboard = self.dashboard.as_mut()?;
        if request.is_none() && dashboard.collector.is_idle() {
            dashboard.publish_at = dashboard.publish_at.map(|_| self.scheduler.now);
        }
        request.map(|request| Question { master, request, purpose })
    }

    fn publish(&mut self) {
        let masters = self.known_masters();
        let Some(dashboard) = &mut self.dashboard else { return };
        if dashboard.to_skip > 0 {
            dashboard.to_skip -= 1;
            return;
        }
        dashboard.collector.is_lab = self.access.people.is_lab;
        dashboard.collector.attendance = self.web.attendance.clone();
        let mut state = dashboard.collector.state(&masters, self.access.authority.is_protected(), wall_clock());
        state.proxies = self.web.api.followers.list(&self.web.api.servers, self.core.view(), self.scheduler.now);
        dashboard.patch = dashboard.feed.advance(&state);
        // The first patch is the whole state, and is sent to nobody.
        dashboard.to_skip =
            if dashboard.version == 0 { 0 } else { (dashboard.patch.len() / BYTES_PER_SECOND).min(MAX_SKIPPED) };
        dashboard.version += 1;
        let slots: Vec<usize> =
            dashboard.viewers.keys().filter_map(|link| self.sockets.connections.find(*link)).collect();
        if !dashboard.attendance_requests.is_empty() {
            let attendance = serde_json::json!(dashboard.collector.attendance);
            for link in std::mem::take(&mut dashboard.attendance_requests) {
                self.http().respond(link, Response::json(&attendance));
            }
        }
        for slot in slots {
            self.http().enqueue(slot, crate::web::Queue::Bulk);
        }
    }

    /// This node, then the masters of its registry.
    fn known_masters(&self) -> Vec<Known> {
        let is_suspect = |entry: &NodeEntry| match (entry.role, &entry.server_id) {
            (Some(_), Some(native)) => self.core.view().doubts(native),
            // Other programs may close after each answer, so only a missed heartbeat counts.
            _ => entry.last_seen.is_some_and(|ago| ago > self.core.view().config().interval * 3 / 2 + POLL_INTERVAL),
        };
        let masters =
            self.core.view().masters(self.scheduler.now).into_iter().filter(|entry| entry.role != Some(Role::Worker));
        masters.map(|entry| Known { is_suspect: is_suspect(&entry), entry }).collect()
    }
}
