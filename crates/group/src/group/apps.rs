//! Connects the scheduler of apps with the leader's ledger and its clock for leases.

use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::apps::{AppChange, AppChanged, Declaration};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, AppName, Body, Command, ErrorAnswer, ErrorCode, ServerId, literal};

use super::Notice;
use super::pending::PendingRequest;
use super::state_machine::Group;
use crate::apps::Tally;
use crate::apps::changes::{changed, differences, not_found};
use crate::election::Refused;
use crate::ledger::{Apps, Instance};

/// The first [`mutirao_wire::LEDGER_VERSION`] that stores apps.
const STORES_APPS: u64 = 3;

/// The first one that knows the settings of [`mutirao_wire::apps::Spec::newer_option`].
const KNOWS_ALL_SETTINGS: u64 = 4;

impl Group {
    /// The apps, as far as this node knows.
    pub fn apps(&self) -> &Apps {
        self.ledger().apps()
    }

    /// How many instances a worker may run, as far as this node knows.
    pub fn instances_of(&self, worker: &ServerId) -> usize {
        self.ledger().instances().filter(|instance| instance.worker() == worker.as_str()).count()
    }

    /// What has happened to an app while this node was leader.
    pub fn tally(&self, name: &AppName) -> Tally {
        self.active.as_ref().map(|active| active.incidents.tally(name)).unwrap_or_default()
    }

    /// Whether other machines can reach a member.
    pub fn has_far_member(&self) -> bool {
        self.ledger().members().any(|(_, member)| !member.address.is_loopback())
    }

    /// The voters that this member misses, if they could form a majority without it.
    pub fn majority_elsewhere(&self, now: Time) -> Vec<Address> {
        let silence = self.quorum_patience() / 2;
        let Some(active) = self.active.as_ref().filter(|it| !it.hears_majority(silence, now)) else {
            return Vec::new();
        };
        let silent = active.silent(silence, now);
        let is_majority = silent.len() * 2 > active.voters().len();
        let members = silent.iter().filter(|_| is_majority).filter_map(|raft_id| active.ledger.member(*raft_id));
        members.map(|member| member.address.clone()).filter(|address| !address.is_wildcard()).collect()
    }

    /// Executes a request about apps. A majority has confirmed that this node leads.
    pub(super) fn lead_apps(&mut self, pending: PendingRequest, now: Time) {
        self.watch_apps(now);
        let Some(active) = self.active.as_deref_mut().filter(|active| active.leads()) else {
            return self.dispatch(pending, now);
        };
        let ledger = &active.ledger;
        let scheduler = &mut active.scheduler;
        let answer = match &pending.body {
            Body::FleetSync(said) => {
                let renew = |instance: &Instance| active.clock.renewed(&instance.lease, instance.grant, now).is_ok();
                let mut said = (**said).clone();
                let receipt = active.logs.take(&mut said, ledger, now);
                active.incidents.heard(&mut said, ledger, now);
                let mut orders = scheduler.report(said, ledger, renew, now);
                receipt.add_to(&mut orders);
                Body::FleetOrders(Box::new(orders))
            }
            Body::Fleet(query) => Body::FleetAnswer(Box::new(scheduler.view(query, ledger, now))),
            Body::FleetLogs(query) if !ledger.apps().is_known(&query.name) => {
                let (code, detail) = not_found(&query.name);
                Body::Error(Box::new(ErrorAnswer { retry: false, ..ErrorAnswer::new("FLEET", code, detail) }))
            }
            Body::FleetLogs(query) => {
                Body::FleetLines(Box::new(active.logs.lines(query, ledger, active.standing.term, now)))
            }
            // A change is made from the record, so it must wait for any other change of that.
            Body::FleetChange(_) if ledger.index() < scheduler.proposed => return self.requests.hold(pending),
            Body::FleetChange(change) => return self.change_app(&change.clone(), pending, now),
            _ => return,
        };
        self.answer(pending.reply, answer);
    }

    fn change_app(&mut self, change: &AppChange, pending: PendingRequest, now: Time) {
        let Some(active) = &self.active else { return };
        let older_than = |needed| {
            let is_older = |id: &_| active.versions.get(id).is_some_and(|version| *version < needed);
            // What runs already must stay under control if an older master joins.
            active.ledger.members().map(|(raft_id, _)| raft_id).find(is_older).filter(|_| change.wish().is_some())
        };
        if let Some(older) = older_than(STORES_APPS) {
            let detail = format!("{} runs a version that knows no apps; update it first", self.called(older));
            return self.refuse(&pending, ErrorCode::WrongState, &detail);
        }
        let (old, new) = match changed(self.apps(), change) {
            Ok(new) => (self.apps().records.get(change.name()), new),
            Err((code, detail)) => return self.refuse(&pending, code, &detail),
        };
        if let Some((older, option)) = older_than(KNOWS_ALL_SETTINGS).zip(new.current.spec.newer_option()) {
            let detail = format!("{} runs a version that would ignore {option}; update it first", self.called(older));
            return self.refuse(&pending, ErrorCode::WrongState, &detail);
        }
        if change.is_dry_run() || old == Some(&new) {
            let changes = differences(old, &new);
            return self.app_changed(pending.reply, change, changes);
        }
        let Some(active) = &mut self.active else { return };
        match active.engine.propose(Apps::set_record(change.name(), Some(&new)), now) {
            Ok((index, term)) => {
                active.scheduler.proposed = index;
                self.requests.propose(index, term, pending);
            }
            Err(Refused::NotLeader) => self.requests.hold(pending),
            Err(refused) => self.refuse(&pending, ErrorCode::Busy, &refused.to_string()),
        }
    }

    pub(super) fn app_changed(&mut self, reply: Reply, change: &AppChange, changes: Vec<String>) {
        let revision = self.apps().records.get(change.name()).map_or(0, |record| record.current.number);
        let newer = change.wish().is_some_and(Declaration::is_newer);
        self.answer(reply, Body::FleetChanged(Box::new(literal!(AppChanged { revision, changes, newer }))));
    }

    /// The records of the apps have changed, or this node has become leader.
    pub(super) fn apps_changed(&mut self, now: Time) {
        let Some(active) = self.active.as_mut().filter(|it| it.ledger.apps().knows_any()) else { return };
        active.incidents.look_at_records(&active.ledger, active.current_term());
        if active.leads() {
            active.scheduler.due.get_or_insert(now + Duration::from_millis(1));
        }
        self.out.notice(Notice::Apps);
    }

    /// Notices when this member has begun to lead, looks for moves, and passes on all that has happened to apps.
    pub(super) fn watch_apps(&mut self, now: Time) {
        let Some(active) = self.active.as_deref_mut() else { return };
        if active.current_term().is_some() {
            active.logs.begin(&active.ledger, now);
        }
        active.incidents.look(&active.ledger, active.current_term(), now);
        active.incidents.found.drain(..).for_each(|it| self.out.notice(Notice::Incident(Box::new(it))));
    }

    /// Proposes what the scheduler has decided, if a plan is due.
    pub(super) fn plan_apps(&mut self, now: Time) {
        let Some(active) = self.active.as_deref_mut().filter(|it| it.scheduler.due.is_some_and(|due| due <= now))
        else {
            return;
        };
        for mut command in active.scheduler.plan(&active.ledger, active.engine.is_current(), now) {
            if let Command::Acquire { ahead, .. } = &mut command {
                *ahead = self.ahead(now);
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
