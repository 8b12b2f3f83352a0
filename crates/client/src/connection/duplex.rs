//! Lets one thread wait for the lines of a [`Connection`] while others write to it.

use std::io::ErrorKind;
use std::net::TcpStream;

use super::{Connection, ConnectionError, MAX_ANSWER_BYTES};

/// The maximum number of reads per call, so that a peer that sends continuously cannot starve the writers.
const MAX_READS: usize = 64;

impl Connection {
    /// A clone of the socket, to be used only for waiting with `peek`. `None` if not connected.
    pub fn socket(&self) -> Option<TcpStream> {
        self.link.as_ref()?.stream.socket.try_clone().ok()
    }

    /// Appends the available lines to `lines` without blocking. Returns whether more data may be pending that `peek`
    /// would not show. A failure closes the connection.
    pub fn read_available(&mut self, lines: &mut Vec<Vec<u8>>) -> Result<bool, ConnectionError> {
        let address = self.address.clone();
        let Some(link) = &mut self.link else { return Err(ConnectionError::Closed(address)) };
        let mut read = || {
            link.stream.socket.set_nonblocking(true)?;
            let mut has_more = true;
            for _ in 0..MAX_READS {
                match link.read(None) {
                    Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => has_more = false,
                    Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                    _ => {}
                }
                while let Some(end) = memchr::memchr(b'\n', &link.buffer[link.start..]) {
                    lines.push(link.take_line(end));
                }
                if link.buffer.len() - link.start > MAX_ANSWER_BYTES {
                    return Err(ErrorKind::InvalidData.into());
                }
                if !has_more {
                    break;
                }
            }
            link.stream.socket.set_nonblocking(false).map(|()| has_more)
        };
        read().map_err(|error| ConnectionError::Broken(address, error)).inspect_err(|_| self.disconnect())
    }
}
