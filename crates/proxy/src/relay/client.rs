//! The connection of a client. It carries one request at a time; those that were sent ahead wait in the socket.
//!
//! The event loop calls [`Client::read`] and then [`Client::write`] whenever one of the client's sockets is ready. An
//! error means that the connection is over, and the loop calls [`Client::close`].
//!
//! A client that has left looks like one that has only finished sending, until something is written to it. So while its
//! backend is silent, it gets *probes*: single bytes of its response, ahead of time. One that has left answers with a
//! reset.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mutirao_http_framing::{Head, Reader, field_space};
use mutirao_transport::stream::Stream;
use mutirao_wire::time::Time;
use mutirao_wire::{HEAD_DEADLINE, Opening, judge};

use super::access_log::{Entry, Request};
use super::event_loop::Context;
use super::exchange::CLOSE;
use super::failure::Failure;
use super::headers::Peer;
use super::queue::Grant;
use super::socket::{Buffer, Input, Socket};
use super::transfer::Transfer;

/// Input is discarded for this long after the last response. Closing a socket with unread input resets the connection,
/// and the client may lose the response.
const LINGER: Duration = Duration::from_secs(5);

/// When the proxy stops, a connection that was used this recently may still send one more request.
const LAST_CALL: Duration = Duration::from_millis(250);

/// The silence before the first probe. It doubles for each further one.
const FIRST_PROBE: Duration = Duration::from_millis(250);

pub(super) struct Client {
    key: usize,
    pub(super) socket: Socket,
    peer: Peer,
    output: Buffer,
    phase: Phase,
    /// When the phase began, or output last moved.
    since: Instant,
    /// The number of probes since output last moved.
    probes: u8,
    /// Whether these probes are the start of a head, which must not be sent again.
    is_head_begun: bool,
    /// Whether the event loop has it in its list for this turn.
    pub(super) is_scheduled: bool,
}

enum Phase {
    /// The first bytes on a port with TLS have not come yet.
    Opening,
    Idle,
    /// A head has begun.
    Head,
    /// A request to the proxy itself is being read.
    Local(Reader),
    Transfer(Box<Transfer>),
    /// The last output is written, and then input is discarded.
    Closing,
    /// The connection is to be reset, which tells the client that its response is incomplete.
    Aborted,
}

impl Client {
    pub(super) fn new(key: usize, socket: TcpStream, cx: &Context) -> io::Result<Client> {
        let peer = Peer::new(socket.peer_addr()?.ip(), cx.common.tls.is_some());
        let phase = if peer.encrypted { Phase::Opening } else { Phase::Idle };
        let socket = Socket::new(Stream::Plain(socket));
        Ok(Client {
            key,
            socket,
            peer,
            output: Buffer::default(),
            phase,
            since: cx.now,
            probes: 0,
            is_head_begun: false,
            is_scheduled: false,
        })
    }

    pub(super) fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening)
    }

    /// Begins TLS, or tells a client without it what is wrong.
    pub(super) fn open(mut self, scratch: &mut [u8], cx: &mut Context) -> io::Result<Client> {
        let first = match self.socket.receive(scratch)? {
            Input::Bytes(first) => first,
            Input::Nothing => return Ok(self),
            Input::End => return Err(ErrorKind::UnexpectedEof.into()),
        };
        match (judge(&first), &cx.common.tls) {
            (Opening::Open, _) if first.len() < 8 => self.socket.keep(&first, true),
            (Opening::Tls, Some(tls)) => {
                self.socket = self.socket.layered(|socket| tls.accept(socket, &first))?;
                self.phase = Phase::Idle;
            }
            _ => self.refuse(&Failure::of_request(400, "this port speaks HTTPS; use https://"), None, cx),
        }
        Ok(self)
    }

    fn wants_input(&self) -> bool {
        match &self.phase {
            Phase::Opening | Phase::Idle | Phase::Head | Phase::Local(_) => self.output.has_room(),
            Phase::Transfer(transfer) => transfer.wants_input(),
            Phase::Closing => self.socket.is_shut_down(),
            Phase::Aborted => false,
        }
    }

    /// Whether there is more to read that no event will announce.
    pub(super) fn has_work(&self, cx: &mut Context) -> bool {
        (self.socket.has_input() && self.wants_input())
            || matches!(&self.phase, Phase::Transfer(transfer) if self.output.has_room() && transfer.has_input(cx))
    }

    pub(super) fn has_backend(&self) -> bool {
        matches!(&self.phase, Phase::Transfer(transfer) if transfer.has_connection())
    }

    /// Reads the backend and the client once each, so that no connection holds up the others.
    pub(super) fn read(&mut self, scratch: &mut [u8], cx: &mut Context) -> io::Result<()> {
        if self.socket.failed {
            return Err(ErrorKind::ConnectionReset.into());
        }
        self.drive(cx, |transfer, output, cx| transfer.read(output, scratch, cx));
        if !self.socket.has_input() || !self.wants_input() || self.is_opening() {
            return Ok(());
        }
        match (self.socket.receive(scratch)?, &self.phase) {
            (Input::Nothing, _) | (Input::Bytes(_), Phase::Closing) => {}
            (Input::Bytes(bytes), phase) => {
                let mut rest = &*bytes;
                match phase {
                    Phase::Transfer(_) => self.drive(cx, |transfer, _, cx| transfer.request_bytes(&mut rest, cx)),
                    Phase::Local(_) => self.serve_locally(&mut rest, cx),
                    _ => self.begin(&mut rest, cx),
                }
                self.socket.keep(rest, matches!(self.phase, Phase::Head));
            }
            (Input::End, Phase::Transfer(_)) => self.drive(cx, |transfer, _, cx| transfer.request_ends(cx.now)),
            (Input::End, _) if self.has_output() => self.enter(Phase::Closing, cx),
            (Input::End, _) => return Err(ErrorKind::UnexpectedEof.into()),
        }
        Ok(())
    }

    /// Takes the head of a request from `input`, and what has arrived of its body.
    fn begin(&mut self, input: &mut &[u8], cx: &mut Context) {
        // Some clients send an empty line after a body. It does not begin a request.
        if matches!(self.phase, Phase::Idle) && *input == b"\r\n" {
            *input = &[];
            return;
        }
        let own_address;
        let mut space = field_space();
        let mut head = match Head::parse(input, &mut space) {
            Ok(Some(head)) => head,
            Ok(None) if matches!(self.phase, Phase::Head) => return,
            Ok(None) => return self.enter(Phase::Head, cx),
            Err(violation) => return self.refuse(&violation.into(), None, cx),
        };
        if head.path.starts_with("/proxy") && cx.common.local.serves(head.path) {
            self.enter(Phase::Local(Reader::default()), cx);
            return self.serve_locally(input, cx);
        }
        // HTTP/1.0 needs no Host, but the backend gets HTTP/1.1.
        if head.host.is_empty() {
            own_address = self.socket.stream.socket().local_addr().map(|it| it.to_string()).unwrap_or_default();
            head.host = &own_address;
        }
        *input = &input[head.bytes..];
        match Transfer::new(&head, &self.peer, self.key, cx) {
            Ok(transfer) => self.enter(Phase::Transfer(transfer), cx),
            Err(failure) => return self.refuse(&failure, Some(&head), cx),
        }
        self.drive(cx, |transfer, _, cx| {
            transfer.request_bytes(input, cx)?;
            transfer.seek_backend(cx)
        });
    }

    fn serve_locally(&mut self, input: &mut &[u8], cx: &mut Context) {
        let Phase::Local(reader) = &mut self.phase else { return };
        let read = reader.read(input, Time::ZERO, &mut self.output.bytes, |head, body| {
            let mut response = Vec::new();
            cx.common.local.respond(head, body, self.peer.ip, self.peer.encrypted, &mut response);
            response
        });
        match read {
            Ok(None) => {}
            Ok(Some(response)) => {
                self.output.bytes.extend(response);
                self.enter(Phase::Closing, cx);
            }
            Err(violation) => self.refuse(&violation.into(), None, cx),
        }
    }

    /// Answers a request that is not forwarded.
    fn refuse(&mut self, failure: &Failure, head: Option<&Head<'_>>, cx: &mut Context) {
        let id = cx.request_id();
        let has_body = head.is_none_or(|head| head.method != "HEAD");
        failure.respond(&id, CLOSE, has_body, &cx.common.shared.counters, &mut self.output.bytes);
        if cx.table.forwarding.access_log {
            let request = head.map(Request::of);
            let entry = Entry::new(&id, self.peer.ip, request.as_ref(), failure.status);
            Entry { error: Some(&failure.reason), ..entry }.write(&mut cx.log_lines);
        }
        self.enter(Phase::Closing, cx);
    }

    /// Lets the running request take a step, if there is one, and ends it if it is complete or has failed.
    fn drive(
        &mut self,
        cx: &mut Context,
        step: impl FnOnce(&mut Transfer, &mut Buffer, &mut Context) -> Result<(), Failure>,
    ) {
        let Phase::Transfer(transfer) = &mut self.phase else { return };
        let failure = step(transfer, &mut self.output, cx).err();
        if failure.is_some() || transfer.is_complete(cx) {
            self.end_transfer(failure.as_ref(), cx);
        }
    }

    fn end_transfer(&mut self, failure: Option<&Failure>, cx: &mut Context) {
        let Phase::Transfer(transfer) = &mut self.phase else { return };
        transfer.end(failure, cx);
        let exchange = &mut transfer.exchange;
        match failure {
            None => {}
            // Some clients would take a leading zero for the last chunk.
            Some(_) if exchange.may_miss_truncation() || (self.probes > 0 && !self.is_head_begun) => {
                return self.enter(Phase::Aborted, cx);
            }
            Some(_) if exchange.has_response() => exchange.keeps_client = false,
            Some(failure) => {
                let connection = exchange.connection_field();
                let counters = &cx.common.shared.counters;
                failure.respond(
                    &exchange.origin.request_id,
                    connection,
                    !exchange.is_head,
                    counters,
                    &mut self.output.bytes,
                );
            }
        }
        let next = if exchange.keeps_client { Phase::Idle } else { Phase::Closing };
        self.enter(next, cx);
    }

    fn enter(&mut self, phase: Phase, cx: &Context) {
        self.phase = phase;
        self.since = cx.now;
    }

    pub(super) fn granted(&mut self, ticket: u64, grant: Grant, cx: &mut Context) {
        self.drive(cx, |transfer, _, cx| transfer.granted(ticket, grant, cx));
    }

    /// Writes to the backend and to the client.
    pub(super) fn write(&mut self, cx: &mut Context) -> io::Result<()> {
        self.drive(cx, |transfer, _, cx| {
            transfer.write(cx);
            Ok(())
        });
        if self.probes > 0 && self.output.unsent() > 0 {
            self.output.sent = if self.is_head_begun { self.probes.into() } else { 0 };
            self.probes = 0;
        }
        let is_flushed = self.socket.send(&mut self.output)?;
        let is_open_ended = matches!(&self.phase, Phase::Transfer(it) if it.exchange.may_miss_truncation());
        let is_unfinished = !is_flushed || matches!(self.phase, Phase::Aborted);
        self.socket.set_resets(is_open_ended || (self.socket.resets && is_unfinished));
        if self.output.sent > 0 {
            self.since = cx.now;
            if let Phase::Transfer(transfer) = &mut self.phase {
                transfer.note_progress(cx.now);
            }
            cx.spare.forget_sent(&mut self.output);
        }
        match &self.phase {
            Phase::Aborted => return Err(ErrorKind::ConnectionAborted.into()),
            Phase::Closing if is_flushed => self.socket.shut_down(),
            Phase::Transfer(transfer) if is_flushed && transfer.exchange.is_response_done() => self.socket.shut_down(),
            _ => {}
        }
        Ok(())
    }

    /// Whether output waits here or in the TLS layer.
    fn has_output(&self) -> bool {
        !self.socket.is_shut_down() && (self.output.unsent() > 0 || !self.socket.writable)
    }

    /// The byte of the next probe, and when it is due.
    fn next_probe(&self) -> Option<(u8, Instant)> {
        let Phase::Transfer(transfer) = &self.phase else { return None };
        if !self.socket.hung_up || self.has_output() {
            return None;
        }
        let byte = *transfer.exchange.foreseeable().get(usize::from(self.probes))?;
        Some((byte, self.since + FIRST_PROBE * (1 << self.probes)))
    }

    pub(super) fn deadline(&self, cx: &Context) -> Instant {
        let settings = &cx.table.forwarding;
        self.since
            + match &self.phase {
                Phase::Transfer(transfer) => {
                    let end = transfer.deadline(settings);
                    return self.next_probe().map_or(end, |(_, due)| due.min(end));
                }
                _ if self.has_output() => settings.timeout,
                Phase::Opening | Phase::Idle | Phase::Closing if cx.stop_by.is_some() => LAST_CALL,
                Phase::Opening | Phase::Idle => settings.idle_timeout,
                Phase::Head | Phase::Local(_) => HEAD_DEADLINE.min(settings.timeout),
                Phase::Closing | Phase::Aborted => LINGER,
            }
    }

    /// Handles the deadline.
    pub(super) fn expire(&mut self, cx: &mut Context) -> io::Result<()> {
        let due_probe = self.next_probe().filter(|(_, due)| *due <= cx.now);
        if let (Some((byte, _)), Phase::Transfer(transfer)) = (due_probe, &self.phase) {
            // It bypasses the output, because it must not move the deadline of the backend.
            let mut probe = Buffer { bytes: vec![byte], sent: 0 };
            self.socket.send(&mut probe)?;
            self.probes += u8::from(probe.sent > 0);
            self.is_head_begun = !transfer.exchange.has_response();
            return Ok(());
        }
        match self.phase {
            Phase::Transfer(_) => self.drive(cx, |transfer, output, cx| transfer.expire(output.has_room(), cx)),
            Phase::Head | Phase::Local(_) => {
                self.refuse(&Failure::of_request(408, "the request did not arrive in time"), None, cx)
            }
            _ => return Err(ErrorKind::TimedOut.into()),
        }
        Ok(())
    }

    pub(super) fn close(mut self, cx: &mut Context) {
        let mut is_cut_off = matches!(self.phase, Phase::Aborted) || self.has_output() || self.probes > 0;
        if let Phase::Transfer(transfer) = &mut self.phase {
            transfer.end(Some(&Failure::of_request(499, "the client's connection ended")), cx);
            is_cut_off |= transfer.exchange.may_miss_truncation();
        }
        if is_cut_off {
            self.socket.stream.cut_off();
            self.socket.set_resets(true);
        }
    }
}
