//! A simulated native machine: a real node and real protocol sessions, connected as `runtime` does it.

use std::net::SocketAddr;

use mutirao_core::{Core, CoreInput, CoreOutput};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::links::outbound_session;
use mutirao_state_machine::{Input, JobWrite, LinkId, Output};
use mutirao_wire::gossip::{MAX_PACKET_BYTES, Packet};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Decoded, DialectMemory, Event, Message, Prepared, Session, StoredOptions, decode_datagram,
    encode_datagram,
};

use super::clock::Clock;
use super::context::{Check, Context};
use super::network::{Arrival, Conn, Host, Port};

/// The port on which every simulated machine listens.
pub(super) const PORT: u16 = 9101;

/// The address of a machine.
pub(super) fn address(host: Host) -> SocketAddr {
    let [high, low] = u16::try_from(host).expect("no world has that many hosts").to_be_bytes();
    SocketAddr::from(([10, 0, high, low], PORT))
}

/// The machine at an address.
pub(super) fn host_at(address: &Address) -> Host {
    match address.socket() {
        Some(SocketAddr::V4(v4)) => (v4.ip().to_bits() & 0xffff) as Host,
        _ => unreachable!("the world has only the addresses that `address` makes"),
    }
}

/// The machine that `caller` reaches at an address. At a wrong address it is one that does not exist.
pub(super) fn host_called(called: &Address, caller: Host) -> Host {
    match called.socket().filter(|it| it.is_ipv4() && it.port() == PORT) {
        Some(it) if it.ip().is_loopback() || it.ip().is_unspecified() => caller,
        Some(_) => host_at(called),
        None => Host::MAX,
    }
}

/// An observation for the oracles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    /// A message was sent to this machine.
    Sent { link: LinkId, to: Host, body: Body },
    /// The core received a message from this machine.
    Received { link: LinkId, from: Host, body: Body },
    /// The core received something from this machine that is no message, such as the first half of an answer.
    Garbled { from: Host },
    /// A link has ended. Later answers on it do not count.
    Gone { link: LinkId },
    /// The core has begun to store a new job that is no copy.
    NewJob,
    /// The disk has answered a write of shared values. What the core sends in reaction follows.
    ValuesStored { is_ok: bool },
    /// The core reported an event.
    Event(Event),
}

impl Observation {
    /// The message about slots that was sent, and its link.
    pub(super) fn slots_sent(&self) -> Option<(LinkId, &SlotMessage)> {
        let Observation::Sent { link, body: Body::Slots(message), .. } = self else { return None };
        Some((*link, message))
    }

    /// The message about slots that was received, and its link.
    pub(super) fn slots_received(&self) -> Option<(LinkId, &SlotMessage)> {
        let Observation::Received { link, body: Body::Slots(message), .. } = self else { return None };
        Some((*link, message))
    }
}

fn is_new_job(output: &Output) -> bool {
    let Output::Write { write, .. } = output else { return false };
    let JobWrite::Put { spec, .. } = &**write else { return false };
    let (_, options) = StoredOptions::split(spec.key.as_deref());
    options.is_none_or(|options| options.original.is_none())
}

/// An open connection.
struct Wire {
    conn: Conn,
    session: Session,
    /// The machine at the other end.
    peer: Host,
    told: bool,
    /// Input since the session was full.
    held: Vec<u8>,
}

/// A running native machine.
pub(super) struct NativeHost {
    host: Host,
    clock: Clock,
    pub(super) node: Core,
    prepared: Prepared,
    wires: SortedMap<LinkId, Wire>,
    /// Connections that are not open yet.
    calls: SortedMap<LinkId, Conn>,
    next_accepted: u64,
    dialects: DialectMemory,
    /// What the disk and the executor must do.
    pub(super) requests: Vec<CoreOutput>,
    pub(super) observations: Vec<Observation>,
    pub(super) stopped: bool,
    /// A violated invariant.
    broken: Option<String>,
}

/// The log target for what `node tool simulate --log` shows.
pub const TARGET: &str = "simulate";

impl NativeHost {
    pub(super) fn new(host: Host, clock: Clock, node: Core) -> NativeHost {
        let prepared = Prepared::new(&node.view().identity().server_id);
        NativeHost {
            host,
            clock,
            node,
            prepared,
            wires: SortedMap::new(),
            calls: SortedMap::new(),
            next_accepted: 0,
            dialects: DialectMemory::default(),
            requests: Vec::new(),
            observations: Vec::new(),
            stopped: false,
            broken: None,
        }
    }

    /// When this machine must be woken next, by its own clock.
    pub(super) fn deadline(&self) -> Option<Time> {
        let sessions = self.wires.values().filter_map(|wire| wire.session.deadline());
        sessions.chain(self.node.deadline()).min()
    }

    /// Does what is due. Invariant of every world: afterwards nothing is due at the same time. Otherwise a machine
    /// would run without a pause, forever.
    pub(super) fn tick(&mut self, context: &mut Context) {
        let now = self.clock.at(context.now);
        let due = |wire: &Wire| wire.session.deadline().is_some_and(|due| due <= now);
        let due: Vec<LinkId> = self.wires.iter().filter(|(_, wire)| due(wire)).map(|(link, _)| *link).collect();
        for link in due {
            self.with_session(link, context, |session, prepared, out| session.expire(prepared, now, out));
        }
        self.settle(context);
        if self.node.deadline().is_some_and(|due| due <= now) {
            self.give(Input::Tick, context);
            self.settle(context);
        }
        let late = self.deadline().filter(|due| *due <= now);
        let late = late.map(|due| format!("after a tick at {now:?} something is still due, since {due:?}"));
        self.broken = self.broken.take().or(self.node.view().broken_progress().map(str::to_owned)).or(late);
    }

    /// Reports a violated invariant.
    pub(super) fn check(&self) -> Check {
        self.broken.as_ref().map_or(Ok(()), |what| Err(format!("host {}: {what}", self.host)))
    }

    /// Passes an input that others may follow. Call [`NativeHost::settle`] after the last one.
    pub(super) fn give(&mut self, input: impl Into<CoreInput>, context: &mut Context) {
        let input = input.into();
        if let CoreInput::ValuesStored(result) = &input {
            self.observations.push(Observation::ValuesStored { is_ok: result.is_ok() });
        }
        self.node.handle(input, self.clock.at(context.now));
        self.carry_out(context);
    }

    /// Ends a series of inputs, like the end of a turn in `runtime`.
    pub(super) fn settle(&mut self, context: &mut Context) {
        self.read_on(context);
        self.give(CoreInput::Settle, context);
        for link in self.node.view().watchers_behind() {
            // Simulated connections always have room.
            loop {
                let sent = self.observations.len();
                self.give(CoreInput::WatcherHasRoom(link), context);
                if self.observations.len() == sent {
                    break;
                }
            }
        }
    }

    /// Continues with input that waited for answers, if there is room again.
    fn read_on(&mut self, context: &mut Context) {
        let ready = |(_, wire): &(&LinkId, &Wire)| !wire.session.is_full() && !wire.held.is_empty();
        while let Some(link) = self.wires.iter().find(ready).map(|(link, _)| *link) {
            self.read(link, &[], context);
        }
    }

    /// Adds bytes to the unread input of a link, and decodes it unless too many answers are pending.
    fn read(&mut self, link: LinkId, bytes: &[u8], context: &mut Context) {
        let Some(wire) = self.wires.get_mut(&link) else { return };
        wire.held.extend_from_slice(bytes);
        if wire.session.is_full() {
            return;
        }
        let held = std::mem::take(&mut wire.held);
        let mut input = held.as_slice();
        let now = self.clock.at(context.now);
        self.with_session(link, context, |session, prepared, out| session.poll(prepared, &mut input, now, out));
    }

    pub(super) fn arrival(&mut self, arrival: Arrival, context: &mut Context) {
        let now = self.clock.at(context.now);
        let open = |conn: Conn| self.wires.iter().find(|(_, wire)| wire.conn == conn).map(|(link, _)| *link);
        let called = |conn: Conn| self.calls.iter().find(|(_, mine)| **mine == conn).map(|(link, _)| *link);
        match arrival {
            Arrival::Connected { conn } => {
                let Some(link) = called(conn) else { return };
                self.calls.remove(&link);
                let peer = context.network.peer_of(conn, self.host).expect("the network knows its connections");
                let session = outbound_session(link, self.dialects.get(&Address::of(address(peer))), false);
                self.wires.insert(link, Wire { conn, session, peer, told: true, held: Vec::new() });
                let local = address(self.host);
                let remote = address(peer);
                self.give(Input::LinkOpened { link, local, remote }, context);
            }
            Arrival::Refused { conn, reason } => {
                if let Some(link) = called(conn) {
                    self.calls.remove(&link);
                    self.give(Input::LinkRefused { link, reason: reason.to_owned() }, context);
                }
            }
            Arrival::Accepted { conn, from: peer } => {
                let link = LinkId(self.next_accepted * 2);
                self.next_accepted += 1;
                let session = Session::accepted().with_causes();
                self.wires.insert(link, Wire { conn, session, peer, told: false, held: Vec::new() });
            }
            Arrival::Bytes { conn, bytes } => {
                let Some(link) = open(conn) else { return };
                self.read(link, &bytes, context);
            }
            Arrival::Closed { conn } => {
                let Some(link) = open(conn) else { return };
                self.with_session(link, context, |session, prepared, out| session.finish(prepared, now, out));
                self.hang_up(link, "closed by the peer", context);
            }
            Arrival::Datagram { port: Port::Gossip, bytes, .. } => {
                if let Some(packet) = Packet::decode(&bytes) {
                    self.give(CoreInput::Packet(Box::new(packet)), context);
                }
            }
            Arrival::Datagram { from, port: Port::Discovery, bytes } => {
                let from = address(from);
                if let Ok(datagram) = decode_datagram(&bytes, from) {
                    self.give(Input::Datagram { from, datagram }, context);
                }
            }
        }
        self.settle(context);
    }

    /// Calls a session until it returns nothing more, and passes what it decodes to the core.
    fn with_session(
        &mut self,
        link: LinkId,
        context: &mut Context,
        mut act: impl FnMut(&mut Session, &Prepared, &mut Vec<u8>) -> Option<Decoded>,
    ) {
        loop {
            let Some(wire) = self.wires.get_mut(&link) else { return };
            let mut out = Vec::new();
            let decoded = act(&mut wire.session, &self.prepared, &mut out);
            let conn = wire.conn;
            let count = wire.session.take_heartbeats();
            self.send(conn, out, context);
            if count > 0 {
                self.give(Input::HeartbeatsAnswered { count }, context);
            }
            match decoded {
                None => break,
                Some(Decoded::Message(message @ Message { body: Body::Course(_), .. }))
                    if context.calm.is_none() && context.dice.chance(10) =>
                {
                    // It is lost, or comes twice.
                    (0..context.dice.one_of(&[0, 2])).for_each(|_| self.message(link, message.clone(), context));
                }
                Some(Decoded::Message(message)) => self.message(link, message, context),
                Some(Decoded::Refused(_)) => unreachable!("the session writes refusals"),
                Some(Decoded::Stray { line, wrong }) => {
                    let from = self.wires.get(&link).map(|wire| wire.peer);
                    self.observations.extend(from.map(|from| Observation::Garbled { from }));
                    self.give(Input::Stray { link, line, wrong }, context);
                }
                // The core may log it if it knows the connection. It has no other effect.
                Some(Decoded::Ignored { why, line, refusal }) => {
                    let wire = self.wires.get_mut(&link);
                    let turn = wire.zip(refusal.as_deref()).and_then(|(wire, refusal)| wire.session.take_turn(refusal));
                    self.give(Input::Ignored { link, turn, why, line, refusal }, context);
                }
                Some(Decoded::Close(_)) => self.hang_up(link, "closed by the edge", context),
            }
        }
        if let Some(wire) = self.wires.get(&link).filter(|_| link.is_outbound())
            && let Some(dialect) = wire.session.spoken()
        {
            self.dialects.learn(&Address::of(address(wire.peer)), dialect);
        }
    }

    fn message(&mut self, link: LinkId, message: Message, context: &mut Context) {
        let Some(wire) = self.wires.get_mut(&link) else { return };
        let from = wire.peer;
        if !std::mem::replace(&mut wire.told, true) {
            let local = address(self.host);
            let remote = SocketAddr::new(address(from).ip(), 40_000);
            self.give(Input::LinkOpened { link, local, remote }, context);
            if let Some(grant) = context.plan.slots.token_of(from) {
                self.give(CoreInput::Neighbour(link, Box::new(grant)), context);
            }
        }
        self.observations.push(Observation::Received { link, from, body: message.body.bare().clone() });
        let turn = self.wires.get_mut(&link).and_then(|wire| wire.session.take_turn(&message));
        let input = match turn {
            Some(turn) => Input::Request { link, turn, message },
            None => Input::Message { link, message },
        };
        self.give(input, context);
    }

    /// Carries out what the node requests, apart from what the disk and the executor must do.
    fn carry_out(&mut self, context: &mut Context) {
        while let Some(output) = self.node.poll_output() {
            match output {
                CoreOutput::Basic(output) => self.perform(output, context),
                CoreOutput::Packet(to, packet) => self.send_packet(host_at(&Address::of(to)), &packet, context),
                CoreOutput::DropWatcher(link) => self.hang_up(link, "it watches too slowly", context),
                request => self.requests.push(request),
            }
        }
    }

    /// Invariant of every world: a packet fits into a datagram.
    fn send_packet(&mut self, to: Host, packet: &Packet, context: &mut Context) {
        let mut bytes = Vec::new();
        packet.encode(&mut bytes);
        if bytes.len() > MAX_PACKET_BYTES {
            self.broken.get_or_insert(format!("a packet of gossip has {} bytes", bytes.len()));
        }
        let bytes = context.plan.tampered(bytes);
        context.network.datagram(self.host, to, Port::Gossip, &bytes, context.now);
    }

    fn perform(&mut self, output: Output, context: &mut Context) {
        let now = self.clock.at(context.now);
        let host = self.host;
        match output {
            Output::Open { link, address, within } => {
                self.calls.insert(link, context.call(host, host_called(&address, host), self.clock.lasts(within)));
            }
            Output::Send { link, message } => {
                self.write_to(link, Some(&message), context, |session, out| session.send(&message, out));
            }
            Output::Answer { link, turn, message } => {
                let message = message.as_ref();
                self.write_to(link, message, context, |session, out| session.answer(turn, message, out));
            }
            Output::Postpone { link, turn } => {
                self.write_to(link, None, context, |session, out| session.postpone(turn, out));
            }
            Output::Close { link } => {
                let open = self.drop_wire(link).map(|wire| wire.conn);
                if let Some(conn) = open.or(self.calls.remove(&link)) {
                    context.close(host, conn);
                }
            }
            Output::Event(event) => {
                log::debug!(target: TARGET, "{now:?} host {host}: {}: {}", event.kind.as_str(), event.detail);
                self.observations.push(Observation::Event(event));
            }
            Output::Log { text, .. } => log::debug!(target: TARGET, "{now:?} host {host}: {text}"),
            Output::Datagram { to, datagram } => {
                let mut bytes = Vec::new();
                encode_datagram(&datagram, &mut bytes);
                let to = to.map(|to| host_at(&Address::of(to)));
                // Masters listen for discovery.
                for to in to.map_or(0..context.plan.masters, |to| to..to + 1) {
                    context.network.datagram(host, to, Port::Discovery, &bytes, context.now);
                }
            }
            Output::Stopped => self.stopped = true,
            request => {
                if is_new_job(&request) {
                    self.observations.push(Observation::NewJob);
                }
                self.requests.push(CoreOutput::Basic(request));
            }
        }
    }

    /// Lets the session of a link write: `message`, if there is one, or what waited for its turn.
    fn write_to(
        &mut self,
        link: LinkId,
        message: Option<&Message>,
        context: &mut Context,
        write: impl FnOnce(&mut Session, &mut Vec<u8>),
    ) {
        let Some(wire) = self.wires.get_mut(&link) else { return };
        let sent = message.map(|message| Observation::Sent { link, to: wire.peer, body: message.body.bare().clone() });
        self.observations.extend(sent);
        let mut bytes = Vec::new();
        write(&mut wire.session, &mut bytes);
        let conn = wire.conn;
        self.send(conn, bytes, context);
    }

    fn send(&mut self, conn: Conn, bytes: Vec<u8>, context: &mut Context) {
        if !bytes.is_empty()
            && let Err(what) = context.send(self.host, conn, bytes)
        {
            self.broken.get_or_insert(what);
        }
    }

    /// Closes a connection and tells the node.
    fn hang_up(&mut self, link: LinkId, reason: &str, context: &mut Context) {
        let Some(wire) = self.drop_wire(link) else { return };
        context.close(self.host, wire.conn);
        if wire.told {
            self.give(Input::LinkClosed { link, reason: reason.to_owned() }, context);
        }
    }

    fn drop_wire(&mut self, link: LinkId) -> Option<Wire> {
        let wire = self.wires.remove(&link)?;
        self.observations.push(Observation::Gone { link });
        Some(wire)
    }
}
