//! Handles the less common inputs: gossip datagrams, app processes, files, and persisted state other than jobs.

use std::time::Duration;

use mutirao_peers::gossip::Gossip;
use mutirao_state_machine::course_state::CourseState;
use mutirao_state_machine::processes::ProcessEvent;
use mutirao_wire::gossip::{Packet, WebServer};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Message};

use super::Node;
use super::gossip::RequestPurpose;

impl Node {
    /// Passes the wall-clock time since 1970, as read at `now`. A master needs it for fencing tokens and schedules. The
    /// wall clock may jump.
    pub(crate) fn wall_clock(&mut self, unix: Duration, now: Time) {
        self.course.stamper.wall_clock = (unix, now);
        self.history.usage.set_wall_clock(unix, now);
        if let Some(values) = &mut self.values {
            values.set_wall_clock(unix, now);
        }
        if let Some(group) = &mut self.group {
            group.set_wall_clock(unix, now);
        }
    }

    /// Like [`Node::handle`], for a gossip datagram. Returns whether it was accepted.
    pub(super) fn handle_packet(&mut self, packet: Packet, now: Time) -> bool {
        self.with_gossip(now, |gossip, now| gossip.on_datagram(packet, now)).unwrap_or(false)
    }

    /// Sends a request to a master to which this node has no link. Counts as an input, like [`Node::handle`].
    pub(super) fn ask_distant(&mut self, address: Address, question: Message, now: Time) {
        let now = self.begin_input(now);
        self.requests.send_idempotent(address, question.body, RequestPurpose::EventLoop(question.id), now);
        self.settle(now);
    }

    /// Announces through gossip the healthy web servers that are registered with this node. Counts as an input, like
    /// [`Node::handle`].
    pub(super) fn announce_servers(&mut self, servers: Vec<WebServer>, now: Time) {
        self.with_gossip(now, |gossip, now| gossip.update_profile(|profile| profile.servers = servers, now));
    }

    /// Runs `act` as one input, like [`Node::handle`]: the node settles before and after it.
    pub(super) fn run_input<T>(&mut self, now: Time, act: impl FnOnce(&mut Node, Time) -> T) -> T {
        self.settle(now);
        let now = self.begin_input(now);
        let result = act(self, now);
        self.settle(now);
        result
    }

    fn with_gossip<T>(&mut self, now: Time, act: impl FnOnce(&mut Gossip, Time) -> T) -> Option<T> {
        self.run_input(
            now,
            |node, now| if node.own.stopped { None } else { node.gossip.as_mut().map(|it| act(it, now)) },
        )
    }

    pub(super) fn on_process_event(&mut self, process: u64, event: ProcessEvent, now: Time) {
        self.run_input(now, |node, now| {
            if !node.own.stopped
                && let Some(runner) = &mut node.instance_runner
            {
                runner.on_process_event(process, event, now);
                node.worker_side().allocate_instances(now);
            }
        });
    }

    /// Reports that pushed files are durable on the other master, or that the push failed.
    pub(super) fn on_files_pushed(
        &mut self,
        push: &mutirao_state_machine::FilePush,
        result: Result<(), String>,
        now: Time,
    ) {
        self.run_input(now, |node, now| {
            if let Some(replicator) = &mut node.replicator {
                replicator.on_files_pushed(&push.set, &push.to, result, now);
            }
        });
    }

    pub(super) fn with_worker(&mut self, now: Time, act: impl FnOnce(&mut mutirao_worker::WorkerMachine, Time)) {
        self.run_input(now, |node, now| {
            if !node.own.stopped
                && let Some(worker) = &mut node.worker
            {
                act(worker, now);
            }
        });
    }

    pub(super) fn on_file_event(&mut self, attempt: &mutirao_wire::Attempt, event: super::FileEvent, now: Time) {
        let now = self.begin_input(now);
        self.jobs().on_file_event(attempt, event, now);
        self.settle(now);
    }

    /// Records which input files an attempt's worker has cached. Ignores attempts on borrowed slots, because this
    /// master does not choose which of the lender's workers runs a job.
    pub(super) fn on_cached(&mut self, attempt: &mutirao_wire::Attempt, contents: &[super::InputContent]) {
        if let Some((.., worker)) = self.queue.job_running(attempt)
            && self.farm.is_native(worker)
        {
            self.scheduler.locality.record_cached(worker, contents);
        }
    }

    pub(super) fn on_inputs_found(&mut self, found: Vec<Vec<super::InputContent>>, now: Time) {
        let now = self.begin_input(now);
        self.scheduler.locality.on_inputs_found(found);
        self.settle(now);
    }

    /// Drops the worker or neighbour whose token on this link was revoked. It will not return, so no job waits for it.
    pub(super) fn on_revoked(&mut self, link: mutirao_state_machine::LinkId, now: Time) {
        let now = self.begin_input(now);
        if let Some(slots) = &mut self.slots {
            slots.revoke_link(link, now);
        }
        if let Some(worker) = self.farm.worker_on(link).cloned() {
            self.farm.on_leave(&worker, now);
        }
        self.settle(now);
    }

    /// Stops all that this worker does for its cluster. A worker that has a session with a master continues, so that no
    /// other node can stop its jobs by claiming a revocation.
    pub(super) fn on_own_token_revoked(&mut self, now: Time) {
        self.run_input(now, |node, now| {
            let Some(worker) = &mut node.worker else { return };
            if node.own.stopped || worker.native_link().is_some() {
                return;
            }
            worker.on_revoked(now);
            if let Some(runner) = &mut node.instance_runner {
                runner.stop_all("the worker's token was revoked", now);
            }
        });
    }

    /// The state of the course protocol (generation 2026/2), if it must be persisted now. Call
    /// [`Node::on_course_state_stored`] afterwards.
    pub(super) fn poll_course_state(&mut self) -> Option<CourseState> {
        self.course.poll_unsaved_state(self.own.now)
    }

    /// Handles the result of persisting the course protocol's state. Counts as an input, like [`Node::handle`].
    pub(super) fn on_course_state_stored(&mut self, result: Result<(), String>, now: Time) {
        self.run_input(now, |node, now| node.course.on_stored(result, now));
    }

    /// Handles the result of making a backup copy of the consensus group's state. Counts as an input, like
    /// [`Node::handle`].
    pub(super) fn on_group_archived(&mut self, result: Result<(), String>, now: Time) {
        let now = self.begin_input(now);
        if let Some(group) = &mut self.group {
            group.on_archived(result, now);
        }
        self.settle(now);
    }
}
