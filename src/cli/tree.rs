//! Declares the command tree, and dispatches each command to its implementation.
//!
//! The help, completions, man page, `docs/commands` and the launcher's word list are all generated from this
//! declaration. A top-level command is either a frequently used verb or a noun, and nouns share the same subcommands:
//! `ls`, `show`, `set`, `run`, `rm`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use mutirao_cli_support::{CliResult, ProgramName};

use super::output::command_output::CommandOutput;
use super::{
    admin, app, batch, call, class, demo, doctor, each, help, history, job, lab, loan, lock, make, member, node, path,
    proxy, queue, setting, status, submit, tool, top, trash, undo, value, why,
};

#[derive(Debug, Subcommand)]
pub(super) enum RootCommand {
    /// Start or reconfigure a lab: a secured background master and worker
    Up(lab::up::UpArgs),
    /// Stop this machine's master and worker, keeping their data
    Down(lab::leave::LeaveArgs),
    /// Invite a machine, a user or another lab; or add and upgrade over SSH
    Invite(lab::invite::InviteArgs),
    /// Join a lab with an invitation
    Join(lab::join::JoinArgs),
    /// Run only a master, in the foreground; to start a lab, use `up`
    Master(Box<node::options::RunArgs>),
    /// Run only a worker, in the foreground; to join a lab, use `join`
    Worker(Box<node::worker::WorkerArgs>),
    /// Show heartbeats, an election and lending on this machine
    Demo(demo::DemoArgs),
    /// Show a node and its peers
    Status(status::StatusArgs),
    /// Monitor the whole cluster in the terminal
    Top(top::TopArgs),
    /// Explain why a job or batch waits or failed, or a worker is idle
    Why(why::WhyArgs),
    /// Search finished jobs, loans and failures, or report who used how much
    History(history::HistoryArgs),
    /// Check connections, credentials, clocks, disks, the sandbox and Slurm
    Doctor(doctor::DoctorArgs),
    /// Submit a job, or a file of jobs
    Submit(submit::SubmitArgs),
    /// Run a command for each input, in parallel on the workers
    Each(each::EachArgs),
    /// Run make, executing its recipes on the workers
    Make(make::MakeArgs),
    /// Call a service and print its result, or list the available services
    Call(call::CallArgs),
    /// Manage jobs
    #[command(subcommand)]
    Job(JobCommand),
    /// Manage batches of jobs
    #[command(subcommand)]
    Batch(batch::BatchCommand),
    /// List or delete the old versions of replaced files
    #[command(subcommand)]
    Trash(trash::TrashCommand),
    /// Manage queue weights and concurrency limits
    #[command(subcommand)]
    Queue(QueueCommand),
    /// Deploy long-running programs
    #[command(subcommand)]
    App(app::AppCommand),
    /// Run commands under a distributed lock
    #[command(subcommand)]
    Lock(LockCommand),
    /// Run commands on a schedule, like cron
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// Use the shared key-value store
    #[command(subcommand)]
    Value(value::ValuesCommand),
    /// Manage settings for all masters of a group
    #[command(subcommand)]
    Setting(setting::SettingsCommand),
    /// Manage masters and workers
    #[command(subcommand)]
    Member(MemberCommand),
    /// Manage lent and borrowed workers
    #[command(subcommand)]
    Loan(LoanCommand),
    /// Start a load balancer, or manage one
    Proxy(Box<Proxy>),
    /// Install, secure and back up a cluster
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Test and monitor students' programs
    #[command(subcommand)]
    Class(ClassCommand),
    /// Debugging, benchmarking and shell tools
    #[command(subcommand)]
    Tool(ToolCommand),
    /// Show help for a command, or the options of a master
    #[command(hide = true)]
    Help {
        /// A command such as submit, or `options` for the options of a master [default: an overview]
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum JobCommand {
    /// List jobs with their commands, times and exit codes
    Ls(job::ls::JobsArgs),
    /// Show the status or result of a job
    Show(job::show::ResultArgs),
    #[command(flatten)]
    Change(job::change::ChangeCommand),
    /// Restore the local files that a job's outputs replaced
    Undo(undo::JobUndoArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum QueueCommand {
    /// List the queues with their weights, limits and jobs
    Ls(queue::QueueArgs),
    /// Set the weight or the limit of a queue
    Set(queue::QueueSetArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum LockCommand {
    /// List the locks with their holders
    Ls(lock::lease::LeaseListArgs),
    /// Run a command under a lock, on one machine of the cluster at a time
    Run(lock::run::LockArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum ScheduleCommand {
    /// List the schedules with their next run, their last run and its result
    Ls(lock::lease::LeaseListArgs),
    /// Run a command on a schedule, on one of the machines where this is started
    Run(lock::run::ScheduleArgs),
    /// Unblock a schedule after a wrong clock recorded a run in the future
    Reset(lock::lease::ResetArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum MemberCommand {
    /// List the masters and workers of the cluster
    Ls(member::ls::MemberListArgs),
    #[command(flatten)]
    Control(member::drain::ControlCommand),
    #[command(flatten)]
    Group(member::group::GroupCommand),
    /// Print the healthy addresses of a service or master, one per line
    Resolve(member::masters::ResolveArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum LoanCommand {
    /// List the workers and slots that are lent and borrowed
    Ls(loan::LoansArgs),
    /// End a loan, returning the worker to its own master
    #[command(mut_arg("worker", |arg| arg.value_name("WORKER|LOAN").help("Name or id of the worker, or id of the loan")))]
    End(member::drain::ControlArgs),
    /// Stop lending this machine: guests are checkpointed and preempted
    Pause(loan::pause::PauseArgs),
    /// Resume lending this machine
    Resume,
}

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Proxy {
    #[command(subcommand)]
    command: Option<ProxyCommand>,

    #[command(flatten)]
    start: proxy::ProxyArgs,
}

#[derive(Debug, Subcommand)]
enum ProxyCommand {
    #[command(flatten)]
    Backend(proxy::backend::BackendCommand),
    /// Export the registered backends as nginx or HAProxy configuration
    Export(proxy::export::ExportArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum AdminCommand {
    /// Generate a secured cluster's configuration and installation steps
    Setup(admin::setup::SetupArgs),
    /// Generate a cluster secret
    Secret {
        /// The new file, which only you can read
        #[arg(value_name = "FILE", value_parser = path::parser())]
        file: PathBuf,
    },
    /// Issue an access token
    Token(admin::token::TokenArgs),
    /// Revoke a lab member, or a token and all tokens derived from it
    Revoke(admin::token::RevokeArgs),
    /// Create a certificate authority and the TLS certificates of a cluster
    Cert(admin::cert::CertArgs),
    /// Back up a running master to a file
    Backup(admin::backup::BackupArgs),
    /// Restore a stopped master from a backup
    Restore(admin::backup::RestoreArgs),
    /// Recover the intact jobs from a stopped master's damaged job log
    Salvage(admin::salvage::SalvageArgs),
    /// Try the command of --on-event with a test event
    TestEvent(super::node::test_event::TestEventArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum ClassCommand {
    /// Run the course's tests against a master or worker
    Check(class::check::ClassCheckArgs),
    /// Act as a master or worker to develop your own program against
    Partner(class::partner::PartnerArgs),
    /// Manage the 2026/2 course's manifests
    #[command(subcommand)]
    Manifest(class::course::manifest::ManifestCommand),
    /// Send tasks at a fixed rate to a 2026/2 course master
    Generate(class::course::generate::GenerateArgs),
    /// Time the same tasks locally, with and without a borrowed worker
    Compare(class::course::generate::CompareArgs),
    /// Show the reports of a class's masters on one dashboard
    Supervisor(class::supervisor::SupervisorArgs),
    /// Receive, check and show a 2026/2 class's reports
    #[command(mut_arg("port", |port| port.default_value("9100")))]
    #[command(after_long_help = "Examples:\n  node class collector --host 0.0.0.0 --insecure --output-dir reports")]
    Collector(class::supervisor::SupervisorArgs),
    /// Record two programs' messages, and draw a sequence diagram
    Record(class::record::ListenArgs),
    /// Replay a recording against a program, and report differences
    Replay(class::replay::ReplayArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum ToolCommand {
    /// Send JSON lines to a node and print its responses
    Send(tool::send::SendArgs),
    /// Connect a program to a master through standard input and output
    Bridge(tool::bridge::BridgeArgs),
    /// Solve and download a conda environment, and list its packages
    Conda(super::software::CondaArgs),
    /// Collect the packages of a project or environment, and list them
    Software(super::software::SoftwareArgs),
    /// Print why each file on standard input must stay in the lab
    #[command(hide = true)]
    Privacy(tool::privacy::PrivacyArgs),
    /// Measure the rate and latency of any server, over lines or HTTP
    Load(Box<tool::load::LoadArgs>),
    /// Simulate clusters with faults and check their invariants
    Simulate(tool::simulate::SimulateArgs),
    /// Run a local test cluster with jobs, or with proxied web servers
    Cluster(Box<demo::ClusterArgs>),
    /// Start a demo web server that identifies itself in responses
    Webserver(demo::DemoServer),
    #[command(flatten)]
    Describe(help::HelpCommand),
}

/// Prints the report of a command that has succeeded, and returns the exit code.
fn print(report: impl Into<CommandOutput>) -> u8 {
    report.into().print()
}

impl RootCommand {
    /// Whether the command waits for its own child processes, which other code must then not reap.
    #[cfg(target_os = "linux")]
    pub(super) fn waits_for_children(&self) -> bool {
        matches!(self, RootCommand::Up(_) | RootCommand::Invite(_) | RootCommand::Join(_) | RootCommand::Make(_))
            || matches!(self, RootCommand::Proxy(proxy) if matches!(proxy.command, Some(ProxyCommand::Export(_))))
    }

    /// Runs the command, and returns the exit code.
    pub(super) fn run(self, invoked_as: ProgramName) -> CliResult {
        match self {
            RootCommand::Up(args) => lab::up::up(&args).map(print),
            RootCommand::Down(args) if args.leave => lab::leave::run(&args).map(print),
            RootCommand::Down(_) => lab::up::down().map(print),
            RootCommand::Invite(args) => lab::invite::run(&args).map(print),
            RootCommand::Join(args) => lab::join::run(&args).map(print),
            RootCommand::Master(args) => node::run::run(*args),
            RootCommand::Worker(args) => node::worker::run(*args),
            RootCommand::Demo(args) => args.run(),
            RootCommand::Status(args) => status::run(&args),
            RootCommand::Top(args) => top::run(&args),
            RootCommand::Why(args) => Ok(why::run(&args)),
            RootCommand::History(args) => history::run(args),
            RootCommand::Doctor(args) => doctor::run(&args),
            RootCommand::Submit(args) => submit::run(args),
            RootCommand::Each(args) => each::run(args),
            RootCommand::Make(args) => make::run(&args),
            RootCommand::Call(args) => call::run(&args),
            RootCommand::Job(JobCommand::Ls(args)) => Ok(job::ls::run(&args)),
            RootCommand::Job(JobCommand::Show(args)) => job::show::run(&args),
            RootCommand::Job(JobCommand::Change(command)) => job::change::run(command),
            RootCommand::Job(JobCommand::Undo(args)) => args.run(),
            RootCommand::Trash(command) => Ok(trash::run(&command)?),
            RootCommand::Batch(command) => batch::run(command),
            RootCommand::Queue(QueueCommand::Ls(args)) => queue::list(&args),
            RootCommand::Queue(QueueCommand::Set(args)) => queue::set(&args),
            RootCommand::App(command) => app::run(command),
            RootCommand::Lock(LockCommand::Ls(args)) => Ok(lock::lease::list(&args, lock::lease::LeaseKind::Lock)),
            RootCommand::Lock(LockCommand::Run(args)) => args.run(),
            RootCommand::Schedule(ScheduleCommand::Run(args)) => args.run(),
            RootCommand::Schedule(ScheduleCommand::Ls(args)) => {
                Ok(lock::lease::list(&args, lock::lease::LeaseKind::Schedule))
            }
            RootCommand::Schedule(ScheduleCommand::Reset(args)) => Ok(lock::lease::run_reset(&args)),
            RootCommand::Value(command) => value::run(&command),
            RootCommand::Setting(command) => Ok(setting::run(command)),
            RootCommand::Member(MemberCommand::Ls(args)) => member::ls::run(&args),
            RootCommand::Member(MemberCommand::Control(command)) => member::drain::run(command),
            RootCommand::Member(MemberCommand::Group(command)) => Ok(member::group::run(command)),
            RootCommand::Member(MemberCommand::Resolve(args)) => member::masters::resolve(&args),
            RootCommand::Loan(LoanCommand::Ls(args)) => loan::run(&args),
            RootCommand::Loan(LoanCommand::Pause(args)) => loan::pause::pause(&args),
            RootCommand::Loan(LoanCommand::Resume) => loan::pause::resume(),
            RootCommand::Loan(LoanCommand::End(args)) => {
                member::drain::run(member::drain::ControlCommand::Release(args))
            }
            RootCommand::Proxy(args) => match args.command {
                None => proxy::run(&args.start),
                Some(ProxyCommand::Backend(command)) => proxy::backend::run(command),
                Some(ProxyCommand::Export(args)) => proxy::export::run(&args),
            },
            RootCommand::Admin(AdminCommand::Setup(args)) => args.create().map(print),
            RootCommand::Admin(AdminCommand::Secret { file }) => admin::token::secret(&file),
            RootCommand::Admin(AdminCommand::Token(args)) => admin::token::run(args),
            RootCommand::Admin(AdminCommand::Revoke(args)) => admin::token::run_revoke(args),
            RootCommand::Admin(AdminCommand::Cert(args)) => Ok(admin::cert::run(&args)),
            RootCommand::Admin(AdminCommand::Backup(args)) => admin::backup::backup(&args),
            RootCommand::Admin(AdminCommand::Restore(args)) => admin::backup::restore(&args).map(print),
            RootCommand::Admin(AdminCommand::Salvage(args)) => admin::salvage::salvage(&args).map(print),
            RootCommand::Admin(AdminCommand::TestEvent(args)) => super::node::test_event::run(&args),
            RootCommand::Class(ClassCommand::Check(args)) => class::check::run(args),
            RootCommand::Class(ClassCommand::Partner(args)) => class::partner::run(args),
            RootCommand::Class(ClassCommand::Manifest(command)) => {
                class::course::finish(class::course::manifest::run(command))
            }
            RootCommand::Class(ClassCommand::Generate(args)) => {
                class::course::finish(class::course::generate::generate(args))
            }
            RootCommand::Class(ClassCommand::Compare(args)) => {
                class::course::finish(class::course::generate::compare(args))
            }
            RootCommand::Class(ClassCommand::Supervisor(args) | ClassCommand::Collector(args)) => {
                class::supervisor::run(args)
            }
            RootCommand::Class(ClassCommand::Record(args)) => class::record::run(&args),
            RootCommand::Class(ClassCommand::Replay(args)) => class::replay::run(args),
            RootCommand::Tool(ToolCommand::Send(args)) => tool::send::run(&args),
            RootCommand::Tool(ToolCommand::Bridge(args)) => tool::bridge::run(&args),
            RootCommand::Tool(ToolCommand::Conda(args)) => super::software::run_conda(&args),
            RootCommand::Tool(ToolCommand::Software(args)) => super::software::run(&args),
            RootCommand::Tool(ToolCommand::Privacy(args)) => tool::privacy::run(&args),
            RootCommand::Tool(ToolCommand::Load(args)) => tool::load::run(&args),
            RootCommand::Tool(ToolCommand::Simulate(args)) => tool::simulate::run(&args),
            RootCommand::Tool(ToolCommand::Cluster(args)) => demo::run(&args),
            RootCommand::Tool(ToolCommand::Webserver(server)) => server.run(),
            RootCommand::Tool(ToolCommand::Describe(command)) => help::run(command, invoked_as),
            RootCommand::Help { topic } => Ok(help::help(&topic, invoked_as)),
        }
    }
}
