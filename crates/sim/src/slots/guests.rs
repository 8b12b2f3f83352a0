//! Checks that local jobs never run on borrowed capacity, and that returning a guest job does not use up an attempt.
//!
//! 1. **A local job runs only on its own master's workers**, never on a borrowed slot or a borrowed worker.
//! 2. **A job that the lender returns does not lose an attempt.**

use std::collections::{BTreeMap, BTreeSet};

use mutirao_state_machine::{LinkId, Run};
use mutirao_wire::slots::{GuestOutcome, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, EventKind, Json, ServerId};

use crate::context::InvariantResult;
use crate::host::{NodeObservation, host_at};
use crate::machine::{master_of, worker_of};
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};

/// Checks the invariants of guest jobs.
#[derive(Default)]
pub(crate) struct GuestOracle {
    /// Each borrower's outstanding guest attempts, with the link they were sent on and the job's number of uncounted
    /// attempts at that time.
    borrowed: BTreeMap<(HostId, Attempt), (LinkId, u32)>,
    /// The attempts that a lender has returned, each with its worker. The worker is part of the key because a restarted
    /// master may reuse an attempt number.
    returned: BTreeSet<(Attempt, ServerId)>,
    /// Masters that are shutting down and only wait for their disk writes. They ignore further reports about attempts.
    /// After their next start, those attempts do not count towards the jobs' attempt limits.
    stopped: BTreeSet<HostId>,
}

/// Whether a job is local. Clients duplicate the `LOCAL` flag in PARAMS, so that the oracle can see it on any machine.
fn is_local(params: &Json) -> bool {
    params.value()["STAYS"] == true
}

/// Whether a master considers a worker to be borrowed.
fn is_borrowed(worker: HostId, master: HostId, world: &WorldView<'_>) -> bool {
    let machine = &world.machines[master];
    let mut views = machine.node().into_iter().flat_map(|node| node.workers_after(None, machine.clock.at(world.now)).0);
    views.any(|view| worker_of(view.worker.as_str()) == Some(worker) && view.owner.is_some())
}

impl GuestOracle {
    fn observe(&mut self, host: HostId, observation: &NodeObservation, world: &WorldView<'_>) -> InvariantResult {
        match observation.slots_sent() {
            Some((link, SlotMessage::Run { order, worker, .. })) => {
                self.returned.remove(&(order.attempt.clone(), worker.clone()));
                self.borrowed.insert(
                    (host, order.attempt.clone()),
                    (link, world.uncounted_attempts(host, &order.attempt.job_id)),
                );
            }
            Some((_, SlotMessage::Stop { attempt, .. })) => _ = self.borrowed.remove(&(host, attempt.clone())),
            Some((_, SlotMessage::Ended(ended))) if ended.ending == GuestOutcome::Returned => {
                self.returned.insert((ended.attempt.clone(), ended.worker.clone()));
            }
            _ => {}
        }
        if let Some((_, SlotMessage::Ended(ended))) = observation.slots_received()
            && let Some((_, before)) = self.borrowed.remove(&(host, ended.attempt.clone()))
            && self.returned.remove(&(ended.attempt.clone(), ended.worker.clone()))
            && !self.stopped.contains(&host)
            && world.uncounted_attempts(host, &ended.attempt.job_id) <= before
        {
            return Err(format!("{:?} was handed back, but master {host} counts it", ended.attempt));
        }
        match observation {
            NodeObservation::Event(event) if event.kind == EventKind::Stopping => _ = self.stopped.insert(host),
            // Once the link is closed, the borrower may abandon its attempts without sending a message.
            NodeObservation::LinkClosed { link } => {
                self.borrowed.retain(|(at, _), (on, _)| (*at, &*on) != (host, link))
            }
            NodeObservation::Sent { to, body: Body::Job(order), .. }
                if is_local(&order.params) && is_borrowed(*to, host, world) =>
            {
                return Err(format!("the local job {:?} is sent to the borrowed worker {to}", order.attempt));
            }
            _ => {}
        }
        Ok(())
    }
}

impl Oracle for GuestOracle {
    fn on_node_stopped(&mut self, host: HostId, _: Time) {
        self.borrowed.retain(|(borrower, _), _| *borrower != host);
        self.stopped.remove(&host);
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        observations.iter().try_for_each(|observation| self.observe(host, observation, world))
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let Some(attempt) = run.attempt.as_ref().filter(|_| is_local(&run.params)) else { return Ok(()) };
        let Some(assignment) = world.machines[worker].node().and_then(|node| node.ownership_view()) else {
            return Ok(());
        };
        if assignment.loan_id.is_some() || assignment.at.as_ref().map(host_at) != master_of(attempt.job_id.as_str()) {
            return Err(format!("the local job {attempt:?} runs on worker {worker} of another master: {assignment:?}"));
        }
        Ok(())
    }
}
