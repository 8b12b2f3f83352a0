//! Targeted fault injection for slot lending. Random faults would rarely occur while a guest job or its result is in
//! transit.

use std::time::Duration;

use mutirao_wire::Body;
use mutirao_wire::slots::SlotMessage;

use crate::context::{InvariantResult, SimContext};
use crate::host::NodeObservation;
use crate::machine::worker_of;
use crate::network::HostId;
use crate::world::{SimStep, World};

/// The percentage of guest job and result messages that are followed by a fault.
const FAULT_PERCENT: u64 = 15;

impl World {
    /// After a master has sent a guest job or a result, sometimes schedules a fault for that master, the receiver or
    /// the worker.
    pub(crate) fn schedule_targeted_fault(&mut self, master: HostId, observations: &[NodeObservation]) {
        let context = &mut self.context;
        if !context.plan.slots.has_targeted_faults || context.faults_stopped_at.is_some() {
            return;
        }
        for observation in observations {
            let NodeObservation::Sent { to, body: Body::Slots(message), .. } = observation else { continue };
            let worker = match &**message {
                SlotMessage::Run { worker, .. } | SlotMessage::Hold { worker, .. } => worker,
                SlotMessage::Ended(ended) => &ended.worker,
                _ => continue,
            };
            let Some(worker) = worker_of(worker.as_str()).filter(|_| context.rng.chance(FAULT_PERCENT)) else {
                continue;
            };
            let (host, other) = context.rng.one_of(&[(master, *to), (*to, master), (worker, master)]);
            let at = context.now + context.rng.duration(Duration::ZERO, context.plan.delay_max * 4);
            context.schedule_at(at, SimStep::TargetedFault { host, other });
        }
    }

    /// Injects a fault at `host`, or between it and `other`.
    pub(crate) fn inject_targeted_fault(&mut self, host: HostId, other: HostId) -> InvariantResult {
        let SimContext { plan, rng, now, network, faults_stopped_at: None, tally: stats, .. } = &mut self.context
        else {
            return Ok(());
        };
        stats.faults += 1;
        let now = *now;
        let most = rng.one_of(&[plan.timeout / 4, plan.timeout * 3]);
        let length = rng.duration(Duration::from_millis(1), most);
        match rng.pick(8) {
            0 | 1 => return self.crash(host, length),
            2 => return self.request_stop(host),
            3 => self.pause(host, length),
            4 => {
                self.cut_between(host, other, false);
                self.context.schedule_at(now + length, SimStep::Heal { length: Duration::ZERO });
            }
            _ => {
                let mut conns = network.conns_of(host);
                conns.retain(|conn| network.peer_of(*conn, host) == Some(other));
                for conn in conns {
                    network.break_connection(conn, now);
                }
            }
        }
        Ok(())
    }
}
