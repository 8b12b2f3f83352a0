//! `LOANS` with `TOTALS`: the account of favours, which each master keeps for itself.

use std::time::Duration;

use crate::ServerId;
use crate::declaration::codecs::Count;
use crate::declaration::declare::{More, Page, Sentence, declare};

/// The largest total: the largest number of milliseconds that other programs read exactly.
pub const MAX_TOTAL: Duration = Duration::from_millis((1 << 53) - 1);

/// The most bytes of JSON for the name of a partner. A foreign master may be named by its id or its address.
const NAME_BYTES: usize = 1024;

declare! {
    /// `LOANS` with `TOTALS`.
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
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `TOTALS`: one entry for each master that the speaker has lent to or borrowed from.
        pub totals: Vec<Favours> = "TOTALS" as Page,
        /// `MORE`: whether more entries follow. To get them, ask again with the last `PEER` as `AFTER`.
        pub more: bool = "MORE" as More,
    }

    /// What a master and one partner have done for each other.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Favours {
        /// `PEER`: the id of the partner, or the address of a borrower that was not known as a peer.
        pub peer: ServerId = "PEER",
        /// `NAME` that the partner had last.
        pub name: String = "NAME" as Sentence<NAME_BYTES>,
        /// `LENT_MS`: slot time on the workers of this master. Two slots for an hour are two hours.
        pub lent: Duration = "LENT_MS" as Count,
        /// `BORROWED_MS`: slot time on the workers of the partner.
        pub borrowed: Duration = "BORROWED_MS" as Count,
        /// `LENT_SLOTS`: how many slots are lent now, those of whole workers included.
        pub lent_slots: u32 = "LENT_SLOTS",
        /// `BORROWED_SLOTS`: how many are borrowed now.
        pub borrowed_slots: u32 = "BORROWED_SLOTS",
    }
}

impl TotalsQuery {
    /// Asks for the first page, or for the one after this partner.
    pub fn after(after: Option<ServerId>) -> TotalsQuery {
        TotalsQuery { totals: true, after }
    }
}

impl Favours {
    /// The slot time of both directions.
    pub fn exchanged(&self) -> Duration {
        self.lent.saturating_add(self.borrowed)
    }
}
