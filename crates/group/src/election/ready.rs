//! Carries out what the crate `raft` has made ready: writes to the log, applies committed entries, and sends messages.

use std::collections::VecDeque;

use mutirao_sorted::Order;
use mutirao_state_machine::GroupWrite;
use mutirao_wire::{Elect, ElectKind, LedgerEntry, LedgerItem, RaftId, SnapshotHead};
use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::convert::{conf_change_of, head_of, made_by_the_crate, peer_message_of, sets_of};
use super::engine::{Engine, Outgoing, Waiting};
use super::log::Log;
use super::snapshots::{Progress, Sending};
use super::{Action, PeerMessage};

impl Engine {
    pub(super) fn take_ready_all(&mut self) {
        loop {
            if self.waiting.front().is_some_and(|waiting| waiting.ticket <= self.written) {
                let Some(waiting) = self.waiting.pop_front() else { break };
                self.raw.on_persist_ready(waiting.number);
                self.advance_applied();
                self.draw(false);
                self.send_all(waiting.peer_messages);
            } else if self.raw.has_ready() {
                self.take_ready();
                self.draw(false);
            } else {
                break;
            }
        }
    }

    fn take_ready(&mut self) {
        let mut ready = self.raw.ready();
        let before = self.last_ticket;
        if !ready.snapshot().is_empty() {
            self.install(head_of(ready.snapshot()));
        }
        let entries: Vec<LedgerEntry> = ready.take_entries().iter().map(|entry| self.found(entry)).collect();
        if !entries.is_empty() {
            self.raw.mut_store().append(entries.clone());
            self.write(GroupWrite::Append(entries));
        }
        // Write this after the entries, so that the commit index on disk never refers to a missing entry.
        if let Some(hard) = ready.hs().cloned() {
            let voted = (hard.term, hard.vote) != (self.hard.0, self.hard.1);
            let changed = self.agrees_on_change(hard.commit);
            if voted || changed || self.last_ticket != before {
                self.write_hard(hard);
                if changed {
                    // A removed voter may only learn of its removal when this change is durable here.
                    self.vote_ticket = self.last_ticket;
                }
            } else if hard.commit != self.hard.2 {
                self.commit_owed = self.commit_owed.or(Some(self.now));
            }
        }
        // A leader may send entries while it writes them, but only if its own vote is durable. Otherwise a single voter
        // that forgot its vote could lead twice in one term.
        let at_once = self.vote_ticket <= self.written;
        let said = self.peer_messages(ready.take_messages());
        let mut peer_messages = self.peer_messages(ready.take_persisted_messages());
        let number = ready.number();
        let ticket = self.last_ticket;
        let committed = ready.take_committed_entries();
        let reads = ready.take_read_states();
        self.raw.advance_append_async(ready);
        if at_once {
            self.send_all(said);
        } else {
            peer_messages.extend(said);
        }
        self.waiting.push_back(Waiting { number, ticket, peer_messages });
        for read in reads {
            self.reads.proved(&read.request_ctx, read.index);
        }
        self.apply(&committed);
    }

    /// Whether this commit index includes a change of voters that the last written one did not.
    fn agrees_on_change(&mut self, commit: u64) -> bool {
        let is_change =
            |index| self.raw.store().get(index).is_some_and(|entry| matches!(entry.what, LedgerItem::Change(_)));
        // Such a change is written at once, so the entries that were already searched contain none.
        let found = (self.looked_through + 1..=commit).any(is_change);
        self.looked_through = self.looked_through.max(commit);
        found
    }

    /// Finds our entry for one that the crate appends.
    fn found(&mut self, entry: &Entry) -> LedgerEntry {
        let index = entry.index;
        let term = entry.term;
        let what = made_by_the_crate(entry).or_else(|| self.stash.remove(&(index, term)));
        LedgerEntry { index, term, what: what.expect("the crate appends only entries that it was given") }
    }

    fn install(&mut self, head: SnapshotHead) {
        let text = self.stashed_text.take().expect("the crate installs only snapshots that it was given");
        self.raw.mut_store().install(head.clone(), &text);
        self.members = VecDeque::from([(head.index, head.members.clone())]);
        self.applied = head.index;
        // The snapshot replaces these entries, so there is nothing to search, however many they were.
        self.looked_through = self.looked_through.max(head.index);
        self.write(GroupWrite::Snapshot { head: head.clone(), text: text.clone() });
        self.effects.push_back(Action::Install { head, text });
    }

    fn apply(&mut self, committed: &[Entry]) {
        for entry in committed {
            let Some(entry) = self.raw.store().get(entry.index).cloned() else { continue };
            if let LedgerItem::Change(change) = &entry.what {
                // All members ignore a change that is invalid for the current sets.
                if let Ok(state) = self.raw.apply_conf_change(&conf_change_of(change)) {
                    self.members.push_back((entry.index, sets_of(&state)));
                    // Each new member gets a buffer of 2 KB, which only a leader uses. It is allocated again when it is
                    // needed.
                    self.raw.raft.maybe_free_inflight_buffers();
                }
            }
            self.applied = entry.index;
            self.effects.push_back(Action::Apply(entry));
        }
        self.advance_applied();
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            // This member has lost its vote, so another one must lead.
            raft.become_follower(raft.term, 0);
        }
    }

    /// Tells the crate which entries are applied. A snapshot counts only when it is durable.
    fn advance_applied(&mut self) {
        let log = &self.raw.raft.raft_log;
        if log.applied < self.applied && self.applied <= log.persisted {
            let last = log.last_index();
            self.raw.advance_apply_to(self.applied);
            let raft = &mut self.raw.raft;
            if raft.raft_log.last_index() > last {
                // The crate would send the end of a joint change only after the next heartbeat. Until then, a majority
                // of the old voters is needed as well, which may be a single founder.
                raft.bcast_append();
            }
        }
    }

    fn peer_messages(&self, mut messages: Vec<Message>) -> Vec<Outgoing> {
        messages.order_by_key(|message| message.to);
        let find = |index: u64, term: u64| self.raw.store().get(index).filter(|entry| entry.term == term).cloned();
        let peer_message = |message: Message| {
            let to = RaftId(message.to);
            if message.get_msg_type() == MessageType::MsgSnapshot {
                return Some(Outgoing::Snapshot(to));
            }
            peer_message_of(&message, self.envelope(to, message.term), find)
                .map(|peer_message| Outgoing::PeerMessage(to, peer_message))
        };
        messages.into_iter().filter_map(peer_message).collect()
    }

    fn send_all(&mut self, peer_messages: Vec<Outgoing>) {
        for outgoing in peer_messages {
            match outgoing {
                Outgoing::PeerMessage(to, peer_message) => {
                    if let PeerMessage::Elect(Elect { envelope, kind: ElectKind::Vote { pre, .. } }) = &peer_message {
                        self.asked = Some((*pre, envelope.term));
                    }
                    self.effects.push_back(Action::Send { to, peer_message });
                }
                Outgoing::Snapshot(to) if self.raw.raft.state == StateRole::Leader => {
                    let Log { head, text, .. } = self.raw.store();
                    let again = self.pace.heartbeat * 4;
                    self.sendings.insert(to, Sending::new(head.clone(), text.clone(), again, self.now));
                    self.go_on_sending(to, Progress::Send);
                }
                Outgoing::Snapshot(_) => {}
            }
        }
    }
}
