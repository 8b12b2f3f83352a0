//! Checks where jobs run, and what it costs them to be handed back.
//!
//! 1. **A local job runs only on workers of its own master**: on no borrowed slot, and on no borrowed worker.
//! 2. **A job that its lender hands back loses no attempt.**

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{LinkId, Run};
use mutirao_wire::slots::{Ending, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, EventKind, Json, ServerId};

use crate::context::Check;
use crate::host::{Observation, host_at};
use crate::machine::{master_of, worker_of};
use crate::network::Host;
use crate::oracle::{Oracle, View};

/// Checks the laws.
#[derive(Default)]
pub(crate) struct Guests {
    /// The attempts that each borrower waits for, with their link and the job's earlier attempts that did not count.
    borrowed: SortedMap<(Host, Attempt), (LinkId, u32)>,
    /// The attempts that a lender has handed back, each with its worker. A restarted master may use an attempt again.
    returned: SortedSet<(Attempt, ServerId)>,
    /// The masters that only wait for their disks before they end. They take no reports, and spare these attempts at
    /// their next start.
    stopped: SortedSet<Host>,
}

/// Clients repeat `LOCAL` in the PARAMS, so that it can be seen wherever the job goes.
fn is_local(params: &Json) -> bool {
    params.value()["STAYS"] == true
}

/// How many attempts of a job do not count, according to its master.
fn spared(master: Host, attempt: &Attempt, see: &View<'_>) -> u32 {
    let mut all = see.machines[master].node().into_iter().flat_map(|node| node.all_spared());
    all.find(|(job, _)| *job == attempt.job_id).map_or(0, |(_, spared)| spared)
}

/// Whether a master takes a worker for a borrowed one.
fn is_borrowed(worker: Host, master: Host, see: &View<'_>) -> bool {
    let machine = &see.machines[master];
    let mut views = machine.node().into_iter().flat_map(|node| node.workers_after(None, machine.clock.at(see.now)).0);
    views.any(|view| worker_of(view.worker.as_str()) == Some(worker) && view.owner.is_some())
}

impl Guests {
    fn observe(&mut self, host: Host, observation: &Observation, see: &View<'_>) -> Check {
        match observation.slots_sent() {
            Some((link, SlotMessage::Run { order, worker, .. })) => {
                self.returned.remove(&(order.attempt.clone(), worker.clone()));
                self.borrowed.insert((host, order.attempt.clone()), (link, spared(host, &order.attempt, see)));
            }
            Some((_, SlotMessage::Stop { attempt, .. })) => _ = self.borrowed.remove(&(host, attempt.clone())),
            Some((_, SlotMessage::Ended(ended))) if ended.ending == Ending::Returned => {
                self.returned.insert((ended.attempt.clone(), ended.worker.clone()));
            }
            _ => {}
        }
        if let Some((_, SlotMessage::Ended(ended))) = observation.slots_received()
            && let Some((_, before)) = self.borrowed.remove(&(host, ended.attempt.clone()))
            && self.returned.remove(&(ended.attempt.clone(), ended.worker.clone()))
            && !self.stopped.contains(&host)
            && spared(host, &ended.attempt, see) <= before
        {
            return Err(format!("{:?} was handed back, but master {host} counts it", ended.attempt));
        }
        match observation {
            Observation::Event(event) if event.kind == EventKind::Stopping => _ = self.stopped.insert(host),
            // Without its link, a borrower may give up an attempt and tell nobody.
            Observation::Gone { link } => self.borrowed.retain(|(at, _), (on, _)| (*at, &*on) != (host, link)),
            Observation::Sent { to, body: Body::Job(order), .. }
                if is_local(&order.params) && is_borrowed(*to, host, see) =>
            {
                return Err(format!("the local job {:?} is sent to the borrowed worker {to}", order.attempt));
            }
            _ => {}
        }
        Ok(())
    }
}

impl Oracle for Guests {
    fn ended(&mut self, host: Host, _: Time) {
        self.borrowed.retain(|(borrower, _), _| *borrower != host);
        self.stopped.remove(&host);
    }

    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        observations.iter().try_for_each(|observation| self.observe(host, observation, see))
    }

    fn starts(&mut self, worker: Host, run: &Run, see: &View<'_>) -> Check {
        let Some(attempt) = run.attempt.as_ref().filter(|_| is_local(&run.params)) else { return Ok(()) };
        let Some(bond) = see.machines[worker].node().and_then(|node| node.assignment_view()) else { return Ok(()) };
        if bond.loan_id.is_some() || bond.at.as_ref().map(host_at) != master_of(attempt.job_id.as_str()) {
            return Err(format!("the local job {attempt:?} runs on worker {worker} of another master: {bond:?}"));
        }
        Ok(())
    }
}
