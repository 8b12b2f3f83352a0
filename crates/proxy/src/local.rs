//! The routes that a proxy answers itself.

use std::net::IpAddr;

use mutirao_http_framing::Head;

/// Called by all event loops, so it must never block.
pub trait LocalRoutes: Send + Sync {
    /// Whether this path, which begins with `/proxy`, is kept from the backends.
    fn serves(&self, path: &str) -> bool;

    /// Appends a whole response with `Connection: close`.
    fn respond(&self, head: &Head<'_>, body: &[u8], peer: IpAddr, encrypted: bool, out: &mut Vec<u8>);
}
