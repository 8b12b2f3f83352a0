//! Reads and decodes the input of connections, and routes it through the access control to the core.
//!
//! This is the hot path. A plain heartbeat costs one read and one write. It causes no allocation, clock reading,
//! timer, look-up or input to the core.
//!
//! A heartbeat is *plain* if the connection's session can answer it by itself. A `slot` argument is an index into the
//! connection table.

use std::io::ErrorKind;

use mutirao_core::Input;
use mutirao_transport::stream::LINGER_BYTES;
use mutirao_wire::{Body, CloseReason, Decoded, Message, Permission, RequestSeq, SniffedProtocol};

use super::reactor::Reactor;
use crate::access::{AccessVerdict, HandshakeStep};
use crate::host::open_ports;
use crate::limits::{EARLY_FLUSH_MESSAGES, HIGH_WATER, INPUT_CHUNK_BYTES, READS_PER_TURN, SMALL_BUFFER};
use crate::sockets::connection::ConnectionPhase;

impl Reactor {
    /// Handles a readiness event on a connection's socket.
    pub(super) fn on_socket_event(&mut self, slot: usize, event: &mio::event::Event, buffer: &mut [u8]) {
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        if connection.peer_closed && (event.is_error() || event.is_write_closed()) {
            return self.close(slot, "the connection broke");
        }
        // The connection is not being read, so reading would not notice the error.
        if (connection.session.is_full() || connection.deferred_input.is_some()) && event.is_error() {
            return self.close(slot, "the connection broke while answers were pending");
        }
        // Set the flag in advance, so that new output does not add the connection to the flush list.
        // `write_after_reading` takes care of flushing it.
        connection.dirty = true;
        let to_end = event.is_read_closed() || event.is_error();
        self.sockets.messages_read = 0;
        if (to_end || event.is_readable()) && !self.http().defer_if_no_slice(slot) {
            self.read(slot, to_end, buffer);
        }
        self.write_after_reading(slot);
    }

    /// Flushes the output caused by a connection's input, either now or at the end of this loop iteration.
    fn write_after_reading(&mut self, slot: usize) {
        if self.sockets.messages_read >= EARLY_FLUSH_MESSAGES {
            // Write at once, so that the receivers can start while this node continues.
            self.end_burst();
            self.sockets.dirty.push(slot);
            self.write_dirty();
        } else if self.core.is_in_burst || self.has_short_response(slot) {
            // More output for the same connections may follow; then it is written together.
            self.sockets.dirty.push(slot);
        } else {
            self.flush_connection(slot);
        }
    }

    /// Whether this is an HTTP connection with only a short response pending. Such responses are written together at
    /// the end of the iteration, which is cheaper than alternating reads and writes.
    #[inline]
    fn has_short_response(&mut self, slot: usize) -> bool {
        self.sockets.connections.get(slot).is_some_and(|it| it.http.is_some() && it.out.pending() <= SMALL_BUFFER)
    }

    /// Resumes the connections that exhausted their read budget in the previous loop iteration.
    pub(super) fn continue_reading(&mut self, buffer: &mut [u8]) {
        for slot in std::mem::take(&mut self.sockets.to_reread) {
            let Some(connection) = self.sockets.connections.get(slot) else { continue };
            if std::mem::take(&mut connection.needs_reread) && !self.http().defer_if_no_slice(slot) {
                self.resume(slot, buffer);
            }
        }
    }

    /// Resumes a paused connection, starting with its buffered input.
    pub(super) fn resume(&mut self, slot: usize, buffer: &mut [u8]) {
        let Some(connection) = self.sockets.connections.get(slot).filter(|connection| !connection.is_read_blocked())
        else {
            return;
        };
        connection.dirty = true;
        self.sockets.messages_read = 0;
        let mut spent = 0;
        if let Some(held) = connection.deferred_input.take() {
            self.decode(slot, &held, &mut spent);
        }
        // The socket's EOF event may have arrived during the pause, and will not be repeated. So keep reading even
        // after a short read.
        self.read(slot, true, buffer);
        self.write_after_reading(slot);
    }

    /// Reads from a connection until it is drained or has exhausted its budget for this iteration. With `to_end`,
    /// continues after a short read, because EOF may follow.
    fn read(&mut self, slot: usize, to_end: bool, buffer: &mut [u8]) {
        let mut spent = 0;
        for _ in 0..READS_PER_TURN {
            let Some(connection) = self.sockets.connections.get(slot).filter(|it| it.is_readable()) else { return };
            let drains = connection.stream.short_read_drains();
            match connection.stream.read(buffer) {
                Ok(0) => return self.end_of_input(slot),
                Ok(count) => {
                    self.scheduler.worked = true;
                    if connection.phase == ConnectionPhase::Lingering {
                        connection.discarded =
                            connection.discarded.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
                        if connection.discarded > LINGER_BYTES {
                            return self.close(slot, "kept sending data while the connection was closing");
                        }
                    } else {
                        connection.last_active = self.scheduler.now;
                        if let Some(outbound) = &mut connection.outbound {
                            outbound.has_received = true;
                        }
                        self.decode(slot, &buffer[..count], &mut spent);
                        if self.must_wait(slot, &mut spent) {
                            return;
                        }
                    }
                    if drains && count < buffer.len() && !to_end {
                        return;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return self.close(slot, &error.to_string()),
            }
        }
        self.sockets.schedule_reread(slot);
    }

    /// Decodes and dispatches input until the connection hits backpressure.
    fn decode(&mut self, slot: usize, mut input: &[u8], spent: &mut usize) {
        if self.sockets.connections.get(slot).is_some_and(|connection| connection.http.is_some()) {
            return self.serve_http(slot, input);
        }
        if let Some(key) = self.sockets.accept_gate.account_key()
            && let Some(connection) = self.sockets.connections.get(slot)
            && connection.is_own_account.is_none()
            && let Some(rest) = key.strip_line(input)
        {
            connection.is_own_account = Some(true);
            input = rest;
        }
        if input.is_empty() || self.switch_protocol(slot, input) {
            return;
        }
        while !input.is_empty() {
            let length = next_chunk_len(input);
            let mut rest = &input[..length];
            // Fast path for jobs and calls: once one has been decoded, `jobs` holds the rest of the chunk as a string.
            // More are likely to follow, and one UTF-8 check for all of them is cheaper.
            let mut jobs = None;
            loop {
                let Some(connection) = self.sockets.connections.get(slot) else { return };
                if connection.phase != ConnectionPhase::Open {
                    return;
                }
                if let Some(text) = &mut jobs
                    && let Some(message) = connection.session.poll_job(text)
                {
                    rest = text.as_bytes();
                    self.on_message(slot, message);
                } else {
                    let out = connection.out.buffer(&mut self.sockets.pool);
                    let Some(decoded) =
                        connection.session.poll(&self.sockets.prepared, &mut rest, self.scheduler.now, out)
                    else {
                        break;
                    };
                    jobs = match (jobs, &decoded) {
                        (Some(text), _) => text.get(text.len() - rest.len()..),
                        (
                            None,
                            Decoded::Message(Message {
                                body: Body::Submit(_) | Body::WorkerStatus(_) | Body::Call(_),
                                ..
                            }),
                        ) => str::from_utf8(rest).ok(),
                        _ => None,
                    };
                    self.on_decoded(slot, decoded);
                }
                if !rest.is_empty() && self.must_wait(slot, spent) {
                    return self.buffer_input(slot, &input[length - rest.len()..]);
                }
            }
            input = &input[length..];
            if !input.is_empty() && self.must_wait(slot, spent) {
                return self.buffer_input(slot, input);
            }
        }
        self.collect_from_session(slot);
    }

    /// Switches an inbound connection to TLS or HTTP if its first bytes call for it. Detection is repeated inside TLS.
    /// Returns `false` if the input belongs to the line protocol.
    #[inline]
    fn switch_protocol(&mut self, slot: usize, input: &[u8]) -> bool {
        let Some(connection) = self.sockets.connections.get(slot) else { return true };
        match connection.session.sniff(input) {
            Some((SniffedProtocol::Http, before)) => {
                let input = [before, input].concat();
                if self.http().start_session(slot).is_err() {
                    self.close(slot, "the connection broke");
                } else if self.http().defer_if_no_slice(slot) {
                    self.buffer_input(slot, &input);
                } else {
                    self.serve_http(slot, &input);
                }
                true
            }
            Some((SniffedProtocol::Tls, _)) if !connection.stream.is_encrypted() => {
                let Some(certificates) = self.access.certificates.as_ref().filter(|it| it.serves()) else {
                    return false;
                };
                self.sockets.begin_tls(slot, input, certificates, &mut self.scheduler.timers);
                true
            }
            _ => false,
        }
    }

    /// Buffers unprocessed input until the connection is resumed.
    pub(super) fn buffer_input(&mut self, slot: usize, input: &[u8]) {
        if let Some(connection) = self.sockets.connections.get(slot)
            && connection.phase == ConnectionPhase::Open
        {
            connection.deferred_input = Some(input.into());
        }
        self.collect_from_session(slot);
    }

    /// Whether reading must pause because the connection has too many unanswered requests, too much pending output, or
    /// no budget left in this iteration. In each case, reading resumes automatically.
    #[inline]
    fn must_wait(&mut self, slot: usize, spent: &mut usize) -> bool {
        let Some(connection) = self.sockets.connections.get(slot) else { return true };
        connection.session.is_full()
            || (connection.out.pending() > HIGH_WATER && self.must_wait_for_output(slot, spent))
    }

    #[cold]
    fn must_wait_for_output(&mut self, slot: usize, spent: &mut usize) -> bool {
        self.sockets.flush_backlog(slot, spent, self.scheduler.now).unwrap_or_else(|error| {
            self.close(slot, &error.to_string());
            true
        })
    }

    /// Dispatches an item that a session has decoded.
    pub(super) fn on_decoded(&mut self, slot: usize, decoded: Decoded) {
        if self.access.is_active {
            match self.gate().continue_handshake(slot, &decoded) {
                HandshakeStep::Unrelated => {}
                HandshakeStep::Consumed => return,
                HandshakeStep::Proved => {
                    self.announce_to_core(slot);
                    return;
                }
                HandshakeStep::Failed(reason) => return self.close(slot, &reason),
            }
        }
        self.metrics.lines_received(u64::from(matches!(decoded, Decoded::Stray { .. } | Decoded::Ignored { .. })));
        match decoded {
            // Unauthorised senders must not be able to write to the log.
            Decoded::Ignored { .. } if self.access.is_active && !self.gate().rights(slot).has(Permission::Work) => {}
            Decoded::Message(mut message) => {
                if !self.announce_to_core(slot) {
                    return;
                }
                let Some(connection) = self.sockets.connections.get(slot) else { return };
                if let Body::WorkerWelcome(welcome) = &mut message.body
                    && welcome.open.is_none()
                    && !self.core.view().config().commands_for_anybody
                {
                    // Third-party masters do not report whether other machines can reach them. For a local master,
                    // check its listening port instead.
                    let master = connection.stream.socket().peer_addr().ok();
                    let near = master.filter(|master| master.ip().to_canonical().is_loopback());
                    welcome.open = near.and_then(|master| open_ports::is_open(master.port()));
                }
                self.on_message(slot, message);
            }
            Decoded::Refused(_) => debug_assert!(false, "the session writes refusals"),
            Decoded::Stray { line, wrong } => {
                let Some(link) = self.sockets.connections.get(slot).map(|connection| connection.link) else { return };
                self.pass_input(Input::Stray { link, line, wrong });
            }
            Decoded::Ignored { why, line, refusal } => {
                if !self.announce_to_core(slot) {
                    return;
                }
                let Some(connection) = self.sockets.connections.get(slot) else { return };
                let seq = refusal.as_deref().and_then(|refusal| connection.session.number_request(refusal));
                let link = connection.link;
                self.pass_input(Input::Ignored { link, seq, why, line, refusal });
            }
            Decoded::Close(reason) => self.disconnect(slot, explain(reason)),
        }
    }

    /// Dispatches a message from a connection that has been announced to the core.
    #[inline(always)]
    fn on_message(&mut self, slot: usize, mut message: Message) {
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        let link = connection.link;
        // First count the heartbeats that preceded this message on the connection.
        self.core.heartbeats += connection.session.take_heartbeats();
        self.sockets.messages_read += 1;
        self.metrics.lines_received(1);
        let seq = connection.session.number_request(&message);
        if self.access.is_active && !self.admit(slot, seq, &mut message) {
            return;
        }
        if seq.is_none() && self.queries.take_answer(link, &message, self.scheduler.now) {
            return;
        }
        let input = match seq {
            Some(seq) => Input::Request { link, seq, message },
            None => Input::Message { link, message },
        };
        self.pass_in_burst(input);
    }

    /// Runs the access check on a message. Returns whether the message is passed to the core.
    #[inline(never)]
    pub(super) fn admit(&mut self, slot: usize, seq: Option<RequestSeq>, message: &mut Message) -> bool {
        let verdict = self.gate().admit(slot, seq, message);
        let passes = matches!(verdict, AccessVerdict::Pass | AccessVerdict::PassAfter(_));
        if let AccessVerdict::PassAfter(input) | AccessVerdict::Replace(input) = verdict {
            self.pass_input(input);
        }
        passes
    }

    /// Handles the end of input. Requests received before that are still answered.
    fn end_of_input(&mut self, slot: usize) {
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        connection.peer_closed = true;
        if connection.phase == ConnectionPhase::Lingering {
            return self.close(slot, "finished");
        }
        if connection.http.is_some() {
            return;
        }
        while let Some(connection) =
            self.sockets.connections.get(slot).filter(|connection| connection.phase == ConnectionPhase::Open)
        {
            let out = connection.out.buffer(&mut self.sockets.pool);
            match connection.session.finish(&self.sockets.prepared, self.scheduler.now, out) {
                Some(decoded) => self.on_decoded(slot, decoded),
                None => break,
            }
        }
        self.collect_from_session(slot);
    }

    /// Collects from the session how many heartbeats it answered and, for a link that this node opened, the detected
    /// dialect.
    pub(super) fn collect_from_session(&mut self, slot: usize) {
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        self.core.heartbeats += connection.session.take_heartbeats();
        self.metrics.session_errors(&mut connection.session);
        let ends_probe = connection.has_answered_dialect_probe(&self.sockets.dialects);
        if connection.learn_dialect(&mut self.sockets.dialects) {
            self.disk.store_dialects(&self.sockets.dialects);
        }
        // The peer has answered a heartbeat in a classroom dialect. It may still be a native master, which does not
        // identify itself in that dialect. Reconnect to find out, or it would never take part in elections.
        if ends_probe && self.core.view().config().role == mutirao_wire::Role::Master {
            self.writer().disconnect_later(slot, "reconnecting to check whether the peer is a mutirao master");
        }
    }
}

/// The length of the next chunk to feed to a session: whole lines, about [`INPUT_CHUNK_BYTES`] in total. This bounds
/// the output that the session generates by itself.
///
/// A line longer than that normally gets a single answer, and so is passed whole. It is split only if it may contain
/// several JSON objects.
fn next_chunk_len(input: &[u8]) -> usize {
    let Some(head) = input.get(..INPUT_CHUNK_BYTES) else { return input.len() };
    if let Some(end) = memchr::memrchr(b'\n', head) {
        return end + 1;
    }
    let line =
        memchr::memchr(b'\n', &input[INPUT_CHUNK_BYTES..]).map_or(input, |end| &input[..INPUT_CHUNK_BYTES + end + 1]);
    let is_followed = |end: usize| {
        let next = line[end + 1..].iter().find(|byte| **byte > b' ');
        next.is_some_and(|next| matches!(next, b'{' | b'0'..=b'9' | 0xef))
    };
    if memchr::memchr_iter(b'}', line).any(is_followed) { INPUT_CHUNK_BYTES } else { line.len() }
}

fn explain(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::LineTooLong => "sent a line that is too long",
        CloseReason::LineTooSlow => "did not complete a line in time",
        CloseReason::Http => "speaks HTTP instead of lines of JSON",
        CloseReason::HeadTooSlow => "sent only the beginning of an HTTP request",
        CloseReason::Tls => "speaks TLS instead of plain lines of JSON",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_whole_lines_and_short_unless_one_line_is_long() {
        assert_eq!(next_chunk_len(b"a\nb"), 3, "what is short goes whole");
        let lines = b"0123456789\n".repeat(1000);
        let length = next_chunk_len(&lines);
        assert!(length <= INPUT_CHUNK_BYTES && length > INPUT_CHUNK_BYTES - 11 && lines[length - 1] == b'\n');
        let mut long = vec![b'x'; INPUT_CHUNK_BYTES * 2];
        assert_eq!(next_chunk_len(&long), long.len());
        long.push(b'\n');
        let end = long.len();
        long.extend_from_slice(&lines);
        assert_eq!(next_chunk_len(&long), end, "what follows a long line waits for its own piece");
        assert_eq!(next_chunk_len(&b"{} ".repeat(INPUT_CHUNK_BYTES)), INPUT_CHUNK_BYTES, "each of these is answered");
    }
}
