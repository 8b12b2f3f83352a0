//! `mutirao value`, and shared values on the line protocol.

mod commands;
#[cfg(unix)]
mod protocol;
