//! Tests delayed answers, stored jobs, runs, discovery, and the shutdown of all of them.
//!
//! The event loop and its sockets are real, but the test steps the loop and injects the core's outputs.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use mio::Events;
use mutirao_core::Input;
use mutirao_service::Report;
use mutirao_state_machine::{JobNumber, JobWrite, LinkId, Outcome, Output, Run, RunId, WorkerConfig, WriteSeq};
use mutirao_wire::cause::Cause;
use mutirao_wire::{
    Attempt, Body, Datagram, JobId, JobOutput, JobStop, Json, MAX_WAITING, Message, RequestSeq, Role, ServiceName,
    ServiceOffer, StatusAck, Stream, Watch,
};

use super::*;
use crate::limits::{
    EVENTS_PER_TURN, HIGH_WATER, MAX_HOLD_TIME, OUTPUT_CHUNKS_PER_TURN, OUTPUT_LIMIT, PROBE_INTERVAL, READ_BUFFER,
    SERVICES_DEADLINE, STOP_AFTER_GRACE,
};

const LOAD: &[u8] = b"{\"TASK\":\"LOAD\"}\n";

/// An event loop that the test steps one iteration at a time.
pub(super) struct LoopFixture {
    pub(super) reactor: Reactor,
    watcher: RecordingWatcher,
    events: Events,
    buffer: Vec<u8>,
    pub(super) address: SocketAddr,
}

impl LoopFixture {
    pub(super) fn new(change: impl FnOnce(&mut Settings)) -> LoopFixture {
        let mut settings = settings("self", &[], DEADLINE);
        change(&mut settings);
        let listener = listener();
        let address = listener.local_addr();
        let reactor = Reactor::new(NodeLaunch::new(listener, settings)).unwrap();
        let events = Events::with_capacity(EVENTS_PER_TURN);
        let buffer = vec![0; READ_BUFFER];
        LoopFixture { reactor, watcher: RecordingWatcher(channel().0), events, buffer, address }
    }

    /// Runs one loop iteration. It blocks for at most 50 ms, the interval of the registry display timer.
    fn turn(&mut self) -> Option<Stop> {
        self.reactor.turn(&mut self.watcher, &mut self.events, &mut self.buffer).unwrap()
    }

    /// Steps the loop until `predicate` holds. Each new request resets the timeout, because many requests take a long
    /// time on a busy machine.
    pub(super) fn run_until(&mut self, what: &str, mut predicate: impl FnMut(&mut LoopFixture) -> bool) {
        let mut deadline = Instant::now() + DEADLINE;
        while !predicate(self) {
            assert!(Instant::now() < deadline, "waited in vain until {what}");
            let input_count = self.reactor.core.inputs_seen.len();
            assert_eq!(self.turn(), None, "it ended before {what}");
            if self.reactor.core.inputs_seen[input_count..].iter().any(|input| matches!(input, Input::Request { .. })) {
                deadline = Instant::now() + DEADLINE;
            }
        }
    }

    /// A client that has made one request and received its answer, so that the core knows it.
    fn client(&mut self) -> (TcpStream, LinkId, usize) {
        let mut stream = connect(self.address);
        stream.write_all(LOAD).unwrap();
        let known = |fixture: &mut LoopFixture| fixture.opened_links().count();
        let before = known(self);
        self.run_until("the client is known", |fixture| known(fixture) > before);
        let link = self.opened_links().last().unwrap();
        self.turn();
        let mut answer = Vec::new();
        while !answer.ends_with(b"\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            answer.push(byte[0]);
        }
        (stream, link, self.reactor.sockets.connections.find(link).unwrap())
    }

    /// The links that have been reported to the core as opened.
    fn opened_links(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.reactor.core.inputs_seen.iter().filter_map(|input| match input {
            Input::LinkOpened { link, .. } => Some(*link),
            _ => None,
        })
    }

    /// Takes the core's recorded inputs, except those that arrive whatever a test does.
    fn take_inputs(&mut self) -> Vec<Input> {
        let inputs = std::mem::take(&mut self.reactor.core.inputs_seen);
        let is_routine = |input: &Input| {
            matches!(
                input,
                Input::LinkOpened { .. }
                    | Input::LinkClosed { .. }
                    | Input::LocalPeer { .. }
                    | Input::LoadSample(_)
                    | Input::Progress(_)
                    | Input::Tick
            )
        };
        inputs.into_iter().filter(|input| !is_routine(input)).collect()
    }

    /// The number of messages that the core received.
    fn messages(&self) -> usize {
        self.reactor.core.inputs_seen.iter().filter(|input| matches!(input, Input::Request { .. })).count()
    }

    fn send(&mut self, link: LinkId, body: Body) {
        self.reactor.perform(Output::Send { link, message: Message::plain(body) });
    }

    /// Registers `count` unanswered requests on this connection.
    fn add_pending_requests(&mut self, slot: usize, count: u32) -> Vec<RequestSeq> {
        let session = &mut self.reactor.sockets.connections.get(slot).unwrap().session;
        (0..count).map(|_| session.number_request(&Message::plain(Body::Load)).unwrap()).collect()
    }

    /// Completes these requests without an answer.
    fn answer(&mut self, link: LinkId, turns: impl IntoIterator<Item = RequestSeq>) {
        turns.into_iter().for_each(|seq| self.reactor.perform(Output::Answer { link, seq, message: None }));
    }
}

/// An event message, which is not a response to any request.
fn printed(seq: u64) -> Body {
    Body::Event(Box::new(Event {
        seq,
        kind: EventKind::Hot,
        server_id: None,
        address: None,
        detail: String::new(),
        job_id: None,
        loan_id: None,
        facts: Box::default(),
        service: None,
        worker_name: None,
    }))
}

#[test]
fn jobs_among_other_lines_reach_the_core_once_and_in_order() {
    let mut fixture = LoopFixture::new(|_| {});
    let (mut stream, ..) = fixture.client();
    fixture.take_inputs();
    let mut bytes = Vec::new();
    for nth in 0..300 {
        write!(bytes, r#"{{"TASK":"SUBMIT","ID":"é{nth}","SERVICE":"a"}}"#).unwrap();
        let ends = [&b"\n"[..], b"\n", b"\r\n", b"", b"\n\n", b"\n{\"TASK\":\"LOAD\"}\n", b"\nx\n"];
        bytes.extend_from_slice(if nth == 150 { b"\n\"\xff\"\n" } else { ends[nth % ends.len()] });
    }
    stream.write_all(&bytes).unwrap();
    let mut ids = Vec::new();
    fixture.run_until("all jobs have come", |fixture| {
        ids.extend(fixture.take_inputs().into_iter().filter_map(|input| match input {
            Input::Request { message, .. } => Some(message.id?.as_str().to_owned()),
            _ => None,
        }));
        ids.len() >= 300
    });
    assert_eq!(ids, (0..300).map(|nth| format!("é{nth}")).collect::<Vec<_>>());
}

#[test]
fn acknowledgements_wait_briefly_to_be_sent_with_the_next_assignment() {
    let mut fixture = LoopFixture::new(|_| {});
    let (stream, link, slot) = fixture.client();
    let attempt = || Attempt { job_id: JobId::new("self-1-0").unwrap(), attempt: 1 };
    let ack = |attempt| Body::StatusAck(Box::new(StatusAck { worker: None, attempt }));
    let stop = || Body::JobStop(Box::new(JobStop { attempt: attempt(), reason: "x".to_owned() }));
    let pending = |fixture: &mut LoopFixture| fixture.reactor.sockets.connections.get(slot).unwrap().out.pending();
    let mut answers = BufReader::new(stream);
    let acknowledged = "{\"STATUS\":\"ACK\",\"JOB_ID\":\"self-1-0\",\"ATTEMPT\":1}\n";

    for _ in 0..2 {
        fixture.send(link, ack(Some(attempt())));
        fixture.reactor.flush_connections();
        assert!(pending(&mut fixture) > 0, "nobody waits for it");
    }
    fixture.send(link, stop());
    fixture.reactor.flush_connections();
    assert_eq!(pending(&mut fixture), 0);
    assert_eq!([read_line(&mut answers), read_line(&mut answers)], [acknowledged; 2]);
    assert!(read_line(&mut answers).contains("STOP"));

    // An acknowledgement behind urgent output is written immediately too.
    fixture.send(link, stop());
    fixture.send(link, ack(Some(attempt())));
    fixture.reactor.flush_connections();
    assert_eq!(pending(&mut fixture), 0);
    // Third-party workers may wait for the acknowledgement.
    fixture.send(link, ack(None));
    fixture.reactor.flush_connections();
    assert_eq!(pending(&mut fixture), 0);
    fixture
        .run_until("what was held back before is forgotten", |fixture| fixture.reactor.sockets.held_until().is_none());

    fixture.send(link, ack(Some(attempt())));
    fixture.reactor.flush_connections();
    let until = fixture.reactor.sockets.held_until().unwrap();
    assert_eq!(until, fixture.reactor.scheduler.now + MAX_HOLD_TIME);
    fixture.run_until("the moment is over", |fixture| pending(fixture) == 0);
    assert!(fixture.reactor.scheduler.now >= until && fixture.reactor.sockets.held_until().is_none());

    fixture.reactor.begin_shutdown();
    fixture.send(link, ack(Some(attempt())));
    fixture.reactor.flush_connections();
    assert_eq!(pending(&mut fixture), 0, "who stops leaves nothing for later");
}

#[test]
fn a_half_closed_client_waits_for_its_answer_and_for_a_stream_before_it() {
    let mut fixture = LoopFixture::new(|_| {});
    let (mut stream, link, slot) = fixture.client();
    let turns = fixture.add_pending_requests(slot, 2);
    // The last line has no newline: it ends with the end of the input.
    stream.write_all(b"{\"TASK\":\"LOAD\"}").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    fixture.run_until("the end is read", |fixture| {
        fixture.reactor.sockets.connections.get(slot).is_some_and(|connection| connection.peer_closed)
    });
    let phase =
        |fixture: &mut LoopFixture| fixture.reactor.sockets.connections.get(slot).map(|connection| connection.phase);
    assert_eq!(phase(&mut fixture), Some(ConnectionPhase::Open));
    assert_eq!(
        fixture.reactor.advance(IDLE_DEADLINE * 100, slot),
        Some(ConnectionPhase::Open),
        "who waits is not idle"
    );
    for seq in 1..=3 {
        fixture.send(link, printed(seq));
        fixture.turn();
        assert_eq!(phase(&mut fixture), Some(ConnectionPhase::Open), "a stream is no end");
    }
    fixture.answer(link, [turns[0]]);
    fixture.turn();
    assert_eq!(phase(&mut fixture), Some(ConnectionPhase::Open), "one is still waited for");
    fixture.send(link, printed(4));
    fixture.answer(link, [turns[1]]);
    fixture.run_until("the connection has ended", |fixture| fixture.reactor.sockets.connections.get(slot).is_none());
    let text = read_until_closed(&stream);
    assert_eq!(text.matches("\"LOAD\"").count(), 1, "{text}");
    let places: Vec<_> = (1..=4).map(|seq| text.find(&format!("\"SEQ\":{seq}")).unwrap()).collect();
    assert!(places.is_sorted(), "{text}");
}

#[test]
fn a_half_closed_client_without_pending_requests_is_closed_silently() {
    let mut fixture = LoopFixture::new(|_| {});
    let (stream, link, slot) = fixture.client();
    let turns = fixture.add_pending_requests(slot, 1);
    stream.shutdown(Shutdown::Write).unwrap();
    fixture.run_until("the end is read", |fixture| {
        fixture.reactor.sockets.connections.get(slot).is_some_and(|connection| connection.peer_closed)
    });
    fixture.answer(link, turns);
    fixture.run_until("the connection has ended", |fixture| fixture.reactor.sockets.connections.get(slot).is_none());
    assert_eq!(read_until_closed(&stream), "");
}

#[test]
fn a_half_closed_client_that_dies_while_waiting_for_an_answer_is_detected() {
    let mut fixture = LoopFixture::new(|_| {});
    let (stream, _, slot) = fixture.client();
    fixture.add_pending_requests(slot, 1);
    stream.shutdown(Shutdown::Write).unwrap();
    fixture.run_until("the end is read", |fixture| {
        fixture.reactor.sockets.connections.get(slot).is_some_and(|connection| connection.peer_closed)
    });
    for _ in 0..3 {
        assert_eq!(fixture.reactor.advance(PROBE_INTERVAL, slot), Some(ConnectionPhase::Open), "it is there");
        fixture.turn();
    }
    drop(stream);
    fixture.reactor.advance(PROBE_INTERVAL, slot);
    fixture.run_until("it is found to be gone", |fixture| fixture.reactor.sockets.connections.get(slot).is_none());
}

#[test]
fn a_client_with_too_many_unanswered_requests_is_not_read_until_they_are_answered() {
    let mut fixture = LoopFixture::new(|_| {});
    let (mut stream, link, slot) = fixture.client();
    let before = fixture.messages();
    let mut turns = fixture.add_pending_requests(slot, MAX_WAITING);
    stream.write_all(LOAD).unwrap();
    fixture.run_until("the last request is read", |fixture| fixture.messages() == before + 1);
    turns.extend(fixture.add_pending_requests(slot, 1));
    let asker = thread::spawn(move || {
        // Send more than the socket buffers and the deferred input can hold.
        stream.write_all(&LOAD.repeat(100_000)).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        BufReader::new(stream).lines().map(Result::unwrap).filter(|line| line.contains("LOAD")).count()
    });
    let mut other = fixture.client();
    for _ in 0..6 {
        other.0.write_all(LOAD).unwrap();
        fixture.turn();
    }
    let mine = |input: &Input| matches!(input, Input::Request { link: from, .. } if *from == link);
    assert_eq!(
        fixture.reactor.core.inputs_seen.iter().filter(|input| mine(input)).count(),
        2,
        "it was read while it was full"
    );
    assert!(fixture.reactor.sockets.connections.get(slot).unwrap().session.is_full());
    fixture.answer(link, turns);
    fixture.run_until("the connection has ended", |fixture| fixture.reactor.sockets.connections.get(slot).is_none());
    assert_eq!(asker.join().unwrap(), 100_001);
}

#[test]
fn a_disconnect_is_detected_while_reading_is_paused() {
    let mut fixture = LoopFixture::new(|_| {});
    let (stream, link, slot) = fixture.client();
    fixture.add_pending_requests(slot, MAX_WAITING + 1);
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
    fixture.run_until("the reset is noticed", |fixture| fixture.reactor.sockets.connections.get(slot).is_none());
    assert!(
        fixture
            .reactor
            .core
            .inputs_seen
            .iter()
            .any(|input| matches!(input, Input::LinkClosed { link: gone, .. } if *gone == link))
    );
}

/// A call to the job store.
#[derive(Debug, PartialEq)]
enum StoreCall {
    Push(u64),
    Flush,
    Dropped,
}

/// A job store that only records its calls, and lets the test report results.
struct FakeJobs(Sender<StoreCall>, Sender<TellStored>);

struct FakeWriter(Sender<StoreCall>);

impl JobsAtRest for FakeJobs {
    fn start(self: Box<Self>, notify: TellStored) -> io::Result<Box<dyn Jobs>> {
        self.1.send(notify).unwrap();
        Ok(Box::new(FakeWriter(self.0)))
    }
}

impl Jobs for FakeWriter {
    fn push(&mut self, seq: WriteSeq, _: Box<JobWrite>) {
        self.0.send(StoreCall::Push(seq.0)).unwrap();
    }
    fn flush(&mut self) {
        self.0.send(StoreCall::Flush).unwrap();
    }
}

impl Drop for FakeWriter {
    fn drop(&mut self) {
        let _ = self.0.send(StoreCall::Dropped);
    }
}

fn write(seq: u64) -> Output {
    Output::Write { seq: WriteSeq(seq), write: Box::new(JobWrite::Remove { number: JobNumber(seq) }) }
}

#[test]
fn the_writes_of_a_turn_become_durable_together_and_their_results_arrive_in_order() {
    let (asked, saw) = channel();
    let (voice, voices) = channel();
    let mut fixture = LoopFixture::new(|settings| settings.jobs = Some(Box::new(FakeJobs(asked, voice))));
    let notify = voices.recv().unwrap();
    (1..=3).for_each(|seq| fixture.reactor.perform(write(seq)));
    fixture.turn();
    fixture.turn();
    let all: Vec<StoreCall> = saw.try_iter().collect();
    assert_eq!(all, [StoreCall::Push(1), StoreCall::Push(2), StoreCall::Push(3), StoreCall::Flush]);
    fixture.take_inputs();
    let failed = |seq| StoreNote::Failed { from: WriteSeq(seq), through: WriteSeq(seq), reason: "full".into() };
    let teller = thread::spawn(move || {
        for seq in (2..10_000).step_by(2) {
            notify(failed(seq - 1));
            notify(StoreNote::Written { through: WriteSeq(seq) });
        }
    });
    let mut inputs = Vec::new();
    fixture.run_until("all is told", |fixture| {
        inputs.extend(fixture.take_inputs());
        inputs.len() == 9_998
    });
    teller.join().unwrap();
    for (place, input) in inputs.iter().enumerate() {
        let is_expected = match input {
            Input::WriteFailed { from, through, reason } => {
                from == through && from.0 == place as u64 + 1 && place % 2 == 0 && reason == "full"
            }
            Input::Written { through } => through.0 == place as u64 + 1 && place % 2 == 1,
            _ => false,
        };
        assert!(is_expected, "{place}: {input:?}");
    }
}

#[test]
fn a_hanging_disk_is_reported_to_the_submitter_and_the_job_exists_once_written() {
    let (asked, _saw) = channel();
    let (voice, voices) = channel();
    let (shown, events) = channel();
    let mut settings = settings("self", &[], DEADLINE);
    settings.jobs = Some(Box::new(FakeJobs(asked, voice)));
    let node = crate::start(listener(), settings, RecordingWatcher(shown)).unwrap();
    let notify = voices.recv().unwrap();
    let mut client = BufReader::new(connect(node.address()));
    let mut ask = |question: &str| {
        client.get_mut().write_all(format!("{question}\n").as_bytes()).unwrap();
        read_line(&mut client)
    };
    let begun = Instant::now();
    let slow = ask(r#"{"TASK":"SUBMIT","SERVICE":"sleep","KEY":"k","WAIT_MS":1}"#);
    assert!(slow.contains("\"ERROR\":\"STORE_SLOW\"") && slow.contains("\"RETRY\":true"), "{slow}");
    assert!(begun.elapsed() >= Duration::from_secs(1), "a disk that is merely busy is waited for");
    wait_for_event(&events, EventKind::StoreSlow);
    let jobs = ask(r#"{"TASK":"JOBS"}"#);
    assert!(jobs.contains("\"QUEUED\":0,") && jobs.contains("\"DISK\":\"the disk is slow: "), "{jobs}");
    notify(StoreNote::Written { through: WriteSeq(1) });
    wait_for_event(&events, EventKind::StoreWell);
    let known = ask(r#"{"TASK":"SUBMIT","SERVICE":"sleep","KEY":"k"}"#);
    assert!(known.contains("\"DUPLICATE\":true") && known.contains("\"STATUS\":\"QUEUED\""), "{known}");
    node.stop();
}

#[test]
fn without_a_store_a_write_fails_and_without_services_a_run_does() {
    let mut fixture = LoopFixture::new(|_| {});
    fixture.reactor.perform(write(1));
    fixture.reactor.perform(start(7, "x"));
    let mut inputs = Vec::new();
    fixture.run_until("both have failed", |fixture| {
        inputs.extend(fixture.take_inputs());
        inputs.len() == 2
    });
    assert!(matches!(&inputs[0], Input::WriteFailed { from: WriteSeq(1), through: WriteSeq(1), .. }), "{inputs:?}");
    assert!(
        matches!(&inputs[1], Input::Finished { run: RunId(7), outcome: Outcome::Failed { retry: true, .. } }),
        "{inputs:?}"
    );
}

/// Fake services whose runs print `pieces` chunks of output and then end. A run of `now` does so inside the call that
/// starts it, and a run of `later` on another thread.
struct FakeServices {
    pieces: usize,
    ended: Sender<Duration>,
}

struct FakeExecutor {
    report: Arc<dyn Report>,
    services: FakeServices,
    threads: Mutex<Vec<thread::JoinHandle<()>>>,
    stopped: Sender<RunId>,
    stops: Mutex<Receiver<RunId>>,
}

impl ServicesAtRest for FakeServices {
    fn start(self: Box<Self>, report: Arc<dyn Report>) -> io::Result<Box<dyn Services>> {
        let name = ServiceName::new("fake").unwrap();
        report.offers(vec![ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() }]);
        let (stopped, stops) = channel();
        let stops = Mutex::new(stops);
        Ok(Box::new(FakeExecutor { report, services: *self, threads: Mutex::default(), stopped, stops }))
    }
}

fn simulate_run(report: &dyn Report, run: &Run, pieces: usize) {
    for piece in 0..pieces {
        report.printed(run.run, Stream::Out, piece.to_string().into(), None);
    }
    report.finished(run.run, Outcome::Ok(run.params.clone()));
}

impl Services for FakeExecutor {
    fn run(&self, run: Run) {
        let pieces = self.services.pieces;
        if run.method.as_str() == "now" {
            return simulate_run(&*self.report, &run, pieces);
        }
        let report = Arc::clone(&self.report);
        self.threads.lock().unwrap().push(thread::spawn(move || simulate_run(&*report, &run, pieces)));
    }
    fn stop(&self, run: RunId) {
        self.stopped.send(run).unwrap();
        let detail = "stopped".to_owned();
        self.report.finished(run, Outcome::Failed { detail, result: None, retry: false, cause: Cause::Other });
    }
    fn finish(self: Box<Self>, grace: Duration) {
        for thread in self.threads.into_inner().unwrap() {
            thread.join().unwrap();
        }
        drop(self.stops);
        self.services.ended.send(grace).unwrap();
    }
}

fn start(run: u64, method: &str) -> Output {
    Output::Start(Box::new(Run {
        run: RunId(run),
        service: ServiceName::new("fake").unwrap(),
        method: ServiceName::new(method).unwrap(),
        params: Json::new(run.to_string()).unwrap(),
        timeout: DEADLINE,
        attempt: None,
        output: Watch::Text,
        files: None,
    }))
}

fn with_services(pieces: usize) -> (LoopFixture, Receiver<Duration>) {
    let (ended, end) = channel();
    (LoopFixture::new(|settings| settings.services = Some(Box::new(FakeServices { pieces, ended }))), end)
}

#[test]
fn immediate_and_later_ends_of_runs_are_each_reported_once_after_their_output() {
    const RUNS: u64 = 200;
    const PIECES: usize = 3 * OUTPUT_CHUNKS_PER_TURN;
    let (mut fixture, _end) = with_services(PIECES);
    fixture.turn();
    assert!(matches!(&fixture.take_inputs()[..], [Input::Offers(offers)] if offers.len() == 1));
    for run in 0..RUNS {
        fixture.reactor.perform(start(run, if run % 20 == 0 { "later" } else { "now" }));
        assert!(fixture.take_inputs().is_empty(), "the core is not told anything while it speaks");
    }
    let mut printed = vec![0; RUNS as usize];
    let mut finished = vec![false; RUNS as usize];
    fixture.run_until("all have ended", |fixture| {
        for input in fixture.take_inputs() {
            match input {
                Input::Printed { run, data, .. } => {
                    assert_eq!(
                        (data, finished[run.0 as usize]),
                        (printed[run.0 as usize].to_string().into_bytes(), false)
                    );
                    printed[run.0 as usize] += 1;
                }
                Input::Finished { run, outcome } => {
                    assert_eq!(outcome, Outcome::Ok(Json::new(run.0.to_string()).unwrap()));
                    assert!(!std::mem::replace(&mut finished[run.0 as usize], true), "told twice");
                }
                other => panic!("{other:?}"),
            }
        }
        finished.iter().all(|finished| *finished)
    });
    assert!(printed.iter().all(|count| *count == PIECES), "{printed:?}");
    fixture.reactor.perform(Output::StopRun { run: RunId(77) });
    fixture.turn();
    assert!(matches!(
        &fixture.take_inputs()[..],
        [Input::Finished { run: RunId(77), outcome: Outcome::Failed { .. } }]
    ));
}

#[test]
fn runs_that_end_at_once_do_not_keep_sockets_waiting() {
    let (mut fixture, _end) = with_services(0);
    let (mut stream, ..) = fixture.client();
    fixture.take_inputs();
    for run in 0..100_000 {
        fixture.reactor.perform(start(run, "now"));
    }
    stream.write_all(LOAD).unwrap();
    let mut ended = 0;
    fixture.run_until("the client is heard", |fixture| {
        let inputs = fixture.take_inputs();
        ended += inputs.iter().filter(|input| matches!(input, Input::Finished { .. })).count();
        inputs.iter().any(|input| matches!(input, Input::Request { .. }))
    });
    assert!(ended < 100_000, "all of them came first");
}

fn output() -> Body {
    let job_id = JobId::new("a-1-1").unwrap();
    let stream = Stream::Out;
    let data = vec![b'x'; 1000];
    Body::JobOutput(Box::new(JobOutput { job_id, attempt: 1, at: None, stream, data, altered: false }))
}

#[test]
fn slow_readers_of_job_output_are_reported_to_the_core_and_not_disconnected() {
    let mut fixture = LoopFixture::new(|_| {});
    let (mut stream, link, slot) = fixture.client();
    fixture.reactor.fill_socket(slot);
    (0..OUTPUT_LIMIT / 1000).for_each(|_| fixture.send(link, output()));
    fixture.take_inputs();
    (0..3).for_each(|_| assert_eq!(fixture.turn(), None));
    std::assert_matches!(fixture.take_inputs()[..], [Input::Reader { link: it, slow: true }] if it == link);
    let now = fixture.reactor.scheduler.now;
    let timeout = fixture.reactor.sockets.connections.get(slot).unwrap().write_deadline().since(now);
    assert!(timeout > WRITE_DEADLINE, "a person may read it page by page");
    let taker = thread::spawn(move || while !matches!(stream.read(&mut [0; 65_536]), Ok(0) | Err(_)) {});
    let has_caught_up = |input: &Input| matches!(input, Input::Reader { link: it, slow: false } if *it == link);
    fixture.run_until("it is taken", |fixture| fixture.take_inputs().iter().any(has_caught_up));
    drop(fixture);
    taker.join().unwrap();
}

#[test]
fn job_output_waits_while_its_link_is_congested() {
    let (mut fixture, end) = with_services(100 * OUTPUT_CHUNKS_PER_TURN);
    let (mut stream, link, slot) = fixture.client();
    fixture.reactor.fill_socket(slot);
    assert!(fixture.reactor.sockets.connections.get(slot).unwrap().write_blocked);
    // Treat the connection like the link to the master.
    let address = "127.0.0.1:1".parse().unwrap();
    let outbound = crate::sockets::connection::OutboundState {
        address,
        dialect: None,
        sent_heartbeat: false,
        has_received: false,
    };
    fixture.reactor.sockets.connections.get(slot).unwrap().outbound = Some(Box::new(outbound));
    fixture.send(link, output());
    // The amount is below the output limit for streams, but above the congestion threshold.
    let connection = fixture.reactor.sockets.connections.get(slot).unwrap();
    let room = HIGH_WATER + 1 - connection.out.pending().min(HIGH_WATER);
    connection.out.buffer(&mut fixture.reactor.sockets.pool).extend_from_slice(&vec![b' '; room]);
    fixture.turn();
    fixture.take_inputs();
    fixture.reactor.perform(start(1, "later"));
    fixture.run_until("it has printed", |fixture| fixture.reactor.work.run_output.has_queued());
    fixture.reactor.perform(start(2, "now"));
    (0..5).for_each(|_| assert_eq!(fixture.turn(), None));
    std::assert_matches!(fixture.take_inputs()[..], [], "nothing flows");
    let taker = thread::spawn(move || while !matches!(stream.read(&mut [0; 65_536]), Ok(0) | Err(_)) {});
    let mut printed = 0;
    let mut finished = 0;
    fixture.run_until("all is told", |fixture| {
        for input in fixture.take_inputs() {
            match input {
                Input::Printed { .. } => printed += 1,
                Input::Finished { .. } => finished += 1,
                other => panic!("{other:?}"),
            }
        }
        finished == 2
    });
    assert_eq!(printed, 200 * OUTPUT_CHUNKS_PER_TURN);
    fixture.reactor.stopper().stop();
    assert_eq!(fixture.reactor.run(&mut fixture.watcher).unwrap(), Stop::Graceful);
    assert_eq!(end.try_recv(), Ok(SERVICES_DEADLINE));
    taker.join().unwrap();
}

#[test]
fn shutdown_does_not_deadlock_with_threads_that_wait_for_the_loop() {
    for forced in [false, true] {
        let (asked, saw) = channel();
        let (voice, voices) = channel();
        let (ended, end) = channel();
        let mut fixture = LoopFixture::new(|settings| {
            settings.jobs = Some(Box::new(FakeJobs(asked, voice)));
            // Far more output than may be pending before the loop consumes it.
            settings.services = Some(Box::new(FakeServices { pieces: 1000 * OUTPUT_CHUNKS_PER_TURN, ended }));
        });
        let notify = voices.recv().unwrap();
        (0..8).for_each(|run| fixture.reactor.perform(start(run, "later")));
        fixture.reactor.perform(write(1));
        let go = Arc::new(AtomicBool::new(true));
        let going = Arc::clone(&go);
        let teller = thread::spawn(move || {
            for through in 1.. {
                if !going.load(Ordering::Relaxed) {
                    return;
                }
                notify(StoreNote::Written { through: WriteSeq(through) });
                thread::yield_now();
            }
        });
        (0..if forced { 2 } else { 1 }).for_each(|_| fixture.reactor.stopper().stop());
        let stop = fixture.reactor.run(&mut fixture.watcher).unwrap();
        assert_eq!(stop, if forced { Stop::Forced } else { Stop::Graceful });
        assert_eq!(end.try_recv(), Ok(if forced { Duration::ZERO } else { SERVICES_DEADLINE }));
        assert!(saw.try_iter().last() == Some(StoreCall::Dropped), "the store is closed by the end");
        go.store(false, Ordering::Relaxed);
        teller.join().unwrap();
    }
}

#[test]
fn a_worker_keeps_serving_during_its_grace_period_and_a_second_stop_ends_it() {
    let grace = Duration::from_secs(30);
    let mut fixture = LoopFixture::new(|settings| {
        settings.config.role = Role::Worker;
        settings.config.worker = Some(WorkerConfig { masters: Vec::new(), slots: 1, grace });
    });
    let begun = fixture.reactor.scheduler.now;
    // Stop only the loop: the core of this test would stop at once.
    fixture.reactor.begin_shutdown();
    assert_eq!(fixture.reactor.shutdown.deadline(), Some(begun + grace + STOP_AFTER_GRACE));
    let (mut stream, ..) = fixture.client();
    stream.write_all(LOAD).unwrap();
    let before = fixture.messages();
    fixture.run_until("a question is heard", |fixture| fixture.messages() > before);
    fixture.reactor.perform(Output::Stopped);
    let now = fixture.reactor.scheduler.now;
    assert_eq!(
        fixture.reactor.shutdown.deadline(),
        Some(now + STOP_DEADLINE),
        "what is left of the grace is not waited for"
    );
    assert_eq!(TcpStream::connect(fixture.address).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    let mut fixture = LoopFixture::new(|settings| {
        settings.config.role = Role::Worker;
        settings.config.worker = Some(WorkerConfig { masters: Vec::new(), slots: 1, grace });
    });
    fixture.reactor.begin_shutdown();
    fixture.reactor.stopper().stop();
    assert_eq!(fixture.reactor.run(&mut fixture.watcher).unwrap(), Stop::Forced);
}

const DISCOVERY_REQUEST: &[u8] = b"{\"TYPE\":\"DISCOVERY\",\"WORKER_UUID\":\"W-1\"}";

fn master(name: &str, port: u16) -> (LoopFixture, u16) {
    let discovery = Discovery::listen(port).unwrap();
    let port = discovery.port();
    let fixture = LoopFixture::new(|settings| {
        settings.discovery = Some(discovery);
        settings.identity.name = name.to_owned();
    });
    (fixture, port)
}

/// Steps the loop until the core has received, and so answered, a discovery request.
fn answer(fixture: &mut LoopFixture) {
    fixture.run_until("a question comes", |fixture| {
        fixture.take_inputs().into_iter().any(|input| match input {
            Input::Datagram { datagram: Datagram::Discovery { worker }, .. } => worker.as_str() == "W-1",
            _ => false,
        })
    });
}

fn client_socket() -> UdpSocket {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

fn reply(socket: &UdpSocket) -> String {
    let mut buffer = [0; 2048];
    let (count, _) = socket.recv_from(&mut buffer).unwrap();
    String::from_utf8(buffer[..count].to_vec()).unwrap()
}

#[test]
fn a_unicast_discovery_request_reaches_the_core_and_is_answered() {
    let (mut fixture, port) = master("MASTER_X", 0);
    let socket = client_socket();
    socket.send_to(DISCOVERY_REQUEST, ("127.0.0.1", port)).unwrap();
    answer(&mut fixture);
    let reply = reply(&socket);
    assert!(reply.contains("\"DISCOVERY_REPLY\"") && reply.contains("\"MASTER_X\""), "{reply}");
}

#[test]
#[ignore = "needs multicast on loopback: .ci/run runtime"]
fn two_masters_on_one_port_both_receive_the_multicast() {
    let (mut one, port) = master("MASTER_1", 0);
    let socket = client_socket();
    let (mut two, same) = master("MASTER_2", port);
    assert_eq!(same, port);
    let group = std::net::Ipv4Addr::new(239, 255, 255, 250);
    socket2::SockRef::from(&socket).set_multicast_if_v4(&std::net::Ipv4Addr::LOCALHOST).unwrap();
    socket.send_to(DISCOVERY_REQUEST, (group, port)).unwrap();
    answer(&mut one);
    answer(&mut two);
    let mut replies = [reply(&socket), reply(&socket)];
    replies.sort_unstable();
    assert!(replies[0].contains("MASTER_1") && replies[1].contains("MASTER_2"), "{replies:?}");
}

#[test]
fn a_worker_broadcasts_receives_the_replies_and_drops_one_without_a_port() {
    let (mut master, port) = master("self", 0);
    let discovery = Discovery::ask(port).unwrap();
    let mut worker = LoopFixture::new(|settings| settings.discovery = Some(discovery));
    let datagram = Datagram::Discovery { worker: ServerId::new("W-1").unwrap() };
    worker.reactor.perform(Output::Datagram { to: None, datagram });
    let mut asked = Vec::new();
    master.run_until("it is asked", |fixture| {
        asked.extend(fixture.take_inputs().into_iter().filter_map(|input| match input {
            Input::Datagram { from, .. } => Some(from),
            _ => None,
        }));
        !asked.is_empty()
    });
    let socket = client_socket();
    let worker_at = SocketAddr::from(([127, 0, 0, 1], asked[0].port()));
    socket
        .send_to(b"{\"TYPE\":\"DISCOVERY_REPLY\",\"MASTER_NAME\":\"A\",\"MASTER_IP\":\"127.0.0.1\"}", worker_at)
        .unwrap();
    let good = b"{\"TYPE\":\"DISCOVERY_REPLY\",\"MASTER_NAME\":\"B\",\"MASTER_IP\":\"127.0.0.1\",\"MASTER_PORT\":7}";
    socket.send_to(good, worker_at).unwrap();
    let mut names = Vec::new();
    worker.run_until("the good reply is heard", |fixture| {
        names.extend(fixture.take_inputs().into_iter().filter_map(|input| match input {
            Input::Datagram { datagram: Datagram::Reply(offer), .. } => Some(offer.name),
            _ => None,
        }));
        names.iter().any(|name| name == "B")
    });
    assert!(names.iter().all(|name| name == "B" || name == "self"), "one without a port is dropped: {names:?}");
}

#[test]
fn a_node_without_discovery_sends_no_datagrams() {
    let mut fixture = LoopFixture::new(|_| {});
    let datagram = Datagram::Discovery { worker: ServerId::new("W-1").unwrap() };
    fixture.reactor.perform(Output::Datagram { to: None, datagram });
    fixture.turn();
    std::assert_matches!(fixture.take_inputs()[..], []);
}
