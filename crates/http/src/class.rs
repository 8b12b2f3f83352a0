//! The HTTP side of a supervisor: the dashboard, and reports by POST. A connection carries one request.

use std::time::Duration;

use mutirao_http_framing::{Head, Reader};
use mutirao_wire::ErrorCode;
use mutirao_wire::time::Time;
use serde_json::json;

use super::response::{DateField, Delivery, EVENT_STREAM, JSON};
use super::{Response, Sites, asset, dashboard};

/// What a request needs from the supervisor.
pub trait Backend {
    /// The state as JSON.
    fn state(&mut self) -> String;
    /// Makes the events of the feed follow the response. False if there are too many viewers.
    fn subscribe(&mut self) -> bool;
    /// Takes a report, or says why not.
    fn report(&mut self, body: &[u8]) -> Result<(), String>;
}

/// One request and its response.
pub struct Exchange<'a> {
    pub reader: Reader,
    pub sites: &'a Sites,
    pub encrypted: bool,
}

impl Exchange<'_> {
    /// Takes more of the request. Returns whether the response is now in `out`. `now` counts from 1970.
    pub fn read(&mut self, mut input: &[u8], now: Time, backend: &mut impl Backend, out: &mut Vec<u8>) -> bool {
        let mut delivery = Delivery::default();
        let read = self.reader.read(&mut input, now, out, |head, body| {
            delivery = Delivery::of(head);
            self.sites.check_origin(head)?;
            // A page that has pointed its name at this port has no certificate for it, and its POST has an `Origin`.
            if !self.encrypted && (head.method != "POST" || head.field("origin").is_some()) {
                self.sites.check_host(head)?;
            }
            route(head, body, backend)
        });
        let Some(read) = read.transpose() else { return false };
        let (Ok(mut response) | Err(mut response)) = read.unwrap_or_else(|violation| Err(violation.into()));
        // As in HTTP/1.0, a stream ends with its connection and needs no chunks.
        delivery.keep_alive = false;
        delivery.is_http_10 = true;
        response.write(&delivery, DateField::default().at(Duration::from_micros(now.as_micros())), out);
        true
    }
}

fn route(head: &Head<'_>, body: &[u8], backend: &mut impl Backend) -> Result<Response, Response> {
    let ok = Response::json(&json!({ "status": "ok" }));
    match head.path {
        _ if head.method == "POST" => backend.report(body).map(|()| ok).map_err(|cause| Response::refusal(400, cause)),
        _ if !matches!(head.method, "GET" | "HEAD") => {
            Err(Response::refusal(405, "send reports with POST").with("Allow", "GET, HEAD, POST"))
        }
        "/" => Ok(dashboard("")),
        "/health" => Ok(ok),
        "/cluster/state" => Ok(Response::new(JSON, backend.state().into_bytes())),
        "/cluster/stream" if head.method == "HEAD" || backend.subscribe() => Ok(Response::new(EVENT_STREAM, b"")),
        "/cluster/stream" => Err(Response::error(ErrorCode::Busy, "there are too many viewers; try again later")),
        path => asset(path).ok_or_else(|| Response::refusal(404, "a supervisor has no such page; open /")),
    }
}
