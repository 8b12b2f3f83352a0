//! Parses and validates the head of an HTTP response, for the proxy and the client.

use httparse::{Header, ParserConfig, Status};

use super::{FieldSpace, Length, MAX_HEAD_BYTES, Violation, items};

/// A validated HTTP response head.
#[derive(Debug)]
pub struct ResponseHead<'a> {
    /// The status, from 100 to 999.
    pub status: u16,
    /// The reason phrase, which may be empty.
    pub reason: &'a str,
    /// All header fields, in order.
    pub fields: &'a [Header<'a>],
    /// The length of the head in bytes, including the blank line.
    pub bytes: usize,
    /// The declared body length, or `None` if the body ends when the connection closes. Responses to `HEAD`, and those
    /// with status 1xx, 204 or 304, have no body regardless.
    pub length: Option<Length>,
    /// Whether the connection may carry another request.
    pub keep_alive: bool,
}

impl<'a> ResponseHead<'a> {
    /// Reads the head at the front of `input`. `None` if it is not complete yet.
    ///
    /// # Errors
    /// The head is malformed, ambiguous or too large. The status of the error is 502.
    pub fn parse<'b: 'a>(input: &'b [u8], space: &'a mut FieldSpace<'b>) -> Result<Option<Self>, Violation> {
        let invalid = |detail| Violation { status: 502, detail };
        let input = &input[..input.len().min(MAX_HEAD_BYTES)];
        let mut response = httparse::Response::new(&mut []);
        let mut parser = ParserConfig::default();
        // A proxy must strip whitespace before the colon (RFC 9112 section 5.1). The parser returns the names without
        // it.
        parser.allow_spaces_after_header_name_in_responses(true);
        let bytes = match parser.parse_response_with_uninit_headers(&mut response, input, space) {
            Ok(Status::Complete(bytes)) => bytes,
            Ok(Status::Partial) if input.len() < MAX_HEAD_BYTES => return Ok(None),
            Ok(Status::Partial) => return Err(invalid("the HTTP headers are longer than 16 KiB")),
            Err(httparse::Error::TooManyHeaders) => return Err(invalid("there are more than 100 HTTP headers")),
            Err(_) => return Err(invalid("the response headers are not valid HTTP/1.1")),
        };
        let status =
            response.code.filter(|code| *code >= 100).ok_or(invalid("the HTTP status code is invalid (below 100)"))?;
        let is_http_11 = response.version == Some(1);
        let mut length = None;
        let mut persists = is_http_11;
        let mut closes = false;
        for Header { name, value } in &*response.headers {
            let declared = if name.eq_ignore_ascii_case("content-length") {
                let digits = str::from_utf8(value).ok().filter(|digits| !digits.starts_with('+'));
                let number = digits.and_then(|digits| digits.parse().ok());
                Length::Fixed(number.ok_or(invalid("Content-Length is not a decimal number"))?)
            } else if name.eq_ignore_ascii_case("transfer-encoding") {
                let is_chunked = is_http_11 && value.eq_ignore_ascii_case(b"chunked");
                is_chunked.then_some(Length::Chunked).ok_or(invalid("Transfer-Encoding is not chunked HTTP/1.1"))?
            } else {
                if name.eq_ignore_ascii_case("connection") {
                    for option in items(value) {
                        persists |= option.eq_ignore_ascii_case(b"keep-alive");
                        closes |= option.eq_ignore_ascii_case(b"close");
                    }
                }
                continue;
            };
            if length.replace(declared).is_some() {
                return Err(invalid("the length of the body is declared twice"));
            }
        }
        let reason = response.reason.unwrap_or_default();
        let keep_alive = persists && !closes;
        Ok(Some(ResponseHead { status, reason, fields: response.headers, bytes, length, keep_alive }))
    }
}
