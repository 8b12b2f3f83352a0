//! Socket options and signal handling for Windows and other non-Unix systems.

use std::io;

use mio::{Registry, Token};
pub(crate) use mutirao_os::now;
use socket2::{Socket, TcpKeepalive};

use super::super::limits::{KEEPALIVE_IDLE, MAX_CONNECTIONS};
use crate::event_loop::mailbox::Stopper;

pub(crate) fn disk_space(_directory: &std::path::Path) -> Option<(u64, u64)> {
    None
}

/// Accepted sockets are not guaranteed to inherit the listener's options on this system.
pub(crate) const ACCEPTED_INHERIT: bool = false;

/// On Windows, `SO_REUSEADDR` would let another process steal the port.
pub(crate) const REUSE_ADDRESS: bool = false;

/// Lets several programs bind the same UDP port. `SO_REUSEADDR` is the only way to do so on this platform.
pub(crate) fn share_port(socket: &Socket) -> io::Result<()> {
    socket.set_reuse_address(true)
}

/// Returns the connection limit, because this platform has no descriptor limit to raise.
pub fn raise_descriptor_limit() -> usize {
    MAX_CONNECTIONS
}

/// Whether accepting failed because of too few sockets (WSAEMFILE) or too little memory (WSAENOBUFS).
pub fn out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(10_024 | 10_055))
}

/// The TCP keepalive settings that this platform supports.
pub(crate) fn keepalive() -> TcpKeepalive {
    TcpKeepalive::new().with_time(KEEPALIVE_IDLE)
}

/// Handles Ctrl-C and the closing of the console.
pub(crate) struct Signals;

impl Signals {
    /// Installs the handler. It reports through `stopper` on its own thread.
    pub(crate) fn watch(_registry: &Registry, _token: Token, stopper: Stopper) -> io::Result<Signals> {
        ctrlc::set_handler(move || stopper.stop()).map_err(io::Error::other)?;
        Ok(Signals)
    }

    /// Always `None`, because shutdown requests do not arrive through the poller on this platform.
    pub(crate) fn pending(&mut self) -> Option<bool> {
        None
    }
}
