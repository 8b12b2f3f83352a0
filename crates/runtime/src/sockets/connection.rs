//! The state of one connection: its socket, its session, and its pending output.

use std::io;

use mutirao_core::Input;
use mutirao_http as http;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_transport::stream::TransportStream;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Dialect, DialectMemory, HEAD_DEADLINE, Session};
use socket2::SockRef;

use super::canonical;
use super::send_buffer::{BufferPool, SendBuffer};
use crate::access::ConnectionAuth;
use crate::limits::{
    HARD_OUTPUT_LIMIT, HIGH_WATER, IDLE_DEADLINE, LINGER, MAX_HELD_BYTES, OUTPUT_LIMIT, PROBE_INTERVAL,
    READER_DEADLINE, WRITE_DEADLINE,
};

/// One connection. There may be tens of thousands of idle ones, so rarely used fields are boxed.
pub(crate) struct SocketConnection {
    /// The socket, plain or with TLS.
    pub(crate) stream: TransportStream,
    /// The id of the connection in the core.
    pub(crate) link: LinkId,
    /// Converts bytes to messages and back.
    pub(crate) session: Session,
    /// Used instead of `session` on an HTTP connection.
    pub(crate) http: Option<Box<http::HttpSession>>,
    /// The authentication state and permissions of a line-protocol connection on a secured node.
    pub(crate) access: Option<Box<ConnectionAuth>>,
    /// Output that is not written yet.
    pub(crate) out: SendBuffer,
    /// When something was last received or sent.
    pub(crate) last_active: Time,
    /// When pending output was last written, or when the connection entered [`ConnectionPhase::Finishing`] or
    /// [`ConnectionPhase::Lingering`] if that was later.
    pub(crate) last_progress: Time,
    /// When the connection's timer fires, which is no later than [`SocketConnection::deadline`].
    pub(crate) timer_at: Time,
    /// Input that is not processed until earlier output is written.
    pub(crate) deferred_input: Option<Box<[u8]>>,
    /// Additional state of a connection that this node opened.
    pub(crate) outbound: Option<Box<OutboundState>>,
    /// The number of pending bytes that are not urgent. If no other output is pending, the write can be delayed to
    /// coalesce it.
    pub(crate) deferrable_bytes: u32,
    /// Bytes of input that were discarded while lingering.
    pub(crate) discarded: u32,
    pub(crate) phase: ConnectionPhase,
    /// Whether the other end counts as this node's own account. `None` until that has been needed.
    pub(crate) is_own_account: Option<bool>,
    /// Whether the core knows this connection.
    pub(crate) in_core: bool,
    /// The peer has half-closed the connection.
    pub(crate) peer_closed: bool,
    /// The last flush did not write everything.
    pub(crate) write_blocked: bool,
    /// Reading is paused because too much output is pending.
    pub(crate) paused: bool,
    /// The send buffer contains streamed job output.
    pub(crate) has_job_output: bool,
    /// The core has been notified that this connection cannot keep up with job output.
    pub(crate) reported_slow: bool,
    /// The connection carries an `EVENTS` stream.
    pub(crate) streams_events: bool,
    /// The client has subscribed to changes of shared values. Nothing may be sent to it for a long time, so only a
    /// liveness probe reveals that it has gone.
    pub(crate) watches_values: bool,
    /// The connection will be flushed at the end of this loop iteration.
    pub(crate) dirty: bool,
    /// Writing the pending output is delayed briefly, to coalesce it with later output.
    pub(crate) held_back: bool,
    /// The connection will be read again in the next loop iteration.
    pub(crate) needs_reread: bool,
    /// The connection is queued for the time slice reserved for HTTP and TLS handshakes.
    pub(crate) queued: bool,
}

/// Additional state of a connection that this node opened.
pub(crate) struct OutboundState {
    /// The address that this node connected to.
    pub(crate) address: Address,
    /// The last detected dialect of the other side.
    pub(crate) dialect: Option<Dialect>,
    /// Whether a heartbeat was sent.
    pub(crate) sent_heartbeat: bool,
    /// Whether anything was received.
    pub(crate) has_received: bool,
}

/// The lifecycle phase of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPhase {
    /// Requests are read and answered.
    Open,
    /// Nothing is read; pending output is being written.
    Finishing,
    /// All output is written and the sending direction closed. Input is discarded until the other side closes too.
    Lingering,
}

/// Which deadline of a connection has passed.
pub(crate) enum Overdue {
    Nothing,
    /// The connection must be closed immediately, for this reason.
    Stuck(&'static str),
    /// The peer of an outbound connection has not proved in time that it knows the cluster secret.
    Proof,
    Idle,
    /// The session's deadline, for example for the rest of a line.
    Session,
}

impl SocketConnection {
    pub(crate) fn new(stream: TransportStream, link: LinkId, session: Session, now: Time) -> SocketConnection {
        SocketConnection {
            stream,
            http: None,
            access: None,
            link,
            session,
            out: SendBuffer::default(),
            last_active: now,
            last_progress: now,
            timer_at: Time::FAR,
            deferred_input: None,
            outbound: None,
            deferrable_bytes: 0,
            discarded: 0,
            phase: ConnectionPhase::Open,
            is_own_account: None,
            in_core: false,
            peer_closed: false,
            write_blocked: false,
            paused: false,
            has_job_output: false,
            reported_slow: false,
            streams_events: false,
            watches_values: false,
            dirty: false,
            held_back: false,
            needs_reread: false,
            queued: false,
        }
    }

    /// Starts a graceful close: no more requests are answered, but pending output is still written. Does nothing if the
    /// connection is already closing.
    pub(crate) fn finish(&mut self, now: Time) {
        if self.phase == ConnectionPhase::Open {
            if let Some(session) = &mut self.http {
                session.end(self.out.buffer(&mut BufferPool::default()));
            }
            self.phase = ConnectionPhase::Finishing;
            self.last_progress = now;
            self.deferred_input = None;
            self.paused = false;
            self.in_core = false;
        }
    }

    /// The input that announces the connection to the core.
    pub(crate) fn link_opened(&mut self) -> io::Result<Input> {
        let socket = self.stream.socket();
        Ok(Input::LinkOpened {
            link: self.link,
            local: canonical(socket.local_addr()?),
            remote: canonical(socket.peer_addr()?),
        })
    }

    /// The input that tells the core that this connection has ended: `LinkClosed` if the core was using it, or
    /// `LinkRefused` if the core was still waiting for it to open. Otherwise `None`.
    pub(crate) fn link_ended(&self, reason: &str) -> Option<Input> {
        let link = self.link;
        if self.in_core {
            return Some(Input::LinkClosed { link, reason: reason.to_owned() });
        }
        (link.is_outbound() && self.phase == ConnectionPhase::Open).then(|| Input::LinkRefused {
            link,
            reason: reason.to_owned(),
            is_port_closed: false,
        })
    }

    /// Whether the peer has just given its first answer on this link, to a heartbeat that was sent in a guessed
    /// classroom dialect.
    #[inline]
    pub(crate) fn has_answered_dialect_probe(&self, dialects: &DialectMemory) -> bool {
        self.outbound.as_ref().is_some_and(|outbound| {
            outbound.dialect.is_none()
                && self.session.spoken().is_some_and(|dialect| dialect != Dialect::Native)
                && LinkOwner::Registry.owns(self.link)
                && dialects.get(&outbound.address) != dialects.confirmed(&outbound.address)
        })
    }

    /// Remembers the dialect of an outbound connection's peer, if the session has detected a new one. Returns whether
    /// `dialects` must be stored.
    #[inline]
    pub(crate) fn learn_dialect(&mut self, dialects: &mut DialectMemory) -> bool {
        let Some(outbound) = &mut self.outbound else { return false };
        let Some(dialect) = self.session.spoken().filter(|it| outbound.dialect != Some(*it)) else { return false };
        outbound.dialect = Some(dialect);
        dialects.learn(&outbound.address, dialect)
    }

    /// Handles the connection's timer. Sends a probe if one is due, and returns any other deadline that has passed.
    pub(crate) fn timer_fired(&mut self, now: Time) -> Overdue {
        self.timer_at = Time::FAR;
        if self.phase != ConnectionPhase::Open {
            if self.deadline() <= now {
                return Overdue::Stuck("the other side did not close the connection in time");
            }
        } else if self.write_deadline() <= now {
            return Overdue::Stuck("timed out waiting for the other side to read");
        } else if self.proof_deadline() <= now {
            return Overdue::Proof;
        } else if self.idle_deadline() <= now {
            return Overdue::Idle;
        } else if self.probe_deadline() <= now {
            self.probe(now);
        } else if self.session_deadline() <= now {
            return Overdue::Session;
        }
        Overdue::Nothing
    }

    /// The earliest time at which something must be done for this connection.
    pub(crate) fn deadline(&self) -> Time {
        match self.phase {
            ConnectionPhase::Open => {
                let input = self.session_deadline().min(self.idle_deadline()).min(self.proof_deadline());
                input.min(self.write_deadline()).min(self.probe_deadline())
            }
            ConnectionPhase::Finishing => self.last_progress + WRITE_DEADLINE,
            ConnectionPhase::Lingering => self.last_progress + LINGER,
        }
    }

    /// The session's deadline. It is suspended while this node is not reading, because the peer is then not to blame
    /// for the delay.
    pub(crate) fn session_deadline(&self) -> Time {
        let deadline = match &self.http {
            Some(session) if session.is_busy() => session.deadline(),
            _ if self.is_read_blocked() || self.deferred_input.is_some() || self.queued => None,
            Some(session) => session.deadline(),
            None => self.session.deadline(),
        };
        deadline.unwrap_or(Time::FAR)
    }

    /// When the other end of an outbound connection must have proved the secret.
    pub(crate) fn proof_deadline(&self) -> Time {
        self.access.as_ref().and_then(|access| access.handshake.deadline()).unwrap_or(Time::FAR)
    }

    /// Whether this accepted connection has not yet shown whether it speaks HTTP or lines.
    pub(crate) fn is_protocol_unknown(&self) -> bool {
        self.http.is_none() && self.session.sniff(&[]).is_some()
    }

    /// Whether a request waits for its answer.
    pub(crate) fn is_waiting(&self) -> bool {
        self.http.as_ref().map_or_else(|| self.session.is_waiting(), |session| session.is_waiting())
    }

    /// The time at which the connection is closed unless more of its pending output is written. There is no deadline
    /// until a write has blocked.
    pub(crate) fn write_deadline(&self) -> Time {
        let timeout = if self.has_job_output { READER_DEADLINE } else { WRITE_DEADLINE };
        if self.write_blocked && self.out.pending() > 0 { self.last_progress + timeout } else { Time::FAR }
    }

    /// When the connection times out as idle. Outbound links (which the core closes) and clients that follow a stream
    /// or await a response never do. HTTP sessions have their own timeout.
    pub(crate) fn idle_deadline(&self) -> Time {
        let listens = self.streams_events || self.is_waiting();
        if self.stream.is_encrypted() && self.stream.is_handshaking() {
            return self.last_active + HEAD_DEADLINE;
        }

        if listens || self.http.is_some() || self.link.is_outbound() {
            Time::FAR
        } else {
            self.last_active + IDLE_DEADLINE
        }
    }

    /// When to check whether a peer is still alive, if it has half-closed the connection and is waiting for a response,
    /// such as the grant of a lease. Only sending data reveals whether its process has exited.
    pub(crate) fn probe_deadline(&self) -> Time {
        let waits = self.peer_closed
            && (self.watches_values || self.is_waiting())
            && self.outbound.is_none()
            && self.out.pending() == 0;
        if waits { self.last_active + PROBE_INTERVAL } else { Time::FAR }
    }

    /// Sends a space as out-of-band data. A live peer does not notice it, while a dead peer's OS responds with a reset.
    /// If received in-band, it is harmless white space before a JSON object.
    pub(crate) fn probe(&mut self, now: Time) {
        self.last_active = now;
        // Errors can be ignored here, because the poller reports them too.
        let _ = SockRef::from(&*self.stream.socket()).send_out_of_band(b" ");
    }

    /// The amount of pending output above which the connection is closed. A client may read responses slowly, but an
    /// event subscriber must keep up. Job output is throttled instead.
    pub(crate) fn output_limit(&self) -> usize {
        let stream = (self.streams_events || self.http.is_some()) && self.outbound.is_none();
        // A shared value of maximum size needs extra space for its HTTP headers and for short responses queued before
        // it.
        let extra = if self.http.is_some() { mutirao_http_framing::MAX_BODY_BYTES } else { 0 };
        if stream { OUTPUT_LIMIT + extra } else { HARD_OUTPUT_LIMIT }
    }

    /// The amount of pending output above which reading pauses, as backpressure on clients that do not read responses.
    /// Outbound connections are always read, because the peer may need to send before it reads.
    pub(crate) fn read_limit(&self) -> usize {
        match (&self.outbound, &self.http) {
            (Some(_), _) => usize::MAX,
            (None, Some(_)) => 0,
            (None, None) => HIGH_WATER,
        }
    }

    /// Updates `deferrable_bytes` after output was appended. `before` is the previous number of pending bytes, and
    /// `may_wait` is true if the new output is not urgent.
    pub(crate) fn on_output_added(&mut self, before: usize, may_wait: bool) {
        if !may_wait {
            self.deferrable_bytes = 0;
        } else if before == 0 || before == self.deferrable_bytes as usize {
            self.deferrable_bytes = u32::try_from(self.out.pending()).unwrap_or(0);
        }
    }

    /// Whether the flush can be delayed briefly. The pending output must be small and not urgent, and the connection
    /// must be neither closing nor blocked.
    pub(crate) fn can_defer_flush(&self) -> bool {
        let pending = self.out.pending();
        let is_healthy =
            self.phase == ConnectionPhase::Open && !self.peer_closed && !self.write_blocked && !self.is_read_blocked();
        is_healthy && pending > 0 && pending == self.deferrable_bytes as usize && pending <= MAX_HELD_BYTES
    }

    /// Whether the socket may be read now.
    #[inline]
    pub(crate) fn is_readable(&self) -> bool {
        match self.phase {
            ConnectionPhase::Open => !self.is_read_blocked() && !self.peer_closed && self.deferred_input.is_none(),
            ConnectionPhase::Finishing => false,
            ConnectionPhase::Lingering => true,
        }
    }

    /// Whether reading is suspended, because answers do not keep up with requests.
    pub(crate) fn is_read_blocked(&self) -> bool {
        self.paused || self.session.is_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_that_fires_between_a_request_and_its_answer_finds_nothing_overdue() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = mio::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut connection =
            SocketConnection::new(TransportStream::Plain(socket), LinkId(2), Session::accepted(), Time::ZERO);
        connection.out.buffer(&mut BufferPool::default()).push(b'x');
        assert_eq!(connection.write_deadline(), Time::FAR);
        connection.write_blocked = true;
        assert_eq!(connection.write_deadline(), Time::ZERO + WRITE_DEADLINE);
    }
}
