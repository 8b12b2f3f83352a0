//! `mutirao class check`: parses the conformance checker's arguments, selects and runs the cases, and computes the exit
//! code.

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use mutirao_classroom::check::cluster::{self, ClusterOptions, StartCommand};
use mutirao_classroom::check::course::catalogue::manifest;
use mutirao_classroom::check::report::{CheckReportFormat, Language};
use mutirao_classroom::check::target::ResolvedAddress;
use mutirao_classroom::check::{
    CaseVerdict, CheckCase, CheckOptions, CheckRun, CheckedGeneration, CheckedRole, cases, cli_name,
};
use mutirao_cli_support::interrupts::{interrupts, is_hangup_ignored, is_interrupted};
use mutirao_cli_support::option_types::{DurationArg, whole_number};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_wire::{Address, InvalidInput};

use crate::cli::exit;

const WARNING: &str = "\
The checker takes waiting tasks, reports invented results and borrows workers.
Do not use it on a master with real jobs. The exit code is 1 if a case failed,
and otherwise 7 if most cases were not reached.";

const EXAMPLES: &str = "Examples:
  node class check 127.0.0.1:9101
  node class check 127.0.0.1:9101 S1 S2 --lang pt-BR
  node class check 127.0.0.1:9200 --as worker
  node class check --start 'python3 bully.py {port} {peers}'
  node class check --list";

const SINGLE_PROGRAM_OPTIONS: [&str; 10] = [
    "target",
    "cases",
    "role",
    "generation",
    "list",
    "print_manifest",
    "neighbour",
    "supervisor",
    "discovery",
    "worker_port",
];

#[derive(clap::Args, Debug)]
#[command(after_help = WARNING, after_long_help = format!("{WARNING}\n\n{EXAMPLES}"))]
pub(crate) struct ClassCheckArgs {
    /// Where the checked master listens. With --as worker: where the checker listens for the worker
    #[arg(value_name = "HOST:PORT", required_unless_present_any = ["list", "print_manifest", "start"])]
    target: Option<ResolvedAddress>,
    /// Cases such as S2-CT01, or groups such as S2 and R [default: all of the role and generation]
    #[arg(value_name = "CASE")]
    cases: Vec<String>,
    /// Run a cluster of this shell command under faults, and judge its elections and redirects
    ///
    /// {port} is where a node must listen. {peers} is one HOST:PORT word for each other node, and a word such as
    /// --peer={peer} is repeated for each. Each property must hold within three times --timeout after a fault. A
    /// timeline is saved as check-SEED.html.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = SINGLE_PROGRAM_OPTIONS)]
    start: Option<StartCommand>,
    /// Role to check: master (serving workers), worker, or peer (talking to other masters) [default: master and peer]
    #[arg(long = "as", value_name = "ROLE")]
    role: Option<CheckedRole>,
    /// Course protocol version
    #[arg(long, value_name = "NAME", default_value = "auto")]
    generation: CheckedGeneration,
    /// List the cases instead of running them
    #[arg(long)]
    list: bool,
    /// Print a 2026/2 manifest that introduces the checker's --neighbour to a master
    #[arg(long, requires = "neighbour")]
    print_manifest: bool,
    /// Listen here as a neighbour that the checked master is configured with; can be repeated
    #[arg(long, alias = "neighbor", value_name = "HOST:PORT", value_parser = parse_socket_address)]
    neighbour: Vec<SocketAddr>,
    /// Listen here as the supervisor or collector that the checked master reports to
    #[arg(long, alias = "collector", value_name = "HOST:PORT", value_parser = parse_socket_address)]
    supervisor: Option<SocketAddr>,
    /// UDP port on which the checked master or worker does discovery
    #[arg(long, value_name = "PORT", value_parser = whole_number::<u16>(1..=u16::MAX))]
    discovery: Option<u16>,
    /// Port on which the checked master serves workers, if that is not the port of HOST:PORT
    #[arg(long, value_name = "PORT", value_parser = whole_number::<u16>(1..=u16::MAX))]
    worker_port: Option<u16>,
    /// Time limit for an answer
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = parse_timeout)]
    timeout: Duration,
    /// How long to wait for the program to start, connect, report or release a worker on its own
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = parse_timeout)]
    within: Duration,
    /// Time limit for the whole check [default: 3m, or six times a longer --within or --timeout; none with --start]
    #[arg(long, value_name = "SECONDS", value_parser = parse_timeout)]
    time_limit: Option<Duration>,
    /// Random seed for the generated ids, and for the faults of --start [default: random]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Report format
    #[arg(long, alias = "output", value_name = "FORM", default_value = "text")]
    format: CheckReportFormat,
    /// Language of the report
    #[arg(long, value_name = "LANGUAGE", default_value = "en", ignore_case = true)]
    lang: Language,
    /// Show the conversation and the netcat line of every case, not only of failed ones
    #[arg(long, short)]
    verbose: bool,
}

fn parse_timeout(text: &str) -> Result<Duration, InvalidInput> {
    DurationArg::within(Duration::from_millis(100), Duration::from_secs(3600), "100ms to 1h")(text)
        .map(|duration| duration.0)
}

/// Resolves an address on which the checker listens.
fn parse_socket_address(text: &str) -> Result<SocketAddr, InvalidInput> {
    text.parse().map(|address: ResolvedAddress| address.preferred())
}

/// Prints to standard output, ignoring errors. A closed pipe must not stop the check, which may still have borrowed
/// workers to return.
fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

fn check_cluster(options: &ClusterOptions, format: CheckReportFormat) -> CliResult {
    let progress = |text: &str| print(if format == CheckReportFormat::Text { text } else { "" });
    let report = interrupts(!is_hangup_ignored()).and_then(|stop| cluster::run(options, &stop, &progress));
    let report = report.map_err(|error| format!("cannot run the cluster: {error}"))?;
    let timeline = report.save_timeline(Path::new("")).or_else(|_| report.save_timeline(&std::env::temp_dir()));
    let timeline = timeline.inspect_err(|error| eprintln!("warning: cannot save the timeline: {error}")).ok();
    print(&report.format(format, timeline.as_deref()));
    if report.count(CaseVerdict::Failed) > 0 {
        Ok(exit::FAILURE)
    } else if is_interrupted() {
        Ok(exit::INTERRUPTED)
    } else if report.count(CaseVerdict::NotReached) > 0 {
        Ok(exit::NOT_REACHED)
    } else {
        Ok(exit::OK)
    }
}

pub(crate) fn run(args: ClassCheckArgs) -> CliResult {
    let ClassCheckArgs { role, generation, supervisor, discovery, timeout, within, format, lang, verbose, .. } = args;
    let seed = args.seed.unwrap_or_else(|| uuid::Uuid::new_v4().as_fields().0.into());
    if let Some(command) = args.start {
        let time_limit = args.time_limit;
        let options = ClusterOptions { command, seed, timeout, start_limit: within, time_limit, language: lang };
        return check_cluster(&options, format);
    }
    if args.print_manifest {
        let masters: Vec<Address> = args.neighbour.into_iter().take(2).map(Address::of).collect();
        print(&format!("{:#}\n", manifest(&masters, supervisor.map(Address::of))));
        return Ok(exit::OK);
    }
    let has_role =
        |case: &&CheckCase| role.map_or(args.list || case.role != CheckedRole::Worker, |role| role == case.role);
    let mut chosen: Vec<&CheckCase> = cases().filter(has_role).collect();
    if let Some(name) = args.cases.iter().find(|name| !chosen.iter().any(|case| case.is_named(name))) {
        let message = match cases().find(|case| case.is_named(name)) {
            Some(case) => format!("the case {name} needs --as {}", cli_name(&case.role)),
            None => format!("there is no case {name:?}; --list shows all"),
        };
        return Err(CommandError::usage(message));
    }
    chosen.retain(|case| args.cases.is_empty() || args.cases.iter().any(|name| case.is_named(name)));
    let Some(target) = args.target.filter(|_| !args.list) else {
        for case in
            chosen.iter().filter(|case| generation == CheckedGeneration::Auto || case.generations.contains(&generation))
        {
            let generations = case.generations.iter().map(cli_name).collect::<Vec<_>>().join(",");
            print(&format!("{:<13} {:<7} {generations:<19} {}\n", case.id, cli_name(&case.role), lang.title(case)));
        }
        return Ok(exit::OK);
    };
    let target = if role == Some(CheckedRole::Worker) { target.preferred() } else { target.reachable(timeout) };
    match role {
        Some(CheckedRole::Worker) => match discovery {
            Some(port) => eprintln!("{} {port}", lang.phrase("waiting_for_discovery")),
            None => eprintln!("{} {target}", lang.phrase("waiting")),
        },
        _ => eprintln!("{}", lang.phrase("warning")),
    }
    let neighbours = args.neighbour;
    let worker_port = args.worker_port;
    let time_limit = args.time_limit;
    let options = CheckOptions {
        target,
        worker_port,
        role,
        generation,
        neighbours,
        supervisor,
        discovery,
        seed,
        timeout,
        wait: within,
        time_limit,
    };
    let mut run = CheckRun::start(options).map_err(|cause| lang.explain(&cause).join(" "))?;
    // Drop the cases that do not apply to this protocol generation, unless the user named one and that name matches no
    // case that does apply.
    let applies = |case: &CheckCase| case.generations.contains(&run.generation());
    let mut unmatched_names = args.cases;
    unmatched_names.retain(|name| !chosen.iter().any(|case| applies(case) && case.is_named(name)));
    chosen.retain(|case| applies(case) || unmatched_names.iter().any(|name| case.is_named(name)));
    let progress = move |text: String| print(if format == CheckReportFormat::Text { &text } else { "" });
    let first_heading = lang.heading(&run);
    progress(format!("{first_heading}\n\n"));
    let results = run.check_all(&chosen, move |run, result, earlier| {
        progress(lang.text(run, result, if verbose { &[] } else { earlier }, verbose));
    });
    // Print the heading again if it has changed: a worker's protocol generation only becomes known during a loan.
    if lang.heading(&run) != first_heading {
        progress(format!("\n{}\n", lang.heading(&run)));
    }
    print(&lang.report(format, &run, &results, verbose));
    let count =
        |verdict| results.iter().filter(|result| result.verdict == verdict && !result.case.is_optional()).count();
    if count(CaseVerdict::Failed) > 0 {
        Ok(exit::FAILURE)
    } else if count(CaseVerdict::NotReached) + count(CaseVerdict::Undecided)
        > count(CaseVerdict::Passed) + count(CaseVerdict::Differs)
    {
        Ok(exit::NOT_REACHED)
    } else {
        Ok(exit::OK)
    }
}
