//! Makes a job behave as its command would in the user's terminal, or warns about the differences.
//!
//! ```text
//!   survey      finds what a command uses from the terminal's environment, so that its worker can compare
//!   inherited   selects and uploads the variables of `--inherit-env`
//!   secrets     warns of credentials in `--env`, which other users can read
//!   warnings    turns the differences that workers report into one warning each
//! ```

mod inherited;
mod secrets;
mod survey;
mod warnings;

pub use inherited::InheritedEnv;
use mutirao_wire::terminal::InheritedVariables;
pub(super) use secrets::ExposedSecrets;
pub use survey::TerminalSurvey;
pub use warnings::{TerminalWarnings, gpu_remarks};

/// The environment variables of this process.
pub fn exported() -> InheritedVariables {
    InheritedVariables(
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value))).collect(),
    )
}
