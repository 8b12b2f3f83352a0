//! Writes the output of a job to standard output and standard error, and checks that it is complete.
//!
//! The output must be the same even if a master fails while the job runs. Gaps are therefore filled from the job's
//! result if it reaches back far enough, and the output of a new attempt is suppressed for as long as it repeats what
//! was already written.
//!
//! An attempt that had no watcher when it started does not stream its output. It is followed through its progress
//! reports instead, each of which contains the tail of its output so far.

use std::io::{self, Write};

use mutirao_client::ask::NodeReply;
use mutirao_client::command_result;
use mutirao_client::connection::Connection;
use mutirao_client::engine::saving::copy_stream;
use mutirao_client::files::outputs::JobOutputs;
use mutirao_wire::{Body, JobOutput, Json, Stream};

/// The maximum amount of output buffered behind a gap. A result never contains more than this.
const MAX_HELD_BYTES: usize = 64 << 10;

/// The maximum amount of each stream that is remembered for comparison with a later attempt.
const MAX_REMEMBERED_BYTES: usize = 32 << 20;

/// A cap on byte counts from the network, so that their sums cannot overflow. No command prints this much.
const MAX_DROPPED_BYTES: u64 = 1 << 53;

const STREAMS: [Stream; 2] = [Stream::Out, Stream::Err];

/// The most output that a job can stream if its worker or its master runs version 0.1.
const LEGACY_OUTPUT_LIMIT: u64 = 4 << 20;

/// The state of one output stream.
#[derive(Debug, Default)]
struct StreamState {
    /// The number of bytes received from the current attempt.
    received: u64,
    /// The number of bytes skipped because no report contained them.
    skipped: u64,
    /// The first `MAX_REMEMBERED_BYTES` of the output written so far, for comparison with a later attempt, and the full
    /// length of that output. Both start again when an attempt prints something different.
    written: Vec<u8>,
    length: u64,
    /// The bytes waiting to be written.
    pending: Vec<u8>,
}

impl StreamState {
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

/// Tracks the received output of a job.
#[derive(Debug, Default)]
pub(crate) struct OutputWriter {
    /// Whether we attached after the job started, so that output before the first received chunk may be missing.
    attached_late: bool,
    /// Whether progress reports are expected, which fill the gap before the first streamed chunk.
    has_reports: bool,
    /// Whether this attempt's output is being streamed. Progress reports must not get ahead of the stream.
    is_streamed: bool,
    /// Whether some of this attempt's bytes were skipped, which leaves the position in each stream unknown.
    has_skipped: bool,
    /// Whether the user asked for retries, so that output from several attempts is not an error.
    retries: bool,
    /// Current attempt.
    attempt: u32,
    /// The offset of the next byte expected from this attempt.
    next_offset: u64,
    /// The number of this attempt's bytes that arrived without an offset, from version 0.1 nodes.
    without_offset: u64,
    streams: [StreamState; 2],
    /// The chunks that are buffered until an earlier gap is filled.
    held: Vec<JobOutput>,
    /// Number of bytes that did not arrive.
    missing: u64,
    /// The number of bytes that no progress report contained, and for which no "bytes are left out" note has been
    /// printed yet.
    unreported_gap: u64,
    /// The last earlier attempt with output, and the size of that output.
    earlier: Option<(u32, u64)>,
    /// The superseded attempts, each with its next offset and its stream positions. In a lab, such an attempt may
    /// resume.
    interrupted: Vec<(u32, u64, [u64; 2])>,
    /// Whether output from an earlier attempt was written before the current attempt's output.
    is_mixed: bool,
    /// Whether bytes that are not UTF-8 were replaced.
    replaced: bool,
    /// First error when writing the output.
    write_error: Option<io::Error>,
}

/// A writer that receives a whole stream and forwards everything after its first `known` bytes.
struct TailWriter<'a> {
    writer: &'a mut OutputWriter,
    stream: Stream,
    known: u64,
}

impl Write for TailWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let known = self.known.min(data.len() as u64);
        self.known -= known;
        self.writer.next_offset += data.len() as u64 - known;
        self.writer.accept(self.stream, &data[known as usize..]);
        self.writer.flush();
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl OutputWriter {
    /// Creates a writer for a job that may already have printed something.
    pub(crate) fn for_existing_job() -> OutputWriter {
        OutputWriter { attached_late: true, ..OutputWriter::default() }
    }

    /// Like [`OutputWriter::for_existing_job`], for a caller that also supplies the job's progress reports.
    pub(crate) fn with_reports() -> OutputWriter {
        OutputWriter { has_reports: true, ..OutputWriter::for_existing_job() }
    }

    /// Creates a writer for a new job. `retries` means that the user expects the output of several attempts.
    pub(crate) fn for_new_job(retries: bool) -> OutputWriter {
        OutputWriter { retries, ..OutputWriter::default() }
    }

    /// Whether any output arrived.
    pub(crate) fn has_output(&self) -> bool {
        self.attempt > 0
    }

    /// Whether any standard output has arrived.
    pub(super) fn has_stdout(&self) -> bool {
        self.streams[0].length > 0
    }

    /// Writes a chunk of job output verbatim to this process's matching stream.
    pub(crate) fn write(&mut self, output: &JobOutput) {
        self.receive(output);
        self.flush();
    }

    /// Writes the part of a progress report that has not been written yet.
    pub(crate) fn write_report(&mut self, attempt: u32, report: &Json) {
        self.catch_up(attempt, report);
        self.flush();
    }

    /// Downloads any missing output that the master has stored, as it does for jobs with files. This covers attempts
    /// that ran while this client was disconnected, such as after a master restart or restore.
    pub(crate) fn fetch_rest(&mut self, master: &Connection, reply: &NodeReply) {
        let (Body::JobAnswer(answer), true) = (&reply.message.body, self.has_output()) else { return };
        let Some(result) = &answer.job.result else { return };
        let Some(printed) = command_result::printed_bytes(result) else { return };
        self.switch_attempt(answer.job.attempt);
        let outputs = JobOutputs::new(master, &answer.job.job_id, Some(result), Default::default());
        let is_whole = |stream: &Stream| {
            command_result::dropped_bytes(result, *stream) == 0
                || matches!(outputs.internal_output(stream.as_str()), Ok(Some(_)))
        };
        if self.next_offset >= printed || self.has_skipped || self.without_offset > 0 || !STREAMS.iter().all(is_whole) {
            return;
        }
        self.held.clear();
        for (nth, stream) in STREAMS.into_iter().enumerate() {
            let known = self.streams[nth].received + self.streams[nth].skipped;
            // Ignore errors, because `finish` reports any output that is still missing.
            let _: io::Result<()> = copy_stream(&outputs, stream, &mut TailWriter { writer: self, stream, known });
        }
    }

    /// Writes the remaining output, and returns any problems with it. `reply` is the job's final status response.
    pub(crate) fn finish(&mut self, reply: Option<&NodeReply>) -> Vec<String> {
        self.complete(reply);
        self.has_reports = false;
        self.flush();
        self.problems()
    }

    fn flush(&mut self) {
        if self.unreported_gap > 0 {
            // Ignore errors, because standard error may be a closed pipe.
            let _: io::Result<()> =
                writeln!(io::stderr(), "[{} bytes are left out]", std::mem::take(&mut self.unreported_gap));
        }
        let [out, err] = self.streams.each_mut().map(|state| std::mem::take(&mut state.pending));
        let written = io::stdout().write_all(&out).and_then(|()| io::stdout().flush());
        match written.and(io::stderr().write_all(&err)) {
            // A closed pipe is not an error; the job continues.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => _ = self.write_error.get_or_insert(error),
            _ => {}
        }
    }

    fn receive(&mut self, output: &JobOutput) {
        self.switch_attempt(output.attempt);
        self.replaced |= output.altered;
        let Some(at) = output.at else {
            self.replaced |= output.data.windows(3).any(|bytes| bytes == "\u{fffd}".as_bytes());
            self.without_offset += output.data.len() as u64;
            return self.accept(output.stream, &output.data);
        };
        if !self.has_reports && std::mem::take(&mut self.attached_late) {
            self.next_offset = at;
            self.has_skipped = at > 0;
        }
        if at <= self.next_offset || self.has_skipped {
            return self.accept_chunk(output);
        }
        self.held.push(output.clone());
        if self.held.iter().map(|chunk| chunk.data.len()).sum::<usize>() > MAX_HELD_BYTES {
            self.skip_gap();
        }
    }

    /// Accepts the part of a progress report's output that has not been seen yet, and then any chunks that were
    /// buffered behind the gap.
    fn catch_up(&mut self, attempt: u32, report: &Json) {
        if !self.has_reports || attempt < self.attempt {
            return;
        }
        self.switch_attempt(attempt);
        if (self.is_streamed && self.held.is_empty()) || self.has_skipped || self.without_offset > 0 {
            return;
        }
        for (nth, stream) in STREAMS.into_iter().enumerate() {
            let Some((end, _)) = command_result::stream_tail(report, stream) else { return };
            let dropped = command_result::dropped_bytes(report, stream).min(MAX_DROPPED_BYTES);
            let position = self.streams[nth].received + self.streams[nth].skipped;
            let gap = dropped.saturating_sub(position);
            let new = usize::try_from(position + gap - dropped).ok().and_then(|at| end.get(at..)).unwrap_or_default();
            self.streams[nth].skipped += gap;
            self.missing += gap;
            self.unreported_gap += gap;
            self.next_offset += gap + new.len() as u64;
            self.accept(stream, new);
        }
        for chunk in std::mem::take(&mut self.held).iter() {
            self.receive(chunk);
        }
    }

    /// Switches to this attempt, unless it is already the current one.
    fn switch_attempt(&mut self, attempt: u32) {
        if attempt == self.attempt {
            return;
        }
        self.held.clear();
        let before = self.next_offset.max(self.without_offset);
        if self.next_offset > 0 && !self.has_skipped {
            self.interrupted.push((
                self.attempt,
                self.next_offset,
                self.streams.each_ref().map(|state| state.received + state.skipped),
            ));
        }
        if before > 0 && !self.retries {
            self.earlier = Some((self.attempt, before));
        }
        for state in &mut self.streams {
            state.received = 0;
            state.skipped = 0;
            if self.retries {
                state.restart();
            }
        }
        self.attempt = attempt;
        self.next_offset = 0;
        self.without_offset = 0;
        self.has_skipped = false;
        self.is_streamed = false;
        let Some((_, next, positions)) = self.interrupted.extract_if(.., |(number, ..)| *number == attempt).last()
        else {
            return;
        };
        self.next_offset = next;
        for (state, position) in self.streams.iter_mut().zip(positions) {
            if self.is_mixed || position > state.length {
                state.restart();
                state.skipped = position;
            } else {
                state.received = position;
            }
        }
    }

    /// Accepts the part of a chunk that has not been seen yet, and counts any gap before it as missing.
    fn accept_chunk(&mut self, output: &JobOutput) {
        let at = output.at.unwrap_or(self.next_offset);
        let known = usize::try_from(self.next_offset.saturating_sub(at)).unwrap_or(usize::MAX);
        self.missing += at.saturating_sub(self.next_offset);
        if std::mem::take(&mut self.attached_late) {
            self.unreported_gap += at.saturating_sub(self.next_offset);
            self.missing = 0;
        }
        self.is_streamed = true;
        self.has_skipped |= at > self.next_offset;
        self.next_offset = self.next_offset.max(at.saturating_add(output.data.len() as u64));
        self.accept(output.stream, output.data.get(known..).unwrap_or_default());
    }

    fn accept(&mut self, stream: Stream, data: &[u8]) {
        let is_same = self.streams[usize::from(stream == Stream::Err)].accept(data);
        self.is_mixed |= !is_same;
    }

    fn skip_gap(&mut self) {
        for chunk in std::mem::take(&mut self.held).iter() {
            self.accept_chunk(chunk);
        }
    }

    /// Fills in missing output from the result, if the result contains all of it.
    fn fill(&mut self, result: &Json) {
        let rest = |nth: usize| {
            let (end, _) = command_result::stream_tail(result, STREAMS[nth])?;
            let position = self.streams[nth].received + self.streams[nth].skipped;
            let skip = position.checked_sub(command_result::dropped_bytes(result, STREAMS[nth]))?;
            Some(end.get(usize::try_from(skip).ok()?..)?.to_vec())
        };
        let Some((out, err)) = rest(0).zip(rest(1)).filter(|_| !self.has_skipped && self.without_offset == 0) else {
            return;
        };
        self.held.clear();
        self.next_offset += (out.len() + err.len()) as u64;
        self.accept(Stream::Out, &out);
        self.accept(Stream::Err, &err);
    }

    fn complete(&mut self, reply: Option<&NodeReply>) {
        let Some(Body::JobAnswer(answer)) = reply.filter(|_| self.has_output()).map(|reply| &reply.message.body) else {
            return self.skip_gap();
        };
        let Some((result, printed)) =
            answer.job.result.as_ref().and_then(|it| Some((it, command_result::printed_bytes(it)?)))
        else {
            return self.skip_gap();
        };
        self.switch_attempt(answer.job.attempt);
        self.catch_up(answer.job.attempt, result);
        self.fill(result);
        self.skip_gap();
        self.missing += printed.saturating_sub(self.next_offset.max(self.without_offset));
        for state in self.streams.iter_mut().filter(|state| state.received < state.length) {
            state.restart();
            self.is_mixed = true;
        }
    }

    /// All problems with the output, one sentence each.
    fn problems(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if let Some((attempt, bytes)) = self.earlier.filter(|_| self.is_mixed) {
            errors.push(format!(
                "attempt {attempt} was lost after it had printed {bytes} bytes; those bytes appear before the \
                 output of attempt {}",
                self.attempt
            ));
        }
        if self.missing > 0 {
            errors.push(format!("{} bytes of the output are missing", self.missing));
        }
        if self.replaced {
            errors.push("a node of version 0.1 replaced bytes of the output that are not UTF-8".to_owned());
        }
        if self.without_offset >= LEGACY_OUTPUT_LIMIT && self.missing == 0 {
            errors.push("a node of version 0.1 cut the output after 4 MiB".to_owned());
        }
        if let Some(error) = &self.write_error {
            errors.push(format!("cannot write the output: {error}"));
        }
        errors
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{JobAnswer, JobId, JobStatus, JobTask, JobView, Json, Message};

    use super::*;
    use crate::cli::output::command_output::tests::job;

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
        assert_eq!(shown(OutputWriter::default(), &chunks, 1, 5), ("abcde".to_owned(), String::new()));
    }

    fn ended(mut printed: OutputWriter, chunks: &[JobOutput], attempt: u32, result: &str) -> (String, String) {
        for chunk in chunks.iter() {
            printed.receive(chunk);
        }
        let result = Json::new(result);
        let job = JobView { result, attempt, ..job(JobStatus::Ok) };
        let answer = JobAnswer { task: JobTask::Submit, duplicate: false, job };
        let reply = NodeReply { message: Message::plain(Body::JobAnswer(Box::new(answer))), line: String::new() };
        printed.complete(Some(&reply));
        (String::from_utf8(printed.streams[0].pending.clone()).unwrap(), printed.problems().join("; "))
    }

    #[test]
    fn a_gap_and_an_attempt_that_nobody_watched_are_filled_from_the_result() {
        let result = r#"{"EXIT":0,"STDOUT":"bcdef","STDOUT_LEFT_OUT":1}"#;
        let whole = ("abcdef".to_owned(), String::new());
        assert_eq!(ended(OutputWriter::default(), &[chunk(1, 0, "ab"), chunk(1, 4, "e")], 1, result), whole);
        assert_eq!(ended(OutputWriter::default(), &[chunk(1, 0, "ab")], 2, r#"{"EXIT":0,"STDOUT":"abcdef"}"#), whole);
    }

    #[test]
    fn a_second_attempt_that_repeats_the_first_is_written_once() {
        let chunks = [chunk(1, 0, "abc"), chunk(2, 0, "a"), chunk(2, 1, "bcd")];
        assert_eq!(shown(OutputWriter::default(), &chunks, 2, 4), ("abcd".to_owned(), String::new()));
    }

    #[test]
    fn duplicate_output_is_written_once() {
        let chunks =
            [chunk(1, 0, "abc"), chunk(1, 3, "def"), chunk(1, 0, "abc"), chunk(1, 3, "def"), chunk(1, 4, "efgh")];
        assert_eq!(shown(OutputWriter::default(), &chunks, 1, 8), ("abcdefgh".to_owned(), String::new()));
    }

    #[test]
    fn missing_bytes_are_counted_at_any_position() {
        let missing = |chunks: &[JobOutput], total| shown(OutputWriter::default(), chunks, 1, total).1;
        assert_eq!(missing(&[chunk(1, 2, "cd")], 4), "2 bytes of the output are missing");
        assert_eq!(missing(&[chunk(1, 0, "ab"), chunk(1, 5, "f")], 9), "6 bytes of the output are missing");
        let late = shown(OutputWriter::for_existing_job(), &[chunk(1, 2, "cd"), chunk(1, 4, "e")], 1, 5);
        assert_eq!(late, ("cde".to_owned(), String::new()), "it came later and asked for the rest");
    }

    #[test]
    fn a_second_attempt_with_different_output_is_reported() {
        let (out, errors) = shown(OutputWriter::default(), &[chunk(1, 0, "ab"), chunk(2, 0, "a")], 2, 1);
        assert!(out == "aba" && !errors.is_empty(), "{out}");
        let chunks = [chunk(1, 0, "ax"), chunk(2, 0, "a"), chunk(2, 1, "bcd")];
        let (out, errors) = shown(OutputWriter::default(), &chunks, 2, 4);
        assert_eq!(out, "axabcd");
        assert!(errors.starts_with("attempt 1 was lost after it had printed 2 bytes"), "{errors}");
        let wanted = shown(OutputWriter::for_new_job(true), &[chunk(1, 0, "ab"), chunk(2, 0, "abcd")], 2, 4);
        assert_eq!(wanted, ("ababcd".to_owned(), String::new()), "unless the user has asked for it");
    }

    #[test]
    fn output_lost_by_nodes_of_version_0_1_is_reported() {
        let old = |data: &str| shown(OutputWriter::default(), &[chunk(1, None, data)], 1, data.len() as u64).1;
        assert_eq!(old("plain"), "");
        assert!(old("S\u{fffd}o").contains("not UTF-8"));
        assert!(old(&"x".repeat(4 << 20)).contains("cut the output after 4 MiB"));
        assert_eq!(
            shown(OutputWriter::default(), &[chunk(1, None, "ab")], 1, 5).1,
            "3 bytes of the output are missing"
        );
    }

    fn report(dropped: u64, end: &str) -> Json {
        Json::of(&serde_json::json!({"STDOUT": end, "STDOUT_LEFT_OUT": dropped, "STDERR": ""}))
    }

    #[test]
    fn reports_are_written_once_and_their_gaps_are_counted() {
        let mut printed = OutputWriter::with_reports();
        for (dropped, end) in [(0, "ab"), (1, "bcd"), (0, "ab"), (6, "gh")] {
            printed.catch_up(1, &report(dropped, end));
        }
        let expected = ("abcdghi".to_owned(), "2 bytes of the output are missing".to_owned());
        assert_eq!(ended(printed, &[], 1, report(7, "hi").as_str()), expected);
    }

    #[test]
    fn a_report_fills_the_gap_before_the_first_chunk_but_never_overtakes_the_stream() {
        let mut printed = OutputWriter::with_reports();
        printed.receive(&chunk(1, 3, "de"));
        printed.catch_up(1, &report(1, "bcd"));
        printed.catch_up(1, &report(7, "h"));
        assert_eq!(shown(printed, &[chunk(1, 5, "fgh")], 1, 8), ("bcdefgh".to_owned(), String::new()));
    }
}
