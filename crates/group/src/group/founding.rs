//! Founding and joining a group: decides what a master without a group does.
//!
//! Two masters that start together must not found two groups. Each master therefore nominates a founder in its
//! heartbeats: the smallest id it can see. A master founds the group only if every master it sees nominates it, and
//! never while it can still see another master that it has nominated. If the network is partitioned at the very first
//! start, both sides may still found a group; `--expect` prevents that.
//!
//! A peer that does not participate must not block the founding. Peers whose heartbeats carry no group information are
//! ignored. A third-party program that does send some gets one timeout to found a group or admit this node, and
//! afterwards counts only if it agrees with the others' nominee. A native master is awaited for as long as it is ALIVE.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::{Implementation, MasterView, Participation, RegistryView};
use mutirao_wire::text::counted;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{GroupId, GroupPresence, ServerId};

/// What a master without a group does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FoundingStep {
    /// Wait, for this reason.
    Wait(String),
    /// Found a group. The masters in `with` have nominated this node as founder, and become voters as soon as they have
    /// joined.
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

/// What a master without a group remembers while it decides whether to join one, found one or wait: whom it has
/// nominated as founder, and how long it still waits for other masters.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct GroupSearch {
    own_id: ServerId,
    group: String,
    expect: Option<u32>,
    /// The deadline for peers that have not answered yet.
    wait_until: Time,
    timeout: Duration,
    /// The master nominated to found the group, and when it was nominated. `None` if there is a group to join.
    nominee: (Option<ServerId>, Time),
    /// The third-party masters, each with the deadline for waiting for it, or `None` once that has passed.
    third_parties: BTreeMap<ServerId, Option<Time>>,
}

impl GroupSearch {
    /// Starts a search. `timeout` is how long to wait for silent peers.
    pub(super) fn new(
        own_id: ServerId,
        group: String,
        expect: Option<u32>,
        timeout: Duration,
        now: Time,
    ) -> GroupSearch {
        let nominee = (Some(own_id.clone()), now);
        GroupSearch {
            own_id,
            group,
            expect,
            wait_until: now + timeout,
            timeout,
            nominee,
            third_parties: BTreeMap::new(),
        }
    }

    /// The ALIVE masters with the same group name that are in a group or looking for one.
    fn participants<'a>(&'a self, view: &'a RegistryView) -> impl Iterator<Item = &'a MasterView> {
        let is_active = |master: &MasterView| {
            Participation::from_presence(&master.server_id, &master.presence) == Participation::Active
        };
        view.masters.iter().filter(move |master| master.alive && master.group == self.group && is_active(master))
    }

    /// The masters whose nominations count: all of `participants`, except third-party masters whose timeout has
    /// expired.
    fn awaited<'a>(&'a self, view: &'a RegistryView) -> impl Iterator<Item = &'a MasterView> {
        self.participants(view).filter(|master| !self.is_overdue(master))
    }

    /// The third-party masters whose timeout has expired, but which nominate the same founder as this node.
    fn supporters<'a>(&'a self, view: &'a RegistryView) -> impl Iterator<Item = &'a MasterView> {
        let agrees = |MasterView { presence, .. }: &MasterView| {
            presence.founder.is_some()
                && presence.founder == self.nominee.0
                && presence.sees >= self.expect.unwrap_or(0).into()
        };
        self.participants(view).filter(move |master| self.is_overdue(master) && agrees(master))
    }

    fn is_overdue(&self, master: &MasterView) -> bool {
        self.third_parties.get(&master.server_id) == Some(&None)
    }

    /// Starts a timeout for each newly seen third-party master, and marks the timeouts that have expired. A restart of
    /// that master does not reset its timeout.
    fn update_third_party_timeouts(&mut self, view: &RegistryView, now: Time) {
        self.third_parties
            .retain(|id, _| view.master(id).is_some_and(|it| it.implementation != Implementation::Native));
        for master in view.masters.iter().filter(|master| master.implementation == Implementation::ThirdParty) {
            let until = self.third_parties.entry(master.server_id.clone()).or_insert(Some(now + self.timeout));
            until.take_if(|until| *until <= now);
        }
    }

    /// The group information to send in heartbeats during the search. If `stays_out` is set, this node will not join
    /// any group, so it nominates another master as founder, never itself.
    pub(super) fn presence(&self, view: &RegistryView, stays_out: bool) -> GroupPresence {
        let sees = 1 + self.awaited(view).chain(self.supporters(view)).count() as u64;
        let others =
            self.awaited(view).filter(|master| master.presence.group_id.is_none()).map(|master| &master.server_id);
        let founder = if stays_out { others.min().cloned() } else { self.nominee.0.clone() };
        GroupPresence { group_id: None, term: 0, leader: None, founder, sees }
    }

    /// Nominates the master with the smallest visible id as founder. The previous nominee may have founded a group
    /// without this node's knowledge, so the nomination changes only once that master has disappeared, has a group or
    /// nominates another, or after a timeout.
    fn choose_founder(&mut self, view: &RegistryView, now: Time) {
        let without = self.awaited(view).filter(|master| master.presence.group_id.is_none());
        let best = without.map(|master| &master.server_id).chain([&self.own_id]).min().unwrap_or(&self.own_id).clone();
        let before = self.nominee.0.as_ref();
        let since = self.nominee.1;
        let may_have_founded = before.is_some_and(|before| {
            let master = self.awaited(view).find(|master| master.server_id == *before);
            master.is_some_and(|master| {
                let presence = &master.presence;
                presence.group_id.is_none() && presence.founder.as_ref().is_none_or(|founder| founder == before)
            })
        });
        if before != Some(&best) && !(may_have_founded && since + self.timeout > now) {
            self.nominee = (Some(best), now);
        }
    }

    /// Decides what to do next. `left_group` is never rejoined.
    pub(super) fn next_step(&mut self, view: &RegistryView, left_group: Option<&GroupId>, now: Time) -> FoundingStep {
        self.update_third_party_timeouts(view, now);
        if let Some(join) = self.join(view, left_group) {
            self.nominee = (None, now);
            return join;
        }
        self.choose_founder(view, now);
        let seen: Vec<&MasterView> = self.awaited(view).filter(|master| master.presence.group_id.is_none()).collect();
        let sees = 1 + seen.len() + self.supporters(view).count();
        if let Some(expect) = self.expect {
            let waits = format!("waiting for {expect} masters to see each other, as set by --expect");
            let remedy = "each of them must name the others with --peer, or be named by them";
            if sees < expect as usize {
                return FoundingStep::Wait(format!("{waits}; this node sees {sees}; {remedy}"));
            }
            if let Some(MasterView { name, presence, .. }) = seen.iter().find(|it| it.presence.sees < u64::from(expect))
            {
                return FoundingStep::Wait(format!("{waits}; {name} sees only {}; {remedy}", presence.sees));
            }
        }
        if let Some(other) = self.nominee.0.as_ref().filter(|other| **other != self.own_id) {
            return FoundingStep::Wait(format!(
                "waiting for {} to found the group, because its id is the smallest",
                other.short()
            ));
        }
        let dissenter = seen.iter().find(|master| master.presence.founder.as_ref() != Some(&self.own_id));
        if let Some(master) = dissenter {
            return FoundingStep::Wait(format!("waiting for {} to agree that this node founds the group", master.name));
        }
        if view.unanswered > 0 && now < self.wait_until && self.expect.is_none() {
            let unanswered = counted(view.unanswered as u64, "peer");
            let timeout = Seconds(self.timeout);
            return FoundingStep::Wait(format!("waiting up to {timeout} s for a first answer from {unanswered}"));
        }
        FoundingStep::Found {
            with: seen.into_iter().chain(self.supporters(view)).map(|master| master.server_id.clone()).collect(),
        }
    }

    /// Chooses the group with the most members, breaking ties by the smallest id.
    fn join(&self, view: &RegistryView, left_group: Option<&GroupId>) -> Option<FoundingStep> {
        let mut groups: BTreeMap<&GroupId, Vec<&MasterView>> = BTreeMap::new();
        for master in self.awaited(view) {
            if let Some(group_id) = master.presence.group_id.as_ref().filter(|id| Some(*id) != left_group) {
                groups.entry(group_id).or_default().push(master);
            }
        }
        let (group_id, members) = groups.iter().max_by_key(|(id, members)| (members.len(), std::cmp::Reverse(**id)))?;
        let others = groups.keys().filter(|other| *other != group_id).map(|other| (*other).clone()).collect();
        let leader = members.iter().find_map(|member| member.presence.leader.as_ref());
        let leads = |master: &&&MasterView| Some(&master.server_id) == leader;
        let link = members.iter().find(leads).and_then(|master| master.link);
        match link.or_else(|| members.iter().find_map(|master| master.link)) {
            Some(link) => Some(FoundingStep::Join { group_id: (*group_id).clone(), link, others }),
            None => Some(FoundingStep::Wait(format!("waiting for a connection to group {}", group_id.short()))),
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

    fn search(nth: usize, expect: Option<u32>) -> GroupSearch {
        GroupSearch::new(id(nth), "default".to_owned(), expect, TIMEOUT, Time::ZERO)
    }

    fn master_view(nth: usize, presence: GroupPresence) -> MasterView {
        MasterView {
            server_id: id(nth),
            name: format!("m{nth}"),
            address: "127.0.0.1:9101".parse().unwrap(),
            link: Some(LinkId(1 + 4 * nth as u64)),
            alive: true,
            has_left: false,
            group: "default".to_owned(),
            presence,
            load: (0, 0),
            implementation: Implementation::Native,
        }
    }

    fn nominates(founder: usize, sees: u64) -> GroupPresence {
        GroupPresence { founder: Some(id(founder)), sees, ..GroupPresence::default() }
    }

    fn of_group(text: &str, leader: Option<usize>) -> GroupPresence {
        GroupPresence { group_id: GroupId::new(text), term: 1, leader: leader.map(id), ..GroupPresence::default() }
    }

    #[test]
    fn a_master_without_peers_founds_a_group_at_once() {
        let verdict = search(1, None).next_step(&RegistryView::default(), None, Time::ZERO);
        assert_eq!(verdict, FoundingStep::Found { with: vec![] });
    }

    #[test]
    fn silent_peers_are_awaited_only_until_the_timeout() {
        let view = RegistryView { unanswered: 1, ..RegistryView::default() };
        assert!(matches!(search(1, None).next_step(&view, None, Time::ZERO), FoundingStep::Wait(_)));
        assert!(matches!(search(1, None).next_step(&view, None, Time::ZERO + TIMEOUT), FoundingStep::Found { .. }));
    }

    #[test]
    fn the_smallest_id_founds_once_all_visible_masters_nominate_it() {
        let later = Time::ZERO + TIMEOUT;
        let dissenting_view = RegistryView {
            masters: vec![master_view(2, nominates(1, 2)), master_view(3, nominates(2, 2))],
            unanswered: 0,
            ..RegistryView::default()
        };
        assert!(matches!(search(1, None).next_step(&dissenting_view, None, later), FoundingStep::Wait(_)));
        let willing = RegistryView {
            masters: vec![master_view(2, nominates(1, 3)), master_view(3, nominates(1, 3))],
            unanswered: 0,
            ..RegistryView::default()
        };
        assert_eq!(
            search(1, None).next_step(&willing, None, Time::ZERO),
            FoundingStep::Found { with: vec![id(2), id(3)] }
        );
        // A master with a larger id never founds a group while it sees a smaller one, however long it waits.
        let small =
            RegistryView { masters: vec![master_view(1, nominates(1, 2))], unanswered: 0, ..RegistryView::default() };
        assert!(matches!(search(2, None).next_step(&small, None, later), FoundingStep::Wait(_)));
    }

    #[test]
    fn expect_waits_until_that_many_masters_see_each_other() {
        let later = Time::ZERO + TIMEOUT * 100;
        let two =
            RegistryView { masters: vec![master_view(2, nominates(1, 2))], unanswered: 0, ..RegistryView::default() };
        assert!(
            matches!(search(1, Some(3)).next_step(&two, None, later), FoundingStep::Wait(why) if why.contains("sees 2"))
        );
        let blind = RegistryView {
            masters: vec![master_view(2, nominates(1, 2)), master_view(3, nominates(1, 3))],
            unanswered: 0,
            ..RegistryView::default()
        };
        let verdict = search(1, Some(3)).next_step(&blind, None, later);
        assert!(matches!(verdict, FoundingStep::Wait(why) if why.contains("m2 sees only 2") && why.contains("--peer")));
        let three = RegistryView {
            masters: vec![master_view(2, nominates(1, 3)), master_view(3, nominates(1, 3))],
            unanswered: 1,
            ..RegistryView::default()
        };
        assert!(matches!(search(1, Some(3)).next_step(&three, None, Time::ZERO), FoundingStep::Found { .. }));
    }

    #[test]
    fn an_existing_group_is_joined_through_its_leader() {
        let group = "00000000-aaaa";
        let masters = vec![
            master_view(1, of_group(group, Some(2))),
            master_view(2, of_group(group, Some(2))),
            master_view(3, nominates(1, 1)),
        ];
        let view = RegistryView { masters, unanswered: 5, ..RegistryView::default() };
        let FoundingStep::Join { group_id, link, others } = search(4, None).next_step(&view, None, Time::ZERO) else {
            panic!()
        };
        assert_eq!((group_id.as_str(), link, others), (group, LinkId(9), vec![]));
        let left_group = GroupId::new(group);
        let verdict = search(4, None).next_step(&view, left_group.as_ref(), Time::ZERO);
        assert!(!matches!(verdict, FoundingStep::Join { .. }), "a master that has left does not rejoin by itself");
    }

    #[test]
    fn of_two_groups_the_larger_is_joined_and_the_other_named() {
        let masters = vec![
            master_view(1, of_group("00000000-aaaa", None)),
            master_view(2, of_group("00000000-bbbb", None)),
            master_view(3, of_group("00000000-bbbb", None)),
        ];
        let view = RegistryView { masters, unanswered: 0, ..RegistryView::default() };
        let FoundingStep::Join { group_id, others, .. } = search(4, None).next_step(&view, None, Time::ZERO) else {
            panic!()
        };
        assert_eq!(group_id.as_str(), "00000000-bbbb");
        assert_eq!(others, vec![GroupId::new("00000000-aaaa").unwrap()]);
    }

    #[test]
    fn masters_with_another_group_name_are_ignored() {
        let mut other = master_view(1, of_group("00000000-aaaa", None));
        other.group = "lab".to_owned();
        let view = RegistryView { masters: vec![other], unanswered: 0, ..RegistryView::default() };
        assert_eq!(search(2, None).next_step(&view, None, Time::ZERO), FoundingStep::Found { with: vec![] });
    }

    fn view_of(masters: Vec<MasterView>) -> RegistryView {
        RegistryView { masters, ..RegistryView::default() }
    }

    fn third_party(nth: usize, presence: GroupPresence) -> MasterView {
        MasterView { implementation: Implementation::ThirdParty, ..master_view(nth, presence) }
    }

    #[test]
    fn masters_that_report_no_group_state_or_have_left_are_not_awaited() {
        for presence in [GroupPresence::default(), nominates(2, 3)] {
            let view = view_of(vec![master_view(1, presence), master_view(3, nominates(2, 2))]);
            assert_eq!(search(2, None).next_step(&view, None, Time::ZERO), FoundingStep::Found { with: vec![id(3)] });
        }
    }

    #[test]
    fn a_third_party_gets_one_timeout_to_found_or_admit_and_a_native_master_any_time() {
        for claim in [nominates(1, 1), of_group("00000000-aaaa", Some(1))] {
            for implementation in [Implementation::ThirdParty, Implementation::Unknown, Implementation::Native] {
                let view = view_of(vec![
                    MasterView { implementation, ..master_view(1, claim.clone()) },
                    master_view(3, nominates(2, 2)),
                ]);
                let mut search = search(2, None);
                let mut founds = |now| matches!(search.next_step(&view, None, now), FoundingStep::Found { .. });
                assert!(!founds(Time::ZERO));
                assert_eq!(founds(Time::ZERO + TIMEOUT), implementation == Implementation::ThirdParty);
            }
        }
    }

    #[test]
    fn a_third_party_counts_towards_expect_only_while_it_agrees() {
        let mut search = search(1, Some(2));
        let mut verdict = |presence, now| search.next_step(&view_of(vec![third_party(2, presence)]), None, now);
        for now in [Time::ZERO, Time::ZERO + TIMEOUT] {
            assert!(matches!(verdict(nominates(2, 2), now), FoundingStep::Wait(_)));
            assert!(matches!(verdict(nominates(1, 1), now), FoundingStep::Wait(_)));
            assert_eq!(verdict(nominates(1, 2), now), FoundingStep::Found { with: vec![id(2)] });
        }
    }

    proptest! {
        // All masters see each other, with random delays. At most one may found a group.
        #[test]
        fn masters_that_see_each_other_found_one_group(steps in prop::collection::vec((0..3usize, 0..3usize), 1..60)) {
            let mut searches: Vec<GroupSearch> = (0..3).map(|nth| search(nth, None)).collect();
            let mut presences = vec![GroupPresence { sees: 1, ..GroupPresence::default() }; 3];
            let mut seen: Vec<Vec<Option<GroupPresence>>> = vec![vec![None; 3]; 3];
            let mut founded = 0;
            for (observer, other) in steps {
                if observer != other {
                    // A heartbeat exchanges the current state of both masters.
                    seen[observer][other] = Some(presences[other].clone());
                    seen[other][observer] = Some(presences[observer].clone());
                }
                for nth in [observer, other] {
                    let masters = (0..3).filter_map(|peer| Some(master_view(peer, seen[nth][peer].clone()?))).collect();
                    let view = RegistryView { masters, unanswered: 0, ..RegistryView::default() };
                    if presences[nth].group_id.is_none() {
                        let verdict = searches[nth].next_step(&view, None, Time::ZERO + TIMEOUT);
                        presences[nth] = searches[nth].presence(&view, false);
                        match verdict {
                            FoundingStep::Found { with } if !with.is_empty() => {
                                founded += 1;
                                presences[nth] = of_group("00000000-aaaa", Some(nth));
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
