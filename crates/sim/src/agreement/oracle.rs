//! Checks the invariants of a consensus group by observing its clients, disks and members. The first five apply to each
//! group id separately.
//!
//! 1. **One leader per term.**
//! 2. **Equal ledgers.** At the same index, all members have the same ledger.
//! 3. **Linearizable settings.** A read never returns an older value than an earlier successful write or read. Each
//!    write takes effect once.
//! 4. **Increasing fencing tokens.** A grant belongs to one holder. A request that is sent after a grant was known gets
//!    no older grant.
//! 5. **Exclusive leases.** A holder that stops at 80 % of the TTL, measured from when it sent the request, stops
//!    before the lease is granted again, even with a clock drift of 10 %.
//! 6. **Only one group is founded**, provided that masters know the group size or no faults occur. Peers that take no
//!    part in elections neither cause a second group nor prevent the first, whatever their heartbeats claim.
//! 7. **Fencing tokens increase across groups.** If a group is founded again after a loss of state, its tokens are
//!    larger than all that clients received before.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_group::{GroupView, HeldLease};
use mutirao_wire::time::Time;
use mutirao_wire::{GroupId, GroupRole, RaftId};
use serde_json::Value;

use super::SingleFounding;
use super::client::GroupOperation;
use crate::client::SentRequest;
use crate::context::InvariantResult;
use crate::host::NodeObservation;
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::{Planted, Tally};

/// Observed lower bounds of a monotonically increasing number, with the time of each observation.
#[derive(Default)]
struct LowerBounds(Vec<(Time, u64)>);

impl LowerBounds {
    fn record(&mut self, number: u64, now: Time) {
        if self.0.last().is_none_or(|(_, last)| *last < number) {
            self.0.push((now, number));
        }
    }

    /// The largest value that was known before `at`.
    fn before(&self, at: Time) -> u64 {
        let count = self.0.partition_point(|(known, _)| *known < at);
        count.checked_sub(1).map_or(0, |last| self.0[last].1)
    }

    fn last(&self) -> u64 {
        self.0.last().map_or(0, |(_, last)| *last)
    }
}

/// The observed history of one setting in one group.
#[derive(Default)]
struct SettingHistory {
    lower_bounds: LowerBounds,
    /// Maps each value of the setting to the log index at which it was first written.
    values: BTreeMap<u64, u64>,
}

/// The observed history of one lease in one group.
#[derive(Default)]
struct LeaseHistory {
    holders: BTreeMap<u64, String>,
    lower_bounds: LowerBounds,
    /// The clients that believe they hold the lease: holder name, fencing token and expiry time.
    active_holders: Vec<(String, u64, Time)>,
}

/// The observed history of one group.
#[derive(Default)]
struct GroupHistory {
    /// When the group was first seen.
    since: Time,
    leaders: BTreeMap<u64, RaftId>,
    ledgers: BTreeMap<u64, u64>,
    registers: BTreeMap<String, SettingHistory>,
    leases: BTreeMap<String, LeaseHistory>,
}

/// The last observed state of one master.
#[derive(Default)]
struct ObservedMember {
    group: Option<GroupId>,
    /// When the master joined this group, or left its previous one.
    since: Time,
    applied: u64,
}

/// Collects all observations and checks the invariants.
#[derive(Default)]
pub(crate) struct AgreementOracle {
    groups: BTreeMap<GroupId, GroupHistory>,
    seen: BTreeMap<HostId, ObservedMember>,
    /// The fencing tokens that clients received for each lease, across all groups.
    fences: BTreeMap<String, LowerBounds>,
    /// The groups whose founding has been persisted, each with the number of the planned group (see `group_of`) that
    /// its founder belongs to. A founding that was interrupted by a crash does not count.
    founded: BTreeSet<(usize, GroupId)>,
    /// The number of successful setting writes and lease grants.
    agreed: u64,
}

impl AgreementOracle {
    /// Checks the current state of a member.
    fn check_member(&mut self, host: HostId, view: &GroupView, node: CoreView<'_>, now: Time) -> InvariantResult {
        let seen = self.seen.entry(host).or_default();
        if seen.group.as_ref() != Some(&view.group_id) {
            *seen = ObservedMember { group: Some(view.group_id.clone()), since: now, applied: 0 };
        }
        let known = self
            .groups
            .entry(view.group_id.clone())
            .or_insert_with(|| GroupHistory { since: now, ..GroupHistory::default() });
        if view.role == GroupRole::Leader {
            let leader = *known.leaders.entry(view.term).or_insert(view.raft_id);
            if leader != view.raft_id {
                return Err(format!("members {leader} and {} both lead in term {}", view.raft_id, view.term));
            }
        }
        if view.applied == seen.applied {
            return Ok(());
        }
        seen.applied = view.applied;
        let Some(text) = node.ledger_text() else { return Ok(()) };
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&text);
        if *known.ledgers.entry(view.applied).or_insert(hash) != hash {
            return Err(format!("master {host} has another ledger at index {} than others: {text}", view.applied));
        }
        let ledger: Value =
            serde_json::from_str(&text).map_err(|error| format!("a ledger is not valid JSON: {error}"))?;
        known.check_ledger(&ledger, now)
    }

    /// Checks how many groups were founded.
    fn check_founding(&mut self, host: HostId, world: &WorldView<'_>) -> InvariantResult {
        let Some(plan) = &world.plan.agreement else { return Ok(()) };
        let stored = &world.machines[host].disk.stored.group;
        let Some(membership) = stored.membership.as_ref().filter(|_| stored.snapshot.is_some()) else { return Ok(()) };
        if !self.founded.insert((plan.group_of[host], membership.group_id.clone())) {
            return Ok(());
        }
        let groups = self.founded.iter().filter(|(group, _)| *group == plan.group_of[host]).count();
        let once = match plan.single_founding {
            SingleFounding::Always => true,
            SingleFounding::WithoutFaults => world.faults == 0,
            SingleFounding::Never => false,
        };
        if once && groups > 1 {
            return Err(format!("{groups} groups were founded, after {} faults: {plan:?}", world.faults));
        }
        Ok(())
    }

    /// Records that a holder releases a lease and no longer relies on it.
    pub(super) fn on_release(&mut self, lease: &str, holder: &str) {
        for known in self.groups.values_mut() {
            known.leases.entry(lease.to_owned()).or_default().active_holders.retain(|(other, ..)| other != holder);
        }
    }

    /// Checks a successful answer that a client received.
    pub(super) fn check_answer(
        &mut self,
        request: &SentRequest<GroupOperation>,
        answer: &Value,
        now: Time,
        injected: Planted,
    ) -> InvariantResult {
        let SentRequest { operation, server, sent, .. } = request;
        // Skip answers of a master that has changed its group since the request: they may refer to either group.
        let Some(seen) = self.seen.get(server).filter(|seen| seen.since < *sent) else { return Ok(()) };
        let Some(known) = seen.group.as_ref().and_then(|group| self.groups.get_mut(group)) else { return Ok(()) };
        self.agreed += u64::from(matches!(operation, GroupOperation::Set { .. }));
        if let (GroupOperation::Hold { lease, .. }, Some(fence)) = (operation, answer["FENCE"].as_u64()) {
            let fences = self.fences.entry(lease.clone()).or_default();
            let before = fences.before(known.since);
            if fence <= before {
                return Err(format!(
                    "{lease} has fence {fence} in a new group, but {before} was known before its founding"
                ));
            }
            self.agreed += u64::from(fence > fences.last());
            fences.record(fence, now);
        }
        // `HeldLease` expires at 80 % of the TTL that it is given, so the deliberate fault scales the TTL by 5/4 to use
        // all of it.
        let held_lease = |ttl: Duration| match injected {
            Planted::LateHolders => HeldLease::new(now, ttl / 4 * 5),
            _ => HeldLease::new(*sent, ttl),
        };
        known.check_answer(operation, *sent, answer, held_lease, now).map_err(|what| format!("master {server}: {what}"))
    }
}

impl Oracle for AgreementOracle {
    fn on_node_stopped(&mut self, host: HostId, now: Time) {
        self.seen.insert(host, ObservedMember { since: now, ..ObservedMember::default() });
    }

    fn check_step(&mut self, host: HostId, _: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let Some(node) = world.machines[host].node() else { return Ok(()) };
        match node.group_view() {
            Some(view) => self.check_member(host, &view, node, world.now)?,
            None if self.seen.get(&host).is_some_and(|seen| seen.group.is_some()) => {
                self.on_node_stopped(host, world.now)
            }
            None => {}
        }
        self.check_founding(host, world)
    }

    /// Checks that, after the faults, all members of each group follow the same leader and have applied the same
    /// entries.
    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        let mut groups: BTreeMap<GroupId, Vec<GroupView>> = BTreeMap::new();
        let masters =
            world.machines[..world.plan.masters].iter().enumerate().filter(|_| world.plan.agreement.is_some());
        for (host, machine) in masters {
            let Some(node) = machine.node() else { continue };
            match node.group_view() {
                Some(view) => groups.entry(view.group_id.clone()).or_default().push(view),
                None => {
                    let why = node.group_summary(machine.clock.at(world.now)).unwrap_or_default();
                    missing.push(format!("master {host} has no group: {why}"));
                }
            }
        }
        let state = |view: &GroupView| (view.leader, view.term, view.applied);
        for (group, views) in &groups {
            let alike = views.iter().all(|view| state(view) == state(&views[0]));
            if !alike || !views.iter().any(|view| views[0].leader == Some(view.raft_id)) {
                missing.push(format!("group {} does not agree: {views:?}", group.short()));
            }
        }
        Ok(missing)
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.leaders = self.groups.values().map(|known| known.leaders.len() as u64).sum();
        stats.agreed = self.agreed;
    }
}

impl GroupHistory {
    /// Checks a ledger that a member has applied.
    fn check_ledger(&mut self, ledger: &Value, now: Time) -> InvariantResult {
        for setting in ledger["SETTINGS"].as_array().into_iter().flatten() {
            let name = setting["NAME"].as_str().unwrap_or_default();
            let register = self.registers.entry(name.to_owned()).or_default();
            if let (Some(value), Some(index)) = (setting["VALUE"].as_u64(), setting["INDEX"].as_u64()) {
                register.record_write(name, value, index)?;
            }
        }
        for lease in ledger["LEASES"].as_array().into_iter().flatten() {
            let name = lease["NAME"].as_str().unwrap_or_default();
            if let (Some(holder), Some(index)) = (lease["HOLDER"].as_str(), lease["FENCE"].as_u64()) {
                // Convert the log index to the fencing token that clients see.
                let fence = index + lease["AHEAD"].as_u64().unwrap_or(0);
                self.leases.entry(name.to_owned()).or_default().record_grant(name, holder, fence, now)?;
            }
        }
        Ok(())
    }

    fn check_answer(
        &mut self,
        operation: &GroupOperation,
        sent: Time,
        answer: &Value,
        held_lease: impl Fn(Duration) -> HeldLease,
        now: Time,
    ) -> InvariantResult {
        match operation {
            GroupOperation::Set { name, value } => {
                let index = answer["INDEX"].as_u64().ok_or("a set was answered without INDEX")?;
                let register = self.registers.entry((*name).to_owned()).or_default();
                let known = register.lower_bounds.before(sent);
                if index <= known {
                    return Err(format!(
                        "{name} was set to {value} at index {index}, but index {known} was known before"
                    ));
                }
                // A repeated write of the same value leaves the setting's log index unchanged, so use the index of the
                // first write.
                let first_index = register.values.get(value).copied().unwrap_or(index).min(index);
                register.lower_bounds.record(first_index, now);
            }
            GroupOperation::Get { name, local } => {
                let shown = &answer["SETTINGS"][0];
                let value = shown["VALUE"].as_u64();
                let index = shown["INDEX"].as_u64().unwrap_or(0);
                let register = self.registers.entry((*name).to_owned()).or_default();
                if let Some(value) = value {
                    register.record_write(name, value, index)?;
                }
                let known = register.lower_bounds.before(sent);
                if !local && index < known {
                    return Err(format!(
                        "a read of {name} shows index {index}, but index {known} was known before: {answer}"
                    ));
                }
                if !local {
                    register.lower_bounds.record(index, now);
                }
            }
            GroupOperation::Hold { lease, holder } => {
                let fence = answer["FENCE"].as_u64().ok_or("a lease without FENCE")?;
                let ttl = answer["TTL_MS"].as_u64().ok_or("a lease without TTL_MS")?;
                if answer["HOLDER"] != holder.as_str() {
                    return Err(format!("{holder} received the lease of another holder: {answer}"));
                }
                let grants = self.leases.entry(lease.clone()).or_default();
                let known = grants.lower_bounds.before(sent);
                if fence < known {
                    return Err(format!("{holder} got grant {fence} of {lease}, but grant {known} was known before"));
                }
                grants.record_grant(lease, holder, fence, now)?;
                grants.record_holder(lease, holder, fence, held_lease(Duration::from_millis(ttl)), now)?;
            }
            GroupOperation::Other => {}
        }
        Ok(())
    }
}

impl SettingHistory {
    /// Records that a value was set at an index.
    fn record_write(&mut self, name: &str, value: u64, index: u64) -> InvariantResult {
        let first = *self.values.entry(value).or_insert(index);
        if first == index {
            return Ok(());
        }
        Err(format!("{name} was set to {value} once, but this has the indexes {first} and {index}"))
    }
}

impl LeaseHistory {
    /// Records a lease grant that was observed in an answer or in a member's ledger.
    fn record_grant(&mut self, lease: &str, holder: &str, fence: u64, now: Time) -> InvariantResult {
        let first = self.holders.entry(fence).or_insert_with(|| holder.to_owned());
        if first != holder {
            return Err(format!("grant {fence} of {lease} belongs to both {first} and {holder}"));
        }
        self.active_holders.retain(|(.., until)| *until > now);
        if let Some((other, before, until)) = self.active_holders.iter().find(|one| one.0 != holder && one.1 < fence) {
            let left = until.since(now);
            return Err(format!(
                "{holder} got grant {fence} of {lease}, but {other} relies on grant {before} for another {left:?}"
            ));
        }
        self.lower_bounds.record(fence, now);
        Ok(())
    }

    /// Records that a client now believes it holds the lease.
    fn record_holder(&mut self, lease: &str, holder: &str, fence: u64, held: HeldLease, now: Time) -> InvariantResult {
        if held.is_lapsed(now) {
            return Ok(());
        }
        let newest = self.lower_bounds.last();
        if newest > fence {
            return Err(format!("{holder} got grant {fence} of {lease}, but the newer grant {newest} exists"));
        }
        self.active_holders.push((holder.to_owned(), fence, held.stop_at()));
        Ok(())
    }
}
