//! `node cluster --nodes`: web servers and `node proxy` in front of them, run as a unit. `docs/web-cluster.md`
//! describes it for users. This file turns the options into the commands of the members.

mod demo_server;
mod guard;
mod member;
mod output;
mod supervision;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::process::Command;
use std::time::Duration;
use std::{env, io};

use clap::{Args, ValueEnum, value_parser};

use super::child::{program, remove_node_variables};
use crate::cli::{exit, values::Span};
use mutirao_net::{BindError, Listener};
use mutirao_proxy::Algorithm;
pub(in crate::cli) use {demo_server::DemoServer, guard::guard};
use {member::Member, output::Output, supervision::Halt};

/// Any of these options chooses a cluster of web servers.
#[derive(Args, Clone, Debug, PartialEq)]
#[command(next_help_heading = "Web servers behind a proxy, instead of masters and workers")]
#[group(conflicts_with_all = ["masters", "workers", "jobs", "job_ms", "kill", "port", "keep_dir", "limit"])]
pub(super) struct WebArgs {
    /// Number of web servers
    #[arg(short, long, value_name = "COUNT", default_value_t = 2, value_parser = value_parser!(u16).range(1..=64))]
    nodes: u16,

    /// Port of the first server; the others use the following ones
    #[arg(short, long, value_name = "PORT", default_value_t = 5000, value_parser = value_parser!(u16).range(1..))]
    base_port: u16,

    /// Port of the proxy
    #[arg(short, long, value_name = "PORT", default_value_t = 8000, value_parser = value_parser!(u16).range(1..))]
    proxy_port: u16,

    /// Let the proxy listen on 0.0.0.0 instead of 127.0.0.1
    #[arg(long)]
    public: bool,

    /// How the proxy chooses a server
    #[arg(short, long, value_name = "NAME", default_value = "round_robin")]
    algorithm: Algorithm,

    /// Keep each client with one server, by a cookie
    #[arg(short, long)]
    sticky_sessions: bool,

    /// Shell command of a server, which must listen on $PORT [default: a demo server]
    #[arg(long, value_name = "LINE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    command: Option<String>,

    /// Path for health checks
    #[arg(long, value_name = "PATH", default_value = "/health", value_parser = path)]
    health_path: String,

    /// Time between health checks; a server that fails three in a row is replaced
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = span)]
    health_interval: Span,

    /// Time limit of a health check
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = span)]
    health_timeout: Span,

    /// Time for a new server to become healthy
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = span)]
    start_timeout: Span,

    /// Time for running requests to finish, and then for a server to end
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = span)]
    grace: Span,
}

fn span(text: &str) -> Result<Span, String> {
    Span::within(Duration::from_millis(50), Duration::from_secs(3600), "50ms to 1h")(text)
}

fn path(text: &str) -> Result<String, &'static str> {
    let is_path = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_path.then(|| text.to_owned()).ok_or("expected a path such as /health")
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Binds the port that an option names. Otherwise prints the error and returns the exit code.
fn listen(option: &str, address: SocketAddr) -> Result<Listener, u8> {
    Listener::bind(address).map_err(|error| match error {
        BindError::Taken(_) => exit::error(exit::PORT_TAKEN, format!("{address} is in use; choose another {option}")),
        error => exit::error(exit::FAILURE, format!("{option}: {error}")),
    })
}

impl WebArgs {
    /// Runs the cluster. Either way the result is the exit code, and errors have been printed.
    pub(super) fn run(&self) -> Result<u8, u8> {
        let WebArgs { nodes, base_port, proxy_port, .. } = self;
        if base_port.checked_add(nodes - 1).is_none() {
            return Err(exit::error(exit::USAGE, format!("--base-port {base_port}: too high for {nodes} servers")));
        } else if self.ports().contains(proxy_port) {
            return Err(exit::error(exit::USAGE, format!("--proxy-port {proxy_port}: a server needs this port")));
        }
        listen("--proxy-port", (self.host(), *proxy_port).into())?;
        self.ports().try_for_each(|port| listen("--base-port", (Ipv4Addr::LOCALHOST, port).into()).map(drop))?;
        let output = Output::start().map_err(|error| exit::error(exit::FAILURE, error))?;
        let ended = supervision::run(self, &output);
        output.finish();
        ended.map_err(|halt| match halt {
            Halt::Interrupted => exit::INTERRUPTED,
            Halt::Failed(why) => exit::error(exit::FAILURE, format!("{why}; nothing is left running")),
        })
    }

    fn ports(&self) -> RangeInclusive<u16> {
        self.base_port..=self.base_port + (self.nodes - 1)
    }

    fn algorithm(&self) -> String {
        self.algorithm.to_possible_value().expect("no algorithm is skipped").get_name().to_owned()
    }

    fn host(&self) -> Ipv4Addr {
        if self.public { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST }
    }

    fn proxy(&self) -> io::Result<Member<'_>> {
        let mut command = Command::new(program()?);
        command.arg(guard::WORD).arg(program()?).arg("proxy").args(self.sticky_sessions.then_some("--sticky-sessions"));
        command.args(["--host", &self.host().to_string(), "--port", &self.proxy_port.to_string()]);
        command.args(["--backends", &Vec::from_iter(self.ports().map(url)).join(",")]);
        command.args(["--algorithm", &self.algorithm(), "--health-path", &self.health_path]);
        for (option, time) in [("-i", self.health_interval), ("-t", self.health_timeout), ("--grace", self.grace)] {
            command.args([option, &time.0.as_secs_f64().to_string()]);
        }
        remove_node_variables(&mut command);
        Ok(Member::new(self, (0, "proxy".to_owned()), self.proxy_port, command))
    }

    fn server(&self, number: usize, port: u16) -> io::Result<Member<'_>> {
        let (mut command, name) = (Command::new(program()?), format!("server-{number}"));
        command.arg(guard::WORD);
        match &self.command {
            Some(line) => command.args(if cfg!(windows) { ["cmd", "/C"] } else { ["sh", "-c"] }).arg(line),
            None => command.arg(program()?).arg("webserver"),
        };
        command.env("PORT", port.to_string()).env("SERVER_ID", &name).env("CLUSTER_MODE", "true");
        command.env("CLUSTER_NODES", serde_json::Value::from_iter(self.ports().map(url)).to_string());
        command.env("LOAD_BALANCING_ALGORITHM", self.algorithm());
        // Python holds back output to a pipe unless it is told not to.
        let defaults = [("HEALTH_CHECK_INTERVAL", "30"), ("HEALTH_CHECK_TIMEOUT", "5"), ("PYTHONUNBUFFERED", "1")];
        command.envs(defaults.into_iter().filter(|(name, _)| env::var_os(name).is_none()));
        Ok(Member::new(self, (number, name), port, command))
    }
}
