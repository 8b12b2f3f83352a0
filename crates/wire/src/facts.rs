//! Defines *facts*: the values that the text of an event or list entry mentions, such as a lender's name. They are sent
//! as data, so that displays need not parse the text.
//!
//! In memory, an entry holds its facts. On the wire they follow the entries in a separate list, `FACTS`, whose items
//! name the entry that they describe.

use crate::declaration::declare::{
    Codec, FieldValue, MAX_TEXT_BYTES, MessageText, PAGE_END_RESERVE, PlainCodec, Sparse, codec, declare, maybe, sized,
};
use crate::declaration::parts::{FieldError, JsonParts};
use crate::declaration::schema::Schema;
use crate::encode::ObjectWriter;
use crate::{HistoryEntry, LoanView, MAX_LINE_BYTES, NodeEntry, WorkerView};

/// The bytes of an empty `FACTS` list, with its key.
const LIST_BYTES: usize = r#","FACTS":[]"#.len();

declare! {
/// The facts about one event or list entry. `docs/protocol/causes.md` says which entries have which.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Facts {
    /// Identifies the entry that these facts describe, by its `SEQ`, `WORKER_UUID`, `LOAN_ID` or `KEY`. Facts without
    /// it are not sent.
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
    /// The event about a peer comes from gossip, and not from the node's own heartbeats.
    pub is_from_gossip: bool = "BY_GOSSIP" as Sparse,
    /// The event is about a neighbour that connects to this master, and not about a peer.
    pub is_about_neighbour: bool = "NEIGHBOUR" as Sparse,
    /// The event only stands for this many similar ones, which were left out.
    pub omitted: Option<u64> = "OMITTED",
    /// The host of a worker without a name.
    pub host: Option<String> = "HOST",
    /// Why a worker is not lent.
    pub not_lent: Option<String> = "NOT_LENT" as MessageText<MAX_TEXT_BYTES>,
    /// A worker's resources, as tables show them.
    pub resources: Option<String> = "RESOURCES",
    /// The part of the entry's text that gives the reason.
    pub why: Option<String> = "WHY" as MessageText<MAX_TEXT_BYTES>,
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

    /// These facts as JSON, for storing.
    pub fn to_text(&self) -> String {
        self.json_text()
    }

    /// The inverse of [`Facts::to_text`].
    pub fn parse(text: &str) -> Option<Facts> {
        Facts::read_json(text)
    }
}

/// An entry of a list that may have facts.
pub(crate) trait Described {
    /// The entry's facts, if it has any to send.
    fn facts(&self) -> Option<Facts>;

    /// Takes the item of `FACTS` that describes this entry, if there is one.
    fn find_facts(&mut self, sent: &[Facts]);
}

macro_rules! described_by {
    ($($type:ty: $key:ident),+) => {$(
        impl Described for $type {
            fn facts(&self) -> Option<Facts> {
                (!self.facts.of.is_empty()).then(|| (*self.facts).clone())
            }

            fn find_facts(&mut self, sent: &[Facts]) {
                let key = self.$key.to_string();
                *self.facts = sent.iter().find(|facts| facts.of == key).cloned().unwrap_or_default();
            }
        }
    )+};
}

described_by!(HistoryEntry: seq, WorkerView: worker, LoanView: loan_id);

impl Described for NodeEntry {
    fn facts(&self) -> Option<Facts> {
        self.is_drained.then(|| Facts { of: self.key.clone(), is_drained: true, ..Facts::default() })
    }

    fn find_facts(&mut self, sent: &[Facts]) {
        self.is_drained = sent.iter().any(|facts| facts.of == self.key && facts.is_drained);
    }
}

/// Reads `FACTS`. They are only for display, so an invalid list is ignored.
fn sent_facts(parts: &JsonParts<'_>) -> Vec<Facts> {
    maybe(parts, "FACTS").ok().flatten().unwrap_or_default()
}

/// Writes as many of the facts as fit in the line.
fn write_facts(mut facts: Vec<Facts>, object: ObjectWriter<'_>) -> ObjectWriter<'_> {
    let mut length = object.length() + LIST_BYTES + PAGE_END_RESERVE;
    facts.retain(|item| {
        length += item.size();
        length <= MAX_LINE_BYTES
    });
    Sparse::write(&facts, "FACTS", object)
}

/// A field of an entry that travels in the message's `FACTS`, and not in the entry.
pub(crate) struct InFacts;

impl<T: Default> Codec<T> for InFacts {
    const SCHEMA: Schema = Schema::Flat(&[]);

    fn read(_: &JsonParts<'_>, _: &str) -> Result<T, FieldError> {
        Ok(T::default())
    }

    fn write<'o>(_: &T, _: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object
    }
}

/// A page of entries, followed by their `FACTS`. The page is cut after the last entry that fits with its facts.
pub(crate) struct PageWithFacts;

impl<T: FieldValue + Described> Codec<Vec<T>> for PageWithFacts {
    const SCHEMA: Schema = Vec::<T>::SCHEMA;

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Vec<T>, FieldError> {
        let mut entries: Vec<T> = PlainCodec::read(parts, key)?;
        let sent = sent_facts(parts);
        entries.iter_mut().for_each(|entry| entry.find_facts(&sent));
        Ok(entries)
    }

    fn write<'o>(entries: &Vec<T>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        let mut length = object.length() + r#","":[]"#.len() + key.len() + LIST_BYTES + PAGE_END_RESERVE;
        let mut written = Vec::new();
        let mut all_facts = Vec::new();
        for entry in entries {
            let json = entry.json_bytes();
            let facts = entry.facts();
            length += json.len() + ",".len() + facts.as_ref().map_or(0, Facts::size);
            // A page always has its first entry, or paging would never end.
            if length > MAX_LINE_BYTES && !written.is_empty() {
                break;
            }
            written.push(json);
            all_facts.extend(facts);
        }
        let is_truncated = written.len() < entries.len();
        let mut object = write_facts(all_facts, object.each(key, written, |json, out| out.extend(json)));
        object.page = Some(is_truncated);
        object
    }
}

codec! {
    /// The `FACTS` of a message that is not a list.
    FactsList for Vec<Facts> {
        schema(Schema::Optional(&Vec::<Facts>::SCHEMA))
        read(parts, _) { Ok(sent_facts(parts)) }
        write(facts, _, object) { write_facts(facts.clone(), object) }
    }

    /// The `FACTS` of an event: a list of at most one item.
    EventFacts for Box<Facts> {
        schema(Schema::Optional(&Vec::<Facts>::SCHEMA))
        read(parts, _) { Ok(Box::new(sent_facts(parts).pop().unwrap_or_default())) }
        write(facts, _, object) {
            if facts.of.is_empty() { object } else { write_facts(vec![(**facts).clone()], object) }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::declaration::declare::Declared;
    use crate::{Body, Message, ServerId, WorkersAnswer, decode, encode};

    fn worker(nth: usize, reason_bytes: usize, why_bytes: usize) -> WorkerView {
        let id = format!("w{nth}");
        let view = json!({
            "WORKER_UUID": id, "NAME": id, "STATUS": "IDLE", "NATIVE": true, "SLOTS": 1, "RUNNING": 0, "DONE": 0,
            "FAILED": 0, "SERVICES": [], "LAST_SEEN_MS": 0, "REASON": "x".repeat(reason_bytes),
        });
        let facts = Facts { of: id, ..Facts::default() }.because(&"y".repeat(why_bytes));
        WorkerView { facts: Box::new(facts), ..WorkerView::read_json(&view.to_string()).unwrap() }
    }

    fn transmit(workers: &[WorkerView]) -> WorkersAnswer {
        let page = WorkersAnswer { server_id: ServerId::new("me").unwrap(), workers: workers.to_vec(), more: false };
        let mut line = Vec::new();
        encode(&Message::plain(Body::WorkersAnswer(Box::new(page))), &mut line);
        assert!(line.len() <= MAX_LINE_BYTES);
        let Body::WorkersAnswer(page) = decode(line.trim_ascii_end()).unwrap().body else { panic!("no workers") };
        *page
    }

    #[test]
    fn facts_reach_the_entry_that_they_describe() {
        let workers = [worker(1, 5, 1), WorkerView { facts: Box::default(), ..worker(2, 5, 2) }, worker(3, 5, 3)];
        assert_eq!(transmit(&workers).workers, workers);
    }

    #[test]
    fn a_full_page_is_cut_after_an_entry_with_its_facts() {
        let workers = Vec::from_iter((0..100).map(|nth| worker(nth, 10, 2000)));
        let page = transmit(&workers);
        assert!(page.more && !page.workers.is_empty());
        assert_eq!(page.workers, workers[..page.workers.len()]);
    }

    #[test]
    fn facts_that_do_not_fit_beside_the_only_entry_are_left_out() {
        let has_facts = |bytes| transmit(&[worker(1, MAX_LINE_BYTES - 1000, bytes)]).workers[0].facts.why.is_some();
        assert_eq!([10, 1000].map(has_facts), [true, false]);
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
