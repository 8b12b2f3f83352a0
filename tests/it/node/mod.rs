//! Tests `mutirao master` and `mutirao worker`: start-up, state directories and terminal output.

#[cfg(unix)]
mod hook;
#[cfg(unix)]
mod limits;
mod originals;
mod start;
#[cfg(unix)]
mod state;
#[cfg(target_os = "linux")]
mod terminal;
