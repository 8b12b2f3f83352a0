//! Lending credit: the slot time that this master has lent to and borrowed from each partner.
//!
//! A *partner* is a master that this one lends to or borrows from.
//!
//! A lent slot counts while a job runs on it. A whole worker counts with all its slots for as long as it is lent,
//! because the lender cannot use any of them. Each master measures with its own clock, so the two sides' totals differ
//! slightly.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::credit::{CreditTotals, MAX_TOTAL};
use mutirao_wire::slots::LoanSide;
use mutirao_wire::time::Time;

use crate::whole::WholeLoan;

/// Maximum number of partners. Beyond that, the idle partner with the smallest totals is evicted.
const MAX_PARTNERS: usize = 4096;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct SlotTime {
    /// The slot time accumulated up to [`PartnerCredit::since`].
    total: Duration,
    /// The number of slots currently in use.
    slots: u32,
}

impl SlotTime {
    fn total_after(&self, elapsed: Duration) -> Duration {
        self.total.saturating_add(elapsed.saturating_mul(self.slots)).min(MAX_TOTAL)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct PartnerCredit {
    name: String,
    since: Time,
    lent: SlotTime,
    borrowed: SlotTime,
}

impl PartnerCredit {
    fn change(&mut self, side: LoanSide, change: i32, now: Time) {
        let elapsed = now.since(self.since);
        self.lent.total = self.lent.total_after(elapsed);
        self.borrowed.total = self.borrowed.total_after(elapsed);
        self.since = now;
        let slot_time = match side {
            LoanSide::Lender => &mut self.lent,
            LoanSide::Borrower => &mut self.borrowed,
        };
        slot_time.slots = slot_time.slots.saturating_add_signed(change);
    }

    fn is_idle(&self) -> bool {
        self.lent.slots == 0 && self.borrowed.slots == 0
    }
}

/// The slot time lent to and borrowed from every partner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CreditAccount {
    rows: BTreeMap<ServerId, PartnerCredit>,
    /// The whole workers currently on loan, each with its partner and slot count.
    whole: BTreeMap<(LoanSide, ServerId), (ServerId, i32)>,
    is_unsaved: bool,
}

impl CreditAccount {
    /// Restores the totals of the previous run, with no slots in use.
    pub fn restored(mut stored: Vec<CreditTotals>) -> CreditAccount {
        stored.sort_by_key(|credit| Reverse(credit.exchanged()));
        let idle = |total| SlotTime { total, slots: 0 };
        let rows = stored.into_iter().take(MAX_PARTNERS).map(|CreditTotals { peer, name, lent, borrowed, .. }| {
            (peer, PartnerCredit { name, since: Time::ZERO, lent: idle(lent), borrowed: idle(borrowed) })
        });
        CreditAccount { rows: rows.collect(), ..CreditAccount::default() }
    }

    /// Adjusts the number of slots in use by `change`, from `now` on. `side` is this master's role.
    pub fn change(&mut self, side: LoanSide, (partner, name): (&ServerId, &str), change: i32, now: Time) {
        if self.rows.len() >= MAX_PARTNERS && !self.rows.contains_key(partner) {
            self.evict_smallest();
        }
        let row = self.rows.entry(partner.clone()).or_default();
        row.change(side, change, now);
        // A loan uses the master's id when its name is unknown. The id must not replace a real name.
        if row.name != name && (row.name.is_empty() || name != partner.as_str()) {
            name.clone_into(&mut row.name);
        }
        self.is_unsaved = true;
    }

    /// Replaces the set of whole workers on loan, effective from `now`. A worker unknown to `slots_of`, such as one
    /// that has left, keeps its previous slot count, or else counts as one slot.
    pub fn set_whole_loans<'a>(
        &mut self,
        loans: impl Iterator<Item = WholeLoan<'a>>,
        slots_of: &dyn Fn(&ServerId) -> Option<u32>,
        now: Time,
    ) {
        let before = std::mem::take(&mut self.whole);
        for WholeLoan { side, worker, partner } in loans {
            let key = (side, worker.clone());
            let known = slots_of(worker).and_then(|slots| i32::try_from(slots).ok());
            let slots = known.or_else(|| Some(before.get(&key)?.1)).unwrap_or(1);
            self.change(side, partner, slots, now);
            self.whole.insert(key, (partner.0.clone(), slots));
        }
        for ((side, _), (partner, slots)) in &before {
            self.change(*side, (partner, partner.as_str()), -slots, now);
        }
    }

    /// Excludes the time `lost`, for which this process was suspended, from the slot time totals, because the other
    /// masters have abandoned their loans meanwhile.
    pub(super) fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.rows.values_mut().for_each(|row| row.since = now.min(row.since + lost));
    }

    /// The slot time that this master has borrowed from a partner.
    pub(super) fn borrowed_from(&self, partner: &ServerId, now: Time) -> Duration {
        self.rows.get(partner).map_or(Duration::ZERO, |row| row.borrowed.total_after(now.since(row.since)))
    }

    /// The totals up to `now`, ordered by partner and starting after the partner `after`, if given.
    pub fn totals(&self, after: Option<&ServerId>, now: Time) -> impl Iterator<Item = CreditTotals> {
        let rows = self.rows.iter().skip_while(move |(partner, _)| Some(*partner) <= after);
        rows.map(move |(partner, row)| CreditTotals {
            peer: partner.clone(),
            name: row.name.clone(),
            lent: row.lent.total_after(now.since(row.since)),
            borrowed: row.borrowed.total_after(now.since(row.since)),
            lent_slots: row.lent.slots,
            borrowed_slots: row.borrowed.slots,
        })
    }

    /// Like [`CreditAccount::totals`], but merges the rows that belong to the same master. A neighbour has a row for
    /// each address and token that it has used. These are merged only here, not in storage, so that no master gains
    /// priority by claiming another's id.
    pub fn by_master(&self, after: Option<&ServerId>, now: Time) -> Vec<CreditTotals> {
        let mut entries: Vec<CreditTotals> = Vec::new();
        let mut indices = BTreeMap::new();
        for row in self.totals(None, now) {
            let tag = row.peer.tag().rsplit('/').next().unwrap_or_default();
            let index = *indices.entry(format!("{tag}/{}", row.name)).or_insert(entries.len());
            let Some(entry) = entries.get_mut(index) else {
                entries.push(row);
                continue;
            };
            entry.lent = (entry.lent + row.lent).min(MAX_TOTAL);
            entry.borrowed = (entry.borrowed + row.borrowed).min(MAX_TOTAL);
            entry.lent_slots += row.lent_slots;
            entry.borrowed_slots += row.borrowed_slots;
        }
        entries.retain(|entry| Some(&entry.peer) > after);
        entries
    }

    /// Whether the totals have changed since the last [`CreditAccount::save`], or are still growing.
    #[inline]
    pub fn is_unsaved(&self) -> bool {
        self.is_unsaved
    }

    /// Returns the totals to persist.
    pub fn save(&mut self, now: Time) -> Vec<CreditTotals> {
        self.is_unsaved = !self.rows.values().all(PartnerCredit::is_idle);
        self.totals(None, now).collect()
    }

    fn evict_smallest(&mut self) {
        let idle = self.rows.iter().filter(|(_, row)| row.is_idle());
        let smallest = idle.min_by_key(|(_, row)| row.lent.total.saturating_add(row.borrowed.total));
        if let Some(partner) = smallest.map(|(partner, _)| partner.clone()) {
            self.rows.remove(&partner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    /// Formats each partner's name with the seconds lent and borrowed.
    fn seconds(account: &CreditAccount, now: Time) -> Vec<String> {
        let text = |it: CreditTotals| format!("{} {} {}", it.name, it.lent.as_secs(), it.borrowed.as_secs());
        account.totals(None, now).map(text).collect()
    }

    #[test]
    fn slot_time_adds_up_by_partner_and_side() {
        let mut account = CreditAccount::default();
        account.change(LoanSide::Lender, (&id("B"), "beta"), 1, at(10));
        account.change(LoanSide::Lender, (&id("B"), "beta"), 1, at(12));
        account.change(LoanSide::Borrower, (&id("C"), "gamma"), 1, at(12));
        assert_eq!(seconds(&account, at(15)), ["beta 8 0", "gamma 0 3"]);
        account.change(LoanSide::Lender, (&id("B"), "renamed"), -2, at(15));
        assert_eq!(seconds(&account, at(20)), ["renamed 8 0", "gamma 0 8"]);
        assert_eq!(account.totals(Some(&id("B")), at(20)).map(|it| it.peer).collect::<Vec<_>>(), [id("C")]);
    }

    #[test]
    fn a_whole_worker_counts_with_the_slots_that_it_had_when_it_left() {
        let [partner, large, third_party] = ["B", "large", "foreign"].map(id);
        let lent = WholeLoan { side: LoanSide::Lender, worker: &large, partner: (&partner, "beta") };
        let guest = WholeLoan { side: LoanSide::Borrower, worker: &third_party, partner: (&partner, "B") };
        let mut account = CreditAccount::default();
        account.set_whole_loans([lent].into_iter(), &|_| Some(4), at(0));
        account.set_whole_loans([lent, guest].into_iter(), &|_| None, at(10));
        account.set_whole_loans([guest].into_iter(), &|_| None, at(20));
        account.set_whole_loans([].into_iter(), &|_| None, at(30));
        assert_eq!(seconds(&account, at(99)), ["beta 80 20"]);
    }

    #[test]
    fn credit_is_unsaved_only_while_changing_and_resumes_from_saved_totals() {
        let mut account = CreditAccount::default();
        account.set_whole_loans([].into_iter(), &|_| None, at(0));
        assert!(!account.is_unsaved());
        account.change(LoanSide::Lender, (&id("B"), "beta"), 2, at(0));
        let stored = account.save(at(5));
        assert!(account.is_unsaved(), "its slots are still in use");
        account.change(LoanSide::Lender, (&id("B"), "beta"), -2, at(6));
        account.save(at(10));
        assert!(!account.is_unsaved());

        let mut account = CreditAccount::restored(stored);
        assert_eq!((seconds(&account, at(50)), account.is_unsaved()), (vec!["beta 10 0".to_owned()], false));
        account.change(LoanSide::Lender, (&id("B"), "beta"), 1, at(50));
        assert_eq!(seconds(&account, at(51)), ["beta 11 0"]);
    }

    #[test]
    fn suspended_time_earns_no_credit() {
        let mut account = CreditAccount::default();
        account.change(LoanSide::Borrower, (&id("B"), "beta"), 1, at(0));
        account.compensate_for_suspend(Duration::from_secs(30_000), at(30_007));
        assert_eq!(seconds(&account, at(30_007)), ["beta 0 7"]);
    }

    #[test]
    fn the_idle_partner_with_the_least_slot_time_is_evicted() {
        let credit = |nth: usize| CreditTotals {
            peer: id(&nth.to_string()),
            name: String::new(),
            lent: Duration::from_secs(nth as u64),
            borrowed: MAX_TOTAL,
            lent_slots: 0,
            borrowed_slots: 0,
        };
        let mut account = CreditAccount::restored((0..=MAX_PARTNERS).map(credit).collect());
        account.change(LoanSide::Borrower, (&id("1"), "busy"), 1, at(0));
        account.change(LoanSide::Lender, (&id("new"), "new"), 1, at(0));
        assert_eq!(["0", "1", "2", "new"].map(|it| account.rows.contains_key(&id(it))), [false, true, false, true]);
        assert_eq!((account.rows.len(), account.borrowed_from(&id("1"), at(9))), (MAX_PARTNERS, MAX_TOTAL));
    }

    #[test]
    fn a_master_has_one_entry_for_all_its_addresses() {
        let mut account = CreditAccount::default();
        for peer in ["a:1/3fa9c1d2", "b:1/77777777", "c:1/3fa9c1d2"] {
            account.change(LoanSide::Lender, (&id(peer), "beta"), 1, at(0));
        }
        let lent = |after: Option<ServerId>| {
            Vec::from_iter(account.by_master(after.as_ref(), at(5)).iter().map(|it| it.lent.as_secs()))
        };
        assert_eq!((lent(None), lent(Some(id("a:1/3fa9c1d2")))), (vec![10, 5], vec![5]));
    }
}
