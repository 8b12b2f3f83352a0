//! Simulated masters and workers of other authors, which lend and borrow with their own dialects and habits.

mod behaviour;
#[cfg(test)]
mod classroom;
mod flood;
mod four_tasks;
mod master;
#[cfg(test)]
mod partner;
mod worker;

pub(super) use behaviour::Behaviour;
pub(super) use flood::Flood;
pub(super) use four_tasks::{FourTaskBehaviour, FourTaskPeer};
pub(super) use master::ForeignMaster;
pub(super) use worker::ForeignWorker;
