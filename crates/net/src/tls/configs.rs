//! Turns certificate files into the configurations of the TLS library. Errors never quote a file, which may hold a key.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use mutirao_wire::text::to_utf8;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, ServerConfig, WantsVerifier};

use super::{CertificateError, CertificateFiles};

/// A certificate with this name is accepted at any address. Nodes learn of masters by IP addresses, which nobody may
/// know when the certificates are created. No public authority certifies names under `.internal`.
pub const ANY_MASTER: &str = "master.mutirao.internal";

/// Largest file. All public authorities together take a twentieth of it.
const MAX_FILE_BYTES: usize = 4 << 20;

const HAS_VERSIONS: &str = "ring supports the default versions of TLS";
const HAS_ROOTS: &str = "there is an authority, and no revocation list";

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
        let (bad_chain, bad_key) = (about("cert", chain_path), about("key", key_path));
        let chain = certificates(&self.chain).map_err(expecting_pem).map_err(&bad_chain)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|_| bad_key("it contains no private key; expected one in PEM form, without a password".into()))?;
        match CertifiedKey::from_der(chain, key, &default_provider()) {
            Ok(identity) => Ok(Arc::new(identity.into())),
            Err(Error::InconsistentKeys(_)) => {
                Err(bad_key(format!("the key does not match the first certificate in {}", chain_path.display())))
            }
            Err(Error::InvalidCertificate(error)) => Err(bad_chain(format!("{error}; expected X.509 version 3"))),
            Err(_) => {
                Err(bad_key("expected a key of type P-256, P-384, Ed25519, or RSA with 2048 to 4096 bits".into()))
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct Configs {
    /// `None` without a certificate.
    pub(super) server: Option<Arc<ServerConfig>>,
    /// `None` without an authority.
    pub(super) client: Option<Arc<ClientConfig>>,
}

impl Configs {
    pub(super) fn for_servers(authority: Option<&Path>) -> Result<Configs, CertificateError> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = authority {
            let added = read(path).and_then(|pem| add_authorities(&mut roots, &pem).map_err(expecting_pem));
            added.map_err(|what| CertificateError(format!("--backend-ca {}: {what}", path.display())))?;
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let client = client_builder().with_root_certificates(roots).with_no_client_auth();
        Ok(Configs { server: None, client: Some(Arc::new(client)) })
    }

    pub(super) fn new(files: &CertificateFiles, contents: &Contents) -> Result<Configs, CertificateError> {
        let provider = Arc::new(default_provider());
        let identity = files.identity.as_ref().map(|(chain, key)| contents.identity(chain, key)).transpose()?;
        let (mut client, mut callers) = (None, WebPkiClientVerifier::no_client_auth());
        if let Some(path) = &files.authority {
            let mut roots = RootCertStore::empty();
            add_authorities(&mut roots, &contents.authority).map_err(expecting_pem).map_err(about("ca", path))?;
            let roots = Arc::new(roots);
            let strict = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
            callers =
                if files.clients_optional { strict.allow_unauthenticated() } else { strict }.build().expect(HAS_ROOTS);
            let hosts = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build().expect(HAS_ROOTS);
            let builder = client_builder().dangerous().with_custom_certificate_verifier(Arc::new(HostOrMaster(hosts)));
            client = Some(Arc::new(match identity.clone() {
                Some(identity) => builder.with_client_cert_resolver(identity),
                None => builder.with_no_client_auth(),
            }));
        }
        let server = identity.map(|identity| {
            let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            let mut config =
                builder.expect(HAS_VERSIONS).with_client_cert_verifier(callers).with_cert_resolver(identity);
            // A client that offers only protocols which are not listed is refused.
            config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
            Arc::new(config)
        });
        Ok(Configs { server, client })
    }
}

/// The usual verification, for the name [`ANY_MASTER`] if the certificate has it, and otherwise for the called host.
#[derive(Debug)]
struct HostOrMaster(Arc<WebPkiServerVerifier>);

type Signed = Result<HandshakeSignatureValid, Error>;

impl ServerCertVerifier for HostOrMaster {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer,
        intermediates: &[CertificateDer],
        host: &ServerName,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let master = ServerName::try_from(ANY_MASTER).expect("the constant is a host name");
        let is_master = rustls::client::verify_server_name(&ParsedCertificate::try_from(shown)?, &master).is_ok();
        self.0.verify_server_cert(shown, intermediates, if is_master { &master } else { host }, ocsp, now)
    }

    fn verify_tls12_signature(&self, text: &[u8], by: &CertificateDer, signed: &DigitallySignedStruct) -> Signed {
        self.0.verify_tls12_signature(text, by, signed)
    }

    fn verify_tls13_signature(&self, text: &[u8], by: &CertificateDer, signed: &DigitallySignedStruct) -> Signed {
        self.0.verify_tls13_signature(text, by, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The start of every client configuration: TLS 1.2 and 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    builder.with_safe_default_protocol_versions().expect(HAS_VERSIONS)
}

/// Reads a file of certificates, keys or other credentials, as UTF-8 if it was saved as UTF-16 or with a byte order mark.
pub fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    let count = read.map_err(|error| format!("cannot read the file: {error}"))?;
    if count > MAX_FILE_BYTES { Err("the file is larger than 4 MiB".into()) } else { Ok(to_utf8(bytes)) }
}

/// Adds the certificates in a text to the trusted ones. There must be at least one.
pub fn add_authorities(roots: &mut RootCertStore, pem: &[u8]) -> Result<(), String> {
    let added = certificates(pem)?.into_iter().try_for_each(|certificate| roots.add(certificate));
    added.map_err(|_| "a certificate in it is damaged".into())
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|_| "it is incomplete or damaged")?;
    if found.is_empty() { Err("it contains no certificate".into()) } else { Ok(found) }
}

fn expecting_pem(what: String) -> String {
    what + "; expected certificates in PEM form"
}

fn about(option: &str, path: &Path) -> impl Fn(String) -> CertificateError {
    move |what| CertificateError(format!("--tls-{option} {}: {what}", path.display()))
}
