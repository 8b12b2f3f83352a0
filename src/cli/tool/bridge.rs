//! `mutirao tool bridge`: gives programs in other languages a connection to a master over standard input and output.
//!
//! The program writes protocol requests, each with an `ID`, and receives one response per request. The bridge handles
//! credentials, TLS, file transfers, retries and failover. `docs/protocol/setup.md` specifies the messages. When
//! standard input closes, outstanding jobs are cancelled unless `--keep-jobs` is given.

use std::io::{self, BufRead, Write};
use std::thread;

use clap::Args;
use crossbeam_channel::bounded;
use mutirao_batch::fields::parse_name;
use mutirao_cli_support::CliResult;
use mutirao_client::connection::ConnectionError;
use mutirao_client::engine::relay::JobRelay;
use mutirao_os::PROGRAM;
use mutirao_wire::BatchName;
use serde_json::json;

use crate::cli::exit;
use crate::cli::node_args::RequestArgs;

/// The maximum number of output chunks buffered while the program is not reading.
const MAX_UNREAD: usize = 1024;

/// Options of `mutirao tool bridge`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(mut_arg("json", |arg| arg.help("Has no effect, because all lines are JSON")))]
pub(crate) struct BridgeArgs {
    /// Keep this batch open for new jobs until standard input closes
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    batch: Option<BatchName>,

    /// When standard input ends, let unfinished jobs continue instead of cancelling them
    #[arg(long)]
    keep_jobs: bool,

    #[command(flatten)]
    request: RequestArgs,
}

const EXAMPLES: &str = "\
Examples:
  node tool bridge --to lab-1 --batch sweep

A program starts this as its child process, and writes requests with an ID. When
standard input ends, the jobs that the program still waits for are cancelled.";

/// Runs the bridge until its input ends. Returns the exit code.
pub(crate) fn run(args: &BridgeArgs) -> CliResult {
    let mut master = args.request.to.open();
    if let Err(error) = master.connect_for_jobs() {
        let is_absent = matches!(error, ConnectionError::NobodyListens(_) | ConnectionError::OtherAccount(_))
            && args.request.to.is_fallback();
        if is_absent && mutirao_supervisor::other_hosts::is_login_node() {
            let detail = format!(
                "the lab of this login node is down; type `{PROGRAM} up`, or set MUTIRAO_IGNORE_SLURM=1 to run jobs \
                 on the login node itself"
            );
            println!("{}", json!({"EVENT": "FAILED", "DETAIL": detail}));
            return Ok(exit::FAILURE);
        }
        println!("{}", json!({"EVENT": if is_absent { "NO_CLUSTER" } else { "FAILED" }, "DETAIL": error.to_string()}));
        return Ok(exit::FAILURE);
    }
    let (output, unwritten) = bounded::<Vec<u8>>(MAX_UNREAD);
    let print = move || unwritten.iter().try_for_each(|bytes| io::stdout().write_all(&bytes));
    thread::Builder::new().spawn(print)?;
    // The Python package fills that cache too.
    thread::Builder::new().spawn(|| mutirao_software::trim_cache(mutirao_supervisor::machine::cache_limit()))?;
    let zone = mutirao_service::locale::local_zone();
    let relay = JobRelay::start(master, args.batch.as_ref(), zone, mutirao_software::of_project, output)?;
    let mut input = io::BufReader::with_capacity(64 << 10, io::stdin());
    let mut line = Vec::new();
    while input.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") && !line.trim_ascii().is_empty() {
        relay.add(std::mem::take(&mut line));
        if !input.buffer().contains(&b'\n') {
            relay.flush();
        }
    }
    if args.keep_jobs {
        relay.detach_jobs();
    }
    Ok(if relay.shut_down()? { exit::OK } else { exit::FAILURE })
}
