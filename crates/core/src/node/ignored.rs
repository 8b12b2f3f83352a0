//! Logs incoming protocol lines that the node ignores, with rate limiting.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, LoanAnswer, Message};

use super::outbox::NodeOutbox;
use super::subjects::UnreadableLines;

/// The minimum interval between log messages about ignored input, across all links.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The rate limiter for log messages about ignored input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct IgnoredLineLimiter {
    /// When the next ignored line may be logged.
    next: Time,
    /// Ignored lines since the last log line.
    suppressed: u64,
}

impl IgnoredLineLimiter {
    /// Decides whether to log a link's `nth` ignored line: only the 1st, 10th, 100th and so on qualify. Returns the
    /// number of lines suppressed since the last log message, or `None` to suppress this one too.
    fn should_log(&mut self, nth: u32, now: Time) -> Option<u64> {
        let counts = nth > 0 && 10_u32.pow(nth.ilog10()) == nth;
        if !counts || now < self.next {
            self.suppressed = self.suppressed.saturating_add(1);
            return None;
        }
        self.next = now + LOG_INTERVAL;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl NodeOutbox {
    /// Rejects a request, but sends `error` only if it is the first ignored request on its link. A third-party program
    /// might otherwise retry after each error, in a tight loop.
    pub(super) fn refuse_once(&mut self, reply: &Reply, error: ErrorAnswer) {
        match self.links.count_ignored(reply.link) {
            Some((1, _)) => self.reply_error(reply, error),
            _ => self.skip_answer(reply),
        }
    }
}

impl UnreadableLines<'_> {
    /// Logs an ignored line from an inbound link, and sends `refusal` if there is one.
    pub(super) fn ignore(&mut self, link: LinkId, why: &str, line: &str, refusal: Option<Box<Message>>, now: Time) {
        match refusal {
            Some(refusal) => self.refuse_unreadable(link, why, line, *refusal, now),
            None => self.log_ignored(link, why, line, now),
        }
    }

    /// Refuses a malformed loan request. It cannot simply be ignored, because the sender is waiting for an answer.
    fn refuse_unreadable(&mut self, link: LinkId, why: &str, line: &str, refusal: Message, now: Time) {
        let Some(peer) = self.outbox.links.get(link).map(|link| link.remote.ip().to_canonical().to_string()) else {
            return;
        };
        self.outbox.log_loan_message(false, "request_help", refusal.id.as_ref(), &peer, now);
        let text = format!("a request for workers from {peer} is refused: {why}: `{line}`");
        self.outbox.log_limited(LogLevel::Warn, &format!("unreadable requests for workers from {peer}"), text, now);
        let mut body = refusal.body;
        if let Body::LoanAnswer(answer) = &mut body {
            let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = &mut **answer;
            *master = Some(self.own.identity.server_id.clone());
        }
        self.outbox.log_loan_message(true, "response_rejected", refusal.id.as_ref(), &peer, now);
        self.outbox.answer(link, refusal.id, body);
    }

    fn log_ignored(&mut self, link: LinkId, why: &str, line: &str, now: Time) {
        let Some((nth, from)) = self.outbox.links.count_ignored(link) else { return };
        let Some(suppressed) = self.ignored.should_log(nth, now) else { return };
        let mut text = format!("a line from {from} is ignored: {why}: `{line}`");
        if suppressed > 0 {
            text.push_str(&format!("; {suppressed} more ignored since the last log line"));
        }
        self.outbox.log(LogLevel::Warn, text);
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use crate::Input;
    use mutirao_state_machine::{Config, Identity, Output};
    use mutirao_wire::{RequestId, ServerId};

    use super::*;
    use crate::node::Node;

    #[test]
    fn a_flood_of_ignored_lines_logs_only_a_few() {
        let mut ignored = IgnoredLineLimiter::default();
        let ms = |ms| Time::ZERO + Duration::from_millis(ms);
        let reported: Vec<u32> =
            (1..=12_000).filter(|nth| ignored.should_log(*nth, ms(u64::from(*nth) * 2000)).is_some()).collect();
        assert_eq!(reported, [1, 10, 100, 1000, 10_000], "of one link");
        let begun = 30_000_000;
        let reported: Vec<Option<u64>> =
            (0..2500).map(|at| ignored.should_log(1, ms(begun + at))).filter(Option::is_some).collect();
        assert_eq!(reported, [Some(2000), Some(999), Some(999)], "of many links");
    }

    #[test]
    fn an_unreadable_request_for_workers_is_refused_immediately_with_its_request_id() {
        let id = ServerId::new("A").unwrap();
        let own = SocketAddr::from(([127, 0, 0, 1], 9101));
        let identity = Identity { server_id: id.clone(), name: "a".to_owned() };
        let mut node = Node::new(Config::default(), identity, 1, Time::ZERO).unwrap();
        let link = LinkId(2);
        node.handle(Input::LinkOpened { link, local: own, remote: own }, Time::ZERO);
        let mark = RequestId::new("r-1");
        let refused = |master| {
            let answer = LoanAnswer::Rejected { master, reason: "refused".to_owned() };
            Message { id: mark.clone(), body: Body::LoanAnswer(Box::new(answer)) }
        };
        let refusal = Some(Box::new(refused(None)));
        let line = "{..}".to_owned();
        node.handle(Input::Ignored { link, seq: None, why: "a number is none", line, refusal }, Time::ZERO);
        let mut sent = Vec::new();
        let mut log = Vec::new();
        while let Some(output) = node.poll_output() {
            match output {
                Output::Send { message, .. } => sent.push(message),
                Output::Log { text, .. } => log.push(text),
                _ => {}
            }
        }
        assert_eq!(sent, [refused(Some(id))]);
        assert!(log.iter().any(|text| text.contains("a number is none") && text.contains("127.0.0.1")), "{log:?}");
        for kind in ["request_help from", "response_rejected to"] {
            assert!(log.iter().any(|text| text.contains(kind) && text.ends_with("request_id r-1")), "{log:?}");
        }
    }
}
