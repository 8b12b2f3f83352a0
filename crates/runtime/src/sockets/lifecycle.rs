//! Registers new connections with the event loop, arms their timers, and closes them.

use std::io::{self, Write};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Interest, Registry};
use mutirao_core::Input;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::{LinkOwner, outbound_session};
use mutirao_transport::Certificates;
use mutirao_transport::stream::TransportStream;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Dialect, Session};

use super::Sockets;
use super::connection::{ConnectionPhase, OutboundState, SocketConnection};
use super::dialer::{DialContext, DialResult};
use crate::event_loop::scheduler::LoopScheduler;
use crate::event_loop::timers::{TimerOwner, Timers};
use crate::event_loop::tokens;
use crate::limits::{LINGERING_REFUSALS, READS_PER_TURN};

const READ_WRITE: Interest = Interest::READABLE.add(Interest::WRITABLE);

impl Sockets {
    /// Registers an inbound connection and returns its slot. A connection over the limit is only sent a refusal, and
    /// may get no slot.
    pub(crate) fn add_inbound(&mut self, mut stream: TcpStream, registry: &Registry, now: Time) -> Option<usize> {
        let full = self.connections.inbound_count() >= self.accept_gate.max_accepted;
        if full && self.connections.inbound_count() >= self.accept_gate.max_accepted + LINGERING_REFUSALS {
            // Best effort: one line fits into any socket buffer, unless the peer is not reading anyway.
            let _ = stream.write(&self.accept_gate.busy_answer);
            return None;
        }
        let slot = self.connections.insert_inbound(stream, Session::accepted(), now)?;
        let connection = self.connections.get(slot)?;
        if let Err(error) = registry.register(connection.stream.socket(), tokens::connection(slot), READ_WRITE) {
            log::warn!(target: crate::LOG, "a new connection was dropped, because the operating system \
                 cannot monitor it: {error}");
            self.connections.remove(slot);
            return None;
        }
        if full {
            connection.out.buffer(&mut self.pool).extend_from_slice(&self.accept_gate.busy_answer);
            connection.finish(now);
        }
        Some(slot)
    }

    /// Starts connecting a link requested by the core. If that fails immediately, returns the input that reports the
    /// failure.
    pub(crate) fn dial(
        &mut self,
        link: LinkId,
        address: Address,
        timeout: Duration,
        registry: &Registry,
        scheduler: &mut LoopScheduler,
    ) -> Option<Input> {
        let mut context = DialContext { registry, timers: &mut scheduler.timers, now: scheduler.now };
        Some(match self.dialer.open(link, address, timeout, &mut context)? {
            DialResult::Refused { link, reason, is_port_closed, .. } => {
                Input::LinkRefused { link, reason, is_port_closed }
            }
            // A non-blocking connect reports success through an event, even over loopback.
            DialResult::Connected { link, .. } => {
                Input::LinkRefused { link, reason: "connected unexpectedly early".to_owned(), is_port_closed: false }
            }
        })
    }

    /// Registers an outbound connection and returns its slot. `is_native` is true if the peer is known to be a native
    /// node.
    pub(crate) fn add_outbound(
        &mut self,
        stream: TransportStream,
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
        let session = outbound_session(link, dialect, self.dialects.is_configured_course(&address));
        let mut connection = SocketConnection::new(stream, link, session, now);
        connection.outbound =
            Some(Box::new(OutboundState { address, dialect: None, sent_heartbeat: false, has_received: false }));
        let full = || io::Error::other("this node is at its connection limit");
        let slot = self.connections.vacant().ok_or_else(full)?;
        // Switch the socket's poll token from the connection attempt to the connection.
        registry.reregister(connection.stream.socket(), tokens::connection(slot), READ_WRITE)?;
        self.connections.insert_outbound(connection);
        Ok(slot)
    }

    /// Upgrades an inbound connection to TLS. `first` holds the bytes already received.
    pub(crate) fn begin_tls(&mut self, slot: usize, first: &[u8], certificates: &Certificates, timers: &mut Timers) {
        let layered = self.connections.replace_stream(slot, |stream| match stream {
            TransportStream::Plain(socket) => certificates.accept(socket, first).map(TransportStream::Layered),
            layered => Ok(layered),
        });
        if let Err((armed, error)) = layered {
            timers.cancel(armed, timer_owner(slot));
            log::debug!(target: crate::LOG, "a TLS handshake failed: {error}");
        }
    }

    /// Moves the connection's timer earlier if its deadline requires that. The timer is never moved later: it fires
    /// early and is then rearmed, so answering a request needs no timer update.
    pub(super) fn arm_timer(&mut self, slot: usize, scheduler: &mut LoopScheduler) {
        let Some(connection) = self.connections.get(slot) else { return };
        let wanted = connection.deadline();
        if wanted < connection.timer_at {
            let owner = timer_owner(slot);
            scheduler.timers.cancel(connection.timer_at, owner);
            // The timer must be in the future, or `fire_timers` would keep firing it in an endless loop.
            connection.timer_at = wanted.max(scheduler.now + Duration::from_micros(1));
            scheduler.timers.arm(connection.timer_at, owner);
        }
    }

    /// Closes a connection once its output is flushed. Returns the input that notifies the core, if one is needed.
    pub(crate) fn finish(&mut self, slot: usize, reason: &str, now: Time) -> Option<Input> {
        let ended = self.connections.get(slot)?.link_ended(reason);
        self.finish_silently(slot, now);
        ended
    }

    /// Like [`Self::finish`], when the core need not be told.
    fn finish_silently(&mut self, slot: usize, now: Time) {
        if let Some(connection) = self.connections.get(slot) {
            connection.finish(now);
        }
        self.mark_dirty(slot);
    }

    /// Closes a link, or cancels its connection attempt, at the core's request.
    pub(crate) fn close_for_core(&mut self, link: LinkId, scheduler: &mut LoopScheduler) {
        if let Some(slot) = self.connections.find(link) {
            self.finish_silently(slot, scheduler.now);
        } else if link.is_outbound() {
            self.dialer.cancel(link, &mut scheduler.timers);
        }
    }

    /// Removes a connection from the table and cancels its timer.
    pub(crate) fn remove(&mut self, slot: usize, timers: &mut Timers) -> Option<SocketConnection> {
        let connection = self.connections.remove(slot)?;
        timers.cancel(connection.timer_at, timer_owner(slot));
        if let Some(outbound) = &connection.outbound
            && connection.phase == ConnectionPhase::Open
            && outbound.sent_heartbeat
            && !outbound.has_received
        {
            self.dialects.unanswered(&outbound.address);
        }
        Some(connection)
    }

    /// Closes every connection once its output is flushed.
    pub(crate) fn finish_all(&mut self, now: Time) {
        let slots: Vec<usize> = self.connections.iter().map(|(slot, _)| slot).collect();
        for slot in slots {
            self.finish_silently(slot, now);
        }
    }

    /// Whether all connections have flushed their output and shut down writing.
    pub(crate) fn are_all_flushed(&mut self) -> bool {
        self.connections.iter().all(|(_, connection)| connection.phase == ConnectionPhase::Lingering)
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

fn timer_owner(slot: usize) -> TimerOwner {
    TimerOwner::Connection(u32::try_from(slot).expect("slots have 20 bits"))
}
