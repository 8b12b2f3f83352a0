//! Injects faults into a world during the first (*safety*) phase of a simulation. Ends them for the second (*liveness*)
//! phase, in which the cluster must recover.

use std::time::Duration;

use mutirao_core::Input;
use mutirao_state_machine::{Command, LoadSample};
use mutirao_wire::Permille;
use mutirao_wire::time::Time;

use super::Kind;
use super::agreement::QUIET_PERIOD;
use super::context::InvariantResult;
use super::machine::{MachineEvent, MachineProcess};
use super::network::{HostId, UdpPort};
use super::plan::{FaultPlan, Plan, SimProgram};
use super::world::{SimStep, World};

impl World {
    /// Schedules the faults of the safety phase.
    pub(super) fn schedule_faults(&mut self) {
        let context = &mut self.context;
        if !matches!(context.plan.faults, FaultPlan::Nothing) {
            context.schedule_at(Time::ZERO + context.plan.first_fault, SimStep::Fault);
        }
        if context.plan.kind == Kind::Copies && matches!(context.plan.faults, FaultPlan::Everything) {
            let Plan { masters, safety, timeout, .. } = context.plan;
            let host = context.rng.pick(masters);
            let down = context.rng.duration(timeout / 10, timeout * 3);
            let at = Time::ZERO + context.rng.duration(safety / 4, safety * 9 / 10);
            context.schedule_at(at, SimStep::LoseDisk { host, down });
        }
        if !matches!(context.plan.faults, FaultPlan::Cuts { .. }) {
            context.schedule_at(Time::ZERO + context.plan.safety, SimStep::EndFaults);
        }
    }

    /// Injects the next fault.
    pub(super) fn inject_fault(&mut self) -> InvariantResult {
        let context = &mut self.context;
        if context.faults_stopped_at.is_some() {
            return Ok(());
        }
        if context.now < context.quiet_until {
            context.schedule_at(context.quiet_until, SimStep::Fault);
            return Ok(());
        }
        context.tally.faults += 1;
        if let FaultPlan::Cuts { times, longest, pause } = context.plan.faults {
            self.inject_brief_partition(times, longest, pause);
            return Ok(());
        }
        if let FaultPlan::OneAtATime { repair } = context.plan.faults {
            return if context.plan.kind == Kind::Apps {
                self.inject_master_fault(repair)
            } else {
                self.inject_single_fault(repair)
            };
        }
        let timeout = context.plan.timeout;
        let now = context.now;
        let hosts = self.machines.len();
        let rng = &mut context.rng;
        let host = rng.pick(hosts);
        let other = rng.pick(hosts);
        let master = rng.pick(context.plan.masters);
        let most = if rng.chance(80) { timeout * 2 } else { timeout * 6 };
        let long = rng.duration(Duration::from_millis(1), most);
        let short = rng.duration(Duration::from_millis(1), timeout);
        match rng.pick(18) {
            0 => self.cut_between(host, other, true),
            1 | 2 => self.cut_between(host, other, false),
            3 => (0..hosts).for_each(|peer| self.cut_between(host, peer, true)),
            4 => self.heal(Duration::ZERO),
            5 | 6 => {
                let conns = context.network.conns_of(host);
                if !conns.is_empty() {
                    let conn = rng.one_of(&conns);
                    context.network.break_connection(conn, now);
                }
            }
            7 => self.crash(host, long)?,
            8 => self.crash(master, long)?,
            9 => {
                // Keep the master down for so long that its lent workers stop waiting for it, and its group may lose
                // its majority.
                let forgotten = context.plan.loans.as_ref().map_or(Duration::ZERO, |loans| loans.forget_owner);
                self.crash(master, forgotten + long)?;
            }
            10 => {
                for master in 0..self.context.plan.masters {
                    if self.context.rng.chance(80) {
                        self.crash(master, short)?;
                    }
                }
            }
            11 => self.pause(host, long),
            12 => self.request_stop(host)?,
            13 => self.machines[master].disk.failing_until = now + long,
            14 => self.machines[master].disk.slowdown = (now + long * 2, short),
            15 if context.plan.agreement.as_ref().is_some_and(|plan| plan.loses_state) => {
                // Wait long enough for all masters to restart and become voters.
                context.quiet_until = now + timeout * 8 + QUIET_PERIOD;
                context.schedule_at(context.quiet_until, SimStep::LoseDisk { host: master, down: long });
                self.heal(Duration::ZERO);
            }
            16 => {
                let cpu = Permille::new(rng.between(0, 1000));
                self.deliver(master, MachineEvent::Input(Input::LoadSample(LoadSample { cpu, memory: cpu })))?;
            }
            _ => {
                for n in 0..8_u8 {
                    let port = if n % 2 == 0 { UdpPort::Discovery } else { UdpPort::Gossip };
                    context.network.send_datagram(host, other, port, &[n, 0xff, b'{'], now);
                }
            }
        }
        let context = &mut self.context;
        if context.rng.chance(50) {
            let wait = context.rng.duration(Duration::from_millis(1), timeout * 2);
            context.schedule_at(now + wait, SimStep::Heal { length: Duration::ZERO });
        }
        let mean = context.plan.fault_every;
        let wait = context.rng.duration(mean / 4, mean * 2);
        context.schedule_at(now + wait, SimStep::Fault);
        Ok(())
    }

    /// Pauses a node for `length`, unless it is already paused.
    pub(super) fn pause(&mut self, host: HostId, length: Duration) {
        if let MachineProcess::Node { paused: paused @ None, .. } = &mut self.machines[host].process {
            *paused = Some(self.context.now);
            self.context.schedule_at(self.context.now + length, SimStep::Resume { host });
        }
    }

    pub(super) fn request_stop(&mut self, host: HostId) -> InvariantResult {
        self.machines[host].mark_stopping();
        self.deliver(host, MachineEvent::Input(Input::Command(Command::Stop)))
    }

    /// Crashes a machine and wipes its data directory, or restores an old copy. This removes the member from its
    /// consensus group for good, so it is skipped unless the group keeps a majority without it.
    pub(super) fn lose_state(&mut self, host: HostId, down: Duration) -> InvariantResult {
        if self.context.plan.kind == Kind::Copies {
            return self.destroy_disk(host, down);
        }
        if self.context.faults_stopped_at.is_some() || !self.can_lose(host) {
            return Ok(());
        }
        self.context.tally.lost += 1;
        self.crash(host, down)?;
        if self.context.plan.restores_backup() {
            self.restore(host);
        } else {
            self.machines[host].disk.wipe(&mut self.context.rng);
        }
        Ok(())
    }

    /// Restores the disk of a machine that is down from its backup, which is its oldest disk snapshot. In about half of
    /// the cases the backup is kept, so that it can be restored again.
    pub(super) fn restore(&mut self, host: HostId) {
        let machine = &mut self.machines[host];
        let Some(backup) = machine.backup.take() else { return };
        machine.backup = machine.incarnation.is_multiple_of(2).then(|| backup.clone());
        machine.disk.restore(backup);
        // Imitate the real store, which skips ahead in its boot numbers when it detects a restored data directory.
        machine.incarnation += 100;
        machine.restore_history.restored = machine.incarnation as u32 + 1;
        machine.restore_history.is_catching_up = true;
    }

    /// Whether the group can survive losing this member permanently: all masters are running, are voters, and agree on
    /// the membership.
    pub(super) fn can_lose(&self, host: HostId) -> bool {
        let masters = self.context.plan.masters;
        let view = |host: HostId| self.machines[host].node().and_then(|node| node.group_view());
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

    pub(super) fn cut_between(&mut self, a: HostId, b: HostId, both: bool) {
        self.context.tally.cuts += u64::from(a != b);
        self.context.network.cut(a, b);
        if both {
            self.context.network.cut(b, a);
        }
    }

    /// Heals all network partitions. `length` is the duration of the longest, or zero if they were injected at random.
    /// If it is not zero, some connections are also broken.
    pub(super) fn heal(&mut self, length: Duration) {
        self.context.network.heal(length, self.context.now);
        if !length.is_zero() {
            self.break_some_connections();
        }
    }

    /// Crashes a machine, and restarts it after `down`. Clients never crash, because the invariants depend on their
    /// state.
    pub(super) fn crash(&mut self, host: HostId, down: Duration) -> InvariantResult {
        if self.context.plan.is_client(host) || self.machines[host].is_down() {
            return Ok(());
        }
        self.context.tally.crashes += 1;
        self.take_down(host, down)
    }

    /// Completes the graceful shutdown of a node. Its last messages are delivered before its sockets close.
    pub(super) fn shut_down(&mut self, host: HostId) -> InvariantResult {
        let machine = &mut self.machines[host];
        if machine.guests.is_some() {
            machine.guests = machine.node().map(|node| node.guests_to_persist());
        }
        for conn in self.context.network.conns_of(host) {
            self.context.close(host, conn);
        }
        let down = self.context.rng.duration(Duration::from_millis(1), self.context.plan.timeout * 2);
        self.take_down(host, down)
    }

    fn take_down(&mut self, host: HostId, down: Duration) -> InvariantResult {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        machine.process = MachineProcess::Down;
        machine.executor.crash();
        machine.orphan_instances(context.now);
        machine.disk.crash(context.now, &mut context.rng)?;
        if context.plan.restores_backup() && machine.backup.is_none() {
            machine.backup = Some(machine.disk.stored.clone());
        }
        context.oracles.all().for_each(|oracle| oracle.on_node_stopped(host, context.now));
        context.network.host_down(host, context.now);
        context.schedule_at(context.now + down, SimStep::Start { host });
        Ok(())
    }

    /// Stops fault injection, and heals the network, disks and machines.
    pub(super) fn end_faults(&mut self) -> InvariantResult {
        let now = self.context.now;
        self.context.faults_stopped_at = Some(now);
        self.context.network.stop_faults();
        self.heal(Duration::ZERO);
        for host in 0..self.machines.len() {
            let machine = &mut self.machines[host];
            machine.disk.heal();
            if let MachineProcess::Actor(it) = &mut machine.process {
                it.on_faults_stopped(&mut self.context);
            }
            match &mut self.context.plan.programs[host] {
                // A master that never returns workers has to be shut down, or its loans would never end.
                SimProgram::ThirdPartyMaster(behaviour) if behaviour.keeps_workers => {
                    machine.stays_down = true;
                    self.crash(host, Duration::ZERO)?;
                }
                SimProgram::Worker { home, masters, .. } if self.context.plan.restarts_workers => {
                    *masters = vec![*home];
                    self.crash(host, Duration::ZERO)?;
                }
                _ => {}
            }
            self.context.schedule_at(now, SimStep::Resume { host });
            self.context.schedule_at(now, SimStep::Start { host });
            self.settle(host)?;
        }
        Ok(())
    }

    /// Partitions one or both workers from the master, too briefly to cause a timeout. The next partition is scheduled
    /// once both sides have had time to recover.
    fn inject_brief_partition(&mut self, times: u64, longest: Duration, pause: Duration) {
        let rng = &mut self.context.rng;
        // Make half of the partitions last almost the maximum tolerated time, because bugs are most likely at that
        // boundary.
        let least = if rng.chance(50) { longest * 19 / 20 } else { Duration::from_millis(1) };
        let length = rng.duration(least, longest);
        let next = length + rng.duration(pause, pause * 3 / 2);
        let workers: &[HostId] = [&[1, 2][..], &[1, 2], &[1], &[2]][rng.pick(4)];
        for worker in workers {
            match self.context.rng.pick(3) {
                0 => self.cut_between(*worker, 0, false),
                1 => self.cut_between(0, *worker, false),
                _ => self.cut_between(*worker, 0, true),
            }
        }
        self.break_some_connections();
        let context = &mut self.context;
        context.schedule_at(context.now + length, SimStep::Heal { length });
        context.schedule_at(
            context.now + next,
            if context.tally.faults < times { SimStep::Fault } else { SimStep::EndFaults },
        );
    }

    /// Randomly breaks some of the master's connections, losing data in flight, or makes them drop traffic silently.
    /// During a partition, a node only notices a broken connection when it sends.
    fn break_some_connections(&mut self) {
        let context = &mut self.context;
        for conn in context.network.conns_of(0) {
            match context.rng.pick(8) {
                0 => context.network.break_connection(conn, context.now),
                1 => context.network.black_hole(conn),
                _ => {}
            }
        }
    }
}
