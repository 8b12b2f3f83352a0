//! HTTP/1.1 without I/O: the API of a node, on top of `http-framing`. `docs/http.md` describes it for users.
//!
//! The event loop keeps one `Api` and a `Session` for each connection. It passes bytes and a view of the node in, and
//! gets response bytes or a request for the core out. Errors are responses; after a framing error the connection ends.
//!
//! ```text
//!   session     one connection: a request at a time, its caller, event streams
//!   browsers    checks Host and Origin
//!   routes      the table of all routes;  context: what a handler gets
//!   response    status codes, validators, compression;  answers: turns answers of the core into responses
//!   tasks, rpc, status, redirect, tokens, values, files, dashboard, documents  the handlers
//!   roll_call   lists the nodes of the whole cluster;  upward: what a worker passes on to its master
//!   openapi     describes the routes;  probe: caches the response to /health
//!   class       the few routes of `node class supervisor`
//!   servers     other HTTP servers that have registered here;  followers: the proxies that ask for them
//!   gate        who may use the routes of `node proxy`
//! ```

mod answers;
mod browsers;
pub mod class;
mod context;
mod dashboard;
mod documents;
mod files;
mod followers;
pub mod gate;
mod openapi;
mod probe;
mod redirect;
mod response;
mod roll_call;
mod routes;
mod rpc;
mod servers;
mod session;
mod status;
mod tasks;
mod tokens;
mod upward;
mod values;

use std::time::Duration;

pub use browsers::Sites;
pub(crate) use documents::dashboard;
pub use documents::{asset, proxy_page};
pub use files::{Operation, Transfer, outputs_of, predecessors_of};
use mutirao_auth::Authority;
use mutirao_core::CoreView;
use mutirao_wire::time::Time;
pub use response::{Delivery, JSON, Response, reason};
pub use roll_call::RollCall;
pub(crate) use servers::Servers;
pub use servers::{Polled, Registration};
pub use session::{Caller, Need, Session};
pub use tasks::MAX_RELAYED_WAIT;
pub use upward::Upward;

/// What all HTTP connections of a node share.
#[derive(Default)]
pub struct Api {
    sites: Sites,
    pub servers: Servers,
    pub followers: followers::Followers,
    date: response::DateField,
    health: status::Health,
    probe: probe::ProbeCache,
    totals: status::Totals,
    uploads: values::Uploads,
}

impl Api {
    pub fn new(sites: Sites) -> Api {
        Api { sites, ..Api::default() }
    }
}

/// The node at the moment of a request or a response.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub node: CoreView<'a>,
    pub authority: &'a Authority,
    /// The key of the tickets that this master has given to workers.
    pub passes: Option<&'a mutirao_auth::Secret>,
    pub now: Time,
    /// The time since 1970.
    pub wall: Duration,
}
