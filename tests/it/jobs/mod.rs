//! Jobs, from their submission to their result, with real masters and workers.

#[cfg(unix)]
mod after;
mod attempts;
#[cfg(unix)]
mod backup;
#[cfg(unix)]
mod batches;
#[cfg(unix)]
mod broadcast;
mod bulk;
#[cfg(unix)]
mod cache;
mod control;
mod copies;
#[cfg(unix)]
mod each;
#[cfg(unix)]
mod failover;
mod farm;
#[cfg(unix)]
mod favours;
#[cfg(unix)]
mod files;
#[cfg(unix)]
mod history;
#[cfg(unix)]
mod maintenance;
#[cfg(unix)]
mod needs;
#[cfg(unix)]
mod slots;
#[cfg(unix)]
mod trees;
mod why;
