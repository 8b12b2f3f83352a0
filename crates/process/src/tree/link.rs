//! The messages between the owner of a tree and its guard: lines of JSON on a Unix socket. The three streams of a new
//! tree travel as descriptors with the order to start it.
//!
//! A tree with a lease has a fourth descriptor: a pipe for the extensions. The guard reads it only when it wakes up, at
//! the latest when the last lease that it knows runs out. Extensions therefore cost it nothing.

use std::ffi::{OsStr, OsString};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;

use mutirao_wire::time::Time;
use mutirao_wire::usage::Usage;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Rules, children};
use crate::confine::Cell;

/// `Command` stores this text in place of a word that contains a null byte.
const NULL_BYTE: &str = "<string-with-nul>";

/// A message from the owner to the guard. A guard without a tree ignores all but `Start`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    Start(Box<Start>),
    /// Pass this signal on: TERM to the whole tree, and any other to the first process.
    Pass(i32),
    /// Raise the memory limit to this many bytes.
    RaiseMemory(u64),
    /// Send TERM at once, and KILL at this time.
    Stop(#[serde(with = "super::micros")] Time),
}

/// A tree to start. Its environment and directory are those of the guard, with these changes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Start {
    /// The program and its arguments.
    pub(super) words: Vec<Word>,
    /// A variable without a value is removed.
    pub(super) variables: Vec<(Word, Option<Word>)>,
    pub(super) dir: Option<Word>,
    pub(super) mark: String,
    pub(super) rules: Rules,
    pub(super) cell: Option<Cell>,
    /// The soft limit of open files for the tree, if the owner has raised its own.
    pub(super) open_files: Option<u64>,
}

/// A text of the system. Most are UTF-8, which is much shorter in JSON than a list of bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Word {
    Text(String),
    Bytes(OsString),
}

impl Word {
    fn of(word: &OsStr) -> Word {
        word.to_str().map_or_else(|| Word::Bytes(word.to_owned()), |text| Word::Text(text.to_owned()))
    }
}

impl AsRef<OsStr> for Word {
    fn as_ref(&self) -> &OsStr {
        match self {
            Word::Text(text) => text.as_ref(),
            Word::Bytes(bytes) => bytes,
        }
    }
}

impl Start {
    /// Fails if the command contains a null byte.
    pub(super) fn of(command: &Command, rules: Rules, cell: Option<Cell>) -> io::Result<Start> {
        let words: Vec<Word> = [command.get_program()].into_iter().chain(command.get_args()).map(Word::of).collect();
        if words.iter().any(|word| word.as_ref() == NULL_BYTE) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the command contains a null byte"));
        }
        let variables = command.get_envs().map(|(name, value)| (Word::of(name), value.map(Word::of))).collect();
        let dir = command.get_current_dir().map(|dir| Word::of(dir.as_os_str()));
        let mark = uuid::Uuid::new_v4().simple().to_string();
        Ok(Start { words, variables, dir, mark, rules, cell, open_files: children::original_limit() })
    }
}

/// A message from the guard to the owner.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// The first process has this id. A measured tree that ends at once omits this report, which would wake the owner.
    Started(i32),
    /// Nothing was started. `code` is the system's number of the error. This report is final.
    Failed { code: Option<i32>, text: String },
    /// The first process has ended, but others still run.
    FirstEnded,
    /// This report is final. `survivors` are processes that KILL has not ended; the guard exits if there are any.
    Ended {
        status: Option<i32>,
        stopped: bool,
        killed: bool,
        left_behind: Vec<String>,
        survivors: Vec<String>,
        usage: Option<Usage>,
        excess: Option<u64>,
        oom_suspect: Option<u64>,
        busy_threads: u32,
        breach: Option<String>,
        denied: Option<String>,
        doubts: Vec<crate::confine::Doubt>,
    },
}

/// One end of the socket, with what has arrived on it.
pub(super) struct Link {
    pub(super) socket: Arc<UnixStream>,
    unread: Vec<u8>,
    pub(super) descriptors: Vec<OwnedFd>,
}

impl Link {
    pub(super) fn new(socket: UnixStream) -> Link {
        Link { socket: Arc::new(socket), unread: Vec::new(), descriptors: Vec::new() }
    }

    /// Sends a message with at most four descriptors. Waits if the socket is full.
    pub(super) fn send(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let line = line(message);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut extra = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !extra.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::other("the descriptors do not fit into a message"));
        }
        let sent = retry_on_intr(|| sendmsg(&self.socket, &[IoSlice::new(&line)], &mut extra, SendFlags::empty()))?;
        (&*self.socket).write_all(&line[sent..])
    }

    /// Waits for more bytes. Returns false if the other side is gone.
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

    /// The next message that has arrived completely. Lines that are no such message are skipped.
    pub(super) fn take<T: DeserializeOwned>(&mut self) -> Option<T> {
        loop {
            let end = memchr::memchr(b'\n', &self.unread)?;
            let message = serde_json::from_slice(&self.unread[..end]);
            self.unread.drain(..=end);
            if let Ok(message) = message {
                return Some(message);
            }
        }
    }
}

/// Encodes a message.
pub(super) fn line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("numbers, strings and lists are always JSON");
    line.push(b'\n');
    line
}
