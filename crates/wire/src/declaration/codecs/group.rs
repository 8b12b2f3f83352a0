//! Codecs for consensus messages and ledger entries.

use super::{AtMost, OpaqueJson, RaftNumber};
use crate::declaration::declare::{
    Codec, Declared, FieldValue, NAME_FORM, NAME_SCHEMA, NodeName, PlainCodec, codec, maybe,
};
use crate::declaration::parts::{FieldError, JsonParts, ParseMode, string};
use crate::declaration::schema::{Schema, field};
use crate::encode::ObjectWriter;
use crate::{
    AGREE_BYTES, Address, ENTRIES_SHOWN, GroupId, Json, LedgerEntry, MAX_ENTRY_BYTES, MAX_LINE_BYTES, MAX_MEMBERS,
    MAX_QUOTE, MAX_SETTING_BYTES, MAX_SNAPSHOT_BYTES, MAX_TERM, Member, RaftId, ServerId, SettingName, ShownEntry,
    Status, VoterSets, Votes, quote,
};

/// Bytes reserved for the `REASON` text at the end of a line.
pub(crate) const REASON_RESERVE: usize = 1024;

/// Bytes kept free when the list of voters is written. They hold the `REASON` and the first learner (under 1 KiB),
/// because the list of learners that follows is never truncated to less than one item.
pub(crate) const LEARNERS_RESERVE: usize = 1024 + REASON_RESERVE;

codec! {
    /// `KIND` of a vote: `PRE_VOTE` is `true`, `VOTE` is `false`.
    VoteKind for bool {
        read(parts, key) {
            let words = ["VOTE", "PRE_VOTE"];
            parts.text(key, "VOTE or PRE_VOTE", |text| words.iter().position(|word| *word == text).map(|at| at == 1))
        }
        write(pre, key, object) { object.text(key, if *pre { "PRE_VOTE" } else { "VOTE" }) }
    }
}

/// A list of at most [`MAX_MEMBERS`] members. The ledger has the full list.
pub(crate) type MemberList<const ROOM: usize> = AtMost<MAX_MEMBERS, ROOM>;

/// A member, and whether it votes.
impl FieldValue for (Member, Votes) {
    const FORM: &'static str = "a member";
    const SCHEMA: Schema =
        Schema::Object(&[field("", Schema::Flat(Member::FIELDS), ""), field("VOTES", Votes::SCHEMA, "")]);

    fn read_json(json: &str) -> Option<(Member, Votes)> {
        let parts = JsonParts::read(json).ok()?;
        Some((Member::read(&parts).ok()?, Votes::read_json(parts.value("VOTES").ok()??)?))
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        self.0.write(ObjectWriter::begin(out)).text("VOTES", self.1.as_str()).close();
    }
}

codec! {
    /// The leader, flattened into the message as fields whose keys begin with `LEADER`.
    LeaderFields for Option<Member> {
        schema(Schema::Optional(&Schema::Flat(&[
            field("LEADER", ServerId::SCHEMA, "The id of the leader. Absent if the sender knows of none."),
            field("LEADER_RAFT_ID", RaftId::SCHEMA, ""),
            field("LEADER_NAME", NAME_SCHEMA, ""),
            field("LEADER_ADDRESS", Address::SCHEMA, ""),
            field("LEADER_STATUS", Status::SCHEMA, ""),
        ])))
        read(parts, key) {
            let Some(server_id) = maybe(parts, key)? else { return Ok(None) };
            Ok(Some(Member {
                raft_id: PlainCodec::read(parts, "LEADER_RAFT_ID")?,
                server_id,
                name: NodeName::read(parts, "LEADER_NAME")?,
                address: PlainCodec::read(parts, "LEADER_ADDRESS")?,
                status: PlainCodec::read(parts, "LEADER_STATUS")?,
            }))
        }
        write(leader, key, object) {
            let Some(leader) = leader else { return object };
            object
                .text(key, leader.server_id.as_str())
                .number("LEADER_RAFT_ID", leader.raft_id.0)
                .text("LEADER_NAME", &leader.name)
                .address("LEADER_ADDRESS", &leader.address)
                .text("LEADER_STATUS", leader.status.as_str())
        }
    }
}

/// Human-readable descriptions of ledger entries. If they do not all fit in the line, each is truncated to
/// [`MAX_DESCRIPTION_BYTES`].
pub(crate) struct ShownEntries;

/// The size to which each entry's `WORDS` is truncated if the line is too long, in bytes of JSON.
const MAX_DESCRIPTION_BYTES: usize = 2048;
const _: () = assert!(ENTRIES_SHOWN * (MAX_DESCRIPTION_BYTES + 64) < MAX_LINE_BYTES - 1024);

impl Codec<Vec<ShownEntry>> for ShownEntries {
    const SCHEMA: Schema = Vec::<ShownEntry>::SCHEMA;

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Vec<ShownEntry>, FieldError> {
        <AtMost<ENTRIES_SHOWN> as Codec<_>>::read(parts, key)
    }

    fn write<'o>(entries: &Vec<ShownEntry>, key: &str, mut object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        let before = object.out().len();
        object = object.each(key, entries, ShownEntry::write_json);
        if object.length() < MAX_LINE_BYTES {
            return object;
        }
        object.out().truncate(before);
        let write = |entry: &ShownEntry, out: &mut Vec<u8>| {
            let line = ObjectWriter::begin(out).number("INDEX", entry.index).number("TERM", entry.term);
            line.truncated_text("WORDS", &entry.words, MAX_DESCRIPTION_BYTES).close();
        };
        object.each(key, entries, write)
    }
}

codec! {
    /// `STATE_ID`, a uuid.
    StateId for GroupId {
        schema(GroupId::SCHEMA)
        read(parts, key) { parts.text(key, "a uuid, 8 to 64 characters of 0-9, a-f and `-`", GroupId::new) }
    }

    /// Exactly `DIGITS` hexadecimal digits. Only lower case is valid, so that each value has one spelling.
    Hex<DIGITS: usize> for String {
        read(parts, key) {
            let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            parts.text(key, &format!("{DIGITS} of the digits 0-9 and a-f"), |text| {
                (text.len() == DIGITS && text.bytes().all(is_digit)).then(|| text.into_owned())
            })
        }
    }

    /// A string of at most `MOST` bytes.
    BoundedString<MOST: usize> for Option<String> {
        read(parts, key) {
            let form = format!("a string of at most {MOST} bytes");
            parts.maybe_text(key, &form, |text| (text.len() <= MOST).then(|| text.into_owned()))
        }
    }

    /// `DATA`: one chunk of a snapshot.
    SnapshotChunk for String {
        read(parts, key) {
            let data = BoundedString::<AGREE_BYTES>::read(parts, key)?;
            data.ok_or_else(|| parts.missing(key, &format!("a string of at most {AGREE_BYTES} bytes")))
        }
    }

    /// `OFFSET` of a chunk in the snapshot. The chunk must end within [`MAX_SNAPSHOT_BYTES`].
    SnapshotOffset for u64 {
        read(parts, key) {
            let data: String = SnapshotChunk::read(parts, "DATA")?;
            parts.number(key, 0..=(MAX_SNAPSHOT_BYTES - data.len()) as u64)
        }
    }

    /// `HINT_INDEX` and `HINT_TERM` in a rejected `APPEND`.
    RejectHint for Option<(u64, u64)> {
        read(parts, key) {
            let Some(index) = RaftNumber::read(parts, key)? else { return Ok(None) };
            Ok(Some((index, RaftNumber::read(parts, "HINT_TERM")?)))
        }
        write(hint, key, object) {
            match hint {
                Some((index, term)) => object.number(key, *index).number("HINT_TERM", *term),
                None => object,
            }
        }
    }
}

/// The entries of an `APPEND`. Reading verifies that their indexes are consecutive, and that their terms never decrease
/// or exceed the leader's, so callers can rely on this.
///
/// Entries that do not fit in the line are omitted. The answer reports which ones arrived, so the leader sends the rest
/// next.
pub(crate) struct AppendEntries;

/// The maximum number of entries in one line, reached when all have the shortest possible form.
const MAX_ENTRIES: usize = MAX_LINE_BYTES / r#"{"INDEX":1,"TERM":1},"#.len();

impl Codec<Vec<LedgerEntry>> for AppendEntries {
    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Vec<LedgerEntry>, FieldError> {
        let texts = parts.maybe_list(key, MAX_ENTRIES)?.ok_or_else(|| parts.missing(key, "a list"))?;
        let bad = |why: String| FieldError::bad(key, why);
        let max: u64 = RaftNumber::read(parts, "TERM")?;
        let mut last: u64 = RaftNumber::read(parts, "PREV_LOG_INDEX")?;
        let mut min: u64 = RaftNumber::read(parts, "PREV_LOG_TERM")?;
        let mut entries = Vec::with_capacity(texts.len());
        for text in texts {
            if text.len() > MAX_ENTRY_BYTES {
                return Err(bad(format!(
                    "a cluster state entry has {} bytes; expected at most {MAX_ENTRY_BYTES}",
                    text.len()
                )));
            }
            let entry = LedgerEntry::from_json(text).map_err(|why| bad(quote(&why, MAX_QUOTE)))?;
            let LedgerEntry { index, term, .. } = entry;
            if index != last + 1 {
                return Err(bad(format!(
                    "a cluster state entry has `INDEX` {index}; expected {}, without gaps",
                    last + 1
                )));
            }
            if !(min..=max).contains(&term) {
                let expected = format!("expected {min} (the previous term) to {max} (the leader's term)");
                return Err(bad(format!("the cluster state entry of `INDEX` {index} has `TERM` {term}; {expected}")));
            }
            last = index;
            min = term;
            entries.push(entry);
        }
        Ok(entries)
    }

    fn write<'o>(entries: &Vec<LedgerEntry>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        const END: usize = "]}".len();
        let write = |entry: &LedgerEntry, out: &mut Vec<u8>| entry.fields(ObjectWriter::begin(out)).close();
        object.list(key, MAX_LINE_BYTES - END, entries, write).0
    }
}

codec! {
    /// A list of member numbers. Empty if absent. In messages it must be in ascending order.
    RaftIdList for Vec<RaftId> {
        read(parts, key) {
            let is_stored = parts.has_mode(ParseMode::Stored);
            let (max, order) = if is_stored { (usize::MAX, "") } else { (MAX_MEMBERS, ", ascending") };
            let mut ids: Vec<RaftId> = Vec::new();
            for json in parts.maybe_list(key, max)?.unwrap_or_default() {
                let last = ids.last().filter(|_| !is_stored).map_or(0, |id| id.0);
                match json.parse() {
                    Ok(number) if number > last && (is_stored || number <= MAX_TERM) => ids.push(RaftId(number)),
                    _ => return Err(FieldError::bad(key, format_args!("expected member ids of 1 or more{order}"))),
                }
            }
            Ok(ids)
        }
    }

    /// A snapshot's voter and learner sets, checked for consistency. The lists that are only used during a voter change
    /// are omitted if empty.
    CheckedVoterSets for VoterSets {
        read(parts, _) {
            let sets = VoterSets::read(parts)?;
            let VoterSets { voters, learners, voters_outgoing, learners_next, auto_leave } = &sets;
            let overlap = |some: &[RaftId], others: &[RaftId]| some.iter().any(|id| others.contains(id));
            if voters.is_empty() {
                return Err(FieldError::bad("VOTERS", "the list is empty; expected at least one voting master"));
            }
            if overlap(learners, voters) || overlap(learners, voters_outgoing) {
                return Err(FieldError::bad("LEARNERS", "the list includes a voting master; expected none"));
            }
            if overlap(learners_next, voters) || learners_next.iter().any(|id| !voters_outgoing.contains(id)) {
                let why = "expected only members of `VOTERS_OUTGOING` that are not in `VOTERS`";
                return Err(FieldError::bad("LEARNERS_NEXT", why));
            }
            if *auto_leave && voters_outgoing.is_empty() {
                return Err(FieldError::bad("AUTO_LEAVE", "may be true only if `VOTERS_OUTGOING` is not empty"));
            }
            Ok(sets)
        }
        write(sets, _, object) {
            let mut object = RaftIdList::write(&sets.learners, "LEARNERS", RaftIdList::write(&sets.voters, "VOTERS", object));
            for (key, ids) in [("VOTERS_OUTGOING", &sets.voters_outgoing), ("LEARNERS_NEXT", &sets.learners_next)] {
                if !ids.is_empty() {
                    object = RaftIdList::write(ids, key, object);
                }
            }
            object.flag_if_set("AUTO_LEAVE", sets.auto_leave)
        }
    }

    /// The new `VALUE` of the setting in `NAME`. JSON null unsets the setting. A string with a unit, such as `"1.5s"`,
    /// is converted to a number when it is read, so that the ledger holds only numbers.
    NewValue for Option<Json> {
        schema(Schema::Variants(&[
            field("Show", Schema::Flat(&[field("NAME", Schema::Optional(&SettingName::SCHEMA), "Only this one.")]), ""),
            field("Change", Schema::Flat(&[
                field("NAME", SettingName::SCHEMA, "The setting."),
                field("VALUE", Schema::Any, "The new value. `null` unsets the setting."),
            ]), ""),
        ]))
        read(parts, key) {
            let Some(value) = <OpaqueJson<MAX_SETTING_BYTES> as Codec<Option<Json>>>::read(parts, key)? else {
                return Ok(None);
            };
            let name: Option<String> = NodeName::read(parts, "NAME")?;
            let name = name.ok_or_else(|| parts.missing("NAME", NAME_FORM))?;
            let number = SettingName::parse(&name).and_then(|name| name.with_unit(&string(value.as_str())?));
            Ok(Some(number.unwrap_or(value)))
        }
    }
}
