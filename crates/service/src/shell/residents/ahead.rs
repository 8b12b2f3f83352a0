//! Serves the simplest jobs of a resident process on the event loop. Nothing here blocks.
//!
//! A job qualifies if its setup is ready, it has no files, and an idle process without a sandbox matches it. It ends
//! here if that process writes nothing but a short answer. In every other case it stays a [`SentJob`] in its run, and
//! [`ResidentPool::serve`] continues it on a thread.

use std::io::{BufRead, Write};
use std::os::fd::{AsFd, BorrowedFd};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_process::cgroup::oom_kills;
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::setup::ANSWER;
use rustix::io::ioctl_fionbio;

use super::{MAX_INLINE_BYTES, ResidentPool, SentJob, locked, process_key, request_line};
use crate::Context;

/// Whether a command is valid, and needs no look at the disk before or after it runs.
fn is_plain(spec: &CommandSpec) -> bool {
    !spec.specifies_dir()
        && spec.project.is_none()
        && !spec.specifies_conda()
        && !spec.specifies_visible_datasets()
        && spec.datasets_in_place.is_empty()
        && spec.check().is_ok()
        && spec.check_setup().is_ok()
}

/// The payload, if these bytes are exactly one frame with an answer that fits into a result.
fn whole_answer(frames: &[u8]) -> Option<&[u8]> {
    let (length, payload) = frames.strip_prefix(b"A")?.split_first_chunk()?;
    let length = u64::from_le_bytes(*length);
    (length <= MAX_INLINE_BYTES && length == payload.len() as u64).then_some(payload)
}

impl ResidentPool {
    /// If the job qualifies, writes as much of its request as the pipe takes, and leaves a [`SentJob`] in its run.
    pub(in crate::shell) fn send_ahead(&self, context: &Context) {
        if let Some(sent) = self.try_send(context) {
            *context.0.sent() = Some(Box::new(sent));
        }
    }

    fn try_send(&self, context: &Context) -> Option<SentJob> {
        let workspace = context.0.workspace.as_ref()?;
        let setup = workspace.ready_setup?;
        let (_, spec) = workspace.command.as_ref()?;
        let resident = spec.resident.as_ref()?;
        if context.files().is_some() || workspace.checkpoint.is_some() || !is_plain(spec) {
            return None;
        }
        let key = process_key(setup, resident, spec, false, context);
        let line = request_line(resident, context.attempt()?, None, None).ok()?;
        // Another thread may look at a slow disk while it holds this lock.
        let mut pool = self.0.try_lock().ok()?;
        let at = pool.find(&key)?;
        let idle = &pool.idle[at];
        if idle.prepared.sandbox_dirs.is_some()
            || !idle.prepared.violations.is_empty()
            || !idle.frames.buffer().is_empty()
        {
            return None;
        }
        let process = pool.idle.remove(at);
        let busy = pool.count_busy();
        drop(pool);
        let (mut process, mut exchange) = process.begin(oom_kills(), context);
        if let Some(requests) = &mut process.requests
            && ioctl_fionbio(&*requests, true).is_ok()
        {
            // After an error, the thread writes again and reports it.
            exchange.written = requests.write(&line).unwrap_or(0);
            if ioctl_fionbio(&*requests, false).is_err() {
                process.requests = None;
            }
        }
        Some(SentJob { is_written: exchange.written == line.len(), process, exchange, pool: self.clone(), busy })
    }
}

impl SentJob {
    /// The pipe on which the answer will arrive. `None` if a thread must write the rest of the request first.
    pub(crate) fn answer_pipe(&self) -> Option<BorrowedFd<'_>> {
        self.is_written.then(|| self.process.frames.get_ref().as_fd())
    }

    /// Returns the job's result if its process has simply answered. `None` leaves the job to a thread. Call it only
    /// when the [`SentJob::answer_pipe`] is readable.
    pub(crate) fn try_finish(context: &Context) -> Option<Json> {
        let mut slot = context.0.sent();
        let sent = slot.as_mut()?;
        let frames = sent.process.frames.fill_buf().ok()?;
        let answer = BASE64_STANDARD.encode(whole_answer(frames)?);
        let length = frames.len();
        let concerns_gpus =
            !sent.process.prepared.differences.hidden_gpus.is_empty() || !context.0.used_gpus().is_empty();
        if oom_kills() != sent.exchange.kills || concerns_gpus {
            return None;
        }
        let residents = sent.pool.clone();
        // Making room would mean waiting for another process to exit.
        let mut pool = residents.0.try_lock().ok().filter(|pool| pool.has_room())?;
        // If the job was stopped, its process is being killed.
        locked(&sent.exchange.serving).take()?;
        let mut process = slot.take()?.process;
        process.frames.consume(length);
        process.idle_since = std::time::Instant::now();
        pool.violation_streak = 0;
        pool.idle.push(process);
        residents.watch(&mut pool);
        Some(Json::trusted(format!(r#"{{"{ANSWER}":"{answer}","EXIT":0,"STDERR":"","STDOUT":""}}"#)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_complete_short_answer_needs_no_thread() {
        let frame = |kind: u8, payload: &[u8]| [&[kind][..], &(payload.len() as u64).to_le_bytes(), payload].concat();
        let answer = frame(b'A', b"42");
        assert_eq!(whole_answer(&answer), Some(&b"42"[..]));
        assert_eq!(whole_answer(&frame(b'A', b"")), Some(&b""[..]));
        assert!((0..answer.len()).all(|cut| whole_answer(&answer[..cut]).is_none()));
        let long = frame(b'A', &vec![0; MAX_INLINE_BYTES as usize + 1]);
        for other in [frame(b'O', b"42"), [frame(b'L', b""), answer.clone()].concat(), answer.repeat(2), long] {
            assert_eq!(whole_answer(&other), None);
        }
    }
}
