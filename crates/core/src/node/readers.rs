//! Streams the console output of jobs from workers to the clients that follow it, with backpressure from the slowest
//! client.
//!
//! ```text
//!   worker ── OUTPUT ──> master ── OUTPUT ──> client       a worker pauses at 256 KiB of unacknowledged output
//!          <── TAKEN ──         (once the client's link is writable)
//! ```
//!
//! A client that stops reading and sends no cursor updates is *stalled*. Its job continues, and it catches up later
//! from the `output_buffers`. If it has never sent a cursor, it may be a slow pipe, so the job waits once the buffer is
//! full.
//!
//! After a master restart, a worker may reconnect before the client does. Its output is then buffered, and not
//! acknowledged, until the client returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::output_cursor::OutputCursor;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, AttemptProgress, Body, JobOutput, JobRef, Message, OutputTaken, Stream, Watch};

use super::output_buffers::OutputBuffers;
use super::subjects::JobHandler;
use super::waiters::Waiter;

/// Output is acknowledged after this many bytes, which is a quarter of the worker's send window.
const ACK_EVERY_BYTES: u64 = 64 * 1024;

/// How long after startup a master buffers output for clients that have not reconnected.
const RECONNECT_WINDOW: Duration = Duration::from_secs(15);

/// The maximum total number of output chunks (10 KiB each at most) kept for clients that have not reconnected.
const MAX_KEPT_CHUNKS: usize = 8192;

/// How long a client that has stopped reading may block a job's output.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval for detecting stalled clients and expiring buffers.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of buffered bytes sent to a lagging client at a time. The job may produce only half as much new output in
/// the meantime, so the client catches up.
const REPLAY_BYTES: usize = 512 * 1024;

/// The pause between two sends of buffered output to a lagging client. It lets the event loop report whether the client
/// is keeping up.
const REPLAY_INTERVAL: Duration = Duration::from_millis(2);

/// A client that is catching up from the output buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LaggingReader {
    waiter: Waiter,
    /// The number of the next chunk to send.
    next: u64,
    /// The deferred answer to the client's request, which is sent after all the output.
    answer: Option<Body>,
}

/// The state of the clients that are following job output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OutputReaders {
    /// The client links that are congested, and since when.
    slow: BTreeMap<LinkId, Time>,
    pub(super) buffers: OutputBuffers,
    lagging: BTreeMap<JobNumber, Vec<LaggingReader>>,
    next_replay: Time,
    next_expiry: Time,
    /// Output acknowledgements that are withheld because a client is slow, each with the worker's link.
    held_acks: BTreeMap<JobNumber, (LinkId, OutputTaken)>,
    /// The jobs whose text-only clients have been warned that invalid UTF-8 is replaced.
    warned: BTreeSet<JobNumber>,
    /// Output from restored jobs, kept until their clients reconnect.
    kept: BTreeMap<JobNumber, Vec<JobOutput>>,
}

/// The warning sent on standard error to clients that accept only text.
const REPLACED_BYTES_NOTE: &str = "\n[bytes that are not UTF-8 are replaced: this client takes text only]\n";

impl OutputReaders {
    fn lagging(&self, number: JobNumber) -> &[LaggingReader] {
        self.lagging.get(&number).map_or(&[], Vec::as_slice)
    }

    fn mark_lagging(&mut self, number: JobNumber, waiter: &Waiter, next: u64) {
        self.lagging.entry(number).or_default().push(LaggingReader { waiter: waiter.clone(), next, answer: None });
    }

    fn trim(&mut self, number: JobNumber) {
        let unsent = self.lagging(number).iter().map(|reader| reader.next).min();
        self.buffers.trim(number, unsent);
    }

    fn is_stalled(&self, number: JobNumber, link: LinkId, now: Time) -> bool {
        let last_seen = || self.buffers.reader_on(number, link).map_or(Time::ZERO, |mark| mark.last_seen);
        self.slow.get(&link).is_some_and(|since| now >= last_seen().max(*since) + STALL_TIMEOUT)
    }
}

impl JobHandler<'_> {
    /// Forwards the output of a job to the clients that watch it.
    pub(super) fn on_output(&mut self, worker: LinkId, output: &JobOutput) {
        let Some(number) = self.queue.number(&output.job_id) else { return };
        let watchers = Vec::from_iter(self.waiters.for_job(number).filter(|waiter| waiter.output.is_wanted()).cloned());
        if watchers.is_empty() && self.readers_may_return() && self.queue.jobs().is_restored(number) {
            let kept = &mut self.readers.kept;
            if kept.values().map(Vec::len).sum::<usize>() < MAX_KEPT_CHUNKS {
                kept.entry(number).or_default().push(output.clone());
            }
        }
        let needs_warning = !self.readers.warned.contains(&number);
        let mut is_start = false;
        for waiter in &watchers {
            if self.readers.lagging(number).iter().any(|reader| reader.waiter.reply == waiter.reply) {
                continue;
            }
            if self.readers.is_stalled(number, waiter.reply.link, self.own.now) {
                let next = self.readers.buffers.end(number);
                self.readers.mark_lagging(number, waiter, next);
                is_start = true;
            } else {
                self.send_output(number, waiter, output.clone(), needs_warning);
            }
        }
        if is_start || self.readers.buffers.contains(number) {
            self.readers.buffers.push(number, output, is_start);
        }
        // Output without an offset cannot be acknowledged.
        let (Some(at), Some(through)) = (output.at, output.end()) else { return };
        let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
        let taken = OutputTaken { attempt, through };
        if self.has_slow_reader(number) || self.has_catching_up_reader(number) {
            self.readers.held_acks.insert(number, (worker, taken));
        } else if self.readers.held_acks.remove(&number).is_some() || at / ACK_EVERY_BYTES != through / ACK_EVERY_BYTES
        {
            self.ack_output(worker, taken);
        }
    }

    /// Sends output to one client. `needs_warning` is true if text-only clients have not yet been warned that invalid
    /// UTF-8 is replaced.
    fn send_output(&mut self, number: JobNumber, waiter: &Waiter, output: JobOutput, needs_warning: bool) {
        let output = if waiter.output == Watch::Bytes { output } else { output.as_text() };
        let message = |output| Message { id: waiter.reply.id.clone(), body: Body::JobOutput(Box::new(output)) };
        if output.altered && needs_warning {
            let note = JobOutput {
                at: None,
                stream: Stream::Err,
                data: REPLACED_BYTES_NOTE.into(),
                altered: false,
                ..output.clone()
            };
            self.outbox.send(waiter.reply.link, message(note));
            self.readers.warned.insert(number);
        }
        self.outbox.send(waiter.reply.link, message(output));
    }

    /// Records how much of a job's output a client has read.
    pub(super) fn update_cursor(&mut self, link: LinkId, job: &JobRef, cursor: OutputCursor) {
        let Some(number) = self.queue.find(job) else { return };
        let former = self.readers.buffers.update_cursor(number, link, cursor, self.own.now);
        // Close the reader's old connection, which would be mistaken for another reader and hold up the job.
        if let Some(former) = former.filter(|former| self.outbox.links.get(*former).is_some()) {
            self.outbox.close(former);
        }
        self.readers.trim(number);
    }

    /// Answers a client, but only after all its pending output has been sent.
    #[inline]
    pub(super) fn answer_after_output(&mut self, number: JobNumber, waiter: &Waiter, answer: Body) {
        let mut behind = self.readers.lagging.get_mut(&number).into_iter().flatten();
        match behind.find(|it| waiter.output.is_wanted() && it.waiter.reply == waiter.reply && it.answer.is_none()) {
            Some(reader) => reader.answer = Some(answer),
            None => self.outbox.reply(&waiter.reply, answer),
        }
    }

    /// Sends a client the next part of the buffered output, if its link can take it. Returns whether it is still
    /// behind.
    fn replay(&mut self, number: JobNumber, reader: &mut LaggingReader, sent: &mut usize) -> bool {
        let link = reader.waiter.reply.link;
        if self.outbox.links.get(link).is_none() {
            return false;
        }
        while *sent < REPLAY_BYTES
            && !self.readers.slow.contains_key(&link)
            && let Some(output) = self.readers.buffers.read(number, &mut reader.next).cloned()
        {
            *sent += output.data.len();
            let needs_warning = !self.readers.warned.contains(&number);
            self.send_output(number, &reader.waiter, output, needs_warning);
        }
        let is_behind = self.readers.buffers.read(number, &mut { reader.next }).is_some();
        if !is_behind && let Some(answer) = reader.answer.take() {
            self.outbox.reply(&reader.waiter.reply, answer);
        }
        is_behind
    }

    /// Sends buffered output to lagging clients, if a round is due. Returns the jobs for which any was sent.
    fn replay_all(&mut self) -> BTreeSet<JobNumber> {
        let mut served = BTreeSet::new();
        if self.readers.lagging.is_empty() || self.own.now < self.readers.next_replay {
            return served;
        }
        self.readers.next_replay = self.own.now + REPLAY_INTERVAL;
        let mut sent = BTreeMap::<LinkId, usize>::new();
        for (number, mut readers) in std::mem::take(&mut self.readers.lagging) {
            readers.retain_mut(|reader| {
                let before = reader.next;
                let is_behind = self.replay(number, reader, sent.entry(reader.waiter.reply.link).or_default());
                if reader.next > before {
                    served.insert(number);
                }
                is_behind
            });
            if !readers.is_empty() {
                self.readers.lagging.insert(number, readers);
            }
            self.readers.trim(number);
        }
        served
    }

    /// Handles a progress report from one of this master's workers, such as a job's output so far or its core usage.
    pub(super) fn on_progress(&mut self, link: LinkId, progress: AttemptProgress, now: Time) {
        if let Some(report) = mutirao_wire::series::SlotReport::of(&progress) {
            let worker = self.farm.on_slot_report(link, &progress.attempt, report, now);
            return worker.map_or((), |worker| self.on_slot_report(&worker, &progress.attempt, report, now));
        }
        let Some(worker) = self.farm.worker_on(link) else { return };
        if let Some(cores) = mutirao_wire::usage::busy_cores(&progress) {
            if let Some((class, ..)) =
                self.queue.number(&progress.attempt.job_id).and_then(|job| self.queue.class_of(job))
            {
                // Cap the suggested number of slots per job at the worker's total, because a job that asked for more
                // could never start.
                self.scheduler.suggest_slots(self.queue, class, cores.min(self.farm.slots_of(worker).unwrap_or(0)));
            }
            return;
        }
        if !self.slots.as_deref_mut().is_some_and(|slots| slots.forward_guest_progress(worker, &progress, now)) {
            let is_borrowed = self.farm.is_borrowed(worker) == Some(true);
            self.record_progress(progress, is_borrowed, now);
        }
    }

    fn readers_may_return(&self) -> bool {
        self.own.now < self.own.started + RECONNECT_WINDOW
    }

    /// Sends any buffered output to a client that starts or resumes following a job.
    pub(super) fn send_kept_output(&mut self, number: JobNumber, waiter: &Waiter) {
        let kept = self.readers.kept.remove(&number).unwrap_or_default();
        let next = self.readers.buffers.reader_on(number, waiter.reply.link).map(|mark| mark.next);
        let is_served = self.readers.lagging(number).iter().any(|reader| reader.waiter.reply.link == waiter.reply.link);
        if !is_served && let Some(next) = next.filter(|next| *next < self.readers.buffers.end(number)) {
            self.readers.mark_lagging(number, waiter, next);
        }
        for output in kept {
            self.send_output(number, waiter, output, false);
        }
    }

    /// Records whether a client's link is congested.
    pub(super) fn set_reader_slow(&mut self, link: LinkId, slow: bool) {
        if slow && self.outbox.links.get(link).is_some() {
            self.readers.slow.insert(link, self.own.now);
        } else {
            self.readers.slow.remove(&link);
        }
    }

    /// Expires and replays buffered output, and sends the acknowledgements that are no longer blocked by a slow client.
    pub(super) fn release_output(&mut self) {
        if !self.readers.warned.is_empty() {
            let waiters = &self.waiters;
            self.readers.warned.retain(|number| waiters.for_job(*number).next().is_some());
        }
        if !self.readers.kept.is_empty() && !self.readers_may_return() {
            self.readers.kept.clear();
        }
        let now = self.own.now;
        if !self.readers.buffers.is_empty() && now >= self.readers.next_expiry {
            let OutputReaders { buffers, lagging, next_expiry, .. } = &mut *self.readers;
            let has_ended = |number| match self.queue.class_of(number) {
                _ if lagging.contains_key(&number) => Some(false),
                Some(_) => Some(self.queue.jobs().is_durably_finished(number) == Some(true)),
                None => None,
            };
            buffers.expire(has_ended, now);
            *next_expiry = now + CHECK_INTERVAL;
        }
        if self.readers.held_acks.is_empty() && self.readers.lagging.is_empty() {
            return;
        }
        let served = self.replay_all();
        let replays = self.readers.lagging.keys().any(|number| self.has_catching_up_reader(*number));
        self.reader_timer.due = Some(if replays { self.readers.next_replay } else { now + CHECK_INTERVAL });
        let free = |number: &JobNumber| {
            !self.has_slow_reader(*number) && (served.contains(number) || !self.has_catching_up_reader(*number))
        };
        let free: Vec<JobNumber> = self.readers.held_acks.keys().copied().filter(free).collect();
        for number in free {
            if let Some((worker, taken)) = self.readers.held_acks.remove(&number) {
                self.ack_output(worker, taken);
            }
        }
    }

    /// Tells a worker, or the lender of its slot, how much output was received.
    fn ack_output(&mut self, link: LinkId, taken: OutputTaken) {
        let body = match self.slots.as_deref().is_some_and(|slots| slots.has_link(link)) {
            true => Body::Slots(Box::new(SlotMessage::Taken(taken))),
            false => Body::OutputTaken(Box::new(taken)),
        };
        self.outbox.send(link, Message::plain(body));
    }

    fn has_slow_reader(&self, number: JobNumber) -> bool {
        if self.readers.kept.contains_key(&number) {
            return true;
        }
        let OutputReaders { slow, buffers, .. } = &*self.readers;
        let holds_up = |link: LinkId| {
            let may_pass = || buffers.reader_on(number, link).is_some() || buffers.has_space(number);
            slow.contains_key(&link) && !(self.readers.is_stalled(number, link, self.own.now) && may_pass())
        };
        !slow.is_empty() && self.waiters.for_job(number).any(|it| it.output.is_wanted() && holds_up(it.reply.link))
    }

    /// Whether a lagging client of this job is ready for more buffered output.
    fn has_catching_up_reader(&self, number: JobNumber) -> bool {
        self.readers.lagging(number).iter().any(|reader| !self.readers.slow.contains_key(&reader.waiter.reply.link))
    }
}

#[cfg(test)]
mod tests {
    use crate::Input;
    use mutirao_state_machine::{Config, Identity, Output, QueueConfig};
    use mutirao_wire::{
        Durability, JobId, NativeWorker, ResultQuery, ServerId, ServiceName, ServiceOffer, Submit, WorkerAlive,
    };

    use super::*;
    use crate::node::Node;

    const WORKER: LinkId = LinkId(0);
    const CLIENT: LinkId = LinkId(2);
    const TEXT_CLIENT: LinkId = LinkId(4);

    struct ReadersBench(Node, Time);

    impl ReadersBench {
        /// The messages that the node sends after this input, by link.
        fn feed(&mut self, input: Input) -> Vec<(LinkId, Body)> {
            self.0.handle(input, self.1);
            let outputs = std::iter::from_fn(|| self.0.poll_output());
            let sent = outputs.filter_map(|output| match output {
                Output::Send { link, message } => Some((link, message.body)),
                _ => None,
            });
            sent.collect()
        }

        fn receive(&mut self, link: LinkId, body: Body) -> Vec<(LinkId, Body)> {
            self.feed(Input::Message { link, message: Message::plain(body) })
        }
    }

    /// A master, a worker, and two clients that watch its job, one of which takes text only.
    fn watched() -> (ReadersBench, JobId) {
        let config = Config {
            queue: QueueConfig { durability: Durability::Memory, ..QueueConfig::default() },
            ..Config::default()
        };
        let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
        let mut bench = ReadersBench(Node::new(config, identity, 1, Time::ZERO).unwrap(), Time::ZERO);
        for link in [WORKER, CLIENT, TEXT_CLIENT] {
            let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
            bench.feed(Input::LinkOpened { link, local: at, remote: at });
        }
        let name = ServiceName::new("shell").unwrap();
        let services = vec![ServiceOffer { name: name.clone(), methods: vec![ServiceName::run()], idempotent: vec![] }];
        let jobs = Vec::new();
        let epoch = None;
        let loan_id = None;
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "w".to_owned(),
            slots: 1,
            resources: None,
            services,
            jobs,
            epoch,
            loan_id,
        };
        let worker = ServerId::new("w").unwrap();
        let alive = WorkerAlive { worker, owner: None, listens: None, native: Some(Box::new(native)) };
        bench.receive(WORKER, Body::WorkerAlive(Box::new(alive)));
        let submit = |output| {
            let job = Submit::new(name.clone(), ServiceName::run(), mutirao_wire::Json::null());
            let wait = Some(std::time::Duration::from_secs(9));
            Body::from(Submit { key: Some("k".to_owned()), wait, output, ..job })
        };
        let sent = bench.receive(CLIENT, submit(Watch::Bytes));
        let [(WORKER, Body::Job(order))] = sent.as_slice() else { panic!("{sent:?}") };
        assert_eq!(order.output, Watch::Bytes);
        assert_eq!(bench.receive(TEXT_CLIENT, submit(Watch::Text)), []);
        let job = order.attempt.job_id.clone();
        (bench, job)
    }

    fn output(job_id: &JobId, at: u64, data: Vec<u8>) -> JobOutput {
        JobOutput { job_id: job_id.clone(), attempt: 1, at: Some(at), stream: Stream::Out, data, altered: false }
    }

    /// The acknowledged position, if the worker gets an acknowledgement.
    fn taken(sent: &[(LinkId, Body)]) -> Option<u64> {
        sent.iter().find_map(|(link, body)| match body {
            Body::OutputTaken(taken) if *link == WORKER => Some(taken.through),
            _ => None,
        })
    }

    #[test]
    fn each_client_gets_the_output_in_the_format_that_it_supports() {
        let (mut bench, job) = watched();
        let binary = output(&job, 0, vec![b'a', 0xff]);
        let sent = bench.receive(WORKER, Body::JobOutput(Box::new(binary.clone())));
        let text = JobOutput { data: "a\u{fffd}".into(), altered: true, ..binary.clone() };
        let note = JobOutput { at: None, stream: Stream::Err, data: REPLACED_BYTES_NOTE.into(), ..binary.clone() };
        let to = |link, output: &JobOutput| (link, Body::JobOutput(Box::new(output.clone())));
        // The worker gets no acknowledgement for so few bytes.
        assert_eq!(sent, [to(CLIENT, &binary), to(TEXT_CLIENT, &note), to(TEXT_CLIENT, &text)]);
        let again = bench.receive(WORKER, Body::JobOutput(Box::new(binary.clone())));
        assert_eq!(again, [to(CLIENT, &binary), to(TEXT_CLIENT, &text)], "said once");
        for link in [CLIENT, TEXT_CLIENT] {
            bench.feed(Input::LinkClosed { link, reason: "gone".to_owned() });
        }
        assert_eq!(bench.0.readers, OutputReaders::default());
    }

    #[test]
    fn output_resumes_once_the_slowest_reader_has_caught_up_or_disconnected() {
        let (mut bench, job) = watched();
        let mut at = 0;
        let mut print = |bench: &mut ReadersBench| {
            let piece = output(&job, at, vec![b'x'; 65_536]);
            at += 65_536;
            taken(&bench.receive(WORKER, Body::JobOutput(Box::new(piece))))
        };
        assert_eq!(print(&mut bench), Some(65_536));
        for link in [CLIENT, TEXT_CLIENT] {
            bench.feed(Input::Reader { link, slow: true });
        }
        assert_eq!((print(&mut bench), print(&mut bench)), (None, None));
        assert_eq!(taken(&bench.feed(Input::Reader { link: CLIENT, slow: false })), None, "the other is as slow");
        let gone = Input::LinkClosed { link: TEXT_CLIENT, reason: "gone".to_owned() };
        assert_eq!(taken(&bench.feed(gone)), Some(3 * 65_536));
        assert_eq!(print(&mut bench), Some(4 * 65_536));
        assert_eq!(bench.0.readers, OutputReaders::default());
    }

    #[test]
    fn a_job_waits_for_a_slow_reader_and_buffers_its_output_for_a_stalled_one() {
        let (mut bench, job) = watched();
        bench.feed(Input::LinkClosed { link: TEXT_CLIENT, reason: "gone".to_owned() });
        let query = |wait, output| {
            Body::Result(Box::new(ResultQuery { job: JobRef::Id(job.clone()), wait, output, cursor: None }))
        };
        let cursor = |through| {
            let cursor = OutputCursor { reader: "r".to_owned(), attempt: 1, through, is_here: true, is_done: false };
            Body::Result(Box::new(ResultQuery {
                job: JobRef::Id(job.clone()),
                wait: None,
                output: Watch::No,
                cursor: Some(cursor),
            }))
        };
        let piece = |nth: u64| Body::JobOutput(Box::new(output(&job, nth * 65_536, vec![b'x'; 65_536])));
        bench.receive(CLIENT, cursor(0));
        bench.feed(Input::Reader { link: CLIENT, slow: true });
        bench.1 = Time::ZERO + STALL_TIMEOUT;
        bench.receive(CLIENT, cursor(0));
        assert_eq!(taken(&bench.receive(WORKER, piece(0))), None);
        bench.1 = Time::ZERO + 2 * STALL_TIMEOUT;
        for nth in 1..=2 {
            assert_eq!(taken(&bench.receive(WORKER, piece(nth))), Some((nth + 1) * 65_536));
        }

        let link = LinkId(6);
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        bench.feed(Input::LinkOpened { link, local: at, remote: at });
        bench.receive(link, cursor(2 * 65_536));
        bench.1 = Time::ZERO + 2 * STALL_TIMEOUT + REPLAY_INTERVAL;
        assert_eq!(bench.receive(link, query(Some(STALL_TIMEOUT), Watch::Bytes)), [(link, piece(1)), (link, piece(2))]);
    }
}
