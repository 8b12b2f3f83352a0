//! TLS for the connections of nodes and their clients.
//!
//! [`Certificates`] caches the contents of the PEM files. A background thread reloads them, so that the event loop
//! never blocks on the disk. Reloaded certificates apply only to new connections.
//!
//! - `configs`: reads the files.
//! - `dates`: reads the validity periods of certificates.
//! - `stream`: one encrypted connection.
//! - `trust`: decides which certificates are accepted.
//! - `errors`: explains failures.
//!
//! `rustls` is used with `ring`, because its other backend makes a build much slower.

mod configs;
mod dates;
mod errors;
mod one_way;
mod stream;
mod trust;

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{fmt, thread};

pub use configs::{ANY_MASTER, client_builder, client_config, crypto_provider, read, server_builder};
use configs::{PemContents, TlsConfigs};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
pub use errors::explain;
use mio::net::TcpStream;
use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::{Host, InvalidInput};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};
pub use stream::TlsStream;
pub use trust::TrustStore;

use crate::expiry::ExpiryWarnings;
use crate::stream::Transport;

/// The log target, shared with the event loop.
const LOG: &str = "mutirao::node";

/// The interval for polling the files. A change is applied once two polls agree, since the files are replaced one by
/// one.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

type ConfigureFn = fn(&CertificateFiles, &PemContents) -> Result<TlsConfigs, CertificateError>;

/// Describes a TLS failure on a connection to a server, including the options that would fix it.
type ExplainFn = fn(&rustls::Error) -> String;

/// The paths of the PEM files from which [`Certificates`] are loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "it does nothing until it is loaded"]
pub struct CertificateFiles {
    /// The certificate chain and its key.
    #[doc(hidden)]
    pub identity: Option<(PathBuf, PathBuf)>,
    #[doc(hidden)]
    pub authority: Option<PathBuf>,
    #[doc(hidden)]
    pub clients_optional: bool,
}

impl CertificateFiles {
    /// Sets this side's certificate (followed by any intermediates) and its unencrypted private key.
    pub fn identity(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> CertificateFiles {
        CertificateFiles { identity: Some((certificate.into(), key.into())), ..self }
    }

    /// Sets the certificate authorities (CAs) that must have issued the peer's certificate. No others are trusted.
    pub fn authority(self, certificates: impl Into<PathBuf>) -> CertificateFiles {
        CertificateFiles { authority: Some(certificates.into()), ..self }
    }

    /// Lets clients connect without a certificate, even if a CA is configured.
    pub fn optional_client_certificates(self) -> CertificateFiles {
        CertificateFiles { clients_optional: true, ..self }
    }

    /// Reads the files now, and again within about a second whenever they change.
    ///
    /// # Errors
    /// A file cannot be read or used, or the key does not belong to the certificate.
    pub fn load(self) -> Result<Certificates, CertificateError> {
        self.load_with(TlsConfigs::new, errors::explain_for_node)
    }

    /// Like `load`, for files that never change. It needs no thread.
    #[doc(hidden)]
    pub fn load_once(self) -> Result<Certificates, CertificateError> {
        let configs = Mutex::new(TlsConfigs::new(&self, &PemContents::read(&self)?)?);
        Ok(Certificates(Arc::new(CertificateState {
            configs,
            files: self,
            explain: errors::explain_for_node,
            warned: Mutex::default(),
            _end: bounded(0).0,
        })))
    }

    fn load_with(self, configure: ConfigureFn, explain: ExplainFn) -> Result<Certificates, CertificateError> {
        let contents = PemContents::read(&self)?;
        let (_end, ended) = bounded(0);
        let shared = Arc::new(CertificateState {
            configs: Mutex::new(configure(&self, &contents)?),
            files: self,
            explain,
            warned: Mutex::default(),
            _end,
        });
        let weak = Arc::downgrade(&shared);
        let thread = thread::Builder::new()
            .name("certificates".into())
            .spawn(move || reload(&weak, &ended, contents, configure));
        thread.map_err(|error| CertificateError::new(None, format!("cannot watch the certificate files: {error}")))?;
        Ok(Certificates(shared))
    }
}

/// An error from loading certificates. The message identifies the file by its command-line option. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", self.option())]
pub struct CertificateError {
    /// The kind of the file (`ca`, `cert` or `key`) and its path, if a file is the cause.
    file: Option<(&'static str, PathBuf)>,
    /// The prefix and separator with which the message formats the option: `("--tls-", " ")` gives `--tls-ca FILE`.
    syntax: (&'static str, &'static str),
    reason: String,
}

impl CertificateError {
    fn new(file: Option<(&'static str, PathBuf)>, reason: String) -> CertificateError {
        CertificateError { file, syntax: ("--tls-", " "), reason }
    }

    fn option(&self) -> String {
        let (prefix, separator) = self.syntax;
        let Some((kind, path)) = &self.file else { return String::new() };
        format!("{prefix}{kind}{separator}{}: ", path.display())
    }

    /// Changes how the message spells the file's option, for example to `--mqtt-ca FILE` or `ca=FILE` instead of
    /// `--tls-ca FILE`.
    #[doc(hidden)]
    pub fn with_option_syntax(self, prefix: &'static str, separator: &'static str) -> CertificateError {
        CertificateError { syntax: (prefix, separator), ..self }
    }
}

/// The certificates of a node or a client. Clones share them.
#[derive(Clone)]
pub struct Certificates(Arc<CertificateState>);

struct CertificateState {
    files: CertificateFiles,
    configs: Mutex<TlsConfigs>,
    explain: ExplainFn,
    /// The warnings about the certificate and the CA.
    warned: Mutex<[ExpiryWarnings; 2]>,
    /// Dropping this stops the reload thread.
    _end: Sender<()>,
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Certificates").field(&self.0.files).finish()
    }
}

impl Certificates {
    /// Starts building the set of certificate files.
    pub fn files() -> CertificateFiles {
        CertificateFiles::default()
    }

    /// Certificates for connecting to web servers. The servers' certificates must be issued by `authority`, or else by
    /// a CA that the system trusts.
    #[doc(hidden)]
    pub fn for_servers(authority: Option<PathBuf>) -> Result<Certificates, CertificateError> {
        let files = CertificateFiles { authority, ..CertificateFiles::default() };
        let loaded = files.load_with(TlsConfigs::for_servers, |error| explain(error, "--backend-ca FILE"));
        loaded.map_err(|error| error.with_option_syntax("--backend-", " "))
    }

    /// Like `for_servers`, for connecting to an MQTT broker. `identity` is this side's certificate and key.
    #[doc(hidden)]
    pub fn for_broker(
        authority: Option<PathBuf>,
        identity: Option<(PathBuf, PathBuf)>,
    ) -> Result<Certificates, CertificateError> {
        let explain = |error: &_| explain(error, "--mqtt-ca FILE") + &errors::advice(error, "--mqtt-");
        let files = CertificateFiles { authority, identity, clients_optional: false };
        let loaded = files.load_with(TlsConfigs::for_servers, explain);
        loaded.map_err(|error| error.with_option_syntax("--mqtt-", " "))
    }

    /// The validity periods of the certificate and the CA. Their `holder` fields are empty.
    #[doc(hidden)]
    pub fn lifetimes(&self) -> Vec<CredentialLifetime> {
        self.configs().lifetimes.to_vec()
    }

    /// Logs a warning if the certificate or the CA expires soon, unless that was done already. A command must call
    /// this itself, because it may exit before the thread's first check.
    #[doc(hidden)]
    pub fn warn_of_expiry(&self) {
        let paths = self.0.files.identity.iter().map(|(chain, _)| chain).chain(&self.0.files.authority);
        let mut warned = self.0.warned.lock().unwrap_or_else(PoisonError::into_inner);
        for ((lifetime, path), warned) in self.lifetimes().into_iter().zip(paths).zip(warned.iter_mut()) {
            warned.warn_if_due(
                &lifetime.with_holder(&format!("this process ({})", path.display())),
                mutirao_os::wall_clock().as_secs(),
            );
        }
    }

    /// Whether there is a certificate, so that a node can accept TLS.
    pub fn serves(&self) -> bool {
        self.0.files.identity.is_some()
    }

    /// Whether there is a certificate authority, so that a node connects to others with TLS.
    pub fn has_authority(&self) -> bool {
        self.0.files.authority.is_some()
    }

    /// Whether every TLS client must present a certificate issued by the CA.
    pub fn authenticates_clients(&self) -> bool {
        self.serves() && self.has_authority() && !self.0.files.clients_optional
    }

    /// Certificates that trust the same CA, but present no certificate of their own. Rereads the CA file.
    #[doc(hidden)]
    pub fn without_identity(&self) -> io::Result<Certificates> {
        let files = CertificateFiles { authority: self.0.files.authority.clone(), ..CertificateFiles::default() };
        files.load().map_err(io::Error::other)
    }

    /// Starts server-side TLS on an accepted socket. `first` holds the bytes already read from it. The caller must then
    /// read and flush without waiting for an event.
    #[doc(hidden)]
    pub fn accept(&self, socket: TcpStream, first: &[u8]) -> io::Result<Box<dyn Transport>> {
        let config = self.configs().server.ok_or_else(|| io::Error::other("serving TLS needs --tls-cert"))?;
        let mut stream = TlsStream::new(socket, ServerConnection::new(config).map_err(io::Error::other)?.into());
        stream.decrypt(first)?;
        Ok(Box::new(stream))
    }

    /// Begins TLS on a socket that is connected to `host`. The first flush starts the handshake.
    #[doc(hidden)]
    pub fn connect(&self, socket: TcpStream, host: &Host) -> io::Result<Box<dyn Transport>> {
        Ok(Box::new(self.client(socket, host)?))
    }

    /// Like `connect`, but error messages refer to `--neighbour` instead of the TLS options.
    #[doc(hidden)]
    pub fn connect_to_neighbour(&self, socket: TcpStream, host: &Host) -> io::Result<Box<dyn Transport>> {
        let mut stream = self.client(socket, host)?;
        stream.explain = errors::explain_for_neighbour;
        Ok(Box::new(stream))
    }

    /// Like `connect`, for any socket.
    #[doc(hidden)]
    pub fn client<S: Read + Write>(&self, socket: S, host: &Host) -> io::Result<TlsStream<S>> {
        let config =
            self.configs().client.ok_or_else(|| invalid("connecting to a node with TLS needs --tls-ca".into()))?;
        let connection = ClientConnection::new(config, server_name(host).map_err(|error| invalid(error.into()))?);
        let mut stream = TlsStream::new(socket, connection.map_err(io::Error::other)?.into());
        stream.explain = self.0.explain;
        Ok(stream)
    }

    fn configs(&self) -> TlsConfigs {
        self.0.configs.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Reloads the files when they change, until the certificates are dropped.
fn reload(shared: &Weak<CertificateState>, ended: &Receiver<()>, loaded: PemContents, configure: ConfigureFn) {
    let mut seen = Ok(loaded);
    let mut is_handled = true;
    while ended.recv_timeout(RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let Some(shared) = shared.upgrade() else { return };
        let contents = PemContents::read(&shared.files);
        if contents != seen {
            seen = contents;
            is_handled = false;
        } else if !std::mem::replace(&mut is_handled, true) {
            match contents.and_then(|contents| configure(&shared.files, &contents)) {
                Ok(configs) => {
                    *shared.configs.lock().unwrap_or_else(PoisonError::into_inner) = configs;
                    log::info!(target: LOG, "tls: reloaded the certificates");
                }
                Err(error) => log::warn!(target: LOG, "tls: {error}; the previous certificates stay in use"),
            }
        }
        Certificates(shared).warn_of_expiry();
    }
}

/// The server name against which the host's certificate is verified.
pub fn server_name(host: &Host) -> Result<ServerName<'static>, InvalidInput> {
    match host {
        Host::Ip(ip) => Ok(ip.to_canonical().into()),
        Host::Name(name) => ServerName::try_from(name.clone()).map_err(|_| {
            format!(
                "the name {name} cannot be checked against a certificate; use a valid DNS name or an IP \
                 address"
            )
            .into()
        }),
    }
}

/// Creates the error for a TLS failure that a retry would not fix.
fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Completes a blocking client handshake within `timeout`.
pub fn handshake(
    certificates: &Certificates,
    stream: &std::net::TcpStream,
    host: &Host,
    timeout: Duration,
) -> io::Result<Box<TlsStream<std::net::TcpStream>>> {
    let mut tls = certificates.client(stream.try_clone()?, host)?;
    let deadline = Instant::now() + timeout;
    stream.set_write_timeout(Some(timeout))?;
    while tls.is_handshaking() {
        let left = deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
        stream.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        match tls.flush().and_then(|()| tls.receive(&mut [0; 4096])) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
    Ok(Box::new(tls))
}

#[cfg(test)]
mod tests;
