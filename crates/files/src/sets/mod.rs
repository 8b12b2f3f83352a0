//! The file transfer format for curl and apps: a *set* has folders of plain files, which are sent over
//! HTTP, one connection for each file. A *plain file* is identified by its name instead of its hash.
//!
//! A top-level file with an ordinary name is sent as it is, and the file [`EXECUTABLES`] says whether it is executable.
//! All others are sent in tar archives, which hold only files and directories. Times and symlinks are not preserved.
//!
//! ```text
//!   remote   lists, uploads and downloads the plain files of a folder
//!   pack     presents a tree as plain files
//!   unpack   reads plain files as a tree
//! ```
//!
//! [`EXECUTABLES`]: mutirao_wire::files::EXECUTABLES

mod pack;
mod remote;
mod unpack;

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use mutirao_transport::Certificates;
use mutirao_transport::account::{self, ListenerAccount};
use mutirao_transport::blocking::BlockingStream;
use mutirao_wire::Address;
pub use pack::{PackedTree, PlainFile};
pub use remote::RemoteFolder;
pub use unpack::{StoreFileFn, Unpacker};

use crate::STALL_TIMEOUT;

/// The kind of files that a folder holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderKind {
    Inputs,
    Outputs,
    /// The inputs of an app, which are all in one archive.
    App,
}

/// Connects to a master. Also returns the IP address to use as the `Host` header, because a master accepts any IP
/// address but only known host names.
pub(crate) fn connect(
    to: &Address,
    tls: Option<&Certificates>,
    timeout: Duration,
) -> io::Result<(BlockingStream, Address)> {
    let mut stream = Err(ErrorKind::AddrNotAvailable.into());
    for socket in mutirao_transport::routes::resolve(to).to_string().to_socket_addrs()? {
        stream = stream.or_else(|_: io::Error| TcpStream::connect_timeout(&socket, timeout));
    }
    let mut stream = BlockingStream::new(stream?, None);
    // Another account may have taken the port of a master that has stopped while its jobs still run.
    if stream.introduce()? == ListenerAccount::Other && tls.is_none() && account::was_own(stream.socket.peer_addr()?) {
        return Err(io::Error::new(ErrorKind::ConnectionRefused, "another account has taken the master's port"));
    }
    stream.socket.set_nodelay(true)?;
    let stream = stream.secure(tls, &to.host, timeout)?;
    stream.socket.set_read_timeout(Some(STALL_TIMEOUT))?;
    stream.socket.set_write_timeout(Some(STALL_TIMEOUT))?;
    let host = Address::of(stream.socket.peer_addr()?);
    Ok((stream, host))
}
