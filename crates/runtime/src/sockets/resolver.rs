//! Resolves host names on background threads, because the system resolver blocks.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::thread;

use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::event_loop::mailbox::{LoopMessage, MailboxSender};
use crate::limits::{ADDRESSES_PER_NAME, RESOLVER_THREADS};

/// A pool of DNS resolver threads. They start on demand, and exit when the pool is dropped.
pub(crate) struct Resolver {
    mailbox: MailboxSender,
    /// The queue of names. Its length is limited by the dialer, which looks up each name only once at a time.
    names: Sender<String>,
    queue: Receiver<String>,
    threads: usize,
}

impl Resolver {
    /// Answers are sent to `mailbox`.
    pub(crate) fn new(mailbox: MailboxSender) -> Resolver {
        let (names, queue) = unbounded();
        Resolver { mailbox, names, queue, threads: 0 }
    }

    /// Starts to look up a name. The addresses arrive as [`LoopMessage::Resolved`]. `others` is the number of look-ups
    /// that are already running.
    pub(crate) fn resolve(&mut self, name: &str, others: usize) -> io::Result<()> {
        if self.threads < RESOLVER_THREADS && others >= self.threads {
            let queue = self.queue.clone();
            let mailbox = self.mailbox.clone();
            let spawned = thread::Builder::new().name("resolver".into()).stack_size(512 * 1024).spawn(move || {
                for name in queue {
                    let found = look_up(&name);
                    mailbox.send(LoopMessage::Resolved { name, found });
                }
            });
            match spawned {
                Ok(_) => self.threads += 1,
                // Failing to spawn is only an error if no resolver thread exists yet.
                Err(error) if self.threads == 0 => return Err(error),
                Err(error) => log::debug!(target: crate::LOG, "cannot start another look-up thread: {error}"),
            }
        }
        self.names
            .send(name.to_owned())
            .map_err(|_| io::Error::other("the DNS lookup threads have stopped; restart this node"))
    }
}

/// The addresses of a name, in the order in which the operating system would try them.
pub(crate) fn look_up(name: &str) -> Result<Vec<IpAddr>, String> {
    let found = (name, 0).to_socket_addrs().map_err(|error| format!("name {name} unknown: {error}"))?;
    let mut addresses: Vec<IpAddr> = Vec::new();
    for address in found.map(|socket| socket.ip()) {
        if !addresses.contains(&address) && addresses.len() < ADDRESSES_PER_NAME {
            addresses.push(address);
        }
    }
    if addresses.is_empty() { Err(format!("name {name} has no address")) } else { Ok(addresses) }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use mio::{Events, Poll, Token};
    use std::collections::BTreeMap;

    use super::*;
    use crate::event_loop::mailbox::LoopMailbox;

    #[test]
    fn names_are_answered_whether_they_exist_or_not() {
        let mut poll = Poll::new().unwrap();
        let mailbox = LoopMailbox::new(poll.registry(), Token(0)).unwrap();
        let mut resolver = Resolver::new(mailbox.sender.clone());
        resolver.resolve("localhost", 0).unwrap();
        // RFC 6761: names under `invalid` never exist.
        resolver.resolve("nobody.invalid", 1).unwrap();
        let mut answers = BTreeMap::new();
        let mut events = Events::with_capacity(1);
        let give_up = Instant::now() + Duration::from_secs(60);
        while answers.len() < 2 {
            assert!(Instant::now() < give_up, "only {answers:?} came");
            poll.poll(&mut events, Some(Duration::from_millis(100))).unwrap();
            while let Some(LoopMessage::Resolved { name, found }) = mailbox.take() {
                answers.insert(name, found);
            }
        }
        let local = answers["localhost"].as_ref().unwrap();
        assert!(!local.is_empty() && local.iter().all(IpAddr::is_loopback), "{local:?}");
        assert!(answers["nobody.invalid"].as_ref().unwrap_err().contains("nobody.invalid"));
    }
}
