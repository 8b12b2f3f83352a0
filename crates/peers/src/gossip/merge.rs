//! Changes the table of members: by rumors, by the timers of suspicions, and by what this node says about itself.

use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::gossip::{Profile, Rumor, State};
use mutirao_wire::{LoadReport, MAX_LINE_BYTES, MAX_NAME_BYTES};

use super::{Gossip, Member, Notice};

/// The most members in the table.
pub(super) const MAX_MEMBERS: usize = 20_000;

/// The most forgotten members that are still called.
const MAX_LOST: usize = 32;

/// Contacts outlast their members, so that old packets stay refused if a member returns. At most this many do.
const MAX_FORMER_CONTACTS: usize = 1024;

/// The longest rumor with its profile. It must fit on a page.
const MAX_RUMOR_BYTES: usize = MAX_LINE_BYTES - 2048;

/// Each member adds this to the time between two announcements of a load, so a cluster of any size has at most 20 a
/// second.
const LOAD_PAUSE_PER_MEMBER: Duration = Duration::from_millis(50);

/// What is due for a member that is not `ALIVE`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Half of the suspicion is over. Ask the member itself, in case its refutation was lost.
    Ask,
    TimeOut,
    Forget,
}

impl Gossip {
    /// Takes what is new in a rumor. `spreads`: whether to tell others.
    pub(super) fn merge(&mut self, rumor: Rumor, spreads: bool) {
        // The size of packets relies on short ids.
        if rumor.by.iter().chain([&rumor.server_id]).any(|id| id.as_str().len() > MAX_NAME_BYTES) {
            return;
        }
        if rumor.server_id == self.own.server_id {
            return self.refute(&rumor);
        }
        let before = self.members.get(&rumor.server_id).cloned();
        let is_newer = |profile: &Arc<Profile>| before.as_ref().is_none_or(|it| profile.version > it.profile.version);
        let profile = rumor.profile.clone().filter(|it| is_newer(it) && rumor.bytes() <= MAX_RUMOR_BYTES);
        let mut member = match (&before, &profile) {
            (Some(known), _) => Member::clone(known),
            (None, Some(profile)) if rumor.state.is_live() && self.members.iter().len() < MAX_MEMBERS => {
                self.lost.retain(|lost| lost.server_id != rumor.server_id);
                Member::new(rumor.server_id.clone(), Arc::clone(profile), self.now())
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
            self.enter(&mut member, rumor.state);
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

    /// Gives a member its state, and starts the timer of that state.
    fn enter(&mut self, member: &mut Member, state: State) {
        self.agenda.remove(&(member.due, member.server_id.clone()));
        member.state = state;
        member.since = self.now();
        match state {
            State::Alive => {}
            State::Suspect | State::Refused => self.plan(member, Step::Ask),
            State::Timeout | State::Left => self.plan(member, Step::Forget),
        }
    }

    fn plan(&mut self, member: &mut Member, step: Step) {
        let delay = match (step, member.state) {
            (Step::Forget, _) => self.timing.forget,
            (_, State::Refused) => self.timing.refused / 2,
            _ => self.timing.suspect / 2,
        };
        member.due = self.clock + delay;
        self.agenda.insert((member.due, member.server_id.clone()), step);
    }

    fn replace(&mut self, before: Option<Arc<Member>>, member: Member) {
        let after = Arc::new(member);
        self.members.put(Arc::clone(&after));
        self.out.notice(Notice::Changed { before, after });
        self.start_probing();
    }

    pub(super) fn run_steps(&mut self) {
        while let Some(((_, id), step)) = self.agenda.pop_first_if(|(due, _), _| *due <= self.clock) {
            let before = Arc::clone(self.members.get(&id).expect("the agenda has only members"));
            let mut member = Member::clone(&before);
            match step {
                Step::Ask => {
                    self.plan(&mut member, Step::TimeOut);
                    self.members.put(Arc::new(member));
                    self.probe_over_tcp(before, None);
                }
                Step::TimeOut => {
                    self.enter(&mut member, State::Timeout);
                    self.replace(Some(before), member);
                }
                Step::Forget => self.forget(before),
            }
        }
    }

    fn forget(&mut self, member: Arc<Member>) {
        self.members.remove(&member.server_id);
        if self.contacts.len() > self.members.iter().len() + MAX_FORMER_CONTACTS {
            self.contacts.retain(|id, _| self.members.get(id).is_some());
        }
        if member.state == State::Timeout {
            self.lost.push_front(Arc::clone(&member));
            self.lost.truncate(MAX_LOST);
        }
        self.out.notice(Notice::Forgotten(member));
    }

    /// Overrides a rumor that suspects this node or describes an earlier run of it.
    fn refute(&mut self, rumor: &Rumor) {
        let mut own = Member::clone(&self.own);
        let other_run =
            rumor.profile.as_ref().filter(|it| it.run != own.profile.run && it.version >= own.profile.version);
        if let Some(other) = other_run {
            // Two running copies of one node would override each other as fast as they can.
            if self.clock < self.next_override {
                return;
            }
            self.next_override = self.clock + self.timing.period * 2;
            Arc::make_mut(&mut own.profile).version = other.version.saturating_add(1);
        } else if (rumor.incarnation, rumor.state) <= (own.incarnation, own.state) {
            return;
        }
        // An `ALIVE` rumor needs no refutation, only catching up with.
        let raise = u64::from(other_run.is_some() || rumor.state != State::Alive);
        own.incarnation = own.incarnation.max(rumor.incarnation).saturating_add(raise);
        self.spread(own.rumor(other_run.is_some()));
        self.replace_own(own);
    }

    /// Updates this node's profile. Changes become rumors, except those of the load, which others get by pulling.
    pub fn describe(&mut self, change: impl FnOnce(&mut Profile), now: mutirao_wire::time::Time) {
        self.advance(now);
        let old = &*self.own.profile;
        let mut profile = old.clone();
        change(&mut profile);
        let load = std::mem::replace(&mut profile.load, old.load);
        let mut own = Member { profile: Arc::new(profile), ..Member::clone(&self.own) };
        // The load and the version may need more digits.
        while *own.profile != *old && own.rumor(true).bytes() > MAX_RUMOR_BYTES - 512 && !own.profile.servers.is_empty()
        {
            Arc::make_mut(&mut own.profile).servers.pop();
        }
        let is_news = *own.profile != *old || load.saturated != old.load.saturated;
        if !is_news && (self.clock < self.next_load || !differs_much(load, old.load)) {
            return;
        }
        self.next_load = self.clock + (LOAD_PAUSE_PER_MEMBER * self.members.live() as u32).max(self.timing.period * 2);
        let profile = Arc::make_mut(&mut own.profile);
        profile.load = load;
        profile.version = profile.version.saturating_add(1);
        if is_news {
            self.spread(own.rumor(true));
        }
        self.replace_own(own);
    }

    pub(super) fn replace_own(&mut self, own: Member) {
        self.own = Arc::new(own);
        self.members.put(Arc::clone(&self.own));
    }
}

/// Whether CPU or memory has moved by 15 points, the jobs have about doubled or halved, or the workers have changed.
fn differs_much(new: LoadReport, old: LoadReport) -> bool {
    let counts = |load: LoadReport| (load.pending.checked_ilog2(), load.running.checked_ilog2(), load.workers);
    // A CPU below 15 % is idle, and its noise is no news. Otherwise masters that last announced 20 % would cause pulls
    // for minutes.
    let cpu = new.cpu.get().max(150);
    let cpu_before = old.cpu.get().max(150);
    let step = if cpu == 150 { 50 } else { 150 };
    counts(new) != counts(old) || cpu.abs_diff(cpu_before) >= step || new.memory.get().abs_diff(old.memory.get()) >= 150
}
