//! Says what the caches of the user, of a node and of its workers hold.

use mutirao_supervisor::machine::cache_limit;
use mutirao_wire::doctor::CacheSizes;
use mutirao_wire::text::{bytes_text, counted};

use crate::findings::{DoctorFinding, ok};

/// How many workers are listed one by one.
const MAX_LISTED: usize = 16;

pub(crate) fn of_user() -> Option<DoctorFinding> {
    let (dir, bytes) = mutirao_software::measure_cache().ok().filter(|(_, bytes)| *bytes > 0)?;
    let [size, limit] = [bytes, cache_limit()].map(bytes_text);
    Some(ok(format!("you: {size} of packed software in {}; the limit is {limit}", dir.display())))
}

/// `holder` is the node as a message names it.
pub(crate) fn of_node(holder: &str, sizes: &CacheSizes) -> DoctorFinding {
    let all = [
        (sizes.files, "files"),
        (sizes.datasets, "datasets and packed software"),
        (sizes.setups, "environments and setups"),
    ];
    let filled = all.iter().filter(|(bytes, _)| *bytes > 0);
    let parts = Vec::from_iter(filled.map(|(bytes, what)| format!("{} of {what}", bytes_text(*bytes))));
    ok(format!("{holder}: {}; each cache keeps up to {} that no job needs", parts.join(", "), bytes_text(sizes.limit)))
}

/// Lists the workers whose caches hold most, and sums up the others.
pub(crate) fn of_workers(mut workers: Vec<(String, CacheSizes)>) -> Vec<DoctorFinding> {
    let total = |sizes: &CacheSizes| sizes.files.saturating_add(sizes.datasets).saturating_add(sizes.setups);
    workers.sort_by_key(|(_, sizes)| std::cmp::Reverse(total(sizes)));
    let (listed, others) = workers.split_at(workers.len().min(MAX_LISTED));
    let mut found = Vec::from_iter(listed.iter().map(|(name, sizes)| of_node(&format!("worker {name}"), sizes)));
    if !others.is_empty() {
        let bytes = others.iter().map(|(_, sizes)| total(sizes)).fold(0, u64::saturating_add);
        found.push(ok(format!("{}: {}", counted(others.len() as u64, "other worker"), bytes_text(bytes))));
    }
    found
}
