//! `mutirao proxy export`: writes the servers of a service as a configuration section for nginx or HAProxy.
//!
//! Only IP addresses and ports are copied from the registry into the file. A registration therefore cannot inject
//! configuration, and an unresolvable name cannot make the file invalid.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fs, io};

use clap::{Args, ValueEnum};
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_proxy::discovery::{ServiceInstance, instances};
use mutirao_wire::{Address, ServiceName};
use serde_json::json;

use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::OutputStyle;
use crate::cli::{exit, path};

const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct ExportArgs {
    /// The load balancer to configure
    program: ExportFormat,

    /// The service under which the servers have registered; also the name of the section
    #[arg(long, value_name = "NAME", default_value = "web", value_parser = parse_service)]
    service: ServiceName,

    /// Replace this file atomically if it differs [default: standard output]
    #[arg(short, long, value_name = "FILE", value_parser = path::parser())]
    output: Option<PathBuf>,

    /// Keep the file up to date until Ctrl-C
    #[arg(short, long, requires = "output")]
    follow: bool,

    /// How often --follow checks for changes and retries after a failure
    #[arg(long, value_name = "SECONDS", default_value = "2", requires = "follow")]
    interval: DurationArg,

    /// Shell command to run after the file has changed, such as 'nginx -s reload'
    #[arg(long, value_name = "COMMAND", requires = "output")]
    reload: Option<String>,

    /// Print the addresses of the backends and the section as JSON
    #[arg(long, conflicts_with = "output")]
    json: bool,

    #[command(flatten)]
    to: ToArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ExportFormat {
    Nginx,
    Haproxy,
}

fn parse_service(text: &str) -> Result<ServiceName, &'static str> {
    ServiceName::new(text).ok_or("expected 1 to 64 letters, digits, - or _")
}

pub(crate) fn run(args: &ExportArgs) -> CliResult {
    if args.interval.0.is_zero() {
        return Err(CommandError::usage("--interval is 0; expected a time above 0"));
    }
    let mut export = Exporter { args, instances: Vec::new(), sockets: BTreeMap::new() };
    let outcome = match &args.output {
        None => export.section().map(|section| {
            let backends = Vec::from_iter(BTreeSet::from_iter(export.sockets.values().flatten()));
            OutputStyle::for_stdout(args.json)
                .text_or_json(section.trim_end(), &json!({"BACKENDS": backends, "SECTION": section}))
                .print()
        }),
        Some(file) if args.follow => export.watch(file).map(|()| exit::OK),
        Some(file) => export.update(file).map(|()| exit::OK),
    };
    Ok(outcome?)
}

/// The state of the export command, with the servers that it last found.
struct Exporter<'a> {
    args: &'a ExportArgs,
    instances: Vec<ServiceInstance>,
    /// The resolved address of each server. `None` for a name that has never resolved.
    sockets: BTreeMap<Address, Option<SocketAddr>>,
}

impl Exporter<'_> {
    fn watch(&mut self, file: &Path) -> Result<(), String> {
        let signals = interrupts(false).map_err(|error| format!("cannot handle signals: {error}"))?;
        let DurationArg(interval) = self.args.interval;
        let mut last = Ok(());
        loop {
            let outcome = self.update(file);
            match &outcome {
                _ if outcome == last => {}
                Ok(()) => eprintln!("{} is up to date again", file.display()),
                Err(error) => eprintln!("warning: {error}; trying again every {} s", interval.as_secs_f64()),
            }
            last = outcome;
            if signals.recv_timeout(interval).is_ok() {
                return Ok(());
            }
        }
    }

    /// Queries the registry and renders the section. A name that no longer resolves keeps its last address.
    fn section(&mut self) -> Result<String, String> {
        let ExportArgs { program, service, to, .. } = self.args;
        self.instances =
            instances(&mut to.open(), service, &self.instances, None).map_err(|error| error.to_string())?;
        let before = std::mem::take(&mut self.sockets);
        for address in self.instances.iter().map(|instance| &instance.target.address) {
            // Take the smallest address, which prefers IPv4 and is independent of the order of DNS results.
            let found = address.to_string().to_socket_addrs().ok().and_then(Iterator::min);
            if found.is_none() && !before.contains_key(address) {
                eprintln!("warning: leaving out {address}, because its name does not resolve here");
            }
            self.sockets.insert(address.clone(), found.or_else(|| *before.get(address)?));
        }
        Ok(section(*program, service, &self.sockets.values().flatten().copied().collect()))
    }

    fn update(&mut self, file: &Path) -> Result<(), String> {
        let shown = file.display();
        let section = self.section().map_err(|error| format!("{error}; {shown} is unchanged"))?;
        let unwritten = |error| format!("cannot write {shown}: {error}");
        let (dir, name) = locate(file).map_err(unwritten)?;
        // This marker file records a pending reload, so that a later run retries it even if the file is up to date.
        let reload_due = dir.join(format!(".{name}.reload"));
        if !fs::read(file).is_ok_and(|old| old == section.as_bytes()) {
            if self.args.reload.is_some() {
                fs::write(&reload_due, "").map_err(unwritten)?;
            }
            mutirao_os::replace(&dir, &name, section.as_bytes()).map_err(unwritten)?;
            eprintln!("wrote {shown}; servers of {}: {}", self.args.service, self.sockets.values().flatten().count());
        }
        if let Some(command) = self.args.reload.as_deref().filter(|_| reload_due.exists()) {
            reload(command).map_err(|error| format!("{shown} was written, but the reload command failed: {error}"))?;
            fs::remove_file(&reload_due).map_err(|error| format!("cannot remove {}: {error}", reload_due.display()))?;
            eprintln!("reloaded");
        }
        Ok(())
    }
}

/// The directory and the name of the file to replace. A symbolic link is followed, and a device is never replaced.
fn locate(file: &Path) -> io::Result<(PathBuf, String)> {
    let file = file.canonicalize().or_else(|_| std::path::absolute(file))?;
    match (file.parent(), file.file_name().and_then(|name| name.to_str())) {
        (Some(dir), Some(name)) if file.is_file() || !file.exists() => Ok((dir.to_owned(), name.to_owned())),
        _ => Err(io::Error::other("expected a regular file with a name in UTF-8")),
    }
}

/// Runs the reload command in a shell. Processes that it leaves behind are not killed, because a reload may start a new
/// server.
fn reload(command: &str) -> io::Result<()> {
    let (shell, option) = if cfg!(windows) { ("cmd", "/C") } else { ("sh", "-c") };
    let mut child = Command::new(shell).args([option, command]).stdin(Stdio::null()).spawn()?;
    let started_at = Instant::now();
    while started_at.elapsed() < RELOAD_TIMEOUT {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(io::Error::other(status.to_string())),
            None => sleep(Duration::from_millis(20)),
        }
    }
    child.kill().and_then(|()| child.wait())?;
    Err(io::Error::other(format!("timed out after {} s", RELOAD_TIMEOUT.as_secs())))
}

fn section(program: ExportFormat, service: &ServiceName, servers: &BTreeSet<SocketAddr>) -> String {
    let mut lines = vec!["# Written by `node proxy export`. Changes will be overwritten.".to_owned()];
    if servers.is_empty() {
        lines.push(format!("# The registry lists no healthy server of {service}."));
    }
    match program {
        ExportFormat::Nginx => {
            lines.push(format!("upstream {service} {{"));
            lines.extend(servers.iter().map(|server| format!("    server {server};")));
            // nginx rejects an empty upstream, so add a placeholder marked `down`, which it never connects to.
            if servers.is_empty() {
                lines.push("    server 127.0.0.1:1 down;".to_owned());
            }
            lines.push("    keepalive 32;\n}".to_owned());
        }
        ExportFormat::Haproxy => {
            lines.push(format!("backend {service}\n    mode http"));
            lines.extend(servers.iter().map(|it| format!("    server {}_{} {it} check", it.ip(), it.port())));
        }
    }
    lines.join("\n") + "\n"
}
