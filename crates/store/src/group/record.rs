//! The encoding of group log records: one JSON object per line, each with a single key.

use mutirao_state_machine::{GroupWrite, Membership, StoredGroup};
use mutirao_wire::{
    Command, GroupId, JsonReader, LedgerEntry, LedgerItem, ObjectWriter, RaftId, ServerId, SnapshotHead, VoterSets,
    push_object,
};

/// The format version that this program writes and reads. The framing, and the `FORMAT` field of the `FILE` record,
/// have the same layout in every version.
const FORMAT: u64 = 1;

/// One line of the group log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GroupRecord {
    /// `FILE`: the first line of a file.
    File {
        /// The sequence number of the log file.
        number: u64,
        /// The master that the group state belongs to.
        master: ServerId,
    },
    /// A change to the group state.
    Write(GroupWrite),
}

/// Appends the first line of a file.
pub(super) fn write_file_header(number: u32, master: &ServerId, out: &mut String) {
    write_line("FILE", out, |object| {
        object.number("FORMAT", FORMAT).number("NUMBER", u64::from(number)).text("MASTER", master.as_str())
    });
}

/// Appends the records that encode `write` to `out`.
pub(super) fn write(write: &GroupWrite, out: &mut String) {
    match write {
        GroupWrite::Belong { state_id, membership } => write_membership(state_id, membership.as_ref(), out),
        // All lines of a write are in one batch, which is stored completely or not at all.
        GroupWrite::Begin(stored) => write_state(stored, out),
        GroupWrite::Vote { term, vote: voted_for, commit } => write_vote(*term, *voted_for, *commit, out),
        GroupWrite::Append(list) => write_entries(list, out),
        GroupWrite::Snapshot { head, text } => write_snapshot(head, text, out),
    }
}

/// Whether the encoded form of `write` is certain to parse, because it contains only strings and integers. This holds
/// for nearly all writes, which then need not be parsed as a check before they are stored.
pub(super) fn is_always_readable(write: &GroupWrite) -> bool {
    let GroupWrite::Append(entries) = write else { return false };
    entries.iter().all(|entry| match &entry.what {
        LedgerItem::Empty => true,
        LedgerItem::Change(_) => false,
        LedgerItem::Command(command) => matches!(
            **command,
            Command::Acquire { .. } | Command::Release { .. } | Command::Expire { .. } | Command::Tick { .. }
        ),
    })
}

/// Appends the whole state, as writes that recreate it.
pub(super) fn write_state(group: &StoredGroup, out: &mut String) {
    write_membership(&group.state_id, group.membership.as_ref(), out);
    if let Some((head, text)) = &group.snapshot {
        write_snapshot(head, text, out);
    }
    write_entries(&group.entries, out);
    write_vote(group.term, group.vote, group.commit, out);
}

fn write_membership(state_id: &GroupId, membership: Option<&Membership>, out: &mut String) {
    write_line("BELONG", out, |object| {
        let object = object.text("STATE_ID", state_id.as_str());
        match membership {
            None => object,
            Some(Membership { group_id, raft_id, key }) => {
                object.text("GROUP_ID", group_id.as_str()).number("RAFT_ID", raft_id.0).text("KEY", key)
            }
        }
    });
}

fn write_vote(term: u64, voted_for: Option<RaftId>, commit: u64, out: &mut String) {
    write_line("VOTE", out, |object| {
        let object = object.number("TERM", term).number("COMMIT", commit);
        match voted_for {
            None => object,
            Some(RaftId(id)) => object.number("VOTED_FOR", id),
        }
    });
}

/// Appends one line per entry, which is easy to read in a pager.
fn write_entries(entries: &[LedgerEntry], out: &mut String) {
    for entry in entries {
        write_line("ENTRY", out, |object| entry.fields(object));
    }
}

fn write_snapshot(head: &SnapshotHead, text: &str, out: &mut String) {
    write_line("SNAPSHOT", out, |object| {
        let object = object.number("INDEX", head.index).number("TERM", head.term);
        object.object("MEMBERS", |members| head.members.fields(members).close()).text("LEDGER", text)
    });
}

fn write_line(word: &str, out: &mut String, fields: impl FnOnce(ObjectWriter<'_>) -> ObjectWriter<'_>) {
    push_object(out, |outer| outer.object(word, |object| fields(object).close()).close());
    out.push('\n');
}

/// Parses a line without its newline. Errors name the field and what was expected, but never the actual value, which
/// may be the group's key.
pub(super) fn read(text: &str) -> Result<GroupRecord, String> {
    let outer = JsonReader::read(text)?;
    let mut keys = outer.keys();
    let (Some(word), None) = (keys.next(), keys.next()) else {
        return Err("a line is invalid: expected an object with one key".to_owned());
    };
    if word == "ENTRY" {
        let entry = LedgerEntry::from_json(outer.required(word)?).map_err(|error| format!("`ENTRY`: {error}"))?;
        return Ok(GroupRecord::Write(GroupWrite::Append(vec![entry])));
    }
    let record = outer.object(word, |object| {
        let id = |key| object.parsed(key, "8 to 64 characters of 0-9a-f-", GroupId::new);
        Ok(match word {
            "FILE" => {
                let format = object.number("FORMAT")?;
                if format != FORMAT {
                    return Err(format!("`FORMAT` is {format}; this version reads format {FORMAT}").into());
                }
                let master = object.parsed("MASTER", "the id of a server", ServerId::new)?;
                GroupRecord::File { number: object.number("NUMBER")?, master }
            }
            "BELONG" => {
                let state_id = id("STATE_ID")?;
                let membership = match object.value("GROUP_ID") {
                    None => None,
                    Some(_) => Some(Membership {
                        group_id: id("GROUP_ID")?,
                        raft_id: RaftId(object.number("RAFT_ID")?),
                        key: object.text("KEY")?,
                    }),
                };
                GroupRecord::Write(GroupWrite::Belong { state_id, membership })
            }
            "VOTE" => {
                let vote = object.value("VOTED_FOR").map(|_| object.number("VOTED_FOR").map(RaftId)).transpose()?;
                GroupRecord::Write(GroupWrite::Vote {
                    term: object.number("TERM")?,
                    vote,
                    commit: object.number("COMMIT")?,
                })
            }
            "SNAPSHOT" => {
                let members = VoterSets::from_json(object.required("MEMBERS")?)?;
                let head = SnapshotHead { index: object.number("INDEX")?, term: object.number("TERM")?, members };
                GroupRecord::Write(GroupWrite::Snapshot { head, text: object.text("LEDGER")? })
            }
            _ => {
                return Err("a line has an unknown type: expected FILE, BELONG, VOTE, ENTRY or SNAPSHOT".into());
            }
        })
    });
    Ok(record?)
}

/// Reads the lines of a frame.
pub(super) fn read_all(body: &[u8]) -> impl Iterator<Item = Result<GroupRecord, String>> {
    body.split_inclusive(|byte| *byte == b'\n').map(|line| {
        let line = line.strip_suffix(b"\n").ok_or("a line is incomplete")?;
        read(std::str::from_utf8(line).map_err(|_| "a line is not valid UTF-8")?)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn always_readable_writes_round_trip_with_any_values(
            name in any::<String>(),
            holder in any::<String>(),
            (index, term, fence, tick) in (1_u64.., any::<u64>(), any::<u64>(), any::<u64>()),
            ttl in any::<u64>().prop_map(Duration::from_millis),
            back in any::<bool>(),
        ) {
            let commands = [
                Command::Acquire { name: name.clone(), holder, ttl, ahead: fence },
                Command::Release { name: name.clone(), fence },
                Command::Expire { name: name.clone(), fence },
                Command::Tick { name, fence, tick, back },
            ];
            let items = commands.map(|command| LedgerItem::Command(Box::new(command)));
            for what in items.into_iter().chain([LedgerItem::Empty]) {
                let append = GroupWrite::Append(vec![LedgerEntry { index, term, what }]);
                prop_assert!(is_always_readable(&append));
                let mut out = String::new();
                write(&append, &mut out);
                let read: Result<Vec<GroupRecord>, String> = read_all(out.as_bytes()).collect();
                prop_assert_eq!(read, Ok(vec![GroupRecord::Write(append)]));
            }
        }
    }
}
