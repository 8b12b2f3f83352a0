//! Routes the beginning and the end of connections between the sockets, the access control and the core.

use std::io;

use mio::net::TcpStream;
use mutirao_state_machine::{Input, LinkId};
use mutirao_wire::Address;

use mutirao_core::CoreInput;
use mutirao_state_machine::links::LinkOwner;

use super::reactor::Reactor;
use crate::host::open_ports;
use crate::limits::SETTLE_ROUNDS;
use crate::sockets::connection::{Connection, Overdue, Phase};
use crate::sockets::dialer::{Context, Dialer, Dialled};

impl Reactor {
    /// Accepts waiting connections, up to a limit.
    pub(crate) fn accept(&mut self) {
        for stream in self.sockets.entrance.accept(&mut self.scheduler) {
            if let Some(slot) = self.sockets.add_accepted(stream, self.poller.registry(), self.scheduler.now) {
                self.settle(slot);
            }
        }
    }

    /// Runs `step` on the dialer, then handles each connection attempt that succeeded or failed.
    pub(super) fn dial<D: IntoIterator<Item = Dialled>>(&mut self, step: impl FnOnce(&mut Dialer, &mut Context) -> D) {
        let mut context =
            Context { registry: self.poller.registry(), timers: &mut self.scheduler.timers, now: self.scheduler.now };
        for dialled in step(&mut self.sockets.dialer, &mut context) {
            match dialled {
                Dialled::Refused { link, address, reason } => {
                    self.sockets.dialects.unreachable(&address);
                    self.pass_input(Input::LinkRefused { link, reason });
                }
                Dialled::Connected { .. } if self.shutdown.is_flushing() => {}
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
        let (stream, is_native) = self.access.secure(stream, link, &address)?;
        let slot =
            self.sockets.add_opened(stream, link, address, is_native, self.poller.registry(), self.scheduler.now)?;
        if self.gate().greet(slot) {
            self.introduce(slot);
        }
        self.settle(slot);
        Ok(())
    }

    /// Announces a connection to the core; an accepted one just before its first message. Returns whether the core
    /// knows the connection.
    pub(super) fn introduce(&mut self, slot: usize) -> bool {
        let Some(connection) = self.sockets.connections.get(slot) else { return false };
        if connection.in_core || connection.phase != Phase::Open {
            return connection.in_core;
        }
        match connection.link_opened() {
            Ok(opened) => {
                connection.in_core = true;
                self.check_local_peer(&opened);
                self.pass_input(opened);
                self.sockets.connections.get(slot).is_some_and(|connection| connection.in_core)
            }
            Err(error) => {
                self.close(slot, &error.to_string());
                false
            }
        }
    }

    /// Tells the core whether other machines can be sent to a peer that it has reached on loopback.
    fn check_local_peer(&self, opened: &Input) {
        let Input::LinkOpened { link, remote, .. } = opened else { return };
        if LinkOwner::Registry.owns(*link) && remote.ip().is_loopback() && self.core.view().config().is_open() {
            let port = remote.port();
            self.scheduler.in_background(
                move || Ok(open_ports::is_open(port) == Some(false)),
                move |reactor, found| {
                    reactor.pass_core_input(CoreInput::LocalPeer { port, is_closed: found.unwrap_or(false) })
                },
            );
        }
    }

    /// Settles all marked connections and passes on the resulting inputs, repeatedly if these lead to more output.
    pub(crate) fn settle_all(&mut self) {
        for _ in 0..SETTLE_ROUNDS {
            self.end_burst();
            self.write_dirty();
            self.pass_deferred();
            if self.sockets.dirty.is_empty() {
                break;
            }
        }
    }

    /// Settles all marked connections.
    pub(super) fn write_dirty(&mut self) {
        let count = self.sockets.dirty.len();
        for at in 0..count {
            let slot = self.sockets.dirty[at];
            if self.sockets.connections.get(slot).is_some_and(|connection| connection.dirty) {
                self.settle(slot);
            }
        }
        // Connections that were marked meanwhile stay for the next round.
        self.sockets.dirty.drain(..count);
    }

    /// Writes a connection's pending output, and closes the connection if it has ended.
    #[inline]
    pub(crate) fn settle(&mut self, slot: usize) {
        if let Err(reason) = self.sockets.settle(slot, !self.shutdown.has_begun(), &mut self.scheduler) {
            self.close(slot, &reason);
        }
    }

    /// Handles the timer of a connection.
    pub(super) fn expired(&mut self, slot: usize) {
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        match connection.timer_fired(self.scheduler.now) {
            Overdue::Nothing => {}
            Overdue::Stuck(reason) => return self.close(slot, reason),
            Overdue::Proof => {
                let reason = self.gate().why_unproved(slot);
                return self.close(slot, &reason);
            }
            Overdue::Idle => self.hang_up(slot, "idle for too long"),
            Overdue::Session => self.expire_session(slot),
        }
        self.settle(slot);
    }

    fn expire_session(&mut self, slot: usize) {
        if self.http().with_session(slot, |session, api, view, out| session.expire(api, view, out)).is_some() {
            return;
        }
        while let Some(connection) =
            self.sockets.connections.get(slot).filter(|connection| connection.phase == Phase::Open)
        {
            let out = connection.out.buffer(&mut self.sockets.pool);
            let Some(decoded) = connection.session.expire(&self.sockets.prepared, self.scheduler.now, out) else {
                break;
            };
            self.decoded(slot, decoded);
        }
        self.collect_from_session(slot);
    }

    /// Tells the core that a connection has ended, and closes it once its output is written.
    pub(super) fn hang_up(&mut self, slot: usize, reason: &str) {
        if let Some(ended) = self.sockets.finish(slot, reason, self.scheduler.now) {
            self.pass_input(ended);
        }
    }

    /// Closes a connection immediately. Tells the core, if it knows the connection and did not close it itself.
    pub(crate) fn close(&mut self, slot: usize, reason: &str) {
        self.detach(slot, reason);
    }

    /// Like [`Reactor::close`], but the socket stays open until the returned connection is dropped.
    pub(super) fn detach(&mut self, slot: usize, reason: &str) -> Option<Connection> {
        let mut connection = self.sockets.remove(slot, &mut self.scheduler.timers)?;
        self.metrics.session_errors(&mut connection.session);
        if connection.link.is_outbound() {
            self.questions.link_ended(connection.link, self.scheduler.now);
        }
        self.web.connections -= usize::from(connection.http.is_some());
        // Learn the dialect of the last input: the core may have closed the connection because of it.
        if connection.learn_dialect(&mut self.sockets.dialects) {
            self.disk.store_dialects(&self.sockets.dialects);
        }
        if let Some(ended) = connection.link_ended(reason) {
            log::debug!(target: crate::LOG, "link {} ended: {reason}", connection.link.0);
            self.pass_input(ended);
        }
        Some(connection)
    }
}
