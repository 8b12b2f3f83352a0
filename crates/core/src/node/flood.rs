//! Rate limits for log lines and events that others can cause as often as they like. What exceeds the limit is only
//! counted, and the count is logged once a second: "and 1234 more like it".
//!
//! ```text
//!   each subject   20 in a second; while more than that come in each second, only their count
//!   all subjects   400 in a second; while more than that come in each second, 20 and the count of the rest
//! ```

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{LogLevel, Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, RequestId, ServerId};

use super::comm::Comm;

/// Time between two reports of a count.
const EVERY: Duration = Duration::from_secs(1);

/// The most lines or events of one subject in this time.
const BURST: u64 = 20;

/// The most lines and events of all subjects in this time.
const ALL: u64 = 400;

/// The limit for all subjects as long as more than [`ALL`] come.
const ALL_IN_A_STORM: u64 = 20;

/// The most subjects with limits of their own. Further ones share one.
const MOST: usize = 256;

/// The most subjects whose counts are logged separately. Further ones share a line.
const COUNTED: usize = 8;

/// What a limit applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Subject {
    /// Log lines of one kind, named as in the line with their count.
    Lines(String),
    /// LOAN_REFUSED events of this master.
    Refusals(ServerId),
    /// All other subjects together.
    Rest,
}

/// Counts one subject within the current second.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Count {
    /// The end of the current second.
    until: Time,
    /// Occurrences in this second.
    came: u64,
    /// How many more may be shown in this second.
    room: u64,
    /// Occurrences that were not shown since the last report of the count.
    untold: u64,
    /// The log level of the lines.
    level: LogLevel,
}

impl Count {
    fn new(level: LogLevel) -> Count {
        Count { until: Time::ZERO, came: 0, room: 0, untold: 0, level }
    }

    /// Counts an occurrence. Returns whether to show it. The limit is `calm` in a normal second, and `storm` in a
    /// second that follows one with more than `calm` occurrences.
    fn tells(&mut self, calm: u64, storm: u64, now: Time) -> bool {
        if self.until <= now {
            let goes_on = self.came > calm && now < self.until + EVERY;
            self.until = now + EVERY;
            self.came = 0;
            self.room = if goes_on { storm } else { calm };
        }
        self.came += 1;
        if self.room > 0 {
            self.room -= 1;
            return true;
        }
        self.untold += 1;
        false
    }

    fn is_over(&self, now: Time) -> bool {
        self.untold == 0 && self.until + EVERY <= now
    }

    fn due(&self) -> Option<Time> {
        (self.untold > 0).then_some(self.until)
    }
}

/// All counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Floods {
    of: SortedMap<Subject, Count>,
    all: Count,
    out: Outbox<()>,
}

impl Default for Floods {
    fn default() -> Floods {
        Floods { of: SortedMap::new(), all: Count::new(LogLevel::Info), out: Outbox::default() }
    }
}

impl Floods {
    fn tells(&mut self, mut subject: Subject, level: LogLevel, now: Time) -> bool {
        if !self.of.contains_key(&subject) {
            self.of.retain(|_, count| !count.is_over(now));
            if self.of.len() >= MOST {
                subject = Subject::Rest;
            }
        }
        let told = self.of.entry(subject).or_insert_with(|| Count::new(level)).tells(BURST, 0, now);
        // Debug lines are shown only on request, so they do not use up the common limit.
        told && (level > LogLevel::Info || self.all.tells(ALL, ALL_IN_A_STORM, now))
    }

    /// Returns the counts that are due, and resets them.
    fn take_due(&mut self, now: Time) -> Vec<(Subject, LogLevel, u64)> {
        let due = |count: &Count| count.due().is_some_and(|due| due <= now);
        let mut rest = if due(&self.all) { std::mem::take(&mut self.all.untold) } else { 0 };
        let mut told = Vec::new();
        for (subject, count) in self.of.iter_mut().filter(|(_, count)| due(count)) {
            let untold = std::mem::take(&mut count.untold);
            if *subject == Subject::Rest || told.len() >= COUNTED {
                rest += untold;
            } else {
                told.push((subject.clone(), count.level, untold));
            }
        }
        if rest > 0 {
            told.push((Subject::Rest, LogLevel::Info, rest));
        }
        told
    }
}

impl StateMachine for Floods {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        self.of.values().chain([&self.all]).filter_map(Count::due).min()
    }

    fn tick(&mut self, now: Time) {
        for (subject, level, untold) in self.take_due(now) {
            let more = format!("and {untold} more like it");
            match subject {
                Subject::Lines(of) => self.out.log(level, format!("{of}: {more}")),
                Subject::Refusals(peer) => self.out.event(EventKind::LoanRefused, Some(peer), more),
                Subject::Rest => self.out.log(level, format!("and {untold} more lines of various kinds")),
            }
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

impl Comm {
    /// Logs a line that others can cause as often as they like. `of` names its kind in the line with the count.
    pub(super) fn log_limited(&mut self, level: LogLevel, of: &str, text: String, now: Time) {
        if self.floods.tells(Subject::Lines(of.to_owned()), level, now) {
            self.log(level, text);
        }
    }

    /// Logs a message between masters. The course requires this log.
    pub(super) fn trace(&mut self, out: bool, kind: &str, request_id: Option<&RequestId>, peer: &str, now: Time) {
        let mark = request_id.map_or("none", RequestId::as_str);
        let what = format!("loan message {kind} {} {peer}", if out { "to" } else { "from" });
        let text = format!("{what}, request_id {mark}");
        // Renewals repeat as long as a loan lasts.
        let level = if kind.starts_with("loans_renew") { LogLevel::Debug } else { LogLevel::Info };
        self.log_limited(level, &what, text, now);
    }

    /// Emits LOAN_REFUSED, limited like log lines, because a peer may ask again and again.
    pub(super) fn refusal(&mut self, peer: ServerId, detail: String, now: Time) {
        if self.floods.tells(Subject::Refusals(peer.clone()), LogLevel::Info, now) {
            self.event(EventKind::LoanRefused, Some(peer), None, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use mutirao_loans::whole::LoanConfig;
    use mutirao_state_machine::{Config, Identity, Input, LinkId, Output};
    use mutirao_wire::decode;

    use super::*;
    use crate::node::Node;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    /// Sends these lines, spread evenly over a time, and runs all ticks. Returns the log lines and the events.
    fn storm(node: &mut Node, lines: &[String], over: Duration) -> (Vec<String>, Vec<String>) {
        let link = LinkId(2);
        let own = SocketAddr::from(([127, 0, 0, 1], 9101));
        node.handle(Input::LinkOpened { link, local: own, remote: SocketAddr::from(([10, 0, 0, 7], 4000)) }, at(0));
        let mut log = Vec::new();
        let mut events = Vec::new();
        let mut hear = |node: &mut Node| {
            while let Some(output) = node.poll_output() {
                match output {
                    Output::Log { text, .. } => log.push(text),
                    Output::Event(event) => events.push(format!("{} {}", event.kind.as_str(), event.detail)),
                    _ => {}
                }
            }
        };
        for (nth, line) in lines.iter().enumerate() {
            let now = Time::ZERO + over * u32::try_from(nth).unwrap() / u32::try_from(lines.len()).unwrap();
            while let Some(due) = node.deadline().filter(|due| *due <= now) {
                node.handle(Input::Tick, due);
            }
            node.handle(Input::Message { link, message: decode(line.as_bytes()).unwrap() }, now);
            hear(node);
        }
        let end = Time::ZERO + over + EVERY * 2;
        while let Some(due) = node.deadline().filter(|due| *due <= end) {
            node.handle(Input::Tick, due);
        }
        hear(node);
        (log, events)
    }

    fn master() -> Node {
        let identity = Identity { server_id: ServerId::new("A").unwrap(), name: "a".to_owned() };
        let mut node = Node::new(Config::default(), identity, 1, Time::ZERO).unwrap();
        node.lend(LoanConfig::default(), 1, 1, Time::ZERO).unwrap();
        node
    }

    /// The total of the counts in these lines.
    fn counted(lines: &[String], of: &str) -> u64 {
        let counts = lines.iter().filter(|line| line.contains(of)).filter_map(|line| {
            let (_, rest) = line.split_once("and ")?;
            rest.split_once(" more like it")?.0.parse::<u64>().ok()
        });
        counts.sum()
    }

    #[test]
    fn a_storm_of_requests_is_a_few_lines_a_few_events_and_one_decision() {
        let mut node = master();
        let ask = |nth: u64| {
            let needed = nth % 2 + 1;
            format!(
                r#"{{"type":"request_help","request_id":"r-{nth}","payload":{{"master_id":"X","master_address":"10.0.0.7:9000","workers_needed":{needed}}}}}"#
            )
        };
        let lines: Vec<String> = (0..5000).map(ask).collect();
        let (log, events) = storm(&mut node, &lines, Duration::from_secs(10));
        let told =
            |of: &str| log.iter().filter(|line| line.starts_with(of) && line.contains("request_id")).count() as u64;
        let heard = "loan message request_help from";
        let said = "loan message response_rejected to";
        assert_eq!((told(heard), told(said)), (BURST, BURST), "a burst");
        assert_eq!(told(heard) + counted(&log, heard), 5000, "and none is lost without a count");
        assert_eq!(told(said) + counted(&log, said), 5000);
        assert!(log.len() < 100, "{} lines", log.len());
        let refusals: Vec<String> = events.into_iter().filter(|event| event.starts_with("LOAN_REFUSED")).collect();
        assert!(refusals.len() < 40 && counted(&refusals, "") > 4900, "{refusals:?}");
        assert_eq!(node.comm.decisions.about("10.0.0.7:9000").len(), 1, "folded into one");
        assert!(node.comm.decisions.about("10.0.0.7:9000")[0].contains("5000"));
    }

    #[test]
    fn what_strangers_say_of_workers_and_of_releases_is_counted_too() {
        for line in [
            r#"{"TASK":"COMMAND_RELEASE","SERVER_UUID":"X","WORKERS_UUID":["w"]}"#,
            r#"{"type":"notify_worker_returned","payload":{"worker_id":"w"}}"#,
            r#"{"STATUS":"OK","TASK":"QUERY","WORKER_UUID":"w"}"#,
            r#"{"TASK":"REQUEST"}"#,
        ] {
            let lines: Vec<String> = (0..3000).map(|_| line.to_owned()).collect();
            let (log, _) = storm(&mut master(), &lines, Duration::from_secs(3));
            assert!((1..60).contains(&log.len()), "{line}: {} lines", log.len());
            assert!(counted(&log, "") >= 2900, "{line}: {log:?}");
        }
    }

    #[test]
    fn many_names_are_no_way_around_it_and_few_words_are_all_told() {
        let mut floods = Floods::default();
        let lines = |nth: u64| Subject::Lines(format!("of peer {nth}"));
        let told = (0..50_000_u64).filter(|nth| floods.tells(lines(*nth), LogLevel::Info, at(nth / 10))).count();
        assert!(told as u64 <= ALL * 2 + BURST * 5, "{told} of 50,000 in 5 s");
        assert!(floods.of.len() <= MOST + 1);
        assert!(floods.deadline().is_some_and(|due| due <= at(6000)));
        let counts: u64 = floods.take_due(at(7000)).iter().map(|(_, _, count)| count).sum();
        assert_eq!(told as u64 + counts, 50_000);
        assert_eq!(floods.deadline(), None);
        // Afterwards, occasional lines are always logged.
        assert!((0..600).all(|nth| floods.tells(lines(1), LogLevel::Info, at(10_000 + 100 * nth))));
    }
}
