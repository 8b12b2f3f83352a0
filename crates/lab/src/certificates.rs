//! Creates a certificate authority (CA) and the certificates that it signs, as `NAME.pem` and `NAME.key` in one
//! directory. Existing files are never overwritten.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use mutirao_auth::nonce;
use mutirao_transport::tls::ANY_MASTER;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::LabResult;

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u32 = 7300;

/// The loopback host names and addresses.
pub const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A CA together with its signing key.
pub type CaIssuer = Issuer<'static, KeyPair>;

/// The paths of a certificate and its key.
pub fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["pem", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// Generates an ECDSA P-256 key. The curve is explicit because neighbours verify a lab's signatures only with P-256,
/// and `rcgen` defaults to another one.
pub fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Generates a key and a certificate signed by `sign`, unless both files exist. Returns whether they were created.
/// Fails if only one of them exists.
pub fn ensure_certificate(dir: &Path, name: &str, sign: impl FnOnce(&KeyPair) -> LabResult<String>) -> LabResult<bool> {
    let [certificate, key] = files(dir, name);
    let both = format!("{} and {}", certificate.display(), key.display());
    match (certificate.exists(), key.exists()) {
        (true, true) => Ok(false),
        (false, false) => {
            let pair = new_key()?;
            let pem = sign(&pair)?;
            write_new(&key, &pair.serialize_pem(), 0o600)?;
            write_new(&certificate, &pem, 0o644)?;
            Ok(true)
        }
        _ => Err(format!(
            "only one of {both} exists; restore the missing file, or remove the other one to create a new pair"
        ))?,
    }
}

/// Like [`ensure_certificate`], but for the CA. `signed` is the path of an existing file or directory that depends on
/// the CA, if there is one. In that case a missing CA is an error, and no new one is created.
pub fn ensure_ca(dir: &Path, signed: Option<&Path>) -> LabResult<bool> {
    ensure_certificate(dir, "ca", |key| match signed {
        Some(path) => Err(format!(
            "the CA of {} (its certificate authority, ca.pem and ca.key) is missing; restore it, or use another \
             directory",
            path.display()
        ))?,
        None => Ok(ca_params(key)?.self_signed(key)?.pem()),
    })
}

/// Loads the stored CA. Fails unless it was created by this program.
pub fn load_ca(dir: &Path) -> LabResult<CaIssuer> {
    Ok(issuer(dir).ok_or_else(|| {
        let dir = dir.display();
        format!("ca.pem and ca.key in {dir} are unreadable, or not a pair from this program; use another directory")
    })?)
}

fn issuer(dir: &Path) -> Option<CaIssuer> {
    let [certificate, key] = files(dir, "ca");
    let key = KeyPair::from_pem(&fs::read_to_string(key).ok()?).ok()?;
    memchr::memmem::find(&CertificateDer::from_pem_file(certificate).ok()?, ca_name(&key).as_bytes())?;
    Some(Issuer::new(ca_params(&key).ok()?, key))
}

/// The subject alternative names for the certificate of a master with these hosts.
pub fn master_alt_names(hosts: &[String]) -> Vec<&str> {
    let own = hosts.iter().map(String::as_str).filter(|host| !LOOPBACK.contains(host));
    own.chain(LOOPBACK).chain([ANY_MASTER]).collect()
}

/// Issues a PEM certificate for `key`. If `hosts` is empty, it is only valid for client authentication.
pub fn sign(issuer: &CaIssuer, key: &KeyPair, name: &str, hosts: &[&str], days: u32) -> LabResult<String> {
    let mut params = params(name, hosts, days)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![DigitalSignature];
    params.extended_key_usages = if hosts.is_empty() { vec![ClientAuth] } else { vec![ServerAuth, ClientAuth] };
    Ok(params.signed_by(key, issuer)?.pem())
}

/// Derives the CA's name from its key, so that the key alone is enough to sign more certificates later.
fn ca_name(key: &KeyPair) -> String {
    format!("mutirao CA {:08x}", crc32fast::hash(key.public_key_raw()))
}

fn ca_params(key: &KeyPair) -> LabResult<CertificateParams> {
    let mut params = params(&ca_name(key), &[], CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyCertSign, CrlSign];
    Ok(params)
}

fn params(name: &str, hosts: &[&str], days: u32) -> LabResult<CertificateParams> {
    let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    // The default serial number is derived from the key, which a renewal keeps, and Firefox rejects reused serial
    // numbers.
    params.serial_number = Some(data_encoding::HEXLOWER.decode(format!("01{}", nonce()).as_bytes())?.into());
    // RFC 5280 limits the common name to 64 characters.
    params.distinguished_name.push(DnType::CommonName, format!("{name:.64}"));
    // Backdate the certificate by a day, because the clocks of other machines may be behind.
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()?;
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Writes a file that must not exist yet.
pub fn write_new(
    path: &Path,
    text: &str,
    #[cfg_attr(not(unix), expect(unused_variables))] mode: u32,
) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    let written = options.write(true).create_new(true).open(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}
