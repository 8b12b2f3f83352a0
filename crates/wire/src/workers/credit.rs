//! `LOANS` with `TOTALS`: the lending credit (slot time lent and borrowed), which each master tracks for itself.

use std::time::Duration;

use crate::ServerId;
use crate::declaration::codecs::RaftNumber;
use crate::declaration::declare::{MessageText, MoreFlag, PagedList, declare};

/// The upper limit for a total of slot time: the largest number of milliseconds that a JSON parser using doubles can
/// represent exactly.
pub const MAX_TOTAL: Duration = Duration::from_millis((1 << 53) - 1);

/// The maximum size of another master's name, in bytes of JSON. It is large because a third-party master's id or
/// address may serve as its name.
const NAME_BYTES: usize = 1024;

declare! {
    /// A `LOANS` request for the lending credit.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct TotalsQuery {
        /// `TOTALS`: true asks for the slot time that this master has lent to and borrowed from each other master.
        /// False asks for the loans.
        pub totals: bool = "TOTALS",
        /// `AFTER`: list only the masters after this `PEER`, for the next page.
        pub after: Option<ServerId> = "AFTER",
    }

    /// The answer to `LOANS` with `TOTALS`: at most [`crate::LOANS_PAGE`] partners, sorted by id.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct TotalsAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `TOTALS`: one entry for each master that the responding node has lent to or borrowed from.
        pub totals: Vec<CreditTotals> = "TOTALS" as PagedList,
        /// `MORE`: whether more entries follow. To get them, ask again with the last `PEER` as `AFTER`.
        pub more: bool = "MORE" as MoreFlag,
    }

    /// The slot time that a master has lent to and borrowed from one partner.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CreditTotals {
        /// `PEER`: the id of the partner, or the address of a borrower that was not known as a peer.
        pub peer: ServerId = "PEER",
        /// `NAME`: the partner's most recent name.
        pub name: String = "NAME" as MessageText<NAME_BYTES>,
        /// `LENT_MS`: the slot time lent to the partner. Two slots for one hour count as two hours.
        pub lent: Duration = "LENT_MS" as RaftNumber,
        /// `BORROWED_MS`: the slot time borrowed from the partner.
        pub borrowed: Duration = "BORROWED_MS" as RaftNumber,
        /// `LENT_SLOTS`: how many slots are lent now, those of whole workers included.
        pub lent_slots: u32 = "LENT_SLOTS",
        /// `BORROWED_SLOTS`: how many slots are borrowed now.
        pub borrowed_slots: u32 = "BORROWED_SLOTS",
    }
}

impl TotalsQuery {
    /// Asks for the first page, or for the one after this partner.
    pub fn after(after: Option<ServerId>) -> TotalsQuery {
        TotalsQuery { totals: true, after }
    }
}

impl CreditTotals {
    /// The sum of the slot time lent and borrowed.
    pub fn exchanged(&self) -> Duration {
        self.lent.saturating_add(self.borrowed)
    }
}
