//! `mutirao class partner`: runs a test master or worker for students to develop their programs against.

use std::io::ErrorKind;
use std::net::TcpListener;

use clap::Args;
use mutirao_classroom::check::CheckedGeneration;
use mutirao_classroom::partner;
use mutirao_classroom::partner::{Misbehaviour, PartnerOptions};
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::option_types::{BindHost, DurationArg, parse_port, whole_number};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_wire::Address;

use crate::cli::exit;

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:\n  node class partner --generation 2026-1 --port 5000 --rude\n  \
                             node class partner --generation 2026-1 --master 127.0.0.1:5000")]
pub(crate) struct PartnerArgs {
    /// Course protocol version: seed, 2025-2, 2026-1 or 2026-2
    #[arg(long, value_name = "NAME", hide_possible_values = true)]
    generation: CheckedGeneration,
    /// Be a worker of this master [default: be a master]
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["port", "host", "peer", "tasks"], value_parser = Address::parse_user_input)]
    master: Option<Address>,
    /// TCP port to listen on; 0 picks a free port
    #[arg(long, default_value = "9101", value_parser = parse_port)]
    port: u16,
    /// IP address to listen on and to announce
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    host: BindHost,
    /// A master that gets heartbeats and requests for help; can be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = Address::parse_user_input)]
    peer: Vec<Address>,
    /// Initial tasks, at most 10000. The master borrows above 10 and lends at 3 or fewer
    #[arg(long, value_name = "COUNT", default_value = "10", value_parser = whole_number::<u32>(0..=10_000))]
    tasks: u32,
    /// Name in messages [default: the address of a master, a random id for a worker]
    #[arg(long)]
    name: Option<String>,
    /// Time that a worker takes for a task
    #[arg(long, value_name = "SECONDS", default_value = "200ms")]
    work: DurationArg,
    /// Wait this long before each message
    #[arg(long, value_name = "SECONDS", default_value = "0")]
    slow: DurationArg,
    /// Inject occasional protocol faults of these kinds, or of all kinds
    #[arg(long, value_name = "WAYS", num_args = 0..=1, value_delimiter = ',')]
    #[arg(default_missing_value = "split,join,duplicate,fields,drop")]
    rude: Vec<Misbehaviour>,
    /// Random seed that selects the messages for --rude
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    seed: u64,
    /// Exit abruptly after sending this many messages
    #[arg(long, value_name = "COUNT", value_parser = whole_number::<u64>(1..=u64::MAX))]
    die_after: Option<u64>,
}

pub(crate) fn run(args: PartnerArgs) -> CliResult {
    let PartnerArgs {
        generation,
        master,
        port,
        host: BindHost(host),
        peer: peers,
        tasks,
        name,
        rude: misbehaviours,
        seed,
        ..
    } = args;
    let usage = |text| Err(CommandError::usage(text));
    let (home, listener) = match master {
        _ if generation == CheckedGeneration::Auto => {
            return usage("--generation: expected seed, 2025-2, 2026-1 or 2026-2");
        }
        _ if name.as_ref().is_some_and(|it| it.is_empty() || it.contains(' ')) => {
            return usage("--name: expected one word");
        }
        Some(_) if generation == CheckedGeneration::Seed => {
            return usage("--master: the seed protocol has no workers; use --peer");
        }
        Some(master) => (master, None),
        None if host.is_unspecified() => {
            return usage(
                "--host is sent to other nodes, so it cannot be a wildcard; expected an address that they can reach",
            );
        }
        None if generation == CheckedGeneration::G2026_2 && name.is_some() => {
            return usage("--name: a 2026-2 master has a fixed label; remove this option");
        }
        None => match TcpListener::bind((host, port)).and_then(|it| Ok((Address::of(it.local_addr()?), Some(it)))) {
            Ok(bound) => bound,
            Err(error) => {
                let code = if error.kind() == ErrorKind::AddrInUse { exit::PORT_TAKEN } else { exit::FAILURE };
                return Err(CommandError::new(code, format!("cannot listen on {host}, port {port}: {error}")));
            }
        },
    };
    eprintln!("{} {home}", if listener.is_some() { "listening on" } else { "working for" });
    let work = args.work.0;
    let slow = args.slow.0;
    let die_after = args.die_after.unwrap_or(u64::MAX);
    let plan = PartnerOptions { generation, home, name, peers, tasks, work, slow, misbehaviours, seed, die_after };
    partner::run(plan, listener, &interrupts(true)?)?;
    Ok(exit::OK)
}
