//! The HTTP interface of the course's supervisor: its dashboard, and reports sent by POST. Each connection carries one
//! request.

use std::time::Duration;

use mutirao_http_framing::{Head, Reader};
use mutirao_wire::ErrorCode;
use mutirao_wire::time::Time;
use serde_json::json;

use super::response::{DateField, EVENT_STREAM, JSON, ResponseOptions};
use super::{AllowedSites, Response, asset, dashboard};

/// The supervisor operations that the routes use.
pub trait SupervisorBackend {
    /// The dashboard state as JSON.
    fn state(&mut self) -> String;
    /// Subscribes the connection to the event feed, which follows the response. False if there are too many viewers.
    fn subscribe(&mut self) -> bool;
    /// Accepts a report, or returns why it is refused.
    fn report(&mut self, body: &[u8]) -> Result<(), String>;
}

/// One request and its response.
pub struct SupervisorExchange<'a> {
    pub reader: Reader,
    pub sites: &'a AllowedSites,
    pub encrypted: bool,
}

impl SupervisorExchange<'_> {
    /// Feeds more bytes of the request. Returns whether the response has been written to `out`. `now` is the time
    /// since 1970.
    pub fn read(
        &mut self,
        mut input: &[u8],
        now: Time,
        backend: &mut impl SupervisorBackend,
        out: &mut Vec<u8>,
    ) -> bool {
        let mut options = ResponseOptions::default();
        let read = self.reader.read(&mut input, now, out, |head, body| {
            options = ResponseOptions::from_request(head);
            self.sites.check_origin(head)?;
            // Guard against DNS rebinding. The check is not needed with TLS, because an attacker has no valid
            // certificate for this port, nor for a POST without `Origin`, because a browser's POST always carries one.
            if !self.encrypted && (head.method != "POST" || head.field("origin").is_some()) {
                self.sites.check_host(head)?;
            }
            route(head, body, backend)
        });
        let Some(read) = read.transpose() else { return false };
        let (Ok(mut response) | Err(mut response)) = read.unwrap_or_else(|violation| Err(violation.into()));
        // As in HTTP/1.0, a stream ends with its connection and needs no chunks.
        options.keep_alive = false;
        options.is_http_10 = true;
        response.write(&options, DateField::default().at(Duration::from_micros(now.as_micros())), out);
        true
    }
}

fn route(head: &Head<'_>, body: &[u8], backend: &mut impl SupervisorBackend) -> Result<Response, Response> {
    let ok = Response::json(&json!({ "status": "ok" }));
    match head.path {
        _ if head.method == "POST" => backend.report(body).map(|()| ok).map_err(|cause| Response::refusal(400, cause)),
        _ if !matches!(head.method, "GET" | "HEAD") => {
            Err(Response::refusal(405, "send reports with POST").with_header("Allow", "GET, HEAD, POST"))
        }
        "/" => Ok(dashboard("")),
        "/health" => Ok(ok),
        "/cluster/state" => Ok(Response::new(JSON, backend.state().into_bytes())),
        "/cluster/stream" if head.method == "HEAD" || backend.subscribe() => Ok(Response::new(EVENT_STREAM, b"")),
        "/cluster/stream" => Err(Response::error(ErrorCode::Busy, "there are too many viewers; try again later")),
        path => {
            asset(path).ok_or_else(|| Response::refusal(404, "this server has no such page; its dashboard is at /"))
        }
    }
}
