//! `mutirao class replay`: replays one side of a recording against a live program, and fails if that program's messages
//! differ from the recorded ones.

use std::io::{self, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_classroom::recording::read;
use mutirao_classroom::recording::replay::{ReplayOptions, ReplaySide, script};
use mutirao_cli_support::option_types::{DurationArg, parse_port};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_wire::Address;

use super::record;
use crate::cli::{exit, path};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("side").args(["to", "port"]).required(true))]
#[command(after_long_help = "Examples:
  node class replay talk.ndjson --to 127.0.0.1:9101
  node class replay talk.ndjson --port 9101 --client W-1")]
pub(crate) struct ReplayArgs {
    /// A recording from `class record`
    #[arg(value_parser = path::parser())]
    file: PathBuf,
    /// Replay the client to this server
    #[arg(long, value_name = "HOST:PORT", value_parser = Address::parse_user_input)]
    to: Option<Address>,
    /// Replay the server on this port; 0 picks a free port
    #[arg(long, value_parser = parse_port)]
    port: Option<u16>,
    /// IP address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1", conflicts_with = "to")]
    host: IpAddr,
    /// The recorded client, as named in the diagram [default: the first]
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
    /// The recorded server [default: the first of that client]
    #[arg(long, value_name = "NAME")]
    server: Option<String>,
    /// Replay only this connection; can be repeated
    #[arg(long, value_name = "NUMBER")]
    conn: Vec<u64>,
    /// Time allowed for each line, in addition to the recorded delay
    #[arg(long, value_name = "SECONDS", default_value = "5")]
    #[arg(value_parser = DurationArg::within(Duration::from_millis(1), Duration::from_secs(3600), "1ms to 1h"))]
    timeout: DurationArg,
    /// Keep the recorded pauses, up to a minute each
    #[arg(long)]
    pace: bool,
    /// Also report changed values, extra keys and extra lines
    #[arg(long)]
    strict: bool,
}

/// Runs the replay. The exit code is 1 if there are differences.
pub(crate) fn run(args: ReplayArgs) -> CliResult {
    let names = [args.client.as_deref(), args.server.as_deref()];
    let chosen = read(&args.file).and_then(|records| script(&records, names, &args.conn));
    let (pair, steps) = chosen.map_err(CommandError::usage)?;
    let side = match args.to {
        Some(to) => ReplaySide::Client(to),
        None => {
            let listener = record::bind(args.host, args.port.unwrap_or_default())?;
            let (sender, connections) = crossbeam_channel::bounded(0);
            std::thread::spawn(move || listener.incoming().map_while(Result::ok).try_for_each(|new| sender.send(new)));
            ReplaySide::Server(connections)
        }
    };
    let print_line = |line: &str| drop(writeln!(io::stdout(), "{line}"));
    let replay = ReplayOptions { side, timeout: args.timeout.0, keeps_timing: args.pace, strict: args.strict };
    let differences = replay.play(&steps, print_line).map_err(|error| format!("{pair}: {error}"))?;
    print_line(&format!("{pair}: played to the end; differences: {differences}"));
    Ok(if differences == 0 { exit::OK } else { exit::FAILURE })
}
