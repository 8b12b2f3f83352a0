//! The farm's record of a single worker, and the properties derived from it.
//!
//! A *move command* tells a worker to go to another master. A worker's *epoch* is a version number that rises as the
//! worker is moved between masters, so that stale messages can be recognised. A job is *pushed* if it is sent to a
//! third-party worker that has not asked for it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::{AttemptLoss, DispatchGate, WorkerProcessHistory};
use mutirao_state_machine::free_gpus::GpuSet;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::facts::Facts;
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::text::counted;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Attempt, Epoch, JobId, JobOrder, Needs, Protocol, ServerId, ServiceOffer, Terms, WorkerMove, WorkerState,
    WorkerView, quote,
};

use super::index::{HAS_GPUS, IndexedStatus, ONLY_GPU_SLOTS, VariantId, WorkerRank};
use super::ownership::PendingMove;
use super::quarantine::WorkerFailureStats;
use super::{
    FORGET_AFTER_TIMEOUTS, MAX_CALLS, PUSH_AFTER_IDLE, PUSH_DELAY, REPORT_TIMEOUT, REPORT_TIMEOUT_FACTOR, WorkerKey,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FarmWorker {
    pub(super) key: WorkerKey,
    pub(super) id: ServerId,
    pub(super) name: String,
    /// For a borrowed worker, its home master, as named by the worker itself.
    pub(super) owner: Option<String>,
    /// The host from which the worker's last message came.
    pub(super) host: IpAddr,
    /// The worker's current link. A worker has at most one link, and a link has at most one worker.
    pub(super) link: Option<LinkId>,
    /// The worker's services, with no duplicate names.
    pub(super) services: Vec<ServiceOffer>,
    /// The ids of `services` in the service index.
    pub(super) variants: Vec<VariantId>,
    /// When the worker's last message arrived.
    pub(super) last_seen: Time,
    pub(super) done: u64,
    pub(super) failed: u64,
    /// The sequence number of the last job assigned to this worker.
    pub(super) last_job_seq: u64,
    pub(super) running: RingMap<Attempt, AssignedAttempt>,
    pub(super) failure_stats: WorkerFailureStats,
    pub(super) kind: WorkerKind,
    /// The worker is reserved for another master and gets no new jobs.
    pub(super) reserved: bool,
    /// An operator has drained the worker.
    pub(super) drained: bool,
    /// A move command that the worker may not have received yet, or is about to follow.
    pub(super) pending_move: Option<Box<PendingMove>>,
    /// The keys under which the worker is currently listed in the farm's lookup tables.
    pub(super) indexed: IndexedState,
    /// `indexed` may be out of date.
    pub(super) is_dirty: bool,
}

/// An attempt assigned to a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct AssignedAttempt {
    /// The attempt's assignment. `None` if the worker was already running it when it connected.
    pub(super) assignment: Option<Arc<JobOrder>>,
    pub(super) started: Time,
    /// Set if the result is no longer wanted. The attempt is still tracked, because a third-party worker cannot be told
    /// to stop.
    pub(super) unwanted: bool,
    /// The conditions that must be met before the assignment is sent to the worker. `None` once it has been sent.
    pub(super) gate: Option<DispatchGate>,
    /// The attempt belongs to another master.
    pub(super) is_guest: bool,
    /// The user who submitted the job, if the worker needs to know.
    pub(super) user: Option<Box<str>>,
    /// For a guest job, the circle (federation of labs) of the neighbour that sent it.
    pub(super) circle: Option<Box<str>>,
    /// The GPUs that this master chose for the attempt.
    pub(super) gpus: GpuSet,
}

impl AssignedAttempt {
    /// One of this master's own attempts, which its worker has been sent.
    pub(super) fn new(assignment: Option<Arc<JobOrder>>, started: Time) -> AssignedAttempt {
        AssignedAttempt { assignment, started, ..AssignedAttempt::default() }
    }

    /// Restarts the attempt's time, because its assignment is sent only now, and returns that assignment.
    pub(super) fn send_late(&mut self, now: Time) -> Option<Arc<JobOrder>> {
        let waited = now.since(std::mem::replace(&mut self.started, now));
        let order = self.assignment.as_mut()?;
        if let Some(params) = mutirao_wire::command::LostAttempt::after_wait(&order.params, waited) {
            Arc::make_mut(order).params = params;
        }
        Some(order.clone())
    }

    pub(super) fn mark_as_guest(&mut self, origin: mutirao_loans::slots::GuestOrigin) {
        self.is_guest = true;
        self.user = origin.user.map(Into::into);
        self.circle = origin.circle.map(Into::into);
    }
}

/// The kind of worker, with the data for that kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::large_enum_variant, reason = "most workers are native, and each of their jobs reads this")]
pub(super) enum WorkerKind {
    Native(NativeState),
    ThirdParty(ThirdPartyState),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct NativeState {
    /// When the worker's lifetime expires, if it has reported one.
    pub(super) ends_at: Time,
    /// How many jobs the worker can run at a time; 0 while it is draining.
    pub(super) slots: u32,
    pub(super) protocol: Protocol,
    /// The worker's resources other than slots. `None` if it reports none.
    pub(super) resources: Option<Box<WorkerResources>>,
    /// The needs of the worker's large attempts. An entry counts only while its attempt is in [`FarmWorker::running`].
    pub(super) allocations: Vec<(Attempt, Needs)>,
    /// The attempts that are only uploading outputs, and take no slot. An entry counts only while its attempt is
    /// running.
    pub(super) uploading: Vec<Attempt>,
    pub(super) successors: super::successors::Successors,
    /// The number of guest jobs for which capacity has been offered to borrowers, and their resource needs, if any.
    pub(super) offered: u32,
    pub(super) offered_needs: Vec<Needs>,
    pub(super) calls: BTreeSet<JobId>,
    /// The sequence number of the last call sent to this worker.
    pub(super) last_call_seq: u64,
    /// The answer to the worker's ALIVE, deferred until the node has accepted or rejected each unassigned attempt that
    /// the worker claims to be running. The worker gets no jobs in the meantime.
    pub(super) welcome: Option<PendingWelcome>,
    /// When the worker last reconnected.
    pub(super) resumed_at: Option<Time>,
    /// The epoch (a version number that rises as the worker moves between masters) that was last sent to the worker.
    pub(super) epoch: Epoch,
    /// The attempt that needs exclusive use of this worker. The worker gets no other until it has finished.
    pub(super) exclusive: Option<Attempt>,
    /// The worker is known to repeat its ALIVE, so it is not a person typing the protocol by hand.
    pub(super) sends_heartbeats: bool,
    /// The worker's timeout is not checked again before this time. See [`super::timeouts`].
    pub(super) next_timeout_check: Time,
}

/// A deferred answer to a native worker's ALIVE.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingWelcome {
    pub(super) reply: Reply,
    /// The attempts that the worker listed in its ALIVE.
    pub(super) jobs: BTreeSet<Attempt>,
    /// On a new link, whether the worker is the same process as before, has restarted, or has worked for another
    /// master.
    pub(super) resumed: Option<WorkerProcessHistory>,
    /// Attempts that the worker claims to be running although they are not assigned to it, and that the node has yet to
    /// accept or reject.
    pub(super) claims: BTreeSet<Attempt>,
    pub(super) drop: Vec<Attempt>,
    /// The owner and loan terms to send to the worker.
    pub(super) terms: Option<Box<Terms>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ThirdPartyState {
    pub(super) stage: ThirdPartyStage,
    /// The worker has registered with the 2026/2 variant of the classroom protocol, so it is never sent unsolicited
    /// messages.
    pub(super) is_enrolled: bool,
    /// The worker understands only answers to its own requests, so it is never sent a job unasked, and is never lent.
    pub(super) is_poll_only: bool,
    /// The worker sends TASK REQUEST, so its ALIVE is answered with ACK.
    pub(super) sends_task_requests: bool,
    /// The worker has finished a pushed job and has not asked for work since, so it is waiting for the next push.
    pub(super) awaits_push: bool,
    /// The address at which the worker accepts move commands.
    pub(super) listen_address: Option<Address>,
    /// The state of the connection that delivers a move command.
    pub(super) move_connection: MoveConnection,
    /// The worker answers NO_TASK and ACK with NOK, so it is sent neither.
    pub(super) rejects_acks: bool,
    /// When the worker's connection closed, if that happened while it had a job.
    pub(super) disconnected_at: Option<Time>,
    /// The longest time so far between assigning a job to this worker and receiving the result on a different
    /// connection.
    pub(super) slowest_report: Duration,
    /// How often the current job has been resent.
    pub(super) resends: u8,
    /// When the worker joined the farm.
    pub(super) joined_at: Time,
}

/// The state of a connection that this master opens to send a third-party worker a move command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum MoveConnection {
    /// No connection has been attempted.
    None,
    /// The connection is in progress. The worker must answer before `until`.
    InProgress { until: Time },
    /// The worker could not be reached. It gets the command when it next asks for work.
    Failed,
    /// The command was sent but not answered. It is resent if the worker asks for work before `until`; otherwise the
    /// worker is assumed to have left.
    Unanswered { until: Time },
}

impl ThirdPartyState {
    pub(super) fn new(now: Time) -> ThirdPartyState {
        ThirdPartyState {
            stage: ThirdPartyStage::Idle { since: now },
            is_enrolled: false,
            is_poll_only: false,
            sends_task_requests: false,
            awaits_push: false,
            listen_address: None,
            move_connection: MoveConnection::None,
            rejects_acks: false,
            disconnected_at: None,
            slowest_report: Duration::ZERO,
            resends: 0,
            joined_at: now,
        }
    }

    /// The time from which a job may be pushed to the worker if it sends nothing.
    pub(super) fn pushable_from(&self) -> Option<Time> {
        match self.stage {
            _ if self.is_enrolled || self.is_poll_only => None,
            ThirdPartyStage::Idle { since } if self.awaits_push || self.rejects_acks => Some(since + PUSH_DELAY),
            ThirdPartyStage::Idle { since } => Some(since + PUSH_AFTER_IDLE),
            _ => None,
        }
    }

    /// The time at which a disconnected worker's job is reassigned, unless it reports first.
    pub(super) fn report_deadline(&self) -> Option<Time> {
        Some(self.disconnected_at? + REPORT_TIMEOUT.max(self.slowest_report * REPORT_TIMEOUT_FACTOR))
    }
}

/// The protocol state of a third-party worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum ThirdPartyStage {
    /// The worker has asked for work. It is answered before the state machine finishes handling the current input.
    Requesting { reply: Reply, requested: bool },
    /// The worker was answered at `since`, and will either ask again or wait for a push.
    Idle { since: Time },
    /// The worker has reported a result, and gets an ACK once that is recorded.
    Reported,
    /// The worker is running an attempt. `pushed` is the link on which the attempt was sent unasked, if the worker has
    /// sent nothing since.
    Working { pushed: Option<LinkId> },
}

/// The keys under which a worker is listed in the farm's tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct IndexedState {
    pub(super) status: IndexedStatus,
    pub(super) due: Option<Time>,
    pub(super) dormant: Option<(IpAddr, Time)>,
}

impl FarmWorker {
    /// The pending command to move to another master, if the worker may not have received it. A worker that was told to
    /// leave and now reports zero slots is assumed to have received it.
    pub(super) fn undelivered_move(&self) -> Option<WorkerMove> {
        let drains = self.native().is_some_and(|native| native.slots == 0);
        let unseen = self.pending_move.as_ref().filter(|pending| !(pending.is_leaving && drains));
        unseen.map(|pending| pending.command.clone())
    }

    /// Whether the worker has been ordered to move to another master.
    pub(super) fn is_leaving(&self) -> bool {
        self.pending_move.as_ref().is_some_and(|pending| pending.is_leaving)
    }

    /// Whether the worker has stopped taking new jobs.
    pub(super) fn is_draining(&self) -> bool {
        self.drained || self.is_leaving() || self.native().is_some_and(|native| native.slots == 0)
    }

    /// The worker's protocol number, if it is not this master's.
    pub fn other_protocol(&self) -> Option<Protocol> {
        self.native().map(|native| native.protocol).filter(|protocol| protocol.is_other())
    }

    /// The worker's display name, such as `W-B1, borrowed from SERVER_2`.
    pub(super) fn display_name(&self) -> String {
        let tag = self.id.tag();
        let worker = match self.native() {
            Some(_) if self.name != tag => format!("{} ({tag})", self.name),
            _ => self.id.to_string(),
        };
        match &self.owner {
            Some(owner) => format!("{worker}, borrowed from {}", quote(owner, 64)),
            None => worker,
        }
    }

    pub(super) fn native(&self) -> Option<&NativeState> {
        match &self.kind {
            WorkerKind::Native(native) => Some(native),
            WorkerKind::ThirdParty(_) => None,
        }
    }

    pub(super) fn native_mut(&mut self) -> Option<&mut NativeState> {
        match &mut self.kind {
            WorkerKind::Native(native) => Some(native),
            WorkerKind::ThirdParty(_) => None,
        }
    }

    pub(super) fn third_party(&self) -> Option<&ThirdPartyState> {
        match &self.kind {
            WorkerKind::ThirdParty(third_party) => Some(third_party),
            WorkerKind::Native(_) => None,
        }
    }

    pub(super) fn third_party_mut(&mut self) -> Option<&mut ThirdPartyState> {
        match &mut self.kind {
            WorkerKind::ThirdParty(third_party) => Some(third_party),
            WorkerKind::Native(_) => None,
        }
    }

    /// Whether this master is connecting to the worker to tell it to move.
    pub(super) fn is_connecting_for_move(&self) -> bool {
        self.third_party().is_some_and(|it| matches!(it.move_connection, MoveConnection::InProgress { .. }))
    }

    /// Whether the worker has an attempt whose result is still wanted.
    pub(super) fn has_wanted_attempt(&self) -> bool {
        self.running.values().any(|running| !running.unwanted)
    }

    /// Whether an assignment is waiting only for its attempt number to be persisted. A move command must not be sent
    /// before that assignment.
    pub(super) fn awaits_disk(&self) -> bool {
        self.running.values().any(|running| running.gate.is_some_and(|gate| !gate.must_run_alone))
    }

    /// How the worker's started attempts would be recorded as lost if it died now. This depends on whether it runs one
    /// attempt or several.
    pub(super) fn loss_if_down(&self) -> AttemptLoss {
        // A successor may have started, and killed the worker before it could say so.
        let sent = self.running.values().filter(|running| running.gate.is_none()).count();
        AttemptLoss::from_worker_death(sent + usize::from(self.has_successors()))
    }

    /// The number of a native worker's slots that are neither in use nor offered to a borrower, without GPU slots.
    #[inline]
    pub(super) fn free_slots(&self) -> u32 {
        if self.has_gpu_slots() {
            return self.free_resources().slots();
        }
        self.native().map_or(0, |native| native.slots.saturating_sub(self.taken_slots()))
    }

    /// The number of a native worker's slots that are in use or offered to a borrower.
    #[inline]
    pub(super) fn taken_slots(&self) -> u32 {
        let Some(native) = self.native() else { return 0 };
        let offered = native.offered + native.offered_needs.iter().map(|needs| needs.slots() - 1).sum::<u32>();
        offered.saturating_add(self.busy_slots())
    }

    /// The number of slots that the worker's attempts occupy.
    #[inline]
    pub(super) fn busy_slots(&self) -> u32 {
        let further: u32 = self.allocations().map(|(_, needs)| needs.slots() - 1).sum();
        u32::try_from(self.running.len() - self.upload_count()).unwrap_or(u32::MAX).saturating_add(further)
    }

    /// Whether the worker is given new jobs when it has free slots.
    pub fn takes_jobs(&self) -> bool {
        !self.reserved && !self.is_draining() && self.failure_stats.quarantine().is_none()
    }

    /// Whether this is a connected native worker that is neither joining nor kept for a job that must run alone.
    #[inline]
    pub fn is_ready_for_jobs(&self) -> bool {
        self.link.is_some()
            && self.native().is_some_and(|native| native.welcome.is_none() && native.exclusive.is_none())
    }

    /// Whether the worker can take a job now.
    pub(super) fn can_take_job(&self, now: Time) -> bool {
        if self.reserved || self.is_leaving() || self.drained || self.failure_stats.quarantine().is_some() {
            return false;
        }
        match &self.kind {
            WorkerKind::Native(_) => {
                self.is_ready_for_jobs()
                    && if self.has_gpu_slots() { self.free_resources().has_slot() } else { self.free_slots() > 0 }
            }
            WorkerKind::ThirdParty(third_party) => match third_party.stage {
                ThirdPartyStage::Requesting { .. } => true,
                _ => self.link.is_some() && third_party.pushable_from().is_some_and(|from| from <= now),
            },
        }
    }

    pub(super) fn index_status(&self, now: Time) -> IndexedStatus {
        let quarantined = self.failure_stats.quarantine().is_some();
        let handicap = match self.gpus() {
            [] => 0,
            _ if self.free_slots() > 0 => HAS_GPUS,
            _ => ONLY_GPU_SLOTS,
        };
        let rank = (self.busy_slots().saturating_add(handicap), self.last_job_seq, self.key);
        let idle = self.can_take_job(now).then_some(rank);
        match &self.kind {
            WorkerKind::Native(native) => {
                let linked = self.link.is_some();
                let calls = u32::try_from(native.calls.len()).unwrap_or(u32::MAX);
                let can_take_call = linked && !quarantined && !self.is_draining() && native.calls.len() < MAX_CALLS;
                let callable: Option<WorkerRank> = can_take_call.then_some((calls, native.last_call_seq, self.key));
                let draining = linked && !quarantined && self.is_draining();
                let reserved = linked && !quarantined && !draining && self.reserved;
                IndexedStatus { alive: linked, linked, quarantined, draining, reserved, idle, callable }
            }
            WorkerKind::ThirdParty(_) => {
                // A third-party worker gets its move command only when it asks for work. Until then it counts as
                // reserved if it is local, and as draining if it is borrowed.
                let is_leaving = !quarantined && (self.reserved || self.is_leaving());
                let draining = (is_leaving && self.owner.is_some()) || (self.drained && !quarantined);
                let reserved = is_leaving && !draining;
                IndexedStatus { alive: true, linked: false, quarantined, draining, reserved, idle, callable: None }
            }
        }
    }

    /// The worker's next deadline: when it times out, becomes eligible for a pushed job, or leaves quarantine.
    pub(super) fn next_deadline(&self, timeout: Duration, now: Time) -> Option<Time> {
        let own = match &self.kind {
            WorkerKind::Native(native) => Some(native.next_timeout_check.max(self.last_seen + lost_after(timeout))),
            WorkerKind::ThirdParty(ThirdPartyState {
                move_connection: MoveConnection::InProgress { until } | MoveConnection::Unanswered { until },
                ..
            }) => Some(*until),
            WorkerKind::ThirdParty(_) if self.is_dormant() => Some(self.last_seen + timeout * FORGET_AFTER_TIMEOUTS),
            WorkerKind::ThirdParty(third_party) if self.link.is_none() => third_party.report_deadline(),
            WorkerKind::ThirdParty(third_party) => third_party.pushable_from().filter(|from| *from > now),
        };
        [own, self.failure_stats.quarantine().map(|quarantine| quarantine.until)].into_iter().flatten().min()
    }

    /// Whether this is a third-party worker with neither a link nor a job whose result is wanted.
    pub(super) fn is_dormant(&self) -> bool {
        self.link.is_none() && self.third_party().is_some() && !self.has_wanted_attempt()
    }

    /// The structured details for the event about this worker's arrival or departure.
    pub(super) fn event_facts(&self) -> Facts {
        self.owner.as_ref().map(|owner| Facts::lent_by(&quote(owner, 64))).unwrap_or_default()
    }

    /// The worker's entry in the list of workers, plus structured details if it reports its resources. `not_offered` is
    /// the reason why its master does not lend it.
    pub(super) fn view(&self, not_offered: Option<String>, timeout: Duration, now: Time) -> WorkerView {
        // An attempt whose assignment has not been sent holds a slot, but is not running.
        let sent = self.running.values().filter(|running| running.gate.is_none()).count();
        // Attempts that are only uploading outputs do not count as running. Still count at least one, so that the
        // worker does not appear idle.
        let sent = sent.saturating_sub(self.upload_count()).max(sent.min(1));
        let running = u32::try_from(sent).unwrap_or(u32::MAX);
        let (status, mut reason) = self.state(timeout, now);
        let mut facts = Facts::default();
        if let Some(resources) = self.resources() {
            reason.extend(resources.time.map(|time| format!("; ends in {}", mutirao_wire::time::age_text(time.left))));
            facts.host = (self.name == self.id.short()).then(|| self.host.to_string());
            facts.not_lent = self.why_not_lendable().map(str::to_owned);
            facts.resources = Some(resources.to_string());
        }
        reason.extend(facts.host.iter().map(|host| format!("; it is at {host}")));
        reason.extend(facts.not_lent.iter().chain(&not_offered).map(|why| format!("; not lent: {why}")));
        facts.not_lent = facts.not_lent.or(not_offered);
        facts.why = (!matches!(status, WorkerState::Idle | WorkerState::Busy)).then(|| reason.clone());
        reason.extend(facts.resources.iter().map(|resources| format!("; it has {resources}")));
        if facts != Facts::default() {
            facts.of = self.id.to_string();
        }
        WorkerView {
            worker: self.id.clone(),
            name: self.name.clone(),
            status,
            native: self.native().is_some(),
            owner: self.owner.clone(),
            slots: self.native().map_or(1, |native| native.slots),
            running,
            done: self.done,
            failed: self.failed,
            services: self.services.iter().map(|offer| offer.name.clone()).collect(),
            last_seen: now.since(self.last_seen),
            reason,
            other_protocol: self.other_protocol().map(|protocol| protocol.0),
            resources: None,
            facts: Box::new(facts),
        }
    }

    pub(super) fn state(&self, timeout: Duration, now: Time) -> (WorkerState, String) {
        let silent = Seconds(now.since(self.last_seen));
        if let (None, Some(_)) = (self.link, self.native()) {
            let remaining = Seconds((self.last_seen + lost_after(timeout)).since(now));
            return (WorkerState::Away, format!("disconnected; may reconnect within {remaining} s"));
        }
        if self.link.is_none() && self.running.is_empty() && now.since(self.last_seen) >= timeout {
            return (WorkerState::Away, format!("it has not asked for work for {silent} s"));
        }
        if let Some(protocol) = self.other_protocol() {
            let mismatch = protocol.mismatch("the worker", "its master");
            return (WorkerState::Draining, format!("gets no new jobs: {mismatch}"));
        }
        if self.drained {
            let reason = "an administrator drained the worker, so it gets no new jobs until it is resumed".to_owned();
            return (WorkerState::Draining, reason);
        }
        if let Some(quarantine) = self.failure_stats.quarantine() {
            let remaining = Seconds(quarantine.until.since(now));
            return (WorkerState::Quarantined, format!("{}; {remaining} s left", quarantine.reason));
        }
        if self.is_leaving() {
            let reason = "the worker was told to move to another master, and finishes its jobs first".to_owned();
            return (WorkerState::Draining, reason);
        }
        if self.reserved {
            return (WorkerState::Draining, "promised to another master, and gets no new jobs".to_owned());
        }
        match &self.kind {
            WorkerKind::Native(native) if native.slots == 0 => {
                (WorkerState::Draining, "finishing its running jobs, and takes no new ones".to_owned())
            }
            WorkerKind::Native(NativeState { exclusive: Some(attempt), .. }) => {
                (WorkerState::Busy, format!("reserved for job {}, which must run alone", attempt.job_id))
            }
            WorkerKind::Native(native) if self.running.is_empty() => {
                (WorkerState::Idle, format!("{} of {} slots are free", native.slots, native.slots))
            }
            WorkerKind::Native(native) => {
                let taken_gpu_slots = self.total_resources().gpu_slots() - self.free_resources().gpu_slots();
                let excess = if self.has_gpu_slots() { self.busy_slots().saturating_sub(native.slots) } else { 0 };
                let extra = excess.max(taken_gpu_slots);
                let busy = self.busy_slots().saturating_sub(extra);
                let more =
                    if extra > 0 { format!(", and {}", counted(extra.into(), "GPU slot")) } else { String::new() };
                (WorkerState::Busy, format!("{busy} of {} slots are busy{more}", native.slots))
            }
            WorkerKind::ThirdParty(third_party) => match third_party.stage {
                ThirdPartyStage::Working { .. } if self.has_wanted_attempt() => {
                    (WorkerState::Busy, format!("running one job; its last message was {silent} s ago"))
                }
                ThirdPartyStage::Working { .. } => {
                    (WorkerState::Busy, "running a job that is no longer needed but cannot be stopped".to_owned())
                }
                ThirdPartyStage::Reported => (WorkerState::Busy, "its result is being recorded".to_owned()),
                ThirdPartyStage::Requesting { .. } => (WorkerState::Idle, "asking for work".to_owned()),
                ThirdPartyStage::Idle { .. } if self.link.is_none() => {
                    (WorkerState::Idle, "idle until it reconnects to ask for work".to_owned())
                }
                ThirdPartyStage::Idle { .. } if third_party.pushable_from().is_none() => {
                    (WorkerState::Idle, "idle until it asks for work".to_owned())
                }
                ThirdPartyStage::Idle { .. } => {
                    (WorkerState::Idle, "idle until it asks for work or is sent a job".to_owned())
                }
            },
        }
    }
}
