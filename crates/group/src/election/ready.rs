//! Processes the `Ready` output of the `raft` crate: writes to the log, applies committed entries, and sends messages.

use std::collections::VecDeque;

use mutirao_state_machine::GroupWrite;
use mutirao_wire::{Elect, ElectKind, LedgerEntry, LedgerItem, RaftId, SnapshotHead};
use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::convert::{raft_internal_item, snapshot_head, to_conf_change, to_peer_message, to_voter_sets};
use super::engine::{PendingReady, RaftEngine, RaftOutgoing};
use super::log::RaftLog;
use super::snapshots::{SnapshotSendStep, SnapshotSender};
use super::{RaftAction, RaftMessage};

impl RaftEngine {
    pub(super) fn take_ready_all(&mut self) {
        loop {
            if self.waiting.front().is_some_and(|waiting| waiting.seq <= self.written) {
                let Some(waiting) = self.waiting.pop_front() else { break };
                self.raw.on_persist_ready(waiting.number);
                self.advance_applied();
                self.draw_timeout(false);
                self.send_all(waiting.peer_messages);
            } else if self.raw.has_ready() {
                self.take_ready();
                self.draw_timeout(false);
            } else {
                break;
            }
        }
    }

    fn take_ready(&mut self) {
        let mut ready = self.raw.ready();
        let before = self.last_seq;
        if !ready.snapshot().is_empty() {
            self.install(snapshot_head(ready.snapshot()));
        }
        let entries: Vec<LedgerEntry> = ready.take_entries().iter().map(|entry| self.ledger_entry_for(entry)).collect();
        if !entries.is_empty() {
            self.raw.mut_store().append(entries.clone());
            self.write(GroupWrite::Append(entries));
        }
        // Write the hard state after the entries, so that the commit index on disk never refers to a missing entry.
        if let Some(hard) = ready.hs().cloned() {
            let voted = (hard.term, hard.vote) != (self.saved_hard_state.0, self.saved_hard_state.1);
            let changed = self.commits_voter_change(hard.commit);
            if voted || changed || self.last_seq != before {
                self.write_hard_state(hard);
                if changed {
                    // Hold back messages until this commit is durable here, so that a removed voter cannot learn of its
                    // removal earlier.
                    self.vote_seq = self.last_seq;
                }
            } else if hard.commit != self.saved_hard_state.2 {
                self.commit_unsaved_since = self.commit_unsaved_since.or(Some(self.now));
            }
        }
        // A leader may send entries while it writes them, but only if its own vote is durable. Otherwise a single voter
        // that forgot its vote could lead twice in one term.
        let at_once = self.vote_seq <= self.written;
        let immediate = self.peer_messages(ready.take_messages());
        let mut peer_messages = self.peer_messages(ready.take_persisted_messages());
        let number = ready.number();
        let seq = self.last_seq;
        let committed = ready.take_committed_entries();
        let reads = ready.take_read_states();
        self.raw.advance_append_async(ready);
        if at_once {
            self.send_all(immediate);
        } else {
            peer_messages.extend(immediate);
        }
        self.waiting.push_back(PendingReady { number, seq, peer_messages });
        for read in reads {
            self.reads.confirm(&read.request_ctx, read.index);
        }
        self.apply(&committed);
    }

    /// Whether this commit index includes a change of voters that the last written one did not.
    fn commits_voter_change(&mut self, commit: u64) -> bool {
        let is_change =
            |index| self.raw.store().get(index).is_some_and(|entry| matches!(entry.what, LedgerItem::Change(_)));
        // Skip the entries already scanned: if one of them changed the voters, its commit was written at that time.
        let found = (self.scanned_through + 1..=commit).any(is_change);
        self.scanned_through = self.scanned_through.max(commit);
        found
    }

    /// Recovers the full ledger entry for an entry that `raft` appends.
    fn ledger_entry_for(&mut self, entry: &Entry) -> LedgerEntry {
        let index = entry.index;
        let term = entry.term;
        let what = raft_internal_item(entry).or_else(|| self.stash.remove(&(index, term)));
        LedgerEntry { index, term, what: what.expect("the crate appends only entries that it was given") }
    }

    fn install(&mut self, head: SnapshotHead) {
        let text = self.stashed_text.take().expect("the crate installs only snapshots that it was given");
        self.raw.mut_store().install(head.clone(), &text);
        self.members = VecDeque::from([(head.index, head.members.clone())]);
        self.applied = head.index;
        // The snapshot replaces these entries, so they need not be scanned for voter changes.
        self.scanned_through = self.scanned_through.max(head.index);
        self.write(GroupWrite::Snapshot { head: head.clone(), text: text.clone() });
        self.effects.push_back(RaftAction::Install { head, text });
    }

    fn apply(&mut self, committed: &[Entry]) {
        for entry in committed {
            let Some(entry) = self.raw.store().get(entry.index).cloned() else { continue };
            if let LedgerItem::Change(change) = &entry.what {
                // If the change is invalid for the current voters and learners, skip it. Every member does the same.
                if let Ok(state) = self.raw.apply_conf_change(&to_conf_change(change)) {
                    self.members.push_back((entry.index, to_voter_sets(&state)));
                    // `raft` allocates a 2 KB buffer for each new member, which only a leader uses. It is reallocated
                    // on demand.
                    self.raw.raft.maybe_free_inflight_buffers();
                }
            }
            self.applied = entry.index;
            self.effects.push_back(RaftAction::Apply(entry));
        }
        self.advance_applied();
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            // This member is no longer a voter, so it must step down.
            raft.become_follower(raft.term, 0);
        }
    }

    /// Tells `raft` which entries have been applied. A snapshot counts only once it is durable.
    fn advance_applied(&mut self) {
        let log = &self.raw.raft.raft_log;
        if log.applied < self.applied && self.applied <= log.persisted {
            let last = log.last_index();
            self.raw.advance_apply_to(self.applied);
            let raft = &mut self.raw.raft;
            if raft.raft_log.last_index() > last {
                // Send the entry that ends a joint change now; `raft` would wait for the next heartbeat. Until it is
                // committed, a majority of the old voters, possibly just the founder, is still required.
                raft.bcast_append();
            }
        }
    }

    fn peer_messages(&self, mut messages: Vec<Message>) -> Vec<RaftOutgoing> {
        messages.sort_by_key(|message| message.to);
        let find = |index: u64, term: u64| self.raw.store().get(index).filter(|entry| entry.term == term).cloned();
        let peer_message = |message: Message| {
            let to = RaftId(message.to);
            if message.get_msg_type() == MessageType::MsgSnapshot {
                return Some(RaftOutgoing::Snapshot(to));
            }
            to_peer_message(&message, self.envelope(to, message.term), find)
                .map(|peer_message| RaftOutgoing::PeerMessage(to, peer_message))
        };
        messages.into_iter().filter_map(peer_message).collect()
    }

    fn send_all(&mut self, peer_messages: Vec<RaftOutgoing>) {
        for outgoing in peer_messages {
            match outgoing {
                RaftOutgoing::PeerMessage(to, peer_message) => {
                    if let RaftMessage::Elect(Elect { envelope, kind: ElectKind::Vote { pre, .. } }) = &peer_message {
                        self.vote_request = Some((*pre, envelope.term));
                    }
                    self.effects.push_back(RaftAction::Send { to, peer_message });
                }
                RaftOutgoing::Snapshot(to) if self.raw.raft.state == StateRole::Leader => {
                    let RaftLog { head, text, .. } = self.raw.store();
                    let retry_delay = self.timing.heartbeat * 4;
                    self.snapshot_senders
                        .insert(to, SnapshotSender::new(head.clone(), text.clone(), retry_delay, self.now));
                    self.advance_snapshot(to, SnapshotSendStep::Send);
                }
                RaftOutgoing::Snapshot(_) => {}
            }
        }
    }
}
