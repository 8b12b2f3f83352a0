//! Tests `node master` and `node worker`: start-up, state directories and terminal output.

mod originals;
mod start;
#[cfg(unix)]
mod state;
#[cfg(target_os = "linux")]
mod terminal;
