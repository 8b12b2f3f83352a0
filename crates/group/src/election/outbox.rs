//! Buffers a leader's messages until the end of the event loop iteration, so that several proposals reach each follower
//! in one message.
//!
//! To Raft, the buffering is indistinguishable from a slower network. Messages to the same member stay in order.

use mutirao_wire::{Agree, AgreeKind, RaftId};

use super::RaftMessage;

/// Buffers a leader's messages, and merges consecutive appends to the same member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct AppendBatcher {
    /// The buffered messages, each with its receiver and the estimated size of its entries.
    messages: Vec<(RaftId, RaftMessage, u64)>,
}

impl AppendBatcher {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Adds a message. If its entries directly follow those of the last message to the same member, they are merged, up
    /// to `limit` bytes.
    pub(super) fn push(&mut self, to: RaftId, mut message: RaftMessage, limit: u64) {
        let bytes = bytes_of(&message);
        if let Some((_, before, so_far)) = self.messages.iter_mut().rfind(|(other, ..)| *other == to)
            && *so_far + bytes <= limit
            && merge(before, &mut message)
        {
            *so_far += bytes;
        } else {
            self.messages.push((to, message, bytes));
        }
    }

    /// Takes all messages, in order.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (RaftId, RaftMessage)> {
        self.messages.drain(..).map(|(to, message, _)| (to, message))
    }
}

fn bytes_of(peer_message: &RaftMessage) -> u64 {
    match peer_message {
        RaftMessage::Agree(Agree { kind: AgreeKind::Append { entries, .. }, .. }) => {
            entries.iter().map(|entry| super::convert::estimated_size(&entry.what) as u64).sum()
        }
        _ => 0,
    }
}

/// Moves the entries of `next` into `message` if they directly follow its own, from the same leader in the same term.
fn merge(message: &mut RaftMessage, next: &mut RaftMessage) -> bool {
    let (RaftMessage::Agree(Agree { envelope, kind }), RaftMessage::Agree(next)) = (message, next) else {
        return false;
    };
    let AgreeKind::Append { prev_log_index, prev_log_term, entries, leader_commit } = kind else { return false };
    let end = entries.last().map_or((*prev_log_index, *prev_log_term), |last| (last.index, last.term));
    let AgreeKind::Append { prev_log_index, prev_log_term, entries: more, leader_commit: newer } = &mut next.kind
    else {
        return false;
    };
    let follows = *envelope == next.envelope && end == (*prev_log_index, *prev_log_term);
    if follows {
        entries.append(more);
        *leader_commit = (*newer).max(*leader_commit);
    }
    follows
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Command, Envelope, GroupId, Json, LedgerEntry, LedgerItem};

    use super::*;

    fn append(to: u64, term: u64, (index, prev_term): (u64, u64), count: u64, commit: u64) -> RaftMessage {
        let group_id = GroupId::new("00000000-0000").unwrap();
        let set = || Command::Set { name: "x".to_owned(), value: Json::new("1").unwrap() };
        let entry = |nth| LedgerEntry { index: index + nth, term, what: LedgerItem::Command(Box::new(set())) };
        RaftMessage::Agree(Agree {
            envelope: Envelope { group_id, from: RaftId(1), to: RaftId(to), term },
            kind: AgreeKind::Append {
                prev_log_index: index,
                prev_log_term: prev_term,
                entries: (1..=count).map(entry).collect(),
                leader_commit: commit,
            },
        })
    }

    fn batched(peer_messages: &[(u64, RaftMessage)], limit: u64) -> Vec<(RaftId, RaftMessage)> {
        let mut outbox = AppendBatcher::default();
        for (to, peer_message) in peer_messages.iter() {
            outbox.push(RaftId(*to), peer_message.clone(), limit);
        }
        let taken = outbox.take().collect();
        assert!(outbox.is_empty());
        taken
    }

    #[test]
    fn consecutive_entries_are_batched_per_member() {
        let peer_messages = [
            (2, append(2, 3, (7, 3), 1, 5)),
            (3, append(3, 3, (7, 3), 1, 5)),
            (2, append(2, 3, (8, 3), 2, 6)),
            (3, append(3, 3, (8, 3), 2, 6)),
            (2, append(2, 3, (10, 3), 0, 9)),
        ];
        let expected = [(RaftId(2), append(2, 3, (7, 3), 3, 9)), (RaftId(3), append(3, 3, (7, 3), 3, 6))];
        assert_eq!(batched(&peer_messages, 1 << 20), expected);
    }

    #[test]
    fn non_consecutive_or_oversized_appends_are_sent_separately_and_in_order() {
        let alone = [
            append(2, 3, (7, 3), 2, 5),
            // These cannot be merged: the first leaves a gap, the second repeats it, the third goes back in the log,
            // and the fourth has another term.
            append(2, 3, (10, 3), 1, 5),
            append(2, 3, (10, 3), 1, 5),
            append(2, 3, (7, 3), 1, 5),
            append(2, 4, (8, 3), 1, 5),
            append(2, 4, (9, 3), 1, 5),
        ];
        let peer_messages: Vec<(u64, RaftMessage)> =
            alone.iter().map(|peer_message| (2, peer_message.clone())).collect();
        let expected: Vec<(RaftId, RaftMessage)> =
            alone.iter().map(|peer_message| (RaftId(2), peer_message.clone())).collect();
        assert_eq!(batched(&peer_messages, 1 << 20), expected);
        let following = [(2, append(2, 3, (7, 3), 1, 5)), (2, append(2, 3, (8, 3), 1, 5))];
        assert_eq!(batched(&following, 100).len(), 2, "two entries have more than 100 bytes");
        assert_eq!(batched(&following, 1000).len(), 1);
    }
}
