//! The leader's wall clock. It keeps fencing numbers growing when the state of the group is lost, and detects ticks
//! that are far in the future.
//!
//! In the log, a grant is identified by the index of its entry. A group that is founded anew or restored from a backup
//! starts with smaller indices. So clients get another number: index plus `AHEAD`. The leader chooses `AHEAD` so that
//! the sum is at least the microseconds since 1970, and never decreases it. All members store it, so the next leader
//! continues from there.
//!
//! ```text
//!   FENCE of clients = index of the grant + AHEAD        AHEAD = max(every AHEAD before, microseconds since 1970 - index)
//! ```
//!
//! Members of version 0.1 ignore `AHEAD` and would return smaller fencing numbers as leaders. So `AHEAD` stays 0 until
//! all members support it. A member of version 0.1 that joins later gets no vote for its election as long as another
//! can lead.
//!
//! Times before 2026 and after 2112 are ignored as wrong.

use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Elect, ElectKind, Lease, RaftId};

use super::active_member::ActiveMember;
use super::state_machine::Group;
use crate::election::PeerMessage;

/// 2026, in seconds since 1970. An earlier time means that the clock was never set.
const FIRST: Duration = Duration::from_secs(1_767_225_600);

/// The year 2112: 2^52 microseconds, half of the integers that are exact in JSON. The other half is left for later
/// grants.
const LAST: Duration = Duration::from_micros(1 << 52);

/// Tolerated difference between clocks. A tick that is further ahead comes from a wrong clock.
const CLOCKS: Duration = Duration::from_secs(3600);

/// A tick that is further ahead than this is not a time but a number chosen by the client.
const CENTURY: Duration = Duration::from_secs(100 * 366 * 86_400);

/// The last reading of the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WallClock {
    /// The time since 1970, and when it was read. `None` if it was never read or is implausible.
    read: Option<(Duration, Time)>,
    /// Whether the operator was warned.
    told: bool,
}

impl WallClock {
    /// The current time since 1970, if the clock is plausible.
    fn unix(self, now: Time) -> Option<Duration> {
        self.read.map(|(unix, at)| unix + now.since(at))
    }

    /// Whether a tick comes from a clock that is far ahead of this one.
    fn is_behind(self, tick: u64) -> bool {
        self.read.is_some_and(|(unix, _)| (unix + CLOCKS..unix + CENTURY).contains(&Duration::from_secs(tick)))
    }
}

/// How to handle the claim of a tick.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// Claim it unless this or a later tick was claimed.
    Next,
    /// Claim it although a clock that was wrong has claimed a later one.
    Back,
    /// Refuse it, for this reason.
    Ahead(String),
}

impl ActiveMember {
    /// A member that does not support `AHEAD` and `BACK`. One that was never heard of does not count.
    fn older_member(&self) -> Option<RaftId> {
        let own = self.membership.raft_id;
        self.ledger.members().map(|(raft_id, _)| raft_id).find(|id| *id != own && !self.reads_ahead(*id))
    }

    fn reads_ahead(&self, raft_id: RaftId) -> bool {
        self.versions.get(&raft_id).is_none_or(|version| *version >= 2)
    }

    /// Whether this is a vote request of a member of version 0.1, whose fencing numbers would be smaller, although this
    /// member could lead as well.
    pub(super) fn would_lower_fences(&self, peer_message: &PeerMessage) -> bool {
        let PeerMessage::Elect(Elect { envelope, kind }) = peer_message else { return false };
        let ElectKind::Vote { last_log_index, last_log_term, transfer: false, .. } = kind else { return false };
        let own = self.engine.last();
        self.ledger.ahead() > 0 && !self.reads_ahead(envelope.from) && own >= (*last_log_term, *last_log_index)
    }
}

impl Group {
    /// Records the time since 1970 that the clock of this machine shows.
    pub fn wall_clock(&mut self, unix: Duration, now: Time) {
        let can_be = (FIRST..LAST).contains(&unix);
        if !can_be && !self.wall.told {
            let text = "the clock of this machine is wrong by years; until it is set, a new group may grant smaller fencing numbers than the one \
                        before";
            self.out.log(LogLevel::Warn, text.to_owned());
        }
        self.wall = WallClock { read: can_be.then_some((unix, now)), told: !can_be };
    }

    /// The `AHEAD` for a lease that this leader grants now.
    pub(super) fn ahead(&mut self, now: Time) -> u64 {
        let unix = self.wall.unix(now).map_or(0, micros);
        let Some(active) = &mut self.active else { return 0 };
        let before = active.ahead.max(active.ledger.ahead());
        if before == 0 && active.older_member().is_some() {
            return 0;
        }
        // Entries that are proposed but not applied yet do not have a larger one.
        active.ahead = before.max(unix.saturating_sub(active.ledger.index()));
        active.ahead
    }

    /// A lease as shown to clients: with their fencing number, and without a tick that a wrong clock has claimed, so
    /// that the holder may claim another one.
    pub(super) fn shown(&self, lease: Lease) -> Lease {
        let fence = lease.fence.saturating_add(self.ledger().ahead_of(&lease.name));
        let tick = if self.may_go_back(lease.tick) { 0 } else { lease.tick };
        Lease { fence, tick, ..lease }
    }

    /// The index of the last grant of a lease if clients know it by this fencing number, otherwise 0, which no grant
    /// has.
    pub(super) fn grant(&self, name: &str, fence: u64) -> u64 {
        let lease = self.ledger().lease(name).filter(|lease| self.shown(lease.clone()).fence == fence);
        lease.map_or(0, |lease| lease.fence)
    }

    /// Judges a claimed tick by the clock. Ticks of `node schedule run --every` are seconds since 1970.
    pub(super) fn claim(&self, name: &str, tick: u64, now: Time) -> Claim {
        let Some(unix) = self.wall.unix(now) else { return Claim::Next };
        if self.wall.is_behind(tick) {
            let hours = Duration::from_secs(tick).saturating_sub(unix).as_secs() / 3600;
            return Claim::Ahead(format!(
                "TICK {tick} is {hours} hours ahead of the clock of `{}`, which leads and shows {}; nothing was claimed: set the clock that is \
                 wrong",
                self.own.name,
                unix.as_secs()
            ));
        }
        let is_now = Duration::from_secs(tick) + CLOCKS > unix;
        let claimed = self.ledger().lease(name).map_or(0, |lease| lease.tick);
        if is_now && self.may_go_back(claimed) { Claim::Back } else { Claim::Next }
    }

    /// Whether an operator can reset a tick. The error says why not.
    pub(super) fn goes_back(&self) -> Result<(), String> {
        match self.active.as_ref().and_then(|active| active.older_member()) {
            None => Ok(()),
            Some(older) => Err(format!(
                "{} runs version 0.1, which cannot reset a tick: update it first, or use another lease name",
                self.called(older)
            )),
        }
    }

    /// Whether a wrong clock has claimed this tick, and all members support claiming an earlier one after it.
    fn may_go_back(&self, claimed: u64) -> bool {
        self.wall.is_behind(claimed) && self.active.as_ref().is_some_and(|active| active.older_member().is_none())
    }
}
