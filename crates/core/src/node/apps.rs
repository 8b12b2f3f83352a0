//! Connects apps to the node: a master passes app requests and reports to its group, and a worker keeps its app
//! instances running.
//!
//! A worker reports its instances only when its master asks. Groups without apps therefore have no such traffic. The
//! exception is a worker that reconnects to its own master with instances still running, because their app may have
//! been stopped in the meantime.

use mutirao_group::apps::{InstanceRunner, is_report};
use mutirao_state_machine::LinkId;
use mutirao_wire::apps::{AppChange, AppOrders};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId};
use mutirao_worker::WorkerMachine;

use super::subjects::{GroupHandler, WorkerSide};

impl GroupHandler<'_> {
    /// Forwards an app request to the consensus group, adding what this master knows about the sender.
    pub(super) fn on_app_request(&mut self, link: LinkId, id: Option<RequestId>, mut body: Body, now: Time) {
        let is_member = self.group.as_ref().is_some_and(|group| group.authenticated_member(link).is_some());
        let is_open = self.own.config.is_exposed() && !self.own.protected;
        let has_other_account = || {
            let is_member = |link| self.group.as_ref().is_some_and(|group| group.authenticated_member(link).is_some());
            self.outbox.links.of_other_accounts().any(is_member)
        };
        match &mut body {
            Body::AppChange(_) if has_other_account() => {
                let detail = "a master of another account is a member of this group, and would get the app; nothing \
                    was changed. Give all masters the same --secret-file, or give yours a --group of their own";
                let error = ErrorAnswer::new("FLEET", ErrorCode::Forbidden, detail);
                return self.outbox.answer(link, id, Body::Error(Box::new(error)));
            }
            Body::AppChange(change) => {
                if let AppChange::Run(it) | AppChange::Update(it) | AppChange::Apply(it) = &mut **change {
                    it.open |= is_open;
                }
            }
            Body::AppSync(report) if self.farm.native_on(link) == Some(&report.worker) => {
                // Report a worker borrowed from another group as drained, so that it gets no app instances. It would
                // lose them when it is returned.
                let loan =
                    self.loans.iter().flat_map(|loans| loans.borrowed_workers()).find(|(id, _)| **id == report.worker);
                let is_from_other_group =
                    loan.zip(self.group.as_ref()).is_some_and(|((_, owner), group)| !group.has_member(owner));
                let has_other_protocol = self.farm.get(&report.worker).is_some_and(|it| it.other_protocol().is_some());
                report.drained = is_from_other_group || has_other_protocol || self.farm.is_drained(&report.worker);
                // Set `open`, which means that anyone can reach the group. Without authentication, whoever can reach a
                // member could join the group and become its leader.
                report.open |=
                    !self.own.protected && self.group.as_ref().is_some_and(|group| group.has_remote_member());
                let elsewhere = self.group.as_ref().map(|group| group.majority_elsewhere(now)).unwrap_or_default();
                if !elsewhere.is_empty() && !report.instances.is_empty() {
                    let advice = AppOrders { elsewhere, ..AppOrders::default() };
                    self.outbox.send(link, Message::plain(Body::AppOrders(Box::new(advice))));
                }
            }
            Body::AppSync(_) if !is_member => {
                let detail = "only a worker may report app instances, and only on the connection that it registered on";
                let error = ErrorAnswer::new("FLEET", ErrorCode::NotNative, detail);
                return self.outbox.answer(link, id, Body::Error(Box::new(error)));
            }
            _ => {}
        }
        self.on_group_message(link, id, body, now);
    }
}

impl WorkerSide<'_> {
    /// Handles a master's messages to this worker about app instances. Returns any other message unchanged.
    pub(super) fn intercept_app_message(
        &mut self,
        link: LinkId,
        id: Option<&RequestId>,
        body: Body,
        now: Time,
    ) -> Option<Body> {
        let orders = match body {
            Body::AppOrders(orders) => orders,
            // Ignore an error in answer to this worker's instance report, since the next report is due soon.
            Body::Error(_) if id.is_some_and(is_report) => return None,
            Body::WorkerWelcome(welcome) => {
                let is_home = |it: &WorkerMachine| it.native_link() == Some(link) && it.away_from_home().is_none();
                if self.instance_runner.as_ref().is_some_and(|it| it.has_instances())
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
        let session = self.exec_policy.instance_session.as_ref().filter(|_| runs_commands)?;
        if self.instance_runner.is_none() && worker.is_draining() {
            return None;
        }
        let allows_anyone = self.own.config.commands_for_anybody;
        let new = || Box::new(InstanceRunner::new(&self.own.identity, session, worker.capacity(), allows_anyone));
        let runner = self.instance_runner.get_or_insert_with(new);
        runner.report_template.open = self.exec_policy.master_is_exposed;
        self.exec_policy.has_served_apps |= !self.exec_policy.master_is_exposed;
        match id {
            Some(id) => {
                worker.on_majority_answered();
                runner.on_orders(id, *orders, now);
                self.allocate_instances(now);
            }
            None if orders.elsewhere.is_empty() => self.begin_reports(link, now),
            None => worker.on_master_in_minority(&orders.elsewhere, runner.is_lease_at_risk(now), now),
        }
        None
    }

    fn begin_reports(&mut self, link: LinkId, now: Time) {
        let Some((runner, session)) = self.instance_runner.as_mut().zip(self.outbox.links.get(link)) else { return };
        let bound = Some(self.own.config.bind.ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
        runner.report_template.open = self.exec_policy.master_is_exposed;
        runner.start_reporting(link, bound.unwrap_or(session.local.ip()).to_canonical(), now);
    }

    /// Reserves the resources that app instances need, so that jobs cannot use them, and passes the grants to the
    /// instance runner.
    pub(super) fn allocate_instances(&mut self, now: Time) {
        let Some((worker, runner)) = self.worker.as_mut().zip(self.instance_runner.as_mut()) else { return };
        worker.set_has_apps(runner.has_live_instances(), now);
        for (fence, grant) in worker.reserve_for_instances(&runner.needs(), now) {
            runner.set_grant(fence, grant);
        }
    }

    /// Starts a graceful shutdown of this worker, which waits for its jobs to finish and its app instances to move.
    pub(super) fn stop_worker(&mut self, now: Time) {
        let waits = self.instance_runner.as_mut().is_some_and(|runner| runner.begin_handover(now));
        if let Some(worker) = &mut self.worker {
            worker.extra_drain_time =
                self.instance_runner.as_ref().and_then(|runner| runner.handover_time()).unwrap_or_default();
            worker.set_waits_for_apps(waits, now);
            worker.drain(now);
        }
    }

    pub(super) fn on_instance_runner(&mut self, (): (), now: Time) {
        if let Some(worker) = self.worker.as_mut() {
            worker.set_waits_for_apps(false, now);
        }
    }
}
