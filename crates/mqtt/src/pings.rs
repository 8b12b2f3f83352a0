//! The pings of one connection. They keep it open, and each answer proves that the broker has read all that came before.
//! For publications with QoS 0, that proof takes the place of a confirmation.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const PING_EVERY: Duration = Duration::from_secs(5);

/// A ping without an answer.
pub(super) struct Ping {
    pub(super) sent: Instant,
    /// The numbers of the publications that its answer confirms.
    pub(super) confirms: Vec<u16>,
}

#[derive(Default)]
pub(super) struct Pings {
    /// The longest pause that the broker's own keep alive allows, with a margin.
    longest_pause: Option<Duration>,
    /// When the last ping was sent, or else the broker accepted the connection. `None` before that.
    last: Option<Instant>,
    /// The oldest first.
    open: VecDeque<Ping>,
    /// The publications with QoS 0 since the last ping.
    unproved: Vec<u16>,
}

impl Pings {
    /// Those of a connection that the broker has accepted `now`, with the keep alive that it has announced.
    pub(super) fn new(keep_alive: Option<Duration>, now: Instant) -> Pings {
        Pings { longest_pause: keep_alive.map(|it| it / 2), last: Some(now), ..Pings::default() }
    }

    /// Lets the next ping confirm this publication.
    pub(super) fn follow(&mut self, packet: u16) {
        self.unproved.push(packet);
    }

    /// When the next ping must be sent. While one is unanswered, only the broker's keep alive demands another.
    pub(super) fn due(&self) -> Option<Instant> {
        let usual = if self.unproved.is_empty() { PING_EVERY } else { Duration::ZERO };
        let pause = self.open.is_empty().then_some(usual).into_iter().chain(self.longest_pause).min();
        Some(self.last? + pause?)
    }

    pub(super) fn sent(&mut self, now: Instant) {
        self.last = Some(now);
        self.open.push_back(Ping { sent: now, confirms: std::mem::take(&mut self.unproved) });
    }

    /// Returns the ping that an answer belongs to.
    pub(super) fn answered(&mut self) -> Option<Ping> {
        self.open.pop_front()
    }

    /// Since when an answer is awaited.
    pub(super) fn awaited_since(&self) -> Option<Instant> {
        self.open.front().map(|ping| ping.sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_keep_alive_is_kept_even_while_the_broker_is_slow_to_answer() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let mut usual = Pings::new(None, start);
        let mut hurried = Pings::new(Some(2 * second), start);
        assert_eq!((usual.due(), hurried.due()), (Some(start + PING_EVERY), Some(start + second)));
        usual.sent(start + second);
        hurried.sent(start + second);
        assert_eq!((usual.due(), hurried.due()), (None, Some(start + 2 * second)));
    }

    #[test]
    fn an_answer_confirms_only_what_was_sent_before_its_ping() {
        let now = Instant::now();
        let mut pings = Pings::new(None, now);
        pings.follow(2);
        assert_eq!(pings.due(), Some(now));
        pings.sent(now);
        pings.follow(3);
        assert_eq!(pings.answered().unwrap().confirms, [2]);
        assert_eq!(pings.due(), Some(now));
    }
}
