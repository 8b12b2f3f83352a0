//! The state machines for loans between masters: `slots` lends free slots (the default), `whole` lends whole workers,
//! and `course` lends workers with the course's protocol generation 2026/2.
//!
//! This crate depends on `state-machine` and `wire`. It uses no sockets, clocks, threads or sources of randomness.
//!
//! Only a worker's own master orders it to move, so two masters that disagree cannot pull at one worker. That master
//! ends a loan without asking the group, because a network partition must not keep a worker away from home.
//!
//! A lent slot stays in its lender's farm, and the lender relays the job, so workers need no connection to another lab
//! and none of its tokens. The price is one more hop, and that guests depend on their lender. A borrower keeps no idle
//! slot: asking again takes one round trip, and meanwhile the slot can serve anybody.

pub mod course;
pub mod slots;
pub mod whole;
