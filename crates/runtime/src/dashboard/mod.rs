//! Collects the state of the cluster while the dashboard has viewers, and sends it to them.
//!
//! Each additional viewer costs only one write, which runs in the event loop's HTTP time slices. A viewer that has not
//! read its last event skips patches and gets a new snapshot.
//!
//! A *patch* is the difference between two published states. A *survey* is a separate series of queries for a master's
//! slowly changing data, such as its batches and queues.

pub mod class;

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_auth::{Rights, is_command_service};
use mutirao_dashboard::{ClusterCollector, KnownMaster, StateFeed};
use mutirao_http::{Response, refuse_dashboard};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, NodeEntry, Role, ServerId};

use crate::event_loop::subjects::DashboardPublisher;
use crate::web::queries::QueryPurpose;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the masters' answers before publishing the state without them.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);

/// Collecting continues this long after the last viewer has left, for clients that poll.
const LINGER: Duration = Duration::from_secs(10);

/// Limits the bandwidth of viewers. After a patch (a state update) is sent, one later update is skipped for every
/// `BYTES_PER_SECOND` bytes in it, up to [`MAX_SKIPPED`].
const BYTES_PER_SECOND: usize = 4000;
const MAX_SKIPPED: usize = 2;

const MAX_VIEWERS: usize = 4096;

/// A request that the event loop sends to a master for the dashboard.
pub(crate) struct DashboardQuery {
    pub(crate) master: ServerId,
    pub(crate) request: Body,
    /// Builds the tag that routes the answer to its handler.
    pub(crate) purpose: fn(ServerId) -> QueryPurpose,
}

struct Viewer {
    /// Whether the viewer follows the event stream, instead of waiting for a single state.
    streams: bool,
    is_other_account: bool,
    /// The version of the state that the viewer has.
    version: Option<u64>,
}

/// The dashboard of this node. It exists only while it has viewers.
#[derive(Default)]
pub(crate) struct Dashboard {
    collector: ClusterCollector,
    feed: StateFeed,
    /// The number of states published so far. `patch` leads from the previous state to the latest.
    version: u64,
    patch: String,
    /// Whether the latest state has anything about commands, which viewers of other accounts must not see.
    shows_commands: bool,
    to_skip: usize,
    viewers: BTreeMap<LinkId, Viewer>,
    /// The `GET /lab` requests that are answered when the state is next published.
    presence_requests: Vec<LinkId>,
    last_viewed: Time,
    poll_at: Time,
    publish_at: Option<Time>,
}

impl Dashboard {
    /// When [`DashboardPublisher::advance`] is due.
    pub(crate) fn deadline(&self) -> Time {
        self.publish_at.unwrap_or(self.poll_at)
    }
}

impl DashboardPublisher<'_> {
    /// Registers a viewer that has requested the current state or the event stream.
    pub(crate) fn add_viewer(&mut self, slot: usize, link: LinkId, streams: bool) {
        let dashboard = self.dashboard.get_or_insert_default();
        if dashboard.viewers.len() >= MAX_VIEWERS {
            return self.http().respond_busy(link, format!("the dashboard is at its limit of {MAX_VIEWERS} viewers"));
        }
        dashboard.last_viewed = self.scheduler.now;
        let is_other_account = self.access.rights(&mut self.sockets.connections, slot) == Rights::OtherAccount;
        if is_other_account && (dashboard.shows_commands || self.core.view().has_commands()) {
            return self.refuse_viewer(slot);
        }
        dashboard.viewers.insert(link, Viewer { streams, is_other_account, version: None });
        if streams {
            self.http().respond(link, Response::event_stream());
        }
        self.update_viewer(slot);
    }

    fn refuse_viewer(&mut self, slot: usize) {
        self.http()
            .with_session(slot, |session, api, view, out| session.respond(api, view, refuse_dashboard(view), out));
    }

    /// Handles `GET /lab`. The masters are polled immediately, so that the response reflects any change that the user
    /// has just made.
    pub(crate) fn request_presence(&mut self, link: LinkId) {
        let dashboard = self.dashboard.get_or_insert_default();
        dashboard.presence_requests.push(link);
        dashboard.last_viewed = self.scheduler.now;
        dashboard.poll_at = self.scheduler.now;
        dashboard.to_skip = 0;
    }

    /// Brings a connection up to date, if it is a viewer.
    pub(crate) fn update_viewer(&mut self, slot: usize) {
        let (Some(dashboard), Some(connection)) = (&mut self.dashboard, self.sockets.connections.get(slot)) else {
            return;
        };
        let link = connection.link;
        let version = dashboard.version;
        let Some(viewer) = dashboard.viewers.get_mut(&link).filter(|it| version > 0 && it.version != Some(version))
        else {
            return;
        };
        if viewer.is_other_account && dashboard.shows_commands {
            let streams = viewer.streams;
            dashboard.viewers.remove(&link);
            if streams {
                self.http().with_session(slot, |session, _, _, out| session.end(out));
            } else {
                self.refuse_viewer(slot);
            }
        } else if !viewer.streams {
            dashboard.viewers.remove(&link);
            let state = Response::new("application/json", format!("{}\n", dashboard.feed.json()).into_bytes());
            self.http().respond(link, state);
        } else if !connection.write_blocked {
            let follows = viewer.version.replace(version) == Some(version - 1);
            let event = if follows { dashboard.patch.clone() } else { dashboard.feed.snapshot() };
            self.http().with_session(slot, |session, _, view, out| session.stream(view, event.as_bytes(), out));
        }
    }

    /// Publishes the state or starts collecting it, if either is due. Returns the queries to send to the masters.
    pub(crate) fn advance(&mut self) -> Vec<DashboardQuery> {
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
        // Poll in the middle of each second, so that small delays do not shift jobs between throughput buckets.
        let past = Duration::from_nanos((wall_clock() + POLL_INTERVAL / 2).subsec_nanos().into());
        dashboard.poll_at = now + if past > POLL_INTERVAL / 2 { 2 * POLL_INTERVAL } else { POLL_INTERVAL } - past;
        dashboard.publish_at = Some(now + ANSWER_TIMEOUT);
        self.first_queries()
    }

    fn first_queries(&mut self) -> Vec<DashboardQuery> {
        let mut queries = Vec::new();
        let masters = self.known_masters();
        let Some(dashboard) = &mut self.dashboard else { return queries };
        for master in masters.into_iter().filter_map(|known| known.entry.server_id) {
            if let Some(request) = dashboard.collector.begin(&master) {
                queries.push(DashboardQuery { master: master.clone(), request, purpose: QueryPurpose::Dashboard });
            }
            let is_own = master == self.core.view().identity().server_id;
            if let Some(request) = dashboard.collector.begin_survey(&master, is_own, wall_clock()) {
                queries.push(DashboardQuery { master, request, purpose: QueryPurpose::Survey });
            }
        }
        queries
    }

    /// Handles a master's answer, or its absence. Returns the next query for that master.
    pub(crate) fn on_answer(&mut self, master: ServerId, answer: Option<Body>) -> Option<DashboardQuery> {
        let request = self.dashboard.as_mut()?.collector.on_answer(&master, answer, wall_clock());
        self.next_query(master, request, QueryPurpose::Dashboard)
    }

    /// Handles a master's answer to a query for slowly changing data, such as batches and queues. `answer` is `None` if
    /// the query failed. Returns the next query for that master.
    pub(crate) fn on_survey_answer(&mut self, master: ServerId, answer: Option<Body>) -> Option<DashboardQuery> {
        let request = self.dashboard.as_mut()?.collector.on_survey_answer(&master, answer);
        self.next_query(master, request, QueryPurpose::Survey)
    }

    /// Wraps `request` in a query. If no master has queries left, schedules the state to be published immediately.
    fn next_query(
        &mut self,
        master: ServerId,
        request: Option<Body>,
        purpose: fn(ServerId) -> QueryPurpose,
    ) -> Option<DashboardQuery> {
        let dashboard = self.dashboard.as_mut()?;
        if request.is_none() && dashboard.collector.is_idle() {
            dashboard.publish_at = dashboard.publish_at.map(|_| self.scheduler.now);
        }
        request.map(|request| DashboardQuery { master, request, purpose })
    }

    fn publish(&mut self) {
        let masters = self.known_masters();
        let Some(dashboard) = &mut self.dashboard else { return };
        if dashboard.to_skip > 0 {
            dashboard.to_skip -= 1;
            return;
        }
        dashboard.collector.is_lab = self.access.batch_names.is_lab;
        dashboard.collector.presence = self.web.presence.clone();
        let mut state = dashboard.collector.state(&masters, self.access.authority.is_protected(), wall_clock());
        state.proxies = self.web.api.proxies.list(&self.web.api.servers, self.core.view(), self.scheduler.now);
        dashboard.shows_commands = self.access.authority.checks_accounts
            && (self.core.view().has_commands()
                || !state.schedules.is_empty()
                || !state.apps.is_empty()
                || state.masters.values().any(|master| master.services.keys().any(|name| is_command_service(name))));
        dashboard.patch = dashboard.feed.advance(&state);
        // The first patch contains the whole state and is never sent, so its size does not count.
        dashboard.to_skip =
            if dashboard.version == 0 { 0 } else { (dashboard.patch.len() / BYTES_PER_SECOND).min(MAX_SKIPPED) };
        dashboard.version += 1;
        let slots: Vec<usize> =
            dashboard.viewers.keys().filter_map(|link| self.sockets.connections.find(*link)).collect();
        if !dashboard.presence_requests.is_empty() {
            let presence = serde_json::json!(dashboard.collector.presence);
            for link in std::mem::take(&mut dashboard.presence_requests) {
                self.http().respond(link, Response::json(&presence));
            }
        }
        for slot in slots {
            self.http().enqueue(slot, crate::web::SliceQueue::Bulk);
        }
    }

    /// Lists this node, followed by the masters in its registry.
    fn known_masters(&self) -> Vec<KnownMaster> {
        let is_suspect = |entry: &NodeEntry| match (entry.role, &entry.server_id) {
            (Some(_), Some(native)) => self.core.view().is_suspect(native),
            // Third-party masters may disconnect after each answer, so only a missed heartbeat makes them suspect.
            _ => entry.last_seen.is_some_and(|ago| ago > self.core.view().config().interval * 3 / 2 + POLL_INTERVAL),
        };
        let masters =
            self.core.view().masters(self.scheduler.now).into_iter().filter(|entry| entry.role != Some(Role::Worker));
        masters.map(|entry| KnownMaster { is_suspect: is_suspect(&entry), entry }).collect()
    }
}
