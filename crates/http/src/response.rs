//! Builds and serialises HTTP responses, including security headers, ETags and compression.

use std::borrow::Cow;
use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use mutirao_wire::cause::Cause;
use mutirao_wire::{ErrorAnswer, ErrorCode, push_number};
use serde_json::{Value, json};

use mutirao_http_framing::{Head, Violation};

pub const JSON: &str = "application/json";
pub(super) const HTML: &str = "text/html; charset=utf-8";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
pub(super) const BYTES: &str = "application/octet-stream";
pub(super) const EVENT_STREAM: &str = "text/event-stream";

const DATA_POLICY: &str = "default-src 'none'; frame-ancestors 'none'";
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Smaller bodies are not compressed, because they fit in one packet anyway.
const MIN_COMPRESSED_BYTES: usize = 1024;

/// A response, before it is adapted to the request.
#[derive(Debug)]
pub struct Response {
    pub(super) status: u16,
    pub(super) content_type: &'static str,
    body: Cow<'static, [u8]>,
    /// The length of a file body that the caller sends separately.
    file_bytes: u64,
    /// Additional header lines, each ending in CR LF.
    fields: Vec<u8>,
    /// The code of an error, for the metrics.
    pub(super) code: Option<ErrorCode>,
}

/// The properties of a request that determine how its response is written.
#[derive(Clone, Debug, Default)]
pub struct ResponseOptions {
    pub(super) head_only: bool,
    pub keep_alive: bool,
    pub(super) is_http_10: bool,
    /// Whether the response gets an `ETag`.
    pub(super) has_etag: bool,
    /// The cross-site origin that may read the response (CORS).
    pub(super) origin: Option<String>,
    gzip: bool,
    if_none_match: Vec<String>,
}

impl ResponseOptions {
    pub fn from_request(head: &Head<'_>) -> ResponseOptions {
        ResponseOptions {
            head_only: head.method == "HEAD",
            keep_alive: head.keep_alive,
            is_http_10: head.is_http_10,
            has_etag: matches!(head.method, "GET" | "HEAD"),
            origin: None,
            gzip: accepts(head, "accept-encoding", "gzip"),
            if_none_match: head.list("if-none-match").map(|tag| tag.trim_start_matches("W/").to_owned()).collect(),
        }
    }
}

/// Whether a header such as `Accept` lists `value` with a non-zero weight.
pub(super) fn accepts(head: &Head<'_>, field: &str, value: &str) -> bool {
    head.list(field).any(|item| {
        let mut parts = item.split(';').map(str::trim_ascii);
        let refuses = |(key, weight): (&str, &str)| key.eq_ignore_ascii_case("q") && weight.parse() == Ok(0.0);
        parts.next().is_some_and(|name| name.eq_ignore_ascii_case(value))
            && !parts.filter_map(|part| part.split_once('=')).any(refuses)
    })
}

/// A cache for the `Date` header, reformatted at most once a second.
#[derive(Default)]
pub(super) struct DateField(Option<u64>, String);

impl DateField {
    pub(super) fn at(&mut self, wall: Duration) -> &str {
        if self.0.replace(wall.as_secs()) != self.0 {
            self.1 = httpdate::fmt_http_date(UNIX_EPOCH + wall);
        }
        &self.1
    }
}

impl Response {
    /// A response with status 200.
    pub fn new(content_type: &'static str, body: impl Into<Cow<'static, [u8]>>) -> Response {
        Response { status: 200, content_type, body: body.into(), file_bytes: 0, fields: Vec::new(), code: None }
    }

    pub fn json(value: &Value) -> Response {
        Response::new(JSON, format!("{value}\n").into_bytes())
    }

    /// The response head for a file body of this size, which the caller sends separately.
    pub fn file(file_bytes: u64) -> Response {
        Response { file_bytes, ..Response::new(BYTES, &[]) }.with_header("Accept-Ranges", "bytes")
    }

    /// The response head for server-sent events. It also disables buffering in nginx.
    pub fn event_stream() -> Response {
        Response::new(EVENT_STREAM, &[]).with_header("X-Accel-Buffering", "no")
    }

    /// An error with a code of the line protocol.
    pub fn error(code: ErrorCode, detail: impl Into<String>) -> Response {
        ErrorAnswer::new("", code, detail).into()
    }

    /// An HTTP-specific error, whose code is the name of the status, such as `METHOD_NOT_ALLOWED`.
    pub fn refusal(status: u16, detail: impl Into<String>) -> Response {
        let code = ErrorCode::parse(&reason(status).to_ascii_uppercase().replace(' ', "_"));
        Response::from(ErrorAnswer { retry: status == 408, ..ErrorAnswer::new("", code, detail) }).status(status)
    }

    /// Adds `cause` to the body of an error.
    pub fn with_cause(self, cause: Cause) -> Response {
        let mut error: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        error["cause"] = cause.as_str().into();
        Response { body: Response::json(&error).body, ..self }
    }

    pub fn status(self, status: u16) -> Response {
        Response { status, ..self }
    }

    /// Sets the status, and adds its standard header: `WWW-Authenticate` for 401, or `Retry-After` for 503.
    pub fn with_error_fields(self, status: u16) -> Response {
        let response = self.status(status);
        match status {
            401 => response.with_header("WWW-Authenticate", "Bearer realm=\"mutirao\""),
            503 => response.with_header("Retry-After", "1"),
            _ => response,
        }
    }

    /// Adds a header. Control characters are percent-encoded to prevent header injection.
    pub fn with_header(mut self, name: &str, value: &str) -> Response {
        let value: Cow<'_, str> = percent_encoding::utf8_percent_encode(value, percent_encoding::CONTROLS).into();
        push_field(&mut self.fields, name, &value);
        self
    }

    /// Serialises the response according to the request's options. A matching ETag changes the status to 304.
    pub fn write(&mut self, options: &ResponseOptions, date: &str, out: &mut Vec<u8>) {
        let streams = self.content_type == EVENT_STREAM;
        let has_etag = options.has_etag && self.status == 200 && !streams;
        if has_etag {
            let tag = format!("\"{:x}-{:08x}\"", self.body.len(), crc32fast::hash(&self.body));
            if options.if_none_match.iter().any(|known| *known == tag || known == "*") {
                self.status = 304;
            }
            // The ETag is weak, because the compressed and uncompressed bodies share it.
            push_field(&mut self.fields, "ETag", &format!("W/{tag}"));
            push_field(&mut self.fields, "Vary", "Accept, Accept-Encoding, Origin");
        }
        out.extend_from_slice(b"HTTP/1.1 ");
        push_number(out, self.status.into());
        out.push(b' ');
        out.extend_from_slice(reason(self.status).as_bytes());
        out.extend_from_slice(b"\r\n");
        push_field(out, "Date", date);
        push_field(out, "Cache-Control", if has_etag { "no-cache" } else { "no-store" });
        push_field(out, "X-Content-Type-Options", "nosniff");
        push_field(out, "Content-Security-Policy", if self.content_type == HTML { PAGE_POLICY } else { DATA_POLICY });
        out.extend_from_slice(&self.fields);
        if let Some(origin) = &options.origin {
            push_field(out, "Access-Control-Allow-Origin", origin);
            push_field(out, "Access-Control-Expose-Headers", "*");
        }
        if !options.keep_alive || options.is_http_10 {
            push_field(out, "Connection", if options.keep_alive { "keep-alive" } else { "close" });
        }
        if matches!(self.status, 204 | 304) {
            return out.extend_from_slice(b"\r\n");
        }
        push_field(out, "Content-Type", self.content_type);
        if streams {
            let end = if options.is_http_10 { "\r\n" } else { "Transfer-Encoding: chunked\r\n\r\n" };
            return out.extend_from_slice(end.as_bytes());
        }
        self.write_body(options, out);
    }

    fn write_body(&mut self, options: &ResponseOptions, out: &mut Vec<u8>) {
        // Skip binary bodies: compressing a large shared value would block the event loop.
        if options.gzip && self.content_type != BYTES && self.body.len() >= MIN_COMPRESSED_BYTES {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            let compressed = encoder.write_all(&self.body).and_then(|()| encoder.finish());
            self.body = compressed.expect("writing to memory does not fail").into();
            push_field(out, "Content-Encoding", "gzip");
        }
        out.extend_from_slice(b"Content-Length: ");
        push_number(out, self.body.len() as u64 + self.file_bytes);
        out.extend_from_slice(b"\r\n\r\n");
        if !options.head_only {
            out.extend_from_slice(&self.body);
        }
    }
}

impl From<ErrorAnswer> for Response {
    fn from(ErrorAnswer { code, detail, retry, cause, .. }: ErrorAnswer) -> Response {
        let mut error = json!({ "error": code.as_str(), "detail": detail, "retry": retry });
        if let Some(cause) = cause {
            error["cause"] = cause.as_str().into();
        }
        let body = Response::json(&error);
        let status = status_of(&code);
        Response { code: Some(code), ..body }.with_error_fields(status)
    }
}

impl From<Violation> for Response {
    fn from(violation: Violation) -> Response {
        Response::refusal(violation.status, violation.detail)
    }
}

#[inline(always)]
fn push_field(out: &mut Vec<u8>, name: &str, value: &str) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value.as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn status_of(code: &ErrorCode) -> u16 {
    use ErrorCode::*;
    match code {
        BadJson | NotAnObject | MissingField | BadField => 400,
        Unauthorized => 401,
        Forbidden | NotNative | NotAMember => 403,
        UnknownTask | NotFound | NoService => 404,
        LineTooSlow => 408,
        WrongState | NotAMaster | Held | Over | Claimed | OtherProtocol => 409,
        LineTooLong => 413,
        Failed => 422,
        Lost | Other(_) => 502,
        Busy | Stopping | QueueFull | StoreFailed | NoQuorum | NoLeader | NoGroup => 503,
        TimedOut | StoreSlow => 504,
    }
}

pub fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        202 => "Accepted",
        204 => "No Content",
        206 => "Partial Content",
        304 => "Not Modified",
        307 => "Temporary Redirect",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        409 => "Conflict",
        412 => "Precondition Failed",
        413 => "Content Too Large",
        414 => "URI Too Long",
        415 => "Unsupported Media Type",
        416 => "Range Not Satisfiable",
        417 => "Expectation Failed",
        422 => "Unprocessable Content",
        431 => "Request Header Fields Too Large",
        502 => "Bad Gateway",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        505 => "HTTP Version Not Supported",
        507 => "Insufficient Storage",
        _ => "",
    }
}
