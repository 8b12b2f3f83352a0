//! The interface for endpoints that the proxy answers itself, such as its status page, instead of forwarding them.

use std::net::IpAddr;

use mutirao_http_framing::Head;

/// A handler for the proxy's own endpoints. All event loops call it, so it must never block.
pub trait LocalRoutes: Send + Sync {
    /// Whether the proxy serves this path itself instead of forwarding it. The path starts with `/proxy`.
    fn serves(&self, path: &str) -> bool;

    /// Appends a whole response with `Connection: close`.
    fn respond(&self, head: &Head<'_>, body: &[u8], peer: IpAddr, encrypted: bool, out: &mut Vec<u8>);
}
