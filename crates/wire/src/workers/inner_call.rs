//! Inner calls, which a service makes to other services while it is handling a job or a call.
//!
//! A node that does not know these messages treats an inner call as a plain `CALL`, and answers a withdrawal with an
//! error.

use std::time::Duration;

use crate::declaration::codecs::{AnyNumber, InRangeOr, MethodField, OpaqueJson, ServiceField, UpTo, ms};
use crate::declaration::declare::{Flat, declare};
use crate::{Attempt, Call, DEFAULT_CALL, Json, MAX_CALL, ServiceName};

/// How deeply inner calls may be nested.
pub const MAX_DEPTH: u32 = 32;

declare! {
    /// `CALL` with `CALL_DEPTH`: a call made by a service. A worker sends it to its master, or a master to a peer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct InnerCall {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as ServiceField,
        /// `METHOD`. Default `run`.
        pub method: ServiceName = "METHOD" as MethodField,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as OpaqueJson,
        /// `TIMEOUT_MS`: how long the service waits for the result.
        pub timeout: Duration = "TIMEOUT_MS" as InRangeOr<1, { ms(MAX_CALL) }, { ms(DEFAULT_CALL) }>,
        /// `HOPS`: the number of nodes that have forwarded the call.
        pub hops: u32 = "HOPS" as UpTo<{ u32::MAX as u64 }>,
        /// `CALL_DEPTH`: the nesting depth. It is 1 if the calling service is handling a job or a client's call.
        pub depth: u32 = "CALL_DEPTH" as AnyNumber,
        /// `JOB_ID` and `ATTEMPT`: the assignment on whose behalf a worker makes the call. Only nodes may omit them.
        pub origin: Option<Attempt> = "" as Flat,
    }

    /// `CALL` with `WITHDRAW`: cancels the call that was sent with the same `ID` on this connection.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CallWithdrawal {
        /// `WITHDRAW`: true.
        pub withdraw: bool = "WITHDRAW",
    }
}

impl InnerCall {
    /// Wraps a call with its nesting depth and origin.
    pub fn new(call: Call, depth: u32, origin: Option<Attempt>) -> InnerCall {
        let Call { service, method, params, timeout, hops, .. } = call;
        InnerCall { service, method, params, timeout, hops, depth, origin }
    }

    /// The call without its depth and origin.
    pub fn into_call(self) -> Call {
        let InnerCall { service, method, params, timeout, hops, .. } = self;
        Call { service, method, params, timeout, hops, ignored: None }
    }
}
