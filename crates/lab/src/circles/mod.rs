//! Circles: groups of labs that all become neighbours of each other, based on a member list signed by the founder. See
//! `docs/reference/labs.md`.
//!
//! A lab is identified by the fingerprint of its CA. Times are milliseconds since 1970.
//!
//! ```text
//!   member_list  the list that the founder signs;  stored: a master's persistent circle state
//!   lab_state    the roster and circles in memory, and which pairings are valid
//!   greeting     the message that two members exchange, which decides who connects to whom
//!   serving      handles greetings and invitations;  exchange: sends a greeting;  greeter: schedules them
//!   changes      founding, joining, leaving, refusing and removing;  overview: the view shown to users
//! ```

mod changes;
mod exchange;
mod greeter;
mod greeting;
mod lab_state;
mod member_list;
mod overview;
pub(crate) mod serving;
mod stored;
#[cfg(test)]
mod tests;

pub use changes::{CircleInvitation, create_circle, invitation_key, join, leave, refuse, remove};
pub use exchange::learn_address;
pub use greeter::CircleGreeter;
pub use greeting::CircleGreeting;
pub(crate) use lab_state::merge;
pub use member_list::parse_circle_name;
pub use overview::{CircleView, MemberView, PairState, former_circles, overview};
pub use stored::Circles;

fn now() -> u64 {
    mutirao_os::wall_clock().as_millis() as u64
}
