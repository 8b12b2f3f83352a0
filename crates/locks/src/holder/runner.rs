//! Executes the actions that a candidate requests. Each thread waits for one kind of event.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_cli_support::option_types::Span;
use mutirao_cli_support::{ProgramName, credentials, exit};
use mutirao_client::ask::{line, refusal};
use mutirao_client::connection::{Connection, ConnectionError};
use mutirao_process::tree::{self, Lease, Rules, Tree};
use mutirao_wire as wire;
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, Body, Message};

use super::alarm::{Alarm, now, process_start};
use super::fellows::Fellows;
use super::limits::Limits;
use super::recorder::Recorder;
use super::requests::Request;
use super::schedule::{Schedule, vixie_warning};
use super::state_machine::Candidate;
use super::{Answer, End, Input, Moment, Options, Output, Plan, os, program};

/// Longest host name in a holder name, in bytes.
const HOST_BYTES: usize = 64;

/// [`Options::spelling`] and [`Options::json`], for all threads that show messages.
static VOICE: OnceLock<(&str, bool)> = OnceLock::new();

/// Runs the command whenever the lease is held, until the command ends.
pub(crate) fn run(options: &Options, grace: Duration) -> u8 {
    VOICE.get_or_init(|| (options.spelling, options.json));
    let started = process_start();
    let schedule = if options.at.is_empty() && options.cron.is_empty() {
        options.every.map(|every| Schedule::Every(every.as_secs()))
    } else {
        match Schedule::calendar(&options.at, &options.cron, options.zone.as_deref(), started.unix.as_secs()) {
            Ok(schedule) => Some(schedule),
            Err(error) => return exit::error(exit::USAGE, error),
        }
    };
    for warning in options.cron.iter().filter_map(|text| vixie_warning(text, started.unix.as_secs())) {
        say(&warning);
    }
    let Some(command) = options.command.first() else { return exit::USAGE };
    let program = match program::check(command) {
        Ok(program) => program,
        Err((code, why)) => {
            say(&why);
            return code;
        }
    };
    if let Some(word) = program::changes_user(&options.command) {
        say(&format!(
            "warning: `{word}` runs the command as another user, so this process cannot stop it. `{}` stays held while the command runs, but \
             if no master can be reached for {}, another holder may start its own command at the same time. To avoid this, change the user \
             first: {word} ... {} {} ...",
            options.name,
            Span(options.ttl),
            ProgramName::called().as_str(),
            options.spelling
        ));
    }
    let mut nodes: Vec<Address> = Vec::new();
    for node in &options.masters {
        if !nodes.contains(node) {
            nodes.push(node.clone());
        }
    }
    let plan = Plan {
        name: options.name.clone(),
        ttl: options.ttl,
        grace,
        holder: holder(),
        timetable: schedule.map(|schedule| (schedule, options.missed)),
        wait: options.wait,
    };
    match Runner::start(options, program, plan, nodes, started) {
        Ok((runner, events)) => runner.run(&events),
        Err(error) => {
            say(&format!("error: {error}"));
            exit::FAILURE
        }
    }
}

/// Shows a message to the user.
pub(super) fn say(text: &str) {
    let line = match VOICE.get().copied().unwrap_or_default() {
        (_, true) => serde_json::json!({"DETAIL": text}).to_string(),
        (spelling, false) => format!("{} {spelling}: {text}", ProgramName::called().as_str()),
    };
    // If standard error is closed, the command continues.
    let _: io::Result<()> = writeln!(io::stderr(), "{}", one_line(&line));
}

/// Unique name of this process as a holder.
fn holder() -> String {
    let mut host = sysinfo::System::host_name().unwrap_or_else(|| "host".to_owned());
    host.retain(|letter| letter.is_ascii_graphic());
    host.truncate(HOST_BYTES);
    let random = uuid::Uuid::new_v4().simple().to_string();
    format!("{host}-{}-{}", std::process::id(), &random[..8])
}

/// A running command.
struct Running {
    run: u64,
    tree: Tree,
    /// The processes that are known to have changed their user.
    unstoppable: Vec<String>,
    /// Whether this process killed the guard.
    killed: bool,
}

struct Runner<'a> {
    candidate: Candidate,
    options: &'a Options,
    /// The program to start: its name as typed on Unix, and the path at which it was found on Windows.
    program: OsString,
    /// Time between TERM and KILL.
    grace: Duration,
    /// Process group that the command shares with this process if standard input is a terminal, so that the command can
    /// read from it and gets Ctrl-C.
    group: Option<i32>,
    events: Sender<Input>,
    alarm: Alarm,
    /// Open connections that are not in use.
    idle: Arc<Mutex<Vec<Connection>>>,
    fellows: Arc<Mutex<Fellows>>,
    running: Option<Running>,
    /// Only for a timetable.
    recorder: Option<Recorder>,
}

impl<'a> Runner<'a> {
    fn start(
        options: &'a Options,
        program: OsString,
        plan: Plan,
        nodes: Vec<Address>,
        started: Moment,
    ) -> io::Result<(Self, Receiver<Input>)> {
        let (events, told) = unbounded();
        let group = os::shared_group();
        os::watch_signals(events.clone(), group.is_some())?;
        let rings = events.clone();
        let alarm = Alarm::new(move || drop(rings.send(Input::Wake)))?;
        let schedule = plan.timetable.as_ref().map(|(schedule, _)| schedule.text());
        let recorder = schedule.map(|text| Recorder::start(&plan.name, plan.ttl, text)).transpose()?;
        let fellows = Arc::new(Mutex::new(Fellows::new(nodes.clone())));
        let grace = plan.grace;
        let candidate = Candidate::new(plan, nodes, started);
        Ok((
            Runner {
                candidate,
                options,
                program,
                grace,
                group,
                events,
                alarm,
                idle: Arc::default(),
                fellows,
                running: None,
                recorder,
            },
            told,
        ))
    }

    /// Runs until the candidate exits. Returns the exit code.
    fn run(mut self, told: &Receiver<Input>) -> u8 {
        let mut input = Input::Wake;
        loop {
            self.candidate.handle(input, now());
            while let Some(output) = self.candidate.poll_output() {
                if let Some(code) = self.carry_out(output) {
                    if let Some(recorder) = self.recorder {
                        recorder.finish();
                    }
                    return code;
                }
            }
            if let (Some(recorder), Some((fence, next))) = (&mut self.recorder, self.candidate.next_run()) {
                recorder.planned(fence, next, self.candidate.nodes());
            }
            self.alarm.set(self.candidate.deadline(now()));
            input = match told.recv() {
                Ok(Input::Ended { run, end }) => self.ended(run, end),
                Ok(input) => input,
                // Cannot happen: this process holds a sender itself.
                Err(_) => return exit::FAILURE,
            };
        }
    }

    /// Forgets a run whose processes are gone.
    fn ended(&mut self, run: u64, end: End) -> Input {
        let Some(running) = self.running.take_if(|running| running.run == run) else { return Input::Wake };
        self.record_end(run, if running.killed { End::Stopped } else { end })
    }

    fn record_end(&mut self, run: u64, end: End) -> Input {
        if let Some(recorder) = &mut self.recorder {
            recorder.ended(&end, self.candidate.nodes());
        }
        Input::Ended { run, end }
    }

    fn carry_out(&mut self, output: Output) -> Option<u8> {
        match output {
            Output::Ask(question) => self.ask(question),
            Output::Start { run, fence, holder, tick, limits } => {
                let outcome = self.start_command(run, fence, &holder, tick, limits);
                if let (Some(recorder), Some(tick)) = (&mut self.recorder, tick) {
                    recorder.started(tick, fence, holder, self.candidate.nodes());
                }
                if let Err(error) = outcome {
                    self.running = None;
                    let ended = self.record_end(run, End::NotStarted(error.to_string()));
                    self.candidate.handle(ended, now());
                }
            }
            Output::Extend(limits) => {
                if let Some(running) = &self.running {
                    running.tree.extend(lease_of(limits));
                }
                self.report_unstoppable(false);
            }
            Output::Pass(signal) => self.running.iter().for_each(|running| running.tree.pass(signal)),
            Output::Stop { kill_at } => self.running.iter().for_each(|running| running.tree.stop_by(kill_at)),
            Output::Kill => {
                // Only the guard can see when such processes end. Without it, they would count as stopped.
                if !self.report_unstoppable(true)
                    && let Some(running) = &mut self.running
                {
                    running.killed = true;
                    running.tree.abandon_guard();
                }
            }
            Output::Say(text) => say(&text),
            Output::Exit(code) => return Some(code),
        }
        None
    }

    /// Sends a request on a new thread, over an open connection if there is one.
    fn ask(&mut self, question: Request) {
        let Request { ask, node, body, patience } = question;
        let connecting = self.options.patience.min(patience);
        let events = self.events.clone();
        let idle = Arc::clone(&self.idle);
        let unused = || idle.lock().expect("no holder of this lock panics");
        let known = unused().iter().position(|client| *client.address() == node);
        let client = known.map(|known| unused().swap_remove(known));
        let client =
            client.unwrap_or_else(|| Connection::abrupt(node, self.options.patience).showing(credentials::current()));
        let fellows = Arc::clone(&self.fellows);
        let work = move || {
            let (answer, client) = put_to_fellow(client, body, connecting, patience, &fellows);
            let mut idle = idle.lock().expect("no holder of this lock panics");
            let known = |client: &Connection| idle.iter().any(|other| other.address() == client.address());
            let client = client.filter(|client| !known(client));
            idle.extend(client);
            let _ = events.send(Input::Answered { ask, answer });
        };
        if let Err(error) = thread::Builder::new().name("ask".to_owned()).spawn(work) {
            let answer = Answer::Nothing(format!("cannot start a thread: {error}"));
            self.candidate.handle(Input::Answered { ask, answer }, now());
        }
    }

    fn start_command(
        &mut self,
        run: u64,
        fence: u64,
        holder: &str,
        tick: Option<u64>,
        limits: Limits,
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
        let rules = Rules { lease: Some(lease_of(limits)), group: self.group, ..Rules::with_grace(self.grace) };
        let (tree, ending) = Tree::spawn(&command, os::own_streams()?, rules)?;
        let events = self.events.clone();
        let wait = move || drop(events.send(Input::Ended { run, end: end_of(ending.wait()) }));
        thread::Builder::new().name("guard".to_owned()).spawn(wait)?;
        self.running = Some(Running { run, tree, unstoppable: Vec::new(), killed: false });
        Ok(())
    }

    /// Tells the candidate of processes that have changed their user, if they are new or `again` is set. Returns
    /// whether there are any.
    fn report_unstoppable(&mut self, again: bool) -> bool {
        let Some(running) = self.running.as_mut().filter(|_| !os::may_signal_all()) else { return false };
        let found = running.tree.unstoppable();
        if !found.is_empty() && (again || found != running.unstoppable) {
            self.candidate.handle(Input::Foreign { run: running.run, who: found.join(", ") }, now());
        }
        running.unstoppable = found;
        !running.unstoppable.is_empty()
    }
}

fn lease_of(limits: Limits) -> Lease {
    Lease { term_at: limits.term_at, kill_at: limits.kill_at }
}

fn end_of(end: io::Result<tree::End>) -> End {
    match end {
        Ok(tree::End { stopped: true, .. }) => End::Stopped,
        Ok(tree::End { status: Some(status), .. }) => End::Itself(os::exit_of(status)),
        Ok(_) => End::GuardLost,
        Err(error) => End::NotStarted(error.to_string()),
    }
}

/// Like [`put`], but a node that the user has not named must first show that it is still of the group.
fn put_to_fellow(
    mut client: Connection,
    body: Body,
    connecting: Duration,
    patience: Duration,
    fellows: &Mutex<Fellows>,
) -> (Answer, Option<Connection>) {
    let deadline = Instant::now() + patience;
    let must_check = fellows.lock().expect("no holder of this lock panics").must_check(client.address());
    if must_check && !matches!(body, Body::MembersQuestion) {
        client = match put(client, Body::MembersQuestion, connecting, deadline, fellows) {
            (Answer::Members(_), Some(client)) => client,
            // The refusal of a node that may be a stranger must not end this process.
            (Answer::Refused(_, why), client) => return (Answer::Nothing(why), client),
            failure => return failure,
        };
    }
    put(client, body, connecting, deadline, fellows)
}

/// Sends a request once. Repeating it is up to the candidate. Returns the connection if it can be reused.
fn put(
    mut client: Connection,
    body: Body,
    connecting: Duration,
    deadline: Instant,
    fellows: &Mutex<Fellows>,
) -> (Answer, Option<Connection>) {
    let patience = deadline.saturating_duration_since(Instant::now());
    let line = match line(&Message::plain(body)) {
        Ok(line) => line,
        Err(error) => return (Answer::Nothing(error.to_string()), Some(client)),
    };
    client.patience = connecting;
    let heard = client.send_bytes(&line).and_then(|()| {
        client.patience = patience;
        client.next_line(Some(deadline))
    });
    match heard {
        Ok(Some(text)) => (read(client.address(), &text, fellows), Some(client)),
        Ok(None) => (Answer::Nothing(format!("{} closed the connection without an answer", client.address())), None),
        Err(ConnectionError::Login(node, error)) => (Answer::Refused(error.code.clone(), refusal(&node, &error)), None),
        Err(error) => (Answer::Nothing(error.to_string()), None),
    }
}

/// Converts an answer for the candidate.
fn read(node: &Address, text: &str, fellows: &Mutex<Fellows>) -> Answer {
    match wire::decode(text.as_bytes()).map(|message| message.body) {
        Ok(Body::LeaseAnswer(lease)) => Answer::Lease(*lease),
        Ok(Body::MembersAnswer(answer)) => {
            if !fellows.lock().expect("no holder of this lock panics").accept(node, &answer) {
                return Answer::Nothing(format!(
                    "{node} was a member, but a master of another group answers there now"
                ));
            }
            Answer::Members(answer.members.into_iter().map(|(member, _)| member.address).collect())
        }
        Ok(Body::Error(error)) if error.code == wire::ErrorCode::Held => Answer::Refused(error.code, error.detail),
        Ok(Body::Error(error)) => {
            let text = refusal(node, &error);
            Answer::Refused(error.code, text)
        }
        _ => Answer::Nothing(format!("{node} sent an unexpected answer")),
    }
}
