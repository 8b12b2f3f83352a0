//! Builds rustls configurations from certificate files. Errors never quote a file's content, which may include a key.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use memchr::memmem;
use mutirao_wire::InvalidInput;
use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::text::to_utf8;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

use super::dates::lifetimes;
use super::errors::{SUPPORTED_KEYS, conversion_hint, remedy};
use super::trust::TrustStore;
use super::{CertificateError, CertificateFiles};

/// A certificate with this name is accepted at any address. Nodes reach masters by IP addresses, which may not be known
/// when the certificates are issued. No public CA certifies names under `.internal`.
pub const ANY_MASTER: &str = "master.mutirao.internal";

/// The maximum file size. All public CAs together take a twentieth of it.
const MAX_FILE_BYTES: usize = 4 << 20;

const HAS_VERSIONS: &str = "ring supports the default versions of TLS";

/// The contents of the PEM files. A field is empty if its file is not configured.
#[derive(Default, PartialEq)]
pub(super) struct PemContents {
    chain: Vec<u8>,
    key: Vec<u8>,
    authority: Vec<u8>,
}

impl PemContents {
    pub(super) fn read(files: &CertificateFiles) -> Result<PemContents, CertificateError> {
        let mut contents = PemContents::default();
        if let Some((chain, key)) = &files.identity {
            contents.chain = read(chain).map_err(file_error("cert", chain))?;
            contents.key = read(key).map_err(file_error("key", key))?;
        }
        if let Some(authority) = &files.authority {
            contents.authority = read(authority).map_err(file_error("ca", authority))?;
        }
        Ok(contents)
    }

    /// Parses the certificate chain and its key. The paths are only used in error messages.
    fn identity(&self, chain_path: &Path, key_path: &Path) -> Result<Arc<SingleCertAndKey>, CertificateError> {
        let bad_chain = file_error::<String>("cert", chain_path);
        let bad_key = file_error::<String>("key", key_path);
        let mut chain = certificates(&self.chain).map_err(expecting_pem).map_err(&bad_chain)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(|_| {
            let none = || "the file contains no private key; expected one in PEM form, without a password".to_owned();
            bad_key(conversion_hint(&self.key, "pkey").unwrap_or_else(none))
        })?;
        let key = crypto_provider().key_provider.load_private_key(key);
        let key =
            key.map_err(|_| bad_key(format!("the key is too weak or of an unknown type; expected {SUPPORTED_KEYS}")))?;
        // TLS requires the leaf certificate to come first, but users concatenate files in any order.
        let own = key.public_key().and_then(|public| chain.iter().position(|it| memmem::find(it, &public).is_some()));
        chain[..=own.unwrap_or(0)].rotate_right(1);
        ParsedCertificate::try_from(&chain[0]).map_err(|error| bad_chain(remedy(&error)))?;
        let identity = CertifiedKey::new(chain, key);
        identity.keys_match().map_err(|_| {
            let chain = chain_path.display();
            bad_key(format!(
                "the key does not match any certificate in {chain}; give the certificate's own private key"
            ))
        })?;
        Ok(Arc::new(identity.into()))
    }

    /// Builds the trust store from the CA file, or else from the system's roots.
    fn trust(&self, files: &CertificateFiles) -> Result<TrustStore, CertificateError> {
        let mut trust = TrustStore::new();
        match &files.authority {
            Some(path) => trust.add(&self.authority).map_err(expecting_pem).map_err(file_error("ca", path))?,
            None => _ = trust.roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
        }
        Ok(trust)
    }
}

#[derive(Clone)]
pub(super) struct TlsConfigs {
    /// The server configuration. `None` without a certificate.
    pub(super) server: Option<Arc<ServerConfig>>,
    /// The client configuration. `None` without a CA.
    pub(super) client: Option<Arc<ClientConfig>>,
    pub(super) lifetimes: Arc<[CredentialLifetime]>,
}

impl TlsConfigs {
    pub(super) fn for_servers(
        files: &CertificateFiles,
        contents: &PemContents,
    ) -> Result<TlsConfigs, CertificateError> {
        let identity = files.identity.as_ref().map(|(chain, key)| contents.identity(chain, key)).transpose()?;
        let client = Some(client_config(contents.trust(files)?, identity));
        Ok(TlsConfigs { server: None, client, lifetimes: lifetimes(&contents.chain, &contents.authority).into() })
    }

    pub(super) fn new(files: &CertificateFiles, contents: &PemContents) -> Result<TlsConfigs, CertificateError> {
        let identity = files.identity.as_ref().map(|(chain, key)| contents.identity(chain, key)).transpose()?;
        let mut client = None;
        let mut client_verifier = WebPkiClientVerifier::no_client_auth();
        if files.authority.is_some() {
            let mut trust = contents.trust(files)?;
            trust.accepts_any_master = true;
            client_verifier = trust.client_verifier(files.clients_optional);
            client = Some(client_config(trust, identity.clone()));
        }
        let server = identity.map(|identity| {
            let mut config = server_builder().with_client_cert_verifier(client_verifier).with_cert_resolver(identity);
            // List HTTP/1.0 too, because rustls refuses a client whose ALPN protocols are all missing from this list.
            config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
            Arc::new(config)
        });
        Ok(TlsConfigs { server, client, lifetimes: lifetimes(&contents.chain, &contents.authority).into() })
    }
}

/// Returns the `ring` backend, which all TLS connections use. It does not support post-quantum key exchange.
#[expect(deprecated, reason = "the backend with post-quantum algorithms makes a build much slower")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Returns a builder for a TLS 1.2 and 1.3 client that uses [`crypto_provider`].
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()
        .expect(HAS_VERSIONS)
}

/// Returns a builder for a TLS 1.2 and 1.3 server that uses [`crypto_provider`].
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()
        .expect(HAS_VERSIONS)
}

/// Builds a client configuration that verifies server certificates with `trust`.
pub fn client_config(trust: TrustStore, identity: Option<Arc<SingleCertAndKey>>) -> Arc<ClientConfig> {
    let builder = client_builder().dangerous().with_custom_certificate_verifier(Arc::new(trust));
    Arc::new(match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    })
}

/// Reads a credential file, converting UTF-16 to UTF-8 and stripping any byte order mark.
pub fn read(path: &Path) -> Result<Vec<u8>, InvalidInput> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    let count = read.map_err(|error| format!("cannot read the file: {error}"))?;
    if count > MAX_FILE_BYTES { Err("the file is larger than 4 MiB".into()) } else { Ok(to_utf8(bytes)) }
}

/// The certificates in a file. There must be at least one.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|_| "the file is incomplete or damaged")?;
    if found.is_empty() {
        return Err(conversion_hint(pem, "x509").unwrap_or_else(|| "the file contains no certificate".into()));
    }
    Ok(found)
}

fn expecting_pem(reason: impl Into<String>) -> String {
    reason.into() + "; expected certificates in PEM form"
}

fn file_error<E: Into<String>>(option: &'static str, path: &Path) -> impl Fn(E) -> CertificateError {
    move |reason| CertificateError::new(Some((option, path.to_owned())), reason.into())
}
