//! Makes a certificate authority (CA) and the certificates that it signs, as `NAME.pem` and `NAME.key` in one directory.
//! It only adds files.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use mutirao_auth::nonce;
use mutirao_transport::tls::ANY_MASTER;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::Outcome;

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u32 = 7300;

/// The names under which a machine reaches itself.
pub const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A CA that can sign.
pub type Authority = Issuer<'static, KeyPair>;

/// The paths of a certificate and its key.
pub fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["pem", "key"].map(|ending| dir.join(format!("{name}.{ending}")))
}

/// Writes a new key and the certificate that `sign` makes for it, unless both exist. Returns whether they are new. Fails
/// if only one of them exists.
pub fn add(dir: &Path, name: &str, sign: impl FnOnce(&KeyPair) -> Outcome<String>) -> Outcome<bool> {
    let [certificate, key] = files(dir, name);
    let both = format!("{} and {}", certificate.display(), key.display());
    match (certificate.exists(), key.exists()) {
        (true, true) => Ok(false),
        (false, false) => {
            let pair = KeyPair::generate()?;
            let pem = sign(&pair)?;
            write_new(&key, &pair.serialize_pem(), 0o600)?;
            write_new(&certificate, &pem, 0o644)?;
            Ok(true)
        }
        _ => Err(format!("only one of {both} exists; expected both, or neither to create new ones"))?,
    }
}

/// Like [`add`], for the CA. A missing one is an error if `signed` names something that depends on it.
pub fn add_authority(dir: &Path, signed: Option<&Path>) -> Outcome<bool> {
    add(dir, "ca", |key| match signed {
        Some(path) => Err(format!("the CA of {} is missing; restore it, or use another directory", path.display()))?,
        None => Ok(authority(key)?.self_signed(key)?.pem()),
    })
}

/// The stored CA. Fails unless this program has made it.
pub fn read_authority(dir: &Path) -> Outcome<Authority> {
    Ok(issuer(dir).ok_or_else(|| {
        let dir = dir.display();
        format!("ca.pem and ca.key in {dir} are unreadable, or not a pair from this program; use another directory")
    })?)
}

fn issuer(dir: &Path) -> Option<Authority> {
    let [certificate, key] = files(dir, "ca");
    let key = KeyPair::from_pem(&fs::read_to_string(key).ok()?).ok()?;
    memchr::memmem::find(&CertificateDer::from_pem_file(certificate).ok()?, authority_name(&key).as_bytes())?;
    Some(Issuer::new(authority(&key).ok()?, key))
}

/// All names for which the certificate of a master with these hosts is valid.
pub fn names_of_master(hosts: &[String]) -> Vec<&str> {
    let own = hosts.iter().map(String::as_str).filter(|host| !LOOPBACK.contains(host));
    own.chain(LOOPBACK).chain([ANY_MASTER]).collect()
}

/// A certificate (PEM) for `key`. Without `hosts` it is valid only for a client.
pub fn sign(issuer: &Authority, key: &KeyPair, name: &str, hosts: &[&str], days: u32) -> Outcome<String> {
    let mut params = params(name, hosts, days)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![DigitalSignature];
    params.extended_key_usages = if hosts.is_empty() { vec![ClientAuth] } else { vec![ServerAuth, ClientAuth] };
    Ok(params.signed_by(key, issuer)?.pem())
}

/// The name of a CA follows from its key, so that the key is enough to sign more certificates later.
fn authority_name(key: &KeyPair) -> String {
    format!("mutirao CA {:08x}", crc32fast::hash(key.public_key_raw()))
}

fn authority(key: &KeyPair) -> Outcome<CertificateParams> {
    let mut params = params(&authority_name(key), &[], CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyCertSign, CrlSign];
    Ok(params)
}

fn params(name: &str, hosts: &[&str], days: u32) -> Outcome<CertificateParams> {
    let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    // By default the number follows from the key, which a renewal keeps. Firefox refuses a number that it has seen.
    params.serial_number = Some(data_encoding::HEXLOWER.decode(format!("01{}", nonce()).as_bytes())?.into());
    // RFC 5280 allows 64 characters.
    params.distinguished_name.push(DnType::CommonName, format!("{name:.64}"));
    // Valid since yesterday, because the clocks of other machines may be behind.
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
) -> Result<(), String> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    let written = options.write(true).create_new(true).open(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()))
}
