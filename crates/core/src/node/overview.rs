//! Read-only summaries of a node's workers, group, loans and peers, which combine data from several state machines.

use mutirao_group::group::GroupStanding;
use mutirao_loans::whole::LoanCounts;
use mutirao_state_machine::FarmView;
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchView, LoanView, NodeEntry, Role, ServerId};

use super::Node;
use super::view::CoreView;

impl Node {
    /// A summary of a master's workers. `None` on a worker.
    pub(crate) fn farm_view(&self, now: Time) -> Option<FarmView> {
        if self.own.config.role != Role::Master {
            return None;
        }
        let LoanCounts { local, lent, borrowed } = self.roster().counts();
        Some(FarmView { local, lent, borrowed, workers: self.farm.view(None, now).0 })
    }

    /// This node's role in its consensus group. `None` if it takes no part in one.
    pub(crate) fn group_standing(&self) -> Option<GroupStanding> {
        self.group.as_ref().map(|group| group.standing())
    }

    /// A short human-readable description of the consensus group. `None` if this node takes no part in one.
    pub(crate) fn group_summary(&self, now: Time) -> Option<String> {
        self.group.as_ref().map(|group| group.summary(now))
    }

    /// All current loans in both directions, for invariant checks.
    pub(super) fn loan_views(&self, now: Time) -> Vec<LoanView> {
        let of_slots = self.slots.iter().flat_map(|slots| slots.views(now));
        self.loans.iter().flat_map(|loans| loans.views(now)).chain(of_slots).collect()
    }

    /// The known nodes, as `NODES` reports them, ordered by key.
    pub(crate) fn registry(&self, now: Time) -> Vec<NodeEntry> {
        self.members().rows(now)
    }
}

/// What a master is responsible for, and so reports to its event hook.
impl<'a> CoreView<'a> {
    /// The id, name and resources of each worker that is here and belongs to this master.
    pub fn own_workers(self) -> impl Iterator<Item = (&'a ServerId, &'a str, Option<&'a WorkerResources>)> {
        let own = self.node().farm.workers().filter(|worker| !worker.is_borrowed());
        own.map(|worker| (worker.id(), worker.name(), worker.resources()))
    }

    /// The workers that are lent as a whole.
    pub fn lent_workers(self) -> impl Iterator<Item = &'a ServerId> {
        self.node().loans.iter().flat_map(|loans| loans.lent()).map(|(worker, _)| worker)
    }

    /// Whether it is normal for a worker or master to be absent from here: it or this master is drained, or another
    /// master has adopted it.
    pub fn may_be_absent(self, id: &ServerId) -> bool {
        let Node { farm, drains, group, own, .. } = self.node();
        let adoption = group.as_deref().and_then(|group| group.adoption(id));
        farm.is_drained(id)
            || drains.has_master(id)
            || drains.has_master(&own.identity.server_id)
            || adoption.is_some_and(|adoption| adoption.owner != own.identity.server_id)
    }

    /// All batches of which this master has more than replicas.
    pub fn local_batches(self, now: Time) -> Vec<BatchView> {
        self.node().queue.batches().local_summaries(now)
    }
}
