//! Fakes for the tests of the crates that use `client`. Name this crate only in `[dev-dependencies]`.

use mutirao_client::{ask, connection};

// The source is shared with the unit tests of `client`. Those cannot use this crate, whose fakes implement the traits
// of another build of `client`.
#[path = "../../client/src/scripted.rs"]
pub mod scripted;
