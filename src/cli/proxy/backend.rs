//! `mutirao proxy ls`, `add`, `drain` and `rm`: manage the backends of a running proxy through its `/proxy/` endpoints.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, credentials};
use mutirao_client::ask::AskError;
use mutirao_os::PROGRAM;
use mutirao_wire::Address;
use mutirao_wire::text::printable;
use serde_json::{Value, json};

use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{BROKEN, HEALTHY, TableColumns, UNUSUAL, grid};

type BackendCommandResult<T> = Result<T, Box<dyn std::error::Error>>;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const TABLE: TableColumns = TableColumns {
    titles: &["BACKEND", "STATE", "WEIGHT", "OPEN", "REQUESTS", "ERRORS", "RETRIES", "P50", "P99", "ROUTES"],
    numbers: &[2, 3, 4, 5, 6, 7, 8],
    droppable: &[6, 7, 9, 2, 8, 5],
    coloured: Some((1, |state| match state {
        "healthy" => HEALTHY,
        "unhealthy" | "ejected" => BROKEN,
        _ => UNUSUAL,
    })),
};

#[derive(Debug, Subcommand)]
pub(crate) enum BackendCommand {
    /// Show the backends with their state and traffic
    Ls(ProxyClientArgs),
    /// Add a backend, change its weight, or stop draining it
    Add {
        #[command(flatten)]
        backend: BackendArgs,

        /// The backend's relative share of the requests [default: 1, or its current weight]
        #[arg(long, value_name = "N")]
        weight: Option<u32>,

        /// Route for the backend, if the proxy has several
        #[arg(long, value_name = "NAME")]
        route: Option<String>,
    },
    /// Stop new requests to a backend, and wait for active ones to finish
    Drain {
        #[command(flatten)]
        backend: BackendArgs,

        /// Fail after waiting this long; the backend keeps draining [default: no limit]
        #[arg(long, value_name = "SECONDS")]
        within: Option<DurationArg>,
    },
    /// Remove a backend from all routes, without waiting for its requests
    #[command(name = "rm")]
    Remove(BackendArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ProxyClientArgs {
    /// Proxy to connect to
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8000", value_parser = Address::parse_user_input)]
    to: Address,

    /// How long to wait for a connection, and for each answer
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    timeout: DurationArg,

    /// Print the proxy's answer as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct BackendArgs {
    /// The backend, such as `http://127.0.0.1:5000`
    url: String,

    #[command(flatten)]
    proxy: ProxyClientArgs,
}

impl ProxyClientArgs {
    fn status(&self) -> BackendCommandResult<Value> {
        let status: Value = credentials::connection(&self.to, self.timeout.0).get("/proxy/status").map_err(explain)?;
        if status["node_stats"].is_object() { Ok(status) } else { Err(format!("{} is not a proxy", self.to).into()) }
    }

    fn output(&self, answer: &Value, text: String) -> String {
        if self.json { OutputStyle::for_stdout(true).value(&answer.to_string()) } else { text }
    }
}

impl BackendArgs {
    /// Sends a backend change to the proxy. Returns the backend's normalised URL and the full response.
    fn change(&self, mut request: Value) -> BackendCommandResult<(String, Value)> {
        let ProxyClientArgs { to, timeout, .. } = &self.proxy;
        request["url"] = json!(self.url);
        let answer: Value =
            credentials::connection(to, timeout.0).post("/proxy/backends", &request).map_err(explain)?;
        let url = answer["url"].as_str().filter(|_| answer["backend"]["connections"].is_u64());
        Ok((printable(url.ok_or_else(|| format!("{to} is not a proxy"))?), answer))
    }
}

/// Rewords a connection error, which assumes that the other end is a node.
fn explain(error: AskError) -> String {
    match error.to_string() {
        text if text.contains("speaks HTTPS") => "the proxy speaks HTTPS; add --tls-ca FILE".to_owned(),
        text => text.replace("like a node", "like a proxy"),
    }
}

pub(crate) fn run(command: BackendCommand) -> CliResult {
    let outcome = match command {
        BackendCommand::Ls(proxy) => proxy.status().map(|status| proxy.output(&status, table(&status))),
        BackendCommand::Add { backend, weight, route } => add(&backend, weight, route.as_deref()),
        BackendCommand::Drain { backend, within } => drain(&backend, within),
        BackendCommand::Remove(backend) => remove(&backend),
    };
    Ok(CommandOutput::from(outcome?).print())
}

fn add(args: &BackendArgs, weight: Option<u32>, route: Option<&str>) -> BackendCommandResult<String> {
    let (url, answer) = args.change(json!({ "action": "add", "weight": weight, "route": route }))?;
    let note = if answer["backend"]["state"] == "healthy" { "" } else { "; it gets requests once it is healthy" };
    Ok(args.proxy.output(&answer, format!("added {url}{note}")))
}

fn remove(args: &BackendArgs) -> BackendCommandResult<String> {
    let (url, answer) = args.change(json!({ "action": "remove" }))?;
    let note = running(&answer["backend"]).map(|open| format!("; it still has {open}")).unwrap_or_default();
    Ok(args.proxy.output(&answer, format!("removed {url}{note}")))
}

/// Drains a backend. It only succeeds once the backend is both draining and idle, because scripts stop the server next.
fn drain(args: &BackendArgs, timeout: Option<DurationArg>) -> BackendCommandResult<String> {
    let (url, mut answer) = args.change(json!({ "action": "drain" }))?;
    let started_at = Instant::now();
    let mut last_report = String::new();
    while answer["backend"]["state"] == "draining" {
        let Some(open) = running(&answer["backend"]) else {
            return Ok(args.proxy.output(&answer, format!("drained {url}; it can be stopped now")));
        };
        if timeout.is_some_and(|DurationArg(limit)| started_at.elapsed() >= limit) {
            return Err(format!("{url} still has {open}; it keeps draining").into());
        }
        if last_report != open {
            eprintln!("waiting: {url} still has {open}");
            last_report = open;
        }
        sleep(POLL_INTERVAL);
        let status = args.proxy.status().map_err(|error| format!("{error}; {url} may still have requests"))?;
        answer["backend"] = status["node_stats"][&url].clone();
    }
    let what = if answer["backend"].is_null() { "removed" } else { "added again" };
    Err(format!("{url} was {what} during the drain; it may still have requests").into())
}

/// Describes a backend's open connections. `None` if it is idle.
fn running(report: &Value) -> Option<String> {
    let count = &report["connections"];
    (count != 0)
        .then(|| format!("{count} open {}", if count == 1 { "request or WebSocket" } else { "requests or WebSockets" }))
}

fn table(status: &Value) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), printable);
    let mut rows = Vec::new();
    let mut reasons = Vec::new();
    for (url, report) in status["node_stats"].as_object().into_iter().flatten() {
        let has_it = |route: &&Value| route["backends"].as_array().is_some_and(|urls| urls.contains(&json!(url)));
        let routes = status["routes"].as_array().into_iter().flatten().filter(has_it);
        let latency = |key| report["latency_ms"][key].as_f64().map(|ms| format!("{ms:.1} ms")).unwrap_or_default();
        let mut row = vec![url.clone()];
        row.extend(["state", "weight", "connections", "requests", "errors", "retries"].map(|key| text(&report[key])));
        row.extend([latency("p50"), latency("p99"), routes.map(|it| text(&it["name"])).collect::<Vec<_>>().join(",")]);
        rows.push(row);
        reasons.extend(report["reason"].as_str().map(|reason| printable(&format!("{url}: {reason}"))));
    }
    if rows.is_empty() {
        return format!("no backends; `{PROGRAM} proxy add URL` adds one");
    }
    [grid(&TABLE, &rows, OutputStyle::for_stdout(false).viewport()), reasons].concat().join("\n")
}
