//! Writes the output of a job to standard output and standard error, and checks that it is complete.

use std::io::{self, Write};

use mutirao_api::ask::Reply;
use mutirao_wire::{Body, JobOutput, Stream};

use crate::cli::output::command_output;

/// Maximum size of the output of a job that a worker of version 0.1 sends. The limit also applies to any worker with a master of
/// version 0.1.
const MOST_OF_OLD_WORKERS: u64 = 4 << 20;

/// Tracks the received output of a job.
#[derive(Debug, Default)]
pub(crate) struct OutputWriter {
    /// Whether output before the first received piece is ignored.
    late: bool,
    /// Whether the user has asked for further attempts, so that their output is no fault.
    retries: bool,
    /// Current attempt.
    attempt: u32,
    /// Position after the last received byte of this attempt.
    next: u64,
    /// Bytes of this attempt that came without a position, from nodes of version 0.1.
    unplaced: u64,
    /// Number of bytes that did not arrive.
    missing: u64,
    /// An earlier attempt with output, and the size of that output.
    repeated: Option<(u32, u64)>,
    /// Whether bytes that are not UTF-8 were replaced.
    replaced: bool,
    /// First error when writing the output.
    unwritten: Option<io::Error>,
}

impl OutputWriter {
    /// For a job that may already have printed something.
    pub(crate) fn from_now_on() -> OutputWriter {
        OutputWriter { late: true, ..OutputWriter::default() }
    }

    /// For a new job. `retries`: it has `--retry-on-exit`.
    pub(crate) fn of_new_job(retries: bool) -> OutputWriter {
        OutputWriter { retries, ..OutputWriter::default() }
    }

    /// Whether any output arrived.
    pub(crate) fn any(&self) -> bool {
        self.attempt > 0
    }

    /// Writes a piece of output unchanged to the same stream of this process.
    pub(crate) fn write(&mut self, output: &JobOutput) {
        let data = self.take(output);
        let written = match output.stream {
            Stream::Out => io::stdout().write_all(data).and_then(|()| io::stdout().flush()),
            Stream::Err => io::stderr().write_all(data),
        };
        match written {
            // A closed pipe is not an error; the job continues.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => _ = self.unwritten.get_or_insert(error),
            _ => {}
        }
    }

    /// The new part of a piece. After a lost connection some output may arrive twice.
    fn take<'o>(&mut self, output: &'o JobOutput) -> &'o [u8] {
        let length = output.data.len() as u64;
        if output.attempt != self.attempt {
            let before = self.next.max(self.unplaced);
            if before > 0 && !self.retries {
                self.repeated = Some((self.attempt, before));
            }
            (self.attempt, self.next, self.unplaced) = (output.attempt, 0, 0);
        }
        self.replaced |= output.altered;
        let Some(at) = output.at else {
            self.replaced |= output.data.windows(3).any(|bytes| bytes == "\u{fffd}".as_bytes());
            self.unplaced += length;
            return &output.data;
        };
        if std::mem::take(&mut self.late) {
            self.next = at;
        }
        let known = self.next.saturating_sub(at).min(length);
        self.missing += at.saturating_sub(self.next);
        self.next = self.next.max(at.saturating_add(length));
        &output.data[usize::try_from(known).unwrap_or(usize::MAX)..]
    }

    /// All problems with the output, one sentence each. `reply` is the final answer about the job.
    pub(crate) fn faults(&mut self, reply: Option<&Reply>) -> Vec<String> {
        if !self.any() {
            return Vec::new();
        }
        if let Some(Body::JobAnswer(answer)) = reply.map(|reply| &reply.message.body)
            && let Some(printed) = answer.job.result.as_ref().and_then(command_output::printed)
            && answer.job.attempt == self.attempt
        {
            self.missing += printed.saturating_sub(self.next.max(self.unplaced));
        }
        let mut faults = Vec::new();
        if let Some((attempt, bytes)) = self.repeated {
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
    fn shown(mut printed: OutputWriter, pieces: &[JobOutput], attempt: u32, total: u64) -> (String, String) {
        let out: Vec<u8> = pieces.iter().flat_map(|piece| printed.take(piece).to_vec()).collect();
        let result = Json::new(format!(r#"{{"EXIT":0,"STDOUT":"","STDOUT_LEFT_OUT":{total}}}"#));
        let job = JobView { result, attempt, ..job(JobStatus::Ok) };
        let answer = JobAnswer { task: JobTask::Submit, duplicate: false, job };
        let reply = Reply { message: Message::plain(Body::JobAnswer(Box::new(answer))), line: String::new() };
        (String::from_utf8(out).unwrap(), printed.faults(Some(&reply)).join("; "))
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
    fn a_second_attempt_is_no_clean_output() {
        let (out, faults) = shown(OutputWriter::default(), &[piece(1, 0, "ab"), piece(2, 0, "abcd")], 2, 4);
        assert_eq!(out, "ababcd");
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
}
