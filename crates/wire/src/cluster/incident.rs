//! Events about apps. On the wire they are like the others, but the published [`crate::EventKind`] cannot grow.

use crate::declaration::declare::{declare, words};
use crate::{HistoryKind, ServerId, ServiceName};

declare! {
    /// Something that happened to an app, as `EVENTS` of the leader reports it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Incident {
        /// `EVENT`: the kind of the event.
        pub kind: IncidentKind = "EVENT",
        /// `SEQ`. Incidents and other events are numbered in one sequence.
        pub seq: u64 = "SEQ",
        /// `SERVICE`.
        pub app: ServiceName = "SERVICE",
        /// `SERVER_ID` of the worker, if it is about one instance.
        pub worker: Option<ServerId> = "SERVER_ID",
        /// `ON`: the name of that worker.
        pub name: Option<String> = "ON",
        /// `DETAIL`: one sentence on what happened.
        pub detail: String = "DETAIL",
    }
}

words! {
    /// The kinds of events about apps.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum IncidentKind of "the kind of an event about a service" {
        /// An instance has ended or failed its health checks, and is restarted.
        Crashed = "SERVICE_CRASHED",
        /// An index has got another worker.
        Moved = "SERVICE_MOVED",
        /// An update has failed, and the previous revision comes back.
        RolledBack = "SERVICE_ROLLED_BACK",
    }
}

impl IncidentKind {
    /// The kind of its entry in the history.
    pub fn history_kind(self) -> HistoryKind {
        if self == IncidentKind::Moved { HistoryKind::Event } else { HistoryKind::Failure }
    }
}
