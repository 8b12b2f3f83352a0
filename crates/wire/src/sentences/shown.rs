//! Takes pieces out of sentences, only to show them in another form.
//!
//! The published entries of lists and the published errors of the client have no field for these pieces, so the
//! sentences of all releases are read. Nothing here may decide what happens to a job, or who may see what.

use crate::WorkerView;
use crate::guests::HAS;

/// Why a worker has its status, and what it has. An older worker does not tell the latter.
pub fn reason_and_stock(worker: &WorkerView) -> (&str, &str) {
    let stock = worker.reason.rsplit_once(HAS).filter(|(_, stock)| stock.starts_with("memory="));
    stock.unwrap_or((&worker.reason, ""))
}

/// The failing workers in the explanation of a job: what each is called, and the whole sentence about it.
pub fn failing_workers(why: &str) -> impl Iterator<Item = (&str, &str)> {
    why.split(crate::BEFORE_FAILING).skip(1).filter(|note| note.starts_with("worker ")).filter_map(|note| {
        let end = [" failed ", " could not "].iter().filter_map(|verb| note.find(verb)).min()?;
        Some((&note[..end], note))
    })
}
