//! The conversations with masters that speak a dialect of docs/protocol/variants.md.
//!
//! A master of version 1.0 answers ALIVE with an `error`. The worker then registers on the same link and sends
//! heartbeats. With a master that piggybacks tasks, the worker keeps its usual cycle and only writes its lines in
//! another form.

use std::time::Duration;

use mutirao_state_machine::{LinkId, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::version1::{Line, Said, Sender};
use mutirao_wire::{Address, Body, Json, Piggyback, WorkerStatus};
use serde_json::json;

use super::phases::Worker;
use super::session::Stage;
use super::{Effect, Notice};

/// The times of version 1.0, and how many missed acknowledgements in a row mean that the master is dead.
const BEAT: Duration = Duration::from_secs(5);
const ACK_WITHIN: Duration = Duration::from_secs(3);
const MAX_MISSED: u64 = 3;

/// The dialect that the chosen master has shown.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Variant {
    Version1(Box<Sender>),
    Piggyback,
}

/// Where a session of version 1.0 stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Beat {
    /// The `seq` of the last heartbeat, or 0 for the registration.
    seq: u64,
    sent: Time,
    /// The last `seq` that was acknowledged in time.
    acked: u64,
}

impl Beat {
    /// Whether the worker gives up the link unless the last line is acknowledged.
    fn is_last_chance(self) -> bool {
        self.seq == 0 || self.seq - self.acked >= MAX_MISSED
    }

    pub(super) fn deadline(self) -> Time {
        self.sent + if self.is_last_chance() { ACK_WITHIN } else { BEAT }
    }
}

impl Worker {
    /// Notes the master's dialect, and ends the node's own heartbeats to it.
    pub(super) fn adopt_variant(&mut self, variant: Variant) {
        let Some(tie) = self.tie() else { return };
        tie.variant = Some(variant);
        tie.beats = None;
        let watched = std::mem::take(&mut tie.watched).then(|| tie.address.clone());
        if let Some(address) = watched {
            self.out.notice(Notice::Unwatch(address));
        }
    }

    pub(super) fn version1_says(&mut self, link: LinkId, line: &Line, now: Time) {
        let (Some((_, stage)), (master, Ok(said))) = (self.session(), line.read()) else { return };
        self.heard(now);
        match (stage, said) {
            // An orphan or a lent worker would be lost to its owner, at a master that has no tasks.
            (Stage::Asked { .. }, Said::Refused(_))
                if self.assignment.owner.is_some() || self.assignment.loan.is_some() =>
            {
                self.give_up("speaks version 1.0, and this worker belongs to another master", now)
            }
            (Stage::Asked { .. }, Said::Refused(_)) => {
                let mut master = Box::new(master);
                master.request_id = None;
                self.adopt_variant(Variant::Version1(master));
                self.send_version1(link, Beat { seq: 0, sent: now, acked: 0 });
            }
            (Stage::Version1(Beat { seq: 0, .. }), Said::Registered) => {
                self.join_foreign();
                self.send_version1(link, Beat { seq: 1, sent: now, acked: 0 });
            }
            (Stage::Version1(beat), Said::HeartbeatAck { seq }) if seq == beat.seq && now <= beat.sent + ACK_WITHIN => {
                self.turn(Stage::Version1(Beat { acked: seq, ..beat }))
            }
            (Stage::Version1(Beat { seq: 0, .. }), Said::Refused(why)) => {
                self.give_up(&format!("refuses this worker: {why}"), now)
            }
            // The master may have forgotten this worker, which registers again on a new link.
            (Stage::Version1(_), Said::Refused(why)) => {
                self.out.push(Effect::Close { link });
                self.closed(link, &why, now);
            }
            _ => {}
        }
    }

    pub(super) fn version1_tick(&mut self, link: LinkId, beat: Beat, now: Time) {
        match beat.seq {
            0 => self.give_up("did not answer register_worker within 3 s", now),
            _ if beat.is_last_chance() => self.give_up("has not answered three heartbeats", now),
            seq => self.send_version1(link, Beat { seq: seq + 1, sent: now, ..beat }),
        }
    }

    fn send_version1(&mut self, link: LinkId, beat: Beat) {
        self.turn(Stage::Version1(beat));
        let Some(Variant::Version1(mut master)) = self.tied().and_then(|tie| tie.variant.clone()) else { return };
        let content = if beat.seq == 0 {
            master.label = "master".to_owned();
            ("register_worker", json!({"worker_id": self.me.as_str(), "label": self.name}))
        } else {
            ("heartbeat", json!({"worker_id": self.me.as_str(), "seq": beat.seq}))
        };
        let id = self.course.stamper.id();
        let unix_ms = self.course.stamper.unix_ms(beat.sent);
        self.out.send(link, master.message(self.me.as_str(), &self.name, content, id, unix_ms));
    }

    /// The program at this address has answered the node's heartbeat with `HEARTBEAT_ACK`. Returns whether it is the
    /// chosen master. Then the worker takes the task and opens a new session, because the old one waits for an answer
    /// to ALIVE.
    pub fn meets_piggyback(&mut self, address: &Address, task: Option<Json>, now: Time) -> bool {
        let is_free = self.assignment.owner.is_none() && !self.piggybacks();
        let Some(tie) = self.tied().filter(|tie| tie.address == *address && is_free) else { return false };
        if let Some(link) = tie.link() {
            self.out.push(Effect::Close { link });
        }
        self.adopt_variant(Variant::Piggyback);
        self.join_foreign();
        if let Some(task) = task.filter(|_| self.jobs.task().is_none() && !self.takes_nothing()) {
            self.out.notice(Notice::Start(Box::new(self.jobs.take_task(&task))));
        }
        self.set_due(now);
        self.tick(now);
        true
    }

    pub(super) fn piggybacks(&self) -> bool {
        self.tied().is_some_and(|tie| tie.variant == Some(Variant::Piggyback))
    }

    /// A STATUS for a master that piggybacks tasks. Its dialect has no failures, so the result describes one.
    pub(super) fn as_result(&self, status: WorkerStatus) -> Body {
        let failure = || Json::of(&json!({"ERROR": status.detail}));
        Piggyback::Result(self.me.clone(), status.result.filter(|_| status.ok).unwrap_or_else(failure)).into()
    }
}
