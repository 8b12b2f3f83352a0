//! Checks the invariants of a group, based on what clients, disks and members show. The first five hold within one
//! group id.
//!
//! 1. **One leader per term.**
//! 2. **Equal ledgers.** At the same index, all members have the same ledger.
//! 3. **Linearizable settings.** A read shows at least what an earlier successful write or read has shown, or
//!    something newer. Each write takes effect once.
//! 4. **Growing fences.** A grant belongs to one holder. A request that is sent after a grant was known gets no older
//!    grant.
//! 5. **Exclusive leases.** A holder that stops at 80 % of its term, counted from sending the request, has stopped
//!    before the next grant, even if clocks are wrong by up to a tenth.
//! 6. **One founding**, if all masters are expected, or as long as there are no faults. Peers that take no part in
//!    elections neither cause a second one nor prevent the first, whatever their heartbeats claim.
//! 7. **Fences grow across groups.** If a group is founded anew after a loss of state, its fences are larger than all
//!    that clients received before.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_group::{GroupView, HeldLease};
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::time::Time;
use mutirao_wire::{GroupId, GroupRole, RaftId};
use serde_json::Value;

use super::OneFounding;
use super::client::Ask;
use crate::client::Asked;
use crate::context::Check;
use crate::host::Observation;
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::{Planted, Tally};

/// The known lower bounds of a growing number, and when each became known.
#[derive(Default)]
struct Floor(Vec<(Time, u64)>);

impl Floor {
    fn learn(&mut self, number: u64, now: Time) {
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

/// What is known about a setting of one group.
#[derive(Default)]
struct Register {
    floor: Floor,
    /// The index at which each value was set.
    values: SortedMap<u64, u64>,
}

/// What is known about a lease of one group.
#[derive(Default)]
struct Grants {
    holders: SortedMap<u64, String>,
    floor: Floor,
    /// The holders that rely on the lease, the grant of each, and until when.
    relied: Vec<(String, u64, Time)>,
}

/// What is known about one group.
#[derive(Default)]
struct Known {
    /// When it was first seen.
    since: Time,
    leaders: SortedMap<u64, RaftId>,
    ledgers: SortedMap<u64, u64>,
    registers: SortedMap<String, Register>,
    leases: SortedMap<String, Grants>,
}

/// The last observed state of one master.
#[derive(Default)]
struct Seen {
    group: Option<GroupId>,
    /// When it entered this group, or left its last one.
    since: Time,
    applied: u64,
}

/// Collects all observations and checks the invariants.
#[derive(Default)]
pub(crate) struct Agreement {
    groups: SortedMap<GroupId, Known>,
    seen: SortedMap<Host, Seen>,
    /// The fences that clients received for each lease, across all groups.
    fences: SortedMap<String, Floor>,
    /// Groups whose founding is durable on a disk, with their configured group. A founding that was interrupted by a
    /// crash does not count.
    founded: SortedSet<(usize, GroupId)>,
    /// Successful writes of settings, and granted leases.
    agreed: u64,
}

impl Agreement {
    /// Checks the current state of a member.
    fn look(&mut self, host: Host, view: &GroupView, node: CoreView<'_>, now: Time) -> Check {
        let seen = self.seen.entry(host).or_default();
        if seen.group.as_ref() != Some(&view.group_id) {
            *seen = Seen { group: Some(view.group_id.clone()), since: now, applied: 0 };
        }
        let known =
            self.groups.entry(view.group_id.clone()).or_insert_with(|| Known { since: now, ..Known::default() });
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
        known.has_applied(&ledger, now)
    }

    /// Checks how many groups were founded.
    fn check_founding(&mut self, host: Host, see: &View<'_>) -> Check {
        let Some(plan) = &see.plan.agreement else { return Ok(()) };
        let stored = see.machines[host].disk.stored_group();
        let Some(membership) = stored.membership.as_ref().filter(|_| stored.snapshot.is_some()) else { return Ok(()) };
        if !self.founded.insert((plan.of[host], membership.group_id.clone())) {
            return Ok(());
        }
        let groups = self.founded.iter().filter(|(group, _)| *group == plan.of[host]).count();
        let once = match plan.one_founding {
            OneFounding::Always => true,
            OneFounding::WithoutFaults => see.faults == 0,
            OneFounding::Never => false,
        };
        if once && groups > 1 {
            return Err(format!("{groups} groups were founded, after {} faults: {plan:?}", see.faults));
        }
        Ok(())
    }

    /// Records that a holder releases a lease and no longer relies on it.
    pub(super) fn gives_up(&mut self, lease: &str, holder: &str) {
        for known in self.groups.values_mut() {
            known.leases.entry(lease.to_owned()).or_default().relied.retain(|(other, ..)| other != holder);
        }
    }

    /// Checks a successful answer that a client received.
    pub(super) fn answered(&mut self, asked: &Asked<Ask>, answer: &Value, now: Time, planted: Planted) -> Check {
        let Asked { about, server, sent, .. } = asked;
        // Skip answers of a master that has changed its group since the request: they may refer to either group.
        let Some(seen) = self.seen.get(server).filter(|seen| seen.since < *sent) else { return Ok(()) };
        let Some(known) = seen.group.as_ref().and_then(|group| self.groups.get_mut(group)) else { return Ok(()) };
        self.agreed += u64::from(matches!(about, Ask::Set { .. }));
        if let (Ask::Hold { lease, .. }, Some(fence)) = (about, answer["FENCE"].as_u64()) {
            let fences = self.fences.entry(lease.clone()).or_default();
            let before = fences.before(known.since);
            if fence <= before {
                return Err(format!(
                    "{lease} has fence {fence} in a new group, but {before} was known before its founding"
                ));
            }
            self.agreed += u64::from(fence > fences.last());
            fences.learn(fence, now);
        }
        // HeldLease stops at four fifths of the given term.
        let reckoned = |ttl: Duration| match planted {
            Planted::LateHolders => HeldLease::new(now, ttl / 4 * 5),
            _ => HeldLease::new(*sent, ttl),
        };
        known.answered(about, *sent, answer, reckoned, now).map_err(|what| format!("master {server}: {what}"))
    }
}

impl Oracle for Agreement {
    fn ended(&mut self, host: Host, now: Time) {
        self.seen.insert(host, Seen { since: now, ..Seen::default() });
    }

    fn acted(&mut self, host: Host, _: &[Observation], see: &View<'_>) -> Check {
        let Some(node) = see.machines[host].node() else { return Ok(()) };
        match node.group_view() {
            Some(view) => self.look(host, &view, node, see.now)?,
            None if self.seen.get(&host).is_some_and(|seen| seen.group.is_some()) => self.ended(host, see.now),
            None => {}
        }
        self.check_founding(host, see)
    }

    /// After the faults, each group must have one leader that all members follow, and equally long ledgers.
    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        let mut groups: SortedMap<GroupId, Vec<GroupView>> = SortedMap::new();
        let masters = see.machines[..see.plan.masters].iter().enumerate().filter(|_| see.plan.agreement.is_some());
        for (host, machine) in masters {
            let Some(node) = machine.node() else { continue };
            match node.group_view() {
                Some(view) => groups.entry(view.group_id.clone()).or_default().push(view),
                None => {
                    let why = node.group_summary(machine.clock.at(see.now)).unwrap_or_default();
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

    fn count(&self, tally: &mut Tally) {
        tally.leaders = self.groups.values().map(|known| known.leaders.len() as u64).sum();
        tally.agreed = self.agreed;
    }
}

impl Known {
    /// Checks a ledger that a member has applied.
    fn has_applied(&mut self, ledger: &Value, now: Time) -> Check {
        for setting in ledger["SETTINGS"].as_array().into_iter().flatten() {
            let name = setting["NAME"].as_str().unwrap_or_default();
            let register = self.registers.entry(name.to_owned()).or_default();
            if let (Some(value), Some(index)) = (setting["VALUE"].as_u64(), setting["INDEX"].as_u64()) {
                register.stands(name, value, index)?;
            }
        }
        for lease in ledger["LEASES"].as_array().into_iter().flatten() {
            let name = lease["NAME"].as_str().unwrap_or_default();
            if let (Some(holder), Some(index)) = (lease["HOLDER"].as_str(), lease["FENCE"].as_u64()) {
                // Convert the index to the fence that clients see.
                let fence = index + lease["AHEAD"].as_u64().unwrap_or(0);
                self.leases.entry(name.to_owned()).or_default().granted(name, holder, fence, now)?;
            }
        }
        Ok(())
    }

    fn answered(
        &mut self,
        ask: &Ask,
        sent: Time,
        answer: &Value,
        reckoned: impl Fn(Duration) -> HeldLease,
        now: Time,
    ) -> Check {
        match ask {
            Ask::Set { name, value } => {
                let index = answer["INDEX"].as_u64().ok_or("a set was answered without INDEX")?;
                let register = self.registers.entry((*name).to_owned()).or_default();
                let known = register.floor.before(sent);
                if index <= known {
                    return Err(format!(
                        "{name} was set to {value} at index {index}, but index {known} was known before"
                    ));
                }
                // If a write was carried out twice in a row, the setting keeps the first index.
                let stands = register.values.get(value).copied().unwrap_or(index).min(index);
                register.floor.learn(stands, now);
            }
            Ask::Get { name, local } => {
                let shown = &answer["SETTINGS"][0];
                let value = shown["VALUE"].as_u64();
                let index = shown["INDEX"].as_u64().unwrap_or(0);
                let register = self.registers.entry((*name).to_owned()).or_default();
                if let Some(value) = value {
                    register.stands(name, value, index)?;
                }
                let known = register.floor.before(sent);
                if !local && index < known {
                    return Err(format!(
                        "a read of {name} shows index {index}, but index {known} was known before: {answer}"
                    ));
                }
                if !local {
                    register.floor.learn(index, now);
                }
            }
            Ask::Hold { lease, holder } => {
                let fence = answer["FENCE"].as_u64().ok_or("a lease without FENCE")?;
                let ttl = answer["TTL_MS"].as_u64().ok_or("a lease without TTL_MS")?;
                if answer["HOLDER"] != holder.as_str() {
                    return Err(format!("{holder} received the lease of another holder: {answer}"));
                }
                let grants = self.leases.entry(lease.clone()).or_default();
                let known = grants.floor.before(sent);
                if fence < known {
                    return Err(format!("{holder} got grant {fence} of {lease}, but grant {known} was known before"));
                }
                grants.granted(lease, holder, fence, now)?;
                grants.relies(lease, holder, fence, reckoned(Duration::from_millis(ttl)), now)?;
            }
            Ask::Other => {}
        }
        Ok(())
    }
}

impl Register {
    /// Records that a value was set at an index.
    fn stands(&mut self, name: &str, value: u64, index: u64) -> Check {
        let first = *self.values.entry(value).or_insert(index);
        if first == index {
            return Ok(());
        }
        Err(format!("{name} was set to {value} once, but this has the indexes {first} and {index}"))
    }
}

impl Grants {
    /// Records a grant that was shown by an answer or by a member's ledger.
    fn granted(&mut self, lease: &str, holder: &str, fence: u64, now: Time) -> Check {
        let first = self.holders.entry(fence).or_insert_with(|| holder.to_owned());
        if first != holder {
            return Err(format!("grant {fence} of {lease} belongs to both {first} and {holder}"));
        }
        self.relied.retain(|(.., until)| *until > now);
        if let Some((other, before, until)) = self.relied.iter().find(|one| one.0 != holder && one.1 < fence) {
            let left = until.since(now);
            return Err(format!(
                "{holder} got grant {fence} of {lease}, but {other} relies on grant {before} for another {left:?}"
            ));
        }
        self.floor.learn(fence, now);
        Ok(())
    }

    /// Records that a holder relies on a grant from now on.
    fn relies(&mut self, lease: &str, holder: &str, fence: u64, held: HeldLease, now: Time) -> Check {
        if held.is_lapsed(now) {
            return Ok(());
        }
        let newest = self.floor.last();
        if newest > fence {
            return Err(format!("{holder} got grant {fence} of {lease}, but the newer grant {newest} exists"));
        }
        self.relied.push((holder.to_owned(), fence, held.stop_at()));
        Ok(())
    }
}
