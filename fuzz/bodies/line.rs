//! Fuzzes a `Session` with arbitrary bytes, splits and timing: it never panics, uses bounded memory, and does not
//! depend on how the input is split.
//!
//! The first byte selects who opened the connection and the peer's dialect, and the second seeds how the remaining
//! bytes are split. A corpus file that begins with `i1` is an accepted connection.

use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, CloseReason, Decoded, Dialect, GroupPresence, HeartbeatAnswer, LoadReport, LoanAnswer, MAX_LINE_BYTES,
    Message, Prepared, Presence, ReleaseAnswer, RequestSeq, Role, ServerId, Session, StatusAck, WorkerAlive,
};

/// Runs one case. Panics if an invariant is violated.
pub(crate) fn run(data: &[u8]) {
    let [kind, seed, stream @ ..] = data else { return };
    let whole = FuzzedLink::new(*kind).feed_all(stream, &mut |rest: &[u8]| rest.len());
    let mut rng = SplitMix(u64::from(*seed));
    let cut = FuzzedLink::new(*kind).feed_all(stream, &mut |rest: &[u8]| 1 + rng.below(rest.len().min(40)));
    assert_eq!(whole, cut, "the cuts made a difference");
    if stream.len() <= 4096 {
        let drip = FuzzedLink::new(*kind).feed_all(stream, &mut |_: &[u8]| 1);
        assert_eq!(whole, drip, "byte by byte made a difference");
    }
    FuzzedLink::new(*kind).feed_slowly(stream, &mut SplitMix(u64::from(*seed)));
}

/// Everything that a session has produced.
#[derive(Debug, PartialEq, Eq)]
struct Transcript {
    messages: Vec<Message>,
    closed: Option<CloseReason>,
    out: Vec<u8>,
    heartbeats: u64,
}

struct FuzzedLink {
    session: Session,
    /// The request sequence numbers of submitted jobs, which are answered last.
    jobs: Vec<RequestSeq>,
    prepared: Prepared,
    me: Presence,
    now: Time,
    is_outbound: bool,
    transcript: Transcript,
}

impl FuzzedLink {
    fn new(kind: u8) -> FuzzedLink {
        let mut session = match kind {
            b'n' => Session::opened(Some(Dialect::Native)),
            b's' => Session::opened(Some(Dialect::Seed)),
            b'2' => Session::opened(Some(Dialect::Gen2025_2)),
            b'o' | b'w' => Session::opened(None),
            _ => Session::accepted(),
        };
        let works = kind == b'w';
        let outbound = b"ns2ow".contains(&kind);
        let server_id = ServerId::new("2f1e0000-0000-4000-8000-000000000001").expect("it is short and printable");
        let me = Presence {
            server_id: server_id.clone(),
            name: "fuzz".to_owned(),
            address: "127.0.0.1:9101".parse().expect("it is an address"),
            role: Role::Master,
            group: "default".to_owned(),
            group_presence: GroupPresence::default(),
            load: LoadReport::default(),
            services: Vec::new(),
        };
        if works {
            let alive = WorkerAlive { worker: server_id.clone(), owner: None, listens: None, native: None };
            session.send(&Message::plain(Body::WorkerAlive(Box::new(alive))), &mut Vec::new());
        }
        let transcript = Transcript { messages: Vec::new(), closed: None, out: Vec::new(), heartbeats: 0 };
        FuzzedLink {
            session,
            jobs: Vec::new(),
            prepared: Prepared::new(&server_id),
            me,
            now: Time::ZERO,
            is_outbound: outbound,
            transcript,
        }
    }

    fn feed_all(mut self, mut stream: &[u8], length: &mut dyn FnMut(&[u8]) -> usize) -> Transcript {
        while !stream.is_empty() {
            let (chunk, rest) = stream.split_at(length(stream));
            self.feed(chunk);
            stream = rest;
        }
        self.end()
    }

    /// Feeds the stream with random delays between chunks, firing the deadlines that expire meanwhile.
    fn feed_slowly(mut self, mut stream: &[u8], rng: &mut SplitMix) {
        let length = stream.len();
        while !stream.is_empty() {
            let (chunk, rest) = stream.split_at(1 + rng.below(stream.len()));
            self.feed(chunk);
            stream = rest;
            let pause = [0, 1, 99, 100, 101, 250, 10_000, 60_000][rng.below(8)];
            let until = self.now + Duration::from_millis(pause);
            while let Some(deadline) = self.session.deadline().filter(|deadline| *deadline <= until) {
                assert!(deadline >= self.now, "a deadline that has passed was not acted upon");
                self.now = deadline;
                while let Some(decoded) = self.session.expire(&self.prepared, self.now, &mut self.transcript.out) {
                    self.act(decoded);
                }
                assert!(self.session.deadline() > Some(self.now) || self.session.deadline().is_none(), "it would spin");
            }
            self.now = until;
        }
        // The worst case is an error of about 200 bytes in answer to a line of two bytes.
        assert!(self.end().out.len() <= 4096 + 256 * length, "a flood of answers");
    }

    fn feed(&mut self, mut chunk: &[u8]) {
        while let Some(decoded) = self.session.poll(&self.prepared, &mut chunk, self.now, &mut self.transcript.out) {
            self.act(decoded);
        }
        assert!(chunk.is_empty(), "bytes were left");
        if self.jobs.is_empty() {
            // A pending registration may be buffered in addition to an incomplete line.
            assert!(self.session.heap_bytes() <= 2 * (MAX_LINE_BYTES + 1) + 1024);
            assert!(self.session.deadline().is_some() || self.session.heap_bytes() == 0, "memory without a deadline");
        }
    }

    fn end(mut self) -> Transcript {
        while let Some(decoded) = self.session.finish(&self.prepared, self.now, &mut self.transcript.out) {
            self.act(decoded);
        }
        if self.transcript.closed.is_none() {
            self.jobs.drain(..).for_each(|seq| self.session.answer(seq, None, &mut self.transcript.out));
            assert_eq!(self.session.heap_bytes(), 0);
        }
        self.transcript.heartbeats += self.session.take_heartbeats();
        self.transcript
    }

    /// Responds as a real node would, so that the order and format of responses are compared too. Submitted jobs are
    /// answered last.
    fn act(&mut self, decoded: Decoded) {
        assert_eq!(self.transcript.closed, None, "something came after the request to close");
        match decoded {
            Decoded::Refused(_) => panic!("the session writes refusals"),
            Decoded::Stray { line, .. } => assert!(line.chars().count() <= 120, "a quote is short"),
            Decoded::Ignored { line, refusal, .. } => {
                assert!(!self.is_outbound && line.chars().count() <= 120, "a quote is short");
                if let Some(refusal) = refusal {
                    self.answer(&refusal, Some(refusal.body.clone()));
                }
            }
            Decoded::Close(reason) => self.transcript.closed = Some(reason),
            Decoded::Message(message) => {
                let me = &self.me.server_id;
                let answer = match &message.body {
                    Body::Heartbeat(heartbeat) => {
                        let presence = heartbeat.presence.is_some().then(|| Box::new(self.me.clone()));
                        Some(Body::HeartbeatAnswer(HeartbeatAnswer { server_id: me.clone(), presence, details: None }))
                    }
                    Body::WorkerAlive(_) => Some(Body::NoTask),
                    Body::WorkerStatus(status) => {
                        let ack = StatusAck { worker: status.worker.clone(), attempt: status.attempt.clone() };
                        Some(Body::StatusAck(Box::new(ack)))
                    }
                    Body::LoanRequest(_) => {
                        let refused = LoanAnswer::Rejected { master: Some(me.clone()), reason: "refused".to_owned() };
                        Some(Body::LoanAnswer(Box::new(refused)))
                    }
                    Body::Register(registration) if !registration.wants_ack => Some(Body::NoTask),
                    Body::Register(_) | Body::Returned(_) | Body::Move(_) => Some(Body::StatusAck(Box::default())),
                    Body::Release(release) => {
                        let master = Some(me.clone());
                        let workers = release.workers.clone();
                        Some(Body::ReleaseAnswer(Box::new(ReleaseAnswer { master, workers, completed: false })))
                    }
                    _ => None,
                };
                if let Body::Submit(_) = &message.body
                    && let Some(seq) = self.session.number_request(&message)
                {
                    self.jobs.push(seq);
                } else {
                    self.answer(&message, answer);
                }
                self.transcript.messages.push(message);
            }
        }
    }

    fn answer(&mut self, asked: &Message, body: Option<Body>) {
        let answer = body.map(|body| Message { id: asked.id.clone(), body });
        match (self.session.number_request(asked), &answer) {
            (Some(seq), answer) => self.session.answer(seq, answer.as_ref(), &mut self.transcript.out),
            (None, Some(answer)) => self.session.send(answer, &mut self.transcript.out),
            (None, None) => {}
        }
    }
}

/// A SplitMix64 generator, seeded by one input byte, that decides where the input is split.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound.max(1) as u64) as usize
    }
}
