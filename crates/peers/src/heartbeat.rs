//! The heartbeats to one peer: one lasting connection, at most one pending request, and growing pauses after failures.
//!
//! ```text
//!            due                    opened                  due, nothing pending
//!   Idle ───────────> Dialling ──────────────> Open ──────────────────────────────> Open, asked
//!    ^                   │ refused               │  ^                                │    │
//!    │ backoff           v                       │  └────────────── answered ────────┘    │
//!    ├───────────────────┴── closed unasked <────┘        closed, or no answer in time    │
//!    └─────────────────────────────────────────────────────────────────── backoff <───────┘
//! ```
//!
//! Some peers close the connection after each answer. That is not a failure: the next heartbeat opens a new one. If an
//! answer is late, no second request follows on the same connection, because TCP would not deliver its answer any
//! sooner. The next request is sent as soon as the late answer arrives.

use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::rng::Rng;
use mutirao_wire::time::{Backoff, Time, micros};

/// Pause before the second attempt. It doubles with each failure, up to the heartbeat interval.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);

/// Limits for the longest pause between attempts, which normally is the heartbeat interval. One attempt a second costs
/// nothing, and a peer that is back should be noticed within half a minute.
const BACKOFF_MOST: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// After this many connections without an answer, every form of the heartbeat was tried twice. Some masters never
/// answer heartbeats on the port for workers.
const MUTE: u32 = 8;

/// Pause between attempts after that.
const MUTE_PAUSE: Duration = Duration::from_secs(10);

/// Time limit for one connection attempt. TCP repeats a lost SYN after 1 s and 3 s.
const DIAL_WITHIN: Duration = Duration::from_secs(5);

/// The state of the connection to the peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Channel {
    /// No connection. The next attempt is due at this time ([`Time::FAR`]: never by itself).
    Idle { due: Time },
    /// A connection was requested. The result is still unknown.
    Dialling { link: LinkId },
    /// The connection is open.
    Open {
        link: LinkId,
        /// When the pending request was sent.
        asked: Option<Time>,
        /// Whether this connection has brought an answer.
        answered: bool,
    },
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Open a connection with a new id, and call [`Heartbeat::dialling`].
    Dial { within: Duration },
    /// Send a heartbeat on this link.
    Ask { link: LinkId, sequence: u64 },
    /// Close this link, because its request was not answered in time. The state is already idle.
    HangUp { link: LinkId },
}

/// The heartbeats to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Heartbeat {
    interval: Duration,
    timeout: Duration,
    channel: Channel,
    /// When the next heartbeat is due, counted from the last one.
    next: Time,
    /// Failed attempts since the last answer.
    failures: u32,
    /// Number of the last heartbeat. Native peers repeat it in the answer.
    sequence: u64,
    /// Consecutive connections without an answer.
    mute: u32,
    /// Whether heartbeats are paused. An open connection then counts as a sign of life.
    quiet: bool,
    /// Whether the connection stays open without an answer. The request is repeated there if an earlier one was answered.
    is_patient: bool,
    /// `Some` while gossip watches the peer, with whether it is alive. Only wanted heartbeats are sent then.
    spared: Option<bool>,
    /// Whether the next heartbeat has a reason other than the interval.
    wanted: bool,
}

impl Heartbeat {
    /// Starts with a call that is due at once.
    pub(crate) fn new(interval: Duration, timeout: Duration, now: Time) -> Heartbeat {
        Heartbeat {
            interval,
            timeout,
            channel: Channel::Idle { due: now },
            next: now,
            failures: 0,
            sequence: 0,
            mute: 0,
            quiet: false,
            is_patient: false,
            spared: None,
            wanted: false,
        }
    }

    /// The current link, open or requested.
    pub(crate) fn link(&self) -> Option<LinkId> {
        match self.channel {
            Channel::Idle { .. } => None,
            Channel::Dialling { link } | Channel::Open { link, .. } => Some(link),
        }
    }

    /// The link, if it is open.
    pub(crate) fn open_link(&self) -> Option<LinkId> {
        match self.channel {
            Channel::Open { link, .. } => Some(link),
            _ => None,
        }
    }

    /// When [`Heartbeat::tick`] is due.
    pub(crate) fn deadline(&self) -> Time {
        match self.channel {
            Channel::Idle { .. } if self.spared == Some(false) && !self.wanted => Time::FAR,
            Channel::Open { asked: None, answered: true, .. } if self.is_spared() && !self.wanted => Time::FAR,
            Channel::Idle { due } => due,
            Channel::Dialling { .. } => Time::FAR,
            Channel::Open { asked: Some(_), answered: false, .. } if self.is_patient => Time::FAR,
            Channel::Open { asked: Some(asked), .. } => asked + self.timeout,
            Channel::Open { asked: None, .. } if self.quiet => Time::FAR,
            Channel::Open { asked: None, .. } => self.next,
        }
    }

    /// Returns the next step that is due. Call it again until it returns `None`.
    pub(crate) fn tick(&mut self, now: Time, rng: &mut Rng) -> Option<Step> {
        if now < self.deadline() {
            return None;
        }
        self.wanted = false;
        match self.channel {
            Channel::Idle { .. } => Some(Step::Dial { within: DIAL_WITHIN.min(self.timeout) }),
            Channel::Dialling { .. } => None,
            Channel::Open { link, asked: Some(_), .. } if !self.is_patient => {
                self.back_off(now, rng);
                Some(Step::HangUp { link })
            }
            Channel::Open { link, answered, .. } => {
                self.channel = Channel::Open { link, asked: Some(now), answered };
                self.next = now + rng.shortened(self.interval);
                self.sequence += 1;
                Some(Step::Ask { link, sequence: self.sequence })
            }
        }
    }

    /// A connection was requested under this id.
    pub(crate) fn dialling(&mut self, link: LinkId) {
        self.channel = Channel::Dialling { link };
    }

    /// The connection is open. The first heartbeat is due at once.
    pub(crate) fn opened(&mut self, now: Time) {
        if let Channel::Dialling { link } = self.channel {
            self.channel = Channel::Open { link, asked: None, answered: self.quiet };
            self.next = now;
        }
    }

    /// The connection could not be made.
    pub(crate) fn refused(&mut self, now: Time, rng: &mut Rng) {
        // The port may belong to another program next time.
        self.quiet = false;
        self.is_patient = false;
        self.mute = 0;
        self.back_off(now, rng);
    }

    /// The connection was closed. Returns whether that was a failure: a request was pending, or none was ever answered.
    pub(crate) fn closed(&mut self, now: Time, rng: &mut Rng) -> bool {
        if let Channel::Open { asked: None, answered: true, .. } = self.channel {
            let due = if self.quiet { now + rng.shortened(self.interval) } else { self.next.max(now) };
            self.channel = Channel::Idle { due };
            return false;
        }
        self.mute = self.mute.saturating_add(1);
        self.back_off(now, rng);
        true
    }

    /// Records an answer. Returns the time since the request. `None` if nothing was asked or `echo` belongs to another
    /// request; such an answer is ignored.
    pub(crate) fn answered(&mut self, echo: Option<&str>, now: Time) -> Option<Duration> {
        let Channel::Open { link, asked: Some(asked), .. } = self.channel else { return None };
        if echo.is_some_and(|echo| echo != self.sequence.to_string()) {
            return None;
        }
        self.channel = Channel::Open { link, asked: None, answered: true };
        self.failures = 0;
        self.mute = 0;
        self.is_patient = false;
        Some(now.since(asked))
    }

    /// Keeps connections open although their request is not answered, until an answer comes or a connection is refused.
    pub(crate) fn be_patient(&mut self) {
        self.is_patient = true;
    }

    /// Sends no heartbeat for half an interval, because a task may follow the answer of a foreign master.
    pub(crate) fn leave_room(&mut self, now: Time) {
        self.next = self.next.max(now + self.interval / 2);
    }

    pub(crate) fn is_patient(&self) -> bool {
        self.is_patient
    }

    /// How many attempts have failed since the last answer.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether some form of the heartbeat has not been rejected yet.
    pub(crate) fn has_untried_forms(&self) -> bool {
        self.mute <= MUTE / 2
    }

    /// How long the pending request has waited.
    pub(crate) fn waited(&self, now: Time) -> Option<Duration> {
        match self.channel {
            Channel::Open { asked: Some(asked), .. } => Some(now.since(asked)),
            _ => None,
        }
    }

    /// Pauses heartbeats on this and later connections, until [`Heartbeat::ask_again`] is called or a connection is
    /// refused. Returns `false` and does nothing while a request is pending.
    pub(crate) fn fall_quiet(&mut self) -> bool {
        let may = matches!(self.channel, Channel::Open { asked: None, .. });
        self.quiet |= may;
        may
    }

    /// Resumes heartbeats after an interval.
    pub(crate) fn ask_again(&mut self, now: Time) {
        if std::mem::take(&mut self.quiet) {
            self.next = now + self.interval;
        }
    }

    /// Whether the connection is open and heartbeats are paused.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet && self.open_link().is_some()
    }

    /// The pending request was answered by an error. This counts as a failure. The caller must close the returned link.
    pub(crate) fn rejected(&mut self, now: Time, rng: &mut Rng) -> Option<LinkId> {
        let Channel::Open { link, asked: Some(_), .. } = self.channel else { return None };
        self.back_off(now, rng);
        Some(link)
    }

    /// The peer was seen elsewhere, because it has called this node. Without a connection, try again soon. Not at once,
    /// so that a peer that calls in a loop cannot make this node do the same.
    pub(crate) fn nudge(&mut self, now: Time) {
        self.skip_missed(now);
        if let Channel::Idle { due } = &mut self.channel {
            self.wanted = true;
            *due = (now + BACKOFF_FIRST).min(*due);
        }
    }

    /// Something new must be told to the peer. With an open connection, the next request is due at once, or after the
    /// pending answer.
    pub(crate) fn hurry(&mut self, now: Time) {
        self.skip_missed(now);
        self.next = self.next.min(now);
        self.wanted = true;
    }

    /// With `Some`, stops the regular heartbeats to a live peer, or the calls to one that is not.
    pub(crate) fn spare(&mut self, is_live: Option<bool>) {
        self.spared = is_live;
    }

    pub(crate) fn is_spared(&self) -> bool {
        self.spared.is_some()
    }

    /// Moves what a spared peer has missed to `now`. A deadline long past would look like a suspension of this process.
    pub(crate) fn skip_missed(&mut self, now: Time) {
        if self.is_spared() {
            self.next = self.next.max(now);
            if let Channel::Idle { due } = &mut self.channel {
                *due = now.max(*due);
            }
        }
    }

    /// Whether the connection is open and has brought an answer.
    pub(crate) fn has_answered(&self) -> bool {
        matches!(self.channel, Channel::Open { answered: true, .. })
    }

    /// Drops the connection and calls again at once. The caller must close the returned link.
    pub(crate) fn redial(&mut self, now: Time) -> Option<LinkId> {
        // An attempt in progress is as good as a new one.
        self.open_link().and_then(|_| self.rest(now))
    }

    /// Drops the connection and calls again at `due`. The caller must close the returned link.
    pub(crate) fn rest(&mut self, due: Time) -> Option<LinkId> {
        let link = self.link();
        self.channel = Channel::Idle { due };
        link
    }

    /// This process did not run for `lost`. That time must not count as silence of the peer.
    pub(crate) fn excuse(&mut self, lost: Duration) {
        if let Channel::Open { asked: Some(asked), .. } = &mut self.channel {
            *asked = *asked + lost;
        }
    }

    fn back_off(&mut self, now: Time, rng: &mut Rng) {
        let most = self.interval.clamp(BACKOFF_MOST.0, BACKOFF_MOST.1);
        let most = if self.mute > MUTE { most.max(MUTE_PAUSE) } else { most };
        let pause = Backoff::new(BACKOFF_FIRST, most).pause(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.channel = Channel::Idle { due: now + rng.shortened(pause) };
        debug_assert!(micros(self.deadline().since(now)) > 0, "an attempt that failed is never repeated at once");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(2);
    const TIMEOUT: Duration = Duration::from_secs(6);

    fn second(n: u64) -> Time {
        Time::ZERO + Duration::from_secs(n)
    }

    fn opened_at(now: Time) -> (Heartbeat, Rng) {
        let mut beat = Heartbeat::new(INTERVAL, TIMEOUT, now);
        let mut rng = Rng::new(1);
        assert!(matches!(beat.tick(now, &mut rng), Some(Step::Dial { .. })));
        beat.dialling(LinkId(1));
        beat.opened(now);
        (beat, rng)
    }

    #[test]
    fn asks_at_once_and_then_once_an_interval() {
        let (mut beat, mut rng) = opened_at(second(0));
        assert_eq!(beat.tick(second(0), &mut rng), Some(Step::Ask { link: LinkId(1), sequence: 1 }));
        assert_eq!(beat.tick(second(0), &mut rng), None, "one request in flight at most");
        assert_eq!(beat.answered(None, second(1)), Some(Duration::from_secs(1)));
        let next = beat.deadline();
        assert!(next > second(1) && next <= second(2), "{next:?}");
        assert_eq!(beat.tick(next, &mut rng), Some(Step::Ask { link: LinkId(1), sequence: 2 }));
    }

    #[test]
    fn a_late_answer_is_followed_by_the_next_request_at_once() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.tick(second(0), &mut rng);
        beat.answered(None, second(5));
        assert_eq!(beat.tick(second(5), &mut rng), Some(Step::Ask { link: LinkId(1), sequence: 2 }));
    }

    #[test]
    fn a_peer_that_closes_after_each_answer_has_not_failed() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.tick(second(0), &mut rng);
        beat.answered(None, second(0));
        assert!(!beat.closed(second(0), &mut rng));
        assert!(beat.deadline() > second(1), "the next connection is due with the next heartbeat");
        assert!(beat.deadline() <= second(2));
    }

    #[test]
    fn a_close_with_a_request_in_flight_is_a_failure() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.tick(second(0), &mut rng);
        assert!(beat.closed(second(0), &mut rng));
        assert!(beat.deadline() > second(0));
    }

    #[test]
    fn attempts_back_off_up_to_the_interval_and_never_stop() {
        let mut beat = Heartbeat::new(INTERVAL, TIMEOUT, second(0));
        let mut rng = Rng::new(1);
        let mut now = second(0);
        let mut waits = Vec::new();
        for n in 0..40 {
            assert!(matches!(beat.tick(now, &mut rng), Some(Step::Dial { .. })));
            beat.dialling(LinkId(2 * n + 1));
            beat.refused(now, &mut rng);
            waits.push(beat.deadline().since(now));
            now = beat.deadline();
        }
        assert!(waits[0] <= Duration::from_millis(100));
        assert!(waits.iter().all(|wait| *wait <= INTERVAL && *wait >= Duration::from_millis(90)));
        assert!(*waits.last().unwrap() >= INTERVAL * 9 / 10);
    }

    #[test]
    fn a_quiet_connection_is_not_asked_and_made_anew_until_it_is_refused() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.tick(second(0), &mut rng);
        assert!(!beat.fall_quiet(), "a request is in flight");
        beat.answered(None, second(0));
        assert!(beat.fall_quiet() && beat.is_quiet());
        assert_eq!(beat.deadline(), Time::FAR);
        assert!(!beat.closed(second(100), &mut rng), "no failure");
        assert!(beat.deadline() > second(101) && beat.deadline() <= second(102));
        assert!(matches!(beat.tick(second(102), &mut rng), Some(Step::Dial { .. })));
        beat.dialling(LinkId(3));
        beat.opened(second(102));
        assert_eq!(beat.deadline(), Time::FAR);
        beat.closed(second(103), &mut rng);
        beat.tick(second(105), &mut rng);
        beat.dialling(LinkId(5));
        beat.refused(second(105), &mut rng);
        beat.tick(second(107), &mut rng);
        beat.dialling(LinkId(7));
        beat.opened(second(107));
        assert!(matches!(beat.tick(second(107), &mut rng), Some(Step::Ask { .. })), "another program may be there");
    }

    #[test]
    fn a_peer_that_closes_without_an_answer_each_time_is_called_every_ten_seconds_at_last() {
        let (mut beat, mut rng) = opened_at(second(0));
        let mut now = second(0);
        let mut calls = 0;
        while now < second(120) {
            beat.tick(now, &mut rng);
            beat.closed(now, &mut rng);
            now = beat.deadline();
            beat.tick(now, &mut rng);
            beat.dialling(LinkId(2 * calls + 3));
            beat.opened(now);
            calls += 1;
        }
        assert!((15..25).contains(&calls), "{calls} calls in two minutes");
    }

    #[test]
    fn a_spared_peer_is_asked_once_on_each_connection_and_when_wanted() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.spare(Some(true));
        for now in [0, 100] {
            assert_eq!(beat.deadline(), second(now));
            assert!(matches!(beat.tick(second(now), &mut rng), Some(Step::Ask { .. })));
            beat.answered(None, second(now));
            assert_eq!(beat.deadline(), Time::FAR);
            beat.hurry(second(now + 100));
        }
        beat.closed(second(200), &mut rng);
        assert!(matches!(beat.tick(second(200), &mut rng), Some(Step::Dial { .. })));
        beat.refused(second(200), &mut rng);
        beat.spare(Some(false));
        assert_eq!(beat.deadline(), Time::FAR, "one that is gone is not called");
        beat.nudge(second(300));
        assert_eq!(beat.deadline(), second(300));
    }

    #[test]
    fn a_mute_peer_is_hung_up_on_after_the_timeout() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.tick(second(0), &mut rng);
        assert_eq!(beat.deadline(), second(6));
        assert_eq!(beat.tick(second(6), &mut rng), Some(Step::HangUp { link: LinkId(1) }));
        assert_eq!(beat.link(), None);
    }

    #[test]
    fn time_in_which_this_process_did_not_run_is_not_the_peers() {
        let (mut beat, mut rng) = opened_at(second(0));
        beat.tick(second(0), &mut rng);
        beat.excuse(Duration::from_secs(3));
        assert_eq!(beat.deadline(), second(9));
    }

    #[test]
    fn news_of_a_peer_shortens_the_wait_but_not_to_nothing() {
        let mut beat = Heartbeat::new(INTERVAL, TIMEOUT, second(0));
        let mut rng = Rng::new(1);
        beat.rest(Time::FAR);
        for ms in 0..100 {
            beat.nudge(Time::ZERO + Duration::from_millis(ms));
        }
        assert_eq!(beat.deadline(), Time::ZERO + BACKOFF_FIRST);
        assert!(beat.tick(beat.deadline(), &mut rng).is_some());
    }

    #[test]
    fn an_answer_that_was_not_asked_for_counts_for_nothing() {
        let (mut beat, mut rng) = opened_at(second(0));
        assert_eq!(beat.answered(None, second(0)), None);
        beat.tick(second(0), &mut rng);
        assert_eq!(beat.answered(Some("2"), second(0)), None, "the answer to another request");
        assert!(beat.answered(Some("1"), second(0)).is_some());
        assert_eq!(beat.answered(None, second(0)), None);
    }
}
