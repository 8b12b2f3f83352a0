//! What surrounds the machines of a world: the time and the schedule, the network, and the oracles.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;

use super::Tally;
use super::dice::Dice;
use super::network::{Conn, Host, Network};
use super::oracle::Oracles;
use super::plan::Plan;
use super::world::Step;

/// `Err`: a violated invariant, with details.
pub(super) type Check = Result<(), String>;

/// Everything in a world but its machines.
pub(super) struct Context {
    pub(super) plan: Plan,
    pub(super) now: Time,
    /// When the faults ended.
    pub(super) calm: Option<Time>,
    /// No faults happen until then.
    pub(super) lull: Time,
    pub(super) dice: Dice,
    pub(super) network: Network,
    pub(super) oracles: Oracles,
    pub(super) tally: Tally,
    schedule: SortedMap<(Time, u64), Step>,
    seq: u64,
    trace: DefaultHasher,
}

impl Context {
    pub(super) fn new(plan: Plan) -> Context {
        Context {
            now: Time::ZERO,
            calm: None,
            lull: Time::ZERO,
            dice: Dice::new(plan.seed ^ 0x9709),
            network: Network::new(&plan),
            oracles: Oracles::new(&plan),
            tally: Tally::default(),
            schedule: SortedMap::new(),
            seq: 0,
            trace: DefaultHasher::default(),
            plan,
        }
    }

    /// Schedules a step.
    pub(super) fn at(&mut self, at: Time, step: Step) {
        self.schedule.insert((at.max(self.now), self.seq), step);
        self.seq += 1;
    }

    /// Takes the next step from the schedule, and moves the time forward.
    pub(super) fn next_step(&mut self) -> Option<Step> {
        for (at, transit) in std::mem::take(&mut self.network.scheduled) {
            self.at(at, Step::Transit(transit));
        }
        let ((now, _), step) = self.schedule.pop_first()?;
        self.now = now;
        self.note(&step);
        Some(step)
    }

    /// A random time, `low` to `high` milliseconds from now.
    pub(super) fn soon(&mut self, low: u64, high: u64) -> Time {
        self.now + self.dice.duration(Duration::from_millis(low), Duration::from_millis(high))
    }

    /// Connects a machine to another one. The result arrives within `within`.
    pub(super) fn call(&mut self, from: Host, to: Host, within: Duration) -> Conn {
        self.network.call(from, to, within, self.now)
    }

    /// Sends bytes, apart from what a deliberate fault changes. Checks that nodes do not flood other programs.
    pub(super) fn send(&mut self, from: Host, conn: Conn, bytes: Vec<u8>) -> Check {
        let to = self.network.peer_of(conn, from).unwrap_or(from);
        let says = self.plan.is_foreign(from);
        let hears = self.plan.is_foreign(to);
        let bytes = self.plan.planted.change(bytes, from + 1 == self.plan.masters, hears && !says);
        let bytes = self.plan.tampered(bytes);
        self.note(&bytes);
        if says {
            self.oracles.flood.says(from, &bytes);
        } else if hears {
            self.oracles.flood.hears(to, &bytes, &self.plan, self.now)?;
        }
        self.network.send(conn, from, &bytes, self.now);
        Ok(())
    }

    /// Closes the socket of a machine.
    pub(super) fn close(&mut self, from: Host, conn: Conn) {
        self.network.close(conn, from, self.now);
    }

    /// Adds a value to the hash of the run.
    pub(super) fn note(&mut self, what: &impl Hash) {
        self.trace.write_u64(self.now.as_micros());
        what.hash(&mut self.trace);
    }

    /// The hash of everything that has happened.
    pub(super) fn trace(&self) -> u64 {
        self.trace.finish()
    }
}
