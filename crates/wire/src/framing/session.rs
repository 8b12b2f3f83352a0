//! The session of one connection: turns bytes into messages and messages into bytes, keeps the answers in the order of
//! their requests, and limits how many requests may wait for an answer. It does no I/O.
//!
//! ```text
//!   while let Some(decoded) = session.poll(.., &mut bytes, now, &mut out) {
//!       // for a message: get its sequence number (seq), then handle it
//!       let seq = session.number_request(&message);
//!   }
//!   session.answer(turn, Some(&message), &mut out)     in any order; answers are written in request order
//!   session.send(&message, &mut out)                   unsolicited messages are written immediately
//! ```
//!
//! Stop reading the connection while [`Session::is_full`]. After [`Session::answer`], check whether reading may resume.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use crate::time::Time;
use crate::{Decoded, Dialect, Edge, ErrorCounts, Message, Prepared, SniffedProtocol};

/// Reading pauses when a connection has more unanswered requests than this, and resumes once half are answered. The
/// limit is high enough for a client that pipelines its requests to keep the disk busy.
pub const MAX_WAITING: u32 = 1024;

/// Reading also pauses when a connection's buffered out-of-order answers exceed this many bytes.
const MAX_BUFFERED_BYTES: usize = 1 << 20;

/// The sequence number of a request on its connection. Answers are sent in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestSeq(NonZeroU64);

impl RequestSeq {
    /// The placeholder sequence number for a request that may be answered out of order, such as one with an `ID`.
    pub const ANY: RequestSeq = RequestSeq(NonZeroU64::MAX);

    /// Wraps a sequence number, counted from 1. Returns `None` for 0.
    pub const fn new(number: u64) -> Option<RequestSeq> {
        match NonZeroU64::new(number) {
            Some(number) => Some(RequestSeq(number)),
            None => None,
        }
    }

    /// The number of the request.
    pub const fn number(self) -> u64 {
        self.0.get()
    }
}

/// The protocol state of one connection: its codec, and the ordering of its answers.
pub struct Session {
    edge: Edge,
    /// Allocated only when a request is first passed on to the node, because there may be tens of thousands of idle
    /// connections.
    order: Option<Box<AnswerOrder>>,
}

/// The reorder buffer that keeps a connection's answers in request order.
#[derive(Default)]
struct AnswerOrder {
    /// The last sequence number assigned to a request.
    last_issued: u64,
    /// All requests up to this sequence number are complete, and their answers have been written.
    completed: u64,
    /// Encoded answers that are waiting for earlier ones. An entry may be empty, because not every request has an
    /// answer.
    buffered: BTreeMap<u64, Vec<u8>>,
    buffered_bytes: usize,
    /// The number of unanswered requests, including those with an `ID`.
    waiting: u32,
    full: bool,
}

impl Session {
    /// Creates the session for an inbound connection. The protocol is detected from its first bytes.
    pub fn accepted() -> Session {
        Session::new(Edge::inbound())
    }

    /// Creates the session for an outbound connection. `dialect` is the peer's dialect, if known.
    pub fn opened(dialect: Option<Dialect>) -> Session {
        Session::new(Edge::outbound(dialect))
    }

    /// Enables decoding of third-party peers' answers to heartbeats or `LOAD`, which lack native fields.    #[doc(hidden)]
    pub fn with_probe(mut self, probe: Option<crate::PeerProbe>) -> Session {
        self.edge.probe = probe;
        self
    }

    fn new(edge: Edge) -> Session {
        Session { edge, order: None }
    }

    /// Detects the connection's protocol from the buffered bytes followed by `input`, and returns it with the buffered
    /// bytes. `None` if it was detected earlier. A session refuses HTTP and TLS, so a caller that serves them must call
    /// this first.
    #[inline]
    pub fn sniff(&self, input: &[u8]) -> Option<(SniffedProtocol, &[u8])> {
        self.edge.sniff(input)
    }

    /// Decodes the next message from `input`, like [`Edge::poll`]. Answers that the codec sends itself, such as errors,
    /// are kept in request order.
    pub fn poll(&mut self, prepared: &Prepared, input: &mut &[u8], now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode(out, |edge, out| edge.poll(prepared, input, now, out))
    }

    /// A fast path for [`Session::poll`], for the common job lines. Consumes nothing from `input` if it returns `None`.
    #[inline(always)]
    pub fn poll_job(&self, input: &mut &str) -> Option<Message> {
        self.edge.poll_job(input)
    }

    /// Handles an expired deadline. See [`Edge::expire`].
    pub fn expire(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode(out, |edge, out| edge.expire(prepared, now, out))
    }

    /// Handles the end of the stream. See [`Edge::finish`].
    pub fn finish(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode(out, |edge, out| edge.finish(prepared, now, out))
    }

    /// The time at which to call [`Session::expire`], unless more input comes first.
    pub fn deadline(&self) -> Option<Time> {
        self.edge.deadline()
    }

    /// Registers a request for the core, and returns its sequence number. `None` on an outbound connection, where no
    /// order is kept. Every turn must be completed with [`Session::answer`].
    #[inline]
    pub fn number_request(&mut self, message: &Message) -> Option<RequestSeq> {
        if self.edge.is_outbound() {
            return None;
        }
        let order = self.order.get_or_insert_default();
        order.waiting += 1;
        order.update_full();
        if message.id.is_some() {
            return Some(RequestSeq::ANY);
        }
        order.last_issued += 1;
        RequestSeq::new(order.last_issued)
    }

    /// Completes the request numbered `seq`. `message` is its answer, if it has one. Appends to `out` every answer
    /// that no longer waits for an earlier one.
    #[inline]
    pub fn answer(&mut self, seq: RequestSeq, message: Option<&Message>, out: &mut Vec<u8>) {
        let order = self.order.get_or_insert_default();
        debug_assert!(order.waiting > 0, "{seq:?} was given back twice");
        order.waiting = order.waiting.saturating_sub(1);
        match message {
            Some(message) if seq != RequestSeq::ANY && seq.number() != order.completed + 1 => {
                // Encode the answer now, because a later request may change the format in which the peer is answered.
                let mut bytes = Vec::new();
                self.edge.render(message, &mut bytes);
                order.buffer(seq.number(), &bytes);
            }
            Some(message) => {
                self.edge.render(message, out);
                order.complete(seq, out);
            }
            None => order.postpone(seq, out),
        }
        order.update_full();
    }

    /// Takes a request out of the answer order, so that later answers need not wait for it. Answer it afterwards with
    /// [`RequestSeq::ANY`].
    pub fn postpone(&mut self, seq: RequestSeq, out: &mut Vec<u8>) {
        self.order.get_or_insert_default().postpone(seq, out);
    }

    /// Appends a message that is not an answer to a request.
    pub fn send(&mut self, message: &Message, out: &mut Vec<u8>) {
        self.edge.render(message, out);
    }

    /// Whether any request is still unanswered.
    pub fn is_waiting(&self) -> bool {
        self.order.as_ref().is_some_and(|order| order.waiting > 0)
    }

    /// Whether reading must pause because too many requests or buffered answers are pending.
    pub fn is_full(&self) -> bool {
        self.order.as_ref().is_some_and(|order| order.full)
    }

    /// The number of plain heartbeats that the codec has answered itself since the last call.
    pub fn take_heartbeats(&mut self) -> u64 {
        self.edge.take_heartbeats()
    }

    /// The error answers that the codec has sent since the last call, if any.
    #[inline]
    pub fn take_errors(&mut self) -> Option<Box<ErrorCounts>> {
        self.edge.take_errors()
    }

    /// The peer's dialect, once it has been detected.
    pub fn spoken(&self) -> Option<Dialect> {
        self.edge.spoken()
    }

    /// The heap memory used by a partial line and by buffered answers, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.edge.heap_bytes() + self.order.as_ref().map_or(0, |order| order.buffered_bytes)
    }

    /// Runs the codec. Answers that it produces itself are written now, or queued behind earlier pending answers.
    fn decode(
        &mut self,
        out: &mut Vec<u8>,
        mut decode: impl FnMut(&mut Edge, &mut Vec<u8>) -> Option<Decoded>,
    ) -> Option<Decoded> {
        loop {
            let in_order = self.order.as_ref().is_none_or(|order| order.completed == order.last_issued);
            let mut deferred = Vec::new();
            let decoded = decode(&mut self.edge, if in_order { &mut *out } else { &mut deferred });
            match decoded {
                // The connection is closing, so do not wait for earlier answers.
                Some(Decoded::Close(_)) => out.append(&mut deferred),
                Some(Decoded::Refused(answer)) => {
                    self.edge.render(&answer, if in_order { &mut *out } else { &mut deferred });
                    self.defer(&deferred);
                    continue;
                }
                _ => self.defer(&deferred),
            }
            return decoded;
        }
    }

    /// Buffers `bytes` until all earlier requests are answered.
    fn defer(&mut self, bytes: &[u8]) {
        let Some(order) = self.order.as_mut().filter(|_| !bytes.is_empty()) else { return };
        if !order.buffered.contains_key(&order.last_issued) {
            order.last_issued += 1;
        }
        order.buffer(order.last_issued, bytes);
        order.update_full();
    }
}

impl AnswerOrder {
    fn postpone(&mut self, seq: RequestSeq, out: &mut Vec<u8>) {
        if seq == RequestSeq::ANY || seq.number() == self.completed + 1 {
            self.complete(seq, out);
        } else {
            self.buffer(seq.number(), &[]);
        }
    }

    fn buffer(&mut self, seq: u64, bytes: &[u8]) {
        self.buffered.entry(seq).or_default().extend_from_slice(bytes);
        self.buffered_bytes += bytes.len();
    }

    /// Marks the oldest pending request as completed, and flushes the buffered answers that directly follow it. Does
    /// nothing for `RequestSeq::ANY`.
    #[inline]
    fn complete(&mut self, seq: RequestSeq, out: &mut Vec<u8>) {
        if seq == RequestSeq::ANY {
            return;
        }
        self.completed += 1;
        while !self.buffered.is_empty()
            && let Some(bytes) = self.buffered.remove(&(self.completed + 1))
        {
            self.completed += 1;
            self.buffered_bytes -= bytes.len();
            out.extend_from_slice(&bytes);
        }
    }

    fn update_full(&mut self) {
        let shift = u32::from(self.full);
        self.full = self.waiting > MAX_WAITING >> shift || self.buffered_bytes > MAX_BUFFERED_BYTES >> shift;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Body, HeartbeatAnswer, RequestId, ServerId};

    const BARE: &str = "{\"TASK\":\"HEARTBEAT\"}\n";
    const LOAD: &str = "{\"TASK\":\"LOAD\"}\n";
    const ALIVE: &str = "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"ME\"}\n";

    struct SessionHarness {
        session: Session,
        out: Vec<u8>,
    }

    impl SessionHarness {
        fn new() -> SessionHarness {
            SessionHarness { session: Session::accepted(), out: Vec::new() }
        }

        /// Feeds `input`, and returns the seqs of its requests. Heartbeats are answered immediately, as a node would.
        fn feed(&mut self, input: &str) -> Vec<RequestSeq> {
            let mut input = input.as_bytes();
            let mut seqs = Vec::new();
            let me = ServerId::new("ME").unwrap();
            while let Some(decoded) = self.session.poll(&Prepared::new(&me), &mut input, Time::ZERO, &mut self.out) {
                let Decoded::Message(message) = decoded else { panic!("{decoded:?}") };
                let seq = self.session.number_request(&message).unwrap();
                if let Body::Heartbeat(_) = message.body {
                    let body =
                        Body::HeartbeatAnswer(HeartbeatAnswer { server_id: me.clone(), presence: None, details: None });
                    self.session.answer(seq, Some(&Message { id: message.id, body }), &mut self.out);
                } else {
                    seqs.push(seq);
                }
            }
            seqs
        }

        /// Answers a request, and returns the `SEQ` of each line written as a result.
        fn answer(&mut self, request: RequestSeq, seq: Option<u64>) -> String {
            let message = seq.map(|seq| Message::plain(Body::EventsAnswer { seq }));
            self.session.answer(request, message.as_ref(), &mut self.out);
            self.take_output()
        }

        fn take_output(&mut self) -> String {
            let output = String::from_utf8(std::mem::take(&mut self.out)).unwrap();
            output.replace("{\"TASK\":\"EVENTS\",\"RESPONSE\":\"OK\",\"SEQ\":", "").replace("}\n", " ")
        }
    }

    #[test]
    fn answers_keep_the_order_of_their_requests() {
        let mut link = SessionHarness::new();
        let seqs = link.feed(&LOAD.repeat(4));
        assert_eq!(link.answer(seqs[2], Some(2)), "");
        assert_eq!(link.answer(seqs[1], None), "", "a request without an answer has its seq, too");
        assert_eq!(link.answer(seqs[0], Some(0)), "0 2 ");
        assert_eq!(link.answer(seqs[3], Some(3)), "3 ");
        assert!(!link.session.is_waiting());
    }

    #[test]
    fn requests_with_an_id_and_postponed_answers_block_no_others() {
        let mut link = SessionHarness::new();
        let seqs = link.feed(&format!("{LOAD}{{\"TASK\":\"LOAD\",\"ID\":\"x\"}}\n{LOAD}"));
        link.session.postpone(seqs[0], &mut link.out);
        assert_eq!(link.answer(seqs[2], Some(1)), "1 ");
        assert_eq!(link.answer(RequestSeq::ANY, Some(2)), "2 ");
        assert!(link.session.is_waiting());
        assert_eq!((seqs[1], link.answer(seqs[1], Some(3)).as_str()), (RequestSeq::ANY, "3 "));
        assert!(!link.session.is_waiting());
    }

    #[test]
    fn codec_answers_wait_for_their_turn_and_keep_the_form_of_their_request() {
        let asked = format!(
            "{LOAD}{BARE}x\n{{\"TASK\":\"NOPE\",\"ID\":\"7\"}}\n{{\"SERVER_UUID\":\"U\",\"TASK\":\"HEARTBEAT\"}}\n\
             {{\"task\":\"heartbeat\"}}\n{LOAD}{BARE}"
        );
        let mut link = SessionHarness::new();
        let seqs = link.feed(&asked);
        assert_eq!((seqs.len(), link.take_output().as_str()), (2, ""));
        let text = link.answer(seqs[0], Some(1));
        let parts = ["1 ", "ALIVE", "BAD_JSON", "UNKNOWN_TASK", "\"SERVER_UUID\":\"ME\"", "\"server_uuid\":\"ME\""];
        let places: Vec<_> =
            parts.iter().map(|part| text.find(part).unwrap_or_else(|| panic!("{part}: {text}"))).collect();
        assert!(places.is_sorted(), "{text}");
        assert_eq!(link.answer(seqs[1], None), ALIVE.replace("}\n", " "));
        let seqs = link.session.order.unwrap();
        assert_eq!((seqs.buffered_bytes, seqs.last_issued), (0, seqs.completed));
    }

    #[test]
    fn a_connection_is_full_until_half_of_its_requests_are_answered() {
        let mut link = SessionHarness::new();
        let mut seqs = link.feed(&LOAD.repeat(MAX_WAITING as usize));
        assert!(!link.session.is_full());
        seqs.extend(link.feed(LOAD));
        assert!(link.session.is_full());
        let half = seqs.len() / 2;
        seqs.drain(..half).for_each(|seq| drop(link.answer(seq, None)));
        assert!(link.session.is_full());
        link.answer(seqs[0], None);
        assert!(!link.session.is_full());
    }

    #[test]
    fn answers_that_wait_are_limited_in_size() {
        let mut link = SessionHarness::new();
        let first = link.feed(LOAD)[0];
        while !link.session.is_full() {
            assert!(link.session.heap_bytes() < 2 * MAX_BUFFERED_BYTES);
            link.feed(&BARE.repeat(1000));
        }
        assert!(link.answer(first, None).len() > MAX_BUFFERED_BYTES);
        assert!(!link.session.is_full());
    }

    #[test]
    fn an_error_that_ends_the_connection_is_written_at_once() {
        let mut link = SessionHarness::new();
        link.feed(LOAD);
        let mut input = &vec![b'x'; crate::MAX_LINE_BYTES + 2][..];
        let prepared = Prepared::new(&ServerId::new("ME").unwrap());
        let decoded = link.session.poll(&prepared, &mut input, Time::ZERO, &mut link.out);
        assert!(matches!(decoded, Some(Decoded::Close(_))));
        assert!(link.take_output().contains("LINE_TOO_LONG"));
    }

    #[test]
    fn on_a_connection_that_this_node_opened_no_order_is_kept() {
        let mut session = Session::opened(None);
        let id = RequestId::new("1");
        assert_eq!(session.number_request(&Message { id, body: Body::Load }), None);
        assert!(!session.is_waiting());
    }
}
