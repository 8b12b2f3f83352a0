//! Connects the scheduler of services with the leader's ledger and its clock for leases.

use std::time::Duration;

use mutirao_machine::LogLevel;
use mutirao_machine::links::Reply;
use mutirao_wire::fleet::{FleetChange, FleetChanged};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Command, ErrorCode, ServerId, literal};

use super::Notice;
use super::machine::Group;
use super::pending::PendingRequest;
use crate::election::Refused;
use crate::fleet::changes::{changed, differences, not_found};
use crate::ledger::{Seat, Services};

/// The first [`mutirao_wire::LEDGER_VERSION`] that stores services.
const STORES_SERVICES: u64 = 3;

impl Group {
    /// The services, as far as this node knows.
    pub fn services(&self) -> &Services {
        self.ledger().services()
    }

    /// How many instances a worker may run, as far as this node knows.
    pub fn seats_of(&self, worker: &ServerId) -> usize {
        self.ledger().seats().filter(|seat| seat.worker() == worker.as_str()).count()
    }

    /// Whether other machines can reach a member.
    pub fn has_far_member(&self) -> bool {
        self.ledger().members().any(|(_, member)| !member.address.is_loopback())
    }

    /// Executes a request about services. A majority has confirmed that this node leads.
    pub(super) fn lead_fleet(&mut self, pending: PendingRequest, now: Time) {
        let Some(active) = self.active.as_deref_mut().filter(|active| active.leads()) else {
            return self.dispatch(pending, now);
        };
        let (ledger, fleet) = (&active.ledger, &mut active.fleet);
        let answer = match &pending.body {
            Body::FleetSync(said) => {
                let renew = |seat: &Seat| active.clock.renewed(&seat.lease, seat.grant, now).is_ok();
                Ok(Body::FleetOrders(Box::new(fleet.report((**said).clone(), ledger, renew, now))))
            }
            Body::Fleet(query) => Ok(Body::FleetAnswer(Box::new(fleet.view(query, ledger, now)))),
            Body::FleetLogs(query) if !ledger.services().records.contains_key(&query.name) => {
                Err(not_found(&query.name))
            }
            Body::FleetLogs(query) => Ok(Body::FleetLines(Box::new(fleet.lines(query, active.standing.term)))),
            // A change is made from the record, so it must wait for any other change of that.
            Body::FleetChange(_) if ledger.index() < fleet.proposed => return self.requests.hold(pending),
            Body::FleetChange(change) => return self.change_service(&change.clone(), pending, now),
            _ => return,
        };
        match answer {
            Ok(answer) => self.answer(pending.reply, answer),
            Err((code, detail)) => self.refuse(&pending, code, &detail),
        }
    }

    fn change_service(&mut self, change: &FleetChange, pending: PendingRequest, now: Time) {
        let Some(active) = &self.active else { return };
        let is_older = |id: &_| active.versions.get(id).is_some_and(|version| *version < STORES_SERVICES);
        let older = active.ledger.members().map(|(raft_id, _)| raft_id).find(is_older);
        // What runs already must stay under control if an older master joins.
        let is_new = !matches!(change, FleetChange::Scale { .. } | FleetChange::Stop { .. });
        if let Some(older) = older.filter(|_| is_new) {
            let detail = format!("{} runs a version that knows no services; update it first", self.called(older));
            return self.refuse(&pending, ErrorCode::WrongState, &detail);
        }
        let (old, new) = match changed(self.services(), change) {
            Ok(new) => (self.services().records.get(change.name()), new),
            Err((code, detail)) => return self.refuse(&pending, code, &detail),
        };
        if change.is_dry_run() || old == Some(&new) {
            let changes = differences(old, &new);
            return self.service_changed(pending.reply, change, changes);
        }
        let Some(active) = &mut self.active else { return };
        match active.engine.propose(Services::set_record(change.name(), Some(&new)), now) {
            Ok((index, term)) => {
                active.fleet.proposed = index;
                self.requests.propose(index, term, pending);
            }
            Err(Refused::NotLeader) => self.requests.hold(pending),
            Err(refused) => self.refuse(&pending, ErrorCode::Busy, &refused.to_string()),
        }
    }

    pub(super) fn service_changed(&mut self, reply: Reply, change: &FleetChange, changes: Vec<String>) {
        let revision = self.services().records.get(change.name()).map_or(0, |record| record.current.number);
        self.answer(reply, Body::FleetChanged(Box::new(literal!(FleetChanged { revision, changes }))));
    }

    /// The records of the services have changed, or this node has become leader.
    pub(super) fn services_changed(&mut self, now: Time) {
        let Some(active) = self.active.as_mut().filter(|it| !it.ledger.services().records.is_empty()) else { return };
        if active.leads() {
            active.fleet.due.get_or_insert(now + Duration::from_millis(1));
        }
        self.out.notice(Notice::Services);
    }

    /// Proposes what the scheduler has decided, if a plan is due.
    pub(super) fn plan_fleet(&mut self, now: Time) {
        let Some(active) = self.active.as_deref_mut().filter(|it| it.fleet.due.is_some_and(|due| due <= now)) else {
            return;
        };
        for mut command in active.fleet.plan(&active.ledger, active.engine.is_current(), now) {
            if let Command::Acquire { ahead, .. } = &mut command {
                *ahead = self.ahead(now);
            }
            let Some(active) = &mut self.active else { return };
            if let Err(refusal) = active.ledger.check(&command) {
                let text = format!("an instance cannot be placed: {}", self.explain(&refusal).1);
                self.out.log(LogLevel::Debug, text);
            } else if let Ok((index, _)) = active.engine.propose(command, now) {
                active.fleet.proposed = index;
            }
        }
    }
}
