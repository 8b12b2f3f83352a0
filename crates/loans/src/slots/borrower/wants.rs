//! Decides what a borrower requests from each lender, and when it tells the lender. The module `search` decides which
//! masters are asked.
//!
//! A *request* asks for slots for a number of waiting jobs with the same method and needs. The message WANT replaces
//! all requests that the lender knows. It also returns the offered slots that were not used, and acknowledges the
//! results that the borrower has stored.
//!
//! Most changes in demand need no WANT. Both sides subtract each job that is started from its request, and a count that
//! is too high costs only one unused offer. [`are_still_valid`] has the exact rule.
//!
//! Only an offer shows that a neighbour is idle. So for jobs that must stay in the lab and have waited for a while, a
//! *probe* requests one slot, which is then declined. It names only the method, and nothing of the jobs.

use std::collections::BTreeMap;

use mutirao_state_machine::LinkId;
use mutirao_wire::slots::{
    LoanSide, MAX_EXCEPTED, MAX_SLOT_REQUESTS, MAX_UNUSED, MAX_WITH_NEEDS, QualifiedMethod, SlotMessage, SlotRequest,
};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Needs, ServerId};

use super::LenderState;
use crate::slots::SlotLoans;
use crate::slots::links::IDLE_TIMEOUT;

/// Results are acknowledged at the latest after this many, so that the lender can discard them.
const CONFIRM_EVERY: u64 = 256;

impl SlotLoans {
    /// The requests for the lender on this link, the largest first. Empty if that lender is not being asked.
    fn requests_for(&self, lender: &LenderState, link: LinkId) -> Vec<SlotRequest> {
        let LenderState { partner, session, .. } = lender;
        let search = &self.borrowing.search;
        let is_neighbour = partner.grant.is_some();
        // The search knows masters by the addresses that it dials. One that has dialled us is asked in any shortage.
        let is_asked = self.links.outbound_address(link).map_or(search.is_active(), |it| search.has_asked(it));
        if !is_neighbour && !is_asked {
            return Vec::new();
        }
        let is_offered = |worker: &&ServerId| session.as_ref().is_some_and(|it| it.workers.contains(*worker));
        let mut by_method: BTreeMap<(&QualifiedMethod, &Needs), SlotRequest> = BTreeMap::new();
        for (ready_queue, count) in self.shortage.demand().filter(|(it, _)| self.may_run_at(&partner.id, it)) {
            let unwanted = self.shortage.excluded_workers(ready_queue).iter().chain(self.borrowing.released.keys());
            let except = Vec::from_iter(unwanted.filter(is_offered).cloned());
            let may_be_sandboxed = is_neighbour && ready_queue.method.service.as_str() == "shell";
            let may_preempt = self.is_same_lab(partner) && !ready_queue.needs.is_plain();
            let can_run_locally = (may_be_sandboxed || may_preempt) && self.shortage.can_run_locally(ready_queue);
            let new = SlotRequest {
                method: ready_queue.method.clone(),
                count: 0,
                except: except.clone(),
                can_run_locally,
                needs: ready_queue.needs.clone(),
                next_user: None,
                running: 0,
            };
            let want = by_method.entry((&ready_queue.method, &ready_queue.needs)).or_insert(new);
            want.count += count;
            want.can_run_locally &= can_run_locally;
            // Ready queues with the same method and needs share one request. It excludes a worker only if all of them
            // do.
            want.except.retain(|worker| except.contains(worker));
        }
        let mut wants: Vec<SlotRequest> = by_method.into_values().collect();
        wants.sort_by_key(|want| std::cmp::Reverse(want.count));
        for ready_queue in self.shortage.to_probe().filter(|it| lender.is_missed_by(it)) {
            if !wants.iter().any(|want| want.method == ready_queue.method && want.needs.is_plain()) {
                wants.push(SlotRequest {
                    method: ready_queue.method.clone(),
                    count: 1,
                    except: Vec::new(),
                    can_run_locally: self.shortage.can_run_locally(ready_queue),
                    needs: Needs::default(),
                    next_user: None,
                    running: 0,
                });
            }
        }
        fit_into_one_message(&mut wants);
        // Add each request's next user for fair sharing, but only if there are few requests. Otherwise the user names
        // might push the message over the line length limit.
        if self.is_same_lab(partner) && wants.len() <= MAX_SLOT_REQUESTS / 4 {
            for want in &mut wants {
                want.next_user = self.shortage.next_user(want).cloned();
                want.running =
                    self.borrowing.running.values().filter(|it| it.lender == partner.id && it.series.is_none()).count()
                        as u32;
            }
        }
        wants
    }

    /// Keeps the links to lenders open, because a stopped attempt may still be uploading its checkpoint through one.
    pub fn keep_lender_links_open(&mut self, now: Time) {
        self.borrowing.lenders.values_mut().filter_map(|it| it.session.as_mut()).for_each(|it| it.last_needed = now);
    }

    /// Reconnects to lenders, closes idle links, and sends each WANT that is due. `is_stored` tells whether the result
    /// of an attempt is on this master's disk.
    pub(in crate::slots) fn flush_borrowing(&mut self, is_stored: &dyn Fn(&Attempt) -> bool, now: Time) {
        let wants_changed = std::mem::take(&mut self.borrowing.wants_changed);
        let mut to_update = Vec::new();
        let mut idle = Vec::new();
        for (id, lender) in &mut self.borrowing.lenders {
            let Some(session) = &mut lender.session else {
                if lender.partner.grant.is_none() {
                    self.links.connect(LoanSide::Borrower, &lender.partner.address, now);
                }
                continue;
            };
            let link = session.link;
            while session.unstored.front().is_some_and(is_stored) {
                session.unstored.pop_front();
                session.stored += 1;
            }
            let is_in_use = lender.running > 0 || !session.unstored.is_empty() || session.confirmed < session.stored;
            let is_neighbour = lender.partner.grant.is_some();
            self.links.set_watched(link, is_in_use || lender.partner.is_always_watched(), now);
            if is_in_use || is_neighbour || self.borrowing.search.is_active() {
                session.last_needed = now;
            }
            let must_send = !session.unused.is_empty()
                || session.stored - session.confirmed >= CONFIRM_EVERY
                || self.links.is_keepalive_due(link, now);
            // A lender first lists the attempts that it still runs. It gets requests once that list is complete.
            let takes_requests = session.listed.is_none();
            if session.last_needed + IDLE_TIMEOUT <= now {
                idle.push(link);
            } else if must_send || (wants_changed && takes_requests) {
                to_update.push((id.clone(), link, must_send));
            }
        }
        for link in idle {
            self.disconnect(link, "the connection is no longer needed", now);
        }
        for (id, link, must_send) in to_update {
            self.send_wants(&id, link, must_send, now);
        }
    }

    /// Sends WANT to a lender if `force` is set or the requests that it knows are no longer valid.
    fn send_wants(&mut self, id: &ServerId, link: LinkId, force: bool, now: Time) {
        let wants = self.requests_for(&self.borrowing.lenders[id], link);
        let session = self.borrowing.session(id).expect("it has a link");
        if !force && are_still_valid(&session.sent_wants, &wants) {
            return;
        }
        session.confirmed = session.stored;
        let returns_slots = !session.unused.is_empty();
        // If the unused slots do not fit into one message, each further one repeats the requests.
        loop {
            let limit = if session.unused.iter().all(|it| it.needs.is_plain()) { MAX_UNUSED } else { MAX_WITH_NEEDS };
            let unused = session.unused.drain(..session.unused.len().min(limit)).collect();
            self.links.send(link, SlotMessage::Want { wants: wants.clone(), unused, received: session.stored }, now);
            if session.unused.is_empty() {
                break;
            }
        }
        session.sent_wants = wants;
        if returns_slots {
            self.borrowing.search.on_offer_declined(now);
        }
        let lender = &self.borrowing.lenders[id];
        let has_unstored = lender.session.as_ref().is_some_and(|session| !session.unstored.is_empty());
        self.links.set_watched(link, lender.running > 0 || has_unstored || lender.partner.is_always_watched(), now);
    }

    pub(in crate::slots) fn borrowing_deadline(&self) -> Option<Time> {
        let lenders = self.borrowing.lenders.values().flat_map(|lender| {
            let next = match &lender.session {
                Some(session) => Some(session.last_needed + IDLE_TIMEOUT),
                None => self.links.next_connect_at(&lender.partner.address).filter(|_| lender.partner.grant.is_none()),
            };
            [lender.give_up_at, next]
        });
        let released = self.borrowing.released.values().copied();
        lenders.flatten().chain(released).chain(self.borrowing.search.due).min()
    }
}

/// Drops the requests that would exceed the limits of a WANT. Earlier ones have priority.
fn fit_into_one_message(wants: &mut Vec<SlotRequest>) {
    let mut excepted = 0;
    let mut with_needs = 0;
    wants.retain(|want| {
        if excepted + want.except.len() > MAX_EXCEPTED {
            return false;
        }
        excepted += want.except.len();
        with_needs += usize::from(!want.needs.is_plain());
        want.needs.is_plain() || with_needs <= MAX_WITH_NEEDS
    });
    wants.truncate(MAX_SLOT_REQUESTS);
}

/// Whether the `known` requests, which the lender has, are close enough to the `current` ones to need no new WANT.
fn are_still_valid(known: &[SlotRequest], current: &[SlotRequest]) -> bool {
    // The demand may double, and more workers may be excluded, before the lender must hear of it.
    let covers = |sent: &SlotRequest, want: &SlotRequest| {
        sent.method == want.method
            && sent.needs == want.needs
            && sent.can_run_locally == want.can_run_locally
            && (&sent.next_user, sent.running) == (&want.next_user, want.running)
            && want.count <= sent.count.saturating_mul(2)
            && sent.except.iter().all(|worker| want.except.contains(worker))
    };
    // The lender may be about to preempt a job for a user, or reserving capacity for a large job, so it must learn when
    // none is waiting any more.
    let must_withdraw = |sent: &SlotRequest| {
        let mut alike = current.iter().filter(|want| want.needs == sent.needs);
        match sent.next_user {
            Some(_) => alike.all(|want| want.method != sent.method),
            None => sent.needs.is_large() && alike.next().is_none(),
        }
    };
    !known.iter().any(must_withdraw) && current.iter().all(|want| known.iter().any(|sent| covers(sent, want)))
}
