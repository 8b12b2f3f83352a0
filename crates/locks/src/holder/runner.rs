//! The I/O driver for the lock state machine: it executes the candidate's outputs, and feeds events back to it. Each
//! thread waits for one kind of event.
//!
//! The *candidate* is that state machine, which competes for the lease.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, CommandError, ProgramName, credentials, exit};
use mutirao_client::ask::{encode_line, refusal};
use mutirao_client::connection::{Connection, ConnectionError};
use mutirao_process::tree::{self, KillSchedule, ProcessTree, TreeOptions};
use mutirao_wire as wire;
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, Body, Message};

use super::alarm::{AlarmThread, now, process_start};
use super::known_group::KnownGroup;
use super::limits::StopDeadlines;
use super::recorder::ScheduleRecorder;
use super::requests::CandidateRequest;
use super::schedule::{TickSchedule, vixie_warning};
use super::state_machine::LockCandidate;
use super::{
    CandidateAnswer, CandidateConfig, CandidateInput, CandidateOutput, ClockPair, CommandEnd, LockOptions, os, program,
};

/// Longest host name in a holder name, in bytes.
const HOST_BYTES: usize = 64;

/// [`LockOptions::subcommand`] and [`LockOptions::json`], for all threads that show messages.
static MESSAGE_FORMAT: OnceLock<(&str, bool)> = OnceLock::new();

/// Runs the command whenever the lease is held, until the command ends.
pub(crate) fn run(options: &LockOptions, grace: Duration) -> CliResult {
    MESSAGE_FORMAT.get_or_init(|| (options.subcommand, options.json));
    let started = process_start();
    let schedule = if options.at.is_empty() && options.cron.is_empty() {
        options.every.map(|every| TickSchedule::Every(every.as_secs()))
    } else {
        let calendar =
            TickSchedule::calendar(&options.at, &options.cron, options.zone.as_deref(), started.unix.as_secs());
        Some(calendar.map_err(CommandError::usage)?)
    };
    for warning in options.cron.iter().filter_map(|text| vixie_warning(text, started.unix.as_secs())) {
        print_message(&warning);
    }
    let Some(command) = options.command.first() else { return Ok(exit::USAGE) };
    let program = match program::check(command) {
        Ok(program) => program,
        Err((code, why)) => {
            print_message(&why);
            return Ok(code);
        }
    };
    if let Some(word) = program::changes_user(&options.command) {
        print_message(&format!(
            "warning: `{word}` runs the command as another user, so this process cannot stop it. `{}` stays held while the command runs, but \
             if no master can be reached for {}, another holder may start its own command at the same time. To avoid this, change the user \
             first: {word} ... {} {} ...",
            options.name,
            DurationArg(options.ttl),
            ProgramName::current().as_str(),
            options.subcommand
        ));
    }
    let mut nodes: Vec<Address> = Vec::new();
    for node in &options.masters {
        if !nodes.contains(node) {
            nodes.push(node.clone());
        }
    }
    let config = CandidateConfig {
        name: options.name.clone(),
        ttl: options.ttl,
        grace,
        holder: holder_name(),
        timetable: schedule.map(|schedule| (schedule, options.missed)),
        wait: options.wait,
    };
    match CandidateRunner::start(options, program, config, nodes, started) {
        Ok((runner, events)) => Ok(runner.run(&events)),
        Err(error) => {
            print_message(&format!("error: {error}"));
            Ok(exit::FAILURE)
        }
    }
}

/// Shows a message to the user.
pub(super) fn print_message(text: &str) {
    let line = match MESSAGE_FORMAT.get().copied().unwrap_or_default() {
        (_, true) => serde_json::json!({"DETAIL": text}).to_string(),
        (spelling, false) => format!("{} {spelling}: {text}", ProgramName::current().as_str()),
    };
    // Ignore write errors, so that a closed standard error does not stop the command.
    let _: io::Result<()> = writeln!(io::stderr(), "{}", one_line(&line));
}

/// Unique name of this process as a holder.
fn holder_name() -> String {
    let mut host = sysinfo::System::host_name().unwrap_or_else(|_| "host".to_owned());
    host.retain(|letter| letter.is_ascii_graphic());
    host.truncate(HOST_BYTES);
    let random = uuid::Uuid::new_v4().simple().to_string();
    format!("{host}-{}-{}", std::process::id(), &random[..8])
}

/// A running command.
struct LeasedCommand {
    run: u64,
    tree: ProcessTree,
    /// The command's processes that now run as another user, and so cannot be signalled.
    unstoppable: Vec<String>,
    /// Whether this process killed the watchdog.
    killed: bool,
}

struct CandidateRunner<'a> {
    candidate: LockCandidate,
    options: &'a LockOptions,
    /// The program to start: its name as typed on Unix, and the path at which it was found on Windows.
    program: OsString,
    /// Time between TERM and KILL.
    grace: Duration,
    /// Process group that the command shares with this process if standard input is a terminal, so that the command can
    /// read from it and gets Ctrl-C.
    group: Option<i32>,
    events: Sender<CandidateInput>,
    alarm: AlarmThread,
    /// Open connections that are not in use.
    idle: Arc<Mutex<Vec<Connection>>>,
    known_group: Arc<Mutex<KnownGroup>>,
    running: Option<LeasedCommand>,
    /// Publishes the status of runs for `mutirao schedule ls`. `None` unless the command runs on a schedule.
    recorder: Option<ScheduleRecorder>,
}

impl<'a> CandidateRunner<'a> {
    fn start(
        options: &'a LockOptions,
        program: OsString,
        config: CandidateConfig,
        nodes: Vec<Address>,
        started: ClockPair,
    ) -> io::Result<(Self, Receiver<CandidateInput>)> {
        let (events, inputs) = unbounded();
        let group = os::shared_group();
        os::watch_signals(events.clone(), group.is_some())?;
        let rings = events.clone();
        let alarm = AlarmThread::new(move || drop(rings.send(CandidateInput::Wake)))?;
        let schedule = config.timetable.as_ref().map(|(schedule, _)| schedule.text());
        let recorder = schedule.map(|text| ScheduleRecorder::start(&config.name, config.ttl, text)).transpose()?;
        let known_group = Arc::new(Mutex::new(KnownGroup::new(nodes.clone())));
        let grace = config.grace;
        let candidate = LockCandidate::new(config, nodes, started);
        Ok((
            CandidateRunner {
                candidate,
                options,
                program,
                grace,
                group,
                events,
                alarm,
                idle: Arc::default(),
                known_group,
                running: None,
                recorder,
            },
            inputs,
        ))
    }

    /// Runs until the candidate exits. Returns the exit code.
    fn run(mut self, inputs: &Receiver<CandidateInput>) -> u8 {
        let mut input = CandidateInput::Wake;
        loop {
            self.candidate.handle(input, now());
            while let Some(output) = self.candidate.poll_output() {
                if let Some(code) = self.execute(output) {
                    if let Some(recorder) = self.recorder {
                        recorder.finish();
                    }
                    return code;
                }
            }
            if let (Some(recorder), Some((fence, next))) = (&mut self.recorder, self.candidate.next_run()) {
                recorder.record_next_run(fence, next, self.candidate.nodes());
            }
            self.alarm.set(self.candidate.deadline(now()));
            input = match inputs.recv() {
                Ok(CandidateInput::Ended { run, end }) => self.on_run_ended(run, end),
                Ok(input) => input,
                // Cannot happen: this process holds a sender itself.
                Err(_) => return exit::FAILURE,
            };
        }
    }

    /// Forgets a run whose processes are gone.
    fn on_run_ended(&mut self, run: u64, end: CommandEnd) -> CandidateInput {
        let Some(running) = self.running.take_if(|running| running.run == run) else { return CandidateInput::Wake };
        self.record_end(run, if running.killed { CommandEnd::Stopped } else { end })
    }

    fn record_end(&mut self, run: u64, end: CommandEnd) -> CandidateInput {
        if let Some(recorder) = &mut self.recorder {
            recorder.record_end(&end, self.candidate.nodes());
        }
        CandidateInput::Ended { run, end }
    }

    fn execute(&mut self, output: CandidateOutput) -> Option<u8> {
        match output {
            CandidateOutput::Ask(request) => self.ask(request),
            CandidateOutput::Start { run, fence, holder, tick, limits } => {
                let outcome = self.start_command(run, fence, &holder, tick, limits);
                if let (Some(recorder), Some(tick)) = (&mut self.recorder, tick) {
                    recorder.record_start(tick, fence, holder, self.candidate.nodes());
                }
                if let Err(error) = outcome {
                    self.running = None;
                    let ended = self.record_end(run, CommandEnd::NotStarted(error.to_string()));
                    self.candidate.handle(ended, now());
                }
            }
            CandidateOutput::Extend(limits) => {
                if let Some(running) = &self.running {
                    running.tree.extend(lease_of(limits));
                }
                self.report_unstoppable(false);
            }
            CandidateOutput::Forward(signal) => {
                self.running.iter().for_each(|running| running.tree.forward_signal(signal))
            }
            CandidateOutput::Stop { kill_at } => self.running.iter().for_each(|running| running.tree.stop_by(kill_at)),
            CandidateOutput::Kill => {
                // Do not kill the watchdog while processes of the command run as another user. Only the watchdog can
                // see them end, so without it they would wrongly count as stopped.
                if !self.report_unstoppable(true)
                    && let Some(running) = &mut self.running
                {
                    running.killed = true;
                    running.tree.abandon_watchdog();
                }
            }
            CandidateOutput::Print(text) => print_message(&text),
            CandidateOutput::Exit(code) => return Some(code),
        }
        None
    }

    /// Sends a request on a new thread, over an open connection if there is one.
    fn ask(&mut self, request: CandidateRequest) {
        let CandidateRequest { id, node, body, timeout } = request;
        let connect_timeout = self.options.timeout.min(timeout);
        let events = self.events.clone();
        let idle = Arc::clone(&self.idle);
        let unused = || idle.lock().expect("no holder of this lock panics");
        let known = unused().iter().position(|client| *client.address() == node);
        let client = known.map(|known| unused().swap_remove(known));
        let client = client.unwrap_or_else(|| {
            Connection::with_reset_on_close(node, self.options.timeout).with_credentials(credentials::current())
        });
        let known_group = Arc::clone(&self.known_group);
        let work = move || {
            let (answer, client) = send_to_member(client, body, connect_timeout, timeout, &known_group);
            let mut idle = idle.lock().expect("no holder of this lock panics");
            let known = |client: &Connection| idle.iter().any(|other| other.address() == client.address());
            let client = client.filter(|client| !known(client));
            idle.extend(client);
            let _ = events.send(CandidateInput::Answered { request_id: id, answer });
        };
        if let Err(error) = thread::Builder::new().name("ask".to_owned()).spawn(work) {
            let answer = CandidateAnswer::Failed(format!("cannot start a thread: {error}"));
            self.candidate.handle(CandidateInput::Answered { request_id: id, answer }, now());
        }
    }

    fn start_command(
        &mut self,
        run: u64,
        fence: u64,
        holder: &str,
        tick: Option<u64>,
        limits: StopDeadlines,
    ) -> io::Result<()> {
        let mut command = Command::new(&self.program);
        command
            .args(self.options.command.iter().skip(1))
            .env("MUTIRAO_LEASE", &self.options.name)
            .env("MUTIRAO_FENCE", fence.to_string())
            .env("MUTIRAO_HOLDER", holder);
        match tick {
            Some(tick) => command.env("MUTIRAO_TICK", tick.to_string()),
            None => command.env_remove("MUTIRAO_TICK"),
        };
        let tree_options =
            TreeOptions { lease: Some(lease_of(limits)), group: self.group, ..TreeOptions::with_grace(self.grace) };
        let (tree, waiter) = ProcessTree::spawn(&command, os::own_streams()?, tree_options)?;
        let events = self.events.clone();
        let wait = move || drop(events.send(CandidateInput::Ended { run, end: end_of(waiter.wait()) }));
        thread::Builder::new().name("guard".to_owned()).spawn(wait)?;
        self.running = Some(LeasedCommand { run, tree, unstoppable: Vec::new(), killed: false });
        Ok(())
    }

    /// Tells the candidate about the command's processes that now run as another user, and so cannot be stopped. Does
    /// so only if the list has changed or `again` is set. Returns whether there are any.
    fn report_unstoppable(&mut self, again: bool) -> bool {
        let Some(running) = self.running.as_mut().filter(|_| !os::may_signal_all()) else { return false };
        let found = running.tree.unstoppable();
        if !found.is_empty() && (again || found != running.unstoppable) {
            self.candidate.handle(CandidateInput::Unstoppable { run: running.run, processes: found.join(", ") }, now());
        }
        running.unstoppable = found;
        !running.unstoppable.is_empty()
    }
}

fn lease_of(limits: StopDeadlines) -> KillSchedule {
    KillSchedule { term_at: limits.term_at, kill_at: limits.kill_at }
}

fn end_of(end: io::Result<tree::TreeExit>) -> CommandEnd {
    match end {
        Ok(tree::TreeExit { stopped: true, .. }) => CommandEnd::Stopped,
        Ok(tree::TreeExit { status: Some(status), .. }) => CommandEnd::Exited(os::exit_of(status)),
        Ok(_) => CommandEnd::WatchdogLost,
        Err(error) => CommandEnd::NotStarted(error.to_string()),
    }
}

/// Like [`send_request`], but first verifies that a discovered node still belongs to the group.
fn send_to_member(
    mut client: Connection,
    body: Body,
    connect_timeout: Duration,
    timeout: Duration,
    known_group: &Mutex<KnownGroup>,
) -> (CandidateAnswer, Option<Connection>) {
    let deadline = Instant::now() + timeout;
    let must_check = known_group.lock().expect("no holder of this lock panics").must_check(client.address());
    if must_check && !matches!(body, Body::MembersQuestion) {
        client = match send_request(client, Body::MembersQuestion, connect_timeout, deadline, known_group) {
            (CandidateAnswer::Members(_), Some(client)) => client,
            // Treat a refusal as a mere failure. The node may belong to another group, so its refusal must not make
            // this process exit.
            (CandidateAnswer::Refused(_, why), client) => return (CandidateAnswer::Failed(why), client),
            failure => return failure,
        };
    }
    send_request(client, body, connect_timeout, deadline, known_group)
}

/// Sends a request once. Repeating it is up to the candidate. Returns the connection if it can be reused.
fn send_request(
    mut client: Connection,
    body: Body,
    connect_timeout: Duration,
    deadline: Instant,
    known_group: &Mutex<KnownGroup>,
) -> (CandidateAnswer, Option<Connection>) {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let line = match encode_line(&Message::plain(body)) {
        Ok(line) => line,
        Err(error) => return (CandidateAnswer::Failed(error.to_string()), Some(client)),
    };
    client.timeout = connect_timeout;
    let received = client.send_bytes(&line).and_then(|()| {
        client.timeout = timeout;
        client.next_line(Some(deadline))
    });
    match received {
        Ok(Some(text)) => (parse_answer(client.address(), &text, known_group), Some(client)),
        Ok(None) => (
            CandidateAnswer::Failed(format!(
                "{} closed the connection without an answer about the lock",
                client.address()
            )),
            None,
        ),
        Err(ConnectionError::Login(node, error)) => {
            (CandidateAnswer::Refused(error.code.clone(), refusal(&node, &error)), None)
        }
        Err(error @ ConnectionError::Unencrypted(_)) => {
            (CandidateAnswer::Refused(wire::ErrorCode::Unauthorized, error.to_string()), None)
        }
        Err(error @ ConnectionError::OtherProtocol(..)) => {
            (CandidateAnswer::Refused(wire::ErrorCode::OtherProtocol, error.to_string()), None)
        }
        Err(error) => (CandidateAnswer::Failed(error.to_string()), None),
    }
}

/// Converts an answer for the candidate.
fn parse_answer(node: &Address, text: &str, known_group: &Mutex<KnownGroup>) -> CandidateAnswer {
    match wire::decode(text.as_bytes()).map(|message| message.body) {
        Ok(Body::LeaseAnswer(lease)) => CandidateAnswer::Lease(*lease),
        Ok(Body::MembersAnswer(answer)) => {
            if !known_group.lock().expect("no holder of this lock panics").accept(node, &answer) {
                return CandidateAnswer::Failed(format!("the address {node} now belongs to a master of another group"));
            }
            CandidateAnswer::Members(answer.members.into_iter().map(|(member, _)| member.address).collect())
        }
        Ok(Body::Error(error)) if error.code == wire::ErrorCode::Held => {
            CandidateAnswer::Refused(error.code, error.detail)
        }
        Ok(Body::Error(error)) => {
            let text = refusal(node, &error);
            CandidateAnswer::Refused(error.code, text)
        }
        _ => CandidateAnswer::Failed(format!(
            "{node} sent an answer that is not about the lock (check that it is a mutirao master)"
        )),
    }
}
