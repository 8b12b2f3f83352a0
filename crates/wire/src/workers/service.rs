//! Messages about services: their names, offers and calls.

use std::time::Duration;

use smol_str::SmolStr;

use crate::declaration::codecs::{
    AtMost, IgnoredFields, InRangeOr, MethodField, OpaqueJson, ServiceField, ServiceList, UnboundedJson, UpTo, ms,
};
use crate::declaration::declare::{Sparse, declare, words};
use crate::declaration::scan::all_bytes;
use crate::names::inline_str;
use crate::{DEFAULT_CALL, Json, MAX_CALL, MAX_DESCRIPTION, MAX_NAME_BYTES, MAX_VERSION, Role, ServerId, quote};

/// The name of a service or of a method: 1 to 64 ASCII letters, digits, `_` and `-`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServiceName(SmolStr);

/// An app name, with the same syntax as a service name.
pub type AppName = ServiceName;

/// A batch name, with the same syntax as a service name.
pub type BatchName = ServiceName;

/// A queue name, with the same syntax as a service name.
pub type QueueName = ServiceName;

/// The name of a file set, with the same syntax as a service name.
pub type SetName = ServiceName;

impl ServiceName {
    /// Returns `None` if `text` is not a valid name.
    #[inline]
    pub fn new(text: impl AsRef<str>) -> Option<ServiceName> {
        let text = text.as_ref();
        let fits = !text.is_empty()
            && text.len() <= MAX_NAME_BYTES
            && all_bytes(text, |byte| byte.is_ascii_alphanumeric() | (byte == b'_') | (byte == b'-'));
        fits.then(|| ServiceName(inline_str(text)))
    }

    /// Wraps any text without validation. The result must never be sent as a name.
    pub(crate) fn unchecked(text: &str) -> ServiceName {
        ServiceName(inline_str(text))
    }

    /// Splits this name into a service's version and description, if it is not a real name but the placeholder in which
    /// [`ServiceOffer::described`] stores those two.
    fn version_and_description(&self) -> Option<(&str, &str)> {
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
    /// `IDEMPOTENT`: methods that can safely run twice, so that a lost CALL is retried elsewhere.
    /// [`ServiceOffer::described`] also stores the service's version and description here, as an extra entry that is
    /// not a valid name and so matches no method.
    pub idempotent: Vec<ServiceName>,
}

impl ServiceOffer {
    /// Whether the service accepts this method. `shell.confined` promises a sandbox, so it counts only if it is listed.
    pub fn has(&self, method: &ServiceName) -> bool {
        self.methods.contains(method) || self.methods.is_empty() && !crate::slots::is_confined(&self.name, method)
    }

    /// Sets the `VERSION` and `DESCRIPTION` shown in service listings. They are truncated to 32 and 200 characters, and
    /// stripped of control characters. An empty string means none.
    #[must_use]
    pub fn described(mut self, version: &str, description: &str) -> ServiceOffer {
        // Library users build this struct with a literal, so it cannot gain fields. The version and description are
        // therefore kept as a pseudo-entry in `idempotent`.
        self.idempotent.retain(|name| name.version_and_description().is_none());
        let about = format!("{}\n{}", quote(version, MAX_VERSION), quote(description, MAX_DESCRIPTION));
        self.idempotent.extend((about != "\n").then(|| ServiceName::unchecked(&about)));
        self
    }

    /// `VERSION`, if the service has one.
    pub fn version(&self) -> Option<&str> {
        Some(self.idempotent.iter().find_map(ServiceName::version_and_description)?.0).filter(|text| !text.is_empty())
    }

    /// `DESCRIPTION`, if the service has one.
    pub fn description(&self) -> Option<&str> {
        Some(self.idempotent.iter().find_map(ServiceName::version_and_description)?.1).filter(|text| !text.is_empty())
    }

    /// The methods in `idempotent`, without the pseudo-entry for the version and description.
    pub(crate) fn idempotent_methods(&self) -> impl Iterator<Item = &ServiceName> {
        self.idempotent.iter().filter(|name| name.version_and_description().is_none())
    }
}

declare! {
    /// `CALL` with `SERVICE`: invokes a method immediately, and answers with its result.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Call {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as ServiceField,
        /// `METHOD`. Default `run`.
        pub method: ServiceName = "METHOD" as MethodField,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as OpaqueJson,
        /// `TIMEOUT_MS`: how long the requester waits for the result. Default 30 s, at most 1 h.
        pub timeout: Duration = "TIMEOUT_MS" as InRangeOr<1, { ms(MAX_CALL) }, { ms(DEFAULT_CALL) }>,
        /// `HOPS`: how often the call has been redirected or forwarded. At 3, a node must serve the call or fail.
        pub hops: u32 = "HOPS" as UpTo<{ u32::MAX as u64 }>,
        /// A warning about unknown fields in the request, to include in the answer. It is not forwarded.
        pub ignored: Option<String> = "" as IgnoredFields<Call>,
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
        /// `RESULT` of the call.
        pub result: Json = "RESULT" as UnboundedJson,
    }
}

declare! {
    /// `BROADCAST`: call a method once on every node that offers it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Broadcast {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as ServiceField,
        /// `METHOD`. Default `run`.
        pub method: ServiceName = "METHOD" as MethodField,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as OpaqueJson,
        /// `TIMEOUT_MS`: how long the requester waits for the results. Default 30 s, at most 1 h.
        pub timeout: Duration = "TIMEOUT_MS" as InRangeOr<1, { ms(MAX_CALL) }, { ms(DEFAULT_CALL) }>,
        /// `ROLE`: call only nodes with this role. Default: all.
        pub role: Option<Role> = "ROLE",
        /// `LOCAL`: call only the receiver and its workers, not its peers. Default false.
        pub local: bool = "LOCAL" as Sparse,
        /// A warning about unknown fields in the request, to include in the answer. It is not forwarded.
        pub ignored: Option<String> = "" as IgnoredFields<Broadcast>,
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
        pub result: Option<Json> = "RESULT" as UnboundedJson,
        /// `ERROR`: why the call failed on this node.
        pub error: Option<String> = "ERROR",
    }
}

impl Broadcast {
    /// Builds the call to send to each node.
    pub fn call(&self) -> Call {
        let Broadcast { service, method, params, timeout, .. } = self.clone();
        Call { service, method, params, timeout, hops: 0, ignored: None }
    }
}

declare! {
    /// A node or worker that offers services, as listed in the answer to a `CALL` without other fields.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Instance {
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`: a human-readable name.
        pub name: String = "NAME",
        /// `WHERE`: whether the provider is this node, a worker or a peer.
        pub place: Place = "WHERE",
        /// `SERVICES`.
        pub services: Vec<ServiceOffer> = "SERVICES" as ServiceList,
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
