//! `node run`, `scale`, `stop`, `apply`, `ps` and `logs`: services that the group keeps running.

mod settings;
mod show;

use std::error::Error;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use mutirao_api::ask::AskError;
use mutirao_api::connection::Connection;
use mutirao_api::question::{AGREEMENT, question};
use mutirao_wire::fleet::{Declaration, FleetChange, FleetChanged, InstanceState, MAX_COPIES, ServiceView};
use mutirao_wire::text::printable;
use mutirao_wire::{Body, ServiceName, literal};
use settings::{Settings, parse_name};

use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, Form};
use crate::cli::{exit, path};

/// How long a command waits for a worker, and for a master that may be restarting.
const NO_WORKER: Duration = Duration::from_secs(3);
const AWAY: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct ChangeArgs {
    /// Return as soon as the group has stored the change
    #[arg(long, short)]
    detach: bool,

    #[command(flatten)]
    to: ToArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum FleetCommand {
    /// Keep instances of a command running on the workers, or update them one by one
    #[command(after_long_help = RUN)]
    Run {
        /// Name of the service
        #[arg(value_parser = parse_name)]
        name: ServiceName,

        /// Replace the instances one by one, and roll back if one fails. What is left out stays as it is
        #[arg(long)]
        update: bool,

        #[command(flatten)]
        args: ChangeArgs,

        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Change the number of instances of a service
    #[command(after_long_help = "Examples:\n  node scale web 5")]
    Scale {
        /// Name of the service
        #[arg(value_parser = parse_name)]
        name: ServiceName,

        /// Number of instances, 0 to 100
        #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_COPIES)))]
        copies: u32,

        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Stop all instances of a service, and forget it
    #[command(after_long_help = "Examples:\n  node stop web")]
    Stop {
        /// Name of the service
        #[arg(value_parser = parse_name)]
        name: ServiceName,

        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Show how the services in a file differ from those that run, and apply the differences
    #[command(after_long_help = APPLY)]
    Apply {
        /// The services (TOML)
        #[arg(value_parser = path::parser())]
        file: PathBuf,

        /// Only show the differences
        #[arg(long)]
        dry_run: bool,

        /// Also stop the services that are not in the file
        #[arg(long)]
        prune: bool,

        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Show the instances of services, and why they do not run
    #[command(after_long_help = "Examples:\n  node ps\n  node ps web --json")]
    Ps {
        /// Only this service
        #[arg(value_parser = parse_name)]
        name: Option<ServiceName>,

        #[command(flatten)]
        request: RequestArgs,
    },
    /// Print the latest output of the instances of a service
    #[command(after_long_help = "Examples:\n  node logs web --follow\n  node logs web --index 0 --tail 20")]
    Logs(show::LogsArgs),
}

const RUN: &str = "\
Examples:
  node run web --copies 3 --health http://:PORT/health -- ./web.py
  node run web --update -- ./web.py --new
  node run mailer --env-file mail.env -- sh -c 'exec ./mailer $MUTIRAO_INDEX'

Workers need --allow-exec, and the program must exist on their machines. Each
instance gets PORT, MUTIRAO_INDEX and MUTIRAO_FENCE in its environment.

The command waits until all instances are ready. The exit code is 1 if one fails
or an update is rolled back, and 6 if no worker takes them. The group goes on
trying until `node stop`.";

const APPLY: &str = "\
Examples:
  node apply fleet.toml --dry-run
  node apply fleet.toml --prune

The file has a table for each service. Its keys are the options of `node run`:

    [services.web]
    command = [\"./web.py\"]
    copies = 3
    health = \"http://:PORT/health\"";

type Outcome = Result<u8, Box<dyn Error>>;

pub(crate) fn run(command: FleetCommand) -> Outcome {
    let (change, args) = match command {
        FleetCommand::Run { name, update, args, settings } => match settings.declaration(name, update, "".as_ref()) {
            Ok(wish) => (if update { FleetChange::Update(wish) } else { FleetChange::Run(wish) }, args),
            Err(why) => return Ok(exit::error(exit::USAGE, why)),
        },
        FleetCommand::Scale { name, copies, args } => (FleetChange::Scale { name, copies }, args),
        FleetCommand::Stop { name, args } => (FleetChange::Stop { name }, args),
        FleetCommand::Apply { file, dry_run, prune, args } => {
            return match settings::read_fleet(&file) {
                Ok(wishes) => apply(wishes, dry_run, prune, &args),
                Err(why) => Ok(exit::error(exit::USAGE, format!("{}: {why}", file.display()))),
            };
        }
        FleetCommand::Ps { name, request } => {
            let (services, form) = (show::services(&mut request.to.open(), name.as_ref()), Form::here(request.json));
            let text = |services: Vec<ServiceView>| match name {
                Some(name) if services.is_empty() => CommandOutput::error(format!("there is no service `{name}`")),
                _ => show::table(&services, form).into(),
            };
            return Ok(CommandOutput::answer(services, form, text).print());
        }
        FleetCommand::Logs(args) => return Ok(show::logs(&args)?),
    };
    carry_out(vec![change], &args)
}

fn say(text: impl Into<String>) -> u8 {
    CommandOutput::line(text, exit::OK).print()
}

fn ask(master: &mut Connection, change: &FleetChange) -> Result<FleetChanged, AskError> {
    Ok(question(master, Body::FleetChange(Box::new(change.clone())), AGREEMENT)?.1)
}

/// Nothing is changed before the leader has checked every service of the file.
fn apply(wishes: Vec<Declaration>, dry_run: bool, prune: bool, args: &ChangeArgs) -> Outcome {
    let (mut master, mut changes) = (args.to.open(), Vec::new());
    let mut others = show::services(&mut master, None)?.1;
    for wish in wishes {
        let check = FleetChange::Apply(literal!(Declaration { dry_run: true, ..wish.clone() }));
        let lines = ask(&mut master, &check).map_err(|error| format!("{}: {error}", wish.name))?.changes;
        let is_new = others.extract_if(.., |service| service.name == wish.name).count() == 0;
        let verdict = match (is_new, lines.is_empty()) {
            (true, _) => "new",
            (false, true) => "unchanged",
            (false, false) => "changed",
        };
        let details: String = lines.iter().map(|line| format!("\n  {}", printable(line))).collect();
        say(format!("{}: {verdict}{details}", wish.name));
        changes.extend((!lines.is_empty()).then_some(FleetChange::Apply(wish)));
    }
    for ServiceView { name, .. } in others {
        say(format!("{name}: not in the file, {}", if prune { "so it is stopped" } else { "--prune would stop it" }));
        changes.extend(prune.then_some(FleetChange::Stop { name }));
    }
    if dry_run { Ok(exit::OK) } else { carry_out(changes, args) }
}

/// Makes the changes, and waits for their results.
fn carry_out(changes: Vec<FleetChange>, args: &ChangeArgs) -> Outcome {
    let (mut master, mut codes) = (args.to.open(), Vec::new());
    let revisions = changes.iter().map(|change| Ok(ask(&mut master, change)?.revision));
    for (change, revision) in changes.iter().zip(revisions.collect::<Result<Vec<u64>, AskError>>()?) {
        codes.push(match args.detach {
            true => say(format!("{}: the change is stored; `node ps` shows how it goes", change.name())),
            false => await_result(&mut master, change.name(), revision)?,
        });
    }
    Ok(codes.into_iter().filter(|code| *code != exit::OK).min().unwrap_or(exit::OK))
}

/// Waits until a service is settled or has failed, and tells its progress on standard error.
fn await_result(master: &mut Connection, name: &ServiceName, revision: u64) -> Result<u8, AskError> {
    let (mut told, mut answered, mut placed, mut restarts) = (String::new(), Instant::now(), Instant::now(), None);
    loop {
        let service = match show::services(master, Some(name)).map(|(_, mut services)| services.pop()) {
            Ok(Some(service)) => service,
            Ok(None) => return Ok(say(format!("{name} is stopped"))),
            Err(error) if error.retry() && answered.elapsed() < AWAY => {
                master.hang_up();
                sleep(Duration::from_millis(250));
                placed = Instant::now();
                continue;
            }
            Err(error) => return Err(error),
        };
        answered = Instant::now();
        let summary = show::summary(&service);
        let wanted = || service.instances.iter().filter(|it| it.revision == revision && it.index < service.copies);
        let current = || wanted().map(|it| (it.index, &it.report));
        let trouble = |state| {
            let (index, report) = current().find(|(_, report)| report.state == state && report.reason.is_some())?;
            Some(format!("{name}.{index}: {}", printable(report.reason.as_ref()?)))
        };
        // Earlier failures of a service that is only scaled are no news.
        let count: u64 = current().map(|(_, report)| u64::from(report.restarts)).sum();
        let has_failed = count > *restarts.get_or_insert(count) || current().any(|(_, it)| it.failures > 1);
        let more = format!("`node logs {name}` shows its output");
        if service.revision < revision {
            return Ok(exit::error(exit::FAILURE, format!("{summary}; {more}")));
        } else if service.revision > revision {
            return Ok(exit::error(exit::FAILURE, format!("{name} was changed again meanwhile")));
        } else if service.settled {
            return Ok(say(summary));
        } else if let Some(why) = trouble(InstanceState::Backoff).filter(|_| has_failed && !service.updating) {
            return Ok(exit::error(exit::FAILURE, format!("{why}; it is restarted until `node stop {name}`; {more}")));
        }
        match trouble(InstanceState::Pending) {
            Some(why) if placed.elapsed() >= NO_WORKER => {
                return Ok(exit::error(exit::UNFINISHED, format!("{why}; it starts when a worker takes it")));
            }
            Some(_) => {}
            None => placed = Instant::now(),
        }
        if told != summary {
            eprintln!("{summary}");
            told = summary;
        }
        sleep(Duration::from_millis(100));
    }
}
