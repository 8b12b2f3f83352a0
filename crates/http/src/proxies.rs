//! Tracks the proxies that use this node as their registry, so that the dashboard can list them.
//!
//! A proxy reports its scheme and port when it requests servers: `GET /nodes?service=web&proxy=http:8000`. It does not
//! register as a server, because health polls would be forwarded to its backends, and their failure would remove it
//! from the list.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_wire::ServiceName;
use mutirao_wire::time::Time;

use super::context::RequestContext;
use super::{Response, ServerRegistry};

/// A proxy is listed this long after its last request.
const LIFETIME: Duration = Duration::from_secs(15);

/// The maximum number of (proxy, service) pairs listed. Further ones are served but not listed.
const MAX_LISTED: usize = 256;

/// The expiry time of each (proxy URL, service) pair.
#[derive(Default)]
pub struct ProxyRegistry(BTreeMap<(String, ServiceName), Time>);

impl ProxyRegistry {
    /// The services of each proxy, with their numbers of healthy servers.
    pub fn list(
        &self,
        servers: &ServerRegistry,
        node: CoreView<'_>,
        now: Time,
    ) -> BTreeMap<String, BTreeMap<String, usize>> {
        let mut proxies = BTreeMap::<_, BTreeMap<_, _>>::new();
        for ((url, service), _) in self.0.iter().filter(|(_, until)| now < **until) {
            proxies
                .entry(url.clone())
                .or_default()
                .insert(service.as_str().to_owned(), servers.count(node, service, now));
        }
        proxies
    }
}

/// Records the caller if it is a proxy. The host in the recorded URL is always the caller's own IP address, so nobody
/// can put a link to another site on the dashboard.
pub(super) fn record_proxy(context: &mut RequestContext<'_>, service: Option<&ServiceName>) -> Result<(), Response> {
    let url = context.parse_parameter("proxy", "http:PORT or https:PORT", |text| {
        let (scheme, port) = text.split_once(':').filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
        Some(format!("{scheme}://{}", SocketAddr::new(context.caller.ip, port.parse().ok()?)))
    })?;
    let Some(key) = url.zip(service.cloned()) else { return Ok(()) };
    let listed = &mut context.api.proxies.0;
    let now = context.view.now;
    listed.retain(|other, until| now < *until && *other != key);
    if listed.len() < MAX_LISTED {
        listed.insert(key, now + LIFETIME);
    }
    Ok(())
}
