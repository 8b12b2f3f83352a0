//! The environment of the simulated machines: the time, the event schedule, the network and the oracles.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use mutirao_wire::time::Time;

use super::Tally;
use super::network::{HostId, SimConnId, SimNetwork};
use super::oracle::Oracles;
use super::plan::Plan;
use super::rng::SimRng;
use super::world::SimStep;

/// The result of checking invariants. `Err` describes the violation.
pub(super) type InvariantResult = Result<(), String>;

/// The state of a simulation, apart from its machines.
pub(super) struct SimContext {
    pub(super) plan: Plan,
    pub(super) now: Time,
    /// When fault injection stopped.
    pub(super) faults_stopped_at: Option<Time>,
    /// No faults are injected before this time.
    pub(super) quiet_until: Time,
    pub(super) rng: SimRng,
    pub(super) network: SimNetwork,
    pub(super) oracles: Oracles,
    pub(super) tally: Tally,
    schedule: BTreeMap<(Time, u64), SimStep>,
    seq: u64,
    trace: DefaultHasher,
}

impl SimContext {
    pub(super) fn new(plan: Plan) -> SimContext {
        SimContext {
            now: Time::ZERO,
            faults_stopped_at: None,
            quiet_until: Time::ZERO,
            rng: SimRng::new(plan.seed ^ 0x9709),
            network: SimNetwork::new(&plan),
            oracles: Oracles::new(&plan),
            tally: Tally::default(),
            schedule: BTreeMap::new(),
            seq: 0,
            trace: DefaultHasher::default(),
            plan,
        }
    }

    /// Schedules a step.
    pub(super) fn schedule_at(&mut self, at: Time, step: SimStep) {
        self.schedule.insert((at.max(self.now), self.seq), step);
        self.seq += 1;
    }

    /// Takes the next step from the schedule, and moves the time forward.
    pub(super) fn next_step(&mut self) -> Option<SimStep> {
        for (at, transit) in std::mem::take(&mut self.network.scheduled) {
            self.schedule_at(at, SimStep::Network(transit));
        }
        let ((now, _), step) = self.schedule.pop_first()?;
        self.now = now;
        self.add_to_trace(&step);
        Some(step)
    }

    /// A random time, `low` to `high` milliseconds from now.
    pub(super) fn random_time(&mut self, low: u64, high: u64) -> Time {
        self.now + self.rng.duration(Duration::from_millis(low), Duration::from_millis(high))
    }

    /// Opens a connection between two machines. The result arrives within `timeout`.
    pub(super) fn connect(&mut self, from: HostId, to: HostId, timeout: Duration) -> SimConnId {
        self.network.connect(from, to, timeout, self.now)
    }

    /// Sends bytes, which a deliberate fault may alter. Checks that nodes do not flood third-party programs.
    pub(super) fn send(&mut self, from: HostId, conn: SimConnId, bytes: Vec<u8>) -> InvariantResult {
        let to = self.network.peer_of(conn, from).unwrap_or(from);
        let from_third_party = self.plan.is_third_party(from);
        let to_third_party = self.plan.is_third_party(to);
        let bytes =
            self.plan.injected.tamper(bytes, from + 1 == self.plan.masters, to_third_party && !from_third_party);
        let bytes = self.plan.tampered(bytes);
        self.add_to_trace(&bytes);
        if from_third_party {
            self.oracles.flood.record_sent(from, &bytes);
        } else if to_third_party {
            self.oracles.flood.check_received(to, &bytes, &self.plan, self.now)?;
        }
        self.network.send(conn, from, &bytes, self.now);
        Ok(())
    }

    /// Closes the socket of a machine.
    pub(super) fn close(&mut self, from: HostId, conn: SimConnId) {
        self.network.close(conn, from, self.now);
    }

    /// Adds a value to the trace hash, which is used to check that runs are deterministic.
    pub(super) fn add_to_trace(&mut self, what: &impl Hash) {
        self.trace.write_u64(self.now.as_micros());
        what.hash(&mut self.trace);
    }

    /// The hash of all events in the run so far.
    pub(super) fn trace(&self) -> u64 {
        self.trace.finish()
    }
}
