//! `node tool bridge`: a connection to a master for a program in another language, over standard input and output.
//!
//! The program writes requests of the protocol, each with an `ID`, and gets one answer for each. The bridge adds what
//! every client needs: credentials, TLS, files, and repetition after a lost connection. `docs/protocol/bridge.md` has the
//! lines. When standard input ends, the jobs that are still awaited are cancelled.

mod files;
mod requests;

use std::error::Error;
use std::io::{self, BufRead, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use crossbeam_channel::{Sender, bounded, unbounded};
use mutirao_batch::fields::parse_batch;
use mutirao_client::batches::OpenBatches;
use mutirao_client::connection::{Connection, ConnectionError, WATCH_EVERY};
use mutirao_transport::blocking::is_timeout;
use mutirao_wire::BatchName;
use mutirao_wire::batch::OPTIONS;
use serde_json::{Value, json};

use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use requests::{Head, Requests};

/// The pause before a new connection, and between two looks at the requests that are to be repeated.
const PAUSE: Duration = Duration::from_millis(200);

/// How many pieces of output may wait for a program that is busy.
const MAX_UNREAD: usize = 1024;

/// How long the master may take to confirm the last cancellations.
const LAST_WORDS: Duration = Duration::from_secs(5);

/// Options of `node tool bridge`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(mut_arg("json", |arg| arg.help("Has no effect, because all lines are JSON")))]
pub(crate) struct BridgeArgs {
    /// Mark this batch as still getting jobs, until standard input ends
    #[arg(long, value_name = "NAME", value_parser = parse_batch)]
    batch: Option<BatchName>,

    #[command(flatten)]
    request: RequestArgs,
}

const EXAMPLES: &str = "\
Examples:
  node tool bridge --to lab-1 --batch sweep

A program starts this as its child process, and writes requests with an ID. When
standard input ends, the jobs that the program still waits for are cancelled.";

/// What the threads for the two directions share.
struct State {
    master: Connection,
    requests: Requests,
}

impl State {
    /// Sends what is due. If that fails, the thread that reads finds the connection closed.
    fn send(&mut self) {
        let bytes = self.requests.due();
        if !bytes.is_empty() {
            let _: Result<(), ConnectionError> = self.master.write(&bytes);
        }
    }
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lines for the program.
#[derive(Clone)]
struct Output(Sender<Vec<u8>>);

impl Output {
    fn lines(&self, bytes: Vec<u8>) {
        // This fails if the program is gone, which the end of standard input shows too.
        let _ = self.0.send(bytes);
    }

    fn value(&self, value: &Value) {
        self.lines(format!("{value}\n").into_bytes());
    }
}

/// Serves a program until its requests end. Returns the exit code.
pub(crate) fn run(args: &BridgeArgs) -> Result<u8, Box<dyn Error>> {
    let mut master = args.request.to.open();
    if let Err(error) = master.require(Some(OPTIONS)) {
        let is_absent = matches!(error, ConnectionError::NobodyListens(_)) && args.request.to.is_usual();
        println!("{}", json!({"EVENT": if is_absent { "NO_CLUSTER" } else { "FAILED" }, "DETAIL": error.to_string()}));
        return Ok(exit::FAILURE);
    }
    let marks = OpenBatches::begin(&master, &args.batch, &mutirao_auth::nonce(), None)?;
    let (lines, unwritten) = bounded::<Vec<u8>>(MAX_UNREAD);
    let output = Output(lines);
    thread::Builder::new()
        .spawn(move || unwritten.iter().try_for_each(|bytes| io::stdout().write_all(&bytes)).is_ok())?;
    output.value(&json!({"EVENT": "READY", "ADDRESS": master.address().to_string()}));
    let (uploads, to_upload) = unbounded();
    let (downloads, to_download) = unbounded();
    let transfers = [to_upload, to_download].map(|requests| {
        let transfers = files::Transfers::new(master.another(), output.clone());
        thread::Builder::new().spawn(move || transfers.serve(&requests))
    });
    let transfers = transfers.into_iter().collect::<io::Result<Vec<_>>>()?;
    let spare = master.another();
    let state = Arc::new(Mutex::new(State { master, requests: Requests::default() }));
    let shared = Arc::clone(&state);
    let answers = output.clone();
    thread::Builder::new().spawn(move || follow(&shared, &spare, &answers))?;

    let mut input = io::BufReader::with_capacity(64 << 10, io::stdin());
    let mut line = Vec::new();
    while input.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") && !line.trim_ascii().is_empty() {
        let line = std::mem::take(&mut line);
        match Head::of_request(&line) {
            Err(detail) => output.value(&json!({"EVENT": "FAILED", "DETAIL": detail})),
            Ok(head) if head.task == "UPLOAD" => uploads.send(line)?,
            Ok(head) if head.task == "DOWNLOAD" => downloads.send(line)?,
            Ok(head) => locked(&state).requests.add(head, line),
        }
        if !input.buffer().contains(&b'\n') {
            locked(&state).send();
        }
    }

    locked(&state).requests.cancel_awaited();
    locked(&state).send();
    drop((uploads, downloads));
    let (tell, told) = bounded(1);
    thread::Builder::new().spawn(move || {
        transfers.into_iter().for_each(|thread| drop(thread.join()));
        tell.send(marks.close().is_ok()).is_ok()
    })?;
    let until = Instant::now() + LAST_WORDS;
    while !locked(&state).requests.is_empty() && Instant::now() < until {
        thread::sleep(Duration::from_millis(2));
    }
    let is_closed = told.recv_deadline(until) == Ok(true);
    Ok(if is_closed && locked(&state).requests.is_empty() { exit::OK } else { exit::FAILURE })
}

/// Passes on what the master says, and connects again whenever it is lost. The jobs are at this master, so no other one
/// takes its place.
fn follow(state: &Mutex<State>, spare: &Connection, output: &Output) {
    loop {
        relay(state, output);
        locked(state).master.hang_up();
        let lost_at = Instant::now();
        let mut has_told = false;
        let mut master = spare.another();
        master.move_to(spare.address());
        thread::sleep(PAUSE / 10);
        while let Err(error) = master.connect() {
            if matches!(error, ConnectionError::Login(..) | ConnectionError::OlderMaster(..)) {
                return output.value(&json!({"EVENT": "FAILED", "DETAIL": error.to_string()}));
            }
            if lost_at.elapsed() >= WATCH_EVERY && !std::mem::replace(&mut has_told, true) {
                output.value(&json!({"EVENT": "AWAY", "DETAIL": error.to_string()}));
            }
            thread::sleep(PAUSE);
        }
        let mut state = locked(state);
        state.master = master;
        state.requests.repeat_all();
        state.send();
    }
}

/// Returns when the connection is lost, or has been silent for too long.
fn relay(state: &Mutex<State>, output: &Output) {
    let Some(socket) = locked(state).master.socket() else { return };
    let patience = WATCH_EVERY + locked(state).master.patience;
    let mut heard_at = Instant::now();
    let mut has_more = false;
    while heard_at.elapsed() < patience {
        let waited =
            if has_more { Ok(0) } else { socket.set_read_timeout(Some(PAUSE)).and_then(|()| socket.peek(&mut [0])) };
        if waited.is_err_and(|error| !is_timeout(&error) && error.kind() != io::ErrorKind::Interrupted) {
            return;
        }
        let mut lines = Vec::new();
        let mut state = locked(state);
        let outcome = state.master.take_arrived(&mut lines);
        let is_heard = !lines.is_empty();
        let now = Instant::now();
        let mut passed = Vec::new();
        for line in lines.into_iter().filter(|line| state.requests.takes_answer(line, now)) {
            passed.extend(line.into_iter().chain([b'\n']));
        }
        state.requests.tick(now, !is_heard && heard_at.elapsed() >= WATCH_EVERY);
        state.send();
        drop(state);
        if !passed.is_empty() {
            output.lines(passed);
        }
        if is_heard {
            heard_at = Instant::now();
        }
        let Ok(more) = outcome else { return };
        has_more = more;
    }
}
