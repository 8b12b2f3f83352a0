//! Decides when a guard stops its command. `(event, now) -> actions`.
//!
//! ```text
//!             first GOOD            term_at, STOP, or node elect is gone         kill_at
//!   waiting ─────────────> running ──────────────────────────────────> TERM sent ────────> KILL sent
//!                             │  GOOD extends the time                                         │
//!                             └──────────────── command ends on its own ────> gone <───────────┘
//! ```
//!
//! Also the messages between `node elect` and its guard, one on each line. Their times are absolute, in microseconds of a
//! system clock that includes suspended time. A delayed message therefore never extends the deadline.

use std::time::Duration;

use mutirao_wire::time::Time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Exit;

/// Time between TERM and KILL if `node elect` is gone, but never beyond the last deadline.
const ORPHAN_GRACE: Duration = Duration::from_secs(1);

/// An event for a guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    /// An order from `node elect`.
    Order(Order),
    /// `node elect` is gone.
    Orphaned,
    /// Time has passed.
    Wake,
}

/// An action of a guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Action {
    /// Start the command.
    Start,
    /// Pass this signal to the command.
    Pass(i32),
    /// Send TERM to the process tree.
    Ask,
    /// Send KILL to the process tree.
    Kill,
    /// Exit, because no command was started.
    Leave,
}

/// State of a guard; see the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Guard {
    /// Times for TERM and KILL; `None` if no command was started.
    limits: Option<(Time, Time)>,
    asked: bool,
    killed: bool,
}

impl Guard {
    /// Processes one event.
    pub(super) fn handle(&mut self, event: Event, now: Time) -> Vec<Action> {
        let mut actions = Vec::new();
        match (event, &mut self.limits) {
            (Event::Order(Order::Good { term_at, kill_at }), None) => {
                self.limits = Some((term_at, kill_at));
                if now >= term_at {
                    return vec![Action::Leave];
                }
                actions.push(Action::Start);
            }
            // A command that has got TERM cannot get more time.
            (Event::Order(Order::Good { .. }), Some(_)) if self.asked => {}
            // An extension never shortens the time.
            (Event::Order(Order::Good { term_at, kill_at }), Some(limits)) => {
                *limits = (limits.0.max(term_at), limits.1.max(kill_at));
            }
            (Event::Order(Order::Pass(signal)), Some(_)) => actions.push(Action::Pass(signal)),
            (Event::Order(Order::Stop { kill_at }), Some(limits)) => *limits = (now, limits.1.min(kill_at)),
            (Event::Orphaned, Some(limits)) => *limits = (now, limits.1.min(now + ORPHAN_GRACE)),
            (Event::Orphaned | Event::Order(Order::Stop { .. }), None) => return vec![Action::Leave],
            (Event::Order(Order::Pass(_)), None) | (Event::Wake, _) => {}
        }
        let Some((term_at, kill_at)) = self.limits else { return actions };
        if now >= term_at && !self.asked {
            self.asked = true;
            actions.push(Action::Ask);
        }
        if now >= kill_at && !self.killed {
            (self.asked, self.killed) = (true, true);
            actions.push(Action::Kill);
        }
        actions
    }

    /// Latest time for the next [`Event::Wake`].
    pub(super) fn deadline(&self) -> Option<Time> {
        let (term_at, kill_at) = self.limits?;
        match (self.asked, self.killed) {
            (_, true) => None,
            (true, false) => Some(kill_at),
            (false, false) => Some(term_at.min(kill_at)),
        }
    }

    /// Whether the guard has told the command to stop.
    pub(super) fn has_stopped(&self) -> bool {
        self.asked
    }
}

/// Message from `node elect` to the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Order {
    /// The command may run; TERM and KILL follow at these times. The first message starts the command.
    Good {
        #[serde(with = "micros")]
        term_at: Time,
        #[serde(with = "micros")]
        kill_at: Time,
    },
    /// Pass a signal to the first process of the command.
    Pass(i32),
    /// Send TERM at once and KILL at this time.
    Stop {
        #[serde(with = "micros")]
        kill_at: Time,
    },
}

/// Message from the guard to `node elect`. `Ended` and `Failed` are final.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Report {
    /// All processes are gone. `stopped`: the guard stopped them.
    Ended { exit: Exit, stopped: bool },
    /// The command could not be started.
    Failed(String),
    /// These processes of the command run as another user and cannot be stopped. The command continues.
    Foreign(String),
}

/// Encodes a message as a line of JSON.
pub(super) fn line(message: &impl Serialize) -> Vec<u8> {
    let text = serde_json::to_string(message).expect("numbers and strings are always JSON");
    (text + "\n").into_bytes()
}

/// Decodes a line. `None` if it is no such message.
pub(super) fn parse<T: DeserializeOwned>(line: &str) -> Option<T> {
    serde_json::from_str(line).ok()
}

mod micros {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, Time};

    pub(super) fn serialize<S: Serializer>(time: &Time, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(time.as_micros())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Time, D::Error> {
        u64::deserialize(deserializer).map(Time::from_micros)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    fn good(term: u64, kill: u64) -> Event {
        Event::Order(Order::Good { term_at: at(term), kill_at: at(kill) })
    }

    #[test]
    fn silence_is_term_and_then_kill() {
        let mut guard = Guard::default();
        assert_eq!(guard.handle(good(650, 750), at(0)), [Action::Start]);
        assert_eq!(guard.handle(good(1650, 1750), at(400)), []);
        assert_eq!((guard.deadline(), guard.has_stopped()), (Some(at(1650)), false));
        assert_eq!(guard.handle(Event::Wake, at(1650)), [Action::Ask]);
        assert_eq!(guard.handle(good(9650, 9750), at(1651)), [], "too late");
        assert_eq!((guard.deadline(), guard.has_stopped()), (Some(at(1750)), true));
        assert_eq!(guard.handle(Event::Wake, at(1800)), [Action::Kill]);
        assert_eq!(guard.deadline(), None);
        let mut suspended = Guard::default();
        suspended.handle(good(650, 750), at(0));
        assert_eq!(suspended.handle(Event::Wake, at(99_000)), [Action::Ask, Action::Kill]);
    }

    #[test]
    fn an_order_to_stop_and_the_death_of_who_gives_orders_are_term_at_once() {
        let mut guard = Guard::default();
        guard.handle(good(6500, 7500), at(0));
        let stop = Event::Order(Order::Stop { kill_at: at(7500) });
        assert_eq!(guard.handle(stop, at(100)), [Action::Ask]);
        assert_eq!(guard.deadline(), Some(at(7500)));
        assert_eq!(guard.handle(Event::Order(Order::Stop { kill_at: at(90) }), at(110)), [Action::Kill]);
        let mut guard = Guard::default();
        guard.handle(good(6500, 7500), at(0));
        assert_eq!(guard.handle(Event::Orphaned, at(100)), [Action::Ask]);
        assert_eq!(guard.deadline(), Some(at(1100)));
        let mut guard = Guard::default();
        guard.handle(good(650, 750), at(0));
        guard.handle(Event::Orphaned, at(100));
        assert_eq!(guard.deadline(), Some(at(750)), "never later than it was good");
    }

    #[test]
    fn nothing_is_started_too_late_or_for_nobody() {
        assert_eq!(Guard::default().handle(Event::Orphaned, at(0)), [Action::Leave]);
        assert_eq!(Guard::default().handle(good(650, 750), at(650)), [Action::Leave]);
        assert_eq!(Guard::default().handle(Event::Order(Order::Pass(15)), at(0)), []);
    }

    fn event() -> impl Strategy<Value = Event> {
        let order = prop_oneof![
            (0..900u64, 0..200u64).prop_map(|(term, grace)| good(term, term + grace)),
            (0..40i32).prop_map(|signal| Event::Order(Order::Pass(signal))),
            (0..1200u64).prop_map(|kill| Event::Order(Order::Stop { kill_at: at(kill) })),
        ];
        prop_oneof![6 => order, 1 => Just(Event::Orphaned), 3 => Just(Event::Wake)]
    }

    proptest! {
        /// For any sequence of events: TERM is sent at most once. KILL is sent at most once and not before TERM. Both
        /// are sent no later than the latest deadline, provided that the guard is woken in time.
        #[test]
        fn a_tree_never_outlives_what_it_was_promised(events in proptest::collection::vec((0..150u64, event()), 1..40)) {
            let mut guard = Guard::default();
            let (mut now, mut promised) = (at(0), None::<(Time, Time)>);
            let (mut asks, mut kills, mut started) = (0, 0, false);
            for (pause, event) in events {
                let next = now + Duration::from_millis(pause);
                let mut steps: Vec<(Time, Event)> = Vec::new();
                while let Some(due) = guard.deadline().filter(|due| *due <= next) {
                    steps.push((due.max(now), Event::Wake));
                    let actions = guard.handle(Event::Wake, due.max(now));
                    asks += actions.iter().filter(|it| **it == Action::Ask).count();
                    kills += actions.iter().filter(|it| **it == Action::Kill).count();
                }
                now = next;
                if let (Event::Order(Order::Good { term_at, kill_at }), false) = (event, guard.has_stopped()) {
                    let (term, kill) = promised.unwrap_or((term_at, kill_at));
                    promised = Some((term.max(term_at), kill.max(kill_at)));
                }
                let actions = guard.handle(event, now);
                if actions.contains(&Action::Leave) {
                    prop_assert!(!started);
                    return Ok(());
                }
                started |= actions.contains(&Action::Start);
                asks += actions.iter().filter(|it| **it == Action::Ask).count();
                kills += actions.iter().filter(|it| **it == Action::Kill).count();
                prop_assert!(asks <= 1 && kills <= 1 && asks >= kills);
                if let (true, Some((term, kill))) = (started, promised) {
                    prop_assert!(now < term || asks == 1);
                    prop_assert!(now < kill || kills == 1);
                }
            }
        }
    }

    #[test]
    fn what_is_said_is_read_and_nothing_else() {
        let read = |line: Vec<u8>| String::from_utf8(line).unwrap();
        let (term_at, kill_at) = (Time::from_micros(7), Time::FAR);
        for order in [Order::Good { term_at, kill_at }, Order::Pass(10), Order::Stop { kill_at }] {
            assert_eq!(parse(&read(line(&order))), Some(order));
        }
        let ended = |exit| [false, true].map(|stopped| Report::Ended { exit, stopped });
        let reports = [Exit::Code(0), Exit::Code(255), Exit::Signal(9)].into_iter().flat_map(ended);
        for report in reports.chain([Report::Failed("a\nb".to_owned()), Report::Foreign("7 sudo".to_owned())]) {
            let line = read(line(&report));
            assert_eq!((line.lines().count(), parse(&line)), (1, Some(report)));
        }
        for line in ["", "GOOD", r#"{"Good":{"term_at":1}}"#, r#"{"Pass":"x"}"#, r#"{"Stop":{"kill_at":-1}}"#] {
            assert_eq!(parse::<Order>(line), None, "{line}");
        }
        for line in ["", r#"{"Ended":{"exit":{"Code":256},"stopped":false}}"#, r#"{"Ended":{"exit":{"Code":1}}}"#] {
            assert_eq!(parse::<Report>(line), None, "{line}");
        }
    }
}
