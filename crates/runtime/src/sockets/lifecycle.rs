//! Adds connections, and ends them.

use std::io::{self, Write};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Interest, Registry};
use mutirao_state_machine::links::{LinkOwner, outbound_session};
use mutirao_state_machine::{Input, LinkId};
use mutirao_transport::Certificates;
use mutirao_transport::stream::Stream;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Dialect, Session};

use super::Sockets;
use super::connection::{Connection, Outbound, Phase};
use super::dialer::{Context, Dialled};
use crate::event_loop::scheduler::Scheduler;
use crate::event_loop::timers::{TimerOwner, Timers};
use crate::event_loop::tokens;
use crate::limits::{LINGERING_REFUSALS, READS_PER_TURN};

const BOTH: Interest = Interest::READABLE.add(Interest::WRITABLE);

impl Sockets {
    /// Gives an accepted connection a slot. One beyond the limit gets only a refusal, and perhaps no slot.
    pub(crate) fn add_accepted(&mut self, mut stream: TcpStream, registry: &Registry, now: Time) -> Option<usize> {
        let full = self.connections.inbound() >= self.entrance.max_accepted;
        if full && self.connections.inbound() >= self.entrance.max_accepted + LINGERING_REFUSALS {
            // One line fits into the buffer of any socket. If not, the other side does not read anyway.
            let _ = stream.write(&self.entrance.busy_answer);
            return None;
        }
        let slot = self.connections.accepted(stream, Session::accepted().with_causes(), now)?;
        let connection = self.connections.get(slot)?;
        if let Err(error) = registry.register(connection.stream.socket(), tokens::connection(slot), BOTH) {
            log::warn!(target: crate::LOG, "cannot serve a connection: {error}");
            self.connections.remove(slot);
            return None;
        }
        if full {
            connection.out.buffer(&mut self.pool).extend_from_slice(&self.entrance.busy_answer);
            connection.finish(now);
        }
        Some(slot)
    }

    /// Begins to open a link of the core. Returns the input that reports its failure, if that is known at once.
    pub(crate) fn dial(
        &mut self,
        link: LinkId,
        address: Address,
        within: Duration,
        registry: &Registry,
        scheduler: &mut Scheduler,
    ) -> Option<Input> {
        let mut context = Context { registry, timers: &mut scheduler.timers, now: scheduler.now };
        Some(match self.dialer.open(link, address, within, &mut context)? {
            Dialled::Refused { link, reason, .. } => Input::LinkRefused { link, reason },
            // A non-blocking connect reports success by an event, even on this machine.
            Dialled::Connected { link, .. } => {
                Input::LinkRefused { link, reason: "connected unexpectedly early".to_owned() }
            }
        })
    }

    /// Gives a slot to a connection that this node has opened. `is_native`: only a native node can be at the other end.
    pub(crate) fn add_opened(
        &mut self,
        stream: Stream,
        link: LinkId,
        address: Address,
        is_native: bool,
        registry: &Registry,
        now: Time,
    ) -> io::Result<usize> {
        let dialect = if is_native {
            Some(Dialect::Native)
        } else if LinkOwner::Registry.owns(link) {
            self.dialects.get(&address)
        } else {
            self.dialects.confirmed(&address)
        };
        let session = outbound_session(link, dialect, self.dialects.is_told_course(&address));
        let mut connection = Connection::new(stream, link, session, now);
        connection.outbound = Some(Box::new(Outbound { address, spoken: None, asked: false, heard: false }));
        let full = || io::Error::other("this node has no room for another connection");
        let slot = self.connections.vacant().ok_or_else(full)?;
        // Until now, events of this socket referred to the connection attempt.
        registry.reregister(connection.stream.socket(), tokens::connection(slot), BOTH)?;
        self.connections.opened(connection);
        Ok(slot)
    }

    /// Continues an accepted connection with TLS. `first`: what it has sent so far.
    pub(crate) fn begin_tls(&mut self, slot: usize, first: &[u8], certificates: &Certificates, timers: &mut Timers) {
        let layered = self.connections.change_stream(slot, |stream| match stream {
            Stream::Plain(socket) => certificates.accept(socket, first).map(Stream::Layered),
            layered => Ok(layered),
        });
        if let Err((armed, error)) = layered {
            timers.cancel(armed, timer_of(slot));
            log::debug!(target: crate::LOG, "a TLS handshake failed: {error}");
        }
    }

    /// Ensures that the connection's timer does not fire too late. A timer that fires too early is armed again then,
    /// so that answering a request does not have to move it.
    pub(super) fn arm(&mut self, slot: usize, scheduler: &mut Scheduler) {
        let Some(connection) = self.connections.get(slot) else { return };
        let wanted = connection.deadline();
        if wanted < connection.armed {
            let who = timer_of(slot);
            scheduler.timers.cancel(connection.armed, who);
            // Later than now, so that `fire_timers` terminates.
            connection.armed = wanted.max(scheduler.now + Duration::from_micros(1));
            scheduler.timers.arm(connection.armed, who);
        }
    }

    /// Ends a connection once its output is written. Returns the input that reports this, if the core needs one.
    pub(crate) fn finish(&mut self, slot: usize, reason: &str, now: Time) -> Option<Input> {
        let connection = self.connections.get(slot)?;
        let ended = connection.link_ended(reason);
        connection.finish(now);
        self.mark_dirty(slot);
        ended
    }

    /// Ends a link, or the attempt to open it, because the core has asked for that.
    pub(crate) fn close_for_core(&mut self, link: LinkId, scheduler: &mut Scheduler) {
        if let Some(slot) = self.connections.find(link) {
            if let Some(connection) = self.connections.get(slot) {
                connection.finish(scheduler.now);
            }
            self.mark_dirty(slot);
        } else if link.is_outbound() {
            self.dialer.cancel(link, &mut scheduler.timers);
        }
    }

    /// Takes a connection out of its slot.
    pub(crate) fn remove(&mut self, slot: usize, timers: &mut Timers) -> Option<Connection> {
        let connection = self.connections.remove(slot)?;
        timers.cancel(connection.armed, timer_of(slot));
        if let Some(outbound) = &connection.outbound
            && connection.phase == Phase::Open
            && outbound.asked
            && !outbound.heard
        {
            self.dialects.unanswered(&outbound.address);
        }
        Some(connection)
    }

    /// Ends every connection once its output is written.
    pub(crate) fn finish_all(&mut self, now: Time) {
        let slots: Vec<usize> = self.connections.iter().map(|(slot, _)| slot).collect();
        for slot in slots {
            if let Some(connection) = self.connections.get(slot) {
                connection.finish(now);
            }
            self.mark_dirty(slot);
        }
    }

    /// Whether all connections have ended their output.
    pub(crate) fn have_written_all(&mut self) -> bool {
        self.connections.iter().all(|(_, connection)| connection.phase == Phase::Lingering)
    }

    /// Reads the remaining input: otherwise closing would send a reset, which may overtake the answers.
    pub(crate) fn discard_input(&mut self, buffer: &mut [u8]) {
        for (_, connection) in self.connections.iter() {
            for _ in 0..READS_PER_TURN {
                if !matches!(connection.stream.read(buffer), Ok(count) if count == buffer.len()) {
                    break;
                }
            }
        }
    }
}

fn timer_of(slot: usize) -> TimerOwner {
    TimerOwner::Connection(u32::try_from(slot).expect("slots have 20 bits"))
}
