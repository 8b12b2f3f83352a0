//! Messages of a leader that wait for the end of the event loop's turn, so that several proposals go to each follower
//! in one message.
//!
//! This only looks like a slower network, which Raft tolerates. Messages to one member keep their order.

use mutirao_wire::{Agree, AgreeKind, RaftId};

use super::PeerMessage;

/// See the documentation of the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Outbox {
    /// Each with its receiver and the estimated size of its entries.
    messages: Vec<(RaftId, PeerMessage, u64)>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Adds a message. If its entries directly follow those of the last message to the same member, they are merged, up
    /// to `most` bytes.
    pub(super) fn put(&mut self, to: RaftId, mut message: PeerMessage, most: u64) {
        let bytes = bytes_of(&message);
        if let Some((_, before, so_far)) = self.messages.iter_mut().rfind(|(other, ..)| *other == to)
            && *so_far + bytes <= most
            && merge(before, &mut message)
        {
            *so_far += bytes;
        } else {
            self.messages.push((to, message, bytes));
        }
    }

    /// Takes all messages, in order.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (RaftId, PeerMessage)> {
        self.messages.drain(..).map(|(to, message, _)| (to, message))
    }
}

fn bytes_of(peer_message: &PeerMessage) -> u64 {
    match peer_message {
        PeerMessage::Agree(Agree { kind: AgreeKind::Append { entries, .. }, .. }) => {
            entries.iter().map(|entry| super::convert::weight(&entry.what) as u64).sum()
        }
        _ => 0,
    }
}

/// Moves the entries of `next` into `message` if they directly follow its own, from the same leader in the same term.
fn merge(message: &mut PeerMessage, next: &mut PeerMessage) -> bool {
    let (PeerMessage::Agree(Agree { envelope, kind }), PeerMessage::Agree(next)) = (message, next) else {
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

    fn append(to: u64, term: u64, (index, prev_term): (u64, u64), count: u64, commit: u64) -> PeerMessage {
        let group_id = GroupId::new("00000000-0000").unwrap();
        let set = || Command::Set { name: "x".to_owned(), value: Json::new("1").unwrap() };
        let entry = |nth| LedgerEntry { index: index + nth, term, what: LedgerItem::Command(Box::new(set())) };
        PeerMessage::Agree(Agree {
            envelope: Envelope { group_id, from: RaftId(1), to: RaftId(to), term },
            kind: AgreeKind::Append {
                prev_log_index: index,
                prev_log_term: prev_term,
                entries: (1..=count).map(entry).collect(),
                leader_commit: commit,
            },
        })
    }

    fn posted(peer_messages: &[(u64, PeerMessage)], most: u64) -> Vec<(RaftId, PeerMessage)> {
        let mut outbox = Outbox::default();
        for (to, peer_message) in peer_messages.iter() {
            outbox.put(RaftId(*to), peer_message.clone(), most);
        }
        let taken = outbox.take().collect();
        assert!(outbox.is_empty());
        taken
    }

    #[test]
    fn entries_that_follow_on_one_another_go_together_to_each_member() {
        let peer_messages = [
            (2, append(2, 3, (7, 3), 1, 5)),
            (3, append(3, 3, (7, 3), 1, 5)),
            (2, append(2, 3, (8, 3), 2, 6)),
            (3, append(3, 3, (8, 3), 2, 6)),
            (2, append(2, 3, (10, 3), 0, 9)),
        ];
        let expected = [(RaftId(2), append(2, 3, (7, 3), 3, 9)), (RaftId(3), append(3, 3, (7, 3), 3, 6))];
        assert_eq!(posted(&peer_messages, 1 << 20), expected);
    }

    #[test]
    fn what_does_not_follow_or_is_too_long_goes_by_itself_and_in_order() {
        let alone = [
            append(2, 3, (7, 3), 2, 5),
            // A gap, a repetition, an older position, and another term.
            append(2, 3, (10, 3), 1, 5),
            append(2, 3, (10, 3), 1, 5),
            append(2, 3, (7, 3), 1, 5),
            append(2, 4, (8, 3), 1, 5),
            append(2, 4, (9, 3), 1, 5),
        ];
        let peer_messages: Vec<(u64, PeerMessage)> =
            alone.iter().map(|peer_message| (2, peer_message.clone())).collect();
        let expected: Vec<(RaftId, PeerMessage)> =
            alone.iter().map(|peer_message| (RaftId(2), peer_message.clone())).collect();
        assert_eq!(posted(&peer_messages, 1 << 20), expected);
        let following = [(2, append(2, 3, (7, 3), 1, 5)), (2, append(2, 3, (8, 3), 1, 5))];
        assert_eq!(posted(&following, 100).len(), 2, "two entries have more than 100 bytes");
        assert_eq!(posted(&following, 1000).len(), 1);
    }
}
