//! Decides which certificates of the other side are accepted.
//!
//! The library's verification holds, with one addition: a certificate that is marked as an authority, as those of
//! `openssl req -x509` are, may be shown if the user has named exactly this one as trusted. Its dates, its names and
//! its purposes are checked like those of any other.

use std::sync::Arc;

use memchr::memmem;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::ring::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use super::configs::{ANY_MASTER, certificates};
use super::words::cause;

/// The object identifiers of the extension `extendedKeyUsage` and of two of its values, in DER.
const USAGES: &[u8] = b"\x06\x03\x55\x1d\x25";
const SERVER_AUTH: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01";
const CLIENT_AUTH: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";

type Signed = Result<HandshakeSignatureValid, Error>;

/// What this side trusts. It verifies the certificates of servers.
#[derive(Clone, Debug)]
pub struct Trust {
    pub roots: RootCertStore,
    /// The certificates in the user's file.
    named: Vec<CertificateDer<'static>>,
    /// Whether a certificate with the name [`ANY_MASTER`] is accepted for every host.
    pub(super) knows_masters: bool,
    /// The fingerprint of the only trusted authority, which the server must send with its certificate.
    pinned: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Trusts nothing yet.
    pub fn new() -> Trust {
        let algorithms = default_provider().signature_verification_algorithms;
        Trust { roots: RootCertStore::empty(), named: Vec::new(), knows_masters: false, pinned: None, algorithms }
    }

    /// Trusts only the authority whose certificate has this [`mutirao_auth::fingerprint`].
    pub fn pinned(fingerprint: &str) -> Trust {
        Trust { pinned: Some(fingerprint.to_owned()), ..Trust::new() }
    }

    /// Adds the certificates in a file to the trusted ones. There must be at least one.
    pub fn add(&mut self, pem: &[u8]) -> Result<(), String> {
        for certificate in certificates(pem)? {
            self.roots.add(certificate.clone()).map_err(|_| "a certificate in it is damaged")?;
            self.named.push(certificate);
        }
        Ok(())
    }

    /// Verifies the certificates of clients. There must be an authority.
    pub(super) fn of_clients(&self, are_optional: bool) -> Arc<dyn ClientCertVerifier> {
        let strict = WebPkiClientVerifier::builder_with_provider(self.roots.clone().into(), default_provider().into());
        let usual = if are_optional { strict.allow_unauthenticated() } else { strict }.build();
        Arc::new(Clients { trust: self.clone(), usual: usual.expect("there is an authority, and no revocation list") })
    }

    /// Returns the library's refusal, unless `shown` is its own authority. The library has checked the dates before it
    /// refuses a certificate for that reason, but not yet the purpose.
    fn excuse(&self, refusal: Error, shown: &CertificateDer, purpose: &[u8]) -> Result<(), Error> {
        if cause(&refusal) != Some(&webpki::Error::CaUsedAsEndEntity) || !self.named.contains(shown) {
            return Err(refusal);
        }
        // Searching the bytes is enough, because they are those of the user's own file.
        let has = |identifier| memmem::find(shown, identifier).is_some();
        if has(USAGES) && !has(purpose) { Err(CertificateError::InvalidPurpose.into()) } else { Ok(()) }
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer,
        intermediates: &[CertificateDer],
        host: &ServerName,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(pinned) = &self.pinned {
            let authority = intermediates.iter().find(|it| mutirao_auth::fingerprint(it) == *pinned);
            let mut trust = Trust::new();
            trust.roots.add(authority.ok_or(CertificateError::UnknownIssuer)?.clone())?;
            return trust.verify_server_cert(shown, &[], host, &[], now);
        }
        let parsed = ParsedCertificate::try_from(shown)?;
        let all = self.algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, all)
            .or_else(|refusal| self.excuse(refusal, shown, SERVER_AUTH))?;
        let master = ServerName::try_from(ANY_MASTER).expect("the constant is a host name");
        if !(self.knows_masters && verify_server_name(&parsed, &master).is_ok()) {
            verify_server_name(&parsed, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, text: &[u8], by: &CertificateDer, signed: &DigitallySignedStruct) -> Signed {
        verify_tls12_signature(text, by, signed, &self.algorithms)
    }

    fn verify_tls13_signature(&self, text: &[u8], by: &CertificateDer, signed: &DigitallySignedStruct) -> Signed {
        verify_tls13_signature(text, by, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct Clients {
    trust: Trust,
    usual: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for Clients {
    fn verify_client_cert(
        &self,
        shown: &CertificateDer,
        intermediates: &[CertificateDer],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let excuse = |refusal| self.trust.excuse(refusal, shown, CLIENT_AUTH).map(|()| ClientCertVerified::assertion());
        self.usual.verify_client_cert(shown, intermediates, now).or_else(excuse)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.usual.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.root_hint_subjects()
    }

    fn verify_tls12_signature(&self, text: &[u8], by: &CertificateDer, signed: &DigitallySignedStruct) -> Signed {
        self.usual.verify_tls12_signature(text, by, signed)
    }

    fn verify_tls13_signature(&self, text: &[u8], by: &CertificateDer, signed: &DigitallySignedStruct) -> Signed {
        self.usual.verify_tls13_signature(text, by, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}
