//! The usage totals of each account, by UTC day. To bound their size, the oldest days are merged into calendar months,
//! and then the oldest months are dropped. Only size triggers that, so a wrong clock cannot erase anything.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use mutirao_wire::accounting::AccountKind;

pub(super) const DAY_MS: i64 = 86_400_000;

/// The number of rows above which days are merged, and the number above which months are dropped.
pub(super) const MAX_ROWS: usize = 8000;

/// The number of recent days that are never merged.
const RECENT_DAYS: u32 = 31;

/// The maximum number of accounts of one kind in a day or month. Further ones are summed up as [`OTHERS`].
const MAX_ACCOUNTS: usize = 1000;
const OTHERS: &str = "(others)";

/// What an account has used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amounts {
    pub jobs: u64,
    pub slot_ms: u64,
    pub cpu_ms: u64,
    pub gpu_ms: u64,
    /// The part of `slot_ms` that `cpu_ms` covers.
    pub measured_ms: u64,
}

impl Amounts {
    fn combine(self, other: Amounts, operation: impl Fn(u64, u64) -> u64) -> Amounts {
        Amounts {
            jobs: operation(self.jobs, other.jobs),
            slot_ms: operation(self.slot_ms, other.slot_ms),
            cpu_ms: operation(self.cpu_ms, other.cpu_ms),
            gpu_ms: operation(self.gpu_ms, other.gpu_ms),
            measured_ms: operation(self.measured_ms, other.measured_ms),
        }
    }

    pub(super) fn add(&mut self, other: Amounts) {
        *self = self.combine(other, u64::saturating_add);
    }
}

/// The accounts of one day or month, indexed by [`AccountKind`].
pub type Accounts = [BTreeMap<Arc<str>, Amounts>; AccountKind::ALL.len()];

/// The totals of one master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageTotals {
    /// The accounts of each day. Before `daily_from`, an entry is a month, and its key the month's first day.
    pub periods: BTreeMap<u32, Accounts>,
    /// Always the first day of a month.
    pub daily_from: u32,
    /// The totals may be incomplete up to and including this day, because the master ran without stored totals.
    pub incomplete_until: Option<u32>,
}

/// The day of a Unix time in milliseconds.
pub(super) fn day_of(ms: i64) -> u32 {
    u32::try_from(ms.max(0) / DAY_MS).unwrap_or(u32::MAX)
}

/// The first day of the month that contains `day`, by Howard Hinnant's `civil_from_days`.
fn month_of(day: u32) -> u32 {
    let in_era = (u64::from(day) + 719_468) % 146_097;
    let year = (in_era - in_era / 1460 + in_era / 36_524 - in_era / 146_096) / 365;
    let since_march = in_era - (365 * year + year / 4 - year / 100);
    let month = (5 * since_march + 2) / 153;
    day - (since_march - (153 * month + 2) / 5) as u32
}

fn next_month(day: u32) -> u32 {
    month_of(month_of(day).saturating_add(31))
}

impl UsageTotals {
    #[inline]
    fn add(&mut self, day: u32, accounts: &[(AccountKind, &str)], amounts: Amounts) {
        let period = self.periods.entry(if day < self.daily_from { month_of(day) } else { day }).or_default();
        for (kind, name) in accounts {
            let rows = &mut period[*kind as usize];
            match rows.get_mut(*name) {
                Some(total) => total.add(amounts),
                None => {
                    let name = if rows.len() < MAX_ACCOUNTS { name } else { OTHERS };
                    rows.entry(name.into()).or_default().add(amounts);
                }
            }
        }
    }

    /// Distributes `amounts` over the days of a span of Unix milliseconds, in proportion to its time on each. Nothing
    /// is lost to rounding, and one job counts on the last day.
    #[inline]
    pub(super) fn spread(&mut self, span: Range<i64>, accounts: &[(AccountKind, &str)], mut amounts: Amounts) {
        let mut start = span.start.max(0);
        for day in day_of(start)..day_of(span.end) {
            let midnight = (i64::from(day) + 1) * DAY_MS;
            let share = |total: u64, _| {
                (i128::from(total) * i128::from(midnight - start) / i128::from(span.end - start)) as u64
            };
            let part = Amounts { jobs: 0, ..amounts.combine(amounts, share) };
            self.add(day, accounts, part);
            amounts = amounts.combine(part, u64::saturating_sub);
            start = midnight;
        }
        self.add(day_of(span.end), accounts, amounts);
    }

    /// The number of rows in these days.
    pub fn rows(&self, days: Range<u32>) -> usize {
        self.periods.range(days).flat_map(|(_, accounts)| accounts).map(BTreeMap::len).sum()
    }

    /// Merges and drops the oldest periods until the limits hold.
    pub(super) fn compact(&mut self) {
        let Some(newest) = self.periods.keys().next_back().copied() else { return };
        while self.rows(self.daily_from..u32::MAX) > MAX_ROWS
            && let Some((&oldest, _)) = self.periods.range(self.daily_from..).next()
            && next_month(oldest) <= newest.saturating_sub(RECENT_DAYS)
        {
            self.daily_from = next_month(oldest);
            for day in oldest..self.daily_from {
                let accounts = self.periods.remove(&day).unwrap_or_default();
                for (kind, rows) in AccountKind::ALL.into_iter().zip(accounts) {
                    rows.iter().for_each(|(name, amounts)| self.add(day, &[(kind, name)], *amounts));
                }
            }
        }
        while self.rows(0..self.daily_from) > MAX_ROWS
            && let Some((month, _)) = self.periods.pop_first()
        {
            self.incomplete_until = self.incomplete_until.max(Some(next_month(month) - 1));
        }
    }

    /// Whether a period that begins on this day would split a merged month.
    pub(super) fn splits_month(&self, day: u32) -> bool {
        day < self.daily_from && month_of(day) != day && self.periods.contains_key(&month_of(day))
    }

    /// The totals of all accounts over these days.
    pub(super) fn sum(&self, days: RangeInclusive<u32>) -> BTreeMap<(AccountKind, Arc<str>), Amounts> {
        let mut sums: BTreeMap<_, Amounts> = BTreeMap::new();
        for (_, accounts) in self.periods.iter().filter(|(day, _)| days.contains(day)) {
            for (kind, rows) in AccountKind::ALL.into_iter().zip(accounts) {
                rows.iter().for_each(|(name, amounts)| sums.entry((kind, name.clone())).or_default().add(*amounts));
            }
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::accounting::AccountingQuery;

    use super::super::UsageMeter;
    use super::*;

    /// 1 January 2027.
    const NEW_YEAR: u32 = 20_819;

    fn jobs(jobs: u64) -> Amounts {
        Amounts { jobs, ..Amounts::default() }
    }

    #[test]
    fn an_attempt_is_split_at_midnight() {
        let mut totals = UsageTotals::default();
        let all = Amounts { jobs: 1, slot_ms: 2 * DAY_MS as u64, cpu_ms: 1001, ..Amounts::default() };
        totals.spread(DAY_MS / 2..DAY_MS * 5 / 2, &[(AccountKind::User, "ana")], all);
        let of = |days| totals.sum(days).into_values().next().unwrap();
        assert_eq!([0, 1, 2].map(|day| (of(day..=day).jobs, of(day..=day).cpu_ms)), [(0, 250), (0, 500), (1, 251)]);
        assert_eq!(of(0..=2), all);
    }

    #[test]
    fn old_days_become_months_and_old_months_are_dropped() {
        assert_eq!([0, 30, 31, 424].map(|day| month_of(NEW_YEAR + day) - NEW_YEAR), [0, 0, 31, 396]);
        let mut meter = UsageMeter::default();
        let totals = &mut meter.state.totals;
        let names = Vec::from_iter((0..400).map(|user| user.to_string()));
        let accounts = Vec::from_iter(names.iter().map(|name| (AccountKind::User, name.as_str())));
        for day in (NEW_YEAR..NEW_YEAR + 730).step_by(10) {
            totals.add(day, &accounts, jobs(1));
            totals.compact();
            assert!(totals.rows(0..u32::MAX) <= 2 * MAX_ROWS);
        }
        assert_eq!(totals.sum(0..=u32::MAX).into_values().next(), Some(jobs(73)));
        let page = |meter: &UsageMeter, first, last| {
            meter.page(&AccountingQuery { first_day: Some(first), last_day: Some(last), ..AccountingQuery::default() })
        };
        assert_eq!(page(&meter, NEW_YEAR, NEW_YEAR + 30).unwrap().accounts[0].jobs, 4);
        page(&meter, NEW_YEAR, NEW_YEAR + 29).unwrap_err();
        for day in (NEW_YEAR + 730..NEW_YEAR + 1500).step_by(10) {
            meter.state.totals.add(day, &accounts, jobs(1));
            meter.state.totals.compact();
        }
        assert!(meter.state.totals.rows(0..u32::MAX) <= 2 * MAX_ROWS);
        assert!(page(&meter, NEW_YEAR, u32::MAX).unwrap().incomplete_until > Some(NEW_YEAR));
    }

    #[test]
    fn pages_list_each_account_once_and_excess_accounts_are_summed_up() {
        let mut meter = UsageMeter::default();
        for user in 0..MAX_ACCOUNTS + 5 {
            meter.state.totals.add(0, &[(AccountKind::User, &format!("a:{user}")), (AccountKind::Lent, "b")], jobs(1));
        }
        let mut query = AccountingQuery::default();
        let mut accounts = Vec::new();
        while accounts.is_empty() || query.after.is_some() {
            let page = meter.page(&query).unwrap();
            accounts.extend(page.accounts);
            query.after = page.next;
        }
        assert_eq!((accounts.len(), &*accounts[0].name, accounts[0].jobs), (MAX_ACCOUNTS + 2, OTHERS, 5));
    }
}
