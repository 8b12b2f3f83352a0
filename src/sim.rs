//! The deterministic cluster simulator.

#[doc(inline)]
pub use mutirao_sim::{
    Failure, Kind, LOG_TARGET, Plan, Planted, PlantedInGroup, Report, Tally, run, run_many, run_planted,
    run_planted_in_group,
};
