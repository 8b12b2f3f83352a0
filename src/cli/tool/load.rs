//! `mutirao tool load`: the options of the load tester, its report, and the comparison of two saved reports.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;
use mutirao_classroom::load;
use mutirao_classroom::load::{LoadTestPlan, LoadTestReport, LoadTestRequest, TargetUrl};
use mutirao_cli_support::option_types::{DurationArg, whole_number};
use mutirao_cli_support::{CliResult, CommandError, interrupts};
use mutirao_wire::{InvalidInput, text};

use crate::cli::{exit, path};

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:
  node tool load 127.0.0.1:9101 --rate 1000 --duration 30
  node tool load http://127.0.0.1:9101/health --mode thread --workers 10
  node tool load --compare before.json after.json")]
pub(crate) struct LoadArgs {
    /// HOST:PORT or tls://HOST:PORT for JSON lines, or an HTTP URL
    #[arg(required_unless_present = "compare")]
    target: Option<String>,
    /// Whether a thread serves many connections, or only one
    #[arg(long, default_value = "async", value_parser = ["async", "thread"])]
    mode: String,
    /// Requests per second [default: as fast as the answers come]
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    rate: Option<f64>,
    /// Open connections [default: 100; thread mode: 1/thread]
    #[arg(long, value_name = "N", value_parser = whole_number::<u16>(1..=u16::MAX))]
    concurrent: Option<u16>,
    /// Number of threads that send requests [default: 1; in thread mode 10]
    #[arg(long, value_name = "N", value_parser = whole_number::<u16>(1..=4096))]
    workers: Option<u16>,
    /// Requests in flight on each connection
    #[arg(long, value_name = "N", default_value = "1", value_parser = whole_number::<u16>(1..=1024))]
    pipeline: u16,
    /// Duration of the test
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_time)]
    duration: DurationArg,
    /// How long to wait for an answer
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = parse_time)]
    timeout: DurationArg,
    /// Redirects to follow per request; 0 only counts them
    #[arg(long, value_name = "N", default_value = "5")]
    redirects: u8,
    /// Request to send [default: a heartbeat]
    #[arg(long, value_name = "LINE")]
    send: Option<String>,
    /// HTTP method [default: GET, or POST with a body]
    #[arg(long)]
    method: Option<String>,
    /// HTTP header as 'Name: value'; may be repeated
    #[arg(long, short = 'H')]
    header: Vec<String>,
    /// HTTP body, or @FILE
    #[arg(long)]
    body: Option<String>,
    /// File with a token for the target; other servers never get it
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    token_file: Option<PathBuf>,
    /// Send the token to another machine even without TLS. For trusted networks only
    #[arg(long, env = "NODE_INSECURE", value_parser = BoolishValueParser::new())]
    insecure: bool,
    /// Certificate authorities to trust (PEM) [default: those of the system]
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    tls_ca: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
    /// Compare two reports that were saved from --json
    #[arg(long, num_args = 2, value_names = ["BEFORE", "AFTER"], exclusive = true, action = clap::ArgAction::Set)]
    compare: Vec<PathBuf>,
}

fn parse_rate(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|rate| (0.001..=1e9).contains(rate)).ok_or("expected a number from 0.001 to 1000000000")
}

fn parse_time(text: &str) -> Result<DurationArg, InvalidInput> {
    DurationArg::within(Duration::from_millis(1), Duration::MAX, "at least 1ms")(text)
}

pub(crate) fn run(args: &LoadArgs) -> CliResult {
    let (code, text) = match &args.compare[..] {
        [before, after] => {
            (exit::OK, compare(before, after).map_err(|error| CommandError::usage(text::printable(&error)))?)
        }
        _ => measure(args)?,
    };
    writeln!(io::stdout(), "{}", text::printable(text.trim_end()))?;
    Ok(code)
}

/// Runs the load test. Returns the exit code and the report.
fn measure(args: &LoadArgs) -> CliResult<(u8, String)> {
    let plan = plan(args).map_err(|error| CommandError::usage(text::printable(&error)))?;
    let interrupt = interrupts::interrupts(false).map_err(|error| text::printable(&error.to_string()))?;
    let report = load::run(&plan, &interrupt).map_err(|error| text::printable(&error.to_string()))?;
    let code = if report.errors.is_empty() { exit::OK } else { exit::FAILURE };
    let text = if args.json { serde_json::json!(report).to_string() } else { show(&report) };
    Ok((if report.interrupted { exit::INTERRUPTED } else { code }, text))
}

/// Builds the load test plan. Errors do not echo the arguments, which may contain secrets.
fn plan(args: &LoadArgs) -> Result<LoadTestPlan, String> {
    let check = |holds: bool, error: &str| if holds { Ok(()) } else { Err(error.to_owned()) };
    let is_name = |it: &str| !it.is_empty() && it.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let is_line = |it: &str| !it.trim().is_empty() && !it.contains(['\r', '\n']);
    let mut url = TargetUrl::parse(args.target.as_deref().unwrap_or_default())?;
    // As in the other commands, `--tls-ca` enables TLS for the line protocol.
    url.origin.tls |= !url.origin.http && args.tls_ca.is_some();
    let needs_http = args.method.is_some() || args.body.is_some() || !args.header.is_empty();
    check(url.origin.http || !needs_http, "--method, --header and --body need a URL such as http://HOST:PORT/")?;
    check(!url.origin.http || args.send.is_none(), "--send needs a HOST:PORT target; with a URL, use --body")?;
    check(args.send.as_deref().is_none_or(is_line), "--send: expected one line")?;
    let method = args.method.as_deref().unwrap_or(if args.body.is_some() { "POST" } else { "GET" }).to_uppercase();
    check(is_name(&method), "--method: expected a word such as POST")?;
    let mut headers = Vec::new();
    for header in &args.header {
        let (name, value) = header.split_once(':').unwrap_or_default();
        check(is_name(name) && is_line(header), "--header: expected 'Name: value' on one line")?;
        let frames = ["content-length", "transfer-encoding"].contains(&&*name.to_lowercase());
        check(!frames, "--header: the length of the body is set automatically; remove this header")?;
        headers.push((name.to_owned(), value.trim().to_owned()));
    }
    let body = match args.body.as_ref().and_then(|body| body.strip_prefix('@')) {
        Some(file) => Some(std::fs::read(file).map_err(|error| format!("--body @{file}: {error}"))?),
        None => args.body.clone().or(args.send.clone()).map(String::into_bytes),
    };
    let token = args.token_file.as_deref().map(read).transpose().map_err(|error| format!("--token-file: {error}"))?;
    check(token.as_deref().is_none_or(is_line), "--token-file: expected a token on one line")?;
    let is_async = args.mode == "async";
    let threads = args.workers.unwrap_or(if is_async { 1 } else { args.concurrent.unwrap_or(10).min(4096) });
    let connections = if is_async { args.concurrent.unwrap_or(threads.max(100)) } else { threads };
    if args.concurrent.is_some_and(|asked| asked != connections) {
        eprintln!("warning: ignoring --concurrent: in thread mode, each of the {threads} threads has one connection");
    }
    Ok(LoadTestPlan {
        request: LoadTestRequest { url, method, headers, body, token },
        is_insecure: args.insecure,
        rate: args.rate,
        threads: threads.min(connections).into(),
        connections: connections.into(),
        pipeline: args.pipeline.into(),
        duration: args.duration.0,
        timeout: args.timeout.0,
        redirects: args.redirects,
        tls: load::tls_config(args.tls_ca.as_deref()).map_err(|error| format!("--tls-ca: {error}"))?,
    })
}

fn read(file: &Path) -> Result<String, String> {
    Ok(text::decode(std::fs::read(file).map_err(|error| error.to_string())?)?.trim().to_owned())
}

fn summary(report: &LoadTestReport) -> String {
    let LoadTestReport { target, threads, connections, pipeline, seconds, achieved_rate, .. } = report;
    let requested = report.requested_rate.map_or("closed loop".to_owned(), |rate| format!("{rate}/s requested"));
    let bound = if report.generator_limited { "at least " } else { "" };
    format!(
        "{target} for {seconds:.1} s (connections {connections}, threads {threads}, pipeline {pipeline})\n\
         rate       {bound}{achieved_rate:.1}/s achieved, {requested}\n"
    )
}

fn show(report: &LoadTestReport) -> String {
    let LoadTestReport { started, good, unsent, resent, .. } = report;
    let failed = report.errors.values().sum::<u64>();
    let mut out = format!("target     {}", summary(report));
    out += &format!("requests   {started} started, {good} good, {failed} failed, {unsent} unsent, {resent} resent\n");
    for (label, counts) in [("error", &report.errors), ("redirect", &report.redirects)] {
        out.extend(counts.iter().map(|(name, count)| format!("{label:11}{count} x {}\n", name.replace('\n', " "))));
    }
    out += &format!("\nms     {}\n", LoadTestReport::TIMES.map(|name| format!("{name:>10}")).concat());
    for (label, times) in [("service", &report.service_ms), ("latency", &report.latency_ms)] {
        out += &format!("{label}{}\n", LoadTestReport::TIMES.map(|name| cell(times.get(name).copied(), 3)).concat());
    }
    let notes = [
        (report.interrupted, "\nInterrupted. Requests in flight count as neither good nor failed."),
        (report.generator_limited, "\nThe load generator was the bottleneck, so the server may be faster than this."),
        (
            report.connections_limited,
            "\nAll connections were busy: the server is overloaded, or more connections are needed.",
        ),
    ];
    out.extend(notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)));
    out
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    format!(" {:>9}", value.map_or("-".to_owned(), |value| format!("{value:.decimals$}")))
}

fn compare(before: &Path, after: &Path) -> Result<String, String> {
    let [before, after] = [before, after].map(|file| {
        let report =
            read(file).and_then(|text| serde_json::from_str::<LoadTestReport>(&text).map_err(|it| it.to_string()));
        report
            .map_err(|error| format!("{}: {error}; expected a report from `mutirao tool load --json`", file.display()))
    });
    let before = before?;
    let after = after?;
    let mut out = format!("before     {}after      {}", summary(&before), summary(&after));
    out += "\n    before     after  change %\n";
    let mut row = |label: &str, decimals, value: &dyn Fn(&LoadTestReport) -> Option<f64>| {
        let old = value(&before);
        let new = value(&after);
        let change = old.zip(new).map(|(old, new)| (new / old - 1.0) * 100.0).filter(|it| it.is_finite());
        let cells = [cell(old, decimals), cell(new, decimals), cell(change, 1)].concat();
        out += &format!("{cells}  {}\n", label.replace('\n', " "));
    };
    row("requests/s", 1, &|run| Some(run.achieved_rate));
    row("unsent", 0, &|run| Some(run.unsent as f64));
    row("redirects", 0, &|run| Some(run.redirects.values().fold(0.0, |sum, count| sum + *count as f64)));
    for class in before.errors.keys().chain(after.errors.keys()).collect::<BTreeSet<_>>() {
        row(&format!("error: {class}"), 0, &|run| Some(run.errors.get(class).map_or(0.0, |count| *count as f64)));
    }
    for it in LoadTestReport::TIMES.iter() {
        row(&format!("service {it}, ms"), 3, &|run| run.service_ms.get(*it).copied());
    }
    for it in LoadTestReport::TIMES.iter() {
        row(&format!("latency {it}, ms"), 3, &|run| run.latency_ms.get(*it).copied());
    }
    Ok(out)
}
