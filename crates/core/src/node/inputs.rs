//! Routes the inputs and outputs that only `interface` knows: datagrams, processes, and what is stored beside the jobs.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_group::apps::{ProcessNews, ProcessOrder};
use mutirao_loans::course::Book;
use mutirao_peers::gossip::Gossip;
use mutirao_peers::values::Batch;
use mutirao_wire::gossip::{Packet, WebServer};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Message, SetName};

use super::Node;
use super::gossip::Purpose;

impl Node {
    /// Passes the wall-clock time since 1970, as read at `now`. A master needs it for fencing numbers and timetables.
    /// It may jump.
    pub fn wall_clock(&mut self, unix: Duration, now: Time) {
        self.course.stamper.wall = (unix, now);
        if let Some(values) = &mut self.values {
            values.wall_clock(unix, now);
        }
        if let Some(group) = &mut self.group {
            group.wall_clock(unix, now);
        }
    }

    /// Like [`Node::handle`], for a datagram of gossip. Returns whether it was accepted.
    pub(super) fn handle_packet(&mut self, packet: Packet, now: Time) -> bool {
        self.with_gossip(now, |gossip, now| gossip.datagram(packet, now)).unwrap_or(false)
    }

    /// Like [`Node::handle`]: calls this address from now on, as if it had been configured.
    pub(super) fn add_peer(&mut self, address: &Address, now: Time) {
        let now = self.begin_input(now);
        self.registry.invite(address, now);
        self.settle(now);
    }

    /// Like [`Node::handle`]: asks a master to which this node has no link.
    pub(super) fn ask_distant(&mut self, address: Address, question: Message, now: Time) {
        let now = self.begin_input(now);
        self.requests.ask(address, question.body, Purpose::EventLoop(question.id), now);
        self.settle(now);
    }

    /// The next datagram to send.
    pub(super) fn poll_packet(&mut self) -> Option<(SocketAddr, Packet)> {
        self.packets.as_mut()?.pop_front()
    }

    /// Like [`Node::handle`]: tells the cluster which healthy web servers have registered here.
    pub(super) fn announce_servers(&mut self, servers: Vec<WebServer>, now: Time) {
        self.with_gossip(now, |gossip, now| gossip.describe(|profile| profile.servers = servers, now));
    }

    fn with_gossip<T>(&mut self, now: Time, act: impl FnOnce(&mut Gossip, Time) -> T) -> Option<T> {
        self.settle(now);
        let now = self.begin_input(now);
        let result = self.gossip.as_mut().filter(|_| !self.own.stopped).map(|gossip| act(gossip, now));
        self.settle(now);
        result
    }

    /// The next thing to do with a process.
    #[inline]
    pub(super) fn poll_process(&mut self) -> Option<(u64, ProcessOrder)> {
        self.keeper.as_mut()?.processes.pop_front()
    }

    pub(super) fn process_news(&mut self, process: u64, news: ProcessNews, now: Time) {
        self.settle(now);
        let now = self.begin_input(now);
        if let Some(keeper) = self.keeper.as_mut().filter(|_| !self.own.stopped) {
            keeper.heard(process, news, now);
            self.work().book_instances(now);
        }
        self.settle(now);
    }

    /// The files are durable on the other master, or the push has failed. Call [`Node::settle`] afterwards.
    pub(super) fn files_pushed(&mut self, set: &SetName, to: &Address, result: Result<(), String>, now: Time) {
        let now = self.begin_input(now);
        if let Some(copies) = &mut self.copies {
            copies.pushed(set, to, result, now);
        }
    }

    pub(super) fn tell_worker(&mut self, now: Time, tell: impl FnOnce(&mut mutirao_worker::Worker, Time)) {
        self.settle(now);
        let now = self.begin_input(now);
        if let Some(worker) = self.worker.as_mut().filter(|_| !self.own.stopped) {
            tell(worker, now);
        }
        self.settle(now);
    }

    pub(super) fn file_news(&mut self, attempt: &mutirao_wire::Attempt, news: super::FileNews, now: Time) {
        let now = self.begin_input(now);
        self.jobs().file_news(attempt, news, now);
        self.settle(now);
    }

    /// The workers of lenders are left out, because this master does not choose among them.
    pub(super) fn cached(&mut self, attempt: &mutirao_wire::Attempt, contents: &[super::Content]) {
        if let Some((nth, worker)) = self.queue.number(&attempt.job_id).and_then(|job| self.queue.running_at(job))
            && nth == attempt.attempt
            && self.farm.is_native(worker)
        {
            self.files.locality.note_cached(worker, contents);
        }
    }

    pub(super) fn inputs_found(&mut self, found: Vec<Vec<super::Content>>, now: Time) {
        let now = self.begin_input(now);
        self.files.locality.answered(found);
        self.settle(now);
    }

    /// The worker or neighbour on this link will not come back, so no job waits for it.
    pub(super) fn revoked(&mut self, link: mutirao_state_machine::LinkId, now: Time) {
        let now = self.begin_input(now);
        if let Some(slots) = &mut self.slots {
            slots.revoke_link(link, now);
        }
        if let Some(worker) = self.farm.worker_on(link).cloned() {
            self.farm.left(&worker, now);
        }
        self.settle(now);
    }

    /// What to store next. Report the result to [`Node::values_stored`].
    pub(super) fn poll_values_batch(&mut self) -> Option<Batch> {
        self.values.as_mut()?.poll_batch()
    }

    /// Like [`Node::handle`]: the batch is durable, or has failed for this reason.
    pub(super) fn values_stored(&mut self, result: &Result<(), String>, now: Time) {
        self.settle(now);
        let now = self.begin_input(now);
        self.value_requests().answer_writers(result, now);
        self.settle(now);
    }

    /// The book, if it must be stored now. Call [`Node::book_stored`] afterwards.
    pub(super) fn poll_book(&mut self) -> Option<Book> {
        self.course.poll_book(self.own.now)
    }

    /// Like [`Node::handle`]: the book is durable, or could not be stored for this reason.
    pub(super) fn book_stored(&mut self, result: Result<(), String>, now: Time) {
        self.settle(now);
        let now = self.begin_input(now);
        self.course.stored(result, now);
        self.settle(now);
    }

    /// Like [`Node::handle`]: the copy of the group is durable, or has failed for this reason.
    pub(super) fn group_archived(&mut self, result: Result<(), String>, now: Time) {
        let now = self.begin_input(now);
        if let Some(group) = &mut self.group {
            group.archived(result, now);
        }
        self.settle(now);
    }
}
