//! Pulls the member list over TCP, both to join a cluster and whenever a probe's answer carries a different digest.
//!
//! The list is only ever pulled. An unknown node becomes a member when a member has connected to it and pulled its
//! list.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::gossip::{MemberPage, Packet, Pull, Request};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ServerId};

use super::{Gossip, GossipNotice, GossipPurpose};

const MAX_RUNNING: usize = 16;
const MAX_WAITING: usize = 1024;

/// The number of members per page, chosen so that typical profiles fit in one line.
const PAGE_SIZE: usize = 128;

const MAX_BUCKETS: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct MemberPulls {
    /// The running pulls by address, each with the last id received so far.
    running: BTreeMap<Address, Option<ServerId>>,
    waiting: BTreeSet<Address>,
    /// The earliest time at which a digest mismatch may trigger the next pull. Such a pull is called a *repair*.
    next_repair: Time,
}

impl Gossip {
    /// Joins the cluster of the master at this address. Nothing happens if it does not answer.
    pub fn join(&mut self, address: Address, now: Time) {
        self.advance(now);
        self.pull(address);
    }

    /// Whether a member list is being fetched.
    pub fn is_pulling(&self) -> bool {
        !self.pulls.running.is_empty()
    }

    /// Whether the member list has differed from another member's within the last few periods.
    pub(super) fn is_repairing(&self) -> bool {
        self.clock < self.pulls.next_repair + self.timing.period * 2
    }

    /// Acts on the digests in the answer to a probe.
    pub(super) fn compare_digests(&mut self, at: &Address, ack: &Packet) {
        self.out.notice(GossipNotice::ValuesDigest { at: at.clone(), digest: ack.values_digest });
        if ack.members_digest != self.members.digest() && self.pulls.next_repair <= self.clock {
            // Probes alternate between the next member by id and a random one. Leave an odd number of probe periods
            // between pulls, so that the pulls also alternate between these two kinds of member.
            self.pulls.next_repair = self.clock + self.timing.period * 5 / 2;
            self.pull(at.clone());
        }
    }

    pub(super) fn pull(&mut self, address: Address) {
        if self.pulls.running.contains_key(&address) {
            return;
        }
        if self.pulls.running.len() < MAX_RUNNING {
            self.request_page(address, None);
        } else if self.pulls.waiting.len() < MAX_WAITING {
            self.pulls.waiting.insert(address);
        }
    }

    fn request_page(&mut self, to: Address, after: Option<ServerId>) {
        self.pulls.running.insert(to.clone(), after.clone());
        let buckets = self.members.buckets((self.members.live() / 2).clamp(1, MAX_BUCKETS));
        let pull =
            Pull { server_id: self.own.server_id.clone(), address: self.own.profile.address.clone(), buckets, after };
        self.out.notice(GossipNotice::SendRequest { to, request: Request::Pull(pull), purpose: GossipPurpose::Pull });
    }

    /// Answers a pull with one page of members. `requester` is the address at which the sender can be reached.
    pub(super) fn answer_pull(&mut self, pull: &Pull, requester: Address) -> MemberPage {
        // Pull the requester's own list only if the requester is unknown, which makes it a member. A known requester
        // that is listed as down sees that in this answer, and refutes it.
        if pull.after.is_none()
            && self.members.get(&pull.server_id).is_none()
            && self.members.iter().len() < super::merge::MAX_MEMBERS
        {
            self.pull(requester);
        }
        let own = self.members.buckets(pull.buckets.len().max(1));
        let differs = |bucket: usize| pull.buckets.get(bucket) != Some(&own[bucket]);
        let mut rest = self.members.after(pull.after.as_ref()).iter().filter(|it| differs(it.bucket(own.len())));
        MemberPage {
            server_id: self.own.server_id.clone(),
            values_digest: self.values_digest,
            members: rest.by_ref().take(PAGE_SIZE).map(|it| it.rumor(true)).collect(),
            more: rest.next().is_some(),
        }
    }

    pub(super) fn on_page(&mut self, from: &Address, page: MemberPage) {
        let last = page.members.last().map(|it| it.server_id.clone());
        for rumor in page.members {
            // Spread a rumor only if it is about the page's sender, and that sender is new or was down. Other nodes
            // already know the other members, or will pull them.
            let is_newcomer = rumor.server_id == page.server_id
                && self.members.get(&rumor.server_id).is_none_or(|it| !it.state.is_live());
            let live = self.members.live();
            self.merge(rumor, is_newcomer);
            // This page revealed new live members, so let the next digest mismatch trigger another pull without delay.
            if self.members.live() > live {
                self.pulls.next_repair = self.clock;
            }
        }
        if page.more && self.pulls.running.get(from).is_some_and(|before| *before < last) {
            return self.request_page(from.clone(), last);
        }
        self.out.notice(GossipNotice::ValuesDigest { at: from.clone(), digest: page.values_digest });
        self.end_pull(from);
    }

    pub(super) fn end_pull(&mut self, address: &Address) {
        self.pulls.running.remove(address);
        if let Some(next) = self.pulls.waiting.pop_first() {
            self.pull(next);
        }
    }
}
