//! Marks batches as open (incomplete) while one client submits their jobs.
//!
//! The *mark* is an entry in the cluster's replicated key-value store (a shared value).

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::batch::OpenMark;
use mutirao_wire::{BatchName, MAX_DELAY, OPEN_PREFIX};

use crate::connection::Connection;
use crate::masters::OUTAGE_TIMEOUT;
use crate::{Client, Error};

/// How long an exiting client waits for its master to record the interruption.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks batches as incomplete until [`OpenBatches::close`], even if the process is killed. Dropping this tells waiting
/// clients that no more jobs will come.
pub struct OpenBatches(Arc<Mutex<Option<PublishedMarks>>>);

struct PublishedMarks {
    client: Client,
    keys: Vec<String>,
    jobs: Option<u64>,
}

impl OpenBatches {
    /// Marks the batches as open while `jobs` jobs are submitted. `run` is the submission's id, which gives it its own
    /// mark on each batch. If `run` is empty, the batch's single common mark is used.
    pub fn begin<'n>(
        master: &Connection,
        batches: impl IntoIterator<Item = &'n BatchName>,
        run: &str,
        jobs: Option<usize>,
    ) -> Result<OpenBatches, Error> {
        let jobs = jobs.map(|count| count as u64);
        let mut marks = PublishedMarks { client: Client::from_connection(master.duplicate()), keys: Vec::new(), jobs };
        for batch in batches {
            let key =
                if run.is_empty() { format!("{OPEN_PREFIX}{batch}") } else { format!("{OPEN_PREFIX}{batch}:{run}") };
            marks.client.publish_for(&key, OpenMark { jobs, ..OpenMark::default() }.to_value(), MAX_DELAY)?;
            marks.keys.push(key);
        }
        Ok(OpenBatches(Arc::new(Mutex::new(Some(marks)))))
    }

    /// Creates a handle that marks no batch.
    pub fn none() -> OpenBatches {
        OpenBatches(Arc::default())
    }

    /// A second handle to these marks, for another thread. Whichever handle is closed or dropped first takes effect.
    pub fn share(&self) -> OpenBatches {
        OpenBatches(Arc::clone(&self.0))
    }

    fn take(&self) -> Option<PublishedMarks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Removes the marks, because this run has submitted all its jobs.
    pub fn close(&self) -> Result<(), Error> {
        let Some(mut marks) = self.take() else { return Ok(()) };
        marks.keys.iter().try_for_each(|key| delete(&mut marks.client, key))
    }

    /// Closes the batch by removing all its open marks, including those left by other submissions.
    pub(super) fn close_all(&self, batch: &BatchName) -> Result<(), Error> {
        self.take().map_or(Ok(()), |mut marks| delete(&mut marks.client, &format!("{OPEN_PREFIX}{batch}")))
    }

    /// Marks the submission as interrupted: jobs are missing, but no more will come. Does nothing if the batches are
    /// closed.
    pub fn stop(&self) {
        let Some(PublishedMarks { client, keys, jobs }) = self.take() else { return };
        let mut client = client.patience(STOP_TIMEOUT);
        let stopped = OpenMark { jobs, is_stopped: true, ..OpenMark::default() }.to_value();
        // If this fails, the batch appears to be still receiving jobs instead of interrupted.
        let _: Result<(), _> = keys.iter().try_for_each(|key| client.publish_for(key, &stopped, MAX_DELAY).map(drop));
    }
}

impl Drop for OpenBatches {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Deletes a mark, retrying for a while because the master may be restarting.
fn delete(client: &mut Client, key: &str) -> Result<(), Error> {
    let until = Instant::now() + OUTAGE_TIMEOUT;
    loop {
        match client.delete(key) {
            Err(error) if error.retry() && Instant::now() < until => sleep(Duration::from_millis(200)),
            outcome => return outcome.map(drop),
        }
    }
}
