//! `mutirao admin setup`: generates a directory of credentials and configuration for each machine of a secured cluster.
//! `install.sh` installs it on that machine.
//!
//! ```text
//!   DIR/secret, ca.pem, ca.key, admin.env     stay with the administrator
//!   DIR/mutirao-HOST/address, install.sh      the machine; later runs find it by its address
//!                    master/, worker/, proxy/ the credentials of each role, with its unit and configuration beside them
//! ```
//!
//! Existing files are never overwritten. With `--renew`, files that can be regenerated are first moved to
//! `DIR/replaced-N`; this never includes the secret, the CA or the configurations. Extra CAs in a machine's `ca.pem`
//! are kept, and the report lists every other file whose edits are lost.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

use clap::Args;
use mutirao_auth::{TokenRequest, TokenRole};
use mutirao_cli_support::option_types::{AdvertiseArg, whole_number};
use mutirao_cli_support::{CliResult, ProgramName};
use mutirao_lab::certificates::{new_key, write_new};
use mutirao_lab::keys::ClusterKeys;
use mutirao_supervisor::credential_options::{master_options, worker_options};
use mutirao_transport::Certificates;
use mutirao_transport::tls::server_name;
use mutirao_wire::shell::shell_word;
use mutirao_wire::{Address, Host, Iso8601};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::cli::credentials::read_token;
use crate::cli::path;

const INSTALL: &str = include_str!("../../../packaging/install.sh");
const MASTER_UNIT: &str = include_str!("../../../packaging/mutirao.service");
const WORKER_UNIT: &str = include_str!("../../../packaging/mutirao-worker.service");
const PROXY_UNIT: &str = include_str!("../../../packaging/mutirao-proxy.service");

const EXAMPLES: &str = "\
Examples:
  node admin setup cluster lab-1 lab-2 lab-3 --proxy lab-1
  node admin setup cluster --worker 10.0.0.7   adds a machine later
  node admin setup cluster --renew             before the tokens expire

This only writes DIR and prints three installation commands for each machine.
The machines need Linux with systemd. Keep DIR private and back it up, because
it contains the secret and the CA's key.";

/// Options of `mutirao admin setup`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct SetupArgs {
    /// Directory of the cluster. If it exists, the machines, the secret and the CA in it are kept
    #[arg(value_name = "DIR", value_parser = path::parser())]
    dir: PathBuf,

    /// Name or IP address of each machine with a master and a worker; the port is 9101 by default
    #[arg(value_name = "HOST[:PORT]", value_parser = parse_machine)]
    masters: Vec<AdvertiseArg>,

    /// A machine with a worker but no master, which does not get the secret; can be repeated
    #[arg(long, value_name = "HOST", value_parser = parse_machine)]
    worker: Vec<AdvertiseArg>,

    /// A machine with a proxy on port 8000 for the service `web`; can be repeated
    #[arg(long, value_name = "HOST", value_parser = parse_machine)]
    proxy: Vec<AdvertiseArg>,

    /// Make new tokens and certificates for all machines. The previous files move to DIR/replaced-N
    #[arg(long)]
    renew: bool,

    /// How many days new tokens and certificates are valid, 1 to 3650
    #[arg(long, value_name = "COUNT", default_value = "730", value_parser = whole_number::<u32>(1..=3650))]
    days: u32,
}

/// Parses a machine's address. Only hosts that are valid in a certificate are accepted, which also makes them safe to
/// use in paths and TOML.
fn parse_machine(text: &str) -> Result<AdvertiseArg, String> {
    let AdvertiseArg { host, port } = text.parse()?;
    let canonical = server_name(&host)?.to_str().trim_end_matches('.').parse::<Host>();
    Ok(AdvertiseArg { host: canonical.map_err(|error| error.to_string())?, port })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SetupRole {
    Master,
    Worker,
    Proxy,
}

/// Each role and the name of its credentials directory.
const ROLES: [(SetupRole, &str); 3] =
    [(SetupRole::Master, "master"), (SetupRole::Worker, "worker"), (SetupRole::Proxy, "proxy")];

struct SetupMachine {
    address: Address,
    roles: BTreeSet<SetupRole>,
    /// Whether the machine is named on the command line.
    is_named: bool,
}

/// The cluster's machines, keyed by the name of their directory.
type Machines = BTreeMap<String, SetupMachine>;

impl SetupArgs {
    /// Generates any missing files, and returns installation instructions.
    pub(crate) fn create(&self) -> CliResult<String> {
        let dir = std::path::absolute(&self.dir)?;
        let mut machines = stored_machines(&dir)?;
        let earlier = machines.keys().next().map(|name| dir.join(name));
        self.add_named(&mut machines)?;
        let masters = machines.values().filter(|machine| machine.roles.contains(&SetupRole::Master));
        let masters: Vec<Address> = masters.map(|machine| machine.address.clone()).collect();
        if masters.is_empty() {
            Err(format!(
                "{} has no master; name at least one HOST after the directory. Nothing was written",
                dir.display()
            ))?;
        }
        create_private_dir(&dir)?;
        let keys = ClusterKeys::open(&dir, earlier.as_deref())?;
        let unused = (1..).map(|number| dir.join(format!("replaced-{number}"))).find(|path| !path.exists());
        let replaced = unused.filter(|_| self.renew);
        let has_ipv6 = machines.values().any(|machine| machine.address.socket().is_some_and(|it| it.is_ipv6()));
        let notes = RefCell::default();
        let cluster = ClusterWriter { dir, replaced, keys, masters, has_ipv6, days: self.days, notes };
        let mut report = String::new();
        let mut expires = Duration::MAX;
        for (index, (name, machine)) in machines.iter().enumerate() {
            expires = expires.min(cluster.write_machine(name, machine, index)?);
            if machine.is_named || self.renew {
                report += &cluster.commands(name, machine)?;
            }
        }
        Ok(report + &cluster.write_for_admin(expires)?)
    }

    fn add_named(&self, machines: &mut Machines) -> CliResult<()> {
        let masters = self.masters.iter().flat_map(|named| [(named, SetupRole::Master), (named, SetupRole::Worker)]);
        let workers = self.worker.iter().map(|named| (named, SetupRole::Worker));
        let proxies = self.proxy.iter().map(|named| (named, SetupRole::Proxy));
        for (AdvertiseArg { host, port }, role) in masters.chain(workers).chain(proxies) {
            let address = Address { host: host.clone(), port: port.unwrap_or(9101) };
            // Avoid colons, which `scp` would interpret as the end of a host name.
            let name = format!("mutirao-{host}").replace(':', "_");
            let new = SetupMachine { address: address.clone(), roles: BTreeSet::new(), is_named: true };
            let machine = machines.entry(name).or_insert(new);
            if port.is_some() && role == SetupRole::Proxy {
                Err(format!("--proxy {address}: expected no port; set the proxy's port in mutirao-proxy.env"))?;
            }
            if port.is_some() && machine.address != address {
                Err(format!(
                    "{address} is already set up as {}, with another port. Nothing was written",
                    machine.address
                ))?;
            }
            machine.roles.insert(role);
            machine.is_named = true;
        }
        Ok(())
    }
}

/// Loads the machines that previous runs set up in `dir`.
fn stored_machines(dir: &Path) -> CliResult<Machines> {
    let mut machines = Machines::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(machines),
        entries => entries.map_err(|error| format!("cannot read {}: {error}", dir.display()))?,
    };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let file = dir.join(&name).join("address");
        if name.starts_with("mutirao-") && file.exists() {
            let address = read(&file)?.trim().parse().map_err(|error| format!("{}: {error}", file.display()))?;
            let roles = ROLES.iter().filter(|(_, folder)| file.with_file_name(folder).exists());
            machines
                .insert(name, SetupMachine { address, roles: roles.map(|(role, _)| *role).collect(), is_named: false });
        }
    }
    Ok(machines)
}

/// The cluster-wide data from which each machine's files are generated.
struct ClusterWriter {
    dir: PathBuf,
    /// The directory to which `--renew` moves the old files.
    replaced: Option<PathBuf>,
    keys: ClusterKeys,
    /// The addresses of all masters. There is at least one.
    masters: Vec<Address>,
    has_ipv6: bool,
    days: u32,
    /// Lines for the report about what `--renew` has kept or replaced.
    notes: RefCell<String>,
}

impl ClusterWriter {
    /// Writes a machine's directory. Returns the earliest expiry of its tokens and certificates, as a Unix time.
    fn write_machine(&self, name: &str, machine: &SetupMachine, index: usize) -> CliResult<Duration> {
        let file = |file: &str| Path::new(name).join(file);
        let host = machine.address.host.to_string();
        // A worker prefers the master of its own machine. The other workers are spread over the masters.
        let mut masters = self.masters.clone();
        let own = masters.iter().position(|master| *master == machine.address);
        masters.rotate_left(own.unwrap_or(index % self.masters.len()));
        self.put(&file("address"), &format!("{}\n", machine.address))?;
        self.put(&file("install.sh"), INSTALL)?;
        let mut expires = Duration::MAX;
        for (role, folder) in ROLES.iter().filter(|(role, _)| machine.roles.contains(role)) {
            let folder = file(folder);
            self.put_ca_bundle(&folder.join("ca.pem"))?;
            match role {
                SetupRole::Master => {
                    self.put(&folder.join("secret"), &read(&self.dir.join("secret"))?)?;
                    expires = expires.min(self.put_certificate(&folder, &host)?);
                    self.put(&file("mutirao.service"), MASTER_UNIT)?;
                    self.write_if_missing(&file("mutirao.toml"), &self.master_config(&machine.address, &masters[1..]))?;
                }
                SetupRole::Worker => {
                    expires = expires.min(self.put_token(&folder, TokenRole::Worker, &host)?);
                    self.put(&file("mutirao-worker.service"), WORKER_UNIT)?;
                    self.write_if_missing(&file("mutirao-worker.toml"), &worker_config(&host, &masters))?;
                }
                SetupRole::Proxy => {
                    expires = expires.min(self.put_token(&folder, TokenRole::Client, &host)?);
                    self.put(&file("mutirao-proxy.service"), PROXY_UNIT)?;
                    self.write_if_missing(&file("mutirao-proxy.env"), &self.proxy_config(&machine.address, &masters))?;
                }
            }
        }
        Ok(expires)
    }

    /// Writes the cluster's CA certificates to `file`, keeping any extra ones that it already has, such as a
    /// neighbour's.
    fn put_ca_bundle(&self, file: &Path) -> CliResult<()> {
        let common = self.dir.join("ca.pem");
        let path = self.dir.join(file);
        let mut text = read(&common)?;
        if self.replaced.is_some() && path.exists() {
            let known = certificates(&text);
            let present = certificates(&String::from_utf8_lossy(&fs::read(&path)?));
            let added: Vec<_> = present.iter().filter(|(der, _)| known.iter().all(|(it, _)| it != der)).collect();
            for (_, pem) in &added {
                text = format!("{}\n{pem}\n", text.trim_end());
            }
            if !added.is_empty() {
                *self.notes.borrow_mut() += &format!(
                    "{} still trusts certificate authorities that are not in {}.\n",
                    quoted_path(&path),
                    quoted_path(&common)
                );
            }
        }
        self.renew(file, &text).map(drop)
    }

    /// Writes a master's certificate and key if needed. Returns the earlier of the certificate's and the CA's expiry
    /// times.
    fn put_certificate(&self, folder: &Path, host: &str) -> CliResult<Duration> {
        let files = ["cert.pem", "cert.key"].map(|file| folder.join(file));
        let present = files.iter().filter(|file| self.dir.join(file).exists()).count();
        if present == 1 && self.replaced.is_none() {
            Err(format!("{} is missing cert.pem or cert.key; --renew creates both", self.dir.join(folder).display()))?;
        }
        let key = new_key()?;
        self.renew(&files[0], &self.keys.certificate(&key, &[host.to_owned()], self.days)?)?;
        self.renew(&files[1], &key.serialize_pem())?;
        let stored = Certificates::files().identity(self.dir.join(&files[0]), self.dir.join(&files[1]));
        let lifetimes = stored.authority(self.dir.join("ca.pem")).load()?.lifetimes();
        Ok(Duration::from_secs(lifetimes.iter().map(|lifetime| lifetime.expires).min().unwrap_or_default()))
    }

    /// Writes a token if needed. Returns the expiry time of the token in `folder`, which may be from a previous run.
    fn put_token(&self, folder: &Path, role: TokenRole, host: &str) -> CliResult<Duration> {
        let ttl = Duration::from_secs(86_400) * self.days;
        let request = TokenRequest { subject: Some(format!("{host:.64}")), ttl, ..TokenRequest::new(role) };
        let file = folder.join("token");
        self.renew(&file, &format!("{}\n", self.keys.secret.issue(&request)?.expose()))?;
        let (_, claims) = read_token("the token", &self.dir.join(file))?;
        Ok(Duration::from_secs(claims.expires))
    }

    /// The address to listen on. The machine's own address is not used, because it may belong to a router in front of
    /// it.
    fn listen_host(&self, own: &Address) -> String {
        match (own.is_loopback(), self.has_ipv6) {
            (true, _) => own.host.to_string(),
            (false, true) => "::".to_owned(),
            (false, false) => "0.0.0.0".to_owned(),
        }
    }

    fn master_config(&self, own: &Address, peers: &[Address]) -> String {
        // Gossip cannot send packets to a host name, so `advertise` is left unset for a master known by name. It then
        // advertises the IP address that its connections use.
        let advertise = own.socket().map(|_| format!("advertise = \"{own}\"\n")).unwrap_or_default();
        format!(
            r#"# Options of the master; `mutirao help options` lists all.
name = "{name:.64}"
host = "{listener}"
port = {port}
{advertise}peer = {peers}
expect = {expect}
data-dir = "/var/lib/mutirao"
{protection}"#,
            protection = toml_lines(master_options(|file| format!("/etc/mutirao/master/{file}"))),
            name = own.host.to_string(),
            listener = self.listen_host(own),
            port = own.port,
            peers = toml_list(peers),
            expect = self.masters.len().min(5),
        )
    }

    fn proxy_config(&self, own: &Address, masters: &[Address]) -> String {
        let registries: String = masters.iter().map(|master| format!(" --registry {master}")).collect();
        format!(
            "# Options of the proxy; `mutirao help proxy` lists all.\n\
             OPTIONS=\"--service web --host {} --port 8000{registries} \
             --tls-ca /etc/mutirao/proxy/ca.pem --token-file /etc/mutirao/proxy/token\"\n",
            self.listen_host(own)
        )
    }

    /// Writes `admin.env`, the environment for the administrator's commands. Returns the final part of the report.
    fn write_for_admin(&self, expires: Duration) -> CliResult<String> {
        let masters: Vec<String> = self.masters.iter().map(Address::to_string).collect();
        let variables = format!(
            "export NODE_TO={}\nexport NODE_SECRET_FILE={}\nexport NODE_TLS_CA={}\n",
            shell_word(&masters.join(",")),
            quoted_path(&self.dir.join("secret")),
            quoted_path(&self.dir.join("ca.pem"))
        );
        self.put(Path::new("admin.env"), &variables)?;
        let mut notes = self.notes.take();
        if let Some(replaced) = self.replaced.as_ref().filter(|replaced| replaced.exists()) {
            notes += &format!(
                "All tokens and certificates were replaced, including any that you supplied yourself.\n\
                 The previous files are in {}.\n\n",
                quoted_path(replaced)
            );
        }
        let program = ProgramName::invocation();
        Ok(format!(
            "{notes}To use the cluster from this machine, run:\n  . {}\n  {program} member ls\n\n\
             The first token or certificate expires at {}. Before then, renew them all with:\n  {program} admin \
             setup {dir} --renew\n\n\
             Keep {dir} private, and back it up: it contains the cluster's secret and the private key of its \
             certificate authority.",
            quoted_path(&self.dir.join("admin.env")),
            Iso8601(expires),
            dir = quoted_path(&self.dir),
        ))
    }

    /// The commands that install the directory `name` on its machine.
    fn commands(&self, name: &str, machine: &SetupMachine) -> CliResult<String> {
        let roles = ROLES.iter().filter(|(role, _)| machine.roles.contains(role));
        let roles: Vec<&str> = roles.map(|(_, name)| *name).collect();
        let host = machine.address.host.to_string();
        let remote = if host.contains(':') { format!("[{host}]:") } else { format!("{host}:") };
        let program = if cfg!(target_os = "linux") { env::current_exe()? } else { "MUTIRAO_FOR_LINUX".into() };
        let folder = shell_word(name);
        Ok(format!(
            "To install {host} ({}):\n  scp -rp {} {}\n  scp {} {}\n  ssh -t {host} {}\n\n",
            roles.join(", "),
            quoted_path(&self.dir.join(name)),
            shell_word(&remote),
            quoted_path(&program),
            shell_word(&format!("{remote}{name}/mutirao")),
            shell_word(&format!("sudo sh {folder}/install.sh && rm -r {folder}")),
        ))
    }

    /// Like [`ClusterWriter::renew`], for a file that rarely changes. A replacement is noted in the report, in case
    /// someone had edited the file.
    fn put(&self, file: &Path, text: &str) -> CliResult<()> {
        if self.renew(file, text)? {
            let path = quoted_path(&self.dir.join(file));
            *self.notes.borrow_mut() += &format!("{path} was replaced. If you had edited it, edit it again.\n");
        }
        Ok(())
    }

    /// Like [`ClusterWriter::write_if_missing`], but with `--renew`, an existing file with different content is first
    /// moved aside. Returns whether that happened.
    fn renew(&self, file: &Path, text: &str) -> CliResult<bool> {
        let path = self.dir.join(file);
        let differs = || fs::read(&path).is_ok_and(|present| present != text.as_bytes());
        let replaced = self.replaced.as_ref().filter(|_| differs());
        if let Some(replaced) = replaced {
            let kept = replaced.join(file);
            create_private_dir(kept.parent().unwrap_or(replaced))?;
            fs::rename(&path, kept).map_err(|error| format!("cannot move {}: {error}", path.display()))?;
        }
        self.write_if_missing(file, text)?;
        Ok(replaced.is_some())
    }

    /// Writes a private file under the directory of the cluster, unless it exists.
    fn write_if_missing(&self, file: &Path, text: &str) -> CliResult<()> {
        let path = self.dir.join(file);
        if !path.exists() {
            create_private_dir(path.parent().unwrap_or(&self.dir))?;
            write_new(&path, text, 0o600)?;
        }
        Ok(())
    }
}

/// Extracts the certificates from PEM text, each in both DER and PEM form. Other content is ignored.
fn certificates(text: &str) -> Vec<(CertificateDer<'static>, String)> {
    let decode = |piece: &str| {
        let pem = &piece[piece.rfind("-----BEGIN CERTIFICATE-----")?..];
        Some((CertificateDer::from_pem_slice(pem.as_bytes()).ok()?, pem.to_owned()))
    };
    text.split_inclusive("-----END CERTIFICATE-----").filter_map(decode).collect()
}

fn worker_config(host: &str, masters: &[Address]) -> String {
    // Truncate the host, because node names are limited to 64 bytes.
    format!(
        r#"# Options of the worker; `mutirao help worker` lists all.
name = "{host:.57}-worker"
master = {}
allow-exec = true
{}"#,
        toml_list(masters),
        toml_lines(worker_options(|file| format!("/etc/mutirao/worker/{file}")))
    )
}

fn toml_lines(options: Vec<(&str, String)>) -> String {
    options.into_iter().map(|(key, value)| format!("{key} = \"{value}\"\n")).collect()
}

fn toml_list(addresses: &[Address]) -> toml::Value {
    addresses.iter().map(Address::to_string).collect::<Vec<_>>().into()
}

fn quoted_path(path: &Path) -> String {
    shell_word(&path.to_string_lossy())
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn create_private_dir(path: &Path) -> Result<(), String> {
    mutirao_os::create_scratch_dir(path).map_err(|error| format!("cannot create {}: {error}", path.display()))
}
