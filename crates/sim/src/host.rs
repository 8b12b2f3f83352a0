//! Runs a real node and real protocol sessions on a simulated machine, wired together as in `runtime`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mutirao_core::{Core, Input};
use mutirao_state_machine::links::outbound_session;
use mutirao_state_machine::{JobNumber, JobWrite, LinkId, Output};
use mutirao_wire::gossip::{MAX_PACKET_BYTES, Packet};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Decoded, DialectMemory, Event, Message, Prepared, Session, StoredOptions, decode_datagram,
    encode_datagram,
};

use super::clock::SkewedClock;
use super::context::{InvariantResult, SimContext};
use super::network::{HostId, NetworkEvent, SimConnId, UdpPort};

/// The port on which every simulated machine listens.
pub(super) const PORT: u16 = 9101;

/// The address of a machine.
pub(super) fn address(host: HostId) -> SocketAddr {
    let [high, low] = u16::try_from(host).expect("no world has that many hosts").to_be_bytes();
    SocketAddr::from(([10, 0, high, low], PORT))
}

/// The machine at an address.
pub(super) fn host_at(address: &Address) -> HostId {
    match address.socket() {
        Some(SocketAddr::V4(v4)) => (v4.ip().to_bits() & 0xffff) as HostId,
        _ => unreachable!("the world has only the addresses that `address` makes"),
    }
}

/// Resolves an address as seen from the machine `caller`. An invalid address resolves to a non-existent machine.
pub(super) fn resolve_host(called: &Address, caller: HostId) -> HostId {
    match called.socket().filter(|it| it.is_ipv4() && it.port() == PORT) {
        Some(it) if it.ip().is_loopback() || it.ip().is_unspecified() => caller,
        Some(_) => host_at(called),
        None => HostId::MAX,
    }
}

/// Something that a node did or received, recorded for the oracles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NodeObservation {
    /// The node sent a message to the machine `to`.
    Sent { link: LinkId, to: HostId, body: Body },
    /// The core received a message from the machine `from`.
    Received { link: LinkId, from: HostId, body: Body },
    /// The core received data from the machine `from` that is not a valid message, such as the first half of an answer.
    Garbled { from: HostId },
    /// A link was closed. Later answers on it do not count.
    LinkClosed { link: LinkId },
    /// The core has begun to store a new job that is not a replica.
    JobStored(JobNumber),
    /// The disk has completed a write of shared values. The core's reaction follows in later observations.
    ValuesStored { is_ok: bool },
    /// The core reported an event.
    Event(Event),
}

impl NodeObservation {
    /// If this observation is a sent slot-lending message, returns its link and the message.
    pub(super) fn slots_sent(&self) -> Option<(LinkId, &SlotMessage)> {
        let NodeObservation::Sent { link, body: Body::Slots(message), .. } = self else { return None };
        Some((*link, message))
    }

    /// If this observation is a received slot-lending message, returns its link and the message.
    pub(super) fn slots_received(&self) -> Option<(LinkId, &SlotMessage)> {
        let NodeObservation::Received { link, body: Body::Slots(message), .. } = self else { return None };
        Some((*link, message))
    }
}

fn stored_job(output: &Output) -> Option<JobNumber> {
    let Output::Write { write, .. } = output else { return None };
    let JobWrite::Put { number, spec } = &**write else { return None };
    let (_, options) = StoredOptions::split(spec.key.as_deref());
    options.is_none_or(|options| options.original.is_none()).then_some(*number)
}

/// An open connection.
struct HostLink {
    conn: SimConnId,
    session: Session,
    /// The machine at the other end.
    peer: HostId,
    is_known_to_core: bool,
    /// Received bytes that are not decoded yet, because the session has too many unanswered requests or buffered
    /// answers.
    unread: Vec<u8>,
}

/// A real node and its protocol sessions, running on a simulated machine.
pub(super) struct NativeHost {
    host: HostId,
    clock: SkewedClock,
    pub(super) node: Core,
    prepared: Prepared,
    links: BTreeMap<LinkId, HostLink>,
    /// Connections that are not open yet.
    connecting: BTreeMap<LinkId, SimConnId>,
    next_accepted: u64,
    dialects: DialectMemory,
    /// Pending requests for the disk and the executor.
    pub(super) requests: Vec<Output>,
    pub(super) observations: Vec<NodeObservation>,
    pub(super) stopped: bool,
    /// The description of an invariant that this node has violated, if any.
    violation: Option<String>,
}

/// The log target of the messages that `mutirao tool simulate --log` prints.
pub const TARGET: &str = "simulate";

impl NativeHost {
    pub(super) fn new(host: HostId, clock: SkewedClock, node: Core) -> NativeHost {
        let prepared = Prepared::new(&node.view().identity().server_id);
        NativeHost {
            host,
            clock,
            node,
            prepared,
            links: BTreeMap::new(),
            connecting: BTreeMap::new(),
            next_accepted: 0,
            dialects: DialectMemory::default(),
            requests: Vec::new(),
            observations: Vec::new(),
            stopped: false,
            violation: None,
        }
    }

    /// The node's next deadline, on its local clock.
    pub(super) fn deadline(&self) -> Option<Time> {
        let sessions = self.links.values().filter_map(|entry| entry.session.deadline());
        sessions.chain(self.node.deadline()).min()
    }

    /// Runs expired timers. Invariant of every world: afterwards no timer is still due, or a real node would spin
    /// forever.
    pub(super) fn tick(&mut self, context: &mut SimContext) {
        let now = self.clock.at(context.now);
        let due = |entry: &HostLink| entry.session.deadline().is_some_and(|due| due <= now);
        let due: Vec<LinkId> = self.links.iter().filter(|(_, entry)| due(entry)).map(|(link, _)| *link).collect();
        for link in due {
            self.with_session(link, context, |session, prepared, out| session.expire(prepared, now, out));
        }
        self.settle(context);
        if self.node.deadline().is_some_and(|due| due <= now) {
            self.handle_input(Input::Tick, context);
            self.settle(context);
        }
        let late = self.deadline().filter(|due| *due <= now);
        let late = late.map(|due| format!("after a tick at {now:?} something is still due, since {due:?}"));
        self.violation = self.violation.take().or(self.node.view().stall_report().map(str::to_owned)).or(late);
    }

    /// Returns an error if this node has violated an invariant.
    pub(super) fn check(&self) -> InvariantResult {
        self.violation.as_ref().map_or(Ok(()), |what| Err(format!("host {}: {what}", self.host)))
    }

    /// Passes one input to the node. Call [`NativeHost::settle`] after the last input of a series.
    pub(super) fn handle_input(&mut self, input: Input, context: &mut SimContext) {
        if let Input::ValuesStored(result) = &input {
            self.observations.push(NodeObservation::ValuesStored { is_ok: result.is_ok() });
        }
        self.node.handle(input, self.clock.at(context.now));
        self.drain_outputs(context);
    }

    /// Ends a series of inputs, like the end of an event loop iteration in `runtime`.
    pub(super) fn settle(&mut self, context: &mut SimContext) {
        self.resume_reading(context);
        self.handle_input(Input::Settle, context);
        for link in self.node.view().watchers_behind() {
            // Simulated connections are always writable, so let the node send to each lagging watcher until it has
            // nothing more to send.
            loop {
                let sent = self.observations.len();
                self.handle_input(Input::WatcherWritable(link), context);
                if self.observations.len() == sent {
                    break;
                }
            }
        }
    }

    /// Resumes decoding buffered input on sessions that were paused for having too many unanswered requests or buffered
    /// answers.
    fn resume_reading(&mut self, context: &mut SimContext) {
        let ready = |(_, entry): &(&LinkId, &HostLink)| !entry.session.is_full() && !entry.unread.is_empty();
        while let Some(link) = self.links.iter().find(ready).map(|(link, _)| *link) {
            self.read(link, &[], context);
        }
    }

    /// Adds bytes to the unread input of a link, and decodes it unless too many answers are pending.
    fn read(&mut self, link: LinkId, bytes: &[u8], context: &mut SimContext) {
        let Some(entry) = self.links.get_mut(&link) else { return };
        entry.unread.extend_from_slice(bytes);
        if entry.session.is_full() {
            return;
        }
        let unread = std::mem::take(&mut entry.unread);
        let mut input = unread.as_slice();
        let now = self.clock.at(context.now);
        self.with_session(link, context, |session, prepared, out| session.poll(prepared, &mut input, now, out));
    }

    pub(super) fn on_arrival(&mut self, arrival: NetworkEvent, context: &mut SimContext) {
        let now = self.clock.at(context.now);
        let open = |conn: SimConnId| self.links.iter().find(|(_, entry)| entry.conn == conn).map(|(link, _)| *link);
        let called = |conn: SimConnId| self.connecting.iter().find(|(_, mine)| **mine == conn).map(|(link, _)| *link);
        match arrival {
            NetworkEvent::Connected { conn } => {
                let Some(link) = called(conn) else { return };
                self.connecting.remove(&link);
                let peer = context.network.peer_of(conn, self.host).expect("the network knows its connections");
                let session = outbound_session(link, self.dialects.get(&Address::of(address(peer))), false);
                self.links.insert(link, HostLink { conn, session, peer, is_known_to_core: true, unread: Vec::new() });
                self.handle_input(
                    Input::LinkOpened { link, local: address(self.host), remote: address(peer) },
                    context,
                );
            }
            NetworkEvent::Refused { conn, reason } => {
                if let Some(link) = called(conn) {
                    self.connecting.remove(&link);
                    let is_port_closed = matches!(reason, crate::network::PORT_CLOSED);
                    self.handle_input(Input::LinkRefused { link, reason: reason.to_owned(), is_port_closed }, context);
                }
            }
            NetworkEvent::Accepted { conn, from: peer } => {
                let link = LinkId(self.next_accepted * 2);
                self.next_accepted += 1;
                let session = Session::accepted();
                self.links.insert(link, HostLink { conn, session, peer, is_known_to_core: false, unread: Vec::new() });
            }
            NetworkEvent::Bytes { conn, bytes } => {
                let Some(link) = open(conn) else { return };
                self.read(link, &bytes, context);
            }
            NetworkEvent::Closed { conn } => {
                let Some(link) = open(conn) else { return };
                self.with_session(link, context, |session, prepared, out| session.finish(prepared, now, out));
                self.disconnect(link, "closed by the peer", context);
            }
            NetworkEvent::Datagram { port: UdpPort::Gossip, bytes, .. } => {
                if let Some(packet) = Packet::decode(&bytes) {
                    self.handle_input(Input::Packet(Box::new(packet)), context);
                }
            }
            NetworkEvent::Datagram { from, port: UdpPort::Discovery, bytes } => {
                let from = address(from);
                if let Ok(datagram) = decode_datagram(&bytes, from) {
                    self.handle_input(Input::Datagram { from, datagram }, context);
                }
            }
        }
        self.settle(context);
    }

    /// Polls a session until it yields nothing more, and passes the decoded messages to the core.
    fn with_session(
        &mut self,
        link: LinkId,
        context: &mut SimContext,
        mut act: impl FnMut(&mut Session, &Prepared, &mut Vec<u8>) -> Option<Decoded>,
    ) {
        loop {
            let Some(entry) = self.links.get_mut(&link) else { return };
            let mut out = Vec::new();
            let decoded = act(&mut entry.session, &self.prepared, &mut out);
            let conn = entry.conn;
            let count = entry.session.take_heartbeats();
            self.send(conn, out, context);
            if count > 0 {
                self.handle_input(Input::HeartbeatsAnswered { count }, context);
            }
            match decoded {
                None => break,
                Some(Decoded::Message(message @ Message { body: Body::Course(_), .. }))
                    if context.faults_stopped_at.is_none() && context.rng.chance(10) =>
                {
                    // Drop or duplicate the message.
                    (0..context.rng.one_of(&[0, 2])).for_each(|_| self.on_message(link, message.clone(), context));
                }
                Some(Decoded::Message(message)) => self.on_message(link, message, context),
                Some(Decoded::Refused(_)) => unreachable!("the session writes refusals"),
                Some(Decoded::Stray { line, wrong }) => {
                    let from = self.links.get(&link).map(|entry| entry.peer);
                    self.observations.extend(from.map(|from| NodeObservation::Garbled { from }));
                    self.handle_input(Input::Stray { link, line, wrong }, context);
                }
                // Pass the ignored line to the core, which may log it if it knows the connection. The line has no other
                // effect.
                Some(Decoded::Ignored { why, line, refusal }) => {
                    let entry = self.links.get_mut(&link);
                    let seq = entry
                        .zip(refusal.as_deref())
                        .and_then(|(entry, refusal)| entry.session.number_request(refusal));
                    self.handle_input(Input::Ignored { link, seq, why, line, refusal }, context);
                }
                Some(Decoded::Close(_)) => self.disconnect(link, "closed by the edge", context),
            }
        }
        if let Some(entry) = self.links.get(&link).filter(|_| link.is_outbound())
            && let Some(dialect) = entry.session.spoken()
        {
            self.dialects.learn(&Address::of(address(entry.peer)), dialect);
        }
    }

    fn on_message(&mut self, link: LinkId, message: Message, context: &mut SimContext) {
        let Some(entry) = self.links.get_mut(&link) else { return };
        let from = entry.peer;
        if !std::mem::replace(&mut entry.is_known_to_core, true) {
            let local = address(self.host);
            let remote = SocketAddr::new(address(from).ip(), 40_000);
            self.handle_input(Input::LinkOpened { link, local, remote }, context);
            if let Some(grant) = context.plan.slots.token_of(from) {
                self.handle_input(Input::Neighbour(link, Box::new(grant)), context);
            }
        }
        self.observations.push(NodeObservation::Received { link, from, body: message.body.clone() });
        let seq = self.links.get_mut(&link).and_then(|entry| entry.session.number_request(&message));
        let input = match seq {
            Some(seq) => Input::Request { link, seq, message },
            None => Input::Message { link, message },
        };
        self.handle_input(input, context);
    }

    /// Carries out the node's outputs, and queues those meant for the disk or the executor.
    fn drain_outputs(&mut self, context: &mut SimContext) {
        while let Some(output) = self.node.poll_output() {
            self.perform(output, context);
        }
    }

    /// Sends a gossip packet, and checks that it fits in one datagram.
    fn send_packet(&mut self, to: HostId, packet: &Packet, context: &mut SimContext) {
        let mut bytes = Vec::new();
        packet.encode(&mut bytes);
        if bytes.len() > MAX_PACKET_BYTES {
            self.violation.get_or_insert(format!("a packet of gossip has {} bytes", bytes.len()));
        }
        let bytes = context.plan.tampered(bytes);
        context.network.send_datagram(self.host, to, UdpPort::Gossip, &bytes, context.now);
    }

    fn perform(&mut self, output: Output, context: &mut SimContext) {
        let now = self.clock.at(context.now);
        let host = self.host;
        match output {
            Output::Open { link, address, within } => {
                self.connecting.insert(
                    link,
                    context.connect(host, resolve_host(&address, host), self.clock.to_sim_duration(within)),
                );
            }
            Output::Send { link, message } => {
                self.write_to(link, Some(&message), context, |session, out| session.send(&message, out));
            }
            Output::Answer { link, seq, message } => {
                let message = message.as_ref();
                self.write_to(link, message, context, |session, out| session.answer(seq, message, out));
            }
            Output::Postpone { link, seq } => {
                self.write_to(link, None, context, |session, out| session.postpone(seq, out));
            }
            Output::Close { link } => {
                let open = self.remove_link(link).map(|entry| entry.conn);
                if let Some(conn) = open.or(self.connecting.remove(&link)) {
                    context.close(host, conn);
                }
            }
            Output::Event(event) => {
                log::debug!(target: TARGET, "{now:?} host {host}: {}: {}", event.kind.as_str(), event.detail);
                self.observations.push(NodeObservation::Event(*event));
            }
            Output::Log { text, .. } => log::debug!(target: TARGET, "{now:?} host {host}: {text}"),
            Output::Datagram { to, datagram } => {
                let mut bytes = Vec::new();
                encode_datagram(&datagram, &mut bytes);
                let to = to.map(|to| host_at(&Address::of(to)));
                // A broadcast goes to all masters, since they listen on the discovery port.
                for to in to.map_or(0..context.plan.masters, |to| to..to + 1) {
                    context.network.send_datagram(host, to, UdpPort::Discovery, &bytes, context.now);
                }
            }
            Output::Packet(to, packet) => self.send_packet(host_at(&Address::of(to)), &packet, context),
            Output::DropWatcher(link) => self.disconnect(link, "it watches too slowly", context),
            Output::Stopped => self.stopped = true,
            request => {
                self.observations.extend(stored_job(&request).map(NodeObservation::JobStored));
                self.requests.push(request);
            }
        }
    }

    /// Calls `write` on a link's session, and sends the resulting bytes. `message` is the message being written, which
    /// is recorded for the oracles. It is `None` when only queued answers are flushed.
    fn write_to(
        &mut self,
        link: LinkId,
        message: Option<&Message>,
        context: &mut SimContext,
        write: impl FnOnce(&mut Session, &mut Vec<u8>),
    ) {
        let Some(entry) = self.links.get_mut(&link) else { return };
        let sent = message.map(|message| NodeObservation::Sent { link, to: entry.peer, body: message.body.clone() });
        self.observations.extend(sent);
        let mut bytes = Vec::new();
        write(&mut entry.session, &mut bytes);
        let conn = entry.conn;
        self.send(conn, bytes, context);
    }

    fn send(&mut self, conn: SimConnId, bytes: Vec<u8>, context: &mut SimContext) {
        if !bytes.is_empty()
            && let Err(what) = context.send(self.host, conn, bytes)
        {
            self.violation.get_or_insert(what);
        }
    }

    /// Closes a connection and tells the node.
    fn disconnect(&mut self, link: LinkId, reason: &str, context: &mut SimContext) {
        let Some(entry) = self.remove_link(link) else { return };
        context.close(self.host, entry.conn);
        if entry.is_known_to_core {
            self.handle_input(Input::LinkClosed { link, reason: reason.to_owned() }, context);
        }
    }

    fn remove_link(&mut self, link: LinkId) -> Option<HostLink> {
        let entry = self.links.remove(&link)?;
        self.observations.push(NodeObservation::LinkClosed { link });
        Some(entry)
    }
}
