//! The account of favours: the slot time that this master has lent to and borrowed from each partner.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::ServerId;
use mutirao_wire::slots::Side;
use mutirao_wire::time::Time;

/// Maximum number of partners. If there are more, the idle one with the smallest totals is forgotten.
const MAX_PARTNERS: usize = 4096;

/// What this master and one partner have done for each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Favours {
    /// The name that the partner had last.
    pub name: String,
    /// Slot time on the workers of this master. Two slots for an hour are two hours.
    pub lent: Duration,
    /// Slot time on the workers of the partner.
    pub borrowed: Duration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Row {
    /// The totals until `since`.
    favours: Favours,
    since: Time,
    lent_slots: u32,
    borrowed_slots: u32,
}

impl Row {
    fn at(&self, now: Time) -> (Duration, Duration) {
        let passed = now.since(self.since);
        let lent = self.favours.lent.saturating_add(passed.saturating_mul(self.lent_slots));
        let borrowed = self.favours.borrowed.saturating_add(passed.saturating_mul(self.borrowed_slots));
        (lent, borrowed)
    }
}

/// The totals of all partners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Account {
    rows: SortedMap<ServerId, Row>,
}

impl Account {
    /// From `now` on, `change` more slots are in use, or fewer if it is negative. `side` is that of this master.
    pub fn change(&mut self, side: Side, (partner, name): (&ServerId, &str), change: i32, now: Time) {
        if self.rows.len() >= MAX_PARTNERS && !self.rows.contains_key(partner) {
            self.forget_smallest();
        }
        let row = self.rows.entry(partner.clone()).or_default();
        (row.favours.lent, row.favours.borrowed) = row.at(now);
        row.since = now;
        if row.favours.name != name {
            name.clone_into(&mut row.favours.name);
        }
        let slots = match side {
            Side::Lender => &mut row.lent_slots,
            Side::Borrower => &mut row.borrowed_slots,
        };
        *slots = slots.saturating_add_signed(change);
    }

    /// How much this master has borrowed from a partner.
    pub(super) fn borrowed_from(&self, partner: &ServerId, now: Time) -> Duration {
        self.rows.get(partner).map_or(Duration::ZERO, |row| row.at(now).1)
    }

    /// The totals until `now`, by partner.
    pub fn totals(&self, now: Time) -> impl Iterator<Item = (&ServerId, Favours)> {
        self.rows.iter().map(move |(partner, row)| {
            let (lent, borrowed) = row.at(now);
            (partner, Favours { name: row.favours.name.clone(), lent, borrowed })
        })
    }

    fn forget_smallest(&mut self) {
        let idle = self.rows.iter().filter(|(_, row)| row.lent_slots == 0 && row.borrowed_slots == 0);
        let smallest = idle.min_by_key(|(_, row)| row.favours.lent.saturating_add(row.favours.borrowed));
        if let Some(partner) = smallest.map(|(partner, _)| partner.clone()) {
            self.rows.remove(&partner);
        }
    }
}
