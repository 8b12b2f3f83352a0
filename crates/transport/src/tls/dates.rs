//! Reads the validity periods of certificates. The TLS library checks these dates, but does not expose them.

use mutirao_wire::expiry::{CredentialKind, CredentialLifetime};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// The DER tag of a certificate's optional `version` field.
const VERSION_TAG: u8 = 0xA0;

/// The validity period, issuer and subject of a certificate. The names are in DER.
pub(super) struct CertificateInfo {
    pub(super) lifetime: CredentialLifetime,
    issuer: Vec<u8>,
    subject: Vec<u8>,
}

impl CertificateInfo {
    /// Parses a DER certificate. `None` if it is malformed.
    pub(super) fn read(certificate: &[u8]) -> Option<CertificateInfo> {
        let mut fields = elements(elements(certificate)?.first()?)?;
        fields.retain(|field| field.first() != Some(&VERSION_TAG));
        let [_serial, _algorithm, issuer, validity, subject, ..] = &fields[..] else { return None };
        let [begins, expires] = &elements(validity)?[..] else { return None };
        let lifetime = CredentialLifetime::new(CredentialKind::Certificate, seconds(begins), seconds(expires)?);
        Some(CertificateInfo { lifetime, issuer: issuer.clone(), subject: subject.clone() })
    }
}

fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()
}

fn seconds(time: &[u8]) -> Option<u64> {
    let short = yasna::parse_der(time, |reader| Ok(reader.read_utctime()?.datetime().unix_timestamp()));
    let any =
        short.or_else(|_| yasna::parse_der(time, |it| Ok(it.read_generalized_time()?.datetime().unix_timestamp())));
    any.ok().map(|seconds| seconds.try_into().unwrap_or(0))
}

/// The lifetimes of a chain and of its authority, both in PEM form. Either may be empty.
///
/// If there are several CAs, the chain's issuer is used, or else the one that expires last. An obsolete CA therefore
/// causes no warning.
pub(super) fn lifetimes(chain: &[u8], authorities: &[u8]) -> Vec<CredentialLifetime> {
    let read = |pem| CertificateDer::pem_slice_iter(pem).filter_map(|it| CertificateInfo::read(&it.ok()?));
    let chain: Vec<CertificateInfo> = read(chain).collect();
    let is_issuer = |authority: &CertificateInfo| chain.iter().any(|it| it.issuer == authority.subject);
    let authority = read(authorities).max_by_key(|it| (is_issuer(it), it.lifetime.expires));
    let authority = authority.map(|it| CredentialLifetime { kind: CredentialKind::Authority, ..it.lifetime });
    chain.into_iter().map(|it| it.lifetime).min_by_key(|it| it.expires).into_iter().chain(authority).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A self-signed certificate that expires at the start of `year`.
    fn pem(name: &str, year: i32) -> String {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn a_chain_reports_its_earliest_expiry_and_that_of_its_issuer() {
        let ends = |chain: &str, authorities: &str| -> Vec<u64> {
            lifetimes(chain.as_bytes(), authorities.as_bytes()).iter().map(|it| it.expires).collect()
        };
        // Dates after 2049 use a different encoding.
        let authorities = pem("a", 2030) + &pem("b", 2050);
        assert_eq!(ends(&(pem("a", 2050) + &pem("c", 2000)), &authorities), [946_684_800, 1_893_456_000]);
        assert_eq!(ends("", &authorities), [2_524_608_000]);
    }

    #[test]
    fn a_damaged_certificate_causes_no_panic() {
        let whole = CertificateDer::from_pem_slice(pem("a", 2050).as_bytes()).unwrap().to_vec();
        for at in 0..whole.len() {
            assert!(CertificateInfo::read(&whole[..at]).is_none());
            for byte in [0, b'0', b'9', 0xFF] {
                CertificateInfo::read(&[&whole[..at], &[byte], &whole[at + 1..]].concat());
            }
        }
    }
}
