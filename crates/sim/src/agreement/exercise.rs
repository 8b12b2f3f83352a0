//! Exercise groups, which a master sets aside for a new partner.
//!
//! The laws hold in every world:
//!
//! 1. **An outage or a partition sets no group aside.** While all masters have the same group on their disks, it stays.
//! 2. **No data is set aside.** The ledger has no setting and no lease.

use mutirao_core::CoreInput;
use serde_json::Value;

use crate::context::Check;
use crate::machine::{Event, Machine};
use crate::network::Host;
use crate::world::World;

impl World {
    /// Checks the laws for a master that is about to set its group aside, and lets it proceed.
    pub(crate) fn archive_group(&mut self, host: Host) -> Check {
        let group_of = |it: &Machine| it.disk.stored_group().membership.as_ref().map(|it| it.group_id.clone());
        let own = group_of(&self.machines[host]);
        if self.machines[..self.context.plan.masters].iter().all(|other| group_of(other) == own) {
            return Err(format!("master {host} sets its group aside, although all masters are still in it"));
        }
        let text = self.machines[host].node().and_then(|node| node.ledger_text()).unwrap_or_default();
        let ledger: Value = serde_json::from_str(&text).unwrap_or_default();
        if ["SETTINGS", "LEASES"].iter().any(|key| ledger[key].get(0).is_some()) {
            return Err(format!("master {host} sets aside a group with data: {text}"));
        }
        self.machines[host].archives += 1;
        self.tell(host, Event::Told(CoreInput::GroupArchived(Ok(()))))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Kind;
    use crate::agreement::{AgreementPlan, OneFounding};
    use crate::dice::Dice;
    use crate::plan::{FaultPlan, Plan, Program, masters};
    use crate::world::Step;

    const SECOND: Duration = Duration::from_secs(1);

    /// Masters with the options of the sprints. None of them runs yet.
    fn classroom(seed: u64, count: usize) -> World {
        println!("seed {seed}");
        let drawn = AgreementPlan::draw(vec![0; count], SECOND / 4, &mut Dice::new(seed));
        let mut world = World::new(Plan {
            kind: Kind::Group,
            interval: SECOND * 2,
            timeout: SECOND * 6,
            delay_min: Duration::ZERO,
            delay_max: SECOND / 50,
            sync: SECOND / 100,
            programs: masters(count, 0),
            masters: count,
            faults: FaultPlan::Everything,
            fault_every: SECOND * 4,
            agreement: Some(AgreementPlan { expected: false, one_founding: OneFounding::Never, ..drawn }),
            is_exercise: true,
            ..Plan::draw(seed)
        });
        world.context.at(world.context.now, Step::Survey);
        world
    }

    impl World {
        /// Runs until `is_done`, at most for so many seconds. Returns whether it is done.
        fn runs_until(&mut self, seconds: u32, is_done: impl Fn(&World) -> bool) -> bool {
            let end = self.context.now + SECOND * seconds;
            while !is_done(self) && self.context.now < end {
                self.step().unwrap();
            }
            is_done(self)
        }

        fn start_with(&mut self, host: Host, peers: Vec<Host>) {
            self.context.plan.programs[host] = Program::Master { peers };
            let at = self.context.soon(0, 1000);
            self.context.at(at, Step::Start { host });
        }

        /// Stops all masters, starts these as each other's peers, and waits until they agree and vote.
        fn lesson(&mut self, team: &[Host]) {
            self.switch_off();
            for host in team {
                self.start_with(*host, team.iter().copied().filter(|peer| peer != host).collect());
            }
            self.expect_leader(team);
        }

        fn expect_leader(&mut self, team: &[Host]) {
            let views = |world: &World| -> Vec<_> {
                team.iter().filter_map(|it| world.machines[*it].node()?.group_view()).collect()
            };
            let agree = |world: &World| {
                let all = views(world);
                all.len() == team.len()
                    && all
                        .iter()
                        .all(|it| it.leader.is_some() && it.leader == all[0].leader && it.group_id == all[0].group_id)
            };
            assert!(self.runs_until(15, agree), "{team:?}: {:#?}", views(self));
            assert!(self.runs_until(25, |world| views(world).iter().all(|it| it.voters.voters.contains(&it.raft_id))));
            self.runs_until(1, |_| false);
        }

        fn switch_off(&mut self) {
            (0..self.machines.len()).for_each(|host| self.crash(host, SECOND * 1_000_000).unwrap());
        }

        fn reset(&mut self, host: Host) {
            self.switch_off();
            let machine = &mut self.machines[host];
            machine.disk.lose(&mut self.context.dice);
            machine.occupants.clear();
            machine.losses += 1;
        }

        fn archives(&self) -> u64 {
            self.machines.iter().map(|it| it.archives).sum()
        }
    }

    fn play_course(seed: u64) {
        // Four masters work only in pairs. To two members of a group of four, the others' absence is an outage.
        let (count, absent) = if seed.is_multiple_of(2) { (4, [2, 2]) } else { (3, [0, 1]) };
        let mut world = classroom(seed, count);
        for _day in 0..6 {
            let mut team = Vec::from_iter(0..count);
            for _ in 0..world.context.dice.one_of(&absent) {
                team.remove(world.context.dice.pick(team.len()));
            }
            if world.context.dice.chance(40) {
                let host = world.context.dice.one_of(&team);
                world.reset(host);
            }
            println!("{team:?}");
            world.lesson(&team);
        }
    }

    fn suffer_outages(seed: u64) {
        let team: Vec<Host> = (0..2 + seed as usize % 3).collect();
        let mut world = classroom(seed, team.len());
        world.lesson(&team);
        world.fault().unwrap();
        world.runs_until(60, |_| false);
        assert_eq!(world.archives(), 0);
    }

    #[test]
    fn each_day_the_partners_elect_a_leader_within_15_s() {
        play_course(0);
    }

    #[test]
    fn outages_and_partitions_set_no_group_aside() {
        suffer_outages(1);
    }

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn many_courses_and_outages() {
        (0..30).for_each(play_course);
        (0..12).for_each(suffer_outages);
    }

    #[test]
    fn a_group_stays_without_a_peer_that_answers_with_the_same_group_name() {
        for (peers, name) in [(vec![], 0), (vec![3], 0), (vec![1, 2], 0), (vec![2], 1)] {
            let mut world = classroom(0, 4);
            world.lesson(&[0, 1]);
            world.switch_off();
            world.context.plan.agreement.as_mut().unwrap().of[2] = name;
            world.start_with(0, peers.clone());
            world.start_with(2, vec![0]);
            assert!(!world.runs_until(15, |world| world.archives() > 0), "{peers:?}");
        }
    }

    #[test]
    fn the_old_group_of_a_third_master_does_not_hold_up_new_partners() {
        let mut world = classroom(0, 4);
        world.lesson(&[0, 1]);
        world.reset(1);
        world.start_with(0, vec![3]);
        world.start_with(1, vec![2]);
        world.runs_until(5, |_| false);
        world.start_with(2, vec![1]);
        world.expect_leader(&[1, 2]);
    }
}
