//! The tree of commands, and the function behind each of them.
//!
//! This is the only declaration of the commands: the help, the completions, the man page, `docs/commands.md` and the
//! words of the launcher derive from it. The first word is a verb for every day or a noun, and nouns use the same
//! subcommands for the same things: `ls`, `show`, `set`, `run`, `rm`. Earlier spellings are in
//! [`super::old_spellings`].

use std::error::Error;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use mutirao_cli_support::ProgramName;

use super::{
    admin, app, batch, call, class, demo, doctor, each, exit, help, history, job, lab, loan, lock, make, member, node,
    path, proxy, queue, setting, status, submit, tool, top, trash, undo, value, why,
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Start a lab in the background, or change this machine's options
    Up(lab::up::UpArgs),
    /// Stop this machine's master and worker, keeping their data
    Down(lab::leave::LeaveArgs),
    /// Create an invitation for a machine, a user or another lab
    Invite(lab::invite::InviteArgs),
    /// Join a lab with an invitation
    Join(lab::join::JoinArgs),
    /// Start a master, which accepts jobs and assigns them to its workers
    Master(Box<node::options::RunArgs>),
    /// Start a worker, which runs a master's jobs
    Worker(Box<node::worker::WorkerArgs>),
    /// Show heartbeats, an election and lending on this machine
    Demo(demo::DemoArgs),
    /// Show a node and its peers
    Status(status::StatusArgs),
    /// Monitor the whole cluster in the terminal
    Top(top::TopArgs),
    /// Explain the state of a job, worker or peer, or list recent decisions
    Why(why::WhyArgs),
    /// Search finished jobs, loans, elections and failures on all masters
    History(history::HistoryArgs),
    /// Diagnose network, clock and secret problems of a node and its peers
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
    Job(Job),
    /// Manage batches of jobs
    #[command(subcommand)]
    Batch(batch::BatchCommand),
    /// List or delete the old versions of replaced files
    #[command(subcommand)]
    Trash(trash::TrashCommand),
    /// Manage queue weights and concurrency limits
    #[command(subcommand)]
    Queue(Queue),
    /// Deploy long-running programs
    #[command(subcommand)]
    App(app::AppCommand),
    /// Run commands under a distributed lock
    #[command(subcommand)]
    Lock(Lock),
    /// Run commands on a schedule, like cron
    #[command(subcommand)]
    Schedule(Schedule),
    /// Use the shared key-value store
    #[command(subcommand)]
    Value(value::ValuesCommand),
    /// Manage settings for all masters of a group
    #[command(subcommand)]
    Setting(setting::SettingsCommand),
    /// Manage masters and workers
    #[command(subcommand)]
    Member(Member),
    /// Manage lent and borrowed workers
    #[command(subcommand)]
    Loan(Loan),
    /// Start a load balancer, or manage one
    Proxy(Box<Proxy>),
    /// Install, secure and back up a cluster
    #[command(subcommand)]
    Admin(Admin),
    /// Test and monitor students' programs
    #[command(subcommand)]
    Class(Class),
    /// Debugging, benchmarking and shell tools
    #[command(subcommand)]
    Tool(Tool),
    /// Show help for a command, or the options of a master
    #[command(hide = true)]
    Help {
        /// A command such as submit, or `options` for the options of a master [default: an overview]
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Job {
    /// List jobs with their commands, times and exit codes
    Ls(job::ls::JobsArgs),
    /// Show the status or result of a job
    Show(job::show::ResultArgs),
    #[command(flatten)]
    Change(job::change::ChangeCommand),
    /// Restore the local files that saving a job has changed
    Undo(undo::JobUndoArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Queue {
    /// List the queues with their weights, limits and jobs
    Ls(queue::QueueArgs),
    /// Set the weight or the limit of a queue
    #[command(group = clap::ArgGroup::new("change").args(["weight", "limit"]).multiple(true).required(true))]
    #[command(mut_arg("name", |name| name.required(true).help("A queue, or a batch that was submitted without --queue")))]
    Set(queue::QueueArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Lock {
    /// List the locks with their holders
    Ls(lock::lease::ListArgs),
    /// Run a command under a lock, on one machine of the cluster at a time
    Run(lock::run::HolderArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Schedule {
    /// List the schedules with their next run, their last run and its result
    Ls(lock::lease::ListArgs),
    /// Run a command on a schedule, on one of the machines where this is started
    #[command(mut_group("schedule", |times| times.required(true)), mut_arg("wait", |wait| wait.hide(true)))]
    #[command(after_long_help = lock::run::SCHEDULE_HELP)]
    Run(lock::run::HolderArgs),
    /// Resume a schedule after a clock that was ahead has claimed a run in the future
    Reset(lock::lease::ResetArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Member {
    /// List the masters and workers of the cluster
    Ls(member::ls::ListArgs),
    #[command(flatten)]
    Control(member::drain::ControlCommand),
    #[command(flatten)]
    Group(member::group::GroupCommand),
    /// Print the healthy addresses of a service or master, one per line
    Resolve(member::masters::ResolveArgs),
    /// List the masters of the cluster, or those that offer a service
    #[command(hide = true)]
    Masters(member::masters::NodesArgs),
    /// Show the workers of a master
    #[command(hide = true)]
    Workers(member::workers::WorkersArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Loan {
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
    /// Write the registered backends as a section for nginx or HAProxy
    Export(proxy::export::ExportArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Admin {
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
}

#[derive(Debug, Subcommand)]
pub(super) enum Class {
    /// Run the course's tests against a master or worker
    Check(class::check::CheckArgs),
    /// Act as a master or worker to develop your own program against
    Partner(class::partner::PartnerArgs),
    /// Manage the team manifests of 2026/2
    #[command(subcommand)]
    Manifest(class::course::manifest::ManifestCommand),
    /// Send tasks at a fixed rate to any master of 2026/2
    Generate(class::course::generate::GenerateArgs),
    /// Time the same tasks locally, with and without a borrowed worker
    Compare(class::course::generate::CompareArgs),
    /// Show the reports of a class's masters on one dashboard
    Supervisor(class::supervisor::SupervisorArgs),
    /// Receive, check and show the reports of a class of 2026/2
    #[command(mut_arg("port", |port| port.default_value("9100")))]
    #[command(after_long_help = "Examples:\n  node class collector --host 0.0.0.0 --insecure --output-dir reports")]
    Collector(class::supervisor::SupervisorArgs),
    /// Record two programs' messages, and draw a sequence diagram
    Record(class::record::ListenArgs),
    /// Replay a recording against a program, and report differences
    Replay(class::replay::ReplayArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum Tool {
    /// Send lines to a node and print its responses
    Send(tool::send::SendArgs),
    /// Connect a program to a master through standard input and output
    Bridge(tool::bridge::BridgeArgs),
    /// Solve and download a conda environment, and list its packages
    Conda(super::conda::CondaArgs),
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

fn failed(error: Box<dyn Error>) -> u8 {
    exit::error(exit::FAILURE, error)
}

impl Command {
    /// Whether the command takes the exit status of a child process by itself, so that no other code may reap it.
    #[cfg(target_os = "linux")]
    pub(super) fn waits_for_children(&self) -> bool {
        matches!(self, Command::Up(_) | Command::Join(_) | Command::Make(_))
            || matches!(self, Command::Proxy(proxy) if matches!(proxy.command, Some(ProxyCommand::Export(_))))
    }

    /// Runs the command, and returns the exit code.
    pub(super) fn run(self, called: ProgramName) -> u8 {
        match self {
            Command::Up(args) => lab::finish(lab::up::up(&args)),
            Command::Down(args) if args.leave => lab::finish(lab::leave::run(&args)),
            Command::Down(_) => lab::finish(lab::up::down()),
            Command::Invite(args) => lab::finish(lab::invite::run(&args)),
            Command::Join(args) => lab::finish(lab::join::run(&args)),
            Command::Master(args) => node::run::run(*args),
            Command::Worker(args) => node::worker::run(*args),
            Command::Demo(args) => args.run(),
            Command::Status(args) => status::run(&args),
            Command::Top(args) => top::run(&args),
            Command::Why(args) => why::run(&args),
            Command::History(args) => history::run(args),
            Command::Doctor(args) => doctor::run(&args),
            Command::Submit(args) => submit::run(args).unwrap_or_else(submit::progress::Failure::report),
            Command::Each(args) => each::run(args).unwrap_or_else(submit::progress::Failure::report),
            Command::Make(args) => make::run(&args).unwrap_or_else(|error| exit::error(exit::FAILURE, error)),
            Command::Call(args) => call::run(&args),
            Command::Job(Job::Ls(args)) => job::ls::run(&args),
            Command::Job(Job::Show(args)) => job::show::run(&args),
            Command::Job(Job::Change(command)) => job::change::run(command),
            Command::Job(Job::Undo(args)) => args.run(),
            Command::Trash(command) => trash::run(&command).unwrap_or_else(|error| exit::error(exit::FAILURE, error)),
            Command::Batch(command) => batch::run(command).unwrap_or_else(failed),
            Command::Queue(Queue::Ls(args) | Queue::Set(args)) => queue::run(&args).unwrap_or_else(failed),
            Command::App(command) => app::run(command).unwrap_or_else(failed),
            Command::Lock(Lock::Ls(args)) => lock::lease::list(&args, lock::lease::Kind::Lock),
            Command::Lock(Lock::Run(args)) | Command::Schedule(Schedule::Run(args)) => lock::run::run(args),
            Command::Schedule(Schedule::Ls(args)) => lock::lease::list(&args, lock::lease::Kind::Schedule),
            Command::Schedule(Schedule::Reset(args)) => lock::lease::run_reset(&args),
            Command::Value(command) => value::run(&command),
            Command::Setting(command) => setting::run(command),
            Command::Member(Member::Ls(args)) => member::ls::run(&args),
            Command::Member(Member::Control(command)) => member::drain::run(command),
            Command::Member(Member::Group(command)) => member::group::run(command),
            Command::Member(Member::Resolve(args)) => member::masters::resolve(&args),
            Command::Member(Member::Masters(args)) => member::masters::list(&args),
            Command::Member(Member::Workers(args)) => member::workers::run(&args),
            Command::Loan(Loan::Ls(args)) => loan::run(&args),
            Command::Loan(Loan::Pause(args)) => loan::pause::pause(&args),
            Command::Loan(Loan::Resume) => loan::pause::resume(),
            Command::Loan(Loan::End(args)) => member::drain::run(member::drain::ControlCommand::Release(args)),
            Command::Proxy(args) => match args.command {
                None => proxy::run(&args.start),
                Some(ProxyCommand::Backend(command)) => proxy::backend::run(command),
                Some(ProxyCommand::Export(args)) => proxy::export::run(&args),
            },
            Command::Admin(Admin::Setup(args)) => admin::setup::run(&args),
            Command::Admin(Admin::Secret { file }) => admin::token::secret(&file),
            Command::Admin(Admin::Token(args)) => admin::token::run(args),
            Command::Admin(Admin::Revoke(args)) => admin::token::run_revoke(args),
            Command::Admin(Admin::Cert(args)) => admin::cert::run(&args),
            Command::Admin(Admin::Backup(args)) => admin::backup::backup(&args),
            Command::Admin(Admin::Restore(args)) => admin::backup::restore(&args),
            Command::Class(Class::Check(args)) => class::check::run(args),
            Command::Class(Class::Partner(args)) => class::partner::run(args),
            Command::Class(Class::Manifest(command)) => class::course::finish(class::course::manifest::run(command)),
            Command::Class(Class::Generate(args)) => class::course::finish(class::course::generate::generate(args)),
            Command::Class(Class::Compare(args)) => class::course::finish(class::course::generate::compare(args)),
            Command::Class(Class::Supervisor(args) | Class::Collector(args)) => class::supervisor::run(args),
            Command::Class(Class::Record(args)) => class::record::run(&args).err().unwrap_or(exit::OK),
            Command::Class(Class::Replay(args)) => class::replay::run(args).err().unwrap_or(exit::OK),
            Command::Tool(Tool::Send(args)) => tool::send::run(&args),
            Command::Tool(Tool::Bridge(args)) => tool::bridge::run(&args).unwrap_or_else(failed),
            Command::Tool(Tool::Conda(args)) => super::conda::run(&args),
            Command::Tool(Tool::Load(args)) => tool::load::run(&args),
            Command::Tool(Tool::Simulate(args)) => tool::simulate::run(&args),
            Command::Tool(Tool::Cluster(args)) => demo::run(&args),
            Command::Tool(Tool::Webserver(server)) => server.run(),
            Command::Tool(Tool::Describe(command)) => help::run(command, called),
            Command::Help { topic } => help::help(&topic, called),
        }
    }
}
