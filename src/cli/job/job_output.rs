//! Writes the output of a job to standard output and standard error, and checks that it is complete.
//!
//! A lost master must not show in the output. So a gap is filled from the result of the job, if that reaches back far
//! enough, and what a further attempt prints is left out for as long as it repeats what was written before.
//!
//! An attempt that nobody watched when it began sends no pieces of output. It is followed through its reports, each of
//! which has the end of what it has printed so far.

use std::io::{self, Write};

use mutirao_client::ask::Reply;
use mutirao_client::command_result;
use mutirao_client::connection::Connection;
use mutirao_client::engine::saving::copy_stream;
use mutirao_client::files::outputs::JobOutputs;
use mutirao_wire::{Body, JobOutput, Json, Stream};

/// The most output that is held back behind a gap. A result has no more than this.
const MOST_HELD: usize = 64 << 10;

/// The most output of each stream that is remembered, to compare a further attempt with.
const MOST_REMEMBERED: usize = 32 << 20;

/// More than any command prints. Sums of such numbers from the network cannot overflow.
const MOST_DROPPED: u64 = 1 << 53;

const STREAMS: [Stream; 2] = [Stream::Out, Stream::Err];

/// Maximum size of the output of a job that a worker of version 0.1 sends. The limit also applies to any worker with a
/// master of version 0.1.
const MOST_OF_OLD_WORKERS: u64 = 4 << 20;

/// What has become of one stream.
#[derive(Debug, Default)]
struct Lane {
    /// How many bytes of the current attempt were taken.
    taken: u64,
    /// How many others were passed over, because no report had them.
    passed: u64,
    /// The beginning of what was written since the last attempt that differed, and the length of all of it.
    written: Vec<u8>,
    length: u64,
    /// What is to be written next.
    due: Vec<u8>,
}

impl Lane {
    /// Takes the next bytes of the attempt. Returns false if an earlier attempt had printed others in their place.
    fn take(&mut self, data: &[u8]) -> bool {
        let repeated = usize::try_from(self.length - self.taken).map_or(data.len(), |rest| rest.min(data.len()));
        let before = usize::try_from(self.taken).ok().and_then(|at| self.written.get(at..)).unwrap_or_default();
        let is_same = before.starts_with(&data[..repeated]);
        if !is_same {
            self.begin_anew();
        }
        let new = if is_same { &data[repeated..] } else { data };
        self.written.extend(new.iter().take(MOST_REMEMBERED - self.written.len()));
        self.due.extend_from_slice(new);
        self.length += new.len() as u64;
        self.taken += data.len() as u64;
        is_same
    }

    /// Writes what was left out of the current attempt, so that its output stands in one piece.
    fn begin_anew(&mut self) {
        self.written.truncate(usize::try_from(self.taken).unwrap_or(usize::MAX));
        self.due.extend_from_slice(&self.written);
        self.length = self.taken;
    }
}

/// Tracks the received output of a job.
#[derive(Debug, Default)]
pub(crate) struct OutputWriter {
    /// Whether output before the first received piece may be missing.
    late: bool,
    /// Whether reports are expected, which fill the gap before that piece.
    has_reports: bool,
    /// Whether pieces of this attempt are being written. A report must not overtake them.
    is_streamed: bool,
    /// Whether bytes of this attempt were skipped, so that the positions in its streams are not known.
    has_skipped: bool,
    /// Whether the user has asked for further attempts, so that their output is no fault.
    retries: bool,
    /// Current attempt.
    attempt: u32,
    /// Position after the last byte of this attempt that was taken.
    next: u64,
    /// Bytes of this attempt that came without a position, from nodes of version 0.1.
    unplaced: u64,
    lanes: [Lane; 2],
    /// The pieces behind a gap.
    held: Vec<JobOutput>,
    /// Number of bytes that did not arrive.
    missing: u64,
    /// Bytes that no report had, and of which the user has not been told.
    untold: u64,
    /// The last earlier attempt with output, and the size of that output.
    earlier: Option<(u32, u64)>,
    /// The attempts that others have followed, each with its `next` and the position in its streams. In a lab, one of
    /// them may come back.
    interrupted: Vec<(u32, u64, [u64; 2])>,
    /// Whether the output of an earlier attempt stands before that of the current one.
    is_mixed: bool,
    /// Whether bytes that are not UTF-8 were replaced.
    replaced: bool,
    /// First error when writing the output.
    unwritten: Option<io::Error>,
}

/// Takes a whole stream, and writes what comes after its first `known` bytes.
struct Rest<'a> {
    writer: &'a mut OutputWriter,
    stream: Stream,
    known: u64,
}

impl Write for Rest<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let known = self.known.min(data.len() as u64);
        self.known -= known;
        self.writer.next += data.len() as u64 - known;
        self.writer.take(self.stream, &data[known as usize..]);
        self.writer.flush();
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl OutputWriter {
    /// For a job that may already have printed something.
    pub(crate) fn from_now_on() -> OutputWriter {
        OutputWriter { late: true, ..OutputWriter::default() }
    }

    /// Like [`OutputWriter::from_now_on`], for a caller that also passes on the reports of the job.
    pub(crate) fn with_reports() -> OutputWriter {
        OutputWriter { has_reports: true, ..OutputWriter::from_now_on() }
    }

    /// For a new job. `retries`: it has `--retry-on-exit`.
    pub(crate) fn of_new_job(retries: bool) -> OutputWriter {
        OutputWriter { retries, ..OutputWriter::default() }
    }

    /// Whether any output arrived.
    pub(crate) fn any(&self) -> bool {
        self.attempt > 0
    }

    /// Whether any of it was standard output.
    pub(super) fn has_stdout(&self) -> bool {
        self.lanes[0].length > 0
    }

    /// Writes a piece of output unchanged to the same stream of this process.
    pub(crate) fn write(&mut self, output: &JobOutput) {
        self.receive(output);
        self.flush();
    }

    /// Writes what is new in a report of this attempt.
    pub(crate) fn write_report(&mut self, attempt: u32, report: &Json) {
        self.catch_up(attempt, report);
        self.flush();
    }

    /// Fetches the end of the output if it has not arrived and the master has stored it, as it does for a job with files.
    /// After a restart or a restore of the master, an attempt may have run while this client was away.
    pub(crate) fn fetch_rest(&mut self, master: &Connection, reply: &Reply) {
        let (Body::JobAnswer(answer), true) = (&reply.message.body, self.any()) else { return };
        let Some(result) = &answer.job.result else { return };
        let Some(printed) = command_result::printed(result) else { return };
        self.begin(answer.job.attempt);
        let outputs = JobOutputs::new(master, &answer.job.job_id, Some(result), Default::default());
        let is_whole = |stream: &Stream| {
            command_result::dropped(result, *stream) == 0 || matches!(outputs.ours(stream.as_str()), Ok(Some(_)))
        };
        if self.next >= printed || self.has_skipped || self.unplaced > 0 || !STREAMS.iter().all(is_whole) {
            return;
        }
        self.held.clear();
        for (nth, stream) in STREAMS.into_iter().enumerate() {
            let known = self.lanes[nth].taken + self.lanes[nth].passed;
            // `finish` reports what is still missing.
            let _: io::Result<()> = copy_stream(&outputs, stream, &mut Rest { writer: self, stream, known });
        }
    }

    /// Writes what is left, and returns all problems with the output. `reply` is the final answer about the job.
    pub(crate) fn finish(&mut self, reply: Option<&Reply>) -> Vec<String> {
        self.complete(reply);
        self.has_reports = false;
        self.flush();
        self.faults()
    }

    fn flush(&mut self) {
        if self.untold > 0 {
            // Like the output itself, this may go to a closed pipe.
            let _: io::Result<()> = writeln!(io::stderr(), "[{} bytes are left out]", std::mem::take(&mut self.untold));
        }
        let [out, err] = self.lanes.each_mut().map(|lane| std::mem::take(&mut lane.due));
        let written = io::stdout().write_all(&out).and_then(|()| io::stdout().flush());
        match written.and(io::stderr().write_all(&err)) {
            // A closed pipe is not an error; the job continues.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => _ = self.unwritten.get_or_insert(error),
            _ => {}
        }
    }

    fn receive(&mut self, output: &JobOutput) {
        self.begin(output.attempt);
        self.replaced |= output.altered;
        let Some(at) = output.at else {
            self.replaced |= output.data.windows(3).any(|bytes| bytes == "\u{fffd}".as_bytes());
            self.unplaced += output.data.len() as u64;
            return self.take(output.stream, &output.data);
        };
        if !self.has_reports && std::mem::take(&mut self.late) {
            self.next = at;
            self.has_skipped = at > 0;
        }
        if at <= self.next || self.has_skipped {
            return self.place(output);
        }
        self.held.push(output.clone());
        if self.held.iter().map(|piece| piece.data.len()).sum::<usize>() > MOST_HELD {
            self.give_up_gap();
        }
    }

    /// Takes what a report has beyond the written output, and then the pieces that follow it.
    fn catch_up(&mut self, attempt: u32, report: &Json) {
        if !self.has_reports || attempt < self.attempt {
            return;
        }
        self.begin(attempt);
        if (self.is_streamed && self.held.is_empty()) || self.has_skipped || self.unplaced > 0 {
            return;
        }
        for (nth, stream) in STREAMS.into_iter().enumerate() {
            let Some((end, _)) = command_result::stream(report, stream) else { return };
            let dropped = command_result::dropped(report, stream).min(MOST_DROPPED);
            let position = self.lanes[nth].taken + self.lanes[nth].passed;
            let gap = dropped.saturating_sub(position);
            let new = usize::try_from(position + gap - dropped).ok().and_then(|at| end.get(at..)).unwrap_or_default();
            self.lanes[nth].passed += gap;
            self.missing += gap;
            self.untold += gap;
            self.next += gap + new.len() as u64;
            self.take(stream, new);
        }
        for piece in std::mem::take(&mut self.held).iter() {
            self.receive(piece);
        }
    }

    /// Goes on to this attempt, unless it is the current one.
    fn begin(&mut self, attempt: u32) {
        if attempt == self.attempt {
            return;
        }
        self.held.clear();
        let before = self.next.max(self.unplaced);
        if self.next > 0 && !self.has_skipped {
            self.interrupted.push((
                self.attempt,
                self.next,
                self.lanes.each_ref().map(|lane| lane.taken + lane.passed),
            ));
        }
        if before > 0 && !self.retries {
            self.earlier = Some((self.attempt, before));
        }
        for lane in &mut self.lanes {
            lane.taken = 0;
            lane.passed = 0;
            if self.retries {
                lane.begin_anew();
            }
        }
        self.attempt = attempt;
        self.next = 0;
        self.unplaced = 0;
        self.has_skipped = false;
        self.is_streamed = false;
        let Some((_, next, positions)) = self.interrupted.extract_if(.., |(number, ..)| *number == attempt).last()
        else {
            return;
        };
        self.next = next;
        for (lane, position) in self.lanes.iter_mut().zip(positions) {
            if self.is_mixed || position > lane.length {
                lane.begin_anew();
                lane.passed = position;
            } else {
                lane.taken = position;
            }
        }
    }

    /// Takes the new part of a piece, and counts what is missing before it.
    fn place(&mut self, output: &JobOutput) {
        let at = output.at.unwrap_or(self.next);
        let known = usize::try_from(self.next.saturating_sub(at)).unwrap_or(usize::MAX);
        self.missing += at.saturating_sub(self.next);
        if std::mem::take(&mut self.late) {
            self.untold += at.saturating_sub(self.next);
            self.missing = 0;
        }
        self.is_streamed = true;
        self.has_skipped |= at > self.next;
        self.next = self.next.max(at.saturating_add(output.data.len() as u64));
        self.take(output.stream, output.data.get(known..).unwrap_or_default());
    }

    fn take(&mut self, stream: Stream, data: &[u8]) {
        let is_same = self.lanes[usize::from(stream == Stream::Err)].take(data);
        self.is_mixed |= !is_same;
    }

    fn give_up_gap(&mut self) {
        for piece in std::mem::take(&mut self.held).iter() {
            self.place(piece);
        }
    }

    /// Takes from the result what has not arrived, if it has all of that.
    fn fill(&mut self, result: &Json) {
        let rest = |nth: usize| {
            let (end, _) = command_result::stream(result, STREAMS[nth])?;
            let position = self.lanes[nth].taken + self.lanes[nth].passed;
            let skip = position.checked_sub(command_result::dropped(result, STREAMS[nth]))?;
            Some(end.get(usize::try_from(skip).ok()?..)?.to_vec())
        };
        let Some((out, err)) = rest(0).zip(rest(1)).filter(|_| !self.has_skipped && self.unplaced == 0) else { return };
        self.held.clear();
        self.next += (out.len() + err.len()) as u64;
        self.take(Stream::Out, &out);
        self.take(Stream::Err, &err);
    }

    fn complete(&mut self, reply: Option<&Reply>) {
        let Some(Body::JobAnswer(answer)) = reply.filter(|_| self.any()).map(|reply| &reply.message.body) else {
            return self.give_up_gap();
        };
        let Some((result, printed)) =
            answer.job.result.as_ref().and_then(|it| Some((it, command_result::printed(it)?)))
        else {
            return self.give_up_gap();
        };
        self.begin(answer.job.attempt);
        self.catch_up(answer.job.attempt, result);
        self.fill(result);
        self.give_up_gap();
        self.missing += printed.saturating_sub(self.next.max(self.unplaced));
        for lane in self.lanes.iter_mut().filter(|lane| lane.taken < lane.length) {
            lane.begin_anew();
            self.is_mixed = true;
        }
    }

    /// All problems with the output, one sentence each.
    fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        if let Some((attempt, bytes)) = self.earlier.filter(|_| self.is_mixed) {
            faults.push(format!(
                "attempt {attempt} was lost after it had printed {bytes} bytes; they were printed before the output of attempt {}",
                self.attempt
            ));
        }
        if self.missing > 0 {
            faults.push(format!("{} bytes of the output are missing", self.missing));
        }
        if self.replaced {
            faults.push("a node of version 0.1 replaced bytes of the output that are not UTF-8".to_owned());
        }
        if self.unplaced >= MOST_OF_OLD_WORKERS && self.missing == 0 {
            faults.push("a node of version 0.1 cut the output after 4 MiB".to_owned());
        }
        if let Some(error) = &self.unwritten {
            faults.push(format!("cannot write the output: {error}"));
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{JobAnswer, JobId, JobStatus, JobTask, JobView, Json, Message};

    use super::*;
    use crate::cli::output::command_output::tests::job;

    fn piece(attempt: u32, at: impl Into<Option<u64>>, data: &str) -> JobOutput {
        let job_id = JobId::new("a-1-1").unwrap();
        JobOutput { job_id, attempt, at: at.into(), stream: Stream::Out, data: data.into(), altered: false }
    }

    /// Returns the written output and the reported problems for these pieces, if attempt `attempt` ends with OK and
    /// printed `total` bytes.
    fn shown(printed: OutputWriter, pieces: &[JobOutput], attempt: u32, total: u64) -> (String, String) {
        ended(printed, pieces, attempt, &format!(r#"{{"EXIT":0,"STDOUT":"","STDOUT_LEFT_OUT":{total}}}"#))
    }

    #[test]
    fn an_attempt_that_comes_back_continues_its_output() {
        let pieces = [piece(1, 0, "abc"), piece(2, 0, "a"), piece(1, 3, "de")];
        assert_eq!(shown(OutputWriter::default(), &pieces, 1, 5), ("abcde".to_owned(), String::new()));
    }

    fn ended(mut printed: OutputWriter, pieces: &[JobOutput], attempt: u32, result: &str) -> (String, String) {
        for piece in pieces.iter() {
            printed.receive(piece);
        }
        let result = Json::new(result);
        let job = JobView { result, attempt, ..job(JobStatus::Ok) };
        let answer = JobAnswer { task: JobTask::Submit, duplicate: false, job };
        let reply = Reply { message: Message::plain(Body::JobAnswer(Box::new(answer))), line: String::new() };
        printed.complete(Some(&reply));
        (String::from_utf8(printed.lanes[0].due.clone()).unwrap(), printed.faults().join("; "))
    }

    #[test]
    fn a_gap_and_an_attempt_that_nobody_watched_are_filled_from_the_result() {
        let result = r#"{"EXIT":0,"STDOUT":"bcdef","STDOUT_LEFT_OUT":1}"#;
        let whole = ("abcdef".to_owned(), String::new());
        assert_eq!(ended(OutputWriter::default(), &[piece(1, 0, "ab"), piece(1, 4, "e")], 1, result), whole);
        assert_eq!(ended(OutputWriter::default(), &[piece(1, 0, "ab")], 2, r#"{"EXIT":0,"STDOUT":"abcdef"}"#), whole);
    }

    #[test]
    fn a_second_attempt_that_repeats_the_first_is_written_once() {
        let pieces = [piece(1, 0, "abc"), piece(2, 0, "a"), piece(2, 1, "bcd")];
        assert_eq!(shown(OutputWriter::default(), &pieces, 2, 4), ("abcd".to_owned(), String::new()));
    }

    #[test]
    fn what_comes_twice_is_written_once() {
        let pieces =
            [piece(1, 0, "abc"), piece(1, 3, "def"), piece(1, 0, "abc"), piece(1, 3, "def"), piece(1, 4, "efgh")];
        assert_eq!(shown(OutputWriter::default(), &pieces, 1, 8), ("abcdefgh".to_owned(), String::new()));
    }

    #[test]
    fn what_is_missing_is_counted_wherever_it_was() {
        let missing = |pieces: &[JobOutput], total| shown(OutputWriter::default(), pieces, 1, total).1;
        assert_eq!(missing(&[piece(1, 2, "cd")], 4), "2 bytes of the output are missing");
        assert_eq!(missing(&[piece(1, 0, "ab"), piece(1, 5, "f")], 9), "6 bytes of the output are missing");
        let late = shown(OutputWriter::from_now_on(), &[piece(1, 2, "cd"), piece(1, 4, "e")], 1, 5);
        assert_eq!(late, ("cde".to_owned(), String::new()), "it came later and asked for the rest");
    }

    #[test]
    fn a_second_attempt_that_differs_is_no_clean_output() {
        let (out, faults) = shown(OutputWriter::default(), &[piece(1, 0, "ab"), piece(2, 0, "a")], 2, 1);
        assert!(out == "aba" && !faults.is_empty(), "{out}");
        let pieces = [piece(1, 0, "ax"), piece(2, 0, "a"), piece(2, 1, "bcd")];
        let (out, faults) = shown(OutputWriter::default(), &pieces, 2, 4);
        assert_eq!(out, "axabcd");
        assert!(faults.starts_with("attempt 1 was lost after it had printed 2 bytes"), "{faults}");
        let wanted = shown(OutputWriter::of_new_job(true), &[piece(1, 0, "ab"), piece(2, 0, "abcd")], 2, 4);
        assert_eq!(wanted, ("ababcd".to_owned(), String::new()), "unless the user has asked for it");
    }

    #[test]
    fn what_nodes_of_the_first_version_lose_is_told() {
        let old = |data: &str| shown(OutputWriter::default(), &[piece(1, None, data)], 1, data.len() as u64).1;
        assert_eq!(old("plain"), "");
        assert!(old("S\u{fffd}o").contains("not UTF-8"));
        assert!(old(&"x".repeat(4 << 20)).contains("cut the output after 4 MiB"));
        assert_eq!(
            shown(OutputWriter::default(), &[piece(1, None, "ab")], 1, 5).1,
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
    fn a_report_leads_up_to_the_first_piece_and_overtakes_no_later_one() {
        let mut printed = OutputWriter::with_reports();
        printed.receive(&piece(1, 3, "de"));
        printed.catch_up(1, &report(1, "bcd"));
        printed.catch_up(1, &report(7, "h"));
        assert_eq!(shown(printed, &[piece(1, 5, "fgh")], 1, 8), ("bcdefgh".to_owned(), String::new()));
    }
}
