//! Parses the head of a request: `httparse` splits it, and this module validates the fields that determine the body's
//! length and the target.

use std::mem::MaybeUninit;

use httparse::{Header, Status};

use super::{Length, MAX_FIELDS, MAX_HEAD_BYTES, Violation, bad};

/// Storage for the header fields of one head, on the caller's stack.
pub type FieldSpace<'b> = [MaybeUninit<Header<'b>>; MAX_FIELDS];

/// Creates uninitialised storage for header fields.
pub const fn field_space<'b>() -> FieldSpace<'b> {
    [const { MaybeUninit::uninit() }; MAX_FIELDS]
}

/// A validated HTTP request head: the request line and header fields.
#[derive(Debug)]
pub struct Head<'a> {
    /// The method, such as `GET`.
    pub method: &'a str,
    /// The target as it was sent.
    pub target: &'a str,
    /// The path, not decoded. `*` if `OPTIONS` asks about the whole server.
    pub path: &'a str,
    /// The query string, not decoded.
    pub query: &'a str,
    /// The host and port, from an absolute target or else from `Host`. Empty for an HTTP/1.0 request with neither.
    pub host: &'a str,
    /// Whether the version is 1.0 instead of 1.1.
    pub is_http_10: bool,
    /// All header fields, in order.
    pub fields: &'a [Header<'a>],
    /// The length of the head in bytes, including the blank line.
    pub bytes: usize,
    /// The length of the body.
    pub length: Length,
    /// Whether another request may follow on the connection.
    pub keep_alive: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub expects_continue: bool,
}

impl<'a> Head<'a> {
    /// Reads the head at the front of `input`. `None` if it is not complete yet.
    ///
    /// # Errors
    /// The head is malformed, ambiguous or too large.
    pub fn parse<'b: 'a>(input: &'b [u8], space: &'a mut FieldSpace<'b>) -> Result<Option<Head<'a>>, Violation> {
        let input = &input[..input.len().min(MAX_HEAD_BYTES)];
        let mut request = httparse::Request::new(&mut []);
        let bytes = match request.parse_with_uninit_headers(input, space).map_err(|error| to_violation(error, input))? {
            Status::Complete(bytes) => bytes,
            Status::Partial if input.len() < MAX_HEAD_BYTES => return Ok(None),
            Status::Partial if request.path.is_none() => {
                return Err(Violation { status: 414, detail: "the request target is longer than 16 KiB" });
            }
            Status::Partial => {
                return Err(Violation { status: 431, detail: "the HTTP headers are longer than 16 KiB" });
            }
        };
        if memchr::memchr_iter(b'\n', &input[..bytes]).any(|at| !input[..at].ends_with(b"\r")) {
            return Err(bad("a line ends with LF alone; expected CR LF, which printf writes for \\r\\n"));
        }
        let mut head = Head {
            method: request.method.unwrap_or_default(),
            target: request.path.unwrap_or_default(),
            path: "",
            query: "",
            host: "",
            is_http_10: request.version == Some(0),
            fields: request.headers,
            bytes,
            length: Length::Fixed(0),
            keep_alive: false,
            expects_continue: false,
        };
        head.length = head.body_length()?;
        head.parse_target(head.target)?;
        let has_option = |option: &str| head.list("connection").any(|item| item.eq_ignore_ascii_case(option));
        head.keep_alive = !has_option("close") && (!head.is_http_10 || has_option("keep-alive"));
        if head.list("expect").any(|item| !item.eq_ignore_ascii_case("100-continue")) {
            return Err(Violation { status: 417, detail: "the Expect header must be 100-continue" });
        }
        head.expects_continue = !head.is_http_10 && head.field("expect").is_some();
        Ok(Some(head))
    }

    /// The value of the first field with this name, in any letter case. A value that is not UTF-8 reads as U+FFFD.
    #[inline]
    pub fn field(&self, name: &str) -> Option<&'a str> {
        self.values(name).next()
    }

    /// The comma-separated items of all fields with this name.
    #[inline]
    pub fn list(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.values(name).flat_map(|value| value.split(',')).map(str::trim_ascii).filter(|item| !item.is_empty())
    }

    #[inline]
    fn values(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let named = self.fields.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
        named.map(|field| str::from_utf8(field.value).unwrap_or("\u{fffd}"))
    }

    #[inline]
    fn single(&self, name: &str) -> Result<Option<&'a str>, Violation> {
        let mut values = self.values(name);
        match (values.next(), values.next()) {
            (value, None) => Ok(value),
            _ => Err(bad("Host, Content-Length and Transfer-Encoding may each appear only once")),
        }
    }

    fn body_length(&self) -> Result<Length, Violation> {
        if self.fields.iter().any(|field| resembles_length(field.name)) {
            return Err(bad("a header name is too similar to Content-Length or Transfer-Encoding"));
        }
        let is_chunked = |coding: &str| coding.trim_ascii().eq_ignore_ascii_case("chunked");
        let length = match (self.single("content-length")?, self.single("transfer-encoding")?) {
            (None, None) => Length::Fixed(0),
            (Some(_), Some(_)) => return Err(bad("the request has both Content-Length and Transfer-Encoding")),
            (Some(digits), None) => {
                let length = digits.parse().ok().filter(|_| !digits.starts_with('+'));
                Length::Fixed(length.ok_or(bad("Content-Length is not a decimal number"))?)
            }
            (None, Some(_)) if self.is_http_10 => return Err(bad("HTTP/1.0 has no Transfer-Encoding")),
            (None, Some(coding)) if is_chunked(coding) => Length::Chunked,
            (None, Some(_)) => return Err(bad("Transfer-Encoding must be chunked")),
        };
        if length != Length::Fixed(0) && matches!(self.method, "GET" | "HEAD") {
            return Err(bad("GET and HEAD take no body"));
        }
        Ok(length)
    }

    /// Sets host, path and query.
    fn parse_target(&mut self, target: &'a str) -> Result<(), Violation> {
        let named = self.single("host")?.or(self.is_http_10.then_some("")).ok_or(bad("the Host header is missing"))?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let is_web = |scheme: &str| scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
        (self.host, self.path) = if path.starts_with('/') || (target == "*" && self.method == "OPTIONS") {
            (named, path)
        } else {
            let rest = path.split_once("://").filter(|(scheme, _)| is_web(scheme)).map_or("", |(_, rest)| rest);
            let parts = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
            Some(parts)
                .filter(|(host, _)| !host.is_empty())
                .ok_or(bad("the request target is neither a path nor a URL"))?
        };
        self.query = query;
        if !is_host(named) || (self.host != named && !is_host(self.host)) {
            return Err(bad("Host is not a name or an IP address with an optional port"));
        }
        Ok(())
    }

    /// [`Head::host`] without its port.
    pub fn host_name(&self) -> &'a str {
        without_port(self.host)
    }
}

fn without_port(host: &str) -> &str {
    host.trim_end_matches(|letter: char| letter.is_ascii_digit()).strip_suffix(':').unwrap_or(host)
}

fn is_host(host: &str) -> bool {
    let name = without_port(host);
    match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')),
    }
}

/// Whether a server that normalises header names, as CGI does, could mistake this one for Content-Length or
/// Transfer-Encoding.
fn resembles_length(name: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase())
    }
    let resembles = |real: &str| !name.eq_ignore_ascii_case(real) && letters(name).eq(letters(real));
    resembles("content-length") || resembles("transfer-encoding")
}

fn to_violation(error: httparse::Error, input: &[u8]) -> Violation {
    match error {
        httparse::Error::TooManyHeaders => Violation { status: 431, detail: "there are more than 100 HTTP headers" },
        _ if input.starts_with(b"PRI * HTTP/2") => {
            Violation { status: 505, detail: "unsupported HTTP version; use HTTP/1.1" }
        }
        httparse::Error::HeaderName => bad("a header name is invalid; expected `Name: value` on one line"),
        httparse::Error::HeaderValue => bad("a header value has a control character"),
        _ => bad("the request line is invalid; expected one like `GET /health HTTP/1.1`"),
    }
}
