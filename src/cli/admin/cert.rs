//! `node admin cert`: creates a certificate authority (CA) and the certificates of a cluster. It only adds files.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use mutirao_cli_support::ProgramName;
use mutirao_transport::tls::{ANY_MASTER, server_name};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::cli::node::run::shell_word;
use crate::cli::output::command_output::CommandOutput;
use crate::cli::path;

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u32 = 7300;
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

pub(crate) type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// A CA that can sign.
pub(super) type Authority = Issuer<'static, KeyPair>;

/// Options of `node admin cert`.
#[derive(Args, Debug)]
pub(crate) struct CertArgs {
    /// One argument for each master: the names and IP addresses under which browsers and other programs reach it. The
    /// first one names its files
    #[arg(value_name = "HOST[,HOST]", default_value = "localhost", value_parser = parse_hosts)]
    masters: Vec<Hosts>,

    /// Directory of the files. If it has a CA already, that one signs the new certificates
    #[arg(long, value_name = "DIR", default_value = "certs", value_parser = path::parser())]
    dir: PathBuf,

    /// How many days new certificates are valid, 1 to 3650
    #[arg(long, value_name = "COUNT", default_value = "730", value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// The hosts of one master; at least one.
#[derive(Clone, Debug)]
struct Hosts(Vec<String>);

impl Hosts {
    fn file(&self) -> String {
        self.0[0].replace(':', "_")
    }
}

fn parse_hosts(text: &str) -> Result<Hosts, &'static str> {
    let read = |host: &str| Some(server_name(&host.parse().ok()?).ok()?.to_str().into_owned());
    let hosts = text.split(',').map(read).collect::<Option<_>>().map(Hosts);
    let hosts = hosts.ok_or("expected host names or IP addresses without ports, such as lab-1,10.0.0.5")?;
    let is_taken = ["ca", "worker", "client"].contains(&hosts.file().as_str());
    if is_taken { Err("ca, worker and client name other files; expected another name first") } else { Ok(hosts) }
}

/// Creates what is missing, and prints how to use it.
pub(crate) fn run(args: &CertArgs) -> u8 {
    let mut out = String::new();
    let fault = args.create(&mut out).err().map(|error| error.to_string());
    CommandOutput { out, ..CommandOutput::default() }.with_faults(fault).print()
}

impl CertArgs {
    fn create(&self, out: &mut String) -> Outcome<()> {
        fs::create_dir_all(&self.dir).map_err(|error| format!("cannot create {}: {error}", self.dir.display()))?;
        let mut wanted = Vec::new();
        for master in &self.masters {
            wanted.push((master.file(), names_of_master(&master.0)));
        }
        // A worker only calls, so one certificate serves on every machine. Its own port is for local queries.
        wanted.extend([("worker".to_owned(), LOOPBACK.to_vec()), ("client".to_owned(), Vec::new())]);
        let signed = wanted.iter().map(|(name, _)| self.files(name)).map(|[pem, _]| pem).find(|pem| pem.exists());
        let issuer = self.open_authority(signed.as_deref(), out)?;
        for (name, hosts) in &wanted {
            self.add(name, out, |key| sign(&issuer, key, name, hosts, self.days))?;
        }
        *out += &self.usage();
        Ok(())
    }

    /// Reads the CA. A missing one is created, unless `signed` names something that depends on it.
    fn open_authority(&self, signed: Option<&Path>, out: &mut String) -> Outcome<Authority> {
        self.add("ca", out, |key| match signed {
            Some(path) => {
                Err(format!("the CA of {} is missing; restore it, or use another directory", path.display()))?
            }
            None => Ok(authority(key)?.self_signed(key)?.pem()),
        })?;
        Ok(self.issuer().ok_or_else(|| {
            let dir = self.dir.display();
            format!("ca.pem and ca.key in {dir} are unreadable, or not a pair from this program; use another directory")
        })?)
    }

    /// The paths of a certificate and its key.
    fn files(&self, name: &str) -> [PathBuf; 2] {
        ["pem", "key"].map(|ending| self.dir.join(format!("{name}.{ending}")))
    }

    /// Writes a new key and the certificate that `sign` makes for it, unless both exist.
    fn add(&self, name: &str, out: &mut String, sign: impl FnOnce(&KeyPair) -> Outcome<String>) -> Outcome<()> {
        let [certificate, key] = self.files(name);
        let both = format!("{} and {}", certificate.display(), key.display());
        match (certificate.exists(), key.exists()) {
            (true, true) => *out += &format!("kept    {both}\n"),
            (false, false) => {
                let pair = KeyPair::generate()?;
                let pem = sign(&pair)?;
                write_new(&key, &pair.serialize_pem(), 0o600)?;
                write_new(&certificate, &pem, 0o644)?;
                *out += &format!("created {both}\n");
            }
            _ => Err(format!("only one of {both} exists; expected both, or neither to create new ones"))?,
        }
        Ok(())
    }

    /// The stored CA, if this command has made it.
    fn issuer(&self) -> Option<Authority> {
        let [certificate, key] = self.files("ca");
        let key = KeyPair::from_pem(&fs::read_to_string(key).ok()?).ok()?;
        memchr::memmem::find(&CertificateDer::from_pem_file(certificate).ok()?, authority_name(&key).as_bytes())?;
        Some(Issuer::new(authority(&key).ok()?, key))
    }

    fn usage(&self) -> String {
        let words = |name: &str| self.files(name).map(|path| shell_word(&path.to_string_lossy()));
        let program = ProgramName::typed();
        let [ca, ca_key] = words("ca");
        let line = |start: &str, name: &str| {
            let [certificate, key] = words(name);
            format!("  {program}{start} --tls-ca {ca} --tls-cert {certificate} --tls-key {key}\n")
        };
        let first = &self.masters[0].0[0];
        let first = if first.contains(':') { format!("'[{first}]:9101'") } else { format!("{first}:9101") };
        let mut text = format!(
            "\nA certificate has no role. For roles, and to run commands on other machines, create a secret once:\n  \
             {program} admin secret cluster.secret\n  \
             {program} admin token --secret-file cluster.secret --role worker --ttl {}d > worker.token\n\
             Each machine needs only the files in its command. Keep {ca_key} private.\n",
            self.days
        );
        for (at, master) in self.masters.iter().enumerate() {
            let host = match master.0[0].as_str() {
                "localhost" | "127.0.0.1" => "",
                host if host.contains(':') => " --host ::",
                _ => " --host 0.0.0.0",
            };
            let peer = if at == 0 { String::new() } else { format!(" --peer {first}") };
            text += &line(&format!("{host}{peer} --secret-file cluster.secret"), &master.file());
        }
        text += &line(&format!(" worker --master {first} --token-file worker.token"), "worker");
        text + &line(&format!(" status {first} --secret-file cluster.secret"), "client")
    }
}

/// The CA in `ca.pem` and `ca.key` of `dir`. A missing one is created, unless `signed` names something that depends on
/// it.
pub(super) fn authority_in(dir: &Path, signed: Option<&Path>) -> Outcome<Authority> {
    CertArgs { masters: Vec::new(), dir: dir.to_owned(), days: CA_DAYS }.open_authority(signed, &mut String::new())
}

/// All names for which the certificate of a master with these hosts is valid.
pub(super) fn names_of_master(hosts: &[String]) -> Vec<&str> {
    let own = hosts.iter().map(String::as_str).filter(|host| !LOOPBACK.contains(host));
    own.chain(LOOPBACK).chain([ANY_MASTER]).collect()
}

/// A certificate (PEM) for `key`. Without `hosts` it is valid only for a client.
pub(super) fn sign(issuer: &Authority, key: &KeyPair, name: &str, hosts: &[&str], days: u32) -> Outcome<String> {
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
pub(super) fn write_new(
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
