//! The proxies that use this node as their registry, for the dashboard.
//!
//! A proxy names its scheme and port when it asks for servers: `GET /nodes?service=web&proxy=http:8000`. It does not
//! register as a server, because the polls would reach its backends, and it would vanish from the list when they fail.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_sorted::SortedMap;
use mutirao_wire::ServiceName;
use mutirao_wire::time::Time;

use super::context::Context;
use super::{Response, Servers};

/// A proxy is listed this long after its last request.
const LIFETIME: Duration = Duration::from_secs(15);

/// Further pairs of proxy and service are served, but not listed.
const MAX_LISTED: usize = 256;

/// When each pair of a proxy's URL and a service expires.
#[derive(Default)]
pub struct Followers(SortedMap<(String, ServiceName), Time>);

impl Followers {
    /// The services of each proxy, with their numbers of healthy servers.
    pub fn list(
        &self,
        servers: &Servers,
        node: CoreView<'_>,
        now: Time,
    ) -> SortedMap<String, SortedMap<String, usize>> {
        let mut proxies = SortedMap::<_, SortedMap<_, _>>::new();
        for ((url, service), _) in self.0.iter().filter(|(_, until)| now < **until) {
            proxies
                .entry(url.clone())
                .or_default()
                .insert(service.as_str().to_owned(), servers.count(node, service, now));
        }
        proxies
    }
}

/// Lists the caller if it is a proxy. The host is always its own, so nobody can put a link to another site on the page.
pub(super) fn note(context: &mut Context<'_>, service: Option<&ServiceName>) -> Result<(), Response> {
    let url = context.read("proxy", "http:PORT or https:PORT", |text| {
        let (scheme, port) = text.split_once(':').filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
        Some(format!("{scheme}://{}", SocketAddr::new(context.caller.ip, port.parse().ok()?)))
    })?;
    let Some(key) = url.zip(service.cloned()) else { return Ok(()) };
    let listed = &mut context.api.followers.0;
    let now = context.view.now;
    listed.retain(|other, until| now < *until && *other != key);
    if listed.len() < MAX_LISTED {
        listed.insert(key, now + LIFETIME);
    }
    Ok(())
}
