//! Keeps pages of other sites from using a node through the browser of somebody who can reach it.
//!
//! Such a page either sends a cross-site request, which `Origin` shows, or points its own name at the node (DNS
//! rebinding), which `Host` shows.

use std::net::Ipv4Addr;

use mutirao_http_framing::Head;
use mutirao_wire::{MAX_QUOTE, quote};

use super::Response;

/// The names of this node, and the other sites that may use it.
#[derive(Default)]
pub struct Sites {
    pub hosts: Vec<String>,
    pub origins: Vec<String>,
    /// Whether names without a dot are accepted, such as those of containers. Only the local network can define them.
    pub local_names: bool,
}

impl Sites {
    /// Refuses a request for a name that is not known to belong to this node.
    pub(super) fn check_host(&self, head: &Head<'_>) -> Result<(), Response> {
        let name = head.host_name().trim_end_matches('.');
        let is_own = name.parse::<Ipv4Addr>().is_ok()
            || name.starts_with('[')
            || name.is_empty()
            || name.eq_ignore_ascii_case("localhost")
            || (self.local_names && !name.contains('.'))
            || self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name));
        is_own.then_some(()).ok_or_else(|| {
            let name = quote(name, MAX_QUOTE);
            Response::refusal(403, format!("`{name}` is not a name of this node; use its IP address, or --http-host"))
        })
    }

    /// Refuses a request that another site has caused. Returns the origin of a site that is allowed to.
    pub(super) fn check_origin(&self, head: &Head<'_>) -> Result<Option<String>, Response> {
        let is_own = match head.field("origin") {
            Some(origin) if self.origins.iter().any(|allowed| allowed.eq_ignore_ascii_case(origin)) => {
                return Ok(Some(origin.to_owned()));
            }
            // The scheme may differ, because a proxy may end TLS.
            Some(origin) => origin.split_once("://").is_some_and(|(_, host)| host.eq_ignore_ascii_case(head.host)),
            // Images and scripts are fetched without `Origin`. Following a link is harmless.
            None => {
                !matches!(head.field("sec-fetch-site"), Some("cross-site" | "same-site"))
                    || (head.method == "GET" && head.field("sec-fetch-mode") == Some("navigate"))
            }
        };
        let detail = "pages of other sites may not use this server; a node allows one with --http-origin";
        is_own.then_some(None).ok_or_else(|| Response::refusal(403, detail))
    }
}
