//! Puts together the output of a running job, writes each byte of it once, and says what is wrong with it at the end.
//! The output must be the same even if a master fails while the job runs.
//!
//! It arrives in two forms, which may overlap:
//!
//! - A *chunk* is a piece of one stream, sent as the job prints it. Its *offset* counts the earlier bytes of both
//!   streams together. An attempt that had no watcher when it started sends no chunks.
//! - A *report* has the last bytes of each stream, and the number of bytes before them. A job's result is its last
//!   report.
//!
//! A *gap* is output that has not arrived although later output has. Chunks wait behind a gap until a report fills it,
//! or until it is given up and counted as missing.
//!
//! Each *attempt* of a job prints from the start. Its output is hidden for as long as it repeats what was written.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::mem;

use mutirao_os::PROGRAM;
use mutirao_wire::{Body, JobOutput, JobView, Json, Stream};

use crate::ask::NodeReply;
use crate::command_result::{dropped_bytes, printed_bytes, stream_tail};
use crate::connection::Connection;
use crate::engine::saving::copy_stream;
use crate::files::outputs::JobOutputs;
use crate::write_with::write_with;

/// The maximum amount of output that waits behind a gap. A report never contains more than this.
const MAX_HELD_BYTES: usize = 64 << 10;

/// The maximum amount of each stream that is remembered for comparison with a later attempt.
const MAX_REMEMBERED_BYTES: usize = 32 << 20;

/// A cap on byte counts from the network, so that their sums cannot overflow. No command prints this much.
const MAX_DROPPED_BYTES: u64 = 1 << 53;

const STREAMS: [Stream; 2] = [Stream::Out, Stream::Err];

/// How the caller follows a job, which decides what counts as a fault of its output.
#[derive(Clone, Copy, PartialEq)]
pub enum Following {
    /// From its submission.
    NewJob,
    /// From its submission, and the user expects several attempts, so each is written in full.
    EveryAttempt,
    /// From its submission, and the user expects several attempts. One that resumes from a checkpoint begins by
    /// repeating the earlier output, which is written once.
    ResumingAttempts,
    /// The job may already have printed something, and the output begins with the first chunk that arrives.
    Late,
    /// Like `Late`, but the caller also supplies reports, which fill the gap before that chunk.
    LateWithReports,
}

/// Standard output or standard error of the job.
#[derive(Default)]
struct StreamState {
    /// The number of bytes of the current attempt that have arrived, and of those that were passed over.
    received: u64,
    skipped: u64,
    /// The first `MAX_REMEMBERED_BYTES` of the output written so far, for comparison with a later attempt, and the full
    /// length of that output. Both start again when an attempt prints something different.
    written: Vec<u8>,
    length: u64,
    /// The bytes waiting to be written.
    pending: Vec<u8>,
}

impl StreamState {
    /// The number of bytes that the current attempt has printed before the next one that is needed.
    fn position(&self) -> u64 {
        self.received + self.skipped
    }

    /// Accepts the next bytes of the attempt. Returns false if an earlier attempt printed different bytes at this
    /// position.
    fn accept(&mut self, data: &[u8]) -> bool {
        let repeated = usize::try_from(self.length - self.received).map_or(data.len(), |rest| rest.min(data.len()));
        let before = usize::try_from(self.received).ok().and_then(|at| self.written.get(at..)).unwrap_or_default();
        let is_same = before.starts_with(&data[..repeated]);
        if !is_same {
            self.restart();
        }
        let new = if is_same { &data[repeated..] } else { data };
        self.written.extend(new.iter().take(MAX_REMEMBERED_BYTES - self.written.len()));
        self.pending.extend_from_slice(new);
        self.length += new.len() as u64;
        self.received += data.len() as u64;
        is_same
    }

    /// Stops comparing with earlier attempts. Queues the current attempt's bytes that were suppressed as duplicates, so
    /// that its output appears in full from the start.
    fn restart(&mut self) {
        self.written.truncate(usize::try_from(self.received).unwrap_or(usize::MAX));
        self.pending.extend_from_slice(&self.written);
        self.length = self.received;
    }
}

/// How far the output of one attempt has come, over both streams.
#[derive(Default)]
struct Attempt {
    /// Counted from 1. It is 0 until any output arrives.
    number: u32,
    /// The offset of the next byte that is needed.
    offset: u64,
    /// The number of bytes that arrived without an offset: notices, and output of third-party workers.
    unplaced_bytes: u64,
    chunks: ChunkFlow,
    /// The chunks that wait behind a gap.
    held: Vec<JobOutput>,
}

/// What the chunks of an attempt have been like so far.
#[derive(Clone, Copy, Default, PartialEq)]
enum ChunkFlow {
    /// None has been accepted.
    #[default]
    Absent,
    Unbroken,
    /// A gap was given up. Nothing says which stream its bytes belonged to, so the streams' positions are unknown.
    Broken,
}

impl Attempt {
    /// Whether the streams' positions are exact, so that a report can continue from them.
    fn has_positions(&self) -> bool {
        self.chunks != ChunkFlow::Broken && self.unplaced_bytes == 0
    }

    /// The number of bytes that have arrived or were given up.
    fn length(&self) -> u64 {
        self.offset.max(self.unplaced_bytes)
    }
}

/// What has gone wrong with the output.
#[derive(Default)]
struct Faults {
    /// The number of bytes that did not arrive.
    missing: u64,
    /// The size of a gap that is still to be marked on standard error.
    unmarked_gap: u64,
    /// The number of the last replaced attempt with output.
    replaced_attempt: Option<u32>,
    /// For each of `STREAMS`, whether output of an earlier attempt was written that the current one has not repeated.
    is_mixed: [bool; 2],
    write_error: Option<io::Error>,
}

/// Writes the output of one job.
pub struct OutputWriter {
    following: Following,
    /// Whether the job is followed late and no chunk has been accepted yet. The gap before that chunk is no fault.
    is_joining: bool,
    attempt: Attempt,
    /// The offset and the streams' positions of each replaced attempt. In a lab it may come back, and continue there.
    interrupted: BTreeMap<u32, (u64, [u64; 2])>,
    /// In the order of `STREAMS`, as is `sinks`.
    streams: [StreamState; 2],
    sinks: [Box<dyn Write + Send>; 2],
    /// Whether standard output is only shown, so that no program mistakes two attempts' output for the job's.
    is_terminal: bool,
    faults: Faults,
}

impl OutputWriter {
    /// Creates a writer that passes the job's standard output to `out`, and its standard error to `err`.
    pub fn new(following: Following, out: impl Write + Send + 'static, err: impl Write + Send + 'static) -> Self {
        OutputWriter {
            following,
            is_joining: matches!(following, Following::Late | Following::LateWithReports),
            attempt: Attempt::default(),
            interrupted: BTreeMap::new(),
            streams: Default::default(),
            sinks: [Box::new(out), Box::new(err)],
            is_terminal: false,
            faults: Faults::default(),
        }
    }

    /// Creates a writer for this process's standard output and standard error.
    pub fn to_standard_streams(following: Following) -> Self {
        OutputWriter { is_terminal: io::stdout().is_terminal(), ..Self::new(following, io::stdout(), io::stderr()) }
    }

    /// Whether any output has arrived.
    pub fn has_output(&self) -> bool {
        self.attempt.number > 0
    }

    /// Whether any standard output has arrived.
    pub fn has_stdout(&self) -> bool {
        self.streams[0].length > 0
    }

    /// Writes the new part of a chunk, unless it has to wait behind a gap.
    pub fn write(&mut self, chunk: &JobOutput) {
        self.receive(chunk);
        self.flush();
    }

    /// Writes the new part of a report. Does nothing unless the job is followed [`Following::LateWithReports`].
    pub fn write_report(&mut self, attempt: u32, report: &Json) {
        self.catch_up(attempt, report);
        self.flush();
    }

    /// Downloads any missing output that the master has stored, as it does for jobs with files. This covers attempts
    /// that ran while this client was disconnected, such as after a master restart or restore.
    pub fn fetch_rest(&mut self, master: &Connection, reply: &NodeReply) {
        let Some((job, result, printed)) = self.ending(reply) else { return };
        self.switch_attempt(job.attempt);
        let outputs = JobOutputs::new(master, &job.job_id, Some(result), Default::default());
        let is_stored = |stream| {
            dropped_bytes(result, stream) == 0 || matches!(outputs.internal_output(stream.as_str()), Ok(Some(_)))
        };
        if self.attempt.offset < printed && self.attempt.has_positions() && STREAMS.into_iter().all(is_stored) {
            self.attempt.held.clear();
            for stream in STREAMS {
                let mut known = self.streams[index(stream)].position();
                let mut rest = write_with(|data| {
                    let repeated = known.min(data.len() as u64);
                    known -= repeated;
                    self.append(stream, &data[repeated as usize..]);
                    self.flush();
                    Ok(())
                });
                // Ignore errors, because `finish` reports any output that is still missing.
                let _: io::Result<()> = copy_stream(&outputs, stream, &mut rest);
            }
        }
    }

    /// Writes the remaining output, and describes each of its faults in a sentence. `reply` is the job's final status.
    pub fn finish(&mut self, reply: Option<&NodeReply>) -> Vec<String> {
        self.complete(reply);
        // Another thread may still supply a report, which must be ignored.
        self.following = Following::Late;
        self.flush();
        self.problems()
    }

    fn flush(&mut self) {
        let [out, err] = &mut self.sinks;
        if let gap @ 1.. = mem::take(&mut self.faults.unmarked_gap) {
            // Ignore errors, because standard error may be a closed pipe.
            let _: io::Result<()> = writeln!(err, "[{gap} bytes are left out]");
        }
        let pending = self.streams.each_mut().map(|state| mem::take(&mut state.pending));
        // A closed pipe is not an error; the job continues.
        if let Err(error) = out.write_all(&pending[0]).and_then(|()| out.flush()).and(err.write_all(&pending[1]))
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            self.faults.write_error.get_or_insert(error);
        }
    }

    /// Accepts a chunk, or holds it behind a gap.
    fn receive(&mut self, chunk: &JobOutput) {
        self.switch_attempt(chunk.attempt);
        let Some(at) = chunk.at else {
            self.attempt.unplaced_bytes += chunk.data.len() as u64;
            self.faults.is_mixed[index(chunk.stream)] |= !self.streams[index(chunk.stream)].accept(&chunk.data);
            return;
        };
        let begins_here = self.is_joining && self.following == Following::Late;
        if at <= self.attempt.offset || begins_here || self.attempt.chunks == ChunkFlow::Broken {
            return self.accept_chunk(chunk);
        }
        self.attempt.held.push(chunk.clone());
        if self.attempt.held.iter().map(|chunk| chunk.data.len()).sum::<usize>() > MAX_HELD_BYTES {
            self.give_up_gap();
        }
    }

    /// Accepts the new part of a chunk, and gives up any gap before it.
    fn accept_chunk(&mut self, chunk: &JobOutput) {
        let Attempt { offset, chunks, .. } = &mut self.attempt;
        let at = chunk.at.unwrap_or(*offset);
        let gap = at.saturating_sub(*offset);
        let known = usize::try_from(offset.saturating_sub(at)).unwrap_or(usize::MAX);
        *offset += gap;
        *chunks = if gap > 0 || *chunks == ChunkFlow::Broken { ChunkFlow::Broken } else { ChunkFlow::Unbroken };
        self.faults.missing += gap;
        if mem::take(&mut self.is_joining) {
            self.faults.missing = 0;
            self.faults.unmarked_gap += if self.following == Following::LateWithReports { gap } else { 0 };
        }
        self.append(chunk.stream, chunk.data.get(known..).unwrap_or_default());
    }

    fn give_up_gap(&mut self) {
        mem::take(&mut self.attempt.held).iter().for_each(|chunk| self.accept_chunk(chunk));
    }

    /// Accepts the bytes at the attempt's offset.
    fn append(&mut self, stream: Stream, data: &[u8]) {
        self.attempt.offset = self.attempt.offset.saturating_add(data.len() as u64);
        self.faults.is_mixed[index(stream)] |= !self.streams[index(stream)].accept(data);
    }

    /// The size of the gap between a stream's position and a report, and the report's new bytes. `None` if the report
    /// ends before that position.
    fn news(&self, report: &Json, stream: Stream) -> Option<(u64, Vec<u8>)> {
        let (tail, _) = stream_tail(report, stream)?;
        let start = dropped_bytes(report, stream).min(MAX_DROPPED_BYTES);
        let position = self.streams[index(stream)].position();
        let new = tail.get(usize::try_from(position.saturating_sub(start)).ok()?..)?;
        Some((start.saturating_sub(position), new.to_vec()))
    }

    /// Accepts the new part of a report, gives up any gap before it, and tries the held chunks again.
    fn catch_up(&mut self, attempt: u32, report: &Json) {
        if self.following != Following::LateWithReports || attempt < self.attempt.number {
            return;
        }
        self.switch_attempt(attempt);
        // A report must not overtake chunks that arrive in order, because it may leave out bytes that they will bring.
        let is_in_order = self.attempt.chunks == ChunkFlow::Unbroken && self.attempt.held.is_empty();
        if is_in_order || !self.attempt.has_positions() {
            return;
        }
        for stream in STREAMS {
            let (gap, new) = self.news(report, stream).unwrap_or_default();
            self.streams[index(stream)].skipped += gap;
            self.attempt.offset += gap;
            self.faults.missing += gap;
            self.faults.unmarked_gap += gap;
            self.append(stream, &new);
        }
        mem::take(&mut self.attempt.held).iter().for_each(|chunk| self.receive(chunk));
    }

    /// Makes this attempt the current one. It starts at offset 0, unless it was interrupted earlier.
    fn switch_attempt(&mut self, number: u32) {
        if number == self.attempt.number {
            return;
        }
        let old = mem::replace(&mut self.attempt, Attempt { number, ..Attempt::default() });
        if old.offset > 0 && old.chunks != ChunkFlow::Broken {
            self.interrupted.insert(old.number, (old.offset, self.streams.each_ref().map(StreamState::position)));
        }
        if old.length() > 0 && !matches!(self.following, Following::EveryAttempt | Following::ResumingAttempts) {
            self.faults.replaced_attempt = Some(old.number);
        }
        for state in &mut self.streams {
            state.received = 0;
            state.skipped = 0;
            if self.following == Following::EveryAttempt {
                state.restart();
            }
        }
        let Some((offset, positions)) = self.interrupted.remove(&number) else { return };
        self.attempt.offset = offset;
        for (state, position) in self.streams.iter_mut().zip(positions) {
            // What was written can be compared with this attempt only if it begins with this attempt's output.
            if self.faults.is_mixed.contains(&true) || position > state.length {
                state.restart();
                state.skipped = position;
            } else {
                state.received = position;
            }
        }
    }

    /// The finished job in a reply, its result, and the number of bytes that it printed. `None` if no output has
    /// arrived, because the caller then shows the result itself.
    fn ending<'r>(&self, reply: &'r NodeReply) -> Option<(&'r JobView, &'r Json, u64)> {
        let (Body::JobAnswer(answer), true) = (&reply.message.body, self.has_output()) else { return None };
        let result = answer.job.result.as_ref()?;
        Some((&answer.job, result, printed_bytes(result)?))
    }

    /// Accepts what the job's result adds, and counts the rest as missing.
    fn complete(&mut self, reply: Option<&NodeReply>) {
        let Some((job, result, printed)) = reply.and_then(|it| self.ending(it)) else { return self.give_up_gap() };
        self.switch_attempt(job.attempt);
        self.catch_up(job.attempt, result);
        // A result that continues both streams without a gap also has the bytes of all held chunks.
        if self.attempt.has_positions()
            && let [Some((0, out)), Some((0, err))] = STREAMS.map(|stream| self.news(result, stream))
        {
            self.attempt.held.clear();
            self.append(Stream::Out, &out);
            self.append(Stream::Err, &err);
        }
        self.give_up_gap();
        self.faults.missing += printed.saturating_sub(self.attempt.length());
        // The last attempt has printed less than an earlier one, so what was written is not its output.
        for (state, is_mixed) in self.streams.iter_mut().zip(&mut self.faults.is_mixed) {
            if state.received < state.length {
                state.restart();
                *is_mixed = true;
            }
        }
    }

    fn problems(&self) -> Vec<String> {
        let Faults { missing, replaced_attempt, is_mixed, write_error, .. } = &self.faults;
        let mut problems = Vec::new();
        // Standard error is a log, in which an earlier attempt's messages do no harm.
        if let Some(earlier) = replaced_attempt
            && is_mixed[index(Stream::Out)]
            && !self.is_terminal
        {
            problems.push(format!(
                "the job ran again, and its standard output begins with different output of attempt {earlier}; \
                 `{PROGRAM} job show` prints that of attempt {} alone",
                self.attempt.number
            ));
        }
        if *missing > 0 {
            problems.push(format!("{missing} bytes of the output are missing"));
        }
        problems.extend(write_error.as_ref().map(|error| format!("cannot write the output: {error}")));
        problems
    }
}

/// The place of a stream in `STREAMS`.
fn index(stream: Stream) -> usize {
    usize::from(stream == Stream::Err)
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{JobAnswer, JobId, JobStatus, JobTask, JobView, Message};

    use super::*;
    use crate::scripted::job;

    fn writer(following: Following) -> OutputWriter {
        OutputWriter::new(following, io::sink(), io::sink())
    }

    fn chunk(attempt: u32, at: impl Into<Option<u64>>, data: &str) -> JobOutput {
        let job_id = JobId::new("a-1-1").unwrap();
        JobOutput { job_id, attempt, at: at.into(), stream: Stream::Out, data: data.into(), altered: false }
    }

    /// Feeds these chunks to the writer, then finishes `attempt` successfully with `total` bytes printed. Returns the
    /// written output and the reported problems.
    fn shown(printed: OutputWriter, chunks: &[JobOutput], attempt: u32, total: u64) -> (String, String) {
        ended(printed, chunks, attempt, &format!(r#"{{"EXIT":0,"STDOUT":"","STDOUT_LEFT_OUT":{total}}}"#))
    }

    #[test]
    fn an_attempt_that_comes_back_continues_its_output() {
        let chunks = [chunk(1, 0, "abc"), chunk(2, 0, "a"), chunk(1, 3, "de")];
        assert_eq!(shown(writer(Following::NewJob), &chunks, 1, 5), ("abcde".to_owned(), String::new()));
    }

    fn ended(mut printed: OutputWriter, chunks: &[JobOutput], attempt: u32, result: &str) -> (String, String) {
        for chunk in chunks.iter() {
            printed.receive(chunk);
        }
        let result = Json::new(result);
        let job = JobView { result, attempt, ..job(JobStatus::Ok) };
        let answer = JobAnswer { task: JobTask::Submit, duplicate: false, job, codes: Default::default() };
        let reply = NodeReply { message: Message::plain(Body::JobAnswer(Box::new(answer))), line: String::new() };
        printed.complete(Some(&reply));
        (String::from_utf8(printed.streams[0].pending.clone()).unwrap(), printed.problems().join("; "))
    }

    #[test]
    fn a_gap_and_an_attempt_that_nobody_watched_are_filled_from_the_result() {
        let result = r#"{"EXIT":0,"STDOUT":"bcdef","STDOUT_LEFT_OUT":1}"#;
        let whole = ("abcdef".to_owned(), String::new());
        assert_eq!(ended(writer(Following::NewJob), &[chunk(1, 0, "ab"), chunk(1, 4, "e")], 1, result), whole);
        assert_eq!(ended(writer(Following::NewJob), &[chunk(1, 0, "ab")], 2, r#"{"EXIT":0,"STDOUT":"abcdef"}"#), whole);
    }

    #[test]
    fn a_second_attempt_that_repeats_the_first_is_written_once() {
        let chunks = [chunk(1, 0, "abc"), chunk(2, 0, "a"), chunk(2, 1, "bcd")];
        assert_eq!(shown(writer(Following::NewJob), &chunks, 2, 4), ("abcd".to_owned(), String::new()));
    }

    #[test]
    fn duplicate_output_is_written_once() {
        let chunks =
            [chunk(1, 0, "abc"), chunk(1, 3, "def"), chunk(1, 0, "abc"), chunk(1, 3, "def"), chunk(1, 4, "efgh")];
        assert_eq!(shown(writer(Following::NewJob), &chunks, 1, 8), ("abcdefgh".to_owned(), String::new()));
    }

    #[test]
    fn missing_bytes_are_counted_at_any_position() {
        let missing = |chunks: &[JobOutput], total| shown(writer(Following::NewJob), chunks, 1, total).1;
        assert_eq!(missing(&[chunk(1, 2, "cd")], 4), "2 bytes of the output are missing");
        assert_eq!(missing(&[chunk(1, 0, "ab"), chunk(1, 5, "f")], 9), "6 bytes of the output are missing");
        let late = shown(writer(Following::Late), &[chunk(1, 2, "cd"), chunk(1, 4, "e")], 1, 5);
        assert_eq!(late, ("cde".to_owned(), String::new()), "it came later and asked for the rest");
    }

    #[test]
    fn a_second_attempt_with_different_output_is_reported() {
        let (out, errors) = shown(writer(Following::NewJob), &[chunk(1, 0, "ab"), chunk(2, 0, "a")], 2, 1);
        assert!(out == "aba" && !errors.is_empty(), "{out}");
        let chunks = [chunk(1, 0, "ax"), chunk(2, 0, "a"), chunk(2, 1, "bcd")];
        let (out, errors) = shown(writer(Following::NewJob), &chunks, 2, 4);
        assert_eq!(out, "axabcd");
        assert!(errors.contains("begins with different output of attempt 1"), "{errors}");
        let wanted = shown(writer(Following::EveryAttempt), &[chunk(1, 0, "ab"), chunk(2, 0, "abcd")], 2, 4);
        assert_eq!(wanted, ("ababcd".to_owned(), String::new()), "unless the user has asked for it");
    }

    #[test]
    fn an_earlier_attempts_output_is_no_fault_on_standard_error_or_on_a_terminal() {
        let complaint = JobOutput { stream: Stream::Err, ..chunk(1, 0, "not found") };
        assert_eq!(shown(writer(Following::NewJob), &[complaint, chunk(2, 0, "ab")], 2, 2).1, "");
        let terminal = OutputWriter { is_terminal: true, ..writer(Following::NewJob) };
        assert_eq!(shown(terminal, &[chunk(1, 0, "x"), chunk(2, 0, "ab")], 2, 2), ("xab".to_owned(), String::new()));
    }

    #[test]
    fn output_without_offsets_is_shown_and_counted() {
        assert_eq!(
            shown(writer(Following::NewJob), &[chunk(1, None, "plain")], 1, 5),
            ("plain".to_owned(), String::new())
        );
        assert_eq!(
            shown(writer(Following::NewJob), &[chunk(1, None, "ab")], 1, 5).1,
            "3 bytes of the output are missing"
        );
    }

    fn report(dropped: u64, end: &str) -> Json {
        Json::of(&serde_json::json!({"STDOUT": end, "STDOUT_LEFT_OUT": dropped, "STDERR": ""}))
    }

    #[test]
    fn reports_are_written_once_and_their_gaps_are_counted() {
        let mut printed = writer(Following::LateWithReports);
        for (dropped, end) in [(0, "ab"), (1, "bcd"), (0, "ab"), (6, "gh")] {
            printed.catch_up(1, &report(dropped, end));
        }
        let expected = ("abcdghi".to_owned(), "2 bytes of the output are missing".to_owned());
        assert_eq!(ended(printed, &[], 1, report(7, "hi").as_str()), expected);
    }

    #[test]
    fn a_report_fills_the_gap_before_the_first_chunk_but_never_overtakes_the_stream() {
        let mut printed = writer(Following::LateWithReports);
        printed.receive(&chunk(1, 3, "de"));
        printed.catch_up(1, &report(1, "bcd"));
        printed.catch_up(1, &report(7, "h"));
        assert_eq!(shown(printed, &[chunk(1, 5, "fgh")], 1, 8), ("bcdefgh".to_owned(), String::new()));
    }
}
