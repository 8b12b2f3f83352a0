//! Circles: labs that become each other's neighbours because a founder lists them. `docs/circles.md` is the manual.
//!
//! A lab is named by the fingerprint of its authority. Times are milliseconds since 1970.
//!
//! ```text
//!   list       what the founder signs;  stored: what a master keeps of its circles
//!   lab        the files of a master in memory, and which pairs may exist
//!   greeting   what two members tell each other, and who then calls whom
//!   serving    answers a greeting or an invitation;  visit: sends one;  rounds: decides when
//!   changes    founding, joining, leaving, refusing and removing;  overview: what users see
//! ```

mod changes;
mod greeting;
mod lab;
mod list;
mod overview;
mod rounds;
pub(crate) mod serving;
mod stored;
#[cfg(test)]
mod tests;
mod visit;

pub use changes::{Ticket, found, join, leave, offer_key, refuse, remove};
pub use greeting::Greeting;
pub(crate) use lab::merge;
pub use list::parse_circle_name;
pub use overview::{CircleView, MemberView, PairState, lost, overview};
pub use rounds::Rounds;
pub use stored::Circles;
pub use visit::learn;

fn now() -> u64 {
    mutirao_os::wall_clock().as_millis() as u64
}
