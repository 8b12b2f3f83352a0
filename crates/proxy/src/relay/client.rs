//! The connection of a client. It carries one request at a time; pipelined requests wait in the socket.
//!
//! The event loop calls [`ClientConn::read`] and then [`ClientConn::write`] whenever one of the client's sockets is
//! ready. An error means that the connection has ended, and the loop calls [`ClientConn::close`].
//!
//! A disconnected client cannot be told from a half-closed one until something is written to it. While the backend is
//! silent, the proxy therefore sends *probes*: single predictable bytes of the response, ahead of time. A disconnected
//! client responds with a reset.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mutirao_http_framing::{Head, Reader, field_space};
use mutirao_transport::stream::TransportStream;
use mutirao_wire::time::Time;
use mutirao_wire::{HEAD_DEADLINE, SniffedProtocol, detect_protocol};

use super::access_log::{AccessLogEntry, LoggedRequest};
use super::event_loop::LoopContext;
use super::exchange::CLOSE;
use super::failure::ProxyFailure;
use super::headers::ClientPeer;
use super::queue::PickResult;
use super::socket::{Buffer, Socket, SocketInput};
use super::transfer::ProxiedRequest;

/// Input is discarded for this long after the last response. Closing a socket with unread input resets the connection,
/// and the client may lose the response.
const LINGER: Duration = Duration::from_secs(5);

/// The idle timeout of client connections while the proxy is shutting down. It lets a recently used connection send one
/// more request.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(250);

/// The delay before the first probe: a response byte that is sent early, to detect a disconnected client. It doubles
/// for each further probe.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(250);

pub(super) struct ClientConn {
    key: usize,
    pub(super) socket: Socket,
    peer: ClientPeer,
    output: Buffer,
    phase: ClientPhase,
    /// When the phase began or output was last written.
    since: Instant,
    /// The number of probes (response bytes sent early, to detect a disconnected client) since output was last written.
    probes: u8,
    /// Whether the bytes sent early as probes were the start of the status line, which must then not be sent again.
    probed_status_line: bool,
    /// Whether the client is in the event loop's list of clients to process in this iteration.
    pub(super) is_scheduled: bool,
}

enum ClientPhase {
    /// Waiting for the first bytes on a TLS port.
    Opening,
    Idle,
    /// Part of the request headers has been received.
    Head,
    /// A request to the proxy itself is being read.
    Local(Reader),
    Transfer(Box<ProxiedRequest>),
    /// Flushing the remaining output, and then discarding input.
    Closing,
    /// The connection is to be reset, which tells the client that its response is incomplete.
    Aborted,
}

impl ClientConn {
    pub(super) fn new(key: usize, socket: TcpStream, cx: &LoopContext) -> io::Result<ClientConn> {
        let peer = ClientPeer::new(socket.peer_addr()?.ip(), cx.common.tls.is_some());
        let phase = if peer.encrypted { ClientPhase::Opening } else { ClientPhase::Idle };
        let socket = Socket::new(TransportStream::Plain(socket));
        Ok(ClientConn {
            key,
            socket,
            peer,
            output: Buffer::default(),
            phase,
            since: cx.now,
            probes: 0,
            probed_status_line: false,
            is_scheduled: false,
        })
    }

    pub(super) fn is_opening(&self) -> bool {
        matches!(self.phase, ClientPhase::Opening)
    }

    /// Starts the TLS handshake, or sends an error response to a plain-text client.
    pub(super) fn open(mut self, scratch: &mut [u8], cx: &mut LoopContext) -> io::Result<ClientConn> {
        let first = match self.socket.receive(scratch)? {
            SocketInput::Bytes(first) => first,
            SocketInput::Nothing => return Ok(self),
            SocketInput::End => return Err(ErrorKind::UnexpectedEof.into()),
        };
        match (detect_protocol(&first), &cx.common.tls) {
            (SniffedProtocol::Undecided, _) if first.len() < 8 => self.socket.put_back(&first, true),
            (SniffedProtocol::Tls, Some(tls)) => {
                self.socket = self.socket.layered(|socket| tls.accept(socket, &first))?;
                self.phase = ClientPhase::Idle;
            }
            _ => self.refuse(&ProxyFailure::bad_request(400, "this port speaks HTTPS; use https://"), None, cx),
        }
        Ok(self)
    }

    fn wants_input(&self) -> bool {
        match &self.phase {
            ClientPhase::Opening | ClientPhase::Idle | ClientPhase::Head | ClientPhase::Local(_) => {
                self.output.has_space()
            }
            ClientPhase::Transfer(transfer) => transfer.wants_input(),
            ClientPhase::Closing => self.socket.is_shut_down(),
            ClientPhase::Aborted => false,
        }
    }

    /// Whether input remains to be read, for which no further poll event will arrive.
    pub(super) fn has_work(&self, cx: &mut LoopContext) -> bool {
        (self.socket.has_input() && self.wants_input())
            || matches!(&self.phase, ClientPhase::Transfer(transfer) if self.output.has_space() && transfer.has_input(cx))
    }

    pub(super) fn has_backend(&self) -> bool {
        matches!(&self.phase, ClientPhase::Transfer(transfer) if transfer.has_connection())
    }

    /// Reads the backend and the client once each, so that no connection holds up the others.
    pub(super) fn read(&mut self, scratch: &mut [u8], cx: &mut LoopContext) -> io::Result<()> {
        if self.socket.failed {
            return Err(ErrorKind::ConnectionReset.into());
        }
        self.drive(cx, |transfer, output, cx| transfer.read(output, scratch, cx));
        if !self.socket.has_input() || !self.wants_input() || self.is_opening() {
            return Ok(());
        }
        match (self.socket.receive(scratch)?, &self.phase) {
            (SocketInput::Nothing, _) | (SocketInput::Bytes(_), ClientPhase::Closing) => {}
            (SocketInput::Bytes(bytes), phase) => {
                let mut rest = &*bytes;
                match phase {
                    ClientPhase::Transfer(_) => self.drive(cx, |transfer, _, cx| transfer.relay_request(&mut rest, cx)),
                    ClientPhase::Local(_) => self.serve_locally(&mut rest, cx),
                    _ => self.start_request(&mut rest, cx),
                }
                self.socket.put_back(rest, matches!(self.phase, ClientPhase::Head));
            }
            (SocketInput::End, ClientPhase::Transfer(_)) => {
                self.drive(cx, |transfer, _, cx| transfer.on_request_eof(cx.now))
            }
            (SocketInput::End, _) if self.has_output() => self.set_phase(ClientPhase::Closing, cx),
            (SocketInput::End, _) => return Err(ErrorKind::UnexpectedEof.into()),
        }
        Ok(())
    }

    /// Parses the request headers from `input`, and starts the request with the part of the body received so far.
    fn start_request(&mut self, input: &mut &[u8], cx: &mut LoopContext) {
        // Some clients send an empty line after a body. It does not begin a request.
        if matches!(self.phase, ClientPhase::Idle) && *input == b"\r\n" {
            *input = &[];
            return;
        }
        let own_address;
        let mut space = field_space();
        let mut head = match Head::parse(input, &mut space) {
            Ok(Some(head)) => head,
            Ok(None) if matches!(self.phase, ClientPhase::Head) => return,
            Ok(None) => return self.set_phase(ClientPhase::Head, cx),
            Err(violation) => return self.refuse(&violation.into(), None, cx),
        };
        if head.path.starts_with("/proxy") && cx.common.local.serves(head.path) {
            self.set_phase(ClientPhase::Local(Reader::default()), cx);
            return self.serve_locally(input, cx);
        }
        // HTTP/1.0 needs no Host, but the backend gets HTTP/1.1.
        if head.host.is_empty() {
            own_address = self.socket.stream.socket().local_addr().map(|it| it.to_string()).unwrap_or_default();
            head.host = &own_address;
        }
        *input = &input[head.bytes..];
        match ProxiedRequest::new(&head, &self.peer, self.key, cx) {
            Ok(transfer) => self.set_phase(ClientPhase::Transfer(transfer), cx),
            Err(failure) => return self.refuse(&failure, Some(&head), cx),
        }
        self.drive(cx, |transfer, _, cx| {
            transfer.relay_request(input, cx)?;
            transfer.acquire_backend(cx)
        });
    }

    fn serve_locally(&mut self, input: &mut &[u8], cx: &mut LoopContext) {
        let ClientPhase::Local(reader) = &mut self.phase else { return };
        let read = reader.read(input, Time::ZERO, &mut self.output.bytes, |head, body| {
            let mut response = Vec::new();
            cx.common.local.respond(head, body, self.peer.ip, self.peer.encrypted, &mut response);
            response
        });
        match read {
            Ok(None) => {}
            Ok(Some(response)) => {
                self.output.bytes.extend(response);
                self.set_phase(ClientPhase::Closing, cx);
            }
            Err(violation) => self.refuse(&violation.into(), None, cx),
        }
    }

    /// Answers a request that is not forwarded.
    fn refuse(&mut self, failure: &ProxyFailure, head: Option<&Head<'_>>, cx: &mut LoopContext) {
        let id = cx.request_id();
        let has_body = head.is_none_or(|head| head.method != "HEAD");
        failure.respond(&id, CLOSE, has_body, &cx.common.shared.counters, &mut self.output.bytes);
        if cx.table.forwarding.access_log {
            let request = head.map(LoggedRequest::of);
            let entry = AccessLogEntry::new(&id, self.peer.ip, request.as_ref(), failure.status);
            AccessLogEntry { error: Some(&failure.reason), ..entry }.write(&mut cx.log_lines);
        }
        self.set_phase(ClientPhase::Closing, cx);
    }

    /// Runs `step` on the current request, if any, and finishes the request if it has completed or failed.
    fn drive(
        &mut self,
        cx: &mut LoopContext,
        step: impl FnOnce(&mut ProxiedRequest, &mut Buffer, &mut LoopContext) -> Result<(), ProxyFailure>,
    ) {
        let ClientPhase::Transfer(transfer) = &mut self.phase else { return };
        let failure = step(transfer, &mut self.output, cx).err();
        if failure.is_some() || transfer.is_complete(cx) {
            self.end_transfer(failure.as_ref(), cx);
        }
    }

    fn end_transfer(&mut self, failure: Option<&ProxyFailure>, cx: &mut LoopContext) {
        let ClientPhase::Transfer(transfer) = &mut self.phase else { return };
        transfer.end(failure, cx);
        let exchange = &mut transfer.exchange;
        match failure {
            None => {}
            // Reset the connection if the truncated response could look complete. That is also the case if a `0` was
            // sent early, as a probe, inside a chunked body: some clients would mistake it for the final chunk.
            Some(_) if exchange.may_miss_truncation() || (self.probes > 0 && !self.probed_status_line) => {
                return self.set_phase(ClientPhase::Aborted, cx);
            }
            Some(_) if exchange.has_response() => exchange.client_keep_alive = false,
            Some(failure) => {
                let connection = exchange.connection_header();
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
        let next = if exchange.client_keep_alive { ClientPhase::Idle } else { ClientPhase::Closing };
        self.set_phase(next, cx);
    }

    fn set_phase(&mut self, phase: ClientPhase, cx: &LoopContext) {
        self.phase = phase;
        self.since = cx.now;
    }

    pub(super) fn on_granted(&mut self, ticket: u64, grant: PickResult, cx: &mut LoopContext) {
        self.drive(cx, |transfer, _, cx| transfer.on_granted(ticket, grant, cx));
    }

    /// Writes to the backend and to the client.
    pub(super) fn write(&mut self, cx: &mut LoopContext) -> io::Result<()> {
        self.drive(cx, |transfer, _, cx| {
            transfer.write(cx);
            Ok(())
        });
        if self.probes > 0 && self.output.unsent() > 0 {
            self.output.sent = if self.probed_status_line { self.probes.into() } else { 0 };
            self.probes = 0;
        }
        let is_flushed = self.socket.send(&mut self.output)?;
        let is_open_ended = matches!(&self.phase, ClientPhase::Transfer(it) if it.exchange.may_miss_truncation());
        let is_unfinished = !is_flushed || matches!(self.phase, ClientPhase::Aborted);
        self.socket.set_reset_on_close(is_open_ended || (self.socket.reset_on_close && is_unfinished));
        if self.output.sent > 0 {
            self.since = cx.now;
            if let ClientPhase::Transfer(transfer) = &mut self.phase {
                transfer.record_progress(cx.now);
            }
            cx.buffers.discard_sent(&mut self.output);
        }
        match &self.phase {
            ClientPhase::Aborted => return Err(ErrorKind::ConnectionAborted.into()),
            ClientPhase::Closing if is_flushed => self.socket.shut_down(),
            ClientPhase::Transfer(transfer) if is_flushed && transfer.exchange.is_response_done() => {
                self.socket.shut_down()
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether output is pending in the buffer or in the TLS layer.
    fn has_output(&self) -> bool {
        !self.socket.is_shut_down() && (self.output.unsent() > 0 || !self.socket.writable)
    }

    /// The next probe and when it is due. A probe is a predictable byte of the response, sent early to detect a
    /// disconnected client.
    fn next_probe(&self) -> Option<(u8, Instant)> {
        let ClientPhase::Transfer(transfer) = &self.phase else { return None };
        if !self.socket.read_closed || self.has_output() {
            return None;
        }
        let byte = *transfer.exchange.predictable_bytes().get(usize::from(self.probes))?;
        Some((byte, self.since + FIRST_PROBE_DELAY * (1 << self.probes)))
    }

    pub(super) fn deadline(&self, cx: &LoopContext) -> Instant {
        let settings = &cx.table.forwarding;
        self.since
            + match &self.phase {
                ClientPhase::Transfer(transfer) => {
                    let end = transfer.deadline(settings);
                    return self.next_probe().map_or(end, |(_, due)| due.min(end));
                }
                _ if self.has_output() => settings.timeout,
                ClientPhase::Opening | ClientPhase::Idle | ClientPhase::Closing if cx.stop_by.is_some() => {
                    SHUTDOWN_IDLE_TIMEOUT
                }
                ClientPhase::Opening | ClientPhase::Idle => settings.idle_timeout,
                ClientPhase::Head | ClientPhase::Local(_) => HEAD_DEADLINE.min(settings.timeout),
                ClientPhase::Closing | ClientPhase::Aborted => LINGER,
            }
    }

    /// Handles an expired deadline by sending a probe or timing out.
    pub(super) fn expire(&mut self, cx: &mut LoopContext) -> io::Result<()> {
        let due_probe = self.next_probe().filter(|(_, due)| *due <= cx.now);
        if let (Some((byte, _)), ClientPhase::Transfer(transfer)) = (due_probe, &self.phase) {
            // Send the probe directly. Through the output buffer, it would count as progress and extend the backend's
            // timeout.
            let mut probe = Buffer { bytes: vec![byte], sent: 0 };
            self.socket.send(&mut probe)?;
            self.probes += u8::from(probe.sent > 0);
            self.probed_status_line = !transfer.exchange.has_response();
            return Ok(());
        }
        match self.phase {
            ClientPhase::Transfer(_) => self.drive(cx, |transfer, output, cx| transfer.expire(output.has_space(), cx)),
            ClientPhase::Head | ClientPhase::Local(_) => {
                self.refuse(&ProxyFailure::bad_request(408, "the request did not arrive in time"), None, cx)
            }
            _ => return Err(ErrorKind::TimedOut.into()),
        }
        Ok(())
    }

    pub(super) fn close(mut self, cx: &mut LoopContext) {
        let mut is_truncated = matches!(self.phase, ClientPhase::Aborted) || self.has_output() || self.probes > 0;
        if let ClientPhase::Transfer(transfer) = &mut self.phase {
            transfer.end(Some(&ProxyFailure::bad_request(499, "the client's connection ended")), cx);
            is_truncated |= transfer.exchange.may_miss_truncation();
        }
        if is_truncated {
            self.socket.stream.mark_truncated();
            self.socket.set_reset_on_close(true);
        }
    }
}
