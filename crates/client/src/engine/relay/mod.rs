//! Relays another program's job requests to the masters, and returns one answer for each. The Python package uses this
//! through the bridge; `docs/protocol/setup.md` describes the format. Of a request for a job, only the keys that
//! the relay needs are decoded (`RelayHead`), and the line is forwarded as it came.
//!
//! ```text
//!   JobRelay::add ──> a master's requests ──> its thread, which reads and reconnects (sessions) ──> output
//!             └─────> a thread for uploads, and one for downloads (files) ────────────────────────> output
//! ```

mod calls;
mod declared;
mod files;
mod project;
mod requests;
mod sessions;
mod steps;
mod variables;

use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded, unbounded};
use mutirao_conventions::variables::is_inherited;
use mutirao_wire::BatchName;
use serde_json::{Value, json};

use super::Error;
use super::terminal::exported;
use crate::batches::OpenBatches;
use crate::connection::Connection;
use crate::user_files::UserFiles;
use crate::user_files::locked;
pub use project::SoftwareFinder;
use requests::RelayHead;
use sessions::RelaySessions;

/// The delay before reconnecting, and the interval for checking which requests to resend.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long the masters may take to confirm the last cancellations.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that the relay's threads share. A thread that needs several locks takes them in this order.
struct SharedRelay {
    uploads: Mutex<files::RelayUploads>,
    /// It is locked during an upload and during a merge, so that no snapshot has half of a job's changes.
    project: Mutex<Option<project::RelayedProject>>,
    sessions: Mutex<RelaySessions>,
    /// Carries complete lines to the program. Send errors can be ignored: if the program has exited, its requests end
    /// too.
    output: Sender<Vec<u8>>,
    /// The name of this machine's time zone. Jobs that inherit the program's environment variables get it as `TZ`.
    zone: Option<&'static str>,
    batch: Option<BatchName>,
    find_software: SoftwareFinder,
}

impl SharedRelay {
    fn emit(&self, value: &Value) {
        let _: Result<(), _> = self.output.send(format!("{value}\n").into_bytes());
    }

    fn emit_event(&self, event: &str, detail: impl ToString) {
        self.emit(&json!({"EVENT": event, "DETAIL": detail.to_string()}));
    }
}

/// The relay for one program. Its per-master threads run until the process exits.
pub struct JobRelay {
    shared: Arc<SharedRelay>,
    marks: OpenBatches,
    /// The queues of the uploads and of the downloads, each with its thread.
    transfers: Vec<(Sender<Vec<u8>>, JoinHandle<()>)>,
}

impl JobRelay {
    /// Marks the batch as open, and emits `READY`. `master` must be connected. `zone` names the local time zone.
    pub fn start(
        master: Connection,
        batch: Option<&BatchName>,
        zone: Option<&'static str>,
        find_software: SoftwareFinder,
        output: Sender<Vec<u8>>,
    ) -> Result<JobRelay, Error> {
        let marks = OpenBatches::begin(&master, batch, &mutirao_auth::nonce(), None)?;
        // Discover the other masters now, while this one is still reachable.
        master.refresh_masters();
        let shared = Arc::new(SharedRelay {
            uploads: Mutex::default(),
            project: Mutex::default(),
            sessions: Mutex::default(),
            output,
            zone,
            batch: batch.cloned(),
            find_software,
        });
        let omitted = Vec::from_iter(exported().0.into_keys().filter(|name| !is_inherited(name)));
        let address = master.address().to_string();
        let umask = cfg!(unix).then(mutirao_os::umask);
        let directory = mutirao_os::fingerprints::directory_id(".".as_ref());
        shared.emit(
            &json!({"EVENT": "READY", "ADDRESS": address, "NOT_INHERITED": omitted, "UMASK": umask, "DIRECTORY": directory}),
        );
        shared.session_to(master)?;
        let mut transfers = Vec::new();
        for _ in 0..2 {
            let (queue, requests) = unbounded();
            let shared = Arc::clone(&shared);
            let user_files = UserFiles::for_new_run(batch);
            transfers
                .push((queue, thread::Builder::new().spawn(move || files::serve(&shared, &requests, user_files))?));
        }
        Ok(JobRelay { shared, marks, transfers })
    }

    /// Queues a request line, including its newline. Call [`JobRelay::flush`] before waiting for the next one.
    pub fn add(&self, line: Vec<u8>) {
        match RelayHead::parse(&line) {
            Err(error) => self.shared.emit_event("FAILED", error),
            Ok(head) if ["PROJECT", "UPLOAD", "RELOCATE", "INHERIT", "RESUME"].contains(&&*head.task) => {
                _ = self.transfers[0].0.send(line)
            }
            Ok(head) if ["DOWNLOAD", "COLLECT", "MERGE", "GATHER", "INSTALL", "JUDGE"].contains(&&*head.task) => {
                _ = self.transfers[1].0.send(line)
            }
            Ok(head) => locked(&self.shared.sessions).add(head, line),
        }
    }

    /// Sends the requests that are due.
    pub fn flush(&self) {
        locked(&self.shared.sessions).send();
    }

    /// Lets the jobs that the program is waiting for keep running after [`JobRelay::shut_down`]. Their requests get no
    /// answer.
    pub fn detach_jobs(&self) {
        locked(&self.shared.sessions).all.iter_mut().for_each(|session| session.requests.stop_awaiting());
    }

    /// Cancels the jobs that are still awaited, and closes the batch. Returns whether the masters have confirmed both.
    pub fn shut_down(self) -> Result<bool, Error> {
        locked(&self.shared.sessions).all.iter_mut().for_each(|session| session.requests.cancel_awaited());
        self.flush();
        let shared = Arc::clone(&self.shared);
        let (sender, receiver) = bounded(1);
        thread::Builder::new().spawn(move || {
            for (queue, thread) in self.transfers {
                drop(queue);
                let _: thread::Result<()> = thread.join();
            }
            locked(&shared.project).take().into_iter().for_each(project::RelayedProject::close);
            let is_closed = self.marks.close().is_ok();
            // Stop keeping the uploaded file sets alive, so that the masters can delete each one once no job uses it.
            *locked(&shared.uploads) = files::RelayUploads::default();
            sender.send(is_closed).is_ok()
        })?;
        let until = Instant::now() + SHUTDOWN_TIMEOUT;
        let is_answered = || locked(&self.shared.sessions).all.iter().all(|session| session.requests.is_empty());
        while !is_answered() && Instant::now() < until {
            thread::sleep(Duration::from_millis(2));
        }
        Ok(receiver.recv_deadline(until) == Ok(true) && is_answered())
    }
}
