//! Determines which masters accept work: whether this one is retiring (drained or stopping), and which others can
//! replace it.

use mutirao_peers::registry::ConnectedMaster;
use mutirao_wire::{Address, Redirect};

use super::subjects::Availability;
use crate::load::LoadMonitor;

impl<'a> Availability<'a> {
    #[inline]
    pub(super) fn is_drained(&self) -> bool {
        self.drains.has_master(&self.own.identity.server_id)
    }

    #[inline]
    pub(super) fn is_retiring(&self) -> bool {
        self.maintenance.is_stopping() || self.is_drained()
    }

    pub(super) fn state_name(&self) -> &'static str {
        if self.maintenance.is_stopping() { "stopping" } else { "drained" }
    }

    /// The other native masters that are alive and not drained, best score first.
    pub(super) fn masters_in_service(self) -> impl Iterator<Item = ConnectedMaster<'a>> {
        self.registry.masters().into_iter().filter(move |other| !self.drains.has_master(&other.presence.server_id))
    }

    /// The masters to which this master may send its workers.
    pub(super) fn handover_targets(self) -> impl Iterator<Item = ConnectedMaster<'a>> {
        self.masters_in_service().filter(move |other| self.directory().is_fellow_member(&other.presence.server_id))
    }

    /// The native master to which `REDIRECT`, `SUBMIT` and HTTP should redirect a new client, among those that the
    /// client `can_reach`. `None` if it should not be redirected.
    pub(super) fn redirect_target(
        self,
        load: &LoadMonitor,
        can_reach: impl Fn(&Address) -> bool,
    ) -> Option<ConnectedMaster<'a>> {
        self.redirect_targets(load, can_reach).into_iter().next()
    }

    /// All masters that qualify for [`Availability::redirect_target`], best score first.
    pub(super) fn redirect_targets(
        self,
        load: &LoadMonitor,
        can_reach: impl Fn(&Address) -> bool,
    ) -> Vec<ConnectedMaster<'a>> {
        let others = self.masters_in_service().filter(|other| other.accepts_clients() && can_reach(other.address));
        let mut found: Vec<_> =
            others.filter(|other| self.is_retiring() || load.should_redirect_to(other.score)).collect();
        if found.is_empty() && self.is_retiring() {
            found.extend(self.handover_targets().find(|other| other.is_native && can_reach(other.address)));
        }
        found
    }

    pub(super) fn redirect_to(&self, other: &ConnectedMaster<'_>, task: &str, hops: u32) -> Redirect {
        let reason = format!("this master is {}", self.state_name());
        Redirect { task: task.to_owned(), target: other.address.clone(), hops: hops + 1, reason }
    }
}
