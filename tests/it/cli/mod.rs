//! The command line: starting a node, local clusters, live views and `node doctor`.

#[cfg(target_os = "linux")]
mod cluster;
pub(crate) mod doctor;
mod everywhere;
mod examples;
mod originals;
#[cfg(target_os = "linux")]
mod spellings;
mod start;
#[cfg(unix)]
mod state;
#[cfg(target_os = "linux")]
mod terminal;
#[cfg(target_os = "linux")]
mod top;
