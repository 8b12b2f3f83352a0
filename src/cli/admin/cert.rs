//! `mutirao admin cert`: creates a certificate authority (CA) and a cluster's certificates. Existing files are never
//! overwritten.

use std::fs;
use std::path::PathBuf;

use clap::Args;
use mutirao_cli_support::ProgramName;
use mutirao_cli_support::option_types::whole_number;
use mutirao_lab::LabResult;
use mutirao_lab::certificates::{self, LOOPBACK, master_alt_names, sign};
use mutirao_transport::tls::server_name;
use mutirao_wire::shell::shell_word;

use crate::cli::output::command_output::CommandOutput;
use crate::cli::path;

/// Options of `mutirao admin cert`.
#[derive(Args, Debug)]
pub(crate) struct CertArgs {
    /// One argument for each master: the names and IP addresses under which browsers and other programs reach it. The
    /// first one names its files
    #[arg(value_name = "HOST[,HOST]", default_value = "localhost", value_parser = parse_hosts)]
    masters: Vec<Hosts>,

    /// Output directory. If it already contains a CA, that CA signs the new certificates
    #[arg(long, value_name = "DIR", default_value = "certs", value_parser = path::parser())]
    output_dir: PathBuf,

    /// How many days new certificates are valid, 1 to 3650
    #[arg(long, value_name = "COUNT", default_value = "730", value_parser = whole_number::<u32>(1..=3650))]
    days: u32,
}

/// A non-empty list of one master's host names and addresses.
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
    if is_taken { Err("the names ca, worker and client are reserved; put another host name first") } else { Ok(hosts) }
}

/// Creates any missing certificates, and prints usage instructions.
pub(crate) fn run(args: &CertArgs) -> u8 {
    let mut out = String::new();
    let failure = args.create(&mut out).err().map(|error| error.to_string());
    CommandOutput { out, ..CommandOutput::default() }.with_errors(failure).print()
}

impl CertArgs {
    fn create(&self, out: &mut String) -> LabResult<()> {
        fs::create_dir_all(&self.output_dir)
            .map_err(|error| format!("cannot create {}: {error}", self.output_dir.display()))?;
        let mut wanted = Vec::new();
        for master in &self.masters {
            wanted.push((master.file(), master_alt_names(&master.0)));
        }
        // A worker only makes outgoing connections, so one certificate works on every machine. Its own port is for
        // local queries.
        wanted.extend([("worker".to_owned(), LOOPBACK.to_vec()), ("client".to_owned(), Vec::new())]);
        let mut paths = wanted.iter().map(|(name, _)| certificates::files(&self.output_dir, name)).map(|[pem, _]| pem);
        let signed = paths.find(|pem| pem.exists());
        let mut report = |name: &str, is_new: bool| {
            let [certificate, key] = certificates::files(&self.output_dir, name);
            let verb = if is_new { "created" } else { "kept" };
            *out += &format!("{verb:7} {} and {}\n", certificate.display(), key.display());
        };
        report("ca", certificates::ensure_ca(&self.output_dir, signed.as_deref())?);
        let issuer = certificates::load_ca(&self.output_dir)?;
        for (name, hosts) in &wanted {
            report(
                name,
                certificates::ensure_certificate(&self.output_dir, name, |key| {
                    sign(&issuer, key, name, hosts, self.days)
                })?,
            );
        }
        *out += &self.usage();
        Ok(())
    }

    fn usage(&self) -> String {
        let words =
            |name: &str| certificates::files(&self.output_dir, name).map(|path| shell_word(&path.to_string_lossy()));
        let program = ProgramName::invocation();
        let [ca, ca_key] = words("ca");
        let line = |start: &str, name: &str| {
            let [certificate, key] = words(name);
            format!("  {program}{start} --tls-ca {ca} --tls-cert {certificate} --tls-key {key}\n")
        };
        let first = &self.masters[0].0[0];
        let first = if first.contains(':') { format!("'[{first}]:9101'") } else { format!("{first}:9101") };
        let mut text = format!(
            "\n\
             Certificates do not distinguish admins, clients and workers. For such roles, and to run commands on \
             other machines, create a secret once:\n  {program} admin secret cluster.secret\n  {program} admin \
             token --secret-file cluster.secret --role worker --ttl {}d > worker.token\n\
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
