//! The entry point to the core: [`Core`], which takes each [`Input`] and returns each [`Output`].

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::{LinkId, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, InvalidInput, Message};

use super::startup::Startup;
use super::view::CoreView;
use super::{ForbiddenRequest, Input, Node};

/// A running node, driven by the event loop or the simulator through [`Core::handle`].
#[derive(Debug)]
pub struct Core {
    pub(super) node: Node,
    /// Pending outputs that are not in the node's own outbox.
    extra_outputs: VecDeque<Output>,
    /// The number of accepted gossip datagrams.
    pub(super) accepted_packets: u64,
    /// The number of rejected gossip datagrams.
    pub(super) rejected_packets: u64,
}

impl Core {
    /// Starts a node at time `now`. `wall` is the time since the Unix epoch. Outputs may be available immediately.
    ///
    /// # Errors
    /// Fails if the group or loan settings are out of range, or the stored group state is inconsistent.
    pub fn start(startup: Startup, wall: Duration, now: Time) -> Result<Core, InvalidInput> {
        let mut node = startup.into_node(wall, now)?;
        node.registry.enable_probes();
        Ok(Core { node, extra_outputs: VecDeque::new(), accepted_packets: 0, rejected_packets: 0 })
    }

    /// Processes one input. Never blocks, and never panics on external input. `now` is clamped so that time never goes
    /// backwards. Outputs that have not been polled yet keep their order.
    pub fn handle(&mut self, input: Input, now: Time) {
        match input {
            Input::LinkOpened { .. }
            | Input::LinkRefused { .. }
            | Input::LinkClosed { .. }
            | Input::Message { .. }
            | Input::Request { .. }
            | Input::Stray { .. }
            | Input::Ignored { .. }
            | Input::HeartbeatsAnswered { .. }
            | Input::Datagram { .. }
            | Input::Written { .. }
            | Input::WriteFailed { .. }
            | Input::GroupWritten { .. }
            | Input::GroupTrouble { .. }
            | Input::Finished { .. }
            | Input::Printed { .. }
            | Input::Reader { .. }
            | Input::Offers(_)
            | Input::LoadSample(_)
            | Input::Reported(_)
            | Input::Command(_)
            | Input::Tick => self.node.handle_one_of_many(input, now),
            Input::Settle => self.settle(now),
            Input::WallClock(unix) => self.node.wall_clock(unix, now),
            Input::Packet(packet) => match self.node.handle_packet(*packet, now) {
                true => self.accepted_packets += 1,
                false => self.rejected_packets += 1,
            },
            Input::AskDistant(question) => self.node.ask_distant(question.0, question.1, now),
            Input::AddPeer(address) => self.node.run_input(now, |node, now| node.registry.invite(&address, now)),
            Input::WebServers(servers) => self.node.announce_servers(servers, now),
            Input::ValuesStored(result) => {
                self.node.run_input(now, |node, now| node.value_requests().answer_writers(&result, now));
                // Settle again, so that the value changes that were waiting for this write are written next.
                self.settle(now);
            }
            Input::WatcherWritable(link) => self.send_change(link, now),
            Input::CourseStateStored(result) => self.node.on_course_state_stored(result, now),
            Input::GroupArchived(result) => self.node.on_group_archived(result, now),
            Input::LocalPeer { port, is_closed } => self.node.outbox.loopback.record_peer(port, is_closed),
            Input::Forbidden(forbidden) => self.refuse(*forbidden),
            Input::Neighbour(link, grant) => {
                self.node.slots.iter_mut().for_each(|it| it.set_grant(link, (*grant).clone()))
            }
            Input::OtherAccount(link) => self.node.outbox.links.set_other_account(link),
            Input::AddMaster(address) => self.node.worker.iter_mut().for_each(|worker| worker.add_master(&address)),
            Input::ConnectNeighbour(change) => {
                self.node.slots.iter_mut().for_each(|it| it.set_neighbour(&change.0, change.1.as_ref(), now))
            }
            Input::Revoked(link) => self.node.on_revoked(link, now),
            Input::NeighbourRevoked(name) => {
                self.node.slots.iter_mut().for_each(|slots| slots.revoke_neighbour(&name, now))
            }
            Input::RevokedByNeighbour(address) => {
                self.node.slots.iter_mut().for_each(|slots| slots.revoke_address(&address, now))
            }
            Input::OwnTokenRevoked => self.node.on_own_token_revoked(now),
            Input::Progress(progress) => self.node.with_worker(now, |worker, _| worker.progress(progress)),
            Input::ReleaseSlots(run) => self.node.with_worker(now, |worker, now| worker.release_slots(run, now)),
            Input::RestrictLending(restriction) => {
                self.node.with_worker(now, |worker, now| worker.set_lending_block(restriction, now))
            }
            Input::Owners(owners) => self.node.with_worker(now, |worker, now| worker.set_owners(owners, now)),
            Input::FreeCores(cores) => self.node.with_worker(now, |worker, now| worker.set_free_cores(cores, now)),
            Input::Adjust(change) => self.node.with_worker(now, |worker, now| worker.adjust(*change, now)),
            Input::SkipGracePeriod => {
                self.node.maintenance.skip_grace_period(now);
                self.node.with_worker(now, |worker, now| worker.shorten_grace(now));
            }
            Input::Announce(announcement) => self.node.own.record_announcement(*announcement, now),
            Input::ServiceCall(call) => self.node.on_service_call(*call, now),
            Input::Process(process, event) => self.node.on_process_event(process, event, now),
            Input::Files(attempt, event) => self.node.on_file_event(&attempt, event, now),
            Input::Cached(event) => self.node.on_cached(&event.0, &event.1),
            Input::InputsFound(found) => self.node.on_inputs_found(found, now),
            Input::FilesPushed(push, result) => self.node.on_files_pushed(&push, result, now),
        }
    }

    /// The next output, or `None` if nothing is left to do.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        if let Some(output) = self.node.poll_output() {
            return Some(output);
        }
        if let Some((process, command)) = self.node.instance_runner.as_mut().and_then(|it| it.processes.pop_front()) {
            return Some(Output::Process(process, command));
        }
        if let Some((to, packet)) = self.node.packets.as_mut().and_then(VecDeque::pop_front) {
            return Some(Output::Packet(to, Box::new(packet)));
        }
        self.extra_outputs.pop_front().or_else(|| self.node.scheduler.locality.take_request().map(Output::LookUpInputs))
    }

    /// The latest time at which [`Input::Tick`] must be passed. `None` if no timer is pending.
    #[inline]
    pub fn deadline(&self) -> Option<Time> {
        self.node.deadline()
    }

    /// A read-only view of the node.
    #[inline]
    pub fn view(&self) -> CoreView<'_> {
        CoreView::of(self)
    }

    fn settle(&mut self, now: Time) {
        self.node.settle(now);
        if let Some(batch) = self.node.values.as_mut().and_then(|values| values.poll_batch()) {
            self.extra_outputs.push_back(Output::StoreValues(batch));
        }
        if let Some(state) = self.node.poll_course_state() {
            self.extra_outputs.push_back(Output::StoreCourseState(Box::new(state)));
        }
        if let Some(totals) = self.node.credit_storage.to_store.take() {
            self.extra_outputs.push_back(Output::StoreCredit(totals));
        }
        if std::mem::take(&mut self.node.has_caught_up) {
            self.extra_outputs.push_back(Output::CaughtUp);
        }
        if std::mem::take(&mut self.node.must_archive_group) {
            self.extra_outputs.push_back(Output::ArchiveGroup);
        }
        if let Some(expected) = self.node.registry.poll_occupants() {
            self.extra_outputs.push_back(Output::StoreExpectedMasters(expected));
        }
        self.extra_outputs.extend(self.node.files.pushes.drain(..).map(|push| Output::PushFiles(Box::new(push))));
        while let Some((run, timeout, memory)) = self.node.worker.as_mut().and_then(|worker| worker.poll_raised()) {
            self.extra_outputs.push_back(Output::RaiseLimits(run, timeout, memory));
        }
        self.extra_outputs.extend(self.node.files.prefetches.drain(..).map(|it| Output::Prefetch(Box::new(it))));
        self.extra_outputs.extend(self.node.files.released.drain(..).map(Output::ReleaseFiles));
    }

    fn send_change(&mut self, link: LinkId, now: Time) {
        let Some(body) = self.node.value_requests().poll_change(link, now) else { return };
        let has_ended = matches!(body, Body::Error(_));
        self.extra_outputs.push_back(Output::Send { link, message: Message::plain(body) });
        if has_ended {
            self.extra_outputs.push_back(Output::DropWatcher(link));
        }
    }

    fn refuse(&mut self, ForbiddenRequest { link, seq, id, request, error }: ForbiddenRequest) {
        let message = self.node.dialects().refuse_envelope(&request, &error).map(|body| Message { id, body });
        let output = match seq {
            Some(seq) => Some(Output::Answer { link, seq, message }),
            None => message.map(|message| Output::Send { link, message }),
        };
        self.extra_outputs.extend(output);
    }
}
