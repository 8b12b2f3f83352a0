//! How the holder of a lock receives Ctrl-C, finds programs and reads their output on Windows.
//! Each item is documented in `unix.rs`.

use std::io::{self, PipeReader, Read};
use std::os::windows::io::AsHandle;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Select, Sender, bounded};
use mutirao_process::tree::StdioHandles;

use crate::holder::{CandidateInput, ProcessExit};

/// The number of SIGINT. Ctrl-C is reported as this signal.
const INT: i32 = 2;

/// The exit code of a process that Ctrl-C has ended.
const STATUS_CONTROL_C_EXIT: i32 = 0xC000_013A_u32.cast_signed();

/// The extensions of executable files, in the order in which `cmd.exe` tries them.
const ENDINGS: [&str; 4] = ["com", "exe", "bat", "cmd"];

/// An exit code that does not fit into a byte becomes 255, so that a failure never becomes a success.
pub(crate) fn exit_of(status: ExitStatus) -> ProcessExit {
    match status.code() {
        Some(STATUS_CONTROL_C_EXIT) => ProcessExit::Signal(INT),
        code => ProcessExit::Code(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)),
    }
}

/// Always zero, because CPU time is not measured on Windows.
pub(in crate::holder) fn cpu_time() -> Duration {
    Duration::ZERO
}

pub(in crate::holder) fn own_streams() -> io::Result<StdioHandles> {
    Ok([
        Some(io::stdin().as_handle().try_clone_to_owned()?),
        Some(io::stdout().as_handle().try_clone_to_owned()?),
        Some(io::stderr().as_handle().try_clone_to_owned()?),
    ])
}

/// Always `Some`: the command must share this process's group, because Ctrl-C cannot be forwarded on Windows. The
/// number is a placeholder.
pub(in crate::holder) fn shared_group() -> Option<i32> {
    Some(0)
}

pub(in crate::holder) fn watch_signals(events: Sender<CandidateInput>, shares: bool) -> io::Result<()> {
    ctrlc::set_handler(move || drop(events.send(CandidateInput::Signal { signal: INT, delivered: shares })))
        .map_err(io::Error::other)
}

/// Always true, because a job object kills its processes regardless of their user.
pub(in crate::holder) fn may_signal_all() -> bool {
    true
}

pub(in crate::holder) fn is_executable(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ENDINGS.iter().any(|known| ending.eq_ignore_ascii_case(known)))
}

pub(in crate::holder) fn why_not_executable(path: &Path) -> String {
    format!("Windows starts only .com, .exe, .bat and .cmd files, so write the interpreter before {}", path.display())
}

/// Appends the first executable extension with which the file exists, unless the path already has one.
pub(in crate::holder) fn with_extension(path: PathBuf) -> PathBuf {
    let mut files = ENDINGS.iter().filter(|_| !is_executable(&path)).map(|ending| {
        let mut file = path.clone();
        file.as_mut_os_string().push(format!(".{ending}"));
        file
    });
    files.find(|file| file.is_file()).unwrap_or(path)
}

/// A pipe that is read by a thread, because pipes cannot be polled on Windows.
pub(crate) struct Pipe(Receiver<Vec<u8>>);

impl Pipe {
    pub(in crate::holder) const BYTES: usize = 8192;

    pub(crate) fn new(mut reader: PipeReader) -> io::Result<Pipe> {
        let (sender, chunks) = bounded(1);
        thread::Builder::new().name("instance-pipe".to_owned()).spawn(move || {
            let mut bytes = [0; Pipe::BYTES];
            while let Ok(count @ 1..) = reader.read(&mut bytes)
                && sender.send(bytes[..count].to_vec()).is_ok()
            {}
        })?;
        Ok(Pipe(chunks))
    }

    pub(in crate::holder) fn stays_silent(&self, time: Duration) -> bool {
        let mut chunks = Select::new();
        chunks.recv(&self.0);
        chunks.ready_timeout(time).is_err()
    }

    pub(in crate::holder) fn read(&mut self, buffer: &mut [u8; Pipe::BYTES]) -> io::Result<usize> {
        self.0.recv().unwrap_or_default().as_slice().read(buffer)
    }
}
