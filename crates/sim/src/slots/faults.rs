//! Faults that are aimed at lent slots. Random ones would seldom hit while a job or its result is on its way.

use std::time::Duration;

use mutirao_wire::Body;
use mutirao_wire::slots::SlotMessage;

use crate::context::{Check, Context};
use crate::host::Observation;
use crate::machine::worker_of;
use crate::network::Host;
use crate::world::{Step, World};

/// How many of these messages are followed by a fault, in percent.
const STRUCK: u64 = 15;

impl World {
    /// Sometimes schedules a fault for a master that has just sent a job or a result, or for its partner or the worker.
    pub(crate) fn aim(&mut self, master: Host, observations: &[Observation]) {
        let context = &mut self.context;
        if !context.plan.slots.aims_faults || context.calm.is_some() {
            return;
        }
        for observation in observations {
            let Observation::Sent { to, body: Body::Slots(message), .. } = observation else { continue };
            let worker = match &**message {
                SlotMessage::Run { worker, .. } | SlotMessage::Hold { worker, .. } => worker,
                SlotMessage::Ended(ended) => &ended.worker,
                _ => continue,
            };
            let Some(worker) = worker_of(worker.as_str()).filter(|_| context.dice.chance(STRUCK)) else { continue };
            let (host, other) = context.dice.one_of(&[(master, *to), (*to, master), (worker, master)]);
            let at = context.now + context.dice.duration(Duration::ZERO, context.plan.delay_max * 4);
            context.at(at, Step::Strike { host, other });
        }
    }

    /// Injects a fault at `host`, or between it and `other`.
    pub(crate) fn strike(&mut self, host: Host, other: Host) -> Check {
        let Context { plan, dice, now, network, calm: None, tally, .. } = &mut self.context else { return Ok(()) };
        tally.faults += 1;
        let now = *now;
        let most = dice.one_of(&[plan.timeout / 4, plan.timeout * 3]);
        let length = dice.duration(Duration::from_millis(1), most);
        match dice.pick(8) {
            0 | 1 => return self.crash(host, length),
            2 => return self.tell_to_stop(host),
            3 => self.pause(host, length),
            4 => {
                self.cut_between(host, other, false);
                self.context.at(now + length, Step::Heal { length: Duration::ZERO });
            }
            _ => {
                let mut conns = network.conns_of(host);
                conns.retain(|conn| network.peer_of(*conn, host) == Some(other));
                for conn in conns {
                    network.break_up(conn, now);
                }
            }
        }
        Ok(())
    }
}
