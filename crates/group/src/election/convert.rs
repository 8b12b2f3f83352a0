//! Converts between our messages and those of the `raft` crate.
//!
//! Entry payloads are not copied into `raft` entries. An index and a term identify an entry (by the Log Matching
//! property), and `raft` needs only its size and the content of voter changes. An entry's data is therefore a
//! placeholder of about the right length.

use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Command, Elect, ElectKind, ElectVote, Envelope, LedgerEntry,
    LedgerItem, NewMember, RaftId, SnapshotHead, VoterChange, VoterSets,
};
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType, Snapshot,
};

use super::RaftMessage;

/// Placeholder for the data of entries.
static PLACEHOLDER: [u8; 64 << 10] = [0; 64 << 10];

/// The context that marks a vote request as part of a leadership transfer.
const TRANSFER: &[u8] = b"CampaignTransfer";

/// Converts a ledger entry for the `raft` crate.
pub(super) fn to_raft_entry(entry: &LedgerEntry) -> Entry {
    let mut converted = Entry { index: entry.index, term: entry.term, ..Entry::default() };
    match &entry.what {
        LedgerItem::Empty => {}
        LedgerItem::Command(_) => converted.data = placeholder_for(&entry.what).into(),
        LedgerItem::Change(change) => {
            converted.set_entry_type(EntryType::EntryConfChangeV2);
            converted.data = to_conf_change(change).write_to_bytes().expect("writing to memory cannot fail").into();
        }
    }
    converted
}

/// Placeholder data of about the item's size. It is never empty, because the `raft` crate treats empty entries
/// specially.
pub(super) fn placeholder_for(item: &LedgerItem) -> &'static [u8] {
    &PLACEHOLDER[..estimated_size(item).min(PLACEHOLDER.len())]
}

/// Estimates the size of an entry on the wire. Called for every entry that is read, so nothing is serialized.
pub(super) fn estimated_size(item: &LedgerItem) -> usize {
    /// The bytes for field names and numbers.
    const OVERHEAD: usize = 100;
    let texts = match item {
        LedgerItem::Empty => 0,
        LedgerItem::Change(change) => 8 * (change.add_voters.len() + change.add_learners.len() + change.remove.len()),
        LedgerItem::Command(command) => match &**command {
            Command::Found { group_id, group, member } => group_id.as_str().len() + group.len() + member_size(member),
            Command::Admit(member) => member_size(member),
            Command::Move { name, .. } => name.len() + ADDRESS_BYTES,
            Command::Remove { reason, .. } => reason.len(),
            Command::Settle { raft_ids } => 20 * raft_ids.len(),
            Command::Set { name, value } => name.len() + value.as_str().len(),
            Command::Acquire { name, holder, .. } => name.len() + holder.len(),
            Command::Release { name, .. } | Command::Expire { name, .. } | Command::Tick { name, .. } => name.len(),
            Command::Adopt { workers } => workers
                .iter()
                .map(|it| 80 + it.worker.as_str().len() + it.from.as_str().len() + it.owner.as_str().len())
                .sum(),
            Command::Lend(loan) => {
                let ids = [&loan.worker, &loan.owner, &loan.borrower];
                140 + ids.iter().map(|id| id.as_str().len()).sum::<usize>()
            }
            Command::End { reason, .. } => 64 + reason.len(),
            Command::Recover { group_id, .. } => group_id.as_str().len(),
        },
    };
    OVERHEAD + texts
}

/// The size of a typical address.
const ADDRESS_BYTES: usize = 64;

fn member_size(member: &NewMember) -> usize {
    member.server_id.as_str().len() + member.state_id.as_str().len() + member.name.len() + ADDRESS_BYTES
}

/// The content of an entry that the `raft` crate created itself: an empty entry, or the end of a joint configuration
/// change. `None` for any other entry.
pub(super) fn raft_internal_item(entry: &Entry) -> Option<LedgerItem> {
    match entry.get_entry_type() {
        _ if !entry.data.is_empty() => None,
        EntryType::EntryNormal => Some(LedgerItem::Empty),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => Some(LedgerItem::Change(VoterChange::default())),
    }
}

/// Converts a change of voters. It becomes a joint change if it changes more than one member. An empty one ends a joint
/// change.
pub(super) fn to_conf_change(change: &VoterChange) -> ConfChangeV2 {
    let mut conf_change = ConfChangeV2::default();
    let kinds = [
        (&change.remove, ConfChangeType::RemoveNode),
        (&change.add_voters, ConfChangeType::AddNode),
        (&change.add_learners, ConfChangeType::AddLearnerNode),
    ];
    for (ids, kind) in kinds {
        for id in ids {
            let mut single = ConfChangeSingle { node_id: id.0, ..ConfChangeSingle::default() };
            single.set_change_type(kind);
            conf_change.mut_changes().push(single);
        }
    }
    conf_change
}

/// Converts voter sets for the `raft` crate.
pub(super) fn to_conf_state(sets: &VoterSets) -> ConfState {
    let numbers = |ids: &[RaftId]| ids.iter().map(|id| id.0).collect::<Vec<u64>>();
    ConfState {
        voters: numbers(&sets.voters),
        learners: numbers(&sets.learners),
        voters_outgoing: numbers(&sets.voters_outgoing),
        learners_next: numbers(&sets.learners_next),
        auto_leave: sets.auto_leave,
        ..ConfState::default()
    }
}

/// Converts voter sets from the `raft` crate, in ascending order.
pub(super) fn to_voter_sets(state: &ConfState) -> VoterSets {
    let ascending = |numbers: &[u64]| {
        let mut ids: Vec<RaftId> = numbers.iter().map(|id| RaftId(*id)).collect();
        ids.sort();
        ids
    };
    VoterSets {
        voters: ascending(&state.voters),
        learners: ascending(&state.learners),
        voters_outgoing: ascending(&state.voters_outgoing),
        learners_next: ascending(&state.learners_next),
        auto_leave: state.auto_leave,
    }
}

/// A snapshot for the `raft` crate, without the ledger text.
pub(super) fn to_raft_snapshot(head: &SnapshotHead) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = head.index;
    metadata.term = head.term;
    metadata.set_conf_state(to_conf_state(&head.members));
    snapshot
}

/// Extracts a snapshot's metadata.
pub(super) fn snapshot_head(snapshot: &Snapshot) -> SnapshotHead {
    let metadata = snapshot.get_metadata();
    SnapshotHead { index: metadata.index, term: metadata.term, members: to_voter_sets(metadata.get_conf_state()) }
}

/// Converts a `raft` message to its wire form. `find` looks up a ledger entry by index and term. Returns `None` if the
/// message is not to be sent (snapshots are sent in chunks, and `raft`'s forwarding is unused), or if an entry is no
/// longer available.
pub(super) fn to_peer_message(
    message: &Message,
    envelope: Envelope,
    find: impl Fn(u64, u64) -> Option<LedgerEntry>,
) -> Option<RaftMessage> {
    let context = || (!message.context.is_empty()).then(|| String::from_utf8_lossy(&message.context).into_owned());
    let vote = |pre: bool| ElectKind::Vote {
        pre,
        last_log_index: message.index,
        last_log_term: message.log_term,
        commit_index: message.commit,
        commit_term: message.commit_term,
        transfer: message.context == TRANSFER,
    };
    let kind = match message.get_msg_type() {
        MessageType::MsgRequestPreVote => return Some(RaftMessage::Elect(Elect { envelope, kind: vote(true) })),
        MessageType::MsgRequestVote => return Some(RaftMessage::Elect(Elect { envelope, kind: vote(false) })),
        MessageType::MsgTimeoutNow => return Some(RaftMessage::Elect(Elect { envelope, kind: ElectKind::Now })),
        kind @ (MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse) => {
            return Some(RaftMessage::Vote(ElectVote {
                envelope,
                pre: kind == MessageType::MsgRequestPreVoteResponse,
                granted: !message.reject,
                commit_index: message.commit,
                commit_term: message.commit_term,
            }));
        }
        MessageType::MsgAppendResponse => {
            let hint = message.reject.then_some((message.reject_hint, message.log_term));
            let success = !message.reject;
            let match_index = message.index;
            let commit_index = message.commit;
            let kind = AgreeAnswerKind::Append { success, match_index, hint, commit_index };
            return Some(RaftMessage::Answer(AgreeAnswer { envelope, kind }));
        }
        MessageType::MsgHeartbeatResponse => {
            let kind = AgreeAnswerKind::Heartbeat { context: context(), commit_index: message.commit };
            return Some(RaftMessage::Answer(AgreeAnswer { envelope, kind }));
        }
        MessageType::MsgAppend => AgreeKind::Append {
            prev_log_index: message.index,
            prev_log_term: message.log_term,
            entries: message.entries.iter().map(|entry| find(entry.index, entry.term)).collect::<Option<_>>()?,
            leader_commit: message.commit,
        },
        MessageType::MsgHeartbeat => AgreeKind::Heartbeat { leader_commit: message.commit, context: context() },
        _ => return None,
    };
    Some(RaftMessage::Agree(Agree { envelope, kind }))
}

/// Converts a wire message for the `raft` crate. Returns `None` for snapshot chunks and their answers, which are
/// handled outside it.
pub(super) fn to_raft_message(peer_message: &RaftMessage) -> Option<Message> {
    let envelope = peer_message.envelope();
    let mut message = Message { from: envelope.from.0, to: envelope.to.0, term: envelope.term, ..Message::default() };
    match peer_message {
        RaftMessage::Elect(Elect { kind: ElectKind::Now, .. }) => message.set_msg_type(MessageType::MsgTimeoutNow),
        RaftMessage::Elect(Elect {
            kind: ElectKind::Vote { pre, last_log_index, last_log_term, commit_index, commit_term, transfer },
            ..
        }) => {
            message.set_msg_type(if *pre { MessageType::MsgRequestPreVote } else { MessageType::MsgRequestVote });
            message.index = *last_log_index;
            message.log_term = *last_log_term;
            message.commit = *commit_index;
            message.commit_term = *commit_term;
            if *transfer {
                message.context = TRANSFER.into();
            }
        }
        RaftMessage::Vote(vote) => {
            message.set_msg_type(if vote.pre {
                MessageType::MsgRequestPreVoteResponse
            } else {
                MessageType::MsgRequestVoteResponse
            });
            message.reject = !vote.granted;
            message.commit = vote.commit_index;
            message.commit_term = vote.commit_term;
        }
        RaftMessage::Agree(agree) => match &agree.kind {
            AgreeKind::Append { prev_log_index, prev_log_term, entries, leader_commit } => {
                message.set_msg_type(MessageType::MsgAppend);
                message.index = *prev_log_index;
                message.log_term = *prev_log_term;
                message.commit = *leader_commit;
                message.set_entries(entries.iter().map(to_raft_entry).collect::<Vec<Entry>>().into());
            }
            AgreeKind::Heartbeat { leader_commit, context } => {
                message.set_msg_type(MessageType::MsgHeartbeat);
                message.commit = *leader_commit;
                message.context = context.clone().unwrap_or_default().into_bytes().into();
            }
            AgreeKind::Snapshot { .. } => return None,
        },
        RaftMessage::Answer(answer) => match &answer.kind {
            AgreeAnswerKind::Append { success, match_index, hint, commit_index } => {
                message.set_msg_type(MessageType::MsgAppendResponse);
                message.reject = !success;
                message.index = *match_index;
                message.commit = *commit_index;
                (message.reject_hint, message.log_term) = hint.unwrap_or_default();
            }
            AgreeAnswerKind::Heartbeat { context, commit_index } => {
                message.set_msg_type(MessageType::MsgHeartbeatResponse);
                message.commit = *commit_index;
                message.context = context.clone().unwrap_or_default().into_bytes().into();
            }
            AgreeAnswerKind::Piece { .. } => return None,
        },
    }
    Some(message)
}

/// Wraps a received snapshot in a message for the `raft` crate.
pub(super) fn snapshot_message(from: RaftId, to: RaftId, term: u64, head: &SnapshotHead) -> Message {
    let mut message = Message { from: from.0, to: to.0, term, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.set_snapshot(to_raft_snapshot(head));
    message
}
