//! Which parts of the reactor each handler may touch.
//!
//! Most handlers are methods of one part. Those that need several are methods of a *subject*, as in
//! `reactor.gate().admit(...)`. A subject stores nothing. It borrows the parts that its row below names, so the row
//! shows all that its handlers can read or change, and the compiler checks that. They look at the core, and can only
//! defer inputs for it. `transfers.rs` explains the one exception.

use super::driver::CoreDriver;
use super::reactor::Reactor;
use super::scheduler::Scheduler;
use crate::access::AccessControl;
use crate::dashboard::Dashboard;
use crate::disk::Disk;
use crate::files::Files;
use crate::metrics::Metrics;
use crate::sockets::Sockets;
use crate::web::Web;
use crate::web::questions::Questions;
use crate::work::Work;

/// Declares each row as a struct of references, with a method of [`Reactor`] that makes one. `uses` gives a subject
/// that method of another one, whose parts must be among its own.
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
    /// Writes messages to connections, of lines or of HTTP. In `sockets/writing.rs`.
    Writer as writer {
        reads: access: AccessControl;
        changes: sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: Scheduler;
        uses: http;
    }
    /// Runs the sessions of HTTP connections. In `web`.
    HttpServer as http {
        reads: access: AccessControl;
        changes: sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: Scheduler;
        uses: writer;
    }
    /// Authenticates connections, and checks the messages that come and go. In `access`.
    Gate as gate {
        changes: access: AccessControl,
            sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: Scheduler;
        uses: writer;
    }
    /// Responds to the HTTP clients for which other masters are asked. In `web/questions.rs` and `web/roll_calls.rs`.
    Relay as relay {
        reads: access: AccessControl;
        changes: questions: Questions,
            sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: Scheduler;
        uses: http;
    }
    /// Collects the state of the cluster, and sends it to the viewers. In `dashboard`.
    Publisher as publisher {
        reads: access: AccessControl;
        changes: dashboard: Option<Box<Dashboard>>,
            sockets: Sockets, web: Web, metrics: Metrics, core: CoreDriver, scheduler: Scheduler;
        uses: http;
    }
    /// Decides who may use which files, and starts the threads that move them. In `files`.
    Transfers as transfers {
        reads: sockets: Sockets, disk: Disk, work: Work;
        changes: files: Files, access: AccessControl, core: CoreDriver, scheduler: Scheduler;
    }
}
