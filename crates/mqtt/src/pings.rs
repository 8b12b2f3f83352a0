//! Tracks the pings on one broker connection. Besides keeping it alive, each response proves that the broker has read
//! everything sent before the ping, which serves as the confirmation for QoS 0 publications.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const PING_INTERVAL: Duration = Duration::from_secs(5);

/// A ping that is awaiting its response.
pub(super) struct Ping {
    pub(super) sent: Instant,
    /// The ids of the publications that this ping's response confirms.
    pub(super) confirms: Vec<u16>,
}

#[derive(Default)]
pub(super) struct PingTracker {
    /// The longest ping interval that the broker's keep-alive allows, with a margin.
    max_interval: Option<Duration>,
    /// When the last ping was sent or, before the first ping, when the connection was accepted. `None` until then.
    last: Option<Instant>,
    /// The unanswered pings, oldest first.
    unanswered: VecDeque<Ping>,
    /// The ids of the QoS 0 publications sent since the last ping.
    unconfirmed: Vec<u16>,
}

impl PingTracker {
    /// Creates the tracker for a connection accepted at `now`, with the keep-alive that the broker announced.
    pub(super) fn new(keep_alive: Option<Duration>, now: Instant) -> PingTracker {
        PingTracker { max_interval: keep_alive.map(|it| it / 2), last: Some(now), ..PingTracker::default() }
    }

    /// Lets the next ping confirm this publication.
    pub(super) fn confirm_with_next(&mut self, packet: u16) {
        self.unconfirmed.push(packet);
    }

    /// When the next ping is due. While one is outstanding, another is only sent if the broker's keep-alive requires
    /// it.
    pub(super) fn due(&self) -> Option<Instant> {
        let usual = if self.unconfirmed.is_empty() { PING_INTERVAL } else { Duration::ZERO };
        let interval = self.unanswered.is_empty().then_some(usual).into_iter().chain(self.max_interval).min();
        Some(self.last? + interval?)
    }

    pub(super) fn on_sent(&mut self, now: Instant) {
        self.last = Some(now);
        self.unanswered.push_back(Ping { sent: now, confirms: std::mem::take(&mut self.unconfirmed) });
    }

    /// Handles a ping response, and returns the matching ping.
    pub(super) fn on_response(&mut self) -> Option<Ping> {
        self.unanswered.pop_front()
    }

    /// When the oldest unanswered ping was sent.
    pub(super) fn awaited_since(&self) -> Option<Instant> {
        self.unanswered.front().map(|ping| ping.sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_keep_alive_is_kept_even_while_the_broker_is_slow_to_answer() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let mut usual = PingTracker::new(None, start);
        let mut hurried = PingTracker::new(Some(2 * second), start);
        assert_eq!((usual.due(), hurried.due()), (Some(start + PING_INTERVAL), Some(start + second)));
        usual.on_sent(start + second);
        hurried.on_sent(start + second);
        assert_eq!((usual.due(), hurried.due()), (None, Some(start + 2 * second)));
    }

    #[test]
    fn an_answer_confirms_only_what_was_sent_before_its_ping() {
        let now = Instant::now();
        let mut pings = PingTracker::new(None, now);
        pings.confirm_with_next(2);
        assert_eq!(pings.due(), Some(now));
        pings.on_sent(now);
        pings.confirm_with_next(3);
        assert_eq!(pings.on_response().unwrap().confirms, [2]);
        assert_eq!(pings.due(), Some(now));
    }
}
