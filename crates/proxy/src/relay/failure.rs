//! Why a request was not served, and the response that says so. It never names a backend's address.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use mutirao_http_framing::Violation;

use crate::Counters;

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) status: u16,
    /// The error type of RFC 9209.
    kind: &'static str,
    pub(super) reason: Cow<'static, str>,
    /// A better reason for the operator, which may name the backend.
    pub(super) private_reason: Option<Box<str>>,
}

impl Failure {
    pub(super) fn new(status: u16, kind: &'static str, reason: impl Into<Cow<'static, str>>) -> Failure {
        Failure { status, kind, reason: reason.into(), private_reason: None }
    }

    /// A request that the proxy does not accept.
    pub(super) fn of_request(status: u16, reason: &'static str) -> Failure {
        Failure::new(status, "http_request_error", reason)
    }

    /// A response that the proxy cannot forward.
    pub(super) fn of_response(detail: &str) -> Failure {
        Failure::new(502, "http_protocol_error", format!("the backend sent an invalid response: {detail}"))
    }

    /// An error on the connection to a backend.
    pub(super) fn of_connection(error: &io::Error) -> Failure {
        match error.kind() {
            ErrorKind::ConnectionRefused => {
                Failure::new(502, "connection_refused", "the backend refused the connection")
            }
            ErrorKind::UnexpectedEof => Failure::new(
                502,
                "connection_terminated",
                "the backend closed the connection before its response was complete",
            ),
            ErrorKind::InvalidData => Failure {
                private_reason: Some(error.to_string().replace("--tls-ca", "--backend-ca").into()),
                ..Failure::new(502, "tls_protocol_error", "TLS to the backend failed; check its certificate")
            },
            kind => Failure::new(502, "connection_terminated", format!("the connection to the backend failed: {kind}")),
        }
    }

    /// Counts the failure, and writes its response. `connection`: the line of that field, or nothing.
    pub(super) fn respond(&self, id: &str, connection: &str, has_body: bool, counters: &Counters, out: &mut Vec<u8>) {
        let Failure { status, kind, reason, .. } = self;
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

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Failure {
        Failure::of_request(violation.status, violation.detail)
    }
}
