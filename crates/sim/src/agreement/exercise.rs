//! Tests the archiving of consensus groups. In classroom exercises, a master that gets a new partner *archives* its old
//! group: it sets that group's state aside, so that it can form a new one.
//!
//! These invariants hold in every world:
//!
//! 1. **An outage or a partition archives no group.** A group stays as long as all masters have it on their disks.
//! 2. **No data is archived.** The ledger of an archived group has no setting and no lease.

use mutirao_core::Input;
use serde_json::Value;

use crate::context::InvariantResult;
use crate::machine::{MachineEvent, SimMachine};
use crate::network::HostId;
use crate::world::World;

impl World {
    /// Checks the invariants for a master that is about to archive its group, and lets it proceed.
    pub(crate) fn archive_group(&mut self, host: HostId) -> InvariantResult {
        let group_of = |it: &SimMachine| it.disk.stored.group.membership.as_ref().map(|it| it.group_id.clone());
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
        self.deliver(host, MachineEvent::Input(Input::GroupArchived(Ok(()))))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Kind;
    use crate::agreement::{AgreementPlan, SingleFounding};
    use crate::plan::{FaultPlan, Plan, SimProgram, masters};
    use crate::rng::SimRng;
    use crate::world::SimStep;

    const SECOND: Duration = Duration::from_secs(1);

    /// Builds a world of masters with the options used in the course's sprints. None of them runs yet.
    fn classroom(seed: u64, count: usize) -> World {
        println!("seed {seed}");
        let drawn = AgreementPlan::random(vec![0; count], SECOND / 4, &mut SimRng::new(seed));
        let mut world = World::new(Plan {
            kind: Kind::Group,
            interval: SECOND * 2,
            timeout: SECOND * 6,
            delay_min: Duration::ZERO,
            delay_max: SECOND / 50,
            sync_time: SECOND / 100,
            programs: masters(count, 0),
            masters: count,
            faults: FaultPlan::Everything,
            fault_every: SECOND * 4,
            agreement: Some(AgreementPlan { knows_group_size: false, single_founding: SingleFounding::Never, ..drawn }),
            is_exercise: true,
            ..Plan::draw(seed)
        });
        world.context.schedule_at(world.context.now, SimStep::PeriodicCheck);
        world
    }

    impl World {
        /// Runs until `is_done` holds, for at most `seconds`. Returns whether it holds.
        fn run_until_done(&mut self, seconds: u32, is_done: impl Fn(&World) -> bool) -> bool {
            let end = self.context.now + SECOND * seconds;
            while !is_done(self) && self.context.now < end {
                self.step().unwrap();
            }
            is_done(self)
        }

        fn start_with(&mut self, host: HostId, peers: Vec<HostId>) {
            self.context.plan.programs[host] = SimProgram::Master { peers };
            let at = self.context.random_time(0, 1000);
            self.context.schedule_at(at, SimStep::Start { host });
        }

        /// Stops all masters, starts those in `team` as each other's peers, and waits until they have a leader and are
        /// all voters.
        fn run_lesson(&mut self, team: &[HostId]) {
            self.crash_all();
            for host in team {
                self.start_with(*host, team.iter().copied().filter(|peer| peer != host).collect());
            }
            self.expect_leader(team);
        }

        fn expect_leader(&mut self, team: &[HostId]) {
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
            assert!(self.run_until_done(15, agree), "{team:?}: {:#?}", views(self));
            assert!(
                self.run_until_done(25, |world| views(world).iter().all(|it| it.voters.voters.contains(&it.raft_id)))
            );
            self.run_until_done(1, |_| false);
        }

        fn crash_all(&mut self) {
            (0..self.machines.len()).for_each(|host| self.crash(host, SECOND * 1_000_000).unwrap());
        }

        fn reset(&mut self, host: HostId) {
            self.crash_all();
            let machine = &mut self.machines[host];
            machine.disk.wipe(&mut self.context.rng);
            machine.expected_masters.clear();
            machine.disk_losses += 1;
        }

        fn archives(&self) -> u64 {
            self.machines.iter().map(|it| it.archives).sum()
        }
    }

    fn play_course(seed: u64) {
        // With four masters, run only two at a time. If all four ever formed one group, a later lesson without two of
        // them would look like an outage, not a change of partners.
        let (count, absent) = if seed.is_multiple_of(2) { (4, [2, 2]) } else { (3, [0, 1]) };
        let mut world = classroom(seed, count);
        for _day in 0..6 {
            let mut team = Vec::from_iter(0..count);
            for _ in 0..world.context.rng.one_of(&absent) {
                team.remove(world.context.rng.pick(team.len()));
            }
            if world.context.rng.chance(40) {
                let host = world.context.rng.one_of(&team);
                world.reset(host);
            }
            println!("{team:?}");
            world.run_lesson(&team);
        }
    }

    fn run_with_outages(seed: u64) {
        let team: Vec<HostId> = (0..2 + seed as usize % 3).collect();
        let mut world = classroom(seed, team.len());
        world.run_lesson(&team);
        world.inject_fault().unwrap();
        world.run_until_done(60, |_| false);
        assert_eq!(world.archives(), 0);
    }

    #[test]
    fn each_day_the_partners_elect_a_leader_within_15_s() {
        play_course(0);
    }

    #[test]
    fn outages_and_partitions_archive_no_group() {
        run_with_outages(1);
    }

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn many_courses_and_outages() {
        (0..30).for_each(play_course);
        (0..12).for_each(run_with_outages);
    }

    #[test]
    fn a_group_stays_without_a_peer_that_answers_with_the_same_group_name() {
        for (peers, name) in [(vec![], 0), (vec![3], 0), (vec![1, 2], 0), (vec![2], 1)] {
            let mut world = classroom(0, 4);
            world.run_lesson(&[0, 1]);
            world.crash_all();
            world.context.plan.agreement.as_mut().unwrap().group_of[2] = name;
            world.start_with(0, peers.clone());
            world.start_with(2, vec![0]);
            assert!(!world.run_until_done(15, |world| world.archives() > 0), "{peers:?}");
        }
    }

    #[test]
    fn the_old_group_of_a_third_master_does_not_hold_up_new_partners() {
        let mut world = classroom(0, 4);
        world.run_lesson(&[0, 1]);
        world.reset(1);
        world.start_with(0, vec![3]);
        world.start_with(1, vec![2]);
        world.run_until_done(5, |_| false);
        world.start_with(2, vec![1]);
        world.expect_leader(&[1, 2]);
    }
}
