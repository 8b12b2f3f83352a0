//! The load balancer: a reverse proxy for HTTP/1.1. `docs/proxy.md` describes it for users.

mod forwarding;

pub(crate) use forwarding::Forwarding;
