//! Forwards requests: the event loops of the proxy.
//!
//! Each loop has a thread, its clients and its own pool of connections to backends. The first loop also accepts
//! connections and deals them out. A route chooses the backend; the relay reports back how each attempt ended.
//! A failure ends in a retry, an error response or a closed connection, and never affects another client.
//!
//! ```text
//!   event_loop   polls, reads from all ready sockets, then writes to all
//!   client       a client's connection, from one request to the next
//!   transfer     one request on its way: attempts, retries, deadlines
//!   exchange     the bytes of that request and of its response, without I/O
//!   headers      which fields are removed and added;  failure: the proxy's own responses
//!   pool, queue  idle connections to backends; requests that wait for a backend
//!   socket       reading and writing without blocking;  access_log: a line for each request
//! ```

mod access_log;
mod caching;
mod client;
mod event_loop;
mod exchange;
mod failure;
mod headers;
mod pool;
mod queue;
mod socket;
mod transfer;

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use access_log::AccessLog;
use event_loop::{EventLoop, Mail, Mailbox};
use mutirao_runtime::Listener;
use mutirao_transport::Certificates;
use queue::Queue;

use super::{LocalRoutes, Shared};

/// The running event loops.
pub struct Relay {
    common: Arc<Common>,
    threads: Vec<JoinHandle<()>>,
}

/// What the event loops share.
struct Common {
    shared: Arc<Shared>,
    local: Arc<dyn LocalRoutes>,
    tls: Option<Certificates>,
    /// One for each loop.
    mailboxes: Vec<Mailbox>,
    queue: Arc<Queue>,
    access_log: AccessLog,
}

impl Relay {
    /// Starts `threads` event loops, at least one. With `tls`, the port speaks only HTTPS.
    ///
    /// # Errors
    /// The system has no descriptors or threads left. The caller should end the process.
    pub fn start(
        listener: Listener,
        shared: Arc<Shared>,
        local: Arc<dyn LocalRoutes>,
        tls: Option<Certificates>,
        threads: usize,
    ) -> io::Result<Relay> {
        mutirao_runtime::os::raise_descriptor_limit();
        let polls = (0..threads.max(1)).map(|_| mio::Poll::new()).collect::<io::Result<Vec<_>>>()?;
        let mailboxes = polls.iter().map(Mailbox::new).collect::<io::Result<_>>()?;
        let queue = Arc::new(Queue::new(Arc::clone(&shared)));
        let common = Arc::new(Common { shared, local, tls, mailboxes, queue, access_log: AccessLog::start()? });
        let mut listener = Some(listener);
        let threads = polls.into_iter().enumerate().map(|(index, poll)| {
            let event_loop = EventLoop::new(index, poll, listener.take(), Arc::clone(&common))?;
            thread::Builder::new().name(format!("proxy {index}")).spawn(move || event_loop.run())
        });
        Ok(Relay { threads: threads.collect::<io::Result<_>>()?, common })
    }

    /// Stops accepting, and waits for running requests and WebSockets. Those that outlast `grace` are cut off.
    pub fn stop(self, grace: Duration) {
        self.common.mailboxes[0].send(Mail::Stop(Instant::now() + grace));
        for thread in self.threads {
            // A panic has printed its message already.
            let _ = thread.join();
        }
        self.common.access_log.flush();
    }
}
