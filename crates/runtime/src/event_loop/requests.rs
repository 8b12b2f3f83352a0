//! Routes HTTP requests and dashboard queries to the core, to other masters, or to the part of the runtime that can
//! answer them.

use mutirao_auth::Rights;
use mutirao_core::Input;
use mutirao_http::{NodeListing, PendingAction, Response};
use mutirao_state_machine::LinkId;
use mutirao_wire::{Address, Body, Message, RequestSeq, ServerId};

use super::reactor::Reactor;
use crate::dashboard::DashboardQuery;
use crate::metrics::Metrics;
use crate::web::SliceQueue;
use crate::web::queries::{OWN_LINK, QueryPurpose};

/// The maximum number of tokens and certificates in the metrics. The most urgent ones are shown.
const MAX_CREDENTIALS: usize = 1000;

impl Reactor {
    /// Serves each queue of waiting HTTP connections for one time slice.
    pub(super) fn serve_queues(&mut self, buffer: &mut [u8]) {
        if !self.web.has_queued() {
            return;
        }
        self.scheduler.worked = true;
        for queue in [SliceQueue::Ready, SliceQueue::Bulk] {
            self.web.begin_slice(self.scheduler.clock.now());
            while let Some(slot) = self.http().dequeue(queue) {
                self.publisher().update_viewer(slot);
                self.resume(slot, buffer);
            }
        }
    }

    /// Handles the HTTP requests in `input`, and buffers any that cannot be served yet.
    pub(super) fn serve_http(&mut self, slot: usize, mut input: &[u8]) {
        let begun = self.scheduler.clock.now();
        let all = input.len();
        while !input.is_empty() {
            let Some(link) = self.http().may_continue(slot, (input.len() < all).then_some(begun)) else {
                return self.buffer_input(slot, input);
            };
            let need =
                self.http().with_session(slot, |session, api, view, out| session.poll(api, view, &mut input, out));
            match need.flatten() {
                None => {}
                Some(PendingAction::Core(request)) => self.serve_task(slot, link, None, request),
                Some(PendingAction::Peer(master, request)) => self.serve_task(slot, link, Some(&master), request),
                Some(PendingAction::Dashboard { streams }) => self.publisher().add_viewer(slot, link, streams),
                Some(PendingAction::NodeListing(call)) => self.poll_peers(link, call),
                Some(PendingAction::Master(request)) => self.http().forward_to_master(link, *request),
                Some(PendingAction::Resolve(registration)) => {
                    let is_resolved = self.http().register(link, *registration);
                    if is_resolved {
                        self.maintain_servers();
                    }
                }
                Some(PendingAction::Transfer(transfer)) => return self.hand_over(slot, link, transfer, input),
                Some(PendingAction::Lab(body)) => self.pass_to_lab(link, *body),
                Some(PendingAction::Presence) => self.request_presence(link),
                Some(PendingAction::Metrics) => {
                    let text = self.render_metrics();
                    self.http().respond(link, Response::new(Metrics::CONTENT_TYPE, text.into_bytes()));
                }
            }
        }
    }

    /// Passes an HTTP client's request to the core, or forwards it to the master `at`.
    fn serve_task(&mut self, slot: usize, link: LinkId, at: Option<&ServerId>, request: Body) {
        let seq = RequestSeq::ANY;
        let mut message = Message::plain(request);
        // Record the caller here as well as in `admit`, which is skipped when access control is off. A proxy may report
        // its certificate's expiry even then.
        self.gate().record_caller(slot, &message.body);
        // Each request on a connection has its own rights.
        self.access.is_active |= self.gate().rights(slot) != Rights::All;
        if !self.announce_to_core(slot) || (self.access.is_active && !self.admit(slot, Some(seq), &mut message)) {
            return;
        }
        let Some(master) = at else { return self.pass_in_burst(Input::Request { link, seq, message }) };
        if let Some((to_master, purpose)) = self.relay().admit(slot, link, master, &message.body) {
            self.send_query(Some(to_master), message.body, purpose);
        }
    }

    fn render_metrics(&mut self) -> String {
        self.pass_heartbeats();
        self.end_burst();
        if let Some(services) = &self.work.services {
            self.metrics.cache(services.cache_counts());
        }
        self.metrics.free_bytes = self.disk.free_bytes();
        let credentials = crate::expiry::metrics(&self.gate().lifetimes(true, MAX_CREDENTIALS));
        self.metrics.render(self.core.view(), self.sockets.connections.inbound_count(), self.scheduler.now)
            + &credentials
    }

    /// Tells the core if the list of HTTP servers that have registered with this node has changed, and starts the load
    /// polls that are due.
    pub(crate) fn maintain_servers(&mut self) {
        if let Some(servers) = self.http().changed_servers() {
            self.pass_input(servers);
        }
        self.http().start_polls();
    }

    fn poll_peers(&mut self, client: LinkId, call: Box<NodeListing>) {
        let masters = call.awaited().to_vec();
        let query = call.request();
        let Some(number) = self.relay().start_peer_poll(client, call) else { return };
        for master in masters {
            let purpose = QueryPurpose::PeerPoll(number, master.key);
            match master.server_id.and_then(|id| self.link_to(&id)) {
                None => self.query_unconnected(master.address, query.clone(), purpose),
                link => self.send_query(link, query.clone(), purpose),
            }
        }
    }

    /// Lets the dashboard collect or publish the state, if that is due.
    pub(super) fn serve_dashboard(&mut self) {
        for query in self.publisher().advance() {
            self.send_dashboard_query(query);
        }
    }

    fn send_dashboard_query(&mut self, DashboardQuery { master, request, purpose }: DashboardQuery) {
        self.send_query(self.link_to(&master), request, purpose(master));
    }

    /// The link on which to query a master, which may be this node itself.
    fn link_to(&self, master: &ServerId) -> Option<LinkId> {
        if *master == self.core.view().identity().server_id { Some(OWN_LINK) } else { self.core.view().link_to(master) }
    }

    /// Sends a query to a master. The query fails if there is no link.
    fn send_query(&mut self, link: Option<LinkId>, body: Body, purpose: QueryPurpose) {
        let Some(link) = link else { return self.queries.fail(body, purpose) };
        let message = self.expect_answer(link, body, purpose);
        if link == OWN_LINK {
            self.pass_input(Input::Message { link, message })
        } else {
            self.writer().send(link, &message)
        }
    }

    /// Sends a query through the core to a master that is not connected. The request must be idempotent.
    fn query_unconnected(&mut self, master: Address, body: Body, purpose: QueryPurpose) {
        let message = self.expect_answer(OWN_LINK, body, purpose);
        self.pass_input(Input::AskDistant(Box::new((master, message))));
    }

    /// Registers a pending query and assigns its id. On first use, announces `OWN_LINK` to the core.
    fn expect_answer(&mut self, link: LinkId, body: Body, purpose: QueryPurpose) -> Message {
        if self.queries.is_unused() {
            let local_addr = self.core.view().config().bind;
            self.pass_input(Input::LinkOpened { link: OWN_LINK, local: local_addr, remote: local_addr });
        }
        self.queries.expect(link, body, purpose, self.scheduler.now)
    }

    /// Delivers the answers that have arrived, and times out the late ones.
    pub(super) fn deliver_answers(&mut self) {
        if self.queries.deadline() > self.scheduler.now {
            return;
        }
        self.scheduler.worked = true;
        // An answer may trigger another query. Even if that completes immediately, it is delivered in the next loop
        // iteration.
        for (purpose, answer) in self.queries.take_completed(self.scheduler.now) {
            let mut next = None;
            match purpose {
                QueryPurpose::Dashboard(master) => next = self.publisher().on_answer(master, answer.ok()),
                QueryPurpose::Survey(master) => next = self.publisher().on_survey_answer(master, answer.ok()),
                QueryPurpose::PeerPoll(number, master) => self.relay().on_peer_poll_answer(number, &master, answer),
                QueryPurpose::Relay { client, shows_commands } => {
                    self.relay().on_answer(client, shows_commands, answer.ok())
                }
            }
            if let Some(query) = next {
                self.send_dashboard_query(query);
            }
        }
        self.relay().expire_peer_polls();
    }
}
