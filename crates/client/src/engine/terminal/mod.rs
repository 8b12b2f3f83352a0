//! Makes a job do what its command does in the user's terminal, or says why it may not.
//!
//! ```text
//!   survey      finds what a command takes from the terminal, so that its worker can compare
//!   inherited   selects and uploads the variables of `--inherit-env`
//!   warnings    turns the differences that workers report into one warning each
//! ```

mod inherited;
mod survey;
mod warnings;

pub use inherited::Inherited;
use mutirao_wire::terminal::Variables;
pub use survey::Survey;
pub use warnings::Warnings;

/// The environment variables of this process.
pub fn exported() -> Variables {
    Variables(std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value))).collect())
}
