//! The proxy's event loops, which forward requests to backends.
//!
//! Each loop has its own thread, clients and backend connection pool. The first loop also accepts connections and
//! distributes them. A route chooses the backend, and the loop records the outcome of each attempt. A failure leads to
//! a retry, an error response or a closed connection, and never affects other clients.
//!
//! ```text
//!   event_loop   polls, reads from all ready sockets, then writes to all
//!   client       a client's connection, from one request to the next
//!   transfer     one request in flight: attempts, retries, deadlines
//!   exchange     the bytes of that request and of its response, without I/O
//!   headers      which headers are removed and added;  failure: the proxy's own error responses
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
use event_loop::{EventLoop, ProxyMail, ProxyMailbox};
use mutirao_runtime::Listener;
use mutirao_transport::Certificates;
use queue::WaitQueue;

use super::{LocalRoutes, ProxyState};

/// The running event loops.
pub struct ProxyLoops {
    common: Arc<LoopShared>,
    threads: Vec<JoinHandle<()>>,
}

/// The state that the event loops share.
struct LoopShared {
    shared: Arc<ProxyState>,
    local: Arc<dyn LocalRoutes>,
    tls: Option<Certificates>,
    /// The mailbox of each event loop.
    mailboxes: Vec<ProxyMailbox>,
    queue: Arc<WaitQueue>,
    access_log: AccessLog,
}

impl ProxyLoops {
    /// Starts `threads` event loops, at least one. With `tls`, the port speaks only HTTPS.
    ///
    /// # Errors
    /// Fails if the system is out of file descriptors or threads. The caller should then exit.
    pub fn start(
        listener: Listener,
        shared: Arc<ProxyState>,
        local: Arc<dyn LocalRoutes>,
        tls: Option<Certificates>,
        threads: usize,
    ) -> io::Result<ProxyLoops> {
        mutirao_runtime::os::raise_descriptor_limit();
        let polls = (0..threads.max(1)).map(|_| mio::Poll::new()).collect::<io::Result<Vec<_>>>()?;
        let mailboxes = polls.iter().map(ProxyMailbox::new).collect::<io::Result<_>>()?;
        let queue = Arc::new(WaitQueue::new(Arc::clone(&shared)));
        let common = Arc::new(LoopShared { shared, local, tls, mailboxes, queue, access_log: AccessLog::start()? });
        let mut listener = Some(listener);
        let threads = polls.into_iter().enumerate().map(|(index, poll)| {
            let event_loop = EventLoop::new(index, poll, listener.take(), Arc::clone(&common))?;
            thread::Builder::new().name(format!("proxy {index}")).spawn(move || event_loop.run())
        });
        Ok(ProxyLoops { threads: threads.collect::<io::Result<_>>()?, common })
    }

    /// Stops accepting, and waits for running requests and WebSockets. Those that outlast `grace` are cut off.
    pub fn stop(self, grace: Duration) {
        self.common.mailboxes[0].send(ProxyMail::Stop(Instant::now() + grace));
        for thread in self.threads {
            // A panic has printed its message already.
            let _ = thread.join();
        }
        self.common.access_log.flush();
    }
}
