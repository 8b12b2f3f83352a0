//! Fetches the member list over TCP: to join, and whenever the answer to a probe has another digest.
//!
//! The list is only ever pulled. A stranger becomes a member when one of the members has called it and pulled its list.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::gossip::{MemberPage, Packet, Pull, Request};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ServerId};

use super::{Gossip, Notice, Purpose};

const MAX_RUNNING: usize = 16;
const MAX_WAITING: usize = 1024;

/// Members on a page. Usual profiles then fit into a line.
const PAGE: usize = 128;

const MAX_BUCKETS: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Pulls {
    /// Each with the last id so far.
    running: SortedMap<Address, Option<ServerId>>,
    waiting: SortedSet<Address>,
    /// When a different digest may next cause a pull.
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

    /// Whether the list has differed from that of another member in the last periods.
    pub(super) fn is_repairing(&self) -> bool {
        self.clock < self.pulls.next_repair + self.timing.period * 2
    }

    /// Acts on the digests in the answer to a probe.
    pub(super) fn compare(&mut self, at: &Address, ack: &Packet) {
        self.out.notice(Notice::ValuesDigest { at: at.clone(), digest: ack.values_digest });
        if ack.members_digest != self.members.digest() && self.pulls.next_repair <= self.clock {
            // An odd number of periods lies between two repairs, so that not all of them go to the next in the ring.
            self.pulls.next_repair = self.clock + self.timing.period * 5 / 2;
            self.pull(at.clone());
        }
    }

    pub(super) fn pull(&mut self, address: Address) {
        if self.pulls.running.contains_key(&address) {
            return;
        }
        if self.pulls.running.len() < MAX_RUNNING {
            self.ask_for_page(address, None);
        } else if self.pulls.waiting.len() < MAX_WAITING {
            self.pulls.waiting.insert(address);
        }
    }

    fn ask_for_page(&mut self, to: Address, after: Option<ServerId>) {
        self.pulls.running.insert(to.clone(), after.clone());
        let buckets = self.members.buckets((self.members.live() / 2).clamp(1, MAX_BUCKETS));
        let pull =
            Pull { server_id: self.own.server_id.clone(), address: self.own.profile.address.clone(), buckets, after };
        self.out.notice(Notice::Ask { to, request: Request::Pull(pull), purpose: Purpose::Pull });
    }

    /// `asker`: where the sender can be called.
    pub(super) fn answer_pull(&mut self, pull: &Pull, asker: Address) -> MemberPage {
        // A member that is known as gone finds that on the page and refutes it.
        if pull.after.is_none()
            && self.members.get(&pull.server_id).is_none()
            && self.members.iter().len() < super::merge::MAX_MEMBERS
        {
            self.pull(asker);
        }
        let own = self.members.buckets(pull.buckets.len().max(1));
        let differs = |bucket: usize| pull.buckets.get(bucket) != Some(&own[bucket]);
        let mut rest = self.members.after(pull.after.as_ref()).iter().filter(|it| differs(it.bucket(own.len())));
        MemberPage {
            server_id: self.own.server_id.clone(),
            values_digest: self.values_digest,
            members: rest.by_ref().take(PAGE).map(|it| it.rumor(true)).collect(),
            more: rest.next().is_some(),
        }
    }

    pub(super) fn take_page(&mut self, from: &Address, page: MemberPage) {
        let last = page.members.last().map(|it| it.server_id.clone());
        for rumor in page.members {
            // Others know the rest already, or pull it.
            let is_newcomer = rumor.server_id == page.server_id
                && self.members.get(&rumor.server_id).is_none_or(|it| !it.state.is_live());
            let live = self.members.live();
            self.merge(rumor, is_newcomer);
            // While members are missing, every probe may repair.
            if self.members.live() > live {
                self.pulls.next_repair = self.clock;
            }
        }
        if page.more && self.pulls.running.get(from).is_some_and(|before| *before < last) {
            return self.ask_for_page(from.clone(), last);
        }
        self.out.notice(Notice::ValuesDigest { at: from.clone(), digest: page.values_digest });
        self.end_pull(from);
    }

    pub(super) fn end_pull(&mut self, address: &Address) {
        self.pulls.running.remove(address);
        if let Some(next) = self.pulls.waiting.pop_first() {
            self.pull(next);
        }
    }
}
