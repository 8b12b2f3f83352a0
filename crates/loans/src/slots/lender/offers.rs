//! Decides which borrower gets each free slot, and sends the offers.
//!
//! A *large* job needs several slots, declared memory or named resources. A *hold* keeps other guests off part of a
//! worker until such a job fits there.
//!
//! An offered slot is reserved until the borrower uses or returns it, which takes one round trip.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_conventions::software::{default_python, default_python_for_circles};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{
    CIRCLE_METHOD, ISOLATED_METHOD, MAX_REOFFERED_METHODS, OfferedSlots, QualifiedMethod, SlotHello, SlotMessage,
    SlotRefusal, SlotRequest,
};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Needs, ServerId, ServiceName, ServiceOffer};

use super::{BorrowerState, MAX_UNCONFIRMED};
use crate::slots::links::SlotLinks;
use crate::slots::{LendingRule, SlotLoans, SlotNotice, refusals};
use crate::whole::Lend;

/// Offers are withdrawn if the borrower sends nothing for this long, so that it cannot block the lender's workers.
pub(super) const OFFER_TIMEOUT: Duration = Duration::from_millis(750);

/// Maximum number of worker and method names in one OFFER. This many fit into a line even at maximum length.
const NAMES_PER_OFFER: usize = 128;

/// A `NEEDS` value takes as much space in a line as this many names.
const NAMES_PER_NEEDS: usize = 5;

/// Maximum number of capacity holds across all borrowers.
const MAX_HOLDS: usize = 16;

/// Between equally entitled borrowers, one with at least this many slots keeps the slot on which its job has just
/// finished, because the offer can be sent with the result. Borrowers with fewer slots take turns instead, because a
/// single slot matters more to them.
const STICKY_MIN_SLOTS: u32 = 8;

/// A local worker with free slots that no local job needs.
#[derive(Clone, Copy, Debug)]
pub struct SpareWorker<'a> {
    pub worker: &'a ServerId,
    pub name: &'a str,
    /// The resources that are neither in use nor reserved.
    pub free: FreeResources<'a>,
    /// The worker's total resources, as if it were idle.
    pub total: FreeResources<'a>,
    pub services: &'a [ServiceOffer],
    /// The cores that are left for further sandboxed guests.
    pub cores: u32,
}

/// Capacity on a worker that no other guest gets until a large job of this borrower fits. The lender's own jobs ignore
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CapacityHold {
    borrower: ServerId,
    needs: Needs,
    worker: ServerId,
}

impl CapacityHold {
    fn is_for(&self, borrower: &ServerId, needs: &Needs) -> bool {
        self.borrower == *borrower && self.needs == *needs
    }
}

impl BorrowerState {
    /// Whether the borrower's jobs of `method` may run on the workers of the master `own`.
    pub(super) fn may_run(&self, method: &QualifiedMethod, own: &SlotHello) -> bool {
        // Refuse shell commands from an unauthenticated borrower if this master is authenticated. Workers would refuse
        // them too, but cannot see where a relayed job comes from.
        let would_expose = method.service.as_str() == "shell" && self.partner.is_open && !own.open;
        !would_expose && self.partner.grant.as_ref().is_none_or(|grant| grant.may_lend_for(method))
    }

    /// The method that a worker runs instead of `method`, if the job must be sandboxed.
    pub(super) fn sandboxed_method(&self, method: &QualifiedMethod) -> Option<ServiceName> {
        self.partner.grant.as_ref()?.sandboxed_method(method)
    }

    /// Whether the borrower's commands are sandboxed and have no network on this worker.
    fn is_isolated_on(&self, spare: &SpareWorker<'_>) -> bool {
        self.partner.grant.as_ref().is_some_and(|grant| grant.sandboxed)
            && spare.has_shell(if self.is_untrusted_on(spare) { CIRCLE_METHOD } else { ISOLATED_METHOD })
    }

    /// The `python3` version that the borrower's commands get on this worker.
    fn python_on(&self, spare: &SpareWorker<'_>) -> Option<String> {
        let resources = spare.total.total_resources()?;
        if self.is_untrusted_on(spare) {
            return default_python_for_circles(resources);
        }
        default_python(resources, self.partner.grant.as_ref().is_some_and(|grant| grant.sandboxed))
    }

    /// Whether this request may only get a slot that has an idle core. That applies to sandboxed jobs that could also
    /// run at their own master, where they had better wait.
    fn needs_free_cores(&self, want: &SlotRequest) -> bool {
        want.can_run_locally && self.sandboxed_method(&want.method).is_some()
    }

    /// The borrower's slot requests with these needs that the worker may serve.
    pub(super) fn servable_requests<'a>(
        &'a self,
        spare: &'a SpareWorker<'a>,
        needs: &'a Needs,
        own: &'a SlotHello,
    ) -> impl Iterator<Item = &'a SlotRequest> {
        let has_cores = move |want| needs.slots() <= spare.cores || !self.needs_free_cores(want);
        self.wants.iter().filter(move |want| want.needs == *needs && has_cores(*want)).filter(
            move |want @ SlotRequest { method, except, .. }| {
                let has =
                    |name: &ServiceName| spare.services.iter().any(|it| it.name == method.service && it.has(name));
                let is_offered = has(&method.method) && self.sandboxed_method(method).as_ref().is_none_or(has);
                is_offered
                    && spare.admits(self.partner.circle(), method.service.as_str())
                    && !except.contains(spare.worker)
                    && !self.is_denied_gpus(spare, want)
                    && self.may_run(method, own)
            },
        )
    }

    pub(super) fn accepts_offers(&self) -> bool {
        !self.wants.is_empty() && !self.is_unresponsive && self.results.len() < MAX_UNCONFIRMED
    }

    pub(super) fn slots(&self) -> u32 {
        self.offered + self.running + self.extra_slots
    }

    /// Whether the borrower has more jobs with these needs that could run on the worker than it has offers for.
    pub(super) fn wants_more(&self, spare: &SpareWorker<'_>, needs: &Needs, own: &SlotHello) -> bool {
        let wanted = self.servable_requests(spare, needs, own).fold(0, |sum, want| want.count.saturating_add(sum));
        let offered = || self.shares.values().map(|share| u64::from(share.offers(needs))).sum::<u64>();
        wanted > 0 && spare.total.fits(needs) && (u64::from(self.offered) < wanted || offered() < wanted)
    }

    /// Whether the borrower has many slots, and an offer of this worker could be sent with a pending result.
    fn is_sticky_on(&self, worker: &ServerId) -> bool {
        self.slots() >= STICKY_MIN_SLOTS
            && self.results.iter().skip(self.sent).any(|(ended, _)| ended.worker == *worker)
    }

    /// Sends the pending results and `offers`. Where possible, an offer is piggybacked on the result from its slot.
    pub(super) fn flush(&mut self, link: LinkId, mut offers: Vec<OfferedSlots>, links: &mut SlotLinks, now: Time) {
        for (ended, _) in self.results.iter().skip(self.sent) {
            let mut ended = ended.clone();
            let fits = |it: &&mut OfferedSlots| {
                it.worker == ended.worker
                    && it.count > 0
                    && it.needs.is_plain()
                    && it.time.is_none()
                    && it.methods.len() <= MAX_REOFFERED_METHODS
            };
            // A result cannot carry the worker's Python version, which the borrower must know before it uses the slot.
            let is_known = |offer: &&mut OfferedSlots| self.sent_pythons.get(&offer.worker) == offer.python.as_ref();
            if let Some(offer) = offers.iter_mut().find(fits).filter(is_known) {
                offer.count -= 1;
                ended.methods.clone_from(&offer.methods);
                ended.is_isolated = offer.is_isolated;
            }
            links.send(link, SlotMessage::Ended(ended), now);
        }
        self.sent = self.results.len();
        offers.retain(|offer| offer.count > 0);
        if self.sent_pythons.len() >= mutirao_state_machine::MAX_WORKERS {
            self.sent_pythons.clear();
        }
        self.sent_pythons.extend(offers.iter().filter_map(|offer| Some((offer.worker.clone(), offer.python.clone()?))));
        while !offers.is_empty() {
            let mut names = 0;
            let fitting = offers.iter().take_while(|offer| {
                names += 1 + offer.methods.len() + if offer.needs.is_plain() { 0 } else { NAMES_PER_NEEDS };
                names <= NAMES_PER_OFFER
            });
            let count = fitting.count().max(1);
            self.send_offer(link, offers.drain(..count).collect(), links, now);
        }
    }

    fn send_offer(&self, link: LinkId, workers: Vec<OfferedSlots>, links: &mut SlotLinks, now: Time) {
        let (whole, mut refusals) = self.sent_status.clone().unwrap_or_default();
        let refusal = refusals::to_text(&refusals);
        refusals.truncate(if workers.is_empty() { refusals::MAX_LISTED } else { 0 });
        links.send(link, SlotMessage::Offer { workers, whole, refusal, refusals }, now);
    }
}

impl SlotLoans {
    /// Whether the node must call [`SlotLoans::lend`] now.
    #[inline]
    pub fn needs_spare_workers(&self) -> bool {
        self.lending.may_lend && !self.lending.borrowers.is_empty()
    }

    /// The methods for which borrowers have requested slots, possibly with duplicates.
    pub fn wanted_methods(&self) -> impl Iterator<Item = &QualifiedMethod> {
        self.lending.borrowers.values().flat_map(|borrower| &borrower.wants).map(|want| &want.method)
    }

    /// Whether `peer` is requesting slots from this master. If so, there is no need to lend it whole workers whose
    /// slots it can borrow.
    pub fn lends_slots_to(&self, peer: &ServerId) -> bool {
        self.policy.rule == LendingRule::Slots
            && self.lending.borrowers.get(peer).is_some_and(|it| !it.wants.is_empty())
    }

    /// Whether the lending settings allow other masters to request slots.
    pub fn is_open_to_borrowers(&self) -> bool {
        self.policy.rule == LendingRule::Slots && self.policy.lend != Lend::Nobody
    }

    /// Explains why a worker has no guests. Returns `None` if no master is requesting slots.
    pub fn why_not_lent(&self) -> Option<String> {
        let mut waiting = self.lending.borrowers.values().filter(|borrower| !borrower.wants.is_empty());
        let borrower = waiting.next()?;
        let name = &borrower.partner.name;
        Some(match borrower.sent_status.as_ref().and_then(|(_, sent)| refusals::to_text(sent)) {
            Some(refusal) => format!("{name} asks for slots, but this master {refusal}"),
            None => format!("{name} asks for slots; offering the free ones that can run its jobs"),
        })
    }

    /// Records the reason why no worker accepts guests, if any, and whether all cores are busy. Call it before
    /// [`SlotLoans::lend`].
    pub fn set_unlendable(&mut self, why: Option<&str>, lacks_cores: bool) {
        self.lending.lacks_cores = lacks_cores;
        self.lending.unlendable_reason = why.map(str::to_owned);
    }

    /// Whether any borrower's commands are sandboxed here.
    pub fn has_sandboxed_borrower(&self) -> bool {
        self.lending.borrowers.values().flat_map(|borrower| &borrower.partner.grant).any(|grant| grant.sandboxed)
    }

    /// The number of preemptible guests on the workers that match `fits`.
    pub fn guests_on(&self, fits: &dyn Fn(&ServerId) -> bool) -> usize {
        self.preemptible_guests().filter(|((_, worker), _)| fits(worker)).count()
    }

    /// Whether slots of a local worker are lent or offered.
    pub fn is_shared(&self, worker: &ServerId) -> bool {
        self.lending.borrowers.values().any(|borrower| borrower.shares.contains_key(worker))
    }

    /// Checks the slot requests that have resource needs against the local workers. Call it before [`SlotLoans::lend`].
    /// `could_take` tests whether the given worker, or any worker for `None`, would start such a job when idle.
    /// `remark` gives the text to append to a refusal, and `has` describes the software that the workers have instead.
    pub fn check_wants(
        &mut self,
        remark: &dyn Fn(&Needs) -> (Cause, String),
        has: &dyn Fn(&Needs) -> Option<String>,
        could_take: &dyn Fn(Option<&ServerId>, &SlotRequest) -> bool,
    ) {
        for borrower in self.lending.borrowers.values_mut() {
            let unmet = borrower.wants.iter().filter(|want| !want.needs.is_plain() && !could_take(None, want));
            borrower.unmet = unmet.map(|want| (want.needs.clone(), remark(&want.needs), has(&want.needs))).collect();
            borrower.lacks_sandbox = borrower.wants.iter().any(|want| {
                let sandboxed = borrower
                    .sandboxed_method(&want.method)
                    .map(|method| QualifiedMethod { method, ..want.method.clone() });
                sandboxed.is_some_and(|method| {
                    could_take(None, want) && !could_take(None, &SlotRequest { method, ..want.clone() })
                })
            });
        }
        self.lending.holds.retain(|CapacityHold { borrower, needs, worker }| {
            let mut wants = self.lending.borrowers.get(borrower).into_iter().flat_map(|borrower| &borrower.wants);
            wants.any(|want| want.needs == *needs && !want.except.contains(worker) && could_take(Some(worker), want))
        });
    }

    /// Offers free slots. `healthy` is the number of local workers that accept jobs, and matters only if `keep` is set.
    /// `has_whole` is true if some workers can only be lent whole. `is_member` tests whether a master is in this
    /// consensus group.
    pub fn lend(
        &mut self,
        spares: &[SpareWorker<'_>],
        (healthy, has_whole): (usize, bool),
        is_member: &dyn Fn(&ServerId) -> bool,
        now: Time,
    ) {
        self.lending.may_lend = false;
        self.needs_flush = true;
        self.lending.healthy_workers = healthy;
        let mut eligible = Vec::new();
        let mut changed = BTreeSet::new();
        let mut sent = Vec::new();
        for (id, borrower) in self.lending.borrowers.iter().filter(|(_, it)| it.link.is_some()) {
            let is_whole = self.policy.rule == LendingRule::Threshold && borrower.partner.grant.is_none();
            let refusal = self.refusal(borrower, healthy, is_member, now);
            if refusal.is_none() && borrower.accepts_offers() {
                eligible.push(id.clone());
            }
            let is_refused = refusal.is_some();
            let refusals = refusal.map_or_else(|| self.want_refusals(borrower), |refusal| vec![refusal]);
            let state = Some((has_whole || is_whole, refusals));
            if borrower.sent_status != state {
                sent.push((id.clone(), state, is_refused));
            }
        }
        for (id, state, is_refused) in sent {
            self.lending.borrowers.entry(id.clone()).and_modify(|borrower| {
                borrower.sent_status = state;
                borrower.is_refused = is_refused;
            });
            changed.insert(id);
        }
        self.lending.holds.retain(|hold| eligible.contains(&hold.borrower));
        let mut offers = self.distribute(spares, &eligible, healthy, now);
        for (id, borrower) in &mut self.lending.borrowers {
            let Some(link) = borrower.link else { continue };
            if changed.contains(id) {
                borrower.send_offer(link, Vec::new(), &mut self.links, now);
            }
            borrower.flush(link, offers.remove(id).unwrap_or_default(), &mut self.links, now);
        }
    }

    /// The reason why a borrower gets no slots at all, if there is one.
    fn refusal(
        &self,
        borrower: &BorrowerState,
        healthy: usize,
        is_member: &dyn Fn(&ServerId) -> bool,
        now: Time,
    ) -> Option<SlotRefusal> {
        let partner = &borrower.partner;
        let keep = self.policy.keep;
        let is_in_group = || partner.is_recognised && is_member(&partner.id);
        let (cause, detail) = match self.policy.lend {
            Lend::Nobody => (Cause::Other, "does not lend (lend=nobody)".to_owned()),
            Lend::Group if !is_in_group() => (Cause::Other, "lends to its own group only (lend=group)".to_owned()),
            _ if self.policy.rule == LendingRule::Threshold && partner.grant.is_none() => (
                Cause::StaysHere,
                "lends a worker only to a master with more waiting jobs than its --capacity (threshold rule)"
                    .to_owned(),
            ),
            _ if keep > 0 && healthy <= keep as usize => {
                (Cause::Other, format!("keeps all its workers for its own jobs (keep={keep})"))
            }
            _ if now < borrower.cooldown_until => (
                Cause::LenderAway,
                format!("has paused lending after its last loan (cooldown={} s)", Seconds(self.policy.cooldown)),
            ),
            _ => (Cause::LenderAway, format!("lends no worker now: {}", self.lending.unlendable_reason.as_ref()?)),
        };
        Some(refusals::for_all_jobs(cause, detail))
    }

    /// The refusals for those of a borrower's requests that cannot be served here.
    fn want_refusals(&self, borrower: &BorrowerState) -> Vec<SlotRefusal> {
        let grant = borrower.partner.grant.as_ref();
        let mut clauses = Vec::new();
        let mut wanted: u64 = 0;
        for want @ SlotRequest { method, count, needs, .. } in &borrower.wants {
            let mut has = None;
            let (cause, detail) = if grant.is_some_and(|grant| !grant.may_lend_for(method)) {
                (Cause::Other, refusals::method_not_allowed(method))
            } else if !borrower.may_run(method, &self.links.hello) {
                (Cause::Other, refusals::NO_COMMANDS.to_owned())
            } else if let Some(barred) = borrower.policy_refusal(want) {
                (barred.cause, barred.detail.clone())
            } else if borrower.lacks_sandbox && borrower.sandboxed_method(method).is_some() {
                (Cause::Other, refusals::CANNOT_SANDBOX.to_owned())
            } else if let Some((_, (cause, remark), instead)) = borrower.unmet.iter().find(|(unmet, ..)| unmet == needs)
            {
                has.clone_from(instead);
                (if needs.is_large() { *cause } else { Cause::Unsupported }, refusals::needs_unmet(needs) + remark)
            } else if self.lending.lacks_cores && borrower.needs_free_cores(want) {
                (Cause::Busy, "has no free core, because its own programs are busy".to_owned())
            } else {
                wanted = wanted.saturating_add(count.saturating_mul(needs.slots().into()));
                continue;
            };
            clauses.push(SlotRefusal { cause, method: Some(method.clone()), needs: needs.clone(), detail, has });
        }
        let limit = grant
            .and_then(|it| it.slots)
            .filter(|max_slots| wanted > u64::from(max_slots.saturating_sub(borrower.running)));
        clauses.extend(limit.map(|max_slots| {
            refusals::for_all_jobs(Cause::Other, format!("limits this neighbour (slots={max_slots})"))
        }));
        clauses
    }

    /// Distributes the free slots one at a time, and reserves them. Returns the offers by borrower.
    fn distribute(
        &mut self,
        spares: &[SpareWorker<'_>],
        eligible: &[ServerId],
        healthy: usize,
        now: Time,
    ) -> BTreeMap<ServerId, Vec<OfferedSlots>> {
        let mut offers: BTreeMap<ServerId, Vec<OfferedSlots>> = BTreeMap::new();
        for (at, spare) in spares.iter().enumerate().filter(|_| !eligible.is_empty()) {
            if self.is_kept(spare.worker, healthy) || self.lending.paused.contains_key(spare.worker) {
                continue;
            }
            self.drop_forbidden_holds(spare);
            let mut spare = *spare;
            let mut free = spare.free;
            let mut has_offered = false;
            while free.has_slot()
                && let Some((id, needs)) = self.next_borrower(&spare, free, &spares[at + 1..], eligible, now)
            {
                if !self.fits_beside_holds(spare.worker, free, id, &needs) {
                    self.lending.holds.push(CapacityHold { borrower: id.clone(), needs, worker: spare.worker.clone() });
                    continue;
                }
                free.take(&needs);
                let cores_left = spare.cores.saturating_sub(needs.slots());
                self.offer(&spare, id, needs, offers.entry(id.clone()).or_default(), now);
                spare.cores = cores_left;
                has_offered = true;
            }
            if has_offered {
                self.notify_reserved(spare.worker);
            }
        }
        offers
    }

    /// Drops the holds for jobs that the worker's lending policy no longer allows.
    fn drop_forbidden_holds(&mut self, spare: &SpareWorker<'_>) {
        let mut holds = std::mem::take(&mut self.lending.holds);
        holds.retain(|CapacityHold { borrower, needs, worker }| {
            let borrower = &self.lending.borrowers[borrower];
            let allows = |want: &SlotRequest| want.needs == *needs && spare.allows(borrower.partner.circle(), want);
            worker != spare.worker || self.is_same_lab(&borrower.partner) || borrower.wants.iter().any(allows)
        });
        self.lending.holds = holds;
    }

    /// Adds capacity for one job to a borrower's offers.
    pub(super) fn offer(
        &mut self,
        spare: &SpareWorker<'_>,
        id: &ServerId,
        needs: Needs,
        offers: &mut Vec<OfferedSlots>,
        now: Time,
    ) {
        self.lending.turns += 1;
        self.lending.holds.retain(|hold| !hold.is_for(id, &needs));
        *self.lending.reserved.entry(spare.worker.clone()).or_default() += 1;
        let borrower = self.lending.borrowers.get_mut(id).expect("it is eligible");
        let mut on_this_worker = offers.iter_mut().rev().take_while(|offer| offer.worker == *spare.worker);
        match on_this_worker.find(|offer| offer.needs == needs) {
            Some(offer) => offer.count += 1,
            None => offers.push(OfferedSlots {
                worker: spare.worker.clone(),
                name: spare.name.to_owned(),
                count: 1,
                is_isolated: borrower.is_isolated_on(spare),
                python: borrower.python_on(spare),
                time: spare.total.total_resources().and_then(|resources| resources.time),
                methods: borrower
                    .servable_requests(spare, &needs, &self.links.hello)
                    .map(|want| want.method.clone())
                    .collect(),
                needs: needs.clone(),
            }),
        }
        if borrower.offered == 0 {
            borrower.offers_expire_at = now + OFFER_TIMEOUT;
        }
        borrower.offered += 1;
        borrower.extra_slots += needs.slots() - 1;
        borrower.last_turn = self.lending.turns;
        *borrower.slots_by_needs.entry(needs.clone()).or_default() += u64::from(needs.slots());
        let share = borrower.shares.entry(spare.worker.clone()).or_default();
        spare.name.clone_into(&mut share.worker_name);
        share.offered += 1;
        share.offered_for.extend(Some(needs).filter(|needs| !needs.is_plain()));
    }

    /// Whether a borrower's job fits on a worker, after subtracting the capacity reserved for large jobs that began
    /// waiting earlier.
    fn fits_beside_holds(&self, worker: &ServerId, mut free: FreeResources<'_>, id: &ServerId, needs: &Needs) -> bool {
        let earlier = self.lending.holds.iter().take_while(|hold| !hold.is_for(id, needs));
        earlier.filter(|hold| hold.worker == *worker).for_each(|hold| free.reserve(&hold.needs));
        free.fits(needs)
    }

    /// Notifies the node of how much of a worker is currently reserved for offers.
    fn notify_reserved(&mut self, worker: &ServerId) {
        let (jobs, needs) = self.reserved_on(worker);
        self.links.out.notice(SlotNotice::Reserve { worker: worker.clone(), jobs, needs });
    }

    /// The number of jobs for which capacity is reserved on a worker, and their resource needs, where they have any.
    pub fn reserved_on(&self, worker: &ServerId) -> (u32, Vec<Needs>) {
        let jobs = self.lending.reserved.get(worker).copied().unwrap_or(0);
        let shares = self.lending.borrowers.values().filter_map(|borrower| borrower.shares.get(worker));
        (jobs, shares.flat_map(|share| &share.offered_for).cloned().collect())
    }

    /// Whether lending slots of this worker would leave fewer workers without guests than `keep`.
    pub(super) fn is_kept(&self, worker: &ServerId, healthy: usize) -> bool {
        if self.policy.keep == 0 {
            return false;
        }
        let mut shared: BTreeSet<&ServerId> = self.lending.borrowers.values().flat_map(|it| it.shares.keys()).collect();
        shared.insert(worker);
        healthy.saturating_sub(shared.len()) < self.policy.keep as usize
    }

    /// Chooses the borrower that gets the next slot on a worker, and returns it with the needs of its job. If that job
    /// does not fit into `free`, it fits on none of the `later` workers either, and the caller should reserve capacity
    /// for it here.
    fn next_borrower<'a>(
        &self,
        spare: &SpareWorker<'_>,
        free: FreeResources<'_>,
        later: &[SpareWorker<'_>],
        eligible: &'a [ServerId],
        now: Time,
    ) -> Option<(&'a ServerId, Needs)> {
        let own = &self.links.hello;
        let holds = &self.lending.holds;
        let lendable = self.lendable_slots(spare);
        let next_needs = |id: &ServerId, borrower: &BorrowerState| {
            let fits_later = |needs| later.iter().any(|it| it.free.fits(needs) && borrower.wants_more(it, needs, own));
            let has_hold = |needs| holds.iter().any(|hold| hold.is_for(id, needs));
            let usable = borrower.slots_by_needs.iter().filter(|(needs, _)| {
                let may_hold = || needs.is_large() && holds.len() < MAX_HOLDS && !has_hold(needs) && !fits_later(needs);
                // A neighbour's job would get no processor time on a full machine, while it holds the GPU.
                (free.slots() > 0 || needs.gpu_count() > 0 && self.is_same_lab(&borrower.partner))
                    && borrower.wants_more(spare, needs, own)
                    && self.is_within_grant(borrower, needs.slots())
                    && (needs.slots() <= lendable || self.is_same_lab(&borrower.partner))
                    && (self.fits_beside_holds(spare.worker, free, id, needs) || may_hold())
            });
            usable.min_by_key(|(_, granted)| **granted).map(|(needs, _)| needs.clone())
        };
        let is_within_cap = |(_, borrower): &(&ServerId, &BorrowerState)| self.is_within_cap(borrower, spare.worker);
        let rank = |(id, borrower, _): &(&ServerId, &BorrowerState, Needs)| {
            let credit = self.loan_table.account.borrowed_from(id, now);
            (borrower.slots(), Reverse(credit), !borrower.is_sticky_on(spare.worker), borrower.last_turn)
        };
        let borrowers = eligible.iter().map(|id| (id, &self.lending.borrowers[id]));
        let candidates = borrowers.filter(is_within_cap).filter_map(|(id, it)| Some((id, it, next_needs(id, it)?)));
        candidates.min_by_key(rank).map(|(id, _, needs)| (id, needs))
    }

    pub(super) fn is_within_cap(&self, borrower: &BorrowerState, worker: &ServerId) -> bool {
        let workers = borrower.shares.len() + usize::from(!borrower.shares.contains_key(worker));
        self.policy.cap.is_none_or(|cap| workers <= cap as usize)
    }

    /// Whether a neighbour's slot limit allows this many more slots.
    fn is_within_grant(&self, borrower: &BorrowerState, slots: u32) -> bool {
        let Some((grant, max_slots)) = borrower.partner.grant.as_ref().and_then(|it| Some((it, it.slots?))) else {
            return true;
        };
        let shares_grant =
            |other: &&BorrowerState| other.partner.grant.as_ref().is_some_and(|it| it.name == grant.name);
        self.lending.borrowers.values().filter(shares_grant).map(BorrowerState::slots).sum::<u32>() + slots <= max_slots
    }

    /// Withdraws up to `count` of a borrower's offers for these needs on a worker.
    pub(super) fn unreserve(&mut self, id: &ServerId, worker: &ServerId, count: u32, needs: &Needs) {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return };
        let Some(share) = borrower.shares.get_mut(worker).filter(|share| share.offered > 0) else { return };
        let count = count.min(share.offers(needs));
        share.offered_for.extract_if(.., |it| it == needs).take(count as usize).for_each(drop);
        borrower.extra_slots -= count * (needs.slots() - 1);
        share.offered -= count;
        borrower.offered -= count;
        if share.running + share.offered == 0 {
            borrower.shares.remove(worker);
        }
        let slots = self.lending.reserved.remove(worker).expect("the slots were reserved") - count;
        if slots > 0 {
            self.lending.reserved.insert(worker.clone(), slots);
        }
        self.notify_reserved(worker);
    }

    pub(super) fn withdraw_offers(&mut self, id: &ServerId) {
        for (worker, share) in self.lending.borrowers[id].shares.clone() {
            for needs in &share.offered_for {
                self.unreserve(id, &worker, 1, needs);
            }
            self.unreserve(id, &worker, u32::MAX, &Needs::default());
        }
    }

    pub(in crate::slots) fn flush_lending(&mut self, now: Time) {
        for borrower in self.lending.borrowers.values_mut() {
            if borrower.slots() == 0 && std::mem::take(&mut borrower.has_run) {
                borrower.cooldown_until = now + self.policy.cooldown;
            }
            let Some(link) = borrower.link else { continue };
            borrower.flush(link, Vec::new(), &mut self.links, now);
            let is_in_use = borrower.slots() > 0 || !borrower.results.is_empty();
            self.links.set_watched(link, is_in_use || borrower.partner.is_always_watched(), now);
            if self.links.is_keepalive_due(link, now) {
                borrower.send_offer(link, Vec::new(), &mut self.links, now);
            }
        }
        let cooling = self.lending.borrowers.values().map(|borrower| borrower.cooldown_until);
        self.lending.next_cooldown_end = cooling.filter(|until| *until > now).min();
    }
}
