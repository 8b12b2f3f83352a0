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
//! Times before 2026 and after 2112 are ignored as wrong.

use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::Lease;
use mutirao_wire::time::{Time, micros};

use super::state_machine::ConsensusGroup;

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
        let tick = if self.wall.is_far_ahead(lease.tick) { 0 } else { lease.tick };
        Lease { fence, tick, ..lease }
    }

    /// Maps a client's fencing token to the log index of the lease's latest grant. Returns 0, which no grant has, if
    /// the token does not match.
    pub(super) fn grant_index(&self, name: &str, fence: u64) -> u64 {
        let lease = self.ledger().lease(name).filter(|lease| self.client_lease(lease.clone()).fence == fence);
        lease.map_or(0, |lease| lease.fence)
    }

    /// Checks a claimed tick against the wall clock. The ticks of `mutirao schedule run --every` are Unix times in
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
        if is_now && self.wall.is_far_ahead(claimed) { TickClaim::Rewind } else { TickClaim::Next }
    }
}
