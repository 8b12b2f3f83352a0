//! The protocol between a tree's owner and its watchdog: JSON lines on a Unix socket. The three standard streams of a
//! new tree are passed as descriptors with the start request.
//!
//! A tree with a lease has a fourth descriptor: a pipe for lease extensions. The watchdog reads it only when it wakes
//! up, at the latest when the last known lease expires, so extensions cause no wake-ups.

use std::ffi::{OsStr, OsString};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};

use mutirao_primitives::observation::Observation;
use mutirao_primitives::time::Time;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{TreeOptions, TreeUsage, children};
use crate::observer::{ObserverFindings, ObserverSpec};
use crate::sandbox::SandboxSpec;
use crate::view::ViewSpec;

/// The placeholder that `Command` stores for an argument that contains a null byte.
const NULL_BYTE: &str = "<string-with-nul>";

/// A message from the owner to the watchdog. A watchdog without a tree ignores all but `Start`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum WatchdogRequest {
    Start(Box<StartRequest>),
    /// Forward this signal: TERM to the whole tree, and any other to the first process.
    #[serde(rename = "Pass")]
    Forward(i32),
    /// Raise the memory limit to this many bytes.
    RaiseMemory(u64),
    /// Change what the tree's view shows. A pipe comes with it, for the answer: an error message, and a newline.
    UpdateView(Box<ViewSpec>),
    /// End the observer's report, and begin one for this spec or the same. A pipe comes with it, for the findings.
    TakeObservation(Option<ObserverSpec>),
    /// Send TERM immediately, and KILL at this time.
    Stop(#[serde(with = "super::micros")] Time),
}

/// A tree to start. Its environment and directory are those of the watchdog, with these changes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StartRequest {
    /// The program and its arguments.
    #[serde(rename = "words")]
    pub(super) argv: Vec<OsText>,
    /// Environment variables to set. A value of `None` removes the variable.
    pub(super) variables: Vec<(OsText, Option<OsText>)>,
    pub(super) dir: Option<OsText>,
    pub(super) mark: String,
    #[serde(rename = "rules")]
    pub(super) options: TreeOptions,
    #[serde(rename = "cell")]
    pub(super) sandbox: Option<SandboxSpec>,
    pub(super) view: Option<ViewSpec>,
    pub(super) observer: Option<ObserverSpec>,
    /// Where the process ids of a sandbox with namespaces start, as a fraction of 2^32.
    pub(super) pid_seed: u32,
    /// The soft limit of open files for the tree, if the owner has raised its own.
    pub(super) open_files: Option<u64>,
}

/// An OS string. Most are UTF-8, which is much shorter in JSON than a list of bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum OsText {
    Text(String),
    Bytes(OsString),
}

impl OsText {
    fn of(word: &OsStr) -> OsText {
        word.to_str().map_or_else(|| OsText::Bytes(word.to_owned()), |text| OsText::Text(text.to_owned()))
    }
}

impl AsRef<OsStr> for OsText {
    fn as_ref(&self) -> &OsStr {
        match self {
            OsText::Text(text) => text.as_ref(),
            OsText::Bytes(bytes) => bytes,
        }
    }
}

impl StartRequest {
    /// Fails if the command contains a null byte.
    pub(super) fn of(
        command: &Command,
        options: TreeOptions,
        sandbox: Option<SandboxSpec>,
        view: Option<ViewSpec>,
        observer: Option<ObserverSpec>,
    ) -> io::Result<StartRequest> {
        let argv: Vec<OsText> = [command.get_program()].into_iter().chain(command.get_args()).map(OsText::of).collect();
        if argv.iter().any(|word| word.as_ref() == NULL_BYTE) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the command contains a null byte"));
        }
        // The watchdog inherits this process's variables, which are often most of the command's. A `PATH` always counts
        // as a change, because the standard library then searches it as a shell does.
        let is_change = |(name, value): &(&OsStr, Option<&OsStr>)| {
            sandbox.is_some() || *name == "PATH" || std::env::var_os(name).as_deref() != *value
        };
        let changes = command.get_envs().filter(is_change);
        let variables = changes.map(|(name, value)| (OsText::of(name), value.map(OsText::of))).collect();
        let dir = command.get_current_dir().map(|dir| OsText::of(dir.as_os_str()));
        let mark = uuid::Uuid::new_v4().simple().to_string();
        let pid_seed = if sandbox.is_some() { next_pid_seed() } else { 0 };
        let open_files = children::original_limit();
        Ok(StartRequest { argv, variables, dir, mark, options, sandbox, view, observer, pid_seed, open_files })
    }
}

/// Starts at a random number, so that workers differ. Steps of the golden ratio then keep any number of successive
/// seeds about evenly spaced.
fn next_pid_seed() -> u32 {
    static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| AtomicU32::new(uuid::Uuid::new_v4().as_fields().0));
    NEXT.fetch_add(0x9e37_79b9, Ordering::Relaxed)
}

/// A message from the watchdog to the owner.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum WatchdogReport {
    /// The pid of the first process. A measured tree that exits immediately skips this report, to avoid waking the
    /// owner.
    Started(i32),
    /// The tree could not be started. `code` is the OS error number. This report is final.
    Failed { code: Option<i32>, text: String },
    /// The tree was not started, because its view cannot be built. This report is final.
    NoView(String),
    /// The outside paths that an observed tree has missed or created so far.
    Noticed(Observation),
    /// The first process has exited, but others are still running.
    FirstEnded,
    /// The tree has ended. This report is final.
    Ended(Box<TreeEnd>),
}

/// How a tree has ended, as its watchdog saw it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TreeEnd {
    pub(super) status: Option<i32>,
    pub(super) stopped: bool,
    pub(super) killed: bool,
    pub(super) left_behind: Vec<String>,
    pub(super) unfinished: Vec<String>,
    /// Processes that outlived KILL. The watchdog exits if there are any.
    pub(super) survivors: Vec<String>,
    pub(super) usage: Option<TreeUsage>,
    pub(super) excess: Option<u64>,
    pub(super) oom_suspect: Option<u64>,
    pub(super) busy_threads: u32,
    pub(super) breach: Option<String>,
    pub(super) findings: crate::sandbox::SandboxFindings,
    pub(super) observed: Option<ObserverFindings>,
}

/// One end of the socket between owner and watchdog, with the bytes and descriptors received so far.
pub(super) struct WatchdogLink {
    pub(super) socket: Arc<UnixStream>,
    unread: Vec<u8>,
    /// How many of the unread bytes are known to have no newline.
    searched: usize,
    pub(super) descriptors: Vec<OwnedFd>,
}

impl WatchdogLink {
    pub(super) fn new(socket: impl Into<Arc<UnixStream>>) -> WatchdogLink {
        WatchdogLink { socket: socket.into(), unread: Vec::new(), searched: 0, descriptors: Vec::new() }
    }

    /// Sends a message with at most four descriptors. Blocks if the socket buffer is full.
    pub(super) fn send(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let line = encode_line(message);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut extra = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !extra.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::other("too many file descriptors to pass to the command"));
        }
        let sent = retry_on_intr(|| sendmsg(&self.socket, &[IoSlice::new(&line)], &mut extra, SendFlags::empty()))?;
        (&*self.socket).write_all(&line[sent..])
    }

    /// Blocks until more bytes arrive. Returns false if the other end has closed.
    pub(super) fn receive(&mut self) -> bool {
        #[cfg(target_os = "linux")]
        let flags = RecvFlags::CMSG_CLOEXEC;
        #[cfg(not(target_os = "linux"))]
        let flags = RecvFlags::empty();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut extra = RecvAncillaryBuffer::new(&mut space);
        let mut bytes = [0; 16 * 1024];
        let received = retry_on_intr(|| recvmsg(&self.socket, &mut [IoSliceMut::new(&mut bytes)], &mut extra, flags));
        for message in extra.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                self.descriptors.extend(descriptors);
            }
        }
        #[cfg(not(target_os = "linux"))]
        for descriptor in &self.descriptors {
            // This fails only for a descriptor that is not open.
            let _ = rustix::io::fcntl_setfd(descriptor, rustix::io::FdFlags::CLOEXEC);
        }
        let count = received.map_or(0, |received| received.bytes);
        self.unread.extend_from_slice(&bytes[..count]);
        count > 0
    }

    /// Returns the next complete message, skipping lines that cannot be parsed.
    pub(super) fn next_message<T: DeserializeOwned>(&mut self) -> Option<T> {
        loop {
            let searched = std::mem::replace(&mut self.searched, self.unread.len());
            let end = searched + memchr::memchr(b'\n', &self.unread[searched..])?;
            self.searched = 0;
            let message = serde_json::from_slice(&self.unread[..end]);
            self.unread.drain(..=end);
            if let Ok(message) = message {
                return Some(message);
            }
        }
    }
}

/// Encodes a message as a line of JSON.
pub(super) fn encode_line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("numbers, strings and lists are always JSON");
    line.push(b'\n');
    line
}
