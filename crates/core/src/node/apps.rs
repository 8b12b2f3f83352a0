//! Connects the apps with the node: a master passes requests and reports to its group, and a worker keeps its
//! instances.
//!
//! A worker reports only to a master that has asked for that. So workers of a group without apps send nothing, and
//! older masters get no message that they do not know. Only a worker that still has instances reports to its own master
//! unasked, because their app may have been stopped while the worker was cut off.

use mutirao_group::apps::{Keeper, is_report};
use mutirao_state_machine::LinkId;
use mutirao_wire::apps::{AppChange, AppOrders};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId, literal};
use mutirao_worker::Worker;

use super::subjects::{Agreement, Work};

impl Agreement<'_> {
    /// Passes a request about apps to the group, with what only this master knows about its sender.
    pub(super) fn app_request(&mut self, link: LinkId, id: Option<RequestId>, mut body: Body, now: Time) {
        let is_member = self.group.as_ref().is_some_and(|group| group.proved_on(link).is_some());
        let is_open = self.own.config.is_open() && !self.own.protected;
        match &mut body {
            Body::FleetChange(change) => {
                if let AppChange::Run(it) | AppChange::Update(it) | AppChange::Apply(it) = &mut **change {
                    it.open |= is_open;
                }
            }
            Body::FleetSync(said) if self.farm.native_on(link) == Some(&said.worker) => {
                // A guest from another group would lose its instances when it goes home.
                let loan = self.loans.iter().flat_map(|loans| loans.guests()).find(|(id, _)| **id == said.worker);
                let is_stranger =
                    loan.zip(self.group.as_ref()).is_some_and(|((_, owner), group)| !group.has_member(owner));
                said.drained = is_stranger || self.farm.is_drained(&said.worker);
                // Anybody who reaches an unprotected member can join the group, and then lead it.
                said.open |= !self.own.protected && self.group.as_ref().is_some_and(|group| group.has_far_member());
                let elsewhere = self.group.as_ref().map(|group| group.majority_elsewhere(now)).unwrap_or_default();
                if !elsewhere.is_empty() && !said.instances.is_empty() {
                    let advice = literal!(AppOrders { elsewhere, ..AppOrders::default() });
                    self.comm.send(link, Message::plain(Body::FleetOrders(Box::new(advice))));
                }
            }
            Body::FleetSync(_) if !is_member => {
                let detail = "only a worker may report its instances, on the connection on which it has registered";
                let error = ErrorAnswer::new("FLEET", ErrorCode::NotNative, detail);
                return self.comm.answer(link, id, Body::Error(Box::new(error)));
            }
            _ => {}
        }
        self.group_says(link, id, body, now);
    }
}

impl Work<'_> {
    /// Handles what a master says to this worker about instances. Returns any other message.
    pub(super) fn unless_for_keeper(
        &mut self,
        link: LinkId,
        id: Option<&RequestId>,
        body: Body,
        now: Time,
    ) -> Option<Body> {
        let orders = match body {
            Body::FleetOrders(orders) => orders,
            // The next report is due soon anyway.
            Body::Error(_) if id.is_some_and(is_report) => return None,
            Body::WorkerWelcome(welcome) => {
                let is_home = |it: &Worker| it.native_link() == Some(link) && it.away_from_home().is_none();
                if self.keeper.as_ref().is_some_and(|it| it.has_instances())
                    && self.worker.as_deref().is_some_and(is_home)
                {
                    self.begin_reports(link, now);
                }
                return Some(Body::WorkerWelcome(welcome));
            }
            other => return Some(other),
        };
        let worker = self.worker.as_mut().filter(|worker| worker.native_link() == Some(link))?;
        let runs_commands = self.own.offers.iter().any(|it| it.name.as_str() == "shell");
        let session = self.permits.instance_session.as_ref().filter(|_| runs_commands)?;
        if self.keeper.is_none() && worker.is_draining() {
            return None;
        }
        let for_anybody = self.own.config.commands_for_anybody;
        let new = || Box::new(Keeper::new(&self.own.identity, session, worker.capacity(), for_anybody));
        let keeper = self.keeper.get_or_insert_with(new);
        keeper.own.open = self.permits.master_is_open;
        match id {
            Some(id) => {
                worker.majority_answered();
                keeper.answered(id, *orders, now);
                self.book_instances(now);
            }
            None if orders.elsewhere.is_empty() => self.begin_reports(link, now),
            None => worker.master_misses(&orders.elsewhere, keeper.is_in_danger(now), now),
        }
        None
    }

    fn begin_reports(&mut self, link: LinkId, now: Time) {
        let Some((keeper, session)) = self.keeper.as_mut().zip(self.comm.links.get(link)) else { return };
        let bound = Some(self.own.config.bind.ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
        keeper.own.open = self.permits.master_is_open;
        keeper.invited(link, bound.unwrap_or(session.local.ip()).to_canonical(), now);
    }

    /// Keeps from jobs what the instances need, and tells the keeper what they have got.
    pub(super) fn book_instances(&mut self, now: Time) {
        let Some((worker, keeper)) = self.worker.as_mut().zip(self.keeper.as_mut()) else { return };
        worker.set_has_apps(keeper.keeps_any(), now);
        for (fence, allotment) in worker.set_aside(&keeper.needs(), now) {
            keeper.allotted(fence, allotment);
        }
    }

    /// This worker is told to stop. It waits for its jobs and for its instances to move.
    pub(super) fn stop_worker(&mut self, now: Time) {
        let waits = self.keeper.as_mut().is_some_and(|keeper| keeper.leave(now));
        if let Some(worker) = &mut self.worker {
            worker.overtime = self.keeper.as_ref().and_then(|keeper| keeper.time_to_leave()).unwrap_or_default();
            worker.linger(waits, now);
            worker.drain(now);
        }
    }

    pub(super) fn on_keeper(&mut self, (): (), now: Time) {
        if let Some(worker) = self.worker.as_mut() {
            worker.linger(false, now);
        }
    }
}
