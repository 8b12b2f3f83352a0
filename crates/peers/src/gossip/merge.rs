//! Updates the membership table from rumors, suspicion timers, and changes to this node's own profile.
//!
//! A *rumor* is an update about one master. A *profile* is a master's description of itself, including its load. An
//! *incarnation* is a counter that a master raises to refute a rumor about itself.

use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::gossip::{Profile, Rumor, State};
use mutirao_wire::{LoadReport, MAX_LINE_BYTES, MAX_NAME_BYTES};

use super::{Gossip, GossipMember, GossipNotice};

/// Maximum number of members in the table.
pub(super) const MAX_MEMBERS: usize = 20_000;

/// Maximum number of members that are still probed after being removed from the table for being down too long.
const MAX_LOST: usize = 32;

/// Maximum number of contact records kept for members that were removed from the table. They hold the last sequence
/// number, so that replayed packets are still rejected if a member returns.
const MAX_FORMER_CONTACTS: usize = 1024;

/// Maximum size of a rumor including its profile. It must fit in one page of the member list that is fetched over TCP.
const MAX_RUMOR_BYTES: usize = MAX_LINE_BYTES - 2048;

/// The minimum interval between one master's load announcements is this times the number of members. A cluster of any
/// size therefore makes at most 20 announcements a second.
const LOAD_DELAY_PER_MEMBER: Duration = Duration::from_millis(50);

/// The next timer action for a member that is not `ALIVE`.
#[derive(Clone, Copy, Debug)]
pub(super) enum MemberTimer {
    /// Half of the suspicion timeout has passed. Probe the member directly, in case its refutation was lost.
    Probe,
    TimeOut,
    Forget,
}

impl Gossip {
    /// Merges the new information in a rumor. If `spreads` is set, it is passed on to other members.
    pub(super) fn merge(&mut self, rumor: Rumor, spreads: bool) {
        // The packet size limits assume short ids.
        if rumor.by.iter().chain([&rumor.server_id]).any(|id| id.as_str().len() > MAX_NAME_BYTES) {
            return;
        }
        if rumor.server_id == self.own.server_id {
            return self.refute(&rumor);
        }
        let before = self.members.get(&rumor.server_id).cloned();
        let is_newer = |profile: &Arc<Profile>| before.as_ref().is_none_or(|it| profile.version > it.profile.version);
        let profile = rumor.profile.clone().filter(|it| is_newer(it) && rumor.size() <= MAX_RUMOR_BYTES);
        let mut member = match (&before, &profile) {
            (Some(known), _) => GossipMember::clone(known),
            (None, Some(profile)) if rumor.state.is_live() && self.members.iter().len() < MAX_MEMBERS => {
                self.lost.retain(|lost| lost.server_id != rumor.server_id);
                GossipMember::new(rumor.server_id.clone(), Arc::clone(profile), self.now())
            }
            (None, _) => return,
        };
        let mut has_state = (rumor.incarnation, rumor.state) > (member.incarnation, member.state);
        if has_state && rumor.state == State::Timeout && member.state.is_live() {
            has_state = false;
            self.verify_later(rumor);
        } else if has_state {
            let earlier = member.suspicion.take().filter(|_| rumor.incarnation == member.incarnation);
            member.suspicion = earlier.or(rumor.by.map(|by| (by, self.now())));
            member.incarnation = rumor.incarnation;
            self.set_state(&mut member, rumor.state);
        }
        let has_profile = profile.is_some();
        if has_state || has_profile {
            member.profile = profile.unwrap_or(member.profile);
            if spreads {
                self.spread(member.rumor(has_profile));
            }
            self.replace(before, member);
        }
    }

    /// Sets a member's state, and starts that state's timer.
    fn set_state(&mut self, member: &mut GossipMember, state: State) {
        self.deadlines.remove(&(member.due, member.server_id.clone()));
        member.state = state;
        member.since = self.now();
        match state {
            State::Alive => {}
            State::Suspect | State::Refused => self.schedule(member, MemberTimer::Probe),
            State::Timeout | State::Left => self.schedule(member, MemberTimer::Forget),
        }
    }

    fn schedule(&mut self, member: &mut GossipMember, step: MemberTimer) {
        let delay = match (step, member.state) {
            (MemberTimer::Forget, _) => self.timing.forget,
            (_, State::Refused) => self.timing.refused / 2,
            _ => self.timing.suspect / 2,
        };
        member.due = self.clock + delay;
        self.deadlines.insert((member.due, member.server_id.clone()), step);
    }

    fn replace(&mut self, before: Option<Arc<GossipMember>>, member: GossipMember) {
        let after = Arc::new(member);
        self.members.put(Arc::clone(&after));
        self.out.notice(GossipNotice::Changed { before, after });
        self.start_probing();
    }

    pub(super) fn run_member_timers(&mut self) {
        while let Some(first) = self.deadlines.first_entry().filter(|first| first.key().0 <= self.clock) {
            let ((_, id), step) = first.remove_entry();
            let before = Arc::clone(self.members.get(&id).expect("only members have deadlines"));
            let mut member = GossipMember::clone(&before);
            match step {
                MemberTimer::Probe => {
                    self.schedule(&mut member, MemberTimer::TimeOut);
                    self.members.put(Arc::new(member));
                    self.probe_over_tcp(before, None);
                }
                MemberTimer::TimeOut => {
                    self.set_state(&mut member, State::Timeout);
                    self.replace(Some(before), member);
                }
                MemberTimer::Forget => self.forget(before),
            }
        }
    }

    fn forget(&mut self, member: Arc<GossipMember>) {
        self.members.remove(&member.server_id);
        if self.contacts.len() > self.members.iter().len() + MAX_FORMER_CONTACTS {
            self.contacts.retain(|id, _| self.members.get(id).is_some());
        }
        if member.state == State::Timeout {
            self.lost.push_front(Arc::clone(&member));
            self.lost.truncate(MAX_LOST);
        }
        self.out.notice(GossipNotice::Forgotten(member));
    }

    /// Refutes a rumor that suspects this node, or that describes an earlier process with its id.
    fn refute(&mut self, rumor: &Rumor) {
        let mut own = GossipMember::clone(&self.own);
        let other_run =
            rumor.profile.as_ref().filter(|it| it.run != own.profile.run && it.version >= own.profile.version);
        if let Some(other) = other_run {
            // Rate-limit overriding another process's profile, or two live processes with the same id would override
            // each other in a tight loop.
            if self.clock < self.next_override {
                return;
            }
            self.next_override = self.clock + self.timing.period * 2;
            Arc::make_mut(&mut own.profile).version = other.version.saturating_add(1);
        } else if (rumor.incarnation, rumor.state) <= (own.incarnation, own.state) {
            return;
        }
        // Raise the incarnation only to refute something. For an `ALIVE` rumor about this same process, just adopt its
        // incarnation.
        let raise = u64::from(other_run.is_some() || rumor.state != State::Alive);
        own.incarnation = own.incarnation.max(rumor.incarnation).saturating_add(raise);
        self.spread(own.rumor(other_run.is_some()));
        self.replace_own(own);
    }

    /// Updates this node's profile. Changes are spread as rumors, except for load changes, which other members pull.
    pub fn update_profile(&mut self, change: impl FnOnce(&mut Profile), now: mutirao_wire::time::Time) {
        self.advance(now);
        let old = &*self.own.profile;
        let mut profile = old.clone();
        change(&mut profile);
        let load = std::mem::replace(&mut profile.load, old.load);
        let mut own = GossipMember { profile: Arc::new(profile), ..GossipMember::clone(&self.own) };
        // Drop entries from the profile's `servers` list until the rumor fits in `MAX_RUMOR_BYTES`. Leave a margin,
        // because the load and the version may need more digits later.
        while *own.profile != *old && own.rumor(true).size() > MAX_RUMOR_BYTES - 512 && !own.profile.servers.is_empty()
        {
            Arc::make_mut(&mut own.profile).servers.pop();
        }
        let should_spread = *own.profile != *old || load.saturated != old.load.saturated;
        if !should_spread && (self.clock < self.next_load || !is_significant_change(load, old.load)) {
            return;
        }
        self.next_load = self.clock + (LOAD_DELAY_PER_MEMBER * self.members.live() as u32).max(self.timing.period * 2);
        let profile = Arc::make_mut(&mut own.profile);
        profile.load = load;
        profile.version = profile.version.saturating_add(1);
        if should_spread {
            self.spread(own.rumor(true));
        }
        self.replace_own(own);
    }

    pub(super) fn replace_own(&mut self, own: GossipMember) {
        self.own = Arc::new(own);
        self.members.put(Arc::clone(&self.own));
    }
}

/// Whether a load change is worth announcing: CPU or memory use has moved by 15 percentage points, the number of
/// pending or running jobs has crossed a power of two, or the number of workers has changed.
fn is_significant_change(new: LoadReport, old: LoadReport) -> bool {
    let counts = |load: LoadReport| (load.pending.checked_ilog2(), load.running.checked_ilog2(), load.workers);
    // Treat all CPU use below 15% as idle, and announce a drop to idle after only 5 percentage points. With the usual
    // step of 15, a master that last announced 20% and then went idle would announce again only when its CPU use
    // happened to dip to 5%, minutes later. That late announcement would needlessly make other members pull the member
    // list.
    let cpu = new.cpu.get().max(150);
    let cpu_before = old.cpu.get().max(150);
    let step = if cpu == 150 { 50 } else { 150 };
    counts(new) != counts(old) || cpu.abs_diff(cpu_before) >= step || new.memory.get().abs_diff(old.memory.get()) >= 150
}
