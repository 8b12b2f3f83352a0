//! Declares which parts of the reactor each group of handlers may access.
//!
//! Most handlers are methods of one part. Handlers that need several parts are methods of a *subject*, as in
//! `reactor.gate().admit(...)`. A subject stores nothing. It borrows the parts that its row below names, so the row
//! shows everything that its handlers can read or change, and the compiler checks that. Handlers may read the core, but
//! can only defer inputs for it. `transfers.rs` explains the one exception.

use super::driver::CoreDriver;
use super::reactor::Reactor;
use super::scheduler::LoopScheduler;
use crate::access::AccessControl;
use crate::dashboard::Dashboard;
use crate::metrics::Metrics;
use crate::sockets::Sockets;
use crate::web::Web;
use crate::web::queries::MasterQueries;

/// Declares each row as a struct of references, with a method of [`Reactor`] that constructs it. `uses` lets a subject
/// construct another subject, whose parts must be among its own.
macro_rules! subjects {
    ($(
        $(#[$doc:meta])+
        $name:ident as $get:ident {
            $(reads: $($read:ident: $Read:ty),+;)?
            changes: $($changed:ident: $Changed:ty),+;
            $(uses: $($used:ident),+;)?
        }
    )+) => {
        $(
            $(#[$doc])+
            pub(crate) struct $name<'a> {
                $($(pub(crate) $read: &'a $Read,)+)?
                $(pub(crate) $changed: &'a mut $Changed,)+
            }

            macro_rules! $get {
                () => {
                    #[inline]
                    pub(crate) fn $get(&mut self) -> $name<'_> {
                        $name { $($($read: &self.$read,)+)? $($changed: &mut self.$changed,)+ }
                    }
                };
            }
        )+
        impl Reactor { $($get!();)+ }
        $(impl $name<'_> { $($($used!();)+)? })+
    };
}

subjects! {
    /// Writes messages to line and HTTP connections. Implemented in `sockets/writing.rs`.
    MessageWriter as writer {
        reads: access: AccessControl;
        changes: sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: LoopScheduler;
        uses: http;
    }
    /// Drives HTTP sessions. Implemented in `web`.
    HttpServer as http {
        reads: access: AccessControl;
        changes: sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: LoopScheduler;
        uses: writer;
    }
    /// Authenticates connections, and authorises incoming and outgoing messages. Implemented in `access`.
    AccessGate as gate {
        changes: access: AccessControl,
            sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: LoopScheduler;
        uses: writer;
    }
    /// Responds to the HTTP clients on whose behalf other masters are queried. Implemented in `web/queries.rs` and
    /// `web/peer_polls.rs`.
    QueryRelay as relay {
        reads: access: AccessControl;
        changes: queries: MasterQueries,
            sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: LoopScheduler;
        uses: http;
    }
    /// Collects the cluster's state, and sends it to dashboard viewers. Implemented in `dashboard`.
    DashboardPublisher as publisher {
        reads: access: AccessControl;
        changes: dashboard: Option<Box<Dashboard>>,
            sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: LoopScheduler;
        uses: http;
    }
}
