//! Tells a master that the reader of a job's output is awake, and how far it has read.
//!
//! On the connection itself, a slow pipe looks like a sleeping laptop. So a thread sends bookmarks on a second one while
//! much output flows or a write blocks. The job waits for a reader that sends them, and goes on without one that does not.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use mutirao_wire::cause::Extra;
use mutirao_wire::reader::Bookmark;
use mutirao_wire::{JobOutput, JobRef};

use crate::ask::ask;
use crate::connection::Connection;
use crate::waiting::status_query;

const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Fewer bytes than this are not worth a bookmark.
const REPORT_FROM: usize = 16 * 1024;

/// Reports for the duration of one request.
pub(crate) struct Reporter {
    /// The thread takes it when the first output arrives.
    talk: Option<Connection>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    bookmark: Bookmark,
    is_writing: bool,
    unreported: usize,
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reporter {
    /// Without a connection, it reports nothing.
    pub(crate) fn new(talk: Option<Connection>) -> Reporter {
        Reporter { talk, state: Arc::default() }
    }

    /// Calls `print`, which may block. `bookmark` includes this output.
    pub(crate) fn pass_on(&mut self, output: &JobOutput, bookmark: Bookmark, print: &mut dyn FnMut(&JobOutput)) {
        if let Some(talk) = self.talk.take() {
            self.start(talk, JobRef::Id(output.job_id.clone()));
        }
        let mut state = locked(&self.state);
        *state = State { bookmark, is_writing: true, unreported: state.unreported.saturating_add(output.data.len()) };
        drop(state);
        print(output);
        locked(&self.state).is_writing = false;
    }

    fn start(&self, mut talk: Connection, job: JobRef) {
        let shared = Arc::downgrade(&self.state);
        let report = move || {
            loop {
                thread::sleep(REPORT_EVERY);
                let Some(shared) = shared.upgrade() else { return };
                let mut state = locked(&shared);
                if state.is_writing || state.unreported >= REPORT_FROM {
                    state.unreported = 0;
                    let query = status_query(job.clone(), None).with(Extra::Bookmark(state.bookmark.clone()));
                    drop(state);
                    // The waiting connection deals with a master that is away.
                    let _: Result<_, _> = ask(&mut talk, query, Duration::ZERO);
                }
            }
        };
        if let Err(error) = thread::Builder::new().name("bookmarks".into()).spawn(report) {
            log::debug!("cannot report how far the output was read: {error}");
        }
    }
}
