//! Messages about services: their names, offers and calls.

use std::time::Duration;

use smol_str::SmolStr;

use crate::declaration::codecs::{AtMost, Ignored, Method, Offers, Opaque, OrElse, Passed, Service, UpTo, ms};
use crate::declaration::declare::{Sparse, declare, words};
use crate::declaration::scan::all_bytes;
use crate::names::small;
use crate::{DEFAULT_CALL, Json, MAX_CALL, MAX_DESCRIPTION, MAX_NAME_BYTES, MAX_VERSION, Role, ServerId, quote};

/// The name of a service or of a method: 1 to 64 ASCII letters, digits, `_` and `-`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServiceName(SmolStr);

/// The name of an app. It has the same form as that of a service.
pub type AppName = ServiceName;

/// The name of a batch. It has the same form as that of a service.
pub type BatchName = ServiceName;

/// The name of a queue. It has the same form as that of a service.
pub type QueueName = ServiceName;

/// The name of a set of files. It has the same form as that of a service.
pub type SetName = ServiceName;

impl ServiceName {
    /// Makes a name. `None` if `text` is not a valid one.
    #[inline]
    pub fn new(text: impl AsRef<str>) -> Option<ServiceName> {
        let text = text.as_ref();
        let fits = !text.is_empty()
            && text.len() <= MAX_NAME_BYTES
            && all_bytes(text, |byte| byte.is_ascii_alphanumeric() | (byte == b'_') | (byte == b'-'));
        fits.then(|| ServiceName(small(text)))
    }

    /// Any text in place of a name. It must never go on the wire as one.
    pub(crate) fn unchecked(text: &str) -> ServiceName {
        ServiceName(small(text))
    }

    /// The version and the description, if this is the entry of [`ServiceOffer::described`].
    fn about(&self) -> Option<(&str, &str)> {
        self.0.split_once('\n')
    }

    /// `run`, the default method.
    pub fn run() -> ServiceName {
        ServiceName(const { SmolStr::new_inline("run") })
    }

    /// The whole name.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A service that a node or worker offers. In `SERVICES` it is an object, such as
/// `{"NAME":"files","METHODS":["list","read"],"IDEMPOTENT":["read"]}`. If it accepts any method, it can be just a name,
/// such as `"files"`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServiceOffer {
    /// `NAME`.
    pub name: ServiceName,
    /// `METHODS`, at most 64. If empty, the service accepts any method.
    pub methods: Vec<ServiceName>,
    /// `IDEMPOTENT`: methods that can safely run twice. A CALL of such a method is tried elsewhere if it gets lost.
    /// [`ServiceOffer::described`] adds one entry, which is not a valid name and so equals no method.
    pub idempotent: Vec<ServiceName>,
}

impl ServiceOffer {
    /// Whether the service accepts this method.
    pub fn has(&self, method: &ServiceName) -> bool {
        self.methods.is_empty() || self.methods.contains(method)
    }

    /// Sets `VERSION` and `DESCRIPTION`, which lists of services show to people. They are cut to 32 and 200 characters,
    /// and lose their control characters. An empty text means none.
    #[must_use]
    pub fn described(mut self, version: &str, description: &str) -> ServiceOffer {
        // Programs write this struct as a literal, so it cannot get further fields.
        self.idempotent.retain(|name| name.about().is_none());
        let about = format!("{}\n{}", quote(version, MAX_VERSION), quote(description, MAX_DESCRIPTION));
        self.idempotent.extend((about != "\n").then(|| ServiceName::unchecked(&about)));
        self
    }

    /// `VERSION`, if the service has one.
    pub fn version(&self) -> Option<&str> {
        Some(self.idempotent.iter().find_map(ServiceName::about)?.0).filter(|text| !text.is_empty())
    }

    /// `DESCRIPTION`, if the service has one.
    pub fn description(&self) -> Option<&str> {
        Some(self.idempotent.iter().find_map(ServiceName::about)?.1).filter(|text| !text.is_empty())
    }

    /// The methods in `idempotent`.
    pub(crate) fn idempotent_methods(&self) -> impl Iterator<Item = &ServiceName> {
        self.idempotent.iter().filter(|name| name.about().is_none())
    }
}

declare! {
    /// `CALL` with `SERVICE`: do this now and answer with the result.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Call {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as Service,
        /// `METHOD`. Default `run`.
        pub method: ServiceName = "METHOD" as Method,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as Opaque,
        /// `TIMEOUT_MS`: how long the asker waits for the result. Default 30 s, at most 1 h.
        pub timeout: Duration = "TIMEOUT_MS" as OrElse<1, { ms(MAX_CALL) }, { ms(DEFAULT_CALL) }>,
        /// `HOPS`: how many redirects and nodes the call has passed. At 3, a node must serve the call or fail.
        pub hops: u32 = "HOPS" as UpTo<{ u32::MAX as u64 }>,
        /// One sentence for the answer that names unknown fields of the request. `None` if it had none. Not sent on.
        pub ignored: Option<String> = "" as Ignored<Call>,
    }
}

declare! {
    /// The answer to a `CALL` that succeeded.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CallAnswer {
        /// `SERVED_BY`: `SERVER_ID` of the node or worker that did the work.
        pub served_by: ServerId = "SERVED_BY",
        /// `REASON`: names fields of the request that were ignored. Left out if there were none.
        pub reason: Option<String> = "REASON",
        /// `RESULT`.
        pub result: Json = "RESULT" as Passed,
    }
}

declare! {
    /// `BROADCAST`: call a method once on every node that offers it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Broadcast {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as Service,
        /// `METHOD`. Default `run`.
        pub method: ServiceName = "METHOD" as Method,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as Opaque,
        /// `TIMEOUT_MS`: how long the asker waits for the results. Default 30 s, at most 1 h.
        pub timeout: Duration = "TIMEOUT_MS" as OrElse<1, { ms(MAX_CALL) }, { ms(DEFAULT_CALL) }>,
        /// `ROLE`: call only nodes with this role. Default: all.
        pub role: Option<Role> = "ROLE",
        /// `LOCAL`: call only the receiver and its workers, not its peers. Default false.
        pub local: bool = "LOCAL" as Sparse,
        /// One sentence for the answer that names unknown fields of the request. `None` if it had none. Not sent on.
        pub ignored: Option<String> = "" as Ignored<Broadcast>,
    }

    /// The answer to `BROADCAST`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BroadcastAnswer {
        /// `OMITTED`: how many entries did not fit into the line. Successes are omitted first. Left out if 0.
        pub omitted: u32 = "OMITTED" as UpTo<{ u32::MAX as u64 }>,
        /// `REASON`: names fields of the request that were ignored. Left out if there were none.
        pub reason: Option<String> = "REASON",
        /// `RESULTS`: one entry for each node, ordered by id.
        pub results: Vec<BroadcastResult> = "RESULTS" as AtMost<{ usize::MAX }>,
    }

    /// The outcome of a `BROADCAST` on one node: either a result or an error.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BroadcastResult {
        /// `SERVER_ID` of the node.
        pub server_id: ServerId = "SERVER_ID",
        /// `RESULT` of the call.
        pub result: Option<Json> = "RESULT" as Passed,
        /// `ERROR`: why there is no result, in one sentence.
        pub error: Option<String> = "ERROR",
    }
}

impl Broadcast {
    /// The call that each node gets.
    #[doc(hidden)]
    pub fn call(&self) -> Call {
        let Broadcast { service, method, params, timeout, .. } = self.clone();
        Call { service, method, params, timeout, hops: 0, ignored: None }
    }
}

declare! {
    /// A node or worker that offers services, as a bare `CALL` lists it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Instance {
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`: a name for people.
        pub name: String = "NAME",
        /// `WHERE`: whether it is this node, a worker or a peer.
        pub place: Place = "WHERE",
        /// `SERVICES`.
        pub services: Vec<ServiceOffer> = "SERVICES" as Offers,
    }
}

words! {
    /// Where a service is offered, seen from the node that answers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Place of "here, worker or peer" {
        /// This node itself. `here`.
        Here = "here",
        /// A worker of this node. `worker`.
        Worker = "worker",
        /// A peer. `peer`.
        Peer = "peer",
    }
}
