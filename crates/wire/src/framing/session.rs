//! The session of one connection: turns bytes into messages and messages into bytes, keeps the answers in the order of
//! their requests, and limits how many requests may wait for an answer. It does no I/O.
//!
//! ```text
//!   while let Some(decoded) = session.poll(.., &mut bytes, now, &mut out) {
//!       // for a message: note its turn and act on it
//!       let turn = session.take_turn(&message);
//!   }
//!   session.answer(turn, Some(&message), &mut out)     in any order; writes the answers whose turn has come
//!   session.send(&message, &mut out)                   what answers no request is written at once
//! ```
//!
//! Stop reading the connection while [`Session::is_full`]. After [`Session::answer`], look whether reading may go on.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use crate::time::Time;
use crate::{Decoded, Dialect, Edge, ErrorCounts, Message, Opening, Prepared};

/// A connection with more requests without an answer than this is full until half of them are answered. This is enough
/// for a pipeline that keeps a disk busy.
pub const MAX_WAITING: u32 = 1024;

/// A connection is also full if the answers that wait for their turn have more bytes than this.
const MAX_EARLY_BYTES: usize = 1 << 20;

/// The place of a request among those of its connection. The answer goes to the same place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Turn(NonZeroU64);

impl Turn {
    /// The answer may be sent at any time. This is so for requests with an `ID`.
    pub const ANY: Turn = Turn(NonZeroU64::MAX);

    /// The turn of the request with this number, counted from 1. `None` for 0.
    pub const fn new(number: u64) -> Option<Turn> {
        match NonZeroU64::new(number) {
            Some(number) => Some(Turn(number)),
            None => None,
        }
    }

    /// The number of the request.
    pub const fn number(self) -> u64 {
        self.0.get()
    }
}

/// The session of one connection.
pub struct Session {
    edge: Edge,
    /// `None` until the first request for the core, because there may be tens of thousands of idle connections.
    turns: Option<Box<Turns>>,
}

/// The order of the answers on one connection.
#[derive(Default)]
struct Turns {
    /// The number of the last turn that was given to a request.
    given: u64,
    /// All turns up to this number are over.
    over: u64,
    /// Answers that wait for their turn, as bytes. They may be empty, because not every request has an answer.
    early: BTreeMap<u64, Vec<u8>>,
    early_bytes: usize,
    /// Requests without an answer, also those with an `ID`.
    waiting: u32,
    full: bool,
}

impl Session {
    /// The session of a connection that the other side opened. Its first bytes decide which protocol it speaks.
    pub fn accepted() -> Session {
        Session::new(Edge::inbound())
    }

    /// The session of a connection that this node opened. `dialect`: what the other side speaks, if that is known.
    pub fn opened(dialect: Option<Dialect>) -> Session {
        Session::new(Edge::outbound(dialect))
    }

    /// Passes on the causes that workers state. Programs that use the library would not recognise such a message.
    #[doc(hidden)]
    pub fn with_causes(mut self) -> Session {
        self.edge.reads_causes = true;
        self
    }

    /// Decodes the partial answers of third-party peers too. Library users would not recognise the resulting messages.
    #[doc(hidden)]
    pub fn with_probe(mut self, probe: Option<crate::Probe>) -> Session {
        self.edge.probe = probe;
        self
    }

    fn new(edge: Edge) -> Session {
        Session { edge, turns: None }
    }

    /// The protocol that the connection speaks if `input` comes next, and the bytes of it that came before. `None` if
    /// the protocol was decided earlier. A session refuses HTTP and TLS, so a caller that serves them asks this first.
    #[inline]
    #[doc(hidden)]
    pub fn opening(&self, input: &[u8]) -> Option<(Opening, &[u8])> {
        self.edge.opening(input)
    }

    /// Like [`Edge::poll`]. Answers that need no core are written in their turn.
    pub fn poll(&mut self, prepared: &Prepared, input: &mut &[u8], now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode(out, |edge, out| edge.poll(prepared, input, now, out))
    }

    /// A shortcut for [`Session::poll`], for the usual lines about jobs. `None` takes nothing from `input`.
    #[inline(always)]
    #[doc(hidden)]
    pub fn poll_job(&self, input: &mut &str) -> Option<Message> {
        self.edge.poll_job(input)
    }

    /// Like [`Edge::expire`].
    pub fn expire(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode(out, |edge, out| edge.expire(prepared, now, out))
    }

    /// Like [`Edge::finish`].
    pub fn finish(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode(out, |edge, out| edge.finish(prepared, now, out))
    }

    /// The time at which to call [`Session::expire`], unless more input comes first.
    pub fn deadline(&self) -> Option<Time> {
        self.edge.deadline()
    }

    /// Notes that the core gets this message, and returns the turn of its answer. `None` on a connection that this node
    /// opened, where no order is kept. Every turn must be given back with [`Session::answer`].
    #[inline]
    pub fn take_turn(&mut self, message: &Message) -> Option<Turn> {
        if self.edge.is_outbound() {
            return None;
        }
        let turns = self.turns.get_or_insert_default();
        turns.waiting += 1;
        turns.note_full();
        if message.id.is_some() {
            return Some(Turn::ANY);
        }
        turns.given += 1;
        Turn::new(turns.given)
    }

    /// Gives back a turn: with the answer, or with `None` if there is none. Appends to `out` what can be written now.
    #[inline]
    pub fn answer(&mut self, turn: Turn, message: Option<&Message>, out: &mut Vec<u8>) {
        let turns = self.turns.get_or_insert_default();
        debug_assert!(turns.waiting > 0, "{turn:?} was given back twice");
        turns.waiting = turns.waiting.saturating_sub(1);
        match message {
            Some(message) if turn != Turn::ANY && turn.number() != turns.over + 1 => {
                // Written in the form that the other side speaks now, which is that of the request.
                let mut bytes = Vec::new();
                self.edge.render(message, &mut bytes);
                turns.keep(turn.number(), &bytes);
            }
            Some(message) => {
                self.edge.render(message, out);
                turns.pass(turn, out);
            }
            None => turns.postpone(turn, out),
        }
        turns.note_full();
    }

    /// Lets the answers to later requests overtake the one of this turn, which is given back later as [`Turn::ANY`].
    pub fn postpone(&mut self, turn: Turn, out: &mut Vec<u8>) {
        self.turns.get_or_insert_default().postpone(turn, out);
    }

    /// Appends a message that answers no request.
    pub fn send(&mut self, message: &Message, out: &mut Vec<u8>) {
        self.edge.render(message, out);
    }

    /// Whether requests wait for an answer.
    pub fn is_waiting(&self) -> bool {
        self.turns.as_ref().is_some_and(|turns| turns.waiting > 0)
    }

    /// Whether so many requests or answers wait that the connection must not be read.
    pub fn is_full(&self) -> bool {
        self.turns.as_ref().is_some_and(|turns| turns.full)
    }

    /// How many bare heartbeats were answered here since the last call.
    pub fn take_heartbeats(&mut self) -> u64 {
        self.edge.take_heartbeats()
    }

    /// The errors that were answered here, without the core, since the last call. `None` if there were none.
    #[inline]
    #[doc(hidden)]
    pub fn take_errors(&mut self) -> Option<Box<ErrorCounts>> {
        self.edge.take_errors()
    }

    /// The dialect that the other side speaks, once it has shown it.
    pub fn spoken(&self) -> Option<Dialect> {
        self.edge.spoken()
    }

    /// Bytes of memory on the heap: a line that is not complete, and answers that wait for their turn.
    pub fn heap_bytes(&self) -> usize {
        self.edge.heap_bytes() + self.turns.as_ref().map_or(0, |turns| turns.early_bytes)
    }

    /// Lets the edge decode. What it answers by itself is written now, or waits behind the answers that are due
    /// earlier.
    fn decode(
        &mut self,
        out: &mut Vec<u8>,
        mut decode: impl FnMut(&mut Edge, &mut Vec<u8>) -> Option<Decoded>,
    ) -> Option<Decoded> {
        loop {
            let in_turn = self.turns.as_ref().is_none_or(|turns| turns.over == turns.given);
            let mut late = Vec::new();
            let decoded = decode(&mut self.edge, if in_turn { &mut *out } else { &mut late });
            match decoded {
                // Nothing else will be written.
                Some(Decoded::Close(_)) => out.append(&mut late),
                Some(Decoded::Refused(answer)) => {
                    self.edge.render(&answer, if in_turn { &mut *out } else { &mut late });
                    self.defer(&late);
                    continue;
                }
                _ => self.defer(&late),
            }
            return decoded;
        }
    }

    /// Keeps bytes until all earlier requests are answered.
    fn defer(&mut self, bytes: &[u8]) {
        let Some(turns) = self.turns.as_mut().filter(|_| !bytes.is_empty()) else { return };
        if !turns.early.contains_key(&turns.given) {
            turns.given += 1;
        }
        turns.keep(turns.given, bytes);
        turns.note_full();
    }
}

impl Turns {
    fn postpone(&mut self, turn: Turn, out: &mut Vec<u8>) {
        if turn == Turn::ANY || turn.number() == self.over + 1 {
            self.pass(turn, out);
        } else {
            self.keep(turn.number(), &[]);
        }
    }

    fn keep(&mut self, turn: u64, bytes: &[u8]) {
        self.early.entry(turn).or_default().extend_from_slice(bytes);
        self.early_bytes += bytes.len();
    }

    /// Ends the current turn, and writes the answers that waited for this.
    #[inline]
    fn pass(&mut self, turn: Turn, out: &mut Vec<u8>) {
        if turn == Turn::ANY {
            return;
        }
        self.over += 1;
        while !self.early.is_empty()
            && let Some(bytes) = self.early.remove(&(self.over + 1))
        {
            self.over += 1;
            self.early_bytes -= bytes.len();
            out.extend_from_slice(&bytes);
        }
    }

    fn note_full(&mut self) {
        let shift = u32::from(self.full);
        self.full = self.waiting > MAX_WAITING >> shift || self.early_bytes > MAX_EARLY_BYTES >> shift;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Body, HeartbeatAnswer, RequestId, ServerId};

    const BARE: &str = "{\"TASK\":\"HEARTBEAT\"}\n";
    const LOAD: &str = "{\"TASK\":\"LOAD\"}\n";
    const ALIVE: &str = "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"ME\"}\n";

    struct Link {
        session: Session,
        out: Vec<u8>,
    }

    impl Link {
        fn new() -> Link {
            Link { session: Session::accepted(), out: Vec::new() }
        }

        /// The turns of the messages in `input`, in their order. Heartbeats are answered at once, as a node does.
        fn feed(&mut self, input: &str) -> Vec<Turn> {
            let mut input = input.as_bytes();
            let mut turns = Vec::new();
            let me = ServerId::new("ME").unwrap();
            while let Some(decoded) = self.session.poll(&Prepared::new(&me), &mut input, Time::ZERO, &mut self.out) {
                let Decoded::Message(message) = decoded else { panic!("{decoded:?}") };
                let turn = self.session.take_turn(&message).unwrap();
                if let Body::Heartbeat(_) = message.body {
                    let body = Body::HeartbeatAnswer(HeartbeatAnswer { server_id: me.clone(), presence: None });
                    self.session.answer(turn, Some(&Message { id: message.id, body }), &mut self.out);
                } else {
                    turns.push(turn);
                }
            }
            turns
        }

        /// What is written after this answer, as the `SEQ` of each line.
        fn answer(&mut self, turn: Turn, seq: Option<u64>) -> String {
            let message = seq.map(|seq| Message::plain(Body::EventsAnswer { seq }));
            self.session.answer(turn, message.as_ref(), &mut self.out);
            self.said()
        }

        fn said(&mut self) -> String {
            let said = String::from_utf8(std::mem::take(&mut self.out)).unwrap();
            said.replace("{\"TASK\":\"EVENTS\",\"RESPONSE\":\"OK\",\"SEQ\":", "").replace("}\n", " ")
        }
    }

    #[test]
    fn answers_keep_the_order_of_their_requests() {
        let mut link = Link::new();
        let turns = link.feed(&LOAD.repeat(4));
        assert_eq!(link.answer(turns[2], Some(2)), "");
        assert_eq!(link.answer(turns[1], None), "", "a request without an answer has its turn, too");
        assert_eq!(link.answer(turns[0], Some(0)), "0 2 ");
        assert_eq!(link.answer(turns[3], Some(3)), "3 ");
        assert!(!link.session.is_waiting());
    }

    #[test]
    fn requests_with_an_id_and_postponed_answers_hold_nobody_up() {
        let mut link = Link::new();
        let turns = link.feed(&format!("{LOAD}{{\"TASK\":\"LOAD\",\"ID\":\"x\"}}\n{LOAD}"));
        link.session.postpone(turns[0], &mut link.out);
        assert_eq!(link.answer(turns[2], Some(1)), "1 ");
        assert_eq!(link.answer(Turn::ANY, Some(2)), "2 ");
        assert!(link.session.is_waiting());
        assert_eq!((turns[1], link.answer(turns[1], Some(3)).as_str()), (Turn::ANY, "3 "));
        assert!(!link.session.is_waiting());
    }

    #[test]
    fn what_needs_no_core_waits_for_its_turn_in_the_form_of_its_request() {
        let asked = format!(
            "{LOAD}{BARE}x\n{{\"TASK\":\"NOPE\",\"ID\":\"7\"}}\n{{\"SERVER_UUID\":\"U\",\"TASK\":\"HEARTBEAT\"}}\n\
             {{\"task\":\"heartbeat\"}}\n{LOAD}{BARE}"
        );
        let mut link = Link::new();
        let turns = link.feed(&asked);
        assert_eq!((turns.len(), link.said().as_str()), (2, ""));
        let text = link.answer(turns[0], Some(1));
        let parts = ["1 ", "ALIVE", "BAD_JSON", "UNKNOWN_TASK", "\"SERVER_UUID\":\"ME\"", "\"server_uuid\":\"ME\""];
        let places: Vec<_> =
            parts.iter().map(|part| text.find(part).unwrap_or_else(|| panic!("{part}: {text}"))).collect();
        assert!(places.is_sorted(), "{text}");
        assert_eq!(link.answer(turns[1], None), ALIVE.replace("}\n", " "));
        let turns = link.session.turns.unwrap();
        assert_eq!((turns.early_bytes, turns.given), (0, turns.over));
    }

    #[test]
    fn a_connection_is_full_until_half_of_its_requests_are_answered() {
        let mut link = Link::new();
        let mut turns = link.feed(&LOAD.repeat(MAX_WAITING as usize));
        assert!(!link.session.is_full());
        turns.extend(link.feed(LOAD));
        assert!(link.session.is_full());
        let half = turns.len() / 2;
        turns.drain(..half).for_each(|turn| drop(link.answer(turn, None)));
        assert!(link.session.is_full());
        link.answer(turns[0], None);
        assert!(!link.session.is_full());
    }

    #[test]
    fn answers_that_wait_are_limited_in_size() {
        let mut link = Link::new();
        let first = link.feed(LOAD)[0];
        while !link.session.is_full() {
            assert!(link.session.heap_bytes() < 2 * MAX_EARLY_BYTES);
            link.feed(&BARE.repeat(1000));
        }
        assert!(link.answer(first, None).len() > MAX_EARLY_BYTES);
        assert!(!link.session.is_full());
    }

    #[test]
    fn an_error_that_ends_the_connection_is_written_at_once() {
        let mut link = Link::new();
        link.feed(LOAD);
        let mut input = &vec![b'x'; crate::MAX_LINE_BYTES + 2][..];
        let prepared = Prepared::new(&ServerId::new("ME").unwrap());
        let decoded = link.session.poll(&prepared, &mut input, Time::ZERO, &mut link.out);
        assert!(matches!(decoded, Some(Decoded::Close(_))));
        assert!(link.said().contains("LINE_TOO_LONG"));
    }

    #[test]
    fn on_a_connection_that_this_node_opened_no_order_is_kept() {
        let mut session = Session::opened(None);
        let id = RequestId::new("1");
        assert_eq!(session.take_turn(&Message { id, body: Body::Load }), None);
        assert!(!session.is_waiting());
    }
}
