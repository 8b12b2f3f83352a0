//! Uses the leader's wall clock to keep fencing tokens increasing even if the group's state is lost, and to detect
//! schedule ticks that are far in the future.
//!
//! A *grant* is one acquisition of a lease. A *tick* numbers one due run of a schedule, and a client *claims* it in the
//! ledger so that the run happens only once.
//!
//! In the log, a grant is identified by its entry's index. A group that is founded again or restored from a backup
//! restarts at smaller indices, so clients are given the index plus an offset, `AHEAD`. The leader chooses `AHEAD` so
//! that the sum is at least the Unix time in microseconds, and never decreases it. All members store it, so the next
//! leader continues from there.
//!
//! ```text
//!   FENCE of clients = index of the grant + AHEAD        AHEAD = max(every AHEAD before, microseconds since 1970 - index)
//! ```
//!
//! Members running version 0.1 ignore `AHEAD`, and would issue smaller fencing tokens as leaders. `AHEAD` therefore
//! stays 0 until all members support it. A version 0.1 member that joins later gets no votes as long as another member
//! can lead.
//!
//! Times before 2026 and after 2112 are ignored as wrong.

use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Elect, ElectKind, Lease, RaftId};

use super::active_member::ActiveMember;
use super::state_machine::ConsensusGroup;
use crate::election::RaftMessage;

/// The first [`mutirao_wire::LEDGER_VERSION`] that supports `AHEAD` and `BACK`.
const FENCE_OFFSET_VERSION: u64 = 2;

/// The start of 2026, as Unix time. An earlier time means that the clock was never set.
const MIN_PLAUSIBLE_TIME: Duration = Duration::from_secs(1_767_225_600);

/// The latest plausible Unix time: 2^52 microseconds, in the year 2112. Fencing tokens are derived from this time and
/// must stay below 2^53 to be exact in JSON, so this leaves half the range for later grants.
const MAX_PLAUSIBLE_TIME: Duration = Duration::from_micros(1 << 52);

/// Tolerated difference between clocks. If a client claims a scheduled run further in the future than this, its clock
/// is considered wrong.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Clients identify a scheduled run by a *tick*, usually a Unix time. A tick further in the future than this is treated
/// as an arbitrary number, rather than as a time.
const CENTURY: Duration = Duration::from_secs(100 * 366 * 86_400);

/// The last reading of the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WallClock {
    /// The time since 1970, and when it was read. `None` if it was never read or is implausible.
    read: Option<(Duration, Time)>,
    /// Whether the operator has been warned that the clock is implausible.
    warned: bool,
}

impl WallClock {
    /// The current time since 1970, if the clock is plausible.
    fn unix(self, now: Time) -> Option<Duration> {
        self.read.map(|(unix, at)| unix + now.since(at))
    }

    /// Whether `tick`, the Unix time of a scheduled run, is so far in the future that the client's clock must be wrong.
    fn is_far_ahead(self, tick: u64) -> bool {
        self.read.is_some_and(|(unix, _)| (unix + MAX_CLOCK_SKEW..unix + CENTURY).contains(&Duration::from_secs(tick)))
    }
}

/// How to handle a client's request to claim a *tick*, which is one due run of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TickClaim {
    /// Claim the tick, unless it or a later one was already claimed.
    Next,
    /// Claim the tick, although a wrong clock has claimed a later one.
    Rewind,
    /// Refuse the claim, for this reason.
    TooFarAhead(String),
}

impl ActiveMember {
    /// A member that supports neither fencing token offsets (`AHEAD`) nor claims of an earlier tick (`BACK`). Members
    /// whose version is unknown do not count.
    fn older_member(&self) -> Option<RaftId> {
        self.members_older_than(FENCE_OFFSET_VERSION).find(|id| *id != self.membership.raft_id)
    }

    /// The members that are known to understand only ledger versions before `version`.
    pub(super) fn members_older_than(&self, version: u64) -> impl Iterator<Item = RaftId> {
        self.ledger.members().map(|(raft_id, _)| raft_id).filter(move |id| self.is_older_than(*id, version))
    }

    fn is_older_than(&self, raft_id: RaftId, version: u64) -> bool {
        self.versions.get(&raft_id).is_some_and(|known| *known < version)
    }

    /// Whether this is a vote request from a version 0.1 member, which would issue smaller fencing tokens, while this
    /// member's log is recent enough to lead instead.
    pub(super) fn would_lower_fences(&self, peer_message: &RaftMessage) -> bool {
        let RaftMessage::Elect(Elect { envelope, kind }) = peer_message else { return false };
        let ElectKind::Vote { last_log_index, last_log_term, transfer: false, .. } = kind else { return false };
        let own = self.engine.last();
        self.ledger.fence_offset() > 0
            && self.is_older_than(envelope.from, FENCE_OFFSET_VERSION)
            && own >= (*last_log_term, *last_log_index)
    }
}

impl ConsensusGroup {
    /// Records a reading of this machine's wall clock, as Unix time.
    pub fn set_wall_clock(&mut self, unix: Duration, now: Time) {
        let is_plausible = (MIN_PLAUSIBLE_TIME..MAX_PLAUSIBLE_TIME).contains(&unix);
        if !is_plausible && !self.wall.warned {
            let text = "the clock of this machine is wrong by years; until it is set, a new group's locks may get \
                        smaller fencing tokens than the previous group's";
            self.out.log(LogLevel::Warn, text.to_owned());
        }
        self.wall = WallClock { read: is_plausible.then_some((unix, now)), warned: !is_plausible };
    }

    /// The fencing token offset (`AHEAD`) for a lease that this leader grants now.
    pub(super) fn fence_offset(&mut self, now: Time) -> u64 {
        let unix = self.wall.unix(now).map_or(0, micros);
        let Some(active) = &mut self.active else { return 0 };
        let before = active.fence_offset.max(active.ledger.fence_offset());
        if before == 0 && active.older_member().is_some() {
            return 0;
        }
        // `before` also covers the offsets of entries that are proposed but not yet applied, so the offset never
        // decreases.
        active.fence_offset = before.max(unix.saturating_sub(active.ledger.index()));
        active.fence_offset
    }

    /// Converts a lease to the form that clients see, by adding the fencing token offset. If a client with a wrong
    /// clock has claimed a scheduled run far in the future, `tick` is shown as 0, so that the holder can claim earlier
    /// runs.
    pub(super) fn client_lease(&self, lease: Lease) -> Lease {
        let fence = lease.fence.saturating_add(self.ledger().fence_offset_of(&lease.name));
        let tick = if self.may_rewind_tick(lease.tick) { 0 } else { lease.tick };
        Lease { fence, tick, ..lease }
    }

    /// Maps a client's fencing token to the log index of the lease's latest grant. Returns 0, which no grant has, if
    /// the token does not match.
    pub(super) fn grant_index(&self, name: &str, fence: u64) -> u64 {
        let lease = self.ledger().lease(name).filter(|lease| self.client_lease(lease.clone()).fence == fence);
        lease.map_or(0, |lease| lease.fence)
    }

    /// Checks a claimed tick against the wall clock. The ticks of `node schedule run --every` are Unix times in
    /// seconds.
    pub(super) fn classify_tick(&self, name: &str, tick: u64, now: Time) -> TickClaim {
        let Some(unix) = self.wall.unix(now) else { return TickClaim::Next };
        if self.wall.is_far_ahead(tick) {
            let hours = Duration::from_secs(tick).saturating_sub(unix).as_secs() / 3600;
            return TickClaim::TooFarAhead(format!(
                "the time of this scheduled run (TICK {tick}) is {hours} hours ahead of the clock of the leader \
                 `{}`, which shows {}; correct the wrong clock before this run can start",
                self.own.name,
                unix.as_secs()
            ));
        }
        let is_now = Duration::from_secs(tick) + MAX_CLOCK_SKEW > unix;
        let claimed = self.ledger().lease(name).map_or(0, |lease| lease.tick);
        if is_now && self.may_rewind_tick(claimed) { TickClaim::Rewind } else { TickClaim::Next }
    }

    /// Checks that all members support resetting a schedule's last claimed run (its tick). The error names a member
    /// that does not.
    pub(super) fn check_tick_reset(&self) -> Result<(), String> {
        match self.active.as_ref().and_then(|active| active.older_member()) {
            None => Ok(()),
            Some(older) => Err(format!(
                "{} runs version 0.1, which cannot reset a schedule; update it first, or use another schedule name",
                self.member_label(older)
            )),
        }
    }

    /// Whether the claimed run `claimed` may be replaced by an earlier one: it is so far in the future that a clock was
    /// wrong, and all members support going back.
    fn may_rewind_tick(&self, claimed: u64) -> bool {
        self.wall.is_far_ahead(claimed) && self.active.as_ref().is_some_and(|active| active.older_member().is_none())
    }
}
