//! Routes what HTTP requests and the dashboard need: to the core, to other masters, or to the part that knows the
//! answer.

use mutirao_core::CoreInput;
use mutirao_http::{Need, Response, RollCall};
use mutirao_state_machine::{Input, LinkId};
use mutirao_wire::{Address, Body, Message, ServerId, Turn};

use super::reactor::Reactor;
use crate::dashboard::Question;
use crate::metrics::Metrics;
use crate::web::Queue;
use crate::web::questions::{OWN_LINK, Purpose};

/// The most tokens and certificates in the metrics. The most urgent ones are shown.
const MAX_CREDENTIALS: usize = 1000;

impl Reactor {
    /// Gives a time slice to each queue of connections that wait for one.
    pub(super) fn serve_queues(&mut self, buffer: &mut [u8]) {
        if !self.web.has_queued() {
            return;
        }
        self.scheduler.worked = true;
        for queue in [Queue::Ready, Queue::Bulk] {
            self.web.begin_slice(self.scheduler.clock.now());
            while let Some(slot) = self.http().dequeue(queue) {
                self.publisher().update_viewer(slot);
                self.resume(slot, buffer);
            }
        }
    }

    /// Handles the requests in `input`, and keeps those that must wait.
    pub(super) fn serve_http(&mut self, slot: usize, mut input: &[u8]) {
        let begun = self.scheduler.clock.now();
        let all = input.len();
        while !input.is_empty() {
            let Some(link) = self.http().may_continue(slot, (input.len() < all).then_some(begun)) else {
                return self.hold(slot, input);
            };
            let need =
                self.http().with_session(slot, |session, api, view, out| session.poll(api, view, &mut input, out));
            match need.flatten() {
                None => {}
                Some(Need::Core(request)) => self.serve_task(slot, link, None, request),
                Some(Need::Peer(master, request)) => self.serve_task(slot, link, Some(&master), request),
                Some(Need::Board { streams }) => self.publisher().add_viewer(slot, link, streams),
                Some(Need::RollCall(call)) => self.begin_roll_call(link, call),
                Some(Need::Master(request)) => self.http().pass_to_master(link, *request),
                Some(Need::Resolve(registration)) => {
                    let is_resolved = self.http().register(link, *registration);
                    if is_resolved {
                        self.tend_servers();
                    }
                }
                Some(Need::Transfer(transfer)) => return self.hand_over(slot, link, transfer, input),
                Some(Need::Lab(body)) => self.pass_to_lab(link, *body),
                Some(Need::Attendance) => self.ask_for_attendance(link),
                Some(Need::Metrics) => {
                    let text = self.render_metrics();
                    self.http().respond(link, Response::new(Metrics::CONTENT_TYPE, text.into_bytes()));
                }
            }
        }
    }

    /// Passes the task of an HTTP client to the core, or to the master `at`.
    fn serve_task(&mut self, slot: usize, link: LinkId, at: Option<&ServerId>, request: Body) {
        let turn = Turn::ANY;
        let mut message = Message::plain(request);
        // A node that checks no messages skips `admit`, but a proxy may still report its certificate.
        self.gate().note_caller(slot, &message.body);
        if !self.introduce(slot) || (self.access.is_active && !self.admit(slot, Some(turn), &mut message)) {
            return;
        }
        let Some(master) = at else { return self.pass_in_burst(Input::Request { link, turn, message }) };
        if let Some((to_master, purpose)) = self.relay().admit(slot, link, master, &message.body) {
            self.ask(Some(to_master), message.body, purpose);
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
        self.metrics.render(self.core.view(), self.sockets.connections.inbound(), self.scheduler.now) + &credentials
    }

    /// Announces the HTTP servers that have registered here, and polls those that are due.
    pub(crate) fn tend_servers(&mut self) {
        if let Some(servers) = self.http().changed_servers() {
            self.pass_core_input(servers);
        }
        self.http().start_polls();
    }

    fn begin_roll_call(&mut self, client: LinkId, call: Box<RollCall>) {
        let masters = call.awaited().to_vec();
        let question = call.question();
        let Some(number) = self.relay().open_roll_call(client, call) else { return };
        for master in masters {
            let purpose = Purpose::RollCall(number, master.key);
            match master.server_id.and_then(|id| self.link_to(&id)) {
                None => self.ask_distant(master.address, question.clone(), purpose),
                link => self.ask(link, question.clone(), purpose),
            }
        }
    }

    /// Lets the dashboard collect or publish the state, if that is due.
    pub(super) fn serve_dashboard(&mut self) {
        for question in self.publisher().advance() {
            self.ask_for_dashboard(question);
        }
    }

    fn ask_for_dashboard(&mut self, Question { master, request, purpose }: Question) {
        self.ask(self.link_to(&master), request, purpose(master));
    }

    /// The link to a master that can be asked, which may be this node.
    fn link_to(&self, master: &ServerId) -> Option<LinkId> {
        if *master == self.core.view().identity().server_id { Some(OWN_LINK) } else { self.core.view().link_to(master) }
    }

    /// Sends a request. Without a link it ends without an answer.
    fn ask(&mut self, link: Option<LinkId>, body: Body, purpose: Purpose) {
        let Some(link) = link else { return self.questions.fail(body, purpose) };
        let message = self.expect_answer(link, body, purpose);
        if link == OWN_LINK {
            self.pass_input(Input::Message { link, message })
        } else {
            self.writer().send(link, &message)
        }
    }

    /// Has the core ask a master to which there is no link. The request must be safe to repeat.
    fn ask_distant(&mut self, master: Address, body: Body, purpose: Purpose) {
        let message = self.expect_answer(OWN_LINK, body, purpose);
        self.pass_core_input(CoreInput::AskDistant(Box::new((master, message))));
    }

    /// Numbers a request. Before the first one, the core learns of the link on which it is asked.
    fn expect_answer(&mut self, link: LinkId, body: Body, purpose: Purpose) -> Message {
        if self.questions.is_unused() {
            let here = self.core.view().config().bind;
            self.pass_input(Input::LinkOpened { link: OWN_LINK, local: here, remote: here });
        }
        self.questions.expect(link, body, purpose, self.scheduler.now)
    }

    /// Passes on the answers that have come, and gives up those that are late.
    pub(super) fn deliver_answers(&mut self) {
        if self.questions.deadline() > self.scheduler.now {
            return;
        }
        self.scheduler.worked = true;
        // An answer may lead to the next request. If that ends at once, it waits for the next turn of the loop.
        for (purpose, answer) in self.questions.take_ended(self.scheduler.now) {
            let mut next = None;
            match purpose {
                Purpose::Dashboard(master) => next = self.publisher().answered(master, answer.ok()),
                Purpose::Survey(master) => next = self.publisher().surveyed(master, answer.ok()),
                Purpose::RollCall(number, master) => self.relay().roll_call_answered(number, &master, answer),
                Purpose::Relay { client, shows_commands } => self.relay().answered(client, shows_commands, answer.ok()),
            }
            if let Some(question) = next {
                self.ask_for_dashboard(question);
            }
        }
        self.relay().end_late_roll_calls();
    }
}
