//! Verifies the certificates of TLS peers.
//!
//! The library's verification applies, with one exception: a peer may present a certificate that is marked as a CA, as
//! those from `openssl req -x509` are, if the user has listed that exact certificate as trusted. Its dates, names and
//! purposes are checked as usual.

use std::sync::Arc;

use memchr::memmem;
use mutirao_wire::InvalidInput;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use super::configs::{ANY_MASTER, certificates};
use super::crypto_provider;
use super::errors::cause;

/// The object identifiers of the extension `extendedKeyUsage` and of two of its values, in DER.
const USAGES: &[u8] = b"\x06\x03\x55\x1d\x25";
const SERVER_AUTH: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01";
const CLIENT_AUTH: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";

type SignatureResult = Result<HandshakeSignatureValid, Error>;

/// The certificates that this side trusts. Also acts as the verifier of server certificates.
#[derive(Clone, Debug)]
pub struct TrustStore {
    pub roots: RootCertStore,
    /// The certificates in the user's CA file.
    configured: Vec<CertificateDer<'static>>,
    /// Whether a certificate with the name [`ANY_MASTER`] is accepted for every host.
    pub(super) accepts_any_master: bool,
    /// The fingerprint of the only trusted authority, which the server must send with its certificate.
    pinned: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    /// Creates an empty trust store.
    pub fn new() -> TrustStore {
        let algorithms = crypto_provider().signature_verification_algorithms;
        TrustStore {
            roots: RootCertStore::empty(),
            configured: Vec::new(),
            accepts_any_master: false,
            pinned: None,
            algorithms,
        }
    }

    /// Trusts only the authority whose certificate has this [`mutirao_auth::fingerprint`].
    pub fn pinned(fingerprint: &str) -> TrustStore {
        TrustStore { pinned: Some(fingerprint.to_owned()), ..TrustStore::new() }
    }

    /// Adds the certificates in a file to the trusted ones. There must be at least one.
    pub fn add(&mut self, pem: &[u8]) -> Result<(), InvalidInput> {
        for certificate in certificates(pem)? {
            self.roots.add(certificate.clone()).map_err(|_| "a certificate in the file is damaged")?;
            self.configured.push(certificate);
        }
        Ok(())
    }

    /// Builds a verifier for client certificates. The store must contain at least one CA.
    pub(super) fn client_verifier(&self, are_optional: bool) -> Arc<dyn ClientCertVerifier> {
        let strict = WebPkiClientVerifier::builder_with_provider(self.roots.clone().into(), crypto_provider().into());
        let standard = if are_optional { strict.allow_unauthenticated() } else { strict }.build();
        Arc::new(ClientVerifier {
            trust: self.clone(),
            standard: standard.expect("there is an authority, and no revocation list"),
        })
    }

    /// Returns the library's error, unless `presented` is itself a trusted CA certificate. When the library rejects a
    /// certificate for being a CA, it has already checked the dates, but not the purpose.
    fn allow_trusted_ca(&self, refusal: Error, presented: &CertificateDer, purpose: &[u8]) -> Result<(), Error> {
        if cause(&refusal) != Some(&webpki::Error::CaUsedAsEndEntity) || !self.configured.contains(presented) {
            return Err(refusal);
        }
        // A byte search is safe here, because the certificate comes from the user's own file.
        let has = |identifier| memmem::find(presented, identifier).is_some();
        if has(USAGES) && !has(purpose) { Err(CertificateError::InvalidPurpose.into()) } else { Ok(()) }
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer,
        intermediates: &[CertificateDer],
        host: &ServerName,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(pinned) = &self.pinned {
            let authority = intermediates.iter().find(|it| mutirao_auth::fingerprint(it) == *pinned);
            let mut trust = TrustStore::new();
            trust.roots.add(authority.ok_or(CertificateError::UnknownIssuer)?.clone())?;
            return trust.verify_server_cert(presented, &[], host, &[], now);
        }
        let parsed = ParsedCertificate::try_from(presented)?;
        let all = self.algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, all)
            .or_else(|refusal| self.allow_trusted_ca(refusal, presented, SERVER_AUTH))?;
        let master = ServerName::try_from(ANY_MASTER).expect("the constant is a host name");
        if !(self.accepts_any_master && verify_server_name(&parsed, &master).is_ok()) {
            verify_server_name(&parsed, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        text: &[u8],
        by: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        verify_tls12_signature(text, by, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        text: &[u8],
        by: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        verify_tls13_signature(text, by, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct ClientVerifier {
    trust: TrustStore,
    standard: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        presented: &CertificateDer,
        intermediates: &[CertificateDer],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let allow_trusted_ca = |refusal| {
            self.trust.allow_trusted_ca(refusal, presented, CLIENT_AUTH).map(|()| ClientCertVerified::assertion())
        };
        self.standard.verify_client_cert(presented, intermediates, now).or_else(allow_trusted_ca)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.standard.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        text: &[u8],
        by: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.standard.verify_tls12_signature(text, by, signed)
    }

    fn verify_tls13_signature(
        &self,
        text: &[u8],
        by: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.standard.verify_tls13_signature(text, by, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
