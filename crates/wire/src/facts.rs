//! Defines *facts*: the values that the text of an event or list entry mentions, such as a lender's name. They are sent
//! as data, so that displays need not parse the text.
//!
//! Structs in the library's public API cannot gain fields, so a message carries the facts in a separate list, `FACTS`.
//! Each item names the entry that it describes. If an entry has no item, [`for_display`] parses its text instead.

use crate::cause::ExtraKeys;
use crate::declaration::declare::{MAX_TEXT_BYTES, MessageText, Sparse, declare, maybe, sized};
use crate::declaration::parts::JsonParts;
use crate::message_text::for_display;
use crate::needs::WorkerResources;
use crate::{Body, HistoryEntry, LoanView, NodeEntry, WorkerView};

declare! {
    /// The facts about one event or list entry. `docs/protocol/causes.md` says which entries have which.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Facts {
        /// Identifies the entry that these facts describe, by its `SEQ`, `WORKER_UUID`, `LOAN_ID` or `KEY`.
        pub of: String = "OF",
        /// The name of the node that an event is about.
        pub name: Option<String> = "NAME" as MessageText<256>,
        /// The name of the native master that the reporting worker joined.
        pub master: Option<String> = "MASTER_NAME" as MessageText<256>,
        /// The lender, unless it is the reporting master.
        pub lender: Option<String> = "LENDER" as MessageText<256>,
        /// The borrower, unless it is the reporting master.
        pub borrower: Option<String> = "BORROWER" as MessageText<256>,
        /// The number of workers requested or promised.
        pub workers: Option<u32> = "COUNT",
        /// The leader's term.
        pub term: Option<u64> = "TERM",
        /// The names of the missing voters.
        pub missing: Vec<String> = "MISSING" as Sparse,
        /// A new member recorded the event before it had the ledger, which holds the members' names. It records the
        /// event again once it has them.
        pub is_preliminary: bool = "PRELIMINARY" as Sparse,
        /// The reporting master founded the group.
        pub is_founder: bool = "FOUNDER" as Sparse,
        /// An administrator has drained the master.
        pub is_drained: bool = "DRAINED" as Sparse,
        /// The host of a worker without a name.
        pub host: Option<String> = "HOST",
        /// Why a worker is not lent.
        pub not_lent: Option<String> = "NOT_LENT" as MessageText<MAX_TEXT_BYTES>,
        /// A worker's resources, as tables show them.
        pub resources: Option<String> = "RESOURCES",
        /// The part of the entry's text that gives the reason.
        pub why: Option<String> = "WHY" as MessageText<MAX_TEXT_BYTES>,
    }

    /// The part of an entry in the answer to `WORKERS` for which the published [`WorkerView`] has no field.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ListedResources {
        /// The worker's resources, if it reports any.
        pub resources: Option<WorkerResources> = "HAS",
    }
}

impl ListedResources {
    /// The resources of each worker in one page of the answer to `WORKERS`, in order. Empty if they are invalid.
    pub fn from_line(line: &str) -> Vec<Option<WorkerResources>> {
        let read = || maybe::<Vec<ListedResources>>(&JsonParts::read(line).ok()?, "WORKERS").ok()?;
        read().into_iter().flatten().map(|listed| listed.resources).collect()
    }
}

/// An event's sentence with its facts.
#[derive(Clone, Debug)]
pub struct EventDetail {
    /// The sentence.
    pub text: String,
    /// The values that it mentions.
    pub facts: Box<Facts>,
}

impl From<String> for EventDetail {
    fn from(text: String) -> EventDetail {
        Facts::default().with_text(text)
    }
}

sized!(Facts);

impl Facts {
    /// Facts that name the lender.
    pub fn lent_by(lender: &str) -> Facts {
        Facts { lender: Some(lender.to_owned()), ..Facts::default() }
    }

    /// Facts that name the borrower.
    pub fn lent_to(borrower: &str) -> Facts {
        Facts { borrower: Some(borrower.to_owned()), ..Facts::default() }
    }

    /// Adds the explanation.
    pub fn because(self, why: &str) -> Facts {
        Facts { why: Some(why.to_owned()), ..self }
    }

    /// Pairs these facts with their sentence.
    pub fn with_text(self, text: String) -> EventDetail {
        EventDetail { text, facts: Box::new(self) }
    }

    /// Collects the `FACTS` from all pages of an answer, given one line per page. An invalid list is ignored.
    pub fn from_lines(lines: &[impl AsRef<str>]) -> Vec<Facts> {
        let read = |line: &str| maybe::<Vec<Facts>>(&JsonParts::read(line).ok()?, "FACTS").ok()?;
        lines.iter().filter_map(|line| read(line.as_ref())).flatten().collect()
    }

    fn find(sent: &[Facts], key: &str) -> Option<Facts> {
        sent.iter().find(|facts| facts.of == key).cloned()
    }

    /// Looks up a history entry's facts in `sent`, the answer's `FACTS`. Older releases send none, so it falls back to
    /// parsing the entry's text.
    pub fn of_entry(entry: &HistoryEntry, sent: &[Facts]) -> Facts {
        Facts::find(sent, &entry.seq.to_string()).unwrap_or_else(|| for_display::entry_facts(entry))
    }

    /// Like [`Facts::of_entry`], for a worker.
    pub fn of_worker(worker: &WorkerView, sent: &[Facts]) -> Facts {
        Facts::find(sent, worker.worker.as_str()).unwrap_or_else(|| for_display::worker_facts(worker))
    }

    /// Like [`Facts::of_entry`], for a loan of slots.
    pub fn of_loan(loan: &LoanView, sent: &[Facts]) -> Facts {
        Facts::find(sent, loan.loan_id.as_str()).unwrap_or_else(|| for_display::loan_facts(loan))
    }

    /// Like [`Facts::of_entry`], for a master.
    pub fn of_node(node: &NodeEntry, sent: &[Facts]) -> Facts {
        Facts::find(sent, &node.key).unwrap_or_else(|| for_display::node_facts(node))
    }

    /// The facts about the workers on which a job's workload is failing: `sent`, or if that is empty, those parsed from
    /// `why`, the job's explanation.
    pub fn of_failing_workers(why: &str, sent: Vec<Facts>) -> Vec<Facts> {
        if sent.is_empty() { for_display::failing_workers(why).collect() } else { sent }
    }
}

#[doc(hidden)]
impl Body {
    /// Attaches facts, if there are any. Other extra keys must be attached first.
    pub fn with_facts(self, facts: Vec<Facts>) -> Body {
        if facts.is_empty() { self } else { self.with(ExtraKeys::Facts(facts)) }
    }

    /// Attaches the resources of each worker in a page, if there are any.
    pub fn with_worker_resources(self, resources: Vec<Option<WorkerResources>>) -> Body {
        if resources.is_empty() { self } else { self.with(ExtraKeys::Resources(resources)) }
    }

    /// The attached resources of each worker in a page.
    pub fn worker_resources(&self) -> &[Option<WorkerResources>] {
        let Body::Explained(explained) = self else { return &[] };
        if let ExtraKeys::Resources(resources) = &explained.1 { resources } else { explained.0.worker_resources() }
    }

    /// The attached facts.
    #[inline]
    pub fn facts(&self) -> &[Facts] {
        let Body::Explained(explained) = self else { return &[] };
        if let ExtraKeys::Facts(facts) = &explained.1 { facts } else { &[] }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cause::{Cause, CauseCodes};
    use crate::declaration::declare::Declared;
    use crate::declaration::declare::FieldValue;
    use crate::{HistoryAnswer, MAX_LINE_BYTES, Message, decode, encode};

    fn entry(state: &str, detail: &str) -> HistoryEntry {
        let entry = json!({
            "KIND": "event", "STATE": state, "AGE_MS": 0, "SEQ": 7, "MASTER": "a", "MASTER_NAME": "a", "DETAIL": detail,
        });
        HistoryEntry::read_json(&entry.to_string()).unwrap()
    }

    fn transmit(entry: &HistoryEntry, facts: Vec<Facts>) -> Vec<Facts> {
        let page = Body::HistoryAnswer(Box::new(HistoryAnswer { entries: vec![entry.clone()], ..Default::default() }));
        let mut line = Vec::new();
        encode(&Message::plain(page.clone().with_facts(facts)), &mut line);
        assert!(line.len() <= MAX_LINE_BYTES);
        let line = str::from_utf8(&line).unwrap().trim_end();
        assert_eq!(decode(line.as_bytes()).unwrap().body, page);
        Facts::from_lines(&[line])
    }

    #[test]
    fn data_wins_over_the_sentence() {
        let facts = Facts { of: "7".into(), ..Facts::lent_to("beta") };
        for detail in ["reworded", "w goes to gamma on loan 1"] {
            let entry = entry("WORKER_LENT", detail);
            assert_eq!(Facts::of_entry(&entry, &transmit(&entry, vec![facts.clone()])), facts);
        }
    }

    #[test]
    fn sentences_of_release_0_5_are_parsed() {
        let read = |state, detail| Facts::of_entry(&entry(state, detail), &[]);
        assert_eq!(read("WORKER_LENT", "w goes to beta on loan 1"), Facts::lent_to("beta"));
        let asked = read("LOAN_ASKED", "beta is asked for 2 workers: 8 jobs waiting, capacity=5");
        assert_eq!(asked, Facts { workers: Some(2), ..Facts::lent_by("beta") });
        let leader = read("LEADER", "beta at b:1 leads at term 3; the ledger has not arrived yet");
        assert_eq!((leader.name.as_deref(), leader.term, leader.is_preliminary), (Some("beta"), Some(3), true));
        assert_eq!(read("QUORUM_LOST", "1 of 2 voters are missing (beta at b:1), and 2 are needed").missing, ["beta"]);
    }

    #[test]
    fn facts_that_do_not_fit_are_left_out() {
        let entry = entry("HOT", &"x".repeat(MAX_LINE_BYTES - 1000));
        let sent = |bytes| transmit(&entry, vec![Facts::default().because(&"y".repeat(bytes)); 3]).len();
        assert_eq!([sent(10), sent(500), sent(1000)], [3, 1, 0]);
    }

    #[test]
    fn unmet_needs_are_worded_from_the_data() {
        let codes = CauseCodes { unmet: Some("gpu".into()), ..Cause::NeedsUnmet.into() };
        assert_eq!(codes.reword("anything; more"), "waits: no worker has the required resources: gpu; more");
        assert_eq!(CauseCodes::from(Cause::NeedsUnmet).reword("anything"), "anything");
    }

    #[test]
    fn each_key_is_in_the_manual() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/protocol/causes.md");
        let manual = std::fs::read_to_string(path).unwrap();
        for key in Facts::KEYS {
            assert!(manual.contains(&format!("`{key}`")), "{key}");
        }
    }
}
