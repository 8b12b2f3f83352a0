//! A connection of the load generator, plain or with TLS.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use mutirao_transport::tls::crypto_provider;
use rustls::crypto::{CryptoProvider, ring};
use rustls::{ClientConfig, ClientConnection, RootCertStore, Stream};
use tempfile::TempDir;

use super::BenchError;

/// A certificate for 127.0.0.1, and a client that trusts it.
#[derive(Debug)]
pub(crate) struct BenchTls {
    /// The paths of the PEM files.
    pub(crate) certificate: String,
    pub(crate) key: String,
    /// The client offers only TLS 1.3 with AES-128-GCM, so every server uses these.
    client: Arc<ClientConfig>,
    _directory: TempDir,
}

impl BenchTls {
    pub(crate) fn new() -> Result<BenchTls, BenchError> {
        let directory = tempfile::tempdir()?;
        let pair = mutirao_lab::certificates::new_key()?;
        let signed = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?.self_signed(&pair)?;
        let [certificate, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name).display().to_string());
        std::fs::write(&certificate, signed.pem())?;
        std::fs::write(&key, pair.serialize_pem())?;
        let mut roots = RootCertStore::empty();
        roots.add(signed.der().clone())?;
        let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
        let client = ClientConfig::builder_with_provider(CryptoProvider { cipher_suites, ..crypto_provider() }.into())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(BenchTls { certificate, key, client: client.into(), _directory: directory })
    }
}

pub(crate) struct Transport<S> {
    pub(crate) socket: S,
    tls: Option<Box<ClientConnection>>,
}

impl<S> Transport<S> {
    pub(crate) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }
}

impl Transport<TcpStream> {
    /// Connects, and completes the handshake.
    pub(crate) fn connect(to: SocketAddr, tls: Option<&BenchTls>) -> Result<Self, BenchError> {
        let mut socket = TcpStream::connect(to)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        let Some(tls) = tls else { return Ok(Transport { socket, tls: None }) };
        let mut connection = ClientConnection::new(tls.client.clone(), to.ip().into())?;
        connection.complete_io(&mut socket)?;
        Ok(Transport { socket, tls: Some(connection.into()) })
    }

    pub(crate) fn into_nonblocking(self) -> io::Result<Transport<mio::net::TcpStream>> {
        self.socket.set_nonblocking(true)?;
        Ok(Transport { socket: mio::net::TcpStream::from_std(self.socket), tls: self.tls })
    }
}

impl<S: Read + Write> Read for Transport<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.tls.as_deref_mut() {
            Some(tls) => Stream::new(tls, &mut self.socket).read(buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl<S: Read + Write> Write for Transport<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.tls.as_deref_mut() {
            Some(tls) => Stream::new(tls, &mut self.socket).write(bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.tls.as_deref_mut() {
            Some(tls) => Stream::new(tls, &mut self.socket).flush(),
            None => self.socket.flush(),
        }
    }
}
