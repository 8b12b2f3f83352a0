//! Forwards the output of jobs from workers to the clients that watch them, at the pace of the slowest client.
//!
//! ```text
//!   worker ── OUTPUT ──> master ── OUTPUT ──> client       a worker prints 256 KiB beyond what was taken, and waits
//!          <── TAKEN ──         (its link has room again)
//! ```
//!
//! A client that stops reading and sends no bookmarks is asleep. Its job goes on, and it later catches up from the
//! `backlog`. If it has never sent a bookmark, it may be a slow pipe, so the job waits once the backlog is full.
//!
//! After a restart, a worker may be back before the client is. Its output is then kept, and not acknowledged, until the
//! client has returned.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::reader::Bookmark;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, JobOutput, JobRef, Message, OutputTaken, Progress, Stream, Watch};

use super::backlog::Backlogs;
use super::subjects::Jobs;
use super::waiters::Waiter;

/// A worker gets an acknowledgement after this many bytes: a quarter of what it may send ahead.
const TELL_EVERY: u64 = 64 * 1024;

/// For how long after its start a master keeps output for clients that have not returned.
const READERS_RETURN: Duration = Duration::from_secs(15);

/// The most pieces of output that are kept for all of them together, each of at most 10 KiB.
const MAX_KEPT: usize = 8192;

/// How long a job waits for a client that shows no sign of life.
const ASLEEP_AFTER: Duration = Duration::from_secs(3);

/// How often that is checked, and how often backlogs expire.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// A client that catches up gets this many bytes at a time. Its job may then print half as much, so the gap closes.
const REPLAY_BYTES: usize = 512 * 1024;

/// The pause after that, in which the event loop reports whether the client keeps up.
const REPLAY_EVERY: Duration = Duration::from_millis(2);

/// A client that is served from the backlog.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Behind {
    waiter: Waiter,
    /// The number of its next piece.
    next: u64,
    /// The answer to its request, which must follow the output.
    answer: Option<Body>,
}

/// The state of clients that watch jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Readers {
    /// Links of clients that have fallen behind, and since when.
    slow: SortedMap<LinkId, Time>,
    pub(super) backlogs: Backlogs,
    behind: SortedMap<JobNumber, Vec<Behind>>,
    next_replay: Time,
    next_expiry: Time,
    /// Acknowledgements that are held back because a client is slow, with the link of the worker.
    held: SortedMap<JobNumber, (LinkId, OutputTaken)>,
    /// Jobs whose text-only clients were told that some bytes are replaced.
    told: SortedSet<JobNumber>,
    /// Output of restored jobs that nobody has watched yet.
    kept: SortedMap<JobNumber, Vec<JobOutput>>,
}

/// Shown on standard error by programs of version 0.1, which take text only.
const REPLACED: &str = "\n[bytes that are not UTF-8 are replaced: this client takes text only]\n";

impl Readers {
    fn behind(&self, number: JobNumber) -> &[Behind] {
        self.behind.get(&number).map_or(&[], Vec::as_slice)
    }

    fn fall_behind(&mut self, number: JobNumber, waiter: &Waiter, next: u64) {
        self.behind.entry(number).or_default().push(Behind { waiter: waiter.clone(), next, answer: None });
    }

    fn trim(&mut self, number: JobNumber) {
        let unsent = self.behind(number).iter().map(|reader| reader.next).min();
        self.backlogs.trim(number, unsent);
    }

    fn is_asleep(&self, number: JobNumber, link: LinkId, now: Time) -> bool {
        let heard = || self.backlogs.mark(number, link).map_or(Time::ZERO, |mark| mark.heard);
        self.slow.get(&link).is_some_and(|since| now >= heard().max(*since) + ASLEEP_AFTER)
    }
}

impl Jobs<'_> {
    /// Forwards the output of a job to the clients that watch it.
    pub(super) fn printed(&mut self, worker: LinkId, output: &JobOutput) {
        let Some(number) = self.queue.number(&output.job_id) else { return };
        let watchers = Vec::from_iter(self.waiters.of(number).filter(|waiter| waiter.output.is_wanted()).cloned());
        if watchers.is_empty() && self.readers_may_return() && self.queue.is_restored(number) {
            let kept = &mut self.readers.kept;
            if kept.values().map(Vec::len).sum::<usize>() < MAX_KEPT {
                kept.entry(number).or_default().push(output.clone());
            }
        }
        let is_news = !self.readers.told.contains(&number);
        let mut is_start = false;
        for waiter in &watchers {
            if self.readers.behind(number).iter().any(|reader| reader.waiter.reply == waiter.reply) {
                continue;
            }
            if self.readers.is_asleep(number, waiter.reply.link, self.own.now) {
                let next = self.readers.backlogs.end(number);
                self.readers.fall_behind(number, waiter, next);
                is_start = true;
            } else {
                self.send_output(number, waiter, output.clone(), is_news);
            }
        }
        if is_start || self.readers.backlogs.has(number) {
            self.readers.backlogs.push(number, output, is_start);
        }
        // A worker of version 0.1 does not wait for acknowledgements.
        let (Some(at), Some(through)) = (output.at, output.end()) else { return };
        let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
        let taken = OutputTaken { attempt, through };
        if self.has_slow_reader(number) || self.has_catching_up(number) {
            self.readers.held.insert(number, (worker, taken));
        } else if self.readers.held.remove(&number).is_some() || at / TELL_EVERY != through / TELL_EVERY {
            self.confirm_output(worker, taken);
        }
    }

    /// `is_news`: a text-only client has not been told yet that bytes are replaced.
    fn send_output(&mut self, number: JobNumber, waiter: &Waiter, output: JobOutput, is_news: bool) {
        let output = if waiter.output == Watch::Bytes { output } else { output.as_text() };
        let message = |output| Message { id: waiter.reply.id.clone(), body: Body::JobOutput(Box::new(output)) };
        if output.altered && is_news {
            let note =
                JobOutput { at: None, stream: Stream::Err, data: REPLACED.into(), altered: false, ..output.clone() };
            self.comm.send(waiter.reply.link, message(note));
            self.readers.told.insert(number);
        }
        self.comm.send(waiter.reply.link, message(output));
    }

    /// Notes how far a client has read.
    pub(super) fn bookmark(&mut self, link: LinkId, job: &JobRef, bookmark: Bookmark) {
        let Some(number) = self.queue.find(job) else { return };
        let former = self.readers.backlogs.note(number, link, bookmark, self.own.now);
        // Its dead connection would pass for another reader, and hold up the job.
        if let Some(former) = former.filter(|former| self.comm.links.get(*former).is_some()) {
            self.comm.close(former);
        }
        self.readers.trim(number);
    }

    /// Answers a client as soon as it has been sent all output.
    #[inline]
    pub(super) fn answer_after_output(&mut self, number: JobNumber, waiter: &Waiter, answer: Body) {
        let mut behind = self.readers.behind.get_mut(&number).into_iter().flatten();
        match behind.find(|it| waiter.output.is_wanted() && it.waiter.reply == waiter.reply && it.answer.is_none()) {
            Some(reader) => reader.answer = Some(answer),
            None => self.comm.reply(&waiter.reply, answer),
        }
    }

    /// Sends a client the next part of the backlog, if its link has room. Returns whether it is still behind.
    fn replay(&mut self, number: JobNumber, reader: &mut Behind, sent: &mut usize) -> bool {
        let link = reader.waiter.reply.link;
        if self.comm.links.get(link).is_none() {
            return false;
        }
        while *sent < REPLAY_BYTES
            && !self.readers.slow.contains_key(&link)
            && let Some(output) = self.readers.backlogs.read(number, &mut reader.next).cloned()
        {
            *sent += output.data.len();
            let is_news = !self.readers.told.contains(&number);
            self.send_output(number, &reader.waiter, output, is_news);
        }
        let is_behind = self.readers.backlogs.read(number, &mut { reader.next }).is_some();
        if !is_behind && let Some(answer) = reader.answer.take() {
            self.comm.reply(&reader.waiter.reply, answer);
        }
        is_behind
    }

    /// Serves the clients that are behind, if that is due. Returns the jobs of which output was sent.
    fn replay_all(&mut self) -> SortedSet<JobNumber> {
        let mut served = SortedSet::new();
        if self.readers.behind.is_empty() || self.own.now < self.readers.next_replay {
            return served;
        }
        self.readers.next_replay = self.own.now + REPLAY_EVERY;
        let mut sent = SortedMap::<LinkId, usize>::new();
        for (number, mut readers) in std::mem::take(&mut self.readers.behind) {
            readers.retain_mut(|reader| {
                let before = reader.next;
                let is_behind = self.replay(number, reader, sent.entry(reader.waiter.reply.link).or_default());
                if reader.next > before {
                    served.insert(number);
                }
                is_behind
            });
            if !readers.is_empty() {
                self.readers.behind.insert(number, readers);
            }
            self.readers.trim(number);
        }
        served
    }

    /// Keeps what a job has printed so far or how many cores it uses, if a worker of this master says so.
    pub(super) fn progress(&mut self, link: LinkId, progress: Progress, now: Time) {
        if progress.result.as_str() == mutirao_wire::traffic::SLOTS_RELEASED {
            return self.farm.release_slots(link, progress.attempt, now);
        }
        let Some(worker) = self.farm.worker_on(link) else { return };
        if let Some(cores) = mutirao_wire::usage::busy_cores(&progress) {
            if let Some((pair, ..)) =
                self.queue.number(&progress.attempt.job_id).and_then(|job| self.queue.pair_of(job))
            {
                // With more slots than the worker has, the jobs would wait for ever.
                self.queue.suggest_slots(pair, cores.min(self.farm.slots_of(worker).unwrap_or(0)));
            }
            return;
        }
        if !self.slots.as_deref_mut().is_some_and(|slots| slots.guest_progressed(worker, &progress, now)) {
            let is_borrowed = self.farm.is_borrowed(worker) == Some(true);
            self.note_progress(progress, is_borrowed, now);
        }
    }

    fn readers_may_return(&self) -> bool {
        self.own.now < self.own.started + READERS_RETURN
    }

    /// Sends a client that begins to watch a job what was kept for it.
    pub(super) fn send_kept_output(&mut self, number: JobNumber, waiter: &Waiter) {
        let kept = self.readers.kept.remove(&number).unwrap_or_default();
        let next = self.readers.backlogs.mark(number, waiter.reply.link).map(|mark| mark.next);
        let is_served = self.readers.behind(number).iter().any(|reader| reader.waiter.reply.link == waiter.reply.link);
        if !is_served && let Some(next) = next.filter(|next| *next < self.readers.backlogs.end(number)) {
            self.readers.fall_behind(number, waiter, next);
        }
        for output in kept {
            self.send_output(number, waiter, output, false);
        }
    }

    /// Notes that a client that watches output has fallen behind or caught up.
    pub(super) fn reader(&mut self, link: LinkId, slow: bool) {
        if slow && self.comm.links.get(link).is_some() {
            self.readers.slow.insert(link, self.own.now);
        } else {
            self.readers.slow.remove(&link);
        }
    }

    /// Sends the acknowledgements that no slow client holds back any more.
    pub(super) fn release_output(&mut self) {
        if !self.readers.told.is_empty() {
            let waiters = &self.waiters;
            self.readers.told.retain(|number| waiters.of(*number).next().is_some());
        }
        if !self.readers.kept.is_empty() && !self.readers_may_return() {
            self.readers.kept.clear();
        }
        let now = self.own.now;
        if !self.readers.backlogs.is_empty() && now >= self.readers.next_expiry {
            let Readers { backlogs, behind, next_expiry, .. } = &mut *self.readers;
            let has_ended = |number| match self.queue.pair_of(number) {
                _ if behind.contains_key(&number) => Some(false),
                Some(_) => Some(self.queue.settled_end(number) == Some(true)),
                None => None,
            };
            backlogs.expire(has_ended, now);
            *next_expiry = now + CHECK_EVERY;
        }
        if self.readers.held.is_empty() && self.readers.behind.is_empty() {
            return;
        }
        let served = self.replay_all();
        let replays = self.readers.behind.keys().any(|number| self.has_catching_up(*number));
        self.reader_timer.due = Some(if replays { self.readers.next_replay } else { now + CHECK_EVERY });
        let free = |number: &JobNumber| {
            !self.has_slow_reader(*number) && (served.contains(number) || !self.has_catching_up(*number))
        };
        let free: Vec<JobNumber> = self.readers.held.keys().copied().filter(free).collect();
        for number in free {
            if let Some((worker, taken)) = self.readers.held.remove(&number) {
                self.confirm_output(worker, taken);
            }
        }
    }

    /// Tells a worker, or the lender of its slot, how much output was received.
    fn confirm_output(&mut self, link: LinkId, taken: OutputTaken) {
        let body = match self.slots.as_deref().is_some_and(|slots| slots.has_link(link)) {
            true => Body::Slots(Box::new(SlotMessage::Taken(taken))),
            false => Body::OutputTaken(Box::new(taken)),
        };
        self.comm.send(link, Message::plain(body));
    }

    fn has_slow_reader(&self, number: JobNumber) -> bool {
        if self.readers.kept.contains_key(&number) {
            return true;
        }
        let Readers { slow, backlogs, .. } = &*self.readers;
        let holds_up = |link: LinkId| {
            let may_pass = || backlogs.mark(number, link).is_some() || backlogs.has_room(number);
            slow.contains_key(&link) && !(self.readers.is_asleep(number, link, self.own.now) && may_pass())
        };
        !slow.is_empty() && self.waiters.of(number).any(|it| it.output.is_wanted() && holds_up(it.reply.link))
    }

    /// Whether a client is behind, and can take more.
    fn has_catching_up(&self, number: JobNumber) -> bool {
        self.readers.behind(number).iter().any(|reader| !self.readers.slow.contains_key(&reader.waiter.reply.link))
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::{Config, Identity, Input, Output, QueueConfig};
    use mutirao_wire::cause::Extra;
    use mutirao_wire::{
        Durability, JobId, NativeWorker, ResultQuery, ServerId, ServiceName, ServiceOffer, Submit, WorkerAlive,
    };

    use super::*;
    use crate::node::Node;

    const WORKER: LinkId = LinkId(0);
    const CLIENT: LinkId = LinkId(2);
    const PERSON: LinkId = LinkId(4);

    struct Bench(Node, Time);

    impl Bench {
        /// The messages that the node sends after this input, by link.
        fn tell(&mut self, input: Input) -> Vec<(LinkId, Body)> {
            self.0.handle(input, self.1);
            let outputs = std::iter::from_fn(|| self.0.poll_output());
            let said = outputs.filter_map(|output| match output {
                Output::Send { link, message } => Some((link, message.body)),
                _ => None,
            });
            said.collect()
        }

        fn says(&mut self, link: LinkId, body: Body) -> Vec<(LinkId, Body)> {
            self.tell(Input::Message { link, message: Message::plain(body) })
        }
    }

    /// A master, a worker, and two clients that watch its job, one of which takes text only.
    fn watched() -> (Bench, JobId) {
        let config = Config {
            queue: QueueConfig { durability: Durability::Memory, ..QueueConfig::default() },
            ..Config::default()
        };
        let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
        let mut bench = Bench(Node::new(config, identity, 1, Time::ZERO).unwrap(), Time::ZERO);
        for link in [WORKER, CLIENT, PERSON] {
            let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
            bench.tell(Input::LinkOpened { link, local: at, remote: at });
        }
        let name = ServiceName::new("shell").unwrap();
        let services = vec![ServiceOffer { name: name.clone(), methods: vec![ServiceName::run()], idempotent: vec![] }];
        let jobs = Vec::new();
        let epoch = None;
        let loan_id = None;
        let native = NativeWorker { name: "w".to_owned(), slots: 1, services, jobs, epoch, loan_id };
        let worker = ServerId::new("w").unwrap();
        let alive = WorkerAlive { worker, owner: None, listens: None, native: Some(Box::new(native)) };
        bench.says(WORKER, Body::WorkerAlive(Box::new(alive)));
        let submit = |output| {
            let job = Submit::new(name.clone(), ServiceName::run(), mutirao_wire::Json::null());
            let wait = Some(std::time::Duration::from_secs(9));
            Body::Submit(Box::new(Submit { key: Some("k".to_owned()), wait, output, ..job }))
        };
        let said = bench.says(CLIENT, submit(Watch::Bytes));
        let [(WORKER, Body::Job(order))] = said.as_slice() else { panic!("{said:?}") };
        assert_eq!(order.output, Watch::Bytes);
        assert_eq!(bench.says(PERSON, submit(Watch::Text)), []);
        let job = order.attempt.job_id.clone();
        (bench, job)
    }

    fn output(job_id: &JobId, at: u64, data: Vec<u8>) -> JobOutput {
        JobOutput { job_id: job_id.clone(), attempt: 1, at: Some(at), stream: Stream::Out, data, altered: false }
    }

    /// The acknowledged position, if the worker gets an acknowledgement.
    fn taken(said: &[(LinkId, Body)]) -> Option<u64> {
        said.iter().find_map(|(link, body)| match body {
            Body::OutputTaken(taken) if *link == WORKER => Some(taken.through),
            _ => None,
        })
    }

    #[test]
    fn each_gets_what_a_job_prints_in_the_form_that_it_takes() {
        let (mut bench, job) = watched();
        let binary = output(&job, 0, vec![b'a', 0xff]);
        let said = bench.says(WORKER, Body::JobOutput(Box::new(binary.clone())));
        let text = JobOutput { data: "a\u{fffd}".into(), altered: true, ..binary.clone() };
        let note = JobOutput { at: None, stream: Stream::Err, data: REPLACED.into(), ..binary.clone() };
        let to = |link, output: &JobOutput| (link, Body::JobOutput(Box::new(output.clone())));
        // The worker gets no acknowledgement for so few bytes.
        assert_eq!(said, [to(CLIENT, &binary), to(PERSON, &note), to(PERSON, &text)]);
        let again = bench.says(WORKER, Body::JobOutput(Box::new(binary.clone())));
        assert_eq!(again, [to(CLIENT, &binary), to(PERSON, &text)], "said once");
        for link in [CLIENT, PERSON] {
            bench.tell(Input::LinkClosed { link, reason: "gone".to_owned() });
        }
        assert_eq!(bench.0.readers, Readers::default());
    }

    #[test]
    fn a_job_prints_on_when_the_slowest_of_its_readers_has_taken_what_it_printed_or_is_gone() {
        let (mut bench, job) = watched();
        let mut at = 0;
        let mut print = |bench: &mut Bench| {
            let piece = output(&job, at, vec![b'x'; 65_536]);
            at += 65_536;
            taken(&bench.says(WORKER, Body::JobOutput(Box::new(piece))))
        };
        assert_eq!(print(&mut bench), Some(65_536));
        for link in [CLIENT, PERSON] {
            bench.tell(Input::Reader { link, slow: true });
        }
        assert_eq!((print(&mut bench), print(&mut bench)), (None, None));
        assert_eq!(taken(&bench.tell(Input::Reader { link: CLIENT, slow: false })), None, "the other is as slow");
        let gone = Input::LinkClosed { link: PERSON, reason: "gone".to_owned() };
        assert_eq!(taken(&bench.tell(gone)), Some(3 * 65_536));
        assert_eq!(print(&mut bench), Some(4 * 65_536));
        assert_eq!(bench.0.readers, Readers::default());
    }

    #[test]
    fn a_job_waits_for_a_reader_that_is_awake_and_keeps_its_output_for_one_that_sleeps() {
        let (mut bench, job) = watched();
        bench.tell(Input::LinkClosed { link: PERSON, reason: "gone".to_owned() });
        let query = |wait, output| Body::Result(Box::new(ResultQuery { job: JobRef::Id(job.clone()), wait, output }));
        let bookmark = |through| {
            let bookmark = Bookmark { reader: "r".to_owned(), attempt: 1, through, is_here: true, is_done: false };
            query(None, Watch::No).with(Extra::Bookmark(bookmark))
        };
        let piece = |nth: u64| Body::JobOutput(Box::new(output(&job, nth * 65_536, vec![b'x'; 65_536])));
        bench.says(CLIENT, bookmark(0));
        bench.tell(Input::Reader { link: CLIENT, slow: true });
        bench.1 = Time::ZERO + ASLEEP_AFTER;
        bench.says(CLIENT, bookmark(0));
        assert_eq!(taken(&bench.says(WORKER, piece(0))), None);
        bench.1 = Time::ZERO + 2 * ASLEEP_AFTER;
        for nth in 1..=2 {
            assert_eq!(taken(&bench.says(WORKER, piece(nth))), Some((nth + 1) * 65_536));
        }

        let link = LinkId(6);
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        bench.tell(Input::LinkOpened { link, local: at, remote: at });
        bench.says(link, bookmark(2 * 65_536));
        bench.1 = Time::ZERO + 2 * ASLEEP_AFTER + REPLAY_EVERY;
        assert_eq!(bench.says(link, query(Some(ASLEEP_AFTER), Watch::Bytes)), [(link, piece(1)), (link, piece(2))]);
    }
}
