//! The records of a frame: one JSON object per line, each with one key.

use mutirao_state_machine::{GroupWrite, Membership, StoredGroup};
use mutirao_wire::{
    Command, GroupId, JsonReader, LedgerEntry, LedgerItem, Object, RaftId, ServerId, SnapshotHead, VoterSets,
    push_object,
};

/// The format version that this program writes and reads. Frames and the `FORMAT` in `FILE` are the same in every
/// version.
const FORMAT: u64 = 1;

/// One line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// `FILE`: the first line of a file.
    File {
        /// The number of the file.
        number: u64,
        /// The master that the group state belongs to.
        master: ServerId,
    },
    /// Any other line.
    Write(GroupWrite),
}

/// Appends the first line of a file.
pub(super) fn file(number: u32, master: &ServerId, out: &mut String) {
    line("FILE", out, |object| {
        object.number("FORMAT", FORMAT).number("NUMBER", u64::from(number)).text("MASTER", master.as_str())
    });
}

/// Appends a write.
pub(super) fn write(write: &GroupWrite, out: &mut String) {
    match write {
        GroupWrite::Belong { state_id, membership } => belong(state_id, membership.as_ref(), out),
        // All lines of a write are in one batch, which is stored completely or not at all.
        GroupWrite::Begin(stored) => state(stored, out),
        GroupWrite::Vote { term, vote: for_whom, commit } => vote(*term, *for_whom, *commit, out),
        GroupWrite::Append(list) => entries(list, out),
        GroupWrite::Snapshot { head, text } => snapshot(head, text, out),
    }
}

/// Whether a write can be read back regardless of its values, because it has only texts and whole numbers. This is
/// true of nearly all writes, and saves the check.
pub(super) fn is_plain(write: &GroupWrite) -> bool {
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
pub(super) fn state(group: &StoredGroup, out: &mut String) {
    belong(&group.state_id, group.membership.as_ref(), out);
    if let Some((head, text)) = &group.snapshot {
        snapshot(head, text, out);
    }
    entries(&group.entries, out);
    vote(group.term, group.vote, group.commit, out);
}

fn belong(state_id: &GroupId, membership: Option<&Membership>, out: &mut String) {
    line("BELONG", out, |object| {
        let object = object.text("STATE_ID", state_id.as_str());
        match membership {
            None => object,
            Some(Membership { group_id, raft_id, key }) => {
                object.text("GROUP_ID", group_id.as_str()).number("RAFT_ID", raft_id.0).text("KEY", key)
            }
        }
    });
}

fn vote(term: u64, for_whom: Option<RaftId>, commit: u64, out: &mut String) {
    line("VOTE", out, |object| {
        let object = object.number("TERM", term).number("COMMIT", commit);
        match for_whom {
            None => object,
            Some(RaftId(id)) => object.number("VOTED_FOR", id),
        }
    });
}

/// One line per entry, so that a pager shows them below each other.
fn entries(entries: &[LedgerEntry], out: &mut String) {
    for entry in entries {
        line("ENTRY", out, |object| entry.fields(object));
    }
}

fn snapshot(head: &SnapshotHead, text: &str, out: &mut String) {
    line("SNAPSHOT", out, |object| {
        let object = object.number("INDEX", head.index).number("TERM", head.term);
        object.object("MEMBERS", |members| head.members.fields(members).close()).text("LEDGER", text)
    });
}

fn line(word: &str, out: &mut String, fields: impl FnOnce(Object<'_>) -> Object<'_>) {
    push_object(out, |outer| outer.object(word, |object| fields(object).close()).close());
    out.push('\n');
}

/// Reads a line without its line end. Errors name the field and what was expected, but never the actual value, which
/// may be the group's key.
pub(super) fn read(text: &str) -> Result<Line, String> {
    let outer = JsonReader::read(text)?;
    let mut keys = outer.keys();
    let (Some(word), None) = (keys.next(), keys.next()) else {
        return Err("expected an object with one key".to_owned());
    };
    if word == "ENTRY" {
        let entry = LedgerEntry::from_json(outer.required(word)?).map_err(|error| format!("`ENTRY`: {error}"))?;
        return Ok(Line::Write(GroupWrite::Append(vec![entry])));
    }
    outer.object(word, |object| {
        let id = |key| object.parsed(key, "8 to 64 characters of 0-9a-f-", GroupId::new);
        Ok(match word {
            "FILE" => {
                let format = object.number("FORMAT")?;
                if format != FORMAT {
                    return Err(format!("`FORMAT` is {format}; this version reads format {FORMAT}"));
                }
                let master = object.parsed("MASTER", "the id of a server", ServerId::new)?;
                Line::File { number: object.number("NUMBER")?, master }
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
                Line::Write(GroupWrite::Belong { state_id, membership })
            }
            "VOTE" => {
                let vote = object.value("VOTED_FOR").map(|_| object.number("VOTED_FOR").map(RaftId)).transpose()?;
                Line::Write(GroupWrite::Vote { term: object.number("TERM")?, vote, commit: object.number("COMMIT")? })
            }
            "SNAPSHOT" => {
                let members = VoterSets::from_json(object.required("MEMBERS")?)?;
                let head = SnapshotHead { index: object.number("INDEX")?, term: object.number("TERM")?, members };
                Line::Write(GroupWrite::Snapshot { head, text: object.text("LEDGER")? })
            }
            _ => return Err("expected FILE, BELONG, VOTE, ENTRY or SNAPSHOT".to_owned()),
        })
    })
}

/// Reads the lines of a frame.
pub(super) fn read_all(body: &[u8]) -> impl Iterator<Item = Result<Line, String>> {
    body.split_inclusive(|byte| *byte == b'\n').map(|line| {
        let line = line.strip_suffix(b"\n").ok_or("a line without its end")?;
        read(std::str::from_utf8(line).map_err(|_| "a line that is not UTF-8")?)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_is_plain_is_read_back_whatever_it_holds(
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
                prop_assert!(is_plain(&append));
                let mut out = String::new();
                write(&append, &mut out);
                let read: Result<Vec<Line>, String> = read_all(out.as_bytes()).collect();
                prop_assert_eq!(read, Ok(vec![Line::Write(append)]));
            }
        }
    }
}
