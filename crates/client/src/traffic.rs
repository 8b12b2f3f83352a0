//! Polls a batch for its file transfers and its settings. This runs on a background thread, so that it never delays a
//! result.

use std::thread;
use std::time::Duration;

use mutirao_wire::{BatchName, BatchView, BatchesAnswer, Body, NamesQuery};

use crate::connection::Connection;
use crate::question::question;

/// Calls `show` with the batch every second, until it returns false. It gets `None` while the master does not answer.
pub fn follow(master: &Connection, batch: &BatchName, show: impl Fn(Option<BatchView>) -> bool + Send + 'static) {
    let mut master = master.pinned_to(master.address());
    let query = Body::Batches(Box::new(NamesQuery { name: Some(batch.clone()), after: None }));
    // Ignore a failure to start the thread, because the run works without it.
    let _: std::io::Result<_> = thread::Builder::new().spawn(move || {
        loop {
            thread::sleep(Duration::from_secs(1));
            let answer = question::<BatchesAnswer>(&mut master, query.clone(), Duration::ZERO).ok();
            if !show(answer.and_then(|(_, mut page)| page.batches.pop())) {
                break;
            }
        }
    });
}
