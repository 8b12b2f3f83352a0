//! `mutirao class supervisor` and `mutirao class collector`, which receive the reports of students' masters and show
//! them on a dashboard until Ctrl-C. The two commands differ in their port.

use std::path::PathBuf;

use clap::Args;
use mutirao_builders::setup::listen_as_server;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::option_types::{BindHost, parse_port};
use mutirao_cli_support::options::check;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_http::AllowedSites;
use mutirao_runtime as runtime;

use crate::cli::node::console::Console;
use crate::cli::node::options::{LogLevelArg, OutputArg};
use crate::cli::node::run::{console_error, start_error};
use crate::cli::{credentials, exit, path};

const EXAMPLES: &str = "\
Examples:
  node class supervisor --port 8000
  node class supervisor --host 0.0.0.0 --insecure
  node class supervisor --tls-cert certs/localhost.pem --tls-key certs/localhost.key";

#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct SupervisorArgs {
    /// TCP port for the reports and the page; 0 picks a free port
    #[arg(long, default_value = "8000", value_parser = parse_port)]
    port: u16,

    /// IP address to listen on, or localhost
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    host: BindHost,

    /// Allow an address that other machines can reach. Anybody there can report and watch
    #[arg(long)]
    insecure: bool,

    /// Append the reports to reports.jsonl and reports.csv in this directory
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    output_dir: Option<PathBuf>,

    /// Additional host name at which browsers may open the page; can be repeated
    #[arg(long, value_name = "NAME")]
    http_host: Vec<String>,

    /// Certificate (PEM), to accept TLS as well as plain TCP
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    tls_cert: Option<PathBuf>,

    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    tls_key: Option<PathBuf>,
}

pub(crate) fn run(args: SupervisorArgs) -> CliResult {
    let host = args.host.0;
    let risk = "anybody who reaches this address can send and read reports";
    let open = !host.to_canonical().is_loopback();
    check(!open || args.insecure, || format!("--host {host}: {risk}; add --insecure if you trust this network"))
        .map_err(CommandError::usage)?;
    let certificates =
        credentials::certificates(args.tls_cert, args.tls_key, None, false).map_err(CommandError::usage)?;
    let stop = interrupts(false).map_err(console_error)?;
    let listener = listen_as_server((host, args.port).into()).map_err(start_error)?;
    let unusable = |error| CommandError::usage(format!("cannot write to the directory for the reports: {error}"));
    let files = args.output_dir.as_deref().map(runtime::class::open_files).transpose().map_err(unusable)?;
    let address = listener.local_addr().to_string();
    // Use the debug level. Other levels suppress lines that differ only in a number, such as lines about two different
    // addresses.
    let console = Console::start(OutputArg::None, LogLevelArg::Debug, false, &address).map_err(console_error)?;
    let page = if host.is_unspecified() { &format!("localhost:{}", listener.local_addr().port()) } else { &address };
    log::info!("listening for reports on {address}; the page is http://{page}/");
    if open {
        log::warn!("--insecure: {risk}");
    }
    let hosts = args.http_host.into_iter().chain(sysinfo::System::host_name()).collect();
    let sites = AllowedSites { hosts, origins: Vec::new(), local_names: open };
    let ended = runtime::class::run(listener, sites, certificates, files, &stop);
    console.finish();
    ended.map(|()| exit::OK).map_err(|error| format!("cannot serve {address}: {error}").into())
}
