//! `node master` and `node worker`: their start, their state and their terminal.

mod originals;
mod start;
#[cfg(unix)]
mod state;
#[cfg(target_os = "linux")]
mod terminal;
