//! Passes what must survive a restart to the threads that store it.

pub(crate) mod backup;
pub(crate) mod course;
pub(crate) mod favours;
pub(crate) mod history;
pub(crate) mod stores;
pub(crate) mod values;
