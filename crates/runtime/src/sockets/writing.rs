//! Encodes outgoing messages into send buffers, and flushes those buffers to their sockets.

use std::borrow::Cow;
use std::io;

use mutirao_core::Input;
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Message, RequestSeq, Session};

use super::Sockets;
use super::connection::ConnectionPhase;
use crate::event_loop::scheduler::LoopScheduler;
use crate::event_loop::subjects::MessageWriter;
use crate::limits::{ANSWER_BYTES_PER_TURN, HIGH_WATER, LOW_WATER, MAX_HOLD_TIME};

/// A watcher of shared values is sent further changes only while its pending output is below this size. This is also
/// its budget per loop iteration.
const WATCH_BUFFER: usize = 16 * 1024;

impl MessageWriter<'_> {
    /// Sends a message that is not a response.
    #[inline]
    pub(crate) fn send(&mut self, link: LinkId, message: &Message) {
        self.write_to(link, Some(message), |session, out| session.send(message, out));
    }

    /// Sends the response to a request, in request order. `None` completes the request without a response.
    #[inline]
    pub(crate) fn answer(&mut self, link: LinkId, seq: RequestSeq, message: Option<&Message>) {
        self.write_to(link, message, |session, out| session.answer(seq, message, out));
    }

    /// Allows responses to later requests to be sent before the response to this one.
    pub(crate) fn postpone(&mut self, link: LinkId, seq: RequestSeq) {
        self.write_to(link, None, |session, out| session.postpone(seq, out));
    }

    /// Closes a connection once its output is flushed. The core is notified at the end of this loop iteration.
    pub(crate) fn disconnect_later(&mut self, slot: usize, reason: &str) {
        if let Some(ended) = self.sockets.finish(slot, reason, self.scheduler.now) {
            self.core.defer(ended);
        }
    }

    /// Calls `write` with a link's session and send buffer. `message` is what `write` sends, or `None` if it only
    /// releases answers that were queued to keep them in request order.
    fn write_to(&mut self, link: LinkId, message: Option<&Message>, write: impl FnOnce(&mut Session, &mut Vec<u8>)) {
        let Some(slot) = self.sockets.connections.find(link) else { return };
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        if connection.phase != ConnectionPhase::Open {
            return;
        }
        if connection.http.is_some() {
            return self.http().write(slot, message);
        }
        self.metrics.lines_sent(u64::from(message.is_some()));
        match message.map(|message| &message.body) {
            Some(Body::Error(error)) => self.metrics.error(&error.code),
            Some(Body::EventsAnswer { .. }) => connection.streams_events = true,
            Some(Body::WatchAnswer) => (connection.streams_events, connection.watches_values) = (true, true),
            Some(Body::JobOutput(_)) if !connection.has_job_output => {
                connection.has_job_output = true;
                self.sockets.with_job_output.push(slot);
            }
            // In a large cluster, disable TCP keepalive, because probes between all pairs of masters scale poorly. The
            // idle timeout still applies.
            Some(Body::HeartbeatAnswer(answer))
                if answer.presence.is_some() && self.core.view().is_in_large_cluster() =>
            {
                let _: std::io::Result<()> = socket2::SockRef::from(&*connection.stream.socket()).set_keepalive(false);
            }
            Some(Body::Heartbeat(_)) => {
                if let Some(outbound) = &mut connection.outbound {
                    outbound.sent_heartbeat = true;
                }
            }
            _ => {}
        }
        let before = connection.out.pending();
        let was_full = connection.session.is_full();
        write(&mut connection.session, connection.out.buffer(&mut self.sockets.pool));
        if connection.out.pending() > before {
            connection.last_active = self.scheduler.now;
            // The acknowledgement of a native worker's result may be delayed. The worker does not wait for it, and it
            // can probably share a write with the worker's next assignment.
            let may_wait = matches!(message, Some(Message { body: Body::StatusAck(ack), .. }) if ack.attempt.is_some());
            connection.on_output_added(before, may_wait);
        }
        if was_full && !connection.session.is_full() {
            self.sockets.schedule_reread(slot);
        }
        self.sockets.mark_dirty(slot);
    }
}

impl Sockets {
    /// Flushes a connection and advances its lifecycle phase. An error is the reason to close it. With `may_defer`,
    /// non-urgent output may be delayed to coalesce writes.
    pub(crate) fn flush(
        &mut self,
        slot: usize,
        may_defer: bool,
        scheduler: &mut LoopScheduler,
    ) -> Result<(), Cow<'static, str>> {
        let Some(connection) = self.connections.get(slot) else { return Ok(()) };
        connection.dirty = false;
        if may_defer && connection.can_defer_flush() {
            connection.last_progress = scheduler.now;
            if !std::mem::replace(&mut connection.held_back, true) {
                if self.held_back.is_empty() {
                    self.held_until = scheduler.now + MAX_HOLD_TIME;
                }
                self.held_back.push(slot);
            }
            self.arm_timer(slot, scheduler);
            return Ok(());
        }
        connection.held_back = false;
        let flushed = match connection.out.flush(&mut *connection.stream, &mut self.pool) {
            Ok(flushed) => flushed,
            Err(error) => return Err(error.to_string().into()),
        };
        if !flushed.is_complete && (flushed.bytes > 0 || !connection.write_blocked) {
            connection.last_progress = scheduler.now;
        }
        connection.write_blocked = !flushed.is_complete;
        match connection.phase {
            ConnectionPhase::Open => {
                let pending = connection.out.pending();
                if pending > connection.output_limit() {
                    return Err("read its answers too slowly".into());
                }
                connection.has_job_output &= !flushed.is_complete;
                let listens = (connection.streams_events || connection.is_waiting()) && connection.outbound.is_none();
                if connection.peer_closed && !listens && (flushed.is_complete || connection.outbound.is_some()) {
                    return Err("closed by the other side".into());
                }
                if connection.paused && pending <= LOW_WATER.min(connection.read_limit()) {
                    connection.paused = false;
                    self.schedule_reread(slot);
                } else if pending > connection.read_limit() {
                    connection.paused = true;
                }
            }
            ConnectionPhase::Finishing if flushed.is_complete => {
                // An error means that the other side is gone. The next read will report that.
                let _ = connection.stream.end();
                if connection.peer_closed {
                    return Err("finished".into());
                }
                connection.phase = ConnectionPhase::Lingering;
                connection.last_progress = scheduler.now;
                self.schedule_reread(slot);
            }
            ConnectionPhase::Finishing | ConnectionPhase::Lingering => {}
        }
        self.arm_timer(slot, scheduler);
        Ok(())
    }

    /// The deadline for flushing delayed output, if there is any.
    pub(crate) fn held_until(&self) -> Option<Time> {
        (!self.held_back.is_empty()).then_some(self.held_until)
    }

    /// Marks all connections with delayed output to be flushed at the end of this loop iteration.
    pub(crate) fn flush_held_back(&mut self) {
        for slot in std::mem::take(&mut self.held_back) {
            if let Some(connection) = self.connections.get(slot)
                && std::mem::take(&mut connection.held_back)
            {
                connection.deferrable_bytes = 0;
                self.mark_dirty(slot);
            }
        }
    }

    /// Flushes a connection that has much pending output. Returns whether processing of its input must pause. `spent`
    /// accumulates the bytes written to the connection in this loop iteration.
    #[cold]
    pub(crate) fn flush_backlog(&mut self, slot: usize, spent: &mut usize, now: Time) -> io::Result<bool> {
        let Some(connection) = self.connections.get(slot) else { return Ok(true) };
        let flushed = connection.out.flush(&mut *connection.stream, &mut self.pool)?;
        *spent += flushed.bytes;
        if flushed.bytes > 0 {
            connection.last_progress = now;
        }
        if connection.out.pending() > connection.read_limit() {
            connection.paused = true;
            return Ok(true);
        }
        if *spent > ANSWER_BYTES_PER_TURN {
            self.schedule_reread(slot);
            return Ok(true);
        }
        Ok(false)
    }

    /// Whether a connection that watches shared values may get another change.
    pub(crate) fn can_take_changes(&mut self, slot: usize) -> bool {
        self.connections
            .get(slot)
            .is_some_and(|it| it.phase == ConnectionPhase::Open && it.out.pending() < WATCH_BUFFER)
    }

    /// Whether the link to the master is congested, so that the worker must stop forwarding job output.
    pub(crate) fn is_congested(&self) -> bool {
        self.congested
    }

    /// Updates the congestion state of the connections that carry job output. Returns an input for each client that has
    /// fallen behind or caught up, so that a master can have workers pause or resume the jobs.
    pub(crate) fn check_congestion(&mut self) -> Vec<Input> {
        let mut inputs = Vec::new();
        self.congested = false;
        self.with_job_output.retain(|slot| {
            let Some(connection) = self.connections.get(*slot) else { return false };
            let pending = connection.out.pending();
            if connection.outbound.is_some() {
                self.congested |= connection.has_job_output && pending > HIGH_WATER;
            } else {
                let slow = pending > if connection.reported_slow { LOW_WATER } else { HIGH_WATER };
                if std::mem::replace(&mut connection.reported_slow, slow) != slow {
                    inputs.push(Input::Reader { link: connection.link, slow });
                }
            }
            connection.has_job_output
        });
        inputs
    }
}
