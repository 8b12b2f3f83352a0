//! Socket options, disk space and signal handling for Linux, macOS and the BSDs.

use std::io;

use mio::{Registry, Token};
pub(crate) use mutirao_os::{is_ignored, now};
pub use mutirao_process::tree::raise_descriptor_limit;
use rustix::io::Errno;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use socket2::{Socket, TcpKeepalive};

use super::super::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES};
use crate::event_loop::mailbox::Stopper;

pub(crate) fn disk_space(directory: &std::path::Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
    // A disk without free inodes counts as full, because no file can be replaced. Some file systems report no inode
    // counts.
    let lacks_inodes = disk.f_files > 0 && disk.f_favail == 0;
    let free = if lacks_inodes { 0 } else { disk.f_bavail.saturating_mul(disk.f_frsize) };
    Some((free, disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// Linux copies TCP_NODELAY and keepalive from the listener. Other systems do not guarantee that.
pub(crate) const ACCEPTED_INHERIT: bool = cfg!(target_os = "linux");

/// On Unix, this lets a node restart on its port while old connections are in TIME_WAIT. It never takes a port from
/// another process.
pub(crate) const REUSE_ADDRESS: bool = true;

/// Lets several programs bind the same UDP port. The BSDs need `SO_REUSEPORT` for multicast, and Linux needs it to
/// share with programs that set only that option.
pub(crate) fn share_port(socket: &Socket) -> io::Result<()> {
    socket.set_reuse_address(true)?;
    #[cfg(not(any(target_os = "solaris", target_os = "illumos", target_os = "cygwin")))]
    socket.set_reuse_port(true)?;
    Ok(())
}

/// Whether accepting failed because of too few descriptors or too little memory, which may be temporary.
pub fn out_of_descriptors(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM].iter().any(|want| code == Some(want.raw_os_error()))
}

/// The TCP keepalive settings that this platform supports.
pub(crate) fn keepalive() -> TcpKeepalive {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE);
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "macos", target_os = "freebsd"))]
    let keepalive = keepalive.with_interval(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_PROBES);
    keepalive
}

/// The signals that ask a node to stop.
pub(crate) struct Signals(signal_hook_mio::v1_0::Signals);

impl Signals {
    /// Handles SIGINT and SIGTERM from now on, and SIGHUP unless it is ignored, so that `nohup` works.
    pub(crate) fn watch(registry: &Registry, token: Token, _stopper: Stopper) -> io::Result<Signals> {
        let mut wanted = vec![SIGINT, SIGTERM];
        if !is_ignored(SIGHUP) {
            wanted.push(SIGHUP);
        }
        let mut signals = signal_hook_mio::v1_0::Signals::new(wanted)?;
        registry.register(&mut signals, token, mio::Interest::READABLE)?;
        Ok(Signals(signals))
    }

    /// Returns `Some` if a shutdown signal has arrived since the last call. The value says whether the signal forces an
    /// immediate exit if the node is already stopping. SIGHUP does not, because service managers send it together with
    /// SIGTERM.
    pub(crate) fn pending(&mut self) -> Option<bool> {
        let mut request = None;
        for signal in self.0.pending() {
            request = Some(signal != SIGHUP || request == Some(true));
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_out_of_descriptors_is_distinguished_from_other_errors() {
        assert!(out_of_descriptors(&io::Error::from(Errno::MFILE)));
        assert!(out_of_descriptors(&io::Error::from(Errno::NFILE)));
        assert!(!out_of_descriptors(&io::Error::from(Errno::CONNABORTED)));
        assert!(!out_of_descriptors(&io::Error::other("no number")));
    }
}
