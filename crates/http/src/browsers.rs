//! Protects a node from cross-site requests and DNS rebinding, with which other websites could reach it through a
//! user's browser.
//!
//! A cross-site request is detected from `Origin`, and DNS rebinding from `Host`.

use std::net::Ipv4Addr;

use mutirao_http_framing::Head;
use mutirao_wire::{MAX_QUOTE, quote};

use super::Response;

/// This node's host names, and the other origins that may access it.
#[derive(Default)]
pub struct AllowedSites {
    pub hosts: Vec<String>,
    pub origins: Vec<String>,
    /// Whether names without a dot are accepted, such as those of containers. Only the local network can define them.
    pub local_names: bool,
}

impl AllowedSites {
    /// Rejects a request whose `Host` is not a known name of this node.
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
            Response::refusal(
                403,
                format!(
                    "`{name}` is not a name of this node; use its IP address, or allow the name with the node's \
                     --http-host option"
                ),
            )
        })
    }

    /// Rejects a cross-site request unless its origin is allowed, in which case that origin is returned.
    pub(super) fn check_origin(&self, head: &Head<'_>) -> Result<Option<String>, Response> {
        let is_own = match head.field("origin") {
            Some(origin) if self.origins.iter().any(|allowed| allowed.eq_ignore_ascii_case(origin)) => {
                return Ok(Some(origin.to_owned()));
            }
            // Ignore the scheme, because a proxy may terminate TLS.
            Some(origin) => origin.split_once("://").is_some_and(|(_, host)| host.eq_ignore_ascii_case(head.host)),
            // Browsers fetch images and scripts without `Origin`, so use the `Sec-Fetch-*` headers to detect a
            // cross-site request. Allow one if the user is only following a link, which is harmless.
            None => {
                !matches!(head.field("sec-fetch-site"), Some("cross-site" | "same-site"))
                    || (head.method == "GET" && head.field("sec-fetch-mode") == Some("navigate"))
            }
        };
        let detail = "requests from pages of other sites are blocked; allow a site with --http-origin";
        is_own.then_some(None).ok_or_else(|| Response::refusal(403, detail))
    }
}
