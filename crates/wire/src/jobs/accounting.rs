//! The ACCOUNTING task, which reports how much each user, machine and neighbour has used in a period.
//!
//! A *day* is a calendar day in UTC, numbered from 1 January 1970.

use std::time::Duration;

use crate::declaration::codecs::{AtMost, RaftNumber};
use crate::declaration::declare::{declare, words};

words! {
    /// What a usage total is about. Each attempt counts for one `user` or `lent` account, and for one `machine` or
    /// `borrowed` account.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum AccountKind of "user, machine, lent or borrowed" {
        /// A user's jobs, wherever they ran.
        User = "user",
        /// All jobs on one of the cluster's machines, including those of neighbours.
        Machine = "machine",
        /// A neighbour's jobs on this cluster's machines.
        Lent = "lent",
        /// This cluster's jobs on a neighbour's machines.
        Borrowed = "borrowed",
    }
}

declare! {
    /// An `ACCOUNTING` request.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct AccountingQuery {
        /// `FIRST_DAY` of the period, in days since 1970 (UTC). Default: no limit.
        pub first_day: Option<u32> = "FIRST_DAY",
        /// `LAST_DAY` of the period, inclusive. Default: no limit.
        pub last_day: Option<u32> = "LAST_DAY",
        /// `USER`: list only the account of this user.
        pub user: Option<String> = "USER",
        /// `AFTER`: the `NEXT` of the previous page.
        pub after: Option<String> = "AFTER",
    }

    /// The answer to `ACCOUNTING`: the totals of one master.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct AccountingAnswer {
        /// `INCOMPLETE_UNTIL`: usage on this day and before may be missing. Left out if the period is complete.
        pub incomplete_until: Option<u32> = "INCOMPLETE_UNTIL",
        /// `NEXT`: the `AFTER` for the next page. Left out on the last page.
        pub next: Option<String> = "NEXT",
        /// `ACCOUNTS` with usage in the period.
        pub accounts: Vec<AccountUsage> = "ACCOUNTS" as AtMost<{ usize::MAX }>,
    }

    /// The usage of one user, machine or neighbour.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AccountUsage {
        /// `KIND`.
        pub kind: AccountKind = "KIND",
        /// `NAME` of the user, machine or neighbour. Empty for jobs that have no owner.
        pub name: String = "NAME",
        /// `JOBS` that have run and finished, with any outcome.
        pub jobs: u64 = "JOBS",
        /// `SLOT_MS`: the duration of all attempts, each multiplied by its slots.
        pub slot_time: Duration = "SLOT_MS" as RaftNumber,
        /// `CPU_MS`: the measured CPU time, on all cores.
        pub cpu_time: Duration = "CPU_MS" as RaftNumber,
        /// `GPU_MS`: the duration of all attempts, each multiplied by its GPUs or its share of them.
        pub gpu_time: Duration = "GPU_MS" as RaftNumber,
        /// `UNMEASURED_MS`: the part of `SLOT_MS` for which the CPU time is unknown.
        pub unmeasured: Duration = "UNMEASURED_MS" as RaftNumber,
    }
}
