//! The faults of a world, and their end.

use std::time::Duration;

use mutirao_state_machine::{Command, Input, LoadSample};
use mutirao_wire::Permille;
use mutirao_wire::time::Time;

use super::Kind;
use super::agreement::LULL;
use super::context::Check;
use super::machine::{Event, Process};
use super::network::{Host, Port};
use super::plan::{FaultPlan, Plan, Program};
use super::world::{Step, World};

impl World {
    /// Schedules the first phase.
    pub(super) fn schedule_faults(&mut self) {
        let context = &mut self.context;
        if !matches!(context.plan.faults, FaultPlan::Nothing) {
            context.at(Time::ZERO + context.plan.first_fault, Step::Fault);
        }
        if context.plan.kind == Kind::Copies && matches!(context.plan.faults, FaultPlan::Everything) {
            let Plan { masters, safety, timeout, .. } = context.plan;
            let host = context.dice.pick(masters);
            let down = context.dice.duration(timeout / 10, timeout * 3);
            let at = Time::ZERO + context.dice.duration(safety / 4, safety * 9 / 10);
            context.at(at, Step::Lose { host, down });
        }
        if !matches!(context.plan.faults, FaultPlan::Cuts { .. }) {
            context.at(Time::ZERO + context.plan.safety, Step::EndFaults);
        }
    }

    /// Injects the next fault.
    pub(super) fn fault(&mut self) -> Check {
        let context = &mut self.context;
        if context.calm.is_some() {
            return Ok(());
        }
        if context.now < context.lull {
            context.at(context.lull, Step::Fault);
            return Ok(());
        }
        context.tally.faults += 1;
        if let FaultPlan::Cuts { times, longest, pause } = context.plan.faults {
            self.short_cut(times, longest, pause);
            return Ok(());
        }
        if let FaultPlan::OneAtATime { repair } = context.plan.faults {
            return if context.plan.kind == Kind::Fleet {
                self.gentle_fault(repair)
            } else {
                self.single_fault(repair)
            };
        }
        let timeout = context.plan.timeout;
        let now = context.now;
        let hosts = self.machines.len();
        let dice = &mut context.dice;
        let host = dice.pick(hosts);
        let other = dice.pick(hosts);
        let master = dice.pick(context.plan.masters);
        let most = if dice.chance(80) { timeout * 2 } else { timeout * 6 };
        let long = dice.duration(Duration::from_millis(1), most);
        let short = dice.duration(Duration::from_millis(1), timeout);
        match dice.pick(18) {
            0 => self.cut_between(host, other, true),
            1 | 2 => self.cut_between(host, other, false),
            3 => (0..hosts).for_each(|peer| self.cut_between(host, peer, true)),
            4 => self.heal(Duration::ZERO),
            5 | 6 => {
                let conns = context.network.conns_of(host);
                if !conns.is_empty() {
                    let conn = dice.one_of(&conns);
                    context.network.break_up(conn, now);
                }
            }
            7 => self.crash(host, long)?,
            8 => self.crash(master, long)?,
            9 => {
                // Workers stop waiting for their owner, and a group may lose its majority.
                let forgotten = context.plan.loans.as_ref().map_or(Duration::ZERO, |loans| loans.forget_owner);
                self.crash(master, forgotten + long)?;
            }
            10 => {
                for master in 0..self.context.plan.masters {
                    if self.context.dice.chance(80) {
                        self.crash(master, short)?;
                    }
                }
            }
            11 => self.pause(host, long),
            12 => self.tell_to_stop(host)?,
            13 => self.machines[master].disk.failing_until = now + long,
            14 => self.machines[master].disk.slow = (now + long * 2, short),
            15 if context.plan.agreement.as_ref().is_some_and(|plan| plan.loses_state) => {
                // Long enough for all masters to return and vote.
                context.lull = now + timeout * 8 + LULL;
                context.at(context.lull, Step::Lose { host: master, down: long });
                self.heal(Duration::ZERO);
            }
            16 => {
                let cpu = Permille::new(dice.between(0, 1000));
                self.tell(master, Event::Told(Input::LoadSample(LoadSample { cpu, memory: cpu }).into()))?;
            }
            _ => {
                for n in 0..8_u8 {
                    let port = if n % 2 == 0 { Port::Discovery } else { Port::Gossip };
                    context.network.datagram(host, other, port, &[n, 0xff, b'{'], now);
                }
            }
        }
        let context = &mut self.context;
        if context.dice.chance(50) {
            let wait = context.dice.duration(Duration::from_millis(1), timeout * 2);
            context.at(now + wait, Step::Heal { length: Duration::ZERO });
        }
        let mean = context.plan.fault_every;
        let wait = context.dice.duration(mean / 4, mean * 2);
        context.at(now + wait, Step::Fault);
        Ok(())
    }

    /// Pauses a node for this time, unless it is paused already.
    pub(super) fn pause(&mut self, host: Host, length: Duration) {
        if let Process::Node { paused: paused @ None, .. } = &mut self.machines[host].process {
            *paused = Some(self.context.now);
            self.context.at(self.context.now + length, Step::Resume { host });
        }
    }

    pub(super) fn tell_to_stop(&mut self, host: Host) -> Check {
        self.machines[host].told_to_stop();
        self.tell(host, Event::Told(Input::Command(Command::Stop).into()))
    }

    /// Crashes a machine and deletes or restores its data directory, if its group has a majority without it: the lost
    /// member never comes back.
    pub(super) fn lose_state(&mut self, host: Host, down: Duration) -> Check {
        if self.context.plan.kind == Kind::Copies {
            return self.destroy_disk(host, down);
        }
        if self.context.calm.is_some() || !self.can_lose(host) {
            return Ok(());
        }
        self.context.tally.lost += 1;
        self.crash(host, down)?;
        if self.context.plan.restores() {
            self.restore(host);
        } else {
            self.machines[host].disk.lose(&mut self.context.dice);
        }
        Ok(())
    }

    /// Puts the oldest copy of its disk back into a machine that is down. Some copies are used again later.
    pub(super) fn restore(&mut self, host: Host) {
        let machine = &mut self.machines[host];
        let Some(backup) = machine.backup.take() else { return };
        machine.backup = machine.life.is_multiple_of(2).then(|| backup.clone());
        machine.disk.restore(backup);
        // The store skips start numbers when it finds a copy.
        machine.life += 100;
        machine.lineage.restored = machine.life as u32 + 1;
        machine.lineage.is_catching_up = true;
    }

    /// Whether the group can lose this member for good: all masters run, vote and agree on the members.
    pub(super) fn can_lose(&self, host: Host) -> bool {
        let masters = self.context.plan.masters;
        let view = |host: Host| self.machines[host].node().and_then(|node| node.group_view());
        let Some(lost) = view(host) else { return false };
        let sets = &lost.voters;
        let whole = sets.voters.len() == masters && sets.voters_outgoing.is_empty();
        let alike = |host| {
            view(host).is_some_and(|view| {
                view.group_id == lost.group_id && view.voters == *sets && sets.voters.contains(&view.raft_id)
            })
        };
        whole && masters >= 3 && (0..masters).all(alike)
    }

    pub(super) fn cut_between(&mut self, a: Host, b: Host, both: bool) {
        self.context.tally.cuts += u64::from(a != b);
        self.context.network.cut(a, b);
        if both {
            self.context.network.cut(b, a);
        }
    }

    /// Ends all cuts, of which the longest has lasted for `length`, or zero for random ones.
    pub(super) fn heal(&mut self, length: Duration) {
        self.context.network.heal(length, self.context.now);
        if !length.is_zero() {
            self.break_some();
        }
    }

    /// Crashes a machine, and starts it again after this time. Clients never crash, because the invariants depend on
    /// what they know.
    pub(super) fn crash(&mut self, host: Host, down: Duration) -> Check {
        if self.context.plan.is_client(host) || self.machines[host].is_down() {
            return Ok(());
        }
        self.context.tally.crashes += 1;
        self.take_down(host, down)
    }

    /// Ends a node that was told to stop. Its last messages are delivered before its sockets close.
    pub(super) fn leave(&mut self, host: Host) -> Check {
        let machine = &mut self.machines[host];
        if machine.guests.is_some() {
            machine.guests = machine.node().map(|node| node.kept_guests());
        }
        for conn in self.context.network.conns_of(host) {
            self.context.close(host, conn);
        }
        let down = self.context.dice.duration(Duration::from_millis(1), self.context.plan.timeout * 2);
        self.take_down(host, down)
    }

    fn take_down(&mut self, host: Host, down: Duration) -> Check {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        machine.process = Process::Down;
        machine.executor.crash();
        machine.orphan_instances(context.now);
        machine.disk.crash(context.now, &mut context.dice)?;
        if context.plan.restores() && machine.backup.is_none() {
            machine.backup = Some(machine.disk.back_up());
        }
        context.oracles.all().for_each(|oracle| oracle.ended(host, context.now));
        context.network.host_down(host, context.now);
        context.at(context.now + down, Step::Start { host });
        Ok(())
    }

    /// Ends all faults.
    pub(super) fn end_faults(&mut self) -> Check {
        let now = self.context.now;
        self.context.calm = Some(now);
        self.context.network.calm();
        self.heal(Duration::ZERO);
        for host in 0..self.machines.len() {
            let machine = &mut self.machines[host];
            machine.disk.heal();
            if let Process::Actor(it) = &mut machine.process {
                it.calm(&mut self.context);
            }
            match &mut self.context.plan.programs[host] {
                // Nothing else ends the loans of masters that never return workers.
                Program::ForeignMaster(behaviour) if behaviour.keeps => {
                    machine.gone = true;
                    self.crash(host, Duration::ZERO)?;
                }
                Program::Worker { home, masters, .. } if self.context.plan.anew => {
                    *masters = vec![*home];
                    self.crash(host, Duration::ZERO)?;
                }
                _ => {}
            }
            self.context.at(now, Step::Resume { host });
            self.context.at(now, Step::Start { host });
            self.settle(host)?;
        }
        Ok(())
    }

    /// Cuts off one or both workers from the master for a harmless time, and schedules the next cut after a pause in
    /// which both sides can recover.
    fn short_cut(&mut self, times: u64, longest: Duration, pause: Duration) {
        let dice = &mut self.context.dice;
        // Make half of the cuts nearly as long as is harmless, because errors are most likely there.
        let least = if dice.chance(50) { longest * 19 / 20 } else { Duration::from_millis(1) };
        let length = dice.duration(least, longest);
        let next = length + dice.duration(pause, pause * 3 / 2);
        let workers: &[Host] = [&[1, 2][..], &[1, 2], &[1], &[2]][dice.pick(4)];
        for worker in workers {
            match self.context.dice.pick(3) {
                0 => self.cut_between(*worker, 0, false),
                1 => self.cut_between(0, *worker, false),
                _ => self.cut_between(*worker, 0, true),
            }
        }
        self.break_some();
        let context = &mut self.context;
        context.at(context.now + length, Step::Heal { length });
        context.at(context.now + next, if context.tally.faults < times { Step::Fault } else { Step::EndFaults });
    }

    /// Sometimes breaks the connections of the master, which loses the last data in transit, or lets them die silently.
    /// During a cut, a side notices a break only when it sends.
    fn break_some(&mut self) {
        let context = &mut self.context;
        for conn in context.network.conns_of(0) {
            match context.dice.pick(8) {
                0 => context.network.break_up(conn, context.now),
                1 => context.network.mute(conn),
                _ => {}
            }
        }
    }
}
