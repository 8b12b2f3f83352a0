//! The gossip membership table, ordered by id, with a digest that lets two nodes check whether their tables agree.
//!
//! Rows are shared and never changed in place. That lets the simulator hold 10,000 tables of 10,000 members.

use std::sync::Arc;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::ServerId;
use mutirao_wire::gossip::{Bits, Profile, Rumor, State};
use mutirao_wire::time::Time;

/// A master, as this node knows it.
#[derive(Clone, Debug)]
pub struct GossipMember {
    pub server_id: ServerId,
    pub(crate) incarnation: u64,
    pub state: State,
    /// When the member entered this state on this node.
    pub since: Time,
    /// The node that reported the member as suspect, and when this node learnt of it. Cleared when the member's
    /// incarnation number rises.
    pub suspicion: Option<(ServerId, Time)>,
    pub profile: Arc<Profile>,
    /// The deadline of the member's next timer, unless it is `ALIVE`.
    pub(super) due: Time,
    pub(super) id_hash: u64,
}

impl GossipMember {
    pub fn new(server_id: ServerId, profile: Arc<Profile>, now: Time) -> GossipMember {
        let id_hash = server_id.as_str().bytes().map(u64::from).fold(0, mix);
        GossipMember {
            server_id,
            incarnation: 0,
            state: State::Alive,
            since: now,
            suspicion: None,
            profile,
            due: Time::FAR,
            id_hash,
        }
    }

    pub(super) fn rumor(&self, with_profile: bool) -> Rumor {
        Rumor {
            server_id: self.server_id.clone(),
            incarnation: self.incarnation,
            state: self.state,
            by: self.suspicion.as_ref().map(|(by, _)| by.clone()),
            profile: with_profile.then(|| Arc::clone(&self.profile)),
        }
    }

    /// The member's contribution to the table's digest. Members that are gone do not count, because nodes forget them
    /// at different times.
    fn digest(&self) -> u64 {
        let parts = [self.incarnation, self.profile.version, self.profile.run.0];
        if self.state.is_live() { parts.into_iter().fold(self.id_hash, mix) } else { 0 }
    }

    /// The member's bucket among `count` buckets. `count` is at least 1.
    pub(super) fn bucket(&self, count: usize) -> usize {
        (self.id_hash % count as u64) as usize
    }
}

fn mix(hash: u64, part: u64) -> u64 {
    Rng::new(hash ^ part).next()
}

#[derive(Clone, Debug, Default)]
pub struct MemberTable {
    rows: Vec<Arc<GossipMember>>,
    live: usize,
    digest: u64,
}

impl MemberTable {
    pub fn get(&self, id: &ServerId) -> Option<&Arc<GossipMember>> {
        self.find(id).ok().map(|at| &self.rows[at])
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<GossipMember>> {
        self.rows.iter()
    }

    /// The number of live members.
    pub fn live(&self) -> usize {
        self.live
    }

    pub fn digest(&self) -> Bits {
        Bits(self.digest)
    }

    /// Adds or replaces a row.
    pub fn put(&mut self, member: Arc<GossipMember>) {
        self.digest ^= member.digest();
        self.live += usize::from(member.state.is_live());
        match self.find(&member.server_id) {
            Ok(at) => {
                let old = std::mem::replace(&mut self.rows[at], member);
                self.digest ^= old.digest();
                self.live -= usize::from(old.state.is_live());
            }
            Err(at) => {
                self.rows.reserve_exact(1);
                self.rows.insert(at, member);
            }
        }
    }

    /// Removes a member that is not live.
    pub(super) fn remove(&mut self, id: &ServerId) {
        if let Ok(at) = self.find(id) {
            self.rows.remove(at);
        }
    }

    /// The members whose id is greater than `id`, or all members for `None`.
    pub(super) fn after(&self, id: Option<&ServerId>) -> &[Arc<GossipMember>] {
        &self.rows[self.rows.partition_point(|row| Some(&row.server_id) <= id)..]
    }

    /// The next `ALIVE` member after `id`, wrapping around at the end.
    pub(super) fn successor(&self, id: &ServerId) -> Option<Arc<GossipMember>> {
        let mut ring = self.after(Some(id)).iter().chain(&self.rows);
        ring.find(|row| row.state == State::Alive && row.server_id != *id).cloned()
    }

    /// Picks up to `count` distinct matching members at random.
    pub(super) fn sample(
        &self,
        count: usize,
        rng: &mut Rng,
        matches: impl Fn(&GossipMember) -> bool,
    ) -> Vec<Arc<GossipMember>> {
        let mut chosen: Vec<Arc<GossipMember>> = Vec::new();
        while chosen.len() < count {
            let mut draw = || rng.below(self.rows.len() as u64) as usize;
            // Try a few random picks first. The linear scan is only a fallback, because it favours members that follow
            // non-matching ones.
            let (front, back) = self.rows.split_at(draw());
            let mut candidates = (0..8).map(|_| &self.rows[draw()]).chain(back).chain(front);
            let Some(next) = candidates.find(|row| matches(row) && !chosen.iter().any(|it| Arc::ptr_eq(it, row)))
            else {
                break;
            };
            chosen.push(Arc::clone(next));
        }
        chosen
    }

    /// The digest, split into `count` buckets.
    pub(super) fn buckets(&self, count: usize) -> Vec<Bits> {
        let mut buckets = vec![Bits(0); count];
        for row in &self.rows {
            buckets[row.bucket(count)].0 ^= row.digest();
        }
        buckets
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.rows.is_sorted_by(|one, next| one.server_id < next.server_id));
        assert_eq!(self.rows.iter().filter(|row| row.state.is_live()).count(), self.live);
        assert_eq!(self.buckets(1), [self.digest()]);
    }

    fn find(&self, id: &ServerId) -> Result<usize, usize> {
        self.rows.binary_search_by(|row| row.server_id.cmp(id))
    }
}
