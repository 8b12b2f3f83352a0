//! Platform-specific code for finding, starting and monitoring a command. The Unix and Windows modules export the same
//! names.

#[cfg(unix)]
mod unix;
#[cfg(unix)]
pub(crate) use unix::*;

#[cfg(windows)]
mod windows;
#[cfg(windows)]
pub(crate) use windows::*;
