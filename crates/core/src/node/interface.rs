//! The entry point to the core: [`Core`] and its input and output types.
//!
//! A *run* is one execution of a job or call on this node.
//!
//! [`Input`] and [`Output`] are part of the published API and cannot gain variants, so [`CoreInput`] and [`CoreOutput`]
//! wrap and extend them. These are moved for every message, so large variants are boxed.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_group::apps::{ProcessCommand, ProcessEvent};
use mutirao_loans::course::CourseState;
use mutirao_loans::slots::NeighbourGrant;
use mutirao_peers::values::ValueBatch;
use mutirao_state_machine::masters::ExpectedMaster;
use mutirao_state_machine::{Input, LinkId, Output};
use mutirao_wire::cause::Cause;
use mutirao_wire::course::Envelope;
use mutirao_wire::credit::CreditTotals;
use mutirao_wire::gossip::{Packet, WebServer};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, InvalidInput, Message, RequestId, ServiceName, SetName, Turn};

use super::Node;
use super::startup::Startup;
use super::view::CoreView;

/// An input to a node.
#[derive(Clone, Debug)]
pub enum CoreInput {
    /// One of the inputs that the public library API defines, which cover links, jobs, the consensus group and timers.
    Basic(Input),
    /// Signals that no further input is waiting. The core now does its deferred work: it assigns jobs, and requests the
    /// writes and transfers that it has collected. Pass it before [`Core::deadline`]. Extra ones do no harm.
    Settle,
    /// The time since 1970. A master needs it for fencing tokens, schedules and versions. The wall clock may jump.
    WallClock(Duration),
    /// A gossip datagram has arrived.
    Packet(Box<Packet>),
    /// Add a peer at this address, as if it had been configured.
    AddPeer(Box<Address>),
    /// Send this request to a master to which there is no link. It may be sent twice. The answer or error is delivered
    /// on the event loop's internal link.
    AskDistant(Box<(Address, Message)>),
    /// The healthy web servers that are registered with this node, to be announced to the cluster.
    WebServers(Vec<WebServer>),
    /// The result of [`CoreOutput::StoreValues`].
    ValuesStored(Result<(), String>),
    /// The link of a `WATCH` client, listed by [`CoreView::watchers_behind`], is writable. The core sends that client
    /// its next change, if there is one.
    WatcherWritable(LinkId),
    /// The result of [`CoreOutput::StoreCourseState`].
    CourseStateStored(Result<(), String>),
    /// The result of [`CoreOutput::ArchiveGroup`].
    GroupArchived(Result<(), String>),
    /// Reports how the peer on this loopback port listens. `is_closed` is true if it is known to accept no connections
    /// from other machines.
    LocalPeer { port: u16, is_closed: bool },
    /// An unauthorised request in the course protocol (generation 2026/2) has arrived. The caller has already decided
    /// to refuse it, and the core only formats the refusal.
    Forbidden(Box<ForbiddenRequest>),
    /// A master from another cluster has authenticated on this inbound link. Pass this before its first message.
    Neighbour(LinkId, Box<NeighbourGrant>),
    /// The peer on this link must neither send nor get commands, because this node has no secret and the peer is not
    /// known to belong to its account. Pass this before the link's first message.
    OtherAccount(LinkId),
    /// An additional master for this worker to try while it is disconnected.
    AddMaster(Box<mutirao_wire::Address>),
    /// From now on, keep connecting to the neighbour at this address, and give it these permissions. `None` means stop
    /// connecting to it.
    ConnectNeighbour(Box<(mutirao_wire::Address, Option<NeighbourGrant>)>),
    /// A login node announces that it can start workers for this master.
    Announce(Box<super::LoginAnnouncement>),
    /// The token on this link is revoked. Pass it before the link is closed.
    Revoked(LinkId),
    /// The access of the neighbour with this name has been revoked.
    NeighbourRevoked(String),
    /// The neighbour at this address has revoked this master's token.
    RevokedByNeighbour(Box<mutirao_wire::Address>),
    /// A master has refused this worker's token as revoked, and there is no other token.
    OwnTokenRevoked,
    /// An event from the app instance process with this number.
    Process(u64, ProcessEvent),
    /// The output of a job's command so far.
    Progress(Box<mutirao_wire::AttemptProgress>),
    /// The command of this run has ended, and the next job may start while its outputs are delivered.
    ReleaseSlots(mutirao_state_machine::RunId),
    /// The cause code of a failed run. Pass it before [`Input::Finished`], which has no field for it.
    FailureCause(mutirao_state_machine::RunId, Cause),
    /// The machine's lending policy forbids lending this worker. `None` allows lending again.
    RestrictLending(Option<mutirao_worker::LendingBlock>),
    /// The users whose jobs are exempt from the machine's lending policy. With `None`, the policy applies only to other
    /// masters' jobs.
    Owners(Option<Vec<String>>),
    /// The number of cores that the machine's owner is not using, and that sandboxed guest jobs may use. `None` means
    /// all.
    FreeCores(Option<u32>),
    /// The owner of this machine changes its worker's settings.
    Adjust(Box<mutirao_worker::WorkerAdjustment>),
    /// Do not wait for running jobs during the current or next shutdown.
    SkipGracePeriod,
    /// A local service makes a call. Exactly one answer follows on [`super::SERVICES_LINK`].
    ServiceCall(Box<super::ServiceCall>),
    /// The result of [`CoreOutput::PushFiles`]. On success, the files are durable on the other master.
    FilesPushed(Box<FilePush>, Result<(), String>),
    /// An event concerning the files of one of this master's attempts.
    Files(Box<mutirao_wire::Attempt>, super::FileEvent),
    /// The worker that is running this attempt has these input files in its cache.
    Cached(Box<(mutirao_wire::Attempt, Vec<super::InputContent>)>),
    /// The answer to [`CoreOutput::LookUpInputs`]: the large input files of each job, in the order requested. It may
    /// stop early, but must cover at least the first job.
    InputsFound(Vec<Vec<super::InputContent>>),
}

impl From<Input> for CoreInput {
    #[inline]
    fn from(input: Input) -> CoreInput {
        CoreInput::Basic(input)
    }
}

/// An action that the event loop must perform for the node.
#[derive(Debug)]
pub enum CoreOutput {
    /// One of the outputs that the public library API defines, which cover links, jobs, the consensus group and the
    /// log.
    Basic(Output),
    /// Send this gossip datagram, on a best-effort basis. Emitted only if UDP is enabled.
    Packet(SocketAddr, Box<Packet>),
    /// Persist these shared values atomically, then pass [`CoreInput::ValuesStored`].
    StoreValues(ValueBatch),
    /// The client watching shared values on this link has fallen too far behind, and has been sent an error. Close the
    /// link, then pass [`Input::LinkClosed`].
    DropWatcher(LinkId),
    /// Persist the state of the course protocol (generation 2026/2), then pass [`CoreInput::CourseStateStored`].
    StoreCourseState(Box<CourseState>),
    /// Save the lending credit in the background; nothing waits for it. Never used without [`Startup::credit`].
    StoreCredit(Vec<CreditTotals>),
    /// Make a durable copy of the stored consensus group state, then pass [`CoreInput::GroupArchived`].
    ArchiveGroup,
    /// This master, restored from a backup, has caught up with its group. Its next start need not wait for the group
    /// again.
    CaughtUp,
    /// Store in the background which masters have answered at the configured addresses, for
    /// [`Startup::expected_masters`].
    StoreExpectedMasters(Vec<(Address, ExpectedMaster)>),
    /// Carry out this command for the app instance process with this number.
    Process(u64, ProcessCommand),
    /// Copy the complete files of a set to another master, then pass [`CoreInput::FilesPushed`].
    PushFiles(Box<FilePush>),
    /// Delete this file set, unless [`CoreView::file_sets_in_use`] still lists it.
    ReleaseFiles(ServiceName),
    /// Find the large inputs of these jobs, then pass [`CoreInput::InputsFound`]. Only used after [`CoreInput::Cached`].
    LookUpInputs(Vec<mutirao_wire::JobId>),
    /// Fetch the inputs of this job into the worker's cache, because it will probably start soon.
    Prefetch(Box<mutirao_wire::JobOrder>),
    /// Raise the time limit of this run, and its memory limit in bytes.
    RaiseLimits(mutirao_state_machine::RunId, Duration, Option<u64>),
}

/// An unauthorised request in the course protocol.
#[derive(Clone, Debug)]
pub struct ForbiddenRequest {
    /// The link on which the request arrived.
    pub link: LinkId,
    /// The request's sequence number on its link, as in [`Input::Request`].
    pub turn: Option<Turn>,
    /// The request's `ID`, to be echoed in the refusal.
    pub id: Option<RequestId>,
    /// The envelope of the refused request.
    pub request: Envelope,
    /// The reason for the refusal.
    pub error: ErrorAnswer,
}

/// A transfer of a file set to another master.
#[derive(Clone, Debug)]
pub struct FilePush {
    /// The file set to copy.
    pub set: SetName,
    /// The address of the receiving master.
    pub to: Address,
}

/// A running node, driven by the event loop or the simulator through [`Core::handle`].
#[derive(Debug)]
pub struct Core {
    pub(super) node: Node,
    /// Pending outputs that are not in the node's own outbox.
    extra_outputs: VecDeque<CoreOutput>,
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
        node.outbox.has_causes = true;
        node.registry.enable_probes();
        Ok(Core { node, extra_outputs: VecDeque::new(), accepted_packets: 0, rejected_packets: 0 })
    }

    /// Processes one input. Never blocks, and never panics on external input. `now` is clamped so that time never goes
    /// backwards. Outputs that have not been polled yet keep their order.
    #[inline]
    pub fn handle(&mut self, input: CoreInput, now: Time) {
        match input {
            CoreInput::Basic(input) => self.node.handle_one_of_many(input, now),
            CoreInput::Settle => self.settle(now),
            other => self.handle_infrequent(other, now),
        }
    }

    /// The next output, or `None` if nothing is left to do.
    #[inline]
    pub fn poll_output(&mut self) -> Option<CoreOutput> {
        if let Some(output) = self.node.poll_output() {
            return Some(CoreOutput::Basic(output));
        }
        if let Some((process, command)) = self.node.instance_runner.as_mut().and_then(|it| it.processes.pop_front()) {
            return Some(CoreOutput::Process(process, command));
        }
        if let Some((to, packet)) = self.node.packets.as_mut().and_then(VecDeque::pop_front) {
            return Some(CoreOutput::Packet(to, Box::new(packet)));
        }
        self.extra_outputs
            .pop_front()
            .or_else(|| self.node.scheduler.locality.take_request().map(CoreOutput::LookUpInputs))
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
            self.extra_outputs.push_back(CoreOutput::StoreValues(batch));
        }
        if let Some(state) = self.node.poll_course_state() {
            self.extra_outputs.push_back(CoreOutput::StoreCourseState(Box::new(state)));
        }
        if let Some(totals) = self.node.credit_storage.to_store.take() {
            self.extra_outputs.push_back(CoreOutput::StoreCredit(totals));
        }
        if std::mem::take(&mut self.node.has_caught_up) {
            self.extra_outputs.push_back(CoreOutput::CaughtUp);
        }
        if std::mem::take(&mut self.node.must_archive_group) {
            self.extra_outputs.push_back(CoreOutput::ArchiveGroup);
        }
        if let Some(expected) = self.node.registry.poll_occupants() {
            self.extra_outputs.push_back(CoreOutput::StoreExpectedMasters(expected));
        }
        self.extra_outputs.extend(self.node.files.pushes.drain(..).map(|push| CoreOutput::PushFiles(Box::new(push))));
        while let Some((run, timeout, memory)) = self.node.worker.as_mut().and_then(|worker| worker.poll_raised()) {
            self.extra_outputs.push_back(CoreOutput::RaiseLimits(run, timeout, memory));
        }
        self.extra_outputs.extend(self.node.files.prefetches.drain(..).map(|it| CoreOutput::Prefetch(Box::new(it))));
        self.extra_outputs.extend(self.node.files.released.drain(..).map(CoreOutput::ReleaseFiles));
    }

    /// Handles the infrequent inputs. Not inlined, to keep the hot path for jobs short.
    fn handle_infrequent(&mut self, input: CoreInput, now: Time) {
        match input {
            CoreInput::Basic(_) | CoreInput::Settle => unreachable!("`handle` takes these itself"),
            CoreInput::WallClock(unix) => self.node.wall_clock(unix, now),
            CoreInput::Packet(packet) => match self.node.handle_packet(*packet, now) {
                true => self.accepted_packets += 1,
                false => self.rejected_packets += 1,
            },
            CoreInput::AskDistant(question) => self.node.ask_distant(question.0, question.1, now),
            CoreInput::AddPeer(address) => self.node.run_input(now, |node, now| node.registry.invite(&address, now)),
            CoreInput::WebServers(servers) => self.node.announce_servers(servers, now),
            CoreInput::ValuesStored(result) => {
                self.node.run_input(now, |node, now| node.value_requests().answer_writers(&result, now));
                // Settle again, so that the value changes that were waiting for this write are written next.
                self.settle(now);
            }
            CoreInput::WatcherWritable(link) => self.send_change(link, now),
            CoreInput::CourseStateStored(result) => self.node.on_course_state_stored(result, now),
            CoreInput::GroupArchived(result) => self.node.on_group_archived(result, now),
            CoreInput::LocalPeer { port, is_closed } => self.node.outbox.loopback.record_peer(port, is_closed),
            CoreInput::Forbidden(forbidden) => self.refuse(*forbidden),
            CoreInput::Neighbour(link, grant) => {
                self.node.slots.iter_mut().for_each(|it| it.set_grant(link, (*grant).clone()))
            }
            CoreInput::OtherAccount(link) => self.node.outbox.links.set_other_account(link),
            CoreInput::AddMaster(address) => self.node.worker.iter_mut().for_each(|worker| worker.add_master(&address)),
            CoreInput::ConnectNeighbour(change) => {
                self.node.slots.iter_mut().for_each(|it| it.set_neighbour(&change.0, change.1.as_ref(), now))
            }
            CoreInput::Revoked(link) => self.node.on_revoked(link, now),
            CoreInput::NeighbourRevoked(name) => {
                self.node.slots.iter_mut().for_each(|slots| slots.revoke_neighbour(&name, now))
            }
            CoreInput::RevokedByNeighbour(address) => {
                self.node.slots.iter_mut().for_each(|slots| slots.revoke_address(&address, now))
            }
            CoreInput::OwnTokenRevoked => self.node.on_own_token_revoked(now),
            CoreInput::Progress(progress) => self.node.with_worker(now, |worker, _| worker.progress(progress)),
            CoreInput::ReleaseSlots(run) => self.node.with_worker(now, |worker, now| worker.release_slots(run, now)),
            CoreInput::FailureCause(run, cause) => {
                self.node.worker.iter_mut().for_each(|worker| worker.set_failure_cause(run, cause))
            }
            CoreInput::RestrictLending(restriction) => {
                self.node.with_worker(now, |worker, now| worker.set_lending_block(restriction, now))
            }
            CoreInput::Owners(owners) => self.node.with_worker(now, |worker, now| worker.set_owners(owners, now)),
            CoreInput::FreeCores(cores) => self.node.with_worker(now, |worker, now| worker.set_free_cores(cores, now)),
            CoreInput::Adjust(change) => self.node.with_worker(now, |worker, now| worker.adjust(*change, now)),
            CoreInput::SkipGracePeriod => {
                self.node.maintenance.skip_grace_period(now);
                self.node.with_worker(now, |worker, now| worker.shorten_grace(now));
            }
            CoreInput::Announce(announcement) => self.node.own.record_announcement(*announcement, now),
            CoreInput::ServiceCall(call) => self.node.on_service_call(*call, now),
            CoreInput::Process(process, event) => self.node.on_process_event(process, event, now),
            CoreInput::Files(attempt, event) => self.node.on_file_event(&attempt, event, now),
            CoreInput::Cached(event) => self.node.on_cached(&event.0, &event.1),
            CoreInput::InputsFound(found) => self.node.on_inputs_found(found, now),
            CoreInput::FilesPushed(push, result) => self.node.on_files_pushed(&push, result, now),
        }
    }

    fn send_change(&mut self, link: LinkId, now: Time) {
        let Some(body) = self.node.value_requests().poll_change(link, now) else { return };
        let has_ended = matches!(body, Body::Error(_));
        self.extra_outputs.push_back(CoreOutput::Basic(Output::Send { link, message: Message::plain(body) }));
        if has_ended {
            self.extra_outputs.push_back(CoreOutput::DropWatcher(link));
        }
    }

    fn refuse(&mut self, ForbiddenRequest { link, turn, id, request, error }: ForbiddenRequest) {
        let message = self.node.dialects().refuse_envelope(&request, &error).map(|body| Message { id, body });
        let output = match turn {
            Some(turn) => Some(Output::Answer { link, turn, message }),
            None => message.map(|message| Output::Send { link, message }),
        };
        self.extra_outputs.extend(output.map(CoreOutput::Basic));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_makes_inputs_and_outputs_no_larger() {
        assert_eq!(size_of::<CoreInput>(), size_of::<Input>());
        assert_eq!(size_of::<CoreOutput>(), size_of::<Output>());
    }
}
