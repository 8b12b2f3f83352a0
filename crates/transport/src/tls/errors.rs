//! Error messages that explain what is wrong with a certificate, file or handshake, and how to fix it. In the messages,
//! "it" is the peer or the file.

use memchr::memmem;
use rustls::{AlertDescription as Alert, CertificateError as Fault, Error};

/// Explains a failed handshake. `option` is the command-line option that sets the trusted CAs.
pub fn explain(error: &Error, option: &str) -> String {
    let untrusted =
        format!("its certificate comes from an authority that is not trusted here; name the authority with {option}");
    match error {
        Error::InvalidCertificate(Fault::UnknownIssuer) => {
            untrusted + ". If an intermediate authority signed it, append the intermediate to the certificate file"
        }
        Error::InvalidCertificate(Fault::BadSignature) => {
            untrusted + ". If you already did, an RSA key in its chain has fewer than 2048 bits and must be replaced"
        }
        _ if cause(error) == Some(&webpki::Error::CaUsedAsEndEntity) => format!(
            "its certificate is marked as an authority (CA:TRUE) and is not trusted here; trust this certificate \
             with {option}, or issue it again with basicConstraints=CA:FALSE"
        ),
        Error::InvalidCertificate(_) => format!("its certificate was rejected: {}", remedy(error)),
        Error::InvalidMessage(error) => format!("the other side does not speak TLS ({error:?})"),
        Error::PeerIncompatible(_) | Error::AlertReceived(Alert::HandshakeFailure) => format!(
            "the TLS handshake failed: {error}; both sides need TLS 1.2 or 1.3, keys of type {SUPPORTED_KEYS}, and a \
             certificate if the other demands one"
        ),
        error => format!("the TLS handshake failed: {error}"),
    }
}

/// The kinds of keys that can be used.
pub(super) const SUPPORTED_KEYS: &str = "P-256, P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// Explains why a certificate is invalid, and how to reissue it.
pub(super) fn remedy(error: &Error) -> String {
    let Error::InvalidCertificate(fault) = error else { return error.to_string() };
    match (fault, cause(error)) {
        (Fault::NotValidForNameContext { expected, .. }, _) => {
            let kind = if matches!(expected, rustls::pki_types::ServerName::IpAddress(_)) { "IP" } else { "DNS" };
            let name = expected.to_str();
            format!("{fault}; issue it again with subjectAltName={kind}:{name}, as the common name (CN) does not count")
        }
        (Fault::Expired | Fault::ExpiredContext { .. }, _) => format!("{fault}; renew it, or check the clocks"),
        (Fault::NotValidYetContext { .. }, _) => format!("{fault}; check the clocks, including the issuer's"),
        (Fault::InvalidPurpose | Fault::InvalidPurposeContext { .. }, _) => {
            "its extended key usage does not allow this use; issue it again with extendedKeyUsage=serverAuth,clientAuth"
                .to_owned()
        }
        (Fault::UnsupportedSignatureAlgorithmContext { .. }, _)
        | (Fault::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }, _) => format!(
            "it is signed with a weak or unknown algorithm, such as SHA-1; issue it again with -sha256, by an \
             authority with a key of type {SUPPORTED_KEYS}"
        ),
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "it is an X.509 version 1 certificate, which has no extensions; issue it again with a subjectAltName, as \
             in `openssl x509 -req -extfile FILE` with the line subjectAltName=DNS:NAME in that file"
                .to_owned()
        }
        (_, Some(webpki::Error::EndEntityUsedAsCa | webpki::Error::PathLenConstraintViolated)) => {
            "an intermediate certificate may not sign others; reissue that one with basicConstraints=CA:TRUE, and \
             check the pathlen of those above it"
                .to_owned()
        }
        (_, Some(cause)) => format!("it breaks a rule of X.509 ({cause}); issue it again as docs/security.md shows"),
        _ => format!("it breaks a rule of X.509 ({fault}); issue it again as docs/security.md shows"),
    }
}

/// The underlying `webpki` error, for certificate errors that `rustls` has no variant for.
pub(super) fn cause(error: &Error) -> Option<&webpki::Error> {
    let Error::InvalidCertificate(Fault::Other(other)) = error else { return None };
    other.0.downcast_ref()
}

/// Explains a TLS failure at either end of a connection to a node, with advice on the `--tls-*` options.
pub(super) fn explain_for_node(error: &Error) -> String {
    let advice = match error {
        Error::InvalidMessage(_) => "; a node needs --tls-cert and --tls-key to speak TLS".to_owned(),
        Error::NoCertificatesPresented => {
            "; --tls-client-auth optional admits clients without a certificate".to_owned()
        }
        _ => advice(error, "--tls-"),
    };
    explain(error, "--tls-ca FILE") + &advice
}

/// Explains a failure on a master's connection to a neighbour.
pub(super) fn explain_for_neighbour(error: &Error) -> String {
    let advice = match error {
        Error::InvalidMessage(_) => "; to connect without TLS, add ca=none to --neighbour",
        Error::AlertReceived(_) => {
            "; give a certificate that the neighbour trusts with ca=, cert= and key= in --neighbour"
        }
        _ => "",
    };
    explain(error, "ca=FILE in --neighbour") + advice
}

/// Advice for when the peer rejects this side's certificate. `options` is the option prefix: with `--tls-`, the text
/// mentions `--tls-cert`.
pub(super) fn advice(error: &Error, options: &str) -> String {
    let Error::AlertReceived(alert) = error else { return String::new() };
    match alert {
        Alert::CertificateRequired => format!("; give a certificate with {options}cert and {options}key"),
        Alert::CertificateExpired => format!("; renew the certificate in {options}cert, or check the clocks"),
        Alert::UnknownCA | Alert::DecryptError => format!(
            "; the other side does not trust the authority of the certificate in {options}cert, or that file lacks \
             an intermediate certificate, or one in it is signed with SHA-1 or a small RSA key"
        ),
        Alert::BadCertificate | Alert::UnsupportedCertificate | Alert::CertificateUnknown => format!(
            "; the other side rejects the certificate in {options}cert: check its subjectAltName, its \
             extendedKeyUsage, and that it has CA:FALSE or is itself trusted there"
        ),
        _ => String::new(),
    }
}

/// If a file is in a recognised but unsupported format, explains how to convert it. `tool` is the `openssl` subcommand
/// for the expected content.
pub(super) fn conversion_hint(file: &[u8], tool: &str) -> Option<String> {
    let has = |text: &str| memmem::find(file, text.as_bytes()).is_some();
    Some(match file {
        [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..] => {
            "it is a PKCS#12 file; convert it with `openssl pkcs12 -nodes -in FILE -out NEW`".to_owned()
        }
        [0x30, ..] if !has("-----BEGIN") => {
            format!("it is in DER form; convert it with `openssl {tool} -inform der -in FILE -out NEW`")
        }
        _ if tool == "pkey" && has("ENCRYPTED") => {
            "the key has a password; remove it with `openssl pkey -in FILE -out NEW`".to_owned()
        }
        _ if has("CERTIFICATE REQUEST-----") => {
            "it is a certificate signing request; have it signed with `openssl x509 -req`".to_owned()
        }
        _ if file.contains(&0) => mutirao_wire::text::NotText::Nul.to_string(),
        _ => return None,
    })
}
