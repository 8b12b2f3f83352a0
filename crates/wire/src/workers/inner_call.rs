//! Inner calls: those that a service makes while it serves a job or a call.
//!
//! A node that does not know these messages takes the first for a plain `CALL`, and answers the second with an error.

use std::time::Duration;

use crate::declaration::codecs::{Method, Opaque, OrElse, Service, UpTo, Whole, ms};
use crate::declaration::declare::{Flat, declare};
use crate::{Attempt, Call, DEFAULT_CALL, Json, MAX_CALL, ServiceName};

/// How deeply inner calls may be nested.
pub const MAX_DEPTH: u32 = 32;

declare! {
    /// `CALL` with `CALL_DEPTH`: a call of a service, which a worker sends to its master, or a master to a peer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct InnerCall {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as Service,
        /// `METHOD`. Default `run`.
        pub method: ServiceName = "METHOD" as Method,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as Opaque,
        /// `TIMEOUT_MS`: how long the service waits for the result.
        pub timeout: Duration = "TIMEOUT_MS" as OrElse<1, { ms(MAX_CALL) }, { ms(DEFAULT_CALL) }>,
        /// `HOPS`: how many nodes the call has passed.
        pub hops: u32 = "HOPS" as UpTo<{ u32::MAX as u64 }>,
        /// `CALL_DEPTH`: 1 if the service serves a job or the call of a client, and 1 more for each call between.
        pub depth: u32 = "CALL_DEPTH" as Whole,
        /// `JOB_ID` and `ATTEMPT`: the order of its master for which a worker asks. Only nodes may leave them out.
        pub origin: Option<Attempt> = "" as Flat,
    }

    /// `CALL` with `WITHDRAW`: nobody waits any more for the call that was sent with this `ID` on this connection.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Withdrawal {
        /// `WITHDRAW`: true.
        pub withdraw: bool = "WITHDRAW",
    }
}

impl InnerCall {
    /// Adds to a call where it comes from.
    pub fn new(call: Call, depth: u32, origin: Option<Attempt>) -> InnerCall {
        let Call { service, method, params, timeout, hops, .. } = call;
        InnerCall { service, method, params, timeout, hops, depth, origin }
    }

    /// The call alone.
    pub fn into_call(self) -> Call {
        let InnerCall { service, method, params, timeout, hops, .. } = self;
        Call { service, method, params, timeout, hops, ignored: None }
    }
}
