//! Turns certificate files into the configurations of the TLS library. Errors never quote a file, which may hold a key.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use memchr::memmem;
use mutirao_wire::expiry::Lifetime;
use mutirao_wire::text::to_utf8;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

use super::dates::lifetimes;
use super::trust::Trust;
use super::words::{KEYS, conversion, remedy};
use super::{CertificateError, CertificateFiles};

/// A certificate with this name is accepted at any address. Nodes learn of masters by IP addresses, which nobody may
/// know when the certificates are created. No public authority certifies names under `.internal`.
pub const ANY_MASTER: &str = "master.mutirao.internal";

/// Largest file. All public authorities together take a twentieth of it.
const MAX_FILE_BYTES: usize = 4 << 20;

const HAS_VERSIONS: &str = "ring supports the default versions of TLS";

/// The bytes of the files; empty for those that are not named.
#[derive(Default, PartialEq)]
pub(super) struct Contents {
    chain: Vec<u8>,
    key: Vec<u8>,
    authority: Vec<u8>,
}

impl Contents {
    pub(super) fn read(files: &CertificateFiles) -> Result<Contents, CertificateError> {
        let mut contents = Contents::default();
        if let Some((chain, key)) = &files.identity {
            contents.chain = read(chain).map_err(about("cert", chain))?;
            contents.key = read(key).map_err(about("key", key))?;
        }
        if let Some(authority) = &files.authority {
            contents.authority = read(authority).map_err(about("ca", authority))?;
        }
        Ok(contents)
    }

    /// The certificate with its key. The paths are for errors.
    fn identity(&self, chain_path: &Path, key_path: &Path) -> Result<Arc<SingleCertAndKey>, CertificateError> {
        let bad_chain = about("cert", chain_path);
        let bad_key = about("key", key_path);
        let mut chain = certificates(&self.chain).map_err(expecting_pem).map_err(&bad_chain)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(|_| {
            let none = || "it contains no private key; expected one in PEM form, without a password".to_owned();
            bad_key(conversion(&self.key, "pkey").unwrap_or_else(none))
        })?;
        let key = default_provider().key_provider.load_private_key(key);
        let key = key.map_err(|_| bad_key(format!("the key is too weak or of an unknown type; expected {KEYS}")))?;
        // TLS demands that the certificate of the key comes first, but files are put together in any order.
        let own = key.public_key().and_then(|public| chain.iter().position(|it| memmem::find(it, &public).is_some()));
        chain[..=own.unwrap_or(0)].rotate_right(1);
        ParsedCertificate::try_from(&chain[0]).map_err(|error| bad_chain(remedy(&error)))?;
        let identity = CertifiedKey::new(chain, key);
        identity.keys_match().map_err(|_| {
            let chain = chain_path.display();
            bad_key(format!("the key does not match any certificate in {chain}; give the key that it was made for"))
        })?;
        Ok(Arc::new(identity.into()))
    }

    /// The authorities in the file, or else those of the system.
    fn trust(&self, files: &CertificateFiles) -> Result<Trust, CertificateError> {
        let mut trust = Trust::new();
        match &files.authority {
            Some(path) => trust.add(&self.authority).map_err(expecting_pem).map_err(about("ca", path))?,
            None => _ = trust.roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
        }
        Ok(trust)
    }
}

#[derive(Clone)]
pub(super) struct Configs {
    /// `None` without a certificate.
    pub(super) server: Option<Arc<ServerConfig>>,
    /// `None` without an authority.
    pub(super) client: Option<Arc<ClientConfig>>,
    pub(super) lifetimes: Arc<[Lifetime]>,
}

impl Configs {
    pub(super) fn for_servers(files: &CertificateFiles, contents: &Contents) -> Result<Configs, CertificateError> {
        let identity = files.identity.as_ref().map(|(chain, key)| contents.identity(chain, key)).transpose()?;
        let client = Some(client_config(contents.trust(files)?, identity));
        Ok(Configs { server: None, client, lifetimes: lifetimes(&contents.chain, &contents.authority).into() })
    }

    pub(super) fn new(files: &CertificateFiles, contents: &Contents) -> Result<Configs, CertificateError> {
        let provider = Arc::new(default_provider());
        let identity = files.identity.as_ref().map(|(chain, key)| contents.identity(chain, key)).transpose()?;
        let mut client = None;
        let mut callers = WebPkiClientVerifier::no_client_auth();
        if files.authority.is_some() {
            let mut trust = contents.trust(files)?;
            trust.knows_masters = true;
            callers = trust.of_clients(files.clients_optional);
            client = Some(client_config(trust, identity.clone()));
        }
        let server = identity.map(|identity| {
            let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            let mut config =
                builder.expect(HAS_VERSIONS).with_client_cert_verifier(callers).with_cert_resolver(identity);
            // A client that offers only protocols which are not listed is refused.
            config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
            Arc::new(config)
        });
        Ok(Configs { server, client, lifetimes: lifetimes(&contents.chain, &contents.authority).into() })
    }
}

/// The configuration of every client: TLS 1.2 and 1.3.
pub fn client_config(trust: Trust, identity: Option<Arc<SingleCertAndKey>>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect(HAS_VERSIONS);
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trust));
    Arc::new(match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    })
}

/// Reads a file of certificates, keys or other credentials, as UTF-8 if it was saved as UTF-16 or with a byte order
/// mark.
pub fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    let count = read.map_err(|error| format!("cannot read the file: {error}"))?;
    if count > MAX_FILE_BYTES { Err("the file is larger than 4 MiB".into()) } else { Ok(to_utf8(bytes)) }
}

/// The certificates in a file. There must be at least one.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|_| "it is incomplete or damaged")?;
    if found.is_empty() {
        return Err(conversion(pem, "x509").unwrap_or_else(|| "it contains no certificate".into()));
    }
    Ok(found)
}

fn expecting_pem(what: String) -> String {
    what + "; expected certificates in PEM form"
}

fn about(option: &str, path: &Path) -> impl Fn(String) -> CertificateError {
    move |what| CertificateError(format!("--tls-{option} {}: {what}", path.display()))
}
