//! Makes a job behave as its command would in the user's terminal, or warns about the differences.
//!
//! ```text
//!   inherited   decides which of the terminal's variables a job gets;  sets: uploads them
//!   programs    describes the programs on the terminal's `PATH`
//!   survey      describes the user's directory, so that a worker can tell whether it has it
//!   warnings    turns the differences that workers report into one warning each
//! ```

mod inherited;
mod programs;
mod sets;
mod survey;
mod warnings;

use std::path::{Path, PathBuf};

pub(crate) use inherited::Selection;
pub use inherited::{InheritMode, InheritedEnv};
use mutirao_wire::terminal::InheritedVariables;
pub(crate) use sets::VariableSets;
pub use survey::TerminalSurvey;
pub(super) use survey::first_program;
pub(super) use warnings::remember_withheld;
pub use warnings::{TerminalWarnings, gpu_remarks};

/// The root of the project around `dir`, or `dir` itself if that is too broad to be a project.
fn project_root(dir: &Path) -> PathBuf {
    crate::project::Project::find(dir, None).map_or_else(|_| dir.to_owned(), |project| project.root)
}

/// Lets the user's next command find what jobs on other machines have written to the current directory's project. Call
/// it after waiting for jobs that may have run there. It does nothing unless the directory is on NFS.
pub fn refresh_project() {
    if let Some(dir) = std::env::current_dir().ok().filter(|dir| mutirao_os::is_on_nfs(dir)) {
        // The workers report a project that is too large.
        mutirao_os::refresh_tree(&project_root(&dir), &dir);
    }
}

/// The environment variables of this process.
pub fn exported() -> InheritedVariables {
    InheritedVariables(
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value))).collect(),
    )
}
