//! The proxy's admin endpoints: status, metrics, web page and backend management. None of them blocks. See
//! `docs/proxy.md` for user documentation.

mod report;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use mutirao_auth::Secret;
use mutirao_http::gate::{ProxyGate, write_last};
use mutirao_http::{JSON, Response, asset, proxy_page};
use mutirao_http_framing::Head;
use mutirao_os::wall_clock;
use mutirao_runtime::metrics::Metrics;
use mutirao_transport::exposure::is_this_machine;
use mutirao_wire::{ErrorCode, Permission};
use serde::Deserialize;
use serde_json::json;

use super::{ChangeError, LocalRoutes, ProxyState};

pub struct AdminRoutes {
    shared: Arc<ProxyState>,
    gate: ProxyGate,
    is_insecure: bool,
    more_metrics: Box<dyn Fn() -> String + Send + Sync>,
}

enum Resource {
    Status,
    Metrics,
    Backends,
    Document(Response),
}

impl Resource {
    fn from_path(path: &str) -> Option<Resource> {
        Some(match path.strip_prefix("/proxy")? {
            "/status" => Resource::Status,
            "/metrics" => Resource::Metrics,
            "/backends" => Resource::Backends,
            "/" => Resource::Document(proxy_page()),
            other => Resource::Document(asset(other)?),
        })
    }
}

/// The body of `POST /proxy/backends`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `action` and `url`")]
struct BackendChange {
    action: String,
    url: String,
    weight: Option<u32>,
    route: Option<String>,
}

impl AdminRoutes {
    /// Creates the routes. Without a secret, they serve only callers on this machine.
    pub fn new(shared: Arc<ProxyState>, secret: Option<Secret>) -> AdminRoutes {
        AdminRoutes { shared, gate: ProxyGate::new(secret), is_insecure: false, more_metrics: Box::new(String::new) }
    }

    /// Sets whether browsers on other machines are asked for a token even without TLS.
    pub fn insecure(self, is_insecure: bool) -> AdminRoutes {
        AdminRoutes { is_insecure, ..self }
    }

    /// Appends the output of `more_metrics` to each scrape. The function must not block.
    pub fn with_metrics(self, more_metrics: Box<dyn Fn() -> String + Send + Sync>) -> AdminRoutes {
        AdminRoutes { more_metrics, ..self }
    }

    fn handle(&self, head: &Head<'_>, body: &[u8], peer: IpAddr, encrypted: bool) -> Result<Response, Response> {
        let resource =
            Resource::from_path(head.path).ok_or_else(|| Response::refusal(404, "the proxy has no such page"))?;
        let (permission, methods) = match resource {
            Resource::Backends => (Permission::Admin, "POST"),
            _ => (Permission::Read, "GET, HEAD"),
        };
        let may_prompt = encrypted || self.is_insecure || is_this_machine(peer);
        self.gate.admit(head, peer, may_prompt, permission, wall_clock())?;
        if methods.split(", ").all(|method| method != head.method) {
            return Err(
                Response::refusal(405, format!("`{}` allows only {methods}", head.path)).with_header("Allow", methods)
            );
        }
        let now = Instant::now();
        Ok(match resource {
            Resource::Status => {
                let status = report::status(&self.shared, self.gate.is_protected(), now);
                Response::new(JSON, format!("{status:#}\n").into_bytes())
            }
            Resource::Metrics => Response::new(
                Metrics::CONTENT_TYPE,
                (report::metrics(&self.shared, now) + &(self.more_metrics)()).into_bytes(),
            ),
            Resource::Backends => self.change_backend(body, peer, now)?,
            Resource::Document(document) => document,
        })
    }

    fn change_backend(&self, body: &[u8], peer: IpAddr, now: Instant) -> Result<Response, Response> {
        let refusal = |code, cause: &str| Response::error(code, format!("{cause}; nothing was changed"));
        let BackendChange { action, url, weight, route } = serde_json::from_slice(body).map_err(|error| {
            let code = if error.is_data() { ErrorCode::BadField } else { ErrorCode::BadJson };
            refusal(code, &format!("the body is invalid: {error}"))
        })?;
        let changed = match &*action {
            "add" => self.shared.add(route.as_deref(), &url, weight),
            "drain" | "remove" if weight.is_some() || route.is_some() => {
                Err(ChangeError::Invalid(format!("{action} applies to all routes, and takes no `route` or `weight`")))
            }
            "drain" => self.shared.drain(&url),
            "remove" => self.shared.remove(&url),
            _ => Err(ChangeError::Invalid("`action` is unknown; expected add, drain or remove".to_owned())),
        };
        let backend = changed.map_err(|error| match error {
            ChangeError::Unknown(cause) => Response::refusal(404, cause),
            ChangeError::Invalid(cause) => refusal(ErrorCode::BadField, &cause),
        })?;
        log::info!("{peer} asked to {action} backend {}", backend.url);
        Ok(Response::json(&json!({ "url": backend.url, "backend": backend.report(now) })))
    }
}

impl LocalRoutes for AdminRoutes {
    fn serves(&self, path: &str) -> bool {
        Resource::from_path(path).is_some()
    }

    fn respond(&self, head: &Head<'_>, body: &[u8], peer: IpAddr, encrypted: bool, out: &mut Vec<u8>) {
        let (Ok(response) | Err(response)) = self.handle(head, body, peer, encrypted);
        write_last(response, head, wall_clock(), out);
    }
}
