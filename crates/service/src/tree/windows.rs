//! Trees on Windows. Each is a job object, whose processes the system ends when it is closed or its owner dies. There
//! is no TERM, so a stop ends them at once.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::windows::io::AsRawHandle;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_wire::Stream;
use win32job::{ExtendedLimitInfo, Job};

use super::{End, Rules, Streams, small_thread};

/// How often to check whether a command that prints nothing has ended.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

#[derive(Clone)]
struct SharedJob(Arc<Mutex<Option<Job>>>);

impl SharedJob {
    /// Ends all processes. Returns false if that was done before.
    fn close(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take().is_some()
    }
}

impl Drop for SharedJob {
    fn drop(&mut self) {
        self.close();
    }
}

/// Gives orders for a tree. Dropping it kills the tree.
pub struct Tree(SharedJob);

impl Tree {
    /// Starts the program with the arguments, variables and directory of `command`.
    pub fn spawn(command: &Command, streams: Streams, _: Rules) -> io::Result<(Tree, Ending)> {
        let mut first = Command::new(command.get_program());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => first.env(name, value),
                None => first.env_remove(name),
            };
        }
        if let Some(dir) = command.get_current_dir() {
            first.current_dir(dir);
        }
        let [input, output, errors] = streams.map(|stream| stream.map_or_else(Stdio::null, Stdio::from));
        let job = Job::create_with_limit_info(ExtendedLimitInfo::new().limit_kill_on_job_close());
        let job = job.map_err(io::Error::other)?;
        let mut child = first.args(command.get_args()).stdin(input).stdout(output).stderr(errors).spawn()?;
        if let Err(error) = job.assign_process(child.as_raw_handle() as isize)
            && child.try_wait()?.is_none()
        {
            child.kill()?;
            return Err(io::Error::other(error));
        }
        let job = SharedJob(Arc::new(Mutex::new(Some(job))));
        Ok((Tree(job.clone()), Ending { job, child }))
    }

    /// Ends every process at once.
    pub fn stop(&self, _grace: Duration) {
        self.0.close();
    }
}

/// Waits for the end of a tree. Dropping it kills the tree.
pub struct Ending {
    job: SharedJob,
    child: Child,
}

impl Ending {
    /// The id of the first process.
    pub fn started(&mut self) -> Option<u32> {
        Some(self.child.id())
    }

    /// Waits until the first process has ended.
    pub(crate) fn wait_for_first(&mut self) {
        // An error shows again in `wait`.
        let _ = self.child.wait();
    }

    /// Waits until the first process has ended, and ends the others.
    pub fn wait(mut self) -> io::Result<End> {
        let status = self.child.wait().ok();
        Ok(End { status, stopped: !self.job.close(), ..End::default() })
    }

    /// Like [`Ending::wait`], but meanwhile writes `input`, and passes what arrives on the two `outputs` to `take`.
    pub(crate) fn follow(
        mut self,
        input: Option<(PipeWriter, &[u8])>,
        outputs: [PipeReader; 2],
        mut take: impl FnMut(Option<(Stream, &[u8])>) -> Option<Instant>,
    ) -> io::Result<End> {
        if let Some((mut pipe, bytes)) = input {
            let bytes = bytes.to_vec();
            // A write error only means that the command did not read all input.
            small_thread("command-in", move || drop(pipe.write_all(&bytes)))?;
        }
        let (tell, pieces) = bounded(1);
        for (stream, mut pipe) in [Stream::Out, Stream::Err].into_iter().zip(outputs) {
            let tell = tell.clone();
            small_thread("command-out", move || {
                let mut bytes = [0; 8 * 1024];
                while let Ok(count @ 1..) = pipe.read(&mut bytes)
                    && tell.send((stream, bytes[..count].to_vec())).is_ok()
                {}
            })?;
        }
        drop(tell);
        while self.child.try_wait()?.is_none() {
            match pieces.recv_timeout(LOOK_AGAIN) {
                Ok((stream, bytes)) => take(Some((stream, bytes.as_slice()))),
                Err(RecvTimeoutError::Timeout) => take(None),
                Err(RecvTimeoutError::Disconnected) => break,
            };
        }
        let end = self.wait();
        while let Ok((stream, bytes)) = pieces.recv_timeout(Duration::from_secs(1)) {
            take(Some((stream, bytes.as_slice())));
        }
        end
    }
}
