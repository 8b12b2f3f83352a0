//! The state machine of one link.

use mutirao_primitives::line::{Framed, Lines, is_blank};

use super::cycle::{self, Form, Meaning};
use super::loans::{self, Held, Known};
use super::opening::{self, Opening};
use super::{CloseReason, Decoded, Dialect, ErrorCounts, Prepared, gen2025_2, gen2026_1, native, seed, spelling};
use crate::cause::{Extra, Facts};
use crate::classroom::version1;
use crate::course::{Envelope, Payload, VERSION};
use crate::decode::{Shape, Undecoded, guess, jobs, read_from, refusal, why_ignored, wrong_answer};
use crate::encode::{encode, query};
use crate::people::Sender;
use crate::third_party::{HeartbeatDetails, PeerLoad};
use crate::time::Time;
use crate::{
    Body, ErrorAnswer, ErrorCode, HEAD_DEADLINE, Heartbeat, HeartbeatAnswer, LINE_DEADLINE, LoanForm, MAX_LINE_BYTES,
    MAX_QUOTE, Message, Piggyback, RequestId, ServerId, quote,
};

/// How many unusable lines in a row are answered. The other side may be a program that complains about every error.
const MAX_UNUSABLE: u8 = 20;

/// The edge of one link: turns received bytes into messages, and messages into bytes to send.
///
/// ```text
///   loop {
///       read bytes; while let Some(decoded) = edge.poll(.., &mut bytes, now, &mut out) { act on it }
///       at edge.deadline(): while let Some(decoded) = edge.expire(.., now, &mut out) { act on it }
///       at the end of the stream: while let Some(decoded) = edge.finish(.., now, &mut out) { act on it }
///   }
/// ```
///
/// Before the next call, act on the message and render its answer into the same `out`. The edge writes some answers
/// itself, so only this keeps answers in the order of their requests.
pub struct Edge {
    lines: Lines,
    /// Bare heartbeats answered since the last [`Edge::take_heartbeats`].
    heartbeats: u32,
    /// Lines ignored since the last [`Edge::take_ignored`].
    ignored: u32,
    /// Errors answered since the last [`Edge::take_errors`]. Boxed, to keep idle connections small.
    errors: Option<Box<ErrorCounts>>,
    phase: Phase,
    /// Whether no line has come yet.
    is_fresh: bool,
    /// Unusable lines since the last message.
    unusable: u8,
    /// Whether the connection may still turn out to be HTTP with an unknown method, because it has shown no message.
    may_be_http: bool,
    /// Whether the last message was of generation 2026/2, so that errors must have its form.
    is_course: bool,
    /// Which side opened the connection, and whether this node speaks on it as a worker.
    side: Side,
    /// The form of the last heartbeat received. Its answer has the same form.
    asked: Shape,
    /// The dialect in which this node opened the link, if it was known.
    ours: Option<Dialect>,
    /// The dialect that the other side has shown to speak.
    spoken: Option<Dialect>,
    /// The form of the worker cycle on this link, once it is known.
    form: Option<Form>,
    /// The form of messages about loans on this link, once it is known.
    loan_form: Option<LoanForm>,
    /// The shape of the last envelope received.
    envelope: Option<Shape>,
    /// The ID that recurs on this link: that of the worker that last reported here, which is kept for reuse. In the
    /// form `Piggyback` it is that of this node, for the answers.
    usual_id: Option<Box<ServerId>>,
    /// A registration that is held back, because an ALIVE may follow it.
    held: Option<Box<Held>>,
    /// Whether a failed attempt comes as [`Body::Explained`] if it has a `CAUSE`, `CANCEL` if it has `BY`, and
    /// `RESULT` if it has `READER`.
    pub(crate) reads_causes: bool,
    pub(crate) probe: Option<Probe>,
}

/// What a node wants to find out on a link to a peer that may be a third-party program.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Answers to heartbeats that have no presence come with [`Extra::Heartbeat`].
    Heartbeats,
    /// The same, for a peer whose generation the operator has named.
    CourseHeartbeats,
    /// The answer to `LOAD` comes as [`Body::PeerLoad`].
    Load,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    /// The other side opened the connection.
    Accepted,
    /// This node opened the connection.
    Opened,
    /// This node opened the connection, and has spoken on it as a worker.
    Works,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The first bytes do not show the protocol yet.
    Opening,
    /// The connection speaks lines. This does not change any more.
    Lines,
    /// The edge has asked to close the connection. It drops all further input.
    Closed,
}

impl Edge {
    /// The edge of an accepted connection. Its first bytes decide which protocol it speaks.
    pub fn inbound() -> Edge {
        Edge::new(Phase::Opening, Side::Accepted, None)
    }

    /// The edge of a connection that this node opened. It speaks lines, and its heartbeats have the form of `dialect`.
    ///
    /// With `None`, the first heartbeat has `SERVER_UUID` and the native fields together, which every generation
    /// understands. The following heartbeats have the form that the answer has shown.
    pub fn outbound(dialect: Option<Dialect>) -> Edge {
        Edge::new(Phase::Lines, Side::Opened, dialect)
    }

    fn new(phase: Phase, side: Side, ours: Option<Dialect>) -> Edge {
        let lines = Lines::new();
        Edge {
            lines,
            heartbeats: 0,
            ignored: 0,
            errors: None,
            phase,
            is_fresh: true,
            unusable: 0,
            may_be_http: false,
            is_course: false,
            side,
            asked: Shape::Native,
            ours,
            spoken: None,
            form: cycle::of_dialect(ours),
            loan_form: None,
            envelope: None,
            usual_id: None,
            held: None,
            reads_causes: false,
            probe: None,
        }
    }

    /// Takes bytes from the front of `input` until a message is complete or `input` is empty. Call it again until it
    /// returns `None`.
    ///
    /// Answers that need no core are appended to `out`. They have at most 100 times the bytes of `input`: the worst
    /// case is an error for each line of one byte. To limit `out`, pass `input` in small parts.
    pub fn poll(&mut self, prepared: &Prepared, input: &mut &[u8], now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        loop {
            if let Some(next) = loans::after(&mut self.held) {
                return Some(next);
            }
            match self.phase {
                Phase::Lines => {}
                Phase::Opening => {
                    if let Some(close) = self.open(input, now, out) {
                        return Some(close);
                    }
                    if self.phase == Phase::Opening {
                        return None;
                    }
                }
                Phase::Closed => {
                    *input = &[];
                    return None;
                }
            }
            // A fast path for bare heartbeats. They are not answered before a registration that is held back.
            if self.lines.is_idle() && self.held.is_none() {
                let count = seed::take_bare(input);
                self.answer_bare(prepared, count, out);
            }
            let before = *input;
            let decoded = match self.lines.next(input, now)? {
                Framed::Unread(line) => match self.take(prepared, &line, false, out) {
                    Ok(decoded) => decoded,
                    Err(NotJson) => {
                        self.lines.reread(line, before, input);
                        continue;
                    }
                },
                Framed::Line(line) => self.take_last(prepared, &line, out),
                Framed::TooLong => Some(self.refuse_length(out)),
                Framed::TooSlow => Some(self.refuse_slowness(out)),
            };
            if let Some(decoded) = self.hand_on(decoded, now) {
                return Some(decoded);
            }
        }
    }

    /// A shortcut for [`Edge::poll`]: takes a whole line about a job from the front of `input`, if it changes nothing
    /// here. The line is passed over once, without a search for its end. `None` takes nothing.
    #[inline(always)]
    pub(crate) fn poll_job(&self, input: &mut &str) -> Option<Message> {
        let is_calm = self.phase == Phase::Lines && self.lines.is_idle() && self.held.is_none();
        if !is_calm || self.unusable > 0 || self.is_outbound() || input.len() > MAX_LINE_BYTES {
            return None;
        }
        let known = self.usual_id.as_deref().filter(|_| self.form == Some(Form::Native));
        jobs::read(input, "\n", |id| known.filter(|known| known.as_str() == id).cloned())
    }

    /// Returns what the caller gets now. A registration is held back until the next message or its deadline.
    #[inline]
    fn hand_on(&mut self, decoded: Option<Decoded>, now: Time) -> Option<Decoded> {
        let decoded = decoded?;
        if self.held.is_none() && !Held::is_due(&decoded) {
            return Some(decoded);
        }
        loans::look_ahead(&mut self.held, decoded, now)
    }

    /// Reads the rest of the input as a line, because the other side sends no more. Call it until it returns `None`.
    pub fn finish(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        if let Some(next) = loans::after(&mut self.held) {
            return Some(next);
        }
        if let Some(rest) = self.lines.finish() {
            let decoded = self.take_last(prepared, &rest, out);
            if let Some(decoded) = self.hand_on(decoded, now) {
                return Some(decoded);
            }
        }
        loans::give_up(&mut self.held)
    }

    /// The time at which to call [`Edge::expire`], unless more input comes first.
    pub fn deadline(&self) -> Option<Time> {
        match self.phase {
            Phase::Opening => (!self.lines.is_idle()).then(|| self.lines.begun() + HEAD_DEADLINE),
            Phase::Lines => {
                let held = self.held.as_ref().map(|held| held.until());
                self.lines.deadline().into_iter().chain(held).min()
            }
            Phase::Closed => None,
        }
    }

    /// Acts on a deadline that has passed, and does nothing before it. Call it until it returns `None`.
    pub fn expire(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        if self.phase == Phase::Opening {
            return Some(self.close(CloseReason::HeadTooSlow));
        }
        if let Some(next) = loans::after(&mut self.held) {
            return Some(next);
        }
        let decoded = match self.lines.expire(now) {
            Some(Framed::Line(line) | Framed::Unread(line)) => self.take_last(prepared, &line, out),
            Some(Framed::TooLong) => Some(self.refuse_length(out)),
            Some(Framed::TooSlow) => Some(self.refuse_slowness(out)),
            None => None,
        };
        if let Some(decoded) = self.hand_on(decoded, now) {
            return Some(decoded);
        }
        match &self.held {
            Some(held) if now >= held.until() => loans::give_up(&mut self.held),
            _ => None,
        }
    }

    /// Appends `message` as a line, in the form that the other side spoke last. Appends nothing once the edge has asked
    /// to close.
    #[inline]
    pub fn render(&mut self, message: &Message, out: &mut Vec<u8>) {
        match &message.body {
            _ if self.phase == Phase::Closed => {}
            // The lines of a job have only one form.
            Body::Job(_) | Body::JobAnswer(_) => encode(message, out),
            Body::StatusAck(ack) if ack.attempt.is_some() && self.form == Some(Form::Native) => encode(message, out),
            _ => self.render_in_form(message, out),
        }
    }

    fn render_in_form(&mut self, message: &Message, out: &mut Vec<u8>) {
        match &message.body {
            Body::Heartbeat(heartbeat) => self.render_heartbeat(heartbeat, message.id.as_ref(), out),
            Body::Query { user } if self.form == Some(Form::Piggyback) => {
                Piggyback::Ack(Some(user.clone())).write(self.usual_id.as_deref(), out)
            }
            Body::QueryWith(params) => {
                let start = out.len();
                self.render_in_form(&Message { id: message.id.clone(), body: query::plain(params) }, out);
                if self.form != Some(Form::Piggyback) {
                    query::add_other_keys(params, start, out);
                }
            }
            Body::NoTask if self.form == Some(Form::Piggyback) => {
                Piggyback::Ack(None).write(self.usual_id.as_deref(), out)
            }
            // A guest's registration does not show in which letter case it reads its tasks.
            Body::Query { .. }
                if self.form.is_none() && self.loan_form == Some(LoanForm::Envelope) && !self.is_outbound() =>
            {
                cycle::render_in_both_cases(&Message::plain(message.body.clone()), out)
            }
            Body::HeartbeatAnswer(answer) => self.render_alive(answer, message, out),
            body => {
                if self.side == Side::Opened && cycle::is_of_worker(body) {
                    self.side = Side::Works;
                }
                let known = Known { shown: self.loan_form, told: self.ours, cycle: self.form };
                let start = out.len();
                let Some(form) = loans::render(message, known, out) else {
                    return cycle::render(message, self.form, out);
                };
                spelling::respell(body, self.envelope, start, out);
                // Until the other side answers, the first message about loans decides the form.
                self.loan_form = self.loan_form.or(Some(form));
            }
        }
    }

    /// How many bare heartbeats the edge has answered since the last call.
    pub fn take_heartbeats(&mut self) -> u64 {
        std::mem::take(&mut self.heartbeats).into()
    }

    /// How many lines have been ignored since the last call, because no answer was due to them.
    ///
    /// These are answers that this node did not ask for, and unknown envelopes. On a link that this node opened, every
    /// invalid line counts, too, unless the other side is known to be native.
    pub fn take_ignored(&mut self) -> u64 {
        std::mem::take(&mut self.ignored).into()
    }

    /// The errors that the edge has answered since the last call. `None` if there were none.
    #[inline]
    pub(crate) fn take_errors(&mut self) -> Option<Box<ErrorCounts>> {
        self.errors.take()
    }

    /// The dialect that the other side speaks, once a heartbeat, an answer or a message about loans has shown it.
    pub fn spoken(&self) -> Option<Dialect> {
        self.spoken
    }

    /// Bytes of memory that the edge holds on the heap.
    ///
    /// None while no line has begun. Otherwise at most twice the longest line, and a little for a registration that is
    /// held back.
    pub fn heap_bytes(&self) -> usize {
        self.lines.heap_bytes() + self.held.as_ref().map_or(0, |_| size_of::<Held>())
    }

    /// The protocol that the connection speaks if `input` comes next, and the bytes of it that came before. `None` if
    /// the protocol was decided earlier.
    #[inline]
    pub(crate) fn opening(&self, input: &[u8]) -> Option<(Opening, &[u8])> {
        (self.phase == Phase::Opening).then(|| {
            let before = self.lines.tail();
            let mut input = input;
            if before.is_empty() {
                Lines::skip_blanks(&mut input);
            }
            (opening::judge(&[before, &input[..input.len().min(opening::DECIDING_BYTES)]].concat()), before)
        })
    }

    /// Looks at the first bytes until they show the protocol or `input` is empty.
    fn open(&mut self, input: &mut &[u8], now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        if self.lines.is_idle() {
            Lines::skip_blanks(input);
        }
        // Keep at most the bytes of one HTTP method. If they are not HTTP, they are the beginning of a line.
        while let [byte, rest @ ..] = *input {
            let first = [self.lines.tail(), &[*byte]].concat();
            match opening::judge(&first) {
                Opening::Open => {
                    self.lines.keep(&[*byte], now);
                    *input = rest;
                }
                Opening::Lines => {
                    self.phase = Phase::Lines;
                    self.may_be_http = first != b"{";
                    return None;
                }
                Opening::Http => {
                    opening::refuse_http(&first, out);
                    return Some(self.close(CloseReason::Http));
                }
                Opening::Tls => {
                    let detail = "this port speaks lines of plain text and no TLS; connect without TLS".to_owned();
                    return Some(self.refuse(ErrorCode::BadJson, detail, CloseReason::Tls, out));
                }
            }
        }
        None
    }

    /// Like [`Edge::take`], for a line that is complete even if it is not JSON.
    fn take_last(&mut self, prepared: &Prepared, line: &[u8], out: &mut Vec<u8>) -> Option<Decoded> {
        self.take(prepared, line, true, out).unwrap_or_default()
    }

    /// Reads a line, and answers it if no core is needed. Returns what to hand on.
    ///
    /// Unless `is_last`, a line that is not JSON returns an error and changes nothing, so that the caller can split the
    /// input in another way.
    fn take(
        &mut self,
        prepared: &Prepared,
        line: &[u8],
        is_last: bool,
        out: &mut Vec<u8>,
    ) -> Result<Option<Decoded>, NotJson> {
        let end = line.iter().rposition(|byte| !is_blank(*byte)).map_or(0, |last| last + 1);
        let line = &line[..end];
        if seed::is_bare(line) && self.held.is_none() {
            self.answer_bare(prepared, 1, out);
            return Ok(None);
        }
        if self.probe == Some(Probe::Load)
            && let Some(load) = PeerLoad::read_line(line)
        {
            return Ok(Some(Decoded::Message(Message::plain(Body::PeerLoad(Box::new(load))))));
        }
        let read = read_from(line, self.usual_id.as_deref());
        if let Err(Undecoded::Refused(answer)) = &read
            && is_no_json(answer)
        {
            if !is_last {
                return Err(NotJson);
            }
            if self.may_be_http && opening::names_http(line) {
                // Otherwise the lines in the body of this request would be run.
                opening::refuse_http(line, out);
                return Ok(Some(self.close(CloseReason::Http)));
            }
        }
        let is_first = std::mem::take(&mut self.is_fresh);
        if let Some(why) = self.reason_for_silence(line, &read) {
            if self.is_outbound() {
                return Ok(Some(self.stray(line)));
            }
            self.ignored = self.ignored.saturating_add(1);
            return Ok(Some(Decoded::Ignored { why, line: quoted(line), refusal: None }));
        }
        let refused = match read {
            Ok((mut message, shape)) => match self.meaning(&message.body) {
                Meaning::Message => {
                    self.may_be_http = false;
                    self.is_course = matches!(message.body, Body::Course(_));
                    self.note(&message, shape);
                    if let (Body::Piggyback(_), None) = (&message.body, &self.usual_id) {
                        self.usual_id = prepared.server_id().map(Box::new);
                    }
                    loans::name_form(&mut message.body, shape);
                    if matches!(self.probe, Some(Probe::Heartbeats | Probe::CourseHeartbeats))
                        && matches!(message.body, Body::HeartbeatAnswer(HeartbeatAnswer { presence: None, .. }))
                        && let Some(mut details) = HeartbeatDetails::in_line(line)
                    {
                        details.is_course |= self.probe == Some(Probe::CourseHeartbeats);
                        message.body = message.body.with(Extra::Heartbeat(details));
                    }
                    if self.reads_causes
                        && matches!(&message.body, Body::WorkerStatus(status) if !status.ok && status.attempt.is_some())
                        && let Some(facts) = str::from_utf8(line).ok().and_then(Facts::in_line)
                    {
                        message.body = message.body.because(facts);
                    }
                    if self.reads_causes
                        && matches!(message.body, Body::Cancel(_))
                        && let Some(sender) = str::from_utf8(line).ok().and_then(Sender::in_line)
                    {
                        message.body = message.body.with(Extra::Sender(sender));
                    }
                    if self.reads_causes
                        && matches!(message.body, Body::Result(_))
                        && let Some(bookmark) = str::from_utf8(line).ok().and_then(crate::reader::Bookmark::in_line)
                    {
                        message.body = message.body.with(Extra::Bookmark(bookmark));
                    }
                    return Ok(Some(Decoded::Message(message)));
                }
                Meaning::Stray => None,
                Meaning::Order(task) => Some(Box::new(refuse_order(task, message.id))),
            },
            Err(_) if !self.is_outbound() && self.is_broken_envelope(line) => {
                return Ok(Some(Decoded::Message(Envelope::decode(line).into())));
            }
            Err(_) if !self.is_outbound() && self.form == Some(Form::Version1) => {
                return Ok(Some(Decoded::Message(version1::Line::message(str::from_utf8(line).unwrap_or_default()))));
            }
            Err(Undecoded::Refused(answer)) => Some(answer),
            Err(Undecoded::Ignored) if !self.is_outbound() => {
                self.ignored = self.ignored.saturating_add(1);
                let refusal = refusal(line).map(|(message, shape)| {
                    self.note(&message, shape);
                    Box::new(message)
                });
                // A program would take the error for the answer to its next line.
                let is_program = self.spoken.is_some() || self.form.is_some() || self.loan_form.is_some();
                if !is_program && let Some(answer) = guess::error_for_ignored(line, is_first) {
                    self.count_error(&answer);
                    write_error(&answer, line, out);
                }
                return Ok(Some(Decoded::Ignored { why: why_ignored(line), line: quoted(line), refusal }));
            }
            Err(Undecoded::Ignored) => None,
        };
        Ok(match refused {
            // On a link that this node opened, an invalid line is a failed answer. A foreign peer might answer an error
            // in turn, and so on for ever. A native peer never does.
            Some(_) if self.is_outbound() && self.spoken != Some(Dialect::Native) => Some(self.stray(line)),
            None if self.is_outbound() => Some(self.stray(line)),
            Some(answer) => {
                self.count_error(&answer);
                if self.held.is_some() {
                    return Ok(Some(Decoded::Refused(answer)));
                }
                write_error(&answer, line, out);
                None
            }
            None => {
                self.ignored = self.ignored.saturating_add(1);
                None
            }
        })
    }

    /// Counts the unusable lines in a row, and says why this line must get no answer: the sender might answer that in
    /// turn, and so on for ever.
    fn reason_for_silence(&mut self, line: &[u8], read: &Result<(Message, Shape), Undecoded>) -> Option<&'static str> {
        let is_unusable = match read {
            Ok((_, Shape::Native)) => false,
            Ok((message, _)) => match &message.body {
                Body::Course(envelope) => matches!(envelope.payload, Payload::Unreadable { .. }),
                Body::Version1(line) => line.read().1.is_err(),
                // Some programs repeat the task in their errors.
                Body::Heartbeat(_) | Body::Load | Body::WhereTo { .. } | Body::ElectQuestion | Body::KeepAlive => {
                    guess::is_error(line)
                }
                _ => false,
            },
            // Native programs never answer an error.
            Err(_) if self.spoken == Some(Dialect::Native) || self.form == Some(Form::Native) => false,
            Err(_) if guess::is_error(line) => return Some("it is an error, and errors get no answer"),
            // A client may send many invalid requests at once, and waits for the error to each.
            Err(Undecoded::Refused(answer)) => {
                answer.id.is_none() && !matches!(&answer.body, Body::Error(error) if guess::is_task(&error.task))
            }
            Err(Undecoded::Ignored) => refusal(line).is_none(),
        };
        self.unusable = if is_unusable { self.unusable.saturating_add(1) } else { 0 };
        (self.unusable > MAX_UNUSABLE).then_some("too many unusable lines have come in a row")
    }

    fn count_error(&mut self, answer: &Message) {
        if let Body::Error(error) = &answer.body {
            self.errors.get_or_insert_default().add(&error.code, 1);
        }
    }

    /// Whether an invalid line seems to be of generation 2026/2.
    fn is_broken_envelope(&self, line: &[u8]) -> bool {
        let has = |text: &str| memchr::memmem::find(line, text.as_bytes()).is_some();
        (self.is_course || has(VERSION)) && !has("TASK")
    }

    /// Whether this node opened the connection.
    pub(crate) fn is_outbound(&self) -> bool {
        self.side != Side::Accepted
    }

    fn meaning(&self, body: &Body) -> Meaning {
        // The other side may acknowledge a message about loans with the same `ACK` as a STATUS.
        let said = matches!(body, Body::StatusAck(_)) && self.is_outbound() && self.loan_form.is_some();
        if said { Meaning::Message } else { cycle::meaning(body, self.is_outbound(), self.side == Side::Works) }
    }

    fn stray(&mut self, line: &[u8]) -> Decoded {
        self.ignored = self.ignored.saturating_add(1);
        if let Some(reason) = opening::of_server(line) {
            return self.close(reason);
        }
        Decoded::Stray { line: quoted(line), wrong: wrong_answer(line) }
    }

    /// Remembers which forms a message shows that the other side speaks.
    fn note(&mut self, message: &Message, shape: Shape) {
        match &message.body {
            Body::Heartbeat(_) => self.asked = shape,
            // A slow native peer also answers the plain heartbeat that has followed the first one.
            Body::HeartbeatAnswer(_) if self.probe.is_some() && self.spoken == Some(Dialect::Native) => return,
            Body::HeartbeatAnswer(_) => {}
            // Native masters acknowledge a registration in the same words, and need the native fields of the ALIVE.
            Body::StatusAck(_) if self.is_outbound() && self.loan_form.is_some() && self.form.is_none() => {}
            body => {
                self.form = cycle::shown(self.form, body, shape);
                self.loan_form = LoanForm::of(shape).or(self.loan_form);
                self.envelope =
                    matches!(shape, Shape::Envelope | Shape::UpperPayload).then_some(shape).or(self.envelope);
                // 2025/2 and 2026/1 have the same heartbeats. Only the messages about loans show that it is 2025/2.
                if matches!(shape, Shape::Older | Shape::Draft | Shape::LowerOlder | Shape::LowerDraft)
                    && self.spoken != Some(Dialect::Native)
                {
                    self.spoken = Some(Dialect::Gen2025_2);
                }
                if let Body::WorkerWelcome(_) = body {
                    self.spoken = Some(Dialect::Native);
                }
                if let Body::WorkerStatus(status) = body
                    && status.attempt.is_some()
                    && status.worker.as_ref() != self.usual_id.as_deref()
                {
                    self.usual_id = status.worker.clone().map(Box::new);
                }
                return;
            }
        }
        let older = [self.spoken, self.ours].contains(&Some(Dialect::Gen2025_2));
        self.spoken = match shape {
            Shape::Native => Some(Dialect::Native),
            Shape::Uuid if older => Some(Dialect::Gen2025_2),
            Shape::Uuid => Some(Dialect::Gen2026_1),
            Shape::Id => Some(Dialect::Seed),
            _ => self.spoken,
        };
    }

    fn answer_bare(&mut self, prepared: &Prepared, count: usize, out: &mut Vec<u8>) {
        if count > 0 {
            self.is_fresh = false;
            self.unusable = 0;
        }
        seed::repeat(&prepared.bare_heartbeat, count, out);
        self.heartbeats = self.heartbeats.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
    }

    fn render_heartbeat(&self, heartbeat: &Heartbeat, id: Option<&RequestId>, out: &mut Vec<u8>) {
        let speaker = heartbeat.presence.as_ref().map(|presence| &presence.server_id).or(heartbeat.sender.as_ref());
        match (self.ours.or(self.spoken), &heartbeat.presence, speaker) {
            // Foreign programs do not know `ID`, and some compare whole lines, so leave it out.
            (Some(Dialect::Seed), _, _) => seed::heartbeat(out),
            (Some(Dialect::Gen2025_2 | Dialect::Gen2026_1), ..) if heartbeat.names_only_worker() => {
                gen2025_2::worker_heartbeat(heartbeat, out)
            }
            (Some(Dialect::Gen2025_2), _, Some(speaker)) => gen2025_2::heartbeat(speaker, heartbeat, out),
            (Some(Dialect::Gen2026_1), _, Some(speaker)) => gen2026_1::heartbeat(speaker, heartbeat, out),
            (Some(Dialect::Native), Some(presence), _) => native::heartbeat(presence, id, out),
            (None, Some(presence), _) => native::first_heartbeat(heartbeat, presence, id, out),
            _ => native::plain_heartbeat(heartbeat, id, out),
        }
    }

    fn render_alive(&mut self, answer: &HeartbeatAnswer, message: &Message, out: &mut Vec<u8>) {
        let id = message.id.as_ref();
        match self.asked {
            Shape::Plain | Shape::Id | Shape::Upper => seed::alive(&answer.server_id, id, out),
            Shape::Uuid => gen2025_2::alive(&answer.server_id, id, out),
            Shape::Lower => gen2026_1::lower_alive(&answer.server_id, id, out),
            Shape::Native => encode(message, out),
            // Heartbeats never have these forms.
            Shape::Envelope | Shape::UpperEnvelope | Shape::UpperPayload => encode(message, out),
            Shape::Older | Shape::Draft | Shape::LowerOlder | Shape::LowerDraft => encode(message, out),
        }
    }

    fn refuse_length(&mut self, out: &mut Vec<u8>) -> Decoded {
        let detail = format!("the line is longer than {MAX_LINE_BYTES} bytes; the connection is closed");
        self.refuse(ErrorCode::LineTooLong, detail, CloseReason::LineTooLong, out)
    }

    fn refuse_slowness(&mut self, out: &mut Vec<u8>) -> Decoded {
        let seconds = LINE_DEADLINE.as_secs();
        let detail = format!("the line was not ended within {seconds} s of its first byte; the connection is closed");
        self.refuse(ErrorCode::LineTooSlow, detail, CloseReason::LineTooSlow, out)
    }

    fn refuse(&mut self, code: ErrorCode, detail: String, reason: CloseReason, out: &mut Vec<u8>) -> Decoded {
        self.errors.get_or_insert_default().add(&code, 1);
        if self.form == Some(Form::Version1) {
            let code = if code == ErrorCode::LineTooLong { "frame_too_large" } else { "invalid_json" };
            encode(&version1::last_error(code, &detail), out);
        } else if !self.is_course {
            encode(&Message::plain(Body::Error(Box::new(ErrorAnswer::new("", code, detail)))), out);
        }
        self.close(reason)
    }

    fn close(&mut self, reason: CloseReason) -> Decoded {
        self.phase = Phase::Closed;
        self.lines = Lines::new();
        self.held = None;
        Decoded::Close(reason)
    }
}

/// The line is not JSON.
struct NotJson;

fn is_no_json(answer: &Message) -> bool {
    matches!(&answer.body, Body::Error(error) if error.code == ErrorCode::BadJson)
}

/// Appends the error for `line`. Its `EXAMPLE` is an object, because nobody could copy it from a string with escapes.
fn write_error(answer: &Message, line: &[u8], out: &mut Vec<u8>) {
    encode(answer, out);
    if let Body::Error(error) = &answer.body
        && let Some(example) = guess::example(line, error)
    {
        out.truncate(out.len() - "}\n".len());
        out.extend_from_slice(format!(",\"EXAMPLE\":{example}}}\n").as_bytes());
    }
}

/// The beginning of a line, to show to people.
fn quoted(line: &[u8]) -> String {
    quote(&String::from_utf8_lossy(line), MAX_QUOTE)
}

/// The error for an order that does not come from this node's master.
fn refuse_order(task: &str, id: Option<RequestId>) -> Message {
    let detail = format!("`{task}` is what a master says to its worker, on the link that the worker opened");
    Message { id, body: Body::Error(Box::new(ErrorAnswer::new(task, ErrorCode::NotNative, detail))) }
}

#[cfg(test)]
mod tests;
