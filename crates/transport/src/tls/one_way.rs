//! Serves TLS to clients that send their data and close the connection without reading anything.

use std::io::{self, Read, Write};

use rustls::{ServerConfig, ServerConnection};

use super::{Certificates, TlsStream, invalid};

impl Certificates {
    /// Starts server-side TLS. `first` holds the bytes already read from the socket. The caller must flush before each
    /// read.
    #[doc(hidden)]
    pub fn accept_one_way<S: Read + Write>(&self, socket: S, first: &[u8]) -> io::Result<TlsStream<S>> {
        let config = self.configs().server.ok_or_else(|| invalid("serving TLS needs --tls-cert".into()))?;
        let mut config = ServerConfig::clone(&config);
        // Send no session tickets. A client that closes without reading one resets the connection, which discards its
        // unsent data.
        config.send_tls13_tickets = 0;
        let mut stream = TlsStream::new(socket, ServerConnection::new(config.into()).map_err(io::Error::other)?.into());
        stream.decrypt(first).map(|()| stream)
    }
}
