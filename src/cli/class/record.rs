//! `mutirao class record`: prints the relayed messages to standard error as they pass, and their diagram to standard
//! output at the end.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, TcpListener};
use std::path::{Path, PathBuf};

use mutirao_classroom::recording;
use mutirao_classroom::recording::diagram::SequenceDiagram;
use mutirao_classroom::recording::{TrafficRecord, recorder};
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::option_types::parse_port;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_wire::Address;

use crate::cli::{exit, path};

/// Bytes of NDJSON that are kept in memory for the diagram.
const MAX_KEPT_BYTES: usize = 32 << 20;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  node class record --port 9102 --to 127.0.0.1:9101 --output talk.ndjson
  node class record --read talk.ndjson --diagram svg > talk.svg")]
pub(crate) struct ListenArgs {
    /// Server to forward connections to
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "read", value_parser = Address::parse_user_input)]
    to: Option<Address>,
    /// TCP port that clients use instead of the server; 0 picks a free port
    #[arg(long, default_value = "0", value_parser = parse_port)]
    port: u16,
    /// IP address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    host: IpAddr,
    /// Allow an address that other machines can reach. The server sees their connections as coming from this machine
    #[arg(long)]
    insecure: bool,
    /// Record to this new file (NDJSON)
    #[arg(short, long, value_name = "FILE", value_parser = path::parser())]
    output: Option<PathBuf>,
    /// Draw this recording instead of listening
    #[arg(long, value_name = "FILE", value_parser = path::parser(), conflicts_with_all = ["to", "port", "host", "output"])]
    read: Option<PathBuf>,
    /// Format of the sequence diagram
    #[arg(long, value_name = "FORM", default_value = "text")]
    diagram: DiagramFormat,
    /// Also draw repeated messages and closed connections
    #[arg(long)]
    all: bool,
}

#[derive(Clone, Debug, clap::ValueEnum)]
enum DiagramFormat {
    Text,
    Mermaid,
    Svg,
}

/// Records or reads traffic, and prints its diagram.
pub(crate) fn run(args: &ListenArgs) -> CliResult {
    let records = match &args.read {
        Some(file) => recording::read(file).map_err(CommandError::usage)?,
        None => record(args, args.to.clone().expect("clap demands --to or --read"))?,
    };
    let diagram =
        SequenceDiagram::of(&records, args.all).ok_or("no message was recorded, so there is no diagram to draw")?;
    let text = match args.diagram {
        DiagramFormat::Text => diagram.text(),
        DiagramFormat::Mermaid => diagram.mermaid(),
        DiagramFormat::Svg => diagram.svg(),
    };
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(exit::OK),
    }
}

/// Binds the listener and prints its address.
pub(crate) fn bind(host: IpAddr, port: u16) -> CliResult<TcpListener> {
    let bound = TcpListener::bind((host, port)).and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (address, listener) = bound.map_err(|error| {
        let code = if error.kind() == ErrorKind::AddrInUse { exit::PORT_TAKEN } else { exit::FAILURE };
        CommandError::new(code, format!("cannot listen on port {port} of {host}: {error}"))
    })?;
    eprintln!("listening on {address}; Ctrl-C stops");
    Ok(listener)
}

/// Creates a file that only its owner can read, because a recording may contain tokens.
fn create(path: &Path) -> CliResult<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.write(true).create_new(true).open(path);
    file.map_err(|error| CommandError::usage(format!("cannot create {}: {error}", path.display())))
}

fn record(args: &ListenArgs, to: Address) -> CliResult<Vec<TrafficRecord>> {
    if !args.host.is_loopback() && !args.insecure {
        return Err(CommandError::usage(format!(
            "this --host exposes {to} to other machines; add --insecure to allow that"
        )));
    }
    // If the target host can be bound, it is this machine.
    if to.port == args.port && TcpListener::bind(format!("{}:0", to.host)).is_ok() {
        return Err(CommandError::usage(
            "the recorder could connect to itself; choose a --port other than that of --to",
        ));
    }
    let stop = interrupts(false)?;
    let listener = bind(args.host, args.port)?;
    let mut file = args.output.as_deref().map(create).transpose()?;
    // The channel is unbuffered, so Ctrl-C cannot lose the record of a line that was already forwarded.
    let (sender, records) = crossbeam_channel::bounded(0);
    std::thread::spawn(move || recorder::serve(&listener, &to, sender));
    let mut kept = Vec::new();
    let mut size = 0_usize;
    while let Some(record) = crossbeam_channel::select! { recv(records) -> next => next.ok(), recv(stop) -> _ => None }
    {
        let line = serde_json::to_string(&record).expect("all keys are strings") + "\n";
        let written = file.as_mut().map_or(Ok(()), |file| file.write_all(line.as_bytes()));
        written.map_err(|error| format!("the recording is incomplete: {error}"))?;
        let _ = writeln!(io::stderr(), "{}", record.line());
        size = size.saturating_add(line.len());
        kept.extend((size <= MAX_KEPT_BYTES).then_some(record));
    }
    if size > MAX_KEPT_BYTES {
        eprintln!("the diagram shows the first {} records; use --read FILE to draw a whole recording", kept.len());
    }
    Ok(kept)
}
