//! The codec of one link, called its *edge*: decodes and encodes lines in the peer's dialect.
//!
//! A *form* is the encoding that the peer uses for one family of messages: heartbeats, loans, or the *worker cycle*
//! (asking for work and reporting results). A *shape* is the encoding seen in one line. A *bare* heartbeat has only
//! `TASK`. A *registration* is a borrowed worker's `register_temporary_worker`.

use mutirao_primitives::line::{Framed, LineFramer, is_blank};

use super::cycle::{self, CycleForm, Disposition};
use super::loans::{self, HeldRegistration, KnownForms};
use super::sniff::{self, SniffedProtocol};
use super::{CloseReason, Decoded, Dialect, ErrorCounts, Prepared, gen2025_2, gen2026_1, key_case, native, seed};
use crate::classroom::version1;
use crate::course::{Envelope, Payload, VERSION};
use crate::decode::{LineShape, Undecoded, fast_path, guess, read_from, refusal, why_ignored, wrong_answer};
use crate::encode::{encode, query};
use crate::third_party::{HeartbeatDetails, PeerLoad};
use crate::time::Time;
use crate::{
    Body, ErrorAnswer, ErrorCode, HEAD_DEADLINE, Heartbeat, HeartbeatAnswer, LINE_DEADLINE, LoanForm, MAX_LINE_BYTES,
    MAX_QUOTE, Message, Piggyback, RequestId, ServerId, quote,
};

/// The maximum number of consecutive unusable lines that get an answer. The limit ends an endless exchange with a
/// program that replies to every error with another.
const MAX_UNUSABLE: u8 = 20;

/// The codec of one link: converts received bytes to messages, and messages to bytes in the peer's dialect.
///
/// ```text
///   loop {
///       read bytes; while let Some(decoded) = edge.poll(.., &mut bytes, now, &mut out) { handle it }
///       at edge.deadline(): while let Some(decoded) = edge.expire(.., now, &mut out) { handle it }
///       at the end of the stream: while let Some(decoded) = edge.finish(.., now, &mut out) { handle it }
///   }
/// ```
///
/// Before the next call, act on the message and render its answer into the same `out`. The codec writes some answers to
/// `out` itself, so answering any later would put the answers out of request order.
pub struct Edge {
    lines: LineFramer,
    /// Bare heartbeats answered since the last [`Edge::take_heartbeats`].
    heartbeats: u32,
    /// Lines ignored since the last [`Edge::take_ignored`].
    ignored: u32,
    /// The error answers sent since the last [`Edge::take_errors`]. Boxed, to keep idle connections small.
    errors: Option<Box<ErrorCounts>>,
    phase: EdgePhase,
    /// Whether no line has been received yet.
    is_fresh: bool,
    /// The number of consecutive unusable lines.
    unusable: u8,
    /// Whether the connection may still turn out to be HTTP with an unknown method, because no valid message has
    /// arrived.
    may_be_http: bool,
    /// Whether the last message was of generation 2026/2, in which case errors must use that format.
    is_course: bool,
    /// Which side opened the connection, and whether this node acts as a worker on it.
    side: LinkSide,
    /// The form of the last heartbeat received. Its answer has the same form.
    heartbeat_shape: LineShape,
    /// The dialect in which this node opened the link, if it was known.
    opened_as: Option<Dialect>,
    /// The dialect that the peer has been seen to use.
    peer_dialect: Option<Dialect>,
    /// The form of the worker cycle on this link, once it is known.
    form: Option<CycleForm>,
    /// The form of loan messages on this link, once it is known.
    loan_form: Option<LoanForm>,
    /// The key case of the last 2026/1 loan message received: `Loan(Envelope)` or `UpperPayload`. `None` until there is
    /// one.
    envelope: Option<LineShape>,
    /// The ID of the worker that last reported on this link, kept to avoid allocating it for each line. In the
    /// `Piggyback` form, this instead holds this node's own ID, which the answers include.
    cached_id: Option<Box<ServerId>>,
    /// A borrowed worker's `register_temporary_worker`, held back so that it can be merged with an ALIVE that may
    /// follow.
    held: Option<Box<HeldRegistration>>,
    pub(crate) probe: Option<PeerProbe>,
}

/// Selects the extra information to decode on a link to a peer that may be a third-party program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerProbe {
    /// Heartbeat answers without the native presence fields get [`HeartbeatAnswer::details`].
    Heartbeats,
    /// Like `Heartbeats`, for a peer whose course generation the operator has configured.
    CourseHeartbeats,
    /// The answer to `LOAD` is decoded as [`Body::PeerLoad`].
    Load,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkSide {
    /// The other side opened the connection.
    Accepted,
    /// This node opened the connection.
    Opened,
    /// This node opened the connection, and has acted as a worker on it.
    OpenedAsWorker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EdgePhase {
    /// Too few bytes have arrived to detect the protocol.
    Sniffing,
    /// The connection uses the line protocol. This decision is final.
    Lines,
    /// The codec has asked to close the connection. It drops all further input.
    Closed,
}

impl Edge {
    /// The codec for an accepted connection. Its first bytes decide which protocol it speaks.
    pub fn inbound() -> Edge {
        Edge::new(EdgePhase::Sniffing, LinkSide::Accepted, None)
    }

    /// The codec for a connection that this node opened. It speaks lines, and its heartbeats have the form of
    /// `dialect`.
    ///
    /// With `None`, the first heartbeat combines `SERVER_UUID` with the native fields, which every generation
    /// understands. Later heartbeats use the dialect detected from the answer.
    pub fn outbound(dialect: Option<Dialect>) -> Edge {
        Edge::new(EdgePhase::Lines, LinkSide::Opened, dialect)
    }

    fn new(phase: EdgePhase, side: LinkSide, opened_as: Option<Dialect>) -> Edge {
        let lines = LineFramer::new();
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
            heartbeat_shape: LineShape::Native,
            opened_as,
            peer_dialect: None,
            form: cycle::form_for_dialect(opened_as),
            loan_form: None,
            envelope: None,
            cached_id: None,
            held: None,
            probe: None,
        }
    }

    /// Consumes `input` until a message is complete or the input is exhausted. Call it repeatedly until it returns
    /// `None`.
    ///
    /// Answers that do not need the core are appended to `out`. The error for a one-character line is nearly 100 times
    /// as long as that line, so pass `input` in small chunks to limit the growth of `out`.
    pub fn poll(&mut self, prepared: &Prepared, input: &mut &[u8], now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        loop {
            if let Some(next) = loans::take_deferred(&mut self.held) {
                return Some(next);
            }
            match self.phase {
                EdgePhase::Lines => {}
                EdgePhase::Sniffing => {
                    if let Some(close) = self.detect_protocol(input, now, out) {
                        return Some(close);
                    }
                    if self.phase == EdgePhase::Sniffing {
                        return None;
                    }
                }
                EdgePhase::Closed => {
                    *input = &[];
                    return None;
                }
            }
            // Fast path for heartbeats that have only `TASK`. It is skipped while a borrowed worker's registration is
            // held back, because that must be answered first.
            if self.lines.is_idle() && self.held.is_none() {
                let count = seed::take_bare(input);
                self.answer_bare(prepared, count, out);
            }
            let before = *input;
            let decoded = match self.lines.next(input, now)? {
                Framed::Unscanned(line) => match self.decode_line(prepared, &line, false, out) {
                    Ok(decoded) => decoded,
                    Err(NotJson) => {
                        self.lines.rescan(line, before, input);
                        continue;
                    }
                },
                Framed::Line(line) => self.decode_final_line(prepared, &line, out),
                Framed::TooLong => Some(self.refuse_too_long(out)),
                Framed::TooSlow => Some(self.refuse_too_slow(out)),
            };
            if let Some(decoded) = self.deliver(decoded, now) {
                return Some(decoded);
            }
        }
    }

    /// A fast path for [`Edge::poll`]: takes a complete SUBMIT, CALL or STATUS line from the front of `input`, if doing
    /// so changes no codec state. It reads the line in one pass, without first searching for its end. Consumes nothing
    /// if it returns `None`.
    #[inline(always)]
    pub(crate) fn poll_job(&self, input: &mut &str) -> Option<Message> {
        let is_idle = self.phase == EdgePhase::Lines && self.lines.is_idle() && self.held.is_none();
        if !is_idle || self.unusable > 0 || self.is_outbound() || input.len() > MAX_LINE_BYTES {
            return None;
        }
        let known = self.cached_id.as_deref().filter(|_| self.form == Some(CycleForm::Native));
        fast_path::read(input, "\n", |id| known.filter(|known| known.as_str() == id).cloned())
    }

    /// Returns what to pass to the caller now, usually `decoded` itself. A borrowed worker's registration is held back
    /// until the next message or its deadline, in case an ALIVE follows.
    #[inline]
    fn deliver(&mut self, decoded: Option<Decoded>, now: Time) -> Option<Decoded> {
        let decoded = decoded?;
        if self.held.is_none() && !HeldRegistration::is_registration(&decoded) {
            return Some(decoded);
        }
        loans::look_ahead(&mut self.held, decoded, now)
    }

    /// Handles the end of the stream, treating any buffered bytes as a line. Call it until it returns `None`.
    pub fn finish(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        if let Some(next) = loans::take_deferred(&mut self.held) {
            return Some(next);
        }
        if let Some(rest) = self.lines.finish() {
            let decoded = self.decode_final_line(prepared, &rest, out);
            if let Some(decoded) = self.deliver(decoded, now) {
                return Some(decoded);
            }
        }
        loans::take_registration(&mut self.held)
    }

    /// The time at which to call [`Edge::expire`], unless more input comes first.
    pub fn deadline(&self) -> Option<Time> {
        match self.phase {
            EdgePhase::Sniffing => (!self.lines.is_idle()).then(|| self.lines.started_at() + HEAD_DEADLINE),
            EdgePhase::Lines => {
                let held = self.held.as_ref().map(|held| held.until());
                self.lines.deadline().into_iter().chain(held).min()
            }
            EdgePhase::Closed => None,
        }
    }

    /// Handles an expired deadline; does nothing if called early. Call it until it returns `None`.
    pub fn expire(&mut self, prepared: &Prepared, now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        if self.phase == EdgePhase::Sniffing {
            return Some(self.close(CloseReason::HeadTooSlow));
        }
        if let Some(next) = loans::take_deferred(&mut self.held) {
            return Some(next);
        }
        let decoded = match self.lines.expire(now) {
            Some(Framed::Line(line) | Framed::Unscanned(line)) => self.decode_final_line(prepared, &line, out),
            Some(Framed::TooLong) => Some(self.refuse_too_long(out)),
            Some(Framed::TooSlow) => Some(self.refuse_too_slow(out)),
            None => None,
        };
        if let Some(decoded) = self.deliver(decoded, now) {
            return Some(decoded);
        }
        match &self.held {
            Some(held) if now >= held.until() => loans::take_registration(&mut self.held),
            _ => None,
        }
    }

    /// Appends `message` as a line, in the form that the other side spoke last. Appends nothing once the codec has
    /// asked to close.
    #[inline]
    pub fn render(&mut self, message: &Message, out: &mut Vec<u8>) {
        match &message.body {
            _ if self.phase == EdgePhase::Closed => {}
            // Job messages are the same in every dialect.
            Body::Job(_) | Body::JobAnswer(_) => encode(message, out),
            Body::StatusAck(ack) if ack.attempt.is_some() && self.form == Some(CycleForm::Native) => {
                encode(message, out)
            }
            _ => self.render_in_form(message, out),
        }
    }

    fn render_in_form(&mut self, message: &Message, out: &mut Vec<u8>) {
        match &message.body {
            Body::Heartbeat(heartbeat) => self.render_heartbeat(heartbeat, message.id.as_ref(), out),
            Body::Query { user } if self.form == Some(CycleForm::Piggyback) => {
                Piggyback::Ack(Some(user.clone())).write(self.cached_id.as_deref(), out)
            }
            Body::QueryWith(params) => {
                let start = out.len();
                self.render_in_form(&Message { id: message.id.clone(), body: query::plain(params) }, out);
                if self.form != Some(CycleForm::Piggyback) {
                    query::add_other_keys(params, start, out);
                }
            }
            Body::NoTask if self.form == Some(CycleForm::Piggyback) => {
                Piggyback::Ack(None).write(self.cached_id.as_deref(), out)
            }
            // This borrowed worker has only registered, which does not show the letter case that it expects in a QUERY.
            // Write the keys in both cases.
            Body::Query { .. }
                if self.form.is_none() && self.loan_form == Some(LoanForm::Envelope) && !self.is_outbound() =>
            {
                cycle::render_in_both_cases(&Message::plain(message.body.clone()), out)
            }
            Body::HeartbeatAnswer(answer) => self.render_heartbeat_answer(answer, message, out),
            body => {
                if self.side == LinkSide::Opened && cycle::is_worker_message(body) {
                    self.side = LinkSide::OpenedAsWorker;
                }
                let known = KnownForms { observed: self.loan_form, opened_as: self.opened_as, cycle: self.form };
                let start = out.len();
                let Some(form) = loans::render(message, known, out) else {
                    return cycle::render(message, self.form, out);
                };
                key_case::adapt_payload_keys(body, self.envelope, start, out);
                // Until the peer answers, keep using the form of the first loan message sent.
                self.loan_form = self.loan_form.or(Some(form));
            }
        }
    }

    /// How many bare heartbeats the codec has answered since the last call.
    pub fn take_heartbeats(&mut self) -> u64 {
        std::mem::take(&mut self.heartbeats).into()
    }

    /// The number of lines ignored without an answer since the last call.
    ///
    /// The count covers unrequested answers and unknown envelopes. On an outbound link it also covers every invalid
    /// line, unless the peer is known to be native.
    pub fn take_ignored(&mut self) -> u64 {
        std::mem::take(&mut self.ignored).into()
    }

    /// The errors that the codec has answered since the last call. `None` if there were none.
    #[inline]
    pub(crate) fn take_errors(&mut self) -> Option<Box<ErrorCounts>> {
        self.errors.take()
    }

    /// The peer's dialect, once it has been detected from a heartbeat, an answer or a loan message.
    pub fn spoken(&self) -> Option<Dialect> {
        self.peer_dialect
    }

    /// Bytes of memory that the codec holds on the heap.
    ///
    /// Zero between lines. Otherwise at most twice the maximum line length, plus a little for a held registration.
    pub fn heap_bytes(&self) -> usize {
        self.lines.heap_bytes() + self.held.as_ref().map_or(0, |_| size_of::<HeldRegistration>())
    }

    /// Detects the connection's protocol, assuming that `input` comes next, and also returns the bytes buffered so far.
    /// `None` if the protocol was decided earlier.
    #[inline]
    pub(crate) fn sniff(&self, input: &[u8]) -> Option<(SniffedProtocol, &[u8])> {
        (self.phase == EdgePhase::Sniffing).then(|| {
            let before = self.lines.tail();
            let mut input = input;
            if before.is_empty() {
                LineFramer::skip_blanks(&mut input);
            }
            (sniff::detect_protocol(&[before, &input[..input.len().min(sniff::MAX_SNIFF_BYTES)]].concat()), before)
        })
    }

    /// Consumes the first bytes until the protocol is known or `input` is exhausted.
    fn detect_protocol(&mut self, input: &mut &[u8], now: Time, out: &mut Vec<u8>) -> Option<Decoded> {
        if self.lines.is_idle() {
            LineFramer::skip_blanks(input);
        }
        // Keep at most the bytes of one HTTP method. If they are not HTTP, they are the beginning of a line.
        while let [byte, rest @ ..] = *input {
            let first = [self.lines.tail(), &[*byte]].concat();
            match sniff::detect_protocol(&first) {
                SniffedProtocol::Undecided => {
                    self.lines.append(&[*byte], now);
                    *input = rest;
                }
                SniffedProtocol::Lines => {
                    self.phase = EdgePhase::Lines;
                    self.may_be_http = first != b"{";
                    return None;
                }
                SniffedProtocol::Http => {
                    sniff::refuse_http(&first, out);
                    return Some(self.close(CloseReason::Http));
                }
                SniffedProtocol::Tls => {
                    let detail = "this port uses plain text; connect without TLS".to_owned();
                    return Some(self.refuse(ErrorCode::BadJson, detail, CloseReason::Tls, out));
                }
            }
        }
        None
    }

    /// Like [`Edge::decode_line`], but treats invalid JSON as an invalid line, instead of returning it for the caller
    /// to rescan.
    fn decode_final_line(&mut self, prepared: &Prepared, line: &[u8], out: &mut Vec<u8>) -> Option<Decoded> {
        self.decode_line(prepared, line, true, out).unwrap_or_default()
    }

    fn heartbeat_details(&self, answer: &HeartbeatAnswer, line: &[u8]) -> Option<HeartbeatDetails> {
        if answer.presence.is_some() {
            return HeartbeatDetails::from_native_form(line);
        }
        let mut details = HeartbeatDetails::from_line(line)?;
        details.is_course |= self.probe == Some(PeerProbe::CourseHeartbeats);
        Some(details)
    }

    /// Decodes a line, and answers it directly if the core is not needed. Returns the result for the caller, if any.
    ///
    /// Unless `is_last` is set, a line that is not JSON returns an error without changing any state, so that the caller
    /// can rescan it.
    fn decode_line(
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
        if self.probe == Some(PeerProbe::Load)
            && let Some(load) = PeerLoad::read_line(line)
        {
            return Ok(Some(Decoded::Message(Message::plain(Body::PeerLoad(Box::new(load))))));
        }
        let read = read_from(line, self.cached_id.as_deref());
        if let Err(Undecoded::Refused(answer)) = &read
            && is_bad_json(answer)
        {
            if !is_last {
                return Err(NotJson);
            }
            if self.may_be_http && sniff::has_http_version(line) {
                // Close the connection, or lines in the HTTP body would be executed as requests.
                sniff::refuse_http(line, out);
                return Ok(Some(self.close(CloseReason::Http)));
            }
        }
        let is_first = std::mem::take(&mut self.is_fresh);
        if let Some(why) = self.suppression_reason(line, &read) {
            if self.is_outbound() {
                return Ok(Some(self.stray(line)));
            }
            self.ignored = self.ignored.saturating_add(1);
            return Ok(Some(Decoded::Ignored { why, line: quoted(line), refusal: None }));
        }
        let refused = match read {
            Ok((mut message, shape)) => match self.disposition(&message.body) {
                Disposition::Deliver => {
                    self.may_be_http = false;
                    self.is_course = matches!(message.body, Body::Course(_));
                    self.learn_dialect(&message, shape);
                    if let (Body::Piggyback(_), None) = (&message.body, &self.cached_id) {
                        self.cached_id = prepared.server_id().map(Box::new);
                    }
                    loans::record_request_form(&mut message.body, shape);
                    if let Body::HeartbeatAnswer(answer) = &mut message.body
                        && matches!(self.probe, Some(PeerProbe::Heartbeats | PeerProbe::CourseHeartbeats))
                    {
                        answer.details = self.heartbeat_details(answer, line).map(Box::new);
                    }
                    return Ok(Some(Decoded::Message(message)));
                }
                Disposition::Stray => None,
                Disposition::RefuseCommand(task) => Some(Box::new(refuse_command(task, message.id))),
            },
            Err(_) if !self.is_outbound() && self.is_broken_envelope(line) => {
                return Ok(Some(Decoded::Message(Envelope::decode(line).into())));
            }
            Err(_) if !self.is_outbound() && self.form == Some(CycleForm::Version1) => {
                return Ok(Some(Decoded::Message(version1::Line::message(str::from_utf8(line).unwrap_or_default()))));
            }
            Err(Undecoded::Refused(answer)) => Some(answer),
            Err(Undecoded::Ignored) if !self.is_outbound() => {
                self.ignored = self.ignored.saturating_add(1);
                let refusal = refusal(line).map(|(message, shape)| {
                    self.learn_dialect(&message, shape);
                    Box::new(message)
                });
                // Only send an error to a human. A program would mistake it for the answer to its next line.
                let is_program = self.peer_dialect.is_some() || self.form.is_some() || self.loan_form.is_some();
                if !is_program && let Some(answer) = guess::error_for_ignored(line, is_first) {
                    self.count_error(&answer);
                    write_error(&answer, line, out);
                }
                return Ok(Some(Decoded::Ignored { why: why_ignored(line), line: quoted(line), refusal }));
            }
            Err(Undecoded::Ignored) => None,
        };
        Ok(match refused {
            // On a link that this node opened, treat an invalid line as a bad answer and send no error, because a
            // third-party peer might reply with another error, endlessly. A native peer never does, so it gets the
            // error.
            Some(_) if self.is_outbound() && self.peer_dialect != Some(Dialect::Native) => Some(self.stray(line)),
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

    /// Counts consecutive unusable lines, and returns the reason if this line must not be answered. This prevents
    /// endless exchanges of errors.
    fn suppression_reason(
        &mut self,
        line: &[u8],
        read: &Result<(Message, LineShape), Undecoded>,
    ) -> Option<&'static str> {
        let is_unusable = match read {
            Ok((_, LineShape::Native)) => false,
            Ok((message, _)) => match &message.body {
                Body::Course(envelope) => matches!(envelope.payload, Payload::Unreadable { .. }),
                Body::Version1(line) => line.read().1.is_err(),
                // Some programs repeat the task in their error messages, which then look like valid requests.
                Body::Heartbeat(_)
                | Body::Load
                | Body::RedirectQuestion { .. }
                | Body::ElectQuestion
                | Body::KeepAlive => guess::is_error(line),
                _ => false,
            },
            // Native programs never answer an error.
            Err(_) if self.peer_dialect == Some(Dialect::Native) || self.form == Some(CycleForm::Native) => false,
            Err(_) if guess::is_error(line) => return Some("error messages are never answered"),
            // A refused line with an `ID` or a known task does not count, because a client may pipeline many invalid
            // requests and expects an error for each.
            Err(Undecoded::Refused(answer)) => {
                answer.id.is_none() && !matches!(&answer.body, Body::Error(error) if guess::is_task(&error.task))
            }
            Err(Undecoded::Ignored) => refusal(line).is_none(),
        };
        self.unusable = if is_unusable { self.unusable.saturating_add(1) } else { 0 };
        (self.unusable > MAX_UNUSABLE).then_some("too many invalid lines in a row")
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
        self.side != LinkSide::Accepted
    }

    fn disposition(&self, body: &Body) -> Disposition {
        // The peer may acknowledge a loan message with the same `ACK` that it uses for a STATUS.
        let is_loan_ack = matches!(body, Body::StatusAck(_)) && self.is_outbound() && self.loan_form.is_some();
        if is_loan_ack { Disposition::Deliver } else { cycle::disposition(body, self.side) }
    }

    fn stray(&mut self, line: &[u8]) -> Decoded {
        self.ignored = self.ignored.saturating_add(1);
        if let Some(reason) = sniff::wrong_server_protocol(line) {
            return self.close(reason);
        }
        Decoded::Stray { line: quoted(line), wrong: wrong_answer(line) }
    }

    /// Records the dialect and forms that a received message reveals about the peer.
    fn learn_dialect(&mut self, message: &Message, shape: LineShape) {
        match &message.body {
            Body::Heartbeat(_) => self.heartbeat_shape = shape,
            // If a native peer is slow to answer, it is also sent a heartbeat without native fields, and answers in
            // kind. That answer must not make it count as third-party.
            Body::HeartbeatAnswer(_) if self.probe.is_some() && self.peer_dialect == Some(Dialect::Native) => return,
            Body::HeartbeatAnswer(_) => {}
            // Do not infer the form from the ACK of a borrowed worker's registration. Native and third-party masters
            // send the same ACK, and a native one still needs the native fields in the next ALIVE.
            Body::StatusAck(_) if self.is_outbound() && self.loan_form.is_some() && self.form.is_none() => {}
            body => {
                self.form = cycle::infer_form(self.form, body, shape);
                self.loan_form = LoanForm::from_shape(shape).or(self.loan_form);
                if matches!(shape, LineShape::Loan(LoanForm::Envelope) | LineShape::UpperPayload) {
                    self.envelope = Some(shape);
                }
                // 2025/2 and 2026/1 have the same heartbeats, so only loan messages can identify 2025/2.
                if matches!(shape, LineShape::Loan(form) if !form.is_envelope())
                    && self.peer_dialect != Some(Dialect::Native)
                {
                    self.peer_dialect = Some(Dialect::Gen2025_2);
                }
                if let Body::WorkerWelcome(_) = body {
                    self.peer_dialect = Some(Dialect::Native);
                }
                if let Body::WorkerStatus(status) = body
                    && status.attempt.is_some()
                    && status.worker.as_ref() != self.cached_id.as_deref()
                {
                    self.cached_id = status.worker.clone().map(Box::new);
                }
                return;
            }
        }
        let older = [self.peer_dialect, self.opened_as].contains(&Some(Dialect::Gen2025_2));
        self.peer_dialect = match shape {
            LineShape::Native => Some(Dialect::Native),
            LineShape::Uuid if older => Some(Dialect::Gen2025_2),
            LineShape::Uuid => Some(Dialect::Gen2026_1),
            LineShape::Id => Some(Dialect::Seed),
            _ => self.peer_dialect,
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
        let sender = heartbeat.presence.as_ref().map(|presence| &presence.server_id).or(heartbeat.sender.as_ref());
        match (self.opened_as.or(self.peer_dialect), &heartbeat.presence, sender) {
            // The `seed` dialect has only `TASK`. Omit the request `ID`, because third-party programs do not know it,
            // and some compare whole lines.
            (Some(Dialect::Seed), _, _) => seed::heartbeat(out),
            (Some(Dialect::Gen2025_2 | Dialect::Gen2026_1), ..) if heartbeat.names_only_worker() => {
                gen2025_2::worker_heartbeat(heartbeat, out)
            }
            (Some(Dialect::Gen2025_2), _, Some(sender)) => gen2025_2::heartbeat(sender, heartbeat, out),
            (Some(Dialect::Gen2026_1), _, Some(sender)) => gen2026_1::heartbeat(sender, heartbeat, out),
            (Some(Dialect::Native), Some(presence), _) => native::heartbeat(presence, id, out),
            (None, Some(presence), _) => native::first_heartbeat(heartbeat, presence, id, out),
            _ => native::plain_heartbeat(heartbeat, id, out),
        }
    }

    fn render_heartbeat_answer(&mut self, answer: &HeartbeatAnswer, message: &Message, out: &mut Vec<u8>) {
        let id = message.id.as_ref();
        match self.heartbeat_shape {
            LineShape::Plain | LineShape::Id | LineShape::Upper => seed::heartbeat_answer(&answer.server_id, id, out),
            LineShape::Uuid => gen2025_2::heartbeat_answer(&answer.server_id, id, out),
            LineShape::Lower => gen2026_1::lower_heartbeat_answer(&answer.server_id, id, out),
            LineShape::Native => encode(message, out),
            // Heartbeats never have these forms.
            LineShape::Loan(_) | LineShape::UpperPayload => encode(message, out),
        }
    }

    fn refuse_too_long(&mut self, out: &mut Vec<u8>) -> Decoded {
        let detail = format!("the line is longer than {MAX_LINE_BYTES} bytes; the connection is closed");
        self.refuse(ErrorCode::LineTooLong, detail, CloseReason::LineTooLong, out)
    }

    fn refuse_too_slow(&mut self, out: &mut Vec<u8>) -> Decoded {
        let seconds = LINE_DEADLINE.as_secs();
        let detail = format!("the line had no newline within {seconds} s of its first byte; the connection is closed");
        self.refuse(ErrorCode::LineTooSlow, detail, CloseReason::LineTooSlow, out)
    }

    fn refuse(&mut self, code: ErrorCode, detail: String, reason: CloseReason, out: &mut Vec<u8>) -> Decoded {
        self.errors.get_or_insert_default().add(&code, 1);
        if self.form == Some(CycleForm::Version1) {
            let code = if code == ErrorCode::LineTooLong { "frame_too_large" } else { "invalid_json" };
            encode(&version1::closing_error(code, &detail), out);
        } else if !self.is_course {
            encode(&Message::plain(Body::Error(Box::new(ErrorAnswer::new("", code, detail)))), out);
        }
        self.close(reason)
    }

    fn close(&mut self, reason: CloseReason) -> Decoded {
        self.phase = EdgePhase::Closed;
        self.lines = LineFramer::new();
        self.held = None;
        Decoded::Close(reason)
    }
}

/// The line is not JSON.
struct NotJson;

fn is_bad_json(answer: &Message) -> bool {
    matches!(&answer.body, Body::Error(error) if error.code == ErrorCode::BadJson)
}

/// Appends the error answer for `line`. `EXAMPLE` is written as an object rather than an escaped string, so that users
/// can copy it.
fn write_error(answer: &Message, line: &[u8], out: &mut Vec<u8>) {
    encode(answer, out);
    if let Body::Error(error) = &answer.body
        && let Some(example) = guess::example(line, error)
    {
        out.truncate(out.len() - "}\n".len());
        out.extend_from_slice(format!(",\"EXAMPLE\":{example}}}\n").as_bytes());
    }
}

/// The beginning of a line, for display.
fn quoted(line: &[u8]) -> String {
    quote(&String::from_utf8_lossy(line), MAX_QUOTE)
}

/// The error for a command that does not come from this node's master.
fn refuse_command(task: &str, id: Option<RequestId>) -> Message {
    let detail = format!("only a worker's master may send `{task}`, on the connection that the worker opened");
    Message { id, body: Body::Error(Box::new(ErrorAnswer::new(task, ErrorCode::NotNative, detail))) }
}

#[cfg(test)]
mod tests;
