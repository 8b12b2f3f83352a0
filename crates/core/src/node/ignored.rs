//! Logs lines that get no answer, without flooding the log.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, LoanAnswer, Message};

use super::comm::Comm;
use super::subjects::Unread;

/// The shortest time between two log lines about ignored lines, over all links.
const EVERY: Duration = Duration::from_secs(1);

/// Limits the log lines about ignored lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Ignored {
    /// When the next one may be logged.
    next: Time,
    /// Ignored lines since the last log line.
    untold: u64,
}

impl Ignored {
    /// Whether to log the `nth` ignored line of a link: the 1st, 10th, 100th ... If so, returns how many were not
    /// logged since the last log line.
    fn tell(&mut self, nth: u32, now: Time) -> Option<u64> {
        let counts = nth > 0 && 10_u32.pow(nth.ilog10()) == nth;
        if !counts || now < self.next {
            self.untold = self.untold.saturating_add(1);
            return None;
        }
        self.next = now + EVERY;
        Some(std::mem::take(&mut self.untold))
    }
}

impl Comm {
    /// Drops a request. Only the first on its link gets the error, because a foreign program may ask again at once.
    pub(super) fn refuse_once(&mut self, reply: &Reply, error: ErrorAnswer) {
        match self.links.ignored(reply.link) {
            Some((1, _)) => self.reply_error(reply, error),
            _ => self.unanswered(reply),
        }
    }
}

impl Unread<'_> {
    /// Handles a line on an accepted link that gets no answer, or only this refusal.
    pub(super) fn ignore(&mut self, link: LinkId, why: &str, line: &str, refusal: Option<Box<Message>>, now: Time) {
        match refusal {
            Some(refusal) => self.refuse_unread(link, why, line, *refusal, now),
            None => self.note_ignored(link, why, line, now),
        }
    }

    /// Refuses a request for workers that cannot be read completely, because its sender waits for an answer.
    fn refuse_unread(&mut self, link: LinkId, why: &str, line: &str, refusal: Message, now: Time) {
        let Some(peer) = self.comm.links.get(link).map(|link| link.remote.ip().to_canonical().to_string()) else {
            return;
        };
        self.comm.trace(false, "request_help", refusal.id.as_ref(), &peer, now);
        let text = format!("a request for workers from {peer} is refused: {why}: `{line}`");
        self.comm.log_limited(LogLevel::Warn, &format!("unreadable requests for workers from {peer}"), text, now);
        let mut body = refusal.body;
        if let Body::LoanAnswer(answer) = &mut body {
            let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = &mut **answer;
            *master = Some(self.own.identity.server_id.clone());
        }
        self.comm.trace(true, "response_rejected", refusal.id.as_ref(), &peer, now);
        self.comm.answer(link, refusal.id, body);
    }

    fn note_ignored(&mut self, link: LinkId, why: &str, line: &str, now: Time) {
        let Some((nth, from)) = self.comm.links.ignored(link) else { return };
        let Some(untold) = self.ignored.tell(nth, now) else { return };
        let mut text = format!("a line from {from} is ignored: {why}: `{line}`");
        if untold > 0 {
            text.push_str(&format!("; {untold} more ignored since the last log line"));
        }
        self.comm.log(LogLevel::Warn, text);
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use mutirao_state_machine::{Config, Identity, Input, Output};
    use mutirao_wire::{RequestId, ServerId};

    use super::*;
    use crate::node::Node;

    #[test]
    fn a_storm_is_a_few_lines() {
        let mut ignored = Ignored::default();
        let ms = |ms| Time::ZERO + Duration::from_millis(ms);
        let told: Vec<u32> =
            (1..=12_000).filter(|nth| ignored.tell(*nth, ms(u64::from(*nth) * 2000)).is_some()).collect();
        assert_eq!(told, [1, 10, 100, 1000, 10_000], "of one link");
        let begun = 30_000_000;
        let told: Vec<Option<u64>> =
            (0..2500).map(|at| ignored.tell(1, ms(begun + at))).filter(Option::is_some).collect();
        assert_eq!(told, [Some(2000), Some(999), Some(999)], "of many links");
    }

    #[test]
    fn a_request_for_workers_that_cannot_be_read_is_refused_at_once_with_its_mark() {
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
        node.handle(Input::Ignored { link, turn: None, why: "a number is none", line, refusal }, Time::ZERO);
        let mut said = Vec::new();
        let mut log = Vec::new();
        while let Some(output) = node.poll_output() {
            match output {
                Output::Send { message, .. } => said.push(message),
                Output::Log { text, .. } => log.push(text),
                _ => {}
            }
        }
        assert_eq!(said, [refused(Some(id))]);
        assert!(log.iter().any(|text| text.contains("a number is none") && text.contains("127.0.0.1")), "{log:?}");
        for kind in ["request_help from", "response_rejected to"] {
            assert!(log.iter().any(|text| text.contains(kind) && text.ends_with("request_id r-1")), "{log:?}");
        }
    }
}
