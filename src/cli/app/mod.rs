//! `mutirao app run`, `ls`, `scale`, `rm`, `apply` and `logs`: manage apps, the programs that the cluster keeps
//! running.

mod dotenv;
mod logs;
mod settings;
mod show;
pub(crate) mod why;

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use mutirao_cli_support::option_types::whole_number;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::files::apps::AppArchive;
use mutirao_client::question::{CONSENSUS_TIMEOUT, question};
use mutirao_os::PROGRAM;
use mutirao_wire::apps::{AppChange, AppChanged, AppView, DEFAULT_LEASE, Declaration, InstanceState, MAX_INSTANCES};
use mutirao_wire::text::printable;
use mutirao_wire::time::Seconds;
use mutirao_wire::{AppName, Body, ErrorCode};
use serde_json::json;
use settings::{AppSettingsArgs, PreparedApp, parse_name};

use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::{exit, path};

/// How long a command waits for an instance to be placed on a worker, and how long it retries a master that may be
/// restarting.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(3);
const MASTER_TIMEOUT: Duration = Duration::from_secs(60);

/// A hint shown after a rollback, because a program with a fixed port fails while its old instance is running.
const FIXED_PORT_HINT: &str = "a program that always listens on the same port needs --port";

#[derive(Args, Debug)]
#[command(mut_arg("json", |arg| arg.help("Print a line of JSON with the state of each app")))]
pub(crate) struct AppChangeArgs {
    /// Exit as soon as the change is stored
    #[arg(long, short)]
    detach: bool,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AppCommand {
    /// Keep a command running on the workers, or start a rolling update
    #[command(after_long_help = RUN_HELP)]
    Run {
        /// Name of the app
        #[arg(value_parser = parse_name)]
        name: AppName,

        /// Do a rolling update; rolls back if an instance fails. Omitted options keep their values
        #[arg(long)]
        update: bool,

        #[command(flatten)]
        args: AppChangeArgs,

        #[command(flatten)]
        settings: Box<AppSettingsArgs>,
    },
    /// Change the number of instances of an app
    #[command(after_long_help = "Examples:\n  node app scale web 5")]
    Scale {
        /// Name of the app
        #[arg(value_parser = parse_name)]
        name: AppName,

        /// Number of instances, 0 to 100
        #[arg(value_name = "INSTANCES", value_parser = whole_number::<u32>(0..=MAX_INSTANCES))]
        copies: u32,

        #[command(flatten)]
        args: AppChangeArgs,
    },
    /// Stop all instances of an app, and remove it
    #[command(after_long_help = "Examples:\n  node app rm web")]
    #[command(name = "rm")]
    Stop {
        /// Name of the app
        #[arg(value_parser = parse_name)]
        name: AppName,

        #[command(flatten)]
        args: AppChangeArgs,
    },
    /// Make the running apps match a file, and show the changes
    #[command(after_long_help = APPLY_HELP)]
    Apply {
        /// TOML file that defines the apps
        #[arg(value_parser = path::parser())]
        file: PathBuf,

        /// Only show the differences
        #[arg(long)]
        dry_run: bool,

        /// Also stop the apps that are not in the file
        #[arg(long)]
        prune: bool,

        #[command(flatten)]
        args: AppChangeArgs,
    },
    /// List app instances, and why any are not running
    #[command(after_long_help = "Examples:\n  node app ls\n  node app ls web --json")]
    #[command(name = "ls")]
    Ps {
        /// Only this app
        #[arg(value_parser = parse_name)]
        name: Option<AppName>,

        #[command(flatten)]
        request: RequestArgs,
    },
    /// Print the recent output of an app's instances
    #[command(after_long_help = "Examples:\n  node app logs web --follow\n  node app logs web --index 0 --tail 20")]
    Logs(logs::LogsArgs),
}

const RUN_HELP: &str = "\
Examples:
  node app run web --instances 3 --keep-running --health http://:PORT/health -- ./web.py
  node app run web --update -- ./web.py --new
  node app run docs --input site --workdir site --port 8080 -- python3 -m http.server 8080
  node app run mailer --env-file mail.env -- sh -c 'exec ./mailer $MUTIRAO_INDEX'

Workers need --allow-exec, and the program must exist on their machines or come
with --input. It must stay in the foreground. Each instance gets PORT,
MUTIRAO_INDEX and MUTIRAO_FENCE in its environment.

The command waits until all instances are ready. The exit code is 1 if one fails
or an update is rolled back, and 6 if no worker can run them. The cluster keeps
trying until `node app rm`.";

const APPLY_HELP: &str = "\
Examples:
  node app apply apps.toml --dry-run
  node app apply apps.toml --prune

The file has a table for each app. Its keys are the options of `node app run`:

    [apps.web]
    command = [\"./web.py\"]
    instances = 3
    health = \"http://:PORT/health\"";

pub(crate) fn run(command: AppCommand) -> CliResult {
    let (change, args) = match command {
        AppCommand::Run { name, update, args, settings } => match settings.declaration(name, update, "".as_ref()) {
            Ok((declaration, archive)) => {
                let change = if update { AppChange::Update(declaration) } else { AppChange::Run(declaration) };
                return apply_changes(vec![change], archive.as_slice(), &args);
            }
            Err(why) => return Err(CommandError::usage(why)),
        },
        AppCommand::Scale { name, copies, args } => (AppChange::Scale { name, copies }, args),
        AppCommand::Stop { name, args } => (AppChange::Stop { name }, args),
        AppCommand::Apply { file, dry_run, prune, args } => {
            return match settings::read_apps(&file) {
                Ok(declarations) => apply(declarations, dry_run, prune, &args),
                Err(why) => Err(CommandError::usage(format!("{}: {why}", file.display()))),
            };
        }
        AppCommand::Ps { name, request } => {
            let apps = show::fetch_apps(&mut request.to.open(), name.as_ref());
            let style = OutputStyle::for_stdout(request.json);
            let text = |apps: Vec<AppView>| match name {
                Some(name) if apps.is_empty() => {
                    CommandOutput::error(format!("there is no app `{name}`; `{PROGRAM} app ls` lists them"))
                }
                _ => show::table(&apps, style).into(),
            };
            return Ok(CommandOutput::answer(apps, style, text).print());
        }
        AppCommand::Logs(args) => {
            return logs::logs(&args).map_err(|error| match error.is_code(&ErrorCode::NotFound) {
                true => format!("{error}\nto see a job's output: {PROGRAM} job show {}", args.name).into(),
                false => error.into(),
            });
        }
    };
    apply_changes(vec![change], &[], &args)
}

impl AppChangeArgs {
    /// Prints the outcome of a change to an app. `text` is the message for people, and `state` is the `STATE` value in
    /// the JSON output.
    fn report(&self, name: &AppName, state: &str, text: String) -> u8 {
        self.request
            .style()
            .text_or_json(&text, &json!({"NAME": name.as_str(), "STATE": state, "DETAIL": text}))
            .print()
    }
}

fn send_change(master: &mut Connection, change: &AppChange) -> Result<AppChanged, AskError> {
    Ok(question(master, Body::AppChange(Box::new(change.clone())), CONSENSUS_TIMEOUT)?.1)
}

/// Applies the apps declared in a file. Nothing is changed until the leader has validated all of them.
fn apply(declarations: Vec<PreparedApp>, dry_run: bool, prune: bool, args: &AppChangeArgs) -> CliResult {
    let mut master = args.request.to.open();
    let mut changes = Vec::new();
    let mut others = show::fetch_apps(&mut master, None)?.1;
    let mut archives = Vec::new();
    for (declaration, archive) in declarations {
        // Send the files even for an unchanged app, in case the masters have lost them.
        archives.extend(archive);
        let check = AppChange::Apply(Declaration { dry_run: true, ..declaration.clone() });
        let lines = send_change(&mut master, &check).map_err(|error| format!("{}: {error}", declaration.name))?.changes;
        let is_new = others.extract_if(.., |app| app.name == declaration.name).count() == 0;
        let verdict = match (is_new, lines.is_empty()) {
            (true, _) => "new",
            (false, true) => "unchanged",
            (false, false) => "changed",
        };
        let details: String = lines.iter().map(|line| format!("\n  {}", printable(line))).collect();
        args.report(&declaration.name, verdict, format!("{}: {verdict}{details}", declaration.name));
        changes.extend((!lines.is_empty()).then_some(AppChange::Apply(declaration)));
    }
    for AppView { name, .. } in others {
        args.report(
            &name,
            "unlisted",
            format!("{name}: not in the file, {}", if prune { "so it is stopped" } else { "--prune would stop it" }),
        );
        changes.extend(prune.then_some(AppChange::Stop { name }));
    }
    if dry_run { Ok(exit::OK) } else { apply_changes(changes, &archives, args) }
}

/// Warns that the app stops without a majority of masters, unless the user has set `--keep-running` either way.
fn warn_about_lease(change: &AppChange) {
    if let AppChange::Run(declaration) | AppChange::Apply(declaration) = change
        && declaration.keep_running.is_none()
    {
        let silence = Seconds(declaration.lease.unwrap_or(DEFAULT_LEASE) / 10 * 7);
        let name = &declaration.name;
        eprintln!(
            "note: as a precaution, {name} stops after {silence} s without a majority of the masters; --keep-running prevents that"
        );
    }
}

/// Uploads the apps' input files, sends the changes to the master, and waits until each app has settled or failed.
fn apply_changes(changes: Vec<AppChange>, archives: &[AppArchive], args: &AppChangeArgs) -> CliResult {
    let mut master = args.request.to.open();
    let mut codes = Vec::new();
    let holds: Result<Vec<_>, _> = archives.iter().map(|archive| archive.send(&mut master)).collect();
    let holds = holds.map_err(|error| format!("the inputs were not sent, and nothing was changed: {error}"))?;
    let revisions = changes.iter().map(|change| match (send_change(&mut master, change), change) {
        // People who type `stop NAME` often mean a job or a batch.
        (Err(error), AppChange::Stop { name }) if error.is_code(&ErrorCode::NotFound) => {
            Err(CommandError::from(error).with_hint(format!("to stop a job or batch: {PROGRAM} job cancel {name}")))
        }
        (answer, _) => Ok(answer?.revision),
    });
    let revisions = revisions.collect::<CliResult<Vec<u64>>>()?;
    drop(holds);
    for (change, revision) in changes.iter().zip(revisions) {
        warn_about_lease(change);
        codes.push(match args.detach {
            true => args.report(
                change.name(),
                "stored",
                format!("{}: the change is stored; `{PROGRAM} app ls` shows its progress", change.name()),
            ),
            false => await_result(&mut master, change.name(), revision, args)?,
        });
    }
    Ok(codes.into_iter().filter(|code| *code != exit::OK).min().unwrap_or(exit::OK))
}

/// Waits until an app has settled or failed, and reports its progress on standard error.
fn await_result(master: &mut Connection, name: &AppName, revision: u64, args: &AppChangeArgs) -> CliResult {
    let mut last_summary = String::new();
    let mut answered = Instant::now();
    let mut placed = Instant::now();
    let mut restarts = None;
    loop {
        let app = match show::fetch_apps(master, Some(name)).map(|(_, mut apps)| apps.pop()) {
            Ok(Some(app)) => app,
            Ok(None) => return Ok(args.report(name, "removed", format!("{name} is stopped"))),
            Err(error) if error.is_retryable_read() && answered.elapsed() < MASTER_TIMEOUT => {
                master.disconnect();
                sleep(Duration::from_millis(250));
                placed = Instant::now();
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        answered = Instant::now();
        let summary = show::summary(&app);
        let wanted = || app.instances.iter().filter(|it| it.revision == revision && it.index < app.copies);
        let current = || wanted().map(|it| (it.index, &it.report));
        let problem = |state| {
            let (index, report) = current().find(|(_, report)| report.state == state && report.reason.is_some())?;
            Some(format!("{name}.{index}: {}", printable(report.reason.as_ref()?)))
        };
        // Scaling keeps the existing instances, which may have restarted in the past. Count only the restarts since the
        // first poll.
        let count: u64 = current().map(|(_, report)| u64::from(report.restarts)).sum();
        let has_failed = count > *restarts.get_or_insert(count) || current().any(|(_, it)| it.failures > 1);
        let more = format!("`{PROGRAM} app logs {name}` shows its output");
        if app.revision < revision {
            return Err(format!("{summary}; {more}; {FIXED_PORT_HINT}").into());
        } else if app.revision > revision {
            return Err(format!(
                "{name} was changed again by another command while this one waited; `{PROGRAM} app ls` \
                     shows its current state"
            )
            .into());
        } else if app.settled {
            return Ok(args.report(name, "ready", summary));
        } else if let Some(why) = problem(InstanceState::Backoff).filter(|_| has_failed && !app.updating) {
            return Err(
                format!("{why}; the app keeps restarting until you run `{PROGRAM} app rm {name}`; {more}").into()
            );
        }
        match problem(InstanceState::Pending) {
            Some(why) if placed.elapsed() >= PLACEMENT_TIMEOUT => {
                return Err(CommandError::new(
                    exit::UNFINISHED,
                    format!("{why}; the app starts when a worker is available"),
                ));
            }
            Some(_) => {}
            None => placed = Instant::now(),
        }
        // Skip the progress line once all instances are ready, because the same summary is about to be printed as the
        // result.
        let ready = current().filter(|(_, report)| report.state == InstanceState::Ready).count();
        let is_complete = ready == app.instances.len() && ready == app.copies as usize && !app.updating;
        if last_summary != summary && !is_complete {
            eprintln!("{summary}");
            last_summary = summary;
        }
        sleep(Duration::from_millis(100));
    }
}
