//! HTTP/1.1 without I/O: the API of a node, on top of `http-framing`. `docs/http.md` describes it for users.
//!
//! The event loop keeps one `Api` and a `HttpSession` for each connection. It passes bytes and a view of the node in,
//! and gets response bytes or a request for the core out. Errors are responses; after a framing error the connection
//! ends.
//!
//! ```text
//!   session     one connection: a request at a time, its caller, event streams
//!   browsers    checks Host and Origin
//!   routes      the table of all routes;  context: what a handler gets
//!   response    status codes, validators, compression;  answers: turns answers of the core into responses
//!   tasks, rpc, status, redirect, tokens, values, files, dashboard, documents  the handlers
//!   cluster_nodes  lists the nodes of the whole cluster;  forwarding: the requests that a worker forwards to its master
//!   openapi     describes the routes;  probe: caches the response to /health
//!   class       the few routes of `mutirao class supervisor`
//!   servers     other HTTP servers that have registered here;  proxies: the proxies that poll for them
//!   gate        access control for the routes of `mutirao proxy`
//! ```

mod answers;
mod browsers;
pub mod class;
mod cluster_nodes;
mod context;
mod dashboard;
mod documents;
mod files;
mod forwarding;
pub mod gate;
mod openapi;
mod probe;
mod proxies;
mod redirect;
mod response;
mod routes;
mod rpc;
mod servers;
mod session;
mod status;
mod tasks;
mod tokens;
mod values;

use std::time::Duration;

pub use browsers::AllowedSites;
pub use cluster_nodes::NodeListing;
pub(crate) use documents::dashboard;
pub use documents::{asset, proxy_page};
pub use files::{FileOperation, FileRequest, dependencies_of, outputs_of};
pub use forwarding::ForwardedRequest;
use mutirao_auth::{AccountKey, TokenAuthority};
use mutirao_core::CoreView;
use mutirao_wire::time::Time;
pub use response::{JSON, Response, ResponseOptions, reason};
pub(crate) use servers::ServerRegistry;
pub use servers::{PollResult, ServerRegistration};
pub use session::{HttpCaller, HttpSession, PendingAction};
pub use tasks::MAX_RELAYED_WAIT;
pub use tokens::refuse_dashboard;

/// The state shared by all HTTP connections of a node.
#[derive(Default)]
pub struct Api {
    sites: AllowedSites,
    pub servers: ServerRegistry,
    pub proxies: proxies::ProxyRegistry,
    date: response::DateField,
    health: status::CachedHealth,
    probe: probe::ProbeCache,
    totals: status::ResponseTotals,
    uploads: values::UploadCounter,
}

impl Api {
    pub fn new(sites: AllowedSites) -> Api {
        Api { sites, ..Api::default() }
    }
}

/// A view of the node at the time of a request or response.
#[derive(Clone, Copy)]
pub struct NodeView<'a> {
    pub node: CoreView<'a>,
    /// The key with which callers prove their account, on a system that does not name the owners of sockets.
    pub account_key: Option<&'a AccountKey>,
    pub authority: &'a TokenAuthority,
    pub now: Time,
    /// The time since 1970.
    pub wall: Duration,
}
