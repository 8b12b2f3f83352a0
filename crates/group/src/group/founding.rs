//! Founding and joining a group: decides what a master without a group does.
//!
//! Two masters that start together must not found two groups. So each master names in its heartbeats the one that may
//! found the group: the smallest id that it sees. A master founds the group only if every master that it sees names it.
//! A master that names another does not found a group as long as it sees that other one. If the network is split at the
//! very first start, both sides may still found a group. `--expect` prevents that.
//!
//! A peer that takes no part must not prevent the founding. One whose heartbeats say nothing about a group is ignored.
//! A third-party program that does say something gets one timeout to found a group or to admit this node. After that
//! it only counts if it agrees with the choice of the others. A native master is waited for as long as it is ALIVE.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::{Implementation, Participation, Sight, View};
use mutirao_wire::text::counted;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{GroupId, GroupPresence, ServerId};

/// What a master without a group does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Wait, for this reason.
    Wait(String),
    /// Found a group. These masters have agreed, and become voters as soon as they have joined.
    Found { with: Vec<ServerId> },
    /// Ask to join a group.
    Join {
        group_id: GroupId,
        /// The link for the request, to the leader if possible.
        link: LinkId,
        /// Other groups of the same name.
        others: Vec<GroupId>,
    },
}

/// The search for a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Search {
    own_id: ServerId,
    group: String,
    expect: Option<u32>,
    /// How long to wait for unanswered peers.
    patience: Time,
    timeout: Duration,
    /// The master that may found the group, and since when. `None` if there is a group to join.
    lets: (Option<ServerId>, Time),
    /// The third-party masters, each with the time until which the search waits for it. `None`: that time is over.
    third_parties: SortedMap<ServerId, Option<Time>>,
}

impl Search {
    /// Starts a search. `timeout` is how long to wait for silent peers.
    pub(super) fn new(own_id: ServerId, group: String, expect: Option<u32>, timeout: Duration, now: Time) -> Search {
        let lets = (Some(own_id.clone()), now);
        Search { own_id, group, expect, patience: now + timeout, timeout, lets, third_parties: SortedMap::new() }
    }

    /// ALIVE masters whose group has the same name, and that have a group or look for one.
    fn participants<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a Sight> {
        let is_active = |sight: &Sight| Participation::of(&sight.server_id, &sight.presence) == Participation::Active;
        view.masters.iter().filter(move |sight| sight.alive && sight.group == self.group && is_active(sight))
    }

    /// The participants that the search waits for.
    fn seen<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a Sight> {
        self.participants(view).filter(|sight| !self.is_overdue(sight))
    }

    /// The third-party programs that nobody waits for any more, but that have chosen the same founder as this node.
    fn supporters<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a Sight> {
        let agrees = |Sight { presence, .. }: &Sight| {
            presence.founder.is_some()
                && presence.founder == self.lets.0
                && presence.sees >= self.expect.unwrap_or(0).into()
        };
        self.participants(view).filter(move |sight| self.is_overdue(sight) && agrees(sight))
    }

    fn is_overdue(&self, sight: &Sight) -> bool {
        self.third_parties.get(&sight.server_id) == Some(&None)
    }

    /// Starts and ends the time of each third-party master. A restart does not give it a new one.
    fn time_third_parties(&mut self, view: &View, now: Time) {
        self.third_parties
            .retain(|id, _| view.master(id).is_some_and(|it| it.implementation != Implementation::Native));
        for sight in view.masters.iter().filter(|sight| sight.implementation == Implementation::ThirdParty) {
            let until = self.third_parties.entry(sight.server_id.clone()).or_insert(Some(now + self.timeout));
            until.take_if(|until| *until <= now);
        }
    }

    /// What heartbeats contain during the search. A node that stays without a group lets the others found one.
    pub(super) fn presence(&self, view: &View, stays_out: bool) -> GroupPresence {
        let sees = 1 + self.seen(view).chain(self.supporters(view)).count() as u64;
        let others = self.seen(view).filter(|sight| sight.presence.group_id.is_none()).map(|sight| &sight.server_id);
        let founder = if stays_out { others.min().cloned() } else { self.lets.0.clone() };
        GroupPresence { group_id: None, term: 0, leader: None, founder, sees }
    }

    /// Chooses which master may found the group: the smallest visible id. The previous choice may have founded a group
    /// without this node knowing, so a change must wait until that master is gone, has a group, names another one, or
    /// has had a timeout's time.
    fn choose_founder(&mut self, view: &View, now: Time) {
        let without = self.seen(view).filter(|sight| sight.presence.group_id.is_none());
        let best = without.map(|sight| &sight.server_id).chain([&self.own_id]).min().unwrap_or(&self.own_id).clone();
        let before = self.lets.0.as_ref();
        let since = self.lets.1;
        let may_have_founded = before.is_some_and(|before| {
            let sight = self.seen(view).find(|sight| sight.server_id == *before);
            sight.is_some_and(|sight| {
                let says = &sight.presence;
                says.group_id.is_none() && says.founder.as_ref().is_none_or(|founder| founder == before)
            })
        });
        if before != Some(&best) && !(may_have_founded && since + self.timeout > now) {
            self.lets = (Some(best), now);
        }
    }

    /// Decides what to do next. The group `given_up` is not joined again.
    pub(super) fn verdict(&mut self, view: &View, given_up: Option<&GroupId>, now: Time) -> Verdict {
        self.time_third_parties(view, now);
        if let Some(join) = self.join(view, given_up) {
            self.lets = (None, now);
            return join;
        }
        self.choose_founder(view, now);
        let seen: Vec<&Sight> = self.seen(view).filter(|sight| sight.presence.group_id.is_none()).collect();
        let sees = 1 + seen.len() + self.supporters(view).count();
        if let Some(expect) = self.expect {
            let waits = format!("waits for {expect} masters to see each other, as set by --expect");
            let remedy = "each of them must name the others with --peer, or be named by them";
            if sees < expect as usize {
                return Verdict::Wait(format!("{waits}; this node sees {sees}; {remedy}"));
            }
            if let Some(Sight { name, presence, .. }) = seen.iter().find(|it| it.presence.sees < u64::from(expect)) {
                return Verdict::Wait(format!("{waits}; {name} sees only {}; {remedy}", presence.sees));
            }
        }
        if let Some(other) = self.lets.0.as_ref().filter(|other| **other != self.own_id) {
            return Verdict::Wait(format!(
                "waits for {} to found the group, because its id is the smallest",
                other.short()
            ));
        }
        let reluctant = seen.iter().find(|sight| sight.presence.founder.as_ref() != Some(&self.own_id));
        if let Some(sight) = reluctant {
            return Verdict::Wait(format!("waits for {} to agree that this node founds the group", sight.name));
        }
        if view.unanswered > 0 && now < self.patience && self.expect.is_none() {
            let unanswered = counted(view.unanswered as u64, "peer");
            let timeout = Seconds(self.timeout);
            return Verdict::Wait(format!("waits {timeout} s for a first answer from {unanswered}"));
        }
        Verdict::Found {
            with: seen.into_iter().chain(self.supporters(view)).map(|sight| sight.server_id.clone()).collect(),
        }
    }

    /// Chooses the group with the most members, and among equals the smallest id.
    fn join(&self, view: &View, given_up: Option<&GroupId>) -> Option<Verdict> {
        let mut groups: SortedMap<&GroupId, Vec<&Sight>> = SortedMap::new();
        for sight in self.seen(view) {
            if let Some(group_id) = sight.presence.group_id.as_ref().filter(|id| Some(*id) != given_up) {
                groups.entry(group_id).or_default().push(sight);
            }
        }
        let (group_id, members) = groups.iter().max_by_key(|(id, members)| (members.len(), std::cmp::Reverse(**id)))?;
        let others = groups.keys().filter(|other| *other != group_id).map(|other| (*other).clone()).collect();
        let leader = members.iter().find_map(|member| member.presence.leader.as_ref());
        let leads = |sight: &&&Sight| Some(&sight.server_id) == leader;
        let link = members.iter().find(leads).and_then(|sight| sight.link);
        match link.or_else(|| members.iter().find_map(|sight| sight.link)) {
            Some(link) => Some(Verdict::Join { group_id: (*group_id).clone(), link, others }),
            None => Some(Verdict::Wait(format!("waits for a link to group {}", group_id.short()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(6);

    fn id(nth: usize) -> ServerId {
        ServerId::new(format!("server-{nth}")).unwrap()
    }

    fn search(nth: usize, expect: Option<u32>) -> Search {
        Search::new(id(nth), "default".to_owned(), expect, TIMEOUT, Time::ZERO)
    }

    fn sight(nth: usize, presence: GroupPresence) -> Sight {
        Sight {
            server_id: id(nth),
            name: format!("m{nth}"),
            address: "127.0.0.1:9101".parse().unwrap(),
            link: Some(LinkId(1 + 4 * nth as u64)),
            alive: true,
            group: "default".to_owned(),
            presence,
            load: (0, 0),
            implementation: Implementation::Native,
        }
    }

    fn lets(founder: usize, sees: u64) -> GroupPresence {
        GroupPresence { founder: Some(id(founder)), sees, ..GroupPresence::default() }
    }

    fn of_group(text: &str, leader: Option<usize>) -> GroupPresence {
        GroupPresence { group_id: GroupId::new(text), term: 1, leader: leader.map(id), ..GroupPresence::default() }
    }

    #[test]
    fn without_peers_it_founds_at_once() {
        let verdict = search(1, None).verdict(&View::default(), None, Time::ZERO);
        assert_eq!(verdict, Verdict::Found { with: vec![] });
    }

    #[test]
    fn peers_that_do_not_answer_are_waited_for_and_not_for_ever() {
        let view = View { unanswered: 1, ..View::default() };
        assert!(matches!(search(1, None).verdict(&view, None, Time::ZERO), Verdict::Wait(_)));
        assert!(matches!(search(1, None).verdict(&view, None, Time::ZERO + TIMEOUT), Verdict::Found { .. }));
    }

    #[test]
    fn the_smallest_founds_once_all_that_it_sees_let_it() {
        let later = Time::ZERO + TIMEOUT;
        let reluctant =
            View { masters: vec![sight(2, lets(1, 2)), sight(3, lets(2, 2))], unanswered: 0, ..View::default() };
        assert!(matches!(search(1, None).verdict(&reluctant, None, later), Verdict::Wait(_)));
        let willing =
            View { masters: vec![sight(2, lets(1, 3)), sight(3, lets(1, 3))], unanswered: 0, ..View::default() };
        assert_eq!(search(1, None).verdict(&willing, None, Time::ZERO), Verdict::Found { with: vec![id(2), id(3)] });
        // A master with a larger id never founds a group while it sees a smaller one, however long it waits.
        let small = View { masters: vec![sight(1, lets(1, 2))], unanswered: 0, ..View::default() };
        assert!(matches!(search(2, None).verdict(&small, None, later), Verdict::Wait(_)));
    }

    #[test]
    fn with_expect_it_waits_for_as_many_that_see_as_many() {
        let later = Time::ZERO + TIMEOUT * 100;
        let two = View { masters: vec![sight(2, lets(1, 2))], unanswered: 0, ..View::default() };
        assert!(matches!(search(1, Some(3)).verdict(&two, None, later), Verdict::Wait(why) if why.contains("sees 2")));
        let blind =
            View { masters: vec![sight(2, lets(1, 2)), sight(3, lets(1, 3))], unanswered: 0, ..View::default() };
        let verdict = search(1, Some(3)).verdict(&blind, None, later);
        assert!(matches!(verdict, Verdict::Wait(why) if why.contains("m2 sees only 2") && why.contains("--peer")));
        let three =
            View { masters: vec![sight(2, lets(1, 3)), sight(3, lets(1, 3))], unanswered: 1, ..View::default() };
        assert!(matches!(search(1, Some(3)).verdict(&three, None, Time::ZERO), Verdict::Found { .. }));
    }

    #[test]
    fn a_group_that_is_there_is_joined_at_its_leader() {
        let group = "00000000-aaaa";
        let masters =
            vec![sight(1, of_group(group, Some(2))), sight(2, of_group(group, Some(2))), sight(3, lets(1, 1))];
        let view = View { masters, unanswered: 5, ..View::default() };
        let Verdict::Join { group_id, link, others } = search(4, None).verdict(&view, None, Time::ZERO) else {
            panic!()
        };
        assert_eq!((group_id.as_str(), link, others), (group, LinkId(9), vec![]));
        let given_up = GroupId::new(group);
        let verdict = search(4, None).verdict(&view, given_up.as_ref(), Time::ZERO);
        assert!(!matches!(verdict, Verdict::Join { .. }), "a master that has left does not rejoin by itself");
    }

    #[test]
    fn of_two_groups_the_larger_is_joined_and_the_other_named() {
        let masters = vec![
            sight(1, of_group("00000000-aaaa", None)),
            sight(2, of_group("00000000-bbbb", None)),
            sight(3, of_group("00000000-bbbb", None)),
        ];
        let view = View { masters, unanswered: 0, ..View::default() };
        let Verdict::Join { group_id, others, .. } = search(4, None).verdict(&view, None, Time::ZERO) else { panic!() };
        assert_eq!(group_id.as_str(), "00000000-bbbb");
        assert_eq!(others, vec![GroupId::new("00000000-aaaa").unwrap()]);
    }

    #[test]
    fn masters_of_another_group_name_are_nobody() {
        let mut other = sight(1, of_group("00000000-aaaa", None));
        other.group = "lab".to_owned();
        let view = View { masters: vec![other], unanswered: 0, ..View::default() };
        assert_eq!(search(2, None).verdict(&view, None, Time::ZERO), Verdict::Found { with: vec![] });
    }

    fn view_of(masters: Vec<Sight>) -> View {
        View { masters, ..View::default() }
    }

    fn third_party(nth: usize, presence: GroupPresence) -> Sight {
        Sight { implementation: Implementation::ThirdParty, ..sight(nth, presence) }
    }

    #[test]
    fn nobody_waits_for_a_master_that_says_nothing_about_a_group_or_has_left_one() {
        for presence in [GroupPresence::default(), lets(2, 3)] {
            let view = view_of(vec![sight(1, presence), sight(3, lets(2, 2))]);
            assert_eq!(search(2, None).verdict(&view, None, Time::ZERO), Verdict::Found { with: vec![id(3)] });
        }
    }

    #[test]
    fn a_third_party_gets_one_timeout_to_found_or_admit_and_a_native_master_any_time() {
        for claim in [lets(1, 1), of_group("00000000-aaaa", Some(1))] {
            for implementation in [Implementation::ThirdParty, Implementation::Unknown, Implementation::Native] {
                let view = view_of(vec![Sight { implementation, ..sight(1, claim.clone()) }, sight(3, lets(2, 2))]);
                let mut search = search(2, None);
                let mut founds = |now| matches!(search.verdict(&view, None, now), Verdict::Found { .. });
                assert!(!founds(Time::ZERO));
                assert_eq!(founds(Time::ZERO + TIMEOUT), implementation == Implementation::ThirdParty);
            }
        }
    }

    #[test]
    fn a_third_party_counts_towards_expect_only_while_it_agrees() {
        let mut search = search(1, Some(2));
        let mut verdict = |presence, now| search.verdict(&view_of(vec![third_party(2, presence)]), None, now);
        for now in [Time::ZERO, Time::ZERO + TIMEOUT] {
            assert!(matches!(verdict(lets(2, 2), now), Verdict::Wait(_)));
            assert!(matches!(verdict(lets(1, 1), now), Verdict::Wait(_)));
            assert_eq!(verdict(lets(1, 2), now), Verdict::Found { with: vec![id(2)] });
        }
    }

    proptest! {
        // Each master sees the others with a random delay, and all see all. Two must never found a group.
        #[test]
        fn masters_that_see_each_other_found_one_group(steps in prop::collection::vec((0..3usize, 0..3usize), 1..60)) {
            let mut searches: Vec<Search> = (0..3).map(|nth| search(nth, None)).collect();
            let mut said = vec![GroupPresence { sees: 1, ..GroupPresence::default() }; 3];
            let mut seen: Vec<Vec<Option<GroupPresence>>> = vec![vec![None; 3]; 3];
            let mut founded = 0;
            for (looker, other) in steps {
                if looker != other {
                    // A heartbeat exchanges the current state of both.
                    seen[looker][other] = Some(said[other].clone());
                    seen[other][looker] = Some(said[looker].clone());
                }
                for nth in [looker, other] {
                    let masters = (0..3).filter_map(|peer| Some(sight(peer, seen[nth][peer].clone()?))).collect();
                    let view = View { masters, unanswered: 0, ..View::default() };
                    if said[nth].group_id.is_none() {
                        let verdict = searches[nth].verdict(&view, None, Time::ZERO + TIMEOUT);
                        said[nth] = searches[nth].presence(&view, false);
                        match verdict {
                            Verdict::Found { with } if !with.is_empty() => {
                                founded += 1;
                                said[nth] = of_group("00000000-aaaa", Some(nth));
                            }
                            _ => {}
                        }
                    }
                }
            }
            prop_assert!(founded <= 1, "{founded} groups were founded");
        }
    }
}
