//! Opens, flushes and closes connections, and keeps access control and the core informed.

use std::io;

use mio::net::TcpStream;
use mutirao_auth::Rights;
use mutirao_core::Input;
use mutirao_state_machine::LinkId;
use mutirao_transport::account::{self, ListenerAccount};
use mutirao_wire::Address;

use mutirao_state_machine::links::LinkOwner;

use super::reactor::Reactor;
use crate::access::accounts;
use crate::host::open_ports;
use crate::limits::FLUSH_ROUNDS;
use crate::sockets::connection::{ConnectionPhase, Overdue, SocketConnection};
use crate::sockets::dialer::{DialContext, DialResult, Dialer};

impl Reactor {
    /// Accepts waiting connections, up to a limit.
    pub(crate) fn accept(&mut self) {
        for stream in self.sockets.accept_gate.accept(&mut self.scheduler) {
            if let Some(slot) = self.sockets.add_inbound(stream, self.poller.registry(), self.scheduler.now) {
                self.flush_connection(slot);
            }
        }
    }

    /// Runs `step` on the dialer, then handles each connection attempt that succeeded or failed.
    pub(super) fn dial<D: IntoIterator<Item = DialResult>>(
        &mut self,
        step: impl FnOnce(&mut Dialer, &mut DialContext) -> D,
    ) {
        let mut context = DialContext {
            registry: self.poller.registry(),
            timers: &mut self.scheduler.timers,
            now: self.scheduler.now,
        };
        for dialled in step(&mut self.sockets.dialer, &mut context) {
            match dialled {
                DialResult::Refused { link, address, reason, is_port_closed } => {
                    self.sockets.dialects.on_unreachable(&address);
                    self.pass_input(Input::LinkRefused { link, reason, is_port_closed });
                }
                DialResult::Connected { .. } if self.shutdown.is_flushing() => {}
                DialResult::Connected { link, address, stream } => {
                    if let Err(error) = self.on_connected(link, address, stream) {
                        self.pass_input(Input::LinkRefused { link, reason: error.to_string(), is_port_closed: false });
                    }
                }
            }
        }
    }

    fn on_connected(&mut self, link: LinkId, address: Address, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let local = stream.local_addr()?;
        let remote = stream.peer_addr()?;
        let is_own = account::introduce(&mut stream, local, remote)? == ListenerAccount::Own
            || accounts::serves_anybody(link, self.core.view());
        let (stream, is_native) = self.access.secure(stream, link, &address)?;
        let is_stranger = self.access.authority.checks_accounts && !is_own && !stream.is_encrypted();
        if is_stranger && LinkOwner::Worker.owns(link) && self.core.view().holds_commands() {
            return Err(io::Error::other("it belongs to another account, and this worker has the results of commands"));
        }
        let slot =
            self.sockets.add_outbound(stream, link, address, is_native, self.poller.registry(), self.scheduler.now)?;
        if let Some(connection) = self.sockets.connections.get(slot) {
            connection.is_own_account = Some(is_own);
        }
        if self.gate().begin_handshake(slot) {
            self.announce_to_core(slot);
        }
        self.flush_connection(slot);
        Ok(())
    }

    /// Announces a connection to the core. For inbound connections, this happens just before the first message. Returns
    /// whether the core now knows the connection.
    pub(super) fn announce_to_core(&mut self, slot: usize) -> bool {
        let Some(connection) = self.sockets.connections.get(slot) else { return false };
        if connection.in_core || connection.phase != ConnectionPhase::Open {
            return connection.in_core;
        }
        match connection.link_opened() {
            Ok(opened) => {
                connection.in_core = true;
                let link = connection.link;
                // A connection that has just broken counts as unencrypted, and its input is still read.
                let is_other_account = self.access.authority.checks_accounts
                    && matches!(self.gate().rights(slot), Rights::OtherAccount | Rights::Unencrypted);
                self.access.is_active |= is_other_account;
                self.check_local_peer(&opened);
                self.pass_input(opened);
                if is_other_account {
                    self.pass_input(Input::OtherAccount(link));
                }
                self.sockets.connections.get(slot).is_some_and(|connection| connection.in_core)
            }
            Err(error) => {
                self.close(slot, &error.to_string());
                false
            }
        }
    }

    /// Checks whether a peer reached over loopback is also open to other machines, and tells the core.
    fn check_local_peer(&self, opened: &Input) {
        let Input::LinkOpened { link, remote, .. } = opened else { return };
        if LinkOwner::Registry.owns(*link) && remote.ip().is_loopback() && self.core.view().config().is_exposed() {
            let port = remote.port();
            self.scheduler.in_background(
                move || Ok(open_ports::is_open(port) == Some(false)),
                move |reactor, found| reactor.pass_input(Input::LocalPeer { port, is_closed: found.unwrap_or(false) }),
            );
        }
    }

    /// Flushes all dirty connections and passes on the resulting inputs, repeatedly if these lead to more output.
    pub(crate) fn flush_connections(&mut self) {
        for _ in 0..FLUSH_ROUNDS {
            self.end_burst();
            self.write_dirty();
            self.pass_deferred();
            if self.sockets.dirty.is_empty() {
                break;
            }
        }
    }

    /// Flushes all dirty connections.
    pub(super) fn write_dirty(&mut self) {
        let count = self.sockets.dirty.len();
        for at in 0..count {
            let slot = self.sockets.dirty[at];
            if self.sockets.connections.get(slot).is_some_and(|connection| connection.dirty) {
                self.flush_connection(slot);
            }
        }
        // Connections that became dirty during this round are left for the next one.
        self.sockets.dirty.drain(..count);
    }

    /// Writes a connection's pending output, and closes the connection if it has ended.
    #[inline]
    pub(crate) fn flush_connection(&mut self, slot: usize) {
        if let Err(reason) = self.sockets.flush(slot, !self.shutdown.has_begun(), &mut self.scheduler) {
            self.close(slot, &reason);
        }
    }

    /// Handles the timer of a connection.
    pub(super) fn on_connection_timer(&mut self, slot: usize) {
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        match connection.timer_fired(self.scheduler.now) {
            Overdue::Nothing => {}
            Overdue::Stuck(reason) => return self.close(slot, reason),
            Overdue::Proof => {
                let reason = self.gate().missing_proof_reason(slot);
                return self.close(slot, &reason);
            }
            Overdue::Idle => self.disconnect(slot, "idle for too long"),
            Overdue::Session => self.expire_session(slot),
        }
        self.flush_connection(slot);
    }

    fn expire_session(&mut self, slot: usize) {
        if self.http().with_session(slot, |session, api, view, out| session.expire(api, view, out)).is_some() {
            return;
        }
        while let Some(connection) =
            self.sockets.connections.get(slot).filter(|connection| connection.phase == ConnectionPhase::Open)
        {
            let out = connection.out.buffer(&mut self.sockets.pool);
            let Some(decoded) = connection.session.expire(&self.sockets.prepared, self.scheduler.now, out) else {
                break;
            };
            self.on_decoded(slot, decoded);
        }
        self.collect_from_session(slot);
    }

    /// Tells the core that a connection has ended, and closes it once its output is written.
    pub(super) fn disconnect(&mut self, slot: usize, reason: &str) {
        if let Some(ended) = self.sockets.finish(slot, reason, self.scheduler.now) {
            self.pass_input(ended);
        }
    }

    /// Closes a connection immediately. Tells the core, if it knows the connection and did not close it itself.
    pub(crate) fn close(&mut self, slot: usize, reason: &str) {
        self.detach(slot, reason);
    }

    /// Like [`Reactor::close`], but the socket stays open until the returned connection is dropped.
    pub(super) fn detach(&mut self, slot: usize, reason: &str) -> Option<SocketConnection> {
        let mut connection = self.sockets.remove(slot, &mut self.scheduler.timers)?;
        self.metrics.session_errors(&mut connection.session);
        if connection.link.is_outbound() {
            self.queries.on_link_closed(connection.link, self.scheduler.now);
        }
        self.web.connections -= usize::from(connection.http.is_some());
        // Record the protocol dialect of the last message before the connection is dropped, because that message may be
        // why the core closed it.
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
