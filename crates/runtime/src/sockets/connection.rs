//! The state of one connection: its socket, its session, and its pending output.

use std::io;

use mutirao_http as http;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::{Input, LinkId};
use mutirao_transport::stream::Stream;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Dialect, DialectMemory, HEAD_DEADLINE, Session};
use socket2::SockRef;

use super::canonical;
use super::outbox::{Outbox, Pool};
use crate::access::Access;
use crate::limits::{
    ASKED_LIMIT, HELD_BACK, HIGH_WATER, IDLE_DEADLINE, LINGER, OUTPUT_LIMIT, PROBE_INTERVAL, READER_DEADLINE,
    WRITE_DEADLINE,
};

/// One connection. There may be tens of thousands of idle ones, so rarely used fields are boxed.
pub(crate) struct Connection {
    /// Where its bytes come from and go to.
    pub(crate) stream: Stream,
    /// The id of the connection in the core.
    pub(crate) link: LinkId,
    /// Converts bytes to messages and back.
    pub(crate) session: Session,
    /// Takes the place of `session` if the connection speaks HTTP.
    pub(crate) http: Option<Box<http::Session>>,
    /// The rights of a line connection of a protected node.
    pub(crate) access: Option<Box<Access>>,
    /// Output that is not written yet.
    pub(crate) out: Outbox,
    /// When something was last received or sent.
    pub(crate) active: Time,
    /// When pending output last made progress. In [`Phase::Finishing`] and [`Phase::Lingering`] also when that phase
    /// began.
    pub(crate) moved: Time,
    /// The time of the armed timer: at or before [`Connection::deadline`].
    pub(crate) armed: Time,
    /// Input that is not processed until earlier output is written.
    pub(crate) held: Option<Box<[u8]>>,
    /// Additional state of a connection that this node opened.
    pub(crate) outbound: Option<Box<Outbound>>,
    /// Bytes of pending output that nobody is waiting for. If that is all pending output, writing it can wait for
    /// more.
    pub(crate) unhurried: u32,
    /// Bytes of input that were discarded while lingering.
    pub(crate) discarded: u32,
    /// The phase of its life.
    pub(crate) phase: Phase,
    /// Whether the core knows this connection.
    pub(crate) in_core: bool,
    /// The other side has closed its sending direction.
    pub(crate) ended: bool,
    /// The last flush did not write everything.
    pub(crate) waits: bool,
    /// Not read, because too much output is pending.
    pub(crate) paused: bool,
    /// The pending output contains what a job printed.
    pub(crate) prints: bool,
    /// The core was told that this connection is too slow for what jobs print.
    pub(crate) slow: bool,
    /// It carries an `EVENTS` stream.
    pub(crate) streams: bool,
    /// It watches shared values. These may never change, so only a probe reveals that the client is gone.
    pub(crate) watches: bool,
    /// Marked to be settled at the end of the turn.
    pub(crate) dirty: bool,
    /// Its output is held back for a moment.
    pub(crate) held_back: bool,
    /// Marked to be read again in the next turn.
    pub(crate) again: bool,
    /// Waits for a time slice for HTTP and TLS handshakes.
    pub(crate) queued: bool,
}

/// Additional state of a connection that this node opened.
pub(crate) struct Outbound {
    /// The called address.
    pub(crate) address: Address,
    /// The last detected dialect of the other side.
    pub(crate) spoken: Option<Dialect>,
    /// Whether a heartbeat was sent.
    pub(crate) asked: bool,
    /// Whether anything was received.
    pub(crate) heard: bool,
}

/// The phases of a connection's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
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
    /// It must be closed at once, for this reason.
    Stuck(&'static str),
    /// The node that was called has not proved the secret.
    Proof,
    Idle,
    /// That of its session, for example for the rest of a line.
    Session,
}

impl Connection {
    /// A connection that begins at `now`.
    pub(crate) fn new(stream: Stream, link: LinkId, session: Session, now: Time) -> Connection {
        Connection {
            stream,
            http: None,
            access: None,
            link,
            session,
            out: Outbox::default(),
            active: now,
            moved: now,
            armed: Time::FAR,
            held: None,
            outbound: None,
            unhurried: 0,
            discarded: 0,
            phase: Phase::Open,
            in_core: false,
            ended: false,
            waits: false,
            paused: false,
            prints: false,
            slow: false,
            streams: false,
            watches: false,
            dirty: false,
            held_back: false,
            again: false,
            queued: false,
        }
    }

    /// Stops answering: pending output is still written, then the connection ends. Does nothing if this has begun
    /// already.
    pub(crate) fn finish(&mut self, now: Time) {
        if self.phase == Phase::Open {
            if let Some(session) = &mut self.http {
                session.end(self.out.buffer(&mut Pool::default()));
            }
            self.phase = Phase::Finishing;
            self.moved = now;
            self.held = None;
            self.paused = false;
            self.in_core = false;
        }
    }

    /// The input that announces it to the core.
    pub(crate) fn link_opened(&mut self) -> io::Result<Input> {
        let socket = self.stream.socket();
        Ok(Input::LinkOpened {
            link: self.link,
            local: canonical(socket.local_addr()?),
            remote: canonical(socket.peer_addr()?),
        })
    }

    /// The input that reports its end, if the core knows it or waits for it.
    pub(crate) fn link_ended(&self, reason: &str) -> Option<Input> {
        let link = self.link;
        if self.in_core {
            return Some(Input::LinkClosed { link, reason: reason.to_owned() });
        }
        (link.is_outbound() && self.phase == Phase::Open)
            .then(|| Input::LinkRefused { link, reason: reason.to_owned() })
    }

    /// Whether the first answer has just come to a heartbeat in a form that is only being tried.
    #[inline]
    pub(crate) fn has_answered_trial(&self, dialects: &DialectMemory) -> bool {
        self.outbound.as_ref().is_some_and(|outbound| {
            outbound.spoken.is_none()
                && self.session.spoken().is_some_and(|dialect| dialect != Dialect::Native)
                && LinkOwner::Registry.owns(self.link)
                && dialects.get(&outbound.address) != dialects.confirmed(&outbound.address)
        })
    }

    /// Remembers the dialect of the node that was called, if the session has detected another one. Returns whether
    /// `dialects` must be stored.
    #[inline]
    pub(crate) fn learn_dialect(&mut self, dialects: &mut DialectMemory) -> bool {
        let Some(outbound) = &mut self.outbound else { return false };
        let Some(dialect) = self.session.spoken().filter(|it| outbound.spoken != Some(*it)) else { return false };
        outbound.spoken = Some(dialect);
        dialects.learn(&outbound.address, dialect)
    }

    /// Handles its timer. It sends a probe by itself, and returns what else is due.
    pub(crate) fn timer_fired(&mut self, now: Time) -> Overdue {
        self.armed = Time::FAR;
        if self.phase != Phase::Open {
            if self.deadline() <= now {
                return Overdue::Stuck("the other side did not close it in time");
            }
        } else if self.write_deadline() <= now {
            return Overdue::Stuck("accepted no output for too long");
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
            Phase::Open => {
                let input = self.session_deadline().min(self.idle_deadline()).min(self.proof_deadline());
                input.min(self.write_deadline()).min(self.probe_deadline())
            }
            Phase::Finishing => self.moved + WRITE_DEADLINE,
            Phase::Lingering => self.moved + LINGER,
        }
    }

    /// The session's deadline. None while the connection is not being read, because then its silence is this node's
    /// doing.
    pub(crate) fn session_deadline(&self) -> Time {
        let deadline = match &self.http {
            Some(session) if session.is_busy() => session.deadline(),
            _ if self.blocked() || self.held.is_some() || self.queued => None,
            Some(session) => session.deadline(),
            None => self.session.deadline(),
        };
        deadline.unwrap_or(Time::FAR)
    }

    /// When the node that this node has called must have proved the secret.
    pub(crate) fn proof_deadline(&self) -> Time {
        self.access.as_ref().and_then(|access| access.handshake.deadline()).unwrap_or(Time::FAR)
    }

    /// Whether it was accepted and has not shown yet whether it speaks HTTP or lines.
    pub(crate) fn is_opening(&self) -> bool {
        self.http.is_none() && self.session.opening(&[]).is_some()
    }

    /// Whether a request waits for its answer.
    pub(crate) fn is_waiting(&self) -> bool {
        self.http.as_ref().map_or_else(|| self.session.is_waiting(), |session| session.is_waiting())
    }

    /// When pending output must have made progress. Output that has not been offered to the socket yet has no deadline.
    pub(crate) fn write_deadline(&self) -> Time {
        let within = if self.prints { READER_DEADLINE } else { WRITE_DEADLINE };
        if self.waits && self.out.pending() > 0 { self.moved + within } else { Time::FAR }
    }

    /// When silence ends the connection. There is no limit for links that this node opened, which the core closes,
    /// and for clients that follow a stream or wait for an answer. HTTP sessions have their own.
    pub(crate) fn idle_deadline(&self) -> Time {
        let listens = self.streams || self.is_waiting();
        if self.stream.is_encrypted() && self.stream.is_handshaking() {
            return self.active + HEAD_DEADLINE;
        }

        if listens || self.http.is_some() || self.link.is_outbound() { Time::FAR } else { self.active + IDLE_DEADLINE }
    }

    /// When to check whether the other side still exists. It has closed its sending direction and waits for an
    /// answer, perhaps a lease. If its process has ended, only sending something reveals that.
    pub(crate) fn probe_deadline(&self) -> Time {
        let waits =
            self.ended && (self.watches || self.is_waiting()) && self.outbound.is_none() && self.out.pending() == 0;
        if waits { self.active + PROBE_INTERVAL } else { Time::FAR }
    }

    /// Sends a space as out-of-band data. A live process does not notice it, and the system of a dead one answers
    /// with a reset. If it is received in-band, it is harmless white space before a JSON object.
    pub(crate) fn probe(&mut self, now: Time) {
        self.active = now;
        // An error is an event of the socket, too.
        let _ = SockRef::from(&*self.stream.socket()).send_out_of_band(b" ");
    }

    /// The amount of pending output above which the connection is closed. A client may read requested answers slowly,
    /// but the reader of an event stream must keep up. What jobs print is held back instead.
    pub(crate) fn output_limit(&self) -> usize {
        let stream = (self.streams || self.http.is_some()) && self.outbound.is_none();
        // The longest shared value needs room for its head, and for short responses before it.
        let extra = if self.http.is_some() { mutirao_http_framing::MAX_BODY_BYTES } else { 0 };
        if stream { OUTPUT_LIMIT + extra } else { ASKED_LIMIT }
    }

    /// The amount of pending output above which the connection is not read: a client that does not read answers may
    /// not ask more. Connections that this node opened are always read, because the other side may need to send
    /// before it reads.
    pub(crate) fn read_limit(&self) -> usize {
        match (&self.outbound, &self.http) {
            (Some(_), _) => usize::MAX,
            (None, Some(_)) => 0,
            (None, None) => HIGH_WATER,
        }
    }

    /// Updates which pending output may wait, after output was appended to `before` pending bytes. `may_wait`: nobody
    /// waits for the new output.
    pub(crate) fn added(&mut self, before: usize, may_wait: bool) {
        if !may_wait {
            self.unhurried = 0;
        } else if before == 0 || before == self.unhurried as usize {
            self.unhurried = u32::try_from(self.out.pending()).unwrap_or(0);
        }
    }

    /// Whether its output may be held back for a moment: nobody waits for it, and nothing else depends on writing it.
    pub(crate) fn may_be_held_back(&self) -> bool {
        let pending = self.out.pending();
        let calm = self.phase == Phase::Open && !self.ended && !self.waits && !self.blocked();
        calm && pending > 0 && pending == self.unhurried as usize && pending <= HELD_BACK
    }

    /// Whether its socket may be read now.
    #[inline]
    pub(crate) fn is_readable(&self) -> bool {
        match self.phase {
            Phase::Open => !self.blocked() && !self.ended && self.held.is_none(),
            Phase::Finishing => false,
            Phase::Lingering => true,
        }
    }

    /// Whether reading is suspended, because answers do not keep up with requests.
    pub(crate) fn blocked(&self) -> bool {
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
        let mut connection = Connection::new(Stream::Plain(socket), LinkId(2), Session::accepted(), Time::ZERO);
        connection.out.buffer(&mut Pool::default()).push(b'x');
        assert_eq!(connection.write_deadline(), Time::FAR);
        connection.waits = true;
        assert_eq!(connection.write_deadline(), Time::ZERO + WRITE_DEADLINE);
    }
}
