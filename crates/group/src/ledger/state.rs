//! The state of the ledger, and the effect of each entry on it.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::{
    Adoption, Command, GroupId, Lease, LedgerEntry, LedgerItem, LentWorker, MAX_ADOPTED, MAX_MEMBERS, MAX_QUOTE,
    NewMember, RaftId, ServerId, Setting, SettingName, is_valid_name, quote,
};

use super::apps::{AppWrite, LedgerApps, is_reserved};
use super::leases::LeaseTable;
use super::workers::WorkerRecords;
use super::{ApplyResult, LedgerRefusal, check_name, contradicts};

/// Everything that a group has agreed on up to an index. Equal on all members that have applied the same entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Ledger {
    /// Index of the last applied entry; 0 before the first.
    pub(super) index: u64,
    /// Id and name of the group, once it is founded.
    pub(super) group: Option<(GroupId, String)>,
    pub(super) members: BTreeMap<RaftId, NewMember>,
    /// Removed members whose votes may still be needed.
    pub(super) leaving: BTreeSet<RaftId>,
    /// The Raft id to assign to the next new member.
    pub(super) next_raft_id: u64,
    /// The group-wide settings that have a value, each as (value in the setting's own unit, log index of the entry that
    /// set it).
    pub(super) settings: BTreeMap<SettingName, (u64, u64)>,
    pub(super) leases: LeaseTable,
    /// The largest fencing token offset (`AHEAD`) of any grant.
    pub(super) fence_offset: u64,
    pub(super) workers: WorkerRecords,
    pub(super) apps: LedgerApps,
}

impl Default for Ledger {
    /// The ledger of a group that is not founded yet.
    fn default() -> Ledger {
        Ledger {
            index: 0,
            group: None,
            members: BTreeMap::new(),
            leaving: BTreeSet::new(),
            next_raft_id: 1,
            settings: BTreeMap::new(),
            leases: LeaseTable::default(),
            fence_offset: 0,
            workers: WorkerRecords::default(),
            apps: LedgerApps::default(),
        }
    }
}

impl Ledger {
    /// Index of the last applied entry; 0 before the first.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// The id of the group, once it is founded.
    pub(crate) fn group_id(&self) -> Option<&GroupId> {
        self.group.as_ref().map(|(id, _)| id)
    }

    /// The members in order of Raft id. Only the Raft engine knows which of them vote.
    pub(crate) fn members(&self) -> impl Iterator<Item = (RaftId, &NewMember)> {
        self.members.iter().map(|(id, member)| (*id, member))
    }

    pub(crate) fn member(&self, id: RaftId) -> Option<&NewMember> {
        self.members.get(&id)
    }

    /// Removed members whose votes may still be needed, ascending.
    pub(crate) fn leaving(&self) -> impl Iterator<Item = RaftId> {
        self.leaving.iter().copied()
    }

    /// Whether this Raft id belonged to a member whose removal is complete, so that its vote is no longer needed.
    pub(crate) fn is_former_member(&self, id: RaftId) -> bool {
        (1..self.next_raft_id).contains(&id.0) && !self.members.contains_key(&id) && !self.leaving.contains(&id)
    }

    /// The newest member with this server id. A server that lost its state and rejoined has two entries until its old
    /// one is removed.
    pub(crate) fn member_by_server(&self, server_id: &ServerId) -> Option<(RaftId, &NewMember)> {
        self.members().filter(|(_, member)| member.server_id == *server_id).last()
    }

    /// The member whose data directory has this id.
    pub(crate) fn member_by_state(&self, state_id: &GroupId) -> Option<(RaftId, &NewMember)> {
        self.members().find(|(_, member)| member.state_id == *state_id)
    }

    /// The Raft id to assign to the next new member.
    pub(crate) fn next_raft_id(&self) -> RaftId {
        RaftId(self.next_raft_id)
    }

    /// Whether the ledger has no trace of a setting, a lease, a loan, an adoption or an app.
    pub(crate) fn has_only_members(&self) -> bool {
        self.has_no_user_data() && self.workers == WorkerRecords::default()
    }

    /// Whether the ledger has no trace of a setting, a lease or an app. Loans and adoptions do not count, because
    /// masters record them automatically.
    pub(crate) fn has_no_user_data(&self) -> bool {
        self.settings.is_empty()
            && self.fence_offset == 0
            && self.leases == LeaseTable::default()
            && self.apps == LedgerApps::default()
    }

    /// All settings by name, whether the group has set them or not.
    pub(crate) fn settings(&self) -> impl Iterator<Item = Setting> {
        SettingName::ALL.into_iter().map(|name| self.setting(name))
    }

    /// One setting, whether the group has set it or not.
    pub(crate) fn setting(&self, name: SettingName) -> Setting {
        let agreed = self.settings.get(&name);
        Setting {
            name: name.as_str().to_owned(),
            value: agreed.map(|(number, _)| name.value(*number)),
            index: agreed.map_or(0, |(_, index)| *index),
        }
    }

    /// The agreed value of a setting, in jobs, milliseconds or thousandths of a CPU.
    pub(crate) fn agreed(&self, name: SettingName) -> Option<u64> {
        self.settings.get(&name).map(|(number, _)| *number)
    }

    /// The leases in order of name: all that are held, and free ones that record a schedule's last run.
    pub(crate) fn leases(&self) -> impl Iterator<Item = Lease> {
        self.leases.all()
    }

    /// The number of [`Ledger::leases`].
    pub(crate) fn lease_count(&self) -> usize {
        self.leases.count()
    }

    /// Grants `count` leases directly, bypassing the log.
    #[cfg(test)]
    pub(crate) fn hold_leases(&mut self, count: usize) {
        for nth in 0..count {
            self.leases.acquire(&nth.to_string(), "holder", std::time::Duration::from_secs(60), (self.index, 0));
        }
    }

    pub(crate) fn held_lease_names(&self) -> impl Iterator<Item = &String> {
        self.leases.held().map(|(name, _)| name)
    }

    /// Looks up a lease. `None` if it is free and records no run of a schedule.
    pub(crate) fn lease(&self, name: &str) -> Option<Lease> {
        self.leases.get(name)
    }

    /// The largest offset between a grant's log index and its fencing token.
    pub(crate) fn fence_offset(&self) -> u64 {
        self.fence_offset
    }

    /// The difference between the fencing token and the index of the last grant of this lease.
    pub(crate) fn fence_offset_of(&self, name: &str) -> u64 {
        self.leases.fence_offset(name)
    }

    /// The latest adoption of a worker. `None` if it still belongs to its first owner.
    pub(crate) fn adoption(&self, worker: &ServerId) -> Option<&Adoption> {
        self.workers.adopted.get(worker)
    }

    /// The open loans, by id.
    pub(crate) fn loans(&self) -> impl Iterator<Item = &LentWorker> {
        self.workers.loans.values()
    }

    /// Applies the next entry. Its index must be larger than all before.
    pub(crate) fn apply(&mut self, entry: &LedgerEntry) -> ApplyResult {
        if entry.index <= self.index {
            return ApplyResult::Refused(contradicts(format!(
                "change {} to the cluster state was already applied",
                entry.index
            )));
        }
        self.index = entry.index;
        let LedgerItem::Command(command) = &entry.what else { return ApplyResult::Done };
        match self.check(command) {
            Ok(()) => self.execute(command),
            Err(refusal) => ApplyResult::Refused(refusal),
        }
    }

    /// Checks whether a command would be accepted if it were applied now. The leader calls this before proposing it.
    ///
    /// The result may change until the entry is applied, because leases come and go. `GrantEnded` and `Claimed` are
    /// final.
    pub(crate) fn check(&self, command: &Command) -> Result<(), LedgerRefusal> {
        if self.group.is_none() && !matches!(command, Command::Found { .. }) {
            return Err(contradicts("the group has not been created yet"));
        }
        match command {
            Command::Found { .. } if self.group.is_some() => Err(contradicts("the group already exists")),
            Command::Found { group, member, .. } => {
                check_name("GROUP", group)?;
                check_name("NAME", &member.name)
            }
            Command::Admit(member) => self.check_admit(member),
            Command::Move { raft_id, name, .. } => {
                self.check_member(*raft_id)?;
                check_name("NAME", name)
            }
            Command::Remove { raft_id, .. } if self.members.len() == 1 && self.members.contains_key(raft_id) => {
                Err(contradicts(format!("member {raft_id} is the last member of the group")))
            }
            Command::Settle { raft_ids } => match raft_ids.iter().find(|id| self.members.contains_key(id)) {
                Some(id) => Err(contradicts(format!("member {id} has not been removed from the group"))),
                None => Ok(()),
            },
            Command::Set { name, value } if is_reserved(name) => AppWrite::read(name, value).map(drop),
            Command::Set { name, value } => self.check_set(name, value),
            Command::Acquire { name, holder, ttl, .. } => self.leases.check_acquire(name, holder, *ttl),
            Command::Release { name, fence } => self.leases.check_fence(name, *fence),
            Command::Expire { name, fence } => self.leases.check_updated_index(name, *fence),
            Command::Tick { name, fence, tick, back } => self.leases.check_tick(name, *fence, *tick, *back),
            Command::Adopt { workers } => self.check_adopt(workers),
            Command::Lend(loan) => self.workers.check_lend(loan, |id| self.is_member(id)),
            Command::Remove { .. } | Command::End { .. } => Ok(()),
            Command::Recover { group_id, raft_id } => {
                self.check_member(*raft_id)?;
                if self.group_id() == Some(group_id) {
                    return Err(contradicts("`GROUP_ID`: expected an id that differs from the current group's"));
                }
                Ok(())
            }
        }
    }

    /// Whether a server is a member.
    fn is_member(&self, server_id: &ServerId) -> bool {
        self.members.values().any(|member| member.server_id == *server_id)
    }

    /// Checks a batch of adoptions. It is refused only if none is possible, with the reason for the first.
    fn check_adopt(&self, workers: &[Adoption]) -> Result<(), LedgerRefusal> {
        if workers.len() > MAX_ADOPTED {
            return Err(contradicts(format!("`WORKERS`: expected at most {MAX_ADOPTED}")));
        }
        let mut first = None;
        for adoption in workers {
            match self.workers.check_adopt(adoption, |id| self.is_member(id)) {
                Ok(()) => return Ok(()),
                Err(refusal) => first = first.or(Some(refusal)),
            }
        }
        Err(first.unwrap_or_else(|| contradicts("`WORKERS`: expected at least one worker")))
    }

    fn check_member(&self, id: RaftId) -> Result<(), LedgerRefusal> {
        if self.members.contains_key(&id) { Ok(()) } else { Err(contradicts(format!("there is no member {id}"))) }
    }

    fn check_admit(&self, member: &NewMember) -> Result<(), LedgerRefusal> {
        check_name("NAME", &member.name)?;
        match self.member_by_state(&member.state_id) {
            Some((_, known)) if known.server_id == member.server_id => Ok(()),
            Some((id, _)) => Err(contradicts(format!(
                "`STATE_ID`: this data directory belongs to member {id}, which has a different `SERVER_ID`"
            ))),
            // Never use the largest number, because `next_raft_id` must be larger than all used ones.
            None if self.members.len() >= MAX_MEMBERS || self.next_raft_id == u64::MAX => {
                Err(LedgerRefusal::Full(format!("the group is full: it has {MAX_MEMBERS} members")))
            }
            None => Ok(()),
        }
    }

    fn check_set(&self, name: &str, value: &mutirao_wire::Json) -> Result<(), LedgerRefusal> {
        let Some(setting) = SettingName::parse(name) else {
            let name = quote(name, MAX_QUOTE);
            let known = SettingName::known();
            return Err(contradicts(format!("`NAME`: there is no setting `{name}`; expected one of {known}")));
        };
        if value.as_str() == "null" {
            return Ok(());
        }
        let number = setting.read(value).map_err(contradicts)?;
        match (setting, self.agreed(SettingName::Capacity), self.agreed(SettingName::Release)) {
            (SettingName::Release, Some(capacity), _) if number > capacity => {
                let expected = format!("at most the agreed capacity of {capacity} jobs");
                Err(contradicts(format!("`VALUE`: expected {expected} for the setting `release`")))
            }
            (SettingName::Capacity, _, Some(release)) if number < release => {
                let expected = format!("at least the agreed release of {release} jobs");
                Err(contradicts(format!(
                    "`VALUE`: expected {expected} for capacity; lower the `release` setting first"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Executes a command that [`Ledger::check`] has accepted.
    fn execute(&mut self, command: &Command) -> ApplyResult {
        let index = self.index;
        match command {
            Command::Found { group_id, group, member } => {
                self.group = Some((group_id.clone(), group.clone()));
                ApplyResult::Admitted(self.admit(member))
            }
            Command::Admit(member) => ApplyResult::Admitted(self.admit(member)),
            Command::Move { raft_id, name, address } => {
                if let Some(member) = self.members.get_mut(raft_id) {
                    member.name = name.clone();
                    member.address = address.clone();
                }
                ApplyResult::Done
            }
            Command::Remove { raft_id, .. } => match self.members.remove(raft_id) {
                Some(_) => {
                    self.drop_loans();
                    self.leaving.insert(*raft_id);
                    ApplyResult::Removed(vec![*raft_id])
                }
                None => ApplyResult::Done,
            },
            Command::Settle { raft_ids } => {
                self.leaving.retain(|id| !raft_ids.contains(id));
                ApplyResult::Settled
            }
            Command::Set { name, value } => self.set(name, value),
            Command::Acquire { name, holder, ttl, ahead } => {
                self.fence_offset = self.fence_offset.max(*ahead);
                ApplyResult::Granted(self.leases.acquire(name, holder, *ttl, (index, *ahead)))
            }
            Command::Release { name, .. } | Command::Expire { name, .. } => {
                ApplyResult::Freed { name: name.clone(), fence: self.leases.free(name, index) }
            }
            Command::Tick { name, tick, .. } => {
                self.leases.claim(name, *tick);
                ApplyResult::Done
            }
            Command::Adopt { workers } => {
                let mut done = Vec::new();
                for adoption in workers {
                    if self.workers.check_adopt(adoption, |id| self.is_member(id)).is_ok() {
                        self.workers.adopt(adoption);
                        done.push(adoption.clone());
                    }
                }
                ApplyResult::Adopted(done)
            }
            Command::Lend(loan) => {
                self.workers.lend(loan);
                ApplyResult::Done
            }
            Command::End { loan_id, .. } => {
                self.workers.end(loan_id);
                ApplyResult::Done
            }
            Command::Recover { group_id, raft_id } => {
                if let Some((id, _)) = &mut self.group {
                    *id = group_id.clone();
                }
                let gone = self.members.keys().copied().filter(|id| id != raft_id).collect();
                self.members.retain(|id, _| id == raft_id);
                self.drop_loans();
                // The recovered group does not need the votes of any removed members, so stop tracking them.
                self.leaving.clear();
                ApplyResult::Removed(gone)
            }
        }
    }

    /// Removes the loans of workers whose owner has left the group. From now on that owner alone decides when the loans
    /// end.
    fn drop_loans(&mut self) {
        let members: BTreeSet<&ServerId> = self.members.values().map(|member| &member.server_id).collect();
        self.workers.loans.retain(|_, loan| members.contains(&loan.owner));
    }

    fn admit(&mut self, member: &NewMember) -> RaftId {
        let known = self.member_by_state(&member.state_id).map(|(id, _)| id);
        let id = known.unwrap_or(RaftId(self.next_raft_id));
        if known.is_none() {
            self.next_raft_id += 1;
        }
        self.members.insert(id, member.clone());
        id
    }

    fn set(&mut self, name: &str, value: &mutirao_wire::Json) -> ApplyResult {
        if let Ok(write) = AppWrite::read(name, value) {
            let applied =
                if matches!(write, AppWrite::Record(..)) { ApplyResult::AppChanged } else { ApplyResult::Done };
            self.apps.apply(write);
            return applied;
        }
        let Some(setting) = SettingName::parse(name) else { return ApplyResult::Done };
        let before = self.agreed(setting);
        let index = self.index;
        let after = setting.read(value).ok();
        if before == after {
            return ApplyResult::Done;
        }
        match after {
            Some(number) => self.settings.insert(setting, (number, index)),
            None => self.settings.remove(&setting),
        };
        ApplyResult::Changed { name: name.to_owned() }
    }

    /// Checks the invariants. The error is one sentence that names the field in the text form.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        let wrong = |what: &str| Err(what.to_owned());
        if self.group.is_none() && *self != (Ledger { index: self.index, ..Ledger::default() }) {
            return wrong("`GROUP_ID`: damaged data: the group's id is missing");
        }
        if self.group.as_ref().is_some_and(|(_, name)| !is_valid_name(name)) {
            return wrong("`GROUP`: expected 1 to 64 bytes without control characters");
        }
        if self.group.is_some() && (self.members.is_empty() || self.index == 0) {
            return wrong("`MEMBERS`: damaged data: the group has no members, or no recorded changes");
        }
        if self.members.len() > MAX_MEMBERS {
            return Err(format!("`MEMBERS`: damaged data: more than {MAX_MEMBERS} members"));
        }
        if self.members.iter().any(|(id, member)| {
            !(1..self.next_raft_id).contains(&id.0)
                || !is_valid_name(&member.name)
                || self.member_by_state(&member.state_id).is_none_or(|(first, _)| first != *id)
        }) {
            return wrong("`MEMBERS`: damaged data: a member has an invalid number or name, or is listed twice");
        }
        if self.leaving.iter().any(|id| !(1..self.next_raft_id).contains(&id.0) || self.members.contains_key(id)) {
            return wrong("`LEAVING`: damaged data: a removed member has an invalid number, or is still a member");
        }
        let is_valid = |(name, (number, index)): (&SettingName, &(u64, u64))| {
            name.read(&name.value(*number)) == Ok(*number) && (1..=self.index).contains(index)
        };
        if !self.settings.iter().all(is_valid) {
            return wrong("`SETTINGS`: damaged data: a setting has an invalid value or change number");
        }
        self.workers.check_invariants()?;
        self.leases.check_invariants(self.index, self.fence_offset)
    }
}
