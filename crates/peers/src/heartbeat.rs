//! Sends heartbeats to one peer, over a persistent connection with at most one request in flight, and backs off after
//! failures.
//!
//! ```text
//!            due                    opened                  due, nothing pending
//!   Idle ───────────> Connecting ────────────> Open ──────────────────────────────> Open, waiting
//!    ^                   │ refused               │  ^                                │    │
//!    │ backoff           v                       │  └────────────── answered ────────┘    │
//!    ├───────────────────┴── closed, idle <──────┘        closed, or no answer in time    │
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

/// The delay before the second attempt. It doubles with each failure, up to the heartbeat interval.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// Bounds on the maximum backoff, which is otherwise the heartbeat interval. One attempt a second is cheap, and a
/// recovered peer should be noticed within half a minute.
const MAX_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// After this many connections without an answer, every heartbeat format has been tried twice, and attempts slow down
/// to `UNANSWERED_BACKOFF`. Some third-party masters never answer heartbeats on the port for workers.
const MAX_UNANSWERED: u32 = 8;

/// The delay between attempts after `MAX_UNANSWERED` connections without an answer.
const UNANSWERED_BACKOFF: Duration = Duration::from_secs(10);

/// The timeout of one connection attempt. TCP retransmits a lost SYN after 1 s and 3 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the connection to the peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum HeartbeatLink {
    /// Not connected. The next attempt is at `due`, or is not scheduled if that is [`Time::FAR`].
    Idle { due: Time },
    /// A connection was requested. The result is still unknown.
    Connecting { link: LinkId },
    /// The connection is open.
    Open {
        link: LinkId,
        /// When the pending request was sent.
        sent_at: Option<Time>,
        /// Whether the peer has answered on this connection.
        answered: bool,
    },
}

/// The next action that the registry must take for a peer's heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeartbeatStep {
    /// Open a connection with a new id, and call [`HeartbeatSender::on_connecting`].
    Connect { within: Duration },
    /// Send a heartbeat on this link.
    Send { link: LinkId, sequence: u64 },
    /// Close this link, because its request was not answered in time. The state is already idle.
    Disconnect { link: LinkId },
}

/// The state of the heartbeats sent to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HeartbeatSender {
    interval: Duration,
    timeout: Duration,
    channel: HeartbeatLink,
    /// When the next heartbeat is due, counted from the last one.
    next: Time,
    /// Failed attempts since the last answer.
    failures: u32,
    /// The sequence number of the last heartbeat. Native peers echo it in their answer.
    sequence: u64,
    /// Consecutive connections without an answer.
    unanswered_links: u32,
    /// Whether heartbeats are paused. An open connection then counts as a sign of life.
    paused: bool,
    /// Whether to keep the connection open when a heartbeat goes unanswered. Another heartbeat is sent on that
    /// connection only if the peer has answered on it before.
    keeps_open: bool,
    /// `Some(is_alive)` while gossip monitors the peer instead of heartbeats. Only explicitly requested heartbeats are
    /// sent then.
    gossip_live: Option<bool>,
    /// Whether the next heartbeat was explicitly requested, rather than being periodic.
    is_requested: bool,
}

impl HeartbeatSender {
    /// Starts with a connection attempt that is due immediately.
    pub(crate) fn new(interval: Duration, timeout: Duration, now: Time) -> HeartbeatSender {
        HeartbeatSender {
            interval,
            timeout,
            channel: HeartbeatLink::Idle { due: now },
            next: now,
            failures: 0,
            sequence: 0,
            unanswered_links: 0,
            paused: false,
            keeps_open: false,
            gossip_live: None,
            is_requested: false,
        }
    }

    /// The current link, whether open or still connecting.
    pub(crate) fn link(&self) -> Option<LinkId> {
        match self.channel {
            HeartbeatLink::Idle { .. } => None,
            HeartbeatLink::Connecting { link } | HeartbeatLink::Open { link, .. } => Some(link),
        }
    }

    /// The link, if it is open.
    pub(crate) fn open_link(&self) -> Option<LinkId> {
        match self.channel {
            HeartbeatLink::Open { link, .. } => Some(link),
            _ => None,
        }
    }

    /// When [`HeartbeatSender::tick`] is due.
    pub(crate) fn deadline(&self) -> Time {
        match self.channel {
            HeartbeatLink::Idle { .. } if self.gossip_live == Some(false) && !self.is_requested => Time::FAR,
            HeartbeatLink::Open { sent_at: None, answered: true, .. } if self.is_suppressed() && !self.is_requested => {
                Time::FAR
            }
            HeartbeatLink::Idle { due } => due,
            HeartbeatLink::Connecting { .. } => Time::FAR,
            HeartbeatLink::Open { sent_at: Some(_), answered: false, .. } if self.keeps_open => Time::FAR,
            HeartbeatLink::Open { sent_at: Some(asked), .. } => asked + self.timeout,
            HeartbeatLink::Open { sent_at: None, .. } if self.paused => Time::FAR,
            HeartbeatLink::Open { sent_at: None, .. } => self.next,
        }
    }

    /// Returns the next step that is due. Call it again until it returns `None`.
    pub(crate) fn tick(&mut self, now: Time, rng: &mut Rng) -> Option<HeartbeatStep> {
        if now < self.deadline() {
            return None;
        }
        self.is_requested = false;
        match self.channel {
            HeartbeatLink::Idle { .. } => Some(HeartbeatStep::Connect { within: CONNECT_TIMEOUT.min(self.timeout) }),
            HeartbeatLink::Connecting { .. } => None,
            HeartbeatLink::Open { link, sent_at: Some(_), .. } if !self.keeps_open => {
                self.back_off(now, rng);
                Some(HeartbeatStep::Disconnect { link })
            }
            HeartbeatLink::Open { link, answered, .. } => {
                self.channel = HeartbeatLink::Open { link, sent_at: Some(now), answered };
                self.next = now + rng.jittered(self.interval);
                self.sequence += 1;
                Some(HeartbeatStep::Send { link, sequence: self.sequence })
            }
        }
    }

    /// Records that a connection is being opened as `link`.
    pub(crate) fn on_connecting(&mut self, link: LinkId) {
        self.channel = HeartbeatLink::Connecting { link };
    }

    /// Handles the opening of the connection. The first heartbeat is due immediately.
    pub(crate) fn on_opened(&mut self, now: Time) {
        if let HeartbeatLink::Connecting { link } = self.channel {
            self.channel = HeartbeatLink::Open { link, sent_at: None, answered: self.paused };
            self.next = now;
        }
    }

    /// Handles a failed connection attempt.
    pub(crate) fn on_connect_failed(&mut self, now: Time, rng: &mut Rng) {
        // Forget how the peer behaved, because the port may belong to another program next time.
        self.paused = false;
        self.keeps_open = false;
        self.unanswered_links = 0;
        self.back_off(now, rng);
    }

    /// Handles the closing of the connection. Returns true if that counts as a failure, because a request was pending
    /// or none was ever answered.
    pub(crate) fn on_closed(&mut self, now: Time, rng: &mut Rng) -> bool {
        if let HeartbeatLink::Open { sent_at: None, answered: true, .. } = self.channel {
            let due = if self.paused { now + rng.jittered(self.interval) } else { self.next.max(now) };
            self.channel = HeartbeatLink::Idle { due };
            return false;
        }
        self.unanswered_links = self.unanswered_links.saturating_add(1);
        self.back_off(now, rng);
        true
    }

    /// Records an answer, and returns the round-trip time. Returns `None` and ignores the answer if no request is
    /// pending or `echo` belongs to another request.
    pub(crate) fn on_answer(&mut self, echo: Option<&str>, now: Time) -> Option<Duration> {
        let HeartbeatLink::Open { link, sent_at: Some(asked), .. } = self.channel else { return None };
        if echo.is_some_and(|echo| echo != self.sequence.to_string()) {
            return None;
        }
        self.channel = HeartbeatLink::Open { link, sent_at: None, answered: true };
        self.failures = 0;
        self.unanswered_links = 0;
        self.keeps_open = false;
        Some(now.since(asked))
    }

    /// Keeps connections open although their request is not answered, until an answer comes or a connection is refused.
    pub(crate) fn keep_open(&mut self) {
        self.keeps_open = true;
    }

    /// Sends no heartbeat for half an interval. A third-party master may follow its answer with a task on the same
    /// connection, and a heartbeat must not interfere with that exchange.
    pub(crate) fn delay_next(&mut self, now: Time) {
        self.next = self.next.max(now + self.interval / 2);
    }

    pub(crate) fn keeps_open(&self) -> bool {
        self.keeps_open
    }

    /// How many attempts have failed since the last answer.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether any heartbeat format has not been tried yet.
    pub(crate) fn has_untried_forms(&self) -> bool {
        self.unanswered_links <= MAX_UNANSWERED / 2
    }

    /// How long the pending request has waited.
    pub(crate) fn waited(&self, now: Time) -> Option<Duration> {
        match self.channel {
            HeartbeatLink::Open { sent_at: Some(asked), .. } => Some(now.since(asked)),
            _ => None,
        }
    }

    /// Pauses heartbeats on this and later connections, until [`HeartbeatSender::resume`] is called or a connection is
    /// refused. Returns `false` and does nothing while a request is pending.
    pub(crate) fn pause(&mut self) -> bool {
        let can_pause = matches!(self.channel, HeartbeatLink::Open { sent_at: None, .. });
        self.paused |= can_pause;
        can_pause
    }

    /// Resumes heartbeats after an interval.
    pub(crate) fn resume(&mut self, now: Time) {
        if std::mem::take(&mut self.paused) {
            self.next = now + self.interval;
        }
    }

    /// Whether the connection is open and heartbeats are paused.
    pub(crate) fn is_paused(&self) -> bool {
        self.paused && self.open_link().is_some()
    }

    /// Handles an error response to the pending request, which counts as a failure. The caller must close the returned
    /// link.
    pub(crate) fn on_rejected(&mut self, now: Time, rng: &mut Rng) -> Option<LinkId> {
        let HeartbeatLink::Open { link, sent_at: Some(_), .. } = self.channel else { return None };
        self.back_off(now, rng);
        Some(link)
    }

    /// Retries soon if there is no connection, because the peer has just connected to this node. The retry is not
    /// immediate, so that a peer that connects in a loop cannot make this node do the same.
    pub(crate) fn reconnect_soon(&mut self, now: Time) {
        self.skip_missed(now);
        if let HeartbeatLink::Idle { due } = &mut self.channel {
            self.is_requested = true;
            *due = (now + FIRST_BACKOFF).min(*due);
        }
    }

    /// Requests a heartbeat because this node's state has changed. On an open connection it is due immediately, or
    /// after the pending answer.
    pub(crate) fn send_now(&mut self, now: Time) {
        self.skip_missed(now);
        self.next = self.next.min(now);
        self.is_requested = true;
    }

    /// Hands monitoring of the peer over to gossip. `Some(true)` (alive) stops regular heartbeats, and `Some(false)`
    /// (down) stops connection attempts. `None` restores both.
    pub(crate) fn suppress(&mut self, is_live: Option<bool>) {
        self.gossip_live = is_live;
    }

    pub(crate) fn is_suppressed(&self) -> bool {
        self.gossip_live.is_some()
    }

    /// Moves deadlines that passed while heartbeats were suppressed to `now`. A deadline long past would look like a
    /// suspension of this process.
    pub(crate) fn skip_missed(&mut self, now: Time) {
        if self.is_suppressed() {
            self.next = self.next.max(now);
            if let HeartbeatLink::Idle { due } = &mut self.channel {
                *due = now.max(*due);
            }
        }
    }

    /// Whether the connection is open and the peer has answered on it.
    pub(crate) fn has_answered(&self) -> bool {
        matches!(self.channel, HeartbeatLink::Open { answered: true, .. })
    }

    /// Drops the connection and reconnects immediately. The caller must close the returned link.
    pub(crate) fn reconnect(&mut self, now: Time) -> Option<LinkId> {
        // If a connection is still being opened, keep it, because a new attempt would be no better.
        self.open_link().and_then(|_| self.disconnect_until(now))
    }

    /// Drops the connection and reconnects at `due`. The caller must close the returned link.
    pub(crate) fn disconnect_until(&mut self, due: Time) -> Option<LinkId> {
        let link = self.link();
        self.channel = HeartbeatLink::Idle { due };
        link
    }

    /// Excludes the time `lost`, during which this process was suspended, from the wait for the peer's answer.
    pub(crate) fn compensate_for_suspend(&mut self, lost: Duration) {
        if let HeartbeatLink::Open { sent_at: Some(asked), .. } = &mut self.channel {
            *asked = *asked + lost;
        }
    }

    fn back_off(&mut self, now: Time, rng: &mut Rng) {
        let limit = self.interval.clamp(MAX_BACKOFF_RANGE.0, MAX_BACKOFF_RANGE.1);
        let limit = if self.unanswered_links > MAX_UNANSWERED { limit.max(UNANSWERED_BACKOFF) } else { limit };
        let delay = Backoff::new(FIRST_BACKOFF, limit).delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.channel = HeartbeatLink::Idle { due: now + rng.jittered(delay) };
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

    fn opened_at(now: Time) -> (HeartbeatSender, Rng) {
        let mut heartbeat = HeartbeatSender::new(INTERVAL, TIMEOUT, now);
        let mut rng = Rng::new(1);
        assert!(matches!(heartbeat.tick(now, &mut rng), Some(HeartbeatStep::Connect { .. })));
        heartbeat.on_connecting(LinkId(1));
        heartbeat.on_opened(now);
        (heartbeat, rng)
    }

    #[test]
    fn sends_immediately_and_then_once_per_interval() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        assert_eq!(heartbeat.tick(second(0), &mut rng), Some(HeartbeatStep::Send { link: LinkId(1), sequence: 1 }));
        assert_eq!(heartbeat.tick(second(0), &mut rng), None, "one request in flight at most");
        assert_eq!(heartbeat.on_answer(None, second(1)), Some(Duration::from_secs(1)));
        let next = heartbeat.deadline();
        assert!(next > second(1) && next <= second(2), "{next:?}");
        assert_eq!(heartbeat.tick(next, &mut rng), Some(HeartbeatStep::Send { link: LinkId(1), sequence: 2 }));
    }

    #[test]
    fn a_late_answer_is_followed_by_the_next_request_at_once() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.tick(second(0), &mut rng);
        heartbeat.on_answer(None, second(5));
        assert_eq!(heartbeat.tick(second(5), &mut rng), Some(HeartbeatStep::Send { link: LinkId(1), sequence: 2 }));
    }

    #[test]
    fn a_peer_that_closes_after_each_answer_has_not_failed() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.tick(second(0), &mut rng);
        heartbeat.on_answer(None, second(0));
        assert!(!heartbeat.on_closed(second(0), &mut rng));
        assert!(heartbeat.deadline() > second(1), "the next connection is due with the next heartbeat");
        assert!(heartbeat.deadline() <= second(2));
    }

    #[test]
    fn a_close_with_a_request_in_flight_is_a_failure() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.tick(second(0), &mut rng);
        assert!(heartbeat.on_closed(second(0), &mut rng));
        assert!(heartbeat.deadline() > second(0));
    }

    #[test]
    fn attempts_back_off_up_to_the_interval_and_never_stop() {
        let mut heartbeat = HeartbeatSender::new(INTERVAL, TIMEOUT, second(0));
        let mut rng = Rng::new(1);
        let mut now = second(0);
        let mut waits = Vec::new();
        for n in 0..40 {
            assert!(matches!(heartbeat.tick(now, &mut rng), Some(HeartbeatStep::Connect { .. })));
            heartbeat.on_connecting(LinkId(2 * n + 1));
            heartbeat.on_connect_failed(now, &mut rng);
            waits.push(heartbeat.deadline().since(now));
            now = heartbeat.deadline();
        }
        assert!(waits[0] <= Duration::from_millis(100));
        assert!(waits.iter().all(|wait| *wait <= INTERVAL && *wait >= Duration::from_millis(90)));
        assert!(*waits.last().unwrap() >= INTERVAL * 9 / 10);
    }

    #[test]
    fn a_paused_connection_gets_no_heartbeats_and_is_reopened_until_refused() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.tick(second(0), &mut rng);
        assert!(!heartbeat.pause(), "a request is in flight");
        heartbeat.on_answer(None, second(0));
        assert!(heartbeat.pause() && heartbeat.is_paused());
        assert_eq!(heartbeat.deadline(), Time::FAR);
        assert!(!heartbeat.on_closed(second(100), &mut rng), "no failure");
        assert!(heartbeat.deadline() > second(101) && heartbeat.deadline() <= second(102));
        assert!(matches!(heartbeat.tick(second(102), &mut rng), Some(HeartbeatStep::Connect { .. })));
        heartbeat.on_connecting(LinkId(3));
        heartbeat.on_opened(second(102));
        assert_eq!(heartbeat.deadline(), Time::FAR);
        heartbeat.on_closed(second(103), &mut rng);
        heartbeat.tick(second(105), &mut rng);
        heartbeat.on_connecting(LinkId(5));
        heartbeat.on_connect_failed(second(105), &mut rng);
        heartbeat.tick(second(107), &mut rng);
        heartbeat.on_connecting(LinkId(7));
        heartbeat.on_opened(second(107));
        assert!(
            matches!(heartbeat.tick(second(107), &mut rng), Some(HeartbeatStep::Send { .. })),
            "another program may be there"
        );
    }

    #[test]
    fn a_peer_that_never_answers_is_eventually_retried_every_ten_seconds() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        let mut now = second(0);
        let mut calls = 0;
        while now < second(120) {
            heartbeat.tick(now, &mut rng);
            heartbeat.on_closed(now, &mut rng);
            now = heartbeat.deadline();
            heartbeat.tick(now, &mut rng);
            heartbeat.on_connecting(LinkId(2 * calls + 3));
            heartbeat.on_opened(now);
            calls += 1;
        }
        assert!((15..25).contains(&calls), "{calls} calls in two minutes");
    }

    #[test]
    fn suppressed_heartbeats_are_sent_once_per_connection_and_on_request() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.suppress(Some(true));
        for now in [0, 100] {
            assert_eq!(heartbeat.deadline(), second(now));
            assert!(matches!(heartbeat.tick(second(now), &mut rng), Some(HeartbeatStep::Send { .. })));
            heartbeat.on_answer(None, second(now));
            assert_eq!(heartbeat.deadline(), Time::FAR);
            heartbeat.send_now(second(now + 100));
        }
        heartbeat.on_closed(second(200), &mut rng);
        assert!(matches!(heartbeat.tick(second(200), &mut rng), Some(HeartbeatStep::Connect { .. })));
        heartbeat.on_connect_failed(second(200), &mut rng);
        heartbeat.suppress(Some(false));
        assert_eq!(heartbeat.deadline(), Time::FAR, "one that is gone is not called");
        heartbeat.reconnect_soon(second(300));
        assert_eq!(heartbeat.deadline(), second(300));
    }

    #[test]
    fn a_silent_peer_is_disconnected_after_the_timeout() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.tick(second(0), &mut rng);
        assert_eq!(heartbeat.deadline(), second(6));
        assert_eq!(heartbeat.tick(second(6), &mut rng), Some(HeartbeatStep::Disconnect { link: LinkId(1) }));
        assert_eq!(heartbeat.link(), None);
    }

    #[test]
    fn a_suspension_does_not_count_against_the_peer() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        heartbeat.tick(second(0), &mut rng);
        heartbeat.compensate_for_suspend(Duration::from_secs(3));
        assert_eq!(heartbeat.deadline(), second(9));
    }

    #[test]
    fn a_sign_of_life_shortens_the_backoff_but_not_to_zero() {
        let mut heartbeat = HeartbeatSender::new(INTERVAL, TIMEOUT, second(0));
        let mut rng = Rng::new(1);
        heartbeat.disconnect_until(Time::FAR);
        for ms in 0..100 {
            heartbeat.reconnect_soon(Time::ZERO + Duration::from_millis(ms));
        }
        assert_eq!(heartbeat.deadline(), Time::ZERO + FIRST_BACKOFF);
        assert!(heartbeat.tick(heartbeat.deadline(), &mut rng).is_some());
    }

    #[test]
    fn an_unsolicited_answer_is_ignored() {
        let (mut heartbeat, mut rng) = opened_at(second(0));
        assert_eq!(heartbeat.on_answer(None, second(0)), None);
        heartbeat.tick(second(0), &mut rng);
        assert_eq!(heartbeat.on_answer(Some("2"), second(0)), None, "the answer to another request");
        assert!(heartbeat.on_answer(Some("1"), second(0)).is_some());
        assert_eq!(heartbeat.on_answer(None, second(0)), None);
    }
}
