//! `mutirao proxy`: runs the load balancer and reloads its configuration file, until Ctrl-C.

pub(super) mod backend;
mod expiry;
pub(super) mod export;
mod settings;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, slice, thread};

use clap::Args;
use clap::builder::BoolishValueParser;
use crossbeam_channel::{Receiver, RecvTimeoutError, bounded, select};
use mutirao_auth::Secret;
use mutirao_builders::setup::listen_as_server;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::option_types::{BindHost, DurationArg, parse_port, whole_number};
use mutirao_cli_support::options::{OptionError, read_text};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_proxy::{AdminRoutes, ProxyConfig, ProxyLoops, ProxyState, discovery, stored_key};
use mutirao_store::Keyring;
use mutirao_transport::Certificates;
use mutirao_wire::Address;
use settings::{ForwardingArgs, RouteArgs};

use crate::cli::credentials::{self, CredentialArgs, read_seal_key, read_secret};
use crate::cli::node::console::{Console, level_filter};
use crate::cli::node::options::{LogLevelArg, OutputArg};
use crate::cli::node::run::{console_error, start_error};
use crate::cli::{exit, lab, path};

const EXAMPLES: &str = "\
Examples:
  node proxy --backends http://127.0.0.1:5000,http://127.0.0.1:5001
  node proxy --service shop --registry 127.0.0.1:9101 --algorithm least_score
  node proxy --config routes.toml --host 0.0.0.0";

/// How often the configuration file is read.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct ProxyArgs {
    /// TCP port for clients; 0 picks a free port
    #[arg(short, long, default_value = "8000", value_parser = parse_port)]
    port: u16,

    /// IP address to listen on, or localhost
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    host: BindHost,

    /// TOML file with routes by host and path; reloaded when it changes
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    config: Option<PathBuf>,

    /// Node at which the servers of --service register; can be repeated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = crate::cli::node_args::DEFAULT_NODE, value_parser = Address::parse_user_input)]
    registry: Vec<Address>,

    /// Threads that forward requests [default: one for each core, at most 8]
    #[arg(long, value_name = "N", value_parser = whole_number::<u16>(1..=256))]
    threads: Option<u16>,

    /// Time that running requests get to finish when the proxy stops
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    grace: DurationArg,

    /// Directory for the sticky cookie key; unused with --secret-file [default: as for a master]
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    data_dir: Option<PathBuf>,

    /// How much to log
    #[arg(long, value_name = "LEVEL", ignore_case = true, default_value = "info")]
    log_level: LogLevelArg,

    #[command(flatten, next_help_heading = "Backends")]
    route: RouteArgs,

    #[command(flatten, next_help_heading = "Forwarding")]
    forwarding: ForwardingArgs,

    /// Certificate chain (PEM) for HTTPS
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    tls_cert: Option<PathBuf>,

    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    tls_key: Option<PathBuf>,

    /// Certificate authorities (PEM) of https:// backends [default: those of the system]
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    backend_ca: Option<PathBuf>,

    /// Connect to --registry with TLS, and trust the certificate authorities in this file (PEM)
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    tls_ca: Option<PathBuf>,

    /// Certificate chain (PEM) for a registry that requires one [default: that of --tls-cert]
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[arg(requires_all = ["registry_key", "tls_ca"])]
    registry_cert: Option<PathBuf>,

    /// Private key (PEM) of --registry-cert
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[arg(requires = "registry_cert")]
    registry_key: Option<PathBuf>,

    /// Token file for a secured registry [default: the token in NODE_TOKEN]
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    token_file: Option<PathBuf>,

    /// Send the token to --registry, and ask browsers for theirs, even without TLS. For trusted networks only
    #[arg(long, env = "NODE_INSECURE", help_heading = "Security", value_parser = BoolishValueParser::new())]
    insecure: bool,

    /// Cluster secret: protects the routes under /proxy, signs sticky cookies and gives access to the registry
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    secret_file: Option<PathBuf>,

    /// Key that encrypts the stored key of sticky cookies. Reloaded when it changes
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    seal_key_file: Option<PathBuf>,

    /// The stored key of sticky cookies once it is read, and the keyring that follows --seal-key-file.
    #[arg(skip)]
    cookie_key: OnceLock<(Secret, Keyring)>,
}

pub(crate) fn run(args: &ProxyArgs) -> CliResult {
    let tls = credentials::certificates(args.tls_cert.clone(), args.tls_key.clone(), None, false);
    let tls = tls.map_err(CommandError::usage)?;
    let secret = args.secret_file.as_deref().map(read_secret).transpose().map_err(CommandError::usage)?;
    let credentials = args.registry_credentials(secret.clone()).map_err(CommandError::usage)?;
    let text = args.read_file().map_err(CommandError::usage)?;
    let config = args.resolve(&text, secret.as_ref()).map_err(CommandError::usage)?;
    let stop = interrupts(false).map_err(console_error)?;
    let listener = listen_as_server((args.host.0, args.port).into()).map_err(start_error)?;
    let address = listener.local_addr();
    // Start the console at the debug level, and then apply the real level. At other levels, the console suppresses
    // lines that differ only in a number, such as lines about two different backends.
    let console = Console::start(OutputArg::None, LogLevelArg::Debug, false, "").map_err(console_error)?;
    log::set_max_level(level_filter(args.log_level));
    let others = [tls.clone(), config.backend_ca.clone()];
    let shared = ProxyState::new(config).map_err(CommandError::usage)?;
    let run = || -> io::Result<u8> {
        let hangup = Arc::new(AtomicBool::new(false));
        #[cfg(unix)]
        if args.config.is_some() {
            signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::clone(&hangup))?;
        }
        for registry in &args.registry {
            let connection = Connection::new(registry.clone(), REGISTRY_TIMEOUT).with_credentials(credentials.clone());
            let own = format!("{}:{}", if tls.is_some() { "https" } else { "http" }, address.port());
            discovery::follow(Arc::clone(&shared), connection, own)?;
        }
        let cores = thread::available_parallelism().map_or(1, |cores| cores.get().min(8));
        let metrics = expiry::publish(&args.registry, &credentials, others)?;
        let admin = Arc::new(
            AdminRoutes::new(Arc::clone(&shared), secret.clone()).insecure(args.insecure).with_metrics(metrics),
        );
        let relay =
            ProxyLoops::start(listener, Arc::clone(&shared), admin, tls, args.threads.map_or(cores, usize::from))?;
        log::info!("proxy listening on {address}");
        args.watch(text, &stop, &hangup, |text| {
            shared.reload(args.resolve(&text, secret.as_ref())?).map_err(|error| error.to_string())
        });
        finish(relay, args.grace, &stop)
    };
    let ended = run();
    console.finish();
    ended.map_err(|error| format!("cannot serve {address}: {error}").into())
}

/// Waits for in-flight requests to finish, unless a second signal arrives.
fn finish(relay: ProxyLoops, grace: DurationArg, stop: &Receiver<()>) -> io::Result<u8> {
    log::info!("stopping; running requests have {grace} to finish");
    let (end, ended) = bounded::<()>(0);
    thread::Builder::new().name("stop".to_owned()).spawn(move || {
        relay.stop(grace.0);
        drop(end);
    })?;
    Ok(select! { recv(ended) -> _ => exit::OK, recv(stop) -> _ => exit::INTERRUPTED })
}

impl ProxyArgs {
    /// The credentials for the registry nodes. If the options give none and all registries are masters of this
    /// machine's lab, the lab's credentials are used.
    fn registry_credentials(&self, secret: Option<Secret>) -> Result<Credentials, OptionError> {
        let mut login = CredentialArgs::login_with(self.token_file.clone(), secret)?;
        let mut certificates = self.registry_certificates().map_err(OptionError)?;
        let stored = |registry| lab::stored::credentials_for(slice::from_ref(registry), false);
        if login.is_none()
            && certificates.is_none()
            && let Some((authority, token)) = self.registry.iter().map(stored).reduce(Option::and).flatten()
        {
            login = CredentialArgs::login_with(Some(token), None)?;
            certificates = credentials::certificates(None, None, Some(authority), false)?;
        }
        Ok(Credentials { login, certificates, is_insecure: self.insecure })
    }

    /// The CA and client certificate for connections to a registry. `None` means no TLS.
    fn registry_certificates(&self) -> Result<Option<Certificates>, String> {
        let Some(authority) = self.tls_ca.clone() else { return Ok(None) };
        let certificate = self.registry_cert.clone().or(self.tls_cert.clone());
        let key = self.registry_key.clone().or(self.tls_key.clone());
        // Reword errors to name `--registry-cert` and `--registry-key`. The files of `--tls-cert` and `--tls-key` were
        // loaded earlier, so they cannot be at fault.
        credentials::certificates(certificate, key, Some(authority), false)
            .map_err(|error| error.0.replace("--tls-cert", "--registry-cert").replace("--tls-key", "--registry-key"))
    }

    /// The text of the configuration file; empty if there is none.
    fn read_file(&self) -> Result<String, String> {
        self.config.as_ref().map_or(Ok(String::new()), |path| read_text("--config", path).map_err(|error| error.0))
    }

    fn resolve(&self, text: &str, secret: Option<&Secret>) -> Result<ProxyConfig, String> {
        let stored = || {
            if let Some((key, _)) = self.cookie_key.get() {
                return Ok(key.clone());
            }
            let seal_key = self.seal_key_file.as_deref().map(read_seal_key).transpose().map_err(|error| error.0)?;
            let directory = self.data_dir.clone().map_or_else(mutirao_store::default_base, Ok);
            let (key, keyring) = stored_key(&directory.map_err(|error| error.to_string())?, seal_key.as_ref())
                .map_err(|error| error.to_string())?;
            if let Some(keyring) = keyring {
                self.cookie_key.get_or_init(|| (key.clone(), keyring));
            }
            Ok(key)
        };
        let key = || secret.cloned().map_or_else(stored, Ok);
        let backend_ca = self.backend_ca.clone().map(|path| Certificates::for_servers(Some(path))).transpose();
        let backend_ca = backend_ca.map_err(|error| error.to_string().replace("--tls-ca", "--backend-ca"))?;
        match (settings::resolve(text, &self.route, &self.forwarding, &key), &self.config) {
            (Err(error), Some(path)) => Err(format!("--config {}: {error}", path.display())),
            (config, _) => Ok(ProxyConfig { backend_ca, serves_tls: self.tls_cert.is_some(), ..config? }),
        }
    }

    /// Polls the configuration file until `stop` fires, and calls `reload` whenever it changes or on SIGHUP.
    fn watch(
        &self,
        first: String,
        stop: &Receiver<()>,
        hangup: &AtomicBool,
        reload: impl Fn(String) -> Result<(), String>,
    ) {
        // Only watch regular files, because a pipe can only be read once.
        let Some(path) = self.config.as_ref().filter(|path| path.is_file()) else {
            return stop.recv().unwrap_or_default();
        };
        let mut tried = Ok(first.clone());
        let mut previous = Ok(first);
        while stop.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let is_requested = hangup.swap(false, Ordering::Relaxed);
            let text = self.read_file();
            // Wait for two identical reads, because a file that is still changing may be half written.
            if is_requested || (text != tried && text == previous) {
                match text.clone().and_then(&reload) {
                    Ok(()) => log::info!("reloaded {}", path.display()),
                    Err(error) => log::error!("the previous configuration stays in use: {error}"),
                }
                tried.clone_from(&text);
            }
            previous = text;
        }
    }
}
