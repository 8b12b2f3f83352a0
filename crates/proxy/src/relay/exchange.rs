//! The sans-I/O state of one HTTP request and its response. It converts bytes received from one side into bytes for the
//! other.
//!
//! After `101 Switching Protocols`, each direction is a body that ends with its connection.

use mutirao_http_framing::{BodyCopier, Head, Length, ResponseHead, field_space};

use super::caching::write_as_private;
use super::failure::ProxyFailure;
use super::headers::{self, ClientPeer, HopByHop, RequestOrigin, put};

pub(super) const CLOSE: &str = "Connection: close\r\n";

pub(super) struct HttpExchange {
    pub(super) origin: RequestOrigin,
    pub(super) is_idempotent: bool,
    pub(super) is_head: bool,
    is_http_10: bool,
    wants_websocket: bool,
    /// Whether the client is waiting for `100 Continue` before it sends its body.
    pub(super) awaits_continue: bool,
    /// Whether the client's connection may carry another request.
    pub(super) client_keep_alive: bool,
    /// Whether the backend's connection may carry another request.
    pub(super) backend_keep_alive: bool,
    /// The status of the last forwarded response, which may be an interim (1xx) one.
    pub(super) status: Option<u16>,
    request: BodyRelay,
    /// Whether the client gets the body of the response in chunks.
    is_chunked: bool,
    /// The state of the response body, or `None` until the final response headers arrive.
    response: Option<BodyRelay>,
}

struct BodyRelay {
    copier: BodyCopier,
    hop: HopByHop,
}

impl HttpExchange {
    /// Writes the head of the request to `out`.
    pub(super) fn new(
        head: &Head<'_>,
        peer: &ClientPeer,
        origin: RequestOrigin,
        proxy_id: &str,
        out: &mut Vec<u8>,
    ) -> HttpExchange {
        let hop = HopByHop::of(head.fields);
        headers::write_request(head, &hop, peer, &origin, proxy_id, out);
        HttpExchange {
            origin,
            is_idempotent: matches!(head.method, "GET" | "HEAD" | "PUT" | "DELETE" | "OPTIONS" | "TRACE"),
            is_head: head.method == "HEAD",
            is_http_10: head.is_http_10,
            wants_websocket: headers::wants_websocket(head),
            awaits_continue: head.expects_continue,
            client_keep_alive: head.keep_alive,
            backend_keep_alive: false,
            status: None,
            request: BodyRelay { copier: BodyCopier::new(Some(head.length), head.length == Length::Chunked), hop },
            is_chunked: false,
            response: None,
        }
    }

    pub(super) fn is_request_done(&self) -> bool {
        self.request.copier.is_done()
    }

    pub(super) fn has_response(&self) -> bool {
        self.response.is_some()
    }

    pub(super) fn is_response_done(&self) -> bool {
        self.response.as_ref().is_some_and(|body| body.copier.is_done())
    }

    pub(super) fn is_tunnel(&self) -> bool {
        self.status == Some(101)
    }

    /// Whether the client would mistake a closed connection for the end of the response.
    pub(super) fn may_miss_truncation(&self) -> bool {
        self.is_http_10 && self.has_response() && !self.is_response_done()
    }

    /// Bytes that can safely be sent before the backend sends more: the start of the status line, or leading zeros of
    /// the next chunk size. Empty within a body that is not chunked.
    pub(super) fn predictable_bytes(&self) -> &'static [u8] {
        match self.response {
            None => b"HTTP/1.1 ",
            Some(_) if self.is_chunked && !self.is_tunnel() => b"00000000",
            Some(_) => b"",
        }
    }

    /// Moves bytes of the request's body to `out`.
    pub(super) fn relay_request(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), ProxyFailure> {
        self.awaits_continue &= input.is_empty();
        let BodyRelay { copier, hop } = &mut self.request;
        Ok(copier.copy(input, out, |name| headers::is_forwarded(name, false) && !hop.contains(name))?)
    }

    /// Handles the end of the client's input. Returns whether the request is complete.
    pub(super) fn on_request_eof(&mut self, out: &mut Vec<u8>) -> bool {
        self.request.copier.end(out)
    }

    /// Moves response bytes to `out`. Incomplete headers and any bytes after the response stay in `input`. `cookie_for`
    /// is called with the final status, and may return a cookie to set. On error, none of this input is forwarded.
    pub(super) fn relay_response(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        cookie_for: impl Fn(u16) -> Option<String>,
    ) -> Result<(), ProxyFailure> {
        let length = out.len();
        let status = self.status;
        let had_response = self.has_response();
        self.copy_response(input, out, cookie_for).map_err(|detail| {
            out.truncate(length);
            self.status = status;
            self.response.take_if(|_| !had_response);
            ProxyFailure::bad_response(detail)
        })
    }

    /// Handles the end of the backend's input. Returns whether the response is complete.
    pub(super) fn on_response_eof(&mut self, out: &mut Vec<u8>) -> bool {
        self.backend_keep_alive = false;
        self.response.as_mut().is_some_and(|body| body.copier.end(out))
    }

    /// Decides whether to keep the client's connection alive, and returns the matching `Connection` header.
    pub(super) fn connection_header(&mut self) -> &'static str {
        // Close the connection if the request body is incomplete. The client may never send the rest, so the proxy
        // could not tell where the next request starts.
        self.client_keep_alive &= self.is_request_done();
        match (self.client_keep_alive, self.is_http_10) {
            (false, _) => CLOSE,
            (true, true) => "Connection: keep-alive\r\n",
            (true, false) => "",
        }
    }

    fn copy_response(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        cookie_for: impl Fn(u16) -> Option<String>,
    ) -> Result<(), &'static str> {
        loop {
            if let Some(BodyRelay { copier, hop }) = &mut self.response {
                return copier.copy(input, out, |name| !hop.contains(name)).map_err(|violation| violation.detail);
            }
            let mut space = field_space();
            let parsed = ResponseHead::parse(input, &mut space).map_err(|violation| violation.detail)?;
            let Some(head) = parsed else { return Ok(()) };
            *input = &input[head.bytes..];
            if head.status == 101 && !self.wants_websocket {
                return Err("the backend switched protocols, but no WebSocket was requested");
            }
            let is_interim = head.status < 200 && head.status != 101;
            if is_interim && self.is_http_10 {
                continue;
            }
            self.status = Some(head.status);
            self.awaits_continue &= is_interim && head.status != 100;
            let digits = [100, 10, 1].map(|place| b'0' + (head.status / place % 10) as u8);
            put!(out, "HTTP/1.1 ", digits, " ", head.reason, "\r\n");
            let hop = HopByHop::of(head.fields);
            let fields = head.fields.iter().filter(|field| !hop.contains(field.name.as_bytes()));
            if !is_interim && let Some(cookie) = cookie_for(head.status) {
                write_as_private(fields, out);
                put!(out, "Set-Cookie: ", cookie, "\r\n");
            } else {
                fields.for_each(|field| put!(out, field.name, ": ", field.value, "\r\n"));
            }
            if !is_interim {
                self.response = Some(BodyRelay { copier: self.frame_response(&head, out), hop });
            }
            put!(out, "\r\n");
        }
    }

    /// Chooses the framing of the response body for the client, and writes the matching headers.
    fn frame_response(&mut self, head: &ResponseHead<'_>, out: &mut Vec<u8>) -> BodyCopier {
        // Do not reuse the backend connection after an upgrade request, because some servers stop parsing HTTP even if
        // they decline it. Nor reuse it if the response came before the request was complete: the server may mistake
        // the rest for a new request.
        self.backend_keep_alive = head.keep_alive && !self.wants_websocket && self.is_request_done();
        if self.is_tunnel() {
            put!(out, headers::UPGRADE);
            self.client_keep_alive = false;
            self.request.copier = BodyCopier::new(None, false);
            return BodyCopier::new(None, false);
        }
        let has_body = !self.is_head && !matches!(head.status, 204 | 304);
        let declared = match head.length {
            Some(Length::Fixed(_)) if head.status != 204 => head.length,
            _ => (has_body && !self.is_http_10).then_some(Length::Chunked),
        };
        match declared {
            Some(length) => headers::write_length(length, out),
            None => self.client_keep_alive &= !has_body,
        }
        put!(out, self.connection_header());
        let length = if has_body { head.length } else { Some(Length::Fixed(0)) };
        self.is_chunked = declared == Some(Length::Chunked);
        BodyCopier::new(length, self.is_chunked)
    }
}
