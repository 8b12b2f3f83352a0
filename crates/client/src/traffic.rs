//! Follows the transfers of a batch for a progress line. A thread asks the master, so that no result waits for it.

use std::thread;
use std::time::Duration;

use mutirao_wire::traffic::Traffic;
use mutirao_wire::{BatchName, BatchesAnswer, Body, NamesQuery};

use crate::connection::Connection;
use crate::question::question;

/// Calls `show` every second until it returns false. While the master does not answer, it gets no transfers.
pub fn follow(master: &Connection, batch: &BatchName, show: impl Fn(Traffic) -> bool + Send + 'static) {
    let mut master = master.at(master.address());
    let query = Body::Batches(Box::new(NamesQuery { name: Some(batch.clone()), after: None }));
    // The batch does not depend on this thread.
    let _: std::io::Result<_> = thread::Builder::new().spawn(move || {
        loop {
            thread::sleep(Duration::from_secs(1));
            let answer = question::<BatchesAnswer>(&mut master, query.clone(), Duration::ZERO).ok();
            if !show(answer.and_then(|(_, page)| Some(page.batches.first()?.traffic)).unwrap_or_default()) {
                break;
            }
        }
    });
}
