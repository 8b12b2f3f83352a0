//! Runs the jobs of another program, which writes requests of the protocol and gets one answer for each. The lines are in
//! `docs/protocol/setup.md`. They are passed on unchanged, because decoding them would cost more than a small call does.
//!
//! ```text
//!   Relay::add ──> Requests of a master ──> its thread, which reads and connects again (lanes) ──> Output
//!          └─────> a thread for uploads, and one for downloads (files) ──────────────────────────> Output
//! ```

mod files;
mod lanes;
mod project;
mod requests;
mod variables;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded, unbounded};
use mutirao_wire::BatchName;
use mutirao_wire::terminal::is_inherited;
use serde_json::{Value, json};

use super::Error;
use super::terminal::exported;
use crate::batches::OpenBatches;
use crate::connection::Connection;
use crate::user_files::UserFiles;
use lanes::Lanes;
use requests::Head;

/// The pause before a new connection, and between two looks at the requests that are to be repeated.
const PAUSE: Duration = Duration::from_millis(200);

/// How long the masters may take to confirm the last cancellations.
const LAST_WORDS: Duration = Duration::from_secs(5);

/// What all threads share. Whoever needs both locks takes `uploads` first.
struct Shared {
    uploads: Mutex<files::Uploads>,
    lanes: Mutex<Lanes>,
    /// Whole lines for the program. Sending fails if that is gone, which the end of its requests shows too.
    output: Sender<Vec<u8>>,
    /// The name of this machine's time zone, which jobs inherit with the variables.
    zone: Option<&'static str>,
}

impl Shared {
    fn say(&self, value: &Value) {
        let _: Result<(), _> = self.output.send(format!("{value}\n").into_bytes());
    }

    fn tell(&self, event: &str, detail: impl ToString) {
        self.say(&json!({"EVENT": event, "DETAIL": detail.to_string()}));
    }
}

fn locked<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The run of one program. The threads of its masters last as long as the process.
pub struct Relay {
    shared: Arc<Shared>,
    marks: OpenBatches,
    /// The queues of the uploads and of the downloads, each with its thread.
    transfers: Vec<(Sender<Vec<u8>>, JoinHandle<()>)>,
}

impl Relay {
    /// Marks the batch as open, and says `READY`. `master` must be connected. `zone` names the local time zone.
    pub fn start(
        master: Connection,
        batch: Option<&BatchName>,
        zone: Option<&'static str>,
        output: Sender<Vec<u8>>,
    ) -> Result<Relay, Error> {
        let marks = OpenBatches::begin(&master, batch, &mutirao_auth::nonce(), None)?;
        // A master that is lost can no longer name the others.
        master.look_around();
        let shared = Arc::new(Shared { uploads: Mutex::default(), lanes: Mutex::default(), output, zone });
        let omitted = Vec::from_iter(exported().0.into_keys().filter(|name| !is_inherited(name)));
        shared.say(&json!({"EVENT": "READY", "ADDRESS": master.address().to_string(), "NOT_INHERITED": omitted}));
        shared.lane_to(master)?;
        let mut transfers = Vec::new();
        for _ in 0..2 {
            let (queue, requests) = unbounded();
            let shared = Arc::clone(&shared);
            let user_files = UserFiles::of_new_run(batch);
            transfers
                .push((queue, thread::Builder::new().spawn(move || files::serve(&shared, &requests, user_files))?));
        }
        Ok(Relay { shared, marks, transfers })
    }

    /// Takes a request with its line break. Call [`Relay::flush`] before waiting for the next one.
    pub fn add(&self, line: Vec<u8>) {
        match Head::of_request(&line) {
            Err(error) => self.shared.tell("FAILED", error),
            Ok(head) if head.task == "UPLOAD" || head.task == "INHERIT" => _ = self.transfers[0].0.send(line),
            Ok(head) if ["DOWNLOAD", "COLLECT", "INSTALL"].contains(&&*head.task) => _ = self.transfers[1].0.send(line),
            Ok(head) => locked(&self.shared.lanes).add(head, line),
        }
    }

    /// Sends the requests that are due.
    pub fn flush(&self) {
        locked(&self.shared.lanes).send();
    }

    /// Lets the jobs that are awaited now go on after [`Relay::end`]. Their requests get no answer.
    pub fn keep_jobs(&self) {
        locked(&self.shared.lanes).all.iter_mut().for_each(|lane| lane.requests.stop_awaiting());
    }

    /// Cancels the jobs that are still awaited, and closes the batch. Returns whether the masters have confirmed both.
    pub fn end(self) -> Result<bool, Error> {
        locked(&self.shared.lanes).all.iter_mut().for_each(|lane| lane.requests.cancel_awaited());
        self.flush();
        let shared = Arc::clone(&self.shared);
        let (tell, told) = bounded(1);
        thread::Builder::new().spawn(move || {
            for (queue, thread) in self.transfers {
                drop(queue);
                let _: thread::Result<()> = thread.join();
            }
            let is_closed = self.marks.close().is_ok();
            // The masters now keep the sets only for the jobs that use them.
            *locked(&shared.uploads) = files::Uploads::default();
            tell.send(is_closed).is_ok()
        })?;
        let until = Instant::now() + LAST_WORDS;
        let is_answered = || locked(&self.shared.lanes).all.iter().all(|lane| lane.requests.is_empty());
        while !is_answered() && Instant::now() < until {
            thread::sleep(Duration::from_millis(2));
        }
        Ok(told.recv_deadline(until) == Ok(true) && is_answered())
    }
}
