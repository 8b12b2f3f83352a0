//! Sessions with masters that use one of the dialects in docs/protocol/variants.md.
//!
//! A master of protocol version 1.0 answers ALIVE with an `error`. The worker then registers on the same link and sends
//! heartbeats. With a master that piggybacks tasks on heartbeat answers, the worker keeps its usual cycle and only
//! changes its message format.

use std::time::Duration;

use mutirao_state_machine::{LinkId, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::version1::{Line, Version1Message, Version1Peer};
use mutirao_wire::{Address, Body, Json, Piggyback, WorkerStatus};
use serde_json::json;

use super::phases::WorkerMachine;
use super::session::SessionStage;
use super::{WorkerEffect, WorkerNotice};

/// The timing of protocol version 1.0, and the number of consecutive missed acknowledgements after which the master is
/// considered dead.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_MISSED: u64 = 3;

/// The protocol dialect detected for the current master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum MasterDialect {
    Version1(Box<Version1Peer>),
    Piggyback,
}

/// The heartbeat state of a version 1.0 session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Version1Heartbeat {
    /// The `seq` of the last heartbeat, or 0 for the registration.
    seq: u64,
    sent: Time,
    /// The last `seq` that was acknowledged in time.
    acked: u64,
}

impl Version1Heartbeat {
    /// Whether the worker must drop the link if the last message is not acknowledged.
    fn is_last_chance(self) -> bool {
        self.seq == 0 || self.seq - self.acked >= MAX_MISSED
    }

    pub(super) fn deadline(self) -> Time {
        self.sent + if self.is_last_chance() { ACK_TIMEOUT } else { HEARTBEAT_INTERVAL }
    }
}

impl WorkerMachine {
    /// Records the master's dialect, and stops the node's regular heartbeats to it.
    pub(super) fn set_dialect(&mut self, variant: MasterDialect) {
        let Some(session) = self.session_mut() else { return };
        session.dialect = Some(variant);
        session.answers_heartbeats = None;
        let watched = std::mem::take(&mut session.watched).then(|| session.address.clone());
        if let Some(address) = watched {
            self.out.notice(WorkerNotice::Unwatch(address));
        }
    }

    pub(super) fn on_version1_line(&mut self, link: LinkId, line: &Line, now: Time) {
        let (Some((_, stage)), (master, Ok(message))) = (self.session_link(), line.read()) else { return };
        self.record_activity(now);
        match (stage, message) {
            // An orphaned or lent worker must not register with a version 1.0 master. Such a master has no tasks, and
            // the worker's owner would lose the worker to it.
            (SessionStage::AliveSent { .. }, Version1Message::Refused(_))
                if self.ownership.owner.is_some() || self.ownership.loan.is_some() =>
            {
                self.give_up("is skipped: it uses protocol version 1.0, and this worker belongs to another master", now)
            }
            (SessionStage::AliveSent { .. }, Version1Message::Refused(_)) => {
                let mut master = Box::new(master);
                master.request_id = None;
                self.set_dialect(MasterDialect::Version1(master));
                self.send_version1(link, Version1Heartbeat { seq: 0, sent: now, acked: 0 });
            }
            (SessionStage::Version1(Version1Heartbeat { seq: 0, .. }), Version1Message::Registered) => {
                self.join_third_party();
                self.send_version1(link, Version1Heartbeat { seq: 1, sent: now, acked: 0 });
            }
            (SessionStage::Version1(beat), Version1Message::HeartbeatAck { seq })
                if seq == beat.seq && now <= beat.sent + ACK_TIMEOUT =>
            {
                self.set_stage(SessionStage::Version1(Version1Heartbeat { acked: seq, ..beat }))
            }
            (SessionStage::Version1(Version1Heartbeat { seq: 0, .. }), Version1Message::Refused(why)) => {
                self.give_up(&format!("refuses this worker: {why}"), now)
            }
            // The master may have lost this worker's registration, so register again on a new link.
            (SessionStage::Version1(_), Version1Message::Refused(why)) => {
                self.out.push(WorkerEffect::Close { link });
                self.on_closed(link, &why, now);
            }
            _ => {}
        }
    }

    pub(super) fn version1_tick(&mut self, link: LinkId, beat: Version1Heartbeat, now: Time) {
        match beat.seq {
            0 => self.give_up("did not answer register_worker within 3 s", now),
            _ if beat.is_last_chance() => self.give_up("has not answered three heartbeats", now),
            seq => self.send_version1(link, Version1Heartbeat { seq: seq + 1, sent: now, ..beat }),
        }
    }

    fn send_version1(&mut self, link: LinkId, beat: Version1Heartbeat) {
        self.set_stage(SessionStage::Version1(beat));
        let Some(MasterDialect::Version1(mut master)) = self.session().and_then(|session| session.dialect.clone())
        else {
            return;
        };
        let content = if beat.seq == 0 {
            master.label = "master".to_owned();
            ("register_worker", json!({"worker_id": self.server_id.as_str(), "label": self.name}))
        } else {
            ("heartbeat", json!({"worker_id": self.server_id.as_str(), "seq": beat.seq}))
        };
        let id = self.course.stamper.id();
        let unix_ms = self.course.stamper.unix_ms(beat.sent);
        self.out.send(link, master.message(self.server_id.as_str(), &self.name, content, id, unix_ms));
    }

    /// Handles a `HEARTBEAT_ACK` from `address`, which reveals the piggyback dialect. Returns whether it came from the
    /// current master. If so, the worker accepts the task and reconnects, because the old link is stuck waiting for an
    /// answer to ALIVE.
    pub fn on_piggyback_detected(&mut self, address: &Address, task: Option<Json>, now: Time) -> bool {
        let is_free = self.ownership.owner.is_none() && !self.piggybacks();
        let Some(session) = self.session().filter(|session| session.address == *address && is_free) else {
            return false;
        };
        if let Some(link) = session.link() {
            self.out.push(WorkerEffect::Close { link });
        }
        self.set_dialect(MasterDialect::Piggyback);
        self.join_third_party();
        if let Some(task) = task.filter(|_| self.jobs.task().is_none() && !self.refuses_jobs()) {
            self.out.notice(WorkerNotice::Start(Box::new(self.jobs.accept_task(&task))));
        }
        self.reconnect_at(now);
        self.tick(now);
        true
    }

    pub(super) fn piggybacks(&self) -> bool {
        self.session().is_some_and(|session| session.dialect == Some(MasterDialect::Piggyback))
    }

    /// Converts a STATUS to the piggyback dialect. That dialect has no failure status, so errors are reported in the
    /// result.
    pub(super) fn as_result(&self, status: WorkerStatus) -> Body {
        let failure = || Json::of(&json!({"ERROR": status.detail}));
        Piggyback::Result(self.server_id.clone(), status.result.filter(|_| status.ok).unwrap_or_else(failure)).into()
    }
}
