//! One request and its response, without I/O: bytes of one side go in, bytes for the other side come out.
//!
//! After `101 Switching Protocols`, each direction is a body that ends with its connection.

use mutirao_http_framing::{BodyCopier, Head, Length, ResponseHead, field_space};

use super::caching::write_as_private;
use super::failure::Failure;
use super::headers::{self, HopByHop, Origin, Peer, put};

pub(super) const CLOSE: &str = "Connection: close\r\n";

pub(super) struct Exchange {
    pub(super) origin: Origin,
    pub(super) is_idempotent: bool,
    pub(super) is_head: bool,
    is_http_10: bool,
    wants_websocket: bool,
    /// Whether the client holds back its body until the backend has answered.
    pub(super) awaits_continue: bool,
    /// Whether the client's connection may carry another request.
    pub(super) keeps_client: bool,
    /// Whether the backend's connection may.
    pub(super) keeps_backend: bool,
    /// The status of the last head that was forwarded, which may be an interim one.
    pub(super) status: Option<u16>,
    request: Body,
    /// Whether the client gets the body of the response in chunks.
    is_chunked: bool,
    /// `None` before the final head.
    response: Option<Body>,
}

struct Body {
    copier: BodyCopier,
    hop: HopByHop,
}

impl Exchange {
    /// Writes the head of the request to `out`.
    pub(super) fn new(head: &Head<'_>, peer: &Peer, origin: Origin, proxy_id: &str, out: &mut Vec<u8>) -> Exchange {
        let hop = HopByHop::of(head.fields);
        headers::write_request(head, &hop, peer, &origin, proxy_id, out);
        Exchange {
            origin,
            is_idempotent: matches!(head.method, "GET" | "HEAD" | "PUT" | "DELETE" | "OPTIONS" | "TRACE"),
            is_head: head.method == "HEAD",
            is_http_10: head.is_http_10,
            wants_websocket: headers::wants_websocket(head),
            awaits_continue: head.expects_continue,
            keeps_client: head.keep_alive,
            keeps_backend: false,
            status: None,
            request: Body { copier: BodyCopier::new(Some(head.length), head.length == Length::Chunked), hop },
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

    /// Whether the client would take the end of its connection for the end of the response.
    pub(super) fn may_miss_truncation(&self) -> bool {
        self.is_http_10 && self.has_response() && !self.is_response_done()
    }

    /// Bytes that the client can be sent before the backend has said more: the start of every head, or leading zeros
    /// for the size of the next chunk. Within any other body there are none.
    pub(super) fn foreseeable(&self) -> &'static [u8] {
        match self.response {
            None => b"HTTP/1.1 ",
            Some(_) if self.is_chunked && !self.is_tunnel() => b"00000000",
            Some(_) => b"",
        }
    }

    /// Moves bytes of the request's body to `out`.
    pub(super) fn request_bytes(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), Failure> {
        self.awaits_continue &= input.is_empty();
        let Body { copier, hop } = &mut self.request;
        Ok(copier.copy(input, out, |name| headers::is_passed(name, false) && !hop.contains(name))?)
    }

    /// Handles the end of the client's input. Returns whether the request is complete.
    pub(super) fn request_ends(&mut self, out: &mut Vec<u8>) -> bool {
        self.request.copier.end(out)
    }

    /// Moves bytes of the response to `out`. An incomplete head stays in `input`, and so does what follows the
    /// response. `cookie_for` gets the status of the final head, and may return a cookie to set. After an error,
    /// nothing of this input was forwarded.
    pub(super) fn response_bytes(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        cookie_for: impl Fn(u16) -> Option<String>,
    ) -> Result<(), Failure> {
        let length = out.len();
        let status = self.status;
        let had_response = self.has_response();
        self.copy_response(input, out, cookie_for).map_err(|detail| {
            out.truncate(length);
            self.status = status;
            self.response.take_if(|_| !had_response);
            Failure::of_response(detail)
        })
    }

    /// Handles the end of the backend's input. Returns whether the response is complete.
    pub(super) fn response_ends(&mut self, out: &mut Vec<u8>) -> bool {
        self.keeps_backend = false;
        self.response.as_mut().is_some_and(|body| body.copier.end(out))
    }

    /// Decides whether the client's connection outlasts the response, and returns the field that says so.
    pub(super) fn connection_field(&mut self) -> &'static str {
        // The client may never send the rest of its body, so the start of the next request would be unknown.
        self.keeps_client &= self.is_request_done();
        match (self.keeps_client, self.is_http_10) {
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
            if let Some(Body { copier, hop }) = &mut self.response {
                return copier.copy(input, out, |name| !hop.contains(name)).map_err(|violation| violation.detail);
            }
            let mut space = field_space();
            let parsed = ResponseHead::parse(input, &mut space).map_err(|violation| violation.detail)?;
            let Some(head) = parsed else { return Ok(()) };
            *input = &input[head.bytes..];
            if head.status == 101 && !self.wants_websocket {
                return Err("it switches protocols, but no WebSocket was requested");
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
                self.response = Some(Body { copier: self.frame_response(&head, out), hop });
            }
            put!(out, "\r\n");
        }
    }

    /// Chooses how the body reaches the client, and writes the fields for that.
    fn frame_response(&mut self, head: &ResponseHead<'_>, out: &mut Vec<u8>) -> BodyCopier {
        // Some servers stop reading HTTP after a request for an upgrade, even if they decline it. One that answers
        // before the request is complete may take the rest for another request.
        self.keeps_backend = head.keep_alive && !self.wants_websocket && self.is_request_done();
        if self.is_tunnel() {
            put!(out, headers::UPGRADE);
            self.keeps_client = false;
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
            None => self.keeps_client &= !has_body,
        }
        put!(out, self.connection_field());
        let length = if has_body { head.length } else { Some(Length::Fixed(0)) };
        self.is_chunked = declared == Some(Length::Chunked);
        BodyCopier::new(length, self.is_chunked)
    }
}
