//! Tests that what jobs return, and what others put into a project, reaches nothing outside it.

mod guests;
mod links;
mod permissions;
mod private;
mod random;
mod trashes;

/// Prepares a script to keep its state on another file system than the project, which then needs a trash of its own.
/// `$T` is that trash's usual name.
fn with_state_in(dir: &tempfile::TempDir) -> String {
    format!("export XDG_STATE_HOME={}; T=.mutirao-trash-$(id -u);", dir.path().display())
}

fn other_file_system() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}
