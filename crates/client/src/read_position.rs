//! Tells a master that the reader of a job's output is still active, and how far it has read.
//!
//! From the main connection alone, the master cannot tell a client that is blocked on a slow pipe from a suspended
//! laptop. So a thread sends the read cursor on a second connection while much output flows or a write blocks. The job
//! waits for a slow reader that reports its cursor, but not for one that is silent.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use mutirao_wire::output_cursor::OutputCursor;
use mutirao_wire::{JobOutput, JobRef};

use crate::ask::ask;
use crate::connection::Connection;
use crate::waiting::cursor_query;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The cursor is reported only after this many new bytes, unless a write is blocking.
const MIN_REPORT_BYTES: usize = 16 * 1024;

/// Reports the read position for the duration of one request.
pub(crate) struct PositionReporter {
    /// The connection on which the read position is reported. A background thread takes it over when the first output
    /// arrives.
    connection: Option<Connection>,
    state: Arc<Mutex<PositionReporterState>>,
}

#[derive(Default)]
struct PositionReporterState {
    cursor: OutputCursor,
    is_writing: bool,
    unreported: usize,
}

fn locked(state: &Mutex<PositionReporterState>) -> MutexGuard<'_, PositionReporterState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PositionReporter {
    /// Creates a reporter. Without a connection, it reports nothing.
    pub(crate) fn new(connection: Option<Connection>) -> PositionReporter {
        PositionReporter { connection, state: Arc::default() }
    }

    /// Calls `print`, which may block. `cursor` is the position after this output.
    pub(crate) fn print_output(&mut self, output: &JobOutput, cursor: OutputCursor, print: &mut dyn FnMut(&JobOutput)) {
        if let Some(connection) = self.connection.take() {
            self.start(connection, JobRef::Id(output.job_id.clone()));
        }
        let mut state = locked(&self.state);
        *state = PositionReporterState {
            cursor,
            is_writing: true,
            unreported: state.unreported.saturating_add(output.data.len()),
        };
        drop(state);
        print(output);
        locked(&self.state).is_writing = false;
    }

    fn start(&self, mut connection: Connection, job: JobRef) {
        let shared = Arc::downgrade(&self.state);
        let report = move || {
            loop {
                thread::sleep(REPORT_INTERVAL);
                let Some(shared) = shared.upgrade() else { return };
                let mut state = locked(&shared);
                if state.is_writing || state.unreported >= MIN_REPORT_BYTES {
                    state.unreported = 0;
                    let query = cursor_query(job.clone(), state.cursor.clone());
                    drop(state);
                    // Ignore errors, because the main connection handles an unavailable master.
                    let _: Result<_, _> = ask(&mut connection, query, Duration::ZERO);
                }
            }
        };
        if let Err(error) = thread::Builder::new().name("bookmarks".into()).spawn(report) {
            log::debug!("cannot tell the master how far the output was read: {error}");
        }
    }
}
