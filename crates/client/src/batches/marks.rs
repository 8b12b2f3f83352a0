//! Marks batches as incomplete while one client submits their jobs.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::batch::OpenMark;
use mutirao_wire::{BatchName, MAX_DELAY, OPEN_PREFIX, literal};

use super::has_records;
use crate::connection::Connection;
use crate::masters::AWAY;
use crate::{Client, Error};

/// A client that stops waits no longer than this for its master.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// The marks stay until [`OpenBatches::close`], also if the process is killed. Dropping this tells those who wait for
/// the batches that no more jobs will come.
pub struct OpenBatches(Arc<Mutex<Option<Marks>>>);

struct Marks {
    client: Client,
    keys: Vec<String>,
    jobs: Option<u64>,
}

impl OpenBatches {
    /// Marks the batches for this run, which means to submit this many `jobs`. An empty `run` stands for all runs.
    pub fn begin<'n>(
        master: &Connection,
        batches: impl IntoIterator<Item = &'n BatchName>,
        run: &str,
        jobs: Option<usize>,
    ) -> Result<OpenBatches, Error> {
        let jobs = jobs.map(|count| count as u64);
        let mut marks = Marks { client: Client::over(master.another()), keys: Vec::new(), jobs };
        for batch in batches {
            // An earlier release knows only one mark for all clients, and may refuse that.
            let is_newer = has_records(&mut marks.client.node);
            let key = if is_newer && !run.is_empty() {
                format!("{OPEN_PREFIX}{batch}:{run}")
            } else {
                format!("{OPEN_PREFIX}{batch}")
            };
            match marks.client.publish_for(
                &key,
                literal!(OpenMark { jobs, ..OpenMark::default() }).to_value(),
                MAX_DELAY,
            ) {
                Ok(_) => marks.keys.push(key),
                Err(error) if is_newer => return Err(error),
                Err(_) => break,
            }
        }
        Ok(OpenBatches(Arc::new(Mutex::new(Some(marks)))))
    }

    /// Marks nothing.
    pub fn none() -> OpenBatches {
        OpenBatches(Arc::default())
    }

    /// The same marks, for another thread. The first of the two that is closed or dropped decides.
    pub fn share(&self) -> OpenBatches {
        OpenBatches(Arc::clone(&self.0))
    }

    fn take(&self) -> Option<Marks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Says that this run has submitted all its jobs.
    pub fn close(&self) -> Result<(), Error> {
        let Some(mut marks) = self.take() else { return Ok(()) };
        marks.keys.iter().try_for_each(|key| delete(&mut marks.client, key))
    }

    /// Ends the marks of all other runs too.
    pub(super) fn close_all(&self, batch: &BatchName) -> Result<(), Error> {
        self.take().map_or(Ok(()), |mut marks| delete(&mut marks.client, &format!("{OPEN_PREFIX}{batch}")))
    }

    /// Says that no more jobs will come although some are missing, unless the batches are closed.
    pub fn stop(&self) {
        let Some(Marks { client, keys, jobs }) = self.take() else { return };
        let mut client = client.patience(LAST_WORDS);
        let stopped = literal!(OpenMark { jobs, is_stopped: true, ..OpenMark::default() }).to_value();
        // If this fails, the batch counts as still being submitted.
        let _: Result<(), _> = keys.iter().try_for_each(|key| client.publish_for(key, &stopped, MAX_DELAY).map(drop));
    }
}

impl Drop for OpenBatches {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The master may just be restarting.
fn delete(client: &mut Client, key: &str) -> Result<(), Error> {
    let until = Instant::now() + AWAY;
    loop {
        match client.delete(key) {
            Err(error) if error.retry() && Instant::now() < until => sleep(Duration::from_millis(200)),
            outcome => return outcome.map(drop),
        }
    }
}
