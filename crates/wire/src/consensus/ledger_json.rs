//! JSON serialisation of ledger entries. The same text is used in `ENTRIES` of AGREE, on disk and in the Raft engine's
//! log.
//!
//! ```text
//!   {"INDEX":7,"TERM":2,"DO":{"SET":{"NAME":"capacity","VALUE":200}}}
//!   {"INDEX":8,"TERM":2,"CHANGE":{"ADD_VOTERS":[3],"ADD_LEARNERS":[],"REMOVE":[2]}}
//!   {"INDEX":9,"TERM":3}
//! ```
//!
//! Entries round-trip exactly, except that durations are rounded to whole milliseconds ([`Command::rounded`]) and the
//! lists in [`VoterSets`] are sorted. Unknown fields are ignored. An unknown command is an error, because a member that
//! skipped it would diverge from the others.

use std::time::Duration;

use crate::declaration::codecs::RaftIdList;
use crate::declaration::declare::{Declared, TaggedEnum};
use crate::declaration::json_object::{JsonReader, push_object};
use crate::declaration::parts::WireInteger;
use crate::encode::ObjectWriter;
use crate::{
    Adoption, Command, GroupId, InvalidInput, LedgerEntry, LedgerItem, LentWorker, NewMember, RaftId, VoterChange,
    VoterSets,
};

/// Implements `to_json` and `from_json` for declared structs.
macro_rules! stored {
    ($($type:ty, $what:literal;)+) => {$(
        impl $type {
            #[doc = concat!("Appends the ", $what, " as one JSON object on one line.")]
            pub fn to_json(&self, out: &mut String) {
                push_object(out, |object| self.fields(object).close());
            }

            /// Appends the fields to an open JSON object.
            #[doc(hidden)]
            pub fn fields<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
                self.write(object)
            }

            #[doc = concat!("Reads the ", $what, " from a JSON object. Absent lists are empty. The error names the field and what was expected.")]
            pub fn from_json(text: &str) -> Result<$type, String> {
                Ok(JsonReader::read(text)?.all()?)
            }
        }
    )+};
}

stored! {
    VoterChange, "change";
    Adoption, "adoption";
    LentWorker, "loan";
    NewMember, "member";
}

impl NewMember {
    /// Reads a member from the fields of an object.
    pub fn from_object(object: &JsonReader<'_>) -> Result<NewMember, InvalidInput> {
        object.all()
    }
}

/// Reads a list of member numbers. Empty if the list is absent.
pub fn raft_ids(object: &JsonReader<'_>, key: &str) -> Result<Vec<RaftId>, InvalidInput> {
    object.field::<_, RaftIdList>(key)
}

/// Reads a group id, or another id of the same form.
pub fn group_id(object: &JsonReader<'_>, key: &str) -> Result<GroupId, InvalidInput> {
    object.parsed(key, "8 to 64 characters of 0-9a-f-", GroupId::new)
}

impl LedgerEntry {
    /// Appends the entry as one JSON object on one line.
    pub fn to_json(&self, out: &mut String) {
        push_object(out, |object| self.fields(object).close());
    }

    /// Appends the fields to an object.
    pub fn fields<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        let object = object.number("INDEX", self.index).number("TERM", self.term);
        match &self.what {
            LedgerItem::Empty => object,
            LedgerItem::Command(command) => object.object("DO", |object| command.write_json(object)),
            LedgerItem::Change(change) => object.object("CHANGE", |object| change.write(object).close()),
        }
    }

    /// Reads an entry from a JSON object. The error names the field and what was expected.
    pub fn from_json(text: &str) -> Result<LedgerEntry, String> {
        let object = JsonReader::read(text)?;
        let index = object.positive("INDEX")?;
        let term = object.number("TERM")?;
        let what = match (object.value("DO"), object.value("CHANGE")) {
            (None, None) => LedgerItem::Empty,
            (Some(_), None) => LedgerItem::Command(Box::new(object.object("DO", Command::from_object)?)),
            (None, Some(_)) => LedgerItem::Change(object.object("CHANGE", JsonReader::all)?),
            (Some(_), Some(_)) => return Err("`CHANGE`: cannot be combined with `DO`".to_owned()),
        };
        Ok(LedgerEntry { index, term, what })
    }
}

impl Command {
    /// The command's name, which is the only key of its JSON object.
    pub const fn as_str(&self) -> &'static str {
        self.word()
    }

    /// Rounds the command's durations down to whole milliseconds, as serialisation does. This must happen before the
    /// command enters the log, because the leader applies its in-memory copy while followers apply the deserialised
    /// one.
    pub fn rounded(mut self) -> Command {
        if let Command::Acquire { ttl: duration, .. } | Command::Lend(LentWorker { lease: duration, .. }) = &mut self {
            *duration = Duration::from_millis(duration.number());
        }
        self
    }

    /// Appends the command as one JSON object with one key, on one line.
    pub fn to_json(&self, out: &mut String) {
        push_object(out, |object| self.write_json(object));
    }

    fn write_json(&self, object: ObjectWriter<'_>) {
        object.object(self.word(), |object| self.write_fields(object).close()).close();
    }

    /// Reads a command from a JSON object with one key. The error names the field and what was expected.
    pub fn from_json(text: &str) -> Result<Command, String> {
        Ok(Command::from_object(&JsonReader::read(text)?)?)
    }

    fn from_object(outer: &JsonReader<'_>) -> Result<Command, InvalidInput> {
        let mut keys = outer.keys();
        let (Some(word), None) = (keys.next(), keys.next()) else {
            return Err("expected an object with one key, the command".into());
        };
        outer.object(word, |object| object.variant(word))
    }
}

impl VoterSets {
    /// Appends the sets as one JSON object on one line.
    pub fn to_json(&self, out: &mut String) {
        push_object(out, |object| self.fields(object).close());
    }

    /// Appends the fields to an object.
    pub fn fields<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        self.write(object)
    }

    /// Reads the sets from a JSON object, which may have other fields. Absent lists are empty. Each set is sorted and
    /// has no duplicates. The error names the field and what was expected.
    pub fn from_json(text: &str) -> Result<VoterSets, String> {
        let mut sets: VoterSets = JsonReader::read(text)?.all()?;
        for ids in [&mut sets.voters, &mut sets.learners, &mut sets.voters_outgoing, &mut sets.learners_next] {
            ids.sort_unstable();
            ids.dedup();
        }
        Ok(sets)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::{Epoch, Json, LoanId, ServerId};

    fn member() -> impl Strategy<Value = NewMember> {
        ("[a-z \"\\\\é]{1,20}", "[0-9a-f-]{8,64}", ".{0,30}", 1..=u16::MAX).prop_map(|(server, state, name, port)| {
            NewMember {
                server_id: ServerId::new(server).unwrap(),
                state_id: GroupId::new(state).unwrap(),
                name,
                address: format!("lab-{port}:{port}").parse().unwrap(),
            }
        })
    }

    fn server() -> impl Strategy<Value = ServerId> {
        "[a-z \"\\\\é]{1,20}".prop_map(|text| ServerId::new(text).unwrap())
    }

    fn loan() -> impl Strategy<Value = LoanId> {
        "[!-~]{1,64}".prop_map(|text| LoanId::new(text).unwrap())
    }

    fn id() -> impl Strategy<Value = RaftId> {
        (1..=u64::MAX).prop_map(RaftId)
    }

    fn ids() -> impl Strategy<Value = Vec<RaftId>> {
        proptest::collection::btree_set(id(), 0..4).prop_map(|ids| ids.into_iter().collect())
    }

    fn group() -> impl Strategy<Value = GroupId> {
        "[0-9a-f-]{8,64}".prop_map(|text| GroupId::new(text).unwrap())
    }

    fn value() -> impl Strategy<Value = Json> {
        prop_oneof![
            Just(Json::null()),
            any::<u64>().prop_map(|number| Json::new(number.to_string()).unwrap()),
            ".{0,20}".prop_map(|text| Json::string(&text)),
            Just(Json::new(r#"{"a" : [1.50, 1e400, 123456789012345678901234567890]}"#).unwrap()),
        ]
    }

    fn duration() -> impl Strategy<Value = Duration> {
        (any::<u64>(), 0..1_000_000_000_u32).prop_map(|(seconds, nanos)| Duration::new(seconds, nanos))
    }

    fn command() -> impl Strategy<Value = Command> {
        let named = || (".{0,30}", any::<u64>());
        prop_oneof![
            (group(), ".{0,30}", member()).prop_map(|(group_id, group, member)| Command::Found {
                group_id,
                group,
                member
            }),
            member().prop_map(Command::Admit),
            (id(), member()).prop_map(|(raft_id, NewMember { name, address, .. })| Command::Move {
                raft_id,
                name,
                address
            }),
            (id(), ".{0,30}").prop_map(|(raft_id, reason)| Command::Remove { raft_id, reason }),
            ids().prop_map(|raft_ids| Command::Settle { raft_ids }),
            (".{0,30}", value()).prop_map(|(name, value)| Command::Set { name, value }),
            (".{0,30}", ".{0,30}", duration(), any::<u64>()).prop_map(|(name, holder, ttl, ahead)| Command::Acquire {
                name,
                holder,
                ttl,
                ahead
            }),
            named().prop_map(|(name, fence)| Command::Release { name, fence }),
            named().prop_map(|(name, fence)| Command::Expire { name, fence }),
            (named(), any::<u64>(), any::<bool>()).prop_map(|((name, fence), tick, back)| Command::Tick {
                name,
                fence,
                tick,
                back
            }),
            proptest::collection::vec((server(), server(), server(), 1..=u64::MAX), 0..4).prop_map(|workers| {
                let adoption = |(worker, from, owner, generation)| Adoption { worker, from, owner, generation };
                Command::Adopt { workers: workers.into_iter().map(adoption).collect() }
            }),
            (loan(), server(), server(), server(), any::<u64>(), any::<u64>(), duration()).prop_map(
                |(loan_id, worker, owner, borrower, generation, counter, lease)| {
                    let epoch = Epoch { generation, counter };
                    Command::Lend(LentWorker { loan_id, worker, owner, borrower, epoch, lease })
                }
            ),
            (loan(), ".{0,30}").prop_map(|(loan_id, reason)| Command::End { loan_id, reason }),
            (group(), id()).prop_map(|(group_id, raft_id)| Command::Recover { group_id, raft_id }),
        ]
    }

    fn entry() -> impl Strategy<Value = LedgerEntry> {
        let change = (ids(), ids(), ids()).prop_map(|(add_voters, add_learners, remove)| VoterChange {
            add_voters,
            add_learners,
            remove,
        });
        let what = prop_oneof![
            1 => Just(LedgerItem::Empty),
            8 => command().prop_map(|command| LedgerItem::Command(Box::new(command.rounded()))),
            2 => change.prop_map(LedgerItem::Change),
        ];
        (1..=u64::MAX, any::<u64>(), what).prop_map(|(index, term, what)| LedgerEntry { index, term, what })
    }

    fn serialise(entry: &LedgerEntry) -> String {
        let mut out = String::new();
        entry.to_json(&mut out);
        out
    }

    proptest! {
        #[test]
        fn entries_round_trip(entry in entry()) {
            let text = serialise(&entry);
            prop_assert!(!text.contains('\n'));
            prop_assert_eq!(LedgerEntry::from_json(&text), Ok(entry));
        }

        #[test]
        fn commands_round_trip_after_rounding(command in command()) {
            let mut text = String::new();
            let mut rounded = String::new();
            command.to_json(&mut text);
            command.clone().rounded().to_json(&mut rounded);
            prop_assert_eq!(&text, &rounded);
            prop_assert_eq!(Command::from_json(&text), Ok(command.rounded()));
        }

        #[test]
        fn voter_sets_round_trip(
            voters in ids(), learners in ids(), voters_outgoing in ids(), learners_next in ids(), auto_leave: bool,
        ) {
            let sets = VoterSets { voters, learners, voters_outgoing, learners_next, auto_leave };
            let mut text = String::new();
            sets.to_json(&mut text);
            prop_assert_eq!(VoterSets::from_json(&text), Ok(sets));
        }

        #[test]
        fn hostile_text_is_refused_and_never_panics(entry in entry(), at: prop::sample::Index, with in "\\PC{0,3}", junk in ".{0,80}") {
            let mut text = serialise(&entry);
            let offsets: Vec<usize> = text.char_indices().map(|(at, _)| at).collect();
            let from = *at.get(&offsets);
            let to = from + text[from..].chars().next().map_or(0, char::len_utf8);
            text.replace_range(from..to, &with);
            let _ = LedgerEntry::from_json(&text);
            let _ = Command::from_json(&text);
            let _ = VoterSets::from_json(&text);
            let _ = VoterChange::from_json(&junk);
            prop_assert!(LedgerEntry::from_json(&text[..from]).is_err(), "cut");
        }
    }

    #[test]
    fn entries_have_the_documented_format() {
        let set = Command::Set { name: "capacity".into(), value: Json::new("200").unwrap() };
        let entry = |what| serialise(&LedgerEntry { index: 7, term: 2, what });
        assert_eq!(
            entry(LedgerItem::Command(Box::new(set))),
            r#"{"INDEX":7,"TERM":2,"DO":{"SET":{"NAME":"capacity","VALUE":200}}}"#
        );
        let change = VoterChange { add_voters: vec![RaftId(3)], remove: vec![RaftId(2)], ..VoterChange::default() };
        assert_eq!(
            entry(LedgerItem::Change(change)),
            r#"{"INDEX":7,"TERM":2,"CHANGE":{"ADD_VOTERS":[3],"ADD_LEARNERS":[],"REMOVE":[2]}}"#
        );
        assert_eq!(entry(LedgerItem::Empty), r#"{"INDEX":7,"TERM":2}"#);
    }

    #[test]
    fn errors_name_the_field() {
        let error = |text: &str| LedgerEntry::from_json(text).unwrap_err();
        assert_eq!(error(r#"{"TERM":1}"#), "`INDEX` is missing");
        assert_eq!(error(r#"{"INDEX":0,"TERM":1}"#), "`INDEX`: expected 1 or more");
        assert_eq!(error(r#"{"INDEX":-1,"TERM":1}"#), "`INDEX`: expected a whole number");
        assert_eq!(
            error(r#"{"INDEX":1,"TERM":1,"DO":{"GIVE":{}}}"#),
            "`DO`: `GIVE`: expected a command that this version knows; if a newer version wrote it, upgrade this master"
        );
        assert_eq!(error(r#"{"INDEX":1,"TERM":1,"DO":{}}"#), "`DO`: expected an object with one key, the command");
        assert_eq!(
            error(r#"{"INDEX":1,"TERM":1,"DO":{"TICK":{"NAME":"x","FENCE":"1"}}}"#),
            "`DO`: `TICK`: `FENCE`: expected a whole number"
        );
        assert_eq!(
            error(r#"{"INDEX":1,"TERM":1,"CHANGE":{"ADD_VOTERS":[0]}}"#),
            "`CHANGE`: `ADD_VOTERS`: expected member ids of 1 or more"
        );
        assert_eq!(error(r#"{"INDEX":1,"TERM":1,"DO":{},"CHANGE":{}}"#), "`CHANGE`: cannot be combined with `DO`");
        let sets = VoterSets::from_json(r#"{"VOTERS":[3,1,3],"DATA":"x"}"#).unwrap();
        assert_eq!(sets.voters, [RaftId(1), RaftId(3)], "ascending, each once, other fields ignored");
    }

    #[test]
    fn deep_nesting_does_not_exhaust_the_stack() {
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        let _ =
            LedgerEntry::from_json(&format!(r#"{{"INDEX":1,"TERM":1,"DO":{{"SET":{{"NAME":"x","VALUE":{deep}}}}}}}"#));
        let _ = LedgerEntry::from_json(&format!(r#"{{"INDEX":1,"TERM":1,"DO":{deep}}}"#));
    }
}
