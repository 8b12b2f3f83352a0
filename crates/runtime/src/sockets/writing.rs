//! Writes messages to the buffers of connections, and these to their sockets.

use std::borrow::Cow;
use std::io;

use mutirao_state_machine::{Input, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Message, Session, Turn};

use super::Sockets;
use super::connection::Phase;
use crate::event_loop::scheduler::Scheduler;
use crate::event_loop::subjects::Writer;
use crate::limits::{ANSWERS_PER_TURN, HIGH_WATER, HOLD, LOW_WATER};

/// A watcher of shared values gets more only while less output than this is pending. That is also its share of a turn.
const WATCH_BUFFER: usize = 16 * 1024;

impl Writer<'_> {
    /// Writes a message that answers no request.
    #[inline]
    pub(crate) fn send(&mut self, link: LinkId, message: &Message) {
        self.write_to(link, Some(message), |session, out| session.send(message, out));
    }

    /// Writes the answer to a request when its turn has come. `None`: the request has no answer.
    #[inline]
    pub(crate) fn answer(&mut self, link: LinkId, turn: Turn, message: Option<&Message>) {
        self.write_to(link, message, |session, out| session.answer(turn, message, out));
    }

    /// Lets later answers overtake the one to this request.
    pub(crate) fn postpone(&mut self, link: LinkId, turn: Turn) {
        self.write_to(link, None, |session, out| session.postpone(turn, out));
    }

    /// Closes a connection once its output is written. The core learns of that at the end of the turn.
    pub(crate) fn hang_up_later(&mut self, slot: usize, reason: &str) {
        if let Some(ended) = self.sockets.finish(slot, reason, self.scheduler.now) {
            self.core.defer(ended);
        }
    }

    /// Lets the session of a link write: `message`, if there is one, or what waited for its turn.
    fn write_to(&mut self, link: LinkId, message: Option<&Message>, write: impl FnOnce(&mut Session, &mut Vec<u8>)) {
        let Some(slot) = self.sockets.connections.find(link) else { return };
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        if connection.phase != Phase::Open {
            return;
        }
        if connection.http.is_some() {
            return self.http().write(slot, message);
        }
        self.metrics.lines_sent(u64::from(message.is_some()));
        match message.map(|message| message.body.bare()) {
            Some(Body::Error(error)) => self.metrics.error(&error.code),
            Some(Body::EventsAnswer { .. }) => connection.streams = true,
            Some(Body::WatchAnswer) => (connection.streams, connection.watches) = (true, true),
            Some(Body::JobOutput(_)) if !connection.prints => {
                connection.prints = true;
                self.sockets.printing.push(slot);
            }
            // Keepalive probes between all pairs of masters would grow with the cluster. The idle limit still applies.
            Some(Body::HeartbeatAnswer(answer))
                if answer.presence.is_some() && self.core.view().is_in_large_cluster() =>
            {
                let _: std::io::Result<()> = socket2::SockRef::from(&*connection.stream.socket()).set_keepalive(false);
            }
            Some(Body::Heartbeat(_)) => {
                if let Some(outbound) = &mut connection.outbound {
                    outbound.asked = true;
                }
            }
            _ => {}
        }
        let before = connection.out.pending();
        let was_full = connection.session.is_full();
        write(&mut connection.session, connection.out.buffer(&mut self.sockets.pool));
        if connection.out.pending() > before {
            connection.active = self.scheduler.now;
            // A native worker continues without this acknowledgement, and its next order will probably follow at once.
            let may_wait = matches!(message, Some(Message { body: Body::StatusAck(ack), .. }) if ack.attempt.is_some());
            connection.added(before, may_wait);
        }
        if was_full && !connection.session.is_full() {
            self.sockets.read_again(slot);
        }
        self.sockets.mark_dirty(slot);
    }
}

impl Sockets {
    /// Writes a connection's pending output and moves the connection to its next phase. An error is the reason to close
    /// it. `holds_back`: whether output that nobody waits for may wait for more.
    pub(crate) fn settle(
        &mut self,
        slot: usize,
        holds_back: bool,
        scheduler: &mut Scheduler,
    ) -> Result<(), Cow<'static, str>> {
        let Some(connection) = self.connections.get(slot) else { return Ok(()) };
        connection.dirty = false;
        if holds_back && connection.may_be_held_back() {
            connection.moved = scheduler.now;
            if !std::mem::replace(&mut connection.held_back, true) {
                if self.held_back.is_empty() {
                    self.held_until = scheduler.now + HOLD;
                }
                self.held_back.push(slot);
            }
            self.arm(slot, scheduler);
            return Ok(());
        }
        connection.held_back = false;
        let flushed = match connection.out.flush(&mut *connection.stream, &mut self.pool) {
            Ok(flushed) => flushed,
            Err(error) => return Err(error.to_string().into()),
        };
        if !flushed.all && (flushed.bytes > 0 || !connection.waits) {
            connection.moved = scheduler.now;
        }
        connection.waits = !flushed.all;
        match connection.phase {
            Phase::Open => {
                let pending = connection.out.pending();
                if pending > connection.output_limit() {
                    return Err("read its answers too slowly".into());
                }
                connection.prints &= !flushed.all;
                let listens = (connection.streams || connection.is_waiting()) && connection.outbound.is_none();
                if connection.ended && !listens && (flushed.all || connection.outbound.is_some()) {
                    return Err("closed by the other side".into());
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
                    return Err("finished".into());
                }
                connection.phase = Phase::Lingering;
                connection.moved = scheduler.now;
                self.read_again(slot);
            }
            Phase::Finishing | Phase::Lingering => {}
        }
        self.arm(slot, scheduler);
        Ok(())
    }

    /// When the output that is held back must be written. `None` if there is none.
    pub(crate) fn held_until(&self) -> Option<Time> {
        (!self.held_back.is_empty()).then_some(self.held_until)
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

    /// Writes what a connection with much pending output takes. Returns whether its input must wait. `spent`: the bytes
    /// that were written for it in this turn.
    #[cold]
    pub(crate) fn relieve(&mut self, slot: usize, spent: &mut usize, now: Time) -> io::Result<bool> {
        let Some(connection) = self.connections.get(slot) else { return Ok(true) };
        let flushed = connection.out.flush(&mut *connection.stream, &mut self.pool)?;
        *spent += flushed.bytes;
        if flushed.bytes > 0 {
            connection.moved = now;
        }
        if connection.out.pending() > connection.read_limit() {
            connection.paused = true;
            return Ok(true);
        }
        if *spent > ANSWERS_PER_TURN {
            self.read_again(slot);
            return Ok(true);
        }
        Ok(false)
    }

    /// Whether a connection that watches shared values may get another change.
    pub(crate) fn has_room_for_changes(&mut self, slot: usize) -> bool {
        self.connections.get(slot).is_some_and(|it| it.phase == Phase::Open && it.out.pending() < WATCH_BUFFER)
    }

    /// Whether a worker must hold back what its jobs print, because the link to its master does not keep up.
    pub(crate) fn is_congested(&self) -> bool {
        self.congested
    }

    /// Checks whether the connections that carry printed output keep up. Returns the inputs that tell a master's core
    /// about slow readers, so that the workers pause the jobs.
    pub(crate) fn check_printing(&mut self) -> Vec<Input> {
        let mut news = Vec::new();
        self.congested = false;
        self.printing.retain(|slot| {
            let Some(connection) = self.connections.get(*slot) else { return false };
            let pending = connection.out.pending();
            if connection.outbound.is_some() {
                self.congested |= connection.prints && pending > HIGH_WATER;
            } else {
                let slow = pending > if connection.slow { LOW_WATER } else { HIGH_WATER };
                if std::mem::replace(&mut connection.slow, slow) != slow {
                    news.push(Input::Reader { link: connection.link, slow });
                }
            }
            connection.prints
        });
        news
    }
}
