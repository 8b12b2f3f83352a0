//! The TLS client for supervisor reports: its trust roots and its error messages.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_transport::blocking::BlockingStream;
use mutirao_transport::tls::{TrustStore, client_config, explain, read, server_name};
use mutirao_wire::Host;
use rustls::{ClientConfig, ClientConnection, Error};

use super::delivery::send_error;

/// The TLS client configuration, including trusted CAs, for connecting to a supervisor.
#[derive(Clone)]
pub struct Tls(Arc<ClientConfig>);

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

/// An error in setting up TLS. Nothing has been started.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The given CA file is unreadable or invalid.
    #[error("{}: {what}; expected certificates in PEM form", path.display())]
    File {
        /// The path of the CA file.
        path: PathBuf,
        /// What is wrong with the file.
        what: String,
    },
    /// The system has no trusted CAs, and no CA file was given.
    #[error("this system has no trusted certificate authorities{what}; name one with --supervisor-ca FILE")]
    NoRoots {
        /// The error from loading the system's CAs, if any.
        what: String,
    },
    /// The TLS library rejects its settings.
    #[error("TLS cannot be set up: {0}")]
    Unusable(String),
}

impl Tls {
    /// Trusts the system's CAs and those in the PEM file `own`.
    ///
    /// # Errors
    /// Fails if `own` is unreadable or invalid, or if there are no trusted CAs at all.
    pub fn new(own: Option<&Path>) -> Result<Tls, TlsError> {
        let system = rustls_native_certs::load_native_certs();
        let mut trust = TrustStore::new();
        // Some systems have a broken certificate among good ones: ignore it.
        trust.roots.add_parsable_certificates(system.certs);
        if let Some(path) = own {
            let added = read(path).and_then(|pem| trust.add(&pem));
            added.map_err(|what| TlsError::File { path: path.to_owned(), what: what.into() })?;
        }
        if trust.roots.is_empty() {
            let what = system.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
            return Err(TlsError::NoRoots { what });
        }
        Ok(Tls(client_config(trust, None)))
    }

    /// Sends the line to the host, which must show a certificate for its name or address, and then closes the TLS
    /// session.
    pub(super) fn send(&self, stream: &mut BlockingStream, host: &Host, line: &[u8]) -> Result<(), String> {
        let connection = ClientConnection::new(Arc::clone(&self.0), server_name(host)?);
        let mut connection = connection.map_err(|error| format!("cannot start TLS: {error}"))?;
        connection.set_buffer_limit(None);
        while connection.is_handshaking() {
            connection.complete_io(stream).map_err(|error| handshake_error(&error))?;
        }
        connection.writer().write_all(line).map_err(|error| send_error(&error))?;
        connection.send_close_notify();
        while connection.wants_write() {
            if connection.write_tls(stream).map_err(|error| send_error(&error))? == 0 {
                return Err(send_error(&std::io::ErrorKind::WriteZero.into()));
            }
        }
        Ok(())
    }
}

/// A human-readable explanation of a failed TLS handshake.
fn handshake_error(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match inner {
        Some(error) => explain(error, "--supervisor-ca FILE"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the supervisor closed the connection during the TLS handshake".to_owned()
        }
        None => send_error(error),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_without_a_ca_is_named_in_the_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ca.pem");
        let refusal = || Tls::new(Some(&path)).unwrap_err().to_string();
        assert!(refusal().contains("ca.pem") && refusal().contains("expected certificates in PEM form"));
        fs::write(&path, "certainly none").unwrap();
        assert!(refusal().contains("the file contains no certificate"), "{}", refusal());
        fs::write(&path, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
        assert!(refusal().contains("ca.pem"), "{}", refusal());
        let key = rcgen::generate_simple_self_signed(vec!["lab".to_owned()]).unwrap();
        fs::write(&path, key.cert.pem()).unwrap();
        Tls::new(Some(&path)).unwrap();
    }
}
