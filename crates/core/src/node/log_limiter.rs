//! Rate-limits the log lines and events that remote parties can trigger at will. Anything over the limit is suppressed,
//! and summarised once a second as "and 1234 more like it".
//!
//! ```text
//!   per category   20 a second; during a sustained flood, only the count
//!   in total       400 a second; during a sustained flood, 20 and the count of the rest
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{LogLevel, Outbox, StateMachine};
use mutirao_wire::facts::{EventDetail, Facts};
use mutirao_wire::log_text::LOAN_MESSAGE;
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, RequestId, ServerId};

use super::outbox::NodeOutbox;

/// The rate-limiting window, which is also the interval between reports of suppressed lines.
const WINDOW: Duration = Duration::from_secs(1);

/// The maximum number of lines or events per category in one window.
const CATEGORY_LIMIT: u64 = 20;

/// The maximum number of lines and events of all categories in one window.
const TOTAL_LIMIT: u64 = 400;

/// The total limit while more than [`TOTAL_LIMIT`] arrive per window.
const TOTAL_LIMIT_IN_FLOOD: u64 = 20;

/// The maximum number of categories with their own limits. Further categories share one.
const MAX_CATEGORIES: usize = 256;

/// The maximum number of categories whose counts are logged separately. Further categories share a line.
const MAX_SUMMARY_LINES: usize = 8;

/// The category of log lines or events to which a rate limit applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum LogCategory {
    /// Log lines with this label, which also appears in their summary line.
    Lines(String),
    /// LOAN_REFUSED events that concern this peer.
    Refusals(ServerId),
    /// One shared category for everything that arrives once `MAX_CATEGORIES` categories are in use.
    Other,
}

/// The rate-limiting state of one category in the current one-second window.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WindowCounter {
    /// The end of the current window.
    until: Time,
    /// Occurrences in this second.
    occurrences: u64,
    /// How many more lines may be logged in this window.
    remaining: u64,
    /// The number of lines suppressed since the last summary.
    suppressed: u64,
    /// The log level of the lines.
    level: LogLevel,
}

impl WindowCounter {
    fn new(level: LogLevel) -> WindowCounter {
        WindowCounter { until: Time::ZERO, occurrences: 0, remaining: 0, suppressed: 0, level }
    }

    /// Counts an occurrence, and returns whether to log it. The limit is `normal_limit` per second, or `flood_limit` if
    /// the previous second exceeded `normal_limit`.
    fn allow(&mut self, normal_limit: u64, flood_limit: u64, now: Time) -> bool {
        if self.until <= now {
            let is_flooding = self.occurrences > normal_limit && now < self.until + WINDOW;
            self.until = now + WINDOW;
            self.occurrences = 0;
            self.remaining = if is_flooding { flood_limit } else { normal_limit };
        }
        self.occurrences += 1;
        if self.remaining > 0 {
            self.remaining -= 1;
            return true;
        }
        self.suppressed += 1;
        false
    }

    fn is_expired(&self, now: Time) -> bool {
        self.suppressed == 0 && self.until + WINDOW <= now
    }

    fn due(&self) -> Option<Time> {
        (self.suppressed > 0).then_some(self.until)
    }
}

/// The rate limiter for log lines and events.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LogLimiter {
    by_category: BTreeMap<LogCategory, WindowCounter>,
    total: WindowCounter,
    out: Outbox<()>,
}

impl Default for LogLimiter {
    fn default() -> LogLimiter {
        LogLimiter { by_category: BTreeMap::new(), total: WindowCounter::new(LogLevel::Info), out: Outbox::default() }
    }
}

impl LogLimiter {
    fn allow(&mut self, mut category: LogCategory, level: LogLevel, now: Time) -> bool {
        if !self.by_category.contains_key(&category) {
            self.by_category.retain(|_, count| !count.is_expired(now));
            if self.by_category.len() >= MAX_CATEGORIES {
                category = LogCategory::Other;
            }
        }
        let logged =
            self.by_category.entry(category).or_insert_with(|| WindowCounter::new(level)).allow(CATEGORY_LIMIT, 0, now);
        // Debug lines are off by default, so they do not count towards the total limit.
        logged && (level > LogLevel::Info || self.total.allow(TOTAL_LIMIT, TOTAL_LIMIT_IN_FLOOD, now))
    }

    /// Takes the suppression counts whose summaries are due.
    fn take_due(&mut self, now: Time) -> Vec<(LogCategory, LogLevel, u64)> {
        let due = |count: &WindowCounter| count.due().is_some_and(|due| due <= now);
        let mut rest = if due(&self.total) { std::mem::take(&mut self.total.suppressed) } else { 0 };
        let mut summaries = Vec::new();
        for (category, count) in self.by_category.iter_mut().filter(|(_, count)| due(count)) {
            let suppressed = std::mem::take(&mut count.suppressed);
            if *category == LogCategory::Other || summaries.len() >= MAX_SUMMARY_LINES {
                rest += suppressed;
            } else {
                summaries.push((category.clone(), count.level, suppressed));
            }
        }
        if rest > 0 {
            summaries.push((LogCategory::Other, LogLevel::Info, rest));
        }
        summaries
    }
}

impl StateMachine for LogLimiter {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        self.by_category.values().chain([&self.total]).filter_map(WindowCounter::due).min()
    }

    fn tick(&mut self, now: Time) {
        for (category, level, suppressed) in self.take_due(now) {
            let more = format!("and {suppressed} more like it");
            match category {
                LogCategory::Lines(label) => self.out.log(level, format!("{label}: {more}")),
                LogCategory::Refusals(peer) => {
                    let facts = Facts { omitted: Some(suppressed), ..Facts::default() };
                    self.out.event(EventKind::LoanRefused, Some(peer), facts.with_text(more));
                }
                LogCategory::Other => self.out.log(level, format!("{suppressed} more log lines were omitted")),
            }
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

impl NodeOutbox {
    /// Logs a line with rate limiting. `label` identifies its category, and appears in the summary of suppressed lines.
    pub(super) fn log_limited(&mut self, level: LogLevel, label: &str, text: String, now: Time) {
        if self.log_limiter.allow(LogCategory::Lines(label.to_owned()), level, now) {
            self.log(level, text);
        }
    }

    /// Logs a message between masters. The course requires this log.
    pub(super) fn log_loan_message(
        &mut self,
        out: bool,
        kind: &str,
        request_id: Option<&RequestId>,
        peer: &str,
        now: Time,
    ) {
        let id = request_id.map_or("none", RequestId::as_str);
        let what = format!("{LOAN_MESSAGE}{kind} {} {peer}", if out { "to" } else { "from" });
        let text = format!("{what}, request_id {id}");
        // Renewals recur throughout a loan, so log them at debug level.
        let level = if kind.starts_with("loans_renew") { LogLevel::Debug } else { LogLevel::Info };
        self.log_limited(level, &what, text, now);
    }

    /// Emits a LOAN_REFUSED event. It is rate-limited, because a peer may keep asking.
    pub(super) fn emit_loan_refused(&mut self, peer: ServerId, detail: impl Into<EventDetail>, now: Time) {
        if self.log_limiter.allow(LogCategory::Refusals(peer.clone()), LogLevel::Info, now) {
            self.event(EventKind::LoanRefused, Some(peer), None, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use crate::Input;
    use mutirao_loans::whole::LoanConfig;
    use mutirao_state_machine::{Config, Identity, LinkId, Output};
    use mutirao_wire::decode;

    use super::*;
    use crate::node::Node;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    /// Sends these lines at even intervals within the duration `over`, running all due ticks. Returns the resulting log
    /// lines and events.
    fn storm(node: &mut Node, lines: &[String], over: Duration) -> (Vec<String>, Vec<String>) {
        let link = LinkId(2);
        let own = SocketAddr::from(([127, 0, 0, 1], 9101));
        node.handle(Input::LinkOpened { link, local: own, remote: SocketAddr::from(([10, 0, 0, 7], 4000)) }, at(0));
        let mut log = Vec::new();
        let mut events = Vec::new();
        let mut collect = |node: &mut Node| {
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
            collect(node);
        }
        let end = Time::ZERO + over + WINDOW * 2;
        while let Some(due) = node.deadline().filter(|due| *due <= end) {
            node.handle(Input::Tick, due);
        }
        collect(node);
        (log, events)
    }

    fn master() -> Node {
        let identity = Identity { server_id: ServerId::new("A").unwrap(), name: "a".to_owned() };
        let mut node = Node::new(Config::default(), identity, 1, Time::ZERO).unwrap();
        node.lend(LoanConfig::default(), 1, 1, Time::ZERO).unwrap();
        node
    }

    /// Sums the "and N more like it" counts in the lines that contain `label`.
    fn counted(lines: &[String], label: &str) -> u64 {
        let counts = lines.iter().filter(|line| line.contains(label)).filter_map(|line| {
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
        let logged = |label: &str| {
            log.iter().filter(|line| line.starts_with(label) && line.contains("request_id")).count() as u64
        };
        let received = "loan message request_help from";
        let sent_label = "loan message response_rejected to";
        assert_eq!((logged(received), logged(sent_label)), (CATEGORY_LIMIT, CATEGORY_LIMIT), "a burst");
        assert_eq!(logged(received) + counted(&log, received), 5000, "and none is lost without a count");
        assert_eq!(logged(sent_label) + counted(&log, sent_label), 5000);
        assert!(log.len() < 100, "{} lines", log.len());
        let refusals: Vec<String> = events.into_iter().filter(|event| event.starts_with("LOAN_REFUSED")).collect();
        assert!(refusals.len() < 40 && counted(&refusals, "") > 4900, "{refusals:?}");
        assert_eq!(node.outbox.decisions.about("10.0.0.7:9000").len(), 1, "folded into one");
        assert!(node.outbox.decisions.about("10.0.0.7:9000")[0].contains("5000"));
    }

    #[test]
    fn third_party_messages_about_workers_and_releases_are_rate_limited_too() {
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
    fn many_categories_cannot_bypass_the_limit_and_rare_lines_are_all_logged() {
        let mut limiter = LogLimiter::default();
        let lines = |nth: u64| LogCategory::Lines(format!("of peer {nth}"));
        let logged = (0..50_000_u64).filter(|nth| limiter.allow(lines(*nth), LogLevel::Info, at(nth / 10))).count();
        assert!(logged as u64 <= TOTAL_LIMIT * 2 + CATEGORY_LIMIT * 5, "{logged} of 50,000 in 5 s");
        assert!(limiter.by_category.len() <= MAX_CATEGORIES + 1);
        assert!(limiter.deadline().is_some_and(|due| due <= at(6000)));
        let counts: u64 = limiter.take_due(at(7000)).iter().map(|(_, _, count)| count).sum();
        assert_eq!(logged as u64 + counts, 50_000);
        assert_eq!(limiter.deadline(), None);
        // Afterwards, occasional lines are always logged.
        assert!((0..600).all(|nth| limiter.allow(lines(1), LogLevel::Info, at(10_000 + 100 * nth))));
    }
}
