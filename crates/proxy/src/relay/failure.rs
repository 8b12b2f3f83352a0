//! Proxy errors and their HTTP responses. A response never reveals a backend's address.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use mutirao_http_framing::Violation;

use crate::Counters;

#[derive(Debug)]
pub(super) struct ProxyFailure {
    pub(super) status: u16,
    /// The error type of RFC 9209.
    kind: &'static str,
    pub(super) reason: Cow<'static, str>,
    /// A more detailed reason for the operator, which may identify the backend.
    pub(super) private_reason: Option<Box<str>>,
}

impl ProxyFailure {
    pub(super) fn new(status: u16, kind: &'static str, reason: impl Into<Cow<'static, str>>) -> ProxyFailure {
        ProxyFailure { status, kind, reason: reason.into(), private_reason: None }
    }

    /// A request that the proxy does not accept.
    pub(super) fn bad_request(status: u16, reason: &'static str) -> ProxyFailure {
        ProxyFailure::new(status, "http_request_error", reason)
    }

    /// A response that the proxy cannot forward.
    pub(super) fn bad_response(detail: &str) -> ProxyFailure {
        ProxyFailure::new(502, "http_protocol_error", format!("the backend sent an invalid response: {detail}"))
    }

    /// An error on the connection to a backend.
    pub(super) fn connection_error(error: &io::Error) -> ProxyFailure {
        match error.kind() {
            ErrorKind::ConnectionRefused => {
                ProxyFailure::new(502, "connection_refused", "the backend refused the connection")
            }
            ErrorKind::UnexpectedEof => ProxyFailure::new(
                502,
                "connection_terminated",
                "the backend closed the connection before its response was complete",
            ),
            ErrorKind::InvalidData => ProxyFailure {
                private_reason: Some(error.to_string().replace("--tls-ca", "--backend-ca").into()),
                ..ProxyFailure::new(502, "tls_protocol_error", "TLS to the backend failed; check its certificate")
            },
            kind => {
                ProxyFailure::new(502, "connection_terminated", format!("the connection to the backend failed: {kind}"))
            }
        }
    }

    /// Counts the failure and writes its response. `connection` is the `Connection` header line, or empty.
    pub(super) fn respond(&self, id: &str, connection: &str, has_body: bool, counters: &Counters, out: &mut Vec<u8>) {
        let ProxyFailure { status, kind, reason, .. } = self;
        let counter = match status {
            404 => &counters.no_route,
            502 => &counters.bad_gateway,
            503 => &counters.unavailable,
            504 => &counters.gateway_timeout,
            _ => &counters.bad_requests,
        };
        counter.fetch_add(1, Relaxed);
        let error = mutirao_http::reason(*status);
        let body = serde_json::json!({ "error": error, "reason": reason, "request_id": id }).to_string() + "\n";
        let retry = if *status == 503 { "Retry-After: 1\r\n" } else { "" };
        let head = format!(
            "HTTP/1.1 {status} {error}\r\nDate: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
             Cache-Control: no-store\r\nProxy-Status: mutirao; error={kind}\r\n{retry}{connection}\r\n",
            httpdate::fmt_http_date(SystemTime::now()),
            body.len(),
        );
        out.extend_from_slice(head.as_bytes());
        if has_body {
            out.extend_from_slice(body.as_bytes());
        }
    }
}

impl From<Violation> for ProxyFailure {
    fn from(violation: Violation) -> ProxyFailure {
        ProxyFailure::bad_request(violation.status, violation.detail)
    }
}
