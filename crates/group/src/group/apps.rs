//! Connects the app scheduler to the leader's ledger and lease clock.

use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::apps::{AppChange, AppChanged};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, AppName, Body, Command, ErrorAnswer, ErrorCode, ServerId};

use super::GroupNotice;
use super::pending::PendingRequest;
use super::state_machine::ConsensusGroup;
use crate::apps::IncidentCounts;
use crate::apps::changes::{apply_change, differences, not_found};
use crate::election::RaftRefusal;
use crate::ledger::{InstanceLease, LedgerApps};

impl ConsensusGroup {
    /// The apps, as far as this node knows.
    pub fn apps(&self) -> &LedgerApps {
        self.ledger().apps()
    }

    /// The number of app instances leased to a worker, according to this node's ledger.
    pub fn instances_of(&self, worker: &ServerId) -> usize {
        self.ledger().instances().filter(|instance| instance.worker() == worker.as_str()).count()
    }

    /// Counts of the incidents that an app has had while this node was the leader.
    pub fn incident_counts(&self, name: &AppName) -> IncidentCounts {
        self.active.as_ref().map(|active| active.incidents.counts(name)).unwrap_or_default()
    }

    /// Whether any member has a non-loopback address.
    pub fn has_remote_member(&self) -> bool {
        self.ledger().members().any(|(_, member)| !member.address.is_loopback())
    }

    /// The voters that this member cannot reach, if they could form a majority without it.
    pub fn majority_elsewhere(&self, now: Time) -> Vec<Address> {
        let silence = self.quorum_timeout() / 2;
        let Some(active) = self.active.as_ref().filter(|it| !it.has_majority_contact(silence, now)) else {
            return Vec::new();
        };
        let silent = active.silent_voters(silence, now);
        let is_majority = silent.len() * 2 > active.voters().len();
        let members = silent.iter().filter(|_| is_majority).filter_map(|raft_id| active.ledger.member(*raft_id));
        members.map(|member| member.address.clone()).filter(|address| !address.is_wildcard()).collect()
    }

    /// Executes an app request, after a majority has confirmed that this node is the leader.
    pub(super) fn execute_app_request(&mut self, pending: PendingRequest, now: Time) {
        self.poll_apps(now);
        let Some(active) = self.active.as_deref_mut().filter(|active| active.is_leader()) else {
            return self.dispatch(pending, now);
        };
        let ledger = &active.ledger;
        let scheduler = &mut active.scheduler;
        let answer = match &pending.body {
            Body::AppSync(sync) => {
                let renew = |instance: &InstanceLease| active.clock.renew(&instance.lease, instance.grant, now).is_ok();
                let mut sync = (**sync).clone();
                let receipt = active.logs.ingest(&mut sync, ledger, now);
                active.incidents.on_report(&mut sync, ledger, now);
                let mut orders = scheduler.on_report(sync, ledger, renew, now);
                receipt.add_to(&mut orders);
                Body::AppOrders(Box::new(orders))
            }
            Body::Apps(query) => Body::AppsAnswer(Box::new(scheduler.view(query, ledger, now))),
            Body::AppLogs(query) if !ledger.apps().is_known(&query.name) => {
                let (code, detail) = not_found(&query.name);
                Body::Error(Box::new(ErrorAnswer { retry: false, ..ErrorAnswer::new("FLEET", code, detail) }))
            }
            Body::AppLogs(query) => {
                Body::AppLines(Box::new(active.logs.lines(query, ledger, active.raft_status.term, now)))
            }
            // A change is computed from the app's record, so it must wait until earlier changes are applied.
            Body::AppChange(_) if ledger.index() < scheduler.proposed => return self.requests.hold(pending),
            Body::AppChange(change) => return self.change_app(&change.clone(), pending, now),
            _ => return,
        };
        self.answer(pending.reply, answer);
    }

    fn change_app(&mut self, change: &AppChange, pending: PendingRequest, now: Time) {
        let (old, new) = match apply_change(self.apps(), change) {
            Ok(new) => (self.apps().records.get(change.name()), new),
            Err((code, detail)) => return self.refuse(&pending, code, &detail),
        };
        if change.is_dry_run() || old == Some(&new) {
            let changes = differences(old, &new);
            return self.answer_app_change(pending.reply, change, changes);
        }
        let Some(active) = &mut self.active else { return };
        match active.engine.propose(LedgerApps::set_record(change.name(), Some(&new)), now) {
            Ok((index, term)) => {
                active.scheduler.proposed = index;
                self.requests.propose(index, term, pending);
            }
            Err(RaftRefusal::NotLeader) => self.requests.hold(pending),
            Err(refused) => self.refuse(&pending, ErrorCode::Busy, &refused.to_string()),
        }
    }

    pub(super) fn answer_app_change(&mut self, reply: Reply, change: &AppChange, changes: Vec<String>) {
        let revision = self.apps().records.get(change.name()).map_or(0, |record| record.current.number);
        self.answer(reply, Body::AppChanged(Box::new(AppChanged { revision, changes, newer: true })));
    }

    /// Called when the app records change or this node becomes leader.
    pub(super) fn on_apps_changed(&mut self, now: Time) {
        let Some(active) = self.active.as_mut().filter(|it| it.ledger.apps().knows_any()) else { return };
        active.incidents.check_records(&active.ledger, active.current_term());
        if active.is_leader() {
            active.scheduler.due.get_or_insert(now + Duration::from_millis(1));
        }
        self.out.notice(GroupNotice::Apps);
    }

    /// Starts collecting logs if this member has become leader, detects instance moves, and emits the pending
    /// incidents.
    pub(super) fn poll_apps(&mut self, now: Time) {
        let Some(active) = self.active.as_deref_mut() else { return };
        if active.current_term().is_some() {
            active.logs.begin(&active.ledger, now);
        }
        active.incidents.poll(&active.ledger, active.current_term(), now);
        active.incidents.pending.drain(..).for_each(|it| self.out.notice(GroupNotice::Incident(Box::new(it))));
    }

    /// Runs the app scheduler if it is due, and proposes the resulting commands.
    pub(super) fn plan_apps(&mut self, now: Time) {
        let Some(active) = self.active.as_deref_mut().filter(|it| it.scheduler.due.is_some_and(|due| due <= now))
        else {
            return;
        };
        for mut command in active.scheduler.plan(&active.ledger, active.engine.is_current(), now) {
            if let Command::Acquire { ahead, .. } = &mut command {
                *ahead = self.fence_offset(now);
            }
            let Some(active) = &mut self.active else { return };
            if let Err(refusal) = active.ledger.check(&command) {
                let text = format!("an instance cannot be placed: {}", self.explain(&refusal).1);
                self.out.log(LogLevel::Debug, text);
            } else if let Ok((index, _)) = active.engine.propose(command, now) {
                active.scheduler.proposed = index;
            }
        }
    }
}
