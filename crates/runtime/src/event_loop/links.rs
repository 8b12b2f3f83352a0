//! Opens, settles and closes connections.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::time::Duration;

use mio::Interest;
use mio::net::TcpStream;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::{Input, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Dialect, Session};

use crate::event_loop::reactor::Reactor;
use crate::event_loop::stopping::Stopping;
use crate::event_loop::timers::TimerOwner;
use crate::event_loop::tokens;
use crate::limits::{ACCEPT_PAUSE, HOLD, LINGERING_REFUSALS, LOW_WATER, SETTLE_ROUNDS};
use crate::sockets::connection::{Connection, Outbound, Phase};
use crate::sockets::dialer::{Context, Dialer, Dialled};
use crate::sockets::listener::Accepted;

const BOTH: Interest = Interest::READABLE.add(Interest::WRITABLE);

impl Reactor {
    /// Accepts waiting connections, up to a limit.
    pub(crate) fn accept(&mut self) {
        self.accept_more = false;
        let Some(acceptor) = self.acceptor.as_mut().filter(|_| self.accept_at <= self.now) else { return };
        let mut streams = Vec::new();
        let accepted = acceptor.accept(&mut streams);
        self.accept_more = accepted == Accepted::More;
        for stream in streams {
            self.welcome(stream);
        }
        if accepted == Accepted::Pause {
            self.accept_at = self.now + ACCEPT_PAUSE;
            self.timers.arm(self.accept_at, TimerOwner::Acceptor);
        }
    }

    fn welcome(&mut self, mut stream: TcpStream) {
        let full = self.connections.inbound() >= self.max_accepted;
        if full && self.connections.inbound() >= self.max_accepted + LINGERING_REFUSALS {
            // One line fits into the buffer of any socket. If not, the other side does not read anyway.
            let _ = stream.write(&self.busy_answer);
            return;
        }
        let Some(slot) = self.connections.accepted(stream, Session::accepted(), self.now) else { return };
        let Some(connection) = self.connections.get(slot) else { return };
        if let Err(error) = self.poll.registry().register(connection.stream.socket(), tokens::connection(slot), BOTH) {
            log::warn!(target: crate::LOG, "cannot serve a connection: {error}");
            self.connections.remove(slot);
            return;
        }
        if full {
            connection.out.buffer(&mut self.pool).extend_from_slice(&self.busy_answer);
            connection.finish(self.now);
        }
        self.settle(slot);
    }

    /// Runs `step` on the dialer, then handles each connection attempt that succeeded or failed.
    pub(crate) fn dial<D: IntoIterator<Item = Dialled>>(&mut self, step: impl FnOnce(&mut Dialer, &mut Context) -> D) {
        let mut context = Context { registry: self.poll.registry(), timers: &mut self.timers, now: self.now };
        for dialled in step(&mut self.dialer, &mut context) {
            match dialled {
                Dialled::Refused { link, address, reason } => {
                    self.dialects.unreachable(&address);
                    self.pass_input(Input::LinkRefused { link, reason });
                }
                Dialled::Connected { .. } if self.is_flushing() => {}
                Dialled::Connected { link, address, stream } => {
                    if let Err(error) = self.connected(link, address, stream) {
                        self.pass_input(Input::LinkRefused { link, reason: error.to_string() });
                    }
                }
            }
        }
    }

    fn connected(&mut self, link: LinkId, address: Address, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (stream, is_native) = self.secure(stream, link, &address)?;
        let dialect = if is_native {
            Some(Dialect::Native)
        } else if LinkOwner::Registry.owns(link) {
            self.dialects.get(&address)
        } else {
            self.dialects.confirmed(&address)
        };
        let mut connection = Connection::new(stream, link, Session::opened(dialect), self.now);
        connection.outbound = Some(Box::new(Outbound { address, spoken: None, asked: false, heard: false }));
        let full = || io::Error::other("this node has no room for another connection");
        let slot = self.connections.vacant().ok_or_else(full)?;
        // Until now, events of this socket referred to the connection attempt.
        self.poll.registry().reregister(connection.stream.socket(), tokens::connection(slot), BOTH)?;
        self.connections.opened(connection);
        self.greet(slot);
        self.settle(slot);
        Ok(())
    }

    /// Announces a connection to the core; an accepted one just before its first message. Returns whether the core knows
    /// the connection.
    pub(crate) fn introduce(&mut self, slot: usize) -> bool {
        let Some(connection) = self.connections.get(slot) else { return false };
        if connection.in_core || connection.phase != Phase::Open {
            return connection.in_core;
        }
        match link_opened(connection.link, connection.stream.socket()) {
            Ok(opened) => {
                connection.in_core = true;
                self.pass_input(opened);
                self.connections.get(slot).is_some_and(|connection| connection.in_core)
            }
            Err(error) => {
                self.close(slot, &error.to_string());
                false
            }
        }
    }

    /// Settles all marked connections and passes on the resulting inputs, repeatedly if these lead to more output.
    pub(crate) fn settle_all(&mut self) {
        for _ in 0..SETTLE_ROUNDS {
            self.end_burst();
            self.write_dirty();
            self.pass_deferred();
            if self.dirty.is_empty() {
                break;
            }
        }
    }

    /// Settles all marked connections.
    pub(crate) fn write_dirty(&mut self) {
        let count = self.dirty.len();
        for at in 0..count {
            let slot = self.dirty[at];
            if self.connections.get(slot).is_some_and(|connection| connection.dirty) {
                self.settle(slot);
            }
        }
        // Connections that were marked meanwhile stay for the next round.
        self.dirty.drain(..count);
    }

    /// Marks all connections with held-back output, so that it is written at the end of this turn.
    pub(crate) fn flush_held_back(&mut self) {
        for slot in std::mem::take(&mut self.held_back) {
            if let Some(connection) = self.connections.get(slot)
                && std::mem::take(&mut connection.held_back)
            {
                connection.unhurried = 0;
                self.mark_dirty(slot);
            }
        }
    }

    /// Writes a connection's pending output and moves the connection to its next phase.
    pub(crate) fn settle(&mut self, slot: usize) {
        let holds_back = self.stopping == Stopping::No;
        let Some(connection) = self.connections.get(slot) else { return };
        connection.dirty = false;
        if holds_back && connection.may_be_held_back() {
            connection.moved = self.now;
            if !std::mem::replace(&mut connection.held_back, true) {
                if self.held_back.is_empty() {
                    self.held_until = self.now + HOLD;
                }
                self.held_back.push(slot);
            }
            return self.arm(slot);
        }
        connection.held_back = false;
        let flushed = match connection.out.flush(&mut *connection.stream, &mut self.pool) {
            Ok(flushed) => flushed,
            Err(error) => return self.close(slot, &error.to_string()),
        };
        if !flushed.all && (flushed.bytes > 0 || !connection.waits) {
            connection.moved = self.now;
        }
        connection.waits = !flushed.all;
        match connection.phase {
            Phase::Open => {
                let pending = connection.out.pending();
                if pending > connection.output_limit() {
                    return self.close(slot, "read its answers too slowly");
                }
                connection.prints &= !flushed.all;
                let listens = (connection.streams || connection.is_waiting()) && connection.outbound.is_none();
                if connection.ended && !listens && (flushed.all || connection.outbound.is_some()) {
                    return self.close(slot, "closed by the other side");
                }
                if connection.paused && pending <= LOW_WATER.min(connection.read_limit()) {
                    connection.paused = false;
                    self.read_again(slot);
                } else if pending > connection.read_limit() {
                    connection.paused = true;
                }
            }
            Phase::Finishing if flushed.all => {
                // An error means that the other side is gone. The next read will report that.
                let _ = connection.stream.end();
                if connection.ended {
                    return self.close(slot, "finished");
                }
                connection.phase = Phase::Lingering;
                connection.moved = self.now;
                self.read_again(slot);
            }
            Phase::Finishing | Phase::Lingering => {}
        }
        self.arm(slot);
    }

    /// Ensures that the connection's timer does not fire too late. A timer that fires too early is armed again then,
    /// so that answering a request does not have to move it.
    fn arm(&mut self, slot: usize) {
        let Some(connection) = self.connections.get(slot) else { return };
        let wanted = connection.deadline();
        if wanted < connection.armed {
            let who = TimerOwner::Connection(u32::try_from(slot).expect("slots have 20 bits"));
            self.timers.cancel(connection.armed, who);
            // Later than now, so that `fire_timers` terminates.
            connection.armed = wanted.max(self.now + Duration::from_micros(1));
            self.timers.arm(connection.armed, who);
        }
    }

    /// Handles the timer of a connection.
    pub(crate) fn expired(&mut self, slot: usize) {
        let now = self.now;
        let Some(connection) = self.connections.get(slot) else { return };
        connection.armed = Time::FAR;
        if connection.phase != Phase::Open {
            if connection.deadline() <= now {
                return self.close(slot, "the other side did not close it in time");
            }
        } else if connection.write_deadline() <= now {
            return self.close(slot, "accepted no output for too long");
        } else if connection.proof_deadline() <= now {
            return self.unproved(slot);
        } else if connection.idle_deadline() <= now {
            self.hang_up(slot, "idle for too long");
        } else if connection.probe_deadline() <= now {
            connection.probe(now);
        } else if connection.session_deadline() <= now {
            self.expire_session(slot);
        }
        self.settle(slot);
    }

    fn expire_session(&mut self, slot: usize) {
        if self.with_http(slot, |session, api, view, out| session.expire(api, view, out)).is_some() {
            return;
        }
        while let Some(connection) = self.connections.get(slot).filter(|connection| connection.phase == Phase::Open) {
            let out = connection.out.buffer(&mut self.pool);
            let Some(decoded) = connection.session.expire(&self.prepared, self.now, out) else { break };
            self.decoded(slot, decoded);
        }
        self.collect_from_session(slot);
    }

    /// Tells the core that a connection has ended, and closes it once its output is written.
    pub(crate) fn hang_up(&mut self, slot: usize, reason: &str) {
        if let Some(ended) = self.finish(slot, reason) {
            self.pass_input(ended);
        }
    }

    /// Like [`Reactor::hang_up`], while outputs of the core are being carried out.
    pub(crate) fn hang_up_later(&mut self, slot: usize, reason: &str) {
        let ended = self.finish(slot, reason);
        self.deferred.extend(ended);
    }

    fn finish(&mut self, slot: usize, reason: &str) -> Option<Input> {
        let connection = self.connections.get(slot)?;
        let ended = link_ended(connection, reason);
        connection.finish(self.now);
        self.mark_dirty(slot);
        ended
    }

    pub(crate) fn cancel_timer(&mut self, slot: usize, armed: Time) {
        if let Ok(index) = u32::try_from(slot) {
            self.timers.cancel(armed, TimerOwner::Connection(index));
        }
    }

    /// Closes a connection immediately. Tells the core, if it knows the connection and did not close it itself.
    pub(crate) fn close(&mut self, slot: usize, reason: &str) {
        self.detach(slot, reason);
    }

    /// Like [`Reactor::close`], but the socket stays open until the returned connection is dropped.
    pub(crate) fn detach(&mut self, slot: usize, reason: &str) -> Option<Connection> {
        let mut connection = self.connections.remove(slot)?;
        self.cancel_timer(slot, connection.armed);
        self.metrics.session_errors(&mut connection.session);
        if connection.link.is_outbound() {
            self.questions.requests.ended(connection.link, "the link has ended", self.now);
        }
        self.web.connections -= usize::from(connection.http.is_some());
        if let Some(outbound) = &connection.outbound
            && connection.phase == Phase::Open
            && outbound.asked
            && !outbound.heard
        {
            self.dialects.unanswered(&outbound.address);
        }
        // Learn the dialect of the last input: the core may have closed the connection because of it.
        if let Some(outbound) = &connection.outbound
            && let Some(dialect) = connection.session.spoken()
            && outbound.spoken != Some(dialect)
            && self.dialects.learn(&outbound.address, dialect)
        {
            self.store_dialects();
        }
        if let Some(ended) = link_ended(&connection, reason) {
            log::debug!(target: crate::LOG, "link {} ended: {reason}", connection.link.0);
            self.pass_input(ended);
        }
        Some(connection)
    }
}

/// The input that announces a connection to the core.
fn link_opened(link: LinkId, socket: &TcpStream) -> io::Result<Input> {
    Ok(Input::LinkOpened { link, local: canonical(socket.local_addr()?), remote: canonical(socket.peer_addr()?) })
}

/// The input that reports the end of a connection, if the core knows it or waits for it.
fn link_ended(&Connection { link, in_core, phase, .. }: &Connection, reason: &str) -> Option<Input> {
    if in_core {
        return Some(Input::LinkClosed { link, reason: reason.to_owned() });
    }
    (link.is_outbound() && phase == Phase::Open).then(|| Input::LinkRefused { link, reason: reason.to_owned() })
}

/// Turns an IPv4-mapped IPv6 address into IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
