//! The form in which curl and earlier releases know files: a *set* has folders of plain files, which travel over HTTP,
//! one connection for each.
//!
//! A file at the top with an ordinary name travels as it is, and the file [`EXECUTABLES`] says whether it is
//! executable. All others travel in tar archives, which hold only files and directories. Times and links do not travel.
//!
//! ```text
//!   remote   lists, uploads and downloads the plain files of a folder
//!   pack     presents a tree as plain files
//!   unpack   reads plain files as a tree
//!   bundle   the outputs of all predecessors of a job as one plain file
//! ```
//!
//! [`EXECUTABLES`]: mutirao_wire::files::EXECUTABLES

pub mod bundle;
mod pack;
mod remote;
mod unpack;

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use mutirao_transport::Certificates;
use mutirao_transport::blocking::Stream;
use mutirao_wire::Address;
pub use pack::{Parcel, PlainFile};
pub use remote::Remote;
pub use unpack::{Keep, Unpacker};

use crate::STALLED;

/// What a folder holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    Inputs,
    Outputs,
    /// The inputs of an app, which are all in one archive.
    App,
}

/// Connects to a master. Also returns what to send as `Host`: a master accepts any IP address, but only the names that
/// it knows.
pub(crate) fn connect(to: &Address, tls: Option<&Certificates>, patience: Duration) -> io::Result<(Stream, Address)> {
    let mut stream = Err(ErrorKind::AddrNotAvailable.into());
    for socket in mutirao_transport::routes::to(to).to_string().to_socket_addrs()? {
        stream = stream.or_else(|_: io::Error| TcpStream::connect_timeout(&socket, patience));
    }
    let stream = Stream::new(stream?, None);
    stream.socket.set_nodelay(true)?;
    let stream = stream.secure(tls, &to.host, patience)?;
    stream.socket.set_read_timeout(Some(STALLED))?;
    stream.socket.set_write_timeout(Some(STALLED))?;
    let host = Address::of(stream.socket.peer_addr()?);
    Ok((stream, host))
}
