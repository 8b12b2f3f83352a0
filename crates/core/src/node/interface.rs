//! The one way into the core: [`Core`], with all its inputs and outputs.
//!
//! [`Input`] and [`Output`] are part of the published library and get no new variants. [`CoreInput`] and [`CoreOutput`]
//! wrap them, and take everything new. Both are moved for each message, so large variants are boxed.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_group::apps::{ProcessNews, ProcessOrder};
use mutirao_loans::course::Book;
use mutirao_loans::slots::Grant;
use mutirao_peers::values::Batch;
use mutirao_state_machine::masters::Occupant;
use mutirao_state_machine::{Input, LinkId, Output};
use mutirao_wire::cause::Cause;
use mutirao_wire::course::Envelope;
use mutirao_wire::favours::Favours;
use mutirao_wire::gossip::{Packet, WebServer};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, Message, RequestId, ServiceName, SetName, Turn};

use super::Node;
use super::startup::Startup;
use super::view::CoreView;

/// Something that happened to a node.
#[derive(Clone, Debug)]
pub enum CoreInput {
    /// Something about links, jobs, the group or timers.
    Basic(Input),
    /// No further input is waiting. The core now does what it does once for many inputs: it assigns jobs, and asks for
    /// the writes and transfers that it has collected. Pass it before [`Core::deadline`]. More of them do no harm.
    Settle,
    /// The time since 1970. A master needs it for fencing numbers, timetables and versions. It may jump.
    WallClock(Duration),
    /// A datagram of gossip arrived.
    Packet(Box<Packet>),
    /// Call this address from now on, as if it had been configured.
    AddPeer(Box<Address>),
    /// Send this question to a master to which there is no link. It may be sent twice. The answer, or an error, goes to
    /// the link of the event loop.
    AskDistant(Box<(Address, Message)>),
    /// These healthy web servers have registered here. The core tells the cluster.
    WebServers(Vec<WebServer>),
    /// The batch of [`CoreOutput::StoreValues`] is durable, or has failed for this reason.
    ValuesStored(Result<(), String>),
    /// This link of [`CoreView::watchers_behind`] has room for one more line. No output follows if there is none.
    WatcherHasRoom(LinkId),
    /// The book of [`CoreOutput::StoreBook`] is durable, or could not be stored for this reason.
    BookStored(Result<(), String>),
    /// The copy of [`CoreOutput::ArchiveGroup`] is durable, or has failed for this reason.
    GroupArchived(Result<(), String>),
    /// This node calls a peer at this port on loopback. `is_closed`: it is known not to listen for other machines.
    LocalPeer { port: u16, is_closed: bool },
    /// A request of generation 2026/2 came from somebody who may not send it. The core only words the refusal.
    Forbidden(Box<Forbidden>),
    /// A master of another cluster has shown its token on this accepted link. Pass it before its first message.
    Neighbour(LinkId, Box<Grant>),
    /// A further master that this worker tries when it has none.
    AddMaster(Box<mutirao_wire::Address>),
    /// From now on this master calls a neighbour at this address with this grant, or with `None` no longer.
    CallNeighbour(Box<(mutirao_wire::Address, Option<Grant>)>),
    /// A login node would start workers for this master.
    Announce(Box<super::Announcement>),
    /// The token on this link is revoked. Pass it before the link is closed.
    Revoked(LinkId),
    /// The neighbour with this name is revoked.
    NeighbourRevoked(String),
    /// Something has happened to the process with this number.
    Process(u64, ProcessNews),
    /// The command of a job has printed this so far.
    Progress(Box<mutirao_wire::Progress>),
    /// The command of this run has ended, and the next job may start while its outputs are delivered.
    ReleaseSlots(mutirao_state_machine::RunId),
    /// Why a run fails. It comes before [`Input::Finished`], which has no field for that.
    Fails(mutirao_state_machine::RunId, Cause),
    /// The terms of this machine forbid lending this worker, or with `None` allow it again.
    Withhold(Option<mutirao_worker::Withheld>),
    /// The terms cover the jobs of everybody but these people, or with `None` only those of other masters.
    Owners(Option<Vec<String>>),
    /// The owner's programs leave this many cores to confined guests, or with `None` all.
    FreeCores(Option<u32>),
    /// The owner of this machine changes its worker.
    Adjust(Box<mutirao_worker::Adjustment>),
    /// When this node stops, now or later, it does not wait for jobs.
    Hurry,
    /// A service asks for a call. Exactly one answer follows, on [`super::SERVICES_LINK`].
    ServiceCall(Box<super::ServiceCall>),
    /// The files of [`CoreOutput::PushFiles`] are durable on the other master, or the push has failed for this reason.
    FilesPushed(Box<FilePush>, Result<(), String>),
    /// Something has happened to the files of an attempt of this master.
    Files(Box<mutirao_wire::Attempt>, super::FileNews),
    /// The worker of a running attempt has these contents in its cache.
    Cached(Box<(mutirao_wire::Attempt, Vec<super::Content>)>),
    /// The large inputs of the first jobs of [`CoreOutput::LookUpInputs`]: of at least one.
    InputsFound(Vec<Vec<super::Content>>),
}

impl From<Input> for CoreInput {
    #[inline]
    fn from(input: Input) -> CoreInput {
        CoreInput::Basic(input)
    }
}

/// Something that the event loop must do for a node.
#[derive(Debug)]
pub enum CoreOutput {
    /// Something about links, jobs, the group or the log.
    Basic(Output),
    /// Send this datagram of gossip. It may get lost. Never used without UDP.
    Packet(SocketAddr, Box<Packet>),
    /// Make these shared values durable, all or none, then pass [`CoreInput::ValuesStored`].
    StoreValues(Batch),
    /// This link has read the changes of shared values too slowly, and was told so. Close it, then pass
    /// [`Input::LinkClosed`].
    DropWatcher(LinkId),
    /// Make the book of generation 2026/2 durable, then pass [`CoreInput::BookStored`].
    StoreBook(Box<Book>),
    /// Store the account of favours in the background. Nothing waits for it. Never used without [`Startup::favours`].
    StoreFavours(Vec<Favours>),
    /// Keep a durable copy of the stored group, then pass [`CoreInput::GroupArchived`].
    ArchiveGroup,
    /// The restored master has caught up with its group. Its next start need not wait for the group again.
    CaughtUp,
    /// Store in the background which masters have answered at the configured addresses, for [`Startup::occupants`].
    StoreOccupants(Vec<(Address, Occupant)>),
    /// Do this with the process that has this number.
    Process(u64, ProcessOrder),
    /// Copy the complete files of a set to another master, then pass [`CoreInput::FilesPushed`].
    PushFiles(Box<FilePush>),
    /// Delete this set of files, unless [`CoreView::file_sets_in_use`] names it then.
    ReleaseFiles(ServiceName),
    /// Find the large inputs of these jobs, then pass [`CoreInput::InputsFound`]. Only used after [`CoreInput::Cached`].
    LookUpInputs(Vec<mutirao_wire::JobId>),
    /// Raise the time limit of this run, and its memory limit in bytes.
    Raise(mutirao_state_machine::RunId, Duration, Option<u64>),
}

/// A request that its sender has no right to send.
#[derive(Clone, Debug)]
pub struct Forbidden {
    /// The connection.
    pub link: LinkId,
    /// The turn of the answer, as in [`Input::Request`].
    pub turn: Option<Turn>,
    /// The id of the message.
    pub id: Option<RequestId>,
    /// The request.
    pub request: Envelope,
    /// Why it is refused.
    pub error: ErrorAnswer,
}

/// A set of files on its way to another master.
#[derive(Clone, Debug)]
pub struct FilePush {
    /// The set.
    pub set: SetName,
    /// The other master.
    pub to: Address,
}

/// A running node, as the event loop and the simulator drive it. Only [`Core::handle`] changes it.
#[derive(Debug)]
pub struct Core {
    pub(super) node: Node,
    /// Outputs that the node does not queue itself.
    more: VecDeque<CoreOutput>,
    /// How many datagrams of gossip were accepted.
    pub(super) accepted_packets: u64,
    /// How many were not.
    pub(super) rejected_packets: u64,
}

impl Core {
    /// Starts a node at the time `now`. `wall` is the time since 1970. There may be outputs at once.
    ///
    /// # Errors
    /// If the settings of the group or the loans are out of range, or the stored state of the group contradicts itself.
    pub fn start(startup: Startup, wall: Duration, now: Time) -> Result<Core, String> {
        let mut node = startup.into_node(wall, now)?;
        node.comm.has_causes = true;
        node.registry.enable_probes();
        Ok(Core { node, more: VecDeque::new(), accepted_packets: 0, rejected_packets: 0 })
    }

    /// Processes one input. Never blocks, and never panics on external input. A `now` before the last one counts as the
    /// last one. Outputs that were not taken yet stay in their order.
    #[inline]
    pub fn handle(&mut self, input: CoreInput, now: Time) {
        match input {
            CoreInput::Basic(input) => self.node.handle_one_of_many(input, now),
            CoreInput::Settle => self.settle(now),
            other => self.handle_rare(other, now),
        }
    }

    /// The next output, or `None` if nothing is left to do.
    #[inline]
    pub fn poll_output(&mut self) -> Option<CoreOutput> {
        if let Some(output) = self.node.poll_output() {
            return Some(CoreOutput::Basic(output));
        }
        if let Some((process, order)) = self.node.poll_process() {
            return Some(CoreOutput::Process(process, order));
        }
        if let Some((to, packet)) = self.node.poll_packet() {
            return Some(CoreOutput::Packet(to, Box::new(packet)));
        }
        self.more.pop_front().or_else(|| self.node.files.locality.take_request().map(CoreOutput::LookUpInputs))
    }

    /// When to pass [`Input::Tick`] at the latest. `None` if nothing is due without another input.
    #[inline]
    pub fn deadline(&self) -> Option<Time> {
        self.node.deadline()
    }

    /// Everything that may be read of the node.
    #[inline]
    pub fn view(&self) -> CoreView<'_> {
        CoreView::of(self)
    }

    fn settle(&mut self, now: Time) {
        self.node.settle(now);
        if let Some(batch) = self.node.poll_values_batch() {
            self.more.push_back(CoreOutput::StoreValues(batch));
        }
        if let Some(book) = self.node.poll_book() {
            self.more.push_back(CoreOutput::StoreBook(Box::new(book)));
        }
        if let Some(totals) = self.node.bookkeeping.to_store.take() {
            self.more.push_back(CoreOutput::StoreFavours(totals));
        }
        if std::mem::take(&mut self.node.has_caught_up) {
            self.more.push_back(CoreOutput::CaughtUp);
        }
        if std::mem::take(&mut self.node.must_archive_group) {
            self.more.push_back(CoreOutput::ArchiveGroup);
        }
        if let Some(occupants) = self.node.registry.poll_occupants() {
            self.more.push_back(CoreOutput::StoreOccupants(occupants));
        }
        for (set, to) in self.node.files.take_file_pushes() {
            self.more.push_back(CoreOutput::PushFiles(Box::new(FilePush { set, to })));
        }
        while let Some((run, timeout, memory)) = self.node.worker.as_mut().and_then(|worker| worker.poll_raised()) {
            self.more.push_back(CoreOutput::Raise(run, timeout, memory));
        }
        for set in self.node.files.take_released_files() {
            self.more.push_back(CoreOutput::ReleaseFiles(set));
        }
    }

    /// Not inlined, so that the way of a job stays short.
    fn handle_rare(&mut self, input: CoreInput, now: Time) {
        match input {
            CoreInput::Basic(_) | CoreInput::Settle => unreachable!("`handle` takes these itself"),
            CoreInput::WallClock(unix) => self.node.wall_clock(unix, now),
            CoreInput::Packet(packet) => match self.node.handle_packet(*packet, now) {
                true => self.accepted_packets += 1,
                false => self.rejected_packets += 1,
            },
            CoreInput::AskDistant(question) => self.node.ask_distant(question.0, question.1, now),
            CoreInput::AddPeer(address) => {
                self.node.settle(now);
                self.node.add_peer(&address, now);
            }
            CoreInput::WebServers(servers) => self.node.announce_servers(servers, now),
            CoreInput::ValuesStored(result) => {
                self.node.values_stored(&result, now);
                // What has waited for this batch is the next one.
                self.settle(now);
            }
            CoreInput::WatcherHasRoom(link) => self.send_change(link, now),
            CoreInput::BookStored(result) => self.node.book_stored(result, now),
            CoreInput::GroupArchived(result) => self.node.group_archived(result, now),
            CoreInput::LocalPeer { port, is_closed } => self.node.comm.loopback.note_peer(port, is_closed),
            CoreInput::Forbidden(forbidden) => self.refuse(*forbidden),
            CoreInput::Neighbour(link, grant) => {
                self.node.slots.iter_mut().for_each(|it| it.granted(link, (*grant).clone()))
            }
            CoreInput::AddMaster(address) => self.node.worker.iter_mut().for_each(|worker| worker.add_master(&address)),
            CoreInput::CallNeighbour(change) => {
                self.node.slots.iter_mut().for_each(|it| it.call_neighbour(&change.0, change.1.as_ref(), now))
            }
            CoreInput::Revoked(link) => self.node.revoked(link, now),
            CoreInput::NeighbourRevoked(name) => {
                self.node.slots.iter_mut().for_each(|slots| slots.revoke_neighbour(&name, now))
            }
            CoreInput::Progress(progress) => {
                if let Some(worker) = &mut self.node.worker {
                    worker.progress(progress.clone());
                }
                self.node.settle(now);
            }
            CoreInput::ReleaseSlots(run) => {
                self.node.worker.iter_mut().for_each(|worker| worker.release_slots(run));
                self.node.settle(now);
            }
            CoreInput::Fails(run, cause) => self.node.worker.iter_mut().for_each(|worker| worker.fails(run, cause)),
            CoreInput::Withhold(withheld) => self.node.tell_worker(now, |worker, now| worker.withhold(withheld, now)),
            CoreInput::Owners(owners) => self.node.tell_worker(now, |worker, now| worker.set_owners(owners, now)),
            CoreInput::FreeCores(cores) => self.node.tell_worker(now, |worker, now| worker.set_free_cores(cores, now)),
            CoreInput::Adjust(change) => self.node.tell_worker(now, |worker, now| worker.adjust(*change, now)),
            CoreInput::Hurry => {
                self.node.maintenance.hurry(now);
                self.node.tell_worker(now, |worker, now| worker.hurry(now));
            }
            CoreInput::Announce(announcement) => self.node.own.hear(*announcement, now),
            CoreInput::ServiceCall(call) => self.node.service_calls(*call, now),
            CoreInput::Process(process, news) => self.node.process_news(process, news, now),
            CoreInput::Files(attempt, news) => self.node.file_news(&attempt, news, now),
            CoreInput::Cached(news) => self.node.cached(&news.0, &news.1),
            CoreInput::InputsFound(found) => self.node.inputs_found(found, now),
            CoreInput::FilesPushed(push, result) => {
                self.node.settle(now);
                self.node.files_pushed(&push.set, &push.to, result, now);
                self.node.settle(now);
            }
        }
    }

    fn send_change(&mut self, link: LinkId, now: Time) {
        let Some(body) = self.node.value_requests().poll_change(link, now) else { return };
        let is_over = matches!(body, Body::Error(_));
        self.more.push_back(CoreOutput::Basic(Output::Send { link, message: Message::plain(body) }));
        if is_over {
            self.more.push_back(CoreOutput::DropWatcher(link));
        }
    }

    fn refuse(&mut self, Forbidden { link, turn, id, request, error }: Forbidden) {
        let message = self.node.classroom().refuse_envelope(&request, &error).map(|body| Message { id, body });
        let output = match turn {
            Some(turn) => Some(Output::Answer { link, turn, message }),
            None => message.map(|message| Output::Send { link, message }),
        };
        self.more.extend(output.map(CoreOutput::Basic));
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
