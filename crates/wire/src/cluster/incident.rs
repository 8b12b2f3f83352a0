//! Events about apps. On the wire they look like other events, but they need their own type because
//! [`crate::EventKind`] is part of the public API and cannot gain variants.

use crate::declaration::declare::{declare, words};
use crate::{HistoryKind, ServerId, ServiceName};

declare! {
    /// An event about an app, as streamed by the leader's `EVENTS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Incident {
        /// `EVENT`: the kind of the event.
        pub kind: IncidentKind = "EVENT",
        /// `SEQ`. Incidents and other events are numbered in one sequence.
        pub seq: u64 = "SEQ",
        /// `SERVICE`: the name of the app.
        pub app: ServiceName = "SERVICE",
        /// `SERVER_ID` of the worker, if the event is about a single instance.
        pub worker: Option<ServerId> = "SERVER_ID",
        /// `ON`: the name of the instance's worker.
        pub name: Option<String> = "ON",
        /// `DETAIL`: a one-sentence description of the event.
        pub detail: String = "DETAIL",
    }
}

words! {
    /// The kinds of events about apps.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum IncidentKind of "the kind of an event about a service" {
        /// An instance has ended or failed its health checks, and is restarted.
        Crashed = "SERVICE_CRASHED",
        /// An instance has moved to another worker.
        Moved = "SERVICE_MOVED",
        /// An update failed, and the app is being rolled back to the previous revision.
        RolledBack = "SERVICE_ROLLED_BACK",
    }
}

impl IncidentKind {
    /// The kind of history entry that records this incident.
    pub fn history_kind(self) -> HistoryKind {
        if self == IncidentKind::Moved { HistoryKind::Event } else { HistoryKind::Failure }
    }
}
