//! Windows, and other systems that are not Unix.

use std::io;

use mio::{Registry, Token};
pub(crate) use mutirao_os::now;
use socket2::{Socket, TcpKeepalive};

use super::super::limits::{CONNECTIONS, KEEPALIVE_IDLE};
use crate::event_loop::mailbox::Stopper;

pub(crate) fn free_bytes(_directory: &std::path::Path) -> Option<u64> {
    None
}

/// Not guaranteed here.
pub(crate) const ACCEPTED_INHERIT: bool = false;

/// On Windows the option of this name lets another process steal the port.
pub(crate) const REUSE_ADDRESS: bool = false;

/// Allows several programs to use a UDP port. This is the only option for it here.
pub(crate) fn share_port(socket: &Socket) -> io::Result<()> {
    socket.set_reuse_address(true)
}

/// There is no limit to raise.
pub fn raise_descriptor_limit() -> usize {
    CONNECTIONS
}

/// Whether accepting failed because of too few sockets (WSAEMFILE) or too little memory (WSAENOBUFS).
pub fn out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(10_024 | 10_055))
}

/// TCP keepalive, with the times that can be set here.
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

    /// Requests to stop never arrive through the poll here.
    pub(crate) fn pending(&mut self) -> Option<bool> {
        None
    }
}
