//! `mutirao tool cluster --nodes`: runs web servers and a `mutirao proxy` in front of them as one unit. `docs/proxy.md`
//! describes it for users. This file turns the options into the command lines of these processes.

mod demo_server;
mod member;
mod output;
mod supervision;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::process::Command;
use std::{env, io};

pub use demo_server::demo_server;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, CommandError, exit};
use mutirao_runtime::{BindError, Listener};
use {member::WebMember, output::MergedOutput, supervision::WebClusterError};

use super::child::{program, remove_node_variables};

/// Options for the web servers and their proxy.
#[derive(Debug)]
pub struct WebOptions {
    /// The number of web servers, at least 1.
    pub nodes: u16,
    /// Port of the first server; the others use the following ones.
    pub base_port: u16,
    /// Port of the proxy.
    pub proxy_port: u16,
    /// Let the proxy listen on 0.0.0.0 instead of 127.0.0.1.
    pub public: bool,
    /// The load balancing algorithm, as accepted by `mutirao proxy --algorithm`.
    pub algorithm: String,
    /// Whether to pin each client to one server with a cookie.
    pub sticky_sessions: bool,
    /// The shell command that starts a server, which must listen on $PORT. `None` runs the built-in demo server.
    pub command: Option<String>,
    /// Path for health checks.
    pub health_path: String,
    /// Time between health checks; a server that fails three in a row is replaced.
    pub health_interval: DurationArg,
    /// The timeout for a health check.
    pub health_timeout: DurationArg,
    /// How long a new server may take to become healthy.
    pub start_timeout: DurationArg,
    /// The grace period for in-flight requests to finish, and again for a server to exit.
    pub grace: DurationArg,
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Binds the address given by `option`.
fn listen(option: &str, address: SocketAddr) -> CliResult<Listener> {
    Listener::bind(address).map_err(|error: BindError| match error {
        _ if error.is_port_taken() => {
            CommandError::new(exit::PORT_TAKEN, format!("{address} is in use; choose another {option}"))
        }
        error => format!("{option}: {error}").into(),
    })
}

impl WebOptions {
    /// Runs the cluster, and prints any errors. Both `Ok` and `Err` contain the exit code.
    pub fn run(&self) -> CliResult {
        let WebOptions { nodes, base_port, proxy_port, .. } = self;
        if base_port.checked_add(nodes - 1).is_none() {
            return Err(CommandError::usage(format!(
                "--base-port {base_port}: too high for {nodes} servers, whose ports would exceed 65535"
            )));
        } else if self.ports().contains(proxy_port) {
            return Err(CommandError::usage(format!(
                "--proxy-port {proxy_port}: a server needs this port; choose another --proxy-port or --base-port"
            )));
        }
        listen("--proxy-port", (self.host(), *proxy_port).into())?;
        self.ports().try_for_each(|port| listen("--base-port", (Ipv4Addr::LOCALHOST, port).into()).map(drop))?;
        let output = MergedOutput::start()?;
        let ended = supervision::run(self, &output);
        output.finish();
        ended.or_else(|halt| match halt {
            WebClusterError::Interrupted => Ok(exit::INTERRUPTED),
            WebClusterError::Failed(why) => Err(CommandError::from(why).with_hint("nothing is left running")),
        })
    }

    fn ports(&self) -> RangeInclusive<u16> {
        self.base_port..=self.base_port + (self.nodes - 1)
    }

    fn host(&self) -> Ipv4Addr {
        if self.public { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST }
    }

    fn proxy(&self) -> io::Result<WebMember<'_>> {
        let mut command = Command::new(program()?);
        command.arg("proxy").args(self.sticky_sessions.then_some("--sticky-sessions"));
        command.args(["--host", &self.host().to_string(), "--port", &self.proxy_port.to_string()]);
        command.args(["--backends", &Vec::from_iter(self.ports().map(url)).join(",")]);
        command.args(["--algorithm", &self.algorithm, "--health-path", &self.health_path]);
        for (option, time) in [("-i", self.health_interval), ("-t", self.health_timeout), ("--grace", self.grace)] {
            command.args([option, &time.0.as_secs_f64().to_string()]);
        }
        remove_node_variables(&mut command);
        Ok(WebMember::new(self, (0, "proxy".to_owned()), self.proxy_port, command))
    }

    fn server(&self, number: usize, port: u16) -> io::Result<WebMember<'_>> {
        let name = format!("server-{number}");
        let (shell, option) = if cfg!(windows) { ("cmd", "/C") } else { ("sh", "-c") };
        let mut command = if self.command.is_some() { Command::new(shell) } else { Command::new(program()?) };
        match &self.command {
            Some(line) => command.args([option, line]),
            None => command.args(["tool", "webserver"]),
        };
        command.env("PORT", port.to_string()).env("SERVER_ID", &name).env("CLUSTER_MODE", "true");
        command.env("CLUSTER_NODES", serde_json::Value::from_iter(self.ports().map(url)).to_string());
        command.env("LOAD_BALANCING_ALGORITHM", &self.algorithm);
        // Python buffers its output to a pipe unless `PYTHONUNBUFFERED` is set.
        let defaults = [("HEALTH_CHECK_INTERVAL", "30"), ("HEALTH_CHECK_TIMEOUT", "5"), ("PYTHONUNBUFFERED", "1")];
        command.envs(defaults.into_iter().filter(|(name, _)| env::var_os(name).is_none()));
        Ok(WebMember::new(self, (number, name), port, command))
    }
}
